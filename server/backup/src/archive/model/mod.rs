//! The model of an archive, which makes every decision about it without I/O.
//!
//! A caller asks a *question*, such as "which state is the newest?", by calling a method of `Graph`. The method returns
//! the answer, a refusal, or the next object that it needs. In the last case `Reader::ask` reads that object and asks
//! again. Restores, `status`, `verify` and retention share this model, so they cannot disagree on which states are
//! restorable.
//!
//! Each file uses only the files above it.
//!
//! ```text
//! timeline   the ranges of one timeline
//! outline    the timelines and their ranges, as `status` shows them
//! graph      segments, states, and the facts that were read
//! planner    finds the path from a base to a state
//! offers     cuts the timelines down to the states that have a path
//! lineage    compares the ends of timelines, and finds the former clusters
//! ranks infers the order of timelines from releases up to 0.4, which wrote no order notes
//! order      finds the open ends, and so the newest state
//! extents    tells a listing of the target how far each cluster goes
//! branches   finds the states under a revision or a time
//! refusal    explains a refusal
//! target     finds the state that a user asks for
//! origin     notices a newest state that does not come from the earlier backups
//! gate       checks a deletion by its result
//! roots      decides which states stay
//! ```

mod branches;
mod extents;
mod gate;
mod graph;
mod lineage;
mod offers;
mod order;
mod origin;
mod outline;
mod planner;
mod ranks;
mod refusal;
mod roots;
mod target;
mod timeline;

pub(crate) use self::branches::Line;
pub(crate) use self::extents::{ClusterExtent, ClusterOrder};
pub(crate) use self::gate::{Garbage, Loss, Victims};
pub(crate) use self::graph::{
    Answer, BaseFacts, Defect, Graph, Halt, Need, PastKeys, Segment, Sighting, State,
};
pub(crate) use self::lineage::is_bump;
pub(crate) use self::order::{Head, Scope};
pub use self::outline::Outline;
pub(crate) use self::planner::{ANY_BASE, Path, Step};
pub(crate) use self::refusal::no_timeline;
pub(crate) use self::roots::Policy;
pub(crate) use self::target::Located;
pub use self::target::Target;
pub use self::timeline::Range;
pub(crate) use self::timeline::Timeline;

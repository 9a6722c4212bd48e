//! The one model of an archive, and all questions to it. Pure.
//!
//! A question returns its answer, a refusal, or the next object to read. Each file uses only the files above it.
//!
//! ```text
//! timeline   the ranges of one timeline
//! outline    the timelines and their ranges, as `status` shows them
//! graph      segments, states, and the facts that were read
//! planner    finds the path from a base to a state
//! offers     cuts the timelines down to the states that have a path
//! lineage    compares the ends of timelines, and finds the former clusters
//! ranks      infers an order of the timelines that releases wrote
//! order      finds the open ends, and so the newest state
//! extents    tells a listing of the target how far each cluster goes
//! branches   finds the states under a revision or a time
//! refusal    explains a refusal
//! target     finds the state that a user asks for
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
pub(crate) use self::order::{Head, Scope};
pub(crate) use self::outline::Outline;
pub(crate) use self::planner::{ANY_BASE, Path, Step};
pub(crate) use self::refusal::no_timeline;
pub(crate) use self::roots::Policy;
pub(crate) use self::target::{Located, Target};
pub(crate) use self::timeline::{Range, Timeline};

//! Applies committed entries to the state of a member. Does no I/O.
//!
//! Every member applies the same entries and must reach the same state. So a command is also refused here,
//! and the reason may depend only on that state.
//!
//! The keys are in the [`KeySpace`](crate::mvcc::KeySpace). The [`StateMachine`] has the rest: members,
//! alarms, leases, users and the cluster version. This folder also defines how the state store holds them.
//!
//! ```text
//! entry 5  InternalRaftRequest{header{ID 7}, put{k, v}}  ->  Applied { id 7, Kv(revision 2) }
//! entry 6  InternalRaftRequest{header{ID 8}, alarm{..}}  ->  Applied { id 8, Alarms([..]) }
//! entry 7  (empty, the first of a new leader)            ->  no change
//! ```

mod access;
mod apply;
mod command;
mod flush;
pub mod internal;
mod inventory;
mod lineage;
mod membership;
mod origins;
mod records;
mod restore;

pub use apply::{Application, ApplyError, FatalError, Response, StateMachine};
pub use command::{
    AlarmAction, Command, CommandError, Request, appended_id, compare_of, encode, put_of,
    quota_cost_bytes, range_query, txn_of, with_author, with_id,
};
pub use flush::{FlushBatch, Table, TableRow};
pub use inventory::Inventory;
pub use lineage::{Lineage, LineageRecord, StateCopy, TermId};
pub use membership::{ConfChange, ConfChangeKind, MembershipError};
pub use origins::{PastCompactions, Raiser};
pub use records::{Alarm, AlarmKind, Member, encode_lease};
pub use restore::{MetaRecords, RestoreError, Restored};

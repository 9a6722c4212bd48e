//! The data that the flusher writes to the state store in one durable transaction.

use bytes::Bytes;

use crate::mvcc::{Row, RowKey};

/// All changes of the state since the previous batch, up to `applied_index`. The flusher writes either the
/// whole batch or nothing.
#[derive(Clone, Debug, Default)]
pub struct FlushBatch {
    /// The generation of the state store. The replica ignores reports about batches of an older generation.
    pub generation: u64,
    /// New rows, ascending by revision.
    pub rows: Vec<Row>,
    /// Rows to delete, ascending by revision.
    pub deletions: Vec<RowKey>,
    /// Changed records of the small tables.
    pub tables: Vec<TableRow>,
    /// The last entry whose changes are in this batch or in an earlier one.
    pub applied_index: u64,
    /// The current revision after that entry.
    pub revision: i64,
}

/// The tables of the state store, except for the rows of the key space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Table {
    /// Single records: [`MetaRecords`](super::MetaRecords), the cluster version and the past compactions.
    Meta,
    /// By member ID.
    Members,
    /// By member ID, without data.
    RemovedMembers,
    /// The raised alarms, each with its [`Raiser`](super::Raiser) if that is known.
    Alarms,
    /// By lease ID.
    Leases,
    /// Users and roles. The table exists only at level 2.
    Auth,
}

impl Table {
    /// The tables that all stores have.
    pub const ALL: [Self; 5] =
        [Self::Meta, Self::Members, Self::RemovedMembers, Self::Alarms, Self::Leases];

    /// Returns the tables that a store may have.
    pub fn known() -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().chain([Self::Auth])
    }

    /// Returns the name of the table on disk.
    pub fn name(self) -> &'static str {
        match self {
            Self::Meta => "meta",
            Self::Members => "members",
            Self::RemovedMembers => "members_removed",
            Self::Alarms => "alarms",
            Self::Leases => "leases",
            Self::Auth => "auth",
        }
    }
}

/// A new or changed record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableRow {
    pub table: Table,
    pub key: Bytes,
    /// `None` removes the record.
    pub value: Option<Bytes>,
}

//! The record that says where a member's Raft log and its state come from. `replica/divergence` explains its use.

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::quoratepb as pb;

use super::flush::{Table, TableRow};

/// The key of the record in the meta table.
pub(super) const LINEAGE: &[u8] = b"lineage";

/// The entry in which the leader of a term has logged a random number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TermId {
    pub term: u64,
    pub index: u64,
    pub id: u64,
}

/// Says which leaders wrote a member's Raft log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lineage {
    /// The newest term IDs in the log, committed or not, ascending.
    pub terms: Vec<TermId>,
    /// `terms` has each term ID from this index on.
    pub known_from_index: u64,
    pub commit_index: u64,
    pub commit_term: u64,
    /// Counts from the start of the process. It grows whenever a term ID is added, removed or committed.
    pub serial: u64,
}

/// The state snapshot from which a state has come. Both fields are 0 if the donor did not say so.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateCopy {
    pub(crate) donor_id: u64,
    pub revision: i64,
}

/// Each flush and each state snapshot has this record, but no backup does.
#[derive(Clone, Debug, Default)]
pub struct LineageRecord {
    /// Its `commit_index` is the last entry that was applied when the record was written.
    pub lineage: Option<Lineage>,
    /// Set while the state is a copy that some voter has not compared with its own.
    pub copy: Option<StateCopy>,
}

impl LineageRecord {
    pub fn into_row(self) -> TableRow {
        let record = pb::LineageRecord {
            lineage: self.lineage.map(Into::into),
            copy: self
                .copy
                .map(|StateCopy { donor_id, revision }| pb::StateCopy { donor_id, revision }),
        };
        let value = Some(record.encode_to_vec().into());
        TableRow { table: Table::Meta, key: Bytes::from_static(LINEAGE), value }
    }

    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let record = pb::LineageRecord::decode(value).ok()?;
        Some(Self {
            lineage: record.lineage.map(Into::into),
            copy: record
                .copy
                .map(|pb::StateCopy { donor_id, revision }| StateCopy { donor_id, revision }),
        })
    }
}

impl From<pb::Lineage> for Lineage {
    fn from(lineage: pb::Lineage) -> Self {
        let pb::Lineage { terms, known_from_index, commit_index, commit_term, serial } = lineage;
        let terms =
            terms.into_iter().map(|pb::TermId { term, index, id }| TermId { term, index, id });
        Self { terms: terms.collect(), known_from_index, commit_index, commit_term, serial }
    }
}

impl From<Lineage> for pb::Lineage {
    fn from(lineage: Lineage) -> Self {
        let Lineage { terms, known_from_index, commit_index, commit_term, serial } = lineage;
        let terms =
            terms.into_iter().map(|TermId { term, index, id }| pb::TermId { term, index, id });
        Self { terms: terms.collect(), known_from_index, commit_index, commit_term, serial }
    }
}

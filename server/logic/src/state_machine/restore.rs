//! Reads the state machine from the records in the state store.

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::{etcdserverpb, raftpb};

use super::apply::{CLUSTER_VERSION, StateMachine};
use super::flush::{Table, TableRow};
use super::lineage::{LINEAGE, LineageRecord};
use super::origins::{PAST_COMPACTIONS, PastCompactions, Raiser};
use super::records::{Alarm, Member, decode_lease};
use crate::auth::AuthStore;
use crate::consensus::ConfState;

const APPLIED_TERM: &[u8] = b"applied_term";
const CONF_STATE: &[u8] = b"conf_state";
const COMPACT_SCHEDULED: &[u8] = b"scheduled_compact_revision";
const COMPACT_BEGUN: &[u8] = b"begun_compact_revision";
const COMPACT_FINISHED: &[u8] = b"finished_compact_revision";

/// The records of the meta table that every flush writes. They describe the state after the applied entry of
/// that flush.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetaRecords {
    /// The term of the last applied entry.
    pub applied_term: u64,
    /// The configuration after the last applied entry.
    pub conf_state: ConfState,
    /// The revision of the last compaction, or -1. Clients cannot read older revisions.
    pub compact_scheduled: i64,
    /// The last compaction that has begun to delete rows from the store, or -1.
    pub compact_begun: i64,
    /// The last compaction that has deleted all its rows from the store, or -1.
    pub compact_finished: i64,
}

impl MetaRecords {
    /// Encodes the records for a flush.
    pub fn to_rows(&self) -> Vec<TableRow> {
        let conf_state = raftpb::ConfState {
            voters: self.conf_state.voters.clone(),
            learners: self.conf_state.learners.clone(),
            ..Default::default()
        };
        let row = |key: &'static [u8], value: Vec<u8>| TableRow {
            table: Table::Meta,
            key: Bytes::from_static(key),
            value: Some(value.into()),
        };
        vec![
            row(APPLIED_TERM, self.applied_term.to_be_bytes().to_vec()),
            row(CONF_STATE, conf_state.encode_to_vec()),
            row(COMPACT_SCHEDULED, self.compact_scheduled.to_be_bytes().to_vec()),
            row(COMPACT_BEGUN, self.compact_begun.to_be_bytes().to_vec()),
            row(COMPACT_FINISHED, self.compact_finished.to_be_bytes().to_vec()),
        ]
    }

    /// Returns the last finished compaction, if `record` names it.
    pub fn compact_finished_in(record: &TableRow) -> Option<i64> {
        let is_named = record.table == Table::Meta && record.key == COMPACT_FINISHED;
        let value = record.value.as_deref().filter(|_| is_named)?;
        Some(i64::from_be_bytes(value.try_into().ok()?))
    }
}

impl Default for MetaRecords {
    fn default() -> Self {
        Self {
            applied_term: 0,
            conf_state: ConfState::default(),
            compact_scheduled: -1,
            compact_begun: -1,
            compact_finished: -1,
        }
    }
}

/// The state machine as of the last flush.
#[derive(Debug, Default)]
pub struct Restored {
    pub machine: StateMachine,
    pub meta: MetaRecords,
    /// Empty in a store that was created, restored or last replaced without it.
    pub lineage: LineageRecord,
}

/// A record that cannot be decoded. The state store is damaged or from another version.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("record {key:?} of table {table:?} in the state store cannot be read{}", if self.is_newer() { "; run the newer version that wrote it" } else { "" })]
pub struct RestoreError {
    pub table: Table,
    pub key: Bytes,
}

impl RestoreError {
    /// Returns whether the record is an alarm of a kind that a newer version has added.
    pub fn is_newer(&self) -> bool {
        self.table == Table::Alarms && etcdserverpb::AlarmMember::decode(&*self.key).is_ok()
    }
}

impl Restored {
    /// Builds the state machine from all records of the state store.
    ///
    /// # Errors
    /// [`RestoreError`] if a record cannot be decoded. The process must end.
    pub fn from_rows(rows: impl IntoIterator<Item = TableRow>) -> Result<Self, RestoreError> {
        let (mut restored, mut auth) = (Self::default(), Vec::new());
        for row in rows {
            let Some(value) = &row.value else { continue };
            if row.table == Table::Auth {
                auth.push((row.key.clone(), value.clone()));
            }
            restored
                .take(row.table, &row.key, value)
                .ok_or(RestoreError { table: row.table, key: row.key })?;
        }
        let auth = AuthStore::from_records(auth)
            .map_err(|key| RestoreError { table: Table::Auth, key })?;
        restored.machine.set_auth(auth);
        Ok(restored)
    }

    fn take(&mut self, table: Table, key: &[u8], value: &[u8]) -> Option<()> {
        match table {
            Table::Members => {
                let member = Member::decode(value)?;
                self.machine.members.insert(member.id, member);
            }
            Table::RemovedMembers => {
                self.machine.removed.insert(u64::from_be_bytes(key.try_into().ok()?));
            }
            Table::Alarms => {
                let alarm = Alarm::decode(key)?;
                self.machine.alarms.insert(alarm);
                self.machine.raisers.extend(Raiser::decode(value).map(|raiser| (alarm, raiser)));
            }
            Table::Leases => self.machine.lessor.restore(decode_lease(value)?),
            Table::Meta => self.take_meta(key, value)?,
            // These records depend on each other, so they are read together.
            Table::Auth => {}
        }
        Some(())
    }

    fn take_meta(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        match key {
            APPLIED_TERM => self.meta.applied_term = u64::from_be_bytes(value.try_into().ok()?),
            CONF_STATE => {
                let conf_state = raftpb::ConfState::decode(value).ok()?;
                self.meta.conf_state =
                    ConfState { voters: conf_state.voters, learners: conf_state.learners };
            }
            COMPACT_SCHEDULED => {
                self.meta.compact_scheduled = i64::from_be_bytes(value.try_into().ok()?);
            }
            COMPACT_BEGUN => {
                self.meta.compact_begun = i64::from_be_bytes(value.try_into().ok()?);
            }
            COMPACT_FINISHED => {
                self.meta.compact_finished = i64::from_be_bytes(value.try_into().ok()?);
            }
            LINEAGE => self.lineage = LineageRecord::decode(value)?,
            _ if key == PAST_COMPACTIONS => {
                self.machine.past_compactions = Some(PastCompactions::decode(value)?);
            }
            _ if key == CLUSTER_VERSION => {
                self.machine.cluster_version = Some(String::from_utf8(value.to_vec()).ok()?);
            }
            // A newer version may have added other records to the same format.
            _ => {}
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_machine::{AlarmKind, ConfChange, ConfChangeKind};

    #[test]
    fn flushed_records_are_restored() {
        let mut machine = StateMachine::default();
        let member = Member { id: 5, name: "five".into(), ..Member::default() };
        machine.apply_conf_change(&ConfChange {
            id: 0,
            kind: ConfChangeKind::AddVoter,
            member: member.clone(),
        });
        machine.alarms.insert(Alarm { member_id: 5, kind: AlarmKind::NoSpace });
        let meta = MetaRecords {
            applied_term: 7,
            conf_state: ConfState { voters: vec![5], learners: vec![6] },
            compact_scheduled: 40,
            compact_begun: 35,
            compact_finished: 30,
        };
        let mut rows = machine.take_dirty();
        rows.extend(meta.to_rows());
        rows.push(TableRow {
            table: Table::Alarms,
            key: Alarm { member_id: 5, kind: AlarmKind::NoSpace }.encode(),
            value: Some(Bytes::new()),
        });
        let restored = Restored::from_rows(rows).unwrap();
        assert_eq!(restored.meta, meta);
        assert_eq!(restored.machine.members, machine.members);
        assert_eq!(restored.machine.alarms, machine.alarms);
    }

    #[test]
    fn error_names_damaged_record() {
        let row = TableRow {
            table: Table::Meta,
            key: Bytes::from_static(APPLIED_TERM),
            value: Some(Bytes::from_static(b"short")),
        };
        let error = Restored::from_rows([row]).unwrap_err();
        assert!(error.to_string().contains("applied_term"), "{error}");
    }
}

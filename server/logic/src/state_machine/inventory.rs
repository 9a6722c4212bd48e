//! A copy of all records at one moment, for backups and state snapshots.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::apply::{CLUSTER_VERSION, StateMachine};
use super::flush::{Table, TableRow};
use super::membership::id_key;
use super::origins::{PAST_COMPACTIONS, PastCompactions, Raiser};
use super::records::{Alarm, Member, encode_lease};
use super::restore::MetaRecords;
use crate::auth::AuthStore;
use crate::consensus::ConfState;
use crate::lease::Lease;

/// The whole state after an entry, except for the keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inventory {
    /// The index of the last applied entry, or 0.
    pub applied_index: u64,
    /// The term of the last applied entry, or 0.
    pub applied_term: u64,
    /// The configuration after the last applied entry.
    pub conf_state: ConfState,
    /// Ascending by ID.
    pub members: Vec<Member>,
    /// The IDs of removed members, ascending.
    pub removed: Vec<u64>,
    /// Ascending by kind and member.
    pub alarms: Vec<Alarm>,
    /// The raiser of each NOSPACE alarm, if it is known.
    pub raisers: BTreeMap<Alarm, Raiser>,
    /// `None` in a store of etcd.
    pub past_compactions: Option<PastCompactions>,
    /// In any order. Sorting a million leases would delay the next entry.
    pub leases: Vec<Lease>,
    /// The API version that all members support.
    pub cluster_version: Option<String>,
    pub auth: Arc<AuthStore>,
}

impl StateMachine {
    /// Copies all records. `applied` is the index and the term of the last applied entry, and `conf_state`
    /// the configuration after it.
    pub fn inventory(&self, applied: (u64, u64), conf_state: ConfState) -> Inventory {
        Inventory {
            applied_index: applied.0,
            applied_term: applied.1,
            conf_state,
            members: self.members.values().cloned().collect(),
            removed: self.removed.iter().copied().collect(),
            alarms: self.alarms.iter().copied().collect(),
            raisers: self.raisers.clone(),
            past_compactions: self.past_compactions,
            leases: self.lessor().leases().collect(),
            cluster_version: self.cluster_version.clone(),
            auth: self.auth.clone(),
        }
    }
}

impl Inventory {
    /// Returns all records of the small tables, with the revisions of the last compaction and of the last finished
    /// one.
    pub fn to_rows(&self, compact_scheduled: i64, compact_finished: i64) -> Vec<TableRow> {
        let row = |table, key, value| TableRow { table, key, value: Some(value) };
        let meta = MetaRecords {
            applied_term: self.applied_term,
            conf_state: self.conf_state.clone(),
            compact_scheduled,
            compact_begun: compact_finished,
            compact_finished,
        };
        let mut rows = meta.to_rows();
        if let Some(version) = &self.cluster_version {
            rows.push(row(Table::Meta, CLUSTER_VERSION, version.clone().into()));
        }
        if let Some(past) = self.past_compactions {
            rows.push(row(Table::Meta, PAST_COMPACTIONS, past.encode()));
        }
        let members = self.members.iter();
        rows.extend(members.map(|member| row(Table::Members, id_key(member.id), member.encode())));
        let removed = self.removed.iter();
        rows.extend(removed.map(|&id| row(Table::RemovedMembers, id_key(id), Bytes::new())));
        let alarms = self.alarms.iter();
        rows.extend(alarms.map(|alarm| {
            let raiser = self.raisers.get(alarm).copied();
            row(Table::Alarms, alarm.encode(), raiser.map_or_else(Bytes::new, Raiser::encode))
        }));
        let leases = self.leases.iter();
        rows.extend(leases.map(|&lease| {
            let key = Bytes::copy_from_slice(&lease.id.to_be_bytes());
            row(Table::Leases, key, encode_lease(lease))
        }));
        let auth = self.auth.records_since(&AuthStore::default()).into_iter();
        rows.extend(auth.map(|(key, value)| TableRow { table: Table::Auth, key, value }));
        rows
    }
}

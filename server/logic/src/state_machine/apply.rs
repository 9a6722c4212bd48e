//! Applies one committed entry to the state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::command::{AlarmAction, Command, CommandError, Request};
use super::flush::{Table, TableRow};
use super::membership::MembershipError;
use super::origins::{PastCompactions, Raiser};
use super::records::{Alarm, AlarmKind, Member, encode_lease};
use crate::auth::{AuthError, AuthStore, SharedAuth};
use crate::lease::{Grant, LeaseError, Lessor};
use crate::mvcc::{
    Applied, Digest, KeySpace, LeaseChange, Mutation, MvccError, Op, Rows, RowsError, Txn,
};

/// The result of an applied command, for the reply to the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// A put, delete or transaction.
    Kv(Applied),
    /// A compaction was scheduled.
    Compacted {
        /// The current revision, for the header of the reply.
        revision: i64,
    },
    /// A lease was granted or revoked.
    Lease {
        /// The revision after the command, for the header of the reply.
        revision: i64,
    },
    /// The alarms that the command has listed, raised or disarmed.
    Alarms(Vec<Alarm>),
    /// The members after a change of their list.
    Members(Vec<Member>),
    Done,
}

/// Why a committed command has changed nothing. All members refuse it for the same reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    #[error(transparent)]
    Mvcc(#[from] MvccError),
    #[error(transparent)]
    Lease(#[from] LeaseError),
    /// The NOSPACE alarm is raised.
    #[error("database space exceeded")]
    NoSpace,
    /// The CORRUPT alarm is raised.
    #[error("corrupt cluster")]
    Corrupt,
    /// The member list does not allow the change.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    #[error(transparent)]
    Auth(#[from] AuthError),
}

/// Why a member cannot apply an entry. The process must end, because no entry may be skipped.
#[derive(Debug, thiserror::Error)]
pub enum FatalError {
    #[error("cannot apply entry {index}: {source}")]
    Command { index: u64, source: CommandError },
    /// A stored value that a compare or `ignore_value` needs cannot be read.
    #[error(transparent)]
    Rows(#[from] RowsError),
}

/// The result of an applied entry, for the client request that waits for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Application {
    /// The ID of the request; 0 if no request waits.
    pub id: u64,
    pub result: Result<Response, ApplyError>,
}

/// The state that entries change, except for the keys.
#[derive(Debug, Default)]
pub struct StateMachine {
    pub(super) members: BTreeMap<u64, Member>,
    pub(super) removed: BTreeSet<u64>,
    pub(super) alarms: BTreeSet<Alarm>,
    /// The raiser of each NOSPACE alarm, if it is known.
    pub(super) raisers: BTreeMap<Alarm, Raiser>,
    /// `None` in a store of etcd or of release 0.8, until the replica has judged it.
    pub(super) past_compactions: Option<PastCompactions>,
    pub(super) cluster_version: Option<String>,
    pub(super) lessor: Lessor,
    pub(super) auth: Arc<AuthStore>,
    pub(super) shared_auth: SharedAuth,
    /// The records that have changed since the last flush. `None` removes a record.
    pub(super) dirty: BTreeMap<(Table, Bytes), Option<Bytes>>,
    /// The number of changes of records. Callers compare it to find out whether a record has changed.
    pub(super) changes: u64,
    /// The effects since [`StateMachine::take_digest`], except for those on leases.
    pub(super) digest: Digest,
}

impl StateMachine {
    /// Returns the members, ascending by ID.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// Returns the IDs of removed members in ascending order.
    pub(crate) fn removed(&self) -> impl Iterator<Item = u64> {
        self.removed.iter().copied()
    }

    /// Returns the raised alarms, ascending by kind and member.
    pub fn alarms(&self) -> impl Iterator<Item = &Alarm> {
        self.alarms.iter()
    }

    /// Returns whether an alarm of this kind is raised for any member.
    pub(crate) fn is_raised(&self, kind: AlarmKind) -> bool {
        let of_member = |member_id| Alarm { kind, member_id };
        self.alarms.range(of_member(u64::MIN)..=of_member(u64::MAX)).next().is_some()
    }

    pub(crate) fn has_alarm(&self, alarm: Alarm) -> bool {
        self.alarms.contains(&alarm)
    }

    /// Returns the API version that all members support, once the first leader has set it.
    pub(crate) fn cluster_version(&self) -> Option<&str> {
        self.cluster_version.as_deref()
    }

    pub fn lessor(&self) -> &Lessor {
        &self.lessor
    }

    /// Returns the leases for changes without a log entry: recovery attaches keys to them, and a flush takes
    /// their changes.
    pub fn lessor_mut(&mut self) -> &mut Lessor {
        &mut self.lessor
    }

    /// Applies the command of a normal entry.
    ///
    /// The caller decodes the entry before it locks the key space, because decoding a large entry takes a
    /// while.
    ///
    /// # Errors
    /// [`RowsError`] if a stored value that a compare or `ignore_value` needs cannot be read. The process
    /// must end.
    pub fn apply(
        &mut self,
        request: Request,
        key_space: &mut KeySpace,
        rows: &dyn Rows,
    ) -> Result<Application, RowsError> {
        let id = request.id;
        let keys_before = key_space.key_count();
        let denial = self.check_permission(&request).err().map(ApplyError::from);
        let result = match denial.or_else(|| self.refusal(&request.command)) {
            Some(refusal) => Err(refusal),
            None => self.execute(request, key_space, rows)?,
        };
        self.digest.merge(key_space.take_digest());
        let new_keys = key_space.key_count().wrapping_sub(keys_before).cast_signed();
        if new_keys != 0 {
            self.digest.add(Mutation::LiveKeys, &[new_keys], &[]);
        }
        if result.is_err() {
            self.digest.add(Mutation::Refusal, &[], &[]);
        }
        Ok(Application { id, result })
    }

    /// Takes the digest of the effects on keys, leases and users since the last call.
    pub(crate) fn take_digest(&mut self) -> Digest {
        let mut digest = std::mem::take(&mut self.digest);
        digest.merge(self.lessor.take_digest());
        digest
    }

    /// Takes the records that have changed since the last call.
    pub fn take_dirty(&mut self) -> Vec<TableRow> {
        let leases = self.lessor.take_dirty().map(|(id, lease)| TableRow {
            table: Table::Leases,
            key: Bytes::copy_from_slice(&id.to_be_bytes()),
            value: lease.map(encode_lease),
        });
        std::mem::take(&mut self.dirty)
            .into_iter()
            .map(|((table, key), value)| TableRow { table, key, value })
            .chain(leases)
            .collect()
    }

    /// Returns a number that grows with every change of a member, an alarm or the cluster version.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns why the raised alarms forbid a command, with the rules of etcd (`applierV3Capped` and
    /// `applierV3Corrupt`).
    fn refusal(&self, command: &Command) -> Option<ApplyError> {
        if self.alarms.is_empty() {
            return None;
        }
        let on_keys = matches!(
            command,
            Command::Put(_)
                | Command::DeleteRange(_)
                | Command::Txn(_)
                | Command::Compact { .. }
                | Command::LeaseGrant { .. }
                | Command::LeaseRevoke { .. }
                | Command::LeaseExpire(_)
        );
        if on_keys && self.is_raised(AlarmKind::Corrupt) {
            return Some(ApplyError::Corrupt);
        }
        let adds = match command {
            Command::Put(_) | Command::LeaseGrant { .. } => true,
            Command::Txn(txn) => has_put(txn),
            _ => false,
        };
        (adds && self.is_raised(AlarmKind::NoSpace)).then_some(ApplyError::NoSpace)
    }

    fn execute(
        &mut self,
        request: Request,
        key_space: &mut KeySpace,
        rows: &dyn Rows,
    ) -> Result<Result<Response, ApplyError>, RowsError> {
        let raiser = Raiser::of(&request);
        let Request { id: by, command, .. } = request;
        let kv = |applied: Result<Applied, MvccError>| Ok(Response::Kv(applied?));
        let lessor = &self.lessor;
        let result = match command {
            Command::Put(put) if put.lease.is_some_and(|id| id != 0 && !lessor.contains(id)) => {
                Err(MvccError::LeaseNotFound.into())
            }
            Command::Put(put) => kv(key_space.put(&put, rows)?),
            Command::DeleteRange(delete) => Ok(Response::Kv(key_space.delete_range(&delete))),
            Command::Txn(txn) => kv(key_space.txn(&txn, &|id| lessor.contains(id), rows)?),
            Command::Compact { revision } => match key_space.compact(revision) {
                Ok(()) => {
                    if by != 0 {
                        self.note_client_compaction();
                    }
                    Ok(Response::Compacted { revision: key_space.current_revision() })
                }
                Err(refusal) => Err(refusal.into()),
            },
            Command::LeaseGrant { id, ttl_s } => {
                self.grant(Grant { id, request: by }, ttl_s, key_space)
            }
            Command::LeaseRevoke { id } => self.revoke(id, key_space),
            Command::LeaseExpire(grant) if lessor.is_current(grant) => {
                self.revoke(grant.id, key_space)
            }
            Command::LeaseExpire(_) => Ok(Response::Done),
            Command::LeaseCheckpoint(remaining) => {
                for (grant, remaining_s) in remaining {
                    self.lessor.checkpoint(grant, remaining_s);
                }
                Ok(Response::Done)
            }
            Command::Alarm(action) => Ok(Response::Alarms(self.alarm(action, raiser))),
            Command::Auth(change) => {
                self.change_auth(&change).map(|()| Response::Done).map_err(ApplyError::from)
            }
            Command::SetAttributes(published) => {
                self.set_attributes(published);
                Ok(Response::Done)
            }
            Command::SetClusterVersion(version) => {
                self.mark(Table::Meta, CLUSTER_VERSION, Some(Bytes::from(version.clone())));
                self.cluster_version = Some(version);
                Ok(Response::Done)
            }
        };
        key_space.drain_lease_changes(|LeaseChange { key, old, new }| {
            self.lessor.reattach(key, old, new);
        });
        Ok(result)
    }

    fn grant(
        &mut self,
        grant: Grant,
        ttl_s: i64,
        key_space: &KeySpace,
    ) -> Result<Response, ApplyError> {
        self.lessor.grant(grant, ttl_s)?;
        Ok(Response::Lease { revision: key_space.current_revision() })
    }

    fn revoke(&mut self, id: i64, key_space: &mut KeySpace) -> Result<Response, ApplyError> {
        let keys = self.lessor.revoke(id)?;
        Ok(Response::Lease { revision: key_space.delete_revoked(keys.into_iter()) })
    }

    fn alarm(&mut self, action: AlarmAction, raiser: Option<Raiser>) -> Vec<Alarm> {
        match action {
            AlarmAction::Get(kind) => self
                .alarms
                .iter()
                .filter(|alarm| kind.is_none_or(|kind| alarm.kind == kind))
                .copied()
                .collect(),
            AlarmAction::Activate(alarm) => {
                self.raise(alarm, raiser);
                vec![alarm]
            }
            AlarmAction::Deactivate(alarm) => {
                if !self.alarms.remove(&alarm) {
                    return Vec::new();
                }
                self.raisers.remove(&alarm);
                self.mark(Table::Alarms, alarm.encode(), None);
                vec![alarm]
            }
            AlarmAction::Nothing => Vec::new(),
        }
    }

    pub(super) fn mark(&mut self, table: Table, key: Bytes, value: Option<Bytes>) {
        self.changes += 1;
        self.dirty.insert((table, key), value);
    }
}

pub(super) const CLUSTER_VERSION: Bytes = Bytes::from_static(b"cluster_version");

fn has_put(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::Put(_) => true,
        Op::Txn(txn) => has_put(txn),
        Op::Range { .. } | Op::DeleteRange(_) => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kind_is_raised_until_last_alarm_is_disarmed() {
        let mut machine = StateMachine::default();
        let kinds = [AlarmKind::NoSpace, AlarmKind::Corrupt];
        let raised = |machine: &StateMachine| kinds.map(|kind| machine.is_raised(kind));
        assert_eq!(raised(&machine), [false, false]);
        for (kind, expected) in kinds.into_iter().zip([[true, false], [false, true]]) {
            let members = [0, 5, u64::MAX];
            let alarms = members.map(|member_id| Alarm { kind, member_id });
            alarms
                .iter()
                .for_each(|alarm| drop(machine.alarm(AlarmAction::Activate(*alarm), None)));
            for alarm in alarms {
                assert_eq!(raised(&machine), expected);
                assert!(machine.has_alarm(alarm));
                machine.alarm(AlarmAction::Deactivate(alarm), None);
                assert!(!machine.has_alarm(alarm));
            }
            assert_eq!(raised(&machine), [false, false]);
        }
    }

    #[test]
    fn no_space_alarm_refuses_puts_until_disarmed() {
        let mut machine = StateMachine::default();
        let alarm = Alarm { member_id: 1, kind: AlarmKind::NoSpace };
        assert_eq!(machine.alarm(AlarmAction::Activate(alarm), None), [alarm]);
        let put = Command::Put(crate::mvcc::Put {
            key: "k".into(),
            value: Some("v".into()),
            lease: Some(0),
            prev_kv: false,
        });
        assert_eq!(machine.refusal(&put), Some(ApplyError::NoSpace));
        assert_eq!(machine.refusal(&Command::Compact { revision: 1 }), None);
        assert_eq!(machine.alarm(AlarmAction::Get(None), None), [alarm]);
        assert_eq!(machine.alarm(AlarmAction::Get(Some(AlarmKind::Corrupt)), None), []);
        assert_eq!(machine.alarm(AlarmAction::Deactivate(alarm), None), [alarm]);
        assert_eq!(machine.alarm(AlarmAction::Deactivate(alarm), None), []);
        assert_eq!(machine.refusal(&put), None);
    }
}

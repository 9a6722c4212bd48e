//! A model of a cluster, which remembers every state that it has ever had.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use quorate_logic::mvcc::stored::{self, Numbers};
use quorate_logic::mvcc::{Revision, RowKey};
use quorate_storage::backup::file_of_buckets;
use quorate_storage::etcd::lease_record;

use crate::archive::{Changes, users_version};
use crate::archiver::Check;

/// The model has few keys and values on purpose. A restored cluster then often repeats a revision of the original byte
/// for byte, which tests that no reader takes one equal revision for an equal history.
const KEYS: [&str; 3] = ["config", "heartbeat", "lock"];
const VALUES: [&str; 2] = ["a", "b"];
const FIRST_USERS: Users = Users { revision: 2, role: 0 };
pub(super) const BUMP: i64 = quorate_proto::targets::RESTORED_REVISIONS as i64;
/// The lease of the key `lock`, with its TTL. It never expires.
pub(super) const LASTING_LEASE: (i64, i64) = (7, 300);
/// One value of the key `heartbeat` has this lease, which expires before any backup sees it.
const BRIEF_LEASE: i64 = 8;

/// The users: their auth revision, and the name of their one role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Users {
    pub(super) revision: u64,
    pub(super) role: u8,
}

/// A revision with all its predecessors.
pub(super) struct State {
    /// The period that has created this state.
    pub(super) id: usize,
    /// The ID of the first state with this revision and these keys. No reader can tell such states apart.
    pub(super) content: usize,
    pub(super) revision: i64,
    /// The stored row of each key.
    pub(super) keys: BTreeMap<Bytes, Bytes>,
    /// The keys that this revision changed, in their order.
    pub(super) changed: Vec<Bytes>,
    previous: Option<Rc<State>>,
}

/// A period in which the cluster did not change.
pub(super) struct Period {
    pub(super) from_ms: i64,
    pub(super) state: Rc<State>,
    pub(super) users: Users,
    pub(super) id: u64,
    /// Counts the restores, rollbacks and losses. Within one epoch, the history only grows.
    pub(super) epoch: u32,
}

pub(super) struct Cluster {
    /// The last one lasts until now.
    pub(super) periods: Vec<Period>,
    pub(super) compacted: i64,
    /// Counts the restarts. A connection reaches only one process.
    pub(super) process: u64,
    /// The last period that a member has seen before it was cut off, and the compaction at that time.
    pub(super) stale_member: Option<(usize, i64)>,
    /// The clusters with lower IDs are lost. The present cluster does not descend from them.
    pub(super) first_id: u64,
}

impl State {
    /// Returns this state and its predecessors, newest first.
    pub(super) fn history(self: &Rc<Self>) -> impl Iterator<Item = &Rc<Self>> {
        std::iter::successors(Some(self), |state| state.previous.as_ref())
    }

    /// Whether this state is `other`, or comes from `other`.
    pub(super) fn descends_from(self: &Rc<Self>, other: &Self) -> bool {
        self.history().find(|it| it.revision <= other.revision).is_some_and(|it| it.id == other.id)
    }

    fn empty(id: usize) -> Rc<Self> {
        let keys = BTreeMap::new();
        Rc::new(Self { id, content: 0, revision: 1, keys, changed: Vec::new(), previous: None })
    }

    /// Returns the watch events of this revision.
    pub(super) fn changes(&self) -> Changes {
        let mut changes = Changes::default();
        for key in &self.changed {
            match self.keys.get(key).and_then(stored::decode) {
                Some(row) => {
                    let (lease, ttl_s) = LASTING_LEASE;
                    let ttl_s = if row.numbers.lease == lease { ttl_s } else { 0 };
                    changes.put(row.key, &row.value, row.numbers, ttl_s);
                }
                None => changes.delete(key.clone()),
            }
        }
        changes
    }
}

impl Cluster {
    pub(super) fn new(now_ms: i64) -> Self {
        let periods = vec![Period {
            from_ms: now_ms,
            state: State::empty(0),
            users: FIRST_USERS,
            id: 1,
            epoch: 0,
        }];
        Self { periods, compacted: 0, process: 0, stale_member: None, first_id: 1 }
    }

    pub(super) fn now(&self) -> &Period {
        self.periods.last().expect("a cluster has a state")
    }

    pub(super) fn check(&self) -> Check {
        let Period { state, users, id, .. } = self.now();
        Check {
            cluster: *id,
            revision: state.revision,
            users: users_version(users.revision, false),
        }
    }

    fn change(&mut self, from_ms: i64, change: impl FnOnce(&mut Period)) {
        let mut period = Period { from_ms, state: Rc::clone(&self.now().state), ..*self.now() };
        change(&mut period);
        self.periods.push(period);
    }

    /// Puts or deletes one or two keys.
    pub(super) fn write(&mut self, now_ms: i64, rng: &mut fastrand::Rng) {
        let previous = &self.now().state;
        let revision = previous.revision + 1;
        let mut keys = previous.keys.clone();
        let first = rng.usize(..KEYS.len());
        let count = if rng.u32(..5) == 0 { 2 } else { 1 };
        let changed: Vec<Bytes> =
            KEYS.iter().skip(first).take(count).map(|key| Bytes::from(*key)).collect();
        for key in &changed {
            let old = keys.remove(key).as_ref().and_then(stored::decode).map(|row| row.numbers);
            if old.is_none() || rng.u32(..6) > 0 {
                let create_revision = old.map_or(revision, |old| old.create_revision);
                let version = old.map_or(1, |old| old.version + 1);
                let value = VALUES[rng.usize(..VALUES.len())];
                let lease = match (&key[..], value) {
                    (b"lock", _) => LASTING_LEASE.0,
                    (b"heartbeat", "b") => BRIEF_LEASE,
                    _ => 0,
                };
                let numbers = Numbers { create_revision, mod_revision: revision, version, lease };
                keys.insert(key.clone(), stored::encode(key, value.as_bytes(), numbers));
            }
        }
        self.advance(now_ms, revision, keys, changed);
    }

    fn advance(
        &mut self,
        now_ms: i64,
        revision: i64,
        keys: BTreeMap<Bytes, Bytes>,
        changed: Vec<Bytes>,
    ) {
        let id = self.periods.len();
        let content = self.content_of(revision, &keys).unwrap_or(id);
        let previous = Some(Rc::clone(&self.now().state));
        let state = State { id, content, revision, keys, changed, previous };
        self.change(now_ms, |period| period.state = Rc::new(state));
    }

    /// Returns [`State::content`], if the cluster has ever had these keys at this revision.
    pub(super) fn content_of(&self, revision: i64, keys: &BTreeMap<Bytes, Bytes>) -> Option<usize> {
        self.periods.iter().position(|it| it.state.revision == revision && it.state.keys == *keys)
    }

    /// Raises the revision, as a restore with `--bump-revision` does.
    pub(super) fn bump(&mut self, now_ms: i64) {
        self.raise(now_ms, self.now().state.revision + BUMP);
    }

    pub(super) fn raise(&mut self, now_ms: i64, revision: i64) {
        self.compacted = revision;
        self.advance(now_ms, self.compacted, self.now().state.keys.clone(), Vec::new());
    }

    pub(super) fn change_users(&mut self, now_ms: i64, role: u8) {
        self.change(now_ms, |period| {
            period.users = Users { revision: period.users.revision + 1, role }
        });
    }

    /// Goes back by some revisions, as a restore or a rollback of all disks does. `id` may be the old cluster ID.
    pub(super) fn roll_back(&mut self, now_ms: i64, revisions: usize, id: u64) {
        let state = self.now().state.history().take(revisions + 1).last();
        let state = Rc::clone(state.expect("a history has its state"));
        let users = self.periods[state.id].users;
        self.restore(now_ms, state, users, id);
    }

    /// Restarts all members with an earlier state.
    pub(super) fn restore(&mut self, now_ms: i64, state: Rc<State>, users: Users, id: u64) {
        self.compacted = self.compacted.min(state.revision);
        self.process += 1;
        self.periods.push(Period {
            from_ms: now_ms,
            state,
            users,
            id,
            epoch: self.now().epoch + 1,
        });
    }

    /// Loses all data, and starts empty under a new ID.
    pub(super) fn create_again(&mut self, now_ms: i64) {
        self.first_id = self.now().id + 1;
        self.start_empty(now_ms, self.first_id);
    }

    /// Loses all data, and starts empty under the same ID, as a single member does on a new disk.
    pub(super) fn wipe(&mut self, now_ms: i64) {
        self.start_empty(now_ms, self.now().id);
    }

    fn start_empty(&mut self, now_ms: i64, id: u64) {
        let state = State::empty(self.periods.len());
        let epoch = self.now().epoch + 1;
        self.periods.push(Period { from_ms: now_ms, state, users: FIRST_USERS, id, epoch });
        self.compacted = 0;
        self.process += 1;
    }

    /// Cuts a member off, or lets the member that was cut off return.
    pub(super) fn toggle_stale_member(&mut self) {
        self.stale_member = match self.stale_member {
            None => Some((self.periods.len() - 1, self.compacted)),
            Some(_) => None,
        };
    }

    /// Returns the period and the compaction of a member. Even without a quorum, a member may be up to date.
    pub(super) fn member(&self, has_quorum: bool) -> (usize, i64) {
        let stale = self.stale_member.filter(|_| !has_quorum);
        stale.unwrap_or((self.periods.len() - 1, self.compacted))
    }

    /// Returns the file that `Maintenance.Snapshot` would send.
    pub(super) fn snapshot(&self, has_quorum: bool) -> Vec<u8> {
        let (period, compacted) = self.member(has_quorum);
        let Period { state, users, .. } = &self.periods[period];
        let kept = state.history().find(|state| state.revision == compacted);
        let mut rows = Vec::new();
        for state in state.history() {
            for (sub, key) in (0..).zip(&state.changed) {
                let row = state.keys.get(key);
                let is_live = row.is_some() && kept.is_some_and(|kept| kept.keys.get(key) == row);
                if state.revision >= compacted || is_live {
                    let row_key = RowKey::new(Revision::new(state.revision, sub), row.is_none());
                    let row = row.cloned().unwrap_or_else(|| stored::encode_tombstone(key));
                    rows.push((Bytes::copy_from_slice(row_key.as_bytes()), row));
                }
            }
        }
        let marker = RowKey::new(Revision::new(compacted, 0), false);
        let meta = ["finishedCompactRev", "scheduledCompactRev"]
            .map(|name| (Bytes::from(name), Bytes::copy_from_slice(marker.as_bytes())));
        let auth_revision = Bytes::copy_from_slice(&users.revision.to_be_bytes());
        // An `authpb.Role` with only a name of one letter.
        let name = b'a' + users.role;
        let role = (Bytes::from(vec![name]), Bytes::from(vec![0x0a, 1, name]));
        let (lease, ttl_s) = LASTING_LEASE;
        let lease = (Bytes::copy_from_slice(&lease.to_be_bytes()), lease_record(lease, ttl_s));
        file_of_buckets(vec![
            ("auth", vec![("authRevision".into(), auth_revision)]),
            ("authRoles", vec![role]),
            ("key", rows),
            ("lease", vec![lease]),
            ("meta", meta.into_iter().filter(|_| compacted > 0).collect()),
        ])
    }
}

//! Translates etcd's entries into entries with the same effects.
//!
//! The result must depend only on an entry and the entries before it. Raft then guarantees that all members translate
//! an entry alike, wherever their databases end.
//!
//! | entry of etcd | becomes |
//! |---|---|
//! | a write | the same command without its request ID, which a lease in the database lacks too |
//! | a write that etcd denies, for example for an outdated auth revision | an empty entry |
//! | a compaction, an alarm, a lease grant | a command of `root`, because etcd checks these before it proposes them |
//! | a read, a login, a lease checkpoint, a version, a request of the v2 API | an empty entry |
//! | a change of users | the same command, but only without peers |
//! | a command on which releases or flags of etcd disagree | a refusal |
//!
//! A database does not say when a password was set, so all older tokens become invalid. A member that applies a change
//! of users itself would accept more tokens than its peers, and so more writes. Hence the rule for changes of users.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use prost::Message;
use quorate_logic::auth::{Access, AuthStore, Author, Change, ROOT, Rights};
use quorate_logic::consensus::{Entry, EntryKind};
use quorate_logic::mvcc::{Op, Put, Txn};
use quorate_logic::state_machine::{
    Command, ConfChangeKind, Inventory, Request, StateMachine, encode, with_author,
};
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_proto::{etcdserverpb as pb, mvccpb};

use super::EtcdError;
use super::members::decode_change;
use crate::backup::{Image, ImageError};

/// With the default election timeout, etcd raises a shorter TTL to this in apply.
const LEASE_TTL_S_MIN: i64 = 2;
/// The default of `--bcrypt-cost`.
const BCRYPT_COST: u32 = 10;

const UNKNOWN: &str = "has an unknown command";
const DISPUTED: &str = "has a request that only some releases of etcd permit";

/// The field that only requests of the v2 API have. etcd 3.4 and 3.5 publish names and versions with them.
#[derive(Message)]
struct V2Request {
    #[prost(bytes = "bytes", tag = "2")]
    method: Bytes,
}

/// The state before the first translated entry.
#[derive(Clone, Copy)]
enum Base<'a> {
    /// A migration translates the end of the WAL before it applies any entry.
    Database(&'a Image),
    /// A rehearsal applies each entry before it translates the next entry.
    Applied(&'a StateMachine),
}

/// The translation of one command for a rehearsal.
pub struct Translated {
    /// `None` for a command without effect.
    pub request: Option<Request>,
    /// Releases of etcd disagree on the command. A migration refuses that, but a rehearsal can compare the result.
    pub is_disputed: bool,
}

/// Follows the state that decides the effects of the next entry.
struct Translator<'a> {
    base: Base<'a>,
    index: u64,
    auth: Arc<AuthStore>,
    has_peers: bool,
    /// Whether an alarm may be raised by now.
    has_alarm: bool,
    learners: BTreeSet<u64>,
    /// Keys that may be attached to each lease.
    leased: BTreeMap<i64, BTreeSet<Bytes>>,
    /// `leased` has the keys of the database. Most migrations never need them.
    has_stored_keys: bool,
    is_disputed: bool,
}

/// Translates the entries after the state of `image` and `inventory`. Also returns whether there are users by then.
pub(super) fn translate(
    image: &Image,
    inventory: &Inventory,
    has_peers: bool,
    tail: &[Entry],
) -> Result<(Vec<Entry>, bool), EtcdError> {
    let mut translator = Translator {
        base: Base::Database(image),
        index: 0,
        auth: inventory.auth.clone(),
        has_peers,
        has_alarm: !inventory.alarms.is_empty(),
        learners: inventory.conf_state.learners.iter().copied().collect(),
        leased: BTreeMap::new(),
        has_stored_keys: false,
        is_disputed: false,
    };
    let mut entries = Vec::with_capacity(tail.len());
    for entry in tail {
        translator.index = entry.index;
        let data = match entry.kind {
            EntryKind::ConfChange => translator.change_of_members(&entry.data)?,
            EntryKind::Normal => translator.command(&entry.data)?.unwrap_or_default(),
        };
        entries.push(Entry { data, ..entry.clone() });
    }
    Ok((entries, !translator.auth.is_pristine()))
}

/// Translates the normal entry that `machine` applies next.
pub fn translate_next(machine: &StateMachine, entry: &Entry) -> Result<Translated, EtcdError> {
    let mut translator = Translator {
        base: Base::Applied(machine),
        index: entry.index,
        auth: machine.shared_auth().get(),
        has_peers: false,
        has_alarm: machine.alarms().next().is_some(),
        learners: BTreeSet::new(),
        leased: BTreeMap::new(),
        has_stored_keys: false,
        is_disputed: false,
    };
    let request = translator.command(&entry.data)?.map(Request::decode).transpose();
    let request = request.map_err(|_| translator.refusal(UNKNOWN))?;
    Ok(Translated { request, is_disputed: translator.is_disputed })
}

impl Translator<'_> {
    /// Ends a migration. A rehearsal continues, and lets the state machine judge the command.
    fn dispute(&mut self) -> Result<(), EtcdError> {
        self.is_disputed = true;
        match self.base {
            Base::Database(_) => Err(self.refusal(DISPUTED)),
            Base::Applied(_) => Ok(()),
        }
    }

    fn refusal(&self, what: &'static str) -> EtcdError {
        EtcdError::Unapplied { index: self.index, what }
    }

    /// The state machine refuses the same changes as etcd, except for etcd's limit of learners.
    fn change_of_members(&mut self, data: &[u8]) -> Result<Bytes, EtcdError> {
        let change = decode_change(data).ok_or_else(|| self.refusal(UNKNOWN))?;
        let id = change.member.id;
        match change.kind {
            ConfChangeKind::Add if self.learners.iter().any(|learner| *learner != id) => {
                return Err(self.refusal("adds a second learner"));
            }
            ConfChangeKind::Add => drop(self.learners.insert(id)),
            ConfChangeKind::Promote | ConfChangeKind::Remove => drop(self.learners.remove(&id)),
            ConfChangeKind::AddVoter | ConfChangeKind::Update => {}
        }
        Ok(change.encode())
    }

    /// Returns `None` for a command without effect.
    fn command(&mut self, data: &Bytes) -> Result<Option<Bytes>, EtcdError> {
        let is_v2 = V2Request::decode(data.clone()).is_ok_and(|request| !request.method.is_empty());
        if data.is_empty() || is_v2 {
            return Ok(None);
        }
        let request = pb::InternalRaftRequest::decode(data.clone());
        let mut request = request.map_err(|_| self.refusal(UNKNOWN))?;
        if is_without_effect(&request) {
            return Ok(None);
        }
        let header = request.header.take().unwrap_or_default();
        normalize(&mut request).ok_or_else(|| self.refusal("has an invalid password"))?;
        let data = encode(&request);
        let command = Request::decode(data.clone()).map_err(|_| self.refusal(UNKNOWN))?.command;
        for put in puts_of(&command) {
            self.add_leased(put.lease.unwrap_or(0), &put.key);
        }
        self.has_alarm |=
            request.alarm.is_some_and(|alarm| alarm.action() == AlarmAction::Activate);
        // Under NOSPACE, older releases refuse a transaction only for its own puts.
        if self.has_alarm && has_only_nested_puts(&command) {
            self.dispute()?;
        }
        // Revision 0 lets the state machine judge by the permissions alone.
        let user = Author { name: header.username, revision: 0 };
        let root = Author { name: ROOT.to_owned(), revision: 0 };
        let is_current =
            header.auth_revision >= self.auth.revision() && self.auth.rights(&user).is_ok();
        let author = match &command {
            Command::Auth(change) => self.change_users(change, &user)?.then_some(root),
            _ if !self.auth.is_enabled() => Some(Author::default()),
            Command::Put(_) | Command::DeleteRange(_) => is_current.then_some(user),
            // Older releases check the caller only for the keys outside of nested transactions.
            Command::Txn(txn) if !is_current && has_only_nested_keys(txn) => {
                self.dispute()?;
                None
            }
            Command::Txn(txn) => (is_current && self.permits(txn, &user)?).then_some(user),
            Command::LeaseRevoke { .. } if is_current => Some(user),
            // etcd checks the keys of a lease, so any caller may revoke a lease without keys.
            Command::LeaseRevoke { id } => {
                self.add_stored_keys([*id])?;
                let has_keys = self.leased.contains_key(id);
                if has_keys {
                    self.dispute()?;
                }
                Some(if has_keys { user } else { root })
            }
            _ => Some(root),
        };
        Ok(author.map(|author| with_author(data, author)))
    }

    /// Returns whether the change has an effect.
    fn change_users(&mut self, change: &Change, user: &Author) -> Result<bool, EtcdError> {
        let permitted = self.auth.rights(user).and_then(Rights::root);
        let after = permitted.and_then(|()| self.auth.after(change)).ok();
        let Some(after) = after.filter(|after| *after != *self.auth) else { return Ok(false) };
        if self.has_peers {
            return Err(self.refusal("changes users or roles"));
        }
        self.auth = Arc::new(after);
        Ok(true)
    }

    /// Returns whether all releases of etcd permit a transaction, or `false` if none does.
    ///
    /// Older releases ignore nested transactions, and the lease and `prev_kv` of a put.
    fn permits(&mut self, txn: &Txn, user: &Author) -> Result<bool, EtcdError> {
        let mut puts = Vec::new();
        add_puts(txn, &mut puts);
        let has_lease = puts.iter().any(|put| put.lease.is_some_and(|id| id != 0));
        if has_lease && self.auth.rights(user).and_then(Rights::root).is_err() {
            self.add_stored_keys(puts.iter().filter_map(|put| put.lease))?;
        }
        let Ok(rights) = self.auth.rights(user) else { return Ok(false) };
        let is_put_permitted = |put: &&Put| {
            let mut keys = put.lease.and_then(|id| self.leased.get(&id)).into_iter().flatten();
            (!put.prev_kv || rights.key(Access::Read, &put.key).is_ok())
                && keys.all(|key| rights.key(Access::Write, key).is_ok())
        };
        if !has_keys(rights, txn, false) {
            return Ok(false);
        }
        let is_undisputed = has_keys(rights, txn, true) && puts.iter().all(is_put_permitted);
        if !is_undisputed {
            self.dispute()?;
        }
        Ok(true)
    }

    fn add_leased(&mut self, lease: i64, key: &[u8]) {
        if lease != 0 {
            self.leased.entry(lease).or_default().insert(Bytes::copy_from_slice(key));
        }
    }

    /// Adds at least the keys that `leases` have in the base.
    fn add_stored_keys(&mut self, leases: impl IntoIterator<Item = i64>) -> Result<(), ImageError> {
        let image = match self.base {
            Base::Database(image) => image,
            Base::Applied(machine) => {
                for id in leases {
                    machine.lessor().keys(id, b"").for_each(|key| self.add_leased(id, key));
                }
                return Ok(());
            }
        };
        if std::mem::replace(&mut self.has_stored_keys, true) {
            return Ok(());
        }
        let mut rows = image.records("key");
        while let Some((revision, row)) = rows.next_record()? {
            let row = mvccpb::KeyValue::decode(row);
            let row = row.map_err(|_| image.damaged(format!("row {revision:?} cannot be read")))?;
            self.add_leased(row.lease, &row.key);
        }
        Ok(())
    }
}

/// Returns whether `rights` cover the keys that a transaction names.
fn has_keys(rights: Rights<'_>, txn: &Txn, checks_nested: bool) -> bool {
    txn.compares.iter().all(|compare| rights.range(Access::Read, &compare.keys).is_ok())
        && txn.success.iter().chain(&txn.failure).all(|op| match op {
            Op::Range { query, .. } => rights.range(Access::Read, &query.keys).is_ok(),
            Op::Put(put) => rights.key(Access::Write, &put.key).is_ok(),
            Op::DeleteRange(delete) => rights.delete(delete).is_ok(),
            Op::Txn(nested) => !checks_nested || has_keys(rights, nested, true),
        })
}

fn has_only_nested_keys(txn: &Txn) -> bool {
    let mut ops = txn.success.iter().chain(&txn.failure).peekable();
    txn.compares.is_empty() && ops.peek().is_some() && ops.all(|op| matches!(op, Op::Txn(_)))
}

fn has_only_nested_puts(command: &Command) -> bool {
    let Command::Txn(txn) = command else { return false };
    let has_own_put = txn.success.iter().chain(&txn.failure).any(|op| matches!(op, Op::Put(_)));
    !has_own_put && !puts_of(command).is_empty()
}

pub(super) fn puts_of(command: &Command) -> Vec<&Put> {
    let mut puts = Vec::new();
    match command {
        Command::Put(put) => puts.push(put),
        Command::Txn(txn) => add_puts(txn, &mut puts),
        _ => {}
    }
    puts
}

fn add_puts<'a>(txn: &'a Txn, puts: &mut Vec<&'a Put>) {
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Put(put) => puts.push(put),
            Op::Txn(nested) => add_puts(nested, puts),
            Op::Range { .. } | Op::DeleteRange(_) => {}
        }
    }
}

/// Returns whether a command changes nothing that a migration keeps.
fn is_without_effect(request: &pb::InternalRaftRequest) -> bool {
    request.range.is_some()
        || request.lease_checkpoint.is_some()
        || request.authenticate.is_some()
        || request.auth_status.is_some()
        || request.auth_user_get.is_some()
        || request.auth_user_list.is_some()
        || request.auth_role_get.is_some()
        || request.auth_role_list.is_some()
        || request.cluster_version_set.is_some()
        || request.downgrade_info_set.is_some()
        || request.downgrade_version_test.is_some()
}

/// Does the work that etcd does in apply, and Quorate before it proposes. Returns `None` if bcrypt fails.
fn normalize(request: &mut pb::InternalRaftRequest) -> Option<()> {
    request.id = 0;
    if let Some(grant) = &mut request.lease_grant {
        grant.ttl = grant.ttl.max(LEASE_TTL_S_MIN);
    }
    let added =
        request.auth_user_add.as_mut().map(|add| (&mut add.password, &mut add.hashed_password));
    let changed = request.auth_user_change_password.as_mut();
    let changed = changed.map(|set| (&mut set.password, &mut set.hashed_password));
    // etcd 3.4 logs the password itself.
    if let Some((password, hash)) = added.or(changed) {
        let password = std::mem::take(password);
        if hash.is_empty() && !password.is_empty() {
            *hash = BASE64_STANDARD.encode(bcrypt::hash(password, BCRYPT_COST).ok()?);
        }
    }
    Some(())
}

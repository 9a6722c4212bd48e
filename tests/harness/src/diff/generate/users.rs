//! Draws changes of users and roles, and the user who sends a request.
//!
//! Three listed differences are left out. They concern empty ranges, anonymous transactions without keys, and a new
//! access to a range that shares its key with another range of the role.

use quorate_proto::etcdserverpb::TxnRequest;
use quorate_proto::etcdserverpb::request_op::Request;

use super::Generator;
use crate::conformance::words::escaped;
use crate::diff::operation::Operation;

const USERS: [&str; 4] = ["ann", "bob", "eve", "joe"];
const ROLES: [&str; 4] = ["r1", "r2", "r3", "r4"];
const ACCESS: [&str; 4] = ["read", "write", "readwrite", "readwrite"];
/// Enough ranges to overlap and to touch each other, and few enough to leave gaps.
const GRANTS_MAX: usize = 40;

impl Generator {
    /// Draws the next request of a history with users.
    pub fn draw_with_users(&mut self) -> Operation {
        self.has_users = true;
        let (operation, of_root_percent) = match self.rng.below(100) {
            0..3 => (Operation::Auth(self.account()), 90),
            3..9 => (Operation::Auth(self.role()), 80),
            9..15 => return Operation::Auth(self.permission()),
            15..19 => (Operation::TryWatch(self.watcher()), 0),
            19..23 => (self.lease(), 25),
            _ => (self.draw(), 25),
        };
        // The comparison of events and hashes depends on these operations.
        let needs_root = matches!(
            operation,
            Operation::Compact(_)
                | Operation::HashKv(_)
                | Operation::Watch(..)
                | Operation::CancelWatch(..)
                | Operation::WatchProgress(_)
                | Operation::CompareWatches
        );
        let lacks_keys = matches!(&operation, Operation::Txn(txn) if !has_keys(txn));
        if needs_root || lacks_keys || self.rng.below(100) < of_root_percent {
            return operation;
        }
        let user = if self.rng.one_in(15) { "anonymous" } else { *self.rng.pick(&USERS) };
        Operation::As(user, Box::new(operation))
    }

    fn account(&mut self) -> String {
        let user = self.rng.pick(&USERS);
        match self.rng.below(30) {
            0 => format!("user delete {user}"),
            1 => format!("user password {user} password=pw"),
            2 => format!("authenticate {user} password=wrong"),
            3..7 => format!("user revoke {user} role=root"),
            7..16 => format!("user add {user} password=pw"),
            _ => format!("authenticate {user} password=pw"),
        }
    }

    fn role(&mut self) -> String {
        let user = *self.rng.pick(&USERS);
        let role = if self.rng.one_in(15) { "root" } else { *self.rng.pick(&ROLES) };
        match self.rng.below(40) {
            0 => format!("role delete {role}"),
            1..9 => format!("role add {role}"),
            9..23 => format!("user grant {user} role={role}"),
            23..27 => format!("user revoke {user} role={role}"),
            27..33 => format!("role get {role}"),
            33..36 => format!("user get {user}"),
            _ => (*self.rng.pick(&["user list", "role list", "auth status", "auth enable"]))
                .to_owned(),
        }
    }

    /// Grants a new range, changes the access to an earlier range, or revokes an earlier range.
    fn permission(&mut self) -> String {
        let earlier = self.grants.get(self.rng.index(GRANTS_MAX)).cloned();
        let grant = earlier.unwrap_or_else(|| {
            let key = self.key();
            (*self.rng.pick(&ROLES), escaped(&key), escaped(&self.range_end(&key)))
        });
        let (role, key, end) = grant.clone();
        let is_known = self.grants.contains(&grant);
        self.grants.retain(|other| *other != grant);
        let shares_key = self.grants.iter().any(|other| other.0 == role && other.1 == key);
        if is_known && (shares_key || self.rng.one_in(2)) {
            return format!("role revoke {role} key={key} range_end={end}");
        }
        self.grants.push(grant);
        let access = self.rng.pick(&ACCESS);
        format!("role grant {role} perm.permtype={access} perm.key={key} perm.range_end={end}")
    }
}

fn has_keys(txn: &TxnRequest) -> bool {
    let mut requests = txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref());
    !txn.compare.is_empty()
        || requests
            .any(|request| !matches!(request, Request::RequestTxn(inner) if !has_keys(inner)))
}

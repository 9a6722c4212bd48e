//! Users and roles as records of the state store and of backups.
//!
//! ```text
//! auth/authEnabled    one byte, 0 or 1
//! auth/authRevision   u64, big-endian
//! authRoles/NAME      authpb.Role
//! authUsers/NAME      authpb.User
//! since/NAME          u64: see `User::since`     not in backups
//! token/key           the key of simple tokens   not in backups
//! ```
//!
//! The part before the slash is the bucket of etcd. A pristine store has no records.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::authpb;

use super::{AuthStore, Secret, User};

/// The buckets of a backup that hold users and roles, ascending.
pub const BUCKETS: [&str; 3] = ["auth", "authRoles", "authUsers"];

impl AuthStore {
    /// Returns the records that differ from those of `old`. `None` removes a record.
    pub fn records_since(&self, old: &Self) -> Vec<(Bytes, Option<Bytes>)> {
        let mut records = Vec::new();
        let mut add = |bucket: &str, key: &str, value: Option<Vec<u8>>| {
            records.push((format!("{bucket}/{key}").into(), value.map(Bytes::from)));
        };
        if self.is_enabled != old.is_enabled {
            add("auth", "authEnabled", Some(vec![self.is_enabled.into()]));
        }
        if self.changes != old.changes {
            add("auth", "authRevision", Some(self.revision().to_be_bytes().into()));
        }
        for (name, role) in changed(&old.roles, &self.roles) {
            let role = role.map(|role| authpb::Role {
                name: name.to_owned().into(),
                key_permission: role.clone(),
            });
            add("authRoles", name, role.map(|role| role.encode_to_vec()));
        }
        for (name, user) in changed(&old.users, &self.users) {
            add("authUsers", name, user.map(|user| encode_user(name, user)));
            add("since", name, user.map(|user| user.since.to_be_bytes().into()));
        }
        if self.token_key != old.token_key {
            add("token", "key", self.token_key.as_ref().map(|key| key.0.to_vec()));
        }
        records
    }

    /// Returns the records of one of the [`BUCKETS`], as etcd stores them.
    pub fn bucket(&self, name: &str) -> Vec<(Bytes, Bytes)> {
        // etcd stores the revision of a pristine store too.
        let records = self.records_since(&Self { changes: u64::MAX, ..Self::default() });
        let prefix = format!("{name}/");
        let own = records.into_iter().filter(|(key, _)| key.starts_with(prefix.as_bytes()));
        own.filter_map(|(key, value)| Some((key.slice(prefix.len()..), value?))).collect()
    }

    /// Builds a store from all its records. Without a `since` record, a user's earlier tokens are invalid.
    ///
    /// # Errors
    /// The key of a record that cannot be read.
    pub fn from_records(mut records: Vec<(Bytes, Bytes)>) -> Result<Self, Bytes> {
        let mut store = Self::default();
        // The revision comes before the users, and `since` after them.
        records.sort();
        for (key, value) in records {
            store.take(&key, &value).ok_or(key)?;
        }
        if store != Self::default() {
            store.changes = store.changes.max(1);
        }
        store.merge_permissions(|_, _| true);
        Ok(store)
    }

    fn take(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        // Half of the range stays free, so that later changes cannot overflow.
        let number = || u64::try_from(i64::from_be_bytes(value.try_into().ok()?)).ok();
        match str::from_utf8(key).ok()?.split_once('/')? {
            ("auth", "authEnabled") if matches!(value, [0 | 1]) => self.is_enabled = value == [1],
            ("auth", "authRevision") => self.changes = number()?.saturating_sub(1),
            ("authRoles", name) => {
                let role = authpb::Role::decode(value).ok()?;
                self.roles.insert(name.into(), Arc::new(role.key_permission));
            }
            ("authUsers", name) => {
                let authpb::User { password, roles, options, .. } =
                    authpb::User::decode(value).ok()?;
                let has_password = !options.is_some_and(|options| options.no_password);
                let password = has_password.then_some(Secret(password));
                let user = User { password, roles, since: self.revision(), ..User::default() };
                self.users.insert(name.into(), Arc::new(user));
            }
            ("since", name) => Arc::make_mut(self.users.get_mut(name)?).since = number()?,
            ("token", "key") => self.token_key = Some(Secret(Bytes::copy_from_slice(value))),
            _ => return None,
        }
        Some(())
    }
}

/// Returns the entries that were added, replaced or removed.
fn changed<'a, T>(
    old: &'a BTreeMap<Arc<str>, Arc<T>>,
    new: &'a BTreeMap<Arc<str>, Arc<T>>,
) -> impl Iterator<Item = (&'a str, Option<&'a T>)> {
    let set = new
        .iter()
        .filter(|(name, value)| old.get(*name).is_none_or(|old| !Arc::ptr_eq(old, value)));
    let removed = old.keys().filter(|name| !new.contains_key(*name));
    set.map(|(name, value)| (&**name, Some(&**value))).chain(removed.map(|name| (&**name, None)))
}

fn encode_user(name: &str, user: &User) -> Vec<u8> {
    let record = authpb::User {
        name: name.to_owned().into(),
        password: user.password.clone().map(|hash| hash.0).unwrap_or_default(),
        roles: user.roles.clone(),
        options: Some(authpb::UserAddOptions { no_password: user.password.is_none() }),
    };
    record.encode_to_vec()
}

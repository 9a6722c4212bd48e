//! Users, roles and their permissions, with the rules of etcd. Does no I/O.
//!
//! A user has roles, and a role has permissions on key ranges. The role `root` may do everything. While authentication
//! is disabled, so may every caller.
//!
//! ```text
//! user shop -> role orders  -> read and write [shop/a, shop/m)  --+
//!           -> role reports -> read           [shop/m, shop0)   --+-> reads [shop/a, shop0), writes [shop/a, shop/m)
//! ```
//!
//! The [`AuthStore`] is replicated: a [`Change`] is a command of the Raft log. Each change makes a new store, which
//! [`SharedAuth`] publishes before the next entry is applied. So a reader that first fixes a revision, and then takes
//! the store, sees every revocation before that revision.

mod change;
mod records;
mod rights;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use quorate_proto::authpb::Permission;

pub use change::Change;
pub use records::BUCKETS;
use rights::Ranges;
pub use rights::{Access, Rights};

/// The name of the user and of the role that may do everything.
pub const ROOT: &str = "root";

/// All users and roles at one point of the Raft log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthStore {
    is_enabled: bool,
    /// The changes of users and roles so far.
    changes: u64,
    /// Signs simple tokens. The first login sets the key.
    token_key: Option<Secret>,
    users: BTreeMap<Arc<str>, Arc<User>>,
    /// The permissions of each role, ascending by key.
    roles: BTreeMap<Arc<str>, Arc<Vec<Permission>>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// The bcrypt hash, or `None` for a user who may not have a password.
    pub password: Option<Secret>,
    /// The auth revision of the creation, or of the last password change. Older tokens are invalid.
    pub since: u64,
    /// Ascending.
    pub roles: Vec<String>,
    /// The merged permissions of `roles`.
    readable: Ranges,
    writable: Ranges,
}

/// The identified sender of a request. The default is anonymous.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Author {
    pub name: String,
    /// The auth revision of the sender's token, or 0 for a certificate.
    pub revision: u64,
}

/// A password hash, a key or a token. Prints nothing.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub Bytes);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// Why a request was refused and changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{self:?}")]
pub enum AuthError {
    /// The caller is anonymous, or a new user has no name.
    UserEmpty,
    InvalidToken,
    PermissionDenied,
    NotEnabled,
    UserExists,
    UserNotFound,
    RoleEmpty,
    RoleExists,
    RoleNotFound,
    RoleNotGranted,
    PermissionNotGiven,
    PermissionNotGranted,
    RootUserMissing,
    RootRoleMissing,
    /// A permission has no keys, or the change would lock `root` out.
    InvalidChange,
    /// A password hash is not Base64.
    InvalidHash,
}

impl AuthStore {
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Returns whether there has never been a user or a role.
    pub fn is_pristine(&self) -> bool {
        self.changes == 0
    }

    /// Returns etcd's auth revision, which starts at 1.
    pub fn revision(&self) -> u64 {
        self.changes + 1
    }

    pub fn token_key(&self, cluster_id: u64) -> Option<&Secret> {
        self.token_key.as_ref().filter(|key| cluster_of(key) == Some(cluster_id))
    }

    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name).map(|user| &**user)
    }

    pub fn role(&self, name: &str) -> Option<&[Permission]> {
        self.roles.get(name).map(|role| &role[..])
    }

    pub fn user_names(&self) -> Vec<String> {
        self.users.keys().map(ToString::to_string).collect()
    }

    pub fn role_names(&self) -> Vec<String> {
        self.roles.keys().map(ToString::to_string).collect()
    }
}

impl User {
    pub fn has_role(&self, role: &str) -> bool {
        self.roles.iter().any(|own| own == role)
    }
}

/// The newest applied [`AuthStore`], for all threads. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct SharedAuth(Arc<RwLock<Arc<AuthStore>>>);

impl SharedAuth {
    pub fn get(&self) -> Arc<AuthStore> {
        self.0.read().clone()
    }

    pub fn set(&self, store: Arc<AuthStore>) {
        *self.0.write() = store;
    }
}

/// A token key starts with the ID of its cluster. A recovered copy has another ID, so its first login replaces the key.
fn cluster_of(token_key: &Secret) -> Option<u64> {
    token_key.0.first_chunk().copied().map(u64::from_be_bytes)
}

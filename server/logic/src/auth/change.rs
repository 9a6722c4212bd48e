//! The commands that change users and roles.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use quorate_proto::authpb::Permission;
use quorate_proto::etcdserverpb::InternalRaftRequest;

use super::{Access, AuthError, AuthStore, ROOT, Ranges, Secret, User, cluster_of};

/// A password is a bcrypt hash in Base64, as in etcd's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    Enable,
    Disable,
    /// Sets the key of simple tokens, unless there is one.
    SetTokenKey(Secret),
    AddUser {
        user: String,
        password: Option<Secret>,
    },
    DeleteUser {
        user: String,
    },
    SetPassword {
        user: String,
        password: Secret,
    },
    GrantRole {
        user: String,
        role: String,
    },
    RevokeRole {
        user: String,
        role: String,
    },
    AddRole {
        role: String,
    },
    DeleteRole {
        role: String,
    },
    GrantPermission {
        role: String,
        permission: Option<Permission>,
    },
    RevokePermission {
        role: String,
        key: Bytes,
        range_end: Bytes,
    },
}

impl Change {
    /// Returns the change in a command of the Raft log.
    pub fn of(command: InternalRaftRequest) -> Option<Self> {
        let secret = |hash: String| Secret(hash.into());
        let changes = [
            command.auth_enable.map(|_| Self::Enable),
            command.auth_disable.map(|_| Self::Disable),
            (!command.token_key.is_empty())
                .then(|| Self::SetTokenKey(Secret(owned(&command.token_key)))),
            command.auth_user_add.map(|add| {
                let has_password = !add.options.is_some_and(|options| options.no_password);
                Self::AddUser {
                    user: add.name,
                    password: has_password.then(|| secret(add.hashed_password)),
                }
            }),
            command.auth_user_delete.map(|delete| Self::DeleteUser { user: delete.name }),
            command.auth_user_change_password.map(|set| Self::SetPassword {
                user: set.name,
                password: secret(set.hashed_password),
            }),
            command
                .auth_user_grant_role
                .map(|grant| Self::GrantRole { user: grant.user, role: grant.role }),
            command
                .auth_user_revoke_role
                .map(|revoke| Self::RevokeRole { user: revoke.name, role: revoke.role }),
            command.auth_role_add.map(|add| Self::AddRole { role: add.name }),
            command.auth_role_delete.map(|delete| Self::DeleteRole { role: delete.role }),
            command
                .auth_role_grant_permission
                .map(|grant| Self::GrantPermission { role: grant.name, permission: grant.perm }),
            command.auth_role_revoke_permission.map(|revoke| Self::RevokePermission {
                role: revoke.role,
                key: revoke.key,
                range_end: revoke.range_end,
            }),
        ];
        changes.into_iter().flatten().next()
    }
}

/// Copies a field, which would otherwise keep the buffer of a whole batch of entries alive.
fn owned(field: &[u8]) -> Bytes {
    Bytes::copy_from_slice(field)
}

fn decoded(password: &Secret) -> Result<Secret, AuthError> {
    let hash = BASE64_STANDARD.decode(&password.0).map_err(|_| AuthError::InvalidHash)?;
    Ok(Secret(hash.into()))
}

fn require(holds: bool, otherwise: AuthError) -> Result<(), AuthError> {
    if holds { Ok(()) } else { Err(otherwise) }
}

impl AuthStore {
    /// Returns the store after a change. The caller has checked the author.
    ///
    /// # Errors
    /// The reason for the client. Every member finds the same.
    pub fn after(&self, change: &Change) -> Result<Self, AuthError> {
        let mut next = self.clone();
        // As in etcd, the first three cases leave the revision alone.
        match change {
            Change::Enable => {
                let root = self.user(ROOT).ok_or(AuthError::RootUserMissing)?;
                require(root.has_role(ROOT), AuthError::RootRoleMissing)?;
                next.is_enabled = true;
            }
            Change::SetTokenKey(key) => {
                require(self.is_enabled, AuthError::NotEnabled)?;
                next.token_key.take_if(|old| cluster_of(old) != cluster_of(key));
                next.token_key.get_or_insert_with(|| key.clone());
            }
            _ if self.is_repeated_by(change) => {}
            _ => {
                require(!self.is_enabled || !removes_root(change), AuthError::InvalidChange)?;
                next.changes += 1;
                next.edit(change)?;
            }
        }
        Ok(next)
    }

    fn is_repeated_by(&self, change: &Change) -> bool {
        match change {
            Change::Disable => !self.is_enabled,
            Change::GrantRole { user, role } => {
                self.user(user).is_some_and(|user| user.has_role(role))
            }
            _ => false,
        }
    }

    fn edit(&mut self, change: &Change) -> Result<(), AuthError> {
        let since = self.revision();
        match change {
            Change::Enable | Change::SetTokenKey(_) => {}
            Change::Disable => (self.is_enabled, self.token_key) = (false, None),
            Change::AddUser { user, password } => {
                require(!user.is_empty(), AuthError::UserEmpty)?;
                require(self.user(user).is_none(), AuthError::UserExists)?;
                let password = password.as_ref().map(decoded).transpose()?;
                self.users
                    .insert(user[..].into(), Arc::new(User { password, since, ..User::default() }));
            }
            Change::DeleteUser { user } => {
                self.users.remove(&user[..]).ok_or(AuthError::UserNotFound)?;
            }
            Change::SetPassword { user, password } => {
                let user = self.user_mut(user)?;
                user.password = user.password.as_ref().map(|_| decoded(password)).transpose()?;
                user.since = since;
            }
            Change::GrantRole { user, role } => {
                self.user_mut(user)?.roles.push(role.clone());
                require(role == ROOT || self.role(role).is_some(), AuthError::RoleNotFound)?;
                self.merge_permissions(|name, _| name == user);
            }
            Change::RevokeRole { user, role } => {
                let holder = self.user_mut(user)?;
                require(holder.has_role(role), AuthError::RoleNotGranted)?;
                holder.roles.retain(|own| own != role);
                self.merge_permissions(|name, _| name == user);
            }
            Change::AddRole { role } => {
                require(!role.is_empty(), AuthError::RoleEmpty)?;
                let replaced = self.roles.insert(role[..].into(), Arc::default());
                require(replaced.is_none(), AuthError::RoleExists)?;
            }
            Change::DeleteRole { role } => {
                self.roles.remove(&role[..]).ok_or(AuthError::RoleNotFound)?;
                self.merge_permissions(|_, user| user.has_role(role));
                for holder in self.users.values_mut().filter(|user| user.has_role(role)) {
                    Arc::make_mut(holder).roles.retain(|own| own != role);
                }
            }
            Change::GrantPermission { role, permission } => {
                self.grant(role, permission.as_ref().ok_or(AuthError::PermissionNotGiven)?)?;
                self.merge_permissions(|_, user| user.has_role(role));
            }
            Change::RevokePermission { role, key, range_end } => {
                let permissions = self.role_mut(role)?;
                let before = permissions.len();
                permissions.retain(|known| (&known.key, &known.range_end) != (key, range_end));
                require(permissions.len() < before, AuthError::PermissionNotGranted)?;
                self.merge_permissions(|_, user| user.has_role(role));
            }
        }
        Ok(())
    }

    /// Adds a permission to a role, or replaces the role's permission on the same range.
    fn grant(&mut self, role: &str, permission: &Permission) -> Result<(), AuthError> {
        let Permission { perm_type, key, range_end } = permission;
        let has_keys = range_end.is_empty() || key < range_end || range_end[..] == [0];
        require(!key.is_empty() && has_keys, AuthError::InvalidChange)?;
        let permissions = self.role_mut(role)?;
        let is_same = |known: &Permission| (&known.key, &known.range_end) == (key, range_end);
        let at = permissions.iter().position(is_same);
        let at = at.unwrap_or_else(|| permissions.partition_point(|known| known.key <= *key));
        // A role from etcd may have the same range twice.
        permissions.retain(|known| !is_same(known));
        permissions.insert(
            at,
            Permission { perm_type: *perm_type, key: owned(key), range_end: owned(range_end) },
        );
        Ok(())
    }

    /// Derives the ranges of the selected users from their roles.
    pub(super) fn merge_permissions(&mut self, is_selected: impl Fn(&str, &User) -> bool) {
        for (_, user) in self.users.iter_mut().filter(|(name, user)| is_selected(name, user)) {
            let user = Arc::make_mut(user);
            user.roles.sort();
            let roles = user.roles.iter().filter_map(|role| self.roles.get(&role[..]));
            let permissions = roles.flat_map(|role| role.iter());
            user.readable = Ranges::of(permissions.clone(), Access::Read);
            user.writable = Ranges::of(permissions, Access::Write);
        }
    }

    fn user_mut(&mut self, name: &str) -> Result<&mut User, AuthError> {
        self.users.get_mut(name).map(Arc::make_mut).ok_or(AuthError::UserNotFound)
    }

    fn role_mut(&mut self, name: &str) -> Result<&mut Vec<Permission>, AuthError> {
        self.roles.get_mut(name).map(Arc::make_mut).ok_or(AuthError::RoleNotFound)
    }
}

fn removes_root(change: &Change) -> bool {
    match change {
        Change::DeleteUser { user: name } | Change::DeleteRole { role: name } => name == ROOT,
        Change::RevokeRole { user, role } => user == ROOT && role == ROOT,
        _ => false,
    }
}

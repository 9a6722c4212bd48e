//! Finds the changes that make a cluster's users and roles match its `QuorateUser` objects. Pure.

use std::collections::{BTreeMap, BTreeSet};

use crate::api::v1alpha1::{Access, MANAGED_PREFIX, Permission};

pub(crate) const ROOT: &str = "root";

/// The first key and the end of a range, as etcd has them.
pub(crate) type Range = (Vec<u8>, Vec<u8>);
pub(crate) type Grants = BTreeMap<Range, Access>;

/// The users and roles of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Accounts {
    /// The roles of each user.
    pub(crate) users: BTreeMap<String, BTreeSet<String>>,
    pub(crate) roles: BTreeMap<String, Grants>,
}

/// One RPC about a user, or about the role of the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    AddUser,
    DeleteUser,
    AddRole,
    DeleteRole,
    GrantRole,
    RevokeRole(String),
    Grant(Range, Access),
    Revoke(Range),
}

pub(crate) fn grants(permissions: &[Permission]) -> Grants {
    let mut grants = Grants::new();
    for Permission { prefix, access } in permissions {
        let range = match prefix.as_bytes() {
            [] => (vec![0], vec![0]),
            // UTF-8 never has the byte 0xff.
            key @ [start @ .., last] => (key.to_vec(), [start, &[last + 1]].concat()),
        };
        let granted = grants.entry(range).or_insert(*access);
        if granted != access {
            *granted = Access::ReadWrite;
        }
    }
    grants
}

/// Returns the changes in their order. Other users than `root` and the managed ones stay as they are.
pub(crate) fn changes(
    declared: &BTreeMap<String, Grants>,
    found: &Accounts,
) -> Vec<(String, Change)> {
    let is_orphan =
        |name: &&String| name.starts_with(MANAGED_PREFIX) && !declared.contains_key(*name);
    let users = found.users.keys().filter(is_orphan).map(|name| (name.clone(), Change::DeleteUser));
    let roles = found.roles.keys().filter(is_orphan).map(|name| (name.clone(), Change::DeleteRole));
    let mut changes: Vec<_> = users.collect();
    changes.extend(missing(ROOT, found).map(|change| (ROOT.to_owned(), change)));
    for (name, desired) in declared {
        let granted = found.roles.get(name).cloned().unwrap_or_default();
        let added = desired.iter().filter(|(range, access)| granted.get(*range) != Some(access));
        let removed = granted.keys().filter(|range| !desired.contains_key(*range));
        let other_roles = found.users.get(name).into_iter().flatten().filter(|role| *role != name);
        // Grants precede revocations, so that narrowing a prefix never denies a key that stays allowed.
        let own = missing(name, found)
            .chain(added.map(|(range, access)| Change::Grant(range.clone(), *access)))
            .chain(removed.cloned().map(Change::Revoke))
            .chain(other_roles.cloned().map(Change::RevokeRole));
        changes.extend(own.map(|change| (name.clone(), change)));
    }
    changes.extend(roles);
    changes
}

/// Returns the changes that give a user the role of the same name.
fn missing(name: &str, found: &Accounts) -> impl Iterator<Item = Change> {
    let roles = found.users.get(name);
    let needed = [
        (!found.roles.contains_key(name)).then_some(Change::AddRole),
        roles.is_none().then_some(Change::AddUser),
        roles.is_none_or(|roles| !roles.contains(name)).then_some(Change::GrantRole),
    ];
    needed.into_iter().flatten()
}

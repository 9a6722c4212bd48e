//! Users and roles follow their objects.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use crate::api::v1alpha1::{Access, Permission, QuorateUser};
use crate::cluster::secure::access::{Accounts, Change, Grants, changes, grants};

fn granted(permissions: &[(&str, Access)]) -> Grants {
    let permission =
        |&(prefix, access): &(&str, _)| Permission { prefix: prefix.to_owned(), access };
    grants(&permissions.iter().map(permission).collect::<Vec<_>>())
}

/// Makes a change as a member does. Returns `None` if a member would refuse it.
fn make(Accounts { users, roles }: &mut Accounts, name: String, change: Change) -> Option<()> {
    match change {
        Change::AddUser => users.insert(name, BTreeSet::new()).is_none().then_some(()),
        Change::AddRole => roles.insert(name, Grants::new()).is_none().then_some(()),
        Change::DeleteUser => users.remove(&name).map(drop),
        Change::DeleteRole => {
            users.values_mut().for_each(|roles| roles.retain(|role| *role != name));
            roles.remove(&name).map(drop)
        }
        Change::GrantRole => {
            (roles.contains_key(&name) && users.get_mut(&name)?.insert(name)).then_some(())
        }
        Change::RevokeRole(role) => users.get_mut(&name)?.take(&role).map(drop),
        Change::Grant(range, access) => {
            roles.get_mut(&name).map(|role| role.extend([(range, access)]))
        }
        Change::Revoke(range) => roles.get_mut(&name)?.remove(&range).map(drop),
    }
}

#[test]
fn drift_is_corrected_and_other_users_stay() {
    for seed in quorate_seeds::seeds(300) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut some = |names: &[&'static str]| {
            names.iter().copied().filter(|_| rng.bool()).collect::<Vec<_>>()
        };
        let (mut found, mut declared) = (Accounts::default(), BTreeMap::new());
        let names = ["root", "alice", "k8s:a:1", "k8s:a:2", "k8s:b:1"];
        let roles = some(&names);
        for name in some(&names) {
            found
                .users
                .insert(name.to_owned(), some(&roles).into_iter().map(str::to_owned).collect());
        }
        for (names, map) in [(roles, &mut found.roles), (some(&names[2..]), &mut declared)] {
            for name in names {
                let reads = some(&["", "a/", "a/b/"]).into_iter().map(|it| (it, Access::Read));
                let writes = some(&["", "a/"]).into_iter().map(|it| (it, Access::Write));
                map.insert(name.to_owned(), granted(&reads.chain(writes).collect::<Vec<_>>()));
            }
        }
        for (name, change) in changes(&declared, &found) {
            assert_ne!(name, "alice");
            assert!(make(&mut found, name, change.clone()).is_some(), "seed {seed}: {change:?}");
        }
        assert_eq!(changes(&declared, &found), [], "seed {seed}");
        assert!(found.users["root"].contains("root"));
        found.users.retain(|name, _| name.starts_with("k8s:"));
        found.roles.retain(|name, _| name.starts_with("k8s:"));
        let users = declared.keys().map(|name| (name.clone(), [name.clone()].into())).collect();
        assert_eq!(found, Accounts { users, roles: declared }, "seed {seed}");
    }
}

#[test]
fn prefixes_become_ranges() {
    let found = granted(&[
        ("", Access::Read),
        ("a/", Access::Read),
        ("a/", Access::Write),
        ("ÿ", Access::Write),
    ]);
    let expected = [
        ((vec![0], vec![0]), Access::Read),
        ((b"a/".to_vec(), b"a0".to_vec()), Access::ReadWrite),
        ((vec![0xc3, 0xbf], vec![0xc3, 0xc0]), Access::Write),
    ];
    assert_eq!(found, expected.into());
}

#[test]
fn username_fits_a_common_name() {
    let spec = json!({"clusterRef": {"name": "demo"}, "secretName": "secret"});
    let metadata = json!({"name": "a".repeat(253), "uid": "12345678-9abc"});
    let user: QuorateUser =
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
    assert_eq!(user.username(), format!("k8s:{}:12345678", "a".repeat(40)));
}

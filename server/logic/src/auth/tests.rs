//! Compares random stores with their records, and with a naive reading of their permissions.

use super::*;
use crate::lease::{Grant, Lessor};
use crate::mvcc::KeyRange;

/// Every gap between two of these bounds has a key of [`KEYS`].
const BOUNDS: [&str; 6] = ["", "\0", "a", "a\0", "b", "c"];
const KEYS: [&str; 9] = ["\0", "0", "a", "a\0", "a0", "b", "b0", "c", "c0"];

fn random_change(rng: &mut fastrand::Rng) -> Change {
    let [user, role] =
        [(); 2].map(|()| rng.choice([ROOT, "a", "a", "b/c", "b/c"]).unwrap().to_owned());
    let [key, range_end] = [(); 2].map(|()| Bytes::from(rng.choice(BOUNDS).unwrap()));
    let password = Secret("aGFzaA==".into());
    match rng.u8(..22) {
        0 => Change::Disable,
        1 => Change::DeleteUser { user },
        2 => Change::DeleteRole { role },
        3 => Change::RevokeRole { user, role },
        4 => Change::SetPassword { user, password },
        5 => Change::SetTokenKey(password),
        6 | 7 => Change::RevokePermission { role, key, range_end },
        8 | 9 => Change::Enable,
        10 | 11 => Change::AddUser { user, password: rng.bool().then_some(password) },
        12 | 13 => Change::AddRole { role },
        14..=16 => Change::GrantRole { user, role },
        _ => Change::GrantPermission {
            role,
            permission: Some(Permission { perm_type: rng.i32(0..4), key, range_end }),
        },
    }
}

/// Returns the stores after random changes.
fn history() -> impl Iterator<Item = AuthStore> {
    let mut rng = fastrand::Rng::with_seed(quorate_seeds::seed(1));
    let next = move |store: &AuthStore| {
        Some(store.after(&random_change(&mut rng)).unwrap_or_else(|_| store.clone()))
    };
    std::iter::successors(Some(AuthStore::default()), next).take(10_000)
}

#[test]
fn changed_records_rebuild_the_store() {
    let (mut records, mut old) = (BTreeMap::new(), AuthStore::default());
    for store in history() {
        records.extend(store.records_since(&old));
        let stored = records.iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?)));
        assert_eq!(AuthStore::from_records(stored.collect()).unwrap(), store);
        assert_eq!(store.is_pristine(), records.is_empty());
        assert!(!store.is_enabled() || store.user(ROOT).unwrap().has_role(ROOT));
        old = store;
    }
}

#[test]
fn merged_ranges_equal_the_single_permissions() {
    let (mut rng, mut outcomes) = (fastrand::Rng::with_seed(quorate_seeds::seed(2)), [0; 2]);
    for store in history() {
        let author = Author { name: "a".into(), revision: 0 };
        let Ok(rights @ Rights::Of { user, .. }) = store.rights(&author) else { continue };
        let (access, kind) = rng.choice([(Access::Read, 0), (Access::Write, 1)]).unwrap();
        let may = |key: &&str| {
            user.roles.iter().flat_map(|role| store.role(role).unwrap()).any(|granted| {
                let keys = KeyRange::from_wire(granted.key.clone(), granted.range_end.clone());
                [kind, 2].contains(&granted.perm_type) && keys.contains(key.as_bytes())
            })
        };
        let (start, end) = (BOUNDS[rng.usize(1..6)], rng.choice(BOUNDS).unwrap());
        let range = KeyRange::from_wire(start.into(), end.into());
        let expected =
            may(&start) && KEYS.iter().filter(|key| range.contains(key.as_bytes())).all(may);
        assert_eq!(rights.range(access, &range).is_ok(), expected, "{range:?} {user:?}");
        outcomes[usize::from(expected)] += 1;

        let (mut lessor, keys) = (Lessor::default(), rng.choose_multiple(KEYS, 3));
        lessor.grant(Grant { id: 1, request: 1 }, 60).unwrap();
        keys.iter().for_each(|key| lessor.attach(Bytes::from(*key), 1));
        assert_eq!(
            rights.lease(access, 1, &lessor).is_ok(),
            keys.iter().all(may),
            "{keys:?} {user:?}"
        );
    }
    assert!(outcomes.iter().all(|count| *count > 50), "{outcomes:?}");
}

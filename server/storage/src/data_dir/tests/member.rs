//! Users delete, replace and move `member`, and release 0.1 changes the outer identity file.

use super::*;

const INNER: &str = "/x/d/member/identity.json";
const OUTER: &str = "/x/d/identity.json";

fn put(fs: &TestFs, path: &str, bytes: &[u8]) {
    fs.put(Path::new(path), bytes);
}

/// Deletes a file, or all files below a folder.
fn delete(fs: &TestFs, path: impl AsRef<Path>) {
    let (shared, path) = (fs.shared(), path.as_ref());
    match shared.read_dir(path) {
        Ok(names) => names.iter().for_each(|name| delete(fs, path.join(name))),
        Err(_) => shared.remove_file(path).and_then(|()| shared.sync_dir(parent(path))).unwrap(),
    }
}

fn found(fs: &TestFs) -> Option<Identity> {
    DataDir::identity_at(&fs.shared(), root(), None).unwrap()
}

/// Returns the identity that release 0.1 reads.
fn outer(fs: &TestFs) -> Option<Identity> {
    fs.file(Path::new(OUTER)).map(|bytes| Identity::decode(&bytes).unwrap())
}

fn survivor(last_index: u64) -> Identity {
    let first_cluster_id = METADATA.cluster_id;
    let survivor = Some(Survivor { first_cluster_id, last_index, is_still_forced: true });
    Identity { cluster_id: last_index, survivor, ..identity(7) }
}

/// Returns a data dir as release 0.1 creates it.
fn released() -> TestFs {
    let fs = created();
    delete(&fs, INNER);
    put(&fs, OUTER, &identity(7).encode());
    fs
}

/// Calls `check` with each disk that a crash during `change` can leave.
fn after_each_crash(before: &TestFs, change: impl Fn(&SharedFs) -> bool, check: impl Fn(&TestFs)) {
    for at in 1.. {
        let fs = before.copy();
        fs.fail_at(at, true);
        let is_done = change(&fs.shared());
        check(&fs.after_crash(|_| 0));
        check(&fs.after_crash(|states| states - 1));
        if is_done {
            return;
        }
    }
}

#[test]
fn start_makes_both_files_equal() {
    let copied = |identity: Identity| Some([identity.encode(), b"\n".to_vec()].concat());
    let plain = |identity: Identity| Some(identity.encode());
    let (own, corrupt) = (|| identity(7), || Some(b"{".to_vec()));
    let raised = || Identity { level: USERS_LEVEL, ..own() };
    for (case, inner, outer, expected) in [
        ("upgraded", None, plain(own()), own()),
        ("moved to a new disk", copied(own()), None, own()),
        ("replaced", copied(own()), copied(identity(8)), own()),
        ("replaced at the upgrade", copied(own()), plain(identity(8)), own()),
        ("replaced by an older copy", copied(own()), copied(survivor(5)), own()),
        ("replaced by a newer copy", copied(survivor(9)), plain(survivor(5)), survivor(9)),
        ("replaced by a copy with users", copied(raised()), plain(own()), raised()),
        ("forced by release 0.1", copied(own()), plain(survivor(5)), survivor(5)),
        ("forced again", copied(survivor(5)), plain(survivor(9)), survivor(9)),
        ("corrupt inner file", corrupt(), copied(own()), own()),
        ("corrupt outer file", copied(own()), corrupt(), own()),
    ] {
        let before = created();
        for (path, bytes) in [(INNER, inner), (OUTER, outer)] {
            bytes.map_or_else(|| delete(&before, path), |bytes| put(&before, path, &bytes));
        }
        let check = |fs: &TestFs| {
            assert_eq!(
                start(&fs.shared(), root(), None).unwrap().identity(),
                Some(&expected),
                "{case}"
            );
            for path in [INNER, OUTER] {
                assert_eq!(fs.file(Path::new(path)), copied(expected.clone()), "{case}");
            }
        };
        after_each_crash(&before, |fs| start(fs, root(), None).is_ok(), check);
    }
}

#[test]
fn both_releases_agree_after_interrupted_change() {
    let raised = Identity { level: USERS_LEVEL, ..identity(7) };
    for next in [survivor(5), raised] {
        let change = |fs: &SharedFs| {
            start(fs, root(), None).is_ok_and(|mut data_dir| match next.level {
                FIRST_LEVEL => data_dir.change_identity(next.clone()).is_ok(),
                level => data_dir.level().raise(level).is_ok(),
            })
        };
        after_each_crash(&created(), change, |fs| assert_eq!(found(fs), outer(fs)));
        let fs = created();
        assert!(change(&fs.shared()));
        delete(&fs, OUTER);
        assert_eq!(found(&fs), Some(next));
    }
}

#[test]
fn deleted_member_starts_anew() {
    let before = released();
    put(&before, OUTER, &identity(8).encode());
    delete(&before, "/x/d/member");
    assert_eq!(found(&before), None);
    after_each_crash(
        &before,
        |fs| start(fs, root(), None).is_ok(),
        |fs| {
            assert_eq!(start(&fs.shared(), root(), None).unwrap().identity(), Some(&identity(7)));
            assert_eq!(fs.bytes(&root().join("identity-former.json")), identity(8).encode());
        },
    );
}

#[test]
fn part_of_a_member_is_not_new() {
    for make in [created, released] {
        let fs = make();
        delete(&fs, "/x/d/member/wal");
        assert_eq!(refused(&fs, None).0, exit::LOG_ABSENT);
        let fs = make();
        delete(&fs, "/x/d/member/state.redb");
        assert_eq!(found(&fs), Some(identity(7)));
    }
    let (fs, wal_dir) = (TestFs::default(), Some(Path::new("/x/w")));
    drop(start(&fs.shared(), root(), wal_dir).unwrap());
    delete(&fs, "/x/d/member");
    assert_eq!(DataDir::identity_at(&fs.shared(), root(), wal_dir).unwrap(), Some(identity(7)));
    assert_eq!(DataDir::lock_stopped(&fs.shared(), root()).unwrap().0, identity(7));
}

#[test]
fn link_to_missing_disk_is_not_new() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("identity.json"), identity(7).encode()).unwrap();
    std::os::unix::fs::symlink("unmounted/member", dir.path().join("member")).unwrap();
    let fs: SharedFs = std::sync::Arc::new(crate::os_fs::OsFs);
    let error = DataDir::identity_at(&fs, dir.path(), None).unwrap_err();
    assert_eq!(error.exit_code(), exit::LOG_ABSENT);
}

#[test]
fn upgrade_starts_on_full_disk() {
    use crate::testing::Failure;
    let fs = released();
    let data_dir = DataDir::open(fs.shared(), root(), None).unwrap();
    fs.fail(Failure { call: fs.calls(), kind: io::ErrorKind::StorageFull, lasts: true });
    data_dir.copy_identity().unwrap();
    assert_eq!((fs.file(Path::new(INNER)), outer(&fs)), (None, Some(identity(7))));
}

#[test]
fn interrupted_creation_keeps_a_returned_member() {
    for path in ["/x/d/member/state.redb", "/x/d/member/wal/0000000000000000-0000000000000000.wal"]
    {
        let fs = released();
        delete(&fs, "/x/d/member");
        drop(DataDir::open(fs.shared(), root(), None).unwrap());
        // The disk is mounted over the new files.
        delete(&fs, "/x/d/member");
        put(&fs, path, b"data");
        assert!(DataDir::open(fs.shared(), root(), None).is_err());
        assert_eq!(fs.file(Path::new(path)).unwrap(), b"data");
    }
}

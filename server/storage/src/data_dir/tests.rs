//! A data dir is refused for each reason, and survives a crash at each step of its creation.

mod member;

use std::collections::BTreeMap;

use super::*;
use crate::testing::TestFs;
use crate::wal::{Metadata, Wal, WalOptions};

const OPTIONS: WalOptions = WalOptions { segment_bytes: 4096, segments_max: 5 };
const METADATA: Metadata = Metadata { cluster_id: 0xc1, member_id: 0xa1 };

fn root() -> &'static Path {
    Path::new("/x/d")
}

fn identity(incarnation: u64) -> Identity {
    Identity {
        level: FIRST_LEVEL,
        cluster_id: METADATA.cluster_id,
        member_id: METADATA.member_id,
        incarnation,
        name: "one".to_owned(),
        created_by: "0.1.0".to_owned(),
        made_with: Some(MadeWith {
            initial_cluster: "one=http://h:1".to_owned(),
            initial_cluster_token: "t".to_owned(),
        }),
        survivor: None,
    }
}

/// Opens a data dir like a member. Creates the log and the state store if the data dir is new.
fn start(fs: &SharedFs, root: &Path, wal_dir: Option<&Path>) -> Result<DataDir, anyhow::Error> {
    let mut data_dir = DataDir::open(fs.clone(), root, wal_dir)?;
    if data_dir.identity().is_none() {
        Wal::create(fs.clone(), data_dir.wal_dir(), OPTIONS, METADATA, 7)?;
        let state = fs.open(&data_dir.state_path(), OpenMode::CreateNew)?;
        state.write_at(0, b"state")?;
        state.sync_data()?;
        fs.sync_dir(parent(&data_dir.state_path()))?;
        data_dir.finish_creation(identity(7))?;
    }
    data_dir.copy_identity()?;
    Ok(data_dir)
}

fn remove_identity(fs: &TestFs) {
    for name in ["identity.json", "member/identity.json"] {
        fs.shared().remove_file(&root().join(name)).unwrap();
    }
}

fn created() -> TestFs {
    let fs = TestFs::default();
    fs.put(Path::new("/x/other"), b"");
    start(&fs.shared(), root(), None).unwrap();
    fs
}

fn refused(fs: &TestFs, wal_dir: Option<&str>) -> (u8, String) {
    let error = DataDir::open(fs.shared(), root(), wal_dir.map(Path::new)).map(|_| ()).unwrap_err();
    let text = error.to_string();
    assert!(!text.contains('\n') && !text.ends_with('.'), "{text}");
    (error.exit_code(), text)
}

#[test]
fn complete_data_dir_is_opened() {
    let fs = created();
    let data_dir = start(&fs.shared(), root(), None).unwrap();
    assert_eq!(data_dir.identity(), Some(&identity(7)));
    assert_eq!(data_dir.path(), root());
    assert_eq!(data_dir.wal_dir(), root().join("member/wal"));
    assert_eq!(data_dir.index_dir(), root().join("member/index"));
    let own = Wal::owner(&fs.shared(), data_dir.wal_dir()).unwrap();
    assert_eq!(own, Owner { metadata: METADATA, stamp: Some(7) });
    data_dir.check_log(own).unwrap();
    data_dir.check_log(Owner { stamp: None, ..own }).unwrap();
    let others = Owner { metadata: Metadata { cluster_id: 1, member_id: 2 }, ..own };
    for other in [others, Owner { stamp: Some(8), ..own }] {
        assert_eq!(data_dir.check_log(other).unwrap_err().exit_code(), exit::LOG_FOREIGN);
    }
    assert_eq!(DataDir::identity_at(&fs.shared(), root(), None).unwrap(), Some(identity(7)));
}

#[test]
fn refusal_has_advice_and_exit_code() {
    type Case = (&'static str, fn(&TestFs) -> (u8, String), u8, &'static str);
    let cases: [Case; 12] = [
        (
            "newer",
            |fs| {
                fs.put(&root().join("identity.json"), br#"{"format": 9}"#);
                refused(fs, None)
            },
            exit::NEWER_FORMAT,
            "format 9, but this version only reads formats up to 4",
        ),
        (
            "damaged",
            |fs| {
                remove_identity(fs);
                fs.put(&root().join("identity.json"), b"{");
                refused(fs, None)
            },
            exit::IDENTITY_DAMAGED,
            "cannot use /x/d/identity.json: ",
        ),
        (
            "identity gone",
            |fs| {
                remove_identity(fs);
                refused(fs, None)
            },
            exit::IDENTITY_DAMAGED,
            "the file is missing, but",
        ),
        (
            "identity and state gone",
            |fs| {
                remove_identity(fs);
                fs.shared().remove_file(&root().join("member/state.redb")).unwrap();
                refused(fs, None)
            },
            exit::IDENTITY_DAMAGED,
            "the file is missing, but",
        ),
        (
            "etcd came later",
            |fs| {
                fs.put(&root().join("member/snap/db"), &[1; 100_000]);
                refused(fs, None)
            },
            exit::IDENTITY_DAMAGED,
            "cannot use /x/d/member/snap/db: another program replaced it",
        ),
        (
            "log elsewhere",
            |fs| refused(fs, Some("/x/w")),
            exit::LOG_ABSENT,
            "there is no log in /x/w",
        ),
        (
            "a file",
            |_| {
                let fs = TestFs::default();
                fs.put(root(), b"");
                refused(&fs, None)
            },
            exit::NOT_A_FOLDER,
            "/x/d is not a folder; choose a folder with --data-dir",
        ),
        (
            "etcd's database",
            |_| {
                let fs = TestFs::default();
                fs.put(&root().join("member/snap/db"), &[0; 8192]);
                refused(&fs, None)
            },
            exit::ETCD,
            "with `etcdctl make-mirror`",
        ),
        (
            "etcd's log",
            |_| {
                let fs = TestFs::default();
                let name = "member/wal/0000000000000000-0000000000000000.wal";
                fs.put(&root().join(name), &[0; 8192]);
                refused(&fs, None)
            },
            exit::ETCD,
            "is a data directory of etcd",
        ),
        (
            "a foreign log",
            |_| {
                let fs = TestFs::default();
                fs.put(Path::new("/x/w/0000000000000000-0000000000000000.wal"), &[0; 8192]);
                refused(&fs, Some("/x/w"))
            },
            exit::LOG_FOREIGN,
            "set --wal-dir to the right folder",
        ),
        (
            "locked",
            |fs| {
                let _held = start(&fs.shared(), root(), None).unwrap();
                refused(fs, None)
            },
            exit::LOCKED,
            "in use by a running process",
        ),
        (
            "a log that is locked",
            |fs| {
                let _held = start(&fs.shared(), root(), None).unwrap();
                let (log, path) = (root().join("member/wal"), Path::new("/other"));
                drop(start(&fs.shared(), path, None).unwrap());
                let other = DataDir::open(fs.shared(), path, Some(&log)).err().unwrap();
                (other.exit_code(), other.to_string())
            },
            exit::LOCKED,
            "choose another folder with --wal-dir",
        ),
    ];
    for (name, case, code, text) in cases {
        let (found, message) = case(&created());
        assert_eq!(found, code, "{name}: {message}");
        assert!(message.contains(text), "{name}: {message}");
    }
}

#[test]
fn data_dir_without_flags_is_opened() {
    let fs = created();
    let file = Identity { made_with: None, ..identity(7) }.encode();
    fs.put(&root().join("identity.json"), &file);
    drop(start(&fs.shared(), root(), None).unwrap());
}

#[test]
fn member_folder_of_a_data_dir_is_refused() {
    let open = |fs: &TestFs, path: &str| {
        let before = fs.changes();
        let opened = DataDir::open(fs.shared(), Path::new(path), None);
        let error = opened.map(|_| ()).unwrap_err();
        assert_eq!(fs.changes(), before, "{error}");
        (error.exit_code(), error.to_string())
    };
    for name in ["snap/db", "wal/0000000000000000-0000000000000000.wal"] {
        let fs = TestFs::default();
        fs.put(&root().join("member").join(name), &[0; 8192]);
        let (code, message) = open(&fs, "/x/d/member");
        assert_eq!(code, exit::ETCD, "{message}");
        assert!(
            message
                .starts_with("/x/d/member seems to be a part of /x/d, a data directory of etcd; ")
        );
        assert_eq!(open(&fs, "/x/d").0, exit::ETCD);
    }
    let fs = created();
    let (code, message) = open(&fs, "/x/d/member");
    assert_eq!(code, exit::SETTING, "{message}");
    assert!(message.starts_with("/x/d/member is a part of /x/d, a data directory of Quorate; "));
    // A path without a name is also inside another folder.
    fs.put(Path::new("./state.redb"), b"state");
    let message = open(&fs, ".").1;
    assert!(message.starts_with(". is a part of ./.., a data directory of Quorate; "), "{message}");
}

#[test]
fn files_named_snap_or_wal_are_accepted() {
    let fs = TestFs::default();
    for name in ["snap", "wal"] {
        fs.put(&root().join(name), b"mine");
    }
    start(&fs.shared(), root(), None).unwrap();
    let fs = TestFs::default();
    for _ in 0..2 {
        drop(start(&fs.shared(), root(), Some(&root().join("wal"))).unwrap());
    }
    remove_identity(&fs);
    let (code, message) = refused(&fs, Some("/x/d/wal"));
    assert_eq!(code, exit::IDENTITY_DAMAGED, "{message}");
}

#[test]
fn refused_folder_stays_unchanged() {
    let fs = TestFs::default();
    fs.put(&root().join("member/snap/db"), &[0; 8192]);
    let before = fs.changes();
    refused(&fs, None);
    assert_eq!(fs.changes(), before);
}

#[test]
fn creation_keeps_unknown_files() {
    let fs = TestFs::default();
    fs.put(&root().join("lost+found"), b"kept");
    fs.put(&root().join("member/wal/notes.txt"), b"kept");
    start(&fs.shared(), root(), None).unwrap();
    assert_eq!(fs.bytes(&root().join("lost+found")), b"kept");
    assert_eq!(fs.bytes(&root().join("member/wal/notes.txt")), b"kept");
}

#[test]
fn next_start_repeats_an_interrupted_creation() {
    for wal_dir in [None, Some(Path::new("/x/elsewhere/w"))] {
        let fresh = || {
            let fs = TestFs::default();
            fs.put(Path::new("/x/other"), b"");
            fs.put(&root().join("keep"), b"mine");
            fs
        };
        let whole = fresh();
        start(&whole.shared(), root(), wal_dir).unwrap();
        let changes = whole.changes();
        assert!(changes > 30);
        let mut seen = BTreeMap::new();
        for change in 1..=changes {
            for side in 0..4 {
                let fs = fresh();
                fs.fail_at(change, true);
                start(&fs.shared(), root(), wal_dir).map(|_| ()).unwrap_err();
                let mut calls = 0;
                let fs = fs.after_crash(|n| {
                    calls += 1;
                    [0, n - 1, calls % n, (calls / 2) % n][side]
                });
                let found = DataDir::open(fs.shared(), root(), wal_dir).unwrap();
                *seen.entry(found.identity().is_some()).or_insert(0) += 1;
                drop(found);
                let data_dir = start(&fs.shared(), root(), wal_dir).unwrap();
                assert_eq!(data_dir.identity(), Some(&identity(7)));
                Wal::open(fs.shared(), data_dir.wal_dir(), OPTIONS, 0).unwrap();
                assert_eq!(fs.bytes(&root().join("keep")), b"mine");
                assert!(!fs.shared().exists(&root().join("creating.json")).unwrap());
            }
        }
        assert!(seen[&false] > 40 && seen[&true] > 2, "{seen:?}");
    }
}

#[test]
fn member_does_not_start_on_part_of_a_backup() {
    let fs = TestFs::default();
    fs.put(Path::new("/x/other"), b"");
    for _attempt in 0..2 {
        drop(DataDir::open_for_restore(fs.shared(), root(), None).unwrap());
        let (code, text) = refused(&fs, None);
        assert_eq!(code, exit::LOG_ABSENT);
        assert!(text.contains("run the restore again"), "{text}");
    }
}

#[test]
fn marker_of_a_failed_restore_does_not_claim_the_database_of_etcd() {
    let fs = TestFs::default();
    fs.put(Path::new("/x/other"), b"");
    DataDir::announce_restore(&fs.shared(), root(), None).unwrap();
    // The WAL of this etcd is in another directory.
    fs.put(&root().join("member/snap/db"), b"the keys of etcd");
    let restored = DataDir::open_for_restore(fs.shared(), root(), None).map(|_| ());
    assert_eq!(restored.unwrap_err().exit_code(), exit::ETCD);
    assert_eq!(refused(&fs, None).0, exit::ETCD);
}

#[test]
fn data_dirs_cannot_share_a_log_folder() {
    let fs = TestFs::default();
    let wal_dir = Some(Path::new("/x/w"));
    let _held = start(&fs.shared(), root(), wal_dir).unwrap();
    let error = DataDir::open(fs.shared(), Path::new("/x/e"), wal_dir).map(|_| ());
    assert_eq!(error.unwrap_err().exit_code(), exit::LOG_FOREIGN);
}

#[test]
fn only_new_folders_must_support_syncs() {
    use io::ErrorKind::{InvalidInput, Other, PermissionDenied, ReadOnlyFilesystem};
    let tolerated = [PermissionDenied, InvalidInput, ReadOnlyFilesystem];
    for kind in tolerated {
        let fs = TestFs::default();
        fs.put(Path::new("/x/other"), b"");
        for refused in ["/", ""] {
            fs.refuse_to_sync(Path::new(refused), kind);
            start(&fs.shared(), root(), None).unwrap();
        }
    }
    let fs = TestFs::default();
    fs.put(Path::new("/x/other"), b"");
    fs.refuse_to_sync(Path::new("/"), Other);
    assert!(start(&fs.shared(), root(), None).is_err());
    // The name of a new folder must be durable, so the errors of its sync are not ignored.
    for kind in tolerated {
        let fs = TestFs::default();
        fs.put(Path::new("/x/other"), b"");
        fs.refuse_to_sync(Path::new("/x"), kind);
        assert!(start(&fs.shared(), root(), None).is_err(), "{kind}");
    }
}

#[test]
fn missing_permission_is_reported() {
    let error = DataDirError::io("list", root())(io::ErrorKind::PermissionDenied.into());
    assert_eq!(error.exit_code(), exit::NO_PERMISSION);
    assert!(error.to_string().starts_with("no permission for /x/d; create the data directory"));
}

#[test]
fn unknown_files_are_reported_and_kept() {
    let fs = TestFs::default();
    let data_dir = start(&fs.shared(), root(), Some(Path::new("/x/d/log"))).unwrap();
    assert_eq!(data_dir.foreign().unwrap(), Vec::<PathBuf>::new());
    for name in ["notes.txt", "a"] {
        fs.put(&root().join(name), b"mine");
    }
    assert_eq!(data_dir.foreign().unwrap(), [Path::new("a"), Path::new("notes.txt")]);
    drop(data_dir);
    start(&fs.shared(), root(), Some(Path::new("/x/d/log"))).unwrap();
    assert!(fs.shared().exists(&root().join("notes.txt")).unwrap());
}

//! The log on a full disk.

use super::*;

/// Returns a log of many segments, synced.
fn long_log(fs: &TestFs) -> Wal {
    let mut wal = create(fs, WalOptions { segments_max: 0, ..SMALL });
    for index in 1..=100 {
        wal.append(&[entry(index, 1, 300)], None).unwrap();
    }
    wal.sync().unwrap();
    assert!(wal.segments() > 8);
    wal
}

#[test]
fn no_segment_is_prepared_while_space_is_low() {
    let fs = TestFs::default();
    let mut wal = create(&fs, SMALL);
    fs.set_free_bytes(100 << 20);
    let before = fs.changes();
    let error = prepare_next(&mut wal).unwrap_err();
    assert!(error.is_storage_full(), "{error}");
    assert_eq!(fs.changes(), before);
    // If an append needs the next segment, it uses the remaining space.
    wal.append(&entries(1..=40, 1), None).unwrap();
    assert!(wal.segments() > 1);
}

#[test]
fn low_space_releases_every_unneeded_segment() {
    let fs = TestFs::default();
    let mut wal = long_log(&fs);
    wal.release(100, usize::MAX).unwrap();
    assert!(wal.segments() > 8, "segments were released although free space is not low");
    fs.set_free_bytes(0);
    wal.release(50, usize::MAX).unwrap();
    assert_eq!(Wal::read(&fs.shared(), dir(), 50).unwrap().entries, entries(51..=100, 1));
    wal.release(100, usize::MAX).unwrap();
    assert_eq!(wal.segments(), 1);
    // The released segment is reused for the next one.
    prepare_next(&mut wal).unwrap();
    assert_eq!(fs.shared().read_dir(dir()).unwrap().len(), 2);
    wal.append(&entries(101..=110, 1), None).unwrap();
    wal.sync().unwrap();
    assert_eq!(open(&fs, 100).1.entries, entries(101..=110, 1));
}

#[test]
fn open_needs_no_free_space() {
    let fs = TestFs::default();
    drop(long_log(&fs));
    let sizes = || segment_paths(&fs).iter().map(|path| fs.bytes(path).len()).collect::<Vec<_>>();
    let before = sizes();
    assert_eq!(open(&fs, 0).1.entries, entries(1..=100, 1));
    assert_eq!(sizes(), before);
}

//! A state snapshot on a disk that is almost too small.

use quorate_logic::mvcc::stored;

use super::*;

const MIB: u64 = 1 << 20;
/// Free space is low below 8 MiB, so a state snapshot leaves 4 MiB.
const DISK_BYTES: u64 = 32 * MIB;
const SNAP: &str = "member/snap";

/// Receives 8 MiB of rows whose pages take 16 MiB. Returns the least free space meanwhile.
fn receive(fs: &TestFs, free_bytes: u64) -> (Result<(), ReceiveError>, u64) {
    let rows: Vec<_> = (2..2000).map(|main| row(main, 4150)).collect();
    let size_bytes = rows.iter().map(Row::cost_bytes).sum();
    let head = StateHead { index: 40, term: 2, revision: 2000, size_bytes, ..StateHead::default() };
    let snap = Path::new(SNAP);
    fs.shared().create_dir_all(snap).unwrap();
    fs.set_total_bytes(DISK_BYTES);
    fs.set_free_bytes(free_bytes);
    let mut receiver =
        StateReceiver::create(fs.shared(), snap, options().identity, &head, Compression::default())
            .unwrap();
    let mut left_bytes = free_bytes;
    for rows in rows.chunks(50) {
        let part = StatePart { records: Vec::new(), rows: rows.to_vec() };
        if let Err(error) = receiver.append(&part) {
            return (Err(error), left_bytes);
        }
        left_bytes -= rows.len() as u64 * 8192;
        fs.set_free_bytes(left_bytes);
    }
    (receiver.finish(), left_bytes)
}

#[test]
fn full_disk_ends_state_snapshot_and_keeps_store() {
    let fs = TestFs::default();
    fs.shared().create_dir_all(Path::new(SNAP)).unwrap();
    open(&fs).store.close().unwrap();
    let old = fs.bytes(Path::new(PATH));

    let (received, left_bytes) = receive(&fs, 17 * MIB);
    let error = received.unwrap_err();
    assert!(error.to_string().contains("enlarge the disk"), "{error}");
    let ReceiveError::NoSpace { needed_bytes, free_bytes, .. } = error else { panic!("{error}") };
    assert_eq!((needed_bytes / MIB, free_bytes / MIB), (20, 17));
    assert!(left_bytes >= 4 * MIB, "{left_bytes}");
    assert!(fs.shared().read_dir(Path::new(SNAP)).unwrap().is_empty());
    assert_eq!(fs.bytes(Path::new(PATH)), old);
}

#[test]
fn tight_disk_takes_state_snapshot() {
    let fs = TestFs::default();
    let (received, left_bytes) = receive(&fs, 20 * MIB);
    received.unwrap();
    assert!(left_bytes < 5 * MIB, "free space is low at the end");
    assert!(install(&fs.shared(), Path::new(SNAP), 40, Path::new(PATH)).unwrap());
    assert_eq!(open(&fs).rows, 1998);
}

/// Returns 40 MiB of rows. The first `random_count` of the 400 values do not compress.
fn large_rows(random_count: i64) -> Vec<Row> {
    let mut rng = fastrand::Rng::with_seed(1);
    let row = |main: i64| {
        let mut value = vec![b'v'; 105_000];
        if main - 2 < random_count {
            rng.fill(&mut value);
        }
        let stored = stored::encode(b"key", &value, stored::Numbers::default());
        Row { key: RowKey::new(Revision::new(main, 0), false), stored }
    };
    (2..402).map(row).collect()
}

/// Receives `rows` on the empty disk, as a member or as a restore does. Returns the least free space meanwhile.
fn receive_compressed(
    fs: &TestFs,
    rows: &[Row],
    is_restore: bool,
) -> (Result<(), ReceiveError>, u64) {
    let size_bytes = rows.iter().map(Row::cost_bytes).sum();
    assert!(size_bytes > DISK_BYTES);
    let head = StateHead { index: 40, term: 2, revision: 402, size_bytes, ..StateHead::default() };
    let snap = Path::new(SNAP);
    fs.shared().create_dir_all(snap).unwrap();
    fs.set_total_bytes(DISK_BYTES);
    fs.set_free_bytes(DISK_BYTES);
    let create = |is_on| {
        let compression = Compression::of_setting(is_on);
        StateReceiver::create(fs.shared(), snap, options().identity, &head, compression)
    };
    assert!(create(false).is_err_and(|error| error.is_lack_of_space()), "plain rows cannot fit");
    let mut receiver = create(true).unwrap();
    if is_restore {
        receiver.allow_use_of_reserve();
    }
    let mut left_bytes = DISK_BYTES;
    for rows in rows.chunks(10) {
        let part = StatePart { records: Vec::new(), rows: rows.to_vec() };
        if let Err(error) = receiver.append(&part) {
            return (Err(error), left_bytes);
        }
        left_bytes = DISK_BYTES - receiver.disk_bytes();
        fs.set_free_bytes(left_bytes);
    }
    (receiver.finish(), left_bytes)
}

/// In the second case, the first rows suggest that the state cannot fit.
#[test]
fn state_that_exceeds_the_disk_fits_by_compression() {
    for (random_count, is_restore) in [(0, true), (100, false)] {
        let fs = TestFs::default();
        receive_compressed(&fs, &large_rows(random_count), is_restore).0.unwrap();
        assert!(install(&fs.shared(), Path::new(SNAP), 40, Path::new(PATH)).unwrap());
        assert_eq!(open(&fs).rows, 400);
    }
}

#[test]
fn state_that_does_not_compress_stops_at_the_reserve() {
    for is_restore in [false, true] {
        let fs = TestFs::default();
        let (received, left_bytes) = receive_compressed(&fs, &large_rows(400), is_restore);
        let Err(ReceiveError::NoSpace { needed_bytes, free_bytes, .. }) = received else {
            panic!("{received:?}");
        };
        // Each row has a page of 128 KiB.
        assert!((50..60).contains(&(needed_bytes / MIB)), "{needed_bytes}");
        assert_eq!(free_bytes, DISK_BYTES);
        assert!(left_bytes >= 4 * MIB, "{left_bytes}");
        assert!(fs.shared().read_dir(Path::new(SNAP)).unwrap().is_empty());
    }
}

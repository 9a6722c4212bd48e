//! A state snapshot on a disk that is almost too small.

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
    let mut receiver = StateReceiver::create(fs.shared(), snap, options().identity, &head).unwrap();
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

//! Short segments open, unless they have lost a record.

use super::*;

const MIB: usize = 1 << 20;
const FULL: WalOptions = WalOptions { segment_bytes: 4 << 20, segments_max: 2 };
/// On this disk, segments have 1 MiB.
const SMALL_DISK_BYTES: u64 = 16 << 20;

/// Returns a WAL with one synced entry of each length.
fn written(segment_bytes: usize, lengths: &[usize]) -> TestFs {
    let fs = TestFs::default();
    let mut wal = create(&fs, WalOptions { segment_bytes: segment_bytes as u64, ..FULL });
    for (index, length) in (1..).zip(lengths) {
        wal.append(&[entry(index, 1, *length)], Some(&state(1, index - 1))).unwrap();
        wal.sync().unwrap();
    }
    fs
}

fn count_entries(fs: &TestFs) -> Result<usize, WalError> {
    Ok(Wal::open(fs.shared(), dir(), FULL, 0)?.1.entries.len())
}

fn lengths(fs: &TestFs) -> Vec<usize> {
    segment_paths(fs).iter().map(|path| fs.bytes(path).len()).collect()
}

#[test]
fn truncation_that_loses_a_record_is_refused() {
    for (disk_bytes, segment_bytes, first_bytes) in [
        (SMALL_DISK_BYTES, 2 * MIB, MIB - 4096),
        (1 << 40, 2 * MIB, MIB - 4096),
        (1 << 40, 4 * MIB, 2 * MIB),
    ] {
        let fs =
            written(segment_bytes, &[segment_bytes - MIB - 4096, 8192, 9, first_bytes, 8192, 9]);
        fs.set_total_bytes(disk_bytes);
        assert_eq!(lengths(&fs).len(), 2);
        for path in segment_paths(&fs) {
            let (bytes, mut offsets) = (fs.bytes(&path), record_offsets(&fs, &path));
            offsets.pop();
            for cut in offsets.iter().flat_map(|offset| [0, 3, 8, 13].map(|more| offset + more)) {
                fs.put(&path, &bytes[..cut]);
                let opened = count_entries(&fs);
                assert!(matches!(opened, Err(WalError::Corrupt { .. })), "{cut}: {opened:?}");
            }
            fs.put(&path, &bytes);
        }
        assert_eq!(count_entries(&fs).unwrap(), 6);
    }
}

#[test]
fn zeros_follow_every_batch_that_fits() {
    for length in 3000..3700 {
        let fs = written(4096, &[300, length]);
        for path in segment_paths(&fs) {
            assert!(record_offsets(&fs, &path).last().unwrap() + 8 <= 4096, "{length}");
        }
    }
}

#[test]
fn short_segment_may_end_with_torn_write() {
    let fs = written(MIB, &[100, 5000]);
    let path = segment_paths(&fs).remove(0);
    let mut bytes = fs.bytes(&path);
    bytes[2048..].fill(0);
    fs.put(&path, &bytes);
    assert_eq!(count_entries(&fs).unwrap(), 1);
}

#[test]
fn only_an_oversized_entry_fills_its_file() {
    for (torn_bytes, expected) in [(0, 2), (1000, 1)] {
        let fs = written(MIB, &[100, MIB + 5000]);
        let path = segment_paths(&fs).remove(1);
        let bytes = fs.bytes(&path);
        fs.put(&path, &bytes[..bytes.len() - torn_bytes]);
        assert_eq!(count_entries(&fs.copy()).is_ok(), torn_bytes == 0, "on a disk that has grown");
        fs.set_total_bytes(SMALL_DISK_BYTES);
        assert_eq!(count_entries(&fs).unwrap(), expected);
    }
}

#[test]
fn extension_survives_a_crash_at_every_step() {
    let original = written(MIB, &[MIB / 2, MIB / 2]);
    for step in 0.. {
        let fs = original.copy();
        fs.fail_at(fs.changes() + step, true);
        let is_done = count_entries(&fs).is_ok();
        let mut random = fastrand::Rng::with_seed(step);
        let fs = fs.after_crash(|choices| random.usize(..choices));
        assert_eq!(count_entries(&fs).unwrap(), 2, "{step}");
        assert_eq!(lengths(&fs), [4 * MIB; 2]);
        if is_done {
            break;
        }
    }
}

#[test]
fn short_segments_open_without_free_space() {
    let fs = written(MIB, &[100]);
    fs.set_free_bytes(0);
    assert_eq!(count_entries(&fs).unwrap(), 1);
    assert_eq!(lengths(&fs), [MIB]);
}

#[test]
fn small_disk_keeps_its_segment_length() {
    for segment_bytes in [MIB, 4 * MIB] {
        let fs = written(segment_bytes, &[100]);
        fs.set_total_bytes(SMALL_DISK_BYTES);
        for index in 2..=6 {
            let (mut wal, _) = Wal::open(fs.shared(), dir(), FULL, index - 1).unwrap();
            wal.append(&[entry(index, 1, MIB - 1000)], None).unwrap();
            wal.sync().unwrap();
            wal.release(index, usize::MAX).unwrap();
        }
        assert_eq!(lengths(&fs), [segment_bytes; 2]);
    }
}

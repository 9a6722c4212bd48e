//! A WAL is refused, or has no gaps and keeps its entries through an append and a restart.
//!
//! An input is the applied index (one byte), and then records: one byte each for type and length, and the data.
//! The target adds length words and checksums. Two more types add raw bytes and begin a segment.
#![no_main]

use std::path::Path;
use std::sync::Arc;

use prost::Message as _;
use quorate_logic::consensus::{Entry, EntryKind};
use quorate_proto::walpb;
use quorate_storage::fs::SharedFs;
use quorate_storage::os_fs::OsFs;
use quorate_storage::wal::{Wal, WalOptions};

const OPTIONS: WalOptions = WalOptions { segment_bytes: 1024, segments_max: 0 };
const CHECKSUM: u8 = 4;
const RAW_BYTES: u8 = 6;
/// The data is the first index of the new segment, in big-endian order.
const NEW_SEGMENT: u8 = 7;

fn write_segments(dir: &Path, mut input: &[u8]) {
    let (mut segments, mut crc) = (vec![(0, Vec::new())], 0);
    while let [kind, length, rest @ ..] = input
        && let Some((data, rest)) = rest.split_at_checked(usize::from(*length))
    {
        input = rest;
        let (_, file) = segments.last_mut().unwrap();
        match *kind {
            RAW_BYTES => file.extend_from_slice(data),
            NEW_SEGMENT => {
                let index = data.iter().fold(0, |index, byte| index << 8 | u64::from(*byte));
                segments.push((index, Vec::new()));
            }
            kind => {
                if kind != CHECKSUM {
                    crc = crc32c::crc32c_append(crc, data);
                }
                let data = Some(data.to_vec().into());
                let record = walpb::Record { r#type: Some(kind.into()), crc: Some(crc), data }
                    .encode_to_vec();
                let padding = record.len().next_multiple_of(8) - record.len();
                let high = if padding == 0 { 0 } else { 0x80 | padding as u64 };
                let word = (high << 56 | record.len() as u64).to_le_bytes();
                file.extend_from_slice(&[&word[..], &record, &[0; 8][..padding]].concat());
            }
        }
    }
    for (sequence, (index, mut file)) in segments.into_iter().enumerate() {
        file.extend_from_slice(&vec![
            0;
            (OPTIONS.segment_bytes as usize).saturating_sub(file.len())
        ]);
        std::fs::write(dir.join(format!("{sequence:016x}-{index:016x}.wal")), file).unwrap();
    }
}

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let [applied, records @ ..] = input else { return };
    let (applied, dir) = (u64::from(*applied), tempfile::tempdir_in("/dev/shm").unwrap());
    let (fs, dir): (SharedFs, _) = (Arc::new(OsFs), dir.path());
    write_segments(dir, records);
    let owner = Wal::owner(&fs, dir);
    drop(Wal::salvage(&fs, dir, applied));
    let Ok((mut wal, mut contents)) = Wal::open(fs.clone(), dir, OPTIONS, applied) else { return };
    assert_eq!(owner.unwrap().metadata, contents.metadata);
    let indexes = contents.entries.iter().map(|entry| entry.index);
    assert!(indexes.eq(contents.snapshot.index + 1..=wal.last_index()), "{contents:?}");

    let entry = Entry {
        index: wal.last_index() + 1,
        term: u64::MAX,
        kind: EntryKind::Normal,
        data: "new".into(),
    };
    contents.entries.push(entry.clone());
    wal.append(&[entry], None).unwrap();
    wal.sync().unwrap();
    let (_, reopened) = Wal::open(fs, dir, OPTIONS, applied).unwrap();
    assert_eq!((reopened.entries, reopened.hard_state), (contents.entries, contents.hard_state));
});

//! Damage is refused with file and offset. Only a torn write at the end is not damage.

use proptest::prelude::*;

use super::*;

const LONG: WalOptions = WalOptions { segment_bytes: 64 << 10, segments_max: 3 };

/// Returns a log with one segment, the path of the segment, and the end of the synced records.
fn one_segment() -> (TestFs, PathBuf, usize) {
    let fs = TestFs::default();
    let mut wal = create(&fs, WalOptions { segment_bytes: 16 << 10, ..SMALL });
    // This record has 16 bytes: one flipped bit makes its length word zero.
    wal.append(&[], Some(&HardState { term: 1, vote: 1, commit: 0 })).unwrap();
    wal.append(&[entry(1, 1, 40), entry(2, 1, 700), entry(3, 2, 0)], Some(&state(2, 2))).unwrap();
    wal.append_conf_state(2, 1, &conf(&[1, 2])).unwrap();
    wal.sync().unwrap();
    let path = segment_paths(&fs).remove(0);
    let synced = *record_offsets(&fs, &path).last().unwrap();
    let batch = [entry(4, 2, 100), entry(5, 2, 2000), entry(6, 2, 33), entry(7, 2, 1200)];
    wal.append(&batch, Some(&state(3, 5))).unwrap();
    (fs, path, synced)
}

/// Returns the expected content of the log after each record.
fn prefixes(fs: &TestFs, path: &Path) -> Vec<WalContents> {
    let bytes = fs.bytes(path);
    let records = record_offsets(fs, path);
    let read = |end: &usize| {
        let fs = TestFs::default();
        fs.put(path, &[&bytes[..*end], &vec![0; bytes.len() - end]].concat());
        Wal::read(&fs.shared(), dir(), 0).unwrap()
    };
    // The first two records cannot be lost: they were synced before the file became a segment.
    records[2..].iter().map(read).collect()
}

fn without_tear(contents: WalContents) -> WalContents {
    WalContents { torn_at: None, ..contents }
}

#[test]
fn torn_record_is_removed_and_nothing_else() {
    let (fs, path, synced) = one_segment();
    let bytes = fs.bytes(&path);
    let records = record_offsets(&fs, &path);
    let prefixes = prefixes(&fs, &path);
    for cut in synced..=*records.last().unwrap() {
        // The padding is zero anyway. So a record without its padding is complete.
        let is_zero_to = |end: usize| bytes[cut.min(end)..end].iter().all(|byte| *byte == 0);
        let whole = records.iter().filter(|end| is_zero_to(**end)).count() - 1;
        let fs = TestFs::default();
        fs.put(&path, &[&bytes[..cut], &vec![0; bytes.len() - cut]].concat());
        let (mut wal, contents) = open(&fs, 0);
        let contents = without_tear(contents);
        assert_eq!(contents, prefixes[whole - 2], "cut at {cut}");
        let next = wal.last_index() + 1;
        wal.append(&entries(next..=next, 3), None).unwrap();
        let (_, again) = open(&fs, 0);
        assert_eq!(again.entries[..contents.entries.len()], contents.entries);
        assert_eq!(again.entries.len(), contents.entries.len() + 1);
        assert_eq!(again.torn_at, None);
    }
}

#[test]
fn shortened_segment_is_refused() {
    let (fs, path, _) = one_segment();
    let bytes = fs.bytes(&path);
    for cut in
        record_offsets(&fs, &path).into_iter().skip(1).chain([SMALL.segment_bytes as usize - 1])
    {
        fs.put(&path, &bytes[..cut]);
        let options = WalOptions { segment_bytes: bytes.len() as u64, ..SMALL };
        let error = Wal::open(fs.shared(), dir(), options, 0).map(|_| ()).unwrap_err();
        let text = error.to_string();
        assert!(
            matches!(error, WalError::Corrupt { offset, .. } if offset == cut as u64),
            "{text}"
        );
        assert!(text.contains("the file ends there, but a segment has 16384 bytes"), "{text}");
    }
}

#[test]
fn log_ends_at_the_first_lost_sector() {
    let (fs, path, synced) = one_segment();
    let bytes = fs.bytes(&path);
    let records = record_offsets(&fs, &path);
    let prefixes = prefixes(&fs, &path);
    let first = synced / 512;
    let sectors = records.last().unwrap().div_ceil(512) - first;
    for lost in 0_u32..1 << sectors {
        let mut torn = bytes.clone();
        for sector in (0..sectors).filter(|sector| lost & 1 << sector != 0) {
            let begin = ((first + sector) * 512).max(synced);
            torn[begin..(first + sector + 1) * 512].fill(0);
        }
        let same = bytes.iter().zip(&torn).position(|(was, is)| was != is).unwrap_or(bytes.len());
        let whole = records.iter().filter(|end| **end <= same).count() - 1;
        let fs = TestFs::default();
        fs.put(&path, &torn);
        let (_, contents) = open(&fs, 0);
        assert_eq!(without_tear(contents), prefixes[whole - 2], "{lost:b}");
    }
}

/// Returns a log with sixty puts, its segment, and the offset of the last batch. Each put was synced before the
/// next.
fn sixty_synced_puts() -> (TestFs, PathBuf, usize) {
    let fs = TestFs::default();
    let mut wal = create(&fs, LONG);
    let mut last = 0;
    for index in 1..=60 {
        last = usize::try_from(wal.tail.offset()).unwrap();
        let put = entry(index, 1, 90 + 13 * usize::try_from(index).unwrap());
        wal.append(&[put], Some(&state(1, index - 1))).unwrap();
        wal.sync().unwrap();
    }
    let path = segment_paths(&fs).remove(0);
    (fs, path, last)
}

#[test]
fn lost_synced_sector_is_refused() {
    let (fs, path, last) = sixty_synced_puts();
    let bytes = fs.bytes(&path);
    let records = record_offsets(&fs, &path);
    for sector in (0..last - 512).step_by(512) {
        let garbage: Vec<u8> = (0..512).map(|at| (at * 167 % 251) as u8).collect();
        let stale = bytes[sector / 2 / 512 * 512..][..512].to_vec();
        for lost in [vec![0; 512], vec![0xff; 512], garbage, stale] {
            let mut broken = bytes.clone();
            broken[sector..sector + 512].copy_from_slice(&lost);
            let Some(same) = bytes.iter().zip(&broken).position(|(was, is)| was != is) else {
                continue;
            };
            fs.put(&path, &broken);
            let error = Wal::open(fs.shared(), dir(), LONG, 0).map(|_| ()).unwrap_err();
            let WalError::Corrupt { path: named, offset, .. } = &error else {
                panic!("{sector}: {error}");
            };
            assert_eq!(named, &path);
            let begin = records[records.partition_point(|offset| *offset <= same) - 1];
            assert_eq!(usize::try_from(*offset).unwrap(), begin, "{sector}: {error}");
        }
    }
}

#[test]
fn lost_unsynced_sectors_are_not_damage() {
    let (fs, path, _) = sixty_synced_puts();
    let (mut wal, _) = Wal::open(fs.shared(), dir(), LONG, 0).unwrap();
    let synced = usize::try_from(wal.tail.offset()).unwrap();
    // Other members already have these entries, so the commit index is beyond the synced records.
    for index in 61..=66 {
        wal.append(&[entry(index, 1, 700)], Some(&state(1, index))).unwrap();
    }
    let end = usize::try_from(wal.tail.offset()).unwrap();
    let bytes = fs.bytes(&path);
    for begin in (synced / 512 * 512..end).step_by(512) {
        for lost in [512, 1024, 2048] {
            let mut torn = bytes.clone();
            torn[begin.max(synced)..(begin + lost).min(bytes.len())].fill(0);
            let torn_fs = TestFs::default();
            torn_fs.put(&path, &torn);
            let (_, contents) = open(&torn_fs, 0);
            assert!((60..=66).contains(&contents.entries.len()), "{begin}: {lost}");
        }
    }
}

/// Returns a log that was never synced: its files, its segment, the bytes of the segment, and the offset of the
/// second entry. This entry contains `data`.
fn never_synced(data: Vec<u8>) -> (TestFs, PathBuf, Vec<u8>, usize) {
    let fs = TestFs::default();
    let mut wal = create(&fs, WalOptions { segment_bytes: 4 << 20, ..SMALL });
    wal.append(&[entry(1, 1, 2000)], None).unwrap();
    let begin = usize::try_from(wal.tail.offset()).unwrap();
    wal.append(&[Entry { data: data.into(), ..entry(2, 1, 0) }], None).unwrap();
    let path = segment_paths(&fs).remove(0);
    let bytes = fs.bytes(&path);
    (fs, path, bytes, begin)
}

/// A client can know the format of a sync marker, but not the stamp.
#[test]
fn log_stored_as_a_value_has_no_markers() {
    let (stored, stored_path, last) = sixty_synced_puts();
    let value = stored.bytes(&stored_path)[..last].to_vec();
    let stamp = STAMP.to_le_bytes();
    let is_stamp = |at: &usize| value[*at..].starts_with(&stamp);
    let stamps: Vec<usize> = (0..value.len()).filter(is_stamp).collect();
    assert_eq!(
        stamps.len(),
        60,
        "one marker at the beginning, and one before each put but the last"
    );
    for known in [false, true] {
        let mut value = value.clone();
        for at in stamps.iter().filter(|_| !known) {
            value[*at] ^= 1;
        }
        let mut refused = 0;
        for shift in 0..8 {
            let (fs, path, bytes, begin) = never_synced([&vec![1; shift], &value[..]].concat());
            let second = begin.next_multiple_of(512);
            for lost in [begin..second, second + 512..second + 1024] {
                let mut torn = bytes.clone();
                torn[lost].fill(0);
                fs.put(&path, &torn);
                match Wal::read(&fs.shared(), dir(), 0) {
                    Ok(contents) => assert_eq!(contents.entries, [entry(1, 1, 2000)], "{shift}"),
                    Err(error) => {
                        assert!(error.to_string().contains("were synced before byte"), "{error}");
                        refused += 1;
                    }
                }
            }
        }
        // With the right stamp, the copied markers are found if they are aligned to eight bytes.
        assert_eq!(refused, if known { 2 } else { 0 });
    }
}

#[test]
fn flipped_bit_is_refused_with_file_and_offset() {
    let (fs, path, _) = one_segment();
    let bytes = fs.bytes(&path);
    let records = record_offsets(&fs, &path);
    let last = records[records.len() - 2];
    let contents = Wal::read(&fs.shared(), dir(), 0).unwrap();
    let prefixes = prefixes(&fs, &path);
    for bit in 0..records.last().unwrap() * 8 {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        let fs = TestFs::default();
        fs.put(&path, &flipped);
        let result = Wal::read(&fs.shared(), dir(), 0);
        if bit / 8 >= last {
            // In the last record, a flipped bit may look like a torn write. It never changes the other records.
            if let Ok(read) = result {
                assert_eq!(without_tear(read), prefixes[prefixes.len() - 2], "bit {bit}");
            }
            continue;
        }
        let begin = records.partition_point(|offset| *offset <= bit / 8) - 1;
        match result {
            Err(WalError::Corrupt { path: named, offset, .. }) => {
                assert_eq!(named, path);
                let offset = usize::try_from(offset).unwrap();
                // A wrong first checksum is noticed only at a later record.
                let is_near = offset == records[begin] || begin == 0 && records.contains(&offset);
                assert!(is_near, "bit {bit}: {offset} instead of {}", records[begin]);
            }
            other => panic!("bit {bit} of byte {}: {other:?}", bit / 8 - records[begin]),
        }
    }
    assert_eq!(contents.entries.len(), 7);
}

#[test]
fn only_the_last_segment_may_be_torn() {
    let fs = TestFs::default();
    let mut wal = create(&fs, SMALL);
    for index in 1..=40 {
        wal.append(&[entry(index, 1, 300)], None).unwrap();
    }
    wal.sync().unwrap();
    let path = segment_paths(&fs).remove(1);
    let bytes = fs.bytes(&path);
    let end = *record_offsets(&fs, &path).last().unwrap();
    for cut in 0..end {
        let broken = fs.copy();
        broken.put(&path, &[&bytes[..cut], &vec![0; bytes.len() - cut]].concat());
        let error = Wal::open(broken.shared(), dir(), SMALL, 0).map(|_| ());
        let is_padding = bytes[cut..end].iter().all(|byte| *byte == 0);
        assert!(is_padding || matches!(error, Err(WalError::Corrupt { .. })), "{cut}: {error:?}");
    }
}

#[test]
fn impossible_record_is_refused_with_its_reason() {
    type Case = (&'static str, fn(&mut Encoder));
    let cases: [Case; 4] = [
        ("entry 4 follows entry 2", |encoder| encoder.entry(&entry(4, 1, 1))),
        ("entry 3 of term 1 follows an entry of term 2", |encoder| {
            encoder.entry(&entry(2, 2, 1));
            encoder.entry(&entry(3, 1, 1));
        }),
        (
            "the metadata names cluster 1, member 2, but the log belongs to cluster c1, member a1",
            |encoder| {
                encoder.metadata(Metadata { cluster_id: 1, member_id: 2 });
            },
        ),
        ("the snapshot has the impossible index 18446744073709551615", |encoder| {
            encoder.snapshot(Position { index: u64::MAX, term: 1 }, None);
        }),
    ];
    for (expected, encode) in cases {
        let mut encoder = Encoder::default();
        encoder.crc();
        encoder.metadata(METADATA);
        encoder.entry(&entry(1, 1, 1));
        encoder.entry(&entry(2, 1, 1));
        encode(&mut encoder);
        let fs = TestFs::default();
        fs.put(&Segment::new(dir(), 0, 0).path, &encoder.to_vec());
        let text = Wal::read(&fs.shared(), dir(), 0).unwrap_err().to_string();
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn unknown_record_type_is_named() {
    let fs = TestFs::default();
    let mut wal = create(&fs, WalOptions { segment_bytes: 16 << 10, ..SMALL });
    wal.append(&[], Some(&state(1, 0))).unwrap();
    let zeros = Entry { data: vec![0; 2000].into(), ..entry(1, 1, 0) };
    wal.append(&[zeros], None).unwrap();
    let path = segment_paths(&fs).remove(0);
    let mut bytes = fs.bytes(&path);
    let records = record_offsets(&fs, &path);
    // The second record is an entry at the end that contains a sector of zeros. It must not count as torn
    // either.
    for (begin, kind) in [(records[4], 3), (records[5], 2)] {
        assert_eq!(bytes[begin + 8..begin + 10], [0x08, kind]);
        bytes[begin + 9] = 11;
        fs.put(&path, &bytes);
        let text = Wal::read(&fs.shared(), dir(), 0).unwrap_err().to_string();
        assert!(text.contains("record type 11"), "{text}");
        bytes[begin + 9] = kind;
    }
}

#[test]
fn intact_unknown_record_means_newer_version() {
    use prost::Message as _;
    let entry_of_unknown_kind = b"\x08\x09\x10\x01\x18\x01\x22\x00";
    for (kind, data) in [(2, &entry_of_unknown_kind[..]), (11, b"\x78\x01")] {
        let (fs, path, _) = one_segment();
        let crc = log::read(&fs.shared(), dir(), 0, 0).unwrap().chain.crc;
        let crc = crc.map(|before| crc32c::crc32c_append(before, data));
        let body =
            quorate_proto::walpb::Record { r#type: Some(kind), crc, data: Some(data.into()) };
        let length = body.encoded_len() as u64;
        let word = match record::padding(length) {
            0 => length,
            padding => length | (0x80 | padding) << 56,
        };
        let known = &fs.bytes(&path)[..*record_offsets(&fs, &path).last().unwrap()];
        fs.put(&path, &[known, &word.to_le_bytes(), &body.encode_to_vec(), &[0; 64]].concat());
        let error = Wal::read(&fs.shared(), dir(), 0).unwrap_err();
        assert_eq!(error.exit_code(), 14, "{error}");
    }
}

#[test]
fn damaged_length_causes_no_huge_allocation() {
    let (fs, path, synced) = one_segment();
    let mut bytes = fs.bytes(&path);
    bytes[synced + 6] = 0x7f;
    fs.put(&path, &bytes);
    let error = Wal::read(&fs.shared(), dir(), 0).unwrap_err();
    assert!(matches!(error, WalError::Corrupt { offset, .. } if offset == synced as u64));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn reader_never_panics(
        edits in prop::collection::vec((0_usize..5000, any::<u8>()), 1..20),
        cut in 0_usize..6000,
        from in 0_u64..9,
    ) {
        let (fs, path, _) = one_segment();
        let mut bytes = fs.bytes(&path);
        for (at, byte) in edits {
            bytes[at] = byte;
        }
        bytes.truncate(cut);
        fs.put(&path, &bytes);
        let _ = Wal::open(fs.shared(), dir(), SMALL, from);
    }
}

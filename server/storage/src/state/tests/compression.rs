//! A store with compressed rows, and its way back to the format of release 0.7.

use std::ops::Range;

use quorate_logic::mvcc::{ScanBounds, stored};

use super::*;

const VALUE_BYTES: usize = 17_000;

/// Returns a row that takes 32 KiB if it is plain, and 8 KiB if it is compressed.
fn pod(main: i64) -> Row {
    let mut rng = fastrand::Rng::with_seed(main.unsigned_abs());
    let mut value: Vec<u8> = (0..5000).map(|_| rng.u8(..)).collect();
    value.resize(VALUE_BYTES, b'v');
    let stored =
        stored::encode(format!("pod{main}").as_bytes(), &value, stored::Numbers::default());
    Row { key: RowKey::new(Revision::new(main, 0), false), stored }
}

fn pods(mains: Range<i64>) -> FlushBatch {
    FlushBatch {
        generation: 3,
        applied_index: mains.end.unsigned_abs(),
        revision: mains.end - 1,
        rows: mains.map(pod).collect(),
        deletions: Vec::new(),
        tables: Vec::new(),
    }
}

fn open_compressing(fs: &TestFs) -> StateStore {
    let mut store = open(fs).store;
    store.set_compression(Compression::of_setting(true));
    store
}

fn assert_has_pods(fs: &TestFs, mains: Range<i64>) {
    let found: Vec<Bytes> = Model::read(&open(fs)).rows.into_values().collect();
    assert!(found == Vec::from_iter(mains.map(|main| pod(main).stored)));
}

#[test]
fn format_changes_with_the_first_compressed_row_through_any_power_failure() {
    let fs = TestFs::recording("member");
    let mut store = open_compressing(&fs);
    store.flush(batch(1)).unwrap();
    assert!(!store.is_compressed(), "short rows stay plain");
    store.flush(pods(12..15)).unwrap();
    drop(store);

    let mut compressed_cuts = 0;
    fs.crash_before_each_change(Survivors::Some, |cut, _, disk| {
        let opened = open(disk);
        assert_eq!(opened.store.is_compressed(), opened.revision == 14, "cut {cut}");
        assert_eq!(Model::read(&opened).rows.len() as i64, opened.revision - 1);
        compressed_cuts += u32::from(opened.store.is_compressed());
    });
    assert!(compressed_cuts > 0);
}

#[test]
fn only_a_plain_store_waits_for_its_acceptance() {
    let fs = TestFs::recording("member");
    let start = || {
        let mut store = open(&fs).store;
        store.set_compression_once_accepted(Compression::of_setting(true));
        store
    };
    let mut store = start();
    store.flush(pods(2..5)).unwrap();
    rewrite(&mut store, 7).unwrap();
    assert!(!store.is_compressed());
    store.note_acceptance();
    store.flush(pods(5..8)).unwrap();
    assert!(store.is_compressed());
    store.close().unwrap();

    let mut store = start();
    let before_bytes = store.space().live_bytes;
    store.flush(pods(8..9)).unwrap();
    assert!(store.space().live_bytes - before_bytes < VALUE_BYTES as u64);
}

#[test]
fn rewrite_follows_the_setting_in_both_directions() {
    let fs = TestFs::recording("member");
    let mut store = open(&fs).store;
    store.flush(pods(2..52)).unwrap();
    let plain_bytes = store.space().live_bytes;
    store.set_compression(Compression::of_setting(true));
    rewrite(&mut store, 7).unwrap();
    assert!(store.is_compressed() && store.space().live_bytes < plain_bytes / 3);
    store.close().unwrap();

    // Without the setting, the store reads the compressed rows, and keeps its mark until a rewrite.
    let mut store = open(&fs).store;
    store.flush(pods(52..60)).unwrap();
    store.close().unwrap();
    let mut store = open(&fs).store;
    assert!(store.is_compressed());
    rewrite(&mut store, 7).unwrap();
    store.close().unwrap();
    assert!(!open(&fs).store.is_compressed());
    assert_has_pods(&fs, 2..60);
}

#[test]
fn way_back_is_refused_without_room_for_the_plain_rows() {
    const PLAIN_BYTES: u64 = 50 * VALUE_BYTES as u64;
    const RESERVE_BYTES: u64 = 1 << 30;
    let fs = TestFs::recording("member");
    let mut store = open_compressing(&fs);
    store.flush(pods(2..52)).unwrap();
    fs.set_free_bytes(RESERVE_BYTES + PLAIN_BYTES);
    assert!(Rewrite::has_space(&store, PLAIN_BYTES), "a compressed copy fits");

    store.set_compression(Compression::of_setting(false));
    assert!(!Rewrite::has_space(&store, PLAIN_BYTES));
    let Err(RewriteError::NoSpace { needed_bytes, .. }) = Rewrite::begin(&mut store, PLAIN_BYTES)
    else {
        panic!("the copy would have filled the disk");
    };
    assert_eq!(needed_bytes, RESERVE_BYTES + 2 * PLAIN_BYTES);
    store.close().unwrap();
    assert_has_pods(&fs, 2..52);
}

/// Otherwise the store would seem full after a compaction, and never be defragmented.
#[test]
fn deleting_a_compressed_row_frees_what_it_has_cost() {
    let fs = TestFs::recording("member");
    let mut store = open_compressing(&fs);
    store.flush(pods(2..302)).unwrap();
    let deletions = (2..302).map(|main| pod(main).key).collect();
    store.flush(FlushBatch { deletions, ..pods(302..302) }).unwrap();
    assert_eq!(store.space().live_bytes, 0);
}

#[test]
fn salvage_names_the_key_of_a_corrupt_compressed_row() {
    let fs = TestFs::recording("member");
    let mut store = open_compressing(&fs);
    store.flush(pods(2..9)).unwrap();
    store.close().unwrap();
    let mut file = fs.bytes(Path::new(PATH));
    let key_at = file.windows(4).position(|bytes| bytes == b"pod5").unwrap();
    file[key_at + 100] ^= 1;
    fs.put(Path::new(PATH), &file);

    let opened =
        StateStore::open_readable(&fs.shared(), Path::new(PATH), &options(), &mut Vec::new());
    let store = opened.unwrap().store;
    let readable = ReadableRows::new(store.reader(), i64::MAX - 1);
    let mut rows = Vec::new();
    let all = ScanBounds { rows_max: 100, bytes_max: usize::MAX };
    readable.scan_within(Revision::default(), all, &mut rows).unwrap();
    assert!(rows == [2, 3, 4, 6, 7, 8].map(pod));
    assert_eq!(readable.lost(), [(Revision::new(5, 0), Some("pod5".into()))].into());
}

/// Returns the rows of a store with this setting, as it would send them.
fn sent_pods(is_on: bool, mains: Range<i64>) -> Vec<SentRow> {
    let fs = TestFs::default();
    fs.shared().create_dir_all(Path::new("member")).unwrap();
    let mut store = open(&fs).store;
    store.set_compression(Compression::of_setting(is_on));
    store.flush(pods(mains)).unwrap();
    let bounds = ScanBounds { rows_max: usize::MAX, bytes_max: usize::MAX };
    let mut rows = Vec::new();
    let mut compressed = BTreeMap::new();
    let reader = store.reader();
    reader.scan_with_compressed(Revision::default(), bounds, &mut rows, &mut compressed).unwrap();
    assert_eq!(compressed.len(), if is_on { rows.len() } else { 0 });
    rows.into_iter().map(|row| SentRow::of(row, &mut compressed)).collect()
}

/// Receives each of `rows` as a part of the state after entry 40, and installs that state if it is complete.
fn receive(fs: &TestFs, is_on: bool, rows: Vec<SentRow>) -> Result<(), ReceiveError> {
    let snap = Path::new("member/snap");
    fs.shared().create_dir_all(snap).unwrap();
    let head = StateHead { index: 40, term: 2, revision: 30, ..StateHead::default() };
    let compression = Compression::of_setting(is_on);
    let mut receiver =
        StateReceiver::create(fs.shared(), snap, options().identity, &head, compression)?;
    for row in rows {
        receiver.receive(SentPart { records: Vec::new(), rows: vec![row] })?;
    }
    receiver.finish()?;
    assert!(install(&fs.shared(), snap, 40, Path::new(PATH)).unwrap());
    Ok(())
}

#[test]
fn received_store_has_the_form_of_its_own_setting_whatever_was_sent() {
    for receiver_compresses in [false, true] {
        let [of_plain, of_compressed] = [false, true].map(|sender_compresses| {
            let fs = TestFs::default();
            receive(&fs, receiver_compresses, sent_pods(sender_compresses, 2..31)).unwrap();
            assert_has_pods(&fs, 2..31);
            let store = open(&fs).store;
            assert_eq!(store.is_compressed(), receiver_compresses);
            (store.header.live_bytes, store.meter.file_bytes())
        });
        assert_eq!(of_plain, of_compressed, "the form on the link has changed the disk space");
    }
}

#[test]
fn corrupt_row_ends_the_transfer_and_leaves_no_file() {
    let rows = sent_pods(true, 2..5);
    let SentRow::Compressed { key, raw } = rows[1].clone() else { panic!("a Pod compresses") };
    let flipped = |at: usize| {
        let mut bytes = raw.to_vec();
        bytes[at] ^= 1;
        bytes
    };
    // A faulty codec would give its wrong output a valid last checksum.
    let mut miscoded = flipped(raw.len() / 2);
    let (covered, last) = miscoded.split_last_chunk_mut().unwrap();
    *last = (!checksum::checksum(key.as_bytes(), covered)).to_le_bytes();
    let plain = checksum::add_checksum(key.as_bytes(), &pod(3).stored, &mut Vec::new()).to_vec();
    let SentRow::Compressed { raw: of_other_key, .. } = &rows[2] else {
        panic!("a Pod compresses")
    };
    let cut = raw[..raw.len() - 1].to_vec();

    for corrupt in [flipped(0), flipped(raw.len() - 1), miscoded, plain, of_other_key.to_vec(), cut]
    {
        for receiver_compresses in [false, true] {
            let mut rows = rows.clone();
            rows[1] = SentRow::Compressed { key, raw: corrupt.clone().into() };
            let fs = TestFs::default();
            let refusal = receive(&fs, receiver_compresses, rows);
            assert!(matches!(refusal, Err(ReceiveError::CorruptRow(_))), "{refusal:?}");
            assert!(fs.shared().read_dir(Path::new("member/snap")).unwrap().is_empty());
        }
    }
}

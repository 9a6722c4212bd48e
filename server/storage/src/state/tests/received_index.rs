//! The index file that comes with a received store.

use quorate_logic::mvcc::stored::{self, Numbers};
use quorate_logic::mvcc::{KeySpace, Limits};
use quorate_logic::state_machine::MetaRecords;

use super::*;
use crate::index_file::{Expected, IndexFileReader, adopt, load_newest};

const SNAP: &str = "member/snap";
const INDEX: &str = "member/index";
/// An index file needs a second chunk for this many rows.
const REVISION: i64 = 2500;
const ENOUGH_BYTES: usize = 4 << 20;

fn head() -> StateHead {
    StateHead { index: 40, term: 2, revision: REVISION, ..StateHead::default() }
}

/// Returns versions and tombstones of a few keys.
fn rows_of(prefix: &str) -> Vec<Row> {
    let row = |main: i64| {
        let key = format!("{prefix}{}", main % 9);
        let numbers = Numbers { create_revision: 2, mod_revision: main, version: main, lease: 5 };
        let is_tombstone = main % 7 == 0;
        let stored = match is_tombstone {
            true => stored::encode_tombstone(key.as_bytes()),
            false => stored::encode(key.as_bytes(), b"value", numbers),
        };
        Row { key: RowKey::new(Revision::new(main, 0), is_tombstone), stored }
    };
    (2..=REVISION).map(row).collect()
}

fn receive(fs: &TestFs, rows: &[Row], free_memory_bytes: usize) {
    [SNAP, INDEX].iter().for_each(|path| fs.shared().create_dir_all(Path::new(path)).unwrap());
    let mut receiver = StateReceiver::create(
        fs.shared(),
        Path::new(SNAP),
        options().identity,
        &head(),
        Compression::default(),
    )
    .unwrap();
    receiver.set_free_memory(free_memory_bytes);
    let meta = MetaRecords { compact_scheduled: 9, compact_finished: 4, ..MetaRecords::default() };
    receiver.append(&StatePart { records: meta.to_rows(), rows: Vec::new() }).unwrap();
    for rows in rows.chunks(400) {
        receiver.append(&StatePart { records: Vec::new(), rows: rows.to_vec() }).unwrap();
    }
    receiver.finish().unwrap();
}

/// Installs the received store, and returns the index file that a start would use.
fn install_with_index(fs: &TestFs) -> Option<IndexFileReader> {
    assert!(install(&fs.shared(), Path::new(SNAP), 40, Path::new(PATH)).unwrap());
    let Opened { generation, revision, .. } = open(fs);
    adopt(&fs.shared(), (Path::new(SNAP), Path::new(INDEX)), revision, generation).unwrap();
    let expected = Expected { cluster_id: 7, generation, revision_max: revision };
    let loaded = load_newest(&fs.shared(), Path::new(INDEX), expected).unwrap();
    assert!(loaded.rejected.is_empty(), "{:?}", loaded.rejected);
    loaded.reader
}

#[test]
fn received_store_brings_the_index_of_its_rows() {
    let fs = TestFs::default();
    let rows = rows_of("a");
    receive(&fs, &rows, ENOUGH_BYTES);
    let reader = install_with_index(&fs).unwrap();
    assert_eq!((reader.head().flushed_revision, reader.head().compact_revision), (REVISION, 4));

    let [mut of_file, mut of_rows] = [(); 2].map(|()| KeySpace::restore(Limits::window(0)));
    let chunks = Vec::from_iter(reader.map(Result::unwrap));
    assert!(chunks.len() > 1, "the test must cross a chunk boundary");
    chunks.iter().for_each(|chunk| of_file.index_chunk(chunk).unwrap());
    rows.iter().for_each(|row| of_rows.row(row).unwrap());
    let expected: Vec<_> = of_rows.chunks(REVISION).collect();
    assert_eq!(of_file.chunks(REVISION).collect::<Vec<_>>(), expected);
}

#[test]
fn store_without_index_gets_no_earlier_one() {
    let corrupt = [rows_of("b")[..20].to_vec(), vec![row(30, 10)]].concat();
    for (rows, free_memory_bytes) in [(rows_of("b"), 10_000), (corrupt, ENOUGH_BYTES)] {
        let fs = TestFs::default();
        receive(&fs, &rows_of("a"), ENOUGH_BYTES);
        receive(&fs, &rows, free_memory_bytes);
        assert!(install_with_index(&fs).is_none());
        assert_eq!(open(&fs).rows, rows.len() as u64);
    }
}

#[test]
fn unneeded_state_leaves_no_index_file() {
    let fs = TestFs::default();
    receive(&fs, &rows_of("a"), ENOUGH_BYTES);
    assert_eq!(fs.shared().read_dir(Path::new(SNAP)).unwrap().len(), 2);
    remove_received(&fs.shared(), Path::new(SNAP)).unwrap();
    assert!(fs.shared().read_dir(Path::new(SNAP)).unwrap().is_empty());
}

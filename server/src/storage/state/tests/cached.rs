//! Reads that must not wait for the disk.

use super::*;

/// Returns a store that was just opened, and some of its rows: neighbours and scattered ones.
fn cold_store(fs: &TestFs) -> (StateStore, Vec<Revision>, Vec<Bytes>) {
    let rows: Vec<Row> =
        (2..2000).filter(|main| main % 7 != 0).map(|main| row(main, 900)).collect();
    let wanted = rows[..30].iter().chain(rows.iter().rev().step_by(200));
    let (revisions, stored) = wanted.map(|row| (row.key.revision(), row.stored.clone())).unzip();
    let mut store = open(fs).store;
    store.flush(FlushBatch { rows, revision: 1999, ..batch(1) }).unwrap();
    store.close().unwrap();
    // Without a cache, even the start of a transaction reads a page.
    let options = StoreOptions { cache_bytes: 0, ..options() };
    (StateStore::open(fs.shared(), Path::new(PATH), &options).unwrap().store, revisions, stored)
}

#[test]
fn store_survives_reads_that_give_up() {
    let fs = TestFs::recording("member");
    let (mut store, revisions, stored) = cold_store(&fs);
    let (reader, mut out, mut misses) = (store.reader(), vec![Bytes::new()], 0);
    let mut calls = fs.calls();
    // Each attempt gets one page further.
    while !reader.get_cached(&revisions, &mut out).unwrap() {
        assert_eq!(out.len(), 1, "a read that gave up returned rows");
        assert_eq!(fs.calls() - calls, misses, "a read waited for the disk");
        (calls, misses) = (fs.calls(), misses + 1);
        assert!(misses < 100);
        fs.cache_reads(misses);
    }
    assert!(misses > 15, "only {misses} pages were read");
    assert_eq!(out[1..], stored);

    let deletions = vec![RowKey::new(revisions[0], false)];
    store.flush(FlushBatch { deletions, ..batch(300) }).unwrap();
    let expected = store.revision();
    store.close().unwrap();
    let opened = open(&fs);
    assert_eq!((opened.revision, opened.repaired), (expected, false));
}

#[test]
fn reads_give_up_while_the_flusher_writes() {
    let fs = TestFs::recording("member");
    let (store, revisions, _) = cold_store(&fs);
    fs.cache_reads(u64::MAX);
    let writing = store.shared.writing.write();
    assert!(!store.reader().get_cached(&revisions, &mut Vec::new()).unwrap());
    drop(writing);
    assert!(store.reader().get_cached(&revisions, &mut Vec::new()).unwrap());
}

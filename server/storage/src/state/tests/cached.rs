//! Reads that must not wait for the disk.

use std::sync::mpsc;
use std::time::Duration;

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
fn cold_rows_fill_a_short_disk_queue() {
    let fs = TestFs::recording("member");
    let (store, ..) = cold_store(&fs);
    // A leaf has four rows.
    for (step, leaves) in [(1, 430), (9, 190)] {
        let rows = (2..2000).filter(|main| main % 7 != 0).step_by(step).map(|main| row(main, 900));
        let (revisions, stored): (Vec<_>, Vec<_>) =
            rows.map(|row| (row.key.revision(), row.stored)).unzip();
        fs.drop_cache();
        let mut out = vec![Bytes::new()];
        store.reader().get_many(&revisions, &mut out).unwrap();
        assert_eq!(out[1..], stored);
        assert!(fs.longest_read_queue() <= 32, "{}", fs.longest_read_queue());
        let waits = fs.drop_cache();
        assert!((1..leaves / 6).contains(&waits), "{waits} waits for {leaves} leaves");
    }
}

#[test]
fn cached_reads_go_on_during_every_sync() {
    let fs = TestFs::recording("member");
    let (mut store, revisions, stored) = cold_store(&fs);
    fs.cache_reads(u64::MAX);
    let (reader, (sender, reads)) = (store.reader(), mpsc::channel());
    fs.before_each_sync(move || {
        let (reader, revisions, (done, result)) =
            (reader.clone(), revisions.clone(), mpsc::channel());
        std::thread::spawn(move || {
            let mut out = Vec::new();
            done.send((reader.get_cached(&revisions, &mut out).unwrap(), out))
        });
        let _ = sender.send(result.recv_timeout(Duration::from_secs(60)));
    });
    let (file_bytes, rows) = (store.space().file_bytes, (2000..9000).map(|main| row(main, 900)));
    store.flush(FlushBatch { rows: rows.collect(), revision: 8999, ..batch(2) }).unwrap();
    assert!(store.space().file_bytes > file_bytes, "the file did not grow");
    let reads: Vec<_> = reads.try_iter().collect();
    assert!(reads.len() > 2, "only {} syncs", reads.len());
    assert!(reads.into_iter().all(|read| read == Ok((true, stored.clone()))));
}

#[test]
fn cached_reads_follow_flushes_and_rewrites() {
    let fs = TestFs::recording("member");
    let (mut store, revisions, _) = cold_store(&fs);
    fs.cache_reads(u64::MAX);
    let reader = store.reader();
    let read = |revision| {
        let mut out = Vec::new();
        reader.get_cached(&[revision], &mut out).map(|_| out)
    };
    let (new, deletions) = (row(2000, 10), vec![RowKey::new(revisions[0], false)]);
    let rows = vec![new.clone()];
    store.flush(FlushBatch { rows, deletions, revision: 2000, ..batch(2) }).unwrap();
    for _ in 0..2 {
        assert_eq!(read(new.key.revision()).unwrap(), std::slice::from_ref(&new.stored));
        assert!(matches!(read(revisions[0]), Err(RowsError::Missing(_))));
        Rewrite::begin(&mut store, 0).unwrap().finish(&mut store).unwrap();
    }
    store.close().unwrap();
    assert!(read(new.key.revision()).is_err());
}

#[test]
fn reads_skip_the_other_rows_of_transactions() {
    let fs = TestFs::recording("member");
    let options = StoreOptions { cache_bytes: 0, ..options() };
    let mut store = StateStore::open(fs.shared(), Path::new(PATH), &options).unwrap().store;
    let revisions = (2..22).flat_map(|main| (0..100).map(move |sub| Revision::new(main, sub)));
    let rows: Vec<Row> = revisions
        .map(|at| Row {
            key: RowKey::new(at, false),
            stored: format!("{:900}", format!("{at:?}")).into(),
        })
        .collect();
    store.flush(FlushBatch { rows: rows.clone(), revision: 21, ..batch(1) }).unwrap();
    // Some neighbours, and then the first row of each transaction.
    let wanted = rows[..10].iter().chain(rows[100..].iter().step_by(100));
    let (mut revisions, stored): (Vec<_>, Vec<_>) =
        wanted.map(|row| (row.key.revision(), row.stored.clone())).unzip();
    let (calls, mut out) = (fs.calls(), Vec::new());
    store.reader().get_many(&revisions, &mut out).unwrap();
    assert_eq!(out, stored);
    assert!(fs.calls() - calls < 100, "{} of 500 pages were read", fs.calls() - calls);

    let missing = Revision::new(21, 100);
    revisions.push(missing);
    let result = store.reader().get_many(&revisions, &mut out);
    assert!(matches!(result, Err(RowsError::Missing(revision)) if revision == missing));
}

#[test]
fn deletions_skip_the_other_rows_of_transactions() {
    let fs = TestFs::recording("member");
    let mut store = open(&fs).store;
    let revisions = (2..22).flat_map(|main| (0..500).map(move |sub| Revision::new(main, sub)));
    let row_at = |at| Row { key: RowKey::new(at, false), stored: vec![7; 900].into() };
    let rows = Vec::from_iter(revisions.map(row_at));
    let written = FlushBatch { rows: rows.clone(), revision: 21, ..batch(1) };
    // Some neighbours, the first row of each later transaction, and a row that is missing.
    let deleted = rows[..10].iter().chain(rows[500..].iter().step_by(500));
    let missing = RowKey::new(Revision::new(21, 500), false);
    let deletions = deleted.map(|row| row.key).chain([missing]).collect();
    let deleting = FlushBatch { rows: Vec::new(), deletions, revision: 21, ..batch(2) };
    let mut model = Model::default();
    model.flush(&written);
    model.flush(&deleting);

    store.flush(written).unwrap();
    let calls = fs.calls();
    store.flush(deleting).unwrap();
    assert!(fs.calls() - calls < 500, "{} calls for 2,500 pages", fs.calls() - calls);
    store.close().unwrap();
    assert!(Model::read(&open(&fs)) == model);
}

/// A shortened leaf stays in redb's cache, where the next flush finds it.
#[test]
fn large_rows_survive_reads_and_later_flushes() {
    let fs = TestFs::recording("member");
    let options = StoreOptions { cache_bytes: 16 << 20, ..options() };
    let reopen = || StateStore::open(fs.shared(), Path::new(PATH), &options).unwrap().store;
    let lengths = (4040..4100).chain(4550..4600).chain(8140..8200).chain([10, 9000, 70_000, 20]);
    let mains = (2..).filter(|main| main % 7 != 0);
    let rows = Vec::from_iter(mains.zip(lengths).map(|(main, length)| row(main, length)));
    let check = |store: &StateStore, expected: &[Row]| {
        let revisions = Vec::from_iter(expected.iter().map(|row| row.key.revision()));
        let mut stored = Vec::new();
        store.reader().get_many(&revisions, &mut stored).unwrap();
        assert!(stored.iter().eq(expected.iter().map(|row| &row.stored)));
    };
    let mut store = reopen();
    store.flush(FlushBatch { rows: rows.clone(), revision: 999, ..batch(1) }).unwrap();
    store.close().unwrap();

    let mut store = reopen();
    check(&store, &rows);
    let deletions = rows.iter().step_by(2).map(|row| row.key).collect();
    let new = vec![row(1000, 30)];
    store.flush(FlushBatch { rows: new.clone(), deletions, revision: 1000, ..batch(2) }).unwrap();
    store.close().unwrap();

    let kept = Vec::from_iter(rows.into_iter().skip(1).step_by(2).chain(new));
    check(&reopen(), &kept);
}

#[test]
fn cold_rows_are_read_in_parallel_before_their_deletion() {
    const ROWS: i64 = 512;
    let fs = TestFs::recording("member");
    // Each row has a leaf of its own.
    let rows: Vec<Row> = (2..ROWS + 2).map(|main| row(main, 3000)).collect();
    let deletions = rows.iter().map(|row| row.key).collect();
    let mut store = open(&fs).store;
    store.flush(FlushBatch { rows, revision: ROWS + 1, ..batch(1) }).unwrap();
    store.close().unwrap();

    let mut store = open(&fs).store;
    fs.drop_cache();
    store
        .flush(FlushBatch { rows: Vec::new(), deletions, revision: ROWS + 1, ..batch(2) })
        .unwrap();
    let waits = fs.drop_cache();
    assert!(waits < ROWS as u64 / 4, "{waits} waits for the disk");
    assert_eq!(store.space().live_bytes, 0);
}

//! The seal follows flushes, rewrites and older releases without a false alarm.

use super::*;

fn all_rows(store: &StateStore) -> Vec<Row> {
    let mut rows = Vec::new();
    store.reader().scan(Revision::default(), usize::MAX, &mut rows).unwrap();
    rows
}

#[test]
fn flush_without_seal_raises_no_alarm() {
    let same =
        FlushBatch { rows: Vec::new(), deletions: Vec::new(), tables: Vec::new(), ..batch(1) };
    let meta = TableRow { table: Table::Meta, key: "k".into(), value: Some("v".into()) };
    let changes = [
        batch(2),
        FlushBatch { deletions: vec![row(3, 0).key], ..same.clone() },
        FlushBatch { tables: vec![meta], ..same },
    ];
    for change in changes {
        let keeps_seal = change.rows.is_empty() && change.deletions.is_empty();
        let fs = TestFs::recording("member");
        let mut store = open(&fs).store;
        store.flush(batch(1)).unwrap();
        store.header.is_sealed = false;
        store.flush(change).unwrap();
        drop(store);

        let mut store = open(&fs).store;
        assert_eq!(store.can_check_after(store.revision()), keeps_seal);
        store.check_rows(0, sum_of(&all_rows(&store))).unwrap();
        store.flush(batch(3)).unwrap();
        drop(store);

        let mut store = open(&fs).store;
        assert!(store.check_rows(0, sum_of(&all_rows(&store)[1..])).is_err());
        assert_eq!(store.reader().is_confirmed(), keeps_seal);
        store.reader().confirm();
        store.flush(batch(4)).unwrap();
        drop(store);
        assert!(open(&fs).store.reader().is_confirmed());
    }
}

#[test]
fn scrub_ends_beside_flushes_and_rewrites() {
    let fs = TestFs::recording("member");
    let mut store = open(&fs).store;
    let mut rounds = 0;
    for number in 1..40 {
        let mut batch = batch(number);
        batch.rows.iter_mut().for_each(|row| row.stored = vec![1; 3000].into());
        store.flush(batch).unwrap();
        if number % 7 == 0 {
            rewrite(&mut store, 10).unwrap();
        }
        rounds += u32::from(store.scrub(Reading::Refreshed, &mut |_| false).unwrap());
    }
    assert!((3..20).contains(&rounds), "{rounds}");
}

#[test]
fn scrub_finds_wrong_row_count() {
    const COUNT: u64 = 333;
    let fs = TestFs::recording("member");
    let mut store = open(&fs).store;
    let rows = (2..).take(COUNT as usize).map(|main| row(main, 0)).collect();
    store.flush(FlushBatch { rows, revision: 1000, ..batch(1) }).unwrap();
    store.close().unwrap();
    let intact = fs.bytes(Path::new(PATH));
    let page_of = |at: usize| &intact[at / 4096 * 4096..][..4096];
    let is_count = |at: &usize| {
        intact[*at..].starts_with(&COUNT.to_le_bytes())
            && page_of(*at).windows(9).any(|name| name == b"revisions")
    };
    let positions = Vec::from_iter((0..intact.len()).filter(is_count));

    for claimed in [0, COUNT - 1, COUNT + 2, u64::MAX] {
        let mut file = intact.clone();
        positions.iter().for_each(|at| file[*at..][..8].copy_from_slice(&claimed.to_le_bytes()));
        fs.put(Path::new(PATH), &file);
        let error = open(&fs).store.scrub(Reading::Cached, &mut |_| true).unwrap_err();
        assert!(error.is_damage());
        assert!(error.to_string().contains(&format!("{claimed} rows, but has {COUNT}")), "{error}");
    }
}

#[test]
fn scrub_finds_lost_row_despite_right_count() {
    let fs = TestFs::recording("member");
    let mut store = open(&fs).store;
    store.flush(batch(1)).unwrap();
    let transaction =
        tables::begin(&store.shared.database().unwrap(), redb::Durability::Immediate).unwrap();
    tables::delete_rows(&transaction, &[row(3, 0).key], &mut Default::default()).unwrap();
    transaction.commit().unwrap();
    let error = store.scrub(Reading::Cached, &mut |_| true).unwrap_err();
    assert!(error.is_damage() && error.to_string().contains("rows are missing"), "{error}");
}

#[test]
fn scrub_finds_row_beyond_the_header() {
    let fs = TestFs::recording("member");
    let mut store = open(&fs).store;
    store.flush(batch(1)).unwrap();
    let transaction =
        tables::begin(&store.shared.database().unwrap(), redb::Durability::Immediate).unwrap();
    assert!(
        tables::append_rows(
            &transaction,
            &[row(99, 0)],
            &mut Default::default(),
            &mut Default::default()
        )
        .is_ok()
    );
    transaction.commit().unwrap();
    let error = store.scrub(Reading::Cached, &mut |_| true).unwrap_err();
    assert!(error.is_damage() && error.to_string().contains("has revision 99"), "{error}");
}

#[test]
fn salvage_loses_only_the_zeroed_leaves() {
    let fs = TestFs::recording("member");
    let mut store = open(&fs).store;
    let value = |number: i64| Bytes::from(format!("<row {number}>{:900}", ""));
    let key = |number| RowKey::new(Revision::new(2 + number / 6 * 1_000_000, number % 6), false);
    let rows = Vec::from_iter((0..40).map(|it| Row { key: key(it), stored: value(it) }));
    store.flush(FlushBatch { rows: rows.clone(), revision: 7_000_000, ..batch(1) }).unwrap();
    store.close().unwrap();
    let whole = fs.bytes(Path::new(PATH));
    let has = |page: &[u8], row: &Row| page.windows(8).any(|it| it == &row.stored[..8]);
    for hit in [[0, 0], [39, 39], [9, 13], [9, 17], [0, 39]] {
        let mut file = whole.clone();
        let mut expected = rows.clone();
        for page in file.chunks_mut(4096).filter(|page| hit.iter().any(|at| has(page, &rows[*at])))
        {
            expected.retain(|row| !has(page, row));
            page[..512].fill(0);
        }
        fs.put(Path::new(PATH), &file);
        let opened =
            StateStore::open_readable(&fs.shared(), Path::new(PATH), &options(), &mut Vec::new())
                .unwrap();
        let readable = ReadableRows::new(opened.store.reader(), opened.revision);
        let bounds = quorate_logic::mvcc::ScanBounds { rows_max: 7, bytes_max: usize::MAX };
        let mut found: Vec<Row> = Vec::new();
        let next =
            |found: &[Row]| found.last().map(|row| row.key.revision().next()).unwrap_or_default();
        while readable.scan_within(next(&found), bounds, &mut found).unwrap() {}
        assert!(found == expected, "{hit:?}: {} of {}", found.len(), expected.len());
        assert!(!readable.lost_pages().is_empty());
        drop(opened);
        assert!(fs.bytes(Path::new(PATH)) == file);
    }
}

/// A flush has copied the flipped name under a fresh checksum of redb.
#[test]
fn renamed_users_are_no_newer_table() {
    let fs = TestFs::recording("member");
    let mut store = open(&fs).store;
    let user = TableRow { table: Table::Auth, key: "k".into(), value: Some("v".into()) };
    store.flush(FlushBatch { tables: vec![user], ..batch(1) }).unwrap();
    let table = redb::TableDefinition::<&[u8], &[u8]>::new;
    let transaction = store.shared.database().unwrap().begin_write().unwrap();
    transaction.rename_table(table("auth"), table("au|h")).unwrap();
    transaction.commit().unwrap();
    assert!(store.scrub(Reading::Cached, &mut |_| true).unwrap_err().is_damage());
    store.close().unwrap();
    let opened = StateStore::open(fs.shared(), Path::new(PATH), &options());
    assert!(matches!(opened, Err(OpenError::Failed { fault: Fault::Damaged(_), .. })));
}

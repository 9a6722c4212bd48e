//! A corrupt key in a branch page misleads searches, but no walk.

use super::*;

const MAINS: std::ops::Range<i64> = 2..26;

fn lease(main: i64, value: Option<Bytes>) -> TableRow {
    TableRow { table: Table::Leases, key: main.to_be_bytes().to_vec().into(), value }
}

fn filling() -> FlushBatch {
    FlushBatch {
        rows: MAINS.map(|main| row(main, 700)).collect(),
        tables: MAINS.map(|main| lease(main, Some(vec![0; 700].into()))).collect(),
        revision: MAINS.end,
        ..batch(1)
    }
}

/// Returns filled stores, each with one separator below or above all keys, or with its end beyond the page.
///
/// The layout is from redb's design document.
fn corrupt_stores() -> Vec<TestFs> {
    let fs = TestFs::recording("member");
    let mut store = open(&fs).store;
    store.flush(filling()).unwrap();
    store.close().unwrap();
    let intact = fs.bytes(Path::new(PATH));

    let mut stores = Vec::new();
    for (number, page) in intact.chunks(4096).enumerate().filter(|(_, page)| page[..2] == [2, 0]) {
        let keys = usize::from(page[2]);
        let ends_at = 8 + 24 * (keys + 1);
        let mut start = ends_at + 4 * keys;
        let first_key = i64::from_be_bytes(*page[start..].first_chunk().unwrap());
        if !MAINS.contains(&first_key) {
            // This table belongs to redb.
            continue;
        }
        for (end, end_at) in page[ends_at..start].as_chunks().0.iter().zip((ends_at..).step_by(4)) {
            for (at, byte) in [(start + 7, 1), (start + 7, 99), (end_at + 2, 16)] {
                let mut file = intact.clone();
                file[number * 4096 + at] = byte;
                let fs = TestFs::recording("member");
                fs.put(Path::new(PATH), &file);
                stores.push(fs);
            }
            start = u32::from_le_bytes(*end) as usize;
        }
    }
    assert!(stores.len() >= 24, "each table has at least five leaves");
    stores
}

#[test]
fn scrub_finds_each_corrupt_separator() {
    for fs in corrupt_stores() {
        let scrubbed = open(&fs).store.scrub(Reading::Cached, &mut |_| true);
        assert!(scrubbed.unwrap_err().is_damage());
    }
}

#[test]
fn misled_deletion_never_reports_success() {
    // Deletions in a walk, and with one search each.
    for (first, step) in [(2, 1), (9, 1), (2, 4)] {
        let mains = (first..MAINS.end).step_by(step);
        let deletion = FlushBatch {
            rows: Vec::new(),
            deletions: mains.clone().map(|main| row(main, 0).key).collect(),
            tables: mains.map(|main| lease(main, None)).collect(),
            ..filling()
        };
        let mut expected = Model::default();
        expected.flush(&filling());
        expected.flush(&deletion);
        for fs in corrupt_stores() {
            let flushed = open(&fs).store.flush(deletion.clone());
            match flushed {
                Ok(_) => assert!(Model::read(&open(&fs)) == expected, "from {first} by {step}"),
                Err(FlushError::Failed { fault, .. }) => assert!(fault.is_damage(), "{fault}"),
                Err(other) => panic!("{other}"),
            }
        }
    }
}

#[test]
fn salvage_reads_all_rows_beside_corrupt_separators() {
    for fs in corrupt_stores() {
        let opened =
            StateStore::open_readable(&fs.shared(), Path::new(PATH), &options(), &mut Vec::new())
                .unwrap();
        let readable = ReadableRows::new(opened.store.reader(), opened.revision);
        for rows_max in [1, 3] {
            let bounds = quorate_logic::mvcc::ScanBounds { rows_max, bytes_max: usize::MAX };
            let mut found: Vec<Row> = Vec::new();
            let mut from = Revision::new(1, 0);
            while readable.scan_within(from, bounds, &mut found).unwrap() {
                from = found.last().unwrap().key.revision().next();
            }
            assert!(found == filling().rows, "{} rows", found.len());
        }
        assert_eq!(readable.lost_pages(), [""; 0]);
    }
}

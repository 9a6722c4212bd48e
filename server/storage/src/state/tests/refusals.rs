//! Damaged and foreign files are refused, and no changed value is returned.

use std::sync::mpsc;

use super::*;

#[test]
fn store_of_another_owner_or_version_is_refused() {
    let fs = TestFs::recording("member");
    let missing = StoreOptions { create: false, ..options() };
    let open_with = |options: &StoreOptions| {
        StateStore::open(fs.shared(), Path::new(PATH), options).map(|_| ()).unwrap_err()
    };
    assert!(matches!(open_with(&missing), OpenError::Missing { .. }));
    open(&fs).store.close().unwrap();
    let cluster = Identity { cluster_id: 8, incarnation: 9 };
    let error = open_with(&StoreOptions { identity: cluster, ..options() });
    assert_eq!(
        error.to_string(),
        "the state store member/state.redb has cluster ID 0000000000000007, but the data directory has \
         0000000000000008; put back the state store of this data directory"
    );
    let data_dir = Identity { cluster_id: 7, incarnation: 1 };
    let error = open_with(&StoreOptions { identity: data_dir, ..options() });
    assert!(matches!(error, OpenError::Foreign { what: "incarnation", .. }));

    let database = redb::Database::builder()
        .create_with_backend(redb::backends::InMemoryBackend::new())
        .unwrap();
    let write = database.begin_write().unwrap();
    let table: redb::TableDefinition<'_, &str, u64> = redb::TableDefinition::new("store");
    write.open_table(table).unwrap().insert("format", 1).unwrap();
    write.commit().unwrap();
    assert!(matches!(Header::read(&database), Err(Fault::Format(1))));
    let refusal =
        OpenError::Format { path: PATH.into(), found: 1, known: tables::COMPRESSED_FORMAT };
    assert_eq!(
        refusal.to_string(),
        "the state store member/state.redb has format 1, but this version only reads formats up to 3; start the \
         version that wrote it"
    );
}

#[test]
fn changed_header_is_refused() {
    let changes = [
        ("revision", 7_u64, "the header does not match its checksum"),
        ("applied_index", 7, "the header does not match its checksum"),
        ("checksum", 7, "the header does not match its checksum"),
        ("revision", u64::MAX, "the revision in the header is out of range"),
        ("revision", i64::MAX.cast_unsigned(), "the revision in the header is out of range"),
    ];
    for (name, number, reason) in changes {
        let database = redb::Database::builder()
            .create_with_backend(redb::backends::InMemoryBackend::new())
            .unwrap();
        let header = Header { revision: 5, applied_index: 5, ..Header::default() };
        tables::initialize(&database, &header).unwrap();
        assert_eq!(Header::read(&database).unwrap(), header);
        let write = database.begin_write().unwrap();
        let table: redb::TableDefinition<'_, &str, u64> = redb::TableDefinition::new("store");
        write.open_table(table).unwrap().insert(name, number).unwrap();
        write.commit().unwrap();
        let fault = Header::read(&database).unwrap_err().to_string();
        assert!(fault.contains(reason), "{name}: {fault}");
    }
}

#[test]
fn cycle_in_the_header_overflows_no_stack() {
    let fs = TestFs::recording("member");
    let uncached = StoreOptions { cache_bytes: 0, ..options() };
    let mut store = StateStore::open(fs.shared(), Path::new(PATH), &uncached).unwrap().store;
    let file = fs.shared().open(Path::new(PATH), crate::fs::OpenMode::Existing).unwrap();
    for offset in offsets(&fs.bytes(Path::new(PATH)), b"dense_file_bytes") {
        // A branch with the key "k", whose two children are this page. See redb's design document.
        let page = (offset / PAGE_BYTES) as u64;
        let child = (page - 1).to_le_bytes();
        let branch = [&[2, 0, 1, 0][..], &[0; 36], &child, &child, &[61, 0, 0, 0], b"k"].concat();
        file.write_at(page * PAGE_BYTES as u64, &branch).unwrap();
    }
    let error = store.flush(batch(1)).unwrap_err().to_string();
    assert!(error.contains("maximum depth"), "{error}");
}

/// Returns every offset of `needle` in `file`.
fn offsets(file: &[u8], needle: &[u8]) -> Vec<usize> {
    (0..file.len() - needle.len()).filter(|&at| file[at..].starts_with(needle)).collect()
}

#[test]
fn flipped_bit_in_a_row_fails_every_read() {
    let fs = TestFs::recording("member");
    let mut store = open(&fs).store;
    let value = |main: i64| Bytes::from(format!("<the value of {main:05}>"));
    let rows: Vec<Row> = (2..60)
        .map(|main| Row { key: RowKey::new(Revision::new(main, 0), false), stored: value(main) })
        .collect();
    let add = FlushBatch { rows: rows.clone(), revision: 59, ..batch(1) };
    store.flush(FlushBatch { deletions: Vec::new(), ..add }).unwrap();
    store.close().unwrap();
    let whole = fs.bytes(Path::new(PATH));
    for main in [2, 30, 59] {
        let stored = offsets(&whole, &value(main));
        assert!(!stored.is_empty());
        let key = RowKey::new(Revision::new(main, 0), false);
        // Flips each bit of the value and of the checksum after it.
        for bit in 0..8 * (value(main).len() + checksum::CHECKSUM_BYTES) {
            let mut file = whole.clone();
            stored.iter().for_each(|at| file[at + bit / 8] ^= 1 << (bit % 8));
            let fs = TestFs::recording("member");
            fs.put(Path::new(PATH), &file);
            let mut opened = open(&fs);
            let reader = opened.store.reader();
            let refused = |result: Result<(), RowsError>| {
                let error = result.expect_err("a flipped bit was served");
                assert!(matches!(error, RowsError::Corrupt(_)), "{error}");
                let text = error.to_string();
                let row = format!("row {key:?} does not match its checksum");
                assert!(text.contains(PATH) && text.contains(&row), "{text}");
            };
            refused(reader.get_many(&[key.revision()], &mut Vec::new()));
            refused(reader.scan(Revision::default(), 1000, &mut Vec::new()));
            let all: Vec<Revision> = rows.iter().map(|row| row.key.revision()).collect();
            refused(reader.get_many(&all, &mut Vec::new()));
            let error = rewrite(&mut opened.store, 1000).unwrap_err();
            let RewriteError::Store { fault, .. } = &error else { panic!("{error}") };
            assert!(fault.is_damage(), "the rewrite copied a damaged row: {error}");
        }
    }
}

#[test]
fn flipped_bit_in_a_table_refuses_the_store() {
    let fs = TestFs::recording("member");
    let mut store = open(&fs).store;
    let value = Bytes::from_static(b"<the configuration>");
    let record = TableRow {
        table: Table::Meta,
        key: Bytes::from_static(b"conf_state"),
        value: Some(value.clone()),
    };
    store.flush(FlushBatch { tables: vec![record], ..batch(1) }).unwrap();
    store.close().unwrap();
    let mut file = fs.bytes(Path::new(PATH));
    offsets(&file, &value).into_iter().for_each(|at| file[at + 3] ^= 4);
    fs.put(Path::new(PATH), &file);
    let opened = StateStore::open(fs.shared(), Path::new(PATH), &options());
    let Err(OpenError::Failed { fault, .. }) = opened else {
        panic!("the damaged store was opened")
    };
    let text = "record b\"conf_state\" of table meta does not match its checksum";
    assert!(fault.is_damage() && fault.to_string().contains(text), "{fault}");
}

#[test]
fn truncated_or_foreign_file_is_refused() {
    let fs = TestFs::recording("member");
    let mut store = open(&fs).store;
    for number in 1..=6 {
        store.flush(batch(number)).unwrap();
    }
    store.close().unwrap();
    let whole = fs.file(Path::new(PATH)).unwrap();
    let mut files = vec![Vec::new(), b"redb".to_vec(), vec![0; 8192], vec![0xff; 100_000]];
    files.extend([1, 100, 400, 4096, 8192, whole.len() / 2].map(|len| whole[..len].to_vec()));
    for file in files {
        let len = file.len();
        let fs = TestFs::recording("member");
        fs.put(Path::new(PATH), &file);
        let error = StateStore::open(fs.shared(), Path::new(PATH), &options())
            .map(|_| ())
            .expect_err(&format!("{len} bytes were taken for a store"));
        assert!(error.to_string().contains(PATH), "{error}");
    }
}

thread_local! {
    /// The channel for the result of this thread.
    static READER: std::cell::Cell<Option<mpsc::Sender<Option<Model>>>> =
        const { std::cell::Cell::new(None) };
}

/// Returns the result of `read` on a damaged file. `None` means that the process would end with an
/// error. This includes a panic of redb that cannot be caught.
fn read_damaged(
    file: &[u8],
    read: impl FnOnce(&TestFs) -> Option<Model> + Send + 'static,
) -> Option<Model> {
    static HOOK: std::sync::Once = std::sync::Once::new();
    HOOK.call_once(|| {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if panics::is_caught(panic) {
                return;
            }
            let (damaged, sender) = (panics::of_file(panic), READER.take());
            match (damaged, sender) {
                (Some(damaged), Some(sender)) if damaged.to_string().contains(PATH) => {
                    // The process would end here, so the thread must not unwind.
                    sender.send(None).unwrap();
                    loop {
                        std::thread::park();
                    }
                }
                _ => report(panic),
            }
        }));
    });
    let (sender, result) = mpsc::channel();
    let fs = TestFs::default();
    fs.put(Path::new(PATH), file);
    std::thread::spawn(move || {
        READER.set(Some(sender.clone()));
        sender.send(read(&fs)).unwrap();
    });
    result.recv().expect("the thread panicked outside of redb")
}

/// Returns the content that a start finds when it reads every row. Reading a row by its revision must also
/// return the written value, or fail.
fn read_all(fs: &TestFs, expected: &Model) -> Option<Model> {
    let mut opened = StateStore::open(fs.shared(), Path::new(PATH), &options()).ok()?;
    let mut rows = Vec::new();
    let reader = opened.store.reader();
    reader.scan(Revision::default(), usize::MAX, &mut rows).ok()?;
    check_count("rows", rows.len() as u64, opened.rows).ok()?;
    opened.store.check_rows(0, sum_of(&rows)).ok()?;
    let model = Model::read(&opened);
    for (key, stored) in &expected.rows {
        let revision = RowKey::decode(key).unwrap().revision();
        let mut read = Vec::new();
        if !key.ends_with(b"t") && reader.get_many(&[revision], &mut read).is_ok() {
            assert_eq!(read.first(), Some(stored));
        }
    }
    let _ = opened.store.flush(batch(12));
    Some(model)
}

/// Runs a test in a child process, and exits this process. If redb panics on a thread, the thread stays in the
/// panic hook forever, and the test runner would wait for it.
fn run_in_child_process(name: &str, test: impl FnOnce() + std::panic::UnwindSafe) {
    const IS_CHILD: &str = "QUORATE_TEST_IS_CHILD";
    if std::env::var_os(IS_CHILD).is_some() {
        std::process::exit(i32::from(std::panic::catch_unwind(test).is_err()));
    }
    let path = format!("{}::{name}", module_path!().split_once("::").unwrap().1);
    let child = std::process::Command::new(std::env::current_exe().unwrap())
        .args([&path, "--exact", "--nocapture"])
        .env(IS_CHILD, "1")
        .output()
        .unwrap();
    let output =
        [child.stdout, child.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
    assert!(output[0].contains("running 1 test"), "no test {path}: {output:?}");
    assert!(child.status.success(), "{}{}", output[0], output[1]);
}

/// Returns the content of the copy that a rewrite makes.
fn rewrite_all(fs: &TestFs) -> Option<Model> {
    let mut store = StateStore::open(fs.shared(), Path::new(PATH), &options()).ok()?.store;
    rewrite(&mut store, 1000).ok()?;
    store.close().ok()?;
    Some(Model::read(&StateStore::open(fs.shared(), Path::new(PATH), &options()).ok()?))
}

const PAGE_BYTES: usize = 4096;

/// Returns the file after each batch and after closing it, and the expected content at the end.
fn history(batches: u64) -> (Vec<Vec<u8>>, Model) {
    let fs = TestFs::recording("member");
    let mut store = open(&fs).store;
    let mut model = Model { revision: 1, ..Model::default() };
    let mut files = Vec::new();
    for number in 1..=batches {
        store.flush(batch(number)).unwrap();
        model.flush(&batch(number));
        files.push(fs.bytes(Path::new(PATH)));
    }
    store.close().unwrap();
    files.push(fs.bytes(Path::new(PATH)));
    (files, model)
}

#[test]
fn lost_or_old_page_is_detected_or_unused() {
    let name = "lost_or_old_page_is_detected_or_unused";
    run_in_child_process(name, check_lost_and_old_pages);
}

fn check_lost_and_old_pages() {
    let (files, expected) = history(11);
    let whole = files.last().unwrap();
    let mut ends = 0;
    for page in 1..whole.len() / PAGE_BYTES {
        let place = page * PAGE_BYTES..(page + 1) * PAGE_BYTES;
        let mut contents = vec![vec![0; PAGE_BYTES], vec![0xff; PAGE_BYTES]];
        contents.extend(files.iter().filter_map(|file| Some(file.get(place.clone())?.to_vec())));
        contents.sort();
        contents.dedup();
        for content in &contents {
            let mut file = whole.clone();
            file[place.clone()].copy_from_slice(content);
            let model = expected.clone();
            let results = [
                read_damaged(&file, move |fs| read_all(fs, &model)),
                read_damaged(&file, rewrite_all),
            ];
            for result in results {
                match result {
                    Some(model) => assert_eq!(model, expected),
                    None => ends += 1,
                }
            }
        }
    }
    assert!(ends >= 80, "only {ends} of the pages held anything");
}

#[test]
fn flipped_page_bit_is_detected_or_harmless() {
    let name = "flipped_page_bit_is_detected_or_harmless";
    run_in_child_process(name, check_flipped_bits);
}

fn check_flipped_bits() {
    let (files, expected) = history(11);
    let whole = files.last().unwrap();
    let mut ends = 0;
    for page in 1..whole.len() / PAGE_BYTES {
        let place = page * PAGE_BYTES;
        let used = whole[place..place + PAGE_BYTES].iter().rposition(|byte| *byte != 0);
        let Some(used) = used.filter(|_| [1, 2].contains(&whole[place])) else { continue };
        // Flips all bits at the beginning of the page, where the offsets are, and one bit in some later bytes.
        for byte in 0..=used {
            let bits = match byte {
                0..16 => 0..8,
                _ if byte % 29 == 0 => byte % 8..byte % 8 + 1,
                _ => continue,
            };
            for bit in bits {
                let mut file = whole.clone();
                file[place + byte] ^= 1 << bit;
                let model = expected.clone();
                match read_damaged(&file, move |fs| read_all(fs, &model)) {
                    Some(model) => assert_eq!(model, expected, "page {page} byte {byte} bit {bit}"),
                    None => ends += 1,
                }
            }
        }
    }
    assert!(ends >= 1000, "only {ends} of the bits mattered");
}

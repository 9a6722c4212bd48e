//! Index files that are complete, damaged, of another store, or newer than their store.

use std::path::Path;

use super::*;
use crate::testing::{Failure, Survivors, TestFs};

const FOLDER: &str = "index";
const EXPECTED: Expected = Expected { cluster_id: 5, generation: 3, revision_max: 100 };

fn head(flushed_revision: i64) -> IndexFileHead {
    IndexFileHead { flushed_revision, compact_revision: -1, generation: 3, cluster_id: 5 }
}

fn content(revision: i64) -> Vec<Vec<u8>> {
    let size = usize::try_from(revision).unwrap();
    vec![vec![1; 10 + size], vec![2; 700], vec![3]]
}

fn write(fs: &TestFs, head: IndexFileHead) -> Result<IndexFileReport, IndexFileError> {
    let mut writer = IndexFileWriter::begin(fs.shared(), Path::new(FOLDER), head)?;
    for chunk in content(head.flushed_revision) {
        writer.chunk(&chunk)?;
    }
    writer.finish()
}

/// Returns the revision of the loaded file, and why other files were rejected.
fn load(fs: &TestFs, wanted: Expected) -> (Option<i64>, Vec<String>) {
    let loaded = load_newest(&fs.shared(), Path::new(FOLDER), wanted).unwrap();
    let reasons = loaded.rejected.iter().map(|rejected| rejected.reason.to_string()).collect();
    let revision = loaded.reader.map(|reader| {
        let revision = reader.head().flushed_revision;
        let chunks: Vec<Vec<u8>> = reader.map(|chunk| chunk.unwrap().to_vec()).collect();
        assert_eq!(chunks, content(revision));
        revision
    });
    (revision, reasons)
}

fn names(fs: &TestFs) -> Vec<String> {
    let names = fs.shared().read_dir(Path::new(FOLDER)).unwrap();
    names.iter().map(|name| name.to_str().unwrap().to_owned()).collect()
}

#[test]
fn newest_usable_file_is_loaded() {
    let fs = TestFs::recording("index");
    assert_eq!(load(&fs, EXPECTED), (None, vec![]));
    for revision in [10, 20, 30] {
        write(&fs, head(revision)).unwrap();
    }
    assert_eq!(
        names(&fs),
        ["0000000000000014-0000000000000003.idx", "000000000000001e-0000000000000003.idx"],
        "two files are kept"
    );
    assert_eq!(load(&fs, EXPECTED), (Some(30), vec![]));
    let older_store = Expected { revision_max: 29, ..EXPECTED };
    let ahead = "revision 30 is newer than the state store, which is at 29".to_owned();
    assert_eq!(load(&fs, older_store), (Some(20), vec![ahead]));
    assert_eq!(load(&fs, EXPECTED), (Some(20), vec![]), "the file of revision 30 was not removed");
}

#[test]
fn file_of_another_store_is_rejected() {
    let foreign = "the file belongs to another state store".to_owned();
    for other in [
        IndexFileHead { generation: 2, ..head(10) },
        IndexFileHead { generation: 4, ..head(10) },
        IndexFileHead { cluster_id: 6, ..head(10) },
    ] {
        let fs = TestFs::recording("index");
        let written = write(&fs, other).unwrap();
        assert_eq!(load(&fs, EXPECTED), (None, vec![foreign.clone()]));
        assert_eq!(fs.file(&written.path), None);
    }
    let fs = TestFs::recording("index");
    let written = write(&fs, head(10)).unwrap();
    let renamed = Path::new(FOLDER).join(name(11, 3));
    fs.put(&renamed, &fs.bytes(&written.path));
    assert_eq!(load(&fs, EXPECTED), (Some(10), vec![foreign]));
}

#[test]
fn older_file_replaces_a_damaged_one() {
    let fs = TestFs::recording("index");
    let old = write(&fs, head(10)).unwrap();
    let new = write(&fs, head(20)).unwrap();
    let (old_bytes, new_bytes) = (fs.file(&old.path).unwrap(), fs.file(&new.path).unwrap());
    assert_eq!(new_bytes.len() as u64, new.bytes);
    let cuts = (0..new_bytes.len()).map(|len| new_bytes[..len].to_vec());
    let flips = (0..new_bytes.len()).map(|at| {
        let mut bytes = new_bytes.clone();
        bytes[at] ^= 1 << (at % 8);
        bytes
    });
    let longer = [&[1][..], &[0; 8], &[0; 5000]].map(|tail| [&new_bytes, tail].concat());
    for (case, bytes) in cuts.chain(flips).chain(longer).enumerate() {
        let fs = TestFs::recording("index");
        fs.put(&old.path, &old_bytes);
        fs.put(&new.path, &bytes);
        let (revision, reasons) = load(&fs, EXPECTED);
        assert_eq!((revision, reasons.len()), (Some(10), 1), "case {case}: {reasons:?}");
    }
}

#[test]
fn impossible_chunk_length_is_rejected() {
    let fs = TestFs::recording("index");
    let written = write(&fs, head(10)).unwrap();
    let mut bytes = fs.file(&written.path).unwrap();
    bytes[HEADER_BYTES..HEADER_BYTES + 4].copy_from_slice(&u32::MAX.to_le_bytes());
    fs.put(&written.path, &bytes);
    let torn = format!("the file is shorter or longer than it should be, near byte {HEADER_BYTES}");
    assert_eq!(load(&fs, EXPECTED), (None, vec![torn]));
}

#[test]
fn unknown_files_stay_and_incomplete_ones_go() {
    let fs = TestFs::recording("index");
    let foreign = ["index/readme", "index/1e-3.idx", "index/000000000000001E-0000000000000003.idx"];
    for path in foreign {
        fs.put(Path::new(path), b"x");
    }
    fs.put(Path::new("index/000000000000001e-0000000000000003.idx.part"), b"");
    write(&fs, head(10)).unwrap();
    assert_eq!(load(&fs, EXPECTED), (Some(10), vec![]));
    assert_eq!(names(&fs).len(), foreign.len() + 1);
}

#[test]
fn dropped_writer_removes_its_file() {
    let fs = TestFs::recording("index");
    let mut writer = IndexFileWriter::begin(fs.shared(), Path::new(FOLDER), head(10)).unwrap();
    writer.chunk(b"x").unwrap();
    drop(writer);
    assert!(names(&fs).is_empty());
}

#[test]
fn finished_file_survives_a_crash() {
    type Choice = fn(u64) -> Survivors;
    let choices: [Choice; 3] =
        [|_| Survivors::None, |_| Survivors::All, |cut| Survivors::Some(cut * 977 + 1)];
    for survivors in choices {
        let fs = TestFs::recording("index");
        for revision in [10, 20, 30, 40] {
            write(&fs, head(revision)).unwrap();
            fs.acknowledge(revision.unsigned_abs());
        }
        fs.crash_before_each_change(survivors, |cut, acknowledged, left| {
            let (revision, reasons) = load(left, EXPECTED);
            let revision = revision.unwrap_or(0).unsigned_abs();
            assert!(revision >= acknowledged, "cut {cut}: {revision} after {acknowledged}");
            assert!(reasons.is_empty(), "cut {cut}: {reasons:?}");
        });
    }
}

#[test]
fn older_file_survives_a_failed_write() {
    let count = TestFs::recording("index");
    write(&count, head(10)).unwrap();
    let before = count.calls();
    write(&count, head(20)).unwrap();
    for call in before..count.calls() {
        for kind in [io::ErrorKind::Other, io::ErrorKind::StorageFull] {
            let fs = TestFs::recording("index");
            write(&fs, head(10)).unwrap();
            fs.fail(Failure { call, kind, lasts: false });
            let result = write(&fs, head(20));
            fs.heal();
            assert_eq!(result.as_ref().err().map(|error| error.source.kind()), Some(kind));
            assert!(load(&fs, EXPECTED).0.is_some_and(|revision| revision >= 10));
            assert!(names(&fs).iter().all(|name| !name.ends_with(".part")), "call {call}");
        }
    }
}

/// Once, a compaction relied on an index file whose name was only in the page cache. After a power cut, no
/// index file covered the compaction.
#[test]
fn loading_syncs_the_name_of_the_file() {
    let fs = TestFs::recording("index");
    write(&fs, head(10)).unwrap();
    let names_changed = fs.calls();
    write(&fs, head(20)).unwrap();
    let last = (names_changed..fs.calls()).find(|&call| {
        let fs = TestFs::recording("index");
        write(&fs, head(10)).unwrap();
        fs.fail(Failure { call, kind: io::ErrorKind::Other, lasts: false });
        let failed = write(&fs, head(20)).is_err_and(|error| error.action == "sync");
        fs.heal();
        let is_named = names(&fs).iter().filter(|name| name.ends_with(SUFFIX)).count() == 2;
        if failed && is_named {
            assert_eq!(load(&fs, EXPECTED), (Some(20), vec![]));
            assert_eq!(load(&fs.after_crash(|_| 0), EXPECTED), (Some(20), vec![]));
        }
        failed && is_named
    });
    assert!(last.is_some(), "no call failed between the name and its sync");
}

#[test]
fn only_formats_1_and_2_are_read() {
    let unknown = "this version cannot read the format of the file".to_owned();
    for (format, expected) in [
        (0, (None, vec![unknown.clone()])),
        (1, (Some(10), vec![])),
        (2, (Some(10), vec![])),
        (3, (None, vec![unknown.clone()])),
    ] {
        let fs = TestFs::recording("index");
        let written = write(&fs, head(10)).unwrap();
        let mut bytes = fs.file(&written.path).unwrap();
        bytes[4..8].copy_from_slice(&u32::to_le_bytes(format));
        let checksum = crc32c::crc32c(&bytes[..40]);
        bytes[40..44].copy_from_slice(&checksum.to_le_bytes());
        let footer = bytes.len() - FOOTER_BYTES;
        let total = crc32c::crc32c(&bytes[..footer]);
        bytes[footer..].copy_from_slice(&encode_footer(3, total));
        fs.put(&written.path, &bytes);
        assert_eq!(load(&fs, EXPECTED), expected, "format {format}");
    }
}

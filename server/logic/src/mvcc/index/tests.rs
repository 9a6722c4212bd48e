//! The index: the tree as an ordered map, steps of bounded size, and damaged index files.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

const NOW: Revision = Revision::end_of(i64::MAX);
const ALL: ChunkBounds =
    ChunkBounds { keys_max: usize::MAX, rows_max: usize::MAX, bytes_max: usize::MAX };

fn version(main: i64, create_revision: i64, version: i64) -> Version {
    let revision = Revision::new(main, 0);
    Version { revision, create_revision, version, lease: 0, stored_bytes: 10 }
}

fn index_of<K: AsRef<[u8]>>(keys: impl IntoIterator<Item = K>) -> Index {
    let mut index = Index::new();
    for (key, main) in keys.into_iter().zip(2..) {
        index.put(key.as_ref(), version(main, main, 1));
    }
    index
}

/// Encodes the index, and decodes each chunk into another one.
fn copy(index: &Index, bounds: ChunkBounds, upto: Revision) -> (Index, Vec<Vec<u8>>) {
    let (mut copy, mut position, mut chunks) = (Index::new(), None, Vec::new());
    loop {
        let mut chunk = Vec::new();
        position = index.encode_chunk(position.as_ref(), bounds, 1..=upto.main, &mut chunk);
        copy.decode_chunk(&chunk).unwrap();
        chunks.push(chunk);
        if position.is_none() {
            copy.check();
            return (copy, chunks);
        }
    }
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        prop::collection::vec(prop::sample::select(&b"ab\0\xff"[..]), 0..4),
        (0..300u16).prop_map(|number| format!("/registry/{number:03}").into_bytes()),
    ]
}

proptest! {
    #[test]
    fn tree_behaves_like_ordered_set(
        steps in prop::collection::vec((0..8u8, prop::collection::btree_set(key(), 1..40)), 1..60),
        bounds in prop::collection::vec((key(), key()), 10),
        keys_max in 1..30usize,
    ) {
        let (mut index, mut live) = (Index::new(), BTreeSet::new());
        for ((kind, keys), main) in steps.into_iter().zip(2..) {
            for (key, sub) in keys.into_iter().zip(0..) {
                let revision = Revision::new(main, sub);
                // A write finds the path of its own key, that of another key, or none.
                if let Some(sought) = [&key, &bounds[0].0].get(sub as usize % 3).copied() {
                    prop_assert_eq!(index.seek_latest(sought).is_some(), live.contains(sought));
                }
                if kind < 5 {
                    index.put(&key, Version { revision, ..version(main, main, 1) });
                    live.insert(key);
                } else {
                    prop_assert_eq!(index.tombstone(&key, revision, 5), live.remove(&key));
                }
            }
            if kind == 7 {
                let mut from = None;
                loop {
                    from = index.compact(from.as_deref(), keys_max, main + 1, &mut Vec::new());
                    prop_assert_eq!(index.seek_latest(&bounds[0].0), index.latest(&bounds[0].0));
                    if from.is_none() {
                        break;
                    }
                }
                prop_assert_eq!(index.check(), live.len());
            }
            index.check();
        }
        let ranges = bounds.into_iter().map(|(start, end)| KeyRange::from_wire(start.into(), end.into()));
        for range in ranges.chain([KeyRange::all()]) {
            let expected: Vec<_> = live.iter().filter(|key| range.contains(key)).collect();
            prop_assert_eq!(index.count(&range), expected.len() as u64);
            let (mut found, mut after) = (Vec::new(), None);
            loop {
                let visit = &mut |key: &[u8], _: &Version| {
                    found.push(key.to_vec());
                    found.len() % 5 != 0
                };
                after = index.walk(&range, after.as_deref(), NOW, keys_max, visit);
                if after.is_none() {
                    break;
                }
            }
            prop_assert!(found.iter().eq(expected));
        }
    }
}

#[test]
fn seek_forgets_its_path_when_the_tree_changes() {
    let keys = || (0..100_u8).map(|number| [2 * number]);
    for sought in (0..200_u8).map(|number| [number]) {
        let assert_found = |index: &mut Index, is_live: bool| {
            assert_eq!(index.latest(&sought).is_some(), is_live);
            assert_eq!(index.seek_latest(&sought), index.latest(&sought), "{sought:?}");
        };
        let (_, chunks) = copy(&index_of(keys()), ALL, NOW);
        let mut index = Index::new();
        assert_found(&mut index, false);
        for chunk in &chunks {
            index.decode_chunk(chunk).unwrap();
        }
        assert_found(&mut index, sought[0].is_multiple_of(2));

        index.put(&sought, version(200, 200, 1));
        assert_found(&mut index, true);

        for (key, sub) in keys().filter(|key| *key < sought).zip(0..) {
            assert!(index.tombstone(&key, Revision::new(201, sub), 5));
        }
        assert_found(&mut index, true);
        assert_eq!(index.compact(None, usize::MAX, 202, &mut Vec::new()), None);
        assert_found(&mut index, true);
        index.check();
    }
}

#[test]
fn compaction_keeps_the_same_rows_as_etcd() {
    let mut index = Index::new();
    index.put(b"a", version(2, 2, 1));
    index.put(b"a", version(3, 2, 2));
    assert!(index.tombstone(b"a", Revision::new(4, 0), 3));
    index.put(b"a", version(5, 5, 1));
    assert!(index.tombstone(b"a", Revision::new(6, 0), 3));
    // Compaction, removed rows, visible version.
    let transcript: [(i64, &[&str], Option<i64>); 6] = [
        (1, &[], None),
        (3, &["2.0"], Some(3)),
        (4, &["3.0"], None),
        (5, &["4.0t"], Some(5)),
        (6, &["5.0"], None),
        (7, &["6.0t"], None),
    ];
    for (upto, expected, visible) in transcript {
        let mut removed = Vec::new();
        assert_eq!(index.compact(None, 10, upto, &mut removed), None);
        let removed: Vec<String> = removed.iter().map(|row| format!("{:?}", row.0)).collect();
        assert_eq!(removed, expected, "compaction at {upto}");
        let at = index.at(b"a", Revision::end_of(upto)).map(|version| version.revision.main);
        assert_eq!(at, visible, "visible at {upto}");
    }
    assert_eq!(index.rows_bytes(), 0);
}

#[test]
fn walk_returns_last_key_if_there_are_more() {
    let index = index_of(["a", "b", "c", "d"]);
    let all = KeyRange::all();
    let before_c = KeyRange { start: "a".into(), end: RangeEnd::Before("c".into()) };
    let single = KeyRange::single("b".into());
    let cases = [
        (&all, None, 4, None),
        (&all, None, 3, Some("c")),
        (&all, Some("c"), 1, None),
        (&all, Some("d"), 1, None),
        (&before_c, None, 2, None),
        (&before_c, None, 1, Some("a")),
        (&before_c, Some("\0"), 1, Some("a")),
        (&single, None, 1, None),
        (&single, Some("b"), 1, None),
    ];
    for (range, after, keys_max, expected) in cases {
        let after = after.map(str::as_bytes);
        let last = index.walk(range, after, NOW, keys_max, &mut |_, _| true);
        assert_eq!(last.as_deref(), expected.map(str::as_bytes), "{range:?} after {after:?}");
    }
    let stopped = index.walk(&single, None, NOW, 9, &mut |_, _| false);
    assert_eq!(stopped.as_deref(), Some(&b"b"[..]), "`visit` ended the walk");
}

/// One key may have millions of rows. No step may hold the lock for all of them.
#[test]
fn key_with_many_rows_takes_many_steps() {
    let mut index = index_of(["a", "b"]);
    for main in 10..1_000 {
        index.put(b"hot", version(main, 10, main - 9));
    }
    index.put(b"zero", version(1_000, 1_000, 1));
    for rows_max in [1, 7, 300] {
        let bounds = ChunkBounds { keys_max: 100, rows_max, bytes_max: 500 };
        let (copy, chunks) = copy(&index, bounds, Revision::end_of(800));
        assert!(chunks.len() > 790 / rows_max, "{} chunks", chunks.len());
        assert!(chunks.iter().all(|chunk| chunk.len() < 500 + 12 * rows_max));
        for at in (1..=800).map(Revision::end_of) {
            assert_eq!(copy.at(b"hot", at), index.at(b"hot", at));
        }
    }
    assert!(index.tombstone(b"hot", Revision::new(1_001, 0), 3));
    let (mut next, mut removed) = (None::<Bytes>, Vec::new());
    for steps in 1.. {
        let before = removed.len();
        next = index.compact(next.as_deref(), 20, 1_002, &mut removed);
        assert!(removed.len() <= before + 20);
        assert_eq!(index.at(b"hot", Revision::end_of(1_002)), None);
        if next.is_none() {
            assert!(steps >= 991 / 20, "{steps} steps");
            break;
        }
    }
    assert!(removed.len() == 991 && removed.is_sorted(), "the tombstone is removed last");
}

#[test]
fn compaction_skips_unchanged_keys() {
    let mut index = index_of((0..5000).map(|key| format!("{key:04}")));
    let mut removed = Vec::new();
    index.compact(None, usize::MAX, 6000, &mut removed);
    index.put(b"0700", version(6001, 702, 2));
    assert!(index.tombstone(b"4000", Revision::new(6002, 0), 3));
    for (upto, expected) in [(6002, "[702.0, 4002.0]"), (6003, "[6002.0t]")] {
        assert_eq!(index.compact(None, 20, upto, &mut removed), None, "one step is enough");
        assert_eq!(format!("{:?}", Vec::from_iter(removed.drain(..).map(|row| row.0))), expected);
    }
}

#[test]
fn long_keys_end_a_chunk_early() {
    let long_key = |at: u8| [&[b'x'; 5000][..], &[at]].concat();
    let index = index_of((0..40).map(long_key));
    let (copy, chunks) = copy(&index, ChunkBounds { bytes_max: 20_000, ..ALL }, NOW);
    // A key shares only 255 bytes with the key before.
    assert!(chunks.len() > 8 && chunks.iter().all(|chunk| chunk.len() < 25_000));
    assert!((0..40).all(|at| copy.latest(&long_key(at)) == index.latest(&long_key(at))));
}

#[test]
fn ascending_keys_fill_leaves() {
    let keys = 10_000;
    let fill = |order: &dyn Fn(u64) -> u64| {
        index_of((0..keys).map(|at| format!("/registry/pods/{:08}", order(at)))).tree.fill()
    };
    assert!(fill(&|at| at) > 0.99, "one prefix");
    assert!(fill(&|at| at % 10 * 1_000_000 + at / 10) > 0.95, "ten prefixes in turn");
    assert!(fill(&|at| if at == 0 { 9_000_000 } else { at }) > 0.95, "before another key");
    // 48271 is coprime to the number of keys.
    assert!(fill(&|at| at * 48_271 % keys) > 0.6, "scattered");
}

#[test]
fn impossible_rows_are_refused() {
    let mut index = index_of(["a"]);
    let (order, range) = (Err(IndexChunkError::Order), Err(IndexChunkError::OutOfRange));
    assert_eq!(index.restore_put(b"a", version(2, 2, 1)), order);
    assert_eq!(index.restore_tombstone(b"a", Revision::new(2, 0), 1), order);
    assert_eq!(index.restore_put(b"b", version(5, 6, 1)), range);
    assert_eq!(index.restore_put(b"b", version(5, 5, 0)), range);
    assert_eq!(index.restore_put(b"b", version(-1, -1, 1)), range);
    assert_eq!(index.restore_tombstone(b"b", Revision::end_of(9), 1), range);
    // The rows before these may be compacted.
    assert_eq!(index.restore_put(b"b", version(9, 3, 7)), Ok(()));
    assert_eq!(index.restore_tombstone(b"c", Revision::new(9, 1), 1), Ok(()));
    assert_eq!((index.check(), index.live()), (3, 2));
}

#[test]
fn impossible_chunks_are_refused() {
    use IndexChunkError::{Order, OutOfRange, Truncated};
    // Key "a" with one put at 2.0: nothing shared, 1 byte; 1 row; main, sub, 2 * stored bytes, main - create
    // revision, version, lease.
    let good: &[u8] = &[0, 1, b'a', 1, 2, 0, 20, 0, 1, 0];
    let with = |at: usize, byte: u8| {
        let mut bytes = good.to_vec();
        bytes[at] = byte;
        bytes
    };
    let cases = [
        ("shares more than the key before has", with(0, 1), Err(OutOfRange)),
        ("key longer than the rest", with(1, 9), Err(Truncated)),
        ("no rows", with(3, 0), Err(OutOfRange)),
        ("more rows than bytes", with(3, 2), Err(Truncated)),
        ("main 0", with(4, 0), Err(OutOfRange)),
        ("created before main 1", with(7, 2), Err(OutOfRange)),
        ("version 0", with(8, 0), Err(OutOfRange)),
        ("number without an end", with(9, 0x80), Err(Truncated)),
        ("number over 64 bits", [&good[..9], &[0xff; 9], &[2]].concat(), Err(OutOfRange)),
        ("lease -1", [&good[..9], &[0xff; 9], &[1]].concat(), Ok(())),
        ("same key twice", [good, good].concat(), Err(Order)),
        ("second key continues", [good, &good[..4], &[3], &good[5..]].concat(), Err(Order)),
        ("same row twice", [&good[..3], &[2], &good[4..], &[0, 0, 3]].concat(), Err(Order)),
        ("tombstone after the put", [&good[..3], &[2], &good[4..], &[0, 1, 3]].concat(), Ok(())),
        ("good", good.to_vec(), Ok(())),
    ];
    for (name, bytes, expected) in cases {
        assert_eq!(Index::new().decode_chunk(&bytes), expected, "{name}");
    }
    let (mut index, chunks) = copy(&index_of(["a", "b"]), ChunkBounds { keys_max: 1, ..ALL }, NOW);
    assert_eq!(index.decode_chunk(&chunks[0]), Err(Order), "chunks come in their order");
}

proptest! {
    #[test]
    fn damaged_chunks_never_panic(
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6),
        length in any::<prop::sample::Index>(),
        noise in prop::collection::vec(any::<u8>(), 0..200),
    ) {
        let mut index = index_of(["a", "ab", "abc", "b", "ba", "c", "d", "e", "f", "g"]);
        index.put(b"ab", version(50, 3, 2));
        index.tombstone(b"ab", Revision::new(51, 3), 4);
        let mut chunk = Vec::new();
        index.encode_chunk(None, ALL, 1..=NOW.main, &mut chunk);
        for (at, byte) in changes {
            let at = at.index(chunk.len());
            chunk[at] = byte;
        }
        let truncated = chunk[..length.index(chunk.len())].to_vec();
        for input in [chunk, truncated, noise] {
            let mut restored = Index::new();
            let _ = restored.decode_chunk(&input);
            restored.check();
            // The index can encode and decode everything that it accepted.
            let bounds = ChunkBounds { keys_max: 3, rows_max: 3, bytes_max: 100 };
            let sums = |index: &Index| [index.rows_bytes(), index.live_bytes(), index.tombstone_bytes()];
            prop_assert_eq!(sums(&copy(&restored, bounds, NOW).0), sums(&restored));
        }
    }
}

//! Reads for lagging members return exactly the committed entries, or nothing.

use super::*;

/// Reads all batches after `after` with one cursor. Reads each batch twice, as after a lost message.
fn read_all(wal: &Wal, mut after: u64, (index, term): (u64, u64)) -> Option<(u64, Vec<Entry>)> {
    let (mut cursor, mut first_term, mut all) = (None, None, Vec::new());
    while after < index {
        let excerpt = wal.excerpt(after, Position { index, term }, 0)?;
        assert_eq!(cursor.as_ref().is_some_and(|it| excerpt.continues(it)), !all.is_empty());
        let batch = excerpt.read(&mut cursor).unwrap()?;
        assert_eq!(excerpt.read(&mut cursor).unwrap().as_ref(), Some(&batch));
        assert!(batch.entries.len() <= 3, "a batch has a quarter of a segment");
        first_term.get_or_insert(batch.previous_term);
        after += batch.entries.len() as u64;
        all.extend(batch.entries);
    }
    Some((first_term?, all))
}

#[test]
fn overwritten_and_uncommitted_entries_are_never_read() {
    let fs = TestFs::default();
    let mut wal = create(&fs, SMALL);
    // Each leader replaces entries of earlier segments.
    for (indexes, term) in [(1..=40, 1), (8..=50, 2), (20..=22, 3), (21..=70, 4)] {
        wal.append(&entries(indexes, term), None).unwrap();
    }
    let log = [entries(1..=7, 1), entries(8..=19, 2), entries(20..=20, 3), entries(21..=60, 4)];
    let log = log.concat();
    wal.sync().unwrap();
    for wal in [wal, open(&fs, 60).0] {
        for after in 1..60 {
            let expected = (log[after - 1].term, log[after..].to_vec());
            assert_eq!(read_all(&wal, after as u64, (60, 4)), Some(expected), "after {after}");
        }
        assert_eq!(read_all(&wal, 1, (60, 3)), None, "the log has another entry there");
        assert_eq!(read_all(&wal, 1, (71, 4)), None, "the log ends earlier");
    }
}

#[test]
fn entries_up_to_snapshot_are_never_read() {
    for index in [15, 30, 45] {
        let mut wal = create(&TestFs::default(), SMALL);
        wal.append(&entries(1..=30, 1), None).unwrap();
        wal.append_snapshot(Position { index, term: 2 }, &conf(&[1])).unwrap();
        wal.append(&entries(index + 1..=60, 2), None).unwrap();
        wal.append_conf_state(50, 2, &conf(&[1, 2])).unwrap();
        for after in 0..60 {
            let expected = (after >= index).then(|| (2, entries(after + 1..=60, 2)));
            assert_eq!(read_all(&wal, after, (60, 2)), expected, "{after}, snapshot {index}");
        }
    }
}

#[test]
fn released_segment_ends_read_without_error() {
    let mut wal = create(&TestFs::default(), SMALL);
    wal.append(&entries(1..=60, 1), None).unwrap();
    let committed = Position { index: 60, term: 1 };
    let excerpt = wal.excerpt(1, committed, 0).unwrap();
    wal.release(60, usize::MAX).unwrap();
    assert_eq!(excerpt.read(&mut None).unwrap(), None);
    assert!(wal.excerpt(1, committed, 0).is_none());
    assert_eq!(read_all(&wal, 45, (60, 1)), Some((1, entries(46..=60, 1))));
}

#[test]
fn corrupt_old_segment_fails_only_the_read() {
    let fs = TestFs::default();
    let mut wal = create(&fs, SMALL);
    wal.append(&entries(1..=30, 1), None).unwrap();
    let file = fs.shared().open(&segment_paths(&fs)[1], crate::fs::OpenMode::Existing);
    file.unwrap().write_at(1000, &[2; 8]).unwrap();
    let read = wal.excerpt(1, Position { index: 30, term: 1 }, 0).unwrap().read(&mut None);
    assert!(matches!(read, Err(WalError::Corrupt { .. })), "{read:?}");
    wal.append(&entries(31..=31, 1), None).unwrap();
}

//! Watchers that meet a compaction: which of them delay it, and for how long.

use super::*;

const WATCHER: i64 = 100;
const KEYS: u8 = 8;

impl WatchTest {
    /// Returns a test with a current watcher of all keys and their previous versions.
    fn with_current_watcher() -> Self {
        let mut test = Self::new();
        test.step(Step::OpenForLarge);
        test.write_all(false);
        let filter = Filter { prev_kv: true, ..Filter::default() };
        test.create(0, (KeyRange::all(), 0), filter, false);
        test.pull_all();
        test
    }

    fn write_all(&mut self, deletes: bool) {
        self.write(&Vec::from_iter((0..KEYS).map(|n| (n, deletes))));
    }

    /// Writes three large revisions, which leave the window.
    fn write_backlog(&mut self) {
        [false, false, true].into_iter().for_each(|deletes| self.write_all(deletes));
        self.write(&[(0, false)]);
        self.flush();
        self.step(Step::Evict(u8::MAX));
    }

    /// Puts 30 keys. Revision 3 then deletes them, and puts ten of them again.
    fn write_replacement(&mut self) {
        let put = |n: usize| {
            let key = format!("k{n:03}").into();
            Op::Put(Put { key, value: Some("v".into()), lease: Some(0), prev_kv: false })
        };
        let delete = Op::DeleteRange(DeleteRange { keys: KeyRange::all(), prev_kv: false });
        let replace = [delete].into_iter().chain((20..30).map(put));
        for success in [(0..30).map(put).collect(), replace.collect()] {
            let txn = Txn { compares: Vec::new(), success, failure: Vec::new() };
            self.view.write().txn(&txn, &|_| true, &self.store).unwrap().unwrap();
        }
        self.current = 3;
    }

    fn is_compaction_finished(&mut self) -> bool {
        self.run_compaction();
        self.view.finished_compaction() == self.view.compact_revision()
    }
}

#[test]
fn slow_watcher_gets_all_that_was_compacted() {
    let mut test = WatchTest::with_current_watcher();
    test.write_backlog();
    // The hub has read nothing yet.
    test.compact(test.current);
    test.advance();
    assert!(!test.is_compaction_finished());
    while test.pull(0) {
        test.view.advance_clock(PIN_MS_MAX / 2);
        test.run_compaction();
    }
    let events = &test.received(WATCHER).events;
    assert_eq!(events.len(), 3 * usize::from(KEYS) + 1);
    assert_eq!(events.iter().filter(|(_, event)| event.prev_kv.is_none()).count(), 1);
    assert!(test.is_compaction_finished());
    test.finish();
}

#[test]
fn watcher_beyond_the_hub_spares_its_neighbor() {
    let mut test = WatchTest::new();
    // With these bounds, two events are a large revision.
    test.hub = Hub::new(1, FRAGMENT_BYTES, 0, 1, Bounds::lowered_to(2));
    test.step(Step::OpenForLarge);
    test.write(&[(0, false)]);
    test.create(0, (KeyRange::all(), 0), Filter { prev_kv: true, ..Filter::default() }, false);
    test.pull_all();

    // The hub reads neither revision, but the history of the second watcher has both.
    test.write(&[(0, false)]);
    test.write(&[(1, false), (2, false)]);
    test.create(0, (KeyRange::all(), 2), Filter::default(), false);
    while test.clients[0].large.as_ref().is_none_or(|(large, _)| large.main() < test.current) {
        assert!(test.pull(0));
    }
    test.compact(test.current);
    test.advance();
    test.run_compaction();
    test.pull_all();
    assert!(test.received(WATCHER).events[0].1.prev_kv.is_some());
}

#[test]
fn stalled_watcher_delays_only_one_compaction() {
    let mut test = WatchTest::with_current_watcher();
    test.write_backlog();
    test.compact(test.current);
    test.advance();
    test.view.advance_clock(PIN_MS_MAX - 1);
    assert!(!test.is_compaction_finished());
    test.view.advance_clock(1);
    assert!(test.is_compaction_finished());
    assert_eq!(test.view.take_stalled_clients().len(), 1);

    test.write_backlog();
    test.compact(test.current);
    test.advance();
    assert!(test.is_compaction_finished());
    test.pull_all();
    assert_eq!(test.received(WATCHER).compacted, Some(test.current));
}

#[test]
fn watcher_with_old_backlog_delays_no_compaction() {
    let mut test = WatchTest::with_current_watcher();
    test.write_backlog();
    test.advance();
    test.view.advance_clock(PIN_MS_MAX + 1000);
    test.compact(test.current);
    test.advance();
    assert!(test.is_compaction_finished());
}

#[test]
fn hub_without_watchers_delays_no_compaction() {
    for end in [Step::Cancel { client: 0, watch_id: WATCHER }, Step::Close(0)] {
        let mut test = WatchTest::with_current_watcher();
        test.write_backlog();
        test.step(end);
        test.compact(test.current);
        assert!(test.is_compaction_finished());
    }
}

#[test]
fn compaction_between_both_passes_changes_no_event() {
    for (steps_before, has_successor) in (0..12).flat_map(|steps| [(steps, false), (steps, true)]) {
        let mut test = WatchTest::new();
        test.step(Step::OpenForLarge);
        test.write_replacement();
        test.view.write().compact(3).unwrap();
        test.flush();
        test.step(Step::Evict(u8::MAX));

        test.watch(KeyRange::all(), 3);
        while test.clients[0].large.is_none() {
            assert!(test.pull(0));
        }
        if has_successor {
            // The pin delays this compaction, so the first one runs instead.
            test.write(&[(0, false)]);
            test.view.write().compact(4).unwrap();
            test.flush();
        }
        (0..steps_before).for_each(|_| assert!(test.pull(0)));
        test.run_compaction();
        assert_eq!(test.view.finished_compaction(), 3);
        test.advance();
        test.pull_all();
        let expected = [3; 30].into_iter().chain(has_successor.then_some(4));
        assert_eq!(test.mains(WATCHER), Vec::from_iter(expected));
    }
}

#[test]
fn pin_of_neighbor_hides_no_replaced_event() {
    let mut test = WatchTest::new();
    test.step(Step::OpenForLarge);
    test.write_replacement();
    test.watch(KeyRange::all(), 3);
    test.watch(KeyRange::all(), 0);
    test.write_backlog();
    test.compact(test.current);
    test.advance();
    assert_eq!(test.view.oldest_pin(), Some(3), "only the second watcher is current");

    while test.clients[0].large.as_ref().is_none_or(|(large, _)| large.main() != 3) {
        assert!(test.pull(0));
    }
    while test.pull(0) {
        test.run_compaction();
    }
    assert_eq!(test.mains(WATCHER).iter().filter(|main| **main == 3).count(), 40);
}

//! Orders of steps in which a watcher once missed events, or was canceled although its history was there.

use super::*;
use crate::mvcc::Revision;
use crate::mvcc::tests::STEP_KEYS;

const ALL: (u8, u8) = (0, 1);

impl WatchTest {
    /// Returns a test with one stream.
    fn with_stream() -> Self {
        let mut test = Self::new();
        test.step(Step::Open);
        test
    }

    pub(super) fn advance(&mut self) {
        while self.hub.advance(&self.view, &self.store).unwrap() {}
    }

    pub(super) fn pull_all(&mut self) {
        while self.pull(0) {}
    }

    /// Writes events of key 1 until the event log has no older events.
    fn replace_event_log(&mut self) {
        for _ in 0..10 {
            self.write(&[(1, false)]);
            self.advance();
        }
    }

    /// Compacts at revision 12 and empties the window. Then a watcher that needs an older revision is canceled.
    fn compact_at_12(&mut self) {
        self.compact(12);
        // The streams stall, so that no pin keeps older rows for them.
        self.advance();
        self.view.advance_clock(PIN_MS_MAX);
        self.run_compaction();
        self.step(Step::Evict(100));
    }

    fn is_woken(&self) -> bool {
        self.clients[0].wake_flag.0.load(Ordering::Relaxed)
    }

    pub(super) fn watch(&mut self, keys: KeyRange, start: i64) {
        self.create(0, (keys, start), Filter::default(), false);
    }

    pub(super) fn received(&self, watch_id: i64) -> &Received {
        &self.clients[0].watchers[&watch_id]
    }

    /// Returns the main revisions of the received events.
    pub(super) fn mains(&self, watch_id: i64) -> Vec<i64> {
        self.received(watch_id).events.iter().map(|(main, _)| *main).collect()
    }
}

#[test]
fn quiet_stream_is_not_resumable_after_compaction() {
    let mut test = WatchTest::with_stream();
    let is_resumable = |test: &WatchTest| test.hub.is_resumable(test.clients[0].stream, &test.view);
    test.watch(KeyRange::single(key(7)), 0);
    assert!(!is_resumable(&test), "the client lacks the revision of its watcher");
    test.pull_all();
    assert!(is_resumable(&test));
    for response in [Step::Write(vec![(7, false)]), Step::RequestProgress(0)] {
        test.replace_event_log();
        test.compact(test.current);
        assert!(!is_resumable(&test));
        test.step(response);
        test.advance();
        test.pull_all();
        assert!(is_resumable(&test));
    }
}

#[test]
fn watcher_wakes_when_revision_is_complete() {
    let mut test = WatchTest::with_stream();
    test.watch(KeyRange::single("big/0".into()), 0);
    test.pull_all();
    let put = |n| {
        let key = Bytes::from(format!("big/{n}"));
        Op::Put(Put { key, value: Some("v".into()), lease: Some(0), prev_kv: false })
    };
    // The revision takes two steps. The first step has the watched key.
    let success = (0..STEP_KEYS * 3 / 2).map(put).collect();
    let txn = Txn { compares: Vec::new(), success, failure: Vec::new() };
    test.view.write().txn(&txn, &|_| true, &test.store).unwrap().unwrap();
    test.current += 1;

    assert!(test.hub.advance(&test.view, &test.store).unwrap(), "the revision has more rows");
    test.pull_all();
    assert!(test.mains(100).is_empty(), "the revision is incomplete");
    assert!(!test.is_woken());
    assert!(!test.hub.advance(&test.view, &test.store).unwrap());
    assert!(test.is_woken());
    test.pull_all();
    assert_eq!(test.mains(100), [2]);
}

#[test]
fn watcher_gets_event_dropped_before_revision_was_complete() {
    let mut test = WatchTest::with_stream();
    test.watch(KeyRange::single("big/0".into()), 0);
    test.pull_all();
    // Each row takes one step and is larger than the event log.
    let put = |n| {
        let (key, value) = (Bytes::from(format!("big/{n}")), Bytes::from(vec![b'v'; 700]));
        Op::Put(Put { key, value: Some(value), lease: Some(0), prev_kv: false })
    };
    let txn = Txn { compares: Vec::new(), success: (0..3).map(put).collect(), failure: Vec::new() };
    test.view.write().txn(&txn, &|_| true, &test.store).unwrap().unwrap();
    test.current += 1;
    test.advance();
    test.pull_all();
    assert_eq!(test.mains(100), [2]);
}

#[test]
fn rare_event_among_many_does_not_cancel_watcher() {
    let mut test = WatchTest::with_stream();
    test.watch(KeyRange::single(key(7)), 0);
    test.watch(KeyRange::single(key(1)), 0);
    test.pull_all();
    for _ in 0..10 {
        test.write(&[(1, false)]);
    }
    test.write(&[(7, false)]);
    for _ in 0..10 {
        test.write(&[(1, false)]);
    }
    // The event log has dropped the event of key 7 when the watcher pulls.
    test.advance();
    test.compact_at_12();
    test.pull_all();
    assert_eq!((test.received(100).compacted, test.mains(100)), (None, vec![12]));
}

#[test]
fn new_watcher_does_not_lower_cursors_of_others() {
    let mut test = WatchTest::with_stream();
    write_rare_event(&mut test);
    test.advance();
    // The new watcher is in the same group, but needs older revisions.
    test.watch(KeyRange::single(key(7)), 5);
    test.replace_event_log();
    test.compact_at_12();
    test.pull_all();
    assert_eq!((test.received(100).compacted, test.mains(100)), (None, vec![12]));
    assert_eq!(test.received(102).compacted, Some(12));
}

#[test]
fn watcher_ignores_scan_that_began_too_late() {
    let mut test = WatchTest::with_stream();
    for _ in 0..6 {
        test.write(&[(1, false)]);
    }
    test.watch(range(ALL), 6);
    test.pull(0);
    assert!(test.clients[0].scan.is_some(), "the first watcher lags");
    test.watch(range(ALL), 2);
    test.pull_all();
    assert_eq!(test.mains(100), [6, 7]);
    assert_eq!(test.mains(101), [2, 3, 4, 5, 6, 7]);
}

/// Creates a watcher of key 7 and writes key 1 ten times, then key 7 once. The watcher lacks only this event, of
/// revision 12, although its cursor is still at revision 2.
fn write_rare_event(test: &mut WatchTest) {
    test.watch(KeyRange::single(key(7)), 0);
    test.watch(KeyRange::single(key(1)), 0);
    for _ in 0..10 {
        test.write(&[(1, false)]);
        test.advance();
        test.pull_all();
    }
    test.write(&[(7, false)]);
}

#[test]
fn event_dropped_from_log_does_not_cancel_watcher() {
    let mut test = WatchTest::with_stream();
    write_rare_event(&mut test);
    test.advance();
    test.replace_event_log();
    test.compact_at_12();
    test.pull_all();
    assert_eq!((test.received(100).compacted, test.mains(100)), (None, vec![12]));
}

#[test]
fn event_skipped_by_hub_does_not_cancel_watcher() {
    let mut test = WatchTest::with_stream();
    write_rare_event(&mut test);
    for _ in 0..10 {
        test.write(&[(1, false)]);
    }
    // The window also loses rows that the hub has not read.
    test.flush();
    test.step(Step::Evict(100));
    test.compact_at_12();
    test.advance();
    test.pull_all();
    assert_eq!((test.received(100).compacted, test.mains(100)), (None, vec![12]));
}

#[test]
fn recreated_key_has_no_previous_version() {
    let mut test = WatchTest::with_stream();
    test.write(&[(1, false)]);
    let with_prev = Filter { prev_kv: true, ..Filter::default() };
    test.create(0, (range(ALL), 0), with_prev, false);
    let keys = KeyRange { start: key(0), end: RangeEnd::Unbounded };
    let put = Put { key: key(1), value: Some("v".into()), lease: Some(0), prev_kv: false };
    let success = vec![Op::DeleteRange(DeleteRange { keys, prev_kv: false }), Op::Put(put)];
    let txn = Txn { compares: Vec::new(), success, failure: Vec::new() };
    test.view.write().txn(&txn, &|_| true, &test.store).unwrap().unwrap();
    test.current += 1;
    // The first watcher gets the events from the event log, the second from history.
    test.advance();
    test.create(0, (range(ALL), 3), with_prev, false);
    test.pull_all();
    for watch_id in [100, 101] {
        let [(_, deletion), (_, put)] = test.received(watch_id).events.as_slice() else {
            panic!("a deletion and a put: {:?}", test.received(watch_id));
        };
        assert_eq!((deletion.r#type, deletion.prev_kv.is_some()), (1, true));
        assert_eq!((put.r#type, &put.prev_kv), (0, &None));
    }
}

#[test]
fn history_header_is_not_ahead_of_events() {
    let mut test = WatchTest::with_stream();
    for _ in 0..12 {
        test.write(&[(1, false)]);
    }
    test.flush();
    test.step(Step::Evict(6));
    let (now, _) = test.view.revisions();
    test.watch(range(ALL), 2);
    let mut responses = Responses::new(HEAD);
    let waker = Waker::noop();
    let stream = test.clients[0].stream;
    let Pulled::Lagging(mut scan) = test.hub.pull(stream, &mut responses, waker) else {
        panic!("the watcher lags")
    };
    assert!(scan.step(&test.hub, &test.view, &test.store).unwrap());
    let mut responses = Responses::new(HEAD);
    test.hub.pull(stream, &mut responses, waker);
    let mut bytes = responses.into_bytes();
    bytes.advance(5);
    let response = etcdserverpb::WatchResponse::decode(bytes).unwrap();
    let last = response.events.last().unwrap().kv.as_ref().unwrap().mod_revision;
    assert!(last < now, "the state store has only the older rows");
    assert_eq!(response.header.unwrap().revision, last);
}

#[test]
fn hub_ignores_rows_that_it_has_passed() {
    let mut test = WatchTest::with_stream();
    test.write(&[(1, false)]);
    test.step(Step::ReadNewRows);
    test.write(&[(1, false)]);
    // The first watcher moves the hub to the current revision.
    test.watch(range(ALL), 0);
    test.step(Step::AddNewRows);
    let position = {
        let state = test.hub.lock();
        (state.revision, state.next)
    };
    assert_eq!(position, (3, Revision::new(4, 0)));
    test.write(&[(1, false)]);
    test.advance();
    test.pull_all();
    assert_eq!(test.mains(100), [4]);
}

#[test]
fn rows_read_twice_are_added_once() {
    let mut test = WatchTest::with_stream();
    test.watch(range(ALL), 0);
    test.write(&[(1, false)]);
    test.step(Step::ReadNewRows);
    test.advance();
    test.step(Step::AddNewRows);
    test.pull_all();
    assert_eq!(test.mains(100), [2]);
}

#[test]
fn hub_skips_only_rows_that_concern_no_stream() {
    let cases = [
        (Step::Write(vec![(3, false)]), true),
        (Step::Write(vec![(3, false), (1, false)]), false),
        (Step::RequestProgress(0), false),
        (Step::Compact(0), false),
    ];
    for (step, is_skipped) in cases {
        let mut test = WatchTest::with_stream();
        test.watch(range((1, 0)), 0);
        test.pull_all();
        test.write(&[(2, false)]);
        test.step(step.clone());
        assert_eq!(test.hub.skip_unwatched(&test.view), is_skipped, "{step:?}");
        assert_eq!(test.hub.lock().revision == test.current, is_skipped, "{step:?}");
        test.finish();
    }
}

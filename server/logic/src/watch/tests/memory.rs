//! Limits on the memory of watches, and on the work for each event.

use super::super::history::{Batch, CACHE_BYTES_MAX};
use super::super::new_rows::STEP_MATCHES_MAX;
use super::super::pull::PULL_BYTES_MAX;
use super::super::stream::NOTICES_MAX;
use super::*;
use crate::mvcc::Revision;

const LOG_BYTES_MAX: usize = 64 << 10;

impl WatchTest {
    /// Returns a test with one stream and an event log for some hundred events.
    fn with_event_log() -> Self {
        let hub = Hub::new(1, FRAGMENT_BYTES, LOG_BYTES_MAX, 1, SMALL_READS);
        let view = View::new(KeySpace::new(small_reads(1 << 20)));
        let mut test = Self { hub, view, ..Self::new() };
        test.step(Step::Open);
        test
    }

    fn watch_range(&mut self, start: impl Into<Bytes>, end: RangeEnd) {
        let range = KeyRange { start: start.into(), end };
        self.create(0, (range, 0), Filter::default(), false);
    }

    fn watch_from(&mut self, client: usize, start: i64) {
        let all = KeyRange { start: "k".into(), end: RangeEnd::Unbounded };
        self.create(client, (all, start), Filter::default(), false);
    }

    /// Writes a key so many times. The hub reads each event on its own.
    fn write_events(&mut self, n: u8, events: usize) {
        for _ in 0..events {
            self.write(&[(n, false)]);
            self.step(Step::Advance);
        }
    }

    fn group_entries(&self) -> usize {
        self.hub.lock().groups.values().map(|group| group.events.capacity()).sum()
    }
}

#[test]
fn event_log_limit_covers_entries_of_groups() {
    let mut test = WatchTest::with_event_log();
    // All ranges are different, and all contain key 0.
    for n in 0..200 {
        test.watch_range("k", RangeEnd::Before(format!("k{n:03}x").into()));
    }
    test.write_events(0, 300);
    // A deque may have memory for twice its entries.
    assert!(test.group_entries() * 8 <= LOG_BYTES_MAX, "{}", test.group_entries());
}

#[test]
fn group_without_new_events_frees_its_entries() {
    let mut test = WatchTest::with_event_log();
    test.watch_range("k0", RangeEnd::Single);
    test.write_events(0, 300);
    let entries_before = test.group_entries();
    test.watch_range("k1", RangeEnd::Single);
    test.write_events(1, 1000);
    let state = test.hub.lock();
    let quiet = state.groups.values().next().unwrap();
    let entries = quiet.events.capacity();
    assert!(entries_before >= 200 && entries <= 32, "{entries_before}, {entries}");
    assert!(quiet.events.newest().is_none());
    drop(state);
    test.finish();
}

#[test]
fn step_ends_when_rows_match_many_groups() {
    let mut test = WatchTest::with_event_log();
    for n in 0..STEP_MATCHES_MAX / 2 {
        test.watch_range("k", RangeEnd::Before(format!("k9{n:03}").into()));
    }
    (0..3).for_each(|_| test.write(&[(0, false)]));
    test.write(&[(0, false), (1, false), (2, false)]);
    let mut steps = Vec::new();
    loop {
        let has_more = test.hub.advance(&test.view, &test.store).unwrap();
        let state = test.hub.lock();
        steps.push((state.revision, state.next));
        if !has_more {
            break;
        }
    }
    // The second step ends within revision 5.
    let after = |main, sub| Revision::new(main, sub).next();
    assert_eq!(steps, [(2, after(3, 0)), (4, after(5, 0)), (5, Revision::new(6, 0))]);
    test.finish();
}

#[test]
fn slow_client_has_few_waiting_progress_notifications() {
    const WATCHERS: usize = 50;
    let mut test = WatchTest::with_event_log();
    (0..WATCHERS).for_each(|_| test.watch_from(0, 0));
    let waiting = |test: &WatchTest| test.hub.lock().streams[&test.clients[0].stream].notices.len();
    (0..100).for_each(|_| test.step(Step::NotifyProgress(0)));
    assert!((NOTICES_MAX..NOTICES_MAX + WATCHERS).contains(&waiting(&test)));
    let read = |test: &mut WatchTest| {
        let pulls = std::iter::from_fn(|| Some(pull_once(test, 0)).filter(|p| !p.is_empty()));
        pulls.flatten().filter(|response| !response.created).count()
    };
    assert!(read(&mut test) + WATCHERS >= NOTICES_MAX);
    test.step(Step::NotifyProgress(0));
    assert_eq!(read(&mut test), WATCHERS, "the client reads again");
}

/// Pulls once and returns the responses. Runs the scan to its end if the pull returns one.
fn pull_once(test: &mut WatchTest, index: usize) -> Vec<etcdserverpb::WatchResponse> {
    let stream = test.clients[index].stream;
    let mut responses = Responses::new(HEAD);
    match test.hub.pull(stream, &mut responses, Waker::noop()) {
        Pulled::Lagging(mut scan) => {
            while !scan.step(&test.hub, &test.view, &test.store).unwrap() {}
        }
        Pulled::Idle | Pulled::More => {}
        Pulled::Closed => panic!("the stream is open"),
    }
    let mut bytes = responses.into_bytes();
    let mut decoded = Vec::new();
    while bytes.has_remaining() {
        bytes.advance(1);
        let len = bytes.get_u32() as usize;
        decoded.push(etcdserverpb::WatchResponse::decode(bytes.split_to(len)).unwrap());
    }
    decoded
}

fn put_large(test: &mut WatchTest, value_bytes: usize) {
    let value = Some(vec![b'v'; value_bytes].into());
    let put = Op::Put(Put { key: key(1), value, lease: Some(0), prev_kv: false });
    let txn = Txn { compares: Vec::new(), success: vec![put], failure: Vec::new() };
    test.view.write().txn(&txn, &|_| true, &test.store).unwrap().unwrap();
    test.current += 1;
}

#[test]
fn revisions_ascend_across_watchers_and_pulls() {
    let mut test = WatchTest::with_event_log();
    (0..3).for_each(|n| test.watch_range(key(n), RangeEnd::Single));
    test.pull_all();
    let mut revisions = Vec::new();
    for round in 0..60 {
        if round < 5 {
            [0, 1, 0, 0, 2, 1, 2, 0].into_iter().for_each(|n| test.write_events(n, 1));
        }
        let responses = pull_once(&mut test, 0);
        revisions.extend(responses.iter().map(|response| response.header.unwrap().revision));
    }
    assert_eq!(revisions, (2..42).collect::<Vec<i64>>());
}

#[test]
fn streams_share_large_event() {
    let mut test = WatchTest::with_event_log();
    test.step(Step::Open);
    (0..2).for_each(|client| test.watch_from(client, 0));
    put_large(&mut test, 5000);
    test.step(Step::Advance);
    let values = [0, 1].map(|client| {
        let mut responses = Responses::new(HEAD);
        test.hub.pull(test.clients[client].stream, &mut responses, Waker::noop());
        responses.into_pieces().into_iter().find(|piece| piece.len() >= 5000).unwrap()
    });
    assert_eq!(values[0].as_ptr(), values[1].as_ptr());
}

#[test]
fn history_header_has_revision_of_last_event() {
    let mut test = WatchTest::with_event_log();
    // Ten events fit into a batch, and six into a pull.
    (0..40).for_each(|_| put_large(&mut test, 10));
    test.watch_from(0, 2);
    let (mut mains, mut pulls) = (Vec::new(), 0);
    while mains.len() < 40 {
        pulls += 1;
        assert!(pulls < 200, "{mains:?}");
        for response in pull_once(&mut test, 0) {
            let Some(last) = response.events.last() else { continue };
            let last = last.kv.as_ref().unwrap().mod_revision;
            let header = response.header.unwrap().revision;
            assert!(response.encoded_len() <= 2 * PULL_BYTES_MAX);
            assert!(response.events.len() <= 7, "{}", response.events.len());
            mains.extend(response.events.iter().map(|e| e.kv.as_ref().unwrap().mod_revision));
            assert_eq!(header, last);
        }
    }
    assert_eq!(mains, (2..42).collect::<Vec<_>>());
    assert_eq!(test.hub.lock().history.bytes(), 0, "the finished batch is dropped");
}

#[test]
fn batches_of_slow_clients_are_dropped() {
    let mut test = WatchTest::with_event_log();
    for _ in 0..100 {
        put_large(&mut test, 10);
    }
    for index in 0..60 {
        if index > 0 {
            test.step(Step::Open);
        }
        test.watch_from(index, 2);
        // The client takes the first part of a batch and then stops reading.
        for _ in 0..3 {
            pull_once(&mut test, index);
        }
        let bytes = test.hub.lock().history.bytes();
        assert!(bytes <= CACHE_BYTES_MAX, "{bytes}");
    }
    assert!(test.hub.lock().history.bytes() > 0, "the newest batches stay");
}

#[test]
fn many_streams_read_history_at_once() {
    let mut test = WatchTest::with_event_log();
    for _ in 0..30 {
        put_large(&mut test, 300);
    }
    for index in 0..20 {
        if index > 0 {
            test.step(Step::Open);
        }
        test.watch_from(index, 2);
    }
    let mut events = [0; 20];
    for _ in 0..100 {
        for (index, events) in events.iter_mut().enumerate() {
            for _ in 0..2 {
                let responses = pull_once(&mut test, index);
                *events += responses.iter().map(|response| response.events.len()).sum::<usize>();
            }
        }
    }
    assert_eq!(events, [30; 20]);
}

#[test]
fn batch_is_dropped_if_watcher_joins_during_scan() {
    let mut test = WatchTest::with_event_log();
    test.write(&[(1, false), (2, false)]);
    test.watch_from(0, 2);
    assert_eq!(pull_once(&mut test, 0).len(), 1, "created");
    let stream = test.clients[0].stream;
    assert!(test.hub.lock().history.contains(stream));
    let created_count = test.hub.lock().streams[&stream].created_count;
    test.watch_range("k2", RangeEnd::Single);
    let mut state = test.hub.lock();
    state.history.remove(stream);
    state.add_batch(stream, Batch { from: 2, upto: 2, created_count, ..Batch::default() });
    assert!(!state.history.contains(stream));
}

#[test]
fn event_costs_work_only_for_matching_watchers() {
    const MANY: usize = 2000;
    let mut test = WatchTest::with_event_log();
    test.write(&[(0, false), (1, false)]);
    let watch = |test: &WatchTest, n: usize, start_revision| {
        let range = KeyRange::single(format!("k{}", n % (MANY / 2)).into());
        let filter = Filter::default();
        let interest = Interest {
            range,
            start_revision,
            watch_id: 0,
            filter,
            progress_notify: false,
            fragment: false,
        };
        test.hub.create(test.clients[0].stream, interest, &test.view).unwrap();
    };
    // Each key has two watchers, and two keys have events.
    (0..MANY).for_each(|n| watch(&test, n, 2));
    let serve = |test: &mut WatchTest| {
        test.hub.lock().history.visits.set(0);
        let mut events = 0;
        for _ in 0..20 * MANY {
            let responses = pull_once(test, 0);
            events += responses.iter().map(|response| response.events.len()).sum::<usize>();
        }
        (events, test.hub.lock().history.visits.get())
    };
    let (events, visits) = serve(&mut test);
    assert_eq!(events, 4);
    assert!(visits <= 2 * MANY as u64, "each cursor moves once: {visits}");
    test.write(&[(0, false), (1, false)]);
    test.step(Step::Advance);
    assert_eq!(serve(&mut test), (4, 4));

    // All new watchers are in one group.
    (0..MANY).for_each(|_| watch(&test, 3, 0));
    serve(&mut test);
    test.write(&[(3, false)]);
    test.step(Step::Advance);
    assert_eq!(serve(&mut test), (MANY + 2, MANY as u64 + 2));
}

/// Some of the watchers are synced, and some read history.
#[test]
fn large_deletion_reaches_watchers_in_small_pieces() {
    const KEYS: usize = 300;
    for (fragment, is_flushed) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut test = WatchTest::new();
        test.view.write().pack_tombstones();
        test.step(Step::OpenForLarge);
        let key = |n: usize| Bytes::from(format!("k{n:03}"));
        for n in 0..KEYS {
            let put = Put {
                key: key(n),
                value: Some(vec![7; 50].into()),
                lease: Some(0),
                prev_kv: false,
            };
            test.view.write().put(&put, &test.store).unwrap().unwrap();
        }
        let main = KEYS as i64 + 2;
        let filter = Filter { prev_kv: true, ..Filter::default() };
        test.create(0, (KeyRange::all(), 0), filter, fragment);
        let deleted =
            test.view.write().delete_range(&DeleteRange { keys: KeyRange::all(), prev_kv: false });
        test.current = deleted.revision;
        test.create(0, (KeyRange::single(key(280)), main), filter, fragment);
        if is_flushed {
            test.flush();
            test.view.write().evict(usize::MAX);
        }
        while test.hub.advance(&test.view, &test.store).unwrap() {}

        let mut sent_before = 0;
        while test.pull(0) {
            let sent = test.clients[0].large.as_ref().map_or(0, |(_, bytes)| bytes.len());
            assert!(sent.saturating_sub(std::mem::replace(&mut sent_before, sent)) < 200);
            assert!(test.hub.lock().history.bytes() < 200);
        }
        assert_eq!(test.large_events, KEYS as u64 + 1);
        let received = test.clients[0].watchers.values().flat_map(|watcher| &watcher.events);
        let previous_keys = received.map(|(_, event)| event.prev_kv.clone().unwrap().key);
        assert!(previous_keys.eq((0..KEYS).chain([280]).map(key)));
    }
}

//! Random steps of the key space, the hub and its clients, compared with the full history.
//!
//! Every watcher gets each event of its keys once, in order and in whole revisions, or learns that its history is
//! compacted.

mod compactions;
mod memory;
mod scenarios;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};

use bytes::{Buf, Bytes};
use proptest::prelude::*;
use prost::Message as _;
use quorate_proto::{etcdserverpb, mvccpb};

use super::new_rows::NewRows;
use super::{
    CreateError, Filter, Head, Hub, Interest, LargeRevision, Piece, Pulled, Responses, Scan,
    StreamId,
};
use crate::mvcc::read::{PIN_MS_MAX, View};
use crate::mvcc::testing::Store;
use crate::mvcc::tests::{SMALL_READS, small_reads};
use crate::mvcc::{Bounds, DeleteRange, KeyRange, KeySpace, Op, Put, RangeEnd, Txn};

const HEAD: Head = Head { cluster_id: 7, member_id: 8, raft_term: 9 };
const FRAGMENT_BYTES: usize = 60;

/// One change of the history.
#[derive(Clone, Debug, PartialEq)]
struct Change {
    main: i64,
    event: mvccpb::Event,
    /// The previous version. A client may get none if `main` is compacted when the event is sent.
    prev: Option<mvccpb::KeyValue>,
}

struct Client {
    stream: StreamId,
    wake_flag: Arc<Flag>,
    /// The turn that the stream has got for withheld events.
    granted_bytes: usize,
    scan: Option<Scan>,
    /// A revision that is being sent, with its bytes so far.
    large: Option<(Box<LargeRevision>, Vec<u8>)>,
    /// The canceled watchers of each watch ID that wait for the response `canceled`. Until then, responses are for them
    /// and not for a new watcher with the same ID.
    canceling: BTreeMap<i64, u32>,
    watchers: BTreeMap<i64, Received>,
}

/// One watcher, and the events that its client has received.
#[derive(Debug)]
struct Received {
    range: KeyRange,
    filter: Filter,
    fragment: bool,
    start: i64,
    events: Vec<(i64, mvccpb::Event)>,
    created: bool,
    /// The compact revision in the response that canceled the watcher.
    compacted: Option<i64>,
    /// Whether the last response was a fragment with more to follow.
    is_fragment_open: bool,
}

#[derive(Default)]
struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A key space with its hub and clients, and everything that has happened in it.
struct WatchTest {
    view: Arc<View>,
    store: Store,
    hub: Hub,
    history: Vec<Change>,
    live: BTreeMap<Bytes, mvccpb::KeyValue>,
    current: i64,
    /// Rows that the hub has read and not added to the event log.
    new_rows: Option<NewRows>,
    clients: Vec<Client>,
    /// The events that were sent as large revisions.
    large_events: u64,
    /// The limit of a pull without a turn, if memory is scarce.
    small_bytes: Option<usize>,
}

#[derive(Clone, Debug)]
enum Step {
    Write(Vec<(u8, bool)>),
    Advance,
    SkipUnwatched,
    /// The first half of `Advance`, so that other steps come before the second half.
    ReadNewRows,
    AddNewRows,
    Flush,
    Evict(u8),
    Compact(u8),
    RunCompaction,
    /// Lets the pins of all streams expire, unless a stream is sending a large revision.
    Stall,
    Open,
    OpenForLarge,
    Create {
        client: usize,
        range: (u8, u8),
        back: i64,
        filter: Filter,
        fragment: bool,
    },
    Cancel {
        client: usize,
        watch_id: i64,
    },
    RequestProgress(usize),
    NotifyProgress(usize),
    Pull(usize),
    Close(usize),
}

fn key(n: u8) -> Bytes {
    Bytes::from(format!("k{}", n % 8))
}

fn range((a, b): (u8, u8)) -> KeyRange {
    let end = match b % 4 {
        0 => RangeEnd::Single,
        1 => RangeEnd::Unbounded,
        _ => RangeEnd::Before(key((a % 8).saturating_add(1 + b % 3).min(7))),
    };
    KeyRange { start: key(a), end }
}

impl WatchTest {
    fn new() -> Self {
        Self {
            view: View::new(KeySpace::new(small_reads(300))),
            store: Store::default(),
            hub: Hub::new(1, FRAGMENT_BYTES, 600, 1, SMALL_READS),
            history: Vec::new(),
            live: BTreeMap::new(),
            current: 1,
            new_rows: None,
            clients: Vec::new(),
            large_events: 0,
            small_bytes: None,
        }
    }

    fn step(&mut self, step: Step) {
        let many = self.clients.len().max(1);
        if let Step::Create { client, .. } | Step::Cancel { client, .. } = step {
            // The service takes no request meanwhile.
            while self.send_large(client % many) {}
        }
        match step {
            Step::Write(changes) => self.write(&changes),
            Step::Advance => drop(self.hub.advance(&self.view, &self.store).unwrap()),
            Step::SkipUnwatched => drop(self.hub.skip_unwatched(&self.view)),
            Step::ReadNewRows => {
                self.new_rows = Some(self.hub.read_new_rows(&self.view, &self.store).unwrap());
            }
            Step::AddNewRows => {
                if let Some(new_rows) = self.new_rows.take() {
                    let mut wakers = Vec::new();
                    self.hub.lock().add_new_rows(new_rows, &mut wakers);
                    wakers.into_iter().for_each(Waker::wake);
                }
            }
            Step::Flush => self.flush(),
            Step::Evict(rows) => drop(self.view.write().evict(usize::from(rows))),
            Step::Compact(back) => self.compact(self.current - i64::from(back % 6)),
            Step::RunCompaction => self.run_compaction(),
            Step::Stall if self.clients.iter().any(|client| client.large.is_some()) => {}
            Step::Stall => self.view.advance_clock(PIN_MS_MAX),
            Step::Open => self.add_client(self.hub.open(String::new())),
            Step::OpenForLarge => self.add_client(self.hub.open_for_large(String::new())),
            Step::Create { client, range: keys, back, filter, fragment } => {
                let start = if back == 0 { 0 } else { (self.current + 3 - back).max(1) };
                self.create(client % many, (range(keys), start), filter, fragment);
            }
            Step::Cancel { client, watch_id } => {
                if let Some(client) = self.clients.get_mut(client % many) {
                    self.hub.cancel(client.stream, watch_id, &self.view);
                    let canceled = client.watchers.remove(&watch_id);
                    // After a compaction, the client has already received `canceled`.
                    if canceled.is_some_and(|received| received.compacted.is_none()) {
                        *client.canceling.entry(watch_id).or_default() += 1;
                    }
                    client.wake_flag.0.store(true, Ordering::Relaxed);
                }
            }
            Step::RequestProgress(client) => {
                if let Some(client) = self.clients.get(client % many) {
                    self.hub.request_progress(client.stream, &self.view);
                    client.wake_flag.0.store(true, Ordering::Relaxed);
                }
            }
            Step::NotifyProgress(client) => {
                if let Some(client) = self.clients.get(client % many) {
                    self.hub.notify_progress(client.stream);
                    client.wake_flag.0.store(true, Ordering::Relaxed);
                }
            }
            Step::Pull(client) => drop(self.pull(client % many)),
            Step::Close(client) => {
                if !self.clients.is_empty() {
                    let closed = self.clients.remove(client % many);
                    self.hub.close(closed.stream);
                }
            }
        }
    }

    fn add_client(&mut self, stream: StreamId) {
        self.clients.push(Client {
            stream,
            wake_flag: Arc::new(Flag(AtomicBool::new(true))),
            granted_bytes: 0,
            scan: None,
            large: None,
            canceling: BTreeMap::new(),
            watchers: BTreeMap::new(),
        });
    }

    fn write(&mut self, changes: &[(u8, bool)]) {
        let mut ops = Vec::new();
        let mut done = Vec::new();
        let main = self.current + 1;
        for &(n, deletes) in changes {
            let key = key(n);
            if done.contains(&key) {
                continue;
            }
            done.push(key.clone());
            let prev = self.live.get(&key).cloned();
            let event = if deletes {
                ops.push(Op::DeleteRange(DeleteRange {
                    keys: KeyRange::single(key.clone()),
                    prev_kv: false,
                }));
                if self.live.remove(&key).is_none() {
                    continue;
                }
                let kv = mvccpb::KeyValue { key, mod_revision: main, ..Default::default() };
                mvccpb::Event { r#type: 1, kv: Some(kv), prev_kv: None }
            } else {
                let value = Bytes::from(format!("{main}"));
                ops.push(Op::Put(Put {
                    key: key.clone(),
                    value: Some(value.clone()),
                    lease: Some(0),
                    prev_kv: false,
                }));
                let kv = mvccpb::KeyValue {
                    key: key.clone(),
                    create_revision: prev.as_ref().map_or(main, |prev| prev.create_revision),
                    mod_revision: main,
                    version: prev.as_ref().map_or(1, |prev| prev.version + 1),
                    value,
                    lease: 0,
                };
                self.live.insert(key, kv.clone());
                mvccpb::Event { r#type: 0, kv: Some(kv), prev_kv: None }
            };
            self.history.push(Change { main, event, prev });
        }
        let txn = Txn { compares: Vec::new(), success: ops, failure: Vec::new() };
        let applied = self.view.write().txn(&txn, &|_| true, &self.store).unwrap().unwrap();
        self.current = applied.revision;
    }

    fn flush(&mut self) {
        let mut space = self.view.write();
        let unflushed = space.take_unflushed(100);
        let revision = space.current_revision();
        self.store.insert(&unflushed.rows);
        self.store.delete(&unflushed.deletions);
        space.flushed(revision, &unflushed.deletions);
    }

    fn compact(&mut self, revision: i64) {
        if self.view.write().compact(revision).is_ok() {
            self.run_compaction();
        }
    }

    /// Runs compactions as far as the pins allow.
    fn run_compaction(&mut self) {
        self.flush();
        while self.view.compaction_runnable() {
            let oldest = self.view.oldest_pin();
            self.view.write().compact_step(3, oldest);
        }
        self.flush();
    }

    fn create(
        &mut self,
        client: usize,
        (range, start): (KeyRange, i64),
        filter: Filter,
        fragment: bool,
    ) {
        let Some(client) = self.clients.get_mut(client) else { return };
        // The ID of a canceled watcher is free at once.
        let watch_id = (100..).find(|id| !client.watchers.contains_key(id)).unwrap();
        let interest = Interest {
            range: range.clone(),
            start_revision: start,
            watch_id,
            filter,
            progress_notify: true,
            fragment,
        };
        client.wake_flag.0.store(true, Ordering::Relaxed);
        let duplicate = interest.clone();
        self.hub.create(client.stream, interest, &self.view).unwrap();
        if start == 0 {
            let refused = self.hub.create(client.stream, duplicate, &self.view);
            assert_eq!(refused, Err(CreateError::Duplicate));
        }
        let start = if start == 0 { self.current + 1 } else { start };
        client.watchers.insert(
            watch_id,
            Received {
                range,
                filter,
                fragment,
                start,
                events: Vec::new(),
                created: false,
                compacted: None,
                is_fragment_open: false,
            },
        );
    }

    /// Does what the service does when it polls a stream. Returns false if the stream is idle.
    fn pull(&mut self, index: usize) -> bool {
        if self.send_large(index) {
            return true;
        }
        let Some(client) = self.clients.get_mut(index) else { return false };
        if let Some(mut scan) = client.scan.take() {
            if !scan.step(&self.hub, &self.view, &self.store).unwrap() {
                client.scan = Some(scan);
            }
            return true;
        }
        if !client.wake_flag.0.swap(false, Ordering::Relaxed) {
            return false;
        }
        let waker = Waker::from(client.wake_flag.clone());
        let mut responses = Responses::new(HEAD);
        responses.bytes_max = self.small_bytes.map(|bytes| bytes + client.granted_bytes);
        let pulled = self.hub.pull(client.stream, &mut responses, &waker);
        if !responses.is_empty() {
            client.granted_bytes = 0;
        } else if let Some(bytes) = responses.withheld_bytes {
            client.granted_bytes = bytes;
        }
        match pulled {
            Pulled::Idle => {}
            Pulled::More => client.wake_flag.0.store(true, Ordering::Relaxed),
            Pulled::Lagging(scan) => {
                client.scan = Some(scan);
                client.wake_flag.0.store(true, Ordering::Relaxed);
            }
            Pulled::Closed => panic!("the stream is open"),
        }
        client.large = responses.take_large().map(|large| (large, Vec::new()));
        self.receive_all(index, responses.into_bytes());
        true
    }

    /// Does one step of a large revision. Returns false if there is none.
    fn send_large(&mut self, index: usize) -> bool {
        let Some(client) = self.clients.get_mut(index) else { return false };
        let Some((mut large, mut bytes)) = client.large.take() else { return false };
        match large.step(&self.view, &self.store).unwrap() {
            Piece::Counting => {}
            Piece::Bytes(piece) => bytes.extend(piece),
            Piece::TooLarge(bytes) => panic!("{bytes} bytes"),
            Piece::End => {
                self.hub.finish_large(client.stream, &large);
                self.large_events += large.delivery.events;
                self.receive_all(index, bytes.into());
                return true;
            }
        }
        client.large = Some((large, bytes));
        true
    }

    fn receive_all(&mut self, index: usize, mut bytes: Bytes) {
        while bytes.has_remaining() {
            assert_eq!(bytes.get_u8(), 0);
            let len = bytes.get_u32() as usize;
            let response = etcdserverpb::WatchResponse::decode(bytes.split_to(len)).unwrap();
            self.receive(index, response);
        }
    }

    fn receive(&mut self, index: usize, response: etcdserverpb::WatchResponse) {
        let header = response.header.unwrap();
        assert_eq!((header.cluster_id, header.member_id, header.raft_term), (7, 8, 9));
        assert!(header.revision <= self.current);
        if response.watch_id == -1 {
            for watch_id in self.clients[index].watchers.keys().copied().collect::<Vec<_>>() {
                self.check_upto(index, watch_id, header.revision);
            }
            return;
        }
        let client = &mut self.clients[index];
        if let Some(canceling) =
            client.canceling.get_mut(&response.watch_id).filter(|canceling| **canceling > 0)
        {
            *canceling -= u32::from(response.canceled);
            return;
        }
        let Some(received) = client.watchers.get_mut(&response.watch_id) else { return };
        if response.created {
            received.created = true;
            return;
        }
        if response.canceled {
            if response.compact_revision > 0 {
                assert!(received.created, "`created` is the first response");
                received.compacted = Some(response.compact_revision);
            }
            return;
        }
        assert!(received.created, "`created` is the first response");
        if response.events.is_empty() {
            return self.check_upto(index, response.watch_id, header.revision);
        }
        let last_before = received.events.last().map_or(0, |(main, _)| *main);
        for event in response.events {
            let main = event.kv.as_ref().unwrap().mod_revision;
            let new_revision = main > last_before;
            assert!(new_revision || received.is_fragment_open, "a revision in two responses");
            assert!(header.revision >= main, "{header:?} before {main}");
            received.events.push((main, event));
        }
        received.is_fragment_open = response.fragment;
        assert!(!response.fragment || received.fragment);
    }

    /// Returns the events that a watcher needs up to a revision, with their previous versions.
    fn expected(
        &self,
        received: &Received,
        upto: i64,
    ) -> Vec<(i64, mvccpb::Event, Option<mvccpb::KeyValue>)> {
        self.history
            .iter()
            .filter(|change| change.main >= received.start && change.main <= upto)
            .filter(|change| received.range.contains(&change.event.kv.as_ref().unwrap().key))
            .filter(|change| {
                let deletes = change.event.r#type == 1;
                if deletes { !received.filter.no_delete } else { !received.filter.no_put }
            })
            .map(|change| (change.main, change.event.clone(), change.prev.clone()))
            .collect()
    }

    fn check_upto(&self, index: usize, watch_id: i64, upto: i64) {
        let received = &self.clients[index].watchers[&watch_id];
        if received.compacted.is_some() || !received.created {
            return;
        }
        let last = received.events.last().map_or(0, |(main, _)| *main);
        assert!(last <= upto, "watcher {watch_id} got progress {upto} after event {last}");
        let expected = self.expected(received, upto);
        let found: Vec<_> = received.events.iter().filter(|(main, _)| *main <= upto).collect();
        assert_eq!(found.len(), expected.len(), "watcher {watch_id} up to {upto}: {received:?}");
        for ((main, event), (at, wanted, prev)) in found.into_iter().zip(expected) {
            assert_eq!((*main, event.r#type, &event.kv), (at, wanted.r#type, &wanted.kv));
            if let Some(sent) = &event.prev_kv {
                assert!(received.filter.prev_kv);
                assert_eq!(Some(sent), prev.as_ref());
            } else if received.filter.prev_kv && prev.is_some() {
                assert!(self.view.compact_revision() >= at, "a previous version is missing");
            }
        }
    }

    /// Serves every stream until it is idle, and checks that every watcher has its events.
    fn finish(mut self) {
        while self.hub.advance(&self.view, &self.store).unwrap() {}
        for index in 0..self.clients.len() {
            let mut rounds = 0;
            while self.pull(index) {
                rounds += 1;
                assert!(rounds < 10_000, "the stream is never idle");
            }
        }
        let compacted = self.view.compact_revision();
        for index in 0..self.clients.len() {
            for (&watch_id, received) in &self.clients[index].watchers {
                assert!(received.created, "watcher {watch_id} was not created");
                match received.compacted {
                    None => self.check_upto(index, watch_id, self.current),
                    Some(at) => {
                        assert!(at <= compacted);
                        let upto = received.events.last().map_or(0, |(main, _)| *main);
                        let expected = self.expected(received, upto);
                        assert_eq!(received.events.len(), expected.len());
                        // The next event that the watcher needed was compacted.
                        let next =
                            received.events.last().map_or(received.start, |(main, _)| main + 1);
                        assert!(next < at, "canceled at {at}, but needs only {next}");
                    }
                }
            }
        }
    }
}

fn step() -> impl Strategy<Value = Step> {
    let filter = (any::<bool>(), prop::bool::weighted(0.1), prop::bool::weighted(0.1))
        .prop_map(|(prev_kv, no_put, no_delete)| Filter { no_put, no_delete, prev_kv });
    let create = (0..4usize, any::<(u8, u8)>(), 0..12i64, filter, prop::bool::weighted(0.2));
    prop_oneof![
        8 => prop::collection::vec((any::<u8>(), prop::bool::weighted(0.3)), 1..4)
            .prop_map(Step::Write),
        2 => prop::collection::vec(any::<(u8, bool)>(), 8..30).prop_map(Step::Write),
        5 => Just(Step::Advance),
        4 => Just(Step::SkipUnwatched),
        2 => Just(Step::ReadNewRows),
        2 => Just(Step::AddNewRows),
        3 => Just(Step::Flush),
        3 => (1..12u8).prop_map(Step::Evict),
        1 => any::<u8>().prop_map(Step::Compact),
        2 => prop_oneof![Just(Step::RunCompaction), Just(Step::Stall)],
        1 => prop_oneof![Just(Step::Open), Just(Step::OpenForLarge)],
        3 => create.prop_map(|(client, range, back, filter, fragment)| Step::Create {
            client, range, back, filter, fragment
        }),
        1 => (0..4usize, 100..104i64)
            .prop_map(|(client, watch_id)| Step::Cancel { client, watch_id }),
        1 => (0..4usize).prop_map(Step::RequestProgress),
        1 => (0..4usize).prop_map(Step::NotifyProgress),
        8 => (0..4usize).prop_map(Step::Pull),
        1 => prop_oneof![9 => Just(Step::Advance), 1 => (0..4usize).prop_map(Step::Close)],
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: quorate_seeds::batch(1500), ..ProptestConfig::default() })]
    #[test]
    fn watchers_get_each_event_once_and_in_order(
        steps in prop::collection::vec(step(), 1..120),
        first in prop_oneof![Just(Step::Open), Just(Step::OpenForLarge)],
        small_bytes in prop::option::of(1..200usize),
    ) {
        let mut test = WatchTest { small_bytes, ..WatchTest::new() };
        test.step(first);
        for step in steps {
            test.step(step);
        }
        test.finish();
    }
}

//! An archiver's process: performs the actions of the real state machine on the model cluster.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use futures_util::future::LocalBoxFuture;

use super::cluster::Cluster;
use super::model::{Ledger, Reading};
use super::store::{Store, file_of, pause};
use super::{Clocks, OWNER, Trace};
use crate::archive::{Archive, ArchiveError, Ends, Opening, Reason, Snapshot, survey};
use crate::archiver::{Action, Archiver, Event, Failure, Part, Upload};

const INTERVAL_MS: i64 = 5000;

/// The parts of the world that tasks use.
#[derive(Clone)]
pub(super) struct Shared {
    pub(super) cluster: Rc<RefCell<Cluster>>,
    pub(super) clocks: Rc<RefCell<Clocks>>,
    pub(super) archive: Rc<Archive>,
    pub(super) store: Rc<Store>,
    pub(super) ledger: Rc<RefCell<Ledger>>,
    /// The lines of tasks that the event log has not shown yet, each with its position in the journal.
    pub(super) unlogged: Rc<RefCell<VecDeque<(usize, String)>>>,
}

impl Shared {
    pub(super) fn log(&self, line: String) {
        self.unlogged.borrow_mut().push_back((self.store.tick(), line));
    }
}

pub(super) struct Process {
    machine: usize,
    shared: Shared,
    pub(super) archiver: Archiver,
    /// The process of the cluster that the connection has reached.
    connected: u64,
    /// The snapshot of the last connection. The next connection waits for all uploads.
    reading: Rc<Cell<Reading>>,
    /// Whether the uploads are delayed.
    pub(super) is_held: bool,
    /// The next revision of the watch.
    watch: Option<i64>,
    requests: Vec<LocalBoxFuture<'static, Event>>,
    writes: Vec<LocalBoxFuture<'static, Event>>,
}

pub(super) fn poll<T>(task: &mut LocalBoxFuture<'_, T>) -> Option<T> {
    match task.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Some(result),
        Poll::Pending => None,
    }
}

impl Process {
    pub(super) fn start(machine: usize, shared: Shared, mut rng: fastrand::Rng) -> Self {
        let now = shared.clocks.borrow().moment(machine);
        let archiver = Archiver::new(now, INTERVAL_MS, Box::new(move || rng.u32(..)));
        Self {
            machine,
            shared,
            archiver,
            connected: 0,
            reading: Rc::default(),
            is_held: false,
            watch: None,
            requests: Vec::new(),
            writes: Vec::new(),
        }
    }

    /// Advances some of the running actions.
    pub(super) fn turn(&mut self, rng: &mut fastrand::Rng, trace: &mut Trace<'_>) {
        let now = self.shared.clocks.borrow().moment(self.machine);
        if self.archiver.deadline_ms().is_some_and(|deadline_ms| deadline_ms <= now.monotonic_ms) {
            self.deliver(Event::Tick, trace);
        }
        for _ in 0..rng.u32(..8) {
            let tasks =
                if rng.bool() || self.is_held { &mut self.requests } else { &mut self.writes };
            let position = rng.usize(..tasks.len().max(1));
            if let Some(event) = tasks.get_mut(position).and_then(poll) {
                drop(tasks.remove(position));
                self.deliver(event, trace);
            }
        }
        if self.archiver.wants_revisions()
            && let Some(event) = self.read_watch(rng.usize(1..8))
        {
            self.deliver(event, trace);
        }
    }

    fn read_watch(&mut self, count: usize) -> Option<Event> {
        let next = self.watch.as_mut()?;
        let cluster = self.shared.cluster.borrow();
        if cluster.process != self.connected || cluster.compacted > *next {
            return Some(Event::Lost("the watch has ended".to_owned()));
        }
        let new: Vec<_> =
            cluster.now().state.history().take_while(|it| it.revision >= *next).collect();
        let revisions: Vec<_> =
            new.iter().rev().take(count).map(|it| (it.revision, it.changes())).collect();
        *next = revisions.last()?.0 + 1;
        Some(Event::Revisions(revisions))
    }

    pub(super) fn deliver(&mut self, event: Event, trace: &mut Trace<'_>) {
        let machine = self.machine;
        match &event {
            Event::Opened(Ok(opening)) => {
                let continued = opening.continued.map(|tip| tip.chunk.path(tip.timeline.id));
                trace(format_args!("archiver {machine} has opened: {continued:?}"));
            }
            Event::Opened(Err((_, problem))) | Event::Lost(problem) => {
                trace(format_args!("archiver {machine} has lost its session: {problem}"));
            }
            _ => {}
        }
        let now = self.shared.clocks.borrow().moment(machine);
        self.archiver.step(now, event).into_iter().for_each(|action| self.perform(action));
    }

    /// Tells the model which states an object will have.
    fn record(&self, action: &Action) {
        let mut ledger = self.shared.ledger.borrow_mut();
        let cluster = self.shared.cluster.borrow();
        let reading = self.reading.get();
        match action {
            Action::Store(Upload::Timeline(name)) => ledger.add_timeline(name.id, reading),
            Action::Store(Upload::Chunk(_, name, _)) => ledger.add_writer(name.writer, reading),
            Action::StoreBase(base) => ledger.add_base(&cluster, &base.name, reading),
            _ => {}
        }
    }

    fn perform(&mut self, action: Action) {
        self.record(&action);
        let shared = self.shared.clone();
        let text = |error: ArchiveError| error.to_string();
        match action {
            Action::Open(forced) => {
                self.connected = shared.cluster.borrow().process;
                let opening =
                    open(shared, self.machine, self.connected, forced, Rc::clone(&self.reading));
                self.requests
                    .push(Box::pin(async move { Event::Opened(opening.await.map(Box::new)) }));
            }
            Action::Watch(revision) => self.watch = Some(revision),
            Action::Check => {
                let connected = self.connected;
                self.requests.push(Box::pin(async move {
                    let check = {
                        let cluster = shared.cluster.borrow();
                        (cluster.process == connected).then(|| cluster.check())
                    };
                    pause().await;
                    check.map_or(Event::Lost("the check has failed".to_owned()), Event::Checked)
                }));
            }
            Action::Close => {
                self.requests.clear();
                self.watch = None;
            }
            Action::Store(upload) => self.writes.push(Box::pin(async move {
                Event::Stored(upload.store(&shared.archive).await.map_err(text))
            })),
            Action::StoreBase(base) => self.writes.push(Box::pin(async move {
                Event::BaseStored(
                    shared.archive.add_base(&base.name, &base.snapshot).await.map_err(text),
                )
            })),
            Action::Survey { known, own } => self.writes.push(Box::pin(async move {
                Event::Surveyed(survey(&shared.archive, known.as_deref(), own).await.map_err(text))
            })),
        }
    }
}

async fn open(
    shared: Shared,
    machine: usize,
    connected: u64,
    forced: Option<Reason>,
    reading: Rc<Cell<Reading>>,
) -> Result<Opening, Failure> {
    let unreadable = |error: ArchiveError| (Part::Upload, error.to_string());
    shared.archive.create().await.map_err(unreadable)?;
    shared.archive.add_owner(OWNER).await.map_err(unreadable)?;
    let listed_tick = shared.store.tick();
    let ends = Ends::read(&shared.archive).await.map_err(unreadable)?;
    let (id, bytes) = {
        let cluster = shared.cluster.borrow();
        if cluster.process != connected {
            return Err((Part::Cluster, "the member has restarted".to_owned()));
        }
        reading.set(Reading::of(&shared, true, listed_tick, machine));
        (cluster.now().id, cluster.snapshot(true))
    };
    let time_ms = reading.get().time_ms;
    pause().await;
    let snapshot =
        Snapshot::open(file_of(&bytes), "the snapshot").await.expect("the model is intact");
    ends.compare(id, (snapshot, time_ms), forced).await.map_err(unreadable)
}

//! The limit on open connections, which keeps file descriptors free for the data.
//!
//! A member that cannot open a file of its log must end. So connections never use the last
//! [`RESERVED_FILES`] descriptors, as in etcd. A connection beyond the limit waits until another one ends.
//! The limit also holds during recovery, because clients reconnect before recovery has opened its files.
//!
//! ```text
//! 1024 descriptors = 150 for the member + 874 connections, of all listeners together
//! ```
//!
//! A waiting caller must not depend on the goodwill of strangers. So a new connection evicts an old one of these kinds:
//!
//! | limit | evicts | so that idle connections cannot keep out |
//! |---|---|---|
//! | clients | a TLS handshake, a connection to a listener without gRPC, or an idle HTTP/1 connection | gRPC clients |
//! | metrics | any connection | probes |
//! | peers | a caller that is not admitted; admitted members do not count | heartbeats and identity call-backs |
//!
//! An HTTP/1 connection is a *stranger* until one of its RPCs succeeds. Idle strangers go before idle clients.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_base::platform;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;

use super::Account;
use super::threads::{Assignment, ClientThreads};

/// Descriptors that connections leave to the member, as in etcd. The member has about 20 files open. Each
/// listener may hold one more connection, which waits for the limit.
const RESERVED_FILES: u64 = 150;

/// Connections of health checks and metrics, on ports of their own, that take descriptors from the reserve. So a member
/// whose clients use all others still answers probes.
const PROBES_MIN: u64 = 50;
/// Up to this number, such connections get one in [`FILES_PER_PROBE`] descriptors.
const PROBES_MAX: u64 = 500;
const FILES_PER_PROBE: u64 = 64;
/// The most connections on the peer port whose callers are not admitted. They use the reserve too. Each member needs
/// about four, for a few round trips.
const UNADMITTED_PEERS_MAX: usize = 48;

/// However fast connections arrive, each lives for a minimum time. For probes, that time is this much for each
/// connection of the limit. So a listener's full backlog drains within the second that a probe waits.
const PROBE_AGE_PER_CONNECTION: Duration = Duration::from_micros(400);
/// The same time on the peer port. The backlog drains within the 5 s that a call-back waits.
const PEER_AGE_MIN: Duration = Duration::from_millis(150);
const CLIENT_AGE_MIN: Duration = Duration::from_secs(1);
/// On a listener with gRPC, a client of HTTP/1 may always pause for so long.
const CLIENT_PAUSE_MIN: Duration = Duration::from_secs(10);
/// A waiting connection tries again to evict another after this time.
const EVICTION_RETRY: Duration = Duration::from_secs(1);

/// A limit below this many connections is logged as a warning.
const FEW_CONNECTIONS: usize = 1000;

/// The shortest time between two warnings about waiting connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The process may open so few files that the member cannot serve a single connection.
#[derive(Debug, thiserror::Error)]
#[error(
    "the limit of open files is {open_files_max}, and a member needs more than {RESERVED_FILES}; raise it \
     by `ulimit -n`, or LimitNOFILE of the service"
)]
pub struct TooFewFiles {
    open_files_max: u64,
}

/// The limit on open connections. Clones share it.
#[derive(Clone)]
pub struct ConnectionLimit {
    free: Arc<Semaphore>,
    connections_max: usize,
    last_warning: Arc<Mutex<Option<Instant>>>,
    /// `None` if new connections only wait.
    eviction: Option<Eviction>,
}

#[derive(Clone)]
struct Eviction {
    /// The connections that may be evictable, oldest first.
    tasks: Arc<Mutex<VecDeque<Task>>>,
    age_min: Duration,
    /// Names the listeners in the log.
    flag: &'static str,
}

/// The result of an attempt to evict a connection.
enum Attempt {
    Evicted { flag: &'static str },
    TooYoung { wait: Duration },
    NoCandidate,
}

#[derive(Debug, PartialEq, Eq)]
enum Choice {
    Evict { at: usize },
    Wait(Duration),
    NoCandidate,
}

struct Task {
    slot: Weak<Slot>,
    opened: Instant,
    handle: AbortHandle,
}

/// Counts one connection until it ends or is exempt.
#[derive(Default)]
pub(crate) struct Slot {
    permit: Mutex<Option<OwnedSemaphorePermit>>,
    is_kept: AtomicBool,
    is_exempt: AtomicBool,
    account: OnceLock<Account>,
    activity: Mutex<Activity>,
}

/// The facts by which an HTTP/1 connection is evicted.
#[derive(Clone, Copy, Default)]
struct Activity {
    phase: Phase,
    /// An RPC has succeeded.
    is_client: bool,
    /// The connection is evicted only between two requests.
    is_kept_unless_idle: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    /// No request has arrived. A timeout ends this phase.
    #[default]
    Unused,
    Busy,
    Idle {
        since: Instant,
    },
}

/// Frees a slot when its connection ends, even if a request still refers to the slot.
struct Occupied(Arc<Slot>);

impl Slot {
    /// Protects the connection from eviction. It still counts.
    pub(crate) fn keep(&self) {
        self.is_kept.store(true, Relaxed);
    }

    /// Protects the connection from eviction, except between two requests of HTTP/1.
    pub(crate) fn keep_unless_idle(&self) {
        self.activity.lock().is_kept_unless_idle = true;
    }

    /// Notes that the head of an HTTP/1 request has arrived.
    pub(crate) fn note_request(&self) {
        self.activity.lock().phase = Phase::Busy;
    }

    /// Notes that an RPC by HTTP/1 has succeeded.
    pub(crate) fn note_client(&self) {
        self.activity.lock().is_client = true;
    }

    /// Notes that the connection waits for an HTTP/1 request. Returns false before the first request.
    pub(crate) fn note_pause(&self) -> bool {
        let phase = &mut self.activity.lock().phase;
        if *phase == Phase::Busy {
            *phase = Phase::Idle { since: Instant::now() };
        }
        *phase != Phase::Unused
    }

    /// Takes the connection out of the limit. It is never evicted afterwards.
    pub(crate) fn exempt(&self) {
        self.keep();
        self.is_exempt.store(true, Relaxed);
        self.permit.lock().take();
    }

    pub(crate) fn is_exempt(&self) -> bool {
        self.is_exempt.load(Relaxed)
    }

    /// Lets idle connections be evicted before this one while `account` has a request.
    pub(crate) fn spare_while_busy(&self, account: &Account) {
        self.account.get_or_init(|| account.clone());
    }
}

impl Drop for Occupied {
    fn drop(&mut self) {
        self.0.keep();
        self.0.permit.lock().take();
    }
}

impl Task {
    fn is_evictable(&self) -> bool {
        self.slot.upgrade().is_some_and(|slot| !slot.is_kept.load(Relaxed))
    }

    fn activity(&self) -> Activity {
        let Some(slot) = self.slot.upgrade() else { return Activity::default() };
        let activity = *slot.activity.lock();
        // The last response may still wait for the client.
        let is_busy = slot.account.get().is_some_and(Account::is_busy);
        Activity { phase: if is_busy { Phase::Busy } else { activity.phase }, ..activity }
    }
}

impl Activity {
    fn idle_since(self) -> Option<Instant> {
        let Phase::Idle { since } = self.phase else { return None };
        Some(since)
    }

    /// Returns whether the connection goes before the idle clients of a listener with gRPC.
    fn goes_first(self) -> bool {
        let is_idle_stranger = self.idle_since().is_some() && !self.is_client;
        is_idle_stranger || !self.is_kept_unless_idle
    }
}

/// Chooses the connection to evict. `connections` has the age of each, oldest first.
///
/// Among those that go first, the victim is the oldest idle stranger of the older half, or the oldest of all. Without
/// them, the victim is the client with the longest pause.
fn choose(connections: &[(Duration, Activity)], age_min: Duration, now: Instant) -> Choice {
    let numbered = || connections.iter().enumerate();
    let first: Vec<_> = numbered().filter(|(_, (_, activity))| activity.goes_first()).collect();
    let is_dispensable = |activity: &Activity| activity.phase != Phase::Busy && !activity.is_client;
    let idle = first[..first.len() / 2].iter().find(|(_, (_, activity))| is_dispensable(activity));
    if let Some((at, (age, _))) = idle.or(first.first()) {
        return age_min.checked_sub(*age).map_or(Choice::Evict { at: *at }, Choice::Wait);
    }

    let pauses = numbered().filter_map(|(at, (_, activity))| Some((activity.idle_since()?, at)));
    let Some((_, at)) = pauses.min().filter(|(since, _)| *since + CLIENT_PAUSE_MIN <= now) else {
        return Choice::NoCandidate;
    };
    // An unused connection either sends a request at once, or frees its slot by a timeout.
    match connections.iter().find(|(_, activity)| activity.phase == Phase::Unused) {
        Some((age, _)) if *age < EVICTION_RETRY => Choice::Wait(*age),
        Some(_) => Choice::NoCandidate,
        None => Choice::Evict { at },
    }
}

impl Eviction {
    fn new(age_min: Duration, flag: &'static str) -> Option<Self> {
        Some(Self { tasks: Arc::default(), age_min, flag })
    }

    fn evict(&self) -> Attempt {
        let mut tasks = self.tasks.lock();
        tasks.retain(Task::is_evictable);
        let now = Instant::now();
        let facts: Vec<_> = tasks.iter().map(|task| (now - task.opened, task.activity())).collect();
        let at = match choose(&facts, self.age_min, now) {
            Choice::Evict { at } => at,
            Choice::Wait(wait) => return Attempt::TooYoung { wait },
            Choice::NoCandidate => return Attempt::NoCandidate,
        };
        tasks[at].handle.abort();
        tasks.remove(at);
        Attempt::Evicted { flag: self.flag }
    }
}

fn probes_max(open_files_max: u64) -> u64 {
    (open_files_max / FILES_PER_PROBE).clamp(PROBES_MIN, PROBES_MAX)
}

impl ConnectionLimit {
    /// Raises the process limit of open files as far as allowed, as Go does, and derives the limit from it. The
    /// descriptors of `threads` are not available for connections.
    ///
    /// # Errors
    /// If no connection fits: the process prints the error and ends.
    pub fn beside(threads: &ClientThreads) -> Result<Self, TooFewFiles> {
        let limit = getrlimit(Resource::Nofile);
        let raised =
            Rlimit { current: platform::open_files_ceiling(limit), maximum: limit.maximum };
        let open_files_max = match setrlimit(Resource::Nofile, raised) {
            Ok(()) => raised.current,
            // Some kernels refuse a value above a limit of their own.
            Err(_) => limit.current,
        };
        Self::for_open_files(open_files_max.unwrap_or(u64::MAX), threads.files())
    }

    fn for_open_files(open_files_max: u64, thread_files: u64) -> Result<Self, TooFewFiles> {
        if open_files_max <= RESERVED_FILES {
            return Err(TooFewFiles { open_files_max });
        }
        // The default number of threads would still fit into the reserve.
        let other_files = thread_files + probes_max(open_files_max) - PROBES_MIN;
        let connections_max = (open_files_max - RESERVED_FILES).saturating_sub(other_files).max(1);
        let connections_max = usize::try_from(connections_max).unwrap_or(usize::MAX);
        let connections_max = connections_max.min(Semaphore::MAX_PERMITS);
        if connections_max < FEW_CONNECTIONS {
            tracing::warn!(connections_max, open_files_max, "the limit of open files is low");
        }
        let eviction = Eviction::new(CLIENT_AGE_MIN, "--listen-client-urls");
        Ok(Self { eviction, ..Self::new(connections_max) })
    }

    /// Returns the limit for ports that serve only health and metrics.
    pub fn for_probes() -> Self {
        let probes_max = probes_max(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX));
        let age_min = PROBE_AGE_PER_CONNECTION * probes_max as u32;
        let eviction = Eviction::new(age_min, "--listen-metrics-urls");
        Self { eviction, ..Self::new(probes_max as usize) }
    }

    /// Returns the limit for the peer port.
    pub(crate) fn for_peers() -> Self {
        let eviction = Eviction::new(PEER_AGE_MIN, "--listen-peer-urls");
        Self { eviction, ..Self::new(UNADMITTED_PEERS_MAX) }
    }

    pub(crate) fn new(connections_max: usize) -> Self {
        let free = Arc::new(Semaphore::new(connections_max));
        Self { free, connections_max, last_warning: Arc::default(), eviction: None }
    }

    /// Waits until one more connection fits.
    pub(super) async fn acquire(&self) -> Arc<Slot> {
        let permit = match Arc::clone(&self.free).try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => self.permit_beyond_limit().await,
        };
        Arc::new(Slot { permit: Mutex::new(Some(permit)), ..Slot::default() })
    }

    /// Runs a connection until it ends or is evicted.
    pub(super) fn spawn(
        &self,
        runtime: &Handle,
        (slot, assignment): (Arc<Slot>, Assignment),
        connection: impl Future<Output = ()> + Send + 'static,
    ) {
        // Without the box, the task would have space for the large future twice.
        let connection = Box::pin(connection);
        let counted = Arc::downgrade(&slot);
        let occupied = Occupied(slot);
        let task = runtime.spawn(async move {
            connection.await;
            drop((occupied, assignment));
        });
        if let Some(eviction) = &self.eviction {
            let mut tasks = eviction.tasks.lock();
            // Pruning only before the queue grows keeps the cost for each connection constant.
            if tasks.len() == tasks.capacity() {
                tasks.retain(Task::is_evictable);
                let len = tasks.len();
                tasks.reserve(len);
            }
            let handle = task.abort_handle();
            tasks.push_back(Task { slot: counted, opened: Instant::now(), handle });
        }
    }

    /// Waits for the end of another connection, and evicts one if that is allowed.
    async fn permit_beyond_limit(&self) -> OwnedSemaphorePermit {
        let mut permit = std::pin::pin!(Arc::clone(&self.free).acquire_owned());
        let connections_max = self.connections_max;
        loop {
            let pause = match self.eviction.as_ref().map_or(Attempt::NoCandidate, Eviction::evict) {
                Attempt::Evicted { flag } => {
                    if self.is_warning_due() {
                        tracing::warn!(
                            flag,
                            connections_max,
                            "closing the oldest connections of unknown callers, because new ones wait"
                        );
                    }
                    EVICTION_RETRY
                }
                Attempt::TooYoung { wait } => wait,
                Attempt::NoCandidate => {
                    if self.is_warning_due() {
                        tracing::warn!(
                            connections_max,
                            "new connections wait: the limit of open files is reached"
                        );
                    }
                    EVICTION_RETRY
                }
            };
            if let Ok(permit) = tokio::time::timeout(pause, &mut permit).await {
                return permit.expect("the semaphore is never closed");
            }
        }
    }

    fn is_warning_due(&self) -> bool {
        let mut last = self.last_warning.lock();
        let is_due = last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_files_to_the_member() {
        let connections = |open_files_max| {
            let limit = ConnectionLimit::for_open_files(open_files_max, 0);
            limit.map(|limit| limit.connections_max).map_err(|error| error.to_string())
        };
        assert_eq!(connections(1024), Ok(874));
        assert_eq!(connections(151), Ok(1));
        assert_eq!(connections(u64::MAX), Ok(Semaphore::MAX_PERMITS));
        let refusal = "the limit of open files is 150, and a member needs more than 150; raise it by \
                       `ulimit -n`, or LimitNOFILE of the service";
        assert_eq!(connections(150), Err(refusal.to_owned()));
    }

    #[test]
    fn idle_strangers_go_before_idle_clients() {
        let now = Instant::now() + Duration::from_secs(60);
        let idle = |seconds| Phase::Idle { since: now - Duration::from_secs(seconds) };
        let stranger = |phase| Activity { phase, is_client: false, is_kept_unless_idle: true };
        let client = |phase| Activity { is_client: true, ..stranger(phase) };
        let without_grpc = |activity| Activity { is_kept_unless_idle: false, ..activity };
        let crowd = [client(idle(60)), stranger(idle(0)), stranger(idle(0)), stranger(idle(0))];
        let evict = |at| Choice::Evict { at };
        for (activities, expected) in [
            (vec![client(idle(60)), stranger(Phase::Busy), stranger(idle(0))], evict(2)),
            (vec![client(idle(60)), stranger(Phase::Unused)], Choice::NoCandidate),
            (vec![client(idle(9)), stranger(Phase::Busy)], Choice::NoCandidate),
            (vec![client(Phase::Busy), client(idle(20)), client(idle(30))], evict(2)),
            (crowd.map(without_grpc).into(), evict(1)),
        ] {
            let age = Duration::from_secs(60);
            let connections: Vec<_> = activities.into_iter().map(|it| (age, it)).collect();
            assert_eq!(choose(&connections, CLIENT_AGE_MIN, now), expected);
        }
    }
}

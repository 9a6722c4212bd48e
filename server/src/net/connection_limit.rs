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
//! The peer port must not let connections wait for others: idle ones would keep out heartbeats and identity call-backs.
//! So the connections of admitted members do not count, and a new connection evicts the oldest of the rest.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;

use super::threads::{Assignment, ClientThreads};

/// Descriptors that connections leave to the member, as in etcd. The member has about 20 files open. Each
/// listener may hold one more connection, which waits for the limit.
const RESERVED_FILES: u64 = 150;

/// The most connections of health checks and metrics, on ports of their own. They take descriptors from the
/// reserve of the member, so that a member whose clients use all others still answers probes.
const PROBES_MAX: usize = 50;

/// The most connections on the peer port whose callers are not admitted. They use the reserve too. Each member needs
/// about three, for a few round trips.
const UNADMITTED_PEERS_MAX: usize = 48;
/// The pause before an eviction. However fast connections arrive, each lives for [`UNADMITTED_PEERS_MAX`] pauses. A
/// listener's full backlog still drains within the 5 s that a call-back waits.
const EVICTION_PAUSE: Duration = Duration::from_millis(3);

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
    /// Set on the peer port.
    evictable: Option<Arc<Mutex<Tasks>>>,
}

/// The tasks of connections, oldest first.
type Tasks = VecDeque<(Weak<Slot>, AbortHandle)>;

/// Counts one connection until it is dropped or exempt.
pub(crate) struct Slot {
    permit: Mutex<Option<OwnedSemaphorePermit>>,
    is_exempt: AtomicBool,
}

impl Slot {
    /// Takes the connection out of the limit. It is never evicted afterwards.
    pub(crate) fn exempt(&self) {
        self.is_exempt.store(true, Relaxed);
        self.permit.lock().take();
    }

    pub(crate) fn is_exempt(&self) -> bool {
        self.is_exempt.load(Relaxed)
    }
}

impl ConnectionLimit {
    /// Raises the process limit of open files as far as allowed, as Go does, and derives the limit from it.
    ///
    /// # Errors
    /// If no connection fits: the process prints the error and ends.
    pub fn from_open_files() -> Result<Self, TooFewFiles> {
        Self::beside(&ClientThreads::default())
    }

    /// As [`ConnectionLimit::from_open_files`], without the descriptors of `threads`.
    pub(crate) fn beside(threads: &ClientThreads) -> Result<Self, TooFewFiles> {
        let limit = getrlimit(Resource::Nofile);
        let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
        let open_files_max = match setrlimit(Resource::Nofile, raised) {
            Ok(()) => limit.maximum,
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
        let connections_max = (open_files_max - RESERVED_FILES).saturating_sub(thread_files).max(1);
        let connections_max = usize::try_from(connections_max).unwrap_or(usize::MAX);
        let connections_max = connections_max.min(Semaphore::MAX_PERMITS);
        if connections_max < FEW_CONNECTIONS {
            tracing::warn!(connections_max, open_files_max, "the limit of open files is low");
        }
        Ok(Self::new(connections_max))
    }

    /// Returns the limit for ports that serve only health and metrics.
    pub fn for_probes() -> Self {
        Self::new(PROBES_MAX)
    }

    /// Returns the limit for the peer port.
    pub(crate) fn for_peers() -> Self {
        Self { evictable: Some(Arc::default()), ..Self::new(UNADMITTED_PEERS_MAX) }
    }

    pub(crate) fn new(connections_max: usize) -> Self {
        let free = Arc::new(Semaphore::new(connections_max));
        Self { free, connections_max, last_warning: Arc::default(), evictable: None }
    }

    /// Waits until one more connection fits.
    pub(super) async fn acquire(&self) -> Arc<Slot> {
        let permit = match &self.evictable {
            Some(tasks) => self.permit_by_eviction(tasks).await,
            None => self.permit_by_waiting().await,
        };
        Arc::new(Slot { permit: Mutex::new(Some(permit)), is_exempt: AtomicBool::new(false) })
    }

    /// Runs a connection until it ends or is evicted.
    pub(super) fn spawn(
        &self,
        runtime: &Handle,
        (slot, assignment): (Arc<Slot>, Assignment),
        connection: impl Future<Output = ()> + Send + 'static,
    ) {
        // Without the box, the task would have space for the large future twice.
        let (counted, connection) = (Arc::downgrade(&slot), Box::pin(connection));
        let task = runtime.spawn(async move {
            connection.await;
            drop((slot, assignment));
        });
        if let Some(tasks) = &self.evictable {
            let mut tasks = tasks.lock();
            tasks.retain(|(slot, _)| slot.strong_count() > 0);
            tasks.push_back((counted, task.abort_handle()));
        }
    }

    async fn permit_by_eviction(&self, tasks: &Mutex<Tasks>) -> OwnedSemaphorePermit {
        loop {
            if let Ok(permit) = Arc::clone(&self.free).try_acquire_owned() {
                return permit;
            }
            if self.is_warning_due() {
                tracing::warn!(
                    connections_max = self.connections_max,
                    "closing the oldest connections of unknown callers on the peer port; clients use --listen-client-urls"
                );
            }
            tokio::time::sleep(EVICTION_PAUSE).await;
            for (slot, task) in tasks.lock().iter() {
                // An exempt connection has no permit.
                if let Some(permit) = slot.upgrade().and_then(|slot| slot.permit.lock().take()) {
                    task.abort();
                    return permit;
                }
            }
        }
    }

    async fn permit_by_waiting(&self) -> OwnedSemaphorePermit {
        if let Ok(permit) = Arc::clone(&self.free).try_acquire_owned() {
            return permit;
        }
        if self.is_warning_due() {
            let connections_max = self.connections_max;
            tracing::warn!(
                connections_max,
                "new connections wait: the limit of open files is reached"
            );
        }
        let permit = Arc::clone(&self.free).acquire_owned().await;
        permit.expect("the semaphore is never closed")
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
}

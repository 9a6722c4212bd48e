//! The memory that clients take: requests without a reply, and replies that no client has read yet.
//!
//! Each connection has an account. If all connections together take more than the budget, the one that takes most is
//! closed. So a client that reads nothing neither ends the member nor slows other clients down, and a client that reads
//! a large reply may use most of the budget.
//!
//! A connection with many bytes of proposals waits: the server reads nothing further from it until the log has taken
//! some. So the requests of a client that only writes wait in its socket, not in memory.
//!
//! A call counts its request, and the rows of its reply until they are sent. Then the pieces count that wait in HTTP/2
//! for the client.
//!
//! The accounts are estimates. Streams share the large values of new events, so a shared piece of a watch response
//! counts at most [`SHARED_BYTES_MAX`].

use std::collections::HashMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_transport::Certificate;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio_util::sync::PollSemaphore;

/// The memory of a call beside its messages, in bytes.
const CALL_BYTES: usize = 8 << 10;
/// The unary calls of one connection that may wait for their reply or for the client to read it.
pub(crate) const CALLS_MAX: usize = 10_000;
const SHARED_BYTES_MAX: usize = 64 << 10;
/// The most bytes of proposals that one connection may have in the log's queue.
const PROPOSAL_BYTES_MAX: usize = 8 << 20;

tokio::task_local! {
    /// The call that the task answers.
    static CALL: CallMemory;
}

/// The accounts of all connections. Cheap to clone.
#[derive(Clone, Default)]
pub struct ClientMemory {
    used: Arc<Mutex<Used>>,
}

#[derive(Default)]
struct Used {
    bytes_max: usize,
    bytes: usize,
    last_id: u64,
    connections: HashMap<u64, Connection>,
}

struct Connection {
    bytes: usize,
    calls: usize,
    close: oneshot::Sender<usize>,
}

/// The account of a connection. Cheap to clone. After the end of the connection it does nothing.
#[derive(Clone, Default)]
pub struct Account {
    memory: ClientMemory,
    id: u64,
    address: Arc<str>,
    certificate: Option<Arc<Certificate>>,
    proposals: Proposals,
}

/// Gives turns to the proposals of one connection, in the order of their arrival.
#[derive(Clone)]
struct Proposals(Arc<Semaphore>);

/// An open connection, whose account is removed when this is dropped.
pub struct OpenAccount(Account);

/// The memory of one call, which counts until the last clone is dropped.
#[derive(Clone, Default)]
pub(crate) struct CallMemory(Arc<Mutex<Held>>);

/// Memory on an account, until this is dropped.
#[derive(Default)]
struct Held {
    account: Account,
    bytes: usize,
    calls: usize,
}

impl ClientMemory {
    /// Returns accounts that may have `bytes_max` together. 0 stands for a quarter of the memory that the process may use.
    pub fn new(bytes_max: usize) -> Self {
        let bytes_max = if bytes_max == 0 { memory_bytes() / 4 } else { bytes_max };
        Self { used: Arc::new(Mutex::new(Used { bytes_max, ..Used::default() })) }
    }

    /// Opens the account of the client at `address`. The receiver gets the bytes on the account once the connection must be closed.
    pub fn open(&self, address: &str) -> (OpenAccount, oneshot::Receiver<usize>) {
        let (close, closed) = oneshot::channel();
        let mut used = self.used.lock();
        used.last_id += 1;
        let id = used.last_id;
        used.connections.insert(id, Connection { bytes: 0, calls: 0, close });
        let (memory, address, proposals) = (self.clone(), address.into(), Proposals::default());
        (OpenAccount(Account { memory, id, address, certificate: None, proposals }), closed)
    }
}

impl OpenAccount {
    pub fn account(&self) -> Account {
        self.0.clone()
    }
}

impl Drop for OpenAccount {
    fn drop(&mut self) {
        self.0.memory.used.lock().remove(self.0.id);
    }
}

impl Default for Proposals {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(PROPOSAL_BYTES_MAX)))
    }
}

impl Used {
    fn remove(&mut self, id: u64) -> Option<Connection> {
        let removed = self.connections.remove(&id)?;
        self.bytes -= removed.bytes;
        Some(removed)
    }

    /// Closes the largest connections until the others fit into the budget.
    fn enforce(&mut self) {
        while self.bytes > self.bytes_max {
            let largest = self.connections.iter().max_by_key(|(_, connection)| connection.bytes);
            let Some((&id, _)) = largest else { return };
            if let Some(Connection { bytes, close, .. }) = self.remove(id) {
                // Fails if the connection ends at this moment.
                let _ = close.send(bytes);
            }
        }
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)
    }
}

impl Account {
    /// Returns the client's certificate, which the TLS handshake has verified.
    pub fn certificate(&self) -> Option<&Certificate> {
        self.certificate.as_deref()
    }

    pub(crate) fn with_certificate(self, certificate: Option<Arc<Certificate>>) -> Self {
        Self { certificate, ..self }
    }

    /// Returns how many unary calls wait for a reply, or for the client to read it.
    pub(crate) fn calls(&self) -> usize {
        let used = self.memory.used.lock();
        used.connections.get(&self.id).map_or(0, |connection| connection.calls)
    }

    /// Returns a semaphore without permits while proposals of the connection wait for their turn.
    pub fn reading(&self) -> PollSemaphore {
        PollSemaphore::new(Arc::clone(&self.proposals.0))
    }

    /// Waits for the turn of a proposal, which ends when the permit is dropped.
    pub(crate) async fn turn(&self, bytes: usize) -> OwnedSemaphorePermit {
        let proposals = Arc::clone(&self.proposals.0);
        let turn = proposals.acquire_many_owned(bytes.min(PROPOSAL_BYTES_MAX) as u32);
        turn.await.expect("the semaphore is never closed")
    }

    fn hold(&self, bytes: usize, calls: usize) -> Held {
        let mut held = Held { account: self.clone(), bytes: 0, calls: 0 };
        held.set(bytes, calls);
        held
    }

    pub(crate) fn hold_call(&self, is_unary: bool) -> CallMemory {
        CallMemory(Arc::new(Mutex::new(self.hold(CALL_BYTES, is_unary.into()))))
    }

    /// Returns a piece of a reply that is on the account until it is sent.
    pub(crate) fn hold_piece(&self, piece: Bytes, is_unary: bool, may_be_shared: bool) -> Bytes {
        struct Unsent(Bytes, #[expect(dead_code, reason = "held until the piece is sent")] Held);
        impl AsRef<[u8]> for Unsent {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        let is_shared = may_be_shared && !piece.is_unique();
        let bytes = if is_shared { piece.len().min(SHARED_BYTES_MAX) } else { piece.len() };
        let held = self.hold(CALL_BYTES + bytes, is_unary.into());
        Bytes::from_owner(Unsent(piece, held))
    }
}

impl CallMemory {
    /// Returns the memory of the call that this task answers.
    pub(crate) fn current() -> Self {
        CALL.try_with(Self::clone).unwrap_or_default()
    }

    /// Runs `answer` as a part of this call.
    pub(crate) async fn scope<T>(&self, answer: impl Future<Output = T>) -> T {
        CALL.scope(self.clone(), answer).await
    }

    /// Polls the body of the reply as a part of this call.
    pub(crate) fn sync_scope<T>(&self, poll: impl FnOnce() -> T) -> T {
        CALL.sync_scope(self.clone(), poll)
    }

    pub(crate) fn add_rows(&self, rows: &[Bytes]) {
        self.replace(0, rows.iter().map(|row| size_of::<Bytes>() + row.len()).sum());
    }

    /// Counts `new` bytes instead of `old` ones.
    pub(crate) fn replace(&self, old: usize, new: usize) {
        let mut held = self.0.lock();
        let (bytes, calls) = (held.bytes.saturating_sub(old).max(CALL_BYTES) + new, held.calls);
        held.set(bytes, calls);
    }
}

impl Held {
    fn set(&mut self, bytes: usize, calls: usize) {
        let mut used = self.account.memory.used.lock();
        if let Some(connection) = used.connections.get_mut(&self.account.id) {
            connection.bytes = connection.bytes + bytes - self.bytes;
            connection.calls = connection.calls + calls - self.calls;
            used.bytes = used.bytes + bytes - self.bytes;
            used.enforce();
        }
        (self.bytes, self.calls) = (bytes, calls);
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.set(0, 0);
    }
}

/// Returns the memory that the process may use: that of its control groups, or of the machine.
fn memory_bytes() -> usize {
    let root = Path::new("/sys/fs/cgroup");
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let own = groups.lines().filter_map(|line| line.rsplit_once(':')?.1.strip_prefix('/'));
    let limits = own.chain([""]).flat_map(|group| {
        [
            root.join(group).join("memory.max"),
            root.join("memory").join(group).join("memory.limit_in_bytes"),
        ]
    });
    let limits = limits.filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok());
    let machine = rustix::system::sysinfo();
    let machine_bytes = machine.totalram as u64 * u64::from(machine.mem_unit);
    usize::try_from(limits.chain([machine_bytes]).min().unwrap_or(u64::MAX)).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn largest_connection_is_closed_beyond_budget() {
        let memory = ClientMemory::new(1000);
        let [(small, mut small_closed), (large, mut large_closed)] =
            ["a", "b"].map(|client| memory.open(client));
        let _small = small.account().hold(300, 0);
        let mut held = large.account().hold(700, 0);
        assert!(large_closed.try_recv().is_err(), "the budget is not exceeded");
        held.set(701, 0);
        assert_eq!(large_closed.try_recv(), Ok(701));
        assert!(small_closed.try_recv().is_err());
        drop((held, large));
        let _more = small.account().hold(700, 0);
        assert!(small_closed.try_recv().is_err(), "the memory of the closed connection is free");
    }

    #[test]
    fn only_shared_values_of_events_count_little() {
        let memory = ClientMemory::new(usize::MAX);
        let (open, _closed) = memory.open("a");
        let counted = |value: Bytes| {
            let _piece = open.account().hold_piece(value, false, true);
            memory.used.lock().bytes - CALL_BYTES
        };
        let value = Bytes::from(vec![1; 1 << 20]);
        assert_eq!(counted(value.clone()), SHARED_BYTES_MAX);
        assert_eq!(counted(value), 1 << 20);
    }

    #[test]
    fn reply_is_held_until_it_is_sent() {
        let memory = ClientMemory::new(usize::MAX);
        let (open, _closed) = memory.open("a");
        let piece = open.account().hold_piece(Bytes::from_static(b"reply"), true, false);
        let rest = piece.slice(2..);
        drop(piece);
        assert_eq!((open.account().calls(), &rest[..]), (1, &b"ply"[..]));
        drop(rest);
        assert_eq!((open.account().calls(), memory.used.lock().bytes), (0, 0));
    }

    #[tokio::test]
    async fn connection_is_not_read_while_proposals_wait() {
        let (open, _closed) = ClientMemory::new(usize::MAX).open("a");
        let (mut reading, account) = (open.account().reading(), open.account());
        let first = account.turn(PROPOSAL_BYTES_MAX).await;
        let mut second = Box::pin(account.turn(PROPOSAL_BYTES_MAX));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(second.as_mut().poll(&mut cx).is_pending());
        assert!(reading.poll_acquire(&mut cx).is_pending());
        drop(first);
        assert!(reading.poll_acquire(&mut cx).is_pending(), "the second proposal came first");
        drop(second.await);
        assert!(reading.poll_acquire(&mut cx).is_ready());
    }

    #[test]
    fn process_has_some_memory() {
        assert!((64 << 20..1 << 50).contains(&memory_bytes()), "{}", memory_bytes());
    }
}

//! Lets each piece of a large reply wait for its turn, so that a flood of lists holds little memory.
//!
//! A piece needs two permits for its bytes, and waits for them before its rows are read. Its connection grants one in the order of
//! arrival, and the listener the other in fair order. It keeps both until it is sent or its connection stalls, at most [`HOLD_MAX`].
//!
//! So a client that does not read soon delays no other reply. A piece that has lost its permits still counts for
//! the budget of its listener.

use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};
use tokio::time::{sleep, timeout};

use super::{Account, CallMemory};
use crate::member::fair::FairSemaphore;

/// The bytes of the pieces of a listener.
const LISTENER_BYTES_MAX: usize = 64 << 20;
/// The bytes of the pieces of one connection. Bytes on their way to the client are in the kernel, and do not count.
const CONNECTION_BYTES_MAX: usize = 2 << 20;
/// A connection has stalled if it takes less than [`PROGRESS_BYTES_MIN`] in this time.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_BYTES_MIN: u64 = 16 << 10;
/// Ends the turn of a slow client, and of a stream that is not read although its connection is.
const HOLD_MAX: Duration = Duration::from_secs(3);

/// The permits of all connections of a listener. Cheap to clone.
#[derive(Clone)]
pub(super) struct ListenerReads(FairSemaphore);

/// The permits of one connection.
pub(super) struct ConnectionReads(Semaphore);

impl ListenerReads {
    /// Takes at most a quarter of the listener's budget, so that the budget closes no connection for reads that could wait.
    pub(super) fn within(budget_bytes: usize) -> Self {
        let reads = Self(FairSemaphore::new(0));
        reads.fit(budget_bytes);
        reads
    }

    /// Adapts to a changed budget.
    pub(super) fn fit(&self, budget_bytes: usize) {
        self.0.set_capacity((budget_bytes / 4).clamp(1, LISTENER_BYTES_MAX));
    }
}

impl Default for ListenerReads {
    fn default() -> Self {
        Self::within(usize::MAX)
    }
}

impl Default for ConnectionReads {
    fn default() -> Self {
        Self(Semaphore::new(CONNECTION_BYTES_MAX))
    }
}

/// Waits until the current call may read `bytes` for the next piece of its reply.
pub(crate) async fn wait_for_read_turn(bytes: usize) {
    let memory = CallMemory::current();
    let account = memory.account();
    let sent: oneshot::Receiver<Infallible> = memory.until_sent();
    let (grant, granted) = oneshot::channel();
    // hyper does not poll a body whose client does not read, so a task of its own keeps the permits.
    tokio::spawn(async move {
        tokio::select! {
            biased;
            _ = sent => {}
            () = keep_turn(&account, bytes, grant) => {}
        }
    });
    // Fails only while the runtime ends.
    let _ = granted.await;
}

async fn keep_turn(account: &Account, bytes: usize, grant: oneshot::Sender<()>) {
    let (listener, connection) = account.large_reads();
    let _of_connection = connection.0.acquire_many(bytes.min(CONNECTION_BYTES_MAX) as u32).await;
    let _of_listener = listener.0.acquire(account.client(), bytes).await;
    // Fails if the call has ended.
    let _ = grant.send(());
    let _ = timeout(HOLD_MAX, stalled(account)).await;
}

/// Returns once a connection takes hardly any bytes.
async fn stalled(account: &Account) {
    loop {
        let before = account.sent_bytes();
        sleep(PROGRESS_INTERVAL).await;
        if account.sent_bytes() - before < PROGRESS_BYTES_MIN {
            return;
        }
    }
}

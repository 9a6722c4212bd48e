//! Lets large reads wait for their turn, so that a flood of lists holds little memory.
//!
//! A read needs two permits for the bytes of its rows, and waits for them before it reads the first row:
//!
//! | permit of | order | is kept |
//! |---|---|---|
//! | its connection | arrival | until the reply is sent, at most [`CONNECTION_HOLD_MAX`] |
//! | the listener | fair | until the reply is sent or its connection stalls, at most [`LISTENER_HOLD_MAX`] |
//!
//! So a client that does not read soon delays only its own connection. A reply that has lost its permits still counts for
//! the budget of its listener.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{sleep, timeout};

use super::{Account, CallMemory};
use crate::fair::{FairSemaphore, Permit};

/// The bytes of all large reads of a listener.
const LISTENER_BYTES_MAX: usize = 128 << 20;
/// The bytes of the large reads of one connection.
const CONNECTION_BYTES_MAX: usize = 80 << 20;
/// A connection has stalled if it takes less than [`PROGRESS_BYTES_MIN`] in this time.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_BYTES_MIN: u64 = 256 << 10;
/// Ends the turn of a stream that is not read, although its connection is.
const LISTENER_HOLD_MAX: Duration = Duration::from_secs(3);
/// A client may want to read a later reply first, and a proxy may have other clients on the connection.
const CONNECTION_HOLD_MAX: Duration = Duration::from_secs(20);

/// The permits of all connections of a listener. Cheap to clone.
#[derive(Clone)]
pub(super) struct ListenerReads(FairSemaphore);

/// The permits of one connection.
pub(super) struct ConnectionReads(Arc<Semaphore>);

/// The turn of a large read.
pub(crate) struct ReadTurn {
    of_connection: OwnedSemaphorePermit,
    of_listener: Permit,
    memory: CallMemory,
}

impl ListenerReads {
    /// Takes at most half of the listener's budget, so that the budget closes no connection for reads that could wait.
    pub(super) fn within(budget_bytes: usize) -> Self {
        Self(FairSemaphore::new((budget_bytes / 2).clamp(1, LISTENER_BYTES_MAX)))
    }
}

impl Default for ListenerReads {
    fn default() -> Self {
        Self::within(usize::MAX)
    }
}

impl Default for ConnectionReads {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(CONNECTION_BYTES_MAX)))
    }
}

impl ReadTurn {
    /// Waits until a call may read `bytes`. A call must take only one turn, or calls could wait for each other.
    pub(crate) async fn wait(memory: CallMemory, bytes: usize) -> Self {
        let account = memory.account();
        let (listener, connection) = account.large_reads();
        let own_bytes = bytes.min(CONNECTION_BYTES_MAX) as u32;
        let of_connection = Arc::clone(&connection.0).acquire_many_owned(own_bytes).await;
        Self {
            of_connection: of_connection.expect("the semaphore is never closed"),
            of_listener: listener.0.acquire(account.client(), bytes).await,
            memory,
        }
    }

    /// Keeps the turn while the client takes the reply. Call this once the rows are read.
    pub(crate) fn keep_until_sent(self) {
        let Self { of_connection, of_listener, memory } = self;
        let account = memory.account();
        let sent: oneshot::Receiver<Infallible> = memory.until_sent();
        let expired = async move {
            let _ = timeout(LISTENER_HOLD_MAX, stalled(&account)).await;
            drop(of_listener);
            std::future::pending::<()>().await;
        };
        tokio::spawn(timeout(CONNECTION_HOLD_MAX, async move {
            tokio::select! {
                _ = sent => {}
                () = expired => {}
            }
            drop(of_connection);
        }));
    }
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

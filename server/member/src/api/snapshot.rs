//! `Maintenance.Snapshot`: a backup of the whole state, as a file that `etcdutl` can restore.
//!
//! The file is sent in messages of 32 KiB, each with the number of bytes that remain. The last message is the
//! SHA-256 of the file. The file is produced in parts on threads for blocking work, and at most one part
//! waits for the client meanwhile. A client that reads nothing for the time of a pin loses
//! its snapshot.
//!
//! A request that waits for a slot gets no response until its turn, which may take as long as the slowest downloads.
//! Its stream cannot say so, because etcd's clients take each message for a part of the file. So the client asks in the
//! metadata of `Status`, under [`SNAPSHOT_QUEUE`](quorate_proto::SNAPSHOT_QUEUE).

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_base::etcd_version::ETCD_CLUSTER_VERSION;
use quorate_base::process_memory;
use quorate_logic::auth::Rights;
use quorate_logic::mvcc::read::{History, ReadError};
use quorate_proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use quorate_storage::backup::{Backup, BackupError};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::caller::Caller;
use super::context::Context;
use super::errors::Refusal;
use super::judged::Judged;
use crate::net::{COPY_SKEW_BYTES, CallMemory};
use crate::runtime::handle::Capture;

/// Bytes of the file in one message, as in etcd.
const CHUNK_BYTES: usize = 32 * 1024;
/// Messages that may wait for the client: those of one part, so that the next part is read while they are sent.
const CHUNKS_WAITING_MAX: usize = PART_BYTES / CHUNK_BYTES;
/// The file is produced in parts of at least this many bytes.
const PART_BYTES: usize = 1 << 20;
/// Steps in which the length of the file is measured, before another thread may get its turn.
const MEASURE_STEPS: usize = 16;
/// Snapshots that are sent at the same time. Each one delays compaction.
const SNAPSHOTS_MAX: usize = 4;
/// Requests that may wait for their turn. Such a request holds no history yet, so it costs almost nothing.
const WAITING_MAX: usize = 64;
/// How often the first waiting request looks for a free slot. A slot also becomes free when its pin expires, without any event.
const SLOT_POLL: Duration = Duration::from_millis(50);
/// A snapshot may take one part in so many of the free memory, to find its length in the key index.
const MEMORY_SHARE: usize = 8 * SNAPSHOTS_MAX;

pub(crate) type SnapshotStream = Judged<ReceiverStream<Result<SnapshotResponse, Status>>>;
type Messages = mpsc::Sender<Result<SnapshotResponse, Status>>;

/// Limits the snapshots that are sent at the same time.
pub(crate) struct Snapshots {
    /// Has a permit for each request that may wait.
    queue: Semaphore,
    /// Admits one capture at a time, in the order of arrival, so that the limit is checked before the next one.
    capture: Semaphore,
    /// The pinned keys of each snapshot. A snapshot counts until its pin is dropped or expires.
    sent: Mutex<Vec<Weak<History>>>,
    /// Counts the steps of measuring and the messages of all snapshots. It stands still if the disk hangs.
    steps: Arc<AtomicU64>,
}

impl Snapshots {
    pub(crate) fn new() -> Self {
        Self {
            queue: Semaphore::new(WAITING_MAX),
            capture: Semaphore::new(1),
            sent: Mutex::default(),
            steps: Arc::default(),
        }
    }

    /// Returns the number for [`SNAPSHOT_QUEUE`](quorate_proto::SNAPSHOT_QUEUE), or `None` if no request waits for a slot.
    pub(super) fn queue_progress(&self) -> Option<u64> {
        let is_waiting = self.queue.available_permits() < WAITING_MAX && !self.has_free_slot();
        is_waiting.then(|| self.steps.load(Relaxed))
    }

    /// Waits for a free slot, captures the state that this member has applied by then, and starts to send it.
    ///
    /// # Errors
    /// Too many requests are waiting already, or the member stops.
    pub(crate) async fn start(
        &self,
        context: Context,
        caller: &Caller,
    ) -> Result<SnapshotStream, Status> {
        let permit = tokio::select! {
            biased;
            permit = self.wait_for_slot() => permit?,
            // A download that began now would delay the stop, which might then cut it off.
            () = caller.account.stopping() => return Err(Refusal::STOPPING.into()),
        };
        let capture = context.handle().capture().await.map_err(Refusal::from)?;
        // The capture may have writes that followed a revocation.
        let check = |rights: Rights<'_>| rights.root();
        context.judge(caller, check)?;
        capture.history.name_client(format!("Snapshot for {}", caller.account));
        self.sent.lock().push(Arc::downgrade(&capture.history));
        drop(permit);
        let history = Arc::downgrade(&capture.history);
        CallMemory::current().renew_while_waiting(move || {
            if let Some(history) = history.upgrade() {
                history.renew_pin();
            }
        });
        let revision = capture.history.revision();
        tracing::info!(revision, "sending a snapshot to a client");

        let (messages, stream) = mpsc::channel(CHUNKS_WAITING_MAX);
        let request = ("Snapshot", SnapshotRequest {});
        let stream = Judged::new(ReceiverStream::new(stream), &context, caller, request, check);
        let steps = Arc::clone(&self.steps);
        tokio::spawn(async move {
            let started = Instant::now();
            match send(&context, capture, &messages, &steps).await {
                Ok(()) => tracing::info!(revision, "sent a snapshot to a client"),
                Err(status) => {
                    tracing::warn!(revision, reason = status.message(), "snapshot not sent");
                    // Fails if the client has cancelled the call.
                    let _ = messages.send(Err(status)).await;
                }
            }
            let seconds = started.elapsed().as_secs_f64();
            context.metrics().disk.snapshot_seconds.observe(seconds);
        });
        Ok(stream)
    }

    /// No other request can take the slot while the caller holds the returned permit.
    async fn wait_for_slot(&self) -> Result<SemaphorePermit<'_>, Refusal> {
        let _waiting = self.queue.try_acquire().map_err(|_| Refusal::TOO_MANY_REQUESTS)?;
        let permit = self.capture.acquire().await.map_err(|_| Refusal::STOPPED)?;
        while !self.has_free_slot() {
            tokio::time::sleep(SLOT_POLL).await;
        }
        Ok(permit)
    }

    fn has_free_slot(&self) -> bool {
        let mut sent = self.sent.lock();
        sent.retain(|history| history.upgrade().is_some_and(|history| history.is_pinned()));
        sent.len() < SNAPSHOTS_MAX
    }
}

/// Sends the whole file and its digest.
async fn send(
    context: &Context,
    capture: Capture,
    messages: &Messages,
    steps: &AtomicU64,
) -> Result<(), Status> {
    let refuse = |error| match error {
        BackupError::Read(ReadError::Rows(error)) if error.is_damage() => {
            corrupt(context, &error.to_string())
        }
        BackupError::Read(ReadError::Rows(error)) if context.handle().is_fault_of_store(&error) => {
            Status::unavailable(
                "the disk has failed a read; try again, or save from another member",
            )
        }
        BackupError::Read(error) => context.refuse_read(error),
        BackupError::Torn { .. } => corrupt(context, DIFFERS),
    };
    let keys = (capture.history, Arc::clone(context.handle().rows()));
    let cluster_id = context.handle().status().cluster_id.load(Relaxed);
    // On another thread, because there may be a million leases.
    let begin = move || {
        let backup = Backup::new(keys, &capture.inventory, cluster_id, ETCD_CLUSTER_VERSION);
        let free_bytes = process_memory::free_bytes(process_memory::limit_bytes());
        Box::new(backup.measured_in_index(free_bytes / MEMORY_SHARE))
    };
    let mut backup = blocking(begin).await?;

    let mut remaining_bytes = loop {
        let measured;
        (backup, measured) = blocking(move || {
            let measured = measure(&mut backup);
            (backup, measured)
        })
        .await?;
        steps.fetch_add(1, Relaxed);
        if let Some(bytes) = measured.map_err(refuse)? {
            break bytes;
        }
        if messages.is_closed() {
            return Err(cancelled());
        }
    };

    let mut part = part_after(&[]);
    loop {
        let written;
        (backup, part, written) = blocking(move || {
            let written = write_part(&mut backup, &mut part);
            (backup, part, written)
        })
        .await?;
        let has_more = written.map_err(refuse)?;
        let mut unsent = Bytes::from(part).slice(COPY_SKEW_BYTES..);
        while unsent.len() >= CHUNK_BYTES || (!has_more && !unsent.is_empty()) {
            let blob = unsent.split_to(unsent.len().min(CHUNK_BYTES));
            remaining_bytes -= blob.len() as u64;
            let message = messages.send(Ok(response(blob, remaining_bytes))).await;
            message.map_err(|_| cancelled())?;
            steps.fetch_add(1, Relaxed);
        }
        if !has_more {
            let digest = Bytes::copy_from_slice(&backup.digest());
            // A client discards a file without its digest.
            let is_whole = blocking(move || backup.matches_index()).await?;
            if !is_whole.map_err(|error| context.refuse_read(error))? {
                return Err(corrupt(context, DIFFERS));
            }
            let message = messages.send(Ok(response(digest, remaining_bytes))).await;
            return message.map_err(|_| cancelled());
        }
        // Less than a message: the next part continues it.
        part = part_after(&unsent);
    }
}

/// Returns the buffer for a part that begins with `rest`. Without the skew, each message would be copied at the slow distance.
fn part_after(rest: &[u8]) -> Vec<u8> {
    let mut part = Vec::with_capacity(2 * PART_BYTES);
    part.resize(COPY_SKEW_BYTES, 0);
    part.extend_from_slice(rest);
    part
}

fn response(blob: Bytes, remaining_bytes: u64) -> SnapshotResponse {
    let version = ETCD_CLUSTER_VERSION.to_owned();
    SnapshotResponse { header: None, remaining_bytes, blob, version }
}

const DIFFERS: &str = "the rows of the state store differ from the key index";

/// Reports damage. Even a lone member goes on, so that a backup stops no service.
fn corrupt(context: &Context, reason: &str) -> Status {
    context.handle().report_damage(reason);
    Status::data_loss(
        "the state store is corrupt; save from another member, or stop this one and run \
         `quorate snapshot save FILE --data-dir DIRECTORY`",
    )
}

fn cancelled() -> Status {
    Status::cancelled("the client has cancelled the call")
}

/// Runs work that may wait for the disk on another thread.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| Status::internal(format!("cannot create a snapshot: {error}")))
}

/// Returns the length of the file in bytes, or `None` if that needs more steps.
fn measure(backup: &mut Backup) -> Result<Option<u64>, BackupError> {
    for _ in 0..MEASURE_STEPS {
        if let Some(bytes) = backup.measure()? {
            return Ok(Some(bytes));
        }
    }
    Ok(None)
}

/// Appends the next part of the file. Returns whether more follows.
fn write_part(backup: &mut Backup, part: &mut Vec<u8>) -> Result<bool, BackupError> {
    while backup.write(part)? {
        if part.len() >= PART_BYTES {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use quorate_logic::mvcc::read::View;
    use quorate_logic::mvcc::{KeySpace, Limits};

    use super::*;

    #[tokio::test]
    async fn requests_wait_in_a_bounded_queue_until_a_pin_is_dropped() {
        let view = View::new(KeySpace::new(Limits::window(1 << 20)));
        let snapshots = Snapshots::new();
        let mut pinned: Vec<_> = (0..SNAPSHOTS_MAX).map(|_| view.history()).collect();
        snapshots.sent.lock().extend(pinned.iter().map(Arc::downgrade));
        assert_eq!(snapshots.queue_progress(), None);
        let mut waiting: Vec<_> =
            (0..WAITING_MAX).map(|_| Box::pin(snapshots.wait_for_slot())).collect();
        assert!(waiting.iter_mut().all(|request| request.now_or_never().is_none()));
        assert_eq!(snapshots.wait_for_slot().await.err(), Some(Refusal::TOO_MANY_REQUESTS));

        // A cancelled request leaves the queue, also from its head.
        drop(waiting.remove(0));
        assert!(snapshots.wait_for_slot().now_or_never().is_none());
        assert_eq!(snapshots.queue_progress(), Some(0));
        pinned.pop();
        assert_eq!(snapshots.queue_progress(), None);
        assert!(waiting.remove(0).await.is_ok());
    }
}

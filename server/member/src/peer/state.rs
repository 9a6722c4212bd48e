//! State snapshots on the wire: the leader sends its whole state to a member that lags too far for the log.
//!
//! A member sends compressed rows only to a receiver that has said that it takes them. That receiver may be rolled back
//! to release 0.8 just before the transfer, and the channel would then reconnect to the new process. Release 0.8 ignores the
//! field with the compressed row, but then computes another checksum than the sender. So it refuses the state, instead of
//! storing empty rows, and gets plain rows in the next attempt.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_base::process_memory;
use quorate_logic::consensus::ConfState;
use quorate_logic::mvcc::read::ReadError;
use quorate_logic::mvcc::{Row, RowKey};
use quorate_logic::replica::Event;
use quorate_logic::state_machine::{LineageRecord, StateCopy, Table, TableRow};
use quorate_proto::quoratepb as pb;
use quorate_proto::quoratepb::peer_client::PeerClient;
use quorate_storage::data_dir::DataDir;
use quorate_storage::fs::SharedFs;
use quorate_storage::state::{
    Compression, Fault, Identity, ReceiveError, SentForms, SentPart, SentRow, StateHead,
    StateReceiver, StateSource, remove_received,
};
use tokio::sync::{Mutex, Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use super::progress::Arrivals;
use super::repair::TICKET_KEY;
use super::{Connected, Peer, Peers, level};
use crate::runtime::handle::{Capture, Handle, RequestError};
use crate::telemetry::IntGauge;

/// Parts that wait for the socket.
const PARTS_AHEAD: usize = 2;
/// The longest wait for further bytes. A former leader with a hanging disk must not keep out the state of the next one.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after a failed attempt, which doubles with each one. Then raft finds out whether the member still needs a
/// state.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(20);
/// A [`Misfit`] lasts so many times as long as its transfer has taken, up to a bound.
const MISFIT_PAUSE_FACTOR: u32 = 10;
const MISFIT_PAUSE_MAX: Duration = Duration::from_secs(300);
/// A [`Misfit`] ends once the state has shrunk by this share, or once so many more bytes are free.
const MISFIT_SHRINK_SHARE: u64 = 16;
const MISFIT_FREED_BYTES: u64 = 1 << 20;

/// The details of a status about a full disk, and about any other failure to store a state.
const NO_SPACE: &[u8] = b"quorate: no space";
const WRITE_ERROR: &[u8] = b"quorate: write error";

/// The pauses between the failed attempts to send a state to one peer.
#[derive(Default)]
pub struct RetryPause(Duration);

impl RetryPause {
    /// Returns the next pause.
    pub fn after_failure(&mut self) -> Duration {
        self.0 = (2 * self.0).clamp(RETRY_PAUSE, RETRY_PAUSE_MAX);
        self.0
    }
}

/// The states for one peer.
#[derive(Default)]
pub(super) struct Outgoing {
    /// A state snapshot that the peer needs. A newer one replaces it.
    pub(super) needed: parking_lot::Mutex<Option<Capture>>,
    pub(super) waits: Notify,
    /// Held while this member donates its state for a repair.
    pub(super) donating: Mutex<()>,
}

/// The receiver of a state.
pub(super) struct Destination {
    pub(super) id: u64,
    pub(super) channel: Channel,
    /// Ends the transfer.
    pub(super) lost: CancellationToken,
    /// The highest level that the receiver supports.
    pub(super) apply_level: u32,
    pub(super) takes_compressed_rows: bool,
    /// Set if the receiver has asked for the state.
    pub(super) ticket: Option<u64>,
}

/// Sends a state to `peer` whenever the owner asks for it, until the peer is removed from the cluster.
pub(super) async fn run(peers: Peers, peer: Arc<Peer>, handle: Handle) {
    let peer_id = format!("{:x}", peer.id);
    let mut pause = RetryPause::default();
    while !peer.queue.is_closed() {
        peer.state.waits.notified().await;
        let Some(capture) = peer.state.needed.lock().take() else { continue };
        let (index, revision) = (capture.inventory.applied_index, capture.history.revision());
        tracing::info!(peer_id, index, revision, "sending a state snapshot to a lagging member");
        let sending = async {
            let Connected {
                bulk_channel: channel, lost, apply_level, takes_compressed_rows, ..
            } = peer.channel.read().clone().ok_or("the member is not connected")?;
            let destination = Destination {
                id: peer.id,
                channel,
                lost,
                apply_level,
                takes_compressed_rows,
                ticket: None,
            };
            send(&peers, destination, capture, &handle).await
        };
        match sending.await {
            Ok(bytes) => {
                tracing::info!(peer_id, index, bytes, "sent a state snapshot");
                pause = RetryPause::default();
            }
            Err(reason) => {
                tracing::warn!(peer_id, index, reason, "state snapshot not sent");
                tokio::time::sleep(pause.after_failure()).await;
            }
        }
        handle.queue().push_event(Event::StateSent { to: peer.id });
    }
}

/// Returns the number of bytes sent.
pub(super) async fn send(
    peers: &Peers,
    destination: Destination,
    capture: Capture,
    handle: &Handle,
) -> Result<u64, String> {
    let Destination { id, channel, lost, apply_level, takes_compressed_rows, ticket } = destination;
    let forms = if takes_compressed_rows { SentForms::AsStored } else { SentForms::Plain };
    let greeting = pb::Greeting { level: handle.level().get(), ..peers.greeting(id) };
    level::check(id, apply_level, greeting.level).map_err(|status| status.message().to_owned())?;
    let rows = handle.rows().clone();
    let (requests, outgoing) = mpsc::channel(PARTS_AHEAD);
    let runtime = tokio::runtime::Handle::current();
    let reader_lost = lost.clone();
    let handle = handle.clone();
    // Reading may wait for the disk, so another thread does it.
    let read = tokio::task::spawn_blocking(move || {
        let mut source = StateSource::new(
            &capture.history,
            &capture.inventory,
            capture.origin.clone(),
            rows,
            forms,
        );
        let mut first = Some((greeting, head_to_wire(source.head())));
        let (mut checksum, mut bytes) = (0, 0);
        loop {
            let part = source.next_part().map_err(|error| {
                if let ReadError::Rows(error) = &error {
                    handle.report_read_error(error);
                }
                error.to_string()
            })?;
            let is_last = part.is_none();
            let (records, rows) = part_to_wire(part.unwrap_or_default());
            (checksum, bytes) = digest(&records, &rows, (checksum, bytes));
            let (greeting, head) = first.take().unzip();
            let request = pb::StateRequest { greeting, head, records, rows, checksum, is_last };
            // If the receiver closed the stream, its status has the reason.
            let sent = runtime.block_on(reader_lost.run_until_cancelled(requests.send(request)));
            if !matches!(sent, Some(Ok(()))) || is_last {
                return Ok::<u64, String>(bytes);
            }
        }
    });
    let mut client = PeerClient::new(channel);
    let mut request = Request::new(ReceiverStream::new(outgoing));
    if let Some(ticket) = ticket {
        request.metadata_mut().insert(TICKET_KEY, ticket.into());
    }
    let reply = lost.run_until_cancelled(client.state(request)).await;
    let bytes = read.await.map_err(|error| error.to_string())??;
    let reply = reply.ok_or("the connection to the member was lost")?;
    reply.map_err(|status| status.message().to_owned()).map(|_| bytes)
}

/// Where a member stores received states.
pub struct StateStorage {
    fs: SharedFs,
    dir: PathBuf,
    identity: Identity,
    compression: Compression,
}

impl StateStorage {
    /// Returns the storage in a data directory that has its identity.
    pub fn new(fs: &SharedFs, data_dir: &DataDir) -> Self {
        let identity = data_dir.identity().expect("a recovered data directory has an identity");
        let (cluster_id, incarnation) = (identity.files_cluster_id(), identity.incarnation);
        let identity = Identity { cluster_id, incarnation };
        Self {
            fs: fs.clone(),
            dir: data_dir.snap_dir(),
            identity,
            compression: Compression::default(),
        }
    }
}

impl StateStorage {
    /// Lets each received state have the member's own compression, whatever that of its sender.
    #[must_use]
    pub fn with_compression(self, compression: Compression) -> Self {
        Self { compression, ..self }
    }

    /// Begins to store the state `head`.
    pub fn receiver(&self, head: &StateHead) -> Result<StateReceiver, ReceiveError> {
        StateReceiver::create(self.fs.clone(), &self.dir, self.identity, head, self.compression)
    }

    /// Deletes the stored states.
    pub fn discard(&self) -> Result<(), Fault> {
        remove_received(&self.fs, &self.dir)
    }
}

/// Offers a stored state to the owner. Returns whether the next start may need it; otherwise the caller discards it.
pub async fn offer(handle: &Handle, head: &StateHead) -> Result<bool, RequestError> {
    match handle.offer_state((head.index, head.term), head.conf_state.clone()).await {
        Ok(()) => Ok(false),
        Err(RequestError::Stopped) => Ok(true),
        Err(error) => Err(error),
    }
}

/// A state that could only fit the disk by its compression, and has not.
///
/// Only the transfer itself shows that. The leader would repeat the transfer every few seconds, and each attempt
/// would fill the disk down to its reserve. So the member refuses the next attempts at once, until more space is free, the
/// state has shrunk, or a pause has passed. Other values may then have replaced those that do not compress.
struct Misfit {
    size_bytes: u64,
    free_bytes: u64,
    until: Instant,
    refusal: Status,
}

impl Misfit {
    /// Returns how long a misfit lasts whose transfer has taken `transfer`.
    fn pause_after(transfer: Duration) -> Duration {
        MISFIT_PAUSE_MAX.min(MISFIT_PAUSE_FACTOR * transfer)
    }

    /// Returns whether a state of `size_bytes` would fail in the same way.
    fn would_repeat(&self, size_bytes: u64, free_bytes: u64, now: Instant) -> bool {
        let has_shrunk = size_bytes < self.size_bytes - self.size_bytes / MISFIT_SHRINK_SHARE;
        let has_more_space = free_bytes > self.free_bytes + MISFIT_FREED_BYTES;
        now < self.until && !has_shrunk && !has_more_space
    }
}

/// Receives states, one at a time.
pub(super) struct Receiver {
    storage: Arc<StateStorage>,
    /// Held during a transfer. Has the last attempt, if that has lacked space.
    busy: Mutex<Option<Misfit>>,
    /// Stays 1 after a state that the member needs, because a new process installs that state.
    in_progress: IntGauge,
}

impl Receiver {
    pub(super) fn new(storage: StateStorage, in_progress: IntGauge) -> Self {
        Self { storage: Arc::new(storage), busy: Mutex::default(), in_progress }
    }

    /// Stores a state, and offers it to the owner. If the member needs it, the process starts again with it.
    pub(super) async fn receive(
        &self,
        first: pb::StateRequest,
        requests: (Streaming<pb::StateRequest>, Arrivals),
        handle: &Handle,
    ) -> Result<(), Status> {
        let mut misfit = self
            .busy
            .try_lock()
            .map_err(|_| Status::unavailable("the member is receiving another state snapshot"))?;
        let head = head_from_wire(first.head.clone()).ok_or_else(|| {
            Status::invalid_argument("the first request does not describe the state")
        })?;
        let storage = self.storage.clone();
        let space = blocking(move || storage.fs.free_space(&storage.dir)).await?;
        let free_bytes = space.free_bytes;
        let began = Instant::now();
        if let Some(last) =
            misfit.as_ref().filter(|last| last.would_repeat(head.size_bytes, free_bytes, began))
        {
            return Err(last.refusal.clone());
        }

        tracing::info!(
            index = head.index,
            size_bytes = head.size_bytes,
            "receiving a state snapshot, because this member lags too far for the log"
        );
        self.in_progress.set(1);
        let stored = store(self.storage.clone(), &head, first, requests).await;
        // If the plain rows had room, another program may have filled the disk for a moment.
        let fits_plain = free_bytes >= head.size_bytes.saturating_add(space.low_bytes());
        let refusal = stored.clone().err().filter(|status| is_lack_of_space(status) && !fits_plain);
        *misfit = refusal.map(|refusal| {
            let until = Instant::now() + Misfit::pause_after(began.elapsed());
            Misfit { size_bytes: head.size_bytes, free_bytes, until, refusal }
        });
        stored.inspect_err(|status| {
            self.in_progress.set(0);
            tracing::warn!(reason = status.message(), "cannot receive the state snapshot");
        })?;
        let is_needed = offer(handle, &head).await;
        self.in_progress.set(i64::from(is_needed == Ok(true)));
        if is_needed.map_err(|error| Status::unavailable(error.to_string()))? {
            return Ok(());
        }
        tracing::info!(index = head.index, "the state snapshot is not needed any more");
        let storage = self.storage.clone();
        blocking(move || storage.discard()).await
    }
}

/// Writes a state next to the state store.
pub(super) async fn store(
    storage: Arc<StateStorage>,
    head: &StateHead,
    first: pb::StateRequest,
    (requests, arrivals): (Streaming<pb::StateRequest>, Arrivals),
) -> Result<(), Status> {
    let described = head.clone();
    let create = move || {
        let mut receiver = storage.receiver(&described)?;
        receiver.set_free_memory(process_memory::free_bytes(process_memory::limit_bytes()));
        Ok::<_, ReceiveError>(receiver)
    };
    let mut receiver = writing(create).await?;
    let mut parts = Parts { first: Some(first), requests, arrivals, digested: (0, 0) };
    // A donor of release 0.8 does not mark its state as a copy, which must not count as a second vote for that donor's keys.
    let copy = Some(StateCopy::default());
    let mut missing_origin = Some(LineageRecord { lineage: None, copy }.into_row());
    loop {
        let (mut part, is_last) = match parts.next().await {
            Ok(next) => next,
            Err(status) => {
                // Closing and removing the file waits for the disk.
                let _ = tokio::task::spawn_blocking(move || drop(receiver)).await;
                return Err(status);
            }
        };
        missing_origin.take_if(|origin| {
            part.records
                .iter()
                .any(|record| (record.table, &record.key) == (origin.table, &origin.key))
        });
        part.records.extend(missing_origin.take_if(|_| is_last));
        receiver = writing(move || receiver.receive(part).map(|()| receiver)).await?;
        if is_last {
            return writing(move || receiver.finish()).await;
        }
    }
}

/// Runs a step of a [`StateReceiver`] on another thread.
async fn writing<T: Send + 'static>(
    step: impl FnOnce() -> Result<T, ReceiveError> + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(step).await;
    done.map_err(|error| Status::internal(error.to_string()))?.map_err(|error| {
        if matches!(error, ReceiveError::CorruptRow(_)) {
            return Status::data_loss(error.to_string());
        }
        let details = if error.is_lack_of_space() { NO_SPACE } else { WRITE_ERROR };
        Status::with_details(Code::ResourceExhausted, error.to_string(), details.into())
    })
}

pub fn is_lack_of_space(status: &Status) -> bool {
    status.details() == NO_SPACE
}

pub fn is_write_error(status: &Status) -> bool {
    status.details() == WRITE_ERROR
}

/// The requests of one state snapshot.
struct Parts {
    first: Option<pb::StateRequest>,
    requests: Streaming<pb::StateRequest>,
    arrivals: Arrivals,
    digested: (u32, u64),
}

impl Parts {
    /// Returns the next verified part, and whether it is the last one.
    async fn next(&mut self) -> Result<(SentPart, bool), Status> {
        let request = match self.first.take() {
            Some(first) => Some(first),
            None => tokio::select! {
                biased;
                request = self.requests.message() => request?,
                () = self.arrivals.stalled(STALL_TIMEOUT) => {
                    return Err(Status::aborted("the state snapshot has stalled"));
                }
            },
        };
        let request = request.ok_or_else(|| Status::aborted("the state snapshot was cut off"))?;
        self.digested = digest(&request.records, &request.rows, self.digested);
        if request.checksum != self.digested.0 {
            return Err(Status::data_loss("a part of the state snapshot was damaged on its way"));
        }
        let is_last = request.is_last;
        Ok((part_from_wire(request)?, is_last))
    }
}

/// Runs work that waits for the disk on another thread.
pub(super) async fn blocking<T: Send + 'static, E: std::fmt::Display + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| Status::internal(error.to_string()))?
        .map_err(|error| Status::resource_exhausted(error.to_string()))
}

/// Continues the checksum and the number of bytes.
fn digest(
    records: &[pb::StateRecord],
    rows: &[pb::StateRow],
    (checksum, bytes): (u32, u64),
) -> (u32, u64) {
    let records = records.iter().flat_map(|record| [&record.key, &record.value]);
    let rows = rows.iter().flat_map(|row| [&row.key, &row.value, &row.compressed]);
    records.chain(rows).fold((checksum, bytes), |(checksum, bytes), field| {
        (crc32c::crc32c_append(checksum, field), bytes + field.len() as u64)
    })
}

fn head_to_wire(head: &StateHead) -> pb::StateHead {
    let StateHead { index, term, conf_state, revision, size_bytes } = head.clone();
    let ConfState { voters, learners } = conf_state;
    pb::StateHead { index, term, voters, learners, revision, size_bytes }
}

pub(super) fn head_from_wire(head: Option<pb::StateHead>) -> Option<StateHead> {
    let pb::StateHead { index, term, voters, learners, revision, size_bytes } = head?;
    let conf_state = ConfState { voters, learners };
    let is_possible = index > 0 && term > 0 && revision > 0 && !conf_state.voters.is_empty();
    is_possible.then_some(StateHead { index, term, conf_state, revision, size_bytes })
}

fn part_to_wire(part: SentPart) -> (Vec<pb::StateRecord>, Vec<pb::StateRow>) {
    let record = |record: TableRow| {
        let (table, value) = (record.table.name().to_owned(), record.value.unwrap_or_default());
        pb::StateRecord { table, key: record.key, value }
    };
    let row = |row: SentRow| {
        let (key, value, compressed) = match row {
            SentRow::Plain(Row { key, stored }) => (key, stored, Bytes::new()),
            SentRow::Compressed { key, raw } => (key, Bytes::new(), raw),
        };
        pb::StateRow { key: Bytes::copy_from_slice(key.as_bytes()), value, compressed }
    };
    (part.records.into_iter().map(record).collect(), part.rows.into_iter().map(row).collect())
}

/// Reads a part. A newer leader may send tables that this version does not know, and must not be obeyed then.
fn part_from_wire(request: pb::StateRequest) -> Result<SentPart, Status> {
    let record = |pb::StateRecord { table, key, value }| {
        let table = Table::known().find(|known| known.name() == table);
        let unknown = || Status::unimplemented("the state has a table of a newer version");
        Ok(TableRow { table: table.ok_or_else(unknown)?, key, value: Some(value) })
    };
    let row = |pb::StateRow { key, value, compressed }| {
        let damaged = || Status::invalid_argument("the state has a row without a revision");
        let key = RowKey::decode(&key).ok_or_else(damaged)?;
        match (value.is_empty(), compressed.is_empty()) {
            (_, true) => Ok(SentRow::Plain(Row { key, stored: value })),
            (true, false) => Ok(SentRow::Compressed { key, raw: compressed }),
            (false, false) => Err(Status::invalid_argument("the state has a row in two forms")),
        }
    };
    Ok(SentPart {
        records: request.records.into_iter().map(record).collect::<Result<_, Status>>()?,
        rows: request.rows.into_iter().map(row).collect::<Result<_, Status>>()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_that_has_not_fitted_is_refused_until_its_cause_may_have_ended() {
        let now = Instant::now();
        let until = now + Duration::from_secs(60);
        let refusal = Status::resource_exhausted("no space");
        let misfit = Misfit { size_bytes: 1000, free_bytes: 500, until, refusal };
        assert!(misfit.would_repeat(1000, 500, now));
        assert!(misfit.would_repeat(990, 510, now), "both numbers vary a little");
        assert!(misfit.would_repeat(2000, 400, now));
        assert!(!misfit.would_repeat(900, 500, now), "keys were deleted");
        assert!(!misfit.would_repeat(1000, 2 << 20, now), "the disk was enlarged");
        assert!(!misfit.would_repeat(1000, 500, until));
    }

    #[test]
    fn refusal_lasts_ten_times_its_transfer_but_at_most_five_minutes() {
        let pause_s = |transfer_s| Misfit::pause_after(Duration::from_secs(transfer_s)).as_secs();
        assert_eq!([1, 29, 30, 31, 7200].map(pause_s), [10, 290, 300, 300, 300]);
    }
}

//! A connection to one member, with the requests that backups need.
//!
//! All requests of a [`Member`] and of its clones use one TCP connection, and fail once that is lost. A cluster
//! cannot be restored without a restart of its processes, so all responses come from one history. A new connection
//! to the same endpoint may lead to another history, even under the same cluster ID. A gRPC proxy that reconnects
//! by itself hides such a change.

use std::cell::Cell;
use std::convert::Infallible;
use std::io::{self, BufWriter, Write};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use chrono::Utc;
use quorate_proto::SNAPSHOT_QUEUE;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{
    AuthStatusRequest, HashKvRequest, LeaseTimeToLiveRequest, RangeRequest, ResponseHeader,
    SnapshotRequest, StatusRequest, StatusResponse, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use quorate_transport::Connector;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status, Streaming};

use super::connection::reason;
use super::{Connection, Credentials, is_lost};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a client asks about the member's queue while its request for a snapshot has no response.
const QUEUE_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The queue counts as moving for so many polls after the last progress of a download, which is 30 s. A member takes a
/// slot away from a stopped download only after a minute, and each caller bears at least another minute of silence.
const QUEUE_IDLE_POLLS_MAX: u32 = 15;
/// As a key, the first key. As the end of a range, no end.
const ZERO: Bytes = Bytes::from_static(b"\0");
const COMPACTED: &str = "required revision has been compacted";
const FUTURE: &str = "required revision is a future revision";

/// The error of each method is a text for people.
#[derive(Clone)]
pub(crate) struct Member {
    connection: Connection,
    /// Once the member has responded, the TLS settings are not the cause of an error.
    has_responded: Rc<Cell<bool>>,
}

/// Why no quorum has confirmed that a member is current.
pub(crate) struct Unconfirmed {
    pub(crate) reason: String,
    /// Whether an election could help. It does not if the member refuses reads, as under a CORRUPT alarm.
    pub(crate) may_pass: bool,
}

/// Why a snapshot did not reach its file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TransferFault {
    #[error("{0}")]
    Member(String),
    #[error(transparent)]
    Write(#[from] io::Error),
}

/// A sign of life from the transfer of a snapshot. A caller gives up only if these have ceased.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransferEvent {
    /// The member sends as many snapshots as it can, so this one waits for its turn. Occurs at most once.
    Queued,
    /// The downloads ahead in the queue go on, or the turn has come.
    QueueMoved,
    Received {
        bytes: u64,
        total_bytes: u64,
    },
}

/// Tells a queue that moves from one that a hung disk has stopped.
#[derive(Default)]
struct QueueMonitor {
    /// The member's last number for [`SNAPSHOT_QUEUE`]. `None` until the member has reported a queue.
    steps: Option<u64>,
    /// The reports since that number has changed.
    idle_polls: u32,
}

impl QueueMonitor {
    fn observe(&mut self, steps: u64) -> Option<TransferEvent> {
        let Some(before) = self.steps.replace(steps) else { return Some(TransferEvent::Queued) };
        self.idle_polls = if steps == before { self.idle_polls.saturating_add(1) } else { 0 };
        (self.idle_polls <= QUEUE_IDLE_POLLS_MAX).then_some(TransferEvent::QueueMoved)
    }
}

/// A hash of the keys. Hashes are comparable only if both revisions are equal.
#[derive(Clone, Copy)]
pub(crate) struct KeysHash {
    pub(crate) revision: i64,
    pub(crate) compact_revision: i64,
    pub(crate) hash: u32,
}

/// The response to a request for a hash.
pub(crate) enum HashReply {
    Hash(KeysHash),
    Compacted,
    FutureRevision,
}

/// The events of all keys.
pub(crate) struct Watch {
    /// Keeps the stream open.
    _requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Member {
    /// Connects and logs in. `tune` may change the settings of the connection.
    pub(crate) async fn connect(
        endpoint: &str,
        credentials: &Credentials,
        tune: fn(Connector) -> Connector,
    ) -> Result<Self, String> {
        let tune = |connector| {
            tune(connector).with(|options| options.connect_timeout(CONNECT_TIMEOUT)).dial_once()
        };
        let connection = Connection::open(endpoint, credentials, tune).await;
        let connection = connection.map_err(|error| error.to_string())?;
        let member = Self { connection, has_responded: Rc::default() };
        // The token may have expired while the caller used another member.
        member.connection.log_in_again().await.map_err(|status| member.explain(&status))?;
        Ok(member)
    }

    /// Returns whether the member sends any response in time. The request needs no token.
    pub(crate) async fn responds(&self) -> bool {
        timeout(CALL_TIMEOUT, self.connection.check_health()).await.unwrap_or(false)
    }

    /// Succeeds also if the member has no leader.
    pub(crate) async fn status(&self) -> Result<StatusResponse, String> {
        self.call(async || self.connection.maintenance().status(StatusRequest {}).await).await
    }

    /// Returns the header of a linearizable read. It has a revision that was current during the call.
    pub(crate) async fn current(&self) -> Result<ResponseHeader, String> {
        let request = || RangeRequest { key: ZERO, count_only: true, ..RangeRequest::default() };
        let response = self.call(async || self.connection.kv().range(request()).await);
        let header = response.await?.header.filter(|header| header.revision > 0);
        header.ok_or_else(|| "the response has no revision".to_owned())
    }

    /// Returns a revision that was current during the call, and that the member has applied.
    ///
    /// Unlike [`Member::current`], fails at once if the member has no leader.
    pub(crate) async fn confirm(&self) -> Result<i64, Unconfirmed> {
        let read = async || {
            let range = RangeRequest { key: ZERO, count_only: true, ..RangeRequest::default() };
            let mut request = Request::new(range);
            request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
            self.connection.kv().range(request).await
        };
        match self.try_call(read).await {
            Ok(Ok(response)) => Ok(response.header.unwrap_or_default().revision),
            Ok(Err(status)) => {
                let is_busy =
                    matches!(status.code(), Code::DeadlineExceeded | Code::ResourceExhausted);
                let may_pass = is_lost(&status) || is_busy;
                Err(Unconfirmed { reason: self.explain(&status), may_pass })
            }
            Err(reason) => Err(Unconfirmed { reason, may_pass: true }),
        }
    }

    /// Returns the auth revision, and whether authentication is enabled.
    pub(crate) async fn users(&self) -> Result<(u64, bool), String> {
        let status = async || self.connection.auth().auth_status(AuthStatusRequest {}).await;
        match self.try_call(status).await? {
            Ok(status) => Ok((status.auth_revision, status.enabled)),
            Err(status) if status.code() == Code::Unimplemented => Err(self.too_old().await),
            Err(status) => Err(self.explain(&status)),
        }
    }

    /// Returns the error for a server without `AuthStatus`, which came with etcd 3.5.
    async fn too_old(&self) -> String {
        let version = self.status().await.map(|status| format!(" {}", status.version));
        format!(
            "the server's version{} does not report changes of users; the archiver needs etcd 3.5 or newer",
            version.unwrap_or_default()
        )
    }

    /// Returns the granted TTL of a lease, or 0 if the lease has expired.
    pub(crate) async fn granted_ttl_s(&self, id: i64) -> Result<i64, String> {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let ask = async || self.connection.lease().lease_time_to_live(request).await;
        Ok(self.call(ask).await?.granted_ttl.max(0))
    }

    /// Returns the hash at `revision`, or at the current revision for 0. The member reads all rows, so the caller
    /// sets the time limit.
    pub(crate) async fn hash(&self, revision: i64) -> Result<HashReply, String> {
        let ask = async || self.connection.maintenance().hash_kv(HashKvRequest { revision }).await;
        let mut response = self.with_login(ask).await;
        // etcd 3.5 reports an outdated token with other texts for this RPC.
        if response.as_ref().is_err_and(|status| status.message().starts_with("auth: ")) {
            self.connection.log_in_again().await.map_err(|status| self.explain(&status))?;
            response = ask().await;
        }
        match response.map(Response::into_inner) {
            Ok(reply) => {
                // etcd 3.5 does not send `hash_revision`.
                let current = reply.header.unwrap_or_default().revision;
                let revision = if revision == 0 { current } else { revision };
                Ok(HashReply::Hash(KeysHash {
                    revision,
                    compact_revision: reply.compact_revision,
                    hash: reply.hash,
                }))
            }
            Err(status) if status.message().ends_with(COMPACTED) => Ok(HashReply::Compacted),
            Err(status) if status.message().ends_with(FUTURE) => Ok(HashReply::FutureRevision),
            Err(status) => Err(self.explain(&status)),
        }
    }

    pub(crate) async fn watch(&self, start_revision: i64) -> Result<Watch, String> {
        let (key, range_end, fragment) = (ZERO, ZERO, true);
        let create =
            WatchCreateRequest { key, range_end, start_revision, fragment, ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        self.call(async || {
            let (requests, stream) = mpsc::channel(1);
            requests.try_send(create.clone()).expect("a new channel is empty");
            // The limits of the member bound the size of a fragment.
            let mut client = self.connection.watch().max_decoding_message_size(usize::MAX);
            let response = client.watch(ReceiverStream::new(stream)).await?;
            Ok(response.map(|responses| Watch { _requests: requests, responses }))
        })
        .await
    }

    /// Writes a snapshot to `file`. Returns the server's version, and a time at which the snapshot had begun.
    pub(crate) async fn snapshot(
        &self,
        file: impl Write,
        progress: &mut dyn FnMut(TransferEvent),
    ) -> Result<(String, i64), TransferFault> {
        // The token may expire while the request waits for its turn.
        let request = async || self.connection.maintenance().snapshot(SnapshotRequest {}).await;
        let mut queue = QueueMonitor::default();
        let response = tokio::select! {
            biased;
            response = self.with_login(request) => response,
            never = self.monitor_queue(&mut queue, progress) => match never {},
        };
        if queue.steps.is_some() {
            progress(TransferEvent::QueueMoved);
        }

        let response = response.map_err(|status| TransferFault::Member(self.explain(&status)))?;
        let mut messages = response.into_inner();
        let lost = |status: Status| TransferFault::Member(status.message().to_owned());
        self.has_responded.set(true);
        let (mut file, mut bytes, mut first) = (BufWriter::new(file), 0, None);
        let mut version = String::new();
        while let Some(message) = messages.message().await.map_err(lost)? {
            first.get_or_insert_with(|| now_ms() + 1);
            file.write_all(&message.blob)?;
            bytes += message.blob.len() as u64;
            version = message.version;
            let total_bytes = bytes.saturating_add(message.remaining_bytes);
            progress(TransferEvent::Received { bytes, total_bytes });
        }
        file.flush()?;
        Ok((version, first.unwrap_or_else(now_ms)))
    }

    /// Reports whether snapshots wait at the member. etcd has no queue, and Quorate up to release 0.7 reports none.
    async fn monitor_queue(
        &self,
        queue: &mut QueueMonitor,
        progress: &mut dyn FnMut(TransferEvent),
    ) -> Infallible {
        let ask = async || {
            let mut request = Request::new(StatusRequest {});
            request.metadata_mut().insert(SNAPSHOT_QUEUE, MetadataValue::from_static("true"));
            self.connection.maintenance().status(request).await
        };
        loop {
            sleep(QUEUE_POLL_INTERVAL).await;
            // A failed request is no sign of life, so the caller's limit on silence ends the wait.
            let Ok(Ok(response)) = timeout(CALL_TIMEOUT, self.with_login(&ask)).await else {
                continue;
            };
            let value = response.metadata().get(SNAPSHOT_QUEUE);
            let steps = value.and_then(|value| value.to_str().ok()?.parse().ok());
            if let Some(event) = steps.and_then(|steps| queue.observe(steps)) {
                progress(event);
            }
        }
    }

    async fn call<T>(
        &self,
        call: impl AsyncFn() -> Result<Response<T>, Status>,
    ) -> Result<T, String> {
        self.try_call(call).await?.map_err(|status| self.explain(&status))
    }

    /// Makes a call within a time limit, or returns the outer error. Repeats it after a new login if the token is outdated.
    async fn try_call<T>(
        &self,
        call: impl AsyncFn() -> Result<Response<T>, Status>,
    ) -> Result<Result<T, Status>, String> {
        let result = timeout(CALL_TIMEOUT, self.with_login(call)).await;
        let result = result.map_err(|_| format!("no response within {CALL_TIMEOUT:?}"))?;
        Ok(result.map(Response::into_inner).inspect(|_| self.has_responded.set(true)))
    }

    async fn with_login<T>(&self, call: impl AsyncFn() -> Result<T, Status>) -> Result<T, Status> {
        match call().await {
            Err(status) if self.connection.is_outdated(&status) => {
                self.connection.log_in_again().await?;
                call().await
            }
            result => result,
        }
    }

    fn explain(&self, status: &Status) -> String {
        if self.has_responded.get() { reason(status) } else { self.connection.explain(status) }
    }
}

/// Returns the Unix time in milliseconds. An archive has only positive times.
fn now_ms() -> i64 {
    Utc::now().timestamp_millis().max(1)
}

impl Watch {
    /// Loses no response if it is cancelled.
    pub(crate) async fn next(&mut self) -> Result<WatchResponse, String> {
        let response = self.responses.message().await.map_err(|status| reason(&status))?;
        response.ok_or_else(|| "the member ended the watch".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, HeaderValue};
    use prost::Message as _;
    use quorate_transport::ClientFiles;
    use tokio::net::TcpListener;

    use super::*;
    use crate::client::Login;

    /// Serves one connection like etcd 3.4: it knows `Status`, and no other RPC.
    async fn serve(listener: &TcpListener) {
        let (socket, _) = listener.accept().await.unwrap();
        let mut connection = h2::server::handshake(socket).await.unwrap();
        while let Some(Ok((request, mut respond))) = connection.accept().await {
            let head = http::Response::builder().header("content-type", "application/grpc");
            let mut body = respond.send_response(head.body(()).unwrap(), false).unwrap();
            let mut code = Code::Unimplemented;
            if request.uri().path().ends_with("/Status") {
                let header = Some(ResponseHeader { cluster_id: 7, ..Default::default() });
                let status =
                    StatusResponse { header, version: "3.4.23".into(), ..Default::default() };
                let prefix = [0, 0, 0, 0, u8::try_from(status.encoded_len()).unwrap()];
                body.send_data([&prefix[..], &status.encode_to_vec()].concat().into(), false)
                    .unwrap();
                code = Code::Ok;
            }
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", HeaderValue::from(code as i32));
            body.send_trailers(trailers).unwrap();
        }
    }

    /// Runs a client until its end. Then the server closes the connection.
    async fn with_server<T>(listener: &TcpListener, client: impl Future<Output = T>) -> T {
        tokio::select! {
            result = client => result,
            () = serve(listener) => panic!("the client closed its connection"),
        }
    }

    async fn connect() -> (TcpListener, Member) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        let files = ClientFiles::default();
        let login = Login { files, demands_tls: false, user: None, password: None, token: None };
        let member = Member::connect(&endpoint, &Credentials::new(login), |it| it).await.unwrap();
        (listener, member)
    }

    #[test]
    fn queue_is_a_sign_of_life_only_while_it_moves() {
        let mut queue = QueueMonitor::default();
        assert_eq!(queue.observe(7), Some(TransferEvent::Queued));
        for _ in 0..QUEUE_IDLE_POLLS_MAX {
            assert_eq!(queue.observe(7), Some(TransferEvent::QueueMoved));
        }
        assert_eq!(queue.observe(7), None);
        assert_eq!(queue.observe(8), Some(TransferEvent::QueueMoved));
    }

    #[tokio::test]
    async fn member_never_reconnects() {
        let (listener, member) = connect().await;
        assert_eq!(with_server(&listener, member.status()).await.unwrap().version, "3.4.23");
        // A server is ready for a second connection. The first call may still fail on the old one.
        let calls = async {
            member.status().await.unwrap_err();
            member.status().await.unwrap_err();
            member.clone().status().await
        };
        assert_eq!(with_server(&listener, calls).await.unwrap_err(), "the connection was lost");
    }

    #[tokio::test]
    async fn old_server_is_named_by_version() {
        let (listener, member) = connect().await;
        let error = with_server(&listener, member.users()).await.unwrap_err();
        assert!(error.contains("version 3.4.23") && error.contains("3.5 or newer"), "{error}");
    }
}

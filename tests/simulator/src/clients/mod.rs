//! Simulated clients: they call the shipped gRPC services, without a connection.
//!
//! A call is a future that the scenario polls, so the scenario decides when each client continues.
//! [`traffic`] decides what clients ask and checks the answers, [`leases`] decides what they do with leases, and
//! [`watches`] simulates watch streams.

pub(crate) mod latencies;
pub(crate) mod leases;
pub(crate) mod probe;
pub(crate) mod tasks;
pub(crate) mod traffic;
pub(crate) mod watches;

use std::future::Future;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use quorate_member::runtime::handle::Handle;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_proto::etcdserverpb::kv_server::Kv;
use quorate_proto::etcdserverpb::lease_server::Lease;
use quorate_proto::etcdserverpb::maintenance_server::Maintenance;
use quorate_proto::etcdserverpb::{
    AlarmRequest, AlarmType, DefragmentRequest, LeaseGrantRequest, RangeRequest, RangeResponse,
};
use tonic::codegen::tokio_stream::Stream as _;
use tonic::metadata::MetadataValue;
use tonic::{Request as Wire, Status};

use self::tasks::{Pending, Tasks};
use crate::history::RequestId;
use crate::history::leases::Moment;
use crate::model::{Refusal, Reply, Request};

/// The only error after which etcd's Go client repeats a write.
const REPEAT_ELSEWHERE: &str = "there is no connection available";

/// The token of `root`, once authentication is enabled. All clients of a run share it.
pub(crate) type RootToken = Arc<OnceLock<String>>;

pub(crate) fn with_token<T>(token: &str, message: T) -> Wire<T> {
    let mut request = Wire::new(message);
    if !token.is_empty() {
        request.metadata_mut().insert("token", token.parse().expect("tokens are ASCII"));
    }
    request
}

/// A call of one client.
#[derive(Clone, Debug)]
pub(crate) enum Call {
    /// A request whose reply is compared with the model.
    Request(RequestId, Request),
    GrantLease {
        id: i64,
        ttl_s: i64,
        sent: Moment,
    },
    RenewLease {
        id: i64,
        sent: Moment,
    },
    Defragment,
    DisarmNoSpace,
    /// Raises NOSPACE for this member, to stop all writes.
    Freeze(u64),
}

/// How a client reads a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadPath {
    /// With one reply.
    Unary,
    /// With one reply, after one more read index, which a lone leader does not need.
    ReadIndex,
    /// With a stream of messages.
    Stream,
    /// With one reply, as etcd's Go client does. Writes can take this path too. A cut-off member refuses the request.
    Repeatable,
}

impl ReadPath {
    /// Returns whether `request` can be sent in this way.
    pub(crate) fn supports(self, request: &Request) -> bool {
        let Request::Range(range) = request else {
            return matches!(self, ReadPath::Unary | ReadPath::Repeatable);
        };
        let bounds = [
            range.min_mod_revision,
            range.max_mod_revision,
            range.min_create_revision,
            range.max_create_revision,
        ];
        let is_plain = (range.sort_order, range.sort_target) == (0, 0) && bounds == [0; 4];
        // A stream sends keys in their order and takes no bounds on revisions.
        self != ReadPath::Stream || is_plain
    }
}

pub(crate) type Answer = Result<Success, Status>;

pub(crate) enum Success {
    Reply(Reply),
    /// The time to live of a lease, in seconds; 0 if the lease does not exist.
    TtlS(i64),
    Done,
}

/// The API of a member, without the types of its services.
pub(crate) trait Api {
    fn call(self: Arc<Self>, call: Call, path: ReadPath) -> Pending<Answer>;
}

pub(crate) struct Services<K, L, M> {
    kv: K,
    lease: L,
    maintenance: M,
    handle: Handle,
    token: RootToken,
}

impl<K: Kv, L: Lease, M: Maintenance> Services<K, L, M> {
    pub(crate) fn new(kv: K, lease: L, maintenance: M, handle: Handle, token: RootToken) -> Self {
        Self { kv, lease, maintenance, handle, token }
    }

    fn wire<T>(&self, path: ReadPath, message: T) -> Wire<T> {
        let mut wire = with_token(self.token.get().map_or("", String::as_str), message);
        if path == ReadPath::Repeatable {
            wire.metadata_mut().insert("client-api-version", MetadataValue::from_static("3.7"));
        }
        wire
    }

    async fn request(&self, request: Request, path: ReadPath) -> Result<Reply, Status> {
        let reply = match request {
            Request::Range(range) => {
                Reply::Range(self.kv.range(self.wire(path, range)).await?.into_inner())
            }
            Request::Put(put) => Reply::Put(self.kv.put(self.wire(path, put)).await?.into_inner()),
            Request::DeleteRange(delete) => Reply::DeleteRange(
                self.kv.delete_range(self.wire(path, delete)).await?.into_inner(),
            ),
            Request::Txn(txn) => Reply::Txn(self.kv.txn(self.wire(path, txn)).await?.into_inner()),
            Request::Compact(compaction) => {
                Reply::Compact(self.kv.compact(self.wire(path, compaction)).await?.into_inner())
            }
            Request::HashKv(hash) => {
                Reply::HashKv(self.maintenance.hash_kv(self.wire(path, hash)).await?.into_inner())
            }
            Request::LeaseRevoke(revoke) => Reply::LeaseRevoke(
                self.lease.lease_revoke(self.wire(path, revoke)).await?.into_inner(),
            ),
        };
        Ok(reply.normalized())
    }

    /// Reads a range as a stream and joins its messages, as a client does.
    async fn range_stream(&self, range: RangeRequest) -> Result<Reply, Status> {
        let stream = self.kv.range_stream(self.wire(ReadPath::Unary, range)).await?.into_inner();
        let mut stream = Box::pin(stream);
        let mut whole = RangeResponse::default();
        while let Some(message) =
            std::future::poll_fn(|context| stream.as_mut().poll_next(context)).await
        {
            let part = message?.range_response.unwrap_or_default();
            let mut kvs = std::mem::take(&mut whole.kvs);
            kvs.extend(part.kvs);
            whole = RangeResponse { kvs, ..part };
        }
        Ok(Reply::Range(whole).normalized())
    }

    /// Disarms the alarms of all members, as `etcdctl alarm disarm` does.
    async fn disarm_no_space(&self) -> Result<(), Status> {
        for alarm in self.handle.alarms().iter() {
            self.change_no_space(AlarmAction::Deactivate, alarm.member_id).await?;
        }
        Ok(())
    }

    async fn change_no_space(&self, action: AlarmAction, member_id: u64) -> Result<(), Status> {
        let request =
            AlarmRequest { action: action.into(), member_id, alarm: AlarmType::Nospace.into() };
        self.maintenance.alarm(self.wire(ReadPath::Unary, request)).await.map(drop)
    }
}

impl<K: Kv, L: Lease, M: Maintenance> Api for Services<K, L, M> {
    fn call(self: Arc<Self>, call: Call, path: ReadPath) -> Pending<Answer> {
        Box::pin(async move {
            match call {
                Call::Request(_, Request::Range(range)) if path == ReadPath::Stream => {
                    self.range_stream(range).await.map(Success::Reply)
                }
                Call::Request(_, request) => {
                    if path == ReadPath::ReadIndex {
                        wait_for_read_index(&self.handle).await?;
                    }
                    self.request(request, path).await.map(Success::Reply)
                }
                Call::GrantLease { id, ttl_s, .. } => {
                    let request = LeaseGrantRequest { id, ttl: ttl_s };
                    let granted =
                        self.lease.lease_grant(self.wire(ReadPath::Unary, request)).await?;
                    Ok(Success::TtlS(granted.into_inner().ttl))
                }
                Call::RenewLease { id, .. } => match self.handle.renew(id).await {
                    Ok(ttl_s) => Ok(Success::TtlS(ttl_s)),
                    Err(error) => Err(Status::unavailable(error.to_string())),
                },
                Call::Defragment => {
                    let done = self
                        .maintenance
                        .defragment(self.wire(ReadPath::Unary, DefragmentRequest {}));
                    done.await.map(|_| Success::Done)
                }
                Call::Freeze(member_id) => self
                    .change_no_space(AlarmAction::Activate, member_id)
                    .await
                    .map(|()| Success::Done),
                Call::DisarmNoSpace => self.disarm_no_space().await.map(|()| Success::Done),
            }
        })
    }
}

/// Waits for a read index, as a read does on a member that does not lead alone.
///
/// The member has to look as if it had peers only until its owner thread has got the question.
async fn wait_for_read_index(handle: &Handle) -> Result<(), Status> {
    let leads_alone = handle.status().raft.leads_alone.swap(false, Ordering::AcqRel);
    let mut waiting = Box::pin(handle.linearize());
    let handle = handle.clone();
    let mut is_first = true;
    let done = std::future::poll_fn(move |context| {
        let polled = waiting.as_mut().poll(context);
        if std::mem::take(&mut is_first) && leads_alone {
            handle.status().raft.leads_alone.store(true, Ordering::Release);
        }
        polled
    });
    done.await.map_err(|error| Status::unavailable(error.to_string()))
}

/// The calls to one member that have no answer yet.
pub(crate) type PendingCalls = Tasks<Call, Answer>;

impl PendingCalls {
    pub(crate) fn has_request(&self, id: RequestId) -> bool {
        self.all().any(|call| matches!(call, Call::Request(other, _) if *other == id))
    }

    /// Returns whether a read is between two of its steps.
    pub(crate) fn is_reading(&self) -> bool {
        let reads =
            |call: &Call| matches!(call, Call::Request(_, Request::Range(_) | Request::HashKv(_)));
        self.begun().any(reads)
    }

    /// Returns whether a call may wait for a compaction to finish.
    pub(crate) fn awaits_compaction(&self) -> bool {
        self.begun().any(|call| match call {
            Call::Request(_, Request::Compact(compaction)) => compaction.physical,
            call => matches!(call, Call::Defragment),
        })
    }
}

/// The meaning of an error for a client.
pub(crate) enum ErrorKind {
    /// The request is invalid; nothing happened.
    Refused(Refusal),
    /// The member did not execute the request, for a reason that is not in the request.
    NotExecuted { no_space: bool },
    /// The request may have been executed.
    Unknown,
}

/// Reads a status as a client does; returns `None` if the API of etcd has no such error.
pub(crate) fn error_kind(status: &Status) -> Option<ErrorKind> {
    const REFUSALS: [Refusal; 10] = [
        Refusal::EmptyKey,
        Refusal::KeyNotFound,
        Refusal::ValueProvided,
        Refusal::LeaseProvided,
        Refusal::TooManyOps,
        Refusal::DuplicateKey,
        Refusal::InvalidSort,
        Refusal::LeaseNotFound,
        Refusal::Compacted,
        Refusal::FutureRevision,
    ];
    let text = status.message();
    if let Some(refusal) = REFUSALS.into_iter().find(|refusal| refusal.text() == text) {
        return (status.code() as i32 == refusal.code()).then_some(ErrorKind::Refused(refusal));
    }
    match text {
        "etcdserver: mvcc: database space exceeded" => {
            Some(ErrorKind::NotExecuted { no_space: true })
        }
        "etcdserver: too many requests"
        | "too many requests"
        | "no leader"
        | "etcdserver: no leader"
        | "raft proposal dropped"
        | "etcdserver: rpc not supported for learner"
        | REPEAT_ELSEWHERE => Some(ErrorKind::NotExecuted { no_space: false }),
        "etcdserver: server stopped"
        | "etcdserver: request timed out"
        | "etcdserver: leader changed"
        | "server stopped"
        | "request timed out"
        | "leader changed"
        | "context deadline exceeded" => Some(ErrorKind::Unknown),
        _ => None,
    }
}

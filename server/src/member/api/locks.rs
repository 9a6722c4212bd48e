//! The Lock and Election services: keys that wait in a queue.
//!
//! Each client puts a key under the name of the lock or election. The key belongs to the client's lease and
//! is deleted with it. The keys wait in the order of their creation:
//!
//! ```text
//! name/1a   created at 7    holds the lock, or leads
//! name/2c   created at 9    watches name/1a
//! name/0f   created at 12   watches name/2c
//! ```
//!
//! Each client watches only the key before its own, so the end of one client wakes only one other.

use bytes::Bytes;
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::etcdserverpb::watch_create_request::FilterType;
use quorate_proto::etcdserverpb::{PutRequest, RangeRequest, ResponseHeader, WatchCreateRequest};
use quorate_proto::mvccpb::KeyValue;
use quorate_proto::mvccpb::event::EventType;
use quorate_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use quorate_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::caller::Caller;
use super::context::Context;
use super::errors::Refusal;
use super::local_client::LocalClient;
use crate::member::quota::QuotaExceeded;

/// The TTL of a lease that the server grants to a client without one, in seconds.
const LEASE_TTL_S: i64 = 60;

/// The keys of one lock or election, in the order of their creation.
struct Queue {
    client: LocalClient,
    start: Bytes,
    end: Bytes,
}

/// The key of one client in a queue.
struct Entry {
    key: Bytes,
    /// The revision of its creation, which is its position in the queue.
    created: i64,
    /// The header of the transaction that created or found the key.
    header: ResponseHeader,
    /// The value, if the client had entered before.
    old_value: Option<Bytes>,
    is_first: bool,
}

impl Queue {
    fn new(client: &LocalClient, name: &[u8]) -> Self {
        let key = |last: u8| Bytes::from([name, &[last]].concat());
        Self { client: client.clone(), start: key(b'/'), end: key(b'/' + 1) }
    }

    /// Returns the key of a lease: the name, and the ID in hexadecimal digits with its sign.
    fn key(&self, lease: i64) -> Bytes {
        let sign = if lease < 0 { "-" } else { "" };
        let digits = format!("{sign}{:x}", lease.unsigned_abs());
        [&self.start[..], digits.as_bytes()].concat().into()
    }

    /// Requests the oldest key, or the newest one up to a revision of creation.
    fn range(&self, order: SortOrder, created_max: i64) -> RangeRequest {
        RangeRequest {
            key: self.start.clone(),
            range_end: self.end.clone(),
            limit: 1,
            sort_order: order.into(),
            sort_target: SortTarget::Create.into(),
            max_create_revision: created_max,
            ..RangeRequest::default()
        }
    }

    fn first(&self) -> RangeRequest {
        self.range(SortOrder::Ascend, 0)
    }

    /// Puts the key of `lease`, unless it exists.
    async fn enter(&self, lease: i64, value: Bytes) -> Result<Entry, Status> {
        let key = self.key(lease);
        let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        let get = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let success = vec![Op::RequestPut(put), Op::RequestRange(self.first())];
        let failure = vec![Op::RequestRange(get), Op::RequestRange(self.first())];
        let reply = self.client.if_created_at((key.clone(), 0), success, failure).await?;
        let header = reply.header.unwrap_or_default();
        let old = if reply.succeeded { None } else { self.client.row(&reply, 0)? };
        let created = old.as_ref().map_or(header.revision, |old| old.create_revision);
        let first = self.client.row(&reply, 1)?;
        let is_first = first.is_none_or(|first| first.create_revision == created);
        Ok(Entry { key, created, header, old_value: old.map(|old| old.value), is_first })
    }

    /// Waits until all older keys are deleted.
    async fn wait_turn(&self, created: i64) -> Result<(), Status> {
        loop {
            let request = self.range(SortOrder::Descend, created - 1);
            let request = RangeRequest { keys_only: true, ..request };
            let (header, Some(previous)) = self.client.get(request).await? else { return Ok(()) };
            let deletion = WatchCreateRequest {
                key: previous.key,
                start_revision: header.revision + 1,
                filters: vec![FilterType::Noput.into()],
                ..WatchCreateRequest::default()
            };
            // Returns early if the deletion was compacted. Then the next range does not find the key.
            self.client.watch(deletion).next().await?;
        }
    }
}

/// Returns the lease of a request, or a new one if it names none.
async fn lease_of(client: &LocalClient, lease: i64) -> Result<i64, Status> {
    if lease == 0 { client.grant(LEASE_TTL_S).await } else { Ok(lease) }
}

/// Deletes the key of a client that gives up waiting.
struct EntryGuard {
    client: LocalClient,
    /// `None` once the key may stay.
    entry: Option<(Bytes, i64)>,
}

impl EntryGuard {
    fn new(client: &LocalClient, entry: &Entry) -> Self {
        Self { client: client.clone(), entry: Some((entry.key.clone(), entry.created)) }
    }

    fn keep(mut self) {
        self.entry = None;
    }
}

impl Drop for EntryGuard {
    fn drop(&mut self) {
        let Some((key, created)) = self.entry.take() else { return };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let client = self.client.clone();
        runtime.spawn(async move {
            // If the deletion fails, the key ends with its lease.
            let _ = client.delete_if_created_at(key, created).await;
        });
    }
}

/// Converts an error as etcd does, whose lock and election services are clients of its KV service: the text
/// stays, and the code is lost. Only the refusal of a quota, which etcd does not have, keeps its code.
fn without_code(status: Status) -> Status {
    if status.message().starts_with(QuotaExceeded::TEXT) {
        return status;
    }
    Status::unknown(status.message())
}

pub(crate) struct LockService {
    pub(super) context: Context,
}

impl LockService {
    pub(crate) fn new(context: Context) -> Self {
        Self { context }
    }

    async fn acquire(client: &LocalClient, request: LockRequest) -> Result<LockResponse, Status> {
        let lease = lease_of(client, request.lease).await?;
        let queue = Queue::new(client, &request.name);
        let entry = queue.enter(lease, Bytes::new()).await?;
        if entry.is_first {
            return Ok(LockResponse { header: Some(entry.header), key: entry.key });
        }
        let guard = EntryGuard::new(client, &entry);
        queue.wait_turn(entry.created).await?;
        let own = RangeRequest { key: entry.key.clone(), ..RangeRequest::default() };
        let (header, own) = client.get(own).await?;
        guard.keep();
        // The lease may have expired during the wait.
        own.ok_or(Refusal::SESSION_EXPIRED)?;
        Ok(LockResponse { header: Some(header), key: entry.key })
    }
}

/// The methods, which `methods` calls once it has admitted the caller.
impl LockService {
    pub(super) async fn lock(
        &self,
        caller: &Caller,
        request: LockRequest,
    ) -> Result<LockResponse, Status> {
        let client = LocalClient::new(&self.context, caller);
        Self::acquire(&client, request).await.map_err(without_code)
    }

    pub(super) async fn unlock(
        &self,
        caller: &Caller,
        request: UnlockRequest,
    ) -> Result<UnlockResponse, Status> {
        let client = LocalClient::new(&self.context, caller);
        let header = client.delete(request.key).await.map_err(without_code)?;
        Ok(UnlockResponse { header })
    }
}

pub(crate) struct ElectionService {
    pub(super) context: Context,
}

impl ElectionService {
    pub(crate) fn new(context: Context) -> Self {
        Self { context }
    }

    async fn win(
        client: &LocalClient,
        request: CampaignRequest,
    ) -> Result<CampaignResponse, Status> {
        let CampaignRequest { name, lease, value } = request;
        let lease = lease_of(client, lease).await?;
        let queue = Queue::new(client, &name);
        let entry = queue.enter(lease, value.clone()).await?;
        let guard = EntryGuard::new(client, &entry);
        if entry.old_value.as_ref().is_some_and(|old| *old != value) {
            let own = (entry.key.clone(), entry.created);
            let header = client.put_if_created_at(own, lease, value).await?;
            header.ok_or(Refusal::ELECTION_NOT_LEADER)?;
        }
        queue.wait_turn(entry.created).await?;
        guard.keep();
        let leader = LeaderKey { name, key: entry.key, rev: entry.created, lease };
        Ok(CampaignResponse { header: Some(entry.header), leader: Some(leader) })
    }

    async fn set_value(
        client: &LocalClient,
        request: ProclaimRequest,
    ) -> Result<ProclaimResponse, Status> {
        let leader = request.leader.ok_or(Refusal::NO_LEADER_KEY)?;
        let lease = lease_of(client, leader.lease).await?;
        let own = (leader.key, leader.rev);
        let header = client.put_if_created_at(own, lease, request.value).await?;
        Ok(ProclaimResponse { header: Some(header.ok_or(Refusal::ELECTION_NOT_LEADER)?) })
    }

    async fn find_leader(
        client: &LocalClient,
        request: LeaderRequest,
    ) -> Result<LeaderResponse, Status> {
        let queue = Queue::new(client, &request.name);
        let (header, leader) = client.get(queue.first()).await?;
        let leader = leader.ok_or(Refusal::ELECTION_NO_LEADER)?;
        Ok(LeaderResponse { header: Some(header), kv: Some(leader) })
    }

    async fn step_down(
        client: &LocalClient,
        request: ResignRequest,
    ) -> Result<ResignResponse, Status> {
        let leader = request.leader.ok_or(Refusal::NO_LEADER_KEY)?;
        let header = client.delete_if_created_at(leader.key, leader.rev).await?;
        Ok(ResignResponse { header })
    }
}

pub(super) type LeaderStream = ReceiverStream<Result<LeaderResponse, Status>>;
type Leaders = mpsc::Sender<Result<LeaderResponse, Status>>;

/// Sends each value of each leader, until the client cancels the call.
async fn observe(queue: Queue, leaders: Leaders) {
    tokio::select! {
        Err(status) = follow_leaders(&queue, &leaders) => {
            // Fails if the client has cancelled the call.
            let _ = leaders.send(Err(without_code(status))).await;
        }
        () = leaders.closed() => {}
    }
}

/// Sends the values of the first key until its deletion, then those of the next one.
async fn follow_leaders(queue: &Queue, leaders: &Leaders) -> Result<(), Status> {
    loop {
        let (header, leader) = match queue.client.get(queue.first()).await? {
            (header, Some(leader)) => (header, leader),
            (header, None) => next_candidate(queue, header.revision).await?,
        };
        let mut changes = queue.client.watch(WatchCreateRequest {
            key: leader.key.clone(),
            start_revision: header.revision + 1,
            ..WatchCreateRequest::default()
        });
        send_leader(leaders, header, leader).await?;
        loop {
            let (header, event) = changes.next().await?.ok_or(Refusal::COMPACTED)?;
            match event.kv {
                Some(leader) if event.r#type == i32::from(EventType::Put) => {
                    send_leader(leaders, header, leader).await?;
                }
                _ => break,
            }
        }
    }
}

/// Waits for the first key that is put into an empty queue after `revision`.
async fn next_candidate(
    queue: &Queue,
    revision: i64,
) -> Result<(ResponseHeader, KeyValue), Status> {
    let mut puts = queue.client.watch(WatchCreateRequest {
        key: queue.start.clone(),
        range_end: queue.end.clone(),
        start_revision: revision + 1,
        filters: vec![FilterType::Nodelete.into()],
        ..WatchCreateRequest::default()
    });
    let (header, event) = puts.next().await?.ok_or(Refusal::COMPACTED)?;
    let candidate = event.kv.unwrap_or_default();
    Ok((ResponseHeader { revision: candidate.mod_revision, ..header }, candidate))
}

async fn send_leader(
    leaders: &Leaders,
    header: ResponseHeader,
    leader: KeyValue,
) -> Result<(), Status> {
    let sent = leaders.send(Ok(LeaderResponse { header: Some(header), kv: Some(leader) })).await;
    sent.map_err(|_| Status::cancelled("the client has cancelled the call"))
}

/// The methods, which `methods` calls once it has admitted the caller.
impl ElectionService {
    pub(super) async fn campaign(
        &self,
        caller: &Caller,
        request: CampaignRequest,
    ) -> Result<CampaignResponse, Status> {
        let client = LocalClient::new(&self.context, caller);
        Self::win(&client, request).await.map_err(without_code)
    }

    pub(super) async fn proclaim(
        &self,
        caller: &Caller,
        request: ProclaimRequest,
    ) -> Result<ProclaimResponse, Status> {
        let client = LocalClient::new(&self.context, caller);
        Self::set_value(&client, request).await.map_err(without_code)
    }

    pub(super) async fn leader(
        &self,
        caller: &Caller,
        request: LeaderRequest,
    ) -> Result<LeaderResponse, Status> {
        let client = LocalClient::new(&self.context, caller);
        Self::find_leader(&client, request).await.map_err(without_code)
    }

    pub(super) async fn observe(
        &self,
        caller: &Caller,
        request: LeaderRequest,
    ) -> Result<LeaderStream, Status> {
        let client = LocalClient::new(&self.context, caller);
        let (leaders, stream) = mpsc::channel(1);
        let queue = Queue::new(&client, &request.name);
        tokio::spawn(observe(queue, leaders));
        Ok(ReceiverStream::new(stream))
    }

    pub(super) async fn resign(
        &self,
        caller: &Caller,
        request: ResignRequest,
    ) -> Result<ResignResponse, Status> {
        let client = LocalClient::new(&self.context, caller);
        Self::step_down(&client, request).await.map_err(without_code)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::api::context::tests::context;

    #[test]
    fn keys_are_named_after_their_lease() {
        let client = LocalClient::new(&context(), &Caller::default());
        let queue = Queue::new(&client, b"l");
        for (lease, expected) in [
            (0x390d_a205_0726_57a0, "l/390da205072657a0"),
            (17, "l/11"),
            (-5, "l/-5"),
            (i64::MIN, "l/-8000000000000000"),
        ] {
            assert_eq!(queue.key(lease), expected);
        }
        assert_eq!((&queue.start[..], &queue.end[..]), (&b"l/"[..], &b"l0"[..]));
    }
}

//! The Lock and Election services. Both wait in a [`Queue`] of keys.

use bytes::Bytes;
use quorate_proto::etcdserverpb::watch_create_request::FilterType;
use quorate_proto::etcdserverpb::{RangeRequest, ResponseHeader, WatchCreateRequest};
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
use super::lock_queue::{Queue, lease_of};
use crate::quota::QuotaExceeded;

/// Converts an error as etcd does, whose lock and election services are clients of its KV service: the text
/// stays, and the code is lost. The refusal of a quota, which etcd does not have, keeps its code. So does a stop, after
/// which the client should repeat its call.
fn without_code(status: Status) -> Status {
    if status.message().starts_with(QuotaExceeded::TEXT)
        || status.message() == Refusal::STOPPING.text
    {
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
        let held = Queue::new(client, &request.name).acquire(request.lease, None).await?;
        Ok(LockResponse { header: Some(held.header), key: held.entry.key })
    }

    /// Deletes the version of `key` that exists while the call is open. After a success, that key is gone.
    ///
    /// A client whose `Unlock` times out repeats it on another member, and may then take the lock again, which gives it
    /// the same key. The first deletion may still be on its way to the leader. A plain deletion would remove the new key,
    /// and a second client would get the lock. So the deletion names the `mod_revision` that it has read. The
    /// `create_revision` would not do, because a repeated `Lock` puts the key again, and keeps that revision.
    async fn release(client: &LocalClient, key: Bytes) -> Result<Option<ResponseHeader>, Status> {
        // A compare needs the permission to read. As in etcd, the permission to write is enough for `Unlock`.
        if !client.may_read_and_write(&key).await? {
            return client.delete(key).await;
        }
        // Each further round follows another call's put of the key. The end of this call ends the loop.
        loop {
            let read =
                RangeRequest { key: key.clone(), keys_only: true, ..RangeRequest::default() };
            let (header, found) = client.get(read).await?;
            let Some(found) = found else { return Ok(Some(header)) };
            if let Some(header) =
                client.delete_if_modified_at(key.clone(), found.mod_revision).await?
            {
                return Ok(Some(header));
            }
        }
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
        let header = Self::release(&client, request.key).await.map_err(without_code)?;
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
        let entry = Queue::new(client, &name).acquire(lease, Some(value)).await?.entry;
        let leader = LeaderKey { name, key: entry.key, rev: entry.created, lease: entry.lease };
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

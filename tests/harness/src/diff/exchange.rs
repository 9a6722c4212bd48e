//! Sends an operation to a server and reads its whole reply.

use std::borrow::Cow;

use quorate_proto::etcdserverpb::cluster_client::ClusterClient;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::{
    AlarmResponse, CompactionResponse, DeleteRangeResponse, HashKvResponse, MemberListResponse,
    PutResponse, RangeRequest, RangeResponse, ResponseHeader, StatusResponse, TxnResponse,
    WatchResponse,
};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::leases::LeaseReply;
use super::operation::Operation;
use super::users::{Caller, UserChannel, try_watch};
use super::watches::WatchStream;

#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// The reply to a range, or the merged messages of a streamed range.
    Range(RangeResponse),
    Put(PutResponse),
    Delete(DeleteRangeResponse),
    Txn(TxnResponse),
    Compact(CompactionResponse),
    MemberList(MemberListResponse),
    Status(Box<StatusResponse>),
    Alarm(AlarmResponse),
    HashKv(HashKvResponse),
    Lease(LeaseReply),
    Auth(Vec<String>),
    Watch(WatchResponse),
    Refused {
        code: Code,
        message: String,
    },
}

impl Reply {
    /// Returns the header, if the reply has one.
    pub fn header_mut(&mut self) -> Option<&mut ResponseHeader> {
        match self {
            Reply::Range(reply) => reply.header.as_mut(),
            Reply::Put(reply) => reply.header.as_mut(),
            Reply::Delete(reply) => reply.header.as_mut(),
            Reply::Txn(reply) => reply.header.as_mut(),
            Reply::Compact(reply) => reply.header.as_mut(),
            Reply::MemberList(reply) => reply.header.as_mut(),
            Reply::Status(reply) => reply.header.as_mut(),
            Reply::Alarm(reply) => reply.header.as_mut(),
            Reply::HashKv(reply) => reply.header.as_mut(),
            Reply::Lease(reply) => reply.header_mut(),
            Reply::Watch(reply) => reply.header.as_mut(),
            Reply::Auth(_) | Reply::Refused { .. } => None,
        }
    }

    /// Returns the revision in the header, or 0.
    pub fn revision(&mut self) -> i64 {
        self.header_mut().map_or(0, |header| header.revision)
    }

    /// Returns the kind of the reply, or code and text of an error, for statistics.
    pub fn outcome(&self) -> Cow<'static, str> {
        Cow::Borrowed(match self {
            Reply::Range(_) => "range",
            Reply::Put(_) => "put",
            Reply::Delete(_) => "delete",
            Reply::Txn(_) => "txn",
            Reply::Compact(_) => "compact",
            Reply::MemberList(_) => "member list",
            Reply::Status(_) => "status",
            Reply::Alarm(_) => "alarm",
            Reply::HashKv(_) => "hashkv",
            Reply::Lease(reply) => reply.outcome(),
            Reply::Auth(_) => "auth",
            Reply::Watch(reply) if reply.canceled => "watch refused",
            Reply::Watch(_) => "watch permitted",
            Reply::Refused { code, message } => return format!("{code:?}: {message}").into(),
        })
    }

    /// Returns whether the connection may be lost.
    pub fn may_be_lost(&self) -> bool {
        matches!(self, Reply::Refused { code: Code::Unavailable | Code::Cancelled, .. })
            || matches!(self, Reply::Refused { code: Code::Unknown, message } if message.contains("transport"))
    }
}

/// A connection to one of the two servers.
#[derive(Clone, Debug)]
pub struct Peer {
    kv: KvClient<UserChannel>,
    cluster: ClusterClient<UserChannel>,
    maintenance: MaintenanceClient<UserChannel>,
    channel: Channel,
    caller: Caller,
}

impl Peer {
    pub async fn connect(url: &str, caller: &Caller) -> anyhow::Result<Peer> {
        Ok(Peer::of(crate::load::connect(url).await?, caller.clone()))
    }

    fn of(channel: Channel, caller: Caller) -> Peer {
        let of_user = UserChannel::new(channel.clone(), caller.clone());
        Peer {
            kv: KvClient::new(of_user.clone()).max_decoding_message_size(usize::MAX),
            cluster: ClusterClient::new(of_user.clone()),
            maintenance: MaintenanceClient::new(of_user),
            channel,
            caller,
        }
    }

    fn user_channel(&self) -> UserChannel {
        UserChannel::new(self.channel.clone(), self.caller.clone())
    }

    pub async fn watch(&self) -> anyhow::Result<WatchStream> {
        WatchStream::open(self.user_channel()).await
    }

    /// Sends a request and waits for its whole reply. Panics at operations that are no single request.
    pub async fn ask(&mut self, operation: &Operation) -> Reply {
        match operation {
            Operation::As(user, request) => {
                Peer::of(self.channel.clone(), self.caller.other(user)).send(request).await
            }
            request => self.send(request).await,
        }
    }

    async fn send(&mut self, operation: &Operation) -> Reply {
        match operation.clone() {
            Operation::Range(request) => reply(self.kv.range(request).await, Reply::Range),
            Operation::RangeStream(request) => match self.range_stream(request).await {
                Ok(merged) => Reply::Range(merged),
                Err(status) => refused(&status),
            },
            Operation::Put(request) => reply(self.kv.put(request).await, Reply::Put),
            Operation::Delete(request) => reply(self.kv.delete_range(request).await, Reply::Delete),
            Operation::Txn(request) => reply(self.kv.txn(request).await, Reply::Txn),
            Operation::Compact(request) => reply(self.kv.compact(request).await, Reply::Compact),
            Operation::MemberList(request) => {
                reply(self.cluster.member_list(request).await, Reply::MemberList)
            }
            Operation::Status(request) => reply(self.maintenance.status(request).await, |status| {
                Reply::Status(Box::new(status))
            }),
            Operation::Alarm(request) => reply(self.maintenance.alarm(request).await, Reply::Alarm),
            Operation::HashKv(request) => {
                reply(self.maintenance.hash_kv(request).await, Reply::HashKv)
            }
            Operation::Lease(operation) => match operation.ask(self.user_channel()).await {
                Ok(reply) => Reply::Lease(reply),
                Err(status) => refused(&status),
            },
            Operation::Auth(line) => {
                let lines = self.caller.run(self.channel.clone(), &line).await;
                reply(lines.map(Response::new), Reply::Auth)
            }
            Operation::TryWatch(create) => {
                reply(try_watch(self.user_channel(), create).await.map(Response::new), Reply::Watch)
            }
            Operation::As(..)
            | Operation::Check { .. }
            | Operation::Watch(..)
            | Operation::CancelWatch(..)
            | Operation::WatchProgress(_)
            | Operation::CompareWatches => panic!("{operation} is no single request"),
        }
    }

    /// Merges the messages of a streamed range into one, because each server chooses how many keys a message holds.
    async fn range_stream(&mut self, request: RangeRequest) -> Result<RangeResponse, Status> {
        let mut messages = self.kv.range_stream(request).await?.into_inner();
        let mut merged = RangeResponse::default();
        while let Some(message) = messages.message().await? {
            let Some(part) = message.range_response else { continue };
            merged.header = part.header.or(merged.header);
            merged.kvs.extend(part.kvs);
            merged.more |= part.more;
            if part.count != 0 {
                merged.count = part.count;
            }
        }
        Ok(merged)
    }
}

fn reply<T>(result: Result<Response<T>, Status>, wrap: fn(T) -> Reply) -> Reply {
    match result {
        Ok(response) => wrap(response.into_inner()),
        Err(status) => refused(&status),
    }
}

fn refused(status: &Status) -> Reply {
    Reply::Refused { code: status.code(), message: status.message().to_owned() }
}

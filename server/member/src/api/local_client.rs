//! A client of this member's own services, for locks and elections. etcd has one inside the server, too.

use std::collections::VecDeque;
use std::future::poll_fn;

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use quorate_logic::auth::{Access, Rights};
use quorate_logic::mvcc::RowsError;
use quorate_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::kv_server::Kv;
use quorate_proto::etcdserverpb::lease_server::Lease;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::etcdserverpb::response_op::Response as OpResponse;
use quorate_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp,
    ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest, WatchResponse,
};
use quorate_proto::mvccpb::{Event, KeyValue};
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use super::caller::Caller;
use super::context::Context;
use super::errors::Refusal;
use super::kv::KvService;
use super::lease::LeaseService;
use super::lock_cleanup::LockKeys;
use super::watch::{WatchStream, split_message};
use crate::runtime::handle::Observer;

/// Sends each request through the table of methods, on behalf of one caller. Cheap to clone.
#[derive(Clone)]
pub(super) struct LocalClient {
    context: Context,
    caller: Caller,
}

impl LocalClient {
    pub(super) fn new(context: &Context, caller: &Caller) -> Self {
        Self { context: context.clone(), caller: caller.clone() }
    }

    /// Returns a client whose writes also report their outcome to `observer`.
    pub(super) fn observed_by(&self, observer: Observer) -> Self {
        Self {
            context: self.context.clone(),
            caller: Caller { observer: Some(observer), ..self.caller.clone() },
        }
    }

    pub(super) fn lock_keys(&self) -> &LockKeys {
        self.context.lock_keys()
    }

    /// Returns whether the caller may both read and write `key`, as a compare-and-delete requires.
    pub(super) async fn may_read_and_write(&self, key: &[u8]) -> Result<bool, Status> {
        let check =
            |rights: Rights<'_>| rights.key(Access::Read, key).and(rights.key(Access::Write, key));
        match self.context.authorize_lasting(&self.caller, check).await {
            Ok(_) => Ok(true),
            Err(Refusal::PERMISSION_DENIED) => Ok(false),
            Err(refusal) => Err(refusal.into()),
        }
    }

    fn kv(&self) -> impl Kv {
        KvService::new(self.context.clone())
    }

    pub(super) async fn grant(&self, ttl: i64) -> Result<i64, Status> {
        let leases = LeaseService::new(self.context.clone());
        let request = self.caller.request(LeaseGrantRequest { ttl, id: 0 });
        Ok(Lease::lease_grant(&leases, request).await?.into_inner().id)
    }

    /// Returns the first row of a range.
    pub(super) async fn get(
        &self,
        request: RangeRequest,
    ) -> Result<(ResponseHeader, Option<KeyValue>), Status> {
        let reply = self.kv().range(self.caller.request(request)).await?.into_inner();
        let row = reply.kvs.first().map(|row| self.decode(row)).transpose()?;
        Ok((reply.header.unwrap_or_default(), row))
    }

    pub(super) async fn delete(&self, key: Bytes) -> Result<Option<ResponseHeader>, Status> {
        let request = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
        Ok(self.kv().delete_range(self.caller.request(request)).await?.into_inner().header)
    }

    /// Performs `success` if `key` was created at `revision`, and `failure` otherwise. The revision 0 stands
    /// for a key that does not exist.
    pub(super) async fn if_created_at(
        &self,
        (key, revision): (Bytes, i64),
        success: Vec<Op>,
        failure: Vec<Op>,
    ) -> Result<TxnResponse, Status> {
        let compare = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Create.into(),
            key,
            target_union: Some(TargetUnion::CreateRevision(revision)),
            ..Compare::default()
        };
        self.txn(compare, success, failure).await
    }

    pub(super) async fn txn(
        &self,
        compare: Compare,
        success: Vec<Op>,
        failure: Vec<Op>,
    ) -> Result<TxnResponse, Status> {
        let ops =
            |ops: Vec<Op>| ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
        let (success, failure) = (ops(success), ops(failure));
        let request = TxnRequest { compare: vec![compare], success, failure };
        Ok(self.kv().txn(self.caller.request(request)).await?.into_inner())
    }

    /// Puts a key if it was created at `revision`. Returns `None` if it was not.
    pub(super) async fn put_if_created_at(
        &self,
        (key, revision): (Bytes, i64),
        lease: i64,
        value: Bytes,
    ) -> Result<Option<ResponseHeader>, Status> {
        let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        let put = vec![Op::RequestPut(put)];
        let reply = self.if_created_at((key, revision), put, Vec::new()).await?;
        Ok(reply.header.filter(|_| reply.succeeded))
    }

    /// Deletes a key if it was created at `revision`.
    pub(super) async fn delete_if_created_at(
        &self,
        key: Bytes,
        revision: i64,
    ) -> Result<Option<ResponseHeader>, Status> {
        let delete = deletion(&key);
        Ok(self.if_created_at((key, revision), delete, Vec::new()).await?.header)
    }

    /// Deletes a key if its last put has `revision`. Returns `None` if it has not.
    pub(super) async fn delete_if_modified_at(
        &self,
        key: Bytes,
        revision: i64,
    ) -> Result<Option<ResponseHeader>, Status> {
        let compare = modified(key.clone(), CompareResult::Equal, revision);
        let reply = self.txn(compare, deletion(&key), Vec::new()).await?;
        Ok(reply.header.filter(|_| reply.succeeded))
    }

    /// Returns the revision that this member has applied.
    pub(super) fn current_revision(&self) -> i64 {
        self.context.handle().view().current_revision()
    }

    /// Reserves the memory of a request that outlives its call, and perhaps its connection. Fails in a flood.
    pub(super) fn reserve_detached(&self, request_bytes: usize) -> Option<OwnedSemaphorePermit> {
        const TASK_BYTES: usize = 16 << 10;
        let bytes = u32::try_from(TASK_BYTES + request_bytes).ok()?;
        self.context.detached_bytes().try_acquire_many_owned(bytes).ok()
    }

    /// Waits until the member stops.
    pub(super) async fn stopping(&self) {
        self.caller.account.stopping().await;
    }

    /// Runs `work` after the end of the call. It counts as another call of the connection meanwhile.
    pub(super) fn detach(&self, work: impl Future<Output = ()> + Send + 'static) {
        let memory = self.caller.account.hold_call();
        memory.mark_unary();
        self.context.detach(Box::pin(async move { memory.scope(work).await }));
    }

    /// Returns the first row that the range at position `at` of a transaction found, or the row that a put there replaced.
    pub(super) fn row(&self, reply: &TxnResponse, at: usize) -> Result<Option<KeyValue>, Status> {
        match reply.responses.get(at).and_then(|op| op.response.as_ref()) {
            Some(OpResponse::ResponseRange(range)) => {
                range.kvs.first().map(|row| self.decode(row)).transpose()
            }
            Some(OpResponse::ResponsePut(put)) if !put.prev_kv.is_empty() => {
                self.decode(&put.prev_kv).map(Some)
            }
            _ => Ok(None),
        }
    }

    fn decode(&self, row: &Bytes) -> Result<KeyValue, Status> {
        KeyValue::decode(row.clone()).map_err(|error| {
            let reason = format!("a stored row cannot be decoded: {error}");
            self.context.handle().fail(&RowsError::Corrupt(reason));
            Refusal::STOPPED.into()
        })
    }

    pub(super) fn watch(&self, request: WatchCreateRequest) -> KeyWatch {
        let stream = WatchStream::of_one(self.context.clone(), self.caller.clone(), request);
        KeyWatch { stream, events: VecDeque::new(), is_compacted: false }
    }
}

/// Compares the `mod_revision` of a key.
pub(super) fn modified(key: Bytes, result: CompareResult, revision: i64) -> Compare {
    Compare {
        result: result.into(),
        target: CompareTarget::Mod.into(),
        key,
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    }
}

fn deletion(key: &Bytes) -> Vec<Op> {
    vec![Op::RequestDeleteRange(DeleteRangeRequest {
        key: key.clone(),
        ..DeleteRangeRequest::default()
    })]
}

/// The events of one watcher, one by one. Ends the watch when it is dropped.
pub struct KeyWatch {
    stream: WatchStream,
    /// Events that were received and not returned.
    events: VecDeque<(ResponseHeader, Event)>,
    is_compacted: bool,
}

impl KeyWatch {
    /// Returns the next event with the header of its response, or `None` if a compaction deleted it.
    ///
    /// # Errors
    /// The status with which the watch stream of a client would end.
    pub async fn next(&mut self) -> Result<Option<(ResponseHeader, Event)>, Status> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(Some(event));
            }
            if self.is_compacted {
                return Ok(None);
            }
            let responses = poll_fn(|cx| self.stream.poll_responses(cx)).await?;
            let mut responses = BytesMut::from(responses.into_bytes());
            while let Some(response) = split_message(&mut responses) {
                let response = WatchResponse::decode(response)
                    .map_err(|error| Status::internal(format!("malformed response: {error}")))?;
                let header = response.header.unwrap_or_default();
                self.events.extend(response.events.into_iter().map(|event| (header, event)));
                match (response.canceled, response.compact_revision) {
                    (false, _) => {}
                    (true, 0) => return Err(Refusal::WATCH_CANCELED.into()),
                    (true, _) => self.is_compacted = true,
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::context::tests::{context, put};

    fn watch(context: &Context, start_revision: i64) -> KeyWatch {
        let key = Bytes::from_static(b"k");
        let request = WatchCreateRequest { key, start_revision, ..WatchCreateRequest::default() };
        LocalClient::new(context, &Caller::default()).watch(request)
    }

    fn publish(context: &Context) {
        let handle = context.handle();
        while handle.watches().hub().advance(handle.view(), handle.rows().as_ref()).unwrap() {}
    }

    #[tokio::test]
    async fn key_watch_returns_each_event_in_order() {
        let context = context();
        put(&context, "k", "a");
        let (mut current, mut late) = (watch(&context, 3), watch(&context, 2));
        ["b", "c", "d"].iter().for_each(|value| put(&context, "k", value));
        publish(&context);
        for (watch, values) in
            [(&mut current, &["b", "c", "d"][..]), (&mut late, &["a", "b", "c", "d"])]
        {
            for value in values {
                let (_, event) = watch.next().await.unwrap().unwrap();
                assert_eq!(event.kv.unwrap().value, value);
            }
        }
        let compacted = context.handle().view().current_revision() - 1;
        context.handle().view().write().compact(compacted).unwrap();
        assert!(watch(&context, 2).next().await.unwrap().is_none());
    }

    #[tokio::test]
    async fn event_beyond_message_limit_ends_the_watch() {
        const MESSAGE_BYTES_MAX: usize = 64 << 10;
        let context = context();
        for start_revision in [0, 2] {
            let mut watch = watch(&context, start_revision);
            watch.stream.message_bytes_max = MESSAGE_BYTES_MAX;
            put(&context, "k", &"v".repeat(MESSAGE_BYTES_MAX + 1));
            publish(&context);
            let status = watch.next().await.unwrap_err();
            assert_eq!(status.code(), tonic::Code::ResourceExhausted, "from {start_revision}");
        }
    }
}

//! The reads of one request of the page, by the etcd API alone.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use quorate_logic::mvcc::stored::{self, KeyValue};
use quorate_proto::etcdserverpb::{
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest, RequestOp, ResponseOp,
    TxnRequest, request_op, response_op,
};
use tokio::time::timeout;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status};

use crate::client::{CallError, Connection, FailoverClient};

/// After this time, a read no longer waits for a quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_millis(1500);
/// The API has no limit in bytes, so the client refuses a larger list of keys or changes.
pub(super) const LIST_BYTES_MAX: usize = 4 << 20;
/// With this many of the longest keys, a transaction still meets the default limits of a member.
const TXN_KEYS_MAX: usize = 64;
const CONCURRENT_TXNS_MAX: usize = 8;

/// Parts of error texts.
pub(super) const COMPACTED: &str = "required revision has been compacted";
pub(super) const FUTURE_REVISION: &str = "required revision is a future revision";
pub(super) const DENIED: &str = "permission denied";
pub(super) const TOO_LARGE: &str = "message length too large";

/// The decoded response to a range.
pub(super) struct Found {
    pub(super) kvs: Vec<KeyValue>,
    pub(super) more: bool,
    pub(super) count: u64,
    /// The current revision of the member.
    pub(super) revision: i64,
}

/// Reads from one member, with or without a quorum.
///
/// One linearizable read proves that the member has every write from before the request. All other reads are
/// serializable, so they cost no round trip to the leader. If the linearizable read fails, they may be stale.
pub(super) struct Reader<'a> {
    pub(super) client: &'a FailoverClient,
    /// The result of the linearizable read.
    has_quorum: Cell<Option<bool>>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(client: &'a FailoverClient) -> Self {
        Self { client, has_quorum: Cell::new(None) }
    }

    pub(super) fn is_stale(&self) -> bool {
        self.has_quorum.get() == Some(false)
    }

    pub(super) async fn range(&self, request: RangeRequest) -> Result<Found, CallError> {
        let request = RangeRequest { serializable: true, ..request };
        let call = async |member: Connection| {
            self.check_quorum(&member, &request.key).await?;
            let mut kv = member.kv();
            if request.limit > 1 {
                kv = kv.max_decoding_message_size(LIST_BYTES_MAX);
            }
            let response = kv.range(request.clone()).await?.into_inner();
            let kvs: Option<_> = response.kvs.iter().map(stored::decode).collect();
            Ok(Response::new(Found {
                kvs: kvs.ok_or_else(|| Status::internal("a key cannot be decoded"))?,
                more: response.more,
                count: response.count.unsigned_abs(),
                revision: response.header.unwrap_or_default().revision,
            }))
        };
        // The box keeps this large future out of each caller's future.
        Box::pin(self.client.call("read", call)).await
    }

    /// Returns the subset of `keys` that exists now.
    ///
    /// Few deleted keys may lie among millions of live ones. So this reads each key, and no range that covers them.
    pub(super) async fn existing(&self, keys: &[Bytes]) -> Result<BTreeSet<Bytes>, CallError> {
        let mut existing = BTreeSet::new();
        for round in keys.chunks(TXN_KEYS_MAX * CONCURRENT_TXNS_MAX) {
            let reads = round.chunks(TXN_KEYS_MAX).map(|keys| self.existing_in_txn(keys));
            existing.extend(try_join_all(reads).await?.into_iter().flatten());
        }
        Ok(existing)
    }

    /// A transaction that has only serializable ranges is a local read.
    async fn existing_in_txn(&self, keys: &[Bytes]) -> Result<Vec<Bytes>, CallError> {
        let count = |key: &Bytes| {
            let range = RangeRequest {
                key: key.clone(),
                count_only: true,
                serializable: true,
                ..RangeRequest::default()
            };
            RequestOp { request: Some(request_op::Request::RequestRange(range)) }
        };
        let txn = TxnRequest { success: keys.iter().map(count).collect(), ..TxnRequest::default() };
        let call = async |member: Connection| member.kv().txn(txn.clone()).await;
        let counts = self.client.call("read", call).await?.responses;
        let if_found = |(key, count): (&Bytes, ResponseOp)| match count.response? {
            response_op::Response::ResponseRange(range) if range.count > 0 => Some(key.clone()),
            _ => None,
        };
        Ok(keys.iter().zip(counts).filter_map(if_found).collect())
    }

    async fn check_quorum(&self, member: &Connection, key: &Bytes) -> Result<(), Status> {
        if self.has_quorum.get().is_some() {
            return Ok(());
        }
        let count = RangeRequest { key: key.clone(), count_only: true, ..RangeRequest::default() };
        let mut count = Request::new(count);
        // A member without a leader then refuses at once.
        count.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        let has_quorum = match timeout(QUORUM_TIMEOUT, member.kv().range(count)).await {
            Ok(Ok(_)) => true,
            Ok(Err(status)) if status.code() != Code::Unavailable => return Err(status),
            Ok(Err(_)) | Err(_) => false,
        };
        self.has_quorum.set(Some(has_quorum));
        Ok(())
    }

    /// Returns the time to live of a lease, and its keys if `keys` is set. Needs a leader.
    pub(super) async fn lease(
        &self,
        id: i64,
        keys: bool,
    ) -> Result<LeaseTimeToLiveResponse, CallError> {
        let call = async |member: Connection| {
            let mut lease = member.lease().max_decoding_message_size(LIST_BYTES_MAX);
            lease.lease_time_to_live(LeaseTimeToLiveRequest { id, keys }).await
        };
        self.client.call("lease request", call).await
    }
}

//! The operations that the load generator sends.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use prost::Message as _;
use quorate_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::request_op::Request as Operation;
use quorate_proto::etcdserverpb::{
    CompactionRequest, Compare, LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse,
    RequestOp, TxnRequest,
};
use quorate_proto::mvccpb::KeyValue;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;

use super::{Keys, Objects};

/// The keys of each set that one operation of [`Work::Fill`] puts.
const FILL_KEYS: u64 = 50;
/// The Kubernetes mix: the keys of a list and of its pages, and the operations between two lists and two compactions.
const LIST_KEYS: u64 = 1000;
const PAGE_KEYS: i64 = 500;
const LIST_INTERVAL: u64 = 200;
const COMPACTION_INTERVAL: u64 = 2000;
const EVENT_TTL_S: i64 = 3600;

#[derive(Clone, Debug)]
pub enum Work {
    /// Puts the value under keys in an order that looks random.
    Put { keys: Keys, value: Bytes },
    /// Puts the values in turn, under keys in an order that looks random.
    PutEach { keys: Keys, values: Arc<[Bytes]> },
    /// Puts the value under each key, in the order of keys.
    Load { keys: Keys, value: Bytes },
    /// Puts keys of all sets in one transaction, in an order that scatters each set over the whole store.
    Fill { sets: Vec<(Keys, Bytes)> },
    /// Puts `batch` objects in one transaction, in an order that scatters them over the whole store.
    Create { objects: Objects, batch: u64 },
    /// Reads `count` neighbouring keys from a place that looks random. The reads are linearizable.
    Get { keys: Keys, count: u64, token: Option<AsciiMetadataValue> },
    /// Reads a key, and replaces it if it is unchanged, as Kubernetes does.
    Swap { keys: Keys, value: Bytes },
    /// Swaps once per operation. Every tenth swap attaches a new lease, and some operations also list or compact.
    Kubernetes { keys: Keys, value: Bytes },
}

pub(super) struct Client {
    kv: KvClient<Channel>,
    leases: LeaseClient<Channel>,
}

impl Work {
    /// Returns the operations of [`Work::Fill`] that put all keys of a set.
    pub fn fills(keys: &Keys) -> u64 {
        keys.count().div_ceil(FILL_KEYS)
    }

    pub(super) async fn send(&self, index: u64, client: &mut Client) -> anyhow::Result<()> {
        match self {
            Work::Put { keys, value } => client.put(keys.spread(index), value).await,
            Work::PutEach { keys, values } => {
                let value = &values[usize::try_from(index)? % values.len()];
                client.put(keys.spread(index), value).await
            }
            Work::Load { keys, value } => client.put(keys.at(index), value).await,
            Work::Fill { sets } => {
                let puts = (index * FILL_KEYS..(index + 1) * FILL_KEYS).flat_map(|at| {
                    sets.iter().map(move |(keys, value)| put(keys.scattered(at), value, 0))
                });
                let request = TxnRequest { success: puts.collect(), ..Default::default() };
                client.kv.txn(request).await.context("a transaction failed").map(drop)
            }
            Work::Create { objects, batch } => {
                let end = objects.keys().count().min((index + 1) * batch);
                let pairs = (index * batch..end).map(|at| objects.scattered(at));
                let success = pairs.map(|(key, value)| put(key, &value, 0)).collect();
                let request = TxnRequest { success, ..Default::default() };
                client.kv.txn(request).await.context("a transaction failed").map(drop)
            }
            Work::Get { keys, count, token } => {
                let (key, range_end) = keys.spread_range(index, *count);
                let range = RangeRequest { key, range_end, ..Default::default() };
                let found = client.range(range, token.as_ref()).await?.kvs.len();
                ensure!(found as u64 == *count, "a read found {found} keys of {count}");
                Ok(())
            }
            Work::Swap { keys, value } => client.swap(keys.spread(index), value, 0).await.map(drop),
            Work::Kubernetes { keys, value } => {
                let lease = if index.is_multiple_of(10) { client.grant().await? } else { 0 };
                let revision = client.swap(keys.spread(index), value, lease).await?;
                if index.is_multiple_of(LIST_INTERVAL) {
                    client.list(keys.spread_range(index, LIST_KEYS)).await?;
                }
                if (index + 1).is_multiple_of(COMPACTION_INTERVAL) {
                    // Lists and watchers may still need recent revisions.
                    let revision = revision - COMPACTION_INTERVAL.cast_signed();
                    let request = CompactionRequest { revision, physical: false };
                    client.kv.compact(request).await.context("a compaction failed")?;
                }
                Ok(())
            }
        }
    }
}

pub(super) fn put(key: Bytes, value: &Bytes, lease: i64) -> RequestOp {
    let put = PutRequest { key, value: value.clone(), lease, ..Default::default() };
    RequestOp { request: Some(Operation::RequestPut(put)) }
}

impl Client {
    pub(super) fn new(channel: Channel) -> Self {
        let kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        Self { kv, leases: LeaseClient::new(channel) }
    }

    async fn put(&mut self, key: Bytes, value: &Bytes) -> anyhow::Result<()> {
        let request = PutRequest { key, value: value.clone(), ..Default::default() };
        self.kv.put(request).await.context("a put failed").map(drop)
    }

    async fn range(
        &mut self,
        range: RangeRequest,
        token: Option<&AsciiMetadataValue>,
    ) -> anyhow::Result<RangeResponse> {
        let mut request = tonic::Request::new(range);
        if let Some(token) = token {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(self.kv.range(request).await.context("a read failed")?.into_inner())
    }

    async fn grant(&mut self) -> anyhow::Result<i64> {
        let request = LeaseGrantRequest { ttl: EVENT_TTL_S, id: 0 };
        Ok(self.leases.lease_grant(request).await.context("a grant failed")?.get_ref().id)
    }

    /// Returns the revision of the write.
    async fn swap(&mut self, key: Bytes, value: &Bytes, lease: i64) -> anyhow::Result<i64> {
        let get = RangeRequest { key: key.clone(), ..Default::default() };
        let found = last_of(&self.range(get.clone(), None).await?)?;
        let unchanged = Compare {
            target: CompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(found.mod_revision)),
            ..Default::default()
        };
        let request = TxnRequest {
            compare: vec![unchanged],
            success: vec![put(key, value, lease)],
            failure: vec![RequestOp { request: Some(Operation::RequestRange(get)) }],
        };
        let reply = self.kv.txn(request).await.context("a swap failed")?.into_inner();
        ensure!(reply.succeeded, "two clients swapped the same key");
        Ok(reply.header.unwrap_or_default().revision)
    }

    /// Reads a range in pages of one revision.
    async fn list(&mut self, (key, range_end): (Bytes, Bytes)) -> anyhow::Result<()> {
        let mut request = RangeRequest { key, range_end, limit: PAGE_KEYS, ..Default::default() };
        loop {
            let page = self.range(request.clone(), None).await?;
            if !page.more {
                return Ok(());
            }
            request.key = [&last_of(&page)?.key[..], b"\0"].concat().into();
            if request.revision == 0 {
                request.revision = page.header.unwrap_or_default().revision;
            }
        }
    }
}

fn last_of(reply: &RangeResponse) -> anyhow::Result<KeyValue> {
    Ok(KeyValue::decode(reply.kvs.last().context("a read found no key")?.clone())?)
}

//! A client for tests without `async`: it sends one request and waits for the reply.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::{
    CompactionRequest, PutRequest, RangeRequest, RangeResponse, ResponseHeader,
};
use tokio::runtime::Runtime;
use tonic::transport::Channel;

/// The longest time that one request may take. A range of a million keys takes a few seconds.
const TIMEOUT: Duration = Duration::from_secs(120);
/// A compaction of ten million keys takes a few minutes.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(600);

/// A connection with the runtime that drives it.
#[derive(Debug)]
pub struct Session {
    runtime: Runtime,
    kv: KvClient<Channel>,
}

impl Session {
    pub fn open(url: &str) -> anyhow::Result<Session> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let channel = runtime.block_on(super::connect(url))?;
        let kv = KvClient::new(channel).max_decoding_message_size(usize::MAX);
        Ok(Session { runtime, kv })
    }

    /// Returns the reply to a range, and its latency.
    pub fn range(&mut self, request: RangeRequest) -> anyhow::Result<(RangeResponse, Duration)> {
        let start = Instant::now();
        let call = self.kv.range(request);
        let reply = self.runtime.block_on(async { tokio::time::timeout(TIMEOUT, call).await });
        Ok((reply?.context("a range failed")?.into_inner(), start.elapsed()))
    }

    /// Reads a range as a stream, and returns the number of keys.
    pub fn range_stream(&mut self, request: RangeRequest) -> anyhow::Result<usize> {
        let kv = &mut self.kv;
        self.runtime.block_on(async {
            let read = async {
                let mut messages = kv.range_stream(request).await?.into_inner();
                let mut keys = 0;
                while let Some(message) = messages.message().await? {
                    keys += message.range_response.map_or(0, |part| part.kvs.len());
                }
                anyhow::Ok(keys)
            };
            tokio::time::timeout(TIMEOUT, read).await?
        })
    }

    /// Puts a key, and returns the revision of the put.
    pub fn put(&mut self, key: Bytes, value: Bytes) -> anyhow::Result<i64> {
        let call = self.kv.put(PutRequest { key, value, ..Default::default() });
        let reply = self.runtime.block_on(async { tokio::time::timeout(TIMEOUT, call).await });
        Ok(revision(reply?.context("a put failed")?.into_inner().header))
    }

    /// Compacts at the current revision. With `physical` it waits until the old versions are deleted.
    pub fn compact(&mut self, physical: bool) -> anyhow::Result<()> {
        let revision = self.revision()?;
        let call = self.kv.compact(CompactionRequest { revision, physical });
        let reply =
            self.runtime.block_on(async { tokio::time::timeout(COMPACTION_TIMEOUT, call).await });
        reply?.context("a compaction failed")?;
        Ok(())
    }

    /// Returns the current revision.
    pub fn revision(&mut self) -> anyhow::Result<i64> {
        let key = Bytes::from_static(b"k");
        let (reply, _) = self.range(RangeRequest { key, ..Default::default() })?;
        Ok(revision(reply.header))
    }
}

fn revision(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

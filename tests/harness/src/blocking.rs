//! Blocking requests and commands, for the tests of snapshots and data directories.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, DeleteRangeRequest, HashKvRequest, HashKvResponse,
    PutRequest, RangeRequest, SnapshotRequest, SnapshotResponse,
};
use tokio::runtime::Runtime;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::load::connect;
use crate::process::run_to_end;

pub const COMMAND_DEADLINE: Duration = Duration::from_secs(60);

/// Runs a command and returns its output. Fails unless the exit code is 0.
pub fn succeed(command: &mut Command) -> anyhow::Result<String> {
    let ended = run_to_end(command, COMMAND_DEADLINE)?;
    ensure!(ended.code == Some(0), "{command:?} failed: {}", ended.text);
    Ok(ended.text)
}

/// A connection with its runtime, so that a test can call one method after the other.
pub struct Client {
    pub runtime: Runtime,
    channel: Channel,
}

impl Client {
    pub fn open(url: &str) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let channel = runtime.block_on(connect(url))?;
        Ok(Self { runtime, channel })
    }

    pub fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    pub fn put(&self, key: &str, value: impl Into<Bytes>) -> anyhow::Result<i64> {
        let (key, value) = (Bytes::from(key.to_owned()), value.into());
        let put = PutRequest { key, value, ..Default::default() };
        let reply = self.runtime.block_on(self.kv().put(put))?.into_inner();
        Ok(reply.header.context("a header")?.revision)
    }

    pub fn delete(&self, key: &str) -> anyhow::Result<()> {
        let delete = DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() };
        Ok(self.runtime.block_on(self.kv().delete_range(delete)).map(drop)?)
    }

    pub fn compact(&self, revision: i64, physical: bool) -> anyhow::Result<()> {
        let compaction = CompactionRequest { revision, physical };
        Ok(self.runtime.block_on(self.kv().compact(compaction)).map(drop)?)
    }

    /// Returns all keys at `revision`, encoded.
    pub fn all(&self, revision: i64) -> anyhow::Result<Vec<Bytes>> {
        let all = Bytes::from_static(b"\0");
        let range =
            RangeRequest { key: all.clone(), range_end: all, revision, ..Default::default() };
        Ok(self.runtime.block_on(self.kv().range(range))?.into_inner().kvs)
    }

    pub fn hash(&self, revision: i64) -> anyhow::Result<HashKvResponse> {
        let mut client = MaintenanceClient::new(self.channel.clone());
        let reply = self.runtime.block_on(client.hash_kv(HashKvRequest { revision }))?;
        Ok(HashKvResponse { header: None, ..reply.into_inner() })
    }

    /// Lists, raises or disarms NOSPACE. Returns the member IDs in the response.
    pub fn no_space(&self, action: AlarmAction, member_id: u64) -> anyhow::Result<Vec<u64>> {
        let mut client = MaintenanceClient::new(self.channel.clone());
        let request =
            AlarmRequest { action: action.into(), member_id, alarm: AlarmType::Nospace.into() };
        let alarms = self.runtime.block_on(client.alarm(request))?.into_inner().alarms;
        Ok(alarms.iter().map(|alarm| alarm.member_id).collect())
    }

    pub fn snapshot(&self) -> Result<Streaming<SnapshotResponse>, tonic::Status> {
        let mut client = MaintenanceClient::new(self.channel.clone());
        self.runtime.block_on(client.snapshot(SnapshotRequest {})).map(tonic::Response::into_inner)
    }
}

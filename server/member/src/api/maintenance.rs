//! The Maintenance service: status, alarms, hashes, defragmentation and backups.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use quorate_base::etcd_version::{ETCD_CLUSTER_VERSION, ETCD_VERSION};
use quorate_logic::mvcc::Rows;
use quorate_logic::mvcc::read::{HashRead, HashResult};
use quorate_logic::state_machine::Alarm;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_proto::etcdserverpb::downgrade_request::DowngradeAction;
use quorate_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    DowngradeInfo, DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest,
    HashResponse, MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest, StatusRequest,
    StatusResponse, TlsStatus,
};
use quorate_proto::{SNAPSHOT_QUEUE, member_metadata};
use quorate_storage::data_dir::APPLY_LEVEL;
use tokio::sync::Semaphore;
use tonic::metadata::MetadataMap;
use tonic::{Response, Status};

use super::caller::Caller;
use super::context::Context;
use super::errors::Refusal;
use super::request::Command;
use super::snapshot::{SnapshotStream, Snapshots};
use super::unavailable;
use crate::net::{Tls, TlsPorts};
use crate::runtime::handle::{RequestError, Response as ApplyResponse, TransferError};

/// Hashes that are computed at the same time. Each reads all rows, so further requests wait.
const HASHES_MAX: usize = 2;

pub(crate) struct MaintenanceService {
    pub(super) context: Context,
    snapshots: Snapshots,
    hashes: Semaphore,
    tls: TlsPorts,
}

fn tls_status(tls: &Tls, of_old_scheme: usize) -> TlsStatus {
    let files = tls.current();
    TlsStatus {
        fingerprint: files.certificate().map(|own| own.fingerprint.clone()).unwrap_or_default(),
        not_after: files.not_after().unwrap_or_default(),
        trusted: files.trusted().iter().map(|ca| ca.fingerprint.clone()).collect(),
        accepts_plaintext: tls.config.accepts_plaintext,
        stale_connections: (tls.stale_connections(&files) + of_old_scheme)
            .try_into()
            .unwrap_or(u32::MAX),
    }
}

impl MaintenanceService {
    pub(crate) fn new(context: Context, tls: TlsPorts) -> Self {
        let hashes = Semaphore::new(HASHES_MAX);
        Self { context, snapshots: Snapshots::new(), hashes, tls }
    }

    fn status_now(&self) -> StatusResponse {
        let handle = self.context.handle();
        let status = handle.status();
        let leader = status.raft.leader_id.load(Relaxed);
        let describe = |alarm: &Alarm| {
            // The text format of protobuf.
            format!("memberID:{} alarm:{}", alarm.member_id, alarm.kind.name())
        };
        let mut errors: Vec<String> = handle.alarms().iter().map(describe).collect();
        if leader == 0 {
            errors.push(Refusal::NO_LEADER.text.to_owned());
        }
        let own_bytes = handle.record_bytes();
        StatusResponse {
            header: Some(self.context.current_header()),
            version: ETCD_VERSION.to_owned(),
            db_size: status.sizes.db_size_bytes.load(Relaxed) + own_bytes,
            leader,
            raft_index: status.raft.commit_index.load(Relaxed),
            raft_term: status.raft.term.load(Relaxed),
            raft_applied_index: status.raft.applied_index.load(Relaxed),
            errors,
            db_size_in_use: status.sizes.db_size_in_use_bytes.load(Relaxed) + own_bytes,
            is_learner: status.raft.is_learner.load(Relaxed),
            storage_version: ETCD_CLUSTER_VERSION.to_owned(),
            db_size_quota: status.sizes.quota_bytes.load(Relaxed),
            downgrade_info: Some(DowngradeInfo::default()),
            last_log_term: status.raft.last_log_term.load(Relaxed),
            last_log_index: status.raft.last_log_index.load(Relaxed),
            apply_level: APPLY_LEVEL,
            level: handle.level().get(),
            client_tls: self.tls.client.as_deref().map(|tls| tls_status(tls, 0)),
            peer_tls: self
                .tls
                .peer
                .as_deref()
                .map(|tls| tls_status(tls, handle.peers().connections_of_old_scheme())),
        }
    }

    pub(super) fn asks_for_snapshot_queue(metadata: &MetadataMap) -> bool {
        metadata.contains_key(SNAPSHOT_QUEUE)
    }

    /// Adds what the released `StatusResponse` has no field for.
    ///
    /// Any user may ask for the status, but only a caller that may take a snapshot learns about the queue.
    pub(super) fn add_status_metadata(
        &self,
        caller: &Caller,
        is_asked: bool,
        mut response: Response<StatusResponse>,
    ) -> Response<StatusResponse> {
        if is_asked
            && self.context.judge(caller, |rights| rights.root()).is_ok()
            && let Some(steps) = self.snapshots.queue_progress()
        {
            response.metadata_mut().insert(SNAPSHOT_QUEUE, steps.into());
        }
        let handle = self.context.handle();
        response.metadata_mut().insert(member_metadata::LIVE_BYTES, handle.live_bytes().into());
        if let Some(disk) = handle.data_disk() {
            response.metadata_mut().insert(member_metadata::DISK_BYTES, disk.total_bytes.into());
        }
        if handle.has_compressed_store() {
            response.metadata_mut().insert(member_metadata::COMPRESSED, 1.into());
        }
        response
    }

    /// Hashes the key space at `revision`, or the current one for 0.
    async fn hash_at(&self, revision: i64) -> Result<HashResult, Status> {
        self.context.check_ready()?;
        let handle = self.context.handle();
        let refuse = |error| self.context.refuse_read(error);
        let _permit = self.hashes.acquire().await.map_err(|_| Refusal::STOPPED)?;
        let mut read = handle.view().hash_kv(revision).map_err(refuse)?;
        loop {
            let step = |read: &mut HashRead, rows: &dyn Rows| read.step(rows);
            let result;
            (read, result) = self.context.step(read, !handle.view().holds_all_rows(), step).await?;
            match result.map_err(refuse)? {
                Some(result) => return Ok(result),
                None => tokio::task::yield_now().await,
            }
        }
    }

    async fn change_alarm(
        &self,
        caller: &Caller,
        request: AlarmRequest,
    ) -> Result<Vec<Alarm>, Status> {
        let committed = self.context.propose(caller, Command::Alarm(request)).await?;
        match committed.result.map_err(Refusal::from)? {
            ApplyResponse::Alarms(alarms) => Ok(alarms),
            _ => Ok(Vec::new()),
        }
    }
}

/// Checks that a downgrade goes to the previous minor version, like `3.6` or `3.6.0`.
fn check_downgrade(target: &str) -> Result<(), Refusal> {
    let (major, minor) = major_minor(ETCD_CLUSTER_VERSION).expect("our own version is valid");
    match major_minor(target) {
        Some(target) if target == (major, minor - 1) => Ok(()),
        Some(_) => Err(Refusal::DOWNGRADE_TARGET),
        None => Err(Refusal::DOWNGRADE_FORMAT),
    }
}

fn major_minor(version: &str) -> Option<(u64, u64)> {
    let numbers = version.split('.').map(|number| number.parse().ok());
    match numbers.collect::<Option<Vec<u64>>>()?[..] {
        [major, minor] | [major, minor, _] => Some((major, minor)),
        _ => None,
    }
}

/// The methods, which `methods` calls once it has admitted the caller.
impl MaintenanceService {
    pub(super) async fn alarm(
        &self,
        caller: &Caller,
        request: AlarmRequest,
    ) -> Result<AlarmResponse, Status> {
        let action = AlarmAction::try_from(request.action);
        let action = action.map_err(|_| Refusal::UNKNOWN_ALARM_ACTION)?;
        let kind = AlarmType::try_from(request.alarm).map_err(|_| Refusal::UNKNOWN_ALARM_TYPE)?;
        let alarms = match (action, kind) {
            (AlarmAction::Get, kind) => {
                self.context.linearize().await?;
                let all = self.context.handle().alarms();
                let is_wanted =
                    |a: &&Alarm| kind == AlarmType::None || a.kind as i32 == i32::from(kind);
                all.iter().filter(is_wanted).copied().collect()
            }
            (_, AlarmType::None) => Vec::new(),
            _ => self.change_alarm(caller, request).await?,
        };
        let wire = |a: &Alarm| AlarmMember { member_id: a.member_id, alarm: a.kind as i32 };
        let alarms = alarms.iter().map(wire).collect();
        Ok(AlarmResponse { header: Some(self.context.current_header()), alarms })
    }

    pub(super) async fn status(
        &self,
        _: &Caller,
        _: StatusRequest,
    ) -> Result<StatusResponse, Status> {
        Ok(self.status_now())
    }

    pub(super) async fn defragment(
        &self,
        _: &Caller,
        _: DefragmentRequest,
    ) -> Result<DefragmentResponse, Status> {
        let disk = &self.context.metrics().disk;
        let started = Instant::now();
        let done = self.context.handle().defragment().await;
        disk.defrag_seconds.observe(started.elapsed().as_secs_f64());
        done.map_err(Refusal::from)?.map_err(Status::unknown)?;
        Ok(DefragmentResponse { header: None })
    }

    /// Hashes only the current keys. etcd hashes its whole database file, which differs between members here.
    pub(super) async fn hash(&self, _: &Caller, _: HashRequest) -> Result<HashResponse, Status> {
        let started = Instant::now();
        let summary = self.hash_at(0).await?;
        let seconds = started.elapsed().as_secs_f64();
        self.context.metrics().mvcc.hash_seconds.observe(seconds);
        let header = Some(self.context.current_header());
        Ok(HashResponse { header, hash: summary.hash })
    }

    pub(super) async fn hash_kv(
        &self,
        _: &Caller,
        request: HashKvRequest,
    ) -> Result<HashKvResponse, Status> {
        let started = Instant::now();
        let summary = self.hash_at(request.revision).await?;
        let seconds = started.elapsed().as_secs_f64();
        self.context.metrics().mvcc.hash_revision_seconds.observe(seconds);
        Ok(HashKvResponse {
            header: Some(self.context.current_header()),
            hash: summary.hash,
            compact_revision: summary.compact_revision,
            hash_revision: summary.hash_revision,
        })
    }

    pub(super) async fn snapshot(
        &self,
        caller: &Caller,
        _: SnapshotRequest,
    ) -> Result<SnapshotStream, Status> {
        self.context.check_ready()?;
        self.snapshots.start(self.context.clone(), caller).await
    }

    pub(super) async fn move_leader(
        &self,
        _: &Caller,
        request: MoveLeaderRequest,
    ) -> Result<MoveLeaderResponse, Status> {
        let target = request.target_id;
        match self.context.handle().transfer_leader(Some(target)).await {
            Ok(Ok(())) => Ok(MoveLeaderResponse { header: None }),
            Ok(Err(TransferError::NotLeader)) => Err(Refusal::NOT_LEADER.into()),
            Ok(Err(_)) => Err(Refusal::BAD_LEADER_TRANSFEREE.into()),
            Err(RequestError::Timeout) => Err(Refusal::TRANSFER_TIMEOUT.into()),
            Err(error) => Err(Refusal::from(error).into()),
        }
    }

    /// Refuses every downgrade, because no older version can read the files of this one.
    pub(super) async fn downgrade(
        &self,
        _: &Caller,
        request: DowngradeRequest,
    ) -> Result<DowngradeResponse, Status> {
        let DowngradeRequest { action, version: target } = request;
        match DowngradeAction::try_from(action) {
            Ok(DowngradeAction::Validate | DowngradeAction::Enable) => {
                check_downgrade(&target)?;
                Err(unavailable("a downgrade"))
            }
            // No downgrade is running, so there is nothing to cancel.
            Ok(DowngradeAction::Cancel) => {
                self.context.linearize().await?;
                let (version, _patch) =
                    ETCD_CLUSTER_VERSION.rsplit_once('.').expect("a version has three numbers");
                let (header, version) = (Some(self.context.current_header()), version.to_owned());
                Ok(DowngradeResponse { header, version })
            }
            Err(_) => Err(Refusal::DOWNGRADE_ACTION.into()),
        }
    }
}

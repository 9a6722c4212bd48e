//! Monitors a settled cluster with at most six requests a minute to the API server.
//!
//! Watches report changes of most objects. A monitor polls the rest: the members, and the Secrets, which the operator
//! may not watch. A monitor only starts reconciles. These read everything live, so no step relies on a cache.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use kube::core::PartialObjectMeta;
use kube::runtime::controller::Action;
use kube::runtime::reflector::ObjectRef;
use kube::{Api, ResourceExt as _};
use quorate_proto::etcdserverpb::{AuthStatusRequest, Member, ResponseHeader, StatusResponse};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio_stream::wrappers::ReceiverStream;

use super::observed::{LAG_ENTRIES_MAX, Ordinal};
use super::replies::DiskRating;
use crate::api::cluster::QuorateCluster;
use crate::member_client::{MemberClient, Members};
use crate::objects::Find as _;

const POLL: Duration = Duration::from_secs(10);
/// The longest time between two reconciles, which also renew certificates.
const RESYNC: Duration = Duration::from_secs(600);
/// Further monitors wait until the controller has taken these.
const TRIGGERS_MAX: usize = 64;

type ClusterRef = ObjectRef<PartialObjectMeta<QuorateCluster>>;

/// The state in which a reconcile found nothing to do.
pub(crate) struct Idle {
    /// The time after which a reconcile is due without any change.
    pub(super) pause: Option<Duration>,
    pub(super) clients: Members,
    pub(super) statuses: BTreeMap<Ordinal, StatusResponse>,
    pub(super) members: Vec<Member>,
    pub(super) slow_disks: BTreeMap<Ordinal, DiskRating>,
    /// The auth revision before the operator compared the users, if it keeps them.
    pub(super) auth_revision: Option<u64>,
    pub(super) api: Api<Secret>,
    /// The resource version of each Secret that the reconcile read. `None` stands for a missing Secret.
    pub(super) secrets: BTreeMap<String, Option<String>>,
}

impl Idle {
    /// Returns once something has changed or does not respond.
    async fn changed(self) {
        let mut secrets = self.secrets.iter().cycle();
        loop {
            tokio::time::sleep(POLL).await;
            if let Some((name, version)) = secrets.next() {
                let found = tokio::time::timeout(POLL, self.api.find_metadata(name)).await;
                let Ok(Ok(found)) = found else { return };
                if found.and_then(|found| found.resource_version()) != *version {
                    return;
                }
            }
            if self.are_members_unchanged().await != Some(true) {
                return;
            }
        }
    }

    async fn are_members_unchanged(&self) -> Option<bool> {
        let (mut applied, mut last) = (Vec::new(), None::<&MemberClient>);
        for (ordinal, before) in &self.statuses {
            let client = last.insert(self.clients.get(ordinal)?.as_ref().ok()?);
            let status = client.status().await.ok()?;
            applied.push(status.raft_applied_index);
            let rating = client.clone().slow_disk().await;
            if !is_similar(before, &status) || rating.as_ref() != self.slow_disks.get(ordinal) {
                return Some(false);
            }
        }
        // A hibernated cluster has no members to ask.
        let Some(client) = last else { return Some(true) };
        if let Some(revision) = self.auth_revision
            && client.auth().auth_status(AuthStatusRequest {}).await.ok()?.get_ref().auth_revision
                != revision
        {
            return Some(false);
        }
        let lag = applied.iter().max()? - applied.iter().min()?;
        Some(lag <= LAG_ENTRIES_MAX && client.members(true).await.ok()?.members == self.members)
    }
}

/// Ignores the progress of writes, until the size has changed by a tenth.
fn is_similar(before: &StatusResponse, now: &StatusResponse) -> bool {
    let lasting = |status: &StatusResponse| StatusResponse {
        header: status.header.map(|header| ResponseHeader { revision: 0, ..header }),
        raft_index: 0,
        raft_applied_index: 0,
        last_log_index: 0,
        db_size: 0,
        db_size_in_use: 0,
        ..status.clone()
    };
    lasting(before) == lasting(now)
        && now.db_size.abs_diff(before.db_size) <= before.db_size.unsigned_abs() / 10
}

/// The monitors of all idle clusters.
#[derive(Clone)]
pub(crate) struct Monitors {
    tasks: Arc<Mutex<HashMap<ClusterRef, AbortHandle>>>,
    changed: mpsc::Sender<ClusterRef>,
}

impl Monitors {
    /// Also returns the stream of the clusters that need a reconcile.
    pub(crate) fn new() -> (Self, ReceiverStream<ClusterRef>) {
        let (changed, receiver) = mpsc::channel(TRIGGERS_MAX);
        (Self { tasks: Arc::default(), changed }, ReceiverStream::new(receiver))
    }

    pub(crate) fn start(&self, cluster: ClusterRef, idle: Idle) -> Action {
        let (changed, trigger) = (self.changed.clone(), cluster.clone());
        let pause = idle.pause.unwrap_or(RESYNC).min(RESYNC);
        // The timeout ends the monitor of a deleted cluster whose pods still run.
        let task = tokio::spawn(tokio::time::timeout(RESYNC, async move {
            idle.changed().await;
            // Fails only while the process exits.
            let _ = changed.send(trigger).await;
        }));
        let mut tasks = self.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        tasks.retain(|_, task| !task.is_finished());
        tasks.insert(cluster, task.abort_handle());
        Action::requeue(pause)
    }

    pub(crate) fn stop(&self, cluster: &ClusterRef) {
        if let Some(task) =
            self.tasks.lock().unwrap_or_else(PoisonError::into_inner).remove(cluster)
        {
            task.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_alone_cause_no_reconcile() {
        let before = || StatusResponse { leader: 1, db_size: 100, ..StatusResponse::default() };
        assert!(is_similar(
            &before(),
            &StatusResponse { raft_index: 9, raft_applied_index: 9, db_size: 110, ..before() }
        ));
        for changed in [
            StatusResponse { leader: 2, ..before() },
            StatusResponse { db_size: 111, ..before() },
            StatusResponse { errors: vec!["alarm:NOSPACE".to_owned()], ..before() },
        ] {
            assert!(!is_similar(&before(), &changed), "{changed:?}");
        }
    }
}

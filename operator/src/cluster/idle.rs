//! Monitors a settled cluster without reconciles.
//!
//! Watches report changes of most objects. A monitor polls the rest: the members, and the cluster's Secrets and
//! Certificate, which the operator may not watch. The [Secrets of users](crate::user_secrets) have a poller of their
//! own. A monitor only triggers a reconcile with fresh reads, so no step relies on the monitor's observations.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Api, Client, ResourceExt as _};
use quorate_proto::etcdserverpb::{AuthStatusRequest, Member, ResponseHeader, StatusResponse};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::observed::{LAG_ENTRIES_MAX, Ordinal};
use super::replies::DiskRating;
use crate::api::v1alpha1::ClusterStatus;
use crate::backup::backoff::{SecretVersions, has_changed};
use crate::backup::secret_versions;
use crate::member_client::{MemberClient, MemberReply, Members};
use crate::objects::Find as _;
use crate::queue::{Next, RESYNC, jittered};

/// The time between two polls of the members.
pub(crate) const POLL: Duration = Duration::from_secs(10);
/// The time in which each Secret that the spec names is polled once.
const SUPPLIED_ROUND: Duration = Duration::from_secs(50);
/// The same for the operator's own objects, which only change by accident.
const OWN_ROUND: Duration = Duration::from_secs(60);

/// The names of Secrets with their resource versions. `None` stands for a missing Secret.
type Versions = Vec<(String, Option<String>)>;

/// The state in which a reconcile found nothing to do.
pub(crate) struct Idle {
    pub(crate) clients: Members,
    pub(crate) statuses: BTreeMap<Ordinal, StatusResponse>,
    pub(crate) members: Vec<Member>,
    pub(crate) slow_disks: BTreeMap<Ordinal, DiskRating>,
    /// The auth revision before the operator compared the users, if it keeps them.
    pub(crate) auth_revision: Option<u64>,
    pub(crate) namespace: String,
    /// The name of cert-manager's Certificate.
    pub(crate) certificate: Option<String>,
    pub(crate) own_secrets: Versions,
    pub(crate) supplied_secrets: Versions,
    /// The Secret with the key with which a Job has checked `bootstrap.fromNewest`.
    pub(crate) forecast_key: SecretVersions,
    /// The live data at which the PVCs keep their size. It can replace history without any change of the store's size.
    pub(crate) calm_live_bytes: Range<u64>,
}

/// Polls one Secret after the other, and returns once one has changed.
///
/// A failed poll starts no reconcile, which would only add to the load of an API server in trouble.
async fn secret_changed(api: &Api<Secret>, versions: &Versions, round: Duration) {
    let pause = round / u32::try_from(versions.len()).unwrap_or(u32::MAX).max(1);
    let mut turns = interval(pause);
    turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
    turns.reset_after(jittered(pause));
    for (name, version) in versions.iter().cycle() {
        turns.tick().await;
        if let Ok(Ok(found)) = timeout(POLL, api.find_metadata(name)).await
            && found.and_then(|found| found.resource_version()) != *version
        {
            return;
        }
    }
    std::future::pending().await
}

impl Idle {
    /// `due` is the time after which a reconcile is due without any change.
    pub(crate) fn start(self, client: Client, due: Option<Duration>) -> Next {
        let resync = jittered(RESYNC);
        Next::Idle(due.unwrap_or(resync).min(resync), Some(Box::pin(self.changed(client))))
    }

    /// Returns once something has changed, or a member does not respond.
    async fn changed(self, client: Client) {
        let api = Api::namespaced(client.clone(), &self.namespace);
        let member_changed = async {
            sleep(jittered(POLL)).await;
            while Box::pin(self.are_members_unchanged()).await == Some(true) {
                sleep(POLL).await;
            }
        };
        tokio::select! {
            () = member_changed => {}
            () = secret_changed(&api, &self.own_secrets, OWN_ROUND) => {}
            () = secret_changed(&api, &self.supplied_secrets, SUPPLIED_ROUND) => {}
            () = self.forecast_key_changed(client.clone()) => {}
            () = self.certificate_deleted(client) => {}
        }
    }

    /// The operator must never see a backup key, so this polls the version in a way that reads nothing else of the Secret.
    async fn forecast_key_changed(&self, client: Client) {
        let names = self.forecast_key.0.keys().cloned().collect();
        let before = self.forecast_key.hash(&names);
        loop {
            sleep(OWN_ROUND).await;
            if let Ok(found) =
                timeout(POLL, secret_versions(&client, &self.namespace, &names)).await
                && has_changed(before.as_deref(), found.hash(&names).as_deref())
            {
                return;
            }
        }
    }

    async fn certificate_deleted(&self, client: Client) {
        let Some(name) = &self.certificate else { return std::future::pending().await };
        let kind =
            ApiResource::from_gvk(&GroupVersionKind::gvk("cert-manager.io", "v1", "Certificate"));
        let api = Api::<DynamicObject>::namespaced_with(client, &self.namespace, &kind);
        loop {
            sleep(OWN_ROUND).await;
            if let Ok(Ok(None)) = timeout(POLL, api.find_metadata(name)).await {
                return;
            }
        }
    }

    async fn are_members_unchanged(&self) -> Option<bool> {
        let (mut applied, mut last) = (Vec::new(), None::<&MemberClient>);
        let mut live_bytes_max = None;
        for (ordinal, before) in &self.statuses {
            let client = last.insert(self.clients.get(ordinal)?.as_ref().ok()?);
            let MemberReply { status, live_bytes, .. } = client.status_reply().await.ok()?;
            applied.push(status.raft_applied_index);
            live_bytes_max = live_bytes_max.max(live_bytes);
            let rating = client.clone().slow_disk().await;
            let has_same_disk = rating.as_ref() == self.slow_disks.get(ordinal);
            if !is_similar(before, &status) || !has_same_disk {
                return Some(false);
            }
        }
        if live_bytes_max.is_some_and(|bytes| !self.calm_live_bytes.contains(&bytes)) {
            return Some(false);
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

/// Returns whether two responses differ only by the progress of client writes. A size change of a tenth counts.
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
    lasting(before) == lasting(now) && is_similar_size(before.db_size, now.db_size)
}

fn is_similar_size(before: i64, now: i64) -> bool {
    now.abs_diff(before) <= before.unsigned_abs() / 10
}

/// As [`is_similar`], for the status of a cluster.
pub(crate) fn is_similar_status(old: &ClusterStatus, new: &ClusterStatus) -> bool {
    let mut lasting = new.clone();
    for (before, member) in old.members.iter().zip(&mut lasting.members) {
        if before.db_size.zip(member.db_size).is_some_and(|(was, now)| is_similar_size(was, now)) {
            member.db_size = before.db_size;
            member.lag = before.lag;
        }
    }
    lasting == *old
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

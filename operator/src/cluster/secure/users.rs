//! Lists the `QuorateUser` objects of a cluster, and writes their status.
//!
//! `Ready` and `Enforced` rest on the user's Secrets, and on the roles that a member has listed. A changed object,
//! Secret or auth revision voids them. The evidence of a Secret expires with its second failed poll. Roles cannot
//! change without a quorum, so that evidence lasts through an outage.

use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;

use super::issuance;
use crate::api::v1alpha1::{QuorateCluster, QuorateUser, UserStatus};
use crate::cluster::desired::Cluster;
use crate::conditions::{Finding, condition};
use crate::objects::{Find as _, find_for_cluster};
use crate::values::is_object_name;

/// The access that the Secret of a user gives.
pub(crate) enum State {
    /// With reason and message.
    Unusable(&'static str, String),
    Unlimited,
    Enforced,
    /// As `Enforced`, with a login that works. Has the next `status.loginVersion`.
    LogsIn(String),
}

/// Returns the users of a cluster, the oldest first. It uses no cache, because a missing user loses its access.
pub(crate) async fn list(client: &Client, cluster: &Cluster) -> kube::Result<Vec<QuorateUser>> {
    let api: Api<QuorateUser> = Api::namespaced(client.clone(), &cluster.namespace);
    let mut users = match find_for_cluster(&api, &cluster.name).await {
        // The CRD for users is not installed.
        Err(kube::Error::Api(status)) if status.code == 404 => Vec::new(),
        result => result?.items,
    };
    users.retain(|user| {
        user.spec.cluster_ref.name == cluster.name && user.metadata.deletion_timestamp.is_none()
    });
    users.sort_by_key(|user| (user.creation_timestamp(), user.name_any()));
    Ok(users)
}

/// Returns whether the status says that the current spec works.
pub(crate) fn is_ready(user: &QuorateUser) -> bool {
    let ready = user.status.as_ref().and_then(|status| status.conditions.first());
    ready
        .is_some_and(|it| it.status == "True" && it.observed_generation == user.metadata.generation)
}

/// Writes the status of a user if it has changed. Returns false if the next reconcile must repeat the write.
pub(crate) async fn report(
    client: &Client,
    user: &QuorateUser,
    state: State,
    has_certificate: bool,
) -> bool {
    let cluster = &user.spec.cluster_ref.name;
    let login_version =
        if let State::LogsIn(version) = &state { Some(version.clone()) } else { None };
    let (is_ready, is_enforced, reason, mut message) = match state {
        State::Unusable(reason, message) => (false, false, reason, message),
        State::Unlimited if user.is_limited() => {
            (true, false, "AuthDisabled", issuance::warning(cluster))
        }
        State::Unlimited => (
            true,
            false,
            "AuthDisabled",
            "the certificate has full access until the cluster has auth.enabled".to_owned(),
        ),
        State::Enforced => (
            true,
            true,
            "PermissionsApplied",
            "the certificate has the declared permissions".to_owned(),
        ),
        State::LogsIn(_) => (
            true,
            true,
            "PermissionsApplied",
            "the certificate and the login have the declared permissions".to_owned(),
        ),
    };
    if let Some(hint) = user.spec.secret_metadata.hint("secretMetadata") {
        message = format!("{message}; {hint}");
    }
    let old = user.status_or_default();
    let conditions = [("Ready", is_ready), ("Enforced", is_enforced)].map(|(type_, is_true)| {
        let found = Finding::new(is_true, reason, &message);
        condition(&old.conditions, user.metadata.generation, type_, found, Timestamp::now())
    });
    let new = UserStatus {
        username: user.username(),
        conditions: conditions.into(),
        observed_generation: user.metadata.generation,
        login_version,
        certified_by: has_certificate.then(|| cluster.clone()).or(old.certified_by.clone()),
    };
    if new == old {
        return true;
    }
    let api: Api<QuorateUser> =
        Api::namespaced(client.clone(), &user.namespace().unwrap_or_default());
    let patch = Patch::Merge(
        json!({"metadata": {"resourceVersion": user.resource_version()}, "status": new}),
    );
    if let Err(error) = api.patch_status(&user.name_any(), &PatchParams::default(), &patch).await {
        tracing::info!(name = user.name_any(), %error, "the status of a user was not written");
        return false;
    }
    true
}

/// Reports a user whose cluster does not exist. The reconcile of the cluster does everything else.
pub(crate) async fn report_missing_cluster(
    client: &Client,
    user: &QuorateUser,
) -> kube::Result<()> {
    let api: Api<QuorateCluster> =
        Api::namespaced(client.clone(), &user.namespace().unwrap_or_default());
    let name = &user.spec.cluster_ref.name;
    if !is_object_name(name) || api.find_metadata(name).await?.is_none() {
        let message = format!("there is no QuorateCluster {name:?} in this namespace");
        report(client, user, State::Unusable("NoCluster", message), false).await;
    }
    Ok(())
}

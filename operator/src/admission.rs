//! Waits until the API server accepts a QuorateCluster as an owner.
//!
//! The admission plugin `OwnerReferencesPermissionEnforcement`, which OpenShift enables, learns of new CRDs every 30 s.
//! Until then it refuses each object of a cluster. The first cluster after an installation would begin as `Degraded`.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Client, Resource as _};
use quorate_operator::api::v1alpha1::QuorateCluster;
use tokio::time::{Instant, sleep, timeout};

/// A refusal that lasts longer belongs into the status of each cluster.
const WAIT_MAX: Duration = Duration::from_secs(45);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// The refusal has no reason or code of its own.
const UNKNOWN_KIND: &str = "cannot find RESTMapping";
const PROBE_NAME: &str = "quorate-admission-probe";

/// Returns at the first other result, also at another error. `namespace` has the operator's Lease.
pub(crate) async fn await_cluster_kind(client: &Client, namespace: &str) {
    let leases: Api<Lease> = Api::namespaced(client.clone(), namespace);
    let deadline = Instant::now() + WAIT_MAX;
    if !is_kind_unknown(&leases).await {
        return;
    }
    tracing::info!("the operator waits until the API server accepts the new CRDs as owners");
    loop {
        sleep(RETRY_PAUSE).await;
        if Instant::now() >= deadline || !is_kind_unknown(&leases).await {
            return;
        }
    }
}

/// Creates a Lease in a dry run. The plugin looks for the owner's kind first, and never for the owner itself.
async fn is_kind_unknown(leases: &Api<Lease>) -> bool {
    let owner = OwnerReference {
        api_version: QuorateCluster::api_version(&()).into_owned(),
        kind: QuorateCluster::kind(&()).into_owned(),
        name: PROBE_NAME.to_owned(),
        uid: PROBE_NAME.to_owned(),
        block_owner_deletion: Some(true),
        controller: None,
    };
    let metadata = ObjectMeta {
        name: Some(PROBE_NAME.to_owned()),
        owner_references: Some(vec![owner]),
        ..ObjectMeta::default()
    };
    let probe = Lease { metadata, spec: None };
    let params = PostParams { dry_run: true, ..PostParams::default() };
    let result = timeout(REQUEST_TIMEOUT, leases.create(&params, &probe)).await;
    matches!(result, Ok(Err(kube::Error::Api(status))) if status.message.contains(UNKNOWN_KIND))
}

#[cfg(test)]
mod tests {
    use http::{Request, Response};
    use kube::client::Body;
    use serde_json::json;

    use super::*;

    /// The text of Kubernetes 1.34.
    const NEW_CRD: &str = "cannot set blockOwnerDeletion in this case because cannot find RESTMapping for APIVersion \
                           quorate.io/v1alpha1 Kind QuorateCluster";

    /// Returns the wait for a server that refuses for `refusal_seconds`, and delays each response.
    async fn waited_seconds(
        message: &'static str,
        refusal_seconds: u64,
        delay_seconds: u64,
    ) -> u64 {
        let start = Instant::now();
        let server = tower::service_fn(move |request: Request<Body>| async move {
            assert!(request.uri().query().unwrap().contains("dryRun=All"));
            sleep(Duration::from_secs(delay_seconds)).await;
            if start.elapsed().as_secs() >= refusal_seconds {
                return Response::builder().body(request.into_body());
            }
            let status = json!({"status": "Failure", "message": message, "code": 403});
            Response::builder().status(403).body(Body::from(status.to_string().into_bytes()))
        });
        await_cluster_kind(&Client::new(server, "default"), "default").await;
        start.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn wait_ends_with_the_refusal() {
        assert_eq!(waited_seconds(NEW_CRD, 0, 0).await, 0);
        assert_eq!(waited_seconds(NEW_CRD, 30, 0).await, 30);
        assert_eq!(waited_seconds(NEW_CRD, 30, 3).await, 31);
    }

    #[tokio::test(start_paused = true)]
    async fn no_failure_holds_the_operator_for_long() {
        assert_eq!(waited_seconds(NEW_CRD, 3600, 0).await, 45);
        assert_eq!(waited_seconds("denied by a webhook", 3600, 0).await, 0);
        assert_eq!(waited_seconds(NEW_CRD, 3600, 3600).await, 4);
    }
}

//! Takes one step. Each request carries the UID, resource version or member ID that the plan relied on, so that a step
//! from an outdated plan fails.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::jiff::Timestamp;
use kube::api::{
    DeleteParams, EvictParams, ListParams, Patch, PatchParams, PostParams, Preconditions,
};
use kube::core::{Selector, SelectorExt as _};

use kube::{Resource, ResourceExt as _};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tonic::Code;

use super::executor::{Executor, StepError};
use crate::api::keys::{
    ADOPTED_FROM, CLUSTER_LABEL, CLUSTER_UID_LABEL, RECOVER_QUORUM, SEPARATE_COPY, SETTLED_TEMPLATE,
};
use crate::api::v1alpha1::{QuorateCluster, Snapshot, Store};
use crate::backup::volume::join_archiver;
use crate::cluster::apply::departures::Clients;
use crate::cluster::apply::edits::rules::{intended, note_written};
use crate::cluster::apply::objects::ask_to_move_clients;
use crate::cluster::apply::recreate::recreate;
use crate::cluster::children::granted_bytes;
use crate::cluster::decide::step::Step;
use crate::cluster::manifests::{self, jobs};
use crate::cluster::observe::backups::{key_of, name_namesakes};
use crate::cluster::observed::{Ordinal, Restore};
use crate::member_client::{MemberClient, leading};
use crate::objects::{Find as _, belongs_to, delete_params};

impl Executor<'_> {
    /// # Errors
    /// The step was refused, or its outcome is unknown.
    pub(crate) async fn execute(&self, step: &Step) -> Result<(), StepError> {
        match step {
            Step::CreateSeed => self.create::<ConfigMap>(manifests::seed(self.cluster)).await,
            Step::DeleteSeed => self.delete_map(&self.cluster.seed_name()).await,
            Step::StartRestore { snapshot } => self.start_restore(snapshot).await,
            Step::DiscardRestore { uid } => {
                self.delete::<PersistentVolumeClaim>(&self.cluster.claim_name(0), uid, None).await
            }
            Step::CreateSet { replicas } => {
                let mut set =
                    manifests::stateful_set(self.cluster, *replicas, self.children.generation());
                note_written(&mut set);
                self.create::<StatefulSet>(set).await?;
                self.delete_restore().await
            }
            Step::SetReplicas { replicas } => {
                self.patch_set(json!({"spec": {"replicas": replicas}})).await
            }
            Step::RecreateSet => {
                Ok(recreate(&self.context.client, self.cluster, self.set()?).await?)
            }
            Step::OfferTemplate => self.offer_template().await,
            Step::RestoreTemplate => self.restore_template().await,
            Step::SettleTemplate => self.patch_template(self.template(), Value::Null).await,
            Step::RestartPod { ordinal, uid, is_ready: true } => {
                self.evict(&self.cluster.pod_name(*ordinal), uid).await
            }
            Step::RestartPod { ordinal, uid, is_ready: false } => {
                self.delete::<Pod>(&self.cluster.pod_name(*ordinal), uid, None).await
            }
            Step::DeletePod { ordinal, uid } => {
                self.delete::<Pod>(&self.cluster.pod_name(*ordinal), uid, Some(0)).await
            }
            Step::DeleteClaim { ordinal, uid } => {
                let name = self.children.claim_name(&self.cluster.pod_name(*ordinal));
                self.delete::<PersistentVolumeClaim>(&name, uid, None).await
            }
            Step::AddLearner { ordinal } => {
                let peer_url = self.cluster.peer_url(*ordinal);
                self.member()?.add_learner(peer_url).await.map_err(membership_error)
            }
            Step::Promote { id, .. } => match self.member()?.promote(*id).await {
                Err(status) if status.code() == Code::FailedPrecondition => {
                    Err(StepError::TooEarly(status.message().to_owned()))
                }
                result => Ok(result?),
            },
            Step::RemoveMember { ordinal, id } => {
                self.move_clients(*ordinal).await?;
                self.member()?.remove(*id).await.map_err(membership_error)
            }
            Step::SetPeerUrl { ordinal, id } | Step::SetPeerScheme { ordinal, id } => {
                Ok(self.member()?.set_peer_url(*id, self.cluster.peer_url(*ordinal)).await?)
            }
            Step::StartRecovery { cluster, survivor } => {
                let mut map = manifests::recovery(self.cluster, *cluster, *survivor);
                // The survivor ignores a request that it has already found unnecessary. This ID makes a later request
                // distinct.
                map["data"]["recover-id"] = json!(Timestamp::now().to_string());
                self.create::<ConfigMap>(map).await
            }
            Step::EndRecovery => self.end_recovery().await,
            Step::Switch(step) => self.execute_restore(step).await,
        }
    }

    async fn create<K>(&self, mut manifest: Value) -> Result<(), StepError>
    where
        K: Resource<DynamicType = (), Scope = kube::core::NamespaceResourceScope>,
        K: Clone + serde::Serialize + DeserializeOwned + std::fmt::Debug,
    {
        self.cluster.spec.common_metadata.add_to(&mut manifest);
        let object: K = serde_json::from_value(manifest).expect("`manifests` builds valid objects");
        self.api::<K>().create(&PostParams::default(), &object).await?;
        Ok(())
    }

    async fn delete<K>(&self, name: &str, uid: &str, seconds: Option<u32>) -> Result<(), StepError>
    where
        K: Resource<DynamicType = (), Scope = kube::core::NamespaceResourceScope>,
        K: Clone + DeserializeOwned + std::fmt::Debug,
    {
        self.api::<K>().delete_opt(name, &delete_params(uid, seconds)).await?;
        Ok(())
    }

    /// Returns why a PodDisruptionBudget would refuse to evict a pod. The operator checks first, because the Kubernetes
    /// client retries a refused eviction until the step times out, which hides the cause.
    async fn closed_budget(&self, pod: &str) -> Option<String> {
        let labels = self.children.pods.iter().find(|found| found.name_any() == pod)?.labels();
        let budgets =
            self.api::<PodDisruptionBudget>().find_all(&ListParams::default()).await.ok()?;
        let selects = |budget: &PodDisruptionBudget| {
            let selector = budget
                .spec
                .as_ref()
                .and_then(|spec| Selector::try_from(spec.selector.clone()?).ok());
            selector.is_some_and(|selector| selector.matches(labels))
        };
        match &budgets.into_iter().filter(selects).collect::<Vec<_>>()[..] {
            [] => None,
            [budget] => (json!(budget.status)["disruptionsAllowed"] == 0).then(|| {
                format!("the PodDisruptionBudget {} allows no eviction now", budget.name_any())
            }),
            several => Some(format!(
                "Kubernetes evicts no pod that has several PodDisruptionBudgets ({}); keep only {}",
                several.iter().map(PodDisruptionBudget::name_any).collect::<Vec<_>>().join(", "),
                self.cluster.name
            )),
        }
    }

    async fn evict(&self, pod: &str, uid: &str) -> Result<(), StepError> {
        if let Some(refusal) = self.closed_budget(pod).await {
            return Err(StepError::TooEarly(refusal));
        }
        let options = Some(delete_params(uid, None));
        let params = EvictParams { delete_options: options, ..EvictParams::default() };
        match self.api::<Pod>().evict(pod, &params).await {
            // The PodDisruptionBudget allows no eviction now.
            Err(kube::Error::Api(status)) if status.code == 429 => {
                Err(StepError::TooEarly(status.message))
            }
            result => Ok(result.map(drop)?),
        }
    }

    async fn delete_map(&self, name: &str) -> Result<(), StepError> {
        self.api::<ConfigMap>().delete_opt(name, &DeleteParams::default()).await?;
        Ok(())
    }

    /// Deletes the ConfigMap. The annotation stays if the survivor was lost, so that another survivor is chosen.
    ///
    /// Otherwise the annotation is removed first: without the ConfigMap, it would count as a new request.
    async fn end_recovery(&self) -> Result<(), StepError> {
        if self.seen.observed.has_quorum || self.seen.observed.is_recovery_declined() {
            let metadata = json!({"uid": self.cluster.uid, "annotations": {RECOVER_QUORUM: null, SEPARATE_COPY: null}});
            let patch = Patch::Merge(json!({"metadata": metadata}));
            let params = PatchParams::default();
            self.api::<QuorateCluster>().patch(&self.cluster.name, &params, &patch).await?;
        }
        self.delete_map(&self.cluster.recovery_name()).await
    }

    async fn start_restore(&self, snapshot: &Snapshot) -> Result<(), StepError> {
        let Snapshot { name, target } = snapshot;
        let from_newest = self.seen.start.newest.as_ref();
        self.discard_small_claim().await?;
        // Delete the earlier Job before a PVC is created. Otherwise a later reconcile could take its success as proof that a new PVC is
        // filled.
        self.delete_earlier_job().await?;
        self.check_unused(&self.cluster.claim_name(0)).await?;
        self.ensure_first_claim(from_newest.is_some()).await?;
        let mut job = match from_newest {
            Some(from) => {
                let choice = Some(name.as_str()).filter(|id| !id.is_empty());
                let reported = self.object.status_or_default().bootstrap;
                let needs_choice = reported.is_some_and(|status| status.original_seen);
                jobs::resuming(self.cluster, self.object, from, choice, needs_choice)
            }
            None => {
                let source = self.cluster.spec.bootstrap.from_backup.as_ref();
                let key = match source {
                    Some(source) => {
                        key_of(&self.context.client, &self.cluster.namespace, source).await?
                    }
                    None => None,
                };
                let store = Store { target, encryption: key.as_ref() };
                jobs::restoring(self.cluster, self.object, store, name)
            }
        };
        let spec = job.spec.get_or_insert_default();
        if from_newest.is_some() {
            name_namesakes(&self.context.client, self.cluster, spec).await;
        }
        join_archiver(&self.context.client, &self.cluster.namespace, target, spec).await?;
        self.create::<Job>(json!(job)).await
    }

    /// Deletes the first PVC of a new cluster, if its Job has found it too small, and its successor will be larger.
    ///
    /// No data is lost: no member has run for this cluster, and a Job refuses a PVC on which any member has run before it
    /// reads a backup. A PVC that a user has prepared or adopted stays.
    async fn discard_small_claim(&self) -> Result<(), StepError> {
        let name = self.cluster.claim_name(0);
        let first = self.children.claims.iter().find(|claim| {
            claim.name_any() == name
                && claim.labels().get(CLUSTER_UID_LABEL) == Some(&self.cluster.uid)
                && !claim.annotations().contains_key(ADOPTED_FROM)
                && granted_bytes(claim) < Some(self.cluster.sizes.restore_bytes)
        });
        match first
            .and_then(PersistentVolumeClaim::uid)
            .filter(|_| self.seen.start.shortage.is_some())
        {
            Some(uid) => self.delete::<PersistentVolumeClaim>(&name, &uid, None).await,
            None => Ok(()),
        }
    }

    /// Creates the PVC that the Job fills, unless an earlier attempt did.
    async fn ensure_first_claim(&self, is_automatic: bool) -> Result<(), StepError> {
        let name = self.cluster.claim_name(0);
        let Some(claim) = self.api::<PersistentVolumeClaim>().find(&name).await? else {
            return self
                .create::<PersistentVolumeClaim>(manifests::first_claim(self.cluster))
                .await;
        };
        if claim.metadata.deletion_timestamp.is_some() {
            return Err(StepError::TooEarly(format!("the PVC {name} is being deleted")));
        }
        // The operator observes only PVCs with the cluster's label. An unlabelled PVC may have data that is newer than
        // any backup.
        if is_automatic && !claim.labels().contains_key(CLUSTER_LABEL) {
            return Err(StepError::TooEarly(format!(
                "the PVC {name} was not made by the operator, and may have newer data; if it is empty, give it the \
                 label {CLUSTER_LABEL}={}",
                self.cluster.name
            )));
        }
        Ok(())
    }

    /// Deletes an earlier Job, and fails until it is gone. That Job may have failed, or be waiting for a missing image.
    async fn delete_earlier_job(&self) -> Result<(), StepError> {
        let (jobs, job_name) = (self.api::<Job>(), self.cluster.restore_name());
        if let Some(job) =
            jobs.find(&job_name).await?.filter(|job| belongs_to(job, &self.cluster.uid))
        {
            // The Job stays until its pod is gone, also on a lost node. So two pods never write to the volume.
            let preconditions = Some(Preconditions { uid: job.uid(), resource_version: None });
            jobs.delete_opt(
                &job_name,
                &DeleteParams { preconditions, ..DeleteParams::foreground() },
            )
            .await?;
            return Err(StepError::TooEarly("the previous restore Job still exists".to_owned()));
        }
        Ok(())
    }

    /// Deletes the finished restore Job. As long as the Job's pod exists, Kubernetes keeps the first member's PVC, even
    /// if a user deletes that PVC.
    async fn delete_restore(&self) -> Result<(), StepError> {
        if self.seen.observed.founding.restore == Some(Restore::Done) {
            let params = DeleteParams::background();
            self.api::<Job>().delete_opt(&self.cluster.restore_name(), &params).await?;
        }
        Ok(())
    }

    // --- The StatefulSet -------------------------------------------------------------------------------------------

    fn set(&self) -> Result<&StatefulSet, StepError> {
        self.children.set.as_ref().ok_or(StepError::NoSet)
    }

    fn template(&self) -> Value {
        json!(
            self.cluster
                .spec
                .common_metadata
                .added_to(&manifests::template(self.cluster, self.children.generation()))
        )
    }

    async fn patch_set(&self, mut patch: Value) -> Result<(), StepError> {
        let set = self.set()?;
        patch["metadata"]["uid"] = json!(set.uid());
        patch["metadata"]["resourceVersion"] = json!(set.resource_version());
        let params = PatchParams::default();
        self.api::<StatefulSet>().patch(&self.cluster.name, &params, &Patch::Merge(&patch)).await?;
        Ok(())
    }

    /// Replaces the template as a whole. `settled` is the text of the template that worked.
    async fn patch_template(&self, template: Value, settled: Value) -> Result<(), StepError> {
        let mut object = serde_json::to_value(self.set()?).expect("an object has string keys");
        object["spec"]["template"] = template;
        note_written(&mut object);
        object["metadata"]["annotations"][SETTLED_TEMPLATE] = settled;
        if let Some(annotations) = object["metadata"]["annotations"].as_object_mut() {
            annotations.retain(|_, value| !value.is_null());
        }
        // The object still has its UID and version, so the API server refuses it after any other change.
        let object: StatefulSet =
            serde_json::from_value(object).expect("`manifests` builds valid objects");
        let params = PostParams::default();
        self.api::<StatefulSet>().replace(&self.cluster.name, &params, &object).await?;
        Ok(())
    }

    async fn offer_template(&self) -> Result<(), StepError> {
        let set = self.set()?;
        // An edit that the operator has not undone yet must not become the template that worked.
        let unedited =
            self.children.edits.remaining.as_ref().map(|_| intended(&self.cluster.spec, set));
        let current = json!(unedited.as_ref().unwrap_or(set).spec.template).to_string();
        let settled = set.annotations().get(SETTLED_TEMPLATE).cloned().unwrap_or(current);
        self.patch_template(self.template(), json!(settled)).await
    }

    async fn restore_template(&self) -> Result<(), StepError> {
        let settled = self.set()?.annotations().get(SETTLED_TEMPLATE);
        match settled.and_then(|text| serde_json::from_str(text).ok()) {
            Some(template) => self.patch_template(template, Value::Null).await,
            None => Ok(()),
        }
    }

    // --- Members ---------------------------------------------------------------------------------------------------

    /// Asks a member that has left the Service to move its clients, and fails until they are gone. It reads the pod
    /// again, because this reconcile may just have taken the pod out of the Service.
    async fn move_clients(&self, ordinal: Ordinal) -> Result<(), StepError> {
        let name = self.cluster.pod_name(ordinal);
        let Some(pod) = self.api::<Pod>().find(&name).await? else { return Ok(()) };
        match Clients::of(&pod, self.cluster.spec.service.drain_s(), Timestamp::now()) {
            Clients::Gone => return Ok(()),
            Clients::Arriving | Clients::Moving => {}
            Clients::Connected => {
                ask_to_move_clients(&self.context.client, &pod).await?;
            }
        }
        Err(StepError::MovingClients)
    }

    fn member(&self) -> Result<&MemberClient, StepError> {
        leading(self.members, &self.seen.observed).ok_or(StepError::NoMember)
    }
}

/// Classifies the error of a request that adds or removes a member.
///
/// The leader refuses such a change until enough members have been connected to it for 5 s. That is normal right after
/// a member has joined or restarted, so it deserves another attempt but no warning.
fn membership_error(status: tonic::Status) -> StepError {
    if status.message().ends_with("unhealthy cluster") {
        StepError::TooEarly("the members must have been connected for 5 s".to_owned())
    } else {
        status.into()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::{Arc, Mutex};

    use http::{Request, Response};
    use kube::Client;
    use kube::client::Body;

    use super::*;
    use crate::cluster::children::Children;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::prepare::validate::{Limits, validate};
    use crate::cluster::state::{Observation, Subject};
    use crate::context::Context;
    use crate::member_client::Members;

    #[tokio::test]
    async fn pods_and_disks_are_deleted_by_uid() {
        let uids = Arc::new(Mutex::new(Vec::new()));
        let asked = Arc::clone(&uids);
        let server = tower::service_fn(move |request: Request<Body>| {
            let asked = Arc::clone(&asked);
            async move {
                let body = request.into_body().collect_bytes().await.unwrap();
                let body: Value = serde_json::from_slice(&body).unwrap();
                let options = body.get("deleteOptions").unwrap_or(&body);
                asked.lock().unwrap().push(options["preconditions"]["uid"].clone());
                let done = json!({"kind": "Status", "status": "Success"});
                Ok::<_, Infallible>(Response::new(Body::from(done.to_string().into_bytes())))
            }
        });
        let context = Context::for_tests(Client::new(server, "default"));
        let subject = Subject {
            cluster: validate(&object(), Limits::default()),
            object: object(),
            children: Children::default(),
        };
        let seen = Observation::default();
        let members = Members::new();
        let executor = Executor::new(&context, &subject, &seen, &members);
        let (ordinal, uid) = (0, |uid: &str| uid.to_owned());
        for step in [
            Step::RestartPod { ordinal, uid: uid("1"), is_ready: true },
            Step::RestartPod { ordinal, uid: uid("2"), is_ready: false },
            Step::DeletePod { ordinal, uid: uid("3") },
            Step::DeleteClaim { ordinal, uid: uid("4") },
        ] {
            executor.execute(&step).await.unwrap();
        }
        assert_eq!(*uids.lock().unwrap(), ["1", "2", "3", "4"]);
    }

    #[test]
    fn only_a_young_connection_makes_a_membership_change_too_early() {
        let error = |message| membership_error(tonic::Status::unavailable(message));
        assert!(matches!(error("etcdserver: unhealthy cluster"), StepError::TooEarly(_)));
        assert!(matches!(error("etcdserver: request timed out"), StepError::Member(_)));
    }
}

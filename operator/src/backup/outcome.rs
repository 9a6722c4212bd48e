//! Reads how a Job ended, or what holds it up.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};
use quorate_proto::jobs::Report;

use super::encryption::explained;
use super::job::CONTAINER;
use crate::objects::Find as _;
use crate::obstacles;

/// Longer texts of a pod are cut. A refused restore ends with its nearest points, and an Event takes 1,024 bytes.
const CHARS_MAX: usize = 600;
/// A sidecar that ends by itself does so within this time.
const SIDECAR_PATIENCE: SignedDuration = SignedDuration::from_secs(15);

pub(crate) struct Outcome {
    /// `Complete` or `Failed`. An injected sidecar can keep a Job running after that; the caller then deletes the Job.
    pub(crate) end: Option<&'static str>,
    /// The last words of the newest pod, or why no pod starts.
    pub(crate) message: Option<String>,
    /// The uncut text of `message`.
    pub(crate) full_message: Option<String>,
    /// Whether Kubernetes reports that it cannot create or start the pod.
    pub(crate) is_stuck: bool,
    /// The uncut content of the `--result` file of a command that has succeeded.
    pub(crate) result: Option<String>,
    /// The report of an attempt that has succeeded.
    pub(crate) success: Option<Report>,
}

impl Outcome {
    /// # Errors
    /// The API server did not answer.
    pub(crate) async fn of(client: &Client, job: &Job) -> kube::Result<Self> {
        let api: Api<Pod> = Api::namespaced(client.clone(), &job.namespace().unwrap_or_default());
        // The pods of an earlier Job of this name may still exist.
        let of_job =
            format!("batch.kubernetes.io/controller-uid={}", job.uid().unwrap_or_default());
        let mut pods = api.find_all(&ListParams::default().labels(&of_job)).await?.items;
        pods.sort_by_key(Pod::creation_timestamp);
        let end = end_of(job).or_else(|| end_beside_sidecar(pods.last()?, Timestamp::now()));
        let obstacle = match pods.last() {
            Some(pod) => obstacles::of_pod(client, pod).await,
            None => obstacles::warning(client, job).await.map(|(_, warning)| warning),
        };
        // A Job that passed its deadline has no pods.
        let of_job = || {
            let mut conditions = job.status.as_ref()?.conditions.iter().flatten();
            conditions
                .find(|it| {
                    it.status == "True" && ["Failed", "Suspended"].contains(&it.type_.as_str())
                })?
                .message
                .clone()
        };
        let is_stuck = end.is_none() && obstacle.is_some();
        let message = obstacle.or_else(|| pods.iter().rev().find_map(last_words)).or_else(of_job);
        let success = pods.iter().filter_map(exit).rfind(|exit| exit.exit_code == 0);
        let result = success.and_then(|exit| exit.message.clone());
        Ok(Self {
            end,
            is_stuck,
            success: result.as_deref().and_then(Report::decode),
            result,
            message: message.as_deref().map(one_line),
            full_message: message,
        })
    }
}

/// Fits the text of a pod into a status.
pub(super) fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ").chars().take(CHARS_MAX).collect()
}

/// Returns `Complete` or `Failed` for a Job that has ended.
pub(crate) fn end_of(job: &Job) -> Option<&'static str> {
    let conditions = job.status.as_ref()?.conditions.as_ref()?;
    ["Complete", "Failed"].into_iter().find(|type_| {
        conditions.iter().any(|found| found.type_ == *type_ && found.status == "True")
    })
}

fn containers(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten())
}

fn exit(pod: &Pod) -> Option<&ContainerStateTerminated> {
    containers(pod)
        .find(|container| container.name == CONTAINER)?
        .state
        .as_ref()?
        .terminated
        .as_ref()
}

/// Returns how the command ended in a pod that another container keeps alive.
fn end_beside_sidecar(pod: &Pod, now: Timestamp) -> Option<&'static str> {
    let exit = exit(pod)?;
    let is_held = containers(pod)
        .any(|it| it.state.as_ref().is_some_and(|state| state.terminated.is_none()))
        && now.duration_since(exit.finished_at.as_ref()?.0) > SIDECAR_PATIENCE;
    is_held.then_some(if exit.exit_code == 0 { "Complete" } else { "Failed" })
}

fn last_words(pod: &Pod) -> Option<String> {
    // Only an evicted or rejected pod has this message.
    if let Some(message) = &pod.status.as_ref()?.message {
        return Some(message.clone());
    }
    match exit(pod)? {
        exit if exit.reason.as_deref() == Some("OOMKilled") => Some(
            "the Job ran out of memory; raise jobs.resources.limits.memory of the cluster"
                .to_owned(),
        ),
        ContainerStateTerminated { message: None, exit_code: code @ 1.., .. } => {
            Some(format!("exit code {code}"))
        }
        exit => match Report::decode(exit.message.as_ref()?) {
            Some(report) => Some(explained(&report.message?).to_owned()),
            None => Some(explained(exit.message.as_ref()?).to_owned()),
        },
    }
}

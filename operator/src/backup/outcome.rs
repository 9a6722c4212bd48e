//! Reads how a Job ended, or what holds it up. This is the only reader of a pod's last words.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod, PodSpec};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use quorate_proto::jobs::{Fault, KEY_VARIABLE, Report, exit};

use super::job::{self, CONTAINER};
use super::legacy;

/// Longer texts of a pod are cut. A refused restore ends with its nearest points, and an Event takes 1,024 bytes.
const CHARS_MAX: usize = 600;
/// A sidecar that ends by itself does so within this time.
const SIDECAR_PATIENCE: SignedDuration = SignedDuration::from_secs(15);

#[derive(Clone, Debug, Default)]
pub(crate) struct Outcome {
    /// `Complete` or `Failed`. An injected sidecar can keep a Job running after that; the caller then deletes the Job.
    pub(crate) end: Option<&'static str>,
    /// The last words of the newest pod, or why no pod starts. They are for people, and no rule searches them.
    pub(crate) message: Option<String>,
    /// Whether Kubernetes reports that it cannot create or start the pod.
    pub(crate) is_stuck: bool,
    /// The fault of the latest attempt that has ended, if that attempt has failed.
    pub(crate) fault: Option<Fault>,
    /// The report of this failed attempt, with the backups that it offers for a choice.
    pub(crate) failure: Option<Report>,
    /// The report of an attempt that has succeeded.
    pub(crate) success: Option<Report>,
}

impl Outcome {
    /// `pods` begins with the oldest. `obstacle` says why the next pod does not start.
    pub(super) fn read(job: &Job, pods: &[Pod], obstacle: Option<String>, now: Timestamp) -> Self {
        let end = end_of(job).or_else(|| end_beside_sidecar(pods.last()?, now));
        let location = job::pod(job).and_then(job::subject).unwrap_or_default();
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
        let mut last =
            pods.iter().rev().find_map(|pod| last_words(pod, &location)).unwrap_or_default();
        last.message = last.message.map(|text| naming_secret(&text, job::pod(job)));
        let success = pods.iter().filter_map(exit_of).rfind(|exit| has_succeeded(exit));
        Self {
            end,
            is_stuck,
            fault: last.fault,
            failure: last.fault.map(|_| last.clone()),
            success: success.map(|exit| report(exit, &location)),
            message: obstacle.or(last.message).or_else(of_job).as_deref().map(one_line),
        }
    }

    /// Returns the outcome of a Job whose pods were not read.
    pub(super) fn without_pods(job: &Job) -> Self {
        Self { end: end_of(job), ..Self::default() }
    }

    /// Returns why an attempt has failed or does not start, unless another attempt has succeeded.
    pub(super) fn problem(&self) -> Option<String> {
        self.message.clone().filter(|_| self.success.is_none())
    }
}

/// Rewords a pod's advice about its key. On Kubernetes, a user sets neither the flag nor the variable.
pub(super) fn naming_secret(text: &str, pod: Option<&PodSpec>) -> String {
    const FLAG: &str = "--backup-key-file";
    let entry = pod.and_then(job::key_of).map(|key| key.secret_ref);
    let secret = entry.map(|entry| format!("the Secret {} (entry {})", entry.name, entry.key));
    let place = secret.as_deref().unwrap_or("a Secret that encryption.secretRef names");
    let source = secret.as_deref().unwrap_or(KEY_VARIABLE);
    text.replace(KEY_VARIABLE, source)
        .replace(&format!("with {FLAG} or in {source}"), &format!("in {place}"))
        .replace(&format!("{FLAG} or {source}"), place)
        .replace(&format!("{source} or {FLAG}"), place)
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

/// Returns the report of a command on `location`. The report has a fault exactly if the exit code is not 0.
pub(super) fn report(exit: &ContainerStateTerminated, location: &str) -> Report {
    let text = exit.message.as_deref();
    let mut report = match (text.and_then(Report::decode), text) {
        (Some(report), _) => report,
        (None, Some(text)) if has_succeeded(exit) => legacy::success(text),
        (None, Some(text)) => legacy::failure(text, location),
        (None, None) => Report::default(),
    };
    report.fault = (!has_succeeded(exit)).then(|| report.fault.unwrap_or(Fault::Other));
    if report.fault.is_some() {
        report.message.get_or_insert_with(|| format!("exit code {}", exit.exit_code));
    }
    report
}

/// Returns why the archiver in a pod has exited, unless it runs again.
pub(super) fn last_exit(pod: &Pod) -> Option<Report> {
    let status = containers(pod).find(|it| it.name == CONTAINER && !it.ready)?;
    let mut states = [&status.state, &status.last_state].into_iter().flatten();
    let exit = states.find_map(|state| state.terminated.as_ref())?;
    let location = pod.spec.as_ref().and_then(job::subject).unwrap_or_default();
    Some(out_of_memory(exit, "it").unwrap_or_else(|| report(exit, &location)))
}

fn has_succeeded(exit: &ContainerStateTerminated) -> bool {
    exit.exit_code == i32::from(exit::SUCCESS)
}

fn containers(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten())
}

fn exit_of(pod: &Pod) -> Option<&ContainerStateTerminated> {
    containers(pod)
        .find(|container| container.name == CONTAINER)?
        .state
        .as_ref()?
        .terminated
        .as_ref()
}

/// Returns how the command ended in a pod that another container keeps alive.
fn end_beside_sidecar(pod: &Pod, now: Timestamp) -> Option<&'static str> {
    let exit = exit_of(pod)?;
    let is_held = containers(pod)
        .any(|it| it.state.as_ref().is_some_and(|state| state.terminated.is_none()))
        && now.duration_since(exit.finished_at.as_ref()?.0) > SIDECAR_PATIENCE;
    is_held.then_some(if has_succeeded(exit) { "Complete" } else { "Failed" })
}

fn out_of_memory(exit: &ContainerStateTerminated, subject: &str) -> Option<Report> {
    (exit.reason.as_deref() == Some("OOMKilled")).then(|| {
        let remedy = "raise jobs.resources.limits.memory of the cluster";
        Report::failure(Fault::Other, format!("{subject} ran out of memory; {remedy}"))
    })
}

fn last_words(pod: &Pod, location: &str) -> Option<Report> {
    // Only an evicted or rejected pod has this message.
    if let Some(message) = &pod.status.as_ref()?.message {
        return Some(Report::failure(Fault::Other, message));
    }
    let exit = exit_of(pod)?;
    let mut report = out_of_memory(exit, "the Job").unwrap_or_else(|| report(exit, location));
    // A restore reads the `--result` of its Jobs from here.
    report.message = report.message.or_else(|| exit.message.clone());
    report.message.is_some().then_some(report)
}

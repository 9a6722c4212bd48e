//! Adds the reports and messages of its pods to the [state](JobState) of a Job. This is the only reader of a pod's last words.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ContainerStateTerminated, Pod, PodSpec};
use quorate_proto::jobs::{Fault, KEY_VARIABLE, Report, exit};

use super::job::{self, CONTAINER};
use crate::api::keys::REQUESTED_BYTES;
use crate::cluster::inventory::Shortage;
use crate::cluster::manifests::DATA;
use crate::job_state::{self, End, JobState, command_exit, containers, is_disrupted};

/// Longer texts of a pod are cut. A refused restore ends with its nearest points, and an Event takes 1,024 bytes.
const CHARS_MAX: usize = 600;

#[derive(Clone, Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) state: JobState,
    /// The result of [`JobState::end`].
    pub(crate) end: Option<End>,
    /// The last words of the newest pod, or why no pod starts. They are for people, and no rule searches them.
    /// An eviction and a short wait for a node are routine, and leave no message.
    pub(crate) message: Option<String>,
    /// The words of the scheduler during that short wait. They are for a status that does not warn.
    pub(crate) remark: Option<String>,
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
    pub(super) fn read(job: &Job, pods: &[Pod], state: JobState, obstacle: Option<String>) -> Self {
        let end = state.end();
        // A Job whose pods were evicted, or that has passed its deadline, has no last words.
        let of_job = || {
            let suspension = || job_state::condition(job, "Suspended")?.message.clone();
            state.describe_failure(job, pods).filter(|_| end.is_some()).or_else(suspension)
        };
        let is_stuck = end.is_none() && obstacle.is_some();
        let remark = obstacle.as_deref().filter(|_| state.awaits_new_node()).map(one_line);
        let obstacle = obstacle.filter(|_| remark.is_none());
        let has_result =
            |pod: &&Pod| !is_disrupted(pod) || command_exit(pod).is_some_and(has_succeeded);
        let mut attempts = pods.iter().rev().filter(has_result);
        let mut last = attempts.find_map(last_words).unwrap_or_default();
        last.message = last.message.map(|text| naming_secret(&text, job::pod(job)));
        let success = pods.iter().filter_map(command_exit).rfind(|exit| has_succeeded(exit));
        Self {
            end,
            remark,
            is_stuck,
            fault: last.fault,
            failure: last.fault.map(|_| last.clone()),
            success: success.map(report),
            message: obstacle.or(last.message).or_else(of_job).as_deref().map(one_line),
            state,
        }
    }

    /// Returns the outcome of a Job whose pods were not read.
    pub(super) fn without_pods(job: &Job) -> Self {
        let state = JobState::without_pods(job);
        Self { end: state.end(), state, ..Self::default() }
    }

    /// Returns why an attempt has failed or does not start, unless another attempt has succeeded.
    pub(super) fn problem(&self) -> Option<String> {
        self.message.clone().filter(|_| self.success.is_none())
    }

    /// Returns the shortage of a restore Job's latest attempt. The Job's own retries would only meet it again.
    pub(crate) fn shortage(&self, job: &Job) -> Option<Shortage> {
        let template = &job.spec.as_ref()?.template;
        let noted = template.metadata.as_ref()?.annotations.as_ref()?.get(REQUESTED_BYTES)?;
        let disk = Shortage::Disk { volume_bytes: noted.parse().ok()? };
        let mut variables = template.spec.as_ref()?.containers.first()?.env.iter().flatten();
        let downloads_to_volume = variables
            .any(|variable| variable.name == "TMPDIR" && variable.value.as_deref() == Some(DATA));
        let report = self.failure.as_ref().filter(|_| self.success.is_none())?;
        match (report.fault?, report.findings.data_bytes) {
            (Fault::TooLarge, Some(data_bytes)) => Some(Shortage::Quota { data_bytes }),
            (Fault::TooLarge, None) => Some(disk),
            (Fault::FullScratch, _) if downloads_to_volume => Some(disk),
            _ => None,
        }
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

/// Returns the report of a command. The report has a fault exactly if the exit code is not 0.
///
/// A command that crashes or refuses its arguments writes no report, and Kubernetes then keeps the end of its logs. A
/// success without a report proves nothing about the snapshot, so the rules treat it like a success whose pod is gone.
pub(super) fn report(exit: &ContainerStateTerminated) -> Report {
    let text = exit.message.as_deref();
    let mut report = text.and_then(Report::decode).unwrap_or_else(|| Report {
        message: text.filter(|_| !has_succeeded(exit)).map(str::to_owned),
        ..Report::default()
    });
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
    Some(out_of_memory(exit, "it").unwrap_or_else(|| report(exit)))
}

fn has_succeeded(exit: &ContainerStateTerminated) -> bool {
    exit.exit_code == i32::from(exit::SUCCESS)
}

fn out_of_memory(exit: &ContainerStateTerminated, subject: &str) -> Option<Report> {
    (exit.reason.as_deref() == Some("OOMKilled")).then(|| {
        let remedy = "raise jobs.resources.limits.memory of the cluster";
        Report::failure(Fault::Other, format!("{subject} ran out of memory; {remedy}"))
    })
}

fn last_words(pod: &Pod) -> Option<Report> {
    // Only a pod that the kubelet has rejected, or has stopped for exceeding its limits, has this message.
    if let Some(message) = &pod.status.as_ref()?.message {
        return Some(Report::failure(Fault::Other, message));
    }
    let exit = command_exit(pod)?;
    let mut report = out_of_memory(exit, "the Job").unwrap_or_else(|| report(exit));
    // A restore reads the `--result` of its Jobs from here.
    report.message = report.message.or_else(|| exit.message.clone());
    report.message.is_some().then_some(report)
}

//! `backup`: creates a `QuorateBackup` with the target of a schedule, and waits for its result.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kube::api::ObjectMeta;

use super::error::{Result, fail};
use super::flags::{Named, parse_name};
use super::kinds::{Kind as _, WithConditions as _, WithStatus as _};
use super::kubectl::Kubectl;
use super::text::{progress, say};
use super::wait::{self, BRIEF, OPERATOR, Poll};
use super::{cluster, names};
use crate::api::reasons;
use crate::api::v1alpha1::{BackupSpec, QuorateBackup, QuorateBackupSchedule, QuorateCluster};
use crate::job_state::current_pod;

#[derive(clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: Named,
    /// The schedule with the target, if the cluster has several.
    #[arg(long, value_parser = names::SCHEDULE.parser())]
    schedule: Option<String>,
    /// Name of the QuorateBackup. Default: the cluster's name and the time.
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    backup_name: Option<String>,
    /// Saves from this pod, which works without a quorum. That member may lack the last writes.
    #[arg(long, value_name = "POD", value_parser = names::POD.parser())]
    member: Option<String>,
}

pub(crate) fn run(kubectl: &Kubectl, options: &Options) -> Result<()> {
    let cluster: QuorateCluster = kubectl.get(&options.cluster.name)?;
    cluster::refuse_if_hibernated(kubectl, &cluster)?;
    let schedules = kubectl.list_of(cluster.name())?;
    let schedule = choose(&schedules, options.schedule.as_deref(), "QuorateBackupSchedule")?;
    let time = Timestamp::now().strftime("%Y%m%d-%H%M%S");
    let name = options.backup_name.clone().unwrap_or_else(|| format!("{}-{time}", cluster.name()));
    kubectl.create(&manifest(&name, schedule, options.member.clone()))?;
    progress(&format!("created the backup {name} with the target of {}", schedule.name()));
    let backup = wait::until(kubectl, || {
        let backup = kubectl.get(&name)?;
        let pods = kubectl.list(&cluster::job_selector(&name));
        // Pods only add detail, so the caller needs no right to list them.
        saving(backup, &pods.unwrap_or_default())
    })
    .or_else(|error| fail(format!("the backup {name} is not complete: {error}")))?;
    let status = backup.status();
    let contents = status.revision.map_or_else(
        || "is".to_owned(),
        |revision| {
            format!("has revision {revision} ({})", status.size.as_deref().unwrap_or_default())
        },
    );
    say(&format!(
        "The backup {name} {contents} in {}",
        status.location.as_deref().unwrap_or_default()
    ));
    status.warning.iter().for_each(|warning| progress(&format!("warning: {warning}")));
    check_current(&backup, &cluster)
}

/// The Job of an image before 0.9 completes without a quorum. Only `--member` asks for such a copy.
fn check_current(backup: &QuorateBackup, cluster: &QuorateCluster) -> Result<()> {
    if backup.status().possibly_stale != Some(true) || backup.spec.member.is_some() {
        return Ok(());
    }
    let remedy = match backup.status().revision {
        // An unsupported image may never write a report, so another backup would be no better, and the way up begins
        // with this one. The backup's warning says what is unknown.
        None if cluster.is(reasons::OLD_RELEASE) && cluster.is("Available") => return Ok(()),
        None if cluster.is("Available") => {
            "save another, because the Job's report was lost with its pod"
        }
        _ => "save another once the cluster has a quorum",
    };
    fail(format!(
        "the backup {} is kept, but may lack acknowledged writes; {remedy}",
        backup.name()
    ))
}

/// Returns the named schedule, or the only one. `what` describes the schedules in errors.
pub(crate) fn choose<'a>(
    schedules: &'a [QuorateBackupSchedule],
    name: Option<&str>,
    what: &str,
) -> Result<&'a QuorateBackupSchedule> {
    let names = schedules.iter().map(QuorateBackupSchedule::name).collect::<Vec<_>>().join(", ");
    match (schedules, name) {
        ([], _) => fail(format!("the cluster has no {what}; see docs/kubernetes/backups.md")),
        ([only], None) => Ok(only),
        _ => match schedules.iter().find(|schedule| Some(schedule.name()) == name) {
            Some(schedule) => Ok(schedule),
            None => fail(format!("choose the cluster's {what} with --schedule, from: {names}")),
        },
    }
}

/// The backup lacks the schedule's label, so retention never deletes it.
fn manifest(name: &str, schedule: &QuorateBackupSchedule, member: Option<String>) -> QuorateBackup {
    let cluster_ref = schedule.spec.cluster_ref.clone();
    let spec = BackupSpec {
        cluster_ref,
        target: schedule.spec.target.clone(),
        encryption: schedule.spec.encryption.clone(),
        member,
    };
    let metadata = ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() };
    QuorateBackup { metadata, spec, status: None }
}

fn saving(backup: QuorateBackup, pods: &[Pod]) -> Result<Poll<QuorateBackup>> {
    let problem = backup.status().message.clone().unwrap_or_default();
    if backup.is("Complete") {
        return Ok(Poll::Done(backup));
    } else if backup.is("Failed") {
        return fail(problem);
    } else if backup.status().phase.is_none() {
        return Ok(cluster::silent_operator());
    }
    let has_running_pod = current_pod(pods).is_some_and(|pod| cluster::has_phase(pod, "Running"));
    Ok(match cluster::job_obstacle(pods) {
        Some((text, patience)) => Poll::Blocked(text, patience),
        None if problem.is_empty() => Poll::Working("saving the snapshot".to_owned()),
        None if has_running_pod => Poll::Working(format!("trying again after: {problem}")),
        None if pods.is_empty() => Poll::Blocked(problem, BRIEF),
        // The Job pauses between its attempts.
        None => Poll::Blocked(problem, OPERATOR),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::plugin::kinds::tests::object;

    #[test]
    fn backup_copies_target_and_encryption() {
        let copied = json!({
            "clusterRef": {"name": "demo"},
            "target": {"s3": {"bucket": "$(b) \"\n", "prefix": ""}},
            "encryption": {"secretRef": {"name": "age", "key": "k"}},
        });
        let mut schedule = json!({"metadata": {"labels": {"a": "b"}}, "spec": copied});
        schedule["spec"]["retention"] = json!({"keepLast": 1});
        let backup = json!(manifest("now", &object(schedule), None));
        assert_eq!((&backup["spec"], &backup["metadata"]), (&copied, &json!({"name": "now"})));
    }

    #[test]
    fn stale_backup_fails_unless_it_names_its_member() {
        let is_accepted = |member: Option<&str>, is_stale: Option<bool>| {
            let status = json!({"possiblyStale": is_stale});
            let backup = object(json!({"spec": {"member": member}, "status": status}));
            check_current(&backup, &object(json!({}))).is_ok()
        };
        assert!(is_accepted(None, None) && is_accepted(Some("demo-0"), Some(true)));
        assert!(!is_accepted(None, Some(true)));
    }

    #[test]
    fn old_release_with_a_quorum_needs_no_report() {
        let is_accepted = |revision: Option<i64>, types: &[&str]| {
            let time = "2026-01-01T00:00:00Z";
            let conditions = Vec::from_iter(types.iter().map(|name| {
                json!({"type": name, "status": "True", "reason": "", "message": "", "lastTransitionTime": time})
            }));
            let backup = object(json!({"status": {"possiblyStale": true, "revision": revision}}));
            check_current(&backup, &object(json!({"status": {"conditions": conditions}}))).is_ok()
        };
        assert!(is_accepted(None, &["OldRelease", "Available"]));
        assert!(!is_accepted(None, &["OldRelease"]) && !is_accepted(None, &["Available"]));
        assert!(!is_accepted(Some(7), &["OldRelease", "Available"]), "the Job has seen no quorum");
    }

    #[test]
    fn several_schedules_need_a_choice() {
        let schedules = ["a", "b"].map(|name| object(json!({"metadata": {"name": name}})));
        let chosen = |count, name| {
            choose(&schedules[..count], name, "schedule").map(QuorateBackupSchedule::name)
        };
        assert_eq!((chosen(1, None).unwrap(), chosen(2, Some("b")).unwrap()), ("a", "b"));
        assert!(chosen(2, None).unwrap_err().to_string().ends_with("--schedule, from: a, b"));
        assert!(chosen(1, Some("b")).is_err() && chosen(0, None).is_err());
    }
}

//! `restore`: asks the operator to restore under the same name, and follows its work.
//!
//! The request is one annotation. It names the cluster ID that it replaces, so it acts at most once. The command
//! removes the annotation only after it has reported the result. So a repeated command finds the request of an
//! interrupted one, even if that restore has finished meanwhile, and follows it instead of restoring again.
//!
//! `source` finds the data, `choice` chooses among the backups of a target, and `new_cluster` serves a lost cluster.

mod choice;
mod new_cluster;
mod options;
mod source;

use k8s_openapi::api::core::v1::{LocalObjectReference, Pod};
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

pub(super) use self::options::Options;
use self::options::{confirm, ready};
use self::source::Source;
use super::cluster;
use super::error::{Error, Result, fail};
use super::flags::quote;
use super::kinds::{Kind as _, WithConditions as _, WithStatus as _};
use super::kubectl::Kubectl;
use super::text::{progress, say};
use super::wait::{self, BRIEF, LONG, OPERATOR, Poll};
use crate::api::keys::{FORMER_CLUSTER, RESTORE};
use crate::api::v1alpha1::{
    Phase, QuorateBackup, QuorateBackupSchedule, QuorateCluster, RestoreRequest, RestoreStatus,
};

/// The status changes often, and each change makes a conditional patch fail.
const WITHDRAWALS_MAX: usize = 5;
const FOLLOWING: &str = "following the same restore, which an earlier command has requested";

/// The newest state that a backup or an archive has reported.
struct End {
    time: Timestamp,
    revision: i64,
    /// The flags that restore this state.
    flags: String,
}

pub(crate) fn run(kubectl: &Kubectl, options: &Options) -> Result<()> {
    let name = &options.cluster.name;
    let needs_cluster = options.point.backup.is_some() || options.point.former_cluster.is_some();
    let found = if needs_cluster { Some(kubectl.get(name)?) } else { kubectl.find(name)? };
    let Some(cluster) = found else { return new_cluster::create(kubectl, options) };
    if new_cluster::is_unreported(&cluster, &options.flags()) && !cluster::is_lost(&cluster) {
        progress(FOLLOWING);
        return new_cluster::follow(kubectl, &cluster, options);
    }
    let request = follow_or_request(kubectl, &cluster, options)?;
    let had_finished = phase(&cluster, &request) == Some(Phase::Complete);

    // Follow the operator until the restored cluster has a quorum.
    let mut is_starting = false;
    let restored = wait::until(kubectl, || {
        let now = cluster::refresh(kubectl, &cluster)?;
        is_starting = phase(&now, &request) == Some(Phase::Starting);
        let pods = match phase(&now, &request) {
            Some(Phase::Restoring) => {
                kubectl.list(&cluster::job_selector(&format!("{name}-restore")))?
            }
            Some(Phase::Starting) => kubectl.find(&format!("{name}-0"))?.into_iter().collect(),
            _ => Vec::new(),
        };
        restoring(now, &pods, &request)
    });
    let former = RestoreRequest::parse(&request).map(|it| it.replaces).unwrap_or_default();
    let restored = restored.map_err(|error| match is_starting {
        true => give_up_starting(kubectl, name, &former, &error),
        false => give_up(kubectl, &cluster, &request, &error),
    })?;
    say(&way_back(kubectl, &restored, &former));

    // Wait for the other members, and for the users.
    wait::until(kubectl, || {
        let pods = cluster::pods(kubectl, name)?;
        Ok(cluster::settling(&cluster::refresh(kubectl, &cluster)?, &pods))
    })
    .or_else(|error| fail(format!("{name} is restored, but not ready: {error}")))?;
    say(&ready(name, had_finished));
    if let Err(error) = withdraw(kubectl, &cluster, &request, |it| it == Some(Phase::Complete)) {
        progress(&format!("warning: the annotation {RESTORE} stays, without effect: {error}"));
    }
    Ok(())
}

/// Returns the request of an interrupted command, or else makes a new one.
fn follow_or_request(
    kubectl: &Kubectl,
    cluster: &QuorateCluster,
    options: &Options,
) -> Result<String> {
    // The target changes during a restore, so the same flags may find another source now.
    let earlier = match unreported_flags(cluster, &options.flags()) {
        Some(earlier) => earlier,
        None => {
            let source = source::in_place(kubectl, options, cluster)?;
            match unreported(cluster, &source) {
                Some(earlier) => earlier,
                None => return request(kubectl, cluster, &source, options),
            }
        }
    };
    progress(FOLLOWING);
    Ok(earlier.to_owned())
}

fn reported(cluster: &QuorateCluster) -> Option<&RestoreStatus> {
    cluster.status.as_ref()?.restore.as_ref()
}

/// Returns the phase of a request, or `None` until the operator has seen it.
fn phase(cluster: &QuorateCluster, request: &str) -> Option<Phase> {
    reported(cluster).filter(|it| it.request == request).map(|it| it.phase)
}

/// Returns the cluster's request if it has this source, and is not over.
fn unreported<'a>(cluster: &'a QuorateCluster, source: &Source) -> Option<&'a str> {
    let request = cluster.annotation(RESTORE)?;
    let mut fields: serde_json::Map<String, Value> = serde_json::from_str(request).ok()?;
    fields.retain(|field, _| !["replaces", "attempt"].contains(&field.as_str()));
    (Value::Object(fields) == json!(source) && !is_over(cluster, request)).then_some(request)
}

/// Returns the cluster's request if a command with these flags has made it, and it is not over.
fn unreported_flags<'a>(cluster: &'a QuorateCluster, flags: &str) -> Option<&'a str> {
    let request = cluster.annotation(RESTORE)?;
    let fields: Value = serde_json::from_str(request).ok()?;
    // The attempt is a time, and then the flags.
    let attempt = fields["attempt"].as_str()?;
    (attempt[attempt.find(' ')?..] == *flags && !is_over(cluster, request)).then_some(request)
}

/// An interrupted command may have left its request long before the cluster was lost again.
fn is_over(cluster: &QuorateCluster, request: &str) -> bool {
    match phase(cluster, request) {
        Some(Phase::Failed | Phase::Ignored) => true,
        Some(Phase::Complete) => cluster::is_lost(cluster),
        _ => false,
    }
}

/// Checks the source, asks the user, and writes the annotation. Returns its value.
fn request(
    kubectl: &Kubectl,
    cluster: &QuorateCluster,
    source: &Source,
    options: &Options,
) -> Result<String> {
    let (name, id) = (cluster.name(), cluster::id(cluster));
    cluster::refuse_if_halted(kubectl, cluster)?;
    let running = reported(cluster).filter(|it| !it.phase.is_final());
    if let Some(RestoreStatus { request, phase: Phase::Stopping | Phase::Starting, .. }) = running {
        return fail(format!(
            "another restore of {name} is replacing the members; wait for its end: {request}"
        ));
    } else if id.is_empty() {
        // A cluster that waits for a choice among backups names the command for that.
        let status = cluster.message("Ready");
        let error = format!(
            "the cluster {name} has never started; create it with bootstrap.fromBackup instead\n{status}"
        );
        return fail(error.trim_end());
    }
    let point = describe(kubectl, cluster, source)?;
    progress(&format!(
        "This replaces all keys and users of {}/{name} (ID {id}) with {point}.\n\
         Once that data is restored, the members restart, and clients see an outage. The current data stays on its PVCs.",
        cluster.namespace(),
    ));
    // The caller needs no right to list these objects, because they only add a warning.
    let backups = kubectl.list_of(name).unwrap_or_default();
    let schedules = kubectl.list_of(name).unwrap_or_default();
    let listed = if let Source::Listed(found) = source { &found.warnings[..] } else { &[] };
    for warning in listed.iter().chain(&newer_data(source, &backups, &schedules)) {
        progress(&format!("warning: {warning}"));
    }
    if let Some(RestoreStatus { request, .. }) = running {
        progress(&format!("This also cancels the request {request}"));
    }
    if !options.yes {
        confirm()?;
        kubectl.reset_timeout();
    }
    // With the ID from before the question, the answer never applies to a cluster that was restored meanwhile.
    let mut request = json!(source);
    request["replaces"] = json!(id);
    request["attempt"] = json!(format!("{}{}", Timestamp::now(), options.flags()));
    let request = request.to_string();
    kubectl.patch_cluster(cluster, json!({"metadata": {"annotations": {RESTORE: request}}}))?;
    Ok(request)
}

/// Returns the source in words, or why it cannot be restored.
fn describe(kubectl: &Kubectl, cluster: &QuorateCluster, source: &Source) -> Result<String> {
    match source {
        Source::Backup { backup_ref: LocalObjectReference { name } } => {
            let backup: QuorateBackup = kubectl.get(name)?;
            let Some(time) = backup.since("Complete") else {
                let list = kubectl.shown("get qb");
                return fail(format!("the backup {name} is not complete; see `{list}`"));
            };
            let of = &backup.spec.cluster_ref.name;
            let revision = backup.status().revision.unwrap_or_default();
            Ok(format!("the backup {name} of {of} (revision {revision}, {})", time.0))
        }
        Source::Former { former_cluster: id, .. } => {
            let known = cluster.status_or_default().former_clusters;
            if known.is_empty() {
                fail(format!("{} has no PVCs of a former cluster", cluster.name()))
            } else if !known.contains(id) {
                fail(format!(
                    "no PVCs of the former cluster {id} exist; choose from {}",
                    json!(known)
                ))
            } else {
                Ok(format!("the data of the former cluster {id}"))
            }
        }
        Source::Listed(found) => Ok(found.description.clone()),
        Source::Archive { archive } => {
            let state = match (&archive.to_time, archive.to_revision) {
                (Some(time), _) => format!("the state at {time}"),
                (None, Some(revision)) => format!("the state at revision {revision}"),
                (None, None) => "the newest state".to_owned(),
            };
            let schedule = archive.schedule_ref.clone().unwrap_or_default().name;
            Ok(format!("{state} from the archive of {schedule}"))
        }
    }
}

/// Names data of the cluster that is newer than a backup, or than the end of an archive.
///
/// The result only warns, so times may order the data. A user who names a time or a revision wants older data.
fn newer_data(
    source: &Source,
    backups: &[QuorateBackup],
    schedules: &[QuorateBackupSchedule],
) -> Option<String> {
    let saved = backups.iter().filter_map(|backup| {
        let (name, revision) = (backup.name(), backup.status().revision?);
        let end = backup.since("Complete")?;
        let time = backup.status().started.as_ref().unwrap_or(end).0;
        Some(End { time, revision, flags: format!("--backup {name}") })
    });
    let archived = schedules.iter().filter_map(|schedule| {
        let archive = schedule.status().continuous.as_ref()?;
        let flags = format!("--newest --schedule {}", schedule.name());
        Some(End { time: archive.to.as_ref()?.0, revision: archive.to_revision?, flags })
    });
    let ends: Vec<End> = saved.chain(archived).collect();
    let flags = match source {
        Source::Backup { backup_ref } => format!("--backup {}", backup_ref.name),
        Source::Archive { archive }
            if archive.to_time.is_none() && archive.to_revision.is_none() =>
        {
            format!("--newest --schedule {}", archive.schedule_ref.as_ref()?.name)
        }
        _ => return None,
    };
    let chosen = ends.iter().find(|end| end.flags == flags)?;
    let later = ends.iter().filter(|end| end.time > chosen.time && end.revision != chosen.revision);
    let End { time, revision, flags } = later.max_by_key(|end| end.time)?;
    Some(format!(
        "this source has last reported revision {}, but `{flags}` has revision {revision}, from {time}",
        chosen.revision
    ))
}

/// `pods` are those for which the current phase waits.
fn restoring(cluster: QuorateCluster, pods: &[Pod], request: &str) -> Result<Poll<QuorateCluster>> {
    let Some(status) = reported(&cluster).filter(|it| it.request == request) else {
        return match cluster.annotation(RESTORE) == Some(request) {
            true => Ok(cluster::silent_operator()),
            false => fail(format!("the annotation {RESTORE} was changed or removed meanwhile")),
        };
    };
    let state = format!("{:?}: {}", status.phase, status.message);
    let obstacle = match status.phase {
        Phase::Restoring => cluster::job_obstacle(pods),
        _ => pods.iter().find_map(cluster::obstacle),
    };
    Ok(match (status.phase, obstacle) {
        (Phase::Complete, _) => Poll::Done(cluster),
        (Phase::Failed | Phase::Ignored, _) => return fail(&status.message),
        (Phase::Pending, _) => Poll::Blocked(state, OPERATOR),
        (_, Some((text, patience))) => Poll::Blocked(format!("{state} ({text})"), patience),
        // A quota or a policy refuses the pod of the Job.
        (Phase::Restoring, None) if pods.is_empty() => Poll::Blocked(state, LONG),
        (_, None) => Poll::Working(state),
    })
}

/// Cancels a blocked request, which would otherwise start by surprise once its obstacle is gone.
fn give_up(kubectl: &Kubectl, cluster: &QuorateCluster, request: &str, cause: &Error) -> Error {
    let name = cluster.name();
    let may_cancel = !kubectl.time_left().is_zero();
    let state = match may_cancel.then(|| cancel(kubectl, cluster, request)) {
        Some(Ok(true)) => format!("The request is withdrawn, and {name} keeps its data."),
        _ => format!(
            "The restore may still go on. Repeat this command to follow it. Until the members stop, this cancels it: {}",
            kubectl.shown(&format!("annotate qc {name} {RESTORE}-"))
        ),
    };
    Error::Failed(format!("{cause}\n{state}"))
}

/// Names the way back from a restore that can no longer be cancelled.
fn give_up_starting(kubectl: &Kubectl, name: &str, former: &str, cause: &Error) -> Error {
    Error::Failed(format!(
        "{cause}\nThe restore goes on once {name}-0 can start. Repeat this command to follow it.\n\
         To go back instead, delete the restored PVC of {name}-0 with --wait=false, and then that pod. Then run: {}",
        kubectl.shown(&format!("quorate restore {name} --former-cluster {}", quote(former)))
    ))
}

/// Returns whether the request has ended without a change of the cluster.
fn cancel(kubectl: &Kubectl, cluster: &QuorateCluster, request: &str) -> Result<bool> {
    let is_harmless =
        |phase| !matches!(phase, Some(Phase::Stopping | Phase::Starting | Phase::Complete));
    if !withdraw(kubectl, cluster, request, is_harmless)? {
        return Ok(false);
    }
    // The operator may have passed the point of no return just before the withdrawal.
    wait::until(kubectl, || {
        let now = cluster::refresh(kubectl, cluster)?;
        Ok(match phase(&now, request) {
            Some(Phase::Pending | Phase::Restoring) => {
                Poll::Blocked("withdrawing the request".to_owned(), BRIEF)
            }
            Some(Phase::Stopping | Phase::Starting) => Poll::Done(false),
            _ => Poll::Done(cluster::id(&now) == cluster::id(cluster)),
        })
    })
}

/// Removes the request while its phase allows that. Returns whether it did.
fn withdraw(
    kubectl: &Kubectl,
    cluster: &QuorateCluster,
    request: &str,
    allows: fn(Option<Phase>) -> bool,
) -> Result<bool> {
    for _ in 0..WITHDRAWALS_MAX {
        let cluster = cluster::refresh(kubectl, cluster)?;
        if cluster.annotation(RESTORE) != Some(request) || !allows(phase(&cluster, request)) {
            break;
        }
        // With this version, the patch never removes the request of another user.
        let version = &cluster.metadata.resource_version;
        let patch =
            json!({"metadata": {"resourceVersion": version, "annotations": {RESTORE: null}}});
        match kubectl.patch_cluster(&cluster, patch) {
            Err(Error::Kubectl(error)) if error.contains("(Conflict)") => {}
            result => return result.map(|_| true),
        }
    }
    Ok(false)
}

fn way_back(kubectl: &Kubectl, cluster: &QuorateCluster, former: &str) -> String {
    let (name, id) = (cluster.name(), cluster::id(cluster));
    format!(
        "{name} has the restored data, and the new ID {id}. Its former data stays until you delete it.\n\
         To go back:    {}\n\
         To delete it:  {}",
        kubectl.shown(&format!("quorate restore {name} --former-cluster {}", quote(former))),
        kubectl.shown(&format!("delete pvc -l {}", quote(&format!("{FORMER_CLUSTER}={former}")))),
    )
}

#[cfg(test)]
mod tests {
    use super::options::tests::options;
    use super::source::archive_source;
    use super::*;
    use crate::plugin::kinds::tests::object;

    const REQUEST: &str = r#"{"attempt":"1","backupRef":{"name":"b"},"replaces":"old"}"#;

    fn cluster(seen: &str, phase: &str) -> QuorateCluster {
        let restore = json!({"request": seen, "phase": phase, "message": "why"});
        let metadata = json!({"annotations": {RESTORE: REQUEST}});
        object(json!({"metadata": metadata, "status": {"restore": restore}}))
    }

    #[test]
    fn repeated_command_follows_the_same_request() {
        let [same, other] = ["b", "c"].map(|name| Source::Backup {
            backup_ref: LocalObjectReference { name: name.to_owned() },
        });
        for phase in ["Pending", "Restoring", "Stopping", "Starting", "Complete"] {
            assert_eq!(unreported(&cluster(REQUEST, phase), &same), Some(REQUEST));
            assert_eq!(unreported(&cluster(REQUEST, phase), &other), None);
        }
        assert_eq!(unreported(&cluster("earlier", "Failed"), &same), Some(REQUEST));
        assert_eq!(unreported(&cluster(REQUEST, "Failed"), &same), None);
    }

    #[test]
    fn same_flags_follow_without_a_new_listing() {
        let flags = |line| options(line).unwrap().flags();
        let request = json!({"attempt": format!("T{}", flags("--newest --yes"))}).to_string();
        let follows = |phase: &str, line| {
            let restore = json!({"request": request, "phase": phase, "message": ""});
            let metadata = json!({"annotations": {RESTORE: request}});
            let cluster = object(json!({"metadata": metadata, "status": {"restore": restore}}));
            unreported_flags(&cluster, &flags(line)).is_some()
        };
        assert!(follows("Restoring", "--newest") && follows("Complete", "--newest"));
        assert!(!follows("Failed", "--newest"));
        for line in ["--id s.db", "--newest --target gs://b", "--backup b"] {
            assert!(!follows("Restoring", line), "{line}");
        }
        assert_eq!(unreported_flags(&cluster(REQUEST, "Restoring"), ""), None);
    }

    #[test]
    fn listing_flags_exclude_the_other_sources() {
        for flags in ["--id a", "--id a --to-revision 1 -f x", "--newest --target gs://b"] {
            assert!(options(flags).is_ok(), "{flags}");
        }
        for flags in ["-f x", "--id a --newest", "--id a --backup b", "--backup b --target gs://b"]
        {
            assert!(options(flags).is_err(), "{flags}");
        }
    }

    #[test]
    fn result_of_another_request_does_not_count() {
        let poll = |seen, phase| restoring(cluster(seen, phase), &[], REQUEST);
        assert_eq!(poll("earlier", "Complete").unwrap(), cluster::silent_operator());
        assert_eq!(poll("earlier", "Failed").unwrap(), cluster::silent_operator());
        assert!(matches!(poll(REQUEST, "Complete"), Ok(Poll::Done(_))));
        assert_eq!(poll(REQUEST, "Failed").unwrap_err().to_string(), "why");
        assert!(matches!(poll(REQUEST, "Restoring"), Ok(Poll::Blocked(_, LONG))), "no pod exists");
    }

    #[test]
    fn newest_state_needs_no_time() {
        let source = archive_source("nightly", &options("--newest").unwrap());
        assert_eq!(json!(source), json!({"archive": {"scheduleRef": {"name": "nightly"}}}));
        let mut request = json!(source);
        request["replaces"] = json!("a");
        RestoreRequest::parse(&request.to_string()).unwrap();
        for flags in
            ["", "--newest --to-revision 1", "--newest --backup b", "--newest --skip-claim c"]
        {
            assert!(options(flags).is_err(), "{flags}");
        }
    }

    #[test]
    fn older_source_names_the_newer_one() {
        let time = |hour: u8| format!("2026-01-01T0{hour}:00:00Z");
        let warning = |source: &Source, archived_hour: u8, archived_revision: i64| {
            let complete =
                json!({"type": "Complete", "status": "True", "lastTransitionTime": time(2)});
            let status = json!({"revision": 20, "conditions": [complete]});
            let backup = object(json!({"metadata": {"name": "b"}, "status": status}));
            let archive = json!({"to": time(archived_hour), "toRevision": archived_revision});
            let schedule =
                object(json!({"metadata": {"name": "n"}, "status": {"continuous": archive}}));
            newer_data(source, &[backup], &[schedule]).unwrap_or_default()
        };
        let backup = Source::Backup { backup_ref: LocalObjectReference { name: "b".to_owned() } };
        let [newest, earlier] = ["--newest", "--to-revision 5"]
            .map(|flags| archive_source("n", &options(flags).unwrap()));
        assert!(warning(&backup, 3, 30).contains("`--newest --schedule n` has revision 30"));
        assert!(warning(&newest, 1, 10).contains("`--backup b` has revision 20"));
        for (source, hour, revision) in
            [(&backup, 3, 20), (&backup, 1, 10), (&newest, 3, 30), (&earlier, 1, 10)]
        {
            assert_eq!(warning(source, hour, revision), "");
        }
    }
}

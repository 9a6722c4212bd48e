//! `restore`: asks the operator to restore under the same name, and follows its work.
//!
//! The request is one annotation. It names the cluster ID that it replaces, so it acts at most once. The command
//! removes the annotation only after it has reported the result. So a repeated command finds the request of an
//! interrupted one, even if that restore has finished meanwhile, and follows it instead of restoring again.

use std::io::{self, Write as _};

use k8s_openapi::jiff::Timestamp;
use quorate_operator::api::keys::{FORMER_CLUSTER, RESTORE};
use serde_json::{Value, json};

use crate::flags::quote;
use crate::kubectl::{BACKUPS, CLUSTERS, Kubectl, SCHEDULES};
use crate::text::{ValueExt as _, progress, say};
use crate::wait::{self, BRIEF, LONG, OPERATOR, Poll};
use crate::{Error, Named, Result, backup, cluster, fail, parse_name};

/// The status changes often, and each change makes a conditional patch fail.
const WITHDRAWALS_MAX: usize = 5;

#[derive(clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: Named,
    #[command(flatten)]
    point: Point,
    /// The schedule with the archive, if the cluster has several.
    #[arg(long, value_parser = parse_name, conflicts_with_all = ["backup", "former_cluster"])]
    schedule: Option<String>,
    /// The timeline of the archive. Default: the newest that has the time or the revision.
    #[arg(long, value_name = "ID", conflicts_with_all = ["backup", "former_cluster"])]
    timeline: Option<String>,
    /// A lost PVC of the former cluster to go without, although it may have the last writes.
    #[arg(long, value_name = "PVC", value_parser = parse_name, conflicts_with_all = ["backup", "to_time", "to_revision"])]
    skip_claim: Vec<String>,
    /// Does not ask.
    #[arg(short, long)]
    yes: bool,
}

#[derive(clap::Args)]
#[group(required = true, multiple = false)]
struct Point {
    /// Restores this time from the continuous backup, such as 2026-03-01T14:29:59Z.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    to_time: Option<Timestamp>,
    /// Restores this revision from the continuous backup.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(i64).range(1..))]
    to_revision: Option<i64>,
    /// Restores this QuorateBackup.
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    backup: Option<String>,
    /// Goes back to the data that an earlier restore has replaced.
    #[arg(long, value_name = "ID")]
    former_cluster: Option<String>,
}

fn parse_time(text: &str) -> std::result::Result<Timestamp, &'static str> {
    text.parse().map_err(|_| "expected a time with its zone, like 2026-03-01T14:29:59Z")
}

pub(crate) fn run(kubectl: &Kubectl, options: &Options) -> Result<()> {
    let name = &options.cluster.name;
    let cluster = kubectl.get(CLUSTERS, name)?;
    let source = source(kubectl, options)?;
    let earlier = unreported(&cluster, &source);
    let had_finished = earlier.is_some_and(|request| phase(&cluster, request) == "Complete");
    let request = match earlier {
        Some(request) => {
            progress("following the same restore, which an earlier command has requested");
            request.to_owned()
        }
        None => request(kubectl, &cluster, source, options)?,
    };

    // Follow the operator until the restored cluster has a quorum.
    let selector = cluster::selector(name);
    let mut is_starting = false;
    let restored = wait::until(kubectl, || {
        let now = cluster::refresh(kubectl, &cluster)?;
        is_starting = phase(&now, &request) == "Starting";
        let pods = match phase(&now, &request) {
            "Restoring" => {
                kubectl.list("pods", &cluster::job_selector(&format!("{name}-restore")))?
            }
            "Starting" => kubectl.find("pods", &format!("{name}-0"))?.into_iter().collect(),
            _ => Vec::new(),
        };
        restoring(now, &pods, &request)
    });
    let former = serde_json::from_str::<Value>(&request).unwrap_or_default();
    let restored = restored.map_err(|error| match is_starting {
        true => give_up_starting(kubectl, name, former.text("/replaces"), &error),
        false => give_up(kubectl, &cluster, &request, &error),
    })?;
    say(&way_back(kubectl, &restored, former.text("/replaces")));

    // Wait for the other members, and for the users.
    wait::until(kubectl, || {
        let pods = kubectl.list("pods", &selector)?;
        Ok(cluster::settling(&cluster::refresh(kubectl, &cluster)?, &pods))
    })
    .or_else(|error| fail(format!("{name} is restored, but not ready: {error}")))?;
    say(&match had_finished {
        true => format!(
            "{name} is ready. That restore had already finished; to restore once more, repeat this command."
        ),
        false => format!("{name} is restored and ready."),
    });
    if let Err(error) = withdraw(kubectl, &cluster, &request, &["Complete"]) {
        progress(&format!("warning: the annotation {RESTORE} stays, without effect: {error}"));
    }
    Ok(())
}

/// Returns the part of the request that names the data.
fn source(kubectl: &Kubectl, options: &Options) -> Result<Value> {
    let point = &options.point;
    if let Some(name) = &point.backup {
        return Ok(json!({"backupRef": {"name": name}}));
    } else if let Some(id) = &point.former_cluster {
        return Ok(match options.skip_claim.is_empty() {
            true => json!({"formerCluster": id}),
            false => json!({"formerCluster": id, "skipClaims": options.skip_claim}),
        });
    }
    let mut schedules = kubectl.list_of(SCHEDULES, &options.cluster.name)?;
    let has_archive = |it: &Value| {
        it.at("/spec/continuous").is_object() || it.at("/status/continuous").is_object()
    };
    schedules.retain(|schedule| options.schedule.is_some() || has_archive(schedule));
    let what = "schedule with continuous backups";
    let schedule = backup::choose(&schedules, options.schedule.as_deref(), what)?;
    let mut archive = json!({"scheduleRef": {"name": schedule.name()}});
    match point.to_time {
        Some(time) => archive["toTime"] = json!(time.to_string()),
        None => archive["toRevision"] = json!(point.to_revision),
    }
    if let Some(timeline) = &options.timeline {
        archive["timeline"] = json!(timeline);
    }
    Ok(json!({"archive": archive}))
}

/// Returns the phase of a request, or an empty text until the operator has seen it.
fn phase<'a>(cluster: &'a Value, request: &str) -> &'a str {
    let status = cluster.at("/status/restore");
    if status["request"] == request { status.text("/phase") } else { "" }
}

/// Returns the cluster's request if it has this source, and has not failed.
fn unreported<'a>(cluster: &'a Value, source: &Value) -> Option<&'a str> {
    let request = cluster.annotation(RESTORE)?;
    let mut fields: serde_json::Map<String, Value> = serde_json::from_str(request).ok()?;
    fields.retain(|field, _| !["replaces", "attempt"].contains(&field.as_str()));
    let has_failed = ["Failed", "Ignored"].contains(&phase(cluster, request));
    (Value::Object(fields) == *source && !has_failed).then_some(request)
}

/// Checks the source, asks the user, and writes the annotation. Returns its value.
fn request(
    kubectl: &Kubectl,
    cluster: &Value,
    mut source: Value,
    options: &Options,
) -> Result<String> {
    let (name, id) = (cluster.name(), cluster.text("/status/clusterID"));
    cluster::refuse_if(kubectl, cluster, &["paused", "hibernated"])?;
    let running = cluster.text("/status/restore/phase");
    if ["Stopping", "Starting"].contains(&running) {
        let request = cluster.text("/status/restore/request");
        return fail(format!(
            "another restore of {name} is replacing the members; wait for its end: {request}"
        ));
    } else if id.is_empty() {
        return fail(format!(
            "the cluster {name} has never started; create it with bootstrap.fromBackup instead"
        ));
    }
    let point = describe(kubectl, cluster, &source)?;
    progress(&format!(
        "This replaces all keys and users of {}/{name} (ID {id}) with {point}.\n\
         Once that data is restored, the members restart, and clients see an outage. The current data stays on its PVCs.",
        cluster.text("/metadata/namespace"),
    ));
    if ["Pending", "Restoring"].contains(&running) {
        progress(&format!(
            "This also cancels the request {}",
            cluster.text("/status/restore/request")
        ));
    }
    if !options.yes {
        confirm()?;
        kubectl.reset_timeout();
    }
    // With the ID from before the question, the answer never applies to a cluster that was restored meanwhile.
    source["replaces"] = json!(id);
    source["attempt"] = json!(Timestamp::now().to_string());
    let request = source.to_string();
    kubectl.patch_cluster(cluster, json!({"metadata": {"annotations": {RESTORE: request}}}))?;
    Ok(request)
}

/// Returns the source in words, or why it cannot be restored.
fn describe(kubectl: &Kubectl, cluster: &Value, source: &Value) -> Result<String> {
    if let Some(name) = source.at("/backupRef/name").as_str() {
        let backup = kubectl.get(BACKUPS, name)?;
        if !backup.is("Complete") {
            return fail(format!(
                "the backup {name} is not complete; see `{}`",
                kubectl.shown("get qb")
            ));
        }
        let (of, revision) =
            (backup.text("/spec/clusterRef/name"), backup.number("/status/revision"));
        let time = backup.condition("Complete").text("/lastTransitionTime");
        return Ok(format!("the backup {name} of {of} (revision {revision}, {time})"));
    } else if let Some(id) = source["formerCluster"].as_str() {
        let known = cluster.at("/status/formerClusters");
        return match cluster.items("/status/formerClusters").iter().any(|known| known == id) {
            true => Ok(format!("the data of the former cluster {id}")),
            false if known.is_null() => {
                fail(format!("{} has no PVCs of a former cluster", cluster.name()))
            }
            false => fail(format!("no PVCs of the former cluster {id} exist; choose from {known}")),
        };
    }
    let archive = &source["archive"];
    let point = match archive["toTime"].as_str() {
        Some(time) => time.to_owned(),
        None => format!("revision {}", archive["toRevision"]),
    };
    Ok(format!("the state at {point} from the archive of {}", archive.text("/scheduleRef/name")))
}

fn confirm() -> Result<()> {
    let mut answer = String::new();
    let asked =
        write!(io::stderr(), "Restore? [y/N] ").and_then(|()| io::stdin().read_line(&mut answer));
    match asked.is_ok() && ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
        true => Ok(()),
        false => fail("not confirmed, so nothing was changed; in a script, pass --yes"),
    }
}

/// `pods` are those for which the current phase waits.
fn restoring(cluster: Value, pods: &[Value], request: &str) -> Result<Poll<Value>> {
    let phase = phase(&cluster, request);
    let message = cluster.text("/status/restore/message");
    let state = format!("{phase}: {message}");
    let obstacle = pods.iter().find_map(cluster::obstacle);
    Ok(match (phase, obstacle) {
        ("Complete", _) => Poll::Done(cluster),
        ("Failed" | "Ignored", _) => return fail(message),
        ("", _) if cluster.annotation(RESTORE) != Some(request) => {
            return fail(format!("the annotation {RESTORE} was changed or removed meanwhile"));
        }
        ("", _) => cluster::silent_operator(),
        ("Pending", _) => Poll::Blocked(state, OPERATOR),
        (_, Some((text, patience))) => Poll::Blocked(format!("{state} ({text})"), patience),
        // A quota or a policy refuses the pod of the Job.
        ("Restoring", None) if pods.is_empty() => Poll::Blocked(state, LONG),
        (_, None) => Poll::Working(state),
    })
}

/// Cancels a blocked request, which would otherwise start by surprise once its obstacle is gone.
fn give_up(kubectl: &Kubectl, cluster: &Value, request: &str, cause: &Error) -> Error {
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
         To go back instead, delete the restored PVC of {name}-0, and then that pod. Then run: {}",
        kubectl.shown(&format!("quorate restore {name} --former-cluster {}", quote(former)))
    ))
}

/// Returns whether the request has ended without a change of the cluster.
fn cancel(kubectl: &Kubectl, cluster: &Value, request: &str) -> Result<bool> {
    if !withdraw(kubectl, cluster, request, &["", "Pending", "Restoring", "Failed", "Ignored"])? {
        return Ok(false);
    }
    // The operator may have passed the point of no return just before the withdrawal.
    wait::until(kubectl, || {
        let now = cluster::refresh(kubectl, cluster)?;
        Ok(match phase(&now, request) {
            "Pending" | "Restoring" => Poll::Blocked("withdrawing the request".to_owned(), BRIEF),
            "Stopping" | "Starting" => Poll::Done(false),
            _ => Poll::Done(now.at("/status/clusterID") == cluster.at("/status/clusterID")),
        })
    })
}

/// Removes the request while it is in one of these phases. Returns whether it did.
fn withdraw(kubectl: &Kubectl, cluster: &Value, request: &str, phases: &[&str]) -> Result<bool> {
    for _ in 0..WITHDRAWALS_MAX {
        let cluster = cluster::refresh(kubectl, cluster)?;
        if cluster.annotation(RESTORE) != Some(request)
            || !phases.contains(&phase(&cluster, request))
        {
            break;
        }
        // With this version, the patch never removes the request of another user.
        let version = cluster.text("/metadata/resourceVersion");
        let patch =
            json!({"metadata": {"resourceVersion": version, "annotations": {RESTORE: null}}});
        match kubectl.patch_cluster(&cluster, patch) {
            Err(Error::Kubectl(error)) if error.contains("(Conflict)") => {}
            result => return result.map(|_| true),
        }
    }
    Ok(false)
}

fn way_back(kubectl: &Kubectl, cluster: &Value, former: &str) -> String {
    let (name, id) = (cluster.name(), cluster.text("/status/clusterID"));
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
    use super::*;

    const REQUEST: &str = r#"{"attempt":"1","backupRef":{"name":"b"},"replaces":"old"}"#;

    fn cluster(seen: &str, phase: &str) -> Value {
        let restore = json!({"request": seen, "phase": phase, "message": "why"});
        json!({"metadata": {"annotations": {RESTORE: REQUEST}}, "status": {"restore": restore}})
    }

    #[test]
    fn repeated_command_follows_the_same_request() {
        let (same, other) =
            (json!({"backupRef": {"name": "b"}}), json!({"backupRef": {"name": "c"}}));
        for phase in ["Pending", "Restoring", "Stopping", "Starting", "Complete"] {
            assert_eq!(unreported(&cluster(REQUEST, phase), &same), Some(REQUEST));
            assert_eq!(unreported(&cluster(REQUEST, phase), &other), None);
        }
        assert_eq!(unreported(&cluster("earlier", "Failed"), &same), Some(REQUEST));
        assert_eq!(unreported(&cluster(REQUEST, "Failed"), &same), None);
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
    fn time_needs_its_zone() {
        assert!(parse_time("2026-03-01T14:29:59").is_err());
        assert_eq!(
            parse_time("2026-03-01T15:29:59+01:00").unwrap().to_string(),
            "2026-03-01T14:29:59Z"
        );
    }
}

//! `status`: one screen about a cluster. It reads only `quorate.io` objects, pods and PVCs, so the role `view` suffices.
//!
//! The status stays as it is while the operator is down. So the command checks the status against the pods.

use std::cmp::Reverse;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::jiff::Timestamp;
use quorate_proto::columns::align;
use serde::Serialize;

use super::cluster;
use super::error::{Result, fail};
use super::flags::Named;
use super::kinds::{Kind as _, OfCluster, WithConditions as _, WithStatus as _};
use super::kubectl::Kubectl;
use super::screen::{Row, dated, row, section};
use super::text::{progress, say, size};
use crate::api::keys::{FORMER_CLUSTER, STAGED};
use crate::api::v1alpha1::{
    ArchiveStatus, BootstrapPhase, QuorateBackup, QuorateBackupSchedule, QuorateCluster,
    QuorateQuota, QuorateUser, RECOVERABLE,
};
use crate::cluster::backend_quota::delivery::flag_bytes;
use crate::values;

/// More users or quotas than this would fill the screen.
const NAMES_MAX: usize = 8;

#[derive(clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: Named,
    /// The format. JSON and YAML have the cluster with its users, backups, schedules and quotas.
    #[arg(short, long, default_value = "table", value_parser = ["table", "json", "yaml"])]
    output: String,
}

/// The result of the command. A list is null if the caller may not read it.
#[derive(Serialize)]
struct Status {
    /// The status is corrected by the pods.
    cluster: QuorateCluster,
    users: Option<Vec<QuorateUser>>,
    backups: Option<Vec<QuorateBackup>>,
    schedules: Option<Vec<QuorateBackupSchedule>>,
    quotas: Option<Vec<QuorateQuota>>,
    warnings: Vec<String>,
}

pub(crate) fn run(kubectl: &Kubectl, options: &Options) -> Result<()> {
    let name = &options.cluster.name;
    let mut cluster = kubectl.get(name)?;
    let mut warnings = Vec::new();
    // The pods are read last, so that they are not older than the status.
    let pods = cluster::pods(kubectl, name);
    match &pods {
        Ok(pods) => warnings.extend(correct(&mut cluster, pods)),
        Err(error) => {
            let warning = format!("the status is not checked against the pods: {error}");
            progress(&format!("warning: {warning}"));
            warnings.push(warning);
        }
    }
    if options.output == "table" {
        say(&screen(kubectl, &cluster, &pods.unwrap_or_default(), Timestamp::now()));
        return Ok(());
    }

    let status = serde_json::json!(Status {
        cluster,
        users: readable(kubectl, name, &mut warnings),
        backups: readable(kubectl, name, &mut warnings),
        schedules: readable(kubectl, name, &mut warnings),
        quotas: readable(kubectl, name, &mut warnings),
        warnings,
    });
    let text = match options.output.as_str() {
        "yaml" => serde_saphyr::to_string(&status)
            .or_else(|error| fail(format!("cannot write YAML: {error}")))?,
        _ => format!("{status:#}"),
    };
    say(text.trim_end());
    Ok(())
}

fn readable<K: OfCluster>(
    kubectl: &Kubectl,
    cluster: &str,
    warnings: &mut Vec<String>,
) -> Option<Vec<K>> {
    let warn = |error| warnings.push(format!("cannot list {}: {error}", K::RESOURCE));
    kubectl.list_of(cluster).map_err(warn).ok()
}

fn screen(kubectl: &Kubectl, cluster: &QuorateCluster, pods: &[Pod], now: Timestamp) -> String {
    let name = cluster.name();
    // Without the right to list PVCs, their size is unknown.
    let in_use = format!("{},!{FORMER_CLUSTER},!{STAGED}", cluster::selector(name));
    let claims: Vec<PersistentVolumeClaim> = kubectl.list(&in_use).unwrap_or_default();
    let mut health = overview(cluster, pods, &claims);
    if cluster.spec.hibernated {
        let command = cluster::resuming(kubectl, name, "hibernated");
        health.insert(2, row("To wake it", format!("run `{command}`")));
    }

    let mut access = security(cluster, now);
    access.extend(rows_of(kubectl, name, "Users", users));
    access.extend(rows_of(kubectl, name, "Quota", quotas));

    let mut backups = rows_of(kubectl, name, "Last backup", |all| last_backup(all, now));
    backups.extend(rows_of(kubectl, name, "Schedule", |all| schedules(all, now)));
    backups.extend(total_loss(cluster, now));

    let mut parts =
        vec![section("Health", &health), section("Access", &access), section("Backups", &backups)];
    if !cluster.is("Hibernated") {
        parts.push(members(cluster));
    }
    parts.join("\n\n")
}

/// Replaces the claims of the status that the pods refute by a warning, and returns that warning.
fn correct(cluster: &mut QuorateCluster, pods: &[Pod]) -> Option<String> {
    let status = cluster.status.as_mut()?;
    let mut refuted = Vec::new();
    let mut refuted_voters = 0;
    for member in status.members.iter_mut().filter(|member| member.healthy) {
        let state = match pods.iter().find(|pod| pod.name() == member.name) {
            None => "is missing",
            // The pod of a learner is never ready.
            Some(pod) if cluster::is_serving(pod) || member.role == "Learner" => continue,
            Some(_) => "is not ready",
        };
        refuted.push(format!("pod {} {state}", member.name));
        refuted_voters += i32::from(member.role != "Learner");
        member.healthy = false;
        "Unknown".clone_into(&mut member.role);
        status.leader.take_if(|leader| *leader == member.name);
    }
    if refuted.is_empty() {
        return None;
    }
    let warning = format!(
        "the status is outdated: {}; if it stays so, check that the operator runs",
        refuted.join(", ")
    );
    status.phase = None;
    status.ready_members = status.ready_members.saturating_sub(refuted_voters).max(0);
    let is_refuted = |type_: &str| ["Ready", "Available"].contains(&type_);
    for condition in status.conditions.iter_mut().filter(|it| is_refuted(&it.type_)) {
        "Unknown".clone_into(&mut condition.status);
        "StatusOutdated".clone_into(&mut condition.reason);
        condition.message = format!("warning: {warning}");
    }
    Some(warning)
}

/// Describes the objects of one kind that belong to the cluster, or says why they cannot be listed.
fn rows_of<K: OfCluster>(
    kubectl: &Kubectl,
    cluster: &str,
    title: &str,
    describe: impl Fn(&[K]) -> Vec<Row>,
) -> Vec<Row> {
    match kubectl.list_of(cluster) {
        Ok(objects) => describe(&objects),
        Err(error) => vec![row(title, format!("unknown: {error}"))],
    }
}

fn or<'a>(text: &'a str, default: &'a str) -> &'a str {
    if text.is_empty() { default } else { text }
}

fn cell(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}

fn overview(cluster: &QuorateCluster, pods: &[Pod], claims: &[PersistentVolumeClaim]) -> Vec<Row> {
    let status = cluster.status();
    let name = format!("{}/{}", cluster.namespace(), cluster.name());
    // `Hibernated` replaces `Ready`.
    let message = or(cluster.message("Ready"), cluster.message("Hibernated"));
    let message = or(
        message,
        "the operator has not reported yet; check that it runs and watches this namespace",
    );
    let mut state = format!("{}: {message}", status.phase.as_deref().unwrap_or("Unknown"));
    if !cluster::is_observed(cluster) {
        state += " (the operator has not seen the newest spec)";
    }
    if let Some(slow_disk) = cluster.condition("SlowDisk") {
        state += &format!("; {}", slow_disk.message);
    }
    vec![
        row("Cluster", format!("{name}, ID {}", or(cluster::id(cluster), "unknown"))),
        row("Status", state),
        row("Leader", status.leader.as_deref().unwrap_or("none")),
        row("Space", space(cluster, pods, claims)),
    ]
}

fn security(cluster: &QuorateCluster, now: Timestamp) -> Vec<Row> {
    let security = &cluster.status().security;
    let mut certificates = match &security.not_after {
        None => "none".to_owned(),
        Some(time) => format!("the first expires at {}", dated(time.0, now)),
    };
    if let Some(rotation) = &security.rotation {
        certificates += &format!("; CA rotation: {rotation}");
    }
    let auth = if security.auth.as_ref().is_some_and(|it| it.enabled) { "on" } else { "off" };
    let tls = security.endpoint.as_deref().unwrap_or("off");
    let clients = match cluster::id(cluster) {
        "" => "unknown until the cluster runs".to_owned(),
        _ => format!("{tls}; auth is {auth}"),
    };
    vec![row("Client TLS", clients), row("Certificates", certificates)]
}

/// Takes the quota from the members' reports and the capacity from the PVCs, because a change of the spec may never reach
/// either. An operator before 0.9 reports no quota, and gives it to the pods as a flag.
fn space(cluster: &QuorateCluster, pods: &[Pod], claims: &[PersistentVolumeClaim]) -> String {
    let sizes = cluster.status().members.iter().filter_map(|member| member.db_size);
    let flags = pods.iter().filter_map(|pod| flag_bytes(pod.spec.as_ref()?));
    let reported = cluster.status().quota_bytes.as_ref().and_then(values::bytes);
    let mut text = format!(
        "{} of a quota of {}, on volumes of {}",
        sizes.max().map_or("an unknown part".to_owned(), size),
        reported.map_or_else(|| size_range(flags), values::quantity),
        size_range(claims.iter().filter_map(capacity_bytes)),
    );
    if let Some(small_storage) = cluster.condition("SmallStorage") {
        text += &format!("; {}", small_storage.message);
    }
    text
}

fn capacity_bytes(claim: &PersistentVolumeClaim) -> Option<u64> {
    values::bytes(claim.status.as_ref()?.capacity.as_ref()?.get("storage")?)
}

/// Returns a text like `1Gi` or `1Gi to 10Gi`.
fn size_range(sizes_bytes: impl Iterator<Item = u64> + Clone) -> String {
    match sizes_bytes.clone().min().zip(sizes_bytes.max()) {
        None => "unknown size".to_owned(),
        Some((min, max)) if min == max => values::quantity(min),
        Some((min, max)) => format!("{} to {}", values::quantity(min), values::quantity(max)),
    }
}

/// Describes the data with which `bootstrap.fromNewest` began, and the data that it would bring back now.
fn total_loss(cluster: &QuorateCluster, now: Timestamp) -> Vec<Row> {
    let status = cluster.status_or_default();
    let start = status.bootstrap.as_ref().filter(|it| it.phase == BootstrapPhase::Complete);
    let mut rows = Vec::from_iter(start.map(|start| row("Bootstrap", &start.message)));
    if let Some(condition) = status.conditions.iter().find(|it| it.type_ == RECOVERABLE) {
        let prefix = match condition.status.as_str() {
            "True" => "",
            "False" => "warning: ",
            _ => "unknown: ",
        };
        let checked = status.forecast.as_ref().and_then(|it| it.checked.as_ref());
        let checked = checked.map(|time| format!("; checked at {}", dated(time.0, now)));
        let checked = checked.unwrap_or_default();
        rows.push(row("After a loss", format!("{prefix}{}{checked}", condition.message)));
    }
    rows
}

fn members(cluster: &QuorateCluster) -> String {
    let titles = ["MEMBER", "ID", "ROLE", "HEALTHY", "VERSION", "LAG", "SIZE", "NODE"];
    let mut rows = vec![titles.map(str::to_owned)];
    for member in &cluster.status().members {
        rows.push([
            member.name.clone(),
            member.id.clone(),
            member.role.clone(),
            member.healthy.to_string(),
            cell(member.version.as_ref()),
            cell(member.lag),
            cell(member.db_size.map(size)),
            cell(member.node.as_ref()),
        ]);
    }
    align(&rows)
}

fn users(users: &[QuorateUser]) -> Vec<Row> {
    let mut users: Vec<&QuorateUser> = users.iter().collect();
    users.sort_by_key(|user| (user.is("Ready"), user.is("Enforced")));
    let describe = |user: &&QuorateUser| match (user.is("Ready"), user.is("Enforced")) {
        (false, _) => format!("{} (not ready)", user.name()),
        (true, false) => format!("{} (not enforced)", user.name()),
        (true, true) => user.name().to_owned(),
    };
    let mut names: Vec<String> = users.iter().take(NAMES_MAX).map(describe).collect();
    if users.len() > NAMES_MAX {
        names.push(format!("and {} more", users.len() - NAMES_MAX));
    }
    vec![row("Users", or(&names.join(", "), "no QuorateUser"))]
}

/// Lists the quotas that need attention first: those that are not enforced, then the fullest.
fn quotas(quotas: &[QuorateQuota]) -> Vec<Row> {
    let percent =
        |quota: &QuorateQuota| quota.status().used.as_ref()?.trim_end_matches('%').parse().ok();
    let mut quotas: Vec<&QuorateQuota> = quotas.iter().collect();
    quotas.sort_by_key(|quota| (is_enforced(quota), Reverse::<Option<u64>>(percent(quota))));
    let listed = quotas.iter().take(NAMES_MAX);
    let mut rows: Vec<Row> = listed.map(|quota| row("Quota", describe_quota(quota))).collect();
    if quotas.len() > NAMES_MAX {
        rows.push(row("Quota", format!("and {} more", quotas.len() - NAMES_MAX)));
    }
    rows
}

fn is_enforced(quota: &QuorateQuota) -> bool {
    quota.status().observed_generation == quota.metadata.generation && quota.is("Enforced")
}

fn describe_quota(quota: &QuorateQuota) -> String {
    let status = quota.status();
    let mut text = format!("{} on {}", quota.name(), serde_json::json!(quota.spec.prefix));
    if let Some(keys) = status.keys {
        let noun = if keys == 1 { "key" } else { "keys" };
        text += &format!(": {keys} {noun}, {}", size(status.bytes.unwrap_or_default()));
    }
    text.extend(status.used.as_ref().map(|used| format!(", {used} used")));
    if !is_enforced(quota) {
        let why = if quota.is("Enforced") { "" } else { quota.message("Enforced") };
        text += &format!("; not enforced: {}", or(why, "the operator has not reported yet"));
    } else if quota.spec.warn_only {
        text += "; only warns";
    }
    text
}

/// Describes the newest complete backup, and a failure after it.
fn last_backup(backups: &[QuorateBackup], now: Timestamp) -> Vec<Row> {
    let newest = |end: &str| {
        let timed = backups.iter().filter_map(|it| Some((it.since(end)?.0, it)));
        timed.max_by_key(|(time, _)| *time)
    };
    let complete = newest("Complete");
    let text = complete.map_or("none".to_owned(), |(time, backup)| {
        let revision = backup.status().revision.unwrap_or_default();
        let size = backup.status().size.as_deref().unwrap_or_default();
        format!("{} at {}, revision {revision}, {size}", backup.name(), dated(time, now))
    });
    let mut rows = vec![row("Last backup", text)];
    if let Some((time, failed)) = newest("Failed")
        && complete.is_none_or(|(success, _)| success < time)
    {
        let why = failed.status().message.as_deref().unwrap_or_default();
        rows.push(row(
            "Failed backup",
            format!("{} at {}: {why}", failed.name(), dated(time, now)),
        ));
    }
    rows
}

fn schedules(schedules: &[QuorateBackupSchedule], now: Timestamp) -> Vec<Row> {
    let (mut rows, mut windows) = (Vec::new(), Vec::new());
    for schedule in schedules {
        let (name, status) = (schedule.name(), schedule.status());
        let archive = status.continuous.clone().unwrap_or_default();
        let mut text = format!("{name} at \"{}\"", schedule.spec.schedule);
        let suspended = schedule.spec.suspend.then_some("suspended");
        // `status.message` may be shortened.
        let full = Some(schedule.message("Degraded")).filter(|text| !text.is_empty());
        let problem = full.or(status.message.as_deref()).or(archive.problem.as_deref());
        text.extend(suspended.into_iter().chain(problem).map(|remark| format!("; {remark}")));
        rows.push(row("Schedule", text));
        windows.extend(window(name, &archive, now));
    }
    if rows.is_empty() {
        rows.push(row("Schedule", "none"));
    }
    if windows.is_empty() {
        let text = "no point-in-time restore, because no schedule reports a continuous archive";
        windows.push(row("Restorable", text));
    }
    [rows, windows].concat()
}

/// Describes the times that the archive of a schedule can restore.
fn window(schedule: &str, archive: &ArchiveStatus, now: Timestamp) -> Vec<Row> {
    let (Some(from), Some(to)) = (&archive.from, &archive.to) else { return Vec::new() };
    let period = format!("{} to {} by {schedule}", from.0, dated(to.0, now));
    let mut rows = vec![row("Restorable", period)];
    if let Some(gaps @ 1..) = archive.gaps {
        let noun = if gaps == 1 { "period" } else { "periods" };
        let mut text =
            format!("{gaps} {noun} that a restore cannot choose; all other times are complete");
        text.extend(archive.last_gap.as_ref().map(|gap| format!("; the newest is {gap}")));
        rows.push(row("Gaps", text));
    }
    rows
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::plugin::kinds::tests::object;

    fn now() -> Timestamp {
        "2026-01-04T00:00:00Z".parse().unwrap()
    }

    #[test]
    fn schedule_shows_its_whole_problem_and_explains_gaps() {
        let degraded = json!({"type": "Degraded", "status": "True", "message": "the whole text"});
        let schedule = |gaps: i32| {
            let (from, to) = ("2026-01-01T00:00:00Z", "2026-01-03T23:59:30Z");
            let archive =
                json!({"archive": "a", "location": "a", "from": from, "to": to, "gaps": gaps});
            let status =
                json!({"message": "the...", "conditions": [degraded], "continuous": archive});
            let schedule = object(json!({"metadata": {"name": "nightly"}, "status": status}));
            schedules(&[schedule], now())
        };
        let period = "2026-01-01T00:00:00Z to 2026-01-03T23:59:30Z (30 s ago) by nightly";
        let problem = row("Schedule", r#"nightly at "@daily"; the whole text"#);
        assert_eq!(schedule(0), [problem, row("Restorable", period)]);
        assert!(schedule(2)[2][1].starts_with("2 periods that a restore cannot choose"));
        assert!(schedules(&[], now())[1][1].starts_with("no point-in-time restore"));
    }

    #[test]
    fn cluster_without_status_claims_nothing() {
        let cluster = object(json!({"metadata": {"generation": 1}}));
        let screen = align(&[overview(&cluster, &[], &[]), security(&cluster, now())].concat());
        assert!(screen.contains("Unknown: the operator has not reported yet"), "{screen}");
        assert!(screen.contains("an unknown part of a quota"), "{screen}");
        assert!(!screen.contains("auth is off"), "{screen}");
    }

    #[test]
    fn space_is_observed_and_ignores_the_spec() {
        let spec = json!({"storage": {"size": "10Gi"}, "config": {"quotaBytes": "4Gi"}});
        let cluster: QuorateCluster = object(json!({"spec": spec}));
        let container = json!({"name": "quorate", "args": ["--quota-backend-bytes=2147483648"]});
        let pods: [Pod; 1] = [object(json!({"spec": {"containers": [container]}}))];
        let claims: [PersistentVolumeClaim; 2] = ["1Gi", "10Gi"].map(|capacity| {
            let spec = json!({"resources": {"requests": {"storage": "10Gi"}}});
            object(json!({"spec": spec, "status": {"capacity": {"storage": capacity}}}))
        });
        for (count, volumes) in [(0, "unknown size"), (1, "1Gi"), (2, "1Gi to 10Gi")] {
            let expected = format!("an unknown part of a quota of 2Gi, on volumes of {volumes}");
            assert_eq!(space(&cluster, &pods, &claims[..count]), expected);
        }

        // The flag is outdated once the members have read another quota from their file.
        let grown: QuorateCluster = object(json!({"spec": spec, "status": {"quotaBytes": "3Gi"}}));
        assert!(space(&grown, &pods, &claims).contains("a quota of 3Gi,"));
    }

    #[test]
    fn hibernated_cluster_shows_its_condition() {
        let asleep =
            json!({"type": "Hibernated", "status": "True", "message": "all members are stopped"});
        let cluster = object(json!({"status": {"phase": "Hibernated", "conditions": [asleep]}}));
        assert_eq!(
            overview(&cluster, &[], &[])[1],
            row("Status", "Hibernated: all members are stopped")
        );
    }

    #[test]
    fn pods_refute_an_outdated_status() {
        let pod = |name: &str, ready: &str| -> Pod {
            let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
            object(json!({"metadata": {"name": name}, "status": status}))
        };
        let screen = |pods: &[Pod]| {
            let member =
                |name| json!({"name": name, "id": "1", "role": "Follower", "healthy": true});
            let ready =
                json!({"type": "Ready", "status": "True", "message": "all 3 members serve"});
            let listed = ["a", "b", "c"].map(member);
            let status =
                json!({"phase": "Ready", "leader": "b", "members": listed, "conditions": [ready]});
            let mut cluster = object(json!({"status": status}));
            correct(&mut cluster, pods);
            align(&overview(&cluster, pods, &[])) + &members(&cluster)
        };
        let healthy = screen(&["a", "b", "c"].map(|name| pod(name, "True")));
        assert!(healthy.contains("Ready: all 3 members serve\n"), "{healthy}");
        let broken = screen(&[pod("a", "True"), pod("c", "False")]);
        let warning =
            "Unknown: warning: the status is outdated: pod b is missing, pod c is not ready;";
        assert!(broken.contains(warning) && !broken.contains("members serve"), "{broken}");
        assert_eq!(broken.matches("true").count(), 1, "{broken}");
    }

    #[test]
    fn unenforced_and_full_quotas_come_first() {
        let quota = |name: &str, used: &str, generation: i64| {
            let conditions = json!([{"type": "Enforced", "status": "True"}]);
            object(json!({
                "metadata": {"name": name, "generation": generation},
                "spec": {"prefix": "a/"},
                "status": {"observedGeneration": 1, "keys": 2, "bytes": 90, "used": used, "conditions": conditions},
            }))
        };
        let rows =
            quotas(&[quota("low", "9%", 1), quota("full", "100%", 1), quota("new", "1%", 2)]);
        let expected = [
            r#"new on "a/": 2 keys, 90 B, 1% used; not enforced: the operator has not reported yet"#,
            r#"full on "a/": 2 keys, 90 B, 100% used"#,
            r#"low on "a/": 2 keys, 90 B, 9% used"#,
        ];
        assert_eq!(rows, expected.map(|text| row("Quota", text)));
    }

    #[test]
    fn failure_shows_until_a_backup_succeeds() {
        let backup = |end: &str, day: &str| {
            let time = format!("2026-01-0{day}T00:00:00Z");
            let conditions = json!([{"type": end, "status": "True", "lastTransitionTime": time}]);
            let status = json!({"conditions": conditions, "message": "full"});
            object(json!({"metadata": {"name": day}, "status": status}))
        };
        let backups = [backup("Complete", "1"), backup("Failed", "2"), backup("Complete", "3")];
        let failure = row("Failed backup", "2 at 2026-01-02T00:00:00Z (2 days ago): full");
        assert_eq!(last_backup(&backups[..2], now())[1], failure);
        let success = row("Last backup", "3 at 2026-01-03T00:00:00Z (24 h ago), revision 0, ");
        assert_eq!(last_backup(&backups, now()), [success]);
    }
}

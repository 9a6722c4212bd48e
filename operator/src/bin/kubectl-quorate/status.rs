//! `status`: one screen about a cluster. It reads only `quorate.io` objects, so the role `view` suffices.

use std::cmp::Reverse;

use serde_json::Value;

use crate::Result;
use crate::kubectl::{BACKUPS, CLUSTERS, Kubectl, QUOTAS, SCHEDULES, USERS};
use crate::text::{ValueExt as _, say, size, table};

/// More users or quotas than this would fill the screen.
const NAMES_MAX: usize = 8;

type Row = [String; 2];

pub(crate) fn run(kubectl: &Kubectl, name: &str) -> Result<()> {
    let cluster = kubectl.get(CLUSTERS, name)?;
    let mut rows = overview(&cluster);
    let mut add =
        |title, kind, describe: fn(&[Value]) -> Vec<Row>| match kubectl.list_of(kind, name) {
            Ok(objects) => rows.extend(describe(&objects)),
            Err(error) => rows.push(row(title, format!("unknown: {error}"))),
        };
    add("Users", USERS, users);
    add("Last backup", BACKUPS, last_backup);
    add("Schedule", SCHEDULES, schedules);
    add("Quota", QUOTAS, quotas);
    say(&format!("{}\n\n{}", table(&rows), members(&cluster)));
    Ok(())
}

fn row(title: &str, text: impl Into<String>) -> Row {
    [format!("{title}:"), text.into()]
}

fn or<'a>(text: &'a str, default: &'a str) -> &'a str {
    if text.is_empty() { default } else { text }
}

/// Prints a quantity, which may be a string or a number.
fn plain(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

fn overview(cluster: &Value) -> Vec<Row> {
    let status = &cluster["status"];
    let name = format!("{}/{}", cluster.text("/metadata/namespace"), cluster.name());
    let message =
        or(cluster.condition("Ready").text("/message"), "the operator has not reported yet");
    let mut state = format!("{}: {message}", or(status.text("/phase"), "Unknown"));
    if status.number("/observedGeneration") != cluster.number("/metadata/generation") {
        state += " (the operator has not seen the newest spec)";
    }
    if let Some(slow_disk) = cluster.condition("SlowDisk")["message"].as_str() {
        state += &format!("; {slow_disk}");
    }
    let sizes = status.items("/members").iter().filter_map(|member| member["dbSize"].as_i64());
    let space = format!(
        "{} of a quota of {}, on volumes of {}",
        sizes.max().map_or("an unknown part".to_owned(), size),
        plain(cluster.at("/spec/config/quotaBytes")),
        plain(cluster.at("/spec/storage/size")),
    );
    let security = &status["security"];
    let mut certificates = match security.text("/notAfter") {
        "" => "none".to_owned(),
        time => format!("the first expires at {time}"),
    };
    if let Some(rotation) = security["rotation"].as_str() {
        certificates += &format!("; CA rotation: {rotation}");
    }
    let auth = if security.is_set("/auth/enabled") { "on" } else { "off" };
    let tls = or(security.text("/endpoint"), "off");
    vec![
        row("Cluster", format!("{name}, ID {}", or(status.text("/clusterID"), "unknown"))),
        row("Status", state),
        row("Leader", or(status.text("/leader"), "none")),
        row("Space", space),
        row("Client TLS", format!("{tls}; auth is {auth}")),
        row("Certificates", certificates),
    ]
}

fn members(cluster: &Value) -> String {
    let titles = ["MEMBER", "ID", "ROLE", "HEALTHY", "VERSION", "LAG", "SIZE", "NODE"];
    let mut rows = vec![titles.map(str::to_owned)];
    for member in cluster.items("/status/members") {
        let fields = ["name", "id", "role", "healthy", "version", "lag", "dbSize", "node"];
        rows.push(fields.map(|field| match member[field].as_i64() {
            Some(bytes) if field == "dbSize" => size(bytes),
            _ => plain(&member[field]),
        }));
    }
    table(&rows)
}

fn users(users: &[Value]) -> Vec<Row> {
    let mut users: Vec<&Value> = users.iter().collect();
    users.sort_by_key(|user| (user.is("Ready"), user.is("Enforced")));
    let describe = |user: &&Value| match (user.is("Ready"), user.is("Enforced")) {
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
fn quotas(quotas: &[Value]) -> Vec<Row> {
    let percent = |quota: &Value| quota.text("/status/used").trim_end_matches('%').parse().ok();
    let mut quotas: Vec<&Value> = quotas.iter().collect();
    quotas.sort_by_key(|quota| (is_enforced(quota), Reverse::<Option<u64>>(percent(quota))));
    let listed = quotas.iter().take(NAMES_MAX);
    let mut rows: Vec<Row> = listed.map(|quota| row("Quota", describe_quota(quota))).collect();
    if quotas.len() > NAMES_MAX {
        rows.push(row("Quota", format!("and {} more", quotas.len() - NAMES_MAX)));
    }
    rows
}

fn is_enforced(quota: &Value) -> bool {
    let is_reported = quota.at("/status/observedGeneration") == quota.at("/metadata/generation");
    is_reported && quota.is("Enforced")
}

fn describe_quota(quota: &Value) -> String {
    let status = &quota["status"];
    let mut text = format!("{} on {}", quota.name(), quota.at("/spec/prefix"));
    if let Some(keys) = status["keys"].as_i64() {
        let noun = if keys == 1 { "key" } else { "keys" };
        text += &format!(": {keys} {noun}, {}", size(status.number("/bytes")));
    }
    text.extend(status["used"].as_str().map(|used| format!(", {used} used")));
    let enforced = quota.condition("Enforced");
    if !is_enforced(quota) {
        let why = enforced["message"].as_str().filter(|_| !quota.is("Enforced"));
        text += &format!("; not enforced: {}", why.unwrap_or("the operator has not reported yet"));
    } else if quota.is_set("/spec/warnOnly") {
        text += "; only warns";
    }
    text
}

/// Describes the newest complete backup, and a failure after it.
fn last_backup(backups: &[Value]) -> Vec<Row> {
    let newest = |end: &str| {
        let ended = backups.iter().filter(|backup| backup.is(end));
        let timed = ended.map(|it| (it.condition(end).text("/lastTransitionTime"), it));
        timed.max_by_key(|(time, _)| *time)
    };
    let complete = newest("Complete");
    let text = complete.map_or("none".to_owned(), |(time, backup)| {
        let (revision, size) = (backup.number("/status/revision"), backup.text("/status/size"));
        format!("{} at {time}, revision {revision}, {size}", backup.name())
    });
    let mut rows = vec![row("Last backup", text)];
    if let Some((time, failed)) = newest("Failed")
        && complete.is_none_or(|(success, _)| success < time)
    {
        let why = failed.text("/status/message");
        rows.push(row("Failed backup", format!("{} at {time}: {why}", failed.name())));
    }
    rows
}

fn schedules(schedules: &[Value]) -> Vec<Row> {
    let (mut rows, mut windows) = (Vec::new(), Vec::new());
    for schedule in schedules {
        let (name, archive) = (schedule.name(), schedule.at("/status/continuous"));
        let mut text = format!("{name} at \"{}\"", schedule.text("/spec/schedule"));
        let suspended = schedule.is_set("/spec/suspend").then_some("suspended");
        let problem = schedule.at("/status/message").as_str().or(archive["problem"].as_str());
        text.extend(suspended.into_iter().chain(problem).map(|remark| format!("; {remark}")));
        rows.push(row("Schedule", text));
        if let (Some(from), Some(to)) = (archive["from"].as_str(), archive["to"].as_str()) {
            let gaps = archive.number("/gaps");
            windows.push(row("Restorable", format!("{from} to {to} by {name}; gaps: {gaps}")));
        }
    }
    if rows.is_empty() {
        rows.push(row("Schedule", "none"));
    }
    if windows.is_empty() {
        windows.push(row("Restorable", "only backups; no schedule reports a continuous archive"));
    }
    [rows, windows].concat()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn cluster_without_status_claims_nothing() {
        let screen = table(&overview(&json!({"metadata": {"name": "demo", "generation": 1}})));
        assert!(screen.contains("Unknown: the operator has not reported yet"), "{screen}");
        assert!(screen.contains("an unknown part of a quota"), "{screen}");
    }

    #[test]
    fn unenforced_and_full_quotas_come_first() {
        let quota = |name: &str, used: &str, generation: i64| {
            let conditions = json!([{"type": "Enforced", "status": "True"}]);
            json!({
                "metadata": {"name": name, "generation": generation},
                "spec": {"prefix": "a/"},
                "status": {"observedGeneration": 1, "keys": 2, "bytes": 90, "used": used, "conditions": conditions},
            })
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
        let backup = |end: &str, time: &str| {
            let conditions = json!([{"type": end, "status": "True", "lastTransitionTime": time}]);
            json!({"metadata": {"name": time}, "status": {"conditions": conditions, "message": "full"}})
        };
        let backups = [backup("Complete", "1"), backup("Failed", "2"), backup("Complete", "3")];
        assert_eq!(last_backup(&backups[..2])[1], row("Failed backup", "2 at 2: full"));
        assert_eq!(last_backup(&backups), [row("Last backup", "3 at 3, revision 0, ")]);
    }
}

//! Checks the Helm charts. Needs `helm`, so only `cargo test --workspace --test charts` runs these tests.

use std::path::Path;
use std::process::Command;

use quorate_operator::api::backup::QuorateBackupSchedule;
use quorate_operator::api::cluster::QuorateCluster;
use serde_json::{Value, json};

const OPERATOR: &str = "charts/quorate-operator";
const CLUSTER: &str = "charts/quorate";

/// Runs helm at the top of the repository. Returns its output, or its error.
fn helm(args: &[&str]) -> Result<String, String> {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let output = Command::new("helm").args(args).current_dir(top).output();
    let output = output.expect("helm is on the PATH; run `PATH=$(tests/lab/install helm):$PATH`");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    match output.status.success() {
        true => Ok(text(&output.stdout)),
        false => Err(text(&output.stderr)),
    }
}

/// Returns the objects that a chart makes with these values.
fn rendered(chart: &str, values: &Value) -> Vec<Value> {
    let mut args = vec!["template".to_owned(), "demo".to_owned(), chart.to_owned()];
    for (name, value) in values.as_object().expect("values are an object") {
        args.extend(["--set-json".to_owned(), format!("{name}={value}")]);
    }
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let text = helm(&args).expect("the values are valid");
    let documents = text.split("\n---\n").filter(|document| document.contains("kind:"));
    documents.map(|document| serde_saphyr::from_str(document).expect("helm prints YAML")).collect()
}

fn kinds(objects: &[Value]) -> Vec<&str> {
    objects.iter().filter_map(|object| object["kind"].as_str()).collect()
}

#[test]
fn charts_pass_lint() {
    for chart in [OPERATOR, CLUSTER] {
        helm(&["lint", "--strict", chart]).unwrap();
    }
}

#[test]
fn misspelled_values_are_refused() {
    for (chart, mistake) in [(OPERATOR, "monitoring.alert=true"), (CLUSTER, "replica=3")] {
        let error = helm(&["template", "demo", chart, "--set", mistake]).unwrap_err();
        assert!(error.contains("additional properties"), "{mistake}: {error}");
    }
}

#[test]
fn operator_of_one_namespace_changes_no_other() {
    let objects = rendered(OPERATOR, &json!({"watchNamespace": "shop"}));
    let of_kind = |kind: &'static str| objects.iter().filter(move |object| object["kind"] == kind);
    for binding in of_kind("ClusterRoleBinding") {
        let role = of_kind("ClusterRole")
            .find(|role| role["metadata"]["name"] == binding["roleRef"]["name"])
            .unwrap();
        for rule in role["rules"].as_array().unwrap() {
            assert_eq!(rule["verbs"], json!(["get"]), "{rule}");
        }
    }
    assert!(of_kind("RoleBinding").any(|binding| binding["metadata"]["namespace"] == "shop"));
}

#[test]
fn cluster_chart_makes_cluster_and_backup_schedule() {
    let target = json!({"s3": {"bucket": "b", "credentialsSecretRef": {"name": "s"}}});
    let backup = json!({"schedule": "0 3 * * *", "target": target});
    let alone = rendered(CLUSTER, &json!({}));
    assert_eq!(kinds(&alone), ["QuorateCluster"]);
    let both = rendered(CLUSTER, &json!({"replicas": 5, "backup": backup}));
    let [first, second] = <[Value; 2]>::try_from(both).unwrap();
    let is_cluster = first["kind"] == "QuorateCluster";
    let (cluster, schedule) = if is_cluster { (first, second) } else { (second, first) };
    assert_eq!(cluster["spec"].get("backup"), None);
    let cluster: QuorateCluster = serde_json::from_value(cluster).unwrap();
    let schedule: QuorateBackupSchedule = serde_json::from_value(schedule).unwrap();
    assert_eq!((cluster.spec.replicas, schedule.spec.cluster_ref.name.as_str()), (5, "demo"));
}

#[test]
fn monitoring_is_optional_and_names_existing_metrics() {
    let without = rendered(OPERATOR, &json!({}));
    let all = json!({"serviceMonitors": true, "alerts": true, "dashboard": true});
    let with = rendered(OPERATOR, &json!({"monitoring": all}));
    let is_new = |object: &&Value| !without.contains(object);
    let added: Vec<Value> = with.iter().filter(is_new).cloned().collect();
    let mut added_kinds = kinds(&added);
    added_kinds.sort_unstable();
    let expected = ["ConfigMap", "PrometheusRule", "Service", "ServiceMonitor", "ServiceMonitor"];
    assert_eq!(added_kinds, expected);

    let find = |kind: &str| added.iter().find(|object| object["kind"] == kind).unwrap();
    let dashboard = find("ConfigMap")["data"]["quorate.json"].as_str().unwrap();
    let dashboard: Value = serde_json::from_str(dashboard).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let rules = find("PrometheusRule")["spec"]["groups"][0]["rules"].as_array().unwrap().iter();
    let queries =
        panels.map(|panel| &panel["targets"][0]["expr"]).chain(rules.map(|rule| &rule["expr"]));
    for query in queries.map(|query| query.as_str().unwrap()) {
        let words = query.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let is_metric = |word: &&str| {
            ["etcd_", "quorate_", "grpc_", "process_"].iter().any(|prefix| word.starts_with(prefix))
        };
        let mut metrics = words.filter(is_metric).peekable();
        assert!(metrics.peek().is_some(), "{query}");
        for metric in metrics {
            let name = metric.trim_end_matches("_bucket");
            assert!(SOURCES.iter().any(|source| source.contains(&format!("\"{name}\""))), "{name}");
        }
    }
}

/// The files that define metrics.
const SOURCES: [&str; 4] = [
    include_str!("../src/metrics.rs"),
    include_str!("../../server/src/telemetry/metrics.rs"),
    include_str!("../../server/src/telemetry/grpc.rs"),
    // A library defines the metrics of the process.
    "\"process_resident_memory_bytes\"",
];

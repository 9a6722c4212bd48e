//! Checks the Helm charts and their alerts. Needs `helm` and `promtool`, so only
//! `cargo test --workspace --test charts` runs these tests.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use quorate_operator::api::v1alpha1::{QuorateBackupSchedule, QuorateCluster};
use serde_json::{Value, json};

const OPERATOR: &str = "charts/quorate-operator";
const CLUSTER: &str = "charts/quorate";

/// Runs a tool at the top of the repository. Returns its output, or its error.
fn run(tool: &str, args: &[&str], input: &str) -> Result<String, String> {
    let mut command = Command::new(tool);
    command.args(args).current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap_or_else(|error| {
        panic!("cannot run {tool}: {error}; run `PATH=$(tests/lab/install helm prometheus):$PATH`")
    });
    let mut stdin = child.stdin.take().expect("the input is piped");
    stdin.write_all(input.as_bytes()).expect("the tool reads its input");
    drop(stdin);
    let output = child.wait_with_output().expect("the tool was started");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    match output.status.success() {
        true => Ok(text(&output.stdout)),
        false => Err(text(&[output.stdout, output.stderr].concat())),
    }
}

fn helm(args: &[&str]) -> Result<String, String> {
    run("helm", args, "")
}

/// Returns the objects that `helm template` prints with this values file.
fn template(args: &[&str], values: &Value) -> Result<Vec<Value>, String> {
    let mut all = vec!["template", "--values", "-"];
    all.extend_from_slice(args);
    let text = run("helm", &all, &values.to_string())?;
    Ok(text.split("\n---\n").filter(|document| document.contains("kind:")).map(yaml).collect())
}

fn rendered(chart: &str, values: &Value) -> Vec<Value> {
    template(&["demo", chart], values).expect("the values are valid")
}

fn yaml(text: &str) -> Value {
    serde_saphyr::from_str(text).expect("the text is YAML")
}

/// Returns the items of a list. A missing list has no items.
fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn find<'a>(objects: &'a [Value], kind: &str) -> &'a Value {
    objects.iter().find(|object| object["kind"] == kind).expect("the chart makes this kind")
}

/// Returns the pod template of the operator.
fn pod(objects: &[Value]) -> &Value {
    &find(objects, "Deployment")["spec"]["template"]
}

/// Returns an environment variable of the operator.
fn variable<'a>(objects: &'a [Value], name: &str) -> &'a Value {
    let mut variables = items(&pod(objects)["spec"]["containers"][0]["env"]);
    &variables.find(|variable| variable["name"] == name).expect("the variable is set")["value"]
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
            assert!(items(&rule["verbs"]).all(|verb| verb == "get" || verb == "list"), "{rule}");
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
fn cluster_starts_from_the_schedules_target_unless_the_values_say_otherwise() {
    let store =
        json!({"target": {"s3": {"bucket": "b"}}, "encryption": {"secretRef": {"name": "k"}}});
    let mut backup = store.clone();
    backup["schedule"] = json!("0 3 * * *");
    let bootstrap = |value: Value, backup: &Value| {
        let values = json!({"bootstrap": {"fromNewest": value}, "backup": backup});
        let objects = template(&["demo", CLUSTER], &values)?;
        Ok::<_, String>(find(&objects, "QuorateCluster")["spec"]["bootstrap"].clone())
    };
    assert_eq!(bootstrap(json!(true), &backup).unwrap(), json!({"fromNewest": store}));
    assert_eq!(bootstrap(json!(false), &backup).unwrap(), json!({}));
    let other = json!({"target": {"gcs": {"bucket": "other"}}});
    assert_eq!(bootstrap(other.clone(), &backup).unwrap(), json!({"fromNewest": other}));
    assert!(bootstrap(json!(true), &json!({})).unwrap_err().contains("set backup.target"));
    assert!(bootstrap(json!({}), &backup).unwrap_err().contains("target"));
    assert_eq!(bootstrap(Value::Null, &backup).unwrap(), json!({"fromNewest": store}));

    let spec = |values| find(&rendered(CLUSTER, &values), "QuorateCluster")["spec"].clone();
    assert_eq!(spec(json!({"backup": backup}))["bootstrap"], json!({"fromNewest": store}));
    assert_eq!(spec(json!({})).get("bootstrap"), None);
}

#[test]
fn named_backup_takes_the_target_and_the_key_of_the_schedule() {
    let (target, key) = (json!({"s3": {"bucket": "b"}}), json!({"secretRef": {"name": "k"}}));
    let backup = json!({"schedule": "@daily", "target": target, "encryption": key});
    let bootstrap = |source: &Value, backup: &Value| {
        let values = json!({"bootstrap": {"fromBackup": source}, "backup": backup});
        let objects = template(&["demo", CLUSTER], &values)?;
        Ok::<_, String>(find(&objects, "QuorateCluster")["spec"]["bootstrap"].clone())
    };
    for kind in ["snapshot", "archive"] {
        let named = json!({kind: {"name": "n"}});
        let expected = json!({kind: {"name": "n", "target": target, "encryption": key}});
        assert_eq!(bootstrap(&named, &backup).unwrap(), json!({"fromBackup": expected}));
        assert!(bootstrap(&named, &json!({})).unwrap_err().contains("names no target"));
    }
    for complete in [
        json!({"snapshot": {"name": "n", "target": {"gcs": {"bucket": "other"}}}}),
        json!({"archive": {"scheduleRef": {"name": "n"}}}),
        json!({"backupRef": {"name": "n"}}),
    ] {
        assert_eq!(bootstrap(&complete, &backup).unwrap(), json!({"fromBackup": complete}));
    }
}

#[test]
fn null_removes_any_optional_value() {
    let schema = yaml(include_str!("../../charts/quorate/values.schema.json"));
    let blocks = schema["properties"].as_object().unwrap().keys().map(String::as_str);
    let optional =
        blocks.filter(|name| !["storage", "global", "enabled", "bootstrap"].contains(name));
    let nested = ["backup.continuous", "backup.encryption", "tls.mode", "storage.storageClassName"];
    for path in optional.chain(nested) {
        let values = json!({
            "tls": {"mode": "Operator"},
            "bootstrap": {"fromNewest": path != "backup"},
            "backup": {"schedule": "@daily", "continuous": {}, "target": {"s3": {"bucket": "b"}}},
        });
        let objects = template(&["demo", CLUSTER, "--set", &format!("{path}=null")], &values);
        let text = json!(objects.unwrap()).to_string();
        let field = path.rsplit('.').next().unwrap();
        assert!(!text.contains(&format!("\"{field}\":")), "{path}: {text}");
    }
    let without_backups = rendered(CLUSTER, &json!({"backup": {"continuous": null}}));
    assert_eq!(kinds(&without_backups), ["QuorateCluster"]);
}

/// Argo CD renders like this. The refusal needs a live schedule, so the scenario `chart_returns` checks that.
#[test]
fn upgrade_without_backup_renders_without_kubernetes() {
    let args = ["demo", CLUSTER, "--is-upgrade", "--api-versions=quorate.io/v1alpha1"];
    for values in [json!({}), json!({"backup": null}), json!({"backup": false})] {
        assert_eq!(kinds(&template(&args, &values).unwrap()), ["QuorateCluster"]);
    }
}

#[test]
fn false_ends_the_backups_also_below_a_parent_chart() {
    let own = json!({"backup": {"schedule": "@daily", "target": {"s3": {"bucket": "b"}}}});
    let of_parent = json!({"quorate-operator": {"enabled": false}, "quorate": own});
    for (chart, values, setting) in [
        (CLUSTER, &own, "backup=false"),
        ("operator/tests/parent-chart", &of_parent, "quorate.backup=false"),
    ] {
        assert!(kinds(&rendered(chart, values)).contains(&"QuorateBackupSchedule"));
        let objects = template(&["demo", chart, "--set", setting], values).unwrap();
        assert_eq!(objects, rendered(CLUSTER, &json!({})), "{chart}");
    }
    let error = template(&["demo", CLUSTER], &json!({"backup": true})).unwrap_err();
    assert!(error.contains("/backup"), "{error}");
}

#[test]
fn unknown_tls_mode_is_refused() {
    let error = template(&["demo", CLUSTER], &json!({"tls": {"mode": "operator"}})).unwrap_err();
    assert!(error.contains("CertManager"), "{error}");
}

#[test]
fn operator_cannot_list_secrets() {
    let objects = rendered(OPERATOR, &json!({}));
    let rules = objects.iter().flat_map(|object| items(&object["rules"]));
    let rules = rules.filter(|rule| items(&rule["resources"]).any(|name| name == "secrets"));
    let verbs: Vec<&Value> = rules.map(|rule| &rule["verbs"]).collect();
    assert_eq!(verbs, [&json!(["get", "create", "patch", "delete"])]);
}

#[test]
fn objects_have_their_namespace_even_if_numeric() {
    let monitoring = json!({"serviceMonitors": true, "alerts": true, "dashboard": true});
    let operator = json!({"monitoring": monitoring, "watchNamespace": 20261225});
    let cluster = json!({"backup": {"schedule": "@daily", "target": {}}});
    for (chart, values) in [(OPERATOR, operator), (CLUSTER, cluster)] {
        for object in template(&["123", chart, "-n", "20261225"], &values).unwrap() {
            let (kind, metadata) = (object["kind"].as_str().unwrap(), &object["metadata"]);
            if kind == "CustomResourceDefinition" {
                continue;
            }
            let namespace = (!kind.starts_with("Cluster")).then_some("20261225");
            assert_eq!(metadata["namespace"].as_str(), namespace, "{object}");
            assert!(metadata["name"].is_string(), "{object}");
            assert_eq!(metadata["labels"]["app.kubernetes.io/instance"], "123");
            for subject in items(&object["subjects"]) {
                assert!(subject["name"] == "123" && subject["namespace"] == "20261225");
            }
        }
    }
}

#[test]
fn integer_tags_keep_their_digits() {
    for flag in ["--set", "--set-json", "--set-string"] {
        let objects = |chart| template(&["demo", chart, flag, "image.tag=20261225"], &json!({}));
        assert_eq!(variable(&objects(OPERATOR).unwrap(), "MEMBER_IMAGE"), "quorate:20261225");
        assert_eq!(objects(CLUSTER).unwrap()[0]["spec"]["image"]["tag"], "20261225");
    }
}

#[test]
fn tags_that_lost_digits_are_refused() {
    for tag in [1.10, 1234e56] {
        let image = json!({"image": {"tag": tag}});
        let jobs = json!({"jobs": image});
        for (chart, values) in [(OPERATOR, &image), (CLUSTER, &image), (CLUSTER, &jobs)] {
            let error = template(&["demo", chart], values).unwrap_err();
            assert!(error.contains("image.tag") && error.contains("in quotes"), "{error}");
        }
    }
}

#[test]
fn cluster_values_get_the_types_of_the_api() {
    let spec = |number: Value, switch: Value| {
        let pod = json!({
            "labels": {"build": number, "sidecar.istio.io/inject": switch},
            "env": [{"name": "BUILD", "value": number}],
            "fixedUser": false,
            "securityContext": {"runAsUser": 1000680000},
        });
        json!({
            "replicas": 3,
            "image": {"tag": number},
            "storage": {"size": 10_000_000_000_u64},
            "config": {"autoCompaction": {"mode": "revision", "retention": number}},
            "service": {"ipFamilyPolicy": "PreferDualStack"},
            "podTemplate": pod,
            "jobs": {"image": {"tag": number}, "podTemplate": pod},
        })
    };
    let objects = rendered(CLUSTER, &spec(json!(20261225), json!(false)));
    assert_eq!(objects[0]["spec"], spec(json!("20261225"), json!("false")));
}

#[test]
fn charts_are_conditional_subcharts_of_one_parent() {
    let with = |operator: bool, cluster: bool| {
        let values = json!({
            "quorate-operator": {"enabled": operator},
            "quorate": {"enabled": cluster, "fullnameOverride": "store"},
        });
        rendered("operator/tests/parent-chart", &values)
    };
    assert!(with(false, false).is_empty());
    assert_eq!(kinds(&with(false, true)), ["QuorateCluster"]);
    let both = with(true, true);
    assert_eq!(pod(&both), pod(&rendered(OPERATOR, &json!({}))));
    let cluster = find(&both, "QuorateCluster");
    assert_eq!(cluster["metadata"]["name"], "store");
    assert_eq!(cluster["spec"], rendered(CLUSTER, &json!({}))[0]["spec"]);
}

#[test]
fn operator_pods_take_the_platform_settings() {
    let values = json!({
        "imagePullSecrets": [{"name": "a"}, {"name": "b"}],
        "podLabels": {"build": 20261225, "app.kubernetes.io/name": "other"},
        "podAnnotations": {"inject": false},
        "podSecurityContext": {"runAsUser": 1000680000},
        "containerSecurityContext": {"readOnlyRootFilesystem": false},
        "affinity": {"nodeAffinity": {}},
        "topologySpreadConstraints": [{"maxSkew": 1}],
        "env": [{"name": "BUILD", "value": 20261225}],
        "volumes": [{"name": "ca", "emptyDir": {}}],
        "volumeMounts": [{"name": "ca", "mountPath": "/ca"}],
    });
    let objects = rendered(OPERATOR, &values);
    let (metadata, spec) = (&pod(&objects)["metadata"], &pod(&objects)["spec"]);
    assert_eq!(metadata["labels"]["build"], "20261225");
    assert_eq!(metadata["labels"]["app.kubernetes.io/name"], "quorate-operator");
    assert_eq!(metadata["annotations"]["inject"], "false");
    for field in ["imagePullSecrets", "affinity", "topologySpreadConstraints", "volumes"] {
        assert_eq!(spec[field], values[field]);
    }
    assert_eq!(spec["securityContext"]["runAsUser"], 1000680000);
    let container = &spec["containers"][0];
    assert_eq!(container["volumeMounts"], values["volumeMounts"]);
    assert_eq!(container["securityContext"]["readOnlyRootFilesystem"], json!(false));
    assert_eq!(container["securityContext"]["capabilities"], json!({"drop": ["ALL"]}));
    assert_eq!(variable(&objects, "BUILD"), "20261225");
    assert_eq!(variable(&objects, "MEMBER_PULL_SECRETS"), "a,b");
}

/// Server-side apply refuses a container that has two variables of one name.
#[test]
fn env_replaces_the_charts_variable_of_the_same_name() {
    let environment = |env: Value| -> Vec<Value> {
        let objects = rendered(OPERATOR, &json!({"env": env}));
        items(&pod(&objects)["spec"]["containers"][0]["env"]).cloned().collect()
    };
    let defaults = environment(json!([]));
    assert!(defaults.iter().any(|entry| entry["name"] == "MEMBER_IMAGE"));
    for default in &defaults {
        let name = &default["name"];
        let text = json!({"name": name, "value": "own"});
        let reference = json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": "a"}}});
        for own in [json!([text]), json!([reference]), json!([reference, text])] {
            let mut expected = defaults.clone();
            expected.retain(|entry| entry != default);
            expected.extend(items(&own).last().cloned());
            assert_eq!(environment(own), expected);
        }
    }
}

#[test]
fn existing_service_account_gets_the_roles() {
    let objects = rendered(OPERATOR, &json!({"serviceAccount": {"create": false, "name": "own"}}));
    assert!(!kinds(&objects).contains(&"ServiceAccount"));
    assert_eq!(pod(&objects)["spec"]["serviceAccountName"], "own");
    let mut subjects = objects.iter().flat_map(|object| items(&object["subjects"]));
    assert!(subjects.all(|subject| subject["name"] == "own"));
}

#[test]
fn user_is_fixed_unless_switched_off() {
    // Null removes a default, as `helm upgrade --reuse-values` from an older chart does.
    for (value, is_fixed) in [(json!(true), true), (Value::Null, true), (json!(false), false)] {
        let objects = rendered(OPERATOR, &json!({"fixedUser": value}));
        let user = pod(&objects)["spec"]["securityContext"]["runAsUser"].as_u64();
        assert_eq!(user, is_fixed.then_some(65532));
        assert_eq!(variable(&objects, "MEMBER_FIXED_USER"), &json!(is_fixed.to_string()));
    }
}

#[test]
fn pasted_notes_create_a_cluster_and_wait() {
    let output = helm(&["install", "demo", OPERATOR, "-n", "ops", "--dry-run=client"]).unwrap();
    let notes = output.split_once("\nNOTES:\n").unwrap().1;
    let mut script =
        vec![r#"kubectl() { if [ "$3" = apply ]; then cat; else echo "RAN $*"; fi; }"#];
    script.extend(notes.lines().filter(|line| line.starts_with("  ")));
    let printed = run("sh", &["-ec", &script.join("\n")], "").unwrap();
    let (manifest, _) = printed.split_once("RAN -n ops wait").unwrap();
    let cluster: QuorateCluster = serde_json::from_value(yaml(manifest)).unwrap();
    assert_eq!(cluster.spec.replicas, 3);
}

#[test]
fn alerts_pass_their_cases() {
    if let Err(report) = run("promtool", &["test", "rules", "operator/tests/alerts.yaml"], "") {
        panic!("{report}");
    }
}

#[test]
fn every_alert_has_firing_and_quiet_cases() {
    let alerts = yaml(include_str!("../../charts/quorate-operator/monitoring/alerts.yaml"));
    let tests = yaml(include_str!("alerts.yaml"));
    let cases = items(&tests["tests"]).flat_map(|test| items(&test["alert_rule_test"]));
    let covered: Vec<(&Value, bool)> =
        cases.map(|case| (&case["alertname"], case["exp_alerts"][0].is_object())).collect();
    for rule in items(&alerts["groups"]).flat_map(|group| items(&group["rules"])) {
        let name = &rule["alert"];
        assert!(covered.contains(&(name, true)), "add a firing case for {name} to alerts.yaml");
        assert!(covered.contains(&(name, false)), "add a quiet case for {name} to alerts.yaml");
    }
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

    let dashboard = find(&added, "ConfigMap")["data"]["quorate.json"].as_str().unwrap();
    let dashboard: Value = serde_json::from_str(dashboard).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let rules = items(&find(&added, "PrometheusRule")["spec"]["groups"][0]["rules"]);
    let targets = panels.flat_map(|panel| items(&panel["targets"]));
    let queries = targets.chain(rules).map(|owner| &owner["expr"]);
    for query in queries.map(|query| query.as_str().unwrap()) {
        let words = query.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let is_metric = |word: &&str| {
            ["etcd_", "quorate_", "grpc_", "process_"].iter().any(|prefix| word.starts_with(prefix))
        };
        assert!(query.contains("quorate_"), "this query also matches etcd: {query}");
        for metric in words.filter(is_metric) {
            let name = metric.trim_end_matches("_bucket");
            assert!(SOURCES.iter().any(|source| source.contains(&format!("\"{name}\""))), "{name}");
        }
    }
}

fn rules(spec: &Value) -> impl Iterator<Item = &Value> {
    items(&spec["groups"]).flat_map(|group| items(&group["rules"]))
}

#[test]
fn alerts_keep_the_copies_of_overwritten_labels() {
    let alerts = yaml(include_str!("../../charts/quorate-operator/monitoring/alerts.yaml"));
    for rule in rules(&alerts) {
        let (name, query) = (&rule["alert"], rule["expr"].as_str().unwrap());
        let Some((_, rest)) = query.split_once(" by (namespace") else { continue };
        let labels = rest.split(')').next().unwrap();
        let reads_operator =
            query.contains("quorate_cluster_") || query.contains("quorate_backup_");
        let keeps_namespace = labels.contains("exported_namespace")
            && !rule["annotations"].to_string().contains("{{ $labels.namespace }}");
        assert!(keeps_namespace || !reads_operator, "{name} must use exported_namespace");
        assert!(labels.contains("quoratecluster") || labels.contains("schedule"), "{name}");
    }
}

#[test]
fn isolated_namespaces_get_their_own_monitoring() {
    let monitoring = json!({"serviceMonitors": true, "alerts": true, "namespaces": ["shop", 7]});
    let objects =
        template(&["demo", OPERATOR, "-n", "ops"], &json!({"monitoring": monitoring})).unwrap();
    let spec = |kind: &str, namespace: &str| {
        let is_it = |it: &&Value| it["kind"] == kind && it["metadata"]["namespace"] == namespace;
        let [found] = <[_; 1]>::try_from(objects.iter().filter(is_it).collect::<Vec<_>>()).unwrap();
        &found["spec"]
    };
    let names = |spec| rules(spec).map(|rule| rule["alert"].as_str().unwrap()).collect::<Vec<_>>();
    let of_operator = names(spec("PrometheusRule", "ops"));
    let of_members = names(spec("PrometheusRule", "shop"));
    for namespace in ["shop", "7"] {
        let monitor = spec("ServiceMonitor", namespace);
        assert_eq!(monitor["namespaceSelector"]["matchNames"], json!([namespace]));
        assert_eq!(monitor["endpoints"][0]["relabelings"][3]["targetLabel"], "quoratecluster");
        let text = spec("PrometheusRule", namespace).to_string();
        run("promtool", &["check", "rules", "/dev/stdin"], &text).unwrap();
        assert!(!text.contains("quorate_operator_"), "this namespace lacks the operator's metrics");
    }
    let relabeling = &spec("ServiceMonitor", "ops")["endpoints"][0]["metricRelabelings"][0];
    assert_eq!(relabeling["targetLabel"], "quoratecluster");
    // Without the metrics of members, this rule would always fire.
    assert!(!of_operator.contains(&"QuorateMemberMetricsAbsent"));
    let alerts = yaml(include_str!("../../charts/quorate-operator/monitoring/alerts.yaml"));
    for name in names(&alerts) {
        assert!(of_operator.contains(&name) || of_members.contains(&name), "{name} is missing");
    }
}

#[test]
fn job_label_of_members_names_etcd_only_on_request() {
    // Returns the relabelings of all ServiceMonitors that set the label `job`.
    let job_relabelings = |monitoring: Value| -> Vec<Value> {
        let objects = rendered(OPERATOR, &json!({"monitoring": monitoring}));
        let endpoints = objects.iter().flat_map(|object| items(&object["spec"]["endpoints"]));
        let relabelings = endpoints.flat_map(|endpoint| items(&endpoint["relabelings"]));
        relabelings.filter(|relabeling| relabeling["targetLabel"] == "job").cloned().collect()
    };
    assert!(job_relabelings(json!({"serviceMonitors": true})).is_empty());

    // Members have two ports. The operator keeps its job, or etcd's rules would take it for a member.
    let requested = job_relabelings(json!({"serviceMonitors": true, "etcdJobLabel": true}));
    assert_eq!(requested.len(), 2);
    for relabeling in requested {
        assert_eq!(relabeling["replacement"], "etcd/$1");
    }
}

/// The files that define metrics.
const SOURCES: [&str; 5] = [
    include_str!("../src/metrics.rs"),
    include_str!("../../server/member/src/telemetry/metrics.rs"),
    include_str!("../../server/member/src/telemetry/grpc.rs"),
    include_str!("../../server/member/src/telemetry/handled.rs"),
    // A library defines the metrics of the process.
    "\"process_resident_memory_bytes\"",
];

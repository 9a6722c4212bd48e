//! An OpenTelemetry collector receives a reconcile with its steps, and no address of a collector ends the operator.

use std::convert::Infallible;
use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use http::{Method, Request, Response, StatusCode};
use kube::Client;
use kube::client::Body;
use kube::runtime::events::{Recorder, Reporter};
use quorate_harness::collector;
use quorate_harness::process::tls::TlsFiles;
use quorate_operator::api::v1alpha1::Image;
use quorate_operator::context::Context;
use quorate_operator::controller::reconcile_once;
use quorate_operator::telemetry;
use quorate_transport::{KeyFiles, PortSettings};
use serde_json::{Value, json};
use tracing::instrument::WithSubscriber as _;

fn cluster() -> Value {
    json!({
        "apiVersion": "quorate.io/v1alpha1",
        "kind": "QuorateCluster",
        "metadata": {
            "name": "demo", "namespace": "default", "uid": "1", "generation": 1,
            "annotations": {"quorate.io/image": "{}"},
        },
        "spec": {"replicas": 3, "storage": {"size": "1Gi"}, "image": {"repository": "quorate", "tag": "1"}},
    })
}

/// Answers as an API server that has only the cluster, and accepts each change.
async fn answer(request: Request<Body>) -> Result<Response<Body>, Infallible> {
    let name = request.uri().path().rsplit('/').next().unwrap_or_default().to_owned();
    let (status, body) = match (request.method(), name.as_str()) {
        (&Method::GET, "demo") if request.uri().path().contains("quorateclusters") => {
            (StatusCode::OK, cluster().to_string().into_bytes())
        }
        (&Method::GET, "pods" | "persistentvolumeclaims" | "jobs" | "quoratebackupschedules") => {
            (StatusCode::OK, json!({"metadata": {}, "items": []}).to_string().into_bytes())
        }
        (&Method::GET, _) => {
            let missing = json!({"status": "Failure", "reason": "NotFound", "code": 404});
            (StatusCode::NOT_FOUND, missing.to_string().into_bytes())
        }
        _ => {
            let body = request.into_body().collect_bytes().await.expect("the client has the body");
            (StatusCode::OK, body.to_vec())
        }
    };
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    Ok(response)
}

#[tokio::test(flavor = "multi_thread")]
async fn trace_shows_reconcile_with_its_steps() {
    let collector = collector::Collector::start().unwrap();
    let traces = telemetry::traces_to(&format!("http://{}", collector.address())).unwrap();
    let client = Client::new(tower::service_fn(answer), "default");
    let reporter = Reporter { controller: "test".to_owned(), instance: None };
    let context = Context {
        events: Recorder::new(client.clone(), reporter),
        client,
        member_image: Image::default(),
        identity: "test".to_owned(),
        watch_namespace: None,
    };
    let reconciled = reconcile_once(&context, "default", "demo");
    reconciled.with_subscriber(telemetry::subscriber(Some(&traces))).await.unwrap();
    tokio::task::spawn_blocking(move || traces.shutdown()).await.unwrap().unwrap();

    let spans = collector.take();
    let root = spans.iter().find(|span| span.name == "reconcile").unwrap();
    assert!(spans.iter().all(|span| span.trace_id == root.trace_id), "{spans:#?}");
    let mut steps: Vec<_> = spans.iter().filter(|one| one.parent_span_id == root.span_id).collect();
    steps.sort_by_key(|span| span.start_time_unix_nano);
    let names: Vec<&str> = steps.iter().map(|span| span.name.as_str()).collect();
    let expected = ["read objects", "ask members", "apply objects", "write status", "take step"];
    assert_eq!(names, expected);
}

/// An operator process whose API server closes each connection. Each of its requests is a span.
struct Operator {
    process: Child,
    lines: mpsc::Receiver<String>,
    log: String,
    _kubeconfig: tempfile::NamedTempFile,
}

impl Operator {
    /// The names of the variables lack `OTEL_EXPORTER_OTLP_`.
    fn start(variables: &[(&str, &str)]) -> std::io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let kubeconfig = tempfile::NamedTempFile::new()?;
        let config = json!({
            "current-context": "a",
            "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
            "clusters": [{"name": "a", "cluster": {"server": format!("http://{}", listener.local_addr()?)}}],
            "users": [{"name": "a", "user": {}}],
        });
        std::fs::write(&kubeconfig, config.to_string())?;
        std::thread::spawn(move || listener.incoming().for_each(drop));

        let mut process = Command::new(env!("CARGO_BIN_EXE_quorate-operator"))
            .args(["run", "--member-image=quorate:1", "--http-address=127.0.0.1:0"])
            .env_clear()
            .env("KUBECONFIG", kubeconfig.path())
            .env("OTEL_BSP_SCHEDULE_DELAY", "50")
            .env("OTEL_RESOURCE_ATTRIBUTES", "site=north%20east")
            .envs(
                variables.iter().map(|(name, value)| (format!("OTEL_EXPORTER_OTLP_{name}"), value)),
            )
            .stdout(Stdio::piped())
            .spawn()?;
        let output = BufReader::new(process.stdout.take().expect("the output is piped"));
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Ok(Self { process, lines, log: String::new(), _kubeconfig: kubeconfig })
    }

    /// Waits until a condition holds, which gets the log so far.
    fn wait(&mut self, holds: impl Fn(&str) -> bool) {
        let deadline = Instant::now() + Duration::from_mins(1);
        while !holds(&self.log) {
            let line = self.lines.recv_timeout(Duration::from_millis(20));
            let has_exited = line == Err(mpsc::RecvTimeoutError::Disconnected);
            assert!(!has_exited && Instant::now() < deadline, "{}", self.log);
            self.log.extend(line);
        }
    }
}

impl Drop for Operator {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn variables_choose_between_tls_and_plaintext() {
    let files = TlsFiles::new().unwrap();
    let [ca, cert, key] = ["trusted-ca-file", "cert-file", "key-file"].map(|flag| files.path(flag));
    for (scheme, has_tls) in [("https://", true), ("", true), ("", false)] {
        let collector = collector::Collector::start().unwrap();
        let files = Some(KeyFiles { cert: cert.clone(), key: key.clone() });
        let address = match has_tls {
            true => {
                collector.listen_with_tls(PortSettings { files, ..Default::default() }).unwrap()
            }
            false => collector.address(),
        };
        let variables = [
            ("ENDPOINT", &*format!("{scheme}{address}")),
            ("CERTIFICATE", ca.to_str().unwrap()),
            ("INSECURE", if has_tls { "" } else { "true" }),
        ];
        Operator::start(&variables).unwrap().wait(|_| !collector.take().is_empty());
    }
}

#[test]
fn operator_warns_and_runs_with_a_collector_that_it_cannot_use() {
    let collector = collector::Collector::start().unwrap();
    let address = collector.address();
    let files = TlsFiles::new().unwrap();
    for (endpoint, ca, warning) in [
        (format!("ftp://user:hunter2@{address}"), "trusted-ca-file", "the scheme ftp is unknown"),
        (format!("http:// {address}"), "trusted-ca-file", "runs without traces"),
        (format!("https://{address}"), "absent", "runs without traces"),
        // Without a scheme, the operator never falls back to plaintext.
        (address.to_string(), "trusted-ca-file", "cannot send spans to the collector"),
    ] {
        let ca = files.path(ca);
        let variables = [("ENDPOINT", &*endpoint), ("CERTIFICATE", ca.to_str().unwrap())];
        let mut operator = Operator::start(&variables).unwrap();
        operator.wait(|log| log.contains(warning) && log.contains("Lease cannot be read"));
        assert!(
            !operator.log.contains("hunter2") && collector.take().is_empty(),
            "{}",
            operator.log
        );
    }
}

#[test]
fn operator_reads_the_variables_as_members_do_and_logs_a_refusal() {
    let collector = collector::Collector::start().unwrap();
    collector.refuse(Some(tonic::Status::unauthenticated("the key hunter2 has expired")));
    let variables = [
        ("ENDPOINT", &*format!("dns:///{}", collector.address())),
        ("INSECURE", "true"),
        ("HEADERS", "x-api-key=hunter2"),
        ("TRACES_HEADERS", ""),
    ];
    let mut operator = Operator::start(&variables).unwrap();
    operator.wait(|log| log.contains("Unauthenticated: the key *** has expired"));
    collector.refuse(None);
    operator.wait(|_| !collector.take().is_empty());
    assert_eq!(collector.header("x-api-key").as_deref(), Some("hunter2"));
    assert_eq!(collector.resource_attribute("site"), "north east");
    assert!(!operator.log.contains("hunter2"), "{}", operator.log);
}

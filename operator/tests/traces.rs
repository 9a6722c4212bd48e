//! A collector of OpenTelemetry receives a reconcile with its steps.

use std::convert::Infallible;

use http::{Method, Request, Response, StatusCode};
use kube::Client;
use kube::client::Body;
use kube::runtime::events::{Recorder, Reporter};
use quorate_harness::collector;
use quorate_operator::api::v1alpha1::Image;
use quorate_operator::context::Context;
use quorate_operator::controller::reconcile_once;
use quorate_operator::telemetry;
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
        (&Method::GET, "pods" | "persistentvolumeclaims") => {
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

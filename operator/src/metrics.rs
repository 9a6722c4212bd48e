//! Serves `/healthz` and `/metrics`.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::LazyLock;

use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use prometheus::{
    Histogram, IntCounterVec, IntGaugeVec, TextEncoder, register_histogram,
    register_int_counter_vec, register_int_gauge_vec,
};
use tokio::net::TcpListener;

pub static RECONCILE_SECONDS: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Duration of one reconcile of one cluster";
    register_histogram!("quorate_operator_reconcile_seconds", help).expect("the name is unique")
});
pub static STEPS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let help = "Steps that could affect a quorum";
    register_int_counter_vec!("quorate_operator_steps_total", help, &["reason", "result"])
        .expect("the name is unique")
});
/// Members that serve, by cluster.
pub static READY_MEMBERS: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    let help = "Members that vote and serve clients";
    let labels = &["namespace", "cluster"];
    register_int_gauge_vec!("quorate_cluster_ready_members", help, labels)
        .expect("the name is unique")
});
pub static WANTED_MEMBERS: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    let help = "Members that the spec of the cluster asks for";
    let labels = &["namespace", "cluster"];
    register_int_gauge_vec!("quorate_cluster_wanted_members", help, labels)
        .expect("the name is unique")
});
/// 1 for each cluster that serves, otherwise 0.
pub static AVAILABLE: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    let help = "Whether a quorum of the members serves";
    let labels = &["namespace", "cluster"];
    register_int_gauge_vec!("quorate_cluster_available", help, labels).expect("the name is unique")
});
pub static CERTIFICATE_EXPIRY: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    let help = "Earliest expiry of a certificate in the cluster's Secrets or in use by a member";
    let labels = &["namespace", "cluster"];
    register_int_gauge_vec!("quorate_cluster_certificate_expiry_timestamp_seconds", help, labels)
        .expect("the name is unique")
});

/// Removes the numbers of a cluster that does not exist any more.
pub fn forget_cluster(namespace: &str, name: &str) {
    for numbers in [&*READY_MEMBERS, &*WANTED_MEMBERS, &*AVAILABLE, &*CERTIFICATE_EXPIRY] {
        // Fails if the cluster has no numbers.
        let _ = numbers.remove_label_values(&[namespace, name]);
    }
}

/// Serves both pages until the process ends.
///
/// # Errors
/// The address cannot be listened on.
pub async fn serve(address: SocketAddr) -> std::io::Result<()> {
    let listener = TcpListener::bind(address).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        tokio::spawn(async move {
            let connection =
                http1::Builder::new().serve_connection(TokioIo::new(stream), service_fn(page));
            if let Err(error) = connection.await {
                tracing::debug!(%error, "a connection for metrics failed");
            }
        });
    }
}

async fn page(request: Request<Incoming>) -> Result<Response<String>, Infallible> {
    let (status, body) = match request.uri().path() {
        "/healthz" => (StatusCode::OK, "ok\n".to_owned()),
        "/metrics" => match TextEncoder::new().encode_to_string(&prometheus::gather()) {
            Ok(text) => (StatusCode::OK, text),
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
        },
        _ => (StatusCode::NOT_FOUND, "try /healthz or /metrics\n".to_owned()),
    };
    let mut response = Response::new(body);
    *response.status_mut() = status;
    Ok(response)
}

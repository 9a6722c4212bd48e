//! Serves the archiver's `/status` and `/metrics`.

use http::header::CONTENT_TYPE;
use http::{Response, StatusCode, Uri};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::state::{Context, Part, State};
use crate::backup::archive::{Range, now_ms};
use crate::telemetry::TEXT_FORMAT;

const RANGES_MAX: usize = 20;

/// Never ends.
pub(super) async fn serve(listener: Option<TcpListener>, context: &Context) {
    let Some(listener) = listener else { return std::future::pending().await };
    let page = |uri: &Uri| respond(uri.path(), &context.state.borrow());
    match quorate_transport::serve_pages(listener, page).await {}
}

fn respond(path: &str, state: &State) -> Response<String> {
    let ranges = state.catalog.ranges();
    let (code, kind, body) = match path {
        "/status" => {
            let newest = &ranges[ranges.len().saturating_sub(RANGES_MAX)..];
            let status = json!({
                "ranges": newest.iter().map(Range::json).collect::<Value>(),
                "lag_seconds": lag_seconds(state, &ranges),
                "problem": state.problems.values().next(),
            });
            (StatusCode::OK, "application/json", status.to_string())
        }
        "/metrics" => (StatusCode::OK, TEXT_FORMAT, metrics(state, &ranges)),
        _ => (StatusCode::NOT_FOUND, "text/plain", "use /status or /metrics\n".to_owned()),
    };
    let response = Response::builder().status(code).header(CONTENT_TYPE, kind).body(body);
    response.expect("the header is valid")
}

fn lag_seconds(state: &State, ranges: &[Range]) -> f64 {
    // A clock that is behind the archive would hide any lag.
    match ranges.last().filter(|_| !state.problems.contains_key(&Part::Clock)) {
        Some(newest) => (now_ms() - newest.span.to_ms).max(0) as f64 / 1000.0,
        None => state.started.elapsed().as_secs_f64(),
    }
}

fn metrics(state: &State, ranges: &[Range]) -> String {
    let revision = ranges.last().map_or(0, |newest| newest.to_revision);
    let metrics = [
        (
            "lag_seconds",
            "Age of the newest restorable moment.",
            lag_seconds(state, ranges).to_string(),
        ),
        ("revision", "Newest restorable revision.", revision.to_string()),
        ("chunks_total", "Chunks stored by this process.", state.chunks.to_string()),
        ("chunk_bytes_total", "Bytes of these chunks.", state.chunk_bytes.to_string()),
        ("bases_total", "Base snapshots stored by this process.", state.bases.to_string()),
        (
            "failures_total",
            "Failed attempts to use the cluster or the archive.",
            state.failures.to_string(),
        ),
    ];
    let text = metrics.map(|(name, help, value)| {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        let name = format!("quorate_archive_{name}");
        format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n")
    });
    text.concat()
}

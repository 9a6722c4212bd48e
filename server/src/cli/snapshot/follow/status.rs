//! Serves the archiver's `/status` and `/metrics`.

use std::cell::RefCell;

use http::header::CONTENT_TYPE;
use http::{Response, StatusCode, Uri};
use prometheus::{Gauge, IntCounter, Registry, TextEncoder};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::Clocks;
use crate::backup::archive::Range;
use crate::backup::archiver::{Archiver, Counters, Moment, Status};
use crate::telemetry::TEXT_FORMAT;

const RANGES_MAX: usize = 20;

/// Never ends.
pub(super) async fn serve(
    listener: Option<TcpListener>,
    archiver: &RefCell<Archiver>,
    clocks: Clocks,
) {
    let Some(listener) = listener else { return std::future::pending().await };
    let page = |uri: &Uri| respond(uri.path(), archiver.borrow().status(), clocks.now());
    match quorate_transport::serve_pages(listener, page).await {}
}

fn respond(path: &str, status: &Status, now: Moment) -> Response<String> {
    let ranges = status.ranges(now);
    let lag_seconds = status.lag_ms(&ranges, now) as f64 / 1000.0;
    let (code, kind, body) = match path {
        "/status" => {
            let newest = &ranges[ranges.len().saturating_sub(RANGES_MAX)..];
            let page = json!({
                "ranges": newest.iter().map(Range::json).collect::<Value>(),
                "lag_seconds": lag_seconds,
                "problem": status.problem(),
                "defects": status.counters().defects,
            });
            (StatusCode::OK, "application/json", page.to_string())
        }
        "/metrics" => {
            let revision = ranges.last().map_or(0, |newest| newest.to_revision);
            let page = metrics(status.counters(), lag_seconds, revision);
            (StatusCode::OK, TEXT_FORMAT, page.expect("the names are valid and differ"))
        }
        _ => (StatusCode::NOT_FOUND, "text/plain", "use /status or /metrics\n".to_owned()),
    };
    let response = Response::builder().status(code).header(CONTENT_TYPE, kind).body(body);
    response.expect("the header is valid")
}

fn metrics(counters: Counters, lag_seconds: f64, revision: i64) -> prometheus::Result<String> {
    let registry = Registry::new();
    for (name, help, value) in [
        ("quorate_archive_lag_seconds", "Age of the newest restorable moment.", lag_seconds),
        ("quorate_archive_revision", "Newest restorable revision.", revision as f64),
        ("quorate_archive_defects", "Known corrupt or missing objects.", counters.defects as f64),
    ] {
        let gauge = Gauge::new(name, help)?;
        gauge.set(value);
        registry.register(Box::new(gauge))?;
    }
    for (name, help, value) in [
        ("quorate_archive_chunks_total", "Chunks stored by this process.", counters.chunks),
        ("quorate_archive_chunk_bytes_total", "Bytes of these chunks.", counters.chunk_bytes),
        ("quorate_archive_bases_total", "Base snapshots stored by this process.", counters.bases),
        (
            "quorate_archive_failures_total",
            "Failed attempts to use the cluster or the archive.",
            counters.failures,
        ),
    ] {
        let counter = IntCounter::new(name, help)?;
        counter.inc_by(value);
        registry.register(Box::new(counter))?;
    }
    TextEncoder::new().encode_to_string(&registry.gather())
}

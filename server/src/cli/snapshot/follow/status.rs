//! Serves the archiver's `/status` and `/metrics`.

use std::cell::RefCell;
use std::collections::BTreeMap;

use http::header::CONTENT_TYPE;
use http::{Response, StatusCode, Uri};
use prometheus::{Gauge, IntCounter, Registry, TextEncoder};
use quorate_backup::archive::{ArchiveError, Range};
use quorate_backup::archiver::{Archiver, Counters, Moment, Part, Status};
use quorate_backup::commands::error::archive_fault;
use quorate_member::telemetry::TEXT_FORMAT;
use quorate_proto::jobs::Fault;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::Clocks;

const RANGES_MAX: usize = 20;

/// The kind of the last failure of each part. The archiver itself keeps only the text of a problem.
pub(super) struct Faults {
    last: RefCell<BTreeMap<Part, Fault>>,
    /// Whether `/status` shows the kind. Only a caller that wants a report gets it.
    is_reported: bool,
}

impl Faults {
    pub(super) fn new(is_reported: bool) -> Self {
        Self { last: RefCell::default(), is_reported }
    }

    pub(super) fn record(&self, part: Part, fault: Fault) {
        self.last.borrow_mut().insert(part, fault);
    }

    /// Records a failure to use the archive, and returns the problem with its remedy.
    pub(super) fn of_archive(&self, part: Part, error: &ArchiveError) -> String {
        self.record(part, archive_fault(error));
        match error {
            ArchiveError::Location(_) => {
                format!("{error}; check the archive's address, permissions and free space")
            }
            _ => error.to_string(),
        }
    }

    /// Returns the kind of the problem that the status shows.
    fn current(&self, status: &Status) -> Option<Fault> {
        Some(match status.failing_part()? {
            Part::Cluster => Fault::UnreachableMember,
            Part::Defects => Fault::Defects,
            part => self.last.borrow().get(&part).copied().unwrap_or(Fault::Other),
        })
    }
}

/// Never ends.
pub(super) async fn serve(
    listener: Option<TcpListener>,
    archiver: &RefCell<Archiver>,
    faults: &Faults,
    clocks: Clocks,
) {
    let Some(listener) = listener else { return std::future::pending().await };
    let page = |uri: &Uri| respond(uri.path(), archiver.borrow().status(), faults, clocks.now());
    match quorate_transport::serve_pages(listener, page).await {}
}

fn respond(path: &str, status: &Status, faults: &Faults, now: Moment) -> Response<String> {
    let ranges = status.ranges(now);
    let lag_seconds = status.lag_ms(&ranges, now) as f64 / 1000.0;
    let (code, kind, body) = match path {
        "/status" => {
            let newest = &ranges[ranges.len().saturating_sub(RANGES_MAX)..];
            let mut page = json!({
                "ranges": newest.iter().map(Range::json).collect::<Value>(),
                "lag_seconds": lag_seconds,
                "problem": status.problem(),
                "defects": status.counters().defects,
            });
            if let Some(fault) = faults.current(status).filter(|_| faults.is_reported) {
                page["fault"] = json!(fault);
            }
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

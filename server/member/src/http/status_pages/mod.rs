//! Status pages over plain HTTP: health for probes, metrics for Prometheus, the version for people.
//!
//! Paths and texts are those of etcd, so that probes, dashboards and scripts work unchanged.

mod gauges;
mod health;

use std::sync::Arc;
use std::time::{Duration, Instant};

use http::header::{ALLOW, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, Method, Response, StatusCode, Uri};
use parking_lot::Mutex;

use crate::config::versions_json;
use crate::runtime::handle::Handle;
use crate::telemetry::Metrics;
use health::{Probe, Query};
use quorate_storage::recovery::Progress;

/// The content type of etcd's metrics. Without the charset, Python's `requests` would decode labels as Latin-1.
const METRICS_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";

/// A page with its status and headers.
pub type Page = Response<String>;

/// The pages that a listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageSet {
    All,
    HealthAndMetrics,
}

/// The status pages of a recovered member.
pub struct StatusPages {
    handle: Handle,
    metrics: Arc<Metrics>,
    apply_level: u32,
    log_sync_max: Duration,
    /// The last text of `/metrics`, and when its rendering began.
    rendered: Mutex<Option<(Instant, String)>>,
}

/// The page that a path names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route<'a> {
    Metrics,
    Health,
    /// All checks of a probe, or the named one.
    Probe(Probe, Option<&'a str>),
    Version,
    Disk,
}

impl StatusPages {
    /// Returns the pages of the member behind `handle`. The member is unhealthy while a sync of the log takes
    /// longer than `log_sync_max`.
    pub fn new(
        handle: Handle,
        metrics: Arc<Metrics>,
        apply_level: u32,
        log_sync_max: Duration,
    ) -> Self {
        Self { handle, metrics, apply_level, log_sync_max, rendered: Mutex::default() }
    }

    pub async fn answer(&self, method: &Method, uri: &Uri, set: PageSet) -> Page {
        let Some(route) = route(uri.path(), set) else { return not_found() };
        let query = Query::parse(uri.query().unwrap_or_default());
        match route {
            Route::Metrics => self.metrics_page().await,
            _ if method != Method::GET => method_not_allowed(),
            Route::Health => self.health(&query).await,
            Route::Probe(probe, check) => self.probe(probe, check, &query).await,
            Route::Version => {
                page(StatusCode::OK, "application/json", versions_json(self.apply_level))
            }
            Route::Disk => self.disk_page(),
        }
    }

    /// Requests that arrive together share one rendering. Otherwise a burst would stall the clients of this thread.
    async fn metrics_page(&self) -> Page {
        let arrived = Instant::now();
        tokio::task::yield_now().await;
        let shared = match &*self.rendered.lock() {
            Some((began, text)) if *began > arrived => Some(text.clone()),
            _ => None,
        };
        page(StatusCode::OK, METRICS_TYPE, shared.unwrap_or_else(|| self.render_metrics()))
    }

    fn render_metrics(&self) -> String {
        let began = Instant::now();
        gauges::refresh(&self.metrics, &self.handle);
        let stalled = self.stalled().unwrap_or_default();
        self.metrics.own.log_sync_stalled_seconds.set(stalled.as_secs_f64());
        let text = self.metrics.text();
        *self.rendered.lock() = Some((began, text.clone()));
        text
    }

    /// Tells load balancers and the operator whether clients should avoid this member. Only a minority ever fails here.
    fn disk_page(&self) -> Page {
        match self.handle.disks().own() {
            Some(own) if own.is_shedding() => text(StatusCode::SERVICE_UNAVAILABLE, "shedding\n"),
            Some(own) if own.is_slow() => text(StatusCode::OK, "slow\n"),
            _ => text(StatusCode::OK, "ok\n"),
        }
    }

    /// Returns how long a write or sync of the log has been pending, if that is too long.
    fn stalled(&self) -> Option<Duration> {
        let pending = self.handle.status().log_sync.pending(Instant::now());
        Some(pending).filter(|pending| *pending > self.log_sync_max)
    }
}

/// Returns the page of a member that has not recovered yet: alive, but not ready.
pub(crate) fn page_while_starting(path: &str, progress: &Progress) -> Page {
    let Some(reason) = progress.wait_reason() else {
        return page_while_loading(path, progress.rows());
    };
    let reason = format!("{}{reason}", Progress::WAITING);
    let body = match route(path, PageSet::All) {
        Some(Route::Probe(Probe::Live, _)) => return text(StatusCode::OK, "ok\n"),
        Some(Route::Health) => serde_json::json!({"health": "false", "reason": reason}).to_string(),
        Some(Route::Probe(Probe::Ready, _)) => format!("[-]cluster failed: {reason}\n"),
        _ => format!("{reason}\n"),
    };
    text(StatusCode::SERVICE_UNAVAILABLE, body)
}

fn page_while_loading(path: &str, rows_read: u64) -> Page {
    let loading = format!("loading, {rows_read} rows read so far");
    let body = match route(path, PageSet::All) {
        Some(Route::Probe(Probe::Live, _)) => return text(StatusCode::OK, "ok\n"),
        Some(Route::Health) => r#"{"health":"false","reason":"LOADING"}"#.to_owned(),
        Some(Route::Probe(Probe::Ready, _)) => format!("[-]index failed: {loading}\n"),
        _ => format!("{loading}\n"),
    };
    text(StatusCode::SERVICE_UNAVAILABLE, body)
}

fn route(path: &str, set: PageSet) -> Option<Route<'_>> {
    match path {
        "/metrics" => Some(Route::Metrics),
        "/health" => Some(Route::Health),
        "/diskz" => Some(Route::Disk),
        "/version" if set == PageSet::All => Some(Route::Version),
        _ => Probe::find(path).map(|(probe, check)| Route::Probe(probe, check)),
    }
}

fn page(status: StatusCode, content_type: &'static str, body: String) -> Page {
    let mut page = Response::new(body);
    *page.status_mut() = status;
    page.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    page
}

fn text(status: StatusCode, body: impl Into<String>) -> Page {
    let mut page = page(status, "text/plain; charset=utf-8", body.into());
    page.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    page
}

fn not_found() -> Page {
    text(StatusCode::NOT_FOUND, "404 page not found\n")
}

fn method_not_allowed() -> Page {
    let mut page = text(StatusCode::METHOD_NOT_ALLOWED, "use GET\n");
    page.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn requests_without_a_page_are_refused() {
        let handle = crate::runtime::handle::testing::handle(None);
        let pages = StatusPages::new(handle, Arc::new(Metrics::new(&[], false)), 1, Duration::MAX);
        for (method, path, set, expected) in [
            (Method::GET, "/version", PageSet::All, 200),
            (Method::GET, "/version", PageSet::HealthAndMetrics, 404),
            (Method::GET, "/metrics", PageSet::HealthAndMetrics, 200),
            (Method::GET, "/health/", PageSet::All, 404),
            (Method::GET, "/readyz/unknown", PageSet::All, 404),
            (Method::GET, "/livez/non_learner", PageSet::All, 404),
            (Method::GET, "/livezz", PageSet::All, 404),
            (Method::POST, "/unknown", PageSet::All, 404),
            (Method::POST, "/readyz/non_learner", PageSet::All, 405),
            (Method::POST, "/health", PageSet::All, 405),
        ] {
            let page = pages.answer(&method, &Uri::from_static(path), set).await;
            assert_eq!(page.status().as_u16(), expected, "{method} {path}");
        }
    }

    #[test]
    fn loading_member_is_alive_but_not_ready() {
        for (path, status, text) in [
            ("/livez", 200, "ok"),
            ("/livez/serializable_read", 200, "ok"),
            ("/readyz", 503, "[-]index failed: loading, 7 rows read so far"),
            ("/readyz/serializable_read", 503, "[-]index failed"),
            ("/health", 503, r#"{"health":"false","reason":"LOADING"}"#),
            ("/metrics", 503, "loading, 7 rows read so far"),
        ] {
            let page = page_while_loading(path, 7);
            assert_eq!(page.status().as_u16(), status, "{path}");
            assert!(page.body().starts_with(text), "{path}: {}", page.body());
        }
    }
}

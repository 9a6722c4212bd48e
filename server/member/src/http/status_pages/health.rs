//! `/health`, `/livez` and `/readyz`.
//!
//! `/livez` fails only if a restart would help. A member that loads its index is alive but not ready. So is
//! a member whose disk hangs in a sync: it serves reads but acknowledges no write.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use http::StatusCode;
use quorate_logic::mvcc::read::ReadError;
use quorate_logic::mvcc::{KeyRange, RangeQuery, Revision, RevisionBounds};
use quorate_logic::state_machine::AlarmKind;

use super::{Page, StatusPages, text};
use crate::config::WhenCutOff;

/// A page with the results of several checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Probe {
    Live,
    Ready,
}

/// One check of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

impl Probe {
    /// Splits a path like `/readyz/non_learner` into its probe and its check, if they exist.
    pub(super) fn find(path: &str) -> Option<(Self, Option<&str>)> {
        let (probe, rest) = match (path.strip_prefix("/livez"), path.strip_prefix("/readyz")) {
            (Some(rest), _) => (Self::Live, rest),
            (None, Some(rest)) => (Self::Ready, rest),
            (None, None) => return None,
        };
        if rest.is_empty() {
            return Some((probe, None));
        }
        let check = rest.strip_prefix('/')?;
        let is_known = probe.checks().iter().any(|known| known.name() == check);
        is_known.then_some((probe, Some(check)))
    }

    fn name(self) -> &'static str {
        match self {
            Self::Live => "livez",
            Self::Ready => "readyz",
        }
    }

    fn checks(self) -> &'static [Check] {
        match self {
            Self::Live => &[Check::SerializableRead],
            Self::Ready => &[
                Check::DataCorruption,
                Check::SerializableRead,
                Check::LinearizableRead,
                Check::NonLearner,
            ],
        }
    }
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }
}

/// The query of a health page, like `verbose&exclude=non_learner`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Query<'a> {
    verbose: bool,
    serializable: bool,
    excluded: Vec<&'a str>,
}

impl<'a> Query<'a> {
    pub(super) fn parse(query: &'a str) -> Self {
        let mut parsed = Self::default();
        for pair in query.split('&') {
            match pair.split_once('=').unwrap_or((pair, "")) {
                ("verbose", _) => parsed.verbose = true,
                ("serializable", value) => parsed.serializable = value == "true",
                ("exclude", name) => parsed.excluded.push(name),
                _ => {}
            }
        }
        parsed
    }
}

impl StatusPages {
    /// Answers `/health`, which tells whether a client can work with this member.
    pub(super) async fn health(&self, query: &Query<'_>) -> Page {
        let health = &self.metrics.health;
        if let Err(reason) = self.check_health(query).await {
            health.failures.inc();
            tracing::warn!(reason, "health check failed");
            let body = serde_json::json!({ "health": "false", "reason": reason });
            return text(StatusCode::SERVICE_UNAVAILABLE, body.to_string());
        }
        health.success.inc();
        text(StatusCode::OK, r#"{"health":"true","reason":""}"#)
    }

    async fn check_health(&self, query: &Query<'_>) -> Result<(), String> {
        for alarm in self.handle.alarms().iter() {
            let name = alarm.kind.name();
            if !query.excluded.contains(&name) {
                return Err(format!("ALARM {name}"));
            }
        }
        if !query.serializable {
            if self.handle.status().raft.leader_id.load(Relaxed) == 0 {
                return Err("RAFT NO LEADER".to_owned());
            }
            self.linearizable_read().await.map_err(|error| format!("RANGE ERROR:{error}"))?;
        }
        self.serializable_read().map_err(|error| format!("RANGE ERROR:{error}"))
    }

    /// Answers `/livez` and `/readyz` with all checks that the query does not exclude, or with one check.
    pub(super) async fn probe(&self, probe: Probe, only: Option<&str>, query: &Query<'_>) -> Page {
        let mut results = Vec::new();
        for check in probe.checks() {
            let name = check.name();
            if only.map_or(query.excluded.contains(&name), |only| only != name) {
                continue;
            }
            let result = self.check(probe, *check).await;
            let health = &self.metrics.health;
            let status = if result.is_ok() { "success" } else { "error" };
            health.checks.with_label_values(&[probe.name(), name, status]).inc();
            health.result.with_label_values(&[probe.name(), name]).set(result.is_ok().into());
            results.push((name, result));
        }
        render(&results, query.verbose)
    }

    async fn check(&self, probe: Probe, check: Check) -> Result<(), String> {
        let status = self.handle.status();
        match check {
            Check::DataCorruption if self.handle.awaits_repair() => {
                Err("the state store is corrupt, and awaits its repair".to_owned())
            }
            Check::DataCorruption => {
                let alarms = self.handle.alarms();
                match alarms.iter().any(|alarm| alarm.kind == AlarmKind::Corrupt) {
                    true => Err("alarm activated: CORRUPT".to_owned()),
                    false => Ok(()),
                }
            }
            // A restart would not help a member that still loads its index.
            Check::SerializableRead if probe == Probe::Live && !status.ready.load(Relaxed) => {
                Ok(())
            }
            Check::SerializableRead => {
                self.serializable_read().map_err(|error| format!("range error: {error}"))
            }
            Check::LinearizableRead => {
                self.linearizable_read().await.map_err(|error| format!("range error: {error}"))
            }
            Check::NonLearner if status.raft.is_learner.load(Relaxed) => {
                Err("not supported for learner".to_owned())
            }
            Check::NonLearner => Ok(()),
        }
    }

    /// Looks up the empty key, as etcd does. The lookup takes the lock of the index, but never reads from the
    /// disk, because no client can put that key.
    fn serializable_read(&self) -> Result<(), String> {
        if !self.handle.status().ready.load(Relaxed) {
            return Err(
                "etcdserver: this member has not reached the state of a leader yet".to_owned()
            );
        }
        let query = RangeQuery {
            keys: KeyRange::single(Bytes::new()),
            limit: 1,
            sort: None,
            keys_only: true,
            count_only: false,
            bounds: RevisionBounds::default(),
        };
        let describe = |error: ReadError| format!("etcdserver: {error}");
        let pin = self.handle.view().pin(0).map_err(describe)?;
        let at = Revision::end_of(pin.revision());
        let mut read = self.handle.view().range(query, at, Arc::new(pin));
        read.step(self.handle.rows().as_ref(), &mut Vec::new()).map(drop).map_err(describe)
    }

    /// Checks that the cluster agrees on reads. Fails while the disk hangs, although such reads need no disk:
    /// the member cannot acknowledge writes then.
    async fn linearizable_read(&self) -> Result<(), String> {
        if let Some(stalled) = self.stalled() {
            return Err(format!("the disk has not answered for {} s", stalled.as_secs()));
        }
        // Otherwise each probe waits for its timeout, and a load balancer needs several of them to drop this member.
        let fails_fast = self.handle.when_cut_off() == WhenCutOff::Disconnect;
        tokio::select! {
            biased;
            () = self.handle.cut_off(), if fails_fast => Err("this member is cut off, or the cluster has no quorum".to_owned()),
            read = self.handle.linearize() => read.map_err(|error| format!("etcdserver: {error}")),
        }
    }
}

/// Lists the results if the client asks for them or if a check failed.
fn render(results: &[(&str, Result<(), String>)], verbose: bool) -> Page {
    let mut lines = String::new();
    for (name, result) in results {
        match result {
            Ok(()) => lines.push_str(&format!("[+]{name} ok\n")),
            Err(error) => lines.push_str(&format!("[-]{name} failed: {error}\n")),
        }
    }
    if results.iter().any(|(_, result)| result.is_err()) {
        tracing::warn!(checks = lines, "health check failed");
        return text(StatusCode::SERVICE_UNAVAILABLE, lines);
    }
    text(StatusCode::OK, if verbose { lines + "ok\n" } else { "ok\n".to_owned() })
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use http::{Method, Uri};

    use super::*;
    use crate::http::status_pages::PageSet;
    use crate::runtime::handle::testing::handle;
    use crate::telemetry::Metrics;

    /// A ready member that leads alone.
    fn pages(log_sync_max: Duration) -> StatusPages {
        let handle = handle(None);
        let status = handle.status();
        status.ready.store(true, Relaxed);
        status.raft.leader_id.store(1, Relaxed);
        status.raft.leads_alone.store(true, Relaxed);
        StatusPages::new(handle, Arc::new(Metrics::new(&[], false)), 1, log_sync_max)
    }

    fn get(pages: &StatusPages, uri: &'static str) -> Page {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(pages.answer(&Method::GET, &Uri::from_static(uri), PageSet::All))
    }

    #[test]
    fn query_is_parsed() {
        let query = Query::parse("verbose&exclude=a&exclude=b&serializable=true&x=y");
        let expected = Query { verbose: true, serializable: true, excluded: vec!["a", "b"] };
        assert_eq!(query, expected);
        assert!(!Query::parse("serializable=1").serializable);
        assert_eq!(Query::parse(""), Query::default());
    }

    #[test]
    fn liveness_needs_the_lock_of_the_index() {
        let pages = &pages(Duration::MAX);
        std::thread::scope(|threads| {
            let locked = pages.handle.view().write();
            let page = threads.spawn(move || get(pages, "/livez"));
            for _ in 0..1000 {
                std::thread::yield_now();
            }
            assert!(!page.is_finished());
            drop(locked);
            assert_eq!(page.join().unwrap().status(), 200);
        });
    }

    #[test]
    fn loading_member_is_alive_but_not_ready() {
        let pages = pages(Duration::MAX);
        pages.handle.status().ready.store(false, Relaxed);
        for (uri, status) in [("/livez", 200), ("/readyz", 503), ("/health", 503)] {
            assert_eq!(get(&pages, uri).status(), status, "{uri}");
        }
    }

    #[test]
    fn member_with_hanging_disk_is_alive_but_not_ready() {
        let [strict, patient] = [Duration::ZERO, Duration::from_secs(3600)].map(pages);
        for pages in [&strict, &patient] {
            pages.handle.status().log_sync.begin(Instant::now());
        }
        assert_eq!(get(&patient, "/health").status(), 200);
        for (uri, status) in [
            ("/health", 503),
            ("/readyz", 503),
            ("/readyz/linearizable_read", 503),
            ("/health?serializable=true", 200),
            ("/readyz?exclude=linearizable_read", 200),
            ("/livez", 200),
        ] {
            let page = get(&strict, uri);
            assert_eq!(page.status(), status, "{uri}: {}", page.body());
            let names_disk = page.body().contains("the disk has not answered for 0 s");
            assert_eq!(names_disk, status == 503, "{uri}: {}", page.body());
        }
        let is_stalled = |pages| {
            !get(pages, "/metrics").body().contains("\nquorate_log_sync_stalled_seconds 0\n")
        };
        assert!(is_stalled(&strict));
        strict.handle.status().log_sync.end();
        assert!(!is_stalled(&strict));
        assert_eq!(get(&strict, "/health").status(), 200);
    }

    #[test]
    fn results_are_listed_if_a_check_failed() {
        let good = [("a", Ok(())), ("b", Ok(()))];
        assert_eq!(render(&good, false).body(), "ok\n");
        assert_eq!(render(&good, true).body(), "[+]a ok\n[+]b ok\nok\n");
        let bad = [("a", Err("why".to_owned())), ("b", Ok(()))];
        let page = render(&bad, false);
        assert_eq!((page.status().as_u16(), &**page.body()), (503, "[-]a failed: why\n[+]b ok\n"));
    }
}

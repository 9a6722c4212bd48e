//! Serves `/healthz` and `/metrics`.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{LazyLock, OnceLock};

use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Response, StatusCode, Uri};
use prometheus::proto::{Counter, MetricFamily};
use prometheus::{
    Histogram, IntCounterVec, IntGauge, IntGaugeVec, TextEncoder, register_histogram,
    register_int_counter_vec, register_int_gauge, register_int_gauge_vec,
};
use rustix::time::{ClockId, clock_gettime};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::rights;

pub(crate) static RECONCILE_SECONDS: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Duration of one reconcile of one cluster";
    register_histogram!("quorate_operator_reconcile_seconds", help).expect("the name is unique")
});
pub(crate) static STEPS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let help = "Steps that could affect a quorum";
    register_int_counter_vec!("quorate_operator_steps_total", help, &["reason", "result"])
        .expect("the name is unique")
});
/// Members that serve, by cluster.
pub(crate) static READY_MEMBERS: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    let help = "Members that vote and serve clients";
    let labels = &["namespace", "cluster"];
    register_int_gauge_vec!("quorate_cluster_ready_members", help, labels)
        .expect("the name is unique")
});
pub(crate) static WANTED_MEMBERS: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    let help = "Members that the spec of the cluster asks for";
    let labels = &["namespace", "cluster"];
    register_int_gauge_vec!("quorate_cluster_wanted_members", help, labels)
        .expect("the name is unique")
});
/// 1 for each cluster that serves, otherwise 0.
pub(crate) static AVAILABLE: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    let help = "Whether a quorum of the members serves";
    let labels = &["namespace", "cluster"];
    register_int_gauge_vec!("quorate_cluster_available", help, labels).expect("the name is unique")
});
pub(crate) static OPEN: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    let help = "Whether a client without any credentials can connect to the cluster";
    let labels = &["namespace", "cluster"];
    register_int_gauge_vec!("quorate_cluster_open", help, labels).expect("the name is unique")
});
pub(crate) static CERTIFICATE_EXPIRY: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    let help = "Earliest expiry of a certificate in the cluster's Secrets or in use by a member";
    let labels = &["namespace", "cluster"];
    register_int_gauge_vec!("quorate_cluster_certificate_expiry_timestamp_seconds", help, labels)
        .expect("the name is unique")
});
pub(crate) static NEWER_BACKUP: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    let help = "Whether the cluster began with a backup although its target had a newer one";
    let labels = &["namespace", "cluster"];
    register_int_gauge_vec!("quorate_cluster_newer_backup", help, labels)
        .expect("the name is unique")
});
pub(crate) static STORAGE_LIMITED: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    let help = "Whether the volumes of the cluster should grow, but do not";
    let labels = &["namespace", "cluster"];
    register_int_gauge_vec!("quorate_cluster_storage_limited", help, labels)
        .expect("the name is unique")
});
pub(crate) static RECOVERABLE: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    let help = "Whether bootstrap.fromNewest would bring back the newest state of the cluster";
    let labels = &["namespace", "cluster"];
    register_int_gauge_vec!("quorate_cluster_recoverable", help, labels)
        .expect("the name is unique")
});
pub(crate) static UNENFORCED_USERS: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    let help =
        "Users with limited permissions whose certificate has full access, because auth is off";
    let labels = &["namespace", "cluster"];
    register_int_gauge_vec!("quorate_cluster_unenforced_users", help, labels)
        .expect("the name is unique")
});
pub static ACTIVE: LazyLock<IntGauge> = LazyLock::new(|| {
    let help =
        "Whether this process holds the Lease, and exports the metrics of clusters and backups";
    register_int_gauge!("quorate_operator_active", help).expect("the name is unique")
});
pub(crate) static WATCH_FAILING: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    let help = "Whether the operator cannot list or watch a resource";
    register_int_gauge_vec!("quorate_operator_watch_failing", help, &["resource", "selector"])
        .expect("the name is unique")
});

static SCHEDULE_GAUGES: OnceLock<[IntGaugeVec; 9]> = OnceLock::new();

/// The gauges of a schedule, with times in seconds. `None` removes a gauge.
#[derive(Default)]
pub(crate) struct ScheduleGauges {
    pub(crate) created: Option<i64>,
    pub(crate) last_success: Option<i64>,
    pub(crate) last_verified: Option<i64>,
    pub(crate) interval: Option<i64>,
    pub(crate) verify_interval: Option<i64>,
    pub(crate) suspended: Option<i64>,
    pub(crate) failing: Option<i64>,
    pub(crate) archive_lag: Option<i64>,
    pub(crate) archive_defects: Option<i64>,
}

impl ScheduleGauges {
    pub(crate) fn export(self, namespace: &str, schedule: &str) {
        let rows = [
            (
                self.created,
                "quorate_backup_schedule_created_timestamp_seconds",
                "Creation of the schedule",
            ),
            (
                self.last_success,
                "quorate_backup_last_success_timestamp_seconds",
                "Start of the newest successful backup, or 0",
            ),
            (
                self.last_verified,
                "quorate_backup_last_verified_timestamp_seconds",
                "End of the newest successful verification, or 0",
            ),
            (
                self.interval,
                "quorate_backup_interval_seconds",
                "Longest time between two scheduled backups",
            ),
            (
                self.verify_interval,
                "quorate_backup_verify_interval_seconds",
                "Longest time between two scheduled verifications",
            ),
            (
                self.suspended,
                "quorate_backup_suspended",
                "Whether a user suspended the schedule or hibernated its cluster",
            ),
            (self.failing, "quorate_backup_failing", "Whether the schedule reports a problem"),
            (
                self.archive_lag,
                "quorate_backup_archive_lag_seconds",
                "Age of the newest moment that the archive can restore",
            ),
            (
                self.archive_defects,
                "quorate_backup_archive_defects",
                "Corrupt or missing objects that verifications have found in the archive",
            ),
        ];
        let register = |(_, name, help): (_, &str, &str)| {
            register_int_gauge_vec!(name, help, &["namespace", "schedule"])
                .expect("the name is unique")
        };
        for (gauge, (value, ..)) in
            SCHEDULE_GAUGES.get_or_init(|| rows.map(register)).iter().zip(rows)
        {
            match value {
                Some(value) => gauge.with_label_values(&[namespace, schedule]).set(value),
                None => drop(gauge.remove_label_values(&[namespace, schedule])),
            }
        }
    }
}

fn cluster_gauges() -> [&'static IntGaugeVec; 9] {
    [
        &READY_MEMBERS,
        &WANTED_MEMBERS,
        &AVAILABLE,
        &OPEN,
        &CERTIFICATE_EXPIRY,
        &NEWER_BACKUP,
        &STORAGE_LIMITED,
        &RECOVERABLE,
        &UNENFORCED_USERS,
    ]
}

/// Removes the numbers of all clusters and schedules, which only the holder of the Lease keeps current.
pub fn stand_by() {
    ACTIVE.set(0);
    WATCH_FAILING.reset();
    let of_schedules = SCHEDULE_GAUGES.get().into_iter().flatten();
    cluster_gauges().into_iter().chain(of_schedules).for_each(IntGaugeVec::reset);
}

/// Removes the numbers of a cluster that does not exist any more.
pub(crate) fn forget_cluster(namespace: &str, name: &str) {
    for numbers in cluster_gauges() {
        // Fails if the cluster has no numbers.
        let _ = numbers.remove_label_values(&[namespace, name]);
    }
}

/// Serves both pages until the process ends.
///
/// # Errors
/// The address cannot be listened on.
pub async fn serve(address: SocketAddr) -> std::io::Result<()> {
    // The IPv6 wildcard serves both families. The given address remains for kernels without IPv6.
    let both = (address.ip() == Ipv4Addr::UNSPECIFIED)
        .then(|| (Ipv6Addr::UNSPECIFIED, address.port()).into());
    let addresses: Vec<SocketAddr> = both.into_iter().chain([address]).collect();
    let listener = TcpListener::bind(&addresses[..]).await?;
    // A task of its own keeps scrapes from delaying the caller's work. Dropping the set ends the task.
    let mut server = JoinSet::new();
    server.spawn(quorate_transport::serve_pages(listener, page));
    server.join_all().await;
    Ok(())
}

/// Returns all metrics, with the exact CPU time. The collector of `prometheus` counts whole seconds.
fn gather() -> Vec<MetricFamily> {
    let mut families = prometheus::gather();
    let time = clock_gettime(ClockId::ProcessCPUTime);
    let mut exact = Counter::default();
    exact.set_value(time.tv_sec as f64 + time.tv_nsec as f64 / 1e9);
    if let Some(cpu) = families.iter_mut().find(|it| it.name() == "process_cpu_seconds_total") {
        cpu.mut_metric().iter_mut().for_each(|metric| metric.set_counter(exact.clone()));
    }
    families
}

fn page(uri: &Uri) -> Response<String> {
    let (status, body) = match uri.path() {
        // Readiness is a query, so that the chart also works with an image of version 0.1.
        "/healthz" => match rights::problem().filter(|_| uri.query() == Some("ready")) {
            Some(problem) => (StatusCode::SERVICE_UNAVAILABLE, problem + "\n"),
            None => (StatusCode::OK, "ok\n".to_owned()),
        },
        "/metrics" => match TextEncoder::new().encode_to_string(&gather()) {
            Ok(text) => (StatusCode::OK, text),
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
        },
        _ => (StatusCode::NOT_FOUND, "try /healthz or /metrics\n".to_owned()),
    };
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(prometheus::TEXT_FORMAT));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_has_fractions_of_a_second() {
        let scrape = |_| page(&Uri::from_static("/metrics")).into_body();
        let pages: String = (0..2).map(scrape).collect();
        assert!(pages.contains("# TYPE process_cpu_seconds_total counter"), "{pages}");
        let mut lines = pages.lines().filter(|line| line.starts_with("process_cpu_seconds_total"));
        assert!(lines.any(|line| line.contains('.')), "{pages}");
    }
}

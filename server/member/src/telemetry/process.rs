//! Measures the `process_*` metrics of etcd that the collector of the `prometheus` crate lacks or rounds.

use prometheus::proto::{Counter, MetricFamily};
use quorate_base::platform;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

use super::metrics::ProcessMetrics;

impl ProcessMetrics {
    pub(super) fn refresh(&self) {
        // As in etcd, the largest number stands for no limit.
        let limit = getrlimit(Resource::As).current.unwrap_or(u64::MAX);
        self.virtual_bytes_max.set(limit as f64);
        let netstat = platform::read_kernel_file("/proc/self/net/netstat").unwrap_or_default();
        for (counter, name) in [(&self.received_bytes, "InOctets"), (&self.sent_bytes, "OutOctets")]
        {
            if let Some(total) = ip_counter(&netstat, name) {
                counter.inc_by(total.saturating_sub(counter.get()));
            }
        }
    }
}

/// Sets the exact CPU time. The collector counts whole seconds, so the rate of an idle process would jump.
pub(super) fn refine_cpu_time(families: &mut [MetricFamily]) {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    let mut counter = Counter::default();
    counter.set_value(time.tv_sec as f64 + time.tv_nsec as f64 / 1e9);
    let family = families.iter_mut().find(|family| family.name() == "process_cpu_seconds_total");
    if let Some(metric) = family.and_then(|family| family.mut_metric().first_mut()) {
        metric.set_counter(counter);
    }
}

/// Reads a counter from `netstat`, which has a line of names and a line of values for each protocol.
fn ip_counter(netstat: &str, name: &str) -> Option<u64> {
    let mut lines = netstat.lines().filter_map(|line| line.strip_prefix("IpExt:"));
    let mut columns = lines.next()?.split_whitespace().zip(lines.next()?.split_whitespace());
    columns.find(|(found, _)| *found == name)?.1.parse().ok()
}

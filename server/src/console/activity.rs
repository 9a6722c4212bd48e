//! The rates and latencies of members, from the differences between two readings of `/metrics`, and their last minutes.

use std::collections::VecDeque;

use tokio::time::Instant;

use super::cluster::SAMPLE_INTERVAL;

pub(super) const TIMELINE_SECONDS: u64 = 300;
const POINTS_MAX: usize = (TIMELINE_SECONDS / SAMPLE_INTERVAL.as_secs()) as usize + 1;
/// The histograms of members have 15 buckets.
const BUCKETS_MAX: usize = 64;

/// The work of a member: counts since its start, or rates per second.
#[derive(Clone, Debug, Default)]
pub(super) struct Activity {
    pub(super) reads: Histogram,
    pub(super) writes: Histogram,
    pub(super) syncs: Histogram,
    /// Reads and writes that have failed.
    failures: f64,
    /// The RPCs of the service KV. They stand in for the two histograms, which older versions of etcd lack.
    calls: f64,
}

/// Upper bounds in seconds, ascending, each with the number of events that took at most this time.
#[derive(Clone, Debug, Default)]
pub(super) struct Histogram(Vec<(f64, f64)>);

/// The last readings of one member.
#[derive(Default)]
pub(super) struct Meter {
    counts: Option<(Instant, Activity)>,
    pub(super) rates: Option<Activity>,
    /// The product with its version.
    pub(super) version: Option<String>,
    /// The members whose disks this member rates as slow.
    pub(super) slow_member_ids: Vec<u64>,
    /// Whether the last attempt has found no metrics.
    pub(super) is_missing: bool,
}

/// The members that have answered, at each of the last samples.
#[derive(Clone, Default)]
pub(super) struct Timeline(pub(super) VecDeque<Point>);

#[derive(Clone)]
pub(super) struct Point {
    pub(super) at: Instant,
    pub(super) members: Vec<MemberPoint>,
    /// The sum over the members. It is `None` if no member has reported rates.
    pub(super) total: Option<Activity>,
}

#[derive(Clone)]
pub(super) struct MemberPoint {
    pub(super) id: u64,
    pub(super) used_bytes: u64,
    pub(super) activity: Option<Activity>,
}

/// A line of Prometheus' text format.
struct Series<'a> {
    name: &'a str,
    labels: &'a str,
    value: f64,
}

impl Timeline {
    pub(super) fn push(&mut self, members: Vec<MemberPoint>) {
        let mut total = None;
        for activity in members.iter().filter_map(|member| member.activity.as_ref()) {
            total.get_or_insert_with(Activity::default).add(activity, 1.0);
        }
        // After a pause, the old points would be joined to the new ones.
        self.0.retain(|point| point.at.elapsed().as_secs() < TIMELINE_SECONDS);
        if self.0.len() == POINTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Point { at: Instant::now(), members, total });
    }
}

impl Meter {
    pub(super) fn record(&mut self, page: Option<&[u8]>) {
        let earlier = std::mem::take(self).counts;
        let Some(page) = page else {
            self.is_missing = true;
            return;
        };
        let mut counts = Activity::default();
        for series in String::from_utf8_lossy(page).lines().filter_map(Series::parse) {
            counts.count(&series);
            self.note(&series);
        }
        self.rates =
            earlier.and_then(|(at, earlier)| counts.since(&earlier, at.elapsed().as_secs_f64()));
        self.counts = Some((Instant::now(), counts));
    }

    fn note(&mut self, series: &Series<'_>) {
        match series.name {
            "quorate_build_info" => {
                self.version = Some(format!("Quorate {}", series.label("version")))
            }
            "etcd_server_version" if self.version.is_none() => {
                self.version = Some(format!("etcd {}", series.label("server_version")));
            }
            "quorate_member_disk_slow" if series.value > 0.0 => {
                self.slow_member_ids.extend(u64::from_str_radix(series.label("member_id"), 16));
            }
            _ => {}
        }
    }
}

impl Activity {
    /// Whether the member tells reads from writes, and times them.
    pub(super) fn has_latencies(&self) -> bool {
        !self.reads.0.is_empty() || !self.writes.0.is_empty()
    }

    pub(super) fn requests(&self) -> f64 {
        if self.has_latencies() { self.reads.total() + self.writes.total() } else { self.calls }
    }

    pub(super) fn failures(&self) -> f64 {
        self.failures
    }

    fn count(&mut self, series: &Series<'_>) {
        let is_kv = || series.label("grpc_service") == "etcdserverpb.KV";
        let histogram = match series.name {
            "etcd_disk_wal_fsync_duration_seconds_bucket" => &mut self.syncs,
            "etcd_server_request_duration_seconds_bucket" => match series.label("type") {
                "Range" | "ReadonlyTxn" => &mut self.reads,
                "Put" | "DeleteRange" | "Txn" => &mut self.writes,
                _ => return,
            },
            "grpc_server_handled_total" if is_kv() => {
                self.calls += series.value;
                if series.label("grpc_code") != "OK" {
                    self.failures += series.value;
                }
                return;
            }
            _ => return,
        };
        if let Ok(bound) = series.label("le").parse() {
            histogram.add_bucket(bound, series.value);
        }
    }

    /// Returns the rates between two counts. A count that has fallen shows a restart, and gives no rate.
    fn since(&self, earlier: &Self, seconds: f64) -> Option<Self> {
        let mut growth = self.clone();
        growth.add(earlier, -1.0);
        let buckets =
            [&growth.reads, &growth.writes, &growth.syncs].into_iter().flat_map(|it| &it.0);
        let mut numbers = buckets.map(|(_, count)| *count).chain([growth.calls, growth.failures]);
        let mut rates = Self::default();
        rates.add(&growth, 1.0 / seconds.max(0.001));
        numbers.all(|number| number >= 0.0).then_some(rates)
    }

    fn add(&mut self, other: &Self, factor: f64) {
        self.reads.add(&other.reads, factor);
        self.writes.add(&other.writes, factor);
        self.syncs.add(&other.syncs, factor);
        self.failures += other.failures * factor;
        self.calls += other.calls * factor;
    }
}

impl Histogram {
    pub(super) fn total(&self) -> f64 {
        self.0.last().map_or(0.0, |(_, count)| *count)
    }

    /// Returns the 99th percentile in milliseconds. Like Prometheus, it interpolates within a bucket.
    pub(super) fn p99_ms(&self) -> Option<f64> {
        let rank = 0.99 * self.total();
        let at = self.0.iter().position(|(_, count)| *count >= rank && rank > 0.0)?;
        let (lower, below) = at.checked_sub(1).map_or((0.0, 0.0), |before| self.0[before]);
        let (upper, count) = self.0[at];
        let width = if upper.is_finite() { upper - lower } else { 0.0 };
        Some(1000.0 * (lower + width * (rank - below) / (count - below)))
    }

    fn add(&mut self, other: &Self, factor: f64) {
        for (bound, count) in &other.0 {
            self.add_bucket(*bound, count * factor);
        }
    }

    fn add_bucket(&mut self, bound: f64, count: f64) {
        match self.0.binary_search_by(|(known, _)| known.total_cmp(&bound)) {
            Ok(at) => self.0[at].1 += count,
            Err(at) if self.0.len() < BUCKETS_MAX => self.0.insert(at, (bound, count)),
            Err(_) => {}
        }
    }
}

impl<'a> Series<'a> {
    /// Reads a series with labels. The console needs no others.
    fn parse(line: &'a str) -> Option<Self> {
        let (name, rest) = line.split_once('{')?;
        let (labels, value) = rest.rsplit_once("} ")?;
        let value = value.parse().ok().filter(|value: &f64| value.is_finite())?;
        Some(Self { name, labels, value })
    }

    /// A value escapes its quotes, so the name of a member cannot pose as a label.
    fn label(&self, name: &str) -> &'a str {
        let mut pairs = self.labels.rsplit(',').filter_map(|pair| pair.split_once("=\""));
        pairs.find(|(found, _)| *found == name).map_or("", |(_, value)| value.trim_end_matches('"'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the counts of a member with so many fast and slow puts.
    fn counts(fast: u32, slow: u32) -> Activity {
        let mut activity = Activity::default();
        for (bound, count) in
            [("0.001", fast), ("0.002", fast), ("0.004", fast + slow), ("+Inf", fast + slow)]
        {
            let name = "etcd_server_request_duration_seconds_bucket";
            let line = format!("{name}{{success=\"true\",type=\"Put\",le=\"{bound}\"}} {count}");
            activity.count(&Series::parse(&line).unwrap());
        }
        activity
    }

    #[test]
    fn rates_cover_only_the_last_interval() {
        let rates = counts(1098, 502).since(&counts(1000, 500), 2.0).unwrap();
        assert_eq!(rates.requests(), 50.0);
        assert!((rates.writes.p99_ms().unwrap() - 3.0).abs() < 0.001, "{rates:?}");
        assert_eq!(rates.reads.p99_ms(), None);
        assert!(counts(5, 0).since(&counts(1000, 500), 2.0).is_none(), "the member has restarted");
    }

    #[test]
    fn member_name_cannot_pose_as_label() {
        let page = r#"quorate_member_disk_slow{member="a,member_id=\"b\"} 0",member_id="1f"} 1"#;
        let mut meter = Meter::default();
        meter.record(Some(page.as_bytes()));
        assert_eq!(meter.slow_member_ids, [0x1f]);
    }
}

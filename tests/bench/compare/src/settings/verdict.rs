//! The figures of one client in one run, and their comparison between the servers.

use std::fmt;
use std::time::Duration;

/// A median or a rate is a finding if it is this many times as bad as on etcd.
const WORSE_FACTOR: u32 = 2;
/// Medians that differ by less are noise of a shared machine.
const NOISE: Duration = Duration::from_millis(10);
const REASON_CHARS_MAX: usize = 200;

#[derive(Clone, Debug, Default)]
pub(super) struct Figures {
    latencies: Vec<Duration>,
    /// Successful requests per second. Only writers have a rate.
    rate: Option<f64>,
    /// Lost connections, leases and requests.
    losses: u64,
    first_loss: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Fine,
    /// Only Quorate lost something, in any of the runs.
    Loss,
    /// Quorate was twice as bad in all runs.
    Slow,
}

impl Figures {
    /// Returns the figures of a client that could not start.
    pub(super) fn lost(error: &anyhow::Error) -> Figures {
        let mut figures = Figures::default();
        figures.record_loss(error);
        figures
    }

    pub(super) fn record(&mut self, latency: Duration) {
        self.latencies.push(latency);
    }

    pub(super) fn record_loss(&mut self, error: &anyhow::Error) {
        self.losses += 1;
        self.first_loss.get_or_insert_with(|| {
            let text = format!("{error:#}");
            text.lines().next().unwrap_or_default().chars().take(REASON_CHARS_MAX).collect()
        });
    }

    pub(super) fn set_rate(&mut self, elapsed: Duration) {
        self.rate = Some(self.latencies.len() as f64 / elapsed.as_secs_f64());
    }

    pub(super) fn first_loss(&self) -> Option<&str> {
        self.first_loss.as_deref()
    }

    fn median(&self) -> Option<Duration> {
        let mut sorted = self.latencies.clone();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied()
    }

    fn is_slower_than(&self, etcd: &Figures) -> bool {
        let medians = self.median().zip(etcd.median());
        let is_late = medians.is_some_and(|(ours, etcd)| {
            ours >= etcd * WORSE_FACTOR && ours.saturating_sub(etcd) > NOISE
        });
        let rates = self.rate.zip(etcd.rate);
        is_late || rates.is_some_and(|(ours, etcd)| ours * f64::from(WORSE_FACTOR) < etcd)
    }
}

impl Verdict {
    /// Compares the figures of one client on Quorate and on etcd, which have one entry for each run.
    pub(super) fn of(ours: &[&Figures], etcd: &[&Figures]) -> Verdict {
        let has_loss = |runs: &[&Figures]| runs.iter().any(|figures| figures.losses > 0);
        if has_loss(etcd) {
            // The figures of etcd then leave out its slowest requests.
            Verdict::Fine
        } else if has_loss(ours) {
            Verdict::Loss
        } else if ours.iter().zip(etcd).all(|(ours, etcd)| ours.is_slower_than(etcd)) {
            Verdict::Slow
        } else {
            Verdict::Fine
        }
    }
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let median = self.median().map(|median| format!("{:.1} ms", median.as_secs_f64() * 1e3));
        let rate = self.rate.map(|rate| format!("{rate:.1}/s"));
        let losses = (self.losses > 0).then(|| format!("{} lost", self.losses));
        let parts: Vec<String> = [median, rate, losses].into_iter().flatten().collect();
        f.write_str(&if parts.is_empty() { "no loss".to_owned() } else { parts.join(" ") })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn median_ms(ms: u64) -> Figures {
        Figures { latencies: vec![Duration::from_millis(ms)], ..Figures::default() }
    }

    #[test]
    fn a_loss_counts_only_if_etcd_has_none() {
        let lost = Figures::lost(&anyhow::anyhow!("a lease expired"));
        let fine = median_ms(1);
        assert_eq!(Verdict::of(&[&fine, &lost], &[&fine, &fine]), Verdict::Loss);
        assert_eq!(Verdict::of(&[&lost], &[&lost]), Verdict::Fine);
        assert_eq!(Verdict::of(&[&fine], &[&lost]), Verdict::Fine);
    }

    #[test]
    fn a_slowdown_has_to_repeat() {
        let [slow, near, etcd] = [100, 90, 50].map(median_ms);
        assert_eq!(Verdict::of(&[&slow, &slow], &[&etcd, &etcd]), Verdict::Slow);
        assert_eq!(Verdict::of(&[&slow, &near], &[&etcd, &etcd]), Verdict::Fine);
    }

    #[test]
    fn a_few_milliseconds_are_no_slowdown() {
        assert_eq!(Verdict::of(&[&median_ms(8)], &[&median_ms(1)]), Verdict::Fine);
    }

    #[test]
    fn less_than_half_the_rate_is_slow() {
        let [ours, etcd] = [343.0, 1236.0].map(|it| Figures { rate: Some(it), ..median_ms(1) });
        assert_eq!(Verdict::of(&[&ours], &[&etcd]), Verdict::Slow);
        assert_eq!(Verdict::of(&[&etcd], &[&ours]), Verdict::Fine);
    }
}

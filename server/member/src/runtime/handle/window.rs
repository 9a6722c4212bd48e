//! The number of bytes that the queued writes of a member may have in Raft. Does no I/O, and reads no clock.
//!
//! Each write waits for the bytes before it, so a wide window delays all clients. A narrow window leaves the disk or the
//! link idle. No number of bytes suits both a fast disk on loopback and a link between regions. So the window bounds the delay:
//!
//! 1. The *base* latency is that of writes with hardly any bytes before them.
//! 2. The *target* is three times the base, because a busy disk adds two syncs to a write. With a short base, the target is
//!    higher, so that batches are large enough. See [`Window::target`].
//! 3. By Little's law, latency grows with the bytes in flight once the cluster is saturated. So each tick scales the
//!    bytes that were in flight by the target divided by the latency.
//!
//! If the base rises, the window shrinks to its minimum. There the latency is the new base, and the window opens again.
//! A small rise would leave the window at [`BATCHING_BYTES`]. So a long flood with a short base *probes*, as TCP's BBR
//! does: the window is at its minimum until the base is measured again.

use std::time::Duration;

use crate::fair::Usage;

/// So few bytes in flight count as no load.
const BYTES_MIN: usize = 128 << 10;
/// Each batch costs CPU time and the base latency. A flood hardly gains from more bytes in flight, once it has these...
const BATCHING_BYTES: usize = 2 << 20;
/// ... and they take so many times the base latency.
const BATCHING_BASES: u32 = 10;
/// The most delay that a flood may add only to get such batches.
const BATCHING_DELAY_MAX: Duration = Duration::from_millis(40);
/// The delay that a flood may add at most, far below the timeout of requests.
const ADDED_DELAY_MAX: Duration = Duration::from_secs(1);
/// The ticks with a full window between two probes. A probe takes about two ticks.
const PROBE_INTERVAL_TICKS: u32 = 100;

pub(super) struct Window {
    bytes: usize,
    bytes_max: usize,
    base: Option<Duration>,
    /// The ticks in which a short base has limited the writes, since that base was measured.
    limited_ticks: u32,
    /// The writes since the last tick.
    writes: Writes,
}

#[derive(Default)]
struct Writes {
    count: u32,
    latencies: Duration,
    /// The most bytes that were in flight beside one of the writes.
    peak_bytes: usize,
    /// A narrower window would have had fewer bytes in flight.
    could_shrink: bool,
}

impl Window {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            bytes: bytes_max / 2,
            bytes_max,
            base: None,
            limited_ticks: 0,
            writes: Writes::default(),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        if self.is_probing() { BYTES_MIN } else { self.bytes }
    }

    fn is_probing(&self) -> bool {
        self.limited_ticks >= PROBE_INTERVAL_TICKS
    }

    /// Notes a write that was applied `latency` after it entered Raft, with the `usages` of the window at both moments.
    pub(super) fn note(&mut self, latency: Duration, usages: &[Usage]) {
        self.base.get_or_insert(latency);
        self.writes.count += 1;
        self.writes.latencies += latency;
        for usage in usages {
            self.writes.peak_bytes = self.writes.peak_bytes.max(usage.cost);
            self.writes.could_shrink |= usage.cost > BYTES_MIN && !usage.is_minimal;
        }
    }

    pub(super) fn tick(&mut self) {
        let Writes { count, latencies, peak_bytes, could_shrink } =
            std::mem::take(&mut self.writes);
        let (Some(latency), Some(base)) = (latencies.checked_div(count), self.base) else { return };
        let base = if could_shrink { base } else { (base + latency) / 2 }.min(latency);
        self.base = Some(base);

        // The latencies of a probe say nothing about the usual window.
        let was_probing = self.is_probing();
        let is_limited = BATCHING_BASES * base < BATCHING_DELAY_MAX && 2 * peak_bytes > self.bytes;
        self.limited_ticks =
            if could_shrink { self.limited_ticks + u32::from(is_limited) } else { 0 };
        if was_probing {
            return;
        }

        let batching_time = latency.mul_f64(BATCHING_BYTES as f64 / peak_bytes.max(1) as f64);
        let target = Self::target(base, batching_time);
        let scale = target.div_duration_f64(latency.max(Duration::from_micros(1)));
        let scaled = |bytes: usize| (bytes as f64 * scale) as usize;
        if scale >= 1.0 {
            // Large writes leave up to half of a full window unused.
            let used_bytes = self.bytes.clamp(peak_bytes, 2 * peak_bytes);
            self.bytes = self.bytes.max(scaled(used_bytes)).min(self.bytes_max);
        } else if could_shrink {
            // A single slow sync must not close the window.
            self.bytes = scaled(peak_bytes).clamp(self.bytes / 4 * 3, self.bytes).max(BYTES_MIN);
        }
    }

    /// Returns the target latency of a cluster that needs `batching_time` for [`BATCHING_BYTES`].
    fn target(base: Duration, batching_time: Duration) -> Duration {
        let batching_delay = batching_time.max(BATCHING_BASES * base).min(BATCHING_DELAY_MAX);
        base + (2 * base).clamp(batching_delay, ADDED_DELAY_MAX)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const BYTES_MAX: usize = 8 << 20;

    /// A cluster that takes so many bytes in a millisecond, and applies them `base_ms` later.
    #[derive(Clone, Copy, Debug)]
    struct Cluster {
        bytes_per_ms: usize,
        base_ms: usize,
    }

    /// Floods for 30 simulated seconds. Returns the share of the best possible rate, and the highest latency, after 15 s.
    fn flood(window: &mut Window, cluster: Cluster, write_bytes: usize) -> (f64, usize) {
        let mut in_flight = VecDeque::new();
        let (mut busy_until_us, mut applied_bytes, mut latency_ms_max) = (0, 0, 0);
        for now_ms in 0..30_000 {
            while let Some((began_ms, _, used)) =
                in_flight.pop_front_if(|(_, end, _)| *end <= now_ms)
            {
                let usage = |cost| Usage { cost, is_minimal: cost <= 2 * write_bytes };
                let usages = [usage(used), usage((in_flight.len() + 1) * write_bytes)];
                window.note(Duration::from_millis((now_ms - began_ms) as u64), &usages);
                // A light write takes as long.
                window.note(Duration::from_millis((now_ms - began_ms) as u64), &usages);
                if now_ms >= 15_000 {
                    applied_bytes += write_bytes;
                    latency_ms_max = latency_ms_max.max(now_ms - began_ms);
                }
            }
            while in_flight.len() < 2 || (in_flight.len() + 1) * write_bytes <= window.bytes() {
                busy_until_us =
                    busy_until_us.max(now_ms * 1000) + write_bytes * 1000 / cluster.bytes_per_ms;
                let used = (in_flight.len() + 1) * write_bytes;
                in_flight.push_back((now_ms, busy_until_us / 1000 + cluster.base_ms, used));
            }
            if now_ms % 100 == 0 {
                window.tick();
            }
        }
        let best_bytes = 15_000 * cluster.bytes_per_ms.min(BYTES_MAX / cluster.base_ms);
        (applied_bytes as f64 / best_bytes as f64, latency_ms_max)
    }

    #[test]
    fn fast_cluster_is_filled_with_short_delay() {
        for (base_ms, latency_ms_max) in [(1, 15), (2, 25), (10, 50)] {
            let mut window = Window::new(BYTES_MAX);
            window.note(Duration::from_millis(base_ms as u64), &[]);
            let cluster = Cluster { bytes_per_ms: 200_000, base_ms };
            let (share, latency_ms) = flood(&mut window, cluster, 100_000);
            assert!(
                share > 0.98 && latency_ms <= latency_ms_max,
                "{base_ms}: {share} {latency_ms} ms"
            );
        }
    }

    #[test]
    fn window_fills_each_cluster_with_bounded_delay() {
        let clusters = [
            (100_000, 1),
            (12_500, 150),
            (100_000, 150),
            (1250, 1),
            (2500, 150),
            (50_000, 120),
            (200_000, 30),
            (200_000, 15),
        ];
        let clusters = clusters.map(|(bytes_per_ms, base_ms)| Cluster { bytes_per_ms, base_ms });
        for (before, cluster) in clusters.iter().flat_map(|before| clusters.map(|it| (*before, it)))
        {
            for write_bytes in [10_000, 100_000, 1_000_000] {
                // The window has adapted to another cluster, as after a change of the leader.
                let mut window = Window::new(BYTES_MAX);
                window.note(Duration::from_millis(before.base_ms as u64), &[]);
                flood(&mut window, before, write_bytes);
                let (share, latency_ms) = flood(&mut window, cluster, write_bytes);
                let least_ms = cluster.base_ms.max(before.base_ms)
                    + 2 * write_bytes.max(BYTES_MIN) / cluster.bytes_per_ms;
                let case = format!("{before:?} {cluster:?} {write_bytes}: {share} {latency_ms} ms");
                assert!(share > 0.85 && latency_ms < 4 * least_ms + 60, "{case}");
            }
        }
    }
}

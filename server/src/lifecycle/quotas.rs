//! Reloads the quota file, and publishes the usage of each quota in metrics and logs.
//!
//! A thread of its own does this, because the file may be on a disk that hangs.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use quorate_member::api::context::Context;
use quorate_member::config::{QuotaSource, prefix_warning, unit_warnings};
use quorate_member::quota::QuotaUsage;
use quorate_member::telemetry::Metrics;
use tokio::sync::oneshot;

use super::reload::{Contents, FileWatch};

/// The time for which quotas outlast their optional file. The operator and a kubelet each need up to 90 s to bring it back.
const ABSENCE_MAX: Duration = Duration::from_mins(4);
const NEARLY_FULL_PERCENT: u128 = 80;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Fill {
    #[default]
    Low,
    NearlyFull,
    Full,
}

struct QuotaReloader {
    source: QuotaSource,
    context: Context,
    /// The prefixes that have metrics, each with the highest level that was logged since it was last low.
    published: BTreeMap<String, Fill>,
}

/// Starts the thread, which ends with the process. Returns once the member enforces the present file.
pub(super) async fn start(source: QuotaSource, context: Context) -> io::Result<()> {
    let (loaded_sender, loaded) = oneshot::channel();
    let reloader = QuotaReloader { source, context, published: BTreeMap::new() };
    std::thread::Builder::new().name("quotas".into()).spawn(move || reloader.run(loaded_sender))?;
    loaded.await.map_err(io::Error::other)
}

impl QuotaReloader {
    fn run(mut self, loaded_sender: oneshot::Sender<()>) {
        let mut watch = FileWatch::new(self.source.clone(), ABSENCE_MAX);
        self.load(watch.contents());
        // The receiver is gone if the process was stopped meanwhile.
        let _ = loaded_sender.send(());
        loop {
            self.publish();
            if watch.poll() {
                self.load(watch.contents());
            }
        }
    }

    fn load(&self, contents: &Contents) {
        let quotas = self.context.quotas();
        let parsed = match contents {
            Ok(bytes) => self.source.parse(bytes.as_deref()),
            Err(error) => Err(error.clone()),
        };
        self.context.metrics().prefix_quotas.file_invalid.set(parsed.is_err().into());
        match parsed {
            Ok(file) => {
                for quota in &file.quotas {
                    let rate = quota.written_bytes_per_second;
                    let mut warnings = unit_warnings(&quota.prefix, quota.live_bytes, rate);
                    warnings.extend(prefix_warning(&quota.prefix));
                    for warning in warnings {
                        tracing::warn!("{warning}");
                    }
                }
                let version = file.version.clone();
                let count = file.quotas.len();
                let is_news = !version.is_empty() || !quotas.is_empty();
                quotas.replace(file, self.context.handle().view());
                if is_news {
                    let file = self.source.path.display();
                    tracing::info!(%file, version, quotas = count, "loaded the quotas");
                }
            }
            Err(error) => {
                quotas.set_file_error(error.to_string());
                tracing::error!(%error, "cannot load the quota file; keeping the last good quotas");
            }
        }
    }

    fn publish(&mut self) {
        let metrics = self.context.metrics();
        let mut former = std::mem::take(&mut self.published);
        for usage in self.context.quotas().report().quotas {
            set_metrics(metrics, &usage.quota.prefix, Some(&usage));
            let logged = former.remove(&usage.quota.prefix).unwrap_or_default();
            let fill = fill_of(&usage);
            if fill > logged {
                log_fill(&usage, fill);
            }
            let logged = if fill == Fill::Low { fill } else { fill.max(logged) };
            self.published.insert(usage.quota.prefix, logged);
        }
        for prefix in former.keys() {
            set_metrics(metrics, prefix, None);
        }
    }
}

/// Sets the metrics of a prefix, or removes them.
fn set_metrics(metrics: &Metrics, prefix: &str, usage: Option<&QuotaUsage>) {
    let metrics = &metrics.prefix_quotas;
    let quota = usage.map(|usage| &usage.quota);
    for (gauges, value) in [
        (&metrics.keys, usage.map(|usage| usage.sums.keys)),
        (&metrics.bytes, usage.map(|usage| usage.sums.live_bytes)),
        (&metrics.keys_limit, quota.and_then(|quota| quota.keys)),
        (&metrics.bytes_limit, quota.and_then(|quota| quota.live_bytes)),
        (&metrics.rate_limit, quota.and_then(|quota| quota.written_bytes_per_second)),
        (&metrics.warns_only, quota.map(|quota| quota.warns_only.into())),
    ] {
        match value {
            Some(value) => gauges.with_label_values(&[prefix]).set(value.cast_signed()),
            None => drop(gauges.remove_label_values(&[prefix])),
        }
    }
    for (counters, total) in [
        (&metrics.written_bytes, usage.map(|usage| usage.sums.written_bytes)),
        (&metrics.refused_writes, usage.map(|usage| usage.refused_writes)),
        (&metrics.delayed_writes, usage.map(|usage| usage.delayed_writes)),
    ] {
        match total {
            Some(total) => {
                let counter = counters.with_label_values(&[prefix]);
                counter.inc_by(total.saturating_sub(counter.get()));
            }
            None => drop(counters.remove_label_values(&[prefix])),
        }
    }
}

fn fill_of(QuotaUsage { quota, sums, .. }: &QuotaUsage) -> Fill {
    let fill = |used: u64, limit: Option<u64>| match limit {
        Some(limit) if used >= limit => Fill::Full,
        Some(limit) if u128::from(used) * 100 >= u128::from(limit) * NEARLY_FULL_PERCENT => {
            Fill::NearlyFull
        }
        _ => Fill::Low,
    };
    fill(sums.keys, quota.keys).max(fill(sums.live_bytes, quota.live_bytes))
}

fn log_fill(QuotaUsage { quota, sums, .. }: &QuotaUsage, fill: Fill) {
    tracing::warn!(
        prefix = quota.prefix,
        is_full = fill == Fill::Full,
        keys = sums.keys,
        keys_limit = quota.keys,
        bytes = sums.live_bytes,
        bytes_limit = quota.live_bytes,
        warn_only = quota.warns_only,
        "a prefix uses 80 % of its quota or more"
    );
}

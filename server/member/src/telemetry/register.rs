//! Registers one metric of each type.

use prometheus::core::Collector;
use prometheus::{
    Gauge, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge,
    IntGaugeVec, Opts, Registry,
};

pub(super) const FIXED: &str = "names, labels and buckets are constants, which the tests register";

/// A metric that registers itself at zero. `Shape` is its labels or buckets, if it has any.
pub(super) trait Metric<Shape = ()>: Collector + Clone + 'static {
    fn new(name: &str, help: &str, shape: Shape) -> prometheus::Result<Self>;

    fn register(registry: &Registry, name: &str, help: &str, shape: Shape) -> Self {
        let metric = Self::new(name, help, shape).expect(FIXED);
        registry.register(Box::new(metric.clone())).expect(FIXED);
        metric
    }
}

/// Buckets of a histogram: the upper bound of the first, and their number. Each bound is twice the previous.
#[derive(Clone, Copy)]
pub(super) struct Buckets(pub(super) f64, pub(super) usize);

impl Buckets {
    fn opts(self, name: &str, help: &str) -> prometheus::Result<HistogramOpts> {
        let buckets = prometheus::exponential_buckets(self.0, 2.0, self.1)?;
        Ok(HistogramOpts::new(name, help).buckets(buckets))
    }
}

macro_rules! without_labels {
    ($($metric:ident),*) => {$(
        impl Metric for $metric {
            fn new(name: &str, help: &str, (): ()) -> prometheus::Result<Self> {
                $metric::with_opts(Opts::new(name, help))
            }
        }
    )*};
}
without_labels!(IntCounter, IntGauge, Gauge);

macro_rules! with_labels {
    ($($metric:ident),*) => {$(
        impl<const N: usize> Metric<[&str; N]> for $metric {
            fn new(name: &str, help: &str, labels: [&str; N]) -> prometheus::Result<Self> {
                $metric::new(Opts::new(name, help), &labels)
            }
        }
    )*};
}
with_labels!(IntCounterVec, IntGaugeVec);

impl Metric<Buckets> for Histogram {
    fn new(name: &str, help: &str, buckets: Buckets) -> prometheus::Result<Self> {
        Histogram::with_opts(buckets.opts(name, help)?)
    }
}

impl<const N: usize> Metric<([&str; N], Buckets)> for HistogramVec {
    fn new(
        name: &str,
        help: &str,
        (labels, buckets): ([&str; N], Buckets),
    ) -> prometheus::Result<Self> {
        HistogramVec::new(buckets.opts(name, help)?, &labels)
    }
}

impl<const N: usize> Metric<([&str; N], &[f64])> for HistogramVec {
    fn new(
        name: &str,
        help: &str,
        (labels, bounds): ([&str; N], &[f64]),
    ) -> prometheus::Result<Self> {
        HistogramVec::new(HistogramOpts::new(name, help).buckets(bounds.to_vec()), &labels)
    }
}

//! `grpc_server_handled_total`, which has a series for each method and status code.
//!
//! A labelled counter takes about 700 bytes, and there are about a thousand. So they exist only during a scrape.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntCounterVec, Registry};

use super::grpc::CODES;
use super::register::{FIXED, Metric};

/// The ended calls of one method, by status code.
pub(super) type Counts = Arc<[AtomicU64; CODES.len()]>;

pub(super) struct Handled {
    /// Has no series, and only describes them.
    template: IntCounterVec,
    /// The name, service and kind of each method, and its counts.
    methods: Vec<([String; 3], Counts)>,
}

impl Handled {
    pub(super) fn new() -> Self {
        Self { template: counters(), methods: Vec::new() }
    }

    pub(super) fn add_method(&mut self, labels: [&str; 3]) -> Counts {
        let counts = Counts::default();
        self.methods.push((labels.map(str::to_owned), Arc::clone(&counts)));
        counts
    }

    pub(super) fn register(self, registry: &Registry) {
        registry.register(Box::new(self)).expect(FIXED);
    }
}

impl Collector for Handled {
    fn desc(&self) -> Vec<&Desc> {
        self.template.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let counters = counters();
        for ([method, service, kind], counts) in &self.methods {
            for (code, count) in CODES.into_iter().zip(counts.iter()) {
                let labels: [&str; 4] = [code, method, service, kind];
                counters.with_label_values(&labels).inc_by(count.load(Ordering::Relaxed));
            }
        }
        counters.collect()
    }
}

fn counters() -> IntCounterVec {
    let labels = ["grpc_code", "grpc_method", "grpc_service", "grpc_type"];
    Metric::new("grpc_server_handled_total", "Ended calls, by status code.", labels).expect(FIXED)
}

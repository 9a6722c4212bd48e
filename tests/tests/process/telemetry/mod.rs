//! Metrics, logs and traces.

mod etcd_logs;
mod metrics;
mod slow_requests;
mod traces;

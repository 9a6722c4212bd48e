//! The metrics of one peer, under etcd's names.

use crate::telemetry::{Histogram, IntCounter, IntGauge, Metrics};

pub(super) struct PeerCounts {
    /// 1 while messages can be sent.
    pub(super) is_connected: IntGauge,
    pub(super) disconnected: IntCounter,
    pub(super) sent_bytes: IntCounter,
    /// Messages that were dropped, and failed attempts to connect. etcd's alert for dead members needs this to grow while a
    /// member is down.
    pub(super) sent_failures: IntCounter,
    pub(super) received_bytes: IntCounter,
    pub(super) received_failures: IntCounter,
    pub(super) round_trip_seconds: Histogram,
}

impl PeerCounts {
    pub(super) fn new(metrics: &Metrics, own_id: u64, peer_id: u64) -> Self {
        let network = &metrics.network;
        let (own, peer) = (format!("{own_id:x}"), format!("{peer_id:x}"));
        let (both, peer) = ([own.as_str(), peer.as_str()], [peer.as_str()]);
        Self {
            is_connected: network.active_peers.with_label_values(&both),
            disconnected: network.disconnected_peers.with_label_values(&both),
            sent_bytes: network.sent_bytes.with_label_values(&peer),
            sent_failures: network.sent_failures.with_label_values(&peer),
            received_bytes: network.received_bytes.with_label_values(&peer),
            received_failures: network.received_failures.with_label_values(&peer),
            round_trip_seconds: network.round_trip_seconds.with_label_values(&peer),
        }
    }
}

//! Copies the numbers that the owner thread publishes into the metrics registry, at each scrape.

use std::sync::atomic::Ordering::Relaxed;

use crate::runtime::handle::Handle;
use crate::telemetry::{self, IntCounter, Metrics};

pub(super) fn refresh(metrics: &Metrics, handle: &Handle) {
    let status = handle.status();
    let raft = &metrics.raft;
    let space = &metrics.space;
    let member_id = status.member_id.load(Relaxed);
    let leader_id = status.raft.leader_id.load(Relaxed);
    raft.has_leader.set((leader_id != 0).into());
    raft.is_leader.set((leader_id != 0 && leader_id == member_id).into());
    raft.is_learner.set(status.raft.is_learner.load(Relaxed).into());
    raft.proposals_committed.set(gauge(status.raft.commit_index.load(Relaxed)));
    raft.proposals_applied.set(gauge(status.raft.applied_index.load(Relaxed)));
    raft.proposals_pending.set(gauge(status.raft.proposals_pending.load(Relaxed)));
    raise(&raft.proposals_failed, status.raft.proposals_failed.load(Relaxed));
    raise(&raft.leader_changes, status.raft.leader_changes.load(Relaxed));
    refresh_quota(metrics, handle);
    if member_id != 0 {
        raft.id.with_label_values(&[format!("{member_id:x}").as_str()]).set(1);
    }
    let known_peers = &metrics.network.known_peers;
    known_peers.reset();
    for member in handle.members().iter() {
        let ids = [member_id, member.id].map(|id| format!("{id:x}"));
        known_peers.with_label_values(&[ids[0].as_str(), ids[1].as_str()]).set(1);
    }
    refresh_disks(metrics, handle, member_id);
    refresh_integrity(metrics, handle);
    refresh_index_memory(metrics, handle);
    refresh_leases(metrics, handle);
    space.alarms.reset();
    for alarm in handle.alarms().iter() {
        let member_id = format!("{:x}", alarm.member_id);
        space.alarms.with_label_values(&[member_id.as_str(), alarm.kind.name()]).set(1);
    }
    let mvcc = &metrics.mvcc;
    let own_bytes = handle.record_bytes();
    space.db_total_bytes.set(status.sizes.db_size_bytes.load(Relaxed) + own_bytes);
    space.db_in_use_bytes.set(status.sizes.db_size_in_use_bytes.load(Relaxed) + own_bytes);
    space.db_file_bytes.set(status.sizes.db_file_bytes.load(Relaxed));
    metrics.full_store.live_bytes.set(gauge(handle.live_bytes()) + own_bytes);
    metrics.compression.is_compressed.set(handle.has_compressed_store().into());
    metrics.full_store.has_setting.set(handle.compacts_when_full().into());
    raise(&metrics.full_store.early_compactions, handle.early_compactions());
    metrics.own.auth_revision.set(gauge(handle.auth().revision()));
    metrics.own.raft_term.set(gauge(status.raft.term.load(Relaxed)));
    raise(&metrics.own.dropped_log_lines, telemetry::dropped_log_lines());
    let lock_times = handle.view().lock_times();
    metrics.own.index_lock_wait_seconds_max.set(lock_times.wait_max().as_secs_f64());
    metrics.own.index_lock_hold_seconds_max.set(lock_times.hold_max().as_secs_f64());
    let ready = status.ready.load(Relaxed);
    metrics.own.ready.set(ready.into());
    if ready {
        let counts = handle.view().counts();
        raise(&mvcc.puts, counts.puts);
        raise(&mvcc.deletes, counts.deletes);
        raise(&mvcc.ranges, counts.ranges + metrics.reads.ranges.load(Relaxed));
        raise(&mvcc.txns, counts.txns + metrics.reads.txns.load(Relaxed));
        mvcc.put_bytes.set(gauge(counts.put_bytes));
        mvcc.keys.set(gauge(handle.view().key_count()));
        let watches = handle.watches().hub().counts();
        metrics.watch.streams.set(gauge(watches.streams));
        metrics.watch.watchers.set(gauge(watches.watchers));
        metrics.watch.slow_watchers.set(gauge(watches.lagging));
        raise(&metrics.watch.events, watches.events);
        raise(&metrics.compaction.keys, counts.compacted_rows);
        raise(&metrics.own.value_reads, counts.value_reads);
        mvcc.current_revision.set(handle.view().current_revision());
        mvcc.compact_revision.set(handle.view().compact_revision());
    }
}

fn refresh_leases(metrics: &Metrics, handle: &Handle) {
    let lease = &metrics.lease;
    let counts = &handle.status().leases;
    raise(&lease.granted, counts.granted.load(Relaxed));
    raise(&lease.revoked, counts.revoked.load(Relaxed));
    raise(&lease.renewed, counts.renewed.load(Relaxed));
    raise(&lease.expired, counts.expired.load(Relaxed));
}

fn refresh_index_memory(metrics: &Metrics, handle: &Handle) {
    let memory = handle.index_memory();
    let metrics = &metrics.index_memory;
    metrics.bytes.set(gauge(memory.footprint.bytes));
    metrics.live_bytes.set(gauge(memory.footprint.live_bytes));
    metrics.capacity_bytes.set(gauge(memory.capacity.0));
    raise(&metrics.refused_writes, memory.refused_writes);
}

/// Both metrics are 0 without a quota.
fn refresh_quota(metrics: &Metrics, handle: &Handle) {
    let configured_bytes = handle.quota_status().configured_bytes.try_into().unwrap_or(0);
    metrics.space.quota_configured_bytes.set(configured_bytes);
    metrics.space.quota_bytes.set(handle.status().sizes.quota_bytes.load(Relaxed));
}

fn refresh_integrity(metrics: &Metrics, handle: &Handle) {
    metrics.repair.is_corrupt.set(handle.damage().is_some().into());
    metrics.repair.diverged_peers.set(gauge(handle.differing_peers().len() as u64));
}

fn refresh_disks(metrics: &Metrics, handle: &Handle, own_id: u64) {
    let reports = handle.disks();
    let gauges = &metrics.slow_disks;
    gauges.is_slow.reset();
    for member in handle.members().iter() {
        let report = if member.id == own_id { reports.own() } else { reports.of_peer(member.id) };
        let is_slow = report.is_some_and(|report| report.is_slow());
        let member_id = format!("{:x}", member.id);
        gauges.is_slow.with_label_values(&[member.label(), &member_id]).set(is_slow.into());
    }
    gauges.is_shedding.set(reports.is_shedding().into());
    raise(&gauges.transfers, reports.transfers());
}

fn gauge(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// Raises a counter to a total that another module counts.
fn raise(counter: &IntCounter, total: u64) {
    counter.inc_by(total.saturating_sub(counter.get()));
}

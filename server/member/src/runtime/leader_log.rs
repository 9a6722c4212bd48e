//! Logs who leads the cluster, and heartbeats that this member sent too late as its leader.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use quorate_logic::replica::RaftState;
use quorate_logic::state_machine::Member;

use crate::runtime::handle::Handle;
use crate::telemetry::{IntCounter, Metrics};

/// A heartbeat is late after this many intervals, as in etcd.
const LATE_INTERVALS: u32 = 2;

pub(super) struct LeaderLog {
    leader_id: u64,
    term: u64,
    /// When the last leader was lost. At the start of the process there was none either.
    lost: Instant,
    late_heartbeats: IntCounter,
}

impl LeaderLog {
    pub(super) fn new(metrics: &Metrics) -> Self {
        let late_heartbeats = metrics.raft.late_heartbeats.clone();
        Self { leader_id: 0, term: 0, lost: Instant::now(), late_heartbeats }
    }

    /// Logs that the leader was lost, or who leads now.
    pub(super) fn observe(&mut self, raft: &RaftState, handle: &Handle) {
        let former_id = self.leader_id;
        if (raft.leader_id, raft.term) == (former_id, self.term)
            || (raft.leader_id, former_id) == (0, 0)
        {
            return;
        }
        let is_deposed = raft.term > self.term;
        (self.leader_id, self.term) = (raft.leader_id, raft.term);
        if former_id != 0 {
            self.lost = Instant::now();
        }
        let (term, leaderless_ms) = (raft.term, self.lost.elapsed().as_millis());
        let own_id = handle.status().member_id.load(Relaxed);
        let named_id = if raft.leader_id == 0 { former_id } else { raft.leader_id };
        let members = handle.members();
        let named = members.iter().find(|member| member.id == named_id);
        let (leader, leader_id) = (named.map_or("", Member::label), format_args!("{named_id:x}"));
        match (raft.leader_id, former_id) {
            (0, former) if former != own_id && is_deposed => {
                tracing::info!(leader, leader_id, term, "another member stands for election");
            }
            (0, former) if former != own_id => {
                tracing::warn!(leader, leader_id, term, "lost the leader; an election follows");
            }
            (0, _) if is_deposed => {
                tracing::info!(term, "this member leads no more; another one stands for election");
            }
            (0, _) => tracing::warn!(term, "this member leads no more; no majority answers it"),
            (new, _) if new == own_id => {
                tracing::info!(term, leaderless_ms, "this member leads the cluster now");
            }
            _ => tracing::info!(leader, leader_id, term, leaderless_ms, "following a new leader"),
        }
    }

    /// Notes a tick, `elapsed` after the last one. Leaders send heartbeats with each tick.
    pub(super) fn ticked(&self, elapsed: Duration, interval: Duration, raft: &RaftState) {
        if raft.is_leader && !raft.leads_alone && elapsed > interval * LATE_INTERVALS {
            self.late_heartbeats.inc();
            let elapsed_ms = elapsed.as_millis();
            tracing::warn!(elapsed_ms, "sent heartbeats too late; the disk or the machine is slow");
        }
    }
}

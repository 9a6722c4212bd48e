//! Feeds the replica's comparison of disks with timed syncs and the peers' reports, and publishes the result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_logic::replica::{DiskReport, Replica, Syncs};
use quorate_logic::state_machine::Member;

/// The reports on disks, between the owner thread and the threads that serve peers and clients.
///
/// Until [`DiskReports::start`], the member neither reports nor compares disks, as in release 0.2.
#[derive(Default)]
pub struct DiskReports {
    clock: OnceLock<Box<dyn Fn() -> Duration + Send + Sync>>,
    /// The newest report of each peer that the owner thread has not taken yet.
    received: Mutex<BTreeMap<u64, DiskReport>>,
    published: Mutex<Published>,
}

#[derive(Default)]
struct Published {
    own: Option<DiskReport>,
    peers: BTreeMap<u64, DiskReport>,
    resting_peers: BTreeSet<u64>,
    transfers: u64,
}

impl DiskReports {
    /// Switches the comparison on. `clock` times the syncs; it returns the time since any fixed moment.
    pub fn start(&self, clock: impl Fn() -> Duration + Send + Sync + 'static) {
        self.clock.get_or_init(|| Box::new(clock));
    }

    /// Returns the report of this member, unless the comparison is off or has not begun.
    pub fn own(&self) -> Option<DiskReport> {
        self.published.lock().own
    }

    /// Passes the report of a peer to the owner thread.
    pub fn receive(&self, member_id: u64, report: DiskReport) {
        self.received.lock().insert(member_id, report);
    }

    /// Returns how often this member has begun a leadership transfer because of its slow disk.
    pub fn transfers(&self) -> u64 {
        self.published.lock().transfers
    }

    /// Returns whether a peer should be asked for its report now. An idle member asks less often.
    pub fn wants_report(&self, member_id: u64) -> bool {
        self.is_on() && !self.published.lock().resting_peers.contains(&member_id)
    }

    pub(crate) fn is_on(&self) -> bool {
        self.clock.get().is_some()
    }

    pub fn is_shedding(&self) -> bool {
        self.own().is_some_and(|own| own.is_shedding())
    }

    /// Returns the report of a connected peer.
    pub(crate) fn of_peer(&self, member_id: u64) -> Option<DiskReport> {
        self.published.lock().peers.get(&member_id).copied()
    }
}

/// Adds up the writes and syncs of the WAL between two ticks.
#[derive(Default)]
pub(super) struct SyncMeter {
    reports: Arc<DiskReports>,
    /// The writes that wait for their sync.
    unsynced: Syncs,
    synced: Syncs,
}

impl SyncMeter {
    pub(super) fn new(reports: Arc<DiskReports>) -> Self {
        Self { reports, ..Self::default() }
    }

    pub(super) fn now(&self) -> Option<Duration> {
        self.reports.clock.get().map(|clock| clock())
    }

    pub(super) fn wrote(&mut self, began: Option<Duration>, bytes: u64) {
        let Some((began, now)) = began.zip(self.now()) else { return };
        self.unsynced.time_us += now.saturating_sub(began).as_micros() as u64;
        self.unsynced.bytes += bytes;
    }

    pub(super) fn synced(&mut self, began: Option<Duration>) {
        self.wrote(began, 0);
        let batch = std::mem::take(&mut self.unsynced);
        self.synced.count += u64::from(began.is_some());
        self.synced.time_us += batch.time_us;
        self.synced.bytes += batch.bytes;
    }

    /// Lets the replica compare the disks after a tick. Returns whether the WAL should be synced even without entries.
    pub(super) fn compare(
        &mut self,
        replica: &mut Replica,
        handle: &super::Handle,
        elapsed_ms: u64,
    ) -> bool {
        if !self.reports.is_on() {
            return false;
        }
        let received = std::mem::take(&mut *self.reports.received.lock());
        let compared =
            replica.compare_disks(elapsed_ms, std::mem::take(&mut self.synced), received);

        // Only this thread publishes, so the former state cannot change meanwhile.
        let members = handle.members();
        let own_id = handle.status().member_id.load(Relaxed);
        for member in members.iter() {
            let (before, now) = match member.id == own_id {
                true => (self.reports.own(), Some(compared.own)),
                false => (self.reports.of_peer(member.id), compared.peers.get(&member.id).copied()),
            };
            log_change(member, before.unwrap_or_default(), now);
        }
        if let Some(successor) = members.iter().find(|it| Some(it.id) == compared.successor) {
            let successor = successor.label();
            tracing::warn!(successor, "transferring the leadership, because this disk is slow");
        }

        let mut published = self.reports.published.lock();
        published.own = Some(compared.own);
        published.peers = compared.peers;
        published.resting_peers = compared.resting_peers;
        published.transfers += u64::from(compared.successor.is_some());
        compared.wants_probe
    }
}

fn log_change(member: &Member, before: DiskReport, now: Option<DiskReport>) {
    let Some(now) = now.filter(|now| now.is_slow() != before.is_slow()) else { return };
    let member_id = format_args!("{:x}", member.id);
    let sync_ms = now.syncs.mean_us().unwrap_or(0) / 1000;
    let member = member.label();
    if now.is_slow() {
        tracing::warn!(
            member,
            member_id,
            sync_ms,
            "a member's disk is much slower than the others"
        );
    } else {
        tracing::info!(member, member_id, sync_ms, "a member's disk is no longer slower");
    }
}

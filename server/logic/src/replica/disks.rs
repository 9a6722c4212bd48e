//! Compares the disks of the members, and decides what a member with a slow disk gives up.
//!
//! Each member times the syncs of its WAL in *windows* of at least a second, and reports the last window to its peers.
//! A member rates only its own disk, so all members name the same slow members:
//!
//! ```text
//!         a quorum is much faster            for 8 windows           a quorum is healthy
//! Normal ------------------------> Suspect ---------------> Slow <---------------------> Shedding
//!   ^------------ otherwise ----------'                       |                             |
//!   '----------------- no quorum can be much faster, for 10 windows ------------------------'
//! ```
//!
//! A shedding member transfers the leadership, and asks clients to use other members.
//!
//! # Why this is safe
//!
//! - No rating reaches a commit, a read or a vote. A wrong rating causes at most an ordinary leadership transfer, and
//!   reconnects. So reports may be late, lost or wrong.
//! - A slow member votes, campaigns and serves as any other member. The cluster can elect whomever it could before.
//! - Only a minority sheds. A member begins to shed only while a quorum of other voters has just reported `Normal`.
//!   Such a voter needs more windows to become slow than a report stays fresh. So no member of that quorum sheds.
//!   The operator counts again before it takes a pod out of a Service.
//! - A member without reports, such as one of release 0.2, is neither slow nor evidence against another disk.
//!
//! # Limits
//!
//! - Larger batches get proportionally more time. So a follower's slow disk can stay unnoticed at tens of MB per second.
//! - An idle cluster notices a slow disk only at its next write. Only the WAL's disk counts.
//! - A hanging disk is not rated: it silences its member, and the others elect a leader as after a crash.
//! - A slow leader keeps the leadership while each quorum needs its disk, because no other leader would be faster.

use std::collections::{BTreeMap, BTreeSet};

/// The shortest window. A sync never spans two windows, because the thread that syncs also ends them.
const WINDOW_MS: u64 = 1000;
/// A suspect disk is slow after so many windows in a row. A disk that is slow for 5 s spoils at most 7 windows.
const SLOW_WINDOWS: u32 = 8;
/// A slow disk has recovered after so many windows in a row.
const RECOVERY_WINDOWS: u32 = 10;
/// A report is stale after so many windows without a newer one. The peer's disk may hang.
const STALE_WINDOWS: u32 = 3;
/// A member is idle once so many windows have ended since its last sync. By then it has the last window of each peer.
const IDLE_WINDOWS: u32 = 3;
/// An idle member asks for a peer's next report when the last one has this age, so that the report never becomes stale.
const IDLE_REPORT_WINDOWS: u32 = STALE_WINDOWS - 1;
const _: () =
    assert!(STALE_WINDOWS + IDLE_REPORT_WINDOWS < SLOW_WINDOWS, "only a minority may shed");

/// A disk with a shorter mean sync is never slow, however fast the other disks are.
const SLOW_SYNC_US_MIN: u64 = 25_000;
/// A disk is much slower than another disk if its syncs take this many times as long.
const SLOW_FACTOR: u64 = 4;
/// Up to this size, the time of a sync hardly depends on its bytes.
const SMALL_SYNC_BYTES: u64 = 256 << 10;

/// A new leader keeps the leadership for so many windows, so that a caller of `MoveLeader` sees its result.
const LEAD_WINDOWS_MIN: u32 = 5;
/// The longest pause between two transfers that fail. Each attempt holds writes for an election timeout.
const RETRY_WINDOWS_MAX: u32 = 600;

/// Syncs of the WAL, together with the writes before them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Syncs {
    pub count: u64,
    pub time_us: u64,
    pub bytes: u64,
}

impl Syncs {
    pub fn mean_us(self) -> Option<u64> {
        self.time_us.checked_div(self.count)
    }

    /// Returns whether `other` would have written these batches in a fraction of the time.
    ///
    /// Under heavy load, equal disks sync batches of different sizes. So the time of `other` is scaled up to the size of
    /// these batches, as if it were all bandwidth. That overrates it, which errs towards doing nothing.
    fn are_much_slower_than(self, other: Self) -> bool {
        let batch_bytes = |syncs: Self| (syncs.bytes / syncs.count.max(1)).max(SMALL_SYNC_BYTES);
        let scale = batch_bytes(self).div_ceil(batch_bytes(other));
        self.take_much_longer_than(Self { time_us: other.time_us.saturating_mul(scale), ..other })
    }

    /// Compares the mean times, whatever the sizes of the batches.
    fn take_much_longer_than(self, other: Self) -> bool {
        let Some((own_us, other_us)) = self.mean_us().zip(other.mean_us()) else { return false };
        own_us >= SLOW_SYNC_US_MIN && own_us / SLOW_FACTOR >= other_us
    }
}

/// How a member rates its own disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rating {
    #[default]
    Normal,
    /// The last window was slow. All members now measure their disks, even without writes.
    Suspect,
    Slow,
    /// The disk is slow, and the cluster works without this member.
    Shedding,
}

/// The state of a member's disk, as that member reports it to its peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskReport {
    /// Changes with each tick of the owner thread, and so stands still while the disk hangs.
    pub serial: u64,
    /// The last window with any sync.
    pub syncs: Syncs,
    pub rating: Rating,
    /// The member refuses the leadership, because its disk is almost full.
    pub is_low: bool,
}

impl DiskReport {
    /// Returns whether the disk has been much slower than the disks of a quorum for several seconds.
    pub fn is_slow(&self) -> bool {
        self.rating >= Rating::Slow
    }

    /// Returns whether the member asks clients to use other members.
    pub fn is_shedding(&self) -> bool {
        self.rating == Rating::Shedding
    }
}

struct Peer {
    report: DiskReport,
    /// The windows that have ended since the report arrived.
    age_windows: u32,
}

/// The reports of all members, and the rating of this member's disk.
#[derive(Default)]
pub(super) struct Disks {
    own: DiskReport,
    peers: BTreeMap<u64, Peer>,
    window: Syncs,
    window_ms: u64,
    /// The windows that have ended since the last sync.
    quiet_windows: u32,
    /// The length of the last tick.
    tick_ms: u64,
    /// The windows in a row that speak for the next rating: slow ones, or normal ones once the disk is slow.
    streak: u32,
    /// The windows for which this member has led since its election or its last attempt to transfer.
    led_windows: u32,
    /// The attempts to transfer since another member has led.
    attempts: u32,
}

/// The facts of a tick that the comparison needs.
#[derive(Clone, Copy)]
pub(super) struct Tick<'a> {
    pub(super) elapsed_ms: u64,
    /// The syncs since the last tick.
    pub(super) syncs: Syncs,
    pub(super) voters: &'a [u64],
    pub(super) is_voter: bool,
    pub(super) is_leader: bool,
    pub(super) has_leader: bool,
    pub(super) is_low: bool,
}

impl Disks {
    pub(super) fn own(&self) -> DiskReport {
        self.own
    }

    pub(super) fn peers(&self) -> impl Iterator<Item = (u64, DiskReport)> {
        self.peers.iter().map(|(id, peer)| (*id, peer.report))
    }

    /// Takes a report. A first report is stale: only a second serial shows that the peer's owner thread runs.
    pub(super) fn receive(&mut self, id: u64, report: DiskReport) {
        let peer = self.peers.entry(id).or_insert(Peer { report, age_windows: STALE_WINDOWS });
        if peer.report.serial != report.serial {
            *peer = Peer { report, age_windows: 0 };
        }
    }

    /// Forgets a peer that is disconnected. Its next process may run another release.
    pub(super) fn forget(&mut self, id: u64) {
        self.peers.remove(&id);
    }

    pub(super) fn tick(&mut self, tick: Tick<'_>) {
        self.own.serial += 1;
        self.own.is_low = tick.is_low;
        self.window.count += tick.syncs.count;
        self.window.time_us += tick.syncs.time_us;
        self.window.bytes += tick.syncs.bytes;
        if tick.syncs.count > 0 {
            self.quiet_windows = 0;
        }
        self.window_ms += tick.elapsed_ms;
        self.tick_ms = tick.elapsed_ms;
        if self.own.syncs.count == 0 {
            // During a roll, the leader may need to know a restarted member before its first window ends.
            self.own.syncs = self.window;
        }
        if !tick.is_leader {
            self.led_windows = 0;
        }
        if self.window_ms >= WINDOW_MS {
            self.end_window(tick);
        }
        if self.own.is_slow() {
            let sheds = self.is_dispensable(tick.voters);
            self.own.rating = if sheds { Rating::Shedding } else { Rating::Slow };
        }
    }

    fn end_window(&mut self, tick: Tick<'_>) {
        let syncs = std::mem::take(&mut self.window);
        self.window_ms = 0;
        self.quiet_windows = self.quiet_windows.saturating_add(1);
        // A window without syncs is no evidence.
        if syncs.count > 0 {
            self.own.syncs = syncs;
            self.rate(tick);
        }
        for peer in self.peers.values_mut() {
            peer.age_windows = peer.age_windows.saturating_add(1);
        }
        if tick.is_leader {
            self.led_windows = self.led_windows.saturating_add(1);
        } else if tick.has_leader {
            self.attempts = 0;
        }
    }

    /// Rates the window that has just ended.
    fn rate(&mut self, tick: Tick<'_>) {
        let is_faster = |peer: &DiskReport| self.own.syncs.are_much_slower_than(peer.syncs);
        let faster = self.fresh(tick.voters).filter(is_faster).count();
        if self.own.is_slow() {
            self.streak = if self.stays_slow(tick) { 0 } else { self.streak + 1 };
            if self.streak == RECOVERY_WINDOWS {
                self.begin(Rating::Normal);
            }
        } else if is_quorum(faster, tick.voters) {
            self.own.rating = Rating::Suspect;
            self.streak += 1;
            if self.streak == SLOW_WINDOWS {
                self.begin(Rating::Slow);
            }
        } else {
            self.begin(Rating::Normal);
        }
    }

    /// Returns whether a quorum may still be much faster than this slow disk.
    ///
    /// A silent voter counts as faster, so that the restart of another member does not clear the rating. Large batches
    /// are no excuse, because the slow syncs themselves make the batches large.
    fn stays_slow(&self, tick: Tick<'_>) -> bool {
        let is_faster = |peer: &DiskReport| self.own.syncs.take_much_longer_than(peer.syncs);
        let faster = self.fresh(tick.voters).filter(is_faster).count();
        let known = self.fresh(tick.voters).count() + usize::from(tick.is_voter);
        let silent = tick.voters.len().saturating_sub(known);
        faster > 0 && is_quorum(faster + silent, tick.voters)
    }

    fn begin(&mut self, rating: Rating) {
        self.own.rating = rating;
        self.streak = 0;
    }

    /// Returns whether a quorum of other voters is healthy. One stall of a peer does not end the shedding.
    fn is_dispensable(&self, voters: &[u64]) -> bool {
        let worst = if self.own.is_shedding() { Rating::Suspect } else { Rating::Normal };
        is_quorum(self.fresh(voters).filter(|peer| peer.rating <= worst).count(), voters)
    }

    /// Returns the fresh reports of those peers that are among `ids`.
    fn fresh(&self, ids: &[u64]) -> impl Iterator<Item = DiskReport> {
        let peers = ids.iter().filter_map(|id| self.peers.get(id));
        peers.filter(|peer| peer.age_windows < STALE_WINDOWS).map(|peer| peer.report)
    }

    /// Returns whether this member should sync although it has nothing to write.
    ///
    /// Without that, an idle cluster would neither confirm a slow disk nor see it recover. The peers sync too, or an
    /// old figure of theirs would blame one member for storage that all members share. A healthy cluster stays idle.
    ///
    /// A slow member that the cluster needs causes no probes. They would delay reads and heartbeats, which need no sync.
    pub(super) fn wants_probe(&self) -> bool {
        // An overwrite needs free space on a file system that copies on write.
        if self.peers.is_empty() || self.own.is_low {
            return false;
        }
        let mut reports = self.peers().map(|(_, report)| report).chain([self.own]);
        let is_in_doubt = reports.any(|it| matches!(it.rating, Rating::Suspect | Rating::Shedding));
        let is_idle = self.window.count == 0 && self.window_ms + self.tick_ms > WINDOW_MS / 2;
        let is_needed = self.own.rating == Rating::Slow;
        self.own.syncs.count == 0 || (is_in_doubt && is_idle && !is_needed)
    }

    /// Returns the peers that need not be asked for a report now. Hosters pay for this traffic between zones.
    ///
    /// While the cluster is idle and healthy, the reports do not change, and only have to stay fresh. So the first slow
    /// write finds the same evidence as if this member had asked all the time. That write also ends the idle time.
    pub(super) fn resting_peers(&self) -> BTreeSet<u64> {
        let mut reports = self.peers().map(|(_, report)| report).chain([self.own]);
        let is_healthy = reports.all(|report| report.rating == Rating::Normal);
        if self.quiet_windows < IDLE_WINDOWS || !is_healthy {
            return BTreeSet::new();
        }
        let recent = self.peers.iter().filter(|(_, peer)| peer.age_windows < IDLE_REPORT_WINDOWS);
        recent.map(|(id, _)| *id).collect()
    }

    /// Rates a peer as a successor. One slow window makes it suspect, because that choice is free.
    pub(super) fn rate_successor(&self, id: u64) -> Rating {
        let Some(Peer { report, .. }) = self.peers.get(&id) else { return Rating::Normal };
        let mut others = self.peers().map(|(_, other)| other).chain([self.own]);
        if report.is_slow() {
            Rating::Slow
        } else if others.any(|other| report.syncs.are_much_slower_than(other.syncs)) {
            Rating::Suspect
        } else {
            Rating::Normal
        }
    }

    /// Returns whether a transfer from this slow leader to a peer is known to help.
    pub(super) fn is_better_leader(&self, id: u64) -> bool {
        self.fresh(&[id]).any(|peer| {
            let is_healthy = peer.rating == Rating::Normal && !peer.is_low;
            is_healthy && self.own.syncs.are_much_slower_than(peer.syncs)
        })
    }

    /// Returns whether this member leads and should transfer the leadership now.
    ///
    /// Without a healthy quorum of other voters, each commit and each read would wait for this disk under any leader.
    pub(super) fn is_transfer_due(&self) -> bool {
        let pause_windows = LEAD_WINDOWS_MIN.saturating_mul(2_u32.saturating_pow(self.attempts));
        self.own.is_shedding() && self.led_windows >= pause_windows.min(RETRY_WINDOWS_MAX)
    }

    pub(super) fn transfer_began(&mut self) {
        self.led_windows = 0;
        self.attempts = self.attempts.saturating_add(1);
    }
}

fn is_quorum(count: usize, voters: &[u64]) -> bool {
    count > voters.len() / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST_US: u64 = 1000;
    const SLOW_US: u64 = 200_000;

    type Disk<'a> = &'a dyn Fn(usize, u64) -> Syncs;

    /// Members that exchange their reports after each tick. Member 0 leads.
    struct Cluster {
        members: Vec<Disks>,
        /// These members have stopped, but their connections are open.
        hanging: Vec<usize>,
        now_ms: u64,
        /// The members also ask the peers that are resting.
        always_asks: bool,
        requests: u64,
    }

    impl Cluster {
        fn new(members: usize) -> Self {
            let members = (0..members).map(|_| Disks::default()).collect();
            Self { members, hanging: Vec::new(), now_ms: 0, always_asks: false, requests: 0 }
        }

        /// Lets time pass. `syncs` gets a member and the time. Returns the worst rating of each member.
        fn run(&mut self, seconds: u64, syncs: impl Fn(usize, u64) -> Syncs) -> Vec<Rating> {
            let voters: Vec<u64> = (0..self.members.len() as u64).collect();
            let mut worst = vec![Rating::Normal; voters.len()];
            for _ in 0..10 * seconds {
                self.now_ms += 100;
                let reports: Vec<_> = self.members.iter().map(Disks::own).collect();
                for (at, member) in self.members.iter_mut().enumerate() {
                    if self.hanging.contains(&at) {
                        continue;
                    }
                    let resting = member.resting_peers();
                    for id in voters.iter().filter(|id| **id != at as u64) {
                        if self.always_asks || !resting.contains(id) {
                            member.receive(*id, reports[*id as usize]);
                            self.requests += 1;
                        }
                    }
                    member.tick(Tick {
                        elapsed_ms: 100,
                        syncs: syncs(at, self.now_ms),
                        voters: &voters,
                        is_voter: true,
                        is_leader: at == 0,
                        has_leader: true,
                        is_low: false,
                    });
                    worst[at] = worst[at].max(member.own.rating);
                }
                let shedding = self.members.iter().filter(|it| it.own.is_shedding()).count();
                assert!(2 * shedding < voters.len(), "{shedding} members shed");
            }
            worst
        }

        fn ratings(&self) -> Vec<Rating> {
            self.members.iter().map(|member| member.own.rating).collect()
        }
    }

    fn sync(is_slow: bool) -> Syncs {
        Syncs { count: 1, time_us: if is_slow { SLOW_US } else { FAST_US }, bytes: 100 }
    }

    fn with_slow_leader() -> Cluster {
        let mut cluster = Cluster::new(3);
        cluster.run(2, |_, _| sync(false));
        cluster.run(8, |at, _| sync(at == 0));
        assert_eq!(cluster.ratings(), [Rating::Shedding, Rating::Normal, Rating::Normal]);
        cluster
    }

    #[test]
    fn idle_member_asks_each_peer_every_two_seconds() {
        let mut cluster = Cluster::new(3);
        cluster.run(2, |_, _| sync(false));
        cluster.run(4, |_, _| Syncs::default());
        cluster.requests = 0;
        cluster.run(60, |_, _| Syncs::default());
        assert_eq!(cluster.requests, 3 * 2 * 30);
    }

    #[test]
    fn slow_disk_is_noticed_as_early_after_an_idle_time() {
        for load_ms in (20_000..24_000).step_by(100) {
            let [sparing, always] = [false, true].map(|always_asks| {
                let mut cluster = Cluster { always_asks, ..Cluster::new(3) };
                cluster.run(2, |_, _| sync(false));
                let syncs = |at, now_ms| match now_ms < load_ms {
                    true => Syncs::default(),
                    false => sync(at == 0),
                };
                Vec::from_iter((0..35).map(|_| cluster.run(1, syncs)))
            });
            assert_eq!(sparing, always, "the load begins after {load_ms} ms");
            assert_eq!(always.last().unwrap()[0], Rating::Shedding);
        }
    }

    #[test]
    fn ten_noisy_minutes_make_no_disk_slow() {
        let in_turn = |turn_ms: u64, disks: u64| {
            move |at, now_ms| sync(now_ms / turn_ms % disks == at as u64)
        };
        // Equal disks of 50 MB/s write the same bytes in batches of different sizes.
        let loaded = |at, _| {
            let count = if at == 0 { 1 } else { 30 };
            Syncs { count, time_us: 80_000 + count * 500, bytes: 4 << 20 }
        };
        let quick = |at, _| Syncs { time_us: if at == 0 { 20_000 } else { 100 }, ..sync(false) };
        let cases: [(&str, Disk); 6] = [
            ("three in turn", &in_turn(4900, 3)),
            ("two in turn", &in_turn(4900, 2)),
            ("all slow", &|_, now_ms| sync(now_ms > 3000)),
            ("a majority is slow", &|at, _| sync(at < 2)),
            ("heavy load", &loaded),
            ("slower, but quick enough", &quick),
        ];
        for (name, syncs) in cases {
            let worst = Cluster::new(3).run(600, syncs);
            assert!(worst.iter().all(|rating| *rating < Rating::Slow), "{name}: {worst:?}");
        }
    }

    #[test]
    fn only_a_minority_sheds_as_disks_change() {
        for members in 2..=5 {
            // Each set of slow disks follows each other set, before and after the former ones have recovered.
            for seconds in [9, 21] {
                let mut cluster = Cluster::new(members);
                for pair in 0..1_usize << (2 * members) {
                    for slow in [pair, pair >> members] {
                        cluster.run(seconds, |at, _| sync(slow >> at & 1 == 1));
                    }
                }
            }
        }
    }

    #[test]
    fn hanging_peer_ends_shedding_but_not_rating() {
        let mut cluster = with_slow_leader();
        cluster.hanging.push(2);
        cluster.run(4, |at, _| sync(at == 0));
        assert_eq!(cluster.run(60, |at, _| sync(at == 0))[0], Rating::Slow);
        assert_eq!(cluster.ratings()[0], Rating::Slow);
        assert!(!cluster.members[0].is_transfer_due());
        cluster.members.iter_mut().for_each(|member| member.window_ms = WINDOW_MS / 2);
        cluster.run(1, |_, _| Syncs::default());
        assert!(!cluster.members[..2].iter().any(Disks::wants_probe), "reads need the slow member");
    }

    #[test]
    fn disk_recovers_beside_one_faster_disk() {
        let mut cluster = with_slow_leader();
        cluster.run(11, |at, _| Syncs { time_us: [30_000, 30_000, FAST_US][at], ..sync(false) });
        assert_eq!(cluster.ratings(), [Rating::Normal; 3]);
    }

    #[test]
    fn large_batches_do_not_clear_the_rating() {
        let mut cluster = with_slow_leader();
        let bytes = |at| if at == 0 { 20 << 20 } else { 100_000 };
        cluster.run(30, |at, _| Syncs { bytes: bytes(at), ..sync(at == 0) });
        assert_eq!(cluster.ratings()[0], Rating::Shedding);
    }

    #[test]
    fn slow_successor_is_worse_than_suspect_one() {
        let mut cluster = with_slow_leader();
        cluster.run(2, |at, _| Syncs { time_us: [SLOW_US, 30_000, FAST_US][at], ..sync(false) });
        let ratings = [0, 1].map(|id| cluster.members[2].rate_successor(id));
        assert_eq!(ratings, [Rating::Slow, Rating::Suspect]);
    }

    #[test]
    fn idle_members_probe_until_the_disk_recovers() {
        let mut cluster = with_slow_leader();
        let probes = |cluster: &mut Cluster| {
            cluster.members.iter_mut().for_each(|member| member.window_ms = WINDOW_MS / 2);
            cluster.run(1, |_, _| Syncs::default());
            cluster.members.iter().filter(|member| member.wants_probe()).count()
        };
        assert_eq!(probes(&mut cluster), 3);
        cluster.run(11, |_, _| sync(false));
        assert_eq!(cluster.ratings(), [Rating::Normal; 3]);
        assert_eq!(probes(&mut cluster), 0);
    }

    #[test]
    fn failing_transfers_become_rare() {
        let mut cluster = with_slow_leader();
        let mut attempts = Vec::new();
        for second in 0..2000 {
            if cluster.members[0].is_transfer_due() {
                cluster.members[0].transfer_began();
                attempts.push(second);
            }
            cluster.run(1, |at, _| sync(at == 0));
        }
        assert_eq!(attempts, [0, 10, 30, 70, 150, 310, 630, 1230, 1830]);
    }

    #[test]
    fn successor_without_report_is_neither_poor_nor_better() {
        let mut cluster = with_slow_leader();
        assert!(cluster.members[0].is_better_leader(1));
        cluster.members[1].forget(0);
        cluster.members[0].forget(1);
        assert_eq!(cluster.members[1].rate_successor(0), Rating::Normal);
        assert!(!cluster.members[0].is_better_leader(1));
    }
}

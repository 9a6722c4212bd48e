//! Decides which quota of the store counts, while the settings change and differ between members.
//!
//! Each member has three numbers:
//!
//! | quota | is |
//! |---|---|
//! | *configured* | the size in the member's file or flag |
//! | *own* | the configured quota, but without a raise that still waits for room. The member reports it to its peers |
//! | *counting* | the own quota, or a larger one of the peers. Admission, early compaction and the alarm use it |
//!
//! A raise waits until every voter has reported a file system with room for it, because each voter must store whatever
//! any member admits. The last report of a voter that is down still counts. A voter of release 0.8 sends no report, and
//! would raise NOSPACE at its old quota, so a raise waits for it too.
//!
//! # Following the peers
//!
//! Quotas differ after a typo on one member, and for a minute whenever kubelets deliver a new file at different times.
//! A member with the smaller quota would then compact everybody's history as a leader, or stop everybody's writes with
//! NOSPACE. So a member follows a larger quota if every voter has room for it, or if half of the known voters have it.
//!
//! If only two voters are known, either quota may be the mistake. The larger one then counts even without room, because
//! its member admits that much anyway, and a compaction cannot be undone.
//!
//! - The greeting of a stream has the peer's report, and so precedes its Raft messages. A member therefore knows the quotas
//!   of a quorum when it wins an election, and that of its leader when it applies the first entry.
//! - A member reports only its own quota. If it reported the counting one, two members would keep each other's quota up
//!   for ever, and no quota could be lowered.
//! - A member without a file and without early compaction enforces its own flag, as etcd does.
//!
//! # Why this is safe
//!
//! A quota decides only what a member proposes. No result of an entry depends on it, so reports may be late or lost.

use std::collections::BTreeMap;

use super::{Replica, SpaceLimits};

/// The quota of a store that has none.
pub const NO_QUOTA: u64 = u64::MAX;

/// The most peers whose reports are kept. Beyond that, the reports of those that do not vote are dropped.
const REPORTS_MAX: usize = 64;

/// The facts that a member tells its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaReport {
    /// The member's own quota.
    pub quota_bytes: u64,
    /// The largest quota for which the member's file system has room, once the member has measured it.
    pub room_bytes: Option<u64>,
}

/// The voter for which a raised quota waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AwaitedVoter {
    pub id: u64,
    /// `None` if the voter has not reported its file system.
    pub room_bytes: Option<u64>,
}

/// The quotas of this member, for other threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaStatus {
    pub configured_bytes: u64,
    pub counting_bytes: u64,
    pub report: QuotaReport,
    /// Set while the configured quota is above the counting one.
    pub awaited: Option<AwaitedVoter>,
}

pub(super) struct BackendQuota {
    own_id: u64,
    status: QuotaStatus,
    /// The status that the owner thread has taken last.
    published: QuotaStatus,
    /// The member has a file for its quota, or a place where one may appear.
    has_file: bool,
    peers: BTreeMap<u64, QuotaReport>,
    /// The largest quota of any voter for which all voters have had room. Free space comes and goes, and must not take
    /// back a quota that the store may have used meanwhile.
    approved_bytes: u64,
}

impl QuotaStatus {
    /// Returns the status of a member that has just started with this quota.
    pub fn at_start(quota_bytes: u64) -> Self {
        Self {
            configured_bytes: quota_bytes,
            counting_bytes: quota_bytes,
            report: QuotaReport { quota_bytes, room_bytes: None },
            awaited: None,
        }
    }
}

impl BackendQuota {
    pub(super) fn new(own_id: u64, quota_bytes: u64) -> Self {
        Self {
            own_id,
            status: QuotaStatus::at_start(quota_bytes),
            published: QuotaStatus::at_start(quota_bytes),
            has_file: false,
            peers: BTreeMap::new(),
            approved_bytes: 0,
        }
    }

    /// Takes the size in the file. A lowered quota never waits.
    pub(super) fn configure(&mut self, quota_bytes: u64, needs_room: bool) {
        self.has_file = true;
        self.status.configured_bytes = quota_bytes;
        if !needs_room || quota_bytes < self.status.report.quota_bytes {
            self.status.report.quota_bytes = quota_bytes;
        }
    }

    /// Takes the report of a peer. `None` comes from a process of release 0.8, which may have replaced a newer one.
    fn receive(&mut self, id: u64, report: Option<QuotaReport>, voters: &[u64]) {
        if self.peers.len() >= REPORTS_MAX {
            self.peers.retain(|id, _| voters.contains(id));
        }
        let former = self.peers.remove(&id);
        if let Some(report) = report {
            // A peer that has just restarted has yet to measure its disk again.
            let room_bytes = report.room_bytes.or(former.and_then(|former| former.room_bytes));
            self.peers.insert(id, QuotaReport { room_bytes, ..report });
        }
    }

    /// Returns whether another voter has reported its quota, or there is no other voter.
    pub(super) fn is_cross_checked(&self, voters: &[u64]) -> bool {
        voters.len() == 1 || self.known_quotas(voters).count() > 1
    }

    /// Decides the counting quota. Returns it if it has changed.
    fn decide(&mut self, voters: &[u64], compacts_early: bool) -> Option<u64> {
        let configured_bytes = self.status.configured_bytes;
        let follows_peers = self.has_file || compacts_early;
        if follows_peers {
            self.approve_largest(voters);
        }
        if configured_bytes > self.status.report.quota_bytes {
            self.raise_own(voters);
        }

        let mut counting_bytes = self.status.report.quota_bytes;
        if follows_peers {
            let known = self.known_quotas(voters);
            let median_bytes = reached_by(&known, known.clone().count().div_ceil(2));
            counting_bytes = counting_bytes.max(self.approved_bytes).max(median_bytes);
        }

        let is_waiting = counting_bytes < configured_bytes;
        self.status.awaited = is_waiting.then(|| self.lacking(configured_bytes, voters)).flatten();
        let before_bytes = std::mem::replace(&mut self.status.counting_bytes, counting_bytes);
        (before_bytes != counting_bytes).then_some(counting_bytes)
    }

    fn approve_largest(&mut self, voters: &[u64]) {
        let largest_bytes = self.known_quotas(voters).max().unwrap_or(0);
        if largest_bytes < self.approved_bytes || self.lacking(largest_bytes, voters).is_none() {
            self.approved_bytes = largest_bytes;
        }
    }

    /// Takes the configured quota if every voter has room for it, and otherwise as much of it as the cluster has already.
    ///
    /// A member that joins gets its quota in the second way. So that quota survives the replacement of all members, even
    /// if it came from a flag and has never had the room.
    fn raise_own(&mut self, voters: &[u64]) {
        let configured_bytes = self.status.configured_bytes;
        // A new member knows no voter until it has applied their entries.
        let has_room = !voters.is_empty() && self.lacking(configured_bytes, voters).is_none();
        let majority_bytes = reached_by(&self.known_quotas(voters), voters.len() / 2 + 1);
        let agreed_bytes = majority_bytes.max(self.approved_bytes).min(configured_bytes);
        let own_bytes = &mut self.status.report.quota_bytes;
        *own_bytes = if has_room { configured_bytes } else { agreed_bytes.max(*own_bytes) };
    }

    /// Returns the own quotas of this member, and of the other voters that have reported.
    fn known_quotas<'a>(&'a self, voters: &'a [u64]) -> impl Iterator<Item = u64> + Clone + 'a {
        let others = voters.iter().filter(|id| **id != self.own_id);
        let reports = others.filter_map(|id| self.peers.get(id)).chain([&self.status.report]);
        reports.map(|report| report.quota_bytes)
    }

    /// Returns the first voter that is not known to have room for a quota.
    fn lacking(&self, quota_bytes: u64, voters: &[u64]) -> Option<AwaitedVoter> {
        voters.iter().find_map(|&id| {
            let is_own = id == self.own_id;
            let report = if is_own { Some(&self.status.report) } else { self.peers.get(&id) };
            let room_bytes = report.and_then(|report| report.room_bytes);
            let lacks_room = room_bytes.is_none_or(|room_bytes| room_bytes < quota_bytes);
            lacks_room.then_some(AwaitedVoter { id, room_bytes })
        })
    }
}

/// Returns the largest quota that at least `count` of these quotas reach, or 0.
fn reached_by(quotas: &(impl Iterator<Item = u64> + Clone), count: usize) -> u64 {
    let is_reached = |bytes: &u64| quotas.clone().filter(|other| other >= bytes).count() >= count;
    quotas.clone().filter(is_reached).max().unwrap_or(0)
}

impl Replica {
    /// Sets the quota with which this member starts. Call this before the first event.
    pub fn start_quota(&mut self, quota_bytes: u64) {
        self.space.quota = BackendQuota::new(self.config.member.id, quota_bytes);
    }

    /// Takes the largest quota for which this member's file system has room.
    pub fn set_quota_room(&mut self, room_bytes: u64) {
        self.space.quota.status.report.room_bytes = Some(room_bytes);
    }

    pub fn quota_status(&self) -> QuotaStatus {
        self.space.quota.status
    }

    /// Returns the former status if the status has changed since the last call.
    pub fn take_quota_change(&mut self) -> Option<QuotaStatus> {
        let quota = &mut self.space.quota;
        (quota.status != quota.published)
            .then(|| std::mem::replace(&mut quota.published, quota.status))
    }

    pub(super) fn take_quota_report(&mut self, id: u64, report: Option<QuotaReport>) {
        self.space.quota.receive(id, report, &self.progress.conf_state.voters);
        // The entries of that peer may be applied in this very turn.
        self.follow_quota();
    }

    /// Decides which quota counts, and passes a new one to early compaction and to the alarm.
    pub(super) fn follow_quota(&mut self) {
        let compacts_early = self.may_compact_early();
        let voters = &self.progress.conf_state.voters;
        let Some(quota_bytes) = self.space.quota.decide(voters, compacts_early) else { return };
        if let Some(early) = &mut self.space.early {
            early.change_quota(quota_bytes);
        }
        if let Some(below_bytes) = &mut self.space.alarm.disarm_below_bytes {
            *below_bytes = SpaceLimits::disarm_below_bytes(quota_bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOTERS: [u64; 3] = [1, 2, 3];

    /// Member 1 of three.
    struct Member(BackendQuota);

    impl Member {
        fn new(quota_bytes: u64, room_bytes: u64) -> Self {
            let mut quota = BackendQuota::new(1, quota_bytes);
            quota.status.report.room_bytes = Some(room_bytes);
            Self(quota)
        }

        fn counting(&mut self) -> u64 {
            self.0.decide(&VOTERS, true);
            self.0.status.counting_bytes
        }

        fn hears(&mut self, id: u64, quota_bytes: u64, room_bytes: u64) -> u64 {
            let report = QuotaReport { quota_bytes, room_bytes: Some(room_bytes) };
            self.0.receive(id, Some(report), &VOTERS);
            self.counting()
        }

        fn reads(&mut self, quota_bytes: u64) -> u64 {
            self.0.configure(quota_bytes, true);
            self.counting()
        }

        fn awaited(&self) -> Option<(u64, Option<u64>)> {
            self.0.status.awaited.map(|voter| (voter.id, voter.room_bytes))
        }
    }

    #[test]
    fn raise_waits_until_every_voter_has_room() {
        let mut member = Member::new(10, 19);
        assert_eq!((member.reads(20), member.awaited()), (10, Some((1, Some(19)))));
        member.0.status.report.room_bytes = Some(20);
        assert_eq!((member.hears(2, 10, 20), member.awaited()), (10, Some((3, None))));
        assert_eq!((member.hears(3, 10, 19), member.awaited()), (10, Some((3, Some(19)))));
        assert_eq!(member.hears(9, 10, 1), 10, "a learner's disk does not matter");
        assert_eq!((member.hears(3, 10, 20), member.awaited()), (20, None));
        assert_eq!(member.hears(3, 10, 1), 20, "a quota that has counted stays");
    }

    #[test]
    fn raise_waits_for_a_voter_that_went_back_to_an_old_release() {
        let mut member = Member::new(10, 99);
        member.hears(2, 10, 99);
        member.hears(3, 10, 99);
        member.0.receive(3, None, &VOTERS);
        assert_eq!((member.reads(20), member.awaited()), (10, Some((3, None))));
        assert_eq!(member.0.decide(&[1, 2], true), Some(20), "the voter was removed");
    }

    #[test]
    fn single_member_needs_only_its_own_room() {
        let mut quota = Member::new(10, 20).0;
        quota.configure(20, true);
        assert_eq!(quota.decide(&[], false), None, "a new member does not know the voters yet");
        assert_eq!(quota.decide(&[1], false), Some(20));
        quota.configure(30, false);
        assert_eq!(quota.decide(&[1], false), Some(30), "the flag allows this quota");
    }

    #[test]
    fn small_quota_of_one_member_yields_to_the_first_peer() {
        let mut member = Member::new(1, 0);
        assert_eq!(member.hears(2, 8, 0), 8);
        assert_eq!(member.hears(3, 8, 0), 8);
        assert_eq!(member.0.status.report.quota_bytes, 1);
        assert_eq!(member.0.decide(&VOTERS, false), Some(1), "a member may behave as etcd does");
    }

    #[test]
    fn only_another_voter_cross_checks_a_quota() {
        let mut member = Member::new(1, 0);
        member.hears(9, 8, 0);
        assert!(!member.0.is_cross_checked(&VOTERS), "a learner's quota does not count");
        assert!(member.0.is_cross_checked(&[1]));
        member.hears(2, 8, 0);
        assert!(member.0.is_cross_checked(&VOTERS));
        member.0.receive(2, None, &VOTERS);
        assert!(!member.0.is_cross_checked(&VOTERS), "the voter went back to release 0.8");
    }

    #[test]
    fn larger_quota_of_one_member_counts_only_with_room() {
        let mut member = Member::new(8, 20);
        member.hears(2, 8, 20);
        assert_eq!(member.hears(3, NO_QUOTA, 20), 8);
        assert_eq!(member.hears(3, 21, 20), 8);
        assert_eq!(member.hears(3, 16, 20), 16, "this member's file is late");
        assert_eq!(member.hears(2, 8, 15), 16, "the store may have grown meanwhile");
    }

    #[test]
    fn new_member_takes_the_quota_of_the_majority_but_no_waiting_raise() {
        let mut member = Member::new(2, 3);
        member.reads(80);
        member.hears(2, 8, 3);
        assert_eq!(member.0.status.report.quota_bytes, 2);
        assert_eq!((member.hears(3, 8, 3), member.awaited()), (8, Some((1, Some(3)))));
        assert_eq!(member.0.status.report.quota_bytes, 8);
    }

    #[test]
    fn lowered_quota_counts_once_all_voters_have_it() {
        let mut member = Member::new(8, 20);
        member.hears(2, 8, 20);
        member.hears(3, 8, 20);
        assert_eq!([member.reads(4), member.hears(2, 4, 20), member.hears(3, 4, 20)], [8, 8, 4]);
    }

    #[test]
    fn reports_of_strangers_are_bounded() {
        let mut member = Member::new(1, 0);
        member.hears(2, 8, 0);
        for id in 10..1000 {
            assert_eq!(member.hears(id, 99, 0), 8);
        }
        assert!(member.0.peers.len() <= REPORTS_MAX);
    }
}

//! The situations of a full store. Each begins with an empty store in a healthy cluster, and ends with its own checks.
//! The [promise](super::promise) holds throughout, so no situation has to check that its writes succeed.

use quorate_proto::etcdserverpb::CompactionRequest;

use super::QUOTA_BYTES;
use super::load::{Kind, LARGE_BYTES_MAX, SMALL_BYTES_MAX};
use crate::clients::tasks::Tasks;
use crate::clients::traffic::call;
use crate::clients::{Call, ReadPath};
use crate::cluster::run::Run;
use crate::cluster::situations::SECOND_US;
use crate::invariants::Violation;
use crate::member::plan::{WhenFull, log_limits};
use crate::model::Request;

type Situation = fn(&mut Run) -> Result<(), Violation>;

/// The seeds take turns. The number is prime, so that each situation meets each size of a cluster.
pub(super) const SITUATIONS: [Situation; 13] = [
    Run::stalled_flusher,
    Run::much_live_data,
    Run::skewed_history,
    Run::flood_beside_backup,
    Run::kept_values_beside_backup,
    Run::backup_of_leader,
    Run::backup_of_follower,
    Run::joining_member,
    Run::live_data_fills_store,
    Run::wrong_quotas,
    Run::leader_without_setting,
    Run::mistaken_deletion,
    Run::frozen_store_without_settings,
];

const PERCENT: u64 = QUOTA_BYTES / 100;
/// A write that waits for nothing takes less than this, also beside a flood.
const PASSING_US: u64 = 3 * SECOND_US;
/// The time for which a backup may delay writes, as the manual says.
const BACKUP_DELAY_US: u64 = 10 * SECOND_US;
/// The timeout of a request. A follower waits this long for a leader that shows no sign of compacting.
const TIMEOUT_US: u64 = 7 * SECOND_US;
/// The time that the cluster may need to free space, once nothing delays the compaction.
const COMPACTION_US: u64 = 5 * SECOND_US;

impl Run {
    /// With live data just below 85 %, the compaction comes at 90 %, and a flood succeeds.
    fn much_live_data(&mut self) -> Result<(), Violation> {
        self.write_until(Kind::Large, |run| run.size().live_bytes > LARGE_BYTES_MAX)?;
        self.grow_live_data(81)?;
        self.write_until(Kind::Small, |run| {
            run.size().used_bytes >= 90 * PERCENT || run.has_compacted()
        })?;
        let has_compacted = self.run_until(COMPACTION_US, Self::has_compacted)?;
        self.demand(has_compacted, "a nearly full store is compacted")?;

        // A compaction frees so little that a follower's writes wait, although the leader's store stays below the quota.
        let leader = self.begin_backup_on(self.leader()?)?;
        self.flood(&self.others_or_only(leader)[..1], Kind::Large, 1);
        self.await_end_of_backup()?;

        self.flood(&self.members(), Kind::Large, 2);
        self.run_for(COMPACTION_US)
    }

    /// A few old revisions hold most of the history, so half of the revisions is not half of the bytes.
    fn skewed_history(&mut self) -> Result<(), Violation> {
        self.write_until(Kind::Large, |run| run.size().used_bytes >= 80 * PERCENT)?;
        self.flood(&self.members(), Kind::Tiny, 2);
        self.await_step("the store is compacted", Self::has_compacted)
    }

    /// While a backup delays the compaction, large writes stop at 95 %, and small ones at 100 %.
    fn flood_beside_backup(&mut self) -> Result<(), Violation> {
        const WRITERS: usize = 8;
        let at = self.begin_backup_on(self.leader()?)?;
        self.flood(&[at], Kind::Large, WRITERS);
        self.await_step("large writes wait", |run| {
            run.has_waited(Kind::Large, 2 * SECOND_US) || !run.load().has_backup()
        })?;
        // Below 90 %, writes go as long as they fit the quota together.
        self.demand_pinned_size(QUOTA_BYTES)?;

        self.flood(&[at], Kind::Small, WRITERS);
        self.await_step("small writes wait", |run| {
            run.has_waited(Kind::Small, 2 * SECOND_US) || !run.load().has_backup()
        })?;
        self.demand_pinned_size(105 * PERCENT + WRITERS as u64 * SMALL_BYTES_MAX)
    }

    /// Puts with `ignore_value` look small, but their rows are large, so they must leave the reserve alone.
    fn kept_values_beside_backup(&mut self) -> Result<(), Violation> {
        let at = self.begin_backup_on(self.leader()?)?;
        // A single client lets the store pass 90 % before its next write is judged.
        self.flood(&[at], Kind::Large, 1);
        self.await_step("large writes wait", |run| {
            run.has_waited(Kind::Large, 2 * SECOND_US) || !run.load().has_backup()
        })?;
        self.demand_pinned_size(95 * PERCENT)?;

        self.flood(&[at], Kind::KeptValue, 1);
        self.run_for(4 * SECOND_US)?;
        // The value may grow between the admission of such a put and its application.
        self.demand_pinned_size(96 * PERCENT)
    }

    /// The followers compact, and their floods take the leader's store beyond the quota. Its small writes still pass.
    fn backup_of_leader(&mut self) -> Result<(), Violation> {
        let leader = self.begin_backup_on(self.leader()?)?;
        self.flood(&self.others_or_only(leader), Kind::Large, 1);
        self.flood(&[leader], Kind::Paced, 1);
        self.await_end_of_backup()?;
        self.demand(!self.has_waited(Kind::Paced, PASSING_US), "small writes pass a flood")
    }

    /// The other members compact again and again, so nothing but the end of the backup bounds its member's store.
    fn backup_of_follower(&mut self) -> Result<(), Violation> {
        let follower = self.others_or_only(self.leader()?)[0];
        self.begin_backup_on(follower)?;
        self.flood(&self.others_or_only(follower), Kind::Large, 2);
        // The member may lag, and it applies several writes in a turn.
        let bytes_max = self.promise().settings().far_above_bytes() + 30 * PERCENT;
        let is_beyond = |run: &Self| run.size_of(follower, -1) > bytes_max;
        self.await_step("the backup is cut off", |run| !run.load().has_backup() || is_beyond(run))?;
        self.demand(!self.load().has_backup(), "the store stays bounded")
    }

    /// Writes through any member pass a slow state transfer up to 150 % of the quota, and then end that transfer.
    fn joining_member(&mut self) -> Result<(), Violation> {
        if self.machines.len() < 3 {
            return self.backup_of_leader();
        }
        // With the whole log in memory, a leader would send that log, and no state.
        for machine in &mut self.machines {
            machine.node.member.plan_mut().log = log_limits(2000);
        }
        self.restart_all(QUOTA_BYTES, |_| true)?;
        // With much live data, the followers exceed their quota too, although they have compacted.
        let live_percent = *self.rng.pick(&[1, 72, 72]);
        self.grow_live_data(live_percent)?;
        self.write_until(Kind::Large, |run| run.size().used_bytes >= 60 * PERCENT)?;
        self.store().holds_transfers = true;
        let lost = self.follower()?;
        self.lose_disk(lost);
        self.await_step("a new member receives the state", Self::is_sending_state)?;
        let leader = self.leader()?;
        let serving =
            Vec::from_iter(self.members().into_iter().filter(|at| self.machines[*at].is_ready));

        let writer = *self.rng.pick(&serving);
        let kind = *self.rng.pick(&[Kind::Large, Kind::Large, Kind::Small]);
        self.flood(&[writer], kind, 2);
        let has_freed = |run: &Self| {
            run.machines[leader]
                .process
                .as_ref()
                .is_some_and(|process| process.handle.view().begun_compaction() > 0)
        };
        let is_late = |run: &Self| run.has_waited(kind, PASSING_US + SECOND_US);
        self.await_step("the transfer is cut off", |run| has_freed(run) || is_late(run))?;
        self.demand(has_freed(self), "writes pass a state transfer")?;
        let has_grown = self.promise().size_since(-1).put_bytes >= 149 * PERCENT;
        self.demand(has_grown, "writes end a state transfer only at 150 %")
    }

    /// The tombstones of a mistaken deletion fill the store. Neither they nor a few writes cost its values, or a backup.
    fn mistaken_deletion(&mut self) -> Result<(), Violation> {
        let (old_percent, live_percent) = *self.rng.pick(&[(0, 53), (30, 36), (1, 91), (1, 95)]);
        let old_kind = if old_percent > 1 { Kind::Large } else { Kind::Small };
        self.write_until(old_kind, |run| run.size().used_bytes >= old_percent * PERCENT)?;
        self.grow_live_data(live_percent)?;
        let leader = self.leader()?;
        let store = self.full_store.as_mut().expect("the scenario has a full store");
        store.load.begin_backup(leader, &self.machines[leader], true);
        let before_deletion = self.traffic.checker.history().model().revision();
        self.delete_ballast()?;
        // Little live data is left, so no write may fail, whichever member gets it.
        let refusals = self.traffic.no_space_total;
        self.store().promise.renew(refusals);
        self.run_for(BACKUP_DELAY_US + COMPACTION_US)?;
        self.demand(!self.has_compacted(), "a deletion starts no compaction")?;
        self.demand(self.load().has_backup(), "a deletion ends no backup")?;
        self.store().load.end_backups();

        // The old history may go meanwhile.
        self.write_until(Kind::Large, |run| run.size().put_bytes >= 80 * PERCENT)?;
        let revision = self.traffic.checker.history().model().revision();
        self.write_until(Kind::Paced, |run| {
            run.traffic.checker.history().model().revision() >= revision + 3
        })?;
        self.run_for(COMPACTION_US)?;
        let is_kept = self.promise().compacted() <= before_deletion;
        self.demand(is_kept, "a mass deletion stays until writes need its space")?;
        self.write_until(Kind::Large, |run| run.promise().compacted() > before_deletion)
    }

    /// Without any setting, history fills the store until a client compacts it. That client also freezes the store, and its
    /// alarm outlasts the member's. The members keep their default settings for the rest of the run.
    fn frozen_store_without_settings(&mut self) -> Result<(), Violation> {
        self.restart_all_with(QUOTA_BYTES, |_| WhenFull::CompactsAfterClient)?;
        self.write_until(Kind::Large, |run| run.traffic.no_space_total > 0)?;

        let frozen = self.any_member();
        self.call_leader(Call::Freeze(self.machines[frozen].id()))?;
        let revision = self.traffic.checker.history().model().revision();
        let compaction = Request::Compact(CompactionRequest { revision, physical: true });
        self.send_to(self.leader()?, compaction)?;
        self.end_writers()?;
        self.restart_all_with(QUOTA_BYTES, |_| WhenFull::CompactsAfterClient)?;
        self.store().promise.suspend();
        self.run_for(4 * COMPACTION_US)?;
        self.demand(self.count_alarms() == 1, "only the alarm of a member ends by itself")?;

        self.call_leader(Call::DisarmNoSpace)?;
        self.heal()?;
        self.write_until(Kind::Large, |run| run.promise().compacted() > revision)
    }

    /// A leader whose flusher hangs still commits, but stops applying. So only its followers see that the store is full.
    fn stalled_flusher(&mut self) -> Result<(), Violation> {
        self.write_until(Kind::Large, |run| run.size().used_bytes >= 20 * PERCENT)?;
        let leader = self.leader()?;
        self.machines[leader].node.stall_flusher();
        self.flood(&self.others_or_only(leader), Kind::Large, 2);
        self.run_until(4 * TIMEOUT_US, |run| run.has_waited(Kind::Large, TIMEOUT_US + PASSING_US))?;
        self.machines[leader].node.repair();
        Ok(())
    }

    /// Live data leaves too little history for a compaction, and then fills the store. The mass deletion that heals the
    /// cluster doubles the store, and its tombstones alone would fill it.
    fn live_data_fills_store(&mut self) -> Result<(), Violation> {
        self.grow_live_data(91)?;
        self.flood(&[self.leader()?], Kind::Small, 1);
        self.await_step("the store is compacted", Self::has_compacted)?;
        self.end_writers()?;
        let is_full = |run: &Self| run.size().live_bytes >= 95 * PERCENT + SMALL_BYTES_MAX;
        self.write_until(Kind::Ballast, |run| is_full(run) || run.traffic.no_space_total > 0)?;

        // Some seeds rewrite a key, so that history would be worth a compaction.
        let kind = *self.rng.pick(&[Kind::Small, Kind::Small, Kind::Ballast]);
        let bytes_max = QUOTA_BYTES + LARGE_BYTES_MAX;
        self.write_until(kind, |run| {
            run.traffic.no_space_total > 0 || run.size().used_bytes > bytes_max
        })?;
        self.demand(self.size().used_bytes <= bytes_max, "live data that does not fit is refused")?;

        if self.rng.percent(50) {
            // The members first see the doubled store at a start, where a mistyped quota would look alike.
            self.restart_all(QUOTA_BYTES, |_| false)?;
            self.delete_ballast()?;
            self.restart_all(QUOTA_BYTES, |_| true)?;
        }
        Ok(())
    }

    /// A mistyped quota costs no history, while a quota that was lowered by less refuses no write.
    fn wrong_quotas(&mut self) -> Result<(), Violation> {
        self.write_until(Kind::Large, |run| run.size().used_bytes >= 83 * PERCENT)?;
        self.set_quota(20 * PERCENT)?;
        self.write_until(Kind::Paced, |run| run.traffic.no_space_total > 0)?;
        self.run_for(COMPACTION_US)?;

        if self.rng.percent(50) {
            // A person frees too little. The rest of the history still belongs to that person.
            let revision = self.traffic.checker.history().model().revision() / 2;
            self.send_to(
                self.leader()?,
                Request::Compact(CompactionRequest { revision, physical: true }),
            )?;
            self.end_writers()?;
            self.run_for(COMPACTION_US)?;
            self.demand(
                self.promise().compacted() == revision,
                "a mistyped quota costs no history",
            )?;
        }
        self.set_quota(QUOTA_BYTES)?;
        self.heal()?;

        self.write_until(Kind::Large, |run| run.size().used_bytes >= 83 * PERCENT)?;
        self.set_quota(45 * PERCENT)?;
        self.flood(&self.members(), Kind::Large, 1);
        self.run_for(COMPACTION_US)?;
        self.heal()?;
        self.set_quota(QUOTA_BYTES)?;

        // One member has an eighth of the quota, and may lead. The promise keeps the quota of the others.
        if self.members().len() > 1 {
            let mistaken = self.any_member();
            self.restart_with_quota(mistaken, QUOTA_BYTES / 8)?;
            if self.rng.percent(70) {
                self.make_leader(mistaken)?;
            }
            self.flood(&self.members(), Kind::Large, 1);
            self.run_for(COMPACTION_US)?;
            self.end_writers()?;
        }
        self.restart_all(QUOTA_BYTES, |_| true)
    }

    /// Under a leader without the setting, a write waits for a bounded time, and is then refused. The stopped cluster
    /// heals after a restart with the setting.
    fn leader_without_setting(&mut self) -> Result<(), Violation> {
        let writer = self.any_member();
        let leader = self.others_or_only(writer)[0];
        self.restart_all(QUOTA_BYTES, |at| at == writer && at != leader)?;
        self.make_leader(leader)?;

        self.flood(&[writer], Kind::Large, 2);
        let is_late = |run: &Self| run.has_waited(Kind::Large, TIMEOUT_US + PASSING_US);
        self.await_step("a write is refused", |run| {
            run.traffic.no_space_total > 0 || is_late(run)
        })?;
        self.demand(!is_late(self), "no write waits for a leader without the setting")?;
        self.end_writers()?;
        self.restart_all(QUOTA_BYTES, |_| true)
    }
}

/// The parts of situations.
impl Run {
    fn flood(&mut self, members: &[usize], kind: Kind, writers: usize) {
        members.iter().for_each(|at| self.store().load.add_writers(*at, kind, writers));
    }

    /// Returns the other members, or this one if it is alone.
    fn others_or_only(&self, at: usize) -> Vec<usize> {
        let mut members = self.members();
        let is_alone = members.len() == 1;
        members.retain(|other| is_alone || *other != at);
        members
    }

    fn has_compacted(&self) -> bool {
        self.promise().compacted() > 0
    }

    fn has_waited(&self, kind: Kind, span_us: u64) -> bool {
        self.load().longest_wait_us(kind) >= span_us
    }

    /// Writes some history, and begins a slow backup of it on the member at `at`. Returns that position.
    fn begin_backup_on(&mut self, at: usize) -> Result<usize, Violation> {
        self.write_until(Kind::Large, |run| run.size().used_bytes >= 50 * PERCENT)?;
        let store = self.full_store.as_mut().expect("the scenario has a full store");
        store.load.begin_backup(at, &self.machines[at], true);
        Ok(at)
    }

    /// Runs until a flood has ended the backup, and has gone on.
    fn await_end_of_backup(&mut self) -> Result<(), Violation> {
        let is_late = |run: &Self| run.has_waited(Kind::Large, BACKUP_DELAY_US + COMPACTION_US);
        self.await_step("the backup is cut off", |run| !run.load().has_backup() || is_late(run))?;
        self.run_for(COMPACTION_US)?;
        self.demand(!is_late(self), "a backup delays writes for at most 10 s")
    }

    /// Returns the bytes that the member at `at` has applied, if its last finished compaction is at `compacted`.
    fn size_of(&self, at: usize, compacted: i64) -> u64 {
        let applied =
            self.machines[at].process.as_ref().map_or(1, |process| process.revisions().current);
        self.promise().size_at(applied, compacted).used_bytes
    }

    /// Checks the store of a member whose backup has delayed the first compaction.
    fn demand_pinned_size(&self, bytes_max: u64) -> Result<(), Violation> {
        let fits = self.promise().size_since(-1).used_bytes <= bytes_max;
        self.demand(fits, "writes wait for a delayed compaction")
    }

    /// Makes a call to the leader, and runs until it has an answer.
    fn call_leader(&mut self, made: Call) -> Result<(), Violation> {
        let leader = self.leader()?;
        let machine = &mut self.machines[leader];
        let process = machine.process.as_ref().expect("a leader runs");
        call(process, &mut machine.node.calls, made, ReadPath::Unary);
        self.end_writers()
    }

    fn make_leader(&mut self, at: usize) -> Result<(), Violation> {
        let leader = self.machines[self.leader()?].process.as_ref().expect("a leader runs");
        let (handle, id) = (leader.handle.clone(), self.machines[at].id());
        let mut request = Tasks::default();
        request.push((), Box::pin(async move { handle.transfer_leader(Some(id)).await }));
        request.poll_one(&mut self.rng);
        self.await_step("the leadership has moved", |run| {
            run.leader().is_ok_and(|leader| leader == at)
        })
    }
}

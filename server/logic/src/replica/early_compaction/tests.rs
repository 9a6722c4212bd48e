//! The decisions of [`EarlyCompactor`], for a quota of 100 MB.

use super::*;
use crate::replica::Ruling;

const MB: u64 = 1_000_000;
const POD_BYTES: u64 = 10_000;

struct Member {
    compactor: EarlyCompactor,
    facts: Facts,
}

impl Member {
    fn new(is_leader: bool, store: StoreBytes) -> Self {
        let compactor = EarlyCompactor::new(SpaceLimits::new(100 * MB, 2 * MB), 70, 10);
        let facts = Facts {
            term: 2,
            is_leader,
            may_compact: is_leader,
            has_caught_up: true,
            store,
            ..Facts::default()
        };
        Self { compactor, facts }
    }

    fn apply(&mut self, kind: CommandKind, after: StoreBytes) {
        let before = std::mem::replace(&mut self.facts.store, after);
        self.facts.applied_index += 1;
        let command = AppliedCommand { kind, term: self.facts.term, before, after };
        self.compactor.note_applied(&command, self.facts.now_tick);
        self.compactor.observe(&self.facts);
    }

    /// Replaces a value.
    fn put(&mut self, bytes: u64) {
        let store = self.facts.store;
        self.apply(CommandKind::Other, StoreBytes { all: store.all + bytes, ..store });
    }

    fn delete(&mut self, live_mb: u64, tombstones_mb: u64) {
        let StoreBytes { all, live, tombstones } = self.facts.store;
        let added = tombstones_mb * MB;
        let after = StoreBytes {
            all: all + added,
            live: live - live_mb * MB,
            tombstones: tombstones + added,
        };
        self.apply(CommandKind::Other, after);
    }

    fn tick(&mut self) -> Vec<SpaceAction> {
        self.facts.now_tick += 1;
        self.compactor.observe(&self.facts);
        self.compactor.tick(&self.facts, false)
    }

    fn needed_bytes(&self) -> Option<u64> {
        self.compactor.needed_bytes(&self.facts)
    }

    fn judge_pod(&self) -> Ruling {
        self.compactor.room(&self.facts).judge(POD_BYTES, 0)
    }
}

fn store(live_mb: u64, history_mb: u64) -> StoreBytes {
    StoreBytes { all: (live_mb + history_mb) * MB, live: live_mb * MB, tombstones: 0 }
}

#[test]
fn deletion_starts_no_compaction_and_hurries_no_backup() {
    for live_mb in [53, 92, 99] {
        let mut leader = Member::new(true, store(live_mb, 0));
        leader.put(1);
        leader.delete(live_mb, live_mb);
        // A client's compaction may wait for a backup meanwhile.
        leader.facts.compaction.is_compacting = true;
        assert_eq!(leader.needed_bytes(), None, "{live_mb} MB");
        assert!(!leader.tick().contains(&SpaceAction::HurryClients), "{live_mb} MB");
    }
}

#[test]
fn tombstones_take_no_room_from_writes() {
    let mut leader = Member::new(true, store(60, 0));
    leader.delete(60, 60);
    leader.put(20 * MB);
    assert_eq!((leader.needed_bytes(), leader.judge_pod()), (None, Ruling::Admit));
    leader.delete(0, 1);
    assert_eq!(leader.needed_bytes(), Some(0), "keys come and go, so older history may go");
    leader.put(11 * MB);
    assert_eq!(leader.needed_bytes(), Some(MB + 1));
}

#[test]
fn keys_of_a_mass_deletion_do_not_count_as_keys_that_come_and_go() {
    let mut leader = Member::new(true, store(95, 1));
    leader.apply(CommandKind::Other, store(97, 1));
    leader.delete(97, 97);
    assert_eq!(leader.needed_bytes(), None);
}

#[test]
fn mass_deletion_stays_until_writes_would_wait_for_its_space() {
    for (live_mb, write_bytes, has_alarm, is_urgent) in [
        (92, 100, false, false),
        (98, 100, false, false),
        (99, 100, false, true),
        (94, POD_BYTES, false, false),
        (95, POD_BYTES, false, true),
        (92, 100, true, true),
    ] {
        let mut leader = Member::new(true, store(live_mb, 0));
        leader.put(POD_BYTES);
        leader.delete(live_mb, 1);
        leader.put(write_bytes);
        leader.facts.alarms.has_member_alarm = has_alarm;
        let urgent_bytes = leader.compactor.urgent_bytes(&leader.facts);
        assert_eq!(urgent_bytes > 0, is_urgent, "{live_mb} MB and {write_bytes} B");

        // The search has found no older history.
        leader.compactor.spared_at = Some(leader.facts.compaction.revision);
        assert_eq!(leader.needed_bytes().is_some(), is_urgent, "{live_mb} MB and {write_bytes} B");
    }
}

#[test]
fn follower_neither_waits_for_a_sparing_leader_nor_gives_up_on_it() {
    let mut follower = Member::new(false, store(97, 0));
    follower.delete(97, 1);
    follower.put(100);
    assert_eq!(follower.judge_pod(), Ruling::Wait, "the compaction may be on its way");
    (0..1000).for_each(|_| drop(follower.tick()));
    assert_eq!(follower.compactor.room(&follower.facts).judge(4 * MB, 0), Ruling::Admit);

    follower.put(4 * MB);
    (0..40).for_each(|_| drop(follower.tick()));
    assert_eq!(follower.judge_pod(), Ruling::Wait, "the leader has seen that write too");
    (0..30).for_each(|_| drop(follower.tick()));
    assert_eq!(follower.judge_pod(), Ruling::Refuse, "the leader lacks the setting");
}

#[test]
fn only_the_alarm_of_a_member_asks_for_space() {
    let mut leader = Member::new(true, store(100, 0));
    leader.facts.alarms.has_alarm = true;
    leader.delete(50, 20);
    assert_eq!(leader.needed_bytes(), None);
    leader.facts.alarms.has_member_alarm = true;
    assert_eq!(leader.needed_bytes(), Some(10 * MB + 1));
}

#[test]
fn tombstones_count_only_under_an_alarm_that_comes_back_on_roomy_disks() {
    for (is_any_disk_low, expected) in [(false, Some(16 * MB + 1)), (true, None)] {
        let mut leader = Member::new(true, store(53, 0));
        leader.delete(53, 53);
        let mut need_with = |has_member_alarm, is_any_disk_low| {
            leader.facts.alarms.has_member_alarm = has_member_alarm;
            leader.facts.is_any_disk_low = is_any_disk_low;
            leader.tick();
            leader.needed_bytes()
        };
        assert_eq!([need_with(true, false), need_with(false, false)], [None, None]);
        assert_eq!(need_with(true, is_any_disk_low), expected);
    }
}

#[test]
fn follower_does_not_wait_for_a_leader_that_has_seen_no_write() {
    let mut follower = Member::new(false, store(10, 86));
    assert_eq!(follower.judge_pod(), Ruling::Admit);
    follower.put(POD_BYTES);
    assert_eq!(follower.judge_pod(), Ruling::Wait);
    follower.facts.term += 1;
    assert_eq!(follower.judge_pod(), Ruling::Admit);
}

#[test]
fn backup_of_the_leader_is_hurried_only_once_its_followers_lack_room() {
    let mut leader = Member::new(true, store(10, 84));
    leader.put(1);
    let fill = leader.facts.store.with_tombstones();
    leader.compactor.report.last =
        Some(EarlyCompaction { revision: 7, fill, freed_put_bytes: 42 * MB });
    leader.facts.compaction.revision = 7;
    leader.facts.compaction.is_compacting = true;
    assert!(!leader.tick().contains(&SpaceAction::HurryClients));
    leader.put(42 * MB);
    assert!(leader.tick().contains(&SpaceAction::HurryClients));
}

fn leader_with_transfer() -> Member {
    let mut leader = Member::new(true, store(10, 80));
    leader.facts.compaction.is_compacting = true;
    leader.facts.compaction.awaits_transfer = true;
    leader.put(1);
    leader
}

#[test]
fn writes_pass_a_transfer_up_to_150_percent_and_then_end_it() {
    let mut leader = leader_with_transfer();
    assert!(leader.tick().contains(&SpaceAction::Show(Sign::HeldByTransfer)));
    for _ in 90..150 {
        assert_eq!(leader.judge_pod(), Ruling::Admit);
        assert!(!leader.tick().contains(&SpaceAction::EndTransfers));
        leader.put(MB);
    }
    assert_eq!(leader.judge_pod(), Ruling::Wait);
    for _ in 0..100 {
        let actions = leader.tick();
        assert!(!actions.contains(&SpaceAction::EndTransfers), "the quorum may need the receiver");
    }
    leader.apply(CommandKind::Sign(Sign::HeldByTransfer), leader.facts.store);
    assert!(leader.tick().contains(&SpaceAction::EndTransfers));
}

#[test]
fn low_disk_ends_the_transfer_of_a_growing_store() {
    let mut leader = leader_with_transfer();
    leader.put(20 * MB);
    leader.tick();
    leader.facts.is_any_disk_low = true;
    assert!(leader.tick().contains(&SpaceAction::Show(Sign::Delayed)));
    assert_eq!(leader.judge_pod(), Ruling::Wait);
    leader.put(1);
    assert!(leader.tick().contains(&SpaceAction::EndTransfers));
}

#[test]
fn follower_exceeds_its_quota_only_while_its_leader_is_held() {
    let mut follower = Member::new(false, store(72, 30));
    follower.put(1);
    let mut judge_after = |sign, ticks| {
        follower.apply(CommandKind::Sign(sign), follower.facts.store);
        (0..ticks).for_each(|_| drop(follower.tick()));
        follower.judge_pod()
    };
    assert_eq!(judge_after(Sign::HeldByTransfer, 69), Ruling::Admit);
    assert_eq!(judge_after(Sign::Delayed, 0), Ruling::Wait);
    assert_eq!(judge_after(Sign::HeldByTransfer, 71), Ruling::Refuse);
}

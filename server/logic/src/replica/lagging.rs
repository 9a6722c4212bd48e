//! Members that lag too far for the log in memory.
//!
//! The leader sends them entries from its WAL, one [`Effect::ReadLog`] at a time. A member gets the whole state instead
//! if the WAL lacks its next entry, or if the member has no entry at all:
//!
//! ```text
//! leader     Effect::SendState          the state after entry 1234, read while writes go on
//! receiver   Event::OfferState          stored; needed, so Effect::InstallState, and the process starts again
//! leader     Event::StateSent           raft asks the receiver for its last entry, and sends what follows
//! ```
//!
//! The receiver needs the entries after 1234 when it is back. So the leader keeps them meanwhile: in memory as far
//! as they fit, and in the WAL as far as [`KeptLog`] allows.

use std::collections::BTreeMap;

use super::event::{Effect, Reply, RequestId};
use super::kept_log::{Hold, KeptLog, Mark, SpaceLeft};
use super::membership::has_caught_up;
use super::{LogLimits, Replica};
use crate::consensus::{ConfState, Gap, GapEntries, HardState};

/// Ticks in which a receiver has to start again with the new state, besides the time that sending took: a minute with
/// the default tick.
const RESTART_TICKS: u64 = 600;
/// A follower expects a healthy voter to lag by fewer ticks than this.
const MARK_TICKS: u64 = 20;

/// Members that were sent a state, and have not caught up with it.
#[derive(Default)]
pub(super) struct Lagging {
    members: BTreeMap<u64, Sent>,
    /// The applied index at the last multiple of [`MARK_TICKS`].
    mark_index: u64,
    /// The last entry that no peer needs, as far as a follower can tell.
    guessed_index: u64,
    kept_log: KeptLog,
    hold: Option<Hold>,
    /// The last entry that the WAL was allowed to release.
    released_index: u64,
}

struct Sent {
    /// The last entry in the state, or a later one that the member has since then.
    index: u64,
    begun_tick: u64,
    state_bytes: u64,
    /// The bytes of the entries up to `index` that the leader has applied.
    index_bytes: u64,
    /// The tick until which the leader keeps the entries after `index`. `None` while the state is being sent.
    until_tick: Option<u64>,
    /// The WAL was allowed to release the entries after `index`, so keeping later ones would not help this member.
    is_given_up: bool,
    /// Set while the leader reads its WAL for this member. The first read replays gigabytes, which is not the member's delay.
    read_tick: Option<u64>,
}

impl Replica {
    /// Starts to read the next entries for each of `members`, or sends the state.
    pub(super) fn serve_lagging(&mut self, members: Vec<u64>, effects: &mut Vec<Effect>) {
        for id in members {
            match self.consensus.open_gap(id) {
                Some(gap) => {
                    if let Some(sent) = self.leadership.lagging.members.get_mut(&id) {
                        sent.read_tick.get_or_insert(self.now_tick);
                    }
                    effects.push(Effect::ReadLog(gap));
                }
                None => self.send_state(id, effects),
            }
        }
    }

    /// Sends the entries that were read from the WAL. Without any, sends the state.
    pub(super) fn log_read(
        &mut self,
        gap: Gap,
        read: Option<GapEntries>,
        effects: &mut Vec<Effect>,
    ) {
        if let Some(sent) = self.leadership.lagging.members.get_mut(&gap.member_id)
            && let Some(read_tick) = sent.read_tick.take()
        {
            sent.until_tick = sent.until_tick.map(|until| until + (self.now_tick - read_tick));
        }
        if self.consensus.fill_gap(gap, read) {
            self.send_state(gap.member_id, effects);
        }
    }

    fn send_state(&mut self, to: u64, effects: &mut Vec<Effect>) {
        let (index, begun_tick) = (self.applied_index(), self.now_tick);
        let sent = Sent {
            index,
            begun_tick,
            index_bytes: self.progress.applied_bytes,
            until_tick: None,
            state_bytes: self.sizes().total_bytes,
            is_given_up: false,
            read_tick: None,
        };
        self.leadership.lagging.members.insert(to, sent);
        let capture = Box::new(self.capture());
        capture.history.mark_transfer();
        effects.push(Effect::SendState { to, capture });
    }

    pub(super) fn state_sent(&mut self, to: u64) {
        self.consensus.report_state_sent(to);
        if let Some(sent) = self.leadership.lagging.members.get_mut(&to) {
            // The receiver reads the state at its start, which takes about as long as sending it.
            let sending_ticks = self.now_tick - sent.begun_tick;
            sent.until_tick = Some(self.now_tick + sending_ticks + RESTART_TICKS);
        }
    }

    /// Decides whether this member needs a state that it has received.
    ///
    /// The log may have caught up meanwhile. Replacing it would then lose entries that this member has acknowledged.
    pub(super) fn take_offered_state(
        &self,
        id: RequestId,
        (index, term): (u64, u64),
        conf_state: ConfState,
        effects: &mut Vec<Effect>,
    ) {
        if index <= self.consensus.commit_index() || self.consensus.has_entry(index, term) {
            effects.push(Effect::Reply { id, reply: Reply::StateNotNeeded });
            return;
        }
        let hard_state = HardState { commit: index, ..self.consensus.hard_state() };
        effects.push(Effect::InstallState { index, term, conf_state, hard_state });
    }

    /// Guesses which entries this member would need as the next leader. Call it at each tick.
    ///
    /// A wrong guess is safe, because a leader reads older entries from its WAL. But that is slower, and the next commit
    /// may wait for it. With a low disk, the WAL may lack the entries too.
    pub(super) fn guess_unneeded_entries(&mut self) {
        if !self.now_tick.is_multiple_of(MARK_TICKS) {
            return;
        }
        let may_be_needed = self.healthy_voters() < self.voters().count()
            || self.leadership.has_slow_peer()
            || self.space.alarm.disk_is_low;
        let applied_index = self.applied_index();
        let Lagging { mark_index, guessed_index, .. } = &mut self.leadership.lagging;
        if !may_be_needed {
            *guessed_index = *mark_index;
        }
        *mark_index = applied_index;
    }

    pub fn set_log_limits(&mut self, limits: LogLimits) {
        self.config.log = limits;
    }

    /// Removes entries from memory that no other member is likely to need.
    pub(super) fn trim_log(&mut self) {
        let LogLimits { lone_bytes, cluster_bytes, sending_bytes } = self.config.log;
        let kept_bytes = if self.is_alone() { lone_bytes } else { cluster_bytes };
        if !self.leadership.lagging.members.is_empty() {
            self.forget_caught_up();
        }
        let applied_index = self.applied_index();
        match self.leadership.lagging.members.values().map(|sent| sent.index).min() {
            None => {
                let guessed_index = self.leadership.lagging.guessed_index;
                let unneeded_index = self.consensus.replicated_index().unwrap_or(guessed_index);
                self.consensus.trim(unneeded_index, lone_bytes);
                self.consensus.trim(applied_index, kept_bytes);
            }
            Some(needed_index) => {
                self.consensus.trim(needed_index, kept_bytes);
                self.consensus.trim(applied_index, sending_bytes);
            }
        }
    }

    /// Lets the WAL remove the flushed entries that no member is expected to need.
    pub(super) fn release_log(&mut self, effects: &mut Vec<Effect>) {
        let upto = self.releasable_index();
        self.leadership.lagging.released_index = upto;
        effects.push(Effect::ReleaseLog { upto });
    }

    /// Limits what lagging members cost. Call it at each tick.
    ///
    /// This also releases the WAL of a member that has caught up, even if no flush follows.
    pub fn tick_kept_log(&mut self, space: SpaceLeft, effects: &mut Vec<Effect>) {
        self.limit_hold(space);
        self.leadership.lagging.kept_log.is_disk_tight = space.is_disk_tight;
        let released_index = self.leadership.lagging.released_index;
        // Before the first flush of this process, `released_index` is 0, and nothing was held back.
        if released_index > 0 && self.releasable_index() > released_index {
            self.release_log(effects);
        }
    }

    /// Ends the transfers that delay a compaction, if the store's growth becomes harmful. They are repeated later.
    fn limit_hold(&mut self, mut space: SpaceLeft) {
        if !self.view.is_compaction_held_by_transfer() {
            self.leadership.lagging.hold = None;
            return;
        }
        // With early compaction, writes go on beyond the quota, and that module ends the transfer.
        space.quota_bytes = space.quota_bytes.filter(|_| !self.may_compact_early());
        let store_bytes = self.sizes().total_bytes;
        let hold = self.leadership.lagging.hold.get_or_insert_with(|| Hold::new(store_bytes));
        if hold.is_harmful(store_bytes, space) {
            self.view.expire_transfers();
        }
    }

    fn releasable_index(&mut self) -> u64 {
        let flushed_index = self.flushing.flushed_index();
        let applied = Mark { index: self.applied_index(), bytes: self.progress.applied_bytes };
        let state_bytes = self.sizes().total_bytes;
        let Lagging { members, kept_log, .. } = &mut self.leadership.lagging;
        kept_log.is_disk_tight |= self.space.alarm.disk_is_low;
        kept_log.advance(applied, state_bytes);
        if !self.consensus.is_leader() {
            return flushed_index;
        }

        for sent in members.values_mut() {
            let has = Mark { index: sent.index, bytes: sent.index_bytes };
            sent.is_given_up |= !kept_log.serves_receiver(has, sent.state_bytes);
        }
        let of_receivers = members.values().filter(|sent| !sent.is_given_up).map(|sent| sent.index);
        let ConfState { voters, learners } = &self.progress.conf_state;
        let of_others = voters
            .iter()
            .chain(learners)
            .filter_map(|id| self.consensus.matched_index(*id))
            .filter(|matched_index| kept_log.serves_member(*matched_index));
        of_receivers.chain(of_others).fold(flushed_index, u64::min)
    }

    fn forget_caught_up(&mut self) {
        let (applied_index, now_tick) = (self.applied_index(), self.now_tick);
        let applied_bytes = self.progress.applied_bytes;
        let consensus = &self.consensus;
        self.leadership.lagging.members.retain(|id, sent| {
            let Some(matched) = consensus.matched_index(*id) else { return false };
            let has_state = matched >= sent.index;
            if matched > sent.index {
                // The sizes of single entries are not kept, so the lag shrinks in proportion.
                let entries = applied_index.max(matched) - sent.index;
                sent.index_bytes +=
                    (applied_bytes - sent.index_bytes) / entries * (matched - sent.index);
                (sent.index, sent.until_tick) = (matched, Some(now_tick + RESTART_TICKS));
                // The member advances, so `--max-wals` has kept its entries.
                sent.is_given_up = false;
            }
            let is_done = has_state && has_caught_up(matched, applied_index);
            let is_late =
                sent.read_tick.is_none() && sent.until_tick.is_some_and(|until| until <= now_tick);
            consensus.is_leader() && !is_done && !is_late
        });
    }
}

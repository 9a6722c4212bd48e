//! The contact of this member with its cluster: whether a request can succeed here now, and whether the leader has exited.
//!
//! A follower is in contact while it hears from its leader and has a link to it. A leader is in contact while it hears from
//! a quorum. A member cannot tell its own isolation from a lost quorum, so both are [`Contact::Lost`].
//!
//! The contact only decides where and how long a request waits before it enters Raft. No read, commit or lease depends on it.

use std::collections::BTreeMap;

use super::Replica;

/// An election by timeouts ends within this many of them. Until then, other members would serve a client no sooner.
const LOST_TIMEOUTS: u64 = 2;
/// After this many timeouts, even an election with a split vote has ended.
const QUORUM_TIMEOUTS: u64 = 4;
/// A link is steady after this many ticks. A broken link is dialed again sooner.
const STEADY_TICKS: u64 = 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Contact {
    /// The member has known no leader since its start.
    #[default]
    Never,
    Current,
    /// An election is under way, or there was no contact for half an election timeout.
    Doubtful,
    /// The member is *cut off*.
    Lost,
}

#[derive(Default)]
pub(super) struct Contacts {
    /// The tick of the last message of each member.
    heard: BTreeMap<u64, u64>,
    /// The newest tick since which the leader, or a whole quorum, has been heard.
    confirmed_tick: Option<u64>,
    /// The tick at which `confirmed_tick` last grew. Slow followers answer seldom, but they keep it growing.
    renewed_tick: u64,
}

impl Replica {
    pub(super) fn note_message(&mut self, from: u64) {
        // Any other sender must not grow the map.
        let is_known = self.progress.conf_state.voters.contains(&from)
            || self.consensus.soft_state().leader_id == from;
        if is_known {
            self.leadership.contacts.heard.insert(from, self.now_tick);
        }
    }

    pub(super) fn update_contact(&mut self) {
        if self.leadership.contacts.confirmed_tick == Some(self.now_tick) {
            return;
        }
        let leader_id = self.consensus.soft_state().leader_id;
        let confirmed_tick = if self.consensus.is_leader() {
            self.quorum_heard_tick()
        } else {
            self.heard_tick(leader_id).filter(|_| self.leadership.is_connected(leader_id))
        };
        if confirmed_tick > self.leadership.contacts.confirmed_tick {
            self.leadership.contacts.confirmed_tick = confirmed_tick;
            self.leadership.contacts.renewed_tick = self.now_tick;
        }
    }

    pub fn contact(&self) -> Contact {
        let election_ticks = self.config.consensus.election_ticks as u64;
        let silent_ticks = self.now_tick - self.leadership.contacts.renewed_tick;
        if self.leadership.contacts.confirmed_tick.is_none() {
            Contact::Never
        } else if silent_ticks >= LOST_TIMEOUTS * election_ticks {
            Contact::Lost
        } else if 2 * silent_ticks > election_ticks || self.consensus.soft_state().leader_id == 0 {
            Contact::Doubtful
        } else {
            Contact::Current
        }
    }

    /// Returns whether this member votes, and has had contact lately. An election does not change the result.
    pub fn is_in_quorum(&self) -> bool {
        let contacts = &self.leadership.contacts;
        let silent_ticks_max = QUORUM_TIMEOUTS * self.config.consensus.election_ticks as u64;
        contacts.confirmed_tick.is_some()
            && self.now_tick - contacts.renewed_tick < silent_ticks_max
            && self.progress.conf_state.voters.contains(&self.config.member.id)
    }

    fn heard_tick(&self, id: u64) -> Option<u64> {
        let is_own = id == self.config.member.id;
        if is_own { Some(self.now_tick) } else { self.leadership.contacts.heard.get(&id).copied() }
    }

    /// Returns the newest tick since which a quorum has been heard.
    fn quorum_heard_tick(&self) -> Option<u64> {
        let ticks = self.progress.conf_state.voters.iter().filter_map(|id| self.heard_tick(*id));
        ticks.filter(|tick| self.is_quorum(|id| self.heard_tick(id) >= Some(*tick))).max()
    }

    fn is_quorum(&self, counts: impl Fn(u64) -> bool) -> bool {
        let voters = &self.progress.conf_state.voters;
        2 * voters.iter().filter(|id| counts(**id)).count() > voters.len()
    }

    /// Suspects the leader if its process seems to have exited.
    ///
    /// Links that break together point to the network, or to a proxy. They also return in any order, and the leader must
    /// not lose that race. So the links to a quorum of the other voters have to be steady.
    pub fn note_exit(&mut self, id: u64) {
        if self.has_steady_quorum(id) {
            self.consensus.suspect(id);
        }
    }

    /// Ends a suspicion once the steady links are no quorum any more.
    pub(super) fn check_suspicion(&mut self) {
        if !self.has_steady_quorum(0) {
            self.consensus.end_suspicion();
        }
    }

    fn has_steady_quorum(&self, without_id: u64) -> bool {
        let is_steady = |id: u64| {
            let since = self.leadership.connected_since(id);
            id != without_id && since.is_some_and(|since| since + STEADY_TICKS <= self.now_tick)
        };
        self.is_quorum(|id| id == self.config.member.id || is_steady(id))
    }
}

//! The invariants between the members of a cluster.

use std::collections::BTreeMap;

use quorate_logic::consensus::ConfState;
use quorate_logic::state_machine::{Alarm, Member};

use super::Violation;
use crate::history::Revisions;
use crate::history::leases::HeldLeases;
use crate::member::RunningMember;

/// The leaders and states that members have had so far.
#[derive(Debug, Default)]
pub struct Agreement {
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
    /// The state after an entry of the log, for each entry after which a member was seen.
    states: BTreeMap<u64, AppliedState>,
}

/// The state of a member, except for its keys, whose rows are compared when they are applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedState {
    pub revisions: Revisions,
    pub leases: HeldLeases,
    pub alarms: Vec<Alarm>,
    pub members: Vec<Member>,
    /// Raft's configuration.
    pub conf_state: ConfState,
}

impl AppliedState {
    pub(crate) fn of(process: &RunningMember) -> Self {
        Self {
            revisions: process.revisions(),
            leases: process.leases(),
            alarms: process.handle.alarms().to_vec(),
            members: process.handle.members().to_vec(),
            conf_state: process.conf_state(),
        }
    }
}

impl Agreement {
    /// Records the leader of a term. Returns whether the leader is new.
    ///
    /// # Errors
    /// Another member has led the same term.
    pub fn leads(&mut self, member_id: u64, term: u64) -> Result<bool, Violation> {
        match self.leaders.insert(term, member_id) {
            None => Ok(true),
            Some(leader_id) if leader_id == member_id => Ok(false),
            Some(leader_id) => {
                let text = format!("members {leader_id} and {member_id} both led term {term}");
                Err(Violation::new("each term has one leader", text))
            }
        }
    }

    /// Returns whether any member has led this term.
    pub(crate) fn had_leader(&self, term: u64) -> bool {
        self.leaders.contains_key(&term)
    }

    /// Records the state of a member that has applied the log up to the entry `index`. Returns whether no member has
    /// applied more.
    ///
    /// # Errors
    /// Another member had another state after the same entry.
    pub fn applied(&mut self, index: u64, state: AppliedState) -> Result<bool, Violation> {
        if let Some(known) = self.states.get(&index).filter(|known| **known != state) {
            let text =
                format!("after entry {index} a member has {state:?}\n  and another {known:?}");
            return Err(Violation::new("equal logs give equal states", text));
        }
        let ConfState { voters, learners } = &state.conf_state;
        let mut in_raft: Vec<u64> = voters.iter().chain(learners).copied().collect();
        in_raft.sort_unstable();
        if !state.members.iter().map(|member| member.id).eq(in_raft) {
            let text = format!("after entry {index}: {:?} and {state:?}", state.conf_state);
            return Err(Violation::new("raft and the member list have the same members", text));
        }
        self.states.insert(index, state);
        Ok(self.applied_index() == index)
    }

    /// Returns the newest state of any member.
    pub fn newest(&self) -> Option<&AppliedState> {
        self.states.last_key_value().map(|(_, state)| state)
    }

    /// Returns the newest entry that any member was seen to have applied.
    pub fn applied_index(&self) -> u64 {
        self.states.last_key_value().map_or(0, |(index, _)| *index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_two_leaders_and_different_states() {
        let mut agreement = Agreement::default();
        assert_eq!([1, 1].map(|id| agreement.leads(id, 5)), [Ok(true), Ok(false)]);
        assert!(agreement.leads(2, 5).is_err());
        let state = |current| AppliedState {
            revisions: Revisions { current, compacted: -1 },
            leases: HeldLeases::default(),
            alarms: Vec::new(),
            members: Vec::new(),
            conf_state: ConfState::default(),
        };
        assert_eq!(agreement.applied(8, state(2)), Ok(true));
        assert_eq!(agreement.applied(7, state(2)), Ok(false));
        assert_eq!(agreement.applied(8, state(2)), Ok(true));
        assert!(agreement.applied(8, state(3)).is_err());
    }
}

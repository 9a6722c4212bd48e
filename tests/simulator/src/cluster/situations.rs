//! The parts of scenarios that play one situation in an otherwise healthy cluster.

use super::machine::Machine;
use super::run::Run;
use crate::invariants::Violation;
use crate::network::Quality;

/// Packets stay in order, as on a healthy connection. Each overtaken append would cost a slow member several syncs.
pub(super) const IN_ORDER: Quality = Quality { delay_us_max: 0, slow: 0, loss: 0 };

pub(super) const SECOND_US: u64 = 1_000_000;

impl Run {
    /// Returns whether all members vote and serve.
    pub(super) fn is_formed(&self) -> bool {
        self.machines.iter().all(|machine| {
            let voters = machine.process.as_ref().map(|process| process.conf_state().voters.len());
            machine.is_ready && voters == Some(self.machines.len())
        })
    }

    pub(super) fn newest_term(&self) -> u64 {
        let processes = self.machines.iter().filter_map(|machine| machine.process.as_ref());
        processes.map(|process| process.published().raft.term).max().unwrap_or(0)
    }

    pub(super) fn leader(&self) -> Result<usize, Violation> {
        let leading_term = |(at, machine): (usize, &Machine)| {
            let raft = machine.process.as_ref()?.published().raft;
            raft.is_leader.then_some((raft.term, at))
        };
        let newest = self.machines.iter().enumerate().filter_map(leading_term).max();
        let missing = || Violation::new("a healthy cluster serves", "no leader".to_owned());
        newest.map(|(_, at)| at).ok_or_else(missing)
    }

    pub(super) fn follower(&mut self) -> Result<usize, Violation> {
        let members = self.machines.len();
        Ok((self.leader()? + 1 + self.rng.index(members - 1)) % members)
    }
}

pub(super) fn require(holds: bool, invariant: &'static str) -> Result<(), Violation> {
    match holds {
        true => Ok(()),
        false => Err(Violation::new(invariant, "see the event log".to_owned())),
    }
}

//! The NOSPACE alarm of this member, and the writes that it refuses.
//!
//! As in etcd, a client whose write exceeds the quota can see the NOSPACE alarm afterwards. So the refusal
//! waits until the alarm is applied. Thousands of writes may be refused until then. They share one proposal
//! of the alarm.

use bytes::Bytes;

use super::early_compaction::EarlyCompactor;
use super::event::{Effect, Reply, RequestError, RequestId};
use crate::logic::state_machine::{Alarm, AlarmKind, StateMachine, internal};

/// The most refused writes that wait for the alarm. Further ones get their refusal at once.
const REFUSED_MAX: usize = 10_000;

/// The time between two checks whether the alarm can be disarmed.
const DISARM_INTERVAL_MS: u64 = 5_000;

pub(super) struct NoSpaceAlarm {
    /// The NOSPACE alarm of this member.
    alarm: Alarm,
    /// The leader disarms the alarms when its data is smaller than this. `None` if an operator has to do so.
    disarm_below_bytes: Option<u64>,
    since_check_ms: u64,
    /// Free space is low.
    pub(super) disk_is_low: bool,
    /// The tick from which the alarm may be proposed again. The last proposal is lost then.
    next_proposal_tick: u64,
    /// Refused writes with the ticks at which they time out, ascending.
    refused: Vec<(RequestId, u64)>,
    /// Prevents the alarm, with `--quorate-compact-when-full`.
    pub(super) early: Option<EarlyCompactor>,
}

impl NoSpaceAlarm {
    pub(super) fn new(member_id: u64, disarm_below_bytes: Option<u64>) -> Self {
        Self {
            alarm: Alarm { member_id, kind: AlarmKind::NoSpace },
            disarm_below_bytes,
            since_check_ms: 0,
            disk_is_low: false,
            next_proposal_tick: 0,
            refused: Vec::new(),
            early: None,
        }
    }

    /// Returns whether the alarm is raised.
    pub(super) fn has_alarm(&self, machine: &StateMachine) -> bool {
        machine.has_alarm(self.alarm)
    }

    /// Returns the command that raises the alarm. `None` if the alarm is raised, or was proposed in the last
    /// `again_ticks`.
    pub(super) fn propose_alarm(
        &mut self,
        now_tick: u64,
        again_ticks: u64,
        machine: &StateMachine,
    ) -> Option<Bytes> {
        if now_tick < self.next_proposal_tick || self.has_alarm(machine) {
            return None;
        }
        self.next_proposal_tick = now_tick + again_ticks;
        Some(internal::raise(self.alarm))
    }

    /// Advances the clock. Returns whether to call [`NoSpaceAlarm::disarm`] now.
    pub(super) fn is_disarm_check_due(&mut self, elapsed_ms: u64) -> bool {
        self.since_check_ms += elapsed_ms;
        let is_due = self.since_check_ms >= DISARM_INTERVAL_MS;
        if is_due {
            self.since_check_ms = 0;
        }
        is_due && self.disarm_below_bytes.is_some()
    }

    /// Returns the commands that disarm the alarms of all members, if there is enough space again. A member that raised
    /// its alarm may be gone.
    pub(super) fn disarm(&self, in_use_bytes: u64, machine: &StateMachine) -> Vec<Bytes> {
        let below_bytes = self.disarm_below_bytes.unwrap_or(0);
        if in_use_bytes >= below_bytes || self.disk_is_low {
            return Vec::new();
        }
        let alarms = machine.alarms().filter(|alarm| alarm.kind == AlarmKind::NoSpace);
        alarms.map(|alarm| internal::disarm(*alarm)).collect()
    }

    /// Refuses a write as soon as the alarm is raised.
    pub(super) fn refuse(&mut self, refused: (RequestId, u64), effects: &mut Vec<Effect>) {
        if self.refused.len() < REFUSED_MAX {
            self.refused.push(refused);
        } else {
            reply(refused.0, effects);
        }
    }

    /// Returns whether refused writes wait for the alarm.
    pub(super) fn has_waiting(&self) -> bool {
        !self.refused.is_empty()
    }

    /// Answers the refused writes, after the alarm was raised. If the alarm is disarmed, it may be proposed
    /// again at once.
    pub(super) fn alarm_raised(&mut self, effects: &mut Vec<Effect>) {
        self.next_proposal_tick = 0;
        self.refused.drain(..).for_each(|(id, _)| reply(id, effects));
    }

    /// Answers refused writes that have reached their deadline.
    pub(super) fn expire(&mut self, now_tick: u64, effects: &mut Vec<Effect>) {
        let late = self.refused.partition_point(|&(_, deadline_tick)| deadline_tick <= now_tick);
        self.refused.drain(..late).for_each(|(id, _)| reply(id, effects));
    }
}

fn reply(id: RequestId, effects: &mut Vec<Effect>) {
    effects.push(Effect::Reply { id, reply: Reply::Failed(RequestError::NoSpace) });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_refusals_are_limited() {
        let (mut space, mut effects) = (NoSpaceAlarm::new(1, None), Vec::new());
        for id in 0..REFUSED_MAX as u64 + 3 {
            space.refuse((RequestId(id), 5), &mut effects);
        }
        assert_eq!(effects.len(), 3, "writes above the limit are refused at once");
        space.expire(5, &mut effects);
        assert_eq!(effects.len(), REFUSED_MAX + 3);
        assert!(!space.has_waiting());
    }
}

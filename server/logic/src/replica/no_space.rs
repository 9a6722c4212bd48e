//! The NOSPACE alarm of this member, and the writes that it refuses.
//!
//! As in etcd, a client whose write exceeds the quota can see the NOSPACE alarm afterwards. So the refusal
//! waits until the alarm is applied. Thousands of writes may be refused until then. They share one proposal
//! of the alarm.
//!
//! # The end of the alarm
//!
//! The leader disarms an alarm that a member has raised, once the store has had room for [`DISARM_DELAY_MS`]. A client
//! may raise NOSPACE too, to freeze the store. That alarm stays until a client disarms it.
//!
//! An alarm that etcd or release 0.8 has stored may be either. It counts as a member's if this member has seen it in a
//! nearly full store or on a low disk, or if the settings already ended every alarm on release 0.8.

use bytes::Bytes;

use super::Replica;
use super::event::{Effect, Reply, RequestError, RequestId};
use crate::state_machine::{
    Alarm, AlarmAction, AlarmKind, Command, Raiser, Request, StateMachine, internal,
};

/// The most refused writes that wait for the alarm. Further ones get their refusal at once.
const REFUSED_MAX: usize = 10_000;

/// The time for which the store must have had room before the leader disarms an alarm, or tries that again.
const DISARM_DELAY_MS: u64 = 5_000;

pub(super) struct NoSpaceAlarm {
    /// The NOSPACE alarm of this member.
    alarm: Alarm,
    /// The leader disarms the alarms when its data is smaller than this. `None` if an operator has to do so.
    pub(super) disarm_below_bytes: Option<u64>,
    /// See [`Config::disarms_unknown_alarms`](super::Config::disarms_unknown_alarms).
    disarms_unknown: bool,
    /// The store or the disk has been nearly full since NOSPACE was raised.
    was_full: bool,
    /// Any NOSPACE alarm was a member's at the last tick.
    has_member_alarm: bool,
    /// The time for which the store has had room under such an alarm.
    roomy_ms: u64,
    /// Free space is low.
    pub(super) disk_is_low: bool,
    /// The tick from which the alarm may be proposed again. The last proposal is lost then.
    next_proposal_tick: u64,
    /// Refused writes with the ticks at which they time out, ascending.
    refused: Vec<(RequestId, u64)>,
}

impl NoSpaceAlarm {
    pub(super) fn new(
        member_id: u64,
        disarm_below_bytes: Option<u64>,
        disarms_unknown: bool,
    ) -> Self {
        Self {
            alarm: Alarm { member_id, kind: AlarmKind::NoSpace },
            disarm_below_bytes,
            disarms_unknown,
            was_full: false,
            has_member_alarm: false,
            roomy_ms: 0,
            disk_is_low: false,
            next_proposal_tick: 0,
            refused: Vec::new(),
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
        Some(internal::lack_space(self.alarm.member_id))
    }

    /// Returns whether any member had raised NOSPACE at the last tick. The alarm of a client does not count.
    pub(super) fn has_member_alarm(&self) -> bool {
        self.has_member_alarm
    }

    /// Advances the time for which the store has had room. `used_bytes` count against the quota.
    pub(super) fn tick(&mut self, elapsed_ms: u64, used_bytes: u64, machine: &StateMachine) {
        let is_full = self.disarm_below_bytes.map(|bytes| used_bytes >= bytes || self.disk_is_low);
        let is_raised = machine.is_raised(AlarmKind::NoSpace);
        self.was_full = is_raised && (self.was_full || is_full == Some(true));
        let has_member_alarm = self.member_alarms(machine).next().is_some();
        self.has_member_alarm = has_member_alarm;
        let has_room = has_member_alarm && is_full == Some(false);
        self.roomy_ms = if has_room { self.roomy_ms + elapsed_ms } else { 0 };
    }

    fn member_alarms(&self, machine: &StateMachine) -> impl Iterator<Item = Alarm> {
        let alarms = machine.alarms().copied().filter(|alarm| alarm.kind == AlarmKind::NoSpace);
        alarms.filter(move |alarm| match machine.raiser(*alarm) {
            Some(raiser) => raiser == Raiser::Member,
            None => self.was_full || self.disarms_unknown,
        })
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

impl Replica {
    /// Disarms the alarms of all members, if the store has had room for long enough. A member that raised one may be gone.
    pub(super) fn disarm_no_space(&mut self) {
        if self.space.alarm.roomy_ms < DISARM_DELAY_MS || self.leading_term().is_none() {
            return;
        }
        self.space.alarm.roomy_ms = 0;
        // Apply disarms an alarm regardless of its raiser, as release 0.8 does. So if the log already has a client's freeze
        // that is not applied yet, our entry would follow it and end it. This check and the append are one step, so any
        // other freeze comes after our entry, and stays.
        if self.consensus.unapplied_commands().any(is_freeze) {
            return;
        }
        let disarms = self.space.alarm.member_alarms(&self.machine).map(internal::disarm).collect();
        // If Raft refuses them, the next attempt follows after the delay.
        let _ = self.consensus.propose(disarms);
    }
}

/// Returns whether a client raises an alarm with this command.
fn is_freeze(command: &Bytes) -> bool {
    Request::decode(command.clone()).is_ok_and(|request| {
        let raises = matches!(request.command, Command::Alarm(AlarmAction::Activate(_)));
        raises && Raiser::of(&request) == Some(Raiser::Client)
    })
}

fn reply(id: RequestId, effects: &mut Vec<Effect>) {
    effects.push(Effect::Reply { id, reply: Reply::Failed(RequestError::NoSpace) });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_refusals_are_limited() {
        let mut space = NoSpaceAlarm::new(1, None, false);
        let mut effects = Vec::new();
        for id in 0..REFUSED_MAX as u64 + 3 {
            space.refuse((RequestId(id), 5), &mut effects);
        }
        assert_eq!(effects.len(), 3, "writes above the limit are refused at once");
        space.expire(5, &mut effects);
        assert_eq!(effects.len(), REFUSED_MAX + 3);
        assert!(!space.has_waiting());
    }
}

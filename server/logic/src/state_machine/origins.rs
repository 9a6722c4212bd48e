//! Records who has raised a NOSPACE alarm, and who has compacted the store.
//!
//! No result of an entry depends on these records. They only guide what a member proposes and admits. So members stay equal
//! although release 0.8 keeps neither record, and opens a store that has them.

use bytes::Bytes;

use super::apply::StateMachine;
use super::command::Request;
use super::flush::Table;
use super::records::{Alarm, AlarmKind};

/// The key of [`PastCompactions`] in the meta table.
pub(super) const PAST_COMPACTIONS: Bytes = Bytes::from_static(b"past_compactions");

/// Marks the command by which a member raises NOSPACE, in place of the revision of its author's permissions. Every release
/// ignores that revision in an alarm without a request ID.
pub(super) const MEMBER_MARK: u64 = u64::MAX;

/// The origin of a NOSPACE alarm. It is the value of the alarm's record.
///
/// Release 0.8 ignores that value, but removes it together with the alarm. So a later alarm never inherits the value
/// after a downgrade and a second upgrade. But release 0.8 does not note that a client has taken over a member's alarm, and
/// an alarm that etcd or release 0.8 has stored has no known raiser.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Raiser {
    /// A member lacked space.
    Member,
    /// A client wants to stop all writes.
    Client,
}

/// The kinds of compactions that a store has had.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PastCompactions {
    /// A client has compacted the store, and so has shown that its history may go.
    pub(crate) by_client: bool,
    /// A leader has compacted the store for lack of space.
    pub(crate) was_early: bool,
}

impl Raiser {
    /// Returns who has proposed a command that raises NOSPACE, if the command says so.
    ///
    /// A missing request ID does not prove that a member has, because the migration drops the IDs of etcd's last entries.
    pub(crate) fn of(request: &Request) -> Option<Self> {
        match (request.id, request.author.revision) {
            (0, MEMBER_MARK) => Some(Self::Member),
            (0, _) => None,
            _ => Some(Self::Client),
        }
    }

    pub(super) fn encode(self) -> Bytes {
        Bytes::from_static(match self {
            Self::Member => b"member",
            Self::Client => b"client",
        })
    }

    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        [Self::Member, Self::Client].into_iter().find(|raiser| raiser.encode() == value)
    }
}

impl PastCompactions {
    pub(super) fn encode(self) -> Bytes {
        vec![u8::from(self.by_client), u8::from(self.was_early)].into()
    }

    /// A newer version may append further bytes.
    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let [by_client, was_early, ..] = value else { return None };
        Some(Self { by_client: *by_client != 0, was_early: *was_early != 0 })
    }
}

impl StateMachine {
    /// Returns who has raised a NOSPACE alarm, if that is known.
    pub(crate) fn raiser(&self, alarm: Alarm) -> Option<Raiser> {
        self.raisers.get(&alarm).copied()
    }

    pub(crate) fn past_compactions(&self) -> PastCompactions {
        self.past_compactions.unwrap_or_default()
    }

    /// Begins the record of compactions in a store of etcd or of release 0.8, which has none.
    ///
    /// Such a store does not say who has compacted it. But its owner has already let history go, by a client or by a
    /// setting, unless a restore or a survivor's bump has left the compaction. `has_real_compaction` tells the two apart.
    pub fn infer_past_compactions(&mut self, has_real_compaction: impl FnOnce() -> bool) {
        if self.past_compactions.is_none() {
            let by_client = has_real_compaction();
            self.set_past_compactions(PastCompactions { by_client, was_early: false });
        }
    }

    pub(crate) fn note_early_compaction(&mut self) {
        self.set_past_compactions(PastCompactions { was_early: true, ..self.past_compactions() });
    }

    pub(super) fn note_client_compaction(&mut self) {
        self.set_past_compactions(PastCompactions { by_client: true, ..self.past_compactions() });
    }

    /// Raises an alarm. A client takes over the alarm of a member, so that its freeze outlasts the lack of space.
    pub(super) fn raise(&mut self, alarm: Alarm, raiser: Option<Raiser>) {
        let is_new = self.alarms.insert(alarm);
        let raiser = raiser.filter(|_| alarm.kind == AlarmKind::NoSpace);
        let takes_over = raiser == Some(Raiser::Client) && self.raiser(alarm) != raiser;
        if is_new || takes_over {
            self.raisers.extend(raiser.map(|raiser| (alarm, raiser)));
            self.mark(
                Table::Alarms,
                alarm.encode(),
                Some(raiser.map_or_else(Bytes::new, Raiser::encode)),
            );
        }
    }

    fn set_past_compactions(&mut self, past: PastCompactions) {
        if self.past_compactions.replace(past) != Some(past) {
            self.mark(Table::Meta, PAST_COMPACTIONS, Some(past.encode()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::ConfState;
    use crate::state_machine::{Restored, internal, with_id};

    /// Returns the state after a restart, and the state of a member that has received it.
    fn copies(machine: &mut StateMachine) -> [StateMachine; 2] {
        let sent = machine.inventory((1, 1), ConfState::default()).to_rows(-1, -1);
        [machine.take_dirty(), sent].map(|rows| Restored::from_rows(rows).unwrap().machine)
    }

    #[test]
    fn alarm_belongs_to_a_client_once_any_client_has_raised_it() {
        use Raiser::{Client, Member};
        let alarm = Alarm { member_id: 1, kind: AlarmKind::NoSpace };
        for (raisers, expected) in
            [([Member, Member], Member), ([Member, Client], Client), ([Client, Member], Client)]
        {
            let mut machine = StateMachine::default();
            for raiser in raisers {
                machine.raise(alarm, Some(raiser));
            }
            for copy in copies(&mut machine) {
                assert_eq!(copy.raiser(alarm), Some(expected), "{raisers:?}");
            }
        }
    }

    #[test]
    fn command_without_an_id_is_a_members_only_with_the_mark() {
        let alarm = Alarm { member_id: 1, kind: AlarmKind::NoSpace };
        let commands =
            [internal::lack_space(1), internal::raise(alarm), with_id(internal::raise(alarm), 5)];
        let raisers = commands.map(|command| Raiser::of(&Request::decode(command).unwrap()));
        assert_eq!(raisers, [Some(Raiser::Member), None, Some(Raiser::Client)]);
    }

    #[test]
    fn only_a_store_without_the_record_is_judged_by_its_compaction() {
        for has_real_compaction in [false, true] {
            let mut machine = StateMachine::default();
            machine.infer_past_compactions(|| has_real_compaction);
            machine.note_early_compaction();
            for mut copy in copies(&mut machine) {
                copy.infer_past_compactions(|| true);
                let expected = PastCompactions { by_client: has_real_compaction, was_early: true };
                assert_eq!(copy.past_compactions(), expected);
            }
        }
    }
}

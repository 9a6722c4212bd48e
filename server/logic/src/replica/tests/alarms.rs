//! Which NOSPACE alarms end by themselves.

use super::*;
use crate::state_machine::{AlarmKind, Table, TableRow};

const OWN: Alarm = Alarm { member_id: MEMBER_ID, kind: AlarmKind::NoSpace };
const SECOND: Event = Event::Tick { elapsed_ms: 1000 };

fn disarming_leader() -> Lone {
    let mut lone = Lone::leading();
    lone.replica.space.alarm.disarm_below_bytes = Some(1000);
    lone
}

fn freeze() -> Event {
    Event::Propose { id: RequestId(9), command: with_id(internal::raise(OWN), 9) }
}

/// Returns the alarms after a minute.
fn lasting_alarms(lone: &mut Lone) -> Vec<Alarm> {
    for _ in 0..60 {
        lone.run([SECOND]);
        lone.sync();
    }
    lone.replica.alarms()
}

#[test]
fn alarm_of_a_member_ends_once_there_is_room() {
    let mut lone = disarming_leader();
    lone.run([Event::FreeSpace { is_low: true }]);
    assert_eq!(lasting_alarms(&mut lone), [OWN]);
    lone.run([Event::FreeSpace { is_low: false }]);
    assert_eq!(lasting_alarms(&mut lone), []);
}

/// The freeze meets the member's alarm at each moment of the leader's attempt to end that alarm.
#[test]
fn freeze_stays_however_it_races_with_the_end_of_a_members_alarm() {
    for (seconds_before, seconds_unsynced) in (0..8).flat_map(|before| [(before, 0), (before, 3)]) {
        let mut lone = disarming_leader();
        lone.run([refused(1)]);
        lone.sync();
        lone.run((0..seconds_before).map(|_| SECOND).chain([freeze()]));
        lone.run((0..seconds_unsynced).map(|_| SECOND));
        assert_eq!(lasting_alarms(&mut lone), [OWN], "{seconds_before} {seconds_unsynced}");
    }
}

#[test]
fn alarm_of_an_older_release_ends_only_after_a_lack_of_space() {
    let mut lone = disarming_leader();
    let stored = TableRow { table: Table::Alarms, key: OWN.encode(), value: Some(Bytes::new()) };
    let mut rows = lone.replica.capture().inventory.to_rows(-1, -1);
    rows.push(stored);
    lone.replica.machine = Restored::from_rows(rows).unwrap().machine;
    assert_eq!(lasting_alarms(&mut lone), [OWN], "a client may have frozen the store");

    lone.run([Event::FreeSpace { is_low: true }, SECOND, Event::FreeSpace { is_low: false }]);
    assert_eq!(lasting_alarms(&mut lone), []);
}

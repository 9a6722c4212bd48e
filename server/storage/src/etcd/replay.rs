//! Finds the entry with which the database of etcd 3.4 really ends.
//!
//! That release stores its applied index only with a change of keys or users. A later lease, alarm, compaction or
//! `auth enable` reaches the database without the index. So a replay from the stored index can revive a refused write:
//!
//! ```text
//! entry 7   put a              the stored index
//! entry 8   put b, lease 5     refused, because the lease is unknown
//! entry 9   grant lease 5      in the database, so a replay of entry 8 succeeds
//! ```
//!
//! Up to the real end, no entry after the stored index has changed a key. Most replays of such entries lead to the
//! same database again; [`find_doubt`] names the exceptions. For those, the earlier entries of the WAL tell which leases
//! and alarms existed. The database has all entries up to the first one after which these facts agree with it.
//!
//! A change of users that the database has already would become an empty entry. A lagging peer would replicate that
//! entry, and never get the change. So the WAL must begin after such a change: see [`skip_changes_of_users`].

use std::collections::{BTreeMap, BTreeSet};

use quorate_logic::auth::Change;
use quorate_logic::consensus::{Entry, EntryKind};
use quorate_logic::state_machine::{Alarm, AlarmAction, AlarmKind, Command, Request};

use super::commands::puts_of;
use super::{EtcdError, Image, Log, database};

/// etcd refuses to grant a longer lease.
const LEASE_TTL_S_MAX: i64 = 9_000_000_000;

/// State that etcd 3.4 stores without the applied index, and that decides whether it refuses an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fact {
    Lease(i64),
    Alarm(Alarm),
    AuthEnabled,
}

/// An entry, reduced to its relation to the facts.
#[derive(Clone, Debug)]
enum Step {
    /// A put, or a transaction with puts, and the leases that it names.
    Put(Vec<i64>),
    /// A deletion or a compaction, which NOSPACE permits.
    Delete,
    Grant(i64),
    Revoke(i64),
    Raise(Alarm),
    Disarm(Alarm),
    EnableAuth,
    DisableAuth,
    /// Another change of users or roles.
    EditUsers,
    Other,
}

impl Step {
    fn of(entry: &Entry) -> Self {
        let request =
            (entry.kind == EntryKind::Normal).then(|| Request::decode(entry.data.clone()));
        let Some(Ok(Request { command, .. })) = request else { return Self::Other };
        let puts = puts_of(&command);
        if !puts.is_empty() {
            return Self::Put(puts.iter().filter_map(|put| put.lease).collect());
        }
        match command {
            Command::DeleteRange(_) | Command::Txn(_) | Command::Compact { .. } => Self::Delete,
            Command::LeaseGrant { id, ttl_s } if ttl_s <= LEASE_TTL_S_MAX => Self::Grant(id),
            Command::LeaseRevoke { id } => Self::Revoke(id),
            Command::Alarm(AlarmAction::Activate(alarm)) => Self::Raise(alarm),
            Command::Alarm(AlarmAction::Deactivate(alarm)) => Self::Disarm(alarm),
            Command::Auth(Change::Enable) => Self::EnableAuth,
            Command::Auth(Change::Disable) => Self::DisableAuth,
            Command::Auth(_) => Self::EditUsers,
            _ => Self::Other,
        }
    }

    /// Returns the fact that the step may change.
    fn fact(&self) -> Option<Fact> {
        match *self {
            Self::Grant(id) | Self::Revoke(id) => Some(Fact::Lease(id)),
            Self::Raise(alarm) | Self::Disarm(alarm) => Some(Fact::Alarm(alarm)),
            Self::EnableAuth | Self::DisableAuth => Some(Fact::AuthEnabled),
            _ => None,
        }
    }

    fn changes_users(&self) -> bool {
        matches!(self, Self::EnableAuth | Self::DisableAuth | Self::EditUsers)
    }
}

/// The parts of the database that matter for a replay.
struct Stored {
    facts: BTreeSet<Fact>,
    /// etcd may have denied a request.
    has_users: bool,
}

impl Stored {
    fn read(image: &Image) -> Result<Self, EtcdError> {
        let leases = database::read_lease_ttls(image)?.into_iter().map(|(id, _)| Fact::Lease(id));
        let alarms = database::read_alarms(image)?.into_iter().map(Fact::Alarm);
        let users = database::read_users(image)?;
        let auth = users.is_enabled().then_some(Fact::AuthEnabled);
        Ok(Self {
            facts: leases.chain(alarms).chain(auth).collect(),
            has_users: !users.is_pristine(),
        })
    }

    /// Returns whether a step about a lease or an alarm finds its result in the database.
    fn has_result_of(&self, step: &Step) -> bool {
        let is_stored = step.fact().is_some_and(|fact| self.facts.contains(&fact));
        match step {
            Step::Grant(_) | Step::Raise(_) => is_stored,
            Step::Revoke(_) | Step::Disarm(_) => !is_stored,
            _ => false,
        }
    }
}

/// The entries up to the stored index, as far back as the WAL has them.
struct History {
    steps: Vec<Step>,
    /// The steps begin with an empty database.
    is_complete: bool,
}

/// Follows the facts through the entries.
struct Tracker {
    /// Whether each fact holds. A fact is missing if the entries leave it open.
    known: BTreeMap<Fact, bool>,
    /// The alarms that may be raised.
    alarms: BTreeSet<Alarm>,
    has_users: bool,
}

impl Tracker {
    /// Returns the facts at the stored index.
    fn after(history: &History, tail: &[Step], stored: &Stored) -> Self {
        let (known, alarms) = (BTreeMap::new(), BTreeSet::new());
        let mut tracker = Self { known, alarms, has_users: stored.has_users };
        let named = history.steps.iter().chain(tail).filter_map(Step::fact);
        for fact in named.chain(stored.facts.iter().copied()) {
            if history.is_complete {
                tracker.known.insert(fact, false);
            } else if let Fact::Alarm(alarm) = fact {
                tracker.alarms.insert(alarm);
            }
        }
        history.steps.iter().for_each(|step| tracker.apply(step));
        tracker
    }

    fn apply(&mut self, step: &Step) {
        let (holds, may_be_refused) = match *step {
            Step::Grant(_) => (true, !self.alarms.is_empty()),
            Step::Revoke(_) => {
                let is_corrupt = self.alarms.iter().any(|alarm| alarm.kind == AlarmKind::Corrupt);
                (false, self.has_users || is_corrupt)
            }
            Step::Raise(alarm) => {
                self.alarms.insert(alarm);
                (true, false)
            }
            Step::Disarm(alarm) => {
                self.alarms.remove(&alarm);
                (false, false)
            }
            Step::EnableAuth => (true, true),
            Step::DisableAuth => (false, true),
            _ => return,
        };
        let Some(fact) = step.fact() else { return };
        if !may_be_refused {
            self.known.insert(fact, holds);
        } else if self.known.get(&fact) != Some(&holds) {
            self.known.remove(&fact);
        }
    }

    fn contradicts(&self, fact: &Fact, stored: &Stored) -> bool {
        self.known.get(fact).is_some_and(|holds| *holds != stored.facts.contains(fact))
    }
}

/// Returns the position of a step that the database may have already, and that would change the replay of earlier steps.
///
/// The facts in `known` are the same in the database and before the first step, so they cause no doubt.
fn find_doubt(tail: &[Step], stored: &Stored, known: &BTreeMap<Fact, bool>) -> Option<usize> {
    let may_have_come = |fact| !known.contains_key(&fact) && stored.facts.contains(&fact);
    let may_have_gone = |fact| !known.contains_key(&fact) && !stored.facts.contains(&fact);
    let may_have_early_alarm = tail
        .iter()
        .any(|step| matches!(step, Step::Raise(alarm) if may_have_come(Fact::Alarm(*alarm))));
    let (mut used, mut revoked) = (BTreeSet::<i64>::new(), BTreeSet::new());
    let (mut has_added, mut has_removed) = (false, false);
    for (position, step) in tail.iter().enumerate() {
        let is_doubtful = match *step {
            Step::Grant(id) => {
                let revives_put = used.contains(&id) && may_have_come(Fact::Lease(id));
                // Under the later alarm, the replay would revoke the lease and refuse this grant.
                let loses_lease = revoked.contains(&id) && may_have_early_alarm;
                revives_put || loses_lease
            }
            // The replay would lack the alarm that has refused a write.
            Step::Disarm(alarm) if may_have_gone(Fact::Alarm(alarm)) => {
                has_added || (has_removed && alarm.kind == AlarmKind::Corrupt)
            }
            // Before 3.4.8, changes of users lack the index too.
            Step::DisableAuth => stored.has_users && (has_added || has_removed),
            _ => false,
        };
        if is_doubtful {
            return Some(position);
        }
        match step {
            Step::Put(leases) => used.extend(leases),
            Step::Revoke(id) => drop(revoked.insert(*id)),
            _ => {}
        }
        has_added |= matches!(step, Step::Put(_) | Step::Grant(_));
        has_removed |= matches!(step, Step::Delete | Step::Revoke(_));
    }
    None
}

/// Returns how many steps of `tail` a replay must skip, or `None` if the entries leave a doubt.
///
/// The known facts agree with the database at its real end. So their first agreement is not after that end, and no
/// skipped step has changed a key.
fn count_applied(history: &History, tail: &[Step], stored: &Stored) -> Option<usize> {
    let mut tracker = Tracker::after(history, tail, stored);
    let named = tail.iter().filter_map(Step::fact);
    let mut differing: BTreeSet<_> =
        named.filter(|fact| tracker.contradicts(fact, stored)).collect();
    let mut applied = 0;
    while !differing.is_empty() {
        let step = tail.get(applied)?;
        tracker.apply(step);
        applied += 1;
        match step.fact() {
            Some(fact) if tracker.contradicts(&fact, stored) => drop(differing.insert(fact)),
            Some(fact) => drop(differing.remove(&fact)),
            None => {}
        }
    }
    find_doubt(&tail[applied..], stored, &tracker.known).is_none().then_some(applied)
}

/// Where the replay of a WAL begins.
pub(super) enum Replay {
    /// A replay of the entries after this index has etcd's effects.
    After(u64),
    /// The files do not say whether the database has this entry, and the result depends on that.
    InDoubt(u64),
}

/// Returns where the replay begins. `tail` has the entries after the stored index.
pub(super) fn find_start(image: &Image, log: &Log, tail: &[Entry]) -> Result<Replay, EtcdError> {
    let stored = Stored::read(image)?;
    let steps: Vec<_> = tail.iter().map(Step::of).collect();
    let doubt = find_doubt(&steps, &stored, &BTreeMap::new());
    if doubt.is_none() && !steps.iter().any(|step| matches!(step, Step::EnableAuth)) {
        return Ok(Replay::After(log.applied_index));
    }
    Ok(match (count_applied(&read_history(log)?, &steps, &stored), doubt) {
        (Some(count), _) => Replay::After(log.applied_index + count as u64),
        (None, Some(doubt)) => Replay::InDoubt(tail[doubt].index),
        (None, None) => Replay::After(log.applied_index),
    })
}

/// Returns where the replay begins, so that no change of users is replicated as an empty entry.
///
/// `tail` has the entries after [`find_start`], and `translated` their translations. Before 3.4.8, every change of
/// users lacks the index. The files rarely say whether etcd has refused such a change, or has stored its result.
pub(super) fn skip_changes_of_users(
    image: &Image,
    log: &Log,
    tail: &[Entry],
    translated: &[Entry],
    has_peers: bool,
) -> Result<Replay, EtcdError> {
    let stored = Stored::read(image)?;
    let pairs = tail.iter().zip(translated);
    let steps: Vec<_> = pairs.map(|(entry, new)| (Step::of(entry), new.data.is_empty())).collect();
    let committed = tail.partition_point(|entry| entry.index <= log.hard_state.commit);
    // A member that joins later replicates a WAL that begins with the first entry.
    let is_replicated = has_peers || log.applied_index == 0;
    Ok(match count_void(&steps, committed, &stored, is_replicated) {
        Ok(count) => Replay::After(log.applied_index + count as u64),
        Err(doubt) => Replay::InDoubt(tail[doubt].index),
    })
}

/// Returns how many steps to skip, or the position of a doubt. Each step says whether its translation is empty.
///
/// If committed steps leave the database as it is, then it is the state after them, whether or not etcd has applied
/// them. A lagging peer then gets that state as a snapshot.
fn count_void(
    steps: &[(Step, bool)],
    committed: usize,
    stored: &Stored,
    is_replicated: bool,
) -> Result<usize, usize> {
    let last = steps.iter().rposition(|(step, is_empty)| *is_empty && step.changes_users());
    // A database without users has the result of no change.
    let Some(last) = last.filter(|_| stored.has_users) else { return Ok(0) };
    let is_void = |(step, is_empty): &(Step, bool)| *is_empty || stored.has_result_of(step);
    if last < committed && steps[..last].iter().all(is_void) {
        return Ok(last + 1);
    }
    // An earlier change may succeed only because the database has the result of the later change.
    let may_revive = steps[..last].iter().any(|(step, is_empty)| !is_empty && step.changes_users());
    if is_replicated || may_revive { Err(last) } else { Ok(0) }
}

/// Reads the WAL again, because few migrations need its earlier entries.
fn read_history(log: &Log) -> Result<History, EtcdError> {
    let reduce = |entry: Entry| match Step::of(&entry).fact() {
        Some(_) => Some(entry),
        None => Some(Entry { data: bytes::Bytes::new(), ..entry }),
    };
    let whole = Log::read(&log.dir, log.applied_index, reduce)?;
    let applied = whole.entries.iter().rev().skip_while(|entry| entry.index > log.applied_index);
    // A state snapshot from the leader leaves a gap.
    let continuous =
        applied.zip((1..=log.applied_index).rev()).take_while(|(entry, at)| entry.index == *at);
    let mut steps: Vec<_> = continuous.map(|(entry, _)| Step::of(entry)).collect();
    steps.reverse();
    // Only a restore writes a snapshot before the first leader, whose term is 2.
    let is_restored = log.snapshots.iter().any(|(position, _)| position.term == 1);
    let is_complete = steps.len() as u64 == log.applied_index && !is_restored;
    Ok(History { steps, is_complete })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The leases with the position of their grant, the alarms, and the positions of the successful writes.
    #[derive(Clone, Debug, Default, PartialEq)]
    struct Etcd {
        leases: BTreeMap<i64, usize>,
        alarms: BTreeSet<Alarm>,
        writes: Vec<usize>,
    }

    impl Etcd {
        fn after(mut self, steps: &[Step], positions: std::ops::Range<usize>) -> Self {
            for position in positions {
                let is_corrupt = self.alarms.iter().any(|alarm| alarm.kind == AlarmKind::Corrupt);
                match &steps[position] {
                    Step::Raise(alarm) => drop(self.alarms.insert(*alarm)),
                    Step::Disarm(alarm) => drop(self.alarms.remove(alarm)),
                    _ if is_corrupt => {}
                    Step::Delete => self.writes.push(position),
                    Step::Revoke(id) => drop(self.leases.remove(id)),
                    _ if !self.alarms.is_empty() => {}
                    Step::Grant(id) => drop(self.leases.entry(*id).or_insert(position)),
                    Step::Put(leases) if leases.iter().all(|id| self.leases.contains_key(id)) => {
                        self.writes.push(position);
                    }
                    _ => {}
                }
            }
            self
        }
    }

    fn draw(rng: &mut fastrand::Rng) -> Step {
        let kind = if rng.bool() { AlarmKind::NoSpace } else { AlarmKind::Corrupt };
        let (id, alarm) = (rng.i64(1..3), Alarm { kind, member_id: 1 });
        match rng.u8(..16) {
            0 => Step::Put(Vec::new()),
            1 => Step::Delete,
            2..5 => Step::Put(vec![id]),
            5..8 => Step::Grant(id),
            8..11 => Step::Revoke(id),
            11..13 => Step::Raise(alarm),
            _ => Step::Disarm(alarm),
        }
    }

    #[test]
    fn emptied_change_of_users_is_skipped_or_refused() {
        let stored = Stored { facts: [Fact::Lease(1)].into(), has_users: true };
        for change in [Step::EnableAuth, Step::DisableAuth, Step::EditUsers] {
            // The earlier step, the committed steps, and the results with and without peers.
            for (earlier, committed, shared, alone) in [
                ((Step::Other, true), 3, Ok(2), Ok(2)),
                ((Step::EditUsers, true), 2, Ok(2), Ok(2)),
                ((Step::Grant(1), false), 2, Ok(2), Ok(2)),
                ((Step::Revoke(2), false), 2, Ok(2), Ok(2)),
                ((Step::Other, true), 1, Err(1), Ok(0)),
                ((Step::Grant(2), false), 2, Err(1), Ok(0)),
                ((Step::Revoke(1), false), 2, Err(1), Ok(0)),
                ((Step::Delete, false), 2, Err(1), Ok(0)),
                ((Step::EditUsers, false), 2, Err(1), Err(1)),
            ] {
                let steps = [earlier, (change.clone(), true), (Step::Delete, false)];
                assert_eq!(count_void(&steps, committed, &stored, true), shared, "{steps:?}");
                assert_eq!(count_void(&steps, committed, &stored, false), alone, "{steps:?}");
            }
        }
    }

    #[test]
    fn replay_has_effects_of_etcd_or_is_refused() {
        const STEPS: usize = 12;
        let (mut rng, mut repaired, mut refused) =
            (fastrand::Rng::with_seed(quorate_seeds::seed(1)), 0, 0);
        for _ in 0..30_000 {
            let steps: Vec<_> = (0..STEPS).map(|_| draw(&mut rng)).collect();
            let database = Etcd::default().after(&steps, 0..rng.usize(..=STEPS));
            let index = database.writes.last().map_or(0, |position| position + 1);
            let first = if rng.bool() { 0 } else { rng.usize(..=index) };
            let history = History { steps: steps[first..index].to_vec(), is_complete: first == 0 };
            let leases = database.leases.keys().copied().map(Fact::Lease);
            let facts = leases.chain(database.alarms.iter().copied().map(Fact::Alarm)).collect();
            let (stored, tail) = (Stored { facts, has_users: false }, &steps[index..]);
            let skipped = match find_doubt(tail, &stored, &BTreeMap::new()) {
                None => Some(0),
                Some(_) => count_applied(&history, tail, &stored),
            };
            let Some(skipped) = skipped else {
                refused += 1;
                continue;
            };
            let expected = Etcd::default().after(&steps, 0..STEPS);
            let replayed = database.clone().after(&steps, index + skipped..STEPS);
            assert_eq!(replayed, expected, "{steps:?} on {database:?}, known from {first}");
            repaired += usize::from(database.after(&steps, index..STEPS) != expected);
        }
        assert!(repaired > 500 && refused > 500, "{repaired} repaired, {refused} refused");
    }
}

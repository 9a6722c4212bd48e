//! Plays a fixed scenario. Any new random draw in the simulator changes what a seed does, so a seed that once found a
//! bug is no lasting regression test. A script keeps its meaning.
//!
//! Semicolons or line breaks separate the steps. The checks of a seed run after each step. Machines 0 and 1 have
//! archivers, which are down at first, and machine 2 saves. Snapshots have numbers from 1 on.
//!
//! ```text
//! start M, kill M          an archiver; a start waits until it has caught up
//! hold M, release M        delays the uploads of an archiver, or lets them arrive
//! arrive M                 lets the delayed uploads arrive, and stops the archiver
//! write N                  N revisions, and the time to archive them
//! wait S, clock M S        lets S seconds pass; sets a clock off by S seconds
//! back N, bump, lose       a rollback by N revisions; a bump after it; a new, empty cluster
//! wipe                     an empty cluster with the same ID
//! users, compact, cut      changes the users; compacts; cuts a member off
//! save, save-stale         a snapshot, with or without a quorum
//! save-plain               a snapshot without `--archive`
//! resume                   loses the cluster, and starts its successor from the target
//! drill, drill-save        starts a second cluster from the target; lets that cluster write and save
//! delete N..., merge       deletions run at the same time
//! delete-unwriting N...    the same without the right to write
//! delete-mixed N...        the same, but every second deletion may write
//! delete-plain N...        the same without `--archive`
//! abandon N                kills a deletion just before it deletes its snapshot
//! binary VERSION           restarts the writers as 0.2, 0.4 or `current`
//! corrupt, offline, remove followed by `snapshot N`, `link N`, `timeline N`, `base REVISION`, `chunk REVISION`,
//!                          `note N`, `manifest N` or `marker 0`
//! verify                   also checks `status`, `history`, an undo and each revision
//! newest R, doubt          a restore gives the cluster's revision R, or refuses
//! unrelated R              a restore refuses only because the newest state, revision R, comes from no earlier backup
//! starts R, asks           `resume` gives the revision R, or waits for a person
//! oldest R, gone N         the lowest restorable revision is R; snapshot N is deleted
//! ```

use super::faults::Fault;
use super::invariants::violation;
use super::jobs::{Deleter, location};
use super::model::{Model, Object};
use super::released::Release;
use super::starts::Start;
use super::{MARKER, Machine, Outcome, Trace, Violation, World};
use crate::archive::Target;
use crate::archiver::Event;
use crate::location::manifest_of;

const EXPECTED: &str = "a script gets its expected result";
/// An archiver connects and stores a chunk within this time.
const SETTLE_S: i64 = 25;

/// Plays a script. The seed decides only the keys and the order of requests.
///
/// # Panics
/// If the script has an unknown step, or names an object that does not exist.
pub fn run_script<'a>(script: &str, seed: u64, trace: &'a mut Trace<'a>) -> Outcome {
    let mut world = World::new(seed, trace);
    world.machines = vec![Machine::down(), Machine::down()];
    let played = world.play_script(script);
    Outcome { violation: played.err(), ..world.outcome }
}

fn number<T: std::str::FromStr>(word: &str) -> T {
    word.parse().unwrap_or_else(|_| panic!("{word} is not a number"))
}

impl World<'_> {
    pub(super) fn play_script(&mut self, script: &str) -> Result<(), Violation> {
        for step in script.split([';', '\n']).map(str::trim).filter(|step| !step.is_empty()) {
            (self.trace)(format_args!("> {step}"));
            self.step(&Vec::from_iter(step.split(' ')))?;
            self.check_restores()?;
        }
        Ok(())
    }

    fn step(&mut self, words: &[&str]) -> Result<(), Violation> {
        match *words {
            [verb @ ("start" | "kill" | "hold" | "release" | "arrive"), machine] => {
                self.control(verb, number(machine))?
            }
            ["wait", seconds] => self.wait(number(seconds))?,
            ["clock", machine, seconds] => {
                self.set_clock(number(machine), number::<i64>(seconds) * 1000)
            }
            ["save"] => self.save_now(true)?,
            ["save-stale"] => self.save_now(false)?,
            ["save-plain"] => self.start_plain_save(),
            ["resume"] => self.resume()?,
            ["drill"] => self.start_drill()?,
            ["drill-save"] => self.save_drill(),
            ["delete", ..] => self.delete(&words[1..], Deleter::Operator),
            ["delete-unwriting", ..] => self.delete(&words[1..], Deleter::Unwriting),
            ["delete-mixed", ..] => self.delete(&words[1..], Deleter::Mixed),
            ["delete-plain", ..] => self.delete(&words[1..], Deleter::Person),
            ["abandon", snapshot] => {
                self.shared.store.refuses_deletes.set(true);
                self.step(&["delete", snapshot])?;
                self.shared.store.refuses_deletes.set(false);
            }
            ["merge"] => self.start_merges(1),
            ["binary", "0.2"] => self.switch_to(Some(Release::WithoutDigests))?,
            ["binary", "0.4"] => self.switch_to(Some(Release::WithoutOrder))?,
            ["binary", "current"] => self.switch_to(None)?,
            ["corrupt", kind, it] => self.damage(Fault::Corruption, &self.find(kind, number(it))),
            ["offline", kind, it] => self.damage(Fault::Offline, &self.find(kind, number(it))),
            ["remove", kind, it] => self.damage(Fault::Loss, &self.find(kind, number(it))),
            ["verify"] => self.check_all()?,
            ["newest", revision] => self.expect_newest(Some(number(revision)))?,
            ["doubt"] => self.expect_newest(None)?,
            ["unrelated", revision] => self.expect_unrelated(number(revision))?,
            ["starts", revision] => self.expect_start(Some(number(revision)))?,
            ["asks"] => self.expect_start(None)?,
            ["oldest", revision] => self.expect_oldest(number(revision))?,
            ["gone", it] if self.jobs.doomed.contains(&location(number(it))) => {
                violation(EXPECTED, format!("the deletion of snapshot {it} has failed"))?
            }
            ["gone", _] => {}
            ["write", _] => {
                self.change_cluster(words);
                self.wait(SETTLE_S)?;
            }
            _ => {
                self.change_cluster(words);
                return Ok(());
            }
        }
        self.finish_jobs()
    }

    fn delete(&mut self, numbers: &[&str], deleter: Deleter) {
        self.start_deletions(numbers.iter().map(|word| location(number(word))).collect(), deleter);
    }

    fn change_cluster(&mut self, words: &[&str]) {
        let now_ms = self.now_ms();
        let mut cluster = self.shared.cluster.borrow_mut();
        let id = cluster.now().id;
        match *words {
            ["write", count] => {
                (0..number(count)).for_each(|_| cluster.write(now_ms, &mut self.draws.faults))
            }
            ["back", count] => cluster.roll_back(now_ms, number(count), id),
            ["bump"] => cluster.bump(now_ms),
            ["lose"] => cluster.create_again(now_ms),
            ["wipe"] => cluster.wipe(now_ms),
            ["users"] => cluster.change_users(now_ms, 1),
            ["compact"] => cluster.compacted = cluster.now().state.revision,
            ["cut"] => cluster.toggle_stale_member(),
            _ => panic!("{words:?} is not a step"),
        }
    }

    fn control(&mut self, verb: &str, number: usize) -> Result<(), Violation> {
        let machine = &mut self.machines[number];
        machine.held_until_ms = if verb == "hold" { i64::MAX } else { 0 };
        match verb {
            "start" | "release" => {
                machine.paused_until_ms = 0;
                self.wait(SETTLE_S)?;
            }
            "kill" => *machine = Machine::down(),
            "arrive" => {
                machine.process.iter_mut().for_each(|it| it.deliver(Event::Stop, self.trace));
                while self.machines[number].process.is_some() {
                    self.turn(0)?;
                }
                self.machines[number] = Machine::down();
            }
            _ => {}
        }
        Ok(())
    }

    fn wait(&mut self, seconds: i64) -> Result<(), Violation> {
        let until_ms = self.now_ms() + seconds * 1000;
        while self.now_ms() < until_ms {
            self.turn(0)?;
        }
        Ok(())
    }

    fn find(&self, kind: &str, number: u32) -> String {
        let snapshot = location(number.into());
        let is_meant = |it: &&Object| match kind {
            "link" => it.snapshot.as_ref() == Some(&snapshot),
            "base" => it.path.ends_with(".db") && it.last().revision == i64::from(number),
            _ => it.states[1..].iter().any(|state| state.revision == i64::from(number)),
        };
        match kind {
            "snapshot" => snapshot,
            "manifest" => manifest_of(&snapshot),
            "marker" => MARKER.to_owned(),
            "timeline" | "note" => {
                let prefix = if kind == "note" { "notes/order-" } else { "timelines/" };
                let objects = self.shared.store.objects.borrow();
                let mut names = objects.keys().filter(|name| name.starts_with(prefix));
                names.nth(number as usize - 1).expect("the object exists").clone()
            }
            _ => Model::of(&self.shared)
                .objects
                .iter()
                .find(is_meant)
                .expect("the object exists")
                .path
                .clone(),
        }
    }

    fn expect_newest(&mut self, revision: Option<i64>) -> Result<(), Violation> {
        let result = self.restore(Target::Newest, None);
        if result.as_ref().ok().map(|restored| restored.revision) != revision {
            return violation(EXPECTED, format!("expected {revision:?}, but found {result:?}"));
        }
        let shared = self.shared.clone();
        let model = Model::of(&shared);
        self.check_archived_cluster(&model)?;
        self.check_resume(&model)
    }

    fn expect_unrelated(&mut self, revision: i64) -> Result<(), Violation> {
        self.expect_newest(None)?;
        match self.restore_newest(&Model::of(&self.shared))? {
            Ok(restored) if restored.revision == revision => Ok(()),
            other => violation(EXPECTED, format!("expected {revision}, but found {other:?}")),
        }
    }

    fn expect_start(&mut self, revision: Option<i64>) -> Result<(), Violation> {
        match (self.forecast()?, revision) {
            (Start::From(_, restored), Some(revision)) if restored.revision == revision => {}
            (Start::Refused(_), None) => {}
            (start, _) => {
                violation(EXPECTED, format!("expected {revision:?}, but found {start:?}"))?
            }
        }
        self.check_resume(&Model::of(&self.shared.clone()))
    }

    fn check_all(&mut self) -> Result<(), Violation> {
        (0..3).try_for_each(|_| self.check_offers())?;
        let shared = self.shared.clone();
        let model = Model::of(&shared);
        for end in model.ends() {
            self.check_history(&model, end.timeline)?;
            self.check_revision(&model, end.timeline, end.last().revision, false)?;
            self.check_plain_revision(&model, end.last().revision)?;
        }
        self.check_undo(&model, self.restore(Target::Newest, None).ok())
    }

    fn expect_oldest(&self, revision: i64) -> Result<(), Violation> {
        let model = Model::of(&self.shared);
        match model.restorable.iter().map(|(_, id)| model.state(*id).revision).min() {
            Some(oldest) if oldest == revision => Ok(()),
            oldest => violation(
                EXPECTED,
                format!("expected {revision} as the oldest, but found {oldest:?}"),
            ),
        }
    }
}

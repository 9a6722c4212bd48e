//! Runs a command as Kubernetes runs a Job: evicts its pod at any step, and starts the same command in a new pod.
//!
//! An evicted pod may be dead, or only slow. A slow pod goes on at some later step, beside its replacement or after it:
//!
//! ```text
//! attempt 1   ------x                                killed
//! attempt 2          -----.  .  .  .  .  .  .---|    frozen, and wakes up after the Job has succeeded
//! attempt 3                 ---------------|         its result is the result of the Job
//! ```

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fastrand::Rng;
use futures_util::future::LocalBoxFuture;
use quorate_storage::fs::SharedFs;

use super::Violation;
use super::disk::Disk;
use super::invariants::Checked;
use super::process::{Shared, poll};
use super::store::{ARCHIVE, Memory, Requests, pause};
use crate::archive::{self, Archive};
use crate::commands::Host;
use crate::commands::error::SnapshotError;
use crate::encryption::Keyring;
use crate::location::{Location, Progress};

/// An eviction comes within one of these numbers of steps. A command takes from ten to a few hundred.
const STEPS_MAX: [u32; 4] = [12, 30, 60, 120];
/// A restore of the model's few keys makes fewer changes on its disk.
const DISK_CHANGES_MAX: u32 = 80;
/// A pod is frozen for up to one of these numbers of steps. The longer time lets an archiver store a chunk.
const FROZEN_STEPS_MAX: [u32; 2] = [40, 300];
/// With so many failures, a save rarely takes more steps.
const PARTITION_STEPS_MAX: u32 = 16;
const PARTITION_FAILURE_PERCENT: u32 = 30;

/// The process of one command.
pub(super) struct Pod {
    pub(super) target: Location,
    /// The requests to `target` and to its archive.
    pub(super) requests: Rc<Requests>,
    pub(super) disk: Disk,
    /// The position of the journal at which the command began.
    pub(super) began_tick: usize,
    /// The one random number of this process, by which the model also recognizes its objects.
    pub(super) random: u32,
    /// A sleep takes one step, and only advances this clock.
    now: Cell<Instant>,
}

impl Pod {
    pub(super) fn new(shared: &Shared, disk: Disk, random: u32) -> Self {
        Self::with_access(Memory::new(&shared.store, false), shared, disk, random)
    }

    /// Returns the process of a check. Its requests neither fail nor yield.
    pub(super) fn reliable(shared: &Shared, disk: Disk) -> Self {
        Self::with_access(Memory::new(&shared.store, true), shared, disk, 0)
    }

    fn with_access(memory: Memory, shared: &Shared, disk: Disk, random: u32) -> Self {
        Self {
            requests: Rc::clone(&memory.requests),
            target: memory.target(),
            disk,
            began_tick: shared.store.tick(),
            random,
            now: Instant::now().into(),
        }
    }

    /// Returns the archive in the target. Its requests fail like the other requests of this process.
    pub(super) fn archive(&self, keyring: &Keyring) -> Archive {
        Archive::at(&self.target.join(ARCHIVE), keyring.clone()).expect("this sends no request")
    }
}

impl Host for Pod {
    fn say(&self, _: &str) -> Result<(), SnapshotError> {
        Ok(())
    }

    fn warn(&self, _: &str) {}

    fn progress(&self, _: &'static str) -> Box<Progress> {
        Box::new(|_, _| {})
    }

    fn replay_report(&self) -> archive::Report {
        archive::Report::silent()
    }

    fn disk(&self) -> SharedFs {
        Arc::new(self.disk.clone())
    }

    fn now(&self) -> Instant {
        self.now.get()
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        self.now.set(self.now.get() + duration);
        Box::pin(pause())
    }

    fn random(&self) -> u32 {
        self.random
    }
}

/// The command of a Job, and the model's expectations of each of its attempts.
pub(super) trait JobSpec {
    /// The name of the command in the event log.
    const COMMAND: &str;
    type Done;

    /// Returns the volume that the attempts share, if the command writes to one.
    fn volume(&self) -> Option<&Disk>;

    async fn attempt(&self, pod: &Pod) -> Result<Self::Done, SnapshotError>;

    /// Checks the result of an attempt that has just succeeded, even if Kubernetes no longer waits for it.
    fn check_done(&self, done: &Self::Done) -> Checked;

    /// Checks that an attempt may fail. It `has_overlapped` if another attempt ran at the same time.
    fn check_failure(&self, error: SnapshotError, pod: &Pod, has_overlapped: bool) -> Checked;
}

/// The fate of an attempt whose result Kubernetes will not see. The attempt may also end before this fate meets it.
#[derive(Clone, Copy, Debug)]
enum Eviction {
    Kill {
        after_steps: u32,
    },
    KillOnDisk {
        after_changes: u32,
    },
    Freeze {
        after_steps: u32,
        for_steps: u32,
    },
    /// The pod's node loses its network, so the pod is frozen and many of its requests fail.
    Partition {
        after_steps: u32,
        for_steps: u32,
    },
}

impl Eviction {
    fn draw(rng: &mut Rng, has_volume: bool) -> Self {
        let steps_max = STEPS_MAX[rng.usize(..STEPS_MAX.len())];
        let after_steps = rng.u32(1..=steps_max);
        let frozen_max = FROZEN_STEPS_MAX[rng.usize(..FROZEN_STEPS_MAX.len())];
        let for_steps = rng.u32(..frozen_max);
        match rng.u32(..if has_volume { 4 } else { 3 }) {
            0 => Self::Kill { after_steps },
            1 => Self::Freeze { after_steps, for_steps },
            _ if has_volume => Self::KillOnDisk { after_changes: rng.u32(..DISK_CHANGES_MAX) },
            _ => Self::Partition { after_steps: rng.u32(1..=PARTITION_STEPS_MAX), for_steps },
        }
    }
}

struct Attempt<'a, T> {
    number: u32,
    pod: Rc<Pod>,
    task: LocalBoxFuture<'a, Result<T, SnapshotError>>,
    eviction: Option<Eviction>,
    steps: u32,
    /// The step of the Job from which this attempt runs again.
    frozen_until: u32,
    has_overlapped: bool,
}

/// The attempts of one Job.
pub(super) struct Attempts {
    rng: Rng,
    /// The number of evicted attempts. The Job also retries as many failures after them.
    evictions: u32,
}

impl Attempts {
    /// Without `has_evictions`, the command runs once, as for a person.
    pub(super) fn draw(rng: &mut Rng, has_evictions: bool) -> Self {
        Self { rng: rng.fork(), evictions: if has_evictions { rng.u32(1..=3) } else { 0 } }
    }

    /// Runs the Job until its last pod has ended. Returns the result that Kubernetes has seen, if that is a success.
    pub(super) async fn run<J: JobSpec>(
        mut self,
        job: &J,
        shared: &Shared,
    ) -> Result<Option<J::Done>, Violation> {
        let mut running = vec![self.start(job, shared, 1)];
        let mut newest = 1;
        let mut outcome = None;
        let mut unseen_successes = Vec::new();
        let mut step = 0;
        while !running.is_empty() {
            pause().await;
            step += 1;
            let position = self.rng.usize(..running.len());
            let attempt = &mut running[position];
            if attempt.frozen_until > step {
                continue;
            }

            // Take one step. A pod that its disk has killed makes no further request, because each request yields first.
            let number = attempt.number;
            let is_evicted = attempt.eviction.is_some();
            let result = poll(&mut attempt.task).filter(|_| !attempt.pod.disk.has_killed());
            attempt.steps += 1;
            let needs_retry = match (result, attempt.eviction) {
                (Some(Ok(done)), _) => {
                    shared.log(format!("{} attempt {number} succeeds", J::COMMAND));
                    running.remove(position);
                    job.check_done(&done)?;
                    match is_evicted {
                        true => unseen_successes.push(done),
                        false => outcome = Some(done),
                    }
                    is_evicted
                }
                (Some(Err(error)), _) => {
                    shared.log(format!("{} attempt {number} fails: {error:?}", J::COMMAND));
                    let attempt = running.remove(position);
                    job.check_failure(error, &attempt.pod, attempt.has_overlapped)?;
                    is_evicted || number <= 2 * self.evictions
                }
                (
                    None,
                    Some(
                        Eviction::Freeze { after_steps, for_steps }
                        | Eviction::Partition { after_steps, for_steps },
                    ),
                ) if attempt.steps == after_steps => {
                    shared.log(format!("{} attempt {number} is frozen", J::COMMAND));
                    attempt.frozen_until = step + for_steps;
                    true
                }
                (None, _) if attempt.is_killed() => {
                    shared.log(format!("{} attempt {number} is killed", J::COMMAND));
                    running.remove(position);
                    true
                }
                (None, _) => false,
            };

            // Kubernetes replaces only the pod that it still counts.
            if needs_retry && number == newest {
                newest += 1;
                running.push(self.start(job, shared, newest));
                let has_several = running.len() > 1;
                running.iter_mut().for_each(|attempt| attempt.has_overlapped |= has_several);
            }
        }
        // A pod that woke up late must not have undone the work of any other.
        outcome.iter().chain(&unseen_successes).try_for_each(|done| job.check_done(done))?;
        Ok(outcome)
    }

    fn start<'a, J: JobSpec>(
        &mut self,
        job: &'a J,
        shared: &Shared,
        number: u32,
    ) -> Attempt<'a, J::Done> {
        let has_volume = job.volume().is_some();
        let eviction =
            (number <= self.evictions).then(|| Eviction::draw(&mut self.rng, has_volume));
        shared
            .log(format!("{} attempt {number} begins, with the eviction {eviction:?}", J::COMMAND));
        let mut disk = job.volume().cloned().unwrap_or_default();
        if let Some(Eviction::KillOnDisk { after_changes }) = eviction {
            disk = disk.killing_after(after_changes);
        }
        let mut memory = Memory::new(&shared.store, false);
        if let Some(Eviction::Partition { .. }) = eviction {
            memory.failure_percent = PARTITION_FAILURE_PERCENT;
        }
        let pod = Rc::new(Pod::with_access(memory, shared, disk, self.rng.u32(1..)));
        let own = Rc::clone(&pod);
        let task = Box::pin(async move { job.attempt(&own).await });
        Attempt { number, pod, task, eviction, steps: 0, frozen_until: 0, has_overlapped: false }
    }
}

impl<T> Attempt<'_, T> {
    fn is_killed(&self) -> bool {
        let is_due = matches!(self.eviction, Some(Eviction::Kill { after_steps }) if self.steps == after_steps);
        is_due || self.pod.disk.has_killed()
    }
}

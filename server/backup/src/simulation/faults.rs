//! The faults of machines, of the cluster and of the bucket.

use super::starts::DRILLS;
use super::store::Condition;
use super::{MACHINES, MARKER, Machine, SAVER, Violation, World};
use crate::archiver::Event;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    Kill,
    Stop,
    Freeze,
    /// The uploads of an archiver are delayed.
    Delay,
    ClockJump,
    Failover,
    Rollback,
    Compaction,
    Users,
    Outage,
    Corruption,
    Loss,
    Offline,
    /// The bucket refuses to delete one object.
    Hold,
    StaleMember,
    LostCluster,
    /// The cluster is lost, and its successor starts from the target.
    Resume,
    /// A second cluster starts from the target, or saves there.
    Drill,
    /// A person saves without `--archive`.
    PlainSave,
}

pub(super) const FAULTS: [Fault; 19] = [
    Fault::Kill,
    Fault::Stop,
    Fault::Freeze,
    Fault::Delay,
    Fault::ClockJump,
    Fault::Failover,
    Fault::Rollback,
    Fault::Compaction,
    Fault::Users,
    Fault::Outage,
    Fault::Corruption,
    Fault::Loss,
    Fault::Offline,
    Fault::Hold,
    Fault::StaleMember,
    Fault::LostCluster,
    Fault::Resume,
    Fault::Drill,
    Fault::PlainSave,
];

/// The faults of a target without an archive.
pub(super) const PLAIN_FAULTS: [Fault; 8] = [
    Fault::ClockJump,
    Fault::Rollback,
    Fault::Users,
    Fault::Loss,
    Fault::StaleMember,
    Fault::LostCluster,
    Fault::Resume,
    Fault::Drill,
];

/// The prefixes of the objects that faults hit, the likelier ones twice.
const WITH_CONTENT: [&str; 6] = ["chunks/", "chunks/", "bases/", "../", "../", "notes/order-"];
const LOSABLE: [&str; 9] = [
    "chunks/",
    "chunks/",
    "bases/",
    "../",
    "../",
    "notes/order-",
    "notes/order-",
    "timelines/",
    MARKER,
];
/// Corruption spares this many bytes at the end of a link, which hold the key `crc32c`. A link with a changed key would
/// still be valid, like one of release 0.2, so the model would expect a defect that does not exist.
const LINK_END_BYTES: usize = 20;

impl World<'_> {
    pub(super) fn inject(&mut self) -> Result<(), Violation> {
        let now_ms = self.now_ms();
        let mut rng = self.draws.faults.fork();
        let Some(&fault) = rng.choice(&self.faults) else { return Ok(()) };
        let number = rng.usize(..self.machines.len());
        let until_ms = now_ms + rng.i64(0..40_000);
        let revision = self.shared.cluster.borrow().now().state.revision;
        (self.trace)(format_args!("{now_ms} {fault:?} at revision {revision}, machine {number}"));
        let machine = &mut self.machines[number];
        match fault {
            Fault::Kill => *machine = Machine { paused_until_ms: until_ms, ..Machine::default() },
            Fault::Stop => {
                machine.process.iter_mut().for_each(|it| it.deliver(Event::Stop, self.trace))
            }
            Fault::Freeze => machine.paused_until_ms = until_ms,
            Fault::Delay => machine.held_until_ms = until_ms + rng.i64(0..60_000),
            Fault::ClockJump => {
                let machine = if rng.u32(..4) == 0 { SAVER } else { number };
                let is_right = self.shared.clocks.borrow().offsets_ms[machine] == 0;
                let size_ms = [2000, 90_000, 3_600_000, 86_400_000][rng.usize(..4)];
                let offset_ms = if rng.bool() { size_ms } else { -size_ms };
                self.set_clock(machine, if is_right { offset_ms } else { 0 });
            }
            Fault::Failover => self.shared.cluster.borrow_mut().process += 1,
            Fault::Rollback => self.roll_back(&mut rng),
            Fault::StaleMember => self.shared.cluster.borrow_mut().toggle_stale_member(),
            Fault::LostCluster => self.shared.cluster.borrow_mut().create_again(now_ms),
            Fault::Resume => self.resume()?,
            Fault::Drill => {
                if self.drills.is_empty() || rng.u32(..3) == 0 {
                    match self.jobs.has_evictions && self.draws.pods.bool() {
                        true => self.overtake_start()?,
                        false => self.start_drill()?,
                    }
                }
                if rng.u32(..3) > 0 {
                    self.save_drill();
                }
            }
            Fault::PlainSave => self.start_plain_save(),
            Fault::Compaction => {
                let mut cluster = self.shared.cluster.borrow_mut();
                cluster.compacted = cluster.compacted.max(revision - rng.i64(0..4));
            }
            Fault::Users => self.shared.cluster.borrow_mut().change_users(now_ms, rng.u8(..4)),
            Fault::Outage => {
                self.shared.store.failure_percent.set([10, 100][rng.usize(..2)]);
                self.shared.store.refuses_deletes.set(rng.u32(..4) == 0);
            }
            Fault::Loss => self.damage_any(fault, LOSABLE[rng.usize(..LOSABLE.len())]),
            Fault::Corruption | Fault::Offline | Fault::Hold => {
                self.damage_any(fault, WITH_CONTENT[rng.usize(..WITH_CONTENT.len())]);
            }
        }
        Ok(())
    }

    /// Ends all faults but the damage to objects.
    pub(super) fn end_faults(&mut self) -> Result<(), Violation> {
        let store = &self.shared.store;
        store.failure_percent.set(0);
        store.refuses_deletes.set(false);
        store.objects.borrow_mut().values_mut().for_each(|object| object.is_held = false);
        (0..MACHINES).for_each(|machine| self.set_clock(machine, 0));
        for machine in &mut self.machines {
            machine.paused_until_ms = 0;
            machine.held_until_ms = 0;
        }
        self.jobs.has_evictions = false;
        self.kill_jobs()
    }

    pub(super) fn set_clock(&mut self, machine: usize, offset_ms: i64) {
        let mut clocks = self.shared.clocks.borrow_mut();
        if std::mem::replace(&mut clocks.offsets_ms[machine], offset_ms) != offset_ms {
            let now_ms = clocks.now_ms;
            clocks.jumps.push((now_ms, machine, offset_ms));
            (self.trace)(format_args!("the clock of machine {machine} is off by {offset_ms} ms"));
        }
    }

    /// Rolls the cluster back. Often writes as many revisions again before any archiver looks, so that the revision
    /// number alone does not reveal the rollback.
    fn roll_back(&mut self, rng: &mut fastrand::Rng) {
        let now_ms = self.now_ms();
        let mut cluster = self.shared.cluster.borrow_mut();
        let revisions = rng.usize(1..5);
        let former = cluster.now().id;
        let id = former + u64::from(rng.u32(..5) == 0);
        cluster.roll_back(now_ms, revisions, id);
        if rng.u32(..6) == 0 {
            cluster.bump(now_ms);
        }
        for _ in 0..[0, 1, revisions, revisions, revisions + 1][rng.usize(..5)] {
            cluster.write(now_ms, rng);
        }
        let revision = cluster.now().state.revision;
        (self.trace)(format_args!(
            "cluster {id} went back by {revisions}, and has revision {revision}"
        ));
        drop(cluster);
        if id != former && rng.bool() {
            self.record_replacement(former);
        }
    }

    /// Hits one of the intact objects whose names have this prefix.
    pub(super) fn damage_any(&mut self, fault: Fault, prefix: &str) {
        let objects = self.shared.store.objects.borrow();
        let intact = objects.iter().filter(|(_, object)| object.condition == Condition::Intact);
        let names = intact.map(|(name, _)| name).filter(|name| name.starts_with(prefix));
        // Spare manifests and restore records, which have no checksum by which the product could notice corruption.
        // Also spare the snapshots of drills, which the model does not track.
        let names = names.filter(|name| !name.ends_with(".json") && !name.starts_with(DRILLS));
        let name = self.draws.steps.choice(Vec::from_iter(names)).cloned();
        drop(objects);
        // A check compares the archive before and after the running jobs, and would blame them for this damage.
        if let Some(name) = name.filter(|_| !self.jobs.is_comparing()) {
            self.damage(fault, &name);
        }
    }

    pub(super) fn damage(&mut self, fault: Fault, name: &str) {
        (self.trace)(format_args!("{fault:?} of {name}"));
        if fault != Fault::Hold {
            self.shared.ledger.borrow_mut().hit.push(name.to_owned());
        }
        if fault == Fault::Loss {
            let notes = &mut self.shared.ledger.borrow_mut().lost_notes;
            notes.extend(name.starts_with("notes/").then(|| name.to_owned()));
            return self.shared.store.remove(name);
        }
        let mut objects = self.shared.store.objects.borrow_mut();
        let object = objects.get_mut(name).expect("the caller has listed the object");
        match fault {
            Fault::Hold => object.is_held = true,
            Fault::Offline => object.condition = Condition::Offline,
            _ => {
                let mut bytes = object.bytes.to_vec();
                let is_link = name.starts_with("bases/") && !name.ends_with(".db");
                let length = bytes.len() - if is_link { LINK_END_BYTES } else { 0 };
                let position = (self.draws.steps.f64() * length as f64) as usize;
                // A link of release 0.2 has no checksum. With a changed location, it would look like the valid link to
                // a deleted snapshot, which no reader could detect. So truncate the link in that case.
                let text = String::from_utf8_lossy(&bytes);
                let is_silent =
                    is_link && !text.contains("crc32c") && Some(position) < text.find(',');
                bytes[position] ^= 0x55;
                if self.draws.steps.u32(..4) == 0 || is_silent {
                    bytes.truncate(position + 1);
                }
                object.bytes = bytes.into();
                object.condition = Condition::Corrupt;
            }
        }
    }
}

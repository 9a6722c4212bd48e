//! The operator's cache of Kubernetes objects. Each kind of object may have another age.

use super::{Seen, World};
use crate::cluster::observed::{Founding, Observed};
use k8s_openapi::jiff::{SignedDuration, Timestamp};

#[derive(Debug, Default)]
pub(crate) struct Cache {
    /// The mutant: the operator acts on every decision from the cache.
    is_trusted: bool,
    /// Each fresh observation, with its time.
    entries: Vec<(Timestamp, Seen)>,
}

impl Cache {
    pub(crate) fn trusted() -> Self {
        Self { is_trusted: true, ..Self::default() }
    }

    pub(crate) fn expire(&mut self, world: &World, age_max: SignedDuration) {
        self.entries.retain(|(time, _)| world.now.duration_since(*time) <= age_max);
    }

    /// Returns the observation from which a reconcile acts, and whether that observation is fresh.
    pub(crate) fn read(&mut self, world: &mut World) -> (Seen, bool) {
        let fresh = world.observe();
        if !self.entries.is_empty() && world.rng.f32() < 0.7 {
            let cached = self.mix(&fresh, &mut world.rng);
            if world.decide(&cached).is_idle() || self.is_trusted {
                return (cached, false);
            }
        }
        self.entries.push((world.now, fresh.clone()));
        (fresh, true)
    }

    /// Combines cached objects with the fresh replies of the members. The true state stays that of `fresh`.
    fn mix(&self, fresh: &Seen, rng: &mut fastrand::Rng) -> Seen {
        let mut any = || {
            let index =
                if rng.bool() { self.entries.len() - 1 } else { rng.usize(..self.entries.len()) };
            &self.entries[index].1
        };
        let object = any();
        let of_set = any();
        let of_claims = any();
        let of_job = any();
        let mut observed = Observed {
            cluster_id: object.observed.cluster_id,
            set: of_set.observed.set.clone(),
            pods: any().observed.pods.clone(),
            claims: of_claims.observed.claims.clone(),
            founding: Founding {
                seed_exists: any().observed.founding.seed_exists,
                restore: of_job.observed.founding.restore.clone(),
                ..object.observed.founding.clone()
            },
            recovery: any().observed.recovery.clone(),
            changes: object.observed.changes.clone(),
            replacement: object.observed.replacement.clone(),
            ..fresh.observed.clone()
        };
        // The operator asks only the pods that it knows.
        observed.reports.retain(|ordinal, _| observed.pods.contains_key(ordinal));
        let state = &mut observed.replacement;
        state.inventory.of_set = of_set.observed.replacement.inventory.of_set;
        state.inventory.volumes.clone_from(&of_claims.observed.replacement.inventory.volumes);
        state.job.clone_from(&of_job.observed.replacement.job);
        Seen { observed, removable: fresh.removable.clone(), ..object.clone() }
    }
}

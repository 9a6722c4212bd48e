//! The operator's cache of Kubernetes objects. Each kind of object may have another age.

use k8s_openapi::jiff::{SignedDuration, Timestamp};

use super::world::{Objects, World};

/// Once the troubles have ended, a cached object expires after this time, which is less than a round.
const AGE_MAX: SignedDuration = SignedDuration::from_secs(15);

/// The objects as each fresh pass of a reconcile has left them, with the time.
pub(super) type Cache = Vec<(Timestamp, Objects)>;

impl World {
    pub(super) fn fill_cache(&mut self) {
        if let Some(cache) = &mut self.cache {
            cache.push((self.now, self.objects.clone()));
        }
    }

    /// Empties the cache. Returns whether the operator has a cache.
    pub(super) fn expire_cache(&mut self) -> bool {
        self.cache.iter_mut().for_each(Vec::clear);
        self.cache.is_some()
    }

    /// Returns cached objects, or `None` if the reconcile reads everything fresh.
    pub(super) fn read_cache(&mut self) -> Option<Objects> {
        let Self { cache, rng, now, troubles, .. } = self;
        let cache = cache.as_mut()?;
        cache.retain(|(time, _)| troubles.is_flaky || now.duration_since(*time) <= AGE_MAX);
        if cache.is_empty() || rng.u8(..4) == 0 {
            return None;
        }
        let common = rng.usize(..cache.len());
        let mut any = || {
            // Objects of one age are the most likely to leave nothing to do.
            let index = if rng.u8(..4) == 0 { rng.usize(..cache.len()) } else { common };
            &cache[index].1
        };
        Some(Objects {
            schedule: any().schedule.clone(),
            cluster: any().cluster.clone(),
            backups: any().backups.clone(),
            runs: any().runs.clone(),
            cron_jobs: any().cron_jobs.clone(),
            archiver: any().archiver.clone(),
            secret_version: cache[common].1.secret_version,
        })
    }
}

//! All PVCs of a cluster, and the state of a restore under the same name: plain data for [`decide`](mod@super::decide).
//!
//! A StatefulSet derives the names of its PVCs from a template. Each restore has another template, and so begins a new
//! *generation* of PVCs beside the former generation:
//!
//! ```text
//! generation 0   data-demo-0  data-demo-1  data-demo-2     former
//! generation 1   restored1-demo-0  restored1-demo-1  ...   live
//! generation 2   restored2-demo-0                          staged, while a Job writes to it
//! ```
//!
//! The PVCs are the only record of a restore, so it survives the loss of the status, the StatefulSet and the cluster.

use std::fmt;

use crate::api::v1alpha1::RestoreStatus;
use crate::values::{Id, Ordinal, hash};

/// The prefix of the UID label of a former PVC. No cluster object has such a UID.
pub(crate) const FORMER_UID: &str = "former-";

/// Counts the restores under the same name.
pub(crate) type Generation = u32;

/// Returns the name of the template for PVCs. Release 0.2 ignores all PVCs whose names do not begin with `data`.
pub(crate) fn template_name(generation: Generation) -> String {
    match generation {
        0 => "data".to_owned(),
        _ => format!("restored{generation}"),
    }
}

/// Reverses [`template_name`].
pub(crate) fn generation_of(template: &str) -> Option<Generation> {
    let number = template.strip_prefix("restored").map_or(Some(0), |it| it.parse::<u16>().ok());
    number.map(Generation::from).filter(|generation| template_name(*generation) == template)
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Role {
    #[default]
    Live,
    /// No member has ever run on this PVC.
    Staged,
    /// The PVC keeps the data of the replaced cluster with this ID.
    Former(Id),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Volume {
    pub(crate) name: String,
    pub(crate) uid: String,
    /// The resource version.
    pub(crate) version: String,
    pub(crate) generation: Generation,
    pub(crate) ordinal: Ordinal,
    pub(crate) role: Role,
    /// Whether this cluster object made or adopted the PVC.
    pub(crate) is_own: bool,
    pub(crate) is_terminating: bool,
    /// Whether a member has responded while it ran on this PVC.
    pub(crate) has_served: bool,
    /// Set on the PVC to which a restore writes.
    pub(crate) origin: Option<Origin>,
    /// The text of the request that has replaced the data on this PVC.
    pub(crate) replaced_by: Option<String>,
    /// Set on a former PVC once a Job has read it.
    pub(crate) last_entry: Option<LastEntry>,
    /// The hashes of the requests that have failed while this PVC was live, the oldest first.
    pub(crate) failed_requests: Vec<String>,
}

impl Volume {
    pub(crate) fn knows_failure_of(&self, request: &str) -> bool {
        self.failed_requests.contains(&hash(&request.into()))
    }
}

/// The restore that fills a PVC.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Origin {
    /// The text of the request.
    pub(crate) request: String,
    pub(crate) replaces: Option<Id>,
    /// The restored data has at least this revision.
    pub(crate) min_revision: i64,
}

/// The end of the Raft log of a stopped member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LastEntry {
    pub(crate) cluster: Id,
    pub(crate) term: u64,
    pub(crate) index: u64,
}

impl LastEntry {
    /// Reads the result of `quorate snapshot last-entry`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let [cluster, term, index] = text.split_whitespace().collect::<Vec<_>>()[..] else {
            return None;
        };
        let cluster = cluster.parse().ok()?;
        Some(Self { cluster, term: term.parse().ok()?, index: index.parse().ok()? })
    }
}

impl fmt::Display for LastEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.cluster, self.term, self.index)
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Inventory {
    pub(crate) volumes: Vec<Volume>,
    /// The generation that the cluster's StatefulSet mounts.
    pub(crate) of_set: Option<Generation>,
    /// The lowest generation that a member's pod mounts.
    pub(crate) of_pods: Option<Generation>,
    /// The cluster ID in the status.
    pub(crate) recorded_id: Option<Id>,
}

impl Inventory {
    pub(crate) fn live(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.iter().filter(|volume| volume.role == Role::Live)
    }

    /// Returns the generation on which the cluster should run: the newest live one.
    pub(crate) fn current(&self) -> Generation {
        // The PVCs of another cluster object never stop a StatefulSet. Without one, they await adoption.
        let counts = |volume: &&Volume| match volume.is_terminating {
            true => volume.is_own && volume.has_served,
            false => volume.is_own || self.of_set.is_none(),
        };
        let generations = self.live().filter(counts).map(|volume| volume.generation);
        generations.chain(self.of_set).max().unwrap_or(0)
    }

    /// Returns the generation on which members may run now. `Observed::claims` has only the PVCs of this generation.
    pub(crate) fn running(&self) -> Generation {
        let current = self.current();
        let of_pods = self.of_pods.filter(|it| *it < current && self.owns_current());
        self.of_set.or(of_pods).unwrap_or(current)
    }

    pub(crate) fn owns_current(&self) -> bool {
        self.live().any(|volume| volume.is_own && volume.generation == self.current())
    }

    /// Returns the PVC from which the current generation began, until a repair replaces it.
    pub(crate) fn restored(&self) -> Option<(&Volume, &Origin)> {
        let mut current = self.live().filter(|volume| volume.generation == self.current());
        current.find_map(|volume| Some((volume, volume.origin.as_ref()?)))
    }

    /// Returns whether the former members are gone, and the status lacks the ID of the restored cluster.
    pub(crate) fn is_starting(&self) -> bool {
        let Some((volume, origin)) = self.restored() else { return false };
        let is_former = |id| origin.replaces == Some(id) || self.former_clusters().contains(&id);
        self.running() == self.current()
            && !volume.has_served
            && self.recorded_id.is_none_or(is_former)
    }

    /// Returns the ID that the members on the running generation have, if it is known.
    pub(crate) fn cluster_id(&self) -> Option<Id> {
        self.recorded_id.filter(|_| !self.is_starting())
    }

    /// Returns the replaced clusters whose PVCs exist, the oldest first.
    pub(crate) fn former_clusters(&self) -> Vec<Id> {
        let former = self.volumes.iter().filter_map(|volume| match volume.role {
            Role::Former(id) if !volume.is_terminating => Some((volume.generation, id)),
            _ => None,
        });
        let mut ids: Vec<_> = former.collect();
        ids.sort();
        ids.dedup_by_key(|(_, id)| *id);
        ids.into_iter().map(|(_, id)| id).collect()
    }
}

/// A request to restore, from the annotation `restore`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) text: String,
    /// `None` if the text is invalid.
    pub(crate) replaces: Option<Id>,
    pub(crate) source: Source,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Source {
    /// A snapshot or an archive.
    #[default]
    Backup,
    /// The PVCs of a former cluster, without the PVCs of these names.
    Former(Id, Vec<String>),
    /// The reason why the source may exist later.
    Missing(String),
    /// The reason why the request cannot work.
    Invalid(String),
}

/// The one Job of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Job {
    pub(crate) uid: String,
    /// The UID of the PVC that the Job fills, or whose last entry it reads.
    pub(crate) volume: String,
    /// `None` while the Job runs.
    pub(crate) has_succeeded: Option<bool>,
    /// The result, the error message, or the reason why the Job's pod does not start.
    pub(crate) message: Option<String>,
    /// Whether the Job has reported that auth is on in the data that it has restored.
    pub(crate) has_auth: bool,
    /// Set if the Job has found the backup of the present request too large for its staged PVC.
    pub(crate) shortage: Option<Shortage>,
}

#[cfg(test)]
impl Job {
    pub(crate) fn running(uid: String, volume: String) -> Self {
        Self { uid, volume, has_succeeded: None, message: None, has_auth: false, shortage: None }
    }
}

/// The reason why a backup did not fit the PVC of a restore Job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shortage {
    /// The backup has this much data, which is more than the Job was allowed.
    Quota { data_bytes: u64 },
    /// A volume of this size was full before the Job knew how large the data is, or before it had written all of it.
    Disk { volume_bytes: u64 },
}

/// Everything that a restore under the same name depends on.
#[derive(Clone, Debug, Default)]
pub(crate) struct Replacement {
    pub(crate) inventory: Inventory,
    pub(crate) request: Option<Request>,
    pub(crate) job: Option<Job>,
    /// The result of the previous decision.
    pub(crate) reported: Option<RestoreStatus>,
    /// No member has reported a higher revision, now or earlier.
    pub(crate) highest_revision: i64,
}

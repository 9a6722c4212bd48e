//! Keeps a new cluster from serving no data, or old data, beside a newer backup of its own. Pure.
//!
//! Applications would act on the wrong store, and their writes would then conflict with the real data. So the cluster is
//! *withheld* until a user has chosen. The condition `Withheld` records that from one reconcile to the next.
//!
//! | the manifest has | evidence | the user's choices |
//! |---|---|---|
//! | no `bootstrap`, but a schedule | a [search](super::search) of the schedule's target | a backup, or `empty` |
//! | `bootstrap.fromBackup` | the restore Job's warning of a newer backup, or a search | another source, or `accept-bootstrap` |
//!
//! Normally no member starts meanwhile. But `kubectl apply` creates one object after the other, so the operator may see a
//! schedule only after it has let the first member form a cluster. The members then run, but get no client Service.
//!
//! # Why this is safe
//!
//! [`Step::DiscardRestore`] deletes a PVC, but never the only copy of a write. The cluster is new, so no member has run
//! on that PVC. The restore Job has succeeded, and it refuses a PVC with data, so the PVC has only a copy of a backup.
//! And the user has named another source. The next Job starts only once the PVC and the former Job are gone.

use quorate_proto::jobs::Warning;

use super::bootstrap::{choosing, inert, is_new, is_printable};
use super::step::{Plan, Step};
use super::wait::Wait;
use crate::api::keys::ACCEPT_BOOTSTRAP;
use crate::api::v1alpha1::{BootstrapPhase, ClusterStatus};
use crate::cluster::desired::{Cluster, DesiredMembers};
use crate::cluster::observed::{Cause, Gate, Observed, Restore, Withheld};

/// The type of the condition.
pub(crate) const WITHHELD: &str = "Withheld";

impl Cause {
    const ALL: [Self; 4] =
        [Self::Searching, Self::SearchFailed, Self::BackupsFound, Self::OutdatedBackup];

    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::Searching => "Searching",
            Self::SearchFailed => "SearchFailed",
            Self::BackupsFound => "BackupsFound",
            Self::OutdatedBackup => "OutdatedBackup",
        }
    }
}

impl Withheld {
    /// Reads the condition that an earlier reconcile has written.
    pub(crate) fn reported(status: &ClusterStatus) -> Option<Self> {
        let found = status.true_condition(WITHHELD)?;
        let cause = Cause::ALL.into_iter().find(|cause| cause.reason() == found.reason)?;
        Some(Self { cause, message: found.message.clone() })
    }

    /// Returns the reason to wait for the warning that a Job of `bootstrap.fromBackup` has passed over a newer backup.
    pub(crate) fn after_restore(cluster: &Cluster, warning: &Warning) -> Self {
        let mut message =
            format!("bootstrap.fromBackup names old data, because {}", inert(&warning.message));
        if let Some(id) = warning.snapshot.as_deref().filter(|id| is_printable(id)) {
            message += &format!("; to start from that backup, run `{}`", choosing(cluster, id));
        }
        Self { cause: Cause::OutdatedBackup, message: format!("{message}; {}", accepting(cluster)) }
    }

    pub(crate) fn wait(&self) -> Wait {
        let phase = match self.cause {
            Cause::Searching => BootstrapPhase::Running,
            Cause::SearchFailed => BootstrapPhase::Failed,
            Cause::BackupsFound | Cause::OutdatedBackup => BootstrapPhase::InDoubt,
        };
        Wait::Bootstrapping { phase, message: self.message.clone() }
    }
}

/// Describes the choices of a cluster with `fromBackup`, besides that of a single other backup.
pub(super) fn accepting(Cluster { name, namespace, uid, .. }: &Cluster) -> String {
    format!(
        "fromBackup cannot be edited, but you can replace it by fromNewest; to start from its data, run `kubectl -n \
         {namespace} annotate qc {name} --overwrite {ACCEPT_BOOTSTRAP}={uid}`"
    )
}

impl Gate {
    /// Adjusts the plan for the members. A cluster that has a seed goes on forming, because only a restore under the
    /// same name can then replace its data, and that restore needs a cluster ID.
    pub(crate) fn amend(&self, plan: Plan, desired: &DesiredMembers, observed: &Observed) -> Plan {
        let Some(withheld) = &self.withheld else { return plan };
        let is_filled = is_new(observed) && observed.founding.restore == Some(Restore::Done);
        match plan {
            Plan::Do(Step::CreateSet { .. }) if is_filled => match observed.claims.get(&0) {
                Some(claim) if self.has_other_source => {
                    Plan::Do(Step::DiscardRestore { uid: claim.uid.clone() })
                }
                _ => Plan::Wait(withheld.wait()),
            },
            Plan::Do(Step::CreateSeed) => Plan::Wait(withheld.wait()),
            Plan::Settled if !desired.hibernated => Plan::Wait(withheld.wait()),
            plan => plan,
        }
    }
}

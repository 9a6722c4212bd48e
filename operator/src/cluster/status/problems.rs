//! Finds a problem that needs a user's attention. Such a problem makes `Ready` false and `Degraded` true.

use super::remarks::{extended, out_of_space};
use super::situation::Situation;
use crate::api::reasons;
use crate::cluster::decide::step::Plan;
use crate::cluster::decide::wait::Wait;

/// Returns the reason and the message of the most urgent problem.
pub(super) fn problem(situation: &Situation) -> Option<(&'static str, String)> {
    if let Some(error) = situation.cluster.validation_errors.first() {
        return Some((reasons::SPEC_REFUSED, error.clone()));
    }
    let edit = situation.remarks.template_edit.as_ref();
    match situation.plan {
        Plan::Wait(wait @ Wait::RolledBack { .. }) => {
            let failure = situation.failures.first().cloned();
            Some((wait.reason(), extended(wait.message(situation.cluster), failure)))
        }
        // If the Certificate could not be applied, that failure is the cause of the missing Secret, so report it
        // instead.
        Plan::Wait(wait) if wait.is_about_setup() && !situation.failures.is_empty() => {
            Some((reasons::APPLY_FAILED, situation.failures[0].clone()))
        }
        Plan::Wait(wait @ Wait::NoQuorum { .. }) if let Some(text) = held_recovery(situation) => {
            Some((wait.reason(), text))
        }
        Plan::Wait(wait) if wait.needs_help() => {
            Some((wait.reason(), wait.message(situation.cluster)))
        }
        _ if situation.observed.own_reports().any(|report| report.is_full) => {
            Some((reasons::OUT_OF_SPACE, out_of_space(situation.cluster, situation.remarks)))
        }
        _ if let Some(edit) = edit.filter(|edit| edit.is_problem) => {
            Some((reasons::TEMPLATE_EDITED, edit.message.clone()))
        }
        _ => situation.failures.first().map(|failure| (reasons::APPLY_FAILED, failure.clone())),
    }
}

/// Explains why a requested recovery waits. The usual message would only advise the request again.
fn held_recovery(Situation { cluster, observed, .. }: &Situation) -> Option<String> {
    let is_asked = cluster.desired.recover.is_some_and(|id| Some(id) == observed.cluster_id);
    let survivor = observed.recovery.as_ref().map(|recovery| recovery.survivor);
    let stalled = observed.stalled_voters().filter(|at| Some(*at) != survivor);
    let pods = Vec::from_iter(stalled.map(|at| cluster.pod_name(at))).join(", ");
    (is_asked && !pods.is_empty()).then(|| {
        format!(
            "the recovery waits for members that respond without a working quorum, as when disks hang: {pods}; they may \
             have the last writes; if their disks are gone for good, power their nodes off"
        )
    })
}

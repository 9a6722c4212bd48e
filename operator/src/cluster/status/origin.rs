//! Adds to the conditions what the health of the members does not show: that their data is in question.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use super::situation::Inputs;
use crate::api::v1alpha1::Phase;
use crate::cluster::decide::gate::WITHHELD;
use crate::conditions::{Finding, condition};

/// `old` has the conditions of the previous status.
pub(super) fn amend(conditions: &mut Vec<Condition>, inputs: &Inputs, old: &[Condition]) {
    let Inputs { subject, seen, choice, now, .. } = *inputs;
    let build =
        |type_, found| condition(old, subject.object.metadata.generation, type_, found, now);

    // A withheld cluster has no client Service, however well its members work.
    if let Some(withheld) = &seen.observed.founding.gate.withheld {
        for type_ in ["Ready", "Available"] {
            let is_claim = |found: &&mut Condition| found.type_ == type_ && found.status == "True";
            if let Some(claim) = conditions.iter_mut().find(is_claim) {
                *claim = build(type_, Finding::no(withheld.wait().reason(), &withheld.message));
            }
        }
        conditions.push(build(WITHHELD, Finding::yes(withheld.cause.reason(), &withheld.message)));
    } else if seen.start.searches.exist {
        // The condition makes the next reconcile look for the Jobs, so it stays until they are deleted.
        conditions.push(build(WITHHELD, Finding::no("MayStart", "")));
    }

    // The members serve as usual until a restore has its data, so nothing else warns that all keys will be replaced.
    let requested = choice.restore.as_ref();
    let requested = requested.filter(|it| matches!(it.phase, Phase::Pending | Phase::Restoring));
    if let Some(restore) = requested
        && let Some(summary) =
            conditions.first_mut().filter(|it| !it.message.contains(&restore.message))
    {
        summary.message +=
            &format!("; a requested restore will replace all data: {}", restore.message);
    }
}

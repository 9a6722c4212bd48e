//! Orders the two halves of a change that grows a small cluster and gives its members new settings.
//!
//! One or two members cannot restart without an outage. So the cluster grows first, unless its present pods could keep
//! the new pods from running. A new pod that cannot run with the present template gets the new one, as in any roll.
//!
//! # Why this is safe
//!
//! The order only holds back a step, and no timeout ends the wait. Each restart still passes the quorum gate and the
//! PodDisruptionBudget. If the new pods never join, the members keep serving with their present settings.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PodAffinityTerm, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::desired::Wanted;
use super::observe::CONTAINER;
use super::observed::{Member, Observed, Set};
use crate::values::number;

/// The fewest members that keep their quorum while one of them restarts.
const MEMBERS_WITHOUT_OUTAGE_MIN: u32 = 3;

/// The order of growth and a roll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GrowthOrder {
    /// The order has no effect on availability.
    Any,
    GrowFirst,
    RollFirst,
}

/// Chooses the order for a cluster with a quorum. `frees_capacity` is the result of [`frees_capacity`].
pub(super) fn order(wanted: &Wanted, observed: &Observed, frees_capacity: bool) -> GrowthOrder {
    let is_small = |set: &Set| set.replicas < MEMBERS_WITHOUT_OUTAGE_MIN;
    let ends_outages = observed.set.as_ref().is_some_and(is_small)
        && wanted.replicas >= MEMBERS_WITHOUT_OUTAGE_MIN;
    // A full store refuses writes already, and the new settings may raise its quota.
    let is_full = |voter: &Member| observed.report(voter).is_some_and(|report| report.is_full);
    if !ends_outages {
        GrowthOrder::Any
    } else if frees_capacity || observed.voters().any(is_full) {
        GrowthOrder::RollFirst
    } else {
        GrowthOrder::GrowFirst
    }
}

/// Returns whether a pod claims something with the `old` spec that it leaves to other pods with the `new` one.
///
/// Requests fill nodes, and limits also count for a ResourceQuota. A required anti-affinity repels other pods.
pub(super) fn frees_capacity(old: &PodSpec, new: &PodSpec) -> bool {
    let [before, after] = [old, new].map(resources);
    let drops_term = repelling_terms(old).iter().any(|term| !repelling_terms(new).contains(term));
    drops_term || shrinks(before.requests, after.requests) || shrinks(before.limits, after.limits)
}

/// Returns the resources of the server. As in Kubernetes, a limit stands in for a missing request.
fn resources(pod: &PodSpec) -> ResourceRequirements {
    let server = pod.containers.iter().find(|container| container.name == CONTAINER);
    let mut resources = server.and_then(|server| server.resources.clone()).unwrap_or_default();
    for (name, limit) in resources.limits.clone().unwrap_or_default() {
        resources.requests.get_or_insert_default().entry(name).or_insert(limit);
    }
    resources
}

type Amounts = Option<BTreeMap<String, Quantity>>;

fn shrinks(before: Amounts, after: Amounts) -> bool {
    // Kubernetes stores thousandths, and `100m` must equal `0.1`.
    let thousandths = |amount: &Quantity| number(amount).map(|number| (number * 1e3).round());
    let after = after.unwrap_or_default();
    let mut before = before.iter().flatten();
    before.any(|(name, amount)| after.get(name).and_then(thousandths) < thousandths(amount))
}

fn repelling_terms(pod: &PodSpec) -> &[PodAffinityTerm] {
    let rules = pod.affinity.as_ref().and_then(|affinity| affinity.pod_anti_affinity.as_ref());
    let terms =
        rules.and_then(|it| it.required_during_scheduling_ignored_during_execution.as_deref());
    terms.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(resources: &Value, terms: &[Value]) -> PodSpec {
        let spec = json!({
            "containers": [{"name": "quorate", "resources": resources}],
            "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}},
        });
        serde_json::from_value(spec).unwrap()
    }

    #[test]
    fn only_smaller_claims_free_capacity() {
        let cpu = |amount| json!({"requests": {"cpu": amount}});
        let limit = |amount| json!({"limits": {"memory": amount}});
        let both = json!({"limits": {"memory": "2Gi"}, "requests": {"memory": "1Gi"}});
        for (large, small) in [
            (cpu("500m"), cpu("0.2")),
            (limit("1Gi"), limit("1G")),
            (cpu("1"), json!({})),
            (limit("2Gi"), both),
        ] {
            assert!(frees_capacity(&pod(&large, &[]), &pod(&small, &[])), "{large} {small}");
            assert!(!frees_capacity(&pod(&small, &[]), &pod(&large, &[])), "{large} {small}");
        }
        assert!(!frees_capacity(&pod(&cpu("700m"), &[]), &pod(&cpu("0.7"), &[])));

        let alone = pod(&json!({}), &[json!({"topologyKey": "zone"})]);
        let tolerant = pod(&json!({}), &[]);
        assert!(frees_capacity(&alone, &tolerant));
        assert!(!frees_capacity(&tolerant, &alone) && !frees_capacity(&alone, &alone));
    }
}

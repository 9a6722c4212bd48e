//! Decides whether a small cluster grows or rolls first, if one change of the spec asks for both.
//!
//! One or two members cannot restart without an outage. So the cluster grows first, where that is possible. The new
//! pods start with the new template, so that their volumes are bound where that template can run.
//!
//! | the members restart first if the change | because |
//! |---|---|
//! | lowers resources, or drops a required anti-affinity | the present pods may keep the new pods from running |
//! | alters labels, annotations or the ServiceAccount | a NetworkPolicy or a mesh may need them for peer traffic |
//! | gives the next pod other TLS ports | a switch advances only while all pods respond |
//! | has another image | a learner would install the state snapshot of another version |
//! | has another PVC size or class | the StatefulSet gets those only between rolls |
//! | meets a full store, or a member that ran out of memory | the new settings may be the remedy |
//!
//! # Why this is safe
//!
//! The order only holds back a step, and no timeout ends the wait. Each restart still passes the quorum gate and the
//! PodDisruptionBudget. If the new pods never join, the operator restarts no member.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Container, PodAffinityTerm, PodSpec, PodTemplateSpec, ResourceRequirements,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::api::keys;
use crate::cluster::desired::{CONTAINER, DesiredMembers, Ports, RESTARTED_AT};
use crate::cluster::observed::{Member, Observed, Set};
use crate::values::number;

/// The fewest members that keep their quorum while one of them restarts.
const MEMBERS_WITHOUT_OUTAGE_MIN: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GrowthOrder {
    /// The order has no effect on availability.
    Any,
    GrowFirst,
    RollFirst,
}

/// Chooses the order for a cluster with a quorum.
pub(crate) fn order(desired: &DesiredMembers, observed: &Observed) -> GrowthOrder {
    let is_small = |set: &Set| set.replicas < MEMBERS_WITHOUT_OUTAGE_MIN;
    let ends_outages = observed.set.as_ref().is_some_and(is_small)
        && desired.replicas >= MEMBERS_WITHOUT_OUTAGE_MIN;
    let is_full = |voter: &Member| observed.report(voter).is_some_and(|report| report.is_full);
    if !ends_outages {
        GrowthOrder::Any
    } else if observed.changes.must_roll_first || observed.voters().any(is_full) {
        GrowthOrder::RollFirst
    } else {
        GrowthOrder::GrowFirst
    }
}

/// Returns whether members with the `old` template may keep pods with the `new` template from joining.
pub(crate) fn is_obstructed(old: &PodTemplateSpec, new: &PodTemplateSpec) -> bool {
    let specs = old.spec.as_ref().zip(new.spec.as_ref());
    PeerTraits::of(old) != PeerTraits::of(new)
        || specs.is_some_and(|(old, new)| frees_capacity(old, new))
}

/// The parts of a template on which the traffic between members may depend.
#[derive(PartialEq)]
struct PeerTraits {
    ports: Ports,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
    account: Option<String>,
    image: Option<String>,
}

impl PeerTraits {
    fn of(template: &PodTemplateSpec) -> Self {
        let metadata = template.metadata.clone().unwrap_or_default();
        let labels = metadata.labels.unwrap_or_default();
        let of_user = |entries: BTreeMap<String, String>| {
            entries
                .into_iter()
                .filter(|(key, _)| !keys::is_own(key) && key != RESTARTED_AT)
                .collect()
        };
        let pod = template.spec.as_ref();
        Self {
            ports: Ports::from_labels(&labels),
            labels: of_user(labels),
            annotations: of_user(metadata.annotations.unwrap_or_default()),
            account: pod.and_then(|pod| pod.service_account_name.clone()),
            image: pod.and_then(|pod| server(pod)?.image.clone()),
        }
    }
}

fn server(pod: &PodSpec) -> Option<&Container> {
    pod.containers.iter().find(|container| container.name == CONTAINER)
}

/// Returns whether replacing the `old` pod spec with the `new` one frees capacity that other pods may need.
///
/// Requests fill nodes, and limits also count for a ResourceQuota. A required anti-affinity repels other pods.
fn frees_capacity(old: &PodSpec, new: &PodSpec) -> bool {
    let [before, after] = [old, new].map(resources);
    let drops_term = repelling_terms(old).iter().any(|term| !repelling_terms(new).contains(term));
    drops_term || shrinks(before.requests, after.requests) || shrinks(before.limits, after.limits)
}

/// Returns the resources of the server. As in Kubernetes, a limit stands in for a missing request.
fn resources(pod: &PodSpec) -> ResourceRequirements {
    let mut resources = server(pod).and_then(|server| server.resources.clone()).unwrap_or_default();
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
    use crate::cluster::manifests::template;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::prepare::validate::{Limits, validate};

    #[test]
    fn only_changes_for_peers_obstruct_growth() {
        let with = |field: &str, value: Value| {
            let mut object = json!(object());
            object["spec"][field] = value;
            template(&validate(&serde_json::from_value(object).unwrap(), Limits::default()), 0)
        };
        let old = with("replicas", json!(1));
        for (field, value, expected) in [
            ("config", json!({"logLevel": "warn"}), false),
            ("scheduling", json!({"nodeSelector": {"pool": "a"}}), false),
            ("podTemplate", json!({"env": [{"name": "A", "value": "b"}]}), false),
            ("podTemplate", json!({"labels": {"mesh": "on"}}), true),
            ("podTemplate", json!({"annotations": {"mesh": "on"}}), true),
            ("podTemplate", json!({"serviceAccountName": "mesh"}), true),
            ("image", json!({"repository": "other", "tag": "1"}), true),
        ] {
            assert_eq!(is_obstructed(&old, &with(field, value.clone())), expected, "{value}");
        }
    }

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

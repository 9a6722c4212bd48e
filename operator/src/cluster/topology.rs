//! Finds a zone or a node whose loss would stop a cluster, although its members could spread further.
//!
//! The default spread of the members is only a preference, and a volume then ties its member to a zone or a node for
//! good. So a shortage of nodes at the time of the first start can leave a majority in one place.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Node, NodeSelectorRequirement, Taint, Toleration};

use super::decide::replacement::new_claim_remedy;
use super::desired::Cluster;
use super::observed::{Id, Observed, Ordinal, quorum};
use crate::api::v1alpha1::Scheduling;
use crate::conditions::Finding;

const ZONE: &str = "topology.kubernetes.io/zone";
/// One or two members always need each of their nodes.
pub(crate) const MEMBERS_MIN: usize = 3;

/// The parts of each node that tell whether it may run a member, by the name of the node.
#[derive(Debug, Default)]
pub(crate) struct Nodes(BTreeMap<String, NodeTraits>);

#[derive(Debug)]
struct NodeTraits {
    labels: BTreeMap<String, String>,
    /// A node that is cordoned or not ready also has a taint for that.
    taints: Vec<Taint>,
}

impl Nodes {
    pub(crate) fn insert(&mut self, node: Node) {
        let labels = node.metadata.labels.unwrap_or_default();
        let taints = node.spec.and_then(|spec| spec.taints).unwrap_or_default();
        self.0.insert(node.metadata.name.unwrap_or_default(), NodeTraits { labels, taints });
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Returns the condition `Colocated`, or `None` if the members are spread as far as the nodes allow.
    pub(crate) fn colocation(
        &self,
        cluster: &Cluster,
        observed: &Observed,
        is_class_untried: bool,
    ) -> Option<Finding> {
        let zone = |name: &String| self.0.get(name)?.labels.get(ZONE).cloned();
        let in_zone = || self.crowding(cluster, observed, zone, "zone");
        let on_node = self.crowding(cluster, observed, |name| Some(name.clone()), "node");
        let on_node = on_node.map(|crowd| ("MajorityOnOneNode", crowd));
        let (reason, (fact, movable)) =
            on_node.or_else(|| Some(("MajorityInOneZone", in_zone()?)))?;
        let remedy = new_claim_remedy(cluster, &movable.to_string(), is_class_untried);
        let message = format!(
            "{fact}; to give one of them a new PVC, which the scheduler places anew, {remedy}"
        );
        Some(Finding::yes(reason, message))
    }

    /// Describes a majority in one place, and returns one of its members.
    ///
    /// `place_of` returns the zone or the name of a node, and `kind` says which of the two.
    fn crowding(
        &self,
        cluster: &Cluster,
        observed: &Observed,
        place_of: impl Fn(&String) -> Option<String>,
        kind: &str,
    ) -> Option<(String, Id)> {
        let mut occupied: BTreeMap<String, Vec<Ordinal>> = BTreeMap::new();
        for (ordinal, pod) in &observed.pods {
            occupied.entry(place_of(pod.node.as_ref()?)?).or_default().push(*ordinal);
        }
        let members = observed.pods.len();
        let dispensable = members.checked_sub(quorum(members)).filter(|count| *count > 0)?;
        let (place, crowd) = occupied.iter().find(|(_, crowd)| crowd.len() > dispensable)?;

        let usable = self.0.iter().filter(|(_, node)| node.admits(&cluster.spec.pods.scheduling));
        let places: BTreeSet<String> =
            usable.filter_map(|(name, _)| place_of(name)).chain(occupied.keys().cloned()).collect();
        let movable = observed.member(*crowd.last()?)?.id;
        (places.len() * dispensable >= members).then(|| {
            let fact = format!(
                "{} of {members} members share the {kind} {place}, so its loss stops the cluster, although they could \
                 run in {} {kind}s",
                crowd.len(),
                places.len()
            );
            (fact, movable)
        })
    }
}

impl NodeTraits {
    /// Applies the scheduler's rules for node selectors, required node affinity and taints. Free resources do not count.
    fn admits(&self, scheduling: &Scheduling) -> bool {
        let is_selected =
            scheduling.node_selector.iter().all(|(key, value)| self.labels.get(key) == Some(value));
        let affinity =
            scheduling.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
        let required = affinity.and_then(|affinity| {
            affinity.required_during_scheduling_ignored_during_execution.as_ref()
        });
        let has_affinity = required.is_none_or(|required| {
            let mut terms = required.node_selector_terms.iter();
            terms.any(|term| {
                term.match_fields.is_none()
                    && term.match_expressions.iter().flatten().all(|rule| self.meets(rule))
            })
        });
        let mut barring = self.taints.iter().filter(|taint| taint.effect != "PreferNoSchedule");
        let is_tolerated = barring.all(|taint| {
            scheduling.tolerations.iter().any(|toleration| tolerates(toleration, taint))
        });
        is_selected && has_affinity && is_tolerated
    }

    /// A rule that this function cannot evaluate excludes the node, so that it causes no false warning.
    fn meets(&self, rule: &NodeSelectorRequirement) -> bool {
        let value = self.labels.get(&rule.key);
        let is_listed =
            value.is_some_and(|value| rule.values.iter().flatten().any(|listed| listed == value));
        match rule.operator.as_str() {
            "In" => is_listed,
            "NotIn" => !is_listed,
            "Exists" => value.is_some(),
            "DoesNotExist" => value.is_none(),
            _ => false,
        }
    }
}

fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let covers = |field: &Option<String>, of_taint: &str| {
        field.as_ref().is_none_or(|text| text.is_empty() || text == of_taint)
    };
    let has_value = toleration.operator.as_deref() == Some("Exists")
        || toleration.value.as_deref().unwrap_or_default()
            == taint.value.as_deref().unwrap_or_default();
    covers(&toleration.key, &taint.key) && covers(&toleration.effect, &taint.effect) && has_value
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::prepare::validate::{Limits, validate};
    use crate::cluster::status::tests::outdated;

    /// Each node is named after its zone, such as `a1`. The node `c1` is tainted and has the label `pool=batch`.
    fn reason(used: [&str; 3], others: &[&str], scheduling: Value) -> Option<&'static str> {
        let mut nodes = Nodes::default();
        for name in used.iter().chain(others) {
            let is_batch = *name == "c1";
            let labels = json!({ZONE: &name[..1], "pool": if is_batch { "batch" } else { "main" }});
            let taints = is_batch.then(|| json!([{"key": "batch", "effect": "NoSchedule"}]));
            let node =
                json!({"metadata": {"name": name, "labels": labels}, "spec": {"taints": taints}});
            nodes.insert(serde_json::from_value(node).unwrap());
        }
        let mut observed = outdated();
        observed
            .pods
            .values_mut()
            .zip(used)
            .for_each(|(pod, node)| pod.node = Some(node.to_owned()));
        let mut object = object();
        object.spec.pods.scheduling = serde_json::from_value(scheduling).unwrap();
        Some(nodes.colocation(&validate(&object, Limits::default()), &observed, false)?.reason)
    }

    #[test]
    fn majority_in_one_place_is_reported_only_if_it_could_spread() {
        for (used, others, expected) in [
            (["a1", "b1", "d1"], &["a2"][..], None),
            (["a1", "a2", "b1"], &["d1"], Some("MajorityInOneZone")),
            (["a1", "a2", "b1"], &["b2"], None),
            (["a1", "a2", "a3"], &["a4"], None),
            (["a1", "a1", "a2"], &["a3"], Some("MajorityOnOneNode")),
            (["a1", "a1", "a2"], &[], None),
        ] {
            assert_eq!(reason(used, others, json!({})), expected, "{used:?} beside {others:?}");
        }
    }

    #[test]
    fn only_nodes_that_admit_members_count() {
        let tolerations = json!([{"key": "batch", "operator": "Exists"}]);
        let rule = json!({"matchExpressions": [{"key": "pool", "operator": "NotIn", "values": ["batch"]}]});
        let affinity = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [rule]}}});
        for (scheduling, is_reported) in [
            (json!({}), false),
            (json!({"tolerations": tolerations}), true),
            (json!({"tolerations": tolerations, "nodeSelector": {"pool": "main"}}), false),
            (json!({"tolerations": tolerations, "affinity": affinity}), false),
        ] {
            assert_eq!(
                reason(["a1", "a2", "b1"], &["c1"], scheduling.clone()).is_some(),
                is_reported,
                "{scheduling}"
            );
        }
    }
}

//! Turns `kubectl rollout restart` on the StatefulSet into the cluster's annotation `restart`.
//!
//! kubectl writes the time into an annotation of the pod template, which restarts nothing under the strategy `OnDelete`.
//! The operator copies a new time to the cluster. The restart then follows the usual order, and the operator of 0.7
//! computes the same template hash, so a rollback restarts no member again.
//!
//! A time is new if the previous reconcile has not seen it. That excludes the time in a template which a roll puts back.
//! The times that were seen are part of the StatefulSet's copy of the cluster's annotations. The operator of 0.7 drops
//! them from that copy. So after each upgrade, the operator first only notes the times that it finds.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::PodTemplateSpec;
use kube::ResourceExt as _;

use crate::api::keys::COPY;
use crate::api::v1alpha1::ClusterSpec;
use crate::cluster::children::Children;
use crate::cluster::desired::RESTARTED_AT;

fn time_in(template: &PodTemplateSpec) -> Option<String> {
    template.metadata.as_ref()?.annotations.as_ref()?.get(RESTARTED_AT).cloned()
}

/// Returns the times that the spec gives to the pods. They ask for no restart of their own.
fn times_in_spec(spec: &ClusterSpec) -> impl Iterator<Item = &String> {
    let lists = [&spec.pods.pod_template.annotations, &spec.common_metadata.annotations];
    lists.into_iter().filter_map(|annotations| annotations.get(RESTARTED_AT))
}

/// Returns the time of a `kubectl rollout restart` that the operator has not passed on yet.
pub(super) fn new_request(spec: &ClusterSpec, children: &Children) -> Option<String> {
    let set = children.set.as_ref()?;
    let copy: BTreeMap<String, String> = serde_json::from_str(set.annotations().get(COPY)?).ok()?;
    let mut seen: BTreeSet<String> = serde_json::from_str(copy.get(RESTARTED_AT)?).ok()?;
    seen.extend(times_in_spec(spec).cloned());
    time_in(&set.spec.template).filter(|time| !seen.contains(time))
}

/// Returns the entry of the copy that lists all times which the StatefulSet has now, or can get from the operator.
/// It has kubectl's key, and a JSON list as its value.
pub(super) fn seen_times(spec: &ClusterSpec, children: &Children) -> (String, String) {
    let present = children.set.as_ref().and_then(|set| time_in(&set.spec.template));
    let settled = children.working_template().as_ref().and_then(time_in);
    let times = present.into_iter().chain(settled).chain(times_in_spec(spec).cloned());
    (RESTARTED_AT.to_owned(), serde_json::json!(BTreeSet::from_iter(times)).to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::api::keys::SETTLED_TEMPLATE;
    use crate::cluster::manifests::stateful_set;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::prepare::validate::{Limits, validate};

    #[test]
    fn each_rollout_restart_counts_once() {
        let template = |time: Option<&str>| {
            let annotations = BTreeMap::from_iter(time.map(|time| (RESTARTED_AT, time)));
            json!({"metadata": {"annotations": annotations}})
        };
        let mut spec = object().spec;
        let mut copy: Value = json!({});
        // Each row is one reconcile, with the times in the present template, in the settled one, and in the spec.
        for (present, settled, of_spec, expected) in [
            (Some("before the upgrade"), None, None, None),
            (Some("before the upgrade"), None, None, None),
            (Some("noon"), None, None, Some("noon")),
            (None, Some("noon"), None, None),
            (Some("evening"), Some("noon"), None, Some("evening")),
            (Some("noon"), None, None, None),
            (Some("own"), None, Some("own"), None),
            (Some("own"), None, None, None),
        ] {
            let mut set = stateful_set(&validate(&object(), Limits::default()), 3, 0);
            set["spec"]["template"] = template(present);
            set["metadata"]["annotations"] = json!({COPY: copy.to_string()});
            if settled.is_some() {
                set["metadata"]["annotations"][SETTLED_TEMPLATE] =
                    json!(template(settled).to_string());
            }
            spec.pods.pod_template.annotations = of_spec
                .iter()
                .map(|time: &&str| (RESTARTED_AT.to_owned(), (*time).to_owned()))
                .collect();
            let children =
                Children { set: serde_json::from_value(set).unwrap(), ..Children::default() };
            assert_eq!(
                new_request(&spec, &children).as_deref(),
                expected,
                "{present:?} {settled:?}"
            );
            copy = json!(BTreeMap::from([seen_times(&spec, &children)]));
        }
    }
}

//! Decides which members leave the client Service because of a slow disk. Members rate their disks themselves.
//!
//! A selector cannot exclude a pod. So all pods start with [`SERVING_LABEL`] `true`, and a slow member's pod gets
//! `false`. The Service selects by that label only while a member is out. Otherwise it is the Service of release 0.2.
//!
//! # Why this is safe
//!
//! - Readiness, the template hash and the PodDisruptionBudget ignore the label. So it causes no restart, and blocks
//!   none.
//! - Only a minority is out, so each quorum has a member in the Service. That also holds while the operator is down.
//! - No member leaves unless each pod and each template has the label. So a pod that Kubernetes recreates without the
//!   operator joins the Service, and an upgrade from release 0.2 changes no pod.
//! - The operator of release 0.2 applies its own selector before it takes any step. That selector ignores the label.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use kube::ResourceExt as _;

use super::departures::departing;
use super::partitions;
use crate::api::keys::{RESTART, SERVING_LABEL, SETTLED_TEMPLATE};
use crate::cluster::children::Children;
use crate::cluster::desired::Cluster;
use crate::cluster::observed::{Member, Observed, Ordinal, quorum};
use crate::cluster::replies::DiskRating;

/// The slow members of one observation, and the consequences for the client Service.
#[derive(Debug, Default)]
pub(crate) struct SlowDisks {
    /// The members that rate their disks as slow.
    pub(crate) ratings: BTreeMap<Ordinal, DiskRating>,
    /// The names of the pods that leave the Service.
    out: BTreeSet<String>,
    /// The names of the pods that leave for a [removal](super::departures), which slow disks put off, for a partition
    /// or for a rollback.
    departing: BTreeSet<String>,
    /// The members that a [partition](partitions) has cut off.
    pub(crate) cut_off: BTreeSet<Ordinal>,
    /// Whether an older operator has made a pod or a template.
    lacks_label: bool,
    /// Whether the Service selects by the label.
    pub(crate) narrows_service: bool,
    /// Whether a pod that leaves still has the label `true`.
    awaits_label: bool,
}

impl SlowDisks {
    /// `removal` is the member that the planner removes next at a user's request.
    pub(crate) fn new(
        cluster: &Cluster,
        observed: &Observed,
        ratings: BTreeMap<Ordinal, DiskRating>,
        Children { pods, set, .. }: &Children,
        removal: Option<Ordinal>,
    ) -> Self {
        let lacks_label = !pods.iter().all(|pod| pod.labels().contains_key(SERVING_LABEL))
            || !set.as_ref().is_some_and(do_templates_serve);
        let leaving = if lacks_label { Vec::new() } else { leaving(cluster, observed, &ratings) };
        let out: BTreeSet<_> = leaving.into_iter().map(|at| cluster.pod_name(at)).collect();
        let removed =
            departing(cluster, observed, removal).into_iter().filter(|_| ratings.is_empty());
        // An unready pod is out anyway. Without the label, it returns by itself, even if the operator is down by then.
        let cut_off = partitions::cut_off(observed);
        let still_ready = cut_off.iter().copied().filter(|at| observed.pods[at].is_ready);
        let departing = removed.chain(still_ready).filter(|_| !lacks_label);
        let departing: BTreeSet<_> = departing.map(|at| cluster.pod_name(at)).collect();
        let all_out = &out | &departing;
        // If an earlier pod has not returned yet, the Service would lack both that pod and the pods that leave now. So
        // the Service selects by the label only after all staying pods have `true`.
        let mut staying = pods.iter().filter(|pod| !all_out.contains(&pod.name_any()));
        let narrows_service = !all_out.is_empty() && staying.all(|pod| serves(pod.labels()));
        let awaits_label =
            pods.iter().any(|pod| out.contains(&pod.name_any()) && serves(pod.labels()));
        Self { ratings, out, departing, cut_off, lacks_label, narrows_service, awaits_label }
    }

    /// Also takes these pods out of the Service, however few remain. They serve the data of a rolled-back disk, so a
    /// failed request is better than their response.
    pub(crate) fn without(mut self, suspects: impl Iterator<Item = String>, pods: &[Pod]) -> Self {
        let before = self.departing.len();
        self.departing.extend(suspects.filter(|_| !self.lacks_label));
        if self.departing.len() > before {
            let mut staying = pods.iter().filter(|pod| !self.departing.contains(&pod.name_any()));
            self.narrows_service = staying.all(|pod| serves(pod.labels()));
        }
        self
    }

    /// Returns the pods whose label has to change, each with its new value. The pods that return come first.
    pub(crate) fn relabelled<'a>(&self, pods: &'a [Pod]) -> Vec<(&'a Pod, bool)> {
        let labelled = pods.iter().filter(|pod| pod.labels().contains_key(SERVING_LABEL));
        let all_out = &self.out | &self.departing;
        let desired = labelled.map(|pod| (pod, !all_out.contains(&pod.name_any())));
        let mut changes: Vec<_> = desired.filter(|(pod, it)| serves(pod.labels()) != *it).collect();
        changes.sort_by_key(|(_, serves)| !serves);
        changes
    }

    /// Returns the reason and the message of the condition `SlowDisk`, if any member is slow.
    pub(crate) fn condition(&self, cluster: &Cluster) -> Option<(&'static str, String)> {
        let Cluster { name, namespace, .. } = cluster;
        let slow: Vec<_> = self.ratings.keys().map(|at| cluster.pod_name(*at)).collect();
        let fact = format!("the disk of {} is much slower than the others", slow.join(" and "));
        let out = Vec::from_iter(self.out.iter().cloned()).join(" and ");
        let (reason, consequence) = match self.narrows_service && !out.is_empty() {
            _ if slow.is_empty() => return None,
            true if self.awaits_label => (
                "LeavingService",
                format!("the operator labels {out}, so that it leaves the Service {name}"),
            ),
            true => ("LeftService", format!("the Service {name} leaves out {out}")),
            false if self.lacks_label => (
                "LabelMissing",
                format!(
                    "no member can leave the Service until all pods have restarted; run `kubectl -n {namespace} \
                     annotate qc {name} --overwrite {RESTART}=$(date +%s)`"
                ),
            ),
            false => ("StillNeeded", "the other members are too few to serve alone".to_owned()),
        };
        Some((reason, format!("{fact}; {consequence}")))
    }
}

/// Returns the shedding members, if they are a minority and a quorum of other members serves.
fn leaving(
    cluster: &Cluster,
    observed: &Observed,
    ratings: &BTreeMap<Ordinal, DiskRating>,
) -> Vec<Ordinal> {
    let rating = |member: &Member| ratings.get(&member.ordinal?).copied();
    let serves_well = |member: &&Member| {
        let pod = member.ordinal.and_then(|ordinal| observed.pods.get(&ordinal));
        rating(member).is_none() && observed.is_healthy(member) && pod.is_some_and(|it| it.is_ready)
    };
    let shedding = observed.voters().filter(|it| rating(it) == Some(DiskRating::Shedding));
    let shedding: Vec<_> = shedding.filter_map(|member| member.ordinal).collect();
    let voters = observed.voters().count();
    let has_spare_quorum = observed.voters().filter(serves_well).count() >= quorum(voters);
    // The operator may crash after any step of a scale-down, so these members must be a minority of the final size too.
    let stays_minority = 2 * shedding.len() < cluster.desired.replicas as usize;
    if observed.has_quorum && has_spare_quorum && stays_minority { shedding } else { Vec::new() }
}

/// Returns whether each template from which a pod may be created has the label.
fn do_templates_serve(set: &StatefulSet) -> bool {
    let has_label = |template: &PodTemplateSpec| {
        template.metadata.as_ref().and_then(|it| it.labels.as_ref()).is_some_and(serves)
    };
    let settled = set.annotations().get(SETTLED_TEMPLATE);
    has_label(&set.spec.template)
        && settled.is_none_or(|text| serde_json::from_str(text).is_ok_and(|it| has_label(&it)))
}

fn serves(labels: &BTreeMap<String, String>) -> bool {
    labels.get(SERVING_LABEL).is_some_and(|value| value == "true")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cluster::manifests::stateful_set;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::prepare::validate::{Limits, validate};
    use crate::cluster::status::tests::outdated;

    /// A healthy cluster of three whose member 1 sheds.
    struct Case {
        cluster: Cluster,
        observed: Observed,
        ratings: BTreeMap<Ordinal, DiskRating>,
        pods: Vec<Pod>,
        set: StatefulSet,
        removal: Option<Ordinal>,
    }

    impl Case {
        fn new() -> Self {
            let cluster = validate(&object(), Limits::default());
            let set = stateful_set(&cluster, 3, 0);
            let labels = &set["spec"]["template"]["metadata"]["labels"];
            let pod = |at| json!({"metadata": {"name": cluster.pod_name(at), "labels": labels}});
            Self {
                observed: outdated(),
                ratings: [(1, DiskRating::Shedding)].into(),
                pods: serde_json::from_value((0..3).map(pod).collect()).unwrap(),
                set: serde_json::from_value(set).unwrap(),
                cluster,
                removal: None,
            }
        }

        fn take_out(&mut self, at: usize) {
            self.pods[at].labels_mut().insert(SERVING_LABEL.to_owned(), "false".to_owned());
        }

        /// Returns whether the Service narrows, the new labels, and the reason of the condition.
        fn decide(self) -> (bool, Vec<String>, Option<&'static str>) {
            let Self { cluster, observed, ratings, pods, set, removal } = self;
            let children = Children { pods, set: Some(set), ..Children::default() };
            let slow = SlowDisks::new(&cluster, &observed, ratings, &children, removal);
            let changes = slow.relabelled(&children.pods).into_iter();
            let changes = changes.map(|(pod, serves)| format!("{}={serves}", pod.name_any()));
            let reason = slow.condition(&cluster).map(|(reason, _)| reason);
            (slow.narrows_service, changes.collect(), reason)
        }
    }

    #[test]
    fn shedding_member_leaves_and_returns() {
        let leaving = (true, vec!["demo-1=false".to_owned()], Some("LeavingService"));
        assert_eq!(Case::new().decide(), leaving);
        let mut labelled = Case::new();
        labelled.take_out(1);
        assert_eq!(labelled.decide(), (true, Vec::new(), Some("LeftService")));
        let mut recovered = Case { ratings: BTreeMap::new(), ..Case::new() };
        recovered.take_out(1);
        assert_eq!(recovered.decide(), (false, vec!["demo-1=true".to_owned()], None));
    }

    #[test]
    fn members_depart_one_at_a_time() {
        let shrinking = || {
            let mut case = Case { ratings: BTreeMap::new(), removal: Some(2), ..Case::new() };
            case.cluster.desired.replicas = 1;
            case
        };
        assert_eq!(shrinking().decide(), (true, vec!["demo-2=false".to_owned()], None));

        let mut removed = Case { removal: Some(1), ..shrinking() };
        removed.take_out(2);
        removed.observed.members.retain(|member| member.ordinal != Some(2));
        assert_eq!(removed.decide(), (true, vec!["demo-1=false".to_owned()], None));

        let changes: [fn(&mut Case); 3] = [
            |case| case.removal = None,
            |case| case.cluster.spec.paused = true,
            |case| case.observed.pods.get_mut(&0).unwrap().is_ready = false,
        ];
        for change in changes {
            let mut needed = shrinking();
            needed.take_out(2);
            change(&mut needed);
            assert_eq!(needed.decide(), (false, vec!["demo-2=true".to_owned()], None));
        }
    }

    #[test]
    fn cut_off_member_leaves_and_returns() {
        let cut_off = || {
            let mut case = Case { ratings: BTreeMap::new(), ..Case::new() };
            case.observed.reports.get_mut(&2).unwrap().leader = None;
            case
        };
        assert_eq!(cut_off().decide(), (true, vec!["demo-2=false".to_owned()], None));
        let beside_slow_disk = Case { ratings: Case::new().ratings, ..cut_off() }.decide();
        assert_eq!(beside_slow_disk, (true, vec!["demo-2=false".to_owned()], Some("StillNeeded")));

        let changes: [fn(&mut Case); 3] = [
            |case| case.observed = outdated(),
            |case| case.observed.has_quorum = false,
            |case| case.observed.pods.get_mut(&2).unwrap().is_ready = false,
        ];
        for change in changes {
            let mut case = cut_off();
            case.take_out(2);
            change(&mut case);
            assert_eq!(case.decide(), (false, vec!["demo-2=true".to_owned()], None));
        }
    }

    #[test]
    fn former_member_returns_before_another_leaves() {
        let mut case = Case::new();
        case.take_out(2);
        let (narrows_service, changes, _) = case.decide();
        assert!(!narrows_service);
        assert_eq!(changes, ["demo-2=true", "demo-1=false"]);
    }

    #[test]
    fn member_returns_whenever_the_service_needs_it() {
        type Change = fn(&mut Case);
        fn old_template(case: &Case) -> PodTemplateSpec {
            let mut template = case.set.spec.template.clone();
            template.metadata.as_mut().unwrap().labels.as_mut().unwrap().remove(SERVING_LABEL);
            template
        }
        let cases: [(&str, Change); 9] = [
            ("StillNeeded", |it| it.observed.reports.retain(|at, _| *at != 2)),
            ("StillNeeded", |it| it.observed.pods.get_mut(&2).unwrap().is_ready = false),
            ("StillNeeded", |it| it.observed.pods.get_mut(&2).unwrap().is_terminating = true),
            ("StillNeeded", |it| it.ratings.extend([(2, DiskRating::Shedding)])),
            ("StillNeeded", |it| it.ratings.extend([(1, DiskRating::Slow)])),
            ("StillNeeded", |it| it.cluster.desired.replicas = 2),
            ("LabelMissing", |it| drop(it.pods[0].labels_mut().remove(SERVING_LABEL))),
            ("LabelMissing", |it| it.set.spec.template = old_template(it)),
            ("LabelMissing", |it| {
                let settled = json!(old_template(it)).to_string();
                it.set.annotations_mut().insert(SETTLED_TEMPLATE.to_owned(), settled);
            }),
        ];
        for (number, (reason, change)) in cases.into_iter().enumerate() {
            let mut case = Case::new();
            case.take_out(1);
            change(&mut case);
            let returned = (false, vec!["demo-1=true".to_owned()], Some(reason));
            assert_eq!(case.decide(), returned, "case {number}");
        }
    }
}

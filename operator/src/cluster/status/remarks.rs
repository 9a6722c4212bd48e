//! Builds the texts in a cluster's status that do not depend on the plan: risks, warnings and missing members.

use std::collections::BTreeMap;

use super::storage::OldClass;
use crate::api::reasons;
use crate::api::v1alpha1::MemberStatus;
use crate::cluster::apply::edits::rules::EditReport;
use crate::cluster::backend_quota::rule::QUOTAS_PER_VOLUME;
use crate::cluster::desired::Cluster;
use crate::cluster::inventory::Generation;
use crate::cluster::observed::{Observed, Ordinal, quorum};
use crate::cluster::state::Overdue;
use crate::conditions::Finding;
use crate::values::{bytes, quantity};

/// Texts that only extend the messages of the conditions.
#[derive(Default)]
pub(crate) struct Remarks {
    /// The reason why a pod does not start.
    pub(crate) obstacle: Option<String>,
    /// A hint for a ready cluster.
    pub(crate) hint: Option<String>,
    /// The latest OOM kill of a member.
    pub(crate) out_of_memory: Option<String>,
    /// The reason and the message of the condition `SlowDisk`.
    pub(crate) slow_disk: Option<(&'static str, String)>,
    /// The bytes and the name of the smallest bound PVC.
    pub(crate) smallest_volume: Option<(u64, String)>,
    /// Describes a raise of the quota that the members have not accepted yet.
    pub(crate) waiting_raise: Option<String>,
    pub(crate) old_class: Option<OldClass>,
    pub(crate) template_edit: Option<EditReport>,
    /// The command that replaces the PVCs which can get no volume.
    pub(crate) unbound_claims: Option<String>,
    pub(crate) overdue: BTreeMap<Ordinal, Overdue>,
    /// The generation of the PVCs, from which their names follow.
    pub(crate) claim_generation: Generation,
    /// Whether the annotation `replace-member` names an ID that the cluster has never had.
    pub(crate) is_named_member_unknown: bool,
}

pub(crate) fn extended(message: String, remark: Option<String>) -> String {
    match remark {
        Some(remark) => format!("{message}; {remark}"),
        None => message,
    }
}

/// Extends the message of a ready cluster.
pub(crate) fn with_hints(message: String, remarks: &Remarks, members: &[MemberStatus]) -> String {
    let risk = indispensable_node(members).map(|(node, count)| {
        format!("{count} of them run on node {node}, so its loss stops the cluster")
    });
    let untried_class = match &remarks.old_class {
        Some(OldClass::Untried(doubt)) => Some(doubt.clone()),
        Some(OldClass::Changed(_)) | None => None,
    };
    let edit = remarks.template_edit.as_ref().map(|edit| edit.message.clone());
    [edit, untried_class, remarks.hint.clone(), remarks.waiting_raise.clone(), risk]
        .into_iter()
        .fold(message, extended)
}

/// Returns the conditions that exist only while they are true. None of them ends `Ready` by itself.
pub(crate) fn remarked(
    cluster: &Cluster,
    remarks: &Remarks,
) -> impl Iterator<Item = (&'static str, Finding)> + use<> {
    let out_of_memory = remarks.out_of_memory.clone().map(|kill| ("OOMKilled", kill));
    let edit = remarks.template_edit.clone();
    let remarks = [
        ("OutOfMemory", out_of_memory),
        ("SlowDisk", remarks.slow_disk.clone()),
        ("OldStorageClass", remarks.old_class.as_ref().map(OldClass::reason_and_message)),
        (reasons::TEMPLATE_EDITED, edit.map(|edit| (reasons::TEMPLATE_EDITED, edit.message))),
        ("SmallStorage", small_storage(cluster, remarks)),
    ];
    remarks.into_iter().filter_map(|(type_, remark)| {
        remark.map(|(reason, message)| (type_, Finding::yes(reason, message)))
    })
}

/// Returns the reason and the message of the condition `SmallStorage`. It checks the smallest bound PVC, or the size in
/// the spec while no PVC is bound. Only an explicit quota gets this warning.
fn small_storage(cluster: &Cluster, remarks: &Remarks) -> Option<(&'static str, String)> {
    let quota = cluster.spec.config.quota_bytes.as_ref()?;
    let needed_bytes = bytes(quota)?.saturating_mul(QUOTAS_PER_VOLUME);
    let volume = remarks.smallest_volume.as_ref();
    let requested = cluster.validation_errors.is_empty().then_some(cluster.sizes.storage_bytes);
    let volume_bytes =
        volume.map(|(bytes, _)| *bytes).or(requested).filter(|bytes| *bytes < needed_bytes)?;
    let remedy = match volume.filter(|_| requested >= Some(needed_bytes)) {
        Some((_, name)) => format!(
            "it has not grown to storage.size, see `kubectl -n {} describe pvc {name}`",
            cluster.namespace
        ),
        None => format!(
            "raise storage.size to {}",
            quantity(needed_bytes.checked_next_multiple_of(1 << 20)?)
        ),
    };
    let size = match requested == Some(volume_bytes) {
        true => cluster.spec.storage.size.0.clone(),
        false => quantity(volume_bytes),
    };
    let waiting =
        remarks.waiting_raise.as_ref().map(|text| format!("; {text}")).unwrap_or_default();
    let message = format!(
        "a PVC of {size} can fill up before the data reaches the quota of {}, and writes then fail{waiting}; {remedy}",
        quota.0
    );
    Some(("QuotaMayNotFit", message))
}

/// Returns a node whose loss would cost the quorum, and the number of members on it. A cluster of one or two members
/// always needs each of its nodes, so it gets no warning.
fn indispensable_node(members: &[MemberStatus]) -> Option<(&str, usize)> {
    let nodes = members.iter().filter_map(|member| member.node.as_deref());
    let on = |node| members.iter().filter(|member| member.node.as_deref() == Some(node)).count();
    let mut counted = nodes.map(|node| (node, on(node)));
    counted.find(|(_, count)| members.len() > 2 && members.len() - count < quorum(members.len()))
}

/// Names a member that does not serve, its node, and the time of its repair.
pub(crate) fn absence(cluster: &Cluster, observed: &Observed, ordinal: Ordinal) -> String {
    let pod = observed.pods.get(&ordinal);
    let node = pod.and_then(|pod| pod.node.as_ref()).map(|node| format!(" on node {node}"));
    let member = cluster.pod_name(ordinal) + &node.unwrap_or_default();
    let report = observed.member(ordinal).and_then(|listed| observed.report(listed));
    if observed.has_quorum && report.is_some_and(|report| report.leader.is_none()) {
        return format!("{member} responds, but has no contact with the leader");
    }
    // The planner replaces no member that still responds.
    let lost = pod
        .and_then(|pod| pod.node_lost_since)
        .filter(|_| !observed.reports.contains_key(&ordinal));
    let Some(since) = lost else { return member };
    let repair =
        since.checked_add(cluster.desired.repair_after).ok().filter(|_| cluster.desired.repairs);
    match repair {
        Some(time) => format!(
            "{member} lost its node at {since:.0}, and the operator replaces it at {time:.0}"
        ),
        None => format!("{member} lost its node at {since:.0}, and repairs are off"),
    }
}

pub(crate) fn out_of_space(
    Cluster { name, namespace, spec, .. }: &Cluster,
    remarks: &Remarks,
) -> String {
    let explicit = if spec.config.quota_bytes.is_some() { "`config.quotaBytes` or " } else { "" };
    let size = if spec.storage.max_size.is_some() { "maxSize" } else { "size" };
    let remedy = match &remarks.waiting_raise {
        Some(waiting) => format!("{waiting}; enlarge that file system, or delete keys and compact"),
        None => format!("delete keys and compact, or raise {explicit}`storage.{size}`"),
    };
    format!(
        "members refuse puts, because the quota or a disk is used up; {remedy}; if the alarm then stays, as it does \
         before release 0.9, run `kubectl -n {namespace} exec {name}-0 -- etcdctl alarm disarm`"
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::prepare::validate::{Limits, validate};

    #[test]
    fn node_with_majority_is_indispensable() {
        let members = |nodes: &[&str]| -> Vec<MemberStatus> {
            let member =
                |node| json!({"name": "", "id": "", "role": "", "healthy": true, "node": node});
            nodes.iter().map(|node| serde_json::from_value(member(node)).unwrap()).collect()
        };
        for (nodes, expected) in [
            (&["a"][..], None),
            (&["a", "a"], None),
            (&["a", "b", "c"], None),
            (&["a", "b", "b"], Some(("b", 2))),
            (&["a", "a", "b", "b", "c"], None),
            (&["a", "b", "b", "b", "c"], Some(("b", 3))),
        ] {
            assert_eq!(indispensable_node(&members(nodes)), expected, "{nodes:?}");
        }
    }

    #[test]
    fn small_storage_follows_the_volume() {
        let warning = |size: &str, volume_gib: u64| {
            let mut object = object();
            object.spec.storage.size.0 = size.to_owned();
            object.spec.config = serde_json::from_value(json!({"quotaBytes": "2Gi"})).unwrap();
            let smallest_volume = Some((volume_gib << 30, "data-demo-1".to_owned()));
            let remarks = Remarks { smallest_volume, ..Remarks::default() };
            small_storage(&validate(&object, Limits::default()), &remarks).map(|(_, text)| text)
        };
        let stuck = warning("10Gi", 1).unwrap();
        assert!(
            stuck.starts_with("a PVC of 1Gi ") && stuck.ends_with("pvc data-demo-1`"),
            "{stuck}"
        );
        assert_eq!([warning("10Gi", 10), warning("1Gi", 100)], [None, None]);
    }

    #[test]
    fn small_storage_needs_an_explicit_quota() {
        let mut cluster = validate(&object(), Limits::default());
        cluster.quota.bytes = 2 << 30;
        assert_eq!(small_storage(&cluster, &Remarks::default()), None);
    }

    #[test]
    fn full_cluster_that_grows_is_told_to_raise_its_limit() {
        let mut object = object();
        object.spec.storage.max_size = Some(object.spec.storage.size.clone());
        let message = out_of_space(&validate(&object, Limits::default()), &Remarks::default());
        assert!(message.contains("or raise `storage.maxSize`"), "{message}");
    }

    #[test]
    fn waiting_raise_is_named_and_replaces_the_advice_to_raise() {
        let mut object = object();
        object.spec.config = serde_json::from_value(json!({"quotaBytes": "2Gi"})).unwrap();
        let cluster = validate(&object, Limits::default());
        for waiting_raise in [None, Some("the raise waits".to_owned())] {
            let waits = waiting_raise.is_some();
            let remarks = Remarks { waiting_raise, ..Remarks::default() };
            let full = out_of_space(&cluster, &remarks);
            assert_eq!(full.contains("`storage.size`"), !waits, "{full}");
            let small = small_storage(&cluster, &remarks).unwrap().1;
            for message in [full, small, with_hints(String::new(), &remarks, &[])] {
                assert_eq!(message.contains("the raise waits"), waits, "{message}");
            }
        }
    }
}

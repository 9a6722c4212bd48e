//! Finds edits of the StatefulSet's pod template, as by `kubectl set image`, and decides when to undo them. Pure.
//!
//! The planner compares only the label with the hash of the spec. An edit leaves that label alone, so the next pod would
//! get the edit, and count as up to date. A comparison with the template that the spec yields would not do either: the API
//! server adds defaults, webhooks add more, and an older operator has built another template from the same spec.
//!
//! So the operator keeps two records:
//!
//! - Each write of a template copies it into the annotation [`WRITTEN_TEMPLATE`], in the same request. No crash and no
//!   second operator can make the two disagree, so it is always safe to write that copy again.
//! - `status.template` has a hash of what the API server returned for that copy. Any other template is an edit.
//!
//! The second record is not on the StatefulSet, because a webhook could change the template in the write of that record.
//! If it is missing or describes another copy, the operator writes the copy once more, and notes the response.
//!
//! None of these writes restarts a pod, because the StatefulSet has the strategy `OnDelete`, and the hash label stays.
//!
//! A pod that Kubernetes has created from an edited template keeps the edit. The status names such a pod, which it knows
//! by the StatefulSet's revision. The operator does not restart it, because a returning edit would cause a restart loop.

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt as _;
use serde_json::{Value, json};

use crate::api::keys::{RESTART, TEMPLATE_LABEL, WRITTEN_TEMPLATE};
use crate::api::v1alpha1::{ClusterSpec, TemplateEdits, TemplateStatus};
use crate::cluster::desired::{Cluster, RESTARTED_AT};
use crate::values::hash;

/// An edit that comes later than this after the previous undo is a new one.
const MEMORY: SignedDuration = SignedDuration::from_mins(5);
/// After this many returns, another controller evidently maintains the edit, and the operator pauses between undos.
const PROMPT_RETURNS_MAX: i32 = 3;
const PAUSE: SignedDuration = SignedDuration::from_secs(30);
/// The most fields that the status lists.
const FIELDS_MAX: usize = 16;
/// The label in which Kubernetes notes from which revision of the template it has created a pod.
pub(super) const REVISION_LABEL: &str = "controller-revision-hash";

/// The state of the pod template after [`put_back`](super::put_back).
#[derive(Clone, Debug, Default)]
pub(crate) struct Edits {
    /// The next value of `status.template`.
    pub(crate) status: Option<TemplateStatus>,
    /// Why the template still has an edit, if it has one.
    pub(crate) remaining: Option<Remaining>,
    /// The names of the pods that have got an edit.
    edited_pods: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Remaining {
    /// A user has told the operator to leave the members alone.
    Held,
    /// The edit has returned so often that the operator pauses.
    Returning,
    /// The API server has refused the operator's template with these words.
    Refused(String),
}

/// The result of comparing a StatefulSet with the records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    Unchanged,
    /// The API server's response to the intended template is unknown, so a difference proves no edit.
    Unrecorded,
    Edited,
}

/// The text of the condition `TemplateEdited`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EditReport {
    pub(crate) message: String,
    /// Whether a pod has the edit, or may get it against the owner's will, which ends `Ready`.
    pub(crate) is_problem: bool,
}

/// Adds the copy of its template to a StatefulSet that the operator is about to write.
pub(crate) fn note_written(set: &mut Value) {
    set["metadata"]["annotations"][WRITTEN_TEMPLATE] = json!(set["spec"]["template"].to_string());
}

/// Returns the copy, unless it belongs to other settings than the template.
///
/// The operator of 0.8 makes no copy, and leaves an existing one as it is. If a user has changed the hash label instead, the
/// planner replaces the whole template.
fn written(set: &StatefulSet) -> Option<PodTemplateSpec> {
    let label = |template: &PodTemplateSpec| {
        template.metadata.as_ref()?.labels.as_ref()?.get(TEMPLATE_LABEL).cloned()
    };
    let copy = serde_json::from_str(set.annotations().get(WRITTEN_TEMPLATE)?).ok()?;
    (label(&copy) == label(&set.spec.template)).then_some(copy)
}

/// Returns the StatefulSet with the template that it should have. Without a copy, the present template becomes the copy.
///
/// Two changes of the template are no edits: the time of `kubectl rollout restart`, and the entries of `commonMetadata`.
pub(crate) fn intended(spec: &ClusterSpec, set: &StatefulSet) -> StatefulSet {
    let mut template = written(set).unwrap_or_else(|| set.spec.template.clone());
    let metadata = template.metadata.get_or_insert_default();
    let common = spec.common_metadata.pod_patch(metadata, &spec.pods.pod_template);
    let present = set.spec.template.metadata.as_ref().and_then(|found| found.annotations.as_ref());
    if let Some(time) = present.and_then(|annotations| annotations.get(RESTARTED_AT)) {
        metadata.annotations.get_or_insert_default().insert(RESTARTED_AT.to_owned(), time.clone());
    }
    let common = common.unwrap_or_default();
    for (field, entries) in
        [("labels", &mut metadata.labels), ("annotations", &mut metadata.annotations)]
    {
        for (key, value) in common[field].as_object().into_iter().flatten() {
            match value.as_str() {
                Some(text) => entries.get_or_insert_default().insert(key.clone(), text.to_owned()),
                None => entries.get_or_insert_default().remove(key),
            };
        }
    }
    let mut intended = set.clone();
    intended.annotations_mut().insert(WRITTEN_TEMPLATE.to_owned(), json!(template).to_string());
    intended.spec.template = template;
    intended
}

fn template_hash(set: &StatefulSet) -> String {
    hash(&json!(set.spec.template))
}

pub(super) fn compare(
    present: &StatefulSet,
    intended: &StatefulSet,
    status: Option<&TemplateStatus>,
) -> Comparison {
    let is_current = |status: &&TemplateStatus| status.sent == template_hash(intended);
    match status.filter(is_current).filter(|_| written(present).is_some()) {
        None => Comparison::Unrecorded,
        Some(status) if status.returned == template_hash(present) => Comparison::Unchanged,
        Some(_) => Comparison::Edited,
    }
}

/// Returns the paths in which two templates differ, such as `spec.containers[0].image`.
pub(super) fn changed_fields(before: &PodTemplateSpec, after: &PodTemplateSpec) -> Vec<String> {
    fn collect(path: &str, before: &Value, after: &Value, found: &mut Vec<String>) {
        match (before, after) {
            _ if before == after => {}
            (Value::Object(old), Value::Object(new)) => {
                for key in BTreeSet::from_iter(old.keys().chain(new.keys())) {
                    collect(&format!("{path}.{key}"), &before[key], &after[key], found);
                }
            }
            (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
                for (index, (old, new)) in old.iter().zip(new).enumerate() {
                    collect(&format!("{path}[{index}]"), old, new, found);
                }
            }
            _ => found.push(path.trim_start_matches('.').to_owned()),
        }
    }
    let mut found = Vec::new();
    collect("", &json!(before), &json!(after), &mut found);
    found
}

/// Returns the revision that the next pod gets, once Kubernetes has seen the present template.
pub(super) fn next_revision(set: &StatefulSet) -> Option<String> {
    let status = set.status.as_ref()?;
    status.update_revision.clone().filter(|_| status.observed_generation == set.metadata.generation)
}

fn revisions_of(pods: &[Pod]) -> impl Iterator<Item = &String> {
    pods.iter().filter_map(|pod| pod.labels().get(REVISION_LABEL))
}

/// Says that a user's edit was undone, and what to do instead.
///
/// The copy may itself have an edit from the time of release 0.8, which the user has just tried to correct.
pub(super) fn undo_note(cluster: &Cluster, fields: &[String]) -> String {
    format!(
        "undid an edit of {} in the pod template of the StatefulSet {}; change the QuorateCluster instead, or set its \
         annotation {RESTART} to build the template anew from its spec",
        fields.join(", "),
        cluster.name
    )
}

impl Edits {
    /// Begins with the previous status, without edits that are long past.
    pub(super) fn new(mut status: Option<TemplateStatus>, now: Timestamp) -> Self {
        if let Some(status) = &mut status {
            status.edits.take_if(|edits| now.duration_since(edits.undone_at.0).abs() >= MEMORY);
        }
        Self { status, ..Self::default() }
    }

    fn recent(&self) -> Option<&TemplateEdits> {
        self.status.as_ref()?.edits.as_ref()
    }

    /// Returns whether the operator leaves an edit alone for now, so that two controllers do not flood the API server.
    pub(super) fn is_pausing(&self, now: Timestamp) -> bool {
        self.recent().is_some_and(|edits| {
            edits.returns >= PROMPT_RETURNS_MAX
                && now.duration_since(edits.undone_at.0).abs() < PAUSE
        })
    }

    /// Records the response to a write. `undone` are the fields of the edit that the write has removed.
    pub(super) fn record(
        &mut self,
        sent: &StatefulSet,
        returned: &StatefulSet,
        undone: &[String],
        now: Timestamp,
    ) {
        let status = self.status.get_or_insert_default();
        status.sent = template_hash(sent);
        status.returned = template_hash(returned);
        if undone.is_empty() {
            return;
        }
        let (mut fields, returns) =
            status.edits.take().map(|edits| (edits.fields, edits.returns)).unwrap_or_default();
        // A controller that invents a new key each time must be slowed down too.
        let has_returned =
            fields.len() >= FIELDS_MAX || undone.iter().all(|field| fields.contains(field));
        fields.extend_from_slice(undone);
        status.edits = Some(TemplateEdits {
            fields: BTreeSet::from_iter(fields).into_iter().take(FIELDS_MAX).collect(),
            returns: returns.saturating_add(has_returned.into()),
            undone_at: Time(now),
        });
    }

    /// Notes the revisions in use while the template has no edit. `next` is the revision of that template.
    pub(super) fn note_own_revisions(&mut self, pods: &[Pod], next: Option<&String>) {
        let Some(status) = &mut self.status else { return };
        // Kubernetes may still create a pod from an edit for a moment after the undo.
        let may_get_pod = status.edits.is_some();
        status.edited_revisions.retain(|edited| {
            Some(edited) != next && (may_get_pod || revisions_of(pods).any(|used| used == edited))
        });
        let own =
            revisions_of(pods).chain(next).filter(|used| !status.edited_revisions.contains(used));
        status.revisions = BTreeSet::from_iter(own).into_iter().cloned().collect();
    }

    /// Notes the revisions that have come into use since the template last had no edit. There may be several, if a user
    /// has made several edits while the operator was down. `next` is the revision of the last edit.
    pub(super) fn note_edited_revisions(&mut self, pods: &[Pod], next: Option<&String>) {
        let Some(status) = self.status.as_mut().filter(|status| !status.revisions.is_empty())
        else {
            return;
        };
        // Only the revisions of pods stay, so that returning edits cannot fill the list.
        let edited = revisions_of(pods).chain(next).filter(|used| !status.revisions.contains(used));
        status.edited_revisions = BTreeSet::from_iter(edited).into_iter().cloned().collect();
    }

    pub(super) fn find_edited_pods(&mut self, pods: &[Pod]) {
        let Some(status) = &self.status else { return };
        let has_edit = |pod: &&Pod| {
            let revision = pod.labels().get(REVISION_LABEL);
            pod.metadata.deletion_timestamp.is_none()
                && revision.is_some_and(|revision| status.edited_revisions.contains(revision))
        };
        self.edited_pods = pods.iter().filter(has_edit).map(Pod::name_any).collect();
    }

    /// Describes the edits in the template and in the pods.
    pub(crate) fn report(&self, cluster: &Cluster, now: Timestamp) -> Option<EditReport> {
        let of_template = self.template_report(cluster, now);
        if self.edited_pods.is_empty() {
            return of_template;
        }
        let Cluster { name, namespace, .. } = cluster;
        let of_pods = format!(
            "Kubernetes has created {} from an edited template; to apply the spec, restart the members by `kubectl -n \
             {namespace} annotate qc {name} --overwrite {RESTART}=$(date +%s)`",
            self.edited_pods.join(", ")
        );
        let message = match of_template {
            Some(report) => format!("{}; {of_pods}", report.message),
            None => of_pods,
        };
        Some(EditReport { message, is_problem: true })
    }

    /// Describes an edit that remains, or that has returned within the last minutes.
    fn template_report(&self, cluster: &Cluster, now: Timestamp) -> Option<EditReport> {
        let template = format!("the pod template of the StatefulSet {}", cluster.name);
        let (message, is_problem) = match &self.remaining {
            Some(Remaining::Held) => (
                format!(
                    "{template} was edited, and a new pod would get that edit; the operator undoes it once the cluster \
                     is no longer paused"
                ),
                false,
            ),
            Some(Remaining::Refused(error)) => {
                (format!("{template} was edited, and the operator cannot undo that: {error}"), true)
            }
            Some(Remaining::Returning) | None => {
                let edits = self.recent().filter(|edits| edits.returns > 0)?;
                let message = format!(
                    "an edit of {} in {template} returns after the operator has undone it, and a new pod may get it; \
                     stop the tool that makes the edit, and change the QuorateCluster instead",
                    edits.fields.join(", ")
                );
                // The edit is gone for a moment after each undo, and `Ready` must not flap.
                let is_expected = edits.returns > PROMPT_RETURNS_MAX && self.is_pausing(now);
                (message, self.remaining.is_some() || is_expected)
            }
        };
        Some(EditReport { message, is_problem })
    }
}

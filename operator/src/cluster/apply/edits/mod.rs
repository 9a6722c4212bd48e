//! Undoes edits of the StatefulSet's pod template. [`rules`] explains the records by which the operator finds them.

pub(crate) mod rules;
#[cfg(test)]
mod tests;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::PostParams;
use kube::runtime::events::EventType;

use self::rules::{
    Comparison, Edits, Remaining, changed_fields, compare, intended, next_revision, undo_note,
};
use crate::api::reasons;
use crate::cluster::state::Subject;
use crate::context::Context;
use crate::objects::reason;

/// Writes the intended template if that is due, and updates the children. It runs before the members are observed, so that
/// the planner waits until Kubernetes has seen the write before it restarts a pod.
pub(crate) async fn put_back(context: &Context, subject: &mut Subject, now: Timestamp) {
    subject.children.edits = Edits::new(subject.object.status_or_default().template, now);
    undo(context, subject, now).await;
    subject.children.edits.find_edited_pods(&subject.children.pods);
}

async fn undo(context: &Context, subject: &mut Subject, now: Timestamp) {
    let Subject { object, children, cluster } = subject;
    let edits = &mut children.edits;
    let Some(set) = children.set.as_mut().filter(|set| set.metadata.deletion_timestamp.is_none())
    else {
        return;
    };
    let intended = intended(&cluster.spec, set);
    let revision = next_revision(set);
    let is_edited = match compare(set, &intended, edits.status.as_ref()) {
        Comparison::Unchanged => {
            return edits.note_own_revisions(&children.pods, revision.as_ref());
        }
        Comparison::Unrecorded => false,
        Comparison::Edited => true,
    };
    // A user who investigates a paused cluster may edit the template on purpose.
    if cluster.spec.hold().is_some() {
        edits.remaining = is_edited.then_some(Remaining::Held);
        return;
    }
    if is_edited && edits.is_pausing(now) {
        edits.remaining = Some(Remaining::Returning);
        return;
    }

    // The object has the UID and the version that were read, so the API server refuses it after any other change.
    let api: Api<StatefulSet> = Api::namespaced(context.client.clone(), &cluster.namespace);
    match api.replace(&cluster.name, &PostParams::default(), &intended).await {
        Ok(returned) => {
            // A webhook repeats its own change in this write, so its change is no difference.
            let mut undone = changed_fields(&set.spec.template, &returned.spec.template);
            undone.retain(|_| is_edited);
            edits.record(&intended, &returned, &undone, now);
            *set = returned;
            if undone.is_empty() {
                edits.note_own_revisions(&children.pods, next_revision(set).as_ref());
            } else {
                edits.note_edited_revisions(&children.pods, revision.as_ref());
                let note = undo_note(cluster, &undone);
                context.publish(object, EventType::Warning, reasons::TEMPLATE_EDITED, note).await;
            }
        }
        // The change of the StatefulSet starts another reconcile. A step on the template fails for the same conflict.
        Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => {}
        Err(error) => {
            tracing::warn!(%error, "the pod template was not written");
            edits.remaining = is_edited.then(|| Remaining::Refused(reason(&error)));
        }
    }
}

//! Protects a cluster whose release this operator no longer supports, and leads it to a supported one.
//!
//! The evidence for a removal or a recovery relies on what members report and refuse. Older members lack some of that. For
//! example, a member before 0.6 does not say that its disk was rolled back, so the operator would delete the intact PVCs of
//! its peers. So while a pod has an old image, [`admit`] holds back each step that could lose data. Restarts, growth and
//! hibernation go on, because an upgrade needs them, and none of them discards a copy of the data. The first TLS
//! settings wait too, in `secure::progress`, because an old member may exit on them.
//!
//! There are two ways up. A rolling update raises the version by one minor release, and needs healthy members. A *full
//! stop* needs nothing, and may skip releases: the user hibernates the cluster, and all members wake with the new image.
//!
//! A tag need not name the release, because it may be `latest`, or a user's own number. So [`Releases`] believes the
//! members first, and a tag only while no member has contradicted the tags.

use std::collections::BTreeMap;

use super::step::{Plan, Step};
use super::wait::Wait;
use crate::cluster::observed::Observed;
use crate::values::{OLDEST_SUPPORTED, Version, named_release, skips, version};

/// Stands for the tag of an image that only a digest names.
pub(crate) const NO_TAG: &str = "(none)";

/// The releases behind the image tags of one cluster. [`OLDEST_SUPPORTED`] stands for all later releases too.
#[derive(Debug, Default)]
pub(crate) struct Releases {
    /// The lowest release that a member with each tag has reported.
    pub(crate) by_tag: BTreeMap<String, Version>,
    /// Whether the user numbers the images, so that a tag which no member has run says nothing.
    pub(crate) has_own_numbers: bool,
}

impl Releases {
    pub(crate) fn new(by_tag: BTreeMap<String, Version>) -> Self {
        let is_contradicted = |(tag, release): (&String, &Version)| {
            version(tag).is_some() && named_release(tag) != *release
        };
        Self { has_own_numbers: by_tag.iter().any(is_contradicted), by_tag }
    }

    pub(crate) fn is_old(&self, tag: &str) -> bool {
        let named = (!self.has_own_numbers).then(|| named_release(tag));
        self.by_tag.get(tag).copied().or(named).is_some_and(|release| release < OLDEST_SUPPORTED)
    }

    /// Returns an old tag that a pod has, or else `desired` if that is old. A refused spec has no desired tag.
    ///
    /// The tags on the PVCs do not count. Otherwise a member that has lost its node before an upgrade would never be
    /// replaced.
    pub(crate) fn old_tag(&self, observed: &Observed, desired: Option<&str>) -> Option<String> {
        let of_pods = observed.pods.values().map(|pod| pod.tag.as_deref().unwrap_or(NO_TAG));
        of_pods.chain(desired).find(|tag| self.is_old(tag)).map(str::to_owned)
    }

    /// Returns whether a rolling update may be unable to take the members to the tags of the `templates`, or to the
    /// `desired` one. An old tag counts even if it stays, because its digest or its repository may change.
    pub(crate) fn needs_full_stop(
        &self,
        observed: &Observed,
        templates: &[String],
        desired: &str,
    ) -> bool {
        let next = || templates.iter().map(String::as_str).chain([desired]);
        let claims = observed.claims.values();
        let ran = Vec::from_iter(
            claims.filter_map(|claim| claim.tag.as_deref().or(claim.member.map(|_| NO_TAG))),
        );
        // After the loss of all PVCs no pod rolls, and only the templates say which image the pods had.
        if ran.is_empty() {
            return next().any(|tag| self.is_old(tag));
        }
        // The same goes for the PVCs of the operator 0.1, which noted no tag, until their members have responded.
        if ran.contains(&NO_TAG) && templates.iter().any(|tag| self.is_old(tag)) {
            return true;
        }
        let is_skip = |ran: &str, next: &str| {
            version(ran).zip(version(next)).is_some_and(|(from, to)| skips(from, to))
        };
        ran.into_iter().any(|ran| self.is_old(ran) || next().any(|next| is_skip(ran, next)))
    }
}

/// Turns a step that could lose data into a wait, if the cluster has an old release.
pub(super) fn admit(plan: Plan, observed: &Observed) -> Plan {
    match (plan, &observed.risks.old_tag) {
        (Plan::Do(step), Some(tag)) if may_lose_data(&step) => {
            Plan::Wait(Wait::OldRelease { step: step.to_string(), tag: tag.clone() })
        }
        (plan, _) => plan,
    }
}

fn may_lose_data(step: &Step) -> bool {
    match step {
        // The end of a removed member's pod completes the deletion of its PVC.
        Step::RemoveMember { .. }
        | Step::DeleteClaim { .. }
        | Step::DeletePod { .. }
        | Step::StartRecovery { .. } => true,
        // These steps write to an empty PVC, or delete a PVC that has only a copy of a backup.
        Step::StartRestore { .. } | Step::DiscardRestore { .. } => false,
        // A restore under the same name fails before it begins. One that has replaced the data must come to its end.
        Step::Switch(_) => false,
        Step::CreateSeed
        | Step::DeleteSeed
        | Step::CreateSet { .. }
        | Step::SetReplicas { .. }
        | Step::RecreateSet
        | Step::OfferTemplate
        | Step::RestoreTemplate
        | Step::SettleTemplate
        | Step::RestartPod { .. }
        | Step::AddLearner { .. }
        | Step::Promote { .. }
        | Step::SetPeerUrl { .. }
        | Step::SetPeerScheme { .. }
        | Step::EndRecovery => false,
    }
}

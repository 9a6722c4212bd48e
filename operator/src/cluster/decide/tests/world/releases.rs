//! The releases of the simulated members: what the operator sees of them, and what it must never do to an old one.

use std::collections::BTreeSet;

use super::truth::tag;
use super::{Seen, World};
use crate::cluster::decide::evidence::Running;
use crate::cluster::decide::release::Releases;
use crate::cluster::decide::step::Step;
use crate::cluster::desired::DesiredMembers;
use crate::cluster::observed::Observed;

const OLD_TAGS: [&str; 2] = ["0.5.0", "0.7.0"];

impl Seen {
    pub(super) fn check_release(&self, step: &Step) {
        let mut tags = self.observed.pods.values().filter_map(|pod| pod.tag.as_deref());
        let discards = matches!(
            step,
            Step::RemoveMember { .. }
                | Step::DeleteClaim { .. }
                | Step::DeletePod { .. }
                | Step::StartRecovery { .. }
        );
        assert!(
            !discards || !tags.any(|tag| OLD_TAGS.contains(&tag)),
            "{step:?} in an old cluster: {self:#?}"
        );
    }
}

impl World {
    pub(super) fn is_stopped(&self) -> bool {
        self.pods.is_empty() && self.set.as_ref().is_none_or(|set| set.replicas == 0)
    }

    fn template_tags(&self) -> Vec<String> {
        let templates =
            self.set.iter().flat_map(|set| set.settled_template.iter().chain([&set.template]));
        templates.map(|template| tag(template)).collect()
    }

    pub(super) fn running(&self) -> Running {
        let mut tags = Vec::from_iter(self.pods.values().map(|pod| tag(&pod.template)));
        if self.set.as_ref().is_some_and(|set| set.replicas > 0) {
            tags.extend(self.template_tags());
        }
        Running::of(tags.into_iter().map(Some))
    }

    /// Completes an observation as the operator does. Each tag of the model names its release.
    pub(super) fn add_releases(&self, wanted: &DesiredMembers, observed: &mut Observed) {
        let releases = Releases::default();
        let desired = tag(&wanted.template);
        observed.risks.old_tag =
            releases.old_tag(observed, (!wanted.is_refused).then_some(desired.as_str()));
        observed.changes.needs_full_stop =
            releases.needs_full_stop(observed, &self.template_tags(), &desired);
    }

    /// Makes a random change or fault in a cluster of release 0.5, whose user asks for 0.9 at some point.
    pub(crate) fn disturb_old_cluster(&mut self) {
        let ordinal = self.rng.u32(..5);
        match self.rng.u32(..30) {
            0 => self.wanted.replicas = ordinal + 1,
            1 => self.wanted.template = "new:0.9.0".to_owned(),
            2..5 => self.wanted.hibernated = !self.wanted.hibernated,
            5 if self.may_end(ordinal) => self.lose_pod(ordinal),
            6 if self.has_quorum_without(ordinal) => self.lose_disk(ordinal),
            7 => self.lose_node(ordinal),
            8..11 => self.return_nodes(),
            _ => {}
        }
    }

    pub(crate) fn check_one_release(&self) {
        let tags = BTreeSet::from_iter(self.pods.values().map(|pod| tag(&pod.template)));
        assert!(tags.len() <= 1, "pods of distant releases exist together: {self:#?}");
    }
}

//! Growth before a roll: the resources for pods, and the invariant.

use super::{Seen, World};
use crate::cluster::decide::step::Step;

/// The CPUs for all pods together. A pod needs three if its template begins with `large`, and otherwise one.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Limit {
    /// Further pods get no node.
    Nodes(u32),
    /// Kubernetes refuses to create further pods.
    Quota(u32),
}

#[derive(Debug, Default)]
pub(crate) struct Growth {
    pub(crate) limit: Option<Limit>,
    /// The template whose new pods get no node, for example because their node pool is gone.
    pub(crate) unschedulable: Option<String>,
    /// The number of restarts that have cost the quorum.
    pub(crate) outages: u32,
}

fn cpus(template: &str) -> u32 {
    if template.starts_with("large") { 3 } else { 1 }
}

impl World {
    // --- Kubernetes ------------------------------------------------------------------------------------------------

    pub(super) fn exceeds_quota(&self, template: &str) -> bool {
        let Some(Limit::Quota(limit)) = self.growth.limit else { return false };
        self.pods.values().map(|pod| cpus(&pod.template)).sum::<u32>() + cpus(template) > limit
    }

    pub(super) fn schedule(&mut self) {
        let Growth { limit, unschedulable, .. } = &self.growth;
        let scheduled = self.pods.values().filter(|pod| pod.is_scheduled);
        let mut used: u32 = scheduled.map(|pod| cpus(&pod.template)).sum();
        for pod in self.pods.values_mut().filter(|pod| !pod.is_scheduled) {
            let needed = used + cpus(&pod.template);
            let is_full = matches!(limit, Some(Limit::Nodes(limit)) if needed > *limit);
            if !is_full && unschedulable.as_ref() != Some(&pod.template) {
                pod.is_scheduled = true;
                used = needed;
            }
        }
    }

    // --- The operator ----------------------------------------------------------------------------------------------

    pub(super) fn frees_capacity(&self) -> bool {
        let working =
            self.set.as_ref().map(|it| it.settled_template.as_ref().unwrap_or(&it.template));
        working.is_some_and(|working| cpus(working) > cpus(&self.wanted.template))
    }

    // --- Invariants ------------------------------------------------------------------------------------------------

    /// If the spec asks for three members, a restart costs the quorum only to free capacity.
    pub(super) fn check_outage(&self, step: &Step, seen: &Seen) {
        let Step::RestartPod { ordinal, .. } = step else { return };
        let observed = &seen.observed;
        let votes = observed.voters().any(|voter| voter.ordinal == Some(*ordinal));
        let is_needed = votes && observed.has_quorum && observed.voters().count() <= 2;
        let is_avoidable = seen.wanted.replicas >= 3 && observed.copied_from.is_none();
        let is_excused = seen.observed.changes.must_roll_first;
        assert!(!(is_needed && is_avoidable) || is_excused, "an avoidable outage: {self:#?}");
    }

    // --- Users and faults ------------------------------------------------------------------------------------------

    /// Shrinks the cluster, grows it with new settings, or changes its resources.
    pub(crate) fn disturb_growth(&mut self) {
        let is_small = self.set.as_ref().is_some_and(|set| set.replicas <= 2);
        match self.rng.u32(..50) {
            0..2 => self.wanted.replicas = self.rng.u32(1..3),
            2..8 if is_small => {
                let kind = self.rng.choice(["v", "large", "broken"]).expect("the list has items");
                self.wanted.template = format!("{kind}{}", self.rng.u32(..1000));
                self.wanted.replicas = self.rng.u32(3..6);
            }
            8 => self.growth.limit = Some(Limit::Nodes(self.rng.u32(1..8))),
            9 => self.growth.limit = Some(Limit::Quota(self.rng.u32(1..8))),
            10 => self.growth.limit = None,
            11..21 => self.disturb(),
            _ => {}
        }
    }
}

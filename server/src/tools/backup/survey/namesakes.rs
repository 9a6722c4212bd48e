//! Finds the backups of a cluster that may have moved to another namespace. Pure.
//!
//! A *namesake* is an owner with the same name in another namespace. Suppose that `shop/demo` is lost, and a person
//! applies its manifests in the namespace `store`. The target has no backup of `store/demo`, but an empty start would
//! hide the data that this person expects. An automatic restore would be wrong too, because `store/demo` may be an
//! unrelated cluster that shares the target. So the start waits for a choice.
//!
//! Several namespaces may use the same manifests on purpose. The operator therefore names the namesakes whose clusters
//! exist, and their backups cause no doubt.

use quorate_proto::jobs::LivingNamesakes;

use super::choice::{Choice, Lineage};
use super::contents::{Backup, Survey};

/// An owner with backups whose cluster is not known to exist.
#[derive(Debug)]
pub(crate) struct LostNamesake<'a> {
    pub(crate) owner: &'a str,
    /// The backups that may have its newest state.
    pub(crate) candidates: Vec<&'a Backup>,
}

impl Survey {
    /// Returns the namesakes of `owner` that are not among the `living`.
    pub(crate) fn lost_namesakes(
        &self,
        owner: &str,
        living: &LivingNamesakes,
    ) -> Vec<LostNamesake<'_>> {
        let is_lost = |other: &&str| is_namesake(owner, other) && !living.has(owner, other);
        let describe = |other| {
            let candidates = match Lineage::of(self, other).choose() {
                Choice::Nothing => return None,
                Choice::Newest(backup) => vec![backup],
                Choice::Doubt(_, candidates) => candidates,
            };
            Some(LostNamesake { owner: other, candidates })
        };
        self.owners().into_iter().filter(is_lost).filter_map(describe).collect()
    }

    /// Returns the backups of all namesakes of `owner`. A person may choose any of them.
    pub(crate) fn backups_of_namesakes(&self, owner: &str) -> impl Iterator<Item = &Backup> {
        self.backups.iter().filter(move |backup| {
            backup.owner.as_deref().is_some_and(|other| is_namesake(owner, other))
        })
    }
}

fn is_namesake(owner: &str, other: &str) -> bool {
    owner != other && owner.rsplit('/').next() == other.rsplit('/').next()
}

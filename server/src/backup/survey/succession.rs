//! Records in a target which cluster ID has replaced which, as the operator has seen it.
//!
//! A recovery of the quorum, the way back to a former cluster and a restore from another target all change the ID. None
//! of them writes to the target of the schedule. So the next save Job or archiver stores a *succession* for them.
//!
//! # Why this is safe
//!
//! The operator names only IDs that one cluster object has had in turn, and only a person's request changes that ID.
//! But the record may come hours later, while a copy of the former cluster goes on elsewhere. Three rules keep that a doubt:
//!
//! - A succession leaves the former cluster only as far as the target held it. No later writer renews the record.
//! - A succession leaves no cluster that has a backup from after the replacement.
//! - As any intent, a succession orders nothing until its own cluster has a backup.

use super::{Intent, Lineage, Survey, record};
use crate::backup::archive::ArchiveError;
use crate::backup::location::{Folder, Location};

/// The successions of one owner, the oldest first. They leave nothing yet.
#[derive(Debug)]
pub(crate) struct Successions(Vec<Intent>);

impl Successions {
    /// Reads a text like `a@1700000000,b`. Returns `None` for any other form.
    pub(crate) fn parse(owner: &str, text: &str) -> Option<Self> {
        let id = |text: &str| u64::from_str_radix(text, 16).ok();
        let mut entries = text.rsplit(',');
        let mut successor = id(entries.next()?)?;
        let mut intents = Vec::new();
        for entry in entries {
            let (replaced, seconds) = entry.split_once('@')?;
            let replaced = id(replaced)?;
            intents.push(Intent {
                owner: owner.to_owned(),
                cluster: successor,
                replaces: Some(replaced),
                replaced_ms: Some(seconds.parse::<i64>().ok()?.checked_mul(1000)?),
                ..Intent::default()
            });
            successor = replaced;
        }
        intents.reverse();
        Some(Self(intents))
    }

    /// Stores the successions that the target lacks. Surveys the target only then.
    pub(crate) async fn record(&self, target: &Location) -> Result<(), ArchiveError> {
        let folder = Folder::open_target(target)?;
        for intent in &self.0 {
            if folder.size(&intent.path()).await?.is_none() {
                // This survey has the previous succession, so the new one also leaves all ancestors.
                let completed = completed(intent, &Survey::of(target).await?);
                record(target, &completed).await?;
            }
        }
        Ok(())
    }
}

/// Adds the clusters that a succession leaves.
pub(super) fn completed(succession: &Intent, survey: &Survey) -> Intent {
    let replaced = succession.replaces.into_iter().collect();
    let leaves = Lineage::of(survey, &succession.owner).ends_behind(&replaced);
    Intent { leaves, ..succession.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_id_replaces_the_previous_one() {
        let Successions(intents) = Successions::parse("a/b", "a@1,b@2,c").unwrap();
        let found =
            Vec::from_iter(intents.iter().map(|it| (it.replaces, it.replaced_ms, it.cluster)));
        assert_eq!(found, [(Some(0xa), Some(1000), 0xb), (Some(0xb), Some(2000), 0xc)]);
        for text in ["", "a,b", "a@1", "x@1,b", "a@,b", "a@9223372036854775807,b"] {
            assert!(Successions::parse("a/b", text).is_none(), "{text}");
        }
    }
}

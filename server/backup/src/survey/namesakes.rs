//! Finds the backups of a cluster that may have moved to another namespace. Pure.
//!
//! A *namesake* is an owner with the same name in another namespace. Suppose that `shop/demo` is lost, and a person
//! applies its manifests in the namespace `store`. The target has no backup of `store/demo`, but an empty start would
//! hide the data that this person expects. An automatic restore would be wrong too, because `store/demo` may be an
//! unrelated cluster that shares the target. So the start waits for a choice.
//!
//! Several namespaces may use the same manifests on purpose. The operator therefore names the namesakes whose clusters
//! exist, and their backups cause no doubt.
//!
//! # After a move
//!
//! Suppose that `store/demo` has begun from a backup of `shop/demo`, and both are lost. A new `shop/demo` finds backups
//! of its own. They are outdated if the cluster had moved, but current if `store/demo` was only a clone. The restore
//! record of `store/demo` names its source, and the later backups of `shop/demo` tell the two cases apart:
//!
//! ```text
//! store/demo            90 -> 1000000090 -- ..
//!
//! shop/demo    1 ------ 90                         has ended there    perhaps a move: a person chooses
//! shop/demo    1 ------ 90 ------ 95               has gone on        a clone: 95 is the newest
//! ```
//!
//! So an original without any write since its clone causes a needless doubt. And a move counts as a clone if the old
//! cluster has backed up further writes more than [`MOVE_MS_MAX`] after the restore, or in a snapshot before the
//! restore. Such a snapshot looks as if a person had chosen an older backup, which is usual for a clone.

use quorate_proto::jobs::LivingNamesakes;

use super::choice::{Choice, Lineage};
use super::contents::{Backup, Survey};
use super::records::RestoreRecord;

/// The time for which a moved cluster may still run beside its successor. Its leases expire meanwhile, so its archive
/// and its scheduled snapshots go beyond the source of the move although its clients have stopped.
const MOVE_MS_MAX: i64 = 60 * 60 * 1000;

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

    /// Returns the lost namesakes to which `owner` may have moved with its `newest` backup, in one or several moves.
    pub(crate) fn lost_successors(
        &self,
        owner: &str,
        newest: &Backup,
        living: &LivingNamesakes,
    ) -> Vec<LostNamesake<'_>> {
        let mut others = self.lost_namesakes(owner, living);
        let mut successors: Vec<LostNamesake<'_>> = Vec::new();
        while let Some(next) = others.iter().position(|other| {
            let moved = successors.iter().flat_map(|successor| &successor.candidates);
            moved.copied().chain([newest]).any(|end| self.may_continue(other.owner, end))
        }) {
            successors.push(others.remove(next));
        }
        successors
    }

    /// Returns whether `namesake` has begun from the cluster of the backup `newest`, which has not gone on since.
    fn may_continue(&self, namesake: &str, newest: &Backup) -> bool {
        let has_begun_there = |record: &&RestoreRecord| {
            let Some(id) = &record.source else { return false };
            match self.backups.iter().find(|backup| backup.id() == *id) {
                Some(source) => source.cluster == newest.cluster,
                // The source is deleted. A restore from the namesake's own backups would have left their clusters.
                None => record.leaves.is_empty(),
            }
        };
        let records = self.restore_records.iter().filter(|record| record.owner == namesake);
        records.filter(has_begun_there).any(|record| !self.has_gone_on(newest.cluster, record))
    }

    /// Returns whether a backup of `cluster` shows that it was still in use beyond the source of `record`.
    fn has_gone_on(&self, cluster: Option<u64>, record: &RestoreRecord) -> bool {
        self.backups.iter().filter(|backup| backup.cluster == cluster).any(|backup| {
            let states = backup.end.zip(record.source_revision);
            let is_beyond = states.is_some_and(|(end, source)| end.revision > source);
            let is_later_by = |ms: i64| record.stored_ms.is_some_and(|at| backup.to_ms > at + ms);
            let is_earlier_snapshot = backup.timeline.is_none() && !is_later_by(0);
            is_beyond && (is_earlier_snapshot || is_later_by(MOVE_MS_MAX))
        })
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::TimelineId;
    use crate::newest::Position;

    const SHOP: &str = "shop/demo";
    const STORE: &str = "store/demo";
    const MINUTE_MS: i64 = 60_000;

    fn snapshot(owner: &str, cluster: u64, revision: i64) -> Backup {
        Backup {
            name: format!("{cluster}-{revision}"),
            owner: Some(owner.to_owned()),
            cluster: Some(cluster),
            end: Some(Position { revision, users: 0 }),
            ..Backup::default()
        }
    }

    /// Adds a cluster that has begun from `source` at the time 0, and has saved once.
    fn begin(survey: &mut Survey, owner: &str, cluster: u64, source: &Backup) -> Backup {
        let revision = source.end.unwrap().revision;
        survey.restore_records.push(RestoreRecord {
            owner: owner.to_owned(),
            cluster,
            source: Some(source.id()),
            source_revision: Some(revision),
            stored_ms: Some(0),
            ..RestoreRecord::default()
        });
        let saved = snapshot(owner, cluster, revision + 1000);
        survey.backups.push(saved.clone());
        saved
    }

    /// Returns a target in which `STORE` has begun from revision 90 of `SHOP`, and the backup of `STORE`.
    fn moved() -> (Survey, Backup) {
        let source = snapshot(SHOP, 1, 90);
        let mut survey = Survey { backups: vec![source.clone()], ..Survey::default() };
        let saved = begin(&mut survey, STORE, 2, &source);
        (survey, saved)
    }

    /// The last backup of `SHOP` in the survey counts as its newest.
    fn successors<'a>(survey: &'a Survey, living: &[&str]) -> Vec<&'a str> {
        let living = LivingNamesakes::new(SHOP, living.iter().map(|other| (*other).to_owned()));
        let newest = survey.backups.iter().rfind(|backup| backup.owner.as_deref() == Some(SHOP));
        let found = survey.lost_successors(SHOP, newest.unwrap(), &living);
        found.iter().map(|successor| successor.owner).collect()
    }

    #[test]
    fn moves_are_followed_to_each_lost_successor() {
        let (mut survey, saved) = moved();
        assert_eq!(successors(&survey, &[]), [STORE]);
        assert!(successors(&survey, &[STORE]).is_empty());
        begin(&mut survey, "a/demo", 3, &saved);
        begin(&mut survey, "shop/other", 4, &saved);
        survey.backups.push(snapshot("unrelated/demo", 5, 9000));
        assert_eq!(successors(&survey, &[]), [STORE, "a/demo"]);
    }

    #[test]
    fn original_that_has_gone_on_has_no_successor() {
        let saved = |revision, minutes: i64| Backup {
            to_ms: minutes * MINUTE_MS,
            ..snapshot(SHOP, 1, revision)
        };
        let archive = |revision, minutes| Backup {
            timeline: Some(TimelineId::above(None, 1, 1)),
            ..saved(revision, minutes)
        };
        for (later, is_move) in [
            (saved(95, -5), false),
            (saved(95, 5), true),
            (saved(95, 61), false),
            (archive(95, -5), true),
            (archive(95, 61), false),
            (archive(95, 5), true),
            (archive(90, 600), true),
            // A new cluster has been started in the original's namespace since.
            (snapshot(SHOP, 3, 1), false),
        ] {
            let (mut survey, _) = moved();
            survey.backups.push(later.clone());
            assert_eq!(successors(&survey, &[]) == [STORE], is_move, "{later:?}");
        }
    }

    #[test]
    fn deleted_source_hides_no_move() {
        for (remaining, is_move) in [(80, true), (95, false)] {
            let (mut survey, _) = moved();
            survey.backups[0] = snapshot(SHOP, 1, remaining);
            assert_eq!(successors(&survey, &[]) == [STORE], is_move, "{remaining}");
            survey.restore_records[0].leaves.insert(7, Position::default());
            assert!(successors(&survey, &[]).is_empty(), "the source was its own");
        }
    }
}

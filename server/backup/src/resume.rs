//! Decides from which backup a new cluster starts, and records each restore in the target.
//!
//! `commands::resume` takes these steps, and its dry run all but the third:
//!
//! 1. [`Search::until_quiet`] lists the target, and watches whether an archive still grows.
//! 2. [`Search::newest`] chooses a backup, or ends in a doubt. [`Search::find`] takes a person's choice instead.
//! 3. [`Search::record_start`] stores the restore record, before a member can serve.
//! 4. The caller restores the snapshot, or the archive's [`Point::to_resume`](super::archive::Point::to_resume).
//!
//! A start is empty only if a complete listing has no candidate. It never falls back to an older backup.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::jobs::LivingNamesakes;

use super::archive::ArchiveError;
use super::location::{Folder, LocationError};
use super::survey::{self, Backup, Choice, Doubt, Lineage, RestoreRecord, Survey};

/// A doubt names this many namesakes.
const NAMESAKES_MAX: usize = 4;

/// The search for the newest state of an owner.
pub(crate) struct Search<'a> {
    target: &'a Folder,
    owner: &'a str,
    survey: Survey,
    /// The backups that have grown between each two listings.
    growing: Vec<Backup>,
}

/// A choice that a person has to make.
#[derive(Debug)]
pub(crate) struct Question<'a> {
    pub(crate) doubt: Doubt,
    /// The doubt, and the defects of the target.
    pub(crate) reason: String,
    pub(crate) candidates: Vec<&'a Backup>,
}

impl<'a> Search<'a> {
    /// Returns the search in a directory that a start would create.
    pub(crate) fn in_empty(target: &'a Folder, owner: &'a str) -> Self {
        Self { target, owner, survey: Survey::default(), growing: Vec::new() }
    }

    /// Lists the target once, which suffices for a person's choice.
    pub(crate) async fn once(target: &'a Folder, owner: &'a str) -> Result<Self, ArchiveError> {
        Ok(Self { survey: Survey::of(target).await?, ..Self::in_empty(target, owner) })
    }

    /// Lists the target. If the owner has an archive, lists it again after a `pause` to see whether it still grows.
    ///
    /// A growing archive means that its cluster still runs, and a start would create a second one. A dry run asks what
    /// would happen if the running cluster were `lost`, so it ignores the growth of that cluster, but of no other.
    pub(crate) async fn until_quiet(
        target: &'a Folder,
        owner: &'a str,
        lost: Option<u64>,
        pause: impl AsyncFn(),
    ) -> Result<Self, ArchiveError> {
        let is_watched = |backup: &&Backup| lost.is_none_or(|id| backup.cluster != Some(id));
        let mut earlier = Self::once(target, owner).await?;
        let mut watched = earlier.lineage().own().into_iter().filter(is_watched);
        if watched.all(|backup| backup.timeline.is_none()) {
            return Ok(earlier);
        }
        // The last upload of a lost cluster may still arrive during the first pause. So only growth in two pauses in a
        // row shows a living cluster.
        let mut has_grown = false;
        loop {
            pause().await;
            let later = Self::once(target, owner).await?;
            let grown = later.lineage().grown_since(&earlier.lineage());
            let growing: Vec<Backup> = grown.into_iter().filter(is_watched).cloned().collect();
            if growing.is_empty() || has_grown {
                return Ok(Self { growing, ..later });
            }
            has_grown = true;
            earlier = later;
        }
    }

    pub(crate) fn lineage(&self) -> Lineage<'_> {
        Lineage::of(&self.survey, self.owner)
    }

    /// Returns the backup with the newest state, or `None` for an empty start.
    ///
    /// If the cluster of the backups `was_seen_alive`, only a person may choose.
    pub(crate) fn newest(&self, was_seen_alive: bool) -> Result<Option<&Backup>, Question<'_>> {
        if !self.growing.is_empty() {
            let doubt = Doubt::Growing;
            let candidates = self.growing.iter().collect();
            return Err(Question { doubt, reason: doubt.to_string(), candidates });
        }
        let lineage = self.lineage();
        let (doubt, candidates) = match lineage.choose() {
            Choice::Nothing if was_seen_alive => (Doubt::SeenAlive, Vec::new()),
            Choice::Newest(backup) if was_seen_alive => (Doubt::SeenAlive, vec![backup]),
            Choice::Nothing => return Ok(None),
            Choice::Newest(backup) => return Ok(Some(backup)),
            Choice::Doubt(doubt, candidates) => (doubt, candidates),
        };
        let mut reasons = vec![doubt.to_string()];
        reasons.extend(lineage.obstacles.iter().chain(self.survey.gaps.refusals.last()).cloned());
        Err(Question { doubt, reason: reasons.join(": "), candidates })
    }

    /// Permits a start from the owner's `newest` backup, or an empty start if it has none, unless the cluster may have
    /// moved between namespaces.
    pub(crate) fn check_namesakes<'s>(
        &'s self,
        newest: Option<&'s Backup>,
        living: &LivingNamesakes,
    ) -> Result<(), Question<'s>> {
        let (doubt, lost) = match newest {
            None => (Doubt::Namesake, self.survey.lost_namesakes(self.owner, living)),
            Some(newest) => (Doubt::Moved, self.survey.lost_successors(self.owner, newest, living)),
        };
        if lost.is_empty() {
            return Ok(());
        }
        let owners = Vec::from_iter(lost.iter().take(NAMESAKES_MAX).map(|namesake| namesake.owner));
        let reason = format!("{doubt}: {}", owners.join(", "));
        let of_namesakes = lost.into_iter().flat_map(|namesake| namesake.candidates);
        Err(Question { doubt, reason, candidates: of_namesakes.chain(newest).collect() })
    }

    /// Returns the backup that a person has chosen by its ID.
    pub(crate) fn find(&self, id: &str) -> Option<&Backup> {
        let of_namesakes = self.survey.backups_of_namesakes(self.owner);
        self.lineage().eligible().chain(of_namesakes).find(|backup| backup.id() == id)
    }

    /// Stores the record of a new cluster, which begins `bump_revision` above each recorded revision.
    ///
    /// The new cluster may serve clients and be lost before its first backup. The record keeps its start revision, so
    /// that the next start begins higher, and these clients never see the revision go back.
    pub(crate) async fn record_start(
        &self,
        cluster: u64,
        source: Option<&Backup>,
        bump_revision: i64,
    ) -> Result<RestoreRecord, LocationError> {
        let record = self.start_record(cluster, source, bump_revision);
        survey::record(self.target, &record).await.map(|()| record)
    }

    /// Returns the record that [`Self::record_start`] stores.
    pub(crate) fn start_record(
        &self,
        cluster: u64,
        source: Option<&Backup>,
        bump_revision: i64,
    ) -> RestoreRecord {
        let lineage = self.lineage();
        // The clients of a namesake move with its data, and must not see the revision go back either.
        let source_owner = source.and_then(|backup| backup.owner.as_deref());
        let of_source =
            source_owner.and_then(|owner| Lineage::of(&self.survey, owner).highest_revision());
        let highest = lineage.highest_revision().max(of_source);
        RestoreRecord {
            owner: self.owner.to_owned(),
            cluster,
            source: source.map(Backup::id),
            source_revision: source.and_then(|backup| Some(backup.newest()?.revision)),
            start_revision: highest.map_or(1, |highest| highest + bump_revision),
            leaves: lineage.ends(),
            ..RestoreRecord::default()
        }
    }

    /// Returns the record for a restore whose source a person has named, and a backup that may be newer than that
    /// source.
    pub(crate) fn record_of(&self, restore: &NamedRestore<'_>) -> (RestoreRecord, Option<&Backup>) {
        let NamedRestore { name, point, replaces, .. } = *restore;
        let is_source = |backup: &&Backup| {
            backup.name == name && point.is_none_or(|point| Some(point.cluster) == backup.cluster)
        };
        let source = self.survey.backups.iter().find(is_source);
        let cluster = point.map(|point| point.cluster).or_else(|| source?.cluster);
        let revision = point.map(|point| point.revision).or_else(|| Some(source?.end?.revision));

        // A restore in place is a person's decision to give up the replaced cluster, so its record leaves that cluster
        // even for an older source. A `bootstrap` may just be an outdated line in Git that was applied again. If it
        // passes over newer data, its record leaves nothing, so that the next `resume` reports a doubt instead of
        // forgetting that data.
        let lineage = self.lineage();
        let passed =
            lineage.passed_over(source.unwrap_or(&Backup::default()), revision.unwrap_or(0));
        let newer = passed.first().copied().filter(|_| replaces.is_none());
        let leaves = match (replaces, newer) {
            (Some(replaced), _) => {
                lineage.ends_behind(&BTreeSet::from_iter(cluster.into_iter().chain([replaced])))
            }
            (None, Some(_)) => BTreeMap::new(),
            (None, None) => lineage.ends(),
        };
        let record = RestoreRecord {
            owner: self.owner.to_owned(),
            cluster: restore.cluster,
            source: Some(source.map_or_else(|| name.to_owned(), Backup::id)),
            source_revision: revision,
            start_revision: restore.start_revision,
            replaces,
            leaves,
            ..RestoreRecord::default()
        };
        (record, newer)
    }

    /// Returns whether the `newer` backup of [`Self::record_of`] is known to continue the source of `record`.
    ///
    /// A backup of another cluster is no earlier state of the owner, unless the owner has begun with that same state
    /// before. So a staging cluster can be created again from a fresh backup of production, whereas a cluster that has
    /// moved from another namespace does not silently return to the day of its move.
    pub(crate) fn continues_source(&self, newer: &Backup, record: &RestoreRecord) -> bool {
        let is_source = |backup: &Backup| record.source == Some(backup.id());
        let is_repeated = self.survey.restore_records.iter().any(|earlier| {
            let has_same_source = earlier.source == record.source
                && earlier.source_revision == record.source_revision;
            earlier.owner == record.owner && earlier.cluster != record.cluster && has_same_source
        });
        newer.owner.is_some() && (is_repeated || self.lineage().eligible().any(is_source))
    }
}

/// A restored state of an archive.
#[derive(Clone, Copy)]
pub(crate) struct SourcePoint {
    pub(crate) cluster: u64,
    pub(crate) revision: i64,
}

/// A restore that has created its member from a backup in the target.
#[derive(Clone, Copy)]
pub(crate) struct NamedRestore<'a> {
    /// The file or the directory of the source.
    pub(crate) name: &'a str,
    /// `None` for a snapshot, which its manifest describes.
    pub(crate) point: Option<SourcePoint>,
    pub(crate) cluster: u64,
    pub(crate) start_revision: i64,
    /// The ID that a restore in place replaces.
    pub(crate) replaces: Option<u64>,
}

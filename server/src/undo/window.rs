//! Turns `--since` and `--until` into revisions, and finds the sources that have them.

use std::ops::RangeInclusive;

use quorate_backup::archive::{
    ArchiveError, Point, Reader, Stretch, Target, TimelineId, time_text,
};

use super::source::{Source, TIME_NEEDS_ARCHIVE};
use super::{Backup, Cluster, UndoError};

#[derive(Clone, Copy, Debug)]
pub(crate) enum Bound {
    Revision(i64),
    TimeMs(i64),
}

/// Both bounds are inclusive.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window {
    pub(crate) since: Bound,
    pub(crate) until: Option<Bound>,
}

impl Window {
    /// Returns the window as revisions.
    ///
    /// If a time lies in a period that the archive has not recorded, its exact revision is unknown. The window then
    /// includes that whole period, so that it misses no deletion, and a sentence in `notes` tells the user.
    pub(super) async fn resolve(
        self,
        backup: Option<&Backup>,
        reader: Option<&Reader<'_>>,
        notes: &mut Vec<String>,
    ) -> Result<RangeInclusive<i64>, UndoError> {
        let mut revisions_at = async |time_ms: i64| {
            let (Some(Backup::Archive(_, timeline)), Some(reader)) = (backup, reader) else {
                return Err(UndoError::Refused(TIME_NEEDS_ARCHIVE.to_owned()));
            };
            let revisions = revisions_at_time(reader, *timeline, time_ms).await?;
            if revisions.start() != revisions.end() {
                notes.push(format!(
                    "The archive has no record of {}, so the plan may have further deletions.",
                    time_text(time_ms)
                ));
            }
            Ok(revisions)
        };
        let since = match self.since {
            Bound::Revision(revision) => revision,
            Bound::TimeMs(time_ms) => revisions_at(time_ms - 1).await?.start() + 1,
        };
        let until = match self.until {
            None => i64::MAX,
            Some(Bound::Revision(revision)) => revision,
            Some(Bound::TimeMs(time_ms)) => *revisions_at(time_ms).await?.end(),
        };
        Ok(since..=until)
    }
}

/// Returns the revisions that the cluster may have had at a time. That is one revision if the archive covers the time,
/// and otherwise all revisions between the archived ranges before and after it.
async fn revisions_at_time(
    reader: &Reader<'_>,
    timeline: Option<TimelineId>,
    time_ms: i64,
) -> Result<RangeInclusive<i64>, ArchiveError> {
    let mut ranges = [reader.outline().ranges(), reader.outline().disputed()].concat();
    ranges.retain(|range| timeline.is_none_or(|id| id == range.timeline.id));
    if ranges.iter().any(|range| range.span.contains(time_ms)) {
        let point = Point::find_in(reader, Target::Time(&time_text(time_ms)), timeline).await?;
        return Ok(point.revision..=point.revision);
    }
    let before = ranges.iter().filter(|it| it.span.to_ms < time_ms).max_by_key(|it| it.span.to_ms);
    let after =
        ranges.iter().filter(|it| it.span.from_ms > time_ms).min_by_key(|it| it.span.from_ms);
    Ok(before.map_or(0, |it| it.to_revision)..=after.map_or(i64::MAX, |it| it.from_revision))
}

/// Returns the parts of a backup, the newest first, or else the cluster.
pub(super) async fn sources<'a>(
    cluster: Cluster<'a>,
    backup: Option<&'a Backup>,
    reader: Option<&Reader<'a>>,
) -> Result<Vec<Source<'a>>, UndoError> {
    Ok(match (backup, reader) {
        (Some(Backup::Archive(_, timeline)), Some(reader)) => {
            Stretch::all(reader, *timeline).await?.into_iter().map(Source::Archive).collect()
        }
        (Some(Backup::Snapshot(snapshot)), _) => vec![Source::Snapshot(snapshot)],
        _ => vec![Source::Cluster(cluster)],
    })
}

/// Picks the sources that form one history from before the revision `since` until now. Takes the sources with the
/// newest first, and returns them with the oldest first.
pub(super) fn chain<'a>(
    cluster: Cluster<'a>,
    sources: Vec<Source<'a>>,
    since: i64,
) -> Vec<Source<'a>> {
    let mut chain: Vec<Source<'a>> = Vec::new();
    for source in sources {
        if let (Some(Source::Archive(later)), Source::Archive(earlier)) = (chain.last(), &source) {
            // Go back through the stretches of an archive until one begins before `since`. Stop earlier at a restore or
            // at another cluster, because the same revision numbers mean other writes there. Skip a stretch that
            // reaches no further back than the last one.
            let is_other_history =
                later.has_diverged() || later.end.cluster() != earlier.end.cluster();
            if later.first_revision() < since || is_other_history {
                break;
            } else if earlier.first_revision() >= later.first_revision() {
                continue;
            }
        }
        chain.push(source);
    }
    chain.reverse();
    // Append the cluster, so that deletions after the end of the backup count too. Do not do so for a backup of another
    // cluster: each key that only the backup has would look deleted.
    if chain.last().is_some_and(|last| last.is_continued_by(cluster)) {
        chain.push(Source::Cluster(cluster));
    }
    chain
}

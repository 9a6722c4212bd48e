//! The survey by which a running archiver learns of defects, and of ends that no note covers.

use super::error::ArchiveError;
use super::format::{End, Seen};
use super::model::{ANY_BASE, Answer, Defect, Graph, Outline, Scope, Segment};
use super::reader::Reader;
use super::store::Archive;

/// The result of an archiver's survey.
pub struct Surveyed {
    pub(crate) outline: Outline,
    pub(crate) seen: Seen,
    /// The ends of other writers that no note covers. Empty before the archiver's first chunk.
    pub open: Vec<(End, Relation)>,
    /// Whether the end of the archiver's segment has a path, or will reach a base. `None` before its first chunk.
    pub(crate) is_own_end_safe: Option<bool>,
}

/// The relation of another writer's open end to the archiver's own state.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Relation {
    /// The archiver's cluster has had that state, or no readable object shows otherwise.
    Past,
    /// The end has another history, and its writer began before the archiver. It may be a late upload.
    Earlier,
    /// The end has another history, or is ahead, and its writer began after the archiver.
    Later,
}

/// Whether an earlier outline still has all bases, notes and timelines, and each of its roots still exists.
async fn is_current(archive: &Archive, outline: &Outline) -> Result<bool, ArchiveError> {
    if archive.listing().await? != outline.listing {
        return Ok(false);
    }
    for base in outline.timelines.iter().flat_map(|timeline| &timeline.bases) {
        if base.is_saved && !archive.exists(base).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the intact outline for an archiver, or `None` if `known` is still current.
///
/// Restores the marker and the object of the archiver's `own` timeline, if they were lost.
pub async fn survey(
    archive: &Archive,
    known: Option<&Outline>,
    own: Option<Segment>,
) -> Result<Option<Box<Surveyed>>, ArchiveError> {
    archive.mark().await?;
    if let Some(Segment { timeline: own, .. }) = own
        && archive.folder.size(&own.path()).await?.is_none()
    {
        archive.add_timeline(&own).await?;
    }
    if let Some(known) = known
        && is_current(archive, known).await?
    {
        return Ok(None);
    }

    // An outage of the whole archive, such as expired credentials, can begin after the listing. Each further read is
    // then denied, which looks like a defect of that object. The archiver would omit restorable ranges, and upload a
    // whole new base. So after a denial, inspect again. If that meets a denial too, check that the marker is readable.
    // Repeating is safe, because `inspect` only reads, and a failed survey changes nothing and is tried again.
    let mut inspection = inspect(archive, own).await?;
    if inspection.has_denied_object {
        inspection = inspect(archive, own).await?;
    }
    if inspection.has_denied_object {
        archive.check_writer().await?;
    }
    Ok(Some(Box::new(inspection.surveyed)))
}

struct Inspection {
    surveyed: Surveyed,
    /// Whether the result takes an object for unusable because a read of it was denied.
    has_denied_object: bool,
}

/// Lists the archive, and reads the objects that the survey's questions need.
async fn inspect(archive: &Archive, own: Option<Segment>) -> Result<Inspection, ArchiveError> {
    let names = archive.names().await?;
    let seen = names.seen();
    let reader = Reader::of_intact(archive, names).await?;
    let open = reader.ask(|graph| graph.open_beside(own)).await?;
    let is_own_end_safe =
        reader.ask(|graph| own.map_or(Ok(None), |own| graph.is_end_safe(own))).await?;
    let outline = reader.outline().clone();
    let surveyed = Surveyed { outline, seen, open, is_own_end_safe };
    Ok(Inspection { surveyed, has_denied_object: reader.graph().has_denied_object() })
}

impl Graph {
    fn has_denied_object(&self) -> bool {
        let of_bases = self.facts.values().filter_map(|facts| facts.defect.as_ref());
        let mut defects = of_bases.chain(self.defects.values());
        defects.any(|defect| matches!(defect, Defect::Unreadable(error) if error.is_denied()))
    }

    fn end_of(&self, segment: Segment) -> Option<&End> {
        let id = segment.timeline.id;
        self.ends.iter().find(
            |end| matches!(end, End::Chunk(of, it) if *of == id && it.writer == segment.writer),
        )
    }

    /// See [`Surveyed::open`].
    fn open_beside(&self, segment: Option<Segment>) -> Answer<Vec<(End, Relation)>> {
        let Some(own) = segment.and_then(|segment| self.end_of(segment)) else {
            return Ok(Vec::new());
        };
        let mut others = Vec::new();
        for end in self.open(self.ends_in(Scope::Archive))?.into_iter().filter(|end| end != own) {
            let relation = match self.comes_from(&[*own], &end)? {
                Some(true) | None => Relation::Past,
                Some(false) if self.sequence(&end) <= self.sequence(own) => Relation::Earlier,
                Some(false) => Relation::Later,
            };
            others.push((end, relation));
        }
        Ok(others)
    }

    /// See [`Surveyed::is_own_end_safe`].
    fn is_end_safe(&self, segment: Segment) -> Answer<Option<bool>> {
        let id = segment.timeline.id;
        let Some(state) = self.end_of(segment).and_then(|end| self.state_of(end)) else {
            return Ok(None);
        };
        let mut ahead = self.bases_in(state.revision() + 1, i64::MAX).iter();
        let is_catching_up = ahead.any(|base| base.timeline == id && self.defect(base).is_none());
        Ok(Some(is_catching_up || self.plan(state, ANY_BASE)?.is_some()))
    }
}

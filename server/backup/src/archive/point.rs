//! Finds the state that a command asks for, and keeps the listing from which that state is read.

use quorate_base::text;

use super::error::ArchiveError;
use super::format::TimelineId;
use super::model::{Located, Scope, State, Target};
use super::reader::Reader;
use super::store::Archive;

/// A restorable revision.
pub struct Point<'a> {
    pub(super) reader: Reader<'a>,
    pub(super) state: State,
    pub revision: i64,
    /// The value of `--timeline` that gives this state together with its revision.
    pub timeline: TimelineId,
    /// Facts that the user should know before relying on the restore.
    pub notes: Vec<String>,
}

impl<'a> Point<'a> {
    /// Lists the archive, and finds `target` in the timeline `chosen`, or else in the newest timeline that has it.
    pub async fn find(
        archive: &'a Archive,
        target: Target<'_>,
        chosen: Option<TimelineId>,
    ) -> Result<Self, ArchiveError> {
        Self::find_in(&list_for(archive, target, chosen).await?, target, chosen).await
    }

    /// As [`Point::find`], in an earlier listing.
    pub async fn find_in(
        reader: &Reader<'a>,
        target: Target<'_>,
        chosen: Option<TimelineId>,
    ) -> Result<Self, ArchiveError> {
        let scope = chosen.map_or(Scope::Archive, Scope::Timeline);
        let located = reader.ask(|graph| {
            let located = graph.locate(target, scope)?;
            if matches!((target, scope), (Target::Newest, Scope::Archive)) {
                graph.refuse_unrelated(located.state, None)?;
            }
            Ok(located)
        });
        Ok(Self::new(reader, located.await?))
    }

    /// Returns the newest state of a cluster for `resume`.
    ///
    /// A person's choice passes each doubt and each defect. It gives the last restorable state, and a warning.
    pub(crate) async fn to_resume(
        archive: &'a Archive,
        cluster: u64,
        is_chosen: bool,
    ) -> Result<(Self, Option<String>), ArchiveError> {
        let (point, warning) = Self::newest_of(archive, cluster, is_chosen).await?;
        // The records of a target order the cluster IDs, but a member that has lost its data and started empty keeps
        // its ID.
        let origin = point.reader.ask(|graph| graph.refuse_unrelated(point.state, Some(cluster)));
        match origin.await {
            Err(ArchiveError::Doubt(doubt)) if is_chosen => {
                let text = format!("starting from the new cluster, although {doubt}");
                Ok((point, warning.or(Some(text))))
            }
            checked => checked.map(|()| (point, warning)),
        }
    }

    /// As [`Point::to_resume`], but also accepts a state that comes from none of the cluster's earlier backups.
    pub(crate) async fn newest_of(
        archive: &'a Archive,
        cluster: u64,
        is_chosen: bool,
    ) -> Result<(Self, Option<String>), ArchiveError> {
        let reader = Reader::list(archive).await?;
        let (located, warning) = reader.ask(|graph| graph.locate_start(cluster, is_chosen)).await?;
        Ok((Self::new(&reader, located), warning))
    }

    pub(super) fn new(reader: &Reader<'a>, Located { state, id, notes }: Located) -> Self {
        Self { reader: reader.clone(), state, revision: state.revision(), timeline: id, notes }
    }

    /// Returns the last restorable time of the point's timeline.
    pub(crate) fn confirmed_ms(&self) -> i64 {
        self.reader.graph().last_time_ms(self.state)
    }

    pub fn cluster(&self) -> u64 {
        self.state.cluster()
    }
}

/// Lists the archive for a restore.
///
/// `status` computes its times without the objects that `verify` has found corrupt. A restore to one of these times
/// uses the same view, so that it takes a revision that the intact objects give. For any other target, the restore
/// tries all objects, because they may have been repaired.
async fn list_for<'a>(
    archive: &'a Archive,
    target: Target<'_>,
    chosen: Option<TimelineId>,
) -> Result<Reader<'a>, ArchiveError> {
    let Target::Time(text) = target else { return Reader::list(archive).await };
    let intact = Reader::list_intact(archive).await?;
    let time_ms = text::time_ms(text).unwrap_or(-1);
    let mut ranges = [intact.outline().ranges(), intact.outline().disputed()].concat();
    ranges.retain(|range| chosen.is_none_or(|id| id == range.timeline.id));
    let is_offered = ranges.iter().any(|range| range.span.contains(time_ms));
    let is_whole = intact.outline().corrupt.is_empty();
    if is_offered || is_whole { Ok(intact) } else { Reader::list(archive).await }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::format::{
        BaseName, Changes, Draft, Identity, NO_ROWS, Reason, Span, TimelineName, time_text,
    };
    use crate::location::Location;

    /// Stores revisions that follow `after`, with these times.
    async fn add(
        archive: &Archive,
        id: TimelineId,
        after: i64,
        times_ms: &[i64],
        (writer, span): (u32, Span),
    ) -> String {
        // Like a chunk of release 0.2, it has no time for the revision before it.
        let mut draft = Draft::after(after, Default::default(), 0);
        for time_ms in times_ms {
            let mut changes = Changes::default();
            changes.delete("key".into());
            draft.push(changes, *time_ms);
        }
        let (name, content) = draft.take(span, writer);
        archive.add_chunk(id, name, content.into()).await.unwrap();
        name.path(id)
    }

    #[tokio::test]
    async fn time_needs_the_archiver_that_confirmed_it() {
        let folder = tempfile::tempdir().unwrap();
        let archive =
            Archive::at(&Location::File(folder.path().into()), Default::default()).unwrap();
        let id = TimelineId::above(None, 1, 1);
        let identity = Identity { revision: 1, fingerprint: NO_ROWS, users: 2 };
        let base = BaseName {
            time_ms: 10,
            identity,
            cluster: 1,
            timeline: id,
            is_saved: false,
            may_be_stale: false,
        };
        archive.create().await.unwrap();
        archive
            .add_timeline(&TimelineName { id, cluster: 1, users: 2, reason: Reason::First })
            .await
            .unwrap();
        archive.folder.put(&base.path(), "unread".into()).await.unwrap();
        let timely = add(&archive, id, 1, &[20, 30], (1, Span { from_ms: 10, to_ms: 22 })).await;
        add(&archive, id, 3, &[45], (1, Span { from_ms: 10, to_ms: 50 })).await;
        add(&archive, id, 1, &[900, 900, 900], (2, Span::default())).await;
        let at = async |time_ms| {
            let time = time_text(time_ms);
            Point::find(&archive, Target::Time(&time), None).await.ok().map(|it| it.revision)
        };
        for (time_ms, revision) in [(19, 1), (20, 2), (29, 2), (30, 3), (44, 3), (50, 4)] {
            assert_eq!(at(time_ms).await, Some(revision), "at {time_ms}");
        }
        assert_eq!((at(9).await, at(51).await), (None, None));
        archive.folder.delete(vec![timely]).await.unwrap();
        assert_eq!((at(29).await, at(50).await), (None, Some(4)));
    }
}

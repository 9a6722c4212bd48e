//! Lists the revisions of an archive, so that a user can find the moment before a mistake.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};

use super::chunk::Chunk;
use super::planner::chain;
use super::timeline::Timeline;
use super::{Archive, ArchiveError, ChunkName, READS_IN_FLIGHT, Span, TimelineId, usable};
use crate::logic::mvcc::stored;

/// Selects revisions.
pub(crate) struct Filter {
    /// Only the changes of these keys count.
    pub(crate) prefix: Vec<u8>,
    pub(crate) times: Span,
    pub(crate) timeline: Option<TimelineId>,
    pub(crate) with_values: bool,
}

/// A revision with its selected changes.
pub(crate) struct Listed {
    pub(crate) timeline: TimelineId,
    pub(crate) revision: i64,
    pub(crate) time_ms: i64,
    /// Whether an archiver saw the revision after an outage. Then it may be much older than its time.
    pub(crate) is_late: bool,
    /// The keys and values of the puts. The values are empty unless the filter asks for them.
    pub(crate) puts: Vec<(Bytes, Bytes)>,
    pub(crate) deletes: Vec<Bytes>,
}

impl Archive {
    /// Passes the selected revisions to `take`, timeline by timeline, until it returns false.
    ///
    /// Returns the defects because of which revisions may be lacking.
    pub(crate) async fn history(
        &self,
        filter: &Filter,
        take: &mut dyn FnMut(Listed) -> bool,
    ) -> Result<Vec<String>, ArchiveError> {
        let catalog = self.catalog().await?;
        if let Some(id) = filter.timeline.filter(|id| catalog.timeline(*id).is_none()) {
            return Err(super::target::no_timeline(id));
        }
        let is_chosen = |id: TimelineId| filter.timeline.is_none_or(|chosen| chosen == id);
        let orphans = catalog.orphans.iter().filter(|it| it.has_base && is_chosen(it.id));
        let mut defects: Vec<String> = orphans
            .map(|it| format!("the timeline {} lacks its object in timelines/", it.id))
            .collect();
        for timeline in catalog.timelines.iter().filter(|it| is_chosen(it.name.id)) {
            if !self.list_timeline(timeline, filter, take, &mut defects).await? {
                break;
            }
        }
        Ok(defects)
    }

    /// Returns whether `take` wants more.
    async fn list_timeline(
        &self,
        timeline: &Timeline,
        filter: &Filter,
        take: &mut dyn FnMut(Listed) -> bool,
        defects: &mut Vec<String>,
    ) -> Result<bool, ArchiveError> {
        // The names bound the revisions of the selected times.
        let (id, chunks) = (timeline.name.id, &timeline.chunks);
        let earlier = chunks.iter().filter(|chunk| chunk.seen_ms < filter.times.from_ms);
        let later = chunks.iter().filter(|chunk| chunk.seen_ms > filter.times.to_ms);
        let first = chunks.first().map_or(0, |chunk| chunk.after);
        let mut reached = earlier.map(|chunk| chunk.last).fold(first, i64::max);
        let end = chunks.iter().map(|chunk| chunk.last).max().unwrap_or(0);
        let end = later.map(|chunk| chunk.last).fold(end, i64::min);

        let spans = timely_spans(chunks);
        let mut skipped = BTreeSet::new();
        while reached < end {
            let names = chain(chunks, &skipped, reached, end);
            if names.is_empty() {
                let starts = chunks.iter().map(|chunk| chunk.after);
                let next = starts.filter(|after| *after > reached).fold(end, i64::min);
                let from = reached + 1;
                defects.push(format!("revisions {from} to {next} of timeline {id} cannot be read"));
                reached = next;
            }
            let read = async |name| (name, self.chunk(id, name, filter.with_values).await);
            let mut read = stream::iter(names).map(read).buffered(READS_IN_FLIGHT);
            while let Some((name, chunk)) = read.next().await {
                let Ok(chunk) = usable(chunk)? else {
                    skipped.insert(name);
                    break;
                };
                if !select(id, &chunk, filter, &spans)
                    .filter(|it| it.revision > reached)
                    .all(&mut *take)
                {
                    return Ok(false);
                }
                reached = name.last;
            }
        }
        Ok(true)
    }
}

/// Returns the times at which an archiver saw revisions without delay, ascending and without overlap.
fn timely_spans(chunks: &[ChunkName]) -> Vec<Span> {
    let mut spans: Vec<Span> = chunks.iter().map(|chunk| chunk.span).collect();
    spans.sort_unstable();
    spans.dedup_by(|next, span| {
        let joins = next.from_ms <= span.to_ms;
        if joins {
            span.to_ms = span.to_ms.max(next.to_ms);
        }
        joins
    });
    spans
}

fn select<'a>(
    timeline: TimelineId,
    chunk: &'a Chunk,
    filter: &'a Filter,
    spans: &'a [Span],
) -> impl Iterator<Item = Listed> + 'a {
    let rows = if filter.with_values { chunk.rows(|_| true) } else { Vec::new() };
    let mut rows = rows.into_iter();
    chunk.revisions().filter_map(move |(revision, entry)| {
        let time_ms = entry.time_ms;
        // A span begins with the last late revision, and ends with a check shortly before its last revision.
        let is_late = !spans
            .iter()
            .any(|span| span.from_ms < time_ms && time_ms <= span.to_ms + super::DELAY_MS_MAX);
        let mut listed =
            Listed { timeline, revision, time_ms, is_late, puts: Vec::new(), deletes: Vec::new() };
        for change in &entry.changes {
            let value =
                rows.next().and_then(|row| stored::decode(&row.stored)).map(|row| row.value);
            if !change.key.starts_with(&filter.prefix) {
                continue;
            }
            match change.row_bytes {
                0 => listed.deletes.push(change.key.clone()),
                _ => listed.puts.push((change.key.clone(), value.unwrap_or_default())),
            }
        }
        let has_changes = !listed.puts.is_empty() || !listed.deletes.is_empty();
        (has_changes && filter.times.contains(time_ms)).then_some(listed)
    })
}

//! Lists the revisions of an archive, so that a user can find the moment before a mistake.
//!
//! In a forked timeline, the list follows the branch that a restore to a revision takes, and names the other branches.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_logic::mvcc::stored;

use super::error::ArchiveError;
use super::format::{Chunk, ChunkName, DELAY_MS_MAX, Span, TimelineId};
use super::model::{Defect, Line, Step, Timeline, no_timeline};
use super::reader::{Reader, classify};
use super::store::{Archive, READS_IN_FLIGHT};

/// Selects revisions.
pub struct Filter {
    /// Only the changes of these keys count.
    pub prefix: Vec<u8>,
    pub times: Span,
    pub timeline: Option<TimelineId>,
    pub with_values: bool,
}

/// A revision with its selected changes.
pub struct Listed {
    pub timeline: TimelineId,
    pub revision: i64,
    pub time_ms: i64,
    /// Whether an archiver saw the revision after an outage. Then it may be much older than its time.
    pub is_late: bool,
    /// The keys and values of the puts. The values are empty unless the filter asks for them.
    pub puts: Vec<(Bytes, Bytes)>,
    pub deletes: Vec<Bytes>,
}

/// The revisions that a list has left out.
#[derive(Debug, Default)]
pub struct Omissions {
    /// The defects because of which revisions may be lacking.
    pub defects: Vec<String>,
    /// A line for each other branch.
    pub branches: Vec<String>,
}

/// One run of the command.
struct Walk<'a> {
    reader: Reader<'a>,
    filter: &'a Filter,
    take: &'a mut dyn FnMut(Listed) -> bool,
    omissions: Omissions,
}

/// Passes the selected revisions to `take`, timeline by timeline, until it returns false.
pub async fn history(
    archive: &Archive,
    filter: &Filter,
    take: &mut dyn FnMut(Listed) -> bool,
) -> Result<Omissions, ArchiveError> {
    let reader = Reader::list(archive).await?;
    let mut timelines = reader.outline().timelines.clone();
    if let Some(chosen) = filter.timeline {
        timelines.retain(|timeline| {
            let id = timeline.name.id;
            id == chosen || timeline.chunks.iter().any(|chunk| id.branch(chunk.writer) == chosen)
        });
        if timelines.is_empty() {
            return Err(no_timeline(chosen));
        }
    }
    let mut omissions = Omissions::default();
    for orphan in reader
        .outline()
        .orphans
        .iter()
        .filter(|orphan| orphan.has_base && filter.timeline.is_none())
    {
        omissions
            .defects
            .push(format!("the timeline {} lacks its object in timelines/", orphan.id));
    }

    let mut walk = Walk { reader, filter, take, omissions };
    for timeline in &timelines {
        if !walk.timeline(timeline).await? {
            break;
        }
    }
    Ok(walk.omissions)
}

impl Walk<'_> {
    /// Returns whether `take` wants more.
    async fn timeline(&mut self, timeline: &Timeline) -> Result<bool, ArchiveError> {
        // Choose the branch.
        let id = timeline.name.id;
        let filter = self.filter;
        let line = self.reader.ask(|graph| graph.line(timeline, filter.timeline)).await?;
        self.omissions.branches.extend(line.others.iter().map(|other| {
            format!(
                "timeline {id} also has another history, up to revision {}; --timeline {} lists it",
                other.revision(),
                other.branch()
            )
        }));

        // Read its chunks. Another writer may have the revisions of an unreadable chunk.
        let archive = self.reader.archive;
        let is_branch = filter.timeline.is_some_and(|chosen| chosen != id);
        let spans = timely_spans(&timeline.chunks);
        let (mut reached, end) = bounds(&line, filter.times);
        let mut skipped = BTreeSet::new();
        while reached < end {
            let steps = line.steps(&skipped, reached, end);
            if steps.is_empty() {
                let starts = chunks_of(&line).map(|chunk| chunk.after);
                let next = starts.filter(|after| *after > reached).fold(end, i64::min);
                let from = reached + 1;
                let defect = format!("revisions {from} to {next} of timeline {id} cannot be read");
                self.omissions.defects.push(defect);
                reached = next;
            }
            let read =
                async |step: Step| (step, archive.chunk(id, step.name, filter.with_values).await);
            let mut read = stream::iter(steps).map(read).buffered(READS_IN_FLIGHT);
            while let Some((step, chunk)) = read.next().await {
                let Some(chunk) = self.accept(id, step.name, chunk).await? else {
                    skipped.insert(step.name);
                    break;
                };
                // A user may pass the printed ID and revision to a restore. If a branch was chosen, print the ID of the
                // branch, because the timeline's own ID may restore the other one.
                let shown = if is_branch { id.branch(step.name.writer) } else { id };
                let is_in_step =
                    |listed: &Listed| (step.after + 1..=step.last).contains(&listed.revision);
                if !select(shown, &chunk, filter, &spans).filter(is_in_step).all(&mut *self.take) {
                    return Ok(false);
                }
                reached = step.last;
            }
        }
        Ok(true)
    }

    /// Returns a chunk that was read, or records its defect.
    async fn accept(
        &mut self,
        id: TimelineId,
        name: ChunkName,
        read: Result<Chunk, ArchiveError>,
    ) -> Result<Option<Chunk>, ArchiveError> {
        let defect = match classify(read)? {
            Ok(chunk) => return Ok(Some(chunk)),
            // A missing key or permission fails the command instead of leaving a gap, because the user can supply it.
            Err(Defect::Unreadable(error)) if !error.is_offline() => {
                return Err(ArchiveError::Known(error));
            }
            Err(defect) => defect,
        };
        let text = format!("timeline {id} may have a newer history than the listed one: {defect}");
        self.reader.add_chunk_defect(id, name, defect);
        if self.reader.ask(|graph| graph.may_hide_branch(id, name)).await? {
            self.omissions.defects.push(text);
        }
        Ok(None)
    }
}

/// Returns the chunks of a line. A chunk may go on into another branch.
fn chunks_of(line: &Line) -> impl Iterator<Item = ChunkName> + Clone {
    line.parts.iter().flat_map(|(chunks, last)| {
        let begun = chunks.iter().filter(|chunk| chunk.after <= *last);
        begun.map(|chunk| ChunkName { last: chunk.last.min(*last), ..*chunk })
    })
}

/// Returns the revision before the selected times, and the last revision that they may have. Names suffice for that.
fn bounds(line: &Line, times: Span) -> (i64, i64) {
    let chunks = chunks_of(line);
    let first = chunks.clone().map(|chunk| chunk.after).min().unwrap_or(0);
    let end = chunks.clone().map(|chunk| chunk.last).max().unwrap_or(0);
    let earlier = chunks.clone().filter(|chunk| chunk.seen_ms < times.from_ms);
    let later = chunks.filter(|chunk| chunk.seen_ms > times.to_ms);
    let from = earlier.map(|chunk| chunk.last).fold(first, i64::max);
    (from, later.map(|chunk| chunk.last).fold(end, i64::min))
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
        // A span begins at the time of the last late revision, so that time itself counts as late. It ends at the last
        // check, and a revision that follows within the allowed delay is still on time.
        let is_late = !spans
            .iter()
            .any(|span| span.from_ms < time_ms && time_ms <= span.to_ms + DELAY_MS_MAX);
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

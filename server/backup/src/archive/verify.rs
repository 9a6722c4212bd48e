//! Reads every base and every chunk of an archive, checks that they fit together, and notes the defects.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, stream};

use super::error::{ArchiveError, MISSING, usable};
use super::format::{Chunk, ChunkName, NO_ROWS, Note, Signature, extend_fingerprint};
use super::model::{ANY_BASE, Answer, Graph, Head, Scope, Timeline};
use super::reader::Reader;
use super::store::{Archive, READS_IN_FLIGHT};
use crate::location::Progress;

/// The result of a verification.
#[derive(Debug, Default)]
pub struct Findings {
    pub bases: u64,
    pub chunks: u64,
    pub defects: Vec<String>,
    /// Why nothing can be restored, if that is so.
    pub lack: Option<&'static str>,
    /// Why the notes in the archive could not be brought up to date.
    pub unrecorded: Option<String>,
    notes: BTreeSet<Note>,
}

/// Calls `progress` with the number of objects that were read.
pub async fn verify(archive: &Archive, progress: &mut Progress) -> Result<Findings, ArchiveError> {
    let outline = Reader::list(archive).await?.outline().clone();
    let mut findings = Findings::default();
    let chunks: usize = outline.timelines.iter().map(|timeline| timeline.chunks.len()).sum();
    let bases = outline.listing.all_bases();
    let total = (bases.len() + chunks) as u64;

    // Read each object. Retention may delete some of them meanwhile, which is no defect.
    for base in &bases {
        match usable(archive.read_base(base, &mut |_, _| {}).await)? {
            Ok(read) => findings.bases += u64::from(read.is_some()),
            Err(defect) => findings.add(Note::Base(*base), defect),
        }
        progress(findings.bases, total);
    }
    for timeline in &outline.timelines {
        let id = timeline.name.id;
        let mut joints = joints(timeline);
        let read = async |name: &ChunkName| (*name, archive.chunk(id, *name, true).await);
        let mut chunks = stream::iter(&timeline.chunks).map(read).buffered(READS_IN_FLIGHT);
        while let Some((name, chunk)) = chunks.next().await {
            if matches!(&chunk, Err(ArchiveError::Unusable { reason, .. }) if reason == MISSING) {
                continue;
            }
            let checked = usable(chunk)?.and_then(|chunk| {
                check(&chunk, &mut joints).map_err(|reason| format!("{} {reason}", name.path(id)))
            });
            if let Err(defect) = checked {
                findings.add(Note::Chunk(id, name), defect);
            }
            findings.chunks += 1;
            progress(findings.bases + findings.chunks, total);
        }
    }

    // A new listing shows the objects that are missing for good.
    let current = Reader::list(archive).await?;
    findings.defects.extend(current.outline().defects());
    for (id, revisions) in current.outline().missing() {
        // No object has this name. A running archiver lists the chunks only rarely, but a new note makes it list them
        // at its next survey, find the hole, and take a new base if it needs one.
        let name = ChunkName {
            after: revisions.start() - 1,
            last: *revisions.end(),
            ..ChunkName::default()
        };
        findings.notes.insert(Note::Chunk(id, name));
    }
    let head = current.ask(|graph| graph.head(Scope::Archive)).await?;
    if current.outline().ranked(None, None).is_empty() {
        findings.lack = Some(current.outline().lack_of_bases());
    } else {
        let is_intact = findings.defects.is_empty();
        findings.defects.extend(current.ask(|graph| defect_of(graph, &head, is_intact)).await?);
    }
    let recorded = replace_notes(archive, &outline.listing.notes, &findings.notes).await;
    findings.unrecorded = recorded.err().map(|error| error.to_string());
    Ok(findings)
}

/// Returns the reason why the newest state cannot be restored. A missing path is reported only if the archive
/// `is_intact` otherwise, because any other defect already explains it.
fn defect_of(graph: &Graph, head: &Head, is_intact: bool) -> Answer<Option<String>> {
    Ok(match (graph.lost_head(head), head) {
        (None, Head::Found(state)) if is_intact && graph.plan(*state, ANY_BASE)?.is_none() => {
            Some(graph.unreachable(*state)?.to_string())
        }
        (defect, _) => defect,
    })
}

/// Stores the notes of new defects, and deletes the notes of objects that were repaired.
async fn replace_notes(
    archive: &Archive,
    old: &[Note],
    new: &BTreeSet<Note>,
) -> Result<(), ArchiveError> {
    for note in new.iter().filter(|note| !old.contains(note)) {
        archive.add_note(note).await?;
    }
    let outdated =
        old.iter().filter(|it| matches!(it, Note::Base(_) | Note::Chunk(..)) && !new.contains(it));
    Ok(archive.folder.delete(outdated.map(Note::path).collect()).await?)
}

impl Findings {
    fn add(&mut self, note: Note, defect: String) {
        self.notes.insert(note);
        self.defects.push(defect);
    }
}

/// Returns the places at which `check` compares neighbouring chunks: the last revision of each chunk, by writer.
///
/// Chunks are compared only within one writer. Two writers may differ after a rollback, which is a fork and no defect.
fn joints(timeline: &Timeline) -> BTreeMap<(u32, i64), Signature> {
    timeline.chunks.iter().map(|it| ((it.writer, it.last), Signature::default())).collect()
}

fn check(chunk: &Chunk, joints: &mut BTreeMap<(u32, i64), Signature>) -> Result<(), String> {
    let mut rows = chunk.rows(|_| true).into_iter();
    for (revision, entry) in chunk.revisions() {
        let own = rows.by_ref().take(entry.changes.len());
        if own.fold(NO_ROWS, |sum, row| extend_fingerprint(sum, &row.stored)) != entry.fingerprint {
            return Err(format!("is corrupt: the rows of revision {revision} are wrong"));
        }
    }
    let ChunkName { writer, after, last, .. } = chunk.name;
    for ((_, revision), known) in joints.range_mut((writer, after)..=(writer, last)) {
        let found = chunk.signature(*revision);
        if found.matches(*known) == Some(false) {
            return Err(format!("has another history at revision {revision}"));
        }
        if found != Signature::default() {
            *known = found;
        }
    }
    Ok(())
}

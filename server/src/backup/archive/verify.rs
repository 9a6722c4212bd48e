//! Reads every base and every chunk of an archive, checks that they fit together, and notes the defects.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, stream};

use super::chunk::{Chunk, extend_fingerprint};
use super::timeline::Timeline;
use super::{
    Archive, ArchiveError, ChunkName, MISSING, NO_ROWS, Note, READS_IN_FLIGHT, Signature, usable,
};
use crate::backup::location::Progress;

/// The result of a verification.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(crate) bases: u64,
    pub(crate) chunks: u64,
    pub(crate) defects: Vec<String>,
    /// Why nothing can be restored, if that is so.
    pub(crate) lack: Option<&'static str>,
    /// Why the notes in the archive could not be brought up to date.
    pub(crate) unrecorded: Option<String>,
    notes: BTreeSet<Note>,
}

impl Archive {
    /// Calls `progress` with the number of objects that were read.
    pub(crate) async fn verify(&self, progress: &mut Progress) -> Result<Findings, ArchiveError> {
        let catalog = self.catalog().await?;
        let mut findings = Findings::default();
        let chunks: usize = catalog.timelines.iter().map(|timeline| timeline.chunks.len()).sum();
        let bases = [&catalog.listing.bases[..], &catalog.listing.stale].concat();
        let total = (bases.len() + chunks) as u64;

        // Read each object. Retention may delete some of them meanwhile, which is no defect.
        for base in &bases {
            let timeline = catalog.timelines.iter().find(|timeline| timeline.bases.contains(base));
            match usable(self.check_base(base, timeline).await)? {
                Ok(exists) => findings.bases += u64::from(exists),
                Err(defect) => findings.add(Note::Base(*base), defect),
            }
            progress(findings.bases, total);
        }
        for timeline in &catalog.timelines {
            let id = timeline.name.id;
            let mut joints = joints(timeline);
            let read = async |name: &ChunkName| (*name, self.chunk(id, *name, true).await);
            let mut chunks = stream::iter(&timeline.chunks).map(read).buffered(READS_IN_FLIGHT);
            while let Some((name, chunk)) = chunks.next().await {
                if matches!(&chunk, Err(ArchiveError::Unusable { reason, .. }) if reason == MISSING)
                {
                    continue;
                }
                let checked = usable(chunk)?.and_then(|chunk| {
                    check(&chunk, &mut joints)
                        .map_err(|reason| format!("{} {reason}", name.path(id)))
                });
                if let Err(defect) = checked {
                    findings.add(Note::Chunk(id, name), defect);
                }
                findings.chunks += 1;
                progress(findings.bases + findings.chunks, total);
            }
        }

        // A new listing shows the objects that are missing for good.
        let current = self.catalog().await?;
        findings.defects.extend(current.defects());
        for (id, revisions) in current.missing() {
            // The note has no object. It only makes a running archiver list the chunks.
            let name = ChunkName {
                after: revisions.start() - 1,
                last: *revisions.end(),
                ..ChunkName::default()
            };
            findings.notes.insert(Note::Chunk(id, name));
        }
        match self.order(&current).await?.timelines.first() {
            Some(newest) => findings.defects.extend(current.lost_end(newest)),
            None => findings.lack = Some(current.lack_of_bases()),
        }
        let recorded = self.replace_notes(&catalog.listing.notes, &findings.notes).await;
        findings.unrecorded = recorded.err().map(|error| error.to_string());
        Ok(findings)
    }

    /// Stores the notes of new defects, and deletes the notes of objects that were repaired.
    async fn replace_notes(&self, old: &[Note], new: &BTreeSet<Note>) -> Result<(), ArchiveError> {
        for note in new.iter().filter(|note| !old.contains(note)) {
            self.add_note(note).await?;
        }
        let outdated = old.iter().filter(|it| !matches!(it, Note::Clock(..)) && !new.contains(it));
        Ok(self.folder.delete(outdated.map(Note::path).collect()).await?)
    }
}

impl Findings {
    fn add(&mut self, note: Note, defect: String) {
        self.notes.insert(note);
        self.defects.push(defect);
    }
}

/// Returns the revisions at which a restore may pass from one chunk to the next, each with an unknown signature.
fn joints(timeline: &Timeline) -> BTreeMap<i64, Signature> {
    timeline.chunks.iter().map(|chunk| (chunk.last, Signature::default())).collect()
}

fn check(chunk: &Chunk, joints: &mut BTreeMap<i64, Signature>) -> Result<(), String> {
    let mut rows = chunk.rows(|_| true).into_iter();
    for (revision, entry) in chunk.revisions() {
        let own = rows.by_ref().take(entry.changes.len());
        if own.fold(NO_ROWS, |sum, row| extend_fingerprint(sum, &row.stored)) != entry.fingerprint {
            return Err(format!("is corrupt: the rows of revision {revision} are wrong"));
        }
    }
    for (revision, known) in joints.range_mut(chunk.name.after..=chunk.name.last) {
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

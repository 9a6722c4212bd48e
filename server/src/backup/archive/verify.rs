//! Reads every base and every chunk of an archive, and checks that they fit together.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, stream};

use super::catalog::Timeline;
use super::chunk::{Chunk, extend_fingerprint};
use super::{Archive, ArchiveError, Catalog, NO_ROWS, READS_IN_FLIGHT, usable};
use crate::backup::location::Progress;

/// The result of a verification.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(crate) bases: u64,
    pub(crate) chunks: u64,
    pub(crate) defects: Vec<String>,
}

impl Archive {
    /// Calls `progress` with the number of objects that were read.
    pub(crate) async fn verify(
        &self,
        catalog: &Catalog,
        progress: &mut Progress,
    ) -> Result<Findings, ArchiveError> {
        let mut findings = Findings::default();
        let chunks: usize = catalog.timelines.iter().map(|timeline| timeline.chunks.len()).sum();
        let total = (catalog.bases.len() + chunks) as u64;
        for base in &catalog.bases {
            let checked = async {
                // A snapshot that a user has deleted is no base any more.
                if self.snapshot_of(base).await?.is_some() {
                    self.open_base(base, &mut |_, _| {}).await?;
                    findings.bases += 1;
                }
                Ok(())
            };
            let checked = usable(checked.await)?;
            findings.defects.extend(checked.err());
            progress(findings.bases, total);
        }
        for timeline in &catalog.timelines {
            let mut joints = joints(timeline);
            let read = |name: &_| self.chunk(timeline.name.id, *name, true);
            let mut chunks = stream::iter(&timeline.chunks).map(read).buffered(READS_IN_FLIGHT);
            while let Some(chunk) = chunks.next().await {
                let checked = usable(chunk)?.and_then(|chunk| {
                    let path = chunk.name.path(timeline.name.id);
                    check(&chunk, &mut joints).map_err(|reason| format!("{path} {reason}"))
                });
                findings.defects.extend(checked.err());
                findings.chunks += 1;
                progress(findings.bases + findings.chunks, total);
            }
        }
        findings.defects.extend(catalog.missing().iter().map(|(id, revisions)| {
            let (from, to) = (revisions.start(), revisions.end());
            format!("the chunks of revisions {from} to {to} are missing in timeline {id}")
        }));
        Ok(findings)
    }
}

/// Returns the revisions at which a restore may pass from one object to the next, with the known fingerprints.
fn joints(timeline: &Timeline) -> BTreeMap<i64, u32> {
    let ends = timeline.chunks.iter().map(|chunk| (chunk.last, NO_ROWS));
    let bases = timeline.bases.iter().map(|it| (it.identity.revision, it.identity.fingerprint));
    ends.chain(bases).collect()
}

fn check(chunk: &Chunk, joints: &mut BTreeMap<i64, u32>) -> Result<(), String> {
    let mut rows = chunk.rows(|_| true).into_iter();
    for (revision, entry) in chunk.revisions() {
        let own = rows.by_ref().take(entry.changes.len());
        if own.fold(NO_ROWS, |sum, row| extend_fingerprint(sum, &row.stored)) != entry.fingerprint {
            return Err(format!("is corrupt: the rows of revision {revision} are wrong"));
        }
    }
    for (revision, known) in joints.range_mut(chunk.name.after..=chunk.name.last) {
        match chunk.fingerprint(*revision) {
            None | Some(NO_ROWS) => {}
            Some(found) if *known == NO_ROWS || *known == found => *known = found,
            Some(_) => return Err(format!("has another history at revision {revision}")),
        }
    }
    Ok(())
}

//! Deletes a saved snapshot, and then the parts of the archive that have expired with it.
//!
//! ```text
//! before   [own] ..... [deleted] ..... [saved] .....
//! after                                [saved] .....
//! ```
//!
//! The order is: the snapshot, the archiver's older bases, chunks, and last the link to the snapshot. So a killed
//! command leaves no base without its chunks, and a repeated command still finds the time of the snapshot.
//!
//! A running archiver is safe, too. Only listed objects are deleted, and a new base needs no chunk that is older than
//! an existing base. Any failure to read the archive ends the command before its next deletion.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use futures_util::{StreamExt as _, stream};

use super::catalog::Timeline;
use super::{Archive, ArchiveError, BaseName, Catalog, ChunkName, READS_IN_FLIGHT, Reason, usable};
use crate::backup::location::{Location, LocationError};

/// The objects that were deleted besides the snapshot.
#[derive(Debug, Default)]
pub(crate) struct Deleted {
    pub(crate) bases: usize,
    pub(crate) chunks: usize,
}

impl Archive {
    pub(crate) async fn delete(&self, snapshot: &Location) -> Result<Deleted, ArchiveError> {
        let relative = self.relative(snapshot)?;
        let exists = match self.check_format().await {
            Err(ArchiveError::Absent(_)) => false,
            checked => checked.map(|()| true)?,
        };
        match snapshot.delete().await {
            Err(LocationError::File { error, .. }) if error.kind() == ErrorKind::NotFound => {}
            deleted => deleted?,
        }
        if !exists {
            return Ok(Deleted::default());
        }
        let catalog = self.catalog().await?;
        let links = self.links_to(&relative, &catalog).await?;
        let expired_ms = links.iter().map(|link| link.time_ms).max().unwrap_or(0);
        let mut expired = catalog.bases.clone();
        expired.retain(|base| !base.is_saved && base.time_ms <= expired_ms);
        for timeline in current(&catalog) {
            let kept = self.last_base(&catalog, timeline, &expired).await?;
            expired.retain(|base| Some(*base) != kept);
        }
        self.folder.delete(expired.iter().map(BaseName::path).collect()).await?;
        // Saved snapshots become roots now.
        let catalog = if expired.is_empty() { catalog } else { self.catalog().await? };
        let chunks = self.delete_chunks(&catalog).await?;
        self.folder.delete(links.iter().map(BaseName::path).collect()).await?;
        self.folder.remove_leftovers();
        Ok(Deleted { bases: expired.len(), chunks })
    }

    async fn links_to(
        &self,
        relative: &str,
        catalog: &Catalog,
    ) -> Result<Vec<BaseName>, ArchiveError> {
        let saved = catalog.bases.iter().filter(|base| base.is_saved).copied();
        let read = async |base| (self.link(&base).await, base);
        let (mut links, mut found) =
            (stream::iter(saved).map(read).buffered(READS_IN_FLIGHT), Vec::new());
        while let Some((link, base)) = links.next().await {
            found.extend(usable(link)?.is_ok_and(|link| link.location == relative).then_some(base));
        }
        Ok(found)
    }

    /// Returns the expired base that must stay, because no other base leads to the newest state of a timeline.
    async fn last_base(
        &self,
        catalog: &Catalog,
        timeline: &Timeline,
        expired: &[BaseName],
    ) -> Result<Option<BaseName>, ArchiveError> {
        let mut runs = timeline.runs().into_iter();
        let Some(run) = runs.rfind(|run| timeline.root(run).is_some()) else { return Ok(None) };
        let mut last = None;
        for base in catalog.bases.iter().filter(|base| run.contains(&base.identity.revision)) {
            if self.belongs(base, timeline).await? && self.exists(base).await? {
                if !expired.contains(base) {
                    return Ok(None);
                }
                last = Some(*base);
            }
        }
        Ok(last)
    }

    /// Returns the number of deleted chunks.
    async fn delete_chunks(&self, catalog: &Catalog) -> Result<usize, ArchiveError> {
        let (current, mut count) = (current(catalog), 0);
        for timeline in &catalog.timelines {
            let unneeded = match timeline.extent() {
                Some(extent) => unneeded(&timeline.chunks, *extent.start()),
                // An archiver may be taking the first base.
                None if current.iter().any(|it| it.name == timeline.name) => continue,
                None => timeline.chunks.clone(),
            };
            count += unneeded.len();
            self.folder
                .delete(unneeded.iter().map(|it| it.path(timeline.name.id)).collect())
                .await?;
            if timeline.bases.is_empty() {
                self.folder.delete(vec![timeline.name.path()]).await?;
            }
        }
        Ok(count)
    }
}

/// Returns the timelines that an archiver may be writing, and the newest timeline that has a base.
fn current(catalog: &Catalog) -> Vec<&Timeline> {
    let followed = || catalog.timelines.iter().filter(|it| it.name.reason != Reason::Saved);
    let current = [
        followed().max_by_key(|timeline| timeline.name.id),
        followed().max_by_key(|timeline| timeline.recency()),
        followed().filter(|it| !it.bases.is_empty()).max_by_key(|timeline| timeline.recency()),
    ];
    current.into_iter().flatten().collect()
}

/// Returns the chunks before the first base, and the heartbeats that a later heartbeat repeats.
///
/// A chunk that ends at the base stays, because it proves that the base belongs to the timeline.
fn unneeded(chunks: &[ChunkName], first_base: i64) -> Vec<ChunkName> {
    let heartbeat = |it: &ChunkName| (it.after == it.last).then_some((it.last, it.span.from_ms));
    let mut latest = BTreeMap::new();
    for (chunk, key) in chunks.iter().filter_map(|chunk| Some((chunk, heartbeat(chunk)?))) {
        let to_ms = latest.entry(key).or_insert(0);
        *to_ms = chunk.span.to_ms.max(*to_ms);
    }
    let is_repeated =
        |it: &ChunkName| heartbeat(it).is_some_and(|key| it.span.to_ms < latest[&key]);
    chunks.iter().filter(|it| it.last < first_base || is_repeated(it)).copied().collect()
}

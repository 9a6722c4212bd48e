//! Tells whose data an archive has, and how far each cluster goes. Only names and links are read, so no key is needed.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::names::{CHUNKS, TIMELINES};
use super::timeline::Timeline;
use super::{Archive, ArchiveError, Catalog, Identity, MARKER, TimelineId};

const OWNERS: &str = "owners";

/// The first and the last state of one cluster in an archive. Chunks may be missing between them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterExtent {
    /// `None` for a timeline that has lost its object in `timelines/`.
    pub(crate) cluster: Option<u64>,
    pub(crate) from_revision: i64,
    pub(crate) from_ms: i64,
    pub(crate) to_revision: i64,
    pub(crate) to_ms: i64,
    /// The timeline that has `to_revision`, and its version of the users.
    pub(crate) timeline: TimelineId,
    pub(crate) users: u64,
}

impl ClusterExtent {
    fn join(self, other: Self) -> Self {
        let last = std::cmp::max_by_key(self, other, |it| (it.to_revision, it.users, it.timeline));
        Self {
            from_revision: self.from_revision.min(other.from_revision),
            from_ms: self.from_ms.min(other.from_ms),
            to_ms: self.to_ms.max(other.to_ms),
            ..last
        }
    }
}

impl Archive {
    /// Returns whether the folder has the marker or the objects of an archive.
    pub(crate) async fn is_present(&self) -> Result<bool, ArchiveError> {
        let marker = self.folder.size(MARKER).await;
        if matches!(marker, Ok(Some(_))) {
            return Ok(true);
        }
        // A bucket with versions keeps listing an emptied folder, so only objects count.
        let mut timelines = Vec::new();
        self.folder
            .subfolders(CHUNKS, &mut |it| timelines.extend(it.parse::<TimelineId>()))
            .await?;
        for timeline in timelines {
            if !self.chunks(timeline, 0).await?.is_empty() {
                return Ok(true);
            }
        }
        let has_timelines = !self.list(TIMELINES, "", super::TimelineName::parse).await?.is_empty();
        Ok(has_timelines || marker?.is_some())
    }

    /// Records `NAMESPACE/NAME` of the cluster that is archived here.
    pub(crate) async fn add_owner(&self, owner: &str) -> Result<(), ArchiveError> {
        let path = format!("{OWNERS}/{}", owner.replace('/', "_"));
        if self.folder.size(&path).await?.is_some() {
            return Ok(());
        }
        self.add(&path, Bytes::from_static(b"\n")).await
    }

    pub(crate) async fn owners(&self) -> Result<Vec<String>, ArchiveError> {
        self.list(OWNERS, "", |name| Some(name.replace('_', "/"))).await
    }

    /// Returns the extent of each cluster. A saved snapshot extends it, unless `is_listed` knows its revision.
    pub(crate) async fn extents(
        &self,
        is_listed: impl Fn(i64) -> bool,
    ) -> Result<Vec<ClusterExtent>, ArchiveError> {
        let listing = self.listing().await?;
        let named = listing.timelines.iter().map(|name| (name.id, Some(name)));
        let mut extents: BTreeMap<Option<u64>, ClusterExtent> = BTreeMap::new();
        for (timeline, name) in named.chain(listing.orphans.iter().map(|id| (*id, None))) {
            let chunks = self.chunks(timeline, 0).await?;
            let bases = listing.bases.iter().filter(|it| !it.is_saved && it.timeline == timeline);
            // Chunks without a base may be uploads that arrived after retention had deleted their timeline.
            let cluster =
                name.map(|name| name.cluster).or(bases.clone().next().map(|it| it.cluster));
            let of_chunks = chunks.iter().map(|chunk| (chunk.last, chunk.latest_ms()));
            let points = bases.map(|it| (it.identity.revision, it.time_ms)).chain(of_chunks);
            let points = points.map(|(revision, time_ms)| ClusterExtent {
                cluster,
                from_revision: revision,
                from_ms: time_ms,
                to_revision: revision,
                to_ms: time_ms,
                timeline,
                users: name.map_or(0, |name| name.users),
            });
            if let Some(extent) = points.reduce(ClusterExtent::join) {
                extents.entry(cluster).and_modify(|it| *it = it.join(extent)).or_insert(extent);
            }
        }

        // A snapshot may lie in another folder than its archive, and still be the newest state of that archive.
        for base in listing.bases.iter().filter(|it| it.is_saved).rev() {
            let Identity { revision, users, .. } = base.identity;
            let cluster = Some(base.cluster);
            let is_beyond = extents.get(&cluster).is_none_or(|it| it.to_revision < revision);
            if is_beyond && !is_listed(revision) && self.exists(base).await? {
                let point = ClusterExtent {
                    cluster,
                    from_revision: revision,
                    from_ms: base.time_ms,
                    to_revision: revision,
                    to_ms: base.time_ms,
                    timeline: base.timeline,
                    users,
                };
                extents.entry(cluster).and_modify(|it| *it = it.join(point)).or_insert(point);
            }
        }
        Ok(extents.into_values().collect())
    }
}

impl Catalog {
    /// Forgets the timelines of all other clusters, so that the newest state is that of `cluster`.
    pub(crate) fn retain_cluster(&mut self, cluster: u64) {
        let is_kept = |timeline: &Timeline| timeline.name.cluster == cluster;
        self.timelines.retain(is_kept);
        self.snapshots.retain(is_kept);
        self.stale.retain(is_kept);
        self.lost_snapshot.take_if(|base| base.cluster != cluster);
    }
}

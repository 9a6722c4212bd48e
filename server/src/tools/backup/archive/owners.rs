//! Tells whose data an archive has, and how far each cluster goes. Only names, links and notes are read, so no key is needed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::graph::{Answer, Graph, State};
use super::names::{CHUNKS, TIMELINES};
use super::timeline::Timeline;
use super::{Archive, ArchiveError, BaseName, Catalog, End, Identity, MARKER, TimelineId};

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

/// The order of one cluster's states in an archive. After a rollback, the highest revision is not the newest.
pub(crate) struct ClusterOrder {
    pub(crate) cluster: u64,
    /// The furthest end that no later writer has left behind.
    pub(crate) revision: i64,
    pub(crate) users: u64,
    pub(crate) timeline: TimelineId,
    /// Whether another open end may be newer than that end.
    pub(crate) is_disputed: bool,
    /// The saved snapshots, each with whether it may stand for the newest state.
    pub(crate) links: Vec<(BaseName, bool)>,
}

impl Graph {
    fn cluster_order(&self, cluster: u64) -> Answer<Option<ClusterOrder>> {
        let mut open = self.open(self.ends_of(Some(cluster)))?;
        open.retain(|end| !end.may_be_stale());
        // A release records a rollback only as a new timeline.
        let last_break = open.iter().map(|end| self.break_rank(end)).max();
        open.retain(|end| self.sequence(end).is_some() || Some(self.break_rank(end)) == last_break);
        let Some(furthest) = open.iter().max_by_key(|it| (self.position(it), it.timeline())) else {
            return Ok(None);
        };

        // Only a restore from the archive compares a snapshot with an open segment, because that needs the key.
        let has_rival =
            open.iter().any(|it| matches!(it, End::Chunk(..)) && self.sequence(it).is_some());
        let links = self
            .bases
            .iter()
            .filter(|it| it.is_saved && it.cluster == cluster && !self.is_gone(it));
        let links =
            links.map(|link| (*link, open.contains(&End::Base(*link)) && !has_rival)).collect();
        let (revision, users) = self.position(furthest);
        Ok(Some(ClusterOrder {
            cluster,
            revision,
            users,
            timeline: furthest.timeline(),
            is_disputed: self.is_disputed(&open, furthest),
            links,
        }))
    }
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

    /// Returns the extent and the order of each cluster. A saved snapshot counts, unless `is_listed` knows its revision.
    pub(crate) async fn extents(
        &self,
        is_listed: impl Fn(i64) -> bool,
    ) -> Result<(Vec<ClusterExtent>, Vec<ClusterOrder>), ArchiveError> {
        let names = self.names().await?;
        let known = self.knowledge(&names).await?;
        let listing = &names.listing;
        let named = listing.timelines.iter().map(|name| (name.id, Some(name)));
        let mut extents: BTreeMap<Option<u64>, ClusterExtent> = BTreeMap::new();
        for (timeline, name) in named.chain(listing.orphans.iter().map(|id| (*id, None))) {
            let chunks = &names.chunks[&timeline];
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
            if is_beyond && !is_listed(revision) && !known.graph.borrow().is_gone(base) {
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
        let orders = |graph: &Graph| {
            let clusters: BTreeSet<u64> =
                graph.ends.iter().filter_map(|it| graph.state_of(it)).map(State::cluster).collect();
            clusters.into_iter().filter_map(|it| graph.cluster_order(it).transpose()).collect()
        };
        Ok((extents.into_values().collect(), self.ask(&known, orders).await?))
    }
}

impl Catalog {
    /// Forgets the timelines of all other clusters, so that the newest state is that of `cluster`.
    pub(crate) fn retain_cluster(&mut self, cluster: u64) {
        let is_kept = |timeline: &Timeline| timeline.name.cluster == cluster;
        self.timelines.retain(is_kept);
        self.offers.retain(is_kept);
        self.cluster = Some(cluster);
        self.snapshots.retain(is_kept);
        self.stale.retain(is_kept);
        self.lost_snapshot.take_if(|base| base.cluster != cluster);
    }
}

//! Tells a listing of the target how far each cluster goes. Pure.
//!
//! Only names, links and notes are read, so the listing needs no encryption key.

use std::collections::{BTreeMap, BTreeSet};

use super::graph::{Answer, Graph, State};
use super::order::{Archived, Scope};
use crate::archive::format::{BaseName, End, Identity, TimelineId};
use crate::newest::{Position, Verdict, newest};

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
    pub(crate) position: Position,
    pub(crate) timeline: TimelineId,
    /// The last time at which a writer has found the cluster at an open end.
    pub(crate) confirmed_ms: i64,
    /// Whether another open end may be newer than that end.
    pub(crate) is_disputed: bool,
    /// The saved snapshots, each with whether it may stand for the newest state.
    pub(crate) links: Vec<(BaseName, bool)>,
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

impl Graph {
    /// Returns the extent of each cluster. A saved snapshot counts, unless `is_listed` knows its revision.
    pub(crate) fn extents(&self, is_listed: impl Fn(i64) -> bool) -> Vec<ClusterExtent> {
        let listing = &self.outline.listing;
        let mut extents: BTreeMap<Option<u64>, ClusterExtent> = BTreeMap::new();
        for (timeline, chunks) in self.outline.chunks() {
            let name = self.name_of(timeline);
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

        // A linked snapshot may lie in another folder, where the listing of the target does not find it. If it goes
        // beyond the chunks, a restore from the archive takes it, so the extent must include it.
        for base in listing.bases.iter().filter(|it| it.is_saved).rev() {
            let Identity { revision, users, .. } = base.identity;
            let cluster = Some(base.cluster);
            let is_beyond = extents.get(&cluster).is_none_or(|it| it.to_revision < revision);
            if is_beyond && !is_listed(revision) && !self.is_gone(base) {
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
        extents.into_values().collect()
    }

    pub(crate) fn cluster_orders(&self) -> Answer<Vec<ClusterOrder>> {
        let states = self.ends.iter().filter_map(|end| self.state_of(end));
        let clusters: BTreeSet<u64> = states.map(State::cluster).collect();
        clusters.into_iter().filter_map(|cluster| self.cluster_order(cluster).transpose()).collect()
    }

    fn cluster_order(&self, cluster: u64) -> Answer<Option<ClusterOrder>> {
        // Leave out the snapshots without a quorum. The listing of the target judges them by their manifests.
        let mut open = self.open(self.ends_in(Scope::Cluster(cluster)))?;
        open.retain(|end| !end.may_be_stale());
        // For ends without a note, a restore would ask `ranks`, but that needs the data. From names alone, only a
        // `diverged` timeline shows a rollback, so drop the ends without a note that lie before the last such timeline.
        let last_break = open.iter().map(|end| self.break_rank(end)).max();
        open.retain(|end| self.sequence(end).is_some() || Some(self.break_rank(end)) == last_break);
        open.sort_by_key(End::timeline);
        let (furthest, is_disputed) =
            match newest(&Archived { graph: self, reads_data: false }, &open)? {
                Verdict::Newest(ends) => (ends[0], false),
                Verdict::Rivals(ends) => (ends[0], true),
                Verdict::Nothing | Verdict::Stale { .. } => return Ok(None),
            };

        // If an archiver's end is open too, a snapshot with a higher revision may still belong to another history.
        // Comparing the two needs the encryption key, which only a restore from the archive has. So no snapshot may
        // then stand for the newest state, and `resume` goes through the archive.
        let is_link = |end: &End| matches!(end, End::Base(base) if base.is_saved);
        let has_rival = open.iter().any(|end| !is_link(end) && self.sequence(end).is_some());
        let links = self
            .bases
            .iter()
            .filter(|base| base.is_saved && base.cluster == cluster && !self.is_gone(base));
        let may_stand = |end: End| open.contains(&end) && Some(self.break_rank(&end)) == last_break;
        let links = links.map(|link| (*link, !has_rival && may_stand(End::Base(*link))));
        // A timeline that has lost its object names no cluster, so its times must not make this cluster look alive.
        let own = open.iter().filter(|end| self.state_of(end).is_some());
        let times = own.map(|end| self.confirmed_ms(end, &furthest));
        Ok(Some(ClusterOrder {
            cluster,
            position: self.position(&furthest),
            timeline: furthest.timeline(),
            confirmed_ms: times.fold(0, i64::max),
            is_disputed,
            links: links.collect(),
        }))
    }
}

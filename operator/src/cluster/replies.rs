//! The members' responses and refusals, as far as only TLS, auth and the client Service need them.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::etcdserverpb::StatusResponse;

use super::observed::{Disk, Id, Observed, Ordinal};

/// The reason why a process that listens gave no response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    Handshake(String),
    Denied(String),
}

/// A member's own rating of its disk, if that disk is much slower than those of the other members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskRating {
    Slow,
    /// The member also asks clients to use other members.
    Shedding,
}

/// The parts of the members' responses that only TLS and auth need.
#[derive(Clone, Debug, Default)]
pub(crate) struct Replies {
    pub(crate) statuses: BTreeMap<Ordinal, StatusResponse>,
    pub(crate) refusals: BTreeMap<Ordinal, Refusal>,
    /// The members whose peer URL has the scheme `https`.
    pub(crate) https: BTreeSet<Id>,
    /// The member list as it was received.
    pub(crate) members: Vec<quorate_proto::etcdserverpb::Member>,
}

impl Replies {
    /// Discards the evidence against members that refuse the operator.
    ///
    /// An old exit code or a lost node justifies a removal only while the member does not respond. A member that
    /// refuses a handshake or an RPC is alive, and may be serving its clients and voting.
    pub(crate) fn excuse(&self, observed: &mut Observed) {
        for (_, pod) in observed.pods.iter_mut().filter(|(at, _)| self.refusals.contains_key(at)) {
            (pod.is_running, pod.disk, pod.node_lost_since) = (true, Disk::Fine, None);
        }
    }

    /// Returns whether a member keeps an old connection to a peer, because the new scheme or certificate does not work
    /// yet.
    pub(crate) fn has_stale_peers(&self) -> bool {
        self.statuses
            .values()
            .filter_map(|status| status.peer_tls.as_ref())
            .any(|tls| tls.stale_connections > 0)
    }

    /// Returns the highest level of a member's data.
    pub(crate) fn level(&self, observed: &Observed) -> Option<i64> {
        let own = observed.reports.iter().filter(|(_, it)| Some(it.cluster) == observed.cluster_id);
        own.filter_map(|(at, _)| Some(self.statuses.get(at)?.level.max(1).into())).max()
    }
}

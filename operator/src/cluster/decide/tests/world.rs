//! A simulated Kubernetes with a simulated cluster. Both do what the real ones do, one small action at a time.

mod bootstrap;
mod cache;
mod cluster;
mod faults;
mod gate;
mod growth;
mod kubernetes;
mod releases;
mod restore;
mod steps;
mod truth;
mod view;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use crate::api::v1alpha1::QuorateCluster;
use crate::cluster::decide::bootstrap::Bootstrap;
use crate::cluster::desired::{Cluster, DesiredMembers};
use crate::cluster::inventory::{self, Request};
use crate::cluster::observed::{Id, Observed, Ordinal, Recovery, Set, quorum};
use crate::cluster::prepare::validate::{Limits, validate};
use k8s_openapi::jiff::Timestamp;
use serde_json::json;

pub(crate) use self::bootstrap::Problem;
pub(crate) use self::cache::Cache;
pub(crate) use self::growth::Limit;
pub(crate) use self::volumes::Cloud;

/// The parts of the cluster object that the model does not change.
static CLUSTER: LazyLock<Cluster> = LazyLock::new(|| {
    let tls = json!({"mode": "Disabled", "peers": "Disabled"});
    let spec = serde_json::from_value(json!({"storage": {"size": "1Gi"}, "tls": tls}));
    validate(&QuorateCluster::new("demo", spec.expect("the spec is complete")), Limits::default())
});

/// The parts of the cluster object that [`Wanted`] lacks.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Requests {
    pub(crate) is_paused: bool,
    /// Whether `storage.size` differs from the size in the StatefulSet.
    pub(crate) is_resized: bool,
    pub(crate) restore: Option<Request>,
    /// The prefix in `bootstrap.fromNewest`.
    pub(crate) from_newest: Option<String>,
    /// The ID in the annotation `start-from`.
    pub(crate) choice: Option<String>,
    /// Whether the cluster has the annotation `accept-bootstrap`.
    pub(crate) accepts: bool,
}

/// The content of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Data {
    #[default]
    Empty,
    Corrupt,
    Of {
        cluster: Id,
        member: Id,
    },
}

impl Data {
    fn of(member: &SimMember) -> Self {
        Self::Of { cluster: member.cluster, member: member.id }
    }
}

#[derive(Clone, Debug, Default)]
struct SimClaim {
    uid: u64,
    data: Data,
    /// The operator's note of the member.
    noted: Option<Id>,
    noted_tag: Option<String>,
    noted_loss: Option<Timestamp>,
    /// The newest version that opened the data. Older versions cannot read it.
    format: Option<String>,
    /// The labels and annotations of restores.
    volume: inventory::Volume,
    is_terminating: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Volume {
    Local,
    Network,
}

#[derive(Clone, Debug)]
struct SimPod {
    uid: u64,
    template: String,
    created_at: Timestamp,
    is_scheduled: bool,
    is_running: bool,
    exit_code: Option<i32>,
    /// The code with which the server exits although its data is intact.
    false_exit_code: Option<i32>,
    node_lost_since: Option<Timestamp>,
    /// Set if the Node object is deleted.
    orphaned: Option<Volume>,
    is_terminating: bool,
}

#[derive(Clone, Debug)]
struct SimMember {
    cluster: Id,
    id: Id,
    ordinal: Ordinal,
    is_learner: bool,
    /// Whether the member has had data.
    has_started: bool,
    /// Whether the peer URL names a pod of another namespace.
    is_copy: bool,
}

#[derive(Debug)]
pub(crate) struct World {
    pub(crate) rng: fastrand::Rng,
    pub(crate) wanted: DesiredMembers,
    pub(crate) requests: Requests,
    pub(crate) restores: restore::Restores,
    pub(crate) starts: bootstrap::Starts,
    pub(crate) growth: growth::Growth,
    pub(crate) cluster_id: Option<Id>,
    /// The member that has entries which the others lack.
    pub(crate) newest_log: Option<Ordinal>,
    now: Timestamp,
    last_uid: u64,
    /// Version of the cluster object. Each step increases it.
    version: u64,
    seed_exists: bool,
    recovery: Option<Recovery>,
    /// The creation time of the ConfigMap whose request the survivor has spent.
    spent_recovery: Option<Timestamp>,
    set: Option<Set>,
    pods: BTreeMap<Ordinal, SimPod>,
    claims: BTreeMap<Ordinal, SimClaim>,
    /// The member lists of all clusters. A survivor leaves its cluster and forms another one.
    members: Vec<SimMember>,
    /// Members that the operator or a drain restarted and that do not serve yet.
    restarted: BTreeSet<Ordinal>,
    /// The template from which Kubernetes creates no pod, for example because of a new admission policy.
    refused_template: Option<String>,
}

/// An observation with the cluster object of that time.
#[derive(Clone, Debug)]
pub(crate) struct Seen {
    pub(crate) observed: Observed,
    bootstrap: Bootstrap,
    pub(crate) wanted: DesiredMembers,
    requests: Requests,
    version: u64,
    /// The time from which the true state justifies the removal of a member.
    removable: BTreeMap<Id, Timestamp>,
}

impl Seen {
    /// Lets only the first members answer.
    pub(crate) fn with_answers(mut self, count: Ordinal) -> Self {
        let observed = &mut self.observed;
        observed.reports.retain(|ordinal, _| *ordinal < count);
        observed.has_quorum = observed.reports.len() >= quorum(observed.members.len());
        self
    }
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let wanted = DesiredMembers {
            replicas: 3,
            hibernated: false,
            template: "first".to_owned(),
            is_refused: false,
            repairs: true,
            repair_after: std::time::Duration::from_secs(10),
            replace_member: None,
            recover: None,
            separates: false,
        };
        Self {
            rng: fastrand::Rng::with_seed(seed),
            wanted,
            requests: Requests::default(),
            restores: restore::Restores::default(),
            starts: bootstrap::Starts::default(),
            growth: growth::Growth::default(),
            cluster_id: None,
            newest_log: None,
            now: Timestamp::UNIX_EPOCH,
            last_uid: 0,
            version: 0,
            seed_exists: false,
            recovery: None,
            spent_recovery: None,
            set: None,
            pods: BTreeMap::new(),
            claims: BTreeMap::new(),
            members: Vec::new(),
            restarted: BTreeSet::new(),
            refused_template: None,
        }
    }

    fn uid(&mut self) -> u64 {
        self.last_uid += 1;
        self.last_uid
    }
}

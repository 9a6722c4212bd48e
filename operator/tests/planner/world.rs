//! A simulated Kubernetes with a simulated cluster. Both do what the real ones do, one small action at a time.

mod truth;

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::jiff::{SignedDuration, Timestamp};
use quorate_operator::cluster::evidence::{self, evictions_max};
use quorate_operator::cluster::observed::{
    Claim, Id, Member, Observed, Ordinal, Pod, Recovery, Report, Set, quorum,
};
use quorate_operator::cluster::plan::{Wanted, plan};
use quorate_operator::cluster::status::cluster_id;
use quorate_operator::cluster::step::{Plan, Step};

use self::truth::tag;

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
    pub(crate) wanted: Wanted,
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
    wanted: Wanted,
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
        let wanted = Wanted {
            replicas: 3,
            hibernated: false,
            template: "first".to_owned(),
            is_refused: false,
            repairs: true,
            repair_after: std::time::Duration::from_secs(10),
            replace_member: None,
            recover: None,
        };
        Self {
            rng: fastrand::Rng::with_seed(seed),
            wanted,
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

    pub(crate) fn plan(&self, seen: &Seen) -> Plan {
        plan(&seen.wanted, &seen.observed, self.now)
    }

    // --- The simulated cluster -------------------------------------------------------------------------------------

    /// Returns whether a member runs on its own disk.
    fn is_up(&self, member: &SimMember) -> bool {
        let is_running = self.pods.get(&member.ordinal).is_some_and(|pod| {
            pod.is_running && pod.node_lost_since.is_none() && !pod.is_terminating
        });
        is_running && self.has_data(member)
    }

    /// Returns the members of the cluster that the operator knows.
    fn members(&self) -> impl Iterator<Item = &SimMember> {
        self.members.iter().filter(|member| Some(member.cluster) == self.cluster_id)
    }

    fn voters(&self) -> impl Iterator<Item = &SimMember> {
        self.members().filter(|member| !member.is_learner)
    }

    fn has_quorum(&self) -> bool {
        self.cluster_id.is_some_and(|cluster| self.has_quorum_in(cluster))
    }

    fn has_quorum_in(&self, cluster: Id) -> bool {
        let members = self.members.iter().filter(|member| member.cluster == cluster);
        let voters: Vec<_> = members.filter(|member| !member.is_learner).collect();
        let up = voters.iter().filter(|member| self.is_up(member)).count();
        let is_isolated = voters.len() > 1 && voters.iter().any(|voter| voter.is_copy);
        !voters.is_empty() && !is_isolated && up >= quorum(voters.len())
    }

    pub(crate) fn has_learner(&self) -> bool {
        self.members().any(|member| member.is_learner)
    }

    /// Returns the number of voters that serve.
    pub(crate) fn serving(&self) -> usize {
        if self.has_quorum() { self.voters().filter(|voter| self.is_up(voter)).count() } else { 0 }
    }

    /// Lets the server in a pod act on its disk, as `quorate --join --start-dir` does.
    fn run_server(&mut self, ordinal: Ordinal) {
        let Some(claim) = self.claims.get(&ordinal) else { return };
        // An empty disk joins the cluster that expects it, and the operator adds members to its own cluster only.
        let member = self.members().find(|member| member.ordinal == ordinal).cloned();
        let started_at = self.pods[&ordinal].created_at;
        // The server reads the file when it starts.
        let recovers = self
            .recovery
            .as_ref()
            .filter(|recovery| recovery.survivor == ordinal && recovery.created_at < started_at)
            .filter(|recovery| self.spent_recovery != Some(recovery.created_at));
        let pod = &self.pods[&ordinal];
        let exit_code = match (claim.data, member) {
            (Data::Corrupt, _) => Some(22),
            // Old images report unknown data as corrupt.
            _ if claim.format > Some(tag(&pod.template)) => self.rng.choice([14, 15, 21, 22]),
            (Data::Of { .. }, _) if pod.false_exit_code.is_some() => pod.false_exit_code,
            (Data::Of { .. }, _) if pod.template.starts_with("misreading") => Some(21),
            (Data::Empty, Some(member)) if member.is_copy => None,
            (Data::Of { cluster, member }, _)
                if recovers.is_some_and(|one| one.cluster == cluster) =>
            {
                self.form(ordinal, member);
                None
            }
            (Data::Of { cluster, member: id }, _) => {
                let is_listed =
                    self.members.iter().any(|member| member.cluster == cluster && member.id == id);
                (!is_listed && self.has_quorum_in(cluster)).then_some(23)
            }
            (Data::Empty, Some(member)) if member.has_started => Some(24),
            (Data::Empty, Some(member)) => {
                if self.has_quorum() {
                    self.store(ordinal, member.cluster, member.id);
                }
                None
            }
            (Data::Empty, None) => {
                if self.seed_exists && ordinal == 0 {
                    assert!(self.members.is_empty(), "a second cluster forms");
                    let id = Id(self.uid());
                    self.form(ordinal, id);
                }
                None
            }
        };
        let pod = self.pods.get_mut(&ordinal).expect("the caller found this pod");
        pod.exit_code = exit_code;
        pod.is_running = exit_code.is_none();
        let claim = self.claims.get_mut(&ordinal).expect("the claim was found above");
        if pod.is_running && claim.data != Data::Empty {
            claim.format = Some(tag(&pod.template));
        }
    }

    fn store(&mut self, ordinal: Ordinal, cluster: Id, member: Id) {
        let claim = self.claims.get_mut(&ordinal).expect("the caller found this claim");
        claim.data = Data::Of { cluster, member };
        let mut members = self.members.iter_mut();
        let started = members.find(|one| one.cluster == cluster && one.id == member);
        started.expect("the member is listed").has_started = true;
    }

    /// Starts a cluster with one member.
    fn form(&mut self, ordinal: Ordinal, id: Id) {
        let cluster = Id(self.uid());
        let is_copy = self.is_copy();
        let member =
            SimMember { cluster, id, ordinal, is_learner: false, has_started: true, is_copy };
        self.members.push(member);
        self.store(ordinal, cluster, id);
    }

    // --- The simulated Kubernetes ----------------------------------------------------------------------------------

    /// Lets time pass: the controller, the nodes and the servers act.
    pub(crate) fn advance(&mut self) {
        self.now += SignedDuration::from_secs(2);
        self.control();
        for ordinal in self.pods.keys().copied().collect::<Vec<_>>() {
            let pod = &self.pods[&ordinal];
            let is_starting = pod.created_at == self.now;
            if is_starting
                || pod.is_terminating
                || pod.node_lost_since.is_some()
                || pod.template.starts_with("broken")
            {
                continue;
            }
            self.run_server(ordinal);
        }
        self.record();
        let down = self.voters().filter(|voter| !self.is_up(voter));
        let down: BTreeSet<Ordinal> = down.map(|voter| voter.ordinal).collect();
        self.restarted.retain(|ordinal| down.contains(ordinal));
    }

    /// Does the work of the StatefulSet controller, and ends terminating pods.
    fn control(&mut self) {
        self.collect_orphaned_pods();
        let is_held = |pod: &SimPod| pod.node_lost_since.is_some();
        self.pods.retain(|_, pod| !pod.is_terminating || is_held(pod));
        let used: BTreeSet<Ordinal> = self.pods.keys().copied().collect();
        self.claims.retain(|ordinal, claim| !claim.is_terminating || used.contains(ordinal));
        let Some(set) = self.set.as_mut() else { return };
        set.is_current = true;
        let set = set.clone();
        for (_, pod) in self.pods.range_mut(set.replicas..) {
            pod.is_terminating = true;
        }
        for ordinal in 0..set.replicas {
            if self.pods.contains_key(&ordinal)
                || self.refused_template.as_ref() == Some(&set.template)
            {
                continue;
            }
            if !self.claims.contains_key(&ordinal) {
                let uid = self.uid();
                let claim = SimClaim { uid, ..SimClaim::default() };
                self.claims.insert(ordinal, claim);
            }
            let pod = SimPod {
                uid: self.uid(),
                template: set.template.clone(),
                created_at: self.now,
                is_running: false,
                exit_code: None,
                false_exit_code: None,
                orphaned: None,
                node_lost_since: None,
                is_terminating: false,
            };
            self.pods.insert(ordinal, pod);
        }
    }

    /// Does the harmless part of a reconcile: notes the members on the claims, and the cluster ID.
    fn record(&mut self) {
        let up: Vec<SimMember> =
            self.members().filter(|member| self.is_up(member)).cloned().collect();
        for member in up {
            if let Some(claim) = self.claims.get_mut(&member.ordinal) {
                claim.noted = Some(member.id);
                claim.noted_tag = Some(tag(&self.pods[&member.ordinal].template));
            }
        }
        let observed = self.observe().observed;
        for (ordinal, pod) in &observed.pods {
            self.claims.entry(*ordinal).and_modify(|claim| claim.noted_loss = pod.node_lost_since);
        }
        let recorded = cluster_id(&observed);
        let is_given_up = self.has_quorum() && recorded != self.cluster_id;
        assert!(!is_given_up, "a cluster with a quorum is given up: {self:#?}");
        self.cluster_id = recorded;
    }

    // --- The operator's view and steps -----------------------------------------------------------------------------

    pub(crate) fn observe(&self) -> Seen {
        let pod = |pod: &SimPod, ordinal: &Ordinal| Pod {
            uid: pod.uid.to_string(),
            template: pod.template.clone(),
            created_at: pod.created_at,
            is_running: pod.is_running,
            is_ready: self.is_ready(*ordinal),
            is_terminating: pod.is_terminating,
            disk: evidence::disk(pod.exit_code),
            node_lost_since: self.observed_loss(*ordinal),
            obstacle: None,
            node: None,
            tag: Some(tag(&pod.template)),
        };
        let claim = |claim: &SimClaim| Claim {
            uid: claim.uid.to_string(),
            foreign: None,
            member: claim.noted,
            tag: claim.noted_tag.clone(),
            is_terminating: claim.is_terminating,
        };
        let member = |member: &SimMember| Member {
            id: member.id,
            ordinal: Some(member.ordinal),
            is_learner: member.is_learner,
        };
        let observed = Observed {
            restore: None,
            cluster_id: self.cluster_id,
            is_name_taken: false,
            seed_exists: self.seed_exists,
            recovery: self.recovery.clone(),
            set: self.set.clone(),
            pods: self.pods.iter().map(|(at, one)| (*at, pod(one, at))).collect(),
            claims: self.claims.iter().map(|(at, one)| (*at, claim(one))).collect(),
            members: self.members().map(member).collect(),
            has_quorum: self.has_quorum(),
            reports: self.reports(),
            copied_from: self.is_copy().then(|| "original".to_owned()),
            disconnected: BTreeSet::new(),
        };
        let wanted = Wanted { is_refused: self.is_refused(&observed), ..self.wanted.clone() };
        Seen { observed, wanted, version: self.version, removable: self.removable() }
    }

    fn is_ready(&self, ordinal: Ordinal) -> bool {
        self.has_quorum() && self.voters().any(|one| one.ordinal == ordinal && self.is_up(one))
    }

    fn reports(&self) -> BTreeMap<Ordinal, Report> {
        let leader = |cluster| {
            let mut members = self.members.iter().filter(|member| member.cluster == cluster);
            let leader = members.find(|one| !one.is_learner && self.is_up(one));
            leader.filter(|_| self.has_quorum_in(cluster)).map(|leader| leader.id)
        };
        let report = |(ordinal, pod): (&Ordinal, &SimPod)| {
            let is_up = pod.is_running && pod.node_lost_since.is_none() && !pod.is_terminating;
            let Data::Of { cluster, member } = self.claims.get(ordinal).filter(|_| is_up)?.data
            else {
                return None;
            };
            let is_learner = |one: &SimMember| one.id == member && one.is_learner;
            let report = Report {
                cluster,
                member,
                leader: leader(cluster),
                is_learner: self.members().any(is_learner),
                term: 1,
                last_log: (1, u64::from(self.newest_log == Some(*ordinal))),
                applied: 1,
                db_size: 0,
                is_full: false,
            };
            Some((*ordinal, report))
        };
        self.pods.iter().filter_map(report).collect()
    }

    /// Records a step in the cluster object, as the operator does before it acts. Fails if the object has changed.
    pub(crate) fn claim(&mut self, seen: &Seen) -> bool {
        let spec = Wanted { is_refused: false, ..seen.wanted.clone() };
        let is_newest = self.version == seen.version && self.wanted == spec;
        self.version += u64::from(is_newest);
        is_newest
    }

    /// Takes a step, if its preconditions still hold.
    pub(crate) fn take(&mut self, step: &Step, seen: &Seen) {
        self.check_evidence(step, seen);
        match step {
            Step::StartRestore { .. } => unreachable!("no cluster here has a backup"),
            Step::RecreateSet => unreachable!("no PVC here changes its size"),
            Step::SetPeerScheme { .. } => unreachable!("no cluster here has TLS"),
            Step::CreateSeed => self.seed_exists = true,
            Step::DeleteSeed => self.seed_exists = false,
            Step::CreateSet { replicas } => {
                let set = Set {
                    replicas: *replicas,
                    template: self.wanted.template.clone(),
                    settled_template: None,
                    is_current: false,
                };
                self.set.get_or_insert(set);
            }
            Step::RestartPod { ordinal, uid, is_ready } => {
                self.restart_pod(*ordinal, uid, *is_ready);
            }
            Step::DeletePod { ordinal, uid } => {
                self.pods.retain(|at, pod| at != ordinal || pod.uid.to_string() != *uid);
            }
            Step::DeleteClaim { ordinal, uid } => self.delete_claim(*ordinal, uid),
            Step::StartRecovery { cluster, survivor } => {
                self.recovery =
                    Some(Recovery { cluster: *cluster, survivor: *survivor, created_at: self.now });
            }
            Step::EndRecovery => {
                self.recovery = None;
                let is_needless = seen.observed.has_quorum || seen.observed.is_recovery_declined();
                self.wanted.recover.take_if(|_| is_needless);
            }
            Step::AddLearner { .. }
            | Step::Promote { .. }
            | Step::RemoveMember { .. }
            | Step::SetPeerUrl { .. } => {
                self.change_members(step);
            }
            Step::SetReplicas { .. }
            | Step::OfferTemplate
            | Step::RestoreTemplate
            | Step::SettleTemplate => self.change_set(step, seen),
        }
    }

    fn change_set(&mut self, step: &Step, seen: &Seen) {
        let wanted = self.wanted.template.clone();
        let Some(set) = self.set.as_mut().filter(|set| Some(&**set) == seen.observed.set.as_ref())
        else {
            return;
        };
        set.is_current = false;
        match step {
            Step::SetReplicas { replicas } => set.replicas = *replicas,
            Step::OfferTemplate => {
                let worked = std::mem::replace(&mut set.template, wanted);
                set.settled_template.get_or_insert(worked);
            }
            Step::RestoreTemplate => {
                set.template = set.settled_template.take().expect("a template was offered");
            }
            _ => {
                set.template = wanted;
                set.settled_template = None;
            }
        }
    }

    /// Answers as the PodDisruptionBudget does. It does not know a member whose pod a person stopped by hand, but no
    /// person here does that in the middle of a drain.
    pub(crate) fn is_eviction_allowed(&self, ordinal: Ordinal) -> bool {
        let members = self.members().map(|member| member.ordinal);
        let mut others = members.chain(self.pods.keys().copied()).filter(|other| *other != ordinal);
        let pods = self.set.as_ref().map_or(0, |set| set.replicas);
        evictions_max(pods, self.wanted.replicas) > 0
            && others.all(|other| self.is_ready(other))
            && (0..pods).all(|other| self.pods.contains_key(&other))
    }

    fn restart_pod(&mut self, ordinal: Ordinal, uid: &str, evicts: bool) {
        if evicts && !self.is_eviction_allowed(ordinal) {
            return;
        }
        let serves = self.voters().any(|voter| voter.ordinal == ordinal && self.is_up(voter));
        let had_quorum = self.has_quorum();
        let Some(pod) = self.pods.get_mut(&ordinal).filter(|pod| pod.uid.to_string() == uid) else {
            return;
        };
        pod.is_terminating = true;
        if serves && had_quorum {
            self.restarted.insert(ordinal);
            assert!(self.restarted.len() <= 1, "two voters are down by our hand: {self:#?}");
        }
    }

    fn delete_claim(&mut self, ordinal: Ordinal, uid: &str) {
        let found = self.claims.get(&ordinal).filter(|claim| claim.uid.to_string() == uid);
        let Some(claim) = found else { return };
        let is_used = self.members().any(|one| claim.data == Data::of(one));
        assert!(!is_used, "the disk of a member is deleted: {self:#?}");
        self.delete_claim_by_hand(ordinal);
    }

    fn change_members(&mut self, step: &Step) {
        let Some(cluster) = self.cluster_id.filter(|_| self.has_quorum()) else { return };
        match step {
            Step::AddLearner { ordinal } => {
                // The server also refuses if a member does not answer.
                let refuses =
                    |one: &SimMember| one.is_learner || one.ordinal == *ordinal || !self.is_up(one);
                if !self.members().any(refuses) {
                    let (id, ordinal) = (Id(self.uid()), *ordinal);
                    let member = SimMember {
                        cluster,
                        id,
                        ordinal,
                        is_learner: true,
                        has_started: false,
                        is_copy: false,
                    };
                    self.members.push(member);
                }
            }
            Step::Promote { id, .. } => {
                let is_meant = |one: &SimMember| one.cluster == cluster && one.id == *id;
                let member = self.members.iter().position(is_meant);
                if let Some(at) = member.filter(|at| self.is_up(&self.members[*at])) {
                    self.members[at].is_learner = false;
                }
            }
            Step::SetPeerUrl { id, .. } => {
                let members = self.members.iter_mut();
                members
                    .filter(|one| one.cluster == cluster && one.id == *id)
                    .for_each(|one| one.is_copy = false);
            }
            Step::RemoveMember { id, .. } => {
                // The server refuses a removal after which no quorum would be up.
                let rest = self.voters().filter(|one| one.id != *id);
                let (up, all) = rest
                    .fold((0, 0), |(up, all), one| (up + usize::from(self.is_up(one)), all + 1));
                if up >= quorum(all) {
                    self.members.retain(|one| one.cluster != cluster || one.id != *id);
                }
            }
            _ => {}
        }
    }

    // --- Users and faults ------------------------------------------------------------------------------------------

    pub(crate) fn lose_pod(&mut self, ordinal: Ordinal) {
        self.pods.remove(&ordinal);
    }

    /// Deletes the pod and the claim of an ordinal, as a person can, and lets the pod start again.
    pub(crate) fn lose_disk(&mut self, ordinal: Ordinal) {
        self.pods.remove(&ordinal);
        self.claims.remove(&ordinal);
        self.advance();
    }

    /// Deletes the cluster object, and makes another one that takes over the disks.
    pub(crate) fn apply_again(&mut self) {
        (self.set, self.cluster_id) = (None, None);
        self.pods.clear();
    }

    /// Deletes a claim as `kubectl delete pvc` does. The claim stays until its pod ends.
    pub(crate) fn delete_claim_by_hand(&mut self, ordinal: Ordinal) {
        self.claims.entry(ordinal).and_modify(|claim| claim.is_terminating = true);
    }

    /// Loses the disks of some voters, but not the last one, and asks for a recovery.
    fn lose_voters(&mut self) {
        let disks = self.voters().filter(|voter| self.keeps_data(voter)).map(|voter| voter.ordinal);
        let disks: Vec<Ordinal> = disks.collect();
        let lost = self.rng.usize(..disks.len().max(1));
        disks.iter().take(lost).for_each(|ordinal| self.lose_disk(*ordinal));
        self.wanted.recover = self.cluster_id;
    }

    /// Lets the survivor spend the current request, as after a quorum that the operator has missed.
    pub(crate) fn spend_recovery(&mut self) {
        self.spent_recovery = self.recovery.as_ref().map(|recovery| recovery.created_at);
    }

    /// Stops the last pod, as `kubectl scale statefulset` does.
    fn shrink_set(&mut self) {
        let last = self.set.as_ref().map_or(0, |set| set.replicas.saturating_sub(1));
        if last > 0 && self.may_end(last) {
            self.set.iter_mut().for_each(|set| set.replicas = last);
        }
    }

    /// Lets Kubernetes refuse new pods until the spec changes.
    pub(crate) fn refuse_template(&mut self) {
        self.refused_template = Some(self.wanted.template.clone());
    }

    fn lose_node(&mut self, ordinal: Ordinal) {
        let now = self.now;
        if let Some(pod) = self.pods.get_mut(&ordinal) {
            pod.node_lost_since.get_or_insert(now);
        }
    }

    /// Evicts a random pod as `kubectl drain` does, or none.
    pub(crate) fn drain(&mut self) {
        let ordinal = self.rng.u32(..20);
        let pod = self.pods.get(&ordinal).filter(|_| self.may_end(ordinal));
        if let Some(uid) = pod.map(|pod| pod.uid.to_string()) {
            // A user who shrinks the StatefulSet bypasses the budget.
            let pods = self.set.as_ref().map_or(0, |set| set.replicas);
            let is_whole = self.voters().all(|voter| voter.ordinal < pods);
            let is_protected = is_whole && self.has_quorum() && self.voters().count() > 1;
            self.restart_pod(ordinal, &uid, true);
            assert!(!is_protected || self.has_quorum(), "a drain costs the quorum: {self:#?}");
        }
    }

    /// Loses all nodes but one for a while, and asks for a recovery.
    fn lose_nodes(&mut self) {
        (1..5).for_each(|ordinal| self.lose_node(ordinal));
        self.wanted.recover = self.cluster_id;
    }

    /// Makes a random change or fault. The disk of one member always stays.
    pub(crate) fn disturb(&mut self) {
        let ordinal = self.rng.u32(..5);
        match self.rng.u32(..60) {
            0..3 => self.wanted.replicas = ordinal + 1,
            3 => self.wanted.template = format!("v{}", self.rng.u32(..1000)),
            4 => self.wanted.template = "broken".to_owned(),
            5 => self.wanted.hibernated = !self.wanted.hibernated,
            6..9 if self.may_end(ordinal) => self.lose_pod(ordinal),
            9..11 if self.has_quorum_without(ordinal) => self.lose_disk(ordinal),
            11 => self.lose_node(ordinal),
            12..16 => self.return_nodes(),
            16 => self.shrink_set(),
            17 => {
                let member = self.members().find(|member| member.ordinal == ordinal);
                self.wanted.replace_member = member.map(|member| member.id);
            }
            18 => self.lose_voters(),
            19 if self.serving() > 1 && !self.wanted.hibernated => {
                self.delete_claim_by_hand(ordinal)
            }
            20 => self.lose_nodes(),
            21 => self.refuse_template(),
            22..26 => self.mislead(ordinal),
            _ => {}
        }
    }

    /// Returns whether a pod may end by a fault. It takes a deleted claim with it.
    fn may_end(&self, ordinal: Ordinal) -> bool {
        let claim = self.claims.get(&ordinal);
        claim.is_none_or(|claim| !claim.is_terminating) || self.has_quorum_without(ordinal)
    }

    /// Returns whether a quorum of voters keeps its data if this disk is lost.
    fn has_quorum_without(&self, ordinal: Ordinal) -> bool {
        let left = self.voters().filter(|voter| voter.ordinal != ordinal && self.keeps_data(voter));
        left.count() >= quorum(self.voters().count())
    }

    fn has_data(&self, member: &SimMember) -> bool {
        self.claims.get(&member.ordinal).is_some_and(|claim| claim.data == Data::of(member))
    }

    /// Returns whether the disk of a member outlives its pod.
    fn keeps_data(&self, member: &SimMember) -> bool {
        self.has_data(member) && !self.claims[&member.ordinal].is_terminating
    }

    fn return_nodes(&mut self) {
        for pod in self.pods.values_mut() {
            (pod.node_lost_since, pod.orphaned, pod.false_exit_code) = (None, None, None);
        }
    }

    /// Ends all faults, and leaves a spec that can be reached.
    pub(crate) fn heal(&mut self) {
        self.return_nodes();
        self.wanted.hibernated = false;
        self.wanted.template = "last:0.2.0".to_owned();
        // Corruption during an upgrade needs the decision of a user.
        self.wanted.replace_member = self.corrupt_claim().and_then(|claim| claim.noted);
        // The operator asks for a second member if the only one has a deleted claim.
        if !self.voters().any(|voter| self.keeps_data(voter)) {
            self.wanted.replicas = self.wanted.replicas.max(2);
        }
    }

    /// Returns whether the cluster is as the spec says.
    pub(crate) fn is_as_wanted(&self) -> bool {
        if self.wanted.hibernated {
            return self.pods.is_empty();
        }
        let ordinals: BTreeSet<Ordinal> = self.members().map(|member| member.ordinal).collect();
        let runs = |member: &SimMember| !member.is_learner && self.is_up(member);
        ordinals == (0..self.wanted.replicas).collect()
            && self.members().all(runs)
            && self.pods.values().all(|pod| pod.template == self.wanted.template)
            && self.claims.len() == ordinals.len()
    }
}

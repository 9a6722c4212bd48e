//! The operator's observation of the world, and its decision.

use std::collections::BTreeMap;

use super::truth::tag;
use super::{Data, Seen, SimClaim, SimMember, SimPod, World};
use crate::cluster::decide::step::Plan;
use crate::cluster::decide::{Choice, evidence, next_step};
use crate::cluster::desired::DesiredMembers;
use crate::cluster::observed::{Changes, Claim, Founding, Member, Observed, Ordinal, Pod, Report};
use crate::cluster::replies::Replies;
use crate::cluster::secure::progress::Progress;
use crate::cluster::secure::settings::{Current, Switches};

impl World {
    pub(crate) fn plan(&self, seen: &Seen) -> Plan {
        self.decide(seen).plan
    }

    /// Decides as a reconcile does, for a cluster without TLS.
    pub(crate) fn decide(&self, seen: &Seen) -> Choice {
        let mut cluster = super::CLUSTER.clone();
        cluster.desired = seen.wanted.clone();
        cluster.spec.paused = seen.requests.is_paused;
        let progress = Progress {
            cluster: &cluster,
            observed: &seen.observed,
            replies: &Replies::default(),
            switches: Switches::from_spec(&cluster.spec, Current::default()),
            auth: None,
            has_files: true,
            problem: None,
            unmoved: None,
        };
        next_step(&progress, self.now)
    }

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
            node: pod.is_scheduled.then(String::new),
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
        // The operator sees pods only through their StatefulSet, unless a restore must stop them.
        let is_visible = self.set.is_some() || self.is_switching();
        let owned = self.pods.iter().filter(|_| is_visible);
        let mut observed = Observed {
            cluster_id: self.cluster_id,
            recovery: self.recovery.clone(),
            set: self.set.clone(),
            pods: owned.map(|(at, one)| (*at, pod(one, at))).collect(),
            claims: self.claims.iter().map(|(at, one)| (*at, claim(one))).collect(),
            members: self.members().map(member).collect(),
            has_quorum: self.has_quorum(),
            reports: self.reports(),
            copied_from: self.is_copy().then(|| "original".to_owned()),
            changes: Changes {
                is_set_outdated: self.set.is_some() && self.requests.is_resized,
                must_roll_first: self.frees_capacity(),
                ..Changes::default()
            },
            replacement: self.replacement(),
            founding: Founding {
                seed_exists: self.seed_exists,
                gate: self.gate(),
                ..Founding::default()
            },
            ..Observed::default()
        };
        let bootstrap = self.bootstrap();
        // The operator looks at the Job only before any restore under the same name.
        if self.inventory().running() == 0 {
            observed.founding.restore =
                self.outdated_restore(&observed).or(bootstrap.restore(&observed, self.now));
        }
        let wanted =
            DesiredMembers { is_refused: self.is_refused(&observed), ..self.wanted.clone() };
        self.add_releases(&wanted, &mut observed);
        Seen {
            observed,
            bootstrap,
            wanted,
            requests: self.requests.clone(),
            version: self.version,
            removable: self.removable(),
        }
    }

    pub(super) fn is_ready(&self, ordinal: Ordinal) -> bool {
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
}

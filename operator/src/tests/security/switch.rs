//! The defaults for TLS, the live switch, downgrades, and members that refuse the operator.

use k8s_openapi::jiff::Timestamp;
use quorate_proto::etcdserverpb::{StatusResponse, TlsStatus};
use serde_json::{Value, json};

use super::cluster;
use crate::api::v1alpha1::AuthStatus;
use crate::cluster::decide::next_step;
use crate::cluster::decide::step::{Plan, Step};
use crate::cluster::desired::{Cluster, Ports, Schemes};
use crate::cluster::observed::{Claim, Disk, Id, Member, Observed, Pod, Report, Set};
use crate::cluster::replies::{Refusal, Replies};
use crate::cluster::secure::ports::Gates;
use crate::cluster::secure::progress::Progress;
use crate::cluster::secure::settings::{Current, Switches};

const SECURE: Ports = Ports { client: Schemes::Tls, peer: Schemes::Tls, is_cert_optional: false };

/// Three healthy members that began with plaintext.
struct World {
    cluster: Cluster,
    observed: Observed,
    replies: Replies,
    /// Each template is the cluster that built it.
    pods: Vec<Cluster>,
    offered: Cluster,
    settled: Option<Cluster>,
}

fn spec(tag: &str, tls: &Value) -> Cluster {
    cluster(json!({"image": {"repository": "quorate", "tag": tag}, "tls": tls}))
}

impl World {
    fn new() -> Self {
        let cluster = spec("0.8.0", &json!({"mode": "Disabled"}));
        let mut observed =
            Observed { cluster_id: Some(Id(9)), has_quorum: true, ..Observed::default() };
        for at in 0..3 {
            let member = Id(at.into());
            observed.members.push(Member { id: member, ordinal: Some(at), is_learner: false });
            let claim = Claim {
                uid: String::new(),
                foreign: None,
                member: Some(member),
                tag: None,
                is_terminating: false,
            };
            observed.claims.insert(at, claim);
            let report = Report {
                cluster: Id(9),
                member,
                leader: Some(Id(0)),
                is_learner: false,
                term: 1,
                last_log: (0, 0),
                applied: 1,
                db_size: 0,
                is_full: false,
            };
            observed.reports.insert(at, report);
        }
        let (pods, offered) = (vec![cluster.clone(); 3], cluster.clone());
        let mut world =
            Self { cluster, observed, replies: Replies::default(), pods, offered, settled: None };
        (0..3).for_each(|at| world.restart(at));
        world
    }

    fn restart(&mut self, at: u32) {
        let tag = self.offered.spec.pods.image.tag.clone();
        let pod = Pod {
            uid: String::new(),
            template: self.offered.desired.template.clone(),
            created_at: Timestamp::UNIX_EPOCH,
            is_running: true,
            is_ready: true,
            is_terminating: false,
            disk: Disk::Fine,
            node_lost_since: None,
            node: None,
            tag,
            obstacle: None,
        };
        self.observed.pods.insert(at, pod);
        self.replies.statuses.insert(at, StatusResponse::default());
        self.pods[at as usize] = self.offered.clone();
    }

    /// Plans as a reconcile does, takes the step, and checks that all members can still reach each other.
    fn turn(&mut self) -> Plan {
        let settled_template = self.settled.as_ref().map(|it| it.desired.template.clone());
        let template = self.offered.desired.template.clone();
        self.observed.set = Some(Set { replicas: 3, template, settled_template, is_current: true });
        let templates = self.pods.iter().chain([&self.offered]).chain(&self.settled);
        let in_play: Vec<Ports> = templates.map(|template| template.ports).collect();
        let switches = Switches::from_spec(
            &self.cluster.spec,
            Current { in_play: &in_play, ..Current::default() },
        );
        let unusable = |is_tls| if is_tls { Schemes::Plain } else { Schemes::Tls };
        for ports in &in_play {
            assert_ne!(ports.client, unusable(switches.client.dials_tls()));
            (0..3).for_each(|id| {
                assert_ne!(ports.peer, unusable(self.replies.https.contains(&Id(id))))
            });
        }
        let Self { cluster, observed, replies, .. } = &*self;
        let progress = Progress {
            cluster,
            observed,
            replies,
            switches,
            auth: None,
            has_files: true,
            problem: None,
            unmoved: None,
        };
        let next =
            cluster.clone().with_ports(switches.next(progress.gates()), switches.peer.dials_tls());
        let planned = next_step(&Progress { cluster: &next, ..progress }, Timestamp::MAX).plan;
        match planned {
            Plan::Do(Step::OfferTemplate) => {
                self.settled.get_or_insert(std::mem::replace(&mut self.offered, next));
            }
            Plan::Do(Step::RestoreTemplate) => {
                self.offered = self.settled.take().expect("one was offered")
            }
            Plan::Do(Step::SettleTemplate) => (self.offered, self.settled) = (next, None),
            Plan::Do(Step::RestartPod { ordinal, .. }) => self.restart(ordinal),
            Plan::Do(Step::SetPeerScheme { id, .. }) => {
                self.replies.https.remove(&id);
                self.replies.https.extend(next.has_https_peers.then_some(id));
            }
            _ => {}
        }
        planned
    }

    /// Takes all steps. Returns the number of restarts, and the reason to wait.
    fn finish(&mut self) -> (usize, &'static str) {
        let mut restarts = 0;
        for _ in 0..60 {
            match self.turn() {
                Plan::Do(Step::RestartPod { .. }) => restarts += 1,
                Plan::Do(_) => {}
                Plan::Wait(wait) => return (restarts, wait.reason()),
                Plan::Settled => return (restarts, ""),
            }
        }
        panic!("the steps do not end: {:?}", self.turn());
    }
}

#[test]
fn reversed_switches_keep_members_connected() {
    let targets = [
        (json!({"mode": "Operator"}), SECURE),
        (
            json!({"mode": "Operator", "allowPlaintext": true}),
            Ports { client: Schemes::Both, ..SECURE },
        ),
        (
            json!({"mode": "Disabled", "peers": "Required"}),
            Ports { client: Schemes::Plain, ..SECURE },
        ),
        (json!({"mode": "Disabled", "peers": "Disabled"}), Ports::default()),
    ];
    for seed in quorate_seeds::seeds(200) {
        let (mut world, mut rng) = (World::new(), fastrand::Rng::with_seed(seed));
        let mut expected = Ports::default();
        for _ in 0..6 {
            let (tls, ports) = &targets[rng.usize(..4)];
            (world.cluster, expected) = (spec("0.9.0", tls), *ports);
            for _ in 0..rng.u8(..16) {
                world.turn();
                if rng.u8(..5) == 0 {
                    world.restart(rng.u32(..3));
                }
            }
        }
        assert_eq!(world.finish().1, "", "seed {seed}");
        assert!(world.pods.iter().all(|pod| pod.ports == expected), "seed {seed}");
    }
}

#[test]
fn switch_to_tls_restarts_each_member_twice() {
    let mut world = World::new();
    assert_eq!(world.finish(), (0, ""));
    world.cluster = spec("0.9.0", &json!({"mode": "Operator"}));
    assert_eq!(world.finish(), (6, ""));
}

#[test]
fn old_release_gets_its_first_tls_only_after_its_upgrade() {
    let mut world = World::new();
    world.cluster = spec("0.8.0", &json!({"mode": "Operator"}));
    world.observed.risks.old_tag = Some("0.1.0".to_owned());
    world.observed.changes.needs_full_stop = true;
    assert_eq!(world.finish(), (0, "OldRelease"));

    // The pods have the new image, but the PVCs do not note that yet.
    world.observed.risks.old_tag = None;
    assert_eq!(world.finish(), (0, "SwitchingTls"));
    world.observed.changes.needs_full_stop = false;
    assert_eq!(world.finish(), (6, ""));
}

#[test]
fn old_release_with_tls_between_members_gets_it_for_clients_too() {
    let mut world = World::new();
    world.cluster = spec("0.8.0", &json!({"mode": "Disabled", "peers": "Required"}));
    world.finish();
    world.cluster = spec("0.8.0", &json!({"mode": "Operator"}));
    world.observed.risks.old_tag = Some("0.7.0".to_owned());
    assert_eq!(world.finish(), (6, ""));
}

#[test]
fn failing_peer_tls_stops_a_reversible_switch() {
    let mut world = World::new();
    world.cluster = spec("0.9.0", &json!({"mode": "Disabled", "peers": "Required"}));
    assert!((0..30).any(|_| matches!(world.turn(), Plan::Do(Step::SetPeerScheme { .. }))));
    world.replies.statuses.get_mut(&0).unwrap().peer_tls =
        Some(TlsStatus { stale_connections: 1, ..TlsStatus::default() });
    assert_eq!((world.finish(), world.replies.https.len()), ((0, "SwitchingTls"), 1));
    world.cluster = spec("0.9.0", &json!({"mode": "Disabled", "peers": "Disabled"}));
    world.turn();
    assert!(world.replies.https.is_empty());
}

#[test]
fn member_that_refuses_is_never_removed() {
    let refusals =
        [None, Some(Refusal::Handshake(String::new())), Some(Refusal::Denied(String::new()))];
    for refusal in refusals {
        for evidence in
            [(Disk::Lost, None), (Disk::Damaged, None), (Disk::Fine, Some(Timestamp::UNIX_EPOCH))]
        {
            let mut world = World::new();
            world.observed.reports.remove(&1);
            let pod = world.observed.pods.get_mut(&1).unwrap();
            (pod.disk, pod.node_lost_since) = evidence;
            world.replies.refusals.extend(refusal.clone().map(|refusal| (1, refusal)));
            world.replies.excuse(&mut world.observed);
            assert_eq!(
                matches!(world.turn(), Plan::Do(_)),
                refusal.is_none(),
                "{refusal:?} {evidence:?}"
            );
        }
    }
}

#[test]
fn denied_operator_takes_no_step() {
    let mut world = World::new();
    (world.observed.has_quorum, world.observed.cluster_id) = (false, None);
    world.cluster = spec("0.9.0", &json!({"mode": "Disabled"}));
    world.replies.refusals.insert(0, Refusal::Denied(String::new()));
    assert_eq!(world.finish(), (0, "AccessDenied"));
}

#[test]
fn smallest_spec_demands_certificates_on_both_ports() {
    let switches = Switches::from_spec(&cluster(json!({})).spec, Current::default());
    assert_eq!(switches.next(Gates { may_start: true, have_dialers_moved: true }), SECURE);
}

#[test]
fn only_new_clusters_default_to_peer_tls() {
    for (is_secret_name_taken, in_play, expected) in [
        (false, &[][..], Schemes::Tls),
        (true, &[], Schemes::Plain),
        (false, &[Ports::default()], Schemes::Plain),
        (false, &[SECURE], Schemes::Tls),
    ] {
        let current = Current { in_play, is_secret_name_taken, ..Current::default() };
        let found = Switches::from_spec(&spec("0.9.0", &json!({"mode": "Disabled"})).spec, current);
        assert_eq!(
            (found.peer.target, found.client.target),
            (expected, Schemes::Plain),
            "{current:?}"
        );
    }
}

#[test]
fn ports_open_only_after_auth_has_switched() {
    let optional = cluster(
        json!({"tls": {"mode": "Operator", "clientAuth": "Optional"}, "auth": {"enabled": true}}),
    );
    for enabled in [None, Some(false), Some(true)] {
        let auth = enabled.map(|enabled| AuthStatus { enabled, ..AuthStatus::default() });
        let current = Current {
            in_play: &[SECURE],
            has_data: true,
            auth: auth.as_ref(),
            ..Current::default()
        };
        assert_eq!(
            Switches::from_spec(&optional.spec, current).is_cert_optional,
            enabled == Some(true)
        );
        let target =
            Switches::from_spec(&cluster(json!({"tls": {"mode": "Disabled"}})).spec, current)
                .client
                .target;
        assert_eq!(target == Schemes::Plain, enabled == Some(false));
    }
}

#[test]
fn auth_stays_until_pods_require_certificates() {
    let spec = cluster(json!({"tls": {"mode": "Operator"}})).spec;
    for is_cert_optional in [true, false] {
        let in_play = &[SECURE, Ports { is_cert_optional, ..SECURE }];
        let switches = Switches::from_spec(&spec, Current { in_play, ..Current::default() });
        assert_eq!(switches.may_switch_auth(false), !is_cert_optional);
    }
}

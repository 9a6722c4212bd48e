//! Renewal and rotation, with real certificates, late reloads and an operator that stops between two Secrets.

use quorate_proto::etcdserverpb::TlsStatus;
use quorate_transport::issue::{self, Leaf, Pair, Usage, Validity};
use quorate_transport::verify;
use serde_json::json;

use crate::cluster::secure::certificates::{
    Data, Files, Port, Renewal, Source, first, pair, supplied, text,
};
use crate::cluster::secure::names::Names;
use crate::cluster::secure::trust::parse;

const DAY_S: i64 = 86_400;
const USER: &str = "k8s:shop:1";

struct World {
    renewal: Renewal,
    stored: Files,
    /// The files that each member has loaded.
    members: [Data; 2],
    application: Data,
}

fn port(source: Source) -> Option<Port> {
    Some(Port { source, is_in_use: true })
}

impl World {
    fn new() -> Self {
        let tls = json!({"extraNames": ["KV.Example.com.", "2001:DB8:0::1"]});
        let renewal = Renewal {
            names: Names::new(&super::cluster(json!({"tls": tls}))),
            peer: port(Source::Operator),
            client: port(Source::Operator),
            extra_cas: Some(String::new()),
            rotate: Vec::new(),
            overlap_s: 4 * DAY_S,
            now: 1_800_000_000,
        };
        let stored = Files { users: [(USER.to_owned(), Data::new())].into(), ..Files::default() };
        let mut world =
            Self { renewal, stored, members: Default::default(), application: Data::new() };
        world.pass(0);
        world
    }

    /// Reconciles, and stops after some Secrets.
    fn reconcile(&mut self, writes: usize) {
        let are_loaded = self.members.iter().all(|files| {
            let status = |leaf, bundle| TlsStatus {
                fingerprint: first(files, leaf).map(|leaf| leaf.fingerprint).unwrap_or_default(),
                trusted: parse(text(files, bundle)).into_iter().map(|ca| ca.fingerprint).collect(),
                ..TlsStatus::default()
            };
            let (client, peer) =
                (status("server.crt", "client-ca.crt"), status("peer.crt", "peer-ca.crt"));
            self.stored.are_loaded(Some(&client), Some(&peer))
        });
        let next = self.renewal.next(&self.stored, are_loaded).expect("the names are valid");
        let Files { ca, members, root, client, users } = &mut self.stored;
        let old = [ca, members, root, client].into_iter().chain(users.values_mut());
        let new = [next.ca, next.members, next.root, next.client]
            .into_iter()
            .chain(next.users.into_values());
        old.zip(new).take(writes).for_each(|(old, new)| *old = new);
    }

    /// Reconciles once after some days. Then all pods load their files.
    fn pass(&mut self, days: i64) {
        self.renewal.now += days * DAY_S;
        self.reconcile(usize::MAX);
        self.members.fill(self.stored.members.clone());
        self.application = self.stored.users[USER].clone();
        self.check("after a reload");
    }

    /// Checks every handshake between members, the operator and the application.
    fn check(&self, context: &str) {
        let accepts = |(holder, stem), (verifier, bundle), usage| {
            let result =
                verify(&pair(holder, stem), text(verifier, bundle), usage, self.renewal.now);
            assert!(result.is_ok(), "{context}: {bundle}: {result:?}");
        };
        for (member, other) in self.members.iter().zip(self.members.iter().rev()) {
            accepts((member, "peer"), (other, "peer-ca.crt"), Usage::Both);
            for client in [&self.application, &self.stored.root] {
                accepts((member, "server"), (client, "ca.crt"), Usage::Server);
                accepts((client, "tls"), (member, "client-ca.crt"), Usage::Client);
            }
        }
    }

    fn admits(&self, caller: &Pair, bundle: &str) -> bool {
        verify(caller, text(&self.stored.members, bundle), Usage::Client, self.renewal.now).is_ok()
    }

    /// Returns a user's Secret from a new CA.
    fn secret(&self, usage: Usage) -> Data {
        let validity =
            Validity { not_before: self.renewal.now, not_after: self.renewal.now + 400 * DAY_S };
        let ca = issue::ca("company", validity).expect("the dates are valid");
        let leaf = Leaf {
            common_name: "root".to_owned(),
            names: self.renewal.names.of_server(),
            usage,
            validity,
        };
        let leaf = issue::leaf(&ca, &leaf).expect("the names are valid");
        let keys = [("ca.crt", ca.cert_pem), ("tls.crt", leaf.cert_pem), ("tls.key", leaf.key_pem)];
        keys.map(|(key, pem)| (key.to_owned(), pem.replace('\n', "\r\n"))).into()
    }

    fn supplied(&self) -> Source {
        supplied(&self.secret(Usage::Both), Usage::Both, &[], self.renewal.now)
            .expect("it is valid")
    }

    fn rotate(&mut self) {
        let cas = ["peer.crt", "client.crt"].map(|key| first(&self.stored.ca, key));
        self.renewal.rotate = cas.into_iter().flatten().map(|ca| ca.fingerprint).collect();
    }
}

#[test]
fn rotations_never_break_a_handshake() {
    for seed in quorate_seeds::seeds(quorate_seeds::batch(8).into()) {
        let (mut world, mut rng) = (World::new(), fastrand::Rng::with_seed(seed));
        let old = (pair(&world.application, "tls"), pair(&world.stored.members, "peer"));
        world.rotate();
        for day in 0..50 {
            world.renewal.now += DAY_S;
            match rng.u8(..80) {
                0 => world.rotate(),
                1 => world.stored.ca.clear(),
                2 => world.renewal.peer = port(world.supplied()),
                3 => world.renewal.client = port(world.supplied()),
                4 => world.renewal.peer = port(Source::Unusable),
                5 => world.renewal.client = port(Source::Unusable),
                _ => {}
            }
            world.reconcile(rng.usize(1..9));
            world.members[rng.usize(..2)] = world.stored.members.clone();
            if day % 4 == 0 {
                world.application = world.stored.users[USER].clone();
            }
            world.check(&format!("seed {seed}, day {day}"));
        }
        (world.renewal.peer, world.renewal.client) =
            (port(Source::Operator), port(Source::Operator));
        (0..7).for_each(|_| world.pass(4));
        assert_eq!(world.renewal.rotation(&world.stored), None, "seed {seed}");
        assert!(!world.admits(&old.0, "client-ca.crt") && !world.admits(&old.1, "peer-ca.crt"));
    }
}

#[test]
fn leaves_and_cas_change_at_half_life() {
    let mut world = World::new();
    let before = world.stored.clone();
    world.pass(182);
    assert!(world.stored == before);
    world.pass(1);
    assert!(world.stored.members != before.members && world.stored.users != before.users);
    world.pass(5 * 365 - 184);
    assert!(world.stored.ca == before.ca);
    (0..7).for_each(|_| world.pass(4));
    assert!(!world.application["ca.crt"].contains(&before.ca["client.crt"]));
    assert!(!world.stored.members["peer-ca.crt"].contains(&before.ca["peer.crt"]));
}

#[test]
fn one_reconcile_replaces_everything_expired() {
    for years in [2, 7, 11] {
        let mut world = World::new();
        world.members = Default::default();
        world.pass(years * 365);
    }
}

#[test]
fn silent_member_stops_rotation_but_not_renewal() {
    let mut world = World::new();
    let old = world.stored.ca["peer.crt"].clone();
    world.rotate();
    for _ in 0..15 {
        world.members[0].clear();
        world.pass(30);
    }
    assert!(world.stored.members["peer-ca.crt"].contains(&old));
}

#[test]
fn clock_that_jumps_back_changes_nothing() {
    let mut world = World::new();
    world.renewal.now = 0;
    assert!(world.renewal.next(&world.stored, true).unwrap() == world.stored);
}

#[test]
fn each_ca_opens_only_its_port() {
    let mut world = World::new();
    world.renewal.client = port(world.supplied());
    (0..7).for_each(|_| world.pass(4));
    assert!(!world.admits(&pair(&world.stored.root, "tls"), "peer-ca.crt"));
    assert!(!world.admits(&pair(&world.stored.members, "peer"), "client-ca.crt"));
    let foreign_root = pair(&world.stored.members, "server");
    assert!(!world.admits(&foreign_root, "client-ca.crt"));
    for (cas, admits) in [
        (Some(world.application["ca.crt"].clone()), true),
        (None, true),
        (Some(String::new()), false),
    ] {
        world.renewal.extra_cas = cas;
        world.pass(0);
        assert_eq!(world.admits(&foreign_root, "client-ca.crt"), admits);
    }
}

#[test]
fn unusable_secrets_are_refused_with_their_cause() {
    let world = World::new();
    let (good, other) = (world.secret(Usage::Both), world.secret(Usage::Server));
    let with = |key: &str, value: &str| {
        good.clone().into_iter().chain([(key.into(), value.into())]).collect()
    };
    for (data, host, days, cause) in [
        (with("tls.key", &other["tls.key"]), "demo", 0, "does not match"),
        (with("ca.crt", &world.application["ca.crt"]), "demo", 0, "not signed by"),
        (with("ca.crt", ""), "demo", 0, "ca.crt"),
        (with("tls.crt", ""), "demo", 0, "lacks the key tls.crt"),
        (other.clone(), "demo", 0, "clientAuth"),
        (good.clone(), "other.shop.svc", 0, "not valid for other.shop.svc"),
        (good.clone(), "demo", 401, "expired"),
    ] {
        let error =
            supplied(&data, Usage::Both, &[host.to_owned()], world.renewal.now + days * DAY_S)
                .unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

/// The Secret may be restored into another namespace, where a full name would still reach the original.
#[test]
fn endpoint_of_applications_has_no_namespace() {
    let world = World::new();
    assert_eq!(text(&world.application, "endpoint"), "https://demo:2379");

    let validity = Validity::days(1);
    let (common_name, names) = ("demo".to_owned(), vec![world.renewal.names.service()]);
    let own = issue::self_signed(&Leaf { common_name, names, usage: Usage::Server, validity });
    let own = parse(&own.expect("the names are valid").cert_pem);
    let endpoint = world.renewal.names.endpoint_in_namespace(own.first());
    assert_eq!(endpoint, "https://demo.shop.svc:2379");
}

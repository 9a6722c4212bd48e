//! Calls that their clients give up while a follower is cut off. They must not act once the cut has ended.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use prost::Message as _;
use quorate_harness::load::connect;
use quorate_harness::login::{Login, verdict};
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::{START_DEADLINE, Server};
use quorate_harness::wait::until;
use quorate_proto::authpb::{Permission, permission};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::mvccpb::KeyValue;
use quorate_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use tonic::{Code, Request};

use crate::{Outcome, on_both, quorate, runtime};

pub(crate) const PENDING: &str = "etcd_server_proposals_pending";
const LEASE: i64 = 1;
pub(crate) const LOCK_KEY: &str = "lock/1";

/// A cluster with a client of its leader, and a follower for the calls that are given up.
pub(crate) struct Scene {
    pub(crate) cluster: Cluster,
    pub(crate) leader: usize,
    pub(crate) follower: usize,
    pub(crate) client: Login,
}

impl Scene {
    pub(crate) fn start(program: &quorate_harness::process::Program) -> anyhow::Result<Self> {
        let cluster = Cluster::start(program, 3)?;
        let leader = cluster.leader()?;
        let follower = cluster.others(leader)[0];
        let client = Login::anonymous(&cluster[leader].url())?;
        client.send("Lease/LeaseGrant", pb::LeaseGrantRequest { id: LEASE, ttl: 600 })?;
        Ok(Self { cluster, leader, follower, client })
    }

    pub(crate) fn follower(&self) -> &Server {
        &self.cluster[self.follower]
    }

    pub(crate) fn cut_off(&self) -> Outcome {
        self.cluster.links().isolate(self.follower);
        until("the follower has no leader", || {
            Ok(self.follower().metric("etcd_server_has_leader")? == 0.0)
        })
    }

    /// Sends a call with a short deadline to the follower, and waits until it has failed.
    fn give_up(&self, method: &str, message: impl prost::Message + 'static) -> Outcome {
        let failed = runtime()?.block_on(async {
            let mut grpc = tonic::client::Grpc::new(connect(&self.follower().url()).await?);
            let mut request = Request::new(message);
            request.set_timeout(Duration::from_millis(400));
            grpc.ready().await?;
            let reply = grpc
                .unary::<_, (), _>(request, method.parse()?, quorate_proto::Codec::default())
                .await;
            reply.err().context("the call has succeeded")
        })?;
        ensure!([Code::DeadlineExceeded, Code::Cancelled].contains(&failed.code()), "{failed}");
        Ok(())
    }

    /// Ends the cut. A member sends its commands in order, so a new put follows all that the follower still held.
    pub(crate) fn heal(&self) -> Outcome {
        self.cluster.links().heal();
        let client = Login::anonymous(&self.follower().url())?;
        until("the follower writes", || Ok(client.put("last", "").is_ok()))
    }

    pub(crate) fn get(&self, key: &'static str) -> anyhow::Result<Option<KeyValue>> {
        let reply: pb::RangeResponse = self
            .client
            .call("KV/Range", pb::RangeRequest { key: key.into(), ..Default::default() })?;
        Ok(reply.kvs.into_iter().next().map(KeyValue::decode).transpose()?)
    }
}

pub(crate) fn lock() -> LockRequest {
    LockRequest { name: "lock".into(), lease: LEASE }
}

pub(crate) fn unlock() -> UnlockRequest {
    UnlockRequest { key: LOCK_KEY.into() }
}

fn put(value: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: "k".into(), value: value.into(), ..Default::default() }
}

/// Sends a put of the gateway, and waits until the member holds it as its `number`th proposal.
fn post_put(server: &Server, json: &str, number: f64) -> anyhow::Result<TcpStream> {
    let mut stream = TcpStream::connect(server.address())?;
    stream.set_read_timeout(Some(START_DEADLINE))?;
    write!(
        stream,
        "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{json}",
        json.len()
    )?;
    until("the member holds the put", || Ok(server.metric(PENDING)? == number))?;
    Ok(stream)
}

#[test]
fn abandoned_writes_do_not_follow_newer_ones() -> Outcome {
    for program in [Some(quorate()), crate::etcd()].into_iter().flatten() {
        let scene = Scene::start(&program)?;
        scene.client.send("v3lockpb.Lock/Lock", lock())?;
        scene.cut_off()?;
        scene.give_up("/v3lockpb.Lock/Unlock", unlock())?;
        scene.give_up("/etcdserverpb.KV/Put", put("old"))?;
        scene.give_up("/etcdserverpb.Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: LEASE })?;
        for _ in 0..2 {
            scene.give_up(
                "/v3lockpb.Lock/Lock",
                LockRequest { name: "other".into(), lease: LEASE },
            )?;
        }
        scene.client.send("v3lockpb.Lock/Unlock", unlock())?;
        scene.client.send("v3lockpb.Lock/Lock", lock())?;
        scene.client.send("KV/Put", put("new"))?;
        scene.heal()?;

        ensure!(scene.get(LOCK_KEY)?.is_some(), "{}: the client has lost its lock", program.name());
        ensure!(scene.get("k")?.context("the key")?.value == "new", "{}", program.name());
        ensure!(scene.get("other/1")?.is_none(), "{}", program.name());
    }
    Ok(())
}

#[test]
fn gateway_drops_write_of_closed_connection_but_serves_half_closed_one() -> Outcome {
    // A put times out after 7 s. Only such a put may be logged as slow, also on a busy machine.
    let scene = Scene::start(&quorate().with(&["--warning-unary-request-duration=6s"]))?;
    scene.cut_off()?;
    // The keys are `gone` and `stays`.
    drop(post_put(scene.follower(), r#"{"key":"Z29uZQ=="}"#, 1.0)?);
    until("the member drops the put", || Ok(scene.follower().metric(PENDING)? == 0.0))?;
    ensure!(scene.follower().metric("etcd_server_proposals_failed_total")? == 1.0);
    ensure!(!scene.follower().log().contains("slow request"), "the put has only timed out");
    let mut waiting = post_put(scene.follower(), r#"{"key":"c3RheXM="}"#, 1.0)?;
    waiting.shutdown(Shutdown::Write)?;
    let mut response = vec![0; 3];
    waiting.read_exact(&mut response)?;

    scene.heal()?;
    waiting.read_to_end(&mut response)?;
    let response = String::from_utf8(response)?;
    ensure!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
    ensure!(scene.get("gone")?.is_none() && scene.get("stays")?.is_some());
    Ok(())
}

/// The follower still knows its leader, so it forwards the put to a connection that does not exist.
#[test]
fn write_that_waits_for_connection_is_dropped() -> Outcome {
    let scene = Scene::start(&quorate().patient())?;
    let is_connected = || {
        let (_, metrics) = scene.follower().get("/metrics")?;
        let peers = metrics.lines().filter(|line| line.starts_with("etcd_network_active_peers"));
        anyhow::Ok(peers.filter(|line| line.ends_with(" 1")).count() == 2)
    };
    // The next attempt to connect hangs, while the put waits in the queue of the peer.
    scene.cluster.links().cut(scene.follower, scene.leader);
    until("the link has failed", || Ok(!is_connected()?))?;
    scene.give_up("/etcdserverpb.KV/Put", put("first"))?;
    scene.give_up("/etcdserverpb.KV/Put", put("second"))?;
    scene.heal()?;
    ensure!(scene.get("k")?.is_none());
    Ok(())
}

#[test]
fn two_abandoned_locks_on_the_wire_leave_no_key() -> Outcome {
    let scene = Scene::start(&quorate().patient())?;
    // The puts reach the leader, but the follower does not learn their results.
    scene.cluster.links().cut(scene.leader, scene.follower);
    for _ in 0..2 {
        scene.give_up("/v3lockpb.Lock/Lock", lock())?;
    }
    until("both puts are applied", || {
        Ok(scene.get(LOCK_KEY)?.is_some_and(|key| key.version == 2))
    })?;
    scene.heal()?;
    until("the key is gone", || Ok(scene.get(LOCK_KEY)?.is_none()))
}

#[test]
fn lock_is_cleaned_up_after_a_cut_that_outlasts_its_request() -> Outcome {
    let scene = Scene::start(&quorate())?;
    scene.cluster.links().cut(scene.leader, scene.follower);
    scene.give_up("/v3lockpb.Lock/Lock", lock())?;
    until("the put is applied", || Ok(scene.get(LOCK_KEY)?.is_some()))?;
    until("the request has timed out", || Ok(scene.follower().metric(PENDING)? == 0.0))?;
    scene.heal()?;
    until("the key is gone", || Ok(scene.get(LOCK_KEY)?.is_none()))
}

#[test]
fn unlock_needs_only_the_permission_to_write() -> Outcome {
    on_both(&[], |server| {
        let root = Login::secure(&server.url())?;
        let lock = LockRequest { name: "shop/lock".into(), lease: 0 };
        let LockResponse { key, .. } = root.call("v3lockpb.Lock/Lock", lock)?;
        let unlock_as = |perm_type: permission::Type, key| {
            let perm = Permission {
                perm_type: perm_type.into(),
                key: "shop/".into(),
                range_end: "shop0".into(),
            };
            let grant =
                pb::AuthRoleGrantPermissionRequest { name: "shop".into(), perm: Some(perm) };
            root.send("Auth/RoleGrantPermission", grant)?;
            let shop = Login::of("shop", &server.url())?;
            anyhow::Ok(verdict(shop.send("v3lockpb.Lock/Unlock", UnlockRequest { key })))
        };
        ensure!(unlock_as(permission::Type::Read, key.clone())? == "permission denied");
        ensure!(unlock_as(permission::Type::Read, "shop/none".into())? == "permission denied");
        ensure!(unlock_as(permission::Type::Write, key.clone())? == "ok");
        let left: pb::RangeResponse =
            root.call("KV/Range", pb::RangeRequest { key, ..Default::default() })?;
        ensure!(left.count == 0);
        Ok(())
    })
}

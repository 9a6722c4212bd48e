//! A member that is cut off from its peers. The target `etcd` tests its refusals with etcd's real client.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use quorate_harness::load::connect;
use quorate_harness::login::Login;
use quorate_harness::process::START_DEADLINE;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::wait::until;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::grpc_health::health_check_response::ServingStatus;
use quorate_proto::grpc_health::health_client::HealthClient;
use quorate_proto::grpc_health::{HealthCheckRequest, HealthCheckResponse};
use quorate_proto::v3lockpb::LockRequest;
use quorate_proto::v3lockpb::lock_client::LockClient;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};

use super::slow_disk::{Balancer, put, watch};
use crate::{Outcome, quorate, runtime};

const REFUSAL: &str = "there is no connection available";
const CUT_OFF: &str = "this member is cut off";
/// Far longer than the pause before a refusal.
const HELD: Duration = Duration::from_secs(1);

fn from_go<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("client-api-version", MetadataValue::from_static("3.7"));
    request
}

fn put_of(key: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), ..Default::default() }
}

fn is_refusal<T>(result: &Result<T, Status>) -> bool {
    result.as_ref().is_err_and(|it| (it.code(), it.message()) == (Code::Unavailable, REFUSAL))
}

fn isolate(cluster: &mut Cluster, member: usize) -> Outcome {
    cluster.links().isolate(member);
    cluster.wait_log(member, CUT_OFF)
}

fn version(cluster: &Cluster, member: usize, key: &'static str) -> anyhow::Result<i64> {
    use prost::Message as _;
    let range = pb::RangeRequest { key: key.into(), ..Default::default() };
    let reply: pb::RangeResponse =
        Login::anonymous(&cluster[member].url())?.call("KV/Range", range)?;
    let row = reply.kvs.first().cloned().unwrap_or_default();
    Ok(quorate_proto::mvccpb::KeyValue::decode(row)?.version)
}

#[test]
fn only_repeatable_calls_without_effect_are_refused() -> Outcome {
    let mut cluster = Cluster::start(&quorate(), 3)?;
    let member = cluster.leader()?;
    let runtime = runtime()?;
    let channel = runtime.block_on(connect(&cluster[member].url()))?;
    let (mut kv, mut leases) = (KvClient::new(channel.clone()), LeaseClient::new(channel.clone()));
    runtime.block_on(leases.lease_grant(pb::LeaseGrantRequest { id: 1, ttl: 600 }))?;
    isolate(&mut cluster, member)?;

    runtime.block_on(async {
        let range =
            |serializable| pb::RangeRequest { key: "k".into(), serializable, ..Default::default() };
        ensure!(is_refusal(&kv.put(from_go(put_of("refused"))).await));
        ensure!(is_refusal(&kv.range(from_go(range(false))).await));
        ensure!(is_refusal(&leases.lease_revoke(from_go(pb::LeaseRevokeRequest { id: 1 })).await));
        let mut renewals = leases.lease_keep_alive(from_go(tokio_stream::pending())).await?;
        ensure!(is_refusal(&renewals.get_mut().message().await));
        kv.range(from_go(range(true))).await?;
        kv.txn(from_go(pb::TxnRequest::default())).await?;

        // Another client would take the refusal for a failure, and a lock writes in several steps.
        let mut locks = LockClient::new(channel.clone());
        let lock = locks.lock(from_go(LockRequest { name: "lock".into(), lease: 1 }));
        let mut held = std::pin::pin!(async { tokio::try_join!(kv.put(put_of("held")), lock) });
        ensure!(tokio::time::timeout(HELD, &mut held).await.is_err(), "a call has ended");
        cluster.links().heal();
        // A busy machine may connect the members only after the calls have timed out.
        ensure!(!is_refusal(&held.await));
        Ok(())
    })?;
    cluster.wait_healthy(member)?;
    ensure!(version(&cluster, member, "refused")? == 0);
    Ok(())
}

#[test]
fn flag_switches_the_refusals_off() -> Outcome {
    let mut cluster = Cluster::start(&quorate().with(&["--quorate-when-cut-off=wait"]), 3)?;
    isolate(&mut cluster, 0)?;
    runtime()?.block_on(async {
        let mut kv = KvClient::new(connect(&cluster[0].url()).await?);
        ensure!(tokio::time::timeout(HELD, kv.put(from_go(put_of("k")))).await.is_err());
        Ok(())
    })
}

#[test]
fn clients_of_a_balancer_leave_on_request() -> Outcome {
    let mut cluster = Cluster::start(&quorate().with(&["--quorate-when-cut-off=disconnect"]), 3)?;
    let healthy = cluster.leader()?;
    let member = cluster.others(healthy)[0];
    let balancer = Balancer::to(&cluster[member])?;
    let balanced = Login::anonymous(&balancer.url)?;
    let direct = Login::anonymous(&cluster[member].url())?;
    let mut balanced_watch = watch(&balanced, "later")?;
    let mut direct_watch = watch(&direct, "later")?;
    // After this compaction the idle watcher cannot resume. It has to learn that, instead of waiting for ever.
    let member_id = put(&balanced)?;
    put(&balanced)?;
    balanced.send("KV/Compact", pb::CompactionRequest { revision: 3, physical: true })?;
    *balancer.target.lock() = cluster[healthy].address();
    isolate(&mut cluster, member)?;

    let (code, text) = cluster[member].get("/readyz")?;
    ensure!(code == 503 && text.contains(CUT_OFF), "{text}");
    let ended = balanced.next(&mut balanced_watch).err().context("the watch got an event")?;
    let ended = ended.downcast::<Status>()?;
    ensure!(ended.code() == Code::Unavailable && ended.message().contains("no quorum"), "{ended}");
    until("the client moves", || Ok(put(&balanced)? != member_id))?;

    // The client that knows only this member keeps its watch.
    balanced.put("later", "v")?;
    cluster.links().heal();
    ensure!(direct.next(&mut direct_watch)?.events.len() == 1);
    Ok(())
}

/// The balancer stands for `etcd gateway`, which listens on the client's host with the port of the members.
#[test]
fn clients_of_a_gateway_on_localhost_leave_too() -> Outcome {
    let mut cluster = Cluster::start(&quorate().with(&["--quorate-when-cut-off=disconnect"]), 3)?;
    let member = cluster.others(cluster.leader()?)[0];
    let gateway = Balancer::to(&cluster[member])?;
    let same_port = gateway.url.replace("127.0.0.1", "127.0.0.2");
    let listen = format!("--listen-client-urls={},{same_port}", cluster[member].url());
    cluster.terminate(member)?;
    cluster.respawn_with(member, &[&listen])?;
    cluster.wait_healthy(member)?;
    *gateway.target.lock() = same_port.trim_start_matches("http://").parse()?;

    let by_name = |url: &str| Login::anonymous(&url.replace("127.0.0.1", "localhost"));
    let (proxied, direct) = (by_name(&gateway.url)?, by_name(&cluster[member].url())?);
    let mut proxied_watch = watch(&proxied, "later")?;
    let mut direct_watch = watch(&direct, "later")?;
    let member_id = put(&proxied)?;
    *gateway.target.lock() = cluster[cluster.others(member)[0]].address();
    isolate(&mut cluster, member)?;

    let ended = proxied.next(&mut proxied_watch).err().context("the watch got an event")?;
    ensure!(ended.downcast::<Status>()?.code() == Code::Unavailable);
    until("the client moves", || Ok(put(&proxied)? != member_id))?;
    proxied.put("later", "v")?;
    cluster.links().heal();
    ensure!(direct.next(&mut direct_watch)?.events.len() == 1);
    Ok(())
}

#[test]
fn only_a_cut_ends_the_quorum_service() -> Outcome {
    let cluster = Cluster::start(&quorate().with(&["--election-timeout=2000"]), 3)?;
    let leader = cluster.leader()?;
    let follower = cluster.others(leader)[0];
    let no_space =
        pb::AlarmRequest { action: 1, alarm: pb::AlarmType::Nospace.into(), member_id: 0 };
    Login::anonymous(&cluster[leader].url())?.send("Maintenance/Alarm", no_space)?;
    let request = |name: &str| HealthCheckRequest { service: name.into() };
    let next = async |statuses: &mut tonic::Streaming<HealthCheckResponse>| {
        let reply = tokio::time::timeout(START_DEADLINE, statuses.message()).await??;
        anyhow::Ok(reply.context("the stream has ended")?.status())
    };
    runtime()?.block_on(async {
        let mut isolated = HealthClient::new(connect(&cluster[leader].url()).await?);
        let mut electing = HealthClient::new(connect(&cluster[follower].url()).await?);
        let mut changing = isolated.watch(request("quorum")).await?.into_inner();
        let mut steady = electing.watch(request("quorum")).await?.into_inner();
        ensure!(next(&mut changing).await? == ServingStatus::Serving);
        ensure!(next(&mut steady).await? == ServingStatus::Serving);

        cluster.links().isolate(leader);
        ensure!(next(&mut changing).await? == ServingStatus::NotServing);
        ensure!(
            isolated.check(request("quorum")).await?.get_ref().status()
                == ServingStatus::NotServing
        );
        ensure!(isolated.check(request("")).await?.get_ref().status() == ServingStatus::Serving);

        cluster.links().heal();
        ensure!(next(&mut changing).await? == ServingStatus::Serving);
        ensure!(
            tokio::time::timeout(Duration::ZERO, steady.message()).await.is_err(),
            "the election has counted"
        );
        Ok(())
    })
}

#[test]
fn waiter_that_requires_a_leader_moves_on() -> Outcome {
    let cluster = Cluster::start(&quorate(), 3)?;
    let leader = cluster.leader()?;
    let member = cluster.others(leader)[0];
    let healthy = Login::anonymous(&cluster[leader].url())?;
    healthy.put("lock/holder", "")?;
    healthy.send("Lease/LeaseGrant", pb::LeaseGrantRequest { id: 1, ttl: 600 })?;
    let mut lock = Request::new(LockRequest { name: "lock".into(), lease: 1 });
    lock.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    lock.set_timeout(START_DEADLINE);
    let url = cluster[member].url();
    let waiter = std::thread::spawn(move || {
        runtime()?
            .block_on(async { anyhow::Ok(LockClient::new(connect(&url).await?).lock(lock).await) })
    });
    // The watch on the holder's key is the last step before the wait.
    until("the call waits", || {
        Ok(cluster[member].metric("etcd_debugging_mvcc_watcher_total")? == 1.0)
    })?;

    cluster.links().isolate(member);
    let ended = waiter.join().expect("the waiter does not panic")?.err().context("two holders")?;
    ensure!(
        (ended.code(), ended.message()) == (Code::Unavailable, "etcdserver: no leader"),
        "{ended}"
    );
    ensure!(version(&cluster, leader, "lock/1")? == 1, "a repeated call would lose its place");
    Ok(())
}

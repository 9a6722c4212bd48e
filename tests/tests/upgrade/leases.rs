//! Followers forward renewals in batches, which leaders up to release 0.8 do not know.

use anyhow::{Context as _, ensure};
use quorate_harness::load::connect;
use quorate_harness::login::Login;
use quorate_harness::process::cluster::Cluster;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest};

use super::{MEMBERS, Outcome, quorate, released, replace};

const LEASES: i64 = 30;

/// Returns the TTL of a lease, which tells it from the others. Every third lease does not exist.
fn ttl_of(id: i64) -> i64 {
    if id % 3 == 0 { 0 } else { 600 + id }
}

async fn renew_all_at_once(url: &str) -> Outcome {
    let requests = tokio_stream::iter((1..=LEASES).map(|id| LeaseKeepAliveRequest { id }));
    let mut client = LeaseClient::new(connect(url).await?);
    let mut replies = client.lease_keep_alive(requests).await?.into_inner();
    for id in 1..=LEASES {
        let reply = replies.message().await?.context("the stream has ended")?;
        ensure!((reply.id, reply.ttl) == (id, ttl_of(id)), "{url}: {reply:?}");
    }
    Ok(())
}

#[test]
fn each_member_renews_leases_under_a_leader_of_either_version() -> Outcome {
    let mut cluster = Cluster::start_direct(&quorate().patient(), MEMBERS)?;
    replace(&mut cluster, 0, &released()?)?;
    cluster.wait_connected()?;
    let client = Login::anonymous(&cluster[1].url())?;
    for id in (1..=LEASES).filter(|id| ttl_of(*id) > 0) {
        client.send("Lease/LeaseGrant", LeaseGrantRequest { id, ttl: ttl_of(id) })?;
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for leader in [0, 1] {
        cluster.move_leader(leader)?;
        cluster.urls().iter().try_for_each(|url| runtime.block_on(renew_all_at_once(url)))?;
    }
    Ok(())
}

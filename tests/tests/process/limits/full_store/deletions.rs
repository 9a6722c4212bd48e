//! A mass deletion may be a mistake, so its values stay for as long as writes can do without their space.

use anyhow::{Context as _, Result, ensure};
use quorate_harness::blocking::Client;
use quorate_harness::login::Login;
use quorate_harness::process::Server;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::wait::eventually;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};

use super::with_setting;
use crate::Outcome;
use crate::undo::revert::{contents, ctl, delete_prefix};

const QUOTA: &str = "--quota-backend-bytes=2000000";
const PERCENT: usize = 20_000;

/// Puts keys of 60 bytes with values of 20, until live data takes `percent` of the quota. Returns the last revision.
fn put_small_keys(server: &Server, percent: usize) -> Result<i64> {
    let client = Client::open(&server.url())?;
    let put = |number: usize| {
        let key = format!("p/{number:058}").into();
        let put = PutRequest { key, value: vec![b'v'; 20].into(), ..Default::default() };
        RequestOp { request: Some(Request::RequestPut(put)) }
    };
    let mut keys = 0;
    loop {
        let success = (keys..keys + 128).map(put).collect();
        keys += 128;
        let txn = TxnRequest { success, ..Default::default() };
        let reply = client.runtime.block_on(client.kv().txn(txn))?.into_inner();
        if server.metric("quorate_live_bytes")? as usize >= percent * PERCENT {
            return Ok(reply.header.context("no header")?.revision);
        }
    }
}

fn rewrite_percent(client: &Client, percent: usize) -> Result<i64> {
    (0..percent).try_fold(0, |_, _| client.put("rewritten", vec![0; PERCENT]))
}

#[test]
fn deletion_whose_tombstones_fill_the_store_can_be_undone() -> Outcome {
    // With 60 %, the tombstones take the store beyond its quota, and writes must still pass.
    for (live_percent, later_percent) in [(53, 0), (60, 5), (92, 0)] {
        let server = Server::start(&with_setting().with(&[QUOTA]))?;
        put_small_keys(&server, live_percent)?;
        let before = contents(&server, 0)?;
        delete_prefix(&Login::anonymous(&server.url())?, b"p/")?;
        let client = Client::open(&server.url())?;
        rewrite_percent(&client, later_percent)?;
        client.delete("rewritten")?;

        ctl(server.address(), "undelete --prefix p/ --yes", 0)?;
        ensure!(contents(&server, 0)? == before, "{live_percent} % were deleted");
    }
    Ok(())
}

#[test]
fn deletion_in_a_nearly_full_store_outlasts_the_writes_that_fit() -> Outcome {
    for (live_percent, value_bytes) in [(91, PERCENT), (96, 100)] {
        let cluster = Cluster::start_direct(&with_setting().with(&[QUOTA]), 3)?;
        let leader = cluster.leader()?;
        let follower = &cluster[cluster.others(leader)[0]];
        let client = Client::open(&follower.url())?;
        let first = client.put("old", "1")?;
        client.put("old", "2")?;
        let put_percent = |_, key| client.put(&format!("p/{key}"), vec![0; PERCENT]);
        let before_deletion = (0..live_percent).try_fold(0, put_percent)?;
        let before = contents(follower, 0)?;
        delete_prefix(&Login::anonymous(&follower.url())?, b"p/")?;

        // The end of the older history shows that the leader has chosen its compaction.
        client.put("later", vec![0; value_bytes])?;
        eventually(|| client.all(first).err().context("the old history is still there"))?;
        client.put("later", vec![0; value_bytes])?;
        ensure!(contents(follower, before_deletion)? == before, "{live_percent} % were deleted");

        // The leader cannot see that these writes lack room on the follower, and none of them may fail.
        rewrite_percent(&client, 15)?;
        ensure!(contents(follower, before_deletion).is_err());
    }
    Ok(())
}

#[test]
fn old_history_goes_instead_of_a_deletion_while_a_backup_finishes() -> Outcome {
    let cluster = Cluster::start_direct(&with_setting().with(&[QUOTA]), 3)?;
    let leader = &cluster[cluster.leader()?];
    let client = Client::open(&leader.url())?;
    let old = rewrite_percent(&client, 30)?;
    let before_deletion = put_small_keys(leader, 37)?;
    let before = contents(leader, 0)?;
    let backup_client = Client::open(&leader.url())?;
    let mut backup = backup_client.snapshot()?;
    delete_prefix(&Login::anonymous(&leader.url())?, b"p/")?;

    rewrite_percent(&client, 25)?;
    eventually(|| contents(leader, old - 1).err().context("the old history is still there"))?;
    while backup_client.runtime.block_on(backup.message())?.is_some() {}
    rewrite_percent(&client, 15)?;
    ensure!(contents(leader, before_deletion)? == before);

    // Now the writes need the space of the deleted values too.
    rewrite_percent(&client, 40)?;
    ensure!(contents(leader, before_deletion).is_err());
    Ok(())
}

/// Tombstones take no room from writes, but they must not double the store for good either.
#[test]
fn keys_that_come_and_go_keep_the_store_near_its_quota() -> Outcome {
    let server = Server::start(&with_setting().with(&[QUOTA]))?;
    let client = Client::open(&server.url())?;
    let key = "k".repeat(PERCENT);
    // The puts alone stay below 90 % of the quota.
    for _ in 0..60 {
        client.put(&key, "")?;
        client.delete(&key)?;
    }
    eventually(|| {
        let used_bytes = server.metric("etcd_mvcc_db_total_size_in_use_in_bytes")? as usize;
        ensure!(used_bytes < 90 * PERCENT, "{used_bytes} bytes");
        Ok(())
    })
}

//! Early compaction: while live data fits, no write fails for lack of space.

mod changing_quota;
mod defaults;
mod deletions;
mod joining;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, stream};
use quorate_harness::blocking::Client;
use quorate_harness::load::connect;
use quorate_harness::process::archiver::Archiver;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::{Program, Server};
use quorate_harness::wait::eventually;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, WatchCreateRequest, WatchRequest,
};
use tokio::sync::watch;
use tonic::transport::Channel;

use crate::{Outcome, quorate, runtime};

const SETTING: &str = "--quorate-compact-when-full";
const QUOTA_BYTES: usize = 16 << 20;
const VALUE_BYTES: usize = 500_000;
/// The large writes that add up to the quota.
const WRITES_PER_QUOTA: usize = QUOTA_BYTES / VALUE_BYTES;
const NO_SPACE: &str = "database space exceeded";

fn with_defaults() -> Program {
    quorate().patient().with(&[&format!("--quota-backend-bytes={QUOTA_BYTES}")])
}

fn without_setting() -> Program {
    with_defaults().with(&["--quorate-compact-when-full=false"])
}

fn with_setting() -> Program {
    with_defaults().with(&[SETTING])
}

async fn put(channel: &Channel, key: String, value_bytes: usize) -> Result<i64, tonic::Status> {
    let request =
        PutRequest { key: key.into(), value: vec![b'v'; value_bytes].into(), ..Default::default() };
    let reply = KvClient::new(channel.clone()).put(request).await?.into_inner();
    Ok(reply.header.unwrap_or_default().revision)
}

/// Rewrites one key with large values, and returns the last revision.
fn rewrite(client: &Client, writes: usize) -> Result<i64> {
    (0..writes).try_fold(0, |_, _| client.put("flood", vec![b'v'; VALUE_BYTES]))
}

fn assert_no_space<T: std::fmt::Debug>(result: Result<T>) {
    let error = format!("{:#}", result.expect_err("the store is full"));
    assert!(error.contains(NO_SPACE), "{error}");
}

fn assert_never_alarmed(cluster: &Cluster) {
    for member in 0..3 {
        let log = cluster[member].log();
        assert!(!log.contains("an alarm was raised"), "{log}");
    }
}

/// Reads the events of all keys up to `last`, and publishes its revision. Each put of a known key must have its previous value.
async fn follow(url: &str, last: i64, seen: &watch::Sender<i64>) -> Outcome {
    let all = Bytes::from_static(b"\0");
    let create = WatchCreateRequest {
        key: all.clone(),
        range_end: all,
        start_revision: 2,
        prev_kv: true,
        ..Default::default()
    };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut client = WatchClient::new(connect(url).await?).max_decoding_message_size(usize::MAX);
    let requests = stream::iter([request]).chain(stream::pending());
    let mut responses = client.watch(requests).await?.into_inner();
    while *seen.borrow() < last {
        let response = responses.message().await?.context("the watch has ended")?;
        ensure!(!response.canceled, "cancelled at {}", response.compact_revision);
        for event in response.events {
            let kv = event.kv.context("an event has a key")?;
            ensure!(kv.mod_revision == *seen.borrow() + 1, "a gap before {}", kv.mod_revision);
            let previous_bytes = event.prev_kv.map(|previous| previous.value.len());
            ensure!(previous_bytes == (kv.version > 1).then_some(VALUE_BYTES));
            seen.send_replace(kv.mod_revision);
        }
    }
    Ok(())
}

#[test]
fn flood_through_all_members_never_fails() -> Outcome {
    const WRITES_PER_CLIENT: usize = 5 * WRITES_PER_QUOTA / 3 + 1;
    let cluster = Cluster::start_direct(&with_setting(), 3)?;
    let urls = cluster.urls();
    let last = 1 + 3 * WRITES_PER_CLIENT as i64;
    let seen = watch::Sender::new(1);
    let write = async |url: &String| -> Outcome {
        let channel = connect(url).await?;
        for _ in 0..WRITES_PER_CLIENT {
            let revision = put(&channel, url.clone(), VALUE_BYTES).await?;
            // The watcher keeps up by definition, however busy the machine is.
            seen.subscribe().wait_for(|seen| *seen + 6 >= revision).await?;
        }
        Ok(())
    };
    runtime()?.block_on(async {
        tokio::try_join!(try_join_all(urls.iter().map(write)), follow(&urls[1], last, &seen))
    })?;

    assert_never_alarmed(&cluster);
    eventually(|| {
        let hashes = urls.iter().map(|url| Client::open(url)?.hash(last));
        let hashes = hashes.collect::<Result<Vec<_>>>()?;
        ensure!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
        Ok(())
    })?;
    let leader = &cluster[cluster.leader()?];
    // A compaction frees about 40 % of this quota. Dropping all history each time would take five of them.
    let compactions = leader.metric("quorate_early_compactions_total")?;
    assert!((7.0..=14.0).contains(&compactions), "{compactions}");
    assert!(leader.log().contains("quorate ctl top"));
    let live_bytes = leader.metric("quorate_live_bytes")? as usize;
    assert!((3 * VALUE_BYTES..3 * VALUE_BYTES + 2000).contains(&live_bytes), "{live_bytes}");
    Ok(())
}

/// The backup reads nothing, so it holds the compaction until the member cuts it off.
#[test]
fn thousands_of_small_writes_outwait_a_backup() -> Outcome {
    let cluster = Cluster::start_direct(&with_setting(), 3)?;
    let url = &cluster.urls_from_leader()?[0];
    let client = Client::open(url)?;
    rewrite(&client, WRITES_PER_QUOTA * 88 / 100)?;
    let stalled = Client::open(url)?;
    let _backup = stalled.snapshot()?;

    runtime()?.block_on(async {
        let channels = try_join_all((0..24).map(|_| connect(url))).await?;
        let write = async |number: usize| -> Outcome {
            for _ in 0..2 {
                put(&channels[number % 24], format!("small/{}", number % 100), 3000).await?;
            }
            Ok(())
        };
        try_join_all((0..2400).map(write)).await
    })?;
    assert_never_alarmed(&cluster);
    Ok(())
}

/// Each of these puts has a few bytes, and adds a whole value to the history.
#[test]
fn puts_that_keep_a_large_value_wait_like_large_writes() -> Outcome {
    let server = Server::start(&with_setting())?;
    let client = Client::open(&server.url())?;
    rewrite(&client, 1)?;
    let keep = async |_| {
        let request = PutRequest { key: "flood".into(), ignore_value: true, ..Default::default() };
        client.kv().put(request).await
    };
    client.runtime.block_on(try_join_all((0..5 * WRITES_PER_QUOTA).map(keep)))?;
    assert!(server.metric("etcd_mvcc_db_total_size_in_use_in_bytes")? as usize <= QUOTA_BYTES);
    assert!(!server.log().contains("an alarm was raised"), "{}", server.log());
    Ok(())
}

#[test]
fn value_larger_than_the_free_space_can_be_replaced() -> Outcome {
    let server = Server::start(&with_setting().with(&["--quota-backend-bytes=8Mi"]))?;
    let client = Client::open(&server.url())?;
    // Five keys take 83 % of the quota.
    (0..15).try_for_each(|write| client.put(&(write % 5).to_string(), vec![0; 1_400_000]).map(drop))
}

#[test]
fn mistyped_quota_keeps_the_history() -> Outcome {
    let mut server = Server::start(&quorate().with(&[SETTING]))?;
    let last = rewrite(&Client::open(&server.url())?, 90)?;
    server.terminate()?;
    server.respawn_with(&["--quota-backend-bytes=2Mi"])?;
    server.wait_log("far above its quota", Duration::from_secs(60))?;
    server.wait_healthy(Duration::from_secs(60))?;
    assert_no_space(Client::open(&server.url())?.put("a", "v"));
    assert!(server.log().contains("2097152"), "{}", server.log());

    // Below the threshold of a mistake, but still above the quota.
    Client::open(&server.url())?.compact(last - 20, true)?;
    assert_no_space(Client::open(&server.url())?.put("a", "v"));

    server.terminate()?;
    server.respawn()?;
    eventually(|| Client::open(&server.url())?.put("a", "v"))?;
    assert_eq!(Client::open(&server.url())?.all(last - 20)?.len(), 1);
    assert!(!server.log().contains("compacted the older history"));
    Ok(())
}

#[test]
fn stopped_cluster_heals_after_a_restart_with_the_setting() -> Outcome {
    let mut cluster = Cluster::start_direct(&without_setting(), 3)?;
    assert_no_space(rewrite(&Client::open(&cluster[0].url())?, WRITES_PER_QUOTA + 1));
    assert_eq!(cluster[0].metric("quorate_compact_when_full")?, 0.0);
    for member in 0..3 {
        cluster.kill(member)?;
        cluster.respawn_with(member, &[SETTING])?;
    }
    eventually(|| rewrite(&Client::open(&cluster[0].url())?, 1))?;
    assert_eq!(cluster[0].metric("quorate_compact_when_full")?, 1.0);
    Ok(())
}

/// With long keys and no values, the tombstones of the deletion fill the store again, and a compaction at their own
/// revision keeps them.
#[test]
fn writes_return_after_the_live_data_is_deleted() -> Outcome {
    for (key_bytes, value_bytes) in [(1, VALUE_BYTES), (100_000, 0)] {
        let server = Server::start(&with_setting())?;
        let client = Client::open(&server.url())?;
        let key = |number: usize| format!("k{number}{}", "k".repeat(key_bytes));
        let filled =
            (0..).try_for_each(|number| client.put(&key(number), vec![0; value_bytes]).map(drop));
        assert_no_space(filled);
        assert!(server.metric("quorate_live_bytes")? as usize > QUOTA_BYTES * 95 / 100);
        assert_eq!(server.metric("quorate_early_compactions_total")?, 0.0);

        let all = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
        client.runtime.block_on(client.kv().delete_range(all))?;
        eventually(|| client.put("a", "v"))?;
        rewrite(&client, WRITES_PER_QUOTA)?;
    }
    Ok(())
}

/// The promise begins just below 85 %, where a compaction of half the history does not get the store below 90 %.
#[test]
fn writes_return_once_live_data_is_down_to_84_percent() -> Outcome {
    const BYTES: usize = 100_000;
    let server = Server::start(&with_setting())?;
    let client = Client::open(&server.url())?;
    let key = |number: usize| format!("k{number:03}");
    assert_no_space(
        (0..).try_for_each(|number| client.put(&key(number), vec![0; BYTES]).map(drop)),
    );

    let excess_bytes = server.metric("quorate_live_bytes")? as usize - QUOTA_BYTES * 849 / 1000;
    let range_end = key(excess_bytes.div_ceil(BYTES)).into();
    let deletion = DeleteRangeRequest { key: key(0).into(), range_end, prev_kv: false };
    client.runtime.block_on(client.kv().delete_range(deletion))?;
    let deleted = Instant::now();
    eventually(|| client.put("a", "v"))?;
    assert!(deleted.elapsed() < Duration::from_secs(30), "{:?}", deleted.elapsed());
    assert_eq!(server.metric("quorate_live_bytes")? as usize * 100 / QUOTA_BYTES, 84);

    // A remaining key is replaced, so the live data stays as it is.
    (0..50).try_for_each(|_| client.put(&key(100), vec![1; BYTES]).map(drop))
}

#[test]
fn flood_goes_on_after_the_leader_is_killed() -> Outcome {
    let mut cluster = Cluster::start_direct(&with_setting(), 3)?;
    let leader = cluster.leader()?;
    let survivor = cluster.others(leader)[0];
    let client = Client::open(&cluster[survivor].url())?;
    // The leader dies with the write that makes a compaction due.
    rewrite(&client, WRITES_PER_QUOTA * 90 / 100 + 2)?;
    cluster.kill(leader)?;
    cluster.leader_among(&cluster.others(leader))?;
    rewrite(&client, 2 * WRITES_PER_QUOTA)?;
    assert_never_alarmed(&cluster);
    Ok(())
}

/// A member without the setting behaves as release 0.7.
#[test]
fn wait_for_a_leader_without_the_setting_ends_in_nospace() -> Outcome {
    let mut cluster = Cluster::start_direct(&without_setting(), 3)?;
    cluster.terminate(0)?;
    cluster.respawn_with(0, &[SETTING])?;
    cluster.wait_healthy(0)?;
    cluster.move_leader(1)?;
    let client = Client::open(&cluster[0].url())?;
    assert_no_space(rewrite(&client, WRITES_PER_QUOTA + 1));

    cluster.move_leader(0)?;
    eventually(|| rewrite(&client, 1))?;
    rewrite(&client, 2 * WRITES_PER_QUOTA).map(drop)
}

#[test]
fn write_that_waits_for_room_times_out_without_a_quorum() -> Outcome {
    let mut cluster = Cluster::start_direct(&without_setting(), 3)?;
    cluster.terminate(0)?;
    cluster.respawn_with(0, &[SETTING])?;
    cluster.wait_healthy(0)?;
    cluster.move_leader(1)?;
    rewrite(&Client::open(&cluster[1].url())?, WRITES_PER_QUOTA)?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    let error = format!("{:#}", rewrite(&Client::open(&cluster[0].url())?, 1).unwrap_err());
    assert!(error.contains("request timed out"), "{error}");
    Ok(())
}

#[cfg_attr(long, test)]
fn archive_of_a_flood_has_no_gap() -> Outcome {
    /// 5 MB/s.
    const WRITE_INTERVAL: Duration = Duration::from_millis(100);
    let cluster = Cluster::start_direct(&with_setting(), 3)?;
    let mut archiver = Archiver::spawn(&quorate().path, &cluster.urls(), &[])?;
    let first = rewrite(&Client::open(&cluster[0].url())?, 1)?;
    archiver.wait_archived(first, Duration::from_secs(60))?;
    let mut last = first;
    runtime()?.block_on(async {
        let channel = connect(&cluster[0].url()).await?;
        let mut interval = tokio::time::interval(WRITE_INTERVAL);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for _ in 0..5 * WRITES_PER_QUOTA {
            interval.tick().await;
            last = put(&channel, "flood".into(), VALUE_BYTES).await?;
        }
        anyhow::Ok(())
    })?;
    archiver.wait_archived(last, Duration::from_secs(60))?;
    let ranges = archiver.status()?.ranges;
    assert!(ranges.len() == 1 && ranges[0].from_revision <= first, "{ranges:?}");
    Ok(())
}

//! Without any setting, history goes early only once its owner has shown that it may go, and a member's alarm ends.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::{StreamExt as _, stream};
use quorate_harness::blocking::{Client, succeed};
use quorate_harness::load::connect;
use quorate_harness::process::Server;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::wait::eventually;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_proto::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{WatchCreateRequest, WatchRequest};

use super::{WRITES_PER_QUOTA, assert_no_space, rewrite, with_defaults};
use crate::undo::revert::ctl;
use crate::{Outcome, quorate};

fn compacts_early(server: &Server) -> Result<bool> {
    Ok(server.metric("quorate_compact_when_full")? > 0.0)
}

fn restart(server: &mut Server) -> Outcome {
    server.terminate()?;
    server.respawn()?;
    server.wait_healthy(Duration::from_secs(60))
}

#[test]
fn store_keeps_all_history_until_a_client_has_compacted_it() -> Outcome {
    let mut server = Server::start(&with_defaults())?;
    let client = Client::open(&server.url())?;
    let first = client.put("first", "v")?;
    let last = rewrite(&client, WRITES_PER_QUOTA - 1)?;
    assert_no_space(rewrite(&client, 2));
    ensure!(client.all(first)?.len() == 1);

    client.compact(last, true)?;
    eventually(|| client.put("a", "v"))?;
    restart(&mut server)?;
    rewrite(&Client::open(&server.url())?, WRITES_PER_QUOTA + 1).map(drop)
}

#[test]
fn retention_turns_early_compaction_on_only_while_it_is_set() -> Outcome {
    let mut server = Server::start(&with_defaults())?;
    server.terminate()?;
    server.respawn_with(&["--auto-compaction-retention=1h"])?;
    server.wait_healthy(Duration::from_secs(60))?;
    let client = Client::open(&server.url())?;
    let create =
        WatchCreateRequest { key: "idle".into(), progress_notify: true, ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut responses = client.runtime.block_on(async {
        let mut watches = WatchClient::new(connect(&server.url()).await?);
        let requests = stream::iter([request]).chain(stream::pending());
        let mut responses = watches.watch(requests).await?.into_inner();
        ensure!(responses.message().await?.is_some_and(|response| response.created));
        anyhow::Ok(responses)
    })?;

    rewrite(&client, WRITES_PER_QUOTA + 1)?;
    // The usual interval has ten minutes.
    let progress =
        async { tokio::time::timeout(Duration::from_secs(60), responses.message()).await };
    client.runtime.block_on(progress)??.context("the watch has ended")?;

    drop((responses, client));
    restart(&mut server)?;
    ensure!(!compacts_early(&server)?, "the member's own compactions are no sign");
    Ok(())
}

#[test]
fn bump_of_a_restore_is_no_sign_that_history_may_go() -> Outcome {
    let source = Server::start(&with_defaults())?;
    let client = Client::open(&source.url())?;
    client.compact(client.put("a", "v")?, true)?;
    eventually(|| compacts_early(&source)?.then_some(()).context("early compaction is off"))?;
    let file = source.folder().join("backup.db");
    ctl(source.address(), format!("snapshot save {}", file.display()), 0)?;

    let restored = Server::start_on(&with_defaults(), |dir, ports| {
        let mut restore = std::process::Command::new(quorate().path);
        restore.args(["snapshot", "restore"]).arg(&file).arg("--data-dir").arg(dir);
        restore.arg(format!("--initial-cluster=default={}", ports.peer_url()));
        restore.arg(format!("--initial-advertise-peer-urls={}", ports.peer_url()));
        succeed(&mut restore).map(drop)
    })?;
    assert_no_space(rewrite(&Client::open(&restored.url())?, WRITES_PER_QUOTA + 1));
    Ok(())
}

/// The end of the member's alarm shows that the leader has had its chance to end the client's too.
#[test]
fn freeze_outlasts_the_alarm_of_a_member_and_a_restart_of_the_cluster() -> Outcome {
    const FREEZE: u64 = 7;
    let mut cluster = Cluster::start_direct(&with_defaults(), 3)?;
    let client = Client::open(&cluster[0].url())?;
    let last = rewrite(&client, WRITES_PER_QUOTA - 1)?;
    assert_no_space(rewrite(&client, 2));
    client.no_space(AlarmAction::Activate, FREEZE)?;
    ensure!(client.no_space(AlarmAction::Get, 0)?.len() == 2);
    drop(client);
    for member in 0..3 {
        cluster.terminate(member)?;
    }
    for member in 0..3 {
        cluster.respawn_with(member, &[])?;
    }

    let client = eventually(|| Client::open(&cluster[1].url()))?;
    eventually(|| client.all(0))?;
    client.compact(last, true)?;
    eventually(|| {
        let alarms = client.no_space(AlarmAction::Get, 0)?;
        ensure!(alarms == [FREEZE], "{alarms:?}");
        Ok(())
    })?;
    assert_no_space(client.put("a", "v"));
    client.no_space(AlarmAction::Deactivate, FREEZE)?;
    client.put("a", "v").map(drop)
}

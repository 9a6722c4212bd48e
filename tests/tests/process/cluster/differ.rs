//! Members whose keys differ, because one of them was restored from another snapshot.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use quorate_harness::load::{Session, connect};
use quorate_harness::process::cluster::Cluster;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::{AlarmRequest, AlarmType};

use crate::{Outcome, quorate, runtime};

const DEADLINE: Duration = Duration::from_secs(60);
/// The exit code of a member whose keys are damaged.
const DAMAGED: Option<i32> = Some(22);

#[test]
fn member_with_other_keys_gets_alarm() -> Outcome {
    let flags = ["--feature-gates=CompactHashCheck=true", "--compact-hash-check-time=100ms"];
    let mut members = Cluster::start_different(&quorate().with(&flags))?;
    Session::open(&members[0].url())?.compact(true)?;
    let (own, alarms) = runtime()?.block_on(async {
        let mut member = MaintenanceClient::new(connect(&members[2].url()).await?);
        let deadline = Instant::now() + DEADLINE;
        loop {
            let get = AlarmRequest { action: AlarmAction::Get.into(), ..Default::default() };
            let reply = member.alarm(get).await?.into_inner();
            if !reply.alarms.is_empty() {
                return anyhow::Ok((reply.header.context("a header")?.member_id, reply.alarms));
            }
            ensure!(Instant::now() < deadline, "there is no alarm");
            tokio::task::yield_now().await;
        }
    })?;
    ensure!(alarms.len() == 1 && alarms[0].member_id == own, "{alarms:?} on {own}");
    ensure!(alarms[0].alarm == i32::from(AlarmType::Corrupt), "{alarms:?}");

    members.kill(2)?;
    members.respawn_with(2, &["--feature-gates=InitialCorruptCheck=true"])?;
    ensure!(members.wait_ended(2, DEADLINE)? == DAMAGED, "{}", members[2].log());
    ensure!(
        members[2].log().contains("differ from those of other members"),
        "{}",
        members[2].log()
    );
    Ok(())
}

//! Early compaction, the NOSPACE alarm and a changing quota beside members of the last release.

use quorate_harness::blocking::{COMMAND_DEADLINE, Client};
use quorate_harness::process::Program;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::wait::{eventually, poll};
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;

use super::{MEMBERS, Outcome, POLL, current, released, replace};

const VALUE_BYTES: usize = 500_000;
/// The writes that add up to twice the quota.
const WRITES: usize = 64;

fn flood(client: &Client) -> anyhow::Result<i64> {
    (0..WRITES).try_fold(0, |_, _| client.put("flood", vec![b'v'; VALUE_BYTES]))
}

#[test]
fn compaction_by_a_client_counts_after_an_upgrade_and_the_release_ends_a_freeze() -> Outcome {
    let program = Program::quorate(released()?).patient().with(&["--quota-backend-bytes=16000000"]);
    let mut cluster = Cluster::start_direct(&program, 1)?;
    let client = Client::open(&cluster[0].url())?;
    client.compact(client.put("a", "v")?, true)?;
    drop(client);
    replace(&mut cluster, 0, &current())?;
    let client = Client::open(&cluster[0].url())?;
    flood(&client)?;

    // The release opens the records of both facts.
    client.no_space(AlarmAction::Activate, 7)?;
    drop(client);
    cluster.terminate(0)?;
    cluster.as_mut()[0].set_binary(&released()?);
    cluster.respawn_with(0, &[])?;
    // A frozen member is not healthy, so this waits for its response.
    let disarmed =
        eventually(|| Client::open(&cluster[0].url())?.no_space(AlarmAction::Deactivate, 7))?;
    assert_eq!(disarmed, [7]);
    Client::open(&cluster[0].url())?.put("a", "v").map(drop)
}

/// A member of release 0.8 would raise NOSPACE at the quota of its flag.
#[test]
fn raised_quota_waits_for_a_member_of_0_8() -> Outcome {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, "4Mi")?;
    let flag = format!("--quorate-backend-quota-file={}", file.path().display());
    let program = Program::quorate(released()?).patient().with(&["--quota-backend-bytes=4Mi"]);
    let mut cluster = Cluster::start_direct(&program, MEMBERS)?;
    let upgrade = |cluster: &mut Cluster, member: usize| {
        cluster.terminate(member)?;
        cluster.as_mut()[member].set_binary(&current());
        cluster.respawn_with(member, &[&flag])?;
        cluster.wait_healthy(member)
    };
    upgrade(&mut cluster, 0)?;
    upgrade(&mut cluster, 1)?;

    std::fs::write(&file, "8Mi")?;
    let old_id = format!("{:x}", cluster.status(2)?.header.unwrap_or_default().member_id);
    let awaits_old = |line: &str| line.contains("the raised quota waits") && line.contains(&old_id);
    let is_in_time = poll(COMMAND_DEADLINE, POLL, || Ok(cluster[0].log().lines().any(awaits_old)))?;
    anyhow::ensure!(is_in_time, "{}", cluster[0].log());
    assert_eq!(cluster.status(0)?.db_size_quota, 4 << 20);

    upgrade(&mut cluster, 2)?;
    cluster.wait_log(0, "the quota of the store has changed")?;
    assert_eq!(cluster.status(0)?.db_size_quota, 8 << 20);
    Ok(())
}

/// Members of release 0.8 report no quota, so the first upgraded member cannot know that its own is a typo.
#[test]
fn first_upgraded_member_keeps_the_history_despite_a_mistyped_quota() -> Outcome {
    let flags = ["--quota-backend-bytes=32000000", "--auto-compaction-retention=1h"];
    let program = Program::quorate(released()?).patient().with(&flags);
    let mut cluster = Cluster::start_direct(&program, MEMBERS)?;
    let client = Client::open(&cluster[2].url())?;
    let first = client.put("first", "v")?;
    cluster.terminate(0)?;
    cluster.as_mut()[0].set_binary(&current());
    cluster.respawn_with(0, &["--quota-backend-bytes=4000000"])?;
    cluster.wait_healthy(0)?;
    cluster.move_leader(0)?;

    let refusal = flood(&Client::open(&cluster[0].url())?).expect_err("the small quota counts");
    assert!(format!("{refusal:#}").contains("database space exceeded"), "{refusal:#}");

    // The second upgraded member corrects the quota, which ends the alarm.
    replace(&mut cluster, 1, &current())?;
    assert_eq!(client.all(first)?.len(), 1);
    flood(&Client::open(&cluster[0].url())?).map(drop)
}

#[test]
fn first_upgraded_member_compacts_early_if_the_flag_says_so() -> Outcome {
    let program = Program::quorate(released()?).patient().with(&["--quota-backend-bytes=16000000"]);
    let mut cluster = Cluster::start_direct(&program, MEMBERS)?;
    cluster.terminate(0)?;
    cluster.as_mut()[0].set_binary(&current());
    cluster.respawn_with(0, &["--quorate-compact-when-full"])?;
    cluster.wait_healthy(0)?;
    cluster.move_leader(0)?;
    flood(&Client::open(&cluster[0].url())?).map(drop)
}

//! A member on a full disk of the smallest supported size loses no acknowledged write, and takes writes again after deletions.
//!
//! The disk is a file system in memory, in a mount namespace of its own. If this user may not mount one, the test
//! prints a line that begins with `skipped:`.

use std::os::unix::fs::symlink;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use quorate_harness::load::{connect, noise};
use quorate_harness::process::Server;
use quorate_harness::process::disk::Disk;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest,
};
use tokio::task::JoinSet;
use tonic::Code;
use tonic::transport::Channel;

use crate::{Outcome, quorate};

pub(crate) const DISK_MIB: u32 = 1024;
/// The exit code of a member whose disk is full.
const EXIT_DISK: i32 = 20;
/// The longest time until a member ends, serves, or takes writes again.
const DEADLINE: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(200);
/// Puts that have to succeed in a row: they take as long as three checks of the free space.
const PUTS_TAKEN: usize = 15;

#[derive(Default)]
struct Filled {
    /// The keys of all acknowledged puts.
    acknowledged: Vec<Bytes>,
    /// A put failed with another error than NOSPACE, because the member ends.
    is_ending: bool,
}

/// Puts values under new keys until the member refuses a put of each client.
async fn fill(url: &str, clients: usize, value_bytes: usize) -> anyhow::Result<Filled> {
    let next = Arc::new(AtomicUsize::new(0));
    let value = Bytes::from(noise(value_bytes));
    let mut filling = JoinSet::new();
    for _ in 0..clients {
        let mut kv = KvClient::new(connect(url).await?);
        let (next, value) = (next.clone(), value.clone());
        filling.spawn(async move {
            let mut filled = Filled::default();
            loop {
                let key = Bytes::from(format!("/fill/{:06}", next.fetch_add(1, Ordering::Relaxed)));
                let (sent, value) = (key.clone(), value.clone());
                match kv.put(PutRequest { key: sent, value, ..Default::default() }).await {
                    Ok(_) => filled.acknowledged.push(key),
                    Err(status) => {
                        filled.is_ending = status.code() != Code::ResourceExhausted;
                        return filled;
                    }
                }
            }
        });
    }
    let mut all = Filled::default();
    for filled in filling.join_all().await {
        all.acknowledged.extend(filled.acknowledged);
        all.is_ending |= filled.is_ending;
    }
    Ok(all)
}

/// Disarms the alarm, tries some puts, and compacts them, until all of the puts succeed.
async fn wait_for_puts(url: &str, value_bytes: usize) -> Outcome {
    let (mut kv, mut maintenance) =
        (KvClient::new(connect(url).await?), MaintenanceClient::new(connect(url).await?));
    let value = noise(value_bytes).into();
    let put = PutRequest { key: "/again".into(), value, ..Default::default() };
    let deadline = Instant::now() + DEADLINE;
    loop {
        let raised = maintenance.alarm(AlarmRequest::default()).await?.into_inner().alarms;
        for AlarmMember { member_id, alarm } in raised {
            let action = AlarmAction::Deactivate.into();
            maintenance.alarm(AlarmRequest { action, member_id, alarm }).await?;
        }
        if takes_puts(&mut kv, &put).await? {
            return Ok(());
        }
        anyhow::ensure!(Instant::now() < deadline, "writes are refused after {DEADLINE:?}");
        compact_all(&mut kv).await?;
        tokio::time::sleep(POLL).await;
    }
}

/// Returns whether puts succeed for longer than the member needs to notice low free space.
async fn takes_puts(kv: &mut KvClient<Channel>, put: &PutRequest) -> anyhow::Result<bool> {
    for _ in 0..PUTS_TAKEN {
        match kv.put(put.clone()).await {
            Ok(_) => tokio::time::sleep(POLL).await,
            Err(status) if status.code() == Code::ResourceExhausted => return Ok(false),
            Err(status) => return Err(status.into()),
        }
    }
    Ok(true)
}

/// Waits until the member serves reads. `/health` does not tell: it reports a member with an alarm as unhealthy.
async fn serving(server: &mut Server) -> anyhow::Result<KvClient<Channel>> {
    let deadline = Instant::now() + DEADLINE;
    loop {
        if let Ok(channel) = connect(&server.url()).await {
            let mut kv = KvClient::new(channel);
            let read = RangeRequest { key: "/".into(), ..Default::default() };
            if kv.range(read).await.is_ok() {
                return Ok(kv);
            }
        }
        server.check_running()?;
        anyhow::ensure!(Instant::now() < deadline, "no read was served within {DEADLINE:?}");
        tokio::time::sleep(POLL).await;
    }
}

async fn compact_all(kv: &mut KvClient<Channel>) -> Outcome {
    let read = RangeRequest { key: "/".into(), ..Default::default() };
    let header = kv.range(read).await?.into_inner().header.context("a header")?;
    // A second compaction of the same revision is out of range.
    match kv.compact(CompactionRequest { revision: header.revision, physical: true }).await {
        // The revision is compacted already.
        Err(status) if status.code() == Code::OutOfRange => Ok(()),
        result => result.map(drop).map_err(Into::into),
    }
}

struct Filling {
    clients: usize,
    value_bytes: usize,
    /// The clients may fill the disk between two checks of the free space. The member ends then.
    may_end: bool,
}

async fn fill_and_recover(filling: Filling) -> Outcome {
    let Some(disk) = Disk::mount(DISK_MIB)? else { return Ok(()) };
    let without_warnings = ["--warning-unary-request-duration=1m", "--warning-apply-duration=1m"];
    let program = quorate().with(&without_warnings);
    let mut server = Server::start_on(&program, |data_dir, _| Ok(symlink(&disk.root, data_dir)?))?;
    let outcome = recover(&mut server, &filling).await;
    outcome.with_context(|| format!("the log of the member:\n{}", server.log()))
}

async fn recover(server: &mut Server, filling: &Filling) -> Outcome {
    let &Filling { clients, value_bytes, may_end, .. } = filling;
    let Filled { acknowledged, is_ending } = fill(&server.url(), clients, value_bytes).await?;
    let filled_mib = (acknowledged.len() * value_bytes) >> 20;
    anyhow::ensure!(filled_mib > 300, "only {filled_mib} MiB were accepted");
    assert!(may_end || !is_ending, "the member ended without a NOSPACE alarm");
    if is_ending {
        assert_eq!(server.wait_ended(DEADLINE)?, Some(EXIT_DISK));
        server.respawn()?;
    }
    let mut kv = serving(server).await?;
    for key in &acknowledged {
        let read = RangeRequest { key: key.clone(), keys_only: true, ..Default::default() };
        let found = kv.range(read).await?.into_inner();
        assert_eq!(found.count, 1, "{key:?} was acknowledged and is lost");
    }
    let all = DeleteRangeRequest { key: "/".into(), range_end: "0".into(), ..Default::default() };
    let deleted = kv.delete_range(all).await?.into_inner();
    assert!(deleted.deleted >= i64::try_from(acknowledged.len())?);
    compact_all(&mut kv).await?;
    wait_for_puts(&server.url(), value_bytes).await?;
    assert_eq!(server.terminate()?, Some(0));
    Ok(())
}

#[cfg_attr(long, tokio::test)]
async fn disk_full_of_small_values_recovers() -> Outcome {
    fill_and_recover(Filling { clients: 4, value_bytes: 100_000, may_end: false }).await
}

#[cfg_attr(long, tokio::test)]
async fn disk_full_of_large_values_recovers() -> Outcome {
    fill_and_recover(Filling { clients: 64, value_bytes: 1_000_000, may_end: true }).await
}

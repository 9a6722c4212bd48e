//! A new member catches up with a store of large Pods, while clients keep updating them.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use quorate_harness::load::pods::{Pace, Pods};
use quorate_harness::load::{Session, connect};
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::shape::Shape;
use quorate_harness::process::{Ports, Program, Server};
use quorate_proto::etcdserverpb::cluster_client::ClusterClient;
use quorate_proto::etcdserverpb::{
    MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest, RangeRequest,
};
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::{Store, corpus, p99_ms, with_compression};
use crate::kubernetes::new_runtime;
use crate::large::DEADLINE;
use crate::sample::{Sample, Scale, settle};

const UPDATES_PER_S: u32 = 500;
/// The link to the new member carries 20 MB/s, which is less than three times the bytes that the clients write.
const SLOW_LINK: Shape = Shape { round_trip: Duration::ZERO, bits_per_second: Some(160_000_000) };
/// A member has caught up once it lacks at most this many revisions.
const LAG_REVISIONS_MAX: i64 = 1000;
const POLL: Duration = Duration::from_millis(500);
/// The time with updates before the leader is killed, and between that kill and the replacement.
const PAUSE_S: u64 = 10;
/// The updates take at most this share of the rate at which the store was filled, so that a slow disk can carry them.
const FILL_RATE_SHARE_MAX: f64 = 0.5;
/// Names a directory for each member and one for the replacement, as `PATH` does. `tests/bench/cloud/on_disks.py` sets it.
const DISKS_VARIABLE: &str = "COMPARE_DISKS";

/// Measures how long a learner behind a slow link needs to catch up with one member.
pub(crate) fn catch_up(
    program: &Program,
    scale: &Scale,
    kube_apiserver: &Path,
) -> anyhow::Result<Sample> {
    let corpus = corpus::shared(program, kube_apiserver)?;
    let program = with_compression(program, true);
    let store = Store::fill(&program, corpus, scale)?;
    let ports = Ports::free()?;

    let relay = new_runtime()?;
    let leader_address = store.server().peer_url().trim_start_matches("http://").parse()?;
    let link = SLOW_LINK.link(leader_address, ([127, 0, 0, 1], ports.peer).into());
    let [leader_peer_url, peer_url] = relay.block_on(link)?;
    let (_relay_guard, relay_ended) = tokio::sync::oneshot::channel::<()>();
    std::thread::spawn(move || relay.block_on(relay_ended));

    let url = store.server().url();
    let id = store.cluster.status(0)?.leader;
    let update = MemberUpdateRequest { id, peer_ur_ls: vec![leader_peer_url] };
    change_members(&url, async |client| client.member_update(update.clone()).await)?;

    let (time_s, updated) = store.update_during(Pace::PerSecond(UPDATES_PER_S), || {
        let newcomer = Newcomer { program: &program, ports, peer_url, disk: None };
        Ok(newcomer.join(&url)?.time.as_secs_f64())
    })?;
    let mut sample =
        Sample::from([("pods_catch_up", time_s), ("pods_catch_up_failed", updated.failed as f64)]);
    sample.insert("pods_catch_up_p99", p99_ms(&updated.latencies));
    Ok(sample)
}

/// Kills the leader of three members, removes it, and adds a new voter. The clients use a member that survives.
pub(crate) fn replacement(
    program: &Program,
    scale: &Scale,
    kube_apiserver: &Path,
) -> anyhow::Result<Sample> {
    let corpus = corpus::shared(program, kube_apiserver)?;
    let program = with_compression(program, true);
    let disks =
        Vec::from_iter(std::env::var_os(DISKS_VARIABLE).iter().flat_map(std::env::split_paths));
    let disks = disks.iter().map(tempfile::tempdir_in).collect::<Result<Vec<_>, _>>()?;
    let disk = |member: usize| disks.get(member).map(|disk| disk.path().to_owned());
    let mut cluster = Cluster::start_prepared(&program, scale.members, &|member, data_dir, _| {
        place(data_dir, disk(member))
    })?;

    let start = Instant::now();
    let (pods, filled) = Pods::fill(&cluster.urls_from_leader()?[0], corpus, scale.objects)?;
    let fill_rate = filled.latencies.len() as f64 / start.elapsed().as_secs_f64();
    let rate = UPDATES_PER_S.min((fill_rate * FILL_RATE_SHARE_MAX) as u32);
    settle(&mut cluster)?;

    let leader = cluster.leader()?;
    let leader_id = cluster.status(leader)?.leader;
    let url = cluster[cluster.others(leader)[0]].url();
    let pause = Duration::from_secs(PAUSE_S / scale.divisor);
    let (joined, updated) = pods.update_during(&url, Pace::PerSecond(rate), || {
        std::thread::sleep(pause);
        cluster.kill(leader)?;
        std::thread::sleep(pause);
        change_members(&url, async |client| {
            client.member_remove(MemberRemoveRequest { id: leader_id }).await
        })?;

        let ports = Ports::free()?;
        let newcomer = Newcomer {
            program: &program,
            ports,
            peer_url: ports.peer_url(),
            disk: disk(scale.members),
        };
        let joined = newcomer.join(&url)?;
        change_members(&url, async |client| {
            client.member_promote(MemberPromoteRequest { id: joined.id }).await
        })?;
        Ok(joined)
    })?;
    Ok(Sample::from([
        ("replacement_rate", rate.into()),
        ("replacement_time", joined.time.as_secs_f64()),
        ("replacement_failed", updated.failed as f64),
        ("replacement_p99", p99_ms(&updated.latencies)),
        ("replacement_longest", updated.latencies.max() as f64 / 1e6),
    ]))
}

/// Makes the data directory a link to `disk`, if there is one.
fn place(data_dir: &Path, disk: Option<PathBuf>) -> anyhow::Result<()> {
    Ok(disk.map_or(Ok(()), |disk| std::os::unix::fs::symlink(disk, data_dir))?)
}

/// A member that is about to join as a learner.
struct Newcomer<'a> {
    program: &'a Program,
    ports: Ports,
    peer_url: String,
    disk: Option<PathBuf>,
}

struct Joined {
    id: u64,
    /// From the start of the process until it has caught up.
    time: Duration,
    _server: Server,
}

impl Newcomer<'_> {
    /// Adds the learner through the member at `url`, starts it, and waits until it has caught up with that member.
    fn join(self, url: &str) -> anyhow::Result<Joined> {
        let add = MemberAddRequest { peer_ur_ls: vec![self.peer_url.clone()], is_learner: true };
        let added = change_members(url, async |client| client.member_add(add.clone()).await)?;
        let id = added.member.context("the response has no member")?.id;
        let members = added.members.iter().map(|member| {
            let name = if member.id == id { "new" } else { &member.name };
            format!("{name}={}", member.peer_ur_ls.join(","))
        });
        let program = self.program.clone().with(&[
            "--name=new",
            "--initial-cluster-state=existing",
            &format!("--initial-cluster={}", Vec::from_iter(members).join(",")),
            &format!("--initial-advertise-peer-urls={}", self.peer_url),
        ]);

        let start = Instant::now();
        let mut server =
            Server::create(&program, self.ports, |data_dir, _| place(data_dir, self.disk))?;
        while !has_caught_up(&server.url(), url) {
            server.check_running()?;
            ensure!(start.elapsed() < DEADLINE, "the new member has not caught up in {DEADLINE:?}");
            std::thread::sleep(POLL);
        }
        Ok(Joined { id, time: start.elapsed(), _server: server })
    }
}

fn has_caught_up(learner_url: &str, voter_url: &str) -> bool {
    // etcd's learners refuse linearizable reads.
    let revision = |url: &str| {
        let request = RangeRequest { key: "any".into(), serializable: true, ..Default::default() };
        Some(Session::open(url).ok()?.range(request).ok()?.0.header?.revision)
    };
    let revisions = revision(learner_url).zip(revision(voter_url));
    revisions.is_some_and(|(learner, voter)| voter - learner <= LAG_REVISIONS_MAX)
}

/// Repeats a change of the membership until it succeeds, because a cluster refuses it for some seconds after a fault.
fn change_members<T>(
    url: &str,
    change: impl AsyncFn(&mut ClusterClient<Channel>) -> Result<Response<T>, Status>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + DEADLINE;
    new_runtime()?.block_on(async {
        let mut client = ClusterClient::new(connect(url).await?);
        loop {
            match change(&mut client).await {
                Err(_) if Instant::now() < deadline => tokio::time::sleep(POLL).await,
                result => return Ok(result.context("cannot change the members")?.into_inner()),
            }
        }
    })
}

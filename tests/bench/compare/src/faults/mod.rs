//! One of three members fails, while a real `kube-apiserver` takes 40 writes per second.
//!
//! Each program gets one cluster and one API server, which has all members as its endpoints. Each [`Fault`] is repeated
//! ten times by default. A repetition has four phases:
//!
//! 1. The writes begin.
//! 2. The API server's client backs off from a member that was gone. So the fault waits until each member gets writes,
//!    and until the writes keep up with their schedule.
//! 3. The fault begins and ends. The writes that overlap with the fault give the [`figures`].
//! 4. The writes stop, and the last responses arrive.
//!
//! In the end, each member must have every acknowledged write.
//!
//! The programs take the faults of 20 s at the same time, because the load is light and those figures depend on timeouts.
//! They take restarts and kills in turn, because a starting member needs much CPU time.

use std::collections::BTreeSet;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use prost::Message as _;
use quorate_harness::load::Session;
use quorate_harness::process::Program;
use quorate_harness::process::api_server::ApiServer;
use quorate_harness::process::cluster::Cluster;
use quorate_proto::etcdserverpb::RangeRequest;
use quorate_proto::mvccpb::KeyValue;
use serde::Serialize;

pub mod figures;
mod writes;

use self::figures::Impact;
use self::writes::{KEY_PREFIX, KEY_PREFIX_END, NAMESPACE, PERIOD, Writer};
use super::sample::Scale;

const REPETITIONS_PER_PAIR: u64 = 2;
/// The duration of a cut and of a freeze.
const OUTAGE: Duration = Duration::from_secs(20);
/// The writes continue for at least this time after a kill. A usual election is shorter.
const AFTER_KILL: Duration = Duration::from_secs(3);

/// The counter of the RPCs that carry the API server's writes.
const TXNS_METRIC: &str = r#"grpc_server_started_total{grpc_method="Txn""#;
/// The time between two reads of that counter.
const TRAFFIC_WINDOW: Duration = Duration::from_secs(1);
/// With more open writes, the machine is too busy for a measurement, or the cluster has not recovered.
const BACKLOG_MAX: usize = 4;
/// gRPC backs off for at most 120 s.
const RECONNECT_DEADLINE: Duration = Duration::from_secs(180);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Fault {
    Restarts,
    KilledLeader,
    CutFollower,
    CutLeader,
    FrozenFollower,
}

impl Fault {
    const ALL: [Fault; 5] = [
        Fault::Restarts,
        Fault::KilledLeader,
        Fault::CutFollower,
        Fault::CutLeader,
        Fault::FrozenFollower,
    ];

    fn text(self) -> &'static str {
        match self {
            Fault::Restarts => "each member restarts in turn",
            Fault::KilledLeader => "kill -9 of the leader",
            Fault::CutFollower => "a follower is cut off from its peers for 20 s",
            Fault::CutLeader => "the leader is cut off from its peers for 20 s",
            Fault::FrozenFollower => "a follower is frozen by SIGSTOP for 20 s",
        }
    }

    fn starts_members(self) -> bool {
        matches!(self, Fault::Restarts | Fault::KilledLeader)
    }
}

/// Returns the impact of each repetition of each fault, for each of the programs. Calls `say` with each impact.
pub fn measure<const PROGRAMS: usize>(
    programs: [&Program; PROGRAMS],
    scale: &Scale,
    kube_apiserver: &Path,
    say: &mut dyn FnMut(&str),
) -> anyhow::Result<[Vec<Impact>; PROGRAMS]> {
    let start = |program| ControlPlane::start(program, scale.members, kube_apiserver);
    let mut planes = programs.into_iter().map(start).collect::<anyhow::Result<Vec<_>>>()?;
    let mut impacts = programs.map(|_| Vec::new());
    for fault in Fault::ALL {
        for _ in 0..(REPETITIONS_PER_PAIR * scale.pairs as u64 / scale.divisor).max(1) {
            for (at, impact) in run_on_all(&mut planes, fault)?.into_iter().enumerate() {
                say(&format!("Faults {fault:?} {}: {impact}", programs[at].name()));
                impacts[at].push(impact);
            }
        }
    }
    for (plane, program) in planes.iter().zip(programs) {
        plane.check_acknowledged()?;
        let (name, count) = (program.name(), plane.acknowledged.len());
        say(&format!("Faults {name}: each member has all {count} acknowledged writes"));
    }
    Ok(impacts)
}

fn run_on_all(planes: &mut [ControlPlane], fault: Fault) -> anyhow::Result<Vec<Impact>> {
    let run = move |plane: &mut ControlPlane| {
        let name = plane.cluster[0].name();
        plane.run(fault).with_context(|| format!("{fault:?} failed on {name}"))
    };
    if fault.starts_members() {
        return planes.iter_mut().map(run).collect();
    }
    std::thread::scope(|threads| {
        let runs: Vec<_> =
            planes.iter_mut().map(|plane| threads.spawn(move || run(plane))).collect();
        runs.into_iter().map(|run| run.join().expect("a fault does not panic")).collect()
    })
}

/// A cluster with its API server.
struct ControlPlane {
    api_server: ApiServer,
    cluster: Cluster,
    /// The number of writes until now, which makes the names of the objects unique.
    write_count: usize,
    /// The names of the objects whose creation was acknowledged.
    acknowledged: Vec<String>,
}

impl ControlPlane {
    fn start(program: &Program, members: usize, kube_apiserver: &Path) -> anyhow::Result<Self> {
        let cluster = Cluster::start(program, members)?;
        let mut api_server = ApiServer::spawn(kube_apiserver, &cluster.urls())?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            api_server.wait_ready().await?;
            api_server.client().await?.create("/api/v1/namespaces", NAMESPACE.to_owned()).await
        })?;
        Ok(Self { api_server, cluster, write_count: 0, acknowledged: Vec::new() })
    }

    /// Runs one repetition, and leaves all members running.
    fn run(&mut self, fault: Fault) -> anyhow::Result<Impact> {
        let writer = Writer::start(&self.api_server, self.write_count)?;
        wait_for_traffic(&self.cluster, &writer)?;
        let leader = self.cluster.leader()?;
        // A write is in flight for a small part of its period. The fault must be able to hit each part.
        sleep(PERIOD.mul_f64(fastrand::f64()));

        let began = Instant::now();
        inject(&mut self.cluster, &writer, fault, leader)?;
        let ended = Instant::now();

        let writes = writer.stop();
        if fault == Fault::KilledLeader {
            self.cluster.restart(leader)?;
        }
        self.cluster.check_running()?;
        self.write_count += writes.len();
        let acknowledged = writes.iter().filter(|write| write.error.is_none());
        self.acknowledged.extend(acknowledged.map(|write| write.name.clone()));
        Ok(Impact::new(fault, began..ended, writes))
    }

    /// Reads the members themselves, because the API server lists from its cache.
    fn check_acknowledged(&self) -> anyhow::Result<()> {
        let request = RangeRequest {
            key: KEY_PREFIX.into(),
            range_end: KEY_PREFIX_END.into(),
            keys_only: true,
            ..RangeRequest::default()
        };
        for (member, url) in self.cluster.urls().iter().enumerate() {
            let (response, _) = Session::open(url)?.range(request.clone())?;
            let keys = response.kvs.into_iter().map(|kv| Ok(KeyValue::decode(kv)?.key));
            let keys = keys.collect::<anyhow::Result<BTreeSet<_>>>()?;
            let is_lost = |name: &&String| !keys.contains(format!("{KEY_PREFIX}{name}").as_bytes());
            let lost: Vec<&String> = self.acknowledged.iter().filter(is_lost).collect();
            let program = self.cluster[member].name();
            ensure!(lost.is_empty(), "member {member} of {program} lacks the writes {lost:?}");
        }
        Ok(())
    }
}

/// Causes a fault, and returns at its end. A killed member stays down.
fn inject(
    cluster: &mut Cluster,
    writer: &Writer,
    fault: Fault,
    leader: usize,
) -> anyhow::Result<()> {
    let followers = cluster.others(leader);
    let follower = fastrand::choice(&followers).copied().context("the leader has no follower")?;
    match fault {
        Fault::Restarts => {
            // The leader comes last, so that each repetition stops exactly one leader.
            for member in followers.into_iter().chain([leader]) {
                cluster.terminate(member)?;
                cluster.restart(member)?;
                wait_for_traffic(cluster, writer)?;
            }
        }
        Fault::KilledLeader => {
            cluster.kill(leader)?;
            sleep(AFTER_KILL);
            cluster.leader_among(&followers)?;
        }
        Fault::CutFollower | Fault::CutLeader => {
            cluster.links().isolate(if fault == Fault::CutLeader { leader } else { follower });
            sleep(OUTAGE);
            cluster.links().heal();
        }
        Fault::FrozenFollower => {
            cluster[follower].pause()?;
            sleep(OUTAGE);
            cluster[follower].resume()?;
        }
    }
    Ok(())
}

/// Waits until the members have a leader and all their peers, and each member gets its share of the writes in time.
fn wait_for_traffic(cluster: &Cluster, writer: &Writer) -> anyhow::Result<()> {
    cluster.leader()?;
    cluster.wait_connected()?;

    let members = cluster.urls().len();
    // Round robin gives each connected member an equal share. The API server's own writes are far rarer.
    let txns_min = TRAFFIC_WINDOW.div_duration_f64(PERIOD) / members as f64 * 0.75;
    let counters = || -> anyhow::Result<Vec<f64>> {
        (0..members).map(|member| cluster[member].metric(TXNS_METRIC)).collect()
    };
    let deadline = Instant::now() + RECONNECT_DEADLINE;
    let mut before = counters()?;
    loop {
        sleep(TRAFFIC_WINDOW);
        let after = counters()?;
        let txns: Vec<f64> = after.iter().zip(&before).map(|(now, then)| now - then).collect();
        let backlog = writer.backlog();
        if backlog <= BACKLOG_MAX && txns.iter().all(|count| *count >= txns_min) {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "the writes are not steady after {RECONNECT_DEADLINE:?}: {backlog} are open, \
             and the members got {txns:?} in the last second; close other programs"
        );
        before = after;
    }
}

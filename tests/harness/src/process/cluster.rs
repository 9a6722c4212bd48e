//! Clusters of server processes whose members can be killed, paused and cut off from each other.
//!
//! ```no_run
//! use quorate_harness::process::{Program, cluster::Cluster};
//!
//! let mut cluster = Cluster::start(&Program::etcd("etcd".into()), 3)?;
//! let leader = cluster.leader()?;
//! cluster.links().isolate(leader);
//! println!("member {} leads now", cluster.leader_among(&cluster.others(leader))?);
//! # anyhow::Ok(())
//! ```

use std::fs::DirEntry;
use std::ops::Index;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use parking_lot::Mutex;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::{MoveLeaderRequest, StatusRequest, StatusResponse};
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::links::Links;
use super::{Kind, POLL, Ports, Program, START_DEADLINE, Server};
use crate::wait::poll;

/// The longest wait for an election. It takes one to two seconds on an idle machine.
const ELECTION_DEADLINE: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of a request that is repeated.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// Gets the number, the data directory and the flags of a member before its start.
pub type Prepare<'a> = &'a dyn Fn(usize, &Path, &[String]) -> anyhow::Result<()>;

/// The running members, which `cluster[0]` and so on return.
#[derive(Debug)]
pub struct Cluster {
    members: Vec<Server>,
    /// `None` if the members connect without relays.
    links: Option<Links>,
    /// The process of each member, by which [`Links`] know who connects.
    processes: Arc<Mutex<Vec<u32>>>,
}

impl Cluster {
    /// Starts a new cluster of `count` members named `m0`, `m1` and so on, and waits until all are healthy.
    ///
    /// The members of Quorate are then connected to each other as well.
    pub fn start(program: &Program, count: usize) -> anyhow::Result<Cluster> {
        Cluster::spawn(program, count)?.healthy()
    }

    /// Starts a new cluster as [`Cluster::start`]. The members connect without relays, which would disturb measurements.
    pub fn start_direct(program: &Program, count: usize) -> anyhow::Result<Cluster> {
        Cluster::start_prepared(program, count, &|_, _, _| Ok(()))
    }

    /// Starts a new cluster as [`Cluster::start_direct`], and prepares each data directory first.
    pub fn start_prepared(
        program: &Program,
        count: usize,
        prepare: Prepare<'_>,
    ) -> anyhow::Result<Cluster> {
        Cluster::spawn_prepared(program, count, prepare)?.healthy()
    }

    /// Starts a new cluster as [`Cluster::start_prepared`], without waiting.
    pub fn spawn_prepared(
        program: &Program,
        count: usize,
        prepare: Prepare<'_>,
    ) -> anyhow::Result<Cluster> {
        let ports = (0..count).map(|_| Ports::free()).collect::<anyhow::Result<Vec<_>>>()?;
        let urls = ports.iter().map(|ports| program.url(ports.peer)).collect();
        let mut cluster = Cluster { members: Vec::new(), links: None, processes: Arc::default() };
        cluster.spawn_on(program, ports, urls, prepare)?;
        Ok(cluster)
    }

    /// Starts a new cluster as [`Cluster::start`], without waiting.
    pub fn spawn(program: &Program, count: usize) -> anyhow::Result<Cluster> {
        let ports = (0..count).map(|_| Ports::free()).collect::<anyhow::Result<Vec<_>>>()?;
        let processes = Arc::default();
        // Members know each other by the ports of the links.
        let peer_ports = ports.iter().map(|ports| ports.peer);
        let links = Links::open(program, peer_ports, Arc::clone(&processes))?;
        let urls = links.urls();
        let mut cluster = Cluster { members: Vec::new(), links: Some(links), processes };
        cluster.spawn_on(program, ports, urls, &|_, _, _| Ok(()))?;
        Ok(cluster)
    }

    /// Starts more members. `urls` are the URLs of all members for each other.
    fn spawn_on(
        &mut self,
        program: &Program,
        ports: Vec<Ports>,
        urls: Vec<String>,
        prepare: Prepare<'_>,
    ) -> anyhow::Result<()> {
        let items = urls.iter().enumerate().map(|(member, url)| format!("m{member}={url}"));
        let initial_cluster = items.collect::<Vec<_>>().join(",");
        for ports in ports {
            let member = self.members.len();
            let flags = [
                format!("--name=m{member}"),
                format!("--initial-advertise-peer-urls={}", urls[member]),
                format!("--initial-cluster={initial_cluster}"),
            ];
            // The last one of two equal flags counts, for both servers.
            let program = program.clone().with(&flags.each_ref().map(String::as_str));
            let mut processes = self.processes.lock();
            let prepare = |data_dir: &Path, _| prepare(member, data_dir, &flags);
            let server = Server::create(&program, ports, prepare)?;
            processes.push(server.pid());
            self.members.push(server);
        }
        Ok(())
    }

    /// Starts another member, without waiting. The member list has its peer URL already.
    pub fn join(&mut self, program: &Program, ports: Ports) -> anyhow::Result<()> {
        let program = program.clone().with(&["--initial-cluster-state=existing"]);
        let urls =
            self.members.iter().map(Server::peer_url).chain([program.url(ports.peer)]).collect();
        self.spawn_on(&program, vec![ports], urls, &|_, _, _| Ok(()))
    }

    fn healthy(mut self) -> anyhow::Result<Cluster> {
        for member in &mut self.members {
            member.wait_healthy(START_DEADLINE)?;
        }
        self.wait_connected()?;
        Ok(self)
    }

    /// Waits until each member of Quorate is connected to all others.
    ///
    /// A healthy follower may reach only the leader. It then loses an election, and refuses to add the first user.
    pub fn wait_connected(&self) -> anyhow::Result<()> {
        let (deadline, peers) = (Instant::now() + START_DEADLINE, self.members.len() - 1);
        for member in self.members.iter().filter(|it| peers > 0 && it.kind() == Kind::Quorate) {
            while !member.metric("etcd_network_active_peers").is_ok_and(|it| it == peers as f64) {
                ensure!(Instant::now() < deadline, "a peer is missing:\n{}", member.log_tail());
                // Each page of metrics costs the member some CPU time.
                std::thread::sleep(10 * POLL);
            }
        }
        Ok(())
    }

    /// Returns the URL of each member for clients.
    pub fn urls(&self) -> Vec<String> {
        self.members.iter().map(Server::url).collect()
    }

    /// Returns the URL of each member for clients. The leader comes first.
    pub fn urls_from_leader(&self) -> anyhow::Result<Vec<String>> {
        let mut urls = self.urls();
        urls.rotate_left(self.leader()?);
        Ok(urls)
    }

    /// Returns all members but one.
    pub fn others(&self, member: usize) -> Vec<usize> {
        (0..self.members.len()).filter(|other| *other != member).collect()
    }

    /// Returns the connections between the members.
    pub fn links(&self) -> &Links {
        self.links.as_ref().expect("members without relays are only measured")
    }

    /// Waits until all members follow the same leader, and returns it.
    pub fn leader(&self) -> anyhow::Result<usize> {
        let all: Vec<usize> = (0..self.members.len()).collect();
        self.leader_among(&all)
    }

    /// Waits until one of these members leads and the others of them follow it. Returns the leader.
    pub fn leader_among(&self, members: &[usize]) -> anyhow::Result<usize> {
        let mut known: Vec<(u64, u64)> = Vec::new();
        let mut agreed = None;
        poll(ELECTION_DEADLINE, POLL, || {
            let statuses = members.iter().filter_map(|member| self.poll_status(*member).ok());
            known = statuses.map(|status| (id(&status), status.leader)).collect();
            agreed = known.iter().position(|(id, leader)| id == leader).filter(|at| {
                known.len() == members.len()
                    && known.iter().all(|(_, leader)| *leader == known[*at].0)
            });
            Ok(agreed.is_some())
        })?;
        let Some(at) = agreed else {
            bail!("members {members:?} have no leader after {ELECTION_DEADLINE:?}: {known:x?}");
        };
        Ok(members[at])
    }

    /// Makes a member the leader.
    pub fn move_leader(&self, to: usize) -> anyhow::Result<()> {
        self.move_leader_among(&Vec::from_iter(0..self.members.len()), to)
    }

    /// As [`Cluster::move_leader`], while only these members run.
    pub fn move_leader_among(&self, members: &[usize], to: usize) -> anyhow::Result<()> {
        let target_id = id(&self.status(to)?);
        let deadline = Instant::now() + ELECTION_DEADLINE;
        loop {
            let leader = self.leader_among(members)?;
            if leader == to {
                return Ok(());
            }
            let moved = self.ask(leader, ATTEMPT_TIMEOUT, async |mut member| {
                member.move_leader(MoveLeaderRequest { target_id }).await
            });
            if let Err(error) = moved
                && Instant::now() > deadline
            {
                return Err(error);
            }
        }
    }

    /// Waits until a member follows a leader.
    pub fn wait_leader(&mut self, member: usize) -> anyhow::Result<()> {
        let has_leader = poll(START_DEADLINE, POLL, || {
            let has_leader = self.poll_status(member).is_ok_and(|status| status.leader != 0);
            if !has_leader {
                self.members[member].check_running()?;
            }
            Ok(has_leader)
        })?;
        ensure!(has_leader, "member {member} has no leader:\n{}", self.members[member].log_tail());
        Ok(())
    }

    /// Returns what a member says about itself, if it answers.
    pub fn status(&self, member: usize) -> anyhow::Result<StatusResponse> {
        self.ask(member, REQUEST_TIMEOUT, async |mut member| member.status(StatusRequest {}).await)
    }

    /// As [`Cluster::status`], for a caller that repeats the request.
    fn poll_status(&self, member: usize) -> anyhow::Result<StatusResponse> {
        self.ask(member, ATTEMPT_TIMEOUT, async |mut member| member.status(StatusRequest {}).await)
    }

    /// Waits until the stores have the version of the members. etcd sets it up to five seconds after its start.
    pub fn wait_store_versions(&self) -> anyhow::Result<()> {
        for member in 0..self.members.len() {
            let is_current =
                || Ok(self.poll_status(member).is_ok_and(|status| has_store_version(&status)));
            ensure!(
                poll(START_DEADLINE, POLL, is_current)?,
                "member {member} has an old store version"
            );
        }
        Ok(())
    }

    fn ask<T: Send>(
        &self,
        member: usize,
        timeout: Duration,
        request: impl AsyncFnOnce(MaintenanceClient<Channel>) -> Result<Response<T>, Status> + Send,
    ) -> anyhow::Result<T> {
        let url = self.members[member].url();
        let run = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let ask = async {
                let member = MaintenanceClient::new(crate::load::connect(&url).await?);
                anyhow::Ok(request(member).await?.into_inner())
            };
            runtime.block_on(async { tokio::time::timeout(timeout, ask).await? })
        };
        // The caller may be a task of another runtime.
        std::thread::scope(|threads| threads.spawn(run).join()).expect("a request does not panic")
    }

    /// Returns an error if a member has ended.
    pub fn check_running(&mut self) -> anyhow::Result<()> {
        self.members.iter_mut().try_for_each(Server::check_running)
    }

    /// Ends a member with SIGKILL.
    pub fn kill(&mut self, member: usize) -> anyhow::Result<()> {
        self.members[member].kill()
    }

    /// Sends SIGTERM to a member, waits for its end, and returns its exit code.
    pub fn terminate(&mut self, member: usize) -> anyhow::Result<Option<i32>> {
        self.members[member].terminate()
    }

    /// Waits until a member ends by itself, and returns its exit code.
    pub fn wait_ended(&mut self, member: usize, within: Duration) -> anyhow::Result<Option<i32>> {
        self.members[member].wait_ended(within)
    }

    /// Starts a member again on its data directory, and waits until it is healthy.
    pub fn restart(&mut self, member: usize) -> anyhow::Result<()> {
        self.respawn(member)?;
        self.members[member].wait_healthy(START_DEADLINE)
    }

    /// Starts a member again on its data directory, without waiting.
    pub fn respawn(&mut self, member: usize) -> anyhow::Result<()> {
        self.respawn_with(member, &[])
    }

    /// As [`Cluster::respawn`], with more flags for this start.
    pub fn respawn_with(&mut self, member: usize, flags: &[&str]) -> anyhow::Result<()> {
        let mut processes = self.processes.lock();
        self.members[member].respawn_with(flags)?;
        processes[member] = self.members[member].pid();
        Ok(())
    }

    /// Waits until the log of a member has this text. Fails at once if the process ends.
    pub fn wait_log(&mut self, member: usize, text: &str) -> anyhow::Result<()> {
        self.members[member].wait_log(text, START_DEADLINE)
    }

    /// Waits until the peers of a member keep a single WAL segment. They must run with `--max-wals=1`.
    pub fn wait_wal_released(&self, member: usize) -> anyhow::Result<()> {
        for other in self.others(member) {
            let wal = self[other].data_dir().join("member/wal");
            let is_segment =
                |file: &DirEntry| file.path().extension().is_some_and(|it| it == "wal");
            let is_released =
                || Ok(std::fs::read_dir(&wal)?.flatten().filter(is_segment).count() <= 1);
            ensure!(
                poll(START_DEADLINE, POLL, is_released)?,
                "{} keeps old segments",
                wal.display()
            );
        }
        Ok(())
    }

    /// Waits until a member is healthy, which includes that it reaches the leader.
    pub fn wait_healthy(&mut self, member: usize) -> anyhow::Result<()> {
        self.members[member].wait_healthy(START_DEADLINE)
    }
}

impl Index<usize> for Cluster {
    type Output = Server;

    fn index(&self, member: usize) -> &Server {
        &self.members[member]
    }
}

impl AsMut<[Server]> for Cluster {
    fn as_mut(&mut self) -> &mut [Server] {
        &mut self.members
    }
}

/// Returns whether the store of a member has the version of the member, apart from the patch release.
pub fn has_store_version(status: &StatusResponse) -> bool {
    let minor = |version: &str| version.rsplit_once('.').map(|(minor, _)| minor.to_owned());
    minor(&status.version) == minor(&status.storage_version)
}

fn id(status: &StatusResponse) -> u64 {
    status.header.as_ref().map_or(0, |header| header.member_id)
}

//! Lists, backups, restores and new members of a store like a cluster's ([`Objects`]).
//!
//! None of them changes the size of the store. So each server fills its store once, and all its samples use that store. Each restore and
//! each new member has a fresh data directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::Context as _;
use quorate_harness::load::{Objects, Plan, Session, Work, connect};
use quorate_harness::process::usage::cpu_of_ended_children;
use quorate_harness::process::{Kind, Ports, Program, Server, strace};
use quorate_proto::etcdserverpb::cluster_client::ClusterClient;
use quorate_proto::etcdserverpb::{MemberAddRequest, MemberRemoveRequest, RangeRequest};

use super::cache::CachedFile;
use super::growth;
use super::large::{
    DEADLINE, LAST_KEY, QUOTA_FLAG, seconds_of, snapshot_command, wait_for_last_key, with_writes,
};
use super::rewrites::state_mib;
use super::rows::Group;
use super::sample::{Sample, Scale, run_on, settle, value, wait_for_key};

pub(super) const GROUPS: [Group; 6] =
    [Group::List, Group::Backup, Group::Restore, Group::CatchUp, Group::Repair, Group::Growth];

/// The fill has about so many transactions. With few, etcd would send its log to a new member instead of its database.
const TRANSACTIONS: u64 = 15_000;
/// Both servers refuse requests above 1.5 MiB.
const BATCH_MAX: u64 = 40;
const LISTS: u64 = 400;
const LIST_KEYS: u64 = 500;

/// The filled store of each program, by the path of its binary.
#[derive(Default)]
pub(super) struct Stores(BTreeMap<PathBuf, Store>);

struct Store {
    program: Program,
    server: Server,
    objects: Objects,
    /// The figures that are measured only once.
    constants: Sample,
}

impl Stores {
    /// Takes one sample of the chosen groups.
    pub(super) fn sample(
        &mut self,
        program: &Program,
        scale: &Scale,
        groups: &BTreeSet<Group>,
    ) -> anyhow::Result<Sample> {
        if !self.0.contains_key(&program.path) {
            self.0.insert(program.path.clone(), Store::fill(program, scale)?);
        }
        let store = self.0.get_mut(&program.path).expect("the store is filled");
        let mut sample = Sample::new();
        for group in GROUPS.iter().filter(|group| groups.contains(group)) {
            // The disk must not be busy with an earlier step.
            rustix::fs::syncfs(std::fs::File::open(store.server.folder())?)?;
            sample.append(&mut match group {
                Group::List => store.list(LISTS / scale.divisor)?,
                Group::Backup => store.back_up()?,
                Group::Restore => store.restore()?,
                Group::Growth => {
                    let state_path = store.server.state_path();
                    growth::sample(&mut store.server, &state_path, &store.objects, scale)?
                }
                _ => store.catch_up(*group == Group::Repair)?,
            });
        }
        sample.extend(&store.constants);
        Ok(sample)
    }
}

impl Store {
    fn fill(program: &Program, scale: &Scale) -> anyhow::Result<Self> {
        let program = program.clone().with(&[QUOTA_FLAG]);
        let mut server = Server::start(&program)?;
        let objects = Objects::new(scale.objects, scale.object_bytes);
        let batch = (scale.objects / TRANSACTIONS).clamp(1, BATCH_MAX);
        let work = Work::Create { objects: objects.clone(), batch };
        let (urls, operations) = (&[server.url()], scale.objects.div_ceil(batch));
        run_on(&mut server, &Plan { urls, clients: 32, connections: 8, operations, work })?;
        Session::open(&urls[0])?.put(LAST_KEY.into(), value(1))?;
        settle(&mut server)?;
        let constants = Sample::from([
            ("objects", scale.objects as f64),
            ("store_mib", state_mib(server.data_dir())?),
        ]);
        Ok(Self { program, server, objects, constants })
    }

    /// Locks the state store into the page cache.
    fn warm(&self) -> anyhow::Result<CachedFile> {
        CachedFile::of(&self.server.state_path())
    }

    fn cpu_s(&self) -> anyhow::Result<f64> {
        Ok(self.server.usage()?.cpu.as_secs_f64())
    }

    fn list(&mut self, operations: u64) -> anyhow::Result<Sample> {
        let _cached = self.warm()?;
        let work = Work::Get { keys: self.objects.keys().clone(), count: LIST_KEYS, token: None };
        let (urls, before_s) = (&[self.server.url()], self.cpu_s()?);
        run_on(&mut self.server, &Plan { urls, clients: 64, connections: 8, operations, work })?;
        Ok(Sample::from([("list_cpu", (self.cpu_s()? - before_s) * 1e6 / operations as f64)]))
    }

    fn snapshot_path(&self) -> PathBuf {
        self.server.folder().join("backup.db")
    }

    /// Saves a snapshot with the server's own tool, and returns the time.
    fn save(&self, file: &Path) -> anyhow::Result<f64> {
        let mut save = snapshot_command(&self.program, "etcdctl", "save", file);
        seconds_of(save.args(["--endpoints", &self.server.url()]))
    }

    fn back_up(&self) -> anyhow::Result<Sample> {
        let _cached = self.warm()?;
        let folder = tempfile::tempdir()?;
        let cpu_s = || anyhow::Ok(self.cpu_s()? + cpu_of_ended_children()?.as_secs_f64());
        let before_s = cpu_s()?;
        let time_s = self.save(&folder.path().join("backup.db"))?;
        Ok(Sample::from([("backup_time", time_s), ("backup_cpu_s", cpu_s()? - before_s)]))
    }

    fn restore_command(&self, data_dir: &Path, ports: Ports) -> Command {
        let mut command =
            snapshot_command(&self.program, "etcdutl", "restore", &self.snapshot_path());
        command.arg("--data-dir").arg(data_dir);
        command.arg(format!("--initial-advertise-peer-urls={}", ports.peer_url()));
        command.arg(format!("--initial-cluster=default={}", ports.peer_url()));
        command
    }

    /// Saves the snapshot for all restores, and counts the syncs of one restore.
    fn prepare_restores(&mut self) -> anyhow::Result<()> {
        self.save(&self.snapshot_path())?;
        let folder = tempfile::tempdir()?;
        let data_dir = folder.path().join("data");
        let counted = strace::syncs_of(&self.restore_command(&data_dir, Ports::free()?), DEADLINE)?;
        self.constants.extend(counted.map(|syncs| ("restore_syncs", syncs as f64)));
        Ok(())
    }

    /// Restores the snapshot with the server's own tool, starts the member, and waits for a linearizable read.
    fn restore(&mut self) -> anyhow::Result<Sample> {
        if !self.snapshot_path().exists() {
            self.prepare_restores()?;
        }
        let _cached = CachedFile::of(&self.snapshot_path())?;
        let mut sample = Sample::new();
        let start = Instant::now();
        let mut restored = Server::create(&self.program, Ports::free()?, |data_dir, ports| {
            let before = cpu_of_ended_children()?;
            sample.insert("restore_time", seconds_of(&mut self.restore_command(data_dir, ports))?);
            sample.insert("restore_cpu", (cpu_of_ended_children()? - before).as_secs_f64());
            Ok(())
        })?;
        let last = RangeRequest { key: LAST_KEY.into(), ..Default::default() };
        wait_for_key(&mut restored, &last, DEADLINE)?;
        sample.insert("first_read", start.elapsed().as_secs_f64());
        sample.insert("restored_mib", state_mib(restored.data_dir())?);
        Ok(sample)
    }

    /// Adds a learner, waits until it has the last key, and removes it again.
    fn catch_up(&self, repairs: bool) -> anyhow::Result<Sample> {
        let _cached = self.warm()?;
        let (url, ports) = (self.server.url(), Ports::free()?);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let client = async || anyhow::Ok(ClusterClient::new(connect(&url).await?));
        let add = MemberAddRequest { peer_ur_ls: vec![ports.peer_url()], is_learner: true };
        let added = runtime.block_on(async { anyhow::Ok(client().await?.member_add(add).await?) });
        let added = added.context("cannot add a learner")?.into_inner().member;
        let id = added.context("the response has no member")?.id;

        let members = format!("default={},learner={}", self.server.peer_url(), ports.peer_url());
        let flags = [
            "--name=learner",
            "--initial-cluster-state=existing",
            &format!("--initial-cluster={members}"),
        ];
        let (start, before_s) = (Instant::now(), self.cpu_s()?);
        let mut learner = Server::spawn(&self.program.clone().with(&flags), ports)?;
        with_writes(&url, || wait_for_last_key(&mut learner))?;
        let mut sample = Sample::from([
            ("join_time", start.elapsed().as_secs_f64()),
            ("join_cpu", self.cpu_s()? - before_s + learner.usage()?.cpu.as_secs_f64()),
        ]);
        if repairs {
            let is_etcd = self.program.kind == Kind::Etcd;
            let time_s = if is_etcd { sample["join_time"] } else { repair(&mut learner, &url)? };
            sample.insert("repair_time", time_s);
        }

        drop(learner);
        let remove =
            async { anyhow::Ok(client().await?.member_remove(MemberRemoveRequest { id }).await?) };
        runtime.block_on(remove).context("cannot remove the learner")?;
        Ok(sample)
    }
}

/// Restarts a member as one that has found damage. Returns the time until it has the last key again.
fn repair(member: &mut Server, leader_url: &str) -> anyhow::Result<f64> {
    member.kill()?;
    std::fs::write(member.data_dir().join("member/repair.json"), "corrupt")?;
    let start = Instant::now();
    member.respawn()?;
    with_writes(leader_url, || wait_for_last_key(member))?;
    let time_s = start.elapsed().as_secs_f64();
    member.wait_log("repaired the state store", DEADLINE)?;
    Ok(time_s)
}

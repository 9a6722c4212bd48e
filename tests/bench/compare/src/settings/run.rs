//! Runs one setting on a new cluster of one server.

use anyhow::{Context as _, anyhow};
use quorate_harness::load::{self, Keys, Plan, Work};
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::limits::{MemoryLimit, slow_syncs};
use quorate_harness::process::tls::TlsFiles;
use quorate_harness::process::{Program, Server};

use super::clients::{self, PRELOADED};
use super::draw::{KEY_BYTES, MEMBERS, Preload, Setting};
use super::verdict::Figures;
use crate::sample::value;

/// Lines of a member's logs that explain a loss or a slowdown.
const LOG_PHRASES: [&str; 3] = ["closed a connection", "lost the leader", "panic"];

#[derive(Debug, Default)]
pub(super) struct Run {
    /// Has a loss for each member that exited, and for a failure before the clients started.
    pub(super) members: Figures,
    /// In the order of the setting. Empty if the clients did not start.
    pub(super) clients: Vec<Figures>,
    /// Exits and excerpts of the logs.
    pub(super) notes: Vec<String>,
}

impl Run {
    /// # Errors
    /// Only if the machine cannot provide the environment. A failure of the server is a part of the result.
    pub(super) fn measure(program: &Program, setting: &Setting) -> anyhow::Result<Run> {
        let limit = setting.memory_mib.map(|mib| MemoryLimit::new(mib << 20)).transpose()?;
        let files = setting.has_tls.then(TlsFiles::new).transpose()?;
        let mut wrapper = slow_syncs(setting.sync_time)?;
        wrapper.extend(limit.iter().flat_map(MemoryLimit::wrapper));
        let program = files.iter().fold(program.clone(), Program::with_tls).wrapped(wrapper);

        let mut run = Run::default();
        let mut cluster = match Cluster::start(&program, MEMBERS) {
            Ok(cluster) => cluster,
            Err(error) => {
                run.notes.push(format!("{error:#}"));
                run.members.record_loss(&error.context("the start failed"));
                return Ok(run);
            }
        };
        let clients = run_clients(&cluster, setting);
        for (number, member) in cluster.as_mut().iter_mut().enumerate() {
            run.inspect(number, member, limit.as_ref());
        }
        match clients {
            Ok(clients) => run.clients = clients,
            Err(error) => run.members.record_loss(&error),
        }
        Ok(run)
    }

    pub(super) fn has_loss(&self) -> bool {
        self.clients.iter().chain([&self.members]).any(|figures| figures.first_loss().is_some())
    }

    fn inspect(&mut self, number: usize, member: &mut Server, limit: Option<&MemoryLimit>) {
        if limit.is_some_and(|limit| limit.has_killed(member.pid())) {
            self.members.record_loss(&anyhow!("m{number} was killed at its memory limit (OOM)"));
        } else if let Err(error) = member.check_running() {
            self.members.record_loss(&anyhow!("m{number} exited"));
            self.notes.push(format!("m{number}: {error}"));
        }
        let log = member.log();
        for phrase in LOG_PHRASES {
            let mut lines = log.lines().filter(|line| line.contains(phrase));
            if let Some(first) = lines.next() {
                self.notes.push(format!("m{number} logged {} x: {first}", 1 + lines.count()));
            }
        }
    }
}

/// Preloads over plain links, which is faster, and shapes the links when all clients have connected.
fn run_clients(cluster: &Cluster, setting: &Setting) -> anyhow::Result<Vec<Figures>> {
    preload(&cluster.urls_from_leader()?[..1], setting.preload).context("the preload failed")?;
    // A watcher at a lagging member would get events of the preload.
    for url in cluster.urls() {
        let work = Work::Get { keys: preloaded_keys(1), count: 1, token: None };
        let plan = Plan { urls: &[url], clients: 1, connections: 1, operations: 1, work };
        load::run(&plan).context("a member lags after the preload")?;
    }
    let urls = cluster.urls_from_leader()?;
    let shape = || cluster.links().shape(setting.shape);
    Ok(clients::run(setting, &urls, shape))
}

fn preload(urls: &[String], preload: Preload) -> anyhow::Result<()> {
    let keys = preloaded_keys(preload.keys);
    let operations = Work::fills(&keys);
    // Both choices keep less than 2 MB in flight.
    let clients = if preload.value_bytes < 100 { 64 } else { 8 };
    let work = Work::Fill { sets: vec![(keys, value(preload.value_bytes))] };
    load::run(&Plan { urls, clients, connections: 1, operations, work }).map(drop)
}

fn preloaded_keys(count: u64) -> Keys {
    Keys::below(PRELOADED, count, KEY_BYTES)
}

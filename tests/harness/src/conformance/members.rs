//! The processes that run the cases, and the commands that end, start and pause them.
//!
//! The members are named `m0`, `m1` and so on. `m0` leads when a session begins.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use quorate_proto::etcdserverpb::ResponseHeader;

use super::users::TlsPort;
use crate::process::cluster::Cluster;
use crate::process::{Ports, Program, Server};

/// The longest time until a removed member ends.
const END_DEADLINE: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub struct Members {
    cluster: Cluster,
    program: Program,
    /// The ports of a member that may join.
    next: Ports,
    /// The members that run and are not paused.
    running: BTreeSet<usize>,
    /// Whether a command has ended, paused or added a member.
    is_changed: bool,
}

impl Members {
    /// Starts a cluster on empty data directories.
    pub fn start(program: &Program, count: usize) -> anyhow::Result<Members> {
        Members::of(program, Cluster::start_direct(program, count)?)
    }

    /// Starts three members. The last one has another value than the others.
    pub fn start_different(program: &Program) -> anyhow::Result<Members> {
        Members::of(program, Cluster::start_different(program)?)
    }

    fn of(program: &Program, cluster: Cluster) -> anyhow::Result<Members> {
        cluster.move_leader(0)?;
        let running = (0..cluster.urls().len()).collect();
        Ok(Members {
            cluster,
            program: program.clone(),
            next: Ports::free()?,
            running,
            is_changed: false,
        })
    }

    /// Returns the URLs of the member that may join, with its name and their kinds.
    pub fn next_urls(&self) -> [(String, String, &'static str); 2] {
        let name = || format!("m{}", self.cluster.urls().len());
        [(self.next.peer_url(), name(), "peer-url"), (self.next.client_url(), name(), "client-url")]
    }

    /// Returns the URL of a member, and the header of a reply.
    pub fn reach(&self, name: &str) -> anyhow::Result<(String, ResponseHeader)> {
        let member = self.number(name)?;
        let header = self.cluster.status(member)?.header.context("a header")?;
        Ok((self.cluster[member].url(), header))
    }

    /// Returns an error if a running member has ended.
    pub fn check_running(&mut self) -> anyhow::Result<()> {
        let servers = self.cluster.as_mut();
        self.running.iter().try_for_each(|member| servers[*member].check_running())
    }

    /// Kills all members, and starts them again.
    pub fn restart(&mut self) -> anyhow::Result<()> {
        let all = 0..self.cluster.urls().len();
        all.clone().try_for_each(|member| self.cluster.kill(member))?;
        // Patient members would wait long for their election.
        let default = ["--election-timeout=1000"];
        all.clone().try_for_each(|member| self.cluster.respawn_with(member, &default))?;
        all.clone().try_for_each(|member| self.cluster.wait_leader(member))?;
        self.running = all.collect();
        self.cluster.move_leader(0)
    }

    /// Restarts a member with a second client URL, which demands certificates.
    pub fn restart_with_tls(&mut self, name: &str) -> anyhow::Result<TlsPort> {
        let member = self.number(name)?;
        let (port, flags) = TlsPort::prepare(&self.cluster[member])?;
        self.cluster.kill(member)?;
        self.cluster.respawn_with(member, &flags.iter().map(String::as_str).collect::<Vec<_>>())?;
        self.cluster.wait_leader(member)?;
        Ok(port)
    }

    /// Returns `m0`.
    pub fn first(&self) -> &Server {
        &self.cluster[0]
    }

    /// Makes `m0` the leader again. Returns false if a command has ended, paused or added a member.
    pub fn restore(&self) -> anyhow::Result<bool> {
        if !self.is_changed {
            self.cluster.move_leader(0)?;
        }
        Ok(!self.is_changed)
    }

    /// Runs a command about one member, and returns its output.
    pub fn command(&mut self, command: &str, name: &str) -> anyhow::Result<Vec<String>> {
        let member = self.number(name)?;
        self.is_changed = true;
        match command {
            "start" if member == self.cluster.urls().len() => {
                self.cluster.join(&self.program, self.next)?;
            }
            "start" => self.cluster.respawn(member)?,
            "resume" => self.cluster[member].resume()?,
            "pause" => self.cluster[member].pause()?,
            "kill" => self.cluster.kill(member)?,
            "stop" => return self.stop(member),
            "ended" => {
                self.cluster.wait_ended(member, END_DEADLINE)?;
            }
            _ => bail!("unknown command {command}"),
        }
        if matches!(command, "start" | "resume") {
            self.running.insert(member);
            self.cluster.wait_leader(member)?;
        } else {
            self.running.remove(&member);
        }
        Ok(Vec::new())
    }

    /// Ends a member with SIGTERM, and shows whether the others follow it still.
    fn stop(&mut self, member: usize) -> anyhow::Result<Vec<String>> {
        let id = self.cluster.status(member)?.header.context("a header")?.member_id;
        self.cluster.terminate(member)?;
        self.running.remove(&member);
        let mut follow = false;
        for other in &self.running {
            follow |= self.cluster.status(*other)?.leader == id;
        }
        Ok(vec![format!("others follow {}: {follow}", format_args!("m{member}"))])
    }

    fn number(&self, name: &str) -> anyhow::Result<usize> {
        let number = name.strip_prefix('m').and_then(|number| number.parse().ok());
        let number = number.with_context(|| format!("{name} is not a member such as m0"))?;
        ensure!(number <= self.cluster.urls().len(), "there is no member {name}");
        Ok(number)
    }
}

//! Starts, calls and ends real `quorate` and `etcd` processes.
//!
//! A [`Program`] is a server binary with its flags. A [`Server`] is one running process of a program, with its own
//! ports and its own data directory. Dropping a [`Server`] kills the process, so a failed test leaves nothing behind.
//!
//! ```no_run
//! use quorate_harness::process::{Program, Server};
//!
//! let server = Server::start(&Program::etcd("etcd".into()))?;
//! println!("{} uses {} bytes", server.url(), server.usage()?.anonymous_bytes);
//! # anyhow::Ok(())
//! ```

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};
use tempfile::TempDir;

pub mod api_server;
pub mod archiver;
pub mod bad_sector;
pub mod cluster;
pub mod different;
pub mod disk;
pub mod greeting;
pub mod limits;
pub mod links;
pub mod locate;
mod ports;
pub mod shape;
pub mod strace;
pub mod tls;
mod tracer;
pub mod usage;

use self::ports::free_port;
pub use self::tracer::{HungDisk, SlowDisk};
use self::usage::Usage;
use crate::wait::poll;

/// The longest time until a started server is healthy. A member with a million keys needs a few seconds.
pub const START_DEADLINE: Duration = Duration::from_secs(180);
/// The longest time between SIGTERM and the end of the process.
pub const STOP_DEADLINE: Duration = Duration::from_secs(60);

const POLL: Duration = Duration::from_millis(10);
const LOG_TAIL_LINES: usize = 15;
const HTTP_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of a request for the health, which is repeated.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);
const HTTP_REPLY_BYTES_MAX: u64 = 4 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Etcd,
    Quorate,
}

/// A server binary with its flags.
#[derive(Clone, Debug)]
pub struct Program {
    pub kind: Kind,
    pub path: PathBuf,
    /// Flags in addition to those for the data directory and the ports.
    pub flags: Vec<String>,
    /// A command that runs the binary, such as `strace` with its options. The command has to replace itself with the
    /// server or keep it as its own process, so that the process id is the server's.
    pub wrapper: Vec<String>,
    /// Whether all URLs are `https`.
    pub has_tls: bool,
}

impl Program {
    pub fn etcd(path: PathBuf) -> Program {
        Program { kind: Kind::Etcd, path, flags: Vec::new(), wrapper: Vec::new(), has_tls: false }
    }

    pub fn quorate(path: PathBuf) -> Program {
        Program {
            kind: Kind::Quorate,
            path,
            flags: Vec::new(),
            wrapper: Vec::new(),
            has_tls: false,
        }
    }

    /// Adds flags.
    #[must_use]
    pub fn with(mut self, flags: &[&str]) -> Program {
        self.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
        self
    }

    /// Sets an election timeout that a busy machine does not reach. Requests then time out after 25 s.
    ///
    /// The election after a kill of the leader takes over 10 s, and a lease lasts at least 15 s.
    #[must_use]
    pub fn patient(self) -> Program {
        self.with(&["--election-timeout=10000"])
    }

    /// Requires certificates of clients and peers.
    #[must_use]
    pub fn with_tls(mut self, files: &tls::TlsFiles) -> Program {
        self.flags.extend(files.flags());
        Program { has_tls: true, ..self }
    }

    fn url(&self, port: u16) -> String {
        format!("{}://127.0.0.1:{port}", if self.has_tls { "https" } else { "http" })
    }

    /// Runs the binary by way of another command.
    #[must_use]
    pub fn wrapped(mut self, wrapper: Vec<String>) -> Program {
        self.wrapper = wrapper;
        self
    }

    /// Returns the name for tables and messages.
    pub fn name(&self) -> &'static str {
        match self.kind {
            Kind::Etcd => "etcd",
            Kind::Quorate => "quorate",
        }
    }

    /// Returns the command that starts a single member on `data_dir` and `ports`.
    pub fn command(&self, data_dir: &Path, ports: Ports) -> Command {
        let mut words = self.wrapper.clone();
        words.push(self.path.display().to_string());
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]);
        command.arg("--name=default").arg(format!("--data-dir={}", data_dir.display()));
        for flag in ["listen-client-urls", "advertise-client-urls"] {
            command.arg(format!("--{flag}={}", self.url(ports.client)));
        }
        for flag in ["listen-peer-urls", "initial-advertise-peer-urls"] {
            command.arg(format!("--{flag}={}", self.url(ports.peer)));
        }
        if !self.flags.iter().any(|flag| flag.starts_with("--join=")) {
            command.arg(format!("--initial-cluster=default={}", self.url(ports.peer)));
        }
        command.args(&self.flags).stdin(Stdio::null());
        command
    }
}

/// The two ports of a member on 127.0.0.1.
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    pub client: u16,
    pub peer: u16,
}

impl Ports {
    /// Returns two ports on which no process listens.
    pub fn free() -> anyhow::Result<Ports> {
        Ok(Ports { client: free_port()?, peer: free_port()? })
    }

    pub fn client_url(self) -> String {
        format!("http://127.0.0.1:{}", self.client)
    }

    pub fn peer_url(self) -> String {
        format!("http://127.0.0.1:{}", self.peer)
    }
}

/// One running server process.
#[derive(Debug)]
pub struct Server {
    program: Program,
    child: Child,
    ports: Ports,
    data_dir: PathBuf,
    folder: TempDir,
}

impl Server {
    /// Starts a single member on an empty data directory and waits until it is healthy.
    ///
    /// # Errors
    /// The text of an error ends with the end of the server's log, here and in all functions that wait.
    pub fn start(program: &Program) -> anyhow::Result<Server> {
        Server::start_on(program, |_, _| Ok(()))
    }

    /// Starts a single member on a data directory that `prepare` creates, and waits until the member is healthy.
    pub fn start_on(
        program: &Program,
        prepare: impl FnOnce(&Path, Ports) -> anyhow::Result<()>,
    ) -> anyhow::Result<Server> {
        let mut server = Server::create(program, Ports::free()?, prepare)?;
        server.wait_healthy(START_DEADLINE)?;
        Ok(server)
    }

    /// Starts a member on an empty data directory, without waiting.
    pub fn spawn(program: &Program, ports: Ports) -> anyhow::Result<Server> {
        Server::create(program, ports, |_, _| Ok(()))
    }

    /// Starts a member on a data directory that `prepare` creates, without waiting.
    pub fn create(
        program: &Program,
        ports: Ports,
        prepare: impl FnOnce(&Path, Ports) -> anyhow::Result<()>,
    ) -> anyhow::Result<Server> {
        // Parallel tests together open more sockets than the usual soft limit allows.
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
        let folder = tempfile::Builder::new().prefix("quorate-test-").tempdir()?;
        let data_dir = folder.path().join("data");
        prepare(&data_dir, ports)?;
        let child = spawn(program, &data_dir, ports, &folder.path().join("log"))?;
        Ok(Server { program: program.clone(), child, ports, data_dir, folder })
    }

    /// Starts the process again on the same data directory and ports, without waiting.
    pub fn respawn(&mut self) -> anyhow::Result<()> {
        self.respawn_with(&[])
    }

    /// Chooses the binary for all later starts.
    pub fn set_binary(&mut self, path: &Path) {
        self.program.path = path.to_owned();
    }

    /// As [`Server::respawn`], with more flags for this start.
    pub fn respawn_with(&mut self, flags: &[&str]) -> anyhow::Result<()> {
        let program = self.program.clone().with(flags);
        self.child = spawn(&program, &self.data_dir, self.ports, &self.log_path())?;
        Ok(())
    }

    /// Starts the process again on the same data directory and ports, and waits until it is healthy.
    pub fn restart(&mut self) -> anyhow::Result<()> {
        self.respawn()?;
        self.wait_healthy(START_DEADLINE)
    }

    /// Polls `/health` until the server is healthy. Fails at once if the process ends.
    pub fn wait_healthy(&mut self, within: Duration) -> anyhow::Result<()> {
        let is_healthy = self.poll(within, POLL, |server| {
            let health = server.get_within("/health", HEALTH_TIMEOUT);
            Ok(health.is_ok_and(|(status, body)| status == 200 && body.contains("\"true\"")))
        })?;
        ensure!(
            is_healthy,
            "{} is not healthy after {within:?}:\n{}",
            self.name(),
            self.log_tail()
        );
        Ok(())
    }

    /// Waits until the log has this text. Fails at once if the process ends.
    pub fn wait_log(&mut self, text: &str, within: Duration) -> anyhow::Result<()> {
        let has_logged = self.poll(within, POLL, |server| Ok(server.log().contains(text)))?;
        ensure!(
            has_logged,
            "{} has not logged {text:?} after {within:?}:\n{}",
            self.name(),
            self.log_tail()
        );
        Ok(())
    }

    /// As [`poll`], but fails at once if the process exits before `holds` is true.
    pub fn poll(
        &mut self,
        within: Duration,
        pause: Duration,
        mut holds: impl FnMut(&Self) -> anyhow::Result<bool>,
    ) -> anyhow::Result<bool> {
        poll(within, pause, || {
            let has_held = holds(self)?;
            if !has_held {
                self.check_running()?;
            }
            Ok(has_held)
        })
    }

    /// Returns an error if the process has ended.
    pub fn check_running(&mut self) -> anyhow::Result<()> {
        if let Some(status) = self.child.try_wait()? {
            bail!("{} ended with {status}:\n{}", self.name(), self.log_tail());
        }
        Ok(())
    }

    /// Ends the process with SIGKILL.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        self.child.kill().context("cannot kill the server")?;
        self.child.wait()?;
        Ok(())
    }

    /// Stops the process with SIGSTOP until [`Server::resume`].
    pub fn pause(&self) -> anyhow::Result<()> {
        kill_process(Pid::from_child(&self.child), Signal::STOP).context("cannot pause the server")
    }

    /// Lets a paused process continue.
    pub fn resume(&self) -> anyhow::Result<()> {
        kill_process(Pid::from_child(&self.child), Signal::CONT).context("cannot resume the server")
    }

    /// Stops the thread that writes the log, as a disk does that hangs. The other threads go on until it is dropped.
    pub fn hang_disk(&self) -> anyhow::Result<HungDisk> {
        HungDisk::stop(nix::unistd::Pid::from_raw(self.owner_thread()?))
    }

    /// Adds `delay` to each sync of the WAL, until the result is dropped.
    pub fn slow_disk(&self, delay: Duration) -> anyhow::Result<SlowDisk> {
        SlowDisk::start(nix::unistd::Pid::from_raw(self.owner_thread()?), delay)
    }

    /// Returns the ID of the thread that writes the log.
    pub fn owner_thread(&self) -> anyhow::Result<i32> {
        for task in std::fs::read_dir(format!("/proc/{}/task", self.child.id()))? {
            let task = task?;
            if std::fs::read_to_string(task.path().join("comm"))? == "owner\n" {
                return Ok(task.file_name().to_string_lossy().parse()?);
            }
        }
        bail!("the server has no thread that writes the log")
    }

    /// Sends SIGTERM, waits for the end of the process, and returns its exit code.
    pub fn terminate(&mut self) -> anyhow::Result<Option<i32>> {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, Signal::TERM).context("cannot send SIGTERM")?;
        match wait_until(&mut self.child, STOP_DEADLINE)? {
            // etcd raises the signal again once it has stopped in order.
            Some(status) if status.signal() == Some(Signal::TERM.as_raw()) => Ok(None),
            Some(status) => Ok(status.code()),
            None => {
                bail!("{} runs {STOP_DEADLINE:?} after SIGTERM:\n{}", self.name(), self.log_tail())
            }
        }
    }

    /// Waits until the process ends by itself, and returns its exit code.
    pub fn wait_ended(&mut self, within: Duration) -> anyhow::Result<Option<i32>> {
        match wait_until(&mut self.child, within)? {
            Some(status) => Ok(status.code()),
            None => bail!("{} still runs after {within:?}:\n{}", self.name(), self.log_tail()),
        }
    }

    /// Returns status and body of a GET of one of the server's pages, such as `/metrics`.
    pub fn get(&self, path: &str) -> anyhow::Result<(u16, String)> {
        self.get_within(path, HTTP_TIMEOUT)
    }

    /// Returns the sum of the series that begin with `name`.
    pub fn metric(&self, name: &str) -> anyhow::Result<f64> {
        let (_, page) = self.get("/metrics")?;
        let lines = page.lines().filter(|line| line.starts_with(name));
        let values = lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        values.reduce(|sum, value| sum + value).with_context(|| format!("no metric {name}"))
    }

    fn get_within(&self, path: &str, timeout: Duration) -> anyhow::Result<(u16, String)> {
        let address = self.address();
        if self.program.has_tls {
            return tls::get(address, path, &tls::CLIENT);
        }
        get_plain(address, path, timeout)
    }

    /// Returns CPU time, bytes written and memory of the process until now.
    pub fn usage(&self) -> anyhow::Result<Usage> {
        Usage::of(self.pid()).with_context(|| {
            format!("{} ended while it was measured:\n{}", self.name(), self.log_tail())
        })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn kind(&self) -> Kind {
        self.program.kind
    }

    /// Returns the name of the program for tables and messages.
    pub fn name(&self) -> &'static str {
        self.program.name()
    }

    /// Returns the URL for other members.
    pub fn peer_url(&self) -> String {
        self.program.url(self.ports.peer)
    }

    /// Returns the URL for clients.
    pub fn url(&self) -> String {
        self.program.url(self.ports.client)
    }

    /// Returns the address for clients.
    pub fn address(&self) -> SocketAddr {
        SocketAddr::from((Ipv4Addr::LOCALHOST, self.ports.client))
    }

    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Returns the file with the keys and their history.
    pub fn state_path(&self) -> PathBuf {
        self.data_dir.join(match self.kind() {
            Kind::Etcd => "member/snap/db",
            Kind::Quorate => "member/state.redb",
        })
    }

    /// Returns a temporary folder on the file system of the data directory. Dropping the server deletes it.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Returns standard output and standard error of all starts of this server.
    pub fn log(&self) -> String {
        let bytes = std::fs::read(self.log_path()).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    fn log_path(&self) -> PathBuf {
        self.folder.path().join("log")
    }

    fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        let end = lines.len().saturating_sub(LOG_TAIL_LINES);
        // The stack trace of a panic can be longer than the tail, so the tail begins at the panic.
        let start = lines.iter().rposition(|line| line.starts_with("panic:")).unwrap_or(end);
        lines[start.min(end)..].iter().take(LOG_TAIL_LINES).copied().collect::<Vec<_>>().join("\n")
    }
}

/// Lets a function take one server or a whole cluster.
impl AsMut<[Server]> for Server {
    fn as_mut(&mut self) -> &mut [Server] {
        std::slice::from_mut(self)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Both fail only if the process has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the status and the text of a page.
pub fn get_plain(
    address: SocketAddr,
    path: &str,
    timeout: Duration,
) -> anyhow::Result<(u16, String)> {
    let mut stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    // A server sends a reply to HTTP/1.0 in one piece, not in chunks.
    write!(stream, "GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n")?;
    let mut reply = Vec::new();
    stream.take(HTTP_REPLY_BYTES_MAX).read_to_end(&mut reply)?;
    let reply = String::from_utf8_lossy(&reply);
    let (head, body) = reply.split_once("\r\n\r\n").context("an HTTP reply without a head")?;
    let status = head.split(' ').nth(1).and_then(|word| word.parse().ok());
    Ok((status.context("an HTTP reply without a status")?, body.to_owned()))
}

fn spawn(program: &Program, data_dir: &Path, ports: Ports, log: &Path) -> anyhow::Result<Child> {
    let log = File::options().create(true).append(true).open(log)?;
    program
        .command(data_dir, ports)
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .with_context(|| format!("cannot run {}", program.path.display()))
}

/// Waits for the end of a process. Returns `None` if it still runs after `within`.
pub fn wait_until(child: &mut Child, within: Duration) -> anyhow::Result<Option<ExitStatus>> {
    poll(within, POLL, || Ok(child.try_wait()?.is_some()))?;
    Ok(child.try_wait()?)
}

/// The exit code of a command, and what it printed.
#[derive(Debug)]
pub struct Ended {
    /// `None` if a signal ended the command.
    pub code: Option<i32>,
    /// Standard output and standard error.
    pub text: String,
}

/// Runs a command that has to end by itself within this time. Otherwise kills it and returns an error.
pub fn run_to_end(command: &mut Command, within: Duration) -> anyhow::Result<Ended> {
    let out = tempfile::NamedTempFile::new()?;
    let append = || File::options().append(true).open(out.path());
    command.stdout(append()?).stderr(append()?);
    let mut child = command.spawn().with_context(|| format!("cannot run {command:?}"))?;
    let status = wait_until(&mut child, within)?;
    if status.is_none() {
        child.kill()?;
        child.wait()?;
    }
    let text = String::from_utf8_lossy(&std::fs::read(out.path())?).into_owned();
    match status {
        Some(status) => Ok(Ended { code: status.code(), text }),
        None => bail!("{command:?} still runs after {within:?}:\n{text}"),
    }
}

//! `quorate demo`: a cluster of three members on this machine, for a first look.
//!
//! Each member is a process of this program, with its data and its log in a temporary folder. The demo reports
//! members that end and changes of the leader, and serves a console. At Ctrl-C it ends the members and removes the folder.
//!
//! With `--sample`, the demo also writes the keys of `sample`, sends its load, and runs `snapshot follow` as a fourth process.

mod sample;

use std::fs::{DirBuilder, File};
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use clap::Args;
use quorate_backup::archive::{Archive, Reader};
use quorate_backup::encryption::Keyring;
use quorate_backup::location::Location;
use quorate_base::platform;
use quorate_member::net::Connector;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::{StatusRequest, StatusResponse};
use quorate_proto::shell::shell_word;
use quorate_transport::{ClientFiles, ClientTls, TlsError};
use tokio::signal::unix::{SignalKind, signal};
use tonic::transport::Channel;

use super::certs::{self, CertsError};
use super::common::flags::Sourced;
use crate::client::{Credentials, DialOptions, Login};
use crate::console::Console;
use crate::lifecycle::StopSignals;

/// The common name of the client certificate.
const USER: &str = "root";
const NAMES: [&str; 3] = ["a", "b", "c"];
/// The name under which the demo starts this program as a member.
const MEMBER: &str = "quorate-demo-member";
/// The default port for clients. Each member takes the next free pair of ports from here on.
const FIRST_PORT: u16 = 2379;
/// Pairs of ports that are tried.
const PORT_PAIRS: usize = 50;
/// Time between two looks at the members.
const INTERVAL: Duration = Duration::from_millis(200);
/// The longest time until the cluster serves, and the longest wait for the status of one member.
const START_DEADLINE: Duration = Duration::from_secs(60);
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const CONSOLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Lines at the end of a member's log that explain why the member ended.
const LOG_LINES: usize = 10;
const UNOPTIMIZED: &str = "This build is not optimized, so do not measure it. \
                           For measurements, run `cargo run --release -- demo`.";

/// The reason why the demo ended.
#[derive(Debug, thiserror::Error)]
pub enum DemoError {
    #[error("cannot {action}: {error}")]
    Io { action: String, error: io::Error },
    #[error(
        "three members need three free pairs of ports, but from {FIRST_PORT} on most are in use; \
         end the programs that use them"
    )]
    NoPorts,
    #[error("member {name} ended during its start ({status}). The end of its log:\n{log}")]
    EndedAtStart { name: &'static str, status: ExitStatus, log: String },
    #[error(
        "the members have not formed a cluster within {} s. The end of a log:\n{log}",
        START_DEADLINE.as_secs()
    )]
    NotReady { log: String },
    #[error("all members have ended")]
    AllEnded,
    #[error(transparent)]
    Certs(#[from] CertsError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// Starts a cluster of three members on this machine, with data in a temporary directory
#[derive(Args, Clone, Copy)]
#[group(skip)]
pub struct DemoOptions {
    /// Make certificates, and require them of clients and peers
    #[arg(long = "tls")]
    has_tls: bool,
    /// Add sample data, an hour of light load, quotas and an archive
    #[arg(long = "sample")]
    has_sample: bool,
}

/// Runs the demo until SIGINT, SIGTERM or SIGHUP.
///
/// # Errors
/// Returns the reason why the cluster cannot run. The members have ended, and their data is removed.
pub fn run(options: DemoOptions) -> Result<(), DemoError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    tokio::task::LocalSet::new().block_on(&runtime.map_err(failed("start"))?, async {
        let mut stop = StopSignals::new().map_err(failed("wait for signals"))?;
        let mut hangup = signal(SignalKind::hangup()).map_err(failed("wait for signals"))?;
        if cfg!(debug_assertions) {
            say(UNOPTIMIZED)?;
        }
        let mut demo = Demo::start(options)?;
        tokio::select! {
            // Ctrl-C also ends the members. This must not look like a failure.
            biased;
            () = stop.received() => {}
            _ = hangup.recv() => {}
            ended = demo.watch(options.has_sample) => ended?,
        }
        drop(demo);
        say("\nStopped the members and removed their data.")
    })
}

/// Ends this process with the demo, if the demo has started it.
pub fn end_member_with_demo() {
    if std::env::args_os().next().is_some_and(|name| name == MEMBER) {
        // If this fails, a member only outlives a demo that is killed.
        let _ = platform::exit_with_parent();
    }
}

/// The running members. Dropping it ends them and removes their data.
struct Demo {
    folder: PathBuf,
    /// The directory of the certificates, with `--tls`.
    certs: Option<PathBuf>,
    members: Vec<DemoMember>,
    archiver: Option<Child>,
}

struct DemoMember {
    name: &'static str,
    client_url: String,
    process: Child,
    log: PathBuf,
    client: MaintenanceClient<Channel>,
    has_ended: bool,
}

impl Demo {
    fn start(DemoOptions { has_tls, has_sample }: DemoOptions) -> Result<Self, DemoError> {
        let ports = free_ports()?;
        let program = std::env::current_exe().map_err(failed("find this program"))?;
        let folder = create_folder()?;
        let scheme = if has_tls { "https" } else { "http" };
        let urls = |port: u16| format!("{scheme}://127.0.0.1:{port}");
        let peers =
            NAMES.iter().zip(&ports).map(|(name, port)| format!("{name}={}", urls(port + 1)));
        let cluster = peers.collect::<Vec<_>>().join(",");
        let certs = has_tls.then(|| folder.join("certs"));
        let mut demo = Self { certs, folder, members: Vec::new(), archiver: None };
        let quota_file = has_sample.then(|| demo.folder.join("quotas.yaml"));
        if let Some(path) = &quota_file {
            std::fs::write(path, sample::QUOTA_FILE).map_err(failed("write the quota file"))?;
        }
        let tls = demo.certs.as_deref().map(make_certificates).transpose()?;
        for (name, port) in NAMES.into_iter().zip(ports) {
            let (client_url, peer_url) = (urls(port), urls(port + 1));
            let log = demo.folder.join(format!("{name}.log"));
            let mut flags = vec![
                format!("--name={name}"),
                format!("--data-dir={}", demo.folder.join(name).display()),
                format!("--listen-client-urls={client_url}"),
                format!("--advertise-client-urls={client_url}"),
                format!("--listen-peer-urls={peer_url}"),
                format!("--initial-advertise-peer-urls={peer_url}"),
                format!("--initial-cluster={cluster}"),
                "--log-format=console".to_owned(),
                "--quorate-compact-when-full".to_owned(),
            ];
            flags.extend(demo.certs.iter().flat_map(|dir| certs::member_flags(dir, name)));
            let quota_flag = |path: &PathBuf| format!("--quorate-quota-file={}", path.display());
            flags.extend(quota_file.iter().map(quota_flag));
            let process = spawn(&program, &flags, &log).map_err(failed("start a member"))?;
            let mut connector = Connector::new(client_url.clone()).expect("the URL is valid");
            if let Some(tls) = &tls {
                connector = connector.tls(tls.clone());
            }
            let client = MaintenanceClient::new(connector.connect_lazy());
            let has_ended = false;
            demo.members.push(DemoMember { name, client_url, process, log, client, has_ended });
        }
        Ok(demo)
    }

    /// Prints the members once they serve, and then what happens to them.
    async fn watch(&mut self, has_sample: bool) -> Result<(), DemoError> {
        say("Starting three members.\n")?;
        let statuses = self.wait_until_ready().await?;
        let dial = self.dial_options();
        if has_sample {
            let written = sample::write(&dial).await.map_err(io::Error::other);
            written.map_err(failed("write the sample data"))?;
            self.start_archiver().await.map_err(failed("start the archive"))?;
        }
        // The introduction has the user export the variables of the connection.
        let console =
            Console::bind((Ipv4Addr::LOCALHOST, 0).into(), dial.clone(), String::new()).await;
        let console = console.map_err(failed("start the console"))?;
        self.introduce(&statuses, &console.url())?;
        tokio::select! {
            never = console.serve() => match never {},
            never = sample::load(&dial), if has_sample => match never {},
            ended = self.report_changes(leader(&statuses)) => ended,
        }
    }

    fn archive(&self) -> PathBuf {
        self.folder.join("archive")
    }

    /// Returns once the archive can restore the sample, so that the user may delete keys at once.
    async fn start_archiver(&mut self) -> io::Result<()> {
        let path = self.archive().display().to_string();
        let mut args = ["snapshot", "follow", &path, "--interval=1s"].map(str::to_owned).to_vec();
        args.push(format!("--endpoints={}", self.dial_options().endpoints.join(",")));
        let files = self.certs.iter().flat_map(|dir| certs::client_files(dir, USER));
        let flags = ["cacert", "cert", "key"].into_iter().zip(files);
        args.extend(flags.map(|(name, path)| format!("--{name}={}", path.display())));
        let log = self.folder.join("archiver.log");
        let archiver = self.archiver.insert(spawn(&std::env::current_exe()?, &args, &log)?);

        let deadline = Instant::now() + START_DEADLINE;
        while !is_restorable(PathBuf::from(&path)).await {
            if archiver.try_wait()?.is_some() || Instant::now() > deadline {
                let log = end_of(&log);
                return Err(io::Error::other(format!(
                    "it has no snapshot. The end of its log:\n{log}"
                )));
            }
            tokio::time::sleep(INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the paragraph about `--sample`, or nothing.
    fn describe_sample(&self) -> String {
        if self.archiver.is_none() {
            return String::new();
        }
        let prefix = sample::QUIET_PREFIX;
        let archive = shell_word(self.archive().as_os_str().as_encoded_bytes()).unwrap_or_default();
        format!(
            "The sample has keys below /shop/ and /registry/, two quotas, and an hour of light load.\n\
             Delete some keys, and bring them back:\n\n\
             quorate ctl del --prefix {prefix}\n\
             quorate ctl undelete --prefix {prefix} --yes\n\n\
             Every revision goes to the archive {archive}\n\n"
        )
    }

    fn dial_options(&self) -> DialOptions {
        let files = self.certs.as_deref().map(client_files).unwrap_or_default();
        let login = Login { files, demands_tls: false, user: None, password: None, token: None };
        DialOptions {
            endpoints: self.members.iter().map(|member| member.client_url.clone()).collect(),
            credentials: Credentials::new(login),
            dial_timeout: CONSOLE_TIMEOUT,
            command_timeout: CONSOLE_TIMEOUT,
            keepalive_time: CONSOLE_TIMEOUT,
            keepalive_timeout: CONSOLE_TIMEOUT,
            request_bytes_max: usize::MAX,
            reply_bytes_max: i32::MAX as usize,
            is_verbose: false,
            is_patient: false,
        }
    }

    async fn report_changes(&mut self, mut leader: Option<u64>) -> Result<(), DemoError> {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let statuses = self.statuses().await;
            // A leader may have exited meanwhile. That comes before its successor.
            self.report_ends()?;
            let found = self::leader(&statuses).filter(|found| Some(*found) != leader);
            let is_leader =
                |status: &Option<StatusResponse>| found.is_some() && id(status) == found;
            if let Some(at) = statuses.iter().position(is_leader) {
                leader = found;
                say(&format!("Member {} leads now.", self.members[at].name))?;
            }
        }
    }

    async fn wait_until_ready(&mut self) -> Result<Vec<Option<StatusResponse>>, DemoError> {
        let deadline = Instant::now() + START_DEADLINE;
        loop {
            if let Some((member, status)) = self.newly_ended().next() {
                let log = end_of(&member.log);
                return Err(DemoError::EndedAtStart { name: member.name, status, log });
            }
            let statuses = self.statuses().await;
            if statuses.iter().all(|status| status.as_ref().is_some_and(|found| found.leader != 0))
            {
                return Ok(statuses);
            }
            if Instant::now() > deadline {
                return Err(DemoError::NotReady { log: end_of(&self.members[0].log) });
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Returns the status of each member, or `None` for a member that does not answer.
    async fn statuses(&mut self) -> Vec<Option<StatusResponse>> {
        let mut statuses = Vec::new();
        for member in &mut self.members {
            let asked =
                tokio::time::timeout(STATUS_TIMEOUT, member.client.status(StatusRequest {}));
            let reply = if member.has_ended { None } else { asked.await.ok() };
            statuses.push(reply.and_then(Result::ok).map(tonic::Response::into_inner));
        }
        statuses
    }

    fn introduce(
        &self,
        statuses: &[Option<StatusResponse>],
        console: &str,
    ) -> Result<(), DemoError> {
        let leader = leader(statuses);
        let mut text = format!("{:6}{:25}{:11}PROCESS\n", "NAME", "CLIENT URL", "ROLE");
        for (member, status) in self.members.iter().zip(statuses) {
            let role = if id(status) == leader { "leader" } else { "follower" };
            let (name, url, process) = (member.name, &member.client_url, member.process.id());
            text.push_str(&format!("{name:6}{url:25}{role:11}{process}\n"));
        }
        let urls: Vec<&str> = self.members.iter().map(|member| &*member.client_url).collect();
        let files = self.certs.iter().flat_map(|dir| certs::client_files(dir, USER));
        let export = |(name, path): (&str, PathBuf)| {
            let path = shell_word(path.as_os_str().as_encoded_bytes()).unwrap_or_default();
            format!("export ETCDCTL_{name}={path}\n")
        };
        let tls: String = ["CACERT", "CERT", "KEY"].into_iter().zip(files).map(export).collect();
        say(&format!(
            "{text}\nTo use the cluster, run this in another terminal:\n\n\
             export ETCDCTL_ENDPOINTS={}\n{tls}\n{}\
             Data and logs are in {} until you press Ctrl-C.\n\n\
             To see the cluster in a browser, open {console}",
            urls.join(","),
            self.describe_sample(),
            self.folder.display()
        ))
    }

    fn report_ends(&mut self) -> Result<(), DemoError> {
        let ended: Vec<_> =
            self.newly_ended().map(|(member, status)| (member.name, status)).collect();
        let left = self.members.iter().filter(|member| !member.has_ended).count();
        for (name, status) in ended {
            let outlook = match left {
                0 => return Err(DemoError::AllEnded),
                1 => "The last member is no majority, so writes wait",
                _ => "The other two are a majority, so writes go on",
            };
            say(&format!("Member {name} has ended ({status}). {outlook}."))?;
        }
        Ok(())
    }

    /// Returns the members that have ended since the last call.
    fn newly_ended(&mut self) -> impl Iterator<Item = (&DemoMember, ExitStatus)> {
        self.members.iter_mut().filter(|member| !member.has_ended).filter_map(|member| {
            let status = member.process.try_wait().ok().flatten()?;
            member.has_ended = true;
            Some((&*member, status))
        })
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        // Errors say that a process has ended already, or that its data cannot be removed. Both leave nothing to do.
        let members = self.members.iter_mut().map(|member| &mut member.process);
        for process in self.archiver.iter_mut().chain(members) {
            let _ = process.kill();
            let _ = process.wait();
        }
        let _ = std::fs::remove_dir_all(&self.folder);
    }
}

async fn is_restorable(archive: PathBuf) -> bool {
    let location = Location::File(archive);
    let Some(archive) = Archive::find(&location, Keyring::default()).await else { return false };
    Reader::list_intact(&archive).await.is_ok_and(|reader| !reader.outline().ranges().is_empty())
}

/// Writes the files of `quorate certs`, and returns the settings of their client.
fn make_certificates(dir: &Path) -> Result<ClientTls, DemoError> {
    let members = NAMES.map(|name| (name.to_owned(), vec![Ipv4Addr::LOCALHOST.to_string()])).into();
    let target = Sourced { value: dir.to_owned(), typed: None };
    certs::Options { dir: target, members, clients: vec![USER.to_owned()], days: 365 }.write()?;
    Ok(ClientTls::from_files(&client_files(dir))?)
}

fn client_files(dir: &Path) -> ClientFiles {
    let [ca, cert, key] = certs::client_files(dir, USER).map(Some);
    ClientFiles { ca, cert, key, skip_verify: false }
}

/// Returns the ID of the newest leader that a member knows.
fn leader(statuses: &[Option<StatusResponse>]) -> Option<u64> {
    let led = statuses.iter().flatten().filter(|status| status.leader != 0);
    led.max_by_key(|status| status.raft_term).map(|status| status.leader)
}

fn id(status: &Option<StatusResponse>) -> Option<u64> {
    Some(status.as_ref()?.header.as_ref()?.member_id)
}

/// Returns the port for clients of each member. The next port is for its peers.
fn free_ports() -> Result<Vec<u16>, DemoError> {
    let is_free = |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    let pairs = (FIRST_PORT..).step_by(2).take(PORT_PAIRS);
    let ports: Vec<u16> =
        pairs.filter(|port| is_free(*port) && is_free(port + 1)).take(NAMES.len()).collect();
    if ports.len() < NAMES.len() {
        return Err(DemoError::NoPorts);
    }
    if ports[0] != FIRST_PORT {
        say(&format!(
            "Port {FIRST_PORT} or {} is in use, so the members use others.",
            FIRST_PORT + 1
        ))?;
    }
    Ok(ports)
}

fn create_folder() -> Result<PathBuf, DemoError> {
    let suffix =
        getrandom::u32().map_err(|error| failed("read random numbers")(io::Error::other(error)))?;
    let folder = std::env::temp_dir().join(format!("quorate-demo-{suffix:08x}"));
    let created = DirBuilder::new().mode(0o700).create(&folder);
    created.map_err(failed(&format!("create {}", folder.display())))?;
    Ok(folder)
}

/// Starts a member or an archiver whose settings are `flags` alone, without the environment of the demo.
fn spawn(program: &Path, flags: &[String], log: &Path) -> io::Result<Child> {
    let log = File::create(log)?;
    let mut command = Command::new(program);
    command.arg0(MEMBER);
    for (name, _) in std::env::vars_os() {
        if ["ETCD_", "ETCDCTL_", "QUORATE_"]
            .iter()
            .any(|prefix| name.to_string_lossy().starts_with(prefix))
        {
            command.env_remove(name);
        }
    }
    command.args(flags).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()
}

fn end_of(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
}

/// Prints a text. The demo ends if its reader is gone, and must remove the data then.
fn say(text: &str) -> Result<(), DemoError> {
    writeln!(io::stdout(), "{text}").map_err(failed("write to standard output"))
}

fn failed(action: &str) -> impl FnOnce(io::Error) -> DemoError + use<> {
    let action = action.to_owned();
    move |error| DemoError::Io { action, error }
}

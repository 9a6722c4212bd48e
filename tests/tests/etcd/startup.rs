//! Command lines, variables and files that start etcd start Quorate too, as the same member of the same cluster.

use std::fs::File;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use quorate_harness::blocking::Client;
use quorate_harness::load::connect;
use quorate_harness::process::tls::{self, TlsFiles};
use quorate_harness::process::{Ports, Program, START_DEADLINE, Server};
use quorate_harness::wait::poll;
use quorate_proto::etcdserverpb::MemberListRequest;
use quorate_proto::etcdserverpb::cluster_client::ClusterClient;
use tempfile::TempDir;

use super::{Outcome, etcd, quorate, runtime};

const POLL: Duration = Duration::from_millis(20);
const URLS: &str = "--listen-client-urls http://CLIENT --advertise-client-urls http://CLIENT \
                    --listen-peer-urls http://PEER --initial-advertise-peer-urls http://PEER";

/// The working directory and the ports of a member, which runs as a service of `Type=notify`.
struct Unit {
    folder: TempDir,
    ports: Ports,
    notifications: UnixDatagram,
    socket_name: String,
    child: Option<Child>,
}

impl Unit {
    fn new(ports: Ports) -> anyhow::Result<Self> {
        let folder = tempfile::tempdir()?;
        let socket_name = folder.path().join("notify").display().to_string();
        let notifications = UnixDatagram::bind(&socket_name)?;
        Ok(Self { folder, ports, notifications, socket_name, child: None })
    }

    /// Replaces `CLIENT` and `PEER` by addresses, and `NAMED` by the peer address with a host name.
    fn filled(&self, text: &str) -> String {
        let Ports { client, peer } = self.ports;
        text.replace("//CLIENT", &format!("//127.0.0.1:{client}"))
            .replace("//PEER", &format!("//127.0.0.1:{peer}"))
            .replace("//NAMED", &format!("//localhost:{peer}"))
    }

    fn write(&self, name: &str, text: &str) -> Outcome {
        Ok(std::fs::write(self.folder.path().join(name), self.filled(text))?)
    }

    /// Starts the program with the words of `line`. Words like `ETCD_NAME=a` are variables.
    fn spawn(&mut self, program: &Program, line: &str) -> Outcome {
        self.kill();
        let line = self.filled(&line.replace("ALL-URLS", URLS));
        let (variables, args): (Vec<_>, Vec<_>) =
            line.split_whitespace().partition(|word| word.starts_with("ETCD_"));
        let log = File::create(self.folder.path().join("log"))?;
        let mut command = Command::new(&program.path);
        command.args(args).envs(variables.iter().filter_map(|word| word.split_once('=')));
        command.env("NOTIFY_SOCKET", &self.socket_name).current_dir(&self.folder);
        self.child = Some(command.stdout(log.try_clone()?).stderr(log).spawn()?);
        Ok(())
    }

    /// Waits for `READY=1`. Returns the exit code if the process exits instead.
    fn wait(&mut self) -> anyhow::Result<Option<i32>> {
        let (deadline, mut message) = (Instant::now() + START_DEADLINE, [0; 64]);
        self.notifications.set_read_timeout(Some(POLL))?;
        while Instant::now() < deadline {
            if let Ok(length) = self.notifications.recv(&mut message) {
                ensure!(&message[..length] == b"READY=1");
                return Ok(None);
            }
            if let Some(status) = self.child.as_mut().context("it was started")?.try_wait()? {
                return Ok(Some(status.code().context("a signal ended the process")?));
            }
        }
        bail!("the member is not ready:\n{}", self.log())
    }

    fn start(&mut self, program: &Program, line: &str) -> Outcome {
        self.spawn(program, line)?;
        ensure!(self.wait()?.is_none(), "{} {line}:\n{}", program.name(), self.log());
        Ok(())
    }

    /// Returns the cluster ID, and the ID and the peer URLs of each member.
    fn cluster(&self, scheme: &str) -> anyhow::Result<String> {
        let url = self.filled(&format!("{scheme}://CLIENT"));
        let list = runtime()?.block_on(async {
            let mut client = ClusterClient::new(connect(&url).await?);
            anyhow::Ok(client.member_list(MemberListRequest { linearizable: true }).await?)
        })?;
        let list = list.into_inner();
        let mut members: Vec<_> = list.members.iter().map(|it| (it.id, &it.peer_ur_ls)).collect();
        members.sort();
        Ok(format!("{:x} {members:x?}", list.header.context("a header")?.cluster_id))
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }

    fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Both fail only if the process has exited.
            let _ = (child.kill(), child.wait());
        }
    }
}

impl Drop for Unit {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Runs `check` with etcd and with Quorate on the same ports, and compares the results.
fn assert_same(check: impl Fn(&Program, &mut Unit) -> anyhow::Result<String>) -> Outcome {
    let ports = Ports::free()?;
    let theirs = check(&etcd()?, &mut Unit::new(ports)?).context("etcd")?;
    assert_eq!(check(&quorate(), &mut Unit::new(ports)?)?, theirs);
    Ok(())
}

#[test]
fn command_lines_start_the_same_member() -> Outcome {
    for line in [
        "ALL-URLS -name=a --initial-cluster-token -x --heartbeat-interval 0x32 --election-timeout 1_000 \
         --quota-backend-bytes +0100000000 --grpc-keepalive-interval -1s --version=false \
         --log-level WARN --log-format= --tls-min-version= --auto-compaction-retention= \
         --watch-progress-notify-interval 1ms --listen-client-urls HTTP://CLIENT,http://CLIENT --",
        "ALL-URLS ETCD_NAME=a ETCD_ENABLE_V2=true --enable-pprof --unsafe-no-fsync \
         --feature-gates AllAlpha=true --feature-gates SetMemberLocalAddr=true \
         --initial-cluster default=http://localhost:2380 --listen-metrics-urls unix://metrics:0",
    ] {
        assert_same(|program, unit| unit.start(program, line).and_then(|()| unit.cluster("http")))?;
    }
    Ok(())
}

#[test]
fn initial_cluster_matters_only_without_data() -> Outcome {
    let wrong = ["x", "other=http://PEER", "a=http://127.0.0.1:1", "a=https://PEER"];
    assert_same(|program, unit| {
        let line = |list| format!("ALL-URLS --name a --initial-cluster {list}");
        for list in wrong {
            unit.spawn(program, &line(list))?;
            ensure!(unit.wait()? == Some(1), "{list}: {}", unit.log());
        }
        unit.start(program, &line("a=http://PEER"))?;
        let cluster = unit.cluster("http")?;
        for list in &wrong[..3] {
            unit.start(program, &line(list))?;
            assert_eq!(unit.cluster("http")?, cluster);
        }
        Ok(cluster)
    })
}

/// etcd does not resolve `localhost`, the only name that every machine has. So it starts with that name in both flags.
#[test]
fn listed_host_name_matches_its_address() -> Outcome {
    assert_same(|program, unit| {
        let advertised = if program.name() == "etcd" { "NAMED" } else { "PEER" };
        let flags = format!("--initial-advertise-peer-urls http://{advertised}");
        unit.start(program, &format!("ALL-URLS {flags} --initial-cluster default=http://NAMED"))?;
        unit.cluster("http")
    })
}

/// A file in the manner of etcd's sample: empty values, keys of earlier versions, cipher suites without TLS.
const SPARSE_FILE: &str = "name: 'a'
data-dir:
listen-peer-urls: http://PEER
listen-client-urls: http://CLIENT
initial-advertise-peer-urls: http://PEER
initial-cluster:
initial-cluster-token: '010'
cors:
discovery:
discovery-fallback: 'proxy'
proxy: 'off'
proxy-dial-timeout: 1000
enable-pprof: true
strict-reconfig-check: off
quota-backend-bytes: 8e9
auto-compaction-retention: '1'
client-transport-security:
  cert-file:
  client-cert-auth: false
peer-transport-security:
  allowed-cn:
cipher-suites: [
  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256
]
tls-max-version: 'TLS1.3'
";

#[test]
fn configuration_file_replaces_flags_and_variables() -> Outcome {
    assert_same(|program, unit| {
        unit.write("conf", &format!("\u{feff}{}", SPARSE_FILE.replace('\n', "\r\n")))?;
        let line = "ETCD_CONFIG_FILE=conf ETCD_NAME=b --name c";
        unit.start(program, line)?;
        ensure!(unit.folder.path().join("a.etcd/member").is_dir());
        // Unlike etcd, Quorate would refuse a first start with this flag, because the file names no directory.
        unit.start(program, &format!("{line} --data-dir d"))?;
        ensure!(!unit.folder.path().join("d").exists());
        unit.cluster("http")
    })
}

/// rke2 writes the keys of the initial cluster only for the first start.
#[test]
fn file_of_rke2_requires_client_certificates() -> Outcome {
    let files = TlsFiles::new()?;
    let [cert, key, ca] =
        ["cert", "key", "trusted-ca"].map(|name| files.path(&format!("{name}-file")));
    let tls = format!(
        "  cert-file: {cert:?}\n  client-cert-auth: true\n  key-file: {key:?}\n  trusted-ca-file: {ca:?}"
    );
    let later = format!(
        "advertise-client-urls: https://CLIENT\ndata-dir: db\nexperimental-initial-corrupt-check: true\n\
         experimental-watch-progress-notify-interval: 5000000000\nlisten-client-urls: https://CLIENT\n\
         listen-peer-urls: https://PEER\nlog-outputs:\n- stderr\nlogger: zap\nname: node-1\n\
         snapshot-count: 10000\nsocket-options:\n  reuse-address: true\n  reuse-port: true\n\
         peer-transport-security:\n{tls}\nclient-transport-security:\n{tls}\n  allowed-cn: [root]\n"
    );
    let first = format!(
        "{later}initial-advertise-peer-urls: https://PEER\ninitial-cluster: node-1=https://PEER\n\
         initial-cluster-state: new\n"
    );
    let stranger = tls::client(&tls::leaf(&tls::CA, "stranger", &[]));
    assert_same(|program, unit| {
        let mut clusters = String::new();
        for text in [&first, &later] {
            unit.write("config", text)?;
            unit.start(program, "--config-file=config")?;
            clusters += &unit.cluster("https")?;
            let address = ([127, 0, 0, 1], unit.ports.client).into();
            ensure!(tls::get(address, "/version", &stranger).is_err());
        }
        Ok(clusters)
    })
}

#[test]
fn logs_rotate_to_the_same_names() -> Outcome {
    assert_same(|program, unit| {
        unit.write("a.log", &"x".repeat((1 << 20) - 1))?;
        unit.write("a-2020-01-01T00-00-00.000.log", "")?;
        let json = r#"{"maxsize":1,"maxbackups":1,"compress":true}"#;
        let flags = format!("--enable-log-rotation --log-rotation-config-json {json}");
        unit.start(program, &format!("ALL-URLS --name a --log-outputs a.log {flags}"))?;
        let deadline = Instant::now() + START_DEADLINE;
        loop {
            let names = std::fs::read_dir(&unit.folder)?.flatten();
            let names = names.map(|entry| entry.file_name().to_string_lossy().into_owned());
            let old: Vec<_> = names.filter(|name| name.starts_with("a-")).collect();
            if old.len() == 1 && old[0].ends_with(".gz") && !old[0].contains("2020-01") {
                return Ok(old[0].replace(|c: char| c.is_ascii_digit(), "0"));
            }
            ensure!(Instant::now() < deadline, "{old:?}");
            std::thread::sleep(POLL);
        }
    })
}

#[test]
fn discovered_members_are_ready_only_together() -> Outcome {
    let ports = [Ports::free()?, Ports::free()?, Ports::free()?];
    let discover = |program: &Program| {
        let registry = Server::start(&quorate())?;
        let client = Client::open(&registry.url())?;
        client.put("/_etcd/registry/t/_config/size", "2")?;
        let flags =
            format!("ALL-URLS --discovery-token t --discovery-endpoints {}", registry.url());
        let [a, b, late] = ports.map(Unit::new);
        let (mut a, mut b, mut late) = (a?, b?, late?);
        let name = format!("quorate-test-{}", a.ports.client);
        a.notifications = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
        a.socket_name = format!("@{name}");
        a.spawn(program, &format!("{flags} --name a"))?;
        let is_in_time = poll(START_DEADLINE, POLL, || Ok(client.all(0)?.len() >= 2))?;
        ensure!(is_in_time, "{}", a.log());
        a.notifications.set_read_timeout(Some(POLL))?;
        ensure!(a.notifications.recv(&mut [0; 64]).is_err(), "ready without a cluster");
        b.start(program, &format!("{flags} --name b"))?;
        ensure!(a.wait()?.is_none(), "{}", a.log());
        late.spawn(program, &format!("{flags} --name c"))?;
        ensure!(late.wait()? == Some(1), "{}", late.log());
        let registered = client.all(0)?;
        // A member with data needs no registry.
        drop(registry);
        b.start(program, &format!("{flags} --name b"))?;
        Ok((a.cluster("http")?, registered))
    };
    assert_eq!(discover(&etcd()?).context("etcd")?, discover(&quorate())?);
    Ok(())
}

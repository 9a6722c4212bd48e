//! `quorate console` over plain HTTP: its guards, its views, and its states when the cluster fails.

mod keys;
mod undo;

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use quorate_harness::blocking::Client;
use quorate_harness::login::{Login, password};
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::{Ports, Server, run_to_end, wait_until};
use quorate_harness::tool::Tool;
use quorate_harness::wait::poll;
use quorate_proto::etcdserverpb as pb;
use rustix::process::{Pid, Signal, kill_process};

use crate::{Outcome, etcd, quorate};

const DEADLINE: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(100);

/// The address of a running console.
pub(crate) struct Address {
    host: String,
    token: String,
}

pub(crate) struct Console {
    process: Child,
    output: BufReader<ChildStdout>,
    pub(crate) address: Address,
}

impl Address {
    pub(crate) fn parse(url: &str) -> anyhow::Result<Self> {
        let rest = url.strip_prefix("http://").and_then(|rest| rest.strip_suffix("/\n"));
        let (host, token) = rest.and_then(|rest| rest.split_once('/')).context(url.to_owned())?;
        Ok(Self { host: host.into(), token: token.into() })
    }

    /// Sends a request line and headers, and returns the whole response.
    fn send(&self, head: &str) -> anyhow::Result<String> {
        let head = head.replace("$HOST", &self.host).replace("$TOKEN", &self.token);
        let mut stream = TcpStream::connect(&self.host)?;
        stream.set_read_timeout(Some(DEADLINE))?;
        stream.write_all(format!("{head}\r\nConnection: close\r\n\r\n").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response)
    }

    pub(crate) fn get(&self, route: &str) -> anyhow::Result<String> {
        self.send(&format!("GET /$TOKEN/{route} HTTP/1.1\r\nHost: $HOST"))
    }

    /// Returns the page once it has all `texts`.
    pub(crate) fn wait_for(&self, route: &str, texts: &[&str]) -> anyhow::Result<String> {
        let mut page = String::new();
        let mut missing = None;
        let is_complete = poll(DEADLINE, POLL, || {
            page = self.get(route)?;
            missing = texts.iter().find(|text| !page.contains(**text));
            Ok(missing.is_none())
        })?;
        ensure!(is_complete, "`{route}` lacks {missing:?}: {page}");
        Ok(page)
    }
}

pub(crate) fn command(endpoints: &str) -> Command {
    let mut command = Command::new(quorate().path);
    command.arg("console").env("ETCDCTL_ENDPOINTS", endpoints).stdin(Stdio::null());
    command
}

impl Console {
    pub(crate) fn start(command: &mut Command) -> anyhow::Result<Self> {
        let mut process = command.stdout(Stdio::piped()).spawn()?;
        let mut output = BufReader::new(process.stdout.take().context("the output is a pipe")?);
        let mut url = String::new();
        output.read_line(&mut url)?;
        Ok(Self { process, output, address: Address::parse(&url)? })
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        // Both fail only if the process has ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn guards_admit_only_own_pages() -> Outcome {
    let console = Console::start(&mut command(&Ports::free()?.client_url()))?;
    let page = "GET /$TOKEN/ HTTP/1.1\r\nHost: $HOST";
    let asset = "GET /$TOKEN/console.js HTTP/1.1\r\nHost: $HOST";
    let navigates = "Sec-Fetch-Site: cross-site\r\nSec-Fetch-Mode: navigate\r\nSec-Fetch-Dest";
    let cases = [
        (200, asset.to_owned()),
        (200, format!("{asset}\r\nSec-Fetch-Site: same-origin\r\nOrigin: http://$HOST")),
        // The first page is admitted, and reports the unreachable cluster.
        (503, format!("{page}\r\n{navigates}: document")),
        (403, format!("{page}\r\n{navigates}: iframe")),
        (403, format!("{asset}\r\n{navigates}: document")),
        (403, format!("{page}\r\nSec-Fetch-Site: same-site")),
        (403, format!("{page}\r\nOrigin: http://127.0.0.1:1")),
        (403, format!("{page}\r\nOrigin: null")),
        (403, format!("{page}\r\nHost: rebound.test")),
        (403, page.replace("$HOST", "rebound.test")),
        (403, page.replace("$HOST", "$HOST.rebound.test")),
        (403, page.replace("$TOKEN/", "")),
        (403, page.replace("$TOKEN", "$TOKENx")),
        (403, page.replace("$TOKEN/", "$TOKENx")),
        (403, asset.replace("$TOKEN", &"A".repeat(console.address.token.len()))),
        (405, page.replace("GET", "POST")),
        (404, page.replace("$TOKEN/", "$TOKEN/../../etc/passwd")),
        (400, page.replace("$TOKEN/", "$TOKEN/load?window=0")),
    ];
    for (status, head) in cases {
        let response = console.address.send(&head)?;
        ensure!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{head}\n{response}");
        for header in ["default-src 'none'", "frame-ancestors 'none'", "no-referrer", "no-store"] {
            ensure!(response.contains(header), "{response}");
        }
        for leak in ["unsafe-", "set-cookie", &console.address.token] {
            ensure!(!response.contains(leak), "{response}");
        }
    }

    // The console may close the connection before it has read all of a huge request.
    let huge = console.address.send(&format!("{asset}\r\nPadding: {}", "a".repeat(1 << 20)));
    ensure!(huge.map_or(true, |response| response.starts_with("HTTP/1.1 431 ")));
    Ok(())
}

#[test]
fn console_prints_one_line_and_stops() -> Outcome {
    // This stand-in for a browser records its argument.
    let dir = tempfile::tempdir()?;
    let opener = dir.path().join("xdg-open");
    std::fs::write(&opener, "#!/bin/sh\necho noise\necho \"$@\" >\"$0.args\"\n")?;
    std::fs::set_permissions(&opener, std::fs::Permissions::from_mode(0o700))?;
    let mut command = command(&Ports::free()?.client_url());
    let mut console =
        Console::start(command.args(["--open", "--user=asked"]).env("PATH", dir.path()))?;
    console.address.wait_for("space", &["The cluster is unreachable"])?;

    let deadline = Instant::now() + DEADLINE;
    let file = loop {
        let args = std::fs::read_to_string(opener.with_extension("args")).unwrap_or_default();
        if let Some(file) = args.strip_suffix('\n') {
            break file.to_owned();
        }
        ensure!(Instant::now() < deadline, "the console has opened no browser");
        std::thread::sleep(POLL);
    };
    ensure!(std::fs::metadata(&file)?.permissions().mode() & 0o077 == 0);
    ensure!(std::fs::read_to_string(&file)?.contains(&console.address.token));

    kill_process(Pid::from_child(&console.process), Signal::TERM)?;
    let status =
        wait_until(&mut console.process, DEADLINE)?.context("the console ignores SIGTERM")?;
    ensure!(status.success() && !std::fs::exists(&file)?, "{status}");
    assert_eq!(std::io::read_to_string(&mut console.output)?, "");
    Ok(())
}

#[test]
fn console_listens_only_on_loopback() -> Outcome {
    for listen in ["--listen=0.0.0.0:0", "--listen=[::]:0", "--listen=example.test:80"] {
        let ended = run_to_end(command("127.0.0.1:1").arg(listen), DEADLINE)?;
        ensure!(ended.code == Some(128) && ended.text.contains(listen), "{}", ended.text);
    }
    Ok(())
}

#[test]
fn views_show_hostile_names_as_text() -> Outcome {
    let dir = tempfile::tempdir()?;
    let quotas = dir.path().join("quotas.yaml");
    std::fs::write(&quotas, "quotas: [{prefix: '/app/<i>', keys: 8}]")?;
    let server =
        Server::start(&quorate().with(&[&format!("--quorate-quota-file={}", quotas.display())]))?;
    let console = Console::start(&mut command(&server.url()))?;
    let address = &console.address;
    address.wait_for("space", &["The store is empty"])?;

    let client = Login::anonymous(&server.url())?;
    let hostile = b"/app/<i>\"'\xe2\x80\xae\xff\n/key";
    let long = [&b"/app/"[..], &vec![b'<'; 1 << 20]].concat();
    for key in [&hostile[..], hostile, &long] {
        let put = pb::PutRequest {
            key: key.to_vec().into(),
            value: "secret".into(),
            ..Default::default()
        };
        client.send("KV/Put", put)?;
    }

    let shown = r"&#60;i&#62;\&#34;&#39;\u202e\xff\n/";
    let below = "space?prefix=/app/%3Ci%3E%22%27%E2%80%AE%FF%0A/";
    let pages = [
        address.wait_for("space", &[shown, below, "1 of 8"])?,
        address.wait_for(below, &[shown, "1 row, until a compaction", "back to revision 1<"])?,
        address.wait_for("load?window=300&sort=written", &[shown, "127.0.0.1"])?,
    ];
    for page in pages {
        ensure!(page.len() < 50_000, "{page}");
        for raw in ["<i>", "\u{202e}", "secret", " style="] {
            ensure!(!page.contains(raw), "{raw:?} in {page}");
        }
    }
    address.wait_for("", &["Leader", "Quorate 0.", "<path class=\"line color-2\""])?;
    Ok(())
}

#[test]
fn load_explains_the_reads_of_the_console() -> Outcome {
    let server = Server::start(&quorate())?;
    let console = Console::start(&mut command(&server.url()))?;
    console.address.wait_for("keys", &["The store is empty"])?;
    let page = console.address.wait_for("load?window=300", &["revision checks"])?;
    ensure!(!page.contains(r"\x00"), "{page}");
    Ok(())
}

#[test]
fn states_follow_failing_members() -> Outcome {
    let mut cluster = Cluster::start(&quorate(), 3)?;
    cluster.leader()?;
    Login::anonymous(&cluster[0].url())?.put("/app/a", "1")?;
    // The console finds the third member by itself.
    let console = Console::start(&mut command(&cluster.urls()[..2].join(",")))?;
    let address = &console.address;
    address.wait_for("load", &["3 of 3 members together", "Healthy"])?;

    cluster.kill(0)?;
    address.wait_for("load", &["2 of 3 members together", "is missing"])?;
    cluster.kill(1)?;
    address.wait_for("", &["No quorum", "1 <small>of 3 up"])?;
    address.wait_for("space", &["No quorum", "keys?key=/app/a"])?;
    cluster.kill(2)?;
    address.wait_for("", &["The cluster is unreachable"])?;
    Ok(())
}

#[test]
fn forwards_replace_advertised_urls() -> Outcome {
    let advertised = std::net::TcpListener::bind("127.0.0.1:0")?;
    advertised.set_nonblocking(true)?;
    let flag = format!("--advertise-client-urls=http://{}", advertised.local_addr()?);
    let server = Server::start(&quorate().with(&[&flag]))?;
    let console = Console::start(&mut command(&server.url()))?;
    console.address.wait_for("load", &["1 of 1 members together", "Healthy"])?;
    console.address.wait_for("space", &["No quota that you may read"])?;
    ensure!(advertised.accept().is_err(), "the console has dialed the advertised URL");
    Ok(())
}

#[test]
fn views_follow_permissions_and_renew_tokens() -> Outcome {
    let server = Server::start(&quorate().with(&["--bcrypt-cost=4"]))?;
    let root = Login::secure(&server.url())?;
    root.put("shop/a", "1")?;
    let anonymous = Console::start(&mut command(&server.url()))?;
    anonymous.address.wait_for("space", &["403 Forbidden", "Not logged in"])?;

    let user = format!("--user=shop:{}", password("shop"));
    let shop = Console::start(command(&server.url()).arg(user))?;
    shop.address.wait_for("load", &["403 Forbidden", "No permission", "the role root"])?;
    shop.address.wait_for("space", &["403 Forbidden", "No permission"])?;
    shop.address.wait_for("space?prefix=shop/", &["keys?key=shop/a"])?;

    // A new hash of the same password revokes the token.
    let change = pb::AuthUserChangePasswordRequest {
        name: "shop".into(),
        password: password("shop"),
        ..Default::default()
    };
    root.send("Auth/UserChangePassword", change)?;
    ensure!(shop.address.get("space?prefix=shop/")?.contains("keys?key=shop/a"));
    Ok(())
}

#[test]
fn views_name_the_gaps_of_etcd() -> Outcome {
    let Some(etcd) = etcd() else {
        println!("skipped: no etcd on the PATH");
        return Ok(());
    };
    let server = Server::start(&etcd)?;
    Login::anonymous(&server.url())?.put("/app/a", "1")?;
    let console = Console::start(&mut command(&server.url()))?;
    let address = &console.address;
    address
        .wait_for("space", &["The history is missing", "keys?key=/app/a", "need Quorate 0.3"])?;
    address.wait_for("load", &["Not available on this server"])?;
    address.wait_for("", &["Leader", ">etcd 3."])?;
    Ok(())
}

#[test]
fn full_etcd_shows_its_file_and_alarm() -> Outcome {
    let Some(etcd) = etcd() else {
        println!("skipped: no etcd on the PATH");
        return Ok(());
    };
    let server = Server::start(&etcd.with(&["--quota-backend-bytes=2000000"]))?;
    let client = Client::open(&server.url())?;
    let is_refused = |_| client.put("/app/a", vec![0; 50_000]).is_err();
    ensure!((0..2000).any(is_refused), "the history has not filled the store");

    let tool = Tool { path: quorate().path, endpoints: server.url() };
    let printed = tool.run(&["ctl", "usage"], "")?.out;
    let lines = Vec::from_iter(printed.lines());
    ensure!(lines[0].ends_with(": 50 kB live"), "{printed}");
    ensure!(lines[1].starts_with("The database file has "), "{printed}");
    ensure!(lines[1].ends_with("of the 2.0 MB quota.") && printed.contains("Alarm NOSPACE"));
    // The history fills the file, so a defragmentation helps only after a compaction.
    ensure!(!lines[2].contains("defrag") && printed.contains("`defrag --cluster`"), "{printed}");
    let json: serde_json::Value =
        serde_json::from_str(&tool.run(&["ctl", "usage", "-wjson"], "")?.out)?;
    ensure!(json["file_bytes"].as_u64() > Some(1_900_000) && json["alarms"][0] == "NOSPACE");

    let console = Console::start(&mut command(&server.url()))?;
    let page = console.address.wait_for("space", &["Database file", "of 2.0 MB", "NOSPACE"])?;
    ensure!(!page.contains("Share of the quota"), "{page}");
    Ok(())
}

//! `quorate demo`: three members for a first look.

use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use parking_lot::Mutex;
use quorate_harness::load::Session;
use quorate_harness::process::{get_plain, run_to_end, wait_until};
use quorate_harness::release::KilledOnDrop;
use quorate_harness::tool::Tool;
use quorate_harness::wait::poll;
use quorate_proto::etcdserverpb::RangeRequest;
use rustix::process::{Pid, Signal, kill_process};

use crate::console::Address;
use crate::{Outcome, named_binary, quorate};

const DEADLINE: Duration = Duration::from_secs(60);
/// Each `undelete` reads its 200 keys one after the other. On a busy machine, each read waits for several processes.
const TUTORIAL_DEADLINE: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(10);

/// A demo looks for free ports before its members bind them. Two demos at a time would choose the same ports.
static PORTS: Mutex<()> = Mutex::new(());

/// Reads lines until one contains `text`, and returns that line.
fn line_with(text: &str, output: &mut BufReader<ChildStdout>) -> anyhow::Result<String> {
    loop {
        let mut line = String::new();
        ensure!(output.read_line(&mut line)? > 0, "the demo ended without a line with {text:?}");
        print!("{line}");
        if line.contains(text) {
            return Ok(line);
        }
    }
}

/// Deletes the sample's products and brings them back, with the tutorial's commands and the demo's `exports`.
fn run_end_of_tutorial(exports: &str) -> Outcome {
    let page = include_str!("../../../../docs/tutorial.md");
    let section = page.split_once("## Delete a prefix").context("the section is missing")?.1;
    let commands = section.split("```").find_map(|block| block.strip_prefix("sh\n"));
    let commands = commands.context("the section has no commands")?;
    let script = format!("{exports}quorate() {{ \"$BINARY\" \"$@\"; }}\n{commands}");

    let mut shell = Command::new("sh");
    shell.env("BINARY", quorate().path);
    shell.env("ETCDCTL_DIAL_TIMEOUT", "60s").env("ETCDCTL_COMMAND_TIMEOUT", "60s");
    let ended = run_to_end(shell.args(["-ec", &script]), TUTORIAL_DEADLINE)?;
    ensure!(ended.code == Some(0), "{}", ended.text);
    for expected in ["200\n", ": 200 to restore,", ": 200 restored,"] {
        ensure!(ended.text.contains(expected), "{expected:?} is missing from:\n{}", ended.text);
    }
    Ok(())
}

#[test]
fn demo_serves_until_interrupt() -> Outcome {
    let _ports = PORTS.lock();
    // The demo has to take other ports. If this fails, another process uses the port already.
    let _default_port = TcpListener::bind((Ipv4Addr::LOCALHOST, 2379));
    let mut demo =
        KilledOnDrop(Command::new(quorate().path).arg("demo").stdout(Stdio::piped()).spawn()?);
    let mut output = BufReader::new(demo.0.stdout.take().context("the output is a pipe")?);
    if cfg!(debug_assertions) && named_binary().is_none() {
        line_with("For measurements, run `cargo run --release -- demo`", &mut output)?;
    }
    line_with("2379 or 2380 is in use", &mut output)?;
    let leader = line_with(" leader ", &mut output)?;
    let export = line_with("export ETCDCTL_ENDPOINTS=", &mut output)?;
    let folder = line_with("Data and logs are in ", &mut output)?;
    let (_, urls) = export.trim().split_once('=').context("a variable has a value")?;
    let urls: Vec<&str> = urls.split(',').collect();
    Session::open(urls[0])?.put("k".into(), "v".into())?;
    let request = RangeRequest { key: "k".into(), ..Default::default() };
    ensure!(Session::open(urls[2])?.range(request)?.0.count == 1, "the members are no cluster");
    let address = urls[0].trim_start_matches("http://").parse()?;
    let (_, metrics) = get_plain(address, "/metrics", DEADLINE)?;
    ensure!(metrics.contains("\nquorate_compact_when_full 1\n"), "history can fill the demo");

    let process = leader.split_whitespace().last().context("the table shows processes")?;
    let process = Pid::from_raw(process.parse()?).context("no process is 0")?;
    kill_process(process, Signal::KILL)?;
    line_with("has ended", &mut output)?;
    line_with("leads now", &mut output)?;

    kill_process(Pid::from_child(&demo.0), Signal::INT)?;
    let status = wait_until(&mut demo.0, DEADLINE)?.context("the demo ignores SIGINT")?;
    ensure!(status.code() == Some(0), "{status}");
    let folder = folder.split_whitespace().nth(5).context("the folder is named")?;
    ensure!(!Path::new(folder).exists(), "{folder} still exists");
    Ok(())
}

#[test]
fn sample_has_data_load_quota_and_archive() -> Outcome {
    let _ports = PORTS.lock();
    let mut demo = Command::new(quorate().path);
    let mut demo =
        KilledOnDrop(demo.args(["demo", "--sample", "--tls"]).stdout(Stdio::piped()).spawn()?);
    let mut output = BufReader::new(demo.0.stdout.take().context("the output is a pipe")?);
    let mut exports = String::new();
    for name in ["ENDPOINTS", "CACERT", "CERT", "KEY"] {
        exports += &line_with(&format!("export ETCDCTL_{name}="), &mut output)?;
    }
    let archive = line_with("to the archive ", &mut output)?;
    let archive = archive.split_whitespace().last().context("the archive is named")?;
    let console = line_with("in a browser, open ", &mut output)?;
    let console = Address::parse(console.rsplit(' ').next().unwrap_or_default())?;

    console.wait_for("space?prefix=/shop/", &["products/", "42 of 50", "Healthy"])?;
    console.wait_for("keys-value?key=/registry/deployments/shop/web", &[": Deployment"])?;
    console.wait_for("load", &["/shop/carts/"])?;
    let tool = Tool { path: quorate().path, endpoints: String::new() };
    let is_in_time = poll(DEADLINE, 50 * POLL, || {
        Ok(tool.run(&["snapshot", "history", archive], "")?.out.contains("/shop/orders/"))
    })?;
    ensure!(is_in_time, "the archive lacks the load");
    run_end_of_tutorial(&exports)?;

    kill_process(Pid::from_child(&demo.0), Signal::INT)?;
    let status = wait_until(&mut demo.0, DEADLINE)?.context("the demo ignores SIGINT")?;
    ensure!(status.success() && !Path::new(archive).exists(), "{status}");
    Ok(())
}

#[test]
fn members_end_with_killed_tls_demo() -> Outcome {
    let _ports = PORTS.lock();
    let mut demo = KilledOnDrop(
        Command::new(quorate().path).args(["demo", "--tls"]).stdout(Stdio::piped()).spawn()?,
    );
    let mut output = BufReader::new(demo.0.stdout.take().context("the output is a pipe")?);
    let export = line_with("export ETCDCTL_ENDPOINTS=https://", &mut output)?;
    line_with("export ETCDCTL_KEY=", &mut output)?;
    let folder = line_with("Data and logs are in ", &mut output)?;
    let console = line_with("in a browser, open ", &mut output)?;
    let url = console.rsplit(' ').next().unwrap_or_default();
    Address::parse(url)?.wait_for("", &["3 <small>of 3 up", "Quorate 0."])?;
    demo.0.kill()?;
    demo.0.wait()?;
    let deadline = Instant::now() + DEADLINE;
    for url in export.trim().split("https://").skip(1) {
        while TcpStream::connect(url.trim_end_matches(',')).is_ok() {
            ensure!(Instant::now() < deadline, "the member at {url} still runs");
            std::thread::sleep(POLL);
        }
    }
    let folder = folder.split_whitespace().nth(5).context("the folder is named")?;
    Ok(std::fs::remove_dir_all(folder)?)
}

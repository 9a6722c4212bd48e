//! Starts that wait, starts that are refused, and orderly stops.

use std::fs::{File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use quorate_harness::load::Session;
use quorate_harness::process::{Ended, Ports, Program, Server, run_to_end};
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::{PutRequest, RangeRequest};
use rustix::fs::{FileType, Mode, OFlags};
use tonic::transport::Channel;

use crate::{Outcome, quorate, runtime};

const RESTARTS: usize = 3;
const CALLS: usize = 20;
const DEADLINE: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(1);

#[test]
fn calls_wait_until_starting_member_leads() -> Outcome {
    let mut server = Server::start(&quorate())?;
    for _ in 0..RESTARTS {
        server.kill()?;
        server.respawn()?;
        runtime()?.block_on(async {
            let channel = connect(&mut server).await?;
            let mut calls = tokio::task::JoinSet::new();
            for number in 0..CALLS {
                calls.spawn(put_with_a_leader(channel.clone(), number));
            }
            for reply in calls.join_all().await {
                ensure!(reply.is_ok(), "{reply:?}");
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Connects as soon as the port is open. The member does not serve yet.
async fn connect(server: &mut Server) -> anyhow::Result<Channel> {
    let deadline = Instant::now() + DEADLINE;
    let endpoint = Channel::from_shared(server.url())?;
    loop {
        match endpoint.connect().await {
            Ok(channel) => return Ok(channel),
            Err(error) if Instant::now() > deadline => bail!("no connection: {error}"),
            Err(_) => server.check_running()?,
        }
        tokio::time::sleep(POLL).await;
    }
}

async fn put_with_a_leader(channel: Channel, number: usize) -> Result<(), tonic::Status> {
    let key = format!("{number}").into();
    let mut request = tonic::Request::new(PutRequest { key, ..Default::default() });
    request.metadata_mut().insert("hasleader", tonic::metadata::MetadataValue::from_static("true"));
    request.set_timeout(DEADLINE);
    KvClient::new(channel).put(request).await.map(|_| ())
}

#[test]
fn sigterm_stops_in_order() -> Outcome {
    let mut server = Server::start(&quorate())?;
    Session::open(&server.url())?.put("kept".into(), "yes".into())?;
    ensure!(server.terminate()? == Some(0), "{}", server.log());
    ensure!(server.log().contains("ready to serve client requests"), "{}", server.log());
    server.restart()?;
    ensure!(holds(&server, "kept")?, "the key is lost");
    Ok(())
}

fn holds(server: &Server, key: &'static str) -> anyhow::Result<bool> {
    let request = RangeRequest { key: key.into(), ..Default::default() };
    Ok(Session::open(&server.url())?.range(request)?.0.count == 1)
}

/// The error of a second member on the same ports has a command that starts it.
#[test]
fn second_member_starts_by_printed_command() -> Outcome {
    let ports = Ports::free()?;
    // The command names ports from ten above the taken one, which must not go to another test.
    (0..10).try_for_each(|_| Ports::free().map(drop))?;
    let mut first = Server::spawn(&quorate(), ports)?;
    first.wait_healthy(DEADLINE)?;
    let url = first.url();
    let folder = tempfile::tempdir()?;
    let program = quorate().path;
    let urls = [format!("--listen-client-urls={url}"), format!("--advertise-client-urls={url}")];
    let ended = run_to_end(Command::new(&program).args(urls).current_dir(&folder), DEADLINE)?;
    let command = ended.text.split('`').nth(1).context("no command")?.to_owned();
    let log = folder.path().join("log");
    let mut second = Command::new(&program)
        .args(command.split_whitespace().skip(1))
        .current_dir(&folder)
        .stderr(File::create(&log)?)
        .spawn()?;
    let deadline = Instant::now() + DEADLINE;
    let is_ready = || std::fs::read_to_string(&log).is_ok_and(|log| log.contains("ready to serve"));
    while !is_ready() && second.try_wait()?.is_none() && Instant::now() < deadline {
        std::thread::sleep(POLL);
    }
    let is_ready = is_ready();
    second.kill()?;
    second.wait()?;
    ensure!(is_ready, "{command}: {}", std::fs::read_to_string(&log)?);
    Ok(())
}

/// A member logs a dozen lines at its start, and as many when it stops.
#[test]
fn unwritable_log_ends_no_member() -> Outcome {
    for stderr in ["2>/dev/full", "2>&-", "2> >(:)"] {
        let script = format!("exec \"$@\" {stderr}");
        let wrapper = ["bash", "-c", &script, "bash"].map(str::to_owned);
        let mut server = Server::start(&quorate().wrapped(wrapper.into()))?;
        ensure!(server.terminate()? == Some(0), "{stderr}: {}", server.log());
    }
    Ok(())
}

/// Each write to standard error waits for its reader, because the pipe is full.
#[test]
fn unread_log_holds_up_no_member() -> Outcome {
    let folder = tempfile::tempdir()?;
    let pipe = folder.path().join("stderr");
    rustix::fs::mknodat(rustix::fs::CWD, &pipe, FileType::Fifo, Mode::RWXU, 0)?;
    let without_wait = OFlags::NONBLOCK.bits().cast_signed();
    let mut unread =
        File::options().read(true).write(true).custom_flags(without_wait).open(&pipe)?;
    while unread.write(b"line\n").is_ok() {}
    let script = format!("exec \"$@\" 2>{}", pipe.display());
    let wrapper = ["bash", "-c", &script, "bash"].map(str::to_owned);
    let mut server = Server::start(&quorate().wrapped(wrapper.into()))?;
    Session::open(&server.url())?.put("key".into(), "value".into())?;
    ensure!(server.terminate()? == Some(0), "the member did not stop in order");
    Ok(())
}

#[test]
fn readable_data_dir_is_warned_of() -> Outcome {
    const WARNING: &str = "other users can read the data directory";
    let mut server = Server::start(&quorate())?;
    ensure!(!server.log().contains(WARNING), "quorate created the folder:\n{}", server.log());
    ensure!(server.terminate()? == Some(0), "{}", server.log());
    std::fs::set_permissions(server.data_dir(), Permissions::from_mode(0o750))?;
    server.restart()?;
    server.wait_log(WARNING, DEADLINE)
}

#[test]
fn second_process_on_data_dir_is_refused() -> Outcome {
    let program = quorate();
    let mut server = Server::start(&program)?;
    let ended = start_refused(&program, server.data_dir())?;
    assert_refused(&ended, 10, &[&server.data_dir().display().to_string(), "in use"]);
    server.check_running()
}

#[test]
fn data_dir_rules_over_cluster_flags() -> Outcome {
    let flags =
        ["--initial-advertise-peer-urls=http://h:1", "--initial-cluster=default=http://h:1"];
    let program = quorate().with(&flags);
    let mut server = Server::start(&program)?;
    ensure!(server.terminate()? == Some(0), "{}", server.log());
    let other = program.with(&["--initial-cluster-token=other"]);
    let mut restarted =
        Server::start_on(&other, |data_dir, _| Ok(std::fs::rename(server.data_dir(), data_dir)?))?;
    let made_with = format!("{} and --initial-cluster-token=etcd-cluster", flags[1]);
    restarted.wait_log(&made_with, DEADLINE)?;
    ensure!(restarted.terminate()? == Some(0), "{}", restarted.log());
    Ok(())
}

#[test]
fn unknown_flag_is_refused_by_name() -> Outcome {
    let mut command = Command::new(quorate().path);
    let ended = run_to_end(command.arg("--no-such-flag=1"), DEADLINE)?;
    assert_refused(&ended, 2, &["no-such-flag"]);
    Ok(())
}

#[test]
fn missing_member_leaves_no_files() -> Outcome {
    let folder = tempfile::tempdir()?;
    let [absent, empty, log] = ["a/b", "empty", "log"].map(|name| folder.path().join(name));
    std::fs::create_dir(&empty)?;
    let wal_dir = format!("--wal-dir={}", log.display());
    let program = quorate().with(&["--initial-cluster-state=existing", &wal_dir]);
    for data_dir in [&absent, &empty] {
        assert_refused(&start_refused(&program, data_dir)?, 1, &["has no member", "--join"]);
    }
    let left = std::fs::read_dir(folder.path())?.collect::<Result<Vec<_>, _>>()?;
    ensure!(left.len() == 1, "{left:?}");
    ensure!(std::fs::read_dir(&empty)?.count() == 0, "files in {}", empty.display());
    Ok(())
}

fn start_refused(program: &Program, data_dir: &Path) -> anyhow::Result<Ended> {
    run_to_end(&mut program.command(data_dir, Ports::free()?), DEADLINE)
}

fn assert_refused(ended: &Ended, code: i32, texts: &[&str]) {
    assert_eq!(ended.code, Some(code), "{}", ended.text);
    for text in texts {
        assert!(ended.text.contains(text), "{text} is not in: {}", ended.text);
    }
}

//! The member that a save chooses, the time that it takes, and saves that run at once.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use prost::Message as _;
use quorate_harness::blocking::Client;
use quorate_harness::bucket::Bucket;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::different;
use quorate_harness::process::{Server, run_to_end};
use quorate_harness::wait::eventually;
use quorate_proto::etcdserverpb::{
    RangeResponse, ResponseHeader, SnapshotResponse, StatusResponse,
};
use quorate_proto::jobs::{
    Fault, OWNER_VARIABLE, REFUSES_STALE_VARIABLE, REPORT_VARIABLE, Report, WarningKind,
};
use serde_json::Value;

use crate::{Outcome, quorate, runtime};

/// Longer than all time limits of a save together.
const DEADLINE: Duration = Duration::from_secs(180);
const CHUNK_BYTES: usize = 8 << 10;
/// The revision that `etcdutl` and `quorate` show for a snapshot without any write.
const NO_ROWS: i64 = 0;
const NO_QUORUM: &str = "warning: no quorum has confirmed";

fn command(directory: &Path, line: &str) -> Command {
    let mut command = Command::new(quorate().path);
    command.args(line.split(' ')).current_dir(directory).env_clear();
    command
}

/// Runs a command that must end with `code`. Returns its output.
fn run(command: &mut Command, code: i32) -> Result<String> {
    let ended = run_to_end(command, DEADLINE)?;
    ensure!(ended.code == Some(code), "{command:?}: {}", ended.text);
    Ok(ended.text)
}

fn assert_saved(directory: &Path, name: &str, revision: i64) -> Outcome {
    let text = run(&mut command(directory, &format!("snapshot verify {name}")), 0)?;
    ensure!(text.contains(&format!("revision {revision},")), "expected {revision}: {text}");
    Ok(())
}

/// Returns a cluster whose last member is cut off, and a revision that only the others have.
fn cluster_with_stale_member() -> Result<(Cluster, i64)> {
    let cluster = Cluster::start(&quorate(), 3)?;
    cluster.links().isolate(2);
    let client = Client::open(&cluster[cluster.leader_among(&[0, 1])?].url())?;
    let revision = eventually(|| client.put("config", "new"))?;
    Ok((cluster, revision))
}

/// A server with a snapshot of about a megabyte, and its revision.
fn large_server() -> Result<(Server, i64)> {
    let server = Server::start(&quorate())?;
    let revision = Client::open(&server.url())?.put("key", vec![7; 1_000_000])?;
    Ok((server, revision))
}

/// Forwards one connection to a member.
#[derive(Default)]
struct Relay {
    /// The pause after each chunk of the responses.
    pause: Duration,
    /// Holds back the second half of a snapshot of [`large_server`].
    is_blocked: AtomicBool,
    has_reached_half: AtomicBool,
}

impl Relay {
    fn start(self, member: SocketAddr) -> Result<(Arc<Self>, SocketAddr)> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr()?;
        let relay = Arc::new(self);
        let shared = Arc::clone(&relay);
        thread::spawn(move || shared.forward(listener.accept()?.0, TcpStream::connect(member)?));
        Ok((relay, address))
    }

    fn blocked() -> Self {
        Self { is_blocked: true.into(), ..Self::default() }
    }

    fn forward(self: Arc<Self>, mut client: TcpStream, mut member: TcpStream) -> Outcome {
        let (mut requests, mut to_member) = (client.try_clone()?, member.try_clone()?);
        thread::spawn(move || std::io::copy(&mut requests, &mut to_member));
        let mut chunk = [0; CHUNK_BYTES];
        let mut sent_bytes = 0;
        // The test holds the other reference.
        while Arc::strong_count(&self) > 1 {
            if sent_bytes > 500_000 && self.is_blocked.load(Ordering::SeqCst) {
                self.has_reached_half.store(true, Ordering::SeqCst);
                thread::sleep(Duration::from_millis(10));
                continue;
            }
            let bytes = member.read(&mut chunk)?;
            ensure!(bytes > 0, "the member has closed the connection");
            client.write_all(&chunk[..bytes])?;
            sent_bytes += bytes;
            thread::sleep(self.pause);
        }
        Ok(())
    }
}

/// A member that responds to all requests, but is late with its snapshot.
struct LateMember {
    revision: i64,
    store_bytes: i64,
    snapshot: Vec<u8>,
    /// The health checks that arrive before the snapshot is sent. The client makes one every 5 s.
    checks: usize,
    /// Whether the member reports a queue of snapshots, in which nothing moves.
    has_stuck_queue: bool,
}

impl LateMember {
    fn start(self) -> Result<SocketAddr> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr()?;
        thread::spawn(move || runtime()?.block_on(self.serve(listener.accept()?.0)));
        Ok(address)
    }

    async fn serve(mut self, socket: TcpStream) -> Outcome {
        socket.set_nonblocking(true)?;
        let mut connection =
            h2::server::handshake(tokio::net::TcpStream::from_std(socket)?).await?;
        let header = Some(ResponseHeader { revision: self.revision, ..Default::default() });
        let mut waiting = None;
        while let Some((request, respond)) = connection.accept().await.transpose()? {
            match request.uri().path().rsplit('/').next() {
                Some("Snapshot") => waiting = Some((request, respond)),
                Some("Status") => {
                    let db_size = self.store_bytes;
                    let status = StatusResponse { header, db_size, ..Default::default() };
                    self.reply(respond, &status.encode_to_vec())?;
                }
                Some("Range") => {
                    let range = RangeResponse { header, ..Default::default() };
                    self.reply(respond, &range.encode_to_vec())?;
                }
                _ => {
                    self.checks = self.checks.saturating_sub(1);
                    self.reply(respond, &[])?;
                }
            }
            if let Some((_, respond)) = waiting.take_if(|_| self.checks == 0) {
                let blob = self.snapshot.clone().into();
                self.reply(
                    respond,
                    &SnapshotResponse { blob, ..Default::default() }.encode_to_vec(),
                )?;
            }
        }
        Ok(())
    }

    fn reply(
        &self,
        mut respond: h2::server::SendResponse<bytes::Bytes>,
        message: &[u8],
    ) -> Outcome {
        let mut head = http::Response::builder().header("content-type", "application/grpc");
        if self.has_stuck_queue {
            head = head.header("quorate-snapshot-queue", "7");
        }
        let mut body = respond.send_response(head.body(())?, false)?;
        let length = u32::try_from(message.len())?.to_be_bytes();
        body.send_data([&[0], &length[..], message].concat().into(), false)?;
        let mut trailers = http::HeaderMap::new();
        trailers.insert("grpc-status", http::HeaderValue::from(0));
        Ok(body.send_trailers(trailers)?)
    }
}

/// Saves from a member whose snapshot of revision 1 comes after `checks`, and which claims `revision`.
fn save_late(revision: i64, store_bytes: i64, checks: usize, code: i32) -> Result<String> {
    let server = Server::start(&quorate())?;
    let snapshot = std::fs::read(different::save(&server)?)?;
    let address =
        LateMember { revision, store_bytes, snapshot, checks, has_stuck_queue: false }.start()?;
    run(&mut command(server.folder(), &format!("snapshot save 1.db --endpoints={address}")), code)
}

#[test]
fn member_that_never_sends_is_left() -> Outcome {
    let text = save_late(1, 0, usize::MAX, 1)?;
    ensure!(text.contains("it responds, but sends nothing"), "{text}");
    Ok(())
}

/// The downloads ahead in the queue make no progress, as if the member's disk hung.
#[cfg_attr(long, test)]
fn member_whose_queue_never_moves_is_left() -> Outcome {
    let member = LateMember {
        revision: 1,
        store_bytes: 0,
        snapshot: Vec::new(),
        checks: usize::MAX,
        has_stuck_queue: true,
    };
    let directory = tempfile::tempdir()?;
    let line = format!("snapshot save 1.db --endpoints={}", member.start()?);
    let text = run(&mut command(directory.path(), &line), 1)?;
    ensure!(text.contains("Waiting for a turn") && text.contains("check its disk"), "{text}");
    Ok(())
}

#[test]
fn report_and_listing_name_the_same_revision() -> Outcome {
    // A store without rows is at revision 1.
    let server = Server::start(&quorate())?;
    let directory = server.folder();
    std::fs::create_dir(directory.join("target"))?;
    let mut save =
        command(directory, &format!("snapshot save target/1.db --endpoints={}", server.url()));
    run(save.env(OWNER_VARIABLE, "shop/demo").env(REPORT_VARIABLE, "report"), 0)?;
    let report = Report::decode(&std::fs::read_to_string(directory.join("report"))?);
    assert_eq!(report.and_then(|report| report.revision), Some(1));
    let listing = run(&mut command(directory, "snapshot list target --write-out=json"), 0)?;
    ensure!(listing.contains(r#""to_revision":1,"#), "{listing}");
    Ok(())
}

#[test]
fn large_store_may_begin_late() -> Outcome {
    let text = save_late(1, 1 << 30, 13, 0)?;
    ensure!(text.starts_with("Saved revision"), "{text}");
    Ok(())
}

#[test]
fn snapshot_below_the_confirmed_revision_is_refused() -> Outcome {
    let text = save_late(9, 0, 0, 1)?;
    ensure!(text.contains("ends at revision 1, but the cluster has reached 9"), "{text}");
    Ok(())
}

#[test]
fn save_passes_over_a_stale_member() -> Outcome {
    let (cluster, revision) = cluster_with_stale_member()?;
    let directory = cluster[0].folder();
    let endpoints = [2, 0, 1].map(|member| cluster[member].url()).join(",");
    for (program, name) in [("snapshot", "own.db"), ("ctl snapshot", "ctl.db")] {
        let line = format!("{program} save {name} --endpoints={endpoints}");
        let text = run(&mut command(directory, &line), 0)?;
        ensure!(!text.contains("warning"), "{text}");
        ensure!(!directory.join(format!("{name}.json")).exists());
        assert_saved(directory, name, revision)?;
    }
    Ok(())
}

#[test]
fn save_without_quorum_warns_and_is_marked() -> Outcome {
    let (mut cluster, revision) = cluster_with_stale_member()?;
    let leader = cluster.leader_among(&[0, 1])?;
    cluster.kill(1 - leader)?;
    let directory = cluster[leader].folder();
    let endpoints = [2, 1 - leader, leader].map(|member| cluster[member].url()).join(",");
    let bucket = Bucket::start()?;
    // The name of a Job's snapshot ends with the start of a UID.
    let name = "nightly-0b7e1c52.db";
    let line =
        format!("snapshot save s3://bucket/{name} --archive=s3://bucket/a --endpoints={endpoints}");

    // The second command is the retry of a Job.
    for warning in [NO_QUORUM, "warning: the earlier attempt had no quorum"] {
        let mut save = command(directory, &line);
        save.arg("--result=termination-log").envs(bucket.variables());
        save.env(OWNER_VARIABLE, "shop/demo").env(REFUSES_STALE_VARIABLE, "true");
        let text = run(save.env(REPORT_VARIABLE, "termination-log"), 3)?;
        ensure!(text.contains(warning), "{text}");
        let report = Report::decode(&std::fs::read_to_string(directory.join("termination-log"))?);
        let report = report.expect("a report");
        ensure!(
            report.warns_of(WarningKind::PossiblyStale) && report.cluster.is_some(),
            "{report:?}"
        );
        assert_eq!(report.revision, Some(revision), "the most advanced member is saved");
    }
    let mut restore =
        command(directory, &format!("snapshot restore s3://bucket/{name} --data-dir=restored"));
    let text = run(restore.envs(bucket.variables()), 0)?;
    ensure!(text.contains("was saved without a quorum"), "{text}");
    let objects = bucket.objects.lock();
    assert_eq!(
        serde_json::from_slice::<Value>(&objects[&format!("{name}.json")])?["without_quorum"],
        true
    );
    let links: Vec<_> = objects.keys().filter(|name| name.starts_with("a/bases/")).collect();
    ensure!(matches!(links[..], [link] if link.contains(".stale")), "{links:?}");
    Ok(())
}

#[test]
fn stale_save_keeps_its_file_and_fails_unless_accepted() -> Outcome {
    let (cluster, _) = cluster_with_stale_member()?;
    let url = cluster[2].url();
    let check = |flag: &str, report_file: &str, refuses: &str, code| -> Outcome {
        let directory = tempfile::tempdir()?;
        let mut save =
            command(directory.path(), &format!("snapshot save 1.db --endpoints={url}{flag}"));
        save.env(REPORT_VARIABLE, report_file).env(REFUSES_STALE_VARIABLE, refuses);
        let text = run(&mut save, code)?;
        let ends_with_error = text.lines().last().is_some_and(|line| line.contains("1.db is kept"));
        assert_eq!(ends_with_error, code == 3, "{text}");
        let report = Report::decode(&std::fs::read_to_string(directory.path().join(report_file))?);
        let report = report.expect("a report");
        assert_eq!(report.fault, (code == 3).then_some(Fault::Stale));
        ensure!(report.warns_of(WarningKind::PossiblyStale) && report.revision.is_some());
        assert_saved(directory.path(), "1.db", NO_ROWS)
    };
    // Each save waits ten seconds for a quorum. The last two run in a Job.
    thread::scope(|scope| {
        let cases = [
            ("", "report", "", 3),
            (" --accept-stale", "report", "", 0),
            ("", "termination-log", "", 0),
            ("", "termination-log", "true", 3),
        ];
        let saves = cases.map(|(flag, file, refuses, code)| {
            scope.spawn(move || check(flag, file, refuses, code))
        });
        saves.into_iter().try_for_each(|save| save.join().expect("a save does not panic"))
    })
}

#[test]
fn stale_file_never_displaces_a_current_one() -> Outcome {
    let (cluster, revision) = cluster_with_stale_member()?;
    let directory = cluster[0].folder();
    let save = |member: usize, flag: &str, code| {
        let line = format!("ctl snapshot save 1.db --endpoints={}{flag}", cluster[member].url());
        run(&mut command(directory, &line), code)
    };
    save(0, "", 0)?;
    // A time limit also shortens the wait for a quorum.
    for (flag, code) in [("", 3), (" --command-timeout=9s --accept-stale", 0)] {
        ensure!(save(2, flag, code)?.contains(NO_QUORUM));
    }
    assert_saved(directory, "1.db", NO_ROWS)?;
    assert_saved(directory, "1.db.previous-1", revision)?;
    ensure!(!directory.join("1.db.previous-2").exists());
    let manifest: Value = serde_json::from_slice(&std::fs::read(directory.join("1.db.json"))?)?;
    ensure!(manifest["without_quorum"] == true && manifest["revision"] == NO_ROWS, "{manifest}");
    for (name, warns) in [("1.db", true), ("1.db.previous-1", false)] {
        let line = format!("snapshot restore {name} --data-dir={name}.restored");
        let text = run(&mut command(directory, &line), 0)?;
        assert_eq!(text.contains("was saved without a quorum"), warns, "{text}");
    }
    save(0, "", 0)?;
    ensure!(!directory.join("1.db.json").exists(), "a current snapshot has no mark");
    Ok(())
}

#[test]
fn conversion_keeps_the_mark_of_its_source() -> Outcome {
    let (mut server, _) = large_server()?;
    let directory = tempfile::tempdir()?;
    let snapshot = |line: &str| run(&mut command(directory.path(), &format!("snapshot {line}")), 0);
    snapshot(&format!("save current.db --endpoints={}", server.url()))?;
    server.terminate()?;
    snapshot(&format!("save stale.db --data-dir={}", server.data_dir().display()))?;

    for (name, warns) in [("current", false), ("stale", true)] {
        for line in [
            format!("convert {name}.db {name}-copy.db --etcd-version=3.6"),
            format!("restore {name}-copy.db --data-dir={name}"),
        ] {
            let text = snapshot(&line)?;
            assert_eq!(text.contains("was saved without a quorum"), warns, "{line}: {text}");
        }
    }
    Ok(())
}

#[test]
fn manifest_counts_only_for_its_own_file() -> Outcome {
    let mut server = Server::start(&quorate())?;
    let directory = tempfile::tempdir()?;
    let bucket = Bucket::start()?;
    let snapshot = |line: &str| {
        run(command(directory.path(), &format!("snapshot {line}")).envs(bucket.variables()), 0)
    };
    let client = Client::open(&server.url())?;
    client.put("a", "1")?;
    snapshot(&format!("save good.db --endpoints={}", server.url()))?;
    client.put("a", "2")?;
    server.terminate()?;
    let good = std::fs::read(directory.path().join("good.db"))?;

    // Each command must warn of the original, and take the copy for a good snapshot.
    let check = |target: &str, name: &str, warns: bool| -> Outcome {
        for line in [
            format!("restore {target}/1.db --data-dir={name}"),
            format!("convert {target}/1.db {name}.db --etcd-version=3.6"),
            format!("restore {name}.db --data-dir={name}-converted"),
        ] {
            let text = snapshot(&line)?;
            assert_eq!(text.contains("without a quorum"), warns, "{line}: {text}");
        }
        let listing = snapshot(&format!("list {target}"))?;
        assert_eq!(listing.contains("describes another file"), !warns, "{listing}");
        Ok(())
    };
    for (target, name) in [("saved", "file"), ("s3://bucket", "object")] {
        snapshot(&format!("save {target}/1.db --data-dir={}", server.data_dir().display()))?;
        check(target, name, true)?;
    }
    let file = directory.path().join("saved/1.db");
    assert_eq!(file.metadata()?.len(), good.len() as u64, "the size would reveal the copy");
    std::fs::write(file, &good)?;
    bucket.objects.lock().insert("1.db".to_owned(), good.into());
    check("saved", "copied-file", false)?;
    check("s3://bucket", "copied-object", false)
}

#[test]
fn delete_removes_only_its_own_manifest() -> Outcome {
    let (mut server, _) = large_server()?;
    server.terminate()?;
    let directory = server.folder();
    std::fs::write(directory.join("2.db.json"), "{}")?;
    for name in ["1.db", "2.db"] {
        let line = format!("snapshot save {name} --data-dir={}", server.data_dir().display());
        ensure!(run(&mut command(directory, &line), 0)?.contains(NO_QUORUM));
        ensure!(directory.join(format!("{name}.json")).exists());
        run(&mut command(directory, &format!("snapshot delete {name}")), 0)?;
    }
    ensure!(!directory.join("1.db.json").exists());
    assert_eq!(std::fs::read(directory.join("2.db.json"))?, b"{}");
    Ok(())
}

#[test]
fn frozen_endpoint_leads_to_the_next() -> Outcome {
    let (frozen, (healthy, revision)) = (Server::start(&quorate())?, large_server()?);
    frozen.pause()?;
    let line = format!("snapshot save 1.db --endpoints={},{}", frozen.url(), healthy.url());
    run(&mut command(healthy.folder(), &line), 0)?;
    assert_saved(healthy.folder(), "1.db", revision)
}

#[test]
fn stalled_download_leads_to_the_next_endpoint() -> Outcome {
    let (server, revision) = large_server()?;
    let (relay, address) = Relay::blocked().start(server.address())?;
    let line = format!("snapshot save 1.db --endpoints={address},{}", server.url());
    run(&mut command(server.folder(), &line), 0)?;
    ensure!(relay.has_reached_half.load(Ordering::SeqCst));
    assert_saved(server.folder(), "1.db", revision)
}

/// The download takes longer than the limit for a stall, and than the default of `--command-timeout`.
#[test]
fn slow_download_is_not_cut() -> Outcome {
    let (server, revision) = large_server()?;
    let slow = Relay { pause: Duration::from_millis(280), ..Relay::default() };
    let (_relay, address) = slow.start(server.address())?;
    run(
        &mut command(server.folder(), &format!("ctl snapshot save 1.db --endpoints={address}")),
        0,
    )?;
    assert_saved(server.folder(), "1.db", revision)
}

#[test]
fn ctl_obeys_a_given_command_timeout() -> Outcome {
    let (server, _) = large_server()?;
    std::fs::write(server.folder().join("1.db"), "former")?;
    for (flag, variable) in [(" --command-timeout=6s", ""), ("", "6s")] {
        let (_relay, address) = Relay::blocked().start(server.address())?;
        let line = format!("ctl snapshot save 1.db --endpoints={address}{flag}");
        let text =
            run(command(server.folder(), &line).env("ETCDCTL_COMMAND_TIMEOUT", variable), 5)?;
        ensure!(text.contains("deadline exceeded after 6s"), "{text}");
    }
    assert_eq!(std::fs::read(server.folder().join("1.db"))?, b"former");
    ensure!(!server.folder().join("1.db.part").exists());
    Ok(())
}

#[test]
fn first_of_two_saves_to_finish_wins() -> Outcome {
    let (server, first_revision) = large_server()?;
    let other = Server::start(&quorate())?;
    for (second_endpoint, codes, revision) in
        [(other.url(), [1, 0], NO_ROWS), ("in^valid".to_owned(), [0, 1], first_revision)]
    {
        let directory = tempfile::tempdir()?;
        let save = |endpoint: &str, code| {
            let line = format!("snapshot save 1.db --endpoints={endpoint}");
            run(&mut command(directory.path(), &line), code)
        };
        let (relay, address) = Relay::blocked().start(server.address())?;
        let text = thread::scope(|scope| {
            let first = scope.spawn(|| save(&address.to_string(), codes[0]));
            eventually(|| {
                ensure!(relay.has_reached_half.load(Ordering::SeqCst));
                Ok(())
            })?;
            save(&second_endpoint, codes[1])?;
            relay.is_blocked.store(false, Ordering::SeqCst);
            first.join().expect("a save does not panic")
        })?;
        ensure!(codes[0] == 0 || text.contains("exists already"), "{text}");
        assert_saved(directory.path(), "1.db", revision)?;
        assert_eq!(std::fs::read_dir(directory.path())?.count(), 1);
    }
    Ok(())
}

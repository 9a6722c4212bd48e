//! The file `recover` in `--start-dir` lets a member leave a lost cluster, but never splits a cluster that is back.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::ensure;
use quorate_harness::process::{HungDisk, Ports, Server};
use tempfile::TempDir;

use super::lost_majority::{list, read};
use crate::cluster::membership::{add, put};
use crate::{Outcome, quorate, runtime};

const DEADLINE: Duration = Duration::from_secs(60);
/// A survivor with these flags gives silent members one second.
const HASTY: &[&str] = &["--heartbeat-interval=20", "--election-timeout=100"];
const WAITING: &str = "waiting for a cluster";
const SPENT: &str = "the request is spent";

/// The members a, b and c, each with its own `--start-dir`. All requests name c.
struct Trio {
    others: [Server; 2],
    c: Server,
    cluster_id: u64,
    folder: TempDir,
}

impl Trio {
    /// Starts a cluster that has one key.
    fn start() -> anyhow::Result<Self> {
        let folder = tempfile::tempdir()?;
        let ports = [Ports::free()?, Ports::free()?, Ports::free()?];
        let join = format!("--join={}", ports.map(Ports::peer_url).join(","));
        let start = |name: &str, ports| {
            let start_dir = folder.path().join(name);
            fs::create_dir(&start_dir)?;
            fs::write(start_dir.join("seed"), if name == "a" { "a" } else { "" })?;
            let own = [format!("--name={name}"), format!("--start-dir={}", start_dir.display())];
            let flags = ["--strict-reconfig-check=false", &join, &own[0], &own[1]];
            let mut server = Server::spawn(&quorate().with(&flags), ports)?;
            server.wait_healthy(DEADLINE)?;
            anyhow::Ok(server)
        };
        let a = start("a", ports[0])?;
        fs::remove_file(folder.path().join("a/seed"))?;
        add(&a, ports[1].peer_url(), false)?;
        let b = start("b", ports[1])?;
        add(&a, ports[2].peer_url(), false)?;
        let c = start("c", ports[2])?;
        runtime()?.block_on(put(&c, "k"))?;
        Ok(Self { cluster_id: list(&c)?.0, others: [a, b], c, folder })
    }

    fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name).join("recover")
    }

    fn text(&self) -> String {
        format!("{:x} c\n", self.cluster_id)
    }

    fn ask(&self) -> Outcome {
        Ok(fs::write(self.file("c"), self.text())?)
    }

    /// Replaces the files of c as the kubelet does, with these pairs of name and text.
    fn project(&self, files: &[(&str, &str)]) -> Outcome {
        let volume = self.folder.path().join("c");
        let version = tempfile::Builder::new().prefix("..").tempdir_in(&volume)?.keep();
        for (name, text) in files {
            fs::write(version.join(name), text)?;
            if !volume.join(name).is_symlink() {
                symlink(Path::new("..data").join(name), volume.join(name))?;
            }
        }
        symlink(version.strip_prefix(&volume)?, volume.join("..data_tmp"))?;
        Ok(fs::rename(volume.join("..data_tmp"), volume.join("..data"))?)
    }

    /// Makes each start of a member hang once it has read its identity: its file `recover` is a pipe without a writer.
    fn block_starts(&self, name: &str) -> Outcome {
        ensure!(Command::new("mkfifo").arg(self.file(name)).status()?.success());
        Ok(())
    }

    fn unblock_starts(&self, name: &str) -> Outcome {
        let _writer = File::options().read(true).write(true).open(self.file(name))?;
        Ok(fs::remove_file(self.file(name))?)
    }

    fn kill_all(&mut self) -> Outcome {
        self.others.iter_mut().chain([&mut self.c]).try_for_each(Server::kill)
    }

    /// Starts c alone after a power cut, and returns the cluster in which it then runs.
    fn start_c_first(&mut self) -> anyhow::Result<u64> {
        self.kill_all()?;
        respawn_until(&mut self.c, HASTY, "recovered")?;
        let identity = fs::read(self.c.data_dir().join("member/identity.json"))?;
        let identity: serde_json::Value = serde_json::from_slice(&identity)?;
        Ok(u64::from_str_radix(identity["cluster_id"].as_str().unwrap_or_default(), 16)?)
    }

    fn ensure_rejoined(&mut self, keys: i64) -> Outcome {
        self.c.wait_healthy(DEADLINE)?;
        let (cluster_id, members) = list(&self.c)?;
        ensure!((cluster_id, members.len()) == (self.cluster_id, 3), "c has left its cluster");
        ensure!(runtime()?.block_on(read(&self.c))?.0 == keys);
        Ok(())
    }

    fn ensure_recovered(&mut self) -> Outcome {
        self.c.wait_healthy(DEADLINE)?;
        let (cluster_id, members) = list(&self.c)?;
        ensure!(cluster_id != self.cluster_id && members.len() == 1, "c has not left");
        ensure!(runtime()?.block_on(read(&self.c))?.0 == 1);
        Ok(())
    }
}

fn wait_until(server: &mut Server, holds: impl Fn(&Server) -> bool) -> Outcome {
    let is_in_time =
        server.poll(DEADLINE, Duration::from_millis(10), |server| Ok(holds(server)))?;
    ensure!(is_in_time, "timed out:\n{}", server.log());
    Ok(())
}

/// Restarts a member, and waits until the new process logs `text`.
fn respawn_until(server: &mut Server, flags: &[&str], text: &str) -> Outcome {
    let before = server.log().matches(text).count();
    server.respawn_with(flags)?;
    wait_until(server, |server| server.log().matches(text).count() > before)
}

/// Restarts a member, and waits until its peer port is open.
fn respawn_listening(server: &mut Server) -> Outcome {
    server.respawn()?;
    let address = server.peer_url().replace("http://", "");
    wait_until(server, |_| std::net::TcpStream::connect(&address).is_ok())
}

/// Returns the longest wait that a survivor has logged for the starting `peer`, in seconds.
fn waited_s(survivor: &Server, peer: &Server) -> Option<u64> {
    let reason = format!("{} is starting", peer.peer_url().replace("http://", ""));
    let seconds = |line: &str| {
        let rest = line.split_once("waited_s")?.1;
        rest.split(|c: char| !c.is_ascii_digit()).find(|word| !word.is_empty())?.parse().ok()
    };
    survivor.log().lines().filter(|line| line.contains(&reason)).filter_map(seconds).max()
}

fn has_left(survivor: &Server) -> bool {
    survivor.log().contains("left the lost cluster")
}

fn is_marked(survivor: &Server) -> bool {
    let files = fs::read_dir(survivor.data_dir().join("member")).into_iter().flatten().flatten();
    files.into_iter().any(|file| file.file_name().to_string_lossy().starts_with("recover-spent-"))
}

#[test]
fn survivor_waits_for_slow_starts() -> Outcome {
    let mut trio = Trio::start()?;
    trio.c.kill()?;
    runtime()?.block_on(put(&trio.others[0], "missed by c"))?;
    trio.kill_all()?;
    trio.ask()?;
    ["a", "b"].into_iter().try_for_each(|name| trio.block_starts(name))?;
    trio.others.iter_mut().try_for_each(respawn_listening)?;

    trio.c.respawn()?;
    let is_overdue = |c: &Server| trio.others.iter().all(|peer| waited_s(c, peer) >= Some(10));
    wait_until(&mut trio.c, |c| is_overdue(c) || has_left(c))?;
    ["a", "b"].into_iter().try_for_each(|name| trio.unblock_starts(name))?;
    trio.ensure_rejoined(2)
}

/// Starts c with a request while the disks of the other members hang. Returns once c waits for them.
fn ask_beside_hanging_disks(trio: &mut Trio) -> anyhow::Result<[HungDisk; 2]> {
    // Both members have a leader now, which they will name for ever.
    trio.others.iter_mut().try_for_each(|member| member.wait_healthy(DEADLINE).map(drop))?;
    let hang = |member: &Server| {
        let disk = member.hang_disk()?;
        let mut put = Command::new(quorate().path);
        put.args(["ctl", "--endpoints", &trio.c.url(), "--command-timeout=60s", "put", "k", "v"]);
        let mut put = put.stdout(Stdio::null()).spawn()?;
        let synced = disk.run_to_sync();
        put.kill()?;
        put.wait()?;
        synced.map(|()| disk)
    };
    let hanging = [hang(&trio.others[1])?, hang(&trio.others[0])?];
    trio.c.kill()?;
    trio.ask()?;
    trio.c.respawn_with(HASTY)?;
    let has_decided = |c: &Server| c.log().contains(SPENT) || has_left(c);
    wait_until(&mut trio.c, |c| c.log().contains("without a working quorum") || has_decided(c))?;
    ensure!(!has_decided(&trio.c) && !is_marked(&trio.c), "{}", trio.c.log());
    Ok(hanging)
}

#[test]
fn request_outlasts_hanging_disks() -> Outcome {
    let mut trio = Trio::start()?;
    let hanging = ask_beside_hanging_disks(&mut trio)?;
    // Paused processes are silent, and their disks cannot come back before the kill.
    trio.others.iter().try_for_each(Server::pause)?;
    drop(hanging);
    trio.others.iter_mut().try_for_each(Server::kill)?;
    trio.ensure_recovered()
}

#[test]
fn returning_disks_spend_the_request() -> Outcome {
    let mut trio = Trio::start()?;
    drop(ask_beside_hanging_disks(&mut trio)?);
    trio.c.wait_log(SPENT, DEADLINE)?;
    trio.ensure_rejoined(1)
}

#[test]
fn survivor_gives_its_vote_to_a_returned_member() -> Outcome {
    let mut trio = Trio::start()?;
    trio.c.kill()?;
    runtime()?.block_on(put(&trio.others[0], "missed by c"))?;
    trio.kill_all()?;
    trio.ask()?;
    respawn_listening(&mut trio.others[0])?;
    trio.c.respawn_with(HASTY)?;
    wait_until(&mut trio.c, |c| c.log().contains(SPENT) || has_left(c))?;
    trio.ensure_rejoined(2)
}

#[test]
fn power_cut_after_a_rejoin_spends_the_request() -> Outcome {
    const REJOINING: &str = "rejoining the lost cluster";
    let mut trio = Trio::start()?;
    trio.kill_all()?;
    trio.ask()?;
    respawn_listening(&mut trio.others[0])?;
    respawn_until(&mut trio.c, HASTY, REJOINING)?;
    wait_until(&mut trio.c, |c| c.log().contains(SPENT))?;
    runtime()?.block_on(put(&trio.others[0], "after the rejoin"))?;
    trio.kill_all()?;
    let member = trio.c.data_dir().join("member");
    let marks = || {
        let files = fs::read_dir(&member).into_iter().flatten().flatten();
        let names = files.filter_map(|file| file.file_name().into_string().ok());
        names.filter(|name| name.starts_with("recover-spent-")).collect::<Vec<_>>()
    };
    // The power cut came before the last mark.
    for mark in marks().iter().filter(|mark| !mark.contains("rejoining")) {
        fs::remove_file(member.join(mark))?;
    }
    respawn_until(&mut trio.c, HASTY, "has had a leader since")?;
    trio.others[0].respawn()?;
    trio.ensure_rejoined(2)
}

#[test]
fn survivor_finds_a_leader_beyond_its_join_urls() -> Outcome {
    let mut trio = Trio::start()?;
    trio.c.kill()?;
    trio.ask()?;
    let join = format!("--join={}", trio.c.peer_url());
    trio.c.respawn_with(&[&join])?;
    wait_until(&mut trio.c, |c| c.log().contains(SPENT) || has_left(c))?;
    trio.ensure_rejoined(1)
}

#[test]
fn copy_recovers_beside_its_original() -> Outcome {
    let mut trio = Trio::start()?;
    trio.c.kill()?;
    trio.ask()?;
    let ports = Ports::free()?;
    let start_dir = format!("--start-dir={}", trio.folder.path().join("c").display());
    let join = format!("--join={}", ports.peer_url());
    let program = quorate().with(HASTY).with(&["--name=c", &start_dir, &join]);
    let copy = Server::create(&program, ports, |data_dir, _| {
        ensure!(
            Command::new("cp").arg("-a").arg(trio.c.data_dir()).arg(data_dir).status()?.success()
        );
        Ok(())
    })?;
    trio.c = copy;
    trio.ensure_recovered()
}

#[test]
fn recovery_finishes_beside_a_learner() -> Outcome {
    let mut trio = Trio::start()?;
    let ports = Ports::free()?;
    add(&trio.c, ports.peer_url(), true)?;
    let join = format!("--join={}", trio.c.peer_url());
    let mut learner = Server::spawn(&quorate().with(&["--name=d", &join]), ports)?;
    learner.wait_log("ready to serve", DEADLINE)?;
    trio.kill_all()?;
    trio.ask()?;
    let join = format!("--join={}", learner.peer_url());
    respawn_until(&mut trio.c, &[HASTY[0], HASTY[1], &join], "recovered")?;
    ensure!(has_left(&trio.c), "{}", trio.c.log());
    trio.ensure_recovered()
}

#[test]
fn spent_request_survives_late_files() -> Outcome {
    let mut trio = Trio::start()?;
    let start_dir = trio.folder.path().join("c");
    let hidden = trio.folder.path().join("hidden");
    fs::write(start_dir.join("recover-id"), "first")?;
    trio.ask()?;
    trio.c.wait_log(SPENT, DEADLINE)?;

    // The directory is mounted late.
    trio.kill_all()?;
    fs::rename(&start_dir, &hidden)?;
    trio.start_c_first()?;
    fs::rename(&hidden, &start_dir)?;
    ensure!(trio.start_c_first()? == trio.cluster_id, "c has forgotten a spent request");

    // The ID appears during the wait.
    trio.c.kill()?;
    fs::rename(start_dir.join("recover-id"), &hidden)?;
    respawn_until(&mut trio.c, &[], WAITING)?;
    let recoveries = trio.c.log().matches("recovered").count();
    fs::rename(&hidden, start_dir.join("recover-id"))?;
    wait_until(&mut trio.c, |c| c.log().matches("recovered").count() > recoveries)?;
    ensure!(!has_left(&trio.c), "c has obeyed a spent request");
    Ok(())
}

#[test]
fn waiting_survivor_changes_no_data() -> Outcome {
    let mut trio = Trio::start()?;
    trio.kill_all()?;
    trio.ask()?;
    let store = trio.c.data_dir().join("member/state.redb");
    let before = fs::read(&store)?;
    respawn_until(&mut trio.c, &["--election-timeout=5000"], WAITING)?;
    ensure!(fs::read(&store)? == before);
    Ok(())
}

#[test]
fn ignored_request_is_spent_until_written_again() -> Outcome {
    let mut trio = Trio::start()?;
    trio.c.kill()?;
    trio.ask()?;
    trio.c.respawn_with(&["--election-timeout=5000"])?;
    trio.ensure_rejoined(1)?;

    ensure!(trio.start_c_first()? == trio.cluster_id, "c has obeyed a spent request");
    trio.c.kill()?;
    trio.others.iter_mut().chain([&mut trio.c]).try_for_each(Server::respawn)?;
    trio.ensure_rejoined(1)?;

    // The other members now stay silent.
    trio.kill_all()?;
    trio.ask()?;
    let new_cluster_id = trio.start_c_first()?;
    trio.ensure_recovered()?;
    ensure!(trio.start_c_first()? == new_cluster_id, "the survivor has left its new cluster");
    Ok(())
}

#[test]
fn serving_member_spends_request_of_a_volume() -> Outcome {
    let mut trio = Trio::start()?;
    let text = trio.text();
    let request = |id| [("recover", text.as_str()), ("recover-id", id)];
    trio.project(&request("first"))?;
    trio.c.wait_log(SPENT, DEADLINE)?;
    // A new pod gets new files.
    trio.project(&request("first"))?;
    ensure!(trio.start_c_first()? == trio.cluster_id, "c has obeyed a spent request");

    trio.project(&request("second"))?;
    trio.start_c_first()?;
    trio.ensure_recovered()
}

/// The operator of release 0.2 writes no `recover-id`.
#[test]
fn volume_without_id_needs_a_withdrawal() -> Outcome {
    let mut trio = Trio::start()?;
    let text = trio.text();
    trio.project(&[("recover", &text)])?;
    trio.c.wait_log(SPENT, DEADLINE)?;
    trio.project(&[("recover", &text)])?;
    ensure!(trio.start_c_first()? == trio.cluster_id, "c has obeyed a spent request");

    trio.project(&[])?;
    wait_until(&mut trio.c, |c| !is_marked(c))?;
    trio.project(&[("recover", &text)])?;
    trio.start_c_first()?;
    trio.ensure_recovered()
}

#[test]
fn recovery_finishes_beside_empty_and_foreign_disks() -> Outcome {
    let mut trio = Trio::start()?;
    let mut stranger = Server::start(&quorate())?;
    trio.kill_all()?;
    stranger.kill()?;
    trio.others.iter().try_for_each(|lost| fs::remove_dir_all(lost.data_dir()))?;
    fs::rename(stranger.data_dir(), trio.others[1].data_dir())?;
    trio.block_starts("b")?;
    trio.others.iter_mut().try_for_each(respawn_listening)?;

    trio.ask()?;
    trio.c.respawn_with(HASTY)?;
    trio.c.wait_log("left the lost cluster", DEADLINE)?;
    trio.ensure_recovered()
}

#[test]
fn recovery_finishes_beside_a_crash_loop() -> Outcome {
    /// The life of each process, well below the time that the survivor gives silent members.
    const LIFE: Duration = Duration::from_millis(300);
    let mut trio = Trio::start()?;
    trio.kill_all()?;
    trio.block_starts("a")?;
    trio.ask()?;
    let Trio { others: [a, _], c, .. } = &mut trio;
    respawn_listening(a)?;
    c.respawn_with(HASTY)?;
    wait_until(c, |c| waited_s(c, a).is_some())?;
    let deadline = Instant::now() + DEADLINE;
    while !has_left(c) {
        ensure!(Instant::now() < deadline, "the crash loop holds the survivor:\n{}", c.log());
        a.kill()?;
        respawn_listening(a)?;
        std::thread::sleep(LIFE);
    }
    trio.ensure_recovered()
}

#[test]
fn withdrawal_ends_the_wait_for_starting_peer() -> Outcome {
    let mut trio = Trio::start()?;
    trio.kill_all()?;
    trio.block_starts("a")?;
    trio.ask()?;
    respawn_listening(&mut trio.others[0])?;
    trio.c.respawn()?;
    wait_until(&mut trio.c, |c| waited_s(c, &trio.others[0]).is_some())?;
    fs::remove_file(trio.file("c"))?;
    trio.c.wait_log("was withdrawn", DEADLINE)?;
    trio.others[1].respawn()?;
    trio.ensure_rejoined(1)
}

//! More clients than the limit of open files allows: the rest wait, and the member continues to work.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use quorate_harness::load::Session;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::{Ports, Program, START_DEADLINE, Server, run_to_end};

use crate::{Outcome, quorate};

/// A member keeps 150 of these files for itself, so 50 connections fit.
const OPEN_FILES: &str = "ulimit -n 200";
const CLIENTS: usize = 300;
/// Enough puts to fill a segment of the log, so that the member has to create the next one.
const PUTS: usize = 80;
const VALUE_BYTES: usize = 1 << 20;
const DEADLINE: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(1);

/// Returns the member, started by a shell that sets `limit` first.
fn limited(limit: &str) -> anyhow::Result<Program> {
    let script = format!("{limit} && exec \"$@\"");
    let wrapper = ["bash", "-c", &script, "bash"].map(str::to_owned);
    Ok(quorate().wrapped(wrapper.into()))
}

fn connect_all(server: &Server) -> anyhow::Result<Vec<TcpStream>> {
    let connect = |_| TcpStream::connect(server.address()).context("a client cannot connect");
    (0..CLIENTS).map(connect).collect()
}

/// Asks for the health on a new connection, and waits for the reply without a timeout.
fn ask_health(server: &Server) -> JoinHandle<anyhow::Result<String>> {
    let address = server.address();
    std::thread::spawn(move || {
        let mut stream = TcpStream::connect(address)?;
        write!(stream, "GET /health HTTP/1.0\r\nHost: {address}\r\n\r\n")?;
        let mut reply = String::new();
        stream.read_to_string(&mut reply)?;
        Ok(reply)
    })
}

/// While the connections take all files that they may, the member creates a segment, writes its index and compacts.
#[test]
fn excess_clients_wait_while_member_works() -> Outcome {
    let began = Instant::now();
    let mut server = Server::start(&limited(OPEN_FILES)?.patient())?;
    let mut session = Session::open(&server.url())?;
    let clients = connect_all(&server)?;
    let waiting = ask_health(&server);
    for _ in 0..PUTS {
        session.put("key".into(), vec![b'v'; VALUE_BYTES].into())?;
    }
    session.compact(true)?;
    // The member warns only after the connections have had time for a first request. The puts may end earlier.
    server.wait_log("the limit of open files is reached", START_DEADLINE)?;
    ensure!(!waiting.is_finished(), "all clients were connected");
    drop(clients);
    let reply = waiting.join().expect("the client does not panic")?;
    ensure!(reply.contains("\"true\""), "{reply}");
    let log = server.log();
    ensure!(log.contains("the limit of open files is low"), "{log}");
    // The member warns once a minute.
    let warnings = log.matches("the limit of open files is reached").count() as u64;
    ensure!((1..=1 + began.elapsed().as_secs() / 60).contains(&warnings), "{log}");
    ensure!(!log.contains("gave up the index file"), "{log}");

    // After a kill the clients reconnect before the member serves.
    server.kill()?;
    server.respawn()?;
    wait_listening(&mut server)?;
    let clients = connect_all(&server)?;
    let waiting = ask_health(&server);
    drop(clients);
    let reply = waiting.join().expect("the client does not panic")?;
    ensure!(reply.starts_with("HTTP/1.0"), "{reply}");
    server.wait_healthy(START_DEADLINE)?;
    let clients = connect_all(&server)?;
    ensure!(server.terminate()? == Some(0), "{}", server.log());
    drop(clients);
    Ok(())
}

/// Sends a request by HTTP/1, reads the whole response, and returns its status line.
fn exchange(stream: &mut TcpStream, target: &str, body: &str) -> anyhow::Result<String> {
    stream.set_read_timeout(Some(DEADLINE / 2))?;
    let request = format!("{target} HTTP/1.1\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes())?;
    let mut response = BufReader::new(stream);
    let lines = response.by_ref().lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("Content-Length: "));
    response.read_exact(&mut vec![0; length.context("no response")?.parse()?])?;
    Ok(head[0].clone())
}

#[test]
fn idle_strangers_yield_to_old_and_new_clients() -> Outcome {
    let server = Server::start(&limited(OPEN_FILES)?)?;
    let put = |client: &mut TcpStream| exchange(client, "POST /v3/kv/put", r#"{"key":"YQ=="}"#);
    let mut client = TcpStream::connect(server.address())?;
    assert_eq!(put(&mut client)?, "HTTP/1.1 200 OK");
    let mut strangers = Vec::new();
    for _ in 0..CLIENTS / 4 {
        let mut stranger = TcpStream::connect(server.address())?;
        exchange(&mut stranger, "GET /version", "")?;
        strangers.push(stranger);
    }
    Session::open(&server.url())?.put("key".into(), "value".into())?;
    assert_eq!(put(&mut client)?, "HTTP/1.1 200 OK");
    assert_eq!(strangers[0].read(&mut [0])?, 0);
    Ok(())
}

/// Idle connections neither close the connection of a member nor keep a restarted member out.
#[test]
fn full_peer_port_still_admits_members() -> Outcome {
    let mut cluster = Cluster::start_direct(&limited(OPEN_FILES)?.patient(), 3)?;
    let leader = cluster.leader()?;
    let [restarted, steady] = cluster.others(leader)[..] else { unreachable!() };
    let url = cluster[leader].peer_url();
    let connects = |server: &Server| server.log().matches("connected to a peer").count();
    cluster.kill(restarted)?;
    Session::open(&cluster[steady].url())?.put("key".into(), "before".into())?;
    let before = connects(&cluster[steady]);

    let connect = |_| TcpStream::connect(url.trim_start_matches("http://"));
    let mut idle = (0..CLIENTS).map(connect).collect::<Result<Vec<_>, _>>()?;
    idle[CLIENTS / 2].set_read_timeout(Some(DEADLINE))?;
    idle[CLIENTS / 2].read_to_end(&mut Vec::new()).context("an old connection stays open")?;
    Session::open(&cluster[steady].url())?.put("key".into(), "during".into())?;
    ensure!(connects(&cluster[steady]) == before, "{}", cluster[steady].log());

    cluster.restart(restarted)?;
    Session::open(&cluster[restarted].url())?.put("key".into(), vec![0; VALUE_BYTES].into())?;
    Ok(())
}

fn wait_listening(server: &mut Server) -> Outcome {
    let is_in_time =
        server.poll(DEADLINE, POLL, |server| Ok(TcpStream::connect(server.address()).is_ok()))?;
    ensure!(is_in_time, "the port is closed:\n{}", server.log());
    Ok(())
}

#[test]
fn start_raises_soft_limit_of_files() -> Outcome {
    let server = Server::start(&limited("ulimit -n 2000 && ulimit -Sn 200")?)?;
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", server.pid()))?;
    let files =
        limits.lines().find(|line| line.starts_with("Max open files")).context("no limit")?;
    let numbers: Vec<&str> = files.split_whitespace().skip(3).take(2).collect();
    ensure!(numbers == ["2000", "2000"], "{files}");
    ensure!(!server.log().contains("the limit of open files is low"), "{}", server.log());
    Ok(())
}

#[test]
fn too_low_limit_of_files_is_refused() -> Outcome {
    let folder = tempfile::tempdir()?;
    let data_dir = folder.path().join("data");
    let mut command = limited("ulimit -n 150")?.command(&data_dir, Ports::free()?);
    let ended = run_to_end(&mut command, DEADLINE)?;
    ensure!(ended.code == Some(1), "{ended:?}");
    let refusal = "the limit of open files is 150, and a member needs more than 150; raise it by";
    ensure!(ended.text.contains(refusal), "{ended:?}");
    ensure!(!data_dir.exists(), "a refused start created {}", data_dir.display());
    Ok(())
}

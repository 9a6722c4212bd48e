//! Habits from etcd: its output under a terminal, its commands of 3.5, `nc -N`, and values as people paste them.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::os::unix::fs::symlink;
use std::process::Command;

use quorate_harness::blocking::{COMMAND_DEADLINE, Client, succeed};
use quorate_harness::process::{Server, run_to_end};

use crate::{Outcome, quorate};

/// Starts a member with one key. Its folder has the binary under the names `quorate` and `etcdctl`.
fn start() -> anyhow::Result<Server> {
    let server = Server::start(&quorate().with(&["--quota-backend-bytes=8Gi"]))?;
    Client::open(&server.url())?.put("a", "1")?;
    for name in ["quorate", "etcdctl"] {
        symlink(quorate().path, server.folder().join(name))?;
    }
    Ok(server)
}

fn command(server: &Server, program: &str, flag: &str, line: &str) -> Command {
    let mut command = Command::new(program);
    command.current_dir(server.folder()).env("ETCDCTL_ENDPOINTS", server.url()).args([flag, line]);
    command
}

fn run(server: &Server, line: &str) -> anyhow::Result<String> {
    succeed(&mut command(server, "sh", "-c", line))
}

fn assert_refused(server: &Server, line: &str, reason: &str) -> Outcome {
    let ended = run_to_end(&mut command(server, "sh", "-c", line), COMMAND_DEADLINE)?;
    assert!(ended.code != Some(0) && ended.text.contains(reason), "{line}: {}", ended.text);
    Ok(())
}

#[test]
fn only_quorate_ctl_aligns_under_a_terminal() -> Outcome {
    let server = start()?;
    let on_terminal =
        |line: &str| succeed(command(&server, "script", "-qec", line).arg("/dev/null"));
    for listing in ["member list", "endpoint status", "endpoint hashkv"] {
        for tool in
            ["./etcdctl", "./quorate ctl -w simple", "ETCDCTL_WRITE_OUT=simple ./quorate ctl"]
        {
            let text = on_terminal(&format!("{tool} {listing}"))?;
            assert!(text.lines().count() == 1 && text.contains(", "), "{tool} {listing}: {text}");
        }
        let table = on_terminal(&format!("./quorate ctl {listing}"))?;
        assert!(table.lines().count() == 2 && !table.contains(", "), "{listing}: {table}");
    }
    Ok(())
}

#[test]
fn etcdctl_has_the_snapshot_commands_of_3_5() -> Outcome {
    let server = start()?;
    run(&server, "./etcdctl snap s saved.db")?;
    // Scripts pass the flags of their connection to every command.
    let tool = "./etcdctl --user root --cacert absent snapshot";
    let status = run(&server, &format!("{tool} status saved.db"))?;
    assert!(matches!(status.split(", ").collect::<Vec<_>>()[..], [_, "2", "1", _]), "{status}");

    let member = "--name m --initial-cluster m=http://a:1 --initial-advertise-peer-urls http://a:1";
    run(
        &server,
        &format!("{tool} restore saved.db {member} --bump-revision 4,294,967,296 --mark-compacted"),
    )?;
    let saved = run(&server, "./quorate snapshot save --data-dir m.etcd again.db")?;
    assert!(saved.contains("keys: 1"), "{saved}");
    let restored =
        run(&server, "./quorate snapshot restore again.db --data-dir again --bump-revision 0")?;
    assert!(restored.contains("revision 4294967298 "), "{restored}");
    assert_refused(
        &server,
        &format!("{tool} restore saved.db --bump-revision {}", i64::MAX),
        "2^62",
    )
}

#[test]
fn flags_take_pasted_values() -> Outcome {
    let server = start()?;
    assert_eq!(server.metric("etcd_server_quota_backend_bytes")?, 8_589_934_592.0);
    for line in ["get a --rev 1,561", "compaction 1,561", "endpoint hashkv --rev '1 561'"] {
        assert_refused(&server, &format!("./etcdctl {line}"), "future revision")?;
    }
    assert_eq!(run(&server, "./etcdctl get a --max-recv-bytes 1Mi")?, "a\n1\n");
    run(&server, "./etcdctl member add b --learner --peer-urls unix://localhost:3")?;
    assert!(run(&server, "./etcdctl member list")?.contains(", unix://localhost:3, "));
    Ok(())
}

#[test]
fn conversion_neither_overwrites_nor_hides_corruption() -> Outcome {
    let server = start()?;
    run(&server, "./quorate snapshot save old.db --etcd-version 3.6")?;
    assert!(run(&server, "./quorate snapshot status old.db -w simple")?.ends_with(", 3.6.0\n"));
    let convert = "./quorate snapshot convert --etcd-version";
    assert_refused(&server, &format!("{convert} 3.5 old.db old.db"), "exists")?;
    assert_refused(&server, &format!("{convert} 3.4 old.db new.db"), "expected 3.5, 3.6 or 3.7")?;

    let path = server.folder().join("old.db");
    let mut bytes = std::fs::read(&path)?;
    let version =
        bytes.windows(19).position(|it| it == b"storageVersion3.6.0").expect("it is marked");
    bytes[version + 16] = b'9';
    std::fs::write(&path, bytes)?;
    assert_refused(&server, &format!("{convert} 3.5 old.db new.db"), "does not match the digest")?;
    assert_refused(
        &server,
        &format!("{convert} 3.5 old.db new.db --skip-hash-check"),
        "version 3.9.0",
    )?;
    assert_eq!(run(&server, "ls -d *.db*")?, "old.db\n");
    Ok(())
}

/// Sends a request, closes the sending side, and reads until the member closes the other side.
fn half_closed(server: &Server, request: &str) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect(server.address())?;
    stream.set_read_timeout(Some(COMMAND_DEADLINE))?;
    stream.write_all(request.as_bytes())?;
    stream.shutdown(Shutdown::Write)?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

fn post(route: &str, body: &str) -> String {
    format!("POST /v3/{route} HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

#[test]
fn half_closed_clients_get_their_responses() -> Outcome {
    let server = start()?;
    let get = |path| format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n");
    let pages = ["/version", "/health", "/readyz", "/metrics"].map(get);
    let calls = ["kv/put", "kv/range"].map(|route| post(route, r#"{"key":"Yg=="}"#));
    for request in pages.iter().chain(&calls).cycle().take(60) {
        let response = half_closed(&server, request)?;
        assert!(response.starts_with("HTTP/1.1 200"), "{request}: {response}");
    }
    assert_eq!(half_closed(&server, &calls.concat())?.matches("HTTP/1.1 200").count(), 2);
    let snapshot = half_closed(&server, &post("maintenance/snapshot", "{}"))?;
    assert!(snapshot.ends_with("\r\n0\r\n\r\n"), "the stream is complete");
    Ok(())
}

/// The client may have left, so these requests must not keep their connections for ever.
#[test]
fn half_close_ends_watches_and_lock_requests() -> Outcome {
    let server = start()?;
    let watch = post("watch", r#"{"create_request":{"key":"YQ==","start_revision":1}}"#);
    assert!(half_closed(&server, &watch)?.contains(r#""value":"MQ==""#));

    for id in [1, 2] {
        half_closed(&server, &post("lease/grant", &format!(r#"{{"ID":{id},"TTL":3600}}"#)))?;
    }
    run(&server, "./etcdctl put a/1 '' --lease 1")?;
    assert_eq!(half_closed(&server, &post("lock/lock", r#"{"name":"YQ==","lease":2}"#))?, "");
    Ok(())
}

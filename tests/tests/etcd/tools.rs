//! `etcdutl`, `make-mirror` and `-w protobuf` beside etcd's own tools.

use std::os::unix::fs::symlink;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::ensure;
use prost::Message as _;
use quorate_harness::blocking::{COMMAND_DEADLINE, Client};
use quorate_harness::process::different::save;
use quorate_harness::process::{Server, locate};
use quorate_harness::tool::Tool;
use quorate_proto::etcdserverpb::{LeaseGrantResponse, PutResponse};
use quorate_proto::mvccpb::KeyValue;

use super::ctl::tools;
use super::{Outcome, etcd, quorate};

#[test]
fn etcdutl_checks_and_restores_snapshots() -> Outcome {
    let source = Server::start(&etcd()?)?;
    Client::open(&source.url())?.put("a", "1")?;
    let file = save(&source)?.display().to_string();
    // The database file is longer than its pages.
    source.pause()?;
    let copied = std::fs::copy(source.data_dir().join("member/snap/db"), format!("{file}.copy"));
    source.resume()?;
    copied?;
    let ours = source.folder().join("etcdutl");
    symlink(quorate().path, &ours)?;
    let tools =
        [locate::required("etcdutl")?, ours].map(|path| Tool { path, endpoints: "".into() });
    let run = |tool: &Tool, line: &str| {
        let ended = tool.run(&line.replace("FILE", &file).split(' ').collect::<Vec<_>>(), "")?;
        anyhow::Ok((ended.code, ended.out))
    };
    for line in [
        "version",
        "snapshot status FILE",
        "snapshot status FILE -wjson",
        "--write-out=table snap stat FILE --timeout 1s",
        "-w fields snapshot status FILE",
        "snapshot status FILE -w protobuf",
        "snapshot status FILE -w bad",
        "snapshot status FILE.copy -w json",
        "snapshot status /nowhere",
        "snapshot status",
        "snapshot restore FILE --unknown",
        "snapshot restore FILE --data-dir FILE.m1 --name m1",
        "snapshot restore FILE --data-dir FILE.m1 --name m1 --initial-cluster=",
    ] {
        assert_eq!(run(&tools[0], line)?, run(&tools[1], line)?, "{line}");
    }
    let restore = |program, tool: &Tool| {
        let server = Server::start_on(&program, |data_dir, ports| {
            let (data_dir, url) = (data_dir.display(), ports.peer_url());
            let line = format!(
                "--data-dir {data_dir} snapshot restore FILE --skip-hash-check=true --bump-revision 0x10 \
                 --mark-compacted=1 --initial-memory-map-size=0 --initial-cluster default={url} \
                 --initial-advertise-peer-urls {url}"
            );
            assert_eq!(run(tool, &line)?, (Some(0), String::new()));
            Ok(())
        })?;
        let client = Client::open(&server.url())?;
        anyhow::Ok((client.all(0)?, client.put("b", "2")?))
    };
    assert_eq!(restore(etcd()?, &tools[0])?, restore(quorate(), &tools[1])?);
    Ok(())
}

#[test]
fn protobuf_output_has_the_bytes_of_etcdctl() -> Outcome {
    let server = Server::start(&quorate())?;
    let tools = tools(&server)?;
    let run = |tool: &Tool, line: &str| {
        let input = server.folder().join("input");
        std::fs::write(&input, "\nget a\ndel none\n\n\n")?;
        let mut command = Command::new(&tool.path);
        command.args(line.split(' ')).args(["--endpoints", &tool.endpoints, "-w", "protobuf"]);
        let output = command.stdin(std::fs::File::open(input)?).output()?;
        anyhow::Ok((output.status.code(), output.stdout))
    };
    for line in ["put a 1", "role add r", "role grant-permission r read a", "user add u:p"] {
        assert_eq!(run(&tools[1], line)?.0, Some(0), "{line}");
    }
    for line in [
        "get a",
        "del none",
        "txn",
        "member list",
        "alarm list",
        "auth status",
        "role get r",
        "role list",
        "user grant-role u r",
        "user get u",
        "user list",
        "endpoint status",
    ] {
        assert_eq!(run(&tools[0], line)?, run(&tools[1], line)?, "{line}");
    }
    let put = PutResponse::decode(&run(&tools[1], "put a 2 --prev-kv")?.1[..])?;
    assert_eq!(KeyValue::decode(put.prev_kv)?.value, "1");
    // `etcdctl` prints only the header of this reply.
    assert_eq!(LeaseGrantResponse::decode(&run(&tools[1], "lease grant 60")?.1[..])?.ttl, 60);
    Ok(())
}

struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // Both fail only if the process has exited.
        let _ = (self.0.kill(), self.0.wait());
    }
}

#[test]
fn mirror_copies_and_follows_as_etcdctl() -> Outcome {
    let (source, destination) = (Server::start(&etcd()?)?, Server::start(&quorate())?);
    let (tools, client) = (tools(&source)?, Client::open(&source.url())?);
    // More keys than one page of the copy has.
    for batch in 0..9 {
        let puts: String = (0..120).map(|key| format!("put a/{batch}/{key} {key}\n")).collect();
        tools[1].run(&["txn"], &format!("\n{puts}\n\n"))?;
    }
    client.put("b", "outside")?;
    client.put("a/last", "copied")?;
    let reader = Tool { path: tools[1].path.clone(), endpoints: destination.url() };
    let mut running = Vec::new();
    for (tool, prefix) in tools.iter().zip(["0/", "1/"]) {
        let mut command = Command::new(&tool.path);
        command.args(["make-mirror", "--endpoints", &tool.endpoints, &destination.url()]);
        command.args(["--prefix=a/", "--dest-prefix", prefix]).stdout(Stdio::null());
        running.push(Running(command.spawn()?));
    }
    let assert_mirrored = |last: &str| {
        let expected = tools[1].run(&["get", "--prefix", "a/"], "")?.out;
        let deadline = Instant::now() + COMMAND_DEADLINE;
        for prefix in ["0/", "1/"] {
            while !reader.run(&["get", &format!("{prefix}last")], "")?.out.contains(last) {
                ensure!(Instant::now() < deadline, "{prefix}last is not {last}");
                std::thread::sleep(Duration::from_millis(50));
            }
            let found = reader.run(&["get", "--prefix", prefix], "")?.out;
            assert_eq!(found, expected.replace("a/", prefix));
        }
        Ok(())
    };
    assert_mirrored("copied")?;
    client.put("a/0/0", "changed")?;
    // This deletes more keys than one transaction may have.
    tools[1].run(&["del", "a/1", "a/3", "--range"], "")?;
    client.put("a/last", "followed")?;
    assert_mirrored("followed")?;
    assert_eq!(reader.run(&["get", "--from-key", "2"], "")?.out, "");
    Ok(())
}

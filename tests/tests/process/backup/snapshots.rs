//! Snapshots that are corrupt, cancelled or stalled, and snapshots of a corrupt member.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use quorate_harness::blocking::{COMMAND_DEADLINE, Client, succeed};
use quorate_harness::load::{self, Keys, Plan, Work};
use quorate_harness::login::Login;
use quorate_harness::process::different::{restore, save};
use quorate_harness::process::{START_DEADLINE, Server, locate, run_to_end, strace, wait_until};
use quorate_harness::wait::until;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::{RangeRequest, SnapshotRequest, SnapshotResponse, StatusRequest};

use crate::{Outcome, quorate};

/// The number of snapshots that a member sends at the same time.
const SNAPSHOTS_MAX: usize = 4;

#[test]
fn damaged_snapshot_is_refused() -> Outcome {
    let program = quorate();
    let server = Server::start(&program)?;
    Client::open(&server.url())?.put("key", vec![b'v'; 20_000])?;
    let path = |name: &str| server.folder().join(name);
    let run = |action: &str, name: &str| {
        let mut command = Command::new(&program.path);
        command.args(["snapshot", action]).arg(path(name));
        if action == "restore" {
            command.arg("--data-dir").arg(path("restored"));
        } else if action == "save" {
            command.args(["--endpoints", &server.url()]);
        }
        run_to_end(&mut command, COMMAND_DEADLINE)
    };
    ensure!(run("save", "good")?.code == Some(0));
    let good = std::fs::read(path("good"))?;
    let mut flipped = good.clone();
    flipped[good.len() / 2] ^= 1;
    std::fs::write(path("flipped"), flipped)?;
    std::fs::write(path("cut"), &good[..good.len() / 2])?;
    std::fs::write(path("junk"), b"junk")?;
    for (name, reason) in [
        ("flipped", "does not match the digest"),
        ("cut", "it is damaged"),
        ("junk", "it does not begin like"),
    ] {
        let ended = run("restore", name)?;
        ensure!(ended.code == Some(1) && ended.text.contains(reason), "{name}: {}", ended.text);
    }
    // The rows of `flipped` were written before its digest was known.
    let restored = path("restored");
    ensure!(
        std::fs::read_dir(&restored)?.count() == 1,
        "a corrupt snapshot left more than its marker"
    );
    ensure!(run("restore", "good")?.code == Some(0));

    // A runbook moves `member` aside, and moves it back if the restore fails.
    std::fs::rename(restored.join("member"), path("former"))?;
    ensure!(run("restore", "flipped")?.code == Some(1));
    ensure!(restored.join("identity.json").exists() && !restored.join("member").exists());
    ensure!(run("restore", "good")?.code == Some(0));

    // The start command is quoted for a shell, and has no flag that a member would refuse.
    let mut command = Command::new(&program.path);
    command.args(["snapshot", "restore", "good", "--bump-revision=9", "--data-dir", "new dir"]);
    let output = succeed(command.arg("--name=a").current_dir(server.folder()))?;
    ensure!(output.contains("\n  quorate --name=a --data-dir='new dir'\n"), "{output}");

    // The command also has the settings from the environment, except a password.
    let mut command = Command::new(&program.path);
    command.args(["snapshot", "restore", "good", "--name=a"]).env("ETCD_DATA_DIR", "other dir");
    let output = succeed(command.env("ETCD_DISCOVERY_PASSWORD", "x").current_dir(server.folder()))?;
    ensure!(output.contains("\n  ETCD_DATA_DIR='other dir' quorate --name=a\n"), "{output}");

    let ended = run("history", "good")?;
    ensure!(ended.code == Some(1) && ended.text.contains("such as a snapshot"), "{}", ended.text);

    let mut command = Command::new(&program.path);
    command.args(["snapshot", "restore", "good", "--to-time=10m", "--data-dir=earlier"]);
    let ended = run_to_end(command.current_dir(server.folder()), COMMAND_DEADLINE)?;
    ensure!(ended.code == Some(1) && ended.text.contains("one moment only"), "{}", ended.text);

    let ended = run("save", "good")?;
    ensure!(ended.text.contains("exists already"), "{}", ended.text);
    Ok(())
}

#[test]
fn backup_and_undo_commands_show_an_example() -> Outcome {
    let own = "save convert follow delete history merge status usage verify restore list resume last-entry";
    let mut commands: Vec<String> = own.split(' ').map(|name| format!("snapshot {name}")).collect();
    for name in ["snapshot save", "snapshot status", "snapshot restore", "revert", "undelete"] {
        commands.push(format!("ctl {name}"));
    }
    for words in commands {
        let help = succeed(Command::new(quorate().path).args(words.split(' ')).arg("--help"))?;
        let examples = help.split("\nExample:\n").nth(1).unwrap_or_default();
        ensure!(examples.contains(&format!("quorate {words} ")), "{help}");
    }
    Ok(())
}

#[cfg_attr(long, test)]
fn restore_of_mixed_sizes_needs_few_syncs() -> Outcome {
    const PUTS: u64 = 5250;
    let program = quorate().patient();
    let server = Server::start(&program)?;
    let mut rng = fastrand::Rng::with_seed(1);
    let sizes = [600, 3000, 5000, 9000, 20_000];
    let values = (0..97).map(|_| vec![b'v'; sizes[rng.usize(..sizes.len())]].into()).collect();
    let work = Work::PutEach { keys: Keys::new(PUTS, 64), values };
    let urls = &[server.url()];
    load::run(&Plan { urls, clients: 64, connections: 1, operations: PUTS, work })?;

    let mut command = Command::new(&program.path);
    command.args(["snapshot", "restore"]).arg(save(&server)?);
    command.arg("--data-dir").arg(server.folder().join("restored"));
    match strace::syncs_of(&command, START_DEADLINE)? {
        Some(syncs) => ensure!((1..60).contains(&syncs), "{syncs} syncs"),
        None => locate::say("skipped: syncs of a restore: there is no strace on the PATH"),
    }
    Ok(())
}

#[test]
fn wrapped_snapshot_names_its_unpacking_command() -> Outcome {
    let server = Server::start(&quorate())?;
    Client::open(&server.url())?.put("key", "value")?;
    let saved = std::fs::read(save(&server)?)?;
    let directory = tempfile::tempdir()?;
    let shell = |script: &str| {
        let mut command = Command::new("sh");
        command.args(["-c", script]).arg(quorate().path).current_dir(directory.path());
        run_to_end(&mut command, COMMAND_DEADLINE)
    };
    let refusal = || -> anyhow::Result<String> {
        let ended =
            shell(r#""$0" snapshot restore "it's wrapped" --skip-hash-check --data-dir=new"#)?;
        ensure!(ended.code == Some(1) && !ended.text.contains("damaged"), "{}", ended.text);
        Ok(ended.text.split('`').nth(1).context(ended.text.clone())?.to_owned())
    };
    let unpacked = directory.path().join("unpacked.db");
    for packer in ["gzip -c", "xz -c", "xz -c --format=lzma", "tar -cf -", "tar -czf -", "base64"] {
        std::fs::write(&unpacked, &saved)?;
        shell(&format!(r#"{packer} unpacked.db > "it's wrapped" && rm unpacked.db"#))?;
        shell(&refusal()?)?;
        ensure!(std::fs::read(&unpacked)? == saved, "{packer}");
    }
    // The tests do not need these tools.
    for (head, tool) in [
        (&b"PK\x03\x04"[..], "unzip"),
        (b"\x28\xb5\x2f\xfd", "zstd"),
        (b"BZh9", "bzip2"),
        (b"\x04\x22\x4d\x18", "lz4"),
        (b"-----BEGIN AGE ENCRYPTED FILE-----\n", "age"),
    ] {
        std::fs::write(directory.path().join("it's wrapped"), [head, &saved].concat())?;
        ensure!(refusal()?.starts_with(tool), "{tool}");
    }
    Ok(())
}

#[test]
fn database_without_etcds_buckets_is_refused() -> Outcome {
    let server = Server::start(&quorate())?;
    let mut saved = std::fs::read(save(&server)?)?;
    saved.truncate(saved.len() - 32);
    // The last page lists the buckets, and has their number in its header.
    let root = saved.len() - 4096;
    let mut empty = saved.clone();
    empty[root + 10..root + 12].fill(0);
    let mut foreign = saved.clone();
    let name = foreign[root..].windows(3).position(|it| it == b"key").context("no bucket")?;
    foreign[root + name + 2] = b'g';
    for (file, code) in [(empty, 1), (foreign, 1), (saved, 0)] {
        std::fs::write(server.folder().join("copy.db"), file)?;
        for line in ["status copy.db", "restore copy.db --skip-hash-check --data-dir=new"] {
            let mut command = Command::new(quorate().path);
            command.arg("snapshot").args(line.split(' ')).current_dir(server.folder());
            let ended = run_to_end(&mut command, COMMAND_DEADLINE)?;
            let is_refused = ended.text.contains("without etcd's bucket `key`");
            ensure!(ended.code == Some(code) && is_refused == (code == 1), "{}", ended.text);
        }
        assert_eq!(server.folder().join("new/member").exists(), code == 0);
    }
    Ok(())
}

#[test]
fn restore_reaches_the_minimum_revision() -> Outcome {
    let program = quorate();
    let server = Server::start(&program)?;
    let revision = Client::open(&server.url())?.put("key", "value")?;
    let saved = save(&server)?;
    for (minimum, expected) in [(1_i64 << 40, 1 << 40), (3, revision + 5)] {
        let restored = Server::start_on(&program, |data_dir, ports| {
            let flags = [
                format!("--initial-cluster=default={}", ports.peer_url()),
                format!("--initial-advertise-peer-urls={}", ports.peer_url()),
                "--bump-revision=5".to_owned(),
                format!("--min-revision={minimum}"),
            ];
            restore(&program, &saved, data_dir, &flags)
        })?;
        assert_eq!(Client::open(&restored.url())?.put("next", "value")?, expected + 1);
        ensure_start_read_no_rows(&restored)?;
    }
    Ok(())
}

/// A restore and a state snapshot write an index file.
pub(crate) fn ensure_start_read_no_rows(server: &Server) -> Outcome {
    let log = server.log();
    let start =
        log.lines().rfind(|line| line.contains("index_file_revision")).context("no start")?;
    let fields = start.replace('"', "").replace(':', "=");
    ensure!(fields.contains("rows=0") && !fields.contains("index_file_revision=0"), "{start}");
    Ok(())
}

#[test]
fn job_without_tls_refuses_a_backup_with_auth() -> Outcome {
    let program = quorate();
    let server = Server::start(&program)?;
    let run = |line: &str| {
        let mut command = Command::new(&program.path);
        command.args(line.split(' ')).current_dir(server.folder());
        command.env("SNAPSHOT_REFUSE_AUTH", "true").env("ETCDCTL_ENDPOINTS", server.url());
        run_to_end(&mut command, COMMAND_DEADLINE)
    };
    for line in [
        "ctl user add root:secret",
        "snapshot save open",
        "ctl auth enable",
        "snapshot save locked --user=root:secret",
        "snapshot restore open --data-dir=from-open",
    ] {
        let ended = run(line)?;
        ensure!(ended.code == Some(0), "{line}: {}", ended.text);
    }
    let ended = run("snapshot restore locked --data-dir=from-locked")?;
    ensure!(ended.code == Some(1) && ended.text.contains("has auth on"), "{}", ended.text);
    Ok(())
}

#[test]
fn restore_reports_whether_auth_is_on() -> Outcome {
    let program = quorate();
    let server = Server::start(&program)?;
    let report = server.folder().join("report");
    for (line, auth) in [
        ("ctl user add root:secret", None),
        ("snapshot save open", None),
        ("ctl auth enable", None),
        ("snapshot save locked --user=root:secret", None),
        ("snapshot restore open --data-dir=from-open", Some(false)),
        ("snapshot restore locked --data-dir=from-locked", Some(true)),
    ] {
        let mut command = Command::new(&program.path);
        command.args(line.split(' ')).current_dir(server.folder());
        command.env("SNAPSHOT_REPORT", &report).env("ETCDCTL_ENDPOINTS", server.url());
        let ended = run_to_end(&mut command, COMMAND_DEADLINE)?;
        ensure!(ended.code == Some(0), "{line}: {}", ended.text);
        let text = std::fs::read_to_string(&report).unwrap_or_default();
        assert_eq!(
            quorate_proto::jobs::Report::decode(&text).and_then(|it| it.auth),
            auth,
            "{line}"
        );
    }
    Ok(())
}

#[test]
fn last_entry_is_read_from_log_or_store() -> Outcome {
    let program = quorate();
    let mut server = Server::start(&program)?;
    let client = Client::open(&server.url())?;
    client.put("key", "value")?;
    let range = RangeRequest { key: "key".into(), ..Default::default() };
    let response = client.runtime.block_on(client.kv().range(range))?.into_inner();
    let header = response.header.context("a response has a header")?;
    let last_entry = |server: &Server| -> anyhow::Result<(u64, u64)> {
        let mut command = Command::new(&program.path);
        command.args(["snapshot", "last-entry", "--data-dir"]).arg(server.data_dir());
        let line = succeed(&mut command)?;
        let numbers = line.trim().strip_prefix(&format!("{:x} ", header.cluster_id));
        let (term, index) = numbers.and_then(|it| it.split_once(' ')).context(line.clone())?;
        Ok((term.parse()?, index.parse()?))
    };
    ensure!(last_entry(&server).is_err(), "the member runs");
    server.kill()?;
    let killed = last_entry(&server)?;
    assert_eq!(killed.0, header.raft_term);
    server.restart()?;
    Client::open(&server.url())?.put("key", "later")?;
    server.terminate()?;
    let flushed = last_entry(&server)?;
    ensure!(flushed.0 > killed.0 && flushed.1 > killed.1, "{killed:?}, then {flushed:?}");
    Ok(())
}

#[test]
fn snapshot_is_private_except_in_backup_jobs() -> Outcome {
    let program = quorate();
    let mut server = Server::start(&program)?;
    Client::open(&server.url())?.put("key", "secret")?;
    let path = server.folder().join("saved");
    let mode_after = |script: &str, source: &str| {
        // A killed save has left a file that all users can read.
        std::fs::write(path.with_extension("part"), "")?;
        let mut command = Command::new("sh");
        command.args(["-c", &format!("umask 022 && {script} \"$1\" \"$2\"")]);
        let ended =
            run_to_end(command.arg(&program.path).arg(&path).arg(source), COMMAND_DEADLINE)?;
        ensure!(ended.code == Some(0), "{script}: {}", ended.text);
        let mode = std::fs::metadata(&path)?.permissions().mode() & 0o777;
        std::fs::remove_file(&path)?;
        Ok(mode)
    };
    let endpoints = format!("--endpoints={}", server.url());
    assert_eq!(mode_after(r#""$0" snapshot save"#, &endpoints)?, 0o600);
    assert_eq!(mode_after(r#""$0" ctl snapshot save"#, &endpoints)?, 0o600);
    let in_job = r#"SNAPSHOT_READABLE_BY_ALL=true "$0" snapshot save"#;
    assert_eq!(mode_after(in_job, &endpoints)?, 0o644);
    server.terminate()?;
    let data_dir = format!("--data-dir={}", server.data_dir().display());
    assert_eq!(mode_after(r#""$0" snapshot save"#, &data_dir)?, 0o600);
    Ok(())
}

/// Credentials that may write but not read do not show whether the name is taken.
#[test]
fn object_that_cannot_be_seen_is_not_replaced() -> Outcome {
    let store = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let store_url = format!("http://{}", store.local_addr()?);
    std::thread::spawn(move || -> std::io::Result<()> {
        loop {
            let (mut stream, _) = store.accept()?;
            let mut head = BufReader::new(stream.try_clone()?).lines();
            while head.next().transpose()?.is_some_and(|line| !line.is_empty()) {}
            let refusal =
                "HTTP/1.1 403 Forbidden\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";
            stream.write_all(refusal.as_bytes())?;
        }
    });
    let (program, server) = (quorate(), Server::start(&quorate())?);
    let mut command = Command::new(&program.path);
    command.args(["snapshot", "save", "s3://bucket/name", "--endpoints", &server.url()]);
    command.envs([("AWS_ENDPOINT_URL", store_url.as_str()), ("AWS_REGION", "any")]);
    command.envs([("AWS_ACCESS_KEY_ID", "key"), ("AWS_SECRET_ACCESS_KEY", "secret")]);
    let ended = run_to_end(&mut command, COMMAND_DEADLINE)?;
    ensure!(ended.code == Some(1) && ended.text.contains("403 Forbidden"), "{}", ended.text);
    Ok(())
}

#[test]
fn fifth_snapshot_waits_for_a_free_slot() -> Outcome {
    let server = Server::start(&quorate())?;
    let client = Client::open(&server.url())?;
    // More data than a connection buffers, so that no snapshot ends by itself.
    for key in 0..20 {
        client.put(&format!("{key}"), vec![key; 1_000_000])?;
    }
    // Each has its own connection: an unread stream blocks all others on its connection.
    let mut saving = Vec::new();
    for _ in 0..SNAPSHOTS_MAX {
        let client = Client::open(&server.url())?;
        let mut stream = client.snapshot()?;
        client.runtime.block_on(stream.message())?.context("an empty snapshot")?;
        saving.push((client, stream));
    }
    let url = server.url();
    let fifth = std::thread::spawn(move || {
        let client = Client::open(&url)?;
        let mut stream = client.snapshot()?;
        while client.runtime.block_on(stream.message())?.is_some() {}
        anyhow::Ok(())
    });
    let started = r#"grpc_server_started_total{grpc_method="Snapshot""#;
    until("the fifth request arrives", || Ok(server.metric(started)? > SNAPSHOTS_MAX as f64))?;
    client.put("any", "call")?;
    ensure!(server.log().matches("sending a snapshot to a client").count() <= SNAPSHOTS_MAX);

    let (cancels, stream) = saving.pop().context("no snapshot")?;
    drop(stream);
    until("the fifth snapshot is sent", || {
        // The runtime sends the cancellation only while a call runs on it.
        cancels.put("any", "call")?;
        Ok(fifth.is_finished())
    })?;
    fifth.join().expect("the thread does not panic")
}

/// Runs a save behind slow downloads in all slots, which end once the save says that it waits and `duration` has passed.
fn save_behind_slow_downloads(words: &[&str], duration: Duration) -> Outcome {
    /// Each download takes one message of 32 KiB in this time, so none finishes within three minutes.
    const PACE: Duration = Duration::from_millis(250);
    let server = Server::start(&quorate())?;
    let client = Client::open(&server.url())?;
    for key in 0..40 {
        client.put(&format!("{key}"), vec![key; 1_000_000])?;
    }
    let mut downloads = Vec::new();
    for _ in 0..SNAPSHOTS_MAX {
        let client = Client::open(&server.url())?;
        downloads.push((client.snapshot()?, client));
    }

    let log = server.folder().join("save.log");
    let mut save = Command::new(quorate().path);
    save.args(words).arg(server.folder().join("queued.db")).args(["--endpoints", &server.url()]);
    let mut save = save.stdout(Stdio::null()).stderr(std::fs::File::create(&log)?).spawn()?;
    let started = Instant::now();
    let says_it_waits =
        || anyhow::Ok(std::fs::read_to_string(&log)?.matches("Waiting for a turn").count() == 1);
    while started.elapsed() < duration || !says_it_waits()? {
        let ended = wait_until(&mut save, PACE)?;
        ensure!(ended.is_none(), "{ended:?}: {}", std::fs::read_to_string(&log)?);
        for (stream, client) in &mut downloads {
            client.runtime.block_on(stream.message())?.context("a download has ended")?;
        }
    }

    drop(downloads);
    let ended = wait_until(&mut save, COMMAND_DEADLINE)?;
    ensure!(ended.is_some_and(|status| status.success()), "{}", std::fs::read_to_string(&log)?);
    Ok(())
}

#[test]
fn queued_save_says_that_it_waits() -> Outcome {
    save_behind_slow_downloads(&["ctl", "snapshot", "save"], Duration::ZERO)
}

#[test]
fn only_root_learns_about_the_snapshot_queue() -> Outcome {
    const QUEUE: &str = "quorate-snapshot-queue";
    let server = Server::start(&quorate())?;
    let url = server.url();
    let root = Login::secure(&url)?;
    let shop = Login::of("shop", &url)?;
    (0..40).try_for_each(|key| root.put(&format!("{key}"), &"v".repeat(1_000_000)))?;

    // Stalled downloads take all slots, so one more request waits.
    let mut downloads = Vec::new();
    for _ in 0..SNAPSHOTS_MAX {
        let client = root.at(&url)?;
        let stream = client.open::<SnapshotResponse>("Maintenance/Snapshot", SnapshotRequest {})?;
        downloads.push((stream, client));
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let maintenance = MaintenanceClient::new(runtime.block_on(load::connect(&url))?);
    let mut request = tonic::Request::new(SnapshotRequest {});
    request.metadata_mut().insert("token", root.token.parse()?);
    let mut queued = maintenance.clone();
    runtime.spawn(async move { queued.snapshot(request).await });

    let sees_queue = |user: &Login| {
        let mut request = tonic::Request::new(StatusRequest {});
        request.metadata_mut().insert("token", user.token.parse()?);
        request.metadata_mut().insert(QUEUE, "true".parse()?);
        let response = runtime.block_on(maintenance.clone().status(request))?;
        anyhow::Ok(response.metadata().contains_key(QUEUE))
    };
    until("root sees the queue", || sees_queue(&root))?;
    ensure!(!sees_queue(&shop)?);
    ensure!(sees_queue(&root)?);
    Ok(())
}

/// A member of this size may be silent for 110 s, and a queue that does not move adds 30 s.
#[cfg_attr(long, test)]
fn queued_save_outwaits_the_limit_for_a_hung_disk() -> Outcome {
    save_behind_slow_downloads(&["snapshot", "save"], Duration::from_secs(155))
}

/// A stalled snapshot and a stalled range would otherwise keep all versions of the keys.
#[test]
fn stalled_clients_leave_space_to_writers() -> Outcome {
    const KEYS: i64 = 6;
    let server = Server::start(&quorate().with(&["--quota-backend-bytes=30000000"]))?;
    let client = Client::open(&server.url())?;
    let mut stalled = None;
    for _ in 0..8 {
        let mut revision = 0;
        for key in 0..KEYS {
            revision = client.put(&format!("{key}"), vec![0; 1_000_000])?;
        }
        client.compact(revision, false)?;
        if stalled.is_none() {
            let all = Bytes::from_static(b"\0");
            let range = RangeRequest { key: all.clone(), range_end: all, ..Default::default() };
            let range = client.runtime.block_on(client.kv().range_stream(range))?;
            stalled = Some((client.snapshot()?, range));
        }
    }
    Ok(())
}

/// A value has a flipped bit, and the log is missing.
#[test]
fn readable_keys_of_damaged_member_are_saved() -> Outcome {
    let mut server = Server::start(&quorate())?;
    let client = Client::open(&server.url())?;
    for key in ["a", "b", "c"] {
        client.put(key, format!("value of {key}"))?;
    }
    drop(client);
    ensure!(server.terminate()? == Some(0), "{}", server.log());
    let store = server.data_dir().join("member/state.redb");
    let mut file = std::fs::read(&store)?;
    let value = b"value of b";
    let copies: Vec<usize> =
        (0..file.len() - value.len()).filter(|at| file[*at..].starts_with(value)).collect();
    copies.into_iter().for_each(|at| file[at] ^= 1);
    std::fs::write(&store, file)?;
    std::fs::remove_dir_all(server.data_dir().join("member/wal"))?;

    let program = quorate();
    let saved = server.folder().join("saved");
    let mut save = Command::new(&program.path);
    save.args(["snapshot", "save"]).arg(&saved).arg("--data-dir").arg(server.data_dir());
    let ended = run_to_end(&mut save, COMMAND_DEADLINE)?;
    for text in ["Revision 3.0 of b cannot be read", "(keys: 2,", "saved lacks what cannot be read"]
    {
        ensure!(ended.text.contains(text), "{}", ended.text);
    }
    ensure!(ended.code == Some(1), "a script sees that a key is missing");
    let restored = Server::start_on(&program, |data_dir, ports| {
        let mut restore = Command::new(&program.path);
        restore.args(["snapshot", "restore"]).arg(&saved).arg("--data-dir").arg(data_dir);
        restore.arg(format!("--initial-cluster=default={}", ports.peer_url()));
        restore.arg(format!("--initial-advertise-peer-urls={}", ports.peer_url()));
        succeed(&mut restore).map(drop)
    })?;
    ensure!(Client::open(&restored.url())?.all(0)?.len() == 2);
    Ok(())
}

/// Only the log has the keys of a member that was killed at once. The state store is missing.
#[test]
fn log_of_killed_member_is_saved_up_to_damage() -> Outcome {
    let mut server = Server::start(&quorate())?;
    let client = Client::open(&server.url())?;
    for key in ["a", "b", "c"] {
        client.put(key, format!("value of {key}"))?;
    }
    server.kill()?;
    let log = server.data_dir().join("member/wal/0000000000000000-0000000000000000.wal");
    let intact = std::fs::read(&log)?;
    std::fs::remove_file(server.data_dir().join("member/state.redb"))?;
    for (damaged, code, expected) in [
        ("none", 0, "(keys: 3,"),
        ("value of b", 1, "(keys: 1,"),
        ("value of a", 1, "none of the keys"),
    ] {
        let mut file = intact.clone();
        let at = file.windows(damaged.len()).position(|bytes| bytes == damaged.as_bytes());
        at.into_iter().for_each(|at| file[at] ^= 1);
        std::fs::write(&log, file)?;
        let mut save = Command::new(quorate().path);
        save.args(["snapshot", "save"]).arg(server.folder().join(damaged));
        save.arg("--data-dir").arg(server.data_dir());
        let ended = run_to_end(&mut save, COMMAND_DEADLINE)?;
        let names_damage = ended.text.contains("is damaged at byte");
        ensure!(names_damage == at.is_some(), "{damaged}: {}", ended.text);
        ensure!(ended.code == Some(code) && ended.text.contains(expected), "{}", ended.text);
    }
    Ok(())
}

//! Users on real members: the need of each method, tokens, levels and the audit log.

use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::ensure;
use prost::Message as _;
use quorate_harness::login::{Login, password, verdict};
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::{Program, START_DEADLINE, Server};
use quorate_harness::wait::poll;
use quorate_member::api::METHODS;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::v3electionpb::LeaderKey;

use crate::{Outcome, quorate};

const ANONYMOUS: &str = "user name is empty";
const DENIED: &str = "permission denied";
const INVALID: &str = "invalid auth token";
const LOGIN_ENDED: &str = "a change of the users has ended the login; log in again";

fn program() -> Program {
    quorate().with(&["--bcrypt-cost=4"])
}

fn watch(key: &'static str) -> pb::WatchRequest {
    let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

/// Calls a method about the key `k`, or about the lease 1, which has that key.
fn try_method(client: &Login, service: &str, method: &str) -> String {
    let path = format!("{service}/{method}");
    let first_field = |bytes: Vec<u8>| {
        client.send(&path, pb::PutRequest { key: bytes.into(), ..Default::default() })
    };
    verdict(match method {
        "Watch" => client.call(&path, watch("k")).and_then(|reply: pb::WatchResponse| {
            ensure!(
                !reply.canceled,
                "{}",
                reply.cancel_reason.rsplit(": ").next().unwrap_or_default()
            );
            Ok(())
        }),
        "Txn" => first_field(pb::Compare { key: "k".into(), ..Default::default() }.encode_to_vec()),
        "Proclaim" | "Resign" => {
            first_field(LeaderKey { key: "k".into(), ..Default::default() }.encode_to_vec())
        }
        "LeaseRevoke" | "LeaseKeepAlive" | "LeaseTimeToLive" => {
            client.send(&path, pb::LeaseTimeToLiveRequest { id: 1, keys: true })
        }
        "Alarm" => client.send(&path, pb::AlarmRequest { action: 1, member_id: 1, alarm: 1 }),
        "Range" | "RangeStream" | "Put" | "DeleteRange" | "Unlock" => first_field(b"k".into()),
        _ => client.send(&path, ()),
    })
}

#[test]
fn every_method_checks_its_caller() -> Outcome {
    let server = Server::start(&program())?;
    let root = Login::secure(&server.url())?;
    root.send("Lease/LeaseGrant", pb::LeaseGrantRequest { id: 1, ttl: 600 })?;
    root.send("KV/Put", pb::PutRequest { key: "k".into(), lease: 1, ..Default::default() })?;
    let mut clients = [Login::anonymous(&server.url())?, root, Login::of("shop", &server.url())?];
    clients[1].token.insert(0, 'x');
    // Health and reflection have no data.
    for (service, method, _) in METHODS.iter().filter(|(service, ..)| !service.starts_with("grpc."))
    {
        let expected = match *method {
            "AuthStatus" => ["ok", INVALID, "ok"],
            "Authenticate" => ["authentication failed, invalid user ID or password"; 3],
            "LeaseGrant" | "MemberList" | "Quotas" | "Status" => [ANONYMOUS, INVALID, "ok"],
            _ => [ANONYMOUS, INVALID, DENIED],
        };
        assert_eq!(
            clients.each_ref().map(|client| try_method(client, service, method)),
            expected,
            "{method}"
        );
    }
    Ok(())
}

#[test]
fn token_outlives_failover_but_not_its_password() -> Outcome {
    let mut cluster = Cluster::start(&program(), 3)?;
    let leader = cluster.leader()?;
    let (root, shop) =
        (Login::secure(&cluster[leader].url())?, Login::of("shop", &cluster[leader].url())?);
    cluster.kill(leader)?;
    cluster.restart(leader)?;
    for member in 0..3 {
        cluster.wait_healthy(member)?;
        shop.at(&cluster[member].url())?.put("shop/a", "1")?;
    }
    let shop = shop.at(&cluster[0].url())?;
    // This member may not have applied the last put yet, so a watcher of that key could get an event.
    let mut events = shop.open::<pb::WatchResponse>("Watch/Watch", watch("shop/idle"))?;
    ensure!(!shop.next(&mut events)?.canceled);
    let change = pb::AuthUserChangePasswordRequest {
        name: "shop".into(),
        password: "new".into(),
        ..Default::default()
    };
    root.at(&cluster[1].url())?.send("Auth/UserChangePassword", change)?;
    assert_eq!(verdict(shop.put("shop/a", "2")), INVALID);
    // The watcher is idle, and ends all the same.
    assert_eq!(verdict(shop.next(&mut events)), LOGIN_ENDED);
    // A client that does not log in again gives up here.
    let reopened: pb::WatchResponse = shop.call("Watch/Watch", watch("shop/idle"))?;
    ensure!(reopened.cancel_reason.ends_with(INVALID));
    Ok(())
}

fn set_same_password(root: &Login) -> Outcome {
    let change = pb::AuthUserChangePasswordRequest {
        name: "shop".into(),
        password: password("shop"),
        ..Default::default()
    };
    root.send("Auth/UserChangePassword", change)
}

#[test]
fn idle_watcher_can_resume_after_a_password() -> Outcome {
    let server = Server::start(&program())?;
    let (root, shop) = (Login::secure(&server.url())?, Login::of("shop", &server.url())?);
    let mut events = shop.open::<pb::WatchResponse>("Watch/Watch", watch("shop/idle"))?;
    ensure!(shop.next(&mut events)?.created);
    (2..=4).try_for_each(|_| root.put("other", ""))?;
    root.send("KV/Compact", pb::CompactionRequest { revision: 4, physical: true })?;
    set_same_password(&root)?;
    root.put("shop/idle", "unsent")?;
    let progress = shop.next(&mut events)?;
    assert_eq!((progress.header.map(|it| it.revision), progress.events.len()), (Some(4), 0));
    assert_eq!(verdict(shop.next(&mut events)), LOGIN_ENDED);
    Ok(())
}

#[test]
fn unchanged_password_refuses_no_concurrent_login() -> Outcome {
    let server = Server::start(&program())?;
    let root = Login::secure(&server.url())?;
    let url = server.url();
    std::thread::scope(|scope| {
        let changes = scope.spawn(move || (0..30).try_for_each(|_| set_same_password(&root)));
        while !changes.is_finished() {
            let verdict = verdict(Login::of("shop", &url));
            ensure!(["ok", LOGIN_ENDED].contains(&verdict.as_str()), "{verdict}");
        }
        changes.join().expect("the administrator does not panic")
    })
}

#[test]
fn member_that_was_down_learns_of_the_first_user() -> Outcome {
    let mut cluster = Cluster::start(&program().patient(), 3)?;
    let leader = cluster.leader()?;
    let (follower, url) = (cluster.others(leader)[0], cluster[leader].url());
    cluster.kill(follower)?;
    let root = Login::secure(&url)?;
    cluster.restart(follower)?;
    let url = cluster[follower].url();
    root.at(&url)?.put("key", "value")?;
    assert_eq!(verdict(Login::of("shop", &url)?.put("key", "value")), "permission denied");
    let identity = std::fs::read_to_string(cluster[follower].data_dir().join("identity.json"))?;
    ensure!(identity.contains(r#""format": 4"#), "the member has not raised its level: {identity}");
    Ok(())
}

/// A crash may lose the commit index, so the member cannot know whether authentication is enabled.
#[test]
fn member_without_quorum_trusts_no_stranger() -> Outcome {
    let mut cluster = Cluster::start_direct(&program(), 3)?;
    Login::anonymous(&cluster[0].url())?.add_user("root")?;
    (0..3).try_for_each(|member| cluster.kill(member))?;
    cluster.respawn(0)?;
    let is_in_time = poll(START_DEADLINE, std::time::Duration::from_millis(100), || {
        Ok(cluster.status(0).is_ok())
    })?;
    ensure!(is_in_time, "{}", cluster[0].log());
    let client = Login::anonymous(&cluster[0].url())?;
    for (service, method) in [("Maintenance", "Defragment"), ("Watch", "Watch"), ("KV", "Range")] {
        assert_eq!(
            try_method(&client, service, method),
            "there is no connection available",
            "{method}"
        );
    }
    Ok(())
}

#[test]
fn state_snapshot_brings_users() -> Outcome {
    let mut cluster = Cluster::start_direct(&program().patient().with(&["--max-wals=1"]), 3)?;
    let leader = cluster.leader()?;
    let (follower, url) = (cluster.others(leader)[0], cluster[leader].url());
    Login::anonymous(&url)?.add_user("first")?;
    cluster.kill(follower)?;
    let (root, shop) = (Login::secure(&url)?, Login::of("shop", &url)?);
    root.outrun_log()?;
    cluster.wait_wal_released(follower)?;
    cluster.restart(follower)?;
    cluster.wait_log(follower, "receiving a state snapshot")?;
    let shop = shop.at(&cluster[follower].url())?;
    assert_eq!(["shop/a", "other"].map(|key| verdict(shop.put(key, ""))), ["ok", DENIED]);
    Ok(())
}

#[test]
fn slow_request_log_names_keys_and_client() -> Outcome {
    let server = Server::start(&program().with(&["--warning-unary-request-duration=1us"]))?;
    Login::secure(&server.url())?;
    let shop = Login::of("shop", &server.url())?;
    // The log drops lines that come too often.
    let line_of = |method: &str, request: &dyn Fn() -> Outcome| {
        let (deadline, field) =
            (std::time::Instant::now() + START_DEADLINE, format!(r#""method":"{method}""#));
        loop {
            request()?;
            let log = server.log();
            let is_slow = |line: &&str| line.contains("slow request") && line.contains(&field);
            if let Some(line) = log.lines().find(is_slow) {
                return Ok(line.to_owned());
            }
            ensure!(std::time::Instant::now() < deadline, "{log}");
        }
    };
    let (key, range_end) = (b"shop/\n\xff"[..].into(), "shop0".into());
    let range = pb::RangeRequest { key, range_end, ..Default::default() };
    let line = line_of("Range", &|| shop.send("KV/Range", range.clone()))?;
    for field in
        [r#""subject":"shop/\\n\\xff..shop0""#, r#""address":"127.0.0.1:"#, r#""user":"shop""#]
    {
        ensure!(line.contains(field), "{line}");
    }
    let long_key = format!("shop/{}", "k".repeat(100_000));
    let line = line_of("Put", &|| shop.put(&long_key, "secret-value"))?;
    ensure!(line.contains("shop/kkk") && line.len() < 2000, "{line}");
    line_of("Authenticate", &|| Login::of("shop", &server.url()).map(drop))?;
    let log = server.log();
    ensure!(!log.contains("secret-") && !log.contains(&shop.token), "{log}");
    Ok(())
}

#[test]
fn member_compacts_without_being_a_user() -> Outcome {
    let server = Server::start(&program().with(&["--auto-compaction-retention=1s"]))?;
    let (root, deadline) =
        (Login::secure(&server.url())?, std::time::Instant::now() + START_DEADLINE);
    let old = pb::RangeRequest { key: "k".into(), revision: 1, ..Default::default() };
    while !verdict(root.send("KV/Range", old.clone())).contains("compacted") {
        ensure!(std::time::Instant::now() < deadline, "{}", server.log());
        root.put("k", "v")?;
    }
    Ok(())
}

/// Measures delays in password hashes instead of seconds, because a busy machine slows the hashes down too.
#[test]
fn logins_cost_no_election_and_no_lease() -> Outcome {
    const CLIENTS: usize = 64;
    /// These hashes take about one default election timeout on an idle machine.
    const LOGINS_PER_ROUND_MAX: usize = 16;
    /// On a slow CPU, the end of the queue outlasts the clients' deadline.
    const TIMED_OUT: &str = "Timeout expired";
    const TTL_S: i64 = 600;
    let cluster = Cluster::start_direct(&quorate().patient(), 3)?;
    let url = cluster[cluster.leader()?].url();
    let root = Login::secure(&url)?;
    let granted: pb::LeaseGrantResponse =
        root.call("Lease/LeaseGrant", pb::LeaseGrantRequest { id: 1, ttl: TTL_S })?;
    let answered = AtomicUsize::new(0);
    let log_in = || {
        let verdict = verdict(Login::of("stranger", &url));
        answered.fetch_add(usize::from(verdict != TIMED_OUT), Ordering::Relaxed);
        verdict
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(log_in)).collect();
        let mut has_ended = false;
        while !has_ended {
            has_ended = clients.iter().all(std::thread::ScopedJoinHandle::is_finished);
            let renewed: pb::LeaseKeepAliveResponse =
                root.call("Lease/LeaseKeepAlive", pb::LeaseKeepAliveRequest { id: 1 })?;
            ensure!(
                (renewed.ttl, renewed.header) == (TTL_S, granted.header),
                "{renewed:?} after {granted:?}"
            );
            // A linearizable read needs a round of heartbeats.
            root.send("KV/Range", pb::RangeRequest { key: "k".into(), ..Default::default() })?;
            let logins = answered.swap(0, Ordering::Relaxed);
            ensure!(logins <= LOGINS_PER_ROUND_MAX, "{logins} logins overtook a renewal or a read");
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        let mut verdicts: Vec<_> =
            clients.into_iter().filter_map(|client| client.join().ok()).collect();
        assert_eq!(verdicts.len(), CLIENTS);
        verdicts.retain(|verdict| verdict != TIMED_OUT);
        verdicts.dedup();
        assert_eq!(verdicts, ["authentication failed, invalid user ID or password"]);
        Ok(())
    })
}

#[test]
fn audit_log_has_actions_and_no_secrets() -> Outcome {
    const PUTS: usize = 50;
    let mut server = Server::start(&program().with(&[
        "--quorate-audit-writes",
        "--log-level=debug",
        "--log-format=json",
    ]))?;
    let (root, shop) = (Login::secure(&server.url())?, Login::of("shop", &server.url())?);
    (0..PUTS).try_for_each(|_| shop.put("shop/a", "a-value"))?;
    assert_eq!(verdict(shop.put("line\nbreak", "a-value")), DENIED);
    root.send("Maintenance/Snapshot", ())?;
    server.terminate()?;
    let log = server.log();
    let lines = log.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    let audited: Vec<_> = lines.filter(|line| line["message"] == "audit").collect();
    for (fields, count) in [
        (["", "RoleGrantPermission", "shop READWRITE shop/..shop0", "ok"], 1),
        (["", "Authenticate", "shop", "ok"], 1),
        (["shop", "Put", "shop/a", "ok"], PUTS),
        (["shop", "Put", r"line\nbreak", "etcdserver: permission denied"], 1),
        (["root", "Snapshot", "", "ok"], 1),
    ] {
        let found = audited.iter().filter(|line| {
            ["user", "method", "subject", "result"].map(|name| &line[name]) == fields.each_ref()
        });
        assert_eq!(found.count(), count, "{fields:?} in {log}");
    }
    for secret in [&*password(""), &root.token, &shop.token, "$2a$", "a-value"] {
        ensure!(!log.contains(secret), "{secret} in {log}");
    }
    let mut grep = std::process::Command::new("grep");
    assert_eq!(grep.args(["-rqF", &password("")]).arg(server.data_dir()).status()?.code(), Some(1));
    Ok(())
}

#[test]
fn failures_of_strangers_are_rate_limited() -> Outcome {
    const PUTS: usize = 1000;
    const LINES_PER_SECOND: usize = 20;
    let mut server = Server::start(&program().with(&["--quorate-audit-writes"]))?;
    let root = Login::secure(&server.url())?;
    let stranger = Login::anonymous(&server.url())?;
    let began = std::time::Instant::now();
    for client in [&stranger, &root] {
        (0..PUTS).for_each(|_| assert_eq!(verdict(client.put("", "")), "key is not provided"));
    }
    let lines_max = LINES_PER_SECOND * (began.elapsed().as_secs() as usize + 2);
    server.terminate()?;
    let log = server.log();
    let failures = log.lines().filter(|line| line.contains("key is not provided"));
    let (of_root, anonymous): (Vec<_>, Vec<_>) = failures.partition(|line| line.contains("root"));
    assert_eq!(of_root.len(), PUTS);
    ensure!((1..=lines_max).contains(&anonymous.len()), "{} lines", anonymous.len());
    Ok(())
}

#[test]
fn new_password_ends_snapshot_and_range_stream() -> Outcome {
    let server = Server::start(&program())?;
    let root = Login::secure(&server.url())?;
    // The streams are far longer than the client's window.
    let value = "v".repeat(1 << 20);
    (0..40).try_for_each(|key| root.put(&format!("k{key}"), &value))?;
    let range = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let readers = [root.at(&server.url())?, root.at(&server.url())?];
    let streams = [
        readers[0].open::<()>("Maintenance/Snapshot", ())?,
        readers[1].open::<()>("KV/RangeStream", range)?,
    ];
    let change = pb::AuthUserChangePasswordRequest {
        name: "root".into(),
        password: "new".into(),
        ..Default::default()
    };
    root.send("Auth/UserChangePassword", change)?;
    for (reader, mut stream) in readers.iter().zip(streams) {
        let end = std::iter::repeat_with(|| reader.next(&mut stream)).find(Result::is_err);
        assert_eq!(end.map(verdict).as_deref(), Some(INVALID));
    }
    Ok(())
}

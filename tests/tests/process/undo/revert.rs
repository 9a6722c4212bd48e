//! `quorate ctl revert` puts a prefix back, and leaves alone the keys that it cannot revert safely.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::ffi::OsStrExt as _;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use prost::Message as _;
use quorate_harness::blocking::Client;
use quorate_harness::login::{Login, password};
use quorate_harness::process::{START_DEADLINE, Server, run_to_end};
use quorate_harness::wait::poll;
use quorate_proto::authpb::{Permission, permission};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::mvccpb::KeyValue;
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::{Outcome, quorate};

const DEADLINE: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(10);
const PATIENCE: [&str; 3] =
    ["--command-timeout=100s", "--dial-timeout=100s", "--keepalive-timeout=100s"];

/// Runs a check on Quorate and etcd. Begins again if a stalled disk times out one of the test's own requests.
///
/// Repeating only that request could add a revision. A failure of the command is no gRPC status, so it is final.
pub(crate) fn on_both(flags: &[&str], check: impl Fn(&mut Server) -> Outcome) -> Outcome {
    let deadline = Instant::now() + 2 * DEADLINE;
    loop {
        let outcome = crate::on_both(flags, &check);
        let status = outcome.as_ref().err().and_then(|error| error.downcast_ref::<Status>());
        if status.is_none_or(|it| it.code() != Code::Unavailable) || Instant::now() > deadline {
            return outcome;
        }
    }
}

/// Runs `quorate ctl`, expects an exit code, and returns the output.
pub(crate) fn ctl(
    endpoint: SocketAddr,
    line: impl AsRef<[u8]>,
    code: i32,
) -> anyhow::Result<String> {
    let mut command = Command::new(quorate().path);
    command.arg("ctl").args(line.as_ref().split(|byte| *byte == b' ').map(OsStr::from_bytes));
    command.arg(format!("--endpoints={endpoint}")).args(PATIENCE);
    let ended = run_to_end(&mut command, DEADLINE)?;
    ensure!(ended.code == Some(code), "{command:?}: {ended:?}");
    Ok(ended.text)
}

pub(crate) fn expect(server: &Server, line: &str, code: i32, texts: &[&str]) -> Outcome {
    let text = ctl(server.address(), line, code)?;
    ensure!(texts.iter().all(|part| text.contains(part)), "{line}: {text}");
    Ok(())
}

/// Returns the revision of the put.
pub(crate) fn put(client: &Login, key: &[u8], value: &str, lease: i64) -> anyhow::Result<i64> {
    let (key, value) = (key.to_vec().into(), value.to_owned().into());
    let request = pb::PutRequest { key, value, lease, ..Default::default() };
    Ok(client.call::<pb::PutResponse>("KV/Put", request)?.header.context("a header")?.revision)
}

/// Puts numbered keys in one transaction.
fn put_many(client: &Login, prefix: &str, count: usize) -> Outcome {
    let put = |number| {
        let (key, value) = (format!("{prefix}{number:03}").into(), "v".into());
        let put = pb::PutRequest { key, value, ..Default::default() };
        pb::RequestOp { request: Some(Request::RequestPut(put)) }
    };
    let success = (0..count).map(put).collect();
    client.send("KV/Txn", pb::TxnRequest { success, ..Default::default() })
}

pub(crate) fn delete_prefix(client: &Login, prefix: &[u8]) -> Outcome {
    let (key, range_end) = (prefix.to_vec().into(), [prefix, b"\xff\xff"].concat().into());
    client.send("KV/DeleteRange", pb::DeleteRangeRequest { key, range_end, prev_kv: false })
}

pub(crate) fn grant(client: &Login, id: i64) -> Outcome {
    client.send("Lease/LeaseGrant", pb::LeaseGrantRequest { id, ttl: 3600 })
}

/// Returns the value and the lease of each key.
pub(crate) fn contents(
    server: &Server,
    revision: i64,
) -> anyhow::Result<BTreeMap<Bytes, (Bytes, i64)>> {
    let kvs = Client::open(&server.url())?.all(revision)?.into_iter().map(KeyValue::decode);
    kvs.map(|kv| Ok(kv.map(|kv| (kv.key, (kv.value, kv.lease)))?)).collect()
}

#[test]
fn revert_shows_changes_and_needs_yes() -> Outcome {
    on_both(&[], |server| {
        let client = Login::anonymous(&server.url())?;
        (1..=2).try_for_each(|id| grant(&client, id))?;
        for (key, lease) in [(&b"\xfe/gone\n"[..], 1), (b"\xfe/held", 0), (b"\xfe/lock", 2)] {
            put(&client, key, "", lease)?;
        }
        put(&client, b"\xfe/same", "1", 0)?;
        let good = put(&client, b"\xfe/value", "1", 0)?;
        delete_prefix(&client, b"\xfe/gone")?;
        client.send("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 2 })?;
        put(&client, b"\xfe/held", "", 1)?;
        for (key, value) in [(&b"\xfe/new"[..], "2"), (b"\xfe/same", "1"), (b"\xfe/value", "2")] {
            put(&client, key, value, 0)?;
        }
        let bad = put(&client, b"\xfe0", "outside", 0)?;
        let revert = |flags: &str, code| {
            let flags = format!("--to-revision={good}{flags}");
            ctl(server.address(), [b"revert --prefix=\xfe/ ", flags.as_bytes()].concat(), code)
        };
        let changes = r#"create "\xfe/gone\n" (lease none -> 0000000000000001)
update "\xfe/held" (lease 0000000000000001 -> none)
skip "\xfe/lock": its lease 0000000000000002 is gone
delete "\xfe/new"
update "\xfe/value"
Keys from revision 13 to 6: 4 "#;
        let shown = revert("", 0)?;
        ensure!(shown.starts_with(changes) && shown.contains("--from-revision 13"), "{shown}");
        let json = revert(" -w json", 0)?;
        let lines: Vec<Value> = json.lines().flat_map(serde_json::from_str).collect();
        let skip =
            json!({"action": "skip", "key": "/i9sb2Nr", "to_lease": 2, "reason": "lease_gone"});
        ensure!(lines.len() == 6 && lines[2] == skip && lines[5]["planned"] == 4, "{json}");
        ensure!(contents(server, 0)? == contents(server, bad)?, "a dry run wrote");

        let written = revert(" --yes", 1)?;
        ensure!(written.starts_with(&format!("{changes}reverted, 1 skipped")), "{written}");
        let mut expected = contents(server, good)?;
        expected.remove(&b"\xfe/lock"[..]);
        expected.insert(b"\xfe0"[..].into(), ("outside".into(), 0));
        ensure!(contents(server, 0)? == expected);
        ensure!(revert(" --yes", 1)?.contains("14 to 6: 0 reverted"), "equal keys need no write");
        Ok(())
    })
}

#[test]
fn revert_names_revisions_that_work() -> Outcome {
    on_both(&[], |server| {
        let client = Client::open(&server.url())?;
        (2..=9).try_for_each(|revision| client.put("a", revision.to_string()).map(drop))?;
        client.compact(4, false)?;
        let cases = [
            ("--prefix=a --to-revision=3", 1, "compacted; choose a revision from 4 to 9"),
            ("--prefix=a --to-revision=10", 1, "future; choose a revision from 4 to 9"),
            ("--prefix=a --to-revision=4 --from-revision=10", 1, "10 is in the future"),
            ("--prefix=a --to-revision=5 --from-revision=4", 128, "must not be less"),
            ("--prefix=a", 128, "--to-revision"),
            ("--prefix= --to-revision=4", 128, "--all-keys"),
            ("--prefix=a --all-keys --to-revision=4", 128, "either"),
            ("--prefix=a --to-revision=4 -w table", 4, "not supported"),
            ("--prefix=b --to-revision=4", 0, "from revision 9 to 4: 0 reverted"),
            ("--prefix=a --to-revision=4 --from-revision=8", 1, "skip \"a\": it has changed"),
            ("--all-keys --to-revision=4", 0, "from revision 9 to 4: 1 reverted"),
        ];
        for (flags, code, text) in cases {
            expect(server, &format!("revert --yes {flags}"), code, &[text])?;
        }
        ensure!(contents(server, 0)? == contents(server, 4)?);
        // `r` meant `role` before `revert` existed.
        expect(server, "r list", 0, &[])
    })
}

#[test]
fn dry_run_lists_the_keys_that_yes_skips() -> Outcome {
    on_both(&[], |server| {
        let client = Login::anonymous(&server.url())?;
        let put_all = |keys: &[&str], value| {
            keys.iter().try_fold(0, |_, key| put(&client, key.as_bytes(), value, 0))
        };
        let good = put_all(&["p/back", "p/created", "p/deleted", "p/later", "p/still"], "good")?;
        delete_prefix(&client, b"p/created")?;
        let bad = put_all(&["p/back", "p/deleted", "p/later", "p/still"], "bad")?;
        put_all(&["p/a", "p/created", "p/later"], "newer")?;
        put_all(&["p/back"], "good")?;
        delete_prefix(&client, b"p/deleted")?;

        let revert = format!("revert --prefix=p/ --to-revision={good} --from-revision={bad}");
        let skips = ["created", "deleted", "later"]
            .map(|name| format!("skip \"p/{name}\": it has changed meanwhile"));
        for (flags, code, totals) in
            [("", 0, "2 to revert, 3 to skip"), (" --yes", 1, "2 reverted, 3 skipped")]
        {
            let text = ctl(server.address(), format!("{revert}{flags}"), code)?;
            let skipped = Vec::from_iter(text.lines().filter(|line| line.starts_with("skip ")));
            ensure!(skipped == skips && text.contains(totals), "{text}");
        }
        Ok(())
    })
}

#[test]
fn refused_member_add_does_not_claim_a_late_effect() -> Outcome {
    on_both(&[], |server| {
        let (second, third) =
            (TcpListener::bind("127.0.0.1:0")?, TcpListener::bind("127.0.0.1:0")?);
        // A lone member accepts a second voter. That voter never starts, so a third member would endanger the quorum.
        expect(
            server,
            &format!("member add b --peer-urls=http://{}", second.local_addr()?),
            0,
            &[],
        )?;
        let line = format!("member add c --learner --peer-urls=http://{}", third.local_addr()?);
        let text = ctl(server.address(), line, 1)?;
        ensure!(text.contains("etcdserver: unhealthy cluster; "), "{text}");
        ensure!(text.contains("try again in 5 s") && !text.contains("may still"), "{text}");
        Ok(())
    })
}

/// The large values follow many small ones, so a page is too large. They also move the plan to a file.
#[test]
fn revert_adapts_to_limits_of_cluster() -> Outcome {
    on_both(&[], |server| {
        let client = Login::anonymous(&server.url())?;
        put_many(&client, "p/a", 127)?;
        let large = "v".repeat(1_000_000);
        for number in 0..18 {
            put(&client, format!("p/b{number}").as_bytes(), &large, 0)?;
        }
        let good = put(&client, b"p/c", &"v".repeat(1_100_000), 0)?;
        delete_prefix(&client, b"p/")?;
        let revert = format!("revert --prefix=p/ --to-revision={good} --yes");
        let too_large = "skip \"p/c\": it is too large";
        expect(
            server,
            &format!("{revert} --prefix=p/c --max-request-bytes=1000"),
            1,
            &[too_large],
        )?;
        // gRPC in the member refuses the first request. The member itself refuses the second one.
        for (member, flags, totals) in [
            ("--max-request-bytes=500000", " --prefix=p/c", "0 reverted, 1 skipped"),
            ("--max-request-bytes=1000100", "", "145 reverted, 1 skipped"),
        ] {
            server.kill()?;
            server.respawn_with(&["--max-txn-ops=10", member])?;
            server.wait_healthy(START_DEADLINE)?;
            expect(server, &format!("{revert}{flags}"), 1, &[too_large, totals])?;
        }
        let mut expected = contents(server, good)?;
        expected.remove(&b"p/c"[..]);
        ensure!(contents(server, 0)? == expected);
        Ok(())
    })
}

#[test]
fn revert_reports_missing_permissions() -> Outcome {
    on_both(&["--bcrypt-cost=4"], |server| {
        let root = Login::secure(&server.url())?;
        grant(&root, 1)?;
        put_many(&root, "other/", 120)?;
        put(&root, b"private", "1", 1)?;
        put(&root, b"shop/leased", "1", 1)?;
        let good = put(&root, b"shop/plain", "1", 0)?;
        [b"shop", b"othe"].iter().try_for_each(|prefix| delete_prefix(&root, *prefix))?;
        let revert = |prefix, texts: &[&str]| {
            let user = format!("--user=shop:{}", password("shop"));
            let line = format!("revert --yes --to-revision={good} {user} --prefix={prefix}");
            expect(server, &line, 1, texts)
        };
        revert("shop/", &["skip \"shop/leased\": the user needs write", "1 reverted, 1 skipped"])?;
        revert("other/", &["needs read permission", "nothing was written"])?;
        let (key, range_end) = ("other/".into(), "other0".into());
        let perm = Some(Permission { perm_type: permission::Type::Read.into(), key, range_end });
        let request = pb::AuthRoleGrantPermissionRequest { name: "shop".into(), perm };
        root.send("Auth/RoleGrantPermission", request)?;
        revert("other/", &["0 reverted, 100 skipped", "needs write permission on the prefix"])
    })
}

/// A value that only a transaction of the revert sends to the member.
const MARK: &str = "the value before the mistake";

/// Reverts `p/` through a relay. The relay calls `before` while it holds the first transaction.
///
/// With `lost`, the relay drops the replies, and closes the connection once the member has that key.
fn revert_through_relay(
    server: &Server,
    (revision, code): (i64, i32),
    before: impl FnOnce() -> Outcome,
    lost: Option<&str>,
) -> anyhow::Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let (relay, member) = (listener.local_addr()?, server.address());
    let line = format!("revert --prefix=p/ --to-revision={revision} --yes --endpoints={relay}");
    // The member itself is the second endpoint.
    let command = std::thread::spawn(move || ctl(member, line, code));
    listener.set_nonblocking(true)?;
    let mut caller = loop {
        match listener.accept() {
            Ok((caller, _)) => break caller,
            Err(_) => ensure!(!command.is_finished(), "{:?}", command.join()),
        }
        std::thread::sleep(POLL);
    };
    let mut called = TcpStream::connect(member)?;
    let is_muted = Arc::new(AtomicBool::new(false));
    pump(called.try_clone()?, caller.try_clone()?, Arc::clone(&is_muted));
    let (mut requests, mut sent, mut buffer) = (Vec::new(), 0, [0; 4096]);
    while !requests.windows(MARK.len()).any(|window| window == MARK.as_bytes()) {
        called.write_all(&requests[sent..])?;
        sent = requests.len();
        let count = caller.read(&mut buffer)?;
        ensure!(count > 0, "no transaction: {:?}", command.join());
        requests.extend_from_slice(&buffer[..count]);
    }
    before()?;
    is_muted.store(lost.is_some(), Ordering::SeqCst);
    called.write_all(&requests[sent..])?;
    pump(caller.try_clone()?, called, Arc::default());
    if let Some(key) = lost {
        let is_in_time =
            poll(DEADLINE, POLL, || Ok(contents(server, 0)?.contains_key(key.as_bytes())))?;
        ensure!(is_in_time, "the transaction has no effect");
        caller.shutdown(Shutdown::Both)?;
    }
    command.join().expect("the command does not panic")
}

/// Forwards bytes in the background, until a connection ends.
fn pump(mut from: TcpStream, mut to: TcpStream, is_muted: Arc<AtomicBool>) {
    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        to.set_nodelay(true)?;
        while let count @ 1.. = from.read(&mut buffer)? {
            if !is_muted.load(Ordering::SeqCst) {
                to.write_all(&buffer[..count])?;
            }
        }
        to.shutdown(Shutdown::Write)
    });
}

#[test]
fn revert_spares_keys_that_change_meanwhile() -> Outcome {
    on_both(&[], |server| {
        let client = Login::anonymous(&server.url())?;
        grant(&client, 1)?;
        put_many(&client, "p/z", 128)?;
        put(&client, b"p/leased", MARK, 1)?;
        put(&client, b"p/absent", MARK, 0)?;
        put(&client, b"p/deleted", MARK, 0)?;
        let good = put(&client, b"p/updated", MARK, 0)?;
        let mut expected = contents(server, good)?;
        delete_prefix(&client, b"p/")?;
        for key in ["p/deleted", "p/new", "p/updated"] {
            put(&client, key.as_bytes(), "bad", 0)?;
        }
        let newer = ["p/absent", "p/new", "p/updated"];
        let interfere = || {
            client.send("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 1 })?;
            delete_prefix(&client, b"p/deleted")?;
            newer.iter().try_for_each(|key| put(&client, key.as_bytes(), "newer", 0).map(drop))?;
            let revision = put(&client, b"p/unplanned", "newer", 0)?;
            client.send("KV/Compact", pb::CompactionRequest { revision, physical: false })
        };
        let text = revert_through_relay(server, (good, 1), interfere, None)?;
        let skips = r#"skip "p/absent": it has changed meanwhile
skip "p/deleted": it has changed meanwhile
skip "p/leased": its lease 0000000000000001 is gone
skip "p/new": it has changed meanwhile
skip "p/updated": it has changed meanwhile
Keys from revision 10 to 6: 128 reverted, 5 skipped"#;
        ensure!(text.contains(skips), "{text}");
        expected.retain(|key, _| key.starts_with(b"p/z"));
        let kept = newer.into_iter().chain(["p/unplanned"]);
        expected.extend(kept.map(|key| (key.into(), ("newer".into(), 0))));
        ensure!(contents(server, 0)? == expected);
        Ok(())
    })
}

#[test]
fn lost_reply_is_no_conflict() -> Outcome {
    on_both(&[], |server| {
        let client = Login::anonymous(&server.url())?;
        put(&client, b"p/a", MARK, 0)?;
        let good = put(&client, b"p/b", MARK, 0)?;
        delete_prefix(&client, b"p/a")?;
        put(&client, b"p/b", "bad", 0)?;
        let bad = put(&client, b"p/c", "bad", 0)?;
        let text = revert_through_relay(server, (good, 0), || Ok(()), Some("p/a"))?;
        ensure!(text.contains("3 reverted, 0 skipped"), "{text}");
        ensure!(contents(server, 0)? == contents(server, good)?);
        ensure!(put(&client, b"q", "", 0)? == bad + 2, "the revert wrote more than once");
        Ok(())
    })
}

//! `quorate ctl usage` and `quorate snapshot usage`. The target `etcd` has the fallback and etcd's snapshots.

use anyhow::ensure;
use bytes::Bytes;
use quorate_harness::blocking::Client;
use quorate_harness::login::{Login, password, verdict};
use quorate_harness::process::Server;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::tool::Tool;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::insightpb::{UsageRequest, UsageResponse};
use serde_json::Value;

use crate::{Outcome, on_both, quorate};

const USAGE: &str = "quorate.insight.v1.Insight/Usage";

fn tool(url: String) -> Tool {
    Tool { path: quorate().path, endpoints: url }
}

/// Returns the output of a command that must succeed.
fn output(tool: &Tool, words: &[&str]) -> anyhow::Result<String> {
    let ended = tool.run(words, "")?;
    ensure!(ended.code == Some(0) && ended.errors.is_empty(), "{ended:?}");
    Ok(ended.out)
}

fn json(tool: &Tool, words: &[&str]) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&output(tool, &[words, &["-w", "json"]].concat())?)?)
}

/// Starts a member with live keys, history, a lease and a deleted key.
fn filled_server() -> anyhow::Result<Server> {
    let server = Server::start(&quorate().with(&["--quota-backend-bytes=10000000"]))?;
    let client = Client::open(&server.url())?;
    for report in 0..10 {
        client.put(&format!("/app/reports/{report}/body"), vec![0; 100_000 + 1000 * report])?;
    }
    for _ in 0..6 {
        client.put("/app/leader", vec![0; 90_000])?;
    }
    client.put("/tmp/old", "1")?;
    client.delete("/tmp/old")?;
    let login = Login::anonymous(&server.url())?;
    login.send("Lease/LeaseGrant", pb::LeaseGrantRequest { id: 1, ttl: 600 })?;
    login.send("KV/Put", pb::PutRequest { key: "plain".into(), lease: 1, ..Default::default() })?;
    Ok(server)
}

#[test]
fn tree_shows_the_largest_prefixes_first() -> Outcome {
    let server = filled_server()?;
    let printed = output(&tool(server.url()), &["ctl", "usage", "--limit=4", "--keys=2"])?;
    assert_eq!(printed, include_str!("usage.txt"));
    Ok(())
}

#[test]
fn history_reaches_back_to_the_last_compaction() -> Outcome {
    on_both(&[], |server| {
        let client = Client::open(&server.url())?;
        let tool = tool(server.url());
        for _ in 0..9 {
            client.put("a/key", "")?;
        }
        assert_eq!(json(&tool, &["ctl", "usage"])?["oldest_revision"], 1);
        for (revision, reach) in [(2, "8 revisions"), (9, "1 revision"), (10, "0 revisions")] {
            client.compact(revision, true)?;
            assert_eq!(json(&tool, &["ctl", "usage", "a/"])?["oldest_revision"], revision);
            let printed = output(&tool, &["ctl", "usage"])?;
            let line = format!("back to revision {revision}, so an undo can go back {reach}.");
            ensure!(printed.contains(&line), "{printed}");
        }
        Ok(())
    })
}

#[test]
fn full_member_needs_defragmentation_only_for_a_full_disk() -> Outcome {
    let server = Server::start(&quorate().with(&["--quota-backend-bytes=2000000"]))?;
    let client = Client::open(&server.url())?;
    let is_refused = |_| client.put("/app/a", vec![0; 50_000]).is_err();
    ensure!((0..2000).any(is_refused), "the history has not filled the store");
    let printed = output(&tool(server.url()), &["ctl", "usage"])?;
    let (for_quota, for_disk) = printed.split_once("If a disk is full").unwrap_or_default();
    ensure!(for_quota.contains("Alarm NOSPACE") && !for_quota.contains("defrag"), "{printed}");
    ensure!(for_disk.contains("`defrag --cluster`"), "{printed}");
    Ok(())
}

#[test]
fn snapshot_has_the_usage_of_its_member() -> Outcome {
    let server = filled_server()?;
    let tool = tool(server.url());
    let file = server.folder().join("saved.db").display().to_string();
    ensure!(tool.run(&["ctl", "snapshot", "save", &file], "")?.code == Some(0));
    for flags in [&[][..], &["/app", "--depth=1"], &["--separator=p/"], &["absent"]] {
        let of_member = json(&tool, &[&["ctl", "usage"], flags].concat())?;
        let of_snapshot = json(&tool, &[&["snapshot", "usage", &file], flags].concat())?;
        for part in ["prefixes", "largest_keys", "rewritten_keys"] {
            assert_eq!(of_snapshot[part], of_member[part], "{part} with {flags:?}");
        }
        assert_eq!(of_snapshot["header"]["revision"], 20);
    }

    // A changed value leaves the structure intact, so only the digest reveals it.
    let mut bytes = std::fs::read(&file)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&file, bytes)?;
    let refused = tool.run(&["snapshot", "usage", &file], "")?;
    ensure!(refused.code == Some(1) && refused.out.is_empty(), "{refused:?}");
    Ok(())
}

#[test]
fn escape_sequences_in_keys_stay_text() -> Outcome {
    let server = Server::start(&quorate())?;
    let login = Login::anonymous(&server.url())?;
    let key = Bytes::from([&b"\x1b[2J\xff\n"[..], "\u{9b}\u{202e}ü/k".as_bytes()].concat());
    login.send("KV/Put", pb::PutRequest { key, ..Default::default() })?;
    let tool = tool(server.url());
    let escaped = r"\x1b[2J\xff\n\u009b\u202eü/";
    let printed = output(&tool, &["ctl", "usage"])?;
    ensure!(printed.contains(&format!("└─ \"{escaped}\"\n")), "{printed}");
    ensure!(printed.chars().all(|c| c == '\n' || !c.is_control()), "{printed:?}");
    let prefix = &json(&tool, &["ctl", "usage"])?["prefixes"][1];
    assert_eq!(prefix["prefix"], escaped);
    assert_eq!(prefix["prefix_base64"], "G1sySv8KwpvigK7DvC8=");
    Ok(())
}

#[test]
fn user_sees_only_a_readable_prefix() -> Outcome {
    let server = Server::start(&quorate())?;
    let root = Login::secure(&server.url())?;
    root.put("shop/a/1", "1")?;
    let shop = Login::of("shop", &server.url())?;
    let usage = |login: &Login, prefix: &'static str, serializable| {
        let request = UsageRequest {
            prefix: prefix.into(),
            depth: 3,
            prefix_limit: 10,
            key_limit: 10,
            serializable,
            ..Default::default()
        };
        let response = login.call(USAGE, request);
        response.map(|response| UsageResponse { header: None, ..response })
    };

    // The neighbours of the prefix change nothing but the revision.
    let alone = usage(&shop, "shop/", false)?;
    assert_eq!(alone.largest_keys[0].key, "shop/a/1");
    for key in ["shop", "shop.", "shop0", "shop0", "other/secret"] {
        root.put(key, "a longer value")?;
    }
    assert_eq!(usage(&shop, "shop/", false)?, alone);

    let anonymous = Login::anonymous(&server.url())?;
    for serializable in [false, true] {
        for prefix in ["", "shop", "other/", "absent/"] {
            assert_eq!(verdict(usage(&shop, prefix, serializable)), "permission denied");
            usage(&root, prefix, serializable)?;
        }
        assert_eq!(verdict(usage(&anonymous, "shop/", serializable)), "user name is empty");
    }

    let tool = tool(server.url());
    let user = format!("--user=shop:{}", password("shop"));
    root.send("KV/Compact", pb::CompactionRequest { revision: 2, physical: true })?;
    let own = json(&tool, &["ctl", "usage", "shop/", &user])?;
    assert_eq!(own["prefixes"][0]["keys"], 1);
    assert_eq!(own["oldest_revision"], 2);
    let denied = tool.run(&["ctl", "usage", &user], "")?;
    ensure!(denied.errors.contains("permission denied; name a prefix"), "{denied:?}");
    Ok(())
}

#[test]
fn usage_works_on_followers_and_without_quorum() -> Outcome {
    let mut cluster = Cluster::start(&quorate().patient(), 3)?;
    let leader = cluster.leader()?;
    let follower = tool(cluster[(leader + 1) % 3].url());
    Client::open(&cluster[leader].url())?.put("a/1", "1")?;
    assert_eq!(json(&follower, &["ctl", "usage"])?["prefixes"][1]["prefix"], "a/");
    cluster.kill(leader)?;
    cluster.kill((leader + 2) % 3)?;
    assert_eq!(json(&follower, &["ctl", "usage", "--consistency=s"])?["prefixes"][1]["keys"], 1);
    Ok(())
}

#[test]
fn limits_are_refused_with_their_maximum() -> Outcome {
    let server = Server::start(&quorate())?;
    let request = UsageRequest { prefix_limit: u32::MAX, ..Default::default() };
    let refusal = verdict(Login::anonymous(&server.url())?.send(USAGE, request));
    assert_eq!(refusal, "the number of prefixes to list is 4294967295; use at most 1000");
    for (flag, remedy) in [("--depth=33", "use at most 32"), ("--separator=", "use --depth=0")] {
        let refused = tool(server.url()).run(&["ctl", "usage", flag], "")?;
        ensure!(refused.code == Some(128) && refused.errors.contains(remedy), "{refused:?}");
    }
    Ok(())
}

/// `usage` begins like `user`, which scripts may have shortened.
#[test]
fn short_forms_of_user_still_work() -> Outcome {
    let server = Server::start(&quorate())?;
    Login::anonymous(&server.url())?.add_user("shop")?;
    for short in ["u", "us", "use"] {
        assert_eq!(output(&tool(server.url()), &["ctl", short, "list"])?, "shop\n");
    }
    Ok(())
}

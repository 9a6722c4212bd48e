//! `usage` gives the same sums for a running etcd and for its snapshot as for Quorate.

use anyhow::ensure;
use quorate_harness::blocking::Client;
use quorate_harness::login::{Login, password};
use quorate_harness::process::{Server, locate};
use quorate_harness::tool::Tool;
use serde_json::Value;

use super::{Outcome, etcd, quorate};

const LISTS: [&str; 3] = ["prefixes", "largest_keys", "rewritten_keys"];

/// Writes several pages of keys. Large values follow small ones, so a page grows too large.
fn fill(server: &Server) -> Outcome {
    let client = Client::open(&server.url())?;
    for key in 0..120 {
        client.put(&format!("/a/{}/{key}", key % 7), vec![0; key])?;
    }
    for key in 0..20 {
        client.put(&format!("/b/{key}"), vec![0; 20_000 + key])?;
    }
    client.put("/a/0/0", "again")?;
    client.delete("/a/1/1")
}

fn run(server: &Server, words: &[&str]) -> anyhow::Result<String> {
    let ended = Tool { path: quorate().path, endpoints: server.url() }.run(words, "")?;
    ensure!(ended.code == Some(0), "{ended:?}");
    Ok(ended.out)
}

fn json(server: &Server, words: &[&str]) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&run(server, &[words, &["-w", "json"]].concat())?)?)
}

#[test]
fn usage_of_etcd_equals_that_of_quorate() -> Outcome {
    let theirs = Server::start(&etcd()?)?;
    let ours = Server::start(&quorate())?;
    fill(&theirs)?;
    fill(&ours)?;

    // A snapshot has the history.
    let file = theirs.folder().join("saved.db").display().to_string();
    let etcdctl = Tool { path: locate::required("etcdctl")?, endpoints: theirs.url() };
    ensure!(etcdctl.run(&["snapshot", "save", &file], "")?.code == Some(0));
    let of_snapshot = json(&theirs, &["snapshot", "usage", &file])?;
    let expected = json(&ours, &["ctl", "usage"])?;
    assert_eq!(expected["prefixes"][0]["history_rows"], 3);
    for list in LISTS {
        assert_eq!(of_snapshot[list], expected[list], "{list}");
    }

    // A running etcd has the live keys, which are all that a compaction leaves.
    let client = Client::open(&ours.url())?;
    client.compact(client.put("other", "")?, true)?;
    let paged = json(&theirs, &["ctl", "usage", "/", "--max-recv-bytes=100000"])?;
    let expected = json(&ours, &["ctl", "usage", "/"])?;
    assert_eq!(paged["history_missing"], true);
    for list in LISTS {
        let expected = expected[list].to_string();
        let without_history = expected
            .replace(r#""history_rows":0"#, r#""history_rows":null"#)
            .replace(r#""history_bytes":0"#, r#""history_bytes":null"#);
        assert_eq!(paged[list].to_string(), without_history, "{list}");
    }
    let printed = run(&theirs, &["ctl", "usage"])?;
    ensure!(printed.contains("The history is missing") && printed.contains("QUOTA"), "{printed}");
    Ok(())
}

#[test]
fn usage_of_etcd_needs_only_the_prefix() -> Outcome {
    let server = Server::start(&etcd()?)?;
    let root = Login::secure(&server.url())?;
    root.put("shop/a", "1")?;
    root.put("other/a", "1")?;
    let user = format!("--user=shop:{}", password("shop"));
    assert_eq!(json(&server, &["ctl", "usage", "shop/", &user])?["prefixes"][0]["keys"], 1);
    let denied = run(&server, &["ctl", "usage", &user]).unwrap_err().to_string();
    ensure!(denied.contains("permission denied"), "{denied}");
    Ok(())
}

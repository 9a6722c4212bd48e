//! An undo whose own writes cause an early compaction brings all keys back, and warns that it may be the last one.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use quorate_harness::blocking::Client;
use quorate_harness::login::Login;
use quorate_harness::process::Server;
use quorate_harness::process::archiver::Archiver;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::tool::Tool;
use quorate_harness::wait::eventually;
use serde_json::json;

use super::revert::{contents, ctl, delete_prefix, expect};
use crate::{Outcome, quorate};

const QUOTA: &str = "--quota-backend-bytes=16000000";
const COMPACT_WHEN_FULL: &str = "--quorate-compact-when-full";
const VALUE_BYTES: usize = 100_000;
/// The keys take two thirds of the quota, so their second copy does not fit beside the first.
const KEYS: usize = 106;
const UNCHECKED: &str = "the dependents of the written objects were not checked";
const WARNING: &str = "a later undo may not find its old values";

type Contents = BTreeMap<Bytes, (Bytes, i64)>;

fn start_cluster() -> Result<Cluster> {
    Cluster::start(&quorate().patient().with(&[QUOTA, COMPACT_WHEN_FULL]), 3)
}

/// Writes the keys of `p/`, and deletes them. Returns the store as it was before the deletion.
fn fill_and_delete(server: &Server) -> Result<Contents> {
    let client = Client::open(&server.url())?;
    for number in 0..KEYS {
        client.put(&format!("p/{number:03}"), vec![number as u8; VALUE_BYTES])?;
    }
    let before = contents(server, 0)?;
    delete_prefix(&Login::anonymous(&server.url())?, b"p/")?;
    Ok(before)
}

fn is_compacted(server: &Server, revision: i64) -> bool {
    contents(server, revision).is_err_and(|error| error.to_string().contains("has been compacted"))
}

#[test]
fn undelete_survives_the_compaction_that_it_causes() -> Outcome {
    let cluster = start_cluster()?;
    let follower = &cluster[cluster.others(cluster.leader()?)[0]];
    let small = Client::open(&follower.url())?;
    let small_revision = small.put("small", "1")?;
    small.delete("small")?;
    let before = fill_and_delete(follower)?;

    // A plan that leaves the store far from its quota has no warning.
    let plan = ctl(follower.address(), "undelete small", 0)?;
    ensure!(!plan.contains(WARNING), "{plan}");
    expect(follower, "undelete --prefix p/", 0, &[WARNING, "quorate ctl snapshot save"])?;
    let restored = format!("{KEYS} restored");
    expect(follower, "undelete --prefix p/ --yes", 0, &[WARNING, &restored])?;
    for member in 0..3 {
        ensure!(contents(&cluster[member], 0)? == before, "member {member} has other keys");
    }

    // The warning was right.
    ensure!(is_compacted(follower, small_revision));
    expect(follower, "undelete small", 1, &["found no such deletion"])
}

/// The compaction has taken the source by the time that a write times out, so the user could not repeat the command.
#[test]
fn undelete_outlasts_a_backup_that_delays_the_compaction() -> Outcome {
    let server = Server::start(&quorate().with(&[QUOTA, COMPACT_WHEN_FULL]))?;
    let before = fill_and_delete(&server)?;
    let backup_client = Client::open(&server.url())?;
    let _unread_backup = backup_client.snapshot()?;
    // A backup that is not read delays the compaction by 4 s.
    let tool = Tool { path: quorate().path, endpoints: server.url() };
    let ended =
        tool.run(&["ctl", "undelete", "--prefix", "p/", "--yes", "--command-timeout=3s"], "")?;
    ensure!(ended.code == Some(0), "{}", ended.errors);
    ensure!(contents(&server, 0)? == before);
    Ok(())
}

/// Forwards connections to the server. Each connection is cut if `may_pass` refuses the next bytes of its client.
/// Returns the URL of this proxy.
fn start_proxy(
    server: &Server,
    may_pass: impl Fn(&str) -> bool + Send + Sync + 'static,
) -> Result<String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let url = format!("http://{}", listener.local_addr()?);
    let address = server.address();
    let forward = Arc::new(move |mut client: TcpStream| -> std::io::Result<()> {
        let mut member = TcpStream::connect(address)?;
        let mut from_member = member.try_clone()?;
        let mut to_client = client.try_clone()?;
        std::thread::spawn(move || std::io::copy(&mut from_member, &mut to_client));
        let mut buffer = vec![0; 1 << 16];
        while let count @ 1.. = client.read(&mut buffer)?
            && may_pass(&String::from_utf8_lossy(&buffer[..count]))
        {
            member.write_all(&buffer[..count])?;
        }
        client.shutdown(Shutdown::Both).and(member.shutdown(Shutdown::Both))
    });
    std::thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let forward = Arc::clone(&forward);
            std::thread::spawn(move || forward(client));
        }
    });
    Ok(url)
}

/// A transaction has taken effect although it has timed out, so its repetition fails at its compare. The outage then
/// hits the read that would show that the key is back.
#[test]
fn undelete_outlasts_an_outage_after_a_failed_compare() -> Outcome {
    const KEY: &str = "deleted-key";
    const VALUE: &str = "deleted-value";
    const OUTAGE: Duration = Duration::from_secs(5);
    let server = Server::start(&quorate().with(&[QUOTA, COMPACT_WHEN_FULL]))?;
    let client = Client::open(&server.url())?;
    // With 91 % of the quota in use, any undo expects a compaction.
    for number in 0..146 {
        client.put(&format!("live/{number:03}"), vec![0; VALUE_BYTES])?;
    }
    client.put(KEY, VALUE)?;
    client.delete(KEY)?;

    let is_written = OnceLock::new();
    let outage_start = Arc::new(OnceLock::new());
    let start = Arc::clone(&outage_start);
    let endpoints = start_proxy(&server, move |sent| {
        if sent.contains(VALUE) {
            return *is_written.get_or_init(|| client.put(KEY, VALUE).is_ok());
        }
        let is_final_read = is_written.get().is_some() && sent.contains(KEY);
        !is_final_read || start.get_or_init(Instant::now).elapsed() > OUTAGE
    })?;
    let tool = Tool { path: quorate().path, endpoints };
    let ended = tool.run(&["ctl", "undelete", KEY, "--yes", "--command-timeout=3s"], "")?;
    ensure!(ended.code == Some(0) && outage_start.get().is_some(), "{}", ended.errors);
    Ok(())
}

/// The archive ends before the keys were written, so only the cluster's history has their values.
#[test]
fn undelete_from_an_outdated_archive_warns_and_outlasts_the_compaction() -> Outcome {
    let server = Server::start(&quorate().with(&[QUOTA, COMPACT_WHEN_FULL]))?;
    let client = Client::open(&server.url())?;
    let mut archiver = Archiver::spawn(&quorate().path, &[server.url()], &[])?;
    archiver.wait_archived(client.put("early", "1")?, Duration::from_secs(60))?;
    archiver.terminate()?;
    let status = archiver.command("status");
    let source = format!("--source={}", status.get_args().last().context("no archive")?.display());

    let before = fill_and_delete(&server)?;
    let _unread_backup = client.snapshot()?;
    let tool = Tool { path: quorate().path, endpoints: server.url() };
    let ended = tool.run(
        &["ctl", "undelete", "--prefix", "p/", &source, "--yes", "--command-timeout=3s"],
        "",
    )?;
    ensure!(ended.code == Some(0) && ended.errors.contains(WARNING), "{}", ended.errors);
    ensure!(contents(&server, 0)? == before);
    Ok(())
}

/// The revert's own writes are the only history, so the compaction also takes the revisions that it watches afterwards.
#[test]
fn revert_checks_its_objects_without_their_history() -> Outcome {
    let cluster = start_cluster()?;
    let server = &cluster[0];
    let client = Client::open(&server.url())?;
    let fill = |letter: &str| -> Result<i64> {
        let mut revision = 0;
        for number in 0..KEYS {
            let name = format!("map-{number:03}");
            let metadata = json!({"name": name, "uid": name, "namespace": "shop"});
            let object = json!({"apiVersion": "v1", "metadata": metadata, "data": letter.repeat(VALUE_BYTES)});
            revision =
                client.put(&format!("/registry/configmaps/shop/{name}"), object.to_string())?;
        }
        Ok(revision)
    };
    fill("a")?;
    let before = contents(server, 0)?;
    let file = server.folder().join("good.db").display().to_string();
    ctl(server.address(), format!("snapshot save {file}"), 0)?;
    let bad = fill("b")?;
    client.compact(bad, true)?;

    let line = format!("revert --prefix /registry/configmaps/ --source {file} --yes");
    expect(server, &line, 0, &[WARNING, &format!("{KEYS} reverted"), UNCHECKED])?;
    ensure!(contents(server, 0)? == before);
    ensure!(is_compacted(server, bad));
    Ok(())
}

#[test]
fn undelete_notices_a_replaced_object_without_its_history() -> Outcome {
    const KEY: &str = "/registry/configmaps/shop/map";
    let server = Server::start(&quorate())?;
    let client = Client::open(&server.url())?;
    let put = |uid: &str| {
        let metadata = json!({"name": "map", "uid": uid, "namespace": "shop"});
        client.put(KEY, json!({"apiVersion": "v1", "metadata": metadata}).to_string())
    };
    let namespace = json!({"apiVersion": "v1", "metadata": {"name": "shop", "uid": "shop"}});
    client.put("/registry/namespaces/shop", namespace.to_string())?;
    put("first")?;
    client.delete(KEY)?;

    let address = server.address();
    let undelete = std::thread::spawn(move || ctl(address, format!("undelete {KEY} --yes"), 1));
    eventually(|| contents(&server, 0)?.remove(KEY.as_bytes()).context("the key is not back"))?;
    client.delete(KEY)?;
    client.compact(put("second")?, true)?;
    let text = undelete.join().expect("the thread does not panic")?;
    ensure!(text.contains(UNCHECKED) && text.contains("has deleted 1 object again"), "{text}");
    Ok(())
}

#[test]
fn store_without_the_setting_gets_no_warning() -> Outcome {
    let server = Server::start(&quorate().with(&[QUOTA]))?;
    fill_and_delete(&server)?;
    let plan = ctl(server.address(), "undelete --prefix p/", 0)?;
    ensure!(!plan.contains(WARNING), "{plan}");
    Ok(())
}

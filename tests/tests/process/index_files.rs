//! Starts from an index file that compactions have passed.

use std::fs;
use std::path::PathBuf;

use anyhow::ensure;
use quorate_harness::blocking::Client;
use quorate_harness::process::cluster::Cluster;

use super::snapshots::ensure_start_read_no_rows;
use super::{Outcome, quorate};

/// Deletes keys between compactions, kills the member, and lets `damage` change the three increments.
fn restart_after(damage: fn(&[PathBuf]) -> std::io::Result<()>) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::start_direct(&quorate(), 1)?;
    let client = Client::open(&cluster[0].url())?;
    (0..10).try_for_each(|key| client.put(&format!("key{key}"), "first").map(drop))?;
    for key in 0..4 {
        client.delete(&format!("key{key}"))?;
        client.compact(client.put("key9", "later")?, true)?;
    }
    let expected = client.all(0)?;
    let hash = client.hash(0)?.hash;
    ensure!(expected.len() == 6);
    cluster.kill(0)?;

    let files = fs::read_dir(cluster[0].data_dir().join("member/index"))?;
    let mut increments = Vec::from_iter(files.flatten().map(|file| file.path()));
    increments.retain(|path| path.extension().is_some_and(|end| end == "part"));
    increments.sort();
    ensure!(increments.len() == 3, "{increments:?}");
    damage(&increments)?;

    cluster.restart(0)?;
    let client = Client::open(&cluster[0].url())?;
    ensure!(client.all(0)? == expected && client.hash(0)?.hash == hash);
    Ok(cluster)
}

#[test]
fn start_after_compactions_reads_no_rows() -> Outcome {
    ensure_start_read_no_rows(&restart_after(|_| Ok(()))?[0])
}

#[test]
fn lost_increment_revives_no_key() -> Outcome {
    restart_after(|files| fs::remove_file(&files[0]))?;
    restart_after(|files| fs::copy(&files[0], &files[1]).map(drop))?;
    restart_after(|files| fs::write(&files[2], "torn")).map(drop)
}

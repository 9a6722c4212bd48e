//! Starts from an index file that compactions have passed.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use quorate_harness::blocking::Client;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::wait::eventually;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;

use crate::backup::snapshots::ensure_start_read_no_rows;
use crate::{Outcome, quorate};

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

/// A compaction below the revision of the index file needs no new file, so that file keeps rows that the store has lost.
#[test]
fn start_drops_the_rows_of_a_compaction_after_its_index_file() -> Outcome {
    let mut cluster = Cluster::start_direct(&quorate(), 1)?;
    let client = Client::open(&cluster[0].url())?;
    let first = client.put("kept", "v")?;
    for round in 1..=5 {
        (0..4).try_for_each(|key| client.put(&format!("key{key}"), vec![0; round]).map(drop))?;
        client.delete(&format!("key{}", round % 4))?;
    }
    // The compaction keeps the tombstone of its own revision, and drops the older ones.
    let compacted = client.put("key0", "later")? - 1;
    client.delete("key2")?;
    client.compact(first, true)?;
    let index_files = |cluster: &Cluster| -> anyhow::Result<BTreeSet<PathBuf>> {
        let files = fs::read_dir(cluster[0].data_dir().join("member/index"))?;
        Ok(files.flatten().map(|file| file.path()).collect())
    };
    let files_before = index_files(&cluster)?;
    client.compact(compacted, true)?;

    // Only the next flush records that the compaction has finished. An entry without a row causes that flush.
    let flushes = || cluster[0].metric("quorate_state_store_flush_duration_seconds_count");
    let flushes_before = flushes()?;
    client.no_space(AlarmAction::Deactivate, 7)?;
    eventually(|| (flushes()? > flushes_before).then_some(()).context("no flush has followed"))?;

    let state = |cluster: &Cluster| -> anyhow::Result<_> {
        let client = Client::open(&cluster[0].url())?;
        let keys = [client.all(compacted)?, client.all(0)?];
        let status = cluster.status(0)?;
        Ok((keys, client.hash(0)?.hash, status.db_size, status.db_size_in_use))
    };
    let expected = state(&cluster)?;
    cluster.kill(0)?;
    assert_eq!(index_files(&cluster)?, files_before);
    cluster.restart(0)?;
    ensure_start_read_no_rows(&cluster[0])?;
    assert_eq!(state(&cluster)?, expected);

    // A start without an index file counts the rows, so it notices any that the next compaction has missed or counted twice.
    let client = Client::open(&cluster[0].url())?;
    client.compact(client.put("key1", "last")?, true)?;
    let size_bytes = cluster.status(0)?.db_size_in_use;
    cluster.kill(0)?;
    index_files(&cluster)?.iter().try_for_each(fs::remove_file)?;
    cluster.restart(0)?;
    assert_eq!(cluster.status(0)?.db_size_in_use, size_bytes);
    Ok(())
}

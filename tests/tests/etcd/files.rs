//! etcd reads a WAL that Quorate wrote, and each server refuses the data directory of the other.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use prost::Message as _;
use quorate_harness::blocking::{COMMAND_DEADLINE, Client};
use quorate_harness::process::{Ended, Ports, Program, Server, run_to_end};
use quorate_logic::consensus::{ConfState, Entry, EntryKind, HardState};
use quorate_proto::{etcdserverpb, raftpb, walpb};
use quorate_storage::fs::SharedFs;
use quorate_storage::os_fs::OsFs;
use quorate_storage::wal::{Metadata, Wal, WalOptions};

use super::{Outcome, etcd, quorate};

const SMALL: WalOptions = WalOptions { segment_bytes: 4096, segments_max: 3 };
const FIRST_SEGMENT: &str = "member/wal/0000000000000000-0000000000000000.wal";
const KEYS: usize = 8;

/// Returns the records of a segment. Decodes them without our reader, to check the format independently.
fn records(bytes: &[u8]) -> anyhow::Result<Vec<walpb::Record>> {
    let mut rest = bytes;
    let mut records = vec![];
    while let Some((word, behind)) = rest.split_first_chunk() {
        let word = u64::from_le_bytes(*word);
        let (length, padding) = (word & (u64::MAX >> 8), word >> 56 & 7);
        if length == 0 {
            break;
        }
        let length = usize::try_from(length)?;
        records.push(walpb::Record::decode(&behind[..length])?);
        rest = &behind[length + usize::try_from(padding)?..];
    }
    Ok(records)
}

/// Writes the records to a new log with several segments. Returns the number of segments.
fn rewrite(fs: &SharedFs, dir: &Path, records: Vec<walpb::Record>) -> anyhow::Result<usize> {
    let mut wal = None;
    for record in records {
        let data = record.data.unwrap_or_default();
        match record.r#type.context("a record has no type")? {
            1 => {
                let found = etcdserverpb::Metadata::decode(data)?;
                let metadata =
                    Metadata { cluster_id: found.cluster_id(), member_id: found.node_id() };
                wal = Some(Wal::create(fs.clone(), dir, SMALL, metadata, 3)?);
            }
            2 => {
                let found = raftpb::Entry::decode(data)?;
                let kind = match found.r#type() {
                    raftpb::EntryType::EntryNormal => EntryKind::Normal,
                    _ => EntryKind::ConfChange,
                };
                let (index, term) = (found.index(), found.term());
                let entry = Entry { index, term, kind, data: found.data.unwrap_or_default() };
                wal.as_mut().context("no metadata")?.append(&[entry], None)?;
            }
            3 => {
                let found = raftpb::HardState::decode(data)?;
                let (term, vote, commit) = (found.term(), found.vote(), found.commit());
                let wal = wal.as_mut().context("no metadata")?;
                wal.append(&[], Some(&HardState { term, vote, commit }))?;
                // The next batch begins with a sync marker.
                wal.sync()?;
            }
            _ => {}
        }
    }
    let mut wal = wal.context("no metadata")?;
    let voters = vec![wal.metadata().member_id];
    let conf_state = ConfState { voters, learners: vec![] };
    wal.append_conf_state(1, 1, &conf_state)?;
    wal.sync()?;
    Ok(wal.segments())
}

/// Starts a server, writes keys and kills it.
fn killed_with_keys(program: &Program) -> anyhow::Result<Server> {
    let mut server = Server::start(program)?;
    // A clean stop flushes the database, which etcd expects to be as new as the WAL's membership record.
    server.terminate()?;
    server.restart()?;
    let client = Client::open(&server.url())?;
    for key in 0..KEYS {
        client.put(&key.to_string(), vec![b'v'; 1500])?;
    }
    server.kill()?;
    Ok(server)
}

fn restarts_with_keys(server: &mut Server) -> Outcome {
    server.restart()?;
    assert_eq!(Client::open(&server.url())?.all(0)?.len(), KEYS);
    Ok(())
}

fn start_refused(program: &Program, data_dir: &Path) -> anyhow::Result<Ended> {
    run_to_end(&mut program.command(data_dir, Ports::free()?), COMMAND_DEADLINE)
}

#[test]
fn etcd_starts_from_our_log() -> Outcome {
    // etcd's database gets none of the keys before the kill, so they must come from the log.
    let mut server = killed_with_keys(&etcd()?.with(&["--backend-batch-interval=1h"]))?;
    let fs: SharedFs = Arc::new(OsFs);
    let wal_dir = server.data_dir().join("member/wal");
    let theirs = std::fs::read(server.data_dir().join(FIRST_SEGMENT))?;
    std::fs::remove_dir_all(&wal_dir)?;
    assert!(rewrite(&fs, &wal_dir, records(&theirs)?)? > 2);
    let (_, ours) = Wal::open(fs, &wal_dir, SMALL, 0)?;
    assert!(ours.entries.len() > KEYS && ours.hard_state.commit > KEYS as u64);
    restarts_with_keys(&mut server)
}

#[test]
fn data_dir_of_etcd_is_refused_unchanged() -> Outcome {
    let mut server = killed_with_keys(&etcd()?)?;
    let dir = server.data_dir();
    for (path, text) in
        [(dir, "quorate migrate"), (&dir.join("member"), "a data directory of etcd")]
    {
        let ended = start_refused(&quorate(), path)?;
        let names_dir = ended.text.contains(&dir.display().to_string());
        ensure!(ended.code == Some(11) && names_dir && ended.text.contains(text), "{}", ended.text);
        assert!(!path.join("lock").exists());
    }
    restarts_with_keys(&mut server)
}

#[test]
fn etcd_refuses_our_data_dir_unchanged() -> Outcome {
    let mut server = killed_with_keys(&quorate())?;
    let log = server.data_dir().join(FIRST_SEGMENT);
    let before = std::fs::read(&log)?;
    let ended = start_refused(&etcd()?, server.data_dir())?;
    ensure!(ended.text.contains("invalid database"), "{}", ended.text);
    ensure!(std::fs::read(&log)? == before, "etcd changed the log");
    restarts_with_keys(&mut server)
}

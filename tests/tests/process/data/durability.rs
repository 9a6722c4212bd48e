//! Acknowledged writes survive a kill, and damaged files are never served.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use prost::Message as _;
use quorate_harness::load::{Session, connect, noise};
use quorate_harness::process::Server;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{
    DefragmentRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use quorate_proto::mvccpb::KeyValue;
use tonic::transport::Channel;

use crate::{Outcome, on_both, quorate, runtime};

const KILLS: usize = 3;
const WRITERS: u64 = 16;
/// Transactions that are acknowledged before a kill.
const ACKNOWLEDGED: u64 = 400;
const ROUND_DEADLINE: Duration = Duration::from_secs(60);
const END_DEADLINE: Duration = Duration::from_secs(60);
/// The exit code for a damaged state store.
const DAMAGED: Option<i32> = Some(22);

/// Kills a server three times while clients send transactions. Each transaction puts one number under two keys.
#[test]
fn kills_lose_no_acknowledged_transaction() -> Outcome {
    on_both(&[], |server| {
        for round in 0..KILLS {
            let written = Written::default();
            let (url, shared) = (server.url(), written.clone());
            let writers = std::thread::spawn(move || write_until_killed(&url, round, &shared));
            written.wait_for(ACKNOWLEDGED, server)?;
            server.kill()?;
            writers.join().expect("a writer does not panic")?;
            server.restart()?;
            let found = read_pairs(&mut Session::open(&server.url())?)?;
            for (writer, count) in written.counts() {
                for number in 0..count {
                    let key = format!("{round}/{writer}/{number:06}");
                    ensure!(found.contains_key(&key), "{key} was acknowledged and is lost");
                }
            }
        }
        Ok(())
    })
}

/// The number of acknowledged transactions of each writer. A writer sends its transactions in order.
#[derive(Clone, Default)]
struct Written(Arc<[AtomicU64; WRITERS as usize]>);

impl Written {
    fn counts(&self) -> impl Iterator<Item = (usize, u64)> {
        self.0.iter().map(|count| count.load(Ordering::Acquire)).enumerate()
    }

    fn wait_for(&self, total: u64, server: &mut Server) -> Outcome {
        let acknowledged = || self.counts().map(|(_, count)| count).sum::<u64>();
        let pause = Duration::from_millis(1);
        let is_in_time = server.poll(ROUND_DEADLINE, pause, |_| Ok(acknowledged() >= total))?;
        ensure!(
            is_in_time,
            "{} transactions were acknowledged within {ROUND_DEADLINE:?}",
            acknowledged()
        );
        Ok(())
    }
}

fn write_until_killed(url: &str, round: usize, written: &Written) -> Outcome {
    runtime()?.block_on(async {
        let channel = connect(url).await?;
        let mut writers = tokio::task::JoinSet::new();
        for writer in 0..WRITERS {
            writers.spawn(write_pairs(channel.clone(), writer, round, written.clone()));
        }
        writers.join_all().await;
        Ok(())
    })
}

/// Writes until the connection breaks.
async fn write_pairs(channel: Channel, writer: u64, round: usize, written: Written) {
    let mut kv = KvClient::new(channel);
    for number in 0.. {
        let put = |side: &str| {
            let key = format!("{side}/{round}/{writer}/{number:06}").into();
            let value = Bytes::from(format!("{number}"));
            let request = Request::RequestPut(PutRequest { key, value, ..Default::default() });
            RequestOp { request: Some(request) }
        };
        let success = vec![put("left"), put("right")];
        if kv.txn(TxnRequest { success, ..Default::default() }).await.is_err() {
            return;
        }
        written.0[writer as usize].fetch_add(1, Ordering::Release);
    }
}

/// Returns all keys below `left/`, after a check that the same keys are below `right/`.
fn read_pairs(session: &mut Session) -> anyhow::Result<BTreeMap<String, Bytes>> {
    let mut below = |side: &str| -> anyhow::Result<BTreeMap<String, Bytes>> {
        let range_end = side.replace('/', "0").into();
        let request = RangeRequest { key: side.to_owned().into(), range_end, ..Default::default() };
        let (reply, _) = session.range(request)?;
        let mut found = BTreeMap::new();
        for kv in reply.kvs {
            let kv = KeyValue::decode(kv)?;
            let key = String::from_utf8(kv.key.to_vec())?;
            found.insert(key[side.len()..].to_owned(), kv.value);
        }
        Ok(found)
    };
    let (left, right) = (below("left/")?, below("right/")?);
    ensure!(left == right, "half a transaction is visible");
    Ok(left)
}

/// Flips a bit of a value in the state store. A client reads the damaged row first; then a start without an index
/// file does, because it reads all rows.
#[test]
fn flipped_bit_ends_process_with_row() -> Outcome {
    let mut server = Server::start(&quorate())?;
    let value = "a value that is nowhere else";
    Session::open(&server.url())?.put("k".into(), value.into())?;
    ensure!(server.terminate()? == Some(0), "{}", server.log());
    let store = server.data_dir().join("member/state.redb");
    let mut file = std::fs::read(&store)?;
    let copies: Vec<usize> = (0..file.len() - value.len())
        .filter(|&at| file[at..].starts_with(value.as_bytes()))
        .collect();
    ensure!(!copies.is_empty(), "an orderly stop flushes the value");
    copies.into_iter().for_each(|at| file[at + 4] ^= 1);
    std::fs::write(&store, file)?;

    server.restart()?;
    let request = RangeRequest { key: "k".into(), ..Default::default() };
    let reply = Session::open(&server.url())?.range(request);
    ensure!(reply.is_err(), "the damaged value was served: {reply:?}");
    ensure!(server.wait_ended(END_DEADLINE)? == DAMAGED, "{}", server.log());
    let reason = format!("{}: the file is damaged: row 2.0 does not match", store.display());
    ensure!(server.log().contains(&reason), "{}", server.log());

    let index = server.data_dir().join("member/index");
    std::fs::remove_dir_all(&index)?;
    std::fs::create_dir(&index)?;
    server.respawn()?;
    ensure!(server.wait_ended(END_DEADLINE)? == DAMAGED, "{}", server.log());
    ensure!(server.log().matches(&reason).count() == 2, "{}", server.log());
    Ok(())
}

/// redb panics on such a page. The process has to end with the name of the file and advice, not with the panic.
#[test]
fn damaged_page_ends_process_with_advice() -> Outcome {
    let mut server = stopped_with_rows()?;
    let store = server.data_dir().join("member/state.redb");
    spoil_leaves(&store)?;
    let logged = server.log().len();
    server.respawn()?;
    let code = server.wait_ended(END_DEADLINE)?;
    let log = server.log().split_off(logged);
    ensure!(code == DAMAGED, "{code:?}: {log}");
    let last = log.lines().last().context("an empty log")?;
    let file = format!("the state store {}: the file is damaged: ", store.display());
    let advice =
        "; keep the data directory, and save its readable keys with `quorate snapshot save";
    ensure!(last.contains(&file) && last.contains("redb cannot read it"), "{log}");
    ensure!(last.contains(advice) && !log.contains("panicked"), "{log}");
    Ok(())
}

/// Returns a stopped member whose rows fill several leaves.
fn stopped_with_rows() -> anyhow::Result<Server> {
    let mut server = Server::start(&quorate())?;
    let mut session = Session::open(&server.url())?;
    for number in 0..100 {
        session.put(format!("{number}").into(), vec![b'v'; 100].into())?;
    }
    ensure!(server.terminate()? == Some(0), "{}", server.log());
    Ok(server)
}

/// The operator replaces a member that exits as corrupt, but not a member whose disk seems full.
#[test]
fn page_beyond_the_file_is_corruption() -> Outcome {
    let mut server = stopped_with_rows()?;
    let store = server.data_dir().join("member/state.redb");
    let mut file = std::fs::read(&store)?;
    // A branch page of redb has a header of 8 bytes, then 16 bytes of checksum for each child, and then their numbers.
    for page in file.chunks_mut(4096).skip(1).filter(|page| page[0] == 2) {
        let children = usize::from(page[2]) + 1;
        page[8 + 24 * children - 6] |= 8;
    }
    std::fs::write(&store, file)?;
    server.respawn()?;
    ensure!(server.wait_ended(END_DEADLINE)? == DAMAGED, "{}", server.log());
    ensure!(server.log().contains("beyond the end of the file"), "{}", server.log());
    Ok(())
}

#[test]
fn hidden_row_fails_every_save() -> Outcome {
    let mut server = stopped_with_rows()?;
    let database = redb::Database::open(server.data_dir().join("member/state.redb"))?;
    let transaction = database.begin_write()?;
    transaction.open_table(redb::TableDefinition::<&[u8], &[u8]>::new("revisions"))?.pop_first()?;
    transaction.commit()?;
    drop(database);
    server.restart()?;
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("backup.db");
    for _ in 0..2 {
        let mut save = Command::new(quorate().path);
        let saved =
            save.args(["snapshot", "save", "--endpoints", &server.url()]).arg(&file).output()?;
        ensure!(!saved.status.success() && !file.exists(), "{saved:?}");
        ensure!(String::from_utf8(saved.stderr)?.contains("--data-dir"));
    }
    Ok(())
}

/// A member that goes on would acknowledge writes that no start finds.
#[test]
fn deleted_files_end_process() -> Outcome {
    let check = |mut server: Server, what: &str| {
        ensure!(server.wait_ended(END_DEADLINE)? == DAMAGED, "{what}: {}", server.log());
        ensure!(server.log().contains("were deleted or replaced"), "{what}: {}", server.log());
        Ok(())
    };
    for deleted in ["", "member", "member/wal", "member/state.redb"] {
        let server = Server::start(&quorate())?;
        let path = server.data_dir().join(deleted);
        let is_file = path.is_file();
        if is_file { std::fs::remove_file(path) } else { std::fs::remove_dir_all(path) }?;
        check(server, deleted)?;
    }
    for replaced in ["data", "data/member"] {
        let server = Server::start(&quorate())?;
        let (path, moved) = (server.folder().join(replaced), server.folder().join("moved"));
        std::fs::rename(&path, &moved)?;
        ensure!(Command::new("cp").arg("-a").args([&moved, &path]).status()?.success());
        check(server, replaced)?;
    }
    Ok(())
}

/// Writes offsets into every leaf page that point far behind the page.
fn spoil_leaves(store: &Path) -> Outcome {
    const PAGE_BYTES: usize = 4096;
    const LEAF: u8 = 1;
    let mut file = std::fs::read(store)?;
    let pages = file.as_chunks_mut::<PAGE_BYTES>().0.iter_mut().skip(1);
    for page in pages.filter(|page| page[0] == LEAF) {
        page[4..16].fill(0x7f);
    }
    Ok(std::fs::write(store, file)?)
}

/// The rewrite of a defragmentation has to wait for the deletions of a compaction that came before.
#[cfg_attr(long, test)]
fn defragmentation_returns_compacted_space() -> Outcome {
    const PUTS: usize = 2000;
    let server = Server::start(&quorate().patient())?;
    let mut session = Session::open(&server.url())?;
    for _ in 0..PUTS {
        session.put("k".into(), noise(8 << 10).into())?;
    }
    session.compact(false)?;
    runtime()?.block_on(async {
        let mut maintenance = MaintenanceClient::new(connect(&server.url()).await?);
        maintenance.defragment(DefragmentRequest {}).await?;
        anyhow::Ok(())
    })?;
    let file_bytes = std::fs::metadata(server.data_dir().join("member/state.redb"))?.len();
    ensure!(file_bytes < 4 << 20, "{file_bytes} bytes for one key");
    Ok(())
}

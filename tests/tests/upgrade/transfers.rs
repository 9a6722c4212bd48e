//! State snapshots between this version and the last release, with each setting for compression on each side.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;
use quorate_harness::blocking::{Client, succeed};
use quorate_harness::load::connect;
use quorate_harness::login::Login;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::different::save;
use quorate_harness::process::greeting::greeting;
use quorate_harness::process::{Ports, Program, START_DEADLINE, Server};
use quorate_proto::etcdserverpb::MemberAddRequest;
use quorate_proto::quoratepb::peer_client::PeerClient;
use quorate_proto::quoratepb::{StateHead, StateRequest, StateRow};
use tonic::Code;

use super::{Outcome, current, quorate, released, replace};

/// Whether the sender compresses, and whether the receiver does.
const ALL_SETTINGS: [(bool, bool); 4] =
    [(true, true), (true, false), (false, true), (false, false)];

const VALUES: u8 = 40;
const VALUE_BYTES: usize = 17_000;
const PLAIN_BYTES: u64 = VALUES as u64 * VALUE_BYTES as u64;

/// Returns a backup of values that shrink to almost nothing, and the member that has them.
fn backup() -> anyhow::Result<(PathBuf, Server)> {
    let original = Server::start(&quorate())?;
    let client = Client::open(&original.url())?;
    for number in 0..VALUES {
        client.put(&format!("pod{number}"), vec![number; VALUE_BYTES])?;
    }
    Ok((save(&original)?, original))
}

fn program(binary: &Path, compresses: bool) -> Program {
    Program::quorate(binary.to_owned()).with(&[&format!("--quorate-compress={compresses}")])
}

/// Starts a member with all rows in its file. A restored member has no log of them, so it must send its state.
fn start_sender(binary: &Path, compresses: bool, backup: &Path) -> anyhow::Result<Server> {
    Server::start_on(&program(binary, compresses), |data_dir, ports| {
        let mut restore = Command::new(binary);
        restore.args(["snapshot", "restore", "--bump-revision=0"]).arg(backup);
        restore.arg("--data-dir").arg(data_dir);
        restore.arg(format!("--initial-cluster=default={}", ports.peer_url()));
        restore.arg(format!("--initial-advertise-peer-urls={}", ports.peer_url()));
        succeed(restore.env("QUORATE_COMPRESS", compresses.to_string())).map(drop)
    })
}

/// Waits for a line of the logs, and returns its field `bytes`.
fn sent_bytes(sender: &mut Server, message: &str) -> anyhow::Result<u64> {
    let quoted = format!("\"{message}\"");
    sender.wait_log(&quoted, START_DEADLINE)?;
    let log = sender.log();
    let line = log.lines().find(|line| line.contains(&quoted)).context("the line is gone")?;
    let line: serde_json::Value = serde_json::from_str(line)?;
    line["bytes"].as_u64().context("the line has no bytes")
}

/// Sends a state to a new member, and then to repair that member, with each of the `settings`.
fn transfer(from: &Path, to: &Path, settings: &[(bool, bool)]) -> Outcome {
    let (backup, original) = backup()?;
    let expected = Client::open(&original.url())?.all(0)?;
    for &(sender_compresses, receiver_compresses) in settings {
        println!("the sender compresses: {sender_compresses}, the receiver: {receiver_compresses}");
        let mut sender = start_sender(from, sender_compresses, &backup)?;
        assert_eq!(sender.metric("quorate_state_store_compressed")?, f64::from(sender_compresses));
        let travels_compressed = sender_compresses && from == current() && to == current();
        let check = |sender: &mut Server, receiver: &mut Server, message| {
            let bytes = sent_bytes(sender, message)?;
            let expected_bytes = match travels_compressed {
                true => 0..PLAIN_BYTES / 10,
                false => PLAIN_BYTES..2 * PLAIN_BYTES,
            };
            assert!(expected_bytes.contains(&bytes), "{message}: {bytes} bytes");
            receiver.wait_healthy(START_DEADLINE)?;
            assert!(Client::open(&receiver.url())?.all(0)? == expected, "{message}");
            let is_compressed = receiver.metric("quorate_state_store_compressed")?;
            assert_eq!(is_compressed, f64::from(receiver_compresses), "{message}");
            anyhow::Ok(())
        };

        let ports = Ports::free()?;
        let add = MemberAddRequest { peer_ur_ls: vec![ports.peer_url()], is_learner: false };
        Login::anonymous(&sender.url())?.send("Cluster/MemberAdd", add)?;
        let join = format!("--join={}", sender.peer_url());
        let joining = program(to, receiver_compresses).with(&["--name=receiver", &join]);
        let mut receiver = Server::spawn(&joining, ports)?;
        check(&mut sender, &mut receiver, "sent a state snapshot")?;

        receiver.kill()?;
        std::fs::write(receiver.data_dir().join("member/state.redb"), "corrupt")?;
        receiver.respawn()?;
        check(&mut sender, &mut receiver, "sent a state snapshot to repair a member")?;

        if travels_compressed {
            // The receiver's file has the sender's bytes now.
            receiver.terminate()?;
            receiver.set_binary(&released()?);
            receiver.restart()?;
            assert!(Client::open(&receiver.url())?.all(0)? == expected, "after the rollback");
        }
    }
    Ok(())
}

#[test]
fn compressed_store_sends_plain_rows_to_the_release() -> Outcome {
    transfer(&current(), &released()?, &[(true, false)])
}

#[test]
fn state_travels_within_this_version_with_all_settings() -> Outcome {
    transfer(&current(), &current(), &ALL_SETTINGS)
}

#[test]
fn state_reaches_the_release_with_all_settings() -> Outcome {
    transfer(&current(), &released()?, &ALL_SETTINGS)
}

#[test]
fn state_of_the_release_reaches_this_version_with_all_settings() -> Outcome {
    transfer(&released()?, &current(), &ALL_SETTINGS)
}

/// Sends a state with one invalid compressed row in the name of `sender`, and returns the refusal.
async fn send_corrupt_row(sender: &Server, receiver: &Server) -> anyhow::Result<tonic::Status> {
    let greeting = greeting(sender, receiver).await?;
    let voters = vec![greeting.from, greeting.to];
    let head = StateHead { index: 1000, term: 9, voters, revision: 2, ..StateHead::default() };
    let key = [&2_u64.to_be_bytes()[..], b"_", &[0; 8]].concat();
    let compressed = vec![7; 100];
    let request = StateRequest {
        greeting: Some(greeting),
        head: Some(head),
        checksum: crc32c::crc32c_append(crc32c::crc32c(&key), &compressed),
        rows: vec![StateRow {
            key: key.into(),
            compressed: compressed.into(),
            ..StateRow::default()
        }],
        is_last: true,
        ..StateRequest::default()
    };
    let mut of_receiver = PeerClient::new(connect(&receiver.peer_url()).await?);
    of_receiver.state(tokio_stream::once(request)).await.err().context("the state was accepted")
}

/// The release never reads the compressed row, so it would refuse an intact one too.
#[test]
fn both_versions_refuse_a_corrupt_compressed_row_and_keep_their_state() -> Outcome {
    let mut cluster = Cluster::start_direct(&quorate(), 2)?;
    replace(&mut cluster, 0, &released()?)?;
    cluster.wait_connected()?;
    let client = Client::open(&cluster[0].url())?;
    for (sender, receiver, reason) in
        [(0, 1, "a row of the state snapshot is corrupt"), (1, 0, "damaged on its way")]
    {
        let refusal =
            client.runtime.block_on(send_corrupt_row(&cluster[sender], &cluster[receiver]))?;
        assert!(
            refusal.code() == Code::DataLoss && refusal.message().contains(reason),
            "{refusal}"
        );
        let received = std::fs::read_dir(cluster[receiver].data_dir().join("member/snap"))?;
        let names = received.map(|file| Ok(file?.file_name()));
        // Every data directory has the file `db`, which keeps etcd out.
        assert_eq!(names.collect::<anyhow::Result<Vec<_>>>()?, ["db"]);
    }
    cluster.check_running()
}

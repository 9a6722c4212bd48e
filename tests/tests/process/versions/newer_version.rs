//! Data of a newer version is not reported as corrupt, because the operator replaces the PVC of a corrupt member.

use std::sync::Arc;

use anyhow::ensure;
use bytes::Bytes;
use quorate_harness::process::{STOP_DEADLINE, Server};
use quorate_logic::consensus::{Entry, EntryKind, HardState};
use quorate_logic::state_machine::{ConfChange, ConfChangeKind, Member};
use quorate_storage::os_fs::OsFs;
use quorate_storage::wal::{Wal, WalOptions};
use redb::{Database, TableDefinition};

use crate::{Outcome, quorate};

const NEWER: i32 = 14;
const CORRUPT: i32 = 22;

fn stopped() -> anyhow::Result<Server> {
    let mut server = Server::start(&quorate())?;
    ensure!(server.terminate()? == Some(0));
    Ok(server)
}

fn expect_exit(server: &mut Server, code: i32) -> Outcome {
    server.respawn()?;
    let (found, log) = (server.wait_ended(STOP_DEADLINE)?, server.log());
    ensure!(found == Some(code), "exit code {found:?} instead of {code}:\n{log}");
    let advice = if code == NEWER { "run that version" } else { "keep the data directory" };
    ensure!(log.lines().last().is_some_and(|line| line.contains(advice)), "{log}");
    Ok(())
}

#[test]
fn unknown_command_means_newer_version() -> Outcome {
    let member = Member { id: 7, ..Member::default() };
    let change = ConfChange { id: 0, kind: ConfChangeKind::Remove, member }.encode();
    // In protobuf, the last value of a field counts. Field 2 is the kind.
    let unknown_change = [&change[..], b"\x10\x63"].concat();
    let field_99 = b"\x9a\x06\x00";
    for (kind, data, is_committed, code) in [
        (EntryKind::Normal, &field_99[..], true, NEWER),
        // The running member commits this entry after its election.
        (EntryKind::Normal, field_99, false, NEWER),
        (EntryKind::ConfChange, &unknown_change, true, NEWER),
        (EntryKind::Normal, b"\xff\xff", true, CORRUPT),
        (EntryKind::ConfChange, b"\xff\xff", true, CORRUPT),
    ] {
        let mut server = stopped()?;
        let dir = server.data_dir().join("member/wal");
        let (mut wal, contents) = Wal::open(Arc::new(OsFs), &dir, WalOptions::default(), 0)?;
        let (index, term) = (wal.last_index() + 1, contents.hard_state.term);
        let committed = is_committed.then_some(HardState { commit: index, ..contents.hard_state });
        let entry = Entry { index, term, kind, data: Bytes::copy_from_slice(data) };
        wal.append(&[entry], committed.as_ref())?;
        wal.sync()?;
        expect_exit(&mut server, code)?;
        // A restart must not skip the entry.
        expect_exit(&mut server, code)?;
    }
    Ok(())
}

#[test]
fn added_table_is_newer_and_renamed_is_corrupt() -> Outcome {
    let table = TableDefinition::<&[u8], &[u8]>::new;
    for code in [NEWER, CORRUPT] {
        let mut server = stopped()?;
        let database = Database::open(server.data_dir().join("member/state.redb"))?;
        let transaction = database.begin_write()?;
        if code == NEWER {
            transaction.open_table(table("users"))?;
        } else {
            transaction.rename_table(table("leases"), table("leasez"))?;
        }
        transaction.commit()?;
        drop(database);
        expect_exit(&mut server, code)?;
    }
    Ok(())
}

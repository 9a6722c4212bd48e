//! A command with a finite plan finishes its writes although the reader of its output has gone, as after `| head`.

use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use quorate_harness::blocking::{COMMAND_DEADLINE, Client};
use quorate_harness::login::Login;
use quorate_harness::process::{Server, wait_until};

use super::revert::{contents, delete_prefix, expect, grant};
use crate::{Outcome, quorate};

/// The exit code that a shell reports for a process whose reader has gone.
const CLOSED_PIPE: i32 = 141;

/// Runs `quorate` with a pipe without a reader as stdout and stderr, and returns its exit code.
fn run_unread(server: &Server, line: &str, input: &str) -> Result<i32> {
    let (reader, writer) = std::io::pipe()?;
    drop(reader);
    let mut command = Command::new(quorate().path);
    command.args(line.replace("URL", &server.url()).split(' ')).current_dir(server.folder());
    let mut child =
        command.stdin(Stdio::piped()).stdout(writer.try_clone()?).stderr(writer).spawn()?;
    child.stdin.take().context("stdin is a pipe")?.write_all(input.as_bytes())?;
    let Some(status) = wait_until(&mut child, COMMAND_DEADLINE)? else {
        child.kill()?;
        child.wait()?;
        anyhow::bail!("`{line}` still runs");
    };
    status.code().with_context(|| format!("`{line}` has ended with {status}"))
}

#[test]
fn undo_finishes_and_reports_its_result() -> Outcome {
    let server = Server::start(&quorate())?;
    let client = Client::open(&server.url())?;
    client.put("p/a", "1")?;
    let good = client.put("p/b", "1")?;
    delete_prefix(&Login::anonymous(&server.url())?, b"p/")?;

    let undelete = "ctl undelete --endpoints=URL --prefix p/";
    assert_eq!(run_unread(&server, undelete, "")?, CLOSED_PIPE);
    assert_eq!(run_unread(&server, &format!("{undelete} --yes"), "")?, 0);
    ensure!(contents(&server, 0)? == contents(&server, good)?);

    // A key in conflict still fails the command.
    client.put("p/a", "2")?;
    assert_eq!(run_unread(&server, &format!("{undelete} --yes"), "")?, 1);

    let revert = format!("ctl revert --endpoints=URL --prefix=p/ --to-revision={good} --yes");
    assert_eq!(run_unread(&server, &revert, "")?, 0);
    ensure!(contents(&server, 0)? == contents(&server, good)?);
    Ok(())
}

#[test]
fn defrag_reaches_every_endpoint() -> Outcome {
    let server = Server::start(&quorate())?;
    assert_eq!(run_unread(&server, "ctl defrag --endpoints=URL,URL --command-timeout=60s", "")?, 0);
    ensure!(server.metric(r#"grpc_server_started_total{grpc_method="Defragment""#)? > 1.0);
    Ok(())
}

#[test]
fn unread_prompt_stops_no_write() -> Outcome {
    let server = Server::start(&quorate().with(&["--bcrypt-cost=4"]))?;
    run_unread(&server, "ctl txn --interactive --endpoints=URL", "\nput a written\n\n\n")?;
    expect(&server, "get a", 0, &["written"])?;
    run_unread(&server, "ctl user add alice --endpoints=URL", "secret\nsecret\n")?;
    expect(&server, "user list", 0, &["alice"])
}

#[test]
fn snapshot_commands_finish() -> Outcome {
    let server = Server::start(&quorate())?;
    for line in [
        "snapshot save saved.db --endpoints=URL",
        "snapshot restore saved.db --data-dir=restored",
        "snapshot delete saved.db",
    ] {
        assert_eq!(run_unread(&server, line, "")?, 0, "{line}");
    }
    ensure!(server.folder().join("restored/member").exists());
    ensure!(!server.folder().join("saved.db").exists());
    Ok(())
}

#[test]
fn endless_commands_exit() -> Outcome {
    let server = Server::start(&quorate())?;
    grant(&Login::anonymous(&server.url())?, 5)?;
    Client::open(&server.url())?.put("a", "1")?;
    for words in ["lease keep-alive 5", "watch a --rev=1", "lock l", "elect e me"] {
        let line = format!("ctl {words} --endpoints=URL");
        assert_eq!(run_unread(&server, &line, "")?, CLOSED_PIPE, "{line}");
    }
    Ok(())
}

//! Snapshots that are encrypted with a key. The keys in this file protect nothing else.

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use quorate_harness::blocking::{COMMAND_DEADLINE, Client};
use quorate_harness::process::{Server, run_to_end};
use quorate_transport::issue::{self, Validity};

use crate::{Outcome, quorate, runtime};

pub(crate) const VARIABLE: &str = "QUORATE_BACKUP_KEY";
pub(crate) const KEY: &str =
    "AGE-SECRET-KEY-170J9FZKQ3D5PLLHASMFJGUW0EVFX8L900AGNM3M9JPAVVKNU33CSC2Y7YW";
pub(crate) const PUBLIC_KEY: &str =
    "age1x32tepcdjshjljr0fzuj893ssjax5ewy3wgtyw62vut9wxhzxgqsvevdax";
pub(crate) const NEW_KEY: &str =
    "AGE-SECRET-KEY-1WRXUGDDG3TU83E5D0ST5VTFWUYP5VR4EYFXY2EYX37L4X8QDLHHQ3VLP44";
pub(crate) const NEW_PUBLIC_KEY: &str =
    "age17njhp997llp8cr5vj7jzlnyvqyctltxzgq0ws3hg83g208hejfssq43g30";
const VALUE: &str = "a value that no backup may show";

/// Returns `quorate` with the words of `line`, and with `key` in its environment.
fn command(directory: &Path, line: &str, key: Option<&str>) -> Command {
    let mut command = Command::new(quorate().path);
    command.args(line.split(' ')).current_dir(directory);
    command.env_remove(VARIABLE).envs(key.map(|key| (VARIABLE, key)));
    command
}

/// Runs a command that must end with `code` and must print no key. Returns its output.
fn run(mut command: Command, code: i32) -> Result<String> {
    let ended = run_to_end(&mut command, COMMAND_DEADLINE)?;
    ensure!(ended.code == Some(code), "{command:?}: {}", ended.text);
    ensure!(![KEY, NEW_KEY].iter().any(|key| ended.text.contains(&key[20..40])), "{}", ended.text);
    Ok(ended.text)
}

/// Returns a server with a value, and the flag that leads to it.
fn server_with_value() -> Result<(Server, String)> {
    let server = Server::start(&quorate())?;
    Client::open(&server.url())?.put("key", VALUE)?;
    let endpoints = format!("--endpoints={}", server.url());
    Ok((server, endpoints))
}

#[test]
fn each_way_to_save_encrypts_and_restores() -> Outcome {
    let (mut server, endpoints) = server_with_value()?;
    let expected = Client::open(&server.url())?.all(0)?;
    let directory = server.folder().to_owned();
    let succeed = |line: &str, key| run(command(&directory, line, key), 0);
    fs::write(directory.join("key"), format!("\u{feff}# public key: {PUBLIC_KEY}\r\n{KEY}\r\n"))?;
    // The flag wins over the variable.
    let by_flag = format!("snapshot save flag.db --backup-key-file key --encrypt {endpoints}");
    succeed(&by_flag, Some(NEW_KEY))?;
    succeed(&format!("ctl snapshot save ctl.db {endpoints}"), Some(KEY))?;
    server.terminate()?;
    let data_dir = server.data_dir().display().to_string();
    succeed(&format!("snapshot save stopped.db --data-dir {data_dir}"), Some(KEY))?;

    for name in ["flag.db", "ctl.db", "stopped.db"] {
        let stored = fs::read(directory.join(name))?;
        ensure!(stored.starts_with(b"age-encryption.org/v1\n"), "{name}");
        ensure!(!String::from_utf8_lossy(&stored).contains(VALUE), "{name}");
        ensure!(fs::metadata(directory.join(name))?.permissions().mode() & 0o777 == 0o600);
        let verified = succeed(&format!("snapshot verify {name}"), Some(KEY))?;
        ensure!(verified.contains("is complete: revision 2, 1 keys"), "{verified}");
    }

    fs::remove_dir_all(&data_dir)?;
    let peer_url = server.peer_url();
    let restore = format!(
        "snapshot restore flag.db --data-dir {data_dir} --initial-advertise-peer-urls {peer_url}"
    );
    let restored = succeed(&restore, Some(KEY))?;
    ensure!(!restored.contains(VARIABLE), "{restored}");
    server.restart()?;
    assert_eq!(Client::open(&server.url())?.all(0)?, expected);
    Ok(())
}

#[test]
fn plain_job_refuses_a_stray_key() -> Outcome {
    let mut status = command(&std::env::temp_dir(), "snapshot status absent.db", Some(KEY));
    status.env("SNAPSHOT_REFUSES_KEY", "true");
    let refusal = run(status, 1)?;
    ensure!(refusal.contains("encryption.secretRef"), "{refusal}");
    Ok(())
}

#[test]
fn etcdutl_commands_decrypt() -> Outcome {
    let (server, endpoints) = server_with_value()?;
    let directory = server.folder();
    run(command(directory, &format!("snapshot save saved.db {endpoints}"), Some(KEY)), 0)?;
    std::os::unix::fs::symlink(quorate().path, directory.join("etcdutl"))?;
    let etcdutl = |line: &str| {
        let mut etcdutl = Command::new(directory.join("etcdutl"));
        etcdutl.args(line.split(' ')).current_dir(directory).env(VARIABLE, KEY);
        run(etcdutl, 0)
    };
    let status = etcdutl("snapshot status saved.db -w json")?;
    ensure!(status.contains(r#""revision":2,"totalKey":1"#), "{status}");
    assert_eq!(run(command(directory, "snapshot status saved.db -w json", Some(KEY)), 0)?, status);
    etcdutl("snapshot restore saved.db --data-dir restored")?;
    ensure!(directory.join("restored").is_dir());
    Ok(())
}

#[test]
fn rotated_keys_read_all_snapshots() -> Outcome {
    let (server, endpoints) = server_with_value()?;
    let rotated = format!("{NEW_KEY}\n{KEY}");
    let snapshot = |line: &str, key, code| {
        run(command(server.folder(), &format!("snapshot {line}"), key), code)
    };
    for (name, key) in [("plain.db", None), ("old.db", Some(KEY)), ("new.db", Some(&*rotated))] {
        snapshot(&format!("save {name} {endpoints}"), key, 0)?;
        snapshot(&format!("verify {name}"), Some(&*rotated), 0)?;
    }
    let refusal = snapshot("verify new.db", Some(KEY), 1)?;
    ensure!(refusal.contains(&format!("encrypted to the key {NEW_PUBLIC_KEY}")), "{refusal}");
    Ok(())
}

#[test]
fn missing_key_and_corruption_are_told_apart() -> Outcome {
    let (server, endpoints) = server_with_value()?;
    let directory = server.folder();
    run(command(directory, &format!("snapshot save good.db {endpoints}"), Some(KEY)), 0)?;
    let mut stored = fs::read(directory.join("good.db"))?;
    let middle = stored.len() / 2;
    stored[middle] ^= 1;
    fs::write(directory.join("bad.db"), stored)?;
    for action in ["status", "verify", "restore --data-dir restored"] {
        let refusal =
            |name, key| run(command(directory, &format!("snapshot {action} {name}"), key), 1);
        for key in [None, Some(NEW_KEY)] {
            let text = refusal("good.db", key)?;
            ensure!(text.contains(PUBLIC_KEY) && !text.contains("corrupt"), "{text}");
        }
        let text = refusal("bad.db", Some(KEY))?;
        ensure!(text.contains("it is corrupt"), "{text}");
    }
    ensure!(fs::read_dir(directory.join("restored"))?.count() == 1, "more than the marker is left");
    Ok(())
}

#[test]
fn unusable_key_stops_a_command_at_once() -> Outcome {
    let directory = tempfile::tempdir()?;
    let as_flag = format!("--backup-key-file={KEY}");
    for (flag, key, reason) in [
        ("--encrypt", None, "no key is given"),
        ("--encrypt=false", Some(""), "set but empty"),
        ("--encrypt=false", Some(" \n"), "it has no line"),
        ("--encrypt", Some(PUBLIC_KEY), "line 1 is a public key"),
        ("--encrypt", Some(&KEY[..60]), "line 1 is an incomplete"),
        ("--backup-key-file=absent", Some(KEY), "absent: No such file"),
        ("--backup-key-file=/dev/null", None, "it has no line"),
        ("--backup-key-file=/dev/zero", None, "too large"),
        (&as_flag, None, "takes the name of a file"),
    ] {
        for action in ["save --data-dir=absent", "delete"] {
            let line = format!("snapshot {action} new/saved.db {flag}");
            let text = run(command(directory.path(), &line, key), 1)?;
            ensure!(text.contains(reason), "{line}: {text}");
        }
    }
    ensure!(fs::read_dir(directory.path())?.next().is_none());
    Ok(())
}

#[test]
fn killed_save_leaves_no_plaintext() -> Outcome {
    let (server, _) = server_with_value()?;
    Client::open(&server.url())?.put("large", VALUE.repeat(30_000))?;
    let (target, temporary) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let relay = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let line = format!("snapshot save saved.db --endpoints={}", relay.local_addr()?);
    let mut save = command(target.path(), &line, Some(KEY));
    let mut save = save.env("TMPDIR", temporary.path()).stderr(Stdio::null()).spawn()?;

    // The relay forwards only a part of the snapshot, so the save stalls with plaintext in an open file.
    let descriptors = format!("/proc/{}/fd", save.id());
    let has_plaintext = || {
        let paths = fs::read_dir(&descriptors).into_iter().flatten().flatten().map(|it| it.path());
        let mut files = paths.filter(|path| path.is_file()).filter_map(|path| fs::read(path).ok());
        files.any(|bytes| String::from_utf8_lossy(&bytes).contains(VALUE))
    };
    let stalled = runtime()?.block_on(async {
        let stalling = async {
            relay.set_nonblocking(true)?;
            let (mut client, _) = tokio::net::TcpListener::from_std(relay)?.accept().await?;
            let mut member = tokio::net::TcpStream::connect(server.address()).await?;
            let (mut requests, mut to_client) = client.split();
            let (responses, mut to_member) = member.split();
            let mut responses = tokio::io::AsyncReadExt::take(responses, 600_000);
            let forwarding = async {
                tokio::io::copy(&mut responses, &mut to_client).await?;
                while !has_plaintext() {
                    tokio::time::sleep(std::time::Duration::from_millis(10)).await;
                }
                // The kill comes first, because a save that sees a closed connection removes its files.
                save.kill()
            };
            tokio::select! {
                biased;
                killed = forwarding => killed,
                _ = tokio::io::copy(&mut requests, &mut to_member) => Err(std::io::Error::other("the save ended")),
            }
        };
        tokio::time::timeout(COMMAND_DEADLINE, stalling).await
    });
    save.kill()?;
    save.wait()?;
    stalled??;
    assert_eq!(fs::read(target.path().join("saved.db.part"))?, b"");
    assert_eq!(fs::read_dir(target.path())?.count(), 1);
    assert_eq!(fs::read_dir(temporary.path())?.count(), 0);
    Ok(())
}

#[test]
fn age_key_in_a_tls_flag_is_refused() -> Outcome {
    let (server, endpoints) = server_with_value()?;
    let directory = server.folder();
    fs::write(directory.join("secret"), format!("# public key: {PUBLIC_KEY}\n{KEY}\n"))?;
    fs::write(directory.join("public"), PUBLIC_KEY)?;
    for line in [
        format!("snapshot save 1.db {endpoints} --key=secret"),
        format!("snapshot save 1.db {endpoints} --key={KEY}"),
        format!("snapshot save 1.db {endpoints} --cert=public"),
        format!("snapshot save 1.db --endpoints=https://{} --key=secret", server.address()),
        format!("snapshot follow archive {endpoints} --key=secret"),
        format!("snapshot save 1.db --data-dir={} --key=secret", server.data_dir().display()),
    ] {
        let text = run(command(directory, &line, None), 1)?;
        ensure!(text.contains("--backup-key-file"), "{line}: {text}");
    }
    let mut ctl = command(directory, &format!("ctl snapshot save 1.db {endpoints}"), None);
    ctl.env("ETCDCTL_KEY", "secret");
    ensure!(run(ctl, 5)?.contains(VARIABLE));
    ensure!(!directory.join("1.db").exists() && !directory.join("archive").exists());

    // Scripts pass the same TLS flags to clusters with and without TLS.
    fs::write(directory.join("tls"), issue::ca("any", Validity::days(1))?.key_pem)?;
    let line = format!("snapshot save 1.db {endpoints} --key=tls --cert=absent");
    run(command(directory, &line, None), 0).map(drop)
}

#[test]
fn reader_warns_of_an_unread_key_variable() -> Outcome {
    const NAME: &str = "QUORATE_BACKUP_KEY_FILE";
    let (server, endpoints) = server_with_value()?;
    for (line, key, code) in [
        (&*format!("snapshot save 1.db {endpoints}"), Some(KEY), 0),
        ("snapshot verify 1.db", None, 1),
    ] {
        let mut command = command(server.folder(), line, key);
        command.env(NAME, KEY);
        let text = run(command, code)?;
        assert_eq!(
            text.contains(&format!("warning: {NAME} has no effect")),
            key.is_none(),
            "{text}"
        );
    }
    Ok(())
}

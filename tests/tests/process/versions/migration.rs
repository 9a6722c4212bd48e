//! A migration that passes its check starts, and drops nothing unannounced.
//!
//! etcd 3.4 and 3.5 wrote the directories: see `tests/data/migration/record`. The target `etcd` migrates from 3.7.

use std::fs::Permissions;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use quorate_harness::blocking::{COMMAND_DEADLINE, Client, succeed};
use quorate_harness::login::{Login, verdict};
use quorate_harness::process::disk::Disk;
use quorate_harness::process::{Ports, Program, Server, run_to_end};
use quorate_harness::release::lock_peer_ports;
use quorate_proto::etcdserverpb as pb;
use tempfile::TempDir;

use crate::{Outcome, quorate};

const VERSIONS: [&str; 2] = ["3.4", "3.5"];
/// The peer port of the recorded member `m0`.
const FIRST_PEER_PORT: u16 = 19_390;
const CERTIFICATES: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../proto/transport/tests/certificates");

/// The unpacked directories of one case, and the flags of its first member.
struct Recorded {
    root: TempDir,
    program: Program,
    ports: Ports,
}

impl Recorded {
    fn new(version: &str, case: &str) -> anyhow::Result<Self> {
        Self::within(&std::env::temp_dir(), version, case)
    }

    fn within(parent: &Path, version: &str, case: &str) -> anyhow::Result<Self> {
        let root = tempfile::tempdir_in(parent)?;
        let archive =
            format!("{}/data/migration/etcd-{version}.tar.xz", env!("CARGO_MANIFEST_DIR"));
        let mut tar = Command::new("tar");
        tar.args(["--no-same-owner", "--strip-components=2", "-xf", &archive, "-C"]);
        succeed(tar.arg(root.path()).arg(format!("./{case}")))?;
        let wal_dir = root.path().join("wal");
        let mut program = quorate();
        program.flags.extend(wal_dir.exists().then(|| format!("--wal-dir={}", wal_dir.display())));
        Ok(Self { root, program, ports: Ports::free()? })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    /// Returns the command of the member, with `words` before its flags and `flags` after them.
    fn command(&self, words: &[&str], flags: &[&str]) -> Command {
        let member = self.program.clone().with(flags).command(&self.path("m0"), self.ports);
        let args: Vec<_> = member.get_args().collect();
        let (wrapped, flags) = args.split_at(self.program.wrapper.len());
        let mut command = Command::new(member.get_program());
        command.args(wrapped).args(words).args(flags);
        command
    }

    /// Returns the output of a check that passes without a change.
    fn check(&self, flags: &[&str]) -> anyhow::Result<String> {
        let before = tree(self.root.path());
        let text = succeed(&mut self.command(&["migrate", "--check"], flags))?;
        assert!(text.ends_with("can be migrated.\n"), "{text}");
        assert_eq!(tree(self.root.path()), before);
        Ok(text)
    }

    /// Verifies that the check, the command and a start all refuse alike, and change nothing.
    fn refuses(&self, flags: &[&str], code: i32, reason: &str) -> Outcome {
        let before = tree(self.root.path());
        for words in [&["migrate", "--check"][..], &["migrate"], &["--quorate-migrate"]] {
            let ended = run_to_end(&mut self.command(words, flags), COMMAND_DEADLINE)?;
            let is_refused = ended.code == Some(code) && ended.text.contains(reason);
            ensure!(is_refused, "{words:?} {flags:?}: {ended:?}");
            assert_eq!(tree(self.root.path()), before, "{words:?} {flags:?}");
        }
        Ok(())
    }

    /// Starts a member that migrates, without waiting.
    fn spawn(&self, member: u16, ports: Ports, flags: &[&str]) -> anyhow::Result<Server> {
        let data_dir = format!("--data-dir={}", self.path(&format!("m{member}")).display());
        let program = self.program.clone().with(&[&data_dir, "--quorate-migrate"]);
        Server::spawn(&program.with(flags), ports)
    }

    /// Starts three members on their recorded peer ports, without waiting.
    fn spawn_cluster(&self) -> anyhow::Result<Vec<Server>> {
        let spawn = |member| {
            self.spawn(member, Ports { peer: FIRST_PEER_PORT + member, ..Ports::free()? }, &[])
        };
        (0..3).map(spawn).collect()
    }

    fn start(&self, flags: &[&str]) -> anyhow::Result<Server> {
        let mut server = self.spawn(0, self.ports, flags)?;
        server.wait_healthy(COMMAND_DEADLINE)?;
        Ok(server)
    }
}

/// Returns all paths below `dir`, each file with its time of change.
fn tree(dir: &Path) -> Vec<(PathBuf, i64, i64)> {
    let mut found = Vec::new();
    for file in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let changed = file.metadata().map_or((0, 0), |it| (it.mtime(), it.mtime_nsec()));
        found.push((file.path(), changed.0, changed.1));
        found.extend(tree(&file.path()));
    }
    found.sort();
    found
}

fn keys(server: &Server) -> anyhow::Result<Vec<String>> {
    let text = |stored| {
        let row: quorate_proto::mvccpb::KeyValue = prost::Message::decode(stored)?;
        Ok(String::from_utf8(row.key.to_vec())?)
    };
    Client::open(&server.url())?.all(0)?.into_iter().map(text).collect()
}

#[test]
fn v2_data_needs_consent() -> Outcome {
    for version in VERSIONS {
        for (case, data) in [
            ("v2-in-wal", "1 key (such as"),
            ("v2-in-snap", "1 key (such as"),
            ("v2-user", "1 user or role"),
        ] {
            let etcd = Recorded::new(version, case)?;
            etcd.refuses(&[], 11, &format!("it has {data}"))?;
            assert!(etcd.check(&["--quorate-drop-v2"])?.contains(&format!("dropping {data}")));
        }
    }
    let etcd = Recorded::new("3.4", "v2-in-wal")?;
    etcd.refuses(&[], 11, "add --quorate-drop-v2")?;
    let mut server = etcd.start(&["--quorate-drop-v2"])?;
    server.wait_log("dropping 1 key", COMMAND_DEADLINE)?;
    assert_eq!(keys(&server)?, ["kept"]);
    Ok(())
}

#[test]
fn remains_of_v2_are_announced() -> Outcome {
    for version in VERSIONS {
        let text = Recorded::new(version, "v2-gone")?.check(&[])?;
        assert!(text.contains("dropping 1 expired key") && text.contains("1 directory"), "{text}");
        assert!(!Recorded::new(version, "wal-dir")?.check(&[])?.contains("v2"));
    }
    Ok(())
}

#[test]
fn missing_snap_file_needs_consent() -> Outcome {
    let etcd = Recorded::new("3.5", "v2-in-snap")?;
    for (path, ..) in tree(&etcd.path("m0/member/snap")) {
        if !path.ends_with("db") {
            std::fs::remove_file(path)?;
        }
    }
    etcd.refuses(&[], 11, "may have data of etcd's v2 API")?;
    etcd.check(&["--quorate-drop-v2"]).map(drop)
}

#[test]
fn put_before_its_lease_stays_refused() -> Outcome {
    for version in VERSIONS {
        let etcd = Recorded::new(version, "late-lease")?;
        let _peer_ports = lock_peer_ports()?;
        for member in &mut etcd.spawn_cluster()? {
            // The lagging member restarts itself with a state snapshot, and a busy machine can cause an election.
            let mut read = || {
                member.wait_healthy(COMMAND_DEADLINE)?;
                let request = pb::LeaseTimeToLiveRequest { id: 5, keys: false };
                let lease: pb::LeaseTimeToLiveResponse =
                    Login::anonymous(&member.url())?.call("Lease/LeaseTimeToLive", request)?;
                anyhow::Ok((keys(member)?, lease.granted_ttl))
            };
            let found = read().or_else(|_| read()).or_else(|_| read())?;
            assert_eq!(found, (vec!["kept".to_owned()], 600), "etcd {version}");
        }
    }
    Ok(())
}

#[test]
fn lagging_member_enables_authentication() -> Outcome {
    for case in ["late-auth", "restored-late-auth"] {
        let etcd = Recorded::new("3.4", case)?;
        let _peer_ports = lock_peer_ports()?;
        for member in &mut etcd.spawn_cluster()? {
            // The lagging member restarts itself with a state snapshot, and a busy machine can cause an election.
            let mut put = || {
                member.wait_healthy(COMMAND_DEADLINE)?;
                Login::of("root", &member.url())?.put("root", "")?;
                anyhow::Ok(verdict(Login::anonymous(&member.url())?.put("anonymous", "")))
            };
            let found = put().or_else(|_| put()).or_else(|_| put())?;
            assert_eq!(found, "user name is empty", "{case}");
        }
    }
    Ok(())
}

#[test]
fn doubt_about_authentication_needs_etcd() -> Outcome {
    Recorded::new("3.4", "restored-learner-auth")?.refuses(&[], 11, "put one key")?;
    Recorded::new("3.4", "learner-auth")?.check(&[])?;
    Recorded::new("3.5", "restored-learner-auth")?.check(&[]).map(drop)
}

#[test]
fn put_under_alarm_stays_refused() -> Outcome {
    for version in VERSIONS {
        let etcd = Recorded::new(version, "disarmed")?;
        assert_eq!(keys(&etcd.start(&[])?)?, ["kept"], "etcd {version}");
    }
    Ok(())
}

#[test]
fn doubt_about_refused_put_needs_etcd() -> Outcome {
    Recorded::new("3.4", "restored-late-lease")?.refuses(&[], 11, "endpoint hashkv")?;
    let exact = Recorded::new("3.5", "restored-late-lease")?;
    assert_eq!(keys(&exact.start(&[])?)?, ["kept"]);
    Ok(())
}

/// Returns the TLS flags of one port. `prefix` is `peer-` or empty.
fn tls_flags(prefix: &str, certificate: &str) -> [String; 3] {
    [("cert", certificate), ("key", certificate), ("trusted-ca", "ca")]
        .map(|(flag, name)| format!("--{prefix}{flag}-file={CERTIFICATES}/{name}.pem"))
}

#[test]
fn tls_files_are_tried_first() -> Outcome {
    let mut etcd = Recorded::new("3.4", "peer-tls")?;
    assert!(etcd.check(&[])?.contains("TLS files were not checked"));
    etcd.program.has_tls = true;
    let flags = |client, peer| [tls_flags("", client), tls_flags("peer-", peer)].concat();
    for (flags, reason) in [
        (flags("rsa1024", "sec1"), "unsupported key"),
        (flags("sec1", "rsa1024"), "unsupported key"),
        (flags("sec1", "sha1"), "the peers would refuse"),
    ] {
        etcd.refuses(&flags.iter().map(String::as_str).collect::<Vec<_>>(), 1, reason)?;
    }
    etcd.program.flags = flags("sec1", "chain");
    assert!(!etcd.check(&[])?.contains("Warning"));
    Ok(())
}

/// Returns a member with TLS on both ports, whose later flags replace these files.
fn with_tls(case: &str) -> anyhow::Result<Recorded> {
    let mut etcd = Recorded::new("3.4", case)?;
    etcd.program.has_tls = true;
    etcd.program.flags = [tls_flags("", "sec1"), tls_flags("peer-", "sec1")].concat();
    Ok(etcd)
}

#[test]
fn peers_may_trust_another_ca() -> Outcome {
    let mut etcd = with_tls("peer-tls")?;
    let other_ca = format!("--peer-trusted-ca-file={CERTIFICATES}/cfssl-ca.pem");
    assert!(etcd.check(&[&other_ca])?.contains("does not trust the issuer"));
    // The issuer of this certificate has the name of the trusted CA.
    etcd.program.flags = tls_flags("peer-", "foreign").into();
    etcd.program.flags.extend(tls_flags("", "sec1"));
    assert!(etcd.check(&[])?.contains("does not trust the issuer"));
    etcd.program.flags.extend(tls_flags("peer-", "sha1"));
    etcd.refuses(&[&other_ca], 1, "unsupported key or signature")
}

#[test]
fn ca_file_needs_one_supported_key() -> Outcome {
    let etcd = with_tls("peer-tls")?;
    let read = |name| std::fs::read(format!("{CERTIFICATES}/{name}.pem"));
    let mixed = etcd.path("mixed.pem");
    std::fs::write(
        &mixed,
        [read("rsa1024")?, read("ca")?, read("p521")?, read("ed25519")?].concat(),
    )?;
    let reason = "unsupported key for \"rsa1024\",";
    for flag in ["--trusted-ca-file", "--peer-trusted-ca-file"] {
        let weak = format!("{flag}={CERTIFICATES}/rsa1024.pem");
        etcd.refuses(&["--client-cert-auth", &weak], 1, "has an unsupported key")?;
        assert!(etcd.check(&[&format!("{flag}={}", mixed.display())])?.contains(reason));
    }
    Ok(())
}

#[test]
fn peer_in_wal_tail_is_tried() -> Outcome {
    let mut etcd = with_tls("late-peer-tls")?;
    etcd.program.flags.extend(tls_flags("peer-", "sha1"));
    etcd.refuses(&[], 1, "the peers would refuse")
}

#[test]
fn unix_socket_needs_free_path() -> Outcome {
    let etcd = Recorded::new("3.4", "wal-dir")?;
    let flag = |name: &str| format!("--listen-metrics-urls=unix://{}", etcd.path(name).display());
    std::fs::write(etcd.path("file"), "")?;
    let _listener = std::os::unix::net::UnixListener::bind(etcd.path("socket"))?;
    for name in [&"x".repeat(120), "file", "m0", "socket"] {
        etcd.refuses(&[&flag(name)], 1, "cannot listen")?;
    }
    let (kind, mode) = (rustix::fs::FileType::Socket, rustix::fs::Mode::RWXU);
    rustix::fs::mknodat(rustix::fs::CWD, etcd.path("stale"), kind, mode, 0)?;
    etcd.check(&[&flag("stale")]).map(drop)
}

#[test]
fn start_signs_its_certificates_after_migration() -> Outcome {
    let mut etcd = Recorded::new("3.4", "peer-tls")?;
    etcd.program.has_tls = true;
    let flags = ["--auto-tls", "--peer-auto-tls"];
    etcd.check(&flags)?;
    let _taken = std::net::TcpListener::bind(("127.0.0.1", etcd.ports.peer))?;
    etcd.refuses(&flags, 1, "cannot listen")?;
    // The member dials its recorded peer.
    let _peer_ports = lock_peer_ports()?;
    etcd.spawn(0, Ports::free()?, &flags)?.wait_log("ready to serve", COMMAND_DEADLINE)
}

#[test]
fn settings_that_fail_a_start_are_refused() -> Outcome {
    let etcd = Recorded::new("3.4", "wal-dir")?;
    let taken = std::net::TcpListener::bind("127.0.0.1:0")?;
    let missing = etcd.path("missing/file").display().to_string();
    for (flag, reason) in [
        (format!("--log-outputs={missing}"), "missing/file"),
        (format!("--auth-token=jwt,sign-method=RS256,priv-key={missing}"), "--auth-token"),
        (format!("--listen-metrics-urls=unix://{missing}"), "cannot listen"),
        (format!("--listen-metrics-urls=http://{}", taken.local_addr()?), "cannot listen"),
        ("--max-txn-ops=0".to_owned(), "--max-txn-ops"),
    ] {
        etcd.refuses(&[&flag], 1, reason)?;
    }
    Ok(())
}

#[test]
fn unwritable_directory_is_refused() -> Outcome {
    let mut etcd = Recorded::new("3.4", "wal-dir")?;
    if rustix::process::geteuid().is_root() {
        etcd.program.wrapper = ["setpriv", "--bounding-set=-dac_override"].map(Into::into).into();
    }
    for name in ["m0", "m0/member", "wal"] {
        std::fs::set_permissions(etcd.path(name), Permissions::from_mode(0o500))?;
        let refused = etcd.refuses(&[], 17, "cannot write to");
        std::fs::set_permissions(etcd.path(name), Permissions::from_mode(0o700))?;
        refused?;
    }
    etcd.check(&[]).map(drop)
}

#[test]
fn row_that_fails_a_start_is_refused() -> Outcome {
    let etcd = Recorded::new("3.4", "wal-dir")?;
    let path = etcd.path("m0/member/snap/db");
    let (bytes, file) = (std::fs::read(&path)?, std::fs::File::options().write(true).open(path)?);
    // The length of the key then exceeds the row.
    for (offset, _) in (0..).zip(bytes.windows(5)).filter(|(_, found)| *found == b"\x04kept") {
        file.write_all_at(&[0x7f], offset)?;
    }
    etcd.refuses(&[], 11, "damaged")
}

#[test]
fn needed_space_is_named_and_enough() -> Outcome {
    let Some(disk) = Disk::mount(256)? else { return Ok(()) };
    let leave = |free_mib| disk.leave_free(free_mib);
    let small = Recorded::within(&disk.root, "3.4", "wal-dir")?;
    let large = Recorded::new("3.4", "wal-dir")?;
    // Each of the two directories needs space on its own disk.
    leave(60)?;
    for (data, wal) in [(&small, &large), (&large, &small)] {
        let wal_dir = format!("--wal-dir={}", wal.path("wal").display());
        data.refuses(&[&wal_dir], 20, &format!("cannot migrate {}", small.root.path().display()))?;
    }

    let etcd = Recorded::within(&disk.root, "3.4", "disarmed")?;
    let refusal = run_to_end(&mut etcd.command(&["migrate", "--check"], &[]), COMMAND_DEADLINE)?;
    let named = refusal.text.split_once("needs ").and_then(|(_, rest)| rest.split(' ').next());
    let needed_mib: u64 = named.with_context(|| refusal.text.clone())?.parse()?;
    leave(needed_mib)?;
    assert!(!etcd.check(&[])?.contains("may refuse writes"));
    // Only a part of the margin is missing.
    leave(needed_mib - 2)?;
    assert!(etcd.check(&[])?.contains("may refuse writes"));
    Client::open(&etcd.start(&[])?.url())?.put("new", "").map(drop)
}

#[test]
fn missing_reserve_fails_only_the_check() -> Outcome {
    let Some(disk) = Disk::mount(256)? else { return Ok(()) };
    let etcd = Recorded::within(&disk.root, "3.4", "disarmed")?;
    // The conversion needs a WAL segment and the reserve, of 64 MiB each.
    disk.leave_free(128)?;
    etcd.refuses(&[], 20, "delete other files or enlarge the disk")?;
    disk.leave_free(130)?;
    let check = run_to_end(&mut etcd.command(&["migrate", "--check"], &[]), COMMAND_DEADLINE)?;
    assert!(check.code == Some(20) && check.text.contains("too little free space"), "{check:?}");
    let mut server = etcd.spawn(0, etcd.ports, &[])?;
    server.wait_log("may refuse writes", COMMAND_DEADLINE)?;
    server.wait_log("ready to serve", COMMAND_DEADLINE)?;
    assert_eq!(keys(&server)?, ["kept"]);
    Ok(())
}

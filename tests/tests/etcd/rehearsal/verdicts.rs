//! A rehearsal reports differences and refusals, claims no more than it has compared, and leaves no trace.

use std::fs::File;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::process::Command;

use prost::Message as _;
use quorate_harness::blocking::{Client, succeed};
use quorate_harness::diff::users;
use quorate_harness::load::noise;
use quorate_harness::login::Login;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::disk::Disk;
use quorate_harness::process::{Server, locate};
use quorate_proto::authpb::{Permission, permission};
use quorate_proto::{etcdserverpb as pb, walpb};
use rustix::process::Signal;
use serde_json::json;

use super::{
    OFTEN, Outcome, Rehearsal, command, etcd, names, position, put, quorate, segments, single,
    wal_head,
};

const CERTIFICATES: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../proto/transport/tests/certificates");

const UNCHANGED: [&str; 2] = ["", ""];

/// Updates a copy of the WAL, in which one text replaces another of the same length. A rehearsal that follows the copy
/// applies another command than etcd, as it would with a fault in apply.
fn falsify_wal(server: &Server, copy: &Path, [right, wrong]: [&str; 2]) -> Outcome {
    let head = wal_head(server)?;
    let mut rest = &head[..];
    let mut bytes = Vec::new();
    let mut crc = 0;
    while let Some((word, after)) = rest.split_first_chunk::<8>() {
        let length = u64::from_le_bytes(*word) as u32 as usize;
        let Some(mut record) = walpb::Record::decode(&after[..length]).ok().filter(|_| length > 0)
        else {
            break;
        };
        rest = &after[length.next_multiple_of(8)..];
        let mut data = record.data().to_vec();
        if right != wrong
            && let Some(at) = position(&data, right)
        {
            data[at..at + right.len()].copy_from_slice(wrong.as_bytes());
        }
        crc = crc32c::crc32c_append(crc, &data);
        (record.crc, record.data) = (Some(crc), Some(data.into()));
        let body = record.encode_to_vec();
        let padding = body.len().next_multiple_of(8) - body.len();
        bytes.extend((body.len() as u64 | (padding as u64) << 56).to_le_bytes());
        bytes.extend(body.into_iter().chain(std::iter::repeat_n(0, padding)));
    }
    let path = copy.join(&segments(server)?[0]);
    Ok(File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?
        .write_all_at(&bytes, 0)?)
}

#[test]
fn planted_fault_is_reported_with_its_key() -> Outcome {
    find_planted_faults(&single(&[])?)
}

#[test]
fn bumped_revision_hides_no_planted_fault() -> Outcome {
    find_planted_faults(&super::bumped::restore(&single(&[])?)?)
}

fn find_planted_faults(server: &Server) -> Outcome {
    let client = Client::open(&server.url())?;
    client.put("victim", "")?;
    client.put("doomed", "")?;
    let cases: [(_, &dyn Fn() -> Outcome, _, _); 4] = [
        // The translation cannot decode this command.
        (
            ["\n\x03odd", "\x0f\x03odd"],
            &|| client.put("odd", "").and_then(|_| client.put("next", "")).map(drop),
            "odd",
            "etcd has a put",
        ),
        (
            ["s3cret", "s3creT"],
            &|| client.put("a\nkey", "s3cret").map(drop),
            "a\\nkey",
            "values differ",
        ),
        (
            ["absent", "victim"],
            &|| client.delete("absent"),
            "victim",
            "only Quorate has this delete",
        ),
        (
            ["doomed", "absent"],
            &|| client.delete("doomed").and_then(|()| client.put("next", "").map(drop)),
            "doomed",
            "etcd has a delete",
        ),
    ];
    for (fault, write, key, detail) in cases {
        let copy = tempfile::tempdir()?;
        let revision = client.put("before", "")?;
        falsify_wal(server, copy.path(), fault)?;
        let mut rehearsal = Rehearsal::spawn(command(
            server,
            &[OFTEN, &format!("--wal-dir={}", copy.path().display())],
        ))?;
        rehearsal.until(|log| {
            falsify_wal(server, copy.path(), fault).map(|()| log.contains("Equal at"))
        })?;
        write()?;
        client.delete("no key, but an entry after the commit")?;
        rehearsal.until(|log| {
            falsify_wal(server, copy.path(), fault).map(|()| log.contains("hashes differ"))
        })?;

        let report = rehearsal.report("different")?;
        let difference = &report["differences"][0];
        assert_eq!(
            [&difference["revision"], &difference["key"], &difference["listed"]],
            [&json!(revision + 1), &json!(key), &json!(null)]
        );
        assert!(difference["detail"].to_string().contains(detail), "{difference}");
        assert!(!(report.to_string() + &rehearsal.log()).contains("s3cre"));
    }
    Ok(())
}

#[test]
fn dropped_last_write_is_a_difference() -> Outcome {
    let server = single(&[])?;
    let client = Client::open(&server.url())?;
    let fault = ["\n\x03odd", "\x0f\x03odd"];
    let copy = tempfile::tempdir()?;
    client.put("before", "")?;
    falsify_wal(&server, copy.path(), fault)?;
    let mut rehearsal =
        Rehearsal::start(&server, &[OFTEN, &format!("--wal-dir={}", copy.path().display())])?;
    let revision = client.put("odd", "")?;
    rehearsal.until(|log| {
        client.delete("no key, but an entry after the commit")?;
        falsify_wal(&server, copy.path(), fault).map(|()| log.contains("hashes differ"))
    })?;
    let report = rehearsal.report("different")?;
    let difference = &report["differences"][0];
    assert_eq!([&difference["revision"], &difference["key"]], [&json!(revision), &json!("odd")]);
    Ok(())
}

#[test]
fn listed_difference_starts_over_three_times() -> Outcome {
    let server = single(users::FLAGS)?;
    let root = Login::secure(&server.url())?;
    let grant = |access: permission::Type, end: &'static str| {
        let perm =
            Some(Permission { perm_type: access.into(), key: "a".into(), range_end: end.into() });
        root.send(
            "Auth/RoleGrantPermission",
            pb::AuthRoleGrantPermissionRequest { name: "shop".into(), perm },
        )
    };
    grant(permission::Type::Read, "b")?;
    grant(permission::Type::Write, "c")?;
    let mut rehearsal = Rehearsal::start(&server, &[OFTEN, "--user=root:secret-of-root"])?;
    for round in 1..=4 {
        rehearsal.wait_for("Following the WAL", round)?;
        // Quorate replaces the grant, and etcd keeps both.
        grant(permission::Type::Read, "c")?;
        Login::of("shop", &server.url())?.put("b", "")?;
        root.put("tick", "")?;
        root.put("tick", "")?;
        rehearsal.wait_for("hashes differ at", round)?;
    }
    let report = rehearsal.report("different")?;
    let differences = report["differences"].as_array().into_iter().flatten();
    let found: Vec<_> = differences.map(|it| json!([it["key"], it["listed"]])).collect();
    assert_eq!(found, vec![json!(["b", "Users"]); 4]);
    assert_eq!(report["start_overs"].as_array().map(Vec::len), Some(3));
    Ok(())
}

#[test]
fn hash_without_keys_is_a_listed_difference() -> Outcome {
    let server = single(&[])?;
    let client = Client::open(&server.url())?;
    client.compact(client.put("key", "")?, true)?;
    let copy = tempfile::tempdir()?;
    falsify_wal(&server, copy.path(), UNCHANGED)?;
    let mut rehearsal =
        Rehearsal::start(&server, &[OFTEN, &format!("--wal-dir={}", copy.path().display())])?;

    // etcd compacts at the revision that has deleted the last key, before the rehearsal reaches that revision.
    rehearsal.signal(Signal::STOP)?;
    client.delete("key")?;
    client.delete("no key, but an entry after the commit")?;
    falsify_wal(&server, copy.path(), UNCHANGED)?;
    client.compact(3, true)?;
    rehearsal.signal(Signal::CONT)?;
    rehearsal.wait_for("Starting over", 1)?;
    falsify_wal(&server, copy.path(), UNCHANGED)?;
    assert_eq!(rehearsal.stop("different")?["differences"][0]["listed"], "HashKV");
    Ok(())
}

#[test]
fn compacted_revisions_do_not_count_as_compared() -> Outcome {
    let server = single(&[])?;
    let client = Client::open(&server.url())?;
    let mut rehearsal = Rehearsal::start(&server, &[])?;
    (2..=11).try_for_each(|_| client.put("key", "").map(drop))?;
    client.compact(8, true)?;
    client.delete("no key, but an entry after the commit")?;
    let report = rehearsal.stop("equal")?;
    let expected = json!({"first": 1, "last": 11, "last_equal": 11, "etcd": 11, "replayed": 10, "compared": 3});
    assert_eq!(report["revisions"], expected);
    // By default, etcd hashes only at the start and at the end of so short a rehearsal.
    assert_eq!(report["equal_hashes"], 2);
    Ok(())
}

#[test]
fn reported_pauses_cover_the_scans_of_etcd() -> Outcome {
    let server = single(&[])?;
    let client = Client::open(&server.url())?;
    (0..10).try_for_each(|_| client.put("large", vec![1; 1_000_000]).map(drop))?;
    let mut rehearsal = Rehearsal::start(&server, &[OFTEN])?;
    assert!(rehearsal.log().contains("paused the member's writes"), "{}", rehearsal.log());
    rehearsal.wait_equal(&Login::anonymous(&server.url())?)?;
    let report = rehearsal.stop("equal")?;

    let scans = server.metric("etcd_mvcc_hash_rev_duration_seconds_count")?;
    let scans_ms = 1000.0 * server.metric("etcd_mvcc_hash_rev_duration_seconds_sum")?;
    let pauses = &report["pauses"];
    assert_eq!(pauses["count"].as_f64(), Some(scans));
    assert!(pauses["total_ms"].as_f64() >= Some(scans_ms), "{pauses}, {scans_ms}");
    assert!(pauses["longest_ms"].as_f64() >= Some(scans_ms / scans), "{pauses}, {scans_ms}");
    // A single member has no follower.
    assert!(!rehearsal.log().contains("follower"), "{}", rehearsal.log());
    Ok(())
}

#[test]
fn compaction_between_rare_hashes_is_reported() -> Outcome {
    let cluster = Cluster::start_direct(&etcd()?, 1)?;
    let client = Client::open(&cluster[0].url())?;
    client.put("key", "")?;
    for compacts in [false, true] {
        let mut rehearsal = Rehearsal::start(&cluster[0], &[])?;
        client.put("key", "overwritten")?;
        let revision = client.put("key", "kept")?;
        if compacts {
            client.compact(revision, true)?;
        }
        ["a", "b"].into_iter().try_for_each(|key| client.put(key, "").map(drop))?;
        let report = rehearsal.stop("equal")?;
        assert_eq!(
            report["warnings"].to_string().contains("--hash-interval"),
            compacts,
            "{report:#}"
        );
    }
    Ok(())
}

#[test]
fn follower_is_advised_once_the_member_leads() -> Outcome {
    let advice = "rehearse beside a follower";
    let cluster = Cluster::start_direct(&etcd()?.with(&["--election-timeout=4000"]), 2)?;
    let member = cluster.others(cluster.leader()?)[0];
    Client::open(&cluster[member].url())?.put("key", "")?;
    let mut rehearsal = Rehearsal::start(&cluster[member], &[OFTEN])?;
    assert!(!rehearsal.log().contains(advice), "{}", rehearsal.log());
    cluster.move_leader(member)?;
    rehearsal.wait_for(advice, 1)?;
    assert!(rehearsal.stop("equal")?["warnings"].to_string().contains(advice));
    assert_eq!(rehearsal.log().matches(advice).count(), 1);
    Ok(())
}

#[test]
fn empty_store_proves_nothing() -> Outcome {
    let server = single(&[])?;
    let mut rehearsal = Rehearsal::start(&server, &[])?;
    rehearsal.stop("incomplete")?;
    assert!(rehearsal.log().contains("only an empty store"), "{}", rehearsal.log());
    Ok(())
}

#[test]
fn last_write_is_compared_or_named() -> Outcome {
    let server = single(&[])?;
    let client = Client::open(&server.url())?;
    client.put("before", "")?;
    let mut rehearsal = Rehearsal::start(&server, &[])?;
    let revision = client.put("last", "")?;
    let report = rehearsal.stop("equal")?;
    // A single member of etcd 3.5 writes an entry together with its commit index.
    let is_compared = report["revisions"]["last_equal"] == revision;
    let warning = format!("revision {revision} was not compared");
    assert_ne!(is_compared, report["warnings"].to_string().contains(&warning), "{report:#}");
    Ok(())
}

#[test]
fn foreign_or_outdated_files_prove_nothing() -> Outcome {
    let server = single(&[])?;
    let other = single(&[])?;
    let failure = |flag: String| -> anyhow::Result<String> {
        Ok(Rehearsal::spawn(command(&server, &[&flag]))?.report("incomplete")?["failure"]
            .to_string())
    };
    assert!(failure(format!("--endpoints={}", other.url()))?.contains("set --endpoints"));
    assert!(
        failure(format!("--data-dir={}", server.folder().display()))?
            .contains("not a data directory of etcd")
    );
    assert!(
        failure(format!("--scratch-dir={}", server.data_dir().display()))?
            .contains("belongs to etcd")
    );

    let copy = tempfile::tempdir()?;
    falsify_wal(&server, copy.path(), UNCHANGED)?;
    Client::open(&server.url())?.put("after the copy", "")?;
    let mut rehearsal = Rehearsal::spawn(command(
        &server,
        &[OFTEN, &format!("--wal-dir={}", copy.path().display())],
    ))?;
    rehearsal.wait_for("Following the WAL", 1)?;
    rehearsal.signal(Signal::TERM)?;
    assert_eq!(rehearsal.stop("incomplete")?["equal_hashes"], 0);
    Ok(())
}

#[test]
fn refused_settings_fail_an_equal_rehearsal() -> Outcome {
    let server = single(&[])?;
    Client::open(&server.url())?.put("key", "")?;
    let weak = ["cert", "key"].map(|flag| format!("--{flag}-file={CERTIFICATES}/rsa1024.pem"));
    let tls = [
        "--listen-client-urls=https://127.0.0.1:1",
        "--advertise-client-urls=https://127.0.0.1:1",
        &weak[0],
        &weak[1],
    ];
    for (flags, reason) in [(&["--max-txn-ops=0"][..], "--max-txn-ops"), (&tls, "unsupported key")]
    {
        let report = Rehearsal::start(&server, flags)?.stop("refused")?;
        assert!(report["refusals"][0].to_string().contains(reason), "{report:#}");
    }
    Ok(())
}

#[test]
fn only_existing_v2_keys_are_refused() -> Outcome {
    let has_v2 = succeed(Command::new(etcd()?.path).arg("--version"))?.contains("Version: 3.5.");
    let server = single(if has_v2 { &["--enable-v2"] } else { &[] })?;
    Client::open(&server.url())?.put("key", "")?;
    Rehearsal::start(&server, &[])?.stop("equal")?;
    if has_v2 {
        let url = format!("{}/v2/keys/old", server.url());
        succeed(Command::new("curl").args(["-fsS", "-X", "PUT", "-d", "value=1", &url]))?;
        let report = Rehearsal::start(&server, &[])?.stop("refused")?;
        assert!(report["refusals"][0].to_string().contains("--quorate-drop-v2"), "{report:#}");
        Rehearsal::start(&server, &["--quorate-drop-v2"])?.stop("equal")?;
    }
    Ok(())
}

#[test]
fn configuration_file_and_duration_give_a_report() -> Outcome {
    let server = single(&[])?;
    Login::secure(&server.url())?.put("key", "value")?;
    let file = server.folder().join("etcd.yaml");
    let urls = format!("listen-client-urls: {0}\nadvertise-client-urls: {0}", server.url());
    std::fs::write(&file, format!("data-dir: {}\n{urls}\n", server.data_dir().display()))?;
    let mut command = Command::new(quorate().path);
    command.args(["migrate", "rehearse", "--duration=1ms"]).env("ETCD_CONFIG_FILE", file);
    let text =
        succeed(command.env("ETCDCTL_USER", "root:secret-of-root").env("TMPDIR", server.folder()))?;
    for part in [
        "Result        equal",
        "Write pauses  up to ",
        "only the conversion",
        "free beside etcd's files",
        "name another disk",
        "nothing about Raft, watches or latency",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    Ok(())
}

#[test]
fn rehearsal_only_reads() -> Outcome {
    if !Command::new("unshare").args(["--map-root-user", "--mount", "true"]).status()?.success() {
        locate::say("skipped: read-only mount: this user may not mount a file system");
        return Ok(());
    }
    let server = single(&[])?;
    let client = Login::anonymous(&server.url())?;
    let revision = put(&client, "before", "")?;
    let inner = command(&server, &[OFTEN]);
    let mut mounted = Command::new("unshare");
    mounted.args([
        "--map-root-user",
        "--mount",
        "sh",
        "-c",
        r#"mount --bind -o ro "$0" "$0" && exec "$@""#,
    ]);
    mounted.arg(server.data_dir()).arg(inner.get_program()).args(inner.get_args());
    let mut rehearsal = Rehearsal::spawn(mounted)?;
    rehearsal.wait_for("Equal at", 1)?;
    assert_eq!(put(&client, "after", "")?, revision + 1);
    rehearsal.wait_equal(&client)?;

    // The process has no listening socket, and locks only its own directory.
    let process = Path::new("/proc").join(rehearsal.child.id().to_string());
    let sockets = ["tcp", "tcp6"]
        .map(|name| std::fs::read_to_string(process.join("net").join(name)).unwrap_or_default());
    let sockets = sockets
        .iter()
        .flat_map(|table| table.lines())
        .map(|line| line.split_whitespace().collect::<Vec<_>>());
    let listening: Vec<_> =
        sockets.filter(|row| row[3] == "0A").map(|row| format!("socket:[{}]", row[9])).collect();
    for descriptor in names(&process.join("fd"))? {
        let Ok(target) = std::fs::read_link(process.join("fd").join(&descriptor)) else { continue };
        let info =
            std::fs::read_to_string(process.join("fdinfo").join(descriptor)).unwrap_or_default();
        assert!(!listening.contains(&target.display().to_string()));
        assert!(!info.contains("lock:") || target.starts_with(rehearsal.scratch()), "{target:?}");
    }
    assert!(rehearsal.stop("equal")?["warnings"].to_string().contains("mounted read-only"));
    Ok(())
}

#[test]
fn scratch_store_is_private_and_never_stays() -> Outcome {
    let server = single(&[])?;
    Client::open(&server.url())?.put("key", "")?;
    let parent = tempfile::tempdir()?;
    let flag = format!("--scratch-dir={}", parent.path().display());
    let mut running = Rehearsal::start(&server, &[&flag])?;
    let own = names(parent.path())?;
    assert_eq!(parent.path().join(&own[0]).metadata()?.mode() & 0o777, 0o700);

    // The next rehearsal deletes the store of a killed rehearsal, and nothing else.
    drop(Rehearsal::start(&server, &[&flag])?);
    let notes = "quorate-rehearsal-~notes";
    std::os::unix::fs::DirBuilderExt::mode(&mut std::fs::DirBuilder::new(), 0o700)
        .create(parent.path().join(notes))?;
    assert_eq!(names(parent.path())?.len(), 3);
    Rehearsal::start(&server, &[&flag])?.stop("equal")?;
    assert_eq!(names(parent.path())?, [&own[0], notes]);
    running.signal(Signal::TERM)?;
    running.report("equal")?;
    assert_eq!(names(parent.path())?, [notes]);
    Ok(())
}

#[test]
fn rehearsal_stops_before_the_disk_is_full() -> Outcome {
    let Some(disk) = Disk::mount(64)? else { return Ok(()) };
    let server = single(&[])?;
    let client = Login::anonymous(&server.url())?;
    let flag = format!("--scratch-dir={}", disk.root.display());
    let mut rehearsal = Rehearsal::start(&server, &[OFTEN, &flag])?;
    let large = || pb::PutRequest {
        key: "large".into(),
        value: noise(1_000_000).into(),
        ..Default::default()
    };
    (0..5).try_for_each(|_| client.send("KV/Put", large()))?;
    rehearsal.wait_equal(&client)?;
    (0..27).try_for_each(|_| client.send("KV/Put", large()))?;
    let report = rehearsal.report("incomplete")?;
    assert!(
        report["failure"].to_string().contains("the rehearsal continues only with"),
        "{report:#}"
    );
    assert_eq!(names(&disk.root)?, [""; 0]);
    Ok(())
}

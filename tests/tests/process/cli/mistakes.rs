//! Mistakes of new users, which must not pass in silence, and the commands of the manual that prevent them.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use quorate_harness::bucket::Bucket;
use quorate_harness::login::Login;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::{Ports, START_DEADLINE, Server};
use quorate_harness::tool::{Ended, Tool};
use quorate_harness::wait::until;

use crate::backup::archive::fixture::{Fixture, assert_fails};
use crate::{Outcome, quorate};

const AWAITS_QUORUM: &str = "the member runs, but waits for a quorum";

fn run(endpoints: &str, line: &str) -> anyhow::Result<Ended> {
    let tool = Tool { path: quorate().path, endpoints: endpoints.to_owned() };
    tool.run(&line.split(' ').collect::<Vec<_>>(), "")
}

/// Returns the standard output of a command that must succeed.
fn output(endpoints: &str, line: &str) -> anyhow::Result<String> {
    let ended = run(endpoints, line)?;
    ensure!(ended.code == Some(0), "{line}: {ended:?}");
    Ok(ended.out)
}

#[test]
fn misnamed_join_stops_only_a_first_start() -> Outcome {
    let other = Server::start(&quorate())?;
    let variable = format!("ETCD_JOIN={}", other.peer_url());
    let program = quorate().wrapped(vec!["env".into(), variable.clone()]);
    let mut refused = Server::spawn(&program, Ports::free()?)?;
    ensure!(refused.wait_ended(START_DEADLINE)? == Some(1), "{}", refused.log());
    let log = refused.log();
    let (_, reason) = log.split_once("refusing to form another cluster").context(log.clone())?;
    ensure!(reason.contains("did you mean QUORATE_JOIN?"), "{log}");
    ensure!(!refused.data_dir().join("member").exists());

    let snapshot = other.folder().join("saved.db");
    output(&other.url(), &format!("snapshot save {}", snapshot.display()))?;
    let restore = |data_dir: &Path| {
        let mut command = Command::new("env");
        command.arg(&variable).arg(quorate().path).args(["snapshot", "restore"]).arg(&snapshot);
        ensure!(command.arg("--data-dir").arg(data_dir).output()?.status.success());
        Ok(())
    };
    let restored = Server::start_on(&program, |data_dir, _| restore(data_dir))?;
    ensure!(restored.log().contains("did you mean QUORATE_JOIN?"), "{}", restored.log());
    Ok(())
}

#[test]
fn missing_commands_point_to_the_binaries_of_etcd() -> Outcome {
    let server = Server::start(&quorate())?;
    for (line, code) in [
        ("etcd gateway start --endpoints=a:2379", 2),
        ("etcd grpc-proxy start --help", 2),
        ("help grpc-proxy", 2),
        ("gateway", 2),
        ("ctl check datascale --load s --auto-compact", 1),
        ("etcdctl --user root check datascale", 1),
    ] {
        let ended = run(&server.url(), line)?;
        ensure!(ended.code == Some(code) && ended.out.is_empty(), "{line}: {ended:?}");
        ensure!(ended.errors.contains("binary, which works with Quorate"), "{line}: {ended:?}");
    }
    Ok(())
}

#[test]
fn wildcard_in_a_quota_draws_a_warning() -> Outcome {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, "quotas: [{prefix: shop/*, keys: 1}]")?;
    let flag = format!("--quorate-quota-file={}", file.path().display());
    let mut server = Server::start(&quorate().with(&[&flag]))?;
    server.wait_log("a prefix has no wildcards", START_DEADLINE)?;
    let listed = run(&server.url(), "ctl quotas")?;
    ensure!(listed.code == Some(0) && !listed.out.contains("wildcards"), "{listed:?}");
    ensure!(listed.errors.contains("no wildcards, so the quota for \"shop/*\""), "{listed:?}");

    // The prefix still applies to the keys that have the asterisk.
    output(&server.url(), "ctl put shop/* 1")?;
    until("the warning ends", || Ok(run(&server.url(), "ctl quotas")?.errors.is_empty()))?;
    std::fs::write(&file, "quotas: [{prefix: reloaded/*, keys: 1}]")?;
    server.wait_log("reloaded/*", START_DEADLINE)
}

#[test]
fn quota_without_its_unit_draws_a_warning() -> Outcome {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, "quotas: [{prefix: shop/, bytes: 8}]")?;
    let flag = format!("--quorate-quota-file={}", file.path().display());
    let mut server = Server::start(&quorate().with(&[&flag]))?;
    server.wait_log("is only 8 bytes", START_DEADLINE)?;
    let listed = run(&server.url(), "ctl quotas")?;
    ensure!(listed.code == Some(0) && listed.errors.contains("is only 8 bytes"), "{listed:?}");
    Ok(())
}

#[test]
fn revert_that_misses_its_keys_draws_a_warning() -> Outcome {
    let server = Server::start(&quorate())?;
    output(&server.url(), "ctl put cart/1 right")?;
    output(&server.url(), "ctl put cart/1 wrong")?;
    for (prefix, is_missed) in [
        ("cart/*", true),
        ("cart/\r", true),
        ("\u{201c}cart/\u{201d}", true),
        ("cart/", false),
        ("shop/", false),
    ] {
        let ended = run(&server.url(), &format!("ctl revert --prefix {prefix} --to-revision 2"))?;
        ensure!(ended.code == Some(0), "{prefix}: {ended:?}");
        ensure!(ended.errors.contains("begin with exactly") == is_missed, "{prefix}: {ended:?}");
    }
    Ok(())
}

#[test]
fn permission_that_misses_its_keys_draws_a_warning() -> Outcome {
    let server = Server::start(&quorate())?;
    output(&server.url(), "ctl role add shop")?;
    for (keys, warning) in [
        ("cart/*", "no wildcards, so this permission covers only the one key \"cart/*\""),
        ("cart/* --prefix", "no wildcards, so this permission covers a range"),
        ("\u{201c}cart/\u{201d} --prefix", "the quotes are part of the key"),
        ("cart/", "--prefix is missing"),
        ("cart/\r --prefix", "ends in a carriage return"),
        ("cart/ orders/", "covers every key from \"cart/\" up to \"orders/\""),
        ("cart/ --prefix", ""),
        ("cart/ cart0", ""),
        ("cart/ --from-key", ""),
        ("cart/1", ""),
    ] {
        let ended = run(&server.url(), &format!("ctl role grant-permission shop read {keys}"))?;
        ensure!(ended.code == Some(0) && ended.out == "Role shop updated\n", "{keys}: {ended:?}");
        ensure!(ended.errors.contains(warning), "{keys}: {ended:?}");
        ensure!(ended.errors.is_empty() == warning.is_empty(), "{keys}: {ended:?}");
    }
    Ok(())
}

#[test]
fn client_url_as_a_peer_url_draws_a_warning() -> Outcome {
    let server = Server::start(&quorate())?;
    let ended =
        run(&server.url(), &format!("ctl member add b --learner --peer-urls {}", server.url()))?;
    ensure!(
        ended.code == Some(0) && ended.errors.contains("is a client URL of member"),
        "{ended:?}"
    );
    Ok(())
}

#[test]
fn wrong_port_as_an_endpoint_is_named() -> Outcome {
    let Ports { client, peer } = Ports::free()?;
    let [http, metrics] = [client, peer].map(|port| format!("http://127.0.0.1:{port}"));
    let flags =
        [format!("--listen-client-http-urls={http}"), format!("--listen-metrics-urls={metrics}")];
    let mut server = Server::spawn(&quorate().with(&[&flags[0], &flags[1]]), Ports::free()?)?;
    server.wait_log("ready to serve client requests", START_DEADLINE)?;
    let save = format!("snapshot save {}", server.folder().join("saved.db").display());
    for (url, purpose) in
        [(metrics, "metrics"), (http, "HTTP"), (server.peer_url(), "other members")]
    {
        for line in ["ctl get a", "ctl --user a:b get a", "ctl endpoint health", &save] {
            let ended = run(&url, line)?;
            let is_named = ended.errors.contains(&format!("this port is for {purpose}"));
            ensure!(ended.code != Some(0) && is_named, "{url}: {line}: {ended:?}");
        }
    }
    Ok(())
}

#[test]
fn commands_move_on_from_a_learner() -> Outcome {
    let voter = Server::start(&quorate())?;
    let ports = Ports::free()?;
    let add = format!("ctl member add b --learner --peer-urls {}", ports.peer_url());
    let added = output(&voter.url(), &add)?;
    let id = added.split_whitespace().nth(1).context("the output names the member")?;
    let join = format!("--join={}", voter.peer_url());
    let learner = Server::spawn(&quorate().with(&["--name=b", &join]), ports)?;
    until("the learner alone refuses a put", || {
        Ok(run(&learner.url(), "ctl put a 0")?.errors.contains("not supported for learner"))
    })?;

    let both = format!("{},{}", learner.url(), voter.url());
    ensure!(output(&both, "ctl put a 1")? == "OK\n");
    ensure!(output(&both, "ctl get a")? == "a\n1\n");
    ensure!(output(&both, "ctl --user a:b get a")? == "a\n1\n");
    ensure!(output(&both, "ctl member list")?.lines().count() == 2);
    output(&both, "ctl lock name true")?;
    let voter_id = output(&voter.url(), "ctl endpoint status")?;
    let voter_id = voter_id.split(", ").nth(1).context("the status names the member")?;
    output(&both, &format!("ctl --user a:b move-leader {voter_id}"))?;
    output(&both, &format!("snapshot save {}", voter.folder().join("saved.db").display()))?;
    let tool = Tool { path: quorate().path, endpoints: both.clone() };
    let watched = tool.run_until(&["ctl", "watch", "a", "--rev=1"], "", "PUT")?;
    ensure!(watched.out.contains("PUT"), "{watched:?}");

    // While no voter answers, a lock waits without a time limit, and says why.
    let unused = Ports::free()?;
    let errors = voter.folder().join("errors");
    let mut lock = std::process::Command::new(quorate().path)
        .args(["ctl", "lock", "name", "true"])
        .env("ETCDCTL_ENDPOINTS", format!("{},{}", learner.url(), unused.peer_url()))
        .stderr(std::fs::File::create(&errors)?)
        .spawn()?;
    let warned = until("the lock warns", || {
        Ok(std::fs::read_to_string(&errors)?.contains("waiting until a voter answers"))
    });
    lock.kill()?;
    lock.wait()?;
    warned?;

    until("the learner is promoted", || {
        Ok(run(&both, &format!("ctl member promote {id}"))?.code == Some(0))
    })
}

#[test]
fn restore_without_a_list_of_members_draws_a_warning() -> Outcome {
    let server = Server::start(&quorate())?;
    let folder = server.folder().display();
    output(&server.url(), &format!("snapshot save {folder}/saved.db"))?;
    // A restore dials no peer URL.
    let cases = [
        ("http://c.test:2380", "", true),
        ("http://c.test:2380", " --initial-cluster=c=http://c.test:2380", false),
        ("http://127.0.0.1:2380", "", false),
    ];
    for (number, (url, list, is_warned)) in cases.into_iter().enumerate() {
        let flags = format!("--name=c --initial-advertise-peer-urls={url}{list}");
        let line =
            format!("snapshot restore {folder}/saved.db --data-dir={folder}/{number} {flags}");
        let ended = run(&server.url(), &line)?;
        ensure!(ended.code == Some(0) && !ended.out.contains("only member"), "{line}: {ended:?}");
        let warning = format!("c={url} is the only member");
        ensure!(ended.errors.contains(&warning) == is_warned, "{line}: {ended:?}");
    }
    Ok(())
}

#[test]
fn restore_refuses_a_member_that_would_join() -> Outcome {
    let server = Server::start(&quorate())?;
    let folder = server.folder().display();
    output(&server.url(), &format!("snapshot save {folder}/saved.db"))?;
    let flags = "--name=d --initial-advertise-peer-urls=http://d.test:2380";
    let restore = format!("snapshot restore {folder}/saved.db --data-dir={folder}/d {flags}");

    let refused = run(&server.url(), &format!("{restore} --join=http://a.test:2380"))?;
    let remedy = "--initial-cluster=d=http://d.test:2380";
    ensure!(refused.code != Some(0) && refused.errors.contains(remedy), "{refused:?}");
    output(&server.url(), &format!("{restore} {remedy}"))?;
    Ok(())
}

#[test]
fn folder_above_an_archive_names_the_archive() -> Outcome {
    let (mut it, bucket) = (Fixture::start(&quorate())?, Bucket::start()?);
    it.variables = bucket.variables();
    let directory = it.path("all").display().to_string();
    for top in [directory.as_str(), "s3://bucket"] {
        it.archive = format!("{top}/shop/archive");
        it.followed()?.stop()?;
        let advice = format!("name its archive, {}", it.archive);
        for parent in [top, &format!("{top}/shop")] {
            let restore = ["restore", parent, "--data-dir=restored"];
            assert_fails(&mut it.command(&restore), &[&advice])?;
            assert_fails(it.command(&restore).arg("--to-revision=1"), &[&advice])?;
            for name in ["status", "verify", "history"] {
                assert_fails(&mut it.command(&[name, parent]), &[&advice])?;
            }
        }
    }
    let ended = run(&it.server.url(), &format!("ctl undelete a --source {directory}"))?;
    ensure!(ended.code == Some(1) && ended.errors.contains("name its archive"), "{ended:?}");

    let mistyped = ["restore", "s3://bucket/shop/archiv", "--data-dir=restored"];
    let advice = ["there is no snapshot or archive at", "`quorate snapshot list s3://bucket/shop"];
    assert_fails(&mut it.command(&mistyped), &advice)?;

    let mut save = it.command(&["save", "s3://bucket/saved/1.db", "--endpoints", &it.server.url()]);
    ensure!(save.output()?.status.success());
    assert_fails(&mut it.command(&["status", "s3://bucket/saved"]), &["name one of its snapshots"])
}

/// Returns a cluster of which only member 0 has come back from a power cut.
fn after_power_cut() -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::start_direct(&quorate(), 3)?;
    Login::anonymous(&cluster[0].url())?.put("key", "value")?;
    (0..3).try_for_each(|member| cluster.kill(member))?;
    cluster.respawn(0)?;
    until("the member takes calls", || {
        Ok(run(&cluster[0].url(), "ctl endpoint health")?.errors.contains(AWAITS_QUORUM))
    })?;
    Ok(cluster)
}

#[test]
fn lone_member_says_that_it_waits_for_a_quorum() -> Outcome {
    let cluster = after_power_cut()?;
    let all = cluster.urls().join(",");
    let health = run(&all, "ctl endpoint health --command-timeout=2s")?;
    ensure!(health.errors.matches(AWAITS_QUORUM).count() == 1, "{health:?}");
    ensure!(health.errors.contains("or is still checking its data after a start"), "{health:?}");
    for line in ["get key", "put key other", "member list", "--user a:b get key"] {
        let ended = run(&all, &format!("ctl {line} --command-timeout=2s"))?;
        ensure!(ended.errors.contains(AWAITS_QUORUM), "{line}: {ended:?}");
        ensure!(!ended.errors.contains("may still take effect"), "{line}: {ended:?}");
    }
    Ok(())
}

#[test]
fn failed_save_of_a_lone_member_gives_commands_that_work() -> Outcome {
    let mut cluster = after_power_cut()?;
    let all = cluster.urls().join(",");
    let file = cluster[0].folder().join("saved.db").display().to_string();
    let mut advice = String::new();
    for command in
        ["snapshot save", "snapshot save --user=a:b", "ctl snapshot save --command-timeout=20s"]
    {
        let ended = run(&all, &format!("{command} {file}"))?;
        ensure!(ended.code != Some(0) && ended.out.is_empty(), "{command}: {ended:?}");
        ensure!(ended.errors.trim_end().ends_with(AWAITS_QUORUM), "{command}: {ended:?}");
        let line = ended.errors.lines().find_map(|line| line.trim().strip_prefix("quorate "));
        advice = line.context("the error gives a command")?.to_owned();
    }

    cluster.terminate(0)?;
    let data_dir = cluster[0].data_dir().display().to_string();
    let saved =
        output(&all, &advice.replace("saved.db", &file).replace("/var/lib/quorate", &data_dir))?;
    ensure!(saved.contains("keys: 1,"), "{saved}");
    Ok(())
}

#[test]
fn save_says_when_it_starts_an_archive() -> Outcome {
    let server = Server::start(&quorate())?;
    let folder = server.folder().display();
    std::fs::create_dir(server.folder().join("empty"))?;
    let saves = [("archive", true), ("archive", false), ("archve", true), ("empty", true)];
    for (number, (archive, is_new)) in saves.into_iter().enumerate() {
        let flags = format!("--archive {folder}/{archive} --result {folder}/result");
        let ended = run(&server.url(), &format!("snapshot save {folder}/{number}.db {flags}"))?;
        ensure!(ended.code == Some(0) && ended.out.lines().count() == 1, "{ended:?}");
        ensure!(ended.errors.contains("starts a new archive") == is_new, "{number}: {ended:?}");
        ensure!(!std::fs::read_to_string(server.folder().join("result"))?.contains("archive"));
    }
    Ok(())
}

#[test]
fn cluster_from_the_migration_page_takes_a_member() -> Outcome {
    let page = include_str!("../../../../docs/migration.md");
    let (_, section) = page.split_once("## By snapshot").context("the page has the section")?;
    let block = section.split("```").nth(1).and_then(|block| block.strip_prefix("sh"));
    let block = block.context("the section has commands")?;
    let old = Server::start(&quorate())?;
    Login::anonymous(&old.url())?.put("key", "value")?;
    for name in ["quorate", "etcdctl"] {
        std::os::unix::fs::symlink(quorate().path, old.folder().join(name))?;
    }

    let ports = Ports::free()?;
    let script = block
        .replace("OLD:2379", &old.address().to_string())
        .replace("NEW:2379", &format!("127.0.0.1:{}", ports.client))
        .replace("NEW:2380", &format!("127.0.0.1:{}", ports.peer));
    let mut first = Server::create(&quorate(), ports, |data_dir, _| {
        let script = format!("PATH=.:$PATH\n{script}\nmv migrated '{}'", data_dir.display());
        let ended = Command::new("sh").current_dir(old.folder()).args(["-ec", &script]).output()?;
        ensure!(ended.status.success(), "{ended:?}");
        Ok(())
    })?;
    first.wait_healthy(START_DEADLINE)?;
    let members = output(&first.url(), "ctl member list")?;
    ensure!(members.contains(&first.peer_url()), "{members}");

    let ports = Ports::free()?;
    output(&first.url(), &format!("ctl member add b --learner --peer-urls {}", ports.peer_url()))?;
    let join = format!("--join={}", first.peer_url());
    let second = Server::spawn(&quorate().with(&["--name=b", &join]), ports)?;
    until("the new member has the key", || {
        Ok(output(&second.url(), "ctl get key --consistency=s")? == "key\nvalue\n")
    })
}

//! Accidents that would start an empty store or a second cluster, and the reports of a cluster that does not form.

use std::fs::{remove_dir_all, rename};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use quorate_harness::blocking::Client;
use quorate_harness::login::Login;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::different::{restore, save};
use quorate_harness::process::tls::{self, TlsFiles};
use quorate_harness::process::{Ports, Program, Server, run_to_end};
use quorate_harness::tool::{Ended, Tool};
use quorate_harness::wait::until;
use quorate_proto::etcdserverpb as pb;

use crate::cluster::membership::add;
use crate::{Outcome, quorate};

const DEADLINE: Duration = Duration::from_secs(60);
const DATA_LOST: Option<i32> = Some(24);
const READY: &str = "ready to serve client requests";
const FIRST: usize = 0;
const PEERS: [usize; 2] = [1, 2];

fn ctl(endpoints: &str, line: &str) -> anyhow::Result<Ended> {
    let tool = Tool { path: quorate().path, endpoints: endpoints.to_owned() };
    tool.run(&Vec::from_iter(["ctl"].into_iter().chain(line.split_whitespace())), "")
}

fn key_count(server: &Server) -> anyhow::Result<usize> {
    Ok(Client::open(&server.url())?.all(0)?.len())
}

/// Returns a cluster with one key that has grown from one member to three, and whose first member has lost its disk.
fn grown_and_wiped() -> anyhow::Result<Cluster> {
    let program = quorate().with(&["--strict-reconfig-check=false"]);
    let mut cluster = Cluster::start_direct(&program, 1)?;
    for peer in PEERS {
        let ports = Ports::free()?;
        add(&cluster[FIRST], ports.peer_url(), false)?;
        cluster.join(&program, ports)?;
        cluster.wait_healthy(peer)?;
        cluster.wait_log(peer, READY)?;
    }
    cluster.wait_connected()?;
    Client::open(&cluster[FIRST].url())?.put("key", "value")?;
    cluster.kill(FIRST)?;
    rename(cluster[FIRST].data_dir(), cluster[FIRST].folder().join("disk"))?;
    PEERS.into_iter().try_for_each(|peer| cluster.wait_healthy(peer))?;
    Ok(cluster)
}

/// Starts the first member, which must exit without having opened a store. Returns its last message.
fn refused_start(cluster: &mut Cluster) -> anyhow::Result<String> {
    let earlier = cluster[FIRST].log().len();
    cluster.respawn(FIRST)?;
    let code = cluster.wait_ended(FIRST, DEADLINE)?;
    let log = cluster[FIRST].log().split_off(earlier);
    ensure!(code == DATA_LOST && !log.contains("\"recovered\""), "{code:?}: {log}");
    Ok(log.lines().last().context("a message")?.to_owned())
}

#[test]
fn wiped_first_member_serves_nothing_until_it_is_added_again() -> Outcome {
    let mut cluster = grown_and_wiped()?;
    let message = refused_start(&mut cluster)?;
    let (_, advice) = message.split_once("etcdctl member remove ").context(message.clone())?;
    let id = u64::from_str_radix(advice.split('`').next().context("an ID")?, 16)?;
    refused_start(&mut cluster)?;

    // After a power cut, the first member boots first.
    PEERS.into_iter().try_for_each(|peer| cluster.kill(peer))?;
    ensure!(refused_start(&mut cluster)?.contains("peers have reported"));
    PEERS.into_iter().try_for_each(|peer| cluster.respawn(peer))?;
    PEERS.into_iter().try_for_each(|peer| cluster.wait_healthy(peer))?;

    let peer = Login::anonymous(&cluster[PEERS[0]].url())?;
    peer.send("Cluster/MemberRemove", pb::MemberRemoveRequest { id })?;
    add(&cluster[PEERS[0]], cluster[FIRST].peer_url(), false)?;
    cluster.restart(FIRST)?;
    ensure!(key_count(&cluster[FIRST])? == 1);
    cluster.kill(FIRST)?;
    cluster.restart(FIRST)
}

#[test]
fn first_member_that_has_served_alone_never_serves_again() -> Outcome {
    let mut cluster = grown_and_wiped()?;
    PEERS.into_iter().try_for_each(|peer| cluster.kill(peer))?;
    // While no peer runs, nothing tells this start from the first one.
    cluster.restart(FIRST)?;
    PEERS.into_iter().try_for_each(|peer| cluster.respawn(peer))?;
    ensure!(cluster.wait_ended(FIRST, DEADLINE)? == DATA_LOST, "{}", cluster[FIRST].log());
    ensure!(cluster[FIRST].log().contains("snapshot save --data-dir"), "{}", cluster[FIRST].log());
    ensure!(refused_start(&mut cluster)?.contains("snapshot save --data-dir"));

    // The disk was only not mounted.
    remove_dir_all(cluster[FIRST].data_dir())?;
    rename(cluster[FIRST].folder().join("disk"), cluster[FIRST].data_dir())?;
    cluster.restart(FIRST)?;
    ensure!(key_count(&cluster[FIRST])? == 1);
    Ok(())
}

#[test]
fn restore_or_the_advised_deletion_lets_the_first_member_start() -> Outcome {
    let mut cluster = grown_and_wiped()?;
    let backup = save(&cluster[PEERS[0]])?;
    refused_start(&mut cluster)?;
    PEERS.into_iter().try_for_each(|peer| cluster.kill(peer))?;
    let message = refused_start(&mut cluster)?;
    let marker = message.rsplit("delete ").next().and_then(|rest| rest.split('"').next());
    let marker = Path::new(marker.context("a file")?);

    let url = cluster[FIRST].peer_url();
    let flags = [
        "--name=m0".to_owned(),
        format!("--initial-advertise-peer-urls={url}"),
        format!("--initial-cluster=m0={url}"),
    ];
    restore(&quorate(), &backup, cluster[FIRST].data_dir(), &flags)?;
    cluster.restart(FIRST)?;
    ensure!(key_count(&cluster[FIRST])? == 1);

    cluster.kill(FIRST)?;
    remove_dir_all(cluster[FIRST].data_dir())?;
    std::fs::create_dir_all(marker.parent().context("a directory")?)?;
    std::fs::write(marker, "")?;
    refused_start(&mut cluster)?;
    std::fs::remove_file(marker)?;
    cluster.restart(FIRST)
}

#[test]
fn lone_member_with_a_new_token_waits_until_the_old_members_stop() -> Outcome {
    let mut cluster = grown_and_wiped()?;
    cluster.respawn_with(FIRST, &["--initial-cluster-token=new"])?;
    wait_warning(&cluster[FIRST], "does not start an empty cluster beside them")?;
    ensure!(cluster[FIRST].get("/readyz")?.0 == 503 && !cluster[FIRST].data_dir().exists());
    PEERS.into_iter().try_for_each(|peer| cluster.kill(peer))?;
    cluster.wait_healthy(FIRST)
}

/// Returns a member that gets no `--data-dir` and no `--initial-cluster` from the harness, and works in `folder`.
fn bare(folder: &Path, variables: &[&str], flags: &[&str]) -> Program {
    let script = "for word; do shift; case $word in --data-dir=*/data|--initial-cluster=*) ;; \
                  *) set -- \"$@\" \"$word\";; esac; done; exec \"$@\"";
    let directory = format!("--chdir={}", folder.display());
    let words = ["env", &directory].into_iter().chain(variables.iter().copied());
    let words = words.chain(["sh", "-c", script, "sh"]);
    quorate().wrapped(words.map(str::to_owned).collect()).with(flags)
}

/// Checks that the member exits with a message that has `expected`, and leaves nothing in `folder`.
fn check_refused(folder: &Path, program: &Program, expected: &str) -> Outcome {
    let before = std::fs::read_dir(folder)?.count();
    let mut server = Server::spawn(program, Ports::free()?)?;
    let code = server.wait_ended(DEADLINE)?;
    let log = server.log();
    let error = log.split_once("error: ").map_or("", |(_, error)| error);
    ensure!(code == Some(1) && error.contains(expected), "{expected}: {code:?}: {log}");
    ensure!(std::fs::read_dir(folder)?.count() == before, "{expected}: a directory was created");
    Ok(())
}

#[test]
fn near_miss_of_members_or_data_stops_only_a_first_start() -> Outcome {
    let (empty, used) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let server = Server::start(&bare(used.path(), &[], &[]))?;
    Client::open(&server.url())?.put("key", "value")?;
    drop(server);
    for (variable, meant) in [
        ("QUORATE_INITIAL_CLUSTER=a=http://127.0.0.1:1", "ETCD_INITIAL_CLUSTER"),
        ("ETCD_INITAL_CLUSTER=a=http://127.0.0.1:1", "ETCD_INITIAL_CLUSTER"),
        ("QUORATE_DATA_DIR=elsewhere", "ETCD_DATA_DIR"),
    ] {
        let hint = format!("did you mean {meant}?");
        check_refused(empty.path(), &bare(empty.path(), &[variable], &[]), &hint)?;
        let server = Server::start(&bare(used.path(), &[variable], &[]))?;
        wait_warning(&server, &hint)?;
        ensure!(key_count(&server)? == 1);
        ensure!(server.log().contains("keeps using its data") == (meant == "ETCD_DATA_DIR"));
    }

    let file = used.path().join("etcd.yaml");
    std::fs::write(&file, "initial_cluster: default=http://127.0.0.1:1,b=http://127.0.0.1:2")?;
    let program = bare(empty.path(), &[], &[&format!("--config-file={}", file.display())]);
    check_refused(empty.path(), &program, "move it to initial-cluster")?;

    // A member with data would leave its clients unchecked just the same.
    let program = bare(used.path(), &["QUORATE_TRUSTED_CA_FILE=ca.crt"], &[]);
    check_refused(used.path(), &program, "did you mean ETCD_TRUSTED_CA_FILE?")
}

#[test]
fn near_miss_restores_no_separate_cluster() -> Outcome {
    let server = Server::start(&quorate())?;
    let restored = server.folder().join("restored");
    let mut command = Command::new(quorate().path);
    command.args(["snapshot", "restore"]).arg(save(&server)?).arg("--data-dir").arg(&restored);
    let ended =
        run_to_end(command.env("QUORATE_INITIAL_CLUSTER", "a=http://127.0.0.1:1"), DEADLINE)?;
    ensure!(
        ended.code == Some(1) && ended.text.contains("mean ETCD_INITIAL_CLUSTER?"),
        "{ended:?}"
    );
    ensure!(!restored.join("identity.json").exists());
    Ok(())
}

#[test]
fn variables_of_kubernetes_and_of_images_do_no_harm() -> Outcome {
    let folder = tempfile::tempdir()?;
    let variables = [
        "QUORATE_PORT=tcp://10.96.0.7:2379",
        "ETCD_SERVICE_HOST=10.96.0.8",
        "ETCD_DISCOVERY_PORT=tcp://10.96.0.9:2380",
        "ETCD_PEER_PORT_2380_TCP_ADDR=10.96.0.9",
        "ETCD_VERSION=3.5.21",
        "ETCDCTL_CERT_FILE=client.crt",
        "QUORATE_CLIENT_DIR=/etc/quorate/client",
    ];
    let server = Server::start(&bare(folder.path(), &variables, &[]))?;
    for (name, _) in variables.iter().filter_map(|variable| variable.split_once('=')) {
        ensure!(!server.log().contains(name), "{}", server.log());
    }
    Ok(())
}

#[test]
fn data_dir_beside_the_data_is_refused() -> Outcome {
    let folder = tempfile::tempdir()?;
    let home = format!("HOME={}", folder.path().display());
    let at = |path: &str| bare(folder.path(), &[&home], &[&format!("--data-dir={path}")]);
    drop(Server::start(&at("d/default"))?);
    let expanded = format!("such as {}/d/default", folder.path().display());
    for (path, expected) in [
        ("d", "set --data-dir to d/default"),
        ("~/d/default", &expanded),
        ("d/default\r", "carriage return"),
        ("d/default ", "invisible character"),
        ("\"d/default\"", "quote"),
        ("$HOME/d/default", "variable"),
    ] {
        check_refused(folder.path(), &at(path), expected)?;
        ensure!(std::fs::read_dir(folder.path().join("d"))?.count() == 1, "{path:?}");
    }

    // An earlier release has created a member at such a path.
    let mut used = folder.path().join("used");
    drop(Server::start(&at("used"))?);
    for path in ["d/default\r", "~/d"] {
        std::fs::create_dir_all(folder.path().join(path))?;
        rename(&used, folder.path().join(path))?;
        used = folder.path().join(path);
        wait_warning(&Server::start(&at(path))?, "keeps using its data")?;
    }
    rename(used.join("member"), folder.path().join("d/member"))?;
    wait_warning(&Server::start(&at("d"))?, "d/default, below the data directory")
}

#[test]
fn endpoints_of_different_clusters_draw_a_warning() -> Outcome {
    let (cluster, stranger) = (Cluster::start_direct(&quorate(), 2)?, Server::start(&quorate())?);
    let own = cluster.urls().join(",");
    let id = cluster.status(0)?.header.context("a header")?.cluster_id;
    for line in ["endpoint health", "endpoint status", "endpoint health -w json", "endpoint hashkv"]
    {
        let ended = ctl(&own, line)?;
        ensure!(ended.code == Some(0) && ended.errors.is_empty(), "{line}: {ended:?}");
        let ended = ctl(&format!("{own},{}", stranger.url()), line)?;
        ensure!(ended.code == Some(0) && !ended.out.contains("Warning"), "{line}: {ended:?}");
        let group = format!("cluster {id:x}: {}\n", cluster.urls().join(", "));
        ensure!(ended.errors.contains("2 different clusters"), "{line}: {ended:?}");
        ensure!(ended.errors.contains(&group) && ended.errors.contains(&stranger.url()));
    }
    Ok(())
}

fn wait_warning(server: &Server, text: &str) -> Outcome {
    let is_warning = |line: &str| line.contains("\"WARN\"") && line.contains(text);
    until(text, || Ok(server.log().lines().any(is_warning))).with_context(|| server.log())
}

/// Starts the initial member `m0`, `m1` or `m2`.
fn initial_member(program: &Program, ports: &[Ports; 3], member: usize) -> anyhow::Result<Server> {
    let scheme = if program.has_tls { "https" } else { "http" };
    let item = |other: usize| format!("m{other}={scheme}://127.0.0.1:{}", ports[other].peer);
    let list = format!("--initial-cluster={}", [0, 1, 2].map(item).join(","));
    Server::spawn(&program.clone().with(&[&format!("--name=m{member}"), &list]), ports[member])
}

/// Checks that the logs of both members and `endpoint health` name the third one, with the cause. One of the two may be the
/// member that forms the cluster, which waits in another way.
fn check_third_is_named(members: &[Server; 2], flags: &str, cause: &str) -> Outcome {
    for member in members {
        wait_warning(member, cause)?;
        for line in ["endpoint health", "endpoint health --cluster"] {
            until(line, || {
                let ended = ctl(&member.url(), &format!("{line} --command-timeout=1s {flags}"))?;
                let is_named =
                    ended.errors.contains("waiting for a cluster: the initial member m2 at");
                ensure!(
                    ended.code == Some(1) && is_named && ended.errors.contains(cause),
                    "{ended:?}"
                );
                Ok(true)
            })?;
        }
        wait_warning(member, "the initial member m2 at")?;
    }
    Ok(())
}

#[test]
fn missing_initial_member_is_named_until_it_starts() -> Outcome {
    let ports = [Ports::free()?, Ports::free()?, Ports::free()?];
    let start = |member| initial_member(&quorate(), &ports, member);
    let mut members = [start(0)?, start(1)?];
    check_third_is_named(&members, "", "does not answer: Connection refused")?;
    let other_token = initial_member(&quorate().with(&["--initial-cluster-token=x"]), &ports, 2)?;
    check_third_is_named(&members, "", "has another --initial-cluster")?;
    drop(other_token);

    let _third = start(2)?;
    for member in &mut members {
        member.wait_healthy(DEADLINE)?;
        ensure!(ctl(&member.url(), "endpoint health")?.code == Some(0));
    }
    Ok(())
}

#[test]
fn initial_member_with_a_wrong_certificate_is_named() -> Outcome {
    let (right, wrong) = (TlsFiles::new()?, TlsFiles::new()?);
    wrong.write_pair("peer-", &tls::leaf(&tls::new_ca(), "member", &["127.0.0.1"]))?;
    let ports = [Ports::free()?, Ports::free()?, Ports::free()?];
    let start = |files, member| initial_member(&quorate().with_tls(files), &ports, member);
    let (members, _third) = ([start(&right, 0)?, start(&right, 1)?], start(&wrong, 2)?);
    let [ca, cert, key] = ["trusted-ca-file", "cert-file", "key-file"].map(|flag| right.path(flag));
    let flags =
        format!("--cacert={} --cert={} --key={}", ca.display(), cert.display(), key.display());
    check_third_is_named(&members, &flags, "certificate")
}

//! Procedures that users of etcd follow: they handle `member` as a whole, and replace clusters in place.

use std::fs::{read, remove_dir_all, rename};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use quorate_harness::load::Session;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::different::{restore, save};
use quorate_harness::process::tls::TlsFiles;
use quorate_harness::process::{Ports, Server};
use quorate_harness::release::{copy, run};
use quorate_member::config::{Url, added_member_id};
use quorate_proto::etcdserverpb as pb;

use crate::cluster::membership::{add, members_of};
use crate::{Outcome, etcd, on_both, quorate, runtime};

const DEADLINE: Duration = Duration::from_secs(60);

fn member_dir(server: &Server) -> PathBuf {
    server.data_dir().join("member")
}

/// Returns the revision of the write.
fn put(server: &Server) -> anyhow::Result<i64> {
    Session::open(&server.url())?.put("key".into(), "value".into())
}

fn header(cluster: &Cluster, member: usize) -> anyhow::Result<pb::ResponseHeader> {
    cluster.status(member)?.header.context("a header")
}

fn exits_with(server: &mut Server, flags: &[&str], code: i32) -> Outcome {
    server.respawn_with(flags)?;
    ensure!(server.wait_ended(DEADLINE)? == Some(code), "not {code}: {}", server.log());
    Ok(())
}

#[test]
fn deleted_member_rejoins_only_with_new_id() -> Outcome {
    let mut cluster =
        Cluster::start_direct(&quorate().patient().with(&["--strict-reconfig-check=false"]), 3)?;
    cluster.move_leader(0)?;
    put(&cluster[0])?;
    let id = header(&cluster, 2)?.member_id;
    cluster.terminate(2)?;
    remove_dir_all(member_dir(&cluster[2]))?;
    exits_with(&mut cluster.as_mut()[2], &[], 24)?;
    exits_with(&mut cluster.as_mut()[2], &["--initial-cluster=invalid"], 1)?;

    runtime()?.block_on(async {
        let remove = pb::MemberRemoveRequest { id };
        anyhow::Ok(members_of(&cluster[0]).await?.member_remove(remove).await?)
    })?;
    let added = add(&cluster[0], cluster[2].peer_url(), false)?;
    cluster.respawn_with(2, &["--initial-cluster-state=existing"])?;
    cluster.wait_healthy(2)?;
    ensure!(header(&cluster, 2)?.member_id == added && put(&cluster[2])? == 3);
    Ok(())
}

#[test]
fn restored_member_can_be_swapped_in() -> Outcome {
    on_both(&[], |server| {
        put(server)?;
        let snapshot = save(server)?;
        put(server)?;
        server.terminate()?;
        let (restored, old) = (server.folder().join("restored"), server.folder().join("old"));
        let url = server.peer_url();
        let flags = [
            format!("--initial-cluster=default={url}"),
            format!("--initial-advertise-peer-urls={url}"),
        ];
        let program =
            [Some(quorate()), etcd()].into_iter().flatten().find(|it| it.kind == server.kind());
        restore(&program.context("a program")?, &snapshot, &restored, &flags)?;
        rename(member_dir(server), &old)?;
        rename(restored.join("member"), member_dir(server))?;
        server.restart()?;
        ensure!(put(server)? == 3);

        server.terminate()?;
        remove_dir_all(member_dir(server))?;
        rename(&old, member_dir(server))?;
        server.restart()?;
        ensure!(put(server)? == 4, "the original is back");
        Ok(())
    })
}

#[test]
fn member_can_move_to_new_disk() -> Outcome {
    let mut cluster = Cluster::start_direct(&quorate().patient(), 3)?;
    cluster.move_leader(0)?;
    put(&cluster[2])?;
    cluster.kill(2)?;
    let disk = tempfile::tempdir()?;
    copy(&member_dir(&cluster[2]), disk.path())?;
    cluster.respawn_with(2, &[&format!("--data-dir={}", disk.path().display())])?;
    cluster.wait_healthy(2)?;
    ensure!(put(&cluster[2])? == 3);
    let [outer, inner] = ["identity.json", "member/identity.json"].map(|it| disk.path().join(it));
    ensure!(read(outer)? == read(inner)?);
    cluster.kill(2)
}

/// The operator would delete the volume after exit code 24, with the original `member` on it.
#[test]
fn changed_member_needs_confirmation_under_automation() -> Outcome {
    let (mut server, mut other) = (Server::start(&quorate())?, Server::start(&quorate())?);
    put(&other)?;
    [&mut server, &mut other].into_iter().try_for_each(Server::kill)?;
    let start_dir = format!("--start-dir={}", server.folder().display());
    let program = quorate().with(&[&start_dir, &format!("--join={}", server.peer_url())]);
    let mut server = Server::create(&program, Ports::free()?, |data_dir, _| {
        rename(server.data_dir(), data_dir)?;
        Ok(rename(data_dir.join("member"), data_dir.join("member.old"))?)
    })?;
    ensure!(server.wait_ended(DEADLINE)? == Some(18), "{}", server.log());
    rename(member_dir(&other), member_dir(&server))?;
    exits_with(&mut server, &[], 19)?;
    std::fs::remove_file(server.data_dir().join("identity.json"))?;
    server.restart()?;
    ensure!(put(&server)? == 3);
    Ok(())
}

#[test]
fn members_with_new_token_wait_for_each_other() -> Outcome {
    let mut cluster = Cluster::start_direct(&quorate().patient(), 3)?;
    put(&cluster[0])?;
    let old = header(&cluster, 0)?.cluster_id;
    let replace = |cluster: &mut Cluster, member| {
        cluster.kill(member)?;
        remove_dir_all(member_dir(&cluster[member]))?;
        cluster.respawn_with(member, &["--initial-cluster-token=1"])
    };
    // The member with the lowest ID forms the cluster, so it waits in another way than the others.
    let mut order = [0, 1, 2];
    // An added member's ID is that of an initial member whose token is the time in nanoseconds.
    let urls = (0..3).map(|member| Url::parse_list(&cluster[member].peer_url()));
    let urls = urls.collect::<Result<Vec<_>, _>>().map_err(anyhow::Error::msg)?;
    order.sort_by_key(|member| added_member_id(&urls[*member], Duration::from_nanos(1)));
    for member in [order[0], order[1]] {
        replace(&mut cluster, member)?;
        cluster.wait_log(member, &format!("still belongs to cluster {old:x}"))?;
    }
    replace(&mut cluster, order[2])?;
    (0..3).try_for_each(|member| cluster.wait_healthy(member))?;
    cluster.leader()?;
    ensure!(header(&cluster, 0)?.cluster_id != old && put(&cluster[0])? == 2);
    Ok(())
}

#[test]
fn unix_sockets_serve_as_peer_urls() -> Outcome {
    let files = TlsFiles::new()?;
    for (scheme, program) in [("unix", quorate()), ("unixs", quorate().with_tls(&files))] {
        let dir = tempfile::tempdir()?;
        // As in etcd, the socket is the file `localhost:PORT` in the working directory.
        let start = |member: u16, prepare: &dyn Fn(&Path) -> Outcome| {
            let url = |member| format!("{scheme}://localhost:2000{member}");
            let program = program.clone().with(&[
                &format!("--name=m{member}"),
                &format!("--listen-peer-urls={}", url(member)),
                &format!("--initial-advertise-peer-urls={}", url(member)),
                &format!("--initial-cluster=m0={},m1={},m2={}", url(0), url(1), url(2)),
            ]);
            let wrapper = vec!["env".into(), format!("--chdir={}", dir.path().display())];
            Server::create(&program.wrapped(wrapper), Ports::free()?, |data_dir, _| {
                prepare(data_dir)
            })
        };
        let members = (0..3).map(|member| start(member, &|_| Ok(())));
        let mut members = members.collect::<anyhow::Result<Vec<_>>>()?;
        members.iter_mut().try_for_each(|member| member.wait_healthy(DEADLINE))?;

        // A killed member leaves its socket behind.
        members[2].kill()?;
        let clone =
            |data_dir: &Path| run("cp", &[&"-a", &members[2].data_dir(), &data_dir]).map(drop);
        let mut clone = start(3, &clone)?;
        clone.wait_log("cannot reach this member at its listed peer URL", DEADLINE)?;
        members[2].restart()?;
        clone.wait_log("another process answers at the peer URL of this member", DEADLINE)?;
        ensure!(!clone.log().contains("connected to a peer"), "{}", clone.log());
    }
    Ok(())
}

//! Changes of the member list in running clusters.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use quorate_harness::load::connect;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::{Ports, Server};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::cluster_client::ClusterClient;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::{Outcome, quorate, runtime};

const DEADLINE: Duration = Duration::from_secs(60);
/// The exit code of a removed member.
const REMOVED: i32 = 23;
/// The exit code of a member whose disk was lost.
const DATA_LOST: i32 = 24;

pub(crate) async fn members_of(server: &Server) -> anyhow::Result<ClusterClient<Channel>> {
    Ok(ClusterClient::new(connect(&server.url()).await?))
}

pub(crate) async fn put(server: &Server, key: &'static str) -> Outcome {
    let put = pb::PutRequest { key: key.into(), ..Default::default() };
    KvClient::new(connect(&server.url()).await?).put(put).await?;
    Ok(())
}

fn ensure_refused<T>(reply: Result<Response<T>, Status>, code: Code, text: &str) -> Outcome {
    let status = reply.err().context("a refusal")?;
    ensure!((status.code(), status.message()) == (code, text), "{status:?}");
    Ok(())
}

#[test]
fn removed_leader_hands_over_and_exits() -> Outcome {
    let program = quorate().patient().with(&["--strict-reconfig-check=false"]);
    let mut cluster = Cluster::start(&program, 3)?;
    let leader = cluster.leader()?;
    let [heir, other] = cluster.others(leader)[..] else { unreachable!() };
    let id =
        |member: usize| anyhow::Ok(cluster.status(member)?.header.context("a header")?.member_id);
    let heir_id = id(heir)?;
    let move_leader = async |member: usize| {
        let channel = connect(&cluster[member].url()).await?;
        let request = pb::MoveLeaderRequest { target_id: heir_id };
        anyhow::Ok(MaintenanceClient::new(channel).move_leader(request).await)
    };
    let refused = runtime()?.block_on(move_leader(other))?;
    ensure_refused(refused, Code::FailedPrecondition, "etcdserver: not leader")?;
    runtime()?.block_on(move_leader(leader))??;
    ensure!(cluster.leader()? == heir);

    let remove = pb::MemberRemoveRequest { id: heir_id };
    let reply = runtime()?.block_on(async {
        anyhow::Ok(members_of(&cluster[other]).await?.member_remove(remove).await?.into_inner())
    })?;
    ensure!(reply.members.len() == 2, "{reply:?}");
    let code = cluster.wait_ended(heir, DEADLINE)?;
    ensure!(code == Some(REMOVED), "{code:?}:\n{}", cluster[heir].log());
    ensure!(cluster[heir].log().contains("this member was removed from the cluster"));
    cluster.leader_among(&[leader, other])?;
    runtime()?.block_on(async {
        put(&cluster[leader], "k").await?;
        put(&cluster[other], "k").await
    })
}

#[test]
fn stopping_leader_hands_over() -> Outcome {
    let mut cluster = Cluster::start(&quorate().patient(), 3)?;
    let leader = cluster.leader()?;
    ensure!(cluster.terminate(leader)? == Some(0), "{}", cluster[leader].log());
    ensure!(cluster[leader].log().contains("handed leadership over"), "{}", cluster[leader].log());
    cluster.leader_among(&cluster.others(leader))?;
    Ok(())
}

#[test]
fn followers_pass_member_changes_to_leader() -> Outcome {
    let cluster = Cluster::start(&quorate().patient().with(&["--strict-reconfig-check=false"]), 3)?;
    let follower = cluster.others(cluster.leader()?)[0];
    runtime()?.block_on(async {
        let mut members = members_of(&cluster[follower]).await?;
        let add =
            |url: &str| pb::MemberAddRequest { peer_ur_ls: vec![url.into()], is_learner: true };
        let added = members.member_add(add("http://127.0.0.1:1")).await?.into_inner();
        let learner = added.member.context("the added member")?;
        ensure!(learner.is_learner && learner.name.is_empty() && added.members.len() == 4);

        let refusal = Code::FailedPrecondition;
        let used = members.member_add(add("http://127.0.0.1:1")).await;
        ensure_refused(used, refusal, "etcdserver: Peer URLs already exists")?;
        let second = members.member_add(add("http://127.0.0.1:2")).await;
        ensure_refused(second, refusal, "etcdserver: too many learner members in cluster")?;
        let promoted = members.member_promote(pb::MemberPromoteRequest { id: learner.id }).await;
        let text = "etcdserver: can only promote a learner member which is in sync with leader";
        ensure_refused(promoted, refusal, text)?;

        let peer_ur_ls = vec!["http://127.0.0.1:3".to_owned()];
        let update = pb::MemberUpdateRequest { id: learner.id, peer_ur_ls: peer_ur_ls.clone() };
        let updated = members.member_update(update).await?.into_inner().members;
        ensure!(updated.iter().any(|member| member.peer_ur_ls == peer_ur_ls), "{updated:?}");
        let remove = pb::MemberRemoveRequest { id: learner.id };
        let removed = members.member_remove(remove).await?.into_inner();
        ensure!(removed.members.len() == 3, "{removed:?}");
        ensure_refused(
            members.member_remove(remove).await,
            Code::NotFound,
            "etcdserver: member not found",
        )
    })
}

#[test]
fn member_list_tells_unknown_from_removed_members() -> Outcome {
    let cluster = Cluster::start(&quorate(), 1)?;
    let own = cluster.status(cluster.leader()?)?.header.context("a header")?.member_id;
    let removed = add(&cluster[0], "http://127.0.0.1:1".to_owned(), true)?;
    runtime()?.block_on(async {
        let mut members = members_of(&cluster[0]).await?;
        members.member_remove(pb::MemberRemoveRequest { id: removed }).await?;
        let mut request = tonic::Request::new(pb::MemberListRequest { linearizable: true });
        let seen = format!("{own:x},a1,{removed:x},,no ID,b2");
        request.metadata_mut().insert("quorate-seen-members", seen.parse()?);
        let response = members.member_list(request).await?;
        let unknown = response.metadata().get("quorate-unknown-members");
        ensure!(unknown.is_some_and(|ids| ids == "a1,b2"), "{response:?}");
        Ok(())
    })
}

/// Adds a member with this peer URL to the cluster of `server`, and returns its ID.
pub(crate) fn add(server: &Server, peer_url: String, is_learner: bool) -> anyhow::Result<u64> {
    runtime()?.block_on(async {
        let request = pb::MemberAddRequest { peer_ur_ls: vec![peer_url], is_learner };
        let reply = members_of(server).await?.member_add(request).await?.into_inner();
        Ok(reply.member.context("the added member")?.id)
    })
}

pub(crate) async fn count(server: &Server) -> anyhow::Result<i64> {
    let request = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    Ok(KvClient::new(connect(&server.url()).await?).range(request).await?.into_inner().count)
}

#[test]
fn member_joins_once_listed() -> Outcome {
    let first = Server::start(&quorate())?;
    runtime()?.block_on(put(&first, "k"))?;
    let ports = Ports::free()?;
    let join = quorate().with(&["--name=second", &format!("--join={}", first.peer_url())]);
    let mut second = Server::spawn(&join, ports)?;
    second.wait_log("does not list this member yet", DEADLINE)?;
    let id = add(&first, ports.peer_url(), true)?;
    second.wait_log("ready to serve client requests", DEADLINE)?;
    runtime()?.block_on(async {
        ensure!(count(&second).await? == 1, "the learner has no keys");
        let mut members = members_of(&first).await?;
        let promote = || pb::MemberPromoteRequest { id };
        let deadline = Instant::now() + DEADLINE;
        while let Err(status) = members.member_promote(promote()).await {
            ensure!(status.message().contains("in sync with leader"), "{status:?}");
            ensure!(Instant::now() < deadline, "{status:?}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        // The new voter hears of it a moment later.
        while let Err(error) = put(&second, "k").await {
            ensure!(Instant::now() < deadline, error);
        }
        Ok(())
    })?;
    // The new voter counts: alone, the first one cannot write.
    second.kill()?;
    let alone = async { tokio::time::timeout(Duration::from_secs(2), put(&first, "k")).await };
    let alone = runtime()?.block_on(alone);
    ensure!(!matches!(alone, Ok(Ok(()))), "one of two voters wrote alone");
    second.restart()?;
    runtime()?.block_on(put(&first, "k"))
}

#[test]
fn member_listed_by_name_joins_by_address() -> Outcome {
    let first = Server::start(&quorate())?;
    let ports = Ports::free()?;
    let listed = ports.peer_url().replace("127.0.0.1", "localhost");
    add(&first, listed.clone(), false)?;
    let join = quorate().with(&["--name=second", &format!("--join={}", first.peer_url())]);
    let mut second = Server::spawn(&join, ports)?;
    second.wait_healthy(DEADLINE)?;
    runtime()?.block_on(put(&second, "k"))?;

    // The other spelling does not hide a lost disk.
    second.kill()?;
    std::fs::remove_dir_all(second.data_dir())?;
    second.respawn()?;
    ensure!(second.wait_ended(DEADLINE)? == Some(DATA_LOST), "{}", second.log());
    ensure!(second.log().contains(&format!("--peer-urls={listed}")), "{}", second.log());
    Ok(())
}

/// etcd's way to add a voter. The cluster writes on until the new member has caught up.
#[test]
fn existing_cluster_grows_without_pause() -> Outcome {
    let first = Server::start(&quorate())?;
    let ports = Ports::free()?;
    add(&first, ports.peer_url(), false)?;
    runtime()?.block_on(put(&first, "k"))?;
    let initial =
        format!("--initial-cluster=default={},second={}", first.peer_url(), ports.peer_url());
    let flags = ["--name=second", "--initial-cluster-state=existing", &initial];
    let mut second = Server::spawn(&quorate().with(&flags), ports)?;
    second.wait_healthy(DEADLINE)?;
    ensure!(runtime()?.block_on(count(&second))? == 1);

    // Its disk is lost.
    second.kill()?;
    std::fs::remove_dir_all(second.data_dir())?;
    second.respawn()?;
    ensure!(second.wait_ended(DEADLINE)? == Some(DATA_LOST), "{}", second.log());
    ensure!(second.log().contains("etcdctl member remove"), "{}", second.log());
    Ok(())
}

#[test]
fn seed_alone_forms_cluster() -> Outcome {
    let folder = tempfile::tempdir()?;
    std::fs::write(folder.path().join("seed"), "s0\n")?;
    let ports = [Ports::free()?, Ports::free()?];
    let join = format!("--join={},{}", ports[0].peer_url(), ports[1].peer_url());
    let start_dir = format!("--start-dir={}", folder.path().display());
    let program = quorate().with(&[&join, &start_dir]);
    let mut other = Server::spawn(&program.clone().with(&["--name=s1"]), ports[1])?;
    other.wait_log("no member answers", DEADLINE)?;
    let mut seed = Server::spawn(&program.with(&["--name=s0"]), ports[0])?;
    seed.wait_healthy(DEADLINE)?;
    other.wait_log("does not list this member yet", DEADLINE)?;
    add(&seed, ports[1].peer_url(), false)?;
    other.wait_healthy(DEADLINE)
}

/// The flags are those of a new cluster, and one initial member is down. A second cluster would lose all writes.
#[test]
fn lost_disks_form_no_second_cluster() -> Outcome {
    let mut cluster = Cluster::start(&quorate(), 3)?;
    runtime()?.block_on(put(&cluster[0], "k"))?;
    (0..3).try_for_each(|member| cluster.kill(member))?;
    let wiped = [0, 1];
    for member in wiped {
        std::fs::remove_dir_all(cluster[member].data_dir())?;
        cluster.respawn(member)?;
    }
    for member in wiped {
        cluster.wait_log(member, "waiting for a cluster")?;
    }
    cluster.respawn(2)?;
    for member in wiped {
        let code = cluster.wait_ended(member, DEADLINE)?;
        ensure!(code == Some(DATA_LOST), "{code:?}:\n{}", cluster[member].log());
    }
    Ok(())
}

/// A write would be on one disk only.
#[test]
fn founder_waits_for_others_after_restart() -> Outcome {
    let mut cluster = Cluster::start(&quorate(), 3)?;
    let id = |member| Ok(cluster.status(member)?.header.context("a header")?.member_id);
    let ids = (0..3).map(id).collect::<anyhow::Result<Vec<_>>>()?;
    let founder = (0..3).min_by_key(|member| ids[*member]).context("a member")?;
    for member in 0..3 {
        cluster.kill(member)?;
        std::fs::remove_dir_all(cluster[member].data_dir())?;
    }
    for member in cluster.others(founder) {
        // The member can join, but cannot create its files.
        std::fs::create_dir_all(cluster[member].data_dir().join("creating.part"))?;
        cluster.respawn(member)?;
    }
    cluster.respawn(founder)?;
    for member in cluster.others(founder) {
        ensure!(cluster.wait_ended(member, DEADLINE)?.is_some(), "the member cannot store data");
    }
    cluster.kill(founder)?;
    cluster.respawn(founder)?;
    let deadline = Instant::now() + DEADLINE;
    while cluster[founder].get("/readyz").is_err() {
        ensure!(Instant::now() < deadline, "{}", cluster[founder].log());
    }
    let written = runtime()?.block_on(put(&cluster[founder], "k"));
    ensure!(written.is_err(), "one member of three acknowledged a write");
    Ok(())
}

//! Asks the members of a cluster for their status and the member list.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use quorate_proto::etcdserverpb::StatusResponse;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, timeout, timeout_at};

use crate::cluster::decide::rollback::{Rollback, seen_members};
use crate::cluster::desired::Cluster;
use crate::cluster::observed::{Id, Member, Observed, Ordinal, Report};
use crate::cluster::replies::{DiskRating, Refusal, Replies};
use crate::cluster::state::Observation;
use crate::member_client::{MemberClient, MemberList, MemberReply, Members};
use crate::values::Version;

/// The timeout for the status request to a pod that is probably waiting to join.
const JOINING_TIMEOUT: Duration = Duration::from_millis(100);

/// A deposed leader confirms no list, and must not hold up each reconcile for the whole time of an RPC.
const SIDE_TIMEOUT: Duration = Duration::from_secs(2);

/// A member's response, with its release if that is known.
type Reply = Result<(MemberReply, Option<Version>), Option<Refusal>>;

/// Adds the reports and the member list to an observation.
///
/// A pod that waits to join does not respond, so each RPC to it would delay the reconcile by the full timeout. The
/// operator therefore gives up early on a new pod, but only if the pod is known not to be a member: a confirmed member
/// list lacks it, or the seed names another pod. The missing response then cannot justify a step.
pub(crate) async fn ask(cluster: &Cluster, clients: &Members, seen: &mut Observation) {
    let calls: Vec<_> =
        clients.iter().map(|(at, client)| (*at, tokio::spawn(status(client.clone())))).collect();
    let deadline = Instant::now() + JOINING_TIMEOUT;
    let mut late: BTreeMap<Ordinal, JoinHandle<Reply>> = BTreeMap::new();
    for (ordinal, mut call) in calls {
        let observed = &seen.observed;
        let is_new = observed.pods.get(&ordinal).is_some_and(|pod| pod.is_running && !pod.is_ready)
            && observed.claims.get(&ordinal).is_some_and(|claim| claim.member.is_none());
        let reply =
            if is_new { timeout_at(deadline, &mut call).await } else { Ok((&mut call).await) };
        match reply {
            Ok(reply) => note(seen, ordinal, reply.unwrap_or(Err(None))),
            Err(_) => drop(late.insert(ordinal, call)),
        }
    }
    add_list(cluster, clients, seen).await;
    let mut has_waited = false;
    for (ordinal, call) in late {
        let observed = &seen.observed;
        let is_no_member = match observed.cluster_id {
            Some(_) => observed.has_quorum && observed.member(ordinal).is_none(),
            None => observed.founding.seed_exists && ordinal != 0,
        };
        if is_no_member {
            call.abort();
        } else {
            note(seen, ordinal, call.await.unwrap_or(Err(None)));
            has_waited = true;
        }
    }
    if has_waited {
        // Steps rely on the member list, so request it again: it must be the newest part of the observation.
        add_list(cluster, clients, seen).await;
    }
    seen.replies.excuse(&mut seen.observed);
}

async fn status(client: Result<MemberClient, String>) -> Reply {
    let client = client.map_err(|reason| Some(Refusal::Handshake(reason)))?;
    let reply = client.status_reply().await.map_err(|error| client.refusal(&error))?;
    let release = client.release(&reply).await;
    Ok((reply, release))
}

fn note(seen: &mut Observation, ordinal: Ordinal, reply: Reply) {
    let Observation { replies, stores, .. } = seen;
    match reply {
        Ok((MemberReply { status, reads_quota_file, live_bytes }, release)) => {
            stores.releases.insert(ordinal, release);
            stores.live_bytes.extend(live_bytes.map(|bytes| (ordinal, bytes)));
            replies.statuses.insert(ordinal, status);
            stores.without_quota_file.extend((!reads_quota_file).then_some(ordinal));
        }
        Err(refusal) => replies.refusals.extend(refusal.map(|refusal| (ordinal, refusal))),
    }
}

async fn add_list(cluster: &Cluster, clients: &Members, seen: &mut Observation) {
    let Observation { observed, replies, .. } = seen;
    observed.reports = replies.statuses.iter().map(|(at, status)| (*at, report(status))).collect();
    observed.has_quorum = false;
    seen.rollback = None;
    let named = cluster.desired.replace_member;
    let Some(ReceivedList { list, is_confirmed, rollback }) =
        member_list(clients, observed, named, replies).await
    else {
        return;
    };
    seen.rollback = rollback;
    seen.is_named_member_unknown =
        is_confirmed && named.is_some_and(|id| list.unknown.contains(&id));
    observed.has_quorum = is_confirmed;
    (replies.https, replies.members) = (list.https(), list.members.clone());
    let original = original(cluster, &list);
    observed.members = members(original.as_ref().unwrap_or(cluster), list);
    observed.copied_from = original.map(|original| original.namespace);
}

/// Asks the members for the peers that they cannot reach. A member without metrics blocks no roll.
pub(crate) async fn disconnected(clients: &Members, observed: &Observed) -> BTreeSet<(Id, Id)> {
    let mut calls = JoinSet::new();
    for member in observed.reports.keys().filter_map(|at| clients.get(at)?.clone().ok()) {
        calls.spawn(async move { member.disconnected().await.unwrap_or_default() });
    }
    calls.join_all().await.into_iter().flatten().collect()
}

/// Asks the members that have responded whether their disks are slow.
pub(crate) async fn slow_disks(
    clients: &Members,
    observed: &Observed,
) -> BTreeMap<Ordinal, DiskRating> {
    let mut calls = JoinSet::new();
    let responding = observed.members.iter().filter(|member| observed.report(member).is_some());
    for ordinal in responding.filter_map(|member| member.ordinal) {
        if let Some(Ok(member)) = clients.get(&ordinal).cloned() {
            calls.spawn(async move { Some((ordinal, member.slow_disk().await?)) });
        }
    }
    calls.join_all().await.into_iter().flatten().collect()
}

fn report(reply: &StatusResponse) -> Report {
    let header = reply.header.unwrap_or_default();
    Report {
        cluster: Id(header.cluster_id),
        member: Id(header.member_id),
        leader: Some(Id(reply.leader)).filter(|id| id.0 != 0),
        is_learner: reply.is_learner,
        term: reply.raft_term,
        last_log: (reply.last_log_term, reply.last_log_index),
        applied: reply.raft_applied_index,
        db_size: reply.db_size,
        is_full: reply.errors.iter().any(|error| error.ends_with("alarm:NOSPACE")),
    }
}

struct ReceivedList {
    list: MemberList,
    /// Whether a quorum confirmed the list, and no PVC or pod refutes it.
    is_confirmed: bool,
    rollback: Option<Rollback>,
}

/// Returns the member list of this cluster.
///
/// Members with a leader are asked first. A list from another cluster never counts. The request also asks
/// whether the cluster knows the member that a user has `named`.
async fn member_list(
    clients: &Members,
    observed: &Observed,
    named: Option<Id>,
    replies: &mut Replies,
) -> Option<ReceivedList> {
    let seen: Vec<Id> = seen_members(observed).map(|(_, id)| id).chain(named).collect();
    let is_ours = |cluster: Id| observed.cluster_id == Some(cluster);
    let of_cluster = observed.reports.iter().filter(|(_, report)| is_ours(report.cluster));
    let mut askable: Vec<_> = of_cluster.collect();
    askable.sort_by_key(|(_, report)| (report.is_learner, report.leader != Some(report.member)));
    let clients: Vec<_> = askable
        .iter()
        .filter_map(|(ordinal, _)| Some((**ordinal, clients.get(ordinal)?.as_ref().ok()?)))
        .collect();
    let has_leader = askable.iter().any(|(_, report)| report.leader.is_some());
    // This check comes first, because the list on which a step relies must be the newest part of the observation.
    if let Some(refuted) = find_split(&clients, observed, &seen).await {
        return Some(refuted);
    }
    for linearizable in [true, false] {
        if linearizable && !has_leader {
            continue;
        }
        for (ordinal, client) in &clients {
            match client.members_knowing(linearizable, &seen).await {
                Ok(list) if is_ours(list.cluster) && !linearizable => {
                    return Some(ReceivedList { list, is_confirmed: false, rollback: None });
                }
                Ok(list) if is_ours(list.cluster) => {
                    let rollback = find_rollback(*ordinal, &list, observed);
                    let is_refuted = rollback.is_some()
                        || !covers_unlisted(*ordinal, client, &list, observed).await;
                    if is_refuted {
                        tracing::warn!(
                            ordinal,
                            "the member list lacks a pod with newer data; a disk may have been reverted"
                        );
                    }
                    // Do not try another member's list, because the operator could still send its step to this member.
                    return Some(ReceivedList { list, is_confirmed: !is_refuted, rollback });
                }
                Ok(_) => {}
                Err(error) => {
                    replies.refusals.extend(client.refusal(&error).map(|it| (*ordinal, it)))
                }
            }
        }
    }
    None
}

fn find_rollback(sender: Ordinal, list: &MemberList, observed: &Observed) -> Option<Rollback> {
    let listed = Vec::from_iter(list.members.iter().map(|member| Id(member.id)));
    Rollback::find(sender, &listed, &list.unknown, observed)
}

/// Asks one follower of each leader for a linearizable list, if the members name several leaders.
///
/// If one of these lists comes from a rolled-back disk, the result has that rollback, and the list of the intact members
/// if they have a quorum. It counts as unconfirmed, because the operator could send a step to either side.
async fn find_split(
    clients: &[(Ordinal, &MemberClient)],
    observed: &Observed,
    seen: &[Id],
) -> Option<ReceivedList> {
    let mut sides = BTreeMap::new();
    for (ordinal, client) in clients {
        if let Some(leader) = observed.reports[ordinal].leader {
            sides.entry(leader).or_insert((*ordinal, *client));
        }
    }
    if sides.len() < 2 {
        return None;
    }
    let calls = sides.into_values().map(async |(ordinal, client)| {
        let list = timeout(SIDE_TIMEOUT, client.members_knowing(true, seen)).await.ok()?.ok()?;
        (Some(list.cluster) == observed.cluster_id)
            .then(|| (find_rollback(ordinal, &list, observed), list))
    });
    let mut lists = Vec::from_iter(join_all(calls).await.into_iter().flatten());
    lists.sort_by_key(|(rollback, _)| rollback.is_some());
    let rollback = lists.last_mut()?.0.take()?;
    let (_, list) = lists.swap_remove(0);
    Some(ReceivedList { list, is_confirmed: false, rollback: Some(rollback) })
}

/// Returns whether the sender of a linearizable `list` has committed as much as each unlisted pod had applied before.
///
/// After a true removal this always holds, because a linearizable read covers all earlier commits.
///
/// Members before release 0.6 do not report unknown member IDs, so this weaker check detects their
/// [rollback](crate::cluster::decide::rollback). It misses a rollback while the intact pods do not respond, or once the
/// rolled-back member's Raft log is longer than theirs.
async fn covers_unlisted(
    ordinal: Ordinal,
    sender: &MemberClient,
    list: &MemberList,
    observed: &Observed,
) -> bool {
    let is_unlisted = |report: &&Report| {
        report.cluster == list.cluster
            && list.members.iter().all(|member| Id(member.id) != report.member)
    };
    let unlisted = observed.reports.values().filter(is_unlisted);
    let Some(applied) = unlisted.map(|report| report.applied).max() else { return true };
    // The sender's report may be older than the other reports, so request its status again before refuting the list.
    observed.reports.get(&ordinal).is_some_and(|own| own.applied >= applied)
        || sender.status().await.is_ok_and(|status| status.raft_index >= applied)
}

/// Returns the cluster of another namespace whose pods the list names, if the list names no pod of this cluster.
fn original(cluster: &Cluster, list: &MemberList) -> Option<Cluster> {
    let is_named = |cluster: &Cluster| {
        members(cluster, list.clone()).iter().any(|member| member.ordinal.is_some())
    };
    if is_named(cluster) {
        return None;
    }
    let urls = list.members.iter().flat_map(|member| &member.peer_ur_ls);
    // The host is POD.SERVICE.NAMESPACE.svc.
    let namespaces = urls.filter_map(|url| Some(url.split('.').nth(2)?.to_owned()));
    namespaces.map(|namespace| Cluster { namespace, ..cluster.clone() }).find(is_named)
}

fn members(cluster: &Cluster, list: MemberList) -> Vec<Member> {
    /// One more than the largest cluster has, for members that are about to be removed.
    const ORDINALS_MAX: Ordinal = 10;
    let urls: Vec<String> = (0..ORDINALS_MAX).map(|ordinal| cluster.peer_url(ordinal)).collect();
    // The scheme changes while a cluster switches to TLS.
    let is_same = |one: &str, other: &str| one.rsplit("://").next() == other.rsplit("://").next();
    let member = |member: quorate_proto::etcdserverpb::Member| Member {
        id: Id(member.id),
        ordinal: (0..)
            .zip(&urls)
            .find(|(_, url)| member.peer_ur_ls.iter().any(|listed| is_same(listed, url)))
            .map(|(at, _)| at),
        is_learner: member.is_learner,
    };
    list.members.into_iter().map(member).collect()
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::future::ready;

    use quorate_proto::{Codec, etcdserverpb as pb, member_metadata};
    use tonic::body::Body;
    use tonic::server::Grpc;
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;
    use tonic::{Request, Response};
    use tower::service_fn;

    use super::*;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::observed::Claim;
    use crate::cluster::prepare::validate::{Limits, validate};

    fn leader_status(member_id: u64, index: u64) -> StatusResponse {
        StatusResponse {
            header: Some(pb::ResponseHeader { cluster_id: 9, member_id, ..Default::default() }),
            leader: member_id,
            raft_index: index,
            raft_applied_index: index,
            ..Default::default()
        }
    }

    /// Starts a leader that lists the members 1 to `size`, and has never known member 7 unless it lists it.
    fn leader(id: u64, index: u64, size: u64) -> MemberClient {
        let respond = move |request: http::Request<Body>| async move {
            let status = leader_status(id, index);
            if request.uri().path().ends_with("/Status") {
                let method = service_fn(|_: Request<()>| ready(Ok(Response::new(status.clone()))));
                return Ok::<_, Infallible>(
                    Grpc::new(Codec::default()).unary(method, request).await,
                );
            }
            let members = (1..=size).map(|id| pb::Member { id, ..Default::default() }).collect();
            let list = pb::MemberListResponse { header: status.header, members };
            let method = service_fn(|request: Request<()>| {
                let seen = member_metadata::read(request.metadata(), member_metadata::SEEN);
                let unknown = seen.into_iter().filter(|id| *id == 7 && size < 7);
                let mut response = Response::new(list.clone());
                member_metadata::write(response.metadata_mut(), member_metadata::UNKNOWN, unknown);
                ready(Ok(response))
            });
            Ok(Grpc::new(Codec::default()).unary(method, request).await)
        };
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let client = MemberClient::at(incoming.local_addr().unwrap(), None);
        tokio::spawn(Server::builder().serve_with_incoming(service_fn(respond), incoming));
        client
    }

    #[tokio::test]
    async fn list_of_rolled_back_member_is_not_confirmed() {
        // Member 1 lists only itself. At index 10 it is an old copy, and at 50 it has removed member 2.
        for (index, has_other_quorum, expected) in
            [(10, false, (1, false)), (10, true, (1, false)), (50, false, (1, true))]
        {
            let mut clients = Members::from([(0, Ok(leader(1, index, 1)))]);
            clients.extend(has_other_quorum.then(|| (1, Ok(leader(2, 50, 3)))));
            let reports = [(0, report(&leader_status(1, 10))), (1, report(&leader_status(2, 50)))];
            let observed = Observed {
                cluster_id: Some(Id(9)),
                reports: reports.into(),
                ..Observed::default()
            };
            let received =
                member_list(&clients, &observed, None, &mut Replies::default()).await.unwrap();
            assert_eq!(
                (received.list.members.len(), received.is_confirmed),
                expected,
                "at {index}"
            );
        }
    }

    #[tokio::test]
    async fn forgotten_member_refutes_list_until_given_up() {
        for (member, is_terminating, is_confirmed) in
            [(7, false, false), (7, true, true), (2, false, true)]
        {
            let clients = Members::from([(0, Ok(leader(1, 10, 1)))]);
            let member = Some(Id(member));
            let claim =
                Claim { uid: String::new(), foreign: None, member, tag: None, is_terminating };
            let observed = Observed {
                cluster_id: Some(Id(9)),
                reports: [(0, report(&leader_status(1, 10)))].into(),
                claims: [(1, claim)].into(),
                ..Observed::default()
            };
            let received =
                member_list(&clients, &observed, None, &mut Replies::default()).await.unwrap();
            let rollback = (!is_confirmed).then(|| Rollback {
                sender: 0,
                suspects: vec![0],
                forgotten: vec![1],
                is_final: false,
            });
            assert_eq!((received.is_confirmed, received.rollback), (is_confirmed, rollback));
        }
    }

    #[tokio::test]
    async fn rolled_back_member_is_found_beside_an_intact_quorum() {
        // Pod 0 leads seven members. Pod 1 also takes itself for the leader, of one member or of the same seven.
        for (size, suspects) in [(1, Some(vec![1])), (7, None)] {
            let clients = Members::from([(0, Ok(leader(2, 50, 7))), (1, Ok(leader(1, 50, size)))]);
            let claim = Claim {
                uid: String::new(),
                foreign: None,
                member: Some(Id(7)),
                tag: None,
                is_terminating: false,
            };
            let observed = Observed {
                cluster_id: Some(Id(9)),
                reports: [(0, report(&leader_status(2, 50))), (1, report(&leader_status(1, 50)))]
                    .into(),
                claims: [(6, claim)].into(),
                ..Observed::default()
            };
            let received =
                member_list(&clients, &observed, None, &mut Replies::default()).await.unwrap();
            assert_eq!(
                (received.list.members.len(), received.is_confirmed),
                (7, suspects.is_none())
            );
            assert_eq!(received.rollback.map(|rollback| rollback.suspects), suspects);
        }
    }

    #[test]
    fn members_are_found_by_peer_url() {
        let mut object = object();
        object.metadata.namespace = Some("shop".to_owned());
        let cluster = validate(&object, Limits::default());
        let member = |id, name: &str, url: String| quorate_proto::etcdserverpb::Member {
            id,
            name: name.to_owned(),
            peer_ur_ls: vec![url],
            ..Default::default()
        };
        // Neither names, order nor schemes say which pod a member has.
        let list = MemberList {
            cluster: Id(1),
            unknown: Vec::new(),
            members: vec![
                member(7, "demo-0", cluster.peer_url(2)),
                member(8, "", cluster.peer_url(0).replace("http:", "https:")),
                member(9, "demo-1", "http://demo-1.other:2380".to_owned()),
            ],
        };
        assert!(original(&cluster, &list).is_none());
        let copy = Cluster { namespace: "drill".to_owned(), ..cluster.clone() };
        assert_eq!(original(&copy, &list).unwrap().namespace, "shop");
        let found = members(&cluster, list);
        let ordinals: Vec<_> = found.iter().map(|member| (member.id.0, member.ordinal)).collect();
        assert_eq!(ordinals, [(7, Some(2)), (8, Some(0)), (9, None)]);
    }
}

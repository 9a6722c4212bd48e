//! How a member with an empty data directory finds its place in a cluster.
//!
//! **Joining.** The member asks some members for their list, and looks for its own peer URL in it. The entry gives the
//! member its ID. Until there is such an entry, the member waits. As in etcd, the entry may have another spelling of the
//! URL, such as a host name for its address. The entry only supplies the ID: `identity` still decides which process is
//! the member.
//!
//! **A new cluster.** One of the initial members forms it, and the others join. It first waits until all others say that
//! they are new as well. Otherwise a member that has lost its disk could form a second cluster beside the first.
//!
//! **A member alone** has no peer to ask. It first listens for members that dial it, and asks those: see `callers`.
//!
//! **A new token.** Users replace a cluster by restarting its members one by one, empty and with a new token. Until the
//! last restart, the former cluster answers at some URLs. The new members wait: they have lost no data of their own
//! cluster. This is safe, because a waiting member neither votes nor serves, and forming still needs all initial members.
//!
//! **A failed handshake** shows a process, but not whether it has a cluster or a leader. Taking it for absent could form
//! a second cluster too, so the member waits.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_logic::replica::{PeerData, PeerState};
use quorate_logic::state_machine::Member;
use quorate_proto::quoratepb::ListMembersRequest;
use quorate_proto::quoratepb::peer_client::PeerClient;
use quorate_storage::recovery::Progress;
use tokio::task::JoinSet;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request};

use super::callers::{Greetings, NO_CLUSTER_ID};
use super::service::{CONFIRM_KEY, STALLED_KEY, starting_state};
use super::waiting::{Contact, Wait, WaitReporter, absent_members, idle_founder};
use super::{PeerSecurity, SILENCE_MAX, convert};
use crate::config::{Config, InitialCluster, InitialMember, ListenAddr, Url, is_same_address};
use crate::net::Connector;
use crate::telemetry::status_reason;

/// Time between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The place of a member in a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    pub cluster_id: u64,
    pub member: Member,
    /// Describes the state with which the cluster began, if the member that sent the list knows it.
    pub origin: Option<String>,
}

/// A member that must not join.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    #[error(
        "member {id:x} ({name:?}) of cluster {cluster_id:x} has {url} already, but the data directory is empty: this \
         member has lost its data. Run `etcdctl member remove {id:x}` and then `etcdctl member add {name} \
         --learner --peer-urls={url}`, start it again with the --initial-cluster and --initial-cluster-state=existing \
         that this command prints, and promote it"
    )]
    DataLost { cluster_id: u64, id: u64, name: String, url: String },
}

/// The answer of a member.
#[derive(Clone, Debug, Default)]
struct List {
    cluster_id: u64,
    applied_index: u64,
    members: Vec<Member>,
    /// The member waits for a new cluster, and has no list.
    is_new: bool,
    has_leader: bool,
    /// The disk of the member hangs.
    is_stalled: bool,
    process_id: u64,
    member_id: u64,
    origin: Option<String>,
    /// The only member whose URL has an address of the asking member, if no member has that URL itself.
    resolved_id: Option<u64>,
}

impl List {
    fn state(&self) -> PeerState {
        let Self { process_id, cluster_id, member_id, has_leader, .. } = *self;
        let voters = self.members.iter().filter(|member| !member.is_learner);
        let voters: Vec<u64> = voters.map(|member| member.id).collect();
        match self.is_new {
            true => PeerState::Starting { process_id: None, data: PeerData::Empty },
            false if self.is_stalled && voters.contains(&member_id) => {
                PeerState::Stalled { cluster_id }
            }
            false => PeerState::Running { process_id, cluster_id, member_id, has_leader, voters },
        }
    }

    /// Returns the entry with one of `own_urls`.
    fn own(&self, own_urls: &[String]) -> Option<&Member> {
        // The list and the flags differ in their scheme while TLS is switched on or off.
        let is_own_url = |url: &String| own_urls.iter().any(|own| is_same_address(own, url));
        let is_own = |member: &&Member| member.peer_urls.iter().any(is_own_url);
        // If the address is listed with both schemes, a started member counts: this process may have lost its data.
        let listed = self.members.iter().filter(is_own).min_by_key(|member| member.name.is_empty());
        listed.or_else(|| self.members.iter().find(|member| Some(member.id) == self.resolved_id))
    }

    /// Sets `resolved_id` for the member `own`. If the addresses fit several members, none counts.
    ///
    /// A started member of another name is no candidate, and neither is the member that has sent this list. A proxy or
    /// a stale DNS record may give such a member the same address, and the advice to remove it would be wrong.
    async fn resolve_own(&mut self, own: &InitialMember) {
        if self.own(&own.peer_urls).is_some() {
            return;
        }
        let is_candidate = |member: &&Member| {
            member.name.is_empty() || (member.name == own.name && member.id != self.member_id)
        };
        let own_addresses = addresses(&own.peer_urls).await;
        let mut ids = Vec::new();
        for member in self.members.iter().filter(is_candidate) {
            if !own_addresses.is_disjoint(&addresses(&member.peer_urls).await) {
                ids.push(member.id);
            }
        }
        self.resolved_id = ids.first().copied().filter(|_| ids.len() == 1);
    }

    /// Returns the reason for waiting if the list has no entry for `own_urls`.
    fn advice(&self, own_urls: &[String]) -> String {
        let urls = own_urls.join(",");
        // A second `member add` would leave the first entry in the list.
        let update = |Member { id, peer_urls, .. }: &Member| {
            format!(
                "if it is the unstarted member {id:x} at {}, correct the DNS record or the flags, or run `etcdctl \
                 member update {id:x} --peer-urls={urls}`; otherwise, ",
                peer_urls.join(",")
            )
        };
        let updates: String =
            self.members.iter().filter(|it| it.name.is_empty()).map(update).collect();
        format!(
            "cluster {:x} does not list this member yet; {updates}unless the cluster began with this member, run \
             `etcdctl member add NAME --peer-urls={urls}`",
            self.cluster_id
        )
    }

    /// Returns whether a member with one of `own_urls` was added, and has never started.
    fn expects(&self, own_urls: &[String]) -> bool {
        self.own(own_urls).is_some_and(|member| member.name.is_empty())
    }

    /// Returns whether this cluster began with another token than `initial`, and does not expect this member.
    ///
    /// A list has no token, but the IDs of the first members follow from it. These IDs also reveal the token of a
    /// cluster that has grown, or that a survivor has formed.
    fn is_unrelated(&self, initial: &InitialCluster) -> bool {
        let is_listed = |id| self.members.iter().any(|member| member.id == id);
        self.cluster_id != initial.cluster_id
            && !initial.members.iter().any(|member| {
                is_listed(member.id)
                    || member.id == initial.member_id && self.expects(&member.peer_urls)
            })
    }
}

/// The answers of all addresses.
struct Answers {
    lists: Vec<List>,
    /// Why TLS failed with a process, if it did.
    refusal: Option<String>,
    /// The most telling result for each URL that has an address.
    contacts: BTreeMap<Url, Contact>,
    /// The state of each process that answered or refused, by its address.
    states: BTreeMap<String, PeerState>,
    /// Each address that was asked, with its URL.
    targets: BTreeSet<(ListenAddr, Url)>,
}

/// The responses that a survivor has got in one round.
pub struct Survey {
    /// The state of each process by its address. Silent addresses are missing.
    pub states: BTreeMap<String, PeerState>,
    /// Each address that was asked, with its URL.
    pub targets: BTreeSet<(ListenAddr, Url)>,
    /// The entries of all returned lists of the survivor's cluster.
    pub members: Vec<Member>,
}

/// The result of asking one address by one scheme.
enum Answer {
    Given(List),
    /// A member that is starting has no list.
    Starting(PeerState),
    Refused(String),
    Silent(String),
}

impl Answer {
    fn contact(&self) -> Contact {
        match self {
            Self::Given(list) => Contact::Answered { cluster_id: list.cluster_id },
            Self::Starting(_) => Contact::Starting,
            Self::Refused(cause) => Contact::Refused { cause: cause.clone() },
            Self::Silent(cause) => Contact::Silent { cause: cause.clone() },
        }
    }
}

/// Asks members again and again. The default has no TLS.
#[derive(Default)]
pub struct Search {
    security: Arc<PeerSecurity>,
    /// The connections that answered last time.
    channels: BTreeMap<(ListenAddr, Url), (Connector, Channel)>,
    /// The cluster of the flags, if this member may start it.
    initial: Option<InitialCluster>,
    /// This member, if an entry with the same address counts as its entry.
    resolving: Option<InitialMember>,
    reporter: WaitReporter,
}

impl Search {
    pub(super) fn new(security: Arc<PeerSecurity>) -> Self {
        Self { security, ..Self::default() }
    }

    /// Makes the search compare addresses, and wait for the end of unrelated clusters if this member may start one.
    pub fn for_member(self, config: &Config) -> Self {
        let initial = &config.cluster;
        // Pods reuse addresses, so a stale DNS record could lead to another member's entry. The operator, which sets
        // `--start-dir`, lists each member by its exact URL.
        let resolves = config.join.start_dir.is_none();
        let own = initial.members.iter().find(|member| resolves && member.id == initial.member_id);
        Self { initial: initial.is_new.then(|| initial.clone()), resolving: own.cloned(), ..self }
    }

    /// Makes the health pages show the reasons for waiting.
    pub fn reporting_to(mut self, progress: &Arc<Progress>) -> Self {
        self.reporter.progress = Arc::clone(progress);
        self
    }

    /// Removes the lists of unrelated clusters. Returns the reason for waiting if there were any.
    fn remove_unrelated(&self, lists: &mut Vec<List>) -> Option<String> {
        let initial = self.initial.as_ref()?;
        let unrelated = newest(lists).into_iter().filter(|list| list.is_unrelated(initial));
        let ids: Vec<u64> = unrelated.map(|list| list.cluster_id).collect();
        lists.retain(|list| list.is_new || !ids.contains(&list.cluster_id));
        Some(format!(
            "an initial member still belongs to cluster {:x}, which began with another --initial-cluster or \
             --initial-cluster-token. To form the new cluster, restart all initial members with empty data directories. \
             To join that cluster instead, run `etcdctl member remove` if it lists this member, and `etcdctl member add`",
            ids.first()?
        ))
    }

    /// Waits until the members at `urls` list a member with one of `own_urls`, and returns its place.
    pub async fn join(mut self, urls: &[Url], own_urls: &[String]) -> Result<Listed, JoinError> {
        loop {
            let Answers { mut lists, refusal, contacts, .. } = self.ask_all(urls).await;
            let unrelated = self.remove_unrelated(&mut lists);
            let reason = match find(&lists, own_urls) {
                Ok(found) => return self.take_place(found, &lists),
                Err(reason) => reason,
            };
            let initial = self.initial.as_ref();
            let fault = unrelated
                .or_else(|| absent_members(initial?, &contacts))
                .or(refusal)
                .or_else(|| idle_founder(initial?));
            let has_list = lists.iter().any(|list| !list.is_new);
            self.pause(fault.filter(|_| !has_list).map_or(Wait::Normal(reason), Wait::Fault)).await;
        }
    }

    /// Returns the place of this member in a cluster whose members dial it, or `None` if none has dialed for `quiet`.
    ///
    /// A cluster of another token makes the member wait, as for a new token with several members. But the default token
    /// shows no such intent: the cluster may have been restored with another token, while the flags stayed as they were.
    pub async fn follow_callers(
        mut self,
        mut greetings: Greetings,
        mut quiet: Duration,
        own_urls: &[String],
    ) -> Result<Option<Listed>, JoinError> {
        self.initial.take_if(|initial| initial.has_default_token());
        while let Ok(Ok(())) = tokio::time::timeout(quiet, greetings.changed()).await {
            let caller = greetings.borrow_and_update().clone().unwrap_or_default();
            let urls =
                Vec::from_iter(caller.peer_urls.iter().filter_map(|url| Url::parse(url).ok()));
            let mut lists = self.ask_all(&urls).await.lists;
            self.remove_unrelated(&mut lists);
            if let Ok(found) = find(&lists, own_urls) {
                return self.take_place(found, &lists).map(Some);
            }
            // The reason names no single caller, because several take turns.
            self.pause(Wait::Fault(format!(
                "members of the running cluster {:x} dial this member's peer URL, so this member does not start an empty \
                 cluster beside them. To start one, stop those members. To join them, run `etcdctl member remove {:x}` and \
                 `etcdctl member add`, and start this member with --join",
                caller.cluster_id, caller.to
            )))
            .await;
            // A caller that restarts must not let this member slip through.
            quiet = quiet.max(SILENCE_MAX);
        }
        Ok(None)
    }

    /// Returns the result of [`find`], and lets the members of the found cluster call.
    fn take_place(
        &self,
        found: Result<Listed, JoinError>,
        lists: &[List],
    ) -> Result<Listed, JoinError> {
        let listed = found?;
        let own = lists.iter().filter(|list| list.cluster_id == listed.cluster_id);
        own.for_each(|list| self.security.add_hosts(&list.members));
        Ok(listed)
    }

    /// Waits until each of the other initial members, which are at `urls`, is new as well. Returns `false` if one of them
    /// belongs to a cluster already, unless that cluster is unrelated.
    pub async fn are_all_new(mut self, initial: &InitialCluster, urls: &[Url]) -> bool {
        loop {
            let Answers { mut lists, refusal, contacts, .. } = self.ask_all(urls).await;
            let unrelated = self.remove_unrelated(&mut lists);
            if lists.iter().any(|list| !list.is_new) {
                return false;
            }
            // A URL may have several addresses, and `contacts` has only one of their results.
            let stranger = lists.iter().any(|list| list.cluster_id != initial.cluster_id).then(|| {
                "a process at the URL of an initial member has another --initial-cluster or --initial-cluster-token"
                    .to_owned()
            });
            match unrelated.or(absent_members(initial, &contacts)).or(refusal).or(stranger) {
                None => return true,
                Some(reason) => self.pause(Wait::Fault(reason)).await,
            }
        }
    }

    /// Returns whether a member of a cluster answers at one of the URLs.
    pub async fn has_cluster(mut self, urls: &[Url]) -> bool {
        self.any(urls, |list| !list.is_new).await
    }

    /// Asks once for a survivor of the cluster `cluster_id`.
    pub async fn survey(&mut self, urls: &[Url], cluster_id: u64) -> Survey {
        let Answers { lists, mut states, targets, .. } = self.ask_all(urls).await;
        for address in self.unconfirmed(&states, cluster_id).await {
            states.insert(address, PeerState::Stalled { cluster_id });
        }
        let own = lists.into_iter().filter(|list| list.cluster_id == cluster_id);
        Survey { states, targets, members: own.flat_map(|list| list.members).collect() }
    }

    /// Returns the newest member list of a cluster, and the IDs of the members that respond at `urls`, the most advanced first.
    ///
    /// Adds the URLs of the newest list to `urls`.
    pub async fn donors(
        &mut self,
        urls: &mut BTreeSet<Url>,
        cluster_id: u64,
    ) -> (Vec<Member>, Vec<u64>) {
        let mut lists = self.ask_all(&Vec::from_iter(urls.iter().cloned())).await.lists;
        lists.retain(|list| list.cluster_id == cluster_id && !list.is_new);
        lists.sort_by_key(|list| std::cmp::Reverse(list.applied_index));
        let Some(List { members, .. }) = lists.first() else { return Default::default() };
        self.security.add_hosts(members);
        let listed = members.iter().flat_map(|member| &member.peer_urls);
        urls.extend(listed.filter_map(|url| Url::parse(url).ok()));

        let mut responding = Vec::from_iter(lists.iter().map(|list| list.member_id));
        let mut seen = BTreeSet::new();
        responding.retain(|id| seen.insert(*id));
        (members.clone(), responding)
    }

    /// Returns the addresses of the voters that name a leader which no quorum confirms.
    ///
    /// This is a second request, so that a slow confirmation never makes a member look silent.
    async fn unconfirmed(
        &self,
        states: &BTreeMap<String, PeerState>,
        own_cluster: u64,
    ) -> Vec<String> {
        let names_leader = |state: &PeerState| match state {
            PeerState::Running { cluster_id, member_id, has_leader, voters, .. } => {
                *cluster_id == own_cluster && *has_leader && voters.contains(member_id)
            }
            _ => false,
        };
        let open = self.channels.iter().map(|((address, _), (_, it))| (address.to_string(), it));
        let mut asked = JoinSet::new();
        for (address, channel) in BTreeMap::from_iter(open) {
            if states.get(&address).is_some_and(names_leader) {
                let confirming = confirm_leader(channel.clone(), own_cluster);
                asked.spawn(async move { (!confirming.await).then_some(address) });
            }
        }
        asked.join_all().await.into_iter().flatten().collect()
    }

    /// Returns whether an answer `matches`. Waits while a failed handshake may hide such an answer.
    async fn any(&mut self, urls: &[Url], matches: impl Fn(&List) -> bool) -> bool {
        loop {
            let Answers { lists, refusal, .. } = self.ask_all(urls).await;
            match (lists.iter().any(&matches), refusal) {
                (false, Some(reason)) => self.pause(Wait::Fault(reason)).await,
                (is_found, _) => return is_found,
            }
        }
    }

    async fn pause(&mut self, wait: Wait) {
        self.reporter.report(wait);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }

    /// Asks every address of the URLs at the same time: the name of a Kubernetes service stands for many members.
    async fn ask_all(&mut self, urls: &[Url]) -> Answers {
        let (mut asked, mut refusals) = (JoinSet::new(), BTreeMap::new());
        let mut contacts = BTreeMap::new();
        let mut note = |url: &Url, contact: Contact| {
            let known = contacts.remove(url).unwrap_or(Contact::Unresolved);
            contacts.insert(url.clone(), contact.max(known));
        };
        let targets = resolve(urls).await;
        for target in targets.iter().cloned() {
            let connect = || -> Result<_, String> {
                let mut connector = self.security.dial(target.1.as_str())?.connector;
                if let ListenAddr::Tcp(address) = target.0 {
                    connector = connector.at(address);
                }
                Ok((connector.clone(), connector.connect_lazy()))
            };
            match self.channels.remove(&target).map_or_else(connect, Ok) {
                Ok(open) => drop(asked.spawn(async move { (ask(&open).await, target, open) })),
                Err(reason) => {
                    note(&target.1, Contact::Refused { cause: reason.clone() });
                    refusals.insert(target, reason);
                }
            }
        }
        let (mut lists, mut states) = (Vec::new(), BTreeMap::new());
        for (answer, target, open) in asked.join_all().await {
            note(&target.1, answer.contact());
            let state = match answer {
                Answer::Given(mut list) => {
                    if let Some(own) = &self.resolving {
                        list.resolve_own(own).await;
                    }
                    let state = list.state();
                    lists.push(list);
                    state
                }
                Answer::Starting(state) => state,
                Answer::Refused(reason) => {
                    refusals.insert(target, reason);
                    continue;
                }
                Answer::Silent(_) => continue,
            };
            states.insert(target.0.to_string(), state);
            self.channels.insert(target, open);
        }
        let mut refusal = None;
        for ((address, url), reason) in refusals {
            // If the URLs have both schemes, one answer of a process is enough.
            if let Entry::Vacant(state) = states.entry(address.to_string()) {
                let reason = format!("{url} at {address}: {reason}");
                refusal.get_or_insert_with(|| reason.clone());
                state.insert(PeerState::Refused(reason));
            }
        }
        Answers { lists, refusal, contacts, states, targets }
    }
}

/// Looks for this member in the newest list of a cluster. The outer error says what the member waits for.
///
/// A lost cluster may still answer beside the one that a survivor has formed. Only the new one expects this member.
fn find(lists: &[List], own_urls: &[String]) -> Result<Result<Listed, JoinError>, String> {
    let all = newest(lists);
    let expecting: Vec<&List> = all.iter().copied().filter(|list| list.expects(own_urls)).collect();
    let list = match (&expecting[..], &all[..]) {
        ([list], _) | (_, [list]) => list,
        (_, [one, other, ..]) => {
            let (one, other) = (one.cluster_id, other.cluster_id);
            return Err(format!("the given URLs belong to two clusters, {one:x} and {other:x}"));
        }
        (_, []) if lists.is_empty() => return Err("no member answers at the given URLs".into()),
        (_, []) => return Err("the initial members have not formed a cluster yet".into()),
    };
    let cluster_id = list.cluster_id;
    let Some(member) = list.own(own_urls).cloned() else {
        return Err(list.advice(own_urls));
    };
    if !member.name.is_empty() {
        // The peers know how to reach and verify the listed host, which may differ from that of the flags.
        let urls =
            if list.resolved_id == Some(member.id) { &member.peer_urls[..] } else { own_urls };
        let url = urls.join(",");
        let Member { id, name, .. } = member;
        return Ok(Err(JoinError::DataLost { cluster_id, id, name, url }));
    }
    Ok(Ok(Listed { cluster_id, member, origin: list.origin.clone() }))
}

/// Returns the newest list of each cluster, in the order of their IDs.
fn newest(lists: &[List]) -> Vec<&List> {
    let mut newest: BTreeMap<u64, &List> = BTreeMap::new();
    for list in lists.iter().filter(|list| !list.is_new) {
        let known = newest.entry(list.cluster_id).or_insert(list);
        *known = if list.applied_index > known.applied_index { list } else { known };
    }
    newest.into_values().collect()
}

/// Returns each address with its URL, whose scheme and name the dial keeps.
async fn resolve(urls: &[Url]) -> BTreeSet<(ListenAddr, Url)> {
    let mut addresses = BTreeSet::new();
    for url in urls {
        let Some(("http" | "https", host)) = url.as_str().split_once("://") else {
            // The path of a Unix socket is its address.
            addresses.extend(url.listen_addr().map(|path| (path, url.clone())));
            continue;
        };
        match tokio::net::lookup_host(host).await {
            Ok(found) => {
                addresses.extend(found.map(|address| (ListenAddr::Tcp(address), url.clone())))
            }
            Err(error) => tracing::debug!(%url, %error, "cannot resolve a name"),
        }
    }
    addresses
}

/// Returns the addresses of `urls`. An IPv4 address in the form of IPv6 counts as IPv4.
async fn addresses(urls: &[String]) -> BTreeSet<ListenAddr> {
    let urls: Vec<Url> = urls.iter().filter_map(|url| Url::parse(url).ok()).collect();
    let canonical = |(mut address, _): (ListenAddr, Url)| {
        if let ListenAddr::Tcp(tcp) = &mut address {
            tcp.set_ip(tcp.ip().to_canonical());
        }
        address
    };
    resolve(&urls).await.into_iter().map(canonical).collect()
}

/// Returns whether a quorum confirms the leader of a member. Release 0.3 and older respond from memory.
pub(super) async fn confirm_leader(channel: Channel, cluster_id: u64) -> bool {
    let mut request = Request::new(ListMembersRequest {});
    request.metadata_mut().insert(CONFIRM_KEY, MetadataValue::from_static("true"));
    let mut client = PeerClient::new(channel);
    match tokio::time::timeout(SILENCE_MAX, client.list_members(request)).await {
        Ok(Ok(reply)) => reply.get_ref().cluster_id == cluster_id && reply.get_ref().has_leader,
        _ => false,
    }
}

async fn ask((connector, channel): &(Connector, Channel)) -> Answer {
    let mut client = PeerClient::new(channel.clone());
    let reply = match tokio::time::timeout(SILENCE_MAX, client.list_members(ListMembersRequest {}))
        .await
    {
        Ok(Ok(reply)) => reply,
        Ok(Err(status)) if status.code() == Code::PermissionDenied => {
            return Answer::Refused(status.message().to_owned());
        }
        failed => {
            if let Ok(Err(status)) = &failed
                && let Some(state) = starting_state(status)
            {
                return Answer::Starting(state);
            }
            // In TLS 1.3, a connection that breaks after this side's handshake may be a refusal whose alert was lost.
            let unanswered =
                connector.server_chain().map(|_| "no answer after the TLS handshake".to_owned());
            return match connector.handshake_failure().or(unanswered) {
                Some(reason) => Answer::Refused(reason),
                None => Answer::Silent(match failed {
                    Ok(Err(status)) => status_reason(&status),
                    _ => format!("no response within {SILENCE_MAX:?}"),
                }),
            };
        }
    };
    let is_stalled = reply.metadata().contains_key(STALLED_KEY);
    let reply = reply.into_inner();
    Answer::Given(List {
        cluster_id: reply.cluster_id,
        applied_index: reply.applied_index,
        members: convert::members_from(&reply.members.unwrap_or_default()),
        is_new: reply.is_new || reply.cluster_id == NO_CLUSTER_ID,
        has_leader: reply.has_leader,
        is_stalled,
        process_id: reply.process_id,
        member_id: reply.member_id,
        origin: Some(reply.origin).filter(|origin| !origin.is_empty()),
        resolved_id: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(applied_index: u64, name: &str) -> List {
        let peer_urls = vec!["http://a:1".to_owned()];
        let member = Member { id: 5, name: name.into(), peer_urls, ..Member::default() };
        List { cluster_id: 9, applied_index, members: vec![member], ..List::default() }
    }

    #[test]
    fn member_finds_itself_by_peer_url() {
        let own = ["http://b:1".to_owned(), "http://a:1".to_owned()];
        let found = find(&[list(7, "")], &own).unwrap().unwrap();
        assert_eq!((found.cluster_id, found.member.id), (9, 5));
        let waits = |lists: &[List], own: &[String]| find(lists, own).unwrap_err();
        assert!(waits(&[], &own).contains("no member answers"));
        assert!(
            waits(&[list(7, "")], &own[..1]).contains("member add NAME --peer-urls=http://b:1")
        );
        let new = List { is_new: true, ..List::default() };
        assert!(waits(&[new], &own).contains("have not formed a cluster yet"));
        let foreign = List { cluster_id: 8, ..list(6, "") };
        assert!(waits(&[list(7, ""), foreign], &own).contains("two clusters, 8 and 9"));
        let lost = List { cluster_id: 8, ..list(8, "a") };
        assert_eq!(find(&[lost.clone(), list(7, "")], &own).unwrap().unwrap().cluster_id, 9);
        let unrelated = List { members: Vec::new(), ..list(7, "") };
        assert!(waits(&[lost, unrelated], &own).contains("two clusters, 8 and 9"));
    }

    fn initial(name: &str, url: &str) -> InitialMember {
        InitialMember { id: 0, name: name.into(), peer_urls: vec![url.into()] }
    }

    /// Returns the result for a member at `own`, in a list of unstarted members at `listed` with IDs from 1.
    async fn find_resolved(own: &str, listed: &[&str]) -> Result<u64, String> {
        let member = |(id, url): (u64, &&str)| Member {
            id,
            peer_urls: vec![format!("http://{url}")],
            ..Member::default()
        };
        let mut list = List { members: (1..).zip(listed).map(member).collect(), ..List::default() };
        let own = initial("", &format!("http://{own}"));
        list.resolve_own(&own).await;
        find(&[list], &own.peer_urls).map(|found| found.unwrap().member.id)
    }

    #[tokio::test]
    async fn member_finds_itself_by_address() {
        for (own, listed) in [
            ("127.0.0.1:2", "localhost:2"),
            ("localhost:2", "127.0.0.1:2"),
            ("localhost:2", "LocalHost:2"),
            ("[::1]:2", "[0:0:0:0:0:0:0:0001]:2"),
            ("127.0.0.1:2", "[::ffff:127.0.0.1]:02"),
        ] {
            assert_eq!(find_resolved(own, &["localhost:1", listed]).await, Ok(2), "{listed}");
        }
        assert_eq!(find_resolved("127.0.0.1:2", &["localhost:2", "127.0.0.1:2"]).await, Ok(2));
    }

    #[tokio::test]
    async fn started_member_matches_only_by_its_name() {
        let peer_urls = vec!["http://127.0.0.1:2".to_owned()];
        let started = Member { id: 1, name: "a".into(), peer_urls, ..Member::default() };
        for (name, sender_id, expected) in [("a", 2, Some(1)), ("b", 2, None), ("a", 1, None)] {
            let members = vec![started.clone()];
            let mut list = List { members, member_id: sender_id, ..List::default() };
            list.resolve_own(&initial(name, "http://localhost:2")).await;
            assert_eq!(list.resolved_id, expected, "{name} asks {sender_id}");
        }
    }

    #[tokio::test]
    async fn other_or_ambiguous_address_is_no_match() {
        for listed in [&["localhost:1"][..], &["127.0.0.2:2"], &["localhost:2", "LOCALHOST:2"]] {
            let reason = find_resolved("127.0.0.1:2", listed).await.unwrap_err();
            assert!(reason.contains("member update 1 --peer-urls=http://127.0.0.1:2"), "{reason}");
        }
    }

    #[test]
    fn only_clusters_of_other_tokens_are_unrelated() {
        let is_unrelated = |cluster_id, member_id, list: List| {
            let (name, peer_urls) = ("a".to_owned(), vec!["http://a:1".to_owned()]);
            let members = vec![crate::config::InitialMember { id: member_id, name, peer_urls }];
            let token = String::new();
            list.is_unrelated(&InitialCluster {
                is_new: true,
                cluster_id,
                member_id,
                token,
                members,
            })
        };
        assert!(is_unrelated(8, 4, list(7, "a")));
        assert!(!is_unrelated(9, 4, list(7, "a")), "all first members were replaced");
        assert!(!is_unrelated(8, 5, list(7, "a")), "the cluster has grown");
        assert!(!is_unrelated(8, 4, list(7, "")), "the member was added");
    }

    #[test]
    fn newest_list_shows_lost_data() {
        let own = ["http://a:1".to_owned()];
        assert!(find(&[list(8, ""), list(7, "a")], &own).unwrap().is_ok());
        let lost = find(&[list(7, ""), list(8, "a")], &own).unwrap().unwrap_err();
        assert!(lost.to_string().contains("etcdctl member remove 5"), "{lost}");
        assert!(lost.to_string().contains("--learner --peer-urls="), "{lost}");
    }
}

//! The connections between the members of a cluster.
//!
//! ```text
//!  owner thread           thread "peers"                                 other member
//!  Effect::Send    ->  Queue -> connection::run   == Peer.Raft ==>  inbound -> queue of its owner thread
//!  Handle::renew   ->  Peers::ask -> Renewals     == Peer.Ask  ==>  service -> its Handle
//! ```
//!
//! Each member calls every other one on two connections. One carries entries and state snapshots. The other one carries
//! heartbeats, votes, responses and questions, which so never wait behind megabytes in the buffers of a slow link. Everything here has
//! a runtime of its own, so heartbeats never wait for a client or for a reader of the log. The owner thread borrows that
//! runtime while it has time for it.
//!
//! A message may be lost and is never sent again, because raft repeats what matters. The queue of each peer is
//! bounded. When it is full, messages are dropped, and raft learns once that the peer is unreachable.
//!
//! A member sends only to listed peer URLs, and accepts only the processes that answer there: see `identity`.
//! It exchanges no data with a peer that is more than one release older: see `release`.
//! With TLS, `security` first checks that a caller has the certificate of a peer.

mod admission;
mod beat;
mod callers;
mod connection;
mod convert;
mod counts;
mod disks;
mod exit;
mod identity;
mod inbound;
mod join;
mod level;
mod outgoing;
mod pages;
mod port;
mod progress;
mod queue;
mod release;
mod renewals;
mod repair;
mod reports;
mod restored;
mod rollback;
mod security;
mod service;
mod state;
mod waiting;

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use quorate_logic::consensus::Message;
use quorate_logic::state_machine::{Lineage, Member};
use quorate_proto::quoratepb::peer_client::PeerClient;
use quorate_proto::quoratepb::{AskRequest, Greeting};
use quorate_storage::data_dir::APPLY_LEVEL;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tonic::Request;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;

use crate::config::is_same_address;
use crate::runtime::handle::{Asked, AskedSchemes, Capture, PeerNetwork, Question, RequestError};
use crate::telemetry::{Metrics, Parent, stages};

use counts::PeerCounts;
use exit::ExitDetector;
use identity::NewerUrls;
use queue::Queue;
use release::CallerGate;
use renewals::Renewals;
use restored::Origin;

pub use admission::is_expulsion;
pub use callers::Greetings;
pub use identity::{ListedProcess, Unverified};
pub use join::{JoinError, Listed, Search};
pub use restored::EMPTY_ORIGIN;
pub use security::PeerSecurity;
pub use service::PeerServer;
pub use state::{RetryPause, StateStorage, is_lack_of_space, is_write_error, offer};

/// The most connected callers that are not in the list of this member.
const GUESTS_MAX: usize = 16;

/// A connection without any traffic for this long is closed, as in etcd. A busy machine can stop a member for a few
/// seconds. A shorter limit would then close every connection before it carries messages.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// The most bytes of an answer of another member: a page of lease keys.
const ANSWER_BYTES_MAX: usize = 512 << 20;

/// The other members, as this member reaches them. Cheap to clone.
#[derive(Clone)]
pub struct Peers {
    shared: Arc<Shared>,
}

struct Shared {
    cluster_id: u64,
    member_id: u64,
    incarnation: u64,
    /// Distinguishes this process from one on a copy of the data directory.
    process_id: u64,
    caller_gate: CallerGate,
    /// Set if this member knows the state with which its cluster began.
    origin: OnceLock<Origin>,
    peers: RwLock<BTreeMap<u64, Arc<Peer>>>,
    metrics: Arc<Metrics>,
    /// Signals that `peers` has a new member.
    added: Notify,
    /// Where other members reach this member.
    own_urls: RwLock<Vec<String>>,
    security: OnceLock<Arc<PeerSecurity>>,
    /// `None` without the divergence check.
    lineage: RwLock<Option<Lineage>>,
}

/// Another member.
struct Peer {
    id: u64,
    /// The peer is not in the list of this member, which may be old.
    is_guest: AtomicBool,
    /// The peer says that this member has lost its data.
    disowns: AtomicBool,
    /// The name for the log.
    label: RwLock<String>,
    /// The peer URLs in the list that this member has applied.
    urls: RwLock<Vec<String>>,
    newer_urls: RwLock<Option<NewerUrls>>,
    process: ListedProcess,
    exit: Mutex<ExitDetector>,
    queue: Queue,
    state: state::Outgoing,
    counts: PeerCounts,
    /// Set while the peer is connected.
    channel: RwLock<Option<Connected>>,
    /// Whether a task connects to the peer.
    is_served: AtomicBool,
}

/// The connection on which a peer has accepted this member.
#[derive(Clone)]
struct Connected {
    channel: Channel,
    /// The connection for entries and state snapshots.
    bulk_channel: Channel,
    /// Cancelled once the link has failed. `bulk_channel` has no pings that would end its calls.
    lost: CancellationToken,
    url: Arc<str>,
    /// The highest level that the peer's binary supports.
    apply_level: u32,
    takes_compressed_rows: bool,
    /// `None` for release 0.8, which gets each renewal as a question of its own.
    renewals: Option<Arc<Renewals>>,
}

impl Peers {
    pub fn new(cluster_id: u64, own: &Member, metrics: Arc<Metrics>) -> Self {
        let shared = Shared {
            cluster_id,
            member_id: own.id,
            incarnation: own.incarnation,
            // The keys of a `RandomState` come from the system's random numbers. Peers take 0 for release 0.1.
            process_id: RandomState::new().hash_one(own.id).max(1),
            caller_gate: CallerGate::default(),
            origin: OnceLock::new(),
            peers: RwLock::default(),
            metrics,
            added: Notify::new(),
            own_urls: RwLock::default(),
            security: OnceLock::new(),
            lineage: RwLock::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Returns whether the cluster knows this member with other data.
    ///
    /// A single peer that says so may itself have the data of an earlier cluster.
    fn is_disowned(&self, members: &[Member]) -> bool {
        let Shared { member_id, incarnation, peers, .. } = &*self.shared;
        let is_known = |own: &Member| (own.id, own.incarnation) == (*member_id, *incarnation);
        let voters = members.iter().filter(|member| !member.is_learner).count();
        let peers = peers.read();
        let disowning = peers.values().filter(|peer| peer.disowns.load(Ordering::Relaxed)).count();
        !members.iter().any(is_known) || 2 * disowning > voters
    }

    /// Returns the connection for questions to a peer, while there is one.
    fn channel_to(&self, id: u64) -> Option<Channel> {
        let peer = self.shared.peers.read().get(&id).cloned()?;
        peer.channel.read().as_ref().map(|connected| connected.channel.clone())
    }

    /// Returns the batches of renewals for a peer, while it is connected and takes them.
    fn renewals_to(&self, id: u64) -> Option<Arc<Renewals>> {
        let peer = self.shared.peers.read().get(&id).cloned()?;
        peer.channel.read().as_ref()?.renewals.clone()
    }

    /// Sends one question by the RPC `Ask`. The peer continues the trace of `parent`.
    fn call_ask(&self, member_id: u64, question: Question, parent: Option<Parent>) -> Asked {
        let channel = self.channel_to(member_id);
        let (greeting, question) = (Some(self.greeting(member_id)), convert::question(question));
        Box::pin(async move {
            let channel = channel.ok_or(RequestError::NoLeader)?;
            let mut request = Request::new(AskRequest { greeting, question: Some(question) });
            if let Some(parent) = parent {
                let value = MetadataValue::from_bytes(&parent.encode());
                request.metadata_mut().insert_bin(service::TRACE_KEY, value);
            }
            let mut client = PeerClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
            let reply = client.ask(request).await.map_err(|status| {
                let peer_id = format_args!("{member_id:x}");
                tracing::debug!(peer_id, %status, "a peer did not answer");
                RequestError::Timeout
            })?;
            convert::answer(reply.into_inner())
        })
    }

    fn label_of(&self, id: u64) -> String {
        self.shared.peers.read().get(&id).map(|peer| peer.label.read().clone()).unwrap_or_default()
    }

    /// Returns the lineage for the next request of a stream, unless `sent_serial` says that the stream has had it.
    fn unsent_lineage(&self, sent_serial: &mut Option<u64>) -> Option<Lineage> {
        let lineage = self.shared.lineage.read();
        let lineage = lineage.as_ref()?;
        (sent_serial.replace(lineage.serial) != Some(lineage.serial)).then(|| lineage.clone())
    }

    fn security(&self) -> &PeerSecurity {
        self.shared.security.get().expect("`PeerServer::start` precedes every dial")
    }

    fn greeting(&self, to: u64) -> Greeting {
        let Shared { cluster_id, member_id, incarnation, process_id, .. } = *self.shared;
        Greeting {
            process_id,
            restored_from: self.origin().to_owned(),
            incarnation,
            cluster_id,
            from: member_id,
            to,
            version: release::VERSION.to_owned(),
            peer_urls: self.shared.own_urls.read().clone(),
            apply_level: APPLY_LEVEL,
            // Only a state snapshot has data that needs a level.
            level: 0,
            quota: None,
        }
    }

    /// Connects to a caller that is not in the list of this member, so that it gets answers. A member that joins with an
    /// empty log knows no other member before.
    fn add_guest(&self, id: u64, urls: &[String]) -> Option<Arc<Peer>> {
        let mut peers = self.shared.peers.write();
        let guests = peers.values().filter(|peer| peer.is_guest()).count();
        if !urls.is_empty() && !peers.contains_key(&id) && guests < GUESTS_MAX {
            let peer = self.peer(id, urls.to_vec());
            peer.is_guest.store(true, Ordering::Relaxed);
            peers.insert(id, peer);
            self.shared.added.notify_one();
        }
        peers.get(&id).cloned()
    }

    fn peer(&self, id: u64, urls: Vec<String>) -> Arc<Peer> {
        let counts = PeerCounts::new(&self.shared.metrics, self.shared.member_id, id);
        let label = urls.first().cloned().unwrap_or_default();
        Arc::new(Peer {
            id,
            is_guest: AtomicBool::new(false),
            disowns: AtomicBool::new(false),
            label: RwLock::new(label),
            urls: RwLock::new(urls),
            newer_urls: RwLock::default(),
            process: ListedProcess::default(),
            exit: Mutex::default(),
            queue: Queue::new(counts.sent_failures.clone()),
            counts,
            state: state::Outgoing::default(),
            channel: RwLock::default(),
            is_served: AtomicBool::new(false),
        })
    }
}

impl PeerNetwork for Peers {
    fn send(&self, messages: Vec<Message>) -> Vec<u64> {
        let peers = self.shared.peers.read();
        let mut unreachable = Vec::new();
        for message in messages {
            // A removed member gets no messages.
            let Some(peer) = peers.get(&message.to()) else { continue };
            if !peer.queue.push(message) {
                unreachable.push(peer.id);
            }
        }
        unreachable
    }

    fn ask(&self, member_id: u64, question: Question) -> Asked {
        let parent = stages::trace_for_peers().map(|trace| trace.as_parent());
        // An RPC continues only one trace, so a traced renewal goes alone.
        if let Question::Renew { lease } = question
            && parent.is_none()
            && let Some(renewals) = self.renewals_to(member_id)
        {
            let peers = self.clone();
            return renewals
                .renew(lease, move |question| peers.call_ask(member_id, question, None));
        }
        self.call_ask(member_id, question, parent)
    }

    fn dialed_schemes(&self, member_id: u64) -> AskedSchemes {
        if member_id == self.shared.member_id {
            let own = self.shared.security.get().map(|security| security.dialed_schemes());
            return Box::pin(std::future::ready(own));
        }
        let channel = self.channel_to(member_id);
        Box::pin(async move { reports::ask_dialed_schemes(channel?).await })
    }

    fn set_lineage(&self, lineage: Lineage) {
        *self.shared.lineage.write() = Some(lineage);
    }

    fn refuses_old_peer(&self) -> bool {
        self.shared.caller_gate.is_refusing()
    }

    fn connections_of_old_scheme(&self) -> usize {
        let has_old_scheme = |peer: &&Arc<Peer>| {
            let Some(Connected { url, .. }) = peer.channel.read().clone() else { return false };
            let listed = peer.urls.read();
            listed.iter().all(|listed| **listed != *url)
                && listed.iter().any(|listed| is_same_address(listed, &url))
        };
        self.shared.peers.read().values().filter(has_old_scheme).count()
    }

    fn send_state(&self, to: u64, capture: Capture) {
        // A removed member needs no state.
        if let Some(peer) = self.shared.peers.read().get(&to) {
            *peer.state.needed.lock() = Some(capture);
            peer.state.waits.notify_one();
        }
    }

    fn set_members(&self, members: &[Member]) {
        let mut peers = self.shared.peers.write();
        peers.retain(|id, peer| {
            let is_member = members.iter().any(|member| member.id == *id);
            let is_kept = is_member || peer.is_guest();
            if !is_kept {
                peer.close();
            }
            is_kept
        });
        for member in members {
            if member.id == self.shared.member_id {
                self.shared.own_urls.write().clone_from(&member.peer_urls);
                continue;
            }
            let peer = peers
                .entry(member.id)
                .or_insert_with(|| self.peer(member.id, member.peer_urls.clone()));
            peer.is_guest.store(false, Ordering::Relaxed);
            peer.urls.write().clone_from(&member.peer_urls);
            member.label().clone_into(&mut peer.label.write());
        }
        drop(peers);
        self.shared.added.notify_one();
    }
}

impl Peer {
    fn is_guest(&self) -> bool {
        self.is_guest.load(Ordering::Relaxed)
    }

    /// Ends the tasks that serve the peer.
    fn close(&self) {
        self.queue.close();
        self.state.waits.notify_one();
    }
}

#[cfg(any(test, feature = "simulation"))]
impl Peers {
    /// Lets a peer of release 0.7 call, which the gate refuses.
    pub fn take_old_call(&self) {
        let greeting = Greeting { version: "0.7.0".to_owned(), ..Greeting::default() };
        assert!(self.shared.caller_gate.check(&greeting).is_err());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_peer_cannot_disown_known_member() {
        let members = [1, 2, 3].map(|id| Member { id, incarnation: id, ..Member::default() });
        let peers = Peers::new(9, &members[0], Arc::new(Metrics::new(&[], false)));
        peers.set_members(&members);
        let disown = |id| peers.shared.peers.read()[&id].disowns.store(true, Ordering::Relaxed);
        disown(2);
        assert!(!peers.is_disowned(&members));
        assert!(peers.is_disowned(&members[1..]), "the cluster has never accepted this member");
        disown(3);
        assert!(peers.is_disowned(&members));
    }
}

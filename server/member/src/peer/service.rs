//! The peer port: the thread that serves it, and the answers to other members.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Instant;

use quorate_logic::replica::{PeerData, PeerState};
use quorate_proto::quoratepb::peer_server::Peer as PeerRpc;
use quorate_proto::quoratepb::{
    AskReply, AskRequest, ListMembersReply, ListMembersRequest, PingReply, PingRequest, RaftReply,
    RaftRequest, StateReply, StateRequest,
};
use quorate_storage::data_dir::APPLY_LEVEL;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status, Streaming};

use super::admission::Call;
use super::callers::{Callers, Invitation};
use super::inbound::Inbound;
use super::join::Search;
use super::progress::{self, Arrivals};
use super::repair::{self, Awaited, TICKET_KEY};
use super::state::{self, Receiver, StateStorage};
use super::{PeerSecurity, Peers, SILENCE_MAX, connection, convert, disks, port, release, reports};
use crate::config::ListenAddr;
use crate::net::{Acceptor, ConnectionLimit, ListenError, Listener};
use crate::runtime::handle::{Answer, Handle, PeerRuntime, Question, RequestError};
use crate::telemetry::stages::{Stage, Stopwatch};
use crate::telemetry::{Parent, RequestSpan};

/// The answer of a member that has not recovered yet. Callers compare the text.
pub(super) const STARTING: &str = "this member is starting";
/// The metadata of that answer to `ListMembers`: a random ID of the process, and the cluster ID in its data directory.
/// Both are hexadecimal. The second is [`NO_CLUSTER`] for an empty directory, and missing until the member has read it.
const PROCESS_KEY: &str = "quorate-process";
const CLUSTER_KEY: &str = "quorate-cluster";
const NO_CLUSTER: &str = "none";
/// With this key in the metadata of `ListMembers`, a member responds only after a quorum has confirmed its leader.
pub(super) const CONFIRM_KEY: &str = "quorate-confirm";
/// A response to `ListMembers` has this key while a write to the WAL has been pending for [`SILENCE_MAX`].
pub(super) const STALLED_KEY: &str = "quorate-stalled";
/// In the metadata of `Ask`, this key has the span that waits for the answer, if the client's request is traced.
pub(super) const TRACE_KEY: &str = "quorate-trace-bin";

/// The thread that connects this member with its peers. It ends with the process.
pub struct PeerServer {
    start: oneshot::Sender<Member>,
    pub(super) service: Service,
}

impl PeerServer {
    /// Binds the peer port. Refuses all calls until [`PeerServer::start`].
    ///
    /// # Errors
    /// If an address cannot be bound: the process prints the error and ends.
    ///
    /// # Panics
    /// If the system cannot start a thread.
    pub fn bind(addrs: Vec<ListenAddr>, security: PeerSecurity) -> Result<Self, ListenError> {
        const FLAG: &str = "--listen-peer-urls";
        let (start, started) = oneshot::channel();
        let (bound_sender, bound) = std::sync::mpsc::channel();
        // The keys of a `RandomState` come from the system's random numbers.
        let process_id = RandomState::new().hash_one(FLAG);
        let service = Service { process_id, security: Arc::new(security), ..Service::default() };
        let served = service.clone();
        let open = async move {
            let bind = |addr: &ListenAddr| Listener::bind_among(addr, addrs.iter(), FLAG, false);
            let listeners = match addrs.iter().map(bind).collect::<Result<Vec<_>, _>>() {
                Ok(listeners) => listeners,
                Err(error) => {
                    let _ = bound_sender.send(Err(error));
                    return None;
                }
            };
            let _ = bound_sender.send(Ok(()));
            let limit = ConnectionLimit::for_peers();
            for (listener, addr) in listeners.into_iter().zip(&addrs) {
                let acceptor = Acceptor::new(served.security.tls.as_ref(), FLAG, addr);
                tokio::spawn(port::serve(listener, acceptor, limit.clone(), served.clone()));
            }
            // The sender is dropped if the member does not start.
            let member: Member = started.await.ok()?;
            let handle = member.handle.clone();
            tokio::spawn(async move { run(served.member.get_or_init(|| member)).await });
            Some(handle)
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .on_thread_start(quorate_base::platform::leave_batch_policy)
            .build();
        let runtime = runtime.expect("the system has an event queue for another thread");
        let runtime = Arc::new(PeerRuntime::new(runtime));
        let serve = move || {
            if let Some(handle) = runtime.tokio().block_on(open) {
                handle.queue().offer_peer_runtime(Arc::clone(&runtime));
                runtime.run();
            }
        };
        thread::Builder::new()
            .name("peers".into())
            .spawn(serve)
            .expect("the system starts a thread for the peers");
        bound.recv().expect("the thread answers before it ends").map(|()| Self { start, service })
    }

    /// Begins a search for a cluster, with the TLS of this port.
    pub fn search(&self) -> Search {
        Search::new(Arc::clone(&self.service.security))
    }

    /// Tells the other initial members of a new cluster that this member has an empty data directory.
    pub fn wait_as_new(&self, cluster_id: u64) {
        self.service.new_cluster.get_or_init(|| cluster_id);
    }

    /// Tells survivors to which cluster the data of this starting member belongs, or that it has none.
    pub fn report_data(&self, cluster_id: Option<u64>) {
        self.service.data_cluster.get_or_init(|| cluster_id);
    }

    /// Returns the ID with which this process answers while it starts.
    pub fn process_id(&self) -> u64 {
        self.service.process_id
    }

    /// Connects to the peers, and answers them.
    pub fn start(self, peers: Peers, handle: Handle, storage: StateStorage) {
        peers.shared.security.get_or_init(|| self.service.security);
        let receiver = Receiver::new(storage, peers.shared.metrics.raft.snapshot_installs.clone());
        // The thread waits for this.
        let _ = self.start.send(Member { peers, handle, receiver });
    }
}

/// Connects to each peer, now and when it is added.
async fn run(Member { peers, handle, .. }: &Member) {
    loop {
        for peer in peers.shared.peers.read().values() {
            if !peer.is_served.swap(true, Ordering::Relaxed) {
                tokio::spawn(connection::run(peers.clone(), Arc::clone(peer), handle.clone()));
                tokio::spawn(state::run(peers.clone(), Arc::clone(peer), handle.clone()));
            }
        }
        peers.shared.added.notified().await;
    }
}

/// Answers peers once the member has recovered.
#[derive(Clone, Default)]
pub(super) struct Service {
    member: Arc<OnceLock<Member>>,
    /// The ID of a new cluster whose other members this member waits for.
    new_cluster: Arc<OnceLock<u64>>,
    /// The cluster in the data directory, once the starting member has read it.
    data_cluster: Arc<OnceLock<Option<u64>>>,
    process_id: u64,
    pub(super) awaited: Arc<Awaited>,
    pub(super) callers: Arc<Callers>,
    pub(super) security: Arc<PeerSecurity>,
}

impl Service {
    pub(super) fn member(&self) -> Result<&Member, Status> {
        self.member.get().ok_or_else(|| Status::unavailable(STARTING))
    }

    /// Adds the facts by which a survivor decides whether to wait for this starting member.
    fn describe_start(&self, mut status: Status) -> Status {
        let hex = |id: u64| format!("{id:x}");
        let cluster = self.data_cluster.get().map(|id| id.map_or(NO_CLUSTER.to_owned(), hex));
        for (key, text) in [(PROCESS_KEY, Some(hex(self.process_id))), (CLUSTER_KEY, cluster)] {
            if let Some(text) = text {
                status.metadata_mut().insert(key, text.parse().expect("the text is ASCII"));
            }
        }
        status
    }
}

/// Reads the answer of a starting member to `ListMembers`. Returns `None` for any other error.
pub(super) fn starting_state(status: &Status) -> Option<PeerState> {
    let text = |key| status.metadata().get(key)?.to_str().ok();
    let id = |key| u64::from_str_radix(text(key)?, 16).ok();
    let data = match text(CLUSTER_KEY) {
        Some(NO_CLUSTER) => PeerData::Empty,
        _ => id(CLUSTER_KEY).map_or(PeerData::Unknown, PeerData::Cluster),
    };
    let state = PeerState::Starting { process_id: id(PROCESS_KEY), data };
    (status.message() == STARTING).then_some(state)
}

/// The parts of a recovered member that peers need.
pub(super) struct Member {
    pub(super) peers: Peers,
    pub(super) handle: Handle,
    receiver: Receiver,
}

impl Member {
    /// Answers a question, and continues the trace of the peer's request with the stages on this member.
    async fn answer_traced(
        &self,
        question: Question,
        parent: Parent,
    ) -> Result<Answer, RequestError> {
        let began = Instant::now();
        let stopwatch = Stopwatch::start(Stage::Admission, began);
        let span = RequestSpan::of_message("quoratepb.Peer/Ask", Some(parent), &stopwatch);
        let answer = stopwatch.scope(self.handle.answer(question)).await;
        if let Some(span) = span {
            let code = if answer.is_ok() { Code::Ok } else { Code::Unavailable };
            span.end(code, (&stopwatch.stop(Instant::now()), began.elapsed()), Vec::new());
        }
        answer
    }
}

fn arrivals_of<T>(request: &Request<T>) -> Arrivals {
    request.extensions().get().cloned().expect("`port` adds this extension to each request")
}

type RaftReplies = ReceiverStream<Result<RaftReply, Status>>;

#[tonic::async_trait]
impl PeerRpc for Service {
    type RaftStream = RaftReplies;

    async fn raft(
        &self,
        request: Request<Streaming<RaftRequest>>,
    ) -> Result<Response<RaftReplies>, Status> {
        let member = self.member()?;
        let reports = progress::is_announced(request.metadata()).then_some(arrivals_of(&request));
        let mut requests = request.into_inner();
        let first = requests.message().await?.unwrap_or_default();
        let inbound = Inbound::open(&member.peers, first.greeting, &member.handle).await?;
        let (replies, outgoing) = mpsc::channel(2);
        let accepted = RaftReply {
            version: release::VERSION.to_owned(),
            apply_level: APPLY_LEVEL,
            takes_compressed_rows: true,
            takes_renewal_batches: true,
        };
        // Cannot fail: the receiver exists, and the channel is empty.
        let _ = replies.send(Ok(accepted)).await;
        tokio::spawn(async move {
            let reporting = async {
                match &reports {
                    Some(arrivals) => arrivals.report(&replies).await,
                    None => std::future::pending().await,
                }
            };
            // The end of this task closes the stream. The peer then connects again.
            let received = tokio::select! {
                biased;
                received = inbound.receive_all(requests) => received,
                never = reporting => match never {},
            };
            if let Err(status) = received {
                let _ = replies.send(Err(status)).await;
            }
        });
        let mut response = Response::new(ReceiverStream::new(outgoing));
        progress::announce(response.metadata_mut());
        Ok(response)
    }

    async fn state(
        &self,
        request: Request<Streaming<StateRequest>>,
    ) -> Result<Response<StateReply>, Status> {
        let arrivals = arrivals_of(&request);
        if let Some(ticket) = request.metadata().get(TICKET_KEY).cloned() {
            self.awaited.deliver(ticket.as_bytes(), (request.into_inner(), arrivals)).await?;
            return Ok(Response::new(StateReply {}));
        }
        let member = self.member()?;
        let mut requests = request.into_inner();
        let first = requests.message().await?.unwrap_or_default();
        member.peers.check_greeting(first.greeting.clone(), Call::Other, &member.handle).await?;
        // A cancelled call must not drop the open file on this thread, so the work has a task of its own.
        let service = self.clone();
        let receiving = tokio::spawn(async move {
            let member = service.member()?;
            member.receiver.receive(first, (requests, arrivals), &member.handle).await
        });
        receiving.await.map_err(|error| Status::internal(error.to_string()))??;
        Ok(Response::new(StateReply {}))
    }

    async fn ping(&self, _: Request<PingRequest>) -> Result<Response<PingReply>, Status> {
        let handle = self.member.get().map(|member| &member.handle);
        let reports =
            handle.map(|handle| reports::ping_reply(handle, self.security.dialed_schemes()));
        let mut reply = Response::new(reports.unwrap_or_default());
        repair::write_report(handle, reply.metadata_mut());
        if let Some(report) = handle.and_then(|handle| handle.disks().own()) {
            disks::write(report, reply.metadata_mut());
        }
        Ok(reply)
    }

    async fn list_members(
        &self,
        request: Request<ListMembersRequest>,
    ) -> Result<Response<ListMembersReply>, Status> {
        if request.extensions().get::<Invitation>().is_some() {
            return Ok(Response::new(Invitation::reply(self.process_id)));
        }
        if self.member.get().is_none()
            && let Some(&cluster_id) = self.new_cluster.get()
        {
            let reply = ListMembersReply { cluster_id, is_new: true, ..Default::default() };
            return Ok(Response::new(reply));
        }
        let Member { peers, handle, .. } =
            self.member().map_err(|status| self.describe_start(status))?;
        if request.metadata().contains_key(CONFIRM_KEY) {
            handle.linearize().await.map_err(|error| Status::unavailable(error.to_string()))?;
        }
        let raft = &handle.status().raft;
        let mut reply = Response::new(ListMembersReply {
            is_new: false,
            apply_level: APPLY_LEVEL,
            cluster_id: peers.shared.cluster_id,
            member_id: peers.shared.member_id,
            process_id: peers.shared.process_id,
            members: Some(convert::members_to(&handle.members())),
            applied_index: raft.applied_index.load(Ordering::Relaxed),
            has_leader: raft.leader_id.load(Ordering::Relaxed) != 0,
            origin: peers.origin().to_owned(),
        });
        super::rollback::write_voters(handle, reply.metadata_mut());
        if handle.status().log_sync.pending(Instant::now()) > SILENCE_MAX {
            reply.metadata_mut().insert(STALLED_KEY, MetadataValue::from_static("true"));
        }
        Ok(reply)
    }

    async fn ask(&self, request: Request<AskRequest>) -> Result<Response<AskReply>, Status> {
        let parent = request.metadata().get_bin(TRACE_KEY).and_then(|value| value.to_bytes().ok());
        let AskRequest { greeting, question } = request.into_inner();
        let member = self.member()?;
        member.peers.check_greeting(greeting, Call::Other, &member.handle).await?;
        let question = question
            .and_then(convert::question_from)
            .ok_or_else(|| Status::unimplemented("this version does not know the question"))?;
        let answer = match parent.and_then(|parent| Parent::decode(&parent)) {
            Some(parent) => Box::pin(member.answer_traced(question, parent)).await,
            None => member.handle.answer(question).await,
        };
        Ok(Response::new(convert::reply(answer)))
    }
}

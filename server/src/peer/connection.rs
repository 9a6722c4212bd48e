//! The stream to one peer. It is opened again whenever it breaks, for as long as the peer is a member.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_proto::quoratepb::peer_client::PeerClient;
use quorate_proto::quoratepb::{
    ListMembersReply, ListMembersRequest, PingRequest, RaftReply, RaftRequest,
};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

use super::admission::{COPY, DATA_LOST, REMOVED, refuse_unverified};
use super::identity::{UNKNOWN_PROCESS, listed_in};
use super::{ANSWER_BYTES_MAX, Peer, Peers, endpoint, level};
use crate::replica::Event;
use crate::runtime::handle::{Handle, Stop};
use crate::telemetry::status_reason;

/// Bytes of messages that are sent as one request.
const REQUEST_BYTES: usize = 1 << 20;
/// Requests that wait for the socket, so that the next one is encoded while the last one is sent.
const REQUESTS_AHEAD: usize = 2;
/// Time between two attempts to connect.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Time between two attempts of a copy. Each attempt costs the original cluster a connection.
const COPY_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The most reasons for failed attempts that are remembered, so that none is logged twice.
const LOGGED_REASONS_MAX: usize = 16;
/// Time between two measurements of the round trip, as in etcd.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// Bytes that a peer may receive before it has read them.
const WINDOW_BYTES: u32 = 8 << 20;

/// Why there is no stream to a peer.
struct Failure {
    reason: String,
    /// The time until the next attempt.
    pause: Duration,
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self { reason, pause: RETRY_INTERVAL }
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        let pause = if status.details() == COPY { COPY_RETRY_INTERVAL } else { RETRY_INTERVAL };
        Self { reason: status_reason(&status), pause }
    }
}

/// Keeps a stream to `peer` open until the peer is removed from the cluster.
pub(super) async fn run(peers: Peers, peer: Arc<Peer>, handle: Handle) {
    let peer_id = format!("{:x}", peer.id);
    let mut attempt = 0;
    // A peer that is down for an hour is logged once. Its refusal afterwards is logged too.
    let mut logged = VecDeque::new();
    while !peer.queue.is_closed() {
        let result = match connect(&peer.listed_urls(&handle), attempt).await {
            Ok(channel) => send(&peers, &peer, channel, &handle).await,
            Err(error) => Err(error.into()),
        };
        attempt += 1;
        if peer.channel.write().take().is_some() {
            peer.counts.is_connected.set(0);
            peer.counts.disconnected.inc();
            logged.clear();
        }
        peer.process.connection_lost();
        peer.counts.sent_failures.inc();
        peer.queue.clear();
        handle.queue().push_event(Event::PeerConnection { id: peer.id, is_open: false });
        let Err(Failure { reason: error, pause }) = result else { break };
        if !logged.contains(&error) {
            let peer = &*peer.label.read();
            tracing::warn!(peer, %peer_id, error, "no connection to a peer; trying again");
            logged.push_front(error);
            logged.truncate(LOGGED_REASONS_MAX);
        }
        tokio::time::sleep(pause).await;
    }
    tracing::info!(%peer_id, "closed the connection to a removed member");
}

/// Connects to the next listed URL. This resolves the host name again, because the address of a pod changes.
///
/// The address from which a peer calls is never dialed, even while DNS is stale: the caller may be a copy.
async fn connect(urls: &[String], attempt: usize) -> Result<Channel, String> {
    let url = urls.get(attempt % urls.len().max(1)).ok_or("the member has no peer URL")?;
    let endpoint =
        endpoint(url.clone()).map_err(|error| format!("{url}: {error}"))?.with(|options| {
            options
                .initial_stream_window_size(WINDOW_BYTES)
                .initial_connection_window_size(WINDOW_BYTES)
        });
    endpoint.connect().await.map_err(|error| format!("{url}: {error}"))
}

/// Asks which process is at the other end of a new connection.
async fn identify(
    peers: &Peers,
    peer: &Peer,
    client: &mut PeerClient<Channel>,
) -> Result<ListMembersReply, Status> {
    let called = client.list_members(ListMembersRequest {}).await?.into_inner();
    if called.is_new {
        return Err(Status::unavailable("the peer has not joined the cluster yet"));
    }
    // Any other process refuses the greeting, and says why.
    if peers.is_from(&called, peer.id) {
        peer.process.set(called.process_id);
        // Release 0.1 would accept a copy, so this process checks itself.
        if called.process_id == UNKNOWN_PROCESS
            && let Err(why) = peers.verify_self().await
        {
            return Err(refuse_unverified(
                why,
                peers.shared.member_id,
                &peers.shared.own_urls.read(),
            ));
        }
    }
    Ok(called)
}

/// Returns whether the called process has other data than this member's list says. Its list may then be that of an
/// earlier cluster with the same IDs.
fn has_foreign_data(called: &ListMembersReply, peer: &Peer, handle: &Handle) -> bool {
    let incarnation = listed_in(called, peer.id).map_or(0, |member| member.incarnation);
    incarnation != 0 && handle.expulsion(peer.id, incarnation) == Some(Stop::DataLost)
}

/// Sends messages until the connection breaks, or until the peer is removed.
async fn send(
    peers: &Peers,
    peer: &Peer,
    channel: Channel,
    handle: &Handle,
) -> Result<(), Failure> {
    let mut client = PeerClient::new(channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX);
    let called = identify(peers, peer, &mut client).await?;
    let (requests, outgoing) = tokio::sync::mpsc::channel(REQUESTS_AHEAD);
    let greeting = Some(peers.greeting(peer.id));
    // Cannot fail: the receiver exists, and the channel is empty.
    let _ = requests.send(RaftRequest { greeting, ..Default::default() }).await;
    let refused = |status: Status| {
        match status.details() {
            REMOVED if !has_foreign_data(&called, peer, handle) => {
                handle.queue().stop(Stop::Removed);
            }
            DATA_LOST => {
                peer.disowns.store(true, Ordering::Relaxed);
                if peers.is_disowned(&handle.members()) {
                    handle.queue().stop(Stop::DataLost);
                }
            }
            _ => {}
        }
        Failure::from(status)
    };
    let closed_by_peer = || Failure::from("the peer closed the connection".to_owned());
    let mut replies =
        client.raft(ReceiverStream::new(outgoing)).await.map_err(refused)?.into_inner();
    let accepted = replies.message().await.map_err(refused)?;
    let RaftReply { version, apply_level } = accepted.ok_or_else(closed_by_peer)?;
    level::check(peer.id, apply_level, handle.level().get())?;
    *peer.channel.write() = Some(channel);
    handle.queue().push_event(Event::PeerConnection { id: peer.id, is_open: true });
    {
        let (peer, peer_id) = (&*peer.label.read(), format_args!("{:x}", peer.id));
        tracing::info!(peer, peer_id, version, "connected to a peer");
    }
    peer.disowns.store(false, Ordering::Relaxed);
    peer.counts.is_connected.set(1);
    let sent = async {
        while let Some(messages) = peer.queue.take(REQUEST_BYTES).await {
            // The level rises before a message can have data of that level.
            let level = handle.level().get();
            level::check(peer.id, apply_level, level)?;
            let messages: Vec<_> = messages.iter().map(|message| message.encode()).collect();
            let bytes = messages.iter().map(|message| message.len() as u64).sum();
            peer.counts.sent_bytes.inc_by(bytes);
            if requests.send(RaftRequest { greeting: None, messages, level }).await.is_err() {
                return Err(closed_by_peer());
            }
        }
        Ok(())
    };
    let closed = async {
        match replies.next().await {
            Some(Err(status)) => Err(refused(status)),
            Some(Ok(_)) | None => Err(closed_by_peer()),
        }
    };
    tokio::select! {
        result = sent => result,
        result = closed => result,
        () = peer.process.replaced(called.process_id) => {
            Err("a new process has taken over the URL of the peer".to_owned().into())
        }
        never = measure_round_trips(client, peer) => match never {},
    }
}

async fn measure_round_trips(mut client: PeerClient<Channel>, peer: &Peer) -> Infallible {
    let mut pings = tokio::time::interval(PING_INTERVAL);
    loop {
        pings.tick().await;
        let sent = Instant::now();
        // HTTP/2 notices a dead connection. An older peer does not know this call.
        if client.ping(PingRequest {}).await.is_ok() {
            peer.counts.round_trip_seconds.observe(sent.elapsed().as_secs_f64());
        }
    }
}

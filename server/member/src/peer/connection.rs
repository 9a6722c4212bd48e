//! The link to one peer: a stream for urgent messages, and one for entries on a connection of its own. Both are opened again
//! whenever one of them breaks, for as long as the peer is a member.
//!
//! Two streams are safe, because both pass the same checks of `identity`, and Raft allows any order of messages. A heartbeat
//! commits only entries that its receiver has acknowledged, and a response confirms only the round that it names. Entries keep
//! their order among themselves, which saves rejections.
//!
//! After new TLS files or a new scheme, the next link is opened before the old one is closed, so no message is lost.
//! The next link passes the same checks as any other.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_logic::replica::{Event, needs_several_voters};
use quorate_proto::quoratepb::peer_client::PeerClient;
use quorate_proto::quoratepb::{Greeting, ListMembersReply, ListMembersRequest, RaftReply};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

use super::admission::{COPY, DATA_LOST, REMOVED};
use super::identity::listed_in;
use super::outgoing::{self, QueuedRequest, call_raft};
use super::queue::Lane;
use super::restored::SHUNNED;
use super::security::Dial;
use super::{
    ANSWER_BYTES_MAX, Connected, Peer, Peers, SILENCE_MAX, beat, disks, level, progress, release,
    reports, rollback,
};
use crate::config::is_same_address;
use crate::net::seldom;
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
/// The longest time for which a stream to an only voter of an old release stays open.
const WITNESS_TIME: Duration = Duration::from_secs(1);
/// The most reasons for failed attempts that are remembered, so that none is logged twice.
const LOGGED_REASONS_MAX: usize = 16;
/// Time between two measurements of the round trip, as in etcd.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// Bytes that a peer may receive before it has read them.
const WINDOW_BYTES: u32 = 8 << 20;

/// The longest time without a report of progress. The other connection notices a dead peer earlier.
const UNREPORTED_MAX: Duration = SILENCE_MAX.saturating_mul(2);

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
        let result = Sender { peers: &peers, peer: &peer, handle: &handle }.send(attempt).await;
        attempt += 1;
        if peer.channel.write().take().is_some() {
            peer.counts.is_connected.set(0);
            peer.counts.disconnected.inc();
            logged.clear();
        }
        peer.counts.sent_failures.inc();
        peer.queue.clear();
        handle.queue().push_event(Event::PeerConnection { id: peer.id, is_open: false });
        let Err(Failure { reason: error, pause }) = result else { break };
        let pause = peer.note_failure(&handle).unwrap_or(pause);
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

/// Asks which process is at the other end of a new connection, and which voters that process knows.
async fn identify(
    peers: &Peers,
    peer: &Peer,
    client: &mut PeerClient<Channel>,
) -> Result<(ListMembersReply, Vec<u64>), Status> {
    let (metadata, called, _) = client.list_members(ListMembersRequest {}).await?.into_parts();
    if called.is_new {
        return Err(Status::unavailable("the peer has not joined the cluster yet"));
    }
    release::check_list(peer.id, &called)?;
    // Any other process refuses the greeting, and says why.
    if peers.is_from(&called, peer.id) {
        peer.process.set(called.process_id);
    }
    Ok((called, rollback::read_voters(&metadata)))
}

/// Returns whether the called process has other data than this member's list says. Its list may then be that of an
/// earlier cluster with the same IDs.
fn has_foreign_data(called: &ListMembersReply, peer: &Peer, handle: &Handle) -> bool {
    let incarnation = listed_in(called, peer.id).map_or(0, |member| member.incarnation);
    incarnation != 0 && handle.expulsion(peer.id, incarnation) == Some(Stop::DataLost)
}

/// A stream that the peer has accepted.
struct Stream {
    lane: Lane,
    dial: Dial,
    channel: Channel,
    called: ListMembersReply,
    /// The voters that the peer knew when the stream was opened.
    voters: Vec<u64>,
    accepted: RaftReply,
    requests: mpsc::Sender<QueuedRequest>,
}

/// The streams to one URL.
struct Link {
    url: String,
    first: Stream,
    entries: Stream,
}

impl Link {
    fn connected(&self, lost: &CancellationToken) -> Connected {
        Connected {
            lost: lost.clone(),
            channel: self.first.channel.clone(),
            bulk_channel: self.entries.channel.clone(),
            url: self.url[..].into(),
            apply_level: self.first.accepted.apply_level,
            takes_compressed_rows: self.first.accepted.takes_compressed_rows,
            renewals: self.first.accepted.takes_renewal_batches.then(Arc::default),
        }
    }
}

type Replies = Streaming<RaftReply>;

/// The replies of the streams of a link.
struct LinkReplies {
    first: Replies,
    entries: Replies,
    /// The stream for entries of the former link, until the peer has taken all of them.
    former_entries: Option<Replies>,
}

struct Sender<'a> {
    peers: &'a Peers,
    peer: &'a Peer,
    handle: &'a Handle,
}

impl Sender<'_> {
    /// Connects to the next listed URL, and sends messages until the connection breaks or the peer is removed.
    async fn send(&self, attempt: usize) -> Result<(), Failure> {
        let Self { peer, handle, .. } = *self;
        let urls = peer.listed_urls(handle);
        let url = urls.get(attempt % urls.len().max(1));
        let (mut link, mut replies) =
            self.open_link(url.ok_or_else(|| "the member has no peer URL".to_owned())?).await?;
        let lost = CancellationToken::new();
        let _ends_calls = lost.drop_guard_ref();
        *peer.channel.write() = Some(link.connected(&lost));
        peer.note_link(link.first.called.process_id, handle);
        handle.queue().push_event(Event::PeerConnection { id: peer.id, is_open: true });
        {
            let (peer, peer_id) = (&*peer.label.read(), format_args!("{:x}", peer.id));
            tracing::info!(
                peer,
                peer_id,
                version = link.first.accepted.version,
                "connected to a peer"
            );
        }
        peer.disowns.store(false, Ordering::Relaxed);
        peer.counts.is_connected.set(1);
        loop {
            let entries = (&link.entries, &mut replies.entries);
            let (next, mut next_replies) = tokio::select! {
                biased;
                () = peer.process.replaced(link.first.called.process_id) => return Err(replaced()),
                next = seldom(self.maintain(&link, &mut replies.first)) => next?,
                result = self.forward(&link.first) => return result,
                result = self.carry_entries(entries, &mut replies.former_entries) => return result,
            };
            // Other RPCs on the old connections keep them open until they end.
            *peer.channel.write() = Some(next.connected(&lost));
            // The peer ends its side once it has taken all messages, so they stay in order.
            let Link { first: Stream { called, requests, .. }, entries, .. } = link;
            drop((requests, entries));
            let ended = timeout(SILENCE_MAX, replies.first.message())
                .await
                .map_err(|_| closed_by_peer())?;
            ended.map_err(|status| self.refused(&called, status))?;
            next_replies.former_entries = replies.former_entries.or(Some(replies.entries));
            (link, replies) = (next, next_replies);
        }
    }

    /// Pings the peer until the next link is open. Fails once the peer ends the first stream, which has these `replies`.
    async fn maintain(
        &self,
        link: &Link,
        replies: &mut Replies,
    ) -> Result<(Link, LinkReplies), Failure> {
        let Self { peer, handle, .. } = *self;
        let Stream { called, channel, .. } = &link.first;
        tokio::select! {
            biased;
            reply = replies.message() => {
                Err(reply.map_or_else(|status| self.refused(called, status), |_| closed_by_peer()))
            }
            next = self.successor(link) => next,
            never = measure_round_trips(PeerClient::new(channel.clone()), peer, handle) => match never {},
            never = fetch_digests(peer.id, handle) => match never {},
            never = disks::fetch(PeerClient::new(channel.clone()), peer.id, handle) => match never {},
        }
    }

    /// Sends entries on their own stream, after those of the former link, for as long as the peer reports progress.
    async fn carry_entries(
        &self,
        (stream, replies): (&Stream, &mut Replies),
        former: &mut Option<Replies>,
    ) -> Result<(), Failure> {
        let forward = async {
            if let Some(replies) = former {
                self.follow_reports(&stream.called, replies).await?;
                *former = None;
            }
            self.forward(stream).await
        };
        tokio::select! {
            biased;
            result = forward => result,
            ended = seldom(self.follow_reports(&stream.called, replies)) => ended.and(Err(closed_by_peer())),
            never = seldom(progress::send_empty_requests(&stream.requests)) => match never {},
        }
    }

    /// Waits until the peer ends a stream for entries. Fails once the peer reports no progress.
    async fn follow_reports(
        &self,
        called: &ListMembersReply,
        replies: &mut Replies,
    ) -> Result<(), Failure> {
        loop {
            let report = timeout(UNREPORTED_MAX, replies.message()).await;
            let report = report.map_err(|_| "the peer receives no entries".to_owned())?;
            if report.map_err(|status| self.refused(called, status))?.is_none() {
                return Ok(());
            }
        }
    }

    async fn open_link(&self, url: &str) -> Result<(Link, LinkReplies), Failure> {
        let (first, first_replies) = self.open(url, Lane::Urgent).await?;
        // This connection has no pings that would end the wait.
        let opened = timeout(2 * SILENCE_MAX, self.open(url, Lane::Entries)).await;
        let (entries, entry_replies) = opened.map_err(|elapsed| format!("{url}: {elapsed}"))??;
        if entries.called.process_id != first.called.process_id {
            return Err(replaced());
        }
        let replies =
            LinkReplies { first: first_replies, entries: entry_replies, former_entries: None };
        Ok((Link { url: url.to_owned(), first, entries }, replies))
    }

    /// Opens a stream. This resolves the host name again, because the address of a pod changes.
    ///
    /// The address from which a peer calls is never dialed, even while DNS is stale: the caller may be a copy.
    async fn open(&self, url: &str, lane: Lane) -> Result<(Stream, Replies), Failure> {
        let Self { peers, peer, handle } = *self;
        let at_url = |error| Failure::from(format!("{url}: {error}"));
        let dial = match lane {
            Lane::Entries => peers.security().dial_without_pings(url),
            Lane::Urgent => peers.security().dial(url),
        };
        let dial = dial.map_err(at_url)?;
        let connector = dial.connector.clone().with(|options| {
            options
                .initial_stream_window_size(WINDOW_BYTES)
                .initial_connection_window_size(WINDOW_BYTES)
        });
        let channel = connector.connect().await.map_err(at_url)?;
        let mut client =
            PeerClient::new(channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX);
        let called = identify(peers, peer, &mut client).await;
        let (called, voters) = called.map_err(|status| {
            connector.handshake_failure().map_or_else(|| status.into(), at_url)
        })?;
        let (requests, queued) = mpsc::channel(REQUESTS_AHEAD);
        let quota = Some(reports::own_quota(handle));
        let greeting = Some(Greeting { quota, ..peers.greeting(peer.id) });
        // Cannot fail: the receiver exists, and the channel is empty.
        let _ = requests.send(QueuedRequest { greeting, ..Default::default() }).await;
        let refused = |status| self.refused(&called, status);
        let mut request = Request::new(outgoing::body(queued));
        if lane == Lane::Entries {
            progress::announce(request.metadata_mut());
        }
        let response = match call_raft(channel.clone(), request).await {
            Ok(response) => response,
            Err(status) => {
                let is_shunned = peers.shuns(peer, (&called, &channel), &status, handle).await;
                return Err(if is_shunned { SHUNNED.to_owned().into() } else { refused(status) });
            }
        };
        let mut replies = response.into_inner();
        let accepted = replies.message().await.map_err(refused)?.ok_or_else(closed_by_peer)?;
        if let Err(refusal) = release::check(peer.id, &accepted.version) {
            if voters == [peer.id] {
                // Most members have nothing to send, so the timeout is the usual end.
                let _ = timeout(WITNESS_TIME, self.bear_witness(requests, replies)).await;
            }
            return Err(refusal.into());
        }
        level::check(peer.id, accepted.apply_level, handle.level().get())?;
        Ok((Stream { lane, dial, channel, called, voters, accepted, requests }, replies))
    }

    /// Sends the next heartbeats or vote requests to an only voter of an old release, which exits if it was rolled back.
    async fn bear_witness(&self, requests: mpsc::Sender<QueuedRequest>, mut replies: Replies) {
        let queued = self.peer.queue.take(Lane::Urgent, REQUEST_BYTES).await;
        let mut messages = queued.unwrap_or_default();
        messages.retain(|message| needs_several_voters(message.kind()));
        // Both fail only if the connection is lost. The peer ends its side once it has taken the messages.
        let _ = requests.send(QueuedRequest { messages, ..Default::default() }).await;
        drop(requests);
        let _ = replies.message().await;
    }

    /// Acts on a refusal by the process that answered with `called`.
    fn refused(&self, called: &ListMembersReply, status: Status) -> Failure {
        let Self { peers, peer, handle } = *self;
        match status.details() {
            REMOVED if !has_foreign_data(called, peer, handle) => {
                handle.queue().stop(Stop::Removed);
            }
            DATA_LOST if !peers.may_precede_restore(peer) => {
                peer.disowns.store(true, Ordering::Relaxed);
                if peers.is_disowned(&handle.members()) {
                    handle.queue().stop(Stop::DataLost);
                }
            }
            _ => {}
        }
        status.into()
    }

    /// Moves messages from the queue to the stream until the peer is removed. Dropping the future loses no message.
    async fn forward(&self, stream: &Stream) -> Result<(), Failure> {
        let mut sent_serial = None;
        loop {
            let space = stream.requests.reserve().await.map_err(|_| closed_by_peer())?;
            let Some(messages) = self.peer.queue.take(stream.lane, REQUEST_BYTES).await else {
                return Ok(());
            };
            // The entries of a rolled-back only voter would corrupt the log of an intact peer.
            if self.handle.is_behind(&stream.voters) {
                continue;
            }
            // The level rises before a message can have data of that level.
            let level = self.handle.level().get();
            level::check(self.peer.id, stream.accepted.apply_level, level)?;
            let bytes = messages.iter().map(|message| message.encoded_len() as u64).sum();
            self.peer.counts.sent_bytes.inc_by(bytes);
            let hints = self.handle.traced_entries().hints_for(&messages);
            let hints = hints.into_iter().map(super::convert::hint).collect();
            let lineage = self.peers.unsent_lineage(&mut sent_serial).map(Into::into);
            space.send(QueuedRequest { greeting: None, messages, level, hints, lineage });
        }
    }

    /// Waits until `link` is outdated and the next stream is open. Fails if the new TLS files reject the peer.
    ///
    /// A peer may refuse this member's new certificate until it has reloaded its own CA bundle. So `link` stays in use.
    async fn successor(&self, link: &Link) -> Result<(Link, LinkReplies), Failure> {
        let (security, mut is_logged) = (self.peers.security(), false);
        loop {
            beat::next().await;
            let listed = self.peer.listed_urls(self.handle);
            let same = listed.iter().filter(|url| is_same_address(url, &link.url));
            let url =
                same.max_by_key(|url| **url == link.url).or(listed.first()).unwrap_or(&link.url);
            let has_new_scheme = *url != link.url && is_same_address(url, &link.url);
            if !has_new_scheme && !security.is_stale(&link.first.dial) {
                continue;
            }
            let error = match timeout(SILENCE_MAX, self.open_link(url)).await {
                Ok(Ok(next)) => return Ok(next),
                Ok(Err(failure)) => failure.reason,
                Err(elapsed) => elapsed.to_string(),
            };
            security.recheck(&link.first.dial)?;
            if !std::mem::replace(&mut is_logged, true) {
                let peer = &*self.peer.label.read();
                tracing::warn!(
                    peer,
                    error,
                    "cannot renew the connection to a peer; keeping the old one"
                );
            }
        }
    }
}

fn replaced() -> Failure {
    "a new process has taken over the URL of the peer".to_owned().into()
}

fn closed_by_peer() -> Failure {
    "the peer closed the connection".to_owned().into()
}

/// Asks on this member's own connection to the listed URL, so that a copy of a peer cannot vote in that peer's name.
async fn fetch_digests(peer_id: u64, handle: &Handle) -> Infallible {
    loop {
        beat::next().await;
        handle.fetch_digests(peer_id).await;
    }
}

async fn measure_round_trips(
    mut client: PeerClient<Channel>,
    peer: &Peer,
    handle: &Handle,
) -> Infallible {
    let mut pings = tokio::time::interval(PING_INTERVAL);
    loop {
        pings.tick().await;
        let sent = Instant::now();
        // HTTP/2 notices a dead connection.
        if reports::ping(&mut client, peer.id, handle).await.is_ok() {
            peer.counts.round_trip_seconds.observe(sent.elapsed().as_secs_f64());
        }
    }
}

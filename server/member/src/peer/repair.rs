//! A repair on the wire: a starting member gets the state of a donor. `runtime::repair` has the rules.
//!
//! ```text
//! starting member                        donor
//! Repair.Donate: greeting, ticket   ->
//!                                   <-   ListMembers, at the listed URL of that member
//! "starting, process 7"             ->
//!                                   <-   Peer.State with the ticket, on the same connection
//! ```
//!
//! The state never travels as a response. So it reaches only the process at the member's listed URL, as all other data does,
//! and neither a stranger nor a copy of the data directory. The starting member takes only a state with its random ticket.
//! So the state comes from the process that it has asked at a listed URL.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_logic::replica::{PeerData, PeerState};
use quorate_proto::quoratepb::peer_client::PeerClient;
use quorate_proto::quoratepb::repair_client::RepairClient;
use quorate_proto::quoratepb::repair_server::Repair as RepairRpc;
use quorate_proto::quoratepb::{
    DonateReply, DonateRequest, Greeting, ListMembersRequest, PingRequest, StateRequest,
};
use quorate_storage::data_dir::APPLY_LEVEL;
use quorate_storage::state::StateHead;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use super::admission::{COPY, refusal};
use super::progress::Arrivals;
use super::service::{Member, Service, starting_state};
use super::state::{self, Destination, StateStorage};
use super::{PeerServer, Peers, SILENCE_MAX, level, release};
use crate::runtime::handle::Handle;
use crate::runtime::repair::StoreReport;

/// The metadata of `Peer.State` that has the ticket.
pub(super) const TICKET_KEY: &str = "quorate-ticket";
/// The metadata of the reply to `Ping` that has a [`StoreReport`], as a digit for each fact. A later release may append more.
const REPORT_KEY: &str = "quorate-store";
/// The longest wait for the first part of a state. A donor may need seconds for a million leases.
const FIRST_PART_TIMEOUT: Duration = Duration::from_secs(30);

/// The state that this starting member has asked for, with its ticket.
#[derive(Default)]
pub(super) struct Awaited(Mutex<Option<(String, oneshot::Sender<Arrived>)>>);

/// The call in which a donor sends its state.
struct Arrived {
    first: StateRequest,
    rest: (Streaming<StateRequest>, Arrivals),
    reply: oneshot::Sender<Result<(), Status>>,
}

impl Awaited {
    pub(super) fn has_ticket(&self, ticket: &[u8]) -> bool {
        self.0.lock().as_ref().is_some_and(|(awaited, _)| awaited.as_bytes() == ticket)
    }

    /// Passes the call of a donor on to the start, and waits for the result.
    pub(super) async fn deliver(
        &self,
        ticket: &[u8],
        (mut requests, arrivals): (Streaming<StateRequest>, Arrivals),
    ) -> Result<(), Status> {
        let refused = || Status::aborted("the member does not take this state");
        let awaited = self.0.lock().take_if(|(awaited, _)| awaited.as_bytes() == ticket);
        let (_, start) = awaited.ok_or_else(refused)?;
        let first = requests.message().await?.unwrap_or_default();
        let (reply, stored) = oneshot::channel();
        start.send(Arrived { first, rest: (requests, arrivals), reply }).map_err(|_| refused())?;
        stored.await.map_err(|_| refused())?
    }
}

/// A state that a donor has begun to send. Dropping it ends the transfer.
pub struct Donation {
    pub head: StateHead,
    pub level: u32,
    arrived: Arrived,
    /// The donor sends for as long as this call is open.
    request: JoinSet<Result<(), Status>>,
}

impl Donation {
    /// Stores the state as a received one.
    pub async fn store(mut self, storage: StateStorage) -> Result<(), Status> {
        let Arrived { first, rest, reply } = self.arrived;
        let stored = state::store(Arc::new(storage), &self.head, first, rest).await;
        // The donor needs the result only for its logs.
        let _ = reply.send(stored.clone());
        let _ = timeout(SILENCE_MAX, self.request.join_next()).await;
        stored
    }
}

impl PeerServer {
    /// Asks the member `donor_id` at `url` for its state. `own` describes this member, and `ticket` is secret.
    pub async fn request_state(
        &self,
        own: &Peers,
        (donor_id, url): (u64, &str),
        ticket: u64,
    ) -> Result<Donation, Status> {
        let dial = self.service.security.dial(url).map_err(Status::unavailable)?;
        let mut client = RepairClient::new(dial.connector.connect_lazy());
        let (start, arriving) = oneshot::channel();
        *self.service.awaited.0.lock() = Some((ticket.to_string(), start));
        let greeting = Some(Greeting { process_id: self.process_id(), ..own.greeting(donor_id) });
        let asked = DonateRequest { greeting, ticket, takes_compressed_rows: true };
        let donate = async move { client.donate(asked).await.map(drop) };
        let mut request = JoinSet::from_iter([donate]);

        let silent = || Status::unavailable("the peer has sent no state");
        let arrived = tokio::select! {
            Some(ended) = request.join_next() => Err(ended.ok().and_then(Result::err).unwrap_or_else(silent)),
            arrived = timeout(FIRST_PART_TIMEOUT, arriving) => {
                arrived.ok().and_then(Result::ok).ok_or_else(silent)
            }
        };
        *self.service.awaited.0.lock() = None;
        let arrived = arrived?;
        let head = state::head_from_wire(arrived.first.head.clone()).ok_or_else(silent)?;
        let Greeting { version, level, .. } = arrived.first.greeting.clone().unwrap_or_default();
        release::check(donor_id, &version)?;
        level::check(own.shared.member_id, APPLY_LEVEL, level)?;
        Ok(Donation { head, level, arrived, request })
    }
}

#[tonic::async_trait]
impl RepairRpc for Service {
    async fn donate(
        &self,
        request: Request<DonateRequest>,
    ) -> Result<Response<DonateReply>, Status> {
        let Member { peers, handle, .. } = self.member()?;
        let DonateRequest { greeting, ticket, takes_compressed_rows } = request.into_inner();
        // Without URLs, an unknown caller cannot become a guest.
        let greeting = Greeting { peer_urls: Vec::new(), ..greeting.unwrap_or_default() };
        peers.check_release(&greeting, handle)?;
        let peer = peers.find_caller(&greeting, handle)?;
        if handle.members().iter().all(|member| member.id != peer.id) {
            return Err(Status::unavailable("the peer does not list this member yet"));
        }
        if !handle.store_report().can_donate {
            let reason = "the store of the peer is corrupt, or was not compared since its upgrade";
            return Err(Status::failed_precondition(reason));
        }
        let busy = |_| Status::unavailable("the peer still sends an earlier state");
        let _donating = peer.state.donating.try_lock().map_err(busy)?;
        let channel =
            peers.call_back(peer.id, &peer.listed_urls(handle), greeting.process_id).await?;

        let capture = handle.capture().await;
        let capture = capture.map_err(|error| Status::unavailable(error.to_string()))?;
        capture.history.mark_transfer();
        let lost = CancellationToken::new();
        let _ends_transfer = lost.clone().drop_guard();
        let apply_level = greeting.apply_level;
        let destination = Destination {
            id: peer.id,
            channel,
            lost,
            apply_level,
            takes_compressed_rows,
            ticket: Some(ticket),
        };
        let sent = state::send(peers, destination, capture, handle).await;
        let bytes = sent.map_err(Status::aborted)?;
        let peer_id = format!("{:x}", peer.id);
        tracing::info!(peer_id, bytes, "sent a state snapshot to repair a member");
        Ok(Response::new(DonateReply {}))
    }
}

impl Peers {
    /// Returns a connection to the first of the listed `urls` at which the process `process_id` is starting.
    async fn call_back(
        &self,
        id: u64,
        urls: &[String],
        process_id: u64,
    ) -> Result<Channel, Status> {
        let data = PeerData::Cluster(self.shared.cluster_id);
        let expected = PeerState::Starting { process_id: Some(process_id), data };
        let mut original_runs = false;
        for url in urls {
            let connecting = async {
                let dial = self.security().dial_without_pings(url).ok()?;
                let channel = dial.connector.connect().await.ok()?;
                let mut client = PeerClient::new(channel.clone());
                let listed = client.list_members(ListMembersRequest {}).await;
                original_runs |= listed.as_ref().is_ok_and(|list| list.get_ref().member_id == id);
                let status = listed.err()?;
                (starting_state(&status)? == expected).then_some(channel)
            };
            if let Ok(Some(channel)) = timeout(SILENCE_MAX, connecting).await {
                return Ok(channel);
            }
        }
        let text = format!(
            "the peer does not find this process at the listed peer URL {}",
            urls.join(",")
        );
        Err(if original_runs { refusal(text, COPY) } else { Status::unavailable(text) })
    }

    /// Asks each connected peer for its report.
    pub async fn store_reports(&self) -> BTreeMap<u64, StoreReport> {
        let mut asked = JoinSet::new();
        for (&id, peer) in self.shared.peers.read().iter() {
            let Some(connected) = peer.channel.read().clone() else { continue };
            asked.spawn(async move {
                let mut client = PeerClient::new(connected.channel);
                let reply = timeout(SILENCE_MAX / 2, client.ping(PingRequest {})).await;
                Some((id, read_report(reply.ok()?.ok()?.metadata())?))
            });
        }
        asked.join_all().await.into_iter().flatten().collect()
    }
}

/// Writes the report of this member, which has no `handle` while it starts.
pub(super) fn write_report(handle: Option<&Handle>, metadata: &mut MetadataMap) {
    let has_disk =
        |handle: &&Handle| handle.status().log_sync.pending(Instant::now()) < SILENCE_MAX;
    let report = handle.filter(has_disk).map(Handle::store_report).unwrap_or_default();
    let facts = [report.is_serving, report.is_damaged, report.is_leaving, report.can_donate];
    let text = String::from_iter(facts.map(|holds| if holds { '1' } else { '0' }));
    metadata.insert(REPORT_KEY, text.parse().expect("the text is ASCII"));
}

fn read_report(metadata: &MetadataMap) -> Option<StoreReport> {
    let digits = metadata.get(REPORT_KEY)?.as_bytes().first_chunk()?;
    let [is_serving, is_damaged, is_leaving, can_donate] = digits.map(|digit| digit == b'1');
    Some(StoreReport { is_serving, is_damaged, is_leaving, can_donate })
}

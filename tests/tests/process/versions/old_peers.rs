//! A member refuses a peer that is more than one release older. The test `upgrade` repeats this with real old binaries.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use parking_lot::Mutex;
use quorate_harness::blocking::Client;
use quorate_harness::load::connect;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::greeting::{greeting, list_of};
use quorate_harness::wait::until;
use quorate_proto::quoratepb::ask_request::Question;
use quorate_proto::quoratepb::peer_client::PeerClient;
use quorate_proto::quoratepb::peer_server::{Peer, PeerServer};
use quorate_proto::quoratepb::repair_client::RepairClient;
use quorate_proto::quoratepb::{
    AskReply, AskRequest, DonateRequest, Greeting, ListMembersReply, ListMembersRequest, PingReply,
    PingRequest, RaftReply, RaftRequest, StateReply, StateRequest,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::{Outcome, quorate, runtime};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const OLD_VERSION: &str = "0.7.3";

/// Calls each RPC that has a greeting, and returns the refusals.
async fn refusals(channel: Channel, greeting: Greeting) -> [Option<Status>; 4] {
    let mut peer = PeerClient::new(channel.clone());
    let greeting = || Some(greeting.clone());
    let raft = RaftRequest { greeting: greeting(), ..RaftRequest::default() };
    let ask = AskRequest { greeting: greeting(), question: Some(Question::HashAt(0)) };
    let state = StateRequest { greeting: greeting(), ..StateRequest::default() };
    let donate = DonateRequest { greeting: greeting(), ..DonateRequest::default() };
    [
        peer.raft(tokio_stream::once(raft)).await.err(),
        peer.ask(ask).await.err(),
        peer.state(tokio_stream::once(state)).await.err(),
        RepairClient::new(channel).donate(donate).await.err(),
    ]
}

#[test]
fn each_call_of_an_old_member_is_refused_without_making_it_exit() -> Outcome {
    let mut cluster = Cluster::start_direct(&quorate(), 2)?;
    // An only voter would listen to an old caller, so the first member must have applied the promotion of the second.
    cluster.move_leader(1)?;
    Client::open(&cluster[0].url())?.put("key", "value")?;
    runtime()?.block_on(async {
        let channel = connect(&cluster[0].peer_url()).await?;
        let intact = greeting(&cluster[1], &cluster[0]).await?;
        let [raft, ask, ..] = refusals(channel.clone(), intact.clone()).await;
        ensure!(raft.is_none() && ask.is_none(), "{raft:?} {ask:?}");
        let wiped = Greeting { incarnation: !intact.incarnation, ..intact.clone() };
        for refusal in refusals(channel.clone(), wiped.clone()).await {
            assert_eq!(refusal.context("the call was accepted")?.details(), b"quorate: data lost");
        }

        let expected = format!("runs release 0.7, but members of version {VERSION} ");
        for caller in [intact, wiped] {
            let old = Greeting { version: OLD_VERSION.to_owned(), ..caller };
            for refusal in refusals(channel.clone(), old).await {
                let refusal = refusal.context("the call was accepted")?;
                assert_eq!(refusal.code(), Code::FailedPrecondition);
                assert!(refusal.message().contains(&expected), "{refusal}");
                assert!(refusal.details().is_empty(), "{refusal}");
            }
        }
        Ok(())
    })?;
    cluster.wait_log(0, "refused a peer of an old release")?;
    assert_eq!(cluster[0].log().matches("runs release 0.7").count(), 1);
    Ok(())
}

/// A process that accepts every greeting, as old releases do.
#[derive(Clone, Default)]
struct MockPeer(Arc<Mutex<MockState>>);

#[derive(Default)]
struct MockState {
    list: ListMembersReply,
    version: &'static str,
    list_calls: usize,
    greetings: usize,
    /// The Raft messages, and the calls that only a connected member makes.
    uses: usize,
}

impl MockPeer {
    fn note_use<T>(&self) -> Result<T, Status> {
        self.0.lock().uses += 1;
        Err(Status::unimplemented("this is a mock"))
    }
}

#[tonic::async_trait]
impl Peer for MockPeer {
    type RaftStream = ReceiverStream<Result<RaftReply, Status>>;

    async fn raft(
        &self,
        request: Request<Streaming<RaftRequest>>,
    ) -> Result<Response<Self::RaftStream>, Status> {
        let state = Arc::clone(&self.0);
        let (replies, outgoing) = mpsc::channel(1);
        tokio::spawn(async move {
            let mut requests = request.into_inner();
            state.lock().greetings += 1;
            let version = state.lock().version.to_owned();
            // Fails only if the caller has left.
            let _ = replies.send(Ok(RaftReply { version, ..RaftReply::default() })).await;
            while let Ok(Some(request)) = requests.message().await {
                state.lock().uses += request.messages.len();
            }
        });
        Ok(Response::new(ReceiverStream::new(outgoing)))
    }

    async fn list_members(
        &self,
        _: Request<ListMembersRequest>,
    ) -> Result<Response<ListMembersReply>, Status> {
        let mut state = self.0.lock();
        state.list_calls += 1;
        Ok(Response::new(state.list.clone()))
    }

    async fn ask(&self, _: Request<AskRequest>) -> Result<Response<AskReply>, Status> {
        self.note_use()
    }

    async fn state(
        &self,
        _: Request<Streaming<StateRequest>>,
    ) -> Result<Response<StateReply>, Status> {
        self.note_use()
    }

    async fn ping(&self, _: Request<PingRequest>) -> Result<Response<PingReply>, Status> {
        self.note_use()
    }
}

#[test]
fn member_sends_nothing_to_an_old_peer_until_its_upgrade() -> Outcome {
    const DIALS: usize = 5;
    let mut cluster = Cluster::start_direct(&quorate(), 2)?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let list = runtime.block_on(list_of(&cluster[1]))?;
    cluster.kill(1)?;
    // The member must have dropped its former link, whose calls could still reach the mock.
    until("the link ends", || Ok(cluster[0].metric("etcd_network_active_peers")? == 0.0))?;

    // Release 0.1 names neither its member nor its process.
    let mock = MockPeer::default();
    mock.0.lock().list = ListMembersReply { member_id: 0, process_id: 0, ..list.clone() };
    let address = cluster[1].peer_url().trim_start_matches("http://").parse()?;
    runtime
        .spawn(tonic::transport::Server::builder().serve(address, PeerServer::new(mock.clone())));
    until("the member dials", || Ok(mock.0.lock().list_calls >= DIALS))?;
    assert_eq!(mock.0.lock().greetings, 0);

    *mock.0.lock() = MockState { list, version: OLD_VERSION, ..MockState::default() };
    until("the member greets", || Ok(mock.0.lock().greetings >= DIALS))?;
    assert_eq!(mock.0.lock().uses, 0);
    for refusal in ["runs release 0.1", "runs release 0.7"] {
        cluster.wait_log(0, refusal)?;
        assert_eq!(cluster[0].log().matches(refusal).count(), 1, "{}", cluster[0].log());
    }

    mock.0.lock().version = VERSION;
    until("the member connects", || Ok(mock.0.lock().uses > 0))
}

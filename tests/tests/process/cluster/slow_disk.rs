//! A member whose disk is much slower than the others.

use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use parking_lot::Mutex;
use quorate_harness::login::Login;
use quorate_harness::process::Server;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::wait::until;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use tonic::{Code, Status, Streaming};

use crate::{Outcome, quorate};

/// The delay is far above the syncs of a busy machine, and far below the election timeout.
const SYNC_DELAY: Duration = Duration::from_millis(300);

/// A load balancer that passes each new connection to its current target, as a Kubernetes Service does.
pub(crate) struct Balancer {
    pub(crate) url: String,
    pub(crate) target: Arc<Mutex<SocketAddr>>,
}

impl Balancer {
    pub(crate) fn to(server: &Server) -> anyhow::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let url = format!("http://{}", listener.local_addr()?);
        let target = Arc::new(Mutex::new(server.address()));
        let current = Arc::clone(&target);
        std::thread::spawn(move || -> std::io::Result<()> {
            loop {
                let (client, _) = listener.accept()?;
                let member = TcpStream::connect(*current.lock())?;
                copy(client.try_clone()?, member.try_clone()?);
                copy(member, client);
            }
        });
        Ok(Self { url, target })
    }
}

fn copy(mut from: TcpStream, mut to: TcpStream) {
    std::thread::spawn(move || {
        // An error ends the connection, as its end does.
        let _ = std::io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Both);
    });
}

fn wait_rating(server: &Server, code: u16, rating: &str) -> Outcome {
    until(rating, || Ok(server.get("/diskz")? == (code, format!("{rating}\n"))))
}

/// Writes the key `k`, and returns the member that has responded.
pub(crate) fn put(client: &Login) -> anyhow::Result<u64> {
    let request = pb::PutRequest { key: "k".into(), ..Default::default() };
    let reply: pb::PutResponse = client.call("KV/Put", request)?;
    Ok(reply.header.context("a reply has a header")?.member_id)
}

/// One window without evidence clears a suspect disk, and an idle cluster then waits for its next write.
fn write_until_shedding(client: &Login, slow: &Server) -> Outcome {
    until("the member sheds", || {
        put(client)?;
        Ok(slow.get("/diskz")?.0 == 503)
    })
}

pub(crate) fn watch(
    client: &Login,
    key: &'static str,
) -> anyhow::Result<Streaming<pb::WatchResponse>> {
    let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut watch: Streaming<pb::WatchResponse> = client.open("Watch/Watch", create)?;
    ensure!(client.next(&mut watch)?.created);
    Ok(watch)
}

#[test]
fn slow_leader_gives_up_leadership_and_clients() -> Outcome {
    let cluster = Cluster::start_direct(&quorate().patient(), 3)?;
    let slow = cluster.leader()?;
    let healthy = cluster.others(slow)[0];
    let balancer = Balancer::to(&cluster[slow])?;
    let balanced = Login::anonymous(&balancer.url)?;
    let direct = Login::anonymous(&cluster[slow].url())?;
    let mut balanced_watch = watch(&balanced, "later")?;
    let mut direct_watch = watch(&direct, "later")?;
    let slow_id = put(&balanced)?;
    *balancer.target.lock() = cluster[healthy].address();

    let disk = cluster[slow].slow_disk(SYNC_DELAY)?;
    write_until_shedding(&direct, &cluster[slow])?;
    let ended = balanced.next(&mut balanced_watch).err().context("the watch got an event")?;
    let ended = ended.downcast::<Status>()?;
    ensure!(ended.code() == Code::Unavailable && ended.message().contains("slow"), "{ended}");
    until("the client moves", || Ok(put(&balanced)? != slow_id))?;
    until("another member leads", || Ok(cluster.leader()? != slow))?;
    ensure!(cluster[slow].metric("quorate_slow_disk_transfers_total")? >= 1.0);

    // The client that knows only the slow member keeps its watch.
    direct.put("later", "v")?;
    ensure!(direct.next(&mut direct_watch)?.events.len() == 1);
    for path in ["/livez", "/readyz"] {
        ensure!(cluster[slow].get(path)?.0 == 200, "{path}");
    }

    // Every member names the slow one.
    let series = format!("quorate_member_disk_slow{{member=\"m{slow}\"");
    for member in 0..3 {
        until("the metric names the member", || Ok(cluster[member].metric(&series)? == 1.0))?;
        let names = |line: &str| line.contains("much slower") && line.contains(&format!("m{slow}"));
        until("the log names the member", || Ok(cluster[member].log().lines().any(names)))?;
    }
    wait_rating(&cluster[slow], 503, "shedding")?;
    drop(disk);
    wait_rating(&cluster[slow], 200, "ok")
}

#[test]
fn slow_follower_is_no_successor_but_fills_in() -> Outcome {
    let mut cluster = Cluster::start_direct(&quorate().patient(), 3)?;
    let leader = cluster.leader()?;
    // Among equal logs, a leader prefers the highest ID.
    let mut followers = cluster.others(leader);
    let id = |member: usize| cluster.status(member).ok()?.header.map(|header| header.member_id);
    followers.sort_by_key(|member| id(*member));
    let [healthy, slow] = followers[..] else { unreachable!("there are two followers") };
    let _disk = cluster[slow].slow_disk(SYNC_DELAY)?;
    write_until_shedding(&Login::anonymous(&cluster[leader].url())?, &cluster[slow])?;

    cluster.terminate(leader)?;
    ensure!(cluster.leader_among(&followers)? == healthy);
    wait_rating(&cluster[slow], 200, "slow")?;
    put(&Login::anonymous(&cluster[slow].url())?).map(drop)
}

#[test]
fn flag_leaves_slow_leader_alone() -> Outcome {
    let program = quorate().patient().with(&["--quorate-avoid-slow-disks=false"]);
    let cluster = Cluster::start_direct(&program, 3)?;
    let slow = cluster.leader()?;
    let client = Login::anonymous(&cluster[slow].url())?;
    let _disk = cluster[slow].slow_disk(SYNC_DELAY)?;
    // These syncs take longer than the detection would.
    (0..40).try_for_each(|_| put(&client).map(drop))?;
    ensure!(cluster.leader()? == slow);
    ensure!(cluster[slow].get("/diskz")? == (200, "ok\n".to_owned()));
    Ok(())
}

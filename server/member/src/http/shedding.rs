//! Moves connected clients away from a member with a slow disk, and on request from a cut-off member.
//!
//! The member cannot know when a load balancer has stopped choosing it. So it asks its clients to reconnect in *rounds*,
//! which become rarer. HTTP/2 has GOAWAY for that: open calls finish, and new calls use a new connection.
//!
//! No connection and no call is ever refused, so a client that returns to this member is served. A client that has dialed
//! this member's own address would certainly return, and is left alone.
//!
//! gRPC watches end with `UNAVAILABLE` a second after the GOAWAY, and etcd's clients resume them. A stream stays while one of
//! its watchers has had no response since the compacted revision, because that watcher could not resume. A cut-off
//! member ends that stream too, because its watchers would get no event. Lease renewals, locks,
//! downloads and watches of the JSON gateway stay on their connections.
//!
//! Before its removal, a member starts a single round that ends all those streams too, as a stop does.

use std::convert::Infallible;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::poll_immediate;
use http::Request;
use http::uri::Authority;
use hyper_util::server::graceful::GracefulConnection;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;

use super::link::authority;
use crate::config::Url;
use crate::grpc::EndOfWatch;
use crate::net::{Account, Stream};
use crate::runtime::handle::Handle;

/// The time between two checks whether the member sheds.
const POLL: Duration = Duration::from_millis(500);
/// The longest pause after a round.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// The time for a GOAWAY to arrive. A watch that ended earlier would resume on the same connection.
const GOAWAY_ARRIVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reason {
    SlowDisk,
    CutOff,
}

impl Reason {
    fn of(handle: &Handle) -> Option<Self> {
        let slow_disk = handle.disks().is_shedding().then_some(Self::SlowDisk);
        handle.disconnects_clients().then_some(Self::CutOff).or(slow_disk)
    }

    /// Returns the pause after a round, which follows the first round by `elapsed`.
    fn pause(self, elapsed: Duration) -> Duration {
        match self {
            Self::SlowDisk => (elapsed / 2).clamp(Duration::from_secs(10), PAUSE_MAX),
            // A client that has returned to this member is not served at all.
            Self::CutOff => (elapsed / 8).clamp(Duration::from_secs(2), PAUSE_MAX),
        }
    }
}

/// The streams that a round ends.
#[derive(Clone, Copy, Default)]
enum Ending {
    #[default]
    Watches,
    AllStreams,
}

/// Signals the rounds to all connections.
#[derive(Default)]
pub struct Shedding {
    rounds: watch::Sender<Ending>,
    /// The addresses that the member list has for this member.
    advertised: Vec<Authority>,
}

impl Shedding {
    pub fn new(advertised: &[Url]) -> Self {
        let address = |url: &Url| url.as_str().split_once("://")?.1.parse().ok();
        Self { advertised: advertised.iter().filter_map(address).collect(), ..Self::default() }
    }

    /// Asks each client that can reach another member to go there with all its calls.
    pub fn move_all(&self) {
        self.rounds.send_replace(Ending::AllStreams);
    }

    /// Starts rounds whenever the member sheds.
    pub async fn run(self: Arc<Self>, handle: Handle) -> Infallible {
        loop {
            match Reason::of(&handle) {
                Some(reason) => self.shed(reason, &handle).await,
                None => sleep(POLL).await,
            }
        }
    }

    /// Starts rounds for as long as `reason` holds.
    async fn shed(&self, reason: Reason, handle: &Handle) {
        match reason {
            Reason::SlowDisk => {
                tracing::warn!("asking clients to use other members, because this disk is slow");
            }
            Reason::CutOff => {
                tracing::warn!(
                    "asking clients to use other members, because this member is cut off"
                );
            }
        }
        let began = Instant::now();
        let mut next_round = began;
        while Reason::of(handle) == Some(reason) {
            if Instant::now() >= next_round {
                self.rounds.send_replace(Ending::Watches);
                next_round = Instant::now() + reason.pause(began.elapsed());
            }
            sleep(POLL).await;
        }
        tracing::info!("no longer asking clients to use other members");
    }

    /// Returns whether a client that has dialed `dialed`, and has reached the socket `local`, means this very member.
    fn is_own(&self, dialed: &Authority, local: SocketAddr) -> bool {
        let host = dialed.host().trim_matches(['[', ']']);
        let local_ip = local.ip().to_canonical();
        let has_own_port = dialed.port_u16() == Some(local.port());
        // `etcd gateway` listens on the client's loopback address, by default with the same port as the members. So only
        // the socket shows whether such a client has reached this member directly, whatever this member advertises.
        if has_own_port && is_localhost(host) {
            return local_ip == Ipv4Addr::LOCALHOST || local_ip == Ipv6Addr::LOCALHOST;
        }
        // A search domain lets clients use a shorter or a longer form of a DNS name.
        let extends = |long: &str, short: &str| {
            long.strip_prefix(short).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        };
        let is_advertised = self.advertised.iter().any(|own| {
            let is_same_host =
                extends(own.host(), dialed.host()) || extends(dialed.host(), own.host());
            is_same_host && own.port_u16() == dialed.port_u16()
        });
        is_advertised || (has_own_port && host.parse() == Ok(local_ip))
    }
}

/// Returns whether a connection to `host` goes to 127.0.0.1 or ::1.
fn is_localhost(host: &str) -> bool {
    let names = ["localhost", "localhost.localdomain", "127.0.0.1", "::1", "0.0.0.0", "::"];
    names.iter().any(|name| host.trim_end_matches('.').eq_ignore_ascii_case(name))
}

/// A connection of hyper. With hyper's own type in a future, the compiler cannot prove that the future is `Send`.
pub(super) trait Connection<T>: Future<Output = T> + Send {
    fn ask_to_close(self: Pin<&mut Self>);
}

impl<C: GracefulConnection + Send> Connection<Result<(), C::Error>> for C {
    fn ask_to_close(self: Pin<&mut Self>) {
        self.graceful_shutdown();
    }
}

/// The part of one connection in the rounds.
pub(super) struct Client {
    shedding: Arc<Shedding>,
    /// `None` for a Unix socket, which leads only to this member.
    local: Option<SocketAddr>,
    /// Whether a new connection of this client may reach another member. The first request decides.
    can_move: OnceLock<bool>,
    moved: CancellationToken,
}

impl Client {
    pub(super) fn new(shedding: Arc<Shedding>, stream: &Stream) -> Self {
        let local = match stream {
            Either::Left(tcp) => tcp.local_addr().ok(),
            Either::Right(_) => None,
        };
        Self { shedding, local, can_move: OnceLock::new(), moved: CancellationToken::new() }
    }

    /// Notes the address that the client has dialed, and lets a watch end once its connection has moved.
    ///
    /// A watch never finishes, so it would get its events from the slow disk for ever. Clients resume a watch at its
    /// revision, as after a restart of the member. Other streams stay: renewals need no disk, and the rest finish.
    pub(super) fn observe<B>(&self, request: &mut Request<B>) {
        let can_move = *self.can_move.get_or_init(|| {
            let ends = authority(request).zip(self.local);
            ends.is_some_and(|(dialed, local)| !self.shedding.is_own(&dialed, local))
        });
        if can_move && request.uri().path() == EndOfWatch::PATH {
            request.extensions_mut().insert(EndOfWatch(self.moved.clone()));
        }
    }

    /// Runs a connection to its end. Asks the client to close it in the next round, or once `stop` is true.
    pub(super) async fn serve<T>(
        &self,
        mut connection: Pin<Box<dyn Connection<T> + '_>>,
        mut stop: watch::Receiver<bool>,
        account: &Account,
    ) -> T {
        // Before its first turn, hyper would close the connection, although the client has sent a request.
        if let Some(end) = poll_immediate(&mut connection).await {
            return end;
        }
        let round = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => None,
            ending = self.next_round() => Some(ending),
            end = &mut connection => return end,
        };
        connection.as_mut().ask_to_close();
        if let Some(ending) = round {
            if let Ok(end) = tokio::time::timeout(GOAWAY_ARRIVAL, &mut connection).await {
                return end;
            }
            match ending {
                Ending::Watches => self.moved.cancel(),
                Ending::AllStreams => account.announce_stop(),
            }
        }
        connection.await
    }

    /// Waits for a round in which this client can move.
    async fn next_round(&self) -> Ending {
        let mut rounds = self.shedding.rounds.subscribe();
        // `self` holds the sender, so the channel stays open.
        while rounds.changed().await.is_ok() && self.can_move.get() != Some(&true) {}
        *rounds.borrow()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shared_addresses_are_shed() {
        let shedding = Shedding::new(&[Url::parse("https://db-0.db-peers.shop.svc:2379").unwrap()]);
        let local = "[::ffff:10.0.0.7]:2379".parse().unwrap();
        for (dialed, is_own) in [
            ("db-0.db-peers.shop.svc:2379", true),
            ("db-0.db-peers:2379", true),
            ("db-0.db-peers.shop.svc.cluster.local:2379", true),
            ("10.0.0.7:2379", true),
            ("localhost:2379", false),
            ("db:2379", false),
            ("db.shop.svc:2379", false),
            ("db-peers.shop.svc:2379", false),
            ("10.96.0.3:2379", false),
            ("10.0.0.7:32379", false),
            ("db.example.org", false),
        ] {
            assert_eq!(shedding.is_own(&dialed.parse().unwrap(), local), is_own, "{dialed}");
        }
    }

    #[test]
    fn localhost_is_own_only_on_its_socket() {
        for advertised in ["http://10.0.0.7:2379", "http://localhost:2379", "http://127.0.0.1:2379"]
        {
            let shedding = Shedding::new(&Url::parse_list(advertised).unwrap());
            for dialed in ["localhost:2379", "LocalHost.:2379", "127.0.0.1:2379", "[::1]:2379"] {
                for (local, is_own) in [
                    ("127.0.0.1:2379", true),
                    ("[::ffff:127.0.0.1]:2379", true),
                    ("[::1]:2379", true),
                    ("10.0.0.7:2379", false),
                    ("127.0.0.2:2379", false),
                ] {
                    let found = shedding.is_own(&dialed.parse().unwrap(), local.parse().unwrap());
                    assert_eq!(found, is_own, "{advertised} {dialed} {local}");
                }
            }
        }
    }
}

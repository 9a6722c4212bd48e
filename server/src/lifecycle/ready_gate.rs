//! Decides when a started member begins to serve clients.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_base::platform;
use quorate_member::http::Services;
use quorate_member::runtime::handle::{Handle, RequestError, Stop};
use tokio::sync::watch;

use super::corruption;

/// Longest time that calls wait for a leader after a start, as in etcd.
const LEADER_WAIT: Duration = Duration::from_secs(5);

/// Holds back the calls that clients send before the member serves.
pub(super) struct ReadyGate {
    pub(super) services_sender: watch::Sender<Option<Services>>,
    pub(super) services: Services,
    /// Whether the keys must equal those of the other members.
    pub(super) checks_keys: bool,
}

impl ReadyGate {
    /// Admits calls once there is a leader and this member has applied what was committed.
    ///
    /// A client that is told `no leader` gives up its watch, so calls wait during the first election.
    /// If there is no leader after [`LEADER_WAIT`], calls are admitted and get that error. But while this member
    /// only lags, it shows only its status pages, because clients do better with another one.
    pub(super) async fn open_once_led(self, handle: Handle, addresses: Vec<String>) {
        let raft = &handle.status().raft;
        let show = |admits_calls| {
            let services = Services { admits_calls, ..self.services.clone() };
            self.services_sender.send_replace(Some(services));
        };
        let mut led = pin!(is_led(&handle));
        let is_led = loop {
            match tokio::time::timeout(LEADER_WAIT, &mut led).await {
                Ok(is_led) => break is_led,
                Err(_) => show(raft.leader_id.load(Ordering::Relaxed) == 0),
            }
        };
        if !is_led {
            return;
        }
        let mut checked = pin!(async {
            // People count on a ready member when they stop another one.
            let awaits_vote = || raft.awaits_vote.load(Ordering::Relaxed) || is_forming(&handle);
            wait_while(awaits_vote, &handle).await;
            !self.checks_keys || corruption::is_intact(&handle).await
        });
        let is_intact = match tokio::time::timeout(LEADER_WAIT, &mut checked).await {
            Ok(is_intact) => is_intact,
            Err(_) => {
                show(true);
                checked.await
            }
        };
        if !is_intact {
            let reason = "the keys of this member differ from those of other members";
            handle.queue().stop(Stop::Damaged(reason.to_owned()));
            return;
        }
        handle.status().ready.store(true, Ordering::Relaxed);
        show(true);
        for address in addresses {
            tracing::info!(address, "ready to serve client requests");
        }
        if let Some(socket) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) {
            // The send blocks while the queue of the service manager is full.
            tokio::task::spawn_blocking(move || {
                if let Err(error) = notify_ready(&socket) {
                    let socket = socket.display();
                    tracing::warn!(%socket, %error, "cannot report readiness to NOTIFY_SOCKET");
                }
            });
        }
    }
}

/// Reports readiness to a service manager, as in `sd_notify(3)`. A leading `@` names an abstract socket.
fn notify_ready(socket: &OsStr) -> io::Result<()> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => platform::abstract_socket(name),
        None => SocketAddr::from_pathname(socket),
    }?;
    UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address).map(drop)
}

/// Returns whether the other initial members have not joined yet. Until then, a write would be on one disk only.
fn is_forming(handle: &Handle) -> bool {
    let status = handle.status();
    let own_id = status.member_id.load(Ordering::Relaxed);
    status.raft.is_only_voter.load(Ordering::Relaxed)
        && handle.view().current_revision() == 1
        && handle.members().iter().any(|member| member.id != own_id && !member.is_learner)
}

/// Waits while `holds` is true and the member runs.
async fn wait_while(holds: impl Fn() -> bool, handle: &Handle) {
    const POLL: Duration = Duration::from_millis(10);
    while handle.linearize().await != Err(RequestError::Stopped) && holds() {
        tokio::time::sleep(POLL).await;
    }
}

/// Waits until a leader has confirmed what is committed. Returns false if the member stops before.
async fn is_led(handle: &Handle) -> bool {
    // A timeout means that there is no leader yet.
    while let Err(error) = handle.linearize().await {
        if error == RequestError::Stopped {
            return false;
        }
        tokio::task::yield_now().await;
    }
    true
}

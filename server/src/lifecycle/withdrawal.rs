//! The first part of an orderly stop: the member gives up its leadership and its clients.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_member::peer::Peers;
use quorate_member::runtime::handle::{Handle, RequestError};

use super::Listeners;

/// The time between two questions whether the peers still serve clients. The shortest lease lasts 2 s.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct Withdrawal {
    pub(super) handle: Handle,
    pub(super) peers: Peers,
    pub(super) listeners: Listeners,
    pub(super) election_timeout: Duration,
}

impl Withdrawal {
    /// Transfers the leadership, and finishes the open calls.
    pub(super) async fn run(self) {
        let Self { handle, peers, listeners, election_timeout } = self;
        hand_over(&handle, election_timeout).await;
        let has_followed = !handle.is_leader();
        // Closing the listeners ends all keep-alive streams. Leases must not run out before a peer is known to take them.
        handle.note_closed_ports(&BTreeMap::new());
        let closing = async {
            listeners.close().await;
            // The calls can take longer than an election.
            if has_followed && handle.is_leader() {
                hand_over(&handle, election_timeout).await;
            }
        };
        tokio::select! {
            () = closing => {}
            never = follow_peers(&handle, &peers) => match never {},
        }
    }
}

/// Keeps telling the owner thread whether a peer can forward renewals. All members may be stopping at once.
async fn follow_peers(handle: &Handle, peers: &Peers) -> Infallible {
    loop {
        handle.note_closed_ports(&peers.store_reports().await);
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

/// Hands leadership over, so that the other members need no election timeout to notice the end of this one.
async fn hand_over(handle: &Handle, election_timeout: Duration) {
    let moved =
        tokio::time::timeout(Handle::HAND_OVER_TIMEOUTS * election_timeout, handle.hand_over());
    match moved.await.unwrap_or(Err(RequestError::Timeout)) {
        Ok(Ok(())) => {
            let leader_id = handle.status().raft.leader_id.load(Ordering::Relaxed);
            tracing::info!(leader_id = format_args!("{leader_id:x}"), "handed leadership over");
        }
        // This member does not lead, or leads alone.
        Ok(Err(_)) => {}
        Err(error) => tracing::warn!(%error, "stopping without a successor"),
    }
}

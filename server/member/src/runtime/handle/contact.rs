//! The contact of this member with its cluster, for requests that wait in front of Raft.
//!
//! Such requests count time by the ticks of the owner thread, so the simulator runs the same code as a server.

use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use quorate_logic::replica::{Contact, Replica};
use tokio::sync::{Notify, watch};

use super::{Handle, RequestError};
use crate::config::WhenCutOff;
use crate::telemetry::stages::{self, Stage};

/// The contact at a moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Standing {
    pub(crate) contact: Contact,
    /// See [`Replica::is_in_quorum`].
    pub(crate) is_in_quorum: bool,
    /// The sum of all ticks. It is published only while the contact is doubtful or lost.
    pub(crate) clock_ms: u64,
}

#[derive(Default)]
pub(super) struct SharedContact {
    /// Signals that the status names another leader, or none.
    pub(super) leader_changed: Notify,
    standing: watch::Sender<Standing>,
    when_cut_off: OnceLock<WhenCutOff>,
    /// This member stops, and neither its own client ports nor those of a peer accept renewals.
    pub(super) takes_no_renewals: AtomicBool,
}

impl Handle {
    pub(crate) fn when_cut_off(&self) -> WhenCutOff {
        self.shared.contact.when_cut_off.get().copied().unwrap_or_default()
    }

    /// Sets the reaction, before the member serves.
    pub fn set_when_cut_off(&self, reaction: WhenCutOff) {
        self.shared.contact.when_cut_off.get_or_init(|| reaction);
    }

    /// Returns whether this member is cut off, and asks its clients to reconnect for that reason.
    pub(crate) fn disconnects_clients(&self) -> bool {
        self.when_cut_off() == WhenCutOff::Disconnect && self.standing().contact == Contact::Lost
    }

    /// Returns the time for which a request waits in Raft.
    pub(crate) fn request_timeout_ms(&self) -> u64 {
        /// The simulator has no timers, and counts as many ticks as a server does by default.
        const DEFAULT_MS: u64 = 7000;
        self.shared.parts.request_timeout.map_or(DEFAULT_MS, |timeout| timeout.as_millis() as u64)
    }

    pub(crate) fn standing(&self) -> Standing {
        *self.shared.contact.standing.borrow()
    }

    /// Waits for a standing in which `ends` holds. Without a contact, each tick brings a new standing.
    ///
    /// # Errors
    /// [`RequestError::Timeout`] if the owner thread hangs.
    pub(crate) async fn await_standing(
        &self,
        ends: impl Fn(Standing) -> bool,
    ) -> Result<Standing, RequestError> {
        let mut standings = self.shared.contact.standing.subscribe();
        let _stage = stages::during(Stage::Leader);
        loop {
            let standing = *standings.borrow_and_update();
            if ends(standing) {
                return Ok(standing);
            }
            let changed = async { standings.changed().await.map_err(|_| RequestError::Stopped) };
            self.in_time(changed).await?;
        }
    }

    /// Waits until this member is cut off, however long that takes.
    pub async fn cut_off(&self) {
        self.reach_standing(|standing| standing.contact == Contact::Lost).await;
    }

    /// As [`Handle::await_standing`], without a timeout.
    pub(crate) async fn reach_standing(&self, ends: impl FnMut(&Standing) -> bool) {
        let mut standings = self.shared.contact.standing.subscribe();
        // Cannot fail: `self` holds the sender.
        let _ = standings.wait_for(ends).await;
    }

    /// Returns whether this member knows a leader. Waits for the end of an election, unless the member is cut off.
    pub(crate) async fn has_leader(&self) -> bool {
        let knows_leader = || self.status().raft.leader_id.load(Relaxed) != 0;
        if knows_leader() {
            return true;
        }
        let is_hopeless = |contact| matches!(contact, Contact::Never | Contact::Lost);
        // Without the box, each call would carry the memory of the rare case.
        let _ = Box::pin(self.await_standing(|it| knows_leader() || is_hopeless(it.contact))).await;
        knows_leader()
    }

    /// Publishes the contact after the leader's ID. Only the owner thread calls this.
    pub(in crate::runtime) fn publish_contact(&self, replica: &Replica, clock_ms: u64) {
        let contact = replica.contact();
        let is_awaited = matches!(contact, Contact::Doubtful | Contact::Lost);
        let standing = Standing {
            contact,
            is_in_quorum: replica.is_in_quorum(),
            clock_ms: if is_awaited { clock_ms } else { 0 },
        };
        let former = self.standing();
        if standing == former {
            return;
        }
        self.shared.contact.standing.send_replace(standing);
        match (former.contact == Contact::Lost, contact == Contact::Lost) {
            (false, true) => tracing::warn!("this member is cut off, or the cluster has no quorum"),
            (true, false) => tracing::info!("this member reaches a quorum again"),
            _ => {}
        }
    }
}

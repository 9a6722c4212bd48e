//! A running member whose state store is damaged: it sets its marker, transfers the leadership, and waits for its turn.
//!
//! `runtime::repair` has the rules, and `repair` the start that follows.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use super::ServerError;
use super::repair::{NO_SPACE, RELAPSE, blocking, given_up, now_s};
use crate::member::peer::Peers;
use crate::member::runtime::handle::Handle;
use crate::member::runtime::repair::{Marker, StoreReport, remember_peers};
use crate::member::runtime::{RunError, Setup};
use crate::storage::state::panics::DamagedFile;
use crate::telemetry::Metrics;

/// The reason with which a member ends if its process has to restart.
pub(super) const RESTART: &str = "the member restarts to repair its state store";

/// The time between two rounds of a member, and of one that has announced its restart.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
const ANNOUNCED_INTERVAL: Duration = Duration::from_millis(20);
/// An intact member needs reports only for its scrub.
const INTACT_REPORTS_INTERVAL: Duration = Duration::from_secs(30);
/// A transfer that fails holds all writes for an election timeout.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(30);
/// The pause after a start without a donor, which doubles with each further one.
const PAUSE_FIRST: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(3600);

/// The running member, for the panic hook.
static RUNNING: OnceLock<(Arc<Setup>, Handle)> = OnceLock::new();

/// Marks the store after a panic of redb that cannot be caught. Returns whether the process should restart for its repair.
#[doc(hidden)]
pub fn mark_after_panic(damaged: &DamagedFile) -> bool {
    let Some((setup, handle)) = RUNNING.get() else { return false };
    let Ok(mut marker) = Marker::read(setup) else { return false };
    let can_help = matches!(damaged, DamagedFile::Store { .. }) && handle.can_be_repaired();
    let is_first = !std::mem::replace(&mut marker.is_fatal, true);
    marker.damage = Some(damaged.to_string());
    marker.generation = None;
    can_help && is_first && marker.write(setup).is_ok()
}

pub(super) struct DamageMonitor {
    setup: Arc<Setup>,
    pub(super) handle: Handle,
    peers: Peers,
    marker: Marker,
    /// Orders the writes of the marker. A write outlasts a cancelled [`DamageMonitor::turn`].
    writing: Arc<tokio::sync::Mutex<()>>,
    /// The peer URLs in the data directory.
    remembered: Option<Vec<String>>,
    transfers: usize,
    next_transfer: Instant,
}

impl DamageMonitor {
    /// Call this before the member answers its peers, so that a marked member never donates.
    pub(super) fn new(
        setup: Arc<Setup>,
        handle: Handle,
        peers: Peers,
        marker: Marker,
        metrics: &Metrics,
    ) -> Self {
        handle.enable_repairs();
        RUNNING.get_or_init(|| (setup.clone(), handle.clone()));
        if let Some(reason) = &marker.damage {
            handle.report_damage(reason);
        }
        metrics.repair.repaired_seconds.set(marker.repaired_s.unwrap_or(0).cast_signed());
        Self {
            setup,
            handle,
            peers,
            marker,
            writing: Arc::default(),
            remembered: None,
            transfers: 0,
            next_transfer: Instant::now(),
        }
    }

    /// Returns once the member is damaged, and the others can spare it.
    pub(super) async fn turn(&mut self) {
        let pause = |earlier: u32| PAUSE_FIRST.saturating_mul(2_u32.saturating_pow(earlier));
        let pause = self.marker.attempts.checked_sub(1).map_or(Duration::ZERO, pause);
        let earliest_turn = Instant::now() + pause.min(PAUSE_MAX);
        let mut asked = Instant::now();
        loop {
            let has_announced = self.handle.store_report().is_leaving;
            tokio::time::sleep(if has_announced { ANNOUNCED_INTERVAL } else { ROUND_INTERVAL })
                .await;
            self.remember_peers().await;
            self.mark().await;
            let is_damaged = self.marker.damage.is_some();
            if !is_damaged && asked.elapsed() < INTACT_REPORTS_INTERVAL {
                continue;
            }

            asked = Instant::now();
            let of_old_release = StoreReport { is_serving: true, ..StoreReport::default() };
            let reports = self.peers.store_reports().await.into_iter();
            let reports =
                reports.map(|(id, report)| (id, report.unwrap_or(of_old_release))).collect();
            if self.handle.take_reports(&reports, is_damaged && asked >= earliest_turn) {
                return;
            }
            if is_damaged && self.handle.is_leader() && asked >= self.next_transfer {
                self.transfer_leadership(&reports).await;
            }
        }
    }

    /// Returns the reason with which the member ends in its turn.
    pub(super) async fn leave(mut self) -> ServerError {
        let relapse = self.marker.is_relapse(now_s()).then_some(RELAPSE);
        let obstacle = relapse.or(self.marker.lacks_space.then_some(NO_SPACE));
        self.marker.given_up = obstacle.map(str::to_owned);
        match (self.write_marker().await, obstacle) {
            (Err(error), _) => {
                RunError::Damaged(format!("the state store is corrupt, and {error}")).into()
            }
            (Ok(()), Some(obstacle)) => given_up(&self.setup, obstacle).into(),
            (Ok(()), None) => restart(),
        }
    }

    /// Takes the error with which the member has ended. Fatal damage becomes one restart, which never repeats without a repair.
    pub(super) async fn fail(mut self, error: RunError) -> ServerError {
        let restarts = self.handle.has_ended_for_repair(&error) && !self.marker.is_fatal;
        self.mark().await;
        self.marker.is_fatal = true;
        if restarts && self.write_marker().await.is_ok() { restart() } else { error.into() }
    }

    /// Persists a new finding.
    pub(super) async fn mark(&mut self) {
        let Some(damage) = self.handle.damage().filter(|_| self.marker.damage.is_none()) else {
            return;
        };
        self.marker.damage = Some(damage.to_owned());
        if let Err(error) = self.write_marker().await {
            tracing::error!(%error, "cannot mark the state store as corrupt");
        }
    }

    async fn write_marker(&self) -> Result<(), ServerError> {
        let setup = self.setup.clone();
        let marker = self.marker.clone();
        let writing = Arc::clone(&self.writing).lock_owned().await;
        blocking(move || {
            let _writing = writing;
            marker.write(&setup)
        })
        .await
    }

    async fn remember_peers(&mut self) {
        let members = self.handle.members();
        let others = members.iter().filter(|member| member.id != self.setup.member.id);
        let urls: Vec<String> = others.flat_map(|member| member.peer_urls.clone()).collect();
        if self.remembered.as_ref() == Some(&urls) {
            return;
        }
        self.remembered = Some(urls.clone());
        let setup = self.setup.clone();
        if let Err(error) = blocking(move || remember_peers(&setup, &urls)).await {
            tracing::warn!(%error, "cannot persist the peer URLs for a repair");
        }
    }

    /// Asks the intact voters in turn to lead, because a damaged leader cannot send state snapshots.
    async fn transfer_leadership(&mut self, reports: &BTreeMap<u64, StoreReport>) {
        let is_intact = |report: &StoreReport| report.is_serving && !report.is_damaged;
        let members = self.handle.members();
        let voters = members.iter().filter(|member| !member.is_learner).map(|member| member.id);
        let intact: Vec<u64> = voters.filter(|id| reports.get(id).is_some_and(is_intact)).collect();
        let Some(position) = self.transfers.checked_rem(intact.len()) else { return };
        self.transfers += 1;
        self.next_transfer = Instant::now() + TRANSFER_INTERVAL;
        // After a failure, this member leads on.
        let _ = self.handle.transfer_leader(Some(intact[position])).await;
    }
}

fn restart() -> ServerError {
    tracing::warn!("{RESTART}");
    RunError::Failed(RESTART.to_owned()).into()
}

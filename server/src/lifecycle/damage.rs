//! Drives the [`Monitor`] of a running member with real time, threads and peers. `runtime::repair` has the rules.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use quorate_member::peer::Peers;
use quorate_member::runtime::RunError;
use quorate_member::runtime::handle::Handle;
use quorate_member::runtime::repair::{Marker, Monitor, Turn};
use quorate_member::telemetry::Metrics;
use quorate_storage::recovery::Setup;
use quorate_storage::state::panics::DamagedFile;
use tokio::sync::Mutex;

use super::ServerError;
use super::repair::{error_of, now_s};

/// The running member, for the panic hook.
static RUNNING: OnceLock<(Arc<Setup>, Handle)> = OnceLock::new();

/// Marks the store after a panic of redb that cannot be caught. Returns whether the process should restart for its repair.
pub fn mark_after_panic(damaged: &DamagedFile) -> bool {
    let Some((setup, handle)) = RUNNING.get() else { return false };
    let Ok(mut marker) = Marker::read(setup) else { return false };
    let can_help = matches!(damaged, DamagedFile::Store { .. }) && handle.can_be_repaired();
    let restarts = marker.note_panic(&damaged.to_string());
    can_help && marker.write(setup).is_ok() && restarts
}

pub(super) struct DamageMonitor {
    pub(super) handle: Handle,
    peers: Peers,
    /// The lock orders the writes of the marker. A write outlasts a cancelled [`DamageMonitor::turn`].
    monitor: Arc<Mutex<Monitor>>,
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
        RUNNING.get_or_init(|| (setup.clone(), handle.clone()));
        metrics.repair.repaired_seconds.set(marker.repaired_s.unwrap_or(0).cast_signed());
        let monitor = Arc::new(Mutex::new(Monitor::new(setup, handle.clone(), marker)));
        Self { handle, peers, monitor }
    }

    /// Returns once the member is damaged, and the others can spare it.
    pub(super) async fn turn(&self) {
        let began = Instant::now();
        loop {
            let pause = self.monitor.lock().await.pause();
            tokio::time::sleep(pause).await;
            if self.monitor.lock().await.has_disk_work() {
                self.blocking(move |monitor| monitor.check_disk(began.elapsed())).await;
            }
            if !self.monitor.lock().await.wants_reports(began.elapsed()) {
                continue;
            }
            let reports = self.peers.store_reports().await;
            let turn = self.monitor.lock().await.take_reports(&reports, began.elapsed());
            match turn {
                Turn::Stay => {}
                // After a failure, this member leads on.
                Turn::Transfer(to) => drop(self.handle.transfer_leader(Some(to)).await),
                Turn::Leave => return,
            }
        }
    }

    /// Returns the reason with which the member ends in its turn.
    pub(super) async fn leave(self) -> ServerError {
        error_of(self.blocking(|monitor| monitor.leave(now_s())).await)
    }

    /// Takes the error with which the member has ended.
    pub(super) async fn fail(self, error: RunError) -> ServerError {
        error_of(self.blocking(|monitor| monitor.fail(error)).await)
    }

    pub(super) async fn stop(self) {
        self.blocking(Monitor::stop).await;
    }

    /// Runs work that waits for the disk on another thread.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Monitor) -> T + Send + 'static,
    ) -> T {
        let mut monitor = Arc::clone(&self.monitor).lock_owned().await;
        let done = tokio::task::spawn_blocking(move || work(&mut monitor)).await;
        done.expect("a panic ends the process")
    }
}

//! The decisions of a running member: it examines failed reads, keeps its marker, and leaves in its turn.
//!
//! The caller does the waiting and the network, so the server and the simulator share this code. A round is:
//!
//! 1. Wait for [`Monitor::pause`].
//! 2. Call [`Monitor::check_disk`], which may wait for the disk.
//! 3. If the monitor [wants reports](Monitor::wants_reports), ask all peers, and follow [`Monitor::take_reports`].
//!
//! All times count from the creation of the monitor.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use quorate_storage::recovery::{RecoverError, Setup};

use super::marker::remember_peers;
use super::sector::{Examined, examine};
use super::{End, Marker, NO_SPACE, RELAPSE, StoreReport};
use crate::runtime::RunError;
use crate::runtime::handle::Handle;

/// The time between two rounds of a member, and of one that has announced its restart.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
const ANNOUNCED_INTERVAL: Duration = Duration::from_millis(20);
/// An intact member needs reports only for its scrub.
const INTACT_REPORTS_INTERVAL: Duration = Duration::from_secs(30);
/// A transfer that fails holds all writes for an election timeout.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(30);
/// The pause after a restart that has brought no repair, which doubles with each further one.
const PAUSE_FIRST: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(3600);
/// A failed read marks the store once each examination for this long has found a bad sector.
const BAD_SECTOR_TIME: Duration = Duration::from_secs(10);

/// The result of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    Stay,
    /// Ask this member to lead, because a damaged leader cannot send state snapshots.
    Transfer(u64),
    /// Hand the leadership over, stop without a flush, and call [`Monitor::leave`].
    Leave,
}

pub struct Monitor {
    setup: Arc<Setup>,
    handle: Handle,
    marker: Marker,
    /// The marker and the peer URLs in the data directory.
    stored_marker: Marker,
    stored_urls: Option<Vec<String>>,
    /// The last write of those files has failed, and was logged.
    has_failed_write: bool,
    suspicion: Option<Suspicion>,
    asked: Duration,
    transfers: usize,
    next_transfer: Duration,
}

/// A failed read of the state store.
struct Suspicion {
    bytes: Range<u64>,
    /// The disk as a whole has worked since this time.
    since: Duration,
}

impl Monitor {
    /// Call this before the member answers its peers, so that a marked member never donates.
    pub fn new(setup: Arc<Setup>, handle: Handle, marker: Marker) -> Self {
        handle.enable_repairs();
        match &marker.damage {
            Some(reason) if marker.has_wrong_bytes() => handle.report_damage(reason),
            Some(reason) => handle.report_bad_sector(reason),
            None => {}
        }
        Self {
            setup,
            handle,
            stored_marker: marker.clone(),
            marker,
            stored_urls: None,
            has_failed_write: false,
            suspicion: None,
            asked: Duration::ZERO,
            transfers: 0,
            next_transfer: Duration::ZERO,
        }
    }

    /// Returns the time until the next round.
    pub fn pause(&self) -> Duration {
        if self.handle.store_report().is_leaving { ANNOUNCED_INTERVAL } else { ROUND_INTERVAL }
    }

    /// Returns whether [`Monitor::check_disk`] has anything to do.
    pub fn has_disk_work(&self) -> bool {
        let has_finding = self.handle.damage().is_some() || self.marker.damage.is_some();
        let has_suspicion = self.suspicion.is_some() || self.handle.has_failed_read();
        let has_new_peers = self.stored_urls != Some(self.peer_urls());
        [has_finding, has_suspicion, has_new_peers, self.has_failed_write].contains(&true)
    }

    /// Examines a failed read, and updates the files. The next round repeats a failed write.
    pub fn check_disk(&mut self, now: Duration) {
        self.examine_suspicion(now);
        let written = self.store_marker().and_then(|()| self.store_urls());
        let has_logged = std::mem::replace(&mut self.has_failed_write, written.is_err());
        if let (Err(error), false) = (written, has_logged) {
            tracing::error!(%error, "cannot write the files for a repair; retrying");
        }
    }

    pub fn wants_reports(&self, now: Duration) -> bool {
        // A member whose mark has just ended must still withdraw its announcement.
        let is_involved = self.marker.damage.is_some() || self.handle.store_report().is_leaving;
        is_involved || now >= self.asked + INTACT_REPORTS_INTERVAL
    }

    /// Takes the reports of the peers, which the caller has requested in this round.
    pub fn take_reports(&mut self, reports: &BTreeMap<u64, StoreReport>, now: Duration) -> Turn {
        self.asked = now;
        let is_damaged = self.marker.damage.is_some();
        if self.handle.take_reports(reports, is_damaged && now >= self.earliest_turn()) {
            return Turn::Leave;
        }
        if !is_damaged || !self.handle.is_leader() || now < self.next_transfer {
            return Turn::Stay;
        }

        // The intact voters are asked in turn.
        let is_intact = |report: &StoreReport| report.is_serving && !report.is_damaged;
        let members = self.handle.members();
        let voters = members.iter().filter(|member| !member.is_learner).map(|member| member.id);
        let intact: Vec<u64> = voters.filter(|id| reports.get(id).is_some_and(is_intact)).collect();
        let Some(position) = self.transfers.checked_rem(intact.len()) else { return Turn::Stay };
        self.transfers += 1;
        self.next_transfer = now + TRANSFER_INTERVAL;
        Turn::Transfer(intact[position])
    }

    /// Returns the end of a member that has stopped in its turn. `now_s` is the Unix time.
    pub fn leave(&mut self, now_s: u64) -> End {
        self.update_marker();
        let lacks_space = self.marker.lacks_space && self.marker.has_wrong_bytes();
        let relapse = self.marker.is_relapse(now_s).then_some(RELAPSE);
        let obstacle = relapse.or(lacks_space.then_some(NO_SPACE));
        self.marker.given_up = obstacle.map(str::to_owned);
        self.marker.attempts = self.marker.attempts.saturating_add(1);
        match (self.store_marker(), obstacle) {
            (_, Some(obstacle)) => End::given_up(&self.setup, obstacle),
            (Ok(()), None) => End::Restart,
            (Err(error), None) => self.end_without_marker(&error),
        }
    }

    /// Returns the end of a member that has failed with `error`. Fatal damage becomes a restart.
    pub fn fail(&mut self, error: RunError) -> End {
        let is_of_store = self.handle.has_ended_for_repair(&error);
        let mut has_finding = is_of_store && self.handle.has_wrong_bytes();
        if is_of_store && !has_finding {
            // The process cannot wait for further examinations.
            let earlier = self.suspicion.take().map(|suspicion| suspicion.bytes);
            let bytes = self.take_suspect_bytes().or(earlier);
            if let Some(Examined::BadSector(reason)) =
                bytes.map(|bytes| examine(&self.setup, &bytes))
            {
                self.handle.report_bad_sector(&reason);
                has_finding = true;
            }
        }
        self.update_marker();
        let restarts = has_finding && self.marker.note_fatal();
        match self.store_marker() {
            Ok(()) if restarts => End::Restart,
            Err(unwritten) if restarts => self.end_without_marker(&unwritten),
            _ => End::Run(error),
        }
    }

    /// Persists the findings of a member that stops in order.
    pub fn stop(&mut self) {
        if let Err(error) = self.store_marker() {
            tracing::error!(%error, "cannot mark the state store as corrupt");
        }
    }

    /// A supervisor may restart the member, unless the next start would take a store with wrong bytes for intact.
    fn end_without_marker(&self, error: &RecoverError) -> End {
        if self.marker.has_wrong_bytes() && !self.stored_marker.has_wrong_bytes() {
            return End::Run(RunError::Damaged(format!("the state store is corrupt, and {error}")));
        }
        End::Run(RunError::Failed(error.to_string()))
    }

    fn earliest_turn(&self) -> Duration {
        // A member that has given up does not linger, so that the operator sees its exit.
        let earlier =
            self.marker.attempts.checked_sub(1).filter(|_| self.marker.given_up.is_none());
        let pause = |earlier: u32| PAUSE_FIRST.saturating_mul(2_u32.saturating_pow(earlier));
        earlier.map_or(Duration::ZERO, pause).min(PAUSE_MAX)
    }

    fn take_suspect_bytes(&self) -> Option<Range<u64>> {
        self.handle.store()?.take_suspect_bytes()
    }

    fn examine_suspicion(&mut self, now: Duration) {
        if self.handle.damage().is_some() {
            return;
        }
        if self.suspicion.is_none()
            && let Some(bytes) = self.take_suspect_bytes()
        {
            tracing::warn!(
                offset = bytes.start,
                "a read of the state store has failed; reading again"
            );
            self.suspicion = Some(Suspicion { bytes, since: now });
        }
        let Some(suspicion) = &mut self.suspicion else { return };
        match examine(&self.setup, &suspicion.bytes) {
            Examined::Readable => {
                tracing::info!(offset = suspicion.bytes.start, "the state store can be read again");
                self.suspicion = None;
            }
            Examined::DiskFails => suspicion.since = now,
            Examined::BadSector(_) if now < suspicion.since + BAD_SECTOR_TIME => {}
            Examined::BadSector(reason) => {
                self.handle.report_bad_sector(&reason);
                self.suspicion = None;
            }
        }
    }

    fn update_marker(&mut self) {
        match self.handle.damage() {
            Some(reason) => self.marker.note(reason, !self.handle.has_wrong_bytes()),
            None if self.marker.damage.is_some() => self.marker = self.marker.cleared(),
            None => {}
        }
    }

    fn store_marker(&mut self) -> Result<(), RecoverError> {
        self.update_marker();
        if self.marker != self.stored_marker {
            self.marker.write(&self.setup)?;
            self.stored_marker = self.marker.clone();
        }
        Ok(())
    }

    fn peer_urls(&self) -> Vec<String> {
        let members = self.handle.members();
        let others = members.iter().filter(|member| member.id != self.setup.member.id);
        others.flat_map(|member| member.peer_urls.clone()).collect()
    }

    fn store_urls(&mut self) -> Result<(), RecoverError> {
        let urls = self.peer_urls();
        if self.stored_urls.as_ref() != Some(&urls) {
            remember_peers(&self.setup, &urls)?;
            self.stored_urls = Some(urls);
        }
        Ok(())
    }
}

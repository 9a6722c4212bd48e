//! Replaces a damaged state store by the state of a peer. The member keeps its ID, its WAL and its vote.
//!
//! ```text
//! a read, a backup or the scrub finds damage    the read fails; the member sets its marker, and goes on voting
//! the others have a quorum, and a donor         the member restarts: see `turn`
//! a start has a marker, or fails its checks     it gets the applied state of a donor, before Raft runs
//! ```
//!
//! If apply or a flush finds the damage, the member restarts at once, because it may skip no entry.
//!
//! # Verdicts, and their ends
//!
//! Wrong bytes are proof. An I/O error is only a suspicion, because network disks fail for seconds, often under all members.
//!
//! | verdict | evidence | end |
//! |---|---|---|
//! | marked for wrong bytes | a checksum, the seal or the key index | a repair or a state snapshot |
//! | marked for a bad sector | a read that still fails while the disk works: see `sector` | the same, or one clean scrub from the disk |
//! | exit 20 | any other I/O error that the member cannot survive | the supervisor's restart |
//! | a start without a donor | no peer has given its state in time | the member restarts, and asks again |
//! | exit 22 | wrong bytes, and a relapse, no space, no writable marker, or no peer that could ever donate | each start examines that again |
//!
//! Leaving a suspicion unmarked is safe: each read verifies its rows, and each donation compares them with the key index.
//!
//! # Why the repair is safe
//!
//! An applied state is committed, so any peer may give it, also without a leader. The WAL decides how the member continues:
//!
//! | the last entry of the state | the member |
//! |---|---|
//! | is in the WAL | replaces only the store, and keeps all later entries, which it may have acknowledged |
//! | is beyond the WAL, or replaces an uncommitted entry | continues the WAL after the state, which has every entry of that WAL that can be committed |
//! | precedes the WAL, or contradicts a committed entry | refuses the state |
//!
//! Term and vote never go back. The old store stays until the new one is durable, and one rename replaces it. After a crash
//! before that rename, the next start finds the marker or the damage again, and repeats all steps.
//!
//! This module starts no threads and reads no clock, so that the simulator can use it too.

mod marker;
mod monitor;
mod sector;
mod start;
mod turn;

use quorate_logic::consensus::HardState;
use quorate_storage::data_dir::DataDir;
use quorate_storage::fs::SharedFs;
use quorate_storage::index_file;
use quorate_storage::recovery::{RecoverError, Setup, failed};
use quorate_storage::state::{self, OpenError, StateHead};
use quorate_storage::wal::{Position, Wal, WalContents, WalError};

use super::RunError;

pub use marker::Marker;
pub use monitor::{Monitor, Turn};
pub use start::{Attempt, DonorSearch, SearchStep, Start};
pub(super) use turn::StoreHealth;
pub use turn::StoreReport;

/// The reason with which a member ends if its process has to restart.
pub const RESTART: &str = "the member restarts to repair its state store";
const RELAPSE: &str = "it is corrupt again within a day of its repair";
const NO_SPACE: &str = "the disk has no space for a second state store";

/// How a process ends.
#[derive(Debug)]
pub enum End {
    /// The process replaces itself, and the next start asks for a state.
    Restart,
    Start(RecoverError),
    Run(RunError),
}

impl From<RecoverError> for End {
    fn from(error: RecoverError) -> Self {
        Self::Start(error)
    }
}

impl End {
    /// Returns the end of a member that stays down, so that a person or the operator replaces its disk.
    fn given_up(setup: &Setup, reason: &str) -> Self {
        Self::Run(RunError::Damaged(format!(
            "the state store is not repaired, because {reason}; to try again on this disk, delete {}",
            Marker::path(setup).display()
        )))
    }
}

/// The state of a donor that fits the WAL of a stopped member.
pub struct Installation {
    fs: SharedFs,
    head: StateHead,
    wal: Wal,
    /// The hard state of a WAL that lacks the last entry of the state.
    hard_state: Option<HardState>,
    data_dir: DataDir,
}

impl Installation {
    /// Locks the data directory, and compares the WAL with the state `head`. Returns `None` if they do not fit.
    ///
    /// # Errors
    /// The WAL is corrupt, or the disk fails. The process must end.
    pub fn begin(setup: &Setup, head: &StateHead) -> Result<Option<Self>, RecoverError> {
        let fs = setup.fs.clone();
        let data_dir = DataDir::open(fs.clone(), &setup.data_dir, setup.wal_dir.as_deref())?;
        // A survivor has left out entries of its former cluster, so no state before its last one fits.
        let survivor = data_dir.identity().and_then(|identity| identity.survivor);
        if survivor.is_some_and(|survivor| head.index <= survivor.last_index) {
            return Ok(None);
        }

        let open = |from| Wal::open(fs.clone(), data_dir.wal_dir(), setup.wal, from);
        let (wal, WalContents { hard_state, snapshot: own, .. }) = match open(head.index) {
            Err(WalError::TooShort { .. }) => return Ok(None),
            // The second call fails too if committed entries are lost.
            Err(WalError::Lost { last, .. }) => open(last)?,
            opened => opened?,
        };
        // A WAL that has lost entries may have lost a vote too. The new store must not hide that.
        let last = wal.last_index();
        let known = state::peek_applied_index(&fs, &data_dir.state_path()).unwrap_or(0);
        if last < known {
            let dir = data_dir.wal_dir().to_owned();
            return Err(WalError::Lost { dir, last, known, how: "applied" }.into());
        }

        let has_entry = own == Position { index: head.index, term: head.term };
        let is_later = own.index <= head.index && hard_state.commit < head.index;
        if !has_entry && !is_later {
            return Ok(None);
        }
        let hard_state = (!has_entry).then_some(hard_state);
        // An earlier attempt must not take the space of this one.
        state::remove_received(&fs, &data_dir.snap_dir())
            .map_err(|fault| failed(data_dir.snap_dir(), "clean up", fault))?;
        Ok(Some(Self { fs, head: head.clone(), wal, hard_state, data_dir }))
    }

    /// Returns the data directory, in which the caller stores the state as a received one.
    pub fn data_dir(&self) -> &DataDir {
        &self.data_dir
    }

    /// Replaces the state store by the received state, whose data has `level`.
    ///
    /// # Errors
    /// The disk fails. The process must end.
    pub fn finish(self, level: u32) -> Result<(), RecoverError> {
        let Self { fs, head, mut wal, hard_state, data_dir } = self;
        data_dir.level().raise(level)?;
        // The new store can have the generation of the old one.
        index_file::remove_all(&fs, &data_dir.index_dir())?;
        if let Some(mut hard_state) = hard_state {
            if hard_state.term < head.term {
                // The member was never in that term, so it has not voted there.
                hard_state = HardState { term: head.term, vote: 0, ..hard_state };
                wal.append(&[], Some(&hard_state))?;
            }
            hard_state.commit = head.index;
            wal.append_snapshot(Position { index: head.index, term: head.term }, &head.conf_state)?;
            wal.append(&[], Some(&hard_state))?;
            wal.sync()?;
        }

        let path = data_dir.state_path();
        let snap_dir = data_dir.snap_dir();
        let installed = state::install(&fs, &snap_dir, head.index, &path);
        if !installed.map_err(|fault| failed(path, "install", fault))? {
            return Err(OpenError::Missing { path: snap_dir }.into());
        }
        let folders = (&*snap_dir, &*data_dir.index_dir());
        Ok(index_file::adopt(&fs, folders, head.revision, head.generation())?)
    }
}

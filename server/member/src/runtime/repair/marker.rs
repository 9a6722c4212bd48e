//! The facts about a repair that outlast a restart.
//!
//! ```text
//! member/repair.json    the marker: the damage, and the time of the last repair
//! member/peers          the peer URLs of the other members, in case the store loses them
//! ```

use std::path::PathBuf;

use quorate_storage::data_dir::{read_whole, write_whole};
use quorate_storage::recovery::{RecoverError, Setup};
use serde::{Deserialize, Serialize};

/// Damage so soon after a repair shows a failing disk, in seconds.
const RELAPSE_S: u64 = 24 * 3600;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Marker {
    /// A survivor has a new cluster ID, and so leaves the marker behind.
    cluster_id: u64,
    /// The first finding since the last repair.
    pub damage: Option<String>,
    /// The finding is a bad sector, and no read has returned wrong bytes. Release 0.5 does not record that.
    pub(crate) is_bad_sector: Option<bool>,
    /// The generation of the store with that damage, if it is known.
    pub(crate) generation: Option<u64>,
    /// The damage has stopped apply or a flush.
    pub(crate) is_fatal: bool,
    /// The last start has waited for a donor, and a later one may find one.
    pub(crate) lacks_donor: bool,
    /// The restarts that the member has made in its turn.
    pub(crate) attempts: u32,
    /// The disk had no space for a second store.
    pub(crate) lacks_space: bool,
    /// Why the member has last exited with code 22.
    pub(crate) given_up: Option<String>,
    /// The Unix time of the last repair.
    pub repaired_s: Option<u64>,
    /// The last repair was only for a bad sector.
    pub(super) was_bad_sector: bool,
}

impl Marker {
    pub(crate) fn path(setup: &Setup) -> PathBuf {
        setup.data_dir.join("member/repair.json")
    }

    /// Returns the marker of a member whose repair has ended at the Unix time `now_s`.
    pub(crate) fn repaired(now_s: u64) -> Self {
        Self { repaired_s: Some(now_s), ..Self::default() }
    }

    /// Returns the marker that follows this one after a repair at the Unix time `now_s`.
    pub(super) fn after_repair(&self, now_s: u64) -> Self {
        Self { was_bad_sector: !self.has_wrong_bytes(), ..Self::repaired(now_s) }
    }

    /// Returns the marker that follows this one after a clean scrub.
    pub(super) fn cleared(&self) -> Self {
        Self {
            damage: None,
            is_bad_sector: None,
            is_fatal: false,
            attempts: 0,
            lacks_space: false,
            given_up: None,
            ..self.clone()
        }
    }

    pub(super) fn has_wrong_bytes(&self) -> bool {
        self.damage.is_some() && self.is_bad_sector != Some(true)
    }

    /// Returns whether release 0.5 has recorded an I/O error, and no start has examined the store since.
    pub(super) fn is_released_io_error(&self) -> bool {
        let names_io_error =
            self.damage.as_ref().is_some_and(|reason| reason.contains("(os error "));
        self.is_bad_sector.is_none() && names_io_error
    }

    /// Records that a bad sector prevents that examination. The store needs a repair, but proves no relapse.
    pub(super) fn note_unverified(&mut self) {
        self.is_bad_sector = Some(false);
        self.was_bad_sector = true;
    }

    /// Records a finding. Wrong bytes replace a bad sector, and are never replaced.
    pub(super) fn note(&mut self, reason: &str, is_bad_sector: bool) {
        if self.damage.is_none() || (!is_bad_sector && self.is_bad_sector != Some(false)) {
            // Wrong bytes get a restart of their own, which waits for a donor.
            self.is_fatal &= self.has_wrong_bytes();
            self.damage = Some(reason.to_owned());
            self.is_bad_sector = Some(is_bad_sector);
        }
    }

    /// Records that the damage has ended the member. Returns whether a restart may help.
    ///
    /// The restarts make no busy loop, because a start that `lacks_donor` has waited for one.
    pub(super) fn note_fatal(&mut self) -> bool {
        let is_first = !std::mem::replace(&mut self.is_fatal, true);
        std::mem::take(&mut self.lacks_donor) || is_first
    }

    /// Records a panic of redb that has ended the member. Returns whether a restart may help.
    pub fn note_panic(&mut self, reason: &str) -> bool {
        self.note(reason, false);
        self.generation = None;
        self.note_fatal()
    }

    /// Reads the marker. A corrupt marker counts as a finding.
    ///
    /// # Errors
    /// The disk fails.
    pub fn read(setup: &Setup) -> Result<Self, RecoverError> {
        let path = Self::path(setup);
        let Some(json) = read_whole(&setup.fs, &path)? else { return Ok(Self::default()) };
        Ok(match serde_json::from_slice::<Self>(&json) {
            Ok(marker) if marker.cluster_id == setup.cluster_id => marker,
            Ok(_) => Self::default(),
            Err(error) => {
                let damage = Some(format!("{} is corrupt: {error}", path.display()));
                Self { damage, ..Self::default() }
            }
        })
    }

    /// Replaces the marker durably.
    ///
    /// # Errors
    /// The disk fails.
    pub fn write(&self, setup: &Setup) -> Result<(), RecoverError> {
        let marker = Self { cluster_id: setup.cluster_id, ..self.clone() };
        let json = serde_json::to_vec_pretty(&marker).expect("the marker has no map");
        Ok(write_whole(&setup.fs, &Self::path(setup), &json)?)
    }

    /// Returns whether the store has had wrong bytes twice within a day. A wrong clock can only allow or refuse one more repair.
    pub(crate) fn is_relapse(&self, now_s: u64) -> bool {
        let is_recent = |repaired_s| now_s.abs_diff(repaired_s) < RELAPSE_S;
        self.has_wrong_bytes() && !self.was_bad_sector && self.repaired_s.is_some_and(is_recent)
    }
}

fn peers_path(setup: &Setup) -> PathBuf {
    setup.data_dir.join("member/peers")
}

/// Returns the remembered peer URLs. An I/O error must not make a member take itself for a lone one.
pub(super) fn known_peers(setup: &Setup) -> Result<Vec<String>, RecoverError> {
    let text = read_whole(&setup.fs, &peers_path(setup))?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&text).lines().map(str::to_owned).collect())
}

pub(super) fn remember_peers(setup: &Setup, urls: &[String]) -> Result<(), RecoverError> {
    if !known_peers(setup).is_ok_and(|known| known == urls) {
        write_whole(&setup.fs, &peers_path(setup), urls.join("\n").as_bytes())?;
    }
    Ok(())
}

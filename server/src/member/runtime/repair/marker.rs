//! The facts about a repair that outlast a restart. Releases up to 0.4 ignore both files.
//!
//! ```text
//! member/repair.json    the marker: the damage, and the time of the last repair
//! member/peers          the peer URLs of the other members, in case the store loses them
//! ```

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::member::runtime::{RecoverError, Setup};
use crate::storage::data_dir::{read_whole, write_whole};

/// Damage so soon after a repair shows a failing disk, in seconds.
const RELAPSE_S: u64 = 24 * 3600;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Marker {
    /// A survivor has a new cluster ID, and so leaves the marker behind.
    cluster_id: u64,
    /// The first finding since the last repair.
    pub damage: Option<String>,
    /// The generation of the store with that damage, if it is known.
    pub(crate) generation: Option<u64>,
    /// The damage has stopped apply or a flush.
    pub(crate) is_fatal: bool,
    /// The starts that have got no state.
    pub(crate) attempts: u32,
    /// The disk had no space for a second store.
    pub(crate) lacks_space: bool,
    /// Why the member stays down until the marker is deleted.
    pub(crate) given_up: Option<String>,
    /// The Unix time of the last repair.
    pub(crate) repaired_s: Option<u64>,
}

impl Marker {
    pub(crate) fn path(setup: &Setup) -> PathBuf {
        setup.data_dir.join("member/repair.json")
    }

    /// Returns the marker of a member whose repair has ended at the Unix time `now_s`.
    pub fn repaired(now_s: u64) -> Self {
        Self { repaired_s: Some(now_s), ..Self::default() }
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

    /// Returns whether the last repair was less than a day ago. A wrong clock can only allow or refuse one more repair.
    pub(crate) fn is_relapse(&self, now_s: u64) -> bool {
        self.repaired_s.is_some_and(|repaired_s| now_s.abs_diff(repaired_s) < RELAPSE_S)
    }
}

fn peers_path(setup: &Setup) -> PathBuf {
    setup.data_dir.join("member/peers")
}

/// Returns the remembered peer URLs. They are only a hint, so an unreadable file has none.
pub(crate) fn known_peers(setup: &Setup) -> Vec<String> {
    let text = read_whole(&setup.fs, &peers_path(setup)).ok().flatten().unwrap_or_default();
    String::from_utf8_lossy(&text).lines().map(str::to_owned).collect()
}

pub(crate) fn remember_peers(setup: &Setup, urls: &[String]) -> Result<(), RecoverError> {
    if known_peers(setup) != urls {
        write_whole(&setup.fs, &peers_path(setup), urls.join("\n").as_bytes())?;
    }
    Ok(())
}

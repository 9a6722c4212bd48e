//! Rotates the CAs of one bundle, so that every certificate in use stays trusted. This file does no I/O.
//!
//! | stage | bundle | certificates |
//! |---|---|---|
//! | `Adding` | old and new CAs | stay |
//! | `Reissuing` | old and new CAs | come from the new CAs |
//! | `Removing`, then `Stable` | new CAs | come from the new CAs |
//!
//! No stage needs the key of an old CA. So the same steps serve an aged CA, a lost key, and a change of the issuer.

use quorate_transport::Certificate;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Adding,
    Reissuing,
    Removing,
    #[default]
    Stable,
}

/// A CA bundle with the state of its rotation. It is stored as JSON, and holds no key.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Trust {
    /// The desired CAs, as PEM.
    pub(crate) current: String,
    /// The CAs that the rotation removes, as PEM.
    pub(crate) former: String,
    pub(crate) stage: Stage,
    /// The Unix time at which all Secrets and members first had the files of this stage.
    pub(crate) delivered_at: Option<i64>,
}

/// Returns the certificates of a PEM text. An invalid text has none.
pub(crate) fn parse(pem: &str) -> Vec<Certificate> {
    Certificate::parse_pem(pem.as_bytes()).unwrap_or_default()
}

impl Trust {
    pub(crate) fn bundle(&self) -> String {
        format!("{}{}", self.current, self.former)
    }

    /// Starts a rotation if the desired CAs have changed. Expired CAs need none.
    pub(crate) fn aim_at(&mut self, desired: &str, now: i64) {
        let is_former = |ca: &Certificate| ca.not_after > now && !desired.contains(&ca.to_pem());
        let former = parse(&self.bundle()).into_iter().filter(is_former).map(|ca| ca.to_pem());
        let has_valid_ca = parse(&self.bundle()).iter().any(|ca| ca.not_after > now);
        self.former = former.collect();
        if self.current != desired {
            desired.clone_into(&mut self.current);
            self.stage = if has_valid_ca { Stage::Adding } else { Stage::Stable };
            self.delivered_at = None;
        }
    }

    /// Records that the files of this stage are in use, and ends the stage after the overlap.
    pub(crate) fn delivered(&mut self, overlap_s: i64, now: i64) {
        let (next, wait_s) = match self.stage {
            Stage::Adding => (Stage::Reissuing, overlap_s),
            Stage::Reissuing => (Stage::Removing, overlap_s),
            Stage::Removing | Stage::Stable => (Stage::Stable, 0),
        };
        if now >= self.delivered_at.get_or_insert(now).saturating_add(wait_s) {
            (self.stage, self.delivered_at) = (next, None);
        }
        if self.stage == Stage::Removing {
            self.former.clear();
        }
    }
}

//! The fields of a cluster's spec by which a user tells the operator to leave the members alone.
//!
//! The decision, the Service, the forecast and the plugin must agree on whether a cluster is held. So they all ask
//! [`ClusterSpec::hold`], and a new hold needs no change in them: add its field to the spec, and its variant to
//! [`Hold`] and [`Hold::ALL`].

use super::cluster::ClusterSpec;

/// A boolean field of the spec that stops every step while it is true.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hold {
    Paused,
}

impl Hold {
    /// All holds. If the spec sets several, the status reports the first.
    pub(crate) const ALL: &[Self] = &[Self::Paused];

    /// Returns the name of the field in a manifest. The plugin also prints it as an adjective: "the cluster is paused".
    pub(crate) fn field(self) -> &'static str {
        match self {
            Self::Paused => "paused",
        }
    }

    /// Returns the reason in the conditions, which is also the cluster's phase. The plugin acts on it, so it never changes.
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::Paused => "Paused",
        }
    }

    fn is_set(self, spec: &ClusterSpec) -> bool {
        match self {
            Self::Paused => spec.paused,
        }
    }
}

impl ClusterSpec {
    /// Returns why the operator may take no step, if a user has told it so.
    pub(crate) fn hold(&self) -> Option<Hold> {
        Hold::ALL.iter().copied().find(|hold| hold.is_set(self))
    }
}

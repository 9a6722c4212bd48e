//! The kinds of the group `quorate.io`: the interface between users and the operator.
//!
//! The public types keep the fields of release 0.2, and ignore later fields. These go into `added`.

pub(crate) mod added;
pub mod backup;
pub mod cluster;
mod crds;
pub(crate) mod extended;
pub mod pods;
pub mod security;
pub(crate) mod times;
pub mod user;

pub use crds::crds;

/// Prefix of the operator's annotations and labels.
pub const DOMAIN: &str = "quorate.io";

/// The image that the operator chose for a new cluster, for what the spec leaves out.
pub const IMAGE: &str = "quorate.io/image";
/// Further settings that the operator chose for a new cluster.
pub const DEFAULTS: &str = "quorate.io/defaults";
/// Restarts all members, one at a time. The value is a time, as `kubectl rollout restart` has it.
pub const RESTART: &str = "quorate.io/restart";
/// Replaces the member with this ID by one with an empty disk.
pub const REPLACE_MEMBER: &str = "quorate.io/replace-member";
/// Starts the cluster with this ID again from one survivor.
pub const RECOVER_QUORUM: &str = "quorate.io/recover-quorum";
/// Replaces the CAs with these fingerprints, which commas separate.
pub const ROTATE_CA: &str = "quorate.io/rotate-ca";
/// Takes over the PVCs and the ownerless objects of the deleted cluster with this UID.
pub const ADOPT_CLAIMS: &str = "quorate.io/adopt-claims";
/// Adopts the PVCs that were copied from the cluster with this UID, and makes them an independent cluster.
pub const SEPARATE_COPY: &str = "quorate.io/separate-copy";

//! The kinds of `quorate.io/v1alpha1`, each as one type with all its fields. The CRDs are generated from these types.
//!
//! # Adding a field
//!
//! - Stored objects lack the new field, so make it an `Option` or give it a default.
//! - Regenerate the CRDs and the reference, as `.github/CONTRIBUTING.md` says. A field at the top of a cluster's spec
//!   also goes into `charts/quorate/values.schema.json`, or Helm refuses it.
//! - The rules in `cluster/decide` get a new field through `DesiredMembers`.
//! - A field that stops the operator's steps, as `paused` does, also needs a variant of `Hold`.
//! - An enum never gains a value, because the operator of an older release could not read the object after a rollback.
//!   Add a field instead.
//! - The hash of `PodSettings` and `Config` decides whether members restart, and other hashes decide whether a Job
//!   runs again. So a new field must not be serialized while it is unset.
//! - A field of `Config` that is on by default only for new clusters also goes into `ConfigSwitches`, and into the table
//!   of `cluster::switches`.

mod backup;
mod bootstrap;
mod cluster;
mod cluster_status;
mod encryption;
mod hold;
mod kind;
mod metadata;
mod pods;
mod quota;
mod restore;
mod schedule;
mod security;
mod user;

pub use self::backup::QuorateBackup;
pub use self::cluster::QuorateCluster;
pub use self::pods::{Image, PullPolicy};
pub use self::quota::QuorateQuota;
pub use self::schedule::{QuorateBackupSchedule, Retention};
pub use self::user::QuorateUser;
pub(crate) use self::{
    backup::*, bootstrap::*, cluster::*, cluster_status::*, encryption::*, hold::*, metadata::*,
    pods::*, quota::*, restore::*, schedule::*, security::*, user::*,
};

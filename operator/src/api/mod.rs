//! The kinds of the group `quorate.io`: the interface between users and the operator.
//!
//! The public types keep the fields of release 0.2, and ignore later fields. These go into `added`.

pub(crate) mod added;
pub mod backup;
pub mod bootstrap;
pub mod cluster;
mod crds;
pub(crate) mod encryption;
pub(crate) mod extended;
pub mod keys;
pub(crate) mod metadata;
pub mod pods;
pub(crate) mod quota;
pub(crate) mod reasons;
pub mod restore;
pub mod security;
pub(crate) mod times;
pub mod user;
pub(crate) mod yaml;

pub use crds::crds;
pub use keys::{
    ADOPT_CLAIMS, DEFAULTS, DOMAIN, IMAGE, RECOVER_QUORUM, REPLACE_MEMBER, RESTART, ROTATE_CA,
    SEPARATE_COPY,
};

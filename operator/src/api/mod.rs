//! The interface between users and the operator: the kinds of the group `quorate.io`, and their annotations.

mod crds;
pub mod keys;
pub(crate) mod reasons;
pub(crate) mod times;
pub mod v1alpha1;
pub(crate) mod yaml;

pub use crds::crds;
pub use keys::{
    ADOPT_CLAIMS, DEFAULTS, DOMAIN, IMAGE, RECOVER_QUORUM, REPLACE_MEMBER, RESTART, ROTATE_CA,
    SEPARATE_COPY,
};

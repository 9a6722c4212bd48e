//! The interface between users and the operator: the kinds of the group `quorate.io`, and their annotations.

mod crds;
pub mod keys;
pub(crate) mod reasons;
pub(crate) mod times;
pub mod v1alpha1;
pub(crate) mod yaml;

pub use crds::crds;

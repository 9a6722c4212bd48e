//! Chooses the quota of a cluster's whole store, and brings it to the members.

pub(crate) mod rule;

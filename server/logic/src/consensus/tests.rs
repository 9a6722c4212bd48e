//! Tests of whole raft nodes. A simulated network and simulated disks fail at random, from a seed.

mod chaos;
mod cluster;
mod lone_voter;
mod members;
mod messages;
mod suspicion;
mod traffic;

/// `Consensus` must be `Send`, because the owner thread takes it over.
const fn is_send<T: Send>() {}
const _: () = is_send::<super::Consensus>();

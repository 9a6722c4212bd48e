//! Clusters of several members: elections, failovers, partitions, and changes of the member list.

mod cut_off;
mod differ;
mod divergence;
mod elections;
mod failover;
pub(crate) mod membership;
mod peer_pages;
pub(crate) mod serving;
pub(crate) mod slow_disk;

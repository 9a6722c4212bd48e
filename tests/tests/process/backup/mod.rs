//! Snapshots and archives: saves, buckets, encryption and restores.

pub(crate) mod archive;
mod buckets;
pub(crate) mod bumps;
pub(crate) mod encryption;
mod failed_restores;
mod jobs;
mod leftovers;
mod mistyped_urls;
mod object_storage;
mod plaintext;
mod point_in_time;
mod reports;
mod saves;
pub(crate) mod snapshots;

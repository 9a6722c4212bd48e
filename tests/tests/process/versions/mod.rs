//! Data and peers of other releases, and data directories of etcd.

mod migration;
mod newer_version;
mod old_peers;
mod releases;

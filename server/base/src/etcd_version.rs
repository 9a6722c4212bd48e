//! The release of etcd that Quorate reports to clients, and writes into snapshots.

/// The version of etcd whose API and behaviour clients find here.
pub const ETCD_VERSION: &str = "3.7.3";
/// The version of the cluster and of its storage that clients see.
pub const ETCD_CLUSTER_VERSION: &str = "3.7.0";

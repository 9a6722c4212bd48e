//! Turns the spec into settings, and finds its validation errors.
//!
//! The types here are frozen copies for programs that use this crate. The operator has its own in `cluster/`.

use serde_json::Value;

use crate::api::v1alpha1::ConfigSwitches;
use crate::cluster::desired::{self, DesiredMembers as Wanted, Ports};
use crate::cluster::observed::Ordinal;
use crate::cluster::prepare::validate as complete;
pub use crate::cluster::prepare::validate::Limits;
use crate::compat::api::cluster::{ClusterSpec, QuorateCluster};
use crate::compat::convert::convert;
pub use crate::values::{Version, bytes, refuse_version, version};

/// Reads the spec and the annotations.
pub fn validate(object: &QuorateCluster, limits: Limits) -> Cluster {
    Cluster::released(complete::validate(&convert(object), limits))
}

/// A cluster as its object describes it.
#[derive(Clone, Debug)]
pub struct Cluster {
    pub name: String,
    pub namespace: String,
    pub uid: String,
    pub spec: ClusterSpec,
    /// Settings of the server as flags.
    pub flags: Vec<String>,
    pub storage_bytes: u64,
    pub wanted: Wanted,
    /// UID of the deleted cluster whose disks this one takes over.
    pub adopts: Option<String>,
    pub mistakes: Vec<String>,
    /// The TLS settings of the next pod.
    pub ports: Ports,
    /// Whether the peer URLs in the member list should have the scheme `https`.
    pub has_https_peers: bool,
}

/// Converts in both directions. The spec goes through JSON, and two fields have other names.
macro_rules! conversions {
    ($($field:ident),*; $($released:ident = $complete:ident),*) => {
        fn released(cluster: desired::Cluster) -> Self {
            let spec = convert(&cluster.spec);
            Self { spec, $($field: cluster.$field,)* $($released: cluster.$complete,)* }
        }

        pub(in crate::compat) fn complete(&self) -> desired::Cluster {
            let Self { spec, $($field,)* $($released: $complete,)* } = self.clone();
            let switches = ConfigSwitches::default();
            desired::Cluster { spec: convert(&spec), switches, $($field,)* $($complete,)* }
        }
    };
}

impl Cluster {
    conversions!(name, namespace, uid, flags, storage_bytes, adopts, ports, has_https_peers;
        wanted = desired, mistakes = validation_errors);

    /// Adds TLS to the result of [`validate`].
    pub fn with_ports(self, ports: Ports, has_https_peers: bool) -> Self {
        Self::released(self.complete().with_ports(ports, has_https_peers))
    }

    pub fn pod_name(&self, ordinal: Ordinal) -> String {
        self.complete().pod_name(ordinal)
    }

    pub fn claim_name(&self, ordinal: Ordinal) -> String {
        self.complete().claim_name(ordinal)
    }

    pub fn peer_url(&self, ordinal: Ordinal) -> String {
        self.complete().peer_url(ordinal)
    }

    pub fn seed_name(&self) -> String {
        self.complete().seed_name()
    }

    pub fn restore_name(&self) -> String {
        self.complete().restore_name()
    }

    pub fn recovery_name(&self) -> String {
        self.complete().recovery_name()
    }

    pub fn peers_name(&self) -> String {
        self.complete().peers_name()
    }

    pub fn owner(&self) -> Value {
        self.complete().owner()
    }
}

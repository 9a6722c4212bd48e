//! The host names that the certificates of a cluster cover. Pure.

use std::net::IpAddr;

use quorate_transport::Certificate;

use crate::api::keys::CLIENT_PORT;
use crate::cluster::desired::Cluster;
use crate::values::is_object_name;

#[derive(Clone, Debug)]
pub(crate) struct Names {
    pub(crate) cluster: String,
    pub(crate) namespace: String,
    /// The entries of `tls.extraNames`.
    pub(crate) extra: Vec<String>,
}

impl Names {
    pub(crate) fn new(cluster: &Cluster) -> Self {
        let extra = cluster.spec.tls.extra_names.clone();
        Self { cluster: cluster.name.clone(), namespace: cluster.namespace.clone(), extra }
    }

    /// Returns the host of the client Service, which the operator and backup Jobs verify.
    pub(crate) fn service(&self) -> String {
        format!("{}.{}.svc", self.cluster, self.namespace)
    }

    /// Returns the host of the headless Service.
    pub(crate) fn peers(&self) -> String {
        format!("{}-peers.{}.svc", self.cluster, self.namespace)
    }

    /// Returns the name of cert-manager's Certificate and of its Secret.
    pub(crate) fn issued(&self) -> String {
        format!("{}-server", self.cluster)
    }

    pub(crate) fn endpoint(&self) -> String {
        format!("https://{}:{CLIENT_PORT}", self.service())
    }

    /// Returns the endpoint for the Secrets of applications. It has no namespace unless `server` needs it, so that an
    /// application that is restored into another namespace never writes to the original cluster.
    pub(crate) fn endpoint_in_namespace(&self, server: Option<&Certificate>) -> String {
        match server.is_none_or(|server| server.is_valid_for(&self.cluster)) {
            true => format!("https://{}:{CLIENT_PORT}", self.cluster),
            false => self.endpoint(),
        }
    }

    /// Returns the hosts that members of the largest cluster dial.
    pub(crate) fn dialed_by_peers(&self) -> Vec<String> {
        let pods = (0..9).map(|ordinal| format!("{}-{ordinal}.{}", self.cluster, self.peers()));
        pods.chain([self.peers()]).collect()
    }

    pub(crate) fn of_peer(&self) -> Vec<String> {
        vec![self.peers(), format!("*.{}", self.peers())]
    }

    /// Returns both Services, all pods, loopback and the valid extra names.
    pub(crate) fn of_server(&self) -> Vec<String> {
        let Self { cluster, namespace, extra } = self;
        let peers = format!("{cluster}-peers");
        let mut names = vec![cluster.clone(), peers.clone()];
        for host in [cluster, &peers, &format!("*.{peers}")] {
            let domains = ["", ".svc", ".svc.cluster.local"];
            names.extend(domains.map(|domain| format!("{host}.{namespace}{domain}")));
        }
        names.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
        names.iter().chain(extra).filter_map(|name| subject_name(name)).collect()
    }
}

/// Returns a DNS name or an IP address as certificates have it.
pub(crate) fn subject_name(text: &str) -> Option<String> {
    if let Ok(address) = text.parse::<IpAddr>() {
        return Some(address.to_string());
    }
    let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let is_valid = is_object_name(name.strip_prefix("*.").unwrap_or(&name))
        && name.split('.').all(|label| label.len() <= 63)
        && !name.rsplit('.').next()?.bytes().all(|byte| byte.is_ascii_digit());
    is_valid.then_some(name)
}

//! The additions to pods for TLS, the NetworkPolicy, and cert-manager's Certificate. Pure.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::PodSpec;
use serde_json::{Value, json};

use super::names::Names;
use super::ports::Schemes;
use crate::api::keys::{CLIENT_PORT, CLUSTER_LABEL, METRICS_PORT, PEER_PORT};
use crate::api::security::TlsMode;
use crate::cluster::desired::Cluster;
use crate::pods;

/// Members mount `NAME-members` here.
const FILES: &str = "/etc/quorate/tls";

impl Schemes {
    /// Returns a URL for each scheme, as the value of a flag.
    pub(crate) fn urls(self, host: &str, port: u16) -> String {
        match self {
            Self::Plain => format!("http://{host}:{port}"),
            Self::Both => format!("https://{host}:{port},http://{host}:{port}"),
            Self::Tls => format!("https://{host}:{port}"),
        }
    }

    /// Returns the URL to advertise. While a port accepts both schemes, some dialers may lack certificates.
    pub(crate) fn advertised(self, host: &str, port: u16) -> String {
        if self == Self::Tls { self } else { Self::Plain }.urls(host, port)
    }
}

/// Adds the flags and Secrets for TLS to a member's pod. A change of the files needs no restart.
pub(crate) fn secure(pod: &mut PodSpec, cluster: &Cluster) {
    let (ports, args) = (cluster.ports, pod.containers[0].args.get_or_insert_default());
    if ports.peer.has_tls() {
        args.extend([
            format!("--peer-cert-file={FILES}/peer.crt"),
            format!("--peer-key-file={FILES}/peer.key"),
            format!("--peer-trusted-ca-file={FILES}/peer-ca.crt"),
            "--peer-client-cert-auth=true".to_owned(),
            // A supplied CA may also sign for other services.
            format!("--peer-cert-allowed-hostname={}", Names::of(cluster).peers()),
        ]);
    }
    if ports.client.has_tls() {
        args.extend([
            format!("--cert-file={FILES}/server.crt"),
            format!("--key-file={FILES}/server.key"),
            format!("--trusted-ca-file={FILES}/client-ca.crt"),
            "--client-cert-auth=true".to_owned(),
            format!("--listen-metrics-urls=http://0.0.0.0:{METRICS_PORT}"),
        ]);
        if ports.is_cert_optional {
            args.push("--quorate-client-cert-optional=true".to_owned());
        }
        pods::mount_root(pod, &cluster.name);
    }
    if ports.has_tls() {
        pods::mount_secret(pod, format!("{}-members", cluster.name), pods::mount("tls", FILES));
    }
}

/// Returns the NetworkPolicy. Without a `spec`, the object is not desired.
pub fn network_policy(cluster: &Cluster) -> Value {
    let members = json!({"matchLabels": {CLUSTER_LABEL: cluster.name}});
    let port = |port: u16| json!({"protocol": "TCP", "port": port});
    let spec = json!({
        "podSelector": members,
        "policyTypes": ["Ingress"],
        "ingress": [
            {"from": [{"podSelector": members}], "ports": [port(PEER_PORT)]},
            {"ports": [port(CLIENT_PORT), port(METRICS_PORT)]},
        ],
    });
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": cluster.metadata(&cluster.name),
        "spec": cluster.spec.network_policy.enabled.then_some(spec),
    })
}

/// Returns the name of cert-manager's Certificate and of its Secret.
pub fn issued_name(cluster: &Cluster) -> String {
    format!("{}-server", cluster.name)
}

/// Returns cert-manager's Certificate. Without a `spec`, the object is not desired.
pub fn certificate(cluster: &Cluster) -> Value {
    let (tls, names) = (&cluster.spec.tls, Names::of(cluster).of_server().into_iter());
    let (addresses, hosts): (Vec<_>, Vec<_>) =
        names.partition(|name| name.parse::<IpAddr>().is_ok());
    let settings = tls.cert_manager.as_ref().filter(|_| tls.mode == TlsMode::CertManager);
    let spec = settings.map(|settings| {
        json!({
            "secretName": issued_name(cluster),
            "issuerRef": settings.issuer_ref,
            "commonName": cluster.name,
            "dnsNames": hosts,
            "ipAddresses": addresses,
            "usages": ["digital signature", "server auth"],
            "privateKey": {"algorithm": "ECDSA", "size": 256, "encoding": "PKCS8", "rotationPolicy": "Always"},
        })
    });
    json!({
        "apiVersion": "cert-manager.io/v1",
        "kind": "Certificate",
        "metadata": cluster.metadata(&issued_name(cluster)),
        "spec": spec,
    })
}

//! Runs the decisions about TLS and auth against simulated pods, Secrets and clocks.

mod access;
mod certificates;
mod switch;

use serde_json::{Value, json};

use crate::api::v1alpha1::QuorateCluster;
use crate::cluster::desired::Cluster;
use crate::cluster::prepare::validate::{Limits, validate};

/// Returns the cluster `demo` in the namespace `shop`, with these fields in its spec.
fn cluster(mut spec: Value) -> Cluster {
    spec["storage"] = json!({"size": "1Gi"});
    let spec = serde_json::from_value(spec).expect("the spec fits the schema");
    let mut object = QuorateCluster::new("demo", spec);
    object.metadata.namespace = Some("shop".to_owned());
    validate(&object, Limits::default())
}

#[test]
fn validation_errors_name_the_field() {
    let tls = |tls: Value| json!({"tls": tls});
    for (spec, start) in [
        (
            json!({"auth": {"enabled": true}, "tls": {"mode": "Disabled"}}),
            "auth.enabled needs TLS;",
        ),
        (
            json!({"auth": {"enabled": true}, "tls": {"mode": "Operator", "allowPlaintext": true}}),
            "auth.enabled",
        ),
        (json!({"auth": {"rootSecretRef": {"name": "demo-root"}}}), "auth.rootSecretRef"),
        (tls(json!({"peers": "Disabled"})), "tls.mode implies"),
        (tls(json!({"mode": "Secrets"})), "tls.mode Secrets"),
        (tls(json!({"mode": "CertManager"})), "tls.mode CertManager"),
        (tls(json!({"secrets": {"peer": "../../other/secrets/key"}})), "tls.secrets.peer"),
        (tls(json!({"secrets": {"clientCA": "demo-client"}})), "tls.secrets.clientCA"),
        (tls(json!({"extraNames": ["https://kv.example.com"]})), "tls.extraNames"),
        (tls(json!({"extraNames": ["10.0.0"]})), "tls.extraNames"),
        (tls(json!({"caOverlap": "30d"})), "tls.caOverlap"),
    ] {
        let found = cluster(spec).validation_errors;
        assert!(matches!(&found[..], [one] if one.starts_with(start)), "{start}: {found:?}");
    }
}

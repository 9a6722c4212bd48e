//! Derives the spec of an imported cluster from the user's settings and from the source. Pure.

use serde_json::{Value, json};

use super::source::Survey;
use crate::api::yaml;
use crate::cluster::backend_quota::rule::{
    FORMER_DEFAULT_BYTES, quota_for_volume, volume_for_quota,
};
use crate::plugin::cluster::require_start;
use crate::plugin::error::{Result, fail};
use crate::plugin::text::ValueExt as _;
use crate::values::{bytes, quantity};

const GIB: u64 = 1 << 30;
pub(crate) const SIZE_DEFAULT: &str = "8Gi";

/// Returns the spec of a manifest's only object, with its labels and annotations.
pub(super) fn parse_manifest(bytes: impl AsRef<[u8]>, name: &str) -> Result<Value> {
    let manifest = yaml::document(bytes)
        .or_else(|error| fail(format!("--filename needs one QuorateCluster: {error}")))?;
    let is_map =
        |pointer: &&str| manifest.at(pointer).is_object() || manifest.at(pointer).is_null();
    let maps = ["/metadata", "/metadata/annotations", "/spec", "/spec/storage"];
    if manifest.text("/kind") != "QuorateCluster" || !maps.iter().all(is_map) {
        fail("--filename needs one QuorateCluster; see docs/kubernetes/api.md")
    } else if !["", name].contains(&manifest.name()) {
        fail(format!("--filename names the cluster {}, not {name}", manifest.name()))
    } else if !manifest.at("/spec/bootstrap/fromBackup").is_null() {
        fail("the import sets spec.bootstrap.fromBackup; remove that field from the file")
    } else {
        require_start(&manifest, "the imported cluster")?;
        Ok(manifest)
    }
}

/// Returns twice the source's size in whole GiB.
pub(super) fn doubled_gib(source: &Survey) -> u64 {
    (2 * source.size_bytes.unsigned_abs()).div_ceil(GIB).max(1)
}

/// Returns a patch with the settings that the source needs, where the user has chosen none.
///
/// `password_secret` is the Secret that keeps the password of `root`.
pub(super) fn additions(
    chosen: &Value,
    source: &Survey,
    password_secret: Option<&str>,
) -> Result<Value> {
    let lacks_auth = chosen.at("/auth/enabled") == false || chosen.at("/tls/mode") == "Disabled";
    if source.has_auth && lacks_auth {
        return fail(
            "the source has auth on, so the cluster needs TLS and auth.enabled; correct the file",
        );
    }
    let mut patch = json!({});
    let mut default = |group: &str, field: &str, value: Value| {
        if chosen[group][field].is_null() {
            patch[group][field] = value;
        }
    };
    if source.has_auth || source.has_tls {
        default("tls", "mode", json!("Operator"));
    } else if !asks_for_tls(chosen) {
        default("tls", "mode", json!("Disabled"));
    }
    // Clients that need no certificate now must still get in.
    let has_passwords = source.has_auth && password_secret.is_some();
    if has_passwords || source.has_tls && !source.has_client_cert {
        default("tls", "clientAuth", json!("Optional"));
    }
    if source.has_auth {
        default("auth", "enabled", json!(true));
    }
    if let Some(name) = password_secret.filter(|_| source.has_auth) {
        default("auth", "rootSecretRef", json!({"name": name}));
    }
    // Restored data gets the former default on any volume. Beyond that, the quota follows the volumes, so it needs a field
    // only if the user has chosen small ones.
    let quota_bytes = doubled_gib(source).saturating_mul(GIB);
    if quota_bytes > FORMER_DEFAULT_BYTES {
        default("storage", "size", json!(quantity(volume_for_quota(quota_bytes))));
        if largest_volume_bytes(chosen).is_some_and(|size| quota_for_volume(size) < quota_bytes) {
            default("config", "quotaBytes", json!(quantity(quota_bytes)));
        }
    }
    Ok(patch)
}

/// Returns the size up to which the volumes may grow, if the user has chosen their first size.
fn largest_volume_bytes(chosen: &Value) -> Option<u64> {
    let size = |field: &str| bytes(&serde_json::from_value(chosen["storage"][field].clone()).ok()?);
    size("size").map(|first| first.max(size("maxSize").unwrap_or(0)))
}

/// Returns how to close the cluster, if the `added` settings admit clients without any credentials.
pub(super) fn remedy_if_open(chosen: &Value, added: &Value) -> Option<&'static str> {
    let has_auth = [chosen, added].iter().any(|spec| spec.at("/auth/enabled") == true);
    if added.at("/tls/mode") == "Disabled" {
        Some(
            "Write `tls: {mode: Disabled}` into your manifests until you switch to TLS, as \
             docs/kubernetes/security.md describes.",
        )
    } else if added.at("/tls/clientAuth") == "Optional" && !has_auth {
        Some("Give the clients a certificate, and then set `tls.clientAuth: Required`.")
    } else {
        None
    }
}

/// Returns whether the user's spec has a setting that works only with TLS for clients.
fn asks_for_tls(chosen: &Value) -> bool {
    let mut fields = chosen["tls"].as_object().into_iter().flat_map(|tls| tls.keys());
    fields.any(|field| field != "peers") || chosen.at("/auth/enabled") == true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_with_auth_keeps_its_logins() {
        let source = Survey { has_auth: true, ..Survey::default() };
        let expected = json!({
            "tls": {"mode": "Operator", "clientAuth": "Optional"},
            "auth": {"enabled": true, "rootSecretRef": {"name": "s"}},
        });
        assert_eq!(additions(&json!({}), &source, Some("s")).unwrap(), expected);
        assert!(additions(&json!({"auth": {"enabled": false}}), &source, None).is_err());
    }

    #[test]
    fn plaintext_source_keeps_its_clients_unless_the_user_asks_for_tls() {
        let added = |chosen| additions(&chosen, &Survey::default(), Some("s")).unwrap();
        assert_eq!(added(json!({})), json!({"tls": {"mode": "Disabled"}}));
        assert_eq!(added(json!({"tls": {"mode": "Operator"}})), json!({}));
        assert_eq!(added(json!({"tls": {"allowPlaintext": true}})), json!({}));
        assert_eq!(added(json!({"auth": {"enabled": true}})), json!({}));
    }

    #[test]
    fn each_open_result_has_a_remedy() {
        let is_open = |has_tls, has_client_cert, has_auth| {
            let source = Survey { has_tls, has_client_cert, has_auth, ..Survey::default() };
            let added = additions(&json!({}), &source, Some("s")).unwrap();
            remedy_if_open(&json!({}), &added).is_some()
        };
        assert!(is_open(false, false, false) && is_open(true, false, false));
        assert!(!is_open(true, true, false) && !is_open(true, false, true));
    }

    #[test]
    fn large_source_raises_only_unchosen_sizes() {
        let source = Survey { size_bytes: 3 << 30, ..Survey::default() };
        let added = |storage| {
            let patch = additions(&json!({"storage": storage}), &source, None).unwrap();
            json!([patch["storage"]["size"], patch["config"]["quotaBytes"]])
        };
        // The manual asks for volumes of five times the quota, which then follows from them.
        assert_eq!(added(json!({})), json!(["30Gi", null]));
        assert_eq!(added(json!({"size": "30Gi"})), json!([null, null]));
        assert_eq!(added(json!({"size": "10Gi", "maxSize": "99Gi"})), json!([null, null]));
        assert_eq!(added(json!({"size": "10Gi"})), json!([null, "6Gi"]));
    }

    #[test]
    fn unsuitable_manifest_is_refused() {
        let parsed =
            |rest: &str| parse_manifest(format!("\u{feff}kind: QuorateCluster\r\n{rest}"), "demo");
        assert!(parsed("spec: {replicas: 1}").is_ok());
        assert!(parsed("spec: {bootstrap: {fromNewest: {}}}").is_ok(), "the chart sets it unasked");
        for rest in [
            "spec: 1",
            "spec: {storage: []}",
            "metadata: {name: other}",
            "spec: {bootstrap: {fromBackup: {}}}",
            "---\na: 1",
        ] {
            assert!(parsed(rest).is_err(), "{rest}");
        }
    }
}

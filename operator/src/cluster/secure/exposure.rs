//! Decides, without I/O, whether adopted PVCs keep a cluster open to plaintext, and names what a client needs to get in.

use kube::ResourceExt as _;

use super::ports::Schemes;
use super::settings::Switches;
use crate::api::keys::{ADOPTED_FROM, CLUSTER_UID_LABEL};
use crate::api::v1alpha1::{ClientAccess, ClusterSpec, QuorateCluster, TlsMode};
use crate::cluster::children::Children;

/// Returns whether the client port keeps accepting plaintext, although the spec does not allow that.
///
/// A user deletes a plaintext cluster, applies its manifest again, and lets the new object adopt the PVCs. If that
/// manifest omits `tls.mode`, the new object has the default `Operator`, and TLS alone would lock out the applications
/// that still run. The API server has filled the default in, so the operator cannot tell it from a written `Operator`. It
/// therefore serves both schemes until the owner writes a value that no default can produce.
///
/// Until the cluster has an ID, the PVCs decide, because the user may still delete them and start empty. After that only
/// the status remembers the adoption: PVCs that accept both schemes look the same after `allowPlaintext` was cleared.
pub(super) fn keeps_plaintext(object: &QuorateCluster, children: &Children) -> bool {
    let ClusterSpec { tls, auth, .. } = &object.spec;
    let has_owner_chosen = tls.mode == TlsMode::Disabled || tls.allow_plaintext || auth.enabled;
    if has_owner_chosen {
        return false;
    }
    if let Some(status) = object.status.as_ref().filter(|status| status.cluster_id.is_some()) {
        return status.security.keeps_plaintext;
    }
    let has_inherited_claims = children.claims.iter().any(|claim| {
        let made_by = claim.labels().get(CLUSTER_UID_LABEL);
        let is_foreign = made_by.is_some_and(|uid| Some(uid) != object.metadata.uid.as_ref());
        is_foreign || claim.annotations().contains_key(ADOPTED_FROM)
    });
    // If one member has already refused plaintext, its applications have moved to TLS.
    let strictest = children.ports_in_play().into_iter().map(|ports| ports.client).max();
    has_inherited_claims && strictest.is_some_and(|schemes| schemes != Schemes::Tls)
}

/// Returns what a client needs at the most open member. `has_auth` is `None` until the operator has asked the members.
pub(super) fn client_access(
    spec: &ClusterSpec,
    switches: Switches,
    has_auth: Option<bool>,
) -> ClientAccess {
    // With `auth.enabled`, pods admit clients without a certificate only if their data is known to have auth on.
    let is_anonymous = switches.admits_without_cert && !has_auth.unwrap_or(spec.auth.enabled);
    if switches.client.lowest != Schemes::Tls {
        ClientAccess::Plaintext
    } else if has_auth == Some(true) {
        ClientAccess::User
    } else if is_anonymous {
        ClientAccess::Anonymous
    } else {
        ClientAccess::Certificate
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::api::keys::{CLIENT_TLS_LABEL, MEMBER_ANNOTATION};
    use crate::cluster::desired::Ports;
    use crate::cluster::secure::settings::Current;

    fn object(mut spec: Value, status: Value) -> QuorateCluster {
        spec["storage"] = json!({"size": "1Gi"});
        let mut object = QuorateCluster::new("demo", serde_json::from_value(spec).unwrap());
        object.metadata.uid = Some("own".to_owned());
        object.status = serde_json::from_value(status).unwrap();
        object
    }

    /// Returns one used PVC for each set of further annotations.
    fn claims(made_by: &str, annotations: &[Value]) -> Children {
        let claim = |annotations: &Value| {
            let mut metadata =
                json!({"labels": {CLUSTER_UID_LABEL: made_by}, "annotations": annotations});
            metadata["annotations"][MEMBER_ANNOTATION] = json!("7");
            serde_json::from_value(json!({"metadata": metadata})).unwrap()
        };
        Children { claims: annotations.iter().map(claim).collect(), ..Children::default() }
    }

    #[test]
    fn only_adopted_claims_that_served_plaintext_keep_it() {
        let both = || json!({CLIENT_TLS_LABEL: "Allowed"});
        let tls = || json!({CLIENT_TLS_LABEL: "Required"});
        for (children, expected) in [
            (claims("deleted", &[json!({})]), true),
            (claims("deleted", &[both()]), true),
            (claims("own", &[json!({ADOPTED_FROM: "deleted"})]), true),
            (claims("deleted", &[tls()]), false),
            (claims("deleted", &[both(), tls()]), false),
            (claims("own", &[json!({})]), false),
            // The user has deleted the PVCs instead of adopting them.
            (Children::default(), false),
        ] {
            let waiting = object(json!({}), json!({"security": {"keepsPlaintext": true}}));
            assert_eq!(keeps_plaintext(&waiting, &children), expected, "{:?}", children.claims);
        }
    }

    #[test]
    fn kept_plaintext_ends_for_good_with_a_written_choice() {
        let children =
            claims("own", &[json!({ADOPTED_FROM: "deleted", CLIENT_TLS_LABEL: "Allowed"})]);
        let keeps = |spec, has_kept: bool| {
            let status = json!({"clusterID": "1", "security": {"keepsPlaintext": has_kept}});
            keeps_plaintext(&object(spec, status), &children)
        };
        assert!(keeps(json!({}), true));
        assert!(!keeps(json!({"tls": {"mode": "Disabled"}}), true));
        assert!(!keeps(json!({"auth": {"enabled": true}}), true));
        assert!(!keeps(json!({"tls": {"allowPlaintext": true}}), true));
        assert!(!keeps(json!({}), false), "allowPlaintext was set and then cleared");
    }

    #[test]
    fn kept_plaintext_comes_with_tls() {
        let spec = object(json!({}), Value::Null).spec;
        for (keeps_plaintext, expected) in [(true, Schemes::Both), (false, Schemes::Tls)] {
            let current =
                Current { in_play: &[Ports::default()], keeps_plaintext, ..Current::default() };
            assert_eq!(Switches::from_spec(&spec, current).client.target, expected);
        }
    }

    #[test]
    fn most_open_member_decides_the_access() {
        let ports = |client, is_cert_optional| Ports { client, peer: client, is_cert_optional };
        let strict = ports(Schemes::Tls, false);
        let optional = ports(Schemes::Tls, true);
        for (other, wants_auth, has_auth, expected) in [
            (strict, false, Some(false), ClientAccess::Certificate),
            (strict, true, Some(false), ClientAccess::Certificate),
            (ports(Schemes::Both, false), false, Some(false), ClientAccess::Plaintext),
            (optional, false, None, ClientAccess::Anonymous),
            (optional, true, Some(false), ClientAccess::Anonymous),
            (optional, true, Some(true), ClientAccess::User),
            // A restore has replaced the data, and the operator has not asked the members yet.
            (optional, true, None, ClientAccess::Certificate),
        ] {
            let spec = object(json!({"auth": {"enabled": wants_auth}}), Value::Null).spec;
            let current = Current { in_play: &[strict, other], ..Current::default() };
            let found = client_access(&spec, Switches::from_spec(&spec, current), has_auth);
            assert_eq!(found, expected, "{other:?} {wants_auth} {has_auth:?}");
        }
    }
}

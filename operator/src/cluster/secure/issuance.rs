//! Decides, without I/O, whether a `QuorateUser` with limited permissions gets a certificate.
//!
//! Without auth, members check only the CA of a certificate. So the certificate of a read-only user could write every
//! key, and deleting that user would revoke nothing. Such a user therefore gets no certificate, with two exceptions:
//!
//! - The cluster also accepts plaintext. It is open to everybody then, and its applications need their certificates
//!   before auth can be enabled.
//! - The user has a certificate of this cluster already. Its application runs, and would fail without renewals.

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;

use super::ports::Schemes;
use crate::api::keys::CLUSTER_LABEL;
use crate::api::v1alpha1::{AuthStatus, QuorateUser};
use crate::owners::belongs_to;

/// The facts about a cluster that tell who may get a first certificate.
pub(crate) struct Protection<'a> {
    /// The value of `spec.auth.enabled`.
    pub(crate) wants_auth: bool,
    /// `None` until the operator has asked the members.
    pub(crate) auth: Option<&'a AuthStatus>,
    pub(crate) has_data: bool,
    /// The schemes that the client port will accept.
    pub(crate) target: Schemes,
}

impl Protection<'_> {
    /// Returns whether a user with limited permissions may get its first certificate.
    pub(crate) fn admits_limited(&self) -> bool {
        // The operator is about to disable auth that the spec has asked for, and no longer asks for.
        let stays_on = |auth: &AuthStatus| auth.enabled && (self.wants_auth || !auth.requested);
        // A new cluster gets its client Service only once auth is on.
        let starts_with_auth = self.wants_auth && !self.has_data;
        self.auth.is_some_and(stays_on) || starts_with_auth || self.target == Schemes::Both
    }
}

/// Returns whether a user has got a certificate from the cluster that it names now. `secret` has its `secretName`.
///
/// Either proof may be missing: a restored user has no status, and an administrator may have deleted the Secret.
pub(crate) fn has_certificate(user: &QuorateUser, secret: Option<&Secret>) -> bool {
    let cluster = Some(&user.spec.cluster_ref.name);
    let is_proof = |secret: &Secret| {
        let certificate = secret.data.as_ref().and_then(|data| data.get("tls.crt"));
        belongs_to(secret, &user.uid().unwrap_or_default())
            && secret.labels().get(CLUSTER_LABEL) == cluster
            && certificate.is_some_and(|pem| !pem.0.is_empty())
    };
    user.status_or_default().certified_by.as_ref() == cluster || secret.is_some_and(is_proof)
}

/// Returns the message for a user that gets no certificate.
pub(crate) fn refusal(cluster: &str) -> String {
    format!(
        "the user gets no certificate, because the cluster {cluster} does not check permissions, so that any \
         certificate has full access; set auth.enabled in the cluster, or accept full access with the permission \
         {{prefix: \"\", access: ReadWrite}}"
    )
}

/// Returns the message for a user with limited permissions that has a certificate, while auth is off.
pub(crate) fn warning(cluster: &str) -> String {
    format!(
        "the certificate is not limited to spec.permissions: it has full access, which a deletion of this user does \
         not end; set auth.enabled in the cluster {cluster}"
    )
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use serde_json::{Value, json};

    use super::*;

    fn user(permissions: Value, certified_by: Option<&str>) -> QuorateUser {
        let spec =
            json!({"clusterRef": {"name": "demo"}, "secretName": "a", "permissions": permissions});
        let status = json!({"certifiedBy": certified_by});
        let object = json!({"metadata": {"name": "a", "uid": "1"}, "spec": spec, "status": status});
        serde_json::from_value(object).unwrap()
    }

    #[test]
    fn only_reading_and_writing_all_keys_is_unlimited() {
        for (permissions, is_limited) in [
            (vec![], true),
            (vec![("", "Read")], true),
            (vec![("", "Write")], true),
            (vec![("/", "ReadWrite")], true),
            (vec![("", "Read"), ("a", "Write")], true),
            (vec![("", "Read"), ("", "Write")], false),
            (vec![("a", "Read"), ("", "ReadWrite")], false),
        ] {
            let listed = permissions.iter().map(|one| json!({"prefix": one.0, "access": one.1}));
            assert_eq!(user(listed.collect(), None).is_limited(), is_limited, "{permissions:?}");
        }
    }

    #[test]
    fn first_certificate_needs_lasting_auth_or_an_open_cluster() {
        let status = |enabled, requested| AuthStatus { enabled, requested, ..Default::default() };
        for (case, wants_auth, auth, has_data, target, is_admitted) in [
            ("new without auth", false, None, false, Schemes::Tls, false),
            ("running without auth", false, Some(status(false, false)), true, Schemes::Tls, false),
            ("new with auth", true, None, false, Schemes::Tls, true),
            ("being enabled", true, Some(status(false, true)), true, Schemes::Tls, false),
            ("not asked yet", true, None, true, Schemes::Tls, false),
            ("enabled", true, Some(status(true, true)), true, Schemes::Tls, true),
            ("being disabled", false, Some(status(true, true)), true, Schemes::Tls, false),
            ("enabled by hand", false, Some(status(true, false)), true, Schemes::Tls, true),
            ("staged switch", false, None, true, Schemes::Both, true),
            ("leaving TLS", false, None, true, Schemes::Plain, false),
        ] {
            let protection = Protection { wants_auth, auth: auth.as_ref(), has_data, target };
            assert_eq!(protection.admits_limited(), is_admitted, "{case}");
        }
    }

    #[test]
    fn only_the_own_certificate_of_this_cluster_counts() {
        let secret = |owner: &str, cluster: &str, certificate: &str| -> Secret {
            let owner = json!({"apiVersion": "", "kind": "", "name": "a", "uid": owner});
            let metadata = json!({"ownerReferences": [owner], "labels": {CLUSTER_LABEL: cluster}});
            let data = json!({"tls.crt": ByteString(certificate.into())});
            serde_json::from_value(json!({"metadata": metadata, "data": data})).unwrap()
        };
        for (case, certified_by, secret, expected) in [
            ("new", None, None, false),
            ("restored or upgraded", None, Some(secret("1", "demo", "pem")), true),
            ("Secret deleted", Some("demo"), None, true),
            ("recreated", None, Some(secret("0", "demo", "pem")), false),
            ("moved", Some("other"), Some(secret("1", "other", "pem")), false),
            ("never issued", None, Some(secret("1", "demo", "")), false),
        ] {
            let user = user(json!([]), certified_by);
            assert_eq!(has_certificate(&user, secret.as_ref()), expected, "{case}");
        }
    }
}

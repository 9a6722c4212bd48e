//! Turns the spec into targets for both ports, and finds validation errors in TLS and auth, without I/O.

use super::certificates::OWN_SECRETS;
use super::names::subject_name;
use super::ports::{Gates, Ports, Schemes, Switch};
use crate::api::keys::ROTATE_CA;
use crate::api::v1alpha1::{
    Auth, AuthStatus, ClientAuth, ClusterSpec, PeerTls, Tls, TlsMode, TlsSecrets,
};
use crate::values::{duration, is_object_name};

const OVERLAP_DEFAULT: &str = "720h";

/// The state of a cluster, as far as it shapes the targets.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Current<'a> {
    /// Empty for a new cluster.
    pub(crate) in_play: &'a [Ports],
    /// Whether an unrelated Secret has a name that TLS between members needs.
    pub(crate) is_secret_name_taken: bool,
    /// Whether adopted PVCs keep the client port open to plaintext.
    pub(crate) keeps_plaintext: bool,
    /// Whether a member has stored data.
    pub(crate) has_data: bool,
    /// `None` until the operator has asked the members.
    pub(crate) auth: Option<&'a AuthStatus>,
}

/// Both ports on their way to the spec.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Switches {
    pub(crate) client: Switch,
    pub(crate) peer: Switch,
    pub(crate) is_cert_optional: bool,
    /// Whether a template in play admits clients without a certificate.
    pub(crate) admits_without_cert: bool,
    /// Whether the client port stays more secure than the spec says, because auth may be on.
    pub(crate) is_held_by_auth: bool,
    /// Whether the client port stays less secure than the spec says, because its PVCs come from a plaintext cluster.
    pub(crate) keeps_plaintext: bool,
}

impl Switches {
    pub(crate) fn from_spec(spec: &ClusterSpec, current: Current) -> Self {
        let in_play = || current.in_play.iter();
        let desired = match spec.tls.mode {
            TlsMode::Disabled => Schemes::Plain,
            _ if spec.tls.allow_plaintext || current.keeps_plaintext => Schemes::Both,
            _ => Schemes::Tls,
        };
        let mut client = Switch::new(in_play().map(|ports| ports.client), desired);
        // The operator is `root` by its certificate. Without TLS it could never disable auth.
        if current.auth.map_or(current.has_data, |auth| auth.enabled) {
            client.target = desired.max(client.lowest);
        }
        let has_peer_tls = match spec.tls.peers {
            _ if client.target.has_tls() => true,
            Some(peers) => peers == PeerTls::Required,
            None if current.in_play.is_empty() => !current.is_secret_name_taken,
            None => in_play().any(|ports| ports.peer.has_tls()),
        };
        let peer = if has_peer_tls { Schemes::Tls } else { Schemes::Plain };
        let admits_without_cert = in_play().any(|ports| ports.is_cert_optional);
        // Until auth is on, a client without a certificate would have full access.
        let may_be_optional = !spec.auth.enabled
            || current.auth.is_some_and(|auth| auth.enabled)
            || admits_without_cert;
        Self {
            client,
            peer: Switch::new(in_play().map(|ports| ports.peer), peer),
            is_cert_optional: spec.tls.client_auth == ClientAuth::Optional && may_be_optional,
            admits_without_cert,
            is_held_by_auth: client.target != desired,
            keeps_plaintext: current.keeps_plaintext,
        }
    }

    /// Follows `tls.clientAuth` from the first pod on. The caller has proof that auth is on in the data of that pod.
    pub(crate) fn admit_passwords(&mut self, spec: &ClusterSpec) {
        self.is_cert_optional = spec.tls.client_auth == ClientAuth::Optional;
    }

    /// Returns whether auth may be switched now. It stays on until the pods ask for certificates as the spec does.
    pub(crate) fn may_switch_auth(&self, is_enabled: bool) -> bool {
        match is_enabled {
            true => self.client.lowest == Schemes::Tls,
            false => self.is_cert_optional || !self.admits_without_cert,
        }
    }

    pub(crate) fn any(&self, holds: impl Fn(Switch) -> bool) -> bool {
        holds(self.client) || holds(self.peer)
    }

    /// Returns the ports of the next pod.
    pub(crate) fn next(&self, gates: Gates) -> Ports {
        let client = self.client.next(gates);
        let is_cert_optional = self.is_cert_optional && client.has_tls();
        Ports { client, peer: self.peer.next(gates), is_cert_optional }
    }
}

/// Returns `tls.caOverlap` in seconds.
pub(crate) fn overlap_s(tls: &Tls) -> Option<i64> {
    duration(tls.ca_overlap.as_deref().unwrap_or(OVERLAP_DEFAULT))?.as_secs().try_into().ok()
}

/// Reads the annotation `rotate-ca`. OpenSSL prints fingerprints in upper case and with colons.
pub(crate) fn fingerprints(annotation: Option<&String>) -> Vec<String> {
    let listed = annotation.into_iter().flat_map(|text| text.split([',', ' ']));
    listed.filter(|one| !one.is_empty()).map(|one| one.replace(':', "").to_lowercase()).collect()
}

/// Returns the user's Secrets that the spec names, with their fields.
pub(crate) fn named_secrets<'a>(
    secrets: &'a TlsSecrets,
    auth: &'a Auth,
) -> impl Iterator<Item = (&'static str, &'a String)> {
    let named = [
        ("tls.secrets.server", secrets.server.as_ref()),
        ("tls.secrets.peer", secrets.peer.as_ref()),
        ("tls.secrets.clientCA", secrets.client_ca.as_ref()),
        ("auth.rootSecretRef", auth.root_secret_ref.as_ref().map(|secret| &secret.name)),
    ];
    named.into_iter().filter_map(|(field, name)| Some((field, name?)))
}

pub(crate) fn is_own_secret(cluster: &str, name: &str) -> bool {
    OWN_SECRETS.iter().any(|suffix| name == format!("{cluster}-{suffix}"))
}

/// Returns the validation errors that need no observation.
pub(crate) fn errors(cluster: &str, spec: &ClusterSpec, rotate: Option<&String>) -> Vec<String> {
    let (tls, has_auth) = (&spec.tls, spec.auth.enabled);
    let has_tls = tls.mode != TlsMode::Disabled;
    let rules = [
        (has_auth && !has_tls, "auth.enabled needs TLS; set tls.mode to Operator"),
        (
            has_auth && tls.allow_plaintext,
            "auth.enabled needs TLS without plaintext; first move the applications and remove tls.allowPlaintext",
        ),
        (
            has_tls && tls.peers == Some(PeerTls::Disabled),
            "tls.mode implies TLS between members, unless it is Disabled; remove tls.peers, or for plaintext clients too, set tls.mode to Disabled",
        ),
        (
            tls.mode == TlsMode::Secrets && tls.secrets.server.is_none(),
            "tls.mode Secrets needs tls.secrets.server",
        ),
        (
            tls.mode == TlsMode::CertManager && tls.cert_manager.is_none(),
            "tls.mode CertManager needs tls.certManager.issuerRef",
        ),
        (overlap_s(tls).is_none(), "tls.caOverlap is not a time like 720h"),
    ];
    let broken = rules.into_iter().filter(|(is_broken, _)| *is_broken);
    let mut errors: Vec<String> = broken.map(|(_, text)| text.to_owned()).collect();
    for name in tls.extra_names.iter().filter(|name| subject_name(name).is_none()) {
        errors.push(format!(
            "tls.extraNames: {name:?} is not a DNS name or an IP address; omit scheme and port"
        ));
    }
    for (field, name) in named_secrets(&tls.secrets, &spec.auth) {
        if !is_object_name(name) {
            errors.push(format!("{field}: {name:?} is not the name of a Secret in this namespace"));
        } else if is_own_secret(cluster, name) {
            errors.push(format!("{field}: the operator needs the name {name}; rename your Secret"));
        }
    }
    let is_sha256 = |text: &String| text.len() == 64 && text.bytes().all(|b| b.is_ascii_hexdigit());
    if !fingerprints(rotate).iter().all(is_sha256) {
        errors.push(format!(
            "annotation {ROTATE_CA} needs a fingerprint from status.security.clientCA or status.security.peerCA"
        ));
    }
    errors
}

//! TLS versions and cipher suites, by the names that etcd's flags use.

use std::sync::{Arc, LazyLock};

use rustls::crypto::aws_lc_rs::{ALL_CIPHER_SUITES, default_provider};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::{ConfigBuilder, ConfigSide, SupportedCipherSuite, WantsVerifier, WantsVersions};

use crate::TlsError;

/// The suites of Go's `crypto/tls` that lack forward secrecy or AEAD.
const WEAK_SUITES: [&str; 16] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];
/// etcd also knows these suites without their hash.
const LEGACY_NAMES: [&str; 2] =
    ["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305"];

pub(crate) static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> =
    LazyLock::new(|| default_provider().signature_verification_algorithms);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    Tls12,
    Tls13,
}

/// The cipher suites in use. Each belongs to one version of TLS.
#[derive(Clone, Debug, PartialEq)]
pub struct Protocols(Vec<SupportedCipherSuite>);

impl Eq for Protocols {}

impl Default for Protocols {
    fn default() -> Self {
        Self(ALL_CIPHER_SUITES.to_vec())
    }
}

impl Protocols {
    /// Selects the suites with Go's `names`, or all if there are none. Also returns the weak suites that are left out.
    ///
    /// TLS 1.3 keeps all its suites unless one of them is named. If only weak suites are named, all others replace them.
    ///
    /// # Errors
    /// If a name is unknown, or no suite remains.
    pub fn new(
        min: Version,
        max: Version,
        names: &[String],
    ) -> Result<(Self, Vec<String>), TlsError> {
        if min > max {
            return Err(TlsError(
                "--tls-min-version is above --tls-max-version; change one".into(),
            ));
        }
        let mut suites = ALL_CIPHER_SUITES.to_vec();
        suites.retain(|suite| (min..=max).contains(&version(suite)));
        let choices = suites.iter().map(go_name).collect::<Vec<_>>().join(", ");
        let error =
            |why: &str| TlsError::new("--cipher-suites", format!("{why}; choose among {choices}"));
        let (mut named, mut left_out) = (Vec::new(), Vec::new());
        for name in names {
            let is_legacy = LEGACY_NAMES.contains(&name.as_str());
            let full = if is_legacy { format!("{name}_SHA256") } else { name.clone() };
            match ALL_CIPHER_SUITES.iter().find(|suite| go_name(suite) == full) {
                Some(suite) => named.push(*suite),
                None if WEAK_SUITES.contains(&name.as_str()) => left_out.push(name.clone()),
                None => return Err(error(&format!("{name:?} is unknown"))),
            }
        }
        if !named.is_empty() {
            if !named.iter().any(|suite| suites.contains(suite)) {
                return Err(error("none of the suites is supported with the allowed TLS versions"));
            }
            let names_tls13 = named.iter().any(|suite| version(suite) == Version::Tls13);
            suites.retain(|it| named.contains(it) || version(it) == Version::Tls13 && !names_tls13);
        }
        Ok((Self(suites), left_out))
    }

    /// Starts the configuration of a client or a server.
    pub(crate) fn builder<S: ConfigSide>(
        &self,
        with_provider: fn(Arc<CryptoProvider>) -> ConfigBuilder<S, WantsVersions>,
    ) -> ConfigBuilder<S, WantsVerifier> {
        let versions: Vec<_> = self.0.iter().map(SupportedCipherSuite::version).collect();
        let provider = CryptoProvider { cipher_suites: self.0.clone(), ..default_provider() };
        let builder = with_provider(Arc::new(provider)).with_protocol_versions(&versions);
        builder.expect("each version has a cipher suite")
    }
}

fn version(suite: &SupportedCipherSuite) -> Version {
    if suite.tls13().is_some() { Version::Tls13 } else { Version::Tls12 }
}

fn go_name(suite: &SupportedCipherSuite) -> String {
    suite.suite().as_str().unwrap_or("").replace("TLS13_", "TLS_")
}

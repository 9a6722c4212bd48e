//! Makes CAs and certificates. Keys are P-256 in PKCS#8, which the TLS libraries of all languages read.

use std::fmt;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use time::OffsetDateTime;

use crate::certificate::{server_name, unix_now};
use crate::error::TlsError;
use crate::pem::{Identity, Source};

/// A certificate with its private key.
#[derive(Clone, PartialEq, Eq)]
pub struct Pair {
    pub cert_pem: String,
    pub key_pem: String,
}

impl fmt::Debug for Pair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pair").field("cert_pem", &self.cert_pem).finish_non_exhaustive()
    }
}

/// The period of a certificate, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub not_before: i64,
    pub not_after: i64,
}

impl Validity {
    /// Returns a period that ends in `days`. It began an hour ago, because clocks differ.
    pub fn days(days: u32) -> Self {
        let now = unix_now();
        Self { not_before: now - 3600, not_after: now + i64::from(days) * 86_400 }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    Server,
    Client,
    Both,
}

/// The contents of a certificate for a member or a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leaf {
    pub common_name: String,
    /// IP addresses and DNS names. A name may begin with `*.`.
    pub names: Vec<String>,
    pub usage: Usage,
    pub validity: Validity,
}

/// Makes a self-signed CA, which can sign leaves but no further CAs.
///
/// # Errors
/// If the period is invalid.
pub fn ca(common_name: &str, validity: Validity) -> Result<Pair, TlsError> {
    let mut params = params(common_name, &[], validity)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages.extend([KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign]);
    with_new_key(|key| params.self_signed(key))
}

/// Makes a certificate that `ca` signs.
///
/// # Errors
/// If `ca` is no CA with its key, or if a name or the period is invalid.
pub fn leaf(ca: &Pair, leaf: &Leaf) -> Result<Pair, TlsError> {
    let cert = Source::new("the CA certificate", ca.cert_pem.as_bytes());
    let key = Source::new("the CA key", ca.key_pem.as_bytes());
    let signer = Identity::new(&cert, &key)?.leaf;
    if !signer.may_sign() {
        return Err(cert.error("it may not sign certificates; give the certificate of a CA"));
    }
    let key = KeyPair::try_from(&key.key()?).map_err(failed)?;
    let issuer = Issuer::from_ca_cert_der(&signer.der, key).map_err(failed)?;
    let params = leaf_params(leaf)?;
    with_new_key(|key| params.signed_by(key, &issuer))
}

/// Makes a certificate without a CA.
///
/// # Errors
/// If a name or the period is invalid.
pub fn self_signed(leaf: &Leaf) -> Result<Pair, TlsError> {
    let params = leaf_params(leaf)?;
    with_new_key(|key| params.self_signed(key))
}

fn leaf_params(leaf: &Leaf) -> Result<CertificateParams, TlsError> {
    use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
    let mut params = params(&leaf.common_name, &leaf.names, leaf.validity)?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.extended_key_usages = match leaf.usage {
        Usage::Server => vec![ServerAuth],
        Usage::Client => vec![ClientAuth],
        Usage::Both => vec![ServerAuth, ClientAuth],
    };
    Ok(params)
}

fn params(
    common_name: &str,
    names: &[String],
    validity: Validity,
) -> Result<CertificateParams, TlsError> {
    let checked = |name: &String| match name.strip_prefix("*.") {
        Some(domain) => server_name(domain).map(|_| name.clone()),
        None => server_name(name).map(|name| name.to_str().into_owned()),
    };
    let names = names.iter().map(checked).collect::<Result<Vec<_>, _>>()?;
    let time = |seconds| {
        let time = OffsetDateTime::from_unix_timestamp(seconds).ok();
        time.filter(|time| (1950..=9999).contains(&time.year())).ok_or_else(|| {
            TlsError("a certificate must be valid between the years 1950 and 9999; choose a shorter period".into())
        })
    };
    let mut params = CertificateParams::new(names).map_err(failed)?;
    (params.not_before, params.not_after) = (time(validity.not_before)?, time(validity.not_after)?);
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// The serial number is a hash of the new key, so it is unique.
fn with_new_key(
    sign: impl FnOnce(&KeyPair) -> Result<rcgen::Certificate, rcgen::Error>,
) -> Result<Pair, TlsError> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
    Ok(Pair { cert_pem: sign(&key).map_err(failed)?.pem(), key_pem: key.serialize_pem() })
}

fn failed(error: rcgen::Error) -> TlsError {
    TlsError::new("cannot issue a certificate", error)
}

//! An X.509 certificate, with the fields that Quorate reads.

use std::fmt;
use std::net::IpAddr;

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use rustls::pki_types::{CertificateDer, ServerName, SignatureVerificationAlgorithm, UnixTime};
use x509_parser::asn1_rs::{Any, FromDer as _};
use x509_parser::prelude::{GeneralName, SubjectPublicKeyInfo, X509Certificate, X509Version};
use x509_parser::public_key::PublicKey;

use crate::TlsError;
use crate::pem::Source;
use crate::protocols::ALGORITHMS;

/// The sizes of the RSA keys that rustls accepts.
const RSA_BITS: std::ops::RangeInclusive<usize> = 2048..=8192;

/// A parsed certificate. Parsing verifies nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The SHA-256 of the DER, in lowercase hex.
    pub fingerprint: String,
    /// The last common name of the subject, as in Go. Empty if there is none.
    pub common_name: String,
    /// The DNS names and IP addresses among the subject alternative names.
    pub names: Vec<String>,
    /// In lowercase hex, without leading zeros.
    pub serial: String,
    /// In Unix seconds.
    pub not_before: i64,
    /// In Unix seconds.
    pub not_after: i64,
    pub(crate) der: CertificateDer<'static>,
}

/// The end of a connection at which a certificate is used.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Server,
    Client,
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Server { "server" } else { "client" })
    }
}

impl Certificate {
    /// Reads all certificates of a PEM text.
    ///
    /// # Errors
    /// If the text has no certificate, or a corrupt one.
    pub fn parse_pem(pem: &[u8]) -> Result<Vec<Self>, TlsError> {
        Source::new("the PEM text", pem).certificates()
    }

    pub(crate) fn from_der(der: &CertificateDer<'_>) -> Option<Self> {
        let ([], parsed) = X509Certificate::from_der(der).ok()? else { return None };
        let common_name = parsed.subject().iter_common_name().last();
        let alternatives = parsed.subject_alternative_name().ok()?;
        let names = alternatives.iter().flat_map(|names| &names.value.general_names);
        let hash = digest(&SHA256, der);
        Some(Self {
            fingerprint: hex::encode(hash),
            common_name: common_name.and_then(|name| name.as_str().ok()).unwrap_or("").to_owned(),
            names: names.filter_map(host_of).collect(),
            serial: format!("{:x}", parsed.serial),
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
            der: der.clone().into_owned(),
        })
    }

    pub fn to_pem(&self) -> String {
        let line = |bytes| base64::engine::general_purpose::STANDARD.encode(bytes) + "\n";
        let lines: String = self.der.chunks(48).map(line).collect();
        format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
    }

    /// Returns whether `issuer` has signed this certificate directly, by an algorithm that rustls accepts.
    pub fn is_signed_by(&self, issuer: &Self) -> bool {
        let own = self.parsed();
        let (signed, signature) = (own.tbs_certificate.as_ref(), &own.signature_value.data);
        own.issuer().as_raw() == issuer.parsed().subject().as_raw()
            && self.signature_algorithms().any(|it| issuer.has_signed(it, signed, signature))
    }

    /// Returns whether the name of the issuer is that of `ca`. Verifies no signature.
    pub fn names_as_issuer(&self, ca: &Self) -> bool {
        self.parsed().issuer().as_raw() == ca.parsed().subject().as_raw()
    }

    /// Returns whether rustls can verify a signature by the key of this certificate.
    pub fn has_supported_key(&self) -> bool {
        let parsed = self.parsed();
        let key = parsed.public_key();
        let is_known =
            ALGORITHMS.all.iter().any(|it| field(key.raw, 0) == Some(&*it.public_key_alg_id()));
        match key.parsed() {
            Ok(PublicKey::RSA(rsa)) => is_known && RSA_BITS.contains(&rsa.key_size()),
            _ => is_known,
        }
    }

    /// Returns whether rustls knows the algorithm of the issuer's signature, or needs no such signature.
    pub fn has_supported_signature(&self) -> bool {
        self.signature_algorithms().next().is_some() || self.is_self_issued()
    }

    /// Returns whether a subject alternative name covers `host`, which is a DNS name or an IP address.
    pub fn is_valid_for(&self, host: &str) -> bool {
        crate::names::covers(&self.parsed(), host)
    }

    /// Returns the algorithms of rustls that could verify the issuer's signature.
    pub(crate) fn signature_algorithms(
        &self,
    ) -> impl Iterator<Item = &'static dyn SignatureVerificationAlgorithm> {
        let id = field(&self.der, 1);
        ALGORITHMS.all.iter().copied().filter(move |it| id == Some(&*it.signature_alg_id()))
    }

    /// Returns whether the key of this certificate has signed `message`.
    pub(crate) fn has_signed(
        &self,
        algorithm: &dyn SignatureVerificationAlgorithm,
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        verifies(algorithm, self.parsed().public_key(), message, signature)
    }

    /// Returns whether the extended key usage is absent, allows any use or names `side`.
    pub(crate) fn is_usable_by(&self, side: Side) -> bool {
        self.parsed().extended_key_usage().is_ok_and(|usage| {
            usage.is_none_or(|usage| match side {
                _ if usage.value.any => true,
                Side::Server => usage.value.server_auth,
                Side::Client => usage.value.client_auth,
            })
        })
    }

    /// Returns whether the certificate is that of a CA. Version 1 cannot say so, and counts if it is self-issued.
    pub(crate) fn may_sign(&self) -> bool {
        let parsed = self.parsed();
        let usage = parsed.key_usage();
        (parsed.is_ca() || self.is_v1() && self.is_self_issued())
            && usage.is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
    }

    /// Returns whether a server may use this certificate.
    pub fn may_serve(&self) -> bool {
        self.is_usable_by(Side::Server)
    }

    /// Returns whether this CA's own limits allow a leaf for `side` below so many intermediate CAs.
    pub(crate) fn permits(&self, side: Side, intermediates: usize) -> bool {
        let parsed = self.parsed();
        let depth_max =
            parsed.basic_constraints().ok().flatten().and_then(|it| it.value.path_len_constraint);
        self.is_usable_by(side)
            && depth_max.is_none_or(|max| intermediates <= max as usize)
            && !parsed
                .extensions()
                .iter()
                .any(|it| it.critical && it.parsed_extension().unsupported())
    }

    pub(crate) fn is_self_issued(&self) -> bool {
        let parsed = self.parsed();
        parsed.subject().as_raw() == parsed.issuer().as_raw()
    }

    pub(crate) fn is_v1(&self) -> bool {
        let parsed = self.parsed();
        parsed.version() == X509Version::V1 && parsed.extensions().is_empty()
    }

    pub(crate) fn parsed(&self) -> X509Certificate<'_> {
        X509Certificate::from_der(&self.der).expect("`from_der` has parsed these bytes").1
    }
}

/// Returns whether `key` has signed `message`.
pub(crate) fn verifies(
    algorithm: &dyn SignatureVerificationAlgorithm,
    key: &SubjectPublicKeyInfo<'_>,
    message: &[u8],
    signature: &[u8],
) -> bool {
    field(key.raw, 0) == Some(&*algorithm.public_key_alg_id())
        && algorithm.verify_signature(&key.subject_public_key.data, message, signature).is_ok()
}

/// Returns the contents of a field of a DER sequence. rustls identifies algorithms by such bytes.
fn field(sequence: &[u8], index: usize) -> Option<&[u8]> {
    let mut fields = Any::from_der(sequence).ok()?.1.data;
    for _ in 0..index {
        fields = Any::from_der(fields).ok()?.0;
    }
    Some(Any::from_der(fields).ok()?.1.data)
}

fn host_of(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            Some(v4.or(<[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()?.to_string())
        }
        _ => None,
    }
}

/// Reads the host of a URL.
pub(crate) fn server_name(host: &str) -> Result<ServerName<'static>, TlsError> {
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(|_| {
        TlsError(format!(
            "{host:?} is no DNS name or IP address; give a host without scheme and port"
        ))
    })
}

/// Returns the time in Unix seconds.
pub fn unix_now() -> i64 {
    UnixTime::now().as_secs().cast_signed()
}

/// Formats Unix seconds for people.
pub(crate) fn date(seconds: i64) -> String {
    match time::OffsetDateTime::from_unix_timestamp(seconds) {
        Ok(at) => format!("{} {:02}:{:02} UTC", at.date(), at.hour(), at.minute()),
        Err(_) => format!("Unix time {seconds}"),
    }
}

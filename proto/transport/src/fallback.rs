//! Verifies the paths that Go accepts and rustls refuses for their form, by the crate `x509-validator`.
//!
//! | form | why it is safe to accept |
//! |---|---|
//! | a leaf with `CA:TRUE` | RFC 5280 allows it. A trusted CA has signed its names, as for any leaf |
//! | `anyExtendedKeyUsage` | It allows what a certificate without extended key usage allows (RFC 5280, 4.2.1.12) |
//! | a critical policy extension | Quorate demands no policy, so only `requireExplicitPolicy` can invalidate a path (RFC 5280, 6.1.5). Such a path is refused |
//! | an X.509 v1 leaf | It has no extension that could be overlooked, and it is never a CA |
//!
//! The crate checks signatures, dates, path lengths, extended key usage, name constraints and critical extensions. It
//! is younger than rustls, so this module limits it:
//!
//! - A path without one of these forms is refused. rustls alone decides on ordinary certificates.
//! - Signatures use the algorithms of rustls, and their number bounds the search.
//! - A signed certificate must be well formed. The crate would take every version 1 certificate for a CA.
//! - Name constraints may only permit names. The crate would let a wildcard or a malformed name pass an exclusion, and
//!   would ignore an exclusion that it cannot read.
//! - Every intermediate CA counts for a path length, as in Go. The crate would skip self-issued ones.

use std::sync::atomic::{AtomicUsize, Ordering};

use rustls::pki_types::{SignatureVerificationAlgorithm, UnixTime};
use x509_parser::asn1_rs::{Any, FromDer as _, Oid};
use x509_parser::oid_registry as oids;
use x509_parser::prelude::{
    AlgorithmIdentifier, GeneralName, SubjectPublicKeyInfo, X509Certificate, X509Version,
};
use x509_validator::rfc5280::{EkuPolicy, RFC5280Policy, eku_oids};
use x509_validator::unverified_chain::UnverifiedCertificateChain;
use x509_validator::{
    CryptoError, PolicyEvaluationResult, PolicyFailureReason, SignatureVerifier, ValidationPolicy,
    Validator,
};

use crate::certificate::{Certificate, Side, verifies};
use crate::error::excerpt;
use crate::protocols::ALGORITHMS;

/// The most presented CAs that a search considers.
pub(crate) const INTERMEDIATES_MAX: usize = 16;
/// The most signatures that a search verifies. Each step of the search needs a valid signature.
const SIGNATURES_MAX: usize = 32;
/// The first byte of a DER sequence.
const SEQUENCE: u8 = 0x30;
/// The first byte of the permitted subtrees in name constraints.
const PERMITTED_SUBTREES: u8 = 0xa0;

const POLICY_EXTENSIONS: [Oid<'static>; 4] = [
    oids::OID_X509_EXT_CERTIFICATE_POLICIES,
    oids::OID_X509_EXT_POLICY_MAPPINGS,
    oids::OID_X509_EXT_POLICY_CONSTRAINTS,
    oids::OID_X509_EXT_INHIBIT_ANY_POLICY,
];
/// The extensions that rustls allows to be critical.
const COMMON_EXTENSIONS: [Oid<'static>; 6] = [
    oids::OID_X509_EXT_BASIC_CONSTRAINTS,
    oids::OID_X509_EXT_KEY_USAGE,
    oids::OID_X509_EXT_EXTENDED_KEY_USAGE,
    oids::OID_X509_EXT_SUBJECT_ALT_NAME,
    oids::OID_X509_EXT_NAME_CONSTRAINTS,
    oids::OID_X509_EXT_CRL_DISTRIBUTION_POINTS,
];

/// Returns whether a valid path with one of the forms above leads from `leaf` to one of `signers`.
///
/// The caller has checked revocation, and passes only CAs whose key usage allows them to sign.
pub(crate) fn accepts(
    leaf: &Certificate,
    intermediates: &[Certificate],
    signers: &[Certificate],
    side: Side,
    at: UnixTime,
) -> bool {
    if !is_well_formed(leaf) {
        return false;
    }
    let presented = intermediates.iter().take(INTERMEDIATES_MAX).filter(|ca| is_well_formed(ca));
    let between = presented.map(Certificate::parsed).filter(|ca| ca.is_ca()).collect();
    let purpose = match side {
        Side::Server => eku_oids::server_auth(),
        Side::Client => eku_oids::client_auth(),
    };
    let rules = PathRules {
        standard: RFC5280Policy::new(at.as_secs().cast_signed()),
        usage: EkuPolicy::key_purposes([purpose, eku_oids::any_extended_key_usage()]),
    };
    let signatures = BoundedSignatures::default();
    let roots = signers.iter().map(Certificate::parsed).collect();
    let validator = Validator::with_policy_and_backend(roots, rules, &signatures);
    validator.validate(&leaf.parsed(), &between).is_ok()
}

/// Returns whether rustls refuses a path for the form of a certificate. `path` begins with the leaf, and ends before
/// the trusted CA.
pub(crate) fn is_needed(path: &[X509Certificate<'_>]) -> bool {
    let has_odd_extension = |certificate: &X509Certificate<'_>| {
        let mut critical = certificate.extensions().iter().filter(|it| it.critical);
        critical.any(|it| POLICY_EXTENSIONS.contains(&it.oid))
            || matches!(certificate.extended_key_usage(), Ok(Some(usage)) if usage.value.any)
    };
    path.first().is_some_and(|leaf| leaf.is_ca() || leaf.version() == X509Version::V1)
        || path.iter().any(has_odd_extension)
}

/// Returns whether the version, the signature algorithm and the critical extensions are valid. The crate checks none.
///
/// Version 1 passes only without extensions, so it is never an intermediate CA.
pub(crate) fn is_well_formed(certificate: &Certificate) -> bool {
    let parsed = certificate.parsed();
    let has_valid_version = parsed.version() == X509Version::V3 || certificate.is_v1();
    let has_one_algorithm = parsed.tbs_certificate.signature == parsed.signature_algorithm
        && certificate.signature_algorithms().next().is_some();
    let mut critical = parsed.extensions().iter().filter(|it| it.critical);
    has_valid_version
        && has_one_algorithm
        && critical.all(|it| it.parsed_extension().error().is_none())
}

/// Returns the OID of a critical extension that neither verifier knows. RFC 5280 forbids using such a certificate.
pub(crate) fn unknown_extension(certificate: &X509Certificate<'_>) -> Option<String> {
    let is_known = |oid| COMMON_EXTENSIONS.contains(oid) || POLICY_EXTENSIONS.contains(oid);
    let mut critical = certificate.extensions().iter().filter(|it| it.critical);
    critical.find(|it| !is_known(&it.oid)).map(|it| excerpt(&it.oid.to_id_string()))
}

/// Returns whether the certificate has `requireExplicitPolicy`, or policy constraints that cannot be read.
pub(crate) fn requires_policy(certificate: &X509Certificate<'_>) -> bool {
    certificate.policy_constraints().map_or(true, |constraints| {
        constraints.is_some_and(|it| it.value.require_explicit_policy.is_some())
    })
}

/// Returns whether the CA has name constraints other than permitted DNS names, IP ranges and URIs.
pub(crate) fn has_unsupported_constraints(ca: &X509Certificate<'_>) -> bool {
    let Ok(extension) = ca.get_extension_unique(&oids::OID_X509_EXT_NAME_CONSTRAINTS) else {
        return true;
    };
    let Some(extension) = extension else { return false };
    // The parser reports a list that it cannot read as absent. So only the raw value shows that nothing is overlooked.
    let lists = sole_element(extension.value, SEQUENCE);
    let only_permits = lists.and_then(|it| sole_element(it, PERMITTED_SUBTREES)).is_some();
    let constraints = ca.name_constraints().ok().flatten();
    let permitted = constraints.and_then(|it| it.value.permitted_subtrees.as_deref());
    let permitted = permitted.unwrap_or_default();
    let is_supported = |name: &GeneralName<'_>| {
        matches!(name, GeneralName::DNSName(_) | GeneralName::IPAddress(_) | GeneralName::URI(_))
    };
    !only_permits || permitted.is_empty() || !permitted.iter().all(|it| is_supported(&it.base))
}

/// Returns the contents of `der` if it is exactly one element that begins with `tag`.
fn sole_element(der: &[u8], tag: u8) -> Option<&[u8]> {
    let (rest, element) = Any::from_der(der).ok()?;
    (rest.is_empty() && der.first() == Some(&tag)).then_some(element.data)
}

/// Returns whether the path length of `ca` allows so many intermediate CAs below it.
fn allows_depth(ca: &X509Certificate<'_>, depth: usize) -> bool {
    ca.basic_constraints().is_ok_and(|constraints| {
        let depth_max = constraints.and_then(|it| it.value.path_len_constraint);
        depth_max.is_none_or(|max| depth <= max as usize)
    })
}

struct PathRules {
    standard: RFC5280Policy,
    usage: EkuPolicy,
}

impl ValidationPolicy for PathRules {
    fn verifying_critical_extensions(&self) -> Vec<Oid<'static>> {
        COMMON_EXTENSIONS.into_iter().chain(POLICY_EXTENSIONS).collect()
    }

    fn chain_meets_policy_requirements(
        &self,
        path: &UnverifiedCertificateChain<'_>,
    ) -> PolicyEvaluationResult {
        // As in RFC 5280, the policies of the trusted CA do not count.
        let signed: Vec<_> = path.iter().take(path.len() - 1).cloned().collect();
        let is_supported =
            !signed.iter().any(requires_policy) && !path.iter().any(has_unsupported_constraints);
        if !is_needed(&signed) || !is_supported {
            return Err(PolicyFailureReason::new("not a path for this verifier"));
        }
        if !path.iter().skip(1).enumerate().all(|(depth, ca)| allows_depth(ca, depth)) {
            return Err(PolicyFailureReason::new("too many intermediate CAs"));
        }
        self.standard.chain_meets_policy_requirements(path)?;
        self.usage.chain_meets_policy_requirements(path)
    }
}

/// Verifies at most [`SIGNATURES_MAX`] signatures, by the algorithms of rustls.
#[derive(Debug, Default)]
struct BoundedSignatures {
    count: AtomicUsize,
}

impl SignatureVerifier for BoundedSignatures {
    fn verify_signature(
        &self,
        named: &AlgorithmIdentifier<'_>,
        key: &SubjectPublicKeyInfo<'_>,
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), CryptoError> {
        let is_named = |algorithm: &&dyn SignatureVerificationAlgorithm| {
            Oid::from_der(&algorithm.signature_alg_id()).is_ok_and(|(_, id)| id == named.algorithm)
        };
        let mut algorithms = ALGORITHMS.all.iter().copied().filter(is_named);
        let is_valid = self.count.fetch_add(1, Ordering::Relaxed) < SIGNATURES_MAX
            && algorithms.any(|algorithm| verifies(algorithm, key, message, signature));
        if is_valid { Ok(()) } else { Err(CryptoError::VerificationFailed) }
    }
}

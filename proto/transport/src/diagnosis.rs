//! Finds out why a chain was refused. Nothing here can accept a certificate.
//!
//! A verifier tries many paths and reports one error, often "unknown issuer" for a fault of a known CA. This module
//! follows the most likely path, and names the certificate at fault and the command that mends it.

use std::sync::Arc;

use rustls::pki_types::UnixTime;
use rustls::{CertificateError, OtherError};
use x509_parser::prelude::GeneralName;

use crate::certificate::{Certificate, Side, date};
use crate::error::{REISSUE, TlsError, weak_signature};
use crate::fallback::{self, INTERMEDIATES_MAX};
use crate::trust::{Trust, check_dates};

/// The longest path that rustls verifies, with the leaf and the trusted CA.
const PATH_LEN_MAX: usize = 8;
/// The most CAs of one name whose signature is tried.
const NAMESAKES_MAX: usize = 4;

/// The new certificate has the name and the key of the old one, so it verifies all that the CA has signed.
const REISSUE_CA: &str = "reissue that CA with its key, and append the result to the CA file: `echo \
                          basicConstraints=critical,CA:TRUE | openssl x509 -in CA.crt -key CA.key -clrext \
                          -extfile /dev/stdin -days 3650 >> CA_FILE`";
const TRUST_CA: &str = "trust that CA directly: `cat CA.crt >> CA_FILE`";

/// Returns the reason why `trust` has refused `leaf`, or `None` if the verifier's own error has to do.
pub(crate) fn find_cause(
    leaf: &Certificate,
    presented: &[Certificate],
    trust: &Trust,
    side: Side,
    at: UnixTime,
) -> Option<CertificateError> {
    if !leaf.is_usable_by(side) {
        return Some(CertificateError::InvalidPurpose);
    }
    if let Some(oid) = fallback::unknown_extension(&leaf.parsed()) {
        return Some(described(format!("has the unknown critical extension {oid}; {REISSUE}")));
    }
    let Some(path) = likely_path(leaf, presented, &trust.bundle, at) else {
        return Some(CertificateError::UnknownIssuer);
    };

    // The contents of a CA matter only if it has signed.
    for (index, pair) in path.windows(2).enumerate() {
        if let Some(text) = algorithm_fault(pair[0], pair[1], index == 0) {
            return Some(described(text));
        }
        if !pair[0].is_signed_by(pair[1]) {
            return Some(CertificateError::BadSignature);
        }
    }
    for (below, ca) in path[1..].iter().enumerate() {
        let is_trusted = below + 2 == path.len();
        if !is_trusted && ca.is_v1() {
            return Some(described(about(ca, &format!("lacks CA:TRUE; {REISSUE_CA}"))));
        }
        if is_trusted && ca.may_sign() && !trust.signers.contains(ca) {
            return Some(CertificateError::Revoked);
        }
        let depth = path[1..=below].iter().filter(|it| !it.is_self_issued()).count();
        let fault = ca_fault(ca, side, depth, at).map(|fault| format!("{fault}; {REISSUE_CA}"));
        let needs_policy = !is_trusted && fallback::requires_policy(&ca.parsed());
        let unsupported = || format!("has requireExplicitPolicy, which is unsupported; {TRUST_CA}");
        if let Some(fault) = fault.or_else(|| needs_policy.then(unsupported)) {
            return Some(described(about(ca, &fault)));
        }
    }
    if fallback::requires_policy(&leaf.parsed()) {
        return Some(described(format!(
            "has requireExplicitPolicy, which is unsupported; {REISSUE}"
        )));
    }
    constraint_fault(&path).map(described)
}

/// Wraps the rest of a sentence that begins with "the certificate".
fn described(text: String) -> CertificateError {
    CertificateError::Other(OtherError(Arc::new(TlsError(text))))
}

fn about(ca: &Certificate, fault: &str) -> String {
    format!("depends on the CA {:?}, which {fault}", ca.parsed().subject().to_string())
}

/// Follows the issuers' names from `leaf` to a certificate of `bundle`.
fn likely_path<'a>(
    leaf: &'a Certificate,
    presented: &'a [Certificate],
    bundle: &'a [Certificate],
    at: UnixTime,
) -> Option<Vec<&'a Certificate>> {
    let mut path = vec![leaf];
    while path.len() < PATH_LEN_MAX {
        let last = *path.last()?;
        let known = bundle.iter().chain(presented.iter().take(INTERMEDIATES_MAX));
        let namesakes = known.filter(|ca| !path.contains(ca) && last.names_as_issuer(ca));
        let issuer = namesakes
            .take(NAMESAKES_MAX)
            .min_by_key(|ca| (!last.is_signed_by(ca), check_dates(ca, at).is_err()))?;
        path.push(issuer);
        if bundle.contains(issuer) {
            return Some(path);
        }
    }
    None
}

fn algorithm_fault(signed: &Certificate, issuer: &Certificate, is_leaf: bool) -> Option<String> {
    if !issuer.has_supported_key() {
        let fault = "has an unsupported key; a CA needs RSA of 2048 to 8192 bits, P-256, P-384, P-521 or \
                     Ed25519, so make new CAs and certificates: `quorate certs --member NAME=HOST --client NAME`";
        return Some(about(issuer, fault));
    }
    match signed.signature_algorithms().next() {
        Some(_) => None,
        None if is_leaf => Some(weak_signature()),
        None => {
            Some(about(signed, &format!("has an unsupported signature, such as SHA-1; {TRUST_CA}")))
        }
    }
}

/// Returns why `ca` may not have `depth` intermediate CAs and a leaf for `side` below it.
fn ca_fault(ca: &Certificate, side: Side, depth: usize, at: UnixTime) -> Option<String> {
    let parsed = ca.parsed();
    Some(match check_dates(ca, at) {
        Err(CertificateError::ExpiredContext { .. }) => {
            format!("expired on {}", date(ca.not_after))
        }
        Err(_) => format!("is not valid before {} by this clock", date(ca.not_before)),
        Ok(()) if !ca.may_sign() && parsed.is_ca() => "lacks the key usage keyCertSign".to_owned(),
        Ok(()) if !ca.may_sign() => "lacks CA:TRUE".to_owned(),
        Ok(()) if !ca.is_usable_by(side) => format!("lacks the extended key usage {side}Auth"),
        Ok(()) => match fallback::unknown_extension(&parsed) {
            Some(oid) => format!("has the unknown critical extension {oid}"),
            None if ca.permits(side, depth) => return None,
            None => format!("has a pathlen below {depth}"),
        },
    })
}

/// Blames the name constraints of a path that has no other fault.
fn constraint_fault(path: &[&Certificate]) -> Option<String> {
    let parsed: Vec<_> = path.iter().map(|it| it.parsed()).collect();
    let needs_fallback = fallback::is_needed(&parsed[..parsed.len() - 1]);
    let mut forbidding = None;
    for (ca, parsed) in path.iter().zip(&parsed).skip(1) {
        let Ok(Some(constraints)) = parsed.name_constraints() else { continue };
        let lists = [&constraints.value.permitted_subtrees, &constraints.value.excluded_subtrees];
        let mut subtrees = lists.into_iter().flatten().flatten();
        if subtrees.any(|it| matches!(it.base, GeneralName::DirectoryName(_))) {
            let fault = format!("constrains directory names, which is unsupported; {REISSUE_CA}");
            return Some(about(ca, &fault));
        }
        if needs_fallback && fallback::has_unsupported_constraints(parsed) {
            let fault = format!(
                "excludes names or constrains email addresses. That is unsupported in a chain with a CA:TRUE or \
                 X.509 v1 leaf, anyExtendedKeyUsage or critical policies. If an intermediate CA has one of these, \
                 {TRUST_CA}. Otherwise {REISSUE}"
            );
            return Some(about(ca, &fault));
        }
        forbidding.get_or_insert(*ca);
    }
    let fault = format!(
        "has name constraints. The certificate has a name that they forbid, or a URI or email address, which cannot be \
         verified. With permitted DNS names and IP addresses only, {REISSUE}"
    );
    Some(about(forbidding?, &fault))
}

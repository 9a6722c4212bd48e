//! Finds out why a chain was refused. Nothing here can accept a certificate.
//!
//! A verifier tries many paths and reports one error, often "unknown issuer" for a fault of a known CA. This module
//! follows the most likely path, and names the certificate at fault and the command that mends it.
//!
//! The other side chooses the presented certificates, and with them the advice. So no advice adds a presented
//! certificate to the CA file: that would trust a forged CA, or free a real one from the limits of its issuer.

use std::sync::Arc;

use rustls::pki_types::UnixTime;
use rustls::{CertificateError, OtherError};
use x509_parser::prelude::GeneralName;

use crate::certificate::{Certificate, Side, date};
use crate::error::{REISSUE, TlsError, excerpt, weak_signature};
use crate::fallback::{self, INTERMEDIATES_MAX};
use crate::trust::{Trust, check_dates};

/// The longest path that rustls verifies, with the leaf and the trusted CA.
const PATH_LEN_MAX: usize = 8;
/// The most CAs of one name whose signature is tried.
const NAMESAKES_MAX: usize = 4;

/// For a CA of the bundle. The new certificate has the old name and key, so it verifies all that the CA has signed.
const RENEW_CA: &str = "renew that CA with its key and its extensions: `openssl x509 -in CA.crt -key CA.key \
                        -days 3650 >> CA_FILE`";
/// For a CA of the bundle.
const REISSUE_CA: &str = "if that is a mistake, reissue that CA with its key. This drops all its limits, so add a \
                          line for each one that must stay: `echo basicConstraints=critical,CA:TRUE | openssl x509 \
                          -in CA.crt -key CA.key -clrext -extfile /dev/stdin -days 3650 >> CA_FILE`";
/// For a presented CA. The command needs the key of that CA, so it cannot sign the CA of a stranger.
const ASK_ISSUER: &str = "if that CA is yours, its issuer must reissue it for the certificate file: `openssl x509 \
                          -x509toreq -in CA.crt -key CA.key -copy_extensions copy | openssl x509 -req -CA ISSUER.crt \
                          -CAkey ISSUER.key -copy_extensions copy -days 365 -out NEW.crt`. This keeps all extensions, \
                          unless `-ext NAMES` in the first command selects some, or `-extfile FILE` in the second \
                          replaces some";
const MALFORMED: &str = "has an invalid version, two different signature algorithms or an unreadable critical extension";
const REQUIRES_POLICY: &str = "has requireExplicitPolicy, which is unsupported";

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
    let Some(path) = likely_path(leaf, presented, &trust.bundle, at) else {
        let fault = trust.bundle.contains(leaf).then(|| leaf_fault(leaf)).flatten();
        return Some(fault.map_or(CertificateError::UnknownIssuer, described));
    };

    // The contents of a certificate matter only if the CAs above it are sound. So both loops begin at the trusted CA.
    for (index, pair) in path.windows(2).enumerate().rev() {
        if let Some(text) = algorithm_fault(pair[0], pair[1], index == 0) {
            return Some(described(text));
        }
        if !pair[0].is_signed_by(pair[1]) {
            return Some(CertificateError::BadSignature);
        }
    }
    let (trusted, signed) = path.split_last()?;
    if trusted.may_sign() && !trust.signers.contains(trusted) {
        return Some(CertificateError::Revoked);
    }
    let needs_fallback =
        fallback::is_needed(&signed.iter().map(|it| it.parsed()).collect::<Vec<_>>());
    let between = &signed[1..];
    let depth = between.iter().filter(|it| needs_fallback || !it.is_self_issued()).count();
    let mut intermediates = between.iter().enumerate().rev();
    trusted_fault(trusted, side, depth, at)
        .or_else(|| intermediates.find_map(|(depth, ca)| presented_fault(ca, side, depth, at)))
        .or_else(|| leaf_fault(leaf))
        .or_else(|| constraint_fault(&path, needs_fallback))
        .map(described)
}

/// Wraps the rest of a sentence that begins with "the certificate".
fn described(text: String) -> CertificateError {
    CertificateError::Other(OtherError(Arc::new(TlsError(text))))
}

fn about(ca: &Certificate, fault: &str) -> String {
    format!("depends on the CA {:?}, which {fault}", excerpt(&ca.parsed().subject().to_string()))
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
            let fault = "has an unsupported signature, such as SHA-1, and may be forged";
            Some(about(signed, &format!("{fault}; {ASK_ISSUER}")))
        }
    }
}

fn trusted_fault(ca: &Certificate, side: Side, depth: usize, at: UnixTime) -> Option<String> {
    let fault = ca_fault(ca, side, depth, at)?;
    let remedy = if check_dates(ca, at).is_err() { RENEW_CA } else { REISSUE_CA };
    Some(about(ca, &format!("{fault}; {remedy}")))
}

fn presented_fault(ca: &Certificate, side: Side, depth: usize, at: UnixTime) -> Option<String> {
    // Any client can sign a certificate with its own key. The remedy must not make that client a CA.
    if !ca.parsed().is_ca() {
        let fault =
            format!("lacks CA:TRUE, and may sign no certificate. With a real CA, {REISSUE}");
        return Some(about(ca, &fault));
    }
    let fault = ca_fault(ca, side, depth, at).or_else(|| form_fault(ca).map(str::to_owned))?;
    Some(about(ca, &format!("{fault}; {ASK_ISSUER}")))
}

fn leaf_fault(leaf: &Certificate) -> Option<String> {
    let fault = match fallback::unknown_extension(&leaf.parsed()) {
        Some(oid) => format!("has the unknown critical extension {oid}"),
        None => form_fault(leaf)?.to_owned(),
    };
    Some(format!("{fault}; {REISSUE}"))
}

fn form_fault(signed: &Certificate) -> Option<&'static str> {
    if !fallback::is_well_formed(signed) {
        return Some(MALFORMED);
    }
    fallback::requires_policy(&signed.parsed()).then_some(REQUIRES_POLICY)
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
fn constraint_fault(path: &[&Certificate], needs_fallback: bool) -> Option<String> {
    let mut forbidding = None;
    for ca in &path[1..] {
        let parsed = ca.parsed();
        if needs_fallback && fallback::has_unsupported_constraints(&parsed) {
            let fault = format!(
                "has name constraints that exclude names, cannot be read, or cover more than DNS names, IP addresses \
                 and URIs. That is unsupported in a chain with a CA:TRUE or X.509 v1 leaf, anyExtendedKeyUsage or \
                 critical policies. If an intermediate CA has one of these, its issuer must reissue it without. \
                 Otherwise {REISSUE}"
            );
            return Some(about(ca, &fault));
        }
        let Ok(Some(constraints)) = parsed.name_constraints() else { continue };
        let lists = [&constraints.value.permitted_subtrees, &constraints.value.excluded_subtrees];
        let mut subtrees = lists.into_iter().flatten().flatten();
        if subtrees.any(|it| matches!(it.base, GeneralName::DirectoryName(_))) {
            let remedy = if path.last() == Some(ca) { REISSUE_CA } else { ASK_ISSUER };
            let fault = format!("constrains directory names, which is unsupported; {remedy}");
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

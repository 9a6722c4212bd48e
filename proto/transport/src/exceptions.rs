//! Two kinds of certificates that etcd accepts, rustls refuses, and that need no search for a path.
//!
//! 1. **A pinned certificate** is itself in the CA bundle. etcd's self-signed certificates say `CA:TRUE`, which rustls
//!    forbids for a leaf.
//! 2. **An X.509 v1 client certificate**, as `openssl x509 -req` makes without extensions before OpenSSL 3.2.
//!
//! These functions replace only the search for a path to a CA. `trust` still checks dates, revocation, names and the
//! handshake signature.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::{CertificateError, DigitallySignedStruct, Error};

use crate::certificate::{Certificate, Side};
use crate::fallback;
use crate::protocols::{ALGORITHMS, Version};

/// Returns whether the bundle has the very bytes of `leaf`, and `leaf` is meant for `side`.
pub(crate) fn is_pinned(leaf: &Certificate, side: Side, bundle: &[Certificate]) -> bool {
    bundle.iter().any(|trusted| trusted.der == leaf.der)
        && leaf.is_usable_by(side)
        && fallback::unknown_extension(&leaf.parsed()).is_none()
}

/// Returns whether `leaf` has version 1 and the trusted `ca` has signed it directly.
///
/// Version 1 has no extensions, so no restriction in `leaf` can be overlooked. A CA with name constraints does not
/// count, because nothing here would enforce them.
pub(crate) fn is_v1_client_of(leaf: &Certificate, ca: &Certificate) -> bool {
    leaf.is_v1() && matches!(ca.parsed().name_constraints(), Ok(None)) && leaf.is_signed_by(ca)
}

/// Checks that the other side has the private key of a certificate that rustls cannot parse.
pub(crate) fn verify_handshake_by_key(
    version: Version,
    message: &[u8],
    leaf: &Certificate,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    if version == Version::Tls13 {
        let key = leaf.parsed().public_key().raw.to_vec().into();
        return rustls::crypto::verify_tls13_signature_with_raw_key(
            message,
            &key,
            signed,
            &ALGORITHMS,
        );
    }
    // In TLS 1.2 a scheme does not name the curve, so it stands for several algorithms.
    let schemes = ALGORITHMS.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
    let mut algorithms = schemes.flat_map(|(_, algorithms)| *algorithms);
    match algorithms.any(|algorithm| leaf.has_signed(*algorithm, message, signed.signature())) {
        true => Ok(HandshakeSignatureValid::assertion()),
        false => Err(CertificateError::BadSignature.into()),
    }
}

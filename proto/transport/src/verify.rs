//! Checks a certificate before it is put to use.

use std::collections::BTreeSet;
use std::time::Duration;

use rustls::pki_types::UnixTime;

use crate::certificate::{Certificate, Side};
use crate::error::{TlsError, explain};
use crate::issue::{Pair, Usage};
use crate::pem::{Identity, Source};
use crate::trust::{Chain, Trust};

/// Returns the leaf of `pair` if a side that trusts `cas` would accept it at the Unix time `at`. Names are not checked.
///
/// # Errors
/// If the key does not match, or a handshake would fail.
pub fn verify(pair: &Pair, cas: &str, usage: Usage, at: i64) -> Result<Certificate, TlsError> {
    let cert = Source::new("the certificate", pair.cert_pem.as_bytes());
    let leaf = Identity::new(&cert, &Source::new("the private key", pair.key_pem.as_bytes()))?.leaf;
    let others = cert.certificates()?.into_iter().filter(|other| *other != leaf);
    let intermediates: Vec<_> = others.map(|other| other.der).collect();
    let trust =
        Trust::new(Source::new("the CA bundle", cas.as_bytes()).certificates()?, BTreeSet::new());
    let at = UnixTime::since_unix_epoch(Duration::from_secs(at.max(0).cast_unsigned()));
    let sides = [(Usage::Server, Side::Server, "server"), (Usage::Client, Side::Client, "client")];
    for (_, side, name) in
        sides.into_iter().filter(|(one, ..)| [*one, Usage::Both].contains(&usage))
    {
        Chain::new(&leaf.der, &intermediates, at)
            .and_then(|chain| trust.verify(&chain, side))
            .map_err(|error| TlsError(explain(&error, name)))?;
    }
    Ok(leaf)
}

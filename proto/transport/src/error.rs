//! Says what is wrong with a file or a handshake, and what to do about it.

use std::{fmt, io};

use rustls::{AlertDescription as Alert, CertificateError as Invalid, Error, PeerMisbehaved};

use crate::certificate::date;

/// An unusable certificate, key or setting. The text names the file, the cause and the remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(pub(crate) String);

impl TlsError {
    pub(crate) fn new(subject: impl fmt::Display, problem: impl fmt::Display) -> Self {
        Self(format!("{subject}: {problem}"))
    }

    /// Joins errors into one with a line for each distinct error.
    pub(crate) fn join(errors: impl IntoIterator<Item = Self>) -> Option<Self> {
        let mut lines: Vec<String> = errors.into_iter().map(|error| error.0).collect();
        lines.dedup();
        (!lines.is_empty()).then(|| Self(lines.join("\n")))
    }
}

const EXCERPT_CHARS_MAX: usize = 128;

pub(crate) const LEFT: &str = "left during the TLS handshake";
/// Makes a key and a certificate for both sides of a connection. Without the first extension it would be a CA.
pub(crate) const REISSUE: &str = "reissue it: `openssl req -x509 -newkey rsa:2048 -noenc -keyout NEW.key -out NEW.crt \
                                  -CA CA.crt -CAkey CA.key -days 365 -subj /CN=NAME -addext basicConstraints=CA:FALSE \
                                  -addext subjectAltName=DNS:HOST,IP:ADDRESS` (needs OpenSSL 3)";

/// Cuts a text from a presented certificate, so that a stranger cannot fill the log.
pub(crate) fn excerpt(text: &str) -> String {
    match text.char_indices().nth(EXCERPT_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

pub(crate) fn no_names() -> String {
    format!("has no subject alternative name (SAN), and the common name does not count; {REISSUE}")
}

pub(crate) fn weak_signature() -> String {
    format!("has an unsupported signature, such as SHA-1; {REISSUE}")
}

/// Returns the error of rustls that `error` carries.
pub(crate) fn tls_cause(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Explains a failed handshake. `other` is "server" or "client".
pub(crate) fn explain_io(error: &io::Error, other: &str) -> String {
    match tls_cause(error) {
        Some(error) => explain(error, other),
        None => format!("the {other} {LEFT} ({error}); check that both sides use TLS"),
    }
}

pub(crate) fn explain(error: &Error, other: &str) -> String {
    match error {
        Error::InvalidCertificate(why) => {
            format!("the {other}'s certificate {}", invalid(why, other))
        }
        Error::NoCertificatesPresented => {
            format!("the {other} sent no certificate; give it one that a trusted CA has signed")
        }
        Error::AlertReceived(alert) => format!("the {other} {}", alerted(*alert)),
        Error::InvalidMessage(_) => {
            format!("the {other} does not speak TLS; use the same URL scheme on both sides")
        }
        Error::PeerIncompatible(why) => format!(
            "the {other} has no TLS version or algorithm in common with this side ({why:?}); check \
             --tls-min-version, --tls-max-version and --cipher-suites"
        ),
        Error::PeerMisbehaved(PeerMisbehaved::ServerNameMustContainOneHostName) => format!(
            "the {other} sent an invalid server name (SNI), such as HOST:PORT; send only the host, in \
             HAProxy with `sni str(HOST)` on the `server` line"
        ),
        error => format!("TLS failed: {error}"),
    }
}

fn invalid(why: &Invalid, other: &str) -> String {
    match why {
        Invalid::ExpiredContext { not_after, .. } => expired(not_after.as_secs().cast_signed()),
        Invalid::NotValidYetContext { not_before, .. } => early(not_before.as_secs().cast_signed()),
        Invalid::UnknownIssuer => {
            "is not signed by a trusted CA; add its CA to the CA file (--cacert in a client), and any \
                                   intermediate certificates to the certificate file"
                .into()
        }
        Invalid::BadSignature => {
            format!(
                "has a bad signature, or an RSA key below 2048 bits; check that the CA file has its current CA, not \
                 another one of the same name, or {REISSUE}"
            )
        }
        Invalid::Revoked => "is revoked by the CRL; issue a new one".into(),
        Invalid::NotValidForName => no_names(),
        Invalid::NotValidForNameContext { expected, presented } => format!(
            "is not valid for {}, only for {}; use one of these names, or {REISSUE}",
            expected.to_str(),
            excerpt(&presented.join(", ")).escape_debug()
        ),
        Invalid::InvalidPurpose | Invalid::InvalidPurposeContext { .. } => lacks_usage(other),
        Invalid::UnsupportedSignatureAlgorithmContext { .. }
        | Invalid::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => weak_signature(),
        Invalid::ApplicationVerificationFailure => {
            "has no allowed name; reissue it, or extend the list of allowed names".into()
        }
        Invalid::Other(cause) if cause.0.is::<TlsError>() => cause.0.to_string(),
        why => format!("is invalid ({}); {REISSUE}", excerpt(&why.to_string())),
    }
}

pub(crate) fn expired(not_after: i64) -> String {
    format!("expired on {}; renew it", date(not_after))
}

pub(crate) fn early(not_before: i64) -> String {
    format!("is not valid before {}; check the clocks", date(not_before))
}

pub(crate) fn lacks_usage(side: &str) -> String {
    format!("lacks the extended key usage {side}Auth; {REISSUE}")
}

fn alerted(alert: Alert) -> String {
    match alert {
        Alert::CertificateRequired => {
            "requires a client certificate; give a certificate and its key"
        }
        Alert::UnknownCA => {
            "does not trust this side's certificate; use a certificate of a CA in its CA file"
        }
        Alert::CertificateExpired => {
            "finds this side's certificate expired or not yet valid; renew it"
        }
        Alert::CertificateRevoked => "finds this side's certificate revoked; issue a new one",
        Alert::AccessDenied => {
            "does not allow the names in this side's certificate; use another one"
        }
        Alert::ProtocolVersion => {
            "needs another TLS version; check --tls-min-version and --tls-max-version"
        }
        alert => {
            return format!(
                "refused the TLS handshake or this side's certificate ({alert:?}); see its logs"
            );
        }
    }
    .to_owned()
}

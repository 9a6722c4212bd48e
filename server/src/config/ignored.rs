//! Decides whether a member may start although it ignores a setting.
//!
//! etcd ignores unknown, misplaced and repeated keys of its file, and all flags beside the file. Quorate does so too,
//! with a warning. It refuses only a setting that asks for a protection which the other settings do not give.

use super::file::key_of;
use super::flags::Flag;
use super::settings::Settings;
use super::tls::{CLIENT, Flags, PEER};
use super::value::Value;

/// A setting without effect.
pub(super) struct Ignored {
    /// The warning, with its remedy.
    pub(super) text: String,
    pub(super) request: Request,
}

/// The meaning of an ignored setting.
pub(super) enum Request {
    /// A flag with its value, if the value is valid.
    Flag(&'static Flag, Option<Value>),
    /// An unknown key, without its section if the section is known.
    Key { key: String, is_for_peers: bool },
}

/// The protection for which an unknown key seems to ask.
#[derive(Clone, Copy)]
enum Protection {
    Nothing,
    Encryption,
    CallerCertificates,
    Revocation,
    /// A limit on TLS versions or cipher suites.
    Protocols,
    /// A protection that no other setting can be seen to give.
    Other,
}

/// The first row that has the beginning of a word of the key gives its meaning.
const WORDS: [(&[&str], Protection); 7] = [
    (&["skip", "insecure"], Protection::Nothing),
    (&["crl", "revo"], Protection::Revocation),
    (&["allow", "white", "cn-", "hostname"], Protection::Other),
    (
        &["cipher", "suite", "tls-min", "min-tls", "min-version", "tls-version"],
        Protection::Protocols,
    ),
    (
        &[
            "ca-",
            "cacert",
            "cafile",
            "trust",
            "cert-auth",
            "certauth",
            "client-auth",
            "mtls",
            "verify",
        ],
        Protection::CallerCertificates,
    ),
    (&["auth", "bcrypt", "cors", "encrypt", "jwt", "passw"], Protection::Other),
    (&["cert", "crt", "key", "secur", "ssl", "tls", "transport"], Protection::Encryption),
];

/// Ignoring one of these security flags removes no check.
const HARMLESS_FLAGS: [&str; 6] = [
    "peer-skip-client-san-verification",
    "quorate-client-cert-optional",
    "peer-client-cert-file",
    "peer-client-key-file",
    "self-signed-cert-validity",
    "tls-max-version",
];

impl Ignored {
    /// Returns the error if the member would be less protected than this setting asks.
    pub(super) fn refusal(&self, settings: &Settings) -> Option<String> {
        let refusal = format!("{}. Ignoring it would leave the member less protected", self.text);
        match &self.request {
            Request::Flag(flag, value) => {
                is_missed(flag, value.as_ref(), settings).then_some(refusal)
            }
            Request::Key { key, is_for_peers } => {
                let port = if *is_for_peers { PEER } else { CLIENT };
                let (needed, is_given) = match protection_of(key) {
                    Protection::Nothing => return None,
                    Protection::Other => return Some(refusal),
                    Protection::Protocols => return uses_tls(settings).then_some(refusal),
                    Protection::Encryption => (port.cert, has_certificate(settings, &port)),
                    Protection::CallerCertificates => (port.ca, settings.is_set(port.ca)),
                    Protection::Revocation => (port.crl, settings.is_set(port.crl)),
                };
                let needed = Flag::named(needed).map_or(needed, key_of);
                (!is_given).then(|| format!("{refusal}; you may need {needed}"))
            }
        }
    }
}

/// Returns whether `asked` protects more than the settings in effect.
fn is_missed(flag: &Flag, asked: Option<&Value>, settings: &Settings) -> bool {
    let name = flag.name;
    let is_in_effect = asked == Some(settings.value(name));
    let asks_for_nothing = asked == Some(&flag.default()) || HARMLESS_FLAGS.contains(&name);
    if !flag.is_for_security() || is_in_effect || asks_for_nothing {
        return false;
    }
    let port = if name.starts_with("peer-") { PEER } else { CLIENT };
    match (name, asked) {
        _ if name == port.auto => !has_certificate(settings, &port),
        _ if name == port.cert || name == port.key => !settings.is_set(port.cert),
        // A CA file makes certificates mandatory.
        _ if name == port.cert_auth => !settings.is_set(port.ca),
        _ if name.starts_with("discovery-") => settings.is_set("discovery-endpoints"),
        ("cipher-suites" | "tls-min-version", _) => uses_tls(settings),
        ("bcrypt-cost", Some(Value::Number(cost))) => *cost > settings.number(name),
        ("auth-token-ttl", Some(Value::Number(seconds))) => *seconds < settings.number(name),
        _ => true,
    }
}

fn protection_of(key: &str) -> Protection {
    let words = format!("-{}-", key.replace(|c: char| !c.is_alphanumeric(), "-"));
    let has = |start: &&str| words.contains(&format!("-{start}"));
    let row = WORDS.iter().find(|(starts, _)| starts.iter().any(has));
    row.map_or(Protection::Nothing, |(_, protection)| *protection)
}

fn has_certificate(settings: &Settings, port: &Flags) -> bool {
    settings.is_set(port.cert) || settings.is_set(port.auto)
}

fn uses_tls(settings: &Settings) -> bool {
    CLIENT.serves_tls(settings) || PEER.serves_tls(settings)
}

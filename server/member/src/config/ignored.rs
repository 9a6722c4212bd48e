//! Decides whether a member may start although it ignores a setting.
//!
//! etcd ignores unknown, misplaced and repeated keys of its file, and all flags beside the file. Quorate does so too,
//! with a warning, and treats unknown variables alike. It refuses a setting that asks for a protection which the other
//! settings do not give. `mistakes` has the settings that stop only a first start.

use super::file::key_of;
use super::flags::Flag;
use super::settings::Settings;
use super::tls::{CLIENT, Flags, PEER};
use super::value::Value;

/// A setting without effect.
pub(super) struct Ignored {
    /// The warning, with its remedy.
    pub(super) text: String,
    /// Has one meaning for each port if the setting does not say which port it means.
    pub(super) requests: Vec<Request>,
}

/// The meaning of an ignored setting.
pub(super) enum Request {
    /// A flag with its value, if the value is valid.
    Flag(&'static Flag, Option<Value>),
    /// The flag that an unknown name resembles, with the value if that is valid for the flag.
    NearMiss(&'static Flag, Option<Value>),
    /// An unknown key, with its sections.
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

/// An unknown key concerns security if one of its words is `ca`, or begins like one of these.
const SECURITY_WORDS: [&str; 21] = [
    "allow",
    "auth",
    "bcrypt",
    "cacert",
    "cafile",
    "cert",
    "cipher",
    "cors",
    "crl",
    "crt",
    "encrypt",
    "jwt",
    "key",
    "passw",
    "secur",
    "ssl",
    "suite",
    "tls",
    "transport",
    "trust",
    "white",
];

/// The first row that has a part of such a key gives the key's meaning.
const MEANINGS: [(&[&str], Protection); 6] = [
    (&["skip", "insecure"], Protection::Nothing),
    (&["crl", "revo"], Protection::Revocation),
    (&["allow", "white", "-cn-", "hostname"], Protection::Other),
    (
        &["cipher", "suite", "tls-min", "min-tls", "min-version", "tls-version"],
        Protection::Protocols,
    ),
    (
        &[
            "-ca-",
            "cacert",
            "cafile",
            "trust",
            "cert-auth",
            "certauth",
            "client-auth",
            "clientauth",
            "mtls",
            "require",
            "verify",
        ],
        Protection::CallerCertificates,
    ),
    (&["auth", "bcrypt", "cors", "encrypt", "jwt", "passw"], Protection::Other),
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
        let stop = if self.text.ends_with('?') { "" } else { "." };
        let refusal =
            format!("{}{stop} Ignoring it would leave the member less protected", self.text);
        self.requests.iter().find_map(|request| request.refusal(refusal.clone(), settings))
    }
}

impl Request {
    /// Returns the meaning of a name that resembles `flag`, and has the value `text`.
    pub(super) fn near_miss(flag: &'static Flag, text: Option<&str>) -> Self {
        let has_port = |item: &str| {
            item.trim().rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
        };
        let has_address = |text: &str| text.contains("://") || text.split(',').any(has_port);
        // Scripts around etcd use `ETCD_JOIN` as a switch, which asks for no URLs.
        if flag.name == "join" && !text.is_some_and(has_address) {
            return Self::NearMiss(flag, Some(flag.default()));
        }
        Self::NearMiss(flag, text.and_then(|text| flag.parse(text).ok()))
    }

    fn refusal(&self, refusal: String, settings: &Settings) -> Option<String> {
        match self {
            Request::Flag(flag, value) => {
                is_missed(flag, value.as_ref(), settings).then_some(refusal)
            }
            // The name is only a guess, so a user who has set the flag is believed.
            Request::NearMiss(flag, value) => {
                let is_unset = flag.is_for_security() && settings.is_default(flag.name);
                (is_unset && is_missed(flag, value.as_ref(), settings)).then_some(refusal)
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
    let is_in_effect = asked.is_some_and(|asked| is_same(flag, asked, settings.value(name)));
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
        // The default lets no web page in, and `*` lets all in.
        ("cors", _) => settings.is_set(name) && asked != Some(&Value::Text("*".to_owned())),
        ("bcrypt-cost", Some(Value::Number(cost))) => *cost > settings.number(name),
        ("auth-token-ttl", Some(Value::Number(seconds))) => *seconds < settings.number(name),
        _ => true,
    }
}

/// Compares two values of `flag`. Two paths are the same if they lead to one file.
fn is_same(flag: &Flag, one: &Value, other: &Value) -> bool {
    let file = |value: &Value| match value {
        Value::Text(path) if flag.kind == "path" => std::fs::canonicalize(path).ok(),
        _ => None,
    };
    one == other || file(one).is_some_and(|one| Some(one) == file(other))
}

fn protection_of(key: &str) -> Protection {
    let is_for_security =
        |word: &str| word == "ca" || SECURITY_WORDS.iter().any(|start| word.starts_with(start));
    if !key.split(|c: char| !c.is_alphanumeric()).any(is_for_security) {
        return Protection::Nothing;
    }
    let words = format!("-{}-", key.replace(|c: char| !c.is_alphanumeric(), "-"));
    let row = MEANINGS.iter().find(|(parts, _)| parts.iter().any(|part| words.contains(part)));
    match row {
        Some((_, protection)) => *protection,
        // Any key of a TLS section may be a misspelled demand for certificates.
        None if key.contains("transport-security.") => Protection::CallerCertificates,
        None => Protection::Encryption,
    }
}

fn has_certificate(settings: &Settings, port: &Flags) -> bool {
    settings.is_set(port.cert) || settings.is_set(port.auto)
}

fn uses_tls(settings: &Settings) -> bool {
    CLIENT.serves_tls(settings) || PEER.serves_tls(settings)
}

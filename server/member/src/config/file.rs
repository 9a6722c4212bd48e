//! Reads the YAML file of `--config-file` into the values of flags.
//!
//! Most keys are named after their flags. TLS, socket and discovery settings are in sections, such as
//! `peer-transport-security.cert-file` for `--peer-cert-file`. An empty value leaves the default.
//!
//! etcd ignores unknown keys, so a file of another version starts. This module lists them, and `ignored` decides on
//! each.

use std::collections::HashMap;
use std::fmt;
use std::io::Read as _;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{DuplicateKeyPolicy, Spanned};

use super::flags::{Flag, Support};
use super::ignored::{Ignored, Request};
use super::settings::Setting;
use super::value::Value;
use super::{ConfigError, near_miss};

const FILE_BYTES_MAX: u64 = 1 << 20;

/// The keys inside sections, each with its flag.
const NESTED: [(&str, &str); 34] = [
    ("client-transport-security.cert-file", "cert-file"),
    ("client-transport-security.key-file", "key-file"),
    ("client-transport-security.client-cert-file", "client-cert-file"),
    ("client-transport-security.client-key-file", "client-key-file"),
    ("client-transport-security.client-cert-auth", "client-cert-auth"),
    ("client-transport-security.trusted-ca-file", "trusted-ca-file"),
    ("client-transport-security.auto-tls", "auto-tls"),
    ("client-transport-security.allowed-cn", "quorate-client-cert-allowed-cn"),
    ("client-transport-security.allowed-hostname", "client-cert-allowed-hostname"),
    ("peer-transport-security.cert-file", "peer-cert-file"),
    ("peer-transport-security.key-file", "peer-key-file"),
    ("peer-transport-security.client-cert-file", "peer-client-cert-file"),
    ("peer-transport-security.client-key-file", "peer-client-key-file"),
    ("peer-transport-security.client-cert-auth", "peer-client-cert-auth"),
    ("peer-transport-security.trusted-ca-file", "peer-trusted-ca-file"),
    ("peer-transport-security.auto-tls", "peer-auto-tls"),
    ("peer-transport-security.allowed-cn", "peer-cert-allowed-cn"),
    ("peer-transport-security.allowed-hostname", "peer-cert-allowed-hostname"),
    ("peer-transport-security.skip-client-san-verification", "peer-skip-client-san-verification"),
    ("socket-options.reuse-port", "socket-reuse-port"),
    ("socket-options.reuse-address", "socket-reuse-address"),
    ("discovery-config.token", "discovery-token"),
    ("discovery-config.client.endpoints", "discovery-endpoints"),
    ("discovery-config.client.dial-timeout", "discovery-dial-timeout"),
    ("discovery-config.client.request-timeout", "discovery-request-timeout"),
    ("discovery-config.client.keepalive-time", "discovery-keepalive-time"),
    ("discovery-config.client.keepalive-timeout", "discovery-keepalive-timeout"),
    ("discovery-config.client.secure.cert", "discovery-cert"),
    ("discovery-config.client.secure.key", "discovery-key"),
    ("discovery-config.client.secure.cacert", "discovery-cacert"),
    ("discovery-config.client.secure.insecure-transport", "discovery-insecure-transport"),
    (
        "discovery-config.client.secure.insecure-skip-tls-verify",
        "discovery-insecure-skip-tls-verify",
    ),
    ("discovery-config.client.auth.username", "discovery-user"),
    ("discovery-config.client.auth.password", "discovery-password"),
];

/// These flags set nothing in a file. etcd 3.7 keeps the check that the second one would switch off.
const NO_KEYS: [&str; 2] = ["config-file", "experimental-peer-skip-client-san-verification"];

/// A YAML value.
enum Node {
    Empty,
    Text(String),
    /// A number or a bool, as a flag takes it. The spelling in the file is lost.
    Literal(String),
    List(Vec<Node>),
    Section(Vec<(Spanned<String>, Node)>),
}

/// The keys of a file.
#[derive(Default)]
pub(super) struct Contents {
    /// By the names of their flags.
    pub(super) settings: HashMap<&'static str, Setting>,
    pub(super) invalid: Vec<Invalid>,
    pub(super) ignored: Vec<Ignored>,
    pub(super) notices: Vec<String>,
}

/// A key with an invalid value.
pub(super) struct Invalid {
    pub(super) flag: &'static Flag,
    pub(super) label: String,
    pub(super) why: String,
}

struct Reader<'a> {
    path: &'a str,
    /// etcd reads only the first YAML document.
    is_first_document: bool,
    contents: Contents,
}

/// Reads the file. An error means that no key could be read.
pub(super) fn read(path: &str) -> Result<Contents, ConfigError> {
    let invalid = |why: String| ConfigError(format!("cannot read --config-file {path}: {why}"));
    let text = text_of(path).map_err(invalid)?;
    let options = serde_saphyr::options! {
        duplicate_keys: DuplicateKeyPolicy::PassThrough,
        legacy_octal_numbers: true,
        // A name such as `0B1` is text.
        lowercase_radix_prefixes_only: true,
        // A snippet could show a password.
        with_snippet: false,
    };
    let documents: Vec<Spanned<Node>> = serde_saphyr::from_multiple_with_options(&text, options)
        .map_err(|error| invalid(format!("invalid YAML: {error}")))?;
    let mut reader = Reader { path, is_first_document: true, contents: Contents::default() };
    for document in documents {
        let line = document.referenced.line();
        match document.value {
            Node::Empty => {}
            Node::Section(entries) => reader.section("", entries),
            _ => return Err(invalid(format!("line {line} does not have the form `key: value`"))),
        }
        reader.is_first_document = false;
    }
    let mut contents = reader.contents;
    if contents.settings.is_empty() {
        contents.notices.push(format!("{path} has no settings; using the defaults"));
    }
    Ok(contents)
}

/// Returns the key of a flag in the file.
pub(super) fn key_of(flag: &Flag) -> &'static str {
    NESTED.iter().find(|(_, name)| *name == flag.name).map_or(flag.name, |(key, _)| key)
}

fn text_of(path: &str) -> Result<String, String> {
    decode(&bytes_of(path.as_ref()).map_err(|error| error.to_string())?)
}

/// Reads at most one byte more than [`decode`] accepts.
pub(super) fn bytes_of(path: &std::path::Path) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns the text of a file with settings.
pub(super) fn decode(bytes: &[u8]) -> Result<String, String> {
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err("the file is larger than 1 MiB; name the YAML file with the settings".into());
    }
    quorate_base::text::decode(bytes).strict()
}

impl Reader<'_> {
    fn section(&mut self, prefix: &str, entries: Vec<(Spanned<String>, Node)>) {
        for (name, node) in entries {
            // etcd compares keys without regard to case.
            let key = format!("{prefix}{}", name.value.to_lowercase());
            let label = format!("{key} ({} line {})", self.path, name.referenced.line());
            let nested = NESTED.iter().find(|(known, _)| *known == key);
            let flag = Flag::named(nested.map_or(&key, |(_, flag)| flag));
            let flag = flag.filter(|flag| key_of(flag) == key && !NO_KEYS.contains(&flag.name));
            match (flag, node) {
                (Some(flag), node) if self.is_first_document => self.set(flag, &node, label),
                (_, Node::Section(entries)) => self.section(&format!("{key}."), entries),
                (_, Node::Empty) => {}
                (Some(flag), node) => self.contents.ignored.push(Ignored {
                    text: format!(
                        "{label} is in a second YAML document; remove the `---` before it"
                    ),
                    requests: vec![Request::Flag(flag, node.value(flag).ok().flatten())],
                }),
                (None, node) => self.ignore(&key, &label, &node),
            }
        }
    }

    fn set(&mut self, flag: &'static Flag, node: &Node, label: String) {
        let contents = &mut self.contents;
        let value = match (node.value(flag), flag.support) {
            (Ok(value), _) => value,
            // etcd 3.7 does not know many of these keys, so their values never stop it.
            (Err(why), Support::NoEffect(_) | Support::Renamed(_)) => {
                return contents.notices.push(format!("{label} is invalid, and ignored: {why}"));
            }
            (Err(why), _) => return contents.invalid.push(Invalid { flag, label, why }),
        };
        if let Some(earlier) = contents.settings.remove(flag.name)
            && value.as_ref() != Some(&earlier.value)
        {
            contents.ignored.push(Ignored {
                text: format!("{label} overrides {}; remove one of them", earlier.label),
                requests: vec![Request::Flag(flag, Some(earlier.value))],
            });
        }
        if let Some(value) = value {
            contents.settings.insert(flag.name, Setting { value, is_default: false, label });
        }
    }

    /// Lists a key that sets nothing.
    fn ignore(&mut self, key: &str, label: &str, node: &Node) {
        let (section, name) = key.rsplit_once('.').unwrap_or(("", key));
        let is_for_peers = key.contains("peer");
        let flag = meant_flag(name, is_for_peers);
        let resembled = flag.or_else(|| resembled_flag(key, name));
        let text = match flag {
            Some(flag) if node.value(flag) == Ok(Some(flag.default())) => return,
            Some(flag) => format!("{label} is misplaced; move it to {}", key_of(flag)),
            None if is_section(key) => format!("{label} needs indented lines like `key: value`"),
            None => match resembled {
                Some(flag) => format!("{label} is no setting; did you mean {}?", key_of(flag)),
                None => format!("{label} is no setting; correct or remove it"),
            },
        };
        let is_unknown = !flag.is_some_and(Flag::is_for_security);
        if is_unknown && is_switched_off(name, node) {
            return self.contents.notices.push(text);
        }

        // A section that names neither port may be a misspelling of either.
        let names_a_port = section.is_empty() || is_for_peers || section.contains("client");
        let ports = if names_a_port { &[is_for_peers][..] } else { &[false, true] };
        let request = |&is_for_peers: &bool| match meant_flag(name, is_for_peers) {
            Some(flag) if flag.is_for_security() => {
                Request::Flag(flag, node.value(flag).ok().flatten())
            }
            _ => Request::Key { key: key.to_owned(), is_for_peers },
        };
        let text = match meant_flag(name, true) {
            Some(of_peers) if !names_a_port && of_peers.name.starts_with("peer-") => {
                format!("{text} or {}", key_of(of_peers))
            }
            _ => text,
        };
        let near_miss = resembled
            .map(|flag| Request::near_miss(flag, node.text(flag).ok().flatten().as_deref()));
        let requests = ports.iter().map(request).chain(near_miss).collect();
        self.contents.ignored.push(Ignored { text, requests });
    }
}

/// Returns whether an unknown key declines a protection. `allow-anonymous: false` asks for one.
fn is_switched_off(name: &str, node: &Node) -> bool {
    let is_negated = ["allow", "anonymous", "disable"].iter().any(|word| name.contains(word));
    !is_negated && matches!(node, Node::Literal(text) if text == "false")
}

fn is_section(key: &str) -> bool {
    NESTED.iter().any(|(known, _)| known.starts_with(&format!("{key}.")))
}

/// Returns the flag for which a key stands that is in the wrong section, or is spelled like a variable.
fn meant_flag(name: &str, is_for_peers: bool) -> Option<&'static Flag> {
    let name = name.trim_start_matches("etcd_").replace('_', "-");
    let of_peers = Flag::named(&format!("peer-{name}")).filter(|_| is_for_peers);
    of_peers.or_else(|| Flag::named(&name)).filter(|flag| !NO_KEYS.contains(&flag.name))
}

/// Returns the flag that an unknown `key` resembles, as a whole or by its last part `name`.
fn resembled_flag(key: &str, name: &str) -> Option<&'static Flag> {
    let of_peers = key.contains("peer").then(|| format!("peer-{name}"));
    let mut spellings = [Some(key), of_peers.as_deref(), Some(name)].into_iter().flatten();
    spellings.find_map(near_miss::meant_flag).filter(|flag| !NO_KEYS.contains(&flag.name))
}

impl Node {
    /// Returns the value for `flag`, or `None` if the value is empty.
    fn value(&self, flag: &Flag) -> Result<Option<Value>, String> {
        let parse = |text: String| match flag.kind {
            // etcd reads a duration as a number of nanoseconds.
            "duration" if text.parse::<i64>().is_ok() => flag.parse(&format!("{text}ns")),
            _ => flag.parse(&text),
        };
        self.text(flag)?.map(parse).transpose()
    }

    /// Returns the value as `flag` takes it on the command line, or `None` if the value is empty.
    fn text(&self, flag: &Flag) -> Result<Option<String>, &'static str> {
        let is_text =
            matches!(flag.kind, "text" | "path") && flag.name != "auto-compaction-retention";
        match self {
            Self::Empty => Ok(None),
            // The name `1.10` must not become `1.1`. etcd refuses such values too.
            Self::Literal(_) if is_text => Err("put the value in quotes"),
            Self::Text(text) | Self::Literal(text) => Ok(Some(text.clone())),
            Self::List(items) => {
                let items = items.iter().map(|item| match item {
                    // The flag would read two names, and allow more than the file does.
                    Self::Text(text) if text.contains(',') && flag.is_for_security() => {
                        Err("an item must not contain a comma")
                    }
                    Self::Text(text) => Ok(text.as_str()),
                    _ => Err("each item must be text that is not empty; put numbers in quotes"),
                });
                Ok(Some(items.collect::<Result<Vec<_>, _>>()?.join(",")))
            }
            Self::Section(_) => Err("expected a value, not keys; quote a value with braces"),
        }
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value, a list or keys")
    }

    fn visit_unit<E>(self) -> Result<Node, E> {
        Ok(Node::Empty)
    }

    fn visit_none<E>(self) -> Result<Node, E> {
        Ok(Node::Empty)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Node, E> {
        Ok(Node::Literal(value.to_string()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Node, E> {
        Ok(Node::Literal(value.to_string()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Node, E> {
        Ok(Node::Literal(value.to_string()))
    }

    fn visit_i128<E>(self, value: i128) -> Result<Node, E> {
        Ok(Node::Literal(value.to_string()))
    }

    fn visit_u128<E>(self, value: u128) -> Result<Node, E> {
        Ok(Node::Literal(value.to_string()))
    }

    /// Helm writes large integers like `8.589934592e+09`. The text of a whole number has no fraction.
    fn visit_f64<E>(self, value: f64) -> Result<Node, E> {
        Ok(Node::Literal(value.to_string()))
    }

    fn visit_str<E>(self, text: &str) -> Result<Node, E> {
        Ok(if text.is_empty() { Node::Empty } else { Node::Text(text.to_owned()) })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Node, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = list.next_element()? {
            items.push(item);
        }
        Ok(if items.is_empty() { Node::Empty } else { Node::List(items) })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Node, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = map.next_entry()? {
            entries.push(entry);
        }
        Ok(Node::Section(entries))
    }
}

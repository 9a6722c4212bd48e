//! Removes credentials and the names of keys from objects and logs. Pure.
//!
//! Members never log a value. They log keys in the fields `subject` and `prefix`, and the operator in the field `change`.
//! Such lines can also reach a status or an Event, so every string of an object is treated like a log.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::api::keys::DOMAIN;
use crate::plugin::text::ValueExt as _;

/// The containers that run Quorate. The redactor does not know the logs of sidecars.
pub(super) const CONTAINERS: [&str; 2] = ["quorate", "snapshot"];
const REDACTED: &str = "REDACTED";
const LOG_FIELDS: [&str; 3] = ["subject", "prefix", "change"];
/// Shorter texts, such as `true`, would match all over the report.
const LITERAL_BYTES_MIN: usize = 6;

pub(super) struct Redactor {
    /// The users' variables and key prefixes, which an error message may quote. The longest comes first.
    literals: Vec<String>,
}

impl Redactor {
    pub(super) fn new<'a>(objects: impl Iterator<Item = &'a Value>) -> Self {
        let sources = [
            ("/spec/podTemplate/env", "/value"),
            ("/spec/jobs/podTemplate/env", "/value"),
            ("/spec/permissions", "/prefix"),
        ];
        let mut literals = Vec::new();
        for object in objects {
            for (list, field) in sources {
                literals.extend(object.items(list).iter().map(|item| item.text(field).to_owned()));
            }
            literals.push(object.text("/spec/prefix").to_owned());
        }
        literals.retain(|literal| literal.len() >= LITERAL_BYTES_MIN);
        literals.sort_by_key(|literal| std::cmp::Reverse(literal.len()));
        Self { literals }
    }

    pub(super) fn object(&self, value: &mut Value) {
        match value {
            Value::String(text) => *text = without_keys_and_logins(text),
            Value::Array(items) => items.iter_mut().for_each(|item| self.object(item)),
            Value::Object(fields) => {
                fields.remove("managedFields");
                for (name, value) in fields {
                    self.field(name, value);
                    self.object(value);
                }
            }
            _ => {}
        }
    }

    fn field(&self, name: &str, value: &mut Value) {
        match (name, value) {
            ("env" | "httpHeaders", Value::Array(items)) => hide_in(items, &["value"]),
            ("permissions", Value::Array(items)) => hide_in(items, &["prefix"]),
            ("spec", spec) => hide_in([spec], &["prefix"]),
            ("containers" | "initContainers" | "ephemeralContainers", Value::Array(items)) => {
                let is_foreign = |it: &&mut Value| !CONTAINERS.contains(&it.text("/name"));
                hide_in(items.iter_mut().filter(is_foreign), &["args"]);
            }
            ("command" | "volumeAttributes" | "options", value) => *value = json!(REDACTED),
            ("annotations", Value::Object(annotations)) => {
                // Other tools, and the operator too, keep whole manifests in annotations.
                for (key, value) in annotations {
                    let is_simple = value.as_str().is_some_and(|text| !text.contains('{'));
                    let is_own = key.split_once('/').is_some_and(|(domain, _)| domain == DOMAIN);
                    if !(is_own && is_simple) {
                        *value = json!(REDACTED);
                    }
                }
            }
            ("message" | "note" | "error" | "problem", Value::String(text)) => {
                *text = self.text(text)
            }
            _ => {}
        }
    }

    /// Redacts a log or a message.
    pub(super) fn text(&self, text: &str) -> String {
        let mut text = without_keys_and_logins(text);
        for literal in &self.literals {
            let quoted = json!(literal).to_string();
            text = text.replace(literal, REDACTED).replace(&quoted[1..quoted.len() - 1], REDACTED);
        }
        text
    }
}

/// Hides the prefixes of quotas. A number keeps the series of each prefix apart.
pub(super) fn metrics(text: &str) -> String {
    let mut numbers = BTreeMap::new();
    let redact = |line| {
        // The prefix is the only label of its metrics, and a value has no brace.
        let Some((name, rest)) = str::split_once(line, "{prefix=") else { return line.to_owned() };
        let (prefix, value) = rest.rsplit_once('}').unwrap_or((rest, ""));
        let next = numbers.len() + 1;
        let number = numbers.entry(prefix).or_insert(next);
        format!("{name}{{prefix=\"{REDACTED}-{number}\"}}{value}")
    };
    text.split('\n').map(redact).collect::<Vec<_>>().join("\n")
}

fn hide_in<'a>(items: impl IntoIterator<Item = &'a mut Value>, fields: &[&str]) {
    for item in items {
        for field in fields {
            if let Some(value) = item.get_mut(field) {
                *value = json!(REDACTED);
            }
        }
    }
}

fn without_keys_and_logins(text: &str) -> String {
    text.split('\n').map(|line| without_logins(&without_keys(line))).collect::<Vec<_>>().join("\n")
}

/// Hides the fields with keys. Outside JSON the end of a field is uncertain, so the rest of the line goes too.
fn without_keys(line: &str) -> String {
    let starts = LOG_FIELDS.iter().flat_map(|field| line.match_indices(field));
    // A quote, its escape, or the escape of a color may stand between the name and its value.
    let is_field = |(at, field): &(usize, &str)| {
        line[at + field.len()..].starts_with(['=', '"', '\\', '\x1b'])
    };
    let Some((at, field)) = starts.filter(is_field).min() else { return line.to_owned() };
    match serde_json::from_str(line) {
        Ok(mut entry @ Value::Object(_)) => {
            hide_log_fields(&mut entry);
            entry.to_string()
        }
        _ => format!("{}{field}={REDACTED}", &line[..at]),
    }
}

fn hide_log_fields(value: &mut Value) {
    match value {
        Value::String(text) => *text = without_keys(text),
        Value::Array(items) => items.iter_mut().for_each(hide_log_fields),
        Value::Object(fields) => {
            for (name, value) in fields {
                match LOG_FIELDS.contains(&name.as_str()) {
                    true => *value = json!(REDACTED),
                    false => hide_log_fields(value),
                }
            }
        }
        _ => {}
    }
}

/// Hides `USER:PASSWORD` in URLs.
fn without_logins(line: &str) -> String {
    let mut parts = line.split("://");
    let mut result = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let authority = part.split(['/', ' ', '"']).next().unwrap_or_default();
        result += &match authority.rfind('@') {
            Some(at) => format!("://{REDACTED}{}", &part[at..]),
            None => format!("://{part}"),
        };
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_lose_every_copy_of_a_secret() {
        let env = json!([{"name": "A", "value": "hidden-1"}, {"name": "B", "valueFrom": {"x": "kept-1"}}]);
        let annotations = json!({
            "kubectl.kubernetes.io/last-applied-configuration": "hidden",
            "quorate.io/settled-template": json!({"env": env}).to_string(),
            "quorate.io/image": "kept-2",
        });
        let containers = json!([
            {"name": "quorate", "args": ["kept-3", "--url=http://me:hidden@kept-4/a@b"], "env": env},
            {"name": "mesh", "args": ["hidden"], "command": ["hidden"]},
        ]);
        let mut object = json!({
            "metadata": {"annotations": annotations, "managedFields": ["hidden"]},
            "spec": {"podTemplate": {"env": env}, "containers": containers, "permissions": [{"prefix": "hidden"}], "prefix": "hidden"},
            "status": {"message": "kept-5 is hidden-1\nlog: {\"subject\":\"hid\\\"den hidden\"}"},
        });
        Redactor::new([object.clone()].iter()).object(&mut object);
        let text = object.to_string();
        assert!(!text.contains("hidden"), "{text}");
        assert!((1..=5).all(|number| text.contains(&format!("kept-{number}"))), "{text}");
    }

    #[test]
    fn metrics_lose_prefixes_and_keep_values() {
        let text = "up 1\na{prefix=\"x} y\"} 2\na{prefix=\"z\"} 3\nb{prefix=\"x} y\"} 4\n";
        let expected = "up 1\na{prefix=\"REDACTED-1\"} 2\na{prefix=\"REDACTED-2\"} 3\nb{prefix=\"REDACTED-1\"} 4\n";
        assert_eq!(metrics(text), expected);
    }

    #[test]
    fn logs_lose_keys_in_every_format() {
        let redactor = Redactor::new([].iter());
        for line in [
            r#"{"fields":{"message":"kept","subject":"a\",\"hidden","user":"u"}}"#,
            r#"{"message":"kept","prefix":"hidden"}"#,
            r#"{"message":"kept","change":"Grant(([hidden]))"}"#,
            r#"{"message":"kept: {\"subject\":\"hidden\"}"}"#,
            r#"INFO kept subject="a\" user=hidden" result="ok""#,
            "INFO kept \x1b[3msubject\x1b[0m\x1b[2m=\x1b[0mhidden",
            r#"{"message":"kept","subject":"hidden and cut"#,
        ] {
            let text = redactor.text(line);
            assert!(text.contains("kept") && !text.contains("hidden"), "{text}");
        }
        assert_eq!(redactor.text("the members changed\n"), "the members changed\n");
    }
}

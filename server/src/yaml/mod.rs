//! Shows a stored Kubernetes object as YAML, with the names and values that `kubectl get -o yaml` prints.
//!
//! The API server stores built-in kinds as protobuf in an envelope, and all others as JSON:
//!
//! ```text
//! "k8s\0" | 1: { 1: apiVersion, 2: kind } | 2: the object
//! ```
//!
//! ```text
//! schema     the table of fields, which `generate` makes from Kubernetes' published schemas
//! decode     turns protobuf into a JSON tree, within limits
//! print      writes such a tree
//! ```
//!
//! The YAML is only for reading. It has the stored API version, and lacks `resourceVersion`, which is the key's
//! `mod_revision`. It also lacks the few defaults that the API server adds when it reads an object.
//! No function turns the YAML into a value again.

mod decode;
mod print;
mod schema;
#[cfg(test)]
mod tests;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use self::decode::{Decoder, Fields, Wire};

const MAGIC: &[u8] = b"k8s\0";
/// The fields of a Secret that are no secret. All others are hidden, also unknown ones.
const PUBLIC_FIELDS: [&str; 5] = ["apiVersion", "kind", "metadata", "type", "immutable"];
/// A longer `apiVersion` or `kind` is no name that Kubernetes allows.
const TYPE_BYTES_MAX: usize = 512;

/// Whether the YAML of a Secret has its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Secrets {
    Hidden,
    Shown,
}

#[derive(Debug)]
pub(crate) struct Manifest {
    /// Ends with a line feed. Has no control characters except line feeds and tabs.
    pub(crate) yaml: String,
    /// The stored bytes of a Secret have its data too, so a caller that hides the data must not show those bytes.
    pub(crate) is_secret: bool,
}

/// The reason why an object is not shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Unreadable {
    #[error("is corrupt")]
    Corrupt,
    #[error("is nested too deeply")]
    TooDeep,
    #[error("is too large")]
    TooLarge,
}

struct ObjectType {
    api_version: String,
    kind: String,
}

/// Returns a value as YAML, or `None` if it is no Kubernetes object. The value may have any bytes.
///
/// If the object is corrupt or exceeds a limit, the YAML has only its type, and a comment with the reason.
pub(crate) fn read(value: &[u8], secrets: Secrets) -> Option<Manifest> {
    let (object_type, object) = match value.strip_prefix(MAGIC) {
        Some(envelope) => from_protobuf(envelope)?,
        None => from_json(value)?,
    };
    let ObjectType { api_version, kind } = object_type;
    if kind.is_empty() || api_version.len().max(kind.len()) > TYPE_BYTES_MAX {
        return None;
    }
    let is_secret = api_version == "v1" && kind == "Secret";
    let write = |mut object: Value| {
        object["apiVersion"] = api_version.as_str().into();
        object["kind"] = kind.as_str().into();
        if is_secret && secrets == Secrets::Hidden {
            hide_data(&mut object);
        }
        print::write(&object)
    };
    let yaml = object.and_then(write).unwrap_or_else(|reason| {
        let head = write(Value::Null).expect("two short names are within the limits");
        format!("{head}# The rest is not shown, because the object {reason}.\n")
    });
    Some(Manifest { yaml, is_secret })
}

/// The type of an object, and the object itself. That is always a JSON object.
type Decoded = (ObjectType, Result<Value, Unreadable>);

/// The type comes first in the envelope, so even a truncated Secret is known as a Secret.
fn from_protobuf(envelope: &[u8]) -> Option<Decoded> {
    let type_meta = bytes_field(envelope, 1)?;
    let text = |number| String::from_utf8(bytes_field(type_meta, number)?.to_vec()).ok();
    let object_type = ObjectType { api_version: text(1)?, kind: text(2)? };
    let message = schema::message(&object_type.api_version, &object_type.kind);
    let object = bytes_field(envelope, 2).ok_or(Unreadable::Corrupt).and_then(|raw| {
        let fields = Decoder::new().message(raw, message, 0)?;
        Ok(Value::Object(fields))
    });
    Some((object_type, object))
}

fn bytes_field(message: &[u8], wanted: u32) -> Option<&[u8]> {
    Fields(message).map_while(Result::ok).find_map(|(number, wire)| match wire {
        Wire::Bytes(bytes) if number == wanted => Some(bytes),
        _ => None,
    })
}

fn from_json(value: &[u8]) -> Option<Decoded> {
    /// Reading this type builds no tree, so it needs no limits.
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Head {
        api_version: String,
        kind: String,
        #[serde(rename = "metadata")]
        _metadata: IgnoredAny,
    }

    // serde would also read a struct from an array.
    if !value.trim_ascii_start().starts_with(b"{") {
        return None;
    }
    let Head { api_version, kind, .. } = serde_json::from_slice(value).ok()?;
    let object = Decoder::new().json(value).and_then(|tree| tree.ok_or(Unreadable::Corrupt));
    Some((ObjectType { api_version, kind }, object))
}

fn hide_data(secret: &mut Value) {
    let hide = |value: &mut Value| *value = "(hidden)".into();
    for (name, field) in secret.as_object_mut().into_iter().flatten() {
        match field {
            _ if PUBLIC_FIELDS.contains(&name.as_str()) => {}
            Value::Object(entries) => entries.values_mut().for_each(hide),
            _ => hide(field),
        }
    }
    // `kubectl apply` copies the data into an annotation. Other tools copy it as a plain token or compressed, so neither
    // the name nor the form of an annotation proves that it is harmless.
    let annotations = secret.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut);
    for (_, text) in annotations.into_iter().flatten() {
        hide(text);
    }
}

//! The key of encrypted backups. The comments on fields become their descriptions.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Encrypts backups with `age`.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Encryption {
    /// A Secret with one `AGE-SECRET-KEY-1...` per line. The first key encrypts, and all keys decrypt.
    pub(crate) secret_ref: SecretEntry,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
pub(crate) struct SecretEntry {
    /// Name of the Secret, in the same namespace.
    #[schemars(length(max = 253), regex(pattern = "^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$"))]
    pub(crate) name: String,
    /// The entry of the Secret that has the keys.
    #[serde(default = "default_entry")]
    #[schemars(length(max = 253), regex(pattern = "^[-._a-zA-Z0-9]+$"))]
    pub(crate) key: String,
}

fn default_entry() -> String {
    "key".to_owned()
}

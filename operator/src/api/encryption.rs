//! The key of encrypted backups. The comments on fields become their descriptions.
#![allow(unreachable_pub, reason = "the derived schemas copy each struct into a function")]

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::backup::Target;

/// Encrypts backups with `age`. Needs version 0.3 in the image of the Jobs.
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

/// The fields that a restore's source has gained since release 0.2.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
pub(crate) struct AddedSource {
    #[serde(skip_serializing_if = "Option::is_none")]
    snapshot: Option<SourceKey>,
    #[serde(skip_serializing_if = "Option::is_none")]
    archive: Option<SourceKey>,
    /// Keeps the revision of the backup. By default it rises by 1,000,000,000, so that clients never see it go back.
    #[serde(rename = "keepRevision", skip_serializing_if = "Option::is_none")]
    pub(crate) keep_revision: Option<bool>,
}

impl AddedSource {
    /// Returns the key that stands beside a target.
    pub(crate) fn encryption(&self) -> Option<&Encryption> {
        self.snapshot.iter().chain(&self.archive).find_map(|source| source.encryption.as_ref())
    }
}

#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(validation = Rule::new("!has(self.encryption) || has(self.target)")
    .message("a schedule brings its own key; name encryption only together with name and target"))]
struct SourceKey {
    /// The key, if the backup in `target` is encrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    encryption: Option<Encryption>,
}

/// A target, with the key of the backups in it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Store<'a> {
    pub(crate) target: &'a Target,
    pub(crate) encryption: Option<&'a Encryption>,
}

impl<'a> Store<'a> {
    pub(crate) fn plain(target: &'a Target) -> Self {
        Self { target, encryption: None }
    }

    /// Returns the temporary files of a snapshot on its way to or from this store. A bucket and a key each need one.
    pub(crate) fn staged_copies(self) -> u64 {
        u64::from(self.target.volume_claim.is_none()) + u64::from(self.encryption.is_some())
    }
}

//! The keys that a command is about.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_logic::mvcc::prefix_range;

use super::kubernetes::{Namespace, Path};

#[derive(Clone, Debug)]
pub(crate) enum Selection {
    /// Single keys. The set may be empty for [`Cluster::visit`](super::Cluster::visit), which then reads nothing.
    /// [`Selection::span`] panics for an empty set, and so does a watch.
    Keys(BTreeSet<Bytes>),
    Prefix(Bytes),
    /// Kubernetes namespaces with their objects. `root` is the `--etcd-prefix`, without a slash at its end.
    Namespaces {
        root: String,
        names: BTreeSet<String>,
    },
}

impl Selection {
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::Keys(keys) => keys.contains(key),
            Self::Prefix(prefix) => key.starts_with(prefix),
            Self::Namespaces { root, names } => Path::parse(root, key)
                .and_then(|path| path.scope())
                .is_some_and(|Namespace { name, .. }| names.contains(&name)),
        }
    }

    /// Whether the user has typed this very key.
    pub(super) fn names(&self, key: &[u8]) -> bool {
        matches!(self, Self::Keys(keys) if keys.contains(key))
    }

    /// Returns a selection for each key or namespace.
    pub(super) fn parts(&self) -> Vec<Self> {
        if let Self::Keys(keys) = self {
            return keys.iter().map(|key| Self::Keys([key.clone()].into())).collect();
        }
        let Self::Namespaces { root, names } = self else { return vec![self.clone()] };
        names
            .iter()
            .map(|it| Self::Namespaces { root: root.clone(), names: [it.clone()].into() })
            .collect()
    }

    pub(super) fn common_prefix(&self) -> Bytes {
        match self {
            Self::Keys(keys) => keys
                .first()
                .zip(keys.last())
                .map(|(first, last)| shared(first, last))
                .unwrap_or_default(),
            Self::Prefix(prefix) => prefix.clone(),
            Self::Namespaces { root, .. } => format!("{root}/").into(),
        }
    }

    /// Returns the longest prefix that covers both the selection and all Kubernetes objects under `root`.
    pub(super) fn widened(&self, root: &str) -> Self {
        Self::Prefix(shared(&self.common_prefix(), format!("{root}/").as_bytes()))
    }

    /// Returns the key and the end of one range that covers the selection.
    pub(super) fn span(&self) -> (Bytes, Bytes) {
        match self {
            Self::Keys(keys) => {
                let first = keys.first().expect("a selection has a key");
                let last = keys.last().filter(|last| *last != first);
                (first.clone(), last.map(|last| successor(last)).unwrap_or_default())
            }
            Self::Prefix(prefix) => prefix_range(prefix.clone()),
            Self::Namespaces { root, .. } => prefix_range(format!("{root}/").into()),
        }
    }
}

/// Returns the first key after `key`.
pub(super) fn successor(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}

fn shared(first: &Bytes, second: &[u8]) -> Bytes {
    first.slice(..first.iter().zip(second).take_while(|(one, other)| one == other).count())
}

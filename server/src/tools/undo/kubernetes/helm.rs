//! Recognizes Helm releases.
//!
//! Helm keeps each revision of a release in a Secret, its *record*. `helm uninstall` marks the newest record, deletes the
//! objects, and then the records. With a marked record, `helm upgrade` fails and `helm rollback` works.

use bytes::Bytes;

use super::{Details, Object, Path};

const RECORD_PREFIX: &str = "sh.helm.release.v1.";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Release {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl Release {
    pub(in crate::tools::undo) fn records_prefix(&self, root: &str) -> Bytes {
        format!("{root}/secrets/{}/{RECORD_PREFIX}{}.v", self.namespace, self.name).into()
    }
}

/// Returns the release and the number of a record. The key has both, so the value may be encrypted.
pub(in crate::tools::undo) fn record(path: &Path) -> Option<(Release, u64)> {
    let rest = path.name.strip_prefix(RECORD_PREFIX).filter(|_| path.resource == "secrets")?;
    let (name, number) = rest.rsplit_once(".v")?;
    let release = Release { namespace: path.namespace.clone(), name: name.to_owned() };
    Some((release, number.parse().ok()?))
}

pub(in crate::tools::undo) fn is_uninstalled(object: &Object) -> bool {
    matches!(object.details, Details::Record { is_uninstalled: true })
}

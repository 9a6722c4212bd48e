//! Recognizes Helm releases.
//!
//! Helm keeps each revision of a release in a Secret, its *record*. `helm uninstall` first marks the newest record as
//! uninstalling, then deletes the release's objects, and finally deletes the records. If an undo brings back the marked
//! version of that record, `helm upgrade` fails until the user runs `helm rollback`.

use bytes::Bytes;

use super::{Details, Object, Path};

const RECORD_PREFIX: &str = "sh.helm.release.v1.";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Release {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl Release {
    pub(in crate::undo) fn records_prefix(&self, root: &str) -> Bytes {
        format!("{root}/secrets/{}/{RECORD_PREFIX}{}.v", self.namespace, self.name).into()
    }
}

/// Returns the release and the revision number if the path is that of a record. Both come from the key, so this also
/// works for an encrypted Secret.
pub(in crate::undo) fn record(path: &Path) -> Option<(Release, u64)> {
    let rest = path.name.strip_prefix(RECORD_PREFIX).filter(|_| path.resource == "secrets")?;
    let (name, number) = rest.rsplit_once(".v")?;
    let release = Release { namespace: path.namespace.clone(), name: name.to_owned() };
    Some((release, number.parse().ok()?))
}

pub(in crate::undo) fn is_uninstalled(object: &Object) -> bool {
    matches!(object.details, Details::Record { is_uninstalled: true })
}

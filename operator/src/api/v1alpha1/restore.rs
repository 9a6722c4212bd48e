//! The request to restore a cluster under its own name, and its status. The comments on fields become descriptions.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::bootstrap::{Archive, FromBackup};
use crate::api::yaml;

/// The value of the annotation [`RESTORE`](crate::api::keys::RESTORE). Its source has the fields of `bootstrap.fromBackup`.
#[derive(Serialize, Deserialize, Clone, Debug)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RestoreRequest {
    /// The ID of the cluster whose data is replaced.
    pub(crate) replaces: String,
    #[serde(flatten)]
    pub(crate) backup: FromBackup,
    /// The ID of a cluster that an earlier restore has replaced. Its PVCs are the source.
    pub(crate) former_cluster: Option<String>,
    /// The PVCs of `former_cluster` that cannot be read.
    #[serde(default)]
    pub(crate) skip_claims: Vec<String>,
    /// Any value, which makes this a new request.
    attempt: Option<Value>,
}

impl RestoreRequest {
    /// Reads JSON or YAML. The API server checks no annotation, so this applies the rules of `bootstrap.fromBackup`.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let written = yaml::document(text).map_err(|error| error.to_string())?;
        let request = Self::deserialize(&written).map_err(|error| error.to_string())?;
        // A mistyped `toTime` would otherwise restore the newest state.
        if let Some(field) = unknown_field(&written, &serde_json::json!(request)) {
            return Err(format!("the field {field} is unknown or empty"));
        }
        request.error().map_or(Ok(request), |error| Err(error.to_owned()))
    }

    fn error(&self) -> Option<&'static str> {
        let FromBackup { backup_ref, snapshot, archive, keep_revision } = &self.backup;
        let sources = [
            backup_ref.is_some(),
            snapshot.is_some(),
            archive.is_some(),
            self.former_cluster.is_some(),
        ];
        let target = snapshot.as_ref().map(|it| &it.target);
        let target = target.or(archive.as_ref().and_then(|it| it.target.as_ref()));
        let places = target.map(|it| {
            [it.s3.is_some(), it.gcs.is_some(), it.azure.is_some(), it.volume_claim.is_some()]
        });
        let is_one = |choices: [bool; 4]| choices.into_iter().filter(|it| *it).count() == 1;
        let rules = [
            (
                !is_one(sources),
                "name exactly one of backupRef, snapshot, archive and formerCluster",
            ),
            (!places.is_none_or(is_one), "name exactly one of s3, gcs, azure and volumeClaim"),
            (
                self.former_cluster.is_none() && !self.skip_claims.is_empty(),
                "skipClaims needs formerCluster",
            ),
            (
                target.is_none() && self.backup.encryption().is_some(),
                "a schedule brings its own key; name encryption only together with a target",
            ),
            (
                keep_revision.is_some(),
                "keepRevision applies to a new cluster only, because clients know later revisions",
            ),
        ];
        let broken = rules.into_iter().find(|(is_broken, _)| *is_broken);
        broken.map(|(_, error)| error).or_else(|| archive_error(archive.as_ref()?))
    }
}

fn archive_error(archive: &Archive) -> Option<&'static str> {
    let is_named = archive.name.is_some();
    if archive.schedule_ref.is_some() == is_named || archive.target.is_some() != is_named {
        return Some("name either archive.scheduleRef, or both archive.name and archive.target");
    }
    // Each attempt of the Job would restore another time.
    if archive.to_time.as_deref().is_some_and(quorate_proto::input::is_age) {
        return Some("toTime cannot be an age; write a time like 2026-03-01T14:29:59Z");
    }
    let has_two_points = archive.to_time.is_some() && archive.to_revision.is_some();
    has_two_points.then_some("name at most one of toTime and toRevision")
}

/// Returns a field that a user wrote, and that reading has dropped.
fn unknown_field(written: &Value, read: &Value) -> Option<String> {
    written.as_object()?.iter().find_map(|(name, field)| match &read[name] {
        Value::Null => Some(name.clone()),
        known => Some(format!("{name}.{}", unknown_field(field, known)?)),
    })
}

/// The progress of the annotation `quorate.io/restore`.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
pub(crate) struct RestoreStatus {
    /// The text of the request that this status describes.
    pub(crate) request: String,
    /// `Pending`, `Restoring`, `Stopping`, `Starting`, and finally `Complete`, `Failed` or `Ignored`.
    pub(crate) phase: Phase,
    /// The current work, or the cause of a failure.
    pub(crate) message: String,
    /// The time at which the request fails, if the backup that it names is still missing, incomplete or too large.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) deadline: Option<Time>,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Pending,
    Restoring,
    Stopping,
    Starting,
    Complete,
    Failed,
    Ignored,
}

impl Phase {
    /// Returns whether the request causes no further step.
    pub(crate) fn is_final(self) -> bool {
        matches!(self, Self::Complete | Self::Failed | Self::Ignored)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_json_or_yaml() {
        let time = "2026-03-01T14:29:59Z";
        for text in [
            format!(
                r#"{{"replaces":"1e5","archive":{{"scheduleRef":{{"name":"n"}},"toTime":"{time}"}}}}"#
            ),
            format!(
                "replaces: '1e5'\r\nattempt: 2\r\narchive:\r\n  scheduleRef: {{name: nightly}}\r\n  toTime: {time}\r\n"
            ),
        ] {
            let request = RestoreRequest::parse(&text).unwrap();
            assert_eq!(request.replaces, "1e5");
            assert_eq!(request.backup.archive.unwrap().to_time.unwrap(), time);
        }
    }

    #[test]
    fn ambiguous_requests_are_refused() {
        let schedule = "scheduleRef: {name: nightly}";
        for (source, expected) in [
            (String::new(), "exactly one of backupRef"),
            ("backupRef: {name: b}, formerCluster: f".to_owned(), "exactly one of backupRef"),
            ("backupRef: {name: b}, toTime: t".to_owned(), "field toTime"),
            ("backupRef: {name: b}, keepRevision: true".to_owned(), "new cluster only"),
            ("snapshot: {name: b, target: {}}".to_owned(), "exactly one of s3"),
            ("archive: {name: a}".to_owned(), "both archive.name and"),
            (format!("archive: {{{schedule}, totime: t}}"), "field archive.totime"),
            (format!("archive: {{{schedule}, toTime: null}}"), "field archive.toTime"),
            (format!("archive: {{{schedule}, toTime: t, toRevision: 2}}"), "at most one"),
            (format!("archive: {{{schedule}, toTime: 10m}}"), "cannot be an age"),
        ] {
            let error = RestoreRequest::parse(&format!("{{replaces: a, {source}}}")).unwrap_err();
            assert!(error.contains(expected), "{source}: {error}");
        }
        for text in ["", "{", "nightly", "{backupRef: {name: b}}"] {
            assert!(RestoreRequest::parse(text).is_err(), "{text}");
        }
    }
}

//! The flags with which `revert` and `undelete` name a source of old versions.

use std::ffi::OsStr;

use clap::Args;
use clap::builder::StringValueParser;
use quorate_backup::archive::{Archive, Snapshot, TimelineId};
use quorate_backup::commands::error::SnapshotError;
use quorate_backup::location::Location;
use quorate_proto::jobs::Fault;

use crate::cli::common::failure::Failure;
use crate::cli::common::flags::{ArgForms as _, Sourced, WithSource, hex_id, shell_flag};
use crate::cli::snapshot;
use crate::cli::snapshot::keys::{self, KeyFile};
use crate::undo::{Backup, DEFAULT_ROOT, UndoError};

#[derive(Args)]
#[group(skip)]
pub(in crate::cli::ctl) struct SourceFlags {
    /// Read an archive or a snapshot instead of the cluster's history: a path, or a URL like s3://bucket/name
    #[arg(long, value_name = "BACKUP")]
    pub(in crate::cli::ctl) source: Option<String>,
    /// Accept a backup with this other cluster ID, as after a restore or a recovery
    #[arg(long, value_name = "ID", requires = "source", value_delimiter = ',')]
    #[arg(value_parser = WithSource(cluster_id))]
    source_cluster: Vec<Sourced<u64>>,
    /// Use this timeline of the archive, instead of the newest that fits
    #[arg(long, value_name = "ID", requires = "source")]
    #[arg(value_parser = WithSource(str::parse::<TimelineId>))]
    timeline: Option<Sourced<TimelineId>>,
    #[arg(long, value_name = "FILE", requires = "source", help = keys::HELP)]
    backup_key_file: Option<KeyFile>,
    /// The --etcd-prefix of kube-apiserver
    #[arg(long, text(DEFAULT_ROOT), value_name = "PREFIX")]
    #[arg(value_parser = WithSource(StringValueParser::new()))]
    etcd_prefix: Sourced<String>,
}

fn cluster_id(text: &str) -> Result<u64, &'static str> {
    hex_id(text.as_bytes()).ok_or("expected a cluster ID in hexadecimal, such as cdf818194e3a8c32")
}

impl SourceFlags {
    /// Returns the IDs that `--source-cluster` confirms.
    pub(in crate::cli::ctl) fn clusters(&self) -> Vec<u64> {
        self.source_cluster.iter().map(|id| id.value).collect()
    }

    /// Returns `--etcd-prefix` as the API server uses it: with a slash before each segment, and none at the end.
    pub(in crate::cli::ctl) fn root(&self) -> String {
        let segments = self.etcd_prefix.value.split('/').filter(|segment| !segment.is_empty());
        segments.flat_map(|segment| ["/", segment]).collect()
    }

    /// Opens `--source`. Returns `None` for the cluster's history.
    pub(in crate::cli::ctl) async fn open(&self) -> Result<Option<Backup>, Failure> {
        let Some(place) = &self.source else { return Ok(None) };
        if place.is_empty() {
            return Err(Failure::arguments("--source is empty; give an archive or a snapshot"));
        }
        let timeline = self.timeline.as_ref().map(|id| id.value);
        let opened = async {
            let location = Location::parse(place)?;
            let keyring = keys::given(self.backup_key_file.as_ref())?;
            if let Some(archive) = Archive::find(&location, keyring.clone()).await {
                return Ok(Backup::Archive(Box::new(archive), timeline));
            }
            let file = snapshot::fetch(&location, &keyring).await?;
            Ok::<_, SnapshotError>(Backup::Snapshot(
                Snapshot::open(file, &location.to_string()).await?,
            ))
        };
        let opened = opened.await;
        // A folder above an archive is an error in a bucket, and passes for an archive on a disk.
        let may_be_parent = match &opened {
            Ok(backup) => matches!(backup, Backup::Archive(..)),
            Err(error) => error.fault() == Fault::MissingSnapshot,
        };
        if may_be_parent
            && let Ok(location) = Location::parse(place)
            && let Some(reason) = snapshot::backups_below(&location).await
        {
            return Err(Failure::new(Failure::ERROR, reason));
        }
        match opened {
            Ok(Backup::Snapshot(_)) if timeline.is_some() => {
                Err(Failure::arguments("a snapshot has no timelines; remove --timeline"))
            }
            Ok(backup) => Ok(Some(backup)),
            Err(error) => Err(Failure::new(Failure::ERROR, error.to_string())),
        }
    }

    /// Returns `--etcd-prefix` after a space, if the user has typed it.
    pub(super) fn typed_root(&self) -> String {
        typed("etcd-prefix", &self.etcd_prefix.typed)
    }

    /// Returns the flags that name the backup as the user has typed them, each after a space.
    pub(super) fn typed_backup(&self) -> String {
        [
            typed("source", &self.source),
            typed("source-cluster", self.source_cluster.iter().flat_map(|id| &id.typed)),
            typed("timeline", self.timeline.iter().flat_map(|id| &id.typed)),
            typed("backup-key-file", self.backup_key_file.iter().map(|file| &file.path)),
        ]
        .concat()
    }
}

/// Returns a flag with its values, or nothing if it has none.
fn typed<'a, T: AsRef<OsStr> + 'a>(name: &str, values: impl IntoIterator<Item = &'a T>) -> String {
    let values = Vec::from_iter(values.into_iter().map(|value| value.as_ref().as_encoded_bytes()));
    if values.is_empty() { String::new() } else { shell_flag(name, &values.join(&b',')) }
}

impl From<UndoError> for Failure {
    fn from(error: UndoError) -> Self {
        match error {
            UndoError::Call(error) => error.into(),
            other => Self::new(Self::ERROR, other.to_string()),
        }
    }
}

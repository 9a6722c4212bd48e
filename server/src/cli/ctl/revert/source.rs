//! The flags with which `revert` and `undelete` name a source of old versions.

use clap::{Arg, ArgAction, ArgMatches};

use super::super::args::{string, text};
use super::super::{Failure, hex_id};
use crate::cli::snapshot::{self, SnapshotError, keys};
use crate::tools::backup::archive::{Archive, Snapshot, TimelineId};
use crate::tools::backup::location::Location;
use crate::tools::undo::{Backup, DEFAULT_ROOT, UndoError};

pub(in crate::cli::ctl) fn args() -> [Arg; 5] {
    [
        Arg::new("source").long("source").value_name("BACKUP").help(
            "Read an archive or a snapshot instead of the cluster's history: a path, or a URL like s3://bucket/name",
        ),
        Arg::new("source-cluster")
            .long("source-cluster")
            .value_name("ID")
            .requires("source")
            .action(ArgAction::Append)
            .value_delimiter(',')
            .value_parser(cluster_id)
            .help("Accept a backup with this other cluster ID, as after a restore or a recovery"),
        Arg::new("timeline")
            .long("timeline")
            .value_name("ID")
            .requires("source")
            .value_parser(str::parse::<TimelineId>)
            .help("Use this timeline of the archive, instead of the newest that fits"),
        keys::file_arg().requires("source"),
        string("etcd-prefix", DEFAULT_ROOT, "The --etcd-prefix of kube-apiserver").value_name("PREFIX"),
    ]
}

fn cluster_id(text: &str) -> Result<u64, &'static str> {
    hex_id(text.as_bytes()).ok_or("expected a cluster ID in hexadecimal, such as cdf818194e3a8c32")
}

/// Returns the IDs that `--source-cluster` confirms.
pub(in crate::cli::ctl) fn clusters(args: &ArgMatches) -> Vec<u64> {
    args.get_many::<u64>("source-cluster").into_iter().flatten().copied().collect()
}

/// Returns `--etcd-prefix` as the API server uses it: with a slash before each segment, and none at the end.
pub(in crate::cli::ctl) fn root(args: &ArgMatches) -> String {
    let segments = text(args, "etcd-prefix").split('/').filter(|segment| !segment.is_empty());
    segments.flat_map(|segment| ["/", segment]).collect()
}

/// Opens `--source`. Returns `None` for the cluster's history.
pub(in crate::cli::ctl) async fn open(args: &ArgMatches) -> Result<Option<Backup>, Failure> {
    let Some(place) = args.get_one::<String>("source") else { return Ok(None) };
    if place.is_empty() {
        return Err(Failure::arguments("--source is empty; give an archive or a snapshot"));
    }
    let timeline = args.get_one::<TimelineId>("timeline").copied();
    let opened = async {
        let location = Location::parse(place)?;
        let keyring = keys::given(args)?;
        if let Some(archive) = Archive::find(&location, keyring.clone()).await {
            return Ok(Backup::Archive(Box::new(archive), timeline));
        }
        let file = snapshot::fetch(&location, &keyring).await?;
        Ok::<_, SnapshotError>(Backup::Snapshot(Snapshot::open(file, &location.to_string()).await?))
    };
    match opened.await {
        Ok(Backup::Snapshot(_)) if timeline.is_some() => {
            Err(Failure::arguments("a snapshot has no timelines; remove --timeline"))
        }
        Ok(backup) => Ok(Some(backup)),
        Err(error) => Err(Failure::new(Failure::ERROR, error.to_string())),
    }
}

impl From<UndoError> for Failure {
    fn from(error: UndoError) -> Self {
        match error {
            UndoError::Call(error) => error.into(),
            other => Self::new(Self::ERROR, other.to_string()),
        }
    }
}

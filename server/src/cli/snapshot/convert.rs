//! `quorate snapshot convert` and `save --etcd-version`: snapshots for the way back to etcd.

use clap::{Arg, Command};
use quorate_proto::jobs::Report;

use super::terminal::{Progress, Terminal, say};
use super::{Guard, Invocation, flag, place};
use crate::storage::backup::EtcdVersion;
use crate::tools::backup::commands::error::SnapshotError;
use crate::tools::backup::commands::snapshots::{
    Draft, PRIVATE_MODE, check, convert, fetch_marked, mark, open, say_next_step, warn_of_marks,
};
use crate::tools::backup::location::{Location, Manifest, Marks, Provenance, Retries};

pub(super) const NAME: &str = "convert";
pub(super) const VERSION: &str = "etcd-version";
const TARGET: &str = "target";

pub(super) fn version_flag() -> Arg {
    Arg::new(VERSION)
        .long(VERSION)
        .value_name("VERSION")
        .value_parser(str::parse::<EtcdVersion>)
        .help("Write the snapshot for this version of etcd: 3.5, 3.6 or 3.7")
}

pub(super) fn command() -> Command {
    let target = Arg::new(TARGET).required(true).value_name("COPY");
    Command::new(NAME)
        .about("Copies a snapshot into the format of a version of etcd")
        .after_help("Example:\n  quorate snapshot convert saved.db for-etcd.db --etcd-version 3.5")
        .arg(place("A file, or a URL like s3://bucket/name"))
        .arg(target.help("A new file, or a URL"))
        .arg(version_flag().required(true))
        .arg(flag(
            "skip-hash-check",
            "Accept a copy of a database file, which has no digest at its end",
        ))
}

pub(super) async fn run(
    &Invocation { place: source, args, keyring, job }: &Invocation<'_>,
) -> Result<(), SnapshotError> {
    let target = Location::parse(args.get_one::<String>(TARGET).expect("clap requires it"))?;
    let version = *args.get_one(VERSION).expect("clap requires it");
    if let Some(guard) = Guard::of(args, keyring, job) {
        guard.check(&target).await?;
    }
    let draft = Draft::new(target.part(PRIVATE_MODE)?, keyring)?;

    let (file, marks) = fetch_marked(&Terminal, source, keyring).await?;
    let image = open(file.path(), source)?;
    // The new digest must not vouch for corrupt bytes.
    if !args.get_flag("skip-hash-check") {
        image.check_digest()?;
    }
    convert(&image, source, version, draft.plaintext())?;

    let summary = check(&open(draft.plaintext().path(), &target)?, &target)?;
    warn_of_marks(&Terminal, source, marks);
    let Marks { may_be_stale, is_lossy } = marks;
    let manifest = Manifest { summary, may_be_stale, is_lossy, provenance: Provenance::default() };
    target
        .store(draft.finish()?, &manifest, Retries::Unrecorded, &mut Progress::callback("Uploaded"))
        .await?;
    if let Location::File(path) = &target {
        mark(&Terminal, path, &manifest, &mut Report::default());
    }
    say(&format!("Converted revision {} (keys: {}) to {target}", summary.revision, summary.keys))?;
    say_next_step(&Terminal, version, keyring)
}

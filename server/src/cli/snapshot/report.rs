//! Tells a program what a command did: in the file of `--result`, and in the report of [`quorate_proto::jobs`].

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::ArgMatches;
use quorate_proto::jobs::{REPORT_VARIABLE, Report, Warning, WarningKind};
use serde_json::json;

use super::{CommandError, SnapshotError, failed};
use crate::cli::config_of_stopped_member;
use crate::member::runtime::survivor;
use crate::storage::data_dir::DataDir;
use crate::storage::fs::SharedFs;
use crate::storage::os_fs::OsFs;

/// A container's termination message has at most 4,096 bytes.
const WARNING_CHARS_MAX: usize = 600;

/// Returns the file for the report, if the caller wants a report.
pub(super) fn file() -> Option<PathBuf> {
    std::env::var_os(REPORT_VARIABLE).filter(|file| !file.is_empty()).map(PathBuf::from)
}

/// Adds the command's failure to its report, and writes the report. Returns the released form of the failure.
pub(super) fn finish(
    mut report: Report,
    result: Result<(), CommandError>,
) -> Result<(), SnapshotError> {
    let result = result.map_err(|error| {
        report.fault = Some(error.fault());
        let mut lines = match &error {
            CommandError::Defects { findings, .. } => findings.clone(),
            _ => Vec::new(),
        };
        let error = SnapshotError::from(error);
        lines.push(format!("error: {error}"));
        report.message = Some(lines.join("\n"));
        error
    });
    if let Some(file) = file()
        && let Err(error) = std::fs::write(&file, report.encode())
    {
        warn(&format!("cannot write {}: {error}; check {REPORT_VARIABLE}", file.display()));
    }
    result
}

/// Returns whether auth is on in the data directory that a restore has written, if the caller wants a report.
///
/// The operator admits clients without a certificate by this fact. So it is read from the disk, and any doubt is `None`.
pub(super) fn restored_auth(args: &ArgMatches) -> Option<bool> {
    file()?;
    let member = config_of_stopped_member(args).ok()?.member;
    let (path, wal_dir) = (&member.data_dir, member.wal_dir.as_deref());
    let fs: SharedFs = Arc::new(OsFs);
    let identity = DataDir::identity_at(&fs, path, wal_dir).ok()??;
    let data_dir = DataDir::open_unchanged(fs.clone(), path, wal_dir, identity).ok()?;
    Some(survivor::stored(&data_dir, &fs).ok()?.has_auth)
}

/// Writes the JSON of `--result`.
pub(super) fn write_result(args: &ArgMatches, report: &Report) -> Result<(), CommandError> {
    let Some(file) = args.get_one::<String>("result") else { return Ok(()) };
    let mut result = match report.revision {
        Some(revision) => json!({"revision": revision, "keys": report.keys, "size": report.size}),
        None => json!({}),
    };
    if let Some(bump) = report.findings.bump {
        result["bump"] = json!(bump);
    }
    if let Some(text) = report.warning_text() {
        result["warning"] = text.chars().take(WARNING_CHARS_MAX).collect::<String>().into();
    }
    write_unless_reported(Path::new(file), &result.to_string())
}

/// Writes the file of `--result`, unless the report takes that file.
pub(super) fn write_unless_reported(path: &Path, text: &str) -> Result<(), CommandError> {
    if file().is_some_and(|file| file == path) {
        return Ok(());
    }
    std::fs::write(path, text).map_err(failed(&format!("write {}", path.display())))
}

/// Prints a warning, and adds it to the report.
pub(super) fn add_warning(report: &mut Report, kind: WarningKind, text: String) {
    warn(&text);
    report.warnings.push(Warning::new(kind, text));
}

pub(super) fn warn(text: &str) {
    // A closed stderr must not fail a backup or a restore.
    let _ = writeln!(io::stderr(), "warning: {text}");
}

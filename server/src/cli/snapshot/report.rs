//! Tells a program what a command did: in the file of `--result`, and in the report of [`quorate_proto::jobs`].

use std::path::Path;

use quorate_backup::commands::error::{SnapshotError, failed};
use quorate_proto::jobs::{REPORT_VARIABLE, Report};
use serde_json::json;

use super::job::JobSettings;
use super::terminal::warn;

/// A container's termination message has at most 4,096 bytes.
const WARNING_CHARS_MAX: usize = 600;

/// Adds the command's failure to its report, and writes the report.
pub(super) fn finish(job: &JobSettings, mut report: Report, failure: Option<&SnapshotError>) {
    if let Some(error) = failure {
        report.fault = Some(error.fault());
        report.findings.data_bytes = error.data_bytes();
        let mut lines = match error {
            SnapshotError::Defects { findings, .. } => findings.clone(),
            _ => Vec::new(),
        };
        lines.push(format!("error: {error}"));
        report.message = Some(lines.join("\n"));
    }
    if let Some(file) = &job.report_file
        && let Err(error) = std::fs::write(file, report.encode())
    {
        warn(&format!("cannot write {}: {error}; check {REPORT_VARIABLE}", file.display()));
    }
}

/// Writes the JSON of `--result`.
pub(super) fn write_result(job: &JobSettings, report: &Report) -> Result<(), SnapshotError> {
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
    write_unless_reported(job, &result.to_string())
}

/// Writes the file of `--result`, if there is one, unless the report takes that file.
pub(super) fn write_unless_reported(job: &JobSettings, text: &str) -> Result<(), SnapshotError> {
    let is_free = |path: &&Path| Some(*path) != job.report_file.as_deref();
    let Some(path) = job.result_file.as_deref().filter(is_free) else { return Ok(()) };
    std::fs::write(path, text).map_err(failed(&format!("write {}", path.display())))
}

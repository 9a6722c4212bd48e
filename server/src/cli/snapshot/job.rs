//! Reads what the operator tells a Job: the variables of [`quorate_proto::jobs`], and the file of `--result`.
//!
//! No released operator says "this is a Job" in so many words, so two rules infer that from the names of files. They
//! differ on purpose, because each must work with the Jobs of the oldest operator that needs it:
//!
//! | fact | rule | effect |
//! |---|---|---|
//! | [`JobSigns::reports_to_kubernetes`] | The report's file has the name `termination-log`. | A command waits for an earlier attempt, and accepts its work. `restore` bumps only with `--bump-revision`, and a restore compresses only with `QUORATE_COMPRESS`. |
//! | [`JobSigns::has_result_for_kubernetes`] | The file of `--result` has that name. | `last-entry` waits. `save` accepts a snapshot only with both signs. |

use std::env::var_os;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use quorate_backup::commands::error::{SnapshotError, failed, restore_refused};
use quorate_backup::commands::lineage::Successor;
use quorate_backup::commands::retry::JobSigns;
use quorate_backup::survey::is_owner;
use quorate_proto::jobs::{
    BUMP_VARIABLE, CHECKS_TARGET_VARIABLE, DATA_BYTES_MAX_VARIABLE, LINEAGE_VARIABLE,
    LivingNamesakes, NAMESAKES_VARIABLE, OWNER_VARIABLE, READABLE_BY_ALL_VARIABLE,
    REFUSE_AUTH_VARIABLE, REFUSES_KEY_VARIABLE, REFUSES_PLAINTEXT_VARIABLE, REFUSES_STALE_VARIABLE,
    REPLACES_VARIABLE, REPORT_VARIABLE,
};

/// The name of the file in which a container leaves its result for Kubernetes.
const TERMINATION_MESSAGE: &str = "termination-log";

/// The settings of a Job. Outside a Job, each has its default.
pub(super) struct JobSettings {
    /// The file for the report, if the caller wants a report.
    pub(super) report_file: Option<PathBuf>,
    pub(super) result_file: Option<PathBuf>,
    pub(super) signs: JobSigns,
    pub(super) is_readable_by_all: bool,
    pub(super) hashes_bump: bool,
    pub(super) refuses_auth: bool,
    pub(super) checks_target: bool,
    pub(super) data_bytes_max: Option<u64>,
    /// Empty without its variable.
    pub(super) lineage: String,
    pub(super) living_namesakes: Option<LivingNamesakes>,
    /// Only the commands that need one of these two values check it.
    owner: Option<OsString>,
    replaces: Option<OsString>,
}

impl JobSettings {
    /// `result` is the value of `--result`.
    pub(super) fn read(result: Option<&Path>) -> Self {
        let report_file =
            var_os(REPORT_VARIABLE).filter(|file| !file.is_empty()).map(PathBuf::from);
        let is_message = |file: &Path| file.ends_with(TERMINATION_MESSAGE);
        let signs = JobSigns {
            reports_to_kubernetes: report_file.as_deref().is_some_and(is_message),
            has_result_for_kubernetes: result.is_some_and(is_message),
        };
        Self {
            report_file,
            result_file: result.map(PathBuf::from),
            signs,
            is_readable_by_all: is_true(READABLE_BY_ALL_VARIABLE),
            hashes_bump: is_true(BUMP_VARIABLE),
            refuses_auth: is_true(REFUSE_AUTH_VARIABLE),
            checks_target: is_true(CHECKS_TARGET_VARIABLE),
            data_bytes_max: var_os(DATA_BYTES_MAX_VARIABLE)
                .and_then(|text| text.to_str()?.parse().ok()),
            lineage: var_os(LINEAGE_VARIABLE).unwrap_or_default().to_string_lossy().into_owned(),
            living_namesakes: var_os(NAMESAKES_VARIABLE)
                .map(|text| LivingNamesakes(text.to_string_lossy().into_owned())),
            owner: var_os(OWNER_VARIABLE).filter(|owner| !owner.is_empty()),
            replaces: var_os(REPLACES_VARIABLE),
        }
    }

    /// Returns whether a save without a quorum fails, unless its flags accept that.
    pub(super) fn refuses_stale(&self) -> bool {
        !self.signs.is_job() || is_true(REFUSES_STALE_VARIABLE)
    }

    /// Returns whether a writer that seems to have lost its key fails, unless its flags ask for plaintext.
    pub(super) fn refuses_plaintext(&self) -> bool {
        !self.signs.is_job() || is_true(REFUSES_PLAINTEXT_VARIABLE)
    }

    pub(super) fn has_owner(&self) -> bool {
        self.owner.is_some()
    }

    /// Returns `NAMESPACE/NAME` of the cluster, if the operator has named it.
    pub(super) fn owner(&self) -> Result<Option<&str>, SnapshotError> {
        let Some(value) = &self.owner else { return Ok(None) };
        let owner = value.to_str().filter(|text| is_owner(text)).ok_or_else(|| {
            let reason = format!(
                "{value:?} is not NAMESPACE/NAME in lower-case letters, digits, `-` and `.`"
            );
            failed(&format!("use {OWNER_VARIABLE}"))(io::Error::other(reason))
        })?;
        Ok(Some(owner))
    }

    /// Returns the cluster that the operator restores, or `None` if no operator has started this restore.
    pub(super) fn successor(&self) -> Result<Option<Successor>, SnapshotError> {
        let Some(owner) = self.owner()? else { return Ok(None) };
        let replaces = self.replaces.as_ref().map(|value| {
            let id = value.to_str().and_then(|text| u64::from_str_radix(text, 16).ok());
            id.ok_or_else(|| {
                restore_refused(format!("{REPLACES_VARIABLE} must be a cluster ID in hexadecimal"))
            })
        });
        Ok(Some(Successor { owner: owner.to_owned(), replaces: replaces.transpose()? }))
    }
}

/// Returns whether a key in the environment is a mistake. `ctl` asks that too, so it is no part of [`JobSettings`].
pub(super) fn refuses_key() -> bool {
    is_true(REFUSES_KEY_VARIABLE)
}

fn is_true(variable: &str) -> bool {
    var_os(variable).is_some_and(|value| value == "true")
}

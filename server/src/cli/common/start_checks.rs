//! The checks of a member's settings that need more than the settings. For example, `config::mistakes` stops a member
//! only if its data directory is empty.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_member::config::{Config, ConfigError};
use quorate_member::telemetry::Traces;
use quorate_storage::data_dir::{DataDir, ETCD_BACKUP, ETCD_MIGRATION};
use quorate_storage::fs::SharedFs;
use quorate_storage::os_fs::OsFs;

/// The most entries of a data directory in which another data directory is looked for.
const SEARCHED_ENTRIES_MAX: usize = 10_000;
/// A migration from etcd, and the manual's way back, keep the former data under names that begin like this.
const KEPT_COPIES: [&str; 3] = [ETCD_BACKUP, ETCD_MIGRATION, "quorate-files"];

/// Returns whether the data directory is known to have no member. The start itself reports an unreadable directory.
pub(crate) fn lacks_member(Config { member, .. }: &Config) -> bool {
    let fs: SharedFs = Arc::new(OsFs);
    matches!(DataDir::identity_at(&fs, &member.data_dir, member.wal_dir.as_deref()), Ok(None))
}

/// Refuses a first start that looks like an accident. Only warns a member that has its data.
pub(crate) fn check(config: &mut Config, is_first_start: bool) -> Result<(), ConfigError> {
    if let Some(mistake) = member_below(&config.member.data_dir) {
        config.add_data_place_mistake(mistake);
    }
    if is_first_start {
        return config.check_first_start();
    }
    for warning in config.data_place_warnings() {
        tracing::warn!("{warning}");
    }
    Ok(())
}

/// Describes the mistake of a data directory that lies one level above that of a member.
fn member_below(data_dir: &Path) -> Option<String> {
    let is_kept_copy = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        KEPT_COPIES.iter().any(|start| name.starts_with(start))
    };
    // Both Quorate and etcd have the second file.
    let has_member = |path: &PathBuf| {
        ["member/state.redb", "member/snap/db"].iter().any(|file| path.join(file).exists())
    };
    let entries = std::fs::read_dir(data_dir).ok()?.take(SEARCHED_ENTRIES_MAX).flatten();
    let below = entries.map(|entry| entry.path()).filter(|path| !is_kept_copy(path));
    let mut found = Vec::from_iter(below.filter(has_member).map(|path| path.display().to_string()));
    found.sort();
    let text = format!(
        "the data of a member is in {}, below the data directory; to use that data, set --data-dir to {}, and otherwise \
         move it out of {}",
        found.join(" and in "),
        if found.len() == 1 { found[0].as_str() } else { "the right one" },
        data_dir.display()
    );
    (!found.is_empty()).then_some(text)
}

/// Checks the settings that `preflight` leaves out. Returns a warning if flags for TLS may be missing.
pub(crate) fn check_other_settings(config: &Config) -> Result<Option<String>, ConfigError> {
    if let Some(traces) = &config.traces {
        Traces::start(traces).map_err(|error| ConfigError(error.to_string()))?.stop();
    }
    let unchecked = match (&config.listen.tls.client, &config.listen.tls.peer) {
        (None, None) => "TLS files",
        (None, Some(_)) => "TLS files for clients",
        (Some(_), None) => "TLS files for peers",
        (Some(_), Some(_)) => return Ok(None),
    };
    Ok(Some(format!(
        "{unchecked} were not checked, because no flag names any. If the member has such flags, give them to this \
         command too"
    )))
}

//! Converts a data directory of etcd before the member starts on it.

use std::sync::Arc;

use super::{ServerError, options};
use crate::backup::{MigrateError, Migration};
use crate::config::Config;
use crate::runtime::{RunError, Setup};
use crate::storage::data_dir::DataDirError;
use crate::storage::os_fs::OsFs;

/// Migrates on another thread, so that the listeners answer meanwhile. The process may exit at any point.
pub(super) async fn run(config: &Config) -> Result<(), ServerError> {
    let (setup, is_allowed) = (options::setup(config, Arc::new(OsFs))?, config.member.migrate);
    let is_operated = config.join.start_dir.is_some();
    let (sender, migrated) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().name("migration".into()).spawn(move || {
        // The receiver is gone if the process was stopped meanwhile.
        let _ = sender.send(migrate(&setup, is_allowed, is_operated));
    })?;
    let ended = |_| RunError::Failed("the migration thread ended without a result".into());
    Ok(migrated.await.map_err(ended)??)
}

fn migrate(setup: &Setup, is_allowed: bool, is_operated: bool) -> Result<(), MigrateError> {
    let Some(migration) = Migration::at_start(setup, is_allowed)? else { return Ok(()) };
    // Peers would refuse the swapped member, and the operator would then delete the volume with the original.
    let has_run = setup.data_dir.join("identity.json").exists();
    if is_operated && has_run && matches!(migration, Migration::Whole(_)) {
        return Err(DataDirError::MemberReplaced { path: setup.data_dir.clone() }.into());
    }
    tracing::info!(data_dir = %setup.data_dir.display(), "migrating the data directory of etcd");
    let kept = migration.run(setup, |percent| tracing::info!(percent, "converting the keys"))?;
    tracing::info!(
        ?kept,
        "migrated the data directory; delete etcd's files once the cluster works"
    );
    Ok(())
}

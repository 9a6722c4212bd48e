//! Converts a data directory of etcd before the member starts on it.

use std::sync::Arc;

use quorate_backup::{Goal, MigrateError, Migration};
use quorate_member::config::Config;
use quorate_member::runtime::RunError;
use quorate_storage::data_dir::DataDirError;
use quorate_storage::os_fs::OsFs;

use super::{ServerError, options, preflight, tls};

/// Migrates on another thread, so that the listeners answer meanwhile. The process may exit at any point.
pub(super) async fn run(config: &Config) -> Result<(), ServerError> {
    let config = config.clone();
    let (sender, migrated) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().name("migration".into()).spawn(move || {
        // The receiver is gone if the process was stopped meanwhile.
        let _ = sender.send(migrate(&config, true));
    })?;
    let ended = |_| RunError::Failed("the migration thread ended without a result".into());
    migrated.await.map_err(ended)?
}

/// Migrates early if the listeners need a new self-signed certificate, because etcd's directory must not change before.
pub(super) fn run_before_tls(config: &Config) -> Result<(), ServerError> {
    if tls::must_self_sign(config) { migrate(config, false) } else { Ok(()) }
}

fn migrate(config: &Config, is_listening: bool) -> Result<(), ServerError> {
    let setup = &options::setup(config, Arc::new(OsFs))?;
    let Some(migration) = Migration::at_start(setup, config.member.migrate)? else { return Ok(()) };
    // Peers would refuse the swapped member, and the operator would then delete the volume with the original.
    let has_run = setup.data_dir.join("identity.json").exists();
    if config.join.start_dir.is_some() && has_run && matches!(migration, Migration::Whole(_)) {
        let replaced = DataDirError::MemberReplaced { path: setup.data_dir.clone() };
        return Err(MigrateError::from(replaced).into());
    }
    if !is_listening {
        preflight::check_listeners(config)?;
    }
    let warnings = preflight::check_files(config, &migration)?;
    let compression = options::compression(config);
    let notices = migration.check(setup, compression, config.member.drops_v2, Goal::Start)?;
    for warning in warnings.iter().chain(&notices) {
        tracing::warn!("{warning}");
    }
    tracing::info!(data_dir = %setup.data_dir.display(), "migrating the data directory of etcd");
    let kept = migration
        .run(setup, compression, |percent| tracing::info!(percent, "converting the keys"))?;
    tracing::info!(
        ?kept,
        "migrated the data directory; delete etcd's files once the cluster works"
    );
    Ok(())
}

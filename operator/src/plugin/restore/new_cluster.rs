//! Restores a cluster whose object is gone, by creating it with `bootstrap.fromBackup`.
//!
//! The cluster has the annotation [`CREATED_BY_RESTORE`] until the command has reported the result. So a repeated command
//! follows an interrupted one, instead of restoring in place.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use serde_json::{Value, json};

use super::options::{Options, confirm, ready};
use super::source;
use crate::api::keys::CREATED_BY_RESTORE;
use crate::api::v1alpha1::QuorateCluster;
use crate::plugin::error::{Result, fail};
use crate::plugin::kinds::{Kind as _, WithConditions as _};
use crate::plugin::kubectl::{self, Kubectl};
use crate::plugin::targets::{FROM_NEWEST, Search, default_cluster};
use crate::plugin::text::{ValueExt as _, progress, say};
use crate::plugin::wait::{self, Poll};
use crate::plugin::{cluster, ownership};

pub(super) fn create(kubectl: &Kubectl, options: &Options) -> Result<()> {
    let name = &options.cluster.name;
    let search = Search::new(kubectl, &options.target, Some(name), options.schedule.as_deref())
        .map_err(|error| error.within(&format!("the cluster {name} does not exist")))?;
    let chosen = search.manifest(name)?;
    let manifest = chosen.cloned().unwrap_or_else(|| default_cluster(name));
    cluster::require_start(&manifest, "the cluster")?;
    // Disks outrank backups.
    let selector = cluster::selector(name);
    if !kubectl.list::<PersistentVolumeClaim>(&selector)?.is_empty() {
        return fail(format!(
            "the deleted cluster {name} has left PVCs, which may have newer data than any backup. To use them, apply \
             its manifests and follow its status. To give up that data, run `{}`",
            kubectl.shown(&format!("delete pvc -l {selector}"))
        ));
    }

    // Choose the backup, and ask.
    let listings = search.list_all()?;
    let found = source::of_new(kubectl, options, &listings)?;
    progress(&format!(
        "The cluster {name} does not exist. This creates it with {}.",
        found.description
    ));
    if chosen.is_none() {
        progress(&format!(
            "It gets three members with 8Gi each, and its clients need the certificate in the Secret {name}-client. For \
             plaintext clients, or data with auth, pass your manifests in --filename."
        ));
    }
    found.warnings.iter().for_each(|warning| progress(&format!("warning: {warning}")));
    if !options.yes {
        confirm()?;
        kubectl.reset_timeout();
    }

    // The API server refuses this if another cluster has taken the name meanwhile.
    let created = kubectl.create(&with_source(manifest, &found.fields, &options.flags()))?;
    follow(kubectl, &kubectl::typed(created)?, options)
}

/// Replaces the whole `bootstrap`, because a cluster has one source. The annotation keeps `fromNewest`.
fn with_source(mut manifest: Value, source: &Value, flags: &str) -> Value {
    let record = json!({"flags": flags, "fromNewest": manifest.at(FROM_NEWEST)});
    manifest["metadata"]["annotations"][CREATED_BY_RESTORE] = json!(record.to_string());
    manifest["spec"]["bootstrap"] = json!({"fromBackup": source});
    manifest
}

fn record(cluster: &QuorateCluster) -> Value {
    let text = cluster.annotation(CREATED_BY_RESTORE).unwrap_or_default();
    serde_json::from_str(text).unwrap_or_default()
}

/// Returns whether a command with these flags has created the cluster, and has not reported the result.
pub(super) fn is_unreported(cluster: &QuorateCluster, flags: &str) -> bool {
    record(cluster)["flags"] == flags
}

/// Waits until the created cluster is ready.
pub(super) fn follow(kubectl: &Kubectl, cluster: &QuorateCluster, options: &Options) -> Result<()> {
    let name = cluster.name();
    let mut has_started = false;
    let waited = wait::until(kubectl, || {
        let pods = cluster::pods(kubectl, name)?;
        let restorers: Vec<Pod> =
            kubectl.list(&cluster::job_selector(&format!("{name}-restore")))?;
        let now = cluster::refresh(kubectl, cluster)?;
        has_started = !cluster::id(&now).is_empty();
        Ok(match (cluster::settling(&now, &pods), cluster::job_obstacle(&restorers)) {
            (Poll::Working(_), Some((text, patience))) => Poll::Blocked(text, patience),
            (poll, _) => poll,
        })
    });
    if let Err(error) = waited {
        let start_over = format!(
            " To choose another backup, key or spec while {name} has not started, first run:\n  {}\n  {}",
            kubectl.shown(&format!("delete qc {name} --cascade=foreground")),
            kubectl.shown(&format!("delete pvc -l {}", cluster::selector(name))),
        );
        let start_over = if has_started { "" } else { &start_over };
        return fail(format!("{error}\nRepeat this command to follow the restore.{start_over}"));
    }
    say(&ready(name, cluster.is("Ready")));
    if let Err(error) = finish(kubectl, cluster) {
        progress(&format!(
            "warning: your manifests may conflict with {name} until you repeat this command: {error}"
        ));
    }
    let created =
        if options.target.filename.is_some() { "other objects of the file" } else { "schedule" };
    progress(&format!(
        "This command has created no {created}. Apply your manifests, so that backups go on."
    ));
    Ok(())
}

/// Leaves the cluster to the user's manifests. The annotation goes last, so that a repeated command completes this work.
fn finish(kubectl: &Kubectl, cluster: &QuorateCluster) -> Result<()> {
    if let Some(patch) = from_newest_patch(cluster) {
        kubectl.patch_cluster(cluster, patch)?;
    }
    ownership::release(kubectl, cluster)?;
    let patch = json!({"metadata": {"annotations": {CREATED_BY_RESTORE: null}}});
    kubectl.patch_cluster(cluster, patch).map(drop)
}

/// Puts the user's `fromNewest` back. That setting never changes the data of a cluster that has started.
fn from_newest_patch(cluster: &QuorateCluster) -> Option<Value> {
    let record = record(cluster);
    let newest = record["fromNewest"].as_object()?;
    Some(json!({"spec": {"bootstrap": {"fromBackup": null, "fromNewest": newest}}}))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plugin::kinds::tests::object;

    #[test]
    fn chosen_backup_replaces_the_bootstrap_until_ready() {
        let target = json!({"volumeClaim": {"name": "backups"}});
        let source = json!({"snapshot": {"name": "s", "target": target}});
        let mut manifest = default_cluster("demo");
        let plain = object(with_source(manifest.clone(), &source, " --newest"));
        assert_eq!(from_newest_patch(&plain), None);
        assert!(is_unreported(&plain, " --newest") && !is_unreported(&plain, " --id=s.db"));
        assert!(!is_unreported(&object(manifest.clone()), ""));

        manifest["spec"]["bootstrap"] = json!({"fromNewest": {"target": target}});
        let created = with_source(manifest, &source, " --newest");
        assert_eq!(created["spec"]["bootstrap"], json!({"fromBackup": source}));
        let expected = json!({"fromBackup": null, "fromNewest": {"target": target}});
        assert_eq!(from_newest_patch(&object(created)).unwrap()["spec"]["bootstrap"], expected);
    }
}

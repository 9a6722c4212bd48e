//! `import`: creates a cluster from a snapshot of a running etcd, and proves that both are equal.
//!
//! 1. The cluster is created paused, as a placeholder. The operator only chooses its image.
//! 2. Pods with that image ask the source, and save its snapshot to a PVC.
//! 3. One patch records the snapshot in an annotation and ends the pause. The operator restores without a bump.
//! 4. The command compares both clusters, deletes the PVC with the snapshot, and leaves the cluster to the user's manifests.
//!
//! A repeated command continues at step 3 if the annotation has a snapshot. Otherwise it replaces the placeholder.
//! It never deletes a cluster that has started, or a member's PVC.

mod source;
mod spec;

use std::path::PathBuf;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::jiff::Timestamp;
use quorate_proto::jobs::BumpHashes;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::source::{Current, Hash, SNAPSHOT, Saved, Source, owned_by};
pub(super) use self::spec::SIZE_DEFAULT;
use super::error::{Result, fail};
use super::flags::Named;
use super::kinds::{API_VERSION, Kind, WithConditions as _};
use super::kubectl::{self, Kubectl};
use super::text::{ValueExt as _, progress, say, size};
use super::wait::{self, LONG, Poll};
use super::{cluster, members, ownership};
use crate::api::keys::{CLIENT_CERT_LABEL, CLIENT_PORT, IMAGE, IMPORT};
use crate::api::reasons;
use crate::api::v1alpha1::{ClientAuth, QuorateCluster, TlsMode};

/// The value of [`IMPORT`] on a placeholder.
const PREPARING: &str = "preparing";
const CLAIMS: &str = PersistentVolumeClaim::RESOURCE;

#[derive(clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: Named,
    #[command(flatten)]
    source: source::Access,
    /// A QuorateCluster with the settings of the new cluster. Default: three members with 8Gi each.
    #[arg(short, long, value_name = "FILE")]
    filename: Option<PathBuf>,
}

/// The source at the time of its snapshot. The annotation [`IMPORT`] holds this as JSON.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    cluster_id: u64,
    /// The revision of the last row, or 0.
    revision: i64,
    auth_revision: Option<i64>,
    /// These stay comparable if the source compacts during the import.
    hashes: Vec<Hash>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bump: Option<BumpHashes>,
    /// The new cluster compacts too, so only the first comparison can rely on its hash.
    is_verified: bool,
}

impl Record {
    /// Returns the revision of the snapshot, which may be above that of its last row.
    ///
    /// An etcd without keys has revision 1. A compaction of etcd 3.4 also removes a deletion at its own revision. If the
    /// source has compacted beyond the snapshot, the new cluster has another compact revision, so the comparison fails.
    fn snapshot_revision(&self) -> i64 {
        self.hashes.iter().map(|hash| hash.compact_revision).fold(self.revision.max(1), i64::max)
    }

    /// Returns whether two hashes stand for the same history. After a bump, each must equal its hash of the snapshot.
    fn is_same_history(&self, source: &Hash, own: &Hash) -> bool {
        let explains = |bump: BumpHashes| {
            source.hash == i64::from(bump.etcd) && own.hash == i64::from(bump.quorate)
        };
        source.hash == own.hash || self.bump.is_some_and(explains)
    }
}

pub(crate) fn run(kubectl: &Kubectl, options: &Options) -> Result<()> {
    let name = &options.cluster.name;
    let manifest = match &options.filename {
        Some(path) => match std::fs::read(path) {
            Ok(bytes) => spec::parse_manifest(bytes, name)?,
            Err(error) => return fail(format!("cannot read {}: {error}", path.display())),
        },
        None => json!({}),
    };
    let source = Source::new(kubectl, &options.source)?;
    let existing = kubectl.find::<QuorateCluster>(name)?;
    let recorded =
        existing.as_ref().and_then(|it| serde_json::from_str(it.annotation(IMPORT)?).ok());
    let (cluster, record) = match (existing, recorded) {
        (Some(cluster), Some(record)) => {
            progress(&format!(
                "{name} has its snapshot from an earlier import, and keeps its data and settings"
            ));
            (cluster, record)
        }
        (existing, _) => {
            if let Some(cluster) = existing {
                delete_placeholder(kubectl, &cluster)?;
            }
            let placeholder = create_placeholder(kubectl, name, &manifest)?;
            start(kubectl, &source, &placeholder, &manifest["spec"]).inspect_err(|_| {
                if let Err(error) = delete_placeholder(kubectl, &placeholder) {
                    progress(&format!(
                        "warning: the cluster {name} stays; repeat the import: {error}"
                    ));
                }
            })?
        }
    };
    finish(kubectl, &source, &cluster, record)
}

fn create_placeholder(kubectl: &Kubectl, name: &str, manifest: &Value) -> Result<QuorateCluster> {
    // The source itself may have these names.
    let claim = format!("data-{name}-0");
    for (kind, taken) in [("statefulsets.apps", name), ("services", name), (CLAIMS, &claim)] {
        if kubectl.find_json(kind, taken)?.is_some() {
            return fail(format!(
                "the new cluster needs the name of {kind}/{taken}; choose another name"
            ));
        }
    }
    if !kubectl.list_json(CLAIMS, &cluster::selector(name))?.is_empty() {
        return fail(format!("a deleted cluster {name} has left its PVCs; choose another name"));
    }
    let mut cluster = manifest.clone();
    cluster["apiVersion"] = json!(API_VERSION);
    cluster["kind"] = json!("QuorateCluster");
    cluster["metadata"]["name"] = json!(name);
    cluster["metadata"]["annotations"][IMPORT] = json!(PREPARING);
    let spec = &mut cluster["spec"];
    if spec["storage"]["size"].is_null() {
        spec["storage"]["size"] = json!(SIZE_DEFAULT);
    }
    // Only the mode `Disabled` fits this setting, so the operator would refuse the placeholder with the default mode.
    if spec.at("/tls/peers") == "Disabled" && spec.at("/tls/mode").is_null() {
        spec["tls"]["mode"] = json!("Disabled");
    }
    // Each attempt has its own PVC, so the snapshot of an earlier attempt is never restored.
    let claim = format!("{name}-import-{:x}", Timestamp::now().as_millisecond());
    let snapshot = json!({"name": SNAPSHOT, "target": {"volumeClaim": {"name": claim}}});
    spec["bootstrap"] = json!({"fromBackup": {"snapshot": snapshot, "keepRevision": true}});
    spec["paused"] = json!(true);
    check_namespace(kubectl, &cluster)?;
    let created = kubectl.create(&cluster)?;
    progress(&format!("created the cluster {name}, paused until its snapshot exists"));
    kubectl::typed(created)
}

/// Returns the PVC with the snapshot, or an empty text after [`clean_up`].
fn snapshot_claim(cluster: &QuorateCluster) -> &str {
    let snapshot = cluster.spec.bootstrap.from_backup.as_ref().and_then(|it| it.snapshot.as_ref());
    snapshot.and_then(|it| it.target.volume_claim.as_ref()).map_or("", |claim| &claim.name)
}

/// Without `-n`, `kubectl` would create the cluster in the file's namespace, and look for it in another one.
pub(super) fn check_namespace(kubectl: &Kubectl, cluster: &Value) -> Result<()> {
    let Some(named) = cluster.at("/metadata/namespace").as_str() else { return Ok(()) };
    let mut unplaced = cluster.clone();
    unplaced["metadata"] = json!({"name": cluster.name()});
    let args = ["create", "--filename=-", "--dry-run=client", "--output=json"];
    let placed = kubectl::parse(&kubectl.run_with(&args, unplaced.to_string().into_bytes())?)?;
    match placed.text("/metadata/namespace") == named {
        true => Ok(()),
        false => fail(format!("--filename names the namespace {named}; pass it with -n too")),
    }
}

/// Deletes a cluster only if an import has created it, and it has never had data.
fn delete_placeholder(kubectl: &Kubectl, cluster: &QuorateCluster) -> Result<()> {
    let (name, namespace) = (cluster.name(), cluster.namespace());
    wait::until(kubectl, || {
        let found = kubectl.find::<QuorateCluster>(name)?.filter(|it| it.uid() == cluster.uid());
        let Some(found) = found else { return Ok(Poll::Done(())) };
        let is_placeholder = found.annotation(IMPORT) == Some(PREPARING)
            && found.spec.paused
            && cluster::id(&found).is_empty();
        if !is_placeholder || !kubectl.list_json(CLAIMS, &cluster::selector(name))?.is_empty() {
            return fail(format!(
                "the cluster {name} exists, and an import creates a new one; choose another name"
            ));
        }
        if !found.is_terminating() {
            // With these conditions, the cluster is still the placeholder that was just read.
            let version = &found.metadata.resource_version;
            let conditions = json!({"uid": found.uid(), "resourceVersion": version});
            let options = json!({"preconditions": conditions, "propagationPolicy": "Foreground"});
            let url =
                format!("--raw=/apis/{API_VERSION}/namespaces/{namespace}/quorateclusters/{name}");
            let args = ["delete", &url, "--filename=-", "--interactive=false"];
            kubectl.run_with(&args, options.to_string().into_bytes())?;
        }
        Ok(Poll::Blocked(format!("deleting the empty cluster {name}"), LONG))
    })
}

/// Saves the snapshot, and lets the operator restore it. `chosen` is the spec from the user's file.
fn start(
    kubectl: &Kubectl,
    source: &Source,
    placeholder: &QuorateCluster,
    chosen: &Value,
) -> Result<(QuorateCluster, Record)> {
    let cluster = wait::until(kubectl, || {
        let cluster = cluster::refresh(kubectl, placeholder)?;
        if cluster.reason("Ready") == reasons::SPEC_REFUSED {
            return fail(cluster.message("Ready"));
        }
        Ok(if cluster.annotation(IMAGE).is_some() {
            Poll::Done(cluster)
        } else {
            cluster::silent_operator()
        })
    })?;
    let survey = source.survey(&cluster)?;
    progress(&format!("the source has {}", size(survey.size_bytes)));
    let secret = format!("{}-root-password", cluster.name());
    let mut spec = spec::additions(chosen, &survey, source.password.as_ref().map(|_| &*secret))?;

    // Save the snapshot.
    let claim = snapshot_claim(&cluster);
    let mut metadata = owned_by(&cluster);
    metadata["name"] = json!(claim);
    let claim_spec = json!({
        "accessModes": ["ReadWriteOnce"],
        "storageClassName": cluster.spec.storage.storage_class_name,
        "resources": {"requests": {"storage": format!("{}Gi", spec::doubled_gib(&survey))}},
    });
    kubectl.create(&json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": claim_spec}))?;
    let Saved { revision, hashes, bump } = source.save(&cluster, claim)?;
    let (cluster_id, auth_revision) = (survey.cluster_id, survey.auth_revision);
    let record = Record { cluster_id, revision, auth_revision, hashes, bump, is_verified: false };
    progress(&format!("saved revision {}", record.snapshot_revision()));

    // Without a Secret, the operator would replace the password of `root` by an unknown one.
    match &source.password {
        Some(password) if spec.at("/auth/rootSecretRef").is_object() => {
            copy_password(kubectl, &secret, &password.base64)?;
        }
        None if survey.has_auth && chosen.at("/auth/rootSecretRef").is_null() => {
            progress(
                "warning: root will log in by certificate only, until you set auth.rootSecretRef",
            );
        }
        _ => {}
    }

    // End the pause.
    if spec != json!({}) {
        progress(&format!("adding to the spec: {spec}"));
    }
    if let Some(remedy) = spec::remedy_if_open(chosen, &spec) {
        progress(&format!("warning: like the source, the cluster is open to every pod. {remedy}"));
    }
    spec["paused"] = json!(false);
    let patch = json!({"metadata": annotations(&record), "spec": spec});
    Ok((kubectl.patch_cluster(&cluster, patch)?, record))
}

fn annotations(record: &Record) -> Value {
    json!({"annotations": {IMPORT: json!(record).to_string()}})
}

/// The source's Secret may have another key, and disappears with its Helm release.
fn copy_password(kubectl: &Kubectl, name: &str, base64: &str) -> Result<()> {
    match kubectl.find_json("secrets", name)? {
        Some(secret) if secret.text("/data/password") == base64 => Ok(()),
        Some(_) => fail(format!(
            "the Secret {name} has another password; delete it, or set auth.rootSecretRef with --filename"
        )),
        None => {
            let data = json!({"password": base64});
            let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data});
            kubectl.create(&secret).map(drop)
        }
    }
}

/// Waits for the cluster, and compares it with the source.
fn finish(
    kubectl: &Kubectl,
    source: &Source,
    cluster: &QuorateCluster,
    mut record: Record,
) -> Result<()> {
    let (name, revision) = (cluster.name(), record.snapshot_revision());
    let selector = cluster::selector(name);
    let start_over = format!(
        "To start over, delete {name} with all its data, even writes since the import, and repeat the import:\n  {}\n  {}",
        kubectl.shown(&format!("delete qc {name} --cascade=foreground")),
        kubectl.shown(&format!("delete pvc -l {selector}")),
    );
    let own = wait::until(kubectl, || {
        let pods = cluster::pods(kubectl, name)?;
        let restorers: Vec<Pod> =
            kubectl.list(&cluster::job_selector(&format!("{name}-restore")))?;
        let cluster = cluster::refresh(kubectl, cluster)?;
        Ok(match (cluster::settling(&cluster, &pods), cluster::job_obstacle(&restorers)) {
            (Poll::Done(()), _) if awaits_passwords(&cluster, &pods) => {
                Poll::Blocked("the members do not accept passwords yet".to_owned(), LONG)
            }
            (Poll::Done(()), _) if record.is_verified => Poll::Done(None),
            (Poll::Done(()), _) => Poll::Done(Some(own_hash(kubectl, &cluster, revision)?)),
            (_, Some((text, patience))) | (Poll::Blocked(text, patience), _) => {
                Poll::Blocked(text, patience)
            }
            (Poll::Working(text), _) => Poll::Working(text),
        })
    })
    .or_else(|error| fail(format!("{error}\nRepeat this command to continue. {start_over}")))?;
    let current = source
        .current(cluster)
        .or_else(|error| fail(format!("{name} runs, but is not compared yet: {error}")))?;
    if current.cluster_id != record.cluster_id {
        return fail(format!(
            "{name} was imported from another etcd; check --from, or choose another name"
        ));
    }
    compare(&record, &current, own).or_else(|error| fail(format!("{error}\n{start_over}")))?;

    record.is_verified = true;
    kubectl.patch_cluster(cluster, json!({"metadata": annotations(&record)}))?;
    clean_up(kubectl, cluster)?;
    say(&match own {
        Some(Hash { hash, .. }) => {
            format!("{name} equals the source: revision {revision}, HashKV {hash}.")
        }
        None => format!(
            "{name} was already imported and compared. The source is still at revision {revision}."
        ),
    });
    let scheme = if cluster.spec.tls.mode == TlsMode::Disabled { "http" } else { "https" };
    say(&format!(
        "Point the clients to {scheme}://{name}.{}.svc:{CLIENT_PORT}.",
        cluster.namespace()
    ));
    Ok(())
}

/// Deletes the snapshot, and then the `bootstrap` that names its PVC.
fn clean_up(kubectl: &Kubectl, cluster: &QuorateCluster) -> Result<()> {
    let claim_name = snapshot_claim(cluster);
    if !claim_name.is_empty()
        && let Some(claim) = kubectl.find::<PersistentVolumeClaim>(claim_name)?
        && claim.metadata.owner_references.iter().flatten().any(|owner| owner.uid == cluster.uid())
    {
        kubectl.delete(CLAIMS, claim_name)?;
    }
    if let Err(error) = ownership::release(kubectl, cluster) {
        progress(&format!(
            "warning: your manifests may conflict with {} until you repeat this command: {error}",
            cluster.name()
        ));
    }
    Ok(())
}

/// The members restart once more to admit clients without a certificate, and the cluster may be ready before that.
fn awaits_passwords(cluster: &QuorateCluster, pods: &[Pod]) -> bool {
    let tls = &cluster.spec.tls;
    let is_optional = tls.mode != TlsMode::Disabled && tls.client_auth == ClientAuth::Optional;
    let admits_passwords = |pod: &Pod| {
        let label = pod.metadata.labels.as_ref().and_then(|labels| labels.get(CLIENT_CERT_LABEL));
        label.is_some_and(|label| label == "Optional")
    };
    is_optional && !pods.iter().all(admits_passwords)
}

/// Hashes at the snapshot's revision, because leases may have expired in the new cluster since.
fn own_hash(kubectl: &Kubectl, cluster: &QuorateCluster, revision: i64) -> Result<Hash> {
    let pod = members::member_pod(kubectl, cluster)?;
    let command = format!(
        "exec {pod} {} -- quorate ctl {} --rev={revision}",
        members::CONTAINER,
        source::HASH
    );
    let output = kubectl.run(&command.split(' ').collect::<Vec<_>>())?;
    match source::hashes(&kubectl::parse(&output)?).first() {
        Some(hash) => Ok(*hash),
        None => fail(format!("{pod} printed no hash: {output}")),
    }
}

/// `own` is the hash of the new cluster, unless an earlier command has compared it.
fn compare(record: &Record, source: &Current, own: Option<Hash>) -> Result<()> {
    let saved = record.snapshot_revision();
    let newest = source.hashes.iter().map(|hash| hash.revision).fold(source.revision, i64::max);
    if newest != saved {
        return fail(format!(
            "THE SOURCE HAS CHANGED: it is at revision {newest}, but the import has revision {saved}, and lacks the later \
             writes. Stop the clients that write, and let their leases expire."
        ));
    } else if source.auth_revision != record.auth_revision {
        return fail(
            "THE SOURCE HAS CHANGED: the import lacks its newest changes of users or roles.",
        );
    }
    let Some(own) = own else { return Ok(()) };
    // A hash covers the history since the last compaction.
    let is_comparable =
        |it: &&Hash| it.revision == saved && it.compact_revision == own.compact_revision;
    let comparable: Vec<&Hash> =
        source.hashes.iter().chain(&record.hashes).filter(is_comparable).collect();
    match comparable.iter().find(|theirs| !record.is_same_history(theirs, &own)) {
        Some(other) => fail(format!(
            "THE IMPORT DIFFERS: at revision {saved} its HashKV is {}, but the source's is {}. Check that all members of \
             the source print the same `etcdctl endpoint hashkv`.",
            own.hash, other.hash
        )),
        None if comparable.is_empty() => fail(
            "the hashes cannot be compared, because one of the clusters has compacted meanwhile.",
        ),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: Hash = Hash { revision: 9, compact_revision: 2, hash: 7 };

    fn compared(earlier: &[Hash], revision: i64, auth_revision: i64, hash: Hash) -> String {
        let hashes = earlier.to_vec();
        let record = Record {
            cluster_id: 1,
            revision: 9,
            auth_revision: Some(4),
            hashes,
            bump: None,
            is_verified: false,
        };
        let source = Current {
            cluster_id: 1,
            revision,
            auth_revision: Some(auth_revision),
            hashes: vec![hash],
        };
        compare(&record, &source, Some(OWN))
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default()
    }

    #[test]
    fn every_change_of_the_source_fails() {
        assert_eq!(compared(&[], 9, 4, OWN), "");
        assert!(compared(&[OWN], 10, 4, OWN).contains("revision 10"));
        assert!(compared(&[OWN], 9, 4, Hash { revision: 10, ..OWN }).contains("revision 10"));
        assert!(compared(&[OWN], 9, 5, OWN).contains("users"));
        assert!(compared(&[OWN], 9, 4, Hash { hash: 8, ..OWN }).contains("DIFFERS"));
    }

    #[test]
    fn bump_explains_only_its_own_difference() {
        let bump = json!({"etcd": 8, "quorate": 7});
        let record =
            json!({"clusterId": 1, "revision": 9, "hashes": [], "bump": bump, "isVerified": false});
        let record: Record = serde_json::from_value(record).unwrap();
        for (theirs, own, is_equal) in [(8, 7, true), (6, 7, false), (8, 6, false)] {
            let hashes = vec![Hash { hash: theirs, ..OWN }];
            let source = Current { cluster_id: 1, revision: 9, auth_revision: None, hashes };
            assert_eq!(
                compare(&record, &source, Some(Hash { hash: own, ..OWN })).is_ok(),
                is_equal
            );
        }
    }

    /// The figures are those of etcd 3.4.16.
    #[test]
    fn revision_without_a_row_is_no_change() {
        for (last_row, revision, compact_revision) in [(0, 1, 0), (0, 1, 1), (0, 3, 3), (2, 4, 4)] {
            let hash = Hash { revision, compact_revision, hash: 7 };
            let hashes = vec![hash];
            let mut source =
                Current { cluster_id: 1, revision, auth_revision: None, hashes: hashes.clone() };
            let record = Record {
                cluster_id: 1,
                revision: last_row,
                auth_revision: None,
                hashes,
                bump: None,
                is_verified: false,
            };
            assert_eq!(record.snapshot_revision(), revision);
            compare(&record, &source, Some(hash)).unwrap();
            let before_compaction = Hash { compact_revision: 2, ..hash };
            assert!(compare(&record, &source, Some(before_compaction)).is_err());
            source.revision += 1;
            assert!(compare(&record, &source, Some(hash)).is_err());
        }
    }

    #[test]
    fn compacted_source_needs_an_earlier_hash() {
        let compacted = Hash { compact_revision: 9, hash: 8, ..OWN };
        assert_eq!(compared(&[OWN], 9, 4, compacted), "");
        assert!(compared(&[], 9, 4, compacted).contains("cannot be compared"));
    }
}

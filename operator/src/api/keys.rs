//! The ports, and all labels and annotations of the operator.
//!
//! No other file spells such a key. `docs/kubernetes/labels.md` is generated from the headings and comments here.
//! Existing objects carry these keys, so a key never changes.

/// Prefix of the operator's annotations and labels.
pub(crate) const DOMAIN: &str = "quorate.io";

/// The field by which the API server selects the users, quotas and schedules of a cluster.
pub(crate) const CLUSTER_FIELD: &str = "spec.clusterRef.name";

/// Returns whether a label or an annotation belongs to the operator.
pub(crate) fn is_own(key: &str) -> bool {
    key.split_once('/').is_some_and(|(domain, _)| domain == DOMAIN)
}

// --- Requests: annotations that you set on a QuorateCluster ---

/// Restarts all members, one at a time. The value is a time, as `kubectl rollout restart` has it.
pub(crate) const RESTART: &str = "quorate.io/restart";
/// Replaces the member with this ID by one with an empty PVC.
pub(crate) const REPLACE_MEMBER: &str = "quorate.io/replace-member";
/// Starts the cluster with this ID again from one survivor.
pub(crate) const RECOVER_QUORUM: &str = "quorate.io/recover-quorum";
/// Replaces the CAs with these fingerprints, which commas separate.
pub(crate) const ROTATE_CA: &str = "quorate.io/rotate-ca";
/// Takes over the PVCs and the ownerless objects of the deleted cluster with this UID. Take the UID from the PVCs'
/// label `quorate.io/cluster-uid`, not from the new cluster.
pub(crate) const ADOPT_CLAIMS: &str = "quorate.io/adopt-claims";
/// Adopts the PVCs that were copied from the cluster with this UID, and makes them an independent cluster.
pub(crate) const SEPARATE_COPY: &str = "quorate.io/separate-copy";
/// Restores a backup under the same name, if the cluster has the ID that the value names. The operator repeats the
/// annotation on the PVC into which it restores.
pub(crate) const RESTORE: &str = "quorate.io/restore";
/// Chooses the backup from which a new cluster starts. The value is `UID/ID` or `UID/empty`, with the UID of this cluster.
pub(crate) const START_FROM: &str = "quorate.io/start-from";
/// Lets the cluster with this UID keep the data of `bootstrap.fromBackup`, although a newer backup exists.
pub(crate) const ACCEPT_BOOTSTRAP: &str = "quorate.io/accept-bootstrap";

// --- Requests: annotations that you set on a QuorateBackup ---

/// With the value `true`, the schedule of this backup deletes its file and then its record. The annotation has no effect
/// on a backup with `status.inherited`, whose record was restored or copied from elsewhere.
pub(crate) const DELETE: &str = "quorate.io/delete";

// --- Requests: annotations that you set on a Secret ---

/// Lets the QuorateUsers with these names, which commas separate, take their password from this Secret.
pub(crate) const PASSWORD_FOR: &str = "quorate.io/password-for";
/// Lets one QuorateUser of another namespace export its certificate to this Secret. The value is `NAMESPACE/NAME`.
pub(crate) const SECRET_FOR: &str = "quorate.io/secret-for";

// --- Labels ---

/// On the pods, PVCs and other objects of a cluster: the cluster's name.
pub const CLUSTER_LABEL: &str = "quorate.io/cluster";
/// On a PVC: the UID of the cluster object that made or adopted it. A backup Job and the backup of a schedule have this key as an annotation.
pub(crate) const CLUSTER_UID_LABEL: &str = "quorate.io/cluster-uid";
/// On a PVC: the ID of the cluster whose data a restore has replaced. The operator never deletes such a PVC.
pub(crate) const FORMER_CLUSTER: &str = "quorate.io/former-cluster";
/// On a PVC: `true` while a restore under the same name fills it.
pub(crate) const STAGED: &str = "quorate.io/staged";
/// On a member's pod: a hash of its settings. A restore Job has this key as an annotation.
pub(crate) const TEMPLATE_LABEL: &str = "quorate.io/template";
/// On a member's pod: whether TLS is `Allowed` or `Required` for clients. Its PVC has this key as an annotation.
pub(crate) const CLIENT_TLS_LABEL: &str = "quorate.io/client-tls";
/// On a member's pod: whether TLS is `Allowed` or `Required` for peers. Its PVC has this key as an annotation.
pub(crate) const PEER_TLS_LABEL: &str = "quorate.io/peer-tls";
/// On a member's pod: `Optional` if clients need no certificate. Its PVC has this key as an annotation.
pub(crate) const CLIENT_CERT_LABEL: &str = "quorate.io/client-cert";
/// On a member's pod: `false` while the client Service leaves out the member for its slow disk, a partition or its removal, otherwise `true`.
pub(crate) const SERVING_LABEL: &str = "quorate.io/serving";
/// On a member's pod: the time at which its label `quorate.io/serving` became `false`.
pub(crate) const LEFT_SERVICE_ANNOTATION: &str = "quorate.io/left-service";
/// On a member's pod: the time at which the operator asked the member to move its clients away, before its removal or in a partition.
pub(crate) const MOVE_CLIENTS: &str = "quorate.io/move-clients";
/// On Jobs and backups: the schedule that made them.
pub(crate) const SCHEDULE_LABEL: &str = "quorate.io/schedule";
/// On Jobs: the backup that they verify.
pub(crate) const VERIFIES_LABEL: &str = "quorate.io/verifies";
/// On Jobs: the schedule whose backup they verify.
pub(crate) const VERIFIES_FOR_LABEL: &str = "quorate.io/verifies-for";
/// On Jobs: the cluster whose newest backup they look for, without restoring it.
pub(crate) const FORECASTS_LABEL: &str = "quorate.io/forecasts";
/// On Jobs: the schedule whose archive they verify.
pub(crate) const VERIFIES_ARCHIVE_LABEL: &str = "quorate.io/verifies-archive";
/// On Jobs: the schedule whose target they check.
pub(crate) const CHECKS_LABEL: &str = "quorate.io/checks";
/// On an archiver and its pod: the name of the schedule.
pub(crate) const ARCHIVER_LABEL: &str = "quorate.io/archiver";
/// On a pod that shares a target PVC with an archiver: a hash of the PVC's name, which may be too long for a label.
pub(crate) const VOLUME_LABEL: &str = "quorate.io/backup-volume";

// --- Records: annotations that the operator writes ---

/// On a cluster: the image that the operator chose when the cluster was new, for what the spec leaves out.
pub(crate) const IMAGE: &str = "quorate.io/image";
/// On a cluster: further settings that the operator chose when the cluster was new.
pub(crate) const DEFAULTS: &str = "quorate.io/defaults";
/// On a cluster: the operator's DNS domain when the cluster was new, unless that is `cluster.local`.
pub(crate) const CLUSTER_DOMAIN: &str = "quorate.io/cluster-domain";
/// On a cluster: the revision and the hashes of the etcd that `kubectl quorate import` has saved, or `preparing`.
pub(crate) const IMPORT: &str = "quorate.io/import";
/// On a cluster: the flags of the `kubectl quorate restore` that has created it, until that command has ended.
pub(crate) const CREATED_BY_RESTORE: &str = "quorate.io/created-by-restore";
/// On the StatefulSet: the annotations of the cluster that shape its pods, and the known times of `kubectl rollout restart`, as JSON.
pub(crate) const COPY: &str = "quorate.io/cluster-annotations";
/// On the StatefulSet: the last pod template that all members ran. During a rolling update, the operator puts this
/// template back between restarts, so that a pod that is deleted by accident does not get untested settings.
pub(crate) const SETTLED_TEMPLATE: &str = "quorate.io/settled-template";
/// On the StatefulSet: the pod template as the operator has last written it. The operator puts it back after an edit.
pub(crate) const WRITTEN_TEMPLATE: &str = "quorate.io/written-template";
/// On the StatefulSet: the PVC size, owner and `commonMetadata` for which the operator recreated it. Without this record,
/// a webhook that rounds the size would make the operator recreate the StatefulSet again and again.
pub(crate) const PURPOSE: &str = "quorate.io/recreated-for";
/// On the StatefulSet: the `storageClassName` for which the operator last recreated it, as JSON.
pub(crate) const PURPOSE_CLASS: &str = "quorate.io/recreated-for-class";
/// On a member's pod: the version of the quota file. The change makes the kubelet update that file at once.
pub(crate) const QUOTA_VERSION: &str = "quorate.io/quota-version";
/// On a pod template that mounts the file `backend-quota`, and on its pods: the quota that the hash of their settings covers.
/// The real quota may have changed since, without a restart.
pub(crate) const HASHED_QUOTA: &str = "quorate.io/hashed-quota";
/// On a member's pod: the bytes of a changed quota. The change makes the kubelet update the file `backend-quota` at once.
pub(crate) const DELIVERED_QUOTA: &str = "quorate.io/delivered-quota";
/// On a PVC: the quota of its cluster, and whether the operator has derived it, as JSON. A derived quota never falls below a derived record.
pub(crate) const QUOTA_RECORD: &str = "quorate.io/backend-quota";
/// On a PVC: its member has last responded as a release that needs a restart for another quota.
pub(crate) const QUOTA_BY_FLAG: &str = "quorate.io/quota-by-flag";
/// On a PVC: the member that stored its data there.
pub(crate) const MEMBER_ANNOTATION: &str = "quorate.io/member-id";
/// On a PVC: the bytes to which the operator has last set its request. The operator lowers no other request.
/// On the pod of a restore Job: the size of the PVC that it fills.
pub(crate) const REQUESTED_BYTES: &str = "quorate.io/requested-bytes";
/// On a PVC: the image tag with which its member last answered.
pub(crate) const TAG_ANNOTATION: &str = "quorate.io/image-tag";
/// On a PVC: the release with which its member last answered, and the image tag, unless that tag names the release. The
/// oldest supported release also stands for later ones.
pub(crate) const RELEASE_ANNOTATION: &str = "quorate.io/release";
/// On a PVC: the settings such as `config.compactWhenFull` that its cluster has on, as JSON. A cluster that adopts the PVC
/// takes them as its defaults.
pub(crate) const SWITCHES_ANNOTATION: &str = "quorate.io/config-switches";
/// On a PVC: the lost node that its pod needs, and the time of the loss.
pub(crate) const LOST_NODE_ANNOTATION: &str = "quorate.io/lost-node";
/// On a PVC: the first failure to attach or mount its volume since the last mount, as JSON.
pub(crate) const VOLUME_FAILURE: &str = "quorate.io/volume-failure";
/// `suspect` if the member has served from an old copy of this volume, and `own-writes` if it may have writes that its peers lack.
pub(crate) const ROLLED_BACK_ANNOTATION: &str = "quorate.io/rolled-back";
/// On a PVC: the namespace in which its member last answered.
pub(crate) const NAMESPACE_ANNOTATION: &str = "quorate.io/namespace";
/// On a PVC: the UID of the cluster from which it was adopted.
pub(crate) const ADOPTED_FROM: &str = "quorate.io/adopted-from";
/// On a restored PVC: the lowest revision that its data can have.
pub(crate) const MIN_REVISION: &str = "quorate.io/min-revision";
/// On a former PVC: the request that has replaced its data.
pub(crate) const REPLACED_BY: &str = "quorate.io/replaced-by";
/// On a PVC: hashes of the restore requests that have failed. None of them is tried again.
pub(crate) const FAILED_RESTORES: &str = "quorate.io/failed-restores";
/// On a former PVC: the cluster ID, the term and the index of its last Raft entry.
pub(crate) const LAST_ENTRY: &str = "quorate.io/last-entry";
/// On the Job of a restore under the same name: the UID of the PVC that it fills or reads.
pub(crate) const JOB_CLAIM: &str = "quorate.io/claim-uid";
/// On a Job that looks for the backups of a new cluster: the place that it searches.
pub(crate) const SEARCHED: &str = "quorate.io/searched";
/// On the Job that checks `bootstrap.fromNewest`: a hash of the latest backups at its start.
pub(crate) const AFTER_BACKUPS: &str = "quorate.io/after-backups";
/// On applied objects: a hash of the last manifest. It reveals fields that a new manifest drops.
pub(crate) const APPLIED: &str = "quorate.io/applied";
/// On the objects of a cluster: the keys that they have from `commonMetadata`, as JSON. The operator removes no others.
pub(crate) const COMMON_KEYS: &str = "quorate.io/common-keys";
/// On the Secret of a user: the keys that it has from `secretMetadata`, as JSON.
pub(crate) const USER_KEYS: &str = "quorate.io/user-keys";
/// On the pods of backup Jobs and archivers: a hash of `commonMetadata`. A change updates the CronJobs and the archiver.
pub(crate) const COMMON_VERSION: &str = "quorate.io/common-version";
/// On a backup: `NAME/UID`, from before its Job starts. Another UID reveals a restored or copied record.
pub(crate) const ORIGIN: &str = "quorate.io/origin";
/// On a backup: its final status as JSON. A restore keeps annotations, but drops the status.
pub(crate) const RESULT: &str = "quorate.io/result";
/// On a backup: the archive whose changes continue this snapshot. A deletion of the backup must consider that archive,
/// even if the schedule has since begun another archive, or has none.
pub(crate) const ARCHIVE: &str = "quorate.io/archive";
/// On a schedule's Job and its backup: a hash of the user's settings that shaped the Job.
pub(crate) const SETTINGS: &str = "quorate.io/settings";
/// On a Job that deletes, verifies or forecasts: a hash of the resource versions of its Secrets. A change ends the pause
/// after a failure.
pub(crate) const SECRET_VERSIONS: &str = "quorate.io/secret-versions";
/// On the Job of a single backup: the cluster's ID when the Job was created.
pub(crate) const CLUSTER_ID: &str = "quorate.io/cluster-id";
/// On a schedule's Job: the target as JSON. The schedule may have another one when the Job gets its record.
pub(crate) const TARGET: &str = "quorate.io/target";
/// On an archiver's pod: the MiB that the operator chose for staging a base.
pub(crate) const SCRATCH: &str = "quorate.io/scratch-mib";
/// On an archiver's pod: the resource version of the Secret with its key. A change restarts the archiver.
pub(crate) const KEY_VERSION: &str = "quorate.io/key-version";
/// On an archiver's pod: the resource versions of the Secrets with its credentials, as JSON. A change restarts the archiver.
/// If the pod lacks the annotation, its Deployment has it until the first change.
pub(crate) const CREDENTIAL_VERSIONS: &str = "quorate.io/credential-versions";
/// On an archiver: an admission policy has refused its pod, or has made the root file system read-only. So the operator
/// now gives the pod a read-only root, and an `emptyDir` for its temporary files.
pub(crate) const READ_ONLY_ROOT: &str = "quorate.io/read-only-root";

// --- Ports ---

/// Members serve clients.
pub const CLIENT_PORT: u16 = 2379;
/// Members serve each other.
pub const PEER_PORT: u16 = 2380;
/// Members with client TLS serve probes and metrics in plaintext, because the kubelet has no client certificate.
pub(crate) const METRICS_PORT: u16 = 2381;
/// An archiver serves `/status` and `/metrics`.
pub const ARCHIVER_PORT: u16 = 2381;

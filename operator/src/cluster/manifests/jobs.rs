//! Builds the Jobs that fill a PVC from a backup: for `bootstrap.fromBackup`, for `bootstrap.fromNewest`, and for a
//! restore under the same name. Also builds the Job that searches a schedule's target before an empty start.

use std::collections::BTreeMap;

use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::api::core::v1::Container;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use quorate_proto::jobs::{
    OWNER_VARIABLE, REFUSE_AUTH_VARIABLE, REPORT_VARIABLE, Report, Warning, WarningKind,
};
use quorate_proto::targets::RESTORED_REVISIONS;
use serde_json::json;

use super::DATA;
use crate::api::keys::{FORECASTS_LABEL, JOB_CLAIM, SEARCHED, TEMPLATE_LABEL};
use crate::api::v1alpha1::{Archive, FromNewest, QuorateCluster, Store, Target, VolumeClaim};
use crate::backup::{job, settings};
use crate::cluster::decide::bootstrap;
use crate::cluster::desired::{Cluster, map};
use crate::cluster::inventory::{Volume, template_name};
use crate::cluster::switches::compression_variable;
use crate::owners::uncontrolled_job;
use crate::pods;
use crate::values::{bytes, hash};

const CHOICE_FLAG: &str = "--choose=";

/// The PVC that a restore fills, and the settings of the cluster that begins there.
pub(crate) struct Destination<'a> {
    pub(crate) claim: String,
    /// The cluster ID derives from this text.
    pub(crate) token: String,
    pub(crate) revision_flags: Vec<String>,
    /// The point to restore, if the source is an archive.
    pub(crate) archive: Option<&'a Archive>,
}

impl Destination<'_> {
    /// Returns the URL or the path of the snapshot or the archive with this name.
    pub(crate) fn location(&self, target: &Target, name: &str) -> String {
        if self.archive.is_some() { job::path(target, name) } else { job::location(target, name) }
    }
}

/// Returns the Job of `bootstrap.fromBackup`, which restores a backup to the first PVC. The other members join later.
///
/// If the spec restores an archive, `backup` is the name of that archive.
pub(crate) fn restoring(
    cluster: &Cluster,
    object: &QuorateCluster,
    store: Store,
    backup: &str,
) -> Job {
    let source = cluster.spec.bootstrap.from_backup.as_ref();
    let keeps_revision = source.is_some_and(|source| source.keep_revision == Some(true));
    let bump = (!keeps_revision).then(|| format!("--bump-revision={RESTORED_REVISIONS}"));
    let into = Destination {
        claim: cluster.claim_name(0),
        token: cluster.uid.clone(),
        revision_flags: bump.into_iter().collect(),
        archive: cluster.restored_archive(),
    };
    let mut spec = filling(cluster, object, store, into.location(store.target, backup), &into);
    name_owner(&mut spec, cluster);
    // The cluster may wait for a choice for days, and only this Job shows what its PVC holds.
    spec.ttl_seconds_after_finished = None;
    let mut metadata = cluster.metadata(&cluster.restore_name());
    // Selectors find the members' pods by the cluster's labels, so the Job must not have those labels.
    metadata.labels = Some(BTreeMap::new());
    metadata.annotations = Some(map(&[(TEMPLATE_LABEL, &cluster.restore_settings())]));
    uncontrolled_job(metadata, spec)
}

/// Returns a Job that restores `location` as the only member of a cluster.
pub(crate) fn filling(
    cluster: &Cluster,
    object: &QuorateCluster,
    store: Store,
    location: String,
    into: &Destination,
) -> JobSpec {
    filling_by(cluster, object, store, vec!["restore".to_owned(), location], into)
}

/// Returns a Job that creates the only member of a cluster. `args` has a subcommand with its own arguments.
pub(crate) fn filling_by(
    cluster: &Cluster,
    object: &QuorateCluster,
    store: Store,
    mut args: Vec<String>,
    into: &Destination,
) -> JobSpec {
    let (name, peer_url) = (cluster.pod_name(0), cluster.peer_url(0));
    args.extend([
        format!("--data-dir={DATA}/data"),
        format!("--name={name}"),
        format!("--initial-cluster={name}={peer_url}"),
        format!("--initial-advertise-peer-urls={peer_url}"),
        format!("--initial-cluster-token={}", into.token),
    ]);
    args.extend(into.revision_flags.iter().cloned());
    if let Some(Archive { to_time, to_revision, timeline, .. }) = into.archive {
        args.extend(to_time.as_ref().map(|time| format!("--to-time={time}")));
        args.extend(to_revision.map(|revision| format!("--to-revision={revision}")));
        args.extend(timeline.as_ref().map(|timeline| format!("--timeline={timeline}")));
    }
    let mut spec = job::restoring(object, store, args, DATA);
    pods::mount_claim(job::pod_of(&mut spec), into.claim.clone(), pods::mount("data", DATA));
    job::set_variable(&mut spec, REPORT_VARIABLE, job::RESULT_FILE);
    cluster.limit_restore(&mut spec);
    if let Some(compression) = compression_variable(&cluster.spec, cluster.switches) {
        let env = job::pod_of(&mut spec).containers[0].env.get_or_insert_default();
        env.retain(|variable| variable.name != compression.name);
        env.push(compression);
    }
    spec
}

/// Lets a Job record its restore in a user's target, and look there for newer backups of this cluster.
pub(crate) fn name_owner(spec: &mut JobSpec, cluster: &Cluster) {
    job::set_variable(spec, OWNER_VARIABLE, &format!("{}/{}", cluster.namespace, cluster.name));
}

/// Returns where and how a Job restores. The UID of the PVC gives each attempt its own cluster ID.
pub(crate) fn destination<'a>(staged: &Volume, archive: Option<&'a Archive>) -> Destination<'a> {
    let min_revision = staged.origin.as_ref().map_or(0, |origin| origin.min_revision);
    let revision_flags = vec![
        format!("--bump-revision={RESTORED_REVISIONS}"),
        format!("--min-revision={min_revision}"),
    ];
    Destination { claim: staged.name.clone(), token: staged.uid.clone(), revision_flags, archive }
}

/// Returns a Job that saves the data of a former member to a scratch file, and then restores that file.
pub(crate) fn returning(
    cluster: &Cluster,
    object: &QuorateCluster,
    source: &Volume,
    staged: &Volume,
) -> JobSpec {
    // With a PVC no larger than the quota, the Job requests its scratch space in `/tmp`.
    let mut object = object.clone();
    object.spec.storage.max_size = None;
    let scratch = Quantity(format!("{}Mi", settings::former_data_mib(&object)));
    if bytes(&object.spec.storage.size) > bytes(&scratch) {
        object.spec.storage.size = scratch;
    }
    let file = format!("/tmp/{}.db", staged.uid);
    let into = destination(staged, None);
    let mut spec = filling(cluster, &object, Store::plain(&Target::default()), file.clone(), &into);
    let pod = job::pod_of(&mut spec);
    pods::mount_claim(pod, source.name.clone(), pods::mount("backups", "/former"));
    let args = ["snapshot", "save", &file, "--data-dir=/former/data"].map(str::to_owned);
    let saving =
        Container { name: "save".to_owned(), args: Some(args.into()), ..pod.containers[0].clone() };
    pod.init_containers = Some(vec![saving]);
    spec
}

/// Returns a Job that reports the last entry on a former PVC.
pub(crate) fn reading(object: &QuorateCluster, volume: &Volume) -> JobSpec {
    let mut object = object.clone();
    // This pod lacks the member's volume, which a user may mount a second time.
    object.spec.pods.pod_template.volume_mounts.retain(|mount| mount.name != template_name(0));
    let claim = VolumeClaim { name: volume.name.clone(), path: String::new() };
    let target = Target { volume_claim: Some(claim), ..Target::default() };
    let data_dir = format!("--data-dir={}", job::path(&target, "data"));
    let args = vec!["last-entry".to_owned(), data_dir, job::result_flag()];
    job::restoring(&object, Store::plain(&target), args, "")
}

/// Returns the Job that works on a PVC. It has no time to live, because it is the record of a failure.
pub(crate) fn job(cluster: &Cluster, volume: &Volume, mut spec: JobSpec) -> Job {
    spec.ttl_seconds_after_finished = None;
    if !cluster.ports.client.has_tls() {
        // Without TLS the operator could not log in, so the Job must fail while the members still serve.
        job::set_variable(&mut spec, REFUSE_AUTH_VARIABLE, "true");
    }
    let mut metadata = cluster.metadata(&cluster.restore_name());
    // Selectors find the members' pods by the cluster's labels, so the Job must not have those labels.
    metadata.labels = None;
    metadata.annotations = Some(map(&[(JOB_CLAIM, &volume.uid)]));
    uncontrolled_job(metadata, spec)
}

/// Returns a hash of everything that a user can correct in the Job of [`resuming`].
pub(crate) fn resume_settings(
    cluster: &Cluster,
    from: &FromNewest,
    choice: Option<&str>,
) -> String {
    hash(&json!([cluster.restore_settings(), from, choice]))
}

/// Returns the Job that fills the first PVC from the newest state in a target, or from the chosen backup.
///
/// If the start `needs_choice` and has none, the Job only lists the candidates.
pub(crate) fn resuming(
    cluster: &Cluster,
    object: &QuorateCluster,
    from: &FromNewest,
    choice: Option<&str>,
    needs_choice: bool,
) -> Job {
    let mut args = vec!["resume".to_owned(), bootstrap::location(&from.target)];
    args.extend(choice.map(|id| format!("{CHOICE_FLAG}{id}")));
    if needs_choice && choice.is_none() {
        args.push(bootstrap::ASK_FLAG.to_owned());
    }
    let into = Destination {
        claim: cluster.claim_name(0),
        token: cluster.uid.clone(),
        revision_flags: Vec::new(),
        archive: None,
    };
    let mut spec = filling_by(cluster, object, from.store(), args, &into);
    name_owner(&mut spec, cluster);
    // The operator repeats a failed Job itself, and must not miss a success.
    spec.backoff_limit = Some(0);
    spec.ttl_seconds_after_finished = None;
    let mut metadata = cluster.metadata(&cluster.restore_name());
    // Selectors find the members' pods by the cluster's labels, so the Job must not have those labels.
    metadata.labels = None;
    metadata.annotations = Some(map(&[
        (TEMPLATE_LABEL, &resume_settings(cluster, from, choice)),
        (SEARCHED, &bootstrap::place(&from.target)),
    ]));
    uncontrolled_job(metadata, spec)
}

/// Returns whether a Job of [`resuming`] has the choice of a user.
pub(crate) fn obeys_choice(job: &Job) -> bool {
    has_flag(job, CHOICE_FLAG)
}

/// Returns whether a Job of [`restoring`] restores a time or a revision, so that its user wants an older state.
pub(crate) fn restores_moment(job: &Job) -> bool {
    has_flag(job, "--to-time=") || has_flag(job, "--to-revision=")
}

fn has_flag(job: &Job, flag: &str) -> bool {
    let pod = job.spec.as_ref().and_then(|spec| spec.template.spec.as_ref());
    let containers = pod.into_iter().flat_map(|pod| &pod.containers);
    containers.flat_map(|it| it.args.iter().flatten()).any(|arg| arg.starts_with(flag))
}

/// Returns the name of the Job of [`searching`]. Corrected settings give another name, and so another Job.
pub(crate) fn search_name(cluster: &Cluster, from: &FromNewest) -> String {
    let settings = hash(&json!([cluster.uid, cluster.restore_settings(), from]));
    format!("{}-search-{settings:.8}", cluster.name)
}

/// Returns the Job that reports which backup of this cluster a target has. It writes nothing.
pub(crate) fn searching(cluster: &Cluster, object: &QuorateCluster, from: &FromNewest) -> Job {
    // The flag names the running cluster, whose archive may grow. No cluster has the ID 0.
    let dry_run = format!("{}=0", bootstrap::DRY_RUN_FLAG);
    let args = vec!["resume".to_owned(), bootstrap::location(&from.target), dry_run];
    let mut spec = job::running(object, from.store(), args, 1);
    name_owner(&mut spec, cluster);
    // The operator repeats a failed Job itself, and must not miss a success.
    spec.backoff_limit = Some(0);
    spec.ttl_seconds_after_finished = None;
    let mut metadata = cluster.metadata(&search_name(cluster, from));
    // Selectors find the members' pods by the cluster's labels, so the Job must not have those labels.
    metadata.labels = Some(map(&[(FORECASTS_LABEL, &cluster.name)]));
    metadata.annotations = Some(map(&[(SEARCHED, &bootstrap::place(&from.target))]));
    uncontrolled_job(metadata, spec)
}

/// Returns whether the report of a successful Job proves that auth is on in the restored data.
pub(crate) fn proves_auth(success: Option<&Report>) -> bool {
    success.is_some_and(|report| report.auth == Some(true))
}

/// Returns the warning that the target has a newer backup than the restored one.
pub(crate) fn newer_backup(success: Option<&Report>) -> Option<Warning> {
    success?.warnings.iter().find(|it| it.kind == WarningKind::NewerBackup).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::inventory::Origin;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::prepare::validate::{Limits, validate};

    #[test]
    fn only_a_report_with_auth_proves_it() {
        let proves = |text| proves_auth(Report::decode(text).as_ref());
        assert!(proves(r#"{"report":1,"auth":true}"#));
        for text in ["", "auth: true", r#"{"report":1}"#, r#"{"report":1,"auth":false}"#] {
            assert!(!proves(text), "{text}");
        }
    }

    #[test]
    fn kubelet_expands_nothing_in_a_choice() {
        let from =
            json!({"target": {"s3": {"bucket": "b"}}, "encryption": {"secretRef": {"name": "k"}}});
        let (from, object) = (serde_json::from_value(from).unwrap(), object());
        let job =
            resuming(&validate(&object, Limits::default()), &object, &from, Some("$(KEY)"), true);
        assert!(obeys_choice(&job));
        let args = job::pod_of(&mut job.spec.unwrap()).containers[0].args.take().unwrap();
        assert_eq!(args[..4], ["snapshot", "resume", "s3://b", "--choose=$$(KEY)"]);
        assert_eq!(args.last().unwrap(), "--encrypt");
    }

    #[test]
    fn way_back_reports_but_names_no_owner() {
        let object = object();
        let cluster = validate(&object, Limits::default());
        let mut spec = returning(&cluster, &object, &Volume::default(), &Volume::default());
        let env = job::pod_of(&mut spec).containers[0].env.take().unwrap();
        assert!(
            env.contains(&pods::variable("SNAPSHOT_REPORT", "/dev/termination-log")),
            "{env:?}"
        );
        assert!(env.iter().all(|variable| variable.name != "SNAPSHOT_OWNER"), "{env:?}");
    }

    #[test]
    fn restore_under_the_same_name_exceeds_the_former_revision() {
        let origin = Some(Origin { min_revision: 7, ..Origin::default() });
        let staged = Volume { origin, ..Volume::default() };
        let flags = destination(&staged, None).revision_flags;
        assert_eq!(flags, ["--bump-revision=1000000000", "--min-revision=7"]);
    }

    #[test]
    fn restore_job_follows_the_chosen_moment() {
        let job = |archive| {
            let mut object = object();
            object.spec.bootstrap =
                serde_json::from_value(json!({"fromBackup": {"archive": archive}})).unwrap();
            let job = json!(restoring(
                &validate(&object, Limits::default()),
                &object,
                Store::plain(&Target::default()),
                "a"
            ));
            let args = job["spec"]["template"]["spec"]["containers"][0]["args"].as_array().unwrap();
            assert_eq!(args[2], "/backups/a");
            (json!(args[9..]), job["metadata"]["annotations"].clone())
        };
        let (newest, timed) = (job(json!({})), job(json!({"toTime": "2026-01-01T01:00:00+01:00"})));
        assert_eq!(
            [newest.0, timed.0],
            [json!([]), json!(["--to-time=2026-01-01T01:00:00+01:00"])]
        );
        assert_ne!(newest.1, timed.1, "a corrected time must replace a failed Job");
        assert_eq!(
            job(json!({"toRevision": 7, "timeline": "t"})).0,
            json!(["--to-revision=7", "--timeline=t"])
        );
    }

    #[test]
    fn restore_raises_the_revision() {
        let cluster = validate(&object(), Limits::default());
        let job = json!(restoring(&cluster, &object(), Store::plain(&Target::default()), "backup"));
        let args = job["spec"]["template"]["spec"]["containers"][0]["args"].as_array();
        assert!(
            args.is_some_and(|args| args.contains(&json!("--bump-revision=1000000000"))),
            "{job}"
        );
        let mut cluster = cluster;
        cluster.spec.bootstrap =
            serde_json::from_value(json!({"fromBackup": {"keepRevision": true}})).unwrap();
        let kept = restoring(&cluster, &object(), Store::plain(&Target::default()), "backup");
        assert!(!json!(kept).to_string().contains("-revision"));
    }
}

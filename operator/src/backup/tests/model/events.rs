//! The changes that users and accidents make.

use kube::ResourceExt as _;
use serde_json::{Value, json};

use super::world::{Data, Troubles, World, typed};
use crate::api::keys::{CLUSTER_UID_LABEL, DELETE, IMAGE, ORIGIN};
use crate::api::v1alpha1::QuorateCluster;
use crate::backup::plan::Kind;
use crate::backup::state::{has_ended, location};
use crate::backup::tests::available;
use crate::backup::tests::kubernetes::merge;

type Event = (&'static str, fn(&mut World));

const EVENTS: &[Event] = &[
    ("keepLast changes", |it| it.objects.schedule.spec.retention.keep_last = it.rng.u32(1..4)),
    ("maxAge changes", |it| {
        it.objects.schedule.spec.retention.max_age = it.rng.bool().then(|| "1m".to_owned());
    }),
    ("the key changes", |it| {
        let key = it.rng.choice([None, Some("a"), Some("b")]).flatten();
        it.knows_key &= key.is_some();
        it.change(json!({"encryption": key.map(|name| json!({"secretRef": {"name": name}}))}));
    }),
    ("the target changes", |it| it.change(json!({"target": {"s3": {"bucket": "b"}}}))),
    ("the archiver is switched", |it| {
        let is_on = it.objects.schedule.spec.continuous.is_some();
        it.change(json!({"continuous": (!is_on).then(|| json!({}))}));
    }),
    ("the image changes", |it| {
        let tag = it.rng.choice(["0.1.0", "0.2.0", "0.3.0", "0.8.0"]).map(str::to_owned);
        it.objects.cluster.iter_mut().for_each(|it| it.spec.pods.image.tag.clone_from(&tag));
    }),
    ("a policy refuses", |it| {
        it.troubles.refused =
            it.rng.choice([Kind::Job, Kind::CronJob, Kind::Deployment, Kind::Backup]);
    }),
    ("the target denies", |it| it.troubles.target_denies = true),
    ("deletions fail", |it| it.troubles.deletions_fail = true),
    ("pods are stuck", |it| it.troubles.pods_are_stuck = true),
    ("a Job is lost", |it| {
        let at = it.rng.choice(0..it.objects.runs.len());
        at.map(|at| it.objects.runs.remove(at));
    }),
    ("time passes", |it| it.wait_s(700)),
    ("the quorum is lost", |it| {
        it.data.revision += it.rng.i64(-3..4) * i64::from(!it.data.lacks_quorum);
        it.set_quorum(false);
    }),
    ("the quorum is recovered, or a backup is restored in place", |it| {
        it.data.id = it.rng.u64(..);
        it.data.revision += it.rng.i64(-3..4);
        it.set_quorum(true);
    }),
    ("the cluster is lost", |it| it.objects.cluster = None),
    ("an empty cluster replaces the cluster", World::create_empty_cluster),
    ("a new object adopts the PVCs", World::create_cluster),
    ("the schedule is created anew", World::recreate_schedule),
    ("the namespace is lost", |it| {
        it.objects.backups.clear();
        it.objects.runs.clear();
        it.recreate_schedule();
        it.create_empty_cluster();
    }),
    ("a record is restored from a copy", World::inherit),
    ("the records are those of a released operator", |it| {
        for backup in &mut it.objects.backups {
            backup.annotations_mut().remove(CLUSTER_UID_LABEL);
            if let Some(status) = &mut backup.status {
                status.cluster_uid = None;
                status.cluster_id = None;
            }
        }
    }),
    ("a user marks a backup for deletion", |it| {
        if let Some(backup) = it.rng.choice(&mut it.objects.backups) {
            backup.annotations_mut().insert(DELETE.to_owned(), "true".to_owned());
        }
    }),
];

impl World {
    pub(super) fn disturb(&mut self) {
        if self.one_in(3) {
            self.troubles = Troubles { is_flaky: true, ..Troubles::default() };
            if self.objects.cluster.is_none() {
                self.create_empty_cluster();
            }
        }
        if self.rng.bool() {
            let (name, event) = self.rng.choice(EVENTS).unwrap();
            self.history.push(format!("-- {name}"));
            event(self);
        }
    }

    /// Ends all troubles, and lets the cluster serve with the current image.
    pub(super) fn heal(&mut self) {
        self.history.push("-- all is well".to_owned());
        self.troubles = Troubles::default();
        if self.objects.cluster.is_none() {
            self.create_empty_cluster();
        }
        self.data.revision += 10;
        self.set_quorum(true);
        self.objects.cluster.as_mut().unwrap().spec.pods.image.tag = Some("0.8.0".to_owned());
    }

    pub(super) fn change_job_settings(&mut self) {
        let jobs = json!({"podTemplate": {"serviceAccountName": "may-delete"}});
        self.objects.cluster.as_mut().unwrap().spec.jobs = typed(jobs);
    }

    fn change(&mut self, spec: Value) {
        let mut schedule = json!(self.objects.schedule);
        merge(&mut schedule, json!({"spec": spec}));
        self.objects.schedule = typed(schedule);
    }

    fn set_quorum(&mut self, has_quorum: bool) {
        self.data.lacks_quorum = !has_quorum;
        if let Some(cluster) = &mut self.objects.cluster {
            let conditions = available(if has_quorum { "True" } else { "False" });
            cluster.status = typed(
                json!({"clusterID": format!("{:x}", self.data.id), "conditions": conditions}),
            );
        }
    }

    pub(super) fn create_empty_cluster(&mut self) {
        let (family, id) = (self.data.family + 1, self.rng.u64(..));
        self.data = Data { family, id, revision: 1, lacks_quorum: false };
        self.create_cluster();
    }

    fn create_cluster(&mut self) {
        let tag = if self.one_in(4) { "0.3.0" } else { "0.8.0" };
        let mut cluster: QuorateCluster = typed(json!({
            "metadata": {"name": "demo", "annotations": {IMAGE: "{}"}},
            "spec": {"storage": {"size": "1Gi"}, "image": {"repository": "quorate", "tag": tag}},
        }));
        self.admit(&mut cluster.metadata);
        self.objects.cluster = Some(cluster);
        self.set_quorum(!self.data.lacks_quorum);
    }

    pub(super) fn recreate_schedule(&mut self) {
        let mut metadata = self.objects.schedule.metadata.clone();
        self.collect_garbage(&metadata.uid.take().unwrap_or_default());
        self.admit(&mut metadata);
        let schedule = &mut self.objects.schedule;
        schedule.metadata = metadata;
        schedule.status = None;
    }

    /// Replaces a record as Velero does: the copy has the annotations, but another UID and no status.
    fn inherit(&mut self) {
        let Some(at) = self.rng.choice(0..self.objects.backups.len()) else { return };
        let backup = &self.objects.backups[at];
        if !has_ended(backup) || !backup.annotations().contains_key(ORIGIN) {
            return;
        }
        let mut copy = self.objects.backups.remove(at);
        self.collect_garbage(&copy.uid().unwrap());
        if let Some(file) = self.files.get_mut(location(&copy)) {
            file.is_inherited = true;
        }
        self.admit(&mut copy.metadata);
        copy.status = None;
        self.objects.backups.push(copy);
    }
}

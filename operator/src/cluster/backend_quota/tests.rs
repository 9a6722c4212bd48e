//! Runs the operator's real validation, PVC patches and pod templates against a small model of Kubernetes and the members.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use serde_json::{Value, json};

use super::*;
use crate::api::keys::{ADOPT_CLAIMS, TEMPLATE_LABEL};
use crate::api::v1alpha1::{BootstrapPhase, BootstrapStatus};
use crate::cluster::apply::objects::claim_patch;
use crate::cluster::decide::bootstrap::Bootstrap;
use crate::cluster::manifests;
use crate::cluster::observed::{Id, Member, Report};
use crate::cluster::prepare::validate::{Limits, validate};
use crate::cluster::sizing::report::{LiveData, oversized};
use crate::values::hash;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const REPLICAS: usize = 3;
/// The tags of images that do not read the file. Only the first one says so.
const OLD_TAGS: [&str; 2] = ["0.8.0", "stable"];
const NEW_TAGS: [&str; 2] = ["0.9.0", "latest"];

fn typed<T: serde::de::DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

/// Applies a JSON merge patch.
fn merge(target: &mut Value, patch: &Value) {
    let Value::Object(fields) = patch else { return target.clone_from(patch) };
    for (name, field) in fields {
        merge(&mut target[name], field);
    }
    if let Value::Object(merged) = target {
        merged.retain(|_, field| !field.is_null());
    }
}

fn template_label(metadata: &ObjectMeta) -> &str {
    &metadata.labels.as_ref().unwrap()[TEMPLATE_LABEL]
}

struct World {
    object: QuorateCluster,
    children: Children,
    /// The content of the ConfigMap.
    file_bytes: Option<u64>,
    /// The number of pods that Kubernetes has ever created.
    pods_created: i64,
    restarts: usize,
    /// The size of the data, once a quorum responds.
    data_bytes: Option<u64>,
}

impl World {
    /// Returns a cluster that has no other objects yet.
    fn new(tag: &str, size: &str) -> Self {
        let spec = json!({"storage": {"size": size}, "image": {"repository": "q", "tag": tag}});
        let mut object = QuorateCluster::new("demo", typed(spec));
        object.metadata.uid = Some("first".to_owned());
        let children = Children::default();
        Self { object, children, file_bytes: None, pods_created: 0, restarts: 0, data_bytes: None }
    }

    fn running(tag: &str, size: &str) -> Self {
        let mut world = Self::new(tag, size);
        world.settle();
        world.restarts = 0;
        world
    }

    /// Returns a cluster as the operator of 0.8 leaves it: with a quota in the spec, and without records or the mount.
    fn of_operator_0_8(tag: &str, size: &str, quota: &str) -> Self {
        let mut world = Self::new(tag, size);
        world.set_quota(Some(quota));
        let mut cluster = world.cluster();
        cluster.desired.template = world.hash_of_operator_0_8();
        cluster.spec.pods.image.tag = Some("0.8.0".to_owned());
        let mut set = manifests::stateful_set(&cluster, 3, 0);
        set["spec"]["template"]["spec"]["containers"][0]["image"] = json!(format!("q:{tag}"));
        world.children.set = typed(set);
        world.create_missing();
        for (id, claim) in (1..).zip(&mut world.children.claims) {
            claim.annotations_mut().insert(MEMBER_ANNOTATION.to_owned(), Id(id).to_string());
        }
        world
    }

    /// Repeats the computation of that release, for a spec that has nothing but an image and a quota.
    fn hash_of_operator_0_8(&self) -> String {
        let spec = &self.object.spec;
        let quota = spec.config.quota_bytes.as_ref().filter(|quota| quota.0 != "2Gi");
        let config = quota.map_or(json!({}), |quota| json!({"quotaBytes": quota}));
        let image = json!({"repository": "q", "tag": spec.pods.image.tag});
        hash(&json!([{"image": image}, config, null]))
    }

    fn uid(&self) -> String {
        self.object.uid().unwrap()
    }

    fn cluster(&self) -> Cluster {
        validate(&self.object, Limits::of(&self.children, &self.uid()))
    }

    fn set_quota(&mut self, quota: Option<&str>) {
        self.object.spec.config.quota_bytes = typed(json!(quota));
    }

    fn set_tag(&mut self, tag: &str) {
        self.object.spec.pods.image.tag = Some(tag.to_owned());
    }

    fn report_data(&mut self, data_bytes: u64) {
        let member =
            json!({"name": "", "id": "", "role": "", "healthy": true, "dbSize": data_bytes});
        self.object.status = typed(json!({"members": [member]}));
    }

    /// Returns the message of `StorageLimited`.
    fn warning(&self, live: LiveData) -> Option<String> {
        oversized(&self.cluster(), live).map(|finding| finding.message)
    }

    fn resize(&mut self, at: usize, requested: &str, capacity: &str) {
        let claim = &mut self.children.claims[at];
        claim.spec = typed(json!({"resources": {"requests": {"storage": requested}}}));
        claim.status = typed(json!({"capacity": {"storage": capacity}}));
    }

    fn grow(&mut self, size: &str) {
        self.object.spec.storage.size.0 = size.to_owned();
        (0..self.children.claims.len()).for_each(|at| self.resize(at, size, size));
        let claim = manifests::claim(&self.cluster(), "data", self.cluster().sizes.storage_bytes);
        if let Some(set) = &mut self.children.set {
            set.spec.volume_claim_templates = Some(vec![claim]);
        }
    }

    /// Deletes everything but the PVCs, and creates the cluster again.
    fn adopt(&mut self) {
        let former = self.uid();
        self.object.metadata.uid = Some(format!("{former}+"));
        self.object.annotations_mut().insert(ADOPT_CLAIMS.to_owned(), former);
        self.object.status = None;
        self.children.set = None;
        self.children.pods.clear();
        self.file_bytes = None;
    }

    /// Does the work of the StatefulSet's controller and of a provisioner.
    fn create_missing(&mut self) {
        let Some(set) = self.children.set.clone() else { return };
        for ordinal in 0..REPLICAS {
            let name = format!("demo-{ordinal}");
            let claim_name = format!("data-{name}");
            if !self.children.claims.iter().any(|claim| claim.name_any() == claim_name) {
                let mut claim = json!(self.children.claim_template());
                claim["metadata"]["name"] = json!(claim_name);
                claim["metadata"]["uid"] = json!(claim_name);
                claim["status"]["capacity"] = claim["spec"]["resources"]["requests"].clone();
                self.children.claims.insert(ordinal, typed(claim));
            }
            let is_missing = !self.children.pods.iter().any(|pod| pod.name_any() == name);
            if is_missing && !self.object.spec.hibernated {
                self.pods_created += 1;
                let created = k8s_openapi::jiff::Timestamp::from_second(self.pods_created).unwrap();
                let mut pod = json!(set.spec.template);
                let metadata = json!({"name": name, "uid": name, "creationTimestamp": created});
                merge(&mut pod["metadata"], &metadata);
                self.children.pods.insert(ordinal, typed(pod));
            }
        }
    }

    fn is_old(pod: &Pod) -> bool {
        let image = pod.spec.as_ref().unwrap().containers[0].image.as_ref().unwrap();
        OLD_TAGS.iter().any(|tag| image.ends_with(tag))
    }

    fn observe(&self) -> Observation {
        let observed = self.children.observed(&self.uid());
        let mut seen = Observation { observed, ..Observation::default() };
        seen.observed.cluster_id = Some(Id(9));
        seen.observed.has_quorum = self.data_bytes.is_some();
        for (ordinal, pod) in (0..).zip(&self.children.pods) {
            let id = Id(u64::from(ordinal) + 1);
            seen.observed.members.push(Member { id, ordinal: Some(ordinal), is_learner: false });
            let report = Report {
                cluster: Id(9),
                member: id,
                leader: None,
                is_learner: false,
                term: 1,
                last_log: (1, 1),
                applied: 1,
                db_size: self.data_bytes.unwrap_or(0).cast_signed(),
                is_full: false,
            };
            seen.observed.reports.insert(ordinal, report);
            seen.stores.without_quota_file.extend(Self::is_old(pod).then_some(ordinal));
        }
        seen
    }

    /// Reconciles once, and restarts at most one pod. Returns whether anything has changed.
    fn reconcile(&mut self) -> bool {
        let state = |children: &Children| json!([children.set, children.pods, children.claims]);
        let before = state(&self.children);
        // Without a StatefulSet, the operator does not see the pods.
        let unseen = self.children.set.is_none().then(|| std::mem::take(&mut self.children.pods));
        let cluster = self.cluster();
        let seen = self.observe();
        for at in 0..self.children.claims.len() {
            let claim = &self.children.claims[at];
            let mut patched = json!(claim);
            let patch = claim_patch(&cluster, claim, &self.children, &seen);
            merge(&mut patched, &patch.unwrap_or(json!({})));
            self.children.claims[at] = typed(patched);
        }
        let file = manifests::backend_quota_file(&cluster);
        self.file_bytes = file["data"]["backend-quota"].as_str().unwrap().trim().parse().ok();

        let desired = &cluster.desired.template;
        if let Some(set) = &mut self.children.set {
            if template_label(set.spec.template.metadata.as_ref().unwrap()) != desired {
                set.spec.template = manifests::template(&cluster, 0);
            }
            let is_outdated = |pod: &Pod| template_label(&pod.metadata) != desired;
            if let Some(at) = self.children.pods.iter().position(is_outdated) {
                self.children.pods.remove(at);
                self.restarts += 1;
            }
        } else {
            self.children.set = typed(manifests::stateful_set(&cluster, 3, 0));
        }
        self.children.pods.extend(unseen.into_iter().flatten());
        self.create_missing();
        state(&self.children) != before
    }

    fn settle(&mut self) {
        assert!((0..20).any(|_| !self.reconcile()), "the members restart for ever");
    }

    fn template(&self) -> PodTemplateSpec {
        self.children.set.as_ref().unwrap().spec.template.clone()
    }

    /// Settles, and returns the quota of the members, who must all have the same.
    fn quota(&mut self) -> u64 {
        self.settle();
        let expected = self.cluster().quota.bytes;
        for pod in &self.children.pods {
            let spec = pod.spec.as_ref().unwrap();
            let mounts_file = json!(spec.volumes).to_string().contains("demo-backend-quota");
            let of_file = self.file_bytes.filter(|_| mounts_file && !Self::is_old(pod));
            assert_eq!(of_file.or(flag_bytes(spec)), Some(expected), "{}", pod.name_any());
        }
        expected
    }
}

#[test]
fn quota_follows_the_lesser_of_request_and_capacity_of_the_smallest_volume() {
    let mut world = World::running("0.9.0", "1Gi");
    let template = world.template();
    assert_eq!(world.quota(), 204 * MIB);
    world.object.spec.storage.size.0 = "100Gi".to_owned();
    for (at, requested, capacity, expected) in [
        (0, "100Gi", "100Gi", 204 * MIB),
        (1, "100Gi", "100Gi", 204 * MIB),
        (2, "100Gi", "1Gi", 204 * MIB),
        (2, "8Gi", "4Ti", 2 * GIB),
        (2, "100Gi", "100Gi", 20 * GIB),
    ] {
        world.resize(at, requested, capacity);
        assert_eq!(world.quota(), expected, "{at} {requested} {capacity}");
    }
    assert_eq!((world.restarts, world.template()), (0, template));
}

#[test]
fn replacing_the_only_small_volume_raises_nothing() {
    let mut world = World::running("0.9.0", "10Gi");
    world.resize(0, "100Gi", "100Gi");
    world.resize(1, "100Gi", "100Gi");
    world.children.claims.pop();
    assert_eq!(world.quota(), 2 * GIB);
}

#[test]
fn mistyped_size_is_forgotten_while_no_volume_exists() {
    let mut world = World::new("0.9.0", "20Ti");
    let cluster = world.cluster();
    world.children.claims.push(manifests::claim(
        &cluster,
        "data-demo-0",
        cluster.sizes.storage_bytes,
    ));
    assert_eq!(record(&world.cluster(), &world.children, &Observation::default()), None);
    world.object.spec.storage.size.0 = "20Gi".to_owned();
    assert_eq!(world.cluster().quota.bytes, 4 * GIB);
}

#[test]
fn operator_upgrade_keeps_the_quota_and_the_template() {
    for tag in OLD_TAGS.into_iter().chain(NEW_TAGS) {
        for (quota, expected) in [("2Gi", 2 * GIB), ("2048Mi", 2 * GIB), ("4Gi", 4 * GIB)] {
            let mut world = World::of_operator_0_8(tag, "100Gi", quota);
            let template = world.template();
            assert_eq!(world.quota(), expected);
            assert_eq!((world.restarts, world.template()), (0, template), "{tag} {quota}");
        }
    }
}

#[test]
fn only_members_that_need_the_flag_restart_for_a_quota() {
    let restarts = |mut world: World| {
        ["3Gi", "2Gi", "5Gi"].map(|quota| {
            world.restarts = 0;
            world.set_quota(Some(quota));
            assert_eq!(quantity(world.quota()), quota);
            world.restarts
        })
    };
    for tag in OLD_TAGS {
        assert_eq!(restarts(World::running(tag, "1Gi")), [3, 3, 3], "{tag}");
    }
    for tag in NEW_TAGS {
        assert_eq!(restarts(World::running(tag, "1Gi")), [0, 0, 0], "{tag}");
        assert_eq!(restarts(World::of_operator_0_8(tag, "1Gi", "2Gi")), [3, 0, 0], "{tag}");
    }
}

#[test]
fn old_members_get_a_quota_that_changes_before_their_first_response() {
    let mut world = World::new("stable", "4Gi");
    world.reconcile();
    world.grow("8Gi");
    assert_eq!((world.quota(), world.restarts), (2 * GIB, 3));
}

#[test]
fn way_back_after_a_growth_restarts_each_member_once() {
    let mut world = World::of_operator_0_8("0.8.0", "10Gi", "2Gi");
    world.set_quota(None);
    assert_eq!((world.quota(), world.restarts), (2 * GIB, 0));
    world.set_tag("0.9.0");
    world.settle();
    world.grow("100Gi");
    assert_eq!((world.quota(), world.restarts), (20 * GIB, 3));

    world.set_quota(Some("20Gi"));
    assert_eq!((world.quota(), world.restarts), (20 * GIB, 3));
    world.set_tag("0.8.0");
    assert_eq!((world.quota(), world.restarts), (20 * GIB, 6));
    assert_eq!(world.cluster().desired.template, world.hash_of_operator_0_8());
}

#[test]
fn operator_rollback_restarts_no_member_of_a_new_cluster() {
    for quota in [None, Some("4Gi")] {
        let mut world = World::new("0.9.0", "1Gi");
        world.set_quota(quota);
        world.settle();
        world.grow("100Gi");
        world.settle();
        assert_eq!(world.cluster().desired.template, world.hash_of_operator_0_8());
    }
}

#[test]
fn operator_rollback_restarts_new_members_once_the_grown_quota_is_in_the_spec() {
    let mut world = World::running("0.9.0", "1Gi");
    world.grow("100Gi");
    world.set_quota(Some("20Gi"));
    assert_eq!((world.quota(), world.restarts), (20 * GIB, 0));
    assert_ne!(world.cluster().desired.template, world.hash_of_operator_0_8());
}

#[test]
fn roll_keeps_a_waiting_raise_out_of_the_flag_unless_the_members_need_it() {
    for (tag, expected) in
        [("0.9.1", 2 * GIB), ("latest", 2 * GIB), ("stable", 80 * GIB), ("0.8.0", 80 * GIB)]
    {
        let mut world = World::running("0.9.0", "10Gi");
        world.object.status = typed(json!({"quotaBytes": "2Gi"}));
        world.set_quota(Some("80Gi"));
        world.set_tag(tag);
        assert_eq!(world.quota(), 80 * GIB);
        assert_eq!(flag_bytes(&world.template().spec.unwrap()), Some(expected), "{tag}");
    }
}

#[test]
fn waiting_raise_is_described_until_all_members_have_it() {
    let world = World::running("0.9.0", "100Gi");
    let mut seen = world.observe();
    let status = |db_size_quota| StatusResponse { db_size_quota, ..Default::default() };
    seen.replies.statuses = BTreeMap::from([(0, status(20 << 30)), (1, status(4 << 30))]);
    let text = waiting_raise(&world.cluster(), &seen).unwrap();
    assert!(text.contains("quota of 4Gi") && text.contains("raise to 20Gi"), "{text}");
    seen.replies.statuses.insert(1, status(20 << 30));
    assert_eq!(waiting_raise(&world.cluster(), &seen), None);
}

#[test]
fn quota_beyond_the_next_volume_warns_until_the_spec_has_the_size() {
    let mut world = World::running("0.9.0", "10Gi");
    assert_eq!(world.warning(LiveData::Bytes(0)), None);
    // An autoresizer grows the volumes.
    (0..REPLICAS).for_each(|at| world.resize(at, "100Gi", "100Gi"));
    assert_eq!(world.quota(), 20 * GIB);
    let warning = world.warning(LiveData::Bytes(0)).unwrap();
    assert!(warning.ends_with("raise storage.size to 100Gi"), "{warning}");
    world.grow("100Gi");
    assert_eq!(world.warning(LiveData::Bytes(0)), None);
}

#[test]
fn removed_quota_leaves_room_for_the_data() {
    for (quota, data_mib, expected_mib) in [
        ("2Gi", Some(1), 204),
        ("2Gi", Some(300), 600),
        ("2Gi", Some(1500), 2048),
        ("200Gi", Some(300), 600),
        ("2Gi", None, 2048),
    ] {
        // The operator may or may not have recorded the quota before its removal.
        for is_recorded in [false, true] {
            let mut world = World::of_operator_0_8("0.9.0", "1Gi", quota);
            if is_recorded {
                world.settle();
            }
            data_mib.into_iter().for_each(|mib| world.report_data(mib * MIB));
            world.set_quota(None);
            assert_eq!(world.quota(), expected_mib * MIB, "{quota} {data_mib:?}");
            world.report_data(0);
            assert_eq!(world.quota(), expected_mib * MIB, "the quota has followed the data");
        }
    }
}

#[test]
fn restored_or_adopted_data_keeps_only_the_room_that_it_needs() {
    let restored = || {
        let mut world = World::new("0.9.0", "1Gi");
        world.object.spec.bootstrap =
            typed(json!({"fromBackup": {"backupRef": {"name": "saved"}}}));
        world
    };
    let adopted = || {
        let mut world = World::of_operator_0_8("0.9.0", "1Gi", "2Gi");
        world.adopt();
        world.set_quota(None);
        world
    };
    for (data_mib, expected_mib) in [(50, 204), (153, 204), (154, 308), (600, 1200), (1500, 2048)] {
        for mut world in [restored(), adopted()] {
            assert_eq!((world.quota(), world.warning(LiveData::Unknown)), (2 * GIB, None));
            // The status may describe the data before a restore.
            world.report_data(0);
            assert_eq!(world.quota(), 2 * GIB);

            world.data_bytes = Some(data_mib * MIB);
            assert_eq!(world.quota(), expected_mib * MIB, "{data_mib}");
            assert_eq!(world.warning(LiveData::Bytes(0)).is_some(), expected_mib > 204);
            world.data_bytes = Some(0);
            assert_eq!((world.quota(), world.restarts), (expected_mib * MIB, 0), "{data_mib}");
        }
    }
}

#[test]
fn old_members_keep_the_former_default_after_a_restore_until_their_upgrade() {
    let mut world = World::new("0.8.0", "1Gi");
    world.object.spec.bootstrap = typed(json!({"fromBackup": {"backupRef": {"name": "saved"}}}));
    world.data_bytes = Some(MIB);
    assert_eq!((world.quota(), world.restarts), (2 * GIB, 0));
    assert!(world.warning(LiveData::Unreported).is_some());
    world.set_tag("0.9.0");
    assert_eq!((world.quota(), world.warning(LiveData::Bytes(0))), (204 * MIB, None));
}

#[test]
fn restore_in_place_keeps_the_derived_quota() {
    // A restore under the same name leaves one new PVC beside the former ones.
    for (grown_to, first, lasting) in
        [("1Gi", 2 * GIB, 204 * MIB), ("5Gi", 2 * GIB, GIB), ("100Gi", 20 * GIB, 20 * GIB)]
    {
        let mut world = World::running("0.9.0", grown_to);
        world.object.spec.storage.size.0 = "1Gi".to_owned();
        let former = world.children.claims.iter().map(|claim| claim.metadata.clone());
        let restored = manifests::claims::staged(&world.cluster(), 1, "request", 0);
        world.children = Children {
            own_claims: former.collect(),
            claims: vec![restored],
            ..Children::default()
        };
        let cluster = world.cluster();
        assert_eq!(cluster.quota.bytes, first);
        assert_eq!(cluster.quota.provisional.map_or(first, |bounds| bounds.settle(0)), lasting);
    }
}

#[test]
fn start_from_newest_keeps_the_former_default_unless_it_is_empty() {
    for (source, revision, expected) in
        [(Some("1.db"), Some(7), 2 * GIB), (None, None, 2 * GIB), (None, Some(1), 204 * MIB)]
    {
        let source = source.map(str::to_owned);
        let phase = BootstrapPhase::Complete;
        let reported = Some(BootstrapStatus { phase, source, revision, ..Default::default() });
        let mut limits = Limits::default();
        limits.quota.is_restored = Bootstrap { reported, ..Default::default() }.may_have_restored();
        assert_eq!(validate(&World::new("0.9.0", "1Gi").object, limits).quota.bytes, expected);
    }
}

#[test]
fn status_has_the_lowest_reported_quota_and_keeps_it_without_members() {
    let world = World::running("0.9.0", "100Gi");
    let previous = Quantity("3Gi".to_owned());
    let shown = |seen: &Observation| for_status(&world.cluster(), seen, Some(&previous)).unwrap().0;
    assert_eq!(shown(&Observation::default()), "20Gi");
    let mut seen = world.observe();
    assert_eq!(shown(&seen), "3Gi");
    let status = |db_size_quota| StatusResponse { db_size_quota, ..Default::default() };
    seen.replies.statuses = BTreeMap::from([(0, status(20 << 30)), (1, status(4 << 30))]);
    assert_eq!(shown(&seen), "4Gi");
}

/// Each event comes after a few reconciles, so it may meet a roll or a member without a record.
#[test]
fn derived_quota_never_falls_and_restarts_no_new_member() {
    for seed in 0..40 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let tags = [NEW_TAGS, OLD_TAGS].concat();
        let changes_images = seed % 2 == 1;
        let mut world = World::running(tags[rng.usize(..2)], "1Gi");
        let mut volume_gib = 1;
        let mut highest = 0;
        for _ in 0..12 {
            match rng.u8(..8) {
                0 | 1 => {
                    volume_gib *= 2;
                    world.grow(&format!("{volume_gib}Gi"));
                }
                2 => world.resize(rng.usize(..REPLICAS), "1Gi", "1Gi"),
                3 => drop(world.children.claims.remove(rng.usize(..REPLICAS))),
                4 => world.children.set = None,
                5 => world.adopt(),
                6 if changes_images => world.set_tag(tags[rng.usize(..tags.len())]),
                _ => {
                    world.object.spec.hibernated ^= true;
                    world.children.pods.clear();
                }
            }
            for _ in 0..rng.u8(1..4) {
                let quota = world.cluster().quota.bytes;
                assert!(quota >= highest, "seed {seed}: {quota} after {highest}");
                assert!(quota <= quota_for_volume(volume_gib * GIB), "seed {seed}: {quota}");
                highest = quota;
                world.reconcile();
            }
        }
        world.object.spec.hibernated = false;
        world.grow(&format!("{volume_gib}Gi"));
        assert_eq!(world.quota(), quota_for_volume(volume_gib * GIB), "seed {seed}");
        assert!(changes_images || world.restarts == 0, "seed {seed}");
    }
}

//! The sizes that the operator chooses for PVCs, and the status that reports them.

use std::time::Duration;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use quorate_proto::jobs::{Fault, Report};
use serde_json::json;

use super::report::{LATE_AFTER, LiveData, RestoreNeed, STORAGE_LIMITED, Volumes};
use super::restore::Remedy;
use super::*;
use crate::api::keys::{CLUSTER_UID_LABEL, REQUESTED_BYTES};
use crate::api::v1alpha1::{ClusterStatus, Store};
use crate::backup::Outcome;
use crate::cluster::apply::sizes::Change;
use crate::cluster::children::Children;
use crate::cluster::inventory::Shortage;
use crate::cluster::manifests::{self, jobs};
use crate::cluster::prepare::validate::{Limits, validate};
use crate::conditions::condition;

pub(crate) fn growing(size: &str, max_size: Option<&str>) -> QuorateCluster {
    let spec = json!({"storage": {"size": size, "maxSize": max_size}});
    QuorateCluster::new("demo", serde_json::from_value(spec).unwrap())
}

/// Returns a bound PVC. `is_raised` says that the operator has made its request.
pub(crate) fn claim(requested: &str, capacity: &str, is_raised: bool) -> PersistentVolumeClaim {
    let noted = bytes(&Quantity(requested.to_owned())).unwrap().to_string();
    let annotations = if is_raised { json!({REQUESTED_BYTES: noted}) } else { json!({}) };
    let claim = json!({
        "metadata": {"name": "data-demo-0", "labels": {CLUSTER_UID_LABEL: ""}, "annotations": annotations},
        "spec": {"resources": {"requests": {"storage": requested}}},
        "status": {"capacity": {"storage": capacity}},
    });
    serde_json::from_value(claim).unwrap()
}

/// A cluster with its PVCs, whose status the tests carry from one reconcile to the next.
struct Fixture {
    object: QuorateCluster,
    children: Children,
    enforced_quota_bytes: Option<u64>,
    now: Timestamp,
}

impl Fixture {
    fn new(size: &str, max_size: Option<&str>) -> Self {
        let children = Children { claims: vec![claim(size, size, false)], ..Children::default() };
        Self {
            object: growing(size, max_size),
            children,
            enforced_quota_bytes: None,
            now: Timestamp::UNIX_EPOCH,
        }
    }

    fn cluster(&self) -> Cluster {
        validate(&self.object, Limits::of(&self.children, ""))
    }

    fn with_volumes<T>(&self, live: LiveData, read: impl FnOnce(&Volumes) -> T) -> T {
        let (cluster, status) = (&self.cluster(), &self.object.status_or_default());
        read(&Volumes {
            cluster,
            children: &self.children,
            live,
            enforced_quota_bytes: self.enforced_quota_bytes,
            status,
            now: self.now,
        })
    }

    /// Writes the status. Returns the reason of the condition, or an empty text.
    fn report(&mut self, live: LiveData, refusal: Option<&str>) -> &'static str {
        let (storage, found) = self.with_volumes(live, |volumes| {
            (volumes.record(RestoreNeed::default()), volumes.finding(refusal))
        });
        let reason = found.as_ref().map_or("", |found| found.reason);
        let limited = found.map(|found| condition(&[], None, STORAGE_LIMITED, found, self.now));
        let conditions = limited.into_iter().collect();
        self.object.status =
            Some(ClusterStatus { storage, conditions, ..ClusterStatus::default() });
        reason
    }

    /// Returns the size that the reconcile after this live data requests.
    fn size_after(&mut self, live_mib: u64) -> String {
        self.report(live(live_mib), None);
        let cluster = self.cluster();
        let size = cluster.size_text(cluster.sizes.storage_bytes).0;
        assert_eq!(self.object.status_or_default().storage.unwrap().size.0, size);
        size
    }

    fn change(&self) -> Option<Change> {
        Change::of(&self.cluster(), &self.children.claims[0])
    }
}

fn live(mib: u64) -> LiveData {
    LiveData::Bytes(mib * MIB)
}

// --- Growth --------------------------------------------------------------------------------------------------------

#[test]
fn volumes_double_at_half_of_their_quota_up_to_the_max_size() {
    for (size, max_size, live_mib, expected) in [
        ("10Gi", Some("100Gi"), 1024, "10Gi"),
        ("10Gi", Some("100Gi"), 1025, "20Gi"),
        ("10Gi", Some("100Gi"), 4097, "80Gi"),
        ("10Gi", Some("15G"), 1025, "15G"),
        ("10G", Some("100Gi"), 1025, "19Gi"),
        ("100Mi", Some("1Gi"), 11, "200Mi"),
        ("10Gi", Some("100Gi"), u64::MAX / MIB, "100Gi"),
        ("10Gi", None, 2000, "10Gi"),
    ] {
        let mut fixture = Fixture::new(size, max_size);
        // Neither a second reconcile nor a deletion changes the result.
        let sizes = [live_mib, live_mib, 0].map(|mib| fixture.size_after(mib));
        assert_eq!(sizes, [expected; 3], "{size} {max_size:?} {live_mib}");
    }
}

#[test]
fn explicit_quota_ends_the_growth() {
    let mut fixture = Fixture::new("1Gi", Some("100Gi"));
    fixture.object.spec.config.quota_bytes = Some(Quantity("1Gi".to_owned()));
    assert_eq!([110, 1024].map(|mib| fixture.size_after(mib)), ["2Gi", "5Gi"]);
    fixture.children.claims = vec![claim("5Gi", "5Gi", true)];
    assert_eq!(fixture.report(live(513), None), "QuotaIsFixed");
    fixture.object.spec.config.quota_bytes = None;
    assert_eq!(fixture.report(live(513), None), "");
    assert_eq!(fixture.size_after(513), "10Gi");
}

#[test]
fn mistyped_size_comes_down_to_the_size_that_the_data_needs() {
    let mut fixture = Fixture::new("10Gi", Some("100Gi"));
    assert_eq!(fixture.size_after(1025), "20Gi");
    fixture.children.claims = vec![claim("20Gi", "10Gi", true)];
    assert_eq!(fixture.change(), None, "a pending growth is no mistake");

    fixture.object.spec.storage.size.0 = "90Gi".to_owned();
    assert_eq!(fixture.size_after(0), "90Gi");
    fixture.children.claims = vec![claim("90Gi", "10Gi", true)];
    fixture.object.spec.storage.size.0 = "9Gi".to_owned();
    assert_eq!(fixture.size_after(0), "20Gi");
    assert_eq!(fixture.change(), Some(Change::Lower { from_bytes: 90 * GIB }));

    fixture.object.spec.storage.max_size = Some(Quantity("15Gi".to_owned()));
    assert_eq!(fixture.size_after(2000), "15Gi");
}

#[test]
fn autoresizer_keeps_its_space_and_sets_the_size_of_new_members() {
    let mut fixture = Fixture::new("10Gi", Some("20Gi"));
    fixture.children.claims = vec![claim("15Gi", "15Gi", false), claim("10Gi", "10Gi", false)];
    assert_eq!((fixture.size_after(0).as_str(), fixture.change()), ("10Gi", None));
    fixture.children.claims.pop();
    assert_eq!(fixture.size_after(1025), "15Gi");

    fixture.children.claims = vec![claim("50Gi", "50Gi", false)];
    assert_eq!((fixture.size_after(3000).as_str(), fixture.change()), ("20Gi", None));
    assert_eq!(fixture.report(live(3000), None), "", "the volumes have the room");
}

#[test]
fn wrong_sizes_change_no_request_and_keep_the_record() {
    for (size, max_size, expected) in [
        ("20Ti", Some("100Gi"), "storage.maxSize 100Gi is less than storage.size 20Ti"),
        ("10Gi", Some("100GB"), "storage.maxSize \"100GB\" is not a size like 8Gi"),
        ("10Gi", Some("15Gi"), "storage.maxSize 15Gi is less than the 20Gi that the disks have"),
        ("10Gi", None, "storage.size 10Gi is less than the 20Gi that the disks have"),
    ] {
        let mut fixture = Fixture::new("10Gi", Some("100Gi"));
        fixture.size_after(1025);
        fixture.children.claims = vec![claim("20Gi", "20Gi", true)];
        fixture.children.set =
            serde_json::from_value(manifests::stateful_set(&fixture.cluster(), 3, 0)).unwrap();
        fixture.object.spec = growing(size, max_size).spec;
        let errors = fixture.cluster().validation_errors;
        assert!(errors[0].starts_with(expected), "{errors:?}");
        fixture.report(live(9000), None);
        let size = fixture.object.status_or_default().storage.unwrap().size.0;
        assert_eq!((size.as_str(), fixture.change()), ("20Gi", None));
    }
}

// --- The condition -------------------------------------------------------------------------------------------------

#[test]
fn late_expansion_is_reported_until_it_arrives() {
    let mut fixture = Fixture::new("10Gi", Some("100Gi"));
    fixture.size_after(1025);
    fixture.children.claims = vec![claim("20Gi", "10Gi", true)];
    let pause = |fixture: &Fixture| fixture.with_volumes(live(1025), |volumes| volumes.pause());
    assert_eq!(fixture.report(live(1025), None), "");
    assert_eq!(pause(&fixture), Some(Duration::from_mins(10)));
    assert_eq!(fixture.report(live(1537), None), "ExpansionLate", "the data is faster");

    fixture.now += LATE_AFTER + SignedDuration::from_secs(1);
    assert_eq!((fixture.report(live(1025), None), pause(&fixture)), ("ExpansionLate", None));
    fixture.object.spec.hibernated = true;
    assert_eq!(fixture.report(LiveData::Unknown, None), "");
    fixture.object.spec.hibernated = false;
    assert_eq!(fixture.report(live(1025), None), "", "the wait begins again");
    assert_eq!(fixture.cluster().sizes.storage_bytes, 20 * GIB);

    fixture.now += LATE_AFTER;
    fixture.children.claims = vec![claim("20Gi", "20Gi", true)];
    assert_eq!((fixture.report(live(1025), None), pause(&fixture)), ("", None));
}

#[test]
fn quota_that_does_not_follow_the_volumes_is_a_late_expansion() {
    let mut fixture = Fixture::new("20Gi", Some("100Gi"));
    fixture.enforced_quota_bytes = Some(2 * GIB);
    assert_eq!([1025, 1537].map(|mib| fixture.report(live(mib), None)), ["", "ExpansionLate"]);
    fixture.now += LATE_AFTER;
    assert_eq!(fixture.report(live(1025), None), "ExpansionLate");
    fixture.enforced_quota_bytes = Some(4 * GIB);
    assert_eq!(fixture.report(live(1537), None), "");
}

#[test]
fn refused_expansion_is_reported_and_repeated() {
    let mut fixture = Fixture::new("10Gi", Some("100Gi"));
    fixture.size_after(1025);
    for (hours, minutes) in [(0, 1), (24, 10)] {
        fixture.now += SignedDuration::from_hours(hours);
        assert_eq!(fixture.report(live(1025), Some("forbidden")), "ExpansionRefused");
        let pause = fixture.with_volumes(live(1025), |volumes| volumes.pause());
        assert_eq!(pause, Some(Duration::from_mins(minutes)));
    }
    let mut failed = json!(claim("20Gi", "10Gi", true));
    failed["status"]["allocatedResourceStatuses"] =
        json!({"storage": "ControllerResizeInfeasible"});
    failed["status"]["conditions"] =
        json!([{"type": "ControllerResizeError", "status": "True", "message": "pool is full"}]);
    fixture.children.claims = vec![serde_json::from_value(failed).unwrap()];
    let found = fixture.with_volumes(live(1025), |volumes| volumes.finding(None)).unwrap();
    let (cause, remedy) = found.message.split_once("; ").expect("the message has a remedy");
    assert_eq!(cause, "the storage driver cannot expand data-demo-0 (pool is full)");
    assert!(remedy.contains("lower storage.maxSize"), "{remedy}");
    fixture.children.claims = vec![claim("20Gi", "20Gi", true)];
    assert_eq!(fixture.report(live(1025), None), "");
}

#[test]
fn reached_max_size_is_reported_while_the_data_needs_more() {
    let mut fixture = Fixture::new("10Gi", Some("10Gi"));
    for (data, expected) in [
        (live(1024), ""),
        (live(1025), "MaxSizeReached"),
        (live(1000), "MaxSizeReached"),
        (LiveData::Unknown, "MaxSizeReached"),
        (live(900), ""),
        (LiveData::Unknown, ""),
        (LiveData::Unreported, "OldImage"),
        (live(0), ""),
    ] {
        assert_eq!(fixture.report(data, None), expected, "{data:?}");
    }
    let mut fixed = Fixture::new("10Gi", None);
    assert_eq!([live(2000), LiveData::Unreported].map(|data| fixed.report(data, None)), ["", ""]);
}

#[test]
fn idle_cluster_wakes_exactly_when_its_status_would_change() {
    for (max_size, live_mib, expected) in [
        (Some("100Gi"), 5, 0..GIB + 1),
        (Some("10Gi"), 5, 0..GIB + 1),
        (Some("10Gi"), 1500, GIB / 10 * 9 + 1..u64::MAX),
        (None, 1500, 0..u64::MAX),
    ] {
        let mut fixture = Fixture::new("10Gi", max_size);
        fixture.report(live(live_mib), None);
        let found = fixture
            .with_volumes(live(live_mib), |volumes| (volumes.calm_live_bytes(), volumes.pause()));
        assert_eq!(found, (expected, None), "{max_size:?} {live_mib}");
    }
}

// --- Restores ------------------------------------------------------------------------------------------------------

#[test]
fn restore_gets_a_volume_for_its_data_or_waits() {
    let record = |gib: u64| Some(Remedy::Record { size_bytes: gib * GIB });
    let data = |mib: u64| Shortage::Quota { data_bytes: mib * MIB };
    for (max_size, shortage, expected) in [
        (Some("100Gi"), data(160), record(2)),
        (Some("100Gi"), data(5000), record(64)),
        (Some("100Gi"), data(20 << 10), record(100)),
        (Some("100Gi"), data(21 << 10), None),
        (Some("100Gi"), Shortage::Disk { volume_bytes: GIB }, record(2)),
        (Some("1Gi"), Shortage::Disk { volume_bytes: GIB }, None),
        (None, data(2049), None),
        (None, Shortage::Disk { volume_bytes: GIB / 2 }, Some(Remedy::Retry)),
    ] {
        let mut fixture = Fixture::new("1Gi", max_size);
        let remedy = shortage.remedy(&fixture.cluster());
        let field = if max_size.is_some() { "raise storage.maxSize" } else { "raise storage.size" };
        match (&remedy, expected) {
            (Remedy::Wait(advice), None) => assert!(advice.contains(field), "{advice}"),
            (_, expected) => assert_eq!(Some(&remedy), expected.as_ref(), "{shortage:?}"),
        }
        let Remedy::Record { size_bytes } = remedy else { continue };

        // Only the restored PVC gets the size, and only while the restore goes on.
        for (goes_on, shortage, expected) in
            [(true, Some(shortage), size_bytes), (true, None, size_bytes), (false, None, GIB)]
        {
            let need = RestoreNeed { goes_on, shortage };
            let storage = fixture.with_volumes(LiveData::Unknown, |volumes| volumes.record(need));
            fixture.object.status = Some(ClusterStatus { storage, ..ClusterStatus::default() });
            let cluster = fixture.cluster();
            assert_eq!((cluster.sizes.restore_bytes, cluster.sizes.storage_bytes), (expected, GIB));
            assert!(shortage.is_none_or(|shortage| shortage.remedy(&cluster) == Remedy::Retry));
        }
        // The other members get the size of the restored PVC.
        let size = quantity(size_bytes);
        fixture.children.claims = vec![claim(&size, &size, false)];
        assert_eq!(fixture.cluster().sizes.storage_bytes, size_bytes);
    }
}

#[test]
fn data_that_took_writes_in_release_0_8_is_still_restored() {
    for (size, quota, expected) in
        [("100Mi", None, 2 * GIB), ("1Gi", Some("8Gi"), 8 * GIB), ("50Gi", None, 10 * GIB)]
    {
        let mut fixture = Fixture::new(size, None);
        fixture.object.spec.config.quota_bytes = quota.map(|text| Quantity(text.to_owned()));
        let cluster = fixture.cluster();
        assert_eq!(
            cluster.data_bytes_max(cluster.sizes.restore_bytes),
            expected,
            "{size} {quota:?}"
        );
    }
}

#[test]
fn full_scratch_space_counts_only_on_the_restored_volume() {
    let target = serde_json::from_value(json!({"s3": {"bucket": "b"}})).unwrap();
    let shortage = |max_size, fault| {
        let mut object = growing("1Gi", max_size);
        object.spec.config.quota_bytes = Some(Quantity("2Gi".to_owned()));
        let cluster = validate(&object, Limits::default());
        let job: Job = jobs::restoring(&cluster, &object, Store::plain(&target), "saved");
        Outcome { failure: Some(Report::failure(fault, "")), ..Outcome::default() }.shortage(&job)
    };
    let disk = Some(Shortage::Disk { volume_bytes: GIB });
    assert_eq!(shortage(Some("100Gi"), Fault::FullScratch), disk);
    assert_eq!(shortage(None, Fault::FullScratch), None);
    assert_eq!(shortage(None, Fault::TooLarge), disk);
    assert_eq!(shortage(Some("100Gi"), Fault::Denied), None);
}

#[test]
fn restored_data_gets_the_quota_of_its_volume_if_the_job_has_checked_it() {
    for (max_size, tag, expected) in [
        (Some("100Gi"), "0.9.0", 204 * MIB),
        (Some("100Gi"), "0.8.0", 2 * GIB),
        (Some("1Gi"), "0.9.0", 2 * GIB),
        (None, "0.9.0", 2 * GIB),
    ] {
        let mut fixture = Fixture::new("1Gi", max_size);
        let spec = &mut fixture.object.spec;
        spec.pods.image.tag = Some(tag.to_owned());
        spec.bootstrap.from_backup =
            serde_json::from_value(json!({"backupRef": {"name": "b"}})).unwrap();
        assert_eq!(fixture.cluster().quota.bytes, expected, "{max_size:?} {tag}");
    }
}

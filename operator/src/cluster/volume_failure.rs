//! Tells since when a member's data volume has failed to attach or mount. Pure.
//!
//! A failure that lasts for `repair.after` lets the status offer a recovery, which deletes the PVC. So a doubt must
//! always make the failure look shorter, and never longer.
//!
//! Kubernetes reports such failures only as Events, which cannot measure that time:
//!
//! - An Event belongs to one pod, and expires after an hour. `Multi-Attach error` is reported only once.
//! - A repeated Event has only its first and its last time, and the volume may have worked in between.
//! - No Event reports a successful mount. But the kubelet mounts all volumes before it creates the pod's sandbox or
//!   pulls its image, so any news of those later stages proves a mount.
//! - While another volume of the pod fails, such as a missing Secret, the kubelet reaches no later stage, so no proof can
//!   appear. But the kubelet repeats each failed mount. If only the other volume still fails, the data volume may work.
//!
//! The operator therefore records the first failure on the PVC, and removes the record at the first proof of a mount.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt as _;
use serde::{Deserialize, Serialize};

use super::children::pod_condition;
use crate::api::keys::VOLUME_FAILURE;
use crate::pods::Occurrence;

/// A healthy pod may need this long to attach its volume. The kubelet also repeats a failed mount within this time,
/// because its longest pause is about two minutes.
const ATTEMPT_TIME_MAX: SignedDuration = SignedDuration::from_mins(5);
/// The age at which the operator renews [`VolumeFailure::confirmed`].
const CONFIRM_INTERVAL: SignedDuration = SignedDuration::from_mins(5);
/// The longest time without a confirmation after which a record still applies to another pod. During a longer outage of
/// the operator, a pod may have mounted the volume and vanished with all its Events.
const UNCONFIRMED_TIME_MAX: SignedDuration = SignedDuration::from_mins(15);

const FAILED_MOUNT: &str = "FailedMount";
const FAILED_ATTACH: &str = "FailedAttachVolume";
const ATTACHED: &str = "SuccessfulAttachVolume";
/// The reasons of the Events that the kubelet reports only after it has mounted all volumes of a pod.
const AFTER_MOUNT: [&str; 11] = [
    "FailedCreatePodSandBox",
    "FailedPodSandBoxStatus",
    "SandboxChanged",
    "Pulling",
    "Pulled",
    "ErrImageNeverPull",
    "InspectFailed",
    "Created",
    "Started",
    "Failed",
    "BackOff",
];

/// The record on a PVC whose volume has failed, and has not been mounted since.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct VolumeFailure {
    pub(crate) since: Timestamp,
    /// A recent time at which the operator found no proof of a mount.
    confirmed: Timestamp,
    /// The UID of the last pod for which the volume has failed.
    pod: String,
    is_attach_failure: bool,
    /// The words of Kubernetes.
    pub(crate) note: String,
}

impl VolumeFailure {
    pub(crate) fn annotation(&self) -> String {
        serde_json::to_string(self).expect("the record has string keys")
    }

    pub(crate) fn noted_on(claim: &PersistentVolumeClaim) -> Option<Self> {
        serde_json::from_str(claim.annotations().get(VOLUME_FAILURE)?).ok()
    }
}

/// The facts about one data volume.
pub(super) struct History<'a> {
    pub(super) pod: &'a Pod,
    pub(super) claim: &'a PersistentVolumeClaim,
    /// The Events of the pod, and of earlier pods with its name.
    pub(super) events: &'a [Occurrence],
    pub(super) now: Timestamp,
}

impl History<'_> {
    /// Returns the next record of the PVC.
    pub(super) fn failure(&self) -> Option<VolumeFailure> {
        let noted = VolumeFailure::noted_on(self.claim).filter(|noted| self.still_applies(noted));

        // The operator may have seen a mount of which no Event tells. The Events of an earlier pod must not revive the
        // failure before that mount, so only the record carries a failure from one pod to the next.
        let failures = Vec::from_iter(self.data_failures().filter(|event| {
            self.is_present_pod(&event.uid)
                && event.last > self.last_success(event.reason == FAILED_ATTACH)
        }));
        let latest = failures.iter().max_by_key(|event| event.last);
        let first = failures.iter().filter_map(|event| self.first_certain_time(event)).min();
        let first = first.or(latest.map(|event| event.last));
        let since = first.into_iter().chain(noted.as_ref().map(|noted| noted.since)).min()?;

        // Each change of the record is a write, which triggers another reconcile.
        let confirmed = noted.as_ref().map(|noted| noted.confirmed);
        let confirmed = confirmed
            .filter(|time| self.now.duration_since(*time) < CONFIRM_INTERVAL)
            .unwrap_or(self.now);
        let failure = match latest {
            Some(latest) => VolumeFailure {
                since,
                confirmed,
                pod: latest.uid.clone(),
                is_attach_failure: latest.reason == FAILED_ATTACH,
                note: latest.note.clone(),
            },
            None => VolumeFailure { confirmed, ..noted? },
        };
        (self.overtaken_by(&failure) <= ATTEMPT_TIME_MAX).then_some(failure)
    }

    /// Returns whether a recorded failure is what keeps the present pod from running.
    pub(super) fn is_obstacle(&self, failure: &VolumeFailure) -> bool {
        // A new pod may be about to mount the volume.
        let scheduled =
            pod_condition(self.pod, "PodScheduled").filter(|found| found.status == "True");
        let scheduled = scheduled.and_then(|found| found.last_transition_time.as_ref());
        let had_its_chance = self.is_present_pod(&failure.pod)
            || scheduled.is_some_and(|time| self.now.duration_since(time.0) > ATTEMPT_TIME_MAX);
        had_its_chance && self.overtaken_by(failure).is_zero()
    }

    /// Returns whether nothing suggests that the volume has worked since a recorded failure began.
    fn still_applies(&self, noted: &VolumeFailure) -> bool {
        // The present pod repeats its failure and so ends a doubt. An earlier pod cannot.
        let is_recent = self.now.duration_since(noted.confirmed) < UNCONFIRMED_TIME_MAX;
        let is_heritable = is_recent && self.overtaken_by(noted).is_zero();
        noted.since > self.last_success(noted.is_attach_failure)
            && (is_heritable || self.is_present_pod(&noted.pod))
    }

    /// Returns the earliest time of an Event after which the volume cannot have worked unnoticed.
    fn first_certain_time(&self, event: &Occurrence) -> Option<Timestamp> {
        let worked = self.last_success(event.reason == FAILED_ATTACH);
        let is_certain =
            |time: &Timestamp| *time > worked && Some(*time) >= self.last_other_failure();
        [event.first, event.last].into_iter().find(is_certain)
    }

    /// Returns for how long another volume has kept failing after the last failed mount of the data volume.
    fn overtaken_by(&self, failure: &VolumeFailure) -> SignedDuration {
        // Kubernetes does not repeat a failure to attach, and reports its end by an Event.
        let Some(other) = self.last_other_failure().filter(|_| !failure.is_attach_failure) else {
            return SignedDuration::ZERO;
        };
        let of_pod = self.data_failures().filter(|event| event.uid == failure.pod);
        let last = of_pod.map(|event| event.last).max().unwrap_or(failure.since);
        other.duration_since(last).max(SignedDuration::ZERO)
    }

    fn last_other_failure(&self) -> Option<Timestamp> {
        let is_other =
            |event: &&Occurrence| event.reason == FAILED_MOUNT && !self.names_volume(event);
        self.events.iter().filter(is_other).map(|event| event.last).max()
    }

    fn is_present_pod(&self, uid: &str) -> bool {
        self.pod.metadata.uid.as_deref() == Some(uid)
    }

    fn data_failures(&self) -> impl Iterator<Item = &Occurrence> {
        let is_failure =
            |event: &&Occurrence| [FAILED_MOUNT, FAILED_ATTACH].contains(&&*event.reason);
        self.events.iter().filter(is_failure).filter(|event| self.names_volume(event))
    }

    /// Returns whether an Event is about the data volume. Kubernetes calls that volume by the name of its PersistentVolume.
    fn names_volume(&self, event: &Occurrence) -> bool {
        let volume = self.claim.spec.as_ref().and_then(|spec| spec.volume_name.as_ref());
        volume.is_some_and(|name| event.note.contains(&format!("for volume \"{name}\"")))
    }

    /// Returns the time up to which all failures of this kind are over. A volume with a corrupt file system attaches to
    /// each new node, so an attachment ends only a failure to attach.
    fn last_success(&self, is_attach_failure: bool) -> Timestamp {
        let proves_success = |event: &&Occurrence| {
            let proves_attachment = event.reason == ATTACHED && self.names_volume(event);
            AFTER_MOUNT.contains(&&*event.reason) || is_attach_failure && proves_attachment
        };
        let mut times =
            Vec::from_iter(self.events.iter().filter(proves_success).map(|event| event.last));

        // The kubelet drops Events that come too often, so the pod's status counts too.
        let status = self.pod.status.clone().unwrap_or_default();
        let containers =
            status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
        for state in
            containers.flat_map(|container| container.state.iter().chain(&container.last_state))
        {
            let exit = state.terminated.as_ref().and_then(|exit| exit.finished_at.as_ref());
            times.extend(exit.map(|time| time.0));
            times.extend(state.running.as_ref().map(|_| Timestamp::MAX));
        }
        let sandbox = pod_condition(self.pod, "PodReadyToStartContainers");
        times.extend(sandbox.filter(|found| found.status == "True").map(|_| Timestamp::MAX));

        // An earlier PVC may have been bound to the same PersistentVolume.
        let created = self.claim.creation_timestamp();
        times
            .extend(created.and_then(|time| time.0.checked_sub(SignedDuration::from_secs(1)).ok()));
        times.into_iter().max().unwrap_or(Timestamp::MIN)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    // These texts are those of Kubernetes 1.34.
    const DATA: (&str, &str) =
        (FAILED_MOUNT, r#"MountVolume.MountDevice failed for volume "pv1" : bad superblock"#);
    const MAP: (&str, &str) = (
        FAILED_MOUNT,
        r#"MountVolume.SetUp failed for volume "start" : failed to sync configmap cache"#,
    );
    const HELD: (&str, &str) = (
        FAILED_ATTACH,
        r#"Multi-Attach error for volume "pv1" Volume is already used by pod(s) x"#,
    );
    const FREED: (&str, &str) = (ATTACHED, r#"AttachVolume.Attach succeeded for volume "pv1" "#);
    const NO_ADDRESS: (&str, &str) =
        ("FailedCreatePodSandBox", "no IP addresses available in range set");

    fn at(minute: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_mins(minute)
    }

    /// A PVC with its present pod. Times are minutes.
    struct Member {
        pod: Pod,
        claim: PersistentVolumeClaim,
        /// The Events that the last reconcile has seen. An earlier pod leaves its Events here for an hour.
        events: Vec<Occurrence>,
    }

    impl Member {
        fn new() -> Self {
            let claim = from_value(json!({"metadata": {}, "spec": {"volumeName": "pv1"}})).unwrap();
            let mut member = Self { pod: Pod::default(), claim, events: Vec::new() };
            member.replace_pod("first", 0, json!([]));
            member
        }

        fn replace_pod(&mut self, uid: &str, minute: i64, containers: Value) {
            let scheduled =
                json!({"type": "PodScheduled", "status": "True", "lastTransitionTime": at(minute)});
            let status = json!({"conditions": [scheduled], "containerStatuses": containers});
            self.pod = from_value(json!({"metadata": {"uid": uid}, "status": status})).unwrap();
        }

        /// Reconciles with these Events of the present pod. Returns the minute since which the volume blocks that pod.
        fn blocked_since(
            &mut self,
            minute: i64,
            events: &[((&str, &str), i64, i64)],
        ) -> Option<i64> {
            let uid = self.pod.uid().unwrap();
            self.events.retain(|event| event.uid != uid && event.last > at(minute - 60));
            self.events.extend(events.iter().map(|((reason, note), first, last)| Occurrence {
                uid: uid.clone(),
                reason: (*reason).to_owned(),
                note: (*note).to_owned(),
                first: at(*first),
                last: at(*last),
            }));
            let Self { pod, claim, events } = self;
            let history = History { pod, claim, events, now: at(minute) };
            let failure = history.failure();
            let obstacle = failure.clone().filter(|failure| history.is_obstacle(failure));
            self.claim.metadata.annotations =
                failure.map(|failure| [(VOLUME_FAILURE.to_owned(), failure.annotation())].into());
            obstacle.map(|failure| failure.since.as_second() / 60)
        }
    }

    #[test]
    fn only_a_lasting_failure_of_the_data_volume_counts() {
        for (events, expected) in [
            (&[(DATA, 1, 19)][..], Some(1)),
            (&[(MAP, 1, 1), (DATA, 2, 19)], Some(2)),
            (&[(HELD, 1, 1), (MAP, 2, 19)], Some(1)),
            (&[(MAP, 1, 19)], None),
            (&[(MAP, 1, 1), (NO_ADDRESS, 2, 19)], None),
            (&[(DATA, 1, 1), (NO_ADDRESS, 2, 19)], None),
            (&[(DATA, 1, 1), (MAP, 1, 19)], None),
            (&[(HELD, 1, 1), (FREED, 6, 6)], None),
        ] {
            assert_eq!(Member::new().blocked_since(20, events), expected, "{events:?}");
        }
    }

    #[test]
    fn failure_outlasts_its_event_and_its_pod() {
        let mut member = Member::new();
        assert_eq!(member.blocked_since(2, &[(HELD, 1, 1)]), Some(1));
        assert_eq!(member.blocked_since(90, &[]), Some(1));
        member.replace_pod("second", 91, json!([]));
        assert_eq!(member.blocked_since(91, &[]), None, "the new pod may still mount the volume");
        assert_eq!(member.blocked_since(91, &[(HELD, 91, 91)]), Some(1));
        member.replace_pod("third", 92, json!([]));
        assert_eq!(member.blocked_since(94, &[]), None, "a healthy attachment may be this slow");
        assert_eq!(member.blocked_since(98, &[]), Some(1));
        assert_eq!(member.blocked_since(99, &[(NO_ADDRESS, 99, 99)]), None);
        assert_eq!(member.blocked_since(200, &[]), None, "the proof of the mount has expired");
    }

    #[test]
    fn failure_that_another_volume_has_overtaken_does_not_return() {
        for minute in [4, 59] {
            let mut member = Member::new();
            assert_eq!(member.blocked_since(1, &[(DATA, 1, 1), (MAP, 1, 1)]), Some(1));
            assert_eq!(member.blocked_since(minute, &[(DATA, 1, 1), (MAP, 1, minute)]), None);
            let next = minute + 1;
            member.replace_pod("drained", next, json!([]));
            assert_eq!(member.blocked_since(next, &[(HELD, next, next)]), Some(next));
        }

        // After a reboot of the node, the same pod repeats its first Event.
        let mut member = Member::new();
        assert_eq!(member.blocked_since(1, &[(DATA, 1, 1), (MAP, 1, 1)]), Some(1));
        assert_eq!(member.blocked_since(30, &[(DATA, 1, 1), (MAP, 1, 30)]), None);
        assert_eq!(member.blocked_since(40, &[(DATA, 1, 40), (MAP, 1, 38)]), Some(40));
    }

    #[test]
    fn event_of_an_earlier_pod_revives_no_failure() {
        let mut member = Member::new();
        assert_eq!(member.blocked_since(1, &[(DATA, 1, 1)]), Some(1));
        // The kubelet has dropped the Events about this start.
        member.replace_pod("first", 0, json!([{"name": "quorate", "state": {"running": {}}}]));
        assert_eq!(member.blocked_since(3, &[(DATA, 1, 1)]), None);
        member.replace_pod("second", 30, json!([]));
        assert_eq!(member.blocked_since(30, &[(HELD, 30, 30)]), Some(30));
    }

    #[test]
    fn attachment_ends_no_failure_to_mount() {
        let mut member = Member::new();
        assert_eq!(member.blocked_since(2, &[(FREED, 1, 1), (DATA, 2, 2)]), Some(2));
        member.replace_pod("second", 5, json!([]));
        assert_eq!(member.blocked_since(6, &[(FREED, 5, 5), (DATA, 6, 6)]), Some(2));
    }

    #[test]
    fn time_before_the_failure_never_counts() {
        // One Event stands for a failure before the server ran, and for another one long after its exit.
        let mut member = Member::new();
        assert_eq!(member.blocked_since(2, &[(DATA, 1, 1)]), Some(1));
        let exit = json!({"terminated": {"exitCode": 0, "finishedAt": at(10)}});
        member.replace_pod("first", 0, json!([{"name": "quorate", "lastState": exit}]));
        assert_eq!(member.blocked_since(30, &[(DATA, 1, 29)]), Some(29));
        assert_eq!(member.blocked_since(40, &[(DATA, 1, 39)]), Some(29));

        // Other pods may have mounted the volume while the operator was down.
        member.replace_pod("later", 300, json!([]));
        assert_eq!(member.blocked_since(302, &[(DATA, 301, 301)]), Some(301));
    }
}

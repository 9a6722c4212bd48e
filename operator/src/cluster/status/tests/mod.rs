//! Checks the conditions and phases that describe the members.

mod advice;

use serde_json::json;

use super::*;
use crate::cluster::decide::wait::Wait;
use crate::cluster::manifests::tests::object;
use crate::cluster::observed::{Claim, Recovery, Report, Set};
use crate::cluster::observed::{Disk, Member, Observed, Pod};
use crate::cluster::prepare::validate::{Limits, validate};

fn next_status(situation: &Situation, old: &ClusterStatus) -> ClusterStatus {
    health::describe(&Situation { old, ..*situation })
}

/// Returns the status of a cluster of three that served, and from which no member answers now.
fn silent(plan: &Plan, members: Vec<Member>) -> ClusterStatus {
    let member = |name| json!({"name": name, "id": "1", "role": "Follower", "healthy": true});
    let old = ["demo-0", "demo-1", "demo-2"].map(member);
    let old = json!({"phase": "Ready", "members": old});
    let set =
        Set { replicas: 3, template: String::new(), settled_template: None, is_current: true };
    let situation = Situation {
        remarks: &Remarks::default(),
        old: &ClusterStatus::default(),
        cluster: &validate(&object(), Limits::default()),
        observed: &Observed { set: Some(set), members, ..Observed::default() },
        plan,
        failures: &[],
        generation: None,
        operator: "",
        now: Timestamp::UNIX_EPOCH,
    };
    next_status(&situation, &serde_json::from_value(old).unwrap())
}

/// Three members that serve with an outdated template.
pub(crate) fn outdated() -> Observed {
    let mut observed =
        Observed { cluster_id: Some(Id(9)), has_quorum: true, ..Observed::default() };
    for ordinal in 0..3 {
        let id = Id(ordinal.into());
        observed.members.push(Member { id, ordinal: Some(ordinal), is_learner: false });
        let pod = Pod {
            uid: String::new(),
            template: "old".to_owned(),
            created_at: Timestamp::UNIX_EPOCH,
            is_running: true,
            is_ready: true,
            is_terminating: false,
            disk: Disk::Fine,
            node_lost_since: None,
            node: None,
            tag: None,
            obstacle: None,
        };
        observed.pods.insert(ordinal, pod);
        let report = Report {
            cluster: Id(9),
            member: id,
            leader: Some(Id(0)),
            is_learner: false,
            term: 1,
            last_log: (0, 0),
            applied: 1,
            db_size: 1,
            is_full: false,
        };
        observed.reports.insert(ordinal, report);
    }
    observed
}

fn after_ready(cluster: &Cluster, observed: &Observed, plan: &Plan, minute: i64) -> ClusterStatus {
    let now = Timestamp::UNIX_EPOCH + SignedDuration::from_mins(minute);
    let situation = Situation {
        remarks: &Remarks::default(),
        old: &ClusterStatus::default(),
        cluster,
        observed,
        plan,
        failures: &[],
        generation: None,
        operator: "",
        now,
    };
    next_status(&situation, &serde_json::from_value(json!({"phase": "Ready"})).unwrap())
}

#[test]
fn promoted_member_counts_before_its_probe() {
    let cluster = validate(&object(), Limits::default());
    let mut observed = outdated();
    observed.members.pop();
    for (unready, is_available) in [(1, true), (0, false)] {
        observed.pods.get_mut(&unready).unwrap().is_ready = false;
        let status = after_ready(&cluster, &observed, &Plan::Wait(Wait::Controller), 0);
        assert_eq!(status.is("Available"), is_available);
    }
}

#[test]
fn cluster_that_was_refused_or_paused_before_it_formed_is_still_new() {
    let cluster = validate(&object(), Limits::default());
    // The first member answers the operator, but has not passed its readiness probe yet.
    let mut observed = outdated();
    observed.members.truncate(1);
    observed.reports.retain(|ordinal, _| *ordinal == 0);
    observed.pods.retain(|ordinal, _| *ordinal == 0);
    let pod = observed.pods.get_mut(&0).unwrap();
    pod.template.clone_from(&cluster.desired.template);
    pod.is_ready = false;
    let situation = Situation {
        remarks: &Remarks::default(),
        old: &ClusterStatus::default(),
        cluster: &cluster,
        observed: &observed,
        plan: &Plan::Wait(Wait::Pod { ordinal: 0 }),
        failures: &[],
        generation: None,
        operator: "",
        now: Timestamp::UNIX_EPOCH,
    };
    for phase in ["Refused", "Paused"] {
        for (id, expected) in [(None, ("Creating", false)), (Some("9"), ("NoQuorum", true))] {
            let old = serde_json::from_value(json!({"phase": phase, "clusterID": id})).unwrap();
            let status = next_status(&situation, &old);
            assert_eq!((status.phase.as_deref().unwrap(), status.is("Degraded")), expected);
        }
    }
}

#[test]
fn only_a_failing_restart_is_degraded() {
    let cluster = validate(&object(), Limits::default());
    let alarms = |wait: Wait, minute, change: &dyn Fn(&mut Observed)| {
        let mut observed = outdated();
        observed.reports.remove(&2);
        change(&mut observed);
        let status = after_ready(&cluster, &observed, &Plan::Wait(wait), minute);
        let is_calm = status.phase.as_deref() == Some("Updating")
            && !status.conditions[0].message.contains("kubectl");
        assert_ne!(is_calm, status.is("Degraded"), "{status:?}");
        !is_calm
    };
    fn pod(observed: &mut Observed) -> &mut Pod {
        observed.pods.get_mut(&2).unwrap()
    }
    let renew = |it: &mut Observed| pod(it).template.clone_from(&cluster.desired.template);
    let updated = || Wait::Updated { ordinal: 2 };
    assert!(!alarms(Wait::Pod { ordinal: 2 }, 0, &|it| pod(it).is_terminating = true));
    assert!(!alarms(Wait::Controller, 0, &|it| drop(it.pods.remove(&2))));
    assert!(!alarms(updated(), 4, &renew));
    assert!(!alarms(Wait::Connection { from: 0, to: 2 }, 0, &|it| *it = outdated()));

    assert!(alarms(updated(), 5, &renew), "the pod starts for too long");
    assert!(alarms(Wait::Quorum { ordinal: 1 }, 0, &|_| ()), "the member was not restarted");
    assert!(alarms(updated(), 0, &|it| {
        renew(it);
        pod(it).obstacle = Some("no such image".to_owned());
    }));
}

#[test]
fn restart_stays_routine_if_the_spec_changes_again() {
    let cluster = validate(&object(), Limits::default());
    let desired = cluster.desired.template.as_str();
    // The StatefulSet has the former template back, still offers the overtaken one, or offers the desired one.
    for (template, settled) in [("old", None), ("overtaken", Some("old")), (desired, Some("old"))] {
        let is_degraded = |pod_template: &str, minute| {
            let mut observed = outdated();
            observed.set = Some(Set {
                replicas: 3,
                template: template.to_owned(),
                settled_template: settled.map(str::to_owned),
                is_current: true,
            });
            observed.reports.remove(&2);
            observed.pods.get_mut(&2).unwrap().template = pod_template.to_owned();
            after_ready(&cluster, &observed, &Plan::Wait(Wait::OtherOperator), minute)
                .is("Degraded")
        };
        assert!(!is_degraded("overtaken", 0), "{template}");
        assert!(is_degraded("overtaken", 5), "the pod starts for too long");
        assert!(is_degraded("old", 0), "the operator has not restarted the member");
    }
}

/// Returns two voters that await a roll, and a third pod that has no node.
fn without_third_node() -> Observed {
    let mut observed = outdated();
    let template = String::new();
    observed.set = Some(Set { replicas: 3, template, settled_template: None, is_current: true });
    observed.members.pop();
    observed.reports.remove(&2);
    let pod = observed.pods.get_mut(&2).unwrap();
    (pod.is_running, pod.is_ready) = (false, false);
    pod.obstacle = Some("0/2 nodes are available".to_owned());
    observed
}

#[test]
fn planned_step_hides_no_obstacle() {
    let cluster = validate(&object(), Limits::default());
    let mut joining = without_third_node();
    joining.members.push(Member { id: Id(2), ordinal: Some(2), is_learner: true });
    let waits = [
        Wait::Pod { ordinal: 2 },
        Wait::Updated { ordinal: 1 },
        Wait::Controller,
        Wait::Learner { ordinal: 2 },
    ];
    for plan in waits.map(Plan::Wait).into_iter().chain([Plan::Do(Step::OfferTemplate)]) {
        for (observed, minute) in
            [(&without_third_node(), 0), (&without_third_node(), 1), (&joining, 1)]
        {
            let status = after_ready(&cluster, observed, &plan, minute);
            let [ready, _, _, degraded] = &status.conditions[..] else { panic!("{status:?}") };
            let names_it = |text: &str| text.contains("demo-2 cannot run: 0/2 nodes");
            assert!(names_it(&ready.message) && !ready.message.contains("restarts"), "{ready:?}");
            assert_eq!(
                status.is("Degraded") && names_it(&degraded.message),
                minute == 1,
                "{plan:?}"
            );
        }
    }
}

#[test]
fn failed_apply_hides_no_rollback() {
    let rolled_back = Wait::RolledBack { message: String::new() };
    let certificate =
        Wait::Security { reason: "CertificateProblem", message: String::new(), needs_help: true };
    for (wait, shown) in [(rolled_back, "DiskRolledBack"), (certificate, "ApplyFailed")] {
        let situation = Situation {
            remarks: &Remarks::default(),
            old: &ClusterStatus::default(),
            cluster: &validate(&object(), Limits::default()),
            observed: &Observed { has_quorum: false, ..outdated() },
            plan: &Plan::Wait(wait),
            failures: &["a webhook has denied the request".to_owned()],
            generation: None,
            operator: "",
            now: Timestamp::UNIX_EPOCH,
        };
        let ready = &next_status(&situation, &ClusterStatus::default()).conditions[0];
        assert!(ready.reason == shown && ready.message.contains("webhook"), "{ready:?}");
    }
}

#[test]
fn foreign_process_gives_no_cluster_id() {
    let lost = Recovery { cluster: Id(8), survivor: 0, created_at: Timestamp::UNIX_EPOCH };
    let live = Pod { is_ready: false, ..outdated().pods[&0].clone() };
    let terminating = Pod { is_terminating: true, ..live.clone() };
    let on_lost_node = Pod { node_lost_since: Some(Timestamp::UNIX_EPOCH), ..live.clone() };
    // Member 0 of cluster 9 responds at the pod's IP address. Without a recovery, the PVC is adopted.
    for (recovery, member, pod, expected) in [
        (Some(&lost), Some(Id(7)), &live, Some(Id(8))),
        (Some(&lost), Some(Id(0)), &live, Some(Id(9))),
        (Some(&lost), None, &live, Some(Id(9))),
        (None, Some(Id(7)), &terminating, None),
        (None, Some(Id(7)), &on_lost_node, None),
        (None, Some(Id(0)), &on_lost_node, Some(Id(9))),
        (None, Some(Id(7)), &live, Some(Id(9))),
    ] {
        let claim =
            Claim { uid: String::new(), foreign: None, member, tag: None, is_terminating: false };
        let observed = Observed {
            cluster_id: recovery.map(|it| it.cluster),
            recovery: recovery.cloned(),
            claims: [(0, claim)].into(),
            pods: [(0, pod.clone())].into(),
            reports: [(0, outdated().reports[&0].clone())].into(),
            ..Observed::default()
        };
        assert_eq!(cluster_id(&observed), expected, "{observed:?}");
    }
}

#[test]
fn foreign_alarm_is_not_reported() {
    let cluster = validate(&object(), Limits::default());
    for (id, is_reported) in [(9, true), (8, false)] {
        let mut observed = outdated();
        let full = Report { cluster: Id(id), is_full: true, ..observed.reports[&2].clone() };
        observed.reports.insert(2, full);
        let ready = &after_ready(&cluster, &observed, &Plan::Settled, 0).conditions[0];
        assert_eq!(ready.reason == "OutOfSpace", is_reported, "{ready:?}");
    }
}

#[test]
fn hanging_disks_hold_a_recovery_open() {
    let mut cluster = validate(&object(), Limits::default());
    cluster.desired.recover = Some(Id(9));
    let created_at = Timestamp::UNIX_EPOCH - SignedDuration::from_secs(1);
    let recovery = Some(Recovery { cluster: Id(9), survivor: 2, created_at });
    let mut observed = Observed { has_quorum: false, recovery, ..outdated() };
    observed.reports.get_mut(&2).unwrap().leader = None;
    assert!(!observed.is_recovery_declined());
    let wait = Plan::Wait(Wait::NoQuorum { lost_cluster: Some(Id(9)) });
    let ready = &after_ready(&cluster, &observed, &wait, 0).conditions[0];
    assert!(ready.message.contains("disks hang: demo-0, demo-1;"), "{ready:?}");
    observed.reports.values_mut().for_each(|report| report.leader = None);
    assert!(observed.is_recovery_declined(), "enough voters run for a quorum");
}

#[test]
fn hibernated_replaces_ready_once_pods_are_gone() {
    let mut cluster = validate(&object(), Limits::default());
    cluster.desired.hibernated = true;
    let ready = |status: &ClusterStatus| status.conditions.iter().any(|it| it.type_ == "Ready");
    let stopping = Observed { reports: Default::default(), ..outdated() };
    let stopping = after_ready(&cluster, &stopping, &Plan::Settled, 0);
    assert!(ready(&stopping) && !stopping.is("Hibernated") && !stopping.is("Degraded"));
    let asleep = after_ready(&cluster, &Observed::default(), &Plan::Settled, 0);
    assert!(!ready(&asleep) && asleep.is("Hibernated") && !asleep.is("Stalled"));
    cluster.validation_errors.push("a validation error".to_owned());
    let refused = after_ready(&cluster, &Observed::default(), &Plan::Settled, 0);
    assert!(ready(&refused) && refused.is("Stalled"));
}

#[test]
fn small_storage_only_adds_a_condition() {
    let sized = |size: &str, quota: &str| {
        let mut object = object();
        object.spec.storage.size.0 = size.to_owned();
        object.spec.config.quota_bytes = serde_json::from_value(quota.into()).unwrap();
        after_ready(&validate(&object, Limits::default()), &outdated(), &Plan::Settled, 0)
    };
    let mut small = sized("8Gi", "2Gi");
    assert!(small.is("SmallStorage") && small.is("Ready") && !small.is("Degraded"));
    let warning = small.conditions.pop().unwrap();
    assert!(warning.message.ends_with("raise storage.size to 10Gi"), "{warning:?}");
    assert_eq!(small, sized("10Gi", "2Gi"));
    for (size, quota) in [("8Gi", "1536Mi"), ("10G", "2G"), ("large", "2Gi"), ("8Gi", "-1")] {
        assert!(!sized(size, quota).is("SmallStorage"), "{size} for {quota}");
    }
}

#[test]
fn only_failing_scaling_is_degraded() {
    let cluster = validate(&object(), Limits::default());
    let phase = |plan: Plan, second, change: &dyn Fn(&mut Observed)| {
        let mut observed = outdated();
        observed
            .pods
            .values_mut()
            .for_each(|pod| pod.template.clone_from(&cluster.desired.template));
        observed.pods.get_mut(&2).unwrap().is_ready = false;
        change(&mut observed);
        let step = json!({"what": "promote", "since": Timestamp::UNIX_EPOCH, "by": ""});
        let old = serde_json::from_value(json!({"phase": "Scaling", "operation": step})).unwrap();
        let situation = Situation {
            remarks: &Remarks::default(),
            old: &ClusterStatus::default(),
            cluster: &cluster,
            observed: &observed,
            plan: &plan,
            failures: &[],
            generation: None,
            operator: "",
            now: Timestamp::from_second(second).unwrap(),
        };
        let new = next_status(&situation, &next_status(&situation, &old));
        assert_ne!(new.is("Degraded"), new.phase.as_deref() == Some("Scaling"));
        new.phase.unwrap()
    };
    let removal = |ordinal| Plan::Do(Step::RemoveMember { ordinal, id: Id(7) });
    assert_eq!(phase(Plan::Settled, 5, &|_| ()), "Scaling");
    assert_eq!(phase(removal(3), 5, &|_| ()), "Scaling");
    assert_eq!(phase(removal(2), 5, &|_| ()), "Repairing");
    assert_eq!(phase(Plan::Settled, 90, &|_| ()), "Degraded");
    assert_eq!(
        phase(Plan::Settled, 5, &|observed| observed.reports.retain(|at, _| *at != 1)),
        "Degraded"
    );
}

#[test]
fn only_slow_waking_is_degraded() {
    let cluster = validate(&object(), Limits::default());
    let mut old = serde_json::from_value(json!({"phase": "Hibernated"})).unwrap();
    for (minute, phase) in [(0, "Starting"), (4, "Starting"), (5, "NoQuorum")] {
        let situation = Situation {
            remarks: &Remarks::default(),
            old: &ClusterStatus::default(),
            cluster: &cluster,
            observed: &Observed { reports: Default::default(), has_quorum: false, ..outdated() },
            plan: &Plan::Wait(Wait::NoQuorum { lost_cluster: None }),
            failures: &[],
            generation: None,
            operator: "",
            now: Timestamp::UNIX_EPOCH + SignedDuration::from_mins(minute),
        };
        old = next_status(&situation, &old);
        assert_eq!((old.phase.as_deref(), old.is("Degraded")), (Some(phase), minute == 5));
    }
}

#[test]
fn lost_node_shows_with_its_repair_time() {
    let mut observed = outdated();
    observed.reports.remove(&1);
    let pod = observed.pods.get_mut(&1).unwrap();
    pod.node = Some("n2".to_owned());
    pod.node_lost_since = Some(Timestamp::UNIX_EPOCH);
    let status = after_ready(&validate(&object(), Limits::default()), &observed, &Plan::Settled, 1);
    assert_eq!(
        status.conditions[0].message,
        "waiting for a member to answer: demo-1 on node n2 lost its node at 1970-01-01T00:00:00Z, and the operator \
         replaces it at 1970-01-01T00:10:00Z"
    );
}

#[test]
fn lasting_failures_end_available() {
    let ready =
        after_ready(&validate(&object(), Limits::default()), &outdated(), &Plan::Settled, 0);
    let first = after_failure(&ready, None, "forbidden", Timestamp::UNIX_EPOCH);
    assert!(first.is("Available") && !first.is("Ready") && first.phase != ready.phase);
    assert!(
        !after_failure(&first, None, "forbidden", Timestamp::from_second(30).unwrap())
            .is("Available")
    );
}

#[test]
fn total_outage_is_degraded() {
    let status = silent(&Plan::Wait(Wait::NoQuorum { lost_cluster: None }), Vec::new());
    let degraded = &status.conditions[3];
    let found = (&*degraded.status, &*degraded.reason, &*degraded.message);
    assert_eq!(found, ("True", "NoQuorum", "0 of 3 members serve"));
}

#[test]
fn settled_cluster_explains_missing_pod() {
    let member = Member { id: Id(1), ordinal: Some(0), is_learner: false };
    let ready = &silent(&Plan::Settled, vec![member]).conditions[0];
    assert!(ready.message.contains("describe sts demo"), "{}", ready.message);
}

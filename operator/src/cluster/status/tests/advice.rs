//! Checks the messages about pods that stay down, and about a user's requests that wait.

use super::*;

/// Returns the message of `Ready` for a cluster of three in which these pods cannot mount their volumes.
fn message_with_blocked(ordinals: &[u32], plan: Plan, change: impl FnOnce(&mut Cluster)) -> String {
    message_with_overdue(ordinals, &[], plan, change)
}

fn message_with_overdue(
    ordinals: &[u32],
    finalizers: &[&str],
    plan: Plan,
    change: impl FnOnce(&mut Cluster),
) -> String {
    let mut cluster = validate(&object(), Limits::default());
    change(&mut cluster);
    let mut observed = outdated();
    let mut remarks = Remarks::default();
    for ordinal in 0..3 {
        let member = Some(Id(ordinal.into()));
        observed.claims.insert(
            ordinal,
            Claim { uid: String::new(), foreign: None, member, tag: None, is_terminating: false },
        );
        observed.pods.get_mut(&ordinal).unwrap().template.clone_from(&cluster.desired.template);
    }
    for ordinal in ordinals {
        observed.reports.remove(ordinal);
        let obstacle = Some(format!("volume {ordinal} is missing"));
        remarks.overdue.insert(
            *ordinal,
            crate::cluster::state::Overdue {
                since: Timestamp::UNIX_EPOCH,
                obstacle,
                is_blocked: finalizers.is_empty(),
                finalizers: finalizers.iter().map(|name| (*name).to_owned()).collect(),
            },
        );
    }
    observed.has_quorum = ordinals.len() < 2;
    observed
        .reports
        .values_mut()
        .for_each(|report| report.leader = report.leader.filter(|_| ordinals.len() < 2));
    if ordinals.len() == 3 {
        observed.members.clear();
    }
    let old = &serde_json::from_value(json!({"phase": "Ready"})).unwrap();
    let now = Timestamp::UNIX_EPOCH;
    let situation = Situation {
        cluster: &cluster,
        observed: &observed,
        plan: &plan,
        failures: &[],
        remarks: &remarks,
        old,
        generation: None,
        operator: "",
        now,
    };
    health::describe(&situation).conditions.remove(0).message
}

#[test]
fn long_outage_names_its_obstacle_and_a_way_out() {
    let no_quorum = |lost_cluster| Plan::Wait(Wait::NoQuorum { lost_cluster });
    for (ordinals, plan, expected) in [
        (
            &[1][..],
            Plan::Settled,
            &["volume 1 is missing", "PVC data-demo-1", "replace-member=1`"][..],
        ),
        (
            &[1],
            Plan::Wait(Wait::Quorum { ordinal: 2 }),
            &["volume 1 is missing", "replace-member=1`"],
        ),
        (
            &[0, 2],
            no_quorum(Some(Id(9))),
            &[
                "volume 0 is",
                "volume 2 is",
                "recover-quorum=9`",
                "deletes the PVCs data-demo-0, data-demo-2;",
            ],
        ),
        (&[0, 2], no_quorum(None), &["volume 0 is", "delete pvc/"]),
        (&[0, 1, 2], no_quorum(None), &["volume 1 is", "kubectl quorate restore demo"]),
    ] {
        let message = message_with_blocked(ordinals, plan, |_| ());
        assert!(expected.iter().all(|words| message.contains(words)), "{message}");
    }
    assert_eq!(message_with_blocked(&[], Plan::Settled, |_| ()), "all 3 members serve");
}

#[test]
fn wait_for_a_silent_member_names_its_logs() {
    let cluster = validate(&object(), Limits::default());
    let mut observed = outdated();
    observed.reports.remove(&1);
    let waits = [Wait::Pod { ordinal: 1 }, Wait::Quorum { ordinal: 2 }];
    for plan in waits.map(Plan::Wait).into_iter().chain([Plan::Settled]) {
        let status = after_ready(&cluster, &observed, &plan, 1);
        let message = &status.conditions[0].message;
        assert!(message.contains("logs demo-1`"), "{message}");
    }
}

#[test]
fn request_without_effect_is_explained() {
    let waiting = || Plan::Wait(Wait::NoQuorum { lost_cluster: None });
    let mistyped =
        message_with_blocked(&[0, 2], waiting(), |cluster| cluster.desired.recover = Some(Id(8)));
    assert!(mistyped.contains("names 8, and this cluster has the ID 9"), "{mistyped}");
    let early = message_with_blocked(&[0, 2], waiting(), |cluster| {
        cluster.desired.replace_member = Some(Id(2))
    });
    assert!(early.contains("replace-member waits for a quorum"), "{early}");
}

#[test]
fn held_pod_names_its_finalizer_and_costs_no_claim() {
    for (ordinals, plan) in [
        (&[1][..], Plan::Settled),
        (&[1], Plan::Do(Step::DeletePod { ordinal: 1, uid: String::new() })),
        (&[1, 2], Plan::Wait(Wait::NoQuorum { lost_cluster: None })),
    ] {
        let message = message_with_overdue(ordinals, &["example.com/hold"], plan, |_| ());
        assert!(message.contains("demo-1 is held by the finalizer example.com/hold"), "{message}");
        assert!(
            !message.contains("replace-member") && !message.contains("delete pvc"),
            "{message}"
        );
    }
}

#[test]
fn planned_replacement_is_never_degraded() {
    let mut cluster = validate(&object(), Limits::default());
    cluster.desired.replace_member = Some(Id(2));
    cluster.desired.template = "old".to_owned();
    let mut observed = outdated();
    observed.set = Some(Set {
        replicas: 3,
        template: "old".to_owned(),
        settled_template: None,
        is_current: true,
    });
    let mut old: ClusterStatus = serde_json::from_value(json!({"phase": "Ready"})).unwrap();
    let mut reconcile = |observed: &Observed, plan: Plan, second: i64| {
        let situation = Situation {
            cluster: &cluster,
            observed,
            plan: &plan,
            failures: &[],
            remarks: &Remarks {
                obstacle: Some("the PVC is being deleted".to_owned()),
                ..Remarks::default()
            },
            old: &old,
            generation: None,
            operator: "",
            now: Timestamp::from_second(3600 + second).unwrap(),
        };
        old = health::describe(&situation);
        (old.phase.clone().unwrap(), old.is("Degraded"))
    };
    let calm = ("Scaling".to_owned(), false);
    assert_eq!(
        reconcile(&observed, Plan::Do(Step::RemoveMember { ordinal: 2, id: Id(2) }), 0),
        calm
    );
    observed.members.pop();
    observed.reports.remove(&2);
    observed.pods.get_mut(&2).unwrap().is_running = false;
    assert_eq!(
        reconcile(&observed, Plan::Do(Step::DeletePod { ordinal: 2, uid: String::new() }), 1),
        calm
    );
    observed.pods.remove(&2);
    assert_eq!(reconcile(&observed, Plan::Wait(Wait::Disk { ordinal: 2 }), 2), calm);
    assert!(
        reconcile(&observed, Plan::Wait(Wait::Disk { ordinal: 2 }), 60).1,
        "a stuck replacement is hidden"
    );
}

#[test]
fn waiting_replacement_names_the_member_that_it_waits_for() {
    let replace = |cluster: &mut Cluster| cluster.desired.replace_member = Some(Id(1));
    let words = "replace-member waits for demo-2, and demo-1 keeps serving";
    let waiting = message_with_blocked(&[2], Plan::Wait(Wait::Quorum { ordinal: 1 }), replace);
    assert_eq!(waiting.matches(words).count(), 1, "{waiting}");
    let removal = Plan::Do(Step::RemoveMember { ordinal: 1, id: Id(1) });
    assert!(!message_with_blocked(&[2], removal, replace).contains("keeps serving"));
}

#[test]
fn only_a_lasting_refusal_of_a_removal_is_quoted() {
    let step = Step::RemoveMember { ordinal: 2, id: Id(2) };
    let since = Timestamp::UNIX_EPOCH;
    let operation =
        json!({"what": step.to_string(), "since": since, "by": "", "error": "too early"});
    let old = json!({"phase": "Scaling", "operation": operation, "refusedSince": since});
    let old = serde_json::from_value(old).unwrap();
    let message = |second| {
        let situation = Situation {
            remarks: &Remarks::default(),
            old: &old,
            cluster: &validate(&object(), Limits::default()),
            observed: &outdated(),
            plan: &Plan::Do(step.clone()),
            failures: &[],
            generation: None,
            operator: "",
            now: Timestamp::from_second(second).unwrap(),
        };
        health::describe(&situation).conditions.remove(0).message
    };
    assert_eq!(message(14), "remove member 2 with the ID 2");
    assert_eq!(message(15), "cannot remove member 2 with the ID 2: too early");
}

#[test]
fn old_release_names_the_way_up_until_the_upgrade() {
    let mut seen =
        Observation { job_release: JobRelease::Old("0.5.0".to_owned()), ..Observation::default() };
    seen.observed.risks.old_tag = Some("0.7.0".to_owned());
    let members = release(&seen).unwrap();
    assert!(members.is_true && members.message.contains("tag 0.7.0 is older than release 0.8"));
    assert!(members.message.contains("set `hibernated: true`"), "{}", members.message);

    seen.observed.risks.old_tag = None;
    let jobs = release(&seen).unwrap();
    assert!(jobs.is_true && jobs.message.ends_with("raise or remove jobs.image.tag"));

    seen.job_release = JobRelease::Supported;
    assert!(release(&seen).is_none());
}

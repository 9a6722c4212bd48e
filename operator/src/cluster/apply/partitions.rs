//! Moves the clients away from a member that a partition has cut off, while the other members have a quorum.
//!
//! A client of the Service keeps its one connection, so its requests would fail until the partition ends. The member
//! cannot end that by itself, because it cannot tell a partition from a lost quorum. Without a quorum, clients gain nothing
//! from another member, and would lose their serializable reads. The operator asks all members, so it can tell the two apart.
//!
//! It uses the first two stages of a [departure](super::departures): the pod leaves the Service, and once kube-proxy has
//! seen that, the member is asked to move its clients. The wait in between also outlasts an election.
//!
//! Both stages act only on a minority, while a quorum of other members is in the Service. The member keeps no state of the
//! request, and its pod returns to the Service as soon as the member has a leader, or the others lose their quorum.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::{SignedDuration, Timestamp};

use super::departures::{can_move_clients, noted_time};
use crate::api::keys::{LEFT_SERVICE_ANNOTATION, MOVE_CLIENTS};
use crate::cluster::children::{pod_condition, server_status};
use crate::cluster::observed::{Member, Observed, Ordinal, quorum};

/// The shortest time between two requests to the same member.
const REPEAT_PAUSE_MIN: SignedDuration = SignedDuration::from_secs(10);

/// Returns the voters that respond to the operator but serve no client, if a quorum of other voters serves.
///
/// Most such members have no leader. If only the packets to the leader are lost, a member still names that leader, and
/// only its readiness probe reveals the partition.
pub(crate) fn cut_off(observed: &Observed) -> BTreeSet<Ordinal> {
    let pod = |voter: &Member| observed.pods.get(&voter.ordinal?);
    let serves =
        |voter: &&Member| observed.is_healthy(voter) && pod(voter).is_some_and(|pod| pod.is_ready);
    // The quorum that a copied cluster reports may be the original's.
    let has_quorum_elsewhere = observed.has_quorum
        && observed.copied_from.is_none()
        && observed.voters().filter(serves).count() >= quorum(observed.voters().count());
    let is_cut_off = |voter: &&Member| {
        let found = observed.report(voter).zip(pod(voter).filter(|pod| !pod.is_terminating));
        found.is_some_and(|(report, pod)| report.leader.is_none() || !pod.is_ready)
    };
    let voters = observed.voters().filter(|_| has_quorum_elsewhere);
    voters.filter(is_cut_off).filter_map(|voter| voter.ordinal).collect()
}

/// Returns whether the member of a cut-off pod has to be asked now to move its clients.
///
/// A load balancer may take longer than `drain_s` to drop the pod, and then sends some clients back. So the request is
/// repeated, with pauses that double. A partition of a day therefore costs about fifteen writes.
pub(crate) fn is_move_due(pod: &Pod, drain_s: i64, now: Timestamp) -> bool {
    let Some(left) = left_service(pod).filter(|_| can_move_clients(pod)) else { return false };
    match noted_time(pod, MOVE_CLIENTS).filter(|asked| *asked >= left) {
        None => now.duration_since(left).as_secs() >= drain_s,
        Some(asked) => {
            now.duration_since(asked) >= asked.duration_since(left).max(REPEAT_PAUSE_MIN)
        }
    }
}

/// Returns since when a pod has been out of the Service, by its label or by its readiness.
///
/// A server that has not been ready since its start has no clients of the Service, so it does not count.
fn left_service(pod: &Pod) -> Option<Timestamp> {
    let unready = || {
        let started = server_status(pod)?.state.as_ref()?.running.as_ref()?.started_at.as_ref()?;
        let ready = pod_condition(pod, "Ready").filter(|ready| ready.status == "False")?;
        Some(ready.last_transition_time.as_ref()?.0).filter(|since| *since > started.0)
    };
    noted_time(pod, LEFT_SERVICE_ANNOTATION).into_iter().chain(unready()).min()
}

#[cfg(test)]
mod tests {
    use kube::ResourceExt as _;
    use serde_json::json;

    use super::*;
    use crate::cluster::manifests::template;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::prepare::validate::{Limits, validate};
    use crate::cluster::status::tests::outdated;

    #[test]
    fn member_is_cut_off_only_beside_a_serving_quorum() {
        type Change = fn(&mut Observed);
        fn lose_leader(observed: &mut Observed, ordinal: Ordinal) {
            observed.reports.get_mut(&ordinal).unwrap().leader = None;
        }
        assert_eq!(cut_off(&outdated()), [].into());
        let mut one_way = outdated();
        one_way.pods.get_mut(&1).unwrap().is_ready = false;
        assert_eq!(cut_off(&one_way), [1].into());

        let cases: [(Change, bool); 7] = [
            (|_| (), true),
            (|observed| observed.has_quorum = false, false),
            (|observed| observed.copied_from = Some("original".to_owned()), false),
            (|observed| lose_leader(observed, 2), false),
            (|observed| observed.pods.get_mut(&2).unwrap().is_ready = false, false),
            (|observed| observed.pods.get_mut(&1).unwrap().is_terminating = true, false),
            (|observed| observed.reports.retain(|ordinal, _| *ordinal != 1), false),
        ];
        for (number, (change, is_cut_off)) in cases.into_iter().enumerate() {
            let mut observed = outdated();
            lose_leader(&mut observed, 1);
            change(&mut observed);
            assert_eq!(
                cut_off(&observed),
                is_cut_off.then_some(1).into_iter().collect(),
                "{number}"
            );
        }
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    /// Returns a pod whose server has started at second 50, and whose readiness has last changed at `changed_s`.
    fn pod(ready: &str, changed_s: i64) -> Pod {
        let mut pod = json!(template(&validate(&object(), Limits::default()), 0));
        pod["status"] = json!({
            "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": at(changed_s)}],
            "containerStatuses": [{"name": "quorate", "state": {"running": {"startedAt": at(50)}}}],
        });
        serde_json::from_value(pod).unwrap()
    }

    /// Returns the seconds from 100 to 200 at which the operator asks the member.
    fn requests(mut pod: Pod) -> Vec<i64> {
        let ask = |second: &i64| {
            let is_due = is_move_due(&pod, 3, at(*second));
            let request = (MOVE_CLIENTS.to_owned(), at(*second).to_string());
            pod.annotations_mut().extend(is_due.then_some(request));
            is_due
        };
        (100..200).filter(ask).collect()
    }

    #[test]
    fn requests_begin_after_the_pod_has_left_and_become_rarer() {
        let mut labelled = pod("True", 60);
        labelled.annotations_mut().insert(LEFT_SERVICE_ANNOTATION.to_owned(), at(100).to_string());
        labelled.annotations_mut().insert(MOVE_CLIENTS.to_owned(), at(99).to_string());
        assert_eq!(requests(labelled), [103, 113, 126, 152]);
        assert_eq!(requests(pod("False", 100)), [103, 113, 126, 152]);
        assert_eq!(requests(pod("True", 60)), [0; 0], "the pod is still in the Service");
        assert_eq!(requests(pod("False", 49)), [0; 0], "the server has never had a client");
    }
}

//! Reads the Jobs, pods and nodes that `tests/kubernetes/kube/jobs.py` has recorded from real controllers.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::End::{Complete, Failed};
use super::JobPhase::{Ended, HeldBySidecar, Running, Stopping, Stranded, Waiting};
use super::*;

/// The last release that ends a Job while its pods terminate, and a later one.
const RECORDS: [&str; 2] =
    [include_str!("../../tests/jobs/1.30.jsonl"), include_str!("../../tests/jobs/1.34.jsonl")];

#[derive(Deserialize)]
struct Record {
    case: String,
    now: Timestamp,
    job: Job,
    pods: Vec<Pod>,
    nodes: Vec<Node>,
}

impl Record {
    fn state_after(&self, seconds: i64) -> JobState {
        let lost = |node: &Node| unready_since(node).map(|_| node.name_any());
        let lost = self.nodes.iter().filter_map(lost).collect();
        JobState::of(&self.job, &self.pods, &lost, self.now + SignedDuration::from_secs(seconds))
    }

    fn state(&self) -> JobState {
        self.state_after(0)
    }
}

fn all(release: &str) -> impl Iterator<Item = Record> {
    release.lines().map(|line| serde_json::from_str(line).unwrap())
}

/// Returns the record of a case in each release.
fn recorded(case: &str) -> [Record; 2] {
    RECORDS.map(|release| all(release).find(|record| record.case == case).expect(case))
}

#[test]
fn each_recorded_job_has_its_phase() {
    let both = |phase| [phase; 2];
    let expected = BTreeMap::from([
        ("pod has no node", both(Waiting(JobWait::NewNode))),
        ("pod starts", both(Waiting(JobWait::Start))),
        ("pod runs", both(Running)),
        ("command succeeded", both(Ended(Complete))),
        ("command failed twice", both(Waiting(JobWait::Pod))),
        ("command failed three times", both(Waiting(JobWait::Pod))),
        ("limit was lowered", both(Ended(Failed))),
        ("pod runs after three evictions", both(Running)),
        ("command succeeded after three evictions", both(Ended(Complete))),
        ("only pod terminates on a healthy node", [Ended(Failed), Stopping(Failed)]),
        ("only pod was evicted", both(Ended(Failed))),
        (
            "retry succeeded, and first pod terminates on a healthy node",
            [Ended(Complete), Stopping(Complete)],
        ),
        ("retry runs, and first pod is lost", both(Running)),
        ("retry succeeded, and first pod is lost", [Ended(Complete), Stranded(Complete)]),
        ("retry succeeded, and first pod has returned", both(Ended(Complete))),
        ("only pod is lost", [Ended(Failed), Stranded(Failed)]),
        ("foreground deletion waits for a lost pod", [Ended(Failed), Stranded(Failed)]),
        ("pod with a failure policy is lost", both(Stranded(Failed))),
        ("deadline has passed", both(Ended(Failed))),
        ("sidecar outlives the command", both(Running)),
    ]);
    for (at, release) in RECORDS.into_iter().enumerate() {
        assert_eq!(all(release).count(), expected.len());
        for record in all(release) {
            let (case, state) = (record.case.as_str(), record.state());
            assert_eq!(state.phase, expected[case][at], "{case}, in release {at}");
            assert_eq!(state.is_exhausted, case == "command failed three times", "{case}");
        }
    }
}

#[test]
fn failure_tells_the_command_from_its_surroundings() {
    for (case, failure, words) in [
        ("limit was lowered", JobFailure::Command, "backoff limit"),
        ("only pod was evicted", JobFailure::Disruption, "was evicted or deleted"),
        (
            "pod with a failure policy is lost",
            JobFailure::Disruption,
            "was lost with the node dead",
        ),
        ("deadline has passed", JobFailure::Deadline, "deadline"),
    ] {
        for record in recorded(case) {
            let state = record.state();
            assert_eq!(state.failure, Some(failure), "{case}");
            let text = state.describe_failure(&record.job, &record.pods).unwrap();
            assert!(text.contains(words), "{case}: {text}");
        }
    }
}

#[test]
fn only_a_lost_node_ends_the_wait_for_a_terminating_pod() {
    let [_, mut record] = recorded("retry succeeded, and first pod is lost");
    assert!(record.state().end() == Some(Complete) && record.state().never_ends());
    record.nodes.clear();
    assert!(record.state().end().is_none() && !record.state().never_ends());
}

#[test]
fn restore_is_unfinished_while_a_lost_pod_may_write() {
    let end = |case| recorded(case)[1].state().end_of_restore();
    assert_eq!(end("retry succeeded, and first pod is lost"), None);
    assert_eq!(end("retry succeeded, and first pod has returned"), Some(Complete));
    assert_eq!(end("only pod is lost"), Some(Failed));
}

#[test]
fn eviction_by_the_kubelet_is_quoted() {
    let words = "The node was low on resource: ephemeral-storage.";
    let [_, mut record] = recorded("retry runs, and first pod is lost");
    let [_, Record { job, .. }] = recorded("only pod was evicted");
    record.job = job;
    record.pods[0].status.as_mut().unwrap().message = Some(words.to_owned());
    let text = record.state().describe_failure(&record.job, &record.pods).unwrap();
    assert_eq!(text, format!("the Job's pod was evicted or deleted: {words}"));
}

#[test]
fn pod_may_wait_ten_minutes_for_a_node_but_not_for_a_missing_claim() {
    for mut record in recorded("pod has no node") {
        assert!(record.state_after(500).awaits_new_node());
        assert_eq!(record.state_after(600).phase, Waiting(JobWait::Start));

        let conditions = record.pods[0].status.as_mut().unwrap().conditions.as_mut().unwrap();
        let words = "0/2 nodes are available: persistentvolumeclaim \"backups\" not found.";
        conditions[0].message = Some(words.to_owned());
        assert_eq!(record.state().phase, Waiting(JobWait::Start));
    }
}

#[test]
fn sidecar_gets_some_seconds_to_exit() {
    for record in recorded("sidecar outlives the command") {
        assert_eq!(record.state_after(16).phase, HeldBySidecar(Complete));
    }
}

//! Decides, without I/O, whether a new cluster without `fromNewest` may serve beside the backups of its schedules.
//!
//! A *search* is a Job that runs `quorate snapshot resume --dry-run` in the target of a schedule. It writes nothing, and
//! needs no PVC of a member. Only if each search has succeeded without a backup does the [gate](super::gate) open by
//! itself. The Jobs stay until the cluster has its ID, because they are the only record of that result.

use k8s_openapi::jiff::{SignedDuration, Timestamp};
use quorate_proto::jobs::{Fault, Report};
use quorate_proto::targets::EMPTY_CHOICE;

use super::bootstrap::{
    AttemptState, DOUBT_PAUSE_MAX, RETRY_PAUSE, choosing, describe, inert, is_printable, place,
};
use super::gate::accepting;
use crate::api::v1alpha1::FromNewest;
use crate::cluster::desired::Cluster;
use crate::cluster::observed::{Cause, Withheld};
use crate::values::quote;

#[derive(Clone, Debug)]
pub(crate) struct Search {
    /// The target and the key of a schedule.
    pub(crate) from: FromNewest,
    /// Absent while the search has no Job.
    pub(crate) state: Option<AttemptState>,
}

/// The data that a new cluster would serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FirstData {
    /// No member has started, and the cluster has no `bootstrap`.
    Empty,
    /// The members have an empty store, so only a restore under the same name can fill it.
    Formed,
    /// A Job of `fromBackup` has filled the first PVC.
    Restored,
}

impl FirstData {
    /// Describes how a user starts the cluster with this data anyway.
    fn accepting(self, cluster: &Cluster) -> String {
        match self {
            Self::Restored => accepting(cluster),
            Self::Empty | Self::Formed => {
                format!("to start without any keys, run `{}`", choosing(cluster, EMPTY_CHOICE))
            }
        }
    }

    /// Returns the command that replaces this data by a backup.
    fn replacing(self, cluster: &Cluster, id: &str) -> String {
        let Cluster { name, namespace, .. } = cluster;
        match self {
            Self::Formed => {
                format!("kubectl quorate restore {name} -n {namespace} --id={}", quote(id))
            }
            Self::Empty | Self::Restored => choosing(cluster, id),
        }
    }
}

/// The meaning of a search's state.
enum Finding<'a> {
    /// The Job has not ended. It may be held up for the given reason.
    Pending(Option<&'a str>),
    /// The Job has succeeded, but its pod is gone, and the report with it.
    Lost,
    Nothing,
    Backups(&'a Report),
    Failure(&'a Report),
}

impl Search {
    fn finding(&self) -> Finding<'_> {
        match &self.state {
            None | Some(AttemptState::Running) => Finding::Pending(None),
            Some(AttemptState::Stuck(obstacle)) => Finding::Pending(Some(obstacle)),
            Some(AttemptState::Succeeded(report)) => match (&report.source, report.keys) {
                (Some(_), _) => Finding::Backups(report),
                (None, Some(_)) => Finding::Nothing,
                (None, None) => Finding::Lost,
            },
            Some(AttemptState::Failed(_, report)) => match report.fault {
                Some(Fault::Doubt) => Finding::Backups(report),
                _ => Finding::Failure(report),
            },
        }
    }

    pub(crate) fn has_backups(&self) -> bool {
        matches!(self.finding(), Finding::Backups(_))
    }

    /// Returns whether the snapshot or the archive with this name is the only candidate that the search has found.
    pub(crate) fn has_only(&self, name: &str) -> bool {
        let Finding::Backups(report) = self.finding() else { return false };
        let [id] = candidates(report).collect::<Vec<_>>()[..] else { return false };
        id.strip_prefix(name).is_some_and(|rest| rest == ".db" || rest.starts_with('@'))
    }

    /// Returns whether the operator should delete the Job, so that a later reconcile searches again.
    pub(crate) fn is_due(&self, now: Timestamp) -> bool {
        let age = match &self.state {
            // Another machine recorded the time, and its clock may be ahead of ours.
            Some(AttemptState::Failed(time, _)) => now.duration_since(*time).abs(),
            _ => SignedDuration::ZERO,
        };
        match self.finding() {
            Finding::Pending(_) | Finding::Nothing => false,
            Finding::Lost => true,
            Finding::Backups(_) => age >= DOUBT_PAUSE_MAX,
            Finding::Failure(_) => age >= RETRY_PAUSE,
        }
    }

    fn withheld(&self, cluster: &Cluster, first: FirstData) -> Option<Withheld> {
        let target = place(&self.from.target);
        let searching = format!("a Job searches {target} for backups of this cluster");
        let (cause, text) = match self.finding() {
            Finding::Nothing => return None,
            Finding::Pending(None) | Finding::Lost => {
                return Some(Withheld { cause: Cause::Searching, message: searching });
            }
            Finding::Pending(Some(obstacle)) => {
                (Cause::Searching, format!("{searching}: {}", inert(obstacle)))
            }
            Finding::Failure(report) => {
                let text = format!(
                    "{target} may have backups of this cluster, but the search has failed: {}; the operator tries again \
                     every minute; to start from an ID of `kubectl quorate backups {} -n {}`, run `{}`",
                    words(report),
                    cluster.name,
                    cluster.namespace,
                    first.replacing(cluster, "ID")
                );
                (Cause::SearchFailed, text)
            }
            Finding::Backups(report) => {
                (Cause::BackupsFound, offers(cluster, &target, report, first))
            }
        };
        Some(Withheld { cause, message: format!("{text}; {}", first.accepting(cluster)) })
    }
}

/// Returns why a cluster may not serve its `first` data. `reported` is the previous result.
pub(crate) fn withheld(
    cluster: &Cluster,
    searches: &[Search],
    reported: Option<Withheld>,
    first: FirstData,
) -> Option<Withheld> {
    let results = searches.iter().filter_map(|search| search.withheld(cluster, first));
    let found = results.max_by_key(|withheld| withheld.cause);
    let is_repeated =
        searches.iter().all(|search| !matches!(search.finding(), Finding::Pending(Some(_))));
    match (found, reported) {
        // The backups do not go with their schedule, which a tool may only be replacing.
        (None, Some(reported)) if searches.is_empty() && reported.cause == Cause::BackupsFound => {
            let message = format!(
                "a schedule that is now deleted had backups of this cluster; apply it again; {}",
                first.accepting(cluster)
            );
            Some(Withheld { message, ..reported })
        }
        // A result stays during the next attempt, so that the status does not flap.
        (Some(found), Some(reported))
            if found.cause == Cause::Searching && reported.cause > found.cause && is_repeated =>
        {
            Some(reported)
        }
        (found, _) => found,
    }
}

/// Returns the target in which to look for the backup that a user has chosen. The ID may be none of the candidates.
pub(crate) fn source_of<'a>(searches: &'a [Search], id: &str) -> Option<&'a FromNewest> {
    let rank = |search: &&Search| match search.finding() {
        Finding::Backups(report) if candidates(report).any(|offered| offered == id) => 0,
        Finding::Backups(_) => 1,
        _ => 2,
    };
    searches.iter().min_by_key(rank).map(|search| &search.from)
}

fn candidates(report: &Report) -> impl Iterator<Item = &str> {
    report.source.iter().chain(&report.candidates).map(String::as_str)
}

fn words(report: &Report) -> String {
    inert(report.message.as_deref().unwrap_or("the Job has failed").trim_start_matches("error: "))
}

/// Describes the backups that a search has found, each with the command that starts from it.
fn offers(cluster: &Cluster, target: &str, report: &Report, first: FirstData) -> String {
    let problem = match first {
        FirstData::Restored => {
            "bootstrap.fromBackup names old data, unless it is newer than all backups"
        }
        FirstData::Empty | FirstData::Formed => {
            "the cluster has no bootstrap, but may have backups"
        }
    };
    let mut text = format!("{problem} in {target}");
    if report.fault.is_some() {
        text += &format!(": {}", words(report));
    }
    for id in candidates(report).filter(|id| is_printable(id)) {
        let backup = report.state_of(id).map_or_else(|| id.to_owned(), describe);
        text += &format!("; to start from {backup}, run `{}`", first.replacing(cluster, id));
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::FirstData::{Empty, Formed, Restored};
    use super::*;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::prepare::validate::{Limits, validate};

    const NOTHING: &str = r#"{"report": 1, "keys": 0}"#;
    const FOUND: &str = r#"{"report": 1, "keys": 0, "source": "a.db"}"#;
    const DOUBT: &str = r#"{"report": 1, "fault": "Doubt", "candidates": ["b.db", "c.db"]}"#;
    const DENIED: &str = r#"{"report": 1, "fault": "Denied", "message": "error: 403"}"#;
    const LOST: &str = r#"{"report": 1}"#;
    const RUNNING: &str = "";

    /// Returns one search for each report. Its bucket is named after its position.
    fn searches(reports: &[&str]) -> Vec<Search> {
        let search = |(position, text): (usize, &&str)| {
            let from = json!({"target": {"gcs": {"bucket": position.to_string()}}});
            let state = match Report::decode(text) {
                None => AttemptState::Running,
                Some(report) if report.fault.is_none() => AttemptState::Succeeded(report),
                Some(report) => AttemptState::Failed(Timestamp::UNIX_EPOCH, report),
            };
            Search { from: serde_json::from_value(from).unwrap(), state: Some(state) }
        };
        reports.iter().enumerate().map(search).collect()
    }

    fn result(reports: &[&str], reported: Option<Withheld>, first: FirstData) -> Option<Withheld> {
        withheld(&validate(&object(), Limits::default()), &searches(reports), reported, first)
    }

    #[test]
    fn only_successful_searches_without_a_backup_open_the_gate() {
        for (reports, expected) in [
            (&[][..], None),
            (&[NOTHING, NOTHING], None),
            (&[NOTHING, RUNNING], Some(Cause::Searching)),
            (&[LOST], Some(Cause::Searching)),
            (&[DENIED, NOTHING], Some(Cause::SearchFailed)),
            (&[DOUBT], Some(Cause::BackupsFound)),
            (&[FOUND, DENIED, RUNNING], Some(Cause::BackupsFound)),
        ] {
            assert_eq!(result(reports, None, Empty).map(|it| it.cause), expected, "{reports:?}");
        }
    }

    #[test]
    fn result_outlasts_a_retry_but_not_its_cause() {
        let failed = result(&[DENIED], None, Empty);
        assert_eq!(result(&[RUNNING], failed.clone(), Empty), failed);
        assert_eq!(result(&[NOTHING], failed.clone(), Empty), None);
        assert_eq!(result(&[], failed, Empty), None);
        let found = result(&[FOUND], None, Empty);
        assert!(result(&[], found, Empty).unwrap().message.contains("now deleted"));
    }

    #[test]
    fn formed_cluster_gets_the_command_of_a_restore() {
        let message = |first| result(&[DOUBT], None, first).unwrap().message;
        assert!(message(Empty).contains("/c.db`") && message(Formed).contains("--id=c.db`"));
        assert!(message(Empty).ends_with("/empty`") && message(Formed).ends_with("/empty`"));
    }

    #[test]
    fn restored_backup_is_no_reason_to_wait_for_itself() {
        let archive = r#"{"report": 1, "source": "a@1f"}"#;
        let searches = searches(&[FOUND, archive, DOUBT, NOTHING]);
        for (name, expected) in
            [("a", [true, true, false, false]), ("b", [false; 4]), ("", [false; 4])]
        {
            assert_eq!(Vec::from_iter(searches.iter().map(|it| it.has_only(name))), expected);
        }
        let message = result(&[FOUND], None, Restored).unwrap().message;
        assert!(message.contains("/a.db`") && message.contains("accept-bootstrap"), "{message}");
    }

    #[test]
    fn choice_goes_to_the_target_that_has_offered_it() {
        let searches = searches(&[NOTHING, FOUND, DOUBT]);
        for (id, expected) in [("a.db", "gs://1"), ("c.db", "gs://2"), ("older.db", "gs://1")] {
            assert_eq!(place(&source_of(&searches, id).unwrap().target), expected);
        }
    }

    #[test]
    fn failures_are_retried_sooner_than_doubts() {
        let searches = searches(&[LOST, DENIED, DOUBT, FOUND, NOTHING, RUNNING]);
        for (second, expected) in [(59, 1), (60, 2), (1800, 3), (86_400, 3)] {
            let now = Timestamp::from_second(second).unwrap();
            let due = Vec::from_iter((0..6).filter(|position| searches[*position].is_due(now)));
            assert_eq!(due, Vec::from_iter(0..expected));
        }
    }
}

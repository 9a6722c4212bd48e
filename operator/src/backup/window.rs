//! Derives the recovery window and the lag from what the archiver reports. Pure.
//!
//! Both change all the time, and each write of the status causes a reconcile. So the status keeps its figures for a
//! minute.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use quorate_proto::jobs::{ArchivedRange, ArchiverStatus, Fault};

use super::outcome::one_line;
use crate::api::v1alpha1::ArchiveStatus;

/// The age at which the figures are replaced. The reconcile that is due after a minute may come a little early.
const REFRESH_S: i64 = 55;
/// An archiver may be silent this long without a known cause, as during a restart. This exceeds [`REFRESH_S`].
const SILENCE_S_MAX: i64 = 90;

/// An unbroken period in which each moment is restorable.
struct Range {
    timeline: String,
    from_time: Time,
    to_time: Time,
    to_revision: i64,
}

impl Range {
    fn read(range: &ArchivedRange) -> Option<Self> {
        let time = |text: &str| text.parse().ok().map(Time);
        let (from_time, to_time) = time(&range.from_time).zip(time(&range.to_time))?;
        Some(Self {
            timeline: range.timeline.clone(),
            from_time,
            to_time,
            to_revision: range.to_revision,
        })
    }

    /// The status has whole seconds. Rounding inward keeps both ends restorable.
    fn first_s(&self) -> i64 {
        self.from_time.0.as_second() + i64::from(self.from_time.0.subsec_nanosecond() > 0)
    }

    fn last_s(&self) -> i64 {
        self.to_time.0.as_second()
    }
}

/// A period between two ranges. A restore refuses its times, so even the shortest gap counts.
pub(super) struct Gap {
    from: Timestamp,
    /// Rounded up.
    pub(super) length_s: i64,
    begins_timeline: bool,
}

impl Gap {
    fn between(before: &Range, after: &Range) -> Option<Self> {
        let length = after.from_time.0.duration_since(before.to_time.0);
        length.is_positive().then(|| Self {
            from: before.to_time.0,
            length_s: length.as_secs() + i64::from(length.subsec_nanos() > 0),
            begins_timeline: before.timeline != after.timeline,
        })
    }

    /// Names the usual causes, because the archiver does not report the actual one. The text is a column of `kubectl get`.
    ///
    /// No watch reports a change of users, so the archiver begins a new timeline from a new base. It does the same after
    /// a restore, and after a compaction of revisions that it had not read.
    /// Within a timeline, it cannot tell the time of a change that happened while it or its member restarted.
    pub(super) fn describe(&self) -> String {
        let cause = match self.begins_timeline {
            true => "as from changed users, a restore or a compaction",
            false => "as from a restart",
        };
        format!("{} s after {:.0}, {cause}", self.length_s, self.from)
    }
}

/// The state of an archiver. `since` is the creation of its Deployment.
pub(super) enum Observation {
    /// No archiver runs. Without a problem, that is intended.
    Stopped(Option<String>),
    /// The pod has no node yet, which is no problem so far. The lag still grows.
    AwaitsNode {
        since: Timestamp,
    },
    Silent {
        cause: Option<String>,
        since: Timestamp,
        deployment: String,
        port: u16,
    },
    Answered {
        report: ArchiverStatus,
        since: Timestamp,
    },
}

/// Returns the start of an archive that has no restorable second yet. The status keeps that time as its lag.
///
/// A new target or key begins a new archive under the old Deployment, whose age must not count as lag.
fn start_of_empty(location: &str, old: &ArchiveStatus, now: Timestamp) -> Option<Timestamp> {
    if old.location != location {
        return Some(now);
    }
    let lag_s = old.lag_seconds.filter(|_| old.to.is_none())?;
    old.observed.as_ref()?.0.checked_sub(SignedDuration::from_secs(lag_s)).ok()
}

/// Returns the status of the archive with this name and location.
pub(super) fn status(
    (archive, location): (String, String),
    old: Option<&ArchiveStatus>,
    observation: Observation,
    now: Timestamp,
) -> ArchiveStatus {
    let start = old.and_then(|old| start_of_empty(&location, old, now)).unwrap_or(Timestamp::MIN);
    let old = old.filter(|old| old.location == location);
    // The archive stays restorable without its archiver.
    let known = ArchiveStatus { archive, location, ..old.cloned().unwrap_or_default() };
    let age_s = |time: Timestamp| now.duration_since(time).as_secs().max(0);
    let (window, lag_s, problem) = match observation {
        Observation::Stopped(problem) => {
            return ArchiveStatus { lag_seconds: None, observed: None, problem, ..known };
        }
        Observation::AwaitsNode { since } => {
            let newest = known.to.as_ref().map_or(since.max(start), |time| time.0);
            (known, age_s(newest), None)
        }
        Observation::Silent { cause, since, deployment, port } => {
            let since = since.max(start);
            let newest = known.to.as_ref().map_or(since, |time| time.0);
            let is_overdue = age_s(newest.max(since)) > SILENCE_S_MAX;
            let problem = match cause {
                Some(cause) => Some(format!("the archiver does not run: {}", one_line(&cause))),
                None => is_overdue.then(|| format!(
                    "the archiver does not answer; see `kubectl logs deployment/{deployment}`, and let the operator \
                     reach its port {port}"
                )),
            };
            (known, age_s(newest), problem)
        }
        Observation::Answered { report, since } => {
            let since = since.max(start);
            let ArchiverStatus { ranges, lag_seconds, problem, defects, fault, .. } = report;
            // Without a base the archiver counts from its start, so each crash would reset the lag.
            let lag_s =
                (lag_seconds.round() as i64).max(if ranges.is_empty() { age_s(since) } else { 0 });
            // Each planned restart of a member interrupts the archiver.
            let is_reconnecting = fault == Some(Fault::UnreachableMember) && lag_s <= SILENCE_S_MAX;
            let is_routine = is_reconnecting && defects.unwrap_or_default() == 0;
            let problem = problem
                .filter(|_| !is_routine)
                .map(|text| format!("the archiver has a problem: {}", one_line(&text)));
            (with_window(known, &ranges), lag_s, problem)
        }
    };
    let new =
        ArchiveStatus { lag_seconds: Some(lag_s), observed: Some(Time(now)), problem, ..window };
    let is_fresh = |old: &&ArchiveStatus| {
        old.observed
            .as_ref()
            .is_some_and(|time| now.duration_since(time.0).as_secs().abs() < REFRESH_S)
    };
    // A user waits for the first window, and for the end of a problem.
    let has_improved = |old: &ArchiveStatus| {
        let has_begun = old.to.is_none() && new.to.is_some();
        let is_mended = old.problem.is_some() && new.problem.is_none();
        let has_caught_up = old.is_lagging() && !new.is_lagging();
        has_begun || is_mended || has_caught_up
    };
    old.filter(is_fresh).filter(|old| !has_improved(old)).cloned().unwrap_or(new)
}

/// Returns the ranges that have a whole second, in the order of their starts.
fn read_ranges(reported: &[ArchivedRange]) -> Vec<Range> {
    let mut ranges = Vec::from_iter(reported.iter().filter_map(Range::read));
    ranges.retain(|range| range.first_s() <= range.last_s());
    ranges.sort_by_key(|range| range.from_time.0);
    ranges
}

/// Returns the gaps, the oldest first.
pub(super) fn gaps(reported: &[ArchivedRange]) -> Vec<Gap> {
    let ranges = read_ranges(reported);
    let mut newest = ranges.first();
    let mut gaps = Vec::new();
    for range in &ranges {
        gaps.extend(newest.and_then(|newest| Gap::between(newest, range)));
        newest = newest.filter(|newest| newest.to_time > range.to_time).or(Some(range));
    }
    gaps
}

fn with_window(status: ArchiveStatus, reported: &[ArchivedRange]) -> ArchiveStatus {
    let time = |second| Timestamp::from_second(second).ok().map(Time);
    let ranges = read_ranges(reported);
    let newest = ranges.iter().max_by_key(|range| range.to_time.0);
    ArchiveStatus {
        from: ranges.first().map(Range::first_s).and_then(time),
        to: newest.map(Range::last_s).and_then(time),
        to_revision: newest.map(|range| range.to_revision),
        gaps: newest.map(|_| i32::try_from(gaps(reported).len()).unwrap_or(i32::MAX)),
        ..status
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn at(second: f64) -> Timestamp {
        Timestamp::from_millisecond((second * 1000.0) as i64).unwrap()
    }

    fn answer(ranges: &[(f64, f64)], problem: Option<&str>) -> Observation {
        let range = |&(from, to): &(f64, f64)| json!({"timeline": "a", "from_time": at(from).to_string(), "to_time": at(to).to_string(), "to_revision": to as i64});
        let report = json!({"ranges": Vec::from_iter(ranges.iter().map(range)), "lag_seconds": 3.2, "problem": problem});
        Observation::Answered { report: serde_json::from_value(report).unwrap(), since: at(0.0) }
    }

    fn silent(cause: Option<&str>) -> Observation {
        Observation::Silent {
            cause: cause.map(str::to_owned),
            since: at(0.0),
            deployment: "d".to_owned(),
            port: 1,
        }
    }

    fn next(old: Option<&ArchiveStatus>, observation: Observation, now: f64) -> ArchiveStatus {
        status(("a".to_owned(), "s3://b/a".to_owned()), old, observation, at(now))
    }

    #[test]
    fn window_has_restorable_ends_and_counts_gaps() {
        let ranges = [(1.2, 1.7), (10.5, 30.0), (20.0, 25.0), (28.0, 40.0), (50.0, 60.9)];
        let status = next(None, answer(&ranges, None), 64.0);
        assert_eq!((status.from, status.to), (Some(Time(at(11.0))), Some(Time(at(60.0)))));
        assert_eq!(
            (status.to_revision, status.gaps, status.lag_seconds),
            (Some(60), Some(1), Some(3))
        );
    }

    #[test]
    fn each_gap_has_length_and_cause() {
        let ranges = [(1.0, 10.2), (10.4, 20.0), (23.0, 30.0)];
        let Observation::Answered { mut report, .. } = answer(&ranges, None) else { panic!() };
        report.ranges[2].timeline = "b".to_owned();
        let found = Vec::from_iter(gaps(&report.ranges).iter().map(Gap::describe));
        let [roll, user] = &found[..] else { panic!("{found:?}") };
        assert!(roll.starts_with("1 s after 1970-01-01T00:00:10Z, as from a restart"), "{roll}");
        assert!(
            user.starts_with("3 s after 1970-01-01T00:00:20Z, as from changed users"),
            "{user}"
        );
    }

    #[test]
    fn status_changes_once_a_minute() {
        let (mut status, mut writes) = (None, Vec::new());
        for now in (10..200).step_by(10) {
            let problem = (now > 80).then(|| format!("attempt {now} failed"));
            let new =
                next(status.as_ref(), answer(&[(1.0, now.into())], problem.as_deref()), now.into());
            if status.replace(new.clone()) != Some(new) {
                writes.push(now);
            }
        }
        assert_eq!(writes, [10, 70, 130, 190]);
    }

    #[test]
    fn short_loss_of_a_member_is_routine() {
        for (fault, lag_s, is_problem) in [
            (Fault::UnreachableMember, 3.0, false),
            (Fault::UnreachableMember, 91.0, true),
            (Fault::Denied, 3.0, true),
        ] {
            let mut observation = answer(&[(1.0, 9.0)], Some("failed"));
            let Observation::Answered { report, .. } = &mut observation else { panic!() };
            report.fault = Some(fault);
            report.lag_seconds = lag_s;
            assert_eq!(next(None, observation, 100.0).problem.is_some(), is_problem, "{fault:?}");
        }
    }

    #[test]
    fn good_news_shows_at_once() {
        let failing = next(None, silent(Some("no\nSecret")), 1.0);
        assert_eq!(failing.problem.as_deref(), Some("the archiver does not run: no Secret"));
        let empty = next(Some(&failing), answer(&[], None), 20.0);
        assert_eq!((&empty.problem, empty.lag_seconds), (&None, Some(20)));
        assert!(next(Some(&empty), answer(&[(20.0, 21.0)], None), 22.0).to.is_some());
    }

    #[test]
    fn lag_grows_while_the_archiver_is_silent() {
        let healthy = next(None, answer(&[(1.0, 1000.0)], None), 1003.0);
        let restarting = next(Some(&healthy), silent(None), 1063.0);
        assert_eq!((&restarting.problem, restarting.lag_seconds), (&None, Some(63)));
        let lost = next(Some(&restarting), silent(None), 1123.0);
        assert_eq!((lost.lag_seconds, lost.to), (Some(123), healthy.to));
        assert!(lost.problem.unwrap().starts_with("the archiver does not answer"));
    }

    #[test]
    fn window_outlives_archiver_but_not_target() {
        let healthy = next(None, answer(&[(1.0, 9.0)], None), 10.0);
        let stopped = next(Some(&healthy), Observation::Stopped(None), 11.0);
        assert_eq!((&stopped.to, stopped.lag_seconds), (&healthy.to, None));
        assert_eq!(next(Some(&stopped), Observation::Stopped(None), 999.0), stopped);
        let moved =
            status(("a".to_owned(), "s3://c/a".to_owned()), Some(&healthy), silent(None), at(11.0));
        assert_eq!(moved.to, None);
    }

    #[test]
    fn new_archive_has_its_own_time_to_start() {
        let silent = |location: &str, old: Option<&ArchiveStatus>, now_s: i64| {
            let since = Timestamp::UNIX_EPOCH;
            let observation =
                Observation::Silent { cause: None, since, deployment: String::new(), port: 1 };
            let names = (String::new(), location.to_owned());
            super::status(names, old, observation, Timestamp::from_second(now_s).unwrap())
        };
        let mut found = silent("old", None, 86_400);
        assert_eq!(found.lag_seconds, Some(86_400));
        for (lag_s, has_problem) in [(0, false), (60, false), (120, true), (180, true)] {
            found = silent("new", Some(&found), 86_400 + lag_s);
            assert_eq!((found.lag_seconds, found.problem.is_some()), (Some(lag_s), has_problem));
        }
    }
}

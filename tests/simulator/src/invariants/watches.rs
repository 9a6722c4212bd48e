//! The invariants of watches.

use std::ops::RangeInclusive;

use quorate_proto::mvccpb;

use crate::history::watches::{Notice, ReceivedNotice, revision_of};
use crate::history::{Event, History};

/// A watch shows only what a member has applied, and so never a write that can still be lost.
pub(super) fn watched_is_applied(_: &Event<'_>, history: &History) -> Result<(), String> {
    let (newest, current) = (history.watches().newest_revision(), history.model().revision());
    if newest > current {
        return Err(format!("a watch showed revision {newest}, members are at {current}"));
    }
    Ok(())
}

/// A watcher gets each change of its keys from its start on: once, in order, without gaps, and all changes
/// of a revision together. This holds across restarts of the member.
pub(super) fn events_equal_history(_: &Event<'_>, history: &History) -> Result<(), String> {
    let Some(received) = history.watches().received() else { return Ok(()) };
    let Notice::Events { events, .. } = &received.notice else { return Ok(()) };
    let Some(last) = events.last().map(revision_of) else { return Ok(()) };
    let ReceivedNotice { watcher, spec, complete_upto, .. } = received;
    let expected = spec.expected_events(history.model(), *complete_upto, last);
    let required = || required_events(received, *complete_upto + 1..=last, history);
    // Two tombstones of one key are equal, so only the last sent change of a key stands for the required one.
    let is_complete = || {
        events.len() == expected.len()
            || is_subsequence(&required(), &without_optional(events, received, history))
    };
    if !is_subsequence(events, &expected) || !is_complete() {
        let (sent, expected) = (describe(events), describe(&expected));
        return Err(format!(
            "watcher {watcher} of {spec:?} had everything up to {complete_upto}\n  \
             and got {sent}\n  not {expected}"
        ));
    }
    Ok(())
}

/// Returns whether `whole` has all events of `part`, in the same order.
fn is_subsequence(part: &[mvccpb::Event], whole: &[mvccpb::Event]) -> bool {
    let mut rest = whole.iter();
    part.iter()
        .all(|event| rest.any(|other| (event.r#type, &event.kv) == (other.r#type, &other.kv)))
}

/// Returns the events of `revisions` that a watcher must get.
fn required_events(
    received: &ReceivedNotice,
    revisions: RangeInclusive<i64>,
    history: &History,
) -> Vec<mvccpb::Event> {
    let changes = received.spec.changes(history.model(), revisions.start() - 1, *revisions.end());
    let mut events = without_optional(&Vec::from_iter(changes), received, history);
    events.retain(|event| received.spec.wants(event));
    events
}

/// Removes the events that a watcher may miss. All invariants have only this exception.
///
/// As in etcd, a compaction keeps one row of each key at its own revision, and cancels no watcher that continues there.
/// It deletes the replaced rows in steps, so an unprotected watcher may get any of them.
fn without_optional(
    events: &[mvccpb::Event],
    received: &ReceivedNotice,
    history: &History,
) -> Vec<mvccpb::Event> {
    let name =
        |event: &mvccpb::Event| (revision_of(event), event.kv.clone().unwrap_or_default().key);
    let is_optional = |at: usize, event: &mvccpb::Event| {
        revision_of(event) <= received.unprotected_upto
            && events[at + 1..].iter().any(|later| name(later) == name(event))
            && history.may_be_compacted_at(revision_of(event))
    };
    let required = events.iter().enumerate().filter(|(at, event)| !is_optional(*at, event));
    required.map(|(_, event)| event.clone()).collect()
}

fn describe(events: &[mvccpb::Event]) -> String {
    let describe = |event: &mvccpb::Event| {
        let kv = event.kv.clone().unwrap_or_default();
        let change = if event.r#type == 0 { "put" } else { "delete" };
        format!("{} {change} {:?} version {}", kv.mod_revision, kv.key, kv.version)
    };
    events.iter().map(describe).collect::<Vec<_>>().join(", ")
}

/// The header of a response with events has at least their revision, and the watcher has been sent
/// everything up to the revision of the header.
pub(super) fn headers_are_true(_: &Event<'_>, history: &History) -> Result<(), String> {
    let Some(received) = history.watches().received() else { return Ok(()) };
    let Notice::Events { events, header_revision, .. } = &received.notice else { return Ok(()) };
    let Some(last) = events.last().map(revision_of) else { return Ok(()) };
    if *header_revision < last {
        let watcher = received.watcher;
        return Err(format!("watcher {watcher} got revision {last} in {header_revision}"));
    }
    has_everything(received, last, *header_revision, history)
}

/// A watcher that gets a progress notification has been sent every event up to that revision.
pub(super) fn progress_is_true(_: &Event<'_>, history: &History) -> Result<(), String> {
    let Some(received) = history.watches().received() else { return Ok(()) };
    let Notice::Progress { revision } = received.notice else { return Ok(()) };
    has_everything(received, received.complete_upto, revision, history)
}

/// When all background work is done, the watchers of an idle stream have been sent everything. If the
/// client asked for the progress of the stream, the answer is the current revision.
pub(super) fn idle_has_everything(_: &Event<'_>, history: &History) -> Result<(), String> {
    let Some(received) = history.watches().received() else { return Ok(()) };
    let Notice::Idle { current_revision, progress } = received.notice else { return Ok(()) };
    has_everything(received, received.complete_upto, current_revision, history)?;
    if let Some(answer) = progress.filter(|answer| *answer != Some(current_revision)) {
        return Err(format!(
            "the stream of watcher {} answered a progress request at revision \
             {current_revision} with {answer:?}",
            received.watcher
        ));
    }
    Ok(())
}

/// Checks that a watcher with everything up to `complete_upto` needs no event up to `revision`.
fn has_everything(
    received: &ReceivedNotice,
    complete_upto: i64,
    revision: i64,
    history: &History,
) -> Result<(), String> {
    let expected = required_events(received, complete_upto + 1..=revision, history);
    match expected.first().map(revision_of) {
        Some(missing) => Err(format!(
            "watcher {} got {:?} without the events of revision {missing}",
            received.watcher, received.notice
        )),
        None => Ok(()),
    }
}

/// The previous version in an event is the one that was visible one revision before. It may be missing only
/// if that revision was compacted, and if the client did not ask for it, it is missing.
pub(super) fn previous_versions_are_exact(_: &Event<'_>, history: &History) -> Result<(), String> {
    let Some(received) = history.watches().received() else { return Ok(()) };
    let Notice::Events { events, compact_revision, .. } = &received.notice else { return Ok(()) };
    for event in events {
        let Some(kv) = &event.kv else { continue };
        let (main, is_wanted) = (revision_of(event), received.spec.prev_kv);
        let previous = history.model().at(&kv.key, main - 1);
        let is_right = match &event.prev_kv {
            Some(sent) => is_wanted && Some(sent) == previous,
            None => {
                // A key that was deleted and put again in one revision has a new generation.
                let is_create = kv.create_revision == main;
                !is_wanted || previous.is_none() || is_create || *compact_revision >= main
            }
        };
        if !is_right {
            let (watcher, sent) = (received.watcher, &event.prev_kv);
            return Err(format!(
                "watcher {watcher} got {sent:?} as the version before {main}, not {previous:?}"
            ));
        }
    }
    Ok(())
}

/// The member ends a watcher only if a compaction deleted events that the watcher needs.
///
/// So the next revision of the watcher is below the compact revision. If the watcher had everything and the
/// hub did not lag, its keys have also changed since: a watcher without events for a long time stays.
pub(super) fn ends_only_after_compaction(_: &Event<'_>, history: &History) -> Result<(), String> {
    let Some(received) = history.watches().received() else { return Ok(()) };
    let Notice::Compacted { compact_revision } = received.notice else { return Ok(()) };
    let ReceivedNotice { watcher, spec, complete_upto, idle_since, .. } = received;
    let next = complete_upto + 1;
    if next >= compact_revision {
        return Err(format!(
            "watcher {watcher} needed revision {next}, and ended for the compaction at \
             {compact_revision}"
        ));
    }
    let Some(idle_since) = *idle_since else { return Ok(()) };
    // Also a change after the compaction makes a watcher lag, once it has left the event log.
    let current = history.model().revision();
    if spec.changes(history.model(), idle_since, current).next().is_none() {
        return Err(format!(
            "watcher {watcher} had everything at {idle_since} and its keys did not change, but it \
             ended for the compaction at {compact_revision}"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_proto::etcdserverpb::request_op::Request as Op;
    use quorate_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, RequestOp};

    use super::super::tests::{broken, checker_after, execute, put, txn};
    use super::super::{Checker, Violation};
    use super::*;
    use crate::history::watches::WatchSpec;
    use crate::model::Request;

    const WATCHER: u64 = 7;

    fn requests() -> [Request; 4] {
        [put("a", "1"), put("b", "1"), put("a", "2"), put("b", "2")]
    }

    fn created(from: i64, header_revision: i64) -> Notice {
        let spec = WatchSpec { key: "a".into(), prev_kv: true, ..WatchSpec::default() };
        Notice::Created { spec, from, header_revision }
    }

    /// Returns a checker with a watcher of `a` from revision 2 on. The key was put at 2 and 4, another one
    /// at 3 and 5.
    fn checker() -> Checker {
        let mut checker = checker_after(&requests().iter().collect::<Vec<_>>());
        observe(&mut checker, created(2, 1)).unwrap();
        checker
    }

    fn observe(checker: &mut Checker, notice: Notice) -> Result<(), Violation> {
        checker.observe(&Event::Watch { watcher: WATCHER, notice: &notice })
    }

    fn event(revision: i64) -> mvccpb::Event {
        let checker = checker();
        let model = checker.history().model();
        mvccpb::Event {
            kv: model.at(b"a", revision).cloned(),
            prev_kv: model.at(b"a", revision - 1).cloned(),
            ..mvccpb::Event::default()
        }
    }

    fn events(revisions: &[i64], header_revision: i64) -> Notice {
        let events = revisions.iter().map(|revision| event(*revision)).collect();
        Notice::Events { header_revision, events, compact_revision: 0 }
    }

    /// Returns the invariant that the last of these notices breaks.
    fn broken_by_last(notices: &[Notice]) -> &'static str {
        let mut checker = checker();
        let (last, before) = notices.split_last().unwrap();
        before.iter().for_each(|notice| observe(&mut checker, notice.clone()).unwrap());
        broken(&mut checker, Event::Watch { watcher: WATCHER, notice: last })
    }

    #[test]
    fn correct_watch_passes_across_restart() {
        let mut checker = checker();
        for notice in [
            events(&[2], 3),
            created(3, 4),
            events(&[4], 4),
            Notice::Progress { revision: 5 },
            Notice::Idle { current_revision: 5, progress: Some(Some(5)) },
        ] {
            observe(&mut checker, notice).unwrap();
        }
    }

    #[test]
    fn finds_missing_and_repeated_events() {
        let idle = |progress| Notice::Idle { current_revision: 5, progress };
        for (notices, expected) in [
            (vec![events(&[4], 4)], "watches equal the history"),
            (vec![events(&[2], 2), events(&[2], 2)], "watches equal the history"),
            (vec![events(&[2], 4)], "watch headers are true"),
            (vec![Notice::Progress { revision: 2 }], "watch progress is true"),
            (vec![idle(None)], "idle watches have everything"),
            (vec![events(&[2, 4], 4), idle(Some(None))], "idle watches have everything"),
        ] {
            assert_eq!(broken_by_last(&notices), expected, "{notices:?}");
        }
    }

    #[test]
    fn only_unprotected_watcher_may_miss_replaced_delete() {
        // Revision 3 deletes `a`, and puts a key.
        for (put_key, compacted, unprotected_upto, may_miss) in [
            ("a", 3, 3, true),
            ("a", 3, 4, true),
            ("a", 3, 2, false),
            ("a", 2, 2, false),
            ("a", 4, 4, false),
            ("b", 3, 3, false),
        ] {
            let Request::Txn(mut change) = txn(&[(put_key, "2")]) else { unreachable!() };
            let delete =
                DeleteRangeRequest { key: "a".into(), range_end: "\0".into(), prev_kv: false };
            change.success.insert(0, RequestOp { request: Some(Op::RequestDeleteRange(delete)) });
            let requests = [&put("a", "1"), &Request::Txn(change), &put("a", "3")];
            let compaction = CompactionRequest { revision: compacted, physical: false };
            for no_put in [false, true] {
                let mut checker = checker_after(&requests);
                let mut model = checker.history().model().clone();
                let spec = WatchSpec { key: "a".into(), no_put, ..WatchSpec::default() };
                let mut events = spec.expected_events(&model, 1, 4);
                events.retain(|event| event.r#type == 0);
                observe(&mut checker, Notice::Created { spec, from: 2, header_revision: 4 })
                    .unwrap();
                execute(&mut checker, &mut model, 99, &Request::Compact(compaction)).unwrap();
                observe(&mut checker, Notice::Unprotected { compact_revision: unprotected_upto })
                    .unwrap();

                let notice = match no_put {
                    true => Notice::Progress { revision: 4 },
                    false => {
                        Notice::Events { header_revision: 4, events, compact_revision: compacted }
                    }
                };
                let case = (put_key, compacted, unprotected_upto, no_put);
                assert_eq!(observe(&mut checker, notice).is_ok(), may_miss, "{case:?}");
            }
        }
    }

    #[test]
    fn finds_wrong_previous_version() {
        let last = event(4);
        let notice = |prev_kv, compact_revision| Notice::Events {
            header_revision: 4,
            events: vec![event(2), mvccpb::Event { prev_kv, ..last.clone() }],
            compact_revision,
        };
        assert_eq!(broken_by_last(&[notice(None, 3)]), "previous versions are exact");
        observe(&mut checker(), notice(None, 4)).expect("the previous version is compacted");
        assert_eq!(broken_by_last(&[notice(last.kv.clone(), 4)]), "previous versions are exact");
    }

    #[test]
    fn finds_end_without_compaction() {
        const NAME: &str = "watches end only after compaction";
        let ended = |compact_revision| Notice::Compacted { compact_revision };
        assert_eq!(broken_by_last(&[ended(2)]), NAME);
        observe(&mut checker(), ended(3)).expect("revision 2 is compacted");
        // The watcher has everything, and its key has not changed since.
        let mut checker = checker();
        observe(&mut checker, events(&[2, 4], 4)).unwrap();
        observe(&mut checker, Notice::Progress { revision: 4 }).unwrap();
        let mut model = checker.history().model().clone();
        execute(&mut checker, &mut model, 99, &put("b", "3")).unwrap();
        assert_eq!(
            broken(&mut checker, Event::Watch { watcher: WATCHER, notice: &ended(6) }),
            NAME
        );
    }

    #[test]
    fn finds_watched_revision_that_no_member_has_applied() {
        let ahead = Notice::Progress { revision: 6 };
        assert_eq!(broken_by_last(&[ahead]), "watches show applied revisions");
    }
}

//! Turns the revisions of one connection into chunks.
//!
//! A connection reaches one process of one member, and no restore or rollback can happen without ending that process.
//! So once the [`Opening`] has proven that the cluster continues the archive, that proof holds for the whole session.
//!
//! The cluster may continue the keys of a timeline, but need a new timeline because its users have changed or the clock
//! was set back. The new timeline begins at the session's snapshot, so the revisions between the old timeline's end and
//! that snapshot would be in neither. Therefore the session first *drains*: it adds these revisions to the old
//! timeline, without confirming any times. They stay restorable by number.

use std::sync::Arc;

use super::Check;
use super::clock::{Clock, Moment};
use super::order::{OrderNotes, note};
use super::uploads::{Base, Upload, Uploads};
use crate::archive::{
    BaseName, Changes, DELAY_MS_MAX, Draft, LiveKeys, Note, Opening, Reason, Segment, Signature,
    Span, TimelineId, TimelineName, time_text,
};

const CHECK_INTERVAL_MS_MAX: i64 = 1000;
/// The longest time between two chunks of an idle cluster.
const HEARTBEAT_INTERVAL_MS_MAX: i64 = 10_000;
/// The longest time for which a watch may send nothing although a check has shown newer revisions.
const SILENCE_MS_MAX: i64 = 30_000;

/// Why a session ends.
pub(super) enum End {
    /// The problem with its remedy.
    Lost(String),
    /// The next opening finds out what has changed. A reason forces a new timeline.
    Reopen(Option<Reason>),
}

/// A timeline that begins at the session's snapshot.
struct Beginning {
    base: Base,
    users_digest: u64,
    /// The earliest time of its revisions.
    floor_ms: i64,
}

/// The chunk that is being filled.
struct Recorder {
    timeline: TimelineName,
    draft: Draft,
    clock: Clock,
    /// The last time that any chunk has confirmed.
    sealed_to_ms: i64,
}

/// The progress of a stop. The session ends once it has the revision of a check that began after the stop.
#[derive(Clone, Copy, PartialEq)]
enum Stop {
    No,
    Requested,
    Checking,
    At(i64),
}

pub(super) struct Session {
    interval_ms: i64,
    writer: u32,
    recorder: Recorder,
    keys: LiveKeys,
    /// The timeline that begins once the session has drained.
    next: Option<Beginning>,
    /// Whether the users have changed again since the snapshot. The session finishes its drain before it reconnects.
    /// Otherwise frequent changes of the users could restart it for ever without progress.
    is_outdated: bool,
    /// Revisions that arrived long after the last check. The users may have changed meanwhile, which no watch reports,
    /// and these revisions would then belong to a new timeline. So they wait for the next check.
    held: Vec<(i64, Changes)>,
    /// The start of the running check, and the last revision that the session had then.
    checking: Option<(Moment, i64)>,
    /// The monotonic start of the last finished check, and the revision that it returned.
    checked: Option<(i64, i64)>,
    /// The monotonic time of the last chunk.
    sealed_ms: i64,
    /// The last monotonic time at which the watch responded, or owed no events.
    heard_ms: i64,
    stop: Stop,
    pub(super) notes: OrderNotes,
}

impl Session {
    pub(super) fn new(
        now: Moment,
        opening: Opening,
        interval_ms: i64,
        random: u32,
        uploads: &mut Uploads,
    ) -> Self {
        let id = TimelineId::above(opening.seen.highest, now.time_ms, random);
        // Times never go back within a timeline. If this clock is behind the archive, continuing would confirm no time
        // until the clock has caught up. So begin a new timeline, and record that the repeated times are disputed.
        let is_set_back = opening.latest_ms - now.time_ms > DELAY_MS_MAX;
        if is_set_back {
            uploads.push(Upload::Note(dispute(id, now, &opening)));
        }
        let users = opening.snapshot.identity.users;
        let reason = match opening.continued {
            Err(reason) => Some(reason),
            Ok(tip) if tip.timeline.users != users => Some(Reason::Users),
            Ok(_) => is_set_back.then_some(Reason::Unproven),
        };
        let mut next = reason.map(|reason| Beginning {
            base: base_in(&opening, TimelineName { id, cluster: opening.cluster, users, reason }),
            users_digest: opening.users_digest,
            floor_ms: if is_set_back { 0 } else { opening.latest_ms + 1 },
        });
        let continued = opening.continued.ok().map(|tip| tip.timeline);
        let timeline =
            continued.filter(|it| it.users == users).or(next.as_ref().map(|it| it.base.timeline));
        let own =
            Segment { timeline: timeline.expect("a new timeline has a reason"), writer: random };
        uploads.push(note(
            opening.seen.clone(),
            own,
            opening.snapshot.identity.revision,
            opening.time_ms,
        ));
        let is_base_demanded = uploads.take_demand();
        let recorder = match opening.continued {
            Ok(tip) => {
                if is_base_demanded && next.is_none() {
                    uploads.push_base(base_in(&opening, tip.timeline));
                }
                let draft = Draft::after(tip.chunk.last, tip.signature, tip.chunk.seen_ms);
                let clock = Clock::after(&tip.chunk);
                Recorder {
                    timeline: tip.timeline,
                    draft,
                    clock,
                    sealed_to_ms: tip.chunk.span.to_ms,
                }
            }
            Err(_) => next.take().expect("it has a reason").begin(now, &opening.keys, uploads),
        };
        let mut session = Self {
            interval_ms,
            writer: random,
            recorder,
            keys: opening.keys,
            next,
            is_outdated: false,
            held: Vec::new(),
            checking: None,
            checked: None,
            sealed_ms: now.monotonic_ms,
            heard_ms: now.monotonic_ms,
            stop: Stop::No,
            notes: OrderNotes::default(),
        };
        session.begin_next_if_drained(now, uploads);
        session
    }

    pub(super) fn next_revision(&self) -> i64 {
        self.recorder.draft.last + 1
    }

    /// Returns the segment that the session writes until its end.
    pub(super) fn settled_segment(&self) -> Option<Segment> {
        self.next
            .is_none()
            .then_some(Segment { timeline: self.recorder.timeline, writer: self.writer })
    }

    /// Keeps the times before this session apart from its own times.
    pub(super) fn end_span(&mut self) {
        self.recorder.clock.end_span();
    }

    pub(super) fn wants_revisions(&self, uploads: &Uploads) -> bool {
        self.held.is_empty() && !uploads.is_full()
    }

    pub(super) fn stop(&mut self) {
        if self.stop == Stop::No {
            self.stop = Stop::Requested;
        }
    }

    pub(super) fn has_stopped(&self) -> bool {
        matches!(self.stop, Stop::At(revision) if revision <= self.recorder.draft.last)
    }

    /// Returns the monotonic time of the next check. A chunk follows a check, so that its span is as new as possible.
    pub(super) fn next_check_ms(&self, uploads: &Uploads) -> Option<i64> {
        if self.checking.is_some() {
            return None;
        }
        let is_urgent = self.stop == Stop::Requested || !self.held.is_empty();
        let Some((began_ms, _)) = self.checked.filter(|_| !is_urgent) else { return Some(0) };
        let regular_ms = began_ms + self.interval_ms.min(CHECK_INTERVAL_MS_MAX);
        Some(self.chunk_due_ms(uploads).map_or(regular_ms, |due_ms| due_ms.min(regular_ms)))
    }

    /// Returns whether the caller must make a check.
    pub(super) fn begin_check_if_due(&mut self, now: Moment, uploads: &Uploads) -> bool {
        if self.next_check_ms(uploads).is_none_or(|due_ms| due_ms > now.monotonic_ms) {
            return false;
        }
        if self.stop == Stop::Requested {
            self.stop = Stop::Checking;
        }
        // During a drain, the check describes the new timeline. So it must confirm no time and no order for the old
        // one.
        if self.next.is_none() {
            self.recorder.clock.begin_check(now);
            self.notes.begin_check();
        }
        self.checking = Some((now, self.recorder.draft.last));
        true
    }

    pub(super) fn checked(
        &mut self,
        now: Moment,
        check: Check,
        uploads: &mut Uploads,
    ) -> Result<(), End> {
        let (began, known) = self.checking.take().expect("only a running check ends");
        let timeline = self.next.as_ref().map_or(self.recorder.timeline, |next| next.base.timeline);
        let is_same_cluster = check.cluster == timeline.cluster && check.revision >= known;
        self.is_outdated |= check.users != timeline.users;
        if !is_same_cluster || self.is_outdated && self.next.is_none() {
            return Err(End::Reopen(None));
        }
        let owes_events =
            self.checked.is_some_and(|(_, revision)| self.recorder.draft.last < revision);
        if !owes_events || !self.wants_revisions(uploads) {
            self.heard_ms = now.monotonic_ms;
        } else if now.monotonic_ms - self.heard_ms > SILENCE_MS_MAX {
            let silence_s = SILENCE_MS_MAX / 1000;
            return Err(End::Lost(format!(
                "the watch sent nothing for {silence_s} s; check the member"
            )));
        }
        self.checked = Some((began.monotonic_ms, check.revision));
        if self.stop == Stop::Checking {
            self.stop = Stop::At(check.revision);
        }
        if let Some(seen) = self.notes.end_check().filter(|_| !uploads.is_full()) {
            uploads.push(note(
                seen,
                Segment { timeline, writer: self.writer },
                check.revision,
                began.time_ms,
            ));
        }
        self.recorder.clock.end_check(check.revision);
        self.confirm(now, uploads);

        // The check has found the users unchanged at or after the held revisions, so they belong to this timeline.
        if self.held.last().is_some_and(|(revision, _)| *revision <= check.revision) {
            let held = std::mem::take(&mut self.held);
            self.record(now, held, uploads)?;
        }
        if self.chunk_due_ms(uploads).is_some_and(|due_ms| due_ms <= now.monotonic_ms) {
            self.seal(now, uploads);
        }
        Ok(())
    }

    pub(super) fn receive(
        &mut self,
        now: Moment,
        mut revisions: Vec<(i64, Changes)>,
        uploads: &mut Uploads,
    ) -> Result<(), End> {
        self.heard_ms = now.monotonic_ms;
        // The revisions up to the snapshot go into the old timeline, marked as unsure if the users have changed. So
        // they need not wait for a check of the users.
        if let Some(next) = &self.next {
            let end = next.base.name.identity.revision;
            let later =
                revisions.split_off(revisions.partition_point(|(revision, _)| *revision <= end));
            self.record(now, std::mem::replace(&mut revisions, later), uploads)?;
            if self.is_outdated && self.next.is_none() {
                return Err(End::Reopen(None));
            }
        }
        let is_checked = self.checked.is_some_and(|(began_ms, checked)| {
            let is_recent = now.monotonic_ms - began_ms <= DELAY_MS_MAX;
            is_recent || revisions.last().is_none_or(|(revision, _)| *revision <= checked)
        });
        if is_checked && self.held.is_empty() {
            return self.record(now, revisions, uploads);
        }
        self.held.extend(revisions);
        Ok(())
    }

    fn record(
        &mut self,
        now: Moment,
        revisions: Vec<(i64, Changes)>,
        uploads: &mut Uploads,
    ) -> Result<(), End> {
        for (revision, mut changes) in revisions {
            if revision != self.next_revision() {
                return Err(End::Reopen(Some(Reason::Diverged)));
            }
            changes.apply_to(&mut self.keys);
            let timeline = self.recorder.timeline;
            if self.next.as_ref().is_some_and(|next| next.base.timeline.users != timeline.users) {
                changes.mark_users_unsure();
            }
            let time_ms = self.recorder.clock.stamp(now);
            self.recorder.draft.push(changes, time_ms);
            if self.recorder.draft.is_full() {
                self.seal(now, uploads);
            }
            self.begin_next_if_drained(now, uploads);
            self.confirm(now, uploads);
        }
        Ok(())
    }

    fn begin_next_if_drained(&mut self, now: Moment, uploads: &mut Uploads) {
        let reached = self.recorder.draft.last;
        if let Some(next) = self.next.take_if(|next| next.base.name.identity.revision == reached) {
            self.seal(now, uploads);
            self.recorder = next.begin(now, &self.keys, uploads);
        }
    }

    /// Confirms the checks whose revisions have arrived.
    fn confirm(&mut self, now: Moment, uploads: &mut Uploads) {
        let reached = self.recorder.draft.last;
        // A chunk's name has room for only one span. If this confirmation begins a new span, first seal a chunk with
        // the old span, or its last times would be lost.
        if self.recorder.clock.would_break(reached) && self.recorder.has_new_times() {
            self.seal(now, uploads);
        }
        self.recorder.clock.confirm(reached);
    }

    /// Returns when the next chunk is due, if there is anything to record and a place in the queue.
    fn chunk_due_ms(&self, uploads: &Uploads) -> Option<i64> {
        let pause_ms = match self.recorder.draft.is_empty() {
            false => self.interval_ms,
            true if self.recorder.has_new_times() => {
                HEARTBEAT_INTERVAL_MS_MAX.min(2 * self.interval_ms)
            }
            true => return None,
        };
        (!uploads.is_full()).then_some(self.sealed_ms + pause_ms)
    }

    /// Queues a chunk, if there is anything to record.
    pub(super) fn seal(&mut self, now: Moment, uploads: &mut Uploads) {
        let recorder = &mut self.recorder;
        if recorder.draft.is_empty() && !recorder.has_new_times() {
            return;
        }
        let (name, content) = recorder.draft.take(recorder.clock.span(), self.writer);
        recorder.sealed_to_ms = recorder.sealed_to_ms.max(name.span.to_ms);
        self.sealed_ms = now.monotonic_ms;
        uploads.push(Upload::Chunk(recorder.timeline, name, Arc::new(content)));
    }
}

/// Returns the session's snapshot as a base of a timeline.
fn base_in(opening: &Opening, timeline: TimelineName) -> Base {
    let name = BaseName {
        time_ms: opening.time_ms,
        identity: opening.snapshot.identity,
        cluster: opening.cluster,
        timeline: timeline.id,
        is_saved: false,
        may_be_stale: false,
    };
    Base { timeline, name, snapshot: Arc::clone(&opening.snapshot) }
}

/// Returns the note for a clock that is behind the archive.
fn dispute(id: TimelineId, now: Moment, opening: &Opening) -> Note {
    let span = Span { from_ms: now.time_ms.min(opening.time_ms), to_ms: opening.latest_ms };
    let clock = time_text(span.from_ms);
    let archive = time_text(span.to_ms);
    tracing::warn!(
        clock,
        archive,
        "the clock is behind the archive; the times between are in dispute"
    );
    Note::Clock(id, span)
}

impl Recorder {
    fn has_new_times(&self) -> bool {
        self.clock.span().to_ms > self.sealed_to_ms
    }
}

impl Beginning {
    /// Queues the timeline and its base. `keys` are those of the base.
    fn begin(self, now: Moment, keys: &LiveKeys, uploads: &mut Uploads) -> Recorder {
        let Base { timeline, name, .. } = self.base;
        let revision = name.identity.revision;
        let reason = timeline.reason.text();
        tracing::info!(timeline = %timeline.id, revision, reason, "beginning a timeline");
        uploads.push(Upload::Timeline(timeline));
        uploads.push_base(self.base);
        let fingerprint = name.identity.fingerprint;
        let signature = Signature { fingerprint, keys: keys.digest(), users: self.users_digest };
        let floor_ms = self.floor_ms.max(now.time_ms + 1);
        let draft = Draft::after(revision, signature, floor_ms);
        Recorder { timeline, draft, clock: Clock::new(floor_ms), sealed_to_ms: 0 }
    }
}

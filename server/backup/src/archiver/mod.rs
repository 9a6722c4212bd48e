//! The archiver: a state machine without I/O, which takes [`Event`]s and returns [`Action`]s.
//!
//! `quorate snapshot follow` performs the actions on a real cluster, and the simulator on a model.
//!
//! ```text
//!            Open                     Watch, Check
//! Waiting ---------> Opening ---------------------------> Following --> Store, StoreBase --> archive
//!    ^     snapshot,    |     the cluster continues a         |                                 |
//!    |     compared     |     timeline, or begins one         |             Survey <------------'
//!    `------------------'-------------------------------------'
//!        Close: a lost connection, other users, a jump of the clock, a missing base, a higher timeline
//! ```
//!
//! A *session* is one connection to one member. Any unexpected change ends the session, and the next session begins by
//! comparing a snapshot with what the archive has. So a restart, a failover and a second archiver need no special
//! handling: the same comparison proves in each case that the cluster continues the archive.
//!
//! If the archive is unreachable, the uploads queue up and the archiver stops reading its watch. This backpressure
//! loses nothing, as long as the member has not compacted the unread revisions.
//!
//! ```text
//! clock     gives revisions their times
//! session   turns the revisions of one connection into chunks
//! order     records that the session's state is the newest
//! uploads   orders and repeats the writes to the archive
//! status    the restorable ranges, problems and counters
//! ```

mod clock;
mod order;
mod session;
mod status;
mod uploads;

use std::rc::Rc;

pub use self::clock::Moment;
use self::session::{End, Session};
pub use self::status::{Counters, Part, Status};
use self::uploads::{Backoff, Uploads};
pub use self::uploads::{Base, Upload};
use super::archive::{Changes, Opening, Outline, Reason, Segment, Surveyed};

/// The time after a stop in which the archiver still reads revisions.
const CATCH_UP_MS_MAX: i64 = 5000;
/// The longest pause between two connections across which a span of times continues, if no revision lies between.
pub const PAUSE_MS_MAX: i64 = 15_000;
const RETRY_MS_MAX: i64 = 2000;
/// The longest pause after a failed snapshot. It is long because each attempt may make a member send all its data.
const SNAPSHOT_RETRY_MS_MAX: i64 = 60_000;
/// The archiver lists the bases once in this many intervals. It lists all chunks only if anything else has changed.
const INTERVALS_PER_SURVEY: i64 = 12;
/// The pause between two attempts to join another archiver's timeline. If that archiver follows another cluster, each
/// attempt begins a new timeline and uploads a whole base.
const JOIN_RETRY_MS: i64 = 60 * 60 * 1000;
const OUTLINE_AGE_MS_MAX: i64 = 60 * 60 * 1000;

/// A problem with its remedy, and the part that has it.
pub type Failure = (Part, String);

/// The response to a linearizable read and to a request for the version of the users.
#[derive(Clone, Copy, Debug)]
pub struct Check {
    pub cluster: u64,
    pub revision: i64,
    pub users: u64,
}

/// Each action except `Close` ends with one event. `Watch` has many, while [`Archiver::wants_revisions`] holds.
pub enum Action {
    /// Connects, reads the end of the archive, makes a linearizable read, takes a snapshot, and compares, in this
    /// order. A reason demands a new timeline. All requests until `Close` must use this one connection.
    Open(Option<Reason>),
    /// Watches all keys from this revision on.
    Watch(i64),
    Check,
    /// Drops the connection. No event of `Open`, `Watch` or `Check` may follow.
    Close,
    Store(Upload),
    StoreBase(Base),
    /// Calls `Archive::survey`.
    Survey {
        known: Option<Rc<Outline>>,
        own: Option<Segment>,
    },
}

pub enum Event {
    Opened(Result<Box<Opening>, Failure>),
    /// Whole revisions with their numbers, ascending.
    Revisions(Vec<(i64, Changes)>),
    /// The next revision is too large for a chunk.
    Oversized,
    Checked(Check),
    /// The watch or a check has failed.
    Lost(String),
    /// The size of the stored object in bytes.
    Stored(Result<u64, String>),
    BaseStored(Result<(), String>),
    Surveyed(Result<Option<Box<Surveyed>>, String>),
    /// The time of [`Archiver::deadline_ms`] has come.
    Tick,
    Stop,
}

enum Stage {
    /// Waits for this monotonic time, and for the end of all uploads.
    Waiting {
        until_ms: i64,
    },
    Opening {
        since_ms: i64,
    },
    Following(Box<Session>),
}

enum Survey {
    Due {
        at_ms: i64,
    },
    /// The segment that the archiver wrote when the survey began, if it had stored the base of its timeline.
    Running {
        settled: Option<Segment>,
    },
}

pub struct Archiver {
    interval_ms: i64,
    /// Gives the random bits of names.
    random: Box<dyn FnMut() -> u32>,
    stage: Stage,
    backoff: Backoff,
    /// The reason for which the next session must begin a new timeline.
    forced: Option<Reason>,
    /// The last moment at which the wall clock agreed with the monotonic clock.
    steady: Moment,
    /// Whether the wall clock has jumped since the last session began.
    has_jumped: bool,
    /// The monotonic time before which the archiver joins no higher timeline, because its last attempt failed.
    join_after_ms: i64,
    uploads: Uploads,
    survey: Survey,
    status: Status,
    /// The monotonic time at which a stopping archiver gives up reading.
    stop_by_ms: Option<i64>,
}

impl Archiver {
    /// The caller begins with [`Event::Tick`].
    pub fn new(now: Moment, interval_ms: i64, random: Box<dyn FnMut() -> u32>) -> Self {
        Self {
            interval_ms,
            random,
            stage: Stage::Waiting { until_ms: now.monotonic_ms },
            backoff: Backoff::default(),
            forced: None,
            steady: now,
            has_jumped: false,
            join_after_ms: 0,
            uploads: Uploads::default(),
            survey: Survey::Due { at_ms: now.monotonic_ms },
            status: Status::new(now),
            stop_by_ms: None,
        }
    }

    pub fn status(&self) -> &Status {
        &self.status
    }

    /// Whether the caller may deliver more revisions.
    pub fn wants_revisions(&self) -> bool {
        matches!(&self.stage, Stage::Following(session) if session.wants_revisions(&self.uploads))
    }

    /// Whether a stopping archiver has done all that it can.
    pub fn is_finished(&self) -> bool {
        self.stop_by_ms.is_some()
            && matches!(self.stage, Stage::Waiting { .. })
            && self.uploads.is_empty()
    }

    /// Whether a stopping archiver has dropped objects that it could not store.
    pub fn has_given_up(&self) -> bool {
        self.uploads.has_given_up
    }

    /// Returns the monotonic time of the next [`Event::Tick`].
    pub fn deadline_ms(&self) -> Option<i64> {
        let stage = match &self.stage {
            Stage::Waiting { until_ms } => self.may_open().then_some(*until_ms),
            Stage::Opening { .. } => None,
            Stage::Following(session) => {
                [session.next_check_ms(&self.uploads), self.stop_by_ms].into_iter().flatten().min()
            }
        };
        let survey = match self.survey {
            Survey::Due { at_ms } => self.may_survey().then_some(at_ms),
            Survey::Running { .. } => None,
        };
        [stage, survey, self.uploads.deadline_ms()].into_iter().flatten().min()
    }

    pub fn step(&mut self, now: Moment, event: Event) -> Vec<Action> {
        let mut actions = Vec::new();
        // A span across a jump of the wall clock would confirm times that never passed, or that pass twice. So end the
        // session before it sees the event. An opening ends too, because its snapshot has a time from before the jump.
        if now.has_jumped_since(self.steady) {
            tracing::warn!("the wall clock has jumped");
            self.has_jumped = true;
            if !matches!(self.stage, Stage::Waiting { .. }) {
                self.close(now, End::Reopen(None), &mut actions);
            }
        }
        self.steady = now;
        if let Err(end) = self.take(now, event, &mut actions) {
            self.close(now, end, &mut actions);
        }
        self.start_due_work(now, &mut actions);
        actions
    }

    fn take(&mut self, now: Moment, event: Event, actions: &mut Vec<Action>) -> Result<(), End> {
        match (event, &mut self.stage) {
            (Event::Opened(opened), Stage::Opening { since_ms }) => {
                let took_ms = now.monotonic_ms - *since_ms;
                self.opened(now, opened, took_ms, actions);
            }
            (Event::Revisions(revisions), Stage::Following(session)) => {
                session.receive(now, revisions, &mut self.uploads)?;
            }
            (Event::Checked(check), Stage::Following(session)) => {
                session.checked(now, check, &mut self.uploads)?;
                self.status.succeed(Part::Cluster);
            }
            (Event::Oversized, Stage::Following(_)) => Err(End::Reopen(Some(Reason::Oversized)))?,
            (Event::Lost(problem), Stage::Following(_)) => Err(End::Lost(problem))?,
            (Event::Stored(stored), _) => {
                // Only a chunk, which has a size above 0, resets the backoff. Each session stores a note, even one that
                // fails at once, so counting notes would let failing sessions reconnect without a pause.
                if matches!(stored, Ok(1..)) && matches!(self.stage, Stage::Following(_)) {
                    self.backoff.reset();
                }
                self.uploads.stored(now, stored, &mut self.status);
            }
            (Event::BaseStored(stored), _) => {
                self.uploads.base_stored(now, stored, &mut self.status)
            }
            (Event::Surveyed(surveyed), _) => self.surveyed(now, surveyed)?,
            (Event::Stop, stage) => {
                self.stop_by_ms.get_or_insert(now.monotonic_ms + CATCH_UP_MS_MAX);
                self.uploads.stop();
                match stage {
                    Stage::Following(session) => session.stop(),
                    Stage::Opening { .. } => Err(End::Reopen(None))?,
                    Stage::Waiting { .. } => {}
                }
            }
            // A tick needs no handling here. Any other event belongs to a session that `step` has just closed because
            // the clock jumped.
            _ => {}
        }
        let is_overdue = self.stop_by_ms.is_some_and(|by_ms| by_ms <= now.monotonic_ms);
        match &self.stage {
            Stage::Following(session) if is_overdue || session.has_stopped() => {
                Err(End::Reopen(None))
            }
            _ => Ok(()),
        }
    }

    fn opened(
        &mut self,
        now: Moment,
        opened: Result<Box<Opening>, Failure>,
        took_ms: i64,
        actions: &mut Vec<Action>,
    ) {
        let opening = match opened {
            Ok(opening) => opening,
            Err((part, problem)) => {
                self.status.fail(part, problem);
                let limit_ms =
                    if part == Part::Base { SNAPSHOT_RETRY_MS_MAX } else { RETRY_MS_MAX };
                self.stage =
                    Stage::Waiting { until_ms: now.monotonic_ms + self.backoff.next_ms(limit_ms) };
                return actions.push(Action::Close);
            }
        };
        [Part::Upload, Part::Base].into_iter().for_each(|part| self.status.succeed(part));
        self.forced = None;
        self.status.opened(now);
        if !opening.continued.is_err_and(Reason::is_break) {
            self.join_after_ms = 0;
        }
        // Each opening makes the member send a snapshot. If this session fails before its first chunk, wait as long as
        // the opening took, so that a failure loop does not keep the member busy all the time.
        self.backoff.raise_after_failure(took_ms.min(SNAPSHOT_RETRY_MS_MAX));
        // Continue the previous span only after a short pause without a jump of the clock. During a long pause, the
        // cluster may have made writes that a restore has undone since. The archiver would find the state unchanged,
        // and wrongly confirm that state for the whole pause.
        let is_pause =
            opening.continued.is_ok_and(|tip| now.time_ms - tip.chunk.span.to_ms <= PAUSE_MS_MAX);
        let writer = (self.random)();
        let mut session = Session::new(now, *opening, self.interval_ms, writer, &mut self.uploads);
        if std::mem::take(&mut self.has_jumped) || !is_pause {
            session.end_span();
        }
        actions.push(Action::Watch(session.next_revision()));
        self.stage = Stage::Following(Box::new(session));
        // Survey at once. A continued timeline may have lost its base, and only a survey notices that.
        if let Survey::Due { at_ms } = &mut self.survey {
            *at_ms = now.monotonic_ms;
        }
    }

    fn close(&mut self, now: Moment, end: End, actions: &mut Vec<Action>) {
        let pause_ms = self.backoff.next_ms(RETRY_MS_MAX);
        let waiting = Stage::Waiting { until_ms: now.monotonic_ms + pause_ms };
        if let Stage::Following(mut session) = std::mem::replace(&mut self.stage, waiting) {
            // Store the revisions that were already received. If the connection broke because the cluster is lost for
            // good, they are its last writes, and no later session can read them again.
            session.seal(now, &mut self.uploads);
        }
        match end {
            End::Lost(problem) => self.status.fail(Part::Cluster, problem),
            End::Reopen(forced) => self.forced = forced.or(self.forced),
        }
        actions.push(Action::Close);
    }

    fn surveyed(
        &mut self,
        now: Moment,
        surveyed: Result<Option<Box<Surveyed>>, String>,
    ) -> Result<(), End> {
        let next =
            Survey::Due { at_ms: now.monotonic_ms + self.interval_ms * INTERVALS_PER_SURVEY };
        let Survey::Running { settled } = std::mem::replace(&mut self.survey, next) else {
            unreachable!("only a running survey ends")
        };
        let Ok(surveyed) = surveyed.map_err(|problem| self.status.fail(Part::Survey, problem))
        else {
            return Ok(());
        };
        self.status.succeed(Part::Survey);
        let own = self.settled_segment().filter(|own| settled == Some(*own));
        let mut is_safe = None;
        if let Some(surveyed) = surveyed {
            self.status.surveyed(now, surveyed.outline);
            let reaches_end = own.map(|own| self.status.outline().reaches_end(own.timeline.id));
            is_safe = surveyed.is_own_end_safe.or(reaches_end);
            if let (Some(_), Stage::Following(session)) = (own, &mut self.stage) {
                session.notes.surveyed(surveyed.seen, &surveyed.open);
            }
        }
        let Some(id) = own.map(|own| own.timeline.id) else {
            // This survey could not check the session's own segment, because the session began or settled after it.
            // Restart the schedule of full listings, so that the next survey checks it even if no name has changed.
            if matches!(self.stage, Stage::Following(_)) {
                self.status.opened(now);
            }
            return Ok(());
        };
        if is_safe == Some(false) {
            tracing::warn!(timeline = %id, "no intact base leads to the newest revision; taking a new base");
            self.uploads.demand_base();
            return Err(End::Reopen(None));
        }
        // Another archiver may have begun a higher timeline, in which readers look for the newest state first.
        // Reconnect, so that the next session continues that timeline. If a higher timeline appears again soon, the two
        // archivers follow different clusters, and reconnecting would only make them begin new timelines in turn.
        if !self.status.outline().has_successor(id) {
            self.status.succeed(Part::Rival);
        } else if self.join_after_ms <= now.monotonic_ms {
            tracing::info!("another archiver has begun a timeline; joining that timeline");
            self.join_after_ms = now.monotonic_ms + JOIN_RETRY_MS;
            return Err(End::Reopen(None));
        } else {
            let problem = "an archiver of another cluster writes to this archive; give each cluster its own archive";
            self.status.fail(Part::Rival, problem.to_owned());
        }
        Ok(())
    }

    /// Returns the segment that the session writes, once no upload of its beginning is pending.
    fn settled_segment(&self) -> Option<Segment> {
        let Stage::Following(session) = &self.stage else { return None };
        session.settled_segment().filter(|_| !self.uploads.is_beginning())
    }

    /// Whether a new session may begin. It continues from the end of the archive, so it must wait until all uploads of
    /// the last session have arrived there.
    fn may_open(&self) -> bool {
        self.stop_by_ms.is_none() && self.uploads.is_empty()
    }

    /// Whether a survey may begin. It waits for the first attempt to open, because that attempt creates the archive.
    fn may_survey(&self) -> bool {
        self.stop_by_ms.is_none() && self.backoff.has_begun()
    }

    fn start_due_work(&mut self, now: Moment, actions: &mut Vec<Action>) {
        let may_open = self.may_open();
        match &mut self.stage {
            Stage::Waiting { until_ms } if may_open && *until_ms <= now.monotonic_ms => {
                self.stage = Stage::Opening { since_ms: now.monotonic_ms };
                actions.push(Action::Open(self.forced));
            }
            Stage::Following(session) => {
                if session.begin_check_if_due(now, &self.uploads) {
                    actions.push(Action::Check);
                }
            }
            Stage::Waiting { .. } | Stage::Opening { .. } => {}
        }
        self.uploads.start(now, actions);
        if matches!(self.survey, Survey::Due { at_ms } if at_ms <= now.monotonic_ms)
            && self.may_survey()
        {
            let own = self.settled_segment();
            self.survey = Survey::Running { settled: own };
            actions.push(Action::Survey { known: self.status.begin_survey(now), own });
        }
    }
}

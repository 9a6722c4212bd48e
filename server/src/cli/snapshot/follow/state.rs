//! The settings and the state that the tasks of an archiver share.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use crate::backup::archive::{
    Archive, ArchiveError, BaseName, Catalog, ChunkName, TimelineName, now_ms, time_text,
};
use crate::cli::snapshot::member::Member;
use crate::client::Credentials;

const RETRY_MIN: Duration = Duration::from_millis(100);

pub(super) struct Context {
    pub(super) archive: Archive,
    /// Never empty.
    pub(super) endpoints: Vec<String>,
    pub(super) credentials: Credentials,
    pub(super) interval: Duration,
    /// No task borrows the state across an `await`.
    pub(super) state: RefCell<State>,
    /// Wakes the task for bases after each check of the session.
    pub(super) confirmed: Notify,
    pub(super) stop: watch::Sender<bool>,
}

/// A part of the archiver that can have a problem. The first problem is the most likely cause of the others.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    Upload,
    Cluster,
    Base,
    Clock,
    Survey,
}

/// A member that continues a timeline, with the revision of its last check.
#[derive(Clone)]
pub(super) struct Source {
    pub(super) member: Member,
    pub(super) timeline: TimelineName,
    pub(super) revision: i64,
}

pub(super) struct State {
    pub(super) started: Instant,
    /// The last survey, and all objects that this archiver has stored since.
    pub(super) catalog: Catalog,
    /// The objects that this archiver has stored since the last survey began.
    pub(super) recent: Catalog,
    pub(super) is_surveyed: bool,
    pub(super) source: Option<Source>,
    pub(super) problems: BTreeMap<Part, String>,
    pub(super) chunks: u64,
    pub(super) chunk_bytes: u64,
    pub(super) bases: u64,
    pub(super) failures: u64,
}

impl State {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            catalog: Catalog::default(),
            recent: Catalog::default(),
            is_surveyed: false,
            source: None,
            problems: BTreeMap::new(),
            chunks: 0,
            chunk_bytes: 0,
            bases: 0,
            failures: 0,
        }
    }

    /// Records objects that the archive has now.
    pub(super) fn note(
        &mut self,
        timeline: TimelineName,
        chunks: &[ChunkName],
        bases: &[BaseName],
    ) {
        self.catalog.note(timeline, chunks, bases);
        self.recent.note(timeline, chunks, bases);
        self.chunks += chunks.len() as u64;
        self.bases += bases.len() as u64;
    }
}

impl Context {
    pub(super) fn is_stopping(&self) -> bool {
        *self.stop.borrow()
    }

    pub(super) async fn stopped(&self) {
        // The sender lives as long as this context.
        let _ = self.stop.subscribe().wait_for(|is_stopping| *is_stopping).await;
    }

    /// Reports a problem with its remedy. Logs it only if it is new.
    pub(super) fn fail(&self, part: Part, problem: String) {
        let mut state = self.state.borrow_mut();
        state.failures += 1;
        if state.problems.get(&part) != Some(&problem) {
            log(&format!("warning: {problem}"));
        }
        state.problems.insert(part, problem);
    }

    pub(super) fn fail_to_store(&self, part: Part, error: &ArchiveError) {
        self.fail(
            part,
            format!("{error}; check the archive's address, permissions and free space"),
        );
    }

    pub(super) fn succeed(&self, part: Part) {
        let problems = &mut self.state.borrow_mut().problems;
        if problems.remove(&part).is_some() && problems.is_empty() {
            log("the archiver works again");
        }
    }
}

/// A pause that doubles with each failure.
pub(super) struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    pub(super) fn up_to(max: Duration) -> Self {
        Self { next: RETRY_MIN, max }
    }

    pub(super) fn reset(&mut self) {
        self.next = RETRY_MIN;
    }

    /// Ends early when the archiver is stopping.
    pub(super) async fn wait(&mut self, context: &Context) {
        let _ = timeout(self.next, context.stopped()).await;
        self.next = (self.next * 2).min(self.max);
    }
}

pub(super) fn log(text: &str) {
    // A closed stderr must not end the backup.
    let _ = writeln!(io::stderr(), "{} {text}", time_text(now_ms()));
}

//! The notices that watch clients got.
//!
//! A watcher outlives restarts of its member: its client creates it again, perhaps on another member, at the next
//! revision that it needs.
//!
//! ```text
//! created, from 5           complete up to 4
//! events 5, 7; header 7     are 5 and 7 all changes in (4, 7]?   complete up to 7
//! progress 9                are there no changes in (7, 9]?      complete up to 9
//! crash; created, from 10   complete up to 9
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::mvccpb::{self, KeyValue, event::EventType};

use crate::model::{Model, Version, in_range};

/// Identifies a watcher of a run, on any stream and in any process of the member.
pub type WatcherId = u64;

/// The watcher of a notice that concerns all watchers.
pub const EVERY_WATCHER: WatcherId = 0;

/// The request that created a watcher.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchSpec {
    pub key: Bytes,
    /// As in a request: empty for one key, `\0` for no end.
    pub range_end: Bytes,
    pub no_put: bool,
    pub no_delete: bool,
    pub prev_kv: bool,
    /// Whether responses may be sent in fragments.
    pub fragment: bool,
}

/// Something that the client of one watcher learned.
#[derive(Clone, Debug, PartialEq)]
pub enum Notice {
    /// The watcher was created, for the first time or again; it gets events from revision `from` on.
    Created { spec: WatchSpec, from: i64, header_revision: i64 },
    /// One response with events, its fragments joined. `compact_revision` is that of the member when the
    /// response came, or -1 if no compaction may affect the response.
    Events { header_revision: i64, events: Vec<mvccpb::Event>, compact_revision: i64 },
    /// The watcher has been sent everything up to this revision.
    Progress { revision: i64 },
    /// The member ended the watcher, because a compaction deleted events that it needs.
    Compacted { compact_revision: i64 },
    /// The stream has nothing to send, although all background work is done. `progress` is the answer to
    /// a progress request, if the stream had to answer one.
    Idle { current_revision: i64, progress: Option<Option<i64>> },
    /// The window evicted rows up to this revision before the hub read them, so the hub does not know
    /// which watchers they concern.
    HubLagged { revision: i64 },
    /// The member has this compact revision, and owes the watcher no pin: the watcher is new or slow, or the store is full.
    Unprotected { compact_revision: i64 },
    /// The client has cancelled the watcher.
    Cancelled,
}

/// A notice, and what the watcher had before.
#[derive(Clone, Debug)]
pub struct ReceivedNotice {
    pub watcher: WatcherId,
    pub spec: WatchSpec,
    /// The watcher had been sent everything up to here before this notice.
    pub complete_upto: i64,
    /// The current revision of the member when the watcher last had everything. `None` if the watcher got
    /// events since, or if the hub lagged since. A watcher of future revisions has everything from the
    /// beginning.
    pub idle_since: Option<i64>,
    /// The compactions up to this revision need not have waited for the watcher.
    pub unprotected_upto: i64,
    pub notice: Notice,
}

/// The notices of all watchers.
#[derive(Debug, Default)]
pub struct WatchHistory {
    records: BTreeMap<WatcherId, WatcherRecord>,
    received: Option<ReceivedNotice>,
    newest_revision: i64,
    hub_lagged_upto: i64,
}

#[derive(Debug)]
struct WatcherRecord {
    spec: WatchSpec,
    complete_upto: i64,
    idle_since: Option<i64>,
    unprotected_upto: i64,
}

impl WatchHistory {
    /// Returns the newest revision in any notice.
    pub fn newest_revision(&self) -> i64 {
        self.newest_revision
    }

    /// Returns the notice of the last event, if it had one.
    pub fn received(&self) -> Option<&ReceivedNotice> {
        self.received.as_ref()
    }

    pub(super) fn record(&mut self, watcher: WatcherId, notice: &Notice) {
        self.newest_revision = self.newest_revision.max(notice.revision());
        if let Notice::HubLagged { revision } = notice {
            self.hub_lagged_upto = self.hub_lagged_upto.max(*revision);
        }
        if let Notice::Created { spec, .. } = notice {
            self.records.entry(watcher).or_insert_with(|| WatcherRecord {
                spec: spec.clone(),
                complete_upto: 0,
                idle_since: None,
                unprotected_upto: -1,
            });
        }
        let Some(record) = self.records.get_mut(&watcher) else { return };
        self.received = Some(record.receive(watcher, notice.clone(), self.hub_lagged_upto));
        if matches!(notice, Notice::Cancelled | Notice::Compacted { .. }) {
            self.records.remove(&watcher);
        }
    }

    pub(super) fn clear_received(&mut self) {
        self.received = None;
    }
}

impl WatcherRecord {
    fn receive(
        &mut self,
        watcher: WatcherId,
        notice: Notice,
        hub_lagged_upto: i64,
    ) -> ReceivedNotice {
        let complete_upto = self.complete_upto;
        // A notice from before the hub lagged may arrive only now.
        let idle_since = self.idle_since.filter(|revision| *revision >= hub_lagged_upto);
        match &notice {
            Notice::Created { from, header_revision, .. } => {
                self.complete_upto = from - 1;
                self.unprotected_upto = -1;
                self.idle_since = (from > header_revision).then_some(header_revision - 1);
            }
            Notice::Events { header_revision, .. } => {
                self.complete_upto = self.complete_upto.max(*header_revision);
                self.idle_since = None;
            }
            Notice::Progress { revision } | Notice::Idle { current_revision: revision, .. } => {
                self.complete_upto = self.complete_upto.max(*revision);
                self.idle_since = Some(*revision);
            }
            Notice::Unprotected { compact_revision } => self.unprotected_upto = *compact_revision,
            Notice::Compacted { .. } | Notice::HubLagged { .. } | Notice::Cancelled => {}
        }
        ReceivedNotice {
            watcher,
            spec: self.spec.clone(),
            complete_upto,
            idle_since,
            unprotected_upto: self.unprotected_upto,
            notice,
        }
    }
}

impl Notice {
    /// Returns the newest revision that the notice says anything about.
    fn revision(&self) -> i64 {
        match self {
            Self::Created { header_revision: revision, .. }
            | Self::Progress { revision }
            | Self::Compacted { compact_revision: revision }
            | Self::Idle { current_revision: revision, .. } => *revision,
            Self::Events { header_revision, events, .. } => {
                events.last().map_or(0, revision_of).max(*header_revision)
            }
            Self::HubLagged { .. } | Self::Unprotected { .. } | Self::Cancelled => 0,
        }
    }
}

impl WatchSpec {
    /// Returns the events of the revisions after `after`, up to `upto`, without previous versions.
    pub fn expected_events(&self, model: &Model, after: i64, upto: i64) -> Vec<mvccpb::Event> {
        self.changes(model, after, upto).filter(|event| self.wants(event)).collect()
    }

    /// Returns whether the filters of the watcher let an event pass.
    pub fn wants(&self, event: &mvccpb::Event) -> bool {
        if event.r#type() == EventType::Delete { !self.no_delete } else { !self.no_put }
    }

    /// Returns all changes of the watched keys after the revision `after`, up to `upto`, also those that
    /// the watcher filters out.
    pub fn changes<'a>(
        &'a self,
        model: &'a Model,
        after: i64,
        upto: i64,
    ) -> impl Iterator<Item = mvccpb::Event> + 'a {
        let event = |(key, version): (Bytes, Version)| {
            let is_delete = version.kv.is_none();
            let tombstone = || KeyValue { key, mod_revision: version.main, ..KeyValue::default() };
            mvccpb::Event {
                r#type: i32::from(is_delete),
                kv: Some(version.kv.unwrap_or_else(tombstone)),
                prev_kv: None,
            }
        };
        (after + 1..=upto)
            .flat_map(|revision| model.changes_at(revision))
            .filter(|(key, _)| in_range(key, &self.key, &self.range_end))
            .map(event)
    }
}

/// Returns the main revision of an event.
pub fn revision_of(event: &mvccpb::Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

//! The pins of watchers: a compaction deletes no event that a current watcher still needs.
//!
//! The owner thread may apply a deletion and a compaction before the hub has read either. So the hub pins the compact
//! revision as long as it has watchers. After the next compaction, the hub first reads all rows up to that revision.
//! Then each stream that still needs such rows gets a pin of its own, and the hub moves its pin.
//!
//! ```text
//!                                   the hub's pin   the stream needs   the stream's pin
//! compact 5                         5               nothing
//! delete 40,000 keys (revision 8)   5               nothing
//! put x (revision 9), compact 9     5               nothing
//! the hub has read revision 9       9               8                  7, for the previous versions
//! the client has read revision 8    9               nothing
//! ```
//!
//! A watcher is *current* if the hub read its oldest unsent event less than [`CURRENT_MS_MAX`] ago. Other watchers give
//! their stream no pin, so a compaction of older history waits for no watcher. Only a [`LargeRevision`] always has a pin,
//! because its message cannot end halfway. `mvcc/read/pins.rs` states how long the pin of a client lasts.
//!
//! A lagging watcher can read beyond the hub's revision. Its stream's pin stays at that revision, because the stream's other
//! watchers may need any row that the hub has not read.

use std::collections::VecDeque;
use std::sync::Arc;

use super::large::LargeRevision;
use super::state::State;
use super::stream::{Stream, StreamId};
use crate::mvcc::read::{PIN_MS_MAX, Pin, View};

/// The age of its oldest unsent event up to which a watcher is current.
const CURRENT_MS_MAX: u64 = PIN_MS_MAX;
/// The time between two samples of the hub's revision.
const SAMPLE_INTERVAL_MS: u64 = 1000;

/// The pin of a hub with watchers.
#[derive(Debug)]
pub(super) struct HubPin {
    /// At most the compact revision, and at most the revision of the hub.
    pin: Pin,
    /// The samples of the last [`CURRENT_MS_MAX`], oldest first.
    samples: VecDeque<Sample>,
}

/// The hub read all later revisions at this time or afterwards.
#[derive(Debug)]
struct Sample {
    revision: i64,
    at_ms: u64,
}

/// The pin of a stream. Most streams have none, most of the time.
#[derive(Debug, Default)]
pub(super) struct StreamPin {
    /// The name under which a client that stalls is reported.
    pub(super) client: String,
    /// An expired pin stays until the client reads again, so that a stalled client gets no second pin.
    pin: Option<Arc<Pin>>,
    /// The large revision that the stream is sending. The cursor of its watcher is beyond it.
    large: Option<i64>,
    /// The time at which a pull last moved the pin. Moving it visits all watchers of the stream.
    moved_ms: Option<u64>,
}

impl HubPin {
    pub(super) fn new(view: &View) -> Self {
        Self { pin: view.pin_for_hub(), samples: VecDeque::new() }
    }

    /// Notes the revision of the hub before it reads new rows. Returns the first revision that a current watcher may need.
    fn sample(&mut self, revision: i64) -> i64 {
        let at_ms = self.pin.now_ms();
        if self.samples.back().is_none_or(|last| last.at_ms + SAMPLE_INTERVAL_MS <= at_ms) {
            self.samples.push_back(Sample { revision, at_ms });
        }
        let is_old =
            |sample: &mut Sample| sample.at_ms + SAMPLE_INTERVAL_MS + CURRENT_MS_MAX <= at_ms;
        while self.samples.pop_front_if(is_old).is_some() {}
        self.samples.front().map_or(revision, |oldest| oldest.revision) + 1
    }
}

impl Stream {
    /// Returns the oldest revision from `from` on of which the stream may have unsent events.
    fn oldest_unsent(&self, from: i64) -> Option<i64> {
        if self.lagging.is_empty() && self.ready.is_empty() {
            return self.pin.large;
        }
        let cursors = self.watchers.iter().filter_map(|(watch_id, watcher)| {
            if self.lagging.contains(watch_id) {
                return Some(watcher.next);
            }
            self.ready.get(watcher.group).map(|ready| ready.next.max(watcher.next))
        });
        cursors.filter(|next| *next >= from).chain(self.pin.large).min()
    }

    /// Gives the stream a pin for its events from `unsent` on, with their previous versions if the hub's pin keeps them.
    fn pin_from(&mut self, unsent: i64, hub_pin: &Pin) {
        let revision = hub_pin.revision().max(unsent - 1);
        self.pin.pin = Some(Arc::new(hub_pin.pass_on(revision, self.pin.client.clone())));
    }

    /// Moves the pin of the stream up to its unsent events. Drops the pin if the hub's pin at `hub_pinned` keeps them.
    fn move_pin(&mut self, hub_pinned: i64, hub_revision: i64) {
        let Some(pin) = &self.pin.pin else { return };
        match self.oldest_unsent(pin.revision()) {
            Some(unsent) if unsent <= hub_pinned || self.pin.large.is_some() => {
                pin.raise(hub_revision.min(unsent - 1))
            }
            _ => self.pin.pin = None,
        }
    }
}

impl State {
    /// Returns the revision from which on pins keep all rows for the hub.
    pub(super) fn hub_pinned(&self) -> i64 {
        self.pin.as_ref().map_or(i64::MAX, |hub| hub.pin.revision())
    }

    /// Returns the revision from which on pins keep all rows for a stream.
    pub(super) fn pinned(&self, id: StreamId) -> i64 {
        let pin = self.streams.get(&id).and_then(|stream| stream.pin.pin.as_ref());
        let own = pin.filter(|pin| pin.is_valid()).map_or(i64::MAX, |pin| pin.revision());
        own.min(self.hub_pinned())
    }

    /// Returns the first revision that a current watcher may need. Call this before the hub adds new rows.
    pub(super) fn sample_current(&mut self) -> i64 {
        self.pin.as_mut().map_or(i64::MAX, |hub| hub.sample(self.revision))
    }

    /// Moves the hub's pin to the compaction at `compacted`, once the hub has read that far. Before, gives a pin to each
    /// stream that needs older rows for a current watcher.
    pub(super) fn pass_pin_on(&mut self, compacted: i64, current_from: i64) {
        let Some(HubPin { pin: hub_pin, .. }) = &self.pin else { return };
        if compacted <= hub_pin.revision() || compacted > self.revision {
            return;
        }
        let from = current_from.max(hub_pin.revision());
        for stream in self.streams.values_mut().filter(|stream| stream.pin.pin.is_none()) {
            if let Some(unsent) = stream.oldest_unsent(from).filter(|unsent| *unsent <= compacted) {
                stream.pin_from(unsent, hub_pin);
            }
        }
        hub_pin.raise(compacted);
    }

    /// Renews the pin of a stream whose client has taken more. Drops a pin that cannot be renewed.
    pub(super) fn renew_pin(&mut self, id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.pin.pin.take_if(|pin| !pin.renew());
        }
    }

    /// Renews and moves the pin of a stream after a pull that has handed out no large revision.
    pub(super) fn update_pin(&mut self, id: StreamId) {
        let hub_pinned = self.hub_pinned();
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.pin.pin.take_if(|pin| !pin.renew());
        let Some(now_ms) = stream.pin.pin.as_ref().map(|pin| pin.now_ms()) else { return };
        let is_due = stream.pin.moved_ms.replace(now_ms) != Some(now_ms);
        if is_due || stream.lagging.is_empty() && stream.ready.is_empty() {
            stream.move_pin(hub_pinned, self.revision);
        }
    }

    /// Gives a large revision the pin of its stream. Returns false, and cancels the watcher, if the revision is compacted.
    pub(super) fn pin_large(&mut self, id: StreamId, large: &mut LargeRevision) -> bool {
        self.renew_pin(id);
        let Some(HubPin { pin: hub_pin, .. }) = &self.pin else { return false };
        let Some(stream) = self.streams.get_mut(&id) else { return false };
        let hub_pinned = hub_pin.revision();
        let older =
            stream.pin.pin.as_ref().map(|pin| pin.revision()).filter(|own| *own < hub_pinned);
        if large.main() < older.unwrap_or(hub_pinned) {
            self.cancel_for_compaction(id, large.watch_id, hub_pinned);
            return false;
        }
        stream.pin.large = Some(large.main());
        match older {
            Some(_) => stream.move_pin(hub_pinned, self.revision),
            None => {
                let unsent = stream.oldest_unsent(hub_pinned).unwrap_or(large.main());
                stream.pin_from(unsent.min(self.revision + 1), hub_pin);
            }
        }
        large.pin.clone_from(&stream.pin.pin);
        true
    }

    /// Notes that a stream has sent all of its large revision.
    pub(super) fn unpin_large(&mut self, id: StreamId) {
        let hub_pinned = self.hub_pinned();
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.pin.large = None;
            stream.move_pin(hub_pinned, self.revision);
        }
    }
}

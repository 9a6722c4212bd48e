//! The newest events that match a group, each stored once.
//!
//! The log has a limit in bytes. It covers the entries of the groups too, so a client that never reads and a group
//! without new events cost nothing more. Watchers that need a dropped event read history.
//!
//! ```text
//! number of the event      0            1            2
//! event log                4 put a      5 put b      6 put a
//! events of group a        0: 4                      2: 6          complete from revision 1
//! the log drops event 0                              2: 6          complete from revision 5
//! ```

use std::collections::VecDeque;

use super::event::Event;
use super::group::GroupId;

/// The limit of the log in a member, in bytes. Tests use smaller logs.
pub const LOG_BYTES_MAX: usize = 4 << 20;

/// The memory for one match: an entry of the group, and the ID of the group beside the event.
const MATCH_BYTES: usize = size_of::<(i64, u64)>() + size_of::<GroupId>();

/// A group with few events keeps memory for four times this number.
const SPARE_ENTRIES: usize = 8;

#[derive(Debug)]
pub(super) struct EventLog {
    events: VecDeque<LoggedEvent>,
    /// The number of the oldest event.
    first: u64,
    bytes: usize,
    bytes_max: usize,
}

#[derive(Debug)]
struct LoggedEvent {
    event: Event,
    /// The groups that have the number of this event.
    matches: Box<[GroupId]>,
}

impl LoggedEvent {
    fn bytes(&self) -> usize {
        self.event.bytes() + self.matches.len() * MATCH_BYTES
    }
}

impl EventLog {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { events: VecDeque::new(), first: 0, bytes: 0, bytes_max }
    }

    /// Adds an event and returns its number.
    pub(super) fn push(&mut self, event: Event, matches: Box<[GroupId]>) -> u64 {
        let logged = LoggedEvent { event, matches };
        self.bytes += logged.bytes();
        self.events.push_back(logged);
        self.first + self.events.len() as u64 - 1
    }

    /// Drops the oldest event if the log is too large. Returns the groups that must drop its number.
    pub(super) fn drop_oldest(&mut self) -> Option<Box<[GroupId]>> {
        if self.bytes <= self.bytes_max {
            return None;
        }
        let oldest = self.events.pop_front()?;
        self.bytes -= oldest.bytes();
        self.first += 1;
        Some(oldest.matches)
    }

    /// Returns the number of the oldest event, or of the next event if the log is empty.
    pub(super) fn first(&self) -> u64 {
        self.first
    }

    fn get(&self, number: u64) -> Option<&Event> {
        let position = usize::try_from(number.checked_sub(self.first)?).ok()?;
        self.events.get(position).map(|logged| &logged.event)
    }

    pub(super) fn clear(&mut self) {
        self.first += self.events.len() as u64;
        self.events.clear();
        self.bytes = 0;
    }
}

/// The events of the log that match one group.
#[derive(Debug)]
pub(super) struct GroupEvents {
    /// The main revision and the number of each event, ascending.
    entries: VecDeque<(i64, u64)>,
    complete_from: i64,
}

impl GroupEvents {
    pub(super) fn new(complete_from: i64) -> Self {
        Self { entries: VecDeque::new(), complete_from }
    }

    /// Returns the main revision from which on no matching event is missing here.
    pub(super) fn complete_from(&self) -> i64 {
        self.complete_from
    }

    /// Returns the main revision of the newest event.
    pub(super) fn newest(&self) -> Option<i64> {
        self.entries.back().map(|(main, _)| *main)
    }

    /// Adds the newest event.
    pub(super) fn push(&mut self, main: i64, number: u64) {
        self.entries.push_back((main, number));
    }

    /// Drops the events with a number below `first`, and frees their memory.
    pub(super) fn drop_before(&mut self, first: u64) {
        while let Some((main, _)) = self.entries.pop_front_if(|(_, number)| *number < first) {
            self.complete_from = self.complete_from.max(main + 1);
        }
        if self.entries.capacity() > 4 * self.entries.len().max(SPARE_ENTRIES) {
            self.entries.shrink_to(2 * self.entries.len());
        }
    }

    /// Returns for how many entries there is memory.
    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.entries.capacity()
    }

    /// Drops all events. They are older than `complete_from`.
    pub(super) fn reset(&mut self, complete_from: i64) {
        *self = Self::new(complete_from);
    }

    /// Returns the first main revision from `from` on that has events.
    pub(super) fn first_from(&self, from: i64) -> Option<i64> {
        let position = self.entries.partition_point(|(main, _)| *main < from);
        self.entries.get(position).map(|(main, _)| *main)
    }

    /// Returns the events of one main revision.
    pub(super) fn at<'a>(
        &'a self,
        main: i64,
        log: &'a EventLog,
    ) -> impl Iterator<Item = &'a Event> {
        let position = self.entries.partition_point(|(at, _)| *at < main);
        let entries = self.entries.range(position..).take_while(move |(at, _)| *at == main);
        entries.filter_map(|(_, number)| log.get(*number))
    }
}

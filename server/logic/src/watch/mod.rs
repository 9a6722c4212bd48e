//! Watches: each client gets the events of the keys that it watches, in the order of their revisions.
//!
//! # The model
//!
//! A client opens a *watch stream* and creates *watchers* on it. A watcher watches one key or a range of keys.
//! The [`Hub`] has all streams of a member. It has no queue of events per watcher, only a *cursor*: the next main
//! revision that the watcher needs. So a client that never reads costs almost no memory, and the owner thread
//! never waits for a client.
//!
//! An event takes these steps:
//!
//! 1. The owner thread applies an entry. The new rows are now in the recent window of the key space.
//! 2. [`Hub::advance`] reads the new rows and adds each as an *event* to the *event log*, unless no watcher
//!    watches the key. Watchers of the same keys are a *group*. The hub finds the matching groups and wakes
//!    their streams.
//! 3. A stream calls [`Hub::pull`] as soon as its client can take more. The hub appends the encoded events and
//!    moves the cursors.
//!
//! A watcher is *lagging* if it needs events that are older than its group or have left the event log. Such a
//! watcher first reads *history*: the pull returns a [`Scan`], which reads a batch of rows from the recent
//! window or the state store. All other watchers are *synced*.
//!
//! ```text
//! request                 the hub afterwards                                 the next pull sends
//! watch a                 watcher 0 in the group of a: next 5                created
//! put a=1  (revision 5)   event log: 5 put a                                 header 5: put a=1
//!                         watcher 0: next 6
//! put x=1  (revision 6)   unchanged, since no group matches x                nothing
//! delete a (revision 7)   event log: 5 put a, 7 delete a                     header 7: delete a
//!                         watcher 0: next 8
//! watch a from 2          watcher 1 in the group of a: next 2, lagging       created; returns a scan from 2
//! (the scan has ended)    history: rows 2 to 7; watcher 1: next 8, synced    header 7: all events of a from 2 to 7
//! ```
//!
//! # Invariants
//!
//! - A watcher gets each event of its keys once, in order, from its start revision on.
//! - The revisions of events ascend across the watchers of a stream, except for watchers that lag or start in the past.
//! - All events of a revision are in one response, except for clients that accept fragments.
//! - A response has at most 4 MiB, unless it has a single revision or, with fragments, a single event.
//! - After a response with events or progress, the watcher has every event up to the revision in the header.
//!   A response to a create or cancel request has the current revision, as in etcd. It says nothing about the
//!   other watchers of the stream.
//! - A compaction cancels no watcher that is current and keeps reading, within the time limits of a pin.
//! - The event log and the history have a size limit for the whole hub.
//! - The hub reads rows without its lock. It drops the result if its state has changed too much meanwhile.
//! - A thread that needs two locks locks the hub first, then the key space.
//!
//! Nothing here does I/O or reads a clock. The state store is behind the trait [`Rows`](crate::mvcc::Rows).
//!
//! # The files, in reading order
//!
//! ```text
//! hub             Hub: opens and pulls streams, creates watchers, reads new rows
//! state           the state behind the lock of the hub: streams, groups, and the current revision of the hub
//! stream, group   watchers by stream, and by the keys that they watch
//! interval_tree   finds the ranges that contain a key
//! new_rows        from the recent window into the event log
//! event_log       the newest events, and which of them match a group
//! pull, ready     from the event log into responses; the order in which groups are served
//! scan, history   the same for lagging watchers
//! large           a revision that is too large for memory, in pieces
//! pins            keeps the unsent events of current watchers from a compaction
//! event           one change of one key, in wire form
//! responses       encodes `WatchResponse`
//! census          lists all watchers, for a count of the load
//! ```

mod census;
mod event;
mod event_log;
mod group;
mod history;
mod hub;
mod interval_tree;
mod large;
mod new_rows;
mod pins;
mod pull;
mod ready;
mod responses;
mod scan;
mod state;
mod stream;
#[cfg(test)]
mod tests;

pub use event::Filter;
pub use event_log::LOG_BYTES_MAX;
pub use hub::{CreateError, Hub};
pub use large::{LargeRevision, PIECE_BYTES, Piece};
pub use pull::Pulled;
pub use responses::{Delivery, Head, MESSAGE_BYTES_MAX, Notice, PREFIX_LEN, Responses};
pub use scan::Scan;
pub use stream::{Interest, StreamId};

//! Messages that wait for one peer.

use std::collections::VecDeque;

use parking_lot::Mutex;
use quorate_logic::consensus::{Message, MessageKind};
use tokio::sync::Notify;

use crate::telemetry::IntCounter;

/// The most bytes of messages that wait for one peer. Further ones are dropped.
const QUEUE_BYTES_MAX: usize = 16 << 20;
/// The number of urgent messages that fit even if entries fill the queue.
const URGENT_RESERVE: usize = 1024;

/// Messages in two lanes: heartbeats, votes and answers overtake entries.
///
/// A slow connection delays replication, but does not cost a leader its leadership.
pub(super) struct Queue {
    lanes: Mutex<Lanes>,
    urgent_arrived: Notify,
    entries_arrived: Notify,
    dropped: IntCounter,
}

/// The messages that a stream carries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lane {
    Urgent,
    Entries,
}

#[derive(Default)]
struct Lanes {
    urgent: VecDeque<Message>,
    entries: VecDeque<Message>,
    /// Bytes of all messages.
    bytes: usize,
    /// Messages were dropped since the queue was last empty.
    has_overflowed: bool,
    is_closed: bool,
}

impl Queue {
    /// Returns an empty queue, which counts dropped messages by `dropped`.
    pub(super) fn new(dropped: IntCounter) -> Self {
        Self {
            lanes: Mutex::default(),
            urgent_arrived: Notify::new(),
            entries_arrived: Notify::new(),
            dropped,
        }
    }

    /// Adds a message. Returns `false` if the queue has just become full, and then not again until it was empty.
    pub(super) fn push(&self, message: Message) -> bool {
        let bytes = message.encoded_len();
        let mut lanes = self.lanes.lock();
        // Only these kinds can be large. They stay in order among themselves.
        let has_entries = matches!(message.kind(), MessageKind::Append | MessageKind::Propose);
        let has_space = lanes.bytes + bytes <= QUEUE_BYTES_MAX
            || if has_entries {
                lanes.entries.is_empty()
            } else {
                lanes.urgent.len() < URGENT_RESERVE
            };
        if !has_space {
            self.dropped.inc();
            return std::mem::replace(&mut lanes.has_overflowed, true);
        }
        lanes.bytes += bytes;
        let (lane, arrived) = match has_entries {
            true => (&mut lanes.entries, &self.entries_arrived),
            false => (&mut lanes.urgent, &self.urgent_arrived),
        };
        lane.push_back(message);
        drop(lanes);
        arrived.notify_one();
        true
    }

    /// Returns the next messages: about `bytes_max`, and at least one. Waits until there is one.
    ///
    /// Returns `None` once the peer has been removed from the cluster.
    pub(super) async fn take(&self, lane: Lane, bytes_max: usize) -> Option<Vec<Message>> {
        loop {
            {
                let mut lanes = self.lanes.lock();
                if lanes.is_closed {
                    return None;
                }
                let messages = lanes.take(lane, bytes_max);
                if !messages.is_empty() {
                    return Some(messages);
                }
            }
            match lane {
                Lane::Urgent => self.urgent_arrived.notified().await,
                Lane::Entries => self.entries_arrived.notified().await,
            }
        }
    }

    /// Drops all messages, because the connection was lost.
    pub(super) fn clear(&self) {
        let mut lanes = self.lanes.lock();
        self.dropped.inc_by((lanes.urgent.len() + lanes.entries.len()) as u64);
        *lanes = Lanes { is_closed: lanes.is_closed, ..Lanes::default() };
    }

    /// Ends the connection, because the peer has been removed from the cluster.
    pub(super) fn close(&self) {
        self.lanes.lock().is_closed = true;
        self.urgent_arrived.notify_one();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.lanes.lock().is_closed
    }
}

impl Lanes {
    fn take(&mut self, lane: Lane, bytes_max: usize) -> Vec<Message> {
        let (mut messages, mut bytes) = (Vec::new(), 0);
        while bytes < bytes_max
            && let Some(message) = self.pop(lane)
        {
            bytes += message.encoded_len();
            messages.push(message);
        }
        self.bytes -= bytes;
        self.has_overflowed &= self.bytes > 0;
        messages
    }

    fn pop(&mut self, lane: Lane) -> Option<Message> {
        match lane {
            Lane::Urgent => self.urgent.pop_front(),
            Lane::Entries => self.entries.pop_front(),
        }
    }
}

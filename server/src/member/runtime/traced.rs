//! Records what the owner thread does for traced proposals: the spans `sync` and `apply`.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use crate::logic::consensus::Entry;
use crate::logic::replica::{Effect, Reply, RequestId};
use crate::logic::state_machine::Request;
use crate::telemetry::Trace;

/// The traced requests that wait for a reply. All functions return at once if there are none.
#[derive(Default)]
pub(super) struct TracedProposals {
    waiting: HashMap<RequestId, Trace>,
    /// Proposals whose entries the next sync covers, with the time at which they were appended.
    syncing: Vec<(Trace, SystemTime)>,
}

impl TracedProposals {
    pub(super) fn insert(&mut self, id: RequestId, trace: Trace) {
        self.waiting.insert(id, trace);
    }

    /// Notes the proposals among the entries that are appended to the log.
    pub(super) fn appended(&mut self, entries: &[Entry]) {
        if self.waiting.is_empty() {
            return;
        }
        let now = SystemTime::now();
        let commands = entries.iter().filter_map(|entry| Request::decode(entry.data.clone()).ok());
        let traced = commands.filter_map(|command| self.waiting.get(&RequestId(command.id)));
        self.syncing.extend(traced.map(|trace| (trace.clone(), now)));
    }

    /// Records that all appended entries are on disk.
    pub(super) fn synced(&mut self) {
        for (trace, appended) in self.syncing.drain(..) {
            trace.record("sync", appended, SystemTime::now());
        }
    }

    /// Records the proposals that were applied in a turn of the replica, which took `turn`.
    pub(super) fn answered(&mut self, effects: &[Effect], turn: Duration) {
        if self.waiting.is_empty() {
            return;
        }
        let now = SystemTime::now();
        for effect in effects {
            let Effect::Reply { id, reply } = effect else { continue };
            if let (Some(trace), Reply::Committed(_)) = (self.waiting.remove(id), reply) {
                trace.record("apply", now - turn, now);
            }
        }
    }
}

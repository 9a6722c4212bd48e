//! Measures how long puts and linearizable gets take, in simulated time.

use std::collections::BTreeMap;

use crate::history::RequestId;
use crate::model::Request;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Put,
    Get,
}

struct Sample {
    kind: Kind,
    member_id: u64,
    sent_us: u64,
    /// `None` until the request has succeeded.
    took_us: Option<u64>,
}

/// The requests since the last [`Latencies::clear`].
#[derive(Default)]
pub(crate) struct Latencies {
    pub(crate) now_us: u64,
    samples: BTreeMap<RequestId, Sample>,
}

impl Latencies {
    pub(crate) fn clear(&mut self) {
        self.samples.clear();
    }

    pub(super) fn sent(&mut self, id: RequestId, request: &Request, member_id: u64) {
        let kind = match request {
            Request::Put(_) => Kind::Put,
            Request::Range(range) if !range.serializable => Kind::Get,
            _ => return,
        };
        self.samples.insert(id, Sample { kind, member_id, sent_us: self.now_us, took_us: None });
    }

    pub(super) fn succeeded(&mut self, id: RequestId) {
        if let Some(sample) = self.samples.get_mut(&id) {
            sample.took_us = Some(self.now_us - sample.sent_us);
        }
    }

    /// Returns the median of the successful requests to the members that `counts` accepts.
    pub(crate) fn median_us(&self, kind: Kind, counts: impl Fn(u64) -> bool) -> Option<u64> {
        let samples = self.samples.values().filter(|it| it.kind == kind && counts(it.member_id));
        let mut times_us: Vec<u64> = samples.filter_map(|sample| sample.took_us).collect();
        times_us.sort_unstable();
        times_us.get(times_us.len() / 2).copied()
    }
}

//! Finds bursts of deletes, so that a user can see in `snapshot history` when an accident happened. Kubernetes deletes
//! one key per revision, so no single revision shows a large deletion.
//!
//! No fixed pause can separate bursts: a short one would split a large deletion whenever a controller stalls, and with
//! a long one the steady deletes of a busy cluster would join everything into one burst. So each delete keeps its burst
//! open for half a second more, up to five seconds. A thousand quick deletes then survive a pause of three seconds,
//! while Events that expire once a second each end their burst at once.

use std::collections::BTreeMap;

use bytes::Bytes;

const CREDIT_MS: i64 = 500;
const CREDIT_MS_MAX: i64 = 5000;
/// Bounds the memory of a burst. If its keys have more distinct prefixes, it merges the deepest ones into their
/// parents.
const PREFIXES_MAX: usize = 1000;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Burst {
    pub(crate) first_revision: i64,
    pub(crate) last_revision: i64,
    pub(crate) first_ms: i64,
    pub(crate) last_ms: i64,
    pub(crate) deletes: usize,
    /// The deletes by the prefix up to a key's last slash.
    prefixes: BTreeMap<Vec<u8>, usize>,
}

impl Burst {
    /// Returns the prefixes with their deletes, the largest first.
    pub(crate) fn prefixes(&self) -> Vec<(&[u8], usize)> {
        let mut prefixes: Vec<_> =
            self.prefixes.iter().map(|(it, count)| (&it[..], *count)).collect();
        prefixes.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        prefixes
    }

    fn count(&mut self, key: &[u8]) {
        *self.prefixes.entry(parent(key).to_vec()).or_default() += 1;
        // Each round shortens the deepest prefixes, so it ends with the empty prefix at the latest.
        while self.prefixes.len() > PREFIXES_MAX {
            let depth = |prefix: &[u8]| prefix.iter().filter(|byte| **byte == b'/').count();
            let deepest = self.prefixes.keys().map(|prefix| depth(prefix)).max();
            for (prefix, count) in std::mem::take(&mut self.prefixes) {
                let is_deepest = Some(depth(&prefix)) == deepest;
                let prefix = if is_deepest { parent(&prefix[..prefix.len() - 1]) } else { &prefix };
                *self.prefixes.entry(prefix.to_vec()).or_default() += count;
            }
        }
    }
}

fn parent(key: &[u8]) -> &[u8] {
    &key[..key.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1)]
}

/// Reads the revisions of one timeline in order.
#[derive(Default)]
pub(crate) struct Bursts {
    open: Option<Burst>,
    open_until_ms: i64,
}

impl Bursts {
    /// Returns the previous burst, if it has ended before this revision.
    pub(crate) fn push(&mut self, revision: i64, time_ms: i64, deletes: &[Bytes]) -> Option<Burst> {
        let ended = self.open.take_if(|_| time_ms > self.open_until_ms);
        if deletes.is_empty() {
            return ended;
        }
        let burst = self.open.get_or_insert_with(|| Burst {
            first_revision: revision,
            first_ms: time_ms,
            ..Burst::default()
        });
        burst.last_revision = revision;
        burst.last_ms = time_ms;
        burst.deletes += deletes.len();
        deletes.iter().for_each(|key| burst.count(key));
        let credit_ms = (self.open_until_ms - time_ms).max(0) + CREDIT_MS * deletes.len() as i64;
        self.open_until_ms = time_ms + credit_ms.min(CREDIT_MS_MAX);
        ended
    }

    /// Returns the last burst.
    pub(crate) fn finish(&mut self) -> Option<Burst> {
        std::mem::take(self).open
    }
}

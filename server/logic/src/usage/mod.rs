//! Adds up keys by prefix, as `du` adds up files by directory.
//!
//! A [`Tally`] takes the keys in order, from a member's index, a snapshot or the pages of a range. In this order the
//! keys of a prefix are adjacent. So only the prefixes of the current key are *open*, and a prefix has its exact
//! totals when it closes. Only the largest closed prefixes are kept, so memory does not grow with the keys.
//!
//! ```text
//! key        closes       open afterwards
//! /a/x/1                  (all)  /a/  /a/x/
//! /a/x/2                  (all)  /a/  /a/x/
//! /a/y       /a/x/        (all)  /a/
//! /b/1       /a/          (all)  /b/
//! ```
//!
//! A parent is at least as large as its child, and wins a tie. So the kept prefixes always form a tree.

mod ranking;

#[cfg(test)]
mod tests;

use bytes::Bytes;
use quorate_proto::insightpb::{KeyUsage, PrefixUsage, UsageRequest, UsageResponse, UsageTotals};

use self::ranking::Ranking;
use crate::mvcc::KeyRows;

/// Only this part of a key has levels, and is returned. With the next limits, it bounds memory and the response.
const NAME_BYTES_MAX: usize = 1024;
const PREFIXES_MAX: u32 = 1000;
const KEYS_MAX: u32 = 100;
/// These two limits bound the work for one key.
const DEPTH_MAX: u32 = 32;
const SEPARATOR_BYTES_MAX: usize = 16;

/// A part of a request exceeds its limit.
#[derive(Debug, thiserror::Error)]
#[error("{part} is {given}; use at most {max}")]
pub struct OverLimit {
    part: &'static str,
    given: usize,
    max: usize,
}

/// Checks the limits of a request.
pub fn check(request: &UsageRequest) -> Result<(), OverLimit> {
    let limits = [
        ("the length of the prefix", request.prefix.len(), NAME_BYTES_MAX),
        ("the length of the separator", request.separator.len(), SEPARATOR_BYTES_MAX),
        ("the depth", request.depth as usize, DEPTH_MAX as usize),
        ("the number of prefixes to list", request.prefix_limit as usize, PREFIXES_MAX as usize),
        ("the number of keys to list", request.key_limit as usize, KEYS_MAX as usize),
    ];
    match limits.into_iter().find(|(_, given, max)| given > max) {
        Some((part, given, max)) => Err(OverLimit { part, given, max }),
        None => Ok(()),
    }
}

/// Whether a response could answer a valid request. Clients walk its tree by recursion.
pub fn is_within_limits(response: &UsageResponse) -> bool {
    let below_root = response.prefixes.len().saturating_sub(1);
    below_root <= PREFIXES_MAX as usize && response.prefixes.iter().all(|it| it.depth <= DEPTH_MAX)
}

/// Returns the bytes that keys take of the quota. Prefixes are ordered by this size.
pub fn size_bytes(totals: &UsageTotals) -> u64 {
    totals.live_bytes.saturating_add(totals.history_bytes)
}

pub fn without(whole: UsageTotals, part: UsageTotals) -> UsageTotals {
    UsageTotals {
        keys: whole.keys.saturating_sub(part.keys),
        leased_keys: whole.leased_keys.saturating_sub(part.leased_keys),
        live_bytes: whole.live_bytes.saturating_sub(part.live_bytes),
        history_rows: whole.history_rows.saturating_sub(part.history_rows),
        history_bytes: whole.history_bytes.saturating_sub(part.history_bytes),
    }
}

/// The sums over the keys so far.
pub struct Tally {
    separator: Bytes,
    depth: usize,
    /// The requested prefix, and then one prefix for each level. One level beyond `depth` counts the children.
    open: Vec<Level>,
    /// The longest open prefix. All others are its beginning.
    path: Vec<u8>,
    next_id: u64,
    prefixes: Ranking<Closed>,
    largest_keys: Ranking<KeyUsage>,
    rewritten_keys: Ranking<KeyUsage>,
}

/// An open prefix.
#[derive(Default)]
struct Level {
    id: u64,
    prefix_len: usize,
    /// The keys that are in no child.
    direct: UsageTotals,
    /// The keys of the closed children.
    below: UsageTotals,
    child_count: u64,
}

#[derive(Clone)]
struct Closed {
    id: u64,
    parent_id: u64,
    usage: PrefixUsage,
}

impl Tally {
    /// `request` must have passed [`check`].
    pub fn new(request: &UsageRequest) -> Self {
        let is_default = request.separator.is_empty();
        Self {
            separator: if is_default {
                Bytes::from_static(b"/")
            } else {
                request.separator.clone()
            },
            depth: request.depth as usize,
            open: vec![Level { prefix_len: request.prefix.len(), ..Level::default() }],
            path: request.prefix.to_vec(),
            next_id: 1,
            prefixes: Ranking::new(request.prefix_limit as usize),
            largest_keys: Ranking::new(request.key_limit as usize),
            rewritten_keys: Ranking::new(request.key_limit as usize),
        }
    }

    /// Adds a key with the requested prefix. A key out of order gives wrong sums, but no panic.
    pub fn add(&mut self, key: &[u8], rows: KeyRows) {
        let name = &key[..key.len().min(NAME_BYTES_MAX)];
        while self.open.len() > 1 && !name.starts_with(&self.path) {
            self.close_level();
        }
        while self.open.len() <= self.depth + 1
            && let Some(end) = level_end(name, self.path.len(), &self.separator)
        {
            self.open_level(&name[..end]);
        }

        let totals = UsageTotals {
            keys: u64::from(rows.live_bytes > 0),
            leased_keys: u64::from(rows.has_lease),
            live_bytes: rows.live_bytes,
            history_rows: rows.history_rows,
            history_bytes: rows.history_bytes,
        };
        add_to(&mut self.deepest().direct, &totals);

        let usage = || KeyUsage {
            key: Bytes::copy_from_slice(name),
            key_bytes: key.len() as u64,
            version: rows.version,
            totals: Some(totals),
        };
        if rows.live_bytes > 0 {
            self.largest_keys.offer([rows.live_bytes, 0], usage);
        }
        if rows.history_rows > 0 || rows.version > 1 {
            self.rewritten_keys.offer([rows.history_rows, rows.version.unsigned_abs()], usage);
        }
    }

    /// Returns the response without its header and quota.
    pub fn finish(mut self) -> UsageResponse {
        while self.open.len() > 1 {
            self.close_level();
        }
        let usage = self.open[0].usage(&self.path, 0);
        let root = Closed { id: 0, parent_id: 0, usage };
        let ranked = self.prefixes.into_highest_first();

        // Walk the tree depth first. The stack has the largest child on top.
        let mut prefixes = Vec::with_capacity(1 + ranked.len());
        let mut stack = vec![&root];
        while let Some(parent) = stack.pop() {
            prefixes.push(parent.usage.clone());
            stack.extend(ranked.iter().rev().filter(|child| child.parent_id == parent.id));
        }
        UsageResponse {
            prefixes,
            largest_keys: self.largest_keys.into_highest_first(),
            rewritten_keys: self.rewritten_keys.into_highest_first(),
            ..UsageResponse::default()
        }
    }

    fn deepest(&mut self) -> &mut Level {
        self.open.last_mut().expect("the requested prefix stays open")
    }

    fn open_level(&mut self, prefix: &[u8]) {
        self.deepest().child_count += 1;
        self.path.extend_from_slice(&prefix[self.path.len()..]);
        self.open.push(Level { id: self.next_id, prefix_len: prefix.len(), ..Level::default() });
        self.next_id += 1;
    }

    fn close_level(&mut self) {
        let level = self.open.pop().expect("the caller saw an open level");
        let depth = self.open.len();
        let totals = level.totals();
        let parent = self.deepest();
        add_to(&mut parent.below, &totals);
        let parent_id = parent.id;
        let parent_len = parent.prefix_len;
        if depth <= self.depth {
            let closed =
                || Closed { id: level.id, parent_id, usage: level.usage(&self.path, depth) };
            self.prefixes.offer([size_bytes(&totals), u64::MAX - depth as u64], closed);
        }
        self.path.truncate(parent_len);
    }
}

impl Level {
    fn totals(&self) -> UsageTotals {
        let mut totals = self.direct;
        add_to(&mut totals, &self.below);
        totals
    }

    fn usage(&self, prefix: &[u8], depth: usize) -> PrefixUsage {
        PrefixUsage {
            prefix: Bytes::copy_from_slice(prefix),
            depth: depth as u32,
            totals: Some(self.totals()),
            direct: Some(self.direct),
            child_count: self.child_count,
        }
    }
}

/// Returns the end of the level that begins at `start`, with its separator.
///
/// A separator at the very start ends nothing. So the first level of `/a/b/c` is `/a/`, and below `/a` it is `/a/b/`.
pub fn level_end(name: &[u8], start: usize, separator: &[u8]) -> Option<usize> {
    let rest = name.get(start + 1..)?;
    // Most bytes fail the first comparison, which needs no call.
    let is_separator = |window: &[u8]| window[0] == separator[0] && window == separator;
    let found = rest.windows(separator.len()).position(is_separator)?;
    Some(start + 1 + found + separator.len())
}

fn add_to(sum: &mut UsageTotals, more: &UsageTotals) {
    sum.keys += more.keys;
    sum.leased_keys += more.leased_keys;
    sum.live_bytes += more.live_bytes;
    sum.history_rows += more.history_rows;
    sum.history_bytes += more.history_bytes;
}

//! The most that a write can add to each prefix, whichever way its nested transactions go.
//!
//! Deletes and shrinking puts earn no credit here. They free space once they are applied.

use bytes::Bytes;
use quorate_logic::mvcc::read::View;
use quorate_logic::mvcc::{Op, Put, PutSize, Tally};

/// The effect of some puts on one prefix.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Growth {
    pub(super) puts: u64,
    pub(super) written_bytes: u64,
    pub(super) new_keys: u64,
    pub(super) live_bytes: u64,
}

/// Positions of prefixes in a tally, descending, each with its growth.
pub(super) type Amounts = Vec<(usize, Growth)>;

/// The demand of one branch of a transaction.
#[derive(Default)]
pub(super) struct Demand {
    pub(super) amounts: Amounts,
    pub(super) grown_keys: Vec<GrownKey>,
}

/// An existing key that a put makes larger.
pub(super) struct GrownKey {
    pub(super) key: Bytes,
    pub(super) bytes_before: u64,
    pub(super) bytes_after: u64,
}

impl Growth {
    /// Combines each field with that of `other`.
    pub(super) fn with(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            puts: combine(self.puts, other.puts),
            written_bytes: combine(self.written_bytes, other.written_bytes),
            new_keys: combine(self.new_keys, other.new_keys),
            live_bytes: combine(self.live_bytes, other.live_bytes),
        }
    }
}

impl Demand {
    pub(super) fn of(ops: &[Op], tally: &Tally, view: &View) -> Self {
        let mut demand = Self::default();
        demand.amounts = demand.of_ops(ops, tally, view);
        demand
    }

    fn of_ops(&mut self, ops: &[Op], tally: &Tally, view: &View) -> Amounts {
        let mut total = Amounts::new();
        for op in ops {
            let amounts = match op {
                Op::Put(put) => self.of_put(put, tally, view),
                Op::Txn(txn) => either(
                    self.of_ops(&txn.success, tally, view),
                    self.of_ops(&txn.failure, tally, view),
                ),
                Op::Range { .. } | Op::DeleteRange(_) => continue,
            };
            total = merge(total, amounts, u64::saturating_add);
        }
        total
    }

    fn of_put(&mut self, put: &Put, tally: &Tally, view: &View) -> Amounts {
        let mut covering = tally.covering(&put.key).peekable();
        let size = covering.peek().and_then(|_| view.size_of_put(put));
        let Some(PutSize { before, after }) = size else { return Amounts::new() };
        if let Some(bytes_before) = before.filter(|before| *before < after) {
            let key = put.key.clone();
            self.grown_keys.push(GrownKey { key, bytes_before, bytes_after: after });
        }
        let growth = Growth {
            puts: 1,
            written_bytes: after,
            new_keys: before.is_none().into(),
            live_bytes: after.saturating_sub(before.unwrap_or(0)),
        };
        covering.map(|position| (position, growth)).collect()
    }
}

/// Returns the most that one of two branches can add.
pub(super) fn either(first: Amounts, second: Amounts) -> Amounts {
    merge(first, second, u64::max)
}

fn merge(first: Amounts, second: Amounts, combine: fn(u64, u64) -> u64) -> Amounts {
    if first.is_empty() {
        return second;
    }
    if second.is_empty() {
        return first;
    }
    let mut merged = first;
    merged.extend(second);
    // The stable sort merges two sorted runs in linear time.
    merged.sort_by_key(|(position, _)| std::cmp::Reverse(*position));
    merged.dedup_by(|(position, growth), (kept_position, kept)| {
        let is_same = position == kept_position;
        if is_same {
            *kept = kept.with(*growth, combine);
        }
        is_same
    });
    merged
}

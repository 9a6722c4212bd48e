//! Requests to the key space, and their outcomes.

use bytes::Bytes;

use super::Revision;

/// Keys in `[start, end)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    pub start: Bytes,
    pub end: RangeEnd,
}

/// The end of a [`KeyRange`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RangeEnd {
    /// The range has one key: `start`.
    Single,
    /// The range ends before this key. It is empty if this key is not above `start`.
    Before(Bytes),
    /// The range has every key from `start` on.
    Unbounded,
}

impl KeyRange {
    /// Converts `key` and `range_end` of the API: an empty `range_end` means one key, `"\0"` means no end.
    pub fn from_wire(key: Bytes, range_end: Bytes) -> Self {
        let end = match range_end.as_ref() {
            b"" => RangeEnd::Single,
            b"\0" => RangeEnd::Unbounded,
            _ => RangeEnd::Before(range_end),
        };
        Self { start: key, end }
    }

    pub fn single(key: Bytes) -> Self {
        Self { start: key, end: RangeEnd::Single }
    }

    pub fn all() -> Self {
        Self { start: Bytes::new(), end: RangeEnd::Unbounded }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.end {
            RangeEnd::Single => key == self.start,
            RangeEnd::Before(end) => key >= self.start.as_ref() && key < end.as_ref(),
            RangeEnd::Unbounded => key >= self.start.as_ref(),
        }
    }
}

/// Returns `key` and `range_end` of the API for all keys that begin with `prefix`.
pub fn prefix_range(prefix: Bytes) -> (Bytes, Bytes) {
    const NO_END: Bytes = Bytes::from_static(b"\0");
    let last = prefix.iter().rposition(|&byte| byte < u8::MAX);
    let end = last.map_or(NO_END, |last| {
        let mut end = prefix[..=last].to_vec();
        end[last] += 1;
        end.into()
    });
    (if prefix.is_empty() { NO_END } else { prefix }, end)
}

/// A range request, without the revision to read at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeQuery {
    pub keys: KeyRange,
    /// The limit on returned keys, applied after `bounds` and `sort`. 0 or less means no limit.
    pub limit: i64,
    /// `None` means by key, ascending.
    pub sort: Option<Sort>,
    /// The reply has no values.
    pub keys_only: bool,
    /// The reply has the number of keys only.
    pub count_only: bool,
    pub bounds: RevisionBounds,
}

/// The order of a range's reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sort {
    pub target: SortTarget,
    pub descending: bool,
    /// The request names a target but no order. etcd then takes the first `limit + 1` keys in key order
    /// before it sorts, unless the request has revision bounds.
    pub limit_first: bool,
}

/// The field by which a range is sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SortTarget {
    Key,
    Version,
    Create,
    Mod,
    Value,
}

/// Inclusive bounds on the revisions of returned keys. 0 means no bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RevisionBounds {
    pub(crate) min_mod: i64,
    pub(crate) max_mod: i64,
    pub(crate) min_create: i64,
    pub(crate) max_create: i64,
}

impl RevisionBounds {
    pub fn is_set(&self) -> bool {
        *self != Self::default()
    }

    pub fn admits(&self, mod_revision: i64, create_revision: i64) -> bool {
        (self.min_mod == 0 || mod_revision >= self.min_mod)
            && (self.max_mod == 0 || mod_revision <= self.max_mod)
            && (self.min_create == 0 || create_revision >= self.min_create)
            && (self.max_create == 0 || create_revision <= self.max_create)
    }
}

/// Writes one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Put {
    /// Never empty.
    pub key: Bytes,
    /// `None` keeps the present value (`ignore_value`).
    pub value: Option<Bytes>,
    /// 0 means no lease. `None` keeps the present lease (`ignore_lease`).
    pub lease: Option<i64>,
    /// The reply carries the previous version.
    pub prev_kv: bool,
}

/// Deletes all keys of a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteRange {
    pub keys: KeyRange,
    /// The reply carries the deleted versions.
    pub prev_kv: bool,
}

/// Evaluates compares, then executes one of two lists of operations as one change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Txn {
    pub compares: Vec<Compare>,
    /// Executed if all compares hold.
    pub success: Vec<Op>,
    /// Executed if a compare does not hold.
    pub failure: Vec<Op>,
}

impl Txn {
    /// Calls `visit` for the puts of both branches, at every depth, until it returns true.
    pub fn any_put(&self, visit: &mut dyn FnMut(&Put) -> bool) -> bool {
        self.success.iter().chain(&self.failure).any(|op| match op {
            Op::Put(put) => visit(put),
            Op::Txn(nested) => nested.any_put(visit),
            Op::Range { .. } | Op::DeleteRange(_) => false,
        })
    }
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Reads a range. `revision` 0 or less means the state within the transaction, with its earlier
    /// operations.
    Range {
        query: RangeQuery,
        revision: i64,
    },
    Put(Put),
    DeleteRange(DeleteRange),
    Txn(Txn),
}

/// A condition on the state before the transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    /// The condition must hold for every key in this range. A range without keys counts as one missing key.
    pub keys: KeyRange,
    pub result: CompareResult,
    pub target: CompareTarget,
}

/// The relation that must hold between a field of the key (left) and the given operand (right).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompareResult {
    Equal,
    Greater,
    Less,
    NotEqual,
    /// A number without a meaning in the API. Such a compare holds, as in etcd.
    Unknown,
}

/// The field that a [`Compare`] examines, with the given operand.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompareTarget {
    Version(i64),
    Create(i64),
    Mod(i64),
    Value(Bytes),
    Lease(i64),
    /// A number without a meaning in the API. Both sides count as equal, as in etcd.
    Unknown,
}

/// The result of an applied request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// `header.revision` of the reply.
    pub revision: i64,
    pub outcome: Outcome,
}

/// The reply of one operation, without the values that it returns.
///
/// Applying does not read these values, because every member applies, but only one replies. That member reads
/// them afterwards, at the revisions named here, which it keeps pinned until then.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Put {
        /// `header.revision` of this operation.
        revision: i64,
        /// The row of the previous version, if the request asks for it and it exists.
        prev: Option<Revision>,
    },
    DeleteRange {
        /// `header.revision` of this operation.
        revision: i64,
        /// The number of deleted keys.
        deleted: i64,
        /// The rows of the deleted versions in key order, if the request asks for them.
        prev: Vec<Revision>,
    },
    /// A range, to be read as of `at`, inclusive.
    Range {
        /// `header.revision` of this operation.
        revision: i64,
        /// A moment within the transaction or before it.
        at: Revision,
        query: RangeQuery,
    },
    Txn {
        /// `header.revision` of the reply, if this is the outermost transaction.
        revision: i64,
        /// Whether all compares held.
        succeeded: bool,
        /// One outcome per executed operation, in order.
        outcomes: Vec<Outcome>,
    },
}

/// The reason why a request was refused and changed nothing. Every member refuses the same requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MvccError {
    /// The request has `ignore_value` or `ignore_lease`, but the key does not exist.
    #[error("key not found")]
    KeyNotFound,
    #[error("requested lease not found")]
    LeaseNotFound,
    #[error("required revision has been compacted")]
    Compacted,
    #[error("required revision is a future revision")]
    FutureRevision,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_ends_before_next_sibling() {
        type Case = (&'static [u8], (&'static [u8], &'static [u8]));
        let cases: [Case; 4] = [
            (b"/a/", (b"/a/", b"/a0")),
            (b"a\xff", (b"a\xff", b"b")),
            (b"\xff\xff", (b"\xff\xff", b"\0")),
            (b"", (b"\0", b"\0")),
        ];
        for (prefix, (key, end)) in cases {
            assert_eq!(prefix_range(prefix.into()), (key.into(), end.into()), "{prefix:?}");
        }
    }
}

//! The key space: all keys, with their history since the last compaction. This is multi-version concurrency
//! control (MVCC) as etcd defines it.
//!
//! # The model
//!
//! A *revision* is a pair `(main, sub)`. `main` counts the entries of the log that changed a key. `sub`
//! counts the changes of one entry. Every change writes one *row* under its revision: a put writes the new
//! key-value pair, a deletion writes a *tombstone*. A row never changes. So a key is the list of its rows,
//! and a read at a revision takes, for each key, the newest row up to that revision.
//!
//! A *generation* of a key lasts from its first put to its tombstone. A *compaction* at a revision deletes
//! every row that reads from that revision on do not need.
//!
//! ```text
//! request         writes the rows             index of a              then
//! put a=1         2.0 a=1                     2.0
//! txn a=2, b=1    3.0 a=2, 3.1 b=1            2.0 3.0
//! delete a        4.0 tombstone of a          2.0 3.0 4.0t            a range at 3 finds a=2 and b=1
//! put c=1         5.0 c=1                     2.0 3.0 4.0t            a range at 5 finds b=1 and c=1
//! compact 3       deletes 2.0                 3.0 4.0t                a range at 2 is refused
//! compact 5       deletes 3.0 and 4.0t        a is removed            a range at 5 finds the same as before
//! ```
//!
//! Rows are in two places: the newest in the recent window in memory, all flushed ones in the state store.
//! The index is in memory and knows the revisions of each key.
//!
//! # Invariants
//!
//! - The owner thread alone writes. It applies the entries of the log in order, so all members have the same
//!   rows.
//! - Every readable row is in the window or in the state store. The window evicts only what the state store
//!   has.
//! - A read sees exactly one revision. It pins that revision, and compaction waits for the pin.
//! - Rows are deleted oldest first. A tombstone is never deleted before the puts of its generation.
//!
//! Nothing here does I/O or reads a clock. The state store is behind the trait [`Rows`].
//!
//! # The files, in reading order
//!
//! ```text
//! request        the requests, and the results of applying them
//! rows, stored   revisions, rows, and the bytes of a row
//! key_space      KeySpace: the index, the recent window and the state of compactions
//! write/         a put from top to bottom (write/mod.rs), and transactions (write/txn.rs)
//! index/         the key index, a B+tree
//! window         the recent window
//! tombstones     the compact form of a large deletion in the window
//! read/          a range from top to bottom (read/mod.rs, read/range.rs); pins, hashes and whole histories
//! compare        the compares of transactions
//! compaction     the steps of a compaction
//! history_cut    the revision at which a compaction frees a given number of bytes
//! tally          running sums of some prefixes, for quotas
//! index_file     the index file, which makes the next start fast
//! ```

mod compaction;
mod compare;
mod digest;
mod history_cut;
mod index;
mod index_file;
mod key_space;
pub mod read;
mod request;
mod rows;
pub mod stored;
mod tally;
#[cfg(any(test, feature = "simulation"))]
pub mod testing;
#[cfg(test)]
pub(crate) mod tests;
mod tombstones;
mod window;
mod write;

pub use compare::CompareRead;
pub(crate) use digest::{Digest, Mutation};
pub(crate) use history_cut::{Cut, CutGoal, CutStep, HistoryCut};
pub use index::{Footprint, KeyRows, RowSize};
pub use index_file::{
    CompactionHold, DamagedRow, IndexFileRead, IndexedRow, Restorer, StoredRevisions,
};
pub(crate) use key_space::LeaseChange;
pub use key_space::{Bounds, Counts, KeySpace, Limits, Sizes, Unflushed};
pub use request::{
    Applied, Compare, CompareResult, CompareTarget, DeleteRange, KeyRange, MvccError, Op, Outcome,
    Put, RangeEnd, RangeQuery, RevisionBounds, Sort, SortTarget, Txn, prefix_range,
};
pub use rows::{CachedRows, Revision, Row, RowKey, Rows, RowsError, ScanBounds, stable_hash};
pub use stored::key_of_row;
pub use tally::{PrefixSums, PutSize, Tally, keys_under};
pub use window::Evicted;

//! Lets a read give up instead of waiting for the disk.
//!
//! redb has no such mode. An error from the back end would fail the database for good, and redb would cache a made-up
//! page. So the back end unwinds the stack, as a panic does but without the panic hook.
//!
//! This is safe for a lookup in a read transaction:
//!
//! - A lookup changes nothing but the cache, and redb caches a page only after the back end has returned it.
//! - While it calls the back end, redb holds only the read side of a lock. Unwinding poisons no such lock.
//! - The caller holds the transaction and the database outside of [`without_waiting`], so the unwinding ends neither.
//!
//! The test `store_survives_reads_that_give_up` gives up at every page of a read, so it guards new versions of redb.
//!
//! A read of many rows gives up too, once for each row, after it has asked the disk for the missing page. The disk then
//! reads all these pages in parallel.

use std::cell::Cell;
use std::io;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use crate::storage::fs::File;

/// A round fetches one level of the tree. Under memory pressure, further rounds might never end.
const PREFETCH_ROUNDS_MAX: usize = 4;

/// The reaction to a page that is not in memory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnMiss {
    Wait,
    GiveUp,
    /// Asks the disk for the page, and gives up. Waits only for the page that an earlier attempt has `requested`.
    Prefetch {
        requested: Option<Uncached>,
    },
}

thread_local! {
    static ON_MISS: Cell<OnMiss> = const { Cell::new(OnMiss::Wait) };
}

/// The payload with which a read gives up.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Uncached {
    page_offset: u64,
}

/// Returns the result of `lookup`, or `None` as soon as it needs a page that is not in memory.
pub(super) fn without_waiting<T>(lookup: impl FnOnce() -> T) -> Option<T> {
    attempt(OnMiss::GiveUp, lookup).ok()
}

/// As [`without_waiting`], but waits on a file system for which [`prefetch`] would be useless.
pub(super) fn unless_cold<T>(lookup: impl FnOnce() -> T) -> Option<T> {
    attempt(OnMiss::Prefetch { requested: None }, lookup).ok()
}

/// Reads the pages that `lookup` needs for each of `items`, in parallel. Ends at the first error.
pub(super) fn prefetch<T, E>(items: &[T], lookup: impl Fn(&T) -> Result<(), E>) -> Result<(), E> {
    let mut cold = Vec::from_iter(items.iter().map(|item| (item, None)));
    for _ in 0..PREFETCH_ROUNDS_MAX {
        for (item, requested) in std::mem::take(&mut cold) {
            match attempt(OnMiss::Prefetch { requested }, || lookup(item)) {
                Ok(result) => result?,
                Err(page) => cold.push((item, Some(page))),
            }
        }
    }
    Ok(())
}

fn attempt<T>(on_miss: OnMiss, lookup: impl FnOnce() -> T) -> Result<T, Uncached> {
    if !cfg!(panic = "unwind") {
        return Err(Uncached { page_offset: 0 });
    }
    ON_MISS.set(on_miss);
    let result = catch_unwind(AssertUnwindSafe(lookup));
    ON_MISS.set(OnMiss::Wait);
    result.map_err(|payload| *payload.downcast().unwrap_or_else(|panic| resume_unwind(panic)))
}

/// Reads the `part` at `offset` of a `page` for redb.
pub(super) fn read_page(
    file: &dyn File,
    page: &Range<u64>,
    offset: u64,
    part: &mut [u8],
) -> io::Result<()> {
    let uncached = Uncached { page_offset: page.start };
    match ON_MISS.get() {
        OnMiss::Wait => file.read_at(offset, part),
        OnMiss::Prefetch { requested } if requested == Some(uncached) => file.read_at(offset, part),
        _ if file.read_cached_at(offset, part) => Ok(()),
        OnMiss::Prefetch { .. } if !file.prefetch(offset..page.end) => file.read_at(offset, part),
        OnMiss::GiveUp | OnMiss::Prefetch { .. } => resume_unwind(Box::new(uncached)),
    }
}

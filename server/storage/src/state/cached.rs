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
//! reads some of these pages in parallel.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use crate::fs::File;

/// Each miss of a lookup fetches one level of the tree. Under memory pressure, its misses might never end.
const PREFETCH_REPEATS_MAX: usize = 4;
/// The pages of one read in the queue of the disk. A sync of the WAL waits behind them.
const PREFETCHED_PAGES_MAX: usize = 16;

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
    let mut pending =
        VecDeque::from_iter(items.iter().map(|item| Lookup { item, page: None, misses: 0 }));
    // Each of these lookups has requested another page.
    let mut reading: VecDeque<Lookup<'_, T>> = VecDeque::new();
    loop {
        let may_start = |next: &mut Lookup<'_, T>| {
            reading.len() < PREFETCHED_PAGES_MAX && !next.shares_page_with(&reading)
        };
        let next = pending.pop_front_if(may_start).or_else(|| reading.pop_front());
        let Some(Lookup { item, page, misses }) = next else { return Ok(()) };
        match attempt(OnMiss::Prefetch { requested: page }, || lookup(item)) {
            Ok(result) => result?,
            Err(_) if misses == PREFETCH_REPEATS_MAX => {}
            Err(page) => {
                let missed = Lookup { item, page: Some(page), misses: misses + 1 };
                let queue =
                    if missed.shares_page_with(&reading) { &mut pending } else { &mut reading };
                queue.push_back(missed);
            }
        }
    }
}

/// A lookup of [`prefetch`].
struct Lookup<'a, T> {
    item: &'a T,
    /// The page of the last miss.
    page: Option<Uncached>,
    misses: usize,
}

impl<T> Lookup<'_, T> {
    fn shares_page_with(&self, others: &VecDeque<Self>) -> bool {
        others.iter().any(|other| other.page == self.page)
    }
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

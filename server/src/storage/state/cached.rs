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

use std::cell::Cell;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use crate::storage::fs::File;

thread_local! {
    static IS_CACHED_ONLY: Cell<bool> = const { Cell::new(false) };
}

/// The payload with which a read gives up.
struct Uncached;

/// Returns the result of `lookup`, or `None` as soon as it needs a page that is not in memory.
pub(super) fn without_waiting<T>(lookup: impl FnOnce() -> T) -> Option<T> {
    if !cfg!(panic = "unwind") {
        return None;
    }
    IS_CACHED_ONLY.set(true);
    let result = catch_unwind(AssertUnwindSafe(lookup));
    IS_CACHED_ONLY.set(false);
    match result {
        Ok(found) => Some(found),
        Err(payload) if payload.is::<Uncached>() => None,
        Err(panic) => resume_unwind(panic),
    }
}

/// Reads a page for redb, or a part of it.
pub(super) fn read_page(file: &dyn File, offset: u64, page: &mut [u8]) -> io::Result<()> {
    if !IS_CACHED_ONLY.get() {
        return file.read_at(offset, page);
    }
    if !file.read_cached_at(offset, page) {
        resume_unwind(Box::new(Uncached));
    }
    Ok(())
}

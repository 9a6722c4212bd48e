//! Verifies searches in a tree whose branch pages may be corrupt.
//!
//! A branch page has a separator between each two children. Only a search reads it, and redb verifies no checksum then:
//!
//! ```text
//!      [ 5 ]                       [ 1 ]          A walk over the leaves still has all keys in order, so the seal agrees.
//!     /     \       one bit       /     \         But a search for 3 ends before 8, and finds nothing.
//! [3 4 5]  [8 9]    ------>   [3 4 5]  [8 9]
//! ```
//!
//! A deletion of 3 would then succeed without effect, and a later start could revive a key, a lease or a user.
//! In an intact tree, both checks here follow from the order of the keys, so they raise no false alarm.

use std::ops::Bound;

use redb::{Key, ReadableTable, Value};

use super::error::Fault;

/// Verifies that a search finds `key`, which a walk has returned.
pub(super) fn check_found(
    table: &impl ReadableTable<&'static [u8], &'static [u8]>,
    key: &[u8],
) -> Result<(), Fault> {
    table.get(key)?.map(drop).ok_or_else(misled)
}

/// Verifies that a search ends at `key`, or between its two neighbours. Call this before a change of `key`.
///
/// It also fails on a cycle of corrupt pages. redb's lookup notices a cycle, but a change overflows the stack.
pub(super) fn check_path<K: Key + 'static, V: Value + 'static>(
    table: &impl ReadableTable<K, V>,
    key: K::SelfType<'_>,
) -> Result<(), Fault> {
    if table.get(&key)?.is_some() {
        return Ok(());
    }
    // The cursor reaches an adjacent leaf without a separator.
    let mut gap = table.lower_bound(Bound::Included(&key))?;
    let sought = K::as_bytes(&key);
    let order = |found: K::SelfType<'_>| K::compare(K::as_bytes(&found).as_ref(), sought.as_ref());
    let follows_previous = gap.peek_prev()?.is_none_or(|(found, _)| order(found.value()).is_lt());
    let precedes_next = gap.peek_next()?.is_none_or(|(found, _)| order(found.value()).is_gt());
    if follows_previous && precedes_next { Ok(()) } else { Err(misled()) }
}

fn misled() -> Fault {
    Fault::Damaged("a search ends at the wrong position".to_owned())
}

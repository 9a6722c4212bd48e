//! Reads a large leaf of the table of rows without its unused end.
//!
//! A row that does not fit into 4 KiB has a leaf of its own, whose length is the next power of two. Up to half of that leaf
//! is unused, and copying from the page cache is the largest cost of a range. redb's design document gives the layout:
//!
//! ```text
//! kind, 1 byte | 1 unused | pairs, 2 bytes | end of key, 4 bytes | end of value, 4 bytes | key | value | unused
//! ```
//!
//! Leaving out the unused bytes is safe, although redb caches the page and may later copy it for a write. The library finds
//! key and value by the same two offsets, and its checksum of the page ends with the value.
//!
//! Tables with keys or values of a fixed width have another layout, and a page does not name its table. So only the reads
//! within [`reading_rows`] are shortened.

use std::cell::Cell;
use std::io;

use super::backend::{PAGE_BYTES, PAGE_LEAF};

/// The first read takes half of the leaf and this many bytes. A second read costs as much as copying about 2 KiB.
const BEYOND_HALF_BYTES: usize = 512;

thread_local! {
    static IS_READING_ROWS: Cell<bool> = const { Cell::new(false) };
}

/// Runs `lookup`, which must read only from the table of rows. That table must be open already.
pub(super) fn reading_rows<T>(lookup: impl FnOnce() -> T) -> T {
    /// Also ends the scope of a read that gives up by unwinding.
    struct Scope;

    impl Drop for Scope {
        fn drop(&mut self) {
            IS_READING_ROWS.set(false);
        }
    }

    IS_READING_ROWS.set(true);
    let _scope = Scope;
    lookup()
}

/// Fills at least the used bytes of the page at `offset`, with one or two calls of `read_at`.
pub(super) fn read_used(
    offset: u64,
    page: &mut [u8],
    mut read_at: impl FnMut(u64, &mut [u8]) -> io::Result<()>,
) -> io::Result<()> {
    let page_bytes = page.len();
    if page_bytes as u64 <= PAGE_BYTES || !IS_READING_ROWS.get() {
        return read_at(offset, page);
    }
    let first_bytes = page_bytes / 2 + BEYOND_HALF_BYTES;
    read_at(offset, &mut page[..first_bytes])?;
    let end = end_of_single_row(page).map_or(page_bytes, |end| end.min(page_bytes));
    if end > first_bytes {
        read_at(offset + first_bytes as u64, &mut page[first_bytes..end])?;
    }
    Ok(())
}

/// Returns the end of the used bytes, if the page is a leaf with one row.
fn end_of_single_row(page: &[u8]) -> Option<usize> {
    let [PAGE_LEAF, _, 1, 0, offsets @ ..] = page else { return None };
    let ([key_end, value_end, ..], _) = offsets.as_chunks() else { return None };
    usize::try_from(u32::from_le_bytes(*key_end).max(u32::from_le_bytes(*value_end))).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the bytes that are read of a page of 8 KiB.
    fn read_bytes(kind: u8, pairs: u8, value_end: u32) -> usize {
        let mut file =
            [[kind, 0, pairs, 0], 29_u32.to_le_bytes(), value_end.to_le_bytes()].concat();
        file.resize(8192, 7);
        let mut page = vec![0; file.len()];
        let mut total = 0;
        let read_at = |offset: u64, part: &mut [u8]| {
            part.copy_from_slice(&file[offset as usize..][..part.len()]);
            total += part.len();
            Ok(())
        };
        read_used(0, &mut page, read_at).unwrap();
        assert_eq!(page[..total], file[..total]);
        total
    }

    #[test]
    fn only_a_leaf_of_one_row_is_shortened() {
        reading_rows(|| {
            let ends = [4100, 4608, 4609, 8192, u32::MAX];
            assert_eq!(ends.map(|end| read_bytes(1, 1, end)), [4608, 4608, 4609, 8192, 8192]);
            assert_eq!(read_bytes(1, 2, 4100), 8192);
            assert_eq!(read_bytes(2, 1, 4100), 8192);
        });
        assert_eq!(read_bytes(1, 1, 4100), 8192);

        let give_up = || reading_rows(|| std::panic::resume_unwind(Box::new(())));
        assert!(std::panic::catch_unwind(give_up).is_err());
        assert_eq!(read_bytes(1, 1, 4100), 8192);
    }
}

//! Blocks of tombstones: the rows of a large deletion, from apply until they are flushed.
//!
//! One entry may delete millions of keys. Its rows must be in memory together, because the state store commits only between
//! entries. As single rows, they would take several times the memory of the whole index. A block stores only the end of each
//! key, in which the key differs from the one before:
//!
//! ```text
//! rows    7.0t /pods/a1    7.1t /pods/a2    7.2t /pods/b
//! block   7.0  cost of the rows | shared 0, "/pods/a1" | shared 7, "2" | shared 6, "b"
//! ```
//!
//! A block travels as a [`Row`] whose key [is marked](RowKey::is_block), in the recent window and in the batch of a flush.
//! [`Row::unpacked`] returns its rows. No block is ever stored or sent.

use std::borrow::Cow;

use bytes::{Buf as _, BufMut as _, Bytes};
use prost::encoding::{decode_varint, encode_varint};

use super::{Revision, Row, RowKey, stored};

/// The most keys of a block. A change writes blocks only beyond this many rows.
pub(super) const BLOCK_KEYS_MAX: usize = 256;

const COST_BYTES: usize = size_of::<u64>();
const WELL_FORMED: &str = "only `block` makes a block";

/// Returns the block of the tombstones of `keys`, which have consecutive revisions from `first` on.
pub(super) fn block<'a>(first: Revision, keys: impl Iterator<Item = &'a [u8]>) -> Row {
    let mut out = vec![0; COST_BYTES];
    let mut cost_bytes = 0;
    let mut previous: &[u8] = &[];
    for key in keys {
        let shared = previous.iter().zip(key).take_while(|(one, other)| one == other).count();
        encode_varint(shared as u64, &mut out);
        encode_varint((key.len() - shared) as u64, &mut out);
        out.put_slice(&key[shared..]);
        cost_bytes += RowKey::new(first, true).cost_bytes(stored::tombstone_len(key));
        previous = key;
    }
    out[..COST_BYTES].copy_from_slice(&cost_bytes.to_be_bytes());
    Row { key: RowKey::of_block(first), stored: Bytes::copy_from_slice(&out) }
}

/// Returns the cost of all rows of a block.
pub(super) fn cost_bytes(block: &Row) -> u64 {
    (&block.stored[..]).get_u64()
}

/// Returns the keys of a block.
pub(super) fn keys(block: &Row) -> impl Iterator<Item = Bytes> {
    let mut rest = &block.stored[COST_BYTES..];
    let mut key = Vec::new();
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let shared = decode_varint(&mut rest).expect(WELL_FORMED) as usize;
        let len = decode_varint(&mut rest).expect(WELL_FORMED) as usize;
        key.truncate(shared);
        key.extend_from_slice(rest.split_off(..len).expect(WELL_FORMED));
        Some(Bytes::copy_from_slice(&key))
    })
}

impl Row {
    /// Returns the rows of a block, or else this row itself.
    pub fn unpacked(&self) -> impl Iterator<Item = Cow<'_, Row>> {
        let first = self.key.revision();
        let block_keys = self.key.is_block().then(|| keys(self));
        let tombstones =
            block_keys.into_iter().flatten().zip(first.sub..).map(move |(key, sub)| {
                let row_key = RowKey::new(Revision::new(first.main, sub), true);
                Cow::Owned(Row { key: row_key, stored: stored::encode_tombstone(&key) })
            });
        tombstones.chain((!self.key.is_block()).then_some(Cow::Borrowed(self)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn block_has_the_rows_and_their_cost(
            keys in proptest::collection::vec(proptest::collection::vec(0..2_u8, 0..200), 1..20),
        ) {
            let packed = block(Revision::new(9, 70_000), keys.iter().map(Vec::as_slice));
            let rows = Vec::from_iter(keys.iter().zip(70_000..).map(|(key, sub)| Row {
                key: RowKey::new(Revision::new(9, sub), true),
                stored: stored::encode_tombstone(key),
            }));
            assert_eq!(packed.cost_bytes(), rows.iter().map(Row::cost_bytes).sum::<u64>());
            assert_eq!(Vec::from_iter(packed.unpacked().map(Cow::into_owned)), rows);
        }
    }
}

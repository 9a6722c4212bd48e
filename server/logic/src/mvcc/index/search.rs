//! Finds a key within a node, and reads only one of the node's keys for it.
//!
//! Keys are on the heap. A binary search would wait for a cache miss at each comparison. So a node stores,
//! for each key but the first, the number of the *first bit that differs* from the key before. The search
//! uses these numbers alone, and compares the key that is left (D. Ferguson, *Bit-Tree*, 1992).
//!
//! The bits of a key are numbered so that they order like keys: each byte is a 1 and then its eight bits,
//! highest first. After the last byte come zeros. Bit `i` of byte `b` has the number `16 b + i`, where `i =
//! 0` is the 1 before the byte.
//!
//! ```text
//! keys     web-1    web-2    web-3    zoo
//! bits       -       71       72       5       web-1 and web-2: 16 * 4 + 7, the 2 in 0x31 and 0x32
//! ```
//!
//! At its stored bit, a key has 1, and the key before has 0. The search for `x` goes through the keys in
//! order:
//!
//! - If `x` has 1 at the bit, this key becomes the candidate.
//! - If `x` has 0, neither this key nor the next ones with a larger number can be `x`. The search skips them.
//!
//! The last candidate is `x`, or no other key shares more leading bits with `x`. One comparison decides
//! which. If they differ, the number of the first differing bit gives the position of `x`.

use super::entry::Entry;

/// The keys of a full node: as many entries as a page of memory holds, because an allocator frees whole
/// pages. Unit tests have small nodes, so that a few dozen keys make a deep tree.
pub(super) const FANOUT: usize = if cfg!(test) { 8 } else { 4096 / size_of::<Entry>() };

/// The longest key whose bits have numbers that fit into a `u32`. Requests are far smaller.
pub(super) const KEY_BYTES_MAX: usize = 1 << 27;

/// The differing bits of a node's keys. The functions get the keys themselves from `key_at`.
#[derive(Debug)]
pub(super) struct KeySearch {
    /// The first number is unused.
    bits: [u32; FANOUT],
    len: usize,
}

impl KeySearch {
    pub(super) fn new() -> Self {
        Self { bits: [0; FANOUT], len: 0 }
    }

    /// Returns the differing bits of `len` keys.
    pub(super) fn of<'a>(len: usize, key_at: impl Fn(usize) -> &'a [u8]) -> Self {
        let mut search = Self { bits: [0; FANOUT], len };
        for (at, bit) in search.bits[..len].iter_mut().enumerate().skip(1) {
            *bit = differing_bit(key_at(at - 1), key_at(at));
        }
        search
    }

    /// Returns the position of `key`, or the position that it would have.
    pub(super) fn find<'a>(
        &self,
        key: &[u8],
        key_at: impl Fn(usize) -> &'a [u8],
    ) -> Result<usize, usize> {
        let bits = &self.bits[..self.len];
        if bits.is_empty() {
            return Err(0);
        }
        let nearest = self.nearest(key);
        let Some((differs, above)) = first_difference(key_at(nearest), key) else {
            return Ok(nearest);
        };
        // The keys that share all bits before `differs` with the nearest key are on the same side of `key`.
        if above {
            let end = bits[nearest + 1..].iter().position(|bit| *bit < differs);
            Err(end.map_or(self.len, |end| nearest + 1 + end))
        } else {
            Err(bits[1..=nearest].iter().rposition(|bit| *bit < differs).map_or(0, |at| at + 1))
        }
    }

    /// Adds `key` at the position `at`. `key_at` returns the keys without the new one.
    pub(super) fn insert<'a>(&mut self, at: usize, key: &[u8], key_at: impl Fn(usize) -> &'a [u8]) {
        self.bits.copy_within(at..self.len, at + 1);
        if at > 0 {
            self.bits[at] = differing_bit(key_at(at - 1), key);
        }
        if at < self.len {
            self.bits[at + 1] = differing_bit(key, key_at(at));
        }
        self.len += 1;
    }

    /// Removes the keys from the position `at` on, and returns their bits.
    pub(super) fn split_off(&mut self, at: usize) -> Self {
        let mut right = Self::new();
        right.len = self.len - at;
        right.bits[..right.len].copy_from_slice(&self.bits[at..self.len]);
        self.len = at;
        right
    }

    /// Removes the keys at the positions that are `true` in `removed`.
    pub(super) fn remove(&mut self, removed: &[bool; FANOUT]) {
        let mut kept = 0;
        let mut least = u32::MAX;
        for (at, is_removed) in removed.iter().enumerate().take(self.len) {
            // Two keys differ at the smallest differing bit among the keys between them.
            least = least.min(self.bits[at]);
            if !is_removed {
                self.bits[kept] = least;
                kept += 1;
                least = u32::MAX;
            }
        }
        self.len = kept;
    }

    /// Returns the position of a key that shares as many leading bits with `key` as any other. The node has
    /// at least one key.
    fn nearest(&self, key: &[u8]) -> usize {
        let bits = &self.bits[..self.len];
        let mut nearest = 0;
        let mut at = 1;
        while at < bits.len() {
            let bit = bits[at];
            if has_bit(key, bit) {
                nearest = at;
                at += 1;
            } else {
                at += 1;
                while at < bits.len() && bits[at] > bit {
                    at += 1;
                }
            }
        }
        nearest
    }

    /// Asserts that these are the differing bits of the keys.
    #[cfg(test)]
    pub(super) fn check<'a>(&self, len: usize, key_at: impl Fn(usize) -> &'a [u8]) {
        assert_eq!(self.len, len);
        for (at, &bit) in self.bits[..len].iter().enumerate().skip(1) {
            assert_eq!(bit, differing_bit(key_at(at - 1), key_at(at)));
            assert!(key_at(at - 1) < key_at(at));
        }
    }
}

/// Returns the length of the common prefix of `a` and `b`.
pub(super) fn shared_len(a: &[u8], b: &[u8]) -> usize {
    let (words_a, _) = a.as_chunks::<8>();
    let (words_b, _) = b.as_chunks::<8>();
    let words = words_a.iter().zip(words_b).take_while(|(a, b)| a == b).count();
    let shared = 8 * words;
    shared + a[shared..].iter().zip(&b[shared..]).take_while(|(a, b)| a == b).count()
}

/// Returns whether `key` has 1 at the bit with the number `bit`.
fn has_bit(key: &[u8], bit: u32) -> bool {
    // Nine bits: the 1 before the byte, then the byte.
    let Some(byte) = key.get((bit >> 4) as usize) else { return false };
    (u32::from(*byte) | 0x100) >> (8 - (bit & 15)) & 1 == 1
}

/// Returns the first bit at which `key` differs from `from`, and whether `key` is above `from`.
fn first_difference(from: &[u8], key: &[u8]) -> Option<(u32, bool)> {
    let byte = shared_len(from, key);
    let number = u32::try_from(16 * byte).expect("keys are shorter than KEY_BYTES_MAX");
    match (from.get(byte), key.get(byte)) {
        (None, None) => None,
        (None, Some(_)) => Some((number, true)),
        (Some(_), None) => Some((number, false)),
        (Some(a), Some(b)) => Some((number + 1 + (a ^ b).leading_zeros(), b > a)),
    }
}

/// Returns the first bit at which two different keys differ.
fn differing_bit(a: &[u8], b: &[u8]) -> u32 {
    first_difference(a, b).expect("the keys of a node differ").0
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn bits_are_numbered_as_documented() {
        let keys: [&[u8]; 4] = [b"web-1", b"web-2", b"web-3", b"zoo"];
        assert_eq!(KeySearch::of(4, |at| keys[at]).bits[1..4], [71, 72, 5]);
    }

    proptest! {
        #[test]
        fn find_equals_binary_search(
            keys in prop::collection::btree_set("[ab\0\u{ff}]{0,5}", 0..FANOUT),
            new in "[ab\0\u{ff}]{0,5}",
            removed in prop::collection::vec(any::<bool>(), FANOUT),
        ) {
            let mut keys: Vec<&[u8]> = keys.iter().map(String::as_bytes).collect();
            let mut search = KeySearch::of(keys.len(), |at| keys[at]);
            let expected = keys.binary_search(&new.as_bytes());
            prop_assert_eq!(search.find(new.as_bytes(), |at| keys[at]), expected);
            if let Err(at) = expected {
                search.insert(at, new.as_bytes(), |at| keys[at]);
                keys.insert(at, new.as_bytes());
                search.check(keys.len(), |at| keys[at]);
            }
            search.remove(removed[..].try_into().unwrap());
            let mut is_removed = removed.iter();
            keys.retain(|_| !is_removed.next().unwrap());
            search.check(keys.len(), |at| keys[at]);
        }
    }
}

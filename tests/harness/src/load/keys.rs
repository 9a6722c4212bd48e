//! Keys for the load generator, all slices of one buffer, so that a request allocates no key.

use std::fmt::Write as _;

use bytes::{Bytes, BytesMut};

/// A prime above any number of keys. Steps of this size visit every key once, in an order that looks random.
const STRIDE: u64 = 2_654_435_761;
/// Another such prime.
const FILL_STRIDE: u64 = 4_294_967_311;

/// `count` keys of `width` bytes in ascending order. Clones share the buffer.
#[derive(Clone, Debug)]
pub struct Keys {
    buffer: Bytes,
    count: u64,
    width: usize,
}

impl Keys {
    /// Makes keys of the letter `k` and a decimal number with leading zeros.
    pub fn new(count: u64, width: usize) -> Keys {
        Self::below("k", count, width)
    }

    /// Makes keys of `prefix` and a decimal number with leading zeros.
    pub fn below(prefix: &str, count: u64, width: usize) -> Keys {
        assert!(
            width >= prefix.len() + 20 && count > 0,
            "a key holds any number, and there is a key"
        );
        let mut buffer = BytesMut::with_capacity(width * usize::try_from(count).expect("64 bits"));
        let digits = width - prefix.len();
        for index in 0..count {
            write!(buffer, "{prefix}{index:0digits$}").expect("writing to memory cannot fail");
        }
        Keys { buffer: buffer.freeze(), count, width }
    }

    /// Returns at most `count` keys, from number `first` on.
    pub fn part(&self, first: u64, count: u64) -> Keys {
        let start = usize::try_from(first).expect("64 bits") * self.width;
        let count = count.min(self.count - first);
        Keys { buffer: self.buffer.slice(start..), count, width: self.width }
    }

    /// Returns key number `index`. After the last key comes the first again.
    pub fn at(&self, index: u64) -> Bytes {
        let start = usize::try_from(index % self.count).expect("64 bits") * self.width;
        self.buffer.slice(start..start + self.width)
    }

    /// Returns key number `index` in an order that visits all keys and looks random.
    pub fn spread(&self, index: u64) -> Bytes {
        self.at(index % self.count * STRIDE)
    }

    /// Returns key number `index` in another such order, for filling a store. A store keeps rows in the order of their
    /// writes, so requests in that same order would read neighbouring pages.
    pub fn scattered(&self, index: u64) -> Bytes {
        self.at(self.scattered_number(index))
    }

    pub(super) fn scattered_number(&self, index: u64) -> u64 {
        index % self.count * FILL_STRIDE % self.count
    }

    /// Returns `key` and `range_end` for `count` neighbouring keys, at a place that looks random.
    pub fn spread_range(&self, index: u64, count: u64) -> (Bytes, Bytes) {
        if count == 1 {
            return (self.spread(index), Bytes::new());
        }
        let first = index % self.count * STRIDE % (self.count - count);
        (self.at(first), self.at(first + count))
    }

    pub fn count(&self) -> u64 {
        self.count
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeSet, HashMap};

    use super::*;

    #[test]
    fn keys_ascend_with_equal_width() {
        let keys = Keys::new(1000, 64);
        let all: Vec<Bytes> = (0..1000).map(|index| keys.at(index)).collect();
        assert!(all.is_sorted() && all.iter().all(|key| key.len() == 64));
        assert_eq!(keys.at(1000), keys.at(0));
    }

    #[test]
    fn successive_reads_lie_far_apart_in_the_store() {
        for count in [245_000, 1_000_000] {
            let keys = Keys::new(count, 21);
            let rows: HashMap<Bytes, u64> =
                (0..count).map(|row| (keys.scattered(row), row)).collect();
            assert_eq!(rows.len() as u64, count);
            for order in [Keys::at, Keys::spread] {
                let mut read: Vec<u64> = (0..100).map(|index| rows[&order(&keys, index)]).collect();
                read.sort_unstable();
                assert!(read.windows(2).all(|two| two[1] - two[0] > 100), "{count} keys: {read:?}");
            }
        }
    }

    #[test]
    fn spread_visits_each_key_once() {
        let keys = Keys::new(1000, 21);
        let all: BTreeSet<Bytes> = (0..1000).map(|index| keys.spread(index)).collect();
        assert_eq!(all.len(), 1000);
    }
}

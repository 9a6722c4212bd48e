//! Keeps the highest-ranked items of a stream.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// The second number breaks a tie of the first.
pub(super) type Rank = [u64; 2];

/// At most `capacity` items. The earlier item wins a tie.
pub(super) struct Ranking<T> {
    capacity: usize,
    /// The lowest standing is on top.
    standings: BinaryHeap<Reverse<Standing>>,
    items: Vec<T>,
    admitted: u64,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Standing {
    rank: Rank,
    arrival: Reverse<u64>,
    /// The position in `items`.
    slot: usize,
}

impl<T: Clone> Ranking<T> {
    pub(super) fn new(capacity: usize) -> Self {
        Self { capacity, standings: BinaryHeap::new(), items: Vec::new(), admitted: 0 }
    }

    /// Calls `item` only if the rank is high enough, so most offers allocate nothing.
    pub(super) fn offer(&mut self, rank: Rank, item: impl FnOnce() -> T) {
        let slot = match self.standings.peek() {
            _ if self.items.len() < self.capacity => {
                self.items.push(item());
                self.items.len() - 1
            }
            Some(&Reverse(Standing { rank: lowest, slot, .. })) if lowest < rank => {
                self.standings.pop();
                self.items[slot] = item();
                slot
            }
            _ => return,
        };
        self.admitted += 1;
        self.standings.push(Reverse(Standing { rank, arrival: Reverse(self.admitted), slot }));
    }

    pub(super) fn into_highest_first(self) -> Vec<T> {
        let standings = self.standings.into_sorted_vec();
        standings.iter().map(|Reverse(standing)| self.items[standing.slot].clone()).collect()
    }
}

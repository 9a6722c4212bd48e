//! The only source of randomness in a simulation: a generator that the seed decides.
//!
//! Each part of a run forks a generator of its own. So one more draw in the clients does not change what the
//! disk does.
//!
//! ```
//! use quorate_seeds::Rng;
//!
//! let (mut one, mut two) = (Rng::new(7), Rng::new(7));
//! assert_eq!(one.next_u64(), two.next_u64());
//! assert_ne!(one.fork().next_u64(), one.fork().next_u64());
//! ```

/// A deterministic random generator.
#[derive(Clone, Debug)]
pub struct Rng(fastrand::Rng);

/// The unit of small probabilities: one part of a million.
pub const MILLION: u64 = 1_000_000;

impl Rng {
    pub fn new(seed: u64) -> Self {
        Self(fastrand::Rng::with_seed(seed))
    }

    /// Returns an independent generator.
    #[must_use]
    pub fn fork(&mut self) -> Self {
        Self(self.0.fork())
    }

    pub fn next_u64(&mut self) -> u64 {
        self.0.u64(..)
    }

    /// Returns a number in `0..bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        if bound == 0 { 0 } else { self.0.u64(..bound) }
    }

    /// Returns an index into a list of `len` elements.
    pub fn index(&mut self, len: usize) -> usize {
        self.0.usize(..len)
    }

    /// Returns a number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        self.0.u64(low..=high)
    }

    /// Returns true once in `n` times on average.
    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    /// Returns true `percent` times in a hundred on average.
    pub fn percent(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// Returns true `parts` times in a million on average.
    pub fn per_million(&mut self, parts: u64) -> bool {
        self.below(MILLION) < parts
    }

    /// Returns one of `items`.
    ///
    /// # Panics
    /// If `items` is empty.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.index(items.len())]
    }

    /// Returns a position in `weights`, in proportion to the weight there.
    ///
    /// # Panics
    /// If all weights are 0.
    pub fn weighted(&mut self, weights: &[u64]) -> usize {
        let mut draw = self.below(weights.iter().sum());
        for (position, weight) in weights.iter().enumerate() {
            match draw.checked_sub(*weight) {
                Some(rest) => draw = rest,
                None => return position,
            }
        }
        panic!("no weight is positive: {weights:?}")
    }

    pub fn bytes(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.0.fill(&mut bytes);
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn draws_stay_in_bounds() {
        let mut rng = Rng::new(1);
        let draws: Vec<u64> = (0..1000).map(|_| rng.between(3, 6)).collect();
        assert_eq!((draws.iter().min(), draws.iter().max()), (Some(&3), Some(&6)));
        assert_eq!(rng.below(0), 0);
        assert!((0..1000).all(|_| rng.weighted(&[0, 2, 0, 5]) % 2 == 1));
    }
}

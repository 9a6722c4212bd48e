//! Random election timeouts from a seed, so that a run can be repeated.

/// A `SplitMix64` random number generator. It replaces the generator of the raft crate, which has no seed.
#[derive(Clone, Debug)]
pub(super) struct Jitter {
    state: u64,
}

impl Jitter {
    /// Members with the same seed draw different timeouts, because the ID of the member counts too.
    pub(super) fn new(seed: u64, id: u64) -> Self {
        let mut member = Self { state: id };
        Self { state: seed ^ member.next() }
    }

    /// Returns the next election timeout: at least `ticks`, less than twice that.
    pub(super) fn election_timeout(&mut self, ticks: usize) -> usize {
        let draw = (u128::from(self.next()) * ticks as u128) >> 64;
        ticks + usize::try_from(draw).expect("the product's upper half is less than `ticks`")
    }

    fn next(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}

#[cfg(test)]
mod tests {
    use super::Jitter;

    #[test]
    fn timeouts_fill_the_range_and_stay_in_it() {
        let mut jitter = Jitter::new(1, 2);
        let mut seen = [0_u32; 30];
        for _ in 0..2_000 {
            seen[jitter.election_timeout(10)] += 1;
        }
        assert!(seen[..10].iter().chain(&seen[20..]).all(|&count| count == 0), "{seen:?}");
        assert!(seen[10..20].iter().all(|&count| count > 100), "{seen:?}");
    }

    #[test]
    fn timeouts_depend_on_seed_and_member() {
        let draws = |id| {
            let mut jitter = Jitter::new(9, id);
            (0..20).map(|_| jitter.election_timeout(10)).collect::<Vec<_>>()
        };
        assert_eq!(draws(1), draws(1));
        assert_ne!(draws(1), draws(2));
    }
}

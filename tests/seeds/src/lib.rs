//! The seeds of the tests that compare random input with a model.
//!
//! They are the same in every run, so that a change fails only by its own fault. `QUORATE_SEED` shifts all of them:
//! `.ci/full fresh` sets it to a random number, and the same number repeats that run.

mod rng;

use std::ops::Range;

pub use self::rng::{MILLION, Rng};

/// Returns the seed that stands for `number` in this run.
pub fn seed(number: u64) -> u64 {
    let Some(text) = std::env::var_os("QUORATE_SEED") else { return number };
    let shift = text.to_str().and_then(|text| text.parse::<u32>().ok());
    number + u64::from(shift.expect("QUORATE_SEED is a number from 0 to 4294967295"))
}

/// Returns the first `count` seeds of this run.
pub fn seeds(count: u64) -> Range<u64> {
    seed(0)..seed(count)
}

/// Returns whether `QUORATE_LONG=1` asks for the long form of the tests, as each script of CI does.
pub fn is_long() -> bool {
    std::env::var_os("QUORATE_LONG").is_some_and(|value| value == "1")
}

/// Returns the size of a long batch in this run: `count` in the long form, and otherwise a tenth.
pub fn batch(count: u32) -> u32 {
    if is_long() { count } else { count.div_ceil(10) }
}

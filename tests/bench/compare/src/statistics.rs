//! Medians and spreads of the ratios of pairs.
//!
//! The two runs of a pair follow each other on the same machine, so a slow machine slows both. Their ratio is
//! comparable with that of another machine, but their times are not.

use serde::Serialize;

/// The median, the lowest and the highest of some figures.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Spread {
    pub low: f64,
    pub median: f64,
    pub high: f64,
    pub count: usize,
}

impl Spread {
    /// Returns `None` if there is no figure, or one is not a number.
    pub fn of(figures: &[f64]) -> Option<Spread> {
        if figures.iter().any(|figure| figure.is_nan()) {
            return None;
        }
        let mut sorted = figures.to_vec();
        sorted.sort_by(f64::total_cmp);
        let (low, high) = (*sorted.first()?, *sorted.last()?);
        let middle = sorted.len() / 2;
        let median = if sorted.len().is_multiple_of(2) {
            f64::midpoint(sorted[middle - 1], sorted[middle])
        } else {
            sorted[middle]
        };
        Some(Spread { low, median, high, count: sorted.len() })
    }

    /// Divides the first of each pair by the second. The ratio of two zeros is 1.
    pub fn of_ratios(pairs: &[(f64, f64)]) -> Option<Spread> {
        let ratio = |&(first, second): &(f64, f64)| {
            if first == 0.0 && second == 0.0 { 1.0 } else { first / second }
        };
        Spread::of(&pairs.iter().map(ratio).collect::<Vec<_>>())
    }

    /// Returns whether 1.0 is in the spread, rounded to the two digits that the report shows.
    pub fn contains_one(&self) -> bool {
        rounded(self.low) <= 1.0 && rounded(self.high) >= 1.0
    }
}

fn rounded(figure: f64) -> f64 {
    (figure * 100.0).round() / 100.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_of_even_count_is_the_mean() {
        let spread = Spread::of(&[4.0, 1.0, 3.0, 2.0]).unwrap();
        assert_eq!(spread, Spread { low: 1.0, median: 2.5, high: 4.0, count: 4 });
        assert_eq!(Spread::of(&[9.0, 1.0, 2.0]).unwrap().median, 2.0);
    }

    #[test]
    fn ratios_come_before_the_median() {
        // The medians of the two columns would give 2.0.
        let spread = Spread::of_ratios(&[(1.0, 10.0), (10.0, 10.0), (10.0, 1.0)]).unwrap();
        assert_eq!(spread, Spread { low: 0.1, median: 1.0, high: 10.0, count: 3 });
    }

    #[test]
    fn no_figures_have_no_spread() {
        assert_eq!(Spread::of(&[]), None);
        assert_eq!(Spread::of(&[1.0, f64::NAN]), None);
        assert_eq!(Spread::of_ratios(&[(0.0, 0.0)]).unwrap().median, 1.0);
    }

    #[test]
    fn one_is_compared_after_rounding() {
        let contains = |figures: &[f64]| Spread::of(figures).unwrap().contains_one();
        assert!(contains(&[0.9, 1.1]) && contains(&[1.004, 1.1]) && contains(&[0.996]));
        assert!(!contains(&[1.006, 1.1]) && !contains(&[0.9, 0.99]));
    }
}

//! Finds the longest time between two runs of a CronJob. Pure.
//!
//! Kubernetes starts the runs, by default in a time zone that the operator does not know. The gap does not depend on it.
//!
//! Cron parsers disagree, above all on how the day of the month and the weekday combine. This one follows `ParseStandard`
//! of `robfig/cron`, which Kubernetes uses. `tests/data/cron` compares the two on random expressions.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use chrono::{Datelike as _, NaiveDate};

/// Weekdays and leap days repeat after 28 years. A gap that begins within those years ends at most four years later.
const DAYS: usize = 32 * 366;
const MONTHS: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];
const KNOWN_GAPS_MAX: usize = 4096;

/// Returns seconds, without changes of daylight saving time. `None` means an unknown syntax, or a date like 30 February.
pub(super) fn longest_gap_s(schedule: &str) -> Option<i64> {
    // A search visits thousands of days, and each pass of each schedule needs five gaps.
    static KNOWN: Mutex<BTreeMap<String, Option<i64>>> = Mutex::new(BTreeMap::new());
    let mut known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    if known.len() >= KNOWN_GAPS_MAX {
        known.clear();
    }
    *known.entry(schedule.to_owned()).or_insert_with(|| search_gap_s(schedule))
}

fn search_gap_s(schedule: &str) -> Option<i64> {
    if let Some(interval) = schedule.strip_prefix("@every ") {
        return crate::values::duration(interval)?.as_secs().try_into().ok();
    }
    let schedule = match schedule {
        "@yearly" | "@annually" => "0 0 1 1 *",
        "@monthly" => "0 0 1 * *",
        "@weekly" => "0 0 * * 0",
        "@daily" | "@midnight" => "0 0 * * *",
        "@hourly" => "0 * * * *",
        other => other,
    };
    let [minute, hour, day, month, weekday] = Vec::from_iter(schedule.split_whitespace())[..]
    else {
        return None;
    };
    let minutes = Field::parse(minute, 0, 59, &[])?;
    let hours = Field::parse(hour, 0, 23, &[])?;
    let days = Field::parse(day, 1, 31, &[])?;
    let months = Field::parse(month, 1, 12, &MONTHS)?;
    let weekdays = Field::parse(weekday, 0, 6, &WEEKDAYS)?;

    // If both fields restrict the day, a day needs to match only one of them.
    let has_runs = |date: &NaiveDate| {
        let is_day = days.has(date.day());
        let is_weekday = weekdays.has(date.weekday().num_days_from_sunday());
        let needs_both = days.has_star || weekdays.has_star;
        months.has(date.month())
            && if needs_both { is_day && is_weekday } else { is_day || is_weekday }
    };
    let dates = NaiveDate::from_ymd_opt(2024, 1, 1)?.iter_days().take(DAYS).filter(has_runs);
    let gap_days = widest_step(&Vec::from_iter(dates.map(|date| date.num_days_from_ce().into())))?;

    // Every day with runs has the same runs.
    let is_run = |minute: &u32| hours.has(minute / 60) && minutes.has(minute % 60);
    let runs = Vec::from_iter((0..24 * 60).filter(is_run).map(i64::from));
    let overnight = gap_days * 24 * 60 + runs.first()? - runs.last()?;
    Some(60 * overnight.max(widest_step(&runs).unwrap_or(0)))
}

fn widest_step(ascending: &[i64]) -> Option<i64> {
    ascending.windows(2).map(|pair| pair[1] - pair[0]).max()
}

/// The values that one field of an expression selects.
#[derive(Default)]
struct Field {
    bits: u64,
    /// Whether an item of the list is `*` or `?`, with no step or with the step 1.
    has_star: bool,
}

impl Field {
    /// Reads a list of items like `*`, `5`, `1-5`, `*/2` and `5/2`. `names` stand for the values from `min` on.
    fn parse(text: &str, min: u32, max: u32, names: &[&str]) -> Option<Self> {
        let value = |text: &str| {
            let named = (min..).zip(names).find(|(_, name)| name.eq_ignore_ascii_case(text));
            named.map(|(value, _)| value).or_else(|| text.parse().ok())
        };
        let mut field = Self::default();
        for item in text.split(',').filter(|item| !item.is_empty()) {
            let (range, step) = match item.split_once('/') {
                Some((range, step)) => {
                    (range, Some(step.parse::<usize>().ok().filter(|step| *step > 0)?))
                }
                None => (item, None),
            };
            let bounds = Vec::from_iter(range.split('-'));
            let is_star = matches!(bounds[0], "*" | "?");
            let (first, last) = match bounds[..] {
                _ if is_star => (min, max),
                [first] if step.is_some() => (value(first)?, max),
                [only] => (value(only)?, value(only)?),
                [first, last] => (value(first)?, value(last)?),
                _ => return None,
            };
            if first < min || last > max || first > last {
                return None;
            }
            let step = step.unwrap_or(1);
            field.has_star |= is_star && step == 1;
            (first..=last).step_by(step).for_each(|value| field.bits |= 1 << value);
        }
        Some(field)
    }

    fn has(&self, value: u32) -> bool {
        self.bits & (1 << value) != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_is_that_of_the_longest_pause() {
        for (schedule, minutes) in [
            ("* * * * *", 1),
            ("5/20 * ? * *", 20),
            ("0 0,23 * * *", 23 * 60),
            ("0 9-17 * * mon-fri", 64 * 60),
            ("@midnight", 24 * 60),
            ("@monthly", 31 * 24 * 60),
            ("0 0 1 * 0", 7 * 24 * 60),
            ("0 3 */1 * 0", 7 * 24 * 60),
            ("@every 1h30m", 90),
        ] {
            assert_eq!(longest_gap_s(schedule), Some(60 * minutes), "{schedule}");
        }
        assert_eq!(["0 0 30 2 *", "", "*/0 * * * *", "täglich"].map(longest_gap_s), [None; 4]);
    }

    #[test]
    fn gaps_are_those_of_kubernetes() {
        for line in include_str!("../../../tests/data/cron/gaps.txt").lines() {
            let (gap_s, schedule) = line.split_once(' ').unwrap();
            assert_eq!(search_gap_s(schedule), gap_s.parse().ok(), "{schedule}");
        }
    }
}

//! Finds the longest time between two runs of a CronJob. Pure.
//!
//! Kubernetes starts the runs, by default in a time zone that the operator does not know. The gap does not depend on it.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use chrono::{NaiveDate, NaiveDateTime};
use croner::parser::CronParser;

/// Covers all weekdays and month lengths, and two leap days.
const DAYS: i64 = 5 * 366;
const KNOWN_GAPS_MAX: usize = 4096;

/// Returns seconds, without changes of daylight saving time. `None` means an unknown syntax, or a date like 30 February.
pub(super) fn longest_gap_s(schedule: &str) -> Option<i64> {
    // A search takes milliseconds, and each pass of each schedule needs five gaps.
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
    let schedule = if schedule == "@midnight" { "@daily" } else { schedule };
    let cron = CronParser::builder().sloppy_ranges(true).build().parse(schedule).ok()?;
    let after = |time: &NaiveDateTime| cron.find_next_occurrence(time, false).ok();
    let first = after(&NaiveDate::from_ymd_opt(2023, 12, 31)?.and_hms_opt(23, 59, 59)?)?;
    let (mut time, mut gap, mut last_of_day) = (first, 0, None);
    while (time - first).num_days() < DAYS {
        let next = after(&time)?;
        gap = gap.max((next - time).num_seconds());
        // Every day with runs has the same runs as the first one.
        time = match next.date() == time.date() {
            true => next,
            false => next.date().and_time(*last_of_day.get_or_insert(time.time())),
        };
    }
    Some(gap)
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
            ("@every 1h30m", 90),
        ] {
            assert_eq!(longest_gap_s(schedule), Some(60 * minutes), "{schedule}");
        }
        assert_eq!(["0 0 30 2 *", "", "*/0 * * * *", "täglich"].map(longest_gap_s), [None; 4]);
    }
}

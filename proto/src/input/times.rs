//! Points in time: a date with its zone, an age, or Unix seconds.
//!
//! A date without a zone is refused: a laptop, a pod and the source of the text may each have another zone.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::{InputError, calendar, is_digits, scaled, split_while};

const SECOND_NS: u128 = 1_000_000_000;
/// The first second of the year 10000. Unix milliseconds that were given as seconds lie beyond it.
const END_SECONDS: u64 = 253_402_300_800;
/// The units of an age. Months and years have no fixed length.
const UNITS: [(&[&str], u128); 8] = [
    (&["ns"], 1),
    (&["us", "\u{b5}s", "\u{3bc}s"], 1000),
    (&["ms"], 1_000_000),
    (&["s", "sec", "secs", "second", "seconds"], SECOND_NS),
    (&["m", "min", "mins", "minute", "minutes"], 60 * SECOND_NS),
    (&["h", "hr", "hrs", "hour", "hours"], 3600 * SECOND_NS),
    (&["d", "day", "days"], 86_400 * SECOND_NS),
    (&["w", "week", "weeks"], 7 * 86_400 * SECOND_NS),
];

/// As [`time_at`], with this machine's clock. Call it once for a text, because an age gives a later time at each call.
///
/// # Errors
/// As [`time_at`].
pub fn time(text: &str) -> Result<SystemTime, InputError> {
    time_at(text, SystemTime::now())
}

/// Reads `2026-12-28 13:28 UTC` and the like, `@1798464507`, or an age before `now`: `10m`, `1h30m ago`, `-2d`.
///
/// # Errors
/// An [`InputError`] with the remedy.
pub fn time_at(text: &str, now: SystemTime) -> Result<SystemTime, InputError> {
    let text = text.trim().trim_matches(['"', '\'']).trim();
    // In Grafana, `1M` is a month.
    let is_months = text.match_indices('M').any(|(at, _)| {
        let (before, after) = (&text[..at], &text[at + 1..]);
        let is_unit = before.ends_with(|c: char| c.is_ascii_digit());
        is_unit && !after.starts_with(char::is_alphabetic) && !before.contains(['h', 'H'])
    });
    let text = text.to_lowercase().replace('\u{2212}', "-");
    if is_digits(&text.replacen('.', "", 1)) {
        return Err(InputError::NoUnit);
    }
    let time = if let Some(seconds) = text.strip_prefix('@') {
        let since_epoch = scaled(seconds, SECOND_NS).and_then(duration);
        since_epoch.and_then(|it| UNIX_EPOCH.checked_add(it))
    } else if let Some(age) = age(&text).filter(|_| !is_months) {
        now.checked_sub(age).filter(|time| *time >= UNIX_EPOCH)
    } else {
        return calendar::read(&text);
    };
    time.ok_or(InputError::Time)
}

/// Returns whether the meaning of a text depends on when it is read. Such a text must not be stored.
pub fn is_age(text: &str) -> bool {
    let late = UNIX_EPOCH + Duration::from_secs(END_SECONDS);
    time_at(text, UNIX_EPOCH) != time_at(text, late)
}

/// Reads `now`, or a length of time with at most one of `now-`, `-` and `ago`.
fn age(text: &str) -> Option<Duration> {
    if text == "now" {
        return Some(Duration::ZERO);
    }
    let after_now = text.strip_prefix("now").map_or(text, str::trim_start);
    let length = after_now.strip_prefix('-').or_else(|| text.strip_suffix("ago")).unwrap_or(text);
    let mut rest = length.trim();
    let mut total_ns = 0_u128;
    loop {
        let (number, tail) = split_while(rest, |c| c.is_ascii_digit() || c == '.');
        let (unit, tail) = split_while(tail.trim_start(), char::is_alphabetic);
        let (_, unit_ns) = UNITS.iter().find(|(names, _)| names.contains(&unit))?;
        total_ns = total_ns.checked_add(scaled(number, *unit_ns)?)?;
        rest = tail.trim_start();
        if rest.is_empty() {
            return duration(total_ns);
        }
    }
}

fn duration(nanos: u128) -> Option<Duration> {
    let seconds = u64::try_from(nanos / SECOND_NS).ok().filter(|it| *it < END_SECONDS)?;
    Some(Duration::new(seconds, (nanos % SECOND_NS) as u32))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-12-28T13:28:27Z, a Monday.
    const SECONDS: u64 = 1_798_464_507;

    fn read(text: &str) -> Result<Duration, InputError> {
        let now = UNIX_EPOCH + Duration::from_secs(SECONDS + 5400);
        time_at(text, now).map(|time| time.duration_since(UNIX_EPOCH).unwrap())
    }

    fn assert_all(texts: &str, expected: &Result<Duration, InputError>) {
        for text in texts.split(['|', '\n']) {
            assert_eq!(&read(text), expected, "{text}");
        }
    }

    #[test]
    fn pasted_forms_give_the_same_time() {
        let whole = "2026-12-28T13:28:27Z|2026-12-28t13:28:27z|\"2026-12-28T13:28:27.000Z\"
            2026-12-28 13:28:27 UTC|2026-12-28  13:28:27 gmt|2026-12-28 13:28:27 Z|2026/12/28 13:28:27 UTC
            2026-12-28T13:28:27+0000|2026-12-28 14:28:27+01|2026-12-28 14:28:27 +01:00|2026-12-28 14:28:27 UTC+1
            2026-12-28T08:28:27\u{2212}05:00|2026-12-28 18:58:27 +0530|2026-12-28 18:58:27 GMT+5:30
            20261228T132827Z|2026-12-28T14:28:27+01:00[Europe/Berlin]|2026-12-29 02:28:27 NZDT
            2026-12-28 13:28:27 +0000 UTC|2026-12-28 21:28:27 +0800 CST m=+0.001|2026-12-28 16:28:27 +0300 +03
            Mon Dec 28 13:28:27 UTC 2026|Mon Dec 28 02:28:27 PM CET 2026|Mon 28 Dec 2026 08:28:27 AM EST
            Mon Dec 28 16:28:27 +03 2026|Mon Dec 28 12:28:27 PM -01 2026|Tue Dec 29 12:28:27 AM +11 2026
            Mon, 28 Dec 2026 13:28:27 +0000|Mon Dec 28 14:28:27 2026 +0100|Mon 2026-12-28 13:28:27 UTC
            Mon Dec 28 2026 14:28:27 GMT+0100 (Central European Standard Time)|[28/Dec/2026:13:28:27 +0000]
            December 28, 2026, 13:28:27 (UTC+00:00)|2026-12-28 13:28:27 Etc/UTC|@1798464507
            90m|90m ago|-90m|1h30m|1h 30m ago|1.5h|1H30M|90 Minutes Ago|now-90m|now - 5400s|0d1h30m0s";
        assert_all(whole, &Ok(Duration::from_secs(SECONDS)));
        let minute = "2026-12-28T13:28Z|2026-12-28 13:28 UTC|2026-12-28T14:28+01|20261228T1328Z";
        assert_all(minute, &Ok(Duration::from_secs(SECONDS - 27)));
        let fraction =
            "2026-12-28 13:28:27.25+00|2026-12-28T13:28:27,250000000+00:00|@1798464507.25
            2026-12-28T13:28:27.2500000009Z|1h29m59.75s";
        assert_all(fraction, &Ok(Duration::new(SECONDS, 250_000_000)));
        assert_all("now|0s", &Ok(Duration::from_secs(SECONDS + 5400)));
    }

    #[test]
    fn doubtful_times_are_refused_with_their_remedy() {
        let local = "2026-12-28T13:28:27|2026-12-28 13:28|Mon Dec 28 13:28:27 2026";
        assert_all(local, &Err(InputError::NoZone));
        assert_all("Mon Dec 28 13:28:27 CST 2026", &Err(InputError::Zone("CST".to_owned())));
        assert_all(
            "2026-12-28 13:28 +0100 UTC|2026-12-28 13:28 +01 +02",
            &Err(InputError::TwoZones),
        );
        assert_all("1798464507|10|1.5", &Err(InputError::NoUnit));
        let impossible =
            "2026-02-30T00:00Z|2026-12-28T24:00Z|2026-12-28T13:60Z|2026-12-28T13:28:61Z
            Tue Dec 28 13:28:27 UTC 2026|2026-12-28 13:28 PM UTC";
        assert_all(impossible, &Err(InputError::NoSuchTime));
        let unknown = "|yesterday|2026-12-28|13:28Z|12/11/2026 13:28 UTC|+10m|-10m ago|in 10m|10m5|1M|1y|ago
            now10m|@|@1798464507000|9999999999d|2026-12-28T13:28+25:00|2026-12-28T13:28+01:60
            2026-12-28 13:28 14:00 UTC|2026-12-28T13:28Z 5|2026-12-28T13:28:27.Z|2026-12-28 13:28 Etc/GMT+1";
        assert_all(unknown, &Err(InputError::Time));
    }

    /// Releases have read times with this function.
    #[test]
    fn rfc_3339_keeps_its_meaning() {
        for date in ["0000-01-01T", "1969-12-31t", "2024-02-29 ", "9999-12-31T"] {
            for clock in ["00:00:00", "23:59:60", "12:34:56.7", "23:59:59.1234567891234"] {
                for zone in ["Z", "z", "-00:00", "+23:59", "\u{2212}09:30"] {
                    let text = [date, clock, zone].concat();
                    let released = chrono::DateTime::parse_from_rfc3339(&text).unwrap();
                    assert_eq!(time(&text), Ok(released.into()), "{text}");
                }
            }
        }
    }

    #[test]
    fn no_cut_or_insertion_panics() {
        let text = "Mon, 28/Dec/2026:13:28:27.5 GMT+01:00 (x) 20261228T1328Z 1.5h ago";
        for from in 0..text.len() {
            for to in from..=text.len() {
                for extra in ["", "\u{e4}", "99999999999999999999999999999999999999999"] {
                    let cut = [&text[from..to], extra].concat();
                    assert!(time(&cut).is_err() || cut.contains(|c: char| c.is_ascii_digit()));
                }
            }
        }
    }
}

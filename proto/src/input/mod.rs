//! Reads the times, sizes and revisions that people type or paste. `quorate` and `kubectl quorate` share these parsers.
//!
//! A restore acts on these values. So a text with two plausible meanings is refused, and the error has the remedy.

mod calendar;
mod numbers;
mod times;

pub use numbers::{count, existing_revision, revision, size};
pub use times::{is_age, time, time_at};

/// Why a text was refused. The caller names the text and its flag.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InputError {
    #[error(
        "expected a time with its zone, like 2026-12-28T13:28:27Z or '2026-12-28 14:28 +0100'; an age, like 10m \
         or '2h ago'; or Unix seconds, like @1798464507"
    )]
    Time,
    #[error("the time has no zone; add Z or UTC, or an offset like +01:00")]
    NoZone,
    #[error("the zone {0} is unknown or has several meanings; write its offset, like -08:00")]
    Zone(String),
    #[error("the time names two different zones; remove one")]
    TwoZones,
    #[error("the calendar has no such date or time of day; check each number and the weekday")]
    NoSuchTime,
    #[error("a number alone is no time; write @1798464507 for Unix seconds, or an age like 10m")]
    NoUnit,
    #[error("expected a size like 1048576, 500Mi, 1.5GiB or 2GB")]
    Size,
    #[error("expected a whole number like 5000 or 5k")]
    Count,
    #[error("expected a revision: a whole number like 1561 or 1,561")]
    Revision,
    #[error("expected a revision of 1 or more")]
    RevisionBelowOne,
}

/// Multiplies a decimal number like `15`, `1.5` or `.5` by `factor`, and rounds down.
fn scaled(number: &str, factor: u128) -> Option<u128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = [whole, fraction].concat();
    if !is_digits(&digits) {
        return None;
    }
    let divisor = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    Some(digits.parse::<u128>().ok()?.checked_mul(factor)? / divisor)
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Splits a text before the first character that is not `wanted`.
fn split_while(text: &str, wanted: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !wanted(c)).unwrap_or(text.len()))
}

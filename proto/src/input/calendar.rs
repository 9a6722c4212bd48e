//! Dates with a time of day and a zone, as programs print them.
//!
//! ```text
//! 2026-12-28T13:28:27Z                          RFC 3339, kubectl, Quorate
//! 2026-12-28 13:28:27.5+00                      Postgres
//! 2026-12-28 14:28:27.5 +0100 CET m=+0.01       Go
//! Mon Dec 28 01:28:27 PM UTC 2026               date
//! Mon, 28 Dec 2026 13:28:27 +0000               date -R, kubectl describe
//! ```
//!
//! The formats differ mainly in the order of their fields. So the reader recognizes each field by its shape, and
//! refuses a field that occurs twice. A date like `12/11/2026` has no such shape, because its order depends on the country.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chrono::{Datelike as _, Month, NaiveDate, Weekday};

use super::{InputError, split_while};

/// Names of zones with their offsets in minutes. CST, CDT, IST and PST are absent, because each names several zones.
const ZONES: [(&[&str], i32); 20] = [
    (&["z", "utc", "ut", "gmt", "wet"], 0),
    (&["cet", "bst", "west", "wat"], 60),
    (&["cest", "eet", "sast", "cat"], 120),
    (&["eest", "msk", "eat"], 180),
    (&["pkt"], 300),
    (&["wib"], 420),
    (&["hkt", "awst"], 480),
    (&["jst", "kst"], 540),
    (&["acst"], 570),
    (&["aest"], 600),
    (&["acdt"], 630),
    (&["aedt"], 660),
    (&["nzst"], 720),
    (&["nzdt"], 780),
    (&["edt"], -240),
    (&["est"], -300),
    (&["mdt"], -360),
    (&["mst", "pdt"], -420),
    (&["akst"], -540),
    (&["hst"], -600),
];

#[derive(Clone, Copy)]
struct Clock {
    hour: u32,
    minute: u32,
    second: u32,
    nanos: u32,
}

/// The fields that were read so far.
#[derive(Default)]
struct Fields {
    year: Option<u32>,
    month: Option<u32>,
    day: Option<u32>,
    weekday: Option<Weekday>,
    clock: Option<Clock>,
    is_pm: Option<bool>,
    /// Each offset that the text gives, in seconds.
    offsets: Vec<i32>,
    /// Whether an offset was written in digits. Then the name of its zone may be unknown.
    has_digit_offset: bool,
    unknown_zone: Option<String>,
}

/// Reads a text in lower case.
pub(super) fn read(text: &str) -> Result<SystemTime, InputError> {
    let mut fields = Fields::default();
    let mut rest = without_comment(text);
    loop {
        rest = rest.trim_start_matches(|c: char| c.is_whitespace() || ",()[]".contains(c));
        if rest.is_empty() {
            return fields.time();
        }
        rest = fields.take(rest).ok_or(InputError::Time)?;
    }
}

/// Removes what follows an offset: Go's monotonic clock, or the long name of the zone in JavaScript and RFC 9557.
fn without_comment(text: &str) -> &str {
    let text = text.split_once(" m=").map_or(text, |(time, _)| time);
    let comment = text.split_once(['(', '[']).filter(|_| text.ends_with([')', ']']));
    let has_offset = |time: &&str| {
        let clock = time.split_once(':').map_or("", |(_, clock)| clock);
        clock.contains(['+', '-']) || clock.ends_with('z')
    };
    comment.map(|(time, _)| time).filter(has_offset).unwrap_or(text)
}

/// Each `take` method reads the field at the start of a text, and returns the rest.
impl Fields {
    fn take<'a>(&mut self, text: &'a str) -> Option<&'a str> {
        if text.starts_with(['+', '-']) {
            return self.take_offset(text);
        }
        let (number, rest) = digits(text);
        match (number.len(), rest.chars().next()) {
            // No other zone of this family counts, because `Etc/GMT+1` lies west of Greenwich.
            (0, _) if text.starts_with("etc/utc") => self.take_word(&text["etc/".len()..]),
            (0, _) => self.take_word(text),
            (1 | 2, Some(':')) => self.take_clock(text),
            (4, Some('-' | '/')) | (8, _) => self.take_date(text),
            // A month's name follows in `28/Dec/2026:13:28:27` and `28-Dec-2026`.
            (1 | 2, Some(separator @ ('-' | '/'))) => {
                let (month, rest) = rest[1..].split_once(separator)?;
                let (year, rest) = fixed(rest, 4)?;
                let month = month.parse::<Month>().ok()?.number_from_month();
                self.set_date([year, month, number.parse().ok()?])?;
                Some(rest.strip_prefix(':').unwrap_or(rest))
            }
            (1 | 2, _) => set(&mut self.day, number.parse().ok()?).map(|()| rest),
            (4, _) => set(&mut self.year, number.parse().ok()?).map(|()| rest),
            _ => None,
        }
    }

    /// Takes `2026-12-28`, `2026/12/28` or `20261228`, and a time of day behind a `T`.
    fn take_date<'a>(&mut self, text: &'a str) -> Option<&'a str> {
        let (year, rest) = fixed(text, 4)?;
        let (month, rest) = fixed(rest.strip_prefix(['-', '/']).unwrap_or(rest), 2)?;
        let (day, rest) = fixed(rest.strip_prefix(['-', '/']).unwrap_or(rest), 2)?;
        self.set_date([year, month, day])?;
        match rest.strip_prefix(['t', '_']) {
            Some(clock) => self.take_clock(clock),
            None => Some(rest).filter(|rest| digits(rest).0.is_empty()),
        }
    }

    fn set_date(&mut self, [year, month, day]: [u32; 3]) -> Option<()> {
        set(&mut self.year, year)?;
        set(&mut self.month, month)?;
        set(&mut self.day, day)
    }

    fn take_clock<'a>(&mut self, text: &'a str) -> Option<&'a str> {
        let (numbers, mut rest) = sexagesimal(text)?;
        let mut nanos = 0;
        if let (3, Some(fraction)) = (numbers.len(), rest.strip_prefix(['.', ',']))
            && let (fraction, tail) = digits(fraction)
            && !fraction.is_empty()
        {
            nanos = format!("{fraction:0<9.9}").parse().ok()?;
            rest = tail;
        }
        let [hour, minute, second] = [0, 1, 2].map(|at| numbers.get(at).copied().unwrap_or(0));
        set(&mut self.clock, Clock { hour, minute, second, nanos }).map(|()| rest)
    }

    fn take_offset<'a>(&mut self, text: &'a str) -> Option<&'a str> {
        let (numbers, rest) = sexagesimal(&text[1..])?;
        let [hours, minutes, seconds] = [0, 1, 2].map(|at| numbers.get(at).copied().unwrap_or(0));
        if self.clock.is_none() || hours > 23 || minutes > 59 || seconds > 59 {
            return None;
        }
        let offset = (hours * 3600 + minutes * 60 + seconds).cast_signed();
        self.offsets.push(if text.starts_with('-') { -offset } else { offset });
        self.has_digit_offset = true;
        Some(rest)
    }

    fn take_word<'a>(&mut self, text: &'a str) -> Option<&'a str> {
        let (word, rest) = split_while(text, |c| c.is_ascii_alphabetic());
        if matches!(word, "utc" | "gmt") && rest.starts_with(['+', '-']) {
            return self.take_offset(rest);
        }
        if let Ok(month) = word.parse::<Month>() {
            set(&mut self.month, month.number_from_month())?;
        } else if let Ok(weekday) = word.parse() {
            set(&mut self.weekday, weekday)?;
        } else if matches!(word, "am" | "pm") {
            set(&mut self.is_pm, word == "pm")?;
        } else if let Some((_, minutes)) = ZONES.iter().find(|(names, _)| names.contains(&word)) {
            self.offsets.push(minutes * 60);
        } else if self.clock.is_some() && (3..=5).contains(&word.len()) && word != "ago" {
            set(&mut self.unknown_zone, word.to_uppercase())?;
        } else {
            return None;
        }
        Some(rest)
    }

    fn time(self) -> Result<SystemTime, InputError> {
        let (Some(year), Some(month), Some(day), Some(clock)) =
            (self.year, self.month, self.day, self.clock)
        else {
            return Err(InputError::Time);
        };
        let date = NaiveDate::from_ymd_opt(year.cast_signed(), month, day);
        let date = date.filter(|date| self.weekday.is_none_or(|given| given == date.weekday()));
        let hour = match self.is_pm {
            Some(is_pm) if (1..=12).contains(&clock.hour) => {
                clock.hour % 12 + 12 * u32::from(is_pm)
            }
            Some(_) => return Err(InputError::NoSuchTime),
            None => clock.hour,
        };
        // A leap second counts as the first second of the next minute.
        let minute = date.and_then(|date| date.and_hms_opt(hour, clock.minute, 0));
        let minute = minute.filter(|_| clock.second <= 60).ok_or(InputError::NoSuchTime)?;

        let local = minute.and_utc().timestamp() + i64::from(clock.second);
        let seconds = local - i64::from(self.offset()?);
        let distance = Duration::from_secs(seconds.unsigned_abs());
        let whole = match seconds {
            ..0 => UNIX_EPOCH.checked_sub(distance),
            _ => UNIX_EPOCH.checked_add(distance),
        };
        Ok(whole.ok_or(InputError::NoSuchTime)? + Duration::from_nanos(clock.nanos.into()))
    }

    fn offset(&self) -> Result<i32, InputError> {
        match (&self.offsets[..], &self.unknown_zone) {
            (_, Some(name)) if !self.has_digit_offset => Err(InputError::Zone(name.clone())),
            ([], _) => Err(InputError::NoZone),
            ([first, rest @ ..], _) if rest.iter().all(|other| other == first) => Ok(*first),
            _ => Err(InputError::TwoZones),
        }
    }
}

/// Returns `None` if the field was set before.
fn set<T>(field: &mut Option<T>, value: T) -> Option<()> {
    field.replace(value).is_none().then_some(())
}

fn digits(text: &str) -> (&str, &str) {
    split_while(text, |c| c.is_ascii_digit())
}

/// Reads a number of exactly `length` digits, and returns the rest too.
fn fixed(text: &str, length: usize) -> Option<(u32, &str)> {
    Some((digits(text).0.get(..length)?.parse().ok()?, &text[length..]))
}

/// Reads hours, and any minutes and seconds: `5`, `5:30`, `05:30:00` or `053000`. Returns the rest too.
fn sexagesimal(text: &str) -> Option<(Vec<u32>, &str)> {
    let (hours, mut rest) = fixed(text, digits(text).0.len().clamp(1, 2))?;
    let mut numbers = vec![hours];
    while numbers.len() < 3 && rest.starts_with(|c: char| c == ':' || c.is_ascii_digit()) {
        let (number, tail) = fixed(rest.strip_prefix(':').unwrap_or(rest), 2)?;
        numbers.push(number);
        rest = tail;
    }
    digits(rest).0.is_empty().then_some((numbers, rest))
}

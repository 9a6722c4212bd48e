//! Values of flags, read as Go's `flag` package reads them. Times, sizes and revisions also have the forms of [`input`].

use std::time::Duration;

use quorate_proto::input::{self, InputError};

use super::Url;

/// The value of a flag.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Value {
    Bool(bool),
    Text(String),
    Number(u64),
    Integer(i64),
    Duration(Duration),
    Urls(Vec<Url>),
}

impl Value {
    /// Reads `text` as a value of `kind`, one of the kinds that `flags.txt` describes.
    pub(super) fn parse(kind: &str, text: &str) -> Result<Self, String> {
        let (value, expected) = match kind {
            "bool" => (boolean(text).map(Self::Bool), "true or false"),
            "text" | "path" | "ignored" => (Some(Self::Text(text.to_owned())), ""),
            "number" => (integer(text).map(Self::Number), "a whole number, 0 or more"),
            "integer" => (integer(text).map(Self::Integer), "a whole number"),
            "duration" => {
                // etcd treats a negative time like 0.
                let time = match text.strip_prefix('-') {
                    Some(rest) => duration(rest).map(|_| Duration::ZERO),
                    None => duration(text),
                };
                (time.map(Self::Duration), "a duration like 500ms, 5s or 1m30s")
            }
            "urls" => return Url::parse_list(text).map(Self::Urls),
            choices => {
                let is_choice = choices.split(',').any(|choice| choice == text);
                (is_choice.then(|| Self::Text(text.to_owned())), choices)
            }
        };
        value.ok_or_else(|| format!("expected {expected}"))
    }

    /// As [`Value::parse`] for a flag that counts bytes, whose kind is `number` or `integer`.
    pub(super) fn parse_size(kind: &str, text: &str) -> Result<Self, String> {
        let value = match kind {
            "integer" => size_flag(text).map(Self::Integer),
            _ => size_flag(text).map(Self::Number),
        };
        value.map_err(|error| error.to_string())
    }
}

/// Reads a size for a flag of etcd. Go's syntax comes first, in which `010` is 8.
pub fn size_flag<T: TryFrom<i128>>(text: &str) -> Result<T, InputError> {
    let bytes = integer(text).map_or_else(|| input::size(text).map(i128::from), Ok)?;
    T::try_from(bytes).map_err(|_| InputError::Size)
}

/// Reads a revision for a flag of etcd. Go's syntax comes first, in which `010` is 8.
pub fn revision_flag(text: &str) -> Result<i64, InputError> {
    integer(text).map_or_else(|| input::revision(text), Ok)
}

pub fn boolean(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "TRUE" | "true" | "True" => Some(true),
        "0" | "f" | "F" | "FALSE" | "false" | "False" => Some(false),
        _ => None,
    }
}

/// Reads an integer in Go's syntax: `-5`, `1_000`, `0x10`, `0b11`, and the octal `0o17` or `017`.
pub fn integer<T: TryFrom<i128>>(text: &str) -> Option<T> {
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    let (radix, digits) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', _, ..] => (16, &unsigned[2..]),
        [b'0', b'o' | b'O', _, ..] => (8, &unsigned[2..]),
        [b'0', b'b' | b'B', _, ..] => (2, &unsigned[2..]),
        // Go refuses `09`, which earlier releases read as 9.
        [b'0', ..] if !unsigned.contains(['8', '9']) => (8, unsigned),
        _ => (10, unsigned),
    };
    if unsigned.split('_').any(str::is_empty) || digits.contains(['-', '+']) {
        return None;
    }
    let number = i128::from_str_radix(&digits.replace('_', ""), radix).ok()?;
    T::try_from(if text.starts_with('-') { -number } else { number }).ok()
}

/// Returns a warning if the size that `label` names is below `usual_min`. A size of 0 is right in any unit.
pub(super) fn unit_warning(
    label: &str,
    bytes: u64,
    usual_min: u64,
    example: &str,
) -> Option<String> {
    (1..usual_min).contains(&bytes).then(|| {
        format!("{label} is only {bytes} bytes; if you meant more, add a unit, as in {example}")
    })
}

/// Reads `0`, or numbers with units, like `1m30s` or `1.5h`.
pub fn duration(text: &str) -> Option<Duration> {
    /// Go holds a duration in 63 bits, as nanoseconds.
    const MAX: Duration = Duration::from_nanos(i64::MAX as u64);
    let text = text.strip_prefix('+').unwrap_or(text);
    match text {
        "" => return None,
        "0" => return Some(Duration::ZERO),
        _ => {}
    }
    let is_digit = |c: char| c.is_ascii_digit() || c == '.';
    let mut total = Duration::ZERO;
    let mut rest = text;
    while !rest.is_empty() {
        let (number, tail) = rest.split_at(rest.find(|c| !is_digit(c))?);
        let (unit, tail) = tail.split_at(tail.find(is_digit).unwrap_or(tail.len()));
        let unit_seconds = match unit {
            "ns" => 1e-9,
            "us" | "\u{b5}s" | "\u{3bc}s" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3600.0,
            _ => return None,
        };
        let part = Duration::try_from_secs_f64(number.parse::<f64>().ok()? * unit_seconds).ok()?;
        total = total.checked_add(part)?;
        rest = tail;
    }
    Some(total).filter(|total| *total <= MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_have_the_syntax_of_go() {
        for text in ["15", "+15", "1_5", "0xF", "0X_f", "0o17", "017", "0b1111"] {
            assert_eq!(integer(text), Some(15_u8), "{text}");
        }
        assert_eq!(integer("-0x10"), Some(-16_i8));
        for text in ["", "-", "0x", "_1", "1_", "1__5", "--1", "0x-0", "1e3", "1.0", "256", "-1"] {
            assert_eq!(integer::<u8>(text), None, "{text}");
        }
    }

    #[test]
    fn flags_of_etcd_keep_octal_numbers() {
        assert_eq!([revision_flag("010"), revision_flag("1,561")], [Ok(8), Ok(1561)]);
        assert_eq!(["010", "-1", "8Gi"].map(size_flag), [Ok(8_i64), Ok(-1), Ok(8 << 30)]);
        assert_eq!(size_flag::<u64>("-1"), Err(InputError::Size));
    }

    #[test]
    fn durations_have_the_units_of_go() {
        let cases = [
            ("0", Some(0)),
            ("0s", Some(0)),
            ("1m30s", Some(90_000_000)),
            ("1.5h", Some(5_400_000_000)),
            (".5s", Some(500_000)),
            ("100ms", Some(100_000)),
            ("3\u{b5}s4us", Some(7)),
            ("", None),
            ("5", None),
            ("s", None),
            ("5 s", None),
            ("1.2.3s", None),
            ("-5s", None),
            ("9999999h", None),
        ];
        for (text, expected_us) in cases {
            assert_eq!(duration(text).map(|d| d.as_micros()), expected_us, "{text:?}");
        }
    }
}

//! Reads the files and times that people write, and shows bytes, sizes, numbers, durations and errors as text for people.

use std::fmt::Write as _;
use std::time::Duration;

use chrono::{DateTime, Utc};
use quorate_proto::input::{self, InputError};
use quorate_proto::shell::is_printable;

/// Characters with an escape of one letter.
const ESCAPES: [(char, char); 7] = [
    ('a', '\u{7}'),
    ('b', '\u{8}'),
    ('f', '\u{c}'),
    ('n', '\n'),
    ('r', '\r'),
    ('t', '\t'),
    ('v', '\u{b}'),
];

/// The text of a file.
pub struct Decoded {
    /// Has U+FFFD in the place of invalid bytes. That suits a key file, whose comments may have any encoding.
    pub lossy: String,
    has_invalid_bytes: bool,
}

impl Decoded {
    /// Returns the text, or an error that names the first line with invalid bytes.
    pub fn strict(self) -> Result<String, String> {
        if !self.has_invalid_bytes {
            return Ok(self.lossy);
        }
        let valid = self.lossy.chars().take_while(|c| *c != char::REPLACEMENT_CHARACTER);
        let line = valid.filter(|c| *c == '\n').count() + 1;
        Err(format!("line {line} is not UTF-8; save the file as UTF-8"))
    }
}

/// Decodes UTF-8, or the UTF-16 with a byte order mark that Windows PowerShell writes.
///
/// Files that were joined, as by `cat`, have further marks in the middle. So this skips a mark at the start of each line.
pub fn decode(bytes: &[u8]) -> Decoded {
    let (text, _, has_invalid_bytes) = encoding_rs::UTF_8.decode(bytes);
    let lines = text.split_inclusive(['\r', '\n']).map(|line| line.trim_start_matches('\u{feff}'));
    Decoded { lossy: lines.collect(), has_invalid_bytes }
}

/// Reads a time as milliseconds since 1970. An age like `10m` counts from this call.
pub fn time_ms(text: &str) -> Result<i64, InputError> {
    Ok(DateTime::<Utc>::from(input::time(text)?).timestamp_millis())
}

/// Returns the text of the innermost error, such as `Connection refused`.
pub fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

/// Quotes like Go's `%q`.
pub fn quote(bytes: &[u8]) -> String {
    let mut quoted = String::from('"');
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            quote_char(c, &mut quoted);
        }
        for byte in chunk.invalid() {
            let _ = write!(quoted, "\\x{byte:02x}");
        }
    }
    quoted.push('"');
    quoted
}

fn quote_char(c: char, quoted: &mut String) {
    let code = u32::from(c);
    let letter = ESCAPES.iter().find(|(_, escaped)| *escaped == c);
    // Writing to a string cannot fail.
    let _ = match (c, letter) {
        ('"' | '\\', _) => write!(quoted, "\\{c}"),
        (_, Some((letter, _))) => write!(quoted, "\\{letter}"),
        _ if is_printable(c) => write!(quoted, "{c}"),
        _ if code < 0x80 => write!(quoted, "\\x{code:02x}"),
        _ if code < 0x1_0000 => write!(quoted, "\\u{code:04x}"),
        _ => write!(quoted, "\\U{code:08x}"),
    };
}

/// Returns a key or a prefix as all tools show it to people.
///
/// A plain key stays as it is. An empty key, or a key with a space or an escape, is [quoted](quote). So different keys
/// look different, and no key looks like the text around it.
pub fn key(bytes: &[u8]) -> String {
    let text = escaped(bytes);
    if text.is_empty() || text.contains([' ', '\\']) { format!("\"{text}\"") } else { text }
}

/// Returns the bytes with Go's escapes for all that is not printable.
pub fn escaped(bytes: &[u8]) -> String {
    let quoted = quote(bytes);
    quoted[1..quoted.len() - 1].to_owned()
}

/// Reads a quoted string at the start of `text`. Returns its bytes and the text behind it.
pub fn unquote(text: &str) -> Option<(Vec<u8>, &str)> {
    let mut rest = text.strip_prefix('"')?.chars();
    let mut bytes = Vec::new();
    loop {
        let c = match rest.next()? {
            '"' => return Some((bytes, rest.as_str())),
            '\\' => match rest.next()? {
                c @ ('"' | '\\') => c,
                'x' => {
                    bytes.push(u8::try_from(number(&mut rest, 2, 16)?).ok()?);
                    continue;
                }
                'u' => char::from_u32(number(&mut rest, 4, 16)?)?,
                'U' => char::from_u32(number(&mut rest, 8, 16)?)?,
                digit @ '0'..='3' => {
                    let high = digit.to_digit(8)? * 64;
                    bytes.push(u8::try_from(high + number(&mut rest, 2, 8)?).ok()?);
                    continue;
                }
                letter => ESCAPES.iter().find(|(name, _)| *name == letter)?.1,
            },
            c => c,
        };
        bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
    }
}

fn number(rest: &mut std::str::Chars<'_>, digits: usize, radix: u32) -> Option<u32> {
    (0..digits).try_fold(0, |number, _| Some(number * radix + rest.next()?.to_digit(radix)?))
}

/// Writes a duration like `24.902823ms` or `1m30s`.
pub fn duration(duration: Duration) -> String {
    let nanos = duration.as_nanos();
    // The unit with the digits of its fraction.
    let (unit, digits) = match nanos {
        0 => return "0s".to_owned(),
        1..1_000 => ("ns", 0),
        1_000..1_000_000 => ("\u{b5}s", 3),
        1_000_000..1_000_000_000 => ("ms", 6),
        _ => ("s", 9),
    };
    let minutes = duration.as_secs() / 60;
    let scale = 10_u128.pow(digits);
    let whole = nanos / scale - u128::from(minutes) * 60;
    let mut text = match minutes {
        0 => String::new(),
        1..60 => format!("{minutes}m"),
        _ => format!("{}h{}m", minutes / 60, minutes % 60),
    };
    let fraction = format!("{:0width$}", nanos % scale, width = digits as usize);
    let fraction = fraction.trim_end_matches('0');
    let point = if fraction.is_empty() { "" } else { "." };
    let _ = write!(text, "{whole}{point}{fraction}{unit}");
    text
}

/// Returns a size like `1.2 GB`, as etcd's tools print it.
pub fn size(bytes: u64) -> String {
    let units = ["kB", "MB", "GB", "TB"];
    let mut size = bytes as f64;
    let mut unit = "B";
    for larger in units {
        if size < 1000.0 {
            break;
        }
        (size, unit) = (size / 1000.0, larger);
    }
    // First to a tenth, and then to a whole number.
    let size = (size * 10.0 + 0.5).floor() / 10.0;
    if size < 10.0 && unit != "B" {
        format!("{size:.1} {unit}")
    } else {
        format!("{size:.0} {unit}")
    }
}

pub fn percent(part: u64, whole: u64) -> String {
    let percent = 100.0 * part as f64 / whole.max(1) as f64;
    if part > 0 && percent < 0.1 { "<0.1%".to_owned() } else { format!("{percent:.1}%") }
}

/// Returns a number like `1,234,567`.
pub fn grouped(number: u64) -> String {
    match number {
        0..1000 => number.to_string(),
        _ => format!("{},{:03}", grouped(number / 1000), number % 1000),
    }
}

pub fn counted(number: u64, singular: &str, plural: &str) -> String {
    format!("{} {}", grouped(number), if number == 1 { singular } else { plural })
}

/// Returns a number in at most four characters, up to a trillion.
pub fn compact(number: f64) -> String {
    match number {
        ..9_999.5 => format!("{number:.0}"),
        ..999_500.0 => format!("{:.0}k", number / 1e3),
        ..9_950_000.0 => format!("{:.1}M", number / 1e6),
        ..999_500_000.0 => format!("{:.0}M", number / 1e6),
        _ => format!("{:.0}G", number / 1e9),
    }
}

/// Returns the joined `files` in UTF-8 and in both forms of UTF-16. Each file has a byte order mark, and the line ends of
/// Windows.
#[cfg(any(test, feature = "simulation"))]
pub fn as_saved_on_windows(files: &[&str]) -> [Vec<u8>; 3] {
    let text = format!("\u{feff}{}", files.join("\u{feff}")).replace('\n', "\r\n");
    let utf16 = |order: fn(u16) -> [u8; 2]| Vec::from_iter(text.encode_utf16().flat_map(order));
    [text.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_marks_at_the_start_of_a_line_are_skipped() {
        for bytes in as_saved_on_windows(&["é\n", "", "a\u{feff}b\r", "\u{fffd}"]) {
            assert_eq!(decode(&bytes).strict().unwrap(), "é\r\na\u{feff}b\r\u{fffd}");
        }
    }

    #[test]
    fn invalid_bytes_are_replaced_or_refused() {
        for bytes in [&b"a\n\xe9\n"[..], b"\xff\xfea\0\n\0\0\xd8\n\0"] {
            assert_eq!(decode(bytes).lossy, "a\n\u{fffd}\n");
            assert!(decode(bytes).strict().unwrap_err().starts_with("line 2 "));
        }
    }

    #[test]
    fn key_is_quoted_only_if_needed() {
        assert_eq!(key("/app/ü's".as_bytes()), "/app/ü's");
        for (bytes, shown) in
            [(&b""[..], r#""""#), (b"a b", r#""a b""#), (b"\xff\"", r#""\xff\"""#)]
        {
            assert_eq!(key(bytes), shown);
            assert_eq!(unquote(shown), Some((bytes.to_vec(), "")));
        }
    }
}

//! Bytes, sizes, numbers and durations as text for people.

use std::fmt::Write as _;
use std::time::Duration;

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

/// Quotes like Go's `%q`.
pub(crate) fn quote(bytes: &[u8]) -> String {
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
    // `escape_debug` writes a printable character as it is, and a combining mark only behind another character.
    let is_printable = || ["a", c.encode_utf8(&mut [0; 4])].concat().escape_debug().count() == 2;
    // Writing to a string cannot fail.
    let _ = match (c, letter) {
        ('"' | '\\', _) => write!(quoted, "\\{c}"),
        (_, Some((letter, _))) => write!(quoted, "\\{letter}"),
        ('\'', _) => write!(quoted, "'"),
        _ if is_printable() => write!(quoted, "{c}"),
        _ if code < 0x80 => write!(quoted, "\\x{code:02x}"),
        _ if code < 0x1_0000 => write!(quoted, "\\u{code:04x}"),
        _ => write!(quoted, "\\U{code:08x}"),
    };
}

/// Returns the bytes with Go's escapes for all that is not printable.
pub(crate) fn escaped(bytes: &[u8]) -> String {
    let quoted = quote(bytes);
    quoted[1..quoted.len() - 1].to_owned()
}

/// Reads a quoted string at the start of `text`. Returns its bytes and the text behind it.
pub(crate) fn unquote(text: &str) -> Option<(Vec<u8>, &str)> {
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
pub(crate) fn duration(duration: Duration) -> String {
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
pub(crate) fn size(bytes: u64) -> String {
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

pub(crate) fn percent(part: u64, whole: u64) -> String {
    let percent = 100.0 * part as f64 / whole.max(1) as f64;
    if part > 0 && percent < 0.1 { "<0.1%".to_owned() } else { format!("{percent:.1}%") }
}

/// Returns a number like `1,234,567`.
pub(crate) fn grouped(number: u64) -> String {
    match number {
        0..1000 => number.to_string(),
        _ => format!("{},{:03}", grouped(number / 1000), number % 1000),
    }
}

pub(crate) fn counted(number: u64, singular: &str, plural: &str) -> String {
    format!("{} {}", grouped(number), if number == 1 { singular } else { plural })
}

/// Returns a number in at most four characters, up to a trillion.
pub(crate) fn compact(number: f64) -> String {
    match number {
        ..9_999.5 => format!("{number:.0}"),
        ..999_500.0 => format!("{:.0}k", number / 1e3),
        ..9_950_000.0 => format!("{:.1}M", number / 1e6),
        ..999_500_000.0 => format!("{:.0}M", number / 1e6),
        _ => format!("{:.0}G", number / 1e9),
    }
}

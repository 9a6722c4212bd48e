//! Reads YAML as kubectl and Helm do.
//!
//! These tools give unquoted words the types of go-yaml, which follows neither YAML 1.1 nor 1.2. They also write by those
//! rules. So they leave the hash `35e1280281` unquoted, because it is too large for a float, but our parser would refuse it.
//!
//! A first pass therefore replaces each unquoted word by its value in JSON, which has only one meaning.

use std::borrow::Cow;

use serde_json::{Number, Value};
use serde_saphyr::DuplicateKeyPolicy;
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle};

/// The first line of the parser's error. Its further lines quote the file, which may have Secrets.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct InvalidYaml(String);

impl From<serde_saphyr::Error> for InvalidYaml {
    fn from(error: serde_saphyr::Error) -> Self {
        Self(error.to_string().lines().next().unwrap_or_default().to_owned())
    }
}

/// Reads a text with one document. A repeated key is an error.
pub(crate) fn document(bytes: impl AsRef<[u8]>) -> Result<Value, InvalidYaml> {
    Ok(serde_saphyr::from_str(&with_json_scalars(&decode(bytes.as_ref())?))?)
}

/// Reads all documents of a text. Charts often repeat a label, so the last value of a key counts.
pub(crate) fn documents(bytes: impl AsRef<[u8]>) -> Result<Vec<Value>, InvalidYaml> {
    let options = serde_saphyr::options! { duplicate_keys: DuplicateKeyPolicy::LastWins };
    Ok(serde_saphyr::from_multiple_with_options(
        &with_json_scalars(&decode(bytes.as_ref())?),
        options,
    )?)
}

/// Decodes UTF-8, or the UTF-16 with a byte order mark that Windows PowerShell writes.
fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, InvalidYaml> {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(bytes);
    if has_errors {
        return Err(InvalidYaml("the text has invalid bytes; save it as UTF-8".to_owned()));
    }
    Ok(text)
}

/// Keeps all line numbers. A text with a syntax error stays as it is, so that the second pass reports the right column.
fn with_json_scalars(text: &str) -> String {
    let mut rewritten = String::new();
    let mut copied_bytes = 0;
    for event in Parser::new_from_str(text) {
        let Ok((event, span)) = event else { return text.to_owned() };
        // The source of an empty scalar, or of one with several lines, differs from its value.
        if let Event::Scalar { value: word, style: ScalarStyle::Plain { .. }, tag: None, .. } =
            event
            && let Some(range) = span.byte_range()
            && text.get(range.clone()) == Some(&word)
            && let Some(before) = text.get(copied_bytes..range.start)
            && let Some(value) = resolve(&word)
        {
            rewritten.push_str(before);
            rewritten.push_str(&value.to_string());
            copied_bytes = range.end;
        }
    }
    rewritten + &text[copied_bytes..]
}

/// Returns the value of an unquoted word, or `None` if the parser should decide. See `resolve.go` of go-yaml 2.
fn resolve(word: &str) -> Option<Value> {
    Some(match word {
        // The parser merges at `<<`. As kubectl does, it refuses the numbers that JSON lacks.
        "" | "<<" | ".nan" | ".NaN" | ".NAN" | ".inf" | ".Inf" | ".INF" => return None,
        "+.inf" | "+.Inf" | "+.INF" | "-.inf" | "-.Inf" | "-.INF" => return None,
        "~" | "null" | "Null" | "NULL" => Value::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => {
            true.into()
        }
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
            false.into()
        }
        _ => number(word).map_or_else(|| word.into(), Value::Number),
    })
}

fn number(word: &str) -> Option<Number> {
    if !word.starts_with(|first: char| matches!(first, '+' | '-' | '.' | '0'..='9')) {
        return None;
    }
    let word = word.replace('_', "");
    integer(&word).or_else(|| float(&word))
}

/// Reads an integer of Go, in which a leading zero means octal.
fn integer(word: &str) -> Option<Number> {
    let unsigned = word.strip_prefix(['+', '-']).unwrap_or(word);
    let (radix, digits) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &unsigned[2..]),
        [b'0', b'o' | b'O', ..] => (8, &unsigned[2..]),
        [b'0', b'b' | b'B', ..] => (2, &unsigned[2..]),
        [b'0', ..] => (8, unsigned),
        _ => (10, unsigned),
    };
    let magnitude = u64::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+'))?;
    let sign = if word.starts_with('-') { -1 } else { 1 };
    Number::from_i128(sign * i128::from(magnitude))
}

/// Go writes a float without a fraction as an integer, so `1e3` fits an integer field. An overflow is no number.
fn float(word: &str) -> Option<Number> {
    let value: f64 = word.parse().ok()?;
    value.to_string().parse::<i64>().ok().map(Number::from).or_else(|| Number::from_f64(value))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// kubectl 1.34 reads each of these words as a string.
    const STRINGS: &str = "35e1280281 -1e999 5d1c7be04a9f3e62 0x 0x+1 0o8 0b2 1e 1.2.3 _1 1:30 \
        2026-03-01 2026-03-01T14:29:59Z inf +inf nan Infinity .iNf yEs oN nULL tRUE = 8Gi é\"\\";

    /// Returns the other words, with the values that kubectl 1.34 gives them.
    fn typed_words() -> Value {
        json!({
            "1e3": 1000, "3.0": 3, "1.": 1, "-.5": -0.5, "12e30": 12e30, "1_000": 1000, "+7": 7,
            "0x1f": 31, "0X1F": 31, "-0x1f": -31, "0o7": 7, "0b11": 3, "0644": 420, "089": 89, "0": 0,
            "9007199254740993": 9_007_199_254_740_993_i64,
            "yes": true, "Y": true, "ON": true, "n": false, "Off": false, "~": null, "NULL": null,
        })
    }

    #[test]
    fn words_mean_the_same_as_to_kubectl() {
        let strings = STRINGS.split_whitespace().map(|word| (word.to_owned(), json!(word)));
        for (word, value) in strings.chain(typed_words().as_object().unwrap().clone()) {
            let text = format!("é: {word} # é\r\nlist: [{word}, '{word}', !!str {word}]\r\n");
            let expected = json!({"é": value, "list": [value, word, word]});
            assert_eq!(document(&text).unwrap(), expected, "{word}");
        }
        assert!(document("a: .inf").is_err());
    }

    #[test]
    fn anchors_merges_and_blocks_survive() {
        let text = "\u{feff}a: &a {id: &id 1e999, empty: }\nb:\n  <<: *a\n  again: *id\n  none:\n\
                    folded: 1e999\n  yes\nblock: |\n  010\n---\n{c: 1, c: 010}\n";
        let first = json!({
            "a": {"id": "1e999", "empty": null},
            "b": {"id": "1e999", "empty": null, "again": "1e999", "none": null},
            "folded": "1e999 yes",
            "block": "010\n",
        });
        assert_eq!(documents(text).unwrap(), [first, json!({"c": 8})]);
    }

    #[test]
    fn byte_order_mark_chooses_the_encoding() {
        let text = "\u{feff}é: 010\r\n";
        let utf_16 =
            |order: fn(u16) -> [u8; 2]| Vec::from_iter(text.encode_utf16().flat_map(order));
        for bytes in [text.into(), utf_16(u16::to_le_bytes), utf_16(u16::to_be_bytes)] {
            assert_eq!(document(bytes).unwrap(), json!({"é": 8}));
        }
        assert!(document(b"a: \xe9").unwrap_err().to_string().ends_with("save it as UTF-8"));
    }

    #[test]
    fn written_strings_stay_strings_for_kubectl() {
        let typed = typed_words();
        let typed = typed.as_object().unwrap().keys().map(String::as_str);
        for word in STRINGS.split_whitespace().chain(typed) {
            let object = json!({word: word, "list": [word]});
            let text = serde_saphyr::to_string(&object).unwrap();
            assert_eq!(document(&text).unwrap(), object, "{text}");
        }
    }
}

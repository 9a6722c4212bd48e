//! Texts in the form in which Go writes and reads them: JSON, quoted strings and durations. Scripts rely on it.

use std::fmt::{self, Write as _};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
pub(crate) use quorate_base::text::{duration, quote, unquote};
use serde::{Serialize, Serializer};

/// A JSON value whose objects keep the order of their fields.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(untagged)]
pub(crate) enum Json {
    Null,
    Bool(bool),
    Number(i128),
    Text(String),
    List(Vec<Json>),
    #[serde(serialize_with = "in_order")]
    Object(Vec<(&'static str, Json)>),
}

impl Json {
    pub(crate) fn object<const N: usize>(fields: [(&'static str, Json); N]) -> Self {
        Self::Object(fields.into())
    }

    /// Returns an object without its empty fields, as Go writes a message of etcd.
    pub(crate) fn message<const N: usize>(fields: [(&'static str, Json); N]) -> Self {
        Self::Object(Self::non_empty(fields))
    }

    pub(crate) fn non_empty<const N: usize>(
        fields: [(&'static str, Json); N],
    ) -> Vec<(&'static str, Json)> {
        fields.into_iter().filter(|(_, value)| !value.is_empty()).collect()
    }

    pub(crate) fn bytes(bytes: &[u8]) -> Self {
        Self::Text(BASE64.encode(bytes))
    }

    pub(crate) fn list<T>(items: &[T], json: impl Fn(&T) -> Json) -> Self {
        Self::List(items.iter().map(json).collect())
    }

    /// Like [`Json::list`], but Go writes a list that was never filled as `null`.
    pub(crate) fn list_or_null<T>(items: &[T], json: impl Fn(&T) -> Json) -> Self {
        if items.is_empty() { Self::Null } else { Self::list(items, json) }
    }

    fn is_empty(&self) -> bool {
        match self {
            Self::Null | Self::Bool(false) | Self::Number(0) => true,
            Self::Text(text) => text.is_empty(),
            Self::List(items) => items.is_empty(),
            Self::Bool(true) | Self::Number(_) | Self::Object(_) => false,
        }
    }
}

macro_rules! from_number {
    ($($number:ty),*) => {
        $(impl From<$number> for Json {
            fn from(number: $number) -> Self {
                Self::Number(number.into())
            }
        })*
    };
}
from_number!(i32, u32, i64, u64);

impl From<bool> for Json {
    fn from(value: bool) -> Self {
        Self::Bool(value)
    }
}

impl From<&String> for Json {
    fn from(text: &String) -> Self {
        Self::Text(text.clone())
    }
}

impl From<String> for Json {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

fn in_order<S: Serializer>(fields: &[(&str, Json)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(fields.iter().map(|(name, value)| (name, value)))
}

impl fmt::Display for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let json = serde_json::to_string(self).map_err(|_| fmt::Error)?;
        // Go also escapes these characters, so that its output is safe inside a web page. They occur only in strings.
        json.chars().try_for_each(|c| match c {
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => write!(f, "\\u{:04x}", u32::from(c)),
            _ => f.write_char(c),
        })
    }
}

/// Splits a line into words. Quotes keep spaces, and a word in double quotes has Go's escapes.
///
/// Returns `None` if an escape is unknown.
pub(crate) fn split_words(line: &str) -> Option<Vec<Vec<u8>>> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while let Some(first) = rest.chars().next() {
        let closed = |quote: char| rest[1..].contains(quote);
        let (word, tail) = match first {
            '"' if closed('"') => unquote(rest)?,
            '\'' if closed('\'') => {
                let (word, tail) = rest[1..].split_once('\'')?;
                (word.as_bytes().to_vec(), tail)
            }
            _ => {
                let end = rest.find(char::is_whitespace).unwrap_or(rest.len());
                (rest.as_bytes()[..end].to_vec(), &rest[end..])
            }
        };
        words.push(word);
        rest = tail.trim_start();
    }
    Some(words)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// The expected texts were printed by Go.
    #[test]
    fn go_reads_quoted_text() {
        let cases: [(&[u8], &str); 4] = [
            (b"tab\tbell\x07\x7f \x01", r#""tab\tbell\a\x7f \x01""#),
            (
                "\u{200b} \u{e9} \u{4e2d} e\u{301}'".as_bytes(),
                "\"\\u200b \u{e9} \u{4e2d} e\u{301}'\"",
            ),
            (b"\xff\"\\\n", r#""\xff\"\\\n""#),
            (b"", r#""""#),
        ];
        for (bytes, quoted) in cases {
            assert_eq!(quote(bytes), quoted);
            assert_eq!(unquote(quoted), Some((bytes.to_vec(), "")));
        }
        assert_eq!(unquote(r#""\101\u00e9" rest"#), Some(("A\u{e9}".into(), " rest")));
        for broken in [r#""open"#, r#""\q""#, r#""\x1""#, "bare"] {
            assert_eq!(unquote(broken), None, "{broken}");
        }
    }

    #[test]
    fn quotes_keep_spaces_in_words() {
        let words = |line| split_words(line).expect("known escapes");
        assert_eq!(
            words(r#" put  "a b\n" 'c "d"' e"f "#),
            ["put", "a b\n", "c \"d\"", "e\"f"].map(Vec::from)
        );
        assert_eq!(words(""), Vec::<Vec<u8>>::new());
        assert_eq!(split_words(r#"put "\q""#), None);
    }

    #[test]
    fn durations_have_the_form_of_go() {
        let cases = [
            (0, "0s"),
            (7, "7ns"),
            (1_500, "1.5\u{b5}s"),
            (24_902_823, "24.902823ms"),
            (5_001_602_840, "5.00160284s"),
            (60_000_000_000, "1m0s"),
            (5_400_500_000_000, "1h30m0.5s"),
        ];
        for (nanos, text) in cases {
            assert_eq!(duration(Duration::from_nanos(nanos)), text);
        }
    }

    #[test]
    fn json_has_escapes_and_order_of_go() {
        let text = Json::Text("\"\\/\r\t\u{8}\u{c}\u{1f}>&\u{2028}\u{2029}\u{7f}\u{e9}".into());
        let list = Json::List(vec![u64::MAX.into(), i64::MIN.into(), true.into()]);
        let expected = concat!(
            r#"{"z":"\"\\/\r\t\b\f\u001f\u003e\u0026\u2028\u2029"#,
            "\u{7f}\u{e9}",
            r#"","a":[18446744073709551615,-9223372036854775808,true]}"#
        );
        assert_eq!(Json::object([("z", text), ("a", list)]).to_string(), expected);
    }

    #[test]
    fn json_leaves_out_empty_fields_of_messages() {
        let fields =
            || [("a", Json::from(0_i64)), ("b", Json::Text("<\n".into())), ("c", Json::Null)];
        assert_eq!(Json::message(fields()).to_string(), r#"{"b":"\u003c\n"}"#);
        assert_eq!(Json::object(fields()).to_string(), r#"{"a":0,"b":"\u003c\n","c":null}"#);
        assert_eq!(Json::bytes(b"xy"), Json::Text("eHk=".into()));
    }
}

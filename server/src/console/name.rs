//! Shows bytes from the cluster as text: keys, prefixes, names of members and users, and error messages.
//!
//! Templates escape markup. This file deals with the rest: bytes that are no UTF-8, characters that are invisible or
//! reorder their neighbours, and length.

use std::fmt;

use askama::filters::{Escaper as _, Html, HtmlSafe};
use quorate_base::text::{escaped, key, size};

const NAME_BYTES_MAX: usize = 256;
const MESSAGE_BYTES_MAX: usize = 1000;

/// A key or another name. In a template, `{{ name }}` is an element of the class `name`.
///
/// An attribute or an SVG needs `{{ name.text }}`.
#[derive(Clone, Debug, Default)]
pub(super) struct Name {
    /// Has only printable characters, and Go's escapes for all others. Different names of bounded length differ here too.
    pub(super) text: String,
}

impl Name {
    pub(super) fn new(bytes: &[u8]) -> Self {
        Self::with_limit(bytes, NAME_BYTES_MAX)
    }

    /// Shows a key, a prefix or a part of them, as the commands do.
    pub(super) fn of_key(bytes: &[u8]) -> Self {
        Self::of_key_with_limit(bytes, NAME_BYTES_MAX)
    }

    pub(super) fn with_limit(bytes: &[u8], bytes_max: usize) -> Self {
        Self::shortened(bytes, bytes_max, escaped)
    }

    /// An empty part stays empty, so that a template can name it.
    pub(super) fn of_key_with_limit(bytes: &[u8], bytes_max: usize) -> Self {
        if bytes.is_empty() { Self::default() } else { Self::shortened(bytes, bytes_max, key) }
    }

    /// Shows the start of a longer name, and its size.
    fn shortened(bytes: &[u8], bytes_max: usize, show: fn(&[u8]) -> String) -> Self {
        if bytes.len() <= bytes_max {
            return Self { text: show(bytes) };
        }
        // A UTF-8 character has at most three continuation bytes.
        let mut ends = (bytes_max.saturating_sub(3)..=bytes_max).rev();
        let end = ends.find(|end| bytes[*end] & 0xc0 != 0x80).unwrap_or(bytes_max);
        Self { text: format!("{}… ({})", show(&bytes[..end]), size(bytes.len() as u64)) }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<bdo class=\"name\" dir=\"ltr\">")?;
        Html.write_escaped_str(&mut *f, &self.text)?;
        f.write_str("</bdo>")
    }
}

/// `Display` escapes the text itself.
impl HtmlSafe for Name {}

/// Returns a message of a member as printable text of bounded length.
pub(super) fn message(text: &str) -> String {
    Name::with_limit(text.as_bytes(), MESSAGE_BYTES_MAX).text.replace("\\\"", "\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_names_stay_short_text() {
        let name = Name::new(b"<b>\xe2\x80\xae\xff\n\\n\xc3\xa9");
        assert_eq!(name.text, r"<b>\u202e\xff\n\\né");
        assert!(name.to_string().contains("&#60;b&#62;"), "{name}");
        assert_eq!(Name::with_limit("aéé".as_bytes(), 4).text, "aé… (5 B)");
        assert!(Name::new(&vec![0x80; 1 << 20]).text.len() < 1100);
    }
}

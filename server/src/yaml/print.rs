//! Writes a JSON tree as YAML, in kubectl's layout: sorted names, and lists that are not indented.
//!
//! A YAML library would pass on characters that reorder or hide text. Here a string is plain only if YAML 1.1 and 1.2
//! both read it as that string. All else is quoted with Go's escapes, which YAML has too.

use quorate_base::text::quote;
use quorate_proto::shell::is_printable;
use serde_json::{Map, Value};

use super::Unreadable;

/// Indentation and escapes can multiply the size of a value.
const BYTES_MAX: usize = 16 << 20;
/// YAML limits a name without `? ` to 1,024 characters.
const SIMPLE_NAME_BYTES_MAX: usize = 1000;
/// This tree of `managedFields` is larger than the object itself, so it gets only one line.
const ONE_LINE_FIELD: &str = "fieldsV1";
const RESERVED_WORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];

pub(super) fn write(object: &Value) -> Result<String, Unreadable> {
    let mut writer = Writer(String::new());
    writer.block(object, 0)?;
    Ok(writer.0)
}

struct Writer(String);

impl Writer {
    fn push(&mut self, text: &str) -> Result<(), Unreadable> {
        if self.0.len() + text.len() > BYTES_MAX {
            return Err(Unreadable::TooLarge);
        }
        self.0.push_str(text);
        Ok(())
    }

    /// Indents a new line. Behind the dash of a list item, the line is indented already.
    fn indent(&mut self, columns: usize) -> Result<(), Unreadable> {
        if self.0.ends_with('\n') { self.push(&" ".repeat(columns)) } else { Ok(()) }
    }

    /// Writes a value and a line feed. Further lines of the value are indented by `columns`.
    fn block(&mut self, value: &Value, columns: usize) -> Result<(), Unreadable> {
        match value {
            Value::Object(fields) if !fields.is_empty() => {
                sorted(fields).try_for_each(|(name, value)| self.field(name, value, columns))
            }
            Value::Array(items) if !items.is_empty() => items.iter().try_for_each(|item| {
                self.indent(columns)?;
                self.push("- ")?;
                self.block(item, columns + 2)
            }),
            Value::String(text) if fits_literal(text) => self.literal(text, columns),
            Value::String(text) => self.push(&(string(text) + "\n")),
            _ => self.flow(value).and_then(|()| self.push("\n")),
        }
    }

    fn field(&mut self, name: &str, value: &Value, columns: usize) -> Result<(), Unreadable> {
        let shown = string(name);
        self.indent(columns)?;
        if shown.len() > SIMPLE_NAME_BYTES_MAX {
            self.push(&format!("? {shown}\n"))?;
            self.indent(columns)?;
        } else {
            self.push(&shown)?;
        }
        match value {
            Value::Object(_) if name == ONE_LINE_FIELD => {
                self.push(": ").and_then(|()| self.flow(value)).and_then(|()| self.push("\n"))
            }
            Value::Object(fields) if !fields.is_empty() => {
                self.push(":\n").and_then(|()| self.block(value, columns + 2))
            }
            Value::Array(items) if !items.is_empty() => {
                self.push(":\n").and_then(|()| self.block(value, columns))
            }
            _ => self.push(": ").and_then(|()| self.block(value, columns + 2)),
        }
    }

    fn literal(&mut self, text: &str, columns: usize) -> Result<(), Unreadable> {
        self.push(if text.ends_with('\n') { "|\n" } else { "|-\n" })?;
        for line in text.lines() {
            self.indent(if line.is_empty() { 0 } else { columns })?;
            self.push(line)?;
            self.push("\n")?;
        }
        Ok(())
    }

    /// Writes a value on one line, like JSON.
    fn flow(&mut self, value: &Value) -> Result<(), Unreadable> {
        match value {
            Value::String(text) => self.push(&quote(text.as_bytes())),
            Value::Array(items) => {
                self.push("[")?;
                for (at, item) in items.iter().enumerate() {
                    self.push(if at > 0 { ", " } else { "" })?;
                    self.flow(item)?;
                }
                self.push("]")
            }
            Value::Object(fields) => {
                self.push("{")?;
                for (at, (name, value)) in sorted(fields).enumerate() {
                    let name = quote(name.as_bytes());
                    let comma = if at > 0 { ", " } else { "" };
                    let mark = if name.len() > SIMPLE_NAME_BYTES_MAX { "? " } else { "" };
                    self.push(&format!("{comma}{mark}{name}: "))?;
                    self.flow(value)?;
                }
                self.push("}")
            }
            // YAML 1.1 would read an exponent without a point as a string. Rust writes no exponent.
            Value::Number(number) if number.is_f64() => {
                self.push(&number.as_f64().unwrap_or_default().to_string())
            }
            _ => self.push(&value.to_string()),
        }
    }
}

/// Returns the fields by name, and then those that have only a number.
fn sorted(fields: &Map<String, Value>) -> impl Iterator<Item = (&String, &Value)> {
    let mut fields = Vec::from_iter(fields);
    fields.sort_by_key(|(name, _)| (name.parse::<u32>().ok(), *name));
    fields.into_iter()
}

/// Whether a block after `|` gives back exactly this text, without further indicators.
fn fits_literal(text: &str) -> bool {
    let is_visible = |c: char| matches!(c, '\n' | '\t') || is_printable(c);
    let has_plain_ends = !text.starts_with(char::is_whitespace) && !text.ends_with("\n\n");
    let has_trailing_blanks = || text.lines().any(|line| line.ends_with([' ', '\t']));
    text.contains('\n') && has_plain_ends && text.chars().all(is_visible) && !has_trailing_blanks()
}

fn string(text: &str) -> String {
    if is_plain(text) { text.to_owned() } else { quote(text.as_bytes()) }
}

fn is_plain(text: &str) -> bool {
    let has_plain_start = match text.as_bytes() {
        [b'0'..=b'9', ..] => !may_be_number(text),
        [b'-', b'-', letter, ..] => letter.is_ascii_alphabetic(),
        [first, ..] => first.is_ascii_alphabetic() || matches!(first, b'/' | b'('),
        [] => false,
    };
    let has_indicator = text.contains(": ") || text.contains(" #") || text.ends_with([':', ' ']);
    let is_reserved = RESERVED_WORDS.iter().any(|word| text.eq_ignore_ascii_case(word));
    has_plain_start && !has_indicator && !is_reserved && text.chars().all(is_printable)
}

/// Whether a text that begins with a digit may be a number or a time. Quantities, addresses and UIDs are none.
fn may_be_number(text: &str) -> bool {
    let is_foreign = |c: char| !c.is_ascii_hexdigit() && !"xXoOtTzZ_.:+- ".contains(c);
    let is_address_or_uid = text.matches('.').count() == 3 || text.matches('-').count() == 4;
    !text.contains(is_foreign) && (text.contains(':') || !is_address_or_uid)
}

//! Reads fields of untyped JSON, and writes text for people.

use std::io::{self, Write as _};

use serde_json::Value;

/// Reads fields by JSON pointer. A missing field is empty, zero or false, as in the Kubernetes API.
pub(crate) trait ValueExt {
    fn at(&self, pointer: &str) -> &Value;

    fn text(&self, pointer: &str) -> &str {
        self.at(pointer).as_str().unwrap_or_default()
    }

    fn number(&self, pointer: &str) -> i64 {
        self.at(pointer).as_i64().unwrap_or_default()
    }

    fn is_set(&self, pointer: &str) -> bool {
        self.at(pointer) == true
    }

    fn items(&self, pointer: &str) -> &[Value] {
        self.at(pointer).as_array().map_or(&[], Vec::as_slice)
    }

    fn name(&self) -> &str {
        self.text("/metadata/name")
    }

    fn uid(&self) -> &str {
        self.text("/metadata/uid")
    }
}

impl ValueExt for Value {
    fn at(&self, pointer: &str) -> &Value {
        self.pointer(pointer).unwrap_or(&Value::Null)
    }
}

/// Prints a result. A closed pipe, as after `| head`, does not stop the command.
pub(crate) fn say(text: &str) {
    let _ = writeln!(io::stdout(), "{}", printable(text));
}

pub(crate) fn progress(text: &str) {
    let _ = writeln!(io::stderr(), "{}", printable(text));
}

/// Keeps text from objects and logs from controlling the terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(|it: char| it.is_control() && it != '\n', " ")
}

pub(crate) fn size(bytes: i64) -> String {
    let units = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    match units.into_iter().find(|(_, unit)| bytes >= *unit) {
        Some((name, unit)) => format!("{:.1} {name}", bytes as f64 / unit as f64),
        None => format!("{bytes} B"),
    }
}

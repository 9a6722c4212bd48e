//! Lays out a value as YAML, text, JSON or hex, compares two values, and cuts the result into two pages.

use std::io::Write as _;
use std::time::{Duration, Instant};

use quorate_base::text::escaped;
use serde::de::IgnoredAny;
use similar::DiffTag;
use similar::algorithms::{Capture, Replace, myers};

use crate::yaml::{self, Manifest, Secrets};

/// A longer line continues in the next [`Line`].
const LINE_BYTES_MAX: usize = 2048;
/// These limit the first page, which should appear at once. The second page has all the rest.
const PAGE_LINES_MAX: usize = 500;
const PAGE_BYTES_MAX: usize = 32 << 10;
/// Indentation grows with the square of the depth. JSON that exceeds this size when indented is shown as text.
const JSON_BYTES_MAX: usize = 16 << 20;
/// Each line takes memory, perhaps in the pod of a member. A text with more lines is shown in hexadecimal.
const LINES_MAX: usize = 200_000;
const HEX_LINE_BYTES: usize = 16;
/// After this time, the comparison reports the remaining lines as replaced: correct, but not minimal.
const DIFF_TIME_MAX: Duration = Duration::from_millis(200);
const CONTEXT_LINES: usize = 3;
/// Stands for a value that is compared with a hidden Secret.
const NO_OBJECT: &[u8] = b"# This value is no Kubernetes object.\n";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    /// A Kubernetes object.
    Yaml,
    Text,
    Json,
    Hex,
}

impl Format {
    pub(super) const ALL: [Self; 4] = [Self::Yaml, Self::Text, Self::Json, Self::Hex];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Yaml => "YAML",
            Self::Text => "Text",
            Self::Json => "JSON",
            Self::Hex => "Hex",
        }
    }
}

/// A part of a line, which has no control character except for line feeds and tabs.
pub(super) struct Piece {
    /// `escape`, `member` for the name of a JSON or YAML member, or empty.
    pub(super) class: &'static str,
    pub(super) text: String,
}

pub(super) struct Line {
    /// `added`, `removed`, `gap` for omitted equal lines, or empty.
    pub(super) class: &'static str,
    pub(super) pieces: Vec<Piece>,
}

/// One page of a value, or of the differences between two values.
pub(super) struct Listing {
    pub(super) format: Format,
    is_json: bool,
    pub(super) is_yaml: bool,
    /// `None` unless one of the values is a Secret.
    pub(super) secrets: Option<Secrets>,
    pub(super) lines: Vec<Line>,
    /// The first line of the next page.
    pub(super) next: Option<usize>,
}

impl Listing {
    pub(super) fn offers(&self, format: &Format) -> bool {
        match format {
            Format::Yaml => self.is_yaml,
            _ if self.secrets == Some(Secrets::Hidden) => false,
            Format::Json => self.is_json,
            Format::Text | Format::Hex => true,
        }
    }
}

/// Returns the page that begins at the line `from`. With `old`, the page has the differences to that value.
pub(super) fn listing(
    value: &[u8],
    old: Option<&[u8]>,
    wanted: Option<Format>,
    secrets: Secrets,
    from: usize,
) -> Listing {
    // Choose the format.
    let values: Vec<&[u8]> = old.into_iter().chain([value]).collect();
    let indented: Option<Vec<_>> = values.iter().map(|value| indent_json(value)).collect();
    let is_json = indented.is_some();
    let manifests = Vec::from_iter(values.iter().map(|value| yaml::read(value, secrets)));
    let secrets = manifests.iter().flatten().any(|manifest| manifest.is_secret).then_some(secrets);
    let fits = |manifest: &Manifest| !has_too_many_lines(manifest.yaml.as_bytes());
    // Every other format would show the data of a Secret.
    let needs_yaml = secrets == Some(Secrets::Hidden);
    let is_yaml =
        needs_yaml || manifests.iter().all(|manifest| manifest.as_ref().is_some_and(fits));
    let is_text = |value: &&[u8]| str::from_utf8(value).is_ok() && !value.contains(&0);
    let format = match wanted {
        _ if needs_yaml => Format::Yaml,
        None | Some(Format::Yaml) if is_yaml => Format::Yaml,
        None | Some(Format::Json) if is_json => Format::Json,
        None if !values.iter().all(is_text) => Format::Hex,
        Some(Format::Hex) => Format::Hex,
        _ if values.iter().any(|value| has_too_many_lines(value)) => Format::Hex,
        _ => Format::Text,
    };

    // Lay out all lines.
    let yaml = |manifest: Option<Manifest>| manifest.map_or(NO_OBJECT.into(), |it| it.yaml.into());
    let texts: Vec<Vec<u8>> = match format {
        Format::Yaml => manifests.into_iter().map(yaml).collect(),
        Format::Text => values.iter().map(|value| value.to_vec()).collect(),
        Format::Json => indented.unwrap_or_default(),
        Format::Hex => values.iter().map(|value| hex_dump(value)).collect(),
    };
    let all = match &texts[..] {
        [old, new] => differences(&split_lines(old), &split_lines(new)),
        _ => split_lines(&texts[0]).into_iter().map(|line| ("", line)).collect(),
    };

    // Cut out the page.
    let mut lines = Vec::new();
    let mut bytes = 0;
    for &(class, line) in all.iter().skip(from) {
        let is_full = lines.len() == PAGE_LINES_MAX || bytes >= PAGE_BYTES_MAX;
        if from == 0 && is_full {
            break;
        }
        bytes += line.len();
        lines.push(Line { class, pieces: pieces(line, format) });
    }
    let next = Some(from.saturating_add(lines.len())).filter(|next| *next < all.len());
    Listing { format, is_json, is_yaml, secrets, lines, next }
}

/// Changes only the white space between tokens, so members keep their order and numbers keep their digits.
fn indent_json(value: &[u8]) -> Option<Vec<u8>> {
    serde_json::from_str::<IgnoredAny>(str::from_utf8(value).ok()?).ok()?;
    let mut out = Vec::with_capacity(value.len());
    let mut rest = value.trim_ascii();
    let mut depth = 0;
    while let Some(&first) = rest.first() {
        let is_closing = matches!(first, b'}' | b']');
        let follows_opening = matches!(out.last(), Some(b'{' | b'['));
        depth -= usize::from(is_closing);
        // An empty object or array stays on its line.
        if is_closing != follows_opening || out.ends_with(b",") {
            out.push(b'\n');
            out.resize(out.len() + 2 * depth, b' ');
        }
        depth += usize::from(matches!(first, b'{' | b'['));
        let (token, after) = rest.split_at(string_len(rest).unwrap_or(1));
        out.extend_from_slice(if first == b':' { b": " } else { token });
        rest = after.trim_ascii_start();
        if out.len() > JSON_BYTES_MAX {
            return None;
        }
    }
    (!has_too_many_lines(&out)).then_some(out)
}

fn has_too_many_lines(text: &[u8]) -> bool {
    text.split(|&byte| byte == b'\n').nth(LINES_MAX).is_some()
}

/// Returns the length of the JSON string at the start of `text`, with its quotes.
fn string_len(text: &[u8]) -> Option<usize> {
    let inside = text.strip_prefix(b"\"")?;
    let mut at = 0;
    while *inside.get(at)? != b'"' {
        at += if inside[at] == b'\\' { 2 } else { 1 };
    }
    Some(at + 2)
}

fn hex_dump(value: &[u8]) -> Vec<u8> {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut out = Vec::new();
    for (line, bytes) in value.chunks(HEX_LINE_BYTES).enumerate() {
        // Writing to a vector cannot fail.
        let _ = write!(out, "{:06x} ", line * HEX_LINE_BYTES);
        for byte in bytes.iter().map(|&byte| usize::from(byte)) {
            out.extend_from_slice(&[b' ', DIGITS[byte >> 4], DIGITS[byte & 15]]);
        }
        out.resize(out.len() + 3 * (HEX_LINE_BYTES - bytes.len()) + 2, b' ');
        out.extend(bytes.iter().map(|&byte| if matches!(byte, b' '..=b'~') { byte } else { b'.' }));
        out.push(b'\n');
    }
    out
}

/// Splits a text behind each line feed, and between the characters of a long line.
fn split_lines(text: &[u8]) -> Vec<&[u8]> {
    let mut lines = Vec::new();
    for mut line in text.split_inclusive(|&byte| byte == b'\n') {
        while line.len() > LINE_BYTES_MAX {
            let is_boundary = |&at: &usize| line[at] & 0xc0 != 0x80;
            let at = (LINE_BYTES_MAX - 3..=LINE_BYTES_MAX).rfind(is_boundary);
            let (head, rest) = line.split_at(at.unwrap_or(LINE_BYTES_MAX));
            lines.push(head);
            line = rest;
        }
        lines.push(line);
    }
    lines
}

/// Returns the changed lines and some lines around them, each with its [`Line::class`].
fn differences<'a>(old: &[&'a [u8]], new: &[&'a [u8]]) -> Vec<(&'static str, &'a [u8])> {
    let mut capture = Replace::new(Capture::new());
    let deadline = Some(Instant::now() + DIFF_TIME_MAX);
    let Ok(()) = myers::diff_deadline(&mut capture, old, 0..old.len(), new, 0..new.len(), deadline);
    let mut lines: Vec<(&str, &[u8])> = Vec::new();
    for group in capture.into_inner().into_grouped_ops(CONTEXT_LINES) {
        if !lines.is_empty() {
            lines.push(("gap", b""));
        }
        for (tag, in_old, in_new) in group.iter().map(|op| op.as_tag_tuple()) {
            if tag == DiffTag::Equal {
                lines.extend(new[in_new].iter().map(|line| ("", *line)));
            } else {
                lines.extend(old[in_old].iter().map(|line| ("removed", *line)));
                lines.extend(new[in_new].iter().map(|line| ("added", *line)));
            }
        }
    }
    lines
}

/// Returns the length of a line up to the end of its member's name.
fn member_len(line: &[u8], format: Format) -> Option<usize> {
    let indentation = line.iter().position(|byte| !b" -".contains(byte))?;
    let rest = &line[indentation..];
    let name_len = match format {
        Format::Json => string_len(rest)?,
        Format::Yaml => string_len(rest).or(rest.iter().position(|byte| b": ".contains(byte)))?,
        Format::Text | Format::Hex => return None,
    };
    matches!(rest[name_len..], [b':', b' ' | b'\n', ..]).then_some(indentation + name_len)
}

/// Escapes all that is not printable. A class sets escapes apart, so that a backslash of the value stays single.
fn pieces(line: &[u8], format: Format) -> Vec<Piece> {
    let (member, rest) = line.split_at(member_len(line, format).unwrap_or(0));

    let mut pieces: Vec<Piece> = Vec::new();
    let mut push = |class, text: &str| match pieces.last_mut() {
        Some(last) if last.class == class => last.text.push_str(text),
        _ if text.is_empty() => {}
        _ => pieces.push(Piece { class, text: text.to_owned() }),
    };
    for (class, part) in [("member", member), ("", rest)] {
        for chunk in part.utf8_chunks() {
            for c in chunk.valid().split_inclusive(|_| true) {
                let is_plain = matches!(c.as_bytes(), [b' '..=b'~' | b'\n' | b'\t']);
                match (!is_plain).then(|| escaped(c.as_bytes())) {
                    Some(escape) if escape != c => push("escape", &escape),
                    _ => push(class, c),
                }
            }
            push("escape", &escaped(chunk.invalid()));
        }
    }
    pieces
}

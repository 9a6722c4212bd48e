//! Replaces an invalid `:authority` by letters, before h2 reads it.
//!
//! etcd answers such requests, and clients send them. The Go client of etcd 3.5 sends `#initially=[http://...]`.
//! Clients of Unix sockets send the path of the socket. h2 refuses them, because it parses the value as a part of a URI.
//!
//! HPACK (RFC 7541) lets a later request refer to the fields of an earlier one, by their position in a table. The
//! replaced field has the same position.

use std::ops::Range;

use bytes::BytesMut;
use http::uri::Authority;

use super::frames::{FRAME_HEAD_BYTES, PADDED, PRIORITY};

/// The position of the name `:authority` in HPACK's static table.
const AUTHORITY: usize = 1;
/// Marks a string in Huffman code.
const HUFFMAN: u8 = 0x80;
/// The characters whose Huffman codes have 1, 2, ... bits, in the order of the codes (RFC 7541, appendix B). No valid
/// authority has a longer code.
const CHARACTERS: [&[u8]; 13] = [
    b"",
    b"",
    b"",
    b"",
    b"012aceiost",
    b" %-./3456789=A_bdfghlmnpru",
    b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    b"&*,;XZ",
    b"",
    b"!\"()?",
    b"'+|",
    b"#>",
    b"\0$@[]~",
];

/// A value of `:authority` that h2 refuses, by its position in a frame.
enum Invalid {
    /// `at` is the length of the value, or else the single byte that stands for the name with an empty value.
    Empty { at: usize, has_length: bool },
    /// `at` is the first byte of the length.
    Malformed { at: usize, value: Range<usize> },
}

/// Returns whether [`replace_authority`] would change a frame with headers.
pub(super) fn has_invalid_authority(frame: &[u8]) -> bool {
    find_invalid(frame).is_some()
}

/// Replaces the value of `:authority` in a frame with headers, unless h2 accepts the value.
pub(super) fn replace_authority(frame: &mut BytesMut) {
    match find_invalid(frame) {
        None => {}
        Some(Invalid::Empty { at, has_length }) => {
            // The longer field could push the oldest one out of a full table too early. Clients with an empty value have
            // few fields.
            let behind = frame.split_off(at + 1);
            frame.truncate(at);
            frame.extend_from_slice(if has_length { b"\x01a" } else { b"\x01\x01a" });
            frame.extend_from_slice(&behind);
            let len = u32::try_from(frame.len() - FRAME_HEAD_BYTES).unwrap_or(u32::MAX);
            frame[..3].copy_from_slice(&len.to_be_bytes()[1..]);
        }
        Some(Invalid::Malformed { at, value }) => {
            frame[value].fill(b'a');
            frame[at] &= !HUFFMAN;
        }
    }
}

fn find_invalid(frame: &[u8]) -> Option<Invalid> {
    let flags = frame[4];
    let before_fields = usize::from(flags & PADDED != 0) + 5 * usize::from(flags & PRIORITY != 0);
    let (at, has_length) = find_authority(frame, FRAME_HEAD_BYTES + before_fields)?;
    let mut fields = Fields { frame, at };
    let len = if has_length { fields.integer(7)? } else { 0 };
    if len == 0 {
        return Some(Invalid::Empty { at, has_length });
    }
    let value = fields.at..fields.at + len;
    let is_valid = is_valid(frame.get(value.clone())?, frame[at] & HUFFMAN != 0);
    (!is_valid).then_some(Invalid::Malformed { at, value })
}

fn is_valid(value: &[u8], is_huffman: bool) -> bool {
    match is_huffman {
        true => decode_huffman(value).is_some_and(|text| Authority::try_from(text).is_ok()),
        false => Authority::try_from(value).is_ok(),
    }
}

/// Decodes a string of [`CHARACTERS`]. The codes of each length count up from the last shorter code.
fn decode_huffman(value: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::new();
    let (mut code, mut first_code, mut bits) = (0, 0, 0);
    for bit in value.iter().flat_map(|byte| (0..8).rev().map(move |at| (byte >> at) & 1)) {
        let characters = CHARACTERS.get(bits)?;
        code = 2 * code + usize::from(bit);
        if let Some(&character) = characters.get(code - first_code) {
            text.push(character);
            (code, first_code, bits) = (0, 0, 0);
        } else {
            (first_code, bits) = (2 * (first_code + characters.len()), bits + 1);
        }
    }
    // Ones fill the last byte.
    (bits < 8 && code + 1 == 1 << bits).then_some(text)
}

/// Returns where the value of `:authority` begins with its length, if the fields from `at` on have one.
///
/// A single byte can stand for the name with an empty value. Then returns the position of this byte, and `false`.
fn find_authority(frame: &[u8], at: usize) -> Option<(usize, bool)> {
    let mut fields = Fields { frame, at };
    loop {
        let begin = fields.at;
        let (bits, has_value) = match *frame.get(fields.at)? {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let name = fields.integer(bits)?;
        if !has_value {
            if bits == 7 && name == AUTHORITY {
                return Some((begin, false));
            }
            continue;
        }
        let is_authority = name == AUTHORITY || name == 0 && fields.string()? == b":authority";
        if is_authority {
            return Some((fields.at, true));
        }
        fields.string()?;
    }
}

/// Reads the fields of a frame in the format of HPACK.
struct Fields<'a> {
    frame: &'a [u8],
    at: usize,
}

impl<'a> Fields<'a> {
    /// Reads an integer that begins with the last `bits` of a byte.
    fn integer(&mut self, bits: u32) -> Option<usize> {
        let max = (1 << bits) - 1;
        let mut number = usize::from(self.byte()?) & max;
        if number < max {
            return Some(number);
        }
        for shift in (0..28).step_by(7) {
            let byte = usize::from(self.byte()?);
            number += (byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(number);
            }
        }
        None
    }

    fn string(&mut self) -> Option<&'a [u8]> {
        let len = self.integer(7)?;
        let string = self.frame.get(self.at..self.at + len);
        self.at += len;
        string
    }

    fn byte(&mut self) -> Option<u8> {
        self.at += 1;
        self.frame.get(self.at - 1).copied()
    }
}

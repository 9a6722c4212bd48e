//! Replaces an invalid `:authority` by letters, before h2 reads it.
//!
//! etcd answers such requests, and clients send them. The Go client of etcd 3.5 sends `#initially=[http://...]`.
//! Clients of Unix sockets send the path of the socket. h2 refuses them, because it parses the value as a part of a URI.
//!
//! HPACK (RFC 7541) lets a later request refer to the fields of an earlier one, by their position in a table. The
//! replaced field has the same position.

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

/// Replaces the value of `:authority` in a frame with headers, unless h2 accepts the value.
pub(super) fn replace_authority(frame: &mut BytesMut) {
    let flags = frame[4];
    let before_fields = usize::from(flags & PADDED != 0) + 5 * usize::from(flags & PRIORITY != 0);
    let Some((at, has_value)) = find_authority(frame, FRAME_HEAD_BYTES + before_fields) else {
        return;
    };
    let mut fields = Fields { frame, at };
    let Some(len) = (if has_value { fields.integer(7) } else { Some(0) }) else { return };
    let (begin, is_huffman) = (fields.at, frame[at] & HUFFMAN != 0);
    if len == 0 {
        // The longer field could push the oldest one out of a full table too early. Clients with an empty value have few
        // fields.
        let behind = frame.split_off(at + 1);
        frame.truncate(at);
        frame.extend_from_slice(if has_value { b"\x01a" } else { b"\x01\x01a" });
        frame.extend_from_slice(&behind);
        let len = u32::try_from(frame.len() - FRAME_HEAD_BYTES).unwrap_or(u32::MAX);
        frame[..3].copy_from_slice(&len.to_be_bytes()[1..]);
    } else if let Some(value) = frame.get_mut(begin..begin + len)
        && !is_valid(value, is_huffman)
    {
        value.fill(b'a');
        frame[at] &= !HUFFMAN;
    }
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

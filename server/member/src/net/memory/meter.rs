//! Estimates the memory that hyper and h2 hold for the bytes of a connection, before they decode them. Does no I/O.
//!
//! Neither library reports its memory, and their own limits multiply. One byte of HPACK becomes a header of 72 bytes,
//! and one byte of DATA can keep a whole read buffer alive. So the meter follows the frames (RFC 9113) and the fields
//! of header blocks (RFC 7541):
//!
//! | memory | counts until |
//! |---|---|
//! | the head of a request | hyper has passed the request on, which then counts itself |
//! | DATA frames and trailers | their request has read them |
//! | read buffers, and h2's table of frames | the connection ends, because they never shrink |
//!
//! The meter leaves out the read buffers to which the at most 128 entries of the HPACK table refer.

use super::budget::TABLE_BYTES;
use crate::net::frames::{
    DATA, FRAME_BYTES_MAX, FRAME_HEAD_BYTES, HEADERS, PADDED, PREFACE, PRIORITY,
};

const PUSH_PROMISE: u8 = 5;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 0x04;

/// The memory of a decoded header beside its text, in a map that doubles as it grows.
pub(super) const FIELD_BYTES: usize = 160;
/// The memory of a stream that hyper has not passed on yet.
const STREAM_BYTES: usize = 2 << 10;
/// The size of h2's read buffer while no frame is longer.
const READ_BUFFER_BYTES: usize = 16 << 10;
/// The limit of hyper's read buffer for HTTP/1.
const HTTP1_BUFFER_BYTES_MAX: usize = 408 << 10;

#[derive(Default)]
pub(super) struct Meter {
    position: Position,
    /// The header block that has not ended yet.
    block: Block,
    newest_stream: u32,
    /// The memory of the complete heads that hyper has not passed on.
    head_bytes: usize,
    unread: Unread,
    peaks: Peaks,
}

enum Position {
    /// The preface, with the number of bytes that have arrived.
    Preface(usize),
    /// HTTP/1, with the bytes that have arrived since the last response.
    Http1(usize),
    Head([u8; FRAME_HEAD_BYTES], usize),
    Payload(Payload),
}

#[derive(Default)]
struct Payload {
    left_bytes: usize,
    /// Whether the next byte is the length of the padding.
    begins_with_padding: bool,
    /// The bytes before and after the header fields.
    prefix_bytes: usize,
    suffix_bytes: usize,
    has_fields: bool,
    ends_block: bool,
}

#[derive(Default)]
struct Block {
    text_bytes: usize,
    fields: usize,
    is_trailers: bool,
    next: Hpack,
}

/// The meaning of the next byte of a header block. `strings` counts the strings that the field has left.
#[derive(Clone, Copy, Default)]
enum Hpack {
    #[default]
    Field,
    Index {
        strings: u8,
    },
    Length {
        strings: u8,
    },
    LongLength {
        strings: u8,
        len: usize,
        shift: u32,
    },
    Text {
        strings: u8,
        left_bytes: usize,
    },
}

/// The parts of request bodies that may wait in h2.
#[derive(Default)]
struct Unread {
    frames: usize,
    trailer_bytes: usize,
    /// All bytes that have arrived since nothing was unread. They share the read buffers with the frames.
    arrived_bytes: usize,
}

#[derive(Default)]
struct Peaks {
    frame_bytes: usize,
    block_bytes: usize,
    unread_frames: usize,
}

impl Default for Position {
    fn default() -> Self {
        Self::Preface(0)
    }
}

impl Meter {
    /// Returns the estimate, without the memory that each connection has.
    pub(super) fn bytes(&self) -> usize {
        let buffer_bytes = 2 * self.peaks.frame_bytes;
        let unread = &self.unread;
        let referred_bytes = unread.frames.saturating_mul(buffer_bytes.max(READ_BUFFER_BYTES));
        let unread_bytes = referred_bytes.min(unread.arrived_bytes) + unread.trailer_bytes;
        // h2 keeps the buffer for Huffman code.
        let header_bytes = (self.head_bytes + self.block.bytes()).max(2 * self.peaks.block_bytes);
        buffer_bytes + self.peaks.unread_frames * TABLE_BYTES / 2 + unread_bytes + header_bytes
    }

    /// Returns whether a short header value may refer to a long read buffer.
    pub(super) fn has_long_buffers(&self) -> bool {
        self.peaks.frame_bytes > READ_BUFFER_BYTES
    }

    /// Takes the next bytes from the client.
    pub(super) fn received(&mut self, mut bytes: &[u8]) {
        self.unread.arrived_bytes += bytes.len();
        while !bytes.is_empty() {
            let len = self.advance(bytes);
            bytes = &bytes[len..];
        }
    }

    /// Notes that the server has written. So hyper has left the earlier bytes of HTTP/1 behind.
    pub(super) fn responded(&mut self) {
        if let Position::Http1(arrived_bytes) = &mut self.position {
            *arrived_bytes = 0;
        }
    }

    /// Notes that hyper has passed on one request, whose head has `decoded_bytes`.
    pub(super) fn head_passed(&mut self, decoded_bytes: usize) {
        self.head_bytes = self.head_bytes.saturating_sub(STREAM_BYTES + decoded_bytes);
    }

    /// Notes that hyper has passed on all requests with a complete head.
    pub(super) fn heads_passed(&mut self) {
        self.head_bytes = 0;
    }

    /// Notes that a request has read one DATA frame.
    pub(super) fn frame_read(&mut self) {
        self.unread.frames = self.unread.frames.saturating_sub(1);
    }

    /// Notes that no request has anything to read. So h2 has discarded the frames that no request has read.
    pub(super) fn all_read(&mut self) {
        self.unread = Unread::default();
    }

    /// Takes the first part of `bytes` that belongs to one position, and returns its length.
    fn advance(&mut self, bytes: &[u8]) -> usize {
        match &mut self.position {
            Position::Preface(matched) => {
                let len = bytes.len().min(PREFACE.len() - *matched);
                if !PREFACE[*matched..].starts_with(&bytes[..len]) {
                    self.position = Position::Http1(0);
                    return 0;
                }
                *matched += len;
                if *matched == PREFACE.len() {
                    self.position = Position::Head([0; FRAME_HEAD_BYTES], 0);
                }
                len
            }
            Position::Http1(arrived_bytes) => {
                *arrived_bytes = (*arrived_bytes + bytes.len()).min(HTTP1_BUFFER_BYTES_MAX);
                self.peaks.frame_bytes = self.peaks.frame_bytes.max(*arrived_bytes);
                bytes.len()
            }
            Position::Head(head, filled) => {
                let len = bytes.len().min(FRAME_HEAD_BYTES - *filled);
                head[*filled..*filled + len].copy_from_slice(&bytes[..len]);
                *filled += len;
                if *filled == FRAME_HEAD_BYTES {
                    let head = *head;
                    self.position = Position::Payload(self.begin_frame(head));
                    self.end_complete_frame();
                }
                len
            }
            Position::Payload(payload) => {
                let len = payload.advance(bytes, &mut self.block);
                self.end_complete_frame();
                len
            }
        }
    }

    fn begin_frame(&mut self, head: [u8; FRAME_HEAD_BYTES]) -> Payload {
        let [a, b, c, kind, flags, stream @ ..] = head;
        let len = u32::from_be_bytes([0, a, b, c]);
        let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
        // h2 refuses a longer frame before it allocates.
        self.peaks.frame_bytes = self.peaks.frame_bytes.max(len.min(FRAME_BYTES_MAX) as usize);
        let mut payload = Payload { left_bytes: len as usize, ..Payload::default() };
        match kind {
            DATA if len > 0 => {
                self.unread.frames += 1;
                self.peaks.unread_frames = self.peaks.unread_frames.max(self.unread.frames);
                return payload;
            }
            HEADERS => {
                self.block.is_trailers = stream <= self.newest_stream;
                self.newest_stream = self.newest_stream.max(stream);
                payload.prefix_bytes = if flags & PRIORITY == 0 { 0 } else { 5 };
            }
            // h2 decodes the fields before it refuses the frame.
            PUSH_PROMISE => payload.prefix_bytes = 4,
            CONTINUATION => {}
            _ => return payload,
        }
        payload.has_fields = true;
        payload.begins_with_padding = kind != CONTINUATION && flags & PADDED != 0;
        payload.ends_block = flags & END_HEADERS != 0;
        if kind != CONTINUATION {
            self.block.next = Hpack::Field;
        }
        payload
    }

    fn end_complete_frame(&mut self) {
        let Position::Payload(Payload { left_bytes: 0, ends_block, .. }) = self.position else {
            return;
        };
        self.position = Position::Head([0; FRAME_HEAD_BYTES], 0);
        if !ends_block {
            return;
        }
        let block = std::mem::take(&mut self.block);
        self.peaks.block_bytes = self.peaks.block_bytes.max(block.text_bytes);
        let bytes = STREAM_BYTES + block.bytes();
        if block.is_trailers {
            self.unread.trailer_bytes += bytes;
        } else {
            self.head_bytes += bytes;
        }
    }
}

impl Payload {
    /// Takes the first part of `bytes` that has one meaning, and returns its length.
    fn advance(&mut self, bytes: &[u8], block: &mut Block) -> usize {
        let mut len = bytes.len().min(self.left_bytes);
        if std::mem::take(&mut self.begins_with_padding) {
            self.suffix_bytes = bytes[0].into();
            len = 1;
        } else if self.prefix_bytes > 0 {
            len = len.min(self.prefix_bytes);
            self.prefix_bytes -= len;
        } else if self.has_fields && self.left_bytes > self.suffix_bytes {
            len = len.min(self.left_bytes - self.suffix_bytes);
            block.received(&bytes[..len]);
        }
        self.left_bytes -= len;
        len
    }
}

impl Block {
    fn bytes(&self) -> usize {
        // The text is there twice: in Huffman code, and decoded.
        2 * self.text_bytes + self.fields * FIELD_BYTES
    }

    fn received(&mut self, mut bytes: &[u8]) {
        self.text_bytes += bytes.len();
        while let Some(&byte) = bytes.first() {
            let mut len = 1;
            self.next = match self.next {
                Hpack::Field => {
                    self.fields += 1;
                    Hpack::after_first(byte)
                }
                Hpack::Index { .. } if byte & 0x80 != 0 => self.next,
                Hpack::Index { strings } => Hpack::string(strings),
                Hpack::Length { strings } => match usize::from(byte & 0x7f) {
                    len @ 0x7f => Hpack::LongLength { strings, len, shift: 0 },
                    len => Hpack::text(strings, len),
                },
                Hpack::LongLength { strings, len, shift } => {
                    // h2 ends the connection at a longer number.
                    let len = len.saturating_add(usize::from(byte & 0x7f) << shift);
                    match byte & 0x80 {
                        0 => Hpack::text(strings, len),
                        _ => Hpack::LongLength { strings, len, shift: (shift + 7).min(21) },
                    }
                }
                Hpack::Text { strings, left_bytes } => {
                    len = bytes.len().min(left_bytes);
                    Hpack::text(strings, left_bytes - len)
                }
            };
            bytes = &bytes[len..];
        }
    }
}

impl Hpack {
    /// Returns the state after the first byte of a field.
    fn after_first(byte: u8) -> Self {
        let (index_max, strings) = match byte {
            0x80.. => (0x7f, 0),
            0x40.. => (0x3f, 1),
            0x20.. => (0x1f, 0),
            _ => (0x0f, 1),
        };
        match byte & index_max {
            // The name is a string too.
            0 => Self::string(2 * strings),
            index if index == index_max => Self::Index { strings },
            _ => Self::string(strings),
        }
    }

    fn string(strings: u8) -> Self {
        if strings == 0 { Self::Field } else { Self::Length { strings } }
    }

    fn text(strings: u8, left_bytes: usize) -> Self {
        if left_bytes == 0 { Self::string(strings - 1) } else { Self::Text { strings, left_bytes } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    /// The header `accept-encoding: gzip, deflate`, from HPACK's static table.
    const INDEXED: u8 = 0x90;

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let [_, len @ ..] = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&len[..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    }

    fn after(frames: &[u8], piece_bytes: usize) -> Meter {
        let mut meter = Meter::default();
        [PREFACE, frames].concat().chunks(piece_bytes).for_each(|piece| meter.received(piece));
        meter
    }

    #[test]
    fn fields_are_counted_in_any_pieces() {
        // A value of 300 bytes that look like fields, a long index, a literal name, and an empty value.
        let long = [&b"\x41\x7f\xad\x01"[..], &[INDEXED; 300]].concat();
        let fields = [&long[..], b"\xff\x80\x01", b"\x00\x01a\x01b", b"\x1f\x10\x00"].concat();
        for cut in [0, 2, 100, 305, 309] {
            // The padding looks like the start of a long value.
            let first = [b"\x03prio!", &fields[..cut], b"\x01\x7f\x7f"].concat();
            let frames = [
                frame(HEADERS, PADDED | PRIORITY, 1, &first),
                frame(CONTINUATION, PADDED, 1, &fields[cut..]),
                frame(CONTINUATION, 0, 1, &[INDEXED; 10]),
            ];
            for piece_bytes in [1, 7, 1000] {
                let block = after(&frames.concat(), piece_bytes).block;
                assert_eq!((block.fields, block.text_bytes), (14, fields.len() + 10), "{cut}");
            }
        }
    }

    #[test]
    fn head_counts_until_it_is_passed_on() {
        let mut meter = after(&frame(HEADERS, 0, 1, &[INDEXED; 16_000]), MIB);
        meter.heads_passed();
        assert!(meter.bytes() > 16_000 * 72, "the block has not ended");
        meter.received(&frame(CONTINUATION, END_HEADERS, 1, b""));
        assert!(meter.bytes() > 16_000 * 72);
        meter.heads_passed();
        assert_eq!(meter.bytes(), 4 * 16_000, "only the buffers stay");

        meter.received(&frame(HEADERS, END_HEADERS, 1, &[INDEXED; 16_000]));
        meter.heads_passed();
        assert!(meter.bytes() > 16_000 * 72, "trailers wait for their request");
        meter.all_read();
        assert_eq!(meter.bytes(), 4 * 16_000);
    }

    #[test]
    fn unread_frame_counts_its_read_buffer() {
        const UNKNOWN: u8 = 0xee;
        let dense = frame(DATA, 0, 1, b"x");
        let sparse = [dense.clone(), frame(UNKNOWN, 0, 0, &[0; 8000])].concat();
        assert!(after(&dense.repeat(1000), MIB).bytes() < MIB / 2);
        let mut meter = after(&sparse.repeat(1000), MIB);
        assert!(meter.bytes() > 8_000_000);
        (0..1000).for_each(|_| meter.frame_read());
        assert!(meter.bytes() < MIB / 2);
    }

    #[test]
    fn http1_counts_only_its_longest_request() {
        let mut meter = Meter::default();
        for _ in 0..100 {
            meter.received(&[b'G'; 1000]);
            meter.responded();
        }
        assert_eq!(meter.bytes(), 2000);
        meter.received(&vec![b'G'; 300_000]);
        assert_eq!(meter.bytes(), 600_000);
    }

    proptest::proptest! {
        #[test]
        fn pieces_do_not_change_the_estimate(frames: Vec<(u8, u8, Vec<u8>)>, piece_bytes in 1..50_usize) {
            let encode = |(kind, flags, payload): &(u8, u8, Vec<u8>)| frame(kind % 10, *flags, 1, payload);
            let frames: Vec<u8> = frames.iter().flat_map(encode).collect();
            assert_eq!(after(&frames, piece_bytes).bytes(), after(&frames, MIB).bytes());
        }
    }
}

//! Repairs the HTTP/2 frames of a client that etcd accepts and h2 would refuse. Does no I/O.
//!
//! - Empty DATA frames are left out. Some proxies send them. h2 ends a connection after 100, with all its watches.
//! - HEADERS frames pass `authority`.
//! - The replies to [`PROBE_PING`] are left out, because h2 has not sent that ping.
//! - The client's own pings are left out while h2 could not write their replies. `client_stream` has the reason.

use bytes::{Buf as _, BytesMut};
use tokio::io::ReadBuf;

use super::authority::{has_invalid_authority, replace_authority};

/// The largest HTTP/2 frame that the server receives, in bytes.
pub(crate) const FRAME_BYTES_MAX: u32 = 256 << 10;
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub(super) const FRAME_HEAD_BYTES: usize = 9;
pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;
pub(super) const END_STREAM: u8 = 0x01;
const ACK: u8 = 0x01;
pub(super) const PADDED: u8 = 0x08;
pub(super) const PRIORITY: u8 = 0x20;

/// The ping with which `presence` probes a client, and the client's reply.
pub(super) const PROBE_PING: &[u8] = b"\0\0\x08\x06\0\0\0\0\0presence";
const PROBE_REPLY: &[u8] = b"\0\0\x08\x06\x01\0\0\0\0presence";
/// The most bytes in [`Frames::owed_replies`]. An ordinary client has one or two pings without a reply.
const OWED_BYTES_MAX: usize = 16 * PROBE_REPLY.len();
/// The longest frame that [`Frames::take_control`] waits for. A cancellation has 13 bytes.
pub(super) const CONTROL_BYTES_MAX: usize = 256;

/// The result of [`Frames::take_control`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Control {
    Taken,
    /// More bytes must show what the next frame is.
    Incomplete,
    /// The next bytes belong to a request, or to a long frame.
    Absent,
}

#[derive(Default)]
pub(super) struct Frames {
    /// Bytes from the client that the server has not read.
    received: BytesMut,
    /// The first bytes of `received` that the server may read.
    ready_bytes: usize,
    /// Bytes after the ready ones that need no change. `None` until the protocol is known.
    unchanged_bytes: Option<usize>,
    /// The number of [`PROBE_PING`]s that have no reply yet.
    pub(super) unanswered_pings: usize,
    /// Whether the client's pings get their replies in `owed_replies`, and not from h2.
    pub(super) answers_pings: bool,
    pub(super) owed_replies: Vec<u8>,
}

impl Frames {
    pub(super) fn push(&mut self, received: &[u8]) {
        self.received.extend_from_slice(received);
    }

    /// Returns how many of the `received` bytes the server may read where they are, and keeps the others.
    pub(super) fn pass(&mut self, received: &[u8]) -> usize {
        let mut rest = received;
        while self.received.is_empty()
            && !self.answers_pings
            && let Some(unchanged_bytes) = &mut self.unchanged_bytes
        {
            let passed = rest.len().min(*unchanged_bytes);
            rest = &rest[passed..];
            *unchanged_bytes -= passed;
            let Some(frame_bytes) = unchanged_frame_bytes(rest) else { break };
            *unchanged_bytes = frame_bytes;
        }
        self.push(rest);
        received.len() - rest.len()
    }

    /// Returns whether there are bytes for [`Frames::take`].
    pub(super) fn is_ready(&mut self) -> bool {
        self.prepare();
        self.ready_bytes > 0
    }

    /// Returns the protocol, after [`Frames::is_ready`] and before the first [`Frames::take`].
    pub(super) fn is_http2(&self) -> bool {
        self.received.starts_with(PREFACE)
    }

    pub(super) fn take(&mut self, buf: &mut ReadBuf<'_>) {
        let len = self.ready_bytes.min(buf.remaining());
        buf.put_slice(&self.received[..len]);
        self.received.advance(len);
        self.ready_bytes -= len;
    }

    /// Takes the next frame of HTTP/2 if that frame is short and no part of a request. Bytes that are ready come first.
    pub(super) fn take_control(&mut self, buf: &mut ReadBuf<'_>) -> Control {
        while self.ready_bytes == 0 {
            if self.unchanged_bytes != Some(0) {
                return Control::Absent;
            }
            let Some(&[a, b, c, kind, ..]) = self.received.first_chunk::<FRAME_HEAD_BYTES>() else {
                return Control::Incomplete;
            };
            let frame_bytes = FRAME_HEAD_BYTES + u32::from_be_bytes([0, a, b, c]) as usize;
            if matches!(kind, DATA | HEADERS | CONTINUATION) || frame_bytes > CONTROL_BYTES_MAX {
                return Control::Absent;
            }
            if self.received.len() < frame_bytes {
                return Control::Incomplete;
            }
            if !self.intercept_ping() {
                self.ready_bytes = frame_bytes;
            }
        }
        self.take(buf);
        Control::Taken
    }

    /// Removes the first frame, which is complete, if it is a ping that h2 must not see. Returns whether it did.
    fn intercept_ping(&mut self) -> bool {
        let may_owe = self.answers_pings && self.owed_replies.len() < OWED_BYTES_MAX;
        if self.unanswered_pings > 0 && self.received.starts_with(PROBE_REPLY) {
            self.unanswered_pings -= 1;
        } else if may_owe && self.received.starts_with(&PROBE_PING[..FRAME_HEAD_BYTES]) {
            self.owed_replies.extend_from_slice(&PROBE_REPLY[..FRAME_HEAD_BYTES]);
            self.owed_replies.extend_from_slice(&self.received[FRAME_HEAD_BYTES..PROBE_PING.len()]);
        } else {
            return false;
        }
        self.received.advance(PROBE_PING.len());
        true
    }

    /// Moves the end of the ready bytes behind the last complete frame with headers, and into any other frame.
    fn prepare(&mut self) {
        if self.unchanged_bytes.is_none() {
            let len = self.received.len().min(PREFACE.len());
            self.unchanged_bytes = match self.received[..len] == PREFACE[..len] {
                true if len < PREFACE.len() => return,
                true => Some(PREFACE.len()),
                // HTTP/1 has no frames.
                false => Some(usize::MAX),
            };
        }
        loop {
            let unchanged_bytes = self.unchanged_bytes.get_or_insert_default();
            let passed = (self.received.len() - self.ready_bytes).min(*unchanged_bytes);
            self.ready_bytes += passed;
            *unchanged_bytes -= passed;
            let Some(&[a, b, c, kind, flags, ..]) =
                self.received[self.ready_bytes..].first_chunk::<FRAME_HEAD_BYTES>()
            else {
                return;
            };
            let payload_bytes = u32::from_be_bytes([0, a, b, c]);
            let frame_bytes = FRAME_HEAD_BYTES + payload_bytes as usize;
            if kind == DATA && payload_bytes == 0 && flags & END_STREAM == 0 {
                if self.ready_bytes > 0 {
                    // The server reads the frames before it first.
                    return;
                }
                self.received.advance(FRAME_HEAD_BYTES);
                continue;
            }
            let may_intercept = self.unanswered_pings > 0 || self.answers_pings;
            if kind == PING && frame_bytes == PROBE_REPLY.len() && may_intercept {
                if self.ready_bytes > 0 || self.received.len() < frame_bytes {
                    return;
                }
                if !self.intercept_ping() {
                    self.ready_bytes = frame_bytes;
                }
                continue;
            }
            // h2 refuses a frame that is too long. So its bytes need not wait here.
            if kind == HEADERS && payload_bytes <= FRAME_BYTES_MAX {
                let mut rest = self.received.split_off(self.ready_bytes);
                if rest.len() < frame_bytes {
                    self.received.unsplit(rest);
                    return;
                }
                let behind = rest.split_off(frame_bytes);
                replace_authority(&mut rest);
                *unchanged_bytes = rest.len();
                self.received.unsplit(rest);
                self.received.unsplit(behind);
            } else {
                *unchanged_bytes = frame_bytes;
            }
        }
    }
}

/// Returns the length of the first frame, if `bytes` show that it needs no repair.
fn unchanged_frame_bytes(bytes: &[u8]) -> Option<usize> {
    let &[a, b, c, kind, flags, ..] = bytes.first_chunk::<FRAME_HEAD_BYTES>()?;
    let frame_bytes = FRAME_HEAD_BYTES + u32::from_be_bytes([0, a, b, c]) as usize;
    let is_unchanged = match kind {
        DATA => frame_bytes > FRAME_HEAD_BYTES,
        PING => flags & ACK == 0,
        HEADERS => !has_invalid_authority(bytes.get(..frame_bytes)?),
        _ => true,
    };
    is_unchanged.then_some(frame_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a frame with these fields.
    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let mut frame = vec![0, 0, u8::try_from(payload.len()).unwrap(), kind, flags, 0, 0, 0, 1];
        frame.extend_from_slice(payload);
        frame
    }

    /// Returns what the server reads if the client sends `sent` in pieces of `piece_len`.
    fn read(sent: &[u8], piece_len: usize) -> Vec<u8> {
        read_through(&mut Frames::default(), sent, piece_len)
    }

    fn read_through(frames: &mut Frames, sent: &[u8], piece_len: usize) -> Vec<u8> {
        let mut read = Vec::new();
        for piece in sent.chunks(piece_len) {
            read.extend_from_slice(&piece[..frames.pass(piece)]);
            while frames.is_ready() {
                let mut buffer = [0; 50];
                let mut buffer = ReadBuf::new(&mut buffer);
                frames.take(&mut buffer);
                read.extend_from_slice(buffer.filled());
            }
        }
        read
    }

    #[test]
    fn only_empty_data_frames_are_left_out() {
        let empty = frame(DATA, 0, b"");
        let kept =
            [frame(HEADERS, 4, b"\x83"), frame(DATA, 0, &empty), frame(DATA, END_STREAM, b"")];
        let sent = [PREFACE, &kept.join(&empty[..])].concat();
        for piece_len in 1..sent.len() {
            assert_eq!(read(&sent, piece_len), [PREFACE, &kept.concat()].concat());
        }
    }

    #[test]
    fn only_expected_replies_to_probes_are_left_out() {
        let kept =
            [frame(PING, ACK, b"12345678"), frame(DATA, 0, PROBE_REPLY), PROBE_PING.to_vec()];
        let sent = [PREFACE, &kept.join(PROBE_REPLY), PROBE_REPLY].concat();
        for piece_len in 1..sent.len() {
            let mut frames = Frames { unanswered_pings: 2, ..Frames::default() };
            let read = read_through(&mut frames, &sent, piece_len);
            assert_eq!(read, [PREFACE, &kept.concat(), PROBE_REPLY].concat());
            assert_eq!(frames.unanswered_pings, 0);
        }
    }

    #[test]
    fn control_frames_are_taken_up_to_the_next_request() {
        const RST_STREAM: u8 = 3;
        let reset = frame(RST_STREAM, 0, b"\0\0\0\x08");
        let request = frame(HEADERS, 4, b"\x83");
        let sent = [&reset, PROBE_REPLY, &reset, &request, &reset].concat();
        for piece_len in 1..sent.len() {
            let mut frames = Frames { unanswered_pings: 1, ..Frames::default() };
            read_through(&mut frames, PREFACE, 100);
            let mut taken = [0; 100];
            let mut taken = ReadBuf::new(&mut taken);
            for piece in sent.chunks(piece_len) {
                frames.push(piece);
                while frames.take_control(&mut taken) == Control::Taken {}
            }
            assert_eq!(frames.take_control(&mut taken), Control::Absent);
            assert_eq!(taken.filled(), reset.repeat(2));
            assert!(frames.is_ready());
            frames.take(&mut taken);
            assert_eq!(taken.filled()[2 * reset.len()..], [&request[..], &reset].concat());
        }
    }

    #[test]
    fn authority_becomes_host_name_in_each_encoding() {
        let post = b"\x83\x86\x3f\x10";
        let path = b"\x44\x02/x";
        for (sent, expected) in [
            (&b"\x41\x03#[]"[..], &b"\x41\x03aaa"[..]),
            (b"\x01\x83\xff\xff\xff", b"\x01\x03aaa"),
            (b"\x40\x0a:authority\x01%", b"\x40\x0a:authority\x01a"),
            (b"\x41\x03b:1", b"\x41\x03b:1"),
            // `/a` in Huffman code.
            (b"\x41\x82\x60\x7f", b"\x41\x02aa"),
            (b"\x41\x00", b"\x41\x01a"),
            (b"\x81", b"\x01\x01a"),
            (b"\x66\x03#[]", b"\x66\x03#[]"),
        ] {
            for (flags, begin) in [(4, &b""[..]), (0x2c, b"\0\0\0\0\0\0")] {
                let exchange = |field: &[u8]| {
                    let fields = [begin, post, field, path].concat();
                    let data = frame(0, 0, &frame(HEADERS, 4, b"\x41\x01#"));
                    [PREFACE, &data, &frame(HEADERS, flags, &fields), &data].concat()
                };
                for piece_len in 1..120 {
                    assert_eq!(read(&exchange(sent), piece_len), exchange(expected));
                }
            }
        }
    }

    proptest::proptest! {
        #[test]
        fn any_headers_pass_as_one_frame(name in 0..3_usize, rest: Vec<u8>) {
            let len = 0x80 | u8::try_from(rest.len()).unwrap();
            let fields = [&[0x41, len][..name], &rest].concat();
            let read = read(&[PREFACE, &frame(HEADERS, 4, &fields)].concat(), 7);
            let passed = &read[PREFACE.len()..];
            assert_eq!(passed, frame(HEADERS, 4, &passed[FRAME_HEAD_BYTES..]));
        }
    }

    #[test]
    fn bytes_of_too_long_frame_do_not_wait() {
        let begin = [PREFACE, b"\xff\xff\xff\x01\x04\0\0\0\x01\x83"].concat();
        assert_eq!(read(&begin, 1000), begin);
    }

    #[test]
    fn ping_gets_its_reply_without_h2_while_the_socket_is_full() {
        let data = frame(DATA, 0, b"put");
        let sent = [PREFACE, &data, b"\0\0\x08\x06\0\0\0\0\x0012345678", &data].concat();
        for piece_len in 1..sent.len() {
            let mut frames = Frames { answers_pings: true, ..Frames::default() };
            assert_eq!(
                read_through(&mut frames, &sent, piece_len),
                [PREFACE, &data, &data].concat()
            );
            assert_eq!(frames.owed_replies, b"\0\0\x08\x06\x01\0\0\0\x0012345678");
        }
    }

    #[test]
    fn http1_is_unchanged() {
        let request = b"POST /x HTTP/1.1\r\n\r\n\0\0\x03\x01\x04\0\0\0\x01\x41\x01#";
        for piece_len in [1, 1000] {
            assert_eq!(read(request, piece_len), request);
        }
    }
}

//! The flow-control window of a whole HTTP/2 connection, by which the member slows a client that writes. Does no I/O.
//!
//! hyper returns window as soon as a call has read its request, and has no way to delay that. So the member takes h2's
//! `WINDOW_UPDATE` frames for the connection out of the outgoing bytes, keeps them as *credit*, and sends its own. The
//! client's window is therefore never larger than h2 believes. The windows of single streams stay with h2.
//!
//! The complete writes of a connection and its open window share one limit. With a limit of 12 MiB:
//!
//! ```text
//! complete writes    0 MiB    the window is filled up to 12 MiB
//!                    9 MiB    the window is filled up to 3 MiB
//!                  300 MiB    the writes that end return half of their bytes
//! ```
//!
//! A write counts until its reply has left, because its request stays in memory that long.
//!
//! A partly received write never counts, because it needs more window to complete. gRPC for Go interleaves its streams,
//! so hundreds of large writes can complete together, as in the last row. The client's lease renewals and gets need
//! window too, and must not wait for that whole backlog.
//!
//! # While the socket is full
//!
//! The member keeps reading, so h2 queues a response for each new stream. No account counts a refusal or a reset in that
//! queue, because its call has ended. So this module also counts the streams that have had no answer since h2 was last able
//! to write all that it had.

use std::collections::BTreeSet;
use std::io::IoSlice;

use super::frames::{DATA, END_STREAM, FRAME_HEAD_BYTES, HEADERS, PREFACE};

/// The window that h2 has for a connection, and so the most that a client gets.
///
/// h2 ends a connection with too many short messages, because it takes them for an attack. It adds up by how much each
/// message is shorter than 256 bytes, and allows half of this window. That suffices for thousands of new watchers.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;
/// The window of a new connection, by RFC 9113.
const FIRST_WINDOW_BYTES: i64 = 65_535;

const RST_STREAM: u8 = 3;
const WINDOW_UPDATE: u8 = 8;
/// The head of a `WINDOW_UPDATE` for the connection. Four bytes with the increment follow.
const UPDATE_HEAD: &[u8] = b"\0\0\x04\x08\0\0\0\0\0";
const UPDATE_BYTES: usize = UPDATE_HEAD.len() + 4;

pub(super) struct Window {
    incoming: FrameCursor,
    outgoing: FrameCursor,
    limit_bytes: i64,
    /// The bytes that the client may still send. Negative if the client has exceeded its window.
    open_bytes: i64,
    /// The window that h2 has returned, and the client has not got.
    credit_bytes: i64,
    /// The complete writes at the last [`Window::update`].
    write_bytes: i64,
    /// The window that ended writes have earned while the others exceeded the limit.
    earned_bytes: i64,
    /// Set while h2 has frames that the socket has refused.
    unanswered: Option<BTreeSet<u32>>,
}

/// The next step with bytes that h2 wants to write.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outgoing {
    /// The first so many bytes were an update of the window, and count as written.
    Withheld(usize),
    /// Only the first so many bytes may be written now, because an update follows them.
    Prefix(usize),
    All,
}

/// Finds the frames in bytes that come in pieces of any size.
#[derive(Clone, Copy, Default)]
struct FrameCursor {
    head: [u8; FRAME_HEAD_BYTES],
    head_len: usize,
    /// The bytes before the next head.
    skipped_bytes: usize,
}

struct FrameHead {
    payload_bytes: u32,
    kind: u8,
    flags: u8,
    stream: u32,
}

impl Window {
    pub(super) fn new(limit_bytes: usize) -> Self {
        Self {
            incoming: FrameCursor { skipped_bytes: PREFACE.len(), ..FrameCursor::default() },
            outgoing: FrameCursor::default(),
            limit_bytes: limit_bytes as i64,
            open_bytes: FIRST_WINDOW_BYTES,
            credit_bytes: 0,
            write_bytes: 0,
            earned_bytes: 0,
            unanswered: None,
        }
    }

    /// Takes the next bytes that h2 reads.
    pub(super) fn received(&mut self, mut bytes: &[u8]) {
        while let Some(head) = self.incoming.next_head(&mut bytes) {
            if head.kind == DATA {
                self.open_bytes -= i64::from(head.payload_bytes);
            }
            // These two kinds create no stream in h2, and often arrive after the end of their stream.
            let may_need_answer =
                head.stream != 0 && !matches!(head.kind, RST_STREAM | WINDOW_UPDATE);
            if may_need_answer && let Some(unanswered) = &mut self.unanswered {
                unanswered.insert(head.stream);
            }
        }
    }

    /// Looks at the first buffer of a write by h2, which has the heads and the whole of each update.
    pub(super) fn screen(&mut self, bytes: &[u8]) -> Outgoing {
        let mut cursor = self.outgoing;
        let mut rest = bytes;
        while cursor.next_head(&mut rest).is_some() {
            let Some(start) = (bytes.len() - rest.len()).checked_sub(FRAME_HEAD_BYTES) else {
                continue;
            };
            let Some(increment) = rest.first_chunk().filter(|_| cursor.head == UPDATE_HEAD) else {
                continue;
            };
            if start > 0 {
                return Outgoing::Prefix(start);
            }
            self.credit_bytes += i64::from(u32::from_be_bytes(*increment));
            return Outgoing::Withheld(UPDATE_BYTES);
        }
        Outgoing::All
    }

    /// Returns whether h2's next byte begins a frame.
    pub(super) fn is_between_frames(&self) -> bool {
        self.outgoing.head_len == 0 && self.outgoing.skipped_bytes == 0
    }

    /// Notes that the first `len` bytes of `data` are on their way to the client.
    pub(super) fn sent(&mut self, data: &[IoSlice<'_>], mut len: usize) {
        for part in data {
            let mut bytes = &part[..len.min(part.len())];
            len -= bytes.len();
            while let Some(head) = self.outgoing.next_head(&mut bytes) {
                let has_end = matches!(head.kind, DATA | HEADERS) && head.flags & END_STREAM != 0;
                if (has_end || head.kind == RST_STREAM)
                    && let Some(unanswered) = &mut self.unanswered
                {
                    unanswered.remove(&head.stream);
                }
            }
        }
    }

    /// Returns whether the client has used so much of its window that an update is worth a frame.
    pub(super) fn is_low(&self) -> bool {
        3 * self.open_bytes <= 2 * self.limit_bytes
    }

    /// Returns the frame that opens the window further, if the connection's complete writes allow one.
    pub(super) fn update(&mut self, write_bytes: usize) -> Option<Vec<u8>> {
        let write_bytes = write_bytes as i64;
        let ended_bytes = std::mem::replace(&mut self.write_bytes, write_bytes) - write_bytes;
        let free_bytes = self.limit_bytes - write_bytes;
        if free_bytes <= 0 {
            self.earned_bytes += ended_bytes.max(0) / 2;
        }

        let allowed_bytes = (free_bytes - self.open_bytes)
            .max(self.earned_bytes)
            .min(self.limit_bytes - self.open_bytes);
        let increment = allowed_bytes.min(self.credit_bytes).min(CONNECTION_WINDOW_BYTES.into());
        // Each update ends within some request, which tonic continues only after all its other requests. Small updates
        // would therefore leave most requests partly received.
        if 4 * allowed_bytes < self.limit_bytes || increment == 0 {
            return None;
        }
        self.earned_bytes = 0;
        self.credit_bytes -= increment;
        self.open_bytes += increment;
        Some([UPDATE_HEAD, &(increment as u32).to_be_bytes()].concat())
    }

    pub(super) fn is_exceeded(&self) -> bool {
        self.open_bytes < 0
    }

    /// Notes whether h2 has frames left that the socket has refused. Returns whether such a time has just ended.
    pub(super) fn note_backlog(&mut self, has_backlog: bool) -> bool {
        if has_backlog {
            self.unanswered.get_or_insert_default();
            return false;
        }
        self.unanswered.take().is_some()
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.unanswered.is_some()
    }

    /// Returns the number of streams that the client has used during the backlog, and whose end h2 has not written.
    pub(super) fn unanswered_streams(&self) -> usize {
        self.unanswered.as_ref().map_or(0, BTreeSet::len)
    }
}

impl FrameCursor {
    /// Removes the first bytes up to the end of the next head, and returns that head. Otherwise removes all bytes.
    fn next_head(&mut self, bytes: &mut &[u8]) -> Option<FrameHead> {
        let skipped = self.skipped_bytes.min(bytes.len());
        self.skipped_bytes -= skipped;
        let rest = &bytes[skipped..];
        let len = (FRAME_HEAD_BYTES - self.head_len).min(rest.len());
        self.head[self.head_len..][..len].copy_from_slice(&rest[..len]);
        self.head_len += len;
        *bytes = &rest[len..];
        if self.head_len < FRAME_HEAD_BYTES {
            return None;
        }
        let [a, b, c, kind, flags, stream @ ..] = self.head;
        let payload_bytes = u32::from_be_bytes([0, a, b, c]);
        self.head_len = 0;
        self.skipped_bytes = payload_bytes as usize;
        let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
        Some(FrameHead { payload_bytes, kind, flags, stream })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const LIMIT_BYTES: usize = 12 * MIB;

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let [_, len @ ..] = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&len[..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    }

    fn update_of(stream: u32, increment: usize) -> Vec<u8> {
        frame(WINDOW_UPDATE, 0, stream, &u32::try_from(increment).unwrap().to_be_bytes())
    }

    /// Writes as h2 does, to a socket that takes `piece_len` at a time. Returns what the client gets.
    fn write(window: &mut Window, mut bytes: &[u8], piece_len: usize) -> Vec<u8> {
        let mut sent = Vec::new();
        while !bytes.is_empty() {
            let allowed = match window.screen(bytes) {
                Outgoing::Withheld(len) => {
                    bytes = &bytes[len..];
                    continue;
                }
                Outgoing::Prefix(len) => &bytes[..len],
                Outgoing::All => bytes,
            };
            let len = allowed.len().min(piece_len);
            window.sent(&[IoSlice::new(allowed)], len);
            sent.extend_from_slice(&bytes[..len]);
            bytes = &bytes[len..];
        }
        sent
    }

    /// Returns a window that the client has used up, and for which h2 has returned plenty.
    fn used_up() -> Window {
        let mut window = Window::new(LIMIT_BYTES);
        write(&mut window, &update_of(0, 1000 * MIB), usize::MAX);
        window.received(&[PREFACE, &frame(DATA, 0, 1, &vec![0; 65_535])].concat());
        window
    }

    #[test]
    fn only_updates_for_the_connection_are_withheld() {
        let update = update_of(0, 1000);
        let kept = [frame(HEADERS, 4, 1, b"\x88"), frame(DATA, 0, 1, &update), update_of(1, 5)];
        let written = [&update[..], &kept.join(&update[..]), &update].concat();
        for piece_len in 1..written.len() {
            let mut window = Window::new(LIMIT_BYTES);
            assert_eq!(write(&mut window, &written, piece_len), kept.concat());
            assert_eq!(window.credit_bytes, 4000);
        }
    }

    #[test]
    fn complete_writes_take_up_the_window() {
        assert_eq!(used_up().update(0), Some(update_of(0, LIMIT_BYTES)));
        assert_eq!(used_up().update(9 * MIB), Some(update_of(0, 3 * MIB)));
        assert_eq!(used_up().update(LIMIT_BYTES), None);
    }

    #[test]
    fn client_never_gets_more_than_h2_has_returned() {
        let mut window = Window::new(LIMIT_BYTES);
        assert_eq!(window.update(0), None);
        write(&mut window, &update_of(0, MIB), usize::MAX);
        assert_eq!(window.update(0), Some(update_of(0, MIB)));
        assert_eq!(window.update(0), None);
    }

    #[test]
    fn backlog_of_writes_shrinks_but_lets_renewals_through() {
        let mut window = used_up();
        assert_eq!(window.update(300 * MIB), None);
        for left in (LIMIT_BYTES / MIB..300).step_by(6).rev() {
            assert_eq!(window.update((left + 1) * MIB), None);
            assert_eq!(window.update(left * MIB), Some(update_of(0, 3 * MIB)));
            window.received(&frame(DATA, 0, 1, &vec![0; 3 * MIB]));
        }
    }

    #[test]
    fn exceeded_window_is_made_up_for_once_the_writes_have_ended() {
        let mut window = used_up();
        assert!(!window.is_exceeded());
        window.received(&frame(DATA, 0, 1, b"x"));
        assert_eq!(window.update(2 * LIMIT_BYTES), None);
        assert!(window.is_exceeded());
        assert_eq!(window.update(0), Some(update_of(0, LIMIT_BYTES + 1)));
        assert!(!window.is_exceeded());
    }

    #[test]
    fn streams_count_from_a_full_socket_to_their_answer() {
        let mut window = used_up();
        window.note_backlog(true);
        for stream in [3, 5, 7] {
            window.received(&frame(HEADERS, 4, stream, b"\x83"));
            window.received(&frame(DATA, END_STREAM, stream, b""));
        }
        // h2 answers data on a closed stream with a reset. A cancelled stream stays in its queue.
        window.received(&[frame(DATA, 0, 1, b"x"), frame(RST_STREAM, 0, 7, &[0; 4])].concat());
        window.received(&update_of(9, 1));
        assert_eq!(window.unanswered_streams(), 4);

        let answers = [
            frame(RST_STREAM, 0, 1, &[0; 4]),
            frame(HEADERS, 4 | END_STREAM, 3, b"\x88"),
            frame(HEADERS, 4, 5, b"\x88"),
        ];
        write(&mut window, &answers.concat(), 5);
        assert_eq!(window.unanswered_streams(), 2);
        assert!(window.note_backlog(false));
        assert_eq!(window.unanswered_streams(), 0);
    }
}

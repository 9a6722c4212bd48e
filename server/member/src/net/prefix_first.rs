//! Hands the length of a long gRPC message to tonic before the message itself.
//!
//! tonic reserves that length beyond the bytes that it already has. If the message came with its length, or with the start
//! of the next message, the buffer would grow and copy it again. A body may be cut anywhere, so a wrong length does no harm.

use bytes::Bytes;

/// A flag and the length precede each message.
const PREFIX_LEN: usize = 5;
/// For a shorter message, another poll costs more than the copy.
const LONG_BYTES_MIN: usize = 2 << 10;

#[derive(Default)]
pub(crate) struct PrefixFirst {
    rest: Bytes,
    /// The last four bytes of a prefix so far, which end up as the length of its message.
    message_bytes: u32,
    prefix_bytes: usize,
    /// The bytes of the current message that have not passed yet.
    missing_bytes: usize,
}

impl PrefixFirst {
    /// Returns the beginning of `piece`. The body must exhaust [`PrefixFirst::take_rest`] before its next piece.
    pub(crate) fn cut(&mut self, piece: Bytes) -> Bytes {
        assert!(self.rest.is_empty(), "the rest of a piece precedes the next piece");
        self.rest = piece;
        self.take_rest().unwrap_or_default()
    }

    pub(crate) fn has_rest(&self) -> bool {
        !self.rest.is_empty()
    }

    /// Returns the bytes up to the next start or end of a long message.
    pub(crate) fn take_rest(&mut self) -> Option<Bytes> {
        let mut len = 0;
        while let Some(&byte) = self.rest.get(len) {
            if self.missing_bytes == 0 {
                self.add_to_prefix(byte);
                len += 1;
            } else {
                let passed = self.missing_bytes.min(self.rest.len() - len);
                self.missing_bytes -= passed;
                len += passed;
            }
            if self.prefix_bytes == 0 && self.message_bytes as usize >= LONG_BYTES_MIN {
                break;
            }
        }
        match len {
            0 => None,
            // An empty rest would keep the buffer of the connection in memory.
            _ if len == self.rest.len() => Some(std::mem::take(&mut self.rest)),
            _ => Some(self.rest.split_to(len)),
        }
    }

    fn add_to_prefix(&mut self, byte: u8) {
        self.message_bytes = (self.message_bytes << 8) | u32::from(byte);
        self.prefix_bytes = (self.prefix_bytes + 1) % PREFIX_LEN;
        if self.prefix_bytes == 0 {
            self.missing_bytes = self.message_bytes as usize;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn only_long_messages_are_cut_out() {
        let message = |len: u32| [&[1][..], &len.to_be_bytes(), &vec![0xff; len as usize]].concat();
        let body = [0, 10, 3000, 4000, 20].map(message).concat();
        for piece_len in [1, 3, 22, 3027, body.len()] {
            let mut pieces = PrefixFirst::default();
            let mut passed = Vec::new();
            let mut ends = BTreeSet::new();
            for piece in body.chunks(piece_len) {
                let first = pieces.cut(Bytes::copy_from_slice(piece));
                for part in std::iter::successors(Some(first), |_| pieces.take_rest()) {
                    passed.extend_from_slice(&part);
                    ends.insert(passed.len());
                }
            }
            let given_ends = (piece_len..body.len()).step_by(piece_len);
            assert_eq!(passed, body);
            assert_eq!(ends, given_ends.chain([25, 3025, 3030, 7030, body.len()]).collect());
        }
    }
}

//! Hands the length of a gRPC message to tonic before the message itself.
//!
//! tonic reserves that length beyond the bytes that it already has. If the message came with its length, the buffer would
//! grow to twice the message, and copy it again. A body may be cut anywhere, so a cut within a message does no harm.

use bytes::Bytes;

use crate::logic::watch::PREFIX_LEN;

/// For a shorter piece, another poll costs more than the copy.
const CUT_BYTES_MIN: usize = 2 << 10;

#[derive(Default)]
pub(crate) struct PrefixFirst {
    rest: Bytes,
}

impl PrefixFirst {
    /// Returns the beginning of `piece`. The body must pass [`PrefixFirst::take_rest`] on before its next piece.
    pub(crate) fn cut(&mut self, mut piece: Bytes) -> Bytes {
        assert!(self.rest.is_empty(), "the rest of a piece precedes the next piece");
        if piece.len() >= CUT_BYTES_MIN {
            self.rest = piece.split_off(PREFIX_LEN);
        }
        piece
    }

    pub(crate) fn has_rest(&self) -> bool {
        !self.rest.is_empty()
    }

    pub(crate) fn take_rest(&mut self) -> Option<Bytes> {
        self.has_rest().then(|| std::mem::take(&mut self.rest))
    }
}

//! A CRC-32C of rows that remembers the checksums of its parts, so that the next hash need not read them again.

use crate::logic::mvcc::{Revision, Row};

/// A span ends after this many bytes. One rewritten key makes the next hash read its whole span.
const SPAN_BYTES: u64 = if cfg!(test) { 100 } else { 16 << 10 };
/// The polynomial of CRC-32C, with x⁰ as the highest bit.
const POLYNOMIAL: u32 = 0x82f6_3b78;
/// x⁸, x¹⁶, x³² and so on: the factors that append 1, 2, 4 and more zero bytes.
const ZEROS: [u32; 64] = {
    let mut factors = [1 << (31 - 8); 64];
    let mut at = 1;
    while at < factors.len() {
        factors[at] = multiply(factors[at - 1], factors[at - 1]);
        at += 1;
    }
    factors
};

/// Rows that follow each other in a hash.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub(super) first: Revision,
    pub(super) last: Revision,
    pub(super) rows: u32,
    bytes: u64,
    crc: u32,
}

#[derive(Default)]
pub(super) struct Spans {
    spans: Vec<Span>,
}

impl Spans {
    pub(super) fn add_row(&mut self, row: &Row) {
        let revision = row.key.revision();
        if self.spans.last().is_none_or(|open| open.bytes >= SPAN_BYTES) {
            self.spans.push(Span { first: revision, last: revision, rows: 0, bytes: 0, crc: 0 });
        }
        let open = self.spans.last_mut().expect("a span is open");
        for part in [row.key.as_bytes(), &row.stored] {
            open.crc = crc32c::crc32c_append(open.crc, part);
            open.bytes += part.len() as u64;
        }
        open.last = revision;
        open.rows += 1;
    }

    pub(super) fn add_span(&mut self, span: Span) {
        self.spans.push(span);
    }

    /// Returns the checksum that `crc` becomes if all rows are appended to it.
    pub(super) fn continuing(&self, crc: u32) -> u32 {
        self.spans.iter().fold(crc, |crc, span| span.continuing(crc))
    }

    /// Removes and returns the spans that end at or before the main revision `upto`.
    pub(super) fn take_upto(&mut self, upto: i64) -> Vec<Span> {
        let later = self.spans.split_off(self.spans.partition_point(|span| span.last.main <= upto));
        std::mem::replace(&mut self.spans, later)
    }

    pub(super) fn into_vec(self) -> Vec<Span> {
        self.spans
    }
}

impl Span {
    /// As `crc32c_combine`, which takes longer than reading the span would.
    fn continuing(&self, mut crc: u32) -> u32 {
        let mut zero_bytes = self.bytes;
        while zero_bytes != 0 {
            crc = multiply(crc, ZEROS[zero_bytes.trailing_zeros() as usize]);
            zero_bytes &= zero_bytes - 1;
        }
        crc ^ self.crc
    }
}

/// Multiplies two polynomials modulo [`POLYNOMIAL`].
const fn multiply(mut first: u32, mut second: u32) -> u32 {
    let mut product = 0;
    while first != 0 {
        product ^= second * (first >> 31);
        first <<= 1;
        second = (second >> 1) ^ (POLYNOMIAL * (second & 1));
    }
    product
}

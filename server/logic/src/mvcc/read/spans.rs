//! Remembers the CRC-32C of each row, so that the hash of any subset needs no read.
//!
//! The checksum of two joined parts follows from the checksums of both, and the length of the second. A [`Span`] joins
//! neighbouring rows, so an unchanged span adds to a hash with one multiplication. A row takes about nine bytes.

use std::collections::VecDeque;

use bytes::{Buf as _, BufMut as _};
use prost::encoding::{decode_varint, encode_varint};

use crate::mvcc::{Revision, Row};

/// One rewritten key makes the next hash join the other rows of its span again.
const SPAN_ROWS_MAX: usize = if cfg!(test) { 4 } else { 128 };
/// Up to this length, the CPU's checksum of zeros is faster than multiplications.
const SHORT_ZEROS: [u8; 1024] = [0; 1024];
/// The polynomial x⁰.
const ONE: u32 = 1 << 31;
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

/// The share of one row in a hash.
#[derive(Clone, Copy)]
struct Digest {
    revision: Revision,
    bytes: u64,
    crc: u32,
}

/// Ascending rows.
#[derive(Default)]
pub(super) struct Span {
    pub(super) first: Revision,
    pub(super) last: Revision,
    pub(super) rows: usize,
    bytes: u64,
    crc: u32,
    /// The factor that appends `bytes` zeros, once a hash has needed it.
    factor: Option<u32>,
    /// Each row has three varints and its checksum: main revision less that of the row before, sub revision, and length.
    digests: Vec<u8>,
}

/// Ascending spans. None is empty.
#[derive(Default)]
pub(super) struct Spans {
    spans: VecDeque<Span>,
}

impl Spans {
    pub(super) fn first(&self) -> Option<Revision> {
        self.spans.front().map(|span| span.first)
    }

    pub(super) fn add_row(&mut self, row: &Row) {
        if self.spans.back().is_none_or(|open| open.rows == SPAN_ROWS_MAX) {
            self.spans.push_back(Span::default());
        }
        let bytes = (row.key.as_bytes().len() + row.stored.len()) as u64;
        let digest = Digest { revision: row.key.revision(), bytes, crc: append_row(0, row) };
        self.spans.back_mut().expect("a span is open").push(digest);
    }

    /// Merges small neighbours, so that the number of spans follows the number of rows.
    pub(super) fn add_span(&mut self, span: Span) {
        match self.spans.back_mut() {
            _ if span.rows == 0 => {}
            Some(last) if last.rows + span.rows <= SPAN_ROWS_MAX => {
                span.digests().for_each(|digest| last.push(digest));
                last.digests.shrink_to_fit();
            }
            _ => self.spans.push_back(span),
        }
    }

    pub(super) fn take_first(&mut self) -> Option<Span> {
        self.spans.pop_front()
    }

    /// Removes and returns the rows at or before the main revision `upto`.
    pub(super) fn take_upto(&mut self, upto: i64) -> Self {
        let later = self.spans.split_off(self.spans.partition_point(|span| span.last.main <= upto));
        let mut taken = std::mem::replace(self, Self { spans: later });
        if let Some(cut) = self.spans.front_mut().filter(|span| span.first.main <= upto) {
            taken.add_span(cut.filter(|revision| revision.main <= upto));
            *cut = cut.filter(|revision| revision.main > upto);
        }
        taken
    }
}

impl Span {
    /// Returns the checksum that `crc` becomes if all rows are appended to it.
    pub(super) fn continuing(&mut self, crc: u32) -> u32 {
        let factor = *self.factor.get_or_insert_with(|| shift(ONE, self.bytes));
        multiply(crc, factor) ^ self.crc
    }

    /// Returns a span of the rows that `keeps` accepts. It gets them in ascending order.
    pub(super) fn filter(&self, mut keeps: impl FnMut(Revision) -> bool) -> Self {
        let mut kept = Self { digests: Vec::with_capacity(self.digests.len()), ..Self::default() };
        self.digests().filter(|digest| keeps(digest.revision)).for_each(|digest| kept.push(digest));
        kept.digests.shrink_to_fit();
        kept
    }

    fn push(&mut self, Digest { revision, bytes, crc }: Digest) {
        if self.rows == 0 {
            self.first = revision;
        }
        encode_varint((revision.main - self.last.main).cast_unsigned(), &mut self.digests);
        encode_varint(revision.sub.cast_unsigned(), &mut self.digests);
        encode_varint(bytes, &mut self.digests);
        self.digests.put_u32(crc);
        self.last = revision;
        self.rows += 1;
        self.bytes += bytes;
        self.crc = shift(self.crc, bytes) ^ crc;
        self.factor = None;
        if self.rows == SPAN_ROWS_MAX {
            self.digests.shrink_to_fit();
        }
    }

    fn digests(&self) -> impl Iterator<Item = Digest> {
        let mut rest = &self.digests[..];
        let mut main = 0;
        (0..self.rows).map(move |_| {
            let mut number = || decode_varint(&mut rest).expect("only `push` writes digests");
            main += number().cast_signed();
            let revision = Revision::new(main, number().cast_signed());
            Digest { revision, bytes: number(), crc: rest.get_u32() }
        })
    }
}

/// Returns the checksum that `crc` becomes if `row` is appended to it.
pub(super) fn append_row(crc: u32, row: &Row) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(crc, row.key.as_bytes()), &row.stored)
}

/// Multiplies `crc` by x⁸ for each of `bytes`. `crc32c_combine` would take longer than reading the row.
fn shift(crc: u32, bytes: u64) -> u32 {
    let short_bytes = bytes % SHORT_ZEROS.len() as u64;
    // CRC-32C inverts its state before and after the data.
    let mut crc = !crc32c::crc32c_append(!crc, &SHORT_ZEROS[..short_bytes as usize]);
    let mut zero_bytes = bytes - short_bytes;
    while zero_bytes != 0 {
        crc = multiply(crc, ZEROS[zero_bytes.trailing_zeros() as usize]);
        zero_bytes &= zero_bytes - 1;
    }
    crc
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

//! The two forms of a row in the file: plain, and compressed with LZ4.
//!
//! redb rounds a row of more than 4 KiB up to a power of two, so a Pod of 17 KB takes 32 KiB of the disk. Compressed, it
//! takes 8 KiB. Only this module reads the compressed form. Rows enter and leave the store plain, so hashes, quotas,
//! backups and the WAL are the same on every member, whatever its setting. The one exception is a [`SentRow`] on its way to
//! the store of another member.
//!
//! ```text
//! plain        row                                                             checksum
//! compressed   head of the row | LZ4 of the rest | head length | row length | row checksum | inverted checksum
//! ```
//!
//! - The head ends with the user's key. It stays plain, so that a salvage can name the key of a corrupt row.
//! - The last checksum covers the bytes in the file, as for a plain row. It is inverted to mark the form, because a plain
//!   row may begin or end with any bytes. A read verifies it first, so corrupt bytes reach neither the decoder nor an
//!   allocation.
//! - The row checksum covers the plain row. Hashes are computed before rows are compressed, so nothing else would notice a
//!   fault of the codec.
//!
//! The numbers have four bytes each, little-endian.

use std::collections::BTreeMap;

use bytes::Bytes;
use lz4_flex::block::{
    CompressTable, compress_into_with_table, decompress_into, get_maximum_output_size,
};
use quorate_logic::mvcc::{Row, RowKey, stored};

use super::checksum::{CHECKSUM_BYTES, add_checksum, checksum};
use super::error::Fault;
use super::tables::pair_cost_bytes;

/// Shorter rows share their pages with others, and shrink too little to pay for the CPU time of each read.
const ROW_BYTES_MIN: usize = 2000;
/// The four numbers at the end of a compressed row.
const TRAILER_BYTES: usize = 16;
/// One byte of LZ4 stands for at most this many plain bytes.
const RATIO_MAX: usize = 255;

/// Whether a store compresses the rows that it writes. Every store reads both forms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Compression {
    row_bytes_min: Option<usize>,
}

impl Compression {
    /// Returns the compression for a value of `--quorate-compress`.
    pub fn of_setting(is_on: bool) -> Self {
        Self { row_bytes_min: is_on.then_some(ROW_BYTES_MIN) }
    }

    /// Compresses rows from this length on. Public for the simulator, whose rows are short.
    pub fn from_length(row_bytes_min: usize) -> Self {
        Self { row_bytes_min: Some(row_bytes_min) }
    }

    pub fn is_on(self) -> bool {
        self.row_bytes_min.is_some()
    }
}

/// A row of a state snapshot, in one of the two forms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SentRow {
    Plain(Row),
    /// `raw` are the bytes in the sender's file. The receiver has not verified them yet.
    Compressed {
        key: RowKey,
        raw: Bytes,
    },
}

impl SentRow {
    /// Returns `row` in the form that it takes from `compressed`, or else plain.
    pub(super) fn of(row: Row, compressed: &mut BTreeMap<RowKey, Bytes>) -> Self {
        match compressed.remove(&row.key) {
            Some(raw) => Self::Compressed { key: row.key, raw },
            None => Self::Plain(row),
        }
    }

    /// Returns the plain row. A compressed row passes the same checks as in a read from the file.
    ///
    /// # Errors
    /// [`Fault::Damaged`] if the key or any byte has changed, or if the row is not in the compressed form.
    pub fn to_plain(&self) -> Result<Row, Fault> {
        match self {
            Self::Plain(row) => Ok(row.clone()),
            Self::Compressed { key, raw } => {
                let row = Row { key: *key, stored: decode(key, raw)? };
                let is_plain = || Fault::Damaged(format!("row {key:?} is not compressed"));
                is_compressed(&row, raw).then_some(row).ok_or_else(is_plain)
            }
        }
    }
}

/// Returns whether `raw`, which decodes to `row`, is shorter than the plain form. Only such a row is stored compressed.
pub(super) fn is_compressed(row: &Row, raw: &[u8]) -> bool {
    raw.len() < row.stored.len() + CHECKSUM_BYTES
}

/// Returns whether `raw_bytes` take less disk space than the plain form of `row`.
fn saves_space(key: &[u8], row: &[u8], raw_bytes: usize) -> bool {
    pair_cost_bytes(key.len() + raw_bytes) < pair_cost_bytes(key.len() + row.len() + CHECKSUM_BYTES)
}

/// Turns rows into the bytes for the file, and reuses its buffers.
#[derive(Default)]
pub struct Encoder {
    compression: Compression,
    table: Option<CompressTable>,
    plain: Vec<u8>,
    /// Only grows, so that no row pays for zeroing it.
    compressed: Vec<u8>,
    has_compressed: bool,
    /// The verified compressed forms of the next rows, which spare the codec.
    adopted: BTreeMap<RowKey, Bytes>,
}

impl Encoder {
    pub fn new(compression: Compression) -> Self {
        Self { compression, ..Self::default() }
    }

    /// Returns whether any row has got the compressed form.
    pub(super) fn has_compressed(&self) -> bool {
        self.has_compressed
    }

    /// Returns the length that `row` will have in the file, without its checksum.
    pub fn stored_bytes(&mut self, row: &Row) -> usize {
        match self.compression.is_on() {
            true => self.encode(row).len() - CHECKSUM_BYTES,
            false => row.stored.len(),
        }
    }

    /// Verifies a row of another store, and returns it plain. If this encoder would compress that row too,
    /// [`Encoder::encode`] then takes the sender's bytes.
    ///
    /// # Errors
    /// As [`SentRow::to_plain`].
    pub(super) fn adopt(&mut self, sent: SentRow) -> Result<Row, Fault> {
        let row = sent.to_plain()?;
        if let SentRow::Compressed { key, raw } = sent
            && self.is_long(&row)
            && saves_space(key.as_bytes(), &row.stored, raw.len())
        {
            self.adopted.insert(key, raw);
        }
        Ok(row)
    }

    /// Returns false for every row while compression is off.
    fn is_long(&self, row: &Row) -> bool {
        self.compression.row_bytes_min.is_some_and(|min| row.stored.len() >= min)
    }

    /// Returns the form of `row` that takes less disk space. An encrypted value does not shrink, and stays plain.
    pub(super) fn encode(&mut self, row: &Row) -> &[u8] {
        let key = row.key.as_bytes();
        let raw_bytes = match self.adopted.remove(&row.key) {
            Some(raw) => {
                self.reserve(raw.len());
                self.compressed[..raw.len()].copy_from_slice(&raw);
                Some(raw.len())
            }
            None if self.is_long(row) => self.compress(key, &row.stored),
            None => None,
        };
        match raw_bytes {
            Some(raw_bytes) => {
                self.has_compressed = true;
                &self.compressed[..raw_bytes]
            }
            None => add_checksum(key, &row.stored, &mut self.plain),
        }
    }

    fn reserve(&mut self, bytes: usize) {
        if self.compressed.len() < bytes {
            self.compressed.resize(bytes, 0);
        }
    }

    /// Writes the compressed form into its buffer, and returns its length if it saves disk space.
    fn compress(&mut self, key: &[u8], row: &Bytes) -> Option<usize> {
        let (head, rest) = row.split_at(stored::key_end(row)?);
        self.reserve(head.len() + get_maximum_output_size(rest.len()) + TRAILER_BYTES);
        let (raw_head, block) = self.compressed.split_at_mut(head.len());
        let table = self.table.get_or_insert_default();
        let trailer_at = head.len() + compress_into_with_table(rest, block, table).ok()?;
        let raw_bytes = trailer_at + TRAILER_BYTES;
        if !saves_space(key, row, raw_bytes) {
            return None;
        }

        raw_head.copy_from_slice(head);
        let numbers =
            [u32::try_from(head.len()).ok()?, u32::try_from(row.len()).ok()?, checksum(key, row)];
        let (covered, last) = self.compressed[..raw_bytes].split_last_chunk_mut()?;
        covered[trailer_at..].copy_from_slice(numbers.map(u32::to_le_bytes).as_flattened());
        *last = (!checksum(key, covered)).to_le_bytes();
        Some(raw_bytes)
    }
}

/// Verifies a row of either form, and returns its plain bytes. They are the only copy of the bytes in redb's page.
///
/// # Errors
/// [`Fault::Damaged`] if the key or any byte has changed.
pub(super) fn decode(key: &RowKey, raw: &[u8]) -> Result<Bytes, Fault> {
    let mismatch = || Fault::Damaged(format!("row {key:?} does not match its checksum"));
    let (covered, found) = raw.split_last_chunk().ok_or_else(mismatch)?;
    let expected = checksum(key.as_bytes(), covered);
    match u32::from_le_bytes(*found) {
        found if found == expected => Ok(Bytes::copy_from_slice(covered)),
        found if found == !expected => decompress(key.as_bytes(), covered).ok_or_else(mismatch),
        _ => Err(mismatch()),
    }
}

/// `covered` is a compressed row without its last checksum.
fn decompress(key: &[u8], covered: &[u8]) -> Option<Bytes> {
    let (body, row_checksum) = split_number(covered)?;
    let (body, row_bytes) = split_number(body)?;
    let (body, head_bytes) = split_number(body)?;
    let (head, block) = body.split_at_checked(head_bytes as usize)?;
    let rest_bytes = (row_bytes as usize).checked_sub(head.len())?;
    if rest_bytes > block.len().saturating_mul(RATIO_MAX) {
        return None;
    }

    let mut row = vec![0; row_bytes as usize];
    let (plain_head, rest) = row.split_at_mut(head.len());
    plain_head.copy_from_slice(head);
    let is_whole = decompress_into(block, rest).ok()? == rest_bytes;
    (is_whole && checksum(key, &row) == row_checksum).then(|| row.into())
}

fn split_number(bytes: &[u8]) -> Option<(&[u8], u32)> {
    bytes.split_last_chunk().map(|(before, number)| (before, u32::from_le_bytes(*number)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use quorate_logic::mvcc::Revision;

    use super::*;

    fn row(value: &[u8]) -> Row {
        let numbers = stored::Numbers { mod_revision: 7, lease: 9, ..stored::Numbers::default() };
        let key = RowKey::new(Revision::new(7, 0), false);
        Row { key, stored: stored::encode(b"/registry/pods/a", value, numbers) }
    }

    fn encode(row: &Row) -> Vec<u8> {
        Encoder::new(Compression::of_setting(true)).encode(row).to_vec()
    }

    fn text(bytes: usize) -> Vec<u8> {
        (0..)
            .flat_map(|number| format!("field{}: value,", number % 90).into_bytes())
            .take(bytes)
            .collect()
    }

    fn noise(bytes: usize) -> Vec<u8> {
        let mut rng = fastrand::Rng::with_seed(1);
        (0..bytes).map(|_| rng.u8(..)).collect()
    }

    #[test]
    fn only_a_row_that_saves_disk_space_is_compressed() {
        let is_compressed = |value: &[u8]| encode(&row(value)).len() < row(value).stored.len();
        assert!(is_compressed(&text(15_000)) && is_compressed(&text(2000)));
        assert!(!is_compressed(&text(1900)) && !is_compressed(&noise(15_000)));
        // These 15 KB shrink to 10 KB, and would still take a page of 16 KiB.
        assert!(!is_compressed(&[noise(9000), text(6000)].concat()));

        let mut off = Encoder::new(Compression::of_setting(false));
        let long = row(&text(15_000));
        assert!(off.encode(&long).starts_with(&long.stored) && !off.has_compressed());
    }

    #[test]
    fn value_of_zeros_survives_the_highest_ratio() {
        let zeros = row(&vec![0; 8 << 20]);
        assert_eq!(decode(&zeros.key, &encode(&zeros)).unwrap(), zeros.stored);
    }

    #[test]
    fn corrupt_row_is_refused_and_keeps_its_key_readable() {
        let row = row(&text(5000));
        let raw = encode(&row);
        assert_eq!(stored::key(&raw.clone().into()).unwrap(), "/registry/pods/a");
        for bit in 0..8 * raw.len() {
            let mut flipped = raw.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&row.key, &flipped).is_err(), "bit {bit}");
        }
        assert!((0..raw.len()).all(|len| decode(&row.key, &raw[..len]).is_err()));
        assert!(decode(&RowKey::new(Revision::new(8, 0), false), &raw).is_err());
    }

    /// Imitates a faulty codec, whose output gets a valid checksum.
    #[test]
    fn wrong_bytes_under_a_valid_checksum_never_become_a_row() {
        let row = row(&text(5000));
        let raw = encode(&row);
        let covered = &raw[..raw.len() - CHECKSUM_BYTES];
        for bit in 0..8 * covered.len() {
            let mut flipped = covered.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            flipped.extend((!checksum(row.key.as_bytes(), &flipped)).to_le_bytes());
            // Another offset can lead to an equal copy of the same bytes.
            let decoded = decode(&row.key, &flipped);
            assert!(decoded.ok().is_none_or(|decoded| decoded == row.stored), "bit {bit}");
        }
    }

    #[test]
    fn adopted_row_is_stored_without_the_codec_only_under_the_own_setting() {
        let row = row(&text(15_000));
        let sent = SentRow::Compressed { key: row.key, raw: encode(&row).into() };
        for (compression, is_kept) in [
            (Compression::of_setting(true), true),
            (Compression::of_setting(false), false),
            (Compression::from_length(20_000), false),
        ] {
            let mut encoder = Encoder::new(compression);
            assert_eq!(encoder.adopt(sent.clone()).unwrap(), row);
            assert_eq!(encoder.encode(&row), Encoder::new(compression).encode(&row));
            assert_eq!(encoder.has_compressed(), is_kept);
            assert!(encoder.table.is_none() && encoder.adopted.is_empty());
        }
    }

    proptest! {
        #[test]
        fn one_encoder_returns_every_row_as_it_was(
            parts in prop::collection::vec((0..40_000_usize, 0..40_000_usize), 1..4),
            any_bytes in prop::collection::vec(any::<u8>(), 0..3000),
        ) {
            let mut encoder = Encoder::new(Compression::of_setting(true));
            let rows = parts.iter().map(|&(of_text, of_noise)| row(&[text(of_text), noise(of_noise)].concat()));
            // A restore copies the rows of a backup, whatever they contain.
            let foreign = Row { stored: any_bytes.into(), ..row(b"") };
            for row in rows.chain([foreign]) {
                prop_assert_eq!(decode(&row.key, encoder.encode(&row)).unwrap(), row.stored);
            }
        }
    }
}

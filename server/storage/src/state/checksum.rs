//! Adds a checksum to each value in the file.
//!
//! redb has checksums of its pages, but verifies them only when it repairs a file. So the store appends a
//! CRC-32C to each value, and each read verifies it. The checksum also covers the key, so a read detects a
//! value that belongs to another key.
//!
//! ```text
//! "a" -> "value"     is stored as     "a" -> "value" checksum (4 bytes, little-endian)
//! ```

use super::error::Fault;

/// The length of a checksum, in bytes.
pub(super) const CHECKSUM_BYTES: usize = 4;

/// Returns `value` followed by its checksum. The result is in `buffer`, whose old content is lost.
pub(super) fn add_checksum<'a>(key: &[u8], value: &[u8], buffer: &'a mut Vec<u8>) -> &'a [u8] {
    buffer.clear();
    buffer.extend_from_slice(value);
    buffer.extend_from_slice(&checksum(key, value).to_le_bytes());
    buffer
}

/// Verifies a value that was read under `key`, and returns it without its checksum. An error contains the text
/// of `what`.
///
/// # Errors
/// [`Fault::Damaged`] if the key, the value or the checksum has changed.
pub(super) fn verify_checksum<'a>(
    key: &[u8],
    raw: &'a [u8],
    what: impl FnOnce() -> String,
) -> Result<&'a [u8], Fault> {
    match raw.split_last_chunk() {
        Some((value, found)) if u32::from_le_bytes(*found) == checksum(key, value) => Ok(value),
        _ => Err(Fault::Damaged(format!("{} does not match its checksum", what()))),
    }
}

pub(super) fn checksum(key: &[u8], value: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(key), value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_is_detected() {
        let (key, value) = (*b"key", b"a value");
        let mut buffer = b"of before".to_vec();
        let raw = add_checksum(&key, value, &mut buffer).to_vec();
        assert_eq!(raw.len(), value.len() + CHECKSUM_BYTES);
        let open = |key: &[u8], raw: &[u8]| {
            verify_checksum(key, raw, || "it".into())
                .map(<[u8]>::to_vec)
                .map_err(|it| it.to_string())
        };
        assert_eq!(open(&key, &raw), Ok(value.to_vec()));
        for bit in 0..8 * raw.len() {
            let mut flipped = raw.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let refusal = open(&key, &flipped).expect_err("a flipped bit was served");
            assert!(refusal.contains("it does not match its checksum"), "{refusal}");
        }
        for bit in 0..8 * key.len() {
            let mut flipped = key;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(open(&flipped, &raw).is_err(), "a value was served under another key");
        }
        for len in 0..raw.len() {
            assert!(open(&key, &raw[..len]).is_err(), "a cut value was served");
        }
        assert_eq!(open(b"", add_checksum(b"", b"", &mut buffer)), Ok(Vec::new()));
    }
}

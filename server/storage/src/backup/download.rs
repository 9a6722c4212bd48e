//! Writes a backup that arrives from a member, and hashes it on its way to the file.

use std::fs::File;
use std::io::{self, Write};

use aws_lc_rs::digest::{Context, SHA256};
use quorate_base::platform::start_writeback;

use super::DIGEST_BYTES;

/// The disk begins to store the file after so many more bytes. So the final sync is short.
const WRITEBACK_BYTES: usize = 8 << 20;

pub struct Download<'a> {
    file: &'a File,
    /// Covers all bytes but those in `last`.
    digest: Context,
    /// The last bytes, which may be the digest. At most [`DIGEST_BYTES`].
    last: Vec<u8>,
    waiting_bytes: usize,
}

impl<'a> Download<'a> {
    /// `file` must be empty.
    pub fn new(file: &'a File) -> Self {
        Self { file, digest: Context::new(&SHA256), last: Vec::new(), waiting_bytes: 0 }
    }

    /// Returns the last bytes of the file, if they are the digest of all other bytes.
    pub fn matched_digest(self) -> Option<[u8; DIGEST_BYTES]> {
        let last: [u8; DIGEST_BYTES] = self.last.try_into().ok()?;
        (self.digest.finish().as_ref() == last).then_some(last)
    }

    fn hash(&mut self, data: &[u8]) {
        let excess = (self.last.len() + data.len()).saturating_sub(DIGEST_BYTES);
        let of_last = excess.min(self.last.len());
        self.digest.update(&self.last[..of_last]);
        self.last.drain(..of_last);
        let (hashed, kept) = data.split_at(excess - of_last);
        self.digest.update(hashed);
        self.last.extend_from_slice(kept);
    }
}

impl Write for Download<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let written = self.file.write(data)?;
        self.hash(&data[..written]);
        self.waiting_bytes += written;
        if self.waiting_bytes >= WRITEBACK_BYTES {
            self.waiting_bytes = 0;
            start_writeback(self.file);
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use sha2::{Digest as _, Sha256};

    use super::*;

    #[test]
    fn only_an_intact_download_matches() {
        let matched = |bytes: &[u8], piece_bytes| {
            let file = tempfile::tempfile().unwrap();
            let mut download = Download::new(&file);
            bytes.chunks(piece_bytes).for_each(|piece| download.write_all(piece).unwrap());
            assert_eq!(file.metadata().unwrap().len(), bytes.len() as u64);
            download.matched_digest()
        };
        let body: Vec<u8> = (0..100).collect();
        let digest: [u8; DIGEST_BYTES] = Sha256::digest(&body).into();
        let whole = [&body[..], &digest].concat();
        for piece_bytes in [1, 31, 32, 33, 100, 1000] {
            assert_eq!(matched(&whole, piece_bytes), Some(digest));
            for at in [0, 99, 100, 131] {
                let mut flipped = whole.clone();
                flipped[at] ^= 1;
                assert_eq!(matched(&flipped, piece_bytes), None);
                assert_eq!(matched(&whole[..at], piece_bytes), None);
            }
        }
    }
}

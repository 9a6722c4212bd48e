//! Index files: copies of the key index on disk, which make a start fast.
//!
//! Without an index file, a start reads every row of the state store to rebuild the index in memory. With one,
//! it reads only the rows after the revision of the file.
//!
//! An index file is a cache. A start uses the newest file that is complete, belongs to this state store, and is
//! not newer than the store. If no file qualifies, the start reads all rows. Small `increments` can continue a file.
//!
//! ```text
//! 000000000000002a-0000000000000003.idx      revision 42 of the state store's generation 3
//!
//! header   "QIDX" format 2 | cluster | generation | flushed revision | compact revision | checksum
//! chunk    length | checksum | part of the index                       any number of chunks
//! footer   0 | checksum | number of chunks | checksum of the whole file before the footer
//! ```
//!
//! Numbers are little-endian, and checksums are CRC-32C. The writer writes and syncs `*.idx.part`, renames the
//! file to its final name, and syncs the folder. So a crash never leaves an incomplete file under a final name.
//! A complete increment keeps that suffix.
//!
//! A restore, or a member that receives a state snapshot, builds the key index while the data
//! arrives, and saves it for the member's next start. If the index does not fit into a quarter of
//! the free memory, that step is skipped. The next start is then slower, because the member must
//! read the whole state store to build the index.

use std::io;
use std::path::{Path, PathBuf};

use super::fs::{File, OpenMode, SharedFs};

mod increments;
mod read;
mod received;
#[cfg(test)]
mod tests;

use increments::IncrementName;
pub(crate) use increments::{IncrementBudget, Increments, load_increments};
pub(crate) use read::{Expected, IndexFileReader, Loaded, RejectReason, load_newest};
pub(crate) use received::ReceivedIndex;
pub use received::adopt;

/// The maximum length of a chunk, in bytes. A chunk ends after the key that makes it long enough, and one key
/// can be as long as a request.
pub(crate) const CHUNK_BYTES_MAX: usize = 132 << 20;

/// The default of [`FlusherOptions::index_file_interval_bytes`](super::flusher::FlusherOptions).
pub const INDEX_FILE_INTERVAL_BYTES: u64 = 64 << 20;

/// The number of index files that are kept: the newest one may turn out to be damaged.
const KEPT_FILES: usize = 2;

/// The writeback begins after each so many bytes. A flush cannot interrupt the final sync, so that sync must stay short.
const WRITEBACK_BYTES: u64 = 4 << 20;

const MAGIC: [u8; 4] = *b"QIDX";
/// The format that the writer uses. Since format 2 the rows of a key may continue in the next chunk.
const FORMAT: u32 = 2;
/// The oldest format that the reader accepts: a file of format 1 is also a valid file of format 2.
const FORMAT_MIN: u32 = 1;
const HEADER_BYTES: usize = 44;
const FRAME_BYTES: usize = 8;
const FOOTER_BYTES: usize = FRAME_BYTES + 12;
const SUFFIX: &str = ".idx";
const PART_SUFFIX: &str = ".idx.part";

/// The header of an index file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct IndexFileHead {
    /// The revision of the copied index. The state store has all rows up to this revision.
    pub(crate) flushed_revision: i64,
    pub(crate) compact_revision: i64,
    /// The generation of the state store.
    pub(crate) generation: u64,
    pub(crate) cluster_id: u64,
}

/// An I/O error of an index file or its folder.
///
/// A member can run without index files. But the state store is on the same disk, so most callers end the
/// process.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {}: {source}", path.display())]
pub struct IndexFileError {
    pub path: PathBuf,
    pub action: &'static str,
    #[source]
    pub source: io::Error,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndexFileReport {
    pub path: PathBuf,
    pub bytes: u64,
}

/// Writes an index file. Dropping an unfinished writer removes the file.
pub(crate) struct IndexFileWriter {
    fs: SharedFs,
    folder: PathBuf,
    path: PathBuf,
    part: PathBuf,
    file: Option<Box<dyn File>>,
    head: IndexFileHead,
    offset: u64,
    checksum: u32,
    chunks: u64,
    is_increment: bool,
}

impl IndexFileWriter {
    /// Creates an index file in `folder`, which must exist. The state store must have flushed
    /// `head.flushed_revision` durably before this call.
    ///
    /// # Errors
    /// If the file system fails.
    pub(crate) fn begin(
        fs: SharedFs,
        folder: &Path,
        head: IndexFileHead,
    ) -> Result<Self, IndexFileError> {
        let path = folder.join(name(head.flushed_revision, head.generation));
        let part = part_path(folder, head.flushed_revision, head.generation);
        let created = || -> io::Result<Box<dyn File>> {
            if fs.exists(&part)? {
                fs.remove_file(&part)?;
            }
            fs.open(&part, OpenMode::CreateNew)
        };
        let file = created().map_err(failed(&part, "create"))?;
        let mut writer = Self {
            fs,
            folder: folder.to_owned(),
            path,
            part,
            file: Some(file),
            head,
            offset: 0,
            checksum: 0,
            chunks: 0,
            is_increment: false,
        };
        writer.append(&encode_head(&head))?;
        Ok(writer)
    }

    /// Makes this file an increment of the index file at `base_revision`.
    pub(crate) fn name_as_increment(&mut self, base_revision: i64) {
        let IndexFileHead { flushed_revision: revision, generation, .. } = self.head;
        assert!(base_revision < revision, "an increment has rows");
        self.path = self.folder.join(IncrementName { base_revision, revision, generation }.text());
        self.is_increment = true;
    }

    /// Appends the next part of the index.
    ///
    /// # Errors
    /// If the file system fails.
    ///
    /// # Panics
    /// If `data` is empty or longer than [`CHUNK_BYTES_MAX`].
    pub(crate) fn chunk(&mut self, data: &[u8]) -> Result<(), IndexFileError> {
        let bytes = data.len();
        assert!(
            bytes > 0 && bytes <= CHUNK_BYTES_MAX,
            "an index file has no chunk of {bytes} bytes"
        );
        self.append(&[&frame(data), data].concat())?;
        self.chunks += 1;
        Ok(())
    }

    /// Makes the index file durable, and removes files that are no longer needed.
    ///
    /// # Errors
    /// If the file system fails.
    pub(crate) fn finish(mut self) -> Result<IndexFileReport, IndexFileError> {
        self.complete()?;
        self.fs.rename(&self.part, &self.path).map_err(failed(&self.part, "rename"))?;
        self.fs.sync_dir(&self.folder).map_err(failed(&self.folder, "sync"))?;
        if !self.is_increment {
            self.remove_older()?;
            increments::remove(&self.fs, &self.folder)?;
        }
        Ok(IndexFileReport { path: self.path.clone(), bytes: self.offset })
    }

    /// Adds the footer, and closes the file. Then the file is durable, under its temporary name.
    fn complete(&mut self) -> Result<(), IndexFileError> {
        let footer = encode_footer(self.chunks, self.checksum);
        self.append(&footer)?;
        let file = self.file.as_ref().expect("the file is completed once");
        file.sync_data().map_err(failed(&self.part, "sync"))?;
        self.file = None;
        Ok(())
    }

    fn append(&mut self, data: &[u8]) -> Result<(), IndexFileError> {
        let file = self.file.as_ref().expect("the file is open until it is complete");
        file.write_at(self.offset, data).map_err(failed(&self.part, "write"))?;
        let parts_before = self.offset / WRITEBACK_BYTES;
        self.offset += data.len() as u64;
        if self.offset / WRITEBACK_BYTES > parts_before {
            file.start_writeback();
        }
        self.checksum = crc32c::crc32c_append(self.checksum, data);
        Ok(())
    }

    /// Removes all index files except the newest ones of this generation.
    fn remove_older(&self) -> Result<(), IndexFileError> {
        let names = self.fs.read_dir(&self.folder).map_err(failed(&self.folder, "read"))?;
        let mut kept = 0;
        // Names are sorted by revision, so the reverse order starts with the newest file.
        for entry in names.iter().rev() {
            let Some((revision, generation)) = parse_name(entry) else { continue };
            let useful = generation == self.head.generation
                && revision <= self.head.flushed_revision
                && kept < KEPT_FILES;
            if useful {
                kept += 1;
            } else {
                let path = self.folder.join(entry.file_name().unwrap_or_default());
                self.fs.remove_file(&path).map_err(failed(&path, "remove"))?;
            }
        }
        Ok(())
    }
}

impl Drop for IndexFileWriter {
    fn drop(&mut self) {
        // If this fails, the next start removes the file.
        if self.file.take().is_some() {
            let _ = self.fs.remove_file(&self.part);
        }
    }
}

/// Removes all index files durably.
pub fn remove_all(fs: &SharedFs, folder: &Path) -> Result<(), IndexFileError> {
    let names = fs.read_dir(folder).map_err(failed(folder, "read"))?;
    for (revision, generation) in names.iter().filter_map(|name| parse_name(name)) {
        let path = folder.join(name(revision, generation));
        fs.remove_file(&path).map_err(failed(&path, "remove"))?;
    }
    increments::remove(fs, folder)?;
    fs.sync_dir(folder).map_err(failed(folder, "sync"))
}

fn failed<'a>(
    path: &'a Path,
    action: &'static str,
) -> impl FnOnce(io::Error) -> IndexFileError + 'a {
    move |source| IndexFileError { path: path.to_owned(), action, source }
}

fn name(flushed_revision: i64, generation: u64) -> String {
    format!("{flushed_revision:016x}-{generation:016x}{SUFFIX}")
}

fn part_path(folder: &Path, flushed_revision: i64, generation: u64) -> PathBuf {
    folder.join(name(flushed_revision, generation) + ".part")
}

/// Returns the revision and generation in a file name, or `None` if [`name`] cannot have made the name.
fn parse_name(path: &Path) -> Option<(i64, u64)> {
    let file_name = path.file_name()?.to_str()?;
    let (revision, generation) = file_name.strip_suffix(SUFFIX)?.split_once('-')?;
    let revision = i64::from_str_radix(revision, 16).ok()?;
    let generation = u64::from_str_radix(generation, 16).ok()?;
    (name(revision, generation) == file_name).then_some((revision, generation))
}

fn encode_head(head: &IndexFileHead) -> [u8; HEADER_BYTES] {
    let mut out = [0; HEADER_BYTES];
    out[..4].copy_from_slice(&MAGIC);
    out[4..8].copy_from_slice(&FORMAT.to_le_bytes());
    out[8..16].copy_from_slice(&head.cluster_id.to_le_bytes());
    out[16..24].copy_from_slice(&head.generation.to_le_bytes());
    out[24..32].copy_from_slice(&head.flushed_revision.to_le_bytes());
    out[32..40].copy_from_slice(&head.compact_revision.to_le_bytes());
    let checksum = crc32c::crc32c(&out[..40]);
    out[40..].copy_from_slice(&checksum.to_le_bytes());
    out
}

/// Returns the length and the checksum of a chunk, as they precede it in the file.
fn frame(data: &[u8]) -> [u8; FRAME_BYTES] {
    let mut out = [0; FRAME_BYTES];
    out[..4].copy_from_slice(&(data.len() as u32).to_le_bytes());
    out[4..].copy_from_slice(&crc32c::crc32c(data).to_le_bytes());
    out
}

fn encode_footer(chunks: u64, total: u32) -> [u8; FOOTER_BYTES] {
    let mut out = [0; FOOTER_BYTES];
    out[8..16].copy_from_slice(&chunks.to_le_bytes());
    out[16..20].copy_from_slice(&total.to_le_bytes());
    let checksum = crc32c::crc32c(&out[FRAME_BYTES..]);
    out[4..8].copy_from_slice(&checksum.to_le_bytes());
    out
}

//! Finds and reads the newest usable index file.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::increments::IncrementName;
use super::{
    CHUNK_BYTES_MAX, FOOTER_BYTES, FORMAT, FORMAT_MIN, FRAME_BYTES, HEADER_BYTES, IndexFileError,
    IndexFileHead, MAGIC, PART_SUFFIX, failed, frame, parse_name,
};
use crate::fs::{File, OpenMode, SharedFs};

/// The state store to which an index file must belong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Expected {
    pub(crate) cluster_id: u64,
    pub(crate) generation: u64,
    /// The flushed revision of the store. A newer index would contain rows that the store lacks.
    pub(crate) revision_max: i64,
}

pub(crate) struct Loaded {
    /// The newest usable file, with all checksums verified. If it is `None`, the start must read all rows.
    pub(crate) reader: Option<IndexFileReader>,
    /// The files that cannot be used, for the log. They were removed, unless the disk failed to read them.
    pub(crate) rejected: Vec<Rejected>,
}

#[derive(Debug, thiserror::Error)]
#[error("{}: {reason}", path.display())]
pub(crate) struct Rejected {
    pub(crate) path: PathBuf,
    pub(crate) reason: RejectReason,
}

/// Why an index file cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RejectReason {
    #[error("cannot read the file: {0}")]
    Io(io::Error),
    #[error("the file is shorter or longer than it should be, near byte {offset}")]
    Torn { offset: u64 },
    #[error("the checksum at byte {offset} does not match")]
    Checksum { offset: u64 },
    #[error("this version cannot read the format of the file")]
    Format,
    /// The cluster or the generation differs, or the file name does not match the header.
    #[error("the file belongs to another state store")]
    Foreign,
    #[error("revision {revision} is newer than the state store, which is at {revision_max}")]
    Ahead { revision: i64, revision_max: i64 },
}

/// Returns the chunks of an index file in order. [`load_newest`] verified all of them, and reading verifies each
/// chunk again.
pub(crate) struct IndexFileReader {
    path: PathBuf,
    file: Box<dyn File>,
    head: IndexFileHead,
    offset: u64,
    end: u64,
}

impl IndexFileReader {
    pub(crate) fn head(&self) -> IndexFileHead {
        self.head
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Iterator for IndexFileReader {
    type Item = Result<Bytes, RejectReason>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.offset >= self.end {
            return None;
        }
        let chunk = read_chunk(&*self.file, self.offset, self.end);
        self.offset = match &chunk {
            Ok(data) => self.offset + (FRAME_BYTES + data.len()) as u64,
            Err(_) => self.end,
        };
        Some(chunk)
    }
}

/// Finds the newest usable index file in `folder`. Removes unusable and incomplete files.
///
/// # Errors
/// If the folder cannot be synced or read.
pub(crate) fn load_newest(
    fs: &SharedFs,
    folder: &Path,
    expected: Expected,
) -> Result<Loaded, IndexFileError> {
    // If the last process was killed before its `sync_dir`, a power cut could still remove the newest name. But
    // a compaction may soon delete rows that only the newest index file covers.
    fs.sync_dir(folder).map_err(failed(folder, "sync"))?;
    let names = fs.read_dir(folder).map_err(failed(folder, "read"))?;
    let mut loaded = Loaded { reader: None, rejected: Vec::new() };
    // Names are sorted by revision, so the reverse order starts with the newest file.
    for entry in names.iter().rev() {
        let Some(file_name) = entry.file_name() else { continue };
        let path = folder.join(file_name);
        if IncrementName::parse(entry).is_some() {
            continue;
        }
        if file_name.to_str().is_some_and(|name| name.ends_with(PART_SUFFIX)) {
            // An interrupted writer left this file. If removing it fails, the next start tries again.
            let _ = fs.remove_file(&path);
            continue;
        }
        let Some(named) = parse_name(entry) else { continue };
        let reason = match check_name(named, expected) {
            Err(reason) => reason,
            Ok(()) if loaded.reader.is_some() => continue,
            Ok(()) => match open(fs, &path, named, expected) {
                Ok(reader) => {
                    loaded.reader = Some(reader);
                    continue;
                }
                Err(reason) => reason,
            },
        };
        loaded.reject(fs, path, reason);
    }
    Ok(loaded)
}

impl Loaded {
    pub(super) fn reject(&mut self, fs: &SharedFs, path: PathBuf, reason: RejectReason) {
        // A file that is newer than the store must go too: once the store reaches its revision, the file would
        // look usable, but describe another history.
        if !matches!(reason, RejectReason::Io(_)) {
            let _ = fs.remove_file(&path);
        }
        self.rejected.push(Rejected { path, reason });
    }
}

pub(super) fn check_name(
    (revision, generation): (i64, u64),
    expected: Expected,
) -> Result<(), RejectReason> {
    if generation != expected.generation {
        return Err(RejectReason::Foreign);
    }
    if revision > expected.revision_max {
        return Err(RejectReason::Ahead { revision, revision_max: expected.revision_max });
    }
    Ok(())
}

/// Opens an index file and verifies its header, all chunks and the footer.
pub(super) fn open(
    fs: &SharedFs,
    path: &Path,
    (revision, generation): (i64, u64),
    expected: Expected,
) -> Result<IndexFileReader, RejectReason> {
    let file = fs.open(path, OpenMode::Existing).map_err(RejectReason::Io)?;
    let len = file.len().map_err(RejectReason::Io)?;
    let end = len.saturating_sub(FOOTER_BYTES as u64);
    if end < HEADER_BYTES as u64 {
        return Err(RejectReason::Torn { offset: len });
    }
    let mut header = [0; HEADER_BYTES];
    file.read_at(0, &mut header).map_err(RejectReason::Io)?;
    let head = decode_head(&header)?;
    let named = IndexFileHead {
        flushed_revision: revision,
        generation,
        cluster_id: expected.cluster_id,
        ..head
    };
    if head != named {
        return Err(RejectReason::Foreign);
    }
    let mut total = crc32c::crc32c(&header);
    let mut offset = HEADER_BYTES as u64;
    let mut chunks = 0;
    while offset < end {
        let data = read_chunk(&*file, offset, end)?;
        total = crc32c::crc32c_append(total, &frame(&data));
        total = crc32c::crc32c_append(total, &data);
        offset += (FRAME_BYTES + data.len()) as u64;
        chunks += 1;
    }
    check_footer(&*file, end, chunks, total)?;
    let offset = HEADER_BYTES as u64;
    Ok(IndexFileReader { path: path.to_owned(), file, head, offset, end })
}

/// Reads and verifies the chunk at `offset`. The chunks of the file end at `end`.
fn read_chunk(file: &dyn File, offset: u64, end: u64) -> Result<Bytes, RejectReason> {
    let torn = RejectReason::Torn { offset };
    let left = end - offset;
    if left < FRAME_BYTES as u64 {
        return Err(torn);
    }
    let mut frame = [0; FRAME_BYTES];
    file.read_at(offset, &mut frame).map_err(RejectReason::Io)?;
    let len = u64::from(word(&frame, 0));
    // A damaged length must not cause a huge allocation.
    if len == 0 || len > CHUNK_BYTES_MAX as u64 || len > left - FRAME_BYTES as u64 {
        return Err(torn);
    }
    let mut data = vec![0; len as usize];
    file.read_at(offset + FRAME_BYTES as u64, &mut data).map_err(RejectReason::Io)?;
    if crc32c::crc32c(&data) != word(&frame, 4) {
        return Err(RejectReason::Checksum { offset });
    }
    Ok(data.into())
}

fn decode_head(bytes: &[u8; HEADER_BYTES]) -> Result<IndexFileHead, RejectReason> {
    if bytes[..4] != MAGIC || !(FORMAT_MIN..=FORMAT).contains(&word(bytes, 4)) {
        return Err(RejectReason::Format);
    }
    if crc32c::crc32c(&bytes[..40]) != word(bytes, 40) {
        return Err(RejectReason::Checksum { offset: 0 });
    }
    Ok(IndexFileHead {
        cluster_id: long(bytes, 8),
        generation: long(bytes, 16),
        flushed_revision: long(bytes, 24).cast_signed(),
        compact_revision: long(bytes, 32).cast_signed(),
    })
}

fn check_footer(file: &dyn File, offset: u64, chunks: u64, total: u32) -> Result<(), RejectReason> {
    let mut footer = [0; FOOTER_BYTES];
    file.read_at(offset, &mut footer).map_err(RejectReason::Io)?;
    let whole = word(&footer, 0) == 0
        && word(&footer, 4) == crc32c::crc32c(&footer[FRAME_BYTES..])
        && long(&footer, 8) == chunks
        && word(&footer, 16) == total;
    if whole { Ok(()) } else { Err(RejectReason::Checksum { offset }) }
}

fn word(bytes: &[u8], at: usize) -> u32 {
    let mut word = [0; 4];
    word.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(word)
}

fn long(bytes: &[u8], at: usize) -> u64 {
    let mut long = [0; 8];
    long.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(long)
}

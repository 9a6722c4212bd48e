//! The files of segments: their names, and the preparation of the next one.
//!
//! A file is filled with zeros and synced before it gets its first record. So appending a record changes no
//! metadata of the file system, and a sync needs only one disk write. The zeros also guarantee that no old
//! record follows the last record.
//!
//! The zeros double the bytes that the disk has to write, which costs more than it saves if each sync has many bytes. So after a
//! segment of large batches, the next preparation only allocates its file, as etcd does. That file also reads as zeros, and has its
//! disk space. A reused segment is always overwritten.
//!
//! While a file is prepared, it has a temporary name. It becomes a segment after its first records are synced.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::WalError;
use crate::data_dir::parent;
use crate::fs::{File, OpenMode, SharedFs};
use crate::paced::{PacedFile, Pacer};

/// The zeros of one write.
static ZEROS: [u8; 256 << 10] = [0; 256 << 10];
/// The number of zeros between two syncs while a file is filled, in bytes. If the log syncs a batch meanwhile,
/// its sync waits for at most this many zeros.
const ZEROS_PER_SYNC: u64 = 4 << 20;
/// The limit of sequences and indexes. No log reaches it, so a file name with a larger number is not a segment.
pub(super) const NUMBER_MAX: u64 = 1 << 62;
const PREPARED_SUFFIX: &str = ".prepare";

/// Makes this process allocate each new segment, as it does after large batches. Only `tested-quorate` sets it.
///
/// A start then writes zeros only over a torn record. That is enough after a kill, but not after a power cut.
#[cfg(feature = "simulation")]
pub static ALWAYS_ALLOCATES: std::sync::OnceLock<()> = std::sync::OnceLock::new();

#[cfg(feature = "simulation")]
pub(super) fn always_allocates() -> bool {
    ALWAYS_ALLOCATES.get().is_some()
}

#[cfg(not(feature = "simulation"))]
pub(super) fn always_allocates() -> bool {
    false
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Segment {
    /// The number of the segment. The numbers start at 0 and have no gaps.
    pub(super) sequence: u64,
    /// The first index that an entry in the segment can have.
    pub(super) index: u64,
    pub(super) path: PathBuf,
    /// The length of the file, in bytes.
    pub(super) bytes: u64,
}

impl Segment {
    pub(super) fn new(dir: &Path, sequence: u64, index: u64) -> Self {
        let path = dir.join(format!("{sequence:016x}-{index:016x}.wal"));
        Self { sequence, index, path, bytes: 0 }
    }

    /// Returns the segments in a folder, ordered by sequence. Ignores other files.
    pub(super) fn list(fs: &SharedFs, dir: &Path) -> Result<VecDeque<Self>, WalError> {
        let mut segments = Vec::new();
        for name in names(fs, dir)? {
            if let Some((sequence, index)) = parse(&name) {
                segments.push(Self::new(dir, sequence, index));
            }
        }
        segments.sort_by_key(|segment| (segment.sequence, segment.index));
        Ok(segments.into())
    }
}

fn parse(name: &Path) -> Option<(u64, u64)> {
    let (sequence, index) = name.to_str()?.strip_suffix(".wal")?.split_once('-')?;
    let number = |text: &str| {
        let is_plain = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_plain.then(|| u64::from_str_radix(text, 16).ok()).flatten()
    };
    let (sequence, index) = (number(sequence)?, number(index)?);
    (sequence < NUMBER_MAX && index < NUMBER_MAX).then_some((sequence, index))
}

fn names(fs: &SharedFs, dir: &Path) -> Result<Vec<PathBuf>, WalError> {
    match fs.read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        names => names.map_err(WalError::io("list", dir)),
    }
}

/// Returns whether a file name belongs to a segment or to a prepared file.
pub(crate) fn is_log_file(name: &Path) -> bool {
    parse(name).is_some() || is_prepared(name)
}

fn is_prepared(name: &Path) -> bool {
    let Some(stem) = name.to_str().and_then(|name| name.strip_suffix(PREPARED_SUFFIX)) else {
        return false;
    };
    stem.len() == 16 && stem.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Removes the files that an earlier process prepared.
pub(super) fn remove_prepared(fs: &SharedFs, dir: &Path) -> Result<(), WalError> {
    for name in names(fs, dir)?.iter().filter(|name| is_prepared(name)) {
        let path = dir.join(name);
        fs.remove_file(&path).map_err(WalError::io("remove", &path))?;
    }
    Ok(())
}

/// The work that prepares the next segment. It may run on another thread while the log is written.
#[must_use = "run it and hand the result to Wal::adopt"]
pub struct Preparation {
    fs: SharedFs,
    path: PathBuf,
    bytes: u64,
    /// The file is an old segment, which already occupies its disk space.
    is_reused: bool,
    has_large_batches: bool,
    pacer: Arc<Pacer>,
}

impl Preparation {
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the pacer of the zeros. It is off at first, because a preparation inside an append must not be paced.
    pub fn pacer(&self) -> &Arc<Pacer> {
        &self.pacer
    }

    /// Fills the file with zeros and syncs it. This takes as long as the disk needs to write a whole segment.
    ///
    /// # Errors
    /// If the disk fails, or if free space is low, because the state store needs the rest. The log itself still
    /// works.
    pub fn run(self) -> Result<Spare, WalError> {
        let (path, dir) = (&self.path, parent(&self.path));
        let space = self.fs.free_space(dir).map_err(WalError::io("measure free space in", dir))?;
        if space.is_low() && !self.is_reused {
            let error = io::Error::new(io::ErrorKind::StorageFull, "free space is low");
            return Err(WalError::io("prepare", path)(error));
        }
        self.run_regardless()
    }

    /// Prepares the file even if free space is low.
    fn run_regardless(self) -> Result<Spare, WalError> {
        let filled = self.fill();
        if filled.is_err() {
            // This frees the disk space. If it fails, the next start removes the file.
            let _ = self.fs.remove_file(&self.path);
        }
        Ok(Spare { file: filled?, path: self.path, bytes: self.bytes })
    }

    fn fill(&self) -> Result<Box<dyn File>, WalError> {
        let path = &self.path;
        let allocates = self.has_large_batches || always_allocates();
        let skips_zeros = allocates && !self.is_reused;
        let mode = if skips_zeros { OpenMode::CreateNew } else { OpenMode::Create };
        let file = self.fs.open(path, mode).map_err(WalError::io("create", path))?;
        file.set_len(self.bytes).map_err(WalError::io("resize", path))?;
        let zeros_from = if skips_zeros && file.allocate(self.bytes) { self.bytes } else { 0 };
        let file = PacedFile::new(file, &self.pacer);
        write_zeros(&file, zeros_from, self.bytes).map_err(WalError::io("fill", path))?;
        Ok(file.into_unpaced())
    }
}

/// Fills the bytes `from..to` with zeros, and syncs the file.
///
/// The zeros leave the page cache, where they would count as memory of the container. An append does not read them.
pub(super) fn write_zeros(file: &dyn File, from: u64, to: u64) -> io::Result<()> {
    let mut offset = from;
    let mut synced = from;
    while offset < to {
        let step = (to - offset).min(ZEROS.len() as u64);
        let zeros = &ZEROS[..usize::try_from(step).expect("at most the length of ZEROS")];
        file.write_at(offset, zeros)?;
        offset += step;
        if offset - synced >= ZEROS_PER_SYNC {
            file.sync_data()?;
            file.release_cache(synced..offset);
            synced = offset;
        }
    }
    file.sync_data()?;
    file.release_cache(synced..offset);
    Ok(())
}

/// A file of zeros that can become the next segment.
pub struct Spare {
    pub(super) file: Box<dyn File>,
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
}

/// The prepared file, and an old segment to reuse for the next preparation.
pub(super) struct Spares {
    ready: Option<Spare>,
    is_preparing: bool,
    /// An old segment under a temporary name. It still contains its old records.
    reusable: Option<PathBuf>,
    next_number: u64,
    bytes: u64,
    /// Describes the last full segment, and so predicts the following ones.
    pub(super) has_large_batches: bool,
}

impl Spares {
    pub(super) fn new(bytes: u64) -> Self {
        Self {
            ready: None,
            is_preparing: false,
            reusable: None,
            next_number: 0,
            bytes,
            has_large_batches: false,
        }
    }

    /// Returns a temporary name.
    pub(super) fn new_path(&mut self, dir: &Path) -> PathBuf {
        let number = self.next_number;
        self.next_number += 1;
        dir.join(format!("{number:016x}{PREPARED_SUFFIX}"))
    }

    /// Returns the length of a segment, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the work that prepares a file, unless a file is ready or in preparation.
    pub(super) fn preparation(&mut self, fs: &SharedFs, dir: &Path) -> Option<Preparation> {
        if self.ready.is_some() || self.is_preparing {
            return None;
        }
        self.is_preparing = true;
        Some(self.job(fs, dir))
    }

    fn job(&mut self, fs: &SharedFs, dir: &Path) -> Preparation {
        let reusable = self.reusable.take();
        let is_reused = reusable.is_some();
        let path = reusable.unwrap_or_else(|| self.new_path(dir));
        Preparation {
            fs: fs.clone(),
            path,
            bytes: self.bytes,
            is_reused,
            has_large_batches: self.has_large_batches,
            pacer: Arc::default(),
        }
    }

    /// Takes the result of a preparation. `None` means that it failed, and allows another attempt.
    pub(super) fn adopt(&mut self, spare: Option<Spare>) {
        self.is_preparing = false;
        if spare.is_some() {
            self.ready = spare;
        }
    }

    /// Returns the prepared file. If there is none, prepares one now.
    pub(super) fn take(&mut self, fs: &SharedFs, dir: &Path) -> Result<Spare, WalError> {
        match self.ready.take() {
            Some(spare) => Ok(spare),
            None => self.job(fs, dir).run_regardless(),
        }
    }

    /// Returns whether the next preparation can reuse an old segment.
    pub(super) fn can_reuse(&self) -> bool {
        self.reusable.is_none() && self.ready.is_none() && !self.is_preparing
    }

    pub(super) fn reuse(&mut self, path: PathBuf) {
        self.reusable = Some(path);
    }
}

/// Returns whether all bytes are zero.
///
/// Each start reads the unused rest of the last segment, up to 64 MiB. A comparison of slices is a `memcmp`, which is
/// fast in an unoptimized build too.
pub(super) fn is_zero(bytes: &[u8]) -> bool {
    bytes.chunks(ZEROS.len()).all(|chunk| *chunk == ZEROS[..chunk.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_set_byte_is_found_anywhere() {
        let mut bytes = vec![0; 2 * ZEROS.len() + 3];
        assert!(is_zero(&bytes) && is_zero(&[]));
        for at in [0, ZEROS.len() - 1, ZEROS.len(), bytes.len() - 1] {
            bytes[at] = 1;
            assert!(!is_zero(&bytes), "{at}");
            bytes[at] = 0;
        }
    }

    #[test]
    fn segment_names_match_etcd() {
        let segment = Segment::new(Path::new("w"), 10, 0xabc);
        assert_eq!(segment.path, Path::new("w/000000000000000a-0000000000000abc.wal"));
        assert_eq!(parse(Path::new("000000000000000a-0000000000000abc.wal")), Some((10, 0xabc)));
        for name in ["0.tmp", "a-b.wal", "+00000000000000a-0000000000000abc.wal", "x.wal", "lock"] {
            assert_eq!(parse(Path::new(name)), None, "{name}");
            assert!(!is_log_file(Path::new(name)), "{name}");
        }
        let prepared = Spares::new(1).new_path(Path::new("w"));
        assert!(is_prepared(Path::new(prepared.file_name().unwrap())));
    }
}

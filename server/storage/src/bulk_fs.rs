//! A file system for writing one large file, as a restore and the receiver of a state snapshot do.
//!
//! redb writes single pages in no order, and each write costs a system call. Here a file collects its writes in a batch.
//! Another thread sorts the batch, writes adjacent pages together and starts their writeback, while the caller fills the next batch.
//!
//! Every other call on the file first waits for all writes. So the caller sees only one difference: a later call reports
//! the error of a write. After an error all calls fail, so no sync succeeds after a lost write.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::Mutex;

use super::free_space::FreeSpace;
use super::fs::{File, FileSystem, OpenMode};
use super::os_fs::OsFs;

/// A batch with this many bytes is written, unless [`File::start_writeback`] comes first. A file has at most two batches.
const BATCH_BYTES: usize = if cfg!(test) { 1000 } else { 8 << 20 };
/// The most adjacent writes in one system call, which takes up to 1024.
const RUN_PARTS_MAX: usize = if cfg!(test) { 4 } else { 256 };

/// Each file must be open only once at a time, because two handles do not share their batches.
#[derive(Clone, Copy, Debug, Default)]
pub struct BulkFs;

impl FileSystem for BulkFs {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        Ok(Box::new(BulkFile { file: OsFs.open(path, mode)?.into(), writes: Mutex::default() }))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        OsFs.lock(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        OsFs.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        OsFs.remove_file(path)
    }

    fn remove_empty_dir(&self, path: &Path) -> io::Result<()> {
        OsFs.remove_empty_dir(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        OsFs.create_dir_all(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        OsFs.read_dir(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        OsFs.sync_dir(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        OsFs.exists(path)
    }

    fn free_space(&self, path: &Path) -> io::Result<FreeSpace> {
        OsFs.free_space(path)
    }
}

struct BulkFile {
    file: Arc<dyn File>,
    writes: Mutex<Writes>,
}

#[derive(Default)]
struct Writes {
    filling: Batch,
    /// The thread returns its batch empty, so that the memory is used again.
    writing: Option<JoinHandle<io::Result<Batch>>>,
    spare: Batch,
    failure: Option<(io::ErrorKind, String)>,
}

/// Writes that do not overlap.
#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    /// The part of `bytes` for each offset in the file.
    parts: BTreeMap<u64, Range<usize>>,
}

impl Batch {
    /// Adds a write. Returns false and changes nothing if the write overlaps an earlier write without lying inside it.
    fn add(&mut self, offset: u64, data: &[u8]) -> bool {
        let end = offset + data.len() as u64;
        let last = self.parts.range(..end).next_back();
        let Some((&start, part)) = last.filter(|(start, part)| *start + part.len() as u64 > offset)
        else {
            self.parts.insert(offset, self.bytes.len()..self.bytes.len() + data.len());
            self.bytes.extend_from_slice(data);
            return true;
        };
        // Each commit of redb writes the header again, and reuses some pages.
        let is_inside = start <= offset && end <= start + part.len() as u64;
        if is_inside {
            let at = part.start + (offset - start) as usize;
            self.bytes[at..at + data.len()].copy_from_slice(data);
        }
        is_inside
    }

    /// Writes this batch, and returns it empty.
    fn write(mut self, file: &dyn File) -> io::Result<Self> {
        let mut run = Vec::new();
        let mut span = 0..0;
        for (offset, part) in std::mem::take(&mut self.parts) {
            if run.len() == RUN_PARTS_MAX || offset != span.end {
                file.write_parts_at(span.start, &mut run)?;
                run.clear();
                span = offset..offset;
            }
            span.end += part.len() as u64;
            run.push(IoSlice::new(&self.bytes[part]));
        }
        file.write_parts_at(span.start, &mut run)?;
        file.start_writeback();
        self.bytes.clear();
        Ok(self)
    }
}

impl Writes {
    fn check(&self) -> io::Result<()> {
        self.failure.as_ref().map_or(Ok(()), |(kind, text)| Err(io::Error::new(*kind, &**text)))
    }

    fn fail(&mut self, error: &io::Error) {
        self.failure = Some((error.kind(), error.to_string()));
    }

    fn wait(&mut self) -> io::Result<()> {
        match self.writing.take().map(|thread| thread.join().expect("writing does not panic")) {
            Some(Ok(batch)) => self.spare = batch,
            Some(Err(error)) => self.fail(&error),
            None => {}
        }
        self.check()
    }

    /// Begins to write the batch, after the previous batch.
    fn submit(&mut self, file: &Arc<dyn File>) -> io::Result<()> {
        self.wait()?;
        if !self.filling.parts.is_empty() {
            let batch = std::mem::replace(&mut self.filling, std::mem::take(&mut self.spare));
            let file = Arc::clone(file);
            let thread = std::thread::Builder::new().spawn(move || batch.write(file.as_ref()));
            self.writing = Some(thread.inspect_err(|error| self.fail(error))?);
        }
        Ok(())
    }
}

impl BulkFile {
    /// Returns the file, once it has all writes.
    fn written(&self) -> io::Result<&dyn File> {
        let mut writes = self.writes.lock();
        writes.submit(&self.file)?;
        writes.wait().map(|()| self.file.as_ref())
    }
}

impl File for BulkFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.written()?.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut writes = self.writes.lock();
        if data.is_empty() {
            return writes.check();
        }
        let is_added = writes.filling.bytes.len() < BATCH_BYTES && writes.filling.add(offset, data);
        if !is_added {
            writes.submit(&self.file)?;
            assert!(writes.filling.add(offset, data), "an empty batch takes any write");
        }
        writes.check()
    }

    fn start_writeback(&self) {
        // The next call reports a failure.
        let _ = self.writes.lock().submit(&self.file);
    }

    fn sync_data(&self) -> io::Result<()> {
        // Linux reports a lost write only to the first sync.
        self.written()?.sync_data().inspect_err(|error| self.writes.lock().fail(error))
    }

    fn allocate(&self, len: u64) -> bool {
        self.written().is_ok_and(|file| file.allocate(len))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.written()?.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        self.written()?.len()
    }
}

impl Drop for BulkFile {
    fn drop(&mut self) {
        // As with any file, only a sync tells the caller whether its writes succeeded.
        let _ = self.written();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os_fs::open_read_only;

    #[test]
    fn file_equals_one_without_batches() {
        let (dir, mut rng) =
            (tempfile::tempdir().unwrap(), fastrand::Rng::with_seed(quorate_seeds::seed(1)));
        let (path, mut expected) = (dir.path().join("file"), Vec::new());
        let file = BulkFs.open(&path, OpenMode::CreateNew).unwrap();
        for step in 1..=1030 {
            let (offset, len) =
                (50 * rng.usize(..60), rng.choice([0, 1, 50, 50, 50, 120]).unwrap());
            if step % 70 == 0 {
                file.start_writeback();
            }
            let data: Vec<u8> = std::iter::repeat_with(|| rng.u8(..)).take(len).collect();
            file.write_at(offset as u64, &data).unwrap();
            if len > 0 {
                expected.resize(expected.len().max(offset + len), 0);
                expected[offset..offset + len].copy_from_slice(&data);
            }
            if step % 100 == 0 {
                let mut found = vec![0; expected.len()];
                file.read_at(0, &mut found).unwrap();
                assert_eq!(found, expected);
            }
        }
        drop(file);
        assert_eq!(std::fs::read(&path).unwrap(), expected);
    }

    #[test]
    fn no_sync_succeeds_after_a_failed_write() {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let read_only = open_read_only(&path).unwrap();
        let file = BulkFile { file: read_only.into(), writes: Mutex::default() };
        file.write_at(0, b"lost").unwrap();
        assert!(file.sync_data().is_err() && file.sync_data().is_err());
    }
}

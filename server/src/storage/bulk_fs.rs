//! A file system for commands that write one large file, such as a restore.
//!
//! redb writes single pages in no order, and each write costs a system call. Here a file collects its writes in a batch.
//! Another thread sorts the batch, writes adjacent pages together and syncs earlier ones, while the caller fills the next batch.
//!
//! Every other call on the file first waits for all writes. So the caller sees only one difference: a later call reports
//! the error of a write. After an error all calls fail, so no sync succeeds after a lost write.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::Mutex;

use super::free_space::FreeSpace;
use super::fs::{File, FileSystem, OpenMode};
use super::os_fs::OsFs;

/// A batch with this many bytes is written. A file has at most two batches.
const BATCH_BYTES: usize = if cfg!(test) { 1000 } else { 16 << 20 };
/// Adjacent writes are merged until they have this many bytes.
const RUN_BYTES: usize = if cfg!(test) { 200 } else { 256 << 10 };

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
    fn overlaps(&self, offset: u64, len: usize) -> bool {
        let last = self.parts.range(..offset + len as u64).next_back();
        last.is_some_and(|(start, part)| start + part.len() as u64 > offset)
    }

    /// Writes this batch while the disk stores the previous one. Without a sync for each batch, the caller's next sync
    /// would wait for all batches at once.
    fn write(mut self, file: &dyn File) -> io::Result<Self> {
        std::thread::scope(|scope| {
            let syncing = std::thread::Builder::new().spawn_scoped(scope, || file.sync_data())?;
            let written = self.write_runs(file);
            syncing.join().expect("syncing does not panic").and(written)
        })?;
        self.bytes.clear();
        Ok(self)
    }

    fn write_runs(&mut self, file: &dyn File) -> io::Result<()> {
        let (mut run, mut start) = (Vec::new(), 0);
        for (offset, part) in std::mem::take(&mut self.parts) {
            if run.len() >= RUN_BYTES || offset != start + run.len() as u64 {
                file.write_at(start, &run)?;
                run.clear();
                start = offset;
            }
            run.extend_from_slice(&self.bytes[part]);
        }
        file.write_at(start, &run)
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
        if writes.filling.bytes.len() >= BATCH_BYTES || writes.filling.overlaps(offset, data.len())
        {
            writes.submit(&self.file)?;
        }
        let Batch { bytes, parts } = &mut writes.filling;
        parts.insert(offset, bytes.len()..bytes.len() + data.len());
        bytes.extend_from_slice(data);
        writes.check()
    }

    fn sync_data(&self) -> io::Result<()> {
        // Linux reports a lost write only to the first sync.
        self.written()?.sync_data().inspect_err(|error| self.writes.lock().fail(error))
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
    use crate::storage::os_fs::open_read_only;

    #[test]
    fn file_equals_one_without_batches() {
        let (dir, mut rng) =
            (tempfile::tempdir().unwrap(), fastrand::Rng::with_seed(crate::seeds::seed(1)));
        let (path, mut expected) = (dir.path().join("file"), Vec::new());
        let file = BulkFs.open(&path, OpenMode::CreateNew).unwrap();
        for step in 1..=1030 {
            let (offset, len) =
                (50 * rng.usize(..60), rng.choice([0, 1, 50, 50, 50, 120]).unwrap());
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

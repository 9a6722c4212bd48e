//! The file of a store that is not complete. It ignores the syncs of redb.
//!
//! redb syncs at each commit and whenever its file grows, so that a crash leaves a valid database. This file needs no such
//! promise: it has a temporary name, which no start ever opens and each start removes. The file gets its name only after
//! [`PartFile::sync`], which follows the last write. A skipped sync hides no error, because that sync uses the same handle.
//!
//! Earlier syncs only bound the unwritten pages, so they run on another thread while the writer goes on. Linux reports a lost
//! write to one sync alone. So each sync first takes the result of the previous one.
//!
//! In a rewrite the underlying file is [paced](crate::paced). The writer then waits for each writeback.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;

use parking_lot::Mutex;

use crate::fs::File;

/// The disk begins to store the written pages at the first commit after so many bytes.
const WRITEBACK_BYTES: u64 = 4 << 20;

/// Clones use the same handle.
#[derive(Clone)]
pub(super) struct PartFile {
    file: Arc<dyn File>,
    /// The bytes that were written since the last writeback began.
    waiting_bytes: Arc<AtomicU64>,
    syncing: Arc<Mutex<Option<JoinHandle<io::Result<()>>>>>,
}

impl PartFile {
    pub(super) fn new(file: Box<dyn File>) -> Self {
        Self { file: file.into(), waiting_bytes: Arc::default(), syncing: Arc::default() }
    }

    /// Makes all writes durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.await_sync()?;
        self.file.sync_data()
    }

    /// Waits for the previous sync, and begins the next one.
    pub(super) fn begin_sync(&self) -> io::Result<()> {
        self.await_sync()?;
        let file = Arc::clone(&self.file);
        match std::thread::Builder::new().spawn(move || file.sync_data()) {
            Ok(thread) => *self.syncing.lock() = Some(thread),
            Err(_) => self.file.sync_data()?,
        }
        Ok(())
    }

    /// Returns the result of the sync that has begun, if there is one.
    pub(super) fn await_sync(&self) -> io::Result<()> {
        let thread = self.syncing.lock().take();
        thread.map_or(Ok(()), |thread| thread.join().expect("a sync does not panic"))
    }
}

impl File for PartFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.waiting_bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
        self.file.write_at(offset, data)
    }

    fn sync_data(&self) -> io::Result<()> {
        if self.waiting_bytes.load(Ordering::Relaxed) >= WRITEBACK_BYTES {
            self.waiting_bytes.store(0, Ordering::Relaxed);
            self.file.start_writeback();
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// Each sync waits for its result.
    struct Disk(Mutex<mpsc::Receiver<io::Result<()>>>);

    impl File for Disk {
        fn read_at(&self, _: u64, _: &mut [u8]) -> io::Result<()> {
            Ok(())
        }

        fn write_at(&self, _: u64, _: &[u8]) -> io::Result<()> {
            Ok(())
        }

        fn sync_data(&self) -> io::Result<()> {
            self.0.lock().recv().unwrap()
        }

        fn set_len(&self, _: u64) -> io::Result<()> {
            Ok(())
        }

        fn len(&self) -> io::Result<u64> {
            Ok(0)
        }
    }

    #[test]
    fn next_sync_reports_failure_of_previous_one() {
        for next_sync in [PartFile::sync, PartFile::begin_sync] {
            let (results, disk) = mpsc::channel();
            let file = PartFile::new(Box::new(Disk(Mutex::new(disk))));
            file.begin_sync().unwrap();
            file.write_at(0, b"the writer goes on").unwrap();
            results.send(Err(io::Error::other("lost write"))).unwrap();
            results.send(Ok(())).unwrap();
            assert_eq!(next_sync(&file).unwrap_err().to_string(), "lost write");
        }
    }
}

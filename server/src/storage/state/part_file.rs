//! The file of a store that is not complete. It ignores the syncs of redb.
//!
//! redb syncs at each commit and whenever its file grows, so that a crash leaves a valid database. This file needs no such
//! promise: it has a temporary name, which no start ever opens and each start removes. The file gets its name only after
//! [`PartFile::sync`], which follows the last write. A skipped sync hides no error, because that sync uses the same handle.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::storage::fs::File;

/// The disk begins to store the written pages at the first commit after so many bytes.
const WRITEBACK_BYTES: u64 = 4 << 20;

/// Clones use the same handle.
#[derive(Clone)]
pub(super) struct PartFile {
    file: Arc<dyn File>,
    /// The bytes that were written since the last writeback began.
    waiting_bytes: Arc<AtomicU64>,
}

impl PartFile {
    pub(super) fn new(file: Box<dyn File>) -> Self {
        Self { file: file.into(), waiting_bytes: Arc::default() }
    }

    /// Makes all writes durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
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

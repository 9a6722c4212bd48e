//! Keeps a file in the page cache. Virtual machines may drop idle pages within seconds, although memory is free.

use std::fs::File;
use std::io::{self, Seek as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::Context as _;
use rustix::fs::{SeekFrom, seek};

/// A longer file is not locked, because the servers need memory too.
const LOCKED_BYTES_MAX: u64 = 5 << 30;

/// Locks the pages of a file in memory until it is dropped.
pub(super) struct CachedFile {
    address: *mut libc::c_void,
    len: usize,
}

#[expect(unsafe_code, reason = "no reference to the mapped memory exists")]
impl CachedFile {
    /// Only reads the file if it is too long, or if the process may not lock that much memory.
    pub(super) fn of(path: &Path) -> anyhow::Result<Self> {
        let failed = || format!("cannot read {} into the page cache", path.display());
        let mut file = File::open(path).with_context(failed)?;
        let len = usize::try_from(file.metadata()?.len())?;
        let (anywhere, fd) = (std::ptr::null_mut(), file.as_raw_fd());
        // SAFETY: the kernel chooses an unused address.
        let address =
            unsafe { libc::mmap(anywhere, len, libc::PROT_READ, libc::MAP_SHARED, fd, 0) };
        if address == libc::MAP_FAILED {
            return Err(io::Error::last_os_error()).with_context(failed);
        }
        let (cached, mut end) = (Self { address, len }, 0);
        let mut is_locked = file.metadata()?.blocks() * 512 <= LOCKED_BYTES_MAX;
        // Half of a state store may be a hole.
        while is_locked && let Ok(start) = seek(&file, SeekFrom::Data(end)) {
            end = seek(&file, SeekFrom::Hole(start))?;
            let part = (start as usize).min(len)..(end as usize).min(len);
            // SAFETY: the range lies within the mapping.
            is_locked = unsafe { libc::mlock(address.add(part.start), part.len()) } == 0;
        }
        if !is_locked {
            file.rewind()?;
            io::copy(&mut file, &mut io::sink()).with_context(failed)?;
        }
        Ok(cached)
    }
}

#[expect(unsafe_code, reason = "no reference to the mapped memory exists")]
impl Drop for CachedFile {
    fn drop(&mut self) {
        // SAFETY: the range is the mapping, which only this value knows.
        unsafe { libc::munmap(self.address, self.len) };
    }
}

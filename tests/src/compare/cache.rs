//! Keeps a file in the page cache. Virtual machines may drop idle pages within seconds, although memory is free.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;

use anyhow::Context as _;

/// A longer file is not locked, because the servers need memory too.
const LOCKED_BYTES_MAX: usize = 4 << 30;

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
        let cached = Self { address, len };
        // SAFETY: the range is the mapping.
        if len > LOCKED_BYTES_MAX || unsafe { libc::mlock(address, len) } != 0 {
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

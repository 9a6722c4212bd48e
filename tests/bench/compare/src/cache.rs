//! Keeps a file in the page cache, or out of it. Virtual machines may drop idle pages within seconds, although memory is free.

use std::fs::File;
use std::io::{self, Seek as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::Context as _;
use rustix::fs::{Advice, SeekFrom, fadvise, seek};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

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

/// Drops a file from the page cache. Fails without `CAP_SYS_NICE` if the process has mapped that file, as etcd does.
#[expect(unsafe_code, reason = "rustix has no `process_madvise`")]
pub(super) fn evict(pid: u32, file: &File) -> anyhow::Result<()> {
    /// One call handles less than 2 GiB.
    const PART_BYTES: usize = 1 << 30;
    let process = Pid::from_raw(pid.try_into()?).context("a process ID is positive")?;
    let process = pidfd_open(process, PidfdFlags::empty())?;
    let inode = file.metadata()?.ino().to_string();
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps"))?;
    for line in maps.lines().filter(|line| line.split(' ').nth(4) == Some(&inode)) {
        let mut bounds = line.split(['-', ' ']).flat_map(|hex| usize::from_str_radix(hex, 16));
        let (start, end) = bounds.next().zip(bounds.next()).context("a mapping has a range")?;
        for from in (start..end).step_by(PART_BYTES) {
            let part = libc::iovec { iov_base: from as _, iov_len: PART_BYTES.min(end - from) };
            let fd = process.as_raw_fd();
            // SAFETY: the kernel only reads `part`, and the advice changes no content.
            let advised = unsafe {
                libc::syscall(libc::SYS_process_madvise, fd, &part, 1_usize, libc::MADV_PAGEOUT, 0)
            };
            anyhow::ensure!(advised >= 0, io::Error::last_os_error());
        }
    }
    Ok(fadvise(file, 0, None, Advice::DontNeed)?)
}

//! Substitutes that need only POSIX. `linux.rs` has the contract of each function.
//!
//! A member on macOS therefore differs in these ways:
//!
//! - Most `process_*` metrics are missing.
//! - It does not throttle its background writes, so they can delay the writes of clients.
//! - Socket buffers do not count toward the memory budget for clients.
//! - The background check of the state store may read from the page cache, and so miss corruption on the disk.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use prometheus::Registry;
use rustix::io::Errno;
use rustix::process::{Pid, Rlimit, Signal, getpid, getppid, kill_process};
use socket2::Socket;

pub(super) const IS_LINUX: bool = false;

/// `OPEN_MAX` of macOS. Its hard limit is usually infinite, but it may refuse a soft limit above this value.
const OPEN_FILES_MAX: u64 = 10_240;
/// The time between two checks that the parent process still runs.
const PARENT_POLL: Duration = Duration::from_millis(200);

// Files.

pub fn open_direct(_path: &Path) -> io::Result<Option<File>> {
    Ok(None)
}

pub fn read_cached_at(_file: &File, _offset: u64, _buffer: &mut [u8]) -> bool {
    false
}

pub fn prefetch(_file: &File, _range: Range<u64>) -> bool {
    false
}

pub fn release_cache(_file: &File, _range: Range<u64>) {}

/// The WAL then reserves its space by writing zeros.
pub fn allocate(_file: &File, _len: u64) -> bool {
    false
}

pub fn start_writeback(_file: &File) {}

/// The caller's next sync then writes all pages, and reports any lost write.
pub fn write_back(_file: &File, _range: Range<u64>) -> io::Result<bool> {
    Ok(false)
}

/// `/dev/fd/N` is no substitute: on macOS, opening it duplicates the descriptor, so all readers would share one offset.
pub fn descriptor_path(_file: &File) -> Option<PathBuf> {
    None
}

pub fn is_corrupt_structure(_errno: Errno) -> bool {
    false
}

/// Only a migration asks, and it has refused to run by then.
pub fn is_mount_point(_path: &Path) -> bool {
    false
}

// Sockets.

pub fn limit_unsent_bytes(_socket: &Socket, _bytes: u32) -> io::Result<()> {
    Ok(())
}

pub fn socket_queue_bytes(_socket: &Socket) -> Option<(usize, usize)> {
    None
}

pub fn socket_backlog_bytes(_socket: &Socket) -> Option<(usize, usize)> {
    None
}

pub fn abstract_socket(_name: &[u8]) -> io::Result<SocketAddr> {
    Err(io::Error::other(super::NeedsLinux { task: "an abstract socket" }))
}

// The process.

pub fn read_kernel_file(_path: impl AsRef<Path>) -> io::Result<String> {
    Err(io::ErrorKind::NotFound.into())
}

pub fn machine_bytes() -> usize {
    // SAFETY: the call gets no pointer.
    #[expect(unsafe_code, reason = "rustix has no `sysconf`")]
    let pages = unsafe { libc::sysconf(libc::_SC_PHYS_PAGES) };
    let page_bytes = rustix::param::page_size();
    usize::try_from(pages).map_or(usize::MAX, |pages| pages.saturating_mul(page_bytes))
}

pub fn open_files_ceiling(limit: Rlimit) -> Option<u64> {
    let allowed = limit.maximum.unwrap_or(u64::MAX).min(OPEN_FILES_MAX);
    limit.current.map(|current| current.max(allowed))
}

pub fn set_time_slice(_slice_ns: u64) -> io::Result<()> {
    Ok(())
}

pub fn set_batch_policy(_is_batch: bool) -> io::Result<bool> {
    Ok(false)
}

pub fn leave_batch_policy() {}

pub fn register_process_metrics(_registry: &Registry) -> prometheus::Result<()> {
    Ok(())
}

/// An orphan gets another parent, so a thread waits for that change.
pub fn exit_with_parent() -> io::Result<()> {
    let parent = getppid();
    let watch = move || {
        while getppid() == parent {
            std::thread::sleep(PARENT_POLL);
        }
        // A process may always signal itself.
        let _ = kill_process(getpid(), Signal::KILL);
    };
    std::thread::Builder::new().name("parent".into()).spawn(watch).map(drop)
}

pub fn kill_child_on_exit(_command: &mut Command) {}

pub fn adopt_orphans() {}

pub fn children_by_parent() -> HashMap<Pid, Vec<Pid>> {
    let mut children = HashMap::<Pid, Vec<Pid>>::new();
    let mut ps = Command::new("ps");
    ps.args(["-A", "-o", "ppid=", "-o", "pid="]).stdout(std::process::Stdio::piped());
    let Ok(ps) = ps.spawn() else { return children };
    // `ps` lists itself as a child of this process.
    let lister = Pid::from_child(&ps);
    let Ok(output) = ps.wait_with_output() else { return children };
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        let mut pids = line.split_whitespace().map(|word| Pid::from_raw(word.parse().ok()?));
        if let Some((parent, child)) = pids.next().flatten().zip(pids.next().flatten())
            && child != lister
        {
            children.entry(parent).or_default().push(child);
        }
    }
    children
}

/// Returns the path from which the running binary was started.
///
/// # Errors
/// If the system cannot tell.
pub fn own_program() -> io::Result<PathBuf> {
    std::env::current_exe()
}

/// Does nothing, because a process that starts from [`own_program`] has the name of its binary.
///
/// # Errors
/// Never.
pub fn set_process_name(_name: &OsStr) -> io::Result<()> {
    Ok(())
}

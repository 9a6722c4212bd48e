//! The system calls and kernel files of Linux.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::{self, IoSliceMut};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};

use prometheus::Registry;
use prometheus::process_collector::ProcessCollector;
use rustix::fs::{
    Advice, AtFlags, CWD, FallocateFlags, StatxAttributes, StatxFlags, fadvise, fallocate, statx,
};
use rustix::io::{Errno, ReadWriteFlags, preadv2};
use rustix::process::{
    Pid, Rlimit, Signal, getpid, set_child_subreaper, set_parent_process_death_signal,
};
use socket2::Socket;

pub(super) const IS_LINUX: bool = true;

/// [`set_batch_policy`] has found the usual policy on a thread, so `SCHED_BATCH` is not the choice of an administrator.
static HAS_OWN_BATCH_POLICY: AtomicBool = AtomicBool::new(false);

/// For `sync_file_range`, a length of 0 reaches to the end of the file.
const WHOLE_FILE: Range<u64> = 0..0;

// Files.

/// Opens a file for reads that bypass the page cache. Returns `None` if the file system has no direct I/O, as tmpfs
/// before Linux 6.6.
pub fn open_direct(path: &Path) -> io::Result<Option<File>> {
    match OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(path) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(None),
        opened => opened.map(Some),
    }
}

/// Fills `buffer` from the page cache. Returns false if that fails for any reason.
pub fn read_cached_at(file: &File, offset: u64, buffer: &mut [u8]) -> bool {
    let len = buffer.len();
    preadv2(file, &mut [IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT) == Ok(len)
}

/// Lets the disk begin to read `range`. Returns true only if a read would still have to wait.
pub fn prefetch(file: &File, range: Range<u64>) -> bool {
    let Some(len) = NonZeroU64::new(range.end.saturating_sub(range.start)) else {
        return false;
    };
    let mut byte = [0];
    let probe = &mut [IoSliceMut::new(&mut byte)];
    // Some file systems refuse the flag, and so cannot tell.
    fadvise(file, range.start, Some(len), Advice::WillNeed).is_ok()
        && preadv2(file, probe, range.end - 1, ReadWriteFlags::NOWAIT) == Err(Errno::AGAIN)
}

/// Lets the page cache drop the synced bytes in `range`.
pub fn release_cache(file: &File, range: Range<u64>) {
    if let Some(len) = NonZeroU64::new(range.end.saturating_sub(range.start)) {
        // After a failure, the pages only stay in the cache.
        let _ = fadvise(file, range.start, Some(len), Advice::DontNeed);
    }
}

/// Reserves disk space for the first `len` bytes. Returns false if that fails for any reason.
pub fn allocate(file: &File, len: u64) -> bool {
    fallocate(file, FallocateFlags::empty(), 0, len).is_ok()
}

/// Lets the disk begin to store all dirty pages of `file`.
pub fn start_writeback(file: &File) {
    // Without a flag that waits, this call leaves the error of a lost write to the next sync.
    let _ = sync_file_range(file, WHOLE_FILE, libc::SYNC_FILE_RANGE_WRITE);
}

/// Sends the dirty pages in `range` to the disk, and waits for them. Returns false if a sandbox refuses the call.
///
/// # Errors
/// A write is lost, and the next sync will not report it.
pub fn write_back(file: &File, range: Range<u64>) -> io::Result<bool> {
    static WARNING: Once = Once::new();

    let flags = libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    let Err(error) = sync_file_range(file, range, flags) else { return Ok(true) };
    let is_refused = match Errno::from_io_error(&error) {
        Some(Errno::IO | Errno::NOSPC | Errno::DQUOT) => false,
        // A sandbox refuses the call with ENOSYS, EPERM or another error. But a network file system can report a lost write
        // with the same errors. A call without flags does not touch the file, so only a sandbox makes that call fail too.
        _ => sync_file_range(file, WHOLE_FILE, 0).is_err(),
    };
    if !is_refused {
        return Err(error);
    }
    WARNING.call_once(|| {
        tracing::warn!(
            %error,
            "the system refuses sync_file_range, so background writes are not paced and may delay requests"
        );
    });
    Ok(false)
}

#[expect(unsafe_code, reason = "rustix has no `sync_file_range`")]
fn sync_file_range(file: &File, range: Range<u64>, flags: libc::c_uint) -> io::Result<()> {
    let offset = range.start.cast_signed();
    let len = (range.end - range.start).cast_signed();
    // SAFETY: the call gets no pointer, and `file` keeps the descriptor open.
    let result = unsafe { libc::sync_file_range(file.as_raw_fd(), offset, len, flags) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Returns a path that opens `file` anew, even after the file has lost its name. A chroot may lack that path.
pub fn descriptor_path(file: &File) -> Option<PathBuf> {
    Some(format!("/proc/self/fd/{}", file.as_raw_fd()).into())
}

/// Returns whether a file system reports its own corrupt metadata by `errno`, as ext4 and XFS do.
pub fn is_corrupt_structure(errno: Errno) -> bool {
    errno == Errno::UCLEAN
}

pub fn is_mount_point(path: &Path) -> bool {
    statx(CWD, path, AtFlags::empty(), StatxFlags::empty())
        .is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

// Sockets.

/// Limits the bytes that a TCP socket accepts before it has sent them.
pub fn limit_unsent_bytes(socket: &Socket, bytes: u32) -> io::Result<()> {
    socket.set_tcp_notsent_lowat(bytes)
}

/// Returns the memory of the receive queue and of the send queue, which `ss --memory` shows as `r`, and as `w` or `t`.
pub fn socket_queue_bytes(socket: &Socket) -> Option<(usize, usize)> {
    let mut figures = [0_u32; libc::SK_MEMINFO_WMEM_QUEUED as usize + 1];
    let mut len = libc::socklen_t::try_from(size_of_val(&figures)).ok()?;
    let descriptor = socket.as_raw_fd();
    // SAFETY: the kernel writes at most `len` bytes to `figures`. Both outlive the call, and `socket` keeps the descriptor open.
    #[expect(unsafe_code, reason = "neither rustix nor socket2 has `SO_MEMINFO`")]
    let result = unsafe {
        let figures = figures.as_mut_ptr().cast();
        libc::getsockopt(descriptor, libc::SOL_SOCKET, libc::SO_MEMINFO, figures, &raw mut len)
    };
    let bytes = |index: libc::c_int| figures[index as usize] as usize;
    // TCP counts its send queue in the first figure, and a Unix socket in the second.
    let send_bytes = bytes(libc::SK_MEMINFO_WMEM_QUEUED).max(bytes(libc::SK_MEMINFO_WMEM_ALLOC));
    (result == 0).then(|| (bytes(libc::SK_MEMINFO_RMEM_ALLOC), send_bytes))
}

/// Returns the bytes that a TCP socket has not sent, and those that its peer has not acknowledged, which include the first.
/// Returns `None` for any other socket.
pub fn socket_backlog_bytes(socket: &Socket) -> Option<(usize, usize)> {
    /// `SIOCOUTQNSD` of `linux/sockios.h`, which libc lacks.
    const UNSENT: libc::Ioctl = 0x894B;
    let count = |request: libc::Ioctl| {
        let mut bytes: libc::c_int = 0;
        // SAFETY: both requests write one integer to `bytes`, which outlives the call. `socket` keeps the descriptor open.
        #[expect(unsafe_code, reason = "neither rustix nor socket2 has these requests")]
        let result = unsafe { libc::ioctl(socket.as_raw_fd(), request, &raw mut bytes) };
        usize::try_from(bytes).ok().filter(|_| result == 0)
    };
    // For a socket, `TIOCOUTQ` is `SIOCOUTQ`.
    Some((count(UNSENT)?, count(libc::TIOCOUTQ)?))
}

/// Returns the address of a Unix socket in the abstract namespace.
pub fn abstract_socket(name: &[u8]) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(name)
}

// The process.

/// Reads a file of `/proc` or `/sys`.
pub fn read_kernel_file(path: impl AsRef<Path>) -> io::Result<String> {
    std::fs::read_to_string(path)
}

/// Returns the physical memory of the machine.
pub fn machine_bytes() -> usize {
    let machine = rustix::system::sysinfo();
    usize::try_from(machine.totalram as u64 * u64::from(machine.mem_unit)).unwrap_or(usize::MAX)
}

/// Returns the highest soft limit of open files that the process may set. `None` stands for no limit.
pub fn open_files_ceiling(limit: Rlimit) -> Option<u64> {
    limit.maximum
}

/// Sets the time slice of the current thread. 0 stands for the usual slice.
pub fn set_time_slice(slice_ns: u64) -> io::Result<()> {
    set_scheduling(None, slice_ns)
}

/// Moves the current thread from the usual scheduling policy to `SCHED_BATCH`, or back, and resets its time slice.
///
/// Returns `false` if the thread has any other policy. An administrator has chosen that one, so it stays.
pub fn set_batch_policy(is_batch: bool) -> io::Result<bool> {
    let (from, to) = match is_batch {
        true => (libc::SCHED_OTHER, libc::SCHED_BATCH),
        false => (libc::SCHED_BATCH, libc::SCHED_OTHER),
    };
    // SAFETY: the call takes no pointer.
    #[expect(unsafe_code, reason = "no library has a safe function for this")]
    let current = unsafe { libc::syscall(libc::SYS_sched_getscheduler, 0) };
    if current != libc::c_long::from(from) {
        return Ok(false);
    }
    HAS_OWN_BATCH_POLICY.store(true, Ordering::Relaxed);
    set_scheduling(Some(to.cast_unsigned()), 0).map(|()| true)
}

/// Returns the current thread to the usual policy, if this process has given `SCHED_BATCH` to it or to its parent.
///
/// A new thread inherits the policy, and so does a program after `exec`. Neither would learn when the flood ends.
pub fn leave_batch_policy() {
    if HAS_OWN_BATCH_POLICY.load(Ordering::Relaxed) {
        // The same call has worked before.
        let _ = set_batch_policy(false);
    }
}

/// Without a `policy`, the thread keeps its own.
fn set_scheduling(policy: Option<u32>, slice_ns: u64) -> io::Result<()> {
    let mut attributes = libc::sched_attr {
        size: 0,
        sched_policy: policy.unwrap_or(0),
        sched_flags: if policy.is_some() { 0 } else { libc::SCHED_FLAG_KEEP_POLICY as u64 },
        sched_nice: rustix::process::getpriority_process(None)?,
        sched_priority: 0,
        sched_runtime: slice_ns,
        sched_deadline: 0,
        sched_period: 0,
    };
    attributes.size = u32::try_from(size_of_val(&attributes)).unwrap_or_default();
    // SAFETY: the kernel only reads `attributes`, whose `size` is right, during the call.
    #[expect(unsafe_code, reason = "no library has a safe function for this")]
    let result = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Adds the usual `process_*` metrics.
pub fn register_process_metrics(registry: &Registry) -> prometheus::Result<()> {
    registry.register(Box::new(ProcessCollector::for_self()))
}

/// Has this process killed when its parent exits.
pub fn exit_with_parent() -> io::Result<()> {
    Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
}

/// Has the process that `command` starts killed when the starting thread exits.
pub fn kill_child_on_exit(command: &mut Command) {
    // SAFETY: between `fork` and `exec`, the closure makes one system call, and neither allocates nor takes a lock.
    #[expect(unsafe_code, reason = "only the child itself can ask for that signal")]
    unsafe {
        command.pre_exec(|| {
            // A sandbox may refuse the call. The program must still start.
            let _ = exit_with_parent();
            Ok(())
        })
    };
}

/// Makes this process the parent of each descendant whose own parent exits. The caller must reap these orphans.
pub fn adopt_orphans() {
    // If a sandbox refuses the call, orphans go to init as usual.
    let _ = set_child_subreaper(Some(getpid()));
}

/// Returns the children of each process that has any. The result is empty if the system does not tell.
pub fn children_by_parent() -> HashMap<Pid, Vec<Pid>> {
    let pid = |text: &str| Pid::from_raw(text.parse().ok()?);
    let mut children = HashMap::<Pid, Vec<Pid>>::new();
    // The `/proc` of another PID namespace has numbers that mean other processes here.
    let own = std::fs::read_link("/proc/self").ok().and_then(|link| pid(link.to_str()?));
    if own != Some(getpid()) {
        return children;
    }
    let read = |entry: std::fs::DirEntry| {
        let child = pid(entry.file_name().to_str()?)?;
        // The line is `PID (NAME) STATE PARENT ...`, and the name may have any bytes.
        let line = std::fs::read(entry.path().join("stat")).ok()?;
        let line = String::from_utf8_lossy(&line);
        let parent = pid(line.rsplit_once(')')?.1.split_whitespace().nth(1)?)?;
        Some((parent, child))
    };
    for (parent, child) in
        std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(read)
    {
        children.entry(parent).or_default().push(child);
    }
    children
}

/// Returns a path of the running binary, which works even after an upgrade has replaced the file.
///
/// # Errors
/// Never on Linux.
pub fn own_program() -> io::Result<PathBuf> {
    Ok("/proc/self/exe".into())
}

/// Sets the name by which `ps` and `pkill` know this process.
///
/// # Errors
/// If `/proc` is missing.
pub fn set_process_name(name: &OsStr) -> io::Result<()> {
    std::fs::write("/proc/self/comm", name.as_encoded_bytes())
}

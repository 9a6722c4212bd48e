//! CPU time, memory and disk usage of a process, read from `/proc` and the file system.

use std::collections::BTreeMap;
use std::iter::Sum;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};

/// `/proc` counts CPU time in hundredths of a second on every architecture of Linux.
const TICKS_PER_SECOND: u64 = 100;
/// The unit of `st_blocks` on every file system.
const BLOCK_BYTES: u64 = 512;

#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// User and system time of all threads, including threads that have ended.
    pub cpu: Duration,
    /// Bytes that the process caused to be written to storage.
    pub written_bytes: u64,
    /// Memory that is not backed by a file.
    pub anonymous_bytes: u64,
    pub resident_bytes: u64,
}

impl Usage {
    /// Reads the usage of a running process.
    pub fn of(pid: u32) -> anyhow::Result<Usage> {
        let folder = format!("/proc/{pid}");
        let stat = std::fs::read_to_string(format!("{folder}/stat"))?;
        let io = std::fs::read_to_string(format!("{folder}/io"))?;
        let memory = std::fs::read_to_string(format!("{folder}/smaps_rollup"))?;
        Ok(Usage {
            cpu: cpu(&stat).context("an unexpected form of /proc/PID/stat")?,
            written_bytes: field(&io, "write_bytes:")?,
            anonymous_bytes: field(&memory, "Anonymous:")? * 1024,
            resident_bytes: field(&memory, "Rss:")? * 1024,
        })
    }
}

/// Returns the CPU time of a process in nanoseconds, where [`Usage::cpu`] has steps of 10 ms.
///
/// Unlike the `schedstat` files in `/proc`, the CPU clock of a process includes threads that have exited.
#[expect(unsafe_code, reason = "rustix cannot read the CPU clock of another process")]
pub fn precise_cpu(pid: u32) -> anyhow::Result<Duration> {
    let pid = libc::pid_t::try_from(pid)?;
    let mut clock = 0;
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: each call writes only to the variable that it gets.
    let is_read = unsafe {
        libc::clock_getcpuclockid(pid, &raw mut clock) == 0
            && libc::clock_gettime(clock, &raw mut time) == 0
    };
    ensure!(is_read, "cannot read the CPU clock of process {pid}");
    Ok(Duration::new(time.tv_sec.try_into()?, time.tv_nsec.try_into()?))
}

/// Returns the CPU time of all children of this process that have ended and were waited for.
pub fn cpu_of_ended_children() -> anyhow::Result<Duration> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    cpu_from(&stat, 16).context("an unexpected form of /proc/self/stat")
}

/// Returns the most resident memory that a running process has had.
pub fn peak_resident_bytes(pid: u32) -> anyhow::Result<u64> {
    Ok(field(&std::fs::read_to_string(format!("/proc/{pid}/status"))?, "VmHWM:")? * 1024)
}

/// Returns the anonymous memory of a process. Unlike [`Usage::of`], this does not make the kernel walk the page tables of
/// that process, so it may be polled during a measurement.
pub fn anonymous_bytes(pid: u32) -> anyhow::Result<u64> {
    Ok(field(&std::fs::read_to_string(format!("/proc/{pid}/status"))?, "RssAnon:")? * 1024)
}

/// Returns the CPU time of each living thread of a process, by its directory in `/proc`.
pub fn cpu_by_thread(pid: u32) -> anyhow::Result<BTreeMap<PathBuf, Duration>> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"))?.filter_map(|thread| {
        let path = thread.ok()?.path();
        let used = cpu(&std::fs::read_to_string(path.join("stat")).ok()?)?;
        Some((path, used))
    });
    Ok(threads.collect())
}

impl Sum for Usage {
    fn sum<I: Iterator<Item = Usage>>(usages: I) -> Usage {
        usages.fold(Usage::default(), |one, other| Usage {
            cpu: one.cpu + other.cpu,
            written_bytes: one.written_bytes + other.written_bytes,
            anonymous_bytes: one.anonymous_bytes + other.anonymous_bytes,
            resident_bytes: one.resident_bytes + other.resident_bytes,
        })
    }
}

fn cpu(stat: &str) -> Option<Duration> {
    cpu_from(stat, 14)
}

/// Reads word number `first` and the next word. Word 2 is the name of the program in parentheses, which may itself hold spaces
/// and parentheses.
fn cpu_from(stat: &str, first: usize) -> Option<Duration> {
    let after_name = stat.rsplit_once(')')?.1;
    let mut words = after_name.split_ascii_whitespace().skip(first - 3);
    let user: u64 = words.next()?.parse().ok()?;
    let system: u64 = words.next()?.parse().ok()?;
    Some(Duration::from_millis((user + system) * 1000 / TICKS_PER_SECOND))
}

fn field(text: &str, name: &str) -> anyhow::Result<u64> {
    text.lines()
        .find_map(|line| line.strip_prefix(name))
        .and_then(|rest| rest.split_ascii_whitespace().next()?.parse().ok())
        .with_context(|| format!("no {name} in /proc"))
}

/// Returns the bytes that a file, or all files below a folder, take on disk. Holes in files and files that are
/// deleted meanwhile count as 0.
pub fn size_of(path: &Path) -> anyhow::Result<u64> {
    let Ok(metadata) = std::fs::symlink_metadata(path) else { return Ok(0) };
    if !metadata.is_dir() {
        return Ok(metadata.blocks() * BLOCK_BYTES);
    }
    std::fs::read_dir(path)?.map(|entry| size_of(&entry?.path())).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_is_found_behind_any_name() {
        let stat = "7 (a) b (c) S 1 2 3 4 5 6 7 8 9 10 150 50 0 0 20";
        assert_eq!(cpu(stat), Some(Duration::from_secs(2)));
        assert_eq!(cpu("7 (cut"), None);
        assert!(Usage::of(std::process::id()).unwrap().anonymous_bytes > 0);
    }

    #[test]
    fn precise_cpu_includes_exited_threads() {
        let now = || precise_cpu(std::process::id()).unwrap();
        let spin = move || {
            let target = now() + Duration::from_millis(20);
            while now() < target {}
            target
        };
        let reached = std::thread::spawn(spin).join().unwrap();
        assert!(now() >= reached);
    }

    #[test]
    fn size_leaves_out_holes() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("inner")).unwrap();
        for (name, data_bytes, bytes) in [("inner/file", 1 << 20, 1 << 20), ("file", 0, 64 << 20)] {
            let file = std::fs::File::create(folder.path().join(name)).unwrap();
            std::io::Write::write_all(&mut &file, &vec![1; data_bytes]).unwrap();
            file.set_len(bytes).unwrap();
            file.sync_all().unwrap();
        }
        let size = size_of(folder.path()).unwrap();
        assert!((1 << 20..2 << 20).contains(&size), "{size}");
    }
}

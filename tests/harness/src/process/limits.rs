//! Slow syncs and memory limits for a server, as [wrappers](super::Program::wrapped) of its binary.
//!
//! To combine both, put the words of [`slow_syncs`] first. Then `strace` does not count as memory of the server.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};

use super::strace;

const ROOT: &str = "/sys/fs/cgroup";
/// The child cgroup into which this process moves itself under cgroup v2.
const OWN_LEAF: &str = "quorate-test-driver";
const REMEDY: &str = "cannot create a memory cgroup; run as root with a writable /sys/fs/cgroup, or \
    with cgroup v2 under `systemd-run --user --scope -p Delegate=yes`";

/// Returns a wrapper that delays each `fdatasync` and `fsync` of a server. It is empty without a delay.
pub fn slow_syncs(delay: Duration) -> anyhow::Result<Vec<String>> {
    if delay.is_zero() {
        return Ok(Vec::new());
    }
    let inject = format!("--inject=fdatasync,fsync:delay_enter={}", delay.as_micros());
    strace::wrapper("fdatasync,fsync", Path::new("/dev/null"), &[&inject])
}

/// A memory limit for each process that starts with [`MemoryLimit::wrapper`]. Drop it after those processes.
///
/// Each process gets a cgroup that is named after its id, below the memory cgroup of the caller.
#[derive(Debug)]
pub struct MemoryLimit {
    directory: PathBuf,
    is_v2: bool,
    bytes: u64,
}

impl MemoryLimit {
    /// # Errors
    /// If the caller may not create cgroups, or if data directories would lie in memory. The text has the remedy.
    pub fn new(bytes: u64) -> anyhow::Result<MemoryLimit> {
        let temporary = std::env::temp_dir();
        ensure!(
            rustix::fs::statfs(&temporary)?.f_type != libc::TMPFS_MAGIC,
            "{} is a tmpfs, whose files count as memory of a member; set TMPDIR to a directory on a disk",
            temporary.display()
        );
        Self::create(bytes).context(REMEDY)
    }

    fn create(bytes: u64) -> anyhow::Result<MemoryLimit> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let groups = fs::read_to_string("/proc/self/cgroup")?;
        let v1 = groups.lines().find_map(|line| Some(line.split_once(":memory:/")?.1));
        let parent = match v1 {
            Some(own) => Path::new(ROOT).join("memory").join(own),
            None => delegate_v2(&groups)?,
        };
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let directory = parent.join(format!("quorate-test-{}-{number}", std::process::id()));
        fs::create_dir(&directory).with_context(|| directory.display().to_string())?;
        let limit = MemoryLimit { directory, is_v2: v1.is_none(), bytes };
        if limit.is_v2 {
            write(&limit.directory, "cgroup.subtree_control", "+memory")?;
        }
        Ok(limit)
    }

    /// Returns a wrapper that enters a new cgroup without swap, and then replaces itself with the server.
    pub fn wrapper(&self) -> Vec<String> {
        let limit = self.limit_file();
        let swap = if self.is_v2 { "memory.swap.max" } else { "memory.swappiness" };
        let bytes = self.bytes;
        let script = format!(
            r#"set -e; group="$0/$$"; mkdir "$group"; echo {bytes} > "$group/{limit}"
            if [ -e "$group/{swap}" ]; then echo 0 > "$group/{swap}"; fi
            echo $$ > "$group/cgroup.procs"; exec "$@""#
        );
        vec!["sh".to_owned(), "-c".to_owned(), script, self.directory.display().to_string()]
    }

    /// Changes the limit of one process while it runs.
    pub fn change(&self, pid: u32, bytes: u64) -> anyhow::Result<()> {
        write(&self.directory.join(pid.to_string()), self.limit_file(), &bytes.to_string())
    }

    fn limit_file(&self) -> &'static str {
        if self.is_v2 { "memory.max" } else { "memory.limit_in_bytes" }
    }

    /// Returns whether the kernel has killed this process for exceeding the limit.
    pub fn has_killed(&self, pid: u32) -> bool {
        let file = if self.is_v2 { "memory.events" } else { "memory.oom_control" };
        let events = fs::read_to_string(self.directory.join(pid.to_string()).join(file));
        let events = events.unwrap_or_default();
        events.lines().filter_map(|line| line.strip_prefix("oom_kill ")).any(|count| count != "0")
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        // Removal fails for the control files, and for a cgroup whose process still runs.
        for entry in fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            let _ = fs::remove_dir(entry.path());
        }
        let _ = fs::remove_dir(&self.directory);
    }
}

/// Enables memory limits for the children of this process's cgroup, and returns that cgroup.
///
/// Cgroup v2 allows that only in a cgroup without processes. So this process first moves into a child.
fn delegate_v2(groups: &str) -> anyhow::Result<PathBuf> {
    let own = groups.lines().find_map(|line| line.strip_prefix("0::/"));
    let own = own.context("this process has no cgroup")?;
    let parent = Path::new(ROOT).join(own.trim_end_matches(OWN_LEAF));
    let enable = || write(&parent, "cgroup.subtree_control", "+memory");
    if enable().is_err() {
        let leaf = parent.join(OWN_LEAF);
        fs::create_dir_all(&leaf).with_context(|| leaf.display().to_string())?;
        write(&leaf, "cgroup.procs", "0")?;
        if let Err(error) = enable() {
            write(&parent, "cgroup.procs", "0")?;
            fs::remove_dir(&leaf)?;
            return Err(error);
        }
    }
    Ok(parent)
}

fn write(group: &Path, file: &str, text: &str) -> anyhow::Result<()> {
    let path = group.join(file);
    fs::write(&path, text).with_context(|| format!("cannot write {text} to {}", path.display()))
}

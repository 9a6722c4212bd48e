//! The memory that the process may use, and the part of it that is still free.

use std::collections::BTreeSet;
use std::path::Path;

use rustix::io::Errno;

use crate::platform::{machine_bytes, read_kernel_file};

const CGROUPS: &str = "/sys/fs/cgroup";

/// Returns the memory that the process may use: that of its control groups, or of the machine.
pub fn limit_bytes() -> usize {
    present_limit_bytes().unwrap_or_else(machine_bytes)
}

/// Reads the limit, which may change while the process runs. Returns `None` while the process cannot open files.
pub fn present_limit_bytes() -> Option<usize> {
    let groups = read_if_present(Path::new("/proc/self/cgroup"))?;
    Some(cgroup_limit_bytes(Path::new(CGROUPS), &groups)?.min(machine_bytes()))
}

/// Returns the lowest limit of the cgroups that `groups`, the text of `/proc/self/cgroup`, names below `root`.
///
/// `memory.high` counts as a limit too. The kernel kills no process above it, but takes away its page cache and stalls
/// each of its allocations, so the member would miss its heartbeats.
fn cgroup_limit_bytes(root: &Path, groups: &str) -> Option<usize> {
    let own = groups.lines().filter_map(|line| line.rsplit_once(':')?.1.strip_prefix('/'));
    let mut limit_bytes = usize::MAX;
    for group in own.chain([""]).collect::<BTreeSet<_>>() {
        for file in [
            root.join(group).join("memory.max"),
            root.join(group).join("memory.high"),
            root.join("memory").join(group).join("memory.limit_in_bytes"),
        ] {
            let bytes = read_if_present(&file)?.trim().parse();
            limit_bytes = limit_bytes.min(bytes.unwrap_or(usize::MAX));
        }
    }
    Some(limit_bytes)
}

/// Returns an empty text for a missing or forbidden file, and `None` after a failure that passes.
fn read_if_present(file: &Path) -> Option<String> {
    match read_kernel_file(file).map_err(|error| Errno::from_io_error(&error)) {
        Err(Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM)) => None,
        read => Some(read.unwrap_or_default()),
    }
}

/// Returns the memory that the process may still take: below `limit_bytes`, and from the other processes of the machine.
///
/// The page cache counts as free, and socket buffers do not. Without `/proc`, nothing is free.
pub fn free_bytes(limit_bytes: usize) -> usize {
    let own_kib = number_in("/proc/self/status", "RssAnon:");
    let available_kib = number_in("/proc/meminfo", "MemAvailable:");
    let Some((own_kib, available_kib)) = own_kib.zip(available_kib) else { return 0 };
    let used_bytes = (own_kib << 10) + charged_socket_bytes().unwrap_or(0);
    limit_bytes.saturating_sub(used_bytes).min(available_kib << 10)
}

/// Returns the socket buffers that cgroup v2 charges to the process's cgroup. Cgroup v1 does not count them for the limit.
fn charged_socket_bytes() -> Option<usize> {
    let groups = read_kernel_file("/proc/self/cgroup").ok()?;
    let own = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    // A container without a cgroup namespace sees its own cgroup at the root, and not under its name.
    [own, ""].iter().find_map(|group| number_in(&format!("{CGROUPS}/{group}/memory.stat"), "sock "))
}

fn number_in(file: &str, name: &str) -> Option<usize> {
    let text = read_kernel_file(file).ok()?;
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_ascii_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_is_the_lower_of_max_and_high() {
        let root = tempfile::tempdir().unwrap();
        let unit = root.path().join("system.slice/quorate.service");
        std::fs::create_dir_all(&unit).unwrap();
        let limit_bytes = || cgroup_limit_bytes(root.path(), "0::/system.slice/quorate.service\n");
        // A unit of systemd has its limits under its name, and a container has them at the root.
        for group in [&unit, root.path()] {
            for (max, high, expected) in [
                ("900\n", "max\n", 900),
                ("max\n", "700\n", 700),
                ("900\n", "700\n", 700),
                ("500\n", "700\n", 500),
                ("max\n", "max\n", usize::MAX),
            ] {
                std::fs::write(group.join("memory.max"), max).unwrap();
                std::fs::write(group.join("memory.high"), high).unwrap();
                assert_eq!(limit_bytes(), Some(expected), "{group:?}: {max} {high}");
            }
        }
    }

    #[test]
    fn process_has_some_memory() {
        assert!((64 << 20..1 << 50).contains(&limit_bytes()), "{}", limit_bytes());
        assert!((1..limit_bytes()).contains(&free_bytes(limit_bytes())));
    }
}

//! The memory that the process may use, and the part of it that is still free.

use std::path::Path;

/// Returns the memory that the process may use: that of its control groups, or of the machine.
pub(crate) fn limit_bytes() -> usize {
    let root = Path::new("/sys/fs/cgroup");
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let own = groups.lines().filter_map(|line| line.rsplit_once(':')?.1.strip_prefix('/'));
    let limits = own.chain([""]).flat_map(|group| {
        [
            root.join(group).join("memory.max"),
            root.join("memory").join(group).join("memory.limit_in_bytes"),
        ]
    });
    let limits = limits.filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok());
    let machine = rustix::system::sysinfo();
    let machine_bytes = machine.totalram as u64 * u64::from(machine.mem_unit);
    usize::try_from(limits.chain([machine_bytes]).min().unwrap_or(u64::MAX)).unwrap_or(usize::MAX)
}

/// Returns the memory that the process may still take: below `limit_bytes`, and from the other processes of the machine.
///
/// The page cache counts as free. Without `/proc`, nothing does.
pub(crate) fn free_bytes(limit_bytes: usize) -> usize {
    let own = kib_in("/proc/self/status", "RssAnon:");
    let available = kib_in("/proc/meminfo", "MemAvailable:");
    own.zip(available)
        .map_or(0, |(own, available)| limit_bytes.saturating_sub(own << 10).min(available << 10))
}

fn kib_in(file: &str, name: &str) -> Option<usize> {
    let text = std::fs::read_to_string(file).ok()?;
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_ascii_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_has_some_memory() {
        assert!((64 << 20..1 << 50).contains(&limit_bytes()), "{}", limit_bytes());
        assert!((1..limit_bytes()).contains(&free_bytes(limit_bytes())));
    }
}

//! Checks that the calls that only Linux has stay in `server/base/src/platform`, so that the server builds for macOS.
//!
//! `.ci/full macos` finds every such call, but takes minutes. These rules find the common ones at once. They also find
//! paths in `/proc`, which no compiler notices.

use crate::assert_none;
use crate::source::{File, Tree};

/// `main` chooses the allocator.
const EXEMPT_FOLDERS: &[&str] = &["base::platform", "server::main"];
const LINUX_NAMES: &[&str] = &[
    "target_os",
    "os::linux",
    "libc::syscall",
    "O_DIRECT",
    "O_TMPFILE",
    "fadvise",
    "fallocate",
    "preadv2",
    "process_collector",
    "set_parent_process_death_signal",
    "set_tcp_notsent_lowat",
    "statx",
    "sync_file_range",
    "sysinfo",
];
/// The files that name `/proc` or `/sys` without the help of `platform`. Only a migration runs this one, and needs Linux.
const KERNEL_FILE_READERS: &[&str] = &["server/storage/src/etcd/mod.rs"];

#[test]
fn linux_calls_stay_in_platform() {
    let found = escaped(Tree::of_the_project());
    assert_none(&found, "add a function to both `linux.rs` and `portable.rs` in `platform`");
}

fn escaped(tree: &Tree) -> Vec<String> {
    let mut found = Vec::new();
    for (_, file) in tree.server().filter(|(folder, _)| !EXEMPT_FOLDERS.contains(folder)) {
        found.extend(file.lines_with(LINUX_NAMES));
        let uses_platform = !file.lines_with(&["read_kernel_file"]).is_empty();
        if uses_platform || KERNEL_FILE_READERS.contains(&file.path.as_str()) {
            continue;
        }
        let has_path = |line: &str| line.contains("\"/proc/") || line.contains("\"/sys/");
        let lines = file.shipped_text().filter(|(_, line)| has_path(line));
        found
            .extend(lines.map(|(number, line)| format!("{}:{number}: {}", file.path, line.trim())));
    }
    found
}

#[test]
fn calls_and_paths_of_linux_are_found() {
    let count = |path: &str, text: &str| {
        let file = File::new(format!("server/{path}"), text.to_owned());
        escaped(&Tree { files: vec![file] }).len()
    };
    let text = "fadvise(file);\n// fallocate\nread(\"/proc/meminfo\");\n";
    assert_eq!(count("storage/src/a.rs", text), 2);
    assert_eq!(count("base/src/platform/linux.rs", text), 0);
    assert_eq!(count("storage/src/a.rs", "platform::read_kernel_file(\"/proc/meminfo\");\n"), 0);
}

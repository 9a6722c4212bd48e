//! The calls that only Linux has, and their substitutes on other systems.
//!
//! Production runs on Linux. The demo, the client and a member for development also build for macOS. `linux` and
//! `portable` have the same functions, and this module exports one of the two. Most of those functions are hints or
//! measurements, so their substitutes do nothing, and the caller goes on as it does in a sandbox that refuses the call.
//!
//! # Durability
//!
//! No function here makes data durable, so no substitute can lose a write. Every sync is `sync_data` or `sync_all` of
//! [`std::fs::File`], and redb syncs through our back end, which calls the same method. On macOS, a plain `fsync` would
//! leave the data in the drive's cache. There the standard library implements both methods by `fcntl(F_FULLFSYNC)`, which
//! also flushes that cache, and it returns an error if the file system cannot do so.
//!
//! # Tests
//!
//! `--cfg quorate_portable` selects the substitutes on Linux too. `.ci/full portable` runs the demo's tests with them, and
//! `.ci/full macos` type-checks the server for macOS.

#[cfg(all(target_os = "linux", not(quorate_portable)))]
#[path = "linux.rs"]
mod system;
#[cfg(any(not(target_os = "linux"), quorate_portable))]
#[path = "portable.rs"]
mod system;

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
pub use system::*;

/// The program that opens a file in the user's browser.
pub const OPENER: &str = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };

/// The name that Go has for this system.
pub const GO_OS: &str = if cfg!(target_os = "macos") { "darwin" } else { std::env::consts::OS };

/// Returns the CPU time that the calling thread has used.
pub fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

/// The refusal of a task whose safety checks have no substitute.
#[derive(Debug, thiserror::Error)]
#[error("{task} needs Linux")]
pub struct NeedsLinux {
    task: &'static str,
}

/// Refuses `task` on every other system.
pub fn require_linux(task: &'static str) -> Result<(), NeedsLinux> {
    if IS_LINUX { Ok(()) } else { Err(NeedsLinux { task }) }
}

//! Opens a URL in the browser without putting it into a command line, which all users of a machine can read.

use std::env;
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use tempfile::NamedTempFile;

/// The time that a browser has to read the page.
pub(super) const PAGE_LIFETIME: Duration = Duration::from_secs(30);
const IS_MACOS: bool = cfg!(target_os = "macos");

/// Without a display, `xdg-open` would start a browser in this terminal.
pub(super) fn has_display() -> bool {
    let is_set = |name| env::var_os(name).is_some_and(|value| !value.is_empty());
    IS_MACOS || is_set("DISPLAY") || is_set("WAYLAND_DISPLAY")
}

/// Opens a page that leads to `url`, which must need no escapes. Only the caller can read that file.
///
/// Dropping the result deletes the file. If the plugin is killed before, the token in the file has ended with it.
pub(super) fn open(url: &str) -> io::Result<NamedTempFile> {
    let mut page =
        tempfile::Builder::new().prefix("quorate-console-").suffix(".html").tempfile()?;
    writeln!(page, r#"<!doctype html><meta http-equiv="refresh" content="0;url={url}">"#)?;
    let mut command = Command::new(if IS_MACOS { "open" } else { "xdg-open" });
    command.arg(page.path()).stdin(Stdio::null()).stdout(Stdio::null());
    // Ctrl-C must not close a browser that has just started.
    let mut opener = command.process_group(0).spawn()?;
    thread::spawn(move || opener.wait());
    Ok(page)
}

//! Lets the reads of some pages of a state store fail with EIO, for a while. A preloaded library does that, without root.

use std::fs;
use std::process::Command;

use anyhow::ensure;
use tempfile::TempDir;

/// Fails each `pread64` of a state store that returns the text in the file `CONTROL`.
const SOURCE: &str = r#"
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t pread64(int file, void *buffer, size_t len, off64_t offset) {
    char link[64], path[4096] = "", text[256];
    ssize_t bytes = syscall(SYS_pread64, file, buffer, len, offset);
    int control = bytes > 0 ? open(CONTROL, O_RDONLY) : -1;
    if (control < 0) return bytes;
    ssize_t text_len = read(control, text, sizeof text);
    close(control);
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    int is_store = readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/state.redb");
    if (!is_store || text_len <= 0 || !memmem(buffer, bytes, text, text_len)) return bytes;
    errno = EIO;
    return -1;
}
"#;

/// A fault of all servers that start with [`BadSector::wrapper`].
pub struct BadSector(TempDir);

impl BadSector {
    /// Builds the library. No read fails yet.
    pub fn new() -> anyhow::Result<Self> {
        let folder = tempfile::tempdir()?;
        fs::write(folder.path().join("fault.c"), SOURCE)?;
        let mut compiler = Command::new("cc");
        compiler
            .current_dir(&folder)
            .args(["-Wall", "-shared", "-fPIC", "-o", "fault.so", "fault.c"]);
        let built = compiler.arg(format!("-DCONTROL={:?}", folder.path().join("text"))).output()?;
        ensure!(built.status.success(), "{built:?}");
        Ok(Self(folder))
    }

    pub fn wrapper(&self) -> Vec<String> {
        vec!["env".to_owned(), format!("LD_PRELOAD={}", self.0.path().join("fault.so").display())]
    }

    /// Makes the pages that contain `text` unreadable.
    pub fn begin(&self, text: &str) -> std::io::Result<()> {
        fs::write(self.0.path().join("text"), text)
    }

    pub fn end(&self) -> std::io::Result<()> {
        fs::remove_file(self.0.path().join("text"))
    }
}

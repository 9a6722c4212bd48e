//! Mounts a small disk in a mount namespace of its own.

use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::Context as _;
use tempfile::TempDir;

use super::locate;

/// A small file system in memory. Dropping it unmounts it.
pub struct Disk {
    holder: Child,
    pub root: PathBuf,
    _mount_point: TempDir,
}

impl Disk {
    /// Mounts a disk. Returns `None` if this user may not mount a file system.
    pub fn mount(size_mib: u32) -> anyhow::Result<Option<Disk>> {
        let mount_point = tempfile::tempdir()?;
        // The holder of the mount ends when its standard input is closed.
        let script =
            format!("mount -t tmpfs -o size={size_mib}m none \"$0\" && echo ready && exec cat");
        let mut holder = Command::new("unshare")
            .args(["--map-root-user", "--mount", "sh", "-c", &script])
            .arg(mount_point.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot run unshare")?;
        let mut line = String::new();
        let stdout = holder.stdout.take().context("stdout is piped")?;
        BufReader::new(stdout).read_line(&mut line)?;
        if line != "ready\n" {
            holder.wait()?;
            locate::say("skipped: small disk: this user may not mount a file system");
            return Ok(None);
        }
        let relative = mount_point.path().strip_prefix("/")?;
        let root = PathBuf::from(format!("/proc/{}/root", holder.id())).join(relative);
        Ok(Some(Disk { holder, root, _mount_point: mount_point }))
    }

    /// Fills the disk, except for `free_mib`. Replaces the filler of an earlier call.
    pub fn leave_free(&self, free_mib: u64) -> anyhow::Result<()> {
        let filler = std::fs::File::create(self.filler())?;
        let space = rustix::fs::statvfs(&self.root)?;
        let bytes = space.f_bavail * space.f_frsize - (free_mib << 20);
        Ok(rustix::fs::fallocate(filler, rustix::fs::FallocateFlags::empty(), 0, bytes)?)
    }

    /// Returns the file of [`Disk::leave_free`].
    pub fn filler(&self) -> PathBuf {
        self.root.join("filler")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Both fail only if the process has ended already.
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

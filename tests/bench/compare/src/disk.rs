//! Measures the disk itself: the latency of a small durable write, and the bytes that the kernel wrote to it.

use std::fs::File;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, ensure};

use super::statistics::Spread;

const BATCHES: u64 = 5;
const WRITES_PER_BATCH: u64 = 100;
const WRITE_BYTES: u64 = 512;
/// The file is larger than the test needs and filled in advance, like a prepared segment of a log.
const FILE_BYTES: usize = 4 << 20;
/// The unit of the kernel's counters, whatever sectors the device has.
const SECTOR_BYTES: u64 = 512;

/// Returns the median time in microseconds of a write of 512 bytes with its `fdatasync` in this folder.
///
/// The fastest of five batches counts, because other programs may use the disk as well.
pub fn fdatasync_p50_us(folder: &Path) -> anyhow::Result<f64> {
    let path = folder.join("fdatasync");
    let file = File::options().create(true).truncate(true).write(true).open(&path)?;
    file.write_all_at(&vec![0; FILE_BYTES], 0)?;
    file.sync_all()?;
    let mut fastest_us = f64::INFINITY;
    for batch in 0..BATCHES {
        fastest_us = fastest_us.min(batch_p50_us(&file, batch * WRITES_PER_BATCH)?);
    }
    std::fs::remove_file(&path)?;
    Ok(fastest_us)
}

/// Flushes the file system of a folder, and returns the bytes written to its block device since the machine started.
///
/// `/proc/PID/io` would be wrong: it counts whole pages of the cache. Such a page can have 2 MiB, of which a put
/// changes 4 KiB.
pub fn device_written_bytes(folder: &Path) -> anyhow::Result<u64> {
    let synced = Command::new("sync").arg("-f").arg(folder).status()?;
    ensure!(synced.success(), "sync -f {} failed", folder.display());
    let device = std::fs::metadata(folder)?.dev();
    let (major, minor) = (major_of(device), minor_of(device));
    let path = format!("/sys/dev/block/{major}:{minor}/stat");
    let text = std::fs::read_to_string(&path).with_context(|| {
        format!(
            "cannot read the counters of the disk below {} ({path}): set TMPDIR to a folder on a block device",
            folder.display()
        )
    })?;
    sectors_written(&text)
        .map(|sectors| sectors * SECTOR_BYTES)
        .with_context(|| format!("an unexpected form of {path}: {text:?}"))
}

fn sectors_written(stat: &str) -> Option<u64> {
    stat.split_ascii_whitespace().nth(6)?.parse().ok()
}

/// Does the same as `major` of glibc.
fn major_of(device: u64) -> u64 {
    (device >> 32) & 0xffff_f000 | (device >> 8) & 0xfff
}

/// Does the same as `minor` of glibc.
fn minor_of(device: u64) -> u64 {
    (device >> 12) & 0xffff_ff00 | device & 0xff
}

fn batch_p50_us(file: &File, first: u64) -> anyhow::Result<f64> {
    let record = [1; WRITE_BYTES as usize];
    let mut times_us = Vec::new();
    for number in first..first + WRITES_PER_BATCH {
        let start = Instant::now();
        file.write_all_at(&record, number * WRITE_BYTES)?;
        file.sync_data()?;
        times_us.push(start.elapsed().as_secs_f64() * 1e6);
    }
    Ok(Spread::of(&times_us).map_or(f64::NAN, |spread| spread.median))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_numbers_split_as_in_glibc() {
        assert_eq!((major_of(0xfe01), minor_of(0xfe01)), (254, 1));
        assert_eq!((major_of(0x1_0003_0001), minor_of(0x0010_0002)), (0x300, 0x102));
    }

    #[test]
    fn written_sectors_are_the_seventh_word() {
        assert_eq!(sectors_written("  10 0 20 1 30 2 40 5 0 9 9\n"), Some(40));
        assert_eq!(sectors_written("10 0"), None);
    }
}

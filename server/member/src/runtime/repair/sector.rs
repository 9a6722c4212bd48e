//! Distinguishes a bad sector from a disk that fails as a whole, or only for a moment.
//!
//! ```text
//! read the bytes again            success: the error has passed
//! write, sync and read a probe    failure: the disk fails as a whole
//! read the bytes once more        failure: a bad sector
//! ```
//!
//! A single outage cannot fail both reads and spare the probe. A wrong verdict is still possible, but costs only a repair.

use std::io;
use std::ops::Range;

use quorate_storage::fs::{OpenMode, is_storage_full};
use quorate_storage::recovery::Setup;
use quorate_storage::state::may_be_bad_sector;

/// The most bytes of one read. A corrupt page number can name gigabytes.
const READ_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug)]
pub(super) enum Examined {
    Readable,
    DiskFails,
    /// The text names the file and the error.
    BadSector(String),
}

/// Examines the `bytes` of the state store, whose read has failed.
pub(super) fn examine(setup: &Setup, bytes: &Range<u64>) -> Examined {
    let path = setup.data_dir.join("member/state.redb");
    // The page cache reads larger parts, so it can also fail for a bad sector next to the bytes.
    let (Ok(direct), Ok(cached)) =
        (setup.fs.open_direct(&path), setup.fs.open(&path, OpenMode::Existing))
    else {
        return Examined::DiskFails;
    };
    let read_error = || {
        let read = |offset: u64| {
            let mut buffer = vec![0; (bytes.end - offset).min(READ_BYTES_MAX) as usize];
            direct.read_at(offset, &mut buffer).and_then(|()| cached.read_at(offset, &mut buffer))
        };
        // After a rewrite, the file may end earlier.
        let result = bytes.clone().step_by(READ_BYTES_MAX as usize).try_for_each(read);
        result.err().filter(may_be_bad_sector)
    };
    if read_error().is_none() {
        return Examined::Readable;
    }
    if probe(setup).is_err_and(|error| !is_storage_full(&error)) {
        return Examined::DiskFails;
    }
    read_error().map_or(Examined::Readable, |error| {
        Examined::BadSector(format!(
            "cannot read {} at byte {}: {error}",
            path.display(),
            bytes.start
        ))
    })
}

fn probe(setup: &Setup) -> io::Result<()> {
    let path = setup.data_dir.join("member/probe");
    let mut block = [1; 4096];
    let file = setup.fs.open(&path, OpenMode::Create)?;
    file.write_at(0, &block)?;
    file.sync_data()?;
    setup.fs.open_direct(&path)?.read_at(0, &mut block)?;
    setup.fs.remove_file(&path)
}

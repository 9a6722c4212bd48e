//! The file system of the operating system.
//!
//! Only their owner can access new folders (0700) and new files (0600). Locks use `flock`, so the kernel
//! releases them when the process ends, even after a crash.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::unix::fs::{
    DirBuilderExt as _, FileExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_base::platform;
use rustix::fs::FlockOperation;
use rustix::io::{pwritev, retry_on_intr};

use super::data_dir::parent;
use super::free_space::FreeSpace;
use super::fs::{File, FileSystem, OpenMode};

const FOLDER_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;
const OTHERS: u32 = 0o077;

#[derive(Clone, Copy, Debug, Default)]
pub struct OsFs;

/// Returns whether users other than the owner can read, write or enter `path`.
///
/// A data dir contains all secrets of the cluster.
///
/// # Errors
/// If the permissions of `path` cannot be read.
pub fn is_open_to_others(path: &Path) -> io::Result<bool> {
    Ok(fs::metadata(path)?.permissions().mode() & OTHERS != 0)
}

impl FileSystem for OsFs {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).mode(FILE_MODE);
        match mode {
            OpenMode::Existing => {}
            OpenMode::Create => {
                options.create(true).truncate(false);
            }
            OpenMode::CreateNew => {
                options.create_new(true);
            }
        }
        Ok(Box::new(OsFile(options.open(path)?)))
    }

    fn open_direct(&self, path: &Path) -> io::Result<Box<dyn File>> {
        match platform::open_direct(path)? {
            Some(file) => Ok(Box::new(DirectFile(file))),
            None => open_read_only(path),
        }
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(FILE_MODE)
            .open(path)?;
        rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        // People delete lock files, and NFS shares no locks of folders between machines. So lock both.
        let folder = fs::File::open(or_here(parent(path)))?;
        rustix::fs::flock(&folder, FlockOperation::NonBlockingLockExclusive)?;
        Ok(Box::new((file, folder)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_empty_dir(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(FOLDER_MODE).create(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let mut names = fs::read_dir(or_here(path))?
            .map(|entry| Ok(PathBuf::from(entry?.file_name())))
            .collect::<io::Result<Vec<_>>>()?;
        names.sort();
        Ok(names)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        fs::File::open(or_here(path))?.sync_all()
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        fs::exists(path)
    }

    fn free_space(&self, path: &Path) -> io::Result<FreeSpace> {
        let stat = rustix::fs::statvfs(or_here(path))?;
        Ok(FreeSpace {
            free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
            total_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
        })
    }
}

/// Verifies that this process may change a file or a directory, without changing it.
pub fn check_writable(path: &Path) -> io::Result<()> {
    use rustix::fs::{Access, AtFlags, CWD, accessat};
    Ok(accessat(CWD, path, Access::WRITE_OK, AtFlags::EACCESS)?)
}

/// Returns `.` for an empty path. A file name without a folder has an empty path as its parent.
fn or_here(path: &Path) -> &Path {
    if path.as_os_str().is_empty() { Path::new(".") } else { path }
}

/// Opens a file that this process never changes, such as a backup.
///
/// # Errors
/// As [`std::fs::File::open`].
pub fn open_read_only(path: &Path) -> io::Result<Box<dyn File>> {
    Ok(Box::new(OsFile(fs::File::open(path)?)))
}

/// A file that is open for reading with `O_DIRECT`.
struct DirectFile(fs::File);

impl File for DirectFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        // Direct I/O needs an offset, a length and an address that are multiples of the block size.
        let block_bytes = rustix::param::page_size();
        let skipped = (offset % block_bytes as u64) as usize;
        let needed = skipped + buffer.len();
        let aligned_len = needed.next_multiple_of(block_bytes);
        let mut memory = vec![0; aligned_len + block_bytes];
        let padding = memory.as_ptr().align_offset(block_bytes);
        let blocks = &mut memory[padding..][..aligned_len];

        let mut done = 0;
        while done < needed {
            let at = offset - skipped as u64 + done as u64;
            match self.0.read_at(&mut blocks[done..], at) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => done += read?,
            }
        }
        buffer.copy_from_slice(&blocks[skipped..needed]);
        Ok(())
    }

    fn write_at(&self, _offset: u64, _data: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn set_len(&self, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }
}

struct OsFile(fs::File);

impl File for OsFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }

    fn read_cached_at(&self, offset: u64, buffer: &mut [u8]) -> bool {
        platform::read_cached_at(&self.0, offset, buffer)
    }

    fn prefetch(&self, range: Range<u64>) -> bool {
        platform::prefetch(&self.0, range)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write_all_at(data, offset)
    }

    fn write_parts_at(&self, mut offset: u64, mut parts: &mut [IoSlice<'_>]) -> io::Result<()> {
        // Skips empty parts, so that a write of no bytes is a failure.
        IoSlice::advance_slices(&mut parts, 0);
        while !parts.is_empty() {
            let written = retry_on_intr(|| pwritev(&self.0, parts, offset))?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            offset += written as u64;
            IoSlice::advance_slices(&mut parts, written);
        }
        Ok(())
    }

    fn start_writeback(&self) {
        platform::start_writeback(&self.0);
    }

    fn write_back(&self, range: Range<u64>) -> io::Result<Option<Duration>> {
        let began = Instant::now();
        Ok(platform::write_back(&self.0, range)?.then(|| began.elapsed()))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn release_cache(&self, range: Range<u64>) {
        platform::release_cache(&self.0, range);
    }

    fn allocate(&self, len: u64) -> bool {
        platform::allocate(&self.0, len)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_owner_can_access_new_files() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("a/b");
        OsFs.create_dir_all(&folder).unwrap();
        OsFs.open(&folder.join("file"), OpenMode::CreateNew).unwrap();
        for path in [dir.path().join("a"), folder.clone(), folder.join("file")] {
            assert!(!is_open_to_others(&path).unwrap(), "{}", path.display());
        }
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o750)).unwrap();
        assert!(is_open_to_others(&folder).unwrap());
    }

    #[test]
    fn parts_may_exceed_one_system_call() {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let content = Vec::from_iter((0..20_000_u32).map(|at| (at % 251) as u8));
        let mut parts = Vec::from_iter(content.chunks(7).map(IoSlice::new));
        OsFs.open(&path, OpenMode::Existing).unwrap().write_parts_at(0, &mut parts).unwrap();
        assert_eq!(fs::read(&path).unwrap(), content);
    }

    #[test]
    fn direct_reads_need_no_alignment() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let content = Vec::from_iter((0..20_000_u32).map(|at| (at % 251) as u8));
        fs::write(&file, &content).unwrap();
        let direct = OsFs.open_direct(file.path()).unwrap();
        for range in [0..0, 0..320, 4096..8192, 4000..12_801, 19_999..20_000] {
            let mut buffer = vec![0; range.len()];
            direct.read_at(range.start as u64, &mut buffer).unwrap();
            assert_eq!(buffer, content[range]);
        }
        assert!(direct.read_at(19_999, &mut [0; 2]).is_err());
    }

    #[test]
    fn lock_is_exclusive_until_it_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let held = OsFs.lock(&path).unwrap();
        let refused = OsFs.lock(&path).map(|_| ()).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::WouldBlock);
        fs::remove_file(&path).unwrap();
        let refused = OsFs.lock(&path).map(|_| ()).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::WouldBlock, "the file was deleted");
        drop(held);
        OsFs.lock(&path).unwrap();
    }

    #[test]
    fn writes_extend_files_but_reads_do_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        assert_eq!(
            OsFs.open(&path, OpenMode::Existing).map(|_| ()).unwrap_err().kind(),
            io::ErrorKind::NotFound
        );
        let file = OsFs.open(&path, OpenMode::Create).unwrap();
        assert_eq!(
            OsFs.open(&path, OpenMode::CreateNew).map(|_| ()).unwrap_err().kind(),
            io::ErrorKind::AlreadyExists
        );
        file.write_at(3, b"abc").unwrap();
        file.sync_data().unwrap();
        let mut buffer = [9; 6];
        file.read_at(0, &mut buffer).unwrap();
        assert_eq!(&buffer, b"\0\0\0abc");
        assert_eq!(file.read_at(1, &mut buffer).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        file.set_len(2).unwrap();
        assert_eq!(file.len().unwrap(), 2);
        OsFs.sync_dir(dir.path()).unwrap();
        assert_eq!(OsFs.read_dir(dir.path()).unwrap(), [PathBuf::from("file")]);
        let space = OsFs.free_space(dir.path()).unwrap();
        assert!(0 < space.free_bytes && space.free_bytes <= space.total_bytes);
    }
}

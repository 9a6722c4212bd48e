//! Remembers the requests to leave the cluster that a member has found needless.
//!
//! The request itself may be on a read-only volume, so an empty file in `member` marks it. The name of that file is the
//! whole record: it cannot be torn, and needs no data block of a full disk. Releases before 0.3 ignore the file.
//!
//! A member keeps several marks, because an earlier request may reappear, as when `recover-id` is missing for a while.

use std::path::{Path, PathBuf};

use super::{DataDir, DataDirError, list, remove};
use crate::fs::{OpenMode, SharedFs};

/// A file has this prefix, the name of its mark, a dot, and a number that orders the marks by age.
const PREFIX: &str = "recover-spent-";
/// A new mark replaces the oldest beyond this number.
const MARKS_MAX: usize = 32;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Mark {
    number: u64,
    name: String,
    file: PathBuf,
}

impl DataDir {
    /// Returns the names of the spent requests in the data dir at `path`, the oldest first.
    ///
    /// # Errors
    /// If the disk fails. The member must not obey a request then.
    pub fn spent_requests(fs: &SharedFs, path: &Path) -> Result<Vec<String>, DataDirError> {
        Ok(marks(fs, path)?.into_iter().map(|mark| mark.name).collect())
    }

    /// Durably adds `name` to the spent requests.
    ///
    /// # Errors
    /// If the disk fails. The request may still be open then.
    pub fn spend_request(fs: &SharedFs, path: &Path, name: &str) -> Result<(), DataDirError> {
        let marks = marks(fs, path)?;
        let number = marks.last().map_or(0, |newest| newest.number.saturating_add(1));
        let file = path.join("member").join(format!("{PREFIX}{name}.{number}"));
        fs.open(&file, OpenMode::Create).map_err(DataDirError::io("create", &file))?;
        sync(fs, path)?;
        marks.iter().rev().skip(MARKS_MAX - 1).try_for_each(|old| remove(fs, &old.file))
    }

    /// Durably forgets the spent requests whose name `matches`.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn forget_requests(
        fs: &SharedFs,
        path: &Path,
        matches: impl Fn(&str) -> bool,
    ) -> Result<(), DataDirError> {
        for mark in marks(fs, path)?.iter().filter(|mark| matches(&mark.name)) {
            remove(fs, &mark.file)?;
            sync(fs, path)?;
        }
        Ok(())
    }
}

/// Returns the marks, the oldest first.
fn marks(fs: &SharedFs, path: &Path) -> Result<Vec<Mark>, DataDirError> {
    let member = path.join("member");
    let parse = |file: &PathBuf| {
        let (name, number) = file.to_str()?.strip_prefix(PREFIX)?.rsplit_once('.')?;
        Some(Mark { number: number.parse().ok()?, name: name.to_owned(), file: member.join(file) })
    };
    let mut marks: Vec<Mark> = list(fs, &member)?.iter().filter_map(parse).collect();
    marks.sort();
    Ok(marks)
}

fn sync(fs: &SharedFs, path: &Path) -> Result<(), DataDirError> {
    let member = path.join("member");
    fs.sync_dir(&member).map_err(DataDirError::io("sync", &member))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::os_fs::OsFs;

    #[test]
    fn only_the_oldest_marks_are_dropped() {
        let folder = tempfile::tempdir().unwrap();
        let fs: SharedFs = Arc::new(OsFs);
        std::fs::create_dir(folder.path().join("member")).unwrap();
        let names: Vec<String> = (0..MARKS_MAX + 2).rev().map(|id| format!("7-id-{id}")).collect();
        names.iter().for_each(|name| DataDir::spend_request(&fs, folder.path(), name).unwrap());
        assert_eq!(DataDir::spent_requests(&fs, folder.path()).unwrap(), names[2..]);
    }
}

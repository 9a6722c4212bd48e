//! Remembers the request to leave the cluster that a member has found needless.
//!
//! The request itself may be on a read-only volume, so an empty file in `member` marks it. The name of that file is the
//! whole record: it cannot be torn, and needs no data block of a full disk. Releases before 0.3 ignore the file.

use std::path::Path;

use super::{DataDir, DataDirError, list, remove};
use crate::storage::fs::{OpenMode, SharedFs};

const PREFIX: &str = "recover-spent-";

impl DataDir {
    /// Returns the names of the spent requests in the data dir at `path`. Only a crash leaves more than one.
    ///
    /// # Errors
    /// If the disk fails. The member must not obey a request then.
    pub fn spent_requests(fs: &SharedFs, path: &Path) -> Result<Vec<String>, DataDirError> {
        let files = list(fs, &path.join("member"))?;
        let names = files.iter().filter_map(|file| file.to_str()?.strip_prefix(PREFIX));
        Ok(names.map(str::to_owned).collect())
    }

    /// Durably makes `name` the only spent request, or forgets all with `None`.
    ///
    /// # Errors
    /// If the disk fails. The request may still be open then.
    pub fn set_spent_request(
        fs: &SharedFs,
        path: &Path,
        name: Option<&str>,
    ) -> Result<(), DataDirError> {
        let member = path.join("member");
        let marker = |name: &str| member.join(format!("{PREFIX}{name}"));
        let sync = || fs.sync_dir(&member).map_err(DataDirError::io("sync", &member));
        if let Some(marker) = name.map(marker) {
            fs.open(&marker, OpenMode::Create).map_err(DataDirError::io("create", &marker))?;
            sync()?;
        }
        for former in Self::spent_requests(fs, path)? {
            if Some(former.as_str()) != name {
                remove(fs, &marker(&former))?;
                sync()?;
            }
        }
        Ok(())
    }
}

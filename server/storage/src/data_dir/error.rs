//! Why a data dir cannot be used, and the exit code for each reason.

use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

use crate::wal::WalError;

/// The exit codes of a member, one for each reason.
pub mod exit {
    use quorate_proto::member_exit;

    /// The setting names a folder inside a data dir of Quorate. Nothing is lost.
    pub const SETTING: u8 = 1;
    /// Another process uses the data dir.
    pub(crate) const LOCKED: u8 = 10;
    /// The folder is a data dir of etcd, or is inside one.
    pub const ETCD: u8 = 11;
    /// The state store belongs to another data dir.
    pub const OTHER_CLUSTER: u8 = 12;
    /// A newer version wrote the data dir, a command or a table, or another version wrote the state store.
    pub const NEWER_FORMAT: u8 = member_exit::NEWER_FORMAT;
    /// The identity of the data dir is damaged or missing.
    pub(crate) const IDENTITY_DAMAGED: u8 = member_exit::IDENTITY_DAMAGED;
    /// The path is not a folder.
    pub(crate) const NOT_A_FOLDER: u8 = 16;
    /// The process has no permission for the data dir.
    pub const NO_PERMISSION: u8 = 17;
    /// The log is missing, or a restore has not succeeded.
    pub const LOG_ABSENT: u8 = member_exit::LOG_ABSENT;
    /// The log belongs to another data dir.
    pub(crate) const LOG_FOREIGN: u8 = 19;
    /// The disk is full, or failed.
    pub const DISK: u8 = 20;
    /// The log is damaged.
    pub const LOG_DAMAGED: u8 = member_exit::LOG_DAMAGED;
    /// The state store is damaged, or an entry of the log cannot be applied.
    pub const STATE_DAMAGED: u8 = member_exit::STATE_DAMAGED;
    /// The member was removed from the cluster.
    pub const REMOVED: u8 = member_exit::REMOVED;
    /// The member has lost the data that it had in this cluster.
    pub const DATA_LOST: u8 = member_exit::DATA_LOST;

    /// Returns the remedy for all errors with this exit code. Its first step keeps the data, which may be the last copy.
    pub fn remedy(code: u8) -> Option<&'static str> {
        match code {
            DISK => Some(
                "keep the data directory: free disk space or repair the cause, then restart the member",
            ),
            IDENTITY_DAMAGED => Some(
                "keep the data directory; if the file is lost, replace the member or restore a backup, in a new directory",
            ),
            STATE_DAMAGED => Some(
                "keep the data directory, and save its readable keys with `quorate snapshot save --data-dir DIR FILE`; \
                 then start the peers and this member, so that they repair it; if that fails, replace the member if \
                 the others have a quorum, or else restore FILE or a backup into a new directory with \
                 `quorate snapshot restore`",
            ),
            LOG_ABSENT | LOG_DAMAGED => Some(
                "keep the data directory, and save its readable keys with `quorate snapshot save --data-dir DIR FILE`; \
                 then replace the member if the others have a quorum, or else restore FILE or a backup into a new \
                 directory with `quorate snapshot restore`",
            ),
            _ => None,
        }
    }
}

/// Why a data dir cannot be used.
#[derive(Debug, Error)]
pub enum DataDirError {
    /// Another process holds the lock.
    #[error(
        "{} is in use by a running process; stop that process, or choose another folder with {flag}",
        path.display()
    )]
    Locked {
        path: PathBuf,
        /// The flag that names the folder.
        flag: &'static str,
    },
    /// The folder is a data dir of etcd.
    #[error(
        "{} is a data directory of etcd; stop all members of etcd, and convert it with `quorate migrate` or \
         --quorate-migrate. Or choose another --data-dir, and copy the keys with `etcdctl make-mirror`",
        path.display()
    )]
    Etcd { path: PathBuf },
    /// The folder is the `member` folder in a data dir of etcd.
    #[error(
        "{} seems to be a part of {}, a data directory of etcd; set --data-dir to that directory and convert \
         it with `quorate migrate`, or choose another folder",
        path.display(),
        above.display()
    )]
    InsideEtcd {
        path: PathBuf,
        /// The data dir that contains the folder.
        above: PathBuf,
    },
    /// The folder is the `member` folder in a data dir of Quorate.
    #[error(
        "{} is a part of {}, a data directory of Quorate; set --data-dir to that directory, or to another \
         folder",
        path.display(),
        above.display()
    )]
    InsideOwn {
        path: PathBuf,
        /// The data dir that contains the folder.
        above: PathBuf,
    },
    /// A newer version wrote the data dir.
    #[error(
        "{} has format {found}, but this version only reads formats up to {known}; start the version that \
         wrote it, or a newer one",
        path.display()
    )]
    NewerFormat {
        path: PathBuf,
        /// The format of the data dir.
        found: u64,
        /// The newest format that this version reads.
        known: u64,
    },
    /// A file that identifies the data dir is damaged or missing.
    #[error(
        "cannot use {}: {what}; put the original file back",
        path.display()
    )]
    IdentityDamaged { path: PathBuf, what: String },
    /// The path or one of its parents is a file.
    #[error("{} is not a folder; choose a folder with {flag}", path.display())]
    NotAFolder {
        path: PathBuf,
        /// The flag that names the folder.
        flag: &'static str,
    },
    /// The process cannot read or write the path.
    #[error(
        "no permission for {}; create the data directory for the user of this process, or use `chown -R`",
        path.display()
    )]
    NoPermission { path: PathBuf },
    /// The process cannot enter a folder that would contain the path.
    #[error(
        "cannot use {}: the user of this process may not enter {}; if that directory holds the data, as after a restore \
         by root, give it to this user with `chown -R`; otherwise choose another --data-dir",
        path.display(),
        above.display()
    )]
    Forbidden { path: PathBuf, above: PathBuf },
    /// A restore has failed, was killed, or still runs.
    #[error(
        "`quorate snapshot restore` has not completed {}, so this member would have no keys; run the restore again, \
         or put the former data in the place of this directory or of its `member`. To start without any keys on \
         purpose, delete {}",
        path.display(),
        Vec::from_iter(remains.iter().map(|path| path.to_string_lossy())).join(" and ")
    )]
    RestoreUnfinished {
        path: PathBuf,
        /// All that prevents an empty start.
        remains: Vec<PathBuf>,
    },
    /// The data dir is complete, but has no log.
    #[error(
        "there is no log in {}, but the member is not new; set --wal-dir to the folder of its log",
        path.display()
    )]
    LogAbsent { path: PathBuf },
    /// The `member` folder of a data dir under automation is gone.
    #[error(
        "{0}/member has no data, but a member ran here; put that directory back, or move {0}/identity.json aside to start \
         without data",
        path.display()
    )]
    MemberDeleted { path: PathBuf },
    /// The `member` folder of a data dir under automation is not the one that last ran there.
    #[error(
        "{0}/member is not the member that last ran here; put the original back, or move {0}/identity.json aside to start \
         this one",
        path.display()
    )]
    MemberReplaced { path: PathBuf },
    /// Another program has deleted or replaced the files of a running member.
    #[error(
        "files in {} were deleted or replaced while this member used them; if they were moved, \
         move them back and restart the member",
        path.display()
    )]
    Deleted { path: PathBuf },
    /// The log belongs to another data dir.
    #[error(
        "the log in {} belongs to {found}, not to this data directory; set --wal-dir to the right folder, \
         or to an empty folder for a new member; a `member` directory of release 0.1 needs its own identity.json",
        path.display()
    )]
    LogForeign {
        path: PathBuf,
        /// The owner of the log.
        found: String,
    },
    /// The disk is full, or failed.
    #[error("cannot {operation} {}: {error}", path.display())]
    Io { operation: &'static str, path: PathBuf, error: io::Error },
}

impl DataDirError {
    /// Returns the exit code with which the process ends.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Locked { .. } => exit::LOCKED,
            Self::Etcd { .. } | Self::InsideEtcd { .. } => exit::ETCD,
            Self::InsideOwn { .. } => exit::SETTING,
            Self::NewerFormat { .. } => exit::NEWER_FORMAT,
            Self::IdentityDamaged { .. } => exit::IDENTITY_DAMAGED,
            Self::NotAFolder { .. } => exit::NOT_A_FOLDER,
            Self::NoPermission { .. } | Self::Forbidden { .. } => exit::NO_PERMISSION,
            Self::LogAbsent { .. }
            | Self::MemberDeleted { .. }
            | Self::RestoreUnfinished { .. } => exit::LOG_ABSENT,
            Self::Deleted { .. } => exit::STATE_DAMAGED,
            Self::LogForeign { .. } | Self::MemberReplaced { .. } => exit::LOG_FOREIGN,
            Self::Io { .. } => exit::DISK,
        }
    }

    pub(super) fn io(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |error| {
            let path = path.to_owned();
            match error.kind() {
                io::ErrorKind::PermissionDenied => match forbidden_folder(&path) {
                    Some(above) => Self::Forbidden { path, above },
                    None => Self::NoPermission { path },
                },
                io::ErrorKind::NotADirectory => Self::NotAFolder { path, flag: "--data-dir" },
                _ => Self::Io { operation, path, error },
            }
        }
    }
}

/// Returns the folder above `path` that the process may see but not enter.
fn forbidden_folder(path: &Path) -> Option<PathBuf> {
    let is_denied = |path: &Path| {
        std::fs::symlink_metadata(path)
            .is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
    };
    let above = path.ancestors().find(|above| !is_denied(above))?;
    (above != path).then(|| above.to_owned())
}

impl WalError {
    /// Returns the exit code with which the process ends.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Io { .. } | Self::Poisoned { .. } => exit::DISK,
            Self::Corrupt { .. } | Self::TooShort { .. } | Self::Lost { .. } => exit::LOG_DAMAGED,
            Self::Newer { .. } => exit::NEWER_FORMAT,
            Self::Absent { .. } => exit::LOG_ABSENT,
            Self::Present { .. } => exit::LOG_FOREIGN,
        }
    }
}

//! Distinguishes panics of redb on a damaged file from panics that are bugs.
//!
//! redb trusts the pages that it reads. If an offset in a page is wrong, redb may panic, although the cause is
//! a damaged file and not a bug.
//!
//! So `catching` turns such a panic into an error, and the panic hook of the process lets it pass: see [`is_caught`].
//! While it unwinds, redb commits nothing, and the store accepts no call after a failed flush.
//!
//! A second panic during the unwinding cannot be caught. For that case, each caller of redb first calls `enter` with the
//! path of the file. The hook gets the damaged file from [`of_file`], and restarts the process for a repair, or ends it.

use std::cell::Cell;
use std::io;
use std::mem::ManuallyDrop;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::error::Fault;
use super::open::is_part;
use crate::data_dir::exit;

thread_local! {
    /// The file that this thread accesses through redb.
    static FILE: Cell<Option<Arc<Path>>> = const { Cell::new(None) };
    static IS_CATCHING: Cell<bool> = const { Cell::new(false) };
    static IS_LOOKUP: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work`, which calls redb. A panic of redb becomes an error.
pub(super) fn catching<T, E: From<Fault>>(work: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
    catch(false, work)
}

/// Runs a lookup in a read transaction as [`catching`] does. An unreadable page fails only this lookup.
///
/// An error of the back end would fail the database for good. So the back end unwinds instead, which `cached` shows to be safe.
pub(super) fn lookup<T>(work: impl FnOnce() -> Result<T, Fault>) -> Result<T, Fault> {
    catch(cfg!(panic = "unwind"), work)
}

fn catch<T, E: From<Fault>>(is_lookup: bool, work: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
    let was_catching = IS_CATCHING.replace(cfg!(panic = "unwind"));
    let was_lookup = IS_LOOKUP.replace(is_lookup);
    let result = catch_unwind(AssertUnwindSafe(work));
    IS_CATCHING.set(was_catching);
    IS_LOOKUP.set(was_lookup);
    result.unwrap_or_else(|payload| {
        let message = payload.downcast_ref::<String>().map(String::as_str);
        if let Some(message) = message.or_else(|| payload.downcast_ref::<&str>().copied()) {
            let line = message.lines().next().unwrap_or_default();
            return Err(Fault::Damaged(format!("redb cannot read it: {line}")).into());
        }
        match payload.downcast::<io::Error>() {
            Ok(error) => Err(Fault::from(redb::StorageError::Io(*error)).into()),
            Err(other) => resume_unwind(other),
        }
    })
}

/// Drops a value of redb while the stack unwinds, so that it commits nothing. The panic hook does not run.
pub(super) fn drop_unwinding<T>(value: T) {
    if cfg!(panic = "unwind") && !std::thread::panicking() {
        let _ = catch_unwind(AssertUnwindSafe(move || {
            let _dropped = value;
            resume_unwind(Box::new(()))
        }));
    }
}

/// Runs `work` on a cursor of a write transaction, and leaks that cursor if redb panics.
///
/// Its destructor would read the same corrupt page, and panic again. The failed flush ends the process, and so the leak.
pub(super) fn leaking_on_panic<C, T>(cursor: C, work: impl FnOnce(&mut C) -> T) -> (C, T) {
    let mut cursor = ManuallyDrop::new(cursor);
    let result = work(&mut cursor);
    (ManuallyDrop::into_inner(cursor), result)
}

/// Ends the running [`lookup`] with the error of a read. Returns the error if no lookup runs.
pub(super) fn end_lookup(error: io::Error) -> io::Error {
    if IS_LOOKUP.get() {
        resume_unwind(Box::new(error));
    }
    error
}

/// Returns whether the store turns this panic into an error. Only the panic hook may call this function, and only once.
pub fn is_caught(panic: &PanicHookInfo<'_>) -> bool {
    let is_own = panic.location().is_none_or(|location| location.file().starts_with(own_folder()));
    !is_own && IS_CATCHING.replace(false)
}

/// Marks this thread as a user of redb until the value is dropped.
pub(super) struct FileScope {
    outer: Option<Arc<Path>>,
}

/// Declares that this thread accesses the file at `path` through redb.
pub(super) fn enter(path: &Arc<Path>) -> FileScope {
    FileScope { outer: FILE.replace(Some(path.clone())) }
}

impl Drop for FileScope {
    fn drop(&mut self) {
        // If the thread is ending, the variable may be gone already.
        let _ = FILE.try_with(|file| file.set(self.outer.take()));
    }
}

/// A damaged file on which redb panicked. The process ends with the text of this error and its
/// [`exit_code`](Self::exit_code).
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DamagedFile {
    /// The state store.
    #[error(
        "cannot read the state store {}: the file is damaged: {reason}",
        path.display()
    )]
    Store {
        path: PathBuf,
        /// The message and the location of the panic.
        reason: String,
    },
    /// The copy that a rewrite makes of the state store.
    #[error(
        "cannot read {}, a copy of the state store: the file is damaged: {reason}; start the member again: \
         the state store itself is intact",
        path.display()
    )]
    Copy {
        path: PathBuf,
        /// The message and the location of the panic.
        reason: String,
    },
}

impl DamagedFile {
    fn new(path: &Path, reason: String) -> Self {
        let path = path.to_owned();
        if is_part(&path) { Self::Copy { path, reason } } else { Self::Store { path, reason } }
    }

    /// Returns the exit code with which the process ends.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Store { .. } => exit::STATE_DAMAGED,
            Self::Copy { .. } => exit::DISK,
        }
    }
}

/// Returns the damaged file if redb panicked. Only the panic hook may call this function, and only once.
pub fn of_file(panic: &PanicHookInfo<'_>) -> Option<DamagedFile> {
    let path = FILE.try_with(Cell::take).ok()??;
    let location = panic.location()?;
    // If redb calls our code and this code panics, the panic is a bug.
    if location.file().starts_with(own_folder()) {
        return None;
    }
    let message = panic.payload_as_str().unwrap_or("no message");
    let message = message.lines().next().unwrap_or_default();
    Some(DamagedFile::new(&path, format!("redb cannot read it at {location}: {message}")))
}

/// Returns the directory of all crates of the server, as it appears in the locations of panics.
///
/// It must cover more than this crate: a scan runs the code of other crates inside [`catching`], and their bugs would
/// otherwise pass for a corrupt file.
fn own_folder() -> &'static str {
    file!().strip_suffix("storage/src/state/panics.rs").expect("this is the file")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_copy_needs_only_a_restart() {
        let ends = |path: &str| {
            let damaged = DamagedFile::new(Path::new(path), "why".into());
            (damaged.exit_code(), damaged.to_string())
        };
        let store = "cannot read the state store d/state.redb: the file is damaged: why";
        assert_eq!(ends("d/state.redb"), (22, store.to_owned()));
        let copy = "cannot read d/state.redb.part, a copy of the state store: the file is damaged: why; start the \
                    member again: the state store itself is intact";
        assert_eq!(ends("d/state.redb.part"), (20, copy.to_owned()));
    }

    #[test]
    fn own_folder_holds_every_crate_of_the_server() {
        assert_eq!(own_folder(), "server/");
    }

    #[test]
    fn inner_file_hides_the_outer_file() {
        let [store, copy]: [Arc<Path>; 2] = ["store", "copy"].map(|path| Path::new(path).into());
        let named = || {
            let named = FILE.take();
            FILE.set(named.clone());
            named
        };
        let outer = enter(&store);
        let inner = enter(&copy);
        assert_eq!(named(), Some(copy.clone()));
        drop(inner);
        assert_eq!(named(), Some(store.clone()));
        drop(outer);
        assert_eq!(named(), None);
    }
}

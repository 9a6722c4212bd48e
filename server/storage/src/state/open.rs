//! Opens and creates state stores.
//!
//! A new store is created under a temporary name, synced, and renamed. So after a crash, the store is either
//! complete or absent. The next start removes the file of an interrupted creation or rewrite.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use quorate_logic::state_machine::TableRow;
use redb::ReadableDatabase;

use super::backend::{FileOptions, OpenFile, open_file};
use super::error::{Fault, OpenError};
use super::panics;
use super::peek::verify_pages;
use super::reader::Shared;
use super::tables::{self, COMPRESSED_FORMAT, Header, REVISION_FIRST};
use super::{Compression, Identity, Opened, StateStore, StoreOptions};
use crate::data_dir::parent;
use crate::fs::{FileSystem, OpenMode, SharedFs};
use crate::paced::PacedFs;

/// The size of redb's cache while a new store is created, in bytes.
const CREATE_CACHE_BYTES: usize = 1 << 20;

impl StateStore {
    /// Opens the store at `path`. The folder must exist.
    ///
    /// # Errors
    /// The process must end. The next start may call this function again, even if a creation was interrupted.
    pub fn open(fs: SharedFs, path: &Path, options: &StoreOptions) -> Result<Opened, OpenError> {
        let _scope = panics::enter(&Arc::from(path));
        let failed =
            |action| move |fault: Fault| OpenError::Failed { path: path.to_owned(), action, fault };
        remove_if_exists(&*fs, &part_path(path))
            .map_err(failed("remove the unfinished copy of"))?;
        // An earlier process may have been killed before it synced the new name of a rewritten store.
        fs.sync_dir(parent(path)).map_err(|error| failed("sync the folder of")(error.into()))?;
        let exists = fs.exists(path).map_err(|error| failed("find")(error.into()))?;
        if !exists {
            if !options.create {
                return Err(OpenError::Missing { path: path.to_owned() });
            }
            create(&*fs, path, options).map_err(failed("create"))?;
        }
        let opened =
            panics::catching(|| Self::open_checked(&fs, path, options)).map_err(|fault| {
                // One flipped bit can look like the work of a newer version.
                let seems_newer = matches!(fault, Fault::Format(_) | Fault::NewerTable(_));
                let damage = seems_newer.then(|| verify_pages(&*fs, path).err()).flatten();
                unreadable(path, damage.unwrap_or(fault))
            })?;
        check_identity(path, options.identity, opened.store.header.identity)?;
        Ok(opened)
    }

    fn open_checked(fs: &SharedFs, path: &Path, options: &StoreOptions) -> Result<Opened, Fault> {
        let file_options =
            FileOptions { mode: OpenMode::Existing, cache_bytes: options.cache_bytes, meter: None };
        let pacer = Arc::default();
        let fs = &PacedFs::shared(fs.clone(), &pacer);
        let file = open_file(&**fs, path, file_options)?;
        let mut header = Header::read(&file.database)?;
        let mut records = Vec::new();
        let sums = tables::visit_tables(&file.database.begin_read()?, &mut |it| records.push(it))?;
        header.check_records(sums, || verify_pages(&**fs, path))?;
        // The seal comes first: it tells a corrupt name from a table of a newer version.
        tables::check_names(&file.database.begin_read()?)?;
        tables::check_newest(&file.database, header.revision)?;
        let mut opened = Self::assemble(fs.clone(), path, options, file, (header, records))?;
        opened.store.pacer = pacer;
        Ok(opened)
    }

    pub(super) fn assemble(
        fs: SharedFs,
        path: &Path,
        options: &StoreOptions,
        file: OpenFile,
        (header, tables): (Header, Vec<TableRow>),
    ) -> Result<Opened, Fault> {
        let OpenFile { database, meter, repaired } = file;
        let rows = tables::row_count(&database)?;
        let flushed = tables::open_rows(&database)?;
        let store = Self {
            fs,
            pacer: Arc::default(),
            cache_bytes: options.cache_bytes,
            shared: Shared::new(path.into(), database, flushed, !header.seal.is_unconfirmed),
            compression: Compression::default(),
            deferred_compression: None,
            meter,
            header,
            running: None,
            rewrite: Weak::new(),
            retired: Vec::new(),
            scrubbed_slices: Arc::default(),
        };
        Ok(Opened {
            store,
            tables,
            rows,
            applied_index: header.applied_index,
            revision: header.revision,
            generation: header.generation,
            repaired,
        })
    }
}

fn create(fs: &dyn FileSystem, path: &Path, options: &StoreOptions) -> Result<(), Fault> {
    let part: Arc<Path> = part_path(path).into();
    let _scope = panics::enter(&part);
    let file_options =
        FileOptions { mode: OpenMode::CreateNew, cache_bytes: CREATE_CACHE_BYTES, meter: None };
    let OpenFile { database, .. } = open_file(fs, &part, file_options)?;
    let header = Header {
        identity: options.identity,
        generation: options.generation,
        revision: REVISION_FIRST,
        is_sealed: true,
        ..Header::default()
    };
    tables::initialize(&database, &header)?;
    database.close()?;
    install(fs, &part, path)
}

/// Syncs `part` and renames it to `path`, durably.
pub(super) fn install(fs: &dyn FileSystem, part: &Path, path: &Path) -> Result<(), Fault> {
    fs.open(part, OpenMode::Existing)?.sync_data()?;
    fs.rename(part, path)?;
    Ok(fs.sync_dir(parent(path))?)
}

/// Returns the temporary name of a store.
pub(super) fn part_path(path: &Path) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(".part");
    name.into()
}

/// Returns whether `path` is the temporary name of a store.
pub(super) fn is_part(path: &Path) -> bool {
    path.extension().is_some_and(|end| end == "part")
}

/// Removes a file if it exists. After a crash, the file may exist again.
pub(super) fn remove_if_exists(fs: &dyn FileSystem, path: &Path) -> Result<(), Fault> {
    if fs.exists(path)? {
        fs.remove_file(path)?;
    }
    Ok(())
}

pub(super) fn unreadable(path: &Path, fault: Fault) -> OpenError {
    let path = path.to_owned();
    match fault {
        Fault::Format(found) => OpenError::Format { path, found, known: COMPRESSED_FORMAT },
        fault => OpenError::Failed { path, action: "open", fault },
    }
}

pub(super) fn check_identity(
    path: &Path,
    expected: Identity,
    found: Identity,
) -> Result<(), OpenError> {
    let pairs = [
        ("cluster ID", expected.cluster_id, found.cluster_id),
        ("incarnation", expected.incarnation, found.incarnation),
    ];
    match pairs.into_iter().find(|(_, expected, found)| expected != found) {
        Some((what, expected, found)) => {
            Err(OpenError::Foreign { path: path.to_owned(), what, found, expected })
        }
        None => Ok(()),
    }
}

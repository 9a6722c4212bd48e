//! The steps on a backup that several commands share: fetching, decrypting and checking a snapshot, and writing one.

use std::collections::HashSet;
use std::fs::File;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_logic::mvcc::{self, RowKey};
use quorate_proto::jobs::{Report, WarningKind};
use quorate_storage::backup::{self, ConvertError, EtcdVersion, Image};
use quorate_storage::etcd::has_lost_users;
use quorate_storage::os_fs::open_read_only;

use super::error::{SnapshotError, archive_failed, cannot_open, failed};
use super::wrapping::Wrapping;
use super::{Host, add_warning};
use crate::BackupRestoreError;
use crate::archive::{Archive, ArchiveError};
use crate::encryption::{DecryptError, Keyring, is_encrypted_file};
use crate::location::{LocalFile, Location, Manifest, Marks, Summary};

/// A snapshot has all values and password hashes, so only its owner may read it, as in etcd.
pub const PRIVATE_MODE: u32 = 0o600;

const NO_ARCHIVE: &str = "it is a single file, such as a snapshot, but an archive is a directory that `quorate snapshot \
                          follow` writes; give a directory or the URL of a prefix";

/// Returns the archive at a location, unless that location is a snapshot. Sends no request.
pub fn archive_at(location: &Location, keyring: &Keyring) -> Result<Archive, SnapshotError> {
    let refused = |reason: &str| Err(ArchiveError::Refused(reason.to_owned()));
    let archive = match location {
        Location::File(path) if path.is_file() => refused(NO_ARCHIVE),
        Location::File(path) if path.as_os_str().is_empty() => {
            refused("give a directory or the URL of a prefix")
        }
        _ => Archive::at(location, keyring.clone()),
    };
    archive.map_err(archive_failed("use", location))
}

/// Returns the plaintext of a snapshot as a file on this machine.
pub async fn fetch(
    host: &dyn Host,
    place: &Location,
    keyring: &Keyring,
) -> Result<LocalFile, SnapshotError> {
    plaintext(fetch_stored(host, place).await?, place, keyring)
}

/// As [`fetch`], and also returns the marks that the snapshot's own manifest has.
pub async fn fetch_marked(
    host: &dyn Host,
    place: &Location,
    keyring: &Keyring,
) -> Result<(LocalFile, Marks), SnapshotError> {
    let stored = fetch_stored(host, place).await?;
    // The snapshot has arrived, and may be needed urgently. So an outage that begins now must not fail a restore.
    let marks = place.marks(stored.path()).await.unwrap_or_else(|error| {
        host.warn(&format!(
            "cannot tell whether {place} is a stale copy or an incomplete salvage: {error}"
        ));
        Marks::default()
    });
    Ok((plaintext(stored, place, keyring)?, marks))
}

pub(super) async fn fetch_stored(
    host: &dyn Host,
    place: &Location,
) -> Result<LocalFile, SnapshotError> {
    place.fetch(&mut *host.progress("Downloaded")).await.map_err(SnapshotError::Snapshot)
}

/// Decrypts the stored bytes of the snapshot at `place`, if they are encrypted.
pub(super) fn plaintext(
    mut file: LocalFile,
    place: &Location,
    keyring: &Keyring,
) -> Result<LocalFile, SnapshotError> {
    let is_encrypted = is_encrypted_file(file.path()).map_err(cannot_open(place))?;
    if is_encrypted {
        let plain = LocalFile::unnamed()?;
        let target = File::create(plain.path()).map_err(DecryptError::Io);
        let decrypted = target.and_then(|target| keyring.decrypt_file(file.path(), &target));
        decrypted.map_err(|error| SnapshotError::Decrypt { place: place.to_string(), error })?;
        file = plain;
    }
    let Some(wrapping) = Wrapping::of_file(file.path()).map_err(cannot_open(place))? else {
        return Ok(file);
    };
    let (steps, name) = match (place, is_encrypted) {
        (Location::File(_), false) => ("", place.to_string()),
        (Location::File(_), true) => ("decrypt it to FILE with `age -d`, ", "FILE".to_owned()),
        (_, false) => ("download it to FILE, ", "FILE".to_owned()),
        (_, true) => ("download it, decrypt it to FILE with `age -d`, ", "FILE".to_owned()),
    };
    let reason = format!(
        "it is wrapped in {}; {steps}run `{}` and use the result",
        wrapping.name,
        wrapping.command(&name)
    );
    Err(failed(&format!("read {place}"))(io::Error::other(reason)))
}

pub fn open(path: &Path, place: &Location) -> Result<Image, SnapshotError> {
    let file = open_read_only(path).map_err(cannot_open(place))?;
    let image = Image::open(file, &PathBuf::from(place.to_string()))?;
    image.check_buckets()?;
    Ok(image)
}

pub fn warn_of_marks(host: &dyn Host, place: &Location, marks: Marks) {
    if marks.may_be_stale {
        host.warn(&format!(
            "{place} was saved without a quorum, so it may lack acknowledged writes"
        ));
    }
    if marks.is_lossy {
        host.warn(&format!("{place} lacks data that its salvage could not read"));
    }
}

/// Reads a whole stored snapshot, checks every row, and shows the result.
pub async fn verify(
    host: &dyn Host,
    place: &Location,
    keyring: &Keyring,
) -> Result<Summary, SnapshotError> {
    let (file, marks) = fetch_marked(host, place, keyring).await?;
    let image = open(file.path(), place)?;
    image.check_digest()?;
    let summary = summarize(&image, &place.to_string())?;
    let verdict = match marks.is_lossy {
        _ if has_lost_users(&image)? => "lacks data, and may have lost its users in a salvage",
        true => "can be restored, but lacks data that its salvage could not read",
        false => "is complete",
    };
    host.say(&format!("{place} {verdict}: revision {}, {} keys", summary.revision, summary.keys))?;
    Ok(summary)
}

/// Checks the digest and all rows.
pub fn check(image: &Image, place: &Location) -> Result<Summary, SnapshotError> {
    let name = place.to_string();
    // Both read the whole file. Side by side, they share the pages of a file that exceeds the page cache.
    std::thread::scope(|scope| {
        let summary = scope.spawn(|| summarize(image, &name));
        image.check_digest()?;
        summary.join().expect("a summary does not panic")
    })
}

/// Reads all records, and decodes each row. Errors call the snapshot `path`.
pub fn summarize(image: &Image, path: &str) -> Result<Summary, SnapshotError> {
    let mut summary = Summary { size_bytes: image.used_bytes(), ..Summary::default() };
    let damaged =
        |key: &Bytes| SnapshotError::Row { path: path.to_owned(), key: format!("{key:?}") };
    // Hashes take less memory than keys. A collision only makes the number of keys wrong by one.
    let mut live_keys = HashSet::new();
    for bucket in image.buckets() {
        summary.hash = crc32c::crc32c_append(summary.hash, bucket);
        let name = String::from_utf8_lossy(bucket);
        let mut records = image.records(&name).reading_ahead();
        while let Some((key, value)) = records.next_record()? {
            summary.hash = crc32c::crc32c_append(crc32c::crc32c_append(summary.hash, &key), &value);
            if name != "key" {
                continue;
            }
            let row = RowKey::decode(&key).ok_or_else(|| damaged(&key))?;
            summary.revision = row.revision().main;
            // An empty row marks only a revision.
            if !value.is_empty() {
                let key = hash(&mvcc::key_of_row(&value).ok_or_else(|| damaged(&key))?);
                if row.is_tombstone() {
                    live_keys.remove(&key)
                } else {
                    live_keys.insert(key)
                };
            }
        }
    }
    summary.keys = live_keys.len() as u64;
    Ok(summary)
}

fn hash(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}

/// A snapshot that is being written and checked. With a key, the target never gets any plaintext.
pub struct Draft<'a> {
    /// The file that will be stored.
    part: LocalFile,
    /// With a key, the plaintext. On Linux this file has no name, so not even a crash leaves it behind. Elsewhere a killed
    /// command leaves it in `TMPDIR`; see [`LocalFile::unnamed`].
    plain: Option<LocalFile>,
    keyring: &'a Keyring,
}

impl<'a> Draft<'a> {
    pub fn new(part: LocalFile, keyring: &'a Keyring) -> Result<Self, SnapshotError> {
        let plain = if keyring.is_empty() { None } else { Some(LocalFile::unnamed()?) };
        Ok(Self { part, plain, keyring })
    }

    pub fn plaintext(&self) -> &LocalFile {
        self.plain.as_ref().unwrap_or(&self.part)
    }

    /// Returns the file to store.
    pub fn finish(self) -> Result<LocalFile, SnapshotError> {
        assert_eq!(
            self.plain.is_none(),
            self.keyring.is_empty(),
            "a key keeps the plaintext apart"
        );
        if let Some(plain) = &self.plain {
            let encrypted = File::create(self.part.path()).and_then(|file| {
                self.keyring.encrypt_file(plain.path(), &file)?;
                file.sync_all()
            });
            encrypted.map_err(failed(&format!("write {}", self.part.place())))?;
        }
        Ok(self.part)
    }
}

/// Stores the manifest beside a file. The snapshot may be the last copy, so a failed mark does not fail the save.
pub fn mark(host: &dyn Host, path: &Path, manifest: &Manifest, report: &mut Report) {
    if let Err(error) = manifest.put_beside(path) {
        let text = format!(
            "no manifest tells whose {} is, or whether it had a quorum: {error}",
            path.display()
        );
        add_warning(host, report, WarningKind::Other, text);
    }
}

/// Converts `image`, which was read from `place`, and syncs the result.
pub fn convert(
    image: &Image,
    place: &Location,
    version: EtcdVersion,
    target: &LocalFile,
) -> Result<(), SnapshotError> {
    // etcd ignores the mark, and would serve the keys without a login.
    if has_lost_users(image)? {
        return Err(BackupRestoreError::LostUsers.into());
    }
    let write = || {
        let mut file = File::create(target.path())?;
        backup::convert(image, version, &mut file)?;
        Ok(file.sync_all()?)
    };
    write().map_err(|error| match error {
        ConvertError::Read(error) => error.into(),
        ConvertError::Write(error) => failed(&format!("write {}", target.place()))(error),
        ConvertError::Unknown(_) => failed(&format!("convert {place}"))(io::Error::other(error)),
    })
}

/// Tells the user how etcd takes a converted snapshot.
pub fn say_next_step(
    host: &dyn Host,
    version: EtcdVersion,
    keyring: &Keyring,
) -> Result<(), SnapshotError> {
    let first =
        if keyring.is_empty() { "Restore" } else { "Decrypt it with `age -d`, and restore" };
    host.say(&format!("{first} it with `etcdutl snapshot restore` of etcd {version}."))
}

//! Lets the retry of a backup Job accept the snapshot that an earlier attempt has stored.
//!
//! A save stores the snapshot, then its manifest, and then its link in the archive. An attempt that is killed in between
//! leaves a snapshot that cannot be replaced, and that stops an automatic start because it names no owner. The retry cannot
//! make up the missing objects: only the killed attempt knew whether it had a quorum, and what the archive held before the
//! snapshot began. So an attempt writes these facts down first:
//!
//! ```text
//! NAME.db.DIGEST.attempt.json    the manifest and the link, stored before the snapshot and deleted at the end
//! NAME.db
//! NAME.db.json
//! ```
//!
//! No release takes the first object for a backup or a manifest. Its name has a part of the snapshot's digest, so two
//! attempts that run at once keep their facts apart. They need no lock: the first to finish takes the snapshot's name, and
//! the other then accepts that snapshot.
//!
//! # Why this is safe
//!
//! - **The snapshot belongs to this Job.** The operator ends each file name with a part of a UID, and gives no two backups
//!   the same name. The manifest or the attempt's record must also name this owner, and have the digest of the stored bytes.
//!   Any other Job may use its name twice, and must not pass an old snapshot off as new. The form of the name does not
//!   tell the two apart, because a date such as `20260103` looks like a part of a UID. So the Job must also have the signs
//!   of the operator's backup Jobs: both `--result` and the report name the termination message.
//! - **The retry claims nothing new.** It stores only what the earlier attempt was about to store, so the target looks as
//!   if that attempt had been slow. In particular, the order note covers only what was listed before the snapshot began.
//! - **No snapshot is replaced or deleted.** Without a proof, the save fails because the name is taken. An attempt
//!   leaves its snapshot in place even if the manifest fails, because a retry may accept it.

use std::io;
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::JobSigns;
use crate::archive::{BaseName, End, Link, Seen};
use crate::commands::Host;
use crate::commands::error::{SnapshotError, cannot_open, failed};
use crate::commands::snapshots::fetch_stored;
use crate::location::{Folder, LocalFile, Location, Manifest, Provenance, Retries, digest_of};
use crate::survey::put_once;

const RECORD_SUFFIX: &str = ".attempt.json";
const RECORD_BYTES_MAX: u64 = 16 << 20;
/// The hexadecimal digits of a UID in a snapshot's name, and of a random number in the name of a partial copy.
const ID_DIGITS: usize = 8;
/// The hexadecimal digits of the snapshot's digest in the name of a record.
const DIGEST_DIGITS: usize = 16;

/// The objects that make a snapshot a base of an archive.
pub(crate) struct PendingBase {
    pub(crate) name: BaseName,
    pub(crate) link: Link,
    pub(crate) seen: Seen,
}

/// The content of an attempt's record.
#[derive(Serialize, Deserialize)]
struct Record {
    /// The exact text, so that two attempts store equal bytes. A write-once bucket accepts no others.
    manifest: String,
    base: Option<StoredBase>,
}

/// A [`PendingBase`], with the paths that its names have in the archive.
#[derive(Serialize, Deserialize)]
struct StoredBase {
    path: String,
    link: Link,
    sequence: u64,
    ends: Vec<String>,
}

impl StoredBase {
    fn of(PendingBase { name, link, seen }: &PendingBase) -> Self {
        let ends = seen.ends.iter().map(End::path).collect();
        Self { path: name.path(), link: link.clone(), sequence: seen.sequence, ends }
    }

    fn parse(self) -> Option<PendingBase> {
        let End::Base(name) = End::parse(&self.path)? else { return None };
        let ends = self.ends.iter().map(|path| End::parse(path)).collect::<Option<_>>()?;
        // The highest timeline has already determined the base's name.
        let seen = Seen { highest: None, sequence: self.sequence, ends };
        Some(PendingBase { name, link: self.link, seen })
    }
}

/// The keys of a manifest that a retry needs.
#[derive(Deserialize)]
struct Facts {
    sha256: String,
    encryption: Option<String>,
    #[serde(default)]
    without_quorum: bool,
    #[serde(flatten)]
    provenance: Provenance,
}

/// The snapshot of an earlier attempt.
pub(crate) struct EarlierSave {
    pub(crate) stored: LocalFile,
    pub(crate) may_be_stale: bool,
    pub(crate) provenance: Provenance,
    /// The text of the manifest, if the target lacks it.
    pub(crate) missing_manifest: Option<String>,
    pub(crate) base: Option<PendingBase>,
    /// Whether the attempt has come to its end, where it deletes its record.
    pub(crate) has_ended: bool,
}

/// One run of a Job on a snapshot that the operator has named.
pub(crate) struct SaveAttempt<'a> {
    host: &'a dyn Host,
    place: &'a Location,
    folder: Folder,
    name: String,
    /// The records that this attempt has written or read. The target may not permit a listing.
    records: Vec<String>,
}

impl<'a> SaveAttempt<'a> {
    /// Returns `None` outside a backup Job of the operator, and for a name that may have been used before.
    pub(crate) fn of(host: &'a dyn Host, place: &'a Location, signs: JobSigns) -> Option<Self> {
        Self::of_deletion(host, place, signs).filter(|_| signs.is_backup_job_of_operator())
    }

    /// Returns the attempts at a snapshot that a Job has deleted, so that their leftovers can be removed too.
    pub(crate) fn of_deletion(
        host: &'a dyn Host,
        place: &'a Location,
        signs: JobSigns,
    ) -> Option<Self> {
        let (folder, name) = place.split().filter(|_| signs.is_job())?;
        let (_, uid) = name.strip_suffix(".db")?.rsplit_once('-')?;
        if !is_id(uid) {
            return None;
        }
        let folder = Folder::open_target(&folder).ok()?;
        Some(Self { host, place, folder, name, records: Vec::new() })
    }

    /// Records what is still to do once the file `part` has become the snapshot. Returns whether the record is stored.
    ///
    /// A failure only warns, because the snapshot is worth saving even if no retry could accept it.
    pub(crate) async fn record(
        &mut self,
        part: &Path,
        manifest: &Manifest,
        base: Option<&PendingBase>,
    ) -> Retries {
        // A retry accepts only a snapshot with an owner, and takes the marks from the manifest alone.
        assert!(manifest.provenance.owner.is_some(), "only the snapshot of an owner is repeatable");
        assert!(!manifest.is_lossy, "a salvage is not repeatable");
        let is_consistent = |base: &PendingBase| base.name.may_be_stale == manifest.may_be_stale;
        assert!(base.is_none_or(is_consistent), "the link and the manifest agree on the quorum");
        let Err(error) = self.try_record(part, manifest, base).await else {
            return Retries::Recorded;
        };
        self.host.warn(&format!("a retry may refuse the snapshot of this attempt: {error}"));
        Retries::Unrecorded
    }

    async fn try_record(
        &mut self,
        part: &Path,
        manifest: &Manifest,
        base: Option<&PendingBase>,
    ) -> Result<(), Box<dyn std::error::Error>> {
        let digest = digest_of(part)?;
        let name = self.record_name(&hex::encode(&digest));
        self.records.push(name.clone());
        // An idle cluster gives two attempts the same bytes. Keep the first record, which is as true as this one, and
        // from which the other attempt may be about to link the snapshot.
        if self.folder.size(&name).await?.is_some() {
            return Ok(());
        }
        let record =
            Record { manifest: manifest.encode(part, &digest)?, base: base.map(StoredBase::of) };
        Ok(self.folder.put(&name, serde_json::to_vec(&record)?.into()).await?)
    }

    /// Returns the snapshot under this name, if an attempt has saved it for this owner and with this use of a key.
    pub(crate) async fn find_earlier(
        &mut self,
        owner: &str,
        is_encrypted: bool,
    ) -> Result<Option<EarlierSave>, SnapshotError> {
        // The save reports an unusable target with better advice.
        if !matches!(self.folder.size(&self.name).await, Ok(Some(_))) {
            return Ok(None);
        }
        let stored = fetch_stored(self.host, self.place).await?;
        let digest = hex::encode(digest_of(stored.path()).map_err(cannot_open(self.place))?);

        // The earlier attempt may still run. It stores the manifest before it deletes the record, so reading in the
        // opposite order finds at least one of them.
        let record_name = self.record_name(&digest);
        let record: Option<Record> = self.read(&record_name).await?;
        let manifest: Option<Facts> = self.read(&self.manifest_name()).await?;
        let manifest = manifest.filter(|facts| facts.sha256 == digest);

        let has_ended = record.is_none();
        let (text, base) = record.map(|record| (record.manifest, record.base)).unzip();
        let missing_manifest = text.filter(|_| manifest.is_none());
        let recorded = missing_manifest.as_ref().and_then(|text| serde_json::from_str(text).ok());
        let is_own = |facts: &Facts| {
            facts.sha256 == digest
                && facts.provenance.owner.as_deref() == Some(owner)
                && facts.encryption.is_some() == is_encrypted
        };
        let Some(facts) = manifest.or(recorded).filter(is_own) else { return Ok(None) };
        assert!(missing_manifest.is_none() || !has_ended, "only a record has a missing manifest");
        self.records.extend((!has_ended).then_some(record_name));
        Ok(Some(EarlierSave {
            stored,
            may_be_stale: facts.without_quorum,
            provenance: facts.provenance,
            missing_manifest,
            base: base.flatten().and_then(StoredBase::parse),
            has_ended,
        }))
    }

    /// Stores [`EarlierSave::missing_manifest`] in a bucket.
    pub(crate) async fn put_manifest(&self, text: String) -> Result<(), SnapshotError> {
        Ok(put_once(&self.folder, &self.manifest_name(), text.into()).await?)
    }

    /// Fails if the snapshot has vanished since [`Self::find_earlier`].
    ///
    /// An attempt with an older image deletes its snapshot again if it could store neither its record nor its manifest.
    /// If the cluster is idle, the record of another attempt has the same digest, and makes that snapshot look acceptable.
    pub(crate) async fn check_stored(&self) -> Result<(), SnapshotError> {
        if self.folder.size(&self.name).await?.is_some() {
            return Ok(());
        }
        let reason = io::Error::other("it was deleted during this attempt");
        Err(failed(&format!("accept the earlier snapshot {}", self.place))(reason))
    }

    /// Deletes the records of all attempts, and the partial copies that they have left in a directory.
    ///
    /// Call this only once the snapshot is complete or deleted. A leftover only takes space, so errors do not matter.
    pub(crate) async fn remove_leftovers(self) {
        let is_leftover = |file: &String| {
            let rest = file.strip_prefix(&self.name).and_then(|rest| rest.strip_prefix('.'));
            rest.is_some_and(|rest| {
                rest.ends_with(RECORD_SUFFIX) || rest.strip_suffix(".part").is_some_and(is_id)
            })
        };
        let listed = self.folder.entries().await.unwrap_or_default().files;
        let mut names: Vec<String> =
            listed.into_iter().map(|file| file.name).filter(is_leftover).collect();
        names.extend(self.records.iter().cloned());
        names.sort();
        names.dedup();
        assert!(!names.contains(&self.name), "the snapshot is no leftover");
        assert!(!names.contains(&self.manifest_name()), "the manifest is no leftover");
        if !names.is_empty() {
            let _ = self.folder.delete(names).await;
        }
    }

    /// Returns `None` for an object that is missing, or has another form.
    async fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, SnapshotError> {
        let json = self.folder.get(name, 0, RECORD_BYTES_MAX).await?;
        Ok(json.and_then(|json| serde_json::from_slice(&json).ok()))
    }

    fn record_name(&self, digest: &str) -> String {
        assert!(digest.len() > DIGEST_DIGITS, "the caller has computed a whole digest");
        format!("{}.{digest:.DIGEST_DIGITS$}{RECORD_SUFFIX}", self.name)
    }

    fn manifest_name(&self) -> String {
        format!("{}.json", self.name)
    }
}

fn is_id(text: &str) -> bool {
    text.len() == ID_DIGITS && text.bytes().all(|digit| digit.is_ascii_hexdigit())
}

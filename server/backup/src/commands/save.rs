//! Saves a running cluster, or the files of a stopped member.
//!
//! A snapshot's name is never used twice, so a save normally fails if its name is taken. But the retry of a Job may find
//! the snapshot of its own earlier attempt. A save accepts an existing snapshot with one of two proofs:
//!
//! | proof | for |
//! |---|---|
//! | Its manifest, or the record of an attempt, has its digest and this owner. See [`SaveAttempt`]. | the operator's backup Jobs |
//! | A second salvage gives the same bytes. | the Job that goes back to a former cluster |

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use quorate_base::text::size;
use quorate_proto::jobs::{BumpHashes, Report, WarningKind};
use quorate_storage::backup::{EtcdVersion, Image};

use super::error::{SnapshotError, archive_failed, cannot_open, failed};
use super::lineage::record_lineage;
use super::retry::{self, EarlierSave, JobSigns, PendingBase, SaveAttempt};
use super::snapshots::{
    Draft, PRIVATE_MODE, check, convert, fetch, mark, open, plaintext, say_next_step,
};
use super::{Host, Origin, RunningCluster, add_warning};
use crate::archive::{
    self, Archive, ArchiveError, BaseName, Identity, Link, MERGE_AGE_MS, Seen, TimelineId,
    list_for_save, time_text,
};
use crate::encryption::Keyring;
use crate::location::{LocalFile, Location, LocationError, Manifest, Provenance, Retries, Summary};
use crate::newest::Position;
use crate::salvage;

const STOPPED_WARNING: &str =
    "no quorum has confirmed the files of a stopped member, so other members may have later writes";
const EARLIER_STALE_WARNING: &str =
    "the earlier attempt had no quorum, so the snapshot may lack acknowledged writes";
/// The merge may be what killed the earlier attempt, so a retry does not repeat it.
const EARLIER_MERGE_WARNING: &str =
    "an earlier attempt has saved the snapshot, and ended while merging";

/// The member of which a snapshot is saved.
#[derive(Clone, Copy)]
pub enum SaveSource<'a> {
    Running(&'a dyn RunningCluster),
    Stopped { data_dir: &'a Path, wal_dir: Option<&'a Path> },
}

/// Finds the hashes of a bumped etcd in a snapshot.
pub type BumpHasher = fn(&Image) -> Result<Option<BumpHashes>, SnapshotError>;

/// The source of a snapshot, and where and how to store that snapshot.
pub struct SaveRequest<'a> {
    pub source: SaveSource<'a>,
    pub place: &'a Location,
    /// The archive of which the snapshot becomes a base. It needs a running cluster, and no `etcd_version`.
    pub archive: Option<&'a Archive>,
    pub keyring: &'a Keyring,
    /// The permissions of the snapshot, if it is a file.
    pub mode: u32,
    pub etcd_version: Option<EtcdVersion>,
    /// `NAMESPACE/NAME` of the cluster.
    pub owner: Option<&'a str>,
    /// The text for [`record_lineage`].
    pub lineage: &'a str,
    pub signs: JobSigns,
    /// Present if the report must have these hashes.
    pub bump_hasher: Option<BumpHasher>,
}

/// Saves a snapshot, or accepts the snapshot of an earlier attempt of the same Job.
pub async fn save(
    host: &dyn Host,
    request: &SaveRequest<'_>,
    report: &mut Report,
) -> Result<(), SnapshotError> {
    let SaveRequest { source, place, archive, etcd_version, owner, lineage, signs, .. } = *request;
    // The manifest of a converted or salvaged snapshot does not tell whether another command would store the same.
    let is_repeatable = matches!(source, SaveSource::Running(_)) && etcd_version.is_none();
    assert!(archive.is_none() || is_repeatable, "only an unchanged download becomes a base");
    let attempt = SaveAttempt::of(host, place, signs).filter(|_| is_repeatable && owner.is_some());

    let mut save = Save { host, request, attempt, report };
    save.accept_or_store().await?;
    assert!(save.report.revision.is_some(), "each way to succeed describes its snapshot");

    // The snapshot is complete, so the remaining steps only warn.
    if let Some(attempt) = save.attempt.take() {
        attempt.remove_leftovers().await;
    }
    if owner.is_some()
        && let Err(error) = place.check_listed().await
    {
        save.add_warning(WarningKind::Other, format!("no start would find this backup: {error}"));
    }
    record_lineage(host, place, owner, lineage).await;
    Ok(())
}

/// One run of `save`.
struct Save<'a> {
    host: &'a dyn Host,
    request: &'a SaveRequest<'a>,
    /// Present if a retry may accept the snapshot of this run, and this run the snapshot of an earlier attempt.
    attempt: Option<SaveAttempt<'a>>,
    report: &'a mut Report,
}

/// The facts about a written snapshot that its file lacks.
struct Written {
    /// `None` for a stopped member.
    origin: Option<Origin>,
    /// The data directory of a stopped member, if some of its files are corrupt.
    corrupt_dir: Option<String>,
}

impl Save<'_> {
    /// Saves the snapshot, unless an earlier attempt of the same Job has done so.
    async fn accept_or_store(&mut self) -> Result<(), SnapshotError> {
        if self.accept_earlier().await? {
            return Ok(());
        }
        let Err(error) = self.store().await else {
            self.merge().await;
            return Ok(());
        };
        // The earlier attempt may have been running still, and have finished first.
        let is_taken = matches!(error, SnapshotError::Location(LocationError::Exists(_)));
        let is_accepted = is_taken && (self.accept_earlier().await? || self.accept_equal().await?);
        if is_accepted { Ok(()) } else { Err(error) }
    }

    /// Completes and reports the snapshot of an earlier attempt. Returns whether there is one.
    async fn accept_earlier(&mut self) -> Result<bool, SnapshotError> {
        let SaveRequest { place, archive, keyring, owner, .. } = *self.request;
        let Some(attempt) = &mut self.attempt else { return Ok(false) };
        let owner = owner.expect("only the save of an owner has attempts");
        let Some(earlier) = attempt.find_earlier(owner, !keyring.is_empty()).await? else {
            return Ok(false);
        };
        let EarlierSave { stored, may_be_stale, provenance, missing_manifest, base, has_ended } =
            earlier;
        assert_eq!(provenance.owner.as_deref(), Some(owner), "the attempt has compared the owner");
        let file = plaintext(stored, place, keyring)?;
        let image = open(file.path(), place)?;
        let summary = check(&image, place)?;
        self.report.findings.bump = self.request.bump_hashes(&image)?;

        // A file gets its manifest from `announce`, with the mode of the snapshot.
        if let Some(text) = missing_manifest.filter(|_| !matches!(place, Location::File(_))) {
            attempt.put_manifest(text).await?;
        }
        attempt.check_stored().await?;
        self.host.say("An earlier attempt of this Job has saved the snapshot")?;
        let manifest = Manifest { summary, may_be_stale, is_lossy: false, provenance };
        self.announce(&manifest, may_be_stale.then(|| EARLIER_STALE_WARNING.to_owned()))?;

        let Some(archive) = archive else { return Ok(true) };
        if matches!(archive.link_to(place).await, Ok(Some(_))) {
            if !has_ended {
                self.add_warning(WarningKind::Other, EARLIER_MERGE_WARNING.to_owned());
            }
            return Ok(true);
        }
        let unlisted = || ArchiveError::Refused("the earlier attempt has left no link".to_owned());
        add_link(archive, base.ok_or_else(unlisted)).await?;
        self.merge().await;
        Ok(true)
    }

    /// Reports an existing snapshot of a stopped member, if this Job would save exactly the same bytes.
    ///
    /// The Job that goes back to a former cluster saves to its scratch directory, which outlives the pod if it is a PVC.
    async fn accept_equal(&mut self) -> Result<bool, SnapshotError> {
        let SaveRequest { source, place, keyring, owner, signs, .. } = *self.request;
        let is_scratch_file = keyring.is_empty() && owner.is_none();
        let is_stopped = matches!(source, SaveSource::Stopped { .. });
        if !(signs.is_job() && is_scratch_file && is_stopped) {
            return Ok(false);
        }
        let existing = fetch(self.host, place, keyring).await?;
        let repeated = LocalFile::unnamed()?;
        let Written { corrupt_dir, .. } = self.write(&repeated).await?;
        let digest =
            |file: &LocalFile| retry::final_digest(file.path()).map_err(cannot_open(place));
        if corrupt_dir.is_some() || digest(&existing)? != digest(&repeated)? {
            return Ok(false);
        }
        let summary = check(&open(existing.path(), place)?, place)?;
        let provenance = Provenance::default();
        let manifest = Manifest { summary, may_be_stale: true, is_lossy: false, provenance };
        self.announce(&manifest, Some(STOPPED_WARNING.to_owned())).map(|()| true)
    }

    /// Stores a new snapshot, then its manifest, and then its link.
    async fn store(&mut self) -> Result<(), SnapshotError> {
        let SaveRequest { place, archive, keyring, mode, owner, etcd_version, .. } = *self.request;
        // The snapshot ranks above all that the archive has before the snapshot begins.
        let seen = match archive {
            Some(archive) => match list_for_save(archive).await {
                Err(error @ ArchiveError::Encryption(_)) => {
                    return Err(archive_failed("use", archive)(error));
                }
                // After any other failure, the snapshot is still worth saving.
                seen => seen,
            },
            None => Ok(Seen::default()),
        };

        // A snapshot becomes visible only when it is complete and was checked.
        let draft = Draft::new(place.part(mode)?, keyring)?;
        let Written { origin, corrupt_dir } = self.write_converted(draft.plaintext()).await?;
        let image = open(draft.plaintext().path(), place)?;
        let image = image.downloaded_with(origin.as_ref().and_then(|origin| origin.matched_digest));
        let summary = check(&image, place)?;
        if let Some(path) = corrupt_dir.clone().filter(|_| summary.keys == 0) {
            return Err(SnapshotError::NoKeys { path });
        }
        self.report.findings.bump = self.request.bump_hashes(&image)?;
        let part = draft.finish()?;

        // Describe the snapshot. No quorum vouches for the files of a stopped member either.
        let may_be_stale = origin.as_ref().is_none_or(|origin| origin.staleness.is_some());
        let needs_identity = archive.is_some() || owner.is_some();
        let identity = needs_identity.then(|| Identity::of(&image)).transpose()?;
        let mut base = None;
        if let Some(archive) = archive {
            let &Origin { time_ms, cluster, .. } = origin.as_ref().expect("a base is a download");
            let identity = identity.expect("a base needs its identity");
            let highest = seen.as_ref().ok().and_then(|seen| seen.highest);
            let timeline = TimelineId::above(highest, time_ms, self.host.random());
            let name =
                BaseName { time_ms, identity, cluster, timeline, is_saved: true, may_be_stale };
            let relative = archive.relative(place).map_err(archive_failed("use", archive))?;
            let link = Link::new(relative, &image, part.path())?;
            // The first save of every archive gets here too, so the report gets no warning.
            if seen.is_ok() && highest.is_none() {
                self.host.warn(&format!(
                    "this save starts a new archive at {archive}; if you meant an existing one, check --archive"
                ));
            }
            base = Some(seen.map(|seen| PendingBase { name, link, seen }));
        }
        let provenance = origin.as_ref().map(|origin| provenance(origin, self.request, identity));
        let provenance = provenance.unwrap_or_default();
        let is_lossy = corrupt_dir.is_some();
        let manifest = Manifest { summary, may_be_stale, is_lossy, provenance };

        // The record comes first, so that a retry can complete whatever a kill leaves.
        let pending = base.as_ref().and_then(|base| base.as_ref().ok());
        let retries = match &mut self.attempt {
            Some(attempt) => attempt.record(part.path(), &manifest, pending).await,
            None => Retries::Unrecorded,
        };
        place.store(part, &manifest, retries, &mut *self.host.progress("Uploaded")).await?;
        let staleness = origin.map_or(Some(STOPPED_WARNING.to_owned()), |origin| origin.staleness);
        self.announce(&manifest, staleness)?;
        etcd_version.map_or(Ok(()), |version| say_next_step(self.host, version, keyring))?;
        if let Some((archive, base)) = archive.zip(base) {
            add_link(archive, base).await?;
        }
        match corrupt_dir {
            Some(path) => Err(SnapshotError::Incomplete { place: place.to_string(), path }),
            None => Ok(()),
        }
    }

    /// Writes a snapshot of the source, in the format of the requested version of etcd.
    async fn write_converted(&self, file: &LocalFile) -> Result<Written, SnapshotError> {
        let SaveRequest { place, keyring, etcd_version, .. } = *self.request;
        let Some(version) = etcd_version else { return self.write(file).await };
        let scratch = scratch(place, keyring)?;
        let written = self.write(&scratch).await?;
        let image = open(scratch.path(), place)?;
        // The new digest must not vouch for corrupt bytes.
        image.check_digest()?;
        convert(&image, place, version, file)?;
        Ok(written)
    }

    /// Writes a snapshot of the source.
    async fn write(&self, file: &LocalFile) -> Result<Written, SnapshotError> {
        match self.request.source {
            SaveSource::Running(cluster) => {
                Ok(Written { origin: Some(cluster.download(file).await?), corrupt_dir: None })
            }
            SaveSource::Stopped { data_dir, wal_dir } => {
                let is_complete = self.write_stopped(data_dir, wal_dir, file).await?;
                let corrupt_dir = (!is_complete).then(|| data_dir.display().to_string());
                Ok(Written { origin: None, corrupt_dir })
            }
        }
    }

    /// Writes the keys of a stopped member to `target`, and shows what is missing. Returns whether nothing is.
    async fn write_stopped(
        &self,
        data_dir: &Path,
        wal_dir: Option<&Path>,
        target: &LocalFile,
    ) -> Result<bool, SnapshotError> {
        let fs = self.host.disk();
        let is_job = self.request.signs.is_job();
        let mut salvaged =
            retry::when_unlocked(self.host, is_job, || salvage(&fs, data_dir, wal_dir)).await?;
        let failed_read = |error: &dyn std::error::Error| SnapshotError::DataDir {
            path: data_dir.display().to_string(),
            reason: error.to_string(),
        };
        while salvaged.backup.measure().map_err(|error| failed_read(&error))?.is_none() {}
        let written = || failed(&format!("write {}", target.place()));
        let file = File::create(target.path()).map_err(written())?;
        let (mut file, mut part) = (io::BufWriter::new(file), Vec::new());
        loop {
            let has_more = salvaged.backup.write(&mut part).map_err(|error| failed_read(&error))?;
            file.write_all(&part).map_err(written())?;
            part.clear();
            if !has_more {
                break;
            }
        }
        file.write_all(&salvaged.backup.digest()).map_err(written())?;
        file.into_inner()
            .map_err(io::Error::from)
            .and_then(|file| file.sync_all())
            .map_err(written())?;
        salvaged.add_late_losses();
        let lost_rows = salvaged.lost_rows();
        for (revision, key) in &lost_rows {
            let key =
                key.as_ref().map_or("an unknown key".into(), |key| quorate_base::text::key(key));
            self.host
                .say(&format!("Revision {revision} of {key} cannot be read and is missing"))?;
        }
        for loss in &salvaged.losses {
            self.host.say(loss)?;
        }
        if let Some(reason) = &salvaged.log_failure {
            self.host.say(&format!(
                "Changes of the last seconds before a crash may be missing: {reason}"
            ))?;
        }
        if salvaged.uncertain_entries > 0 {
            self.host.say(&format!(
                "The last {} changes are included, although they may not have been acknowledged",
                salvaged.uncertain_entries
            ))?;
        }
        Ok(lost_rows.is_empty() && salvaged.losses.is_empty() && salvaged.log_failure.is_none())
    }

    /// Tells the user, the report and the readers of a directory about a stored snapshot.
    ///
    /// `staleness` is the warning for a snapshot that no quorum has confirmed.
    fn announce(
        &mut self,
        manifest: &Manifest,
        staleness: Option<String>,
    ) -> Result<(), SnapshotError> {
        assert_eq!(staleness.is_some(), manifest.may_be_stale, "the user learns of each mark");
        let place = self.request.place;
        let Summary { revision: of_last_row, keys, size_bytes, .. } = manifest.summary;
        // A listing shows the position, which can be above the last row.
        let revision =
            manifest.provenance.position.map_or(of_last_row, |position| position.revision);
        let cluster = manifest.provenance.cluster.as_deref();
        let cluster = cluster.and_then(|id| u64::from_str_radix(id, 16).ok());
        self.describe(&manifest.summary, revision, cluster);
        if let Some(text) = staleness {
            self.add_warning(WarningKind::PossiblyStale, text);
        }
        if let Location::File(path) = place {
            mark(self.host, path, manifest, self.report);
        }
        self.host.say(&format!(
            "Saved revision {revision} (keys: {keys}, size: {}) to {place}",
            size(size_bytes)
        ))
    }

    fn describe(&mut self, summary: &Summary, revision: i64, cluster: Option<u64>) {
        self.report.revision = Some(revision);
        self.report.keys = Some(summary.keys);
        self.report.size = Some(size(summary.size_bytes));
        self.report.cluster = cluster.filter(|id| *id != 0).map(|id| format!("{id:x}"));
    }

    /// Merges the old chunks of the archive. The snapshot is safe by now, so a failed merge must not fail the backup.
    async fn merge(&mut self) {
        let Some(archive) = self.request.archive else { return };
        let warnings = match archive::merge(archive, MERGE_AGE_MS).await {
            Ok(merged) => merged.defects,
            Err(error) => vec![format!("cannot merge the old chunks of {archive}: {error}")],
        };
        for text in warnings {
            self.add_warning(WarningKind::Other, text);
        }
    }

    fn add_warning(&mut self, kind: WarningKind, text: String) {
        add_warning(self.host, self.report, kind, text);
    }
}

impl SaveRequest<'_> {
    fn bump_hashes(&self, image: &Image) -> Result<Option<BumpHashes>, SnapshotError> {
        self.bump_hasher.map_or(Ok(None), |hash| hash(image))
    }
}

/// Makes a stored snapshot a base. `base` is an error if the archive could not be listed before the snapshot began.
async fn add_link(
    archive: &Archive,
    base: Result<PendingBase, ArchiveError>,
) -> Result<(), SnapshotError> {
    let added = async {
        let PendingBase { name, link, seen } = base?;
        archive.add_link(&name, &link, &seen).await
    };
    added.await.map_err(archive_failed("record the saved snapshot in", archive))
}

fn provenance(
    origin: &Origin,
    request: &SaveRequest<'_>,
    identity: Option<Identity>,
) -> Provenance {
    Provenance {
        owner: request.owner.map(str::to_owned),
        archive: request.archive.and_then(|archive| archive.name_for(request.place)),
        cluster: (origin.cluster != 0).then(|| format!("{:x}", origin.cluster)),
        time: Some(time_text(origin.time_ms)),
        position: identity.map(|Identity { revision, users, .. }| Position { revision, users }),
    }
}

/// Returns the file for a snapshot before its conversion. It lies beside a plain target, because TMPDIR may be small.
fn scratch(target: &Location, keyring: &Keyring) -> Result<LocalFile, SnapshotError> {
    let Location::File(path) = target else { return Ok(LocalFile::unnamed()?) };
    if !keyring.is_empty() {
        return Ok(LocalFile::unnamed()?);
    }
    Ok(LocalFile::part_of(&path.with_added_extension("unconverted"), PRIVATE_MODE)?)
}

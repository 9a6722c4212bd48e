//! Creates the first member of a cluster from the newest state in its target.
//!
//! The operator runs this command for a new cluster. After any doubt or failure it creates nothing.
//! [`crate::resume`] makes each decision. While the cluster lives, [`dry_run`] makes the same choice and
//! reads the same objects.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use quorate_base::text::escaped;
use quorate_logic::mvcc::Row;
use quorate_proto::jobs::{LivingNamesakes, OtherCluster, Report, SavedState};
use quorate_proto::targets::EMPTY_CHOICE;
use quorate_storage::recovery::Setup;

use super::Host;
use super::error::{SnapshotError, archive_failed, listing_failed, restore_refused};
use super::lineage::describe;
use super::restore::{NewMember, say_restored};
use super::retry::{Created, RestoreAttempt};
use super::snapshots::{archive_at, fetch, verify};
use crate::archive::{Archive, ArchiveError, Point, Target};
use crate::encryption::Keyring;
use crate::location::{Folder, Location};
use crate::resume::{Question, Search};
use crate::survey::{self, Backup, Doubt, Lineage, RestoreRecord};
use crate::{RestoreOptions, check_empty};

/// A living archiver stores a chunk at least every 10 s. Silence proves nothing: a fork shows at the next `resume`.
const GROWTH_TIME: Duration = Duration::from_secs(15);
/// An error names this many candidates.
const NAMED_MAX: usize = 4;
/// A doubt waits this long for the number of keys in one candidate.
const COUNT_TIME_MAX: Duration = Duration::from_secs(15);

/// The backups among which `resume` or its dry run chooses.
#[derive(Clone, Copy)]
pub struct Backups<'a> {
    pub target: &'a Location,
    /// `NAMESPACE/NAME` of the cluster.
    pub owner: &'a str,
    pub keyring: &'a Keyring,
    /// Whether an earlier attempt has seen their cluster alive, so that only a person may choose.
    pub were_seen_alive: bool,
    /// Absent if the caller does not ask for the backups of other namespaces.
    pub living_namesakes: Option<&'a LivingNamesakes>,
}

impl Backups<'_> {
    /// Returns the backup with the newest state, or `None` for an empty start.
    fn choose<'s>(&self, search: &'s Search<'_>) -> Result<Option<&'s Backup>, Question<'s>> {
        let newest = search.newest(self.were_seen_alive)?;
        if let Some(living) = self.living_namesakes {
            search.check_namesakes(newest, living)?;
        }
        Ok(newest)
    }
}

/// The start of a new cluster.
pub struct ResumeRequest<'a> {
    pub backups: Backups<'a>,
    /// The ID of the backup that a person has chosen, or [`EMPTY_CHOICE`].
    pub chosen: Option<&'a str>,
    /// The bump applies only to a backup, and the target's records decide the lowest revision.
    pub options: RestoreOptions,
    /// The line for a shell that starts the restored member.
    pub start_command: &'a str,
}

/// Creates the member of `setup` from the newest backup, or accepts the member of an earlier attempt.
pub async fn resume(
    host: &dyn Host,
    request: &ResumeRequest<'_>,
    attempt: &RestoreAttempt,
    setup: Setup,
    report: &mut Report,
) -> Result<Created, SnapshotError> {
    let ResumeRequest { backups, chosen, options, start_command } = *request;
    let Backups { target, owner, .. } = backups;
    if setup.initial_members.len() != 1 {
        let reason = "--initial-cluster must have one member; the others join it";
        return Err(restore_refused(reason.to_owned()));
    }
    let is_retry = attempt.earlier_revision().is_some();
    if !is_retry {
        check_empty(&setup)?;
    }

    // Choose the source. A retry chooses again, because the target may have got a newer backup or a doubt meanwhile.
    let folder = Folder::open_target(target)?;
    folder.create()?;
    let search = match chosen {
        Some(_) => Search::once(&folder, owner).await,
        None => Search::until_quiet(&folder, owner, None, async || watch(host).await).await,
    };
    let search = search.map_err(listing_failed(target))?;
    let source = match chosen {
        Some(id) => find(&search, id, target)?,
        None => match backups.choose(&search) {
            Ok(newest) => newest,
            Err(question) => return Err(ask(host, backups, question, report).await),
        },
    };
    let mut record = record_start(&search, source, &setup, options.bump_revision, attempt).await?;

    // Create the member.
    let data_dir = setup.data_dir.clone();
    let bump_revision = if source.is_some() { options.bump_revision } else { 0 };
    let options = RestoreOptions { bump_revision, min_revision: record.start_revision, ..options };
    let member = NewMember { host, setup, options, attempt };
    let restored = match source {
        None => {
            host.say(&format!(
                "Starting without keys, after a search for backups of {owner} in {target}"
            ))?;
            member.restore_nothing(target)?
        }
        Some(backup) => {
            host.say(&format!("Starting from {} in {target}", describe(backup)))?;
            let source = Source { host, backups, backup, is_chosen: chosen.is_some() };
            let restored = source.restore(member).await;
            // No other backup could replace the member of an earlier attempt.
            if restored.is_err() && !is_retry {
                offer(&alternatives(&search.lineage(), backup), report);
            }
            let (restored, state) = restored?;
            report.states = vec![state];
            restored
        }
    };
    assert_eq!(restored.rows.is_none(), is_retry, "a retry accepts its member, and writes none");

    if is_retry {
        // A person's choice may have passed over backups that the earlier attempt's record does not leave.
        record.start_revision = restored.revision;
        record.source_revision = report.states.first().and_then(|state| state.revision);
        survey::record(&folder, &record).await?;
    } else if restored.revision > record.start_revision {
        // Only the restore has shown the revision of a snapshot without a manifest.
        record.start_revision = restored.revision;
        survey::record(&folder, &record)
            .await
            .unwrap_or_else(|error| host.warn(&error.to_string()));
    }
    report.source = record.source;
    report.revision = Some(restored.revision);
    say_restored(host, restored, &data_dir, start_command).map(|()| restored)
}

/// Returns the record of this start, and stores it unless an earlier attempt has completed a member.
///
/// A retry keeps the start revision of that member. It must store nothing before it has accepted the member, because the
/// record would name a source that the member may not have.
async fn record_start(
    search: &Search<'_>,
    source: Option<&Backup>,
    setup: &Setup,
    bump_revision: i64,
    attempt: &RestoreAttempt,
) -> Result<RestoreRecord, SnapshotError> {
    let cluster = setup.cluster_id;
    let Some(start_revision) = attempt.earlier_min_revision() else {
        return Ok(search.record_start(cluster, source, bump_revision).await?);
    };
    // Another cluster may have started from this target since. Its clients must not see the revision go back.
    // An unreadable record counts as a start above this member's, even if it is in fact older. Leaving this member's own
    // record out of the comparison would spare that refusal, but would also hide a later start with an unreadable record.
    if search.lineage().highest_revision() > attempt.earlier_revision() {
        let reason = "the target has recorded a higher revision since its restore";
        return Err(RestoreAttempt::refusal(&setup.data_dir, reason));
    }
    let record = search.start_record(cluster, source, bump_revision);
    Ok(RestoreRecord { start_revision, ..record })
}

/// Reports the state that [`resume`] would restore after the loss of the running cluster `lost`. Returns its backup, or
/// `None` for an empty start. Writes only temporary files.
pub async fn dry_run(
    host: &dyn Host,
    backups: Backups<'_>,
    lost: Option<u64>,
    report: &mut Report,
) -> Result<Option<Backup>, SnapshotError> {
    let Backups { target, owner, .. } = backups;
    let folder = Folder::open_target(target)?;
    let search = match target {
        Location::File(path) if path.try_exists().is_ok_and(|exists| !exists) => {
            Search::in_empty(&folder, owner)
        }
        _ => Search::until_quiet(&folder, owner, lost, async || watch(host).await)
            .await
            .map_err(listing_failed(target))?,
    };
    report.findings.other_clusters = other_clusters(search.lineage().own(), lost);
    let newest = backups.choose(&search);
    // A dry run offers no choice, so it does not count the keys of the candidates.
    let Some(backup) = newest.map_err(|question| report_doubt(target, question, report).0)? else {
        report.keys = Some(0);
        host.say(&format!("Would start without keys, because {target} has no backup of {owner}"))?;
        return Ok(None);
    };
    let state = Source { host, backups, backup, is_chosen: false }.read().await?;
    assert!(state.keys.is_some(), "a read counts the keys");
    report.source = Some(backup.id());
    report.cluster = backup.cluster.map(|id| format!("{id:x}"));
    report.keys = state.keys;
    report.states = vec![state];
    host.say(&format!("Would start from {} in {target}", describe(backup)))?;
    Ok(Some(backup.clone()))
}

/// Sums up the backups of each cluster but the running one. The operator loses their records with a cluster.
fn other_clusters(mut backups: Vec<&Backup>, running: Option<u64>) -> Vec<OtherCluster> {
    // An archive goes on after a restore in place. Users must not take it for a leftover.
    let own = Vec::from_iter(backups.extract_if(.., |backup| backup.cluster == running));
    backups.retain(|backup| own.iter().all(|own| own.name != backup.name));
    backups.sort_by_key(|backup| std::cmp::Reverse(backup.to_ms));
    let mut clusters = Vec::new();
    while let Some(id) = backups.iter().find_map(|backup| backup.cluster) {
        let mut cluster = OtherCluster { id: format!("{id:x}"), ..OtherCluster::default() };
        for backup in backups.extract_if(.., |backup| backup.cluster == Some(id)) {
            if backup.timeline.is_some() {
                cluster.archives.push(backup.name.clone());
            } else {
                cluster.snapshots += 1;
                cluster.newest.get_or_insert_with(|| backup.name.clone());
            }
        }
        clusters.push(cluster);
    }
    clusters
}

async fn watch(host: &dyn Host) {
    // An unwritable stdout fails the last lines anyway.
    let _ = host
        .say(&format!("Watching for {} s whether an archive still grows", GROWTH_TIME.as_secs()));
    host.sleep(GROWTH_TIME).await;
}

/// Reports the candidates of a doubt. Returns the error, and the candidates that it names, the latest first.
fn report_doubt<'a>(
    target: &Location,
    Question { doubt, mut reason, mut candidates }: Question<'a>,
    report: &mut Report,
) -> (SnapshotError, Vec<&'a Backup>) {
    report.is_growing = doubt == Doubt::Growing;
    candidates.sort_by_key(|backup| std::cmp::Reverse(backup.to_ms));
    offer(&candidates, report);
    candidates.truncate(NAMED_MAX);
    if !candidates.is_empty() {
        let spans_namespaces = matches!(doubt, Doubt::Namesake | Doubt::Moved);
        let name = |backup: &Backup| match backup.owner.as_ref().filter(|_| spans_namespaces) {
            Some(owner) => format!("{} of {}", describe(backup), escaped(owner.as_bytes())),
            None => describe(backup),
        };
        let named: Vec<String> = candidates.iter().copied().map(name).collect();
        reason = format!("{reason}; candidates: {}", named.join(", "));
    }
    (SnapshotError::Doubt { target: target.to_string(), reason }, candidates)
}

/// Reports a doubt, and adds the number of keys in each candidate, which helps a person to choose.
async fn ask(
    host: &dyn Host,
    backups: Backups<'_>,
    question: Question<'_>,
    report: &mut Report,
) -> SnapshotError {
    let (error, candidates) = report_doubt(backups.target, question, report);
    // Counting needs a download, and a standby has one candidate for months.
    if candidates.len() <= 1 {
        return error;
    }
    let uncounted =
        candidates.into_iter().zip(&mut report.states).filter(|(_, state)| state.keys.is_none());
    for (backup, state) in uncounted {
        assert_eq!(state.id, backup.id(), "the report has the candidates in their order");
        // A candidate that is slow or unreadable stays on offer without its number of keys.
        let source = Source { host, backups, backup, is_chosen: true };
        let reading = pin!(source.read());
        if let Either::Left((Ok(read), _)) = select(reading, host.sleep(COUNT_TIME_MAX)).await {
            *state = read;
        }
    }
    error
}

/// Returns the backup that a person has chosen, or `None` for an empty start.
fn find<'a>(
    search: &'a Search<'_>,
    id: &str,
    target: &Location,
) -> Result<Option<&'a Backup>, SnapshotError> {
    if id == EMPTY_CHOICE {
        return Ok(None);
    }
    search.find(id).map(Some).ok_or_else(|| {
        restore_refused(format!(
            "{target} has no backup {id:?} of this cluster; `quorate snapshot list` shows them"
        ))
    })
}

/// Returns a backup that has failed, and the owner's latest other backups.
fn alternatives<'a>(lineage: &Lineage<'a>, failed: &'a Backup) -> Vec<&'a Backup> {
    let mut others = lineage.own();
    others.retain(|backup| *backup != failed);
    others.sort_by_key(|backup| std::cmp::Reverse((backup.cluster == failed.cluster, backup.end)));
    [failed].into_iter().chain(others).take(NAMED_MAX).collect()
}

struct Source<'a> {
    host: &'a dyn Host,
    backups: Backups<'a>,
    backup: &'a Backup,
    /// Whether a person has chosen the backup, and so accepts its last restorable state.
    is_chosen: bool,
}

impl Source<'_> {
    async fn restore(&self, member: NewMember<'_>) -> Result<(Created, SavedState), SnapshotError> {
        let Some(cluster) = self.backup.archived_cluster() else {
            let place = self.place();
            let file = fetch(self.host, &place, self.backups.keyring).await?;
            return Ok((member.restore_file(&file, &place, true)?, state_of(self.backup)));
        };
        let attempt = member.attempt;
        let restore = async move |archive: &Archive, point: &Point<'_>| {
            member.restore_point(archive, point).await
        };
        self.at_point(cluster, Some(attempt), restore).await
    }

    /// Reads and decrypts every row that [`Self::restore`] would write.
    async fn read(&self) -> Result<SavedState, SnapshotError> {
        let Some(cluster) = self.backup.archived_cluster() else {
            let summary = verify(self.host, &self.place(), self.backups.keyring).await?;
            let mut state = state_of(self.backup);
            state.revision.get_or_insert(summary.revision);
            state.keys = Some(summary.keys);
            return Ok(state);
        };
        let (keys, mut state) = self.at_point(cluster, None, count_keys).await?;
        state.keys = Some(keys);
        Ok(state)
    }

    fn place(&self) -> Location {
        self.backups.target.join(&self.backup.name)
    }

    /// Chooses the point of `cluster` in the archive, and runs `work` on that point.
    async fn at_point<T>(
        &self,
        cluster: u64,
        attempt: Option<&RestoreAttempt>,
        work: impl AsyncFnOnce(&Archive, &Point<'_>) -> Result<T, SnapshotError>,
    ) -> Result<(T, SavedState), SnapshotError> {
        let archive = archive_at(&self.place(), self.backups.keyring)?;
        // A chosen archive may still grow, so a retry keeps the point of the finished attempt.
        let earlier = attempt.and_then(|attempt| attempt.earlier_chosen_point(&archive, cluster));
        let found = match earlier {
            Some((revision, timeline)) => {
                let found = Point::find(&archive, Target::Revision(revision), Some(timeline)).await;
                found.map(|point| (point, None))
            }
            None => Point::to_resume(&archive, cluster, self.is_chosen).await,
        };
        let (point, warning) = match found {
            Err(ArchiveError::Doubt(reason)) => {
                return Err(SnapshotError::Doubt { target: archive.to_string(), reason });
            }
            found => found.map_err(archive_failed("restore from", &archive))?,
        };
        warning.iter().for_each(|text| self.host.warn(&format!("{archive}: {text}")));
        let mut state = state_of(self.backup);
        // The last time of a timeline that has grown since belongs to a later revision.
        let has_grown = earlier.is_some() && state.revision != Some(point.revision);
        state.revision = Some(point.revision);
        state.time_ms = (!has_grown).then(|| point.confirmed_ms());
        Ok((work(&archive, &point).await?, state))
    }
}

async fn count_keys(archive: &Archive, point: &Point<'_>) -> Result<u64, SnapshotError> {
    let mut keys = 0;
    // An empty row marks only a revision.
    let count = |row: Row| keys += u64::from(!row.key.is_tombstone() && !row.stored.is_empty());
    point.replay(count).await.map_err(archive_failed("restore from", archive))?;
    Ok(keys)
}

fn offer(candidates: &[&Backup], report: &mut Report) {
    report.candidates = candidates.iter().map(|backup| backup.id()).collect();
    report.states = candidates.iter().map(|backup| state_of(backup)).collect();
}

fn state_of(backup: &Backup) -> SavedState {
    SavedState {
        id: backup.id(),
        revision: backup.newest().map(|end| end.revision),
        time_ms: Some(backup.to_ms),
        keys: backup.keys,
    }
}

//! `quorate snapshot resume`: creates the first member of a cluster from the newest state in its target.
//!
//! The operator runs this command for a new cluster. After any doubt or failure it creates nothing.
//! [`crate::tools::backup::resume`] makes each decision.
//!
//! While the cluster lives, `--dry-run` makes the same choice and reads the same objects. Both `--dry-run` and `--ask`
//! are flags, and no variables: an older image must exit at them, instead of starting a cluster.
//!
//! An ordinary `restore` of the operator also leaves a restore record here, so that a later `resume` can order the clusters.
//! `save` and `follow` add the other changes of the cluster ID.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, ArgMatches, Command};
use quorate_proto::jobs::{OWNER_VARIABLE, OtherCluster, Report, SavedState, Warning, WarningKind};
use quorate_proto::targets::{
    EMPTY_CHOICE, LINEAGE_VARIABLE, REPLACES_VARIABLE, RESTORED_REVISIONS,
};

use super::list::{listing_failed, target_arg};
use super::retry::{Content, Created, RestoreAttempt};
use super::{
    CommandError, NewMember, archive, failed, flag, keyring, owner, restore_snapshot, say,
    say_restored, verify, warn,
};
use crate::cli::config_of_stopped_member;
use crate::config::Config;
use crate::logic::mvcc::Row;
use crate::server::setup;
use crate::storage::bulk_fs::BulkFs;
use crate::text::escaped;
use crate::tools::backup::archive::{Archive, ArchiveError, Point, Target, time_text};
use crate::tools::backup::location::{Folder, Location};
use crate::tools::backup::resume::{NamedRestore, Question, Search, SourcePoint};
use crate::tools::backup::survey::{self, Backup, Doubt, Lineage, RestoreRecord, Successions};
use crate::tools::backup::{RestoreTerms, check_empty, restore_nothing};

/// A living archiver stores a chunk at least every 10 s. Silence proves nothing: a fork shows at the next `resume`.
const GROWTH_TIME: Duration = Duration::from_secs(15);
/// An error names this many candidates.
const NAMED_MAX: usize = 4;
/// A doubt waits this long for the number of keys in one candidate.
const COUNT_TIME_MAX: Duration = Duration::from_secs(15);

pub(super) const DRY_RUN: &str = "dry-run";
const ASK: &str = "ask";

pub(super) fn command() -> Command {
    let help = "Start from this backup of `list --write-out=json`, or `empty`, whatever else the target has";
    let id =
        |text: &str| u64::from_str_radix(text, 16).or(Err("expected a cluster ID in hexadecimal"));
    let dry_run = Arg::new(DRY_RUN).long(DRY_RUN).value_name("CLUSTER").value_parser(id);
    let dry_run = dry_run.help(
        "Write nothing; read the state that would come back if the cluster with this ID were lost",
    );
    let ask =
        flag(ASK, "Fail with the candidates for --choose, because their cluster was seen alive");
    Command::new("resume")
        .about("Creates a lone member from the newest backup of SNAPSHOT_OWNER, or empty if it has none")
        .after_help(
            "The Kubernetes operator runs this command. On hosts, use `list` and `restore`.\n\n\
             Example:\n  \
             SNAPSHOT_OWNER=shop/demo quorate snapshot resume s3://bucket/backups --data-dir restored",
        )
        .arg(target_arg())
        .arg(Arg::new("choose").long("choose").value_name("ID").help(help))
        .args([dry_run, ask].map(|arg| arg.conflicts_with("choose")))
}

pub(super) async fn run(
    target: &Location,
    args: &ArgMatches,
    attempt: &RestoreAttempt,
    report: &mut Report,
) -> Result<(), CommandError> {
    let config = config_of_stopped_member(args)?;
    let owner = &required_owner()?;
    if config.cluster.members.len() != 1 {
        return Err(refusal(
            "--initial-cluster must have one member; the others join it".to_owned(),
        ));
    }
    let setup = setup(&config, Arc::new(BulkFs)).map_err(failed("start"))?;
    let is_retry = attempt.earlier_revision().is_some();
    if !is_retry {
        check_empty(&setup)?;
    }

    // Choose the source. A retry chooses again, because the target may have got a newer backup or a doubt meanwhile.
    let folder = Folder::open_target(target)?;
    folder.create()?;
    let chosen = args.get_one::<String>("choose");
    let search = match chosen {
        Some(_) => Search::once(&folder, owner).await,
        None => Search::until_quiet(&folder, owner, None, watch).await,
    };
    let search = search.map_err(listing_failed(target))?;
    let source = match chosen {
        Some(id) => find(&search, id, target)?,
        None => newest(&search, target, args, report).await?,
    };
    let mut record = record_start(&search, source, &config, attempt).await?;

    // Create the member.
    let min_revision = record.start_revision;
    let terms =
        RestoreTerms { min_revision, refuses_auth: super::refuses_auth(), bump_revision: 0 };
    let restored = match source {
        None => {
            say(&format!(
                "Starting without keys, after a search for backups of {owner} in {target}"
            ))?;
            match attempt.accept_or_record(&setup, target.to_string(), Content::Nothing, terms)? {
                Some(created) => created,
                None => restore_nothing(&setup, terms)?.into(),
            }
        }
        Some(backup) => {
            say(&format!("Starting from {} in {target}", describe(backup)))?;
            let source = Source { target, backup, is_chosen: chosen.is_some() };
            let terms = RestoreTerms { bump_revision: RESTORED_REVISIONS.into(), ..terms };
            let restored =
                source.restore(NewMember { config: &config, terms, attempt }, args).await;
            // No other backup could replace the member of an earlier attempt.
            if restored.is_err() && !is_retry {
                offer(&alternatives(&search.lineage(), backup), report);
            }
            let (restored, state) = restored?;
            report.states = vec![state];
            restored
        }
    };
    if is_retry {
        // A person's choice may have passed over backups that the earlier attempt's record does not leave.
        record.start_revision = restored.revision;
        record.source_revision = report.states.first().and_then(|state| state.revision);
        survey::record(&folder, &record).await?;
    } else if restored.revision > record.start_revision {
        // Only the restore has shown the revision of a snapshot without a manifest.
        record.start_revision = restored.revision;
        survey::record(&folder, &record).await.unwrap_or_else(|error| warn(&error.to_string()));
    }
    report.source = record.source;
    report.revision = Some(restored.revision);
    say_restored(restored, &config.member.data_dir, args)
}

/// Returns the record of this start, and stores it unless an earlier attempt has completed a member.
///
/// A retry keeps the start revision of that member. It must store nothing before it has accepted the member, because the
/// record would name a source that the member may not have.
async fn record_start(
    search: &Search<'_>,
    source: Option<&Backup>,
    config: &Config,
    attempt: &RestoreAttempt,
) -> Result<RestoreRecord, CommandError> {
    let cluster = config.cluster.cluster_id;
    let Some(start_revision) = attempt.earlier_min_revision() else {
        return Ok(search.record_start(cluster, source, RESTORED_REVISIONS.into()).await?);
    };
    // Another cluster may have started from this target since. Its clients must not see the revision go back.
    // An unreadable record counts as a start above this member's, even if it is in fact older. Leaving this member's own
    // record out of the comparison would spare that refusal, but would also hide a later start with an unreadable record.
    if search.lineage().highest_revision() > attempt.earlier_revision() {
        let reason = "the target has recorded a higher revision since its restore";
        return Err(RestoreAttempt::refusal(&config.member.data_dir, reason));
    }
    let record = search.start_record(cluster, source, RESTORED_REVISIONS.into());
    Ok(RestoreRecord { start_revision, ..record })
}

/// Reports the state that [`run`] would restore after the loss of a running cluster. Writes only temporary files.
pub(super) async fn dry_run(
    target: &Location,
    args: &ArgMatches,
    report: &mut Report,
) -> Result<(), CommandError> {
    let owner = &required_owner()?;
    let folder = Folder::open_target(target)?;
    let lost = args.get_one::<u64>(DRY_RUN).copied();
    let search = match target {
        Location::File(path) if path.try_exists().is_ok_and(|exists| !exists) => {
            Search::in_empty(&folder, owner)
        }
        _ => Search::until_quiet(&folder, owner, lost, watch)
            .await
            .map_err(listing_failed(target))?,
    };
    report.findings.other_clusters = other_clusters(search.lineage().own(), lost);
    let Some(backup) = newest(&search, target, args, report).await? else {
        report.keys = Some(0);
        return say(&format!(
            "Would start without keys, because {target} has no backup of {owner}"
        ));
    };
    let state = Source { target, backup, is_chosen: false }.read(args).await?;
    report.source = Some(backup.id());
    report.cluster = backup.cluster.map(|id| format!("{id:x}"));
    report.keys = state.keys;
    report.states = vec![state];
    say(&format!("Would start from {} in {target}", describe(backup)))
}

/// Sums up the backups of each cluster but the running one. The operator loses their records with a cluster.
fn other_clusters(mut backups: Vec<&Backup>, running: Option<u64>) -> Vec<OtherCluster> {
    // An archive goes on after a restore in place. Users must not take it for a leftover.
    let own = Vec::from_iter(backups.extract_if(.., |backup| backup.cluster == running));
    backups.retain(|backup| own.iter().all(|own| own.name != backup.name));
    backups.sort_by_key(|backup| std::cmp::Reverse(backup.to_ms));
    let mut clusters = Vec::new();
    while let Some(id) = backups.iter().find_map(|backup| backup.cluster) {
        let mut cluster = OtherCluster::default();
        cluster.id = format!("{id:x}");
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

fn required_owner() -> Result<String, CommandError> {
    owner()?.ok_or_else(|| refusal(format!("set {OWNER_VARIABLE} to NAMESPACE/NAME")))
}

async fn watch() {
    // An unwritable stdout fails the last lines anyway.
    let _ =
        say(&format!("Watching for {} s whether an archive still grows", GROWTH_TIME.as_secs()));
    tokio::time::sleep(GROWTH_TIME).await;
}

/// Returns the backup with the newest state, or `None` for an empty start. Reports the candidates of a doubt.
async fn newest<'a>(
    search: &'a Search<'_>,
    target: &Location,
    args: &ArgMatches,
    report: &mut Report,
) -> Result<Option<&'a Backup>, CommandError> {
    let Question { doubt, mut reason, mut candidates } = match search.newest(args.get_flag(ASK)) {
        Ok(backup) => return Ok(backup),
        Err(question) => question,
    };
    report.is_growing = doubt == Doubt::Growing;
    candidates.sort_by_key(|backup| std::cmp::Reverse(backup.to_ms));
    offer(&candidates, report);
    candidates.truncate(NAMED_MAX);

    // Counting needs a download. A standby has one candidate for months, and a dry run offers no choice.
    if candidates.len() > 1 && !args.contains_id(DRY_RUN) {
        let uncounted =
            candidates.iter().zip(&mut report.states).filter(|(_, state)| state.keys.is_none());
        for (backup, state) in uncounted {
            // A candidate that is slow or unreadable stays on offer without its number of keys.
            let source = Source { target, backup, is_chosen: true };
            if let Ok(Ok(read)) = tokio::time::timeout(COUNT_TIME_MAX, source.read(args)).await {
                *state = read;
            }
        }
    }
    if !candidates.is_empty() {
        let named: Vec<String> = candidates.into_iter().map(describe).collect();
        reason = format!("{reason}; candidates: {}", named.join(", "));
    }
    Err(CommandError::Doubt { target: target.to_string(), reason })
}

/// Returns the backup that a person has chosen, or `None` for an empty start.
fn find<'a>(
    search: &'a Search<'_>,
    id: &str,
    target: &Location,
) -> Result<Option<&'a Backup>, CommandError> {
    if id == EMPTY_CHOICE {
        return Ok(None);
    }
    search.find(id).map(Some).ok_or_else(|| {
        refusal(format!(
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
    target: &'a Location,
    backup: &'a Backup,
    /// Whether a person has chosen the backup, and so accepts its last restorable state.
    is_chosen: bool,
}

impl Source<'_> {
    async fn restore(
        &self,
        member: NewMember<'_>,
        args: &ArgMatches,
    ) -> Result<(Created, SavedState), CommandError> {
        let Some(cluster) = self.backup.archived_cluster() else {
            let restored = restore_snapshot(&self.place(), &keyring(args)?, member).await?;
            return Ok((restored, state_of(self.backup)));
        };
        let restore = async |archive: &Archive, point: &Point<'_>| {
            archive::restore_point(archive, point, member).await
        };
        self.at_point(cluster, args, Some(member.attempt), restore).await
    }

    /// Reads and decrypts every row that [`Self::restore`] would write.
    async fn read(&self, args: &ArgMatches) -> Result<SavedState, CommandError> {
        let Some(cluster) = self.backup.archived_cluster() else {
            let summary = verify(&self.place(), &keyring(args)?).await?;
            let mut state = state_of(self.backup);
            state.revision.get_or_insert(summary.revision);
            state.keys = Some(summary.keys);
            return Ok(state);
        };
        let (keys, mut state) = self.at_point(cluster, args, None, count_keys).await?;
        state.keys = Some(keys);
        Ok(state)
    }

    fn place(&self) -> Location {
        self.target.join(&self.backup.name)
    }

    /// Chooses the point of `cluster` in the archive, and runs `work` on that point.
    async fn at_point<T>(
        &self,
        cluster: u64,
        args: &ArgMatches,
        attempt: Option<&RestoreAttempt>,
        work: impl AsyncFnOnce(&Archive, &Point<'_>) -> Result<T, CommandError>,
    ) -> Result<(T, SavedState), CommandError> {
        let archive = archive::at(&self.place(), args)?;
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
                return Err(CommandError::Doubt { target: archive.to_string(), reason });
            }
            found => found.map_err(archive::failed("restore from", &archive))?,
        };
        warning.iter().for_each(|text| warn(&format!("{archive}: {text}")));
        let mut state = state_of(self.backup);
        // The last time of a timeline that has grown since belongs to a later revision.
        let has_grown = earlier.is_some() && state.revision != Some(point.revision);
        state.revision = Some(point.revision);
        state.time_ms = (!has_grown).then(|| point.confirmed_ms());
        Ok((work(&archive, &point).await?, state))
    }
}

async fn count_keys(archive: &Archive, point: &Point<'_>) -> Result<u64, CommandError> {
    let mut keys = 0;
    // An empty row marks only a revision.
    let count = |row: Row| keys += u64::from(!row.key.is_tombstone() && !row.stored.is_empty());
    point.replay(count).await.map_err(archive::failed("restore from", archive))?;
    Ok(keys)
}

/// The cluster that the operator restores.
pub(super) struct Successor {
    owner: String,
    /// The ID that a restore in place replaces.
    replaces: Option<u64>,
}

/// A restore that has created its member.
pub(super) struct Restore<'a> {
    pub(super) place: &'a Location,
    /// `None` for a snapshot, which its manifest describes.
    pub(super) point: Option<SourcePoint>,
    pub(super) cluster: u64,
    pub(super) start_revision: i64,
}

impl Successor {
    /// Returns `None` if no operator has started this restore.
    pub(super) fn given() -> Result<Option<Self>, CommandError> {
        let Some(owner) = owner()? else { return Ok(None) };
        let replaces = std::env::var_os(REPLACES_VARIABLE).map(|value| {
            let id = value.to_str().and_then(|text| u64::from_str_radix(text, 16).ok());
            id.ok_or_else(|| {
                refusal(format!("{REPLACES_VARIABLE} must be a cluster ID in hexadecimal"))
            })
        });
        Ok(Some(Self { owner, replaces: replaces.transpose()? }))
    }

    /// Stores the restore record beside the source, and warns of newer backups. The credentials may allow neither.
    pub(super) async fn record(&self, restore: &Restore<'_>, report: &mut Report) {
        if let Err(error) = self.try_record(restore, report).await {
            let error = super::SnapshotError::from(error);
            warn(&format!(
                "the target has no record of this restore, so a later start may ask for a choice: {error}"
            ));
        }
    }

    async fn try_record(
        &self,
        restore: &Restore<'_>,
        report: &mut Report,
    ) -> Result<(), CommandError> {
        let Some((target, name)) = restore.place.split() else { return Ok(()) };
        let folder = Folder::open_target(&target)?;
        let search = Search::once(&folder, &self.owner).await.map_err(listing_failed(&target))?;
        let Restore { point, cluster, start_revision, .. } = *restore;
        let named =
            NamedRestore { name: &name, point, cluster, start_revision, replaces: self.replaces };
        let (record, newer) = search.record_of(&named);
        if let Some(newer) = newer {
            let text = format!(
                "{target} has a backup of {} that may be newer: {}",
                self.owner,
                describe(newer)
            );
            warn(&text);
            let mut warning = Warning::new(WarningKind::NewerBackup, text);
            warning.snapshot = Some(newer.id());
            report.warnings.push(warning);
        }
        Ok(survey::record(&folder, &record).await?)
    }
}

/// Records the cluster IDs that the operator has named, beside the backup at `place`. Returns whether a retry may help.
///
/// A failure only warns, because a missing record makes a later `resume` wait, and never fails a backup.
pub(super) async fn record_lineage(place: &Location, owner: Option<&str>) -> bool {
    let text = std::env::var_os(LINEAGE_VARIABLE).unwrap_or_default();
    let Some(owner) = owner.filter(|_| !text.is_empty()) else { return false };
    let Some((target, _)) = place.split() else { return false };
    let Some(successions) = Successions::parse(owner, &text.to_string_lossy()) else {
        warn(&format!("ignoring {LINEAGE_VARIABLE}, which must be like ID@SECONDS,ID"));
        return false;
    };
    let error = match successions.record(&target).await {
        Ok(is_complete) => return !is_complete,
        Err(error) => error,
    };
    warn(&format!(
        "{target} has no record of the new cluster ID, so a later start may ask for a choice: {error}"
    ));
    true
}

fn offer(candidates: &[&Backup], report: &mut Report) {
    report.candidates = candidates.iter().map(|backup| backup.id()).collect();
    report.states = candidates.iter().map(|backup| state_of(backup)).collect();
}

fn state_of(backup: &Backup) -> SavedState {
    let mut state = SavedState::default();
    state.id = backup.id();
    state.revision = backup.newest().map(|end| end.revision);
    state.time_ms = Some(backup.to_ms);
    state.keys = backup.keys;
    state
}

fn describe(backup: &Backup) -> String {
    let revision =
        backup.newest().map(|end| format!("revision {}, ", end.revision)).unwrap_or_default();
    format!("{} ({revision}{})", escaped(backup.id().as_bytes()), time_text(backup.to_ms))
}

fn refusal(reason: String) -> CommandError {
    failed("restore")(io::Error::other(reason))
}

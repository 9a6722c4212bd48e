//! `quorate snapshot resume`: creates the first member of a cluster from the newest state in its target.
//!
//! The operator runs this command for a new cluster. It starts empty only if a complete listing has no candidate.
//! After any doubt or failure it creates nothing, and never falls back to an older backup.
//!
//! While the cluster lives, `--dry-run` makes the same choice and reads the same objects. Both `--dry-run` and `--ask`
//! are flags, and no variables: an older image must exit at them, instead of starting a cluster.
//!
//! An ordinary `restore` of the operator also leaves an intent here, so that a later `resume` can order the clusters.
//! `save` and `follow` add the other changes of the cluster ID.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, ArgMatches, Command};
use quorate_proto::jobs::{OWNER_VARIABLE, OtherCluster, Report, SavedState, Warning, WarningKind};
use quorate_proto::targets::{
    EMPTY_CHOICE, LINEAGE_VARIABLE, REPLACES_VARIABLE, RESTORED_REVISIONS,
};

use super::list::{survey, target_arg};
use super::{
    CommandError, archive, failed, flag, keyring, owner, restore_snapshot, say, say_restored,
    verify, warn,
};
use crate::cli::config_of_stopped_member;
use crate::config::Config;
use crate::logic::mvcc::Row;
use crate::server::setup;
use crate::storage::bulk_fs::BulkFs;
use crate::text::escaped;
use crate::tools::backup::archive::{Archive, ArchiveError, Point, time_text};
use crate::tools::backup::location::{Folder, Location};
use crate::tools::backup::survey::{
    self, Backup, Choice, Doubt, Intent, Lineage, Successions, Survey,
};
use crate::tools::backup::{RestoreTerms, Restored, check_empty, restore_nothing};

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
        .after_help("The Kubernetes operator runs this command. On hosts, use `list` and `restore`.")
        .arg(target_arg())
        .arg(Arg::new("choose").long("choose").value_name("ID").help(help))
        .args([dry_run, ask].map(|arg| arg.conflicts_with("choose")))
}

pub(super) async fn run(
    target: &Location,
    args: &ArgMatches,
    report: &mut Report,
) -> Result<(), CommandError> {
    let config = config_of_stopped_member(args)?;
    let search = Search::new(target, args)?;
    let owner = &search.owner;
    if config.cluster.members.len() != 1 {
        return Err(refusal(
            "--initial-cluster must have one member; the others join it".to_owned(),
        ));
    }
    let setup = setup(&config, Arc::new(BulkFs)).map_err(failed("start"))?;
    check_empty(&setup)?;

    // Choose the source.
    Folder::open_target(target)?.create()?;
    let chosen = args.get_one::<String>("choose");
    let survey = match chosen {
        Some(_) => survey(target).await?,
        None => search.quiet_survey(report).await?,
    };
    let lineage = Lineage::of(&survey, owner);
    let source = match chosen {
        Some(id) => find(&lineage, id, target)?,
        None => search.newest(&survey, report).await?,
    };

    // The intent is stored before a member can serve. So the next start is above this one, also without any backup.
    let min_revision =
        lineage.highest_revision().map_or(1, |it| it + i64::from(RESTORED_REVISIONS));
    let mut intent = Intent {
        owner: owner.clone(),
        cluster: config.cluster.cluster_id,
        source: source.map(Backup::id),
        source_revision: source.and_then(|backup| Some(backup.newest()?.revision)),
        start_revision: min_revision,
        replaces: None,
        replaced_ms: None,
        leaves: lineage.ends(),
    };
    survey::record(target, &intent).await?;

    // Create the member.
    let terms =
        RestoreTerms { min_revision, refuses_auth: super::refuses_auth(), bump_revision: 0 };
    let restored = match source {
        None => {
            say(&format!(
                "Starting without keys, after a search for backups of {owner} in {target}"
            ))?;
            restore_nothing(&setup, terms)?
        }
        Some(backup) => {
            say(&format!("Starting from {} in {target}", describe(backup)))?;
            let source = Source { target, backup, is_chosen: chosen.is_some() };
            let terms = RestoreTerms { bump_revision: RESTORED_REVISIONS.into(), ..terms };
            let restored = source.restore(&config, terms, args).await;
            let (restored, state) =
                restored.inspect_err(|_| offer(&alternatives(&lineage, backup), report))?;
            report.states = vec![state];
            restored
        }
    };
    if restored.revision > intent.start_revision {
        // Only the restore has shown the revision of a snapshot without a manifest.
        intent.start_revision = restored.revision;
        survey::record(target, &intent).await.unwrap_or_else(|error| warn(&error.to_string()));
    }
    report.source = intent.source;
    report.revision = Some(restored.revision);
    say_restored(restored, &config.member.data_dir)
}

/// Reports the state that [`run`] would restore after the loss of a running cluster. Writes only temporary files.
pub(super) async fn dry_run(
    target: &Location,
    args: &ArgMatches,
    report: &mut Report,
) -> Result<(), CommandError> {
    let search = Search::new(target, args)?;
    let survey = match target {
        // A start would create the directory.
        Location::File(path) if path.try_exists().is_ok_and(|exists| !exists) => Survey::default(),
        _ => search.quiet_survey(report).await?,
    };
    let own = Lineage::of(&survey, &search.owner).own();
    report.findings.other_clusters = other_clusters(own, args.get_one::<u64>(DRY_RUN).copied());
    let Some(backup) = search.newest(&survey, report).await? else {
        report.keys = Some(0);
        return say(&format!(
            "Would start without keys, because {target} has no backup of {}",
            search.owner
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

/// The search for the newest state of an owner, which a start and its dry run share.
struct Search<'a> {
    target: &'a Location,
    owner: String,
    args: &'a ArgMatches,
}

impl<'a> Search<'a> {
    fn new(target: &'a Location, args: &'a ArgMatches) -> Result<Self, CommandError> {
        let owner =
            owner()?.ok_or_else(|| refusal(format!("set {OWNER_VARIABLE} to NAMESPACE/NAME")))?;
        Ok(Self { target, owner, args })
    }

    /// Lists the target. If the owner has an archive, lists it again after a pause, and refuses lasting growth.
    ///
    /// A dry run ignores the growth of its own cluster, which would end with the loss. Any other cluster would go on.
    async fn quiet_survey(&self, report: &mut Report) -> Result<Survey, CommandError> {
        let lost = self.args.get_one::<u64>(DRY_RUN);
        let is_watched = |backup: &&Backup| lost.is_none_or(|id| backup.cluster != Some(*id));
        let mut earlier = survey(self.target).await?;
        let own = Lineage::of(&earlier, &self.owner).own();
        if own.into_iter().filter(is_watched).all(|backup| backup.timeline.is_none()) {
            return Ok(earlier);
        }
        let mut has_grown = false;
        loop {
            say(&format!(
                "Watching for {} s whether an archive still grows",
                GROWTH_TIME.as_secs()
            ))?;
            tokio::time::sleep(GROWTH_TIME).await;
            let later = survey(self.target).await?;
            let mut grown =
                Lineage::of(&later, &self.owner).grown_since(&Lineage::of(&earlier, &self.owner));
            grown.retain(is_watched);
            if grown.is_empty() {
                return Ok(later);
            }
            // The first growth may be the last upload of a lost cluster.
            if has_grown {
                report.is_growing = true;
                return Err(self.in_doubt(&Doubt::Growing.to_string(), grown, report).await);
            }
            has_grown = true;
            earlier = later;
        }
    }

    /// Returns the backup with the newest state, or `None` for an empty start.
    async fn newest<'s>(
        &self,
        survey: &'s Survey,
        report: &mut Report,
    ) -> Result<Option<&'s Backup>, CommandError> {
        let asks = self.args.get_flag(ASK);
        let lineage = Lineage::of(survey, &self.owner);
        let (doubt, candidates) = match lineage.choose() {
            Choice::Nothing if asks => (Doubt::SeenAlive, Vec::new()),
            Choice::Newest(backup) if asks => (Doubt::SeenAlive, vec![backup]),
            Choice::Nothing => return Ok(None),
            Choice::Newest(backup) => return Ok(Some(backup)),
            Choice::Doubt(doubt, candidates) => (doubt, candidates),
        };

        let mut reasons = vec![doubt.to_string()];
        reasons.extend(lineage.obstacles.iter().chain(survey.gaps.refusals.last()).cloned());
        Err(self.in_doubt(&reasons.join(": "), candidates, report).await)
    }

    async fn in_doubt(
        &self,
        reason: &str,
        mut candidates: Vec<&Backup>,
        report: &mut Report,
    ) -> CommandError {
        candidates.sort_by_key(|backup| std::cmp::Reverse(backup.to_ms));
        offer(&candidates, report);
        candidates.truncate(NAMED_MAX);
        // Counting needs a download. A standby has one candidate for months, and a dry run offers no choice.
        if candidates.len() > 1 && !self.args.contains_id(DRY_RUN) {
            self.count(&candidates, &mut report.states).await;
        }
        let named: Vec<String> = candidates.into_iter().map(describe).collect();
        let reason = match named.is_empty() {
            true => reason.to_owned(),
            false => format!("{reason}; candidates: {}", named.join(", ")),
        };
        CommandError::Doubt { target: self.target.to_string(), reason }
    }

    /// Adds the keys that no manifest names. A candidate that is slow or unreadable stays on offer without them.
    async fn count(&self, candidates: &[&Backup], states: &mut [SavedState]) {
        for (backup, state) in candidates.iter().zip(states).filter(|(_, it)| it.keys.is_none()) {
            let source = Source { target: self.target, backup, is_chosen: true };
            if let Ok(Ok(read)) = tokio::time::timeout(COUNT_TIME_MAX, source.read(self.args)).await
            {
                *state = read;
            }
        }
    }
}

/// Returns the backup that a person has chosen, or `None` for an empty start.
fn find<'a>(
    lineage: &Lineage<'a>,
    id: &str,
    target: &Location,
) -> Result<Option<&'a Backup>, CommandError> {
    if id == EMPTY_CHOICE {
        return Ok(None);
    }
    let found = lineage.eligible().find(|backup| backup.id() == id);
    found.map(Some).ok_or_else(|| {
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
        config: &Config,
        terms: RestoreTerms,
        args: &ArgMatches,
    ) -> Result<(Restored, SavedState), CommandError> {
        let Some(cluster) = self.backup.timeline.and(self.backup.cluster) else {
            let restored =
                restore_snapshot(&self.place(), &keyring(args)?, config, terms, true).await?;
            return Ok((restored, state_of(self.backup)));
        };
        let restore = async |archive: &Archive, point: &Point<'_>| {
            archive::restore_point(archive, point, config, terms).await
        };
        self.at_point(cluster, args, restore).await
    }

    /// Reads and decrypts every row that [`Self::restore`] would write.
    async fn read(&self, args: &ArgMatches) -> Result<SavedState, CommandError> {
        let Some(cluster) = self.backup.timeline.and(self.backup.cluster) else {
            let summary = verify(&self.place(), &keyring(args)?).await?;
            let mut state = state_of(self.backup);
            state.revision.get_or_insert(summary.revision);
            state.keys = Some(summary.keys);
            return Ok(state);
        };
        let (keys, mut state) = self.at_point(cluster, args, count_keys).await?;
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
        work: impl AsyncFnOnce(&Archive, &Point<'_>) -> Result<T, CommandError>,
    ) -> Result<(T, SavedState), CommandError> {
        let archive = archive::at(&self.place(), args)?;
        let failed = || archive::failed("restore from", &archive);
        let mut catalog = archive.catalog().await.map_err(failed())?;
        catalog.retain_cluster(cluster);
        let (point, warning) = match archive.point_to_resume(&catalog, self.is_chosen).await {
            Err(ArchiveError::Doubt(reason)) => {
                return Err(CommandError::Doubt { target: archive.to_string(), reason });
            }
            found => found.map_err(failed())?,
        };
        warning.iter().for_each(|text| warn(&format!("{archive}: {text}")));
        let mut state = state_of(self.backup);
        state.revision = Some(point.revision);
        state.time_ms = Some(point.confirmed_ms());
        Ok((work(&archive, &point).await?, state))
    }
}

async fn count_keys(archive: &Archive, point: &Point<'_>) -> Result<u64, CommandError> {
    let mut keys = 0;
    // An empty row marks only a revision.
    let count = |row: Row| keys += u64::from(!row.key.is_tombstone() && !row.stored.is_empty());
    archive.replay(point, count).await.map_err(archive::failed("restore from", archive))?;
    Ok(keys)
}

/// The cluster that the operator restores.
pub(super) struct Successor {
    owner: String,
    /// The ID that a restore in place replaces.
    replaces: Option<u64>,
}

/// A restored state of an archive.
#[derive(Clone, Copy)]
pub(super) struct SourcePoint {
    pub(super) cluster: u64,
    pub(super) revision: i64,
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

    /// Stores the intent beside the source, and warns of newer backups. The credentials may allow neither.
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
        let survey = survey(&target).await?;
        let lineage = Lineage::of(&survey, &self.owner);
        let is_source = |backup: &&Backup| {
            backup.name == name && restore.point.is_none_or(|it| Some(it.cluster) == backup.cluster)
        };
        let source = survey.backups.iter().find(is_source);
        let cluster = restore.point.map(|it| it.cluster).or_else(|| source?.cluster);
        let revision = restore.point.map(|it| it.revision).or_else(|| Some(source?.end?.revision));

        // A restore in place is a person's decision about its cluster. A `bootstrap` may be an old line in Git.
        let find_newer =
            || lineage.passed_over(source.unwrap_or(&Backup::default()), revision.unwrap_or(0));
        let leaves = if let Some(replaced) = self.replaces {
            lineage.ends_behind(&[replaced].into_iter().chain(cluster).collect::<BTreeSet<_>>())
        } else if let Some(newer) = find_newer().first() {
            let text = format!(
                "{target} has a backup of {} that may be newer: {}",
                self.owner,
                describe(newer)
            );
            warn(&text);
            let mut warning = Warning::new(WarningKind::NewerBackup, text);
            warning.snapshot = Some(newer.id());
            report.warnings.push(warning);
            Default::default()
        } else {
            lineage.ends()
        };
        let intent = Intent {
            owner: self.owner.clone(),
            cluster: restore.cluster,
            source: Some(source.map_or(name, Backup::id)),
            source_revision: revision,
            start_revision: restore.start_revision,
            replaces: self.replaces,
            replaced_ms: None,
            leaves,
        };
        Ok(survey::record(&target, &intent).await?)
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

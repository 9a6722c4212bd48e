//! `quorate snapshot resume`: creates the first member of a cluster from the newest state in its target.
//!
//! The operator runs this command for a new cluster. It starts empty only if a complete listing has no candidate.
//! After any doubt or failure it creates nothing, and never falls back to an older backup.
//!
//! An ordinary `restore` of the operator also leaves an intent here, so that a later `resume` can order the clusters.
//! `save` and `follow` add the other changes of the cluster ID.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, ArgMatches, Command};
use quorate_proto::jobs::{OWNER_VARIABLE, Report, Warning, WarningKind};
use quorate_proto::targets::{
    EMPTY_CHOICE, LINEAGE_VARIABLE, REPLACES_VARIABLE, RESTORED_REVISIONS,
};

use super::list::{survey, target_arg};
use super::{
    CommandError, archive, failed, keyring, owner, restore_snapshot, say, say_restored, warn,
};
use crate::backup::archive::{ArchiveError, Target, time_text};
use crate::backup::location::{Folder, Location};
use crate::backup::survey::{self, Backup, Choice, Doubt, Intent, Lineage, Successions, Survey};
use crate::backup::{RestoreTerms, Restored, check_empty, restore_nothing};
use crate::cli::config_of_stopped_member;
use crate::config::Config;
use crate::server::setup;
use crate::storage::bulk_fs::BulkFs;
use crate::text::escaped;

/// A living archiver stores a chunk at least every 10 s. Silence proves nothing: a fork shows at the next `resume`.
const GROWTH_TIME: Duration = Duration::from_secs(15);
/// An error names this many candidates.
const NAMED_MAX: usize = 4;

pub(super) fn command() -> Command {
    let help = "Start from this backup of `list --write-out=json`, or `empty`, whatever else the target has";
    Command::new("resume")
        .about("Creates a lone member from the newest backup of SNAPSHOT_OWNER, or empty if it has none")
        .after_help("The Kubernetes operator runs this command. On hosts, use `list` and `restore`.")
        .arg(target_arg())
        .arg(Arg::new("choose").long("choose").value_name("ID").help(help))
}

pub(super) async fn run(
    target: &Location,
    args: &ArgMatches,
    report: &mut Report,
) -> Result<(), CommandError> {
    let config = config_of_stopped_member(args)?;
    let owner =
        owner()?.ok_or_else(|| refusal(format!("set {OWNER_VARIABLE} to NAMESPACE/NAME")))?;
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
        None => quiet_survey(target, &owner, report).await?,
    };
    let lineage = Lineage::of(&survey, &owner);
    let source = match chosen {
        Some(id) => find(&lineage, id, target)?,
        None => newest(&survey, &lineage, target, report)?,
    };

    // The intent is stored before a member can serve. So the next start is above this one, also without any backup.
    let min_revision =
        lineage.highest_revision().map_or(1, |it| it + i64::from(RESTORED_REVISIONS));
    let mut intent = Intent {
        owner: owner.clone(),
        cluster: config.cluster.cluster_id,
        source: source.map(Backup::id),
        source_revision: source.and_then(|backup| Some(backup.end?.revision)),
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
            restored.inspect_err(|_| report.candidates = alternatives(&lineage, backup))?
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

/// Lists the target. If the owner has an archive, lists it again after a pause, and refuses any growth.
async fn quiet_survey(
    target: &Location,
    owner: &str,
    report: &mut Report,
) -> Result<Survey, CommandError> {
    let first = survey(target).await?;
    let before = Lineage::of(&first, owner).own();
    if before.iter().all(|backup| backup.timeline.is_none()) {
        return Ok(first);
    }
    say(&format!("Watching for {} s whether an archive still grows", GROWTH_TIME.as_secs()))?;
    tokio::time::sleep(GROWTH_TIME).await;
    let second = survey(target).await?;
    let mut grown = Lineage::of(&second, owner).own();
    grown.retain(|it| {
        !before.iter().any(|old| old.id() == it.id() && old.to_ms == it.to_ms && old.end == it.end)
    });
    if grown.is_empty() {
        return Ok(second);
    }
    Err(in_doubt(target, &Doubt::Growing.to_string(), &grown, report))
}

/// Returns the backup with the newest state, or `None` for an empty start.
fn newest<'a>(
    survey: &Survey,
    lineage: &Lineage<'a>,
    target: &Location,
    report: &mut Report,
) -> Result<Option<&'a Backup>, CommandError> {
    match lineage.choose() {
        Choice::Nothing => Ok(None),
        Choice::Newest(backup) => Ok(Some(backup)),
        Choice::Doubt(doubt, candidates) => {
            let mut reasons = vec![doubt.to_string()];
            reasons.extend(lineage.obstacles.iter().chain(survey.gaps.refusals.last()).cloned());
            Err(in_doubt(target, &reasons.join(": "), &candidates, report))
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

/// Returns the IDs of a backup that has failed, and of the owner's latest other backups.
fn alternatives(lineage: &Lineage, failed: &Backup) -> Vec<String> {
    let mut others = lineage.own();
    others.retain(|backup| *backup != failed);
    others.sort_by_key(|backup| std::cmp::Reverse((backup.cluster == failed.cluster, backup.end)));
    [failed].into_iter().chain(others).take(NAMED_MAX).map(Backup::id).collect()
}

struct Source<'a> {
    target: &'a Location,
    backup: &'a Backup,
    /// Whether a person has chosen the backup, and so accepts its highest restorable revision.
    is_chosen: bool,
}

impl Source<'_> {
    async fn restore(
        &self,
        config: &Config,
        terms: RestoreTerms,
        args: &ArgMatches,
    ) -> Result<Restored, CommandError> {
        let place = self.target.join(&self.backup.name);
        let Some(cluster) = self.backup.timeline.and(self.backup.cluster) else {
            return restore_snapshot(&place, &keyring(args)?, config, terms, true).await;
        };
        let archive = archive::at(&place, args)?;
        let failed = || archive::failed("restore from", &archive);
        let mut catalog = archive.catalog().await.map_err(failed())?;
        catalog.retain_cluster(cluster);
        let end = self.backup.end.unwrap_or_default().revision;
        // The last timeline may lack its base. Only a person may accept the older state before it.
        let ranges = catalog.ranges();
        let furthest =
            ranges.iter().max_by_key(|it| (it.to_revision, it.timeline.users, it.timeline.id));
        let point = match furthest.filter(|_| self.is_chosen) {
            Some(range) => {
                archive
                    .locate(&catalog, Target::Revision(range.to_revision), Some(range.timeline.id))
                    .await
            }
            None => archive.locate(&catalog, Target::Newest, None).await,
        };
        let point = point.map_err(failed())?;
        if point.revision < end {
            let reason =
                format!("its revisions after {}, up to {end}, cannot be restored", point.revision);
            if !self.is_chosen {
                return Err(failed()(ArchiveError::Refused(reason)));
            }
            warn(&format!("{archive}: {reason}"));
        }
        archive::restore_point(&archive, &point, config, terms).await
    }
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

fn in_doubt(
    target: &Location,
    reason: &str,
    candidates: &[&Backup],
    report: &mut Report,
) -> CommandError {
    let mut candidates = candidates.to_vec();
    candidates.sort_by_key(|backup| std::cmp::Reverse(backup.to_ms));
    report.candidates = candidates.iter().map(|backup| backup.id()).collect();
    let named: Vec<String> = candidates.iter().take(NAMED_MAX).map(|it| describe(it)).collect();
    let reason = match named.is_empty() {
        true => reason.to_owned(),
        false => format!("{reason}; candidates: {}", named.join(", ")),
    };
    CommandError::Doubt { target: target.to_string(), reason }
}

fn describe(backup: &Backup) -> String {
    let revision = backup.end.map(|end| format!("revision {}, ", end.revision)).unwrap_or_default();
    format!("{} ({revision}{})", escaped(backup.id().as_bytes()), time_text(backup.to_ms))
}

fn refusal(reason: String) -> CommandError {
    failed("restore")(io::Error::other(reason))
}

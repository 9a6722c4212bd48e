//! The commands `status`, `verify`, `restore`, `merge` and `delete` on an archive.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use clap::{Arg, ArgMatches};
use quorate_proto::jobs::{self, Warning, WarningKind};
use serde_json::{Value, json};

use super::progress::Progress;
use super::report::add_warning;
use super::retry::{Content, Created, RestoreAttempt};
use super::{CommandError, NewMember, keyring, say, say_restored, warn};
use crate::cli::discovery::find_members;
use crate::config::{self, Config};
use crate::server::setup;
use crate::storage::bulk_fs::BulkFs;
use crate::tools::backup::archive::{
    self, Archive, ArchiveError, Expiry, MERGE_AGE_MS, Outline, Point, Range, Reader, Reason,
    Report, Span, Target, TimelineId, random, time_text,
};
use crate::tools::backup::location::{Location, LocationError};
use crate::tools::backup::resume::SourcePoint;

const TO_TIME: &str = "to-time";
const TO_REVISION: &str = "to-revision";
const TIMELINE: &str = "timeline";

/// The reason why a snapshot takes none of these flags, with the remedy.
const ONE_MOMENT: &str = "a snapshot holds one moment only, so --to-time, --to-revision and --timeline need an \
                          archive; leave them out to restore the snapshot as it was saved";
const NO_ARCHIVE: &str = "it is a single file, such as a snapshot, but an archive is a directory that `quorate snapshot \
                          follow` writes; give a directory or the URL of a prefix";

pub(super) fn flag(help: &'static str) -> Arg {
    Arg::new("archive").long("archive").value_name("ARCHIVE").help(help)
}

pub(super) fn age_flag() -> Arg {
    let age_ms = |text: &str| {
        let age_ms = config::duration(text).and_then(|age| u32::try_from(age.as_secs()).ok());
        age_ms.map(|age_s| i64::from(age_s) * 1000).ok_or("expected a time such as 0s or 24h")
    };
    let help = "Merge only chunks that are this much older than the newest one [default: 10m]";
    Arg::new("older-than").long("older-than").value_name("DURATION").value_parser(age_ms).help(help)
}

/// Returns the flags that choose a state of an archive.
pub(super) fn target_args() -> [Arg; 3] {
    let arg =
        |name: &'static str, value, help| Arg::new(name).long(name).value_name(value).help(help);
    [
        arg(
            TO_TIME,
            "TIME",
            "Restore an archive to this time, such as 2026-12-26T01:00:00Z or '10m ago'",
        )
        .allow_hyphen_values(true),
        arg(TO_REVISION, "NUMBER", "Restore an archive to this revision")
            .value_parser(quorate_proto::input::revision)
            .conflicts_with(TO_TIME),
        arg(TIMELINE, "ID", "Use this timeline of the archive, instead of the newest that fits")
            .value_parser(str::parse::<TimelineId>),
    ]
}

pub(super) fn has_target(args: &ArgMatches) -> bool {
    [TO_TIME, TO_REVISION, TIMELINE].iter().any(|flag| args.contains_id(flag))
}

/// Returns the flags of [`target_args`] that a command has, as they were typed.
pub(super) fn target_flags(args: &ArgMatches) -> Vec<String> {
    let typed = |flag: &str| {
        let value = args.try_get_raw(flag).ok()??.next()?;
        Some(format!("--{flag}={}", value.display()))
    };
    [TO_TIME, TO_REVISION, TIMELINE].into_iter().filter_map(typed).collect()
}

/// Returns the archive of a restore that chooses a state by [`target_args`].
pub(super) fn of_target(location: &Location, args: &ArgMatches) -> Result<Archive, CommandError> {
    if matches!(location, Location::File(path) if path.is_file()) {
        let action = format!("choose a state in {location}");
        return Err(super::failed(&action)(std::io::Error::other(ONE_MOMENT)));
    }
    at(location, args)
}

pub(super) fn at(location: &Location, args: &ArgMatches) -> Result<Archive, CommandError> {
    let refused = |reason: &str| Err(ArchiveError::Refused(reason.to_owned()));
    let archive = match location {
        Location::File(path) if path.is_file() => refused(NO_ARCHIVE),
        Location::File(path) if path.as_os_str().is_empty() => {
            refused("give a directory or the URL of a prefix")
        }
        _ => Archive::at(location, keyring(args)?),
    };
    archive.map_err(failed("use", location))
}

/// Returns the archive of `--archive`, if the snapshot can be one of its bases.
pub(super) fn of_flag(
    args: &ArgMatches,
    snapshot: &Location,
) -> Result<Option<Archive>, CommandError> {
    let Some(text) = args.get_one::<String>("archive") else { return Ok(None) };
    let archive = at(&Location::parse(text)?, args)?;
    archive.relative(snapshot).map_err(failed("use", &archive))?;
    Ok(Some(archive))
}

pub(super) async fn status(archive: &Archive, format: &str) -> Result<(), CommandError> {
    if !["simple", "table", "json"].contains(&format) {
        let reason = ArchiveError::Refused("--write-out must be simple, table or json".to_owned());
        return Err(failed("show", archive)(reason));
    }
    let reader = Reader::list_intact(archive).await.map_err(failed("read", archive))?;
    let outline = reader.outline();
    say(&if format == "json" { status_json(&outline).to_string() } else { status_text(&outline) })
}

fn status_json(outline: &Outline) -> Value {
    let ranges = outline.ranges();
    let gap = |(span, reason): (Span, &str)| json!({"from_time": time_text(span.from_ms), "to_time": time_text(span.to_ms), "reason": reason});
    let missing = outline.missing().into_iter().map(|(id, revisions)| {
        json!({"timeline": id.to_string(), "from_revision": revisions.start(), "to_revision": revisions.end()})
    });
    json!({
        "ranges": ranges.iter().map(Range::json).collect::<Value>(),
        "gaps": gaps(&ranges).into_iter().map(gap).collect::<Value>(),
        "missing": missing.collect::<Value>(),
        "corrupt": outline.corrupt,
        "unrestorable": outline.unrestorable(),
        "without_quorum": outline.without_quorum.iter().map(Range::json).collect::<Value>(),
        "disputed": outline.disputed().iter().map(Range::json).collect::<Value>(),
    })
}

fn status_text(outline: &Outline) -> String {
    let ranges = outline.ranges();
    let line = |[timeline, from, to, from_time, to_time]: [String; 5]| {
        format!("{timeline:16}  {from:>13}  {to:>13}  {from_time:24}  {to_time}")
    };
    let head = ["TIMELINE", "FROM REVISION", "TO REVISION", "FROM TIME", "TO TIME"];
    let mut lines = vec![match ranges.is_empty() {
        true => "The archive has no base yet.".to_owned(),
        false => line(head.map(str::to_owned)),
    }];
    lines.extend(ranges.iter().map(|range| {
        let (from, to) = (range.from_revision.to_string(), range.to_revision.to_string());
        let (from_time, to_time) = (time_text(range.span.from_ms), time_text(range.span.to_ms));
        line([range.timeline.id.to_string(), from, to, from_time, to_time])
    }));
    lines.extend(gaps(&ranges).into_iter().map(|(span, reason)| {
        // The archiver completes the old timeline before it begins the one for the new users.
        let has_revisions = reason == Reason::Users.text();
        let rest = if has_revisions { "; the revisions are restorable by number" } else { "" };
        format!("Gap from {} to {}: {reason}{rest}", time_text(span.from_ms), time_text(span.to_ms))
    }));
    lines.extend(outline.missing().into_iter().map(|(id, revisions)| {
        format!("Missing in timeline {id}: revisions {} to {}", revisions.start(), revisions.end())
    }));
    lines.extend(outline.without_quorum.iter().map(
        |Range { timeline, to_revision, span, .. }| {
            let (id, time) = (timeline.id, time_text(span.to_ms));
            format!("Saved without a quorum at {time}: revision {to_revision} in timeline {id}")
        },
    ));
    lines.extend(outline.corrupt.iter().map(|name| format!("Corrupt: {name}")));
    lines.extend(outline.unrestorable().iter().map(|reason| format!("Not restorable: {reason}")));
    lines.extend(outline.disputed().iter().map(|range| {
        let Range { timeline, from_revision, to_revision, span } = range;
        format!(
            "Disputed in timeline {}: times from {} to {}, because the clock was set back; revisions \
             {from_revision} to {to_revision} are restorable by number",
            timeline.id,
            time_text(span.from_ms),
            time_text(span.to_ms)
        )
    }));
    lines.join("\n")
}

/// Returns the times between the ranges, each with its reason.
fn gaps(ranges: &[Range]) -> Vec<(Span, &'static str)> {
    let mut ranges: Vec<&Range> = ranges.iter().collect();
    ranges.sort_by_key(|range| range.span);
    let (mut gaps, Some(&(mut before))) = (Vec::new(), ranges.first()) else { return Vec::new() };
    for (position, &next) in ranges.iter().enumerate() {
        if next.span.from_ms > before.span.to_ms {
            let reason = match ranges[..position].iter().rfind(|it| it.timeline == next.timeline) {
                None => next.timeline.reason.text(),
                Some(same) if next.from_revision > same.to_revision + 1 => "chunks are missing",
                Some(_) => "no archiver was up to date; the revisions are restorable by number",
            };
            gaps.push((Span { from_ms: before.span.to_ms, to_ms: next.span.from_ms }, reason));
        }
        before = if next.span.to_ms > before.span.to_ms { next } else { before };
    }
    gaps
}

pub(super) async fn verify(archive: &Archive) -> Result<(), CommandError> {
    let findings = archive::verify(archive, &mut Progress::counter("Checked")).await;
    let findings = findings.map_err(failed("read", archive))?;
    findings.defects.iter().try_for_each(|defect| say(defect))?;
    if let Some(reason) = &findings.unrecorded {
        warn(&format!("`status` and the archiver do not learn of this result: {reason}"));
    }
    let reason = match (findings.defects.len(), findings.lack) {
        (0, Some(lack)) => lack,
        (0, None) => {
            let (bases, chunks) = (findings.bases, findings.chunks);
            return say(&format!("{archive} is complete: {bases} bases, {chunks} chunks"));
        }
        _ => {
            "the lines above name its defects, which stay until retention deletes their place; \
              `quorate snapshot save --archive` adds a new base"
        }
    };
    let error = failed("rely on", archive)(ArchiveError::Refused(reason.to_owned()));
    match findings.defects.is_empty() {
        true => Err(error),
        false => Err(CommandError::Defects { findings: findings.defects, error: error.into() }),
    }
}

pub(super) async fn restore(
    archive: &Archive,
    config: &mut Config,
    args: &ArgMatches,
    attempt: &RestoreAttempt,
) -> Result<(Created, SourcePoint), CommandError> {
    // An age must mean one time throughout. The archive refuses an invalid text, and names the times that it has.
    let fixed = |text: &String| config::time_ms(text).map_or_else(|_| text.clone(), time_text);
    let time = args.get_one(TO_TIME).map(fixed);
    let target = match (&time, args.get_one(TO_REVISION)) {
        (Some(time), _) => Target::Time(time),
        (None, Some(revision)) => Target::Revision(*revision),
        (None, None) => Target::Newest,
    };
    let (target, timeline) = match attempt.earlier_point(archive) {
        Some((revision, timeline)) => (Target::Revision(revision), Some(timeline)),
        None => (target, args.get_one(TIMELINE).copied()),
    };
    let point = match Point::find(archive, target, timeline).await {
        // In a bucket, only the name suggests that the user has given a snapshot.
        Err(ArchiveError::Absent(name)) if name.ends_with(".db") => {
            Err(ArchiveError::Refused(format!("{name} is not an archive; {ONE_MOMENT}")))
        }
        found => found,
    };
    let point = point.map_err(failed("restore from", archive))?;
    find_members(config).await?;
    let member = NewMember { config, terms: super::terms(args), attempt };
    let restored = restore_point(archive, &point, member).await?;
    say_restored(restored, &config.member.data_dir, args)?;
    let revision = point.revision;
    let timeline = point.timeline;
    say(&format!("Restore any other member with --to-revision {revision} --timeline {timeline}"))?;
    Ok((restored, SourcePoint { cluster: point.cluster(), revision }))
}

pub(super) async fn restore_point(
    archive: &Archive,
    point: &Point<'_>,
    NewMember { config, terms, attempt }: NewMember<'_>,
) -> Result<Created, CommandError> {
    point.notes.iter().try_for_each(|note| say(note))?;
    let setup = setup(config, Arc::new(BulkFs)).map_err(super::failed("start"))?;
    let content = Content::of_point(point);
    if let Some(created) = attempt.accept_or_record(&setup, archive.to_string(), content, terms)? {
        return Ok(created);
    }
    let report = Report {
        downloaded: Box::new(Progress::callback("Downloaded")),
        replayed: Box::new(Progress::counter("Read revision")),
        written: Box::new(Progress::callback("Restored")),
        skipped: |reason| warn(&format!("skipping an object: {reason}")),
        // An unwritable stdout fails the last lines anyway.
        noted: |note| drop(say(note)),
    };
    let restored = point.restore(setup, terms, report).await;
    restored.map(Created::from).map_err(failed("restore from", archive))
}

pub(super) async fn delete(
    archive: &Archive,
    snapshot: &Location,
    report: &mut jobs::Report,
) -> Result<(), CommandError> {
    let failed = || failed("delete from", archive);
    let relative = archive.relative(snapshot).map_err(failed())?;

    // The proof downloads snapshots and stores notes, which is all in vain without the right to delete.
    snapshot.check_deletable().await?;
    archive.check_deletable().await.map_err(failed())?;

    let expiry = Expiry::prepare(archive, &relative, random()).await.map_err(failed())?;
    for (text, older) in expiry.warnings() {
        warn(text);
        report.warnings.push(match older {
            Some(older) => Warning::history_stays(older, text),
            None => Warning::new(WarningKind::Other, text),
        });
    }
    // A repeated deletion also ends here, so this is no warning for `--result`.
    if !expiry.has_link() && expiry.warnings().len() == 0 {
        warn(&format!("no history expires, because {snapshot} does not exist; check its name"));
    }
    match snapshot.delete().await {
        Err(LocationError::File { error, path, .. }) if error.kind() == ErrorKind::NotFound => {
            // An unmounted volume has neither the snapshot's directory nor the archive.
            let has_directory = std::path::absolute(&path)
                .is_ok_and(|path| path.parent().is_some_and(Path::is_dir));
            if !has_directory && !archive.is_present().await.unwrap_or(false) {
                let error = LocationError::File { action: "delete", path, error };
                return Err(CommandError::Snapshot(error));
            }
        }
        deleted => deleted?,
    }
    let deleted = expiry.delete().await.map_err(failed())?;
    let (bases, chunks) = (deleted.bases, deleted.chunks);
    say(&format!("Deleted {snapshot}\nDeleted {bases} bases and {chunks} chunks in {archive}"))
}

pub(super) async fn merge(archive: &Archive, args: &ArgMatches) -> Result<(), CommandError> {
    let age_ms = args.get_one("older-than").copied().unwrap_or(MERGE_AGE_MS);
    let merged = archive::merge(archive, age_ms).await.map_err(failed("merge", archive))?;
    merged.defects.iter().for_each(|defect| warn(defect));
    say(&format!("Replaced {} chunks by {} in {archive}", merged.deleted, merged.added))
}

pub(super) async fn merge_after_save(archive: &Archive, report: &mut jobs::Report) {
    let warnings = match archive::merge(archive, MERGE_AGE_MS).await {
        Ok(merged) => merged.defects,
        Err(error) => vec![format!("cannot merge the old chunks of {archive}: {error}")],
    };
    warnings.into_iter().for_each(|text| add_warning(report, WarningKind::Other, text));
}

pub(super) fn failed<T: std::fmt::Display>(
    action: &str,
    archive: &T,
) -> impl FnOnce(ArchiveError) -> CommandError + use<T> {
    let action = format!("{action} the archive {archive}");
    move |error| CommandError::Archive { action, error }
}

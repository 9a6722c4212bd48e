//! The flags that name an archive, and the commands `status`, `verify` and `merge` on an archive.

use clap::Args;
use quorate_backup::archive::{
    self, Archive, ArchiveError, MERGE_AGE_MS, Outline, Range, Reader, Reason, Span, time_text,
};
use quorate_backup::commands::error::{SnapshotError, archive_failed};
use quorate_backup::commands::snapshots::archive_at;
use quorate_backup::encryption::Keyring;
use quorate_backup::location::Location;
use quorate_member::config;
use serde_json::{Value, json};

use super::invocation::DIRECTORY_HELP;
use super::terminal::{Progress, say, warn};

/// Replaces the small chunks of an archive by large ones; `save --archive` does that too
#[derive(Args)]
#[group(skip)]
#[command(after_help = "Example:\n  quorate snapshot merge s3://bucket/archive")]
pub(super) struct MergeArgs {
    #[arg(value_name = "ARCHIVE", help = DIRECTORY_HELP)]
    pub(super) place: String,
    #[arg(long, value_name = "DURATION", value_parser = age_ms)]
    #[arg(help = "Merge only chunks that are this much older than the newest one [default: 10m]")]
    older_than: Option<i64>,
}

fn age_ms(text: &str) -> Result<i64, &'static str> {
    let age_s = config::duration(text).and_then(|age| u32::try_from(age.as_secs()).ok());
    age_s.map(|age_s| i64::from(age_s) * 1000).ok_or("expected a time such as 0s or 24h")
}

/// Returns the archive of `--archive`, if the snapshot can be one of its bases.
pub(super) fn of_flag(
    flag: Option<&str>,
    snapshot: &Location,
    keyring: &Keyring,
) -> Result<Option<Archive>, SnapshotError> {
    let Some(text) = flag else { return Ok(None) };
    let archive = archive_at(&Location::parse(text)?, keyring)?;
    archive.relative(snapshot).map_err(archive_failed("use", &archive))?;
    Ok(Some(archive))
}

pub(super) async fn status(archive: &Archive, format: &str) -> Result<(), SnapshotError> {
    if !["simple", "table", "json"].contains(&format) {
        let reason = ArchiveError::Refused("--write-out must be simple, table or json".to_owned());
        return Err(archive_failed("show", archive)(reason));
    }
    let reader = Reader::list_intact(archive).await.map_err(archive_failed("read", archive))?;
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

pub(super) async fn verify(archive: &Archive) -> Result<(), SnapshotError> {
    let findings = archive::verify(archive, &mut Progress::counter("Checked")).await;
    let findings = findings.map_err(archive_failed("read", archive))?;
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
    let error = archive_failed("rely on", archive)(ArchiveError::Refused(reason.to_owned()));
    match findings.defects.is_empty() {
        true => Err(error),
        false => Err(SnapshotError::Defects { findings: findings.defects, error: error.into() }),
    }
}

pub(super) async fn merge(archive: &Archive, args: &MergeArgs) -> Result<(), SnapshotError> {
    let age_ms = args.older_than.unwrap_or(MERGE_AGE_MS);
    let merged = archive::merge(archive, age_ms).await.map_err(archive_failed("merge", archive))?;
    merged.defects.iter().for_each(|defect| warn(defect));
    say(&format!("Replaced {} chunks by {} in {archive}", merged.deleted, merged.added))
}

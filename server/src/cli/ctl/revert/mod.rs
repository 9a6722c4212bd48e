//! `revert`: puts keys back to an earlier state. [`crate::undo`] plans and writes, and this command prints.

pub(super) mod advice;
pub(super) mod report;
pub(super) mod source;
pub(super) mod summary;

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use bytes::Bytes;
use clap::Args;
use quorate_backup::archive::{Target, time_text};
use quorate_base::text::time_ms;
use quorate_member::config::KeyMistake;
use quorate_proto::input::is_age;

use self::advice::Advisor;
use self::report::{Line, Note, Totals};
use self::source::SourceFlags;
use super::client::Client;
use crate::cli::common::failure::{Failure, say, warn};
use crate::cli::common::flags::{ArgForms as _, CommandForms as _, Sourced, WithSource};
use crate::cli::common::output::Output;
use crate::undo::{
    Change, DENIED, EarlyCompaction, Obstacle, Plan, Revert, RevertRequest, Selection, Spool,
    Writer,
};

pub(super) const FORCE_HELP: &str =
    "Write Kubernetes objects even if that may harm the API server, a volume or another object";

/// Puts keys back to an earlier revision or time. Writes only with --yes
#[derive(Args)]
#[group(skip)]
#[command(operands("[KEY]..."))]
#[command(after_help = "Example:\n  \
    quorate ctl revert --prefix /app/ --to-revision 42\n  \
    quorate ctl revert --prefix /app/ --to-time '10m ago' --source s3://bucket/archive --yes")]
pub(super) struct RevertArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    /// Revert the keys that begin with this prefix
    #[arg(long, text(""))]
    prefix: OsString,
    /// Revert all keys, instead of a prefix
    #[arg(long, switch())]
    all_keys: bool,
    /// Give the keys the values and leases of this revision
    #[arg(long, revision())]
    to_revision: i64,
    /// Leave keys alone that changed after this revision
    #[arg(long, revision())]
    from_revision: i64,
    /// Write the changes, after showing them
    #[arg(long, switch())]
    yes: bool,
    #[arg(long, switch(), help = FORCE_HELP)]
    force: bool,
    /// Give the keys the values and leases of this time; needs an archive as --source
    #[arg(long, value_name = "TIME", value_parser = WithSource(time_ms), allow_hyphen_values = true)]
    to_time: Option<Sourced<i64>>,
    #[command(flatten)]
    source: SourceFlags,
}

pub(super) async fn run(client: &Client, args: &RevertArgs) -> Result<(), Failure> {
    let output = Output { is_report: args.yes, ..client.options.output }.check::<Line<'_>>()?;
    let time = args.to_time.as_ref().map(|time_ms| time_text(time_ms.value));
    let request = request(args, time.as_deref()).await.map_err(unwritten)?;
    let age_advice = advice_for_age(args, time.as_deref()).unwrap_or_default();

    // Read and print all changes. The spool stays empty without `--yes`.
    let mut totals = Totals::default();
    let mut spool = Spool::new();
    let mut added_bytes = 0;
    let mut take = |change: &Change, obstacle: Option<Obstacle>| {
        totals.print(output, change, obstacle.as_ref())?;
        added_bytes += if obstacle.is_none() { change.added_bytes() } else { 0 };
        if obstacle.is_none() && args.yes {
            spool.push(change)?;
        }
        Ok::<_, Failure>(())
    };
    let Revert { from_revision, to_revision, notes, plan, revision, refusal, written: mut objects } =
        Revert::read(&client.failover, &request, &mut take).await.map_err(unwritten)?;
    totals.from_revision = from_revision;
    totals.to_revision = to_revision;
    print_plan(output, &plan, &notes, &mut totals)?;
    // A prefix that has changed keys is meant literally.
    if totals.planned + totals.skipped == 0 {
        warn_of_prefix(&args.prefix.to_string_lossy());
    }
    let mut advisor = Advisor::new(&client.options, &args.source, args.yes, revision);
    if let Some(refusal) = refusal {
        return Err(advisor.refuse(&refusal));
    }
    added_bytes += plan.changes().map(Change::added_bytes).sum::<u64>();
    let compaction = EarlyCompaction::predict(&client.failover, added_bytes).await;
    compaction.iter().for_each(|compaction| advisor.warn_of(compaction));
    if totals.has_hazard {
        advisor.explain_skips(true);
    }
    if !args.yes {
        output.print(&totals)?;
        if totals.planned > 0 {
            say(&format!(
                "To write exactly these changes, add --from-revision {from_revision} --yes{age_advice}"
            ));
        }
        return Ok(());
    }

    // Write, and print the totals also after a failure.
    let lost_claims = advice::lost_claims(&plan);
    let mut report = |change: &Change, why: Obstacle| {
        objects.forget(&change.key);
        totals.print(output, change, Some(&why))
    };
    let mut writer =
        Writer::new(&client.failover, &request.root, &mut report).persistent(compaction.is_some());
    let written = match writer.write_spool(spool).await {
        Ok(()) => writer.write_plan(plan).await,
        failed => failed,
    };
    totals.reverted = Some(writer.written);
    let printed = output.print(&totals);
    written.map_err(|failure| {
        let remedy = format!(
            "; the revert is incomplete, and its last transaction may still take effect; \
             to continue, repeat the command with --from-revision {from_revision}{age_advice}"
        );
        failure.with_remedy(&remedy)
    })?;
    printed?;
    advisor.watch(&client.failover, &objects, totals.skipped).await?;
    match totals.skipped {
        0 => lost_claims.map_or(Ok(()), |reason| Err(Failure::new(Failure::ERROR, reason))),
        keys => Err(Failure::new(Failure::ERROR, format!("keys that were not reverted: {keys}"))),
    }
}

/// Warns of a prefix with a [`KeyMistake`], because its empty plan looks as if no key had changed.
fn warn_of_prefix(prefix: &str) {
    let cause = match KeyMistake::of(prefix) {
        Some(KeyMistake::Wildcard) => "a prefix has no wildcards",
        Some(KeyMistake::CarriageReturn) => "the prefix ends in a carriage return",
        Some(KeyMistake::Quotes) => "the quotes are part of the prefix",
        None => return,
    };
    warn(&format!(
        "{cause}, so the plan covers only keys that begin with exactly {prefix:?}; if you meant other keys, write only \
         their start, as in --prefix shop/"
    ));
}

/// Prints the changes of Kubernetes objects, and the remarks on the whole revert.
fn print_plan(
    output: Output,
    plan: &Plan,
    notes: &[String],
    totals: &mut Totals,
) -> Result<(), Failure> {
    plan.changes().try_for_each(|change| totals.print(output, change, None))?;
    plan.skipped.iter().try_for_each(|(change, why)| totals.print(output, change, Some(why)))?;
    notes.iter().try_for_each(|text| output.print(&Note { key: None, text }))?;
    for (key, text) in &summary::warnings(output, summary::RELEASED, &plan.warnings) {
        // Scripts of earlier releases expect only keys and totals on standard output.
        say(&Note { key: Some(key), text }.line(output.hex));
    }
    Ok(())
}

/// Returns how to repeat a command whose `--to-time` is an age. The same age would later mean another state.
fn advice_for_age(args: &RevertArgs, time: Option<&str>) -> Option<String> {
    let given = args.to_time.as_ref()?.typed.as_ref()?.to_str()?;
    let time = time.filter(|_| is_age(given))?;
    Some(format!(", and replace the age by --to-time {time}"))
}

/// Extends a failure from before the first write.
pub(super) fn unwritten(failure: Failure) -> Failure {
    let remedy = "; the user needs read permission on the whole prefix";
    let remedy = if failure.is_caused_by(DENIED) { remedy } else { "" };
    failure.with_remedy(&format!("{remedy}; nothing was written"))
}

async fn request<'a>(
    args: &RevertArgs,
    time: Option<&'a str>,
) -> Result<RevertRequest<'a>, Failure> {
    // An unset shell variable must not select the whole store.
    let prefix = args.prefix.clone().into_vec();
    let keys = args.words.clone();
    let selection = match (prefix.is_empty(), args.all_keys, keys.is_empty()) {
        (false, false, true) | (true, true, true) => Selection::Prefix(prefix.into()),
        (true, false, false) if keys.iter().all(|key| !key.is_empty()) => {
            Selection::Keys(keys.into_iter().collect())
        }
        _ => {
            return Err(Failure::arguments(
                "revert needs either a --prefix that is not empty, or --all-keys, or keys",
            ));
        }
    };

    let has_source = args.source.source.is_some();
    let to_revision = args.to_revision;
    let target = match (to_revision, time) {
        (1.., None) => Target::Revision(to_revision),
        (0, Some(time)) => Target::Time(time),
        (0, None) if has_source => Target::Newest,
        (_, None) => return Err(Failure::arguments("revert needs a --to-revision of 1 or more")),
        (_, Some(_)) => {
            return Err(Failure::arguments("--to-revision and --to-time exclude each other"));
        }
    };
    // The revisions of a backup may be those of another cluster.
    let from_revision = args.from_revision;
    if from_revision != 0 && from_revision < if has_source { 1 } else { to_revision } {
        return Err(Failure::arguments("--from-revision must not be less than --to-revision"));
    }
    let backup = args.source.open().await?;
    Ok(RevertRequest {
        selection,
        target,
        from_revision,
        root: args.source.root(),
        backup,
        source_clusters: args.source.clusters(),
        is_forced: args.force,
        is_dry_run: !args.yes,
    })
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;

    #[test]
    fn advice_replaces_an_age_by_its_time() {
        const TIME: &str = "2026-12-28T13:28:27.000Z";
        let advice = |given| {
            let command = RevertArgs::augment_args(clap::Command::new("revert"));
            let matches = command.get_matches_from(["revert", "--to-time", given]);
            advice_for_age(&RevertArgs::from_arg_matches(&matches).unwrap(), Some(TIME))
        };
        assert!(advice("10m ago").unwrap().ends_with(&format!("--to-time {TIME}")));
        assert_eq!(advice("2026-12-28 13:28:27 UTC"), None);
    }
}

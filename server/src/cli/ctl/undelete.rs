//! `undelete`: brings back deleted keys. [`crate::undo`] plans and writes, and this command prints.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use bytes::Bytes;
use clap::Args;
use quorate_base::text::{counted, time_ms};
use quorate_proto::input;

use super::client::Client;
use super::revert::advice::{Advisor, lost_claims, names};
use super::revert::report::{FORMATS, Line, Note};
use super::revert::source::SourceFlags;
use super::revert::{FORCE_HELP, summary, unwritten};
use crate::cli::common::encode::Json;
use crate::cli::common::failure::{Failure, say};
use crate::cli::common::flags::{ArgForms as _, CommandForms as _};
use crate::cli::common::output::{Format, Output, Reply, Text};
use crate::undo::{
    Advice, Bound, Change, Choice, EarlyCompaction, Obstacle, Plan, Selection, Undelete,
    UndeleteRequest, Unselected, Window, Writer, plan_undelete,
};

const GRANTS: &str = "These objects grant access. Check that none was revoked on purpose:";

/// Brings back a deleted key, prefix or Kubernetes namespace. Writes only with --yes
#[derive(Args)]
#[group(skip)]
#[command(operands("[KEY]"))]
#[command(
    after_help = "With --since, all keys come back that were deleted since, and several keys may be named. Otherwise the \
    keys come back as they were just before the latest deletion. The command never replaces an existing \
    key. After an interruption, repeat it.\n\n\
    Example:\n  \
    quorate ctl undelete --prefix /app/orders/\n  \
    quorate ctl undelete --namespace shop --since 20m --source s3://bucket/archive --yes"
)]
pub(super) struct UndeleteArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    // This is a switch as in `get`, and also takes `--prefix=TEXT` as in `revert`.
    /// Bring back the keys that begin with KEY
    #[arg(long, value_name = "TEXT", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    prefix: Option<OsString>,
    /// Choose the deletion among all keys, instead of those with a prefix
    #[arg(long, switch())]
    all_keys: bool,
    /// Bring back this Kubernetes namespace, or the objects that were deleted in it; may be repeated
    #[arg(long, value_name = "NAME")]
    namespace: Vec<String>,
    /// Bring back all that was deleted from this revision or time on; a time needs an archive as --source
    #[arg(long, value_name = "WHEN", value_parser = bound, allow_hyphen_values = true)]
    #[arg(conflicts_with_all = ["revision", "time", "since_revision"])]
    since: Option<Bound>,
    /// With --since, leave out deletions that began after this revision or time
    #[arg(long, value_name = "WHEN", value_parser = bound, allow_hyphen_values = true)]
    #[arg(requires = "since")]
    until: Option<Bound>,
    /// Choose the latest deletion that began at or before this revision
    #[arg(long, value_name = "NUMBER", value_parser = input::existing_revision)]
    revision: Option<i64>,
    /// Choose the latest deletion that began at or before this time; needs an archive as --source
    #[arg(long, value_parser = time_ms, allow_hyphen_values = true)]
    time: Option<i64>,
    /// Take all deletes from this revision on as one deletion
    #[arg(long, value_name = "NUMBER", value_parser = input::existing_revision)]
    since_revision: Option<i64>,
    /// Write the keys, after showing them
    #[arg(long, switch())]
    yes: bool,
    #[arg(long, switch(), help = FORCE_HELP)]
    force: bool,
    #[command(flatten)]
    source: SourceFlags,
}

/// Reads a plain number as a revision, and all else as a time.
fn bound(text: &str) -> Result<Bound, input::InputError> {
    match input::revision(text) {
        Ok(_) => input::existing_revision(text).map(Bound::Revision),
        Err(_) => time_ms(text).map(Bound::TimeMs),
    }
}

pub(super) async fn run(client: &Client, args: &UndeleteArgs) -> Result<(), Failure> {
    let output = Output { is_report: args.yes, ..client.options.output }.check::<Totals>()?;
    let request = request(args).await?;
    let found = plan_undelete(&client.failover, &request).await;
    let mut found = found.map_err(|error| unwritten(error.into()))?;
    let mut objects = found.written();
    let plan = std::mem::take(&mut found.plan);

    // A deletion that goes on has no final plan to show.
    if found.refusal.is_none() || plan.unfinished.is_empty() {
        print_plan(output, &plan, &request)?;
        found.notes.iter().try_for_each(|text| output.print(&Note { key: None, text }))?;
    }
    let mut advisor = Advisor::new(&client.options, &args.source, args.yes, found.revision);
    if let Some(refusal) = &found.refusal {
        return Err(advisor.refuse(refusal));
    }
    let added_bytes = plan.changes().map(Change::added_bytes).sum();
    let compaction = EarlyCompaction::predict(&client.failover, added_bytes).await;
    compaction.iter().for_each(|compaction| advisor.warn_of(compaction));

    // Write, and print the totals also after a failure.
    let mut totals = Totals {
        revision: found.first_revision,
        planned: plan.changes().count() as u64,
        present: plan.present,
        lost_claims: lost_claims(&plan),
        ..Totals::default()
    };
    plan.skipped.iter().for_each(|(_, why)| totals.count(why));
    let mut written = Ok(());
    if args.yes {
        let mut report = |change: &Change, why: Obstacle| {
            objects.forget(&change.key);
            totals.count(&why);
            output.print(&line(change, Some(&why)))
        };
        let mut writer = Writer::new(&client.failover, &request.root, &mut report)
            .persistent(compaction.is_some());
        written = writer.write_plan(plan).await;
        totals.restored = Some(writer.written);
    }
    let printed = output.print(&totals);
    written.map_err(|failure| {
        failure.with_remedy("; the undelete is incomplete; to finish it, repeat the command")
    })?;
    printed?;

    // Check the result.
    if totals.restored.is_some() {
        // The missing part of the accident may have the owner of a deleted object.
        let watched = advisor.watch(&client.failover, &objects, totals.failed).await;
        watched.inspect_err(|_| advisor.advise(&found.advice))?;
    } else if totals.planned > 0 && found.missing.is_empty() {
        explain_how_to_write(&found, &request);
    }
    conclude(&found, &totals, &mut advisor)
}

fn explain_how_to_write(found: &Undelete, request: &UndeleteRequest) {
    let revision = found.last_revision;
    // The next run plans again. Without these flags, it could choose a deletion that happens after this run.
    let flags = match request.window {
        Some(_) => format!("--since {} --until {revision}", found.first_revision),
        None => format!("--revision {revision}"),
    };
    say(&format!(
        "To write these keys, add --yes. To keep this plan even if more keys are deleted in the meantime, \
             use {flags}."
    ));
}

/// The keys that need attention come last.
fn print_plan(output: Output, plan: &Plan, request: &UndeleteRequest) -> Result<(), Failure> {
    let brevity = if request.window.is_some() { summary::BRIEF } else { summary::RELEASED };
    let skipped = |is_fine: bool| {
        let skipped = plan.skipped.iter().filter(move |(_, why)| is_intended(why) == is_fine);
        skipped.map(|(change, why)| line(change, Some(why)))
    };
    let is_apart =
        |line: &Line<'_>| request.window.is_some() && plan.grants_access(&line.change.key);
    let (grants, others): (Vec<_>, Vec<_>) =
        plan.changes().map(|it| line(it, None)).partition(is_apart);
    summary::print(output, brevity, &request.root, &Vec::from_iter(skipped(true).chain(others)))?;
    if !grants.is_empty() {
        output.print(&Note { key: None, text: GRANTS })?;
        grants.iter().try_for_each(|line| output.print(line))?;
    }
    summary::print(output, brevity, &request.root, &Vec::from_iter(skipped(false)))?;
    let warnings = summary::warnings(output, brevity, &plan.warnings);
    warnings.iter().try_for_each(|(key, text)| output.print(&Note { key: Some(key), text }))
}

fn line<'a>(change: &'a Change, obstacle: Option<&'a Obstacle>) -> Line<'a> {
    Line { change, obstacle, show_key: quorate_base::text::key }
}

/// Counts the keys that are still missing, and prints the next steps. Fails unless the accident is undone.
fn conclude(found: &Undelete, totals: &Totals, advisor: &mut Advisor<'_>) -> Result<(), Failure> {
    let lacking = Vec::from_iter(found.missing.iter().chain(&found.missing_outside));
    let unselected = if let Unselected::Gone { keys, .. } = found.unselected { keys } else { 0 };
    let missing = counted(totals.failed + lacking.len() as u64 + unselected, "key", "keys");
    let unknown = if found.may_lack_keys() { ", and perhaps others" } else { "" };
    say(&format!("Still missing from this accident after the plan: {missing}{unknown}."));
    if totals.failed > 0 {
        advisor.explain_skips(totals.has_hazard);
    }
    advisor.advise(&found.advice);
    advisor.advise(unselected_advice(&found.unselected).as_slice());

    let mut reasons = Vec::new();
    if totals.failed > 0 {
        reasons.push(format!(
            "keys that cannot come back: {}; see the lines with `skip`",
            totals.failed
        ));
    } else if totals.planned + totals.present == 0 {
        reasons.push("no key of this deletion can come back".to_owned());
    }
    if !lacking.is_empty() {
        reasons.push(format!("the plan lacks {}", names(lacking)));
    }
    if !found.unreferenced.is_empty() {
        reasons.push(format!(
            "these objects lack a reference to a restored owner, and would be deleted with their other owners: {}",
            names(&found.unreferenced)
        ));
    }
    reasons.extend(totals.lost_claims.clone());
    reasons.extend(found.blind_spots.iter().map(ToString::to_string));
    if reasons.is_empty() { Ok(()) } else { Err(Failure::new(Failure::ERROR, reasons.join("; "))) }
}

fn unselected_advice(unselected: &Unselected) -> Option<Advice> {
    match unselected {
        Unselected::None => None,
        Unselected::Gone { keys, step } => {
            let keys = counted(*keys, "key", "keys");
            let text = format!(
                "Deleted by the same request outside the selection, and still missing: {keys}. If that was a mistake \
                 too, run"
            );
            Some(Advice::Optional(text, step.clone()))
        }
        Unselected::Unknown(error) => Some(Advice::Text(format!(
            "Only the selected keys were counted, because the command cannot read the others: {error}"
        ))),
    }
}

/// Whether a complete undelete leaves such a key out.
fn is_intended(obstacle: &Obstacle) -> bool {
    matches!(obstacle, Obstacle::LeaseGone | Obstacle::Remade | Obstacle::Terminating)
}

async fn request(args: &UndeleteArgs) -> Result<UndeleteRequest, Failure> {
    let root = args.source.root();
    let mut keys = args.words.clone();
    let prefix = args.prefix.clone().filter(|value| value != "false");
    let is_prefix = prefix.is_some();
    keys.extend(prefix.filter(|value| value != "true").map(|value| Bytes::from(value.into_vec())));

    let window = window(args)?;

    // An unset shell variable must not select the whole store.
    let names = args.namespace.clone();
    let is_name = |name: &String| !name.is_empty() && !name.contains('/');
    let are_keys = (keys.len() == 1 || window.is_some()) && keys.iter().all(|key| !key.is_empty());
    let is_all = args.all_keys;
    let selection = match (&keys[..], &names[..]) {
        ([], []) if is_all && !is_prefix => Selection::Prefix(Bytes::new()),
        _ if is_all => {
            return Err(Failure::arguments("--all-keys takes no KEY, --prefix or --namespace"));
        }
        ([key], []) if are_keys && is_prefix => Selection::Prefix(key.clone()),
        ([_, ..], []) if are_keys && !is_prefix => Selection::Keys(keys.into_iter().collect()),
        ([], [_, ..]) if !is_prefix && names.iter().all(is_name) => {
            Selection::Namespaces { root: root.clone(), names: names.into_iter().collect() }
        }
        _ => {
            return Err(Failure::arguments(
                "undelete needs either one KEY that is not empty, or --prefix with such a KEY, or --namespace NAME; \
                 to undo the deletion of an empty prefix, which takes all keys, use --all-keys",
            ));
        }
    };
    let choice =
        Choice { revision: args.revision, time_ms: args.time, since_revision: args.since_revision };
    if choice.revision.zip(choice.since_revision).is_some_and(|(last, first)| last < first) {
        return Err(Failure::arguments("--revision must not be less than --since-revision"));
    }
    let backup = args.source.open().await?;
    Ok(UndeleteRequest {
        selection,
        window,
        choice,
        root,
        backup,
        source_clusters: args.source.clusters(),
        is_forced: args.force,
    })
}

fn window(args: &UndeleteArgs) -> Result<Option<Window>, Failure> {
    let Some(since) = args.since else { return Ok(None) };
    match (since, args.until) {
        (Bound::Revision(first), Some(Bound::Revision(last)))
        | (Bound::TimeMs(first), Some(Bound::TimeMs(last)))
            if last < first =>
        {
            Err(Failure::arguments("--until must not be before --since"))
        }
        (since, until) => Ok(Some(Window { since, until })),
    }
}

/// The numbers of keys.
#[derive(Default)]
struct Totals {
    /// The revision at which the deletion began.
    revision: i64,
    planned: u64,
    /// `None` without `--yes`.
    restored: Option<u64>,
    present: u64,
    left_out: u64,
    failed: u64,
    /// Whether `--force` would write a skipped key.
    has_hazard: bool,
    /// The reason to fail for PVCs without their volumes.
    lost_claims: Option<String>,
}

impl Totals {
    fn count(&mut self, why: &Obstacle) {
        *(if is_intended(why) { &mut self.left_out } else { &mut self.failed }) += 1;
        self.has_hazard |= why.is_hazard();
    }
}

impl Reply for Totals {
    const FORMATS: &'static [Format] = FORMATS;

    fn simple(&self, text: &mut Text) {
        let Self { revision, planned, restored, present, left_out, failed, .. } = self;
        let rest = format!("{present} back already, {left_out} left out, {failed} in conflict");
        let keys = match restored {
            Some(restored) => format!("{restored} restored, {rest}"),
            None => format!("{planned} to restore, {rest}; nothing was written"),
        };
        match revision - 1 {
            // `--since 1` takes the whole history, and no revision precedes that.
            0 => text.line(format!("Keys deleted since revision 1: {keys}")),
            before => text.line(format!("Keys of revision {before}: {keys}")),
        }
    }

    fn json(&self, _hex: bool) -> Json {
        Json::object([
            ("deletion_revision", self.revision.into()),
            ("dry_run", self.restored.is_none().into()),
            ("planned", self.planned.into()),
            ("restored", self.restored.unwrap_or(0).into()),
            ("present", self.present.into()),
            ("left_out", self.left_out.into()),
            ("conflicts", self.failed.into()),
        ])
    }
}

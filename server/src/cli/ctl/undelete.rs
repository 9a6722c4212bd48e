//! `undelete`: brings back deleted keys. [`crate::undo`] plans and writes, and this command prints.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use bytes::Bytes;
use clap::{Arg, ArgMatches, Command, value_parser};
use quorate_proto::input;

use super::args::{all, flag, is_set, with_words, words};
use super::client::Client;
use super::encode::Json;
use super::output::{Format, Output, Reply, Text};
use super::revert::report::{FORMATS, Line, Note};
use super::revert::{source, unwritten, with_remedy};
use super::{Failure, say};
use crate::config::time_ms;
use crate::undo::{Change, Choice, Obstacle, Selection, UndeleteRequest, Writer, plan_undelete};

pub(super) fn command() -> Command {
    let arg =
        |name: &'static str, value, help| Arg::new(name).long(name).value_name(value).help(help);
    let revision = |name, help| arg(name, "NUMBER", help).value_parser(input::existing_revision);
    with_words("undelete", "[KEY]", "Brings back a deleted key, prefix or Kubernetes namespace. Writes only with --yes")
        .after_help(
            "The keys come back as they were just before the latest deletion. The command never replaces an existing \
             key. After an interruption, repeat it.",
        )
        .args([
            // This is a switch as in `get`, and also takes `--prefix=TEXT` as in `revert`.
            arg("prefix", "TEXT", "Bring back the keys that begin with KEY")
                .num_args(0..=1)
                .require_equals(true)
                .default_missing_value("true")
                .value_parser(value_parser!(OsString)),
            arg("namespace", "NAME", "Bring back this Kubernetes namespace, or the objects that were deleted in it"),
            revision("revision", "Choose the latest deletion that began at or before this revision"),
            arg("time", "TIME", "Choose the latest deletion that began at or before this time; needs an archive as --source")
                .value_parser(time_ms).allow_hyphen_values(true),
            revision("since-revision", "Take all deletes from this revision on as one deletion"),
            flag("yes", "Write the keys, after showing them"),
        ])
        .args(source::args())
}

pub(super) async fn run(client: &Client, args: &ArgMatches) -> Result<(), Failure> {
    let output = client.options.output.check::<Totals>()?;
    let request = request(args).await?;
    let found = plan_undelete(&client.failover, &request).await;
    let found = found.map_err(|error| unwritten(error.into()))?;
    let plan = found.plan;

    // The keys that need attention come last.
    let mut totals = Totals {
        revision: found.first_revision,
        planned: plan.changes().count() as u64,
        present: plan.present,
        ..Totals::default()
    };
    let skipped =
        |is_fine: bool| plan.skipped.iter().filter(move |(_, why)| is_intended(why) == is_fine);
    skipped(true).try_for_each(|(change, why)| totals.skip(output, change, why))?;
    plan.changes().try_for_each(|change| {
        output.print(&Line { change, obstacle: None, show_key: crate::text::key })
    })?;
    skipped(false).try_for_each(|(change, why)| totals.skip(output, change, why))?;
    plan.warnings
        .iter()
        .try_for_each(|(key, text)| output.print(&Note { key: Some(key), text }))?;
    found.notes.iter().try_for_each(|text| output.print(&Note { key: None, text }))?;

    let mut written = Ok(());
    if is_set(args, "yes") {
        let mut report = |change: &Change, why: Obstacle| totals.skip(output, change, &why);
        let mut writer = Writer::new(&client.failover, &request.root, &mut report);
        written = writer.write_plan(plan).await;
        totals.restored = Some(writer.written);
    }
    let printed = output.print(&totals);
    written.map_err(|failure| {
        with_remedy(failure, "; the undelete is incomplete; to finish it, repeat the command")
    })?;
    printed?;
    if totals.restored.is_none() && totals.planned > 0 {
        let revision = if request.choice.since_revision.is_some() {
            found.last_revision
        } else {
            found.first_revision
        };
        say(&format!(
            "To write these keys, add --yes. With --revision {revision}, a later deletion cannot take their place."
        ));
    }
    match totals.failed {
        0 if totals.planned + totals.present == 0 => {
            Err(Failure::new(Failure::ERROR, "no key of this deletion can come back"))
        }
        0 => Ok(()),
        keys => Err(Failure::new(
            Failure::ERROR,
            format!("keys that cannot come back: {keys}; see the lines with `skip`"),
        )),
    }
}

/// Whether a complete undelete leaves such a key out.
fn is_intended(obstacle: &Obstacle) -> bool {
    matches!(obstacle, Obstacle::LeaseGone | Obstacle::Remade | Obstacle::Terminating)
}

async fn request(args: &ArgMatches) -> Result<UndeleteRequest, Failure> {
    let root = source::root(args);
    let mut keys = words(args);
    let prefix = all(args, "prefix").pop().filter(|value| value != "false");
    let is_prefix = prefix.is_some();
    keys.extend(prefix.filter(|value| value != "true").map(|value| Bytes::from(value.into_vec())));

    // An unset shell variable must not select the whole store.
    let selection = match (&keys[..], args.get_one::<String>("namespace")) {
        ([key], None) if !key.is_empty() && is_prefix => Selection::Prefix(key.clone()),
        ([key], None) if !key.is_empty() => Selection::Keys([key.clone()].into()),
        ([], Some(name)) if !is_prefix && !name.is_empty() && !name.contains('/') => {
            Selection::Namespaces { root: root.clone(), names: [name.clone()].into() }
        }
        _ => {
            return Err(Failure::arguments(
                "undelete needs either one KEY that is not empty, or --prefix with such a KEY, or --namespace NAME",
            ));
        }
    };
    let choice = Choice {
        revision: args.get_one("revision").copied(),
        time_ms: args.get_one("time").copied(),
        since_revision: args.get_one("since-revision").copied(),
    };
    if choice.revision.zip(choice.since_revision).is_some_and(|(last, first)| last < first) {
        return Err(Failure::arguments("--revision must not be less than --since-revision"));
    }
    Ok(UndeleteRequest { selection, choice, root, backup: source::open(args).await? })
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
}

impl Totals {
    fn skip(&mut self, output: Output, change: &Change, why: &Obstacle) -> Result<(), Failure> {
        *(if is_intended(why) { &mut self.left_out } else { &mut self.failed }) += 1;
        output.print(&Line { change, obstacle: Some(why), show_key: crate::text::key })
    }
}

impl Reply for Totals {
    const FORMATS: &'static [Format] = FORMATS;

    fn simple(&self, text: &mut Text) {
        let Self { revision, planned, restored, present, left_out, failed } = self;
        let rest = format!("{present} back already, {left_out} left out, {failed} in conflict");
        let keys = match restored {
            Some(restored) => format!("{restored} restored, {rest}"),
            None => format!("{planned} to restore, {rest}; nothing was written"),
        };
        text.line(format!("Keys of revision {}: {keys}", revision - 1));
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

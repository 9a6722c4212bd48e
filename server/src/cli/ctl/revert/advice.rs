//! Prints the next steps of `revert` and `undelete` on standard error, as commands that a shell takes unchanged.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_base::text::{self, counted, percent, size};
use quorate_proto::shell::shell_word;

use super::source::SourceFlags;
use crate::cli::common::failure::{Failure, say};
use crate::cli::ctl::options::Options;
use crate::client::FailoverClient;
use crate::undo::{
    Advice, EarlyCompaction, Plan, Refusal, Selection, Step, WATCH_TIME, Watched, Written,
};

/// A message names at most this many reasons or keys.
const NAMED_MAX: usize = 10;

pub(in crate::cli::ctl) struct Advisor<'a> {
    source: &'a SourceFlags,
    /// The flags that lead to the cluster, each after a space.
    connection: &'a str,
    /// Whether the command has `--yes`.
    is_writing: bool,
    /// The name for a snapshot.
    file: String,
    /// Whether the user was asked to save that snapshot, which later commands then read.
    has_snapshot: bool,
}

impl<'a> Advisor<'a> {
    pub(in crate::cli::ctl) fn new(
        options: &'a Options,
        source: &'a SourceFlags,
        is_writing: bool,
        revision: i64,
    ) -> Self {
        // An earlier snapshot of this revision may have more history.
        let mut names = (revision..).map(|number| format!("undo-{number}.db"));
        let file =
            names.find(|name| !std::path::Path::new(name).exists()).expect("a directory is finite");
        Self { source, connection: &options.repeated_flags, is_writing, file, has_snapshot: false }
    }

    /// Returns the failure for a harmful plan. The snapshot comes first, because compaction goes on meanwhile.
    pub(in crate::cli::ctl) fn refuse(&mut self, refusal: &Refusal) -> Failure {
        let reasons = abridged(refusal.reasons.iter().cloned()).join(";\n");
        let mut lines = vec![format!("{reasons}; nothing was written"), self.snapshot()];
        lines.extend(refusal.advice.iter().map(|advice| self.line(advice)));
        lines.push("--force overrides this refusal.".to_owned());
        Failure::new(Failure::ERROR, lines.join("\n"))
    }

    /// Warns that the plan's writes may cost the history. With `--yes`, it is too late for the user to save it.
    pub(in crate::cli::ctl) fn warn_of(&mut self, compaction: &EarlyCompaction) {
        let EarlyCompaction { store_bytes, quota_bytes } = *compaction;
        say(&format!(
            "Warning: these writes would bring the store to {} of its {} quota, so the cluster may compact its history \
             early. This command does not need the history again, but a later undo may not find its old values.",
            percent(store_bytes, quota_bytes),
            size(quota_bytes)
        ));
        if !self.is_writing {
            say(&self.snapshot());
        }
    }

    /// Prints the steps for skipped keys, whose old versions a compaction would remove.
    pub(in crate::cli::ctl) fn explain_skips(&mut self, has_hazard: bool) {
        if !self.has_snapshot {
            say(&self.snapshot());
        }
        if has_hazard {
            say(
                "Each line with `skip` has its reason. --force writes the objects that were skipped as harmful.",
            );
        }
    }

    pub(in crate::cli::ctl) fn advise(&self, advice: &[Advice]) {
        advice.iter().for_each(|advice| say(&self.line(advice)));
    }

    /// Fails if a controller takes a written object away. With skipped keys, a repetition would fail likewise.
    pub(in crate::cli::ctl) async fn watch(
        &mut self,
        client: &FailoverClient,
        written: &Written,
        skipped: u64,
    ) -> Result<(), Failure> {
        if written.is_empty() {
            return Ok(());
        }
        say(&format!("Watching the objects for {} s.", WATCH_TIME.as_secs()));
        let remedy =
            "; the objects were written, but not watched; repeat the command to check them";
        let Watched { taken, limitation } = written
            .watch(client)
            .await
            .map_err(|error| Failure::from(error).with_remedy(remedy))?;
        if let Some(reason) = limitation {
            say(&format!(
                "Warning: the dependents of the written objects were not checked, because {reason}. Check with \
                 kubectl that no controller has deleted them."
            ));
        }
        if taken.is_empty() {
            return Ok(());
        }
        say(&self.snapshot());
        let remedy = match skipped {
            0 => {
                "pause the operator or the GitOps tool that manages them; for an object with an owner, restart \
                kube-controller-manager; then repeat the command"
            }
            _ => "a skipped object may be their owner, so bring back the skipped objects first",
        };
        let reason = format!(
            "a controller has deleted {} again: {}; {remedy}",
            counted(taken.len() as u64, "object", "objects"),
            names(&taken)
        );
        Err(Failure::new(Failure::ERROR, reason))
    }

    fn snapshot(&mut self) -> String {
        self.has_snapshot = true;
        format!(
            "Save the history now, before a compaction removes it. The next steps read this file:\n  quorate ctl snapshot save {}{}",
            self.file, self.connection
        )
    }

    fn line(&self, advice: &Advice) -> String {
        match advice {
            Advice::Text(text) => text.clone(),
            Advice::Needed(text, step) => format!("{text}\n  {}", self.command(step)),
            Advice::Optional(text, step) => format!("{text} `{}`", self.command(step)),
        }
    }

    fn command(&self, step: &Step) -> String {
        let store = self.source.typed_root() + self.connection;
        let backup = self.source.typed_backup();
        let snapshot = self.has_snapshot.then(|| format!(" --source={}", self.file));
        match step {
            Step::Undelete { selection, window, is_compacted } => {
                let source =
                    snapshot.filter(|_| backup.is_empty() || !is_compacted).unwrap_or(backup);
                let flags =
                    format!(" --since={} --until={}{source}{store}", window.start(), window.end());
                format!("quorate ctl undelete{}", with_selection(selection, &flags))
            }
            Step::Revert { keys, to_revision, is_compacted } => {
                let source = if *is_compacted { backup } else { snapshot.unwrap_or_default() };
                format!(
                    "quorate ctl revert{}",
                    with_keys(keys, &format!(" --to-revision={to_revision}{source}{store}"))
                )
            }
            Step::HelmRollback { release, number } => {
                // An annotation may have any text, which must not pass for a flag.
                let end = if release.name.starts_with('-') { " --" } else { "" };
                format!(
                    "helm rollback --namespace={}{end} {} {number}",
                    word(&release.namespace),
                    word(&release.name)
                )
            }
        }
    }
}

fn with_selection(selection: &Selection, flags: &str) -> String {
    match selection {
        Selection::Keys(keys) => with_keys(keys, flags),
        Selection::Prefix(prefix) if prefix.is_empty() => format!(" --all-keys{flags}"),
        Selection::Prefix(prefix) => {
            format!(" --prefix{}", with_keys(&[prefix.clone()].into(), flags))
        }
        Selection::Namespaces { names, .. } => names
            .iter()
            .map(|name| format!(" --namespace={}", word(name)))
            .chain([flags.to_owned()])
            .collect(),
    }
}

/// Puts the flags last where possible, so that the user can append `--yes`. No argument can have a NUL.
fn with_keys(keys: &BTreeSet<Bytes>, flags: &str) -> String {
    let words = keys.iter().filter_map(|key| shell_word(key)).collect::<Vec<_>>().join(" ");
    match keys.iter().any(|key| key.starts_with(b"-")) {
        true => format!("{flags} -- {words}"),
        false => format!(" {words}{flags}"),
    }
}

fn word(bytes: impl AsRef<[u8]>) -> String {
    shell_word(bytes.as_ref()).unwrap_or_else(|| "''".to_owned())
}

/// Returns the reason to fail for PVCs that are back without their data.
pub(in crate::cli::ctl) fn lost_claims(plan: &Plan) -> Option<String> {
    let keys = Some(&plan.lost_claims).filter(|keys| !keys.is_empty())?;
    Some(format!(
        "these PVCs have lost their volumes: {}; check or bring back each volume, or delete its PVC",
        names(keys)
    ))
}

/// Returns the first keys, and the number of the others.
pub(in crate::cli::ctl) fn names<'a>(keys: impl IntoIterator<Item = &'a Bytes>) -> String {
    abridged(keys.into_iter().map(|key| text::key(key))).join(", ")
}

fn abridged(mut items: impl Iterator<Item = String>) -> Vec<String> {
    let mut shown: Vec<String> = items.by_ref().take(NAMED_MAX).collect();
    shown.extend(
        Some(items.count()).filter(|rest| *rest > 0).map(|rest| format!("and {rest} more")),
    );
    shown
}

//! Shortens a long plan for a reader: counts instead of keys, and each warning once. JSON always has every key.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_base::text::{self, counted};

use super::report::{Line, Note};
use crate::cli::common::failure::Failure;
use crate::cli::common::output::{Format, Output};

#[derive(Clone, Copy)]
pub(in crate::cli::ctl) struct Brevity {
    /// A longer list of Kubernetes objects becomes a count for each namespace and kind.
    object_lines_max: usize,
    /// A warning that concerns more keys is printed once.
    equal_warnings_max: usize,
}

/// Scripts may read the lines of released commands, so these shorten only a flood.
pub(in crate::cli::ctl) const RELEASED: Brevity =
    Brevity { object_lines_max: 1000, equal_warnings_max: 5 };
pub(in crate::cli::ctl) const BRIEF: Brevity =
    Brevity { object_lines_max: 100, equal_warnings_max: 1 };

/// Prints lines of a plan. `root` is the `--etcd-prefix` of Kubernetes.
pub(in crate::cli::ctl) fn print(
    output: Output,
    brevity: Brevity,
    root: &str,
    lines: &[Line<'_>],
) -> Result<(), Failure> {
    let kinds: Vec<_> = lines.iter().map(|line| line.change.kind(root)).collect();
    let is_long = output.format == Format::Simple
        && kinds.iter().flatten().count() > brevity.object_lines_max;
    let mut counts = BTreeMap::<_, u64>::new();
    for (line, kind) in lines.iter().zip(kinds) {
        match kind.filter(|_| is_long) {
            Some(kind) => *counts.entry((line.action(), kind, line.reason())).or_default() += 1,
            None => output.print(line)?,
        }
    }
    for ((action, (namespace, resource), reason), count) in counts {
        let place = match namespace.is_empty() {
            true => String::new(),
            false => format!(" in the namespace {}", text::key(namespace.as_bytes())),
        };
        let text = format!(
            "{count} {}{place} to {action}{}",
            text::key(resource.as_bytes()),
            reason.unwrap_or_default()
        );
        output.print(&Note { key: None, text: &text })?;
    }
    if is_long {
        output.print(&Note { key: None, text: "--write-out=json lists each key." })?;
    }
    Ok(())
}

/// Returns the warnings to print. The first key stands for many with an equal warning.
pub(in crate::cli::ctl) fn warnings(
    output: Output,
    brevity: Brevity,
    all: &[(Bytes, String)],
) -> Vec<(&Bytes, String)> {
    let mut counts = BTreeMap::<&str, usize>::new();
    all.iter().for_each(|(_, text)| *counts.entry(text).or_default() += 1);
    let mut shown = Vec::new();
    for (key, text) in all {
        let Some(&count) = counts.get(text.as_str()) else { continue };
        if count <= brevity.equal_warnings_max || output.format != Format::Simple {
            shown.push((key, text.clone()));
        } else {
            counts.remove(text.as_str());
            shown.push((
                key,
                format!("{text} (also {})", counted(count as u64 - 1, "other key", "other keys")),
            ));
        }
    }
    shown
}

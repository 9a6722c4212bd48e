//! The output of `revert`: a line for each key, and a last line with the totals. Values are never printed.

use super::super::encode::{Json, quote};
use super::super::output::{Format, Reply, Text};
use super::Scope;
use super::plan::Change;

const FORMATS: &[Format] = &[Format::Simple, Format::Json];

/// The reason why a key is not reverted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    Changed,
    LeaseGone,
    Denied,
    TooLarge,
}

impl Obstacle {
    fn name(self) -> &'static str {
        match self {
            Self::Changed => "changed",
            Self::LeaseGone => "lease_gone",
            Self::Denied => "permission_denied",
            Self::TooLarge => "too_large",
        }
    }

    fn explain(self, change: &Change) -> String {
        match self {
            Self::Changed => "it has changed meanwhile".to_owned(),
            Self::LeaseGone => format!("its lease {} is gone", lease_name(change.lease)),
            Self::Denied if change.lease != 0 => {
                "the user needs write permission on it, and on all keys of its lease".to_owned()
            }
            Self::Denied => "the user needs write permission on it".to_owned(),
            Self::TooLarge => {
                "it is too large for a transaction; raise --max-request-bytes of the members and of this command"
                    .to_owned()
            }
        }
    }
}

/// A planned change, or a skipped key.
pub(super) struct Line<'a> {
    pub(super) change: &'a Change,
    pub(super) obstacle: Option<Obstacle>,
}

impl Line<'_> {
    fn action(&self) -> &'static str {
        match (self.obstacle, &self.change.value, self.change.read_mod_revision) {
            (Some(_), ..) => "skip",
            (None, None, _) => "delete",
            (None, Some(_), 0) => "create",
            (None, Some(_), _) => "update",
        }
    }
}

impl Reply for Line<'_> {
    const FORMATS: &'static [Format] = FORMATS;

    fn simple(&self, text: &mut Text) {
        let Change { key, lease, read_lease, .. } = self.change;
        let key = match text.hex {
            true => key.iter().map(|byte| format!("\\x{byte:02x}")).collect(),
            false => quote(key),
        };
        let remark = match self.obstacle {
            Some(obstacle) => format!(": {}", obstacle.explain(self.change)),
            None if (*lease, *read_lease) == (0, 0) => String::new(),
            None => format!(" (lease {} -> {})", lease_name(*read_lease), lease_name(*lease)),
        };
        text.line(format!("{} {key}{remark}", self.action()));
    }

    fn json(&self, _hex: bool) -> Json {
        let reason = self.obstacle.map_or("", Obstacle::name);
        Json::message([
            ("action", self.action().to_owned().into()),
            ("key", Json::bytes(&self.change.key)),
            ("from_lease", self.change.read_lease.into()),
            ("to_lease", self.change.lease.into()),
            ("reason", reason.to_owned().into()),
        ])
    }
}

fn lease_name(id: i64) -> String {
    if id == 0 { "none".to_owned() } else { format!("{id:016x}") }
}

/// The numbers of keys.
pub(super) struct Totals {
    pub(super) from_revision: i64,
    to_revision: i64,
    pub(super) planned: u64,
    /// `None` without `--yes`.
    pub(super) reverted: Option<u64>,
    pub(super) skipped: u64,
}

impl Totals {
    pub(super) fn new(scope: &Scope) -> Self {
        let Scope { from_revision, to_revision, .. } = *scope;
        Self { from_revision, to_revision, planned: 0, reverted: None, skipped: 0 }
    }

    pub(super) fn add_reverted(&mut self, keys: usize) {
        *self.reverted.get_or_insert(0) += keys as u64;
    }
}

impl Reply for Totals {
    const FORMATS: &'static [Format] = FORMATS;

    fn simple(&self, text: &mut Text) {
        let Self { from_revision, to_revision, planned, reverted, skipped } = self;
        let keys = match reverted {
            Some(reverted) => format!("{reverted} reverted, {skipped} skipped"),
            None => format!("{planned} to revert, {skipped} to skip; nothing was written"),
        };
        text.line(format!("Keys from revision {from_revision} to {to_revision}: {keys}"));
    }

    fn json(&self, _hex: bool) -> Json {
        Json::object([
            ("from_revision", self.from_revision.into()),
            ("to_revision", self.to_revision.into()),
            ("dry_run", self.reverted.is_none().into()),
            ("planned", self.planned.into()),
            ("reverted", self.reverted.unwrap_or(0).into()),
            ("skipped", self.skipped.into()),
        ])
    }
}

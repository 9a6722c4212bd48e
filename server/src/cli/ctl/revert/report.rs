//! The output of `revert` and `undelete`: a line for each key, notes, and the totals. Values are never printed.

use bytes::Bytes;

use crate::cli::common::encode::{Json, quote};
use crate::cli::common::failure::Failure;
use crate::cli::common::output::{Format, Output, Reply, Text};
use crate::undo::{Change, Obstacle};

pub(in crate::cli::ctl) const FORMATS: &[Format] = &[Format::Simple, Format::Json];

fn name(obstacle: &Obstacle) -> &'static str {
    match obstacle {
        Obstacle::Changed => "changed",
        Obstacle::LeaseGone => "lease_gone",
        Obstacle::Denied => "permission_denied",
        Obstacle::TooLarge => "too_large",
        Obstacle::Exists => "exists",
        Obstacle::Remade => "remade",
        Obstacle::Terminating => "terminating",
        Obstacle::NamespaceGone => "namespace_gone",
        Obstacle::OwnerGone(_) => "owner_gone",
        Obstacle::AddressInUse(_) => "address_in_use",
        Obstacle::Prerequisite => "prerequisite",
        Obstacle::Unfinished => "unfinished",
        Obstacle::Undecodable(_) => "undecodable",
        Obstacle::Reclaimed => "reclaimed",
        Obstacle::Current => "current",
    }
}

fn explain(obstacle: &Obstacle, change: &Change) -> String {
    match obstacle {
        Obstacle::Changed => "it has changed meanwhile".to_owned(),
        Obstacle::LeaseGone => format!("its lease {} is gone", lease_name(change.lease)),
        Obstacle::Denied if change.lease != 0 => {
            "the user needs write permission on it, and on all keys of its lease".to_owned()
        }
        Obstacle::Denied => "the user needs write permission on it".to_owned(),
        Obstacle::TooLarge => {
            "it is too large for a transaction; raise --max-request-bytes of the members and of this command"
                .to_owned()
        }
        Obstacle::Exists => "it exists again with another value, which stays".to_owned(),
        Obstacle::Remade => "Kubernetes makes such objects itself".to_owned(),
        Obstacle::Terminating => "its own deletion had begun earlier".to_owned(),
        Obstacle::NamespaceGone => "its namespace is gone; undelete the namespace first".to_owned(),
        Obstacle::OwnerGone(owner) => format!(
            "its owner {owner} is gone, so the garbage collector would delete it; undelete the owner instead"
        ),
        Obstacle::AddressInUse(user) => {
            format!("{user}; delete that Service and repeat the command, or create this Service anew")
        }
        Obstacle::Prerequisite => "its namespace or its owner was skipped".to_owned(),
        Obstacle::Unfinished => "it is still terminating".to_owned(),
        Obstacle::Undecodable(reason) => {
            format!("the API server may be unable to read it, and then to start: {reason}")
        }
        Obstacle::Reclaimed => {
            "it lost its PVC and is not retained, so its driver erases it; restore a backup of the volume"
                .to_owned()
        }
        Obstacle::Current => "it records a present leader or attachment".to_owned(),
    }
}

fn key_text(key: &[u8], hex: bool, show: fn(&[u8]) -> String) -> String {
    match hex {
        true => key.iter().map(|byte| format!("\\x{byte:02x}")).collect(),
        false => show(key),
    }
}

/// A warning about a key, or a sentence about the whole plan.
pub(in crate::cli::ctl) struct Note<'a> {
    pub(in crate::cli::ctl) key: Option<&'a Bytes>,
    pub(in crate::cli::ctl) text: &'a str,
}

impl Note<'_> {
    pub(super) fn line(&self, hex: bool) -> String {
        match self.key {
            Some(key) => {
                format!("warning {}: {}", key_text(key, hex, quorate_base::text::key), self.text)
            }
            None => self.text.to_owned(),
        }
    }
}

impl Reply for Note<'_> {
    const FORMATS: &'static [Format] = FORMATS;

    fn simple(&self, text: &mut Text) {
        text.line(self.line(text.hex));
    }

    fn json(&self, _hex: bool) -> Json {
        Json::message([
            ("action", self.key.map_or("note", |_| "warning").to_owned().into()),
            ("key", self.key.map_or(Json::Null, |key| Json::bytes(key))),
            ("text", self.text.to_owned().into()),
        ])
    }
}

/// A planned change, or a skipped key.
pub(in crate::cli::ctl) struct Line<'a> {
    pub(in crate::cli::ctl) change: &'a Change,
    pub(in crate::cli::ctl) obstacle: Option<&'a Obstacle>,
    /// The released lines of `revert` quote every key.
    pub(in crate::cli::ctl) show_key: fn(&[u8]) -> String,
}

impl Line<'_> {
    /// Returns the text after a skipped key.
    pub(super) fn reason(&self) -> Option<String> {
        self.obstacle.map(|obstacle| format!(": {}", explain(obstacle, self.change)))
    }

    pub(super) fn action(&self) -> &'static str {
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
        let key = key_text(key, text.hex, self.show_key);
        let remark = match self.reason() {
            Some(reason) => reason,
            None if (*lease, *read_lease) == (0, 0) => String::new(),
            None => format!(" (lease {} -> {})", lease_name(*read_lease), lease_name(*lease)),
        };
        text.line(format!("{} {key}{remark}", self.action()));
    }

    fn json(&self, _hex: bool) -> Json {
        let reason = self.obstacle.map_or("", name);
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
#[derive(Default)]
pub(super) struct Totals {
    pub(super) from_revision: i64,
    pub(super) to_revision: i64,
    pub(super) planned: u64,
    /// `None` without `--yes`.
    pub(super) reverted: Option<u64>,
    pub(super) skipped: u64,
    /// Whether `--force` would write a skipped key.
    pub(super) has_hazard: bool,
}

impl Totals {
    /// Counts and prints a planned change or a skipped key.
    pub(super) fn print(
        &mut self,
        output: Output,
        change: &Change,
        obstacle: Option<&Obstacle>,
    ) -> Result<(), Failure> {
        *(if obstacle.is_some() { &mut self.skipped } else { &mut self.planned }) += 1;
        self.has_hazard |= obstacle.is_some_and(Obstacle::is_hazard);
        output.print(&Line { change, obstacle, show_key: quote })
    }
}

impl Reply for Totals {
    const FORMATS: &'static [Format] = FORMATS;

    fn simple(&self, text: &mut Text) {
        let Self { from_revision, to_revision, planned, reverted, skipped, .. } = self;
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

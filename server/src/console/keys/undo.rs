//! The command that undoes a deletion, or the reason why no command can.

use std::ops::RangeInclusive;

use bytes::Bytes;
use quorate_proto::shell::shell_word;

use super::history;
use super::reader::{COMPACTED, Reader};
use super::tree::{KEY_BYTES_MAX, SEPARATOR};
use crate::client::CallError;

/// The kinds of objects that the controllers of Kubernetes delete in their daily work.
const ROUTINE_RESOURCES: [&str; 11] = [
    "certificatesigningrequests",
    "controllerrevisions",
    "csistoragecapacities",
    "endpointslices",
    "events",
    "jobs",
    "leases",
    "masterleases",
    "pods",
    "replicasets",
    "volumeattachments",
];

/// A command for a POSIX shell that prints the plan of an undo. It has no `--`, so the user can append `--yes`.
///
/// The command names the revisions of its deletion. Without them, `undelete` would choose the latest deletion, which
/// may be another one by the time that the user runs the command.
pub(super) struct Undo {
    pub(super) command: String,
    /// Whether no argument can name the selection exactly, so that the command selects a prefix of it.
    pub(super) is_wider: bool,
}

/// The reason why `undelete` cannot bring back a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// The history has the tombstone, but no longer the version before it.
    Compacted,
    LeaseGone,
    /// The key was a place in the queue of a lock or an election. Such a key is named after its lease.
    Lock,
    /// The key had a lease, and only a leader knows whether that lease still exists.
    LeaseUnknown,
    /// The keys may all be routine objects of Kubernetes, which come back only if the command names each key.
    Routine,
}

impl Undo {
    pub(super) fn of_key(key: &[u8], revision: i64) -> Self {
        let revisions = revision..=revision;
        // A key that begins with a dash would be read as a flag.
        if passable(key) != key || key.starts_with(b"-") {
            return Self { is_wider: true, ..Self::of_prefix(key, &revisions) };
        }
        Self::new(&word(key), &revisions, false)
    }

    pub(super) fn of_prefix(prefix: &[u8], revisions: &RangeInclusive<i64>) -> Self {
        let passed = passable(prefix);
        let selection = match passed {
            [] => "--all-keys".to_owned(),
            [b'-', ..] => format!("--prefix={}", word(passed)),
            _ => format!("--prefix {}", word(passed)),
        };
        Self::new(&selection, revisions, passed != prefix)
    }

    fn new(selection: &str, revisions: &RangeInclusive<i64>, is_wider: bool) -> Self {
        let period = format!("--since={} --until={}", revisions.start(), revisions.end());
        Self { command: format!("quorate ctl undelete {selection} {period}"), is_wider }
    }
}

/// Returns the start of a key that fits into an argument, which has a bounded length and no NUL.
fn passable(key: &[u8]) -> &[u8] {
    key[..key.len().min(KEY_BYTES_MAX)].split(|byte| *byte == 0).next().unwrap_or_default()
}

fn word(passable: &[u8]) -> String {
    shell_word(passable).expect("the bytes end before the first NUL")
}

/// Returns whether `undelete --prefix` may skip a key, because a controller of Kubernetes has probably deleted it.
///
/// The command also judges by the owners of an object. The console reads no value unless the user asks for it, so it
/// judges by the kind alone.
pub(super) fn may_be_routine(key: &[u8]) -> bool {
    let Some(path) = key.strip_prefix(b"/registry/") else { return false };
    let resource = path.split(|byte| *byte == SEPARATOR).next().unwrap_or_default();
    ROUTINE_RESOURCES.iter().any(|routine| routine.as_bytes() == resource)
}

/// Returns the reason why a key that was deleted at this revision cannot come back.
pub(super) async fn obstacle(
    reader: &Reader<'_>,
    key: &Bytes,
    deleted_at: i64,
) -> Result<Option<Obstacle>, CallError> {
    let lease = match history::version(reader, key, deleted_at - 1).await {
        Ok(last) => last.map_or(0, |last| last.numbers.lease),
        Err(error) if error.is_caused_by(COMPACTED) => return Ok(Some(Obstacle::Compacted)),
        Err(error) => return Err(error),
    };
    if lease == 0 {
        return Ok(None);
    }
    if key.ends_with(format!("/{lease:x}").as_bytes()) {
        return Ok(Some(Obstacle::Lock));
    }
    if reader.is_stale() {
        return Ok(Some(Obstacle::LeaseUnknown));
    }
    Ok(match reader.lease(lease, false).await {
        Ok(lease) => (lease.ttl < 0).then_some(Obstacle::LeaseGone),
        Err(_) => Some(Obstacle::LeaseUnknown),
    })
}

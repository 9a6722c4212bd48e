//! Names the row behind unequal hashes, and recognizes the differences that `docs/compatibility.md` lists.
//!
//! The text of a difference has keys and revisions, but never a value: a value may be a Secret.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;

use quorate_base::text::{escaped, quote};
use quorate_logic::consensus::Entry;
use quorate_logic::mvcc::{KeyRange, Op, RangeEnd, Row, RowKey, Txn, stored};
use quorate_logic::state_machine::{Command, Request, StateMachine};
use quorate_storage::backup::{Image, ImageError, Records};
use quorate_storage::etcd::{EtcdError, read_value};
use quorate_storage::os_fs::open_read_only;

use super::Stop;
use super::scratch::ScratchStore;

/// The most suspects between two equal hashes. A difference at a later suspect counts as unlisted.
const SUSPECTS_MAX: usize = 100_000;

#[derive(Debug, serde::Serialize)]
pub(super) struct Difference {
    revision: i64,
    /// With Go's escapes for unprintable bytes. `None` if no row shows the difference.
    key: Option<String>,
    detail: String,
    /// The section of `compatibility.md` that lists the difference.
    pub(super) listed: Option<&'static str>,
}

impl Difference {
    pub(super) fn of_hashes(revision: i64, reason: &str) -> Self {
        Self {
            revision,
            key: None,
            detail: format!("the hashes differ, and {reason}"),
            listed: None,
        }
    }

    fn of_row(row: &Row, detail: String) -> Self {
        let key = stored::decode(&row.stored).map(|row| escaped(&row.key));
        Self { revision: row.key.revision().main, key, detail, listed: None }
    }

    /// Describes two unequal rows of one revision.
    fn of_rows(ours: &Row, theirs: &Row) -> Self {
        let [own, other] =
            [ours, theirs].map(|row| stored::decode(&row.stored).unwrap_or_default());
        let detail = if own.key != other.key || ours.key != theirs.key {
            format!(
                "etcd has a {}, but Quorate has a {} of {}",
                change(theirs),
                change(ours),
                quote(&own.key)
            )
        } else if own.value != other.value {
            "the values differ".to_owned()
        } else {
            format!("etcd has {:?}, but Quorate has {:?}", other.numbers, own.numbers)
        };
        Self::of_row(theirs, detail)
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "revision {}", self.revision)?;
        if let Some(key) = &self.key {
            write!(f, ", key \"{key}\"")?;
        }
        write!(f, ": {}", self.detail)?;
        self.listed.map_or(Ok(()), |section| {
            write!(f, " (compatibility.md lists this under \"{section}\")")
        })
    }
}

fn change(row: &Row) -> &'static str {
    if row.key.is_tombstone() { "delete" } else { "put" }
}

/// The revisions that a command would have created, if etcd may judge that command by other rules than Quorate.
#[derive(Default)]
pub(super) struct Suspects(BTreeSet<i64>);

impl Suspects {
    pub(super) fn add(&mut self, revision: i64) {
        if self.0.len() < SUSPECTS_MAX {
            self.0.insert(revision);
        }
    }

    pub(super) fn clear_up_to(&mut self, revision: i64) {
        self.0.retain(|suspect| *suspect > revision);
    }
}

/// Returns whether a listed difference in the checks of permissions applies to the command of `entry`.
pub(super) fn is_judged_otherwise(
    machine: &StateMachine,
    entry: &Entry,
    is_accepted: bool,
) -> bool {
    let auth = machine.shared_auth().get();
    let request = auth.is_enabled().then(|| Request::decode(entry.data.clone()));
    let Some(Ok(Request { author, command, .. })) = request else { return false };
    let Some(user) =
        auth.user(&author.name).filter(|user| !user.has_role(quorate_logic::auth::ROOT))
    else {
        return false;
    };
    if is_accepted {
        return matches!(&command, Command::Txn(txn) if has_reversed_range(txn));
    }
    // etcd may have kept a replaced grant, if another range of the role has the same key.
    let mut roles = user.roles.iter().filter_map(|role| auth.role(role));
    roles.any(|permissions| permissions.windows(2).any(|pair| pair[0].key == pair[1].key))
}

fn has_reversed_range(txn: &Txn) -> bool {
    let is_reversed =
        |keys: &KeyRange| matches!(&keys.end, RangeEnd::Before(end) if *end <= keys.start);
    txn.compares.iter().any(|compare| is_reversed(&compare.keys))
        || txn.success.iter().chain(&txn.failure).any(|op| match op {
            Op::Range { query, .. } => is_reversed(&query.keys),
            Op::DeleteRange(delete) => is_reversed(&delete.keys),
            Op::Txn(nested) => has_reversed_range(nested),
            Op::Put(_) => false,
        })
}

/// Returns the first difference up to `revision` between the scratch store and a later snapshot of etcd.
pub(super) fn find(
    store: &ScratchStore,
    snapshot: &Path,
    revision: i64,
    suspects: &Suspects,
) -> Result<Difference, Stop> {
    let image = Image::open(open_read_only(snapshot).map_err(Stop::scratch(snapshot))?, snapshot);
    if let Some(difference) = first_unequal_row(store, &image.map_err(EtcdError::from)?, revision)?
    {
        let listed = suspects.0.contains(&difference.revision).then_some("Users");
        return Ok(Difference { listed, ..difference });
    }
    let mut visible = Vec::new();
    store.view.read().index().visible_rows(None, usize::MAX, revision, &mut visible);
    Ok(match visible.is_empty() && store.bump_row.is_none() {
        true => Difference {
            listed: Some("HashKV"),
            ..Difference::of_hashes(revision, "the revision has no key")
        },
        false => Difference::of_hashes(revision, "the rows that etcd still has are equal"),
    })
}

fn first_unequal_row(
    store: &ScratchStore,
    image: &Image,
    revision: i64,
) -> Result<Option<Difference>, Stop> {
    // A row on only one side proves nothing if the other side may have compacted that row.
    let our_floor = store.view.compact_revision();
    let their_floor = compaction(image, b"scheduledCompactRev")?;
    let has_equal_puts =
        their_floor == our_floor && compaction(image, b"finishedCompactRev")? == our_floor;
    let is_missed = |row: &Row, floor: i64| {
        row.key.revision().main > floor || (has_equal_puts && !row.key.is_tombstone())
    };

    let mut history = store.view.history().read();
    let mut batch = Vec::new().into_iter();
    let mut has_more = true;
    let mut next_ours = || -> Result<Option<Row>, Stop> {
        while batch.len() == 0 && has_more {
            let mut rows = Vec::new();
            has_more = history.step(&store.rows, &mut rows).map_err(Stop::store)?;
            batch = rows.into_iter();
        }
        Ok(batch.next().filter(|row| row.key.revision().main <= revision))
    };
    let mut records = image.records("key");
    let mut next_theirs = || -> Result<Option<Row>, EtcdError> {
        Ok(next_row(&mut records)?.filter(|row| row.key.revision().main <= revision))
    };

    // Merge both sides by revision.
    let mut ours = next_ours()?;
    let mut theirs = next_theirs()?;
    loop {
        let order = match (&ours, &theirs) {
            (None, None) => return Ok(None),
            (Some(own), Some(other)) => own.key.revision().cmp(&other.key.revision()),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
        };
        match (order, &ours, &theirs) {
            (Ordering::Equal, Some(own), Some(other)) if own != other => {
                return Ok(Some(Difference::of_rows(own, other)));
            }
            (Ordering::Less, Some(row), _) if is_missed(row, their_floor) => {
                return Ok(Some(Difference::of_row(
                    row,
                    format!("only Quorate has this {}", change(row)),
                )));
            }
            (Ordering::Greater, _, Some(row)) if is_missed(row, our_floor) => {
                return Ok(Some(Difference::of_row(
                    row,
                    format!("only etcd has this {}", change(row)),
                )));
            }
            _ => {}
        }
        if order.is_le() {
            ours = next_ours()?;
        }
        if order.is_ge() {
            theirs = next_theirs()?;
        }
    }
}

pub(super) fn compaction(image: &Image, name: &[u8]) -> Result<i64, EtcdError> {
    let revision = read_value(image, "meta", name)?.and_then(|value| RowKey::decode(&value));
    Ok(revision.map_or(-1, |key| key.revision().main))
}

fn next_row(records: &mut Records<'_>) -> Result<Option<Row>, ImageError> {
    while let Some((key, stored)) = records.next_record()? {
        // An empty row marks only a revision.
        if let Some(key) = RowKey::decode(&key).filter(|_| !stored.is_empty()) {
            return Ok(Some(Row { key, stored }));
        }
    }
    Ok(None)
}

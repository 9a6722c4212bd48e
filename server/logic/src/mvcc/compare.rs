//! Compares: the conditions of a transaction.
//!
//! A compare examines the keys of its range in steps. The index has every number; only a compare of values
//! reads rows. The owner thread runs all steps at once when it applies a transaction that writes. A read-only
//! transaction is evaluated by a reader, which releases the lock between the steps ([`CompareRead`]).
//!
//! ```text
//! mod(a) > 3       a is at revision 5: holds       a is missing: its revision is 0, does not hold
//! value(a) != x    a is y: holds                   a is missing: it has no value, does not hold
//! ```

use std::cmp::Ordering;
use std::sync::Arc;

use bytes::Bytes;

use super::index::Version;
use super::read::{CLIENT_STEP_BYTES_MAX, Pin, ReadError, STEP_KEYS_MAX, View};
use super::{Compare, CompareResult, CompareTarget, KeySpace, Revision, Rows, RowsError, stored};

impl Compare {
    /// Returns whether the compare holds for a version of a key, as far as the index knows it.
    ///
    /// `None` is a missing key. Its numbers count as 0, but it has no value: no compare of values holds for
    /// it.
    pub(super) fn holds_for(&self, version: Option<&Version>) -> bool {
        let (present, given) = match self.target {
            CompareTarget::Version(given) => (version.map(|version| version.version), given),
            CompareTarget::Create(given) => (version.map(|version| version.create_revision), given),
            CompareTarget::Mod(given) => (version.map(|version| version.revision.main), given),
            CompareTarget::Lease(given) => (version.map(|version| version.lease), given),
            CompareTarget::Value(_) => return false,
            CompareTarget::Unknown => (None, 0),
        };
        self.accepts(present.unwrap_or(0).cmp(&given))
    }

    fn holds_for_value(
        &self,
        given: &Bytes,
        revision: Revision,
        row: &Bytes,
    ) -> Result<bool, RowsError> {
        let row = stored::decode(row).ok_or(RowsError::Damaged(revision))?;
        Ok(self.accepts(row.value.cmp(given)))
    }

    fn accepts(&self, present: Ordering) -> bool {
        match self.result {
            CompareResult::Equal => present.is_eq(),
            CompareResult::NotEqual => present.is_ne(),
            CompareResult::Greater => present.is_gt(),
            CompareResult::Less => present.is_lt(),
            CompareResult::Unknown => true,
        }
    }
}

/// The progress of one compare through the keys of its range.
#[derive(Default)]
pub(super) struct Evaluation {
    /// The last key examined, if there are more.
    after: Option<Bytes>,
    found_key: bool,
    failed: bool,
    /// Rows that the recent window lacks. The compare must hold for their values, too.
    unread: Vec<Revision>,
}

impl Evaluation {
    /// Examines the next keys as of `at`, and the values that the recent window has.
    pub(super) fn examine(
        &mut self,
        compare: &Compare,
        key_space: &KeySpace,
        at: Revision,
    ) -> Result<(), RowsError> {
        let keys_max = key_space.bounds().read_keys(STEP_KEYS_MAX);
        let bytes_max = key_space.bounds().read_bytes(CLIENT_STEP_BYTES_MAX);
        let after = self.after.take();
        let (mut bytes, mut damage) = (0, None);
        let visit = &mut |_: &[u8], version: &Version| {
            self.found_key = true;
            let CompareTarget::Value(given) = &compare.target else {
                self.failed = !compare.holds_for(Some(version));
                return !self.failed;
            };
            match key_space.recent(version.revision) {
                Some(row) => match compare.holds_for_value(given, version.revision, row) {
                    Ok(holds) => self.failed = !holds,
                    Err(error) => damage = Some(error),
                },
                None => self.unread.push(version.revision),
            }
            bytes += version.stored_bytes as usize;
            !self.failed && damage.is_none() && bytes < bytes_max
        };
        self.after = key_space.index().walk(&compare.keys, after.as_deref(), at, keys_max, visit);
        damage.map_or(Ok(()), Err)
    }

    /// Reads the values that the recent window lacked, and returns how many.
    pub(super) fn read(&mut self, compare: &Compare, rows: &dyn Rows) -> Result<usize, RowsError> {
        let unread = std::mem::take(&mut self.unread);
        let CompareTarget::Value(given) = &compare.target else { return Ok(0) };
        if self.failed || unread.is_empty() {
            return Ok(0);
        }
        let mut read = Vec::with_capacity(unread.len());
        rows.get_many(&unread, &mut read)?;
        if let Some(missing) = unread.get(read.len()) {
            return Err(RowsError::Missing(*missing));
        }
        for (revision, row) in unread.iter().zip(&read) {
            if !compare.holds_for_value(given, *revision, row)? {
                self.failed = true;
                break;
            }
        }
        Ok(read.len())
    }

    /// Returns whether the compare holds, once that is decided.
    pub(super) fn decision(&self, compare: &Compare) -> Option<bool> {
        if self.failed {
            return Some(false);
        }
        self.after.is_none().then(|| self.found_key || compare.holds_for(None))
    }
}

/// A compare of a read-only transaction, evaluated in steps.
pub struct CompareRead {
    view: Arc<View>,
    pin: Arc<Pin>,
    compare: Compare,
    at: Revision,
    evaluation: Evaluation,
}

impl View {
    /// Starts to evaluate `compare` as of `at` (inclusive). `pin` must pin `at.main` or an earlier revision.
    pub fn compare(self: &Arc<Self>, compare: Compare, at: Revision, pin: Arc<Pin>) -> CompareRead {
        CompareRead { view: self.clone(), pin, compare, at, evaluation: Evaluation::default() }
    }
}

impl CompareRead {
    /// Returns whether steps read rows, and not only the index.
    pub fn reads_rows(&self) -> bool {
        matches!(self.compare.target, CompareTarget::Value(_))
    }

    /// Examines more keys. Returns whether the compare holds, once that is decided.
    ///
    /// # Errors
    /// As [`View::stored`].
    pub fn step(&mut self, rows: &dyn Rows) -> Result<Option<bool>, ReadError> {
        let Self { view, pin, compare, at, evaluation } = self;
        let key_space = view.read_pinned(pin)?;
        evaluation.examine(compare, &key_space, *at)?;
        drop(key_space);
        evaluation.read(compare, rows).map_err(|error| pin.explain(error))?;
        Ok(evaluation.decision(compare))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::KeyRange;

    #[test]
    fn missing_key_has_zeros_and_no_value() {
        use {CompareResult as R, CompareTarget as T};
        let cases = [
            (T::Version(0), R::Equal, true),
            (T::Create(0), R::Equal, true),
            (T::Mod(-1), R::Greater, true),
            (T::Mod(3), R::Unknown, true),
            (T::Lease(0), R::NotEqual, false),
            (T::Value("".into()), R::Equal, false),
            (T::Value("x".into()), R::NotEqual, false),
            (T::Value("".into()), R::Unknown, false),
            (T::Unknown, R::Equal, true),
            (T::Unknown, R::Less, false),
        ];
        for (target, result, expected) in cases {
            let compare = Compare { keys: KeyRange::single("a".into()), result, target };
            assert_eq!(compare.holds_for(None), expected, "{compare:?}");
        }
    }
}

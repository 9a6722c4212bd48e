//! Transactions: decide every compare, check every operation, then execute.
//!
//! ```text
//! if mod(a) = 0 then { put a 1; get a; txn{ put b 2 } } else { get a }
//!
//! 1. decide     evaluate the compares on the state before, also those of nested transactions
//! 2. check      refuse unreadable revisions, unknown leases, and missing keys of puts that keep a value or lease
//! 3. execute    run the operations in order; each write gets the next sub of one main revision
//! ```
//!
//! A refusal in step 2 changes nothing. Step 3 refuses nothing.

use super::Change;
use super::deleted_keys::DeletedKeys;
use crate::mvcc::compare::Evaluation;
use crate::mvcc::{
    Applied, Compare, CompareTarget, KeySpace, MvccError, Op, Outcome, Put, RangeEnd, Revision,
    Rows, RowsError, Txn,
};

/// A transaction whose compares are decided: the operations to execute.
struct Branch<'a> {
    succeeded: bool,
    steps: Vec<Step<'a>>,
}

enum Step<'a> {
    Op(&'a Op),
    Txn(Branch<'a>),
}

impl KeySpace {
    /// Applies a transaction. `lease_known` returns whether a lease exists.
    ///
    /// # Errors
    /// As [`KeySpace::put`].
    pub fn txn(
        &mut self,
        txn: &Txn,
        lease_known: &dyn Fn(i64) -> bool,
        rows: &dyn Rows,
    ) -> Result<Result<Applied, MvccError>, RowsError> {
        let mut compares = 0;
        let branch = self.decide(txn, &mut compares, rows)?;
        if let Err(refusal) = self.check(&branch, lease_known, &mut DeletedKeys::default()) {
            return Ok(Err(refusal));
        }
        // etcd counts each compare as a range.
        self.counts.ranges += compares;
        self.counts.txns += u64::from(compares > 1);
        let mut change = self.begin();
        let outcome = change.execute(&branch, rows)?;
        Ok(Ok(Applied { revision: change.finish(), outcome }))
    }

    /// Decides the compares of `txn`, and of the nested transactions in the branch taken. Adds their number
    /// to `compares`.
    fn decide<'a>(
        &mut self,
        txn: &'a Txn,
        compares: &mut u64,
        rows: &dyn Rows,
    ) -> Result<Branch<'a>, RowsError> {
        let mut succeeded = true;
        for compare in &txn.compares {
            *compares += 1;
            if !self.holds(compare, rows)? {
                succeeded = false;
                break;
            }
        }
        let ops = if succeeded { &txn.success } else { &txn.failure };
        let mut steps = Vec::with_capacity(ops.len());
        for op in ops {
            steps.push(match op {
                Op::Txn(txn) => Step::Txn(self.decide(txn, compares, rows)?),
                op => Step::Op(op),
            });
        }
        Ok(Branch { succeeded, steps })
    }

    fn holds(&mut self, compare: &Compare, rows: &dyn Rows) -> Result<bool, RowsError> {
        let now = Revision::end_of(self.current);
        // A start restores no row above the current revision, and compares precede all writes of their transaction. So the
        // latest version of a key is its version at `now`.
        let reads_values = matches!(compare.target, CompareTarget::Value(_));
        if compare.keys.end == RangeEnd::Single && !reads_values {
            let latest = self.index.seek_latest(&compare.keys.start);
            debug_assert_eq!(latest, self.index.at(&compare.keys.start, now));
            return Ok(compare.holds_for(latest.as_ref()));
        }
        let mut evaluation = Evaluation::default();
        loop {
            evaluation.examine(compare, self, now)?;
            self.counts.value_reads += evaluation.read(compare, rows)? as u64;
            if let Some(holds) = evaluation.decision(compare) {
                return Ok(holds);
            }
        }
    }

    /// Refuses what [`Change::execute`] could not execute. `deleted` has the keys that the operations before
    /// deleted.
    fn check<'a>(
        &self,
        branch: &Branch<'a>,
        lease_known: &dyn Fn(i64) -> bool,
        deleted: &mut DeletedKeys<'a>,
    ) -> Result<(), MvccError> {
        for step in &branch.steps {
            match step {
                Step::Txn(branch) => self.check(branch, lease_known, deleted)?,
                Step::Op(Op::Range { revision, .. }) => self.check_range(*revision)?,
                Step::Op(Op::Put(put)) => {
                    self.check_put(put, lease_known, deleted)?;
                    deleted.put(&put.key);
                }
                Step::Op(Op::DeleteRange(delete)) => deleted.delete(&delete.keys),
                Step::Op(Op::Txn(_)) => {}
            }
        }
        Ok(())
    }

    /// Checks the revision of a range within a transaction.
    ///
    /// As in etcd, a negative revision does not mean the current one here. It is compacted if it is below the
    /// compact revision, which is -1 before the first compaction.
    fn check_range(&self, revision: i64) -> Result<(), MvccError> {
        if revision < 0 && revision < self.compact_revision() {
            return Err(MvccError::Compacted);
        }
        self.check_readable(revision).map(|_| ())
    }

    /// Checks a put. One that keeps the value or the lease needs an existing key.
    ///
    /// As in etcd, the key must exist before the transaction as well as at this operation. The API refuses
    /// transactions that delete a key and then put it. If the log has one nevertheless, every member refuses
    /// it here.
    fn check_put(
        &self,
        put: &Put,
        lease_known: &dyn Fn(i64) -> bool,
        deleted: &DeletedKeys<'_>,
    ) -> Result<(), MvccError> {
        if put.lease.is_some_and(|lease| lease != 0 && !lease_known(lease)) {
            return Err(MvccError::LeaseNotFound);
        }
        if put.value.is_some() && put.lease.is_some() {
            return Ok(());
        }
        if deleted.contains(&put.key) || self.index.latest(&put.key).is_none() {
            return Err(MvccError::KeyNotFound);
        }
        Ok(())
    }
}

impl Change<'_> {
    fn execute(&mut self, branch: &Branch<'_>, rows: &dyn Rows) -> Result<Outcome, RowsError> {
        let mut outcomes = Vec::with_capacity(branch.steps.len());
        for step in &branch.steps {
            outcomes.push(match step {
                Step::Txn(branch) => self.execute(branch, rows)?,
                Step::Op(Op::Put(put)) => {
                    self.put(put, rows)?.expect("KeySpace::check accepted every put of the branch")
                }
                Step::Op(Op::DeleteRange(delete)) => self.delete_range(delete),
                Step::Op(Op::Range { query, revision }) => {
                    self.count_range();
                    let at = if *revision > 0 { Revision::end_of(*revision) } else { self.now() };
                    Outcome::Range { revision: self.revision(), at, query: query.clone() }
                }
                Step::Op(Op::Txn(_)) => unreachable!("KeySpace::decide made it a Step::Txn"),
            });
        }
        Ok(Outcome::Txn { revision: self.revision(), succeeded: branch.succeeded, outcomes })
    }
}

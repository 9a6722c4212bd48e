//! The cost of a request, by which it waits for its turn: the work of a command, and the memory of a read.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::etcdserverpb::compare::CompareTarget;
use quorate_proto::etcdserverpb::request_op::Request as Operation;
use quorate_proto::etcdserverpb::{DeleteRangeRequest, TxnRequest};
use tonic::Status;

use super::context::Context;
use super::errors::Refusal;
use super::request::Command;
use crate::mvcc::read::{Pin, RangeSize, View};
use crate::mvcc::{KeyRange, RangeEnd, RangeQuery, Revision};
use crate::net::{CallMemory, ReadTurn};

/// Costs of apply, as the number of bytes that the owner thread writes and syncs in the same time.
const CHANGED_KEY_COST: usize = 512;
const COMPARED_KEY_COST: usize = 16;
const COMPARED_VALUE_COST: usize = 2 << 10;

/// A smaller read takes no turn.
const LARGE_READ_BYTES: usize = 256 << 10;
/// A call that reads at most so many single rows takes no turn, which saves a lookup in the index.
const FEW_ROWS: usize = 2;
/// The time between two renewals of the pins of a waiting read.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// Estimates the work of applying a command, beside its bytes. A short command may delete or compare many keys.
pub(super) fn of_apply(command: &Command, view: &View) -> usize {
    match command {
        Command::DeleteRange(delete) => of_delete(delete, view),
        Command::Txn(txn) => of_txn(txn, view),
        _ => 0,
    }
}

fn of_delete(delete: &DeleteRangeRequest, view: &View) -> usize {
    CHANGED_KEY_COST * keys_in(&delete.key, &delete.range_end, view)
}

fn of_txn(txn: &TxnRequest, view: &View) -> usize {
    let of_compares = txn.compare.iter().map(|compare| {
        let reads_values = compare.target == i32::from(CompareTarget::Value);
        let key_cost = if reads_values { COMPARED_VALUE_COST } else { COMPARED_KEY_COST };
        key_cost * keys_in(&compare.key, &compare.range_end, view)
    });
    let [success, failure] = [&txn.success, &txn.failure].map(|branch| {
        let of_operations = branch.iter().map(|operation| match &operation.request {
            Some(Operation::RequestPut(_)) => CHANGED_KEY_COST,
            Some(Operation::RequestDeleteRange(delete)) => of_delete(delete, view),
            Some(Operation::RequestTxn(nested)) => of_txn(nested, view),
            // The client's thread reads the range, after apply.
            Some(Operation::RequestRange(_)) | None => 0,
        });
        of_operations.sum::<usize>()
    });
    of_compares.sum::<usize>() + success.max(failure)
}

fn keys_in(key: &Bytes, range_end: &Bytes, view: &View) -> usize {
    if range_end.is_empty() {
        return 1;
    }
    view.count(&KeyRange::from_wire(key.clone(), range_end.clone())) as usize
}

/// A range that a call is about to read.
pub(super) struct PlannedRead<'a> {
    pub(super) query: &'a RangeQuery,
    pub(super) at: Revision,
    pub(super) pin: &'a Pin,
}

impl PlannedRead<'_> {
    fn is_single_row(&self) -> bool {
        self.query.limit == 1 || self.query.keys.end == RangeEnd::Single
    }
}

/// The kind of call that reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reader {
    Range,
    ReadOnlyTxn,
    /// A transaction that has been committed, and so must not fail.
    CommittedTxn,
}

impl Context {
    /// Waits for the turn of a call that reads `ranges`, if they are large.
    ///
    /// The revisions are pinned before, so the wait does not change what the call reads.
    pub(super) async fn read_turn(
        &self,
        ranges: &[PlannedRead<'_>],
        reader: Reader,
    ) -> Result<Option<ReadTurn>, Status> {
        if ranges.len() <= FEW_ROWS && ranges.iter().all(PlannedRead::is_single_row) {
            return Ok(None);
        }
        let mut bytes = 0;
        for range in ranges.iter().filter(|range| !range.query.count_only) {
            bytes += self.size_of(range).await?;
        }
        // A turn needs timers, which the simulator lacks.
        if bytes < LARGE_READ_BYTES || !self.has_threads() {
            return Ok(None);
        }
        // tonic encodes the reply to a transaction as a whole, beside its rows.
        let copies = if reader == Reader::Range { 1 } else { 2 };
        // Without the box, each call would carry the memory of the rare case.
        Box::pin(self.wait_pinned(ranges, bytes * copies, reader)).await
    }

    async fn size_of(&self, range: &PlannedRead<'_>) -> Result<usize, Status> {
        let mut size = RangeSize::new(range.query, range.at);
        loop {
            range.pin.renew();
            let stepped = size.step(self.handle().view(), range.pin);
            match stepped.map_err(|error| self.refuse_read(error))? {
                Some(bytes) => return Ok(bytes),
                None => tokio::task::yield_now().await,
            }
        }
    }

    /// Waits for a turn, and keeps the revisions of `ranges` from compaction meanwhile.
    ///
    /// The wait may be as long as a client takes to read its earlier replies, which must not fill the store. So a read
    /// fails once writes need its space, as a `RangeStream` does. A committed transaction goes on without a turn instead.
    async fn wait_pinned(
        &self,
        ranges: &[PlannedRead<'_>],
        bytes: usize,
        reader: Reader,
    ) -> Result<Option<ReadTurn>, Status> {
        let memory = CallMemory::current();
        let client = format!("a large read for {}", memory.account());
        let mut waiting = pin!(ReadTurn::wait(memory, bytes));
        let mut pause = Duration::ZERO;
        loop {
            if let Ok(turn) = tokio::time::timeout(pause, &mut waiting).await {
                return Ok(Some(turn));
            }
            pause = RENEWAL_INTERVAL;
            let compacted = self.handle().view().compact_revision();
            for PlannedRead { pin, .. } in ranges {
                if !pin.renew() {
                    return Err(Refusal::COMPACTED.into());
                }
                if reader != Reader::CommittedTxn {
                    pin.name_client(client.clone());
                } else if pin.revision() < compacted {
                    return Ok(None);
                }
            }
        }
    }
}

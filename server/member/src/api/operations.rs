//! The keys that a request reads and writes, for the load of their prefixes.
//!
//! The KV service consumes a request, and frees its memory before a long wait. So the names are copied first. The response then
//! adds the bytes, and [`CallDetails`] keeps the result until the call has ended.

use bytes::Bytes;
use quorate_proto::etcdserverpb::request_op::Request as OpRequest;
use quorate_proto::etcdserverpb::response_op::Response as OpResponse;
use quorate_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    RequestOp, TxnRequest, TxnResponse,
};

use super::CallDetails;
use super::caller::Caller;
use crate::load::{Counts, Measure, Name};

/// A range, a put or a delete.
#[derive(Clone, Copy)]
pub(crate) struct Operation {
    pub(super) name: Name,
    /// The key and the value of a put.
    offered_bytes: u64,
    /// The bytes read and written. Zero unless the request has succeeded.
    pub(super) bytes: Counts,
}

impl Operation {
    fn of_keys(key: &[u8], range_end: &[u8]) -> Self {
        Self { name: Name::of_keys(key, range_end), offered_bytes: 0, bytes: Counts::default() }
    }

    fn of_put(put: &PutRequest) -> Self {
        let offered_bytes = (put.key.len() + put.value.len()) as u64;
        Self { offered_bytes, ..Self::of_keys(&put.key, b"") }
    }

    /// `position` is that of this operation in the reply to `caller`.
    fn completed(&self, rows: &[Bytes], caller: &Caller, position: usize) -> Self {
        let late_bytes = caller.late_reads.as_ref().map_or(0, |late| late.bytes_at(position));
        let read_bytes = (late_bytes + rows.iter().map(Bytes::len).sum::<usize>()) as u64;
        let bytes = Counts::of(Measure::ReadBytes, read_bytes)
            .with(Measure::WrittenBytes, self.offered_bytes);
        Self { bytes, ..*self }
    }
}

/// A response with the rows that its operation has read.
pub(super) trait WithRows {
    fn rows(&self) -> &[Bytes];
}

impl WithRows for RangeResponse {
    fn rows(&self) -> &[Bytes] {
        &self.kvs
    }
}

impl WithRows for PutResponse {
    fn rows(&self) -> &[Bytes] {
        std::slice::from_ref(&self.prev_kv)
    }
}

impl WithRows for DeleteRangeResponse {
    fn rows(&self) -> &[Bytes] {
        &self.prev_kvs
    }
}

/// The operations of a request. Dropping them hands them to the call, so they also count if the request fails or is cancelled.
pub(super) struct Operations(Vec<Operation>);

impl Operations {
    pub(super) fn of_range(range: &RangeRequest) -> Self {
        Self(vec![Operation::of_keys(&range.key, &range.range_end)])
    }

    pub(super) fn of_put(put: &PutRequest) -> Self {
        Self(vec![Operation::of_put(put)])
    }

    pub(super) fn of_delete(delete: &DeleteRangeRequest) -> Self {
        Self(vec![Operation::of_keys(&delete.key, &delete.range_end)])
    }

    pub(super) fn complete(mut self, response: &impl WithRows, caller: &Caller) {
        for operation in &mut self.0 {
            *operation = operation.completed(response.rows(), caller, 0);
        }
    }
}

impl Drop for Operations {
    fn drop(&mut self) {
        CallDetails::note_operations(std::mem::take(&mut self.0));
    }
}

/// The operations of a transaction. Only its response tells which of them have run.
///
/// A transaction that fails or runs no operation counts once, for its first key.
pub(super) struct TxnOperations {
    branches: Branches,
    counted: Operations,
}

struct Branches {
    success: Vec<Step>,
    failure: Vec<Step>,
}

enum Step {
    Operation(Box<Operation>),
    Txn(Branches),
}

impl TxnOperations {
    pub(super) fn of(txn: &TxnRequest) -> Self {
        let branches = Branches::of(txn);
        let compared = txn.compare.first().map(|it| Operation::of_keys(&it.key, &it.range_end));
        let first = compared.or_else(|| branches.first().copied());
        Self { branches, counted: Operations(first.into_iter().collect()) }
    }

    pub(super) fn complete(mut self, response: &TxnResponse, caller: &Caller) {
        let mut completed = Vec::new();
        self.branches.complete(response, caller, &mut completed);
        if !completed.is_empty() {
            self.counted.0 = completed;
        }
    }
}

impl Branches {
    fn of(txn: &TxnRequest) -> Self {
        let steps = |branch: &[RequestOp]| {
            branch.iter().filter_map(|op| op.request.as_ref()).map(Step::of).collect()
        };
        Self { success: steps(&txn.success), failure: steps(&txn.failure) }
    }

    fn first(&self) -> Option<&Operation> {
        self.success.iter().chain(&self.failure).find_map(|step| match step {
            Step::Operation(operation) => Some(&**operation),
            Step::Txn(nested) => nested.first(),
        })
    }

    fn complete(&self, response: &TxnResponse, caller: &Caller, completed: &mut Vec<Operation>) {
        let steps = if response.succeeded { &self.success } else { &self.failure };
        let responses = response.responses.iter().filter_map(|op| op.response.as_ref());
        for (step, response) in steps.iter().zip(responses) {
            let rows = match response {
                OpResponse::ResponseRange(range) => range.rows(),
                OpResponse::ResponsePut(put) => put.rows(),
                OpResponse::ResponseDeleteRange(delete) => delete.rows(),
                OpResponse::ResponseTxn(_) => &[],
            };
            match (step, response) {
                (Step::Operation(operation), _) => {
                    completed.push(operation.completed(rows, caller, completed.len()));
                }
                (Step::Txn(nested), OpResponse::ResponseTxn(txn)) => {
                    nested.complete(txn, caller, completed)
                }
                (Step::Txn(_), _) => {}
            }
        }
    }
}

impl Step {
    fn of(request: &OpRequest) -> Self {
        let operation = match request {
            OpRequest::RequestRange(range) => Operation::of_keys(&range.key, &range.range_end),
            OpRequest::RequestPut(put) => Operation::of_put(put),
            OpRequest::RequestDeleteRange(del) => Operation::of_keys(&del.key, &del.range_end),
            OpRequest::RequestTxn(nested) => return Self::Txn(Branches::of(nested)),
        };
        Self::Operation(Box::new(operation))
    }
}

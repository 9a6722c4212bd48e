//! The cost of a command, by which it waits for its turn.

use bytes::Bytes;
use quorate_logic::mvcc::KeyRange;
use quorate_logic::mvcc::read::View;
use quorate_proto::etcdserverpb::compare::CompareTarget;
use quorate_proto::etcdserverpb::request_op::Request as Operation;
use quorate_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};

use super::request::Command;

/// Costs of apply, as the number of bytes that the owner thread writes and syncs in the same time.
const CHANGED_KEY_COST: usize = 512;
const COMPARED_KEY_COST: usize = 16;
const COMPARED_VALUE_COST: usize = 2 << 10;

/// Estimates the work of applying a command, beside its bytes. A short command may delete or compare many keys.
pub(super) fn of_apply(command: &Command, view: &View) -> usize {
    match command {
        Command::DeleteRange(delete) => of_delete(delete, view),
        Command::Txn(txn) => of_txn(txn, view),
        _ => 0,
    }
}

/// Returns the bytes of the stored values that the command writes again, because its puts have `ignore_value`.
pub(super) fn kept_bytes(command: &Command, view: &View) -> u64 {
    match command {
        Command::Put(put) => kept_by_put(put, view),
        Command::Txn(txn) => kept_by_txn(txn, view),
        _ => 0,
    }
}

fn kept_by_put(put: &PutRequest, view: &View) -> u64 {
    if put.ignore_value { view.stored_bytes(&put.key) } else { 0 }
}

fn kept_by_txn(txn: &TxnRequest, view: &View) -> u64 {
    let [success, failure] = [&txn.success, &txn.failure].map(|branch| {
        let of_operations = branch.iter().map(|operation| match &operation.request {
            Some(Operation::RequestPut(put)) => kept_by_put(put, view),
            Some(Operation::RequestTxn(nested)) => kept_by_txn(nested, view),
            _ => 0,
        });
        of_operations.sum::<u64>()
    });
    success.max(failure)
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

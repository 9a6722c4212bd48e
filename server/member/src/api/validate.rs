//! Checks requests before they are proposed or read. Pure. The order of the checks is that of etcd.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, range_request,
};

use super::errors::Refusal;

/// How deep transactions may nest.
///
/// The protobuf decoder accepts at most 100 nested messages. A transaction is two of them, and an entry of
/// the log adds another one. Without this limit a member could commit a transaction that it cannot decode
/// again.
const TXN_DEPTH_MAX: usize = 40;

/// The most compares and operations in a transaction with all its nested ones. The owner thread applies them
/// in one step.
const TXN_OPS_MAX: usize = 20_000;

/// Returns the limit for everything in a transaction whose lists may have `ops_max` elements. A transaction
/// without nested ones is never above it, because it has three lists.
pub(crate) fn total_max(ops_max: usize) -> usize {
    TXN_OPS_MAX.max(ops_max.saturating_mul(3))
}

pub(crate) fn range(request: &RangeRequest) -> Result<(), Refusal> {
    if request.key.is_empty() {
        return Err(Refusal::EMPTY_KEY);
    }
    let order = range_request::SortOrder::try_from(request.sort_order);
    let target = range_request::SortTarget::try_from(request.sort_target);
    if order.is_err() || target.is_err() {
        return Err(Refusal::INVALID_SORT_OPTION);
    }
    Ok(())
}

/// Refuses what only [`range`] can do: a stream has the order of keys.
pub(crate) fn range_stream(request: &RangeRequest) -> Result<(), Refusal> {
    range(request)?;
    let by_key = request.sort_target() == range_request::SortTarget::Key;
    let sorted = match request.sort_order() {
        range_request::SortOrder::None => false,
        range_request::SortOrder::Ascend => !by_key,
        range_request::SortOrder::Descend => true,
    };
    if sorted {
        return Err(Refusal::STREAM_SORT);
    }
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    if filters.iter().any(|bound| *bound != 0) {
        return Err(Refusal::STREAM_FILTERS);
    }
    Ok(())
}

pub(crate) fn put(request: &PutRequest) -> Result<(), Refusal> {
    if request.key.is_empty() {
        return Err(Refusal::EMPTY_KEY);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(Refusal::VALUE_PROVIDED);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Refusal::LEASE_PROVIDED);
    }
    Ok(())
}

pub(crate) fn delete_range(request: &DeleteRangeRequest) -> Result<(), Refusal> {
    if request.key.is_empty() { Err(Refusal::EMPTY_KEY) } else { Ok(()) }
}

/// Checks a transaction whose longest list may have `ops_max` elements. As in etcd, the lists of a nested one
/// may have `ops_max` less the longest list of its parent. etcd has no equivalent of [`TXN_DEPTH_MAX`] and
/// [`total_max`].
pub(crate) fn txn(request: &TxnRequest, ops_max: usize) -> Result<(), Refusal> {
    let mut total_left = total_max(ops_max);
    requests(request, (ops_max, TXN_DEPTH_MAX), &mut total_left)?;
    changes(&request.success)?;
    changes(&request.failure)?;
    Ok(())
}

fn requests(
    request: &TxnRequest,
    (ops_max, depth_max): (usize, usize),
    total_left: &mut usize,
) -> Result<(), Refusal> {
    let ops = request.compare.len().max(request.success.len()).max(request.failure.len());
    let ops_left = ops_max.checked_sub(ops).ok_or(Refusal::TOO_MANY_OPS)?;
    let depth_left = depth_max.checked_sub(1).ok_or(Refusal::TOO_MANY_OPS)?;
    let all = request.compare.len() + request.success.len() + request.failure.len();
    *total_left = total_left.checked_sub(all).ok_or(Refusal::TOO_MANY_OPS)?;
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Refusal::EMPTY_KEY);
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(op)) => range(op)?,
            Some(Request::RequestPut(op)) => put(op)?,
            Some(Request::RequestDeleteRange(op)) => delete_range(op)?,
            Some(Request::RequestTxn(op)) => requests(op, (ops_left, depth_left), total_left)?,
            None => return Err(Refusal::KEY_NOT_FOUND),
        }
    }
    Ok(())
}

/// The keys that a list of operations writes, in both branches of each nested transaction.
#[derive(Default)]
struct Changes<'a> {
    puts: HashSet<&'a Bytes>,
    deletions: Intervals,
}

/// Refuses a list that puts a key twice, or puts a key that it also deletes.
///
/// Both branches of a nested transaction may put the same key, because only one branch is applied. As in
/// etcd, a nested transaction may delete a key that an earlier one puts, but not put a key that an earlier
/// one deletes.
fn changes(ops: &[RequestOp]) -> Result<Changes<'_>, Refusal> {
    let mut changes = Changes::default();
    for op in ops {
        if let Some(Request::RequestDeleteRange(op)) = &op.request {
            changes.deletions.add(&op.key, &op.range_end);
        }
    }
    for op in ops {
        if let Some(Request::RequestTxn(op)) = &op.request {
            changes.add_nested(self::changes(&op.success)?, self::changes(&op.failure)?)?;
        }
    }
    for op in ops {
        if let Some(Request::RequestPut(op)) = &op.request
            && (changes.deletions.contains(&op.key) || !changes.puts.insert(&op.key))
        {
            return Err(Refusal::DUPLICATE_KEY);
        }
    }
    Ok(changes)
}

impl<'a> Changes<'a> {
    fn add_nested(&mut self, success: Changes<'a>, failure: Changes<'a>) -> Result<(), Refusal> {
        let mut puts = success.puts;
        puts.extend(failure.puts);
        for key in puts {
            if self.deletions.contains(key) || !self.puts.insert(key) {
                return Err(Refusal::DUPLICATE_KEY);
            }
        }
        self.deletions.append(success.deletions);
        self.deletions.append(failure.deletions);
        Ok(())
    }
}

/// A set of half-open intervals of keys.
///
/// As in etcd, the `range_end` `"\0"` makes an empty interval here. So a deletion of all keys from a start
/// never conflicts with a put.
#[derive(Default)]
struct Intervals {
    /// The end of each interval by its start. Intervals that touch are merged.
    ends: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Intervals {
    fn add(&mut self, key: &[u8], range_end: &[u8]) {
        let mut start = key.to_vec();
        let mut end = range_end.to_vec();
        if end.is_empty() {
            end = [key, &[0]].concat();
        }
        if start >= end {
            return;
        }
        while let Some((other_start, other_end)) = self.ends.range(..=end.clone()).next_back() {
            if *other_end < start {
                break;
            }
            start = start.min(other_start.clone());
            end = end.max(other_end.clone());
            let merged = other_start.clone();
            self.ends.remove(&merged);
        }
        self.ends.insert(start, end);
    }

    fn append(&mut self, other: Self) {
        for (start, end) in other.ends {
            self.add(&start, &end);
        }
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.ends
            .range::<[u8], _>((std::ops::Bound::Unbounded, std::ops::Bound::Included(key)))
            .next_back()
            .is_some_and(|(_, end)| key < end.as_slice())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use quorate_logic::state_machine;
    use quorate_proto::etcdserverpb::Compare;

    use super::*;
    use crate::api::request::Command;

    fn op(request: Request) -> RequestOp {
        RequestOp { request: Some(request) }
    }

    pub(in crate::api) fn put_op(key: &str) -> RequestOp {
        op(Request::RequestPut(PutRequest { key: key.to_owned().into(), ..Default::default() }))
    }

    pub(in crate::api) fn range_op(key: &str, serializable: bool) -> RequestOp {
        let key = key.to_owned().into();
        op(Request::RequestRange(RangeRequest { key, serializable, ..Default::default() }))
    }

    fn delete_op(key: &str, end: &str) -> RequestOp {
        let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
        op(Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false }))
    }

    pub(in crate::api) fn txn_of(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> TxnRequest {
        TxnRequest { success, failure, compare: Vec::new() }
    }

    pub(in crate::api) fn txn_op(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
        op(Request::RequestTxn(txn_of(success, failure)))
    }

    #[test]
    fn a_branch_changes_each_key_once() {
        let (put, del) = (|| put_op("a"), || delete_op("a", ""));
        let only = |op: RequestOp| txn_op(vec![op], vec![]);
        let either = |success, failure| txn_op(vec![success], vec![failure]);
        let accepted = [
            vec![del(), delete_op("a", "c")],
            vec![only(put()), only(del())],
            vec![either(put(), put())],
            vec![either(put(), del())],
            vec![either(del(), put())],
            vec![delete_op("a", "\0"), put_op("b")],
            vec![delete_op("\0", "\0"), put_op("b")],
            vec![delete_op("b", "a"), put_op("b")],
            vec![delete_op("a", "c"), put_op("c")],
            vec![put(), range_op("a", false)],
        ];
        let refused = [
            vec![put(), put()],
            vec![put(), del()],
            vec![only(del()), only(put())],
            vec![del(), only(put())],
            vec![only(put()), del()],
            vec![put(), only(del())],
            vec![only(del()), put()],
            vec![either(put(), put()), only(put())],
            vec![delete_op("a", "c"), put_op("b")],
            vec![delete_op("c", "e"), delete_op("a", "c"), put_op("c")],
        ];
        let accepted = accepted.into_iter().map(|ops| (ops, Ok(())));
        let refused = refused.into_iter().map(|ops| (ops, Err(Refusal::DUPLICATE_KEY)));
        for (ops, expected) in accepted.chain(refused) {
            assert_eq!(txn(&txn_of(ops.clone(), vec![]), 128), expected, "{ops:?}");
            assert_eq!(txn(&txn_of(vec![], ops.clone()), 128), expected, "{ops:?}");
        }
    }

    /// A transaction with `ops` elements in each of its three lists.
    fn full(ops: usize) -> TxnRequest {
        let branch = vec![range_op("k", false); ops];
        let compare = Compare { key: "k".into(), ..Compare::default() };
        TxnRequest { compare: vec![compare; ops], success: branch.clone(), failure: branch }
    }

    #[test]
    fn lists_and_their_total_are_limited() {
        let too_many = Err(Refusal::TOO_MANY_OPS);
        for ops_max in [1, 128, 6_667, 30_000] {
            assert_eq!(txn(&full(ops_max), ops_max), Ok(()), "{ops_max}");
            assert_eq!(txn(&full(ops_max + 1), ops_max), too_many, "{ops_max}");
        }
        assert_eq!(txn(&full(10), usize::MAX), Ok(()));
        // A nested list may have what its parent left.
        let nested = |ops, count| txn_of(vec![op(Request::RequestTxn(full(ops))); count], vec![]);
        assert_eq!(txn(&nested(127, 1), 128), Ok(()));
        assert_eq!(txn(&nested(128, 1), 128), too_many);
        for (ops_max, total) in [(1_000, 20_000), (10_000, 30_000)] {
            let count = total / (3 * 50 + 1);
            assert_eq!(txn(&nested(50, count), ops_max), Ok(()), "{ops_max}");
            assert_eq!(txn(&nested(50, count + 1), ops_max), too_many, "{ops_max}");
        }
    }

    /// Otherwise the transaction would end every member that applies it, again at each start.
    #[test]
    fn accepted_transactions_decode_from_the_log() {
        let mut request = txn_of(vec![put_op("a")], vec![]);
        for depth in 1..=100 {
            match txn(&request, 128) {
                Ok(()) => {
                    let command = Command::Txn(request.clone()).encode(1 << 20, u64::MAX);
                    let entry = state_machine::with_id(command.unwrap(), u64::MAX);
                    assert!(state_machine::Request::decode(entry).is_ok(), "depth {depth}");
                }
                Err(refusal) => {
                    assert_eq!(refusal, Refusal::TOO_MANY_OPS);
                    assert!(depth > 32, "depth {depth}");
                }
            }
            request = txn_of(vec![op(Request::RequestTxn(request))], vec![]);
        }
    }

    #[test]
    fn operations_of_a_transaction_are_checked() {
        let sort = RangeRequest { key: "a".into(), sort_order: 9, ..Default::default() };
        for (op, expected) in [
            (RequestOp { request: None }, Refusal::KEY_NOT_FOUND),
            (txn_op(vec![RequestOp { request: None }], vec![]), Refusal::KEY_NOT_FOUND),
            (range_op("", false), Refusal::EMPTY_KEY),
            (put_op(""), Refusal::EMPTY_KEY),
            (txn_op(vec![], vec![delete_op("", "")]), Refusal::EMPTY_KEY),
            (op(Request::RequestRange(sort)), Refusal::INVALID_SORT_OPTION),
        ] {
            assert_eq!(txn(&txn_of(vec![op], vec![]), 128), Err(expected));
        }
        let compare = vec![Compare::default()];
        let request = TxnRequest { compare, ..Default::default() };
        assert_eq!(txn(&request, 128), Err(Refusal::EMPTY_KEY));
    }

    #[test]
    fn put_cannot_set_and_keep_a_value() {
        let request = |value: &'static str, lease, ignore_value, ignore_lease| PutRequest {
            key: "a".into(),
            value: value.into(),
            lease,
            ignore_value,
            ignore_lease,
            ..Default::default()
        };
        assert_eq!(put(&request("x", 0, true, false)), Err(Refusal::VALUE_PROVIDED));
        assert_eq!(put(&request("", 1, false, true)), Err(Refusal::LEASE_PROVIDED));
        assert_eq!(put(&request("", 1, true, false)), Ok(()));
        assert_eq!(put(&request("x", 0, false, true)), Ok(()));
    }

    #[test]
    fn range_stream_has_only_the_order_of_keys() {
        let base = RangeRequest { key: "a".into(), ..Default::default() };
        let unknown_sort = Err(Refusal::INVALID_SORT_OPTION);
        let sort =
            |sort_order, sort_target| RangeRequest { sort_order, sort_target, ..base.clone() };
        for (request, unary, stream) in [
            (sort(7, 0), unknown_sort, unknown_sort),
            (sort(0, -1), unknown_sort, unknown_sort),
            (sort(1, 0), Ok(()), Ok(())),
            (sort(0, 2), Ok(()), Ok(())),
            (sort(2, 0), Ok(()), Err(Refusal::STREAM_SORT)),
            (sort(1, 3), Ok(()), Err(Refusal::STREAM_SORT)),
            (
                RangeRequest { min_mod_revision: 2, ..base.clone() },
                Ok(()),
                Err(Refusal::STREAM_FILTERS),
            ),
        ] {
            assert_eq!(range(&request), unary, "{request:?}");
            assert_eq!(range_stream(&request), stream, "{request:?}");
        }
    }
}

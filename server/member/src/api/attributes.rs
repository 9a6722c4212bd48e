//! The attributes of the span of a KV request, under etcd's names where etcd has one. They never include a value.

use opentelemetry::KeyValue;
use prost::Message;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, ResponseHeader, TxnRequest,
};

use super::access::audit::SUBJECT_BYTES_MAX;
use super::request::is_read_only;

/// Cuts and escapes a key as the audit log does, because any caller can ask for a trace.
fn key(name: &'static str, key: &[u8]) -> KeyValue {
    KeyValue::new(name, key[..key.len().min(SUBJECT_BYTES_MAX)].escape_ascii().to_string())
}

fn number(name: &'static str, number: usize) -> KeyValue {
    KeyValue::new(name, i64::try_from(number).unwrap_or(i64::MAX))
}

fn size(request: &impl Message) -> KeyValue {
    number("request_bytes", request.encoded_len())
}

pub(super) fn of_range(range: &RangeRequest) -> Vec<KeyValue> {
    vec![
        key("range_begin", &range.key),
        key("range_end", &range.range_end),
        KeyValue::new("rev", range.revision),
        KeyValue::new("limit", range.limit),
        KeyValue::new("count_only", range.count_only),
        KeyValue::new("keys_only", range.keys_only),
        size(range),
    ]
}

pub(super) fn of_put(put: &PutRequest) -> Vec<KeyValue> {
    vec![key("key", &put.key), size(put)]
}

pub(super) fn of_delete(delete: &DeleteRangeRequest) -> Vec<KeyValue> {
    vec![key("range_begin", &delete.key), key("range_end", &delete.range_end), size(delete)]
}

pub(super) fn of_txn(txn: &TxnRequest) -> Vec<KeyValue> {
    let (kind, first_key, lease) = match txn.success.first().and_then(|op| op.request.as_ref()) {
        Some(Op::RequestRange(range)) => ("range", &range.key[..], 0),
        Some(Op::RequestPut(put)) => ("put", &put.key[..], put.lease),
        Some(Op::RequestDeleteRange(delete)) => ("delete_range", &delete.key[..], 0),
        Some(Op::RequestTxn(_)) => ("txn", &[][..], 0),
        None => ("", &[][..], 0),
    };
    vec![
        key("compare_first_key", txn.compare.first().map_or(&[], |compare| &compare.key)),
        key("success_first_key", first_key),
        KeyValue::new("success_first_type", kind),
        KeyValue::new("success_first_lease", lease),
        number("compare_len", txn.compare.len()),
        number("success_len", txn.success.len()),
        number("failure_len", txn.failure.len()),
        KeyValue::new("read_only", is_read_only(txn)),
        size(txn),
    ]
}

/// `count` is the number of keys that are in the range, or that were deleted.
pub(super) fn of_response(header: Option<ResponseHeader>, count: Option<i64>) -> Vec<KeyValue> {
    let revision = header.map(|header| KeyValue::new("response_revision", header.revision));
    revision.into_iter().chain(count.map(|count| KeyValue::new("response_count", count))).collect()
}

//! Puts, deletions, transactions and revocations.

use std::cmp::Ordering;

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, LeaseRevokeResponse, PutRequest, PutResponse,
    RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse, request_op::Request as Op,
    response_op::Response,
};
use quorate_proto::mvccpb::KeyValue;

use super::{Model, Refusal, Version, header};

/// For each transaction, nested ones included, whether its compares succeed. The order is that of execution.
type Path = Vec<bool>;

/// The revision of the next change of a request.
struct Write {
    main: i64,
    sub: i64,
}

impl Write {
    fn after(revision: i64) -> Self {
        Self { main: revision + 1, sub: 0 }
    }

    /// Returns the revision of the store after the changes so far.
    fn revision(&self) -> i64 {
        if self.sub > 0 { self.main } else { self.main - 1 }
    }
}

impl Model {
    pub(super) fn put(&mut self, put: &PutRequest) -> Result<PutResponse, Refusal> {
        self.lease_known(put)?;
        self.key_known(put)?;
        let mut write = Write::after(self.revision);
        let reply = self.do_put(put, &mut write);
        self.revision = write.revision();
        Ok(reply)
    }

    pub(super) fn delete_range(&mut self, delete: &DeleteRangeRequest) -> DeleteRangeResponse {
        let mut write = Write::after(self.revision);
        let reply = self.do_delete(delete, &mut write);
        self.revision = write.revision();
        reply
    }

    /// Revokes a lease: deletes all its keys in one revision. A key belongs to the lease of its newest version.
    pub(super) fn revoke(&mut self, lease: i64) -> Result<LeaseRevokeResponse, Refusal> {
        if !self.leases.contains(&lease) {
            return Err(Refusal::LeaseNotFound);
        }
        let mut write = Write::after(self.revision);
        for kv in self.present(b"\0", b"\0", i64::MAX) {
            if kv.lease == lease {
                self.push(kv.key, None, &mut write);
            }
        }
        self.revision = write.revision();
        Ok(LeaseRevokeResponse { header: header(self.revision) })
    }

    pub(super) fn txn(&mut self, txn: &TxnRequest) -> Result<TxnResponse, Refusal> {
        let mut path = Path::new();
        self.decide(txn, &mut path);
        self.admit(txn, &mut path.iter())?;
        let mut write = Write::after(self.revision);
        let mut reply = self.do_txn(txn, &mut path.iter(), &mut write);
        self.revision = write.revision();
        reply.header = header(self.revision);
        Ok(reply)
    }

    /// Evaluates every compare against the state before the transaction.
    fn decide(&self, txn: &TxnRequest, path: &mut Path) {
        let succeeded = txn.compare.iter().all(|compare| self.holds(compare));
        path.push(succeeded);
        for op in branch(txn, succeeded) {
            if let Some(Op::RequestTxn(nested)) = &op.request {
                self.decide(nested, path);
            }
        }
    }

    /// Refuses the whole transaction if one of the operations that would run is invalid.
    fn admit<'a>(
        &self,
        txn: &TxnRequest,
        path: &mut impl Iterator<Item = &'a bool>,
    ) -> Result<(), Refusal> {
        let succeeded = *path.next().expect("decide visits what admit visits");
        for op in branch(txn, succeeded) {
            match &op.request {
                Some(Op::RequestRange(range)) => {
                    self.readable_in_txn(range.revision)?;
                }
                Some(Op::RequestPut(put)) => {
                    self.lease_known(put)?;
                    self.key_known(put)?;
                }
                Some(Op::RequestTxn(nested)) => self.admit(nested, path)?,
                Some(Op::RequestDeleteRange(_)) | None => {}
            }
        }
        Ok(())
    }

    fn do_txn<'a>(
        &mut self,
        txn: &TxnRequest,
        path: &mut impl Iterator<Item = &'a bool>,
        write: &mut Write,
    ) -> TxnResponse {
        let succeeded = *path.next().expect("decide visits what do_txn visits");
        let mut responses = Vec::new();
        for op in branch(txn, succeeded) {
            let response = match &op.request {
                Some(Op::RequestRange(range)) => {
                    let reply = self.range(range, write.revision());
                    Response::ResponseRange(reply.expect("admit checked its revision"))
                }
                Some(Op::RequestPut(put)) => Response::ResponsePut(self.do_put(put, write)),
                Some(Op::RequestDeleteRange(delete)) => {
                    Response::ResponseDeleteRange(self.do_delete(delete, write))
                }
                Some(Op::RequestTxn(nested)) => {
                    Response::ResponseTxn(self.do_txn(nested, path, write))
                }
                None => continue,
            };
            responses.push(ResponseOp { response: Some(response) });
        }
        TxnResponse { header: Some(ResponseHeader::default()), succeeded, responses }
    }

    fn do_put(&mut self, put: &PutRequest, write: &mut Write) -> PutResponse {
        let previous = self.at(&put.key, i64::MAX).cloned();
        let kept = previous.clone().unwrap_or_default();
        let kv = KeyValue {
            key: put.key.clone(),
            create_revision: if previous.is_some() { kept.create_revision } else { write.main },
            mod_revision: write.main,
            version: kept.version + 1,
            value: if put.ignore_value { kept.value } else { put.value.clone() },
            lease: if put.ignore_lease { kept.lease } else { put.lease },
        };
        self.push(put.key.clone(), Some(kv), write);
        let shown = previous.filter(|_| put.prev_kv);
        let prev_kv = shown.map(|kv| encode(&kv)).unwrap_or_default();
        PutResponse { header: header(write.main), prev_kv }
    }

    fn do_delete(&mut self, delete: &DeleteRangeRequest, write: &mut Write) -> DeleteRangeResponse {
        let deleted = self.present(&delete.key, &delete.range_end, i64::MAX);
        for kv in &deleted {
            self.push(kv.key.clone(), None, write);
        }
        DeleteRangeResponse {
            header: header(write.revision()),
            deleted: i64::try_from(deleted.len()).expect("a model is small"),
            prev_kvs: deleted.iter().filter(|_| delete.prev_kv).map(encode).collect(),
        }
    }

    fn push(&mut self, key: Bytes, kv: Option<KeyValue>, write: &mut Write) {
        let version = Version { main: write.main, sub: write.sub, kv };
        self.add(key, version);
        write.sub += 1;
    }

    /// Checks the revision of a range in a transaction. Unlike in a range of its own, etcd refuses a negative
    /// revision after a compaction.
    fn readable_in_txn(&self, asked: i64) -> Result<(), Refusal> {
        match asked {
            0 => Ok(()),
            _ if asked > self.revision => Err(Refusal::FutureRevision),
            _ if asked < self.compact_revision => Err(Refusal::Compacted),
            _ => Ok(()),
        }
    }

    fn key_known(&self, put: &PutRequest) -> Result<(), Refusal> {
        let needed = put.ignore_value || put.ignore_lease;
        if needed && self.at(&put.key, i64::MAX).is_none() {
            return Err(Refusal::KeyNotFound);
        }
        Ok(())
    }

    fn lease_known(&self, put: &PutRequest) -> Result<(), Refusal> {
        if put.lease != 0 && !self.leases.contains(&put.lease) {
            return Err(Refusal::LeaseNotFound);
        }
        Ok(())
    }

    /// Returns whether a compare succeeds for every key of its range. If the range is empty, the compare uses a key
    /// with zero in all fields, and a compare of the value fails.
    fn holds(&self, compare: &Compare) -> bool {
        let found = self.present(&compare.key, &compare.range_end, i64::MAX);
        if found.is_empty() {
            let of_value = compare.target == CompareTarget::Value as i32;
            return !of_value && relation_holds(compare, &KeyValue::default());
        }
        found.iter().all(|kv| relation_holds(compare, kv))
    }
}

fn branch(txn: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded { &txn.success } else { &txn.failure }
}

/// Compares a field of a key with the operand. The operand of another target counts as zero or empty.
fn relation_holds(compare: &Compare, kv: &KeyValue) -> bool {
    use CompareTarget as Target;
    use TargetUnion as Operand;
    let order = match (Target::try_from(compare.target), &compare.target_union) {
        (Ok(Target::Version), Some(Operand::Version(operand))) => kv.version.cmp(operand),
        (Ok(Target::Version), _) => kv.version.cmp(&0),
        (Ok(Target::Create), Some(Operand::CreateRevision(operand))) => {
            kv.create_revision.cmp(operand)
        }
        (Ok(Target::Create), _) => kv.create_revision.cmp(&0),
        (Ok(Target::Mod), Some(Operand::ModRevision(operand))) => kv.mod_revision.cmp(operand),
        (Ok(Target::Mod), _) => kv.mod_revision.cmp(&0),
        (Ok(Target::Lease), Some(Operand::Lease(operand))) => kv.lease.cmp(operand),
        (Ok(Target::Lease), _) => kv.lease.cmp(&0),
        (Ok(Target::Value), Some(Operand::Value(operand))) => kv.value.cmp(operand),
        (Ok(Target::Value), _) => kv.value.as_ref().cmp(b""),
        (Err(_), _) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}

fn encode(kv: &KeyValue) -> Bytes {
    kv.encode_to_vec().into()
}

//! Writes a plan in transactions that compare the `mod_revision` of each key.
//!
//! A transaction that fails is split in halves, until the keys at fault are alone. So one rule covers conflicts, lost
//! leases, missing permissions and the limits of the cluster, which a client cannot ask for.
//!
//! Repeating a transaction after a lost reply is safe. If the first attempt took effect, the compares fail, and each
//! key is then found in its wanted state.

use prost::Message as _;
use quorate_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

use super::super::client::{Client, Connection};
use super::super::{Failure, kv};
use super::DENIED;
use super::plan::{Change, Plan};
use super::report::{Line, Obstacle, Totals};

/// The default of `--max-txn-ops` in a member.
const BATCH_KEYS_MAX: usize = 128;
/// A larger change gets a transaction of its own.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// The command stops at this many denied keys, because each denial costs requests and a line in the audit log.
const DENIALS_MAX: usize = 100;
/// Refusals that may concern only some keys of a transaction.
const REFUSALS: [(&str, Obstacle); 5] = [
    ("requested lease not found", Obstacle::LeaseGone),
    (DENIED, Obstacle::Denied),
    ("request is too large", Obstacle::TooLarge),
    ("received message larger than max", Obstacle::TooLarge),
    ("too many operations in txn request", Obstacle::TooLarge),
];

struct Writer<'a> {
    client: &'a Client,
    totals: &'a mut Totals,
    denials: usize,
}

/// Writes all changes, prints the skipped keys, and counts both in `totals`.
pub(super) async fn all(client: &Client, plan: Plan, totals: &mut Totals) -> Result<(), Failure> {
    let mut writer = Writer { client, totals, denials: 0 };
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for change in plan.changes()? {
        let change = change?;
        if batch.len() == BATCH_KEYS_MAX || bytes + change.encoded_len() > BATCH_BYTES_MAX {
            writer.write(&std::mem::take(&mut batch)).await?;
            bytes = 0;
        }
        bytes += change.encoded_len();
        batch.push(change);
    }
    writer.write(&batch).await
}

impl Writer<'_> {
    async fn write(&mut self, batch: &[Change]) -> Result<(), Failure> {
        let mut parts = if batch.is_empty() { Vec::new() } else { vec![batch] };
        while let Some(part) = parts.pop() {
            match (self.attempt(part).await?, part) {
                (None, _) => self.totals.add_reverted(part.len()),
                (Some(obstacle), [change]) => self.settle(change, obstacle).await?,
                (Some(_), _) => {
                    let (first, second) = part.split_at(part.len() / 2);
                    parts.extend([second, first]);
                }
            }
        }
        Ok(())
    }

    /// Sends one transaction. Returns `None` if it wrote all changes.
    async fn attempt(&self, changes: &[Change]) -> Result<Option<Obstacle>, Failure> {
        let (compare, success) = changes.iter().map(guarded).unzip();
        let request = TxnRequest { compare, success, failure: Vec::new() };
        // gRPC would report this limit as a broken stream.
        if request.encoded_len() > self.client.options.dial.request_bytes_max {
            return Ok(Some(Obstacle::TooLarge));
        }
        let call = async |member: Connection| member.kv().txn(request.clone()).await;
        match self.client.call("txn", call).await {
            Ok(reply) => Ok((!reply.succeeded).then_some(Obstacle::Changed)),
            Err(failure) => match REFUSALS.iter().find(|(text, _)| failure.is_caused_by(text)) {
                Some((_, obstacle)) => Ok(Some(*obstacle)),
                None => Err(failure),
            },
        }
    }

    /// Reports a key that could not be written, unless it has its wanted state already.
    async fn settle(&mut self, change: &Change, obstacle: Obstacle) -> Result<(), Failure> {
        if obstacle == Obstacle::Changed {
            let request = RangeRequest { key: change.key.clone(), ..Default::default() };
            if change.is_met_by(kv::range(self.client, request).await?.kvs.first()) {
                self.totals.add_reverted(1);
                return Ok(());
            }
        }
        self.totals.skipped += 1;
        self.client.options.output.print(&Line { change, obstacle: Some(obstacle) })?;
        self.denials += usize::from(obstacle == Obstacle::Denied);
        if self.denials == DENIALS_MAX {
            let reason = format!(
                "the cluster denied {DENIALS_MAX} keys; the user needs write permission on the prefix"
            );
            return Err(Failure::new(Failure::ERROR, reason));
        }
        Ok(())
    }
}

/// Returns the guard and the write of a change. The put names the old lease, so it fails if that lease is gone.
fn guarded(change: &Change) -> (Compare, RequestOp) {
    let key = change.key.clone();
    let unchanged = Compare {
        key: key.clone(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(change.read_mod_revision)),
        ..Default::default()
    };
    let request = match change.value.clone() {
        Some(value) => Request::RequestPut(PutRequest {
            key,
            value,
            lease: change.lease,
            ..Default::default()
        }),
        None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() }),
    };
    (unchanged, RequestOp { request: Some(request) })
}

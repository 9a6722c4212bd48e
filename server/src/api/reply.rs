//! Turns the outcome of an applied command into its reply.
//!
//! Apply returns only the revisions of previous versions and of ranges. The rows are read here, under a pin,
//! while the owner thread goes on. The headers are those of etcd:
//!
//! ```text
//! TxnResponse           cluster, member, revision, term
//!   ResponsePut         revision
//!   ResponseTxn         all zero
//!     ResponseRange     revision
//! ```

use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::etcdserverpb::response_op::Response as WireResponse;
use quorate_proto::etcdserverpb::{
    DeleteRangeResponse, PutResponse, RangeResponse, ResponseHeader, ResponseOp, TxnResponse,
};
use tonic::Status;

use super::context::{Context, Rows};
use super::cost::{PlannedRead, Reader};
use crate::mvcc::Outcome;
use crate::mvcc::read::Pin;
use crate::net::ReadTurn;

const SAME_KIND: &str = "apply answers a request with an outcome of its kind";
const PINNED: &str = "a reply that still reads rows comes with a pin";

pub(crate) async fn put(
    context: &Context,
    header: ResponseHeader,
    outcome: Outcome,
    pin: Option<Arc<Pin>>,
) -> Result<PutResponse, Status> {
    let Outcome::Put { prev, .. } = outcome else { panic!("{SAME_KIND}") };
    let prev_kv = match prev {
        None => Bytes::new(),
        Some(revision) => {
            let pin = pin.expect(PINNED);
            context.stored(&[revision], &pin).await?.pop().unwrap_or_default()
        }
    };
    Ok(PutResponse { header: Some(header), prev_kv })
}

pub(crate) async fn delete_range(
    context: &Context,
    header: ResponseHeader,
    outcome: Outcome,
    pin: Option<Arc<Pin>>,
) -> Result<DeleteRangeResponse, Status> {
    let Outcome::DeleteRange { deleted, prev, .. } = outcome else { panic!("{SAME_KIND}") };
    let prev_kvs = match prev.as_slice() {
        [] => Vec::new(),
        prev => context.stored(prev, &pin.expect(PINNED)).await?,
    };
    Ok(DeleteRangeResponse { header: Some(header), deleted, prev_kvs })
}

pub(crate) async fn txn(
    context: &Context,
    header: ResponseHeader,
    outcome: Outcome,
    pin: Option<Arc<Pin>>,
) -> Result<TxnResponse, Status> {
    let mut planned = Vec::new();
    if let Some(pin) = &pin {
        plan_reads(&outcome, pin, &mut planned);
    }
    let turn = context.read_turn(&planned, Reader::CommittedTxn).await?;
    let reply = txn_in_turn(context, header, outcome, pin).await?;
    turn.into_iter().for_each(ReadTurn::keep_until_sent);
    Ok(reply)
}

/// Appends the ranges of an outcome, at every depth.
fn plan_reads<'a>(outcome: &'a Outcome, pin: &'a Pin, planned: &mut Vec<PlannedRead<'a>>) {
    match outcome {
        Outcome::Range { at, query, .. } => planned.push(PlannedRead { query, at: *at, pin }),
        Outcome::Txn { outcomes, .. } => {
            outcomes.iter().for_each(|outcome| plan_reads(outcome, pin, planned));
        }
        Outcome::Put { .. } | Outcome::DeleteRange { .. } => {}
    }
}

async fn txn_in_turn(
    context: &Context,
    header: ResponseHeader,
    outcome: Outcome,
    pin: Option<Arc<Pin>>,
) -> Result<TxnResponse, Status> {
    let Outcome::Txn { succeeded, outcomes, .. } = outcome else { panic!("{SAME_KIND}") };
    let mut responses = Vec::with_capacity(outcomes.len());
    for outcome in outcomes {
        let response = operation(context, outcome, pin.clone()).await?;
        responses.push(ResponseOp { response: Some(response) });
    }
    Ok(TxnResponse { header: Some(header), succeeded, responses })
}

async fn operation(
    context: &Context,
    outcome: Outcome,
    pin: Option<Arc<Pin>>,
) -> Result<WireResponse, Status> {
    match outcome {
        Outcome::Put { revision, .. } => {
            let header = Context::inner_header(revision);
            put(context, header, outcome, pin).await.map(WireResponse::ResponsePut)
        }
        Outcome::DeleteRange { revision, .. } => {
            let header = Context::inner_header(revision);
            delete_range(context, header, outcome, pin).await.map(WireResponse::ResponseDeleteRange)
        }
        Outcome::Range { revision, at, query } => {
            let rows = context.read(query, at, pin.expect(PINNED)).await?;
            let header = Context::inner_header(revision);
            Ok(WireResponse::ResponseRange(range(header, rows)))
        }
        Outcome::Txn { .. } => {
            let txn = txn_in_turn(context, ResponseHeader::default(), outcome, pin);
            Box::pin(txn).await.map(WireResponse::ResponseTxn)
        }
    }
}

pub(crate) fn range(header: ResponseHeader, rows: Rows) -> RangeResponse {
    RangeResponse {
        header: Some(header),
        kvs: rows.kvs,
        more: rows.summary.more,
        count: rows.summary.count,
    }
}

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
use quorate_logic::mvcc::Outcome;
use quorate_logic::mvcc::read::{Pin, RangeSummary};
use quorate_proto::etcdserverpb::response_op::Response as WireResponse;
use quorate_proto::etcdserverpb::{
    DeleteRangeResponse, PutResponse, RangeResponse, ResponseHeader, ResponseOp, TxnResponse,
};
use tonic::Status;

use super::context::Context;
use super::rows::RowReader;

const SAME_KIND: &str = "apply answers a request with an outcome of its kind";
pub(super) const PINNED: &str = "a reply that still reads rows comes with a pin";

pub(super) async fn put(
    reader: &mut RowReader<'_>,
    header: ResponseHeader,
    outcome: Outcome,
    pin: Option<Arc<Pin>>,
) -> Result<PutResponse, Status> {
    let Outcome::Put { prev, .. } = outcome else { panic!("{SAME_KIND}") };
    let prev_kv = reader.previous(Vec::from_iter(prev), pin).await?.pop().unwrap_or_default();
    Ok(PutResponse { header: Some(header), prev_kv })
}

pub(super) async fn delete_range(
    reader: &mut RowReader<'_>,
    header: ResponseHeader,
    outcome: Outcome,
    pin: Option<Arc<Pin>>,
) -> Result<DeleteRangeResponse, Status> {
    let Outcome::DeleteRange { deleted, prev, .. } = outcome else { panic!("{SAME_KIND}") };
    let prev_kvs = reader.previous(prev, pin).await?;
    Ok(DeleteRangeResponse { header: Some(header), deleted, prev_kvs })
}

pub(super) async fn txn(
    reader: &mut RowReader<'_>,
    header: ResponseHeader,
    outcome: Outcome,
    pin: Option<Arc<Pin>>,
) -> Result<TxnResponse, Status> {
    let Outcome::Txn { succeeded, outcomes, .. } = outcome else { panic!("{SAME_KIND}") };
    let mut responses = Vec::with_capacity(outcomes.len());
    for outcome in outcomes {
        let response = operation(reader, outcome, pin.clone()).await?;
        responses.push(ResponseOp { response: Some(response) });
    }
    Ok(TxnResponse { header: Some(header), succeeded, responses })
}

async fn operation(
    reader: &mut RowReader<'_>,
    outcome: Outcome,
    pin: Option<Arc<Pin>>,
) -> Result<WireResponse, Status> {
    match outcome {
        Outcome::Put { revision, .. } => {
            let header = Context::inner_header(revision);
            put(reader, header, outcome, pin).await.map(WireResponse::ResponsePut)
        }
        Outcome::DeleteRange { revision, .. } => {
            let header = Context::inner_header(revision);
            delete_range(reader, header, outcome, pin).await.map(WireResponse::ResponseDeleteRange)
        }
        Outcome::Range { revision, at, query } => {
            let rows = reader.range(query, at, pin.expect(PINNED)).await?;
            let header = Context::inner_header(revision);
            Ok(WireResponse::ResponseRange(range(header, rows)))
        }
        Outcome::Txn { .. } => {
            let nested = txn(reader, ResponseHeader::default(), outcome, pin);
            Box::pin(nested).await.map(WireResponse::ResponseTxn)
        }
    }
}

pub(super) fn range(
    header: ResponseHeader,
    (kvs, summary): (Vec<Bytes>, RangeSummary),
) -> RangeResponse {
    RangeResponse { header: Some(header), kvs, more: summary.more, count: summary.count }
}

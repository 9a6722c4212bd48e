//! The KV service: writes go through the owner thread, reads directly to the view.

use std::sync::Arc;
use std::time::Instant;

use quorate_logic::auth::Rights;
use quorate_logic::mvcc::read::{CompactionWait, Pin};
use quorate_logic::mvcc::{Outcome, Revision};
use quorate_logic::state_machine::compare_of;
use quorate_proto::etcdserverpb::request_op::Request as RangeOp;
use quorate_proto::etcdserverpb::response_op::Response as OpResponse;
use quorate_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use tonic::Status;

use super::access::Check;
use super::caller::Caller;
use super::context::Context;
use super::errors::Refusal;
use super::judged::Judged;
use super::operations::{Operations, TxnOperations};
use super::range_stream::{self, RangeStream};
use super::request::Command;
use super::rows::RowReader;
use super::{attributes, reply, request, validate};
use crate::quota::Reservation;
use crate::runtime::handle::{Committed, Response as ApplyResponse};
use crate::telemetry::stages::{self, Stage};

pub(crate) struct KvService {
    pub(super) context: Context,
}

impl KvService {
    pub(crate) fn new(context: Context) -> Self {
        Self { context }
    }

    /// Waits until a read may begin, and returns the result of `pin` if the caller may read.
    pub(super) async fn begin_read<T>(
        &self,
        caller: &Caller,
        serializable: bool,
        check: impl Check,
        pin: impl FnOnce() -> T,
    ) -> Result<T, Refusal> {
        if serializable {
            self.context.authorize(caller, &check).await?;
        } else {
            self.context.linearize_in_turn(caller).await?;
        }
        stages::rename(Stage::Read);
        self.context.check_ready()?;
        // In this order, the read sees no write that followed a revocation.
        let pinned = pin();
        self.context.judge(caller, check).map(|_| pinned)
    }

    async fn read_range(
        &self,
        caller: &Caller,
        request: RangeRequest,
    ) -> Result<RangeResponse, Status> {
        validate::range(&request)?;
        let check =
            |rights: Rights<'_>| request::may_read(rights, &request.key, &request.range_end);
        let pin = || self.context.pin(request.revision);
        let pin = self.begin_read(caller, request.serializable, check, pin).await?;
        let started = stages::stage_began();
        let reply = match pin {
            Ok(pin) => self.range_of_view(caller, request, pin).await,
            Err(status) => Err(status),
        };
        let ended = stages::begin(Stage::Response);
        self.context.count_reads(1);
        self.context.timers().range_alone.observe_time(ended - started, reply.is_ok());
        reply
    }

    async fn range_of_view(
        &self,
        caller: &Caller,
        request: RangeRequest,
        pin: Pin,
    ) -> Result<RangeResponse, Status> {
        let revision = header_revision(&self.context, request.revision, &pin);
        let at = Revision::end_of(pin.revision());
        let query = request::query(&request);
        let rows =
            RowReader::for_read(&self.context, caller).range(query, at, Arc::new(pin)).await?;
        Ok(reply::range(self.context.header(revision), rows))
    }

    /// Proposes a write. Returns the header of its reply, its outcome, and the pin for rows that the reply
    /// needs.
    async fn write(
        &self,
        caller: &Caller,
        command: Command,
        reservation: Option<Reservation>,
    ) -> Result<(ResponseHeader, Outcome, Option<Arc<Pin>>), Refusal> {
        let Committed { term, result, pin } =
            self.context.propose_reserved(caller, command, reservation).await?;
        stages::rename(if pin.is_some() { Stage::Read } else { Stage::Response });
        match result? {
            ApplyResponse::Kv(applied) => {
                Ok((self.context.header_at(applied.revision, term), applied.outcome, pin))
            }
            other => unreachable!("apply answered a write with {other:?}"),
        }
    }

    /// Answers a transaction that only reads. All its compares and ranges see the revision that it pins first.
    async fn read_txn(&self, caller: &Caller, request: TxnRequest) -> Result<TxnResponse, Status> {
        let check = |rights: Rights<'_>| request::may_read_txn(rights, &request);
        let serializable = request::is_serializable(&request);
        let pin =
            Arc::new(self.begin_read(caller, serializable, check, || self.context.pin(0)).await??);
        let revision = pin.revision();
        let (mut succeeded, mut ranges_read) = (true, 0);
        for compare in request.compare {
            ranges_read += 1;
            let at = Revision::end_of(revision);
            if !self.context.compare(compare_of(compare), at, Arc::clone(&pin)).await? {
                succeeded = false;
                break;
            }
        }
        let branch = if succeeded { request.success } else { request.failure };
        let ranges = branch.into_iter().filter_map(|op| match op.request {
            Some(RangeOp::RequestRange(range)) => Some(range),
            _ => None,
        });
        // Checks all revisions before it reads the first key.
        let pinned = ranges
            .map(|range| Ok((self.pin_within(&range, &pin)?, request::query(&range))))
            .collect::<Result<Vec<_>, Status>>()?;
        self.context.count_reads(ranges_read + pinned.len() as u64);
        let mut reader = RowReader::for_read(&self.context, caller);
        let mut responses = Vec::with_capacity(pinned.len());
        for (pin, query) in pinned {
            let at = Revision::end_of(pin.revision());
            let rows = reader.range(query, at, pin).await?;
            let range = reply::range(Context::inner_header(revision), rows);
            responses.push(ResponseOp { response: Some(OpResponse::ResponseRange(range)) });
        }
        let header = Some(self.context.header(revision));
        Ok(TxnResponse { header, succeeded, responses })
    }

    /// Pins the revision of a range within a transaction whose own revision is pinned by `txn`.
    fn pin_within(&self, range: &RangeRequest, txn: &Arc<Pin>) -> Result<Arc<Pin>, Status> {
        if range.revision < 0 && range.revision < self.context.handle().view().compact_revision() {
            // As in etcd, a negative revision means the latest one until the first compaction, and a compacted
            // one afterwards.
            return Err(Refusal::COMPACTED.into());
        }
        if range.revision <= 0 || range.revision == txn.revision() {
            return Ok(Arc::clone(txn));
        }
        if range.revision > txn.revision() {
            return Err(Refusal::FUTURE_REVISION.into());
        }
        self.context.pin(range.revision).map(Arc::new)
    }
}

/// Returns the revision for the header of a read: the current one. For a read of the latest revision, that is
/// the revision which was read.
pub(super) fn header_revision(context: &Context, requested: i64, pin: &Pin) -> i64 {
    if requested <= 0 { pin.revision() } else { context.handle().view().current_revision() }
}

/// The methods, which `methods` calls once it has admitted the caller.
impl KvService {
    pub(super) async fn range(
        &self,
        caller: &Caller,
        request: RangeRequest,
    ) -> Result<RangeResponse, Status> {
        let started = stages::stage_began();
        stages::describe(|| attributes::of_range(&request));
        let operations = Operations::of_range(&request);
        let reply = self.read_range(caller, request).await;
        // A range that has succeeded has just begun its response.
        let ended = if reply.is_ok() { stages::stage_began() } else { Instant::now() };
        self.context.timers().range.observe_time(ended - started, reply.is_ok());
        let reply = reply?;
        stages::describe(|| attributes::of_response(reply.header, Some(reply.count)));
        operations.complete(&reply, caller);
        Ok(reply)
    }

    pub(super) async fn range_stream(
        &self,
        caller: &Caller,
        request: RangeRequest,
    ) -> Result<Judged<RangeStream>, Status> {
        stages::describe(|| attributes::of_range(&request));
        let _operations = Operations::of_range(&request);
        validate::range_stream(&request)?;
        let RangeRequest { key, range_end, .. } = request.clone();
        let check = move |rights: Rights<'_>| request::may_read(rights, &key, &range_end);
        let start = || range_stream::start(self.context.clone(), caller, request.clone());
        let messages = self.begin_read(caller, request.serializable, &check, start).await??;
        Ok(Judged::new(messages, &self.context, caller, ("RangeStream", request), check))
    }

    pub(super) async fn put(
        &self,
        caller: &Caller,
        request: PutRequest,
    ) -> Result<PutResponse, Status> {
        stages::describe(|| attributes::of_put(&request));
        let operations = Operations::of_put(&request);
        validate::put(&request)?;
        let reservation = self.context.clear_put(caller, &request).await?;
        let _in_index = self.context.clear_put_in_index(caller, &request).await?;
        let (header, outcome, pin) = self.write(caller, Command::Put(request), reservation).await?;
        stages::describe(|| attributes::of_response(Some(header), None));
        let reader = &mut RowReader::for_write(&self.context, caller);
        reply::put(reader, header, outcome, pin).await.inspect(|it| operations.complete(it, caller))
    }

    pub(super) async fn delete_range(
        &self,
        caller: &Caller,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Status> {
        stages::describe(|| attributes::of_delete(&request));
        let operations = Operations::of_delete(&request);
        validate::delete_range(&request)?;
        let (header, outcome, pin) =
            self.write(caller, Command::DeleteRange(request), None).await?;
        let reader = &mut RowReader::for_write(&self.context, caller);
        let reply = reply::delete_range(reader, header, outcome, pin).await?;
        stages::describe(|| attributes::of_response(reply.header, Some(reply.deleted)));
        operations.complete(&reply, caller);
        Ok(reply)
    }

    pub(super) async fn txn(
        &self,
        caller: &Caller,
        mut request: TxnRequest,
    ) -> Result<TxnResponse, Status> {
        stages::describe(|| attributes::of_txn(&request));
        validate::txn(&request, self.context.limits().txn_ops_max)?;
        let operations = TxnOperations::of(&request);
        let mut clearance = self.context.clear_txn(caller, &mut request).await?;
        let in_index = self.context.clear_txn_in_index(caller, &mut request).await?;
        let reply = self.run_txn(caller, request, clearance.reservation.take()).await?;
        self.context.check_branch(&clearance, reply.succeeded)?;
        self.context.check_branch_in_index(&in_index, reply.succeeded)?;
        stages::describe(|| attributes::of_response(reply.header, None));
        operations.complete(&reply, caller);
        Ok(reply)
    }

    async fn run_txn(
        &self,
        caller: &Caller,
        request: TxnRequest,
        reservation: Option<Reservation>,
    ) -> Result<TxnResponse, Status> {
        if !request::is_read_only(&request) {
            let (header, outcome, pin) =
                self.write(caller, Command::Txn(request), reservation).await?;
            let reader = &mut RowReader::for_write(&self.context, caller);
            return reply::txn(reader, header, outcome, pin).await;
        }
        let started = Instant::now();
        let reply = self.read_txn(caller, request).await;
        self.context.timers().read_only_txn.observe(started, reply.is_ok());
        reply
    }

    pub(super) async fn compact(
        &self,
        caller: &Caller,
        request: CompactionRequest,
    ) -> Result<CompactionResponse, Status> {
        let CompactionRequest { revision, physical } = request;
        let command = Command::Compaction(CompactionRequest { revision, physical });
        let committed = self.context.propose(caller, command).await?;
        let result = committed.result.map_err(Refusal::from)?;
        if physical {
            let _stage = stages::during(Stage::Compaction);
            let _wait = CompactionWait::new(self.context.handle().view());
            let finished = self.context.handle().compaction_finished(revision).await;
            finished.map_err(Refusal::from)?;
        }
        let current = match result {
            ApplyResponse::Compacted { revision } => revision,
            _ => self.context.handle().view().current_revision(),
        };
        let header = Some(self.context.header_at(current, committed.term));
        Ok(CompactionResponse { header })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use quorate_proto::etcdserverpb::kv_server::Kv;
    use tonic::Request;

    use super::*;
    use crate::api::context::tests::{context, put};

    #[tokio::test]
    async fn large_range_in_process_has_all_rows() {
        let context = context();
        context.handle().status().ready.store(true, Relaxed);
        let value = "v".repeat(1 << 19);
        assert!(value.len() > context.handle().view().client_step_bytes(), "each row ends a step");
        ["a", "b", "c"].iter().for_each(|key| put(&context, key, &value));
        let (key, range_end) = ("a".into(), "z".into());
        let request = RangeRequest { key, range_end, serializable: true, ..Default::default() };
        let reply = Kv::range(&KvService::new(context), Request::new(request)).await.unwrap();
        assert_eq!(reply.get_ref().kvs.len(), 3);
    }
}

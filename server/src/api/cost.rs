//! The cost of a request, by which it waits for its turn: the work of a command, and the memory of a read.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::etcdserverpb::compare::CompareTarget;
use quorate_proto::etcdserverpb::request_op::Request as Operation;
use quorate_proto::etcdserverpb::{DeleteRangeRequest, TxnRequest};
use tonic::Status;

use super::context::Context;
use super::request::Command;
use crate::mvcc::read::{Pin, RangeSize, View};
use crate::mvcc::{KeyRange, RangeQuery, Revision};
use crate::net::{CallMemory, ReadTurn};

/// Costs of apply, as the number of bytes that the owner thread writes and syncs in the same time.
const CHANGED_KEY_COST: usize = 512;
const COMPARED_KEY_COST: usize = 16;
const COMPARED_VALUE_COST: usize = 2 << 10;

/// A smaller read takes no turn.
const LARGE_READ_BYTES: usize = 256 << 10;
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

impl Context {
    /// Waits for the turn of a call that reads `ranges`, if they are large. The reply holds each row `copies` times.
    ///
    /// The revisions are pinned before, so the wait does not change what the call reads.
    pub(super) async fn read_turn(
        &self,
        ranges: &[PlannedRead<'_>],
        copies: usize,
    ) -> Result<Option<ReadTurn>, Status> {
        let mut bytes = 0;
        for range in ranges {
            bytes += self.size_of(range).await?;
        }
        // A turn needs timers, which the simulator lacks.
        if bytes < LARGE_READ_BYTES || !self.has_threads() {
            return Ok(None);
        }
        // Without the box, each call would carry the memory of the rare case.
        Ok(Some(Box::pin(wait_pinned(ranges, bytes * copies)).await))
    }

    async fn size_of(&self, range: &PlannedRead<'_>) -> Result<usize, Status> {
        let Some(mut size) = RangeSize::new(range.query, range.at) else { return Ok(0) };
        loop {
            range.pin.renew();
            let stepped = size.step(self.handle().view(), range.pin);
            match stepped.map_err(|error| self.refuse_read(error))? {
                Some(bytes) => return Ok(bytes),
                None => tokio::task::yield_now().await,
            }
        }
    }
}

/// Waits for a turn, and keeps the revisions of `ranges` from compaction meanwhile.
async fn wait_pinned(ranges: &[PlannedRead<'_>], bytes: usize) -> ReadTurn {
    let mut waiting = pin!(ReadTurn::wait(CallMemory::current(), bytes));
    loop {
        if let Ok(turn) = tokio::time::timeout(RENEWAL_INTERVAL, &mut waiting).await {
            return turn;
        }
        for range in ranges {
            range.pin.renew();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;
    use std::time::Instant;

    use futures_util::FutureExt as _;
    use quorate_proto::etcdserverpb::{AlarmRequest, Compare, PutRequest};

    use super::*;
    use crate::api::caller::Caller;
    use crate::api::context::tests::{context, put};
    use crate::net::ClientMemory;
    use crate::runtime::handle::Request;

    type Call = futures_util::future::BoxFuture<'static, ()>;

    /// Calls to a member whose owner thread never answers.
    struct Calls {
        context: Context,
        open: Vec<Call>,
        /// The requests that the owner thread has taken.
        taken: Vec<Request>,
    }

    impl Calls {
        fn new() -> Self {
            let context = context();
            context.handle().status().ready.store(true, Relaxed);
            Self { context, open: Vec::new(), taken: Vec::new() }
        }

        /// Starts calls on a new connection. Returns how many reach the owner thread at once.
        fn start(&mut self, count: usize, call: impl Fn(Context, Caller) -> Call) -> usize {
            let account = ClientMemory::new(usize::MAX).open("").0.account();
            let caller = Caller { account, ..Caller::default() };
            for _ in 0..count {
                let mut call = call(self.context.clone(), caller.clone());
                assert!((&mut call).now_or_never().is_none(), "a call was refused");
                self.open.push(call);
            }
            let requests = self.context.handle().queue().next_batch(Instant::now()).requests;
            let count = requests.len();
            self.taken.extend(requests);
            count
        }

        fn propose(&mut self, count: usize, command: fn() -> Command) -> usize {
            self.start(count, |context, caller| {
                async move { drop(context.propose(&caller, command()).await) }.boxed()
            })
        }
    }

    fn put_of(bytes: usize) -> Command {
        Command::Put(PutRequest { value: vec![0; bytes].into(), ..Default::default() })
    }

    #[test]
    fn quiet_write_joins_first_batch_of_flood() {
        let mut calls = Calls::new();
        assert_eq!(calls.propose(1, || put_of(100)), 1);
        assert_eq!(calls.propose(250, || put_of(100_000)), 5);
        assert_eq!(calls.propose(250, || put_of(100_000)), 0);
        assert_eq!(calls.propose(1, || put_of(100)), 1);
    }

    #[test]
    fn flood_alone_fills_wide_window() {
        assert_eq!(Calls::new().propose(250, || put_of(100_000)), 78);
    }

    #[test]
    fn lagging_flusher_stops_only_floods() {
        let mut calls = Calls::new();
        calls.context.handle().report_flusher_lag(true);
        assert_eq!(calls.propose(3, || put_of(100_000)), 0);
        assert_eq!(calls.propose(3, || put_of(100)), 3);
        calls.context.handle().report_flusher_lag(false);
        assert!(calls.open[..3].iter_mut().all(|call| call.now_or_never().is_none()));
        assert_eq!(calls.propose(0, || put_of(0)), 3);
    }

    #[test]
    fn short_commands_cost_their_keys() {
        let mut calls = Calls::new();
        (0..1000).for_each(|key| put(&calls.context, &format!("k{key}"), "v"));
        let compare_all = || {
            let compare = Compare { key: "k".into(), range_end: "l".into(), ..Default::default() };
            Command::Txn(TxnRequest { compare: vec![compare; 128], ..Default::default() })
        };
        assert_eq!(calls.propose(100, compare_all), 3);
    }

    #[test]
    fn floods_leave_reserve_for_renewals_and_administrators() {
        let mut calls = Calls::new();
        let read = |context: Context, caller: Caller| {
            async move { context.linearize_in_turn(&caller).await.unwrap() }.boxed()
        };
        assert!(calls.start(12_000, read) < 5000);
        (0..20).for_each(|_| _ = calls.propose(200, || put_of(100)));
        assert_eq!(calls.propose(1, || put_of(100)), 0, "both lanes are full");

        let renew =
            |context: Context, _| async move { _ = context.handle().renew(1).await }.boxed();
        let probe = |context: Context, _| async move { _ = context.linearize().await }.boxed();
        assert_eq!(calls.start(12_000, renew), 12_000);
        assert_eq!(calls.start(1, probe), 1);
        assert_eq!(calls.propose(1, || Command::Alarm(AlarmRequest::default())), 1);
    }
}

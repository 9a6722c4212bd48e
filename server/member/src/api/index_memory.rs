//! Refuses the writes for which the key index has no memory. `logic/src/replica/index_room.rs` has the rule.
//!
//! As with [quotas](super::quotas), a branch of a transaction that does not fit is emptied before the proposal, and the
//! client gets the refusal only if the compares choose that branch. So a deletion in the other branch is still served, and
//! `kube-apiserver` still learns that an object has changed or is gone.
//!
//! The code of a refusal is `ResourceExhausted`, as for a full store, which etcd's clients do not retry.

use quorate_base::text::size;
use quorate_logic::auth::Rights;
use quorate_logic::lease::Lessor;
use quorate_logic::mvcc::Footprint;
use quorate_logic::mvcc::read::View;
use quorate_logic::state_machine::{put_of, txn_of};
use quorate_proto::etcdserverpb::request_op::Request as Operation;
use quorate_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use tonic::Status;

use super::access::Check;
use super::caller::Caller;
use super::context::Context;
use super::errors::Refusal;
use crate::runtime::handle::{IndexMemory, IndexReservation};
use crate::telemetry::stages::{self, Stage};

/// `kube-apiserver` writes this key before each of its compactions, and does not compact if that write fails.
const KUBERNETES_COMPACTOR_KEY: &[u8] = b"compact_rev_key";

/// The permission of the index for one write. Keep it until the write is applied.
#[derive(Default)]
pub(super) struct IndexClearance {
    _reservation: Option<IndexReservation>,
    /// For the branches `success` and `failure`: what each would have added, if it is refused.
    refused: [Option<Footprint>; 2],
}

impl Context {
    /// Waits until the index has memory for a put.
    pub(super) async fn clear_put_in_index(
        &self,
        caller: &Caller,
        request: &PutRequest,
    ) -> Result<IndexClearance, Status> {
        if let Some(clearance) = self.clear_at_once(of_put(request, None)) {
            return Ok(clearance);
        }
        let put = put_of(request.clone());
        let may_write = |rights: Rights<'_>| rights.put(&put, &Lessor::default());
        let branches = |view: &View| [of_put(request, Some(view)), Footprint::default()];
        // Without the box, each write would carry the memory of the rare case.
        let clearance = Box::pin(self.clear_near_limit(caller, may_write, branches)).await?;
        self.check_branch_in_index(&clearance, true).map(|()| clearance)
    }

    /// Waits until the index has memory for a new lease.
    pub(super) async fn clear_lease_in_index(
        &self,
        caller: &Caller,
    ) -> Result<IndexClearance, Status> {
        let lease = Footprint::of_leases(1);
        if let Some(clearance) = self.clear_at_once(lease) {
            return Ok(clearance);
        }
        let branches = |_: &View| [lease, Footprint::default()];
        let may_grant = |_: Rights<'_>| Ok(());
        let clearance = Box::pin(self.clear_near_limit(caller, may_grant, branches)).await?;
        self.check_branch_in_index(&clearance, true).map(|()| clearance)
    }

    /// Waits until a transaction may run, and empties its refused branches. Call [`Context::check_branch_in_index`]
    /// afterwards.
    pub(super) async fn clear_txn_in_index(
        &self,
        caller: &Caller,
        request: &mut TxnRequest,
    ) -> Result<IndexClearance, Status> {
        let [success, failure] = of_branches(request, None);
        if let Some(clearance) = self.clear_at_once(success.max(failure)) {
            return Ok(clearance);
        }
        let txn =
            txn_of(request.clone()).expect("a validated transaction has only known operations");
        let may_write = |rights: Rights<'_>| rights.txn(&txn, &Lessor::default());
        let is_compactor = announces_compaction(request) && self.judge(caller, may_write).is_ok();
        if is_compactor && self.handle().take_compactor_pass() {
            return Ok(IndexClearance::default());
        }
        let branches = |view: &View| of_branches(request, Some(view));
        let clearance = Box::pin(self.clear_near_limit(caller, may_write, branches)).await?;
        let branches = [&mut request.success, &mut request.failure];
        for (branch, refused) in branches.into_iter().zip(clearance.refused) {
            if refused.is_some() {
                branch.clear();
            }
        }
        Ok(clearance)
    }

    /// Returns the refusal of the branch that a transaction has taken.
    pub(super) fn check_branch_in_index(
        &self,
        clearance: &IndexClearance,
        succeeded: bool,
    ) -> Result<(), Status> {
        let Some(write) = clearance.refused[usize::from(!succeeded)] else { return Ok(()) };
        self.handle().count_memory_refusal();
        Err(Status::resource_exhausted(refusal_text(self.handle().index_memory(), write)))
    }

    /// Admits a write that adds at most `write`, if it adds nothing or the index is far from its capacity.
    fn clear_at_once(&self, write: Footprint) -> Option<IndexClearance> {
        if write.bytes == 0 {
            return Some(IndexClearance::default());
        }
        let reservation = self.handle().reserve_free_index_memory(write.bytes)?;
        Some(IndexClearance { _reservation: Some(reservation), refused: [None; 2] })
    }

    async fn clear_near_limit(
        &self,
        caller: &Caller,
        may_write: impl Check,
        branches: impl Fn(&View) -> [Footprint; 2],
    ) -> Result<IndexClearance, Refusal> {
        self.check_ready()?;
        let handle = self.handle();
        // Apply will not see an emptied branch, and a stranger's write must not ask for a compaction.
        self.authorize_lasting(caller, &may_write).await?;

        // Each round after the catch-up refuses one branch, and a write that adds nothing always fits.
        let _stage = stages::during(Stage::Compaction);
        let mut writes = branches(handle.view());
        let mut refused = [None; 2];
        let mut has_caught_up = false;
        loop {
            let write = writes[0].max(writes[1]);
            let may_wait = has_caught_up || handle.index_has_room(write);
            if may_wait && let Some(reservation) = handle.await_index_memory(write).await? {
                if refused.iter().any(Option::is_some) {
                    // The permission may have been revoked during the wait.
                    self.judge(caller, may_write)?;
                }
                return Ok(IndexClearance { _reservation: Some(reservation), refused });
            }
            // A lagging member first applies the keys, deletions and compactions that the cluster has committed. Besides,
            // a transaction without operations compares the keys of this member, without asking the leader.
            if !std::mem::replace(&mut has_caught_up, true) {
                self.linearize_in_turn(caller).await?;
                writes = branches(handle.view());
                continue;
            }
            let is_success_refused = writes[1].bytes == 0 || !handle.index_has_room(writes[0]);
            let branch = usize::from(!is_success_refused);
            refused[branch] = Some(std::mem::take(&mut writes[branch]));
        }
    }
}

/// Returns the most that a put adds. Without a `view`, the key counts as a new one, which takes the most.
fn of_put(put: &PutRequest, view: Option<&View>) -> Footprint {
    let present_lease = view.and_then(|view| view.lease_of(&put.key));
    Footprint::of_put(put.key.len(), present_lease, put.lease != 0)
}

fn of_branches(txn: &TxnRequest, view: Option<&View>) -> [Footprint; 2] {
    let of_operation = |operation: &RequestOp| match &operation.request {
        Some(Operation::RequestPut(put)) => of_put(put, view),
        Some(Operation::RequestTxn(nested)) => {
            let [success, failure] = of_branches(nested, view);
            success.max(failure)
        }
        _ => Footprint::default(),
    };
    [&txn.success, &txn.failure].map(|branch| {
        branch.iter().map(of_operation).fold(Footprint::default(), std::ops::Add::add)
    })
}

/// Returns whether a transaction is the one with which `kube-apiserver` begins a compaction.
fn announces_compaction(txn: &TxnRequest) -> bool {
    let [RequestOp { request: Some(Operation::RequestPut(put)) }] = &txn.success[..] else {
        return false;
    };
    put.key == KUBERNETES_COMPACTOR_KEY && of_branches(txn, None)[1].bytes == 0
}

fn refusal_text(memory: IndexMemory, write: Footprint) -> String {
    let IndexMemory { footprint, capacity, is_limited_by_peers, .. } = memory;
    let refused = if write.live_bytes > 0 { "new keys and leases" } else { "updates" };
    let whose = if is_limited_by_peers { "other members" } else { "this member" };
    let remedy = match capacity.fits_after_compaction(footprint, write) {
        true => "compact the history",
        false => "delete keys and compact the history",
    };
    format!(
        "not enough memory for {refused}: the key index needs {} for live keys and {} for history, and the memory limit \
         of {whose} allows {}; raise that limit, or {remedy}",
        size(footprint.live_bytes),
        size(footprint.history_bytes()),
        size(capacity.0),
    )
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::Ordering::Relaxed;

    use futures_util::FutureExt as _;
    use quorate_logic::state_machine::Member;
    use quorate_proto::etcdserverpb::DeleteRangeRequest;
    use tonic::Code;

    use super::*;
    use crate::api::context::tests::{context, put};
    use crate::runtime::handle::{IndexCapacity, IndexFill, MemoryReport};

    const KB: u64 = 1000;

    /// Returns member 1 of three. It has the key `old`, and a capacity of 100 KB.
    fn member() -> Context {
        let context = context();
        let handle = context.handle();
        handle.status().ready.store(true, Relaxed);
        handle.status().member_id.store(1, Relaxed);
        // No owner thread answers a read index here.
        handle.status().raft.leads_alone.store(true, Relaxed);
        handle
            .publish_members([1, 2, 3].map(|id| Member { id, ..Member::default() }).into(), vec![]);
        handle.set_index_capacity(IndexCapacity(100 * KB));
        put(&context, "old", "v");
        tick(&context, 0);
        context
    }

    fn tick(context: &Context, elapsed_ms: u64) -> bool {
        context.handle().tick_index_memory(elapsed_ms, &[1, 2, 3]).is_awaited
    }

    fn fill(live_kb: u64, history_kb: u64) -> IndexFill {
        let footprint = Footprint { bytes: (live_kb + history_kb) * KB, live_bytes: live_kb * KB };
        IndexFill { footprint, ..IndexFill::default() }
    }

    fn report(context: &Context, peer_id: u64, capacity_kb: u64) {
        let report = MemoryReport { capacity: IndexCapacity(capacity_kb * KB), lacks_room: false };
        context.handle().receive_memory_report(peer_id, report);
        tick(context, 0);
    }

    fn request(key: &'static str) -> PutRequest {
        PutRequest { key: key.into(), ..PutRequest::default() }
    }

    async fn clear(context: &Context, put: PutRequest) -> Result<IndexClearance, Status> {
        context.clear_put_in_index(&Caller::default(), &put).await
    }

    /// Returns the text with which a put is refused, or `None` if it is admitted. The put must not wait.
    fn refusal(context: &Context, put: PutRequest) -> Option<String> {
        let status = clear(context, put).now_or_never().expect("the put does not wait").err()?;
        assert_eq!(status.code(), Code::ResourceExhausted);
        Some(status.message().to_owned())
    }

    fn txn_putting(key: &'static str) -> TxnRequest {
        let delete = Operation::RequestDeleteRange(DeleteRangeRequest::default());
        TxnRequest {
            compare: Vec::new(),
            success: vec![RequestOp { request: Some(Operation::RequestPut(request(key))) }],
            failure: vec![RequestOp { request: Some(delete) }],
        }
    }

    #[test]
    fn full_index_takes_updates_but_no_new_keys_until_it_has_room() {
        let context = member();
        context.handle().publish_index_fill(fill(90, 0));
        assert_eq!(
            refusal(&context, request("new")).unwrap(),
            "not enough memory for new keys and leases: the key index needs 90 kB for live keys and 0 B for history, and \
             the memory limit of this member allows 100 kB; raise that limit, or delete keys and compact the history"
        );
        assert!(refusal(&context, PutRequest { lease: 7, ..request("old") }).is_some());
        let caller = Caller::default();
        assert!(context.clear_lease_in_index(&caller).now_or_never().unwrap().is_err());
        assert_eq!(refusal(&context, request("old")), None);
        assert_eq!(context.handle().index_memory().refused_writes, 3);

        context.handle().set_index_capacity(IndexCapacity(200 * KB));
        assert!(!tick(&context, 100), "no compaction would have helped");
        assert_eq!(refusal(&context, request("new")), None);
    }

    #[test]
    fn history_that_may_not_be_compacted_stops_updates_but_not_deletions() {
        let context = member();
        context.handle().publish_index_fill(fill(1, 99));
        let text = refusal(&context, request("old")).unwrap();
        assert!(text.contains("memory for updates") && text.ends_with("or compact the history"));

        let caller = Caller::default();
        let branches_left = |key| {
            let mut txn = txn_putting(key);
            let cleared = context.clear_txn_in_index(&caller, &mut txn).now_or_never();
            let clearance = cleared.unwrap().unwrap();
            assert!(context.check_branch_in_index(&clearance, false).is_ok());
            assert_eq!(
                context.check_branch_in_index(&clearance, true).is_err(),
                txn.success.is_empty()
            );
            [txn.success.len(), txn.failure.len()]
        };
        assert_eq!(branches_left("old"), [0, 1]);
        // Kubernetes can still compact, but its key is no way around the limit.
        assert_eq!([(); 2].map(|()| branches_left("compact_rev_key")), [[1, 1], [0, 1]]);
    }

    #[test]
    fn write_waits_for_a_compaction_unless_the_leader_begins_none() {
        let context = member();
        report(&context, 2, 100);
        let full = IndexFill { may_compact: true, ..fill(1, 99) };
        context.handle().publish_index_fill(full);
        let mut waiting = pin!(clear(&context, request("old")));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(tick(&context, 100) && context.handle().memory_report().lacks_room);
        context.handle().publish_index_fill(fill(1, 50));
        tick(&context, 100);
        assert!(waiting.now_or_never().unwrap().is_ok());
        assert!(!tick(&context, 3000), "the shortage has ended");

        context.handle().publish_index_fill(full);
        let mut waiting = pin!(clear(&context, request("old")));
        for _ in 0..7 {
            assert!(waiting.as_mut().now_or_never().is_none());
            tick(&context, 1000);
        }
        assert!(waiting.now_or_never().unwrap().is_err());
        assert!(refusal(&context, request("old")).is_some(), "later writes do not wait again");
    }

    #[test]
    fn writes_in_flight_cannot_overfill_the_index() {
        let context = member();
        context.handle().publish_index_fill(fill(60, 0));
        let next = || clear(&context, request("new")).now_or_never();
        let flying = Vec::from_iter(std::iter::from_fn(next).take(1000).map(Result::unwrap));
        let flying_bytes = flying.len() as u64 * of_put(&request("new"), None).bytes;
        // Three members share the 30 KB that are left.
        assert!((9 * KB..11 * KB).contains(&flying_bytes), "{flying_bytes}");
        drop(flying);
        assert_eq!(refusal(&context, request("new")), None);
    }

    #[test]
    fn large_member_refuses_for_a_small_majority_but_not_for_a_small_minority() {
        let context = member();
        context.handle().publish_index_fill(fill(50, 0));
        // These members run release 0.8.
        report(&context, 2, 0);
        report(&context, 3, 0);
        assert_eq!(refusal(&context, request("new")), None);
        report(&context, 2, 50);
        assert_eq!(refusal(&context, request("new")), None);
        report(&context, 3, 50);
        assert!(
            refusal(&context, request("new")).unwrap().contains("of other members allows 50 kB")
        );
        report(&context, 3, 100);
        assert_eq!(refusal(&context, request("new")), None);
    }

    #[test]
    fn tombstones_of_the_last_compaction_let_one_write_pass() {
        let context = member();
        context.handle().publish_index_fill(IndexFill { is_all_compacted: true, ..fill(0, 150) });
        let first = clear(&context, request("new")).now_or_never().unwrap();
        assert!(first.is_ok() && clear(&context, request("new")).now_or_never().is_none());
    }
}

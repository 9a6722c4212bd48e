//! The scenario of locks: clients compete through the shipped Lock and Election services of all members.
//!
//! Calls time out, and are repeated at once with the same lease. A member may receive a call late, notice its end late, and
//! clean up late. Leases expire while their clients wait. The faults are those of the scenario of [users](crate::users).
//!
//! Some winners release their lock by `Unlock`, which they repeat after a timeout, and then take it again with the same lease.
//!
//! The clients check their results only by plain reads. Each round of a client has a new lease, and so a key of its own.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::{Context, Waker};

use prost::Message as _;
use quorate_member::api::InProcess;
use quorate_proto::etcdserverpb::kv_server::Kv as _;
use quorate_proto::etcdserverpb::lease_server::Lease as _;
use quorate_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
};
use quorate_proto::mvccpb::KeyValue;
use quorate_proto::v3electionpb::CampaignRequest;
use quorate_proto::v3electionpb::election_server::Election as _;
use quorate_proto::v3lockpb::lock_server::Lock as _;
use quorate_proto::v3lockpb::{LockRequest, UnlockRequest};
use tonic::{Code, Request, Status};

use crate::abandoned::ImpatientWriters;
use crate::clients::tasks::Pending;
use crate::invariants::Violation;
use crate::network::STALL_US_MAX;
use crate::runner::{Options, Scenario, SeedReport};
use crate::users::clients::{World, call};
use crate::users::{RUN_MS, Run};

pub const SCENARIO: Scenario = Scenario { run_seed, possible: |_, _| false };

const CLIENTS: usize = 4;
/// The time after the last fault in which a client has to win.
const PROGRESS_MS: u64 = 40_000;
/// The time in which a cleanup ends, unless its member crashes or is cut off.
const CLEANUP_MS: u64 = 15_000;
/// The longest delay of a call, of its cancellation, and of its cleanup.
const LATE_MS_MAX: u64 = 600;

struct Contest {
    world: Rc<World>,
    has_faults: bool,
    last_lease: Cell<i64>,
    /// Calls that their clients have given up, and cleanups.
    leftovers: RefCell<Vec<Pending<()>>>,
    /// The lease of each new winner, or a violation.
    results: RefCell<Vec<Result<i64, Violation>>>,
}

/// The leases of the queue's keys at a revision, oldest first.
struct Waiters {
    revision: i64,
    leases: Vec<i64>,
}

fn run_seed(seed: u64, options: &Options) -> SeedReport {
    let mut run = Run::new(seed, options);
    let contest = Rc::new(Contest {
        world: Rc::clone(&run.world),
        has_faults: run.world.below(3) > 0,
        last_lease: Cell::new(0),
        leftovers: RefCell::default(),
        results: RefCell::default(),
    });
    run.clients
        .extend((0..CLIENTS).map(|_| Box::pin(Rc::clone(&contest).compete()) as Pending<()>));
    let writers = ImpatientWriters::new(Rc::clone(&run.world), run.network.clone());
    run.clients.extend(writers.clients());
    let result = contest.play(&mut run, &writers);
    run.report(result)
}

impl Contest {
    fn play(&self, run: &mut Run, writers: &ImpatientWriters) -> Result<(), Violation> {
        let faults_end_ms = if self.has_faults { RUN_MS } else { 0 };
        for now_ms in 0..RUN_MS + PROGRESS_MS {
            if now_ms == faults_end_ms {
                run.end_faults();
            }
            run.turn(now_ms)?;
            self.advance_leftovers();
            writers.check()?;
            for result in self.results.take() {
                let lease = result?;
                run.record.requests += 1;
                run.record.trace.line(format_args!("lease {lease} has won before {now_ms} ms"));
                if now_ms > RUN_MS {
                    return Ok(());
                }
            }
        }
        Err(Violation::new(
            "a connected quorum serves",
            format!("no winner within {PROGRESS_MS} ms"),
        ))
    }

    fn advance_leftovers(&self) {
        for (_, api) in self.world.processes.borrow().iter().flatten() {
            for cleanup in api.take_cleanups() {
                self.leave_running(CLEANUP_MS, self.perhaps_late(cleanup));
            }
        }
        let mut context = Context::from_waker(Waker::noop());
        let goes_on = |work: &mut Pending<()>| {
            self.world.below(4) > 0 || work.as_mut().poll(&mut context).is_pending()
        };
        self.leftovers.borrow_mut().retain_mut(goes_on);
    }

    fn leave_running<T: 'static>(&self, timeout_ms: u64, work: Pending<T>) {
        let world = Rc::clone(&self.world);
        self.leftovers
            .borrow_mut()
            .push(Box::pin(async move { drop(world.within(timeout_ms, work).await) }));
    }

    fn lateness_ms(&self) -> u64 {
        self.world.below(2) * self.world.below(LATE_MS_MAX)
    }

    fn perhaps_late<T>(&self, work: impl Future<Output = T> + 'static) -> Pending<T> {
        let world = Rc::clone(&self.world);
        let lateness_ms = self.lateness_ms();
        Box::pin(async move {
            world.within(lateness_ms, std::future::pending::<()>()).await;
            work.await
        })
    }

    async fn compete(self: Rc<Self>) {
        loop {
            self.world.pause(100).await;
            let id = self.last_lease.get() + 1;
            self.last_lease.set(id);
            let ttl = if self.world.below(3) == 0 { 2 } else { 600 };
            if call!(self.world, "", leases.lease_grant(LeaseGrantRequest { id, ttl })).is_err() {
                continue;
            }
            if ttl == 2 {
                // So the lease often expires during the wait.
                self.world.pause(2000).await;
            }
            let result = self.rounds(id).await;
            self.results
                .borrow_mut()
                .extend(result.map(|has_won| has_won.then_some(id)).transpose());
            while is_unknown(&call!(self.world, "", leases.lease_revoke(LeaseRevokeRequest { id })))
            {
            }
        }
    }

    /// Returns whether the client has won.
    async fn rounds(&self, lease: i64) -> Result<bool, Violation> {
        if !self.has_faults && self.world.below(4) == 0 {
            return self.give_up(lease).await;
        }
        if !self.round(lease, LATE_MS_MAX).await? {
            return Ok(false);
        }
        while self.world.below(2) == 0 {
            let has_timed_out = self.unlock(lease).await?;
            // The deletion of an earlier attempt may wait on a stalled link.
            let hold_ms_max = if has_timed_out { STALL_US_MAX / 1000 } else { 1 };
            if !self.round(lease, hold_ms_max).await? {
                break;
            }
        }
        Ok(true)
    }

    /// Returns whether the client has won. It then holds the lock for up to `hold_ms_max`.
    async fn round(&self, lease: i64, hold_ms_max: u64) -> Result<bool, Violation> {
        let began = self.waiters(0).await.revision;
        for _ in 0..8 {
            let (_, api) = self.world.any_process().await;
            let mut call = self.perhaps_late(acquire(api, lease));
            match self.world.within(self.timeout_ms(), &mut call).await {
                Some(Ok(())) => {
                    return self.check_holder(lease, began, hold_ms_max).await.map(|()| true);
                }
                Some(Err(_)) => {}
                None => self.leave_running(self.lateness_ms(), call),
            }
        }
        Ok(false)
    }

    fn timeout_ms(&self) -> u64 {
        self.world.below([50, 300, 1500][self.world.below(3) as usize])
    }

    /// Cancels up to three calls on one member, and keeps the lease. Returns whether one of them has won instead.
    async fn give_up(&self, lease: i64) -> Result<bool, Violation> {
        let began = self.waiters(0).await.revision;
        let (_, api) = self.world.any_process().await;
        for _ in 0..=self.world.below(3) {
            let timeout_ms = self.timeout_ms() / 10;
            if let Some(Ok(())) = self.world.within(timeout_ms, acquire(api.clone(), lease)).await {
                return self.check_holder(lease, began, LATE_MS_MAX).await.map(|()| true);
            }
        }
        self.check_has_left(lease).await.map(|()| false)
    }

    /// Repeats `Unlock` until it succeeds. Returns whether an attempt has timed out.
    async fn unlock(&self, lease: i64) -> Result<bool, Violation> {
        let mut has_timed_out = false;
        loop {
            let (_, api) = self.world.any_process().await;
            let request = Request::new(UnlockRequest { key: format!("q/{lease:x}").into() });
            match self.world.within(self.timeout_ms(), api.locks().unlock(request)).await {
                Some(Ok(reply)) => {
                    let revision = reply.into_inner().header.unwrap_or_default().revision;
                    if self.waiters(revision).await.leases.contains(&lease) {
                        return Err(Violation::new(
                            "a successful Unlock removes the key",
                            format!("lease {lease}"),
                        ));
                    }
                    return Ok(has_timed_out);
                }
                Some(Err(_)) => {}
                None => has_timed_out = true,
            }
        }
    }

    async fn check_holder(
        &self,
        lease: i64,
        began: i64,
        hold_ms_max: u64,
    ) -> Result<(), Violation> {
        let broken = |invariant| {
            Err(Violation::new(invariant, format!("lease {lease}, after revision {began}")))
        };
        // The lease may have expired since the success.
        let mut past = self.waiters(0).await;
        while past.leases.first() != Some(&lease) {
            if past.revision == began {
                return broken("a winner has the oldest key");
            }
            past = self.waiters(past.revision - 1).await;
        }
        self.world.pause(hold_ms_max).await;
        if self.waiters(0).await.leases.first() != Some(&lease) && self.is_alive(lease).await {
            return broken("a holder keeps its key");
        }
        Ok(())
    }

    async fn check_has_left(&self, lease: i64) -> Result<(), Violation> {
        let until_ms = self.world.now_ms.get() + CLEANUP_MS;
        loop {
            self.world.pause(LATE_MS_MAX).await;
            if !self.waiters(0).await.leases.contains(&lease) {
                return Ok(());
            }
            if self.world.now_ms.get() > until_ms {
                return Err(Violation::new(
                    "a waiter that gives up leaves",
                    format!("lease {lease}"),
                ));
            }
        }
    }

    /// Reads the queue at a revision, or at the current one for 0.
    async fn waiters(&self, revision: i64) -> Waiters {
        loop {
            let all = RangeRequest {
                key: "q/".into(),
                range_end: "q0".into(),
                revision,
                ..Default::default()
            };
            let Ok(reply) = call!(self.world, "", kv.range(all)) else { continue };
            let decode = |row| KeyValue::decode(row).expect("the member has encoded the row");
            let mut keys = Vec::from_iter(reply.kvs.into_iter().map(decode));
            keys.sort_by_key(|key| key.create_revision);
            let revision =
                if revision == 0 { reply.header.unwrap_or_default().revision } else { revision };
            return Waiters { revision, leases: keys.iter().map(|key| key.lease).collect() };
        }
    }

    async fn is_alive(&self, lease: i64) -> bool {
        loop {
            let put = PutRequest { key: "alive".into(), lease, ..Default::default() };
            let reply = call!(self.world, "", kv.put(put));
            if !is_unknown(&reply) {
                return reply.is_ok();
            }
        }
    }
}

/// Asks for the lock, or campaigns if the lease is odd.
async fn acquire(api: InProcess, lease: i64) -> Result<(), Status> {
    let name = "q".into();
    if lease % 2 == 0 {
        return api.locks().lock(Request::new(LockRequest { name, lease })).await.map(drop);
    }
    let campaign = CampaignRequest { name, lease, value: "v".into() };
    api.elections().campaign(Request::new(campaign)).await.map(drop)
}

/// Returns whether a reply leaves open if a lease exists.
fn is_unknown<T>(reply: &Result<T, Status>) -> bool {
    reply.as_ref().is_err_and(|status| status.code() != Code::NotFound)
}

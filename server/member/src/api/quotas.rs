//! Passes writes through the [quotas](crate::quota), and answers `Insight.Quotas`.
//!
//! The compares of a transaction are decided only in apply. So a branch that exceeds a quota is emptied before the
//! proposal, and the client gets the refusal only if the compares choose that branch. Nothing has changed then.

use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use quorate_logic::auth::{Access, Rights};
use quorate_logic::lease::Lessor;
use quorate_logic::mvcc::{Op, Txn, keys_under};
use quorate_logic::state_machine::{put_of, txn_of};
use quorate_proto::etcdserverpb::{PutRequest, TxnRequest};
use quorate_proto::insightpb::{PrefixQuota, QuotasRequest, QuotasResponse};
use tonic::Status;

use super::caller::Caller;
use super::context::Context;
use super::errors::Refusal;
use super::insight::InsightService;
use crate::quota::{Applicant, Delay, QuotaExceeded, QuotaUsage, Reservation, Ruling};
use crate::runtime::handle::{Committed, Handle, RequestError};
use crate::telemetry::stages::{self, Stage};

/// A waiting write asks whether the cluster has a quorum after this time without an applied entry.
const STALL_INTERVAL: Duration = Duration::from_secs(5);
/// The pause of a member that failed to catch up after a write with an unknown outcome.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(500);

/// The permission of the quotas for one write.
#[derive(Default)]
pub(super) struct Clearance {
    pub(super) reservation: Option<Reservation>,
    /// For the branches `success` and `failure`.
    refusals: Option<Box<[Option<QuotaExceeded>; 2]>>,
}

impl Context {
    /// Waits until a put may be proposed.
    pub(super) async fn clear_put(
        &self,
        caller: &Caller,
        request: &PutRequest,
    ) -> Result<Option<Reservation>, Status> {
        if self.quotas().is_empty() {
            return Ok(None);
        }
        let success = vec![Op::Put(put_of(request.clone()))];
        let txn = Txn { compares: Vec::new(), success, failure: Vec::new() };
        // Without the box, each write of a member without quotas would carry the memory of this future.
        let clearance = Box::pin(self.clear(caller, txn)).await?;
        self.check_branch(&clearance, true)?;
        Ok(clearance.reservation)
    }

    /// Waits until a transaction may run, and empties its refused branches. Call [`Context::check_branch`] afterwards.
    pub(super) async fn clear_txn(
        &self,
        caller: &Caller,
        request: &mut TxnRequest,
    ) -> Result<Clearance, Status> {
        if self.quotas().is_empty() {
            return Ok(Clearance::default());
        }
        let txn =
            txn_of(request.clone()).expect("a validated transaction has only known operations");
        let clearance = Box::pin(self.clear(caller, txn)).await?;
        for (is_success, branch) in [(true, &mut request.success), (false, &mut request.failure)] {
            if clearance.refusal(is_success).is_some() {
                branch.clear();
            }
        }
        Ok(clearance)
    }

    /// Returns the refusal of the branch that a transaction has taken.
    pub(super) fn check_branch(
        &self,
        clearance: &Clearance,
        succeeded: bool,
    ) -> Result<(), Status> {
        let Some(refusal) = clearance.refusal(succeeded) else { return Ok(()) };
        self.quotas().count_refusal(refusal);
        Err(Status::resource_exhausted(refusal.to_string()))
    }

    async fn clear(&self, caller: &Caller, txn: Txn) -> Result<Clearance, Refusal> {
        if !self.quotas().cover(&txn) {
            return Ok(Clearance::default());
        }
        self.check_ready()?;
        let _stage = stages::during(Stage::Quota);
        // Only the owner thread knows the keys of leases. A write that passes at once leaves them to apply.
        let no_leases = Lessor::default();
        let may_write = |rights: Rights<'_>| rights.txn(&txn, &no_leases);
        self.authorize_lasting(caller, &may_write).await?;
        let mut applicant = Applicant::new(caller.account.client());
        let mut has_waited = false;
        let reservation = loop {
            match self.quotas().judge(&mut applicant, &txn, self.handle().view(), Instant::now()) {
                Ruling::Admitted(reservation) => break reservation,
                Ruling::NeedsCatchUp => {
                    self.linearize_in_turn(caller).await?;
                    self.authorize_leases_of(caller, &txn).await?;
                    applicant.may_refuse = true;
                }
                Ruling::Wait(delay) => {
                    if !std::mem::replace(&mut has_waited, true) {
                        self.authorize_leases_of(caller, &txn).await?;
                    }
                    self.wait_with_quorum(&mut applicant, delay).await?;
                }
            }
        };
        if applicant.refusals.iter().all(Option::is_none) {
            return Ok(Clearance { reservation, refusals: None });
        }
        // Apply will not see the emptied branch, and the permission may have been revoked meanwhile.
        self.judge(caller, may_write)?;
        Ok(Clearance { reservation, refusals: Some(Box::new(applicant.refusals)) })
    }

    async fn authorize_leases_of(&self, caller: &Caller, txn: &Txn) -> Result<(), Refusal> {
        let mut leases = Vec::new();
        txn.any_put(&mut |put| {
            leases.extend(put.lease.filter(|lease| *lease != 0));
            false
        });
        self.authorize_leases(caller, Access::Write, &leases).await
    }

    /// Waits for as long as the cluster works. Without a quorum, no write in flight would ever end.
    async fn wait_with_quorum(
        &self,
        applicant: &mut Applicant,
        delay: Delay,
    ) -> Result<(), Refusal> {
        let applied_index = || self.handle().status().raft.applied_index.load(Relaxed);
        let mut waiting = pin!(applicant.wait(delay));
        loop {
            let before = applied_index();
            if tokio::time::timeout(STALL_INTERVAL, &mut waiting).await.is_ok() {
                return Ok(());
            }
            if applied_index() == before {
                self.confirm().await?;
            }
        }
    }
}

impl Clearance {
    fn refusal(&self, is_success: bool) -> Option<&QuotaExceeded> {
        self.refusals.as_ref()?[usize::from(!is_success)].as_ref()
    }
}

/// Returns the function that ends a reservation once the owner thread has answered its write.
pub(super) fn keep_reserved(
    handle: Handle,
    reservation: Reservation,
) -> impl FnOnce(&Result<Committed, RequestError>) + Send + 'static {
    move |proposed| {
        if matches!(proposed, Err(RequestError::Timeout | RequestError::LeaderChanged)) {
            tokio::spawn(release_after_catch_up(handle, reservation));
        }
    }
}

/// Keeps a write with an unknown outcome reserved. Otherwise a lagging member would admit more after each timeout.
async fn release_after_catch_up(handle: Handle, _reservation: Reservation) {
    while handle.linearize().await.is_err_and(|error| error != RequestError::Stopped) {
        tokio::time::sleep(CATCH_UP_PAUSE).await;
    }
}

impl InsightService {
    /// Lists the quotas whose whole prefix the caller may read.
    pub(super) async fn quotas(
        &self,
        caller: &Caller,
        _request: QuotasRequest,
    ) -> Result<QuotasResponse, Status> {
        let context = &self.context;
        context.check_users_known()?;
        let report = context.quotas().report();
        let users = context.handle().auth();
        let author = context.identify(caller, &users).map_err(Refusal::from)?;
        let rights = users.rights(&author).map_err(Refusal::from)?;
        let is_readable = |usage: &QuotaUsage| {
            rights.range(Access::Read, &keys_under(&usage.quota.prefix.clone().into())).is_ok()
        };
        // The text of an error may quote any line of the file.
        let shown =
            |error| if rights.root().is_ok() { error } else { "the file is invalid".into() };
        Ok(QuotasResponse {
            header: Some(context.current_header()),
            file_version: report.version,
            file_error: report.file_error.map(shown).unwrap_or_default(),
            quotas: report.quotas.into_iter().filter(is_readable).map(message_of).collect(),
        })
    }
}

fn message_of(
    QuotaUsage { quota, sums, refused_writes, delayed_writes }: QuotaUsage,
) -> PrefixQuota {
    PrefixQuota {
        prefix: quota.prefix,
        warn_only: quota.warns_only,
        keys_limit: quota.keys,
        live_bytes_limit: quota.live_bytes,
        written_bytes_per_second_limit: quota.written_bytes_per_second,
        keys: sums.keys,
        live_bytes: sums.live_bytes,
        written_bytes: sums.written_bytes,
        refused_writes,
        delayed_writes,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use quorate_logic::replica::Reply;

    use super::*;
    use crate::api::context::tests::context;
    use crate::api::kv::KvService;
    use crate::config::{Quota, QuotaFile};

    #[tokio::test]
    async fn write_stays_reserved_until_its_outcome_is_known() {
        let context = context();
        let handle = context.handle();
        handle.status().ready.store(true, Relaxed);
        let quotas = vec![Quota { keys: Some(1), ..Quota::default() }];
        context.quotas().replace(QuotaFile { quotas, ..QuotaFile::default() }, handle.view());
        let caller = Caller::default();
        let put = |key: &'static str| PutRequest { key: key.into(), ..PutRequest::default() };
        let is_reserved = || context.clear_put(&caller, &put("b")).now_or_never().is_none();
        let answer = async |reply| {
            let mut requests = handle.queue().next_batch(Instant::now()).requests;
            requests.pop_front().unwrap().waiter.reply.send(reply).unwrap();
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
        };

        assert!(KvService::new(context.clone()).put(&caller, put("a")).now_or_never().is_none());
        assert!(is_reserved(), "the client has left, but the owner thread has the write");
        answer(Reply::Failed(RequestError::Timeout)).await;
        assert!(is_reserved(), "the leader may have committed the write");
        answer(Reply::ReadReady).await;
        assert!(!is_reserved());

        // A large write waits for its turn while the flusher lags.
        handle.report_flusher_lag(true);
        let large = PutRequest { value: vec![0; 900_000].into(), ..put("a") };
        assert!(KvService::new(context.clone()).put(&caller, large).now_or_never().is_none());
        assert!(!is_reserved(), "the client has left before its turn");
        handle.report_flusher_lag(false);
        tokio::task::yield_now().await;
        assert!(handle.queue().next_batch(Instant::now()).requests.is_empty());
    }
}

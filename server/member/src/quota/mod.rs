//! Quotas per prefix: judges a write at the called member, before the member proposes it.
//!
//! Quotas are no replicated state, and apply knows nothing of them. So members may have different files, or none.
//!
//! ```text
//! write -> demand    the most that each branch can add to each prefix
//!       -> account   refuse a branch, let the write wait, or reserve its demand
//!       -> propose, apply: `mvcc::Tally` counts the result of every write, from whichever member
//!       -> the reservation ends
//! ```
//!
//! # The bound
//!
//! A member admits a write only if the applied usage, its own reservations and the write fit the limit together. So
//! the writes of one member never exceed a limit.
//!
//! A member does not see the writes that are in flight at other members, and it may lag. Take the entry of the Raft log
//! that fills a prefix. A member that has applied this entry admits no further growth. So it has admitted each of its
//! later writes before that moment, and has applied none of them yet: all were reserved at once. `account` limits the
//! reservations, and with them the excess that each member can add.
//!
//! Lock order: first the ledger, then the sums of the tally. No thread takes the key space while it holds either.

mod account;
mod demand;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quorate_logic::mvcc::read::View;
use quorate_logic::mvcc::{PrefixSums, Tally, Txn};
use tokio::sync::futures::OwnedNotified;

use self::account::{Gate, QuotaAccount};
use self::demand::{Amounts, Demand};
use crate::config::{Quota, QuotaFile};
use crate::fair::{Client, Permit};

pub use account::QuotaExceeded;

/// The quotas that a member enforces. The default has none.
#[derive(Default)]
pub struct Quotas {
    /// Spares a member without quotas the locks.
    has_quotas: AtomicBool,
    /// Equals the tally of the ledger, for writes that need no more than that.
    tally: RwLock<Option<Arc<Tally>>>,
    ledger: Mutex<Ledger>,
}

#[derive(Default)]
struct Ledger {
    version: String,
    /// The reason why the present file is not in use.
    file_error: Option<String>,
    /// `None` without quotas.
    tally: Option<Arc<Tally>>,
    /// In the order of the tally's prefixes.
    accounts: Vec<QuotaAccount>,
}

/// The state of all quotas.
pub struct QuotaReport {
    pub version: String,
    pub file_error: Option<String>,
    /// In ascending order of their prefixes.
    pub quotas: Vec<QuotaUsage>,
}

pub struct QuotaUsage {
    pub quota: Quota,
    /// Here the written bytes count from the first load of the quota.
    pub sums: PrefixSums,
    /// The writes that this member has refused or delayed. A quota that only warns counts them too.
    pub refused_writes: u64,
    pub delayed_writes: u64,
}

/// One write on its way through [`Quotas::judge`].
#[derive(Default)]
pub struct Applicant {
    client: Client,
    /// Set once the member has caught up. Before that, it may not know of a delete that has freed space.
    pub may_refuse: bool,
    /// For the branches `success` and `failure`. The caller must keep a refused branch from running.
    pub refusals: [Option<QuotaExceeded>; 2],
    turn: Option<(Arc<Gate>, Permit)>,
    /// The quotas whose rate the write has waited for.
    paid: Vec<Arc<Gate>>,
    was_delayed: bool,
}

pub enum Ruling {
    /// The branches without a refusal may run.
    Admitted(Option<Reservation>),
    /// A branch exceeds a limit. Catch up, set [`Applicant::may_refuse`], and ask again.
    NeedsCatchUp,
    /// Pass this to [`Applicant::wait`], and ask again.
    Wait(Delay),
}

pub struct Delay {
    gate: Arc<Gate>,
    cost: u64,
    /// Ends the delay. It was created under the lock of the ledger, so no signal is lost.
    signal: OwnedNotified,
    /// The time that the rate needs to repay its debt. `None` if the write waits for others in flight.
    repayment: Option<Duration>,
}

/// Counts a write as in flight. Keep it until the member has applied the write, or the write has certainly failed.
pub struct Reservation {
    quotas: Arc<Quotas>,
    tally: Arc<Tally>,
    amounts: Amounts,
}

impl Quotas {
    pub fn is_empty(&self) -> bool {
        !self.has_quotas.load(Acquire)
    }

    /// Counts the keys of the new prefixes, and then enforces `file`. The former quotas apply meanwhile.
    ///
    /// This blocks, so call it on a thread of its own.
    pub fn replace(&self, file: QuotaFile, view: &View) {
        let prefixes = Vec::from_iter(file.quotas.iter().map(|it| Bytes::from(it.prefix.clone())));
        let tally = (!prefixes.is_empty()).then(|| Arc::new(Tally::new(prefixes)));
        if let Some(tally) = &tally {
            view.add_tally(Arc::clone(tally));
            while view.scan_tally(tally) {}
        }

        // A prefix that stays keeps its reservations, its debt and its waiting writes.
        let mut ledger = self.ledger.lock();
        let former_tally = std::mem::replace(&mut ledger.tally, tally.clone());
        let mut accounts = Vec::from_iter(file.quotas.into_iter().map(QuotaAccount::new));
        let former_sums = sums_of(former_tally.as_ref());
        let sums = sums_of(tally.as_ref());
        for (former, former_sums) in ledger.accounts.drain(..).zip(former_sums) {
            former.gate.wake_all();
            let prefix = former.quota.prefix.as_bytes();
            if let Some(position) = tally.as_ref().and_then(|tally| tally.position(prefix)) {
                accounts[position].continue_from(former, former_sums, sums[position]);
            }
        }
        ledger.accounts = accounts;
        ledger.version = file.version;
        ledger.file_error = None;
        self.has_quotas.store(tally.is_some(), Release);
        *self.tally.write() = tally;
        drop(ledger);

        if let Some(former_tally) = former_tally {
            view.remove_tally(&former_tally);
        }
    }

    pub fn set_file_error(&self, error: String) {
        self.ledger.lock().file_error = Some(error);
    }

    pub fn report(&self) -> QuotaReport {
        let ledger = self.ledger.lock();
        let accounts = ledger.accounts.iter().zip(sums_of(ledger.tally.as_ref()));
        QuotaReport {
            version: ledger.version.clone(),
            file_error: ledger.file_error.clone(),
            quotas: accounts.map(|(account, sums)| account.usage(sums)).collect(),
        }
    }

    /// Returns whether any put of `txn` has a quota.
    pub(crate) fn cover(&self, txn: &Txn) -> bool {
        let Some(tally) = &*self.tally.read() else { return false };
        txn.any_put(&mut |put| tally.covering(&put.key).next().is_some())
    }

    /// Judges each branch of `txn` by the keys that `view` has now.
    pub fn judge(
        self: &Arc<Self>,
        applicant: &mut Applicant,
        txn: &Txn,
        view: &View,
        now: Instant,
    ) -> Ruling {
        loop {
            let Some(tally) = self.tally.read().clone() else { return Ruling::Admitted(None) };
            let branches = [&txn.success, &txn.failure].map(|ops| Demand::of(ops, &tally, view));
            let mut ledger = self.ledger.lock();
            if !ledger.has_tally(&tally) {
                // A reload has changed the positions of the prefixes.
                continue;
            }
            // The sums are read under the lock of the ledger. So a write counts there, or is still reserved, or both.
            let judged =
                judge_demand(&mut ledger.accounts, &tally.sums(), applicant, branches, now);
            return match judged {
                Ok(amounts) if amounts.is_empty() => Ruling::Admitted(None),
                Ok(amounts) => {
                    Ruling::Admitted(Some(Reservation { quotas: Arc::clone(self), tally, amounts }))
                }
                Err(ruling) => ruling,
            };
        }
    }

    /// Counts a refusal that reaches its client.
    pub(crate) fn count_refusal(&self, refusal: &QuotaExceeded) {
        if let Some(account) = self.ledger.lock().account_of(refusal.prefix.as_bytes()) {
            account.refused_writes += 1;
        }
    }
}

fn sums_of(tally: Option<&Arc<Tally>>) -> Vec<PrefixSums> {
    tally.map(|tally| tally.sums().clone()).unwrap_or_default()
}

/// Returns the amounts that it has reserved, or else the ruling that keeps the write back.
fn judge_demand(
    accounts: &mut [QuotaAccount],
    sums: &[PrefixSums],
    applicant: &mut Applicant,
    branches: [Demand; 2],
    now: Instant,
) -> Result<Amounts, Ruling> {
    // Refuse by the applied usage alone. A write in flight may still fail.
    let mut amounts = Amounts::new();
    for (demand, refusal) in branches.into_iter().zip(&mut applicant.refusals) {
        if refusal.is_some() {
            continue;
        }
        let exceeded = demand.amounts.iter().find_map(|&(position, amount)| {
            accounts[position].refusal(sums[position], amount, &demand.grown_keys)
        });
        match exceeded {
            None => amounts = demand::either(amounts, demand.amounts),
            Some(_) if !applicant.may_refuse => return Err(Ruling::NeedsCatchUp),
            Some(_) => *refusal = exceeded,
        }
    }

    // Wait for the rate, or for the writes in flight.
    for &(position, amount) in &amounts {
        let account = &mut accounts[position];
        let Some(delay) = account.delay(sums[position], amount, &applicant.paid, now) else {
            continue;
        };
        if delay.repayment.is_some() && !std::mem::replace(&mut applicant.was_delayed, true) {
            account.delayed_writes += 1;
        }
        return Err(Ruling::Wait(delay));
    }

    amounts.retain(|&(position, amount)| accounts[position].admit(sums[position], amount, now));
    Ok(amounts)
}

impl Ledger {
    fn has_tally(&self, tally: &Arc<Tally>) -> bool {
        self.tally.as_ref().is_some_and(|own| Arc::ptr_eq(own, tally))
    }

    fn account_of(&mut self, prefix: &[u8]) -> Option<&mut QuotaAccount> {
        self.accounts.get_mut(self.tally.as_ref()?.position(prefix)?)
    }
}

impl Applicant {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, ..Self::default() }
    }

    /// Waits until the write is worth judging again.
    ///
    /// Only the writes at the head of a quota's fair queue watch that quota, so a flood causes no storm of wake-ups.
    pub async fn wait(&mut self, Delay { gate, cost, signal, repayment }: Delay) {
        let has_turn = self.turn.as_ref().is_some_and(|(own, _)| Arc::ptr_eq(own, &gate));
        if !has_turn {
            // A write that kept its turn at one quota could deadlock with a write that waits at another.
            self.turn = None;
            let permit = gate.turns.acquire(self.client, cost as usize).await;
            self.turn = Some((gate, permit));
            return;
        }
        let Some(repayment) = repayment else { return signal.await };
        // The write does not wait for debt that arises meanwhile. Otherwise other members could starve this one.
        if tokio::time::timeout(repayment, signal).await.is_err() {
            self.paid.push(gate);
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut ledger = self.quotas.ledger.lock();
        let is_current = ledger.has_tally(&self.tally);
        for &(position, amount) in &self.amounts {
            let account = match is_current {
                true => ledger.accounts.get_mut(position),
                false => ledger.account_of(self.tally.prefix(position)),
            };
            if let Some(account) = account {
                account.release(amount);
            }
        }
    }
}

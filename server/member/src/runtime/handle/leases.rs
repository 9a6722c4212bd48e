//! Requests about leases that the leader answers without a log entry.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use quorate_logic::auth::{Access, AuthError, Author};
use quorate_logic::replica::{LEASE_KEYS_MAX, LEASES_MAX, TimeToLive};
use quorate_logic::state_machine::Member;

use super::activity::LeaderWait;
use super::{Answer, Event, Handle, Question, Reply, RequestError, unexpected};
use crate::runtime::repair::StoreReport;

impl Handle {
    /// Renews a lease and returns its granted TTL in seconds, or 0 if the lease does not exist. If the lease
    /// has just expired, waits until it is revoked.
    ///
    /// # Errors
    /// [`RequestError`]. The lease may have been renewed.
    pub async fn renew(&self, lease: i64) -> Result<i64, RequestError> {
        match self.ask_until_answered(Question::Renew { lease }).await? {
            Answer::Renewed { ttl_s } => Ok(ttl_s),
            _ => Err(RequestError::NoLeader),
        }
    }

    /// Tells the owner thread that this stopping member has closed its client ports. `reports` are the newest ones of its
    /// peers. The lease clock stands still unless one of these peers can forward renewals.
    pub fn note_closed_ports(&self, reports: &BTreeMap<u64, StoreReport>) {
        // A learner refuses keep-alive streams, and a stopping peer has ended its own.
        let forwards = |member: &Member| {
            let serves = |report: &StoreReport| report.is_serving && !report.is_leaving;
            !member.is_learner && reports.get(&member.id).is_some_and(serves)
        };
        let takes_renewals = self.members().iter().any(forwards);
        self.shared.contact.takes_no_renewals.store(!takes_renewals, Ordering::Relaxed);
    }

    pub(in crate::runtime) fn takes_no_renewals(&self) -> bool {
        self.shared.contact.takes_no_renewals.load(Ordering::Relaxed)
    }

    /// Answers a question of another member.
    ///
    /// # Errors
    /// [`RequestError::NoLeader`] if only the leader can answer; others as for the question itself.
    pub async fn answer(&self, question: Question) -> Result<Answer, RequestError> {
        match question {
            Question::Renew { lease } => {
                let ttl_s = match self.renew_batch_here(vec![lease]).await?[..] {
                    [Some(ttl_s)] => ttl_s,
                    // The lease may only seem to be missing, because another member has applied its grant before this
                    // one. After the round of the batch, this member has applied that grant too.
                    _ => Box::pin(self.renew_undecided_here(lease)).await?,
                };
                Ok(Answer::Renewed { ttl_s })
            }
            Question::RenewBatch { leases } => {
                Ok(Answer::RenewedBatch { ttls_s: self.renew_batch_here(leases).await? })
            }
            Question::TimeToLive { lease, keys_after } => {
                let id = self.next_id();
                self.linearize().await?;
                match self.ask_in_time(id, Event::TimeToLive { id, lease, keys_after }).await? {
                    Reply::TimeToLive(found) => Ok(Answer::TimeToLive(found)),
                    reply => unexpected(&reply),
                }
            }
            Question::ChangeMembers(change) => self.change_members_here(change).await,
            Question::Digests(question) => self.report_digests(question).await,
            Question::Hash { revision } => {
                self.hash_kv(revision).await.map(Answer::Hash).ok_or(RequestError::Timeout)
            }
        }
    }

    /// Renews the leases that need no entry as the leader, and confirms by a later round of reads that it leads.
    async fn renew_batch_here(&self, leases: Vec<i64>) -> Result<Vec<Option<i64>>, RequestError> {
        let id = self.next_id();
        let term = self.status().raft.term.load(Ordering::Relaxed);
        let ttls_s = match self.ask_in_time(id, Event::RenewBatch { id, leases }).await? {
            Reply::RenewedBatch { ttls_s } => ttls_s,
            reply => unexpected(&reply),
        };
        self.check_still_leading(term)?;
        Ok(ttls_s)
    }

    /// Renews any lease as the leader, and confirms by a later round of reads that it leads. Returns 0 if there is no
    /// such lease.
    async fn renew_undecided_here(&self, lease: i64) -> Result<i64, RequestError> {
        let id = self.next_id();
        let term = self.status().raft.term.load(Ordering::Relaxed);
        let ttl_s = match self.ask_in_time(id, Event::Renew { id, lease }).await? {
            Reply::Renewed { ttl_s } => ttl_s,
            reply => unexpected(&reply),
        };
        self.linearize().await?;
        self.check_still_leading(term)?;
        Ok(ttl_s)
    }

    /// Fails unless this member leads in `term`, which was read before a renewal.
    ///
    /// Only then does the round after the renewal confirm that this member still led when it renewed the lease. A later
    /// leader gives every lease its full TTL again, but it may have revoked this one.
    fn check_still_leading(&self, term: u64) -> Result<(), RequestError> {
        let is_same_term = self.status().raft.term.load(Ordering::Relaxed) == term;
        if is_same_term && self.is_leader() { Ok(()) } else { Err(RequestError::LeaderChanged) }
    }

    /// Asks the leader, which may be this member.
    pub(super) async fn ask_leader(&self, question: Question) -> Result<Answer, RequestError> {
        let status = self.status();
        let leader_id = status.raft.leader_id.load(Ordering::Relaxed);
        if leader_id == 0 || leader_id == status.member_id.load(Ordering::Relaxed) {
            return self.answer(question).await;
        }
        let wait = LeaderWait::begin(self, leader_id);
        wait.end_with(self.peers().ask(leader_id, question).await)
    }

    /// Returns once this member knows another leader than `former_id`.
    async fn await_successor(&self, former_id: u64) {
        loop {
            // Created before the check, so that no change is missed.
            let changed = self.shared.contact.leader_changed.notified();
            if ![0, former_id].contains(&self.status().raft.leader_id.load(Ordering::Relaxed)) {
                return;
            }
            changed.await;
        }
    }

    /// Asks the leader, and asks again after an election or a broken connection. So a client does not notice them, as in
    /// etcd. Only for questions that may be answered twice.
    ///
    /// A frozen or isolated leader neither responds nor closes its connection, so the question is dropped once there is a
    /// successor. A late renewal at the former leader can only extend the lease.
    async fn ask_until_answered(&self, question: Question) -> Result<Answer, RequestError> {
        let leader_id = || self.status().raft.leader_id.load(Ordering::Relaxed);
        let own_id = self.status().member_id.load(Ordering::Relaxed);
        let answer = self.in_time(async {
            loop {
                let asked_id = leader_id();
                let is_remote = ![0, own_id].contains(&asked_id);
                let answer = tokio::select! {
                    // A fixed order lets the simulator repeat its runs.
                    biased;
                    answer = self.ask_leader(question.clone()) => answer,
                    () = self.await_successor(asked_id) => Err(RequestError::LeaderChanged),
                };
                match answer {
                    Err(RequestError::NoLeader | RequestError::LeaderChanged) => {}
                    // The connection to the leader may have broken.
                    Err(RequestError::Timeout) if is_remote => {}
                    answer => return answer,
                }
                // Returns once there is a leader that answers.
                match self.linearize().await {
                    Ok(()) | Err(RequestError::LeaderChanged) => {}
                    Err(error) => return Err(error),
                }
            }
        });
        match answer.await {
            Err(RequestError::Timeout) if leader_id() == 0 => Err(RequestError::NoLeader),
            answer => answer,
        }
    }

    /// Returns the remaining time of a lease, and its keys if `with_keys`; `None` if it does not exist.
    ///
    /// # Errors
    /// [`RequestError`]. The caller may try again.
    pub(crate) async fn time_to_live(
        &self,
        lease: i64,
        with_keys: bool,
    ) -> Result<Option<TimeToLive>, RequestError> {
        let mut keys_after = with_keys.then(Bytes::new);
        let mut keys = Vec::new();
        loop {
            let question = Question::TimeToLive { lease, keys_after };
            let mut page = match self.ask_until_answered(question).await? {
                Answer::TimeToLive(Some(page)) => page,
                Answer::TimeToLive(None) => return Ok(None),
                _ => return Err(RequestError::NoLeader),
            };
            let is_full = page.keys.len() >= LEASE_KEYS_MAX;
            keys.append(&mut page.keys);
            keys_after = keys.last().filter(|_| is_full).cloned();
            if keys_after.is_none() {
                return Ok(Some(TimeToLive { keys, ..page }));
            }
        }
    }

    /// Returns the leases that this member has applied, in the order in which they expire.
    ///
    /// # Errors
    /// [`RequestError`]. The caller may try again.
    pub async fn leases(&self) -> Result<Vec<i64>, RequestError> {
        let mut leases = Vec::new();
        let mut after = None;
        loop {
            let id = self.next_id();
            let page = match self.ask_in_time(id, Event::ListLeases { id, after }).await? {
                Reply::Leases(page) => page,
                reply => unexpected(&reply),
            };
            let Some(&(_, last)) = page.last() else { break };
            after = Some(last);
            leases.extend(page);
        }
        leases.sort_unstable();
        Ok(leases.into_iter().map(|(_, lease)| lease).collect())
    }

    /// Checks that `author` has `access` to all keys of the leases, as this member has applied them.
    ///
    /// # Errors
    /// [`RequestError`]: the caller may try again. The inner error is the refusal for the client.
    pub(crate) async fn check_leases(
        &self,
        author: &Author,
        access: Access,
        leases: &[i64],
    ) -> Result<Result<(), AuthError>, RequestError> {
        for page in leases.chunks(LEASES_MAX) {
            let (id, author, leases) = (self.next_id(), author.clone(), page.to_vec());
            match self.ask_in_time(id, Event::CheckLeases { id, author, access, leases }).await? {
                Reply::LeasesChecked(Ok(())) => {}
                Reply::LeasesChecked(refused) => return Ok(refused),
                reply => unexpected(&reply),
            }
        }
        Ok(Ok(()))
    }

    /// Returns a random positive ID for a new lease.
    pub(crate) fn new_lease_id(&self) -> i64 {
        loop {
            let id = scatter(self.shared.next_id.fetch_add(1, Ordering::Relaxed)) >> 1;
            if let Some(id) = i64::try_from(id).ok().filter(|id| *id > 0) {
                return id;
            }
        }
    }

    /// Returns the shortest TTL of a lease, in seconds.
    pub(crate) fn lease_ttl_min_s(&self) -> i64 {
        self.shared.parts.lease_ttl_min_s
    }
}

/// Maps request IDs, which count up from a random start, to distinct numbers without a pattern. This is the
/// finalizer of SplitMix64.
fn scatter(mut word: u64) -> u64 {
    word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::handle::testing::handle;

    #[tokio::test]
    async fn renewal_counts_only_if_its_round_confirms_the_same_leader() {
        let changed = Err(RequestError::LeaderChanged);
        for (term, leader_id, expected) in [(5, 1, Ok(60)), (6, 2, changed), (7, 1, changed)] {
            let handle = handle(None);
            let raft = &handle.status().raft;
            handle.status().member_id.store(1, Ordering::Relaxed);
            raft.leader_id.store(1, Ordering::Relaxed);
            raft.term.store(5, Ordering::Relaxed);
            let owner = async {
                handle.queue().arrival().await;
                let request = handle.queue().take_batch().requests.pop_front().unwrap();
                raft.term.store(term, Ordering::Relaxed);
                raft.leader_id.store(leader_id, Ordering::Relaxed);
                request.waiter.reply.send(Reply::RenewedBatch { ttls_s: vec![Some(60)] }).unwrap();
            };
            let (answer, ()) = tokio::join!(handle.answer(Question::Renew { lease: 7 }), owner);
            assert_eq!(answer, expected.map(|ttl_s| Answer::Renewed { ttl_s }));
        }
    }

    #[test]
    fn lease_clock_runs_while_any_voter_can_forward_renewals() {
        let handle = handle(None);
        let member = |id| Member { id, is_learner: id == 3, ..Member::default() };
        handle.publish_members(vec![member(1), member(2), member(3)], Vec::new());
        assert!(!handle.takes_no_renewals());
        let serving = StoreReport { is_serving: true, ..StoreReport::default() };
        for (id, report, is_paused) in [
            (3, serving, true),
            (2, serving, false),
            (2, StoreReport { is_leaving: true, ..serving }, true),
            (2, StoreReport::default(), true),
        ] {
            handle.note_closed_ports(&BTreeMap::from([(id, report)]));
            assert_eq!(handle.takes_no_renewals(), is_paused, "{id}: {report:?}");
        }
    }
}

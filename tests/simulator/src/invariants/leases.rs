//! The invariants of leases.

use crate::history::leases::{HeldLeases, LeaseHistory};

use super::Violation;

/// How long after its time to live a lease may still exist, in milliseconds. A new leader adds an election
/// timeout, and a slow disk and flusher can delay the revocation.
pub const EXPIRY_DELAY_MS_MAX: u64 = 20_000;

const NO_EARLY_EXPIRY: &str = "no lease ends early";

/// Checks the leases of a member that has applied its log.
///
/// # Errors
/// The first broken invariant.
pub fn check(history: &mut LeaseHistory, held: &HeldLeases) -> Result<(), Violation> {
    for &id in history.leases.keys().filter(|id| !held.leases.contains_key(id)) {
        may_have_ended(history, id)?;
    }
    Violation::check("leases expire", expire(history, held))?;
    Violation::check("leases equal the history", equal_history(history, held))?;
    Violation::check("keys follow their lease", keys_follow_lease(held))
}

/// Checks a lease that does not exist: an acknowledged lease ends only after its time to live, or if a
/// client has asked to revoke it.
///
/// # Errors
/// The violation.
pub fn may_have_ended(history: &LeaseHistory, id: i64) -> Result<(), Violation> {
    one_may_have_ended(history, &[id], 0)
}

/// Checks the refusal of a request for a missing lease: at least one of the leases `ids` that it names
/// may have ended. The request is itself `own_revocations` of the revocations that were sent.
///
/// # Errors
/// The violation.
pub fn one_may_have_ended(
    history: &LeaseHistory,
    ids: &[i64],
    own_revocations: u64,
) -> Result<(), Violation> {
    if ids.iter().any(|id| history.may_have_ended(*id, own_revocations)) {
        return Ok(());
    }
    let records: Vec<_> = ids.iter().map(|id| (id, history.leases.get(id))).collect();
    let text = format!("at {:?} the member is without one of {records:?}", history.now());
    Err(Violation::new(NO_EARLY_EXPIRY, text))
}

/// Checks that the answer to a grant or renewal has the time to live that the client asked for.
///
/// # Errors
/// The violation.
pub fn ttl_is_granted(history: &LeaseHistory, id: i64, ttl_s: i64) -> Result<(), Violation> {
    let granted_s = history.leases.get(&id).map(|lease| lease.ttl_s);
    if granted_s == Some(ttl_s) {
        return Ok(());
    }
    let text = format!("the member answered {ttl_s} s for lease {id}, expected {granted_s:?}");
    Err(Violation::new("leases equal the history", text))
}

/// A lease ends soon after its time to live if no client renews it, on the clock of the member.
fn expire(history: &LeaseHistory, held: &HeldLeases) -> Result<(), String> {
    for (id, lease) in &held.leases {
        let Some(record) = history.leases.get(id).filter(|record| record.pending == 0) else {
            continue;
        };
        let idle_ms = history.now().member_ms.saturating_sub(record.last_renewal_ms);
        if idle_ms > lease.ttl_s.unsigned_abs() * 1000 + EXPIRY_DELAY_MS_MAX {
            return Err(format!(
                "lease {id} exists {idle_ms} ms after the last renewal: {record:?}"
            ));
        }
    }
    Ok(())
}

/// Each lease of a member was granted with its time to live and has not ended before. A lease
/// checkpoint holds less than the time to live.
fn equal_history(history: &mut LeaseHistory, held: &HeldLeases) -> Result<(), String> {
    for (id, lease) in &held.leases {
        let Some(record) = history.leases.get(id) else {
            return Err(format!("no client asked for lease {id}"));
        };
        if record.is_revoked || record.has_ended {
            return Err(format!("lease {id} exists again after its end: {record:?}"));
        }
        if lease.ttl_s != record.ttl_s || !(0..record.ttl_s).contains(&lease.remaining_ttl_s) {
            return Err(format!("lease {id} is {lease:?}, expected {record:?}"));
        }
    }
    for (id, record) in &mut history.leases {
        let has_existed = record.is_granted || record.is_revoked;
        record.has_ended |= has_existed && !held.leases.contains_key(id);
    }
    Ok(())
}

/// The keys of a lease are exactly the live keys that name it. No live key names a lease that has ended,
/// because the end of a lease deletes all its keys.
fn keys_follow_lease(held: &HeldLeases) -> Result<(), String> {
    for (key, id) in &held.lease_of_key {
        match held.leases.get(id) {
            None => return Err(format!("{key:?} names lease {id}, which has ended")),
            Some(lease) if !lease.keys.contains(key) => {
                return Err(format!("{key:?} names lease {id}, which does not have the key"));
            }
            Some(_) => {}
        }
    }
    for (id, lease) in &held.leases {
        let foreign = lease.keys.iter().find(|key| held.lease_of_key.get(*key) != Some(id));
        if let Some(key) = foreign {
            return Err(format!("lease {id} has {key:?}, which does not name it"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::leases::{HeldLease, Moment};

    /// One lease of 10 seconds with one key, granted at 0.
    fn granted() -> (LeaseHistory, HeldLeases) {
        let mut history = LeaseHistory::default();
        history.member_started();
        history.grant_sent(1, 10);
        history.acknowledged(1, Moment::default());
        let lease = HeldLease { ttl_s: 10, remaining_ttl_s: 0, keys: ["k".into()].into() };
        let held =
            HeldLeases { leases: [(1, lease)].into(), lease_of_key: [("k".into(), 1)].into() };
        (history, held)
    }

    #[test]
    fn finds_leases_that_end_early_or_never() {
        let (mut history, held) = granted();
        history.advance(9999, 9999);
        assert!(may_have_ended(&history, 1).is_err());
        let mut revoked = history.clone();
        revoked.revocation_sent(1);
        may_have_ended(&revoked, 1).unwrap();
        history.advance(1, 1);
        may_have_ended(&history, 1).unwrap();
        history.renewal_sent(1);
        history.acknowledged(1, Moment { client_ms: 10_000, member_ms: 10_000 });
        history.advance(9999, 0);
        assert!(may_have_ended(&history, 1).is_err(), "a client renewed the lease");
        history.advance(60_000, 1000);
        assert!(may_have_ended(&history, 1).is_err(), "the member was paused");
        let mut restarted = history.clone();
        restarted.member_started();
        may_have_ended(&restarted, 1).unwrap();
        history.advance(9000, 9000);
        may_have_ended(&history, 1).unwrap();
        history.advance(19_000, 19_000);
        expire(&history, &held).unwrap();
        history.advance(2000, 2000);
        assert!(expire(&history, &held).is_err());
        history.renewal_sent(1);
        expire(&history, &held).unwrap();
    }

    #[test]
    fn finds_refusal_for_lease_that_exists() {
        let (mut history, _) = granted();
        history.advance(9999, 9999);
        assert!(one_may_have_ended(&history, &[1], 0).is_err());
        one_may_have_ended(&history, &[1, 2], 0).unwrap();
        history.revocation_sent(1);
        assert!(one_may_have_ended(&history, &[1], 1).is_err(), "the request is the revocation");
        one_may_have_ended(&history, &[1], 0).unwrap();
        let mut twice = history.clone();
        twice.revocation_sent(1);
        one_may_have_ended(&twice, &[1], 1).unwrap();
        history.advance(1, 1);
        one_may_have_ended(&history, &[1], 1).unwrap();
    }

    #[test]
    fn finds_leases_that_differ_from_history() {
        let (history, held) = granted();
        equal_history(&mut history.clone(), &held).unwrap();
        assert!(equal_history(&mut LeaseHistory::default(), &held).is_err());
        let mut ended = history.clone();
        equal_history(&mut ended, &HeldLeases::default()).unwrap();
        assert!(equal_history(&mut ended, &held).is_err());
        let mut other = held;
        other.leases.get_mut(&1).unwrap().ttl_s = 11;
        assert!(equal_history(&mut history.clone(), &other).is_err());
        assert!(ttl_is_granted(&history, 1, 11).is_err());
    }

    #[test]
    fn finds_keys_and_leases_that_disagree() {
        let (_, held) = granted();
        keys_follow_lease(&held).unwrap();
        let mut without_lease = held.clone();
        without_lease.leases.clear();
        let mut without_key = held.clone();
        without_key.leases.get_mut(&1).unwrap().keys.clear();
        let mut foreign_key = held;
        foreign_key.lease_of_key.clear();
        for wrong in [without_lease, without_key, foreign_key] {
            assert!(keys_follow_lease(&wrong).is_err(), "{wrong:?}");
        }
    }
}

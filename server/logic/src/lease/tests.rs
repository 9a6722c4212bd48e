//! Transcripts of leases, and random sequences against a simple model.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use crate::mvcc::Bounds;

const NO_LEASE: [i64; 0] = [];
const REQUEST: u64 = 9;
const TIMING: Timing = Timing {
    checkpoint_ms: Some(300_000),
    retry_ms: 7000,
    revoking_max: 3,
    bounds: Bounds::lowered_to(usize::MAX),
};

fn lease(id: i64, ttl_s: i64) -> Lease {
    Lease { id, ttl_s, remaining_ttl_s: 0, granted_by: REQUEST }
}

fn grant(id: i64) -> Grant {
    Grant { id, request: REQUEST }
}

fn leading(leases: &[Lease]) -> Deadlines {
    let mut deadlines = Deadlines::new(TIMING);
    deadlines.promote(leases.iter().copied(), 0);
    deadlines
}

fn keys_of(lessor: &Lessor, id: i64) -> Vec<&[u8]> {
    lessor.keys(id, b"").map(AsRef::as_ref).collect()
}

#[test]
fn grant_refuses_zero_duplicates_and_long_ttls() {
    let mut lessor = Lessor::default();
    assert_eq!(lessor.grant(grant(7), 60), Ok(lease(7, 60)));
    assert_eq!(lessor.grant(grant(7), TTL_S_MAX), Err(LeaseError::Exists));
    assert_eq!(lessor.grant(grant(7), TTL_S_MAX + 1), Err(LeaseError::TtlTooLarge));
    assert_eq!(lessor.grant(grant(0), 60), Err(LeaseError::NotFound));
    assert_eq!(lessor.grant(grant(-7), TTL_S_MAX), Ok(lease(-7, TTL_S_MAX)));
    assert_eq!(lessor.revoke(8), Err(LeaseError::NotFound));
    assert_eq!(lessor.size_bytes(), 128);
    assert_eq!(lessor.counts(), LeaseCounts { granted: 2, ..LeaseCounts::default() });
}

#[test]
fn key_belongs_to_lease_of_newest_version() {
    let mut lessor = Lessor::default();
    for id in [1, 2] {
        lessor.grant(grant(id), 60).unwrap();
    }
    for key in ["b", "a", "c"] {
        lessor.reattach(key.into(), 0, 1);
    }
    lessor.reattach("b".into(), 1, 2);
    lessor.reattach("c".into(), 1, 0);
    lessor.reattach("x".into(), 0, 9);
    assert_eq!((keys_of(&lessor, 1), keys_of(&lessor, 2)), (vec![&b"a"[..]], vec![&b"b"[..]]));
    assert!(keys_of(&lessor, 9).is_empty(), "there is no lease 9");
    lessor.reattach("a".into(), 0, 2);
    assert_eq!(lessor.keys(2, b"a").collect::<Vec<_>>(), ["b"], "keys after a");
    assert_eq!(Vec::from_iter(lessor.revoke(2).unwrap()), ["a", "b"]);
    assert!(keys_of(&lessor, 2).is_empty());
}

#[test]
fn changes_are_taken_once() {
    let mut lessor = Lessor::default();
    lessor.grant(grant(1), 60).unwrap();
    lessor.grant(grant(2), 60).unwrap();
    lessor.checkpoint(grant(2), 7);
    lessor.checkpoint(grant(3), 7);
    lessor.revoke(1).unwrap();
    let checkpointed = Lease { remaining_ttl_s: 7, ..lease(2, 60) };
    assert_eq!(lessor.dirty_count(), 2);
    assert_eq!(lessor.take_dirty().collect::<Vec<_>>(), [(1, None), (2, Some(checkpointed))]);
    assert_eq!(lessor.dirty_count(), 0);
    let expected = [
        LeaseChange::Granted(lease(1, 60)),
        LeaseChange::Granted(lease(2, 60)),
        LeaseChange::Checkpointed(checkpointed),
        LeaseChange::Revoked(1),
    ];
    assert_eq!(lessor.take_changes(), expected);
    assert!(lessor.take_changes().is_empty());
}

#[test]
fn lease_expires_after_its_ttl_since_renewal() {
    let mut deadlines = leading(&[]);
    deadlines.granted(lease(1, 2));
    deadlines.tick(1000);
    assert_eq!(deadlines.remaining_ms(1), Some(2000), "time before the first tick does not count");
    deadlines.tick(1999);
    assert_eq!(deadlines.take_expired(), NO_LEASE);
    assert_eq!(deadlines.renew(1), Renewal::Renewed);
    deadlines.tick(500);
    deadlines.tick(1999);
    assert_eq!(deadlines.take_expired(), NO_LEASE);
    deadlines.tick(1);
    assert_eq!(deadlines.renew(1), Renewal::Expired);
    assert_eq!(deadlines.take_expired(), [1]);
    assert_eq!(deadlines.renew(1), Renewal::Expired, "the revocation may be applied at any time");
    assert!(deadlines.revoked(1));
    assert_eq!(deadlines.renew(1), Renewal::NotFound);
}

#[test]
fn revocations_are_bounded_and_retried() {
    let all: Vec<Lease> = (1..=5).map(|id| lease(id, id)).collect();
    let mut deadlines = leading(&all);
    deadlines.tick(10_000);
    assert_eq!(deadlines.take_expired(), [1, 2, 3]);
    assert!(!deadlines.has_expired(), "three revocations are under way");
    assert!(deadlines.revoked(2));
    assert!(deadlines.has_expired());
    assert_eq!(deadlines.take_expired(), [4]);
    deadlines.tick(6999);
    assert_eq!(deadlines.take_expired(), NO_LEASE);
    deadlines.tick(1);
    assert_eq!(deadlines.take_expired(), [1, 3, 4]);
    for id in [1, 3, 4] {
        assert!(deadlines.revoked(id));
    }
    assert_eq!(deadlines.take_expired(), [5]);
}

#[test]
fn new_leader_extends_remaining_time() {
    let mut deadlines = Deadlines::new(TIMING);
    deadlines.tick(50_000);
    let checkpointed = Lease { remaining_ttl_s: 3, ..lease(2, 60) };
    deadlines.promote([lease(1, 60), checkpointed].into_iter(), 1000);
    assert_eq!((deadlines.remaining_ms(1), deadlines.remaining_ms(2)), (Some(61_000), Some(4000)));
    deadlines.demote();
    deadlines.tick(100_000);
    assert_eq!(deadlines.take_expired(), NO_LEASE, "only a leader expires leases");
    assert_eq!(deadlines.renew(1), Renewal::NotFound);
}

#[test]
fn long_leases_are_checkpointed_until_renewed() {
    let mut deadlines = leading(&[lease(1, 1000), lease(2, 300), lease(3, 700)]);
    deadlines.tick(300_000);
    assert_eq!(deadlines.take_checkpoints(10), [(1, 700), (3, 400)], "lease 2 is too short");
    deadlines.checkpoint_applied(1, 700);
    deadlines.checkpoint_applied(3, 400);
    renew_and_clear(&mut deadlines, 3);
    deadlines.tick(1);
    assert_eq!(deadlines.clear_applied(3), Cleared::Done);
    assert_eq!(deadlines.renew(3), Renewal::Renewed);
    deadlines.tick(300_000);
    assert_eq!(deadlines.take_checkpoints(9), [(1, 400)], "rounded up; lease 3 was renewed");
    // No checkpoint is proposed between a renewal and its clear, however long that takes.
    renew_and_clear(&mut deadlines, 1);
    deadlines.tick(300_000);
    assert_eq!(deadlines.take_checkpoints(9), [(3, 400)]);
    deadlines.tick(300_000);
    assert_eq!(deadlines.take_checkpoints(9), [(3, 100)]);
    assert_eq!(deadlines.clear_applied(1), Cleared::Done);
    deadlines.tick(300_000);
    deadlines.tick(300_000);
    assert_eq!(deadlines.take_checkpoints(9), [(1, 700)]);
    // A checkpoint of an earlier leader counts as well.
    renew_and_clear(&mut deadlines, 1);
    assert_eq!(deadlines.clear_applied(1), Cleared::Done);
    deadlines.checkpoint_applied(1, 500);
    assert_eq!(deadlines.renew(1), Renewal::NeedsClear);
    deadlines.revoked(1);
    assert_eq!(deadlines.renew(1), Renewal::NotFound);
}

#[test]
fn checkpoints_can_be_switched_off() {
    let mut deadlines = Deadlines::new(Timing { checkpoint_ms: None, ..TIMING });
    deadlines.promote([lease(1, 1000)].into_iter(), 0);
    deadlines.granted(lease(2, 1000));
    deadlines.tick(900_000);
    assert!(deadlines.take_checkpoints(10).is_empty());
}

/// Renews a lease with a checkpoint, and requests to clear it.
fn renew_and_clear(deadlines: &mut Deadlines, id: i64) {
    assert_eq!(deadlines.renew(id), Renewal::NeedsClear);
    deadlines.clear_requested(id);
}

/// The requests that asked for the first clear timed out, and a later renewal asked for a second one. A checkpoint
/// between the two would undo what the later renewal promises.
#[test]
fn renewal_waits_for_last_clear() {
    let mut deadlines = leading(&[Lease { remaining_ttl_s: 500, ..lease(1, 600) }]);
    deadlines.tick(290_000);
    renew_and_clear(&mut deadlines, 1);
    deadlines.tick(8_000);
    renew_and_clear(&mut deadlines, 1);
    assert_eq!(deadlines.clear_applied(1), Cleared::Pending, "the first clear");
    deadlines.tick(500);
    deadlines.tick(2_500);
    assert_eq!(deadlines.take_checkpoints(10), [], "the second clear is under way");
    assert_eq!(deadlines.clear_applied(1), Cleared::Done, "the second clear");
    assert_eq!(deadlines.renew(1), Renewal::Renewed);
    deadlines.tick(300_000);
    deadlines.tick(300_000);
    assert_eq!(deadlines.take_checkpoints(10).len(), 1);
    renew_and_clear(&mut deadlines, 1);
    assert_eq!(deadlines.clear_applied(1), Cleared::Done, "the third clear");
}

#[test]
fn renewal_waits_for_checkpoint_under_way() {
    let mut deadlines = leading(&[lease(1, 1000)]);
    deadlines.tick(300_000);
    assert_eq!(deadlines.take_checkpoints(10), [(1, 700)]);
    renew_and_clear(&mut deadlines, 1);
    deadlines.checkpoint_applied(1, 700);
    assert_eq!(deadlines.renew(1), Renewal::NeedsClear, "the clear is not applied yet");
    assert_eq!(deadlines.clear_applied(1), Cleared::Done);
    assert_eq!(deadlines.renew(1), Renewal::Renewed);
}

#[test]
fn renewed_leases_are_checked_in_bounded_steps() {
    const COUNT: i64 = 10_000;
    let mut deadlines = Deadlines::new(TIMING);
    deadlines.promote((1..=COUNT).map(|id| lease(id, 1000)), 0);
    for id in 1..COUNT {
        assert_eq!(deadlines.renew(id), Renewal::Renewed);
    }
    deadlines.tick(300_000);
    let found: Vec<_> = (0..20).map(|_| deadlines.take_checkpoints(500).len()).collect();
    assert_eq!((&found[..19], found[19]), (&[0; 19][..], 1), "only the last lease was not renewed");
    deadlines.tick(700_000);
    let mut steps = 0;
    while deadlines.has_expired() {
        let expired = deadlines.take_expired();
        assert!(expired.is_empty() || expired == [COUNT]);
        steps += 1;
    }
    assert_eq!(steps, 3, "a step checks 4000 leases");
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Grant(i64, i64),
    Renew(i64),
    Revoked(i64),
    Tick(u64),
    TakeExpired,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        (1..5_i64, 1..6_i64).prop_map(|(id, ttl_s)| Step::Grant(id, ttl_s)),
        (1..6_i64).prop_map(Step::Renew),
        (1..6_i64).prop_map(Step::Revoked),
        (1..4000_u64).prop_map(Step::Tick),
        Just(Step::TakeExpired),
    ];
    proptest::collection::vec(step, 1..80)
}

/// A lease of the model.
#[derive(Clone, Copy)]
struct Known {
    ttl_ms: u64,
    /// The first tick after the last renewal; `None` before it.
    renewed_ms: Option<u64>,
    is_revoking: bool,
}

impl Known {
    fn has_expired(&self, now_ms: u64) -> bool {
        self.is_revoking || self.renewed_ms.is_some_and(|since_ms| since_ms + self.ttl_ms <= now_ms)
    }
}

proptest! {
    #[test]
    fn leases_expire_as_in_the_model(steps in steps()) {
        let mut deadlines = Deadlines::new(Timing { revoking_max: 1000, ..TIMING });
        deadlines.promote(std::iter::empty(), 0);
        let mut model = BTreeMap::<i64, Known>::new();
        let mut now_ms = 0;
        for step in steps {
            match step {
                Step::Grant(id, ttl_s) => {
                    deadlines.granted(lease(id, ttl_s));
                    let ttl_ms = ttl_s.unsigned_abs() * 1000;
                    model.insert(id, Known { ttl_ms, renewed_ms: None, is_revoking: false });
                }
                Step::Renew(id) => {
                    let expected = match model.get_mut(&id) {
                        None => Renewal::NotFound,
                        Some(known) if known.has_expired(now_ms) => Renewal::Expired,
                        Some(known) => {
                            known.renewed_ms = None;
                            Renewal::Renewed
                        }
                    };
                    prop_assert_eq!(deadlines.renew(id), expected);
                }
                Step::Revoked(id) => {
                    let expected = model.remove(&id).is_some_and(|known| known.is_revoking);
                    prop_assert_eq!(deadlines.revoked(id), expected);
                }
                Step::Tick(elapsed_ms) => {
                    now_ms += elapsed_ms;
                    deadlines.tick(elapsed_ms);
                    for known in model.values_mut() {
                        known.renewed_ms.get_or_insert(now_ms);
                    }
                }
                Step::TakeExpired => {
                    let mut found = BTreeSet::from_iter(deadlines.take_expired());
                    for (id, known) in &mut model {
                        let has_expired = known.has_expired(now_ms);
                        let is_new = has_expired && !known.is_revoking;
                        // A revocation that was proposed before may be proposed again.
                        let is_found = found.remove(id);
                        prop_assert!(is_found || !is_new, "{} has expired", id);
                        prop_assert!(has_expired || !is_found, "{} expires early", id);
                        known.is_revoking = has_expired;
                    }
                    prop_assert!(found.is_empty());
                    prop_assert!(!deadlines.has_expired());
                }
            }
        }
    }
}

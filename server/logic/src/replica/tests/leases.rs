//! Leases on a leader without other members: its proposals, and the renewals that wait for them.

use super::*;
use crate::lease::Grant;
use crate::replica::LEASES_MAX;
use crate::replica::event::TimeToLive;
use crate::state_machine::{ConfChange, ConfChangeKind};

const LEASE_ID: i64 = 7;
/// The lease of [`with_lease`].
const GRANTED: Grant = Grant { id: LEASE_ID, request: 1 };

fn propose(id: u64, request: &pb::InternalRaftRequest) -> Event {
    Event::Propose { id: RequestId(id), command: with_id(encode(request), id) }
}

fn grant(id: u64, lease: i64, ttl: i64) -> Event {
    let lease_grant = Some(pb::LeaseGrantRequest { ttl, id: lease });
    propose(id, &pb::InternalRaftRequest { lease_grant, ..Default::default() })
}

fn put(id: u64, key: &'static str, lease: i64) -> Event {
    let put = Some(pb::PutRequest { key: key.into(), lease, ..Default::default() });
    propose(id, &pb::InternalRaftRequest { put, ..Default::default() })
}

fn renew(id: u64) -> Event {
    Event::Renew { id: RequestId(id), lease: LEASE_ID }
}

fn pass(elapsed_ms: u64) -> Event {
    Event::Tick { elapsed_ms }
}

/// Returns a leader with one lease, which has the keys `a` and `b`.
fn with_lease(ttl_s: i64) -> Lone {
    let mut lone = Lone::leading();
    lone.run([grant(1, LEASE_ID, ttl_s), put(2, "b", LEASE_ID), put(3, "a", LEASE_ID)]);
    let replies = lone.sync();
    assert!(replies.iter().all(|(_, reply)| is_done(reply)), "{replies:?}");
    // The time to live begins with the first tick.
    lone.run([TICK]);
    lone.commands.clear();
    lone
}

fn is_done(reply: &Reply) -> bool {
    matches!(reply, Reply::Committed(Committed { result: Ok(_), .. }))
}

fn renewed(replies: &[(RequestId, Reply)]) -> Vec<(u64, i64)> {
    let ttl = |(id, reply): &(RequestId, Reply)| match reply {
        Reply::Renewed { ttl_s } => (id.0, *ttl_s),
        reply => panic!("{id:?} was answered with {reply:?}"),
    };
    replies.iter().map(ttl).collect()
}

fn time_to_live(lone: &mut Lone) -> Option<TimeToLive> {
    let id = RequestId(99);
    let keys_after = Some(Bytes::new());
    match lone.run([Event::TimeToLive { id, lease: LEASE_ID, keys_after }]).pop() {
        Some((_, Reply::TimeToLive(found))) => found,
        reply => panic!("{reply:?}"),
    }
}

#[test]
fn renewal_needs_no_log_entry() {
    let mut lone = with_lease(60);
    lone.run([pass(50_000)]);
    assert_eq!(time_to_live(&mut lone).unwrap().remaining_ms, 10_000);
    assert_eq!(renewed(&lone.run([renew(4)])), [(4, 60)]);
    lone.run([pass(100)]);
    let expected =
        TimeToLive { ttl_s: 60, remaining_ms: 60_000, keys: vec!["a".into(), "b".into()] };
    assert_eq!(time_to_live(&mut lone), Some(expected));
    let unknown = Event::Renew { id: RequestId(5), lease: 8 };
    assert_eq!(renewed(&lone.run([unknown])), [(5, 0)]);
    assert!(lone.commands.is_empty());
}

#[test]
fn batch_leaves_undecided_what_needs_an_entry() {
    let (checkpointed, expired, alive, missing) = (LEASE_ID, 8, 9, 10);
    let mut lone = with_lease(1000);
    lone.run([grant(4, expired, 60), grant(5, alive, 300)]);
    lone.sync();
    lone.run([pass(1000)]);
    lone.run([pass(299_000)]);
    lone.commands.clear();
    let renew_all = |lone: &mut Lone| {
        let leases = vec![checkpointed, expired, alive, missing];
        match lone.run([Event::RenewBatch { id: RequestId(6), leases }]).pop() {
            Some((_, Reply::RenewedBatch { ttls_s })) => ttls_s,
            reply => panic!("{reply:?}"),
        }
    };
    for _ in 0..2 {
        assert_eq!(renew_all(&mut lone), [None, None, Some(300), None]);
        assert_eq!(lone.commands, [internal::checkpoint([(GRANTED, 0)].into_iter())]);
    }
    assert_eq!(time_to_live(&mut lone).unwrap().remaining_ms, 1_000_000);
    lone.sync();
    assert_eq!(renew_all(&mut lone), [Some(1000), None, Some(300), None]);
}

#[test]
fn expired_lease_is_revoked_before_renewals_are_answered() {
    let mut lone = with_lease(60);
    let revision = lone.replica.view.current_revision();
    assert!(lone.run([pass(60_000)]).is_empty());
    assert_eq!(lone.commands, [internal::expire(GRANTED)]);
    assert!(lone.run([renew(4)]).is_empty(), "the renewal waits until the lease is revoked");
    assert_eq!(renewed(&lone.sync()), [(4, 0)]);
    assert_eq!(lone.replica.view.current_revision(), revision + 1);
    assert_eq!(lone.replica.view.key_count(), 0);
    assert_eq!(time_to_live(&mut lone), None);
    let counts = lone.replica.published().leases;
    assert_eq!((counts.granted, counts.revoked, counts.expired), (1, 1, 1));
}

#[test]
fn revoking_lease_without_keys_keeps_revision() {
    let mut lone = Lone::leading();
    lone.run([grant(1, LEASE_ID, 2)]);
    lone.sync();
    let sizes = lone.replica.published().sizes;
    assert_eq!(sizes.in_use_bytes, 64);
    let revision = lone.replica.view.current_revision();
    lone.run([TICK]);
    lone.run([pass(2000)]);
    lone.sync();
    assert_eq!(lone.replica.lessor().len(), 0);
    assert_eq!(lone.replica.view.current_revision(), revision);
    assert_eq!(lone.replica.published().sizes.in_use_bytes, 0);
}

#[test]
fn renewal_times_out_while_disk_hangs() {
    let mut lone = with_lease(60);
    lone.run([pass(60_000)]);
    lone.run([renew(4)]);
    let replies: Vec<_> = (0..=REQUEST_TICKS).flat_map(|_| lone.run([TICK])).collect();
    assert!(matches!(replies[..], [(RequestId(4), Reply::Failed(RequestError::Timeout))]));
}

#[test]
fn renewal_waits_until_checkpoint_is_cleared() {
    let mut lone = with_lease(1000);
    lone.run([pass(300_000)]);
    assert_eq!(lone.commands, [internal::checkpoint([(GRANTED, 700)].into_iter())]);
    // The checkpoint is not applied yet, but a new leader may find it in the log.
    lone.commands.clear();
    assert!(lone.run([renew(4), renew(5)]).is_empty());
    assert_eq!(
        lone.commands,
        [internal::checkpoint([(GRANTED, 0)].into_iter())],
        "one clear for both renewals"
    );
    assert_eq!(renewed(&lone.sync()), [(4, 1000), (5, 1000)]);
    assert_eq!(lone.replica.lessor().get(LEASE_ID).unwrap().remaining_ttl_s, 0);
    lone.run([TICK]);
    assert_eq!(time_to_live(&mut lone).unwrap().remaining_ms, 1_000_000);
    assert_eq!(renewed(&lone.run([renew(6)])), [(6, 1000)]);
}

/// Returns events after which raft refuses the whole next batch: an uncommitted change of the configuration,
/// and a put that exceeds the limit for uncommitted bytes.
fn events_that_fill_raft(id: u64) -> [Event; 2] {
    let member = Member { id: MEMBER_ID, ..Member::default() };
    let change = ConfChange { id, kind: ConfChangeKind::Update, member }.encode();
    [Event::ProposeConfChange { id: RequestId(id), change }, put_of(id + 1, 64 << 20)]
}

fn is_refused_by_raft(replies: &[(RequestId, Reply)]) -> bool {
    matches!(replies, [(_, Reply::Failed(RequestError::TooManyRequests))])
}

#[test]
fn refused_clear_is_proposed_again() {
    let mut lone = with_lease(1000);
    lone.run([pass(300_000)]);
    lone.sync();
    lone.commands.clear();
    let replies = lone.run(events_that_fill_raft(4).into_iter().chain([renew(6)]));
    assert!(is_refused_by_raft(&replies), "{replies:?}");
    assert_eq!(lone.commands.len(), 1, "the change");
    let replies: Vec<_> = (0..3).flat_map(|_| lone.sync()).collect();
    assert_eq!(lone.commands[1..], [internal::checkpoint([(GRANTED, 0)].into_iter())]);
    let [(RequestId(4), change), renewal] = &replies[..] else { panic!("{replies:?}") };
    assert!(is_done(change));
    assert_eq!(renewed(std::slice::from_ref(renewal)), [(6, 1000)]);
    assert_eq!(renewed(&lone.run([renew(7)])), [(7, 1000)], "no clear is pending");
}

#[test]
fn refused_checkpoint_is_cleared_by_next_renewal() {
    let mut lone = with_lease(1000);
    let replies = lone.run(events_that_fill_raft(4).into_iter().chain([pass(300_000)]));
    assert!(is_refused_by_raft(&replies), "{replies:?}");
    assert_eq!(lone.commands.len(), 1, "the change");
    lone.sync();
    assert!(lone.run([renew(6)]).is_empty(), "the leader does not know that raft refused it");
    assert_eq!(renewed(&lone.sync()), [(6, 1000)]);
    assert_eq!(renewed(&lone.run([renew(7)])), [(7, 1000)]);
}

/// The checkpoint may come from an earlier leader.
#[test]
fn renewal_clears_checkpoint_of_another_leader() {
    let mut lone = with_lease(1000);
    let checkpoint = internal::checkpoint([(GRANTED, 700)].into_iter());
    lone.run([Event::Propose { id: RequestId(4), command: with_id(checkpoint, 4) }]);
    lone.sync();
    lone.commands.clear();
    assert!(lone.run([renew(5)]).is_empty());
    assert_eq!(lone.commands, [internal::checkpoint([(GRANTED, 0)].into_iter())]);
    assert_eq!(renewed(&lone.sync()), [(5, 1000)]);
}

#[test]
fn leases_are_listed_in_pages_by_id() {
    let mut lone = Lone::leading();
    let count = LEASES_MAX as u64 + 1;
    lone.run((1..=count).map(|id| grant(id, i64::try_from(id).unwrap() - 5, 60)));
    let granted = lone.sync().len();
    assert_eq!(granted, 10_000, "one turn applies no more entries");
    assert!(lone.replica.has_work());
    assert_eq!(granted + lone.run([]).len(), LEASES_MAX + 1);
    let mut listed = Vec::new();
    let mut after = None;
    loop {
        let page = match lone.run([Event::ListLeases { id: RequestId(99), after }]).pop() {
            Some((_, Reply::Leases(page))) => page,
            reply => panic!("{reply:?}"),
        };
        assert!(page.len() <= LEASES_MAX);
        let Some(&(_, last)) = page.last() else { break };
        after = Some(last);
        listed.extend(page.into_iter().map(|(_, lease)| lease));
    }
    assert!(listed.is_sorted());
    assert_eq!(listed.len() as u64, count - 1, "the lease with ID 0 was refused");
}

#[test]
fn only_leader_renews_and_revokes_leases() {
    let mut lone = Lone::new();
    let mut effects = Vec::new();
    lone.replica.handle(renew(1), &mut effects).unwrap();
    assert!(matches!(
        effects[..],
        [Effect::Reply { reply: Reply::Failed(RequestError::NoLeader), .. }]
    ));
    lone.run([pass(u64::from(u32::MAX))]);
    assert!(!lone.replica.has_work());
}

#[test]
fn expired_leases_are_revoked_in_limited_batches() {
    let mut lone = Lone::leading();
    let grants = (1..=5000_u64).map(|id| grant(id, i64::try_from(id).unwrap(), 2));
    lone.run(grants);
    lone.sync();
    lone.run([TICK]);
    lone.commands.clear();
    lone.run([pass(2000)]);
    let mut rounds = 0;
    while !lone.replica.lessor().is_empty() {
        assert!(lone.commands.len() <= 2000, "{}", lone.commands.len());
        lone.commands.clear();
        lone.sync();
        assert!(lone.replica.has_work() || lone.replica.lessor().is_empty());
        lone.run([]);
        rounds += 1;
    }
    assert_eq!(rounds, 3);
}

#[test]
fn new_lease_outlives_expired_one_with_same_id() {
    let mut lone = with_lease(2);
    for _ in 0..19 {
        lone.run([pass(100)]);
        lone.sync();
    }
    let lease_revoke = Some(pb::LeaseRevokeRequest { id: LEASE_ID });
    let revoke = propose(10, &pb::InternalRaftRequest { lease_revoke, ..Default::default() });
    lone.commands.clear();
    // The owner thread takes waiting requests first, and then ticks.
    let mut replies = lone.run([revoke, grant(11, LEASE_ID, 600), pass(100)]);
    assert_eq!(lone.commands.last(), Some(&internal::expire(GRANTED)), "after both requests");
    replies.extend((0..3).flat_map(|_| lone.sync()));
    assert!(replies.iter().all(|(_, reply)| is_done(reply)), "{replies:?}");
    assert_eq!(replies.len(), 2);
    assert_eq!(time_to_live(&mut lone).unwrap().ttl_s, 600);
    // A checkpoint of the old lease does not change the new one.
    lone.run([Event::Propose {
        id: RequestId(12),
        command: with_id(internal::checkpoint([(GRANTED, 1)].into_iter()), 12),
    }]);
    lone.sync();
    assert_eq!(lone.replica.lessor().get(LEASE_ID).unwrap().remaining_ttl_s, 0);
}

#[test]
fn paused_clock_neither_expires_nor_checkpoints_a_lease() {
    let ttl_ms = 3 * LEASE.checkpoint_ms.unwrap();
    let mut lone = with_lease(ttl_ms as i64 / 1000);
    // The first checkpoint falls due with the last tick before the pause.
    lone.replica.handle(pass(ttl_ms / 3), &mut Vec::new()).unwrap();
    lone.replica.pause_leases(true);
    lone.run([pass(ttl_ms)]);
    assert!(lone.commands.is_empty());
    lone.replica.pause_leases(false);
    lone.run([pass(2 * ttl_ms / 3)]);
    assert_eq!(lone.commands, [internal::expire(GRANTED)]);
}

#[test]
fn abandoned_command_is_dropped_without_its_neighbours() {
    let mut lone = Lone::leading();
    let proposers = [1, 2, 3].map(|id| (id, Proposer::default()));
    for (id, proposer) in &proposers {
        lone.replica.handle(put(*id, "k", 0), &mut Vec::new()).unwrap();
        lone.replica.set_proposer(RequestId(*id), proposer.clone());
    }
    proposers[1].1.call.end();
    assert!(matches!(lone.run([])[..], [(RequestId(2), Reply::Failed(RequestError::Dropped))]));
    // This command is in the log already.
    proposers[2].1.call.end();
    assert_eq!(lone.sync().iter().filter(|(_, reply)| is_done(reply)).count(), 2);
}

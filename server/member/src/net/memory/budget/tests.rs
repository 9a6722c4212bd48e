//! The choice of the connection that is closed, and the size of an elastic budget.

use super::closing::Standing;
use super::*;

const MIB: usize = 1 << 20;

/// Opens a connection that holds `bytes` in one request, or without any.
fn open(budget: &mut Budget, standing: Standing, bytes: usize) -> Arc<Flags> {
    let flags = Arc::new(Flags::default());
    flags.has_credential.store(standing == Standing::Known, Relaxed);
    let id = budget.open(Arc::clone(&flags), oneshot::channel().0);
    let own = Amount { bytes, ..Amount::default() };
    let request = Amount { requests: 1, ..Amount::default() };
    if standing != Standing::Unused {
        budget.change(id, Amount::default(), request);
    }
    if standing == Standing::Idle {
        budget.change(id, request, Amount::default());
    }
    budget.change(id, Amount::default(), own);
    flags
}

fn is_evicted(flags: &Arc<Flags>) -> bool {
    flags.is_evicted.load(Relaxed)
}

#[test]
fn many_small_connections_cannot_displace_a_client() {
    for (client, crowd) in [
        (Standing::Anonymous, Standing::Unused),
        (Standing::Anonymous, Standing::Idle),
        (Standing::Known, Standing::Anonymous),
    ] {
        let mut budget = Budget::new(16 * MIB);
        let client = open(&mut budget, client, 11 * MIB);
        let crowd: Vec<_> = (0..1000).map(|_| open(&mut budget, crowd, 32 << 10)).collect();
        assert!(!is_evicted(&client));
        assert!(is_evicted(&crowd[0]) && !is_evicted(&crowd[999]), "the oldest goes first");
        assert!(budget.bytes <= 16 * MIB);
    }
}

/// Lets the clients of `crowd` take none of the bytes in their sockets, until they count as stopped.
fn stop(budget: &mut Budget, crowd: &[Arc<Flags>]) {
    crowd.iter().for_each(|flags| flags.has_backlog.store(true, Relaxed));
    for _ in 0..=pace::GRACE_MS / 1000 {
        budget.tick(budget.now_ms + 1000);
    }
}

#[test]
fn client_that_is_stuck_longest_is_closed_before_a_larger_one() {
    for standing in [Standing::Anonymous, Standing::Known] {
        let mut budget = Budget::new(16 * MIB);
        let crowd: Vec<_> = (0..60).map(|_| open(&mut budget, standing, MIB / 4)).collect();
        stop(&mut budget, &crowd[30..]);
        stop(&mut budget, &crowd[..30]);
        assert!(!crowd.iter().any(is_evicted), "no client needs their memory");
        assert!(!is_evicted(&open(&mut budget, standing, 5 * MIB)));
        assert!(crowd[30..].iter().any(is_evicted) && !crowd[..30].iter().any(is_evicted));
        assert!(budget.bytes <= 16 * MIB);
    }
}

#[test]
fn closed_window_does_not_count_while_the_member_does_not_read() {
    let mut budget = Budget::new(16 * MIB);
    let flags = Arc::new(Flags::default());
    let id = budget.open(Arc::clone(&flags), oneshot::channel().0);
    budget.change(id, Amount::default(), Amount { pieces: 1, ..Amount::default() });
    for (is_paused, has_stopped) in [(true, false), (false, true)] {
        flags.is_paused.store(is_paused, Relaxed);
        stop(&mut budget, &[]);
        assert_eq!(budget.connections[&id].pace.has_stopped(), has_stopped);
    }
}

#[test]
fn wait_for_the_thread_counts_only_if_the_connection_runs_meanwhile() {
    for has_had_thread in [false, true] {
        let mut budget = Budget::new(16 * MIB);
        let flags = Arc::new(Flags::default());
        let id = budget.open(Arc::clone(&flags), oneshot::channel().0);
        budget.change(id, Amount::default(), Amount { pieces: 1, ..Amount::default() });
        flags.waits_for_thread.store(true, Relaxed);
        for second in 1..=60 {
            flags.has_had_thread.store(has_had_thread, Relaxed);
            budget.tick(second * 1000);
        }
        assert_eq!(budget.connections[&id].pace.has_stopped(), has_had_thread);

        flags.waits_for_thread.store(false, Relaxed);
        stop(&mut budget, &[]);
        assert!(budget.connections[&id].pace.has_stopped());
    }
}

/// Each stranger pipelines tiny requests and reads nothing, and none lives long enough to count as stopped.
#[test]
fn sockets_that_fill_without_reservations_neither_fill_the_pool_nor_displace_a_client() {
    let mut budget = Budget::new(64 * MIB);
    let client = open(&mut budget, Standing::Known, 2 * MIB);
    for _ in 0..1000 {
        let id = budget.open(Arc::default(), oneshot::channel().0);
        let full =
            Amount { bytes: 40 << 10, socket_bytes: 420 << 10, requests: 1, calls: 0, pieces: 1 };
        budget.change(id, Amount::default(), full);
        assert!(budget.pools.bytes(Pool::Send) < 9 * MIB);
    }
    assert!(!is_evicted(&client));
}

#[test]
fn newcomer_displaces_smaller_strangers() {
    for standing in [Standing::Unused, Standing::Anonymous] {
        let mut budget = Budget::for_probes(MIB, MIB / 8);
        let crowd: Vec<_> = (0..256).map(|_| open(&mut budget, standing, 4 << 10)).collect();
        assert!(!is_evicted(&open(&mut budget, standing, 100 << 10)));
        assert!(is_evicted(&crowd[0]));
    }
}

#[test]
fn burst_cannot_outrun_its_evictions() {
    let mut budget = Budget::new(16 * MIB);
    let is_admitted = |_: &_| !is_evicted(&open(&mut budget, Standing::Unused, MIB));
    let admitted = (0..1000).filter(is_admitted).count();
    assert!((16..40).contains(&admitted), "{admitted}");
    assert!(!is_evicted(&open(&mut budget, Standing::Anonymous, MIB / 3)));
    assert!(!is_evicted(&open(&mut budget, Standing::Known, 2 * MIB)));

    for (id, bytes) in budget.evicted.bytes_by_id.clone() {
        budget.change(id, Amount { bytes, ..Amount::default() }, Amount::default());
    }
    assert_eq!((budget.evicted.bytes_by_id.len(), budget.evicted.bytes), (0, 0));
    assert!(!is_evicted(&open(&mut budget, Standing::Anonymous, 2 * MIB)));
}

#[test]
fn elastic_budget_takes_only_free_memory() {
    thread_local!(static USED_BYTES: std::cell::Cell<usize> = const { std::cell::Cell::new(0) });
    let free_bytes = |limit_bytes: usize| limit_bytes.saturating_sub(USED_BYTES.get());
    for (other_mib, admitted_mib) in [(0, 96), (40, 72), (70, 42), (120, 32)] {
        let mut budget = Budget::elastic(128 * MIB, || None, free_bytes);
        let mut crowd = Vec::new();
        while !crowd.iter().take(1).any(is_evicted) {
            USED_BYTES.set(other_mib * MIB + budget.bytes);
            crowd.push(open(&mut budget, Standing::Anonymous, 32 << 10));
        }
        assert_eq!((budget.bytes + MIB / 2) / MIB, admitted_mib);

        // The keys grow while the connections are quiet.
        USED_BYTES.set(128 * MIB);
        budget.measure();
        assert_eq!((budget.bytes + MIB / 2) / MIB, (admitted_mib - 16).max(32));
    }
}

#[test]
fn elastic_budget_follows_the_limit() {
    thread_local!(static LIMIT_BYTES: std::cell::Cell<usize> = const { std::cell::Cell::new(0) });
    let mut budget = Budget::elastic(64 * MIB, || Some(LIMIT_BYTES.get()), |_| 0);
    LIMIT_BYTES.set(2048 * MIB);
    let small = open(&mut budget, Standing::Known, MIB);
    let large = open(&mut budget, Standing::Known, 500 * MIB);
    budget.measure();
    assert!(!is_evicted(&large));

    LIMIT_BYTES.set(64 * MIB);
    budget.measure();
    assert!(is_evicted(&large) && !is_evicted(&small));
    assert_eq!(budget.assured_bytes(), 16 * MIB);
}

#[test]
fn greedy_client_loses_before_few_small_ones() {
    let mut budget = Budget::new(16 * MIB);
    let others = [Standing::Unused, Standing::Idle, Standing::Anonymous, Standing::Known]
        .map(|standing| open(&mut budget, standing, MIB));
    assert!(is_evicted(&open(&mut budget, Standing::Known, 13 * MIB)));
    assert!(!others.iter().any(is_evicted));
}

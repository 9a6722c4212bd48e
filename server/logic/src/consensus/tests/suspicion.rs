//! Elections after a suspected exit of the leader. No test here lets a tick pass before the next leader is due.

use super::cluster::Cluster;

/// Returns a cluster with its leader and its followers.
fn led(size: u64, seed: u64) -> (Cluster, u64, Vec<u64>) {
    let mut cluster = Cluster::new(size, seed);
    let leader = cluster.elect();
    let mut followers = Vec::from_iter((1..=size).filter(|id| *id != leader));
    cluster.rng.shuffle(&mut followers);
    (cluster, leader, followers)
}

#[test]
fn suspecting_quorum_elects_without_a_timeout() {
    for (size, seed) in (0..200).map(|seed| (3 + seed % 2 * 2, seed)) {
        let (mut cluster, leader, followers) = led(size, seed);
        let term = cluster.node(leader).soft_state().term;
        // Some followers lack the last entry.
        cluster.propose(leader, 1).unwrap();
        cluster.isolated = followers.iter().copied().filter(|_| cluster.rng.bool()).collect();
        cluster.settle();
        cluster.isolated.clear();
        cluster.crash(leader);
        for id in followers {
            cluster.suspect(id, leader);
            if cluster.rng.bool() {
                cluster.settle();
            }
        }
        cluster.settle();
        let successor = cluster.leader().unwrap_or_else(|| panic!("{size} members, seed {seed}"));
        assert_eq!(cluster.node(successor).soft_state().term, term + 1);
    }
}

#[test]
fn suspicions_at_different_times_depose_no_leader() {
    let (mut cluster, leader, followers) = led(3, 1);
    let before = cluster.node(leader).soft_state();
    for id in followers.iter().cycle().take(20) {
        cluster.suspect(*id, leader);
        cluster.settle();
        // The heartbeat ends the suspicion.
        cluster.tick(leader);
        cluster.settle();
        assert_eq!(cluster.node(*id).soft_state().leader_id, leader);
    }
    assert_eq!(cluster.node(leader).soft_state(), before);
}

#[test]
fn exit_of_a_follower_starts_no_election() {
    let (mut cluster, leader, followers) = led(3, 1);
    cluster.suspect(followers[0], followers[1]);
    cluster.suspect(leader, followers[1]);
    assert!(cluster.network.is_empty());
}

//! The messages that one write needs, and the bytes that a slow link gets.

use std::collections::VecDeque;

use bytes::Bytes;

use super::super::*;
use super::cluster::Cluster;

/// Delivers the messages that `is_delivered` chooses, until none is left. Returns their kinds.
fn run(cluster: &mut Cluster, is_delivered: impl Fn(&Message) -> bool) -> Vec<MessageKind> {
    let mut kinds = Vec::new();
    loop {
        for id in cluster.up() {
            cluster.persist(id, usize::MAX);
            cluster.apply(id, usize::MAX);
        }
        if cluster.network.is_empty() {
            return kinds;
        }
        for bytes in std::mem::take(&mut cluster.network) {
            let message = Message::decode(bytes.clone()).unwrap();
            if is_delivered(&message) {
                kinds.push(message.kind());
                cluster.deliver_this(bytes);
            }
        }
    }
}

#[test]
fn commit_index_gets_no_response() {
    use MessageKind::{Append, AppendResponse};
    let mut cluster = Cluster::new(3, 1);
    let leader = cluster.elect();
    cluster.propose(leader, 1).unwrap();
    let kinds = run(&mut cluster, |_| true);
    assert_eq!(kinds, [Append, Append, AppendResponse, AppendResponse, Append, Append]);
    let committed = cluster.node(leader).commit_index();
    assert!(cluster.members.values().all(|member| member.applied == committed));
}

#[test]
fn lost_acknowledgement_is_repeated_after_a_heartbeat() {
    let mut cluster = Cluster::new(3, 1);
    let leader = cluster.elect();
    let follower = leader % 3 + 1;
    cluster.propose(leader, 1).unwrap();
    run(&mut cluster, |message| message.from() != follower);
    let committed = cluster.node(leader).commit_index();
    assert_eq!(cluster.node(leader).matched_index(follower), Some(committed - 1));

    cluster.tick(leader);
    cluster.settle();
    assert_eq!(cluster.node(leader).matched_index(follower), Some(committed));
}

/// A follower lacks 24 MB. Its appends pass a link of 5 Mbit/s, and everything else arrives at once.
#[test]
fn slow_link_gets_each_entry_once() {
    const BYTES_PER_TICK: usize = 62_500;
    const MISSED_BYTES: usize = 24_000_000;
    // The link may lose everything that is on its way at one tick.
    for lost_at in [Some(60), Some(3), None].into_iter().take(quorate_seeds::batch(3) as usize) {
        let mut cluster = Cluster::new(3, 1);
        let leader = cluster.elect();
        let follower = leader % 3 + 1;
        cluster.isolated = vec![follower];
        cluster.node(leader).propose(vec![Bytes::from(vec![0; 100_000]); 240]).unwrap();
        cluster.tick(leader);
        cluster.settle();
        cluster.isolated.clear();

        let mut link = VecDeque::<Bytes>::new();
        let (mut ticks, mut credit_bytes) = (0, 0);
        while cluster.members[&follower].applied < cluster.members[&leader].applied {
            ticks += 1;
            assert!(ticks < MISSED_BYTES / BYTES_PER_TICK * 11 / 10, "{lost_at:?}");
            cluster.up().into_iter().for_each(|id| cluster.tick(id));
            credit_bytes = if link.is_empty() { 0 } else { credit_bytes + BYTES_PER_TICK };
            while let Some(append) = link.pop_front_if(|append| append.len() <= credit_bytes) {
                credit_bytes -= append.len();
                cluster.deliver_this(append);
            }
            let appends = std::cell::RefCell::new(&mut link);
            run(&mut cluster, |message| {
                let is_slow = message.to() == follower && message.kind() == MessageKind::Append;
                appends.borrow_mut().extend(is_slow.then(|| message.encode()));
                !is_slow
            });
            assert!(link.iter().map(Bytes::len).sum::<usize>() < 14 << 20);
            if lost_at == Some(ticks) {
                link.clear();
            }
        }
        assert_eq!(cluster.leader(), Some(leader));
    }
}

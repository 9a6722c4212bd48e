//! The messages that one write needs.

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

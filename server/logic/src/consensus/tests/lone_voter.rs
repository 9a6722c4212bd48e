//! A cluster with one voter: it commits with few steps, but never before its disk has the entries.

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::raftpb::ConfChangeType;
use raft::eraftpb;

use super::super::*;
use super::cluster::{Cluster, Disk};

/// Returns a cluster of one member, which leads.
fn lone() -> Cluster {
    let mut cluster = Cluster::new(1, 1);
    cluster.settle();
    cluster.node(1).campaign();
    cluster.take(1);
    cluster.settle();
    cluster
}

#[test]
fn lone_voter_leads_without_waiting() {
    let mut cluster = lone();
    assert!(cluster.node(1).is_leader());
    let status = cluster.node(1).status();
    assert_eq!(status.soft_state, SoftState { term: 2, leader_id: 1, is_leader: true });
    assert_eq!((status.commit_index, status.applied_index, status.last_index), (2, 2, 2));
    assert_eq!(status.conf_state, ConfState { voters: vec![1], learners: vec![] });
}

#[test]
fn lone_voter_commits_only_entries_on_its_disk() {
    let mut cluster = lone();
    let node = cluster.node(1);
    let mut syncs = Vec::new();
    for command in ["a", "b", "c"] {
        node.propose(vec![command.into()]).unwrap();
        let ready = node.take_ready().unwrap();
        assert_eq!(ready.entries.len(), 1);
        assert_eq!((ready.committed, ready.hard_state), (vec![], None), "nothing but a write");
        assert_eq!(node.take_ready(), None);
        syncs.push(ready.sync.unwrap());
        for _ in 0..50 {
            node.tick(); // Time alone must not commit the entry.
        }
        assert!(node.take_ready().is_none_or(|ready| ready.committed.is_empty()));
    }
    let data = |ready: Ready| ready.committed.into_iter().map(|e| e.data).collect::<Vec<_>>();
    node.persisted(syncs[1]);
    let ready = node.take_ready().unwrap();
    assert_eq!((ready.sync, ready.hard_state.unwrap().commit), (None, 4), "no sync for a commit");
    assert_eq!(data(ready), ["a", "b"]);
    node.persisted(syncs[1]); // Repeated and late reports change nothing.
    node.persisted(syncs[0]);
    assert_eq!(node.take_ready(), None);
    node.persisted(syncs[2]);
    assert_eq!(data(node.take_ready().unwrap()), ["c"]);
    assert_eq!(node.take_ready(), None);
}

#[test]
fn one_ready_commits_and_writes_next_batch() {
    let mut cluster = lone();
    let node = cluster.node(1);
    node.propose(vec!["a".into(); 100]).unwrap();
    let first = node.take_ready().unwrap();
    assert_eq!(first.entries.len(), 100);
    node.propose(vec!["b".into(); 50]).unwrap();
    node.persisted(first.sync.unwrap());
    let second = node.take_ready().unwrap();
    assert_eq!((second.committed.len(), second.entries.len()), (100, 50));
    assert!(second.sync.is_some());
}

#[test]
fn lone_voter_answers_read_index_at_once() {
    let mut cluster = lone();
    let node = cluster.node(1);
    node.read_index(b"r").unwrap();
    let context = Bytes::from_static(b"r");
    assert_eq!(node.take_ready().unwrap().read_states, [ReadState { context, index: 2 }]);
    assert_eq!(node.read_index(b""), Err(ReadIndexError::EmptyContext));
}

#[test]
fn proposals_need_a_leader_and_reads_a_commit() {
    let mut cluster = Cluster::new(1, 1);
    assert_eq!(cluster.propose(1, 1), Err(ProposeError::NoLeader));
    assert_eq!(cluster.node(1).read_index(b"r"), Err(ReadIndexError::NoLeader));
    cluster.node(1).campaign();
    assert!(!cluster.node(1).is_leader(), "the configuration is not applied yet");
    cluster.settle();
    cluster.node(1).campaign();
    assert!(cluster.node(1).is_leader());
    cluster.read(1);
    assert_eq!(
        cluster.reads_answered, 0,
        "the leader does not know yet which entries are committed"
    );
    cluster.settle();
    assert_eq!(cluster.reads_answered, 1);
}

#[test]
fn lone_voter_persists_new_term_before_sending_it() {
    let mut cluster = lone();
    cluster.fixed = false;
    cluster.add(2, Disk::default());
    cluster.change(1, ConfChangeType::ConfChangeAddLearnerNode, 2).unwrap();
    cluster.settle();
    cluster.flush(1);
    cluster.crash(1);
    cluster.start(1);
    cluster.settle();

    let node = cluster.node(1);
    node.campaign();
    let ready = node.take_ready().unwrap();
    assert!(node.is_leader() && ready.hard_state.unwrap().term == 3);
    node.propose(vec!["a".into()]).unwrap();
    let next = node.take_ready().unwrap();
    assert_eq!((ready.messages.len(), next.messages.len()), (0, 0));
    node.persisted(ready.sync.unwrap());
    assert!(!node.take_ready().unwrap().messages.is_empty());
    // The term is on disk now, so further messages leave at once.
    node.tick();
    assert!(!node.take_ready().unwrap().messages.is_empty());
}

/// The other voter removes itself while an entry is not on the disk of the remaining voter yet.
#[test]
fn last_voter_does_not_lead_with_unpersisted_entries() {
    type Input = fn(&mut Consensus);
    let inputs: [Input; 3] = [Consensus::tick, Consensus::campaign, |node| {
        let mut message = eraftpb::Message { from: 2, to: 1, term: 2, ..Default::default() };
        message.set_msg_type(eraftpb::MessageType::MsgTimeoutNow);
        node.step(Message::decode(message.encode_to_vec().into()).unwrap()).unwrap();
    }];
    for input in inputs {
        let mut cluster = Cluster::new(2, 1);
        cluster.fixed = false;
        cluster.settle();
        cluster.node(2).campaign();
        cluster.elect();
        assert!(cluster.node(2).is_leader());
        cluster.change(2, ConfChangeType::ConfChangeRemoveNode, 2).unwrap();
        cluster.propose(2, 1).unwrap();
        while cluster.members[&1].conf_state.voters != [1] {
            cluster.persist(2, 9);
            cluster.apply(2, 9);
            for message in std::mem::take(&mut cluster.network) {
                cluster.deliver_this(message);
            }
            // Writes only the entry with the change, which commits it.
            if cluster.node(1).status().persisted_index == 3 {
                cluster.persist(1, 1);
            }
            cluster.apply(1, 9);
        }
        let Status { persisted_index, last_index, .. } = cluster.node(1).status();
        assert_eq!((persisted_index, last_index), (4, 5));
        for _ in 0..100 {
            input(cluster.node(1));
            cluster.take(1);
            assert!(!cluster.node(1).is_leader());
        }
        cluster.persist(1, 9);
        for _ in 0..100 {
            input(cluster.node(1));
            cluster.take(1);
        }
        assert!(cluster.node(1).is_leader());
    }
}

#[test]
fn member_without_vote_never_campaigns() {
    let mut node = Consensus::new(Config::new(9, 1), Recovered::default()).unwrap();
    for _ in 0..100 {
        node.campaign();
        node.tick();
        assert_eq!(node.take_ready(), None);
    }
}

#[test]
fn committed_entries_survive_crashes() {
    for seed in quorate_seeds::seeds(50) {
        let mut cluster = Cluster::new(1, seed);
        for _ in 0..20 {
            cluster.settle();
            cluster.node(1).campaign();
            for _ in 0..10 {
                let _ = cluster.propose(1, 3);
                let count = cluster.rng.usize(..3);
                cluster.persist(1, count);
                cluster.apply(1, count);
            }
            cluster.flush(1);
            cluster.crash(1); // After the restart the cluster compares its entries with the history.
            cluster.start(1);
        }
        assert!(cluster.history.len() > 100);
    }
}

#[test]
fn proposals_beyond_uncommitted_limit_are_refused() {
    let mut config = Config::new(1, 1);
    config.uncommitted_bytes_max = 1 << 20;
    let mut disk = Disk::new(&[1]);
    disk.applied = 1;
    disk.conf_state.voters = vec![1];
    let mut node = Consensus::new(config, disk.recovered()).unwrap();
    node.campaign();
    let large = Bytes::from(vec![0; 600 << 10]);
    assert_eq!(node.propose(vec![large.clone()]), Ok(()));
    assert_eq!(node.propose(vec![large.clone()]), Err(ProposeError::TooMuchUncommitted));
    let sync = node.take_ready().unwrap().sync.unwrap();
    node.persisted(sync);
    let committed = node.take_ready().unwrap().committed;
    assert_eq!(committed.len(), 2);
    assert_eq!(node.propose(vec![large]), Ok(()));
}

#[test]
fn unapplied_entries_are_never_trimmed() {
    let mut cluster = Cluster::new(1, 1);
    cluster.start(1);
    cluster.settle();
    cluster.node(1).campaign();
    cluster.take(1);
    cluster.settle();
    cluster.propose(1, 5).unwrap();
    cluster.persist(1, 9);
    cluster.propose(1, 5).unwrap();
    for applied in 2..7 {
        cluster.node(1).trim(u64::MAX, 0);
        let status = cluster.node(1).status();
        assert_eq!(
            (status.applied_index, status.commit_index, status.last_index),
            (applied, 7, 12)
        );
        // Raft still needs the unapplied entries, to pass them to the state machine.
        assert!(cluster.node(1).log_bytes() as u64 >= (12 - applied) * 88);
        cluster.apply(1, 1);
    }
}

#[test]
fn trimming_keeps_log_within_limit() {
    let mut disk = Disk::new(&[1]);
    disk.applied = 1;
    disk.conf_state.voters = vec![1];
    let mut node = Consensus::new(Config::new(1, 1), disk.recovered()).unwrap();
    node.campaign();
    for _ in 0..100 {
        node.propose(vec![Bytes::from(vec![0; 100 << 10])]).unwrap();
        while let Some(ready) = node.take_ready() {
            if let Some(entry) = ready.committed.last() {
                node.applied(entry.index);
            }
            if let Some(sync) = ready.sync {
                node.persisted(sync);
            }
        }
        let index = node.status().applied_index;
        node.trim(index, 1 << 20);
        assert!(node.log_bytes() <= 1 << 20);
    }
    assert!(node.log_bytes() > 900 << 10, "entries within the limit are kept");
    assert_eq!(node.status().applied_index, 102);
}

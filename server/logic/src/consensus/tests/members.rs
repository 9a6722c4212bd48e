//! Several members without random faults: elections, lagging members, configuration changes and leadership
//! transfers.

use quorate_proto::raftpb::ConfChangeType;

use super::super::*;
use super::cluster::{Cluster, Disk};

#[test]
fn proposals_of_any_member_are_committed() {
    for size in [3, 5] {
        let mut cluster = Cluster::new(size, 5);
        let leader = cluster.elect();
        for id in 1..=size {
            cluster.propose(id, 10).unwrap();
            cluster.read(id);
        }
        cluster.settle();
        // The entries of the bootstrap, the empty entry of the leader, and the commands.
        let total = size + 1 + 10 * size;
        assert_eq!(cluster.history.len() as u64, total);
        assert!(cluster.members.values().all(|member| member.applied == total));
        assert_eq!(cluster.reads_answered as u64, size);
        assert!(cluster.node(leader).is_leader());
    }
}

#[test]
fn reads_share_heartbeats_or_need_none() {
    let heartbeats = |size, readers: fn(u64) -> Vec<u64>| {
        let mut cluster = Cluster::new(size, 5);
        let readers = readers(cluster.elect());
        cluster.trace.clear();
        readers.iter().for_each(|id| cluster.read(*id));
        cluster.settle();
        assert_eq!(cluster.reads_answered, readers.len(), "{}", cluster.trace);
        cluster.trace.matches("MsgHeartbeat,").count()
    };
    let all = |leader| vec![leader, 1, 2, 3, 1, 2, 3, 1, 2, 3];
    assert_eq!(
        heartbeats(5, all),
        8,
        "the first read starts a round, and the others share the next one"
    );
    let followers = |leader| (1..=3).filter(|id| *id != leader).collect();
    assert_eq!(heartbeats(3, followers), 0, "a follower and the leader are a quorum");
}

/// Members of release 0.1 repeat a question with the same context.
#[test]
fn late_heartbeat_responses_confirm_no_newer_read() {
    let mut cluster = Cluster::new(5, 5);
    let deposed = cluster.elect();
    let follower = deposed % 5 + 1;
    cluster.read(follower);
    let question = cluster.network.pop().unwrap();
    cluster.deliver_this(question.clone());
    for heartbeat in std::mem::take(&mut cluster.network) {
        cluster.deliver_this(heartbeat);
    }
    let late_responses = std::mem::take(&mut cluster.network);
    assert_eq!(late_responses.len(), 4);

    cluster.isolated = vec![deposed];
    while cluster.leader() == Some(deposed) {
        (1..=5).filter(|id| *id != deposed).for_each(|id| cluster.tick(id));
        cluster.settle();
    }
    cluster.isolated.clear();

    cluster.read(deposed);
    cluster.deliver_this(question);
    late_responses.into_iter().for_each(|response| cluster.deliver_this(response));
    assert!(cluster.node(deposed).is_leader());
    assert_eq!(cluster.reads_answered, 0);
}

#[test]
fn responses_wait_for_disk_but_appends_do_not() {
    let mut cluster = Cluster::new(3, 5);
    let leader = cluster.elect();
    let follower = if leader == 1 { 2 } else { 1 };
    cluster.node(leader).propose(vec!["a".into()]).unwrap();
    let ready = cluster.node(leader).take_ready().unwrap();
    assert!(ready.sync.is_some());
    let appends = ready.messages;
    assert_eq!(appends.iter().map(Message::kind).collect::<Vec<_>>(), [MessageKind::Append; 2]);

    let append = appends.into_iter().find(|message| message.to() == follower).unwrap();
    let node = cluster.node(follower);
    node.step(append).unwrap();
    let ready = node.take_ready().unwrap();
    assert_eq!((ready.messages.len(), ready.entries.len()), (0, 1));
    // The response waits until the entry is on disk.
    node.persisted(ready.sync.unwrap());
    let answers = node.take_ready().unwrap().messages;
    assert_eq!(
        answers.iter().map(Message::kind).collect::<Vec<_>>(),
        [MessageKind::AppendResponse]
    );

    // A quorum has the entry, but the disk of the leader does not: the leader must not apply it yet.
    let node = cluster.node(leader);
    node.step(answers.into_iter().next().unwrap()).unwrap();
    assert!(node.take_ready().is_none_or(|ready| ready.committed.is_empty()));
}

#[test]
fn restarted_member_catches_up() {
    let mut cluster = Cluster::new(3, 8);
    let leader = cluster.elect();
    let away = if leader == 1 { 2 } else { 1 };
    cluster.crash(away);
    cluster.propose(leader, 3_000).unwrap();
    cluster.settle();
    assert_eq!(cluster.history.len(), 3_004);
    let matched = |cluster: &mut Cluster, id| {
        let progress = cluster.node(id).status().progress;
        progress.iter().map(|member| member.matched_index).collect::<Vec<_>>()
    };
    let mut expected = [3_004; 3];
    expected[away as usize - 1] = 4;
    assert_eq!(matched(&mut cluster, leader), expected);
    cluster.start(away);
    cluster.elect();
    cluster.settle();
    assert_eq!(cluster.members[&away].applied, 3_004);
    assert_eq!(matched(&mut cluster, leader), [3_004; 3]);
    assert_eq!(matched(&mut cluster, away), [0; 0]);
}

#[test]
fn leader_without_quorum_steps_down() {
    let mut cluster = Cluster::new(3, 8);
    let leader = cluster.elect();
    cluster.isolated = vec![leader];
    for _ in 0..25 {
        cluster.tick(leader);
        cluster.settle();
    }
    assert!(!cluster.node(leader).is_leader());
    // Without answers to its pre-votes the member stays in its term. So it cannot depose the new leader when
    // it comes back.
    let term = cluster.node(leader).soft_state().term;
    for _ in 0..200 {
        cluster.tick_all();
        cluster.settle();
    }
    assert_eq!(cluster.node(leader).soft_state().term, term);
}

#[test]
fn leadership_moves_to_named_voter() {
    let mut cluster = Cluster::new(3, 3);
    let leader = cluster.elect();
    let target = if leader == 1 { 2 } else { 1 };
    assert_eq!(cluster.node(target).transfer_leader(leader), Err(TransferError::NotLeader));
    assert_eq!(cluster.node(leader).transfer_leader(9), Err(TransferError::NotVoter(9)));
    assert_eq!(cluster.node(leader).transfer_leader(leader), Ok(()));
    cluster.node(leader).transfer_leader(target).unwrap();
    assert_eq!(cluster.propose(leader, 1), Err(ProposeError::Transferring));
    cluster.settle();
    assert!(cluster.node(target).is_leader() && !cluster.node(leader).is_leader());
    cluster.propose(leader, 1).unwrap();
    cluster.settle();
    assert_eq!(cluster.history.len(), 3 + 2 + 1);
}

#[test]
fn lost_transfer_is_repeated() {
    let mut cluster = Cluster::new(3, 3);
    let leader = cluster.elect();
    let target = if leader == 1 { 2 } else { 1 };
    cluster.isolated = vec![leader];
    cluster.node(leader).transfer_leader(target).unwrap();
    cluster.settle();
    cluster.isolated.clear();
    cluster.tick(leader);
    cluster.settle();
    assert!(cluster.node(target).is_leader());
}

#[test]
fn learner_is_added_promoted_and_removed() {
    let mut cluster = Cluster::new(3, 4);
    cluster.fixed = false;
    let leader = cluster.elect();
    cluster.add(4, Disk::default());
    let conf_state = |cluster: &Cluster| {
        let states: Vec<_> = cluster.members.values().map(|m| m.conf_state.clone()).collect();
        assert!(states.iter().all(|state| *state == states[0]), "{states:?}");
        (states[0].voters.clone(), states[0].learners.clone())
    };
    for (kind, voters, learners) in [
        (ConfChangeType::ConfChangeAddLearnerNode, vec![1, 2, 3], vec![4]),
        (ConfChangeType::ConfChangeUpdateNode, vec![1, 2, 3], vec![4]),
        (ConfChangeType::ConfChangeAddNode, vec![1, 2, 3, 4], vec![]),
    ] {
        cluster.change(leader, kind, 4).unwrap();
        cluster.settle();
        assert_eq!(conf_state(&cluster), (voters, learners));
    }
    cluster.change(leader, ConfChangeType::ConfChangeRemoveNode, 4).unwrap();
    cluster.settle();
    assert_eq!(cluster.members[&leader].conf_state.voters, [1, 2, 3]);
}

#[test]
fn only_one_configuration_change_is_pending() {
    let mut cluster = Cluster::new(3, 4);
    cluster.fixed = false;
    let leader = cluster.elect();
    let follower = if leader == 1 { 2 } else { 1 };
    let kind = ConfChangeType::ConfChangeAddLearnerNode;
    cluster.change(leader, kind, 4).unwrap();
    assert_eq!(cluster.change(leader, kind, 5), Err(ProposeError::ConfChangePending));
    // A follower does not see the pending change. The leader turns its proposal into an empty entry.
    cluster.change(follower, kind, 6).unwrap();
    cluster.settle();
    let last = cluster.history.values().last().unwrap();
    assert_eq!((last.kind, last.data.len()), (EntryKind::Normal, 0));
    assert_eq!(cluster.members[&leader].conf_state.learners, [4]);
}

#[test]
fn removed_leader_steps_down_for_good() {
    for seed in quorate_seeds::seeds(5) {
        let mut cluster = Cluster::new(3, seed);
        cluster.fixed = false;
        let leader = cluster.elect();
        cluster.propose(leader, 5).unwrap();
        cluster.change(leader, ConfChangeType::ConfChangeRemoveNode, leader).unwrap();
        cluster.settle();
        assert!(!cluster.node(leader).is_leader());
        for _ in 0..100 {
            cluster.tick(leader); // A removed member must not campaign.
            cluster.settle();
        }
        assert_eq!(cluster.leader(), None);
        cluster.crash(leader);
        let target = cluster.elect();
        cluster.propose(target, 1).unwrap();
        cluster.settle();
        assert_eq!(cluster.members[&target].conf_state.voters.len(), 2);
        assert_eq!(cluster.members[&target].applied, 3 + 1 + 5 + 1 + 1 + 1);
    }
}

#[test]
fn removing_the_last_voter_is_an_error() {
    let mut cluster = Cluster::new(1, 1);
    cluster.settle();
    let change = Entry {
        index: 2,
        term: 2,
        kind: EntryKind::ConfChange,
        data: b"\x10\x01\x18\x01"[..].into(), // Remove member 1.
    };
    assert_eq!(cluster.node(1).apply_conf_change(&change), Err(ConfChangeError::Refused));
}

#[test]
fn follower_that_needs_trimmed_entries_gets_the_state() {
    let mut cluster = Cluster::new(3, 8);
    let leader = cluster.elect();
    let away = if leader == 1 { 2 } else { 1 };
    cluster.crash(away);
    cluster.propose(leader, 100).unwrap();
    cluster.settle();
    cluster.node(leader).trim(u64::MAX, 0);
    assert_eq!(cluster.node(leader).log_bytes(), 0);
    cluster.start(away);
    let wait = |cluster: &mut Cluster| {
        for _ in 0..50 {
            cluster.tick_all();
            cluster.settle();
        }
        std::mem::take(&mut cluster.lagging)
    };
    assert_eq!(wait(&mut cluster), [away]);
    assert!(wait(&mut cluster).is_empty(), "the state is on its way");
    // The member got nothing, so raft finds it where it was.
    cluster.node(leader).report_state_sent(away);
    assert_eq!(wait(&mut cluster), [away]);
    assert_eq!(cluster.members[&away].applied, 4);
    cluster.propose(leader, 1).unwrap();
    cluster.settle();
    assert_eq!(cluster.members[&leader].applied, 105);
}

/// Returns a cluster, its leader without entries in memory, and a former leader that has 50 other entries.
fn cluster_with_diverged_member() -> (Cluster, u64, u64) {
    let mut cluster = Cluster::new(3, 5);
    let away = cluster.elect();
    cluster.isolated.push(away);
    cluster.propose(away, 50).unwrap();
    cluster.settle();
    cluster.crash(away);
    cluster.isolated.clear();
    let first = cluster.elect();
    cluster.propose(first, 100).unwrap();
    cluster.settle();
    // A later leader must search for the last entry that matches.
    cluster.crash(first);
    cluster.start(first);
    let leader = cluster.elect();
    cluster.node(leader).trim(u64::MAX, 0);
    cluster.start(away);
    (cluster, leader, away)
}

/// Ticks until the leader reports a lagging member, and returns its gap.
fn next_gap(cluster: &mut Cluster, leader: u64) -> Option<Gap> {
    for _ in 0..50 {
        cluster.settle();
        if let Some(id) = cluster.lagging.pop() {
            assert!(cluster.lagging.is_empty(), "one batch at a time");
            return cluster.node(leader).open_gap(id);
        }
        cluster.tick_all();
    }
    None
}

/// Reads at most 30 entries from the disk of a member.
fn read_gap(cluster: &Cluster, id: u64, gap: Gap) -> Option<GapEntries> {
    let log = &cluster.members[&id].disk.entries[gap.after as usize - 1..gap.applied.0 as usize];
    let entries = log[1..].iter().take(30).cloned().collect();
    Some(GapEntries { previous_term: log[0].term, entries })
}

#[test]
fn diverged_member_catches_up_despite_lost_batch() {
    let (mut cluster, leader, away) = cluster_with_diverged_member();
    let mut asked = Vec::new();
    while let Some(gap) = next_gap(&mut cluster, leader) {
        let read = read_gap(&cluster, leader, gap);
        assert!(!cluster.node(leader).fill_gap(gap, read));
        cluster.take(leader);
        asked.push(gap.after);
        if asked.len() == 3 {
            cluster.network.clear();
        }
        assert!(asked.len() < 10, "{asked:?}");
    }
    // One rejection leads back to the commit index of the member. The third batch is read twice.
    assert_eq!(asked, [105, 4, 34, 34, 64, 94]);
    assert_eq!(cluster.members[&away].disk.entries, cluster.members[&leader].disk.entries);
}

#[test]
fn deposed_leader_drops_entries_from_disk() {
    let (mut cluster, leader, away) = cluster_with_diverged_member();
    let gap = next_gap(&mut cluster, leader).unwrap();
    let other = 6 - leader - away;
    cluster.node(leader).transfer_leader(other).unwrap();
    cluster.take(leader);
    cluster.settle();
    assert_eq!(cluster.leader(), Some(other));
    let read = read_gap(&cluster, leader, gap);
    assert!(!cluster.node(leader).fill_gap(gap, read));
    assert_eq!(cluster.node(leader).take_ready(), None);
}

#[test]
fn member_needs_state_if_disk_lacks_entries() {
    let (mut cluster, leader, away) = cluster_with_diverged_member();
    let gap = next_gap(&mut cluster, leader).unwrap();
    // The state includes the entries that are applied during the read.
    cluster.propose(leader, 10).unwrap();
    cluster.settle();
    assert!(cluster.node(leader).fill_gap(gap, None));
    assert_eq!(next_gap(&mut cluster, leader), None, "the state is on its way");
    let state = cluster.members[&leader].disk.clone();
    cluster.node(leader).trim(u64::MAX, 0);
    cluster.add(away, Disk { hard_state: HardState { vote: 0, ..state.hard_state }, ..state });
    cluster.node(leader).report_state_sent(away);
    assert_eq!(next_gap(&mut cluster, leader), None, "raft continues after the state");
}

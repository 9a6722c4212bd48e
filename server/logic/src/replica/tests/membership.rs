//! Several replicas, most of which change their member list. Their disks and their network do everything at once.

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::consensus::{Message, MessageKind, TransferError};
use crate::state_machine::{ApplyError, ConfChange, ConfChangeKind, MembershipError, Response};

struct Cluster {
    replicas: BTreeMap<u64, Replica>,
    /// Members that neither run nor receive.
    down: BTreeSet<u64>,
    replies: BTreeMap<u64, Reply>,
    last_request: u64,
    /// The reports of flushes, with their members. A flush ends only if a test passes on its report.
    flushes: Vec<(u64, Event)>,
    /// The last entry that the WAL of each member may release.
    released: BTreeMap<u64, u64>,
}

fn member(id: u64) -> Member {
    let peer_urls = vec![format!("http://m{id}:2380")];
    Member { id, peer_urls, ..Member::default() }
}

/// Creates a replica with the log of a new cluster, or with an empty log.
fn replica(id: u64, initial: &[u64]) -> Replica {
    let members: Vec<_> = initial.iter().map(|&id| (id, member(id).encode())).collect();
    let (hard_state, entries) = bootstrap_entries(&members);
    let log = match initial {
        [] => consensus::Recovered::default(),
        _ => consensus::Recovered { hard_state, entries, ..Default::default() },
    };
    let recovered = Recovered { log, stored: Restored::default(), generation: 1 };
    let config = Config {
        member: Member { name: format!("m{id}"), ..member(id) },
        consensus: consensus::Config::new(id, 1),
        request_ticks: REQUEST_TICKS,
        flush: FlushLimits {
            batch_bytes: 1 << 20,
            log_bytes: LOG_BYTES,
            interval_ticks: 1 << 20,
            unflushed_bytes_max: 8 << 20,
            growth: FlushGrowth::NONE,
        },
        auto_compaction: AutoCompaction::Off,
        compact_when_full: CompactWhenFull::Never,
        disarm_below_bytes: None,
        disarms_unknown_alarms: false,
        lease: LEASE,
        log: LogLimits::default(),
        membership: MembershipConfig::default(),
        divergence_check: DivergenceCheck::EntriesAndCompactions,
        boot_nonce: 1,
    };
    let view = View::new(KeySpace::new(small_reads(1 << 20)));
    Replica::new(config, recovered, view, Arc::new(Store::default())).unwrap()
}

impl Cluster {
    /// Starts members 1 to `size`, and lets the time pass that a strict leader waits.
    fn healthy(size: u64) -> Self {
        let mut cluster = Self::new(size);
        cluster.tick(MembershipConfig::default().connected_ticks_min + 30);
        cluster
    }

    fn new(size: u64) -> Self {
        let initial: Vec<u64> = (1..=size).collect();
        let replicas = initial.iter().map(|&id| (id, replica(id, &initial))).collect();
        let (down, replies) = (BTreeSet::new(), BTreeMap::new());
        let mut cluster = Self {
            replicas,
            down,
            replies,
            last_request: 0,
            flushes: Vec::new(),
            released: BTreeMap::new(),
        };
        for id in initial {
            cluster.connect(id, true);
        }
        cluster
    }

    /// Opens or closes the connections of a member.
    fn connect(&mut self, id: u64, is_open: bool) {
        if is_open {
            self.down.remove(&id)
        } else {
            self.down.insert(id)
        };
        let others: Vec<u64> = self.replicas.keys().copied().filter(|other| *other != id).collect();
        for other in others {
            self.handle(other, Event::PeerConnection { id, is_open });
            self.handle(id, Event::PeerConnection { id: other, is_open });
        }
    }

    fn handle(&mut self, id: u64, event: Event) {
        let mut effects = Vec::new();
        self.replicas.get_mut(&id).unwrap().handle(event, &mut effects).unwrap();
        self.perform(id, effects);
    }

    fn tick(&mut self, ticks: u64) {
        for _ in 0..ticks {
            let ids: Vec<u64> = self.replicas.keys().copied().collect();
            ids.into_iter().for_each(|id| self.handle(id, TICK));
            self.settle();
        }
    }

    /// Settles every running member until nothing is left to do.
    fn settle(&mut self) {
        let mut is_busy = true;
        while std::mem::take(&mut is_busy) {
            let ids: Vec<u64> = self.replicas.keys().copied().collect();
            for id in ids.into_iter().filter(|id| !self.down.contains(id)).collect::<Vec<_>>() {
                let mut effects = Vec::new();
                self.replicas.get_mut(&id).unwrap().settle(&mut effects).unwrap();
                is_busy |= !effects.is_empty();
                self.perform(id, effects);
            }
        }
    }

    fn perform(&mut self, from: u64, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send(messages) => {
                    for message in messages {
                        let to = message.to();
                        if self.replicas.contains_key(&to) && !self.down.contains(&to) {
                            self.handle(to, Event::Message(Box::new(message)));
                        }
                    }
                }
                Effect::Persist(Persist { sync: Some(sync), .. }) => {
                    self.handle(from, Event::Persisted { sync });
                }
                Effect::Reply { id, reply } => drop(self.replies.insert(id.0, reply)),
                // These members have no WAL, so a lagging member needs a state.
                Effect::ReadLog(gap) => self.handle(from, Event::LogRead { gap, read: None }),
                Effect::ReleaseLog { upto } => drop(self.released.insert(from, upto)),
                Effect::Flush(FlushBatch { generation, applied_index, .. }) => {
                    self.flushes.push((from, Event::Flushed { generation, applied_index }));
                }
                _ => {}
            }
        }
    }

    fn end_flushes(&mut self, hung_member: Option<u64>) {
        let ends = |(id, _): &(u64, Event)| Some(*id) != hung_member;
        while let Some(at) = self.flushes.iter().position(ends) {
            let (id, flushed) = self.flushes.remove(at);
            self.handle(id, flushed);
            self.settle();
        }
    }

    fn leader(&self) -> u64 {
        let is_leader = |replica: &Replica| replica.consensus.is_leader();
        let mut leaders = self.replicas.iter().filter(|(_, replica)| is_leader(replica));
        *leaders.next().expect("a leader was elected").0
    }

    /// Asks the leader for a change and returns the answer.
    fn change(&mut self, kind: ConfChangeKind, member: Member) -> Result<usize, MembershipError> {
        self.last_request += 1;
        let id = RequestId(self.last_request);
        let change = ConfChange { id: id.0, kind, member }.encode();
        self.handle(self.leader(), Event::ProposeConfChange { id, change });
        self.settle();
        match self.replies.remove(&id.0) {
            Some(Reply::Committed(committed)) => match committed.result {
                Ok(Response::Members(members)) => Ok(members.len()),
                Err(ApplyError::Membership(error)) => Err(error),
                result => panic!("{result:?}"),
            },
            reply => panic!("{reply:?}"),
        }
    }

    fn voters(&self) -> Vec<u64> {
        self.replicas[&self.leader()].progress.conf_state.voters.clone()
    }
}

fn learner(id: u64) -> Member {
    Member { is_learner: true, ..member(id) }
}

#[test]
fn renewals_wait_for_a_round_that_began_after_them() {
    let mut cluster = Cluster::healthy(3);
    let leader = cluster.leader();
    let lease_grant = Some(pb::LeaseGrantRequest { ttl: 60, id: 7 });
    let grant = encode(&pb::InternalRaftRequest { lease_grant, ..Default::default() });
    cluster.handle(leader, Event::Propose { id: RequestId(1), command: with_id(grant, 1) });
    cluster.settle();

    // The followers get the heartbeats of a read. Their responses arrive after the renewal, and then the link fails.
    let mut heartbeats = Vec::new();
    cluster.handle(leader, Event::ReadIndex { id: RequestId(2) });
    cluster.replicas.get_mut(&leader).unwrap().settle(&mut heartbeats).unwrap();
    cluster.perform(leader, heartbeats);
    cluster.handle(leader, Event::RenewBatch { id: RequestId(3), leases: vec![7, 8] });
    for follower in [1, 2, 3].into_iter().filter(|id| *id != leader) {
        let mut responses = Vec::new();
        cluster.replicas.get_mut(&follower).unwrap().settle(&mut responses).unwrap();
        cluster.perform(follower, responses);
        cluster.down.insert(follower);
    }
    cluster.settle();
    assert!(matches!(cluster.replies[&2], Reply::ReadReady));
    assert!(!cluster.replies.contains_key(&3));

    cluster.down.clear();
    cluster.tick(1);
    let Reply::RenewedBatch { ttls_s } = &cluster.replies[&3] else { panic!("another reply") };
    assert_eq!(ttls_s, &[Some(60), None]);
}

#[test]
fn added_voter_votes_once_caught_up() {
    let mut cluster = Cluster::healthy(1);
    assert_eq!(cluster.change(ConfChangeKind::Add, member(2)), Ok(2));
    cluster.tick(30);
    // The new member has not started, and the first one still writes alone.
    assert_eq!(cluster.voters(), [1]);
    // A member without a vote can still apply a write before the leader does.
    assert!(!cluster.replicas[&1].published().raft.leads_alone);
    cluster.replicas.insert(2, replica(2, &[]));
    cluster.connect(2, true);
    cluster.tick(30);
    assert_eq!(cluster.voters(), [1, 2]);
    assert_eq!(cluster.replicas[&2].members(), cluster.replicas[&1].members());
}

#[test]
fn copy_of_former_only_voter_exits() {
    let with_unstarted_member = || {
        let mut cluster = Cluster::healthy(1);
        assert_eq!(cluster.change(ConfChangeKind::Add, member(2)), Ok(2));
        cluster
    };
    let mut grown = with_unstarted_member();
    grown.replicas.insert(2, replica(2, &[]));
    grown.connect(2, true);
    grown.tick(30);
    assert_eq!(grown.voters(), [1, 2]);

    // The copy and the intact member exchange their messages in turns.
    let mut copy = with_unstarted_member().replicas.remove(&1).unwrap();
    let intact = grown.replicas.get_mut(&2).unwrap();
    let mut events = Vec::new();
    let mut turn = |replica: &mut Replica| -> Result<(), Fatal> {
        let mut effects = Vec::new();
        events.drain(..).chain([TICK]).try_for_each(|event| replica.handle(event, &mut effects))?;
        replica.settle(&mut effects)?;
        for effect in effects {
            if let Effect::Send(messages) = effect {
                events.extend(messages.into_iter().map(Box::new).map(Event::Message));
            }
        }
        Ok(())
    };
    let exit = (0..10).find_map(|_| {
        turn(intact).unwrap();
        turn(&mut copy).err()
    });
    assert!(matches!(exit, Some(Fatal::RolledBack { .. })), "{exit:?}");
}

#[test]
fn unstarted_member_does_not_delay_others() {
    let mut cluster = Cluster::healthy(3);
    assert_eq!(cluster.change(ConfChangeKind::Add, member(4)), Ok(4));
    assert_eq!(cluster.change(ConfChangeKind::Add, member(5)), Ok(5));
    cluster.replicas.insert(5, replica(5, &[]));
    cluster.connect(5, true);
    cluster.tick(30);
    assert_eq!(cluster.voters(), [1, 2, 3, 5]);
}

#[test]
fn learner_is_promoted_only_in_sync() {
    let mut cluster = Cluster::healthy(1);
    assert_eq!(cluster.change(ConfChangeKind::Add, learner(2)), Ok(2));
    let second = cluster.change(ConfChangeKind::Add, learner(3));
    assert_eq!(second, Err(MembershipError::TooManyLearners));
    let promoted = cluster.change(ConfChangeKind::Promote, member(2));
    assert_eq!(promoted, Err(MembershipError::NotInSync));
    cluster.replicas.insert(2, replica(2, &[]));
    cluster.connect(2, true);
    cluster.tick(30);
    assert_eq!(cluster.voters(), [1]);
    assert_eq!(cluster.change(ConfChangeKind::Promote, member(2)), Ok(2));
    assert_eq!(cluster.voters(), [1, 2]);
    let again = cluster.change(ConfChangeKind::Promote, member(2));
    assert_eq!(again, Err(MembershipError::NotLearner));
}

#[test]
fn strict_leader_protects_its_quorum() {
    let mut cluster = Cluster::new(3);
    cluster.tick(40);
    let unhealthy = Err(MembershipError::Unhealthy);
    assert_eq!(cluster.change(ConfChangeKind::Add, learner(4)), unhealthy, "just connected");
    cluster.tick(30);
    assert_eq!(cluster.change(ConfChangeKind::Add, member(4)), Ok(4));
    assert_eq!(cluster.change(ConfChangeKind::Add, member(5)), Ok(5));
    // Three of six would have started.
    let sixth = cluster.change(ConfChangeKind::Add, member(6));
    assert_eq!(sixth, Err(MembershipError::TooFewStarted));
    assert_eq!(cluster.change(ConfChangeKind::Remove, member(5)), Ok(4));
    assert_eq!(cluster.change(ConfChangeKind::Remove, member(4)), Ok(3));
    let down = (1..=3).find(|id| *id != cluster.leader()).unwrap();
    cluster.connect(down, false);
    let active = (1..=3).find(|id| *id != cluster.leader() && *id != down).unwrap();
    assert_eq!(cluster.change(ConfChangeKind::Remove, member(active)), unhealthy);
    assert_eq!(cluster.change(ConfChangeKind::Remove, member(down)), Ok(2));
}

#[test]
fn removed_leader_hands_over_first() {
    let mut cluster = Cluster::healthy(3);
    let leader = cluster.leader();
    let id = RequestId(100);
    let change = ConfChange { id: 100, kind: ConfChangeKind::Remove, member: member(leader) };
    cluster.handle(leader, Event::ProposeConfChange { id, change: change.encode() });
    cluster.settle();
    let reply = cluster.replies.remove(&100);
    assert!(matches!(reply, Some(Reply::Failed(RequestError::NoLeader))), "{reply:?}");
    assert_ne!(cluster.leader(), leader);
    assert_eq!(cluster.change(ConfChangeKind::Remove, member(leader)), Ok(2));
    assert_eq!(cluster.replicas[&cluster.leader()].removed_members(), [leader]);
}

#[test]
fn leadership_moves_on_request() {
    let mut cluster = Cluster::healthy(3);
    let leader = cluster.leader();
    let successor = leader % 3 + 1;
    for (request, member, to, expected) in [
        (101, successor, Some(successor), Err(TransferError::NotLeader)),
        (102, leader, Some(9), Err(TransferError::NotVoter(9))),
        (103, leader, Some(leader), Ok(())),
        (104, leader, Some(successor), Ok(())),
        (105, successor, None, Ok(())),
    ] {
        cluster.handle(member, Event::TransferLeader { id: RequestId(request), to });
        cluster.settle();
        let reply = cluster.replies.remove(&request);
        let Some(Reply::LeaderMoved(moved)) = reply else { panic!("{request}: {reply:?}") };
        assert_eq!(moved, expected, "{request}");
    }
    assert_ne!(cluster.leader(), successor);
}

/// The NOSPACE alarm stops the writes of the whole cluster.
#[test]
fn low_disk_raises_alarm_only_if_no_member_takes_leadership() {
    let mut cluster = Cluster::healthy(3);
    let first = cluster.leader();
    cluster.handle(first, Event::FreeSpace { is_low: true });
    cluster.tick(30);
    assert_ne!(cluster.leader(), first);
    let alarms = |cluster: &Cluster| cluster.replicas[&cluster.leader()].alarms().len();
    assert_eq!(alarms(&cluster), 0);
    // The next leader tries both others, and the last one can take over.
    let second = cluster.leader();
    for _ in 0..5 {
        cluster.handle(second, Event::FreeSpace { is_low: true });
        cluster.tick(10);
    }
    assert_eq!(cluster.leader(), 6 - first - second);
    assert_eq!(alarms(&cluster), 0);
    for _ in 0..5 {
        for id in 1..=3 {
            cluster.handle(id, Event::FreeSpace { is_low: true });
        }
        cluster.tick(10);
    }
    assert_eq!(alarms(&cluster), 1);
}

#[test]
fn unreadable_forwarded_command_spares_its_batch() {
    let mut cluster = Cluster::healthy(3);
    let follower = cluster.leader() % 3 + 1;
    // Field 2000 with an empty message.
    let command = with_id(b"\x82\x7d\x00"[..].into(), 2);
    for event in [put(1), Event::Propose { id: RequestId(2), command }, put(3)] {
        cluster.handle(follower, event);
    }
    cluster.tick(2);
    assert_eq!(cluster.replies.keys().collect::<Vec<_>>(), [&1, &3]);
    assert_eq!(cluster.replicas[&follower].view.current_revision(), 3);
}

#[test]
fn entries_stay_in_memory_only_while_a_member_may_need_them() {
    let mut cluster = Cluster::healthy(3);
    let leader = cluster.leader();
    let (follower, absent) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let kept_mib = |cluster: &Cluster| {
        [leader, follower].map(|id| cluster.replicas[&id].consensus.log_bytes() >> 20)
    };
    cluster.connect(absent, false);
    for id in 1..=6 {
        cluster.handle(leader, put_of_a_mib(id));
    }
    cluster.tick(100);
    assert_eq!(kept_mib(&cluster), [6, 6]);

    cluster.connect(absent, true);
    cluster.tick(100);
    assert_eq!(kept_mib(&cluster), [3, 3]);
}

#[test]
fn follower_with_little_memory_holds_few_unapplied_entries() {
    let mut cluster = Cluster::healthy(3);
    let leader = cluster.leader();
    let slow = leader % 3 + 1;
    cluster.replicas.get_mut(&slow).unwrap().config.log.cluster_bytes = 8 << 20;
    for id in 1..=40 {
        cluster.handle(leader, put_of_a_mib(id));
        cluster.settle();
        cluster.end_flushes(Some(slow));
    }
    let waiting_mib = cluster.replicas[&slow].progress.waiting_bytes() >> 20;
    assert!((8..=10).contains(&waiting_mib), "{waiting_mib}");

    for _ in 0..30 {
        cluster.end_flushes(None);
        cluster.tick(1);
    }
    let applied = |id| cluster.replicas[&id].published().raft.applied_index;
    assert!(applied(leader) > 40 && applied(slow) == applied(leader));
}

/// Returns the vote request that a member sends once it has lost its leader.
fn vote_request(replica: &mut Replica) -> Message {
    loop {
        let mut effects = Vec::new();
        replica.handle(TICK, &mut effects).unwrap();
        replica.settle(&mut effects).unwrap();
        for effect in effects {
            if let Effect::Send(messages) = effect
                && let Some(request) =
                    messages.into_iter().find(|message| message.kind() == MessageKind::PreVote)
            {
                return request;
            }
        }
    }
}

#[test]
fn vote_request_ends_only_a_member_that_has_lost_the_promotion() {
    let mut grown = Cluster::healthy(1);
    assert_eq!(grown.change(ConfChangeKind::Add, member(2)), Ok(2));
    grown.replicas.insert(2, replica(2, &[]));
    grown.connect(2, true);
    grown.tick(100);
    grown.connect(2, false);
    let request = vote_request(grown.replicas.get_mut(&2).unwrap());
    let ends = |replica: &mut Replica, knows_incarnation: bool| {
        replica.check_only_voter(&request, || knows_incarnation).is_err()
    };

    let mut copy = Cluster::healthy(1).replicas.remove(&1).unwrap();
    assert!(!ends(&mut copy, false), "the sender precedes a restore with the same token");
    assert!(ends(&mut copy, true));

    let mut promoting = Cluster::healthy(1).replicas.remove(&1).unwrap();
    let change = ConfChange { id: 0, kind: ConfChangeKind::Promote, member: member(2) };
    promoting.consensus.propose_conf_change(change.encode()).unwrap();
    assert!(!ends(&mut promoting, true), "the sender may have applied the promotion first");

    let mut shrunk = Cluster::healthy(1);
    assert_eq!(shrunk.change(ConfChangeKind::Add, member(2)), Ok(2));
    assert_eq!(shrunk.change(ConfChangeKind::Remove, member(2)), Ok(1));
    assert!(!ends(shrunk.replicas.get_mut(&1).unwrap(), true), "the sender was removed");
}

#[test]
fn starting_member_knows_its_voters_before_the_replay() {
    assert_eq!(replica(2, &[1, 2, 3]).committed_voters(), [1, 2, 3]);
}

/// The receiver never answers, which is the extreme case of one that is slower than the writes.
#[test]
fn leader_keeps_its_wal_for_a_receiver_until_its_disk_is_tight() {
    let mut cluster = Cluster::healthy(3);
    assert_eq!(cluster.change(ConfChangeKind::Add, learner(4)), Ok(4));
    let leader = cluster.leader();
    let applied_index = |cluster: &Cluster| cluster.replicas[&leader].applied_index();
    let write = |cluster: &mut Cluster, id| {
        cluster.handle(leader, put_of_a_mib(id));
        cluster.settle();
        cluster.end_flushes(None);
    };
    let tick_disk = |cluster: &mut Cluster, is_disk_tight| {
        let space = SpaceLeft { is_disk_tight, quota_bytes: None };
        let mut effects = Vec::new();
        cluster.replicas.get_mut(&leader).unwrap().tick_kept_log(space, &mut effects);
        cluster.perform(leader, effects);
    };
    // The leader keeps no entries in memory, so the new member needs a state. That state never arrives.
    let nothing = LogLimits { lone_bytes: 0, cluster_bytes: 0, sending_bytes: 0 };
    cluster.replicas.get_mut(&leader).unwrap().set_log_limits(nothing);
    write(&mut cluster, 99);
    cluster.replicas.insert(4, replica(4, &[]));
    cluster.connect(4, true);
    cluster.tick(5);
    let state_index = applied_index(&cluster);

    (100..105).for_each(|id| write(&mut cluster, id));
    tick_disk(&mut cluster, false);
    assert_eq!(cluster.released[&leader], state_index);

    tick_disk(&mut cluster, true);
    assert_eq!(cluster.released[&leader], applied_index(&cluster), "no flush is needed");
    // The release has made room. But the receiver's entries are gone, so keeping later ones would be useless.
    tick_disk(&mut cluster, false);
    write(&mut cluster, 105);
    assert_eq!(cluster.released[&leader], applied_index(&cluster));
    assert_eq!(cluster.leader(), leader);
    assert!(cluster.replicas[&leader].alarms().is_empty());
}

//! A simulated cluster: members, their disks and their network, all driven by one seed.
//!
//! After every step it checks these invariants:
//! - A term has at most one leader.
//! - All members get the same committed entries, in order and once.
//! - A committed entry is on the disk of the member that gets it, and on the disks of a quorum.
//! - A linearizable read is never stale.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write as _;

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::raftpb::{self, ConfChangeType};

use super::super::*;

/// The data that survives a crash.
#[derive(Clone, Default)]
pub(super) struct Disk {
    pub(super) hard_state: HardState,
    /// The log from index 1.
    pub(super) entries: Vec<Entry>,
    pub(super) conf_state: ConfState,
    pub(super) applied: u64,
}

impl Disk {
    pub(super) fn new(members: &[u64]) -> Self {
        let members: Vec<_> = members.iter().map(|&id| (id, Bytes::new())).collect();
        let (hard_state, entries) = bootstrap_entries(&members);
        Disk { hard_state, entries, ..Disk::default() }
    }

    pub(super) fn append(&mut self, entries: &[Entry]) {
        if let Some(first) = entries.first() {
            self.entries.truncate(first.index as usize - 1);
            assert_eq!(self.entries.len() as u64 + 1, first.index, "a gap on disk");
        }
        self.entries.extend_from_slice(entries);
    }

    fn has(&self, entry: &Entry) -> bool {
        self.entries.get(entry.index as usize - 1) == Some(entry)
    }

    pub(super) fn recovered(&self) -> Recovered {
        Recovered {
            hard_state: self.hard_state,
            conf_state: self.conf_state.clone(),
            entries: self.entries.clone(),
            applied_index: self.applied,
            ..Recovered::default()
        }
    }
}

pub(super) struct Member {
    pub(super) id: u64,
    /// None while it is down.
    pub(super) node: Option<Consensus>,
    pub(super) disk: Disk,
    /// Writes that are not on disk yet.
    writes: VecDeque<Ready>,
    /// Committed entries that are not applied yet.
    unapplied: VecDeque<Entry>,
    handed_out: u64,
    pub(super) applied: u64,
    pub(super) conf_state: ConfState,
}

pub(super) struct Cluster {
    pub(super) members: BTreeMap<u64, Member>,
    pub(super) network: Vec<Bytes>,
    pub(super) rng: fastrand::Rng,
    /// Members whose messages are all lost.
    pub(super) isolated: Vec<u64>,
    /// The committed entries by index.
    pub(super) history: BTreeMap<u64, Entry>,
    /// The leaders by term.
    leaders: BTreeMap<u64, u64>,
    /// Pending reads by context: the member, its term, and the last committed index when it asked.
    reads: BTreeMap<Bytes, (u64, u64, u64)>,
    pub(super) reads_answered: usize,
    /// Members that need the whole state, as their leader reported them.
    pub(super) lagging: Vec<u64>,
    next_command: u64,
    /// The configuration never changes, so the size of a quorum is known.
    pub(super) fixed: bool,
    pub(super) trace: String,
}

impl Cluster {
    pub(super) fn new(size: u64, seed: u64) -> Self {
        let ids: Vec<_> = (1..=size).collect();
        let mut cluster = Cluster {
            members: BTreeMap::new(),
            network: Vec::new(),
            rng: fastrand::Rng::with_seed(seed),
            isolated: Vec::new(),
            history: BTreeMap::new(),
            leaders: BTreeMap::new(),
            reads: BTreeMap::new(),
            reads_answered: 0,
            lagging: Vec::new(),
            next_command: 0,
            fixed: true,
            trace: String::new(),
        };
        for &id in &ids {
            cluster.add(id, Disk::new(&ids));
        }
        cluster
    }

    /// Adds a member with this disk, and starts it.
    pub(super) fn add(&mut self, id: u64, disk: Disk) {
        let member = Member {
            id,
            node: None,
            disk,
            writes: VecDeque::new(),
            unapplied: VecDeque::new(),
            handed_out: 0,
            applied: 0,
            conf_state: ConfState::default(),
        };
        self.members.insert(id, member);
        self.start(id);
    }

    pub(super) fn start(&mut self, id: u64) {
        let member = self.members.get_mut(&id).unwrap();
        member.writes.clear();
        member.unapplied.clear();
        let config = Config::new(id, self.rng.u64(..));
        member.node = Some(Consensus::new(config, member.disk.recovered()).unwrap());
        member.handed_out = member.disk.applied;
        member.applied = member.disk.applied;
        member.conf_state = member.disk.conf_state.clone();
        self.take(id);
    }

    /// Kills a member. A random part of its pending writes reaches the disk, the last one incompletely.
    pub(super) fn crash(&mut self, id: u64) {
        let member = self.members.get_mut(&id).unwrap();
        member.node = None;
        member.unapplied.clear();
        let mut writes = std::mem::take(&mut member.writes);
        let kept = self.rng.usize(..=writes.len());
        for write in writes.drain(..kept) {
            member.disk.append(&write.entries);
            member.disk.hard_state = write.hard_state.unwrap_or(member.disk.hard_state);
        }
        if let Some(torn) = writes.pop_front() {
            let kept = self.rng.usize(..=torn.entries.len());
            member.disk.append(&torn.entries[..kept]);
        }
        self.reads.retain(|_, (reader, ..)| *reader != id);
        writeln!(self.trace, "crash {id}").unwrap();
    }

    pub(super) fn node(&mut self, id: u64) -> &mut Consensus {
        self.members.get_mut(&id).unwrap().node.as_mut().expect("the member is up")
    }

    pub(super) fn up(&self) -> Vec<u64> {
        self.members.values().filter(|member| member.node.is_some()).map(|m| m.id).collect()
    }

    /// Returns the running leader with the newest term.
    pub(super) fn leader(&self) -> Option<u64> {
        let leads = |m: &&Member| m.node.as_ref().is_some_and(Consensus::is_leader);
        let term = |m: &&Member| m.node.as_ref().map(|node| node.soft_state().term);
        self.members.values().filter(leads).max_by_key(term).map(|member| member.id)
    }

    pub(super) fn tick(&mut self, id: u64) {
        self.node(id).tick();
        self.take(id);
    }

    pub(super) fn suspect(&mut self, id: u64, leader: u64) {
        self.node(id).suspect(leader);
        self.take(id);
    }

    /// Proposes `count` unique commands.
    pub(super) fn propose(&mut self, id: u64, count: u64) -> Result<(), ProposeError> {
        let commands = (0..count).map(|n| format!("command {}", self.next_command + n).into());
        let commands = commands.collect();
        self.next_command += count;
        let result = self.node(id).propose(commands);
        self.take(id);
        result
    }

    pub(super) fn change(
        &mut self,
        id: u64,
        kind: ConfChangeType,
        node_id: u64,
    ) -> Result<(), ProposeError> {
        let change = raftpb::ConfChange {
            r#type: Some(kind.into()),
            node_id: Some(node_id),
            ..raftpb::ConfChange::default()
        };
        let result = self.node(id).propose_conf_change(change.encode_to_vec().into());
        self.take(id);
        result
    }

    pub(super) fn read(&mut self, id: u64) {
        self.next_command += 1;
        let context = Bytes::from(format!("read {}", self.next_command));
        let term = self.node(id).soft_state().term;
        let floor = self.history.keys().last().copied().unwrap_or(0);
        if self.node(id).read_index(&context).is_ok() {
            self.reads.insert(context, (id, term, floor));
        }
        self.take(id);
    }

    /// Writes the oldest `count` pending writes of a member to its disk, and reports them.
    pub(super) fn persist(&mut self, id: u64, count: usize) {
        let member = self.members.get_mut(&id).unwrap();
        let count = count.min(member.writes.len());
        let mut sync = None;
        for write in member.writes.drain(..count) {
            member.disk.append(&write.entries);
            member.disk.hard_state = write.hard_state.unwrap_or(member.disk.hard_state);
            sync = write.sync.or(sync);
        }
        if let Some(sync) = sync {
            self.node(id).persisted(sync);
        }
        self.take(id);
    }

    /// Applies the oldest `count` entries of a member.
    pub(super) fn apply(&mut self, id: u64, count: usize) {
        for _ in 0..count {
            let member = self.members.get_mut(&id).unwrap();
            let Some(entry) = member.unapplied.pop_front() else { break };
            let node = member.node.as_mut().unwrap();
            if entry.kind == EntryKind::ConfChange {
                member.conf_state = node.apply_conf_change(&entry).unwrap();
                assert_eq!(member.conf_state, node.status().conf_state);
            }
            node.applied(entry.index);
            member.applied = entry.index;
            self.take(id);
        }
    }

    /// Stores the applied state of a member on its disk.
    pub(super) fn flush(&mut self, id: u64) {
        let member = self.members.get_mut(&id).unwrap();
        member.disk.applied = member.applied;
        member.disk.conf_state = member.conf_state.clone();
    }

    /// Delivers a random message.
    pub(super) fn deliver(&mut self) {
        if self.network.is_empty() {
            return;
        }
        let message = self.network.swap_remove(self.rng.usize(..self.network.len()));
        self.deliver_this(message);
    }

    pub(super) fn deliver_this(&mut self, bytes: Bytes) {
        let message = Message::decode(bytes).unwrap();
        let (from, to) = (message.from(), message.to());
        let up = self.members.get(&to).is_some_and(|member| member.node.is_some());
        if !up || self.isolated.contains(&to) || self.isolated.contains(&from) {
            return;
        }
        match self.node(to).step(message) {
            Ok(())
            | Err(
                StepError::UnknownSender { .. } | StepError::ProposalDropped | StepError::NotLeader,
            ) => {}
            // A proposal was forwarded back to the member that proposed it.
            Err(StepError::FromMyself) => {}
            Err(error) => panic!("a valid message was refused: {error}"),
        }
        self.take(to);
    }

    /// Delivers, writes and applies everything, in order and without faults, until nothing is left to do.
    pub(super) fn settle(&mut self) {
        loop {
            for id in self.up() {
                self.persist(id, usize::MAX);
                self.apply(id, usize::MAX);
            }
            if self.network.is_empty() {
                break;
            }
            for message in std::mem::take(&mut self.network) {
                self.deliver_this(message);
            }
        }
    }

    /// Ticks without faults until all running members follow the same leader, and returns that leader.
    pub(super) fn elect(&mut self) -> u64 {
        for _ in 0..1_000 {
            self.settle();
            if let Some(leader) = self.leader()
                && self.up().into_iter().all(|id| self.node(id).soft_state().leader_id == leader)
            {
                return leader;
            }
            self.tick_all();
        }
        panic!("no leader was elected\n{}", self.trace);
    }

    pub(super) fn tick_all(&mut self) {
        for id in self.up() {
            self.tick(id);
        }
    }

    /// Takes all `Ready`s of a member, and checks the invariants.
    pub(super) fn take(&mut self, id: u64) {
        while let Some(mut ready) = self.node(id).take_ready() {
            writeln!(self.trace, "{id}: {ready:?}").unwrap();
            self.network.extend(ready.messages.drain(..).map(|message| message.encode()));
            self.lagging.append(&mut ready.lagging);
            if let Some(state) = ready.soft_state.filter(|state| state.is_leader) {
                assert_eq!(*self.leaders.entry(state.term).or_insert(id), id, "two leaders");
            }
            for state in ready.read_states.drain(..) {
                self.check_read(id, &state);
            }
            for entry in ready.committed.drain(..) {
                self.check_committed(id, &entry);
                self.members.get_mut(&id).unwrap().unapplied.push_back(entry);
            }
            let member = self.members.get_mut(&id).unwrap();
            if ready.sync.is_some() || ready.hard_state.is_some() {
                member.writes.push_back(ready);
            } else {
                assert!(ready.entries.is_empty(), "entries without a sync");
            }
        }
    }

    fn check_committed(&mut self, id: u64, entry: &Entry) {
        let member = self.members.get_mut(&id).unwrap();
        assert_eq!(entry.index, member.handed_out + 1, "committed twice, or not in order");
        member.handed_out = entry.index;
        assert!(member.disk.has(entry), "committed, but not on the member's disk: {entry:?}");
        let known = self.history.entry(entry.index).or_insert_with(|| entry.clone());
        assert_eq!(known, entry, "members disagree on a committed entry");
        if self.fixed {
            let holders = self.members.values().filter(|member| member.disk.has(entry)).count();
            assert!(holders * 2 > self.members.len(), "committed without a quorum: {entry:?}");
        }
    }

    fn check_read(&mut self, id: u64, state: &ReadState) {
        let Some((reader, term, floor)) = self.reads.remove(&state.context) else { return };
        assert_eq!(reader, id, "another member got the answer");
        if self.node(id).soft_state().term == term {
            assert!(state.index >= floor, "a stale read: {} is before {floor}", state.index);
            self.reads_answered += 1;
        }
    }
}

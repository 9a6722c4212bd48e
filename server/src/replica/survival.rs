//! Decides whether a member obeys a request to leave its cluster and to continue alone.
//!
//! A request claims that a majority of the members is lost. If the claim is wrong, the survivor forms a second cluster,
//! which may lack acknowledged writes. No member can prove that another one is lost. So the survivor asks its peers in
//! rounds before it starts, and leaves only after ten election timeouts without evidence against the claim:
//!
//! | a peer | the survivor |
//! |---|---|
//! | has a leader of this cluster | stays, and the request is spent |
//! | is starting, and may have data of this cluster | waits as long as that process is starting |
//! | has just started, and has no leader | begins the ten election timeouts again |
//! | fails the TLS handshake | waits, because the failure may hide a leader |
//! | is silent, has an empty disk, or belongs to another cluster | does not wait |
//!
//! **Crash loops.** A peer that never completes its start must not prevent a recovery. So only the first
//! [`STARTS_MAX`] processes at an address begin the ten election timeouts again. A later process does so once it has
//! clearly outlived its predecessors. The survivor still waits for every process that appears within those timeouts,
//! until that process ends or counts. So the bound never cuts off a start that the survivor is waiting for.
//!
//! **Spent requests.** A request describes one loss. Once the cluster has had a leader again, the request says nothing
//! about the next outage, in which the other members may only be slower to boot. A [`Stamp`] distinguishes the spent
//! request from a later one with the same text.

use std::collections::BTreeMap;
use std::time::Duration;

/// The election timeouts that the other members get to elect a leader. A round of votes takes up to two.
const ELECTION_TIMEOUTS: u32 = 10;

/// The processes at one address that a survivor waits for, before it assumes a crash loop.
const STARTS_MAX: u32 = 3;

/// The election timeouts for which a starting process of release 0.2 or older counts.
///
/// Such a process gives the same response while it replays its WAL, and while it waits on an empty disk. The second
/// state lasts until the survivor serves, so only a time limit lets that recovery finish.
const OLD_RELEASE_TIMEOUTS: u32 = 600;

/// Distinguishes requests that have the same text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Stamp {
    /// The checksum of an ID that the author gave to the request.
    Id(u32),
    /// The modification time of the file, in nanoseconds.
    Modified(i128),
    /// The file has no stable time. A request counts as new only after the member has seen no request.
    Missing,
}

/// The request to leave, as far as it concerns this member and its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LeaveRequest {
    /// There is no request. The caller forgets the spent request, so that the next one counts with any stamp.
    Absent,
    /// The caller persists this name to spend the request.
    Open(String),
    Spent,
}

impl LeaveRequest {
    /// Compares the current request, if there is one, with the persisted names of `spent` requests.
    pub fn new(cluster_id: u64, stamp: Option<Stamp>, spent: &[String]) -> Self {
        let name = match stamp {
            None => return Self::Absent,
            Some(Stamp::Id(checksum)) => format!("{cluster_id:x}-id-{checksum:x}"),
            Some(Stamp::Modified(time_ns)) => format!("{cluster_id:x}-time-{time_ns}"),
            Some(Stamp::Missing) => format!("{cluster_id:x}"),
        };
        let is_spent = spent.contains(&name);
        if is_spent { Self::Spent } else { Self::Open(name) }
    }

    /// Returns the name that a running member spends, if a quorum has confirmed a leader since it read the request.
    ///
    /// The only voter is its own quorum, also on a copied disk. Its request stays open: no quorum can remain behind.
    pub fn refuted_by_quorum(&self, is_only_voter: bool) -> Option<&str> {
        match self {
            Self::Open(name) if !is_only_voter => Some(name),
            _ => None,
        }
    }
}

/// The response of the process at one address.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PeerState {
    /// Release 0.2 and older send no process ID.
    Starting {
        process_id: Option<u64>,
        data: PeerData,
    },
    Running {
        process_id: u64,
        cluster_id: u64,
        has_leader: bool,
    },
    /// TLS failed for this reason.
    Refused(String),
}

/// The content of a starting member's data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum PeerData {
    /// The member has not read the directory yet, or does not report its content.
    #[default]
    Unknown,
    Empty,
    Cluster(u64),
}

/// The next step of a member that has an open request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// Ask again. Names each peer that delays the decision, with the reason.
    Wait(Vec<String>),
    /// Spend the request durably, and then start in the old cluster.
    Stay,
    Leave,
}

/// The wait of a survivor for its peers. All times count from the beginning of the wait.
#[derive(Debug)]
pub struct SurvivorWait {
    cluster_id: u64,
    /// The survivor finds itself among the starting processes.
    own_process_id: u64,
    election_timeout: Duration,
    /// The last time at which a peer gave a reason to wait.
    delayed_at: Duration,
    peers: BTreeMap<String, Starts>,
}

/// The processes that have responded at one address.
#[derive(Debug, Default)]
struct Starts {
    count: u32,
    /// The longest life of a process before the last one.
    longest_life: Duration,
    last: Option<Process>,
}

#[derive(Debug)]
struct Process {
    id: Option<u64>,
    is_running: bool,
    first_seen: Duration,
    last_seen: Duration,
    /// The process has missed a round.
    was_silent: bool,
    /// The process runs, and the survivor has begun its election timeouts again for it.
    had_election: bool,
}

impl SurvivorWait {
    pub fn new(cluster_id: u64, own_process_id: u64, election_timeout: Duration) -> Self {
        let peers = BTreeMap::new();
        Self { cluster_id, own_process_id, election_timeout, delayed_at: Duration::ZERO, peers }
    }

    /// Returns the time that the other members get to elect a leader.
    pub fn patience(&self) -> Duration {
        self.election_timeout.saturating_mul(ELECTION_TIMEOUTS)
    }

    /// Takes the responses of one round by address. Silent addresses are missing.
    ///
    /// The round began at `asked_at`, and ended at `now`. Only a round that began after the whole patience lets the
    /// member leave, so a stalled survivor does not decide by old responses.
    pub fn decide(
        &mut self,
        asked_at: Duration,
        now: Duration,
        responses: &BTreeMap<String, PeerState>,
    ) -> Verdict {
        let silent = self.peers.iter_mut().filter(|(address, _)| !responses.contains_key(*address));
        for process in silent.filter_map(|(_, starts)| starts.last.as_mut()) {
            process.was_silent = true;
        }
        let mut reasons = Vec::new();
        for (address, state) in responses {
            match *state {
                PeerState::Running { cluster_id, .. } if cluster_id != self.cluster_id => {}
                PeerState::Running { has_leader: true, .. } => return Verdict::Stay,
                PeerState::Running { process_id, .. } => {
                    reasons.extend(self.see_running(address, process_id, now));
                }
                PeerState::Starting { process_id, data } => {
                    if self.may_have_data(process_id, data) {
                        reasons.extend(self.see_starting(address, process_id, now));
                    }
                }
                PeerState::Refused(ref reason) => reasons.push(reason.clone()),
            }
        }
        let is_over = asked_at >= self.deadline();
        if is_over && reasons.is_empty() { Verdict::Leave } else { Verdict::Wait(reasons) }
    }

    fn deadline(&self) -> Duration {
        self.delayed_at.saturating_add(self.patience())
    }

    /// Returns whether a starting process may be another member of this cluster.
    fn may_have_data(&self, process_id: Option<u64>, data: PeerData) -> bool {
        let is_foreign = data != PeerData::Unknown && data != PeerData::Cluster(self.cluster_id);
        !is_foreign && process_id != Some(self.own_process_id)
    }

    /// Returns the reason to wait for a starting process, if it counts.
    fn see_starting(&mut self, address: &str, id: Option<u64>, now: Duration) -> Option<String> {
        let starts = self.peers.entry(address.to_owned()).or_default();
        // Without an ID, only a missed round reveals a restart.
        let is_same = |last: &Process| {
            !last.is_running && last.id == id && (id.is_some() || !last.was_silent)
        };
        let age = starts.see(starts.last.as_ref().is_some_and(is_same), id, now).age();
        let is_overdue =
            id.is_none() && age > self.election_timeout.saturating_mul(OLD_RELEASE_TIMEOUTS);
        if is_overdue {
            return None;
        }
        if starts.is_crash_loop(self.election_timeout) {
            return self.last_chance(address);
        }
        self.delayed_at = now;
        Some(match id {
            Some(_) => format!("the member at {address} is starting"),
            None => format!(
                "the member at {address} is starting with an older release; if its disk is empty, stop that member"
            ),
        })
    }

    /// Gives a process that has just started the time for an election. Returns any further reason to wait.
    fn see_running(&mut self, address: &str, id: u64, now: Duration) -> Option<String> {
        let starts = self.peers.entry(address.to_owned()).or_default();
        // A process draws another ID at the end of its start.
        let is_same = |last: &Process| !last.is_running || last.id == Some(id);
        starts.see(starts.last.as_ref().is_some_and(is_same), Some(id), now).is_running = true;
        if starts.is_crash_loop(self.election_timeout) {
            return self.last_chance(address);
        }
        if let Some(process) = starts.last.as_mut().filter(|process| !process.had_election) {
            process.had_election = true;
            self.delayed_at = now;
        }
        None
    }

    /// Waits for a process of a crash loop without moving the deadline, so that its successors cannot extend the wait.
    fn last_chance(&self, address: &str) -> Option<String> {
        let process = self.peers.get(address)?.last.as_ref()?;
        let is_in_time = process.first_seen < self.deadline();
        is_in_time.then(|| format!("the member at {address} is starting after repeated exits"))
    }
}

impl Starts {
    /// Records a response of the last process, or of its successor.
    fn see(&mut self, is_same: bool, id: Option<u64>, now: Duration) -> &mut Process {
        if !is_same {
            self.count = self.count.saturating_add(1);
            let life = self.last.take().map(|ended| ended.age());
            self.longest_life = self.longest_life.max(life.unwrap_or_default());
        }
        let process = self.last.get_or_insert(Process {
            id,
            is_running: false,
            first_seen: now,
            last_seen: now,
            was_silent: false,
            had_election: false,
        });
        process.id = id;
        process.last_seen = now;
        process
    }

    /// Returns whether the last process looks like its failed predecessors.
    ///
    /// Each exception at least doubles the life that the next one needs. So processes of bounded life get only a bounded
    /// number of exceptions.
    fn is_crash_loop(&self, election_timeout: Duration) -> bool {
        let usual_life = self.longest_life.saturating_mul(2).saturating_add(election_timeout);
        self.count > STARTS_MAX && self.last.as_ref().is_some_and(|last| last.age() <= usual_life)
    }
}

impl Process {
    fn age(&self) -> Duration {
        self.last_seen.saturating_sub(self.first_seen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: u64 = 7;
    const OWN_PROCESS: u64 = u64::MAX;

    fn starting(process_id: u64) -> Option<PeerState> {
        Some(PeerState::Starting { process_id: Some(process_id), data: PeerData::Cluster(CLUSTER) })
    }

    fn running(process_id: u64, cluster_id: u64, has_leader: bool) -> Option<PeerState> {
        Some(PeerState::Running { process_id, cluster_id, has_leader })
    }

    /// Returns the second in which the survivor leaves, within an hour. Each peer maps a second to its response.
    fn leaves_at(peers: &[&dyn Fn(u64) -> Option<PeerState>]) -> Option<u64> {
        let mut wait = SurvivorWait::new(CLUSTER, OWN_PROCESS, Duration::from_secs(1));
        (0..3600).find(|&second| {
            let states = peers.iter().map(|peer| peer(second)).enumerate();
            let responses = states.filter_map(|(at, state)| Some((at.to_string(), state?)));
            let now = Duration::from_secs(second);
            wait.decide(now, now, &responses.collect()) == Verdict::Leave
        })
    }

    #[test]
    fn only_members_with_data_delay_a_survivor() {
        let with = |data| Some(PeerState::Starting { process_id: Some(1), data });
        let (empty, foreign) = (with(PeerData::Empty), with(PeerData::Cluster(8)));
        for state in [None, empty, foreign, starting(OWN_PROCESS), running(1, 8, true)] {
            assert_eq!(leaves_at(&[&|_| state.clone()]), Some(10), "{state:?}");
        }
        for state in [starting(1), with(PeerData::Unknown), Some(PeerState::Refused("TLS".into()))]
        {
            assert_eq!(leaves_at(&[&|_| state.clone()]), None, "{state:?}");
        }
    }

    #[test]
    fn started_peer_gets_time_for_an_election() {
        let slow = |second| if second < 500 { starting(1) } else { running(2, CLUSTER, false) };
        assert_eq!(leaves_at(&[&slow]), Some(510));
        let fast = |second| running(1, CLUSTER, false).filter(|_| second >= 9);
        assert_eq!(leaves_at(&[&fast]), Some(19));
    }

    #[test]
    fn crash_loops_end_but_slow_starts_do_not() {
        let (early, late) = (|second| starting(second / 20), |second| starting((second + 7) / 20));
        assert_eq!(leaves_at(&[&early, &late]), Some(80));
        assert_eq!(leaves_at(&[&|second| running(second / 2, CLUSTER, false)]), Some(14));
        assert_eq!(leaves_at(&[&early, &|_| starting(1)]), None, "each peer has its own bound");
        assert_eq!(leaves_at(&[&|second| early(second.min(60))]), None, "the loop has ended");
        assert_eq!(leaves_at(&[&|second| starting(1).filter(|_| second % 5 == 0)]), None);
    }

    #[test]
    fn older_release_delays_for_a_bounded_time() {
        let old = || Some(PeerState::Starting { process_id: None, data: PeerData::Unknown });
        assert_eq!(leaves_at(&[&|_| old()]), Some(610));
        assert_eq!(leaves_at(&[&|second| old().filter(|_| second % 5 < 4)]), Some(24));
    }

    #[test]
    fn stalled_survivor_asks_again() {
        let mut wait = SurvivorWait::new(CLUSTER, OWN_PROCESS, Duration::from_secs(1));
        let verdict = wait.decide(Duration::ZERO, Duration::from_secs(60), &BTreeMap::new());
        assert_eq!(verdict, Verdict::Wait(Vec::new()));
    }
}

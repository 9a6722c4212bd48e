//! Decides whether a member obeys a request to leave its cluster and to continue alone.
//!
//! A request claims that a majority of the members is lost. If the claim is wrong, the survivor forms a second cluster,
//! which may lack acknowledged writes. No member can prove that another one is lost. So the survivor asks its peers in
//! rounds before it starts, and leaves only after ten election timeouts without evidence against the claim:
//!
//! | a peer | the survivor |
//! |---|---|
//! | votes, and a quorum has just confirmed its leader | stays, and the request is spent |
//! | votes, but its disk hangs, or no quorum confirms its leader | waits, and begins the ten election timeouts again |
//! | runs without a leader, and could form a quorum with the survivor and other such peers | rejoins |
//! | is starting, and may have data of this cluster | waits as long as that process is starting |
//! | has just started, and has no leader | begins the ten election timeouts again |
//! | fails the TLS handshake | waits, and begins the ten election timeouts again: the failure may hide a leader |
//! | is silent, has an empty disk, or belongs to another cluster | does not wait |
//!
//! **Hanging disks.** A peer whose disk hangs still responds, and names its last leader for ever. That memory refutes no
//! request. But the peer may have the last writes, and may vote again at any moment. So the survivor neither spends the
//! request nor leaves. Waiting is safe, because the survivor changes no data and serves no client meanwhile. The wait ends
//! with a confirmed leader, a rejoin, or the silence of the stopped peer. Release 0.3 and older cannot confirm a leader.
//! Their memory still spends the request, which at worst costs a second request.
//!
//! **Crash loops.** A peer that never completes its start must not prevent a recovery. So only the first
//! [`STARTS_MAX`] processes at an address begin the ten election timeouts again. A later process does so once it has
//! clearly outlived its predecessors. The survivor still waits for every process that appears within those timeouts,
//! until that process ends or counts. So the bound never cuts off a start that the survivor is waiting for.
//!
//! **Rejoining.** A waiting survivor casts no vote, so the lack of a leader may be its own fault, or that of DNS. If
//! enough voters run, it starts in the old cluster with the request still open. That loses nothing: Raft decides, and a
//! quorum spends the request. Only after [`rejoin_patience`] without a quorum does it decide again, without this rule.
//!
//! **Copies.** The survivor also asks the URLs of the member list, because `--join` may lack the majority. On a copied
//! disk, those URLs lead to the original cluster. A survivor is a copy if another process runs its member at its listed
//! URL. It is also a copy if its flags name another URL, and it does not answer at the listed one. A copy asks only
//! `--join`, and counts on no quorum with other copies: members refuse a process that is not at its listed URL.
//!
//! **Spent requests.** A request describes one loss. Once the cluster has had a leader again, the request says nothing
//! about the next outage, in which the other members may only be slower to boot. A [`Stamp`] distinguishes the spent
//! request from a later one with the same text.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The election timeouts that the other members get to elect a leader. A round of votes takes up to two.
const ELECTION_TIMEOUTS: u32 = 10;

/// The processes at one address that a survivor waits for, before it assumes a crash loop.
const STARTS_MAX: u32 = 3;

/// The election timeouts for which a survivor that has rejoined waits for a quorum. This outlasts stale DNS records.
const REJOIN_TIMEOUTS: u32 = 600;

/// Returns the time without a quorum after which a survivor that has rejoined restarts, and decides again.
pub fn rejoin_patience(election_timeout: Duration) -> Duration {
    election_timeout.saturating_mul(REJOIN_TIMEOUTS)
}

/// Distinguishes requests that have the same text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stamp {
    /// The checksum of an ID that the author gave to the request.
    Id(u32),
    /// The modification time of the file, in nanoseconds.
    Modified(i128),
    /// The file has no stable time. A request counts as new only after the member has seen a withdrawal.
    Missing,
}

/// The request to leave, as far as it concerns this member and its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaveRequest {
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
            Some(Stamp::Missing) => Self::forgotten_at_withdrawal(cluster_id),
        };
        let is_spent = spent.contains(&name);
        if is_spent { Self::Spent } else { Self::Open(name) }
    }

    /// Returns the only name that a member forgets when it sees a withdrawal: that of a request without a stamp.
    ///
    /// A file that returns with its old stamp is the old request, which was only hidden, as by a late mount. A new request
    /// has another stamp, so keeping those names blocks no recovery.
    pub fn forgotten_at_withdrawal(cluster_id: u64) -> String {
        format!("{cluster_id:x}")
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
pub enum PeerState {
    /// Release 0.2 and older send no process ID.
    Starting { process_id: Option<u64>, data: PeerData },
    Running {
        process_id: u64,
        cluster_id: u64,
        member_id: u64,
        /// A quorum has confirmed the leader of a voter, unless the voter runs release 0.3 or older.
        has_leader: bool,
        /// The voters in the peer's own member list.
        voters: Vec<u64>,
    },
    /// A voter responds, but its disk hangs, or no quorum has confirmed the leader that it names.
    Stalled { cluster_id: u64 },
    /// TLS failed for this reason.
    Refused(String),
}

/// The content of a starting member's data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PeerData {
    /// The member has not read the directory yet, or does not report its content.
    #[default]
    Unknown,
    Empty,
    Cluster(u64),
}

/// The result of asking all peers once.
#[derive(Clone, Debug, Default)]
pub struct PeerRound {
    /// The responses by address. Silent addresses are missing.
    pub states: BTreeMap<String, PeerState>,
    /// The addresses of `--join`.
    pub joined: BTreeSet<String>,
    /// The addresses of the listed peer URLs, each with the ID of its member.
    pub listed: BTreeSet<(u64, String)>,
    /// The voters in the survivor's stored member list.
    pub voters: Vec<u64>,
    /// The survivor is listed, but with none of the peer URLs of its flags.
    pub has_other_url: bool,
}

/// The process that waits.
#[derive(Clone, Copy, Debug, Default)]
pub struct SurvivorProcess {
    pub cluster_id: u64,
    pub member_id: u64,
    /// The survivor finds itself among the starting processes.
    pub process_id: u64,
    /// False directly after a rejoin that found no quorum.
    pub may_rejoin: bool,
}

/// The next step of a member that has an open request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Ask again. Names each peer that delays the decision, with the reason.
    Wait(Vec<String>),
    /// Spend the request durably, and then start in the old cluster.
    Stay,
    /// Start in the old cluster, and keep the request open. Names the addresses of the running peers.
    Rejoin(Vec<String>),
    Leave,
}

/// The wait of a survivor for its peers. All times count from the beginning of the wait.
#[derive(Debug)]
pub struct SurvivorWait {
    own: SurvivorProcess,
    election_timeout: Duration,
    /// The last time at which a peer gave a reason to wait.
    delayed_at: Duration,
    peers: BTreeMap<String, Starts>,
    /// The failed handshakes at each address. An unbroken series counts as one process.
    refusals: BTreeMap<String, Starts>,
    /// This process has answered at the listed URL of its member.
    is_listed: bool,
    /// Another process has answered there as this member.
    has_original: bool,
}

/// A member of this cluster that runs without a leader.
struct Leaderless<'a> {
    address: &'a str,
    member_id: u64,
    voters: &'a [u64],
    running_since: Duration,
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
    running_since: Option<Duration>,
    first_seen: Duration,
    last_seen: Duration,
    /// A series of refusals has missed a round.
    was_silent: bool,
    /// The process runs, and the survivor has begun its election timeouts again for it.
    had_election: bool,
}

impl SurvivorWait {
    pub fn new(own: SurvivorProcess, election_timeout: Duration) -> Self {
        Self {
            own,
            election_timeout,
            delayed_at: Duration::ZERO,
            peers: BTreeMap::new(),
            refusals: BTreeMap::new(),
            is_listed: false,
            has_original: false,
        }
    }

    /// Returns the time that the other members get to elect a leader.
    pub fn patience(&self) -> Duration {
        self.election_timeout.saturating_mul(ELECTION_TIMEOUTS)
    }

    /// Takes the responses of one round.
    ///
    /// The round began at `asked_at`, and ended at `now`. Only a round that began after the whole patience lets the
    /// member leave, so a stalled survivor does not decide by old responses.
    pub fn decide(&mut self, asked_at: Duration, now: Duration, round: &PeerRound) -> Verdict {
        self.see_silence(round);
        let is_copy = self.is_copy(round);
        let (mut reasons, mut leaderless) = (Vec::new(), Vec::new());
        for (address, state) in &round.states {
            if is_copy && !round.joined.contains(address) {
                continue;
            }
            match *state {
                PeerState::Running { cluster_id, .. } | PeerState::Stalled { cluster_id }
                    if cluster_id != self.own.cluster_id => {}
                PeerState::Stalled { .. } => reasons.push(self.see_stall(address, now)),
                PeerState::Running { process_id, member_id, has_leader, ref voters, .. } => {
                    // Release 0.1 sends no member ID.
                    let member_id = Some(member_id).filter(|id| *id != 0);
                    let member_id = member_id.or_else(|| round.member_at(address));
                    // Only a voter forgets a silent leader. A learner names its last leader for ever, so the survivor
                    // relies on the voters, whose URLs it has from the learner's list.
                    if has_leader && member_id.is_none_or(|id| voters.contains(&id)) {
                        return Verdict::Stay;
                    }
                    reasons.extend(self.see_running(address, process_id, now));
                    let may_vote = |id: &u64| !is_copy || round.member_at(address) == Some(*id);
                    let found = member_id.filter(may_vote).zip(self.running_since(address));
                    leaderless.extend(found.map(|(member_id, running_since)| Leaderless {
                        address,
                        member_id,
                        voters,
                        running_since,
                    }));
                }
                PeerState::Starting { process_id, data } => {
                    if self.may_have_data(process_id, data) {
                        reasons.extend(self.see_starting(address, process_id, now));
                    }
                }
                // The survivor's own URL hides no leader, and the survivor may refuse its own certificate.
                PeerState::Refused(_) if self.is_only_own(round, address) => {}
                PeerState::Refused(ref reason) => {
                    self.see_refusal(address, now);
                    reasons.push(reason.clone());
                }
            }
        }

        if self.own.may_rejoin && self.has_quorum(round, &leaderless, is_copy) {
            // A peer that then misses a round must stay silent for the whole patience.
            self.delayed_at = now;
            let reason =
                |peer: &Leaderless| format!("the member at {} has no leader", peer.address);
            reasons.extend(leaderless.iter().map(reason));
            // A process that exits within the patience is no reason to rejoin, so a crash loop keeps its short bound.
            leaderless.retain(|peer| now.saturating_sub(peer.running_since) >= self.patience());
            if self.has_quorum(round, &leaderless, is_copy) {
                return Verdict::Rejoin(
                    leaderless.iter().map(|it| it.address.to_owned()).collect(),
                );
            }
        }
        let is_over = asked_at >= self.deadline();
        if is_over && reasons.is_empty() { Verdict::Leave } else { Verdict::Wait(reasons) }
    }

    /// Records which series of refusals have ended.
    fn see_silence(&mut self, round: &PeerRound) {
        for (address, refusals) in &mut self.refusals {
            let is_ongoing = matches!(round.states.get(address), Some(PeerState::Refused(_)));
            refusals.last.iter_mut().for_each(|series| series.was_silent |= !is_ongoing);
        }
    }

    /// Returns whether this process is known not to be the one at the listed URL of its member.
    ///
    /// Silence at that URL proves nothing, because DNS may be stale. Neither do the flags alone, because a member with
    /// data may keep outdated flags.
    fn is_copy(&mut self, round: &PeerRound) -> bool {
        let own = self.own;
        let addresses = round.listed.iter().filter(|(id, _)| *id == own.member_id);
        for state in addresses.filter_map(|(_, address)| round.states.get(address)) {
            match *state {
                PeerState::Starting { process_id, .. } => {
                    self.is_listed |= process_id == Some(own.process_id);
                }
                PeerState::Running { cluster_id, member_id, .. } => {
                    self.has_original |= (cluster_id, member_id) == (own.cluster_id, own.member_id);
                }
                PeerState::Stalled { .. } | PeerState::Refused(_) => {}
            }
        }
        !self.is_listed && (self.has_original || round.has_other_url)
    }

    /// Returns whether the survivor has asked `address` only to find itself.
    fn is_only_own(&self, round: &PeerRound, address: &str) -> bool {
        let mut members = round.listed.iter().filter(|(_, listed)| listed == address);
        !round.joined.contains(address) && members.all(|(id, _)| *id == self.own.member_id)
    }

    /// Returns whether `peers` and the survivor are a majority of the voters in any of their lists.
    ///
    /// Any list may be the newest. An outdated list causes at most one needless rejoin. The survivor's own vote alone
    /// does not count, because the only voter leaves no quorum behind.
    fn has_quorum(&self, round: &PeerRound, peers: &[Leaderless], is_copy: bool) -> bool {
        let own_id = self.own.member_id;
        let is_peer = |id: &&u64| **id != own_id && peers.iter().any(|peer| peer.member_id == **id);
        peers.iter().map(|peer| peer.voters).chain([&round.voters[..]]).any(|voters| {
            let others = voters.iter().filter(is_peer).count();
            let own = usize::from(!is_copy && voters.contains(&own_id));
            others > 0 && others + own > voters.len() / 2
        })
    }

    /// Returns since when the process at `address` runs, unless it is in a crash loop.
    fn running_since(&self, address: &str) -> Option<Duration> {
        let starts = self.peers.get(address)?;
        starts.last.as_ref()?.running_since.filter(|_| !starts.is_crash_loop(self.election_timeout))
    }

    /// Gives a refusing peer the whole patience for the restart that corrects its certificates.
    ///
    /// A process that exits during a handshake looks like a refusal too. So refusals have the bound of a crash loop.
    fn see_refusal(&mut self, address: &str, now: Duration) {
        let refusals = self.refusals.entry(address.to_owned()).or_default();
        refusals.see(refusals.last.as_ref().is_some_and(|last| !last.was_silent), None, now);
        if !refusals.is_crash_loop(self.election_timeout) {
            self.delayed_at = now;
        }
    }

    /// Returns the reason to wait for a stalled voter. If that voter then misses a round, it must stay silent for the patience.
    fn see_stall(&mut self, address: &str, now: Duration) -> String {
        self.delayed_at = now;
        format!(
            "the member at {address} responds without a working quorum; if its disk hangs for good, stop that member"
        )
    }

    fn deadline(&self) -> Duration {
        self.delayed_at.saturating_add(self.patience())
    }

    /// Returns whether a starting process may be another member of this cluster.
    fn may_have_data(&self, process_id: Option<u64>, data: PeerData) -> bool {
        let is_foreign =
            data != PeerData::Unknown && data != PeerData::Cluster(self.own.cluster_id);
        !is_foreign && process_id != Some(self.own.process_id)
    }

    /// Returns the reason to wait for a starting process, if it counts.
    fn see_starting(&mut self, address: &str, id: Option<u64>, now: Duration) -> Option<String> {
        let starts = self.peers.entry(address.to_owned()).or_default();
        let is_same = |last: &Process| last.running_since.is_none() && last.id == id;
        starts.see(starts.last.as_ref().is_some_and(is_same), id, now);
        if starts.is_crash_loop(self.election_timeout) {
            return self.last_chance(address);
        }
        self.delayed_at = now;
        Some(match id {
            Some(_) => format!("the member at {address} is starting"),
            None => format!(
                "the member at {address} is starting with an older release; if its disk is empty or it keeps exiting, stop that member"
            ),
        })
    }

    /// Gives a process that has just started the time for an election. Returns any further reason to wait.
    fn see_running(&mut self, address: &str, id: u64, now: Duration) -> Option<String> {
        let starts = self.peers.entry(address.to_owned()).or_default();
        // A process draws another ID at the end of its start.
        let is_same = |last: &Process| last.running_since.is_none() || last.id == Some(id);
        let process = starts.see(starts.last.as_ref().is_some_and(is_same), Some(id), now);
        process.running_since.get_or_insert(now);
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

impl PeerRound {
    /// Returns the member whose listed URL leads to `address`.
    fn member_at(&self, address: &str) -> Option<u64> {
        self.listed.iter().find(|(_, listed)| listed == address).map(|(id, _)| *id)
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
            running_since: None,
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

    const OWN: SurvivorProcess = SurvivorProcess {
        cluster_id: CLUSTER,
        member_id: 3,
        process_id: OWN_PROCESS,
        may_rejoin: true,
    };

    /// One of five voters, so too few for a quorum with the survivor.
    fn running(process_id: u64, cluster_id: u64, has_leader: bool) -> Option<PeerState> {
        let voters = vec![1, 2, 3, 4, 5];
        Some(PeerState::Running { process_id, cluster_id, member_id: 1, has_leader, voters })
    }

    /// A member of a cluster with the voters 1 to 3.
    fn member(member_id: u64, process_id: u64, has_leader: bool) -> PeerState {
        let voters = vec![1, 2, 3];
        PeerState::Running { process_id, cluster_id: CLUSTER, member_id, has_leader, voters }
    }

    /// Returns a round with responses at addresses of `--join`, and at the listed addresses of members.
    fn round(joined: &[PeerState], listed: &[(u64, PeerState)]) -> PeerRound {
        let mut round = PeerRound::default();
        for (at, state) in joined.iter().enumerate() {
            round.joined.insert(format!("join {at}"));
            round.states.insert(format!("join {at}"), state.clone());
        }
        for (id, state) in listed {
            round.listed.insert((*id, format!("member {id}")));
            round.states.insert(format!("member {id}"), state.clone());
        }
        round
    }

    /// Returns the decision with its second, within an hour.
    fn outcome(own: SurvivorProcess, round: impl Fn(u64) -> PeerRound) -> Option<(u64, Verdict)> {
        let mut wait = SurvivorWait::new(own, Duration::from_secs(1));
        let mut verdicts = (0..3600).map(|second| {
            let now = Duration::from_secs(second);
            (second, wait.decide(now, now, &round(second)))
        });
        verdicts.find(|(_, verdict)| !matches!(verdict, Verdict::Wait(_)))
    }

    /// Returns the second in which the survivor leaves. Each peer maps a second to its response.
    fn leaves_at(peers: &[&dyn Fn(u64) -> Option<PeerState>]) -> Option<u64> {
        let (second, verdict) = outcome(OWN, |second| {
            let states = peers.iter().map(|peer| peer(second)).enumerate();
            let states = states.filter_map(|(at, state)| Some((at.to_string(), state?)));
            let joined = (0..peers.len()).map(|at| at.to_string()).collect();
            PeerRound { states: states.collect(), joined, ..PeerRound::default() }
        })?;
        assert_eq!(verdict, Verdict::Leave);
        Some(second)
    }

    #[test]
    fn survivor_rejoins_a_possible_quorum_once() {
        let rejoins = |addresses: &[&str]| {
            Some((10, Verdict::Rejoin(addresses.iter().map(|it| (*it).to_owned()).collect())))
        };
        let majority = round(&[member(1, 1, false), member(2, 2, false)], &[]);
        assert_eq!(outcome(OWN, |_| majority.clone()), rejoins(&["join 0", "join 1"]));
        let needs_vote = round(&[member(1, 1, false)], &[]);
        assert_eq!(outcome(OWN, |_| needs_vote.clone()), rejoins(&["join 0"]));
        let flapping = |second| if second == 10 { round(&[], &[]) } else { needs_vote.clone() };
        assert!(matches!(outcome(OWN, flapping), Some((11, Verdict::Rejoin(_)))));

        let again = SurvivorProcess { may_rejoin: false, ..OWN };
        assert_eq!(outcome(again, |_| majority.clone()), Some((10, Verdict::Leave)));
        assert_eq!(leaves_at(&[&|second| Some(member(1, second / 2, false))]), Some(16));
        let twice = |_| running(1, CLUSTER, false);
        assert_eq!(leaves_at(&[&twice, &twice]), Some(10), "one member has two addresses");
    }

    #[test]
    fn listed_leader_stops_all_but_copies() {
        let decide = |own: Option<PeerState>, has_other_url, copies: &[PeerState]| {
            let listed = [(1, member(1, 1, true))].into_iter().chain(own.map(|own| (3, own)));
            let round = PeerRound { has_other_url, ..round(copies, &listed.collect::<Vec<_>>()) };
            outcome(OWN, |_| round.clone())
        };
        let (stays, leaves) = (Some((0, Verdict::Stay)), Some((10, Verdict::Leave)));
        assert_eq!(decide(None, false, &[]), stays, "DNS may be stale");
        assert_eq!(decide(Some(member(2, 2, false)), false, &[]), stays, "DNS may be stale");
        assert_eq!(decide(starting(OWN_PROCESS), true, &[]), stays, "the flags are outdated");
        let copies = [member(1, 11, false), member(2, 12, false)];
        assert_eq!(decide(Some(member(3, 3, true)), false, &copies), leaves);
        assert_eq!(decide(None, true, &copies), leaves);
        assert_eq!(decide(None, true, &[member(1, 1, true)]), stays, "--join always counts");
    }

    #[test]
    fn stalled_voters_keep_the_request_open() {
        let stalled = || PeerState::Stalled { cluster_id: CLUSTER };
        let hanging = round(&[stalled(), stalled()], &[]);
        for own in [OWN, SurvivorProcess { may_rejoin: false, ..OWN }] {
            assert_eq!(outcome(own, |_| hanging.clone()), None);
        }
        let then = |peers: &[PeerState]| {
            outcome(OWN, |second| if second < 100 { hanging.clone() } else { round(peers, &[]) })
        };
        assert_eq!(then(&[]), Some((109, Verdict::Leave)));
        assert_eq!(then(&[stalled(), member(2, 2, true)]), Some((100, Verdict::Stay)));
        assert!(matches!(then(&[stalled(), member(2, 2, false)]), Some((110, Verdict::Rejoin(_)))));
        assert_eq!(leaves_at(&[&|_| Some(PeerState::Stalled { cluster_id: 8 })]), Some(10));
    }

    #[test]
    fn leader_of_a_learner_proves_nothing() {
        assert_eq!(leaves_at(&[&|_| Some(member(4, 4, true))]), Some(10));
    }

    #[test]
    fn refusing_peer_gets_time_to_restart() {
        let refuses = |is_up: bool| is_up.then(|| PeerState::Refused("TLS".into()));
        assert_eq!(leaves_at(&[&|second| refuses(second <= 100)]), Some(110));
        assert_eq!(leaves_at(&[&|second| refuses(second % 5 == 0)]), Some(21), "a crash loop");
        let own = round(&[], &[(3, PeerState::Refused("TLS".into()))]);
        assert_eq!(outcome(OWN, |_| own.clone()), Some((10, Verdict::Leave)));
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
    fn survivor_waits_for_an_older_release_until_it_is_stopped() {
        let old = || Some(PeerState::Starting { process_id: None, data: PeerData::Unknown });
        assert_eq!(leaves_at(&[&|_| old()]), None);
        assert_eq!(leaves_at(&[&|second| old().filter(|_| second <= 100)]), Some(110));
    }

    #[test]
    fn stalled_survivor_asks_again() {
        let mut wait = SurvivorWait::new(OWN, Duration::from_secs(1));
        let verdict = wait.decide(Duration::ZERO, Duration::from_secs(60), &PeerRound::default());
        assert_eq!(verdict, Verdict::Wait(Vec::new()));
    }
}

//! The decisions of a start: whether the member needs a state, which peers it asks, and how it ends without a state.
//!
//! The caller does the waiting and the network, so the server and the simulator share this code.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use quorate_logic::state_machine::Member;
use quorate_storage::data_dir::DataDir;
use quorate_storage::recovery::{
    Progress, RecoverError, Recovered, Setup, failed, recover, survivor,
};
use quorate_storage::state::{Fault, OpenError, verify_pages};

use super::marker::known_peers;
use super::sector::{Examined, examine};
use super::{End, Marker, NO_SPACE, RELAPSE};
use crate::runtime::RunError;

/// The longest wait for a donor in one process. A survivor waits for this member meanwhile.
const DONOR_WAIT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The result of the first recovery.
pub enum Start {
    Runs(Box<Recovered>, Marker),
    Searches(Box<DonorSearch>),
}

impl Start {
    /// Recovers the member, and examines its marker again. `now_s` is the Unix time.
    ///
    /// The ordinary recovery always comes first. It finishes an interrupted installation, and compares the WAL with the store.
    ///
    /// # Errors
    /// The member cannot start, and the state of a peer would not help.
    pub fn begin(setup: &Setup, progress: &Progress, now_s: u64) -> Result<Self, RecoverError> {
        let mut marker = Marker::read(setup)?;
        let recovered = match recover(setup, progress) {
            Ok(recovered) => recovered,
            Err(error) if !error.needs_repair() || setup.survival.is_survivor => return Err(error),
            Err(error) => {
                let fault = match &error {
                    RecoverError::Store(OpenError::Failed { fault, .. }) => Some(fault),
                    _ => None,
                };
                if fault.is_some_and(|fault| !is_lasting(setup, fault)) {
                    return Err(error);
                }
                let wal_dir = setup.wal_dir.as_deref();
                if DataDir::identity_at(&setup.fs, &setup.data_dir, wal_dir)?.is_none() {
                    // The next start creates the data directory again.
                    return Err(error);
                }
                let is_bad_sector = fault.is_some_and(|fault| !fault.is_damage());
                if is_bad_sector && marker.is_released_io_error() {
                    marker.note_unverified();
                }
                marker.note(&error.to_string(), is_bad_sector);
                return DonorSearch::begin(setup, marker, Some(error), now_s);
            }
        };

        let marked_generation = marker.generation.replace(recovered.replica.generation);
        if marker.damage.is_none() || setup.survival.is_survivor {
            return Ok(Self::Runs(Box::new(recovered), marker));
        }
        if marked_generation.is_some() && marked_generation != marker.generation {
            // A state snapshot has replaced the damaged store.
            let marker = persist(setup, &recovered, marker.after_repair(now_s));
            return Ok(Self::Runs(Box::new(recovered), marker));
        }
        examine_released_marker(setup, &recovered, &mut marker)?;
        if marker.is_relapse(now_s) && !marker.is_fatal {
            // The others may need this vote. The member exits in its turn.
            let marker = persist(setup, &recovered, marker);
            return Ok(Self::Runs(Box::new(recovered), marker));
        }
        drop(recovered);
        DonorSearch::begin(setup, marker, None, now_s)
    }
}

/// Returns whether `fault` shows wrong bytes or a bad sector.
fn is_lasting(setup: &Setup, fault: &Fault) -> bool {
    let is_bad_sector = |bytes| matches!(examine(setup, &bytes), Examined::BadSector(_));
    fault.is_damage() || fault.failed_read().is_some_and(is_bad_sector)
}

/// Finds out whether a marker of release 0.5 rests only on an I/O error.
///
/// That release records only its first finding, and may have met wrong bytes later. So redb verifies each page.
fn examine_released_marker(
    setup: &Setup,
    recovered: &Recovered,
    marker: &mut Marker,
) -> Result<(), RecoverError> {
    if !marker.is_released_io_error() {
        return Ok(());
    }
    let path = recovered.data_dir.state_path();
    match verify_pages(&*setup.fs, &path) {
        Ok(()) => marker.is_bad_sector = Some(true),
        Err(fault) if fault.is_damage() => marker.is_bad_sector = Some(false),
        Err(fault) if is_lasting(setup, &fault) => marker.note_unverified(),
        Err(fault) => return Err(failed(path, "verify", fault).into()),
    }
    Ok(())
}

fn persist(setup: &Setup, recovered: &Recovered, mut marker: Marker) -> Marker {
    marker.generation = Some(recovered.replica.generation);
    write_or_warn(setup, &marker);
    marker
}

fn write_or_warn(setup: &Setup, marker: &Marker) {
    if let Err(error) = marker.write(setup) {
        tracing::warn!(%error, "cannot write the marker of the repair");
    }
}

/// The result of a request for a state.
#[derive(Debug)]
pub enum Attempt {
    Repaired,
    NoSpace,
    /// Another request to this peer may succeed.
    Failed(String),
    /// The peer does not list this process, or the disk cannot store the state.
    Refused(String),
}

/// The next step of the caller.
#[derive(Debug, PartialEq, Eq)]
pub enum SearchStep {
    /// After this pause, find the peers that respond, and call [`DonorSearch::found`].
    Look(Duration),
    /// Ask this peer for its state, install that state, and call [`DonorSearch::attempted`].
    Ask { id: u64, url: String },
    /// Call [`DonorSearch::finish`].
    Finish,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Repaired,
    NoSpace,
    /// The store has had wrong bytes twice, and the other members can do without this one.
    Relapse,
    /// A later start may find a donor.
    NoDonorYet,
    /// The member has no known peer, or most of them refuse it.
    NoDonor,
}

/// A start that asks the peers in turn, until one has given its state or the wait has passed.
pub struct DonorSearch {
    own_id: u64,
    marker: Marker,
    /// Why the member cannot start on its own store.
    failure: Option<RecoverError>,
    is_relapse: bool,
    /// The URLs of the other members, unless no file of the data directory tells them.
    peer_urls: Option<BTreeSet<String>>,
    round: Option<Round>,
    outcome: Option<Outcome>,
}

struct Round {
    unasked: VecDeque<(u64, String)>,
    /// Most peers respond, and no request so far is worth repeating.
    is_final: bool,
}

impl DonorSearch {
    fn begin(
        setup: &Setup,
        marker: Marker,
        failure: Option<RecoverError>,
        now_s: u64,
    ) -> Result<Start, RecoverError> {
        let data_dir = DataDir::open(setup.fs.clone(), &setup.data_dir, setup.wal_dir.as_deref())?;
        let stored = data_dir.identity().and_then(|_| survivor::stored(&data_dir, &setup.fs).ok());
        let members = stored.unwrap_or_default().members;
        let others = members.iter().filter(|member| member.id != setup.member.id);
        let mut urls = BTreeSet::from_iter(others.flat_map(|member| member.peer_urls.clone()));
        match known_peers(setup) {
            Ok(known) => urls.extend(known),
            // The member knows that it has peers, so their silence is never final.
            Err(error) if !urls.is_empty() => {
                tracing::warn!(%error, "asking only the peers that the store lists")
            }
            Err(error) => return Err(error),
        }
        let peer_urls = (!urls.is_empty() || !members.is_empty()).then_some(urls);
        let is_relapse = marker.is_relapse(now_s);
        let search = Self {
            own_id: setup.member.id,
            marker,
            failure,
            is_relapse,
            peer_urls,
            round: None,
            outcome: None,
        };
        Ok(Start::Searches(Box::new(search)))
    }

    /// Returns the damage.
    pub fn reason(&self) -> &str {
        self.marker.damage.as_deref().unwrap_or_default()
    }

    /// Returns the URLs at which peers may respond, if the data directory tells them. A lone member has an empty set.
    pub fn peer_urls(&self) -> Option<&BTreeSet<String>> {
        self.peer_urls.as_ref()
    }

    /// Returns the next step, at the time `elapsed` after the first one.
    pub fn step(&mut self, elapsed: Duration) -> SearchStep {
        let wait = if self.is_stuck() { DONOR_WAIT } else { Duration::ZERO };
        if self.outcome.is_some() {
            return SearchStep::Finish;
        }
        let Some(round) = &mut self.round else { return SearchStep::Look(Duration::ZERO) };
        if let Some((id, url)) = round.unasked.pop_front() {
            return SearchStep::Ask { id, url };
        }
        if elapsed < wait {
            return SearchStep::Look(RETRY_INTERVAL);
        }
        self.outcome = Some(if round.is_final { Outcome::NoDonor } else { Outcome::NoDonorYet });
        SearchStep::Finish
    }

    /// Takes the newest member list of the peers, and the IDs of those that respond, the most advanced first.
    pub fn found(&mut self, members: &[Member], responding: &[u64]) {
        let peers = || members.iter().filter(|member| member.id != self.own_id);
        let donors =
            Vec::from_iter(responding.iter().filter_map(|id| peers().find(|peer| peer.id == *id)));
        let voters = members.iter().filter(|member| !member.is_learner).count();
        let responding_voters = donors.iter().filter(|donor| !donor.is_learner).count();
        // Without a list, only the data directory can tell whether there are peers.
        let most_respond = match members.is_empty() {
            true => self.peer_urls.as_ref().is_none_or(BTreeSet::is_empty),
            false => 2 * donors.len() > peers().count(),
        };
        if self.is_relapse && 2 * responding_voters > voters {
            self.outcome = Some(Outcome::Relapse);
        }
        let unasked = donors
            .iter()
            .flat_map(|donor| donor.peer_urls.iter().map(|url| (donor.id, url.clone())));
        self.round = Some(Round { unasked: unasked.collect(), is_final: most_respond });
    }

    pub fn attempted(&mut self, attempt: &Attempt) {
        match attempt {
            Attempt::Repaired => self.outcome = Some(Outcome::Repaired),
            Attempt::NoSpace => self.outcome = Some(Outcome::NoSpace),
            Attempt::Failed(_) => self.round.iter_mut().for_each(|round| round.is_final = false),
            Attempt::Refused(_) => {}
        }
    }

    /// A member that can run asks only once, because the others may need its vote. An I/O error may have passed.
    fn is_stuck(&self) -> bool {
        self.failure.is_some() || (self.marker.is_fatal && self.marker.has_wrong_bytes())
    }

    /// Recovers the member with the store that it has now. A caller without any URL takes no step before.
    ///
    /// # Errors
    /// The end of a member that cannot run.
    pub fn finish(
        self,
        setup: &Setup,
        progress: &Progress,
        now_s: u64,
    ) -> Result<(Recovered, Marker), End> {
        let outcome = self.outcome.unwrap_or(Outcome::NoDonor);
        let has_waited = self.is_stuck();
        let reason = self.reason().to_owned();
        let mut marker = self.marker;
        match (outcome, self.failure) {
            (Outcome::Repaired, _) => {
                marker = marker.after_repair(now_s);
                // Otherwise a failure of the next recovery would leave the mark on the new store.
                write_or_warn(setup, &marker);
            }
            (Outcome::Relapse, _) => {
                return Err(End::given_up(setup, &format!("{RELAPSE} ({reason})")));
            }
            (Outcome::NoDonorYet, Some(_)) => {
                tracing::error!(
                    reason,
                    "no peer has given its state; start an intact peer, or stop this member and salvage its data"
                );
                return Err(End::Restart);
            }
            (Outcome::NoSpace, Some(_)) if marker.has_wrong_bytes() => {
                return Err(End::Run(RunError::Damaged(format!("{reason}; {NO_SPACE}"))));
            }
            (Outcome::NoSpace | Outcome::NoDonor, Some(failure)) => return Err(failure.into()),
            (_, None) => {
                tracing::error!("no peer has given its state; the state store stays as it is");
                marker.lacks_space = outcome == Outcome::NoSpace;
                marker.lacks_donor = outcome == Outcome::NoDonorYet && has_waited;
                marker.given_up.take_if(|_| outcome != Outcome::NoSpace);
            }
        }
        let recovered = recover(setup, progress)?;
        let marker = persist(setup, &recovered, marker);
        Ok((recovered, marker))
    }
}

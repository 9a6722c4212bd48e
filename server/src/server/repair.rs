//! The start of a member whose state store is damaged: it asks its peers for a state. `runtime::repair` has the rules.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use tonic::Code;

use super::{ServerError, options};
use crate::config::{Config, Url, is_same_address};
use crate::member::peer::{PeerServer, Peers, StateStorage, is_lack_of_space};
use crate::member::runtime::repair::{Installation, Marker, known_peers};
use crate::member::runtime::{Progress, RecoverError, Recovered, RunError, Setup, survivor};
use crate::storage::bulk_fs::BulkFs;
use crate::storage::data_dir::DataDir;
use crate::storage::fs::SharedFs;
use crate::telemetry::status_reason;
use crate::tools::backup;

/// The longest wait for a donor of a member that cannot run without one. A survivor waits for this member meanwhile.
const DONOR_WAIT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub(super) const RELAPSE: &str = "it is corrupt again within a day of its repair";
pub(super) const NO_SPACE: &str = "the disk has no space for a second state store";

/// The parts of a starting member.
pub(super) struct Start<'a> {
    pub(super) config: &'a Config,
    pub(super) setup: &'a Arc<Setup>,
    pub(super) peer_server: &'a PeerServer,
    pub(super) peers: &'a Peers,
    pub(super) progress: Arc<Progress>,
}

/// The result of a request for a state.
enum Attempt {
    Repaired,
    NoSpace,
    Failed(String),
}

impl Start<'_> {
    /// Recovers the member, with the state of a peer if its own store is damaged.
    ///
    /// The ordinary recovery always comes first. It finishes an interrupted installation, and compares the WAL with the store.
    pub(super) async fn recover(&self) -> Result<(Recovered, Marker), ServerError> {
        let setup = self.setup;
        let mut marker = Marker::read(setup)?;
        if let Some(reason) = &marker.given_up {
            return Err(given_up(setup, reason).into());
        }
        let first = super::recover(setup.clone(), self.progress.clone()).await;
        if let Ok(recovered) = &first {
            let marked = marker.generation.replace(recovered.replica.generation);
            if marker.damage.is_some() && marked.is_some() && marked != marker.generation {
                // A state snapshot has replaced the damaged store.
                return Ok(self.persist(first?, Marker::repaired(now_s())));
            }
        }
        let damage = match &first {
            Ok(_) => marker.damage.clone(),
            Err(ServerError::Recover(error)) if error.needs_repair() => Some(error.to_string()),
            Err(_) => None,
        };
        let Some(reason) = damage.filter(|_| !setup.survival.is_survivor) else {
            return Ok((first?, marker));
        };
        if marker.is_relapse(now_s()) {
            let failure = |_| given_up(setup, &format!("{RELAPSE} ({reason})"));
            return Ok((first.map_err(failure)?, marker));
        }

        // A member that can run asks only once, because the others may need its vote.
        let failure = first.err();
        let is_stuck = failure.is_some() || marker.is_fatal;
        match self.pull(&reason, if is_stuck { DONOR_WAIT } else { Duration::ZERO }).await? {
            Attempt::Repaired => marker = Marker::repaired(now_s()),
            Attempt::NoSpace if failure.is_some() => {
                return Err(RunError::Damaged(format!("{reason}; {NO_SPACE}")).into());
            }
            attempt => {
                failure.map_or(Ok(()), Err)?;
                marker.attempts = marker.attempts.saturating_add(1);
                marker.lacks_space = matches!(attempt, Attempt::NoSpace);
            }
        }
        Ok(self.persist(super::recover(setup.clone(), self.progress.clone()).await?, marker))
    }

    fn persist(&self, recovered: Recovered, mut marker: Marker) -> (Recovered, Marker) {
        marker.generation = Some(recovered.replica.generation);
        if let Err(error) = marker.write(self.setup) {
            tracing::warn!(%error, "cannot write the marker of the repair");
        }
        (recovered, marker)
    }

    /// Asks the peers in turn until one has given its state, or `wait` has passed.
    async fn pull(&self, reason: &str, wait: Duration) -> Result<Attempt, ServerError> {
        let no_donor = || "no peer responds".to_owned();
        let mut urls = self.prepare().await?;
        if urls.is_empty() {
            return Ok(Attempt::Failed(no_donor()));
        }
        tracing::warn!(reason, "the state store is corrupt; asking the peers for their state");
        let deadline = Instant::now() + wait;
        let mut search = self.peer_server.search();
        let mut logged = BTreeSet::new();
        loop {
            let mut donors = search.donors(&mut urls, self.setup.cluster_id).await;
            donors.retain(|(id, _)| *id != self.setup.member.id);
            for (id, url) in donors {
                match self.pull_from(id, &url).await? {
                    Attempt::Failed(reason) => {
                        if logged.insert((id, reason.clone())) {
                            tracing::warn!(peer = url, reason, "got no state from a peer");
                        }
                    }
                    ended => return Ok(ended),
                }
            }
            if Instant::now() >= deadline {
                tracing::error!("no peer has given its state; the state store stays as it is");
                return Ok(Attempt::Failed(no_donor()));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Completes the greeting, and returns the URLs at which peers may respond. A lone member has none.
    async fn prepare(&self) -> Result<BTreeSet<Url>, ServerError> {
        let setup = self.setup.clone();
        let peers = self.peers.clone();
        let (members, mut listed) = blocking(move || {
            let data_dir =
                DataDir::open(setup.fs.clone(), &setup.data_dir, setup.wal_dir.as_deref())?;
            if let Some(snapshot) = data_dir.identity().and_then(backup::restored_from) {
                peers.require_snapshot(snapshot);
            }
            let stored =
                data_dir.identity().and_then(|_| survivor::stored(&data_dir, &setup.fs).ok());
            Ok((stored.unwrap_or_default().members, known_peers(&setup)))
        })
        .await?;
        let own = &self.setup.member;
        let others = members.iter().filter(|member| member.id != own.id);
        listed.extend(others.flat_map(|member| member.peer_urls.clone()));
        if !listed.is_empty() || !members.is_empty() {
            return Ok(listed.iter().filter_map(|url| Url::parse(url).ok()).collect());
        }

        // The flags come last, because their hosts may have left the cluster long ago.
        let is_own = |url: &Url| own.peer_urls.iter().any(|own| is_same_address(own, url.as_str()));
        Ok(self.config.join.urls.iter().filter(|url| !is_own(url)).cloned().collect())
    }

    async fn pull_from(&self, id: u64, url: &str) -> Result<Attempt, ServerError> {
        let requested = self.peer_server.request_state(self.peers, (id, url), options::random()?);
        let donation = match requested.await {
            Ok(donation) => donation,
            Err(status) if status.code() == Code::Unimplemented => {
                return Ok(Attempt::Failed("the peer needs version 0.5 or later".to_owned()));
            }
            Err(status) => return Ok(Attempt::Failed(status_reason(&status))),
        };
        let setup = self.setup.clone();
        let head = donation.head.clone();
        let index = head.index;
        let Some(installation) = blocking(move || Installation::begin(&setup, &head)).await? else {
            return Ok(Attempt::Failed(format!(
                "its state after entry {index} does not fit the WAL"
            )));
        };

        let level = donation.level;
        let storage = StateStorage::new(&(Arc::new(BulkFs) as SharedFs), installation.data_dir());
        match donation.store(storage).await {
            Ok(()) => blocking(move || installation.finish(level)).await?,
            Err(status) if is_lack_of_space(&status) => {
                tracing::error!(reason = status.message(), "cannot store the state of a peer");
                return Ok(Attempt::NoSpace);
            }
            Err(status) => return Ok(Attempt::Failed(status_reason(&status))),
        }
        tracing::warn!(
            peer = url,
            index,
            "repaired the state store with the state of a peer; check the disk"
        );
        Ok(Attempt::Repaired)
    }
}

/// Returns the error of a member that stays down, so that a person or the operator replaces its disk.
pub(super) fn given_up(setup: &Setup, reason: &str) -> RunError {
    RunError::Damaged(format!(
        "the state store is not repaired, because {reason}; to try again on this disk, delete {}",
        Marker::path(setup).display()
    ))
}

pub(super) fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_secs())
}

/// Runs work that waits for the disk on another thread.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RecoverError> + Send + 'static,
) -> Result<T, ServerError> {
    Ok(tokio::task::spawn_blocking(work).await.map_err(std::io::Error::other)??)
}

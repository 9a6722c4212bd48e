//! The start of a member whose state store is damaged: it asks its peers for a state. `runtime::repair` has the rules.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use quorate_member::config::{Config, Url, is_same_address};
use quorate_member::peer::{PeerServer, Peers, is_expulsion, is_lack_of_space, is_write_error};
use quorate_member::runtime::RunError;
use quorate_member::runtime::repair::{
    self, Attempt, DonorSearch, End, Installation, Marker, RESTART, SearchStep,
};
use quorate_member::telemetry::status_reason;
use quorate_storage::data_dir::DataDir;
use quorate_storage::recovery::{Progress, RecoverError, Recovered, Setup};
use tokio::sync::oneshot;
use tonic::Code;

use super::{ServerError, options};

/// The parts of a starting member.
pub(super) struct Start<'a> {
    pub(super) config: &'a Config,
    pub(super) setup: &'a Arc<Setup>,
    pub(super) peer_server: &'a PeerServer,
    pub(super) peers: &'a Peers,
    pub(super) progress: Arc<Progress>,
}

impl Start<'_> {
    /// Recovers the member, with the state of a peer if its own store is damaged.
    pub(super) async fn recover(&self) -> Result<(Recovered, Marker), ServerError> {
        let begin = self
            .on_recovery_thread(|setup, progress| repair::Start::begin(setup, progress, now_s()));
        let (recovered, marker) = match begin.await?? {
            repair::Start::Runs(recovered, marker) => (*recovered, marker),
            repair::Start::Searches(mut search) => {
                self.pull(&mut search).await?;
                let finish = self
                    .on_recovery_thread(|setup, progress| search.finish(setup, progress, now_s()));
                finish.await?.map_err(error_of)?
            }
        };
        let began = Instant::now();
        recovered.view.lock_times().start(move || began.elapsed());
        Ok((recovered, marker))
    }

    /// Runs `work` on a thread of its own, so that the listeners answer meanwhile.
    async fn on_recovery_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Setup, &Progress) -> T + Send + 'static,
    ) -> Result<T, ServerError> {
        let setup = self.setup.clone();
        let progress = self.progress.clone();
        let (sender, done) = oneshot::channel();
        std::thread::Builder::new().name("recovery".into()).spawn(move || {
            // The receiver is gone if the process was stopped meanwhile.
            let _ = sender.send(work(&setup, &progress));
        })?;
        let lost = |_| RunError::Failed("the recovery thread ended without a result".into());
        Ok(done.await.map_err(lost)?)
    }

    /// Takes the steps of `search`, up to the last one.
    async fn pull(&self, search: &mut DonorSearch) -> Result<(), ServerError> {
        let mut urls = self.peer_urls(search);
        if urls.is_empty() {
            return Ok(());
        }
        self.complete_greeting().await?;
        tracing::warn!(
            reason = search.reason(),
            "the state store is corrupt; asking the peers for their state"
        );
        let began = Instant::now();
        let mut lists = self.peer_server.search();
        let mut logged = BTreeSet::new();
        loop {
            match search.step(began.elapsed()) {
                SearchStep::Look(pause) => {
                    tokio::time::sleep(pause).await;
                    let (members, responding) =
                        lists.donors(&mut urls, self.setup.cluster_id).await;
                    search.found(&members, &responding);
                }
                SearchStep::Ask { id, url } => {
                    let attempt = self.pull_from(id, &url).await?;
                    search.attempted(&attempt);
                    if let Attempt::Failed(reason) | Attempt::Refused(reason) = attempt
                        && logged.insert((id, reason.clone()))
                    {
                        tracing::warn!(peer = url, reason, "got no state from a peer");
                    }
                }
                SearchStep::Finish => return Ok(()),
            }
        }
    }

    /// Returns the URLs at which peers may respond. A lone member has none.
    fn peer_urls(&self, search: &DonorSearch) -> BTreeSet<Url> {
        if let Some(listed) = search.peer_urls() {
            return listed.iter().filter_map(|url| Url::parse(url).ok()).collect();
        }
        // The flags come last, because their hosts may have left the cluster long ago.
        let own = &self.setup.member;
        let is_own = |url: &Url| own.peer_urls.iter().any(|own| is_same_address(own, url.as_str()));
        self.config.join.urls.iter().filter(|url| !is_own(url)).cloned().collect()
    }

    async fn complete_greeting(&self) -> Result<(), ServerError> {
        let setup = self.setup.clone();
        let peers = self.peers.clone();
        blocking(move || {
            let data_dir =
                DataDir::open(setup.fs.clone(), &setup.data_dir, setup.wal_dir.as_deref())?;
            if let Some(identity) = data_dir.identity() {
                peers.require_same_origin(identity);
            }
            Ok(())
        })
        .await
    }

    async fn pull_from(&self, id: u64, url: &str) -> Result<Attempt, ServerError> {
        let requested = self.peer_server.request_state(self.peers, (id, url), options::random()?);
        let donation = match requested.await {
            Ok(donation) => donation,
            Err(status) if is_expulsion(&status) => {
                return Ok(Attempt::Refused(status_reason(&status)));
            }
            // A peer of an old release can donate after its upgrade, so this member must not give up in either case.
            Err(status) if status.code() == Code::Unimplemented => {
                return Ok(Attempt::Failed(
                    "the peer's release is too old; upgrade that peer".to_owned(),
                ));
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
        let storage = options::state_storage(self.config, installation.data_dir());
        match donation.store(storage).await {
            Ok(()) => blocking(move || installation.finish(level)).await?,
            Err(status) if is_lack_of_space(&status) => {
                tracing::error!(reason = status.message(), "cannot store the state of a peer");
                return Ok(Attempt::NoSpace);
            }
            Err(status) if is_write_error(&status) => {
                return Ok(Attempt::Refused(status_reason(&status)));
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

/// Returns the error with which the process ends, and logs a restart.
pub(super) fn error_of(end: End) -> ServerError {
    match end {
        End::Restart => {
            tracing::warn!("{RESTART}");
            RunError::Restart(RESTART).into()
        }
        End::Start(error) => error.into(),
        End::Run(error) => error.into(),
    }
}

pub(super) fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_secs())
}

/// Runs work that waits for the disk on another thread.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RecoverError> + Send + 'static,
) -> Result<T, ServerError> {
    Ok(tokio::task::spawn_blocking(work).await.map_err(std::io::Error::other)??)
}

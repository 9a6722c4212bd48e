//! Chooses the member for a save, and downloads its snapshot.
//!
//! A member sends the state that it has applied, also if it is cut off from its cluster. So a save first makes a
//! linearizable read, on the same connection. After that read, the member has applied every acknowledged write.
//!
//! ```text
//! round 1   c: no leader      a: no response      b: revision 9   -> download from b
//!
//! round 1   c: no leader      a: no response      b: no leader
//! round n   c: no leader                          b: no leader    -> download from the more advanced of c and b
//! ```
//!
//! The rounds outlast an election. A snapshot that no quorum has confirmed may be the last copy, so the save takes it
//! with a warning. It never does so if a member has confirmed a higher revision: then the snapshot is known to be old.
//!
//! A download has no time limit while its bytes arrive, nor while it waits behind other downloads that go on.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use quorate_backup::commands::error::{SnapshotError, failed};
use quorate_backup::commands::{Origin, RunningCluster};
use quorate_backup::location::LocalFile;
use quorate_backup::saved_revision;
use quorate_storage::backup::{Download, Image};
use quorate_storage::os_fs::open_read_only;
use quorate_transport::Connector;
use tokio::time::{Instant, sleep, timeout};

use super::terminal::{Progress, warn};
use crate::client::{
    AWAITS_QUORUM, CALL_TIMEOUT, Credentials, Member, TransferEvent, TransferFault, Unconfirmed,
    split_endpoints,
};

const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// The silence in a download after which the member must prove that it runs.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// A member counts as frozen after so many probes in a row without a response and without bytes: after 30 s.
const MISSED_PROBES_MAX: u32 = 2;
/// A member that responds may send nothing for so many probes, which is a minute. Then its disk counts as hung.
const SILENT_PROBES_MAX: u64 = 12;
/// A member may read all rows before it sends the first byte. It gets one more probe for so many bytes of its store.
const BYTES_PER_PROBE: u64 = 4 << 20;
/// A message of the snapshot fits into one frame of HTTP/2.
const FRAME_BYTES: u32 = 64 << 10;

/// The members of which one sends the snapshot.
pub(in crate::cli) struct Endpoints<'a> {
    /// Separated by commas.
    pub(in crate::cli) urls: &'a str,
    pub(in crate::cli) credentials: &'a Credentials,
    /// The time for the choice and the download together.
    pub(in crate::cli) time_limit: Option<Duration>,
}

/// A member that has responded.
struct Candidate<'a> {
    endpoint: &'a str,
    member: Member,
    cluster: u64,
    revision: i64,
    applied_index: u64,
    store_bytes: u64,
}

/// One search for a snapshot.
struct Search<'a> {
    credentials: &'a Credentials,
    file: &'a LocalFile,
    /// The time for one request, and for an election.
    patience: Duration,
    /// The highest revision that a quorum has confirmed.
    confirmed: i64,
    /// The endpoint whose failure is reported, and its reason.
    failure: Option<(&'a str, String)>,
}

impl RunningCluster for Endpoints<'_> {
    fn download<'a>(
        &'a self,
        file: &'a LocalFile,
    ) -> LocalBoxFuture<'a, Result<Origin, SnapshotError>> {
        Box::pin(self.search(file))
    }
}

impl Endpoints<'_> {
    async fn search(&self, file: &LocalFile) -> Result<Origin, SnapshotError> {
        let endpoints: Vec<&str> = split_endpoints(self.urls).collect();
        // Silent endpoints must leave a part of a short time limit to the download.
        let shares = 2 * u32::try_from(endpoints.len()).unwrap_or(u32::MAX / 4) + 2;
        let patience = self.time_limit.map_or(CALL_TIMEOUT, |it| CALL_TIMEOUT.min(it / shares));
        let credentials = self.credentials;
        let search = Search { credentials, file, patience, confirmed: 0, failure: None };
        let Some(limit) = self.time_limit else { return search.run(endpoints).await };
        timeout(limit, search.run(endpoints)).await.unwrap_or_else(|_| {
            let reason =
                format!("deadline exceeded after {limit:?}; raise or omit --command-timeout");
            Err(SnapshotError::Endpoint { endpoint: self.urls.to_owned(), reason })
        })
    }
}

impl<'a> Search<'a> {
    async fn run(mut self, mut endpoints: Vec<&'a str>) -> Result<Origin, SnapshotError> {
        let mut waiting_since = Instant::now();
        let mut unconfirmed: Vec<(Candidate<'a>, Unconfirmed)> = Vec::new();

        // Take the first member that is current. An endpoint that fails is left out of later rounds.
        loop {
            let round_began = Instant::now();
            for endpoint in endpoints {
                let Some(candidate) = self.reach(endpoint).await else { continue };
                match self.confirm(&candidate).await {
                    Err(doubt) => unconfirmed.push((candidate, doubt)),
                    Ok(revision) => {
                        self.confirmed = self.confirmed.max(revision);
                        if let Some(origin) = self.fetch(&candidate, revision).await? {
                            return Ok(origin);
                        }
                        // This member may have been the leader.
                        waiting_since = Instant::now();
                    }
                }
            }
            let has_waited = round_began >= waiting_since + self.patience;
            if has_waited || !unconfirmed.iter().any(|(_, doubt)| doubt.may_pass) {
                break;
            }
            endpoints = unconfirmed.drain(..).map(|(candidate, _)| candidate.endpoint).collect();
            sleep(ROUND_INTERVAL.min(self.patience / 2)).await;
        }

        // Take the most advanced of the other members.
        unconfirmed.retain(|(candidate, _)| candidate.revision >= self.confirmed);
        unconfirmed.sort_by_key(|(it, _)| std::cmp::Reverse((it.revision, it.applied_index)));
        for (candidate, Unconfirmed { reason, .. }) in unconfirmed {
            if let Some(origin) = self.fetch(&candidate, self.confirmed).await? {
                let staleness = Some(format!(
                    "no quorum has confirmed that {} is current ({reason}), so the snapshot may lack \
                     acknowledged writes; save again once the cluster has a quorum",
                    candidate.endpoint
                ));
                return Ok(Origin { staleness, ..origin });
            }
        }
        let (endpoint, reason) = self.failure.unwrap_or(("", "no endpoint is given".to_owned()));
        if reason.ends_with(AWAITS_QUORUM) {
            // The error goes into a Job's report, where these commands would not apply.
            warn(&format!(
                "{endpoint} sends no snapshot until enough other members are back, or is still checking its data \
                 after a start. To save its data now, run these commands on its host, with its own --data-dir and any --wal-dir:\n  \
                 systemctl stop quorate\n  \
                 quorate snapshot save saved.db --data-dir /var/lib/quorate\n  \
                 systemctl start quorate"
            ));
        }
        Err(SnapshotError::Endpoint { endpoint: endpoint.to_owned(), reason })
    }

    /// Records a failure. Without a quorum, a member that waits for one has data to save, so the failures of members that
    /// are down or less advanced must not hide it.
    fn fail(&mut self, endpoint: &'a str, reason: String) {
        let awaits_quorum =
            |(other, known): &(&str, String)| *other != endpoint && known.ends_with(AWAITS_QUORUM);
        if self.confirmed > 0 || !self.failure.as_ref().is_some_and(awaits_quorum) {
            self.failure = Some((endpoint, reason));
        }
    }

    /// Connects, logs in and asks for the member's state. Records a failure.
    async fn reach(&mut self, endpoint: &'a str) -> Option<Candidate<'a>> {
        let asking = async {
            let tune = |it: Connector| it.with(|options| options.max_frame_size(FRAME_BYTES));
            let member = Member::connect(endpoint, self.credentials, tune).await?;
            let status = member.status().await?;
            let header = status.header.ok_or("the response has no header")?;
            Ok(Candidate {
                endpoint,
                member,
                cluster: header.cluster_id,
                revision: header.revision,
                applied_index: status.raft_applied_index,
                store_bytes: status.db_size.try_into().unwrap_or(0),
            })
        };
        // The handshake and the login come before the request.
        let limit = 2 * self.patience;
        let reached: Result<_, String> =
            timeout(limit, asking).await.unwrap_or_else(|_| Err(silent_for(limit)));
        reached.map_err(|reason| self.fail(endpoint, reason)).ok()
    }

    async fn confirm(&self, candidate: &Candidate<'_>) -> Result<i64, Unconfirmed> {
        let confirmed = timeout(self.patience, candidate.member.confirm()).await;
        let late = |_| Err(Unconfirmed { reason: silent_for(self.patience), may_pass: true });
        confirmed.unwrap_or_else(late)
    }

    /// Downloads a snapshot that has at least `revision`. Records a failure of the member, and returns `None` for it.
    async fn fetch(
        &mut self,
        candidate: &Candidate<'a>,
        revision: i64,
    ) -> Result<Option<Origin>, SnapshotError> {
        let unwritable = || failed(&format!("write {}", self.file.place()));
        let file = File::create(self.file.path()).map_err(unwritable())?;
        let mut download = Download::new(&file);
        let reason = match candidate.transfer(&mut download).await {
            Err(TransferFault::Write(error)) => return Err(unwritable()(error)),
            Err(TransferFault::Member(reason)) => reason,
            Ok((version, time_ms)) => {
                file.sync_all().map_err(unwritable())?;
                let Some(defect) = self.defect(revision) else {
                    let cluster = candidate.cluster;
                    let matched_digest = download.matched_digest();
                    let staleness = None;
                    return Ok(Some(Origin {
                        version,
                        time_ms,
                        cluster,
                        staleness,
                        matched_digest,
                    }));
                };
                defect
            }
        };
        self.fail(candidate.endpoint, reason);
        Ok(None)
    }

    /// Returns why the downloaded file is no snapshot with `revision`. A proxy may ask another member for each request.
    fn defect(&self, revision: i64) -> Option<String> {
        let read = || -> Result<i64, Box<dyn std::error::Error>> {
            let name = PathBuf::from("its file");
            Ok(saved_revision(&Image::open(open_read_only(self.file.path())?, &name)?)?)
        };
        match read() {
            Err(error) => Some(error.to_string()),
            Ok(saved) if saved < revision => Some(format!(
                "its file ends at revision {saved}, but the cluster has reached {revision}; name a member \
                 instead of a proxy"
            )),
            Ok(_) => None,
        }
    }
}

impl Candidate<'_> {
    async fn transfer(&self, file: &mut Download<'_>) -> Result<(String, i64), TransferFault> {
        let received_bytes = Cell::new(0);
        let has_progress = Cell::new(false);
        let mut shown = Progress::new("Received");
        let mut progress = |event| {
            has_progress.set(true);
            match event {
                TransferEvent::Queued => {
                    // A closed stderr must not fail a backup.
                    let _ = writeln!(
                        io::stderr(),
                        "Waiting for a turn at {}, which is sending other snapshots",
                        self.endpoint
                    );
                }
                TransferEvent::QueueMoved => {}
                TransferEvent::Received { bytes, total_bytes } => {
                    received_bytes.set(bytes);
                    shown.report(bytes, total_bytes);
                }
            }
        };
        tokio::select! {
            biased;
            transferred = self.member.snapshot(file, &mut progress) => transferred,
            reason = self.stall(&received_bytes, &has_progress) => Err(TransferFault::Member(reason)),
        }
    }

    /// Returns once the download has stalled. Counts probes instead of time, because this process may pause too.
    async fn stall(&self, received_bytes: &Cell<u64>, has_progress: &Cell<bool>) -> String {
        let mut silent_probes = 0;
        let mut missed_probes = 0;
        loop {
            let before = received_bytes.get();
            sleep(PROBE_INTERVAL).await;
            let responds = has_progress.get() || self.member.responds().await;
            // On a slow link, the response to a probe waits behind the snapshot's bytes.
            if has_progress.take() {
                silent_probes = 0;
                missed_probes = 0;
                continue;
            }
            silent_probes += 1;
            missed_probes = if responds { 0 } else { missed_probes + 1 };
            if missed_probes == MISSED_PROBES_MAX {
                return format!("it stopped responding after {before} bytes");
            }
            let reading_probes = if before == 0 { self.store_bytes / BYTES_PER_PROBE } else { 0 };
            if silent_probes >= SILENT_PROBES_MAX + reading_probes {
                return format!(
                    "it responds, but sends nothing after {before} bytes; check its disk, and whether it is busy with other snapshots"
                );
            }
        }
    }
}

fn silent_for(limit: Duration) -> String {
    format!("no response within {limit:.1?}")
}

//! The archiver's requests to a member: the snapshot that opens a session, checks, and the watch.

use std::cell::Cell;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use quorate_backup::archive::{
    ArchiveError, Changes, Ends, Opening, Reason, Snapshot, time_text, users_version,
};
use quorate_backup::archiver::{Check, Event, Failure, PAUSE_MS_MAX, Part};
use quorate_backup::commands::error::{archive_fault, location_fault};
use quorate_backup::location::LocalFile;
use quorate_logic::mvcc::stored::Numbers;
use quorate_proto::jobs::Fault;
use quorate_proto::mvccpb::event::EventType;
use quorate_transport::Connector;
use tokio::time::{sleep, timeout};

use super::leases::Leases;
use super::records::Records;
use super::status::Faults;
use crate::client::{CALL_TIMEOUT, Credentials, Member, TransferEvent, Watch};

/// A member reads all rows before it sends the first byte of a snapshot.
const SILENCE_MAX: Duration = Duration::from_secs(10 * 60);

/// One connection to a member.
#[derive(Clone)]
pub(super) struct Source {
    member: Member,
    endpoint: String,
}

/// A watch of all keys.
pub(super) struct Reader {
    source: Source,
    start_revision: i64,
    watch: Option<Watch>,
    leases: Leases,
    /// The revision whose events are arriving.
    open: Option<(i64, Changes)>,
}

impl Source {
    /// Performs `Action::Open`.
    pub(super) async fn open(
        records: &Records<'_>,
        endpoint: &str,
        credentials: &Credentials,
        forced: Option<Reason>,
        faults: &Faults,
    ) -> Result<(Self, Opening), Failure> {
        let lost = |reason: String| (Part::Cluster, cannot_follow(endpoint, &reason));
        let unreadable =
            |error: ArchiveError| (Part::Upload, faults.of_archive(Part::Upload, &error));
        let archive = records.create_archive().await.map_err(unreadable)?;
        let member = timeout(CALL_TIMEOUT, Member::connect(endpoint, credentials, tune)).await;
        let member = member.map_err(|_| lost(format!("no response within {CALL_TIMEOUT:?}")))?;
        let source = Self { member: member.map_err(lost)?, endpoint: endpoint.to_owned() };
        // The first check only spares the archive a listing while the cluster has no leader.
        source.ask().await.map_err(lost)?;
        let ends = Ends::read(archive).await.map_err(unreadable)?;
        let check = source.ask().await.map_err(lost)?;
        let untaken = |fault, reason: String| {
            faults.record(Part::Base, fault);
            let remedy =
                "check the free space in TMPDIR, and that the archiver's user has the role root";
            (Part::Base, format!("cannot take a snapshot of {endpoint}: {reason}; {remedy}"))
        };
        let local = LocalFile::unnamed();
        let local = local.map_err(|error| untaken(location_fault(&error), error.to_string()))?;
        let snapshot = source.snapshot(local, check).await;
        let snapshot = snapshot.map_err(|reason| untaken(Fault::Other, reason))?;
        let opening = ends.compare(check.cluster, snapshot, forced).await.map_err(|error| {
            faults.record(Part::Base, archive_fault(&error));
            (Part::Base, error.to_string())
        });
        let opening = opening?;
        log_resumption(&opening);
        Ok((source, opening))
    }

    /// Returns a checked snapshot that is not older than `check`, and a time at which it had begun.
    async fn snapshot(
        &self,
        local: LocalFile,
        check: Check,
    ) -> Result<(Arc<Snapshot>, i64), String> {
        let file = File::create(local.path()).map_err(|error| error.to_string())?;
        let has_progress = Cell::new(false);
        let mut progress = |event| {
            has_progress.set(true);
            if event == TransferEvent::Queued {
                tracing::info!(endpoint = %self.endpoint, "waiting for a turn, because the member is sending other snapshots");
            }
        };
        let (_, time_ms) = tokio::select! {
            snapshot = self.member.snapshot(&file, &mut progress) => snapshot.map_err(|error| error.to_string())?,
            () = stalled(&has_progress) => return Err(format!("the member sent nothing for {SILENCE_MAX:?}")),
        };
        let snapshot =
            Snapshot::open(local, "the snapshot").await.map_err(|error| error.to_string())?;
        if snapshot.identity.revision < check.revision {
            return Err(format!(
                "it lacks revision {}, which the member has reported",
                check.revision
            ));
        }
        Ok((snapshot, time_ms))
    }

    pub(super) async fn check(&self) -> Event {
        self.ask().await.map_or_else(|reason| self.lost(&reason), Event::Checked)
    }

    /// Asks for the users after the revision, so that they were unchanged up to that revision.
    async fn ask(&self) -> Result<Check, String> {
        let header = self.member.current().await?;
        let (auth_revision, is_enabled) = self.member.users().await?;
        let users = users_version(auth_revision, is_enabled);
        Ok(Check { cluster: header.cluster_id, revision: header.revision, users })
    }

    fn lost(&self, reason: &str) -> Event {
        Event::Lost(cannot_follow(&self.endpoint, reason))
    }
}

impl Reader {
    pub(super) fn new(source: Source, start_revision: i64) -> Self {
        Self { source, start_revision, watch: None, leases: Leases::new(), open: None }
    }

    /// Returns the whole revisions that the next response completes.
    pub(super) async fn next(&mut self) -> Event {
        self.read().await.unwrap_or_else(|reason| self.source.lost(&reason))
    }

    async fn read(&mut self) -> Result<Event, String> {
        let member = &self.source.member;
        let watch = match &mut self.watch {
            Some(watch) => watch,
            None => self.watch.insert(member.watch(self.start_revision).await?),
        };
        let response = watch.next().await?;
        if response.compact_revision != 0 {
            return Err("a compaction overtook the watch".to_owned());
        }
        if response.canceled {
            return Err(format!("the member canceled the watch: {}", response.cancel_reason));
        }
        self.leases.learn(member, &response.events).await?;
        let mut revisions = Vec::new();
        for event in response.events {
            let is_delete = event.r#type() == EventType::Delete;
            let kv = event.kv.ok_or("an event has no key")?;
            revisions.extend(self.open.take_if(|(revision, _)| *revision != kv.mod_revision));
            let (_, changes) =
                self.open.get_or_insert_with(|| (kv.mod_revision, Changes::default()));
            let numbers = Numbers {
                create_revision: kv.create_revision,
                mod_revision: kv.mod_revision,
                version: kv.version,
                lease: kv.lease,
            };
            match is_delete {
                true => changes.delete(kv.key),
                false => changes.put(kv.key, &kv.value, numbers, self.leases.ttl_s(kv.lease)),
            }
            // A response is far smaller than the limit, so it has completed no earlier revision.
            if changes.is_oversized() {
                return Ok(Event::Oversized);
            }
        }
        // Only a fragment can end inside a revision.
        revisions.extend(self.open.take_if(|_| !response.fragment));
        Ok(Event::Revisions(revisions))
    }
}

/// Logs where the archiver continues the archive, and whether its absence leaves a gap.
///
/// If the cluster does not continue the archive, the archiver logs the reason when it begins the new timeline. A
/// compaction also gets a warning here, because it has destroyed revisions that the archiver had yet to read.
fn log_resumption(opening: &Opening) {
    if matches!(opening.continued, Err(Reason::Compacted)) {
        tracing::warn!(
            restorable_again_from = opening.snapshot.identity.revision,
            "the cluster has compacted its history beyond the end of the archive; the revisions in this gap cannot be \
             restored"
        );
    }
    let Ok(tip) = &opening.continued else { return };
    let after_revision = tip.chunk.last;
    let missed_revisions = opening.snapshot.identity.revision - after_revision;
    let timeline = tip.timeline.id;
    tracing::info!(timeline = %timeline, after_revision, missed_revisions, "resuming a timeline");

    // The archiver cannot know when the missed revisions were committed, so it offers no time for them.
    let confirmed_ms = tip.chunk.span.to_ms;
    let is_long_pause = opening.time_ms - confirmed_ms > PAUSE_MS_MAX;
    if missed_revisions > 0 || is_long_pause {
        // A timeline that ends with its base has confirmed no time yet.
        let since = time_text(if confirmed_ms > 0 { confirmed_ms } else { tip.chunk.seen_ms });
        tracing::info!(since, "the outage leaves a gap; restore it by revision, not by time");
    }
}

fn cannot_follow(endpoint: &str, reason: &str) -> String {
    let remedy =
        "check that the cluster has a leader, and that the archiver's user has the role root";
    format!("cannot follow {endpoint}: {reason}; {remedy}")
}

/// Returns once a download has stopped making progress. A member whose disk hangs still answers pings.
async fn stalled(has_progress: &Cell<bool>) {
    loop {
        sleep(SILENCE_MAX).await;
        if !has_progress.take() {
            return;
        }
    }
}

fn tune(connector: Connector) -> Connector {
    connector.with(|options| {
        // An unread watch leaves space for the checks, in the much larger window of the connection.
        let options = options.initial_stream_window_size(1 << 20);
        options.http2_keep_alive_interval(CALL_TIMEOUT).keep_alive_timeout(2 * CALL_TIMEOUT)
    })
}

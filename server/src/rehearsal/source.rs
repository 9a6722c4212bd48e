//! Makes the requests of a rehearsal: `Status`, `Snapshot` and `HashKV`, and a login if there is a password.

use std::cell::Cell;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_base::text::size;
use quorate_storage::etcd::FollowError;
use quorate_storage::wal::Metadata;
use tokio::runtime::Runtime;

use super::scratch::ScratchDir;
use super::{POLL_INTERVAL, Plan, Stop};
use crate::client::{CALL_TIMEOUT, HashReply, Member, TransferEvent, TransferFault};

const VERSIONS: [&str; 3] = ["3.5.", "3.6.", "3.7."];
/// The longest wait for a hash, or for the next part of a snapshot. A defragmentation delays both.
const SILENCE_MAX: Duration = Duration::from_secs(600);
/// A request that belongs to a comparison ends only at the second signal.
pub(super) const SECOND_SIGNAL: u32 = 2;

pub(super) struct Status {
    pub(super) ids: Metadata,
    pub(super) version: String,
    pub(super) revision: i64,
    pub(super) commit_index: u64,
    pub(super) applied_index: u64,
    pub(super) database_bytes: u64,
    pub(super) is_leader: bool,
    /// The response came on a new connection, and so perhaps from another process with other files.
    pub(super) is_reconnected: bool,
}

/// The member of etcd.
pub(super) struct Source<'a> {
    plan: &'a Plan<'a>,
    runtime: Runtime,
    endpoint: &'a str,
    ids: Metadata,
    /// Only a request for the status connects. So later responses come from the process of that status.
    member: Option<Member>,
    /// The start of the running request, or its last progress.
    heard_at: Cell<Instant>,
}

impl<'a> Source<'a> {
    pub(super) fn new(plan: &'a Plan<'a>) -> Result<Self, Stop> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        Ok(Self {
            plan,
            runtime: runtime.map_err(|error| Stop::Unsuitable(format!("cannot start: {error}")))?,
            endpoint: "",
            ids: Metadata { cluster_id: 0, member_id: 0 },
            member: None,
            heard_at: Cell::new(Instant::now()),
        })
    }

    pub(super) fn endpoint(&self) -> &str {
        self.endpoint
    }

    /// Finds the endpoint of the member with these IDs. Another member's hash would not show whether this WAL is current.
    pub(super) fn choose(&mut self, ids: Metadata) -> Result<Status, Stop> {
        self.ids = ids;
        let mut reasons = Vec::new();
        for endpoint in &self.plan.endpoints {
            self.endpoint = endpoint;
            self.member = None;
            match self.status() {
                Ok(status) if VERSIONS.iter().any(|it| status.version.starts_with(it)) => {
                    return Ok(status);
                }
                Ok(Status { version, .. }) => {
                    return Err(Stop::Unsuitable(format!(
                        "{endpoint} runs etcd {version}, but a rehearsal needs 3.5 to 3.7; stop the member, and run \
                         `quorate migrate --check`"
                    )));
                }
                Err(Stop::Signal) => return Err(Stop::Signal),
                Err(stop) => reasons.push(stop.to_string()),
            }
        }
        reasons.push(format!(
            "set --endpoints to the client URL of {ids}, which owns the data directory"
        ));
        Err(Stop::Request(reasons.join("; ")))
    }

    pub(super) fn status(&mut self) -> Result<Status, Stop> {
        let ask = |member: &Member| self.wait(member.status(), 2 * CALL_TIMEOUT, SECOND_SIGNAL);
        let known = self.member.as_ref().and_then(|member| ask(member).ok());
        let is_reconnected = known.is_none();
        let status = match known {
            Some(status) => status,
            None => {
                let connecting = Member::connect(self.endpoint, &self.plan.credentials, |it| it);
                let member = self.wait(connecting, 2 * CALL_TIMEOUT, SECOND_SIGNAL)?;
                let status = ask(&member)?;
                self.member = Some(member);
                status
            }
        };
        let header = status.header.unwrap_or_default();
        let ids = Metadata { cluster_id: header.cluster_id, member_id: header.member_id };
        if ids != self.ids {
            return Err(FollowError::gap(format!("{} is {ids}", self.endpoint)).into());
        }
        Ok(Status {
            ids,
            version: status.version,
            revision: header.revision,
            commit_index: status.raft_index,
            applied_index: status.raft_applied_index,
            database_bytes: status.db_size.try_into().unwrap_or(0),
            is_leader: status.leader == ids.member_id,
            is_reconnected,
        })
    }

    pub(super) fn hash(&self, revision: i64) -> Result<HashReply, Stop> {
        self.wait(self.member().hash(revision), SILENCE_MAX, SECOND_SIGNAL)
    }

    /// Downloads a snapshot of about `bytes` into `dir`, and returns its path. Gives up after so many `signals`.
    pub(super) fn download(
        &self,
        dir: &ScratchDir,
        bytes: u64,
        signals: u32,
    ) -> Result<PathBuf, Stop> {
        dir.check_space(bytes)?;
        let path = dir.path().join("snapshot.db");
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
        let file = file.map_err(Stop::scratch(&path))?;
        let mut progress = |event| {
            self.heard_at.set(Instant::now());
            // etcd has no queue for snapshots.
            let TransferEvent::Received { bytes, total_bytes } = event else { return };
            (self.plan.show_progress)(&format!(
                "Received {} of {}",
                size(bytes),
                size(total_bytes)
            ));
        };
        let transfer = async {
            match self.member().snapshot(&file, &mut progress).await {
                Ok(_) => Ok(Ok(())),
                Err(TransferFault::Write(error)) => Ok(Err(error)),
                Err(TransferFault::Member(reason)) if reason.contains("permission denied") => {
                    Err(format!(
                        "cannot take a snapshot: {reason}; give --user a user with the role root"
                    ))
                }
                Err(TransferFault::Member(reason)) => {
                    Err(format!("cannot take a snapshot: {reason}"))
                }
            }
        };
        self.wait(transfer, SILENCE_MAX, signals)?.map_err(Stop::scratch(&path))?;
        Ok(path)
    }

    fn member(&self) -> &Member {
        self.member.as_ref().expect("a status precedes each other request")
    }

    /// Runs a request, unless it makes no progress for `silence_max`, or so many `signals` arrive.
    fn wait<T>(
        &self,
        request: impl Future<Output = Result<T, String>>,
        silence_max: Duration,
        signals: u32,
    ) -> Result<T, Stop> {
        let failed = |reason| Stop::Request(format!("{}: {reason}", self.endpoint));
        self.heard_at.set(Instant::now());
        let giving_up = async {
            while self.heard_at.get().elapsed() < silence_max {
                if self.plan.signals.load(Ordering::Relaxed) >= signals {
                    return Stop::Signal;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            failed(format!("no response within {silence_max:?}"))
        };
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                response = request => response.map_err(failed),
                stop = giving_up => Err(stop),
            }
        })
    }
}

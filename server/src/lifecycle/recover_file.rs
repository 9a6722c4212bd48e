//! Reads the file `recover` of `--start-dir`, and performs the decisions of [`SurvivorWait`] about it.
//!
//! The text of the file is the same for every loss of one cluster. The first row that applies identifies a request:
//!
//! | `--start-dir` | a request is new if |
//! |---|---|
//! | has a file `recover-id` | that file has another text |
//! | is a Kubernetes volume | the member has seen the mounted volume without the request |
//! | any other | `recover` has another modification time |
//!
//! The kubelet writes its files again for each pod, and after a reboot. Their times would revive a spent request.
//! Inode numbers and change times are unsafe too: a remount or a `chown` can change them.
//!
//! # Making a request
//!
//! The files replace `--force-new-cluster` for a supervisor, such as the operator, that cannot easily change flags during an
//! outage. `--start-dir` requires `--join` with the members' peer URLs. Only one member may get the request, and only if the
//! other disks are gone for good, because members that return later continue as a second cluster.
//!
//! 1. Write a text that was never used before, such as the date and time, into `recover-id`.
//! 2. Write the cluster ID from `snapshot last-entry` and the survivor's name into `recover`, as in `d2545166ae5683c4 a`.
//! 3. Restart the member. It first looks for its former peers, and logs `left the lost cluster` if it continues alone.
//! 4. Delete `recover` first, and then `recover-id`. In the other order, the member could mistake the old request for a new one.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_logic::replica::{
    LeaveRequest, Stamp, SurvivorProcess, SurvivorWait, Verdict, rejoin_patience,
};
use quorate_member::config::Config;
use quorate_member::peer::PeerServer;
use quorate_member::runtime::handle::{Handle, Stop};
use quorate_storage::data_dir::DataDir;
use quorate_storage::fs::SharedFs;
use quorate_storage::recovery::survivor::{self, Stored};
use quorate_storage::recovery::{RecoverError, Setup};

use super::roster::Roster;
use super::{ServerError, options};

/// Time between two rounds of requests to the peers.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// Time between two reads of the file by a running member.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The link to the current files of a Kubernetes volume. The kubelet replaces the link atomically.
const KUBELET_LINK: &str = "..data";
/// The most bytes that are read from a file of `--start-dir`.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// The endings of two marks beside the name of an open request. Each start takes them away. So a failed rejoin counts
/// only for the start that follows it directly, and not after a later power cut.
///
/// The first is followed by the index and the term at which the Raft log ended.
const REJOINING: &str = "-rejoining-";
const REJOINED: &str = "-rejoined";
/// The reason with which a member stops in order to restart.
const REJOIN_FAILED: &str = "the lost cluster has formed no quorum with this member";

/// The file `recover`, as one member of one cluster reads it.
pub(super) struct RecoverFile {
    start_dir: PathBuf,
    cluster_id: u64,
    name: String,
    fs: SharedFs,
    data_dir: PathBuf,
    wal_dir: Option<PathBuf>,
    election_timeout: Duration,
}

impl RecoverFile {
    /// Returns `None` without `--start-dir`.
    pub(super) fn new(config: &Config, setup: &Setup) -> Option<Arc<Self>> {
        Some(Arc::new(Self {
            start_dir: config.join.start_dir.clone()?,
            cluster_id: setup.cluster_id,
            name: config.member.name.clone(),
            fs: setup.fs.clone(),
            data_dir: setup.data_dir.clone(),
            wal_dir: setup.wal_dir.clone(),
            election_timeout: options::election_timeout(config),
        }))
    }

    /// Returns whether a starting member leaves its cluster, or `None` if no open request names the member.
    ///
    /// `--force-new-cluster` is a request of its own. With `is_forced`, the file only adds the wait for the peers.
    pub(super) async fn decide(
        self: &Arc<Self>,
        config: &Config,
        setup: &Setup,
        peer_server: &PeerServer,
        is_forced: bool,
    ) -> Result<Option<bool>, ServerError> {
        let marks = self.blocking(Self::take_rejoin_marks).await?;
        let has_rejoined = match self.blocking(Self::read_at_start).await? {
            LeaveRequest::Absent => return Ok(None),
            LeaveRequest::Spent if !is_forced => {
                log_spent(&self.start_dir);
                return Ok(None);
            }
            LeaveRequest::Spent => false,
            LeaveRequest::Open(name) => marks.contains(&format!("{name}{REJOINED}")),
        };
        let own = SurvivorProcess {
            cluster_id: self.cluster_id,
            member_id: setup.member.id,
            process_id: peer_server.process_id(),
            may_rejoin: !has_rejoined && !is_forced,
        };
        let stored = self.blocking(Self::stored).await?;
        let roster = Roster::new(setup, &config.join.urls, &stored.members);
        self.wait(own, roster, &stored, peer_server, is_forced).await.map(Some)
    }

    /// Asks the peers until [`SurvivorWait`] has decided. Returns whether the member leaves.
    async fn wait(
        self: &Arc<Self>,
        own: SurvivorProcess,
        mut roster: Roster<'_>,
        stored: &Stored,
        peer_server: &PeerServer,
        is_forced: bool,
    ) -> Result<bool, ServerError> {
        let mut wait = SurvivorWait::new(own, self.election_timeout);
        let mut search = peer_server.search();
        let began = Instant::now();
        let mut logged = None;
        loop {
            let asked_at = began.elapsed();
            let round = roster.ask(&mut search).await;
            let verdict = wait.decide(asked_at, began.elapsed(), &round);
            // The wait may be long, and the request may be withdrawn or replaced by then.
            match (self.blocking(Self::read).await?, verdict) {
                (LeaveRequest::Absent, _) => {
                    tracing::info!("the request to leave the lost cluster was withdrawn");
                    return Ok(false);
                }
                // A late `recover-id` has revealed an old request.
                (LeaveRequest::Spent, _) if !is_forced => {
                    log_spent(&self.start_dir);
                    return Ok(false);
                }
                (_, Verdict::Leave) => return Ok(true),
                (LeaveRequest::Open(name), Verdict::Stay) => {
                    self.blocking(move |file| file.spend(&name)).await?;
                    return Ok(false);
                }
                (LeaveRequest::Open(name), Verdict::Rejoin(peers)) => {
                    let mark =
                        format!("{name}{REJOINING}{}-{}", stored.last_index, stored.last_term);
                    self.blocking(move |file| file.mark(&mark)).await?;
                    tracing::warn!(
                        peers = peers.join(","),
                        within_s = rejoin_patience(self.election_timeout).as_secs(),
                        "rejoining the lost cluster, because enough of its voters run for a quorum; without a quorum \
                         in time, this member restarts and leaves; to leave sooner, stop those peers and restart it"
                    );
                    return Ok(false);
                }
                (_, Verdict::Stay | Verdict::Rejoin(_)) => return Ok(false),
                (_, Verdict::Wait(reasons)) => {
                    // A long wait is logged again after each patience.
                    let period = asked_at.as_millis() / wait.patience().as_millis().max(1);
                    let state = Some((period, reasons.join("; ")));
                    if state != logged {
                        log_wait(&reasons, asked_at);
                        logged = state;
                    }
                }
            }
            tokio::time::sleep(ROUND_INTERVAL).await;
        }
    }

    /// Spends a request while the cluster of the running member has a quorum, and notices a withdrawal.
    ///
    /// Otherwise a needless request would stay open until the next start, which may follow a power cut of all members.
    async fn watch(self: Arc<Self>, handle: Handle) {
        let began = Instant::now();
        let mut previous = None;
        let mut logged = None;
        loop {
            let reviewed = self.review(&mut previous, &handle, began).await;
            // A rejoined member spends its request promptly, so that its logs show the end of the recovery.
            let interval =
                if matches!(reviewed, Ok(true)) { ROUND_INTERVAL } else { WATCH_INTERVAL };
            let error = reviewed.err().map(|it| it.to_string());
            if let Some(error) = error.as_ref().filter(|_| error != logged) {
                tracing::error!(
                    error,
                    "cannot check the file `recover`; delete it if the cluster works"
                );
            }
            logged = error;
            tokio::time::sleep(interval).await;
        }
    }

    /// Returns whether the member has rejoined at `began`, and still waits for a quorum.
    async fn review(
        self: &Arc<Self>,
        previous: &mut Option<LeaveRequest>,
        handle: &Handle,
        began: Instant,
    ) -> Result<bool, ServerError> {
        let request = self.blocking(Self::read).await?;
        let is_unchanged = previous.replace(request.clone()).as_ref() == Some(&request);
        let LeaveRequest::Open(name) = &request else { return Ok(false) };
        let marks = self.blocking(Self::marks).await?;
        let is_rejoining = marks.iter().any(|mark| mark.starts_with(&format!("{name}{REJOINING}")));
        // A request that has just changed may be incomplete: its author may still write `recover-id`.
        if !is_unchanged {
            return Ok(is_rejoining);
        }
        // The read round begins after the file was read, so the quorum is newer than the request.
        if handle.linearize().await.is_ok() {
            let is_only_voter = handle.status().raft.is_only_voter.load(Ordering::Relaxed);
            if let Some(name) = request.refuted_by_quorum(is_only_voter).map(str::to_owned) {
                self.blocking(move |file| file.spend(&name)).await?;
            }
            return Ok(false);
        }
        // A peer of an old release may have later writes, and could form a quorum with this member after its upgrade.
        let is_overdue = began.elapsed() >= rejoin_patience(self.election_timeout);
        if is_rejoining && is_overdue && !handle.peers().refuses_old_peer() {
            let mark = format!("{name}{REJOINED}");
            self.blocking(move |file| file.mark(&mark)).await?;
            tracing::warn!(reason = REJOIN_FAILED, "restarting to leave the lost cluster");
            handle.queue().stop(Stop::Restart(REJOIN_FAILED));
            return Ok(false);
        }
        Ok(is_rejoining)
    }

    /// Uses the disk on another thread, because the calling thread also serves the probes.
    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, ServerError> + Send + 'static,
    ) -> Result<T, ServerError> {
        let file = Arc::clone(self);
        tokio::task::spawn_blocking(move || work(&file)).await.map_err(io::Error::other)?
    }

    /// Reads the request, and logs why a file has no effect.
    fn read_at_start(&self) -> Result<LeaveRequest, ServerError> {
        let found = read_request(&self.start_dir)?;
        let request = self.judge(&found)?;
        if request != LeaveRequest::Absent {
            return Ok(request);
        }
        if let Some((text, _)) = found.request {
            let own = format!("{:x} {}", self.cluster_id, self.name);
            match parse(&text) {
                Some(_) => tracing::info!(
                    text,
                    own,
                    "ignoring the file `recover`, because it names another cluster or member"
                ),
                None => tracing::warn!(
                    own,
                    "ignoring the file `recover`; write one line with the cluster ID in hexadecimal, a space and the \
                     name of the survivor"
                ),
            }
        }
        Ok(request)
    }

    fn read(&self) -> Result<LeaveRequest, ServerError> {
        self.judge(&read_request(&self.start_dir)?)
    }

    /// Compares the file with the spent requests, and records a withdrawal.
    fn judge(&self, found: &StartFiles) -> Result<LeaveRequest, ServerError> {
        let own = Some((self.cluster_id, self.name.as_str()));
        if let Some((_, stamp)) = found.request.as_ref().filter(|(text, _)| parse(text) == own) {
            return Ok(LeaveRequest::new(self.cluster_id, Some(*stamp), &self.marks()?));
        }
        // Only the kubelet's link proves that the directory is mounted, and that the author has removed the request.
        if found.is_volume {
            let withdrawn = LeaveRequest::forgotten_at_withdrawal(self.cluster_id);
            // The mark of its rejoin would spend the next request.
            self.forget(|mark| mark.split(REJOINING).next() == Some(&withdrawn))?;
        }
        Ok(LeaveRequest::Absent)
    }

    /// Reads the member list and the end of the Raft log from the disk. The recovery would fail with the same errors.
    fn stored(&self) -> Result<Stored, ServerError> {
        let read = || -> Result<_, RecoverError> {
            let (path, wal_dir) = (&self.data_dir, self.wal_dir.as_deref());
            let Some(identity) = DataDir::identity_at(&self.fs, path, wal_dir)? else {
                return Ok(Stored::default());
            };
            let data_dir = DataDir::open_unchanged(self.fs.clone(), path, wal_dir, identity)?;
            survivor::stored(&data_dir, &self.fs)
        };
        Ok(read()?)
    }

    fn spend(&self, name: &str) -> Result<(), ServerError> {
        // A power cut must not bring back an earlier stamp. A read-only volume may refuse the sync, and needs none.
        for synced in ["recover", "recover-id", "."] {
            let _ = File::open(self.start_dir.join(synced)).and_then(|file| file.sync_all());
        }
        self.mark(name)?;
        tracing::warn!(
            "ignoring the request to leave the lost cluster, because it has a leader again; the request is spent"
        );
        Ok(())
    }

    /// Returns all marks, and then removes those of a rejoin.
    ///
    /// A rejoined member acknowledges entries before it spends its request, and a power cut may come between the two.
    /// Only a leader changes a Raft log, so a changed log spends the request now.
    fn take_rejoin_marks(&self) -> Result<Vec<String>, ServerError> {
        let marks = self.marks()?;
        for (name, log_end) in marks.iter().filter_map(|mark| mark.split_once(REJOINING)) {
            if !marks.iter().any(|mark| mark == name) && has_log_changed(log_end, &self.stored()?) {
                self.spend(name)?;
            }
        }
        self.forget(|name| name.contains(REJOINING) || name.ends_with(REJOINED))?;
        Ok(marks)
    }

    fn marks(&self) -> Result<Vec<String>, ServerError> {
        Ok(DataDir::spent_requests(&self.fs, &self.data_dir).map_err(RecoverError::from)?)
    }

    fn mark(&self, name: &str) -> Result<(), ServerError> {
        Ok(DataDir::spend_request(&self.fs, &self.data_dir, name).map_err(RecoverError::from)?)
    }

    fn forget(&self, matches: impl Fn(&str) -> bool) -> Result<(), ServerError> {
        Ok(DataDir::forget_requests(&self.fs, &self.data_dir, matches)
            .map_err(RecoverError::from)?)
    }
}

/// Compares the Raft log with the `INDEX-TERM` of a mark. An unreadable mark counts as a change, which is the safe side.
fn has_log_changed(log_end: &str, stored: &Stored) -> bool {
    let numbers: Result<Vec<u64>, _> = log_end.split('-').map(str::parse).collect();
    let Ok([index, term]) = numbers.as_deref() else { return true };
    let are_terms_known = *term != 0 && stored.last_term != 0;
    *index != stored.last_index || (are_terms_known && *term != stored.last_term)
}

/// The result of one read of `--start-dir`.
struct StartFiles {
    /// The text of `recover` with its stamp.
    request: Option<(String, Stamp)>,
    /// The directory is a mounted Kubernetes volume.
    is_volume: bool,
}

/// Watches the file while the member runs, if there is a `--start-dir`.
pub(super) fn spawn_watch(config: &Config, setup: &Setup, handle: &Handle) {
    if let Some(file) = RecoverFile::new(config, setup) {
        tokio::spawn(file.watch(handle.clone()));
    }
}

fn log_spent(start_dir: &Path) {
    tracing::warn!(
        start_dir = %start_dir.display(),
        "ignoring the request to leave the lost cluster, because the cluster has had a leader since; after a new loss, \
         write the file `recover` again, or write a new `recover-id` if there is one; in a Kubernetes volume without \
         `recover-id`, first remove `recover` while this member runs"
    );
}

fn log_wait(reasons: &[String], waited: Duration) {
    let reason = match reasons {
        [] => "the lost cluster may still elect a leader".to_owned(),
        reasons => reasons.join("; "),
    };
    tracing::info!(reason, waited_s = waited.as_secs(), "waiting for a cluster");
}

fn read_request(start_dir: &Path) -> Result<StartFiles, ServerError> {
    let link = || std::fs::read_link(start_dir.join(KUBELET_LINK)).ok();
    loop {
        let version = link();
        // The kubelet adds the links of single files one by one, so both files are read behind its link.
        let folder = version.as_ref().map_or_else(|| start_dir.to_owned(), |it| start_dir.join(it));
        let request = match read_file(&folder.join("recover"))? {
            Some((text, modified_ns)) => match read_file(&folder.join("recover-id"))? {
                Some((id, _)) => Some((text, Stamp::Id(crc32c::crc32c(id.as_bytes())))),
                None if version.is_some() => Some((text, Stamp::Missing)),
                None => Some((text, Stamp::Modified(modified_ns))),
            },
            None => None,
        };
        // The kubelet deletes the files of a replaced version, which must not look like a withdrawal.
        if link() == version {
            return Ok(StartFiles { request, is_volume: version.is_some() });
        }
    }
}

/// Reads a file of `--start-dir`. Returns its trimmed text, and its modification time in nanoseconds.
pub(super) fn read_file(path: &Path) -> Result<Option<(String, i128)>, ServerError> {
    let read = |file: File| {
        let mut bytes = Vec::new();
        (&file).take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        let text = quorate_base::text::decode(&bytes).strict().map_err(io::Error::other)?;
        let metadata = file.metadata()?;
        let modified_ns =
            i128::from(metadata.mtime()) * 1_000_000_000 + i128::from(metadata.mtime_nsec());
        Ok((text.trim().to_owned(), modified_ns))
    };
    match File::open(path).and_then(read) {
        Ok(found) => Ok(Some(found)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(ServerError::StartFile { path: path.to_owned(), error }),
    }
}

/// Returns the cluster ID and the name of the survivor.
fn parse(text: &str) -> Option<(u64, &str)> {
    let (id, name) = text.split_once(char::is_whitespace).filter(|_| text.lines().count() == 1)?;
    let digits = id.strip_prefix("0x").unwrap_or(id);
    Some((u64::from_str_radix(digits, 16).ok()?, name.trim_start()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use quorate_logic::state_machine::Member;
    use quorate_member::peer::Peers;
    use quorate_member::runtime::handle::testing::handle_with;
    use quorate_member::telemetry::Metrics;
    use quorate_storage::os_fs::OsFs;

    use super::*;

    /// Reviews the request of a survivor that has rejoined, has found no quorum, and has no patience left. Returns whether
    /// it waits on, and the reason with which it stops.
    async fn review_overdue_rejoin(peers: Peers) -> (bool, Option<Stop>) {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("member")).unwrap();
        fs::write(folder.path().join("recover"), "ab c").unwrap();
        let file = Arc::new(RecoverFile {
            start_dir: folder.path().to_owned(),
            cluster_id: 0xab,
            name: "c".to_owned(),
            fs: Arc::new(OsFs),
            data_dir: folder.path().to_owned(),
            wal_dir: None,
            election_timeout: Duration::ZERO,
        });
        let request = file.read().unwrap();
        let LeaveRequest::Open(name) = &request else { panic!("the request is {request:?}") };
        file.mark(&format!("{name}{REJOINING}9-2")).unwrap();

        let handle = handle_with(peers, Some(Duration::from_millis(1)));
        let waits = file.review(&mut Some(request), &handle, Instant::now()).await.unwrap();
        (waits, handle.queue().close().stop)
    }

    #[tokio::test]
    async fn rejoined_survivor_waits_on_while_it_refuses_an_old_peer() {
        let peers = Peers::new(0xab, &Member::default(), Arc::new(Metrics::new(&[], false)));
        let restart = Some(Stop::Restart(REJOIN_FAILED));
        assert_eq!(review_overdue_rejoin(peers.clone()).await, (false, restart));
        peers.take_old_call();
        assert_eq!(review_overdue_rejoin(peers).await, (true, None));
    }

    #[test]
    fn only_other_entries_change_the_log() {
        let stored = |last_index, last_term| Stored { last_index, last_term, ..Stored::default() };
        for (now, expected) in [((9, 2), false), ((9, 0), false), ((9, 3), true), ((10, 0), true)] {
            assert_eq!(has_log_changed("9-2", &stored(now.0, now.1)), expected, "{now:?}");
        }
        assert!(has_log_changed("9", &stored(9, 2)));
    }

    #[test]
    fn request_is_read_as_editors_save_it() {
        let folder = tempfile::tempdir().unwrap();
        let names_member = |bytes: &[u8]| {
            fs::write(folder.path().join("recover"), bytes).unwrap();
            parse(&read_request(folder.path()).unwrap().request.unwrap().0) == Some((0xab, "my c"))
        };
        for text in ["ab my c", "\u{feff}ab my c\r\n\r\n", " 00AB\tmy c ", "0xab \u{a0}my c\n"] {
            assert!(names_member(text.as_bytes()), "{text:?}");
        }
        for bytes in quorate_base::text::as_saved_on_windows(&["\n", "ab my c\n"]) {
            assert!(names_member(&bytes), "{bytes:?}");
        }
        for text in ["", "ab", "ab\nmy c", "# ab my c", "ab my c\nab d", "171 my c", "ab my C"] {
            assert!(!names_member(text.as_bytes()), "{text:?}");
        }
    }

    #[test]
    fn new_pod_keeps_the_stamp_of_its_request() {
        let stamp_in_volume = |id: Option<&str>| {
            let volume = tempfile::tempdir().unwrap();
            let version = volume.path().join("..2026");
            fs::create_dir(&version).unwrap();
            fs::write(version.join("recover"), "ab c").unwrap();
            id.iter().for_each(|id| fs::write(version.join("recover-id"), id).unwrap());
            std::os::unix::fs::symlink("..2026", volume.path().join(KUBELET_LINK)).unwrap();
            read_request(volume.path()).unwrap().request.unwrap().1
        };
        assert_eq!(stamp_in_volume(None), Stamp::Missing);
        assert_eq!(stamp_in_volume(Some("1")), stamp_in_volume(Some("1\n")));
        assert_ne!(stamp_in_volume(Some("1")), stamp_in_volume(Some("2")));
    }
}

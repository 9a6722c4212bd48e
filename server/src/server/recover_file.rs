//! Reads the file `recover` of `--start-dir`, and performs the decisions of [`SurvivorWait`] about it.
//!
//! The text of the file is the same for every loss of one cluster. The first row that applies identifies a request:
//!
//! | `--start-dir` | a request is new if |
//! |---|---|
//! | has a file `recover-id` | that file has another text |
//! | is a Kubernetes volume | the member has seen the directory without the request |
//! | any other | `recover` has another modification time |
//!
//! The kubelet writes its files again for each pod, and after a reboot. Their times would revive a spent request.
//! Inode numbers and change times are unsafe too: a remount or a `chown` can change them.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::{ServerError, options};
use crate::config::Config;
use crate::peer::PeerServer;
use crate::replica::{LeaveRequest, Stamp, SurvivorWait, Verdict};
use crate::runtime::handle::Handle;
use crate::runtime::{RecoverError, Setup};
use crate::storage::data_dir::DataDir;
use crate::storage::fs::SharedFs;

/// Time between two rounds of requests to the peers.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// Time between two reads of the file by a running member.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The link to the current files of a Kubernetes volume. The kubelet replaces the link atomically.
const KUBELET_LINK: &str = "..data";
/// The most bytes that are read from a file of `--start-dir`.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// The file `recover`, as one member of one cluster reads it.
pub(super) struct RecoverFile {
    start_dir: PathBuf,
    cluster_id: u64,
    name: String,
    fs: SharedFs,
    data_dir: PathBuf,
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
        }))
    }

    /// Returns whether a starting member leaves its cluster, or `None` if no open request names the member.
    ///
    /// `--force-new-cluster` is a request of its own. With `is_forced`, a spent file only adds the wait for the peers.
    pub(super) async fn decide(
        self: &Arc<Self>,
        config: &Config,
        peer_server: &PeerServer,
        is_forced: bool,
    ) -> Result<Option<bool>, ServerError> {
        match self.blocking(Self::read_at_start).await? {
            LeaveRequest::Absent => return Ok(None),
            LeaveRequest::Spent if !is_forced => {
                tracing::warn!(
                    start_dir = %self.start_dir.display(),
                    "ignoring the request to leave the lost cluster, because the cluster has had a leader since; after \
                     a new loss, write the file `recover` again, or change `recover-id` if there is one; in a \
                     Kubernetes volume without `recover-id`, first remove `recover` while this member runs"
                );
                return Ok(None);
            }
            _ => {}
        }
        let election = options::election_timeout(config);
        let mut wait = SurvivorWait::new(self.cluster_id, peer_server.process_id(), election);
        let mut search = peer_server.search();
        let began = Instant::now();
        let mut logged = None;
        loop {
            let asked_at = began.elapsed();
            let responses = search.states(&config.join.urls).await;
            let verdict = wait.decide(asked_at, began.elapsed(), &responses);
            // The wait may be long, and the request may be withdrawn or replaced by then.
            match (self.blocking(Self::read).await?, verdict) {
                (LeaveRequest::Absent, _) => {
                    tracing::info!("the request to leave the lost cluster was withdrawn");
                    return Ok(Some(false));
                }
                (_, Verdict::Leave) => return Ok(Some(true)),
                (LeaveRequest::Open(name), Verdict::Stay) => {
                    self.blocking(move |file| file.spend(&name)).await?;
                    return Ok(Some(false));
                }
                (_, Verdict::Stay) => return Ok(Some(false)),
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
        let mut previous = None;
        let mut logged = None;
        loop {
            let error = self.review(&mut previous, &handle).await.err().map(|it| it.to_string());
            if let Some(error) = error.as_ref().filter(|_| error != logged) {
                tracing::error!(
                    error,
                    "cannot check the file `recover`; delete it if the cluster works"
                );
            }
            logged = error;
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    }

    async fn review(
        self: &Arc<Self>,
        previous: &mut Option<LeaveRequest>,
        handle: &Handle,
    ) -> Result<(), ServerError> {
        let request = self.blocking(Self::read).await?;
        let is_unchanged = previous.as_ref() == Some(&request);
        if request == LeaveRequest::Absent && !is_unchanged {
            self.blocking(|file| file.set_spent(None)).await?;
        }
        // A request that has just changed may be incomplete: its author may still write `recover-id`.
        let is_open = is_unchanged && matches!(request, LeaveRequest::Open(_));
        // The read round begins after the file was read, so the quorum is newer than the request.
        if is_open && handle.linearize().await.is_ok() {
            let is_only_voter = handle.status().raft.is_only_voter.load(Ordering::Relaxed);
            if let Some(name) = request.refuted_by_quorum(is_only_voter).map(str::to_owned) {
                self.blocking(move |file| file.spend(&name)).await?;
            }
        }
        *previous = Some(request);
        Ok(())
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
        let request = self.judge(found.as_ref())?;
        if request != LeaveRequest::Absent {
            return Ok(request);
        }
        self.set_spent(None)?;
        if let Some((text, _)) = found {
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
        self.judge(read_request(&self.start_dir)?.as_ref())
    }

    fn judge(&self, found: Option<&(String, Stamp)>) -> Result<LeaveRequest, ServerError> {
        let own = Some((self.cluster_id, self.name.as_str()));
        let Some((_, stamp)) = found.filter(|(text, _)| parse(text) == own) else {
            return Ok(LeaveRequest::Absent);
        };
        let spent =
            DataDir::spent_requests(&self.fs, &self.data_dir).map_err(RecoverError::from)?;
        Ok(LeaveRequest::new(self.cluster_id, Some(*stamp), &spent))
    }

    fn spend(&self, name: &str) -> Result<(), ServerError> {
        // A power cut must not bring back an earlier stamp. A read-only volume may refuse the sync, and needs none.
        for synced in ["recover", "recover-id", "."] {
            let _ = File::open(self.start_dir.join(synced)).and_then(|file| file.sync_all());
        }
        self.set_spent(Some(name))?;
        tracing::warn!(
            "ignoring the request to leave the lost cluster, because it has a leader again; the request is spent"
        );
        Ok(())
    }

    fn set_spent(&self, name: Option<&str>) -> Result<(), ServerError> {
        Ok(DataDir::set_spent_request(&self.fs, &self.data_dir, name)
            .map_err(RecoverError::from)?)
    }
}

/// Watches the file while the member runs, if there is a `--start-dir`.
pub(super) fn spawn_watch(config: &Config, setup: &Setup, handle: &Handle) {
    if let Some(file) = RecoverFile::new(config, setup) {
        tokio::spawn(file.watch(handle.clone()));
    }
}

fn log_wait(reasons: &[String], waited: Duration) {
    let reason = match reasons {
        [] => "the lost cluster may still elect a leader".to_owned(),
        reasons => reasons.join("; "),
    };
    tracing::info!(reason, waited_s = waited.as_secs(), "waiting for a cluster");
}

/// Returns the text of `recover` with its stamp.
fn read_request(start_dir: &Path) -> Result<Option<(String, Stamp)>, ServerError> {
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
            return Ok(request);
        }
    }
}

/// Reads a file of `--start-dir`. Returns its trimmed text, and its modification time in nanoseconds.
pub(super) fn read_file(path: &Path) -> Result<Option<(String, i128)>, ServerError> {
    let read = |file: File| {
        let text = io::read_to_string((&file).take(FILE_BYTES_MAX)).map_err(|error| {
            let remedy = || io::Error::new(ErrorKind::InvalidData, "save the file as UTF-8 text");
            if error.kind() == ErrorKind::InvalidData { remedy() } else { error }
        })?;
        let metadata = file.metadata()?;
        let modified_ns =
            i128::from(metadata.mtime()) * 1_000_000_000 + i128::from(metadata.mtime_nsec());
        Ok((text.trim_start_matches('\u{feff}').trim().to_owned(), modified_ns))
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

    use super::*;

    #[test]
    fn request_is_read_as_editors_save_it() {
        let folder = tempfile::tempdir().unwrap();
        let names_member = |text: &str| {
            fs::write(folder.path().join("recover"), text).unwrap();
            parse(&read_request(folder.path()).unwrap().unwrap().0) == Some((0xab, "my c"))
        };
        for text in ["ab my c", "\u{feff}ab my c\r\n\r\n", " 00AB\tmy c ", "0xab \u{a0}my c\n"] {
            assert!(names_member(text), "{text:?}");
        }
        for text in ["", "ab", "ab\nmy c", "# ab my c", "ab my c\nab d", "171 my c", "ab my C"] {
            assert!(!names_member(text), "{text:?}");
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
            read_request(volume.path()).unwrap().unwrap().1
        };
        assert_eq!(stamp_in_volume(None), Stamp::Missing);
        assert_eq!(stamp_in_volume(Some("1")), stamp_in_volume(Some("1\n")));
        assert_ne!(stamp_in_volume(Some("1")), stamp_in_volume(Some("2")));
    }
}

//! Persists the ages of revisions, so that periodic compaction continues after a restart.
//!
//! An age counts only the time for which the member has run. So no wall clock can make history look older than it is, and
//! an outdated or lost file only delays a compaction. Releases before 0.5 ignore the file.
//!
//! ```text
//! member/revision-ages   CRC-32C, cluster ID, member ID, incarnation, then pairs of revision and age in ms
//! ```
//!
//! Each number has 8 bytes, little-endian. The IDs keep the ages from applying to another history.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::{Duration, Instant};

use quorate_logic::replica::{Replica, RevisionAge};
use quorate_storage::data_dir::{DataDir, read_whole, write_whole};
use quorate_storage::fs::SharedFs;

use super::thread::Thread;

/// The pause between two writes is a quarter of the member's uptime, within these bounds. So even a crash loop makes progress.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// At a stop, the longest wait for the last write.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Passes the ages of a replica to a thread that writes them.
pub(super) struct AgeRecorder {
    /// `None` without periodic compaction, and after the stop.
    writer: Option<(SyncSender<Vec<RevisionAge>>, Thread<()>)>,
    began: Instant,
    next_write: Instant,
}

struct AgeFile {
    fs: SharedFs,
    path: PathBuf,
    /// The cluster ID, the member ID and the incarnation.
    owner: [u64; 3],
    tick_ms: u64,
}

impl AgeRecorder {
    /// Gives the ages of the earlier runs to `replica`, and starts the thread.
    pub(super) fn start(
        fs: SharedFs,
        data_dir: Arc<DataDir>,
        tick: Duration,
        replica: &mut Replica,
    ) -> io::Result<Self> {
        let began = Instant::now();
        let mut recorder = Self { writer: None, began, next_write: began + PAUSE_MIN };
        let Some(identity) = data_dir.identity().filter(|_| replica.compacts_by_age()) else {
            return Ok(recorder);
        };
        let file = AgeFile {
            fs,
            path: data_dir.path().join("member/revision-ages"),
            owner: [identity.cluster_id, identity.member_id, identity.incarnation],
            tick_ms: u64::try_from(tick.as_millis()).unwrap_or(u64::MAX).max(1),
        };
        replica.restore_revision_ages(&file.read().unwrap_or_default());
        let (sender, queue) = mpsc::sync_channel(1);
        let thread = Thread::spawn("revision-ages", move || {
            file.write_each(&queue);
            // The data directory stays locked until the last write has ended.
            drop(data_dir);
        })?;
        recorder.writer = Some((sender, thread));
        Ok(recorder)
    }

    pub(super) fn record_if_due(&mut self, replica: &Replica, now: Instant) {
        if now >= self.next_write {
            self.next_write = now + ((now - self.began) / 4).clamp(PAUSE_MIN, PAUSE_MAX);
            self.record(replica);
        }
    }

    /// Records the ages a last time, and ends the thread.
    pub(super) fn stop(&mut self, replica: &Replica) {
        self.record(replica);
        if let Some((sender, thread)) = self.writer.take() {
            drop(sender);
            thread.join_timeout(STOP_TIMEOUT);
        }
    }

    fn record(&self, replica: &Replica) {
        let Some((sender, _)) = &self.writer else { return };
        let ages = replica.revision_ages();
        if !ages.is_empty() {
            // Fails if the disk is slow. The next write then catches up.
            let _ = sender.try_send(ages);
        }
    }
}

impl AgeFile {
    /// Returns `None` if the file is missing, corrupt, or belongs to another member.
    fn read(&self) -> Option<Vec<RevisionAge>> {
        let bytes = read_whole(&self.fs, &self.path).ok()??;
        let (checksum, content) = bytes.split_first_chunk()?;
        if u64::from_le_bytes(*checksum) != u64::from(crc32c::crc32c(content)) {
            return None;
        }
        let numbers = content.as_chunks().0.iter().map(|number| u64::from_le_bytes(*number));
        let numbers: Vec<u64> = numbers.collect();
        let pairs = numbers.strip_prefix(&self.owner)?.as_chunks().0.iter();
        let ages = pairs.map(|&[revision, age_ms]| RevisionAge {
            revision: revision.cast_signed(),
            age_ticks: age_ms / self.tick_ms,
        });
        Some(ages.collect())
    }

    fn encode(&self, ages: &[RevisionAge]) -> Vec<u8> {
        let pair = |age: &RevisionAge| {
            [age.revision.cast_unsigned(), age.age_ticks.saturating_mul(self.tick_ms)]
        };
        let numbers = self.owner.into_iter().chain(ages.iter().flat_map(pair));
        let content: Vec<u8> = numbers.flat_map(u64::to_le_bytes).collect();
        [&u64::from(crc32c::crc32c(&content)).to_le_bytes()[..], &content].concat()
    }

    fn write_each(&self, queue: &Receiver<Vec<RevisionAge>>) {
        let mut has_failed = false;
        for ages in queue {
            let written = write_whole(&self.fs, &self.path, &self.encode(&ages));
            if let Some(error) = written.as_ref().err().filter(|_| !has_failed) {
                tracing::warn!(%error, "cannot persist the ages of revisions; a restart delays the next compaction");
            }
            has_failed = written.is_err();
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_storage::os_fs::OsFs;

    use super::*;

    #[test]
    fn only_an_intact_own_file_counts() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("ages");
        let file =
            |owner, tick_ms| AgeFile { fs: Arc::new(OsFs), path: path.clone(), owner, tick_ms };
        let own = file([1, 2, 3], 100);
        assert_eq!(own.read(), None);
        let bytes = own.encode(&[RevisionAge { revision: 7, age_ticks: 25 }]);
        std::fs::write(&path, &bytes).unwrap();
        let with_longer_ticks = file(own.owner, 1000).read();
        assert_eq!(with_longer_ticks, Some(vec![RevisionAge { revision: 7, age_ticks: 2 }]));
        assert_eq!(file([9, 2, 3], 100).read(), None);
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 0x40;
            for corrupt in [&flipped[..], &bytes[..at]] {
                std::fs::write(&path, corrupt).unwrap();
                assert_eq!(own.read(), None, "byte {at}");
            }
        }
    }
}

//! Notices the changes of a quota file. The caller needs a thread of its own, because the file may be on a disk that hangs.

use std::time::{Duration, Instant};

use quorate_member::config::{ConfigError, QuotaSource};

/// The time between two reads of the file. A change takes two equal reads, so a half-written file is rarely seen.
const RELOAD_INTERVAL: Duration = Duration::from_millis(500);

/// The result of [`QuotaSource::read`].
pub(super) type Contents = Result<Option<Vec<u8>>, ConfigError>;

pub(super) struct FileWatch {
    source: QuotaSource,
    /// The time for which an optional file may be missing before that counts as a change.
    absence_max: Duration,
    /// The contents that the caller has got last.
    loaded: Contents,
    last_read: Contents,
    /// When `last_read` was first read.
    changed: Instant,
}

impl FileWatch {
    /// Reads the file for the first time.
    pub(super) fn new(source: QuotaSource, absence_max: Duration) -> Self {
        let loaded = source.read();
        Self { source, absence_max, last_read: loaded.clone(), loaded, changed: Instant::now() }
    }

    pub(super) fn contents(&self) -> &Contents {
        &self.loaded
    }

    /// Sleeps until the next read is due. Returns whether [`FileWatch::contents`] has changed.
    pub(super) fn poll(&mut self) -> bool {
        std::thread::sleep(RELOAD_INTERVAL);
        self.take(self.source.read(), Instant::now())
    }

    fn take(&mut self, read: Contents, now: Instant) -> bool {
        if read != self.last_read {
            self.last_read = read;
            self.changed = now;
            return false;
        }
        let has_settled = read != Ok(None) || now - self.changed >= self.absence_max;
        let is_new = has_settled && read != self.loaded;
        if is_new {
            self.loaded = read;
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_takes_two_equal_reads_and_absence_takes_longer() {
        let folder = tempfile::tempdir().unwrap();
        let source = QuotaSource::optional(folder.path().join("missing"));
        let mut watch = FileWatch::new(source, Duration::from_mins(4));
        let began = Instant::now();
        let mut take = |text: Option<&str>, minutes| {
            watch.take(Ok(text.map(Vec::from)), began + Duration::from_mins(minutes))
        };
        let written = ["8", "8Gi", "8Gi", "8Gi"].map(|text| take(Some(text), 0));
        assert_eq!(written, [false, false, true, false]);
        assert_eq!([0, 3, 5, 6].map(|minutes| take(None, minutes)), [false, false, true, false]);
    }
}

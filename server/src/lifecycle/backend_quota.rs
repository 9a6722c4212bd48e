//! Reloads the file with the quota of the store, and remembers the member's own quota across restarts.
//!
//! ```text
//! member/own-quota   three decimal numbers of bytes: the flag, the member's own quota, and the highest that it has had
//! ```
//!
//! Without that record, a restart would go wrong in two ways. A raise that waits for room would count at once. And if the
//! file were missing or invalid, the member would fall back to its flag, which on Kubernetes keeps the first, small quota
//! of a grown cluster. Release 0.8 ignores the record.
//!
//! A raise waits until every voter has reported room for it. A voter that is down delays a raise only on members that
//! have not heard from it since their own start, or if its last report lacks the room.
//!
//! Two raises never wait for room:
//!
//! - A raise up to `--quota-backend-bytes`, because a quota in that flag has always counted, however small the disks are.
//! - The return to a quota that the member has had, so that correcting a typo ends the outage that the typo has caused.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_logic::replica::NO_QUOTA;
use quorate_member::config::{BackendQuotaFile, Config};
use quorate_member::runtime::handle::Handle;
use quorate_member::telemetry::Metrics;
use quorate_storage::data_dir::{read_whole, write_whole};
use quorate_storage::fs::SharedFs;
use quorate_storage::recovery::{Report, Setup};

use super::reload::FileWatch;

pub(super) struct BackendQuotaReloader {
    file: BackendQuotaFile,
    watch: FileWatch,
    fs: SharedFs,
    record_path: PathBuf,
    /// The record that was last read or written.
    recorded: Option<Record>,
    /// The quotas of now.
    record: Record,
    /// The quota that the member wants at its start.
    configured_bytes: u64,
    /// The member has had a valid file, now or before its restart. Otherwise a missing file is no fault.
    expects_file: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Record {
    flag_bytes: u64,
    own_bytes: u64,
    /// A raise up to this quota does not wait.
    highest_bytes: u64,
}

/// The facts from which a starting member chooses its quota.
#[derive(Clone, Copy, Debug)]
struct Start {
    /// The quota in the file, if that is valid.
    file_bytes: Option<u64>,
    flag_bytes: u64,
    /// Without this, `flag_bytes` is the default.
    has_size_flag: bool,
    recorded: Option<Record>,
    /// The member has a new data directory, and joins a running cluster.
    is_joining: bool,
}

impl Start {
    fn configured_bytes(self) -> u64 {
        self.file_bytes.or(self.recorded.map(|record| record.own_bytes)).unwrap_or(self.flag_bytes)
    }

    fn record(self) -> Record {
        let configured_bytes = self.configured_bytes();
        let (former_bytes, highest_bytes) = match self.recorded {
            Some(record) => (record.own_bytes, record.highest_bytes),
            // The file may have a raise that waits. The peers will tell which quota counts.
            None if self.is_joining => (self.flag_bytes, 0),
            // A new cluster, or restored or upgraded data, has no former quota to which it could safely hold.
            None => (configured_bytes, 0),
        };
        let flagged_bytes = if self.has_size_flag { self.flag_bytes } else { 0 };
        let highest_bytes = highest_bytes.max(flagged_bytes);
        let own_bytes = if configured_bytes <= highest_bytes {
            configured_bytes
        } else {
            former_bytes.max(flagged_bytes).min(configured_bytes)
        };
        Record {
            flag_bytes: self.flag_bytes,
            own_bytes,
            highest_bytes: highest_bytes.max(own_bytes),
        }
    }
}

impl BackendQuotaReloader {
    /// Reads the file and the record, if the settings name a file.
    pub(super) fn open(config: &Config, setup: &Setup, report: &Report) -> Option<Self> {
        let record_path = setup.data_dir.join("member/own-quota");
        let Some(file) = config.storage.quota_file.clone() else {
            // The store may outgrow the recorded quota under the flag, and that quota must not return with a later file.
            let _ = setup.fs.remove_file(&record_path);
            return None;
        };
        let watch = FileWatch::new(file.source.clone(), Duration::ZERO);
        let bytes = watch.contents().as_ref().ok().and_then(Option::as_deref);
        let parsed = bytes.and_then(|bytes| file.parse(bytes).ok());
        let file_bytes = parsed.map(|quota| quota.unwrap_or(NO_QUOTA));
        let flag_bytes = config.storage.quota_bytes.unwrap_or(NO_QUOTA);

        let text = read_whole(&setup.fs, &record_path).ok().flatten();
        let mut recorded = text.and_then(|text| Record::parse(&text));
        // The owner has gone back from the file to the flag.
        if file_bytes.is_none()
            && recorded.take_if(|record| record.flag_bytes != flag_bytes).is_some()
        {
            // If this fails, the next start tries again.
            let _ = setup.fs.remove_file(&record_path);
        }

        let is_joining = report.created && setup.initial_members.is_empty();
        let has_size_flag = file.has_size_flag;
        let start = Start { file_bytes, flag_bytes, has_size_flag, recorded, is_joining };
        Some(Self {
            file,
            watch,
            fs: setup.fs.clone(),
            record_path,
            recorded,
            record: start.record(),
            configured_bytes: start.configured_bytes(),
            expects_file: recorded.is_some(),
        })
    }

    /// Returns the quota that counts at the start.
    pub(super) fn quota_bytes(&self) -> u64 {
        self.record.own_bytes
    }

    /// Starts the thread, which ends with the process. Call this before the member hears from its peers.
    pub(super) fn start(mut self, handle: Handle, metrics: Arc<Metrics>) -> io::Result<()> {
        self.configure(self.configured_bytes, &handle);
        let run = move || {
            self.load(&handle, &metrics);
            loop {
                self.remember(handle.quota_report().quota_bytes);
                if self.watch.poll() {
                    self.load(&handle, &metrics);
                }
            }
        };
        std::thread::Builder::new().name("backend-quota".into()).spawn(run).map(drop)
    }

    fn configure(&self, quota_bytes: u64, handle: &Handle) {
        handle.configure_quota(quota_bytes, quota_bytes > self.record.highest_bytes);
    }

    /// Writes the record if it has changed. After a failure, the next call tries again.
    fn remember(&mut self, own_bytes: u64) {
        let is_new = std::mem::replace(&mut self.record.own_bytes, own_bytes) != own_bytes;
        self.record.highest_bytes = self.record.highest_bytes.max(own_bytes);
        if !self.expects_file || self.recorded == Some(self.record) {
            return;
        }
        match write_whole(&self.fs, &self.record_path, self.record.text().as_bytes()) {
            Ok(()) => self.recorded = Some(self.record),
            Err(error) if is_new => {
                tracing::warn!(%error, "cannot record the quota of the store for the next start");
            }
            Err(_) => {}
        }
    }

    fn load(&mut self, handle: &Handle, metrics: &Metrics) {
        let parsed = match self.watch.contents() {
            Ok(Some(bytes)) => self.file.parse(bytes),
            Ok(None) if self.expects_file => Err(self.file.source.error("the file is missing")),
            Ok(None) => return metrics.space.quota_file_invalid.set(0),
            Err(error) => Err(error.clone()),
        };
        metrics.space.quota_file_invalid.set(parsed.is_err().into());
        match parsed {
            Ok(quota_bytes) => {
                let file = self.file.source.path.display();
                tracing::info!(%file, quota_bytes, "loaded the quota of the store");
                self.configure(quota_bytes.unwrap_or(NO_QUOTA), handle);
                self.expects_file = true;
            }
            Err(error) => {
                tracing::error!(%error, "cannot load the quota of the store; keeping the last good one");
            }
        }
    }
}

impl Record {
    fn text(self) -> String {
        format!("{} {} {}\n", self.flag_bytes, self.own_bytes, self.highest_bytes)
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let mut words = std::str::from_utf8(bytes).ok()?.strip_suffix('\n')?.split(' ');
        let mut next = || words.next()?.parse::<u64>().ok().filter(|bytes| *bytes > 0);
        Some(Self { flag_bytes: next()?, own_bytes: next()?, highest_bytes: next()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_neither_ends_a_wait_nor_falls_back_to_the_flag() {
        let first = Start {
            file_bytes: Some(80),
            flag_bytes: 1,
            has_size_flag: true,
            recorded: None,
            is_joining: false,
        };
        let recorded = Some(Record { flag_bytes: 1, own_bytes: 40, highest_bytes: 60 });
        let again = Start { recorded, ..first };
        for (start, own_bytes, case) in [
            (first, 80, "a new, restored or upgraded cluster trusts the file"),
            (Start { file_bytes: None, ..first }, 1, "there has never been a file"),
            (
                Start { is_joining: true, ..first },
                1,
                "a new member learns the quota from its peers",
            ),
            (again, 40, "the raise still waits"),
            (Start { file_bytes: None, ..again }, 40, "the file is missing or invalid"),
            (Start { file_bytes: Some(20), ..again }, 20, "the quota was lowered"),
            (Start { file_bytes: Some(60), ..again }, 60, "the member has had this quota"),
            (Start { flag_bytes: 80, ..again }, 80, "the flag has the raise too"),
            (
                Start { flag_bytes: 80, has_size_flag: false, ..again },
                40,
                "nobody has set the flag",
            ),
        ] {
            assert_eq!(start.record().own_bytes, own_bytes, "{case}");
        }
    }

    #[test]
    fn only_a_whole_record_is_read() {
        let record = Record { flag_bytes: NO_QUOTA, own_bytes: 20, highest_bytes: 30 };
        assert_eq!(Record::parse(record.text().as_bytes()), Some(record));
        for text in ["", "1 2 3", "1 2\n", "1 0 3\n", "1 x 3\n"] {
            assert_eq!(Record::parse(text.as_bytes()), None, "{text}");
        }
    }
}

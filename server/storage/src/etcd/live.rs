//! Reads the WAL of a running etcd. Takes no lock, and keeps only one segment open.
//!
//! ```text
//! entry 7 | entry 8 | state: commit 7 | entry 8' | entry 9 | state: commit 8 | entr
//!                     returns 7         replaces 8           returns 8'        waits
//! ```
//!
//! etcd writes a commit index after the entries that it covers, so these entries are final. The exception is a state
//! snapshot from the leader: its commit index also covers entries that the WAL lacks, or has in a deposed leader's version.
//!
//! etcd buffers a commit index until its next sync. So the last write of an idle cluster counts only after the next one.

use std::collections::VecDeque;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use quorate_logic::consensus::{ConfState, Entry, HardState};
use quorate_logic::state_machine::Inventory;
use quorate_proto::walpb;

use super::wal::{Content, Log, WORD_BYTES, content, segments, split_word, verified};
use super::{EtcdError, EtcdMember, V2Data, database, members, read_users, v2};
use crate::backup::Image;
use crate::os_fs::open_read_only;
use crate::wal::{Metadata, Position};

/// The least size of a read.
const READ_BYTES: usize = 256 << 10;

/// Why a WAL cannot be followed any further.
#[derive(Debug, thiserror::Error)]
pub enum FollowError {
    /// Only a newer snapshot helps, which must have at least the entry `index`.
    #[error("{reason}")]
    Gap { reason: String, index: u64 },
    #[error(transparent)]
    Unreadable(#[from] EtcdError),
}

impl FollowError {
    pub fn gap(reason: String) -> Self {
        Self::Gap { reason, index: 0 }
    }
}

/// The position after the last complete record.
struct Cursor {
    sequence: u64,
    path: PathBuf,
    file: File,
    offset: u64,
    /// The bytes from `offset` on. Their end may be outdated.
    ahead: Bytes,
    /// The bytes of the record before `offset`.
    last: Bytes,
    crc: Option<u32>,
}

impl Cursor {
    fn open(sequence: u64, path: &Path, crc: Option<u32>) -> Result<Self, FollowError> {
        let file = File::open(path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => FollowError::gap(format!("etcd has purged {}", path.display())),
            _ => EtcdError::io(path)(error).into(),
        })?;
        let path = path.to_owned();
        Ok(Self { sequence, path, file, offset: 0, ahead: Bytes::new(), last: Bytes::new(), crc })
    }

    /// Returns the next record, or `None` until etcd has written all of that record.
    fn next(&mut self) -> Result<Option<Content>, FollowError> {
        if let Some(content) = self.read()? {
            return Ok(Some(content));
        }
        let mut later = segments(&self.path.with_file_name(""))?.into_iter();
        let Some((sequence, _, path)) = later.find(|(sequence, ..)| *sequence > self.sequence)
        else {
            return Ok(None);
        };
        // etcd completes a segment before it names the next segment. The first read may have come too early.
        if let Some(content) = self.read()? {
            return Ok(Some(content));
        }
        if sequence != self.sequence + 1 {
            return Err(FollowError::gap(format!(
                "etcd has purged the segments before {}",
                path.display()
            )));
        }
        *self = Self::open(sequence, &path, self.crc)?;
        let broken = || {
            FollowError::gap(format!("{} does not continue the previous segment", path.display()))
        };
        self.read()?.map(Some).ok_or_else(broken)
    }

    fn read(&mut self) -> Result<Option<Content>, FollowError> {
        let mut record = self.take();
        if record.is_none() {
            // After a crash, etcd overwrites a torn record. So no byte of an incomplete record is kept.
            self.ahead = self.read_ahead().map_err(EtcdError::io(&self.path))?;
            record = self.take();
        }
        let invalid =
            |what| FollowError::gap(format!("a record of {} {what}", self.path.display()));
        record.map(content).transpose().map_err(invalid)
    }

    fn read_ahead(&self) -> std::io::Result<Bytes> {
        let mut word = [0; WORD_BYTES];
        let word_bytes = self.file.read_at(&mut word, self.offset)?;
        let (length, padding) = split_word(u64::from_le_bytes(word));
        if word_bytes < WORD_BYTES || length == 0 {
            return Ok(Bytes::new());
        }
        let frame_bytes = WORD_BYTES + length + padding;
        if self.offset + frame_bytes as u64 > self.file.metadata()?.len() {
            return Ok(Bytes::new());
        }
        let mut bytes = vec![0; frame_bytes.max(READ_BYTES)];
        let read_bytes = self.file.read_at(&mut bytes, self.offset)?;
        bytes.truncate(read_bytes);
        Ok(bytes.into())
    }

    /// Takes the first record of `ahead`, if that record is complete.
    fn take(&mut self) -> Option<walpb::Record> {
        let (length, padding) = split_word(u64::from_le_bytes(*self.ahead.first_chunk()?));
        let frame_bytes = WORD_BYTES + length + padding;
        if frame_bytes > self.ahead.len() || !frame_bytes.is_multiple_of(WORD_BYTES) {
            return None;
        }
        let mut crc = self.crc;
        let record = verified(&mut crc, self.ahead.slice(WORD_BYTES..WORD_BYTES + length));
        // The checksum does not cover the type, which a concurrent write may not have reached yet.
        let record = record.filter(|record| record.r#type() != 0)?;
        self.crc = crc;
        self.last = self.ahead.slice(..frame_bytes);
        self.ahead.advance(frame_bytes);
        self.offset += frame_bytes as u64;
        Some(record)
    }
}

/// The committed entries after a snapshot.
pub struct LiveWal {
    cursor: Cursor,
    /// The last entry of the snapshot.
    start_index: u64,
    /// The last entry that the caller has.
    taken_index: u64,
    commit_index: u64,
    last_index: u64,
    /// The entries after `taken_index`, without gaps. etcd has them in memory too, until it has applied them.
    entries: VecDeque<Entry>,
}

impl LiveWal {
    /// Returns the member that writes the WAL in `dir`.
    pub fn owner(dir: &Path) -> Result<Metadata, FollowError> {
        let no_wal = || EtcdError::NoWal { path: dir.to_owned() };
        let (sequence, _, path) = segments(dir)?.pop().ok_or_else(no_wal)?;
        let mut cursor = Cursor::open(sequence, &path, None)?;
        match (cursor.read()?, cursor.read()?) {
            (Some(Content::Checksum), Some(Content::Metadata(metadata))) => Ok(metadata),
            _ => Err(no_wal().into()),
        }
    }

    pub fn open(dir: &Path, start_index: u64) -> Result<Self, FollowError> {
        // The log ended before the index in a segment's name when etcd began that segment.
        let segment = segments(dir)?
            .into_iter()
            .rfind(|(_, first, _)| *first <= start_index.saturating_add(1));
        let purged =
            || FollowError::gap(format!("etcd has purged the WAL after entry {start_index}"));
        let (sequence, first_index, path) = segment.ok_or_else(purged)?;
        Ok(Self {
            cursor: Cursor::open(sequence, &path, None)?,
            start_index,
            taken_index: start_index,
            commit_index: 0,
            last_index: first_index.saturating_sub(1),
            entries: VecDeque::new(),
        })
    }

    /// Returns the last entry that was read, which need not be committed.
    pub fn last_index(&self) -> u64 {
        self.last_index
    }

    /// Returns the next committed entry, or `None` until the WAL has such an entry.
    pub fn next_entry(&mut self) -> Result<Option<Entry>, FollowError> {
        while self.taken_index >= self.commit_index {
            match self.cursor.next()? {
                None => return Ok(None),
                Some(Content::Entry(entry)) => self.append(entry)?,
                Some(Content::State(state)) => self.commit_index = state.commit,
                Some(Content::Snapshot(position, _)) => self.check_snapshot(position)?,
                Some(Content::Checksum | Content::Metadata(_)) => {}
            }
        }
        let entry = self.entries.pop_front().ok_or_else(|| self.lacks_next())?;
        self.taken_index = entry.index;
        Ok(Some(entry))
    }

    /// Verifies that the files still have the last record that was read. A restore keeps the IDs, but replaces the files.
    pub fn check_unchanged(&self) -> Result<(), FollowError> {
        let Cursor { path, offset, last, .. } = &self.cursor;
        let mut found = vec![0; last.len()];
        let read = File::open(path)
            .and_then(|file| file.read_exact_at(&mut found, offset - last.len() as u64));
        match read.is_ok() && found == *last {
            true => Ok(()),
            false => Err(FollowError::gap(format!("{} was removed or replaced", path.display()))),
        }
    }

    fn append(&mut self, entry: Entry) -> Result<(), FollowError> {
        self.last_index = entry.index;
        // An entry replaces all entries from its index on.
        match entry.index.checked_sub(self.taken_index + 1) {
            None if self.taken_index == self.start_index => self.entries.clear(),
            None => {
                return Err(FollowError::gap(format!(
                    "the WAL replaces the committed entry {}",
                    entry.index
                )));
            }
            Some(position) if position > self.entries.len() as u64 => return Err(self.lacks_next()),
            Some(position) => {
                self.entries.truncate(position as usize);
                self.entries.push_back(entry);
            }
        }
        Ok(())
    }

    /// Fails unless the entries lead to the snapshot. By Raft's log matching, an equal term at its index proves that.
    fn check_snapshot(&mut self, Position { index, term }: Position) -> Result<(), FollowError> {
        self.last_index = self.last_index.max(index);
        let Some(position) = index.checked_sub(self.taken_index + 1) else { return Ok(()) };
        if self.entries.get(position as usize).is_some_and(|entry| entry.term == term) {
            return Ok(());
        }
        let reason =
            format!("the member has received a snapshot instead of the entries up to {index}");
        Err(FollowError::Gap { reason, index })
    }

    fn lacks_next(&self) -> FollowError {
        let index = self.taken_index + self.entries.len() as u64 + 1;
        FollowError::Gap { reason: format!("the WAL lacks entry {index}"), index }
    }
}

impl EtcdMember {
    /// Returns the running member as if it had stopped at the snapshot in `path`. Only the v2 data comes from its files.
    pub fn of_snapshot(
        path: &Path,
        metadata: Metadata,
        member: &Path,
        wal_dir: &Path,
    ) -> Result<Self, EtcdError> {
        let image = Image::open(open_read_only(path).map_err(EtcdError::io(path))?, path)?;
        image.check_digest()?;
        let v2 = match database::check_version(&image)?.as_str() >= "3.6." {
            true => Ok(V2Data::default()),
            false => read_v2(wal_dir, &member.join("snap")),
        };
        let listed = members::listed(&image)?;
        let inventory = Inventory {
            applied_index: database::number(&image, b"consistent_index")?,
            applied_term: database::number(&image, b"term")?.max(1),
            conf_state: ConfState {
                voters: listed.keys().copied().collect(),
                learners: Vec::new(),
            },
            members: listed.into_values().collect(),
            alarms: database::read_alarms(&image)?,
            auth: Arc::new(read_users(&image)?),
            ..Inventory::default()
        };
        Ok(Self {
            metadata,
            image,
            hard_state: HardState {
                term: inventory.applied_term,
                vote: 0,
                commit: inventory.applied_index,
            },
            entries: Vec::new(),
            has_users: !inventory.auth.is_pristine(),
            is_restored: false,
            doubtful_index: None,
            peer_urls: members::peer_urls_after(&inventory, &[]),
            inventory,
            v2,
            lock: File::open(path).map_err(EtcdError::io(path))?,
        })
    }
}

/// Returns the v2 data at the end of the segments that exist now.
fn read_v2(wal_dir: &Path, snap_dir: &Path) -> Result<V2Data, EtcdError> {
    let unreadable = |error: FollowError| EtcdError::io(wal_dir)(std::io::Error::other(error));
    let segments = segments(wal_dir)?;
    let (Some((sequence, first_index, path)), Some((last_sequence, ..))) =
        (segments.first(), segments.last())
    else {
        return Err(EtcdError::NoWal { path: wal_dir.to_owned() });
    };
    // All entries count as applied, so the log keeps only those of the v2 API.
    let mut log = Log::new(wal_dir, *first_index, u64::MAX, v2::keep);
    let mut cursor = Cursor::open(*sequence, path, None).map_err(unreadable)?;
    while cursor.sequence <= *last_sequence
        && let Some(content) = cursor.next().map_err(unreadable)?
    {
        log.add(content);
    }
    log.applied_index = log.hard_state.commit;
    v2::read(&log, snap_dir)
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use quorate_proto::raftpb;

    use super::*;
    use crate::wal::record::{CRC, ENTRY, SNAPSHOT, STATE};

    /// Writes records as etcd does.
    struct Writer {
        dir: tempfile::TempDir,
        path: PathBuf,
        bytes: Vec<u8>,
        crc: u32,
    }

    impl Writer {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let mut writer = Self { dir, path: PathBuf::new(), bytes: Vec::new(), crc: 0 };
            writer.cut(0, 0);
            writer
        }

        fn cut(&mut self, sequence: u64, index: u64) -> &mut Self {
            self.path = self.dir.path().join(format!("{sequence:016x}-{index:016x}.wal"));
            self.bytes.clear();
            self.add(CRC, ())
        }

        fn add(&mut self, kind: i64, message: impl Message) -> &mut Self {
            let data = message.encode_to_vec();
            self.crc = crc32c::crc32c_append(self.crc, &data);
            let record =
                walpb::Record { r#type: Some(kind), crc: Some(self.crc), data: Some(data.into()) };
            let mut body = record.encode_to_vec();
            let length = body.len() as u64;
            body.resize(body.len().next_multiple_of(WORD_BYTES), 0);
            let padding = body.len() as u64 - length;
            let flags = if padding > 0 { (0x80 | padding) << 56 } else { 0 };
            self.bytes.extend((length | flags).to_le_bytes().into_iter().chain(body));
            self.store(self.bytes.len());
            self
        }

        /// Writes the first bytes of the segment, and zeros after them.
        fn store(&self, length: usize) {
            std::fs::write(&self.path, [&self.bytes[..length], &[0; 512]].concat()).unwrap();
        }

        fn entry(&mut self, index: u64, term: u64) -> &mut Self {
            self.add(
                ENTRY,
                raftpb::Entry { index: Some(index), term: Some(term), ..Default::default() },
            )
        }

        fn commit(&mut self, index: u64) -> &mut Self {
            self.add(STATE, raftpb::HardState { commit: Some(index), ..Default::default() })
        }

        fn snapshot(&mut self, index: u64, term: u64) -> &mut Self {
            self.add(
                SNAPSHOT,
                walpb::Snapshot { index: Some(index), term: Some(term), conf_state: None },
            )
        }

        fn follow(&self, start_index: u64) -> LiveWal {
            LiveWal::open(self.dir.path(), start_index).unwrap()
        }
    }

    /// Returns index and term of the entries that are ready.
    fn ready(wal: &mut LiveWal) -> Result<Vec<(u64, u64)>, String> {
        let entries = std::iter::from_fn(|| wal.next_entry().transpose());
        entries
            .map(|entry| entry.map(|it| (it.index, it.term)).map_err(|gap| gap.to_string()))
            .collect()
    }

    #[test]
    fn overwritten_entry_is_never_returned() {
        let mut writer = Writer::new();
        let mut wal = writer.follow(0);
        writer.entry(1, 1).entry(2, 1).entry(3, 1).commit(1);
        assert_eq!(ready(&mut wal), Ok(vec![(1, 1)]));
        writer.cut(1, 4).entry(2, 2).commit(2);
        assert_eq!(ready(&mut wal), Ok(vec![(2, 2)]));
        writer.entry(3, 2).commit(3);
        assert_eq!(ready(&mut writer.follow(2)), Ok(vec![(3, 2)]));
    }

    #[test]
    fn record_torn_at_any_byte_means_wait() {
        let mut writer = Writer::new();
        let before = writer.entry(1, 1).bytes.len();
        let mut wal = writer.follow(0);
        let end = writer.commit(1).bytes.iter().rposition(|byte| *byte != 0).unwrap();
        for length in before..=end {
            writer.store(length);
            assert_eq!(ready(&mut wal), Ok(vec![]), "{length} bytes");
        }
        writer.store(end + 1);
        assert_eq!(ready(&mut wal), Ok(vec![(1, 1)]));
    }

    #[test]
    fn only_a_foreign_snapshot_is_a_gap() {
        for (index, term, is_gap) in [(2, 1, false), (2, 2, true), (9, 1, true)] {
            let mut writer = Writer::new();
            writer.entry(1, 1).entry(2, 1).snapshot(index, term).commit(index);
            let first = writer.follow(0).next_entry();
            assert_eq!(matches!(first, Err(FollowError::Gap { .. })), is_gap, "{index}, {term}");
            writer.entry(index + 1, 3).commit(index + 1);
            assert_eq!(ready(&mut writer.follow(index)), Ok(vec![(index + 1, 3)]));
        }
    }

    #[test]
    fn missing_or_replaced_records_are_gaps() {
        let gap = |write: fn(&mut Writer) -> &mut Writer| {
            let mut writer = Writer::new();
            let mut wal = writer.entry(1, 1).commit(1).follow(0);
            assert_eq!(ready(&mut wal), Ok(vec![(1, 1)]));
            wal.check_unchanged().unwrap();
            write(&mut writer);
            wal.check_unchanged()
                .map_err(|gap| gap.to_string())
                .and_then(|()| ready(&mut wal))
                .unwrap_err()
        };
        assert!(gap(|writer| writer.entry(3, 1)).contains("lacks entry 2"));
        assert!(gap(|writer| writer.commit(2)).contains("lacks entry 2"));
        assert!(gap(|writer| writer.entry(1, 2)).contains("replaces the committed entry 1"));
        assert!(gap(|writer| writer.cut(2, 9)).contains("purged"));
        assert!(gap(|writer| writer.cut(0, 0).entry(1, 2)).contains("removed or replaced"));
        let corrupt = gap(|writer| {
            writer.crc += 1;
            writer.cut(1, 2)
        });
        assert!(corrupt.contains("does not continue"));
    }
}

//! Reads etcd's WAL.
//!
//! The records are those of [`crate::wal`], with other rules. etcd omits empty fields, and writes no sync
//! markers. It continues its old log after a state snapshot that it has not acknowledged.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message as _;
use quorate_logic::consensus::{Entry, EntryKind, HardState};
use quorate_proto::{etcdserverpb, raftpb, walpb};
use rustix::fs::FlockOperation;

use super::{EtcdError, locked};
use crate::wal::record::{CRC, ENTRY, METADATA, SNAPSHOT, STATE};
use crate::wal::{Metadata, Position};

pub(super) const WORD_BYTES: usize = 8;
/// The number of bytes that a disk writes atomically.
const SECTOR_BYTES: usize = 512;
/// No real index or term is this large, and sums of smaller numbers cannot overflow.
const NUMBER_MAX: u64 = 1 << 60;

/// The parts of the WAL that a member needs beside its database.
pub(super) struct Log {
    pub(super) dir: PathBuf,
    pub(super) metadata: Metadata,
    pub(super) hard_state: HardState,
    /// The last entry whose effects the database has.
    pub(super) applied_index: u64,
    /// The index with which the first segment begins.
    pub(super) first_index: u64,
    /// Ascending: the changes of members, the entries that `keep` returns, and all entries from `applied_index` on.
    pub(super) entries: Vec<Entry>,
    /// In the order of their records. etcd 3.4 stores no configuration there.
    pub(super) snapshots: Vec<(Position, Option<raftpb::ConfState>)>,
    /// The checksum of the data of all records so far.
    crc: Option<u32>,
    keep: Keep,
}

/// Returns the part of an applied entry that the reader of the WAL needs.
type Keep = fn(Entry) -> Option<Entry>;

/// The meaning of a record.
pub(super) enum Content {
    Checksum,
    Metadata(Metadata),
    State(HardState),
    Entry(Entry),
    Snapshot(Position, Option<raftpb::ConfState>),
}

impl Log {
    /// Returns a log without records.
    pub(super) fn new(dir: &Path, first_index: u64, applied_index: u64, keep: Keep) -> Self {
        Self {
            dir: dir.to_owned(),
            metadata: Metadata { cluster_id: 0, member_id: 0 },
            hard_state: HardState::default(),
            applied_index,
            first_index,
            entries: Vec::new(),
            snapshots: Vec::new(),
            crc: None,
            keep,
        }
    }

    pub(super) fn read(dir: &Path, applied_index: u64, keep: Keep) -> Result<Self, EtcdError> {
        let segments = segments(dir)?;
        let no_wal = || EtcdError::NoWal { path: dir.to_owned() };
        let mut log = Self::new(dir, segments.first().ok_or_else(no_wal)?.1, applied_index, keep);
        for (at, (_, _, path)) in segments.iter().enumerate() {
            let (mut file, mut bytes) =
                (std::fs::File::open(path).map_err(EtcdError::io(path))?, Vec::new());
            // etcd releases the lock of its database during a defragmentation, but never that of its last segment.
            locked(rustix::fs::fcntl_lock(&file, FlockOperation::NonBlockingLockShared), path)?;
            file.read_to_end(&mut bytes).map_err(EtcdError::io(path))?;
            log.add_segment(&bytes.into(), at + 1 == segments.len())
                .map_err(|what| EtcdError::corrupt(path, what))?;
        }
        if log.metadata.member_id == 0 { Err(no_wal()) } else { Ok(log) }
    }

    /// Returns the index of the newest acknowledged state snapshot, if the database is older.
    pub(super) fn unapplied_snapshot(&self) -> Option<u64> {
        let indexes = self.snapshots.iter().map(|(position, _)| position.index);
        let newest = indexes.filter(|index| *index <= self.hard_state.commit).max();
        newest.filter(|index| *index > self.applied_index)
    }

    /// Returns the last applied snapshot that the WAL continues.
    pub(super) fn last_snapshot(
        &self,
    ) -> Result<&(Position, Option<raftpb::ConfState>), EtcdError> {
        let is_continued = |index| index <= self.applied_index && index + 1 >= self.first_index;
        let snapshots = self.snapshots.iter().filter(|(position, _)| is_continued(position.index));
        let missing = || self.corrupt(format!("no snapshot precedes entry {}", self.applied_index));
        snapshots.max_by_key(|(position, _)| position.index).ok_or_else(missing)
    }

    /// Returns the term of the applied entry. `stored` is that term in the database, or 0 before etcd 3.5.
    pub(super) fn applied_term(&self, stored: u64) -> Result<u64, EtcdError> {
        let index = self.applied_index;
        let snapshots = self.snapshots.iter().map(|(position, _)| (position.index, position.term));
        let entries = self.entries.iter().map(|entry| (entry.index, entry.term));
        // etcd may apply a committed entry before the entry replaces an older one in its WAL.
        let is_final = |term| index <= self.hard_state.commit || stored == 0 || stored == term;
        match snapshots.chain(entries).find(|(known, _)| *known == index) {
            Some((_, term)) if is_final(term) => Ok(term),
            _ => Err(self.corrupt(format!("the WAL lacks entry {index}, which the database has"))),
        }
    }

    /// Returns the entries after the applied index.
    pub(super) fn tail(&self, applied_term: u64) -> Result<&[Entry], EtcdError> {
        let tail = &self.entries[self.position_of(self.applied_index + 1)..];
        let mut last = Position { index: self.applied_index, term: applied_term };
        for &Entry { index, term, .. } in tail {
            if index != last.index + 1 || term < last.term.max(1) {
                return Err(
                    self.corrupt(format!("entry {index} does not follow entry {}", last.index))
                );
            }
            last = Position { index, term };
        }
        match self.hard_state.commit {
            commit if commit > last.index => Err(self.corrupt(format!(
                "entry {commit} is committed, but database and WAL end with entry {}",
                last.index
            ))),
            _ => Ok(tail),
        }
    }

    pub(super) fn corrupt(&self, what: String) -> EtcdError {
        EtcdError::corrupt(&self.dir, what)
    }

    fn position_of(&self, index: u64) -> usize {
        self.entries.partition_point(|entry| entry.index < index)
    }

    /// Only the last segment may end with a torn record: etcd syncs a segment before it begins the next one.
    fn add_segment(&mut self, bytes: &Bytes, is_last: bool) -> Result<(), String> {
        let mut offset = 0;
        while let Some(word) = bytes.get(offset..).and_then(<[u8]>::first_chunk) {
            let word = u64::from_le_bytes(*word);
            if word == 0 {
                break;
            }
            let (length, padding) = split_word(word);
            let (begin, end) = (offset + WORD_BYTES, offset + WORD_BYTES + length);
            let body = (end <= bytes.len()).then(|| bytes.slice(begin..end));
            let Some(record) = body.and_then(|body| verified(&mut self.crc, body)) else {
                return match is_last && is_torn(bytes, begin, end) {
                    true => Ok(()),
                    false => Err(format!("the record at byte {offset} is corrupt")),
                };
            };
            self.add(
                content(record).map_err(|what| format!("the record at byte {offset} {what}"))?,
            );
            offset = end + padding;
        }
        Ok(())
    }

    pub(super) fn add(&mut self, content: Content) {
        match content {
            Content::Checksum => {}
            Content::Metadata(metadata) => self.metadata = metadata,
            Content::State(hard_state) => self.hard_state = hard_state,
            Content::Entry(entry) => {
                // An entry replaces all entries from its index on.
                self.entries.truncate(self.position_of(entry.index));
                let is_needed =
                    entry.index >= self.applied_index || entry.kind == EntryKind::ConfChange;
                if let Some(entry) = if is_needed { Some(entry) } else { (self.keep)(entry) } {
                    // A slice would keep the whole segment in memory.
                    let data = Bytes::copy_from_slice(&entry.data);
                    self.entries.push(Entry { data, ..entry });
                }
            }
            Content::Snapshot(position @ Position { index, term }, conf_state) => {
                // A snapshot is committed, so an entry that contradicts it never will be.
                let at = self.position_of(index);
                if self.entries.get(at).is_some_and(|old| old.index == index && old.term != term) {
                    self.entries.truncate(at);
                }
                self.snapshots.push((position, conf_state));
            }
        }
    }
}

/// Returns the length of the record after a length word, and that of its padding.
pub(super) fn split_word(word: u64) -> (usize, usize) {
    ((word & (u64::MAX >> 8)) as usize, (word >> 56 & 7) as usize)
}

/// Returns the record if its checksum continues `crc`, which is that of the earlier records.
pub(super) fn verified(crc: &mut Option<u32>, body: Bytes) -> Option<walpb::Record> {
    let record = walpb::Record::decode(body).ok()?;
    let expected = match record.r#type() {
        CRC => crc.unwrap_or(record.crc()),
        _ => crc32c::crc32c_append((*crc)?, record.data()),
    };
    (record.crc() == expected).then(|| {
        *crc = Some(expected);
        record
    })
}

pub(super) fn content(record: walpb::Record) -> Result<Content, &'static str> {
    let invalid = |_| "cannot be decoded";
    let bounded = |number| (number < NUMBER_MAX).then_some(number).ok_or("has too large a number");
    Ok(match (record.r#type(), record.data.unwrap_or_default()) {
        (CRC, stamp) if stamp.is_empty() => Content::Checksum,
        (CRC, _) => {
            return Err("belongs to Quorate, not to etcd (swap --wal-dir along with `member`)");
        }
        (METADATA, data) => {
            let ids = etcdserverpb::Metadata::decode(data).map_err(invalid)?;
            Content::Metadata(Metadata { cluster_id: ids.cluster_id(), member_id: ids.node_id() })
        }
        (STATE, data) => {
            let state = raftpb::HardState::decode(data).map_err(invalid)?;
            let (term, commit) = (bounded(state.term())?, state.commit());
            Content::State(HardState { term, vote: state.vote(), commit })
        }
        (ENTRY, data) => {
            let entry = raftpb::Entry::decode(data).map_err(invalid)?;
            let kind = match raftpb::EntryType::try_from(entry.r#type.unwrap_or(0)) {
                Ok(raftpb::EntryType::EntryNormal) => EntryKind::Normal,
                Ok(raftpb::EntryType::EntryConfChange) => EntryKind::ConfChange,
                _ => return Err("has an entry of an unknown kind"),
            };
            let (index, term) = (bounded(entry.index())?, bounded(entry.term())?);
            Content::Entry(Entry { index, term, kind, data: entry.data.unwrap_or_default() })
        }
        (SNAPSHOT, data) => {
            let snapshot = walpb::Snapshot::decode(data).map_err(invalid)?;
            let (index, term) = (bounded(snapshot.index())?, bounded(snapshot.term())?);
            Content::Snapshot(Position { index, term }, snapshot.conf_state)
        }
        _ => return Err("has an unknown type"),
    })
}

/// Returns whether an interrupted write explains an invalid record. As in etcd, the record exceeds the file, or a part
/// of it within one sector is zero.
fn is_torn(bytes: &[u8], begin: usize, end: usize) -> bool {
    let record = &bytes[begin..end.min(bytes.len())];
    let (head, rest) = record.split_at(record.len().min(SECTOR_BYTES - begin % SECTOR_BYTES));
    let is_zero = |part: &[u8]| part.iter().all(|byte| *byte == 0);
    // A corrupt length word would otherwise hide all later records.
    stated_length(head).is_none_or(|length| length == (end - begin) as u64)
        && (end > bytes.len() || is_zero(head) || rest.chunks(SECTOR_BYTES).any(is_zero))
}

/// Returns the length of a record as its own first fields state it: type, checksum and length of the data.
fn stated_length(head: &[u8]) -> Option<u64> {
    let (mut rest, mut value) = (head, 0);
    for tag in [0x08, 0x10, 0x1a] {
        rest = rest.strip_prefix(&[tag])?;
        value = prost::encoding::decode_varint(&mut rest).ok()?;
    }
    Some(value.saturating_add((head.len() - rest.len()) as u64))
}

/// Returns sequence, first index and path of the newest segments that have no gap.
pub(super) fn segments(dir: &Path) -> Result<Vec<(u64, u64, PathBuf)>, EtcdError> {
    let parse = |name: &str| {
        let (sequence, index) = name.strip_suffix(".wal")?.split_once('-')?;
        let number =
            |text| u64::from_str_radix(text, 16).ok().filter(|number| *number < NUMBER_MAX);
        Some((number(sequence)?, number(index)?, dir.join(name)))
    };
    let files = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        files => files.and_then(Iterator::collect::<io::Result<Vec<_>>>),
    };
    let files = files.map_err(EtcdError::io(dir))?;
    let mut all: Vec<_> =
        files.iter().filter_map(|file| parse(file.file_name().to_str()?)).collect();
    all.sort();
    let gap = all.windows(2).rposition(|pair| pair[0].0 + 1 != pair[1].0);
    Ok(all.split_off(gap.map_or(0, |gap| gap + 1)))
}

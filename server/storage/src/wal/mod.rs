//! The raft log on disk, also called write-ahead log.
//!
//! The log is a folder of segments. They contain records in the order in which raft produced them. Each segment
//! begins with a checksum over all earlier records, the metadata, the newest hard state and the newest
//! configuration. So an old segment can be removed as soon as its entries are no longer needed.
//!
//! ```text
//! 0000000000000000-0000000000000000.wal    checksum, metadata, snapshot 0, entries 1.. , state, ...
//! 0000000000000001-00000000000004d2.wal    checksum, metadata, state, configuration, entries 1234.. , ...
//! 0000000000000002.prepare                 zeros: the prepared file for the next segment
//! ```
//!
//! One thread owns a [`Wal`]. It appends each batch of records with one write, and one sync makes any number of
//! batches durable. No record is durable before [`Wal::sync`] returns.
//!
//! Other threads read committed entries for lagging members through an [`Excerpt`].
//!
//! The first batch after a sync begins with a *sync marker*, which is another checksum record. After a crash, a
//! marker proves that everything before it was synced.
//!
//! After a failed write or sync, the content of the disk is unknown. So every later call fails, and the process
//! must end. The next start reads what is on disk.
//!
//! ```no_run
//! # use std::{path::Path, sync::Arc};
//! # use quorate_storage::{os_fs::OsFs, wal::{Metadata, Wal, WalError, WalOptions}};
//! # fn main() -> Result<(), WalError> {
//! let options = WalOptions::default();
//! let metadata = Metadata { cluster_id: 1, member_id: 2 };
//! Wal::create(Arc::new(OsFs), Path::new("wal"), options, metadata, 3)?;
//! let (mut wal, contents) = Wal::open(Arc::new(OsFs), Path::new("wal"), options, 0)?;
//! wal.append(&contents.entries, Some(&contents.hard_state))?;
//! wal.sync()?;
//! # Ok(())
//! # }
//! ```

mod error;
mod excerpt;
mod log;
mod reader;
pub(super) mod record;
mod replay;
mod resync;
mod segment;
mod short;
mod tail;

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::fmt;
use std::path::{Path, PathBuf};

pub use self::error::WalError;
pub use self::excerpt::{Cursor, Excerpt};
pub use self::record::ENTRY_DATA_BYTES_MAX;
use self::record::Encoder;
#[cfg(feature = "simulation")]
pub use self::segment::ALWAYS_ALLOCATES;
pub(crate) use self::segment::is_log_file;
pub use self::segment::{Preparation, Spare};
use quorate_logic::consensus::{ConfState, Entry, HardState};

use self::segment::{Segment, Spares};
use self::tail::Tail;
use crate::fs::SharedFs;

/// The cluster and the member to which a log belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metadata {
    pub cluster_id: u64,
    pub member_id: u64,
}

impl fmt::Display for Metadata {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cluster {:x}, member {:x}", self.cluster_id, self.member_id)
    }
}

/// The member and the data dir to which a log belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    pub metadata: Metadata,
    /// The stamp that [`Wal::create`] got. `None` if the log has no stamp, like a log of etcd.
    pub stamp: Option<u64>,
}

/// The index and the term of an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    pub index: u64,
    pub term: u64,
}

/// The size limits of a log.
#[derive(Clone, Copy, Debug)]
pub struct WalOptions {
    /// The length of a segment, in bytes. A segment is longer only if it holds a single entry that does not
    /// fit. The module `short` says when a segment may be shorter.
    pub segment_bytes: u64,
    /// Old segments are removed only while the log has more segments than this. 0 keeps all (`--max-wals`).
    pub segments_max: usize,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self { segment_bytes: 64 << 20, segments_max: 5 }
    }
}

/// The content of a log after a given index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalContents {
    pub metadata: Metadata,
    /// The newest hard state, or zeros if the log has none.
    pub hard_state: HardState,
    /// The newest configuration, and the index of the entry that made it.
    pub conf_state: Option<(u64, ConfState)>,
    /// The position before the first of `entries`. Usually it has the requested index. If its index is larger,
    /// raft installed a snapshot there, and the installation may be unfinished.
    pub snapshot: Position,
    /// The entries after `snapshot`, without gaps.
    pub entries: Vec<Entry>,
    /// The offset of an incomplete record at the end of the last segment. A crash interrupted the write, so the
    /// record was never acknowledged.
    pub torn_at: Option<u64>,
}

/// The readable part of a log that may be damaged.
pub struct SalvagedLog {
    /// The entries after the requested index.
    pub entries: Vec<Entry>,
    /// The last index that was known to be committed.
    pub commit: u64,
    /// Why the log cannot be read further.
    pub damage: Option<WalError>,
}

/// The maximum length of the records that begin a segment, without the configuration. Includes the sync marker
/// and the hard state of the first batch.
const SEGMENT_HEAD_BYTES_MAX: u64 =
    2 * (record::MARKER_FRAME_BYTES + record::HARD_STATE_BYTES_MAX) + 64;

fn entry_bytes_max(entry: &Entry) -> u64 {
    record::ENTRY_OVERHEAD_MAX + entry.data.len() as u64
}

fn conf_state_bytes_max(conf_state: &ConfState) -> u64 {
    128 + 11 * (conf_state.voters.len() + conf_state.learners.len()) as u64
}

/// The log, open for writing.
pub struct Wal {
    fs: SharedFs,
    dir: PathBuf,
    segments_max: usize,
    metadata: Metadata,
    hard_state: HardState,
    conf_state: Option<(Position, ConfState)>,
    last_index: u64,
    encoder: Encoder,
    tail: Tail,
    /// All segments. The last one is being written.
    segments: VecDeque<Segment>,
    spares: Spares,
    failure: Option<String>,
}

/// The parts of a new log.
struct Creation {
    metadata: Metadata,
    stamp: u64,
    spares: Spares,
}

impl Wal {
    /// Creates the folder and an empty log. After a crash, the log is either complete or absent.
    ///
    /// `stamp` must be random and secret. Each sync marker contains it, so that no value of a client looks like
    /// a marker.
    ///
    /// # Errors
    /// `Present` if the folder already has a log. `Io` if the disk fails.
    pub fn create(
        fs: SharedFs,
        dir: &Path,
        options: WalOptions,
        metadata: Metadata,
        stamp: u64,
    ) -> Result<Self, WalError> {
        let spares = Spares::new(options.segment_bytes);
        Self::create_from(fs, dir, options.segments_max, Creation { metadata, stamp, spares })
    }

    /// As [`Wal::create`], for a log that gets its first records and is then closed.
    ///
    /// The segment is only allocated. It reads as zeros all the same, and [`Wal::open`] writes the zeros that keep syncs short.
    pub fn create_for_later(
        fs: SharedFs,
        dir: &Path,
        options: WalOptions,
        metadata: Metadata,
        stamp: u64,
    ) -> Result<Self, WalError> {
        let mut spares = Spares::new(options.segment_bytes);
        spares.has_large_batches = true;
        Self::create_from(fs, dir, options.segments_max, Creation { metadata, stamp, spares })
    }

    fn create_from(
        fs: SharedFs,
        dir: &Path,
        segments_max: usize,
        Creation { metadata, stamp, mut spares }: Creation,
    ) -> Result<Self, WalError> {
        fs.create_dir_all(dir).map_err(WalError::io("create", dir))?;
        if !Segment::list(&fs, dir)?.is_empty() {
            return Err(WalError::Present { dir: dir.to_owned() });
        }
        // A file that is only allocated must be new. Without a segment, a prepared file belongs to no log.
        segment::remove_prepared(&fs, dir)?;
        let mut encoder = Encoder::new(0, Some(stamp.into()));
        encoder.crc();
        encoder.metadata(metadata);
        encoder.snapshot(Position::default(), None);
        let mut segment = Segment::new(dir, 0, 0);
        let spare = spares.take(&fs, dir)?;
        let tail = Tail::begin(&fs, spare, &mut segment, &encoder.to_vec())?;
        Ok(Self {
            fs,
            dir: dir.to_owned(),
            segments_max,
            metadata,
            hard_state: HardState::default(),
            conf_state: None,
            last_index: 0,
            encoder,
            tail,
            segments: [segment].into(),
            spares,
            failure: None,
        })
    }

    /// Opens a log and reads its content after index `from`, which usually is the applied index of the state
    /// store.
    ///
    /// All records that were read are durable when this returns, even if an earlier process could not sync
    /// them. Zeros replace an incomplete record at the end. Opening a log needs no free space.
    ///
    /// # Errors
    /// `Absent`, `TooShort`, `Lost`, `Corrupt` or `Io`. The process must end with the text of the error.
    pub fn open(
        fs: SharedFs,
        dir: &Path,
        options: WalOptions,
        from: u64,
    ) -> Result<(Self, WalContents), WalError> {
        let mut log = log::read(&fs, dir, options.segment_bytes, from)?;
        let segment_bytes = short::adapt(&fs, dir, &mut log.segments, options.segment_bytes)?;
        let crc = log.chain.crc.expect("each segment that was read begins with a checksum");
        let last = log.segments.back().expect("a log that was read has a segment");
        let is_torn = log.replayed.contents.torn_at.is_some();
        let tail = Tail::reopen(&fs, last, log.last_batch, is_torn)?;
        let wal = Self {
            fs,
            dir: dir.to_owned(),
            segments_max: options.segments_max,
            metadata: log.replayed.metadata,
            hard_state: log.replayed.contents.hard_state,
            conf_state: log.replayed.conf_state,
            last_index: log.replayed.last_index,
            encoder: Encoder::new(crc, log.chain.stamp),
            tail,
            segments: log.segments,
            spares: Spares::new(segment_bytes),
            failure: None,
        };
        Ok((wal, log.replayed.contents))
    }

    /// Reads the entries after index `from` up to the first damage. No process may write to the log meanwhile.
    ///
    /// # Errors
    /// `Absent`, `TooShort` or `Io`, if not even the first segment can be found.
    pub fn salvage(fs: &SharedFs, dir: &Path, from: u64) -> Result<SalvagedLog, WalError> {
        log::salvage(fs, dir, WalOptions::default().segment_bytes, from)
    }

    /// Reads the content of a log after index `from` without changing the log.
    #[cfg(test)]
    pub(crate) fn read(fs: &SharedFs, dir: &Path, from: u64) -> Result<WalContents, WalError> {
        Ok(log::read(fs, dir, 0, from)?.replayed.contents)
    }

    /// Returns the owner of a log. Reads only the beginning of the newest segment.
    ///
    /// # Errors
    /// `Absent`, `Corrupt` or `Io`.
    pub fn owner(fs: &SharedFs, dir: &Path) -> Result<Owner, WalError> {
        log::owner(fs, dir)
    }

    /// Removes the segments that an earlier process prepared. On a full disk, the start needs their space.
    ///
    /// # Errors
    /// If the disk fails.
    pub(crate) fn remove_prepared(fs: &SharedFs, dir: &Path) -> Result<(), WalError> {
        segment::remove_prepared(fs, dir)
    }

    /// Appends entries, and then the hard state. Returns the number of bytes written.
    ///
    /// The entries replace all entries of the log from the first new index on. They are durable after
    /// [`Wal::sync`]. Each segment takes one write. Before the log begins a new segment, it syncs the old one.
    ///
    /// # Errors
    /// The process must end, because the log accepts no further call.
    ///
    /// # Panics
    /// If there is a gap between the entries, or between the log and the first entry.
    pub fn append(
        &mut self,
        entries: &[Entry],
        hard_state: Option<&HardState>,
    ) -> Result<u64, WalError> {
        let mut written = 0;
        let mut rest = entries;
        loop {
            let (part, later) = rest.split_at(self.fitting(rest));
            written += self.append_part(part, hard_state.filter(|_| later.is_empty()))?;
            if later.is_empty() {
                return Ok(written);
            }
            rest = later;
        }
    }

    /// Returns how many of `entries` fit into an empty segment. The first entry always counts, even if it is
    /// too long.
    fn fitting(&self, entries: &[Entry]) -> usize {
        let conf_state = self.conf_state.as_ref().map(|(_, conf_state)| conf_state);
        let head_bytes_max = SEGMENT_HEAD_BYTES_MAX + conf_state.map_or(0, conf_state_bytes_max);
        let mut left = self.spares.bytes().saturating_sub(head_bytes_max);
        let fits = |(position, entry): &(usize, &Entry)| {
            let fits = entry_bytes_max(entry) <= left;
            left = left.saturating_sub(entry_bytes_max(entry));
            fits || *position == 0
        };
        entries.iter().enumerate().take_while(fits).count()
    }

    fn append_part(
        &mut self,
        entries: &[Entry],
        hard_state: Option<&HardState>,
    ) -> Result<u64, WalError> {
        let mut next = self.last_index + 1;
        for entry in entries {
            assert!(0 < entry.index && entry.index <= next, "a gap before entry {}", entry.index);
            next = entry.index + 1;
        }
        let bytes_max =
            entries.iter().map(entry_bytes_max).sum::<u64>() + record::HARD_STATE_BYTES_MAX;
        self.batch(bytes_max, |wal| {
            for entry in entries {
                wal.encoder.entry(entry);
            }
            if let Some(hard_state) = hard_state {
                wal.encoder.hard_state(hard_state);
                wal.hard_state = *hard_state;
            }
            wal.last_index = next - 1;
        })
    }

    /// Appends the configuration that the entry at `index` made. The caller must sync before it uses the
    /// configuration.
    ///
    /// # Errors
    /// The errors of [`Wal::append`].
    ///
    /// # Panics
    /// If the log ends before `index`.
    pub fn append_conf_state(
        &mut self,
        index: u64,
        term: u64,
        conf_state: &ConfState,
    ) -> Result<u64, WalError> {
        assert!(
            index <= self.last_index,
            "entry {index} is not in the log, which ends at {}",
            self.last_index
        );
        self.snapshot_record(Position { index, term }, conf_state)
    }

    /// Records that raft replaced its whole log with a snapshot at `position`. The next entry must follow
    /// `position`. The caller then appends the hard state of the same raft step, and syncs.
    ///
    /// # Errors
    /// The errors of [`Wal::append`].
    pub fn append_snapshot(
        &mut self,
        position: Position,
        conf_state: &ConfState,
    ) -> Result<u64, WalError> {
        let bytes = self.snapshot_record(position, conf_state)?;
        self.last_index = position.index;
        Ok(bytes)
    }

    fn snapshot_record(
        &mut self,
        position: Position,
        conf_state: &ConfState,
    ) -> Result<u64, WalError> {
        self.batch(conf_state_bytes_max(conf_state), |wal| {
            wal.encoder.snapshot(position, Some(conf_state));
            wal.conf_state = Some((position, conf_state.clone()));
        })
    }

    /// Makes all appended records durable. Returns at once if they already are.
    ///
    /// # Errors
    /// The process must end: records that were appended since the last sync may be lost.
    pub fn sync(&mut self) -> Result<(), WalError> {
        self.guarded(|wal| wal.tail.sync())
    }

    /// Gives the next [`Wal::sync`] a page to write, without changing the log.
    ///
    /// # Errors
    /// The process must end, as after a failed append.
    pub fn touch(&mut self) -> Result<(), WalError> {
        self.guarded(|wal| wal.tail.touch())
    }

    /// Returns the work that prepares the next segment, or `None` if the segment is ready or in preparation.
    /// The work may run on another thread. Its result goes to [`Wal::adopt`].
    ///
    /// If no segment is ready when [`Wal::append`] needs one, that call prepares it, and takes longer. So the
    /// caller should ask for this work after it opened the log, and after each batch.
    pub fn preparation(&mut self) -> Option<Preparation> {
        self.spares.preparation(&self.fs, &self.dir)
    }

    /// Takes the result of [`Preparation::run`]. `None` means that it failed, and allows another attempt.
    pub fn adopt(&mut self, spare: Option<Spare>) {
        self.spares.adopt(spare);
    }

    /// Removes the oldest segments, as long as they hold only entries before `upto_index`. The entry at
    /// `upto_index` stays, because raft needs its term. Keeps `segments_max` segments, unless free space is
    /// low.
    ///
    /// Removes at most `count_max` segments, and returns whether more can be removed.
    ///
    /// # Errors
    /// The process must end, because the log accepts no further call.
    pub fn release(&mut self, upto_index: u64, count_max: usize) -> Result<bool, WalError> {
        self.guarded(|wal| {
            let needed = wal.segments.iter().rposition(|segment| segment.index <= upto_index);
            let Some(unneeded @ 1..) = needed else { return Ok(false) };
            let space = wal.fs.free_space(&wal.dir);
            let kept = match wal.segments_max {
                _ if space.map_err(WalError::io("measure free space in", &wal.dir))?.is_low() => 1,
                0 => usize::MAX,
                segments_max => segments_max,
            };
            let releasable = unneeded.min(wal.segments.len().saturating_sub(kept));
            let released = releasable.min(count_max);
            for _ in 0..released {
                let segment = wal.segments.pop_front().expect("the last segment is never released");
                wal.reuse_or_remove(&segment.path)?;
            }
            if released > 0 {
                wal.fs.sync_dir(&wal.dir).map_err(WalError::io("sync", &wal.dir))?;
            }
            Ok(released < releasable)
        })
    }

    fn reuse_or_remove(&mut self, path: &Path) -> Result<(), WalError> {
        if self.spares.can_reuse() {
            let reusable = self.spares.new_path(&self.dir);
            self.fs.rename(path, &reusable).map_err(WalError::io("rename", path))?;
            self.spares.reuse(reusable);
            Ok(())
        } else {
            self.fs.remove_file(path).map_err(WalError::io("remove", path))
        }
    }

    /// Returns the index of the last entry, or of the snapshot that replaced the log.
    pub fn last_index(&self) -> u64 {
        self.last_index
    }

    pub fn metadata(&self) -> Metadata {
        self.metadata
    }

    pub fn segments(&self) -> usize {
        self.segments.len()
    }

    /// Returns the length of new segments, in bytes.
    pub fn segment_bytes(&self) -> u64 {
        self.spares.bytes()
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns how many bytes the log can take before it needs the next segment.
    pub fn room_bytes(&self) -> u64 {
        self.tail.room_bytes()
    }

    /// Returns the total length of all segments, in bytes.
    pub fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Writes the records that `encode` adds into one segment. They have at most `bytes_max` bytes.
    fn batch(&mut self, bytes_max: u64, encode: impl FnOnce(&mut Self)) -> Result<u64, WalError> {
        self.guarded(|wal| {
            let bytes_max = bytes_max + record::MARKER_FRAME_BYTES;
            if wal.tail.is_full_for(bytes_max) {
                wal.rotate()?;
            }
            wal.encoder.clear();
            if wal.tail.is_synced() {
                wal.encoder.crc();
            }
            let marker_bytes = wal.encoder.len();
            encode(wal);
            let batch_bytes = wal.encoder.len();
            debug_assert!(batch_bytes as u64 <= bytes_max, "{batch_bytes} > {bytes_max}");
            if batch_bytes == marker_bytes {
                return Ok(0);
            }
            wal.tail.append(&mut wal.encoder)?;
            // The encoder must not keep long entries in memory.
            wal.encoder.clear();
            if let Some(last) = wal.segments.back_mut() {
                last.bytes = last.bytes.max(wal.tail.offset());
            }
            Ok(batch_bytes as u64)
        })
    }

    /// Ends the current segment and begins the next one.
    fn rotate(&mut self) -> Result<(), WalError> {
        self.tail.sync()?;
        self.spares.has_large_batches = self.tail.has_large_batches();
        self.encoder.clear();
        self.encoder.crc();
        self.encoder.metadata(self.metadata);
        if self.hard_state != HardState::default() {
            self.encoder.hard_state(&self.hard_state);
        }
        if let Some((position, conf_state)) = &self.conf_state {
            self.encoder.snapshot(*position, Some(conf_state));
        }
        let sequence = self.segments.back().map_or(0, |segment| segment.sequence + 1);
        let mut segment = Segment::new(&self.dir, sequence, self.last_index + 1);
        let spare = self.spares.take(&self.fs, &self.dir)?;
        self.tail = Tail::begin(&self.fs, spare, &mut segment, &self.encoder.to_vec())?;
        self.segments.push_back(segment);
        Ok(())
    }

    /// Runs `work`, unless an earlier call failed. Stores the text of a failure.
    fn guarded<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, WalError>,
    ) -> Result<T, WalError> {
        if let Some(reason) = &self.failure {
            return Err(WalError::Poisoned { reason: reason.clone() });
        }
        let result = work(self);
        if let Err(error) = &result {
            self.failure = Some(error.to_string());
        }
        result
    }
}

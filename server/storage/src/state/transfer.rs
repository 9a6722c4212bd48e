//! State snapshots: the whole state of a leader, on its way to a member that lags too far for the log.
//!
//! The leader reads the state of one applied entry in parts ([`StateSource`]). The receiver writes them into a new
//! file next to its state store ([`StateReceiver`]):
//!
//! ```text
//! member/snap/received.part            being written
//! member/snap/00000000000004d2.redb    complete: the state after entry 1234
//! member/snap/*.idx.part               the index file of that state, if the memory has sufficed
//! ```
//!
//! The complete file changes nothing until the log has a snapshot record with the same index. Then the next start
//! calls [`install`], which puts the file in the place of the state store. So a crash at any moment leaves a member
//! with its old state or with the new one.
//!
//! The sender announces the plain size of its rows. Their pages take up to twice as much, and compressed rows may take a
//! hundredth. So only a receiver without compression can refuse a state by that size. Every receiver measures free space
//! before each part, and gives up while its member can still write its own files.
//!
//! # Compressed rows
//!
//! If the receiver can read them, compressed rows travel as the sender's file has them. That saves bytes on the link, and the
//! receiver need not compress them again. It changes neither the state that arrives nor the disk space that it takes:
//!
//! - The sender still decodes each row, and chooses and checks the plain rows. So a sender with a corrupt row finds that out
//!   itself and gets repaired, instead of being refused by every receiver.
//! - The receiver decodes each row too, with both of its checksums, before it writes anything of that part. So it stores only
//!   bytes that its own reads will accept. The size of a part, the key index and the seal come from the plain rows.
//! - The receiver keeps the sender's bytes only where it would have compressed the row itself. So its own setting decides the
//!   form, and its header gets the mark for compressed rows as after any other compression. With that setting, no row takes
//!   more space than on the sender's disk, so what a member holds still fits an equal disk.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_logic::consensus::ConfState;
use quorate_logic::mvcc::read::{History, HistoryRead, ReadError};
use quorate_logic::mvcc::{Revision, Row, RowKey, Rows, RowsError, ScanBounds};
use quorate_logic::state_machine::{Inventory, TableRow};

use super::error::{Fault, Refusal};
use super::new_store::NewStore;
use super::open::remove_if_exists;
use super::panics;
use super::row_forms::{Compression, SentRow};
use super::tables::{Appended, Header, Identity};
use crate::data_dir::parent;
use crate::fs::SharedFs;
use crate::index_file::{IndexFileHead, ReceivedIndex};

/// Records of the small tables in one part.
const RECORDS_PER_PART: usize = 10_000;
/// The space that a state snapshot must leave free, in bytes: the length of a WAL segment. A small disk keeps less.
const RESERVE_BYTES_MAX: u64 = 64 << 20;

/// Describes a state snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StateHead {
    /// The last entry whose effects are in the state.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// The configuration after that entry.
    pub conf_state: ConfState,
    /// The revision after that entry.
    pub revision: i64,
    /// About the size of the state in bytes.
    pub size_bytes: u64,
}

impl StateHead {
    /// Returns the generation of the new store. Index files of the old state have another one, so no start uses them.
    pub fn generation(&self) -> u64 {
        self.index + 1
    }
}

/// One part of a state, with plain rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatePart {
    /// Records of the small tables. All of them come before the first row.
    pub records: Vec<TableRow>,
    /// Rows in ascending order, about a megabyte.
    pub rows: Vec<Row>,
}

/// A [`StatePart`] on its way between two members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SentPart {
    pub records: Vec<TableRow>,
    pub rows: Vec<SentRow>,
}

/// The forms of rows that the receiver of a state snapshot can read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SentForms {
    /// The receiver runs release 0.8 or older.
    Plain,
    AsStored,
}

/// The rows of a store, which notes the compressed form of each scanned row.
struct KeepingForms<'a> {
    rows: &'a dyn Rows,
    compressed: Mutex<BTreeMap<RowKey, Bytes>>,
}

impl Rows for KeepingForms<'_> {
    fn get_many(&self, revisions: &[Revision], out: &mut Vec<Bytes>) -> Result<(), RowsError> {
        self.rows.get_many(revisions, out)
    }

    fn scan_within(
        &self,
        from: Revision,
        bounds: ScanBounds,
        out: &mut Vec<Row>,
    ) -> Result<bool, RowsError> {
        self.rows.scan_with_compressed(from, bounds, out, &mut self.compressed.lock())
    }
}

/// Reads the state of one applied entry.
pub struct StateSource {
    head: StateHead,
    records: std::vec::IntoIter<TableRow>,
    history: HistoryRead,
    rows: Arc<dyn Rows>,
    forms: SentForms,
    is_done: bool,
}

impl StateSource {
    /// Returns the source for the pinned keys of `history` and for `inventory`, which belongs to the same entry.
    /// `origin` is the record that names the donor.
    ///
    /// There may be a million leases, so call this on a thread that may block.
    pub fn new(
        history: &Arc<History>,
        inventory: &Inventory,
        origin: Option<TableRow>,
        rows: Arc<dyn Rows>,
        forms: SentForms,
    ) -> Self {
        let head = StateHead {
            index: inventory.applied_index,
            term: inventory.applied_term,
            conf_state: inventory.conf_state.clone(),
            revision: history.revision(),
            size_bytes: history.size_bytes(),
        };
        // The history has the rows that the finished compaction leaves.
        let compacted = history.compact_revision();
        let mut records = inventory.to_rows(compacted, compacted);
        records.extend(origin);
        Self {
            head,
            records: records.into_iter(),
            history: history.read(),
            rows,
            forms,
            is_done: false,
        }
    }

    pub fn head(&self) -> &StateHead {
        &self.head
    }

    /// Returns the next part, or `None` after the last one.
    ///
    /// # Errors
    /// `Compacted` if the caller paused until the pin expired. `Rows` if the state store cannot be read.
    pub fn next_part(&mut self) -> Result<Option<SentPart>, ReadError> {
        let records: Vec<_> = self.records.by_ref().take(RECORDS_PER_PART).collect();
        if !records.is_empty() {
            return Ok(Some(SentPart { records, rows: Vec::new() }));
        }
        if self.is_done {
            return Ok(None);
        }
        let mut rows = Vec::new();
        let keeping = KeepingForms { rows: self.rows.as_ref(), compressed: Mutex::default() };
        let store = match self.forms {
            SentForms::Plain => keeping.rows,
            SentForms::AsStored => &keeping,
        };
        self.is_done = !self.history.step(store, &mut rows)?;
        // A receiver of any release discards a state that lacks its last part.
        if self.is_done && !self.history.matches_index()? {
            let reason = "its rows differ from the key index";
            return Err(RowsError::Corrupt(reason.to_owned()).into());
        }
        // The rows of the recent window are only in memory, and travel plain.
        let mut compressed = keeping.compressed.into_inner();
        let rows = rows.into_iter().map(|row| SentRow::of(row, &mut compressed)).collect();
        Ok(Some(SentPart { records, rows }))
    }
}

/// Why a state snapshot could not be stored. The member keeps its old state.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    #[error(
        "{} needs about {needed_bytes} bytes, but {free_bytes} bytes are free; enlarge the disk, or free space on it",
        path.display()
    )]
    NoSpace { path: PathBuf, needed_bytes: u64, free_bytes: u64 },
    #[error("cannot write {}: {fault}", path.display())]
    Failed { path: PathBuf, fault: Fault },
    #[error("cannot write {}: {refusal}", path.display())]
    Refused { path: PathBuf, refusal: Refusal },
    /// The fault lies with the sender or the link, so another attempt may succeed.
    #[error("a row of the state snapshot is corrupt: {0}")]
    CorruptRow(Fault),
}

impl ReceiveError {
    pub fn is_lack_of_space(&self) -> bool {
        match self {
            Self::NoSpace { .. } => true,
            Self::Failed { fault, .. } => fault.is_storage_full(),
            Self::Refused { .. } | Self::CorruptRow(_) => false,
        }
    }
}

/// Writes a state snapshot. Dropping it before [`StateReceiver::finish`] removes the file.
pub struct StateReceiver {
    fs: SharedFs,
    dir: PathBuf,
    new: NewStore,
    index: ReceivedIndex,
    header: Header,
    /// The announced bytes of all rows, and those that have arrived.
    size_bytes: u64,
    received_bytes: u64,
    /// Whether the disk had room for the announced bytes, above the threshold for low space.
    fits_plain: bool,
    keeps_reserve: bool,
}

impl StateReceiver {
    /// Creates the new file in `dir`, in place of an earlier one that was not completed.
    ///
    /// # Errors
    /// `NoSpace` if free space is low, or if the state would make it low without compression. `Failed` if the disk fails.
    pub fn create(
        fs: SharedFs,
        dir: &Path,
        identity: Identity,
        head: &StateHead,
        compression: Compression,
    ) -> Result<Self, ReceiveError> {
        let part: Arc<Path> = dir.join("received.part").into();
        let _inside = panics::enter(&part);
        let failed = |fault| ReceiveError::Failed { path: part.to_path_buf(), fault };
        remove_if_exists(&*fs, &part).map_err(failed)?;
        let space = fs.free_space(dir).map_err(|error| failed(error.into()))?;
        let needed_bytes = head.size_bytes.saturating_add(space.low_bytes());
        let fits_plain = space.free_bytes >= needed_bytes;
        let may_fit_compressed = compression.is_on() && !space.is_low();
        if !fits_plain && !may_fit_compressed {
            let (path, free_bytes) = (dir.to_owned(), space.free_bytes);
            return Err(ReceiveError::NoSpace { path, needed_bytes, free_bytes });
        }
        let header = Header {
            identity,
            generation: head.generation(),
            applied_index: head.index,
            revision: head.revision,
            is_sealed: true,
            ..Header::default()
        };
        let index_head = IndexFileHead {
            flushed_revision: head.revision,
            compact_revision: -1,
            generation: header.generation,
            cluster_id: identity.cluster_id,
        };
        let index = ReceivedIndex::begin(fs.clone(), dir, index_head);
        let index = index.map_err(|error| failed(error.into()))?;
        let new = NewStore::create(&fs, &part, &header, compression).map_err(failed)?;
        Ok(Self {
            fs,
            dir: dir.to_owned(),
            new,
            index,
            header,
            size_bytes: head.size_bytes,
            received_bytes: 0,
            fits_plain,
            keeps_reserve: true,
        })
    }

    /// Lets the pages of the rows take the reserve. Use this only if no member runs on the data directory.
    ///
    /// A state that can only fit by its compression keeps the reserve, because its size may be any multiple of the disk's.
    pub fn allow_use_of_reserve(&mut self) {
        self.keeps_reserve = !self.fits_plain;
    }

    /// Lets the key index for the first start take a quarter of `free_bytes` of memory.
    pub fn set_free_memory(&mut self, free_bytes: usize) {
        self.index.limit_memory(free_bytes / 4);
    }

    /// Verifies and adds the next part from another member.
    ///
    /// # Errors
    /// `CorruptRow`, or as [`StateReceiver::append`].
    pub fn receive(&mut self, SentPart { records, rows }: SentPart) -> Result<(), ReceiveError> {
        let rows = rows.into_iter().map(|sent| self.new.encoder.adopt(sent));
        let rows = rows.collect::<Result<_, _>>().map_err(ReceiveError::CorruptRow)?;
        self.append(&StatePart { records, rows })
    }

    /// Adds the next part.
    ///
    /// # Errors
    /// `NoSpace` if the disk is almost full. `Refused` if the rows do not ascend. `Failed` if the disk fails.
    pub fn append(&mut self, part: &StatePart) -> Result<(), ReceiveError> {
        let part_bytes = part.rows.iter().map(Row::cost_bytes).sum();
        self.check_free_space(part_bytes, self.keeps_reserve)?;
        self.received_bytes += part_bytes;
        let _inside = panics::enter(&self.new.path);
        let path = self.new.path.to_path_buf();
        self.new.append(&part.records, &part.rows).map_err(|error| match error {
            Appended::Fault(fault) => ReceiveError::Failed { path, fault },
            Appended::Refused(refusal) => ReceiveError::Refused { path, refusal },
        })?;
        self.index.add(&part.records, &part.rows);
        Ok(())
    }

    /// Returns the disk space that the file has taken so far.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.new.meter.disk_bytes()
    }

    /// Refuses a part that could fill the disk, or reach into a kept reserve. Other programs may use the disk too.
    fn check_free_space(&self, part_bytes: u64, keeps_reserve: bool) -> Result<(), ReceiveError> {
        let path = self.dir.clone();
        let space = match self.fs.free_space(&path) {
            Ok(space) => space,
            Err(error) => return Err(ReceiveError::Failed { path, fault: error.into() }),
        };
        let reserve_bytes =
            if keeps_reserve { RESERVE_BYTES_MAX.min(space.low_bytes() / 2) } else { 0 };
        let least_bytes = 2 * part_bytes + reserve_bytes;
        if space.free_bytes >= least_bytes {
            return Ok(());
        }
        // The failure removes the file, so its space counts as free. The missing rows will be as dense as the received ones.
        let file_bytes = self.disk_bytes();
        let growth = self.size_bytes as f64 / self.received_bytes.max(1) as f64;
        let whole_bytes =
            ((file_bytes as f64 * growth) as u64).min(self.size_bytes.saturating_mul(2));
        let needed_bytes = whole_bytes.max(file_bytes).saturating_add(least_bytes);
        Err(ReceiveError::NoSpace { path, needed_bytes, free_bytes: space.free_bytes + file_bytes })
    }

    /// Makes the file durable, and gives it its final name.
    ///
    /// # Errors
    /// `Failed` if the disk fails.
    pub fn finish(mut self) -> Result<(), ReceiveError> {
        let _inside = panics::enter(&self.new.path);
        let mut finish = || -> Result<(), Fault> {
            self.new.complete(&[], self.header)?;
            if self.check_free_space(self.index.memory_bytes() as u64, true).is_ok() {
                // Without the index file, the start reads all rows.
                let _ = self.index.write();
            }
            let complete = complete_path(&self.dir, self.header.applied_index);
            self.fs.rename(&self.new.path, &complete)?;
            Ok(self.fs.sync_dir(&self.dir)?)
        };
        finish().map_err(|fault| ReceiveError::Failed { path: self.new.path.to_path_buf(), fault })
    }
}

fn complete_path(dir: &Path, index: u64) -> PathBuf {
    dir.join(format!("{index:016x}.redb"))
}

/// Replaces the state store by the received state after entry `index`. Returns whether there is such a state.
///
/// # Errors
/// If the disk fails. The next start may try again.
pub fn install(fs: &SharedFs, dir: &Path, index: u64, state: &Path) -> Result<bool, Fault> {
    let received = complete_path(dir, index);
    if !fs.exists(&received)? {
        return Ok(false);
    }
    fs.rename(&received, state)?;
    fs.sync_dir(parent(state))?;
    fs.sync_dir(dir)?;
    Ok(true)
}

/// Removes received states that no start needs any more.
///
/// # Errors
/// If the disk fails.
pub fn remove_received(fs: &SharedFs, dir: &Path) -> Result<(), Fault> {
    for name in fs.read_dir(dir)? {
        if name.extension().is_some_and(|end| end == "redb" || end == "part") {
            fs.remove_file(&dir.join(name))?;
        }
    }
    Ok(())
}

//! Does the background work on the state store, one short step at a time.
//!
//! A [`Flusher`] owns the state store. It flushes batches, writes index files, and rewrites the store to free
//! unused disk space. Each call of [`Flusher::step`] does a small part of the work and returns the result. A
//! thread makes these calls, or the simulator in tests. A waiting batch always comes first.
//!
//! ```text
//! add(batch)   step: Busy, Busy, Flushed        at most a few thousand rows per step
//!              step: Busy, .., IndexFileWritten after 64 MiB of flushed rows or more, before a compaction
//!              step: Busy, ..                   the hash of the keys, before a compaction
//!              step: Busy, .., Rewritten        when more than half of the file is free
//!              step: Idle
//! ```

use std::path::PathBuf;
use std::sync::Arc;

use quorate_logic::mvcc::read::{HashRead, ReadError, View};
use quorate_logic::mvcc::{CompactionHold, IndexFileRead, RowsError};
use quorate_logic::state_machine::FlushBatch;

use super::fs::{SharedFs, is_out_of_files, is_storage_full};
use super::index_file::{
    CHUNK_BYTES_MAX, INDEX_FILE_INTERVAL_BYTES, IncrementBudget, IndexFileError, IndexFileHead,
    IndexFileReport, IndexFileWriter,
};
use super::paced::PacedFs;
use super::state::{
    FlushError, FlushProgress, FlushReport, OpenError, Rewrite, RewriteError, RewriteProgress,
    RewriteReport, StateStore,
};

/// The number of rows and deletions that one step of a flush writes. This takes a few milliseconds.
const FLUSH_STEP_ROWS: usize = 4000;

/// The number of rows that one step of a rewrite copies.
const REWRITE_STEP_ROWS: usize = 2000;

/// The steps in which a hash may read rows, a megabyte each, although writes wait for its compaction.
const URGENT_HASH_READS_MAX: usize = 16;

/// The minimum number of flushes between two rewrites that no client requested.
const REWRITE_RETRY_FLUSHES: u32 = 100;

/// The number of flushes between a failed index file and the next attempt. The number doubles after each
/// further failure, because each attempt writes to the disk in vain.
const INDEX_FILE_RETRY_FLUSHES: u32 = 100;

/// The maximum number of doublings.
const INDEX_FILE_RETRY_DOUBLINGS: u32 = 6;

/// The interval between two index files is that of the options for each this many bytes of the last file. With a fixed
/// interval, the cost of a put would grow with the number of keys.
const INDEX_FILE_BYTES_PER_INTERVAL: u64 = if cfg!(test) { 2000 } else { 8 << 20 };

#[derive(Clone, Debug)]
pub struct FlusherOptions {
    pub index_dir: PathBuf,
    pub cluster_id: u64,
    /// The number of flushed bytes after which a new index file is written, if the index is small.
    pub index_file_interval_bytes: u64,
}

impl FlusherOptions {
    /// Returns options with the default interval of [`INDEX_FILE_INTERVAL_BYTES`].
    pub fn new(index_dir: PathBuf, cluster_id: u64) -> Self {
        Self { index_dir, cluster_id, index_file_interval_bytes: INDEX_FILE_INTERVAL_BYTES }
    }
}

/// Owns the state store, and does its background work.
pub struct Flusher {
    /// For index files, which are paced like the store.
    fs: SharedFs,
    options: FlusherOptions,
    view: Arc<View>,
    store: StateStore,
    next: Option<FlushBatch>,
    is_flushing: bool,
    index_file: IndexFileProgress,
    /// The hash of the keys at the next compaction, which begins only afterwards.
    hash: Option<HashRead>,
    /// The last compaction of the current series of hashes.
    hashes_end: i64,
    /// The steps in which the current series has read rows.
    hash_reads: usize,
    /// The last compaction that went on without its hash, because writes needed its space.
    unhashed: i64,
    rewrite: Rewriting,
}

struct RunningIndexFile {
    read: IndexFileRead,
    writer: IndexFileWriter,
    /// The number of rows, if the file is an increment.
    increment_rows: Option<u64>,
}

#[derive(Default)]
struct IndexFileProgress {
    under_way: Option<RunningIndexFile>,
    /// `None` after a start or a failure, when the newest file on the disk is uncertain. The next file is then a whole one.
    increments: Option<IncrementBudget>,
    /// Set if an index file is requested. Its writing begins after the running compactions are finished.
    wanted: Option<CompactionHold>,
    /// The flushed revision at which the last index file was begun, even if it failed.
    tried_at: i64,
    flushed_bytes: u64,
    /// The flushes since the last index file was begun, by [`IncrementBudget::rows_of`].
    flushed_rows: u64,
    /// The length of the last whole index file since the start.
    file_bytes: u64,
    /// The revision of the newest index file, or 0 if there is none.
    revision: i64,
    /// The number of flushes to wait before the next index file.
    pause_flushes: u32,
    /// The number of failed index files since the last successful one.
    failures: u32,
}

#[derive(Default)]
struct Rewriting {
    under_way: Option<Rewrite>,
    is_wanted: bool,
    /// The member is stopping, so no rewrite begins.
    is_stopping: bool,
    /// The number of flushes to wait before the next rewrite that no client requested.
    pause_flushes: u32,
}

/// The kind of work that a flusher is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    Flush,
    IndexFile,
    Rewrite,
}

/// The result of [`Flusher::step`].
#[derive(Debug)]
pub enum Step {
    /// There is nothing to do.
    Idle,
    /// More steps are needed.
    Busy,
    /// A batch is durable, and readers see it.
    Flushed(FlushReport),
    /// An index file is complete.
    IndexFileWritten(IndexFileReport),
    /// An index file failed, and was removed. This only makes the next start slower.
    IndexFileSkipped(String),
    /// A rewrite freed unused disk space.
    Rewritten(RewriteReport),
    /// A rewrite failed. The store keeps its old file.
    RewriteSkipped(RewriteError),
}

/// Why the flusher cannot continue. The process must end.
#[derive(Debug, thiserror::Error)]
pub enum FlusherError {
    #[error(transparent)]
    Flush(#[from] FlushError),
    #[error(transparent)]
    Rewrite(RewriteError),
    #[error(transparent)]
    IndexFile(#[from] IndexFileError),
    #[error(transparent)]
    Hash(RowsError),
    #[error(transparent)]
    Close(#[from] OpenError),
}

impl IndexFileProgress {
    fn has_increments(&self) -> bool {
        self.increments.is_some_and(|budget| !budget.is_unspent())
    }

    /// Returns whether the requested index file can be begun or has to be given up.
    fn may_begin(&self) -> bool {
        self.wanted.as_ref().is_some_and(|hold| hold.is_settled() || !hold.is_valid())
    }
}

impl FlusherError {
    /// Returns whether the state store is damaged.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Flush(FlushError::Failed { fault, .. })
            | Self::Rewrite(RewriteError::Store { fault, .. })
            | Self::Close(OpenError::Failed { fault, .. }) => fault.is_damage(),
            Self::Hash(error) => error.is_damage(),
            _ => false,
        }
    }
}

impl Flusher {
    /// Returns a flusher for `store`. `index_file_revision` is the revision of the index file that the start
    /// loaded, or 0 if it loaded none.
    pub fn new(
        (fs, options): (SharedFs, FlusherOptions),
        store: StateStore,
        view: Arc<View>,
        index_file_revision: i64,
    ) -> Self {
        let index_file =
            IndexFileProgress { revision: index_file_revision, ..IndexFileProgress::default() };
        let mut flusher = Self {
            hash: None,
            hashes_end: 0,
            hash_reads: 0,
            unhashed: i64::MIN,
            fs: PacedFs::shared(fs, store.pacer()),
            options,
            view,
            store,
            next: None,
            is_flushing: false,
            index_file,
            rewrite: Rewriting::default(),
        };
        // An interrupted compaction continues as soon as the owner runs, and needs a new index file.
        if flusher.is_outdated(false) {
            flusher.request_index_file();
        }
        flusher
    }

    /// Adds the next batch.
    ///
    /// # Panics
    /// If the previous batch is not flushed yet. The replica hands out one batch at a time.
    pub fn add(&mut self, batch: FlushBatch) {
        assert!(self.next.is_none() && !self.is_flushing, "the previous batch is not flushed yet");
        self.next = Some(batch);
    }

    /// Requests a rewrite, even if little space is unused. Returns false if the member is stopping.
    pub fn request_rewrite(&mut self) -> bool {
        self.rewrite.is_wanted = !self.rewrite.is_stopping;
        self.rewrite.is_wanted
    }

    /// Requests an index file, if rows were flushed since the last one.
    pub(crate) fn request_index_file(&mut self) {
        let ends_increments = self.rewrite.is_stopping && self.index_file.has_increments();
        let is_needed = self.store.revision() > self.index_file.revision || ends_increments;
        if is_needed && self.index_file.wanted.is_none() {
            self.index_file.wanted = Some(self.view.hold_compactions());
        }
    }

    /// Returns whether a rewrite is running or requested.
    pub fn is_rewriting(&self) -> bool {
        self.rewrite.is_wanted || self.rewrite.under_way.is_some()
    }

    /// Returns the kind of work in progress. If several kinds are in progress, a flush comes first, then an
    /// index file.
    pub fn activity(&self) -> Option<Activity> {
        if self.is_flushing {
            Some(Activity::Flush)
        } else if self.index_file.under_way.is_some() {
            Some(Activity::IndexFile)
        } else {
            self.rewrite.under_way.is_some().then_some(Activity::Rewrite)
        }
    }

    /// Skips all work that can wait until the next start. Only flushes and a last index file remain.
    pub fn begin_stop(&mut self) {
        self.rewrite = Rewriting { is_stopping: true, ..Rewriting::default() };
        self.hash = None;
        self.request_index_file();
    }

    pub fn store(&self) -> &StateStore {
        &self.store
    }

    /// Returns the store for a step of the scrub, unless a flush is running.
    pub fn idle_store(&mut self) -> Option<&mut StateStore> {
        (!self.is_flushing).then_some(&mut self.store)
    }

    /// Does the next part of the most urgent work.
    ///
    /// # Errors
    /// The process must end.
    pub fn step(&mut self) -> Result<Step, FlusherError> {
        if self.is_flushing {
            return self.flush_step();
        }
        if let Some(batch) = self.next.take() {
            self.view.hash_flushed(self.store.revision() + 1..=batch.revision, &batch.rows);
            self.store.pacer().begin_flush();
            self.store.begin_flush(batch)?;
            self.is_flushing = true;
            return Ok(Step::Busy);
        }
        if self.index_file.under_way.is_some() || self.index_file.may_begin() {
            return self.index_file_step();
        }
        if let Some(hash) = self.hash.take() {
            return self.hash_step(hash);
        }
        if self.rewrite.under_way.is_some() || self.is_rewrite_due() {
            return self.rewrite_step();
        }
        Ok(Step::Idle)
    }

    /// Closes the store.
    ///
    /// # Errors
    /// If the file cannot be written. Flushed batches are safe.
    pub fn close(self) -> Result<(), FlusherError> {
        Ok(self.store.close()?)
    }

    fn flush_step(&mut self) -> Result<Step, FlusherError> {
        let FlushProgress::Done(report) =
            self.store.step_flush(self.view.bounds().step(FLUSH_STEP_ROWS))?
        else {
            return Ok(Step::Busy);
        };
        self.is_flushing = false;
        self.store.pacer().end_flush();
        self.begin_hashes();
        self.rewrite.pause_flushes = self.rewrite.pause_flushes.saturating_sub(1);
        self.index_file.flushed_bytes += report.bytes;
        self.index_file.flushed_rows +=
            IncrementBudget::rows_of(report.rows, report.deletions.len());
        self.index_file.pause_flushes = self.index_file.pause_flushes.saturating_sub(1);
        let intervals = (self.index_file.file_bytes / INDEX_FILE_BYTES_PER_INTERVAL).max(1);
        let is_due = self.index_file.flushed_bytes / intervals
            >= self.options.index_file_interval_bytes
            || self.is_outdated(!report.deletions.is_empty());
        if is_due && self.index_file.pause_flushes == 0 {
            self.request_index_file();
        }
        Ok(Step::Flushed(report))
    }

    /// Hashes the keys at each scheduled compaction, as `HashKV` answers also after it. The compactions wait for these hashes.
    /// They cannot begin before, because the owner does not know yet that their schedule is durable.
    fn begin_hashes(&mut self) {
        let is_skipped = self.view.compact_revision() <= self.unhashed;
        if self.hash.is_none() && !self.rewrite.is_stopping && !is_skipped {
            // Later compactions get their hashes after these have begun. Otherwise none might ever begin.
            self.hashes_end = self.view.compact_revision();
            self.hash_reads = 0;
            self.hash = self.view.hash_compaction(self.hashes_end);
        }
    }

    fn hash_step(&mut self, mut hash: HashRead) -> Result<Step, FlusherError> {
        // The first hash after a start reads the whole store, which can take minutes. It only serves a later comparison
        // of the members, which leaves out a member without that hash, as after any restart.
        self.hash_reads += usize::from(hash.reads_rows());
        let is_long = self.hash_reads > self.view.bounds().step(URGENT_HASH_READS_MAX);
        if is_long && self.view.needs_space() {
            self.unhashed = self.hashes_end;
            return Ok(Step::Busy);
        }
        match hash.step(&self.store.reader()) {
            Ok(None) => self.hash = Some(hash),
            Ok(Some(result)) => {
                self.view.keep_hash(result);
                // Pins the next compaction before `hash` releases its pin.
                self.hash = self.view.hash_compaction(self.hashes_end);
            }
            Err(ReadError::Rows(error)) => return Err(FlusherError::Hash(error)),
            // The hash took too long, and the compaction has begun.
            Err(_) => {}
        }
        Ok(Step::Busy)
    }

    /// Returns whether a compaction makes the last index file unusable, because the file may contain keys whose
    /// tombstones the compaction deletes from the store.
    ///
    /// The compaction can begin as soon as the owner learns of the current flush. So a new index file is
    /// requested before that. If this file fails, the next flush with deletions requests another one.
    fn is_outdated(&self, has_deleted: bool) -> bool {
        let compact_revision = self.view.compact_revision();
        let is_new = self.index_file.tried_at < compact_revision;
        self.index_file.revision < compact_revision && (is_new || has_deleted)
    }

    /// Gives up the index file if the disk is full or too many files are open: the member works without it. Any
    /// other error ends the process, because the state store is on the same disk.
    fn index_file_step(&mut self) -> Result<Step, FlusherError> {
        match self.try_index_file_step() {
            Err(FlusherError::IndexFile(error))
                if is_out_of_files(&error.source) || is_storage_full(&error.source) =>
            {
                Ok(self.give_up_index_file(&error.to_string()))
            }
            result => result,
        }
    }

    fn try_index_file_step(&mut self) -> Result<Step, FlusherError> {
        let Some(RunningIndexFile { read, writer, .. }) = &mut self.index_file.under_way else {
            return self.begin_index_file();
        };
        let mut chunk = Vec::new();
        let more = match read.step(&mut chunk) {
            Ok(_) if chunk.len() > CHUNK_BYTES_MAX => {
                return Ok(self.give_up_index_file("a key is too long"));
            }
            Ok(more) => more,
            Err(error) => return Ok(self.give_up_index_file(&error.to_string())),
        };
        if !chunk.is_empty() {
            writer.chunk(&chunk)?;
        }
        if more {
            return Ok(Step::Busy);
        }
        let Some(file) = self.index_file.under_way.take() else { return Ok(Step::Busy) };
        let RunningIndexFile { read, writer, increment_rows } = file;
        let report = writer.finish()?;
        (self.index_file.revision, self.index_file.failures) = (read.revision(), 0);
        // A file that was requested before a failure may succeed during the pause. The next compaction needs a new one.
        self.index_file.pause_flushes = 0;
        if let Some((budget, rows)) = self.index_file.increments.zip(increment_rows) {
            self.index_file.increments = Some(budget.after(rows, report.bytes));
        } else {
            self.index_file.increments = Some(IncrementBudget::default());
            self.index_file.file_bytes = report.bytes;
        }
        Ok(Step::IndexFileWritten(report))
    }

    fn begin_index_file(&mut self) -> Result<Step, FlusherError> {
        let Some(hold) = self.index_file.wanted.take() else { return Ok(Step::Busy) };
        let flushed_revision = self.store.revision();
        (self.index_file.flushed_bytes, self.index_file.tried_at) = (0, flushed_revision);
        if !hold.is_valid() {
            // Nothing was written, so the next attempt need not wait.
            return Ok(Step::IndexFileSkipped("a compaction took too long".to_owned()));
        }
        let base_revision = self.index_file.revision;
        let rows = std::mem::take(&mut self.index_file.flushed_rows);
        let budget = self.index_file.increments.filter(|_| !self.rewrite.is_stopping);
        if budget.is_some() && flushed_revision == base_revision {
            // The request came while the last file was written, and that file has all rows.
            return Ok(Step::Busy);
        }
        let mut read = hold.read_index(flushed_revision);
        let is_small = budget.is_some_and(|budget| budget.allows(rows, self.view.key_count()));
        let is_increment = is_small && read.limit_to_increment(base_revision);
        self.store.note_index_file(self.index_file.revision);
        let head = IndexFileHead {
            flushed_revision,
            compact_revision: read.compact_revision(),
            generation: self.store.generation(),
            cluster_id: self.options.cluster_id,
        };
        let mut writer = IndexFileWriter::begin(self.fs.clone(), &self.options.index_dir, head)?;
        if is_increment {
            writer.name_as_increment(base_revision);
        }
        let increment_rows = is_increment.then_some(rows);
        self.index_file.under_way = Some(RunningIndexFile { read, writer, increment_rows });
        Ok(Step::Busy)
    }

    fn give_up_index_file(&mut self, reason: &str) -> Step {
        let index_file = &mut self.index_file;
        index_file.under_way = None;
        index_file.increments = None;
        index_file.pause_flushes = INDEX_FILE_RETRY_FLUSHES << index_file.failures;
        index_file.failures = (index_file.failures + 1).min(INDEX_FILE_RETRY_DOUBLINGS);
        Step::IndexFileSkipped(reason.to_owned())
    }

    fn is_rewrite_due(&self) -> bool {
        let is_worth = || {
            self.rewrite.pause_flushes == 0
                && self.store.space().is_worth_a_rewrite()
                && Rewrite::has_space(&self.store, self.view.sizes().total_bytes)
        };
        !self.rewrite.is_stopping && (self.rewrite.is_wanted || is_worth())
    }

    fn rewrite_step(&mut self) -> Result<Step, FlusherError> {
        self.rewrite.is_wanted = false;
        let progress = match &mut self.rewrite.under_way {
            None => match Rewrite::begin(&mut self.store, self.view.sizes().total_bytes) {
                Ok(rewrite) => {
                    self.rewrite.under_way = Some(rewrite);
                    return Ok(Step::Busy);
                }
                Err(error) => Err(error),
            },
            Some(rewrite) => rewrite.step(&self.store, self.view.bounds().step(REWRITE_STEP_ROWS)),
        };
        let finished = match progress {
            Ok(RewriteProgress::More) => return Ok(Step::Busy),
            Ok(RewriteProgress::CaughtUp) => match self.rewrite.under_way.take() {
                Some(rewrite) => rewrite.finish(&mut self.store),
                None => return Ok(Step::Busy),
            },
            Err(error) => Err(error),
        };
        self.rewrite.pause_flushes = REWRITE_RETRY_FLUSHES;
        self.rewrite.under_way = None;
        match finished {
            Ok(report) => Ok(Step::Rewritten(report)),
            Err(error @ RewriteError::Store { .. }) => Err(FlusherError::Rewrite(error)),
            Err(error) => Ok(Step::RewriteSkipped(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use quorate_logic::mvcc::read::PIN_MS_MAX;
    use quorate_logic::mvcc::testing::Store;
    use quorate_logic::mvcc::{Bounds, KeySpace, Limits, Put, Rows};

    use super::*;
    use crate::state::{Identity, StoreOptions};
    use crate::testing::TestFs;

    const GENERATION: u64 = 3;
    /// The rows in one chunk of an index file, and in one step of a hash.
    const STEP_ROWS: usize = 3;

    /// A view and its flusher, which writes an index file after each flush.
    struct Member {
        fs: TestFs,
        view: Arc<View>,
        flusher: Flusher,
        applied_index: u64,
    }

    impl Member {
        fn new() -> Self {
            let fs = TestFs::recording("member");
            let options = StoreOptions {
                cache_bytes: 1 << 20,
                identity: Identity { cluster_id: 7, incarnation: 9 },
                create: true,
                generation: GENERATION,
            };
            let path = Path::new("member/state.redb");
            let store = StateStore::open(fs.shared(), path, &options).unwrap().store;
            let bounds = Bounds::for_reads(STEP_ROWS, 60);
            let view = View::new(KeySpace::new(Limits { bounds, ..Limits::window(0) }));
            let options = FlusherOptions {
                index_file_interval_bytes: 1,
                ..FlusherOptions::new("member".into(), 7)
            };
            let flusher = Flusher::new((fs.shared(), options), store, view.clone(), 0);
            Self { fs, view, flusher, applied_index: 0 }
        }

        fn put(&mut self, key: usize) {
            let put = Put {
                key: format!("key/{key:04}").into(),
                value: Some("v".into()),
                lease: Some(0),
                prev_kv: false,
            };
            self.view.write().put(&put, &Store::default()).unwrap().unwrap();
        }

        fn flush(&mut self) {
            let unflushed = self.view.take_unflushed(usize::MAX);
            let revision = self.view.current_revision();
            self.applied_index += 1;
            self.flusher.add(FlushBatch {
                generation: GENERATION,
                rows: unflushed.rows,
                deletions: unflushed.deletions.clone(),
                tables: Vec::new(),
                applied_index: self.applied_index,
                revision,
            });
            while !matches!(self.flusher.step().unwrap(), Step::Flushed(_)) {}
            self.view.flushed(revision, &unflushed.deletions);
        }

        fn has_increments(&self) -> bool {
            let names = self.fs.shared().read_dir(Path::new("member")).unwrap();
            names.iter().any(|name| name.to_string_lossy().contains('+'))
        }

        /// Does all work, and returns the length of the new index files.
        fn index_file_bytes(&mut self) -> u64 {
            let mut bytes = 0;
            loop {
                match self.flusher.step().unwrap() {
                    Step::Idle => return bytes,
                    Step::IndexFileWritten(report) => bytes += report.bytes,
                    _ => {}
                }
            }
        }

        /// Completes the requested index file, with a pause of `pause_ms` between two steps. Returns `None` if
        /// no index file is requested.
        fn index_file(&mut self, pause_ms: u64) -> Option<Result<(), String>> {
            loop {
                match self.flusher.step().unwrap() {
                    Step::Idle => return None,
                    Step::IndexFileWritten(_) => return Some(Ok(())),
                    Step::IndexFileSkipped(reason) => return Some(Err(reason)),
                    _ => self.view.advance_clock(pause_ms),
                }
            }
        }
    }

    #[test]
    fn index_file_may_take_longer_than_one_pin() {
        let compacted = Some(Err("required revision has been compacted".to_owned()));
        let almost = PIN_MS_MAX - 1;
        for (keys, pause_ms, expected) in [
            (20, almost, Some(Ok(()))),
            // The pin expires between two steps, but no compaction runs meanwhile.
            (20, PIN_MS_MAX, Some(Ok(()))),
            // No pause is too long, but there are too many steps.
            (100, almost, compacted),
        ] {
            let mut member = Member::new();
            (0..keys).for_each(|key| member.put(key));
            member.flush();
            assert_eq!(member.index_file(pause_ms), expected, "{keys} keys, {pause_ms} ms");
            assert_eq!(member.view.oldest_pin(), None);
        }
    }

    #[test]
    fn index_files_cost_the_same_per_put() {
        let written_per_put = |keys: usize| {
            let (mut member, mut written) = (Member::new(), 0);
            member.flusher.options.index_file_interval_bytes = 1000;
            (0..keys).for_each(|key| member.put(key));
            for put in 0..1000 {
                member.put(put % keys);
                if put % 20 == 0 {
                    member.flush();
                    let bytes = member.index_file_bytes();
                    written += if put > 0 { bytes } else { 0 };
                }
            }
            written / 1000
        };
        let (small, large) = (written_per_put(400), written_per_put(4000));
        assert!(small > 0 && large > 0 && large < 2 * small, "{small} and {large} bytes");
    }

    #[test]
    fn few_changes_get_a_few_increments() {
        let mut member = Member::new();
        let mut is_whole_after = |puts: usize| {
            (0..puts).for_each(|put| member.put(put % 200));
            member.flush();
            member.index_file_bytes();
            !member.has_increments()
        };
        let are_whole = [200, 1, 1, 1, 1, 1, 5000, 1].map(&mut is_whole_after);
        assert_eq!(are_whole, [true, false, false, false, false, true, true, false]);
        member.put(0);
        member.flush();
        assert!((1..100).contains(&member.index_file_bytes()));
        member.flusher.begin_stop();
        assert!(member.index_file_bytes() > 5000, "a stop writes a whole file");
    }

    #[test]
    fn large_compaction_ends_the_increments() {
        let mut member = Member::new();
        (0..20_000).for_each(|put| member.put(put % 200));
        member.view.write().compact(20_000).unwrap();
        member.flush();
        let with_history = member.index_file_bytes();
        member.view.write().compact_step(usize::MAX, None);
        member.put(0);
        member.flush();
        member.flusher.request_index_file();
        let bytes = member.index_file_bytes();
        assert!(!member.has_increments(), "the increment has {bytes} bytes");
        assert!((200..with_history / 10).contains(&bytes), "{bytes} after {with_history} bytes");
    }

    /// The compaction may have deleted tombstones that the older file has never seen, so their keys would return.
    #[test]
    fn file_from_before_a_compaction_gets_no_increment() {
        let mut member = Member::new();
        (0..20).for_each(|put| member.put(put % 2));
        member.view.write().compact(10).unwrap();
        member.flush();
        member.index_file_bytes();
        member.view.write().compact_step(usize::MAX, None);
        member.put(0);
        member.flush();
        let allows_increment = |base_revision| {
            let hold = member.view.hold_compactions();
            hold.read_index(member.view.current_revision()).limit_to_increment(base_revision)
        };
        assert_eq!([9, 10].map(allows_increment), [false, true]);
    }

    /// Once, the pin was taken when the index file was requested, and expired before the file was complete.
    #[test]
    fn pin_begins_when_writing_begins() {
        let mut member = Member::new();
        (0..20).for_each(|key| member.put(key));
        member.flush();
        member.view.advance_clock(PIN_MS_MAX - 1);
        assert_eq!(member.index_file(1000), Some(Ok(())));
        let pauses = (member.view.clock_ms() - (PIN_MS_MAX - 1)) / 1000;
        assert!(pauses as usize >= 20 / STEP_ROWS, "the file must have several chunks");
    }

    #[test]
    fn each_compaction_before_flush_keeps_its_hash() {
        let mut member = Member::new();
        (0..9).for_each(|put| member.put(put % 3));
        let hash = |member: &Member, revision| {
            let (mut read, store) =
                (member.view.hash_kv(revision).unwrap(), member.flusher.store());
            let mut steps = std::iter::repeat_with(|| read.step(&store.reader()).unwrap());
            steps.find_map(|result| result)
        };
        let compactions = [4, 6, 9];
        let before = compactions.map(|revision| {
            let before = hash(&member, revision);
            member.view.write().compact(revision).unwrap();
            before
        });
        member.flush();
        while !matches!(member.flusher.step().unwrap(), Step::Idle) {}
        member.view.write().compact_step(usize::MAX, member.view.oldest_pin());
        assert_eq!(member.view.begun_compaction(), 9);
        assert_eq!(compactions.map(|revision| hash(&member, revision)), before);
    }

    #[test]
    fn compaction_hashes_flushed_rows_without_reading() {
        let mut member = Member::new();
        for _ in 0..30 {
            (0..20).for_each(|put| member.put(put % 3));
            member.flush();
        }
        while member.view.is_evictable() {
            member.view.evict();
        }
        let finish = |mut read: HashRead, rows: &dyn Rows| {
            std::iter::repeat_with(|| read.step(rows).unwrap()).find_map(|result| result)
        };
        let revision = member.view.current_revision();
        // The hash joins the checksums of up to 128 rows, and groups the visible rows by 256 revisions.
        assert!(revision > 2 * 256, "the test must cross several spans and groups");
        let full = finish(member.view.hash_kv(revision).unwrap(), &member.flusher.store().reader());
        member.view.write().compact(revision).unwrap();
        assert_eq!(finish(member.view.hash_compaction(revision).unwrap(), &Store::default()), full);
    }

    #[test]
    fn compaction_skips_a_long_hash_while_writes_need_its_space() {
        for needs_space in [false, true] {
            let mut member = Member::new();
            (0..500).for_each(|put| member.put(put));
            member.flush();
            // As after a start, the flusher knows no checksums of the stored rows.
            member.view.hash_flushed(0..=0, &[]);
            member.view.write().compact(400).unwrap();
            member.view.set_needs_space(needs_space);
            for _ in 0..2 {
                member.flush();
                member.index_file_bytes();
            }
            assert_eq!(
                member.view.write().compact_step(usize::MAX, member.view.oldest_pin()),
                Some(400)
            );
            let mut read = member.view.hash_kv(400).unwrap();
            let is_kept = read.step(&member.flusher.store().reader()).unwrap().is_some();
            assert_eq!(is_kept, !needs_space);
        }
    }

    #[test]
    fn new_compactions_do_not_keep_others_waiting() {
        let mut member = Member::new();
        (0..200).for_each(|put| member.put(put % 3));
        let mut next = 2;
        let mut compact = |member: &Member| {
            member.view.write().compact(next).unwrap();
            next += 1;
        };
        compact(&member);
        member.flush();
        while !matches!(member.flusher.step().unwrap(), Step::Idle) {
            compact(&member);
        }
        let steps = member.view.compact_revision() as usize;
        assert!(steps > 200 / STEP_ROWS, "compactions must arrive between the chunks of the file");
    }

    /// Once, this error ended the member.
    #[test]
    fn too_many_open_files_skip_the_index_file() {
        // The file itself, the sync of its folder, and the list of its folder each open a file.
        for opens in 0..3 {
            let mut member = Member::new();
            member.put(0);
            member.flush();
            member.fs.limit_open_files(Some(opens));
            let given_up = member.index_file(0).expect("it is wanted").unwrap_err();
            assert!(given_up.ends_with("(os error 24)"), "after {opens}: {given_up}");
            member.put(1);
            member.flush();
            member.fs.limit_open_files(None);
            member.flusher.begin_stop();
            assert_eq!(member.index_file(0), Some(Ok(())));
        }
    }

    #[test]
    fn written_index_file_ends_the_wait() {
        let mut member = Member::new();
        member.put(0);
        member.flush();
        assert!(matches!(member.index_file(PIN_MS_MAX * 12), Some(Err(_))));
        member.flusher.request_index_file();
        assert_eq!(member.index_file(0), Some(Ok(())));

        member.put(1);
        member.flush();
        assert_eq!(member.index_file(0), Some(Ok(())));
    }

    #[test]
    fn wait_doubles_after_each_failed_index_file() {
        let mut member = Member::new();
        let mut flushes_to_next = |pause_ms| {
            for flushes in 1.. {
                member.put(flushes);
                member.flush();
                if let Some(result) = member.index_file(pause_ms) {
                    return (flushes, result.is_ok());
                }
            }
            unreachable!("the loop has no end")
        };
        let (fail, succeed) = (PIN_MS_MAX * 12, 0);
        assert_eq!(flushes_to_next(fail), (1, false));
        assert_eq!(flushes_to_next(fail), (100, false));
        assert_eq!(flushes_to_next(succeed), (200, true));
        assert_eq!(flushes_to_next(fail), (1, false));
        assert_eq!(flushes_to_next(succeed), (100, true));
        // When the member stops, the next attempt does not wait.
        assert_eq!(flushes_to_next(fail), (1, false));
        member.flusher.begin_stop();
        assert_eq!(member.index_file(0), Some(Ok(())));
    }
}

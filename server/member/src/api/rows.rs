//! Reads the rows of a reply: few rows at once, and many rows *late*, while the client takes them.
//!
//! gRPC sends the length of a message first. So the rows of each operation are measured under a pin. If they are large, the
//! service replies without them, and leaves a [`LateRead`] in the [`LateReads`] of its caller. `grpc` sends the measured length,
//! and reads one piece whenever the client can take one. So a reply of any size takes the memory of a piece or two.
//!
//! Only an order other than by key needs memory for each key. Such a read is refused once the budget cannot hold it.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_logic::mvcc::read::{
    CLIENT_STEP_BYTES_MAX, Pin, RangeRead, RangeSummary, ReadError, RowsSize, View,
};
use quorate_logic::mvcc::{RangeQuery, Revision, Rows};
use tonic::Status;

use super::caller::Caller;
use super::context::Context;
use super::errors::{Refusal, reply_beyond_budget};
use crate::net::{CallMemory, SMALL_BYTES_MAX, reserve_for_read, try_reserve_for_read};
use crate::telemetry::stages::{self, Stage};

/// The most bytes of rows that a call reads before it replies.
const EARLY_BYTES_MAX: usize = SMALL_BYTES_MAX;
/// A step of a measurement reads only the index. Eight such steps take about as long as one step that reads rows.
const MEASURE_STEPS_PER_TURN: usize = if cfg!(test) { 2 } else { 8 };

/// The late reads of one call, in the order of their operations. A caller has this list if it can take them.
#[derive(Clone, Default)]
pub(crate) struct LateReads(Arc<Mutex<Vec<LateRead>>>);

/// The rows of one operation, which are measured and not read yet.
pub(crate) struct LateRead {
    /// The number of ranges, puts and deletes before this operation in the reply, at every depth.
    pub(crate) position: usize,
    /// The size of the rows that [`LateRead::next`] has not returned.
    pub(crate) size: RowsSize,
    /// The bytes of all rows of the reply, up to the end of this operation.
    reply_bytes: usize,
    /// `None` during a step, and after the last one.
    source: Option<Source>,
    pin: Arc<Pin>,
    follows_write: bool,
}

enum Source {
    Range(Box<RangeRead>),
    /// Previous versions, of which the first `done` are read.
    Previous {
        revisions: Vec<Revision>,
        done: usize,
    },
}

/// Reads the rows of the operations of one call, in their order.
pub(super) struct RowReader<'a> {
    context: &'a Context,
    late: Option<&'a LateReads>,
    follows_write: bool,
    early_bytes: usize,
    late_bytes: usize,
    position: usize,
}

impl LateReads {
    pub(crate) fn take(&self) -> Vec<LateRead> {
        std::mem::take(&mut self.0.lock())
    }

    /// Returns the bytes of the late rows of the operation at `position`.
    pub(super) fn bytes_at(&self, position: usize) -> usize {
        let reads = self.0.lock();
        let found = reads.binary_search_by_key(&position, |read| read.position);
        found.map_or(0, |at| reads[at].size.bytes)
    }
}

impl Source {
    /// Appends the next rows, and returns whether they are the last. A step that fails can be repeated.
    fn step(
        &mut self,
        view: &View,
        pin: &Pin,
        rows: &dyn Rows,
        out: &mut Vec<Bytes>,
    ) -> Result<bool, ReadError> {
        let (revisions, done) = match self {
            Self::Range(read) => return read.step(rows, out).map(|summary| summary.is_some()),
            Self::Previous { revisions, done } => (revisions, done),
        };
        let mut bytes = 0;
        // The size of a row is unknown until it is read.
        for revision in revisions[*done..].iter().take(view.step_keys()) {
            view.stored(&[*revision], pin, rows, out)?;
            bytes += out.last().map_or(0, Bytes::len);
            if bytes >= view.client_step_bytes() {
                break;
            }
        }
        *done += out.len();
        Ok(*done == revisions.len())
    }

    fn memory_bytes(&self) -> usize {
        match self {
            Self::Range(read) => read.sorted_bytes(),
            Self::Previous { revisions, .. } => size_of_val(&revisions[..]),
        }
    }

    /// Returns to the first row, after a measurement.
    fn rewind(&mut self) {
        match self {
            Self::Range(read) => read.rewind(),
            Self::Previous { done, .. } => *done = 0,
        }
    }
}

impl Context {
    /// Reads the next rows of `source`. Returns them, and whether they are the last.
    async fn next_rows(
        &self,
        source: Source,
        pin: &Arc<Pin>,
    ) -> Result<(Source, Vec<Bytes>, bool), Status> {
        // The rows may belong to a committed transaction, whose reply must not fail for being slow.
        pin.renew();
        let view = Arc::clone(self.handle().view());
        let pin = Arc::clone(pin);
        let step = move |source: &mut Source, rows: &dyn Rows| {
            let mut kvs = Vec::new();
            source.step(&view, &pin, rows, &mut kvs).map(|is_last| (kvs, is_last))
        };
        let (source, stepped) = self.repeatable_step(source, step).await?;
        let (kvs, is_last) = stepped.map_err(|error| self.refuse_read(error))?;
        Ok((source, kvs, is_last))
    }
}

impl<'a> RowReader<'a> {
    pub(super) fn for_read(context: &'a Context, caller: &'a Caller) -> Self {
        let late = caller.late_reads.as_ref();
        Self { context, late, follows_write: false, early_bytes: 0, late_bytes: 0, position: 0 }
    }

    pub(super) fn for_write(context: &'a Context, caller: &'a Caller) -> Self {
        Self { follows_write: true, ..Self::for_read(context, caller) }
    }

    /// Returns the rows of a range, unless they are late, and its summary.
    pub(super) async fn range(
        &mut self,
        query: RangeQuery,
        at: Revision,
        pin: Arc<Pin>,
    ) -> Result<(Vec<Bytes>, RangeSummary), Status> {
        let mut read = self.context.handle().view().range(query, at, Arc::clone(&pin));
        if read.is_sorting() {
            // Without the box, each call would carry the memory of the rare case.
            read = Box::pin(self.sorted(read, &pin)).await?;
        }
        let mut size = RowsSize::default();
        let mut steps = 0;
        let summary = loop {
            match read.measure(&mut size).map_err(|error| self.context.refuse_read(error))? {
                Some(summary) => break summary,
                None => steps += 1,
            }
            if steps % MEASURE_STEPS_PER_TURN == 0 {
                tokio::task::yield_now().await;
            }
            pin.renew();
        };
        Ok((self.read(Source::Range(Box::new(read)), size, pin).await?, summary))
    }

    /// Returns the rows at `revisions`, unless they are late. `pin` is set if there are any.
    pub(super) async fn previous(
        &mut self,
        revisions: Vec<Revision>,
        pin: Option<Arc<Pin>>,
    ) -> Result<Vec<Bytes>, Status> {
        if revisions.is_empty() {
            self.position += 1;
            return Ok(Vec::new());
        }
        Box::pin(self.measured_previous(revisions, pin.expect(super::reply::PINNED))).await
    }

    async fn measured_previous(
        &mut self,
        revisions: Vec<Revision>,
        pin: Arc<Pin>,
    ) -> Result<Vec<Bytes>, Status> {
        let count = revisions.len();
        let mut source = Source::Previous { revisions, done: 0 };
        CallMemory::current().keep(0, source.memory_bytes());
        let mut size = RowsSize::default();
        loop {
            let (kvs, is_last);
            (source, kvs, is_last) = self.context.next_rows(source, &pin).await?;
            kvs.iter().for_each(|kv| size.add(kv.len()));
            if kvs.len() == count && self.late_for(size).is_none() {
                CallMemory::current().add_rows(&kvs);
                self.early_bytes += size.bytes;
                self.position += 1;
                return Ok(kvs);
            }
            drop(kvs);
            if is_last {
                source.rewind();
                return self.read(source, size, pin).await;
            }
            tokio::task::yield_now().await;
        }
    }

    async fn sorted(&self, mut read: RangeRead, pin: &Pin) -> Result<RangeRead, Status> {
        let memory = CallMemory::current();
        let mut counted_bytes = 0;
        while read.is_sorting() {
            pin.renew();
            let step = |read: &mut RangeRead, rows: &dyn Rows| read.step(rows, &mut Vec::new());
            let stepped;
            (read, stepped) = self.context.repeatable_step(read, step).await?;
            stepped.map_err(|error| self.context.refuse_read(error))?;
            if !memory.account().has_room(read.sorted_bytes().saturating_sub(counted_bytes)) {
                let refusal = reply_beyond_budget(read.sorted_bytes());
                let outcome =
                    if self.follows_write { "the transaction was applied, but " } else { "" };
                return Err(Status::new(refusal.code(), format!("{outcome}{}", refusal.message())));
            }
            memory.keep(counted_bytes, read.sorted_bytes());
            counted_bytes = read.sorted_bytes();
            tokio::task::yield_now().await;
        }
        Ok(read)
    }

    /// Returns the place for rows of this size, if they must be late: they are large, or would have to wait for memory.
    fn late_for(&self, size: RowsSize) -> Option<&'a LateReads> {
        let bytes = self.early_bytes + size.bytes;
        self.late
            .filter(|_| size.bytes > 0 && (bytes > EARLY_BYTES_MAX || !try_reserve_for_read(bytes)))
    }

    async fn read(
        &mut self,
        mut source: Source,
        size: RowsSize,
        pin: Arc<Pin>,
    ) -> Result<Vec<Bytes>, Status> {
        let position = self.position;
        self.position += 1;
        if let Some(LateReads(reads)) = self.late_for(size) {
            source.rewind();
            pin.hand_to_client(format!("a large read for {}", CallMemory::current().account()));
            if reads.lock().last().is_none_or(|last| !Arc::ptr_eq(&last.pin, &pin)) {
                renew_while_waiting(&pin);
            }
            let follows_write = self.follows_write;
            self.late_bytes += size.bytes;
            reads.lock().push(LateRead {
                position,
                size,
                reply_bytes: self.early_bytes + self.late_bytes,
                source: Some(source),
                pin,
                follows_write,
            });
            return Ok(Vec::new());
        }
        self.early_bytes += size.bytes;
        let mut all = Vec::new();
        loop {
            let (kvs, is_last);
            (source, kvs, is_last) = self.context.next_rows(source, &pin).await?;
            CallMemory::with_current(|memory| memory.add_rows(&kvs));
            if all.is_empty() {
                all = kvs
            } else {
                all.extend(kvs)
            }
            if is_last {
                debug_assert_eq!(all.iter().map(Bytes::len).sum::<usize>(), size.bytes);
                return Ok(all);
            }
            tokio::task::yield_now().await;
        }
    }
}

/// Renews `pin` while the reply of the current call waits for memory. Does not prolong the life of the pin.
pub(super) fn renew_while_waiting(pin: &Arc<Pin>) {
    let pin = Arc::downgrade(pin);
    CallMemory::current().renew_while_waiting(move || {
        if let Some(pin) = pin.upgrade() {
            pin.renew();
        }
    });
}

impl LateRead {
    /// Keeps the rows readable while the client takes an earlier part of the reply.
    pub(crate) fn renew(&self) {
        self.pin.renew();
    }

    /// Reserves memory for the next piece, and returns its rows. Call this while `size` has bytes.
    ///
    /// # Errors
    /// The client has read too slowly, and a compaction has removed the rows.
    pub(crate) async fn next(&mut self, context: &Context) -> Result<Vec<Bytes>, Status> {
        let piece_bytes = self.size.bytes.min(CLIENT_STEP_BYTES_MAX + self.size.row_bytes_max);
        reserve_for_read(piece_bytes, self.reply_bytes).await;
        let _stage = stages::during(Stage::Read);
        while let Some(source) = self.source.take() {
            // The code for a compacted revision would tell the client that its write has failed.
            let (source, kvs, is_last) =
                context.next_rows(source, &self.pin).await.map_err(|status| {
                    if self.follows_write { Refusal::TIMEOUT.into() } else { status }
                })?;
            self.source = (!is_last).then_some(source);
            let mut read = RowsSize::default();
            kvs.iter().for_each(|kv| read.add(kv.len()));
            if !self.size.subtract(read) {
                break;
            }
            if !kvs.is_empty() {
                return Ok(kvs);
            }
            tokio::task::yield_now().await;
        }
        Err(Status::data_loss("the stored rows have other lengths than the key index says"))
    }
}

#[cfg(test)]
mod tests {
    use quorate_logic::mvcc::read::PIN_MS_MAX;
    use quorate_logic::mvcc::{KeyRange, RevisionBounds};

    use super::*;
    use crate::api::context::tests::{context, put};
    use crate::runtime::handle::testing::STEP_KEYS;

    /// Lets almost the time of a pin pass whenever `read` yields.
    async fn slowly<T>(context: &Context, read: impl Future<Output = T>) -> T {
        let clock = async {
            loop {
                context.handle().view().advance_clock(PIN_MS_MAX - 1);
                tokio::task::yield_now().await;
            }
        };
        let start_ms = context.handle().view().clock_ms();
        let found = tokio::select! {
            biased;
            found = read => found,
            () = clock => unreachable!("the clock never ends"),
        };
        let elapsed_ms = context.handle().view().clock_ms() - start_ms;
        assert!(elapsed_ms > PIN_MS_MAX, "the read must take several steps");
        found
    }

    fn all_keys() -> RangeQuery {
        RangeQuery {
            keys: KeyRange::all(),
            limit: 0,
            sort: None,
            keys_only: false,
            count_only: false,
            bounds: RevisionBounds::default(),
        }
    }

    #[tokio::test]
    async fn slow_reads_outlive_the_time_of_a_pin() {
        let context = context();
        for key in 0..50 {
            put(&context, &format!("k{key:02}"), "v");
        }
        let pin = Arc::new(context.pin(0).unwrap());
        let caller = Caller::default();
        let mut reader = RowReader::for_write(&context, &caller);
        let revisions = (2..52).map(|main| Revision::new(main, 0)).collect();
        let previous = slowly(&context, reader.previous(revisions, Some(pin.clone()))).await;
        assert_eq!(previous.unwrap().len(), 50);
        assert!(pin.is_valid());
        let at = Revision::end_of(pin.revision());
        let (kvs, _) = slowly(&context, reader.range(all_keys(), at, pin)).await.unwrap();
        assert_eq!(kvs.len(), 50);
    }

    #[tokio::test]
    async fn measurement_takes_fewer_turns_than_steps() {
        let context = context();
        (0..140).for_each(|key| put(&context, &format!("k{key}"), &"v".repeat(1000)));
        let caller = Caller { late_reads: Some(LateReads::default()), ..Caller::default() };
        let pin = Arc::new(context.pin(0).unwrap());
        let mut reader = RowReader::for_read(&context, &caller);
        let mut range = std::pin::pin!(reader.range(all_keys(), Revision::end_of(141), pin));
        let mut turns = 0;
        while futures_util::FutureExt::now_or_never(&mut range).is_none() {
            turns += 1;
        }
        assert_eq!(turns, 140 / STEP_KEYS / MEASURE_STEPS_PER_TURN);
    }

    #[tokio::test]
    async fn late_read_holds_history_for_bounded_time() {
        // The first client stalls. The second one takes a row each minute, and so never lets its pin expire.
        for (pause_ms, pieces_max) in [(PIN_MS_MAX, 0), (PIN_MS_MAX - 1, 62)] {
            let context = context();
            (0..100).for_each(|key| put(&context, &format!("k{key}"), &"v".repeat(1000)));
            let late = LateReads::default();
            let caller = Caller { late_reads: Some(late.clone()), ..Caller::default() };
            let pin = Arc::new(context.pin(0).unwrap());
            let mut reader = RowReader::for_read(&context, &caller);
            reader.range(all_keys(), Revision::end_of(101), pin).await.unwrap();
            put(&context, "k0", "new");
            context.handle().view().write().compact(102).unwrap();

            let mut read = late.take().pop().unwrap();
            let mut pieces = 0;
            let refusal = loop {
                context.handle().view().advance_clock(pause_ms);
                match read.next(&context).await {
                    Ok(_) => pieces += 1,
                    Err(refusal) => break refusal,
                }
            };
            assert_eq!(refusal.message(), Refusal::COMPACTED.text);
            assert!((pieces_max / 2..=pieces_max).contains(&pieces), "{pieces}");
            assert_eq!(context.handle().view().oldest_pin(), None);
        }
    }
}

//! Cuts dirty ranges into slices that the disk can write within a few milliseconds.
//!
//! A disk does not say how fast it is, and a cloud volume changes its speed when its burst credits run out. So the pacer
//! times each slice. The next slice grows while the disk is quick, and shrinks at once when a slice takes too long.

use std::io;
use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::{self, ThreadId};
use std::time::Duration;

use parking_lot::Mutex;

use crate::fs::File;

/// Cloud volumes count a write of up to this many adjacent bytes as one request.
const REQUEST_BYTES_MAX: u64 = 256 << 10;
/// The most requests in a slice. When a volume's burst credits run out, one slice of this size stalls the WAL.
const SLICE_REQUESTS_MAX: usize = 64;
/// A slice may always take this long, and so delay a sync of the WAL by as much.
const SLICE_TIME_MIN: Duration = Duration::from_millis(4);
/// A quicker slice may have found its pages clean already, so it says nothing about the disk's latency.
const LATENCY_MIN: Duration = Duration::from_micros(500);
/// The longest pause between two slices.
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// A flush whose slices take longer leaves the flusher almost no time until the next flush, which is due after 5 s.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(3);

/// Writes dirty ranges back in slices. A new pacer is off.
#[derive(Default)]
pub struct Pacer {
    is_on: AtomicBool,
    /// A writeback holds this lock, so that the files of this pacer have only one slice at the disk.
    size: Mutex<SliceSize>,
    syncs: Mutex<FlushSyncs>,
}

/// The syncs since the last flush began.
#[derive(Default)]
struct FlushSyncs {
    /// The thread of the flush. A rewrite syncs its copy on other threads, which must not count.
    thread: Option<ThreadId>,
    time: Duration,
}

/// The size of the next slice, as learned from the earlier ones.
struct SliceSize {
    requests: usize,
    /// The time that a slice should not exceed.
    limit: Duration,
    /// The highest limit during the running writeback.
    limit_max: Duration,
    /// The smallest slice, however long it takes. It grows while the flusher cannot keep up.
    requests_min: usize,
    /// The time of all slices and pauses since the last flush began.
    flush_time: Duration,
}

impl Pacer {
    /// Switches pacing on or off. A running writeback notices that after its current slice.
    pub fn set_on(&self, is_on: bool) {
        self.is_on.store(is_on, Relaxed);
    }

    pub fn is_on(&self) -> bool {
        self.is_on.load(Relaxed)
    }

    pub(crate) fn begin_flush(&self) {
        self.size.lock().flush_time = Duration::ZERO;
        *self.syncs.lock() =
            FlushSyncs { thread: Some(thread::current().id()), time: Duration::ZERO };
    }

    /// Returns how long the last flush has waited for its syncs, without the time of its slices.
    ///
    /// Alerts that were written for etcd take a slow commit for a slow disk. The time of a whole flush would mislead them, because
    /// it grows with the amount of data, and with each pause that the pacer leaves to the WAL.
    pub fn sync_time(&self) -> Duration {
        self.syncs.lock().time
    }

    pub(super) fn note_sync(&self, took: Duration) {
        let mut syncs = self.syncs.lock();
        if syncs.thread == Some(thread::current().id()) {
            syncs.time += took;
        }
    }

    /// Gives the next flushes a larger share of the disk if this flush took too long, and a smaller one if it was quick.
    ///
    /// The smallest slices leave most of a busy disk to the WAL. Under a load whose flushes need more than the rest, each flush
    /// would be larger than the one before, and compactions would never get their turn between the flushes.
    pub(crate) fn end_flush(&self) {
        let mut size = self.size.lock();
        if size.flush_time > FLUSH_TIME_MAX {
            size.requests_min = (2 * size.requests_min).min(SLICE_REQUESTS_MAX);
        } else if self.is_on() && size.flush_time < FLUSH_TIME_MAX * 2 / 3 {
            size.requests_min = size.requests_min.div_ceil(2);
        }
    }

    /// Writes the `dirty` ranges of `file` back, until the pacer is switched off. The caller's sync writes the rest.
    ///
    /// # Errors
    /// A write is lost, and the next sync will not report it.
    pub(super) fn write_back(&self, file: &dyn File, dirty: Vec<Range<u64>>) -> io::Result<()> {
        if dirty.is_empty() || !self.is_on() {
            return Ok(());
        }
        let requests = requests_of(dirty);
        let mut rest = requests.as_slice();
        let mut size = self.size.lock();
        size.begin_writeback();
        while !rest.is_empty() && self.is_on() {
            let (slice, later) = rest.split_at(size.next().min(rest.len()));
            rest = later;
            // The pages between the requests are clean, so one system call covers the slice.
            let span = slice[0].start..slice[slice.len() - 1].end;
            let Some(took) = file.write_back(span)? else { break };
            size.adapt(slice.len(), took);

            // If even one request is too slow, the disk is at its cap, and the WAL competes for it. A smaller slice is
            // impossible, so a pause leaves the WAL more of the disk.
            if slice.len() == 1 && took > size.limit {
                let pause = took.min(PAUSE_MAX);
                size.flush_time += pause;
                thread::sleep(pause);
            }
        }
        Ok(())
    }
}

impl Default for SliceSize {
    fn default() -> Self {
        Self {
            requests: 1,
            limit: SLICE_TIME_MIN,
            limit_max: SLICE_TIME_MIN,
            requests_min: 1,
            flush_time: Duration::ZERO,
        }
    }
}

impl SliceSize {
    fn next(&self) -> usize {
        self.requests.max(self.requests_min)
    }

    /// Lets the limit follow a disk that changes its speed.
    fn begin_writeback(&mut self) {
        // One slow request may only have waited behind the WAL, so the limit at most doubles.
        self.limit_max = 2 * self.limit;
        // A limit from a slow period must also end if no single request is measured any more.
        self.limit = SLICE_TIME_MIN.max(self.limit * 15 / 16);
    }

    /// Learns from a slice of so many `requests`.
    fn adapt(&mut self, requests: usize, took: Duration) {
        self.flush_time += took;

        // A disk that needs 10 ms for one request may serve many in that time. So the limit is twice the latency of the
        // quickest single request. Larger slices must not count, because the limit would then grow with them.
        if requests == 1 && took >= LATENCY_MIN {
            self.limit = (2 * took).clamp(SLICE_TIME_MIN, self.limit_max);
            self.limit_max = self.limit;
        }

        if took > self.limit {
            let fitting = requests as u128 * self.limit.as_nanos() / took.as_nanos();
            self.requests = (fitting as usize).max(1);
        } else if requests == self.next() && took <= self.limit * 3 / 4 {
            // The short slice at the end of a writeback does not show that the disk could take more.
            self.requests = (requests + requests.div_ceil(4)).min(SLICE_REQUESTS_MAX);
        }
    }
}

/// Returns the requests that the disk will get for these ranges, in ascending order.
fn requests_of(mut dirty: Vec<Range<u64>>) -> Vec<Range<u64>> {
    dirty.sort_unstable_by_key(|range| range.start);
    let mut requests: Vec<Range<u64>> = Vec::new();
    for mut range in dirty {
        // A range that overlaps or touches the last request first fills that request up.
        if let Some(last) = requests.last_mut().filter(|last| range.start <= last.end) {
            last.end = range.end.clamp(last.end, last.start + REQUEST_BYTES_MAX);
            range.start = last.end;
        }
        while range.start < range.end {
            let end = range.end.min(range.start + REQUEST_BYTES_MAX);
            requests.push(range.start..end);
            range.start = end;
        }
    }
    requests
}

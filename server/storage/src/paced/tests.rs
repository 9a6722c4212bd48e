//! Tests the pacing on a model of a cloud volume, which computes the time of each slice.

use std::time::Duration;

use super::*;

const PAGE_BYTES: u64 = 4096;
const REQUEST_PAGES: u64 = 64;
const ENOSPC: i32 = 28;

/// A cloud volume under Linux. It takes `latency` for a slice, and `interval` more for each further request.
#[derive(Default)]
struct Volume {
    latency: Duration,
    interval: Duration,
    dirty_pages: std::collections::BTreeSet<u64>,
    /// The time of each slice.
    slices: Vec<Duration>,
    /// The pages that syncs have found dirty.
    synced_pages: usize,
    /// The slice with this number loses its pages. Only that call reports it.
    failing_slice: Option<usize>,
    has_no_writeback: bool,
    /// Is switched off during the third slice.
    hurried: Option<Arc<Pacer>>,
}

#[derive(Clone, Default)]
struct Disk(Arc<Mutex<Volume>>);

impl File for Disk {
    fn read_at(&self, _: u64, _: &mut [u8]) -> io::Result<()> {
        Ok(())
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let end = offset + data.len() as u64;
        self.0.lock().dirty_pages.extend(offset / PAGE_BYTES..end.div_ceil(PAGE_BYTES));
        Ok(())
    }

    fn write_back(&self, range: Range<u64>) -> io::Result<Option<Duration>> {
        let volume = &mut *self.0.lock();
        assert!(!range.is_empty(), "Linux takes an empty range for the rest of the file");
        if volume.has_no_writeback {
            return Ok(None);
        }
        let pages = range.start / PAGE_BYTES..range.end.div_ceil(PAGE_BYTES);
        let pages = Vec::from_iter(volume.dirty_pages.extract_if(pages, |_| true));
        let runs = pages.chunk_by(|page, next| page + 1 == *next);
        let requests: u64 = runs.map(|run| (run.len() as u64).div_ceil(REQUEST_PAGES)).sum();
        let took = match requests as u32 {
            0 => Duration::ZERO,
            requests => volume.latency + volume.interval * (requests - 1),
        };
        volume.slices.push(took);
        if let Some(pacer) = volume.hurried.as_ref().filter(|_| volume.slices.len() == 3) {
            pacer.set_on(false);
        }
        match volume.failing_slice == Some(volume.slices.len()) {
            true => Err(io::Error::from_raw_os_error(ENOSPC)),
            false => Ok(Some(took)),
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        let volume = &mut *self.0.lock();
        volume.synced_pages += std::mem::take(&mut volume.dirty_pages).len();
        Ok(())
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(0)
    }
}

impl Disk {
    fn set_speed(&self, latency_us: u64, iops: u32) {
        let volume = &mut *self.0.lock();
        volume.latency = Duration::from_micros(latency_us);
        volume.interval = Duration::from_secs(1) / iops;
    }

    fn take_slices(&self) -> Vec<Duration> {
        std::mem::take(&mut self.0.lock().slices)
    }
}

fn paced(latency_us: u64, iops: u32) -> (Disk, PacedFile) {
    let (disk, pacer) = (Disk::default(), Arc::<Pacer>::default());
    disk.set_speed(latency_us, iops);
    pacer.set_on(true);
    (disk.clone(), PacedFile::new(Box::new(disk), &pacer))
}

/// Dirties pages that are not adjacent, in descending order.
fn scatter(file: &PacedFile, pages: u64) {
    for page in (0..pages).rev() {
        file.write_at(3 * page * PAGE_BYTES, &[1; PAGE_BYTES as usize]).unwrap();
    }
}

#[test]
fn capped_disk_gets_short_slices_and_stays_busy() {
    for (latency_us, iops) in [(2000, 120), (8333, 120), (2000, 500), (1000, 3000), (10_000, 3000)]
    {
        let (disk, file) = paced(latency_us, iops);
        // Small flushes come before a compaction. Each syncs its pages, and then the file's header.
        for pages in [10, 1, 10, 1] {
            scatter(&file, pages);
            file.sync_data().unwrap();
        }
        disk.take_slices();
        scatter(&file, 3000);
        file.sync_data().unwrap();
        let slices = disk.take_slices();
        let at_once = Duration::from_secs(3000) / iops;
        let (longest, total) = (*slices.iter().max().unwrap(), slices.iter().sum::<Duration>());
        let case = format!("{latency_us} µs, {iops} IOPS: {longest:?} of {total:?}");
        assert!(longest <= Duration::from_millis(25), "{case}");
        assert!(total <= at_once * 3, "{case}");
        assert_eq!(disk.0.lock().synced_pages, 0, "{case}");
    }
}

#[test]
fn fast_disk_needs_few_system_calls() {
    let (disk, file) = paced(50, 200_000);
    for _ in 0..2 {
        disk.take_slices();
        scatter(&file, 1000);
        file.sync_data().unwrap();
    }
    assert!(disk.take_slices().len() <= 20);
}

#[test]
fn end_of_burst_credits_causes_one_long_slice() {
    let (disk, file) = paced(1000, 3500);
    scatter(&file, 1000);
    file.sync_data().unwrap();
    disk.set_speed(1000, 120);
    disk.take_slices();
    scatter(&file, 1000);
    file.sync_data().unwrap();
    let is_long = |took: &&Duration| **took > Duration::from_millis(25);
    assert_eq!(disk.take_slices().iter().filter(is_long).count(), 1);
}

#[test]
fn slices_cover_any_writes() {
    let mut rng = fastrand::Rng::with_seed(quorate_seeds::seed(1));
    let (disk, file) = paced(2000, 500);
    for _ in 0..50 {
        for _ in 0..rng.usize(..40) {
            let len = rng.choice([1, 320, 4096, 100_000, 1 << 20]).unwrap();
            file.write_at(512 * rng.u64(..20_000), &vec![1; len]).unwrap();
        }
        file.sync_data().unwrap();
        assert_eq!(disk.0.lock().synced_pages, 0);
    }
}

#[test]
fn no_sync_succeeds_after_a_failed_slice() {
    for begins_early in [false, true] {
        let (disk, file) = paced(2000, 500);
        disk.0.lock().failing_slice = Some(2);
        scatter(&file, 10);
        if begins_early {
            file.start_writeback();
            file.pacer.set_on(false);
        }
        for _ in 0..2 {
            assert_eq!(file.sync_data().unwrap_err().kind(), io::ErrorKind::StorageFull);
        }
    }
}

#[test]
fn sync_writes_everything_where_writeback_is_unavailable() {
    let (disk, file) = paced(2000, 500);
    disk.0.lock().has_no_writeback = true;
    scatter(&file, 10);
    file.sync_data().unwrap();
    assert_eq!(disk.0.lock().synced_pages, 10);
}

#[test]
fn running_writeback_ends_when_pacer_is_switched_off() {
    let (disk, file) = paced(8333, 120);
    disk.0.lock().hurried = Some(Arc::clone(&file.pacer));
    scatter(&file, 100);
    file.sync_data().unwrap();
    assert_eq!(disk.take_slices().len(), 3);
    assert!(disk.0.lock().synced_pages > 90);
}

#[test]
fn sync_of_grown_file_is_not_paced() {
    let (disk, file) = paced(8333, 120);
    scatter(&file, 100);
    file.set_len(1 << 30).unwrap();
    file.sync_data().unwrap();
    assert!(disk.take_slices().is_empty());
    assert_eq!(disk.0.lock().synced_pages, 100);
    scatter(&file, 100);
    file.sync_data().unwrap();
    assert_eq!(disk.0.lock().synced_pages, 100, "the next sync is paced again");
}

#[test]
fn sync_of_grown_file_reports_an_earlier_failed_slice() {
    let (disk, file) = paced(2000, 500);
    disk.0.lock().failing_slice = Some(2);
    scatter(&file, 10);
    file.start_writeback();
    file.set_len(1 << 30).unwrap();
    assert_eq!(file.sync_data().unwrap_err().kind(), io::ErrorKind::StorageFull);
}

/// A busy WAL puts one request between any two slices.
#[test]
fn flusher_keeps_up_with_load_that_needs_most_of_the_disk() {
    const INTERVAL_S: f64 = 5.0;
    let (disk, file) = paced(2000, 120);
    let flush = |pages: f64| {
        file.pacer.begin_flush();
        scatter(&file, pages as u64);
        file.sync_data().unwrap();
        file.pacer.end_flush();
        disk.take_slices()
    };
    disk.set_speed(2 * 8333, 120);
    let mut flush_s = INTERVAL_S;
    for _ in 0..20 {
        let slices = flush(100.0 * flush_s.max(INTERVAL_S));
        flush_s = slices.iter().sum::<Duration>().as_secs_f64();
    }
    assert!(flush_s < INTERVAL_S, "{flush_s} s");

    // The short slices return with a light load.
    disk.set_speed(2000, 120);
    for _ in 0..9 {
        flush(50.0);
    }
    let longest = flush(50.0).into_iter().max().unwrap();
    assert!(longest <= Duration::from_millis(25), "{longest:?}");
}

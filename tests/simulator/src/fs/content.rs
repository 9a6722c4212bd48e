//! The content of one file: what readers see, and what the disk can hold after a power failure.
//!
//! `data` is the page cache. Each sector that was written since the last sync remembers its older contents.
//! The oldest one is surely on the disk. A power failure picks one of them, or the newest, for each sector
//! independently, because a real disk writes back at any time and in any order.
//!
//! ```text
//! sync; write A to sector 3; write B to sector 3; truncate before it
//!   disk: old | A | B          length: old | truncated        a truncation that survives erases all three
//! ```
//!
//! The changes of the length are ordered, as in the journal of a real file system: a power failure keeps
//! the first ones. If a write has extended the file, the length can also be any page in between.

use std::collections::BTreeMap;

use quorate_seeds::Rng;

/// The disk writes a sector completely or not at all.
pub const SECTOR_BYTES: usize = 512;
/// The unit in which the disk allocates space.
pub const PAGE_BYTES: u64 = 4096;
/// How many unsynced contents a sector remembers, besides the newest one and truncations.
const VERSIONS_MAX: usize = 4;

/// The content of a sector; `None` for zeros.
type Sector = Option<Box<[u8; SECTOR_BYTES]>>;

/// Which unsynced data a power failure loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    All,
    None,
    /// The seed decides for each sector and each name.
    Mixed,
}

impl Loss {
    /// Draws a loss; most power cuts mix.
    pub(super) fn draw(rng: &mut Rng) -> Self {
        [Self::All, Self::None, Self::Mixed][rng.weighted(&[2, 1, 5])]
    }
}

/// The effect of a power failure on the unsynced sectors of one file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LostSectors {
    /// The sectors that now hold an older content.
    pub(super) sectors_lost: u64,
    /// The sectors that hold the newest content.
    pub(super) sectors_kept: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Content {
    data: Vec<u8>,
    durable_len: u64,
    lengths: Vec<Length>,
    unsynced: BTreeMap<usize, UnsyncedSector>,
    /// The sectors that a failed sync marked as written but did not write, with their content on the
    /// disk.
    unwritten: BTreeMap<usize, Sector>,
    allocated: Vec<bool>,
}

/// A change of the length.
#[derive(Clone, Copy, Debug)]
struct Length {
    to: u64,
    by_write: bool,
}

#[derive(Clone, Debug)]
struct UnsyncedSector {
    older: Vec<(Mark, Sector)>,
    newest: Mark,
}

/// When a content of a sector was written.
#[derive(Clone, Copy, Debug)]
struct Mark {
    /// The number of length changes up to this content.
    epoch: usize,
    /// Whether a truncation erased the sector.
    is_truncation: bool,
}

impl Content {
    pub(super) fn len(&self) -> u64 {
        self.data.len() as u64
    }

    /// Returns the allocated space, in pages.
    pub(super) fn pages(&self) -> u64 {
        self.allocated.iter().filter(|&&page| page).count() as u64
    }

    /// Returns how many pages a write has to allocate.
    pub(super) fn pages_missing(&self, offset: usize, len: usize) -> u64 {
        pages_of(offset, len)
            .filter(|&page| !self.allocated.get(page).copied().unwrap_or(false))
            .count() as u64
    }

    pub(super) fn read(&self, offset: usize, buffer: &mut [u8]) -> bool {
        let Some(data) =
            offset.checked_add(buffer.len()).and_then(|end| self.data.get(offset..end))
        else {
            return false;
        };
        buffer.copy_from_slice(data);
        true
    }

    pub(super) fn write(&mut self, offset: usize, data: &[u8]) {
        if data.is_empty() {
            return;
        }
        let end = offset + data.len();
        let mark = Mark { epoch: self.lengths.len(), is_truncation: false };
        for sector in offset / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES) {
            self.remember(sector, mark);
        }
        if end > self.data.len() {
            self.data.resize(end, 0);
            self.grew_by_write(end as u64);
        }
        self.data[offset..end].copy_from_slice(data);
        let pages = pages_of(offset, data.len());
        if self.allocated.len() < pages.end {
            self.allocated.resize(pages.end, false);
        }
        self.allocated[pages].fill(true);
    }

    /// Changes bytes in the page cache and on the disk, without a write.
    pub(super) fn corrupt(&mut self, offset: usize, data: &[u8]) {
        if let Some(place) = self.data.get_mut(offset..offset + data.len()) {
            place.copy_from_slice(data);
        }
    }

    fn grew_by_write(&mut self, to: u64) {
        match self.lengths.last_mut() {
            Some(last) if last.by_write => last.to = to,
            _ => self.lengths.push(Length { to, by_write: true }),
        }
    }

    pub(super) fn set_len(&mut self, len: usize) {
        if len == self.data.len() {
            return;
        }
        self.lengths.push(Length { to: len as u64, by_write: false });
        if len < self.data.len() {
            let mark = Mark { epoch: self.lengths.len(), is_truncation: true };
            for sector in len / SECTOR_BYTES..self.data.len().div_ceil(SECTOR_BYTES) {
                self.remember(sector, mark);
            }
            self.allocated.truncate((len as u64).div_ceil(PAGE_BYTES) as usize);
        }
        self.data.resize(len, 0);
    }

    /// Remembers the content of a sector before it changes.
    fn remember(&mut self, sector: usize, mark: Mark) {
        let now = sector_of(&self.data, sector);
        let Some(unsynced) = self.unsynced.get_mut(&sector) else {
            let oldest = self.unwritten.remove(&sector).unwrap_or(now);
            let durable = Mark { epoch: 0, is_truncation: false };
            self.unsynced
                .insert(sector, UnsyncedSector { older: vec![(durable, oldest)], newest: mark });
            return;
        };
        if unsynced.older.len() < VERSIONS_MAX || unsynced.newest.is_truncation {
            unsynced.older.push((unsynced.newest, now));
        }
        unsynced.newest = mark;
    }

    /// Makes the content durable, except for sectors that an earlier failed sync has lost.
    pub(super) fn sync(&mut self) {
        self.unsynced.clear();
        self.lengths.clear();
        self.durable_len = self.len();
    }

    /// Fails a sync as Linux does: some sectors are written. The others are marked as written all the same,
    /// so no later sync writes them. Readers may see the old or the new content.
    pub(super) fn sync_failing(&mut self, rng: &mut Rng) {
        let evicted = rng.percent(50);
        for (sector, mut unsynced) in std::mem::take(&mut self.unsynced) {
            if rng.percent(30) {
                continue;
            }
            let at = rng.index(unsynced.older.len());
            let (_, on_disk) = unsynced.older.swap_remove(at);
            if evicted {
                put_sector(&mut self.data, sector, &on_disk);
            }
            self.unwritten.insert(sector, on_disk);
        }
    }

    /// Returns whether a power failure cannot change anything.
    pub(super) fn is_clean(&self) -> bool {
        self.unsynced.is_empty() && self.lengths.is_empty() && self.unwritten.is_empty()
    }

    /// Changes the content to what the disk holds after a power failure.
    pub(super) fn crash(&mut self, loss: Loss, rng: &mut Rng) -> LostSectors {
        let (epoch, len) = self.length_after_crash(loss, rng);
        let len = usize::try_from(len).expect("a simulated file fits in memory");
        let mut lost = LostSectors::default();
        if self.data.len() < len {
            self.data.resize(len, 0);
        }
        for (sector, on_disk) in std::mem::take(&mut self.unwritten) {
            put_sector(&mut self.data, sector, &on_disk);
        }
        for (sector, unsynced) in std::mem::take(&mut self.unsynced) {
            match unsynced.choose(epoch, loss, rng) {
                Some(at) => {
                    lost.sectors_lost += 1;
                    put_sector(&mut self.data, sector, &unsynced.older[at].1);
                }
                None => lost.sectors_kept += 1,
            }
        }
        self.data.resize(len, 0);
        self.lengths.clear();
        self.durable_len = len as u64;
        self.allocate_what_holds_data();
        lost
    }

    /// Returns how many length changes survive, and the length after them.
    fn length_after_crash(&self, loss: Loss, rng: &mut Rng) -> (usize, u64) {
        let epoch = match loss {
            Loss::All => 0,
            Loss::None => self.lengths.len(),
            Loss::Mixed => rng.index(self.lengths.len() + 1),
        };
        let before = |epoch: usize| match epoch.checked_sub(1) {
            Some(last) => self.lengths[last].to,
            None => self.durable_len,
        };
        let mut len = before(epoch);
        if loss == Loss::Mixed && epoch > 0 && self.lengths[epoch - 1].by_write && rng.percent(50) {
            let page = rng.between(before(epoch - 1), len) / PAGE_BYTES * PAGE_BYTES;
            len = page.clamp(before(epoch - 1), len);
        }
        (epoch, len)
    }

    fn allocate_what_holds_data(&mut self) {
        let mut allocated = std::mem::take(&mut self.allocated);
        allocated.resize(self.data.len().div_ceil(PAGE_BYTES as usize), false);
        for (page, bytes) in self.data.chunks(PAGE_BYTES as usize).enumerate() {
            allocated[page] = allocated[page] || bytes.iter().any(|&byte| byte != 0);
        }
        self.allocated = allocated;
    }
}

impl UnsyncedSector {
    /// Returns the position of the older content that survives, or `None` for the newest. `epoch` is the
    /// number of length changes that survive.
    fn choose(&self, epoch: usize, loss: Loss, rng: &mut Rng) -> Option<usize> {
        let marks = self.older.iter().map(|(mark, _)| *mark).chain([self.newest]);
        // If a truncation survives, nothing from before it can. If it does not, the erased content never
        // existed.
        let erased =
            marks.clone().enumerate().filter(|(_, mark)| mark.is_truncation && mark.epoch <= epoch);
        let first = erased.map(|(at, _)| at).last().unwrap_or(0);
        let possible: Vec<usize> = marks
            .enumerate()
            .skip(first)
            .filter(|(_, mark)| !(mark.is_truncation && mark.epoch > epoch))
            .map(|(at, _)| at)
            .collect();
        let chosen = match loss {
            Loss::All => possible.first(),
            Loss::None => possible.last(),
            Loss::Mixed => match rng.below(5) {
                0 | 1 => possible.first(),
                2 | 3 => possible.last(),
                _ => Some(rng.pick(&possible)),
            },
        };
        let chosen = *chosen.expect("the durable content or a surviving cut is always possible");
        (chosen < self.older.len()).then_some(chosen)
    }
}

pub(super) fn pages_of(offset: usize, len: usize) -> std::ops::Range<usize> {
    let page = PAGE_BYTES as usize;
    offset / page..(offset + len).div_ceil(page)
}

fn sector_of(data: &[u8], sector: usize) -> Sector {
    let start = (sector * SECTOR_BYTES).min(data.len());
    let bytes = &data[start..(start + SECTOR_BYTES).min(data.len())];
    if bytes.iter().all(|&byte| byte == 0) {
        return None;
    }
    let mut copy = Box::new([0; SECTOR_BYTES]);
    copy[..bytes.len()].copy_from_slice(bytes);
    Some(copy)
}

fn put_sector(data: &mut [u8], sector: usize, content: &Sector) {
    let start = sector * SECTOR_BYTES;
    let end = start + SECTOR_BYTES;
    if data.len() <= start {
        return;
    }
    let end = end.min(data.len());
    match content {
        Some(bytes) => data[start..end].copy_from_slice(&bytes[..end - start]),
        None => data[start..end].fill(0),
    }
}

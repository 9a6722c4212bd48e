//! A disk that lies: a page of a file changes without a write, or cannot be read.

use std::collections::{BTreeMap, BTreeSet};

use super::content::{Content, PAGE_BYTES, pages_of};

const PAGE: usize = PAGE_BYTES as usize;

/// The damage to one page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// The bit with this number flips.
    Bit(usize),
    /// The page begins with this many zeros.
    Zeros(usize),
    /// The last write is lost.
    Former,
    /// The page gets the content of this other page.
    CopyOf(usize),
    /// Reads fail until the page is written again.
    Unreadable,
}

/// The facts about the pages of a file that damage needs.
#[derive(Clone, Debug, Default)]
pub(super) struct Pages {
    former: BTreeMap<usize, Vec<u8>>,
    unreadable: BTreeSet<usize>,
}

impl Pages {
    /// Call this before the write.
    pub(super) fn note_write(&mut self, content: &Content, offset: usize, len: usize) {
        for page in pages_of(offset, len) {
            self.former.insert(page, read(content, page));
            self.unreadable.remove(&page);
        }
    }

    pub(super) fn is_readable(&self, offset: usize, len: usize) -> bool {
        self.unreadable.range(pages_of(offset, len)).next().is_none()
    }

    /// Returns the pages that were ever written.
    pub(super) fn written(&self, content: &Content) -> Vec<usize> {
        self.former
            .keys()
            .copied()
            .filter(|page| (*page as u64) < content.len() / PAGE_BYTES)
            .collect()
    }

    pub(super) fn damage(&mut self, content: &mut Content, page: usize, damage: Damage) {
        let mut bytes = read(content, page);
        match damage {
            Damage::Bit(bit) => bytes[bit / 8] ^= 1 << (bit % 8),
            Damage::Zeros(len) => bytes[..len].fill(0),
            Damage::Former => bytes.clone_from(&self.former[&page]),
            Damage::CopyOf(other) => bytes = read(content, other),
            Damage::Unreadable => drop(self.unreadable.insert(page)),
        }
        content.corrupt(page * PAGE, &bytes);
    }
}

/// A page beyond the end of the file has zeros.
fn read(content: &Content, page: usize) -> Vec<u8> {
    let mut bytes = vec![0; PAGE];
    content.read(page * PAGE, &mut bytes);
    bytes
}

//! The pages of a bbolt file, written in ascending order.
//!
//! ```text
//! page      id u64 | flags u16 | count u16 | overflow u32 | elements | keys and values
//! leaf      flags u32 | pos u32 | key length u32 | value length u32          (16 bytes)
//! branch    pos u32 | key length u32 | page u64                              (16 bytes)
//! meta      magic, version, page size, flags: u32 | root u64, sequence u64 | freelist u64 |
//!           pages u64 | transaction u64 | FNV-1a of all before it u64
//! ```
//!
//! Numbers are little-endian. `pos` is the distance from the element to its key. A page that needs more than
//! 4096 bytes continues in the next `overflow` pages.

use bytes::Bytes;
use quorate_logic::mvcc::RowKey;

/// The size of a page, in bytes. bbolt uses the page size of the machine; readers find it in the meta pages.
pub(super) const PAGE_BYTES: usize = 4096;
pub(super) const HEADER_BYTES: usize = 16;
pub(super) const ELEMENT_BYTES: usize = 16;

pub(super) const BRANCH: u16 = 0x01;
pub(super) const LEAF: u16 = 0x02;
const META: u16 = 0x04;
const FREELIST: u16 = 0x10;
/// Marks a leaf element whose value is a bucket.
pub(super) const IS_BUCKET: u32 = 0x01;

pub(super) const MAGIC: u32 = 0xED0C_DAED;
pub(super) const VERSION: u32 = 2;

/// Two meta pages and the free list, which is empty.
const FIRST_PAGES: u64 = 3;
const FREELIST_PAGE: u64 = 2;

/// The key of an element. The keys of rows, by far the most, need no allocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Row(RowKey),
    Bytes(Bytes),
}

/// An element of a leaf.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) key: Key,
    pub(super) value: Bytes,
}

/// An element of a branch: the page of a child and the first key in that page.
#[derive(Clone, Debug)]
pub(super) struct Child {
    pub(super) key: Key,
    pub(super) page: u64,
}

/// Assigns page numbers, and encodes the pages unless it only counts them.
pub(super) struct Pages {
    next: u64,
    out: Option<Vec<u8>>,
}

impl Key {
    pub(super) fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Row(key) => key.as_bytes(),
            Self::Bytes(key) => key,
        }
    }
}

impl Entry {
    /// bbolt stores a bucket as the page of its root and a sequence number, which etcd does not use.
    pub(super) fn bucket(name: &'static str, root: u64) -> Self {
        Self { key: Key::Bytes(name.into()), value: [root.to_le_bytes(), [0; 8]].concat().into() }
    }

    pub(super) fn cost_bytes(&self) -> usize {
        ELEMENT_BYTES + self.key.as_bytes().len() + self.value.len()
    }
}

impl Child {
    pub(super) fn cost_bytes(&self) -> usize {
        ELEMENT_BYTES + self.key.as_bytes().len()
    }
}

impl Pages {
    /// Returns an empty file that only counts its pages.
    pub(super) fn counted() -> Self {
        Self { next: FIRST_PAGES, out: None }
    }

    /// Returns an empty file that encodes its pages. It will have `pages` pages, and the last one is the root.
    pub(super) fn written(pages: u64) -> Self {
        let mut out = Vec::new();
        for transaction in [0, 1] {
            header(&mut out, transaction, (META, 0), 1);
            meta(&mut out, transaction, pages);
            out.resize(PAGE_BYTES * (transaction as usize + 1), 0);
        }
        header(&mut out, FREELIST_PAGE, (FREELIST, 0), 1);
        out.resize(PAGE_BYTES * 3, 0);
        Self { next: FIRST_PAGES, out: Some(out) }
    }

    /// Returns the number of pages so far, which is also the number of the next page.
    pub(super) fn count(&self) -> u64 {
        self.next
    }

    /// Moves the pages that were encoded since the last call to `out`.
    pub(super) fn drain(&mut self, out: &mut Vec<u8>) {
        if let Some(written) = &mut self.out {
            out.append(written);
        }
    }

    /// Exchanges the buffer to which pages are appended.
    pub(super) fn swap_buffer(&mut self, buffer: &mut Vec<u8>) {
        if let Some(out) = &mut self.out {
            std::mem::swap(out, buffer);
        }
    }

    /// Adds a leaf. Returns its page number.
    pub(super) fn leaf(&mut self, entries: &[Entry]) -> u64 {
        self.leaf_of(entries, 0)
    }

    /// Adds a leaf whose entries are buckets. Returns its page number.
    pub(super) fn leaf_of_buckets(&mut self, entries: &[Entry]) -> u64 {
        self.leaf_of(entries, IS_BUCKET)
    }

    fn leaf_of(&mut self, entries: &[Entry], element_flags: u32) -> u64 {
        let bytes = entries.iter().map(Entry::cost_bytes).sum();
        self.page((LEAF, entries.len()), bytes, |out| {
            let mut pos = entries.len() * ELEMENT_BYTES;
            for entry in entries {
                let (key, value) = (entry.key.as_bytes(), &entry.value);
                for word in [element_flags, word(pos), word(key.len()), word(value.len())] {
                    out.extend_from_slice(&word.to_le_bytes());
                }
                pos = pos - ELEMENT_BYTES + key.len() + value.len();
            }
            for entry in entries {
                out.extend_from_slice(entry.key.as_bytes());
                out.extend_from_slice(&entry.value);
            }
        })
    }

    /// Adds a branch. Returns its page number.
    pub(super) fn branch(&mut self, children: &[Child]) -> u64 {
        let bytes = children.iter().map(Child::cost_bytes).sum();
        self.page((BRANCH, children.len()), bytes, |out| {
            let mut pos = children.len() * ELEMENT_BYTES;
            for child in children {
                let key = child.key.as_bytes();
                out.extend_from_slice(&word(pos).to_le_bytes());
                out.extend_from_slice(&word(key.len()).to_le_bytes());
                out.extend_from_slice(&child.page.to_le_bytes());
                pos = pos - ELEMENT_BYTES + key.len();
            }
            for child in children {
                out.extend_from_slice(child.key.as_bytes());
            }
        })
    }

    fn page(
        &mut self,
        (flags, count): (u16, usize),
        bytes: usize,
        fill: impl FnOnce(&mut Vec<u8>),
    ) -> u64 {
        let id = self.next;
        let pages = pages_of(HEADER_BYTES + bytes);
        self.next += pages as u64;
        if let Some(out) = &mut self.out {
            let end = out.len() + pages * PAGE_BYTES;
            let count = u16::try_from(count).expect("a page has far fewer elements");
            header(out, id, (flags, count), pages);
            fill(out);
            assert!(out.len() <= end, "the content of page {id} is longer than computed");
            out.resize(end, 0);
        }
        id
    }
}

/// Returns how many pages `bytes` take, page header included.
pub(super) fn pages_of(bytes: usize) -> usize {
    bytes.div_ceil(PAGE_BYTES)
}

fn header(out: &mut Vec<u8>, id: u64, (flags, count): (u16, u16), pages: usize) {
    out.extend_from_slice(&id.to_le_bytes());
    out.extend_from_slice(&flags.to_le_bytes());
    out.extend_from_slice(&count.to_le_bytes());
    out.extend_from_slice(&word(pages - 1).to_le_bytes());
}

fn meta(out: &mut Vec<u8>, transaction: u64, pages: u64) {
    let start = out.len();
    for word in [MAGIC, VERSION, PAGE_BYTES as u32, 0] {
        out.extend_from_slice(&word.to_le_bytes());
    }
    for long in [pages - 1, 0, FREELIST_PAGE, pages, transaction] {
        out.extend_from_slice(&long.to_le_bytes());
    }
    let checksum = fnv1a(&out[start..]);
    out.extend_from_slice(&checksum.to_le_bytes());
}

pub(super) fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xCBF2_9CE4_8422_2325, |hash, &byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01B3)
    })
}

fn word(number: usize) -> u32 {
    u32::try_from(number).expect("a page holds a few rows, each far smaller than 4 GiB")
}

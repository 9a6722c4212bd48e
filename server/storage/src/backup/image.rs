//! Reads backups: the bbolt files of this server, of etcd, and of `etcdctl snapshot save`.
//!
//! A file comes from outside, so everything in it is checked before it is used: the digest at the end, page numbers,
//! lengths, and the order of keys. Keys that ascend also exclude pages that point at each other in a circle.

use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;

use super::DIGEST_BYTES;
use super::page::{BRANCH, ELEMENT_BYTES, HEADER_BYTES, IS_BUCKET, LEAF, MAGIC, VERSION, fnv1a};
use crate::fs::File;

/// Length units of a bbolt file. A file with a digest is longer than a multiple by the length of the digest.
const SECTOR_BYTES: u64 = 512;
/// Page sizes of all machines that run etcd.
const PAGE_BYTES: std::ops::RangeInclusive<u64> = 1024..=(64 << 10);
/// Bytes that are read at once to compute the digest, and the most that are read ahead.
const READ_BYTES: usize = 256 << 10;
/// Levels of a tree. Real ones have at most six.
const DEPTH_MAX: usize = 32;

/// Why a backup cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error("cannot read {}: {error}", path.display())]
    Io { path: PathBuf, error: std::io::Error },
    #[error("{} is not a backup, or it is damaged: {what}", path.display())]
    Damaged { path: PathBuf, what: String },
    #[error(
        "{} has no digest at its end, so damage cannot be excluded; a copy of a database file never has one: \
         `restore --skip-hash-check` uses the file anyway",
        path.display()
    )]
    NoDigest { path: PathBuf },
    #[error(
        "{} does not match the digest at its end: the file is damaged; use another backup",
        path.display()
    )]
    OtherDigest { path: PathBuf },
}

/// Returns whether a file that begins with `head` is a bbolt database, as each plain backup is.
pub fn is_bbolt(head: &[u8]) -> bool {
    head.get(HEADER_BYTES..).is_some_and(|meta| meta.starts_with(&MAGIC.to_le_bytes()))
}

/// A backup, open for reading.
pub struct Image {
    file: Box<dyn File>,
    path: PathBuf,
    page_bytes: u64,
    /// The length without the digest.
    bytes: u64,
    /// The length of the pages in use. etcd lets its database file grow ahead of them.
    used_bytes: u64,
    has_digest: bool,
    /// A digest that has matched the bytes before it, while this process wrote them.
    matched_digest: Option<[u8; DIGEST_BYTES]>,
    buckets: Vec<(Bytes, Root)>,
}

#[derive(Clone)]
enum Root {
    Page(u64),
    /// A small bucket lies within the element that names it.
    Inline(Bytes),
}

struct Page {
    bytes: Bytes,
    is_branch: bool,
    count: usize,
}

/// An element of a leaf.
struct Element {
    flags: u32,
    key: Bytes,
    value: Bytes,
}

impl Image {
    /// Opens a backup and finds its buckets.
    ///
    /// # Errors
    /// `Damaged` if the file is not a backup. `Io` if it cannot be read.
    pub fn open(file: Box<dyn File>, path: &Path) -> Result<Self, ImageError> {
        let io = |error| ImageError::Io { path: path.to_owned(), error };
        let len = file.len().map_err(io)?;
        let has_digest = len % SECTOR_BYTES == DIGEST_BYTES as u64;
        let bytes = if has_digest { len - DIGEST_BYTES as u64 } else { len };
        let mut image = Self {
            file,
            path: path.to_owned(),
            page_bytes: 0,
            bytes,
            used_bytes: 0,
            has_digest,
            matched_digest: None,
            buckets: Vec::new(),
        };
        let root = image.find_root()?;
        image.buckets = image.read_buckets(root)?;
        Ok(image)
    }

    /// Compares the file with the digest at its end, which `etcdctl snapshot save` and `quorate snapshot save` add.
    ///
    /// # Errors
    /// `NoDigest` or `OtherDigest`. `Io` if the file cannot be read.
    pub fn check_digest(&self) -> Result<(), ImageError> {
        self.require_digest()?;
        let expected = self.read(self.bytes, DIGEST_BYTES as u64)?;
        if self.matched_digest.is_some_and(|matched| matched[..] == expected[..]) {
            return Ok(());
        }
        let path = self.path.clone();
        let (mut digest, mut offset) = (Context::new(&SHA256), 0);
        let mut buffer = vec![0; READ_BYTES];
        while offset < self.bytes {
            let part = &mut buffer[..(self.bytes - offset).min(READ_BYTES as u64) as usize];
            let read = self.file.read_at(offset, part);
            read.map_err(|error| ImageError::Io { path: path.clone(), error })?;
            digest.update(part);
            offset += part.len() as u64;
        }
        match digest.finish().as_ref() == &expected[..] {
            true => Ok(()),
            false => Err(ImageError::OtherDigest { path }),
        }
    }

    /// Spares [`Image::check_digest`] its work, if the file ends with the result of [`Download::matched_digest`].
    ///
    /// The download has hashed exactly the bytes that it wrote. Reading them again would only hash the page cache.
    ///
    /// [`Download::matched_digest`]: super::Download::matched_digest
    pub fn downloaded_with(self, matched_digest: Option<[u8; DIGEST_BYTES]>) -> Self {
        Self { matched_digest, ..self }
    }

    /// Refuses a file without a digest at its end.
    pub fn require_digest(&self) -> Result<(), ImageError> {
        if self.has_digest { Ok(()) } else { Err(ImageError::NoDigest { path: self.path.clone() }) }
    }

    /// Refuses a bbolt file that no member has written. Such a file would pass for a cluster without keys.
    pub fn check_buckets(&self) -> Result<(), ImageError> {
        // etcd creates both buckets at its first start, also if they stay empty.
        let lacks = |name: &&str| !self.buckets().any(|bucket| bucket == name.as_bytes());
        match ["key", "meta"].into_iter().find(lacks) {
            None => Ok(()),
            Some(name) => Err(self.damaged(format!(
                "it is a bbolt database without etcd's bucket `{name}`; give a snapshot, or the file \
                 member/snap/db of an etcd that has served"
            ))),
        }
    }

    /// Returns the length of the database in bytes, without the digest.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the size that etcd's tools report. A copied database file is longer.
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    /// Returns the names of all buckets in ascending order.
    pub fn buckets(&self) -> impl Iterator<Item = &Bytes> {
        self.buckets.iter().map(|(name, _)| name)
    }

    /// Returns the records of a bucket in ascending order. A bucket that does not exist has none.
    pub fn records(&self, bucket: &str) -> Records<'_> {
        let root = self.buckets.iter().find(|(name, _)| name == bucket.as_bytes());
        Records::new(self, root.map(|(_, root)| root.clone()))
    }

    /// Returns the last key of a bucket.
    ///
    /// # Errors
    /// As [`Image::open`].
    pub fn last_key(&self, bucket: &str) -> Result<Option<Bytes>, ImageError> {
        let root = self.buckets.iter().find(|(name, _)| name == bucket.as_bytes());
        let mut last_read = LastRead::default();
        let mut page = match root {
            None => return Ok(None),
            Some((_, Root::Page(id))) => self.page(*id, &mut last_read)?,
            Some((_, Root::Inline(bytes))) => self.parse(bytes.clone())?,
        };
        for _ in 0..DEPTH_MAX {
            let Some(last) = page.count.checked_sub(1) else { return Ok(None) };
            if !page.is_branch {
                let element =
                    page.element(last).ok_or_else(|| self.damaged("a page ends early"))?;
                return Ok(Some(element.key));
            }
            page = self.child(page.child(last), &mut last_read)?;
        }
        Err(self.damaged("its pages are nested too deeply"))
    }

    /// Returns the root page of the newest of both meta pages.
    fn find_root(&mut self) -> Result<u64, ImageError> {
        // The second meta page begins after the first page, whose size only the first one tells.
        let mut newest = None;
        let mut at = 0;
        while at <= *PAGE_BYTES.end() && at + 80 <= self.bytes {
            let page = self.read(at, 80)?;
            let meta = &page[HEADER_BYTES..];
            let is_meta = word(meta, 0) == MAGIC && word(meta, 4) == VERSION;
            if is_meta && fnv1a(&meta[..56]) == long(meta, 56) {
                let (page_bytes, root, transaction) =
                    (word(meta, 8), long(meta, 16), long(meta, 48));
                if newest.is_none_or(|(_, _, known)| transaction > known) {
                    newest = Some((u64::from(page_bytes), root, transaction));
                    let pages = long(meta, 40);
                    self.used_bytes = pages.saturating_mul(page_bytes.into()).min(self.bytes);
                }
            }
            at = if at == 0 { *PAGE_BYTES.start() } else { at * 2 };
        }
        match newest {
            Some((page_bytes, root, _)) if PAGE_BYTES.contains(&page_bytes) => {
                self.page_bytes = page_bytes;
                Ok(root)
            }
            _ => Err(self.damaged("it does not begin like a bbolt database")),
        }
    }

    fn read_buckets(&self, root: u64) -> Result<Vec<(Bytes, Root)>, ImageError> {
        let mut names = Records::new(self, Some(Root::Page(root)));
        let mut buckets = Vec::new();
        while let Some(Element { flags, key, value }) = names.next_element()? {
            if flags & IS_BUCKET == 0 || value.len() < 16 {
                return Err(self.damaged(format!("{key:?} is not a bucket")));
            }
            let root = match long(&value, 0) {
                0 => Root::Inline(value.slice(16..)),
                page => Root::Page(page),
            };
            buckets.push((key, root));
        }
        Ok(buckets)
    }

    fn page(&self, id: u64, last_read: &mut LastRead) -> Result<Page, ImageError> {
        let offset = id
            .checked_mul(self.page_bytes)
            .filter(|offset| offset.saturating_add(self.page_bytes) <= self.bytes);
        let offset = offset.ok_or_else(|| self.damaged(format!("it ends before page {id}")))?;
        let head = last_read.read(self, offset, self.page_bytes)?;
        let length = (u64::from(word(&head, 12)) + 1) * self.page_bytes;
        if long(&head, 0) != id || offset + length > self.bytes {
            return Err(self.damaged(format!("page {id} has an impossible head")));
        }
        self.parse(last_read.read(self, offset, length)?)
    }

    /// Reads a page below a branch. An empty one would hide the last key, and let a walk repeat pages unnoticed.
    fn child(&self, id: u64, last_read: &mut LastRead) -> Result<Page, ImageError> {
        let page = self.page(id, last_read)?;
        if page.count == 0 { Err(self.damaged(format!("page {id} is empty"))) } else { Ok(page) }
    }

    fn parse(&self, bytes: Bytes) -> Result<Page, ImageError> {
        if bytes.len() < HEADER_BYTES {
            return Err(self.damaged("a page is too short"));
        }
        let flags = u16::from_le_bytes([bytes[8], bytes[9]]);
        let count = usize::from(u16::from_le_bytes([bytes[10], bytes[11]]));
        let is_branch = flags & BRANCH != 0;
        let is_known = is_branch || flags & LEAF != 0;
        if !is_known || HEADER_BYTES + count * ELEMENT_BYTES > bytes.len() {
            return Err(self.damaged("a page has an unknown kind or too many elements"));
        }
        Ok(Page { bytes, is_branch, count })
    }

    fn read(&self, offset: u64, length: u64) -> Result<Bytes, ImageError> {
        let mut buffer =
            vec![0; usize::try_from(length).expect("the file fits into the address space")];
        match self.file.read_at(offset, &mut buffer) {
            Ok(()) => Ok(buffer.into()),
            Err(error) => Err(ImageError::Io { path: self.path.clone(), error }),
        }
    }

    /// Returns the error for content that no backup has.
    pub fn damaged(&self, what: impl Into<String>) -> ImageError {
        ImageError::Damaged { path: self.path.clone(), what: what.into() }
    }
}

/// The records of one bucket.
pub struct Records<'a> {
    image: &'a Image,
    /// Set until the first record is read.
    root: Option<Root>,
    /// The pages from the root to the present leaf, each with its next element.
    stack: Vec<(Page, usize)>,
    last: Option<Bytes>,
    last_read: LastRead,
}

/// The part of the file that was read last.
#[derive(Default)]
struct LastRead {
    offset: u64,
    bytes: Bytes,
    reads_ahead: bool,
}

impl LastRead {
    /// Returns a part of the database, which must exist.
    ///
    /// Reading ahead doubles each read that continues the previous one. The pages of etcd's files may lie in any order.
    fn read(&mut self, image: &Image, offset: u64, length: u64) -> Result<Bytes, ImageError> {
        let end = self.offset + self.bytes.len() as u64;
        if offset < self.offset || offset + length > end {
            let continues = self.reads_ahead && (self.offset..=end).contains(&offset);
            let ahead = if continues { READ_BYTES.min(2 * self.bytes.len()) as u64 } else { 0 };
            self.bytes = image.read(offset, length.max(ahead).min(image.bytes - offset))?;
            self.offset = offset;
        }
        let start = (offset - self.offset) as usize;
        Ok(self.bytes.slice(start..start + length as usize))
    }
}

impl<'a> Records<'a> {
    fn new(image: &'a Image, root: Option<Root>) -> Self {
        Self { image, root, stack: Vec::new(), last: None, last_read: LastRead::default() }
    }

    /// Reads many pages at once. Each record then keeps all of them in memory, so the caller must drop its records soon.
    pub fn reading_ahead(mut self) -> Self {
        self.last_read.reads_ahead = true;
        self
    }

    /// Returns the next key and its value.
    ///
    /// # Errors
    /// As [`Image::open`].
    pub fn next_record(&mut self) -> Result<Option<(Bytes, Bytes)>, ImageError> {
        Ok(self.next_element()?.map(|element| (element.key, element.value)))
    }

    fn next_element(&mut self) -> Result<Option<Element>, ImageError> {
        match self.root.take() {
            None => {}
            Some(Root::Page(id)) => self.stack.push((self.image.page(id, &mut self.last_read)?, 0)),
            Some(Root::Inline(bytes)) => self.stack.push((self.image.parse(bytes)?, 0)),
        }
        while let Some((page, next)) = self.stack.last_mut() {
            if *next == page.count {
                self.stack.pop();
                continue;
            }
            let at = *next;
            *next += 1;
            if page.is_branch {
                let child = page.child(at);
                if self.stack.len() == DEPTH_MAX {
                    return Err(self.image.damaged("its pages are nested too deeply"));
                }
                self.stack.push((self.image.child(child, &mut self.last_read)?, 0));
                continue;
            }
            let element =
                page.element(at).ok_or_else(|| self.image.damaged("a page ends early"))?;
            if self.last.replace(element.key.clone()).is_some_and(|last| last >= element.key) {
                return Err(self.image.damaged(format!("key {:?} is out of order", element.key)));
            }
            return Ok(Some(element));
        }
        Ok(None)
    }
}

impl Page {
    /// Returns the page to which an element of a branch points.
    fn child(&self, at: usize) -> u64 {
        long(&self.bytes, HEADER_BYTES + at * ELEMENT_BYTES + 8)
    }

    /// Returns an element of a leaf, or `None` if its key or value lies outside of the page.
    fn element(&self, at: usize) -> Option<Element> {
        let start = HEADER_BYTES + at * ELEMENT_BYTES;
        let number = |offset| word(&self.bytes, start + offset) as usize;
        let key = start + number(4);
        let value = key + number(8);
        let end = value + number(12);
        (end <= self.bytes.len()).then(|| Element {
            flags: word(&self.bytes, start),
            key: self.bytes.slice(key..value),
            value: self.bytes.slice(value..end),
        })
    }
}

fn word(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn long(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::{FileSystem as _, OpenMode};
    use crate::os_fs::OsFs;

    #[test]
    fn empty_or_distant_child_is_corruption() {
        let head = |kind: u16, count: u16| {
            [&[0; 8][..], &kind.to_le_bytes(), &count.to_le_bytes(), &[0; 4]].concat()
        };
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        std::fs::write(&path, [head(LEAF, 0), vec![0; 1024]].concat()).unwrap();
        for child in [0, u64::MAX / 1024] {
            let branch = [&head(BRANCH, 1)[..], &[0; 8], &child.to_le_bytes()].concat();
            let image = Image {
                file: OsFs.open(&path, OpenMode::Existing).unwrap(),
                path: path.to_path_buf(),
                page_bytes: 1024,
                bytes: 1024,
                used_bytes: 0,
                has_digest: false,
                matched_digest: None,
                buckets: vec![("key".into(), Root::Inline(branch.into()))],
            };
            assert!(matches!(image.last_key("key"), Err(ImageError::Damaged { .. })));
            assert!(matches!(image.records("key").next_record(), Err(ImageError::Damaged { .. })));
        }
    }
}

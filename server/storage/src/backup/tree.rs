//! The B+ tree of one bucket, built from entries that arrive in ascending order.
//!
//! A leaf is written once it is full, and a branch once its last child is written. So a branch refers only to
//! earlier pages, and the tree keeps one unfinished page per level in memory.
//!
//! ```text
//! entries  a b c d e f g h i j           pages  [abc] [def] [<abc <def] [ghi] [j] [<ghi <j] [root]
//! ```
//!
//! bbolt needs at least two children in each branch. So a full branch is written only after two more children
//! arrived: they start the next branch.

use super::page::{Child, Entry, HEADER_BYTES, PAGE_BYTES, Pages, pages_of};

/// A leaf ends before an entry that does not fit, if at most one part in this many stays unused.
const UNUSED_SHARE: usize = 8;
/// Otherwise the leaf grows, up to this many pages.
const LEAF_PAGES_MAX: usize = 8;

#[derive(Default)]
pub(super) struct Tree {
    entries: Vec<Entry>,
    entries_bytes: usize,
    /// The children of each unfinished branch, lowest level first.
    levels: Vec<Vec<Child>>,
}

impl Tree {
    /// Adds an entry. Its key must be greater than all keys before it.
    pub(super) fn push(&mut self, entry: Entry, pages: &mut Pages) {
        let bytes = HEADER_BYTES + self.entries_bytes;
        if !self.entries.is_empty() && is_full(bytes, bytes + entry.cost_bytes()) {
            self.end_leaf(pages);
        }
        self.entries_bytes += entry.cost_bytes();
        self.entries.push(entry);
    }

    /// Writes the unfinished pages. Returns the page number of the root.
    pub(super) fn finish(mut self, pages: &mut Pages) -> u64 {
        if self.entries.is_empty() && self.levels.is_empty() {
            return pages.leaf(&[]);
        }
        self.end_leaf(pages);
        let mut level = 0;
        loop {
            let children = std::mem::take(&mut self.levels[level]);
            let is_top = level + 1 == self.levels.len();
            if let ([root], true) = (children.as_slice(), is_top) {
                return root.page;
            }
            // If one child too many is left, two branches are needed. The second branch gets two children.
            let first = match fitting(&children) {
                all if all == children.len() => all,
                _ => children.len() - 2,
            };
            let (first, second) = children.split_at(first);
            for branch in [first, second].into_iter().filter(|branch| !branch.is_empty()) {
                self.add_branch(level, branch, pages);
            }
            level += 1;
        }
    }

    fn end_leaf(&mut self, pages: &mut Pages) {
        let page = pages.leaf(&self.entries);
        let first = self.entries.first().expect("a leaf ends only after it got an entry");
        let child = Child { key: first.key.clone(), page };
        self.entries.clear();
        self.entries_bytes = 0;
        self.add_child(0, child, pages);
    }

    fn add_child(&mut self, level: usize, child: Child, pages: &mut Pages) {
        if level == self.levels.len() {
            self.levels.push(Vec::new());
        }
        self.levels[level].push(child);
        let fitting = fitting(&self.levels[level]);
        if self.levels[level].len() >= fitting + 2 {
            let rest = self.levels[level].split_off(fitting);
            let branch = std::mem::replace(&mut self.levels[level], rest);
            self.add_branch(level, &branch, pages);
        }
    }

    fn add_branch(&mut self, level: usize, children: &[Child], pages: &mut Pages) {
        let page = pages.branch(children);
        self.add_child(level + 1, Child { key: children[0].key.clone(), page }, pages);
    }
}

/// Returns whether a leaf of `bytes` must end before an entry that makes it `grown` bytes long.
fn is_full(bytes: usize, grown: usize) -> bool {
    let (pages, pages_grown) = (pages_of(bytes), pages_of(grown));
    let unused = pages * PAGE_BYTES - bytes;
    let grows = pages_grown > pages;
    grows && (pages_grown > LEAF_PAGES_MAX || unused * UNUSED_SHARE <= pages * PAGE_BYTES)
}

/// Returns how many of `children` fit into one page.
fn fitting(children: &[Child]) -> usize {
    let mut bytes = HEADER_BYTES;
    children
        .iter()
        .take_while(|child| {
            bytes += child.cost_bytes();
            bytes <= PAGE_BYTES
        })
        .count()
}

//! The B+tree of the index: entries in the order of their keys, with the number of live keys of each subtree.
//!
//! ```text
//!                      [ -: 3 live | m: 2 live ]              inner: children with a lower bound
//!                      /                       \
//!        [a  c(deleted)  f  k]             [m  p(deleted)  z]    leaves: entries
//! ```
//!
//! To count the live keys below `n`, the tree adds the 3 of the first child, and looks only into the second
//! leaf.
//!
//! A child also has the newest revision of its subtree. So a search for changed keys skips the unchanged subtrees.
//!
//! All leaves have the same depth. When entries are removed, small neighbours are merged, and empty nodes are
//! removed at once.
//!
//! A compare-and-swap needs its key three times: for the compare, for the version that the put replaces, and for the new
//! row. So [`Tree::seek`] keeps the [`Path`] to its key, and the three share one search.

use std::ops::{Bound, ControlFlow};

use super::entry::{Entry, NotNewer, RowMeta};
use super::footprint::Footprint;
use super::inner::{Child, Inner, Inserted};
use super::leaf::{Leaf, Retain};
use super::search::shared_len;

/// The capacity that the copy of the sought key keeps after a longer key.
const KEPT_KEY_BYTES_MAX: usize = 4096;

pub(super) const PATH_IS_WHOLE: &str = "a path has a position for each inner node";

#[derive(Debug)]
pub(super) struct Tree {
    root: Node,
    live: u64,
    /// The sum over all entries.
    footprint: Footprint,
    /// The key of the last [`Tree::seek`], and the path to it.
    sought_key: Vec<u8>,
    path: Path,
}

/// The positions that lead from the root to a key.
#[derive(Debug, Default)]
struct Path {
    /// The position of the child in each inner node.
    children: Vec<usize>,
    /// The result of [`Leaf::find`], or `None` if the path is outdated. An insertion or a removal moves entries and
    /// children, so each function that changes the tree must reset this field.
    in_leaf: Option<Found>,
}

/// The position of a key in its leaf, or the position that it would have.
pub(super) type Found = Result<usize, usize>;

/// The reason why a row was not added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PushError {
    NotNewer,
    NotLive,
}

/// The keys to which a row may be added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// Any key. A new key is inserted.
    Any,
    /// Live keys.
    Live,
}

#[derive(Debug)]
pub(super) enum Node {
    Leaf(Box<Leaf>),
    Inner(Box<Inner>),
}

impl Tree {
    pub(super) fn new() -> Self {
        Self {
            root: Node::empty(),
            live: 0,
            footprint: Footprint::default(),
            sought_key: Vec::new(),
            path: Path::default(),
        }
    }

    /// Returns the number of live keys.
    pub(super) fn live(&self) -> u64 {
        self.live
    }

    pub(super) fn footprint(&self) -> Footprint {
        self.footprint
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Entry> {
        let mut node = &self.root;
        loop {
            match node {
                Node::Leaf(leaf) => return leaf.find(key).ok().map(|at| &leaf.entries()[at]),
                Node::Inner(inner) => node = inner.child_of(key),
            }
        }
    }

    /// Does the same as [`Tree::get`], and spares the next `seek` or [`Tree::push`] of this key its search.
    pub(super) fn seek(&mut self, key: &[u8]) -> Option<&Entry> {
        if self.sought(key).is_none() {
            self.path.in_leaf = Some(self.find_path(key));
            key.clone_into(&mut self.sought_key);
            self.sought_key.shrink_to(KEPT_KEY_BYTES_MAX);
        }
        let at = self.path.in_leaf.expect("the path leads to this key").ok()?;
        let mut children = self.path.children.iter();
        let mut node = &self.root;
        loop {
            match node {
                Node::Leaf(leaf) => return Some(&leaf.entries()[at]),
                Node::Inner(inner) => {
                    node = &inner.children()[*children.next().expect(PATH_IS_WHOLE)].node;
                }
            }
        }
    }

    /// Returns the position of `key` in its leaf, if `self.path` still leads there.
    fn sought(&self, key: &[u8]) -> Option<Found> {
        self.path.in_leaf.filter(|_| self.sought_key == key)
    }

    /// Records the children that lead to `key`. The caller must then set or reset `self.path.in_leaf`.
    fn find_path(&mut self, key: &[u8]) -> Found {
        self.path.children.clear();
        let mut node = &self.root;
        loop {
            match node {
                Node::Leaf(leaf) => return leaf.find(key),
                Node::Inner(inner) => {
                    let at = inner.position_of(key);
                    self.path.children.push(at);
                    node = &inner.children()[at].node;
                }
            }
        }
    }

    /// Returns the entry with the greatest key.
    pub(super) fn last(&self) -> Option<&Entry> {
        let mut node = &self.root;
        loop {
            match node {
                Node::Leaf(leaf) => return leaf.entries().last(),
                Node::Inner(inner) => node = &inner.children().last()?.node,
            }
        }
    }

    /// Returns the number of live keys below `key`.
    pub(super) fn live_below(&self, key: &[u8]) -> u64 {
        let mut node = &self.root;
        let mut below = 0;
        loop {
            match node {
                Node::Leaf(leaf) => return below + leaf.live_below(key),
                Node::Inner(inner) => {
                    below += inner.live_before_child_of(key);
                    node = inner.child_of(key);
                }
            }
        }
    }

    /// Adds the newest row of `key`. Returns the cost of the live row that it hides, or 0. An error changes nothing.
    pub(super) fn push(
        &mut self,
        key: &[u8],
        row: RowMeta,
        target: Target,
    ) -> Result<u64, PushError> {
        let found = self.sought(key).unwrap_or_else(|| self.find_path(key));
        self.path.in_leaf = None;
        let inserted = self.root.push(&self.path.children, found, key, row, target)?;
        let hidden_bytes = inserted.hidden_bytes;
        self.update_root(inserted);
        Ok(hidden_bytes)
    }

    /// Adds an entry without a search. Its key is above [`Tree::last`].
    pub(super) fn append(&mut self, entry: Entry) {
        self.path.in_leaf = None;
        let inserted = self.root.append(entry);
        self.update_root(inserted);
    }

    /// Calls `visit` with the entries within the bound `start`, one leaf at a time, until it returns `Break`.
    /// May skip entries whose rows are all older than `since_main`.
    pub(super) fn visit<'a>(
        &'a self,
        start: Bound<&[u8]>,
        since_main: i64,
        visit: &mut dyn FnMut(&'a [Entry]) -> ControlFlow<()>,
    ) {
        // The caller knows from its own `visit` whether it returned `Break`.
        let _ = self.root.visit(start, since_main, visit);
    }

    /// Calls `visit` for the entries within the bound `start`, and removes them as it decides. Returns
    /// whether `visit` ended the visit. Skips entries as [`Tree::visit`].
    ///
    /// `visit` may remove only deleted keys, and must not change whether a key is live.
    pub(super) fn retain(
        &mut self,
        start: Bound<&[u8]>,
        since_main: i64,
        visit: &mut dyn FnMut(&mut Entry) -> Retain,
    ) -> bool {
        self.path.in_leaf = None;
        let footprint = &mut self.footprint;
        let stopped = self.root.retain(start, since_main, &mut |entry| {
            *footprint = *footprint - Footprint::of_entry(entry);
            let retain = visit(entry);
            if retain != Retain::Remove {
                *footprint = *footprint + Footprint::of_entry(entry);
            }
            retain
        });
        while let Node::Inner(inner) = &mut self.root
            && let Some(only) = inner.take_only_child()
        {
            self.root = only;
        }
        if self.root.is_empty() {
            self.root = Node::empty();
        }
        stopped
    }

    /// Records an insertion. If the root has split, a new root gets both parts.
    fn update_root(&mut self, inserted: Inserted) {
        let live = self.live.checked_add_signed(inserted.live_change);
        self.live = live.expect("a live key was counted");
        self.footprint = self.footprint + inserted.new_footprint - inserted.old_footprint;
        let Some(right) = inserted.split else { return };
        let left = std::mem::replace(&mut self.root, Node::empty());
        let left = Child::new(Box::default(), self.live - right.live, left);
        self.root = Node::Inner(Box::new(Inner::new(left, right)));
    }
}

impl Node {
    fn empty() -> Self {
        Node::Leaf(Box::new(Leaf::new()))
    }

    /// `children` and `found` are the rest of the [`Path`] to `key`.
    pub(super) fn push(
        &mut self,
        children: &[usize],
        found: Found,
        key: &[u8],
        row: RowMeta,
        target: Target,
    ) -> Result<Inserted, PushError> {
        match self {
            Node::Leaf(leaf) => push_to_leaf(leaf, found, key, row, target),
            Node::Inner(inner) => inner.push(children, found, key, row, target),
        }
    }

    pub(super) fn append(&mut self, entry: Entry) -> Inserted {
        match self {
            Node::Leaf(leaf) => insert_into_leaf(leaf, leaf.entries().len(), entry),
            Node::Inner(inner) => inner.append(entry),
        }
    }

    pub(super) fn visit<'a>(
        &'a self,
        start: Bound<&[u8]>,
        since_main: i64,
        visit: &mut dyn FnMut(&'a [Entry]) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        match self {
            Node::Leaf(leaf) => visit(&leaf.entries()[leaf.first_from(start)..]),
            Node::Inner(inner) => inner.visit(start, since_main, visit),
        }
    }

    pub(super) fn retain(
        &mut self,
        start: Bound<&[u8]>,
        since_main: i64,
        visit: &mut dyn FnMut(&mut Entry) -> Retain,
    ) -> bool {
        match self {
            Node::Leaf(leaf) => leaf.retain(start, visit),
            Node::Inner(inner) => inner.retain(start, since_main, visit),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of entries or children.
    pub(super) fn len(&self) -> usize {
        match self {
            Node::Leaf(leaf) => leaf.entries().len(),
            Node::Inner(inner) => inner.children().len(),
        }
    }

    /// Returns a main revision that no row of this subtree exceeds.
    pub(super) fn newest_main(&self) -> i64 {
        let newest = match self {
            Node::Leaf(leaf) => leaf.entries().iter().map(Entry::newest_main).max(),
            Node::Inner(inner) => inner.children().iter().map(|child| child.newest_main).max(),
        };
        newest.unwrap_or(0)
    }

    /// Returns whether both nodes together fill at most half a node.
    pub(super) fn can_merge(&self, right: &Node) -> bool {
        match (self, right) {
            (Node::Leaf(left), Node::Leaf(right)) => left.can_merge(right),
            (Node::Inner(left), Node::Inner(right)) => left.can_merge(right),
            _ => unreachable!("neighbours have the same depth"),
        }
    }

    /// Appends the contents of the next node. `low` is the lower bound of that node.
    pub(super) fn merge(&mut self, right: Node, low: Box<[u8]>) {
        match (self, right) {
            (Node::Leaf(left), Node::Leaf(right)) => left.merge(*right),
            (Node::Inner(left), Node::Inner(right)) => left.merge(*right, low),
            _ => unreachable!("neighbours have the same depth"),
        }
    }
}

fn push_to_leaf(
    leaf: &mut Leaf,
    found: Found,
    key: &[u8],
    row: RowMeta,
    target: Target,
) -> Result<Inserted, PushError> {
    debug_assert_eq!(found, leaf.find(key), "the path is not outdated");
    match found {
        Ok(at) => {
            let entry = leaf.entry_mut(at);
            let was_live = entry.is_live();
            if target == Target::Live && !was_live {
                return Err(PushError::NotLive);
            }
            let hidden_bytes = if was_live { entry.latest().cost_bytes() } else { 0 };
            let old_footprint = Footprint::of_entry(entry);
            entry.push(row).map_err(|NotNewer| PushError::NotNewer)?;
            let live_change = i64::from(entry.is_live()) - i64::from(was_live);
            let new_footprint = Footprint::of_entry(entry);
            Ok(Inserted { live_change, hidden_bytes, old_footprint, new_footprint, split: None })
        }
        Err(_) if target == Target::Live => Err(PushError::NotLive),
        Err(at) => Ok(insert_into_leaf(leaf, at, Entry::new(key, row))),
    }
}

fn insert_into_leaf(leaf: &mut Leaf, at: usize, entry: Entry) -> Inserted {
    let live_change = i64::from(entry.is_live());
    let new_footprint = Footprint::of_entry(&entry);
    let split = leaf.insert(at, entry).map(|right| {
        let low = separator(leaf, &right);
        Child::new(low, right.live(), Node::Leaf(Box::new(right)))
    });
    Inserted {
        live_change,
        hidden_bytes: 0,
        old_footprint: Footprint::default(),
        new_footprint,
        split,
    }
}

/// Returns the shortest lower bound of `right`: above all keys of `left`, and at most the first key of
/// `right`.
fn separator(left: &Leaf, right: &Leaf) -> Box<[u8]> {
    let first = right.entries().first().map_or(&[][..], Entry::key);
    let last = left.entries().last().map_or(&[][..], Entry::key);
    first[..first.len().min(shared_len(first, last) + 1)].into()
}

#[cfg(test)]
impl Tree {
    /// Asserts the invariants of the tree. Returns the number of entries.
    pub(super) fn check(&self) -> usize {
        let (live, entries, _) = self.root.check(None, None);
        assert_eq!(self.live, live);
        let mut footprint = Footprint::default();
        self.visit(Bound::Unbounded, 0, &mut |leaf| {
            footprint = leaf.iter().map(Footprint::of_entry).fold(footprint, std::ops::Add::add);
            ControlFlow::Continue(())
        });
        assert_eq!(self.footprint, footprint);
        entries
    }

    /// Returns how full the leaves are, from 0 to 1.
    pub(super) fn fill(&self) -> f64 {
        fn leaves(node: &Node) -> usize {
            match node {
                Node::Leaf(_) => 1,
                Node::Inner(inner) => {
                    inner.children().iter().map(|child| leaves(&child.node)).sum()
                }
            }
        }
        self.check() as f64 / (leaves(&self.root) * super::search::FANOUT) as f64
    }
}

#[cfg(test)]
impl Node {
    /// Asserts the invariants of this subtree. Returns its live keys, entries and depth.
    pub(super) fn check(&self, low: Option<&[u8]>, high: Option<&[u8]>) -> (u64, usize, usize) {
        match self {
            Node::Leaf(leaf) => {
                leaf.check();
                assert!(leaf.entries().is_sorted_by(|a, b| a.key() < b.key()));
                for entry in leaf.entries() {
                    assert!(low.is_none_or(|low| entry.key() >= low));
                    assert!(high.is_none_or(|high| entry.key() < high));
                }
                (leaf.live(), leaf.entries().len(), 1)
            }
            Node::Inner(inner) => inner.check(low, high),
        }
    }
}

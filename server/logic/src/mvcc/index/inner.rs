//! An inner node of the tree: children in the order of their keys, with the number of live keys of each.

use std::ops::{Bound, ControlFlow};

use super::entry::{Entry, RowMeta};
use super::footprint::Footprint;
use super::leaf::Retain;
use super::search::{FANOUT, KeySearch};
use super::tree::{Found, Node, PATH_IS_WHOLE, PushError, Target};

/// Has at least one child, except while [`Inner::retain`] removes entries.
#[derive(Debug)]
pub(super) struct Inner {
    /// Searches the lower bounds of all children but the first.
    search: KeySearch,
    children: Vec<Child>,
}

/// A subtree in its parent.
#[derive(Debug)]
pub(super) struct Child {
    /// The lower bound: at most the smallest key of the subtree, and above every key to its left. The first
    /// child of a node does not use it, because the bound of the parent applies.
    pub(super) low: Box<[u8]>,
    /// The number of live keys.
    pub(super) live: u64,
    /// No row of the subtree has a higher main revision.
    pub(super) newest_main: i64,
    pub(super) node: Node,
}

impl Child {
    pub(super) fn new(low: Box<[u8]>, live: u64, node: Node) -> Self {
        Self { low, live, newest_main: node.newest_main(), node }
    }
}

/// The effect of an insertion on a subtree, for its parent.
#[derive(Debug)]
pub(super) struct Inserted {
    /// The change of the number of live keys.
    pub(super) live_change: i64,
    /// The cost of the put that was the newest row of its key before, or 0.
    pub(super) hidden_bytes: u64,
    /// The footprint of the key before the insertion, and after it.
    pub(super) old_footprint: Footprint,
    pub(super) new_footprint: Footprint,
    /// The right part of the subtree, if it has split.
    pub(super) split: Option<Child>,
}

impl Inner {
    pub(super) fn new(left: Child, right: Child) -> Self {
        let mut inner = Self { search: KeySearch::new(), children: vec![left, right] };
        inner.rebuild_search();
        inner
    }

    pub(super) fn children(&self) -> &[Child] {
        &self.children
    }

    /// Removes and returns the child if there is only one.
    pub(super) fn take_only_child(&mut self) -> Option<Node> {
        if self.children.len() > 1 {
            return None;
        }
        self.children.pop().map(|child| child.node)
    }

    /// Returns the only child that can have `key`.
    pub(super) fn child_of(&self, key: &[u8]) -> &Node {
        &self.children[self.position_of(key)].node
    }

    /// Returns the number of live keys in the children before [`Inner::child_of`] `key`.
    pub(super) fn live_before_child_of(&self, key: &[u8]) -> u64 {
        self.children[..self.position_of(key)].iter().map(|child| child.live).sum()
    }

    /// Adds a row as [`Node::push`].
    pub(super) fn push(
        &mut self,
        children: &[usize],
        found: Found,
        key: &[u8],
        row: RowMeta,
        target: Target,
    ) -> Result<Inserted, PushError> {
        let (&at, below) = children.split_first().expect(PATH_IS_WHOLE);
        debug_assert_eq!(at, self.position_of(key), "the path is not outdated");
        let inserted = self.children[at].node.push(below, found, key, row, target)?;
        Ok(self.update_child(at, row.revision().main, inserted))
    }

    /// Adds an entry as [`super::tree::Tree::append`], in this subtree.
    pub(super) fn append(&mut self, entry: Entry) -> Inserted {
        let at = self.children.len() - 1;
        let main = entry.newest_main();
        let inserted = self.children[at].node.append(entry);
        self.update_child(at, main, inserted)
    }

    /// Visits entries as [`super::tree::Tree::visit`], in this subtree.
    pub(super) fn visit<'a>(
        &'a self,
        start: Bound<&[u8]>,
        since_main: i64,
        visit: &mut dyn FnMut(&'a [Entry]) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        let first = self.first_child(start);
        for (at, child) in self.children.iter().enumerate().skip(first) {
            if child.newest_main >= since_main {
                let start = if at == first { start } else { Bound::Unbounded };
                child.node.visit(start, since_main, visit)?;
            }
        }
        ControlFlow::Continue(())
    }

    /// Removes entries as [`super::tree::Tree::retain`], in this subtree. It may be empty afterwards.
    pub(super) fn retain(
        &mut self,
        start: Bound<&[u8]>,
        since_main: i64,
        visit: &mut dyn FnMut(&mut Entry) -> Retain,
    ) -> bool {
        let first = self.first_child(start);
        let mut stopped = false;
        let mut has_shrunk = false;
        for (at, child) in self.children.iter_mut().enumerate().skip(first) {
            if child.newest_main < since_main {
                continue;
            }
            let start = if at == first { start } else { Bound::Unbounded };
            let len_before = child.node.len();
            stopped = child.node.retain(start, since_main, visit);
            has_shrunk |= child.node.len() < len_before;
            if stopped {
                break;
            }
        }
        if has_shrunk {
            self.merge_children(first);
        }
        stopped
    }

    /// Returns whether both nodes together fill at most half a node.
    pub(super) fn can_merge(&self, right: &Inner) -> bool {
        self.children.len() + right.children.len() <= FANOUT / 2
    }

    /// Appends the children of the next node. `low` is the lower bound of that node.
    pub(super) fn merge(&mut self, mut right: Inner, low: Box<[u8]>) {
        right.children[0].low = low;
        self.children.append(&mut right.children);
        self.rebuild_search();
    }

    /// Returns the position of the only child that can have `key`.
    pub(super) fn position_of(&self, key: &[u8]) -> usize {
        match self.search.find(key, |at| self.low_after(at)) {
            Ok(at) => at + 1,
            Err(at) => at,
        }
    }

    /// Returns the lower bound of the child after the position `at`.
    fn low_after(&self, at: usize) -> &[u8] {
        &self.children[at + 1].low
    }

    /// Returns the position of the first child with entries within the bound `start`.
    fn first_child(&self, start: Bound<&[u8]>) -> usize {
        match start {
            Bound::Unbounded => 0,
            Bound::Included(key) | Bound::Excluded(key) => self.position_of(key),
        }
    }

    /// Records an insertion into the child at the position `at`. Splits this node if it has too many children
    /// then.
    fn update_child(&mut self, at: usize, main: i64, inserted: Inserted) -> Inserted {
        let live_change = inserted.live_change;
        let child = &mut self.children[at];
        child.live = child.live.checked_add_signed(live_change).expect("a live key was counted");
        child.newest_main = child.newest_main.max(main);
        let Some(right) = inserted.split else { return inserted };
        child.live -= right.live;
        self.search.insert(at, &right.low, |at| &self.children[at + 1].low);
        self.children.insert(at + 1, right);
        let split = (self.children.len() > FANOUT).then(|| self.split(at));
        Inserted { split, ..inserted }
    }

    /// Removes and returns the right part of this node, after the child at the position `at` has split.
    fn split(&mut self, at: usize) -> Child {
        // As in a leaf, ascending keys leave full nodes.
        let ascending = at + 2 == self.children.len();
        let cut = if ascending { self.children.len() - 1 } else { self.children.len() / 2 };
        let mut moved = self.children.split_off(cut);
        let search = self.search.split_off(cut);
        // The lower bound of the first moved child becomes the bound of the new node.
        self.search.split_off(cut - 1);
        let low = std::mem::take(&mut moved[0].low);
        let live = moved.iter().map(|child| child.live).sum();
        Child::new(low, live, Node::Inner(Box::new(Self { search, children: moved })))
    }

    /// Removes empty children and merges small neighbours, from the child before the position `first` on.
    fn merge_children(&mut self, first: usize) {
        let before = self.children.len();
        self.children.retain(|child| !child.node.is_empty());
        let mut at = first.saturating_sub(1);
        while at + 1 < self.children.len() {
            if self.children[at].node.can_merge(&self.children[at + 1].node) {
                let right = self.children.remove(at + 1);
                let left = &mut self.children[at];
                left.live += right.live;
                left.newest_main = left.newest_main.max(right.newest_main);
                left.node.merge(right.node, right.low);
            } else {
                at += 1;
            }
        }
        if self.children.len() < before {
            self.rebuild_search();
        }
    }

    fn rebuild_search(&mut self) {
        self.search = KeySearch::of(self.children.len().saturating_sub(1), |at| self.low_after(at));
    }

    /// Asserts the invariants of this subtree. Returns live keys, entries and depth.
    #[cfg(test)]
    pub(super) fn check(&self, low: Option<&[u8]>, high: Option<&[u8]>) -> (u64, usize, usize) {
        assert!((1..=FANOUT).contains(&self.children.len()));
        self.search.check(self.children.len() - 1, |at| self.low_after(at));
        let mut sum = (0, 0, 0);
        for (at, child) in self.children.iter().enumerate() {
            let low = if at == 0 { low } else { Some(&*child.low) };
            let high = self.children.get(at + 1).map_or(high, |next| Some(&*next.low));
            assert!(!child.node.is_empty());
            let (live, entries, depth) = child.node.check(low, high);
            assert_eq!(child.live, live);
            assert!(child.newest_main >= child.node.newest_main());
            assert!(at == 0 || sum.2 == depth);
            sum = (sum.0 + live, sum.1 + entries, depth);
        }
        (sum.0, sum.1, sum.2 + 1)
    }
}

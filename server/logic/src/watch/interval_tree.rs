//! An interval tree: finds all intervals that contain a key.
//!
//! The tree is a treap. The nodes are ordered by the start of their interval, and random priorities keep the tree
//! balanced. Each node also has the greatest end in its subtree:
//!
//! ```text
//!                 [c, m)  max m             find(d): the root contains d
//!                /             \                     the left subtree ends at d, so it is skipped
//!       [a, d)  max d       [k, l)  max l            the right subtree starts after d: no match
//! ```
//!
//! The priorities are hashes of a counter that begins at a seed. So the simulator gets the same tree in every run. In
//! a member the seed is random, since a client that knows the priorities could choose ranges that unbalance the tree.

use std::cmp::Ordering;

use bytes::Bytes;

/// The end of an interval. `None` is greater than every key.
type End = Option<Bytes>;

/// A map from intervals `[start, end)` to values.
#[derive(Debug)]
pub(super) struct IntervalTree<T> {
    root: Link<T>,
    /// The counter from which priorities are computed.
    counter: u64,
}

type Link<T> = Option<Box<Node<T>>>;

#[derive(Debug)]
struct Node<T> {
    start: Bytes,
    end: End,
    value: T,
    priority: u64,
    /// The greatest end in this subtree.
    max_end: End,
    left: Link<T>,
    right: Link<T>,
}

impl<T: Copy> IntervalTree<T> {
    pub(super) fn new(seed: u64) -> Self {
        Self { root: None, counter: seed }
    }

    /// Returns the value of exactly this interval.
    pub(super) fn get(&self, start: &[u8], end: Option<&[u8]>) -> Option<T> {
        let mut link = &self.root;
        while let Some(node) = link {
            link = match node.compare(start, end) {
                Ordering::Equal => return Some(node.value),
                Ordering::Greater => &node.left,
                Ordering::Less => &node.right,
            };
        }
        None
    }

    /// Adds an interval that the tree does not have.
    pub(super) fn insert(&mut self, start: Bytes, end: End, value: T) {
        self.counter = self.counter.wrapping_add(1);
        let node = Box::new(Node {
            max_end: end.clone(),
            priority: hash(self.counter),
            start,
            end,
            value,
            left: None,
            right: None,
        });
        let (left, right) = split(self.root.take(), &node.start, node.end.as_deref());
        self.root = merge(merge(left, Some(node)), right);
    }

    pub(super) fn remove(&mut self, start: &[u8], end: Option<&[u8]>) {
        self.root = remove(self.root.take(), start, end);
    }

    /// Calls `found` with the value of each interval that contains `key`.
    pub(super) fn find(&self, key: &[u8], found: &mut dyn FnMut(T)) {
        find(&self.root, key, found);
    }
}

impl<T> Node<T> {
    fn compare(&self, start: &[u8], end: Option<&[u8]>) -> Ordering {
        let by_start = self.start.as_ref().cmp(start);
        by_start.then_with(|| compare_ends(self.end.as_deref(), end))
    }

    /// Computes `max_end` again after a child has changed.
    fn update(mut self: Box<Self>) -> Box<Self> {
        let mut max_end = &self.end;
        for child in [&self.left, &self.right].into_iter().flatten() {
            if compare_ends(child.max_end.as_deref(), max_end.as_deref()).is_gt() {
                max_end = &child.max_end;
            }
        }
        self.max_end = max_end.clone();
        self
    }
}

fn compare_ends(a: Option<&[u8]>, b: Option<&[u8]>) -> Ordering {
    match (a, b) {
        (None, None) => Ordering::Equal,
        (None, Some(_)) => Ordering::Greater,
        (Some(_), None) => Ordering::Less,
        (Some(a), Some(b)) => a.cmp(b),
    }
}

fn is_before(key: &[u8], end: &End) -> bool {
    end.as_deref().is_none_or(|end| key < end)
}

/// Splits a tree into the nodes before the given interval and the nodes from there on.
fn split<T>(link: Link<T>, start: &[u8], end: Option<&[u8]>) -> (Link<T>, Link<T>) {
    let Some(mut node) = link else { return (None, None) };
    if node.compare(start, end).is_lt() {
        let (left, right) = split(node.right.take(), start, end);
        node.right = left;
        (Some(node.update()), right)
    } else {
        let (left, right) = split(node.left.take(), start, end);
        node.left = right;
        (left, Some(node.update()))
    }
}

/// Joins two trees. Every node of `left` comes before every node of `right`.
fn merge<T>(left: Link<T>, right: Link<T>) -> Link<T> {
    match (left, right) {
        (None, link) | (link, None) => link,
        (Some(mut left), Some(mut right)) => Some(if left.priority >= right.priority {
            left.right = merge(left.right.take(), Some(right));
            left.update()
        } else {
            right.left = merge(Some(left), right.left.take());
            right.update()
        }),
    }
}

fn remove<T>(link: Link<T>, start: &[u8], end: Option<&[u8]>) -> Link<T> {
    let mut node = link?;
    match node.compare(start, end) {
        Ordering::Equal => return merge(node.left.take(), node.right.take()),
        Ordering::Greater => node.left = remove(node.left.take(), start, end),
        Ordering::Less => node.right = remove(node.right.take(), start, end),
    }
    Some(node.update())
}

fn find<T: Copy>(link: &Link<T>, key: &[u8], found: &mut dyn FnMut(T)) {
    let Some(node) = link else { return };
    if !is_before(key, &node.max_end) {
        return;
    }
    find(&node.left, key, found);
    if node.start.as_ref() <= key {
        if is_before(key, &node.end) {
            found(node.value);
        }
        find(&node.right, key, found);
    }
}

/// Hashes a counter as the random number generator SplitMix64 does.
fn hash(counter: u64) -> u64 {
    let mut word = counter.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn depth<T>(link: &Link<T>) -> usize {
        link.as_ref().map_or(0, |node| 1 + depth(&node.left).max(depth(&node.right)))
    }

    #[test]
    fn ranges_chosen_for_another_seed_stay_balanced() {
        let depth_with = |seed| {
            let mut tree = IntervalTree::new(seed);
            // With the seed 0, the starts are in the order of the priorities.
            for counter in 1..=500_u64 {
                let start = Bytes::copy_from_slice(&hash(counter).to_be_bytes());
                tree.insert(start, None, counter);
            }
            depth(&tree.root)
        };
        assert_eq!(depth_with(0), 500);
        assert!(depth_with(0x5eed) < 50, "{}", depth_with(0x5eed));
    }

    fn key(n: u8) -> Bytes {
        Bytes::from(vec![b'a' + n % 16])
    }

    proptest! {
        #[test]
        fn find_returns_exactly_intervals_that_contain_key(
            steps in proptest::collection::vec((any::<bool>(), any::<u8>(), any::<u8>()), 1..80)
        ) {
            let mut tree = IntervalTree::new(1);
            let mut list: Vec<(Bytes, End, usize)> = Vec::new();
            for (number, (adds, a, b)) in steps.into_iter().enumerate() {
                let start = key(a);
                let end = (b % 5 != 0).then(|| key(b));
                let position = list.iter().position(|(s, e, _)| (s, e) == (&start, &end));
                prop_assert_eq!(
                    tree.get(&start, end.as_deref()),
                    position.map(|position| list[position].2)
                );
                match (adds, position) {
                    (true, None) => {
                        tree.insert(start.clone(), end.clone(), number);
                        list.push((start, end, number));
                    }
                    (false, Some(position)) => {
                        tree.remove(&start, end.as_deref());
                        list.remove(position);
                    }
                    _ => {}
                }
                for n in 0..16 {
                    let key = key(n);
                    let mut found = Vec::new();
                    tree.find(&key, &mut |value| found.push(value));
                    found.sort_unstable();
                    let inside = |(s, e, _): &&(Bytes, End, usize)| *s <= key && is_before(&key, e);
                    let mut expected: Vec<usize> =
                        list.iter().filter(inside).map(|(_, _, value)| *value).collect();
                    expected.sort_unstable();
                    prop_assert_eq!(found, expected);
                }
            }
        }
    }
}

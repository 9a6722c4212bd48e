//! Chooses the rows that a person should see, from all levels of a tree.
//!
//! ```text
//! /registry/                       100 %   last, because its large children say more
//! /registry/example.com/            90 %   left out, because one child has nearly all of it
//! /registry/example.com/widgets/    89 %   first, because its million namespaces are small
//! /registry/leases/                  8 %   second
//! ```

use std::cmp::Reverse;

use super::{Dimension, Measure, Row, Tree};

/// A name that may have this share in any measure is always listed.
const LARGE_PERCENT: u64 = 5;
/// Below the first two levels, a name with a smaller share is never listed.
const SMALL_PERCENT: u64 = 1;
const COARSE_LEVELS: usize = 2;
/// A child with this share of its parent is listed in place of the parent.
const DOMINANT_PERCENT: u64 = 90;

#[derive(Clone, Copy)]
struct Node<'a> {
    level: usize,
    row: &'a Row,
}

struct Ranking<'a> {
    tree: &'a Tree,
    dimension: Dimension,
    order: Measure,
}

/// Returns rows with the largest `order` first. The counts of a row include those of its longer names.
///
/// Each name with a twentieth of any measure is listed, or else a longer name with nearly all of that load. Smaller names
/// fill the list up to `limit` rows.
pub fn rank(tree: &Tree, dimension: Dimension, order: Measure, limit: usize) -> Vec<&Row> {
    let ranking = Ranking { tree, dimension, order };
    let mut listed = Vec::new();
    for measure in Measure::ALL {
        for node in ranking.nodes().filter(|node| ranking.is_large(node.row, measure)) {
            list(&mut listed, ranking.most_specific(node, measure));
        }
    }

    let mut smaller = Vec::from_iter(ranking.nodes().filter(|node| ranking.stands_out(*node)));
    smaller.sort_by_key(|node| Reverse(node.row.counts[order]));
    for node in smaller {
        if listed.len() >= limit {
            break;
        }
        list(&mut listed, ranking.most_specific(node, order));
    }

    // A parent that is listed for another measure follows its dominant child.
    listed.sort_by_cached_key(|node| {
        let count = ranking.most_specific(*node, order).row.counts[order];
        (ranking.is_trunk(*node), Reverse(count), Reverse(node.level), &node.row.name)
    });
    listed.into_iter().map(|node| node.row).collect()
}

fn list<'a>(listed: &mut Vec<Node<'a>>, node: Node<'a>) {
    if listed.iter().all(|other| other.row.name != node.row.name) {
        listed.push(node);
    }
}

fn has_percent(part: u64, whole: u64, percent: u64) -> bool {
    part > 0 && u128::from(part) * 100 >= u128::from(whole) * u128::from(percent)
}

impl<'a> Ranking<'a> {
    fn nodes(&self) -> impl Iterator<Item = Node<'a>> + use<'a> {
        let levels = self.tree.levels.iter().enumerate();
        levels.flat_map(|(level, it)| it.rows().iter().map(move |row| Node { level, row }))
    }

    fn children(&self, parent: Node<'a>) -> &'a [Row] {
        let below = self.tree.levels.get(parent.level + 1);
        let below = below.filter(|_| self.dimension.is_parent(&parent.row.name));
        below.map_or(&[], |summary| summary.rows_below(&parent.row.name))
    }

    /// Judges by the upper bound, so that an estimate cannot hide a large name.
    fn is_large(&self, row: &Row, measure: Measure) -> bool {
        has_percent(row.upper_bound(measure), self.tree.total[measure], LARGE_PERCENT)
    }

    /// Returns whether a name is certainly larger than the names without a row, and is not one of many small siblings.
    fn stands_out(&self, node: Node<'a>) -> bool {
        let count = node.row.counts[self.order];
        let is_tiny = !has_percent(count, self.tree.total[self.order], SMALL_PERCENT);
        let is_detail = is_tiny && node.level >= COARSE_LEVELS;
        count > self.tree.levels[node.level].floor()[self.order] && !is_detail
    }

    /// Follows the children that have nearly all of their parent's load.
    fn most_specific(&self, mut node: Node<'a>, measure: Measure) -> Node<'a> {
        loop {
            let whole = node.row.counts[measure];
            let is_dominant =
                |child: &&Row| has_percent(child.counts[measure], whole, DOMINANT_PERCENT);
            let Some(row) = self.children(node).iter().find(is_dominant) else { return node };
            node = Node { level: node.level + 1, row };
        }
    }

    /// Returns whether a name at the first level has most of the load, and large prefixes below it explain most of that.
    fn is_trunk(&self, node: Node<'a>) -> bool {
        let count = node.row.counts[self.order];
        let explained = self
            .children(node)
            .iter()
            .filter(|child| self.dimension.is_parent(&child.name))
            .filter(|child| self.is_large(child, self.order))
            .fold(0, |sum: u64, child| sum.saturating_add(child.counts[self.order]));
        node.level == 0 && count > self.tree.total[self.order] / 2 && explained > count / 2
    }
}

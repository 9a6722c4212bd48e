//! Finds the newest state of one cluster. Restores, `list`, `resume`, its forecast and retention all ask here. Pure.
//!
//! The caller passes the *open* ends: the last state of each backup, except the backups that a record shows to be
//! superseded. One of these ends is the newest state if all these conditions hold:
//!
//! 1. It goes furthest among the ends that were saved with a quorum.
//! 2. It has the writes of each other open end. Otherwise the history has forked, and either choice loses writes.
//! 3. No clock shows that the cluster was at another open end later. That would mean a rollback.
//! 4. No end that was saved without a quorum goes beyond it. That end would have writes that the result lacks.
//!
//! Otherwise the result is a doubt, and a person chooses.
//!
//! ```text
//! revision 5 at 10:00, revision 9 at 10:05      9 is the newest
//! revision 9 at 10:00, revision 5 at 10:05      a doubt: the cluster went back, or a clock is wrong
//! ```
//!
//! # Why this is safe
//!
//! The result never lacks a write that the [`Evidence`] shows in another open end. A clock can add a doubt, and can
//! choose among backups of one revision, but it never makes a lower revision win. So a wrong clock can at worst hide a
//! rollback, and the result then includes writes that the cluster had abandoned.

use serde::{Deserialize, Serialize};

/// A point in the history of one cluster. A change of users keeps the revision.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub revision: i64,
    /// See [`users_version`](super::archive::users_version).
    pub users: u64,
}

/// The facts about some ends. An archive has signatures and notes, and a target has only manifests.
pub(super) trait Evidence {
    type End: Copy + PartialEq;
    type Reach: Ord;
    /// The reason why a fact is not at hand.
    type Halt;

    /// Returns how far an end goes. The last of equal ends counts as the furthest.
    fn reach(&self, end: Self::End) -> Self::Reach;

    /// Whether an end was saved without a quorum, and so may have any age.
    fn may_be_stale(&self, end: Self::End) -> bool;

    /// Returns whether the one state of the ends `newest` has all writes of `end`, or `None` if that is unknown.
    fn contains(&self, newest: &[Self::End], end: Self::End) -> Result<Option<bool>, Self::Halt>;

    /// Whether the clocks show that the cluster had `end` after the one state of the ends `newest`.
    fn has_outlived(&self, end: Self::End, newest: &[Self::End]) -> bool;
}

pub(super) enum Verdict<End> {
    Nothing,
    /// The ends that have the newest state. The furthest comes first.
    Newest(Vec<End>),
    /// The furthest end, and then the ends that may be newer.
    Rivals(Vec<End>),
    /// An end without a quorum goes beyond all ends with a quorum.
    Stale {
        stale: End,
        newest: Option<End>,
    },
}

pub(super) fn newest<E: Evidence>(
    evidence: &E,
    open: &[E::End],
) -> Result<Verdict<E::End>, E::Halt> {
    let (stale, current): (Vec<E::End>, Vec<E::End>) =
        open.iter().partition(|end| evidence.may_be_stale(**end));
    let Some(&furthest) = current.iter().max_by_key(|end| evidence.reach(**end)) else {
        let only_stale = |stale: &E::End| Verdict::Stale { stale: *stale, newest: None };
        return Ok(stale.last().map_or(Verdict::Nothing, only_stale));
    };

    // Several ends may have the furthest state.
    let mut newest = vec![furthest];
    let mut others = Vec::new();
    for &end in current.iter().rev().filter(|end| **end != furthest) {
        let is_level = evidence.reach(end) == evidence.reach(furthest);
        match is_level && evidence.contains(&[furthest], end)? == Some(true) {
            true => newest.push(end),
            false => others.push(end),
        }
    }

    // Each other end must lie in the past of that state. An end that may be later, or may have other writes, is a
    // rival.
    let mut rivals = vec![furthest];
    for end in others {
        if evidence.has_outlived(end, &newest) || evidence.contains(&newest, end)? != Some(true) {
            rivals.push(end);
        }
    }
    if rivals.len() > 1 {
        return Ok(Verdict::Rivals(rivals));
    }
    for &end in stale.iter().rev() {
        if evidence.contains(&newest, end)? == Some(false) {
            return Ok(Verdict::Stale { stale: end, newest: Some(furthest) });
        }
    }
    Ok(Verdict::Newest(newest))
}

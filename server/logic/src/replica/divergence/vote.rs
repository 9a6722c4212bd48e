//! Decides whether a majority of the voters has outvoted a member.
//!
//! A member is outvoted if a majority of the voters agree with each other, and differ from it, on the *same* evidence. Two
//! peers that merely differ from the member at different entries prove nothing, because both may be wrong.
//!
//! Verdicts must not add up to a lost quorum. Suppose that A is wrong at entry 10, and B at entry 12. B and C outvote A on
//! the first entry, and A and C would outvote B on the second. So two members that have ever differed never count together,
//! even after a restart of either has moved the range that they can compare. A stopped member sends no report, so each
//! verdict needs a majority that runs, and whose members have nothing against each other.

use std::collections::{BTreeMap, BTreeSet};

use super::checkpoints::{Checkpoints, EntryRange, common_range};
use super::lineage;
use crate::state_machine::Lineage;

/// The most witnesses whose subsets are tried. No cluster of a useful size has more.
const WITNESSES_MAX: usize = 16;

/// The evidence on which members differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Difference {
    #[error("the effects of an entry from {first_index} to {last_index} of the Raft log")]
    Entries { first_index: u64, last_index: u64 },
    #[error("the keys at revision {revision}")]
    Keys { revision: i64 },
    #[error("the committed entries of the Raft log")]
    RaftLog,
}

/// The facts by which members find out whether their states have diverged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DigestReport {
    /// Random, drawn at each start.
    pub boot_id: u64,
    /// The sums of the digests from the start of the process, by the index of their last entry.
    pub sums: BTreeMap<u64, u64>,
    pub compactions: Vec<CompactionHash>,
    /// The member will compute no further hash up to this compaction.
    pub finished_compaction: i64,
    pub lineage: Option<Lineage>,
    pub voters: Vec<u64>,
    /// Empty, unless the state is a copy that some voter has not compared with its own. Then it has the donor, and the
    /// members that had the same keys.
    pub copy_confirmed_by: Vec<u64>,
}

/// The hash of the keys at a compaction, which also depends on the compaction before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompactionHash {
    pub hash: u32,
    pub revision: i64,
    pub compact_revision: i64,
}

/// Everything that is known of one member.
#[derive(Clone, Copy)]
pub(super) struct Account<'a> {
    pub(super) checkpoints: &'a Checkpoints,
    pub(super) report: &'a DigestReport,
}

impl Account<'_> {
    /// Returns whether a further report of this peer would have nothing to compare with `own`.
    pub(super) fn covers(self, own: Account<'_>) -> bool {
        let has_hash_to_come = own.report.compactions.last().is_some_and(|last| {
            self.report.finished_compaction < last.revision && self.hash_like(last).is_none()
        });
        self.checkpoints.newest_index() == own.checkpoints.newest_index() && !has_hash_to_come
    }

    /// Returns the hash that covers the same rows as `other`.
    fn hash_like(self, other: &CompactionHash) -> Option<u32> {
        let is_alike = |own: &&CompactionHash| {
            own.revision == other.revision && own.compact_revision == other.compact_revision
        };
        self.report.compactions.iter().find(is_alike).map(|own| own.hash)
    }

    fn is_forked_from(self, other: Account<'_>) -> bool {
        let lineages = self.report.lineage.as_ref().zip(other.report.lineage.as_ref());
        lineages.is_some_and(|(own, theirs)| lineage::are_forked(own, theirs))
    }

    /// Returns whether this peer's state is evidence against the member `id`, and not just an echo of its donor's.
    fn is_independent_for(self, id: u64) -> bool {
        let confirmed_by = &self.report.copy_confirmed_by;
        confirmed_by.is_empty() || confirmed_by.contains(&id)
    }
}

/// The pairs of members that have differed while this process ran, each with the lower ID first.
#[derive(Default)]
pub(super) struct Differences(BTreeSet<(u64, u64)>);

impl Differences {
    pub(super) fn compare_all(&mut self, accounts: &BTreeMap<u64, Account<'_>>) {
        for (id, account) in accounts {
            for (other_id, other) in accounts.iter().filter(|(other_id, _)| *other_id > id) {
                if account.is_forked_from(*other) || state_difference(*account, &[*other]).is_some()
                {
                    self.0.insert((*id, *other_id));
                }
            }
        }
    }

    pub(super) fn has_pair(&self, id: u64, other_id: u64) -> bool {
        self.0.contains(&(id.min(other_id), id.max(other_id)))
    }
}

/// Returns the evidence on which a majority of the voters outvotes the member `own_id`, which may be a learner.
pub(super) fn outvoted(
    own_id: u64,
    accounts: &BTreeMap<u64, Account<'_>>,
    differences: &Differences,
) -> Option<Difference> {
    let own = *accounts.get(&own_id)?;
    let voters = &own.report.voters;
    let is_witness = |id: &u64| accounts.contains_key(id) && differences.has_pair(own_id, *id);
    let witnesses = Vec::from_iter(voters.iter().copied().filter(is_witness).take(WITNESSES_MAX));
    let is_unanimous = |ids: &Vec<u64>| {
        ids.iter().all(|id| ids.iter().all(|other_id| !differences.has_pair(*id, *other_id)))
    };

    // A larger group has a shorter common range, so only the smallest majorities are tried.
    subsets(&witnesses, voters.len() / 2 + 1).filter(is_unanimous).find_map(|ids| {
        let majority = Vec::from_iter(ids.iter().map(|id| accounts[id]));
        // The two histories may have different voters, and a copied state has no bearing on the log.
        if majority.iter().all(|witness| witness.is_forked_from(own)) {
            // An only voter with another history than its learner has lost entries, and exits itself.
            return (voters.len() > 1).then_some(Difference::RaftLog);
        }
        let counts = |witness: &Account<'_>| {
            witness.report.voters == *voters && witness.is_independent_for(own_id)
        };
        majority.iter().all(counts).then(|| state_difference(own, &majority))?
    })
}

/// Returns the evidence on which all `others` agree with each other, and differ from `own`.
fn state_difference(own: Account<'_>, others: &[Account<'_>]) -> Option<Difference> {
    let all = Vec::from_iter(others.iter().chain([&own]).map(|account| account.checkpoints));
    if let Some(range) = common_range(&all)
        && is_odd_one_out(own, others, |account| account.checkpoints.digest(range))
    {
        let EntryRange { after_index, last_index } = range;
        return Some(Difference::Entries { first_index: after_index + 1, last_index });
    }
    let differs =
        |hash: &&CompactionHash| is_odd_one_out(own, others, |account| account.hash_like(hash));
    let hash = own.report.compactions.iter().find(differs)?;
    Some(Difference::Keys { revision: hash.revision })
}

/// Returns whether all `others` have the same `value`, and `own` has another one. An unknown value decides nothing.
fn is_odd_one_out<T: PartialEq>(
    own: Account<'_>,
    others: &[Account<'_>],
    value: impl Fn(Account<'_>) -> Option<T>,
) -> bool {
    let Some(common) = others.first().and_then(|first| value(*first)) else { return false };
    value(own).is_some_and(|own| own != common)
        && others.iter().all(|other| value(*other).as_ref() == Some(&common))
}

/// Returns each subset of `ids` that has `size` members.
fn subsets(ids: &[u64], size: usize) -> impl Iterator<Item = Vec<u64>> {
    let masks = (0..1_u32 << ids.len()).filter(move |mask| mask.count_ones() as usize == size);
    masks.map(move |mask| {
        (0..ids.len()).filter(|bit| mask & (1 << bit) != 0).map(|bit| ids[bit]).collect()
    })
}

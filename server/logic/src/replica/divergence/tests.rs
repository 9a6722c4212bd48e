//! The rules of the vote and of the lineage, on made-up reports. The simulator and the process tests run whole members.

use super::checkpoints::common_range;
use super::*;
use crate::consensus::EntryKind;
use crate::state_machine::TermId;

struct Reported {
    checkpoints: Checkpoints,
    report: DigestReport,
}

/// Returns a member of `voters` that has applied the `entries`, and has made a mistake at each index in `wrong`.
fn member(voters: u64, entries: std::ops::RangeInclusive<u64>, wrong: &[u64]) -> Reported {
    let mut checkpoints = Checkpoints::starting_at(entries.start() - 1);
    for index in entries {
        checkpoints.add_entry(index, stable_hash([index, wrong.contains(&index).into()]));
    }
    let report = DigestReport { voters: (1..=voters).collect(), ..DigestReport::default() };
    Reported { checkpoints, report }
}

/// Returns the members that stop, if each knows the `differences` of earlier reports. The IDs count from 1.
fn stopped_after(differences: &mut Differences, members: &[Reported]) -> Vec<u64> {
    let accounts = members
        .iter()
        .map(|member| Account { checkpoints: &member.checkpoints, report: &member.report });
    let accounts = BTreeMap::from_iter((1..).zip(accounts));
    differences.compare_all(&accounts);
    let is_outvoted = |id: &u64| vote::outvoted(*id, &accounts, differences).is_some();
    accounts.keys().copied().filter(is_outvoted).collect()
}

fn stopped(members: &[Reported]) -> Vec<u64> {
    stopped_after(&mut Differences::default(), members)
}

fn with_mistakes(voters: u64, mistakes: &[&[u64]]) -> Vec<Reported> {
    mistakes.iter().map(|wrong| member(voters, 1..=20, wrong)).collect()
}

#[test]
fn only_a_majority_of_the_voters_outvotes() {
    const NOBODY: [u64; 0] = [];
    assert_eq!(stopped(&with_mistakes(3, &[&[], &[], &[]])), NOBODY);
    assert_eq!(stopped(&with_mistakes(3, &[&[], &[20], &[]])), [2]);
    assert_eq!(stopped(&with_mistakes(3, &[&[], &[7]])), NOBODY, "the third voter is away");
    assert_eq!(stopped(&with_mistakes(3, &[&[10], &[12], &[]])), NOBODY);
    assert_eq!(stopped(&with_mistakes(4, &[&[], &[], &[7], &[7]])), NOBODY);
    assert_eq!(stopped(&with_mistakes(5, &[&[3], &[], &[4], &[], &[]])), [1, 3]);
    assert_eq!(stopped(&with_mistakes(2, &[&[], &[7], &[]])), NOBODY, "a learner does not count");
    assert_eq!(stopped(&with_mistakes(2, &[&[], &[], &[7]])), [3], "a learner is judged");
}

#[test]
fn member_that_has_differed_counts_in_no_later_majority() {
    let later = || [member(3, 12..=20, &[]), member(3, 1..=20, &[15]), member(3, 1..=20, &[])];
    assert_eq!(stopped(&later()), [2]);

    // Member 1 restarts before it learns of its verdict.
    let mut differences = Differences::default();
    let earlier = [member(3, 1..=11, &[10]), member(3, 1..=11, &[]), member(3, 1..=11, &[])];
    assert_eq!(stopped_after(&mut differences, &earlier), [1]);
    assert!(stopped_after(&mut differences, &later()).is_empty());
}

#[test]
fn members_with_other_voters_do_not_count() {
    let mut members = with_mistakes(3, &[&[7], &[], &[]]);
    members[2].report.voters.push(4);
    assert!(stopped(&members).is_empty());
}

#[test]
fn copy_counts_only_against_a_member_that_had_its_keys() {
    for (confirmed_by, expected) in [(vec![1], vec![]), (vec![1, 3], vec![3]), (vec![], vec![3])] {
        let mut members = with_mistakes(3, &[&[7], &[7], &[]]);
        members[1].report.copy_confirmed_by = confirmed_by;
        assert_eq!(stopped(&members), expected);
    }
}

#[test]
fn hashes_count_only_after_the_same_compactions() {
    for (compact_revision, expected) in [(4, vec![3]), (5, vec![])] {
        let mut members = with_mistakes(3, &[&[], &[], &[]]);
        for member in &mut members[..2] {
            member.report.compactions =
                vec![CompactionHash { hash: 1, revision: 9, compact_revision: 4 }];
        }
        members[2].report.compactions =
            vec![CompactionHash { hash: 2, revision: 9, compact_revision }];
        assert_eq!(stopped(&members), expected);
    }
}

#[test]
fn mistake_is_found_between_members_that_are_far_apart() {
    let members = [
        member(3, 1..=90_000, &[]),
        member(3, 700..=50_001, &[2000]),
        member(3, 31..=200_000, &[]),
    ];
    assert_eq!(stopped(&members), [2]);
}

#[test]
fn reports_with_gaps_and_overlaps_give_the_digests_of_their_sender() {
    let (mut own, mut mirror) = (Checkpoints::starting_at(5), Checkpoints::default());
    let mut known_index = None;
    for count in [0, 1, 31, 5000, 3, 70_000, 1] {
        for _ in 0..count {
            let index = own.newest_index() + 1;
            own.add_entry(index, stable_hash([index]));
        }
        own.after(known_index).into_iter().for_each(|(index, sum)| mirror.insert(index, sum));
        known_index = Some(mirror.newest_index() - 2);
        assert_eq!(mirror.after(None), own.after(None));
        assert_eq!(common_range(&[&mirror, &own]), common_range(&[&own]));
    }
}

/// Returns the lineage of a log whose entries have these terms. A leader's ID is in each entry with a number besides.
fn lineage_of(log: &[(u64, Option<u64>)], commit_index: u64) -> OwnLineage {
    let entry = |(index, &(term, id)): (u64, &(u64, Option<u64>))| {
        let data = id.map(internal::term_id).unwrap_or_default();
        Entry { index, term, kind: EntryKind::Normal, data }
    };
    let mut lineage = OwnLineage::recover(None, 0, 0);
    lineage.append(&Vec::from_iter((1..).zip(log).map(entry)));
    lineage.commit(commit_index, log[commit_index as usize - 1].0);
    lineage
}

#[test]
fn logs_are_forked_only_if_no_intact_cluster_has_both() {
    let common = [(2, None), (2, Some(20))];
    let is_forked = |one: (&[_], u64), other: (&[_], u64)| {
        let one = lineage_of(&[&common, one.0].concat(), one.1);
        let other = lineage_of(&[&common, other.0].concat(), other.1);
        assert_eq!(
            lineage::are_forked(one.get(), other.get()),
            lineage::are_forked(other.get(), one.get())
        );
        lineage::are_forked(one.get(), other.get())
    };
    let third = [(3, None), (3, Some(30))];
    assert!(!is_forked((&third, 4), (&[], 2)), "a member lags");
    assert!(!is_forked((&third, 4), (&third[..1], 3)), "a member has only the empty entry");
    assert!(!is_forked((&third, 4), (&[(2, None); 9], 2)), "a deposed leader has a longer log");
    assert!(!is_forked((&third, 2), (&[(4, None), (4, Some(40))], 4)), "a term ID is replaced");
    assert!(is_forked((&third, 4), (&[(2, None)], 3)), "one committed write is lost");
    assert!(is_forked((&third, 4), (&[(4, None), (4, None)], 4)), "a later term is lost");
    assert!(is_forked((&third, 2), (&[(3, None), (3, Some(31))], 2)), "a term has two leaders");
}

#[test]
fn entries_that_an_older_release_has_applied_prove_nothing() {
    let log = [(2, None), (2, Some(20)), (3, None), (3, Some(30)), (3, None)];
    let peer = lineage_of(&log, 5);
    let recovered = OwnLineage::recover(Some(peer.applied_upto(2)), 5, 3);
    assert_eq!(recovered.get().terms, [TermId { term: 2, index: 2, id: 20 }]);
    assert!(!lineage::are_forked(recovered.get(), peer.get()));
}

#[test]
fn forgotten_term_ids_prove_nothing() {
    let log = Vec::from_iter((1..=200).flat_map(|term| [(term, None), (term, Some(term))]));
    let (ahead, behind) = (lineage_of(&log, 400), lineage_of(&log[..20], 20));
    assert!(ahead.get().terms.len() < 100);
    assert!(!lineage::are_forked(ahead.get(), behind.get()));
}

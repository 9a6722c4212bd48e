//! Named cases, and histories of losses and restores from a seed.

use quorate_proto::targets::RESTORED_REVISIONS;
use quorate_storage::recovery::bump::survivor_cluster_id;

use super::*;
use crate::survey::contents::Defect;
use crate::survey::{RestoreRecord, succession};

const OWNER: &str = "shop/demo";
const HOUR_MS: i64 = 3_600_000;
const BUMP: i64 = 1000;

fn at(revision: i64) -> Position {
    Position { revision, users: 0 }
}

fn snapshot(cluster: u64, revision: i64, hour: i64) -> Backup {
    Backup {
        name: format!("{cluster}-{revision}"),
        owner: Some(OWNER.to_owned()),
        cluster: Some(cluster),
        from_revision: Some(revision),
        end: Some(at(revision)),
        from_ms: hour * HOUR_MS,
        to_ms: hour * HOUR_MS,
        stamp: Stamp::Stored(hour * HOUR_MS),
        ..Backup::default()
    }
}

fn record(cluster: u64, leaves: &[(u64, i64)]) -> RestoreRecord {
    let leaves = leaves.iter().map(|(cluster, revision)| (*cluster, at(*revision))).collect();
    RestoreRecord { owner: OWNER.to_owned(), cluster, leaves, ..RestoreRecord::default() }
}

fn outcome_in(survey: &Survey) -> String {
    match Lineage::of(survey, OWNER).choose() {
        Choice::Nothing => "nothing".to_owned(),
        Choice::Newest(backup) => backup.id(),
        Choice::Doubt(doubt, candidates) => {
            format!("{doubt:?} {}", Vec::from_iter(candidates.iter().map(|it| it.id())).join(" "))
        }
    }
}

fn outcome(backups: &[Backup], restore_records: &[RestoreRecord]) -> String {
    outcome_in(&Survey {
        backups: backups.into(),
        restore_records: restore_records.into(),
        ..Survey::default()
    })
}

#[test]
fn only_a_target_without_candidates_starts_empty() {
    let foreign = Backup { owner: Some("other/demo".to_owned()), ..snapshot(1, 9, 1) };
    let unowned = Backup { owner: None, cluster: None, ..snapshot(1, 9, 1) };
    assert_eq!(outcome(&[foreign], &[record(2, &[])]), "nothing");
    assert_eq!(outcome(&[unowned], &[]), "UnknownOwner 1-9");
    for (owner, expected) in
        [(None, "Defects "), (Some(OWNER), "Defects "), (Some("a/b"), "nothing")]
    {
        let defects = vec![Defect { owner: owner.map(str::to_owned), text: String::new() }];
        assert_eq!(outcome_in(&Survey { defects, ..Survey::default() }), expected);
    }
}

#[test]
fn revisions_order_the_backups_of_one_cluster() {
    assert_eq!(outcome(&[snapshot(1, 9, 1), snapshot(1, 5, 2)], &[]), "Diverged 1-9 1-5");
    let with_user = Backup { end: Some(Position { revision: 9, users: 2 }), ..snapshot(1, 0, 1) };
    assert_eq!(outcome(&[with_user, snapshot(1, 9, 1)], &[]), "1-0");
}

/// Moves a snapshot by the saver's clock and by the store's clock.
fn shifted(backup: Backup, saved_ms: i64, stored_ms: i64) -> Backup {
    let stamp = Stamp::Stored(backup.to_ms + stored_ms);
    Backup { from_ms: backup.from_ms + saved_ms, to_ms: backup.to_ms + saved_ms, stamp, ..backup }
}

#[test]
fn store_tells_a_rollback_from_skew() {
    let lower = |saved_ms, stored_ms| shifted(snapshot(1, 5, 1), saved_ms, stored_ms);
    let higher = |stored_ms| shifted(snapshot(1, 9, 1), 0, stored_ms);
    assert_eq!(outcome(&[higher(10), lower(300, 310)], &[]), "Diverged 1-9 1-5");
    assert_eq!(outcome(&[higher(10), lower(90_000, -5000)], &[]), "1-9", "a clock is ahead");
    for saved_ms in [300, 90_000] {
        let copied = [higher(100_010), lower(saved_ms, 100_000)];
        assert_eq!(outcome(&copied, &[]), "Diverged 1-9 1-5", "a copy has any order");
    }
}

/// A rollback leaves the same times if the saver's clock is 2 s behind the store's clock.
#[test]
fn concurrent_saves_in_reverse_order_are_a_doubt_until_the_next_save() {
    let mut backups =
        vec![shifted(snapshot(1, 9, 1), 0, 2000), shifted(snapshot(1, 5, 1), 300, 2300)];
    assert_eq!(outcome(&backups, &[]), "Diverged 1-9 1-5");
    backups.push(Backup { name: "next".to_owned(), ..snapshot(1, 9, 2) });
    assert_eq!(outcome(&backups, &[]), "next");
}

#[test]
fn idle_original_outlives_its_drill() {
    let started =
        |stored_ms| [RestoreRecord { stored_ms: Some(stored_ms), ..record(2, &[(1, 90)]) }];
    let drill = snapshot(2, 99, 4);
    let outcome = |original, record_ms| outcome(&[original, drill.clone()], &started(record_ms));
    assert_eq!(outcome(snapshot(1, 90, 5), 2 * HOUR_MS), "Fork 1-90 2-99");
    assert_eq!(
        outcome(snapshot(1, 90, 3), 2 * HOUR_MS),
        "Fork 1-90 2-99",
        "before the drill saves"
    );
    assert_eq!(outcome(snapshot(1, 90, 5), 9 * HOUR_MS), "Fork 1-90 2-99", "in a copy");
    let stamp = Stamp::Confirmed(3 * HOUR_MS);
    let archive = Backup { stamp, from_ms: HOUR_MS, ..snapshot(1, 90, 3) };
    assert_eq!(outcome(archive.clone(), 2 * HOUR_MS), "Fork 1-90 2-99", "a heartbeat");
    assert_eq!(outcome(archive, 0), "2-99", "the store's clock is wrong");
    let lost = shifted(snapshot(1, 90, 1), 24 * HOUR_MS, 0);
    assert_eq!(outcome(lost, 2 * HOUR_MS), "2-99", "the clock of a lost cluster was ahead");
}

#[test]
fn save_without_quorum_is_never_chosen() {
    let stale = |revision| Backup { may_be_stale: true, ..snapshot(1, revision, 2) };
    assert_eq!(outcome(&[snapshot(1, 9, 1), stale(5), stale(9)], &[]), "1-9");
    assert_eq!(outcome(&[snapshot(1, 9, 1), stale(12)], &[]), "Stale 1-12 1-9");
}

#[test]
fn higher_revision_without_owner_is_a_doubt() {
    let unowned = |revision| Backup { owner: None, cluster: None, ..snapshot(7, revision, 1) };
    assert_eq!(outcome(&[snapshot(1, 9, 2), unowned(5)], &[]), "1-9");
    assert_eq!(outcome(&[snapshot(1, 9, 2), unowned(20)], &[]), "UnknownOwner 1-9 7-20");
    let with_encrypted = [snapshot(1, 9, 2), Backup { end: None, ..unowned(20) }];
    assert_eq!(outcome(&with_encrypted, &[]), "UnknownOwner 1-9 7-20");
    assert_eq!(outcome(&with_encrypted, &[record(1, &[])]), "1-9");
}

#[test]
fn old_bootstrap_passes_over_backups_of_releases() {
    let unowned = |revision, hour| Backup { owner: None, ..snapshot(1, revision, hour) };
    let foreign = Backup { owner: Some("other/demo".to_owned()), ..snapshot(2, 3, 0) };
    let survey =
        Survey { backups: vec![unowned(5, 1), unowned(9, 2), foreign], ..Survey::default() };
    let passed = |at: usize, revision| {
        Lineage::of(&survey, OWNER).passed_over(&survey.backups[at], revision)
    };
    assert_eq!(passed(0, 5), [&survey.backups[1]]);
    assert_eq!((passed(1, 9).len(), passed(2, 3).len()), (0, 0));
}

#[test]
fn only_confirmed_records_order_clusters() {
    let both = [snapshot(1, 90, 1), snapshot(2, 61, 2)];
    assert_eq!(outcome(&both, &[]), "Unordered 1-90 2-61");
    assert_eq!(outcome(&both, &[record(2, &[(1, 90)])]), "2-61");
    assert_eq!(outcome(&both[..1], &[record(2, &[(1, 90)])]), "1-90");
    assert_eq!(outcome(&both, &[record(2, &[(1, 80)])]), "Fork 1-90 2-61");
    let circle = [record(2, &[(1, 90)]), record(1, &[(2, 61)])];
    assert_eq!(outcome(&both, &circle), "Unordered 1-90 2-61");
}

#[test]
fn replaced_cluster_may_grow_until_its_successor_serves() {
    let in_place = [RestoreRecord { replaces: Some(1), ..record(2, &[(1, 80)]) }];
    assert_eq!(outcome(&[snapshot(1, 90, 1), snapshot(2, 61, 2)], &in_place), "2-61");
    assert_eq!(outcome(&[snapshot(1, 90, 3), snapshot(2, 61, 2)], &in_place), "Fork 1-90 2-61");
}

#[test]
fn restore_in_place_spares_unrelated_clusters() {
    let backups = vec![snapshot(1, 90, 1), snapshot(2, 95, 2), snapshot(3, 5, 3)];
    let survey =
        Survey { backups, restore_records: vec![record(2, &[(1, 90)])], ..Survey::default() };
    let left = |cluster| {
        Vec::from_iter(Lineage::of(&survey, OWNER).ends_behind(&[cluster].into()).into_keys())
    };
    assert_eq!(left(2), [1, 2]);
    assert_eq!(left(3), [3]);
}

/// Records the missing successions of a chain. Each has the replaced ID, the new ID and the hour of the replacement.
fn succeed(survey: &mut Survey, chain: &[(u64, u64, i64)]) {
    let chain = Vec::from_iter(chain.iter().map(|&(replaced, cluster, hour)| RestoreRecord {
        replaces: Some(replaced),
        replaced_ms: Some(hour * HOUR_MS),
        ..record(cluster, &[])
    }));
    for (index, named) in chain.iter().enumerate() {
        if !survey.restore_records.iter().any(|it| it.path() == named.path()) {
            let completed = succession::completed(&chain[index..], survey);
            survey.restore_records.extend(completed);
        }
    }
}

/// Returns the outcome after the cluster 2 has replaced the cluster 1 in the second hour.
fn outcome_of_succession(backups: &[Backup]) -> String {
    let mut survey = Survey { backups: backups.into(), ..Survey::default() };
    succeed(&mut survey, &[(1, 2, 2)]);
    outcome_in(&survey)
}

#[test]
fn succession_orders_once_it_is_confirmed() {
    let mut survey = Survey { backups: vec![snapshot(1, 90, 1)], ..Survey::default() };
    succeed(&mut survey, &[(1, 2, 2)]);
    assert_eq!(outcome_in(&survey), "1-90");
    survey.backups.push(snapshot(2, 90, 3));
    assert_eq!(outcome_in(&survey), "Unordered 1-90 2-90");
    succeed(&mut survey, &[(1, 2, 2)]);
    assert_eq!(outcome_in(&survey), "2-90");
    survey.backups.push(snapshot(7, 5, 1));
    assert_eq!(outcome_in(&survey), "Unordered 2-90 7-5");
}

#[test]
fn recovery_from_older_data_stays_a_fork() {
    let backups = [snapshot(1, 90, 1), snapshot(2, 61, 3), snapshot(2, 99, 4)];
    assert_eq!(outcome_of_succession(&backups), "Fork 1-90 2-99");
}

#[test]
fn bump_of_a_survivor_hides_no_lost_write() {
    let is_fork = |successor, revision: i64| {
        let first = snapshot(successor, revision + i64::from(RESTORED_REVISIONS), 3);
        let mut survey = Survey { backups: vec![snapshot(1, 90, 1), first], ..Survey::default() };
        succeed(&mut survey, &[(1, successor, 2)]);
        outcome_in(&survey).starts_with("Fork")
    };
    let survivor = survivor_cluster_id(u64::MAX);
    assert_eq!([61, 89, 90, 95].map(|known| is_fork(survivor, known)), [true, true, false, false]);
    assert!(!is_fork(2, 61), "a restore gives up the later writes on purpose");
}

#[test]
fn succession_leaves_no_unique_save_without_quorum() {
    let outcome = |revision| {
        let stale = Backup { may_be_stale: true, ..snapshot(1, revision, 1) };
        outcome_of_succession(&[snapshot(1, 90, 1), stale, snapshot(2, 99, 3)])
    };
    assert_eq!(outcome(90), "2-99");
    assert_eq!(outcome(95), "Stale 1-95 2-99");
}

#[test]
fn succession_leaves_ancestors_without_their_heir() {
    // The cluster 2 was restored from 1. Neither 2 nor 3 has a backup any more.
    let backups = vec![snapshot(1, 90, 1), snapshot(4, 70, 5)];
    let mut survey =
        Survey { backups, restore_records: vec![record(2, &[(1, 90)])], ..Survey::default() };
    succeed(&mut survey, &[(2, 3, 3), (3, 4, 4)]);
    assert_eq!(outcome_in(&survey), "4-70");
}

#[test]
fn parent_that_goes_on_stays_a_fork() {
    let outcome = |before_record: &[Backup], after_record: &[Backup]| {
        let mut survey =
            Survey { backups: vec![snapshot(1, 90, 1), snapshot(2, 99, 9)], ..Survey::default() };
        survey.backups.extend_from_slice(before_record);
        succeed(&mut survey, &[(1, 2, 2)]);
        survey.backups.extend_from_slice(after_record);
        outcome_in(&survey)
    };
    assert_eq!(outcome(&[snapshot(1, 95, 3)], &[]), "Fork 1-95 2-99");
    assert_eq!(outcome(&[], &[snapshot(1, 95, 1)]), "Fork 1-95 2-99", "whatever its clock says");
    let skewed = Backup { to_ms: 2 * HOUR_MS + 30_000, ..snapshot(1, 95, 2) };
    assert_eq!(outcome(&[skewed], &[]), "2-99");
}

#[test]
fn succession_hides_no_backup_without_owner() {
    let encrypted = Backup { owner: None, cluster: None, end: None, ..snapshot(7, 20, 1) };
    let mut survey = Survey { backups: vec![snapshot(2, 9, 3), encrypted], ..Survey::default() };
    succeed(&mut survey, &[(1, 2, 2)]);
    assert_eq!(outcome_in(&survey), "UnknownOwner 2-9 7-20");
    survey.restore_records.push(record(1, &[]));
    assert_eq!(outcome_in(&survey), "2-9", "a person has chosen the start of the predecessor");
}

/// A cluster that runs. `writes` has the IDs of all writes in its data.
struct Running {
    id: u64,
    revision: i64,
    writes: BTreeSet<u64>,
    /// The replaced ID, the new ID and the step of each succession that the next backup records.
    unrecorded: Vec<(u64, u64, i64)>,
}

/// Losses, drills, cancelled restores, recoveries and stale manifests, in which no person gives up a write.
#[test]
fn chosen_backup_has_every_saved_write() {
    let mut choices = 0;
    for seed in 0..2000 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut survey = Survey::default();
        let mut contents: BTreeMap<String, BTreeSet<u64>> = BTreeMap::new();
        let mut running: Vec<Running> = Vec::new();
        for step in 1..40 {
            let lineage = Lineage::of(&survey, OWNER);
            let choice = lineage.choose();
            if let Choice::Newest(newest) = choice {
                let has_all = contents.values().all(|it| it.is_subset(&contents[&newest.name]));
                assert!(has_all, "seed {seed}, step {step}: {newest:?} in {survey:#?}");
                choices += 1;
            }
            let start = |source: Option<&Backup>, revision| Running {
                id: step,
                revision,
                writes: source.map(|it| contents[&it.name].clone()).unwrap_or_default(),
                unrecorded: Vec::new(),
            };
            let highest = lineage.highest_revision().unwrap_or(0);
            let mut recorded =
                RestoreRecord { start_revision: highest + BUMP, ..record(step, &[]) };
            match (random.u8(..10), choice) {
                // A loss, or a restore that is cancelled after it has stored its record.
                (0 | 1, _) => drop(running.pop()),
                // An automatic start, also as a drill beside a cluster that runs.
                (2, Choice::Newest(_) | Choice::Nothing) => {
                    let source =
                        if let Choice::Newest(it) = lineage.choose() { Some(it) } else { None };
                    running.push(start(source, highest + BUMP));
                    recorded.leaves = lineage.ends();
                    survey.restore_records.push(recorded);
                }
                // A `bootstrap` that names any backup.
                (3, _) if let Some(source) = random.choice(&survey.backups) => {
                    let revision = source.end.unwrap().revision;
                    running.push(start(Some(source), revision + BUMP));
                    if lineage.passed_over(source, revision).is_empty() {
                        recorded.leaves = lineage.ends();
                    }
                    survey
                        .restore_records
                        .push(RestoreRecord { start_revision: revision + BUMP, ..recorded });
                }
                // A manifest without any `bootstrap`.
                (4, _) if random.u8(..8) == 0 => running.push(start(None, 1)),
                // A recovery, also as a drill on a copy of the PVCs.
                (5, _) if let Some(cluster) = random.choice(&mut running) => {
                    let mut unrecorded = cluster.unrecorded.clone();
                    let id = survivor_cluster_id(step << 16);
                    unrecorded.push((cluster.id, id, step as i64));
                    let revision = cluster.revision + i64::from(RESTORED_REVISIONS);
                    let recovered =
                        Running { id, revision, writes: cluster.writes.clone(), unrecorded };
                    if random.bool() {
                        *cluster = recovered;
                    } else {
                        running.push(recovered);
                    }
                }
                (6.., _) if let Some(cluster) = random.choice(&mut running) => {
                    cluster.revision += 1;
                    cluster.writes.insert(step);
                    let backup = snapshot(cluster.id, cluster.revision, step as i64);
                    contents.insert(backup.name.clone(), cluster.writes.clone());
                    survey.backups.push(backup);
                    succeed(&mut survey, &std::mem::take(&mut cluster.unrecorded));
                }
                _ => {}
            }
        }
    }
    assert!(choices > 10_000, "{choices}");
}

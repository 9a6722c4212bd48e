//! The invariants of one member, checked by the scenario at the moments that they are about.

use std::path::PathBuf;

use quorate_logic::mvcc::Sizes;
use quorate_storage::recovery::Report;

use super::Violation;
use super::exits::DiskFaults;

/// How far the store may exceed its quota, in bytes: the quota is checked before requests wait.
const QUOTA_EXCESS_BYTES_MAX: u64 = 20_000;

/// A start reads the index file instead of all rows, if one `was_written` and the disk can read it. A start
/// rejects an index file only because of the disk, since nothing else changes these files.
///
/// # Errors
/// The violation.
pub fn start_uses_index_file(
    was_written: bool,
    report: &Report,
    faults: &DiskFaults,
) -> Result<(), Violation> {
    const NAME: &str = "a start uses the index file";
    let rejected = &report.rejected_index_files;
    if let Some(reason) = rejected.iter().find(|reason| !faults.caused(reason)) {
        return Err(Violation::new(NAME, format!("rejected without a disk fault: {reason}")));
    }
    let reads_all_rows = report.index_file_revision == 0 && rejected.is_empty();
    if was_written && reads_all_rows {
        return Err(Violation::new(NAME, format!("the start has read all rows: {report:?}")));
    }
    Ok(())
}

/// A member remembers its vote across restarts: it starts in the newest term that it was in, or in a later one. If it
/// led that term, it has voted for itself. A member that forgets its vote can vote twice, and two leaders of one term
/// lose writes.
///
/// # Errors
/// The violation.
pub fn vote_is_kept(
    member_id: u64,
    (newest_term, led_term): (u64, u64),
    (term, vote): (u64, u64),
) -> Result<(), Violation> {
    if term < newest_term || (term == led_term && term > 0 && vote != member_id) {
        let text = format!(
            "member {member_id} led term {led_term} and was in term {newest_term}, but started in term {term} with a \
             vote for {vote}"
        );
        return Err(Violation::new("votes are kept", text));
    }
    Ok(())
}

/// A new state store gets its name only after the handle that has written it has synced it.
///
/// A member opens the copy of a rewrite again before it renames the copy, and redb syncs that second handle. So no
/// power cut reveals a missing sync of the first handle. But Linux reports a lost write only once. If a writeback of
/// the first handle has received that error, the sync of the second handle succeeds, and a copy that lacks pages
/// replaces the intact store. A copy's writeback begins after 4 MiB, which no simulated store reaches, so this
/// invariant checks the syncs themselves.
///
/// # Errors
/// The violation.
pub fn writer_syncs_new_store(unsynced_renames: &[PathBuf]) -> Result<(), Violation> {
    match unsynced_renames.iter().find(|path| path.to_string_lossy().ends_with(".redb.part")) {
        Some(path) => {
            let text = format!("{} was renamed before its writer had synced it", path.display());
            Err(Violation::new("the writer of a new store syncs it", text))
        }
        None => Ok(()),
    }
}

/// The store exceeds its quota only by requests that were admitted before the quota was reached.
///
/// # Errors
/// The violation.
pub fn quota_holds(quota_bytes: Option<u64>, in_use_bytes: u64) -> Result<(), Violation> {
    match quota_bytes {
        Some(quota_bytes) if in_use_bytes > quota_bytes + QUOTA_EXCESS_BYTES_MAX => {
            let text = format!("{in_use_bytes} bytes are in use, the quota is {quota_bytes}");
            Err(Violation::new("the quota holds", text))
        }
        _ => Ok(()),
    }
}

/// The rows of a member cost at least what it reports as in use, and at most what it reports in total: the
/// difference waits for deletion.
///
/// Until a compaction `is_finished`, rows that count as in use may be missing. A restarted member deletes
/// them again, because it does not know how far the compaction had come.
///
/// # Errors
/// The violation.
pub fn sizes_equal_rows(sizes: Sizes, rows_bytes: u64, is_finished: bool) -> Result<(), Violation> {
    if (!is_finished || rows_bytes >= sizes.in_use_bytes) && rows_bytes <= sizes.total_bytes {
        return Ok(());
    }
    let text = format!("the rows cost {rows_bytes} bytes, the member reports {sizes:?}");
    Err(Violation::new("sizes equal the rows", text))
}

#[cfg(test)]
mod tests {
    use super::super::exits::Phase;
    use super::*;
    use crate::fs::{DiskFault, InjectedFault, OpKind, Operation};

    #[test]
    fn finds_wrong_sizes_and_votes() {
        let sizes = Sizes { in_use_bytes: 10, total_bytes: 20 };
        for (bytes, is_right) in [(9, false), (10, true), (20, true), (21, false)] {
            assert_eq!(sizes_equal_rows(sizes, bytes, true).is_ok(), is_right, "{bytes}");
        }
        for (quota, in_use, is_right) in
            [(None, u64::MAX, true), (Some(100), 20_100, true), (Some(100), 20_101, false)]
        {
            assert_eq!(quota_holds(quota, in_use).is_ok(), is_right, "{quota:?} {in_use}");
        }
        for (terms, term, vote, is_right) in [
            ((3, 3), 2, 1, false),
            ((3, 3), 3, 2, false),
            ((3, 3), 3, 1, true),
            ((3, 3), 4, 2, true),
            ((4, 3), 3, 1, false),
        ] {
            assert_eq!(vote_is_kept(1, terms, (term, vote)).is_ok(), is_right, "{term} {vote}");
        }
    }

    #[test]
    fn finds_index_file_that_is_not_used() {
        let file = "d/index/4-1.idx";
        let operation =
            Operation { number: 1, kind: OpKind::Read, path: file.into(), offset: 0, len: 1 };
        let mut failing = DiskFaults::default();
        failing.record(&InjectedFault { fault: DiskFault::Error, operation }, Phase::Start);
        let working = DiskFaults::default();
        let failed = "cannot read it: Input/output error (os error 5)";
        let torn = "the checksum at byte 44 does not match";
        for (was_written, index_file_revision, rejected, faults, is_right) in [
            (true, 0, vec![], &working, false),
            (true, 4, vec![], &working, true),
            (false, 0, vec![], &working, true),
            (true, 0, vec![(file, failed)], &failing, true),
            (true, 0, vec![(file, failed)], &working, false),
            (true, 3, vec![("d/index/5-1.idx", failed)], &failing, false),
            (true, 3, vec![(file, torn)], &failing, false),
            (false, 0, vec![(file, torn)], &working, false),
        ] {
            let text = |(path, reason): (&str, &str)| format!("{path}: {reason}");
            let rejected_index_files = rejected.into_iter().map(text).collect();
            let report = Report { index_file_revision, rejected_index_files, ..Report::default() };
            let checked = start_uses_index_file(was_written, &report, faults);
            assert_eq!(checked.is_ok(), is_right, "{report:?}");
        }
    }
}

//! Replays the WAL after one snapshot, and compares hashes.
//!
//! A hash depends on its revision and on the compact revision. The attempt chooses the first, and etcd the second:
//!
//! ```text
//! scratch store at 900, compacted at 400    asks for the hash at 900
//! etcd at 950, compacted at 700             responds with (900, 700)
//! scratch store at 930, compacted at 700    hashes at 900, before it applies another entry
//! ```
//!
//! Equal hashes vouch for each revision above the compact revision. For earlier revisions, they cover only the keys that remain.
//!
//! etcd applies no write while it scans its rows for a hash. So by default, hashes become rarer as long as they are equal.

use std::time::{Duration, Instant};

use quorate_logic::consensus::{Entry, EntryKind};
use quorate_logic::state_machine::Command;
use quorate_storage::etcd::{FollowError, LiveWal, translate_next};

use super::difference::{self, Difference, Suspects};
use super::scratch::ScratchStore;
use super::source::{SECOND_SIGNAL, Status};
use super::{POLL_INTERVAL, Rehearsal, STATUS_INTERVAL, Stop};
use crate::client::{HashReply, KeysHash};

/// The longest replay between two checks of the clock and the signals.
const REPLAY_TIME: Duration = Duration::from_millis(200);
/// The longest wait for etcd to apply the entries of its own WAL, before a hash.
const APPLY_WAIT: Duration = Duration::from_secs(2);
/// The longest time to catch up at the end.
const CATCH_UP_TIME: Duration = Duration::from_secs(10);
/// An applied entry that stays missing from the WAL for so long counts as a gap. A record before it may be corrupt.
const MISSING_TIME: Duration = Duration::from_secs(60);
/// A doubling interval ends here. A difference may stay unreported for so long.
const HASH_INTERVAL_MAX: Duration = Duration::from_secs(4 * 3600);

/// The time between two hashes.
#[derive(Clone, Copy)]
pub(crate) enum HashInterval {
    Fixed(Duration),
    /// Follows the hash of the snapshot, and doubles with each further equal hash.
    Doubling(Duration),
}

impl HashInterval {
    fn after(self, equal_hashes: u32) -> Duration {
        match self {
            Self::Fixed(interval) => interval,
            Self::Doubling(first) => {
                let factor = 2_u32.saturating_pow(equal_hashes.saturating_sub(1));
                first.saturating_mul(factor).min(HASH_INTERVAL_MAX)
            }
        }
    }
}

pub(super) struct Attempt<'a, 'b> {
    rehearsal: &'a mut Rehearsal<'b>,
    store: ScratchStore,
    wal: LiveWal,
    suspects: Suspects,
    /// The revision of the snapshot, or of the last equal hash.
    checked_revision: i64,
    /// The revision and the compact revision of the scratch store when etcd sent its last hash.
    asked_for: Option<(i64, i64)>,
    asked_at: Option<Instant>,
    equal_hashes: u32,
    /// A hash of etcd whose revisions the scratch store has yet to reach.
    awaited: Option<KeysHash>,
    /// An entry that etcd has applied but the WAL lacks, and the time since when.
    missing: Option<(u64, Instant)>,
    /// The oldest status of etcd whose commit index the scratch store has yet to reach.
    unreached: Option<Status>,
    /// Why the last request has failed.
    outage: Option<String>,
}

impl<'a, 'b> Attempt<'a, 'b> {
    pub(super) fn new(rehearsal: &'a mut Rehearsal<'b>, store: ScratchStore, wal: LiveWal) -> Self {
        let revisions = &mut rehearsal.report.revisions;
        revisions.first.get_or_insert(store.revision());
        revisions.last = Some(store.revision());
        Self {
            rehearsal,
            checked_revision: store.revision(),
            store,
            wal,
            suspects: Suspects::default(),
            asked_for: None,
            asked_at: None,
            equal_hashes: 0,
            awaited: None,
            missing: None,
            unreached: None,
            outage: None,
        }
    }

    pub(super) fn run(mut self) -> Result<(), Stop> {
        let poll_interval = STATUS_INTERVAL.min(self.rehearsal.plan.hash_interval.after(0));
        let mut next_poll = Instant::now();
        while !self.rehearsal.is_over() {
            let is_at_end = self.replay()?;
            if Instant::now() >= next_poll {
                let polled = self.poll(is_at_end);
                self.note_outage(polled)?;
                next_poll = Instant::now() + poll_interval;
            }
            if is_at_end {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        (self.rehearsal.plan.say)("Comparing a last time.");
        match self.finish() {
            Err(Stop::Request(reason)) => {
                self.rehearsal.report.warn(format!("the last comparison has failed: {reason}"));
                Ok(())
            }
            finished => finished,
        }
    }

    /// Replays the entries that etcd has committed by now, and compares the result.
    fn finish(&mut self) -> Result<(), Stop> {
        let status = self.status()?;
        let goal = status.commit_index;
        let deadline = Instant::now() + CATCH_UP_TIME;
        while self.store.applied_index < goal {
            let is_at_end = self.replay()?;
            if is_at_end && self.wal.last_index() >= goal {
                break;
            }
            if Instant::now() > deadline || self.rehearsal.signals() >= SECOND_SIGNAL {
                self.rehearsal
                    .report
                    .warn(format!("the replay has not reached etcd's entry {goal}"));
                break;
            }
            if is_at_end {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        // The WAL must be read up to the snapshot, even if there is nothing to replay.
        while self.wal.last_index() < self.store.applied_index && !self.replay()? {}
        if let Some(earlier) = self.unreached.take() {
            self.check_revision(&earlier)?;
        }
        self.check_revision(&status)?;
        self.ask()?;
        let deadline = Instant::now() + CATCH_UP_TIME;
        while self.awaited.is_some() && Instant::now() < deadline && !self.replay()? {}

        let lacks_commit = self.store.applied_index < goal && self.wal.last_index() >= goal;
        if lacks_commit && self.checked_revision < status.revision {
            self.rehearsal.report.warn(format!(
                "revision {} was not compared, because etcd's WAL confirms a request only with the next request; beside \
                 an idle etcd, put one more key before you end a rehearsal",
                status.revision
            ));
        }
        Ok(())
    }

    /// Applies entries for a short time, and compares an awaited hash. Returns whether the WAL has no more entries.
    fn replay(&mut self) -> Result<bool, Stop> {
        let deadline = Instant::now() + REPLAY_TIME;
        while Instant::now() < deadline {
            let Some(entry) = self.wal.next_entry()? else { return Ok(true) };
            self.apply(&entry)?;
            if self.store.is_flush_due() {
                self.rehearsal.dir.check_space(self.store.view.unflushed_bytes())?;
                self.store.settle()?;
            }
            self.compare()?;
        }
        Ok(false)
    }

    fn apply(&mut self, entry: &Entry) -> Result<(), Stop> {
        self.store.applied_index = entry.index;
        let report = &mut *self.rehearsal.report;
        if entry.kind == EntryKind::ConfChange {
            report.count("member change");
            return Ok(());
        }
        let Ok(translated) = translate_next(&self.store.machine, entry) else {
            // The next hash shows whether etcd has given the command an effect.
            report.count("unknown to Quorate");
            report.warn("etcd has accepted a request that Quorate would refuse, such as an invalid sort order".to_owned());
            return Ok(());
        };
        let before = self.store.revision();
        let kind = translated.request.as_ref().map(|request| kind_of(&request.command));
        let is_accepted =
            translated.request.map_or(Ok(false), |request| self.store.apply(request))?;
        report.count(kind.filter(|_| is_accepted).unwrap_or("without effect"));
        if translated.is_disputed
            || difference::is_judged_otherwise(&self.store.machine, entry, is_accepted)
        {
            self.suspects.add(before + 1);
        }
        report.revisions.replayed += self.store.revision().abs_diff(before);
        report.revisions.last = Some(self.store.revision());
        Ok(())
    }

    /// Shows the progress, and asks for a hash if that is due.
    fn poll(&mut self, is_at_end: bool) -> Result<(), Stop> {
        self.rehearsal.dir.check_space(0)?;
        let status = self.status()?;
        let Rehearsal { plan, report, .. } = &*self.rehearsal;
        (plan.show_progress)(&report.progress());

        self.missing = self.missing.filter(|(index, _)| *index > self.wal.last_index());
        let (index, since) = *self.missing.get_or_insert((status.applied_index, Instant::now()));
        if is_at_end && since.elapsed() > MISSING_TIME {
            let reason = format!(
                "etcd has applied entry {index}, but its WAL has no valid record after entry {}",
                self.wal.last_index()
            );
            return Err(FollowError::Gap { reason, index }.into());
        }
        let hash_interval = plan.hash_interval.after(self.equal_hashes);
        let oldest = self.unreached.take().unwrap_or(status);
        self.check_revision(&oldest)?;
        self.unreached = (self.store.applied_index < oldest.commit_index).then_some(oldest);
        match self.asked_at {
            Some(asked_at) if asked_at.elapsed() < hash_interval => Ok(()),
            _ => self.ask(),
        }
    }

    /// Fails if the scratch store has all entries of `status`, but not its revision. No hash shows such a dropped write.
    ///
    /// etcd raises its commit index before it applies an entry, and a status reads that index after the revision.
    fn check_revision(&mut self, status: &Status) -> Result<(), Stop> {
        let has_entries = self.store.applied_index >= status.commit_index;
        if has_entries && self.store.revision() < status.revision {
            return Err(self.different(status.revision));
        }
        Ok(())
    }

    /// Turns a failed request into a message. The replay needs no connection, so it continues while etcd restarts.
    fn note_outage(&mut self, result: Result<(), Stop>) -> Result<(), Stop> {
        let outage = match result {
            Err(Stop::Request(reason)) => Some(reason),
            other => other.map(|()| None)?,
        };
        if let (None, Some(reason)) = (&self.outage, &outage) {
            (self.rehearsal.plan.say)(&format!("Waiting for etcd: {reason}."));
        }
        self.outage = outage;
        Ok(())
    }

    fn status(&mut self) -> Result<Status, Stop> {
        let status = self.rehearsal.source.status()?;
        if status.is_reconnected {
            self.wal.check_unchanged()?;
        }
        if status.is_leader && self.rehearsal.has_peers {
            let warning = "this member is the leader, and each hash pauses its writes; rehearse beside a follower";
            self.rehearsal.report.warn_now(warning, self.rehearsal.plan.say);
        }
        self.rehearsal.report.revisions.etcd = Some(status.revision);
        Ok(status)
    }

    /// Asks etcd for a hash, unless the result could show nothing new.
    fn ask(&mut self) -> Result<(), Stop> {
        let revisions @ (revision, compact_revision) = self.store.view.revisions();
        // An outdated copy of the data directory has the member's IDs too, but lacks the end of the snapshot.
        let is_wal_current = self.wal.last_index() >= self.store.applied_index;
        if self.asked_for == Some(revisions) || !is_wal_current {
            return Ok(());
        }

        // Once etcd has applied the same entries, a missing revision is a difference.
        let deadline = Instant::now() + APPLY_WAIT;
        while self.status()?.applied_index < self.store.applied_index {
            if Instant::now() > deadline {
                return Err(Stop::Request(
                    "the member has not applied its committed entries".to_owned(),
                ));
            }
            std::thread::sleep(POLL_INTERVAL);
        }

        // A failed request may have cost a scan too.
        self.asked_at = Some(Instant::now());
        let reply = if revision > compact_revision {
            self.request_hash(revision)?
        } else {
            HashReply::Compacted
        };
        self.awaited = match reply {
            HashReply::Hash(hash) => Some(hash),
            HashReply::FutureRevision => return Err(self.different(revision)),
            // After a compaction at revision 0, etcd may send that compaction's hash instead of the current hash.
            HashReply::Compacted => match self.request_hash(0)? {
                HashReply::Hash(hash) if hash.compact_revision >= revision => Some(hash),
                _ => None,
            },
        };
        self.asked_for = self.awaited.map(|_| revisions);
        self.compare()
    }

    /// Requests a hash, and reports its pause. etcd refuses a revision without a scan.
    fn request_hash(&mut self, revision: i64) -> Result<HashReply, Stop> {
        let began = Instant::now();
        let reply = self.rehearsal.source.hash(revision)?;
        if matches!(reply, HashReply::Hash(_)) {
            self.rehearsal.report.add_pause(began.elapsed(), self.rehearsal.plan.say);
        }
        Ok(reply)
    }

    /// Compares the awaited hash, if the scratch store has reached its revisions.
    fn compare(&mut self) -> Result<(), Stop> {
        let is_reached = |theirs: &mut KeysHash| {
            let (revision, compact_revision) = self.store.view.revisions();
            revision >= theirs.revision && compact_revision >= theirs.compact_revision
        };
        let Some(theirs) = self.awaited.take_if(is_reached) else { return Ok(()) };
        let is_readable = self.store.view.compact_revision() == theirs.compact_revision;
        let ours = is_readable.then(|| self.store.hash(theirs.revision)).transpose()?;
        let revisions = (theirs.revision, theirs.compact_revision);
        let Some(ours) =
            ours.filter(|ours| (ours.hash_revision, ours.compact_revision) == revisions)
        else {
            self.asked_for = None;
            return Ok(());
        };
        if ours.hash != theirs.hash {
            return Err(self.different(theirs.revision));
        }

        let report = &mut *self.rehearsal.report;
        let is_doubling = matches!(self.rehearsal.plan.hash_interval, HashInterval::Doubling(_));
        if is_doubling && theirs.compact_revision > self.checked_revision {
            let warning = "etcd has compacted versions before they were compared; to compare more, set --hash-interval 4m or less";
            report.warn_now(warning, self.rehearsal.plan.say);
        }
        let covered = theirs.revision - self.checked_revision.max(theirs.compact_revision);
        report.revisions.compared += u64::try_from(covered).unwrap_or(0);
        report.revisions.last_equal = Some(theirs.revision);
        report.hashes.equal += 1;
        self.equal_hashes = self.equal_hashes.saturating_add(1);
        self.checked_revision = theirs.revision;
        self.suspects.clear_up_to(theirs.revision);
        (self.rehearsal.plan.say)(&format!("Equal at revision {}.", theirs.revision));
        Ok(())
    }

    /// Finds the difference at or before `revision`. Any failure of that search leaves the difference without a key.
    fn different(&mut self, revision: i64) -> Stop {
        (self.rehearsal.plan.say)(&format!(
            "The hashes differ at revision {revision}. Taking a snapshot to find the key."
        ));
        let mut search = || {
            let bytes = self.status()?.database_bytes;
            let path = self.rehearsal.source.download(&self.rehearsal.dir, bytes, SECOND_SIGNAL)?;
            difference::find(&self.store, &path, revision, &self.suspects)
        };
        Stop::Different(search().unwrap_or_else(|stop| {
            Difference::of_hashes(revision, &format!("the search for the key has failed: {stop}"))
        }))
    }
}

fn kind_of(command: &Command) -> &'static str {
    match command {
        Command::Put(_) => "put",
        Command::DeleteRange(_) => "delete",
        Command::Txn(_) => "transaction",
        Command::Compact { .. } => "compaction",
        Command::LeaseGrant { .. } => "lease grant",
        Command::LeaseRevoke { .. } | Command::LeaseExpire(_) => "lease revoke",
        Command::Alarm(_) => "alarm",
        Command::Auth(_) => "user or role change",
        Command::SetAttributes(_) => "member change",
        Command::LeaseCheckpoint(_) | Command::SetClusterVersion(_) => "without effect",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_default_interval_doubles() {
        let first = Duration::from_secs(4 * 60);
        let minutes = |interval: HashInterval| {
            [0, 1, 2, 3, 6, 7, u32::MAX].map(|hashes| interval.after(hashes).as_secs() / 60)
        };
        assert_eq!(minutes(HashInterval::Doubling(first)), [4, 4, 8, 16, 128, 240, 240]);
        assert_eq!(minutes(HashInterval::Fixed(first)), [4; 7]);
    }
}

//! The coverage of a simulation: how often each fault hit each activity of the member.
//!
//! A simulation without a crash during a log rotation proves nothing about log rotations. So each run
//! counts every fault by activity. The runner adds the counts of all seeds, and a possible cell that is
//! zero is a failure.

use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// The power fails: unsynced data may be lost, sector by sector.
    Crash,
    /// The process is killed, and the page cache survives.
    Kill,
    /// The power fails during a write.
    TornWrite,
    NoSpace,
    ReadError,
    WriteError,
    OpenError,
    /// A sync fails and may lose the data.
    SyncError,
    SlowDisk,
    /// The member does not run for a while.
    Pause,
    /// The other members hear the member, but it does not hear them, or the other way round.
    CutOneWay,
    /// The member and the others do not hear each other.
    CutBothWays,
    /// The disk is replaced by an empty one.
    LostDisk,
    /// A second process starts on a copy of the disk.
    ClonedDisk,
    /// The disk is replaced by an older copy.
    RolledBackDisk,
    /// Links of the member hold their packets, and then release them in bursts.
    Stall,
    /// No thread of the process runs for a while, and its sockets fill.
    Freeze,
    /// The member is asked to add another one.
    Addition,
    /// The member is asked to let a learner vote.
    Promotion,
    /// The member is removed from the cluster.
    Removal,
    /// A page of the state store changes, or cannot be read.
    Damage,
}

/// An activity of the member, or its role in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Activity {
    Idle,
    /// The owner thread appends to the log.
    Append,
    /// The owner thread applies committed entries.
    Apply,
    /// A read is between two of its steps.
    Read,
    /// A stream reads history for a lagging watcher.
    CatchUp,
    Flush,
    /// The log begins a new segment.
    Rotation,
    /// A flush deletes compacted rows.
    Compaction,
    IndexFile,
    /// The flusher copies the state store to free disk space.
    Rewrite,
    Recovery,
    Lead,
    Follow,
    /// The member knows no leader.
    Elect,
    /// The member follows, but has not applied what others have.
    Lag,
    /// The member gets the state of a donor.
    Repair,
}

impl Fault {
    /// All faults, in the order of the rows.
    pub const ALL: [Self; 21] = [
        Self::Crash,
        Self::Kill,
        Self::TornWrite,
        Self::NoSpace,
        Self::ReadError,
        Self::WriteError,
        Self::OpenError,
        Self::SyncError,
        Self::SlowDisk,
        Self::Pause,
        Self::CutOneWay,
        Self::CutBothWays,
        Self::LostDisk,
        Self::ClonedDisk,
        Self::RolledBackDisk,
        Self::Stall,
        Self::Freeze,
        Self::Addition,
        Self::Promotion,
        Self::Removal,
        Self::Damage,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Crash => "crash",
            Self::Kill => "kill",
            Self::TornWrite => "torn write",
            Self::NoSpace => "ENOSPC",
            Self::ReadError => "EIO on read",
            Self::WriteError => "EIO on write",
            Self::OpenError => "EMFILE on open",
            Self::SyncError => "failing fsync",
            Self::SlowDisk => "slow disk",
            Self::Pause => "pause",
            Self::CutOneWay => "cut one way",
            Self::CutBothWays => "cut both ways",
            Self::LostDisk => "lost disk",
            Self::ClonedDisk => "cloned disk",
            Self::RolledBackDisk => "disk rollback",
            Self::Stall => "stalled link",
            Self::Freeze => "freeze",
            Self::Addition => "addition",
            Self::Promotion => "promotion",
            Self::Removal => "removal",
            Self::Damage => "damaged page",
        }
    }
}

impl Activity {
    /// All activities, in the order of the columns.
    pub const ALL: [Self; 16] = [
        Self::Idle,
        Self::Append,
        Self::Apply,
        Self::Read,
        Self::CatchUp,
        Self::Flush,
        Self::Rotation,
        Self::Compaction,
        Self::IndexFile,
        Self::Rewrite,
        Self::Recovery,
        Self::Lead,
        Self::Follow,
        Self::Elect,
        Self::Lag,
        Self::Repair,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::Append => "append",
            Self::Apply => "apply",
            Self::Read => "read",
            Self::CatchUp => "catch-up",
            Self::Flush => "flush",
            Self::Rotation => "rotation",
            Self::Compaction => "compaction",
            Self::IndexFile => "index file",
            Self::Rewrite => "rewrite",
            Self::Recovery => "recovery",
            Self::Lead => "leader",
            Self::Follow => "follower",
            Self::Elect => "election",
            Self::Repair => "repair",
            Self::Lag => "lagging",
        }
    }
}

/// A state that few runs reach. A batch that never reaches it proves nothing about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rare {
    MinorityDown,
    MinorityCutOff,
    MinoritySlow,
    ProgressUnderNoSpace,
    LeaderHandsOver,
    PowerCutOfAll,
    CancelledCall,
    FailedReadPasses,
    MarkCleared,
    StartWithoutDonor,
    RepairWithoutLeader,
    RepairAfterMemberChange,
    StateNotNeeded,
    UsersInState,
    CompressedRowSent,
    LargerFlush,
    PersonNeeded,
}

impl Rare {
    pub const NAMES: [(Self, &str); 17] = [
        (Self::MinorityDown, "progress beside a stopped minority"),
        (Self::MinorityCutOff, "progress beside a cut-off minority"),
        (Self::MinoritySlow, "progress beside a slow minority"),
        (Self::ProgressUnderNoSpace, "progress under NOSPACE"),
        (Self::LeaderHandsOver, "a stopping leader hands over"),
        (Self::PowerCutOfAll, "a power cut of all members"),
        (Self::CancelledCall, "a client cancels its call"),
        (Self::FailedReadPasses, "a failed read passes without a mark"),
        (Self::MarkCleared, "a scrub clears a mark"),
        (Self::StartWithoutDonor, "a start waits for a donor in vain"),
        (Self::RepairWithoutLeader, "a repair without a leader"),
        (Self::RepairAfterMemberChange, "a repair after a change of the members"),
        (Self::StateNotNeeded, "a received state is not needed"),
        (Self::UsersInState, "a state snapshot has users"),
        (Self::CompressedRowSent, "a state snapshot has compressed rows"),
        (Self::LargerFlush, "a flush has grown with the store"),
        (Self::PersonNeeded, "a fault needs a person"),
    ];
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Coverage {
    /// The runs that have reached each rare state.
    runs: [u64; Rare::NAMES.len()],
    counts: [[u64; Activity::ALL.len()]; Fault::ALL.len()],
}

/// Returns whether a fault can hit an activity at all.
pub type Possible = fn(Fault, Activity) -> bool;

impl Coverage {
    pub fn hit(&mut self, fault: Fault, activity: Activity) {
        self.counts[fault as usize][activity as usize] += 1;
    }

    pub fn count(&self, fault: Fault, activity: Activity) -> u64 {
        self.counts[fault as usize][activity as usize]
    }

    /// Notes a rare state in the coverage of one run.
    pub fn reach(&mut self, state: Rare) {
        self.runs[state as usize] = 1;
    }

    pub fn runs_with(&self, state: Rare) -> u64 {
        self.runs[state as usize]
    }

    pub fn add(&mut self, other: &Self) {
        self.runs.iter_mut().zip(other.runs).for_each(|(runs, more)| *runs += more);
        for (row, others) in self.counts.iter_mut().zip(&other.counts) {
            for (count, more) in row.iter_mut().zip(others) {
                *count += more;
            }
        }
    }

    /// Returns the possible cells without a hit.
    pub fn zeros(&self, possible: Possible) -> Vec<(Fault, Activity)> {
        Fault::ALL
            .into_iter()
            .flat_map(|fault| Activity::ALL.into_iter().map(move |activity| (fault, activity)))
            .filter(|&(fault, activity)| {
                possible(fault, activity) && self.count(fault, activity) == 0
            })
            .collect()
    }

    /// Returns the table as text, with a dot in each impossible cell. Rows and columns without a possible
    /// cell are left out.
    pub fn table(&self, possible: Possible) -> String {
        Table { coverage: self, possible }.to_string()
    }
}

struct Table<'a> {
    coverage: &'a Coverage,
    possible: Possible,
}

impl Table<'_> {
    fn rows(&self) -> Vec<Fault> {
        let any = |fault: &Fault| Activity::ALL.iter().any(|&a| (self.possible)(*fault, a));
        Fault::ALL.into_iter().filter(any).collect()
    }

    fn columns(&self) -> Vec<Activity> {
        let any = |activity: &Activity| Fault::ALL.iter().any(|&f| (self.possible)(f, *activity));
        Activity::ALL.into_iter().filter(any).collect()
    }

    fn cell(&self, fault: Fault, activity: Activity) -> String {
        match ((self.possible)(fault, activity), self.coverage.count(fault, activity)) {
            (false, 0) => ".".to_owned(),
            (_, count) => count.to_string(),
        }
    }
}

impl fmt::Display for Table<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let columns = self.columns();
        write!(f, "{:<14}", "fault")?;
        columns.iter().try_for_each(|column| write!(f, "{:>11}", column.name()))?;
        for fault in self.rows() {
            write!(f, "\n{:<14}", fault.name())?;
            for &activity in &columns {
                write!(f, "{:>11}", self.cell(fault, activity))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk_only(fault: Fault, activity: Activity) -> bool {
        matches!(fault, Fault::Crash | Fault::SyncError)
            && matches!(activity, Activity::Idle | Activity::Flush)
            && !(fault == Fault::SyncError && activity == Activity::Idle)
    }

    #[test]
    fn constants_list_their_variants_in_order() {
        assert!(Fault::ALL.iter().enumerate().all(|(at, &fault)| fault as usize == at));
        assert!(Activity::ALL.iter().enumerate().all(|(at, &state)| state as usize == at));
    }

    #[test]
    fn zeros_are_the_possible_cells_that_nothing_hit() {
        let mut one = Coverage::default();
        one.hit(Fault::Crash, Activity::Idle);
        let mut all = Coverage::default();
        all.hit(Fault::Crash, Activity::Idle);
        all.add(&one);
        assert_eq!(all.count(Fault::Crash, Activity::Idle), 2);
        assert_eq!(
            all.zeros(disk_only),
            [(Fault::Crash, Activity::Flush), (Fault::SyncError, Activity::Flush)]
        );
        let expected = "fault                idle      flush\n\
                        crash                   2          0\n\
                        failing fsync           .          0";
        assert_eq!(all.table(disk_only), expected);
    }
}

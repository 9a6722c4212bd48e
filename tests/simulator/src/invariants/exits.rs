//! A member exits only because of its disk, and says so.
//!
//! A disk fault does not justify every exit. The error has to name the reason of a fault that was injected
//! into this process and the file that the fault hit. The member must not be able to work without this file:
//!
//! ```text
//! file                  I/O error      disk full      too many open files
//! log, state store      exits          exits          exits
//! index file            exits          continues      continues
//! copy of the store     continues      continues      continues     a start needs the copy
//! received state        continues      continues      continues     a start needs the state
//! prepared segment      continues      continues      continues
//! others                exits          exits          exits         the identity, the folders
//! ```

use std::path::Path;

use quorate_member::runtime::RunError;
use quorate_storage::data_dir::exit;
use quorate_storage::recovery::RecoverError;

use super::Violation;
use crate::fs::{DiskFault, InjectedFault, OpKind, eio, emfile, enospc, gone};

/// The exit of a member: the exit code and the error text of its process.
#[derive(Clone, Debug)]
pub struct Exit {
    pub code: u8,
    pub text: String,
}

impl Exit {
    /// Returns whether the shipped systemd unit restarts a member after this exit.
    pub fn is_restarted(&self) -> bool {
        let mut final_codes = unit_setting("RestartPreventExitStatus=").split(' ');
        self.code != 0 && final_codes.all(|code| code.parse() != Ok(self.code))
    }
}

/// Returns the time after which the shipped systemd unit restarts a member.
pub fn restart_delay_us() -> u64 {
    1_000_000 * unit_setting("RestartSec=").parse::<u64>().expect("the unit names whole seconds")
}

fn unit_setting(prefix: &str) -> &'static str {
    let mut lines = include_str!("../../../../server/quorate.service").lines();
    lines.find_map(|line| line.strip_prefix(prefix)).expect("the unit has the setting")
}

impl From<&RunError> for Exit {
    fn from(error: &RunError) -> Self {
        Self { code: error.exit_code(), text: error.to_string() }
    }
}

impl From<&RecoverError> for Exit {
    fn from(error: &RecoverError) -> Self {
        Self { code: error.exit_code(), text: error.to_string() }
    }
}

/// The phase of a process in which a fault hit it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Start,
    /// The member prepared a log segment before it needed one.
    Preparation,
    Service,
}

/// The faults that were injected into the disk of the current process.
#[derive(Clone, Debug, Default)]
pub struct DiskFaults {
    /// Faults that justify an exit.
    fatal: Vec<InjectedFault>,
    /// Faults that a member has to survive.
    tolerable: Vec<InjectedFault>,
}

impl DiskFaults {
    pub fn record(&mut self, fault: &InjectedFault, phase: Phase) {
        let faults = if is_fatal(fault, phase) { &mut self.fatal } else { &mut self.tolerable };
        faults.push(fault.clone());
    }

    /// Checks the exit of a member that was not asked to stop, or that could not stop in order.
    ///
    /// # Errors
    /// The violation, if the disk does not explain the exit.
    pub fn check_exit(&self, member_exit: &Exit) -> Result<(), Violation> {
        let Exit { code, text } = member_exit;
        if *code == exit::DISK && self.justify(text) {
            return Ok(());
        }
        Err(Violation::new("a member exits only if its disk fails", format!("exit {code}: {text}")))
    }

    /// Returns whether an error names a fault for which a member may exit.
    pub fn justify(&self, text: &str) -> bool {
        self.fatal.iter().any(|fault| names(text, fault))
    }

    /// Returns whether a write, a sync or another change of the disk has failed.
    pub fn has_failed_change(&self) -> bool {
        self.fatal.iter().chain(&self.tolerable).any(|fault| fault.operation.kind != OpKind::Read)
    }

    /// Returns whether an error names any fault of the disk.
    pub fn caused(&self, text: &str) -> bool {
        self.justify(text) || self.tolerable.iter().any(|fault| names(text, fault))
    }
}

/// Implements the table at the top of this file.
fn is_fatal(InjectedFault { fault, operation }: &InjectedFault, phase: Phase) -> bool {
    let path = operation.path.to_string_lossy();
    match fault {
        DiskFault::Crash | DiskFault::Kill => true,
        _ if path.ends_with(".prepare") => phase != Phase::Preparation,
        _ if path.ends_with(".redb.part") || path.contains("/snap/") => phase == Phase::Start,
        DiskFault::NoSpace => phase == Phase::Start || !path.contains("/index"),
        DiskFault::NoHandle => !path.contains("/index"),
        DiskFault::Error => true,
    }
}

fn names(text: &str, injected: &InjectedFault) -> bool {
    let is_store = injected.operation.path.to_string_lossy().contains(".redb");
    let reason = match injected.fault {
        // After a crash or kill every operation fails, on any file.
        DiskFault::Crash | DiskFault::Kill => return text.contains(&gone().to_string()),
        DiskFault::NoSpace => enospc(),
        DiskFault::NoHandle => emfile(),
        DiskFault::Error => eio(),
    };
    // After the first failure redb refuses all operations.
    let is_later = is_store && text.contains("an earlier operation on the file failed");
    (text.contains(&reason.to_string()) || is_later)
        && paths(text).any(|path| is_about(path, injected))
}

/// Returns whether an error that names `path` can be about this fault.
fn is_about(path: &Path, InjectedFault { operation, .. }: &InjectedFault) -> bool {
    let hit = operation.path.as_path();
    let is_neighbour = path.parent() == hit.parent();
    match operation.kind {
        _ if path == hit => true,
        // The error names the old name of the file.
        OpKind::Rename => is_neighbour,
        // The error names a file in the folder, or one that was moved from there to the folder above.
        OpKind::SyncDir => path.parent() == Some(hit) || is_neighbour,
        // The error names the innermost of several new folders.
        OpKind::CreateDir => path.starts_with(hit),
        // The error names the folder that a start cleans up.
        OpKind::Remove if hit.parent() == Some(path) => true,
        // The state store is created under another name.
        _ => is_neighbour && hit.file_stem() == path.file_name(),
    }
}

fn paths(text: &str) -> impl Iterator<Item = &Path> {
    text.split_whitespace().map(|word| Path::new(word.trim_end_matches([':', ','])))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::Operation;
    use OpKind::{Open, Rename, Sync, SyncDir, Write};
    use Phase::{Preparation, Service, Start};

    const EIO: &str = "Input/output error (os error 5)";
    const ENOSPC: &str = "No space left on device (os error 28)";
    const EMFILE: &str = "Too many open files (os error 24)";

    fn faults(fault: DiskFault, kind: OpKind, path: &str, phase: Phase) -> DiskFaults {
        let operation = Operation { number: 1, kind, path: path.into(), offset: 0, len: 1 };
        let mut faults = DiskFaults::default();
        faults.record(&InjectedFault { fault, operation }, phase);
        faults
    }

    #[test]
    fn only_needed_files_justify_an_exit() {
        let (segment, prepared) = ("d/wal/0-1.wal", "d/wal/2.prepare");
        let (index, store, copy) = ("d/index/4-1.idx.part", "d/state.redb", "d/state.redb.part");
        let received = "d/member/snap/received.part";
        for (path, phase, [on_error, on_full_disk, on_many_files]) in [
            (segment, Service, [true, true, true]),
            (prepared, Service, [true, true, true]),
            (prepared, Preparation, [false, false, false]),
            (index, Service, [true, false, false]),
            (index, Start, [true, true, false]),
            (store, Service, [true, true, true]),
            (copy, Service, [false, false, false]),
            (copy, Start, [true, true, true]),
            (received, Service, [false, false, false]),
            (received, Start, [true, true, true]),
            ("d/identity.part", Start, [true, true, true]),
        ] {
            for (fault, kind, reason, exits) in [
                (DiskFault::Error, Write, EIO, on_error),
                (DiskFault::NoSpace, Write, ENOSPC, on_full_disk),
                (DiskFault::NoHandle, Open, EMFILE, on_many_files),
            ] {
                let faults = faults(fault, kind, path, phase);
                let text = format!("cannot use {path}: {reason}");
                assert_eq!(faults.justify(&text), exits, "{path} {phase:?}: {reason}");
                assert!(faults.caused(&text), "{path} {phase:?}: {reason}");
            }
        }
    }

    #[test]
    fn error_must_name_reason_and_file() {
        let segment = faults(DiskFault::Error, Sync, "d/wal/0-1.wal", Service);
        for (text, is_right) in [
            (format!("cannot sync d/wal/0-1.wal: {EIO}"), true),
            (format!("the log is closed after a failure: cannot sync d/wal/0-1.wal: {EIO}"), true),
            (format!("cannot sync d/wal/0-2.wal: {EIO}"), false),
            (format!("cannot sync d/wal/0-1.wal: {ENOSPC}"), false),
            ("cannot sync d/wal/0-1.wal: an earlier operation on the file failed".into(), false),
            ("the simulated process has ended".into(), false),
        ] {
            assert_eq!(segment.justify(&text), is_right, "{text}");
            for code in [exit::DISK, exit::DISK + 1] {
                let is_right = is_right && code == exit::DISK;
                let checked = segment.check_exit(&Exit { code, text: text.clone() });
                assert_eq!(checked.is_ok(), is_right, "{code} {text}");
            }
        }
        for (kind, path, text) in [
            (Rename, "d/wal/0-1.wal", "cannot rename d/wal/2.prepare"),
            (SyncDir, "d", "cannot sync the folder of the state store d/state.redb"),
            (OpKind::CreateDir, "d", "cannot create d/member/wal"),
            (OpKind::Remove, "d/snap/received.part", "cannot clean up d/snap"),
        ] {
            let text = format!("{text}: {EIO}");
            assert!(faults(DiskFault::Error, kind, path, Start).justify(&text), "{text}");
            assert!(!faults(DiskFault::Error, kind, "e/f/g", Start).justify(&text), "{text}");
        }
    }

    #[test]
    fn failed_store_and_dead_process_refuse_all() {
        let store = faults(DiskFault::Error, Write, "d/state.redb", Service);
        let later =
            "cannot write the state store d/state.redb: an earlier operation on the file failed";
        assert!(store.justify(later));
        assert!(!faults(DiskFault::Error, Sync, "d/wal/0-1.wal", Service).justify(later));
        let killed = faults(DiskFault::Kill, Write, "d/index/4-1.idx.part", Start);
        assert!(killed.justify("cannot open d/state.redb: the simulated process has ended"));
    }
}

//! Starts a cluster again from one member, after a majority of its members was lost.
//!
//! The survivor applies its whole log, because it cannot know which entries the lost members had committed. It leaves
//! out only changes of the member list that it has not applied: one of them may remove this member. Two writes form
//! the new cluster:
//!
//! ```text
//! identity.json    the new cluster ID, and the last entry L of the lost cluster
//! log              entries up to L | an empty entry, remove member 2, remove member 3    all are committed
//! ```
//!
//! The first write is atomic. After a crash before the second one, the commit index is at most L. So the next start
//! writes the entries after L again.
//!
//! If the lost cluster had other voters, the [`bump`] of the revision follows.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_logic::consensus::{Entry, EntryKind, HardState};
use quorate_logic::state_machine::{ConfChange, ConfChangeKind, Member, Restored};

use super::{RecoverError, Setup, Survival, bump};
use crate::data_dir::{DataDir, DataDirError, Identity, Survivor};
use crate::fs::SharedFs;
use crate::state;
use crate::wal::{Wal, WalContents, WalError};

/// The facts about a stopped member that its survivor's wait, and the report of a restore, need.
#[derive(Default)]
pub struct Stored {
    pub members: Vec<Member>,
    /// The index of the last entry in the WAL or the state store.
    pub last_index: u64,
    /// The term of that entry, or 0 if the state store has it.
    pub last_term: u64,
    /// Whether auth is on in the state store.
    pub has_auth: bool,
}

/// Reads the state store and the WAL of a stopped member. Changes no file.
///
/// An uncommitted addition counts, and an uncommitted removal does not: a survivor should rather ask one peer too many.
pub fn stored(data_dir: &DataDir, fs: &SharedFs) -> Result<Stored, RecoverError> {
    let identity = data_dir.identity().expect("the data directory is complete");
    let cluster_id = identity.files_cluster_id();
    let owner = state::Identity { cluster_id, incarnation: identity.incarnation };
    data_dir.check_log(Wal::owner(fs, data_dir.wal_dir())?)?;
    let (applied_index, tables) = state::peek_tables(fs, &data_dir.state_path(), owner)?;
    let stored = Restored::from_rows(tables)?;
    let mut members: BTreeMap<u64, Member> =
        stored.machine.members().map(|member| (member.id, member.clone())).collect();
    // The recovery judges a corrupt WAL, before the member leaves.
    let log = Wal::salvage(fs, data_dir.wal_dir(), applied_index)?;
    for entry in log.entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange) {
        let Some(ConfChange { kind, member, .. }) = ConfChange::decode(&entry.data) else {
            continue;
        };
        match (kind, members.get_mut(&member.id)) {
            (ConfChangeKind::AddVoter | ConfChangeKind::Add, None) => {
                members.insert(member.id, member);
            }
            (ConfChangeKind::Promote, Some(known)) => known.is_learner = false,
            (ConfChangeKind::Update, Some(known)) => known.peer_urls = member.peer_urls,
            (ConfChangeKind::Remove, Some(_)) if entry.index <= log.commit => {
                members.remove(&member.id);
            }
            _ => {}
        }
    }
    let last = log.entries.last().filter(|entry| entry.index > applied_index);
    Ok(Stored {
        members: members.into_values().collect(),
        last_index: last.map_or(applied_index, |entry| entry.index),
        last_term: last.map_or(0, |entry| entry.term),
        has_auth: stored.machine.shared_auth().get().is_enabled(),
    })
}

/// The result of [`prepare`].
#[derive(Default)]
pub(super) struct Prepared {
    /// The cluster that the member has left in this call.
    pub(super) left_cluster_id: Option<u64>,
    pub(super) awaits_bump: bool,
}

/// Lets the member leave its cluster if `survival` says so, and continues a recovery that a crash has interrupted.
///
/// `stored` is the state after the entry `applied_index`.
pub(super) fn prepare(
    setup: &Setup,
    survival: Survival,
    data_dir: &mut DataDir,
    (wal, log): (&mut Wal, &mut WalContents),
    (stored, applied_index): (&Restored, u64),
) -> Result<Prepared, RecoverError> {
    let survivor_of = |data_dir: &DataDir| data_dir.identity()?.survivor;
    if survivor_of(data_dir).is_some() {
        bump::replace_log(wal, log, (stored, applied_index))?;
    }
    let left_cluster_id = change_cluster(setup.cluster_id, survival, data_dir, wal.last_index())?;
    let Some(survivor) = survivor_of(data_dir) else { return Ok(Prepared::default()) };

    // Ask before the changes of the member list are left out.
    let had_other_voters =
        bump::had_other_voters(setup.member.id, survivor.last_index, log, (stored, applied_index));
    leave_alone(&setup.member, survivor, (&mut *wal, log), (stored, applied_index))?;
    let own_end = survivor.last_index + 1 + changes(&setup.member, stored).len() as u64;
    let has_not_run = applied_index <= survivor.last_index && wal.last_index() == own_end;
    Ok(Prepared { left_cluster_id, awaits_bump: had_other_voters && has_not_run })
}

/// Gives the data directory of a survivor to the new cluster. `last_index` is the last entry of the log.
///
/// Returns the ID of the cluster that the member has left, if it left one now.
fn change_cluster(
    cluster_id: u64,
    Survival { is_survivor, is_forced: is_still_forced }: Survival,
    data_dir: &mut DataDir,
    last_index: u64,
) -> Result<Option<u64>, DataDirError> {
    let identity = data_dir.identity().expect("the data directory was created").clone();
    let left = identity.cluster_id;
    let survivor = match identity.survivor {
        _ if is_survivor => {
            Survivor { first_cluster_id: identity.files_cluster_id(), last_index, is_still_forced }
        }
        Some(known) if known.is_still_forced && !is_still_forced => {
            Survivor { is_still_forced, ..known }
        }
        _ => return Ok(None),
    };
    let survivor = Some(survivor);
    data_dir.change_identity(Identity { cluster_id, survivor, ..identity })?;
    Ok(is_survivor.then_some(left))
}

/// Lets the log of a survivor end with entries that leave this member alone, unless it has them already.
///
/// `stored` has the members after the entry `applied_index`.
fn leave_alone(
    own: &Member,
    survivor: Survivor,
    (wal, log): (&mut Wal, &mut WalContents),
    (stored, applied_index): (&Restored, u64),
) -> Result<(), WalError> {
    let last_index = survivor.last_index;
    let is_left_out = |entry: &&mut Entry| {
        entry.kind == EntryKind::ConfChange
            && (applied_index + 1..=last_index).contains(&entry.index)
    };
    for entry in log.entries.iter_mut().filter(is_left_out) {
        (entry.kind, entry.data) = (EntryKind::Normal, Bytes::new());
    }
    if log.hard_state.commit > last_index {
        return Ok(());
    }
    log.entries.retain(|entry| entry.index <= last_index);
    let term = log.entries.last().map_or(log.snapshot.term, |entry| entry.term).max(1);
    // The empty entry moves the commit index beyond `last_index`, even if no other member is left.
    let empty = (EntryKind::Normal, Bytes::new());
    let changes = changes(own, stored);
    let changes = changes.iter().map(|change| (EntryKind::ConfChange, change.encode()));
    let entries: Vec<Entry> = (last_index + 1..)
        .zip(std::iter::once(empty).chain(changes))
        .map(|(index, (kind, data))| Entry { index, term, kind, data })
        .collect();
    let commit = last_index + entries.len() as u64;
    log.hard_state = HardState { commit, ..log.hard_state };
    wal.append(&entries, Some(&log.hard_state))?;
    wal.sync()?;
    log.entries.extend(entries);
    Ok(())
}

/// Returns the changes after which this member is the only one, and votes.
fn changes(own: &Member, stored: &Restored) -> Vec<ConfChange> {
    let change = |kind, member| ConfChange { id: 0, kind, member };
    let only_id = |id| Member { id, ..Member::default() };
    let mut changes = Vec::new();
    if !stored.machine.members().any(|member| member.id == own.id) {
        // The member has applied no entry yet that adds it.
        let peer_urls = own.peer_urls.clone();
        changes.push(change(ConfChangeKind::AddVoter, Member { peer_urls, ..only_id(own.id) }));
    } else if !stored.meta.conf_state.voters.contains(&own.id) {
        changes.push(change(ConfChangeKind::Promote, only_id(own.id)));
    }
    let others = stored.machine.members().filter(|member| member.id != own.id);
    changes.extend(others.map(|other| change(ConfChangeKind::Remove, only_id(other.id))));
    changes
}

//! Checks of messages from other members, before raft sees them.
//!
//! Raft trusts its messages. It panics on a commit index beyond its log, on a gap between entries, and on an
//! empty proposal. Input from the network must not do that. [`shape`] checks a decoded message by itself.
//! [`range`] compares it with the state of the receiver.

use raft::eraftpb::{self, Entry, EntryType};
use raft::{RawNode, StateRole};

use super::conf_change;
use super::error::{DecodeError, StepError};
use super::log_view::LogView;
use super::message::{MessageKind, kind};

/// The largest accepted term or index. Real ones stay far below, and additions to it cannot overflow.
pub(super) const PLAUSIBLE_MAX: u64 = 1 << 62;

/// Checks that a correct member can send this message.
///
/// # Errors
/// The message contradicts itself or the protocol.
pub(super) fn shape(message: &eraftpb::Message) -> Result<(), DecodeError> {
    let kind = kind(message).ok_or(DecodeError::Kind(message.msg_type))?;
    let numbers = [
        message.term,
        message.log_term,
        message.index,
        message.commit,
        message.commit_term,
        message.reject_hint,
    ];
    let forwarded = matches!(kind, MessageKind::Propose | MessageKind::ReadIndex);
    for (wrong, text) in [
        (message.from == 0 || message.to == 0, "a message without sender or receiver"),
        (numbers.iter().any(|&number| number > PLAUSIBLE_MAX), "an implausible term or index"),
        (forwarded && message.term != 0, "a forwarded message with a term"),
        (!forwarded && message.term == 0, "a message without a term"),
        (message.snapshot.is_some() || message.request_snapshot != 0, "a snapshot"),
    ] {
        if wrong {
            return Err(DecodeError::Field(text));
        }
    }
    match kind {
        MessageKind::Propose => check_proposal(&message.entries),
        MessageKind::Append => check_append(message),
        MessageKind::AppendResponse if message.reject && message.reject_hint > message.index => {
            Err(DecodeError::Field("a rejection that hints at a later entry"))
        }
        MessageKind::ReadIndex | MessageKind::ReadIndexResponse => match &message.entries[..] {
            [request] if !request.data.is_empty() => Ok(()),
            _ => Err(DecodeError::Field("not exactly one read context")),
        },
        _ => Ok(()),
    }
}

fn check_proposal(entries: &[Entry]) -> Result<(), DecodeError> {
    if entries.is_empty() {
        return Err(DecodeError::Field("a proposal without entries"));
    }
    for entry in entries {
        if check_entry_kind(entry)? == EntryType::EntryConfChange {
            conf_change::decode(&entry.data)?;
        }
    }
    Ok(())
}

/// Checks that the entries follow `index` without a gap, and that their terms neither decrease nor exceed the
/// term of the leader.
fn check_append(message: &eraftpb::Message) -> Result<(), DecodeError> {
    if (message.index == 0) != (message.log_term == 0) {
        return Err(DecodeError::Field("an entry without term, or a term without entry"));
    }
    let (mut index, mut term) = (message.index, message.log_term);
    for entry in &message.entries {
        check_entry_kind(entry)?;
        index += 1;
        if entry.index != index {
            return Err(DecodeError::Field("entries with a gap"));
        }
        if entry.term < term.max(1) || entry.term > message.term {
            return Err(DecodeError::Field("an entry of an impossible term"));
        }
        term = entry.term;
    }
    if term > message.term {
        return Err(DecodeError::Field("a leader of an earlier term than its log"));
    }
    Ok(())
}

fn check_entry_kind(entry: &Entry) -> Result<EntryType, DecodeError> {
    match EntryType::try_from(entry.entry_type) {
        Ok(kind @ (EntryType::EntryNormal | EntryType::EntryConfChange)) => Ok(kind),
        _ => Err(DecodeError::EntryKind(entry.entry_type)),
    }
}

/// Checks that the message fits the state of this member.
///
/// # Errors
/// The message is for another member, or it contradicts the log of this member.
pub(super) fn range(message: &eraftpb::Message, node: &RawNode<LogView>) -> Result<(), StepError> {
    let raft = &node.raft;
    if message.to != raft.id {
        return Err(StepError::Misaddressed { to: message.to });
    }
    if message.from == raft.id {
        return Err(StepError::FromMyself);
    }
    if message.term < raft.term {
        return Ok(()); // Old or forwarded: raft does not use its indexes.
    }
    let last_index = raft.raft_log.last_index();
    let within = |index: u64| match index <= last_index {
        true => Ok(()),
        false => Err(StepError::BeyondLog { index, last_index }),
    };
    match kind(message) {
        Some(MessageKind::Heartbeat) => {
            within(message.commit).and_then(|()| check_acknowledged(message, node))
        }
        // On a message of a newer term a leader steps down, and ignores the other fields.
        Some(MessageKind::AppendResponse)
            if message.term == raft.term && raft.state == StateRole::Leader =>
        {
            within(message.index.max(message.commit))
        }
        Some(MessageKind::Append) => check_committed(message, node),
        _ => Ok(()),
    }
}

/// Checks that the entry at a heartbeat's commit index is the entry that this member has acknowledged.
///
/// Raft commits that entry unseen. A rolled-back disk may hold an entry of a former leader there. The commit index is 0
/// until this member has acknowledged entries in the leader's term, and this member syncs the term before that.
fn check_acknowledged(
    message: &eraftpb::Message,
    node: &RawNode<LogView>,
) -> Result<(), StepError> {
    // Term 0 is unknown: the entry was trimmed, or the leader runs release 0.1.
    let terms = [message.commit_term, node.raft.raft_log.term(message.commit).unwrap_or(0)];
    let is_other_entry = !terms.contains(&0) && terms[0] != terms[1];
    // An older copy of a disk has fewer committed entries, never other ones. So here the leader has lost writes.
    if is_other_entry && message.commit <= node.raft.raft_log.committed {
        let [term, committed_term] = terms;
        return Err(StepError::BelowCommitted { index: message.commit, term, committed_term });
    }
    match message.commit > 0 && (message.term > node.raft.term || is_other_entry) {
        true => Err(StepError::Forgotten { index: message.commit }),
        false => Ok(()),
    }
}

/// Checks that a leader has all committed entries. Then its entries from our commit index on have at least
/// the term of our last committed entry.
fn check_committed(message: &eraftpb::Message, node: &RawNode<LogView>) -> Result<(), StepError> {
    let log = &node.raft.raft_log;
    if message.index < log.committed {
        return Ok(()); // Raft responds with its commit index.
    }
    match log.term(log.committed) {
        Ok(committed_term) if message.log_term < committed_term => Err(StepError::BelowCommitted {
            index: message.index,
            term: message.log_term,
            committed_term,
        }),
        _ => Ok(()),
    }
}

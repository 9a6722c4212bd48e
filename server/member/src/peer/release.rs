//! Keeps a member apart from peers that are more than one release older.
//!
//! A rolling upgrade is tested only from the last release. An older member may lack a rule on which this release relies,
//! and could then lose writes without a sign. So no Raft message, question or state passes between the two:
//!
//! | the old member | this member |
//! |---|---|
//! | calls any RPC that has a greeting | refuses that greeting, before it acts on any other field |
//! | accepts this member's greeting | closes the stream, before it sends a message or uses the connection |
//! | sends its state for a repair | drops that state, and keeps asking |
//! | runs release 0.1 | does not greet it, because that release would dial the caller even if the caller is a copy |
//!
//! To Raft, that is a partition, so it loses no data. Both members keep dialing, and connect once one of them restarts
//! with a fitting binary. For the same reason a refusal has no details: those of `admission` would make the old member
//! exit as removed, or as one that has lost its data, and a person or the operator would then delete an intact disk.
//!
//! **The exception.** An only voter needs no peer to serve, so a partition does not stop one whose disk was rolled back.
//! Only the heartbeat or vote request of a peer makes it exit: see `logic/src/replica/only_voter.rs`. So these messages still
//! reach an only voter, whichever side is the old one:
//!
//! - If this member is the only voter, it admits the old peer as a *witness*. `inbound` then tells the owner thread only that
//!   the peer acts as a voter. No message of a witness reaches Raft, and its level, quota and lineage are ignored.
//! - If the old member is the only voter, this member sends it those messages, and no entries. An only voter passes none of
//!   them to Raft. At worst it gets a second voter while such a message is on its way, and the message then counts like one
//!   that was sent before the upgrade.
//!
//! An old peer's own refusal also still counts if it says that this member was removed or has lost its data, because any
//! release knows its own list of members.
//!
//! A newer peer is always accepted. Only the newer release knows which release came before it, and it makes this check.
//!
//! `ListMembers` and `Ping` stay open, because they change nothing. The list of an old member must still keep an empty
//! member or a survivor from forming a second cluster.

use std::fmt;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_proto::quoratepb::{Greeting, ListMembersReply};
use tonic::Status;

/// The version that this member reports to its peers.
pub(super) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The release before [`VERSION`]. A test fails if a new version forgets to raise it.
const OLDEST_PEER: Release = Release { major: 0, minor: 8 };

/// An old peer calls ten times a second.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A version without its patch number. A pre-release counts as its release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Release {
    major: u32,
    minor: u32,
}

impl Release {
    fn parse(version: &str) -> Option<Self> {
        let (major, rest) = version.split_once('.')?;
        let (minor, _patch) = rest.split_once('.')?;
        Some(Self { major: major.parse().ok()?, minor: minor.parse().ok()? })
    }
}

impl fmt::Display for Release {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{}", self.major, self.minor)
    }
}

/// Refuses the member `id` unless its `version` is recent enough. Every release has reported a version that parses.
///
/// The text names both sides, because the old member may log it too.
pub(super) fn check(id: u64, version: &str) -> Result<(), Status> {
    let theirs = match Release::parse(version) {
        Some(release) if release >= OLDEST_PEER => return Ok(()),
        Some(release) => format!("release {release}"),
        None => "an unknown release".to_owned(),
    };
    Err(Status::failed_precondition(format!(
        "member {id:x} runs {theirs}, but members of version {VERSION} work only with release {OLDEST_PEER} or later. \
         Keep all data directories. Restart all older members with version {VERSION}. If no member has had a quorum with \
         that version yet, you may instead put the former binary back, and upgrade by one release at a time"
    )))
}

/// Refuses to greet the member `id` if its list shows release 0.1, the only release without a process ID.
pub(super) fn check_list(id: u64, list: &ListMembersReply) -> Result<(), Status> {
    if list.process_id == 0 { check(id, "0.1.0") } else { Ok(()) }
}

/// Checks the releases of callers, and logs a refusal now and then.
///
/// A member that joins has no list yet and dials no peer, so only this warning tells why it stays empty.
#[derive(Default)]
pub(super) struct CallerGate {
    warned_at: Mutex<Option<Instant>>,
}

impl CallerGate {
    pub(super) fn check(&self, greeting: &Greeting) -> Result<(), Status> {
        check(greeting.from, &greeting.version).inspect_err(|refusal| {
            let mut warned_at = self.warned_at.lock();
            if warned_at.is_none_or(|warned_at| warned_at.elapsed() >= WARNING_INTERVAL) {
                *warned_at = Some(Instant::now());
                tracing::warn!(reason = refusal.message(), "refused a peer of an old release");
            }
        })
    }

    /// Returns whether an old peer has called lately. Each call after the interval renews the warning.
    pub(super) fn is_refusing(&self) -> bool {
        self.warned_at.lock().is_some_and(|warned_at| warned_at.elapsed() < 2 * WARNING_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_peer_is_the_release_before_this_one() {
        let Release { major, minor } = OLDEST_PEER;
        let successors =
            [Release { major, minor: minor + 1 }, Release { major: major + 1, minor: 0 }];
        assert!(successors.contains(&Release::parse(VERSION).unwrap()), "raise `OLDEST_PEER`");
    }

    #[test]
    fn last_release_and_all_later_ones_are_accepted() {
        let last = ["0", "17", "0-rc.1", "1+build.5"].map(|patch| format!("{OLDEST_PEER}.{patch}"));
        let later = [VERSION.to_owned(), format!("{}.100.0", OLDEST_PEER.major), "99.0.0".into()];
        for version in last.iter().chain(&later) {
            assert!(check(1, version).is_ok(), "{version}");
        }
    }

    #[test]
    fn older_and_unknown_releases_are_refused() {
        for (version, named) in [
            ("0.7.99", "release 0.7"),
            ("0.1.0-rc.1", "release 0.1"),
            ("", "an unknown release"),
            ("99", "an unknown release"),
            ("v99.0.0", "an unknown release"),
            ("0.99999999999.0", "an unknown release"),
        ] {
            let refusal = check(0xab, version).unwrap_err();
            let expected = format!("member ab runs {named}, but members of version {VERSION} ");
            assert!(refusal.message().starts_with(&expected), "{refusal}");
        }
    }
}

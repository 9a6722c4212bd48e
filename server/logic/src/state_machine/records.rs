//! The records of the state machine, with their encoding in the log and in the state store.

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::{etcdserverpb as pb, leasepb, membershippb};

use crate::lease::Lease;

/// A member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// Never 0.
    pub id: u64,
    /// Empty until the member has started.
    pub name: String,
    /// The URLs for other members.
    pub peer_urls: Vec<String>,
    /// The URLs for clients. Empty until the member has started.
    pub client_urls: Vec<String>,
    /// The member does not vote.
    pub is_learner: bool,
    /// Identifies the data directory of the member. 0 until the member has started.
    pub incarnation: u64,
}

/// A raised alarm.
///
/// Alarms are ordered by kind, so that every write can quickly check whether any alarm of a kind is raised.
/// As in etcd, clients may raise any number of alarms, even for unknown members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Alarm {
    pub kind: AlarmKind,
    /// The member that has the problem.
    pub member_id: u64,
}

/// The kinds of alarms, with their numbers in the API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AlarmKind {
    /// The store has reached its quota. Writes that add data are refused.
    NoSpace = 1,
    /// The data of the members differs. All operations on keys and leases are refused.
    Corrupt = 2,
}

impl AlarmKind {
    /// Returns the name of the kind in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::NoSpace => "NOSPACE",
            Self::Corrupt => "CORRUPT",
        }
    }
}

impl Member {
    /// Returns the name for people: a peer URL, until the member has published its name.
    pub fn label(&self) -> &str {
        match (&*self.name, self.peer_urls.first()) {
            ("", Some(url)) => url,
            (name, _) => name,
        }
    }

    /// Encodes the member as `membershippb.Member`.
    pub fn encode(&self) -> Bytes {
        membershippb::Member {
            id: self.id,
            raft_attributes: Some(membershippb::RaftAttributes {
                peer_urls: self.peer_urls.clone(),
                is_learner: self.is_learner,
            }),
            member_attributes: Some(membershippb::Attributes {
                name: self.name.clone(),
                client_urls: self.client_urls.clone(),
                incarnation: self.incarnation,
            }),
        }
        .encode_to_vec()
        .into()
    }

    /// Decodes a record. Returns `None` if the data is invalid.
    pub fn decode(data: &[u8]) -> Option<Self> {
        let record = membershippb::Member::decode(data).ok().filter(|record| record.id != 0)?;
        let raft = record.raft_attributes.unwrap_or_default();
        let attributes = record.member_attributes.unwrap_or_default();
        Some(Self {
            id: record.id,
            name: attributes.name,
            peer_urls: raft.peer_urls,
            client_urls: attributes.client_urls,
            is_learner: raft.is_learner,
            incarnation: attributes.incarnation,
        })
    }
}

impl Alarm {
    /// Encodes the alarm as `etcdserverpb.AlarmMember`.
    pub fn encode(&self) -> Bytes {
        pb::AlarmMember { member_id: self.member_id, alarm: self.kind as i32 }
            .encode_to_vec()
            .into()
    }

    /// Decodes a record. Returns `None` if the data is invalid.
    pub fn decode(data: &[u8]) -> Option<Self> {
        let record = pb::AlarmMember::decode(data).ok()?;
        let kind = match record.alarm {
            1 => AlarmKind::NoSpace,
            2 => AlarmKind::Corrupt,
            _ => return None,
        };
        Some(Self { member_id: record.member_id, kind })
    }
}

/// Encodes a lease as `leasepb.Lease`.
pub fn encode_lease(lease: Lease) -> Bytes {
    let Lease { id, ttl_s, remaining_ttl_s, granted_by } = lease;
    let record = leasepb::Lease { id, ttl: ttl_s, remaining_ttl: remaining_ttl_s, granted_by };
    record.encode_to_vec().into()
}

/// Decodes a record. Returns `None` if the data is invalid.
pub(super) fn decode_lease(data: &[u8]) -> Option<Lease> {
    let record = leasepb::Lease::decode(data).ok().filter(|record| record.id != 0)?;
    Some(Lease {
        id: record.id,
        ttl_s: record.ttl,
        remaining_ttl_s: record.remaining_ttl,
        granted_by: record.granted_by,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_decoded_and_invalid_data_is_refused() {
        let member = Member {
            id: 9,
            name: "a".into(),
            peer_urls: vec!["http://localhost:2380".into()],
            client_urls: vec![],
            is_learner: true,
            incarnation: 7,
        };
        assert_eq!(Member::decode(&member.encode()), Some(member));
        let alarm = Alarm { member_id: 9, kind: AlarmKind::Corrupt };
        assert_eq!(Alarm::decode(&alarm.encode()), Some(alarm));
        assert_eq!(Member::decode(b"\xff"), None);
        assert_eq!(Member::decode(b""), None, "a member must have an ID");
        assert_eq!(Alarm::decode(b"\x10\x09"), None);
        let lease = Lease { id: -3, ttl_s: 60, remaining_ttl_s: 7, granted_by: 5 };
        assert_eq!(decode_lease(&encode_lease(lease)), Some(lease));
        assert_eq!(decode_lease(b""), None);
    }
}

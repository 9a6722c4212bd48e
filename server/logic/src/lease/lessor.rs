//! The replicated records of leases.
//!
//! A key belongs to the lease of its newest version, if that has one. The key space reports each change.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;

use crate::mvcc::{Digest, Mutation};

/// The longest time to live in seconds; etcd's `MaxLeaseTTL`.
pub(crate) const TTL_S_MAX: i64 = 9_000_000_000;

/// The size of a lease for the quota.
pub(crate) const LEASE_BYTES: u64 = 64;

/// The record of one lease, without its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Never 0.
    pub id: i64,
    pub ttl_s: i64,
    /// The remaining time at the last checkpoint; 0 if the lease has its full time to live.
    pub remaining_ttl_s: i64,
    /// The ID of the request that granted the lease.
    pub granted_by: u64,
}

impl Lease {
    pub fn grant(&self) -> Grant {
        Grant { id: self.id, request: self.granted_by }
    }
}

/// Identifies one grant of a lease ID. An ID may be granted anew after its lease has ended, and decisions
/// about the old lease must not affect the new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Grant {
    pub id: i64,
    /// The ID of the request that granted the lease.
    pub request: u64,
}

/// Why an entry changes no lease. Every member refuses the same entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeaseError {
    /// There is no such lease. The ID 0 never is one.
    #[error("requested lease not found")]
    NotFound,
    #[error("lease already exists")]
    Exists,
    #[error("too large lease TTL")]
    TtlTooLarge,
}

/// A change by an entry, for the leader's [`Deadlines`](super::Deadlines).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    Granted(Lease),
    /// Holds the ID of the lease.
    Revoked(i64),
    Checkpointed(Lease),
}

/// Counts since the start, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseCounts {
    pub granted: u64,
    /// Includes expired leases.
    pub revoked: u64,
    /// Successful renewals on this member.
    pub renewed: u64,
    /// Revoked leases whose deadline passed on this member.
    pub expired: u64,
}

/// Holds every lease with its keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lessor {
    records: BTreeMap<i64, Record>,
    /// Leases that changed since the last [`Lessor::take_dirty`].
    dirty: BTreeSet<i64>,
    /// Changes since the last [`Lessor::take_changes`], in the order of their entries.
    changes: Vec<LeaseChange>,
    /// The effects since the last [`Lessor::take_digest`].
    digest: Digest,
    granted: u64,
    revoked: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Record {
    ttl_s: i64,
    remaining_ttl_s: i64,
    granted_by: u64,
    keys: BTreeSet<Bytes>,
}

impl Record {
    fn lease(&self, id: i64) -> Lease {
        let &Self { ttl_s, remaining_ttl_s, granted_by, .. } = self;
        Lease { id, ttl_s, remaining_ttl_s, granted_by }
    }
}

impl Lessor {
    /// Adds a lease.
    ///
    /// # Errors
    /// `NotFound` for the ID 0, `TtlTooLarge` above [`TTL_S_MAX`], or `Exists`.
    pub fn grant(&mut self, grant: Grant, ttl_s: i64) -> Result<Lease, LeaseError> {
        let Grant { id, request } = grant;
        if id == 0 {
            return Err(LeaseError::NotFound);
        }
        if ttl_s > TTL_S_MAX {
            return Err(LeaseError::TtlTooLarge);
        }
        if self.records.contains_key(&id) {
            return Err(LeaseError::Exists);
        }
        let lease = Lease { id, ttl_s, remaining_ttl_s: 0, granted_by: request };
        self.restore(lease);
        self.dirty.insert(id);
        self.changes.push(LeaseChange::Granted(lease));
        self.granted += 1;
        Ok(lease)
    }

    /// Removes a lease and returns its keys, ascending. The caller deletes them in the same entry.
    ///
    /// # Errors
    /// `NotFound` if there is no such lease.
    pub fn revoke(&mut self, id: i64) -> Result<BTreeSet<Bytes>, LeaseError> {
        let record = self.records.remove(&id).ok_or(LeaseError::NotFound)?;
        self.dirty.insert(id);
        self.changes.push(LeaseChange::Revoked(id));
        self.digest.add(Mutation::Revocation, &[id], &[]);
        self.revoked += 1;
        Ok(record.keys)
    }

    /// Returns whether the lease of this grant still exists.
    pub(crate) fn is_current(&self, grant: Grant) -> bool {
        self.records.get(&grant.id).is_some_and(|record| record.granted_by == grant.request)
    }

    /// Records the remaining time of a lease; 0 stands for its full time to live.
    ///
    /// Does nothing if the lease has ended, even if its ID was granted anew.
    pub(crate) fn checkpoint(&mut self, grant: Grant, remaining_ttl_s: i64) {
        let Grant { id, request } = grant;
        let meant = |record: &&mut Record| record.granted_by == request;
        let Some(record) = self.records.get_mut(&id).filter(meant) else { return };
        record.remaining_ttl_s = remaining_ttl_s;
        self.dirty.insert(id);
        self.changes.push(LeaseChange::Checkpointed(record.lease(id)));
    }

    /// Moves a key from the lease `old` to the lease `new`; 0 stands for no lease.
    pub(crate) fn reattach(&mut self, key: Bytes, old: i64, new: i64) {
        if let Some(record) = self.records.get_mut(&old) {
            let was_attached = record.keys.remove(&key);
            self.digest.add(Mutation::Detachment, &[old, was_attached.into()], &key);
        }
        self.attach(key, new);
    }

    /// Attaches a key to a lease, if the lease exists.
    pub fn attach(&mut self, key: Bytes, lease: i64) {
        if let Some(record) = self.records.get_mut(&lease) {
            self.digest.add(Mutation::Attachment, &[lease], &key);
            record.keys.insert(key);
        }
    }

    /// Adds a lease from the state store, without its keys.
    pub fn restore(&mut self, lease: Lease) {
        let Lease { id, ttl_s, remaining_ttl_s, granted_by } = lease;
        let record = Record { ttl_s, remaining_ttl_s, granted_by, keys: BTreeSet::new() };
        self.digest.add(Mutation::Grant, &[id, record.ttl_s], &[]);
        self.records.insert(id, record);
    }

    pub fn contains(&self, id: i64) -> bool {
        self.records.contains_key(&id)
    }

    pub fn get(&self, id: i64) -> Option<Lease> {
        self.records.get(&id).map(|record| record.lease(id))
    }

    /// Returns the keys of a lease after `after`, ascending.
    pub fn keys(&self, id: i64, after: &[u8]) -> impl Iterator<Item = &Bytes> {
        let range = (Bound::Excluded(after), Bound::Unbounded);
        self.records
            .get(&id)
            .into_iter()
            .flat_map(move |record| record.keys.range::<[u8], _>(range))
    }

    /// Returns the first key of a lease that is not below `from`.
    pub(crate) fn first_key_from(&self, id: i64, from: &[u8]) -> Option<&Bytes> {
        self.records
            .get(&id)?
            .keys
            .range::<[u8], _>((Bound::Included(from), Bound::Unbounded))
            .next()
    }

    /// Returns all leases, ascending by ID.
    pub fn leases(&self) -> impl Iterator<Item = Lease> {
        self.leases_after(None)
    }

    /// Returns the leases with IDs above `after`, ascending; without `after`, all leases.
    pub(crate) fn leases_after(&self, after: Option<i64>) -> impl Iterator<Item = Lease> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.records.range((from, Bound::Unbounded)).map(|(&id, record)| record.lease(id))
    }

    pub fn len(&self) -> usize {
        self.records.len()
    }

    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Returns the size of all leases for the quota.
    pub fn size_bytes(&self) -> u64 {
        self.records.len() as u64 * LEASE_BYTES
    }

    /// Returns the counts that every member has: granted and revoked leases.
    pub fn counts(&self) -> LeaseCounts {
        LeaseCounts { granted: self.granted, revoked: self.revoked, ..LeaseCounts::default() }
    }

    /// Returns how many leases [`Lessor::take_dirty`] would return.
    pub(crate) fn dirty_count(&self) -> usize {
        self.dirty.len()
    }

    /// Takes the IDs of leases that changed since the last call, each with its record unless it was revoked.
    pub fn take_dirty(&mut self) -> impl Iterator<Item = (i64, Option<Lease>)> {
        std::mem::take(&mut self.dirty).into_iter().map(|id| (id, self.get(id)))
    }

    /// Takes the digest of the grants, revocations and attachments since the last call.
    pub(crate) fn take_digest(&mut self) -> Digest {
        std::mem::take(&mut self.digest)
    }

    /// Takes the changes since the last call, in the order of their entries.
    pub fn take_changes(&mut self) -> Vec<LeaseChange> {
        std::mem::take(&mut self.changes)
    }
}

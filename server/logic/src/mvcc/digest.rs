//! A hash of the effects that an entry had on the state, which members compare to find one that has diverged.
//!
//! The code that changes the state adds each effect, so the digest shows what happened and not what the command asked for.
//! It must have nothing that may differ between intact members: sizes, compression, the progress of compactions, or the
//! remaining time of leases. Members of two releases compare their digests, so a change of what is hashed needs a new
//! question in `peer.proto`.

use super::stable_hash;

/// The kind of an effect. Its number is hashed.
#[derive(Clone, Copy)]
pub(crate) enum Mutation {
    Row = 1,
    Tombstone = 2,
    /// The number by which the live keys have grown.
    LiveKeys = 3,
    Grant = 4,
    Revocation = 5,
    Attachment = 6,
    Detachment = 7,
    /// A changed record of a user or a role.
    AuthRecord = 8,
    /// The number by which the revision of the users and roles has grown.
    AuthRevision = 9,
    Refusal = 10,
}

/// The sum of the hashes of some effects. Their order does not matter, but a repeated effect does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Digest(u64);

impl Digest {
    pub(crate) fn add(&mut self, mutation: Mutation, numbers: &[i64], bytes: &[u8]) {
        let head = [mutation as u64, u64::from(crc32c::crc32c(bytes))];
        let numbers = numbers.iter().map(|number| number.cast_unsigned());
        self.merge(Self(stable_hash(head.into_iter().chain(numbers))));
    }

    pub(crate) fn merge(&mut self, other: Self) {
        self.0 = self.0.wrapping_add(other.0);
    }

    /// Returns the hash of these effects as those of the entry `index`, so that two entries cannot cancel each other out.
    pub(crate) fn of_entry(self, index: u64) -> u64 {
        stable_hash([index, self.0])
    }
}

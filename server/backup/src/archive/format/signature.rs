//! Digests of whole states, which show whether two sources have the same keys and users at a revision.
//!
//! A restored cluster may have the ID of the original, and may repeat one of its revisions byte for byte, for example
//! if a client retries the same put. So equal rows in one revision do not prove that the earlier revisions are equal,
//! and joining two histories there would restore a state that never existed. Equal digests of the whole state do make
//! the join safe, because the same changes lead from both states to the same results.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};

use quorate_logic::auth::{self, AuthStore};
use quorate_logic::mvcc::stored;
use quorate_storage::backup::{Image, ImageError, Records};
use sha2::{Digest as _, Sha256};

use crate::restore::revision_of;

/// A digest that an object of release 0.2 lacks.
pub(crate) const UNKNOWN: u64 = 0;
/// The digest of a store without keys.
const NO_KEYS: u64 = 1;

/// The fingerprint of a revision without known rows: revision 1, or a bumped revision.
pub(crate) const NO_ROWS: u32 = 0;

/// Adds a row to a fingerprint that began as [`NO_ROWS`].
pub(crate) fn extend_fingerprint(fingerprint: u32, stored: &[u8]) -> u32 {
    let with_length = crc32c::crc32c_append(fingerprint, &(stored.len() as u64).to_be_bytes());
    crc32c::crc32c_append(with_length, stored).max(1)
}

/// Identifies the state at a revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Signature {
    /// Covers only the rows of the revision itself.
    pub(crate) fingerprint: u32,
    /// See [`LiveKeys`].
    pub(crate) keys: u64,
    /// See [`users_digest`].
    pub(crate) users: u64,
}

impl Signature {
    /// Returns whether both name one state, or `None` if they have nothing to compare.
    ///
    /// Only objects of release 0.2 are judged by their fingerprints.
    pub(crate) fn matches(self, other: Self) -> Option<bool> {
        if self.keys != UNKNOWN && other.keys != UNKNOWN {
            return Some(self.keys == other.keys && self.users == other.users);
        }
        let has_fingerprints = self.fingerprint != NO_ROWS && other.fingerprint != NO_ROWS;
        has_fingerprints.then_some(self.fingerprint == other.fingerprint)
    }
}

/// Returns the first 8 bytes of the SHA-256 of a row.
fn row_digest(row: &[u8]) -> u64 {
    first_bytes(Sha256::new_with_prefix(row))
}

/// Returns a digest of all users, password hashes and roles.
pub(crate) fn users_digest(users: &AuthStore) -> u64 {
    let mut digest = Sha256::new();
    for (key, value) in auth::BUCKETS.iter().flat_map(|bucket| users.bucket(bucket)) {
        for field in [key, value] {
            digest.update((field.len() as u64).to_be_bytes());
            digest.update(&field);
        }
    }
    first_bytes(digest)
}

fn first_bytes(digest: Sha256) -> u64 {
    u64::from_be_bytes(*digest.finalize().first_chunk().expect("a SHA-256 has 32 bytes"))
}

/// The digest of all keys: 1, plus the [`row_digest`] of the last row of each key, modulo 2^64.
///
/// A sum follows a change without reading the other keys. It costs 20 to 40 bytes of memory per key.
pub struct LiveKeys {
    /// The digests of the rows by the hashes of their keys.
    rows: HashMap<u64, u64>,
    /// Its seed is secret, so clients cannot choose keys that collide.
    hasher: RandomState,
    digest: u64,
}

impl LiveKeys {
    pub(crate) fn new() -> Self {
        Self { rows: HashMap::new(), hasher: RandomState::new(), digest: NO_KEYS }
    }

    pub(crate) fn digest(&self) -> u64 {
        self.digest
    }

    /// Sets the row of a key. `None` deletes the key.
    pub fn set(&mut self, key: &[u8], row: Option<&[u8]>) {
        let key = self.hasher.hash_one(key);
        let new = row.map(row_digest);
        let old = match new {
            Some(digest) => self.rows.insert(key, digest),
            None => self.rows.remove(&key),
        };
        self.digest = self.digest.wrapping_sub(old.unwrap_or(0)).wrapping_add(new.unwrap_or(0));
    }

    /// Returns the keys of a snapshot at a revision that it has not compacted.
    pub(crate) fn of_image(image: &Image, revision: i64) -> Result<Self, ImageError> {
        let mut keys = Self::new();
        let mut records: Records<'_> = image.records("key");
        while let Some((key, row)) = records.next_record()? {
            let row_key = revision_of(image, &key)?;
            if row_key.revision().main > revision {
                break;
            }
            // A restore with `--bump-revision` stores a row without content, to raise the revision. It belongs to no key.
            if !row.is_empty() {
                let corrupt = || image.damaged(format!("row {row_key:?} cannot be read"));
                let key = stored::key(&row).ok_or_else(corrupt)?;
                keys.set(&key, (!row_key.is_tombstone()).then_some(&row));
            }
        }
        Ok(keys)
    }
}

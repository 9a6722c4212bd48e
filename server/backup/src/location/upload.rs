//! Decides what a save to a bucket does after one of its two writes has failed.
//!
//! A save stores its snapshot, and then the manifest. A snapshot without a manifest has no owner, so it stops each
//! automatic start, and keeps its name taken. Yet the save can rarely delete it again, because another save may report
//! that snapshot as its own:
//!
//! 1. The cluster is idle, so two saves under one name download equal bytes. They need not be attempts of one Job.
//! 2. Both upload. The second upload fails, but its save finds exactly its own bytes, as after a lost response.
//! 3. One save stores the manifest, and succeeds. The other fails at the manifest.
//!
//! No read can exclude that, because the manifest may arrive between the read and the deletion. So a save deletes its
//! snapshot only if the bucket permits no manifest at all, in which case no other save can succeed either.
//!
//! The requests come from a [`SnapshotObject`], so that the simulator runs these decisions too.

use bytes::Bytes;

use super::{Manifest, Retries};

const UNDELETED_WARNING: &str =
    "the snapshot stays without an owner; remove it with `quorate snapshot delete`";
const UNDESCRIBED_WARNING: &str = "the snapshot may stay without an owner; if it has no manifest NAME.json, remove it \
                                   with `quorate snapshot delete`";

/// The result of reading the manifest under a snapshot's name.
pub(crate) enum ManifestRead {
    Found(Bytes),
    /// The bucket has confirmed that no such object exists.
    Missing,
    /// The read has failed or was denied, which proves nothing.
    Unknown,
}

impl ManifestRead {
    fn describes(&self, sha256: &[u8]) -> bool {
        let Self::Found(bytes) = self else { return false };
        serde_json::from_slice::<serde_json::Value>(bytes)
            .is_ok_and(|manifest| manifest["sha256"] == hex::encode(sha256))
    }
}

/// The name of a snapshot in a bucket.
pub(crate) trait SnapshotObject {
    /// Returns whether a download proves that the snapshot has this content.
    async fn holds_snapshot(&self, size_bytes: u64, sha256: &[u8]) -> bool;

    async fn read_manifest(&self) -> ManifestRead;

    /// Sends the manifest. Returns whether the bucket has it now.
    async fn resend_manifest(&self, text: &str) -> bool;

    /// Returns whether the snapshot is gone now.
    async fn delete_snapshot(&self) -> bool;

    fn warn(&self, text: &str);
}

/// Returns whether an upload counts as done, although its completion has failed.
///
/// The stored bytes may be this save's own, after a lost response. But another save of the same state has the same
/// bytes. If its manifest exists, that save has won, and this one must not replace the manifest. If this save
/// `has_claimed` the name, the manifest is its own.
pub(crate) async fn is_uploaded(
    object: &impl SnapshotObject,
    size_bytes: u64,
    sha256: &[u8],
    has_claimed: bool,
) -> bool {
    object.holds_snapshot(size_bytes, sha256).await
        && (has_claimed || !object.read_manifest().await.describes(sha256))
}

/// A manifest whose write has failed, after its snapshot was stored.
pub(crate) struct FailedManifest<'a> {
    pub(crate) manifest: &'a Manifest,
    pub(crate) text: &'a str,
    /// The digest of the snapshot.
    pub(crate) sha256: &'a [u8],
    /// Whether the bucket has denied the write. A write-once bucket does so too if the manifest exists already.
    pub(crate) is_denied: bool,
    pub(crate) retries: Retries,
}

impl FailedManifest<'_> {
    /// Tries to leave no snapshot without its owner, and warns if that fails. Returns whether the save has stored its
    /// manifest after all.
    pub(crate) async fn recover(&self, object: &impl SnapshotObject) -> bool {
        let has_owner = self.manifest.provenance.owner.is_some();
        if !has_owner || self.retries == Retries::Recorded {
            return false;
        }
        let stored = object.read_manifest().await;
        if stored.describes(self.sha256) {
            // Another save has succeeded with these bytes.
            return false;
        }
        let is_forbidden = self.is_denied && matches!(stored, ManifestRead::Missing);
        if is_forbidden {
            if !object.delete_snapshot().await {
                object.warn(UNDELETED_WARNING);
            }
            return false;
        }
        let is_stored = object.resend_manifest(self.text).await;
        if !is_stored {
            object.warn(UNDESCRIBED_WARNING);
        }
        is_stored
    }
}

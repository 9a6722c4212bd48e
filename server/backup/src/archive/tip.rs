//! Decides whether a cluster continues the archive.
//!
//! While an archiver has no connection, the cluster may be restored, or its disks rolled back. It can then have the
//! same ID, and even the same last revisions. So each connection begins with a snapshot, and the archiver continues
//! only if that has the archived state at the last archived revision. Otherwise the snapshot is the base of a new
//! timeline.
//!
//! A snapshot that was saved while the archiver was away may go beyond the timeline, and the cluster must have had that
//! state too. Suppose that the timeline ends at revision 2, a save stores revision 5, and the cluster is then rolled
//! back to 3. The cluster still continues the timeline, but the abandoned snapshot has the higher rank and the higher
//! revision, so only clocks could show that the timeline is newer. The archiver begins a new timeline instead.
//!
//! A restore bumps the revision and compacts the history, so the restored cluster has nothing to compare. With its
//! predecessor's ID it would look like a cluster whose compaction has overtaken the archiver, and the predecessor's
//! history would expire. So the archiver looks for the traces of a bump, and records a break.

use std::io::ErrorKind;
use std::sync::Arc;

use quorate_logic::mvcc::{Row, stored};

use super::base::Snapshot;
use super::error::{ArchiveError, usable};
use super::format::{
    ChunkName, Listing, LiveKeys, Names, Note, Reason, Seen, Signature, Span, TimelineId,
    TimelineName, UNKNOWN,
};
use super::model::{Target, is_bump};
use super::point::Point;
use super::store::Archive;
use crate::location::LocationError;

/// The end of the highest timeline that has any object.
#[derive(Clone, Copy, Debug)]
pub struct Tip {
    pub timeline: TimelineName,
    /// The last chunk. For a timeline that ends with a base, it is a name without an object.
    pub chunk: ChunkName,
    /// Its digests are unknown if the end of the timeline cannot be read.
    pub(crate) signature: Signature,
}

/// The state of a saved snapshot.
#[derive(Clone, Copy, Debug)]
struct SavedState {
    revision: i64,
    keys_digest: u64,
}

/// The state of an archive before the archiver takes its snapshot.
#[derive(Debug, Default)]
pub struct Ends {
    tip: Option<Tip>,
    /// The newest saved snapshot of the tip's cluster, if it goes beyond the tip.
    saved: Option<SavedState>,
    seen: Seen,
    /// The last time in the tip's timeline.
    latest_ms: i64,
    /// Whether a timeline above the tip has lost its object.
    has_orphan: bool,
    /// Whether an empty timeline above the tip has recorded a break already. Its archiver may still be running.
    has_recorded_break: bool,
}

/// A member's snapshot, compared with the archive.
pub struct Opening {
    pub cluster: u64,
    pub snapshot: Arc<Snapshot>,
    /// A time at which the snapshot had begun.
    pub time_ms: i64,
    /// The tip, if the cluster had its keys at its revision. The users may have changed since.
    pub continued: Result<Tip, Reason>,
    /// The keys at the tip's revision if the cluster continues it, and otherwise at the snapshot's revision.
    pub keys: LiveKeys,
    pub(crate) users_digest: u64,
    pub(crate) seen: Seen,
    /// The last time that the archive's newest timeline has.
    pub(crate) latest_ms: i64,
}

/// Lists the archive for `save --archive`, before its snapshot begins. Refuses a wrong use of keys.
pub(crate) async fn list_for_save(archive: &Archive) -> Result<Seen, ArchiveError> {
    match archive.check_writer().await {
        // Reading the end shows whether the writer has the archive's key.
        Ok(()) if !archive.keyring.is_empty() => return Ok(Ends::read(archive).await?.seen),
        // The archive may be new, or may only have lost its marker. List it anyway, because this save must rank above
        // any existing objects, and its order note must cover them.
        Ok(()) | Err(ArchiveError::Absent(_)) => {}
        Err(error) => return Err(error),
    }
    match archive.names().await {
        // The first save creates the directory.
        Err(ArchiveError::Location(LocationError::File { error, .. }))
            if error.kind() == ErrorKind::NotFound =>
        {
            Ok(Names::default().seen())
        }
        names => Ok(names?.seen()),
    }
}

/// Returns the newest snapshot that was saved with a quorum since a timeline began, if it lies after `end`.
async fn saved_beyond(
    archive: &Archive,
    listing: &Listing,
    timeline: &TimelineName,
    end: i64,
) -> Result<Option<SavedState>, ArchiveError> {
    let later = listing.bases.iter().filter(|base| {
        let is_later = base.timeline.rank() > timeline.id.rank();
        base.is_saved && base.cluster == timeline.cluster && is_later
    });
    let newest = later.max_by_key(|base| base.timeline);
    let Some(base) = newest.filter(|base| base.identity.revision > end) else {
        return Ok(None);
    };
    // A corrupt link and a link of release 0.2 have no digest of the keys, so the cluster cannot be compared with them.
    let keys_digest = usable(archive.claimed_signature(base).await)?.unwrap_or_default().keys;
    let state = SavedState { revision: base.identity.revision, keys_digest };
    Ok((keys_digest != UNKNOWN).then_some(state))
}

async fn signature_at_end(
    archive: &Archive,
    id: TimelineId,
    name: ChunkName,
    is_stored: bool,
) -> Result<Signature, ArchiveError> {
    if is_stored {
        let Ok(chunk) = usable(archive.chunk(id, name, false).await)? else {
            return Ok(Signature::default());
        };
        let signature = chunk.signature(name.last);
        if signature.keys != UNKNOWN {
            return Ok(signature);
        }
    }
    // The timeline ends with a base, whose name has no digests, or with a chunk of release 0.2, which wrote none.
    // Compute the signature by replaying the archive up to that revision.
    match replayed_signature(archive, id, name.last).await {
        Err(ArchiveError::Refused(_) | ArchiveError::Doubt(_)) => Ok(Signature::default()),
        replayed => Ok(usable(replayed)?.unwrap_or_default()),
    }
}

/// Computes the signature of a revision from the rows.
async fn replayed_signature(
    archive: &Archive,
    timeline: TimelineId,
    revision: i64,
) -> Result<Signature, ArchiveError> {
    let point = Point::find(archive, Target::Revision(revision), Some(timeline)).await?;
    let mut keys = LiveKeys::new();
    let take = |row: Row| {
        if let Some(key) = stored::key(&row.stored).filter(|_| !row.key.is_tombstone()) {
            keys.set(&key, Some(&row.stored));
        }
    };
    let plan = point.replay(take).await?;
    Ok(Signature {
        fingerprint: plan.fingerprint,
        keys: keys.digest(),
        users: plan.base.users_digest,
    })
}

impl Ends {
    /// Reads the end of the archive. The caller takes its snapshot afterwards, so that snapshot has all archived
    /// revisions unless the cluster was rolled back.
    pub async fn read(archive: &Archive) -> Result<Self, ArchiveError> {
        let names = archive.names().await?;
        let listing = &names.listing;
        let mut ends = Self { seen: names.seen(), ..Self::default() };
        for timeline in listing.timelines.iter().rev() {
            let mut bases = listing.bases.clone();
            bases.retain(|base| base.may_belong_to(timeline));
            bases.sort_by_key(|base| base.identity.revision);
            let chunks = &names.chunks[&timeline.id];
            // An archiver that was killed before its first chunk has left only a base.
            let own = bases.iter().filter(|base| !base.is_saved).map(|base| {
                let (last, seen_ms, span) = (base.identity.revision, base.time_ms, Span::default());
                ChunkName { after: last, last, seen_ms, span, writer: 0 }
            });
            let own: Vec<ChunkName> = own.collect();
            ends.latest_ms = chunks.iter().chain(&own).map(ChunkName::latest_ms).max().unwrap_or(0);
            let stored = chunks.iter().copied().max_by_key(ChunkName::reach);
            let Some(chunk) = stored.or(own.last().copied()) else {
                ends.has_recorded_break |= timeline.reason.is_break();
                continue;
            };
            let signature = match stored {
                Some(name) if listing.has(Note::Chunk(timeline.id, name)) => Signature::default(),
                _ => signature_at_end(archive, timeline.id, chunk, stored.is_some()).await?,
            };
            ends.tip = Some(Tip { timeline: *timeline, chunk, signature });
            ends.saved = saved_beyond(archive, listing, timeline, chunk.last).await?;
            break;
        }
        let tip_id = ends.tip.map(|tip| tip.timeline.id);
        for id in listing.orphans.iter().filter(|id| Some(**id) > tip_id) {
            ends.has_orphan |= listing.bases.iter().any(|base| base.timeline == *id)
                || !names.chunks[id].is_empty();
        }
        Ok(ends)
    }

    /// Compares a snapshot of the cluster with the archive. `forced` demands a new timeline.
    pub async fn compare(
        self,
        cluster: u64,
        (snapshot, time_ms): (Arc<Snapshot>, i64),
        forced: Option<Reason>,
    ) -> Result<Opening, ArchiveError> {
        let mut continued = self.comparable_tip(cluster, &snapshot);
        if let (Err(Reason::Compacted), Some(tip)) = (continued, self.tip)
            && (is_bump(tip.chunk.last, snapshot.compacted)
                || snapshot.is_compacted_at_gap().await?)
        {
            continued = Err(Reason::Diverged);
        }
        if let Some(reason) = forced {
            continued = continued.and(Err(reason));
        }
        if continued.is_ok() && self.has_left_saved_state(&snapshot).await? {
            continued = Err(Reason::Diverged);
        }
        let mut proven = None;
        if let Ok(tip) = continued {
            let keys = snapshot.keys(tip.chunk.last).await?;
            // A change of users raises their version. Other users under the same version are another history.
            let has_other_users = snapshot.identity.users == tip.timeline.users
                && snapshot.users_digest != tip.signature.users;
            if keys.digest() != tip.signature.keys || has_other_users {
                continued = Err(Reason::Diverged);
            } else {
                proven = Some(keys);
            }
        }
        let keys = match proven {
            Some(keys) => keys,
            None => snapshot.keys(snapshot.identity.revision).await?,
        };
        // Another archiver has just recorded this break, and its timeline is still empty. Readers take a break as proof
        // that the cluster has left all timelines of lower ranks. A second break would therefore mark the other
        // archiver's timeline as abandoned, although it follows the same cluster and may outlive this one.
        if self.has_recorded_break && continued.is_err_and(Reason::is_break) {
            continued = Err(Reason::Unproven);
        }
        let Self { seen, latest_ms, .. } = self;
        let users_digest = snapshot.users_digest;
        Ok(Opening { cluster, snapshot, time_ms, continued, keys, users_digest, seen, latest_ms })
    }

    /// Whether the cluster was rolled back behind the saved snapshot. `snapshot` has not compacted the tip's revision.
    async fn has_left_saved_state(&self, snapshot: &Arc<Snapshot>) -> Result<bool, ArchiveError> {
        let Some(saved) = self.saved else { return Ok(false) };
        Ok(snapshot.identity.revision < saved.revision
            || snapshot.keys(saved.revision).await?.digest() != saved.keys_digest)
    }

    /// Returns the tip, if only its keys remain to be compared.
    fn comparable_tip(&self, cluster: u64, snapshot: &Snapshot) -> Result<Tip, Reason> {
        let Some(tip) = self.tip else {
            return Err(if self.has_orphan { Reason::Unproven } else { Reason::First });
        };
        let is_rolled_back = snapshot.identity.revision < tip.chunk.last
            || snapshot.identity.users < tip.timeline.users;
        if cluster != tip.timeline.cluster {
            Err(Reason::Cluster)
        } else if is_rolled_back {
            Err(Reason::Diverged)
        } else if snapshot.compacted > tip.chunk.last {
            Err(Reason::Compacted)
        } else if tip.signature.keys == UNKNOWN || self.has_orphan || self.has_recorded_break {
            Err(Reason::Unproven)
        } else {
            Ok(tip)
        }
    }
}

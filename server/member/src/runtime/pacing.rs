//! Decides when background writes are [paced](quorate_storage::paced).
//!
//! Pacing gives the WAL's syncs priority, so the background work takes longer on a busy disk. That is right only while no
//! write waits for the work. Otherwise the work runs at the disk's full speed. A client that waits for a defragmentation or
//! a physical compaction does not end the pacing, because all other clients would pay for its shorter wait.

use std::sync::Arc;

use quorate_storage::paced::Pacer;

/// The zeros of the next segment are paced until the WAL has used this fraction of the room that it had when they began.
///
/// If the WAL runs out of room before the next segment is ready, the owner thread fills a segment itself, sends no heartbeats
/// for seconds, and may lose the leadership. Under a light load the zeros are done long before this limit. A flood reaches it
/// after at most 2 MiB, and leaves the zeros almost all of the time that they would have without pacing.
const PACED_ROOM_DIVISOR: u64 = 32;

/// The pacers of a running member. Only the owner thread switches them.
#[derive(Default)]
pub(super) struct Pacing {
    /// Paces flushes, rewrites and index files.
    store: Arc<Pacer>,
    /// Paces the zeros of the next WAL segment.
    segment: Arc<Pacer>,
    /// The bytes that the WAL may still append before those zeros become urgent.
    paced_room_bytes: u64,
}

impl Pacing {
    pub(super) fn new(store: &Arc<Pacer>) -> Self {
        Self { store: Arc::clone(store), ..Self::default() }
    }

    /// Ends pacing while something waits for the background work, and resumes it afterwards.
    pub(super) fn set_urgent(&mut self, is_urgent: bool) {
        if self.store.is_on() == is_urgent {
            self.store.set_on(!is_urgent);
            self.switch_segment();
        }
    }

    /// Takes the pacer of a new preparation. The WAL has `room_bytes` left until it needs that segment.
    pub(super) fn begin_segment(&mut self, pacer: &Arc<Pacer>, room_bytes: u64) {
        self.segment = Arc::clone(pacer);
        self.paced_room_bytes = room_bytes / PACED_ROOM_DIVISOR;
        self.switch_segment();
    }

    pub(super) fn note_appended(&mut self, bytes: u64) {
        self.paced_room_bytes = self.paced_room_bytes.saturating_sub(bytes);
        self.switch_segment();
    }

    fn switch_segment(&self) {
        self.segment.set_on(self.store.is_on() && self.paced_room_bytes > 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pacing_pauses_while_work_is_urgent() {
        let [store, segment] = [(); 2].map(|()| Arc::<Pacer>::default());
        let mut pacing = Pacing::new(&store);
        pacing.begin_segment(&segment, 64 << 20);
        assert!(!store.is_on() && !segment.is_on(), "a start is not paced");
        for is_urgent in [false, true, false] {
            pacing.set_urgent(is_urgent);
            assert_eq!([store.is_on(), segment.is_on()], [!is_urgent; 2]);
        }
    }

    #[test]
    fn zeros_are_paced_only_while_wal_has_time() {
        const KUBERNETES_BYTES_PER_S: u64 = 70_000;
        for (room_bytes, appended_bytes, is_paced) in [
            (64 << 20, 20 * KUBERNETES_BYTES_PER_S, true),
            (64 << 20, 2 << 20, false),
            // A restarted member may find its segment almost full.
            (1 << 20, KUBERNETES_BYTES_PER_S, false),
        ] {
            let [store, segment] = [(); 2].map(|()| Arc::<Pacer>::default());
            let mut pacing = Pacing::new(&store);
            pacing.set_urgent(false);
            pacing.begin_segment(&segment, room_bytes);
            pacing.note_appended(appended_bytes);
            assert_eq!([store.is_on(), segment.is_on()], [true, is_paced], "{appended_bytes}");
        }
    }
}

//! Notices that the process of a peer has exited, so that its followers need not wait for an election timeout.
//!
//! The kernel closes all sockets of a process that exits. So an exit is reported once the streams in **both** directions
//! have ended, and two dials in a row have failed, or a new process has answered. Any failure counts, because a sidecar
//! accepts a connection before it finds no server. A frozen process or a dead machine closes no socket, and is not noticed.
//!
//! A report is a hint, on which no rule of safety depends. It is wrong if a proxy drops and refuses all connections of a
//! healthy peer, which no member can tell from an exit. Each election restarts short leases, so such a proxy must not cause
//! a series of them. If the same process returns after a report, its next losses are therefore left to the election timeout.
//!
//! The followers rely on that timeout for ten minutes after such a false alarm.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Peer;
use crate::runtime::handle::Handle;

/// The pause before each dial that has to fail. The second pause lets a proxy reload.
const PROBE_PAUSES: [Duration; 2] = [Duration::ZERO, Duration::from_millis(50)];
/// A link that breaks sooner is dialed again at the usual pace, so that a peer that accepts and closes causes no busy loop.
const LINK_TIME_MIN: Duration = Duration::from_millis(100);
/// In a network that loses packets, each dial hangs for a second. Such failures are no sign of an exit.
const PROBE_TIME_MAX: Duration = Duration::from_millis(1800);
/// The time after a wrong report in which no exit of that process is reported.
const DISTRUST_TIME: Duration = Duration::from_secs(600);

/// The connections from and to one peer.
#[derive(Default)]
pub(super) struct ExitDetector {
    inbound_streams: usize,
    /// The last link to the peer.
    link: Option<Link>,
    /// The end of the last flap of the linked process.
    flapped: Option<Instant>,
}

#[derive(Clone, Copy)]
struct Link {
    process_id: u64,
    opened: Instant,
    broken: Option<Instant>,
    failed_dials: usize,
    /// The process has seemed to be gone since the link broke.
    has_vanished: bool,
}

impl ExitDetector {
    /// Notes a new link. Returns whether that shows the exit of the former process.
    fn link_opened(&mut self, process_id: u64, now: Instant) -> bool {
        let link =
            Link { process_id, opened: now, broken: None, failed_dials: 0, has_vanished: false };
        let Some(former) = self.link.replace(link) else { return false };
        if former.process_id != process_id {
            self.flapped = None;
            let is_soon = former.broken.is_some_and(|broken| now - broken <= PROBE_TIME_MAX);
            return is_soon && !former.has_vanished;
        }
        if former.has_vanished {
            self.flapped = Some(now);
        }
        false
    }

    /// Notes that the link has broken, or that a dial has failed. Returns the pause before the next dial, if that is a probe.
    fn attempt_ended(&mut self, now: Instant) -> Option<Duration> {
        let link = self.link.as_mut()?;
        let Some(broken) = link.broken else {
            link.broken = Some(now);
            return (now - link.opened >= LINK_TIME_MIN).then_some(PROBE_PAUSES[0]);
        };
        if now - broken > PROBE_TIME_MAX {
            return None;
        }
        link.failed_dials += 1;
        PROBE_PAUSES.get(link.failed_dials).copied()
    }

    /// Returns whether an exit is to be reported now. That happens once for each link.
    fn take_exit(&mut self, now: Instant) -> bool {
        let Some(link) = &mut self.link else { return false };
        let is_gone = self.inbound_streams == 0 && link.failed_dials >= PROBE_PAUSES.len();
        if !is_gone || std::mem::replace(&mut link.has_vanished, true) {
            return false;
        }
        self.flapped.is_none_or(|flapped| now - flapped >= DISTRUST_TIME)
    }
}

impl Peer {
    pub(super) fn note_link(&self, process_id: u64, handle: &Handle) {
        if self.exit.lock().link_opened(process_id, Instant::now()) {
            handle.queue().report_exit(self.id);
        }
    }

    /// Notes that the link has broken, or that a dial has failed. Returns the pause before the next dial, if that is a probe.
    pub(super) fn note_failure(&self, handle: &Handle) -> Option<Duration> {
        let pause = self.exit.lock().attempt_ended(Instant::now());
        self.report_if_gone(handle);
        pause
    }

    fn report_if_gone(&self, handle: &Handle) {
        if self.exit.lock().take_exit(Instant::now()) {
            handle.queue().report_exit(self.id);
        }
    }
}

/// Counts a stream from a peer until it is dropped.
pub(super) struct InboundStream<'a> {
    peer: Arc<Peer>,
    handle: &'a Handle,
}

impl<'a> InboundStream<'a> {
    pub(super) fn new(peer: Arc<Peer>, handle: &'a Handle) -> Self {
        peer.exit.lock().inbound_streams += 1;
        Self { peer, handle }
    }
}

impl Drop for InboundStream<'_> {
    fn drop(&mut self) {
        self.peer.exit.lock().inbound_streams -= 1;
        self.peer.report_if_gone(self.handle);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn linked(now: Instant) -> ExitDetector {
        let mut detector = ExitDetector::default();
        assert!(!detector.link_opened(1, now));
        detector
    }

    /// Breaks the link, and fails so many dials. Returns the number of reports.
    fn fail(detector: &mut ExitDetector, dials: usize, now: Instant) -> usize {
        let mut fail_once = || {
            detector.attempt_ended(now);
            detector.take_exit(now)
        };
        (0..=dials).filter(|_| fail_once()).count()
    }

    #[test]
    fn exit_needs_both_directions_and_failed_dials() {
        let now = Instant::now();
        assert_eq!(fail(&mut ExitDetector::default(), 9, now), 0, "the peer has never run");
        assert_eq!(fail(&mut linked(now), 1, now), 0);
        assert_eq!(fail(&mut linked(now), 9, now), 1);
        let mut detector = ExitDetector { inbound_streams: 1, ..linked(now) };
        assert_eq!(fail(&mut detector, 9, now), 0);
        detector.inbound_streams = 0;
        assert!(detector.take_exit(now));
    }

    #[test]
    fn quick_restart_is_an_exit() {
        let now = Instant::now();
        for (dials, process_id, is_reported) in [(1, 2, true), (1, 1, false), (2, 2, false)] {
            let mut detector = linked(now);
            fail(&mut detector, dials, now);
            assert_eq!(detector.link_opened(process_id, now), is_reported, "{dials} {process_id}");
        }
    }

    #[test]
    fn flapping_process_is_reported_once() {
        let mut now = Instant::now();
        let mut detector = linked(now);
        let mut outage = |after: Duration, process_id| {
            now += after;
            let reports = fail(&mut detector, 5, now);
            detector.link_opened(process_id, now + SECOND);
            reports
        };
        assert_eq!([0; 4].map(|_| outage(30 * SECOND, 1)), [1, 0, 0, 0]);
        assert_eq!(outage(2 * DISTRUST_TIME, 1), 1);
        assert_eq!([2, 3, 4].map(|id| outage(2 * SECOND, id)), [0, 1, 1], "each process is new");
    }

    #[test]
    fn partition_causes_no_report_and_no_distrust() {
        let now = Instant::now();
        let mut detector = linked(now);
        assert_eq!(fail(&mut detector, 0, now), 0);
        assert_eq!(fail(&mut detector, 9, now + 2 * SECOND), 0);
        detector.link_opened(1, now + 20 * SECOND);
        assert_eq!(fail(&mut detector, 2, now + 21 * SECOND), 1);
    }

    #[test]
    fn short_link_is_not_dialed_at_once() {
        let now = Instant::now();
        assert_eq!(linked(now).attempt_ended(now), None);
        assert_eq!(linked(now).attempt_ended(now + SECOND), Some(Duration::ZERO));
    }
}

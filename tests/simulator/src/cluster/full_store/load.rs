//! The clients that fill the store, and the backups that keep it from shrinking.

use std::sync::Arc;

use bytes::Bytes;
use quorate_logic::mvcc::read::History;
use quorate_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use quorate_seeds::Rng;

use crate::clients::traffic::Traffic;
use crate::cluster::machine::Machine;
use crate::cluster::situations::SECOND_US;
use crate::history::RequestId;
use crate::invariants::Violation;
use crate::member::RunningMember;
use crate::model::Request;

/// The most that a write of [`Kind::Large`] adds to the store.
pub(super) const LARGE_BYTES_MAX: u64 = 2600;
/// The same for [`Kind::Small`].
pub(super) const SMALL_BYTES_MAX: u64 = 450;
const BALLAST_KEY_BYTES: usize = 950;
/// The pause between two writes of [`Kind::Paced`].
const PACE_US: u64 = 400_000;

/// The writes of a client. The rewritten keys are among those of the usual clients and watchers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Large,
    /// Puts with `ignore_value` on the keys of `Large`. The request is small, but its row is large.
    KeptValue,
    Small,
    /// A few bytes.
    Tiny,
    /// A few bytes now and then, as for a Lease object of Kubernetes.
    Paced,
    /// New live data. It has long keys without values, so its tombstones are as large as its puts.
    Ballast,
}

pub(super) struct Load {
    writers: Vec<Writer>,
    backups: Vec<Backup>,
    ballast_keys: u64,
    rng: Rng,
}

/// A client of one member, which sends its next write after the answer to the last one.
struct Writer {
    at: usize,
    kind: Kind,
    /// The write without an answer, and the time at which it was sent.
    open: Option<(RequestId, u64)>,
    next_us: u64,
    longest_wait_us: u64,
}

struct Backup {
    at: usize,
    process_id: u64,
    history: Arc<History>,
    /// The time at which its client takes the next piece.
    next_read_us: u64,
}

impl Load {
    pub(super) fn new(rng: Rng) -> Self {
        Self { writers: Vec::new(), backups: Vec::new(), ballast_keys: 0, rng }
    }

    pub(super) fn add_writers(&mut self, at: usize, kind: Kind, count: usize) {
        let writer = || Writer { at, kind, open: None, next_us: 0, longest_wait_us: 0 };
        self.writers.extend(std::iter::repeat_with(writer).take(count));
    }

    /// Sends no further write. The open ones still get their answers.
    pub(super) fn end_writers(&mut self) {
        self.writers.clear();
    }

    /// Returns the longest time for which a write of the present writers has been without an answer.
    pub(super) fn longest_wait_us(&self, kind: Kind) -> u64 {
        let of_kind = self.writers.iter().filter(|writer| writer.kind == kind);
        of_kind.map(|writer| writer.longest_wait_us).max().unwrap_or(0)
    }

    /// Begins a backup that never finishes. Its client takes a piece each second if it `keeps_reading`.
    pub(super) fn begin_backup(&mut self, at: usize, machine: &Machine, keeps_reading: bool) {
        let Some(process) = &machine.process else { return };
        let history = process.handle.view().history();
        history.name_client("a backup".to_owned());
        let process_id = machine.node.member.caller().process_id;
        let next_read_us = if keeps_reading { 0 } else { u64::MAX };
        self.backups.push(Backup { at, process_id, history, next_read_us });
    }

    /// Returns whether any backup has not been cut off.
    pub(super) fn has_backup(&self) -> bool {
        self.backups.iter().any(|backup| backup.history.is_pinned())
    }

    pub(super) fn end_backups(&mut self) {
        self.backups.clear();
    }

    /// Lets the backups and one of the writers go on.
    pub(super) fn turn(
        &mut self,
        machines: &mut [Machine],
        traffic: &mut Traffic,
        now_us: u64,
    ) -> Result<(), Violation> {
        self.backups.retain_mut(|backup| backup.turn(&machines[backup.at], now_us));
        if self.writers.is_empty() {
            return Ok(());
        }
        let chosen = self.rng.index(self.writers.len());
        let writer = &mut self.writers[chosen];
        let machine = &mut machines[writer.at];
        if !writer.is_due(machine, now_us) {
            return Ok(());
        }
        let Some(process) = machine.process.as_ref().filter(|_| machine.is_ready) else {
            return Ok(());
        };
        let kind = writer.kind;
        let put = Request::Put(self.put(kind));
        let id = traffic.send_request(process, &mut machine.node.calls, put)?;
        traffic.record.trace.line(format_args!("{id} is a {kind:?} write to {}", machine.id()));
        self.writers[chosen].open = Some((id, now_us));
        Ok(())
    }

    fn put(&mut self, kind: Kind) -> PutRequest {
        let (key, value_bytes) = match kind {
            Kind::Large => {
                (self.rng.pick(&["k00", "k01"]).to_string(), self.rng.between(2000, 2500))
            }
            Kind::KeptValue => ("k00".to_owned(), 0),
            Kind::Small => ("k02".to_owned(), self.rng.between(250, 380)),
            Kind::Tiny | Kind::Paced => ("k03".to_owned(), 8),
            Kind::Ballast => {
                self.ballast_keys += 1;
                (format!("b{:0BALLAST_KEY_BYTES$}", self.ballast_keys), 0)
            }
        };
        PutRequest {
            key: key.into(),
            value: self.rng.bytes(value_bytes as usize).into(),
            ignore_value: kind == Kind::KeptValue,
            ..PutRequest::default()
        }
    }
}

/// Returns the deletion of all keys of [`Kind::Ballast`].
pub(super) fn ballast_deletion() -> Request {
    let (key, range_end) = (Bytes::from_static(b"b"), Bytes::from_static(b"c"));
    Request::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
}

impl Writer {
    /// Times the open write. Returns whether the next write follows now.
    fn is_due(&mut self, machine: &Machine, now_us: u64) -> bool {
        if let Some((id, sent_us)) = self.open {
            self.longest_wait_us = self.longest_wait_us.max(now_us - sent_us);
            if machine.node.calls.has_request(id) {
                return false;
            }
            self.open = None;
            // A refusal may come at once, and the client would then send thousands of writes.
            let pace_us = if self.kind == Kind::Paced { PACE_US } else { PACE_US / 8 };
            self.next_us = sent_us + pace_us;
        }
        now_us >= self.next_us
    }
}

impl Backup {
    /// Returns whether the backup goes on.
    fn turn(&mut self, machine: &Machine, now_us: u64) -> bool {
        let is_same_process = machine.node.member.caller().process_id == self.process_id;
        let process = machine.process.as_ref().filter(|_| is_same_process);
        process.is_some_and(|process| now_us < self.next_read_us || self.read(process, now_us))
    }

    fn read(&mut self, process: &RunningMember, now_us: u64) -> bool {
        self.next_read_us = now_us + SECOND_US;
        self.history.read().step(process.handle.rows().as_ref(), &mut Vec::new()).is_ok()
    }
}

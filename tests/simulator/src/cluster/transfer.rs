//! State snapshots on their way to members that lag too far for the log.
//!
//! The seed decides when each part is sent. Meanwhile both members go on, crash, or lose their connection. As in the
//! server, a member sends one state at a time to each other member, and receives one at a time.

use std::fmt::Display;

use quorate_logic::mvcc::read::ReadError;
use quorate_logic::replica::{Capture, Event};
use quorate_member::peer::{self, StateStorage};
use quorate_member::runtime::handle::{Handle, RequestError};
use quorate_storage::data_dir::DataDir;
use quorate_storage::state::{
    ReceiveError, SentForms, SentPart, SentRow, StateReceiver, StateSource,
};

use super::machine::Machine;
use crate::clients::tasks::Tasks;
use crate::coverage::{Coverage, Rare};
use crate::node::Node;
use crate::node::faults::ProcessEnd;
use quorate_seeds::Rng;

pub(super) struct Transfer {
    /// The positions of the two machines.
    pub(super) from: usize,
    pub(super) to: usize,
    stage: Stage,
    /// A later state, to be sent after this one.
    pub(super) next: Option<Box<Capture>>,
}

enum Stage {
    Sending(Box<StateSource>, Box<StateReceiver>),
    /// The receiver decides whether it needs the state.
    Offered(Tasks<(), Result<bool, RequestError>>),
    /// The sender waits until this time before it tries again.
    Failed(u64),
    Done,
}

impl Transfer {
    /// Begins to send a state, unless the receiver `is_busy` with another one.
    pub(super) fn begin(
        (from, to): (usize, usize),
        machines: &[Machine],
        capture: &Capture,
        is_busy: bool,
    ) -> Result<Self, String> {
        let sender = machines[from].process.as_ref().ok_or("the sender has exited")?;
        let process = machines[to].process.as_ref().ok_or("the receiver does not run")?;
        if is_busy {
            return Err("the receiver is busy".to_owned());
        }
        let source = source(&sender.handle, capture);
        let store =
            storage(&machines[to].node, &process.data_dir).receiver(source.head()).map_err(text)?;
        let stage = Stage::Sending(Box::new(source), Box::new(store));
        Ok(Self { from, to, stage, next: None })
    }

    /// Returns an attempt that has failed at `now_us`.
    pub(super) fn failed(
        (from, to): (usize, usize),
        machines: &mut [Machine],
        now_us: u64,
    ) -> Self {
        let pause = machines[from].retry_pauses.entry(to).or_default().after_failure();
        Self { from, to, stage: Stage::Failed(now_us + pause.as_micros() as u64), next: None }
    }

    /// Returns whether the receiver can take no other state.
    pub(super) fn occupies(&self, to: usize) -> bool {
        self.to == to && matches!(self.stage, Stage::Sending(..) | Stage::Offered(_))
    }

    /// Ends the attempt: the receiver starts again with the state, or has exited for another reason.
    pub(super) fn receiver_exited(
        &mut self,
        end: ProcessEnd,
        machines: &mut [Machine],
        now_us: u64,
    ) {
        self.stage = match end {
            ProcessEnd::StateReceived => Stage::Done,
            _ => Self::failed((self.from, self.to), machines, now_us).stage,
        };
    }

    /// Returns whether the attempt has ended, and the pause after it.
    pub(super) fn has_ended(&self, now_us: u64) -> bool {
        match self.stage {
            Stage::Done => true,
            Stage::Failed(until_us) => until_us <= now_us,
            Stage::Sending(..) | Stage::Offered(_) => false,
        }
    }

    /// Takes a step. After an error, the attempt has failed.
    pub(super) fn step(
        &mut self,
        machines: &mut [Machine],
        coverage: &mut Coverage,
        rng: &mut Rng,
    ) -> Result<(), String> {
        match &mut self.stage {
            Stage::Sending(source, store) => {
                let [sender, receiver] =
                    machines.get_disjoint_mut([self.from, self.to]).map_err(text)?;
                let process = receiver.process.as_ref().ok_or("the receiver has exited")?;
                if let Some(part) = next_part(source, sender, coverage)? {
                    return store.receive(part).inspect_err(assert_intact).map_err(text);
                }
                let (handle, head) = (process.handle.clone(), source.head().clone());
                let answer = async move { peer::offer(&handle, &head).await };
                let mut offer = Tasks::default();
                offer.push((), Box::pin(answer));
                let sent = std::mem::replace(&mut self.stage, Stage::Offered(offer));
                if let Stage::Sending(_, store) = sent {
                    store.finish().map_err(text)?;
                    receiver.node.state_received();
                }
                Ok(())
            }
            Stage::Offered(offer) => {
                let Some(((), answer)) = offer.poll_one(rng) else { return Ok(()) };
                self.stage = Stage::Done;
                let receiver = &machines[self.to];
                let Some(process) = &receiver.process else { return Ok(()) };
                if answer.map_err(text)? {
                    return Ok(());
                }
                coverage.reach(Rare::StateNotNeeded);
                storage(&receiver.node, &process.data_dir).discard().map_err(text)
            }
            Stage::Failed(_) | Stage::Done => Ok(()),
        }
    }

    /// Tells the sender that the attempt has ended.
    pub(super) fn report(&self, machines: &mut [Machine]) {
        if matches!(self.stage, Stage::Done) {
            machines[self.from].retry_pauses.remove(&self.to);
        }
        if let Some(process) = &machines[self.from].process {
            process.handle.queue().push_event(Event::StateSent { to: machines[self.to].id() });
        }
    }
}

pub(super) fn storage(node: &Node, data_dir: &DataDir) -> StateStorage {
    StateStorage::new(&node.disk().shared(), data_dir).with_compression(node.member.compression())
}

/// Begins to read a state. A quarter of the states have only plain rows, as for a receiver of release 0.8.
pub(super) fn source(sender: &Handle, capture: &Capture) -> StateSource {
    let Capture { history, inventory, origin } = capture;
    let is_plain = inventory.applied_index.is_multiple_of(4);
    let forms = if is_plain { SentForms::Plain } else { SentForms::AsStored };
    StateSource::new(history, inventory, origin.clone(), sender.rows().clone(), forms)
}

/// Reads the next part of a state, and reports damage as the server does.
pub(super) fn next_part(
    source: &mut StateSource,
    sender: &Machine,
    coverage: &mut Coverage,
) -> Result<Option<SentPart>, String> {
    let part = source.next_part();
    let is_compressed = |row: &SentRow| matches!(row, SentRow::Compressed { .. });
    if matches!(&part, Ok(Some(part)) if part.rows.iter().any(is_compressed)) {
        coverage.reach(Rare::CompressedRowSent);
    }
    if let (Err(ReadError::Rows(error)), Some(process)) = (&part, &sender.process) {
        process.handle.report_read_error(error);
    }
    part.map_err(text)
}

/// The simulated links change no bytes, so a corrupt row in a state means that its sender has failed to notice damage.
pub(super) fn assert_intact(error: &ReceiveError) {
    assert!(!matches!(error, ReceiveError::CorruptRow(_)), "{error}");
}

fn text(error: impl Display) -> String {
    error.to_string()
}

//! The simulated network between members.
//!
//! Each packet arrives after a delay of its own, so packets overtake each other. The seed decides the delays and which
//! packets are lost. A link can be cut in one direction: then it loses everything. A link can also stall, as a TCP
//! connection does: it holds its packets, and later releases them in order, a few at a time.
//!
//! ```text
//! member 1 -> Port -> packets, each with the time of its arrival -> the scenario -> queue of member 2
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_logic::consensus::{Message, MessageKind};
use quorate_logic::state_machine::{Lineage, Member};
use quorate_member::runtime::handle::{
    Answer, Asked, Capture, Handle, PeerNetwork, Question, RequestError,
};
use tokio::sync::oneshot;

use super::fs::Latency;
use quorate_seeds::{MILLION, Rng};

const SLOW_US_MAX: u64 = 3_000_000;
/// The longest time in which a stalled link releases nothing.
pub(crate) const STALL_US_MAX: u64 = 3_000_000;
/// The longest pause before each burst of a stalled link.
const BURST_PAUSE_US_MAX: u64 = 300_000;
/// The bursts of a stalled link. The last burst releases all packets.
const BURSTS: u64 = 4;
/// Any other burst releases the packets that arrived within at most this time.
const BURST_SPAN_US_MAX: u64 = 1_200_000;
/// The longest time that a packet takes.
pub(crate) const DELAY_US_MAX: u64 = SLOW_US_MAX + STALL_US_MAX + BURSTS * BURST_PAUSE_US_MAX;

/// The network of one run. Clones share it.
#[derive(Clone)]
pub(crate) struct Network {
    state: Arc<Mutex<State>>,
}

/// How good all links are.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Quality {
    pub(crate) delay_us_max: u64,
    /// The packets that take up to [`SLOW_US_MAX`], in parts of a million.
    pub(crate) slow: u64,
    /// The packets that are lost, in parts of a million.
    pub(crate) loss: u64,
}

struct State {
    rng: Rng,
    now_us: u64,
    quality: Quality,
    /// Links that lose everything, by sender and receiver.
    cut: BTreeSet<(u64, u64)>,
    /// Packets by the time of their arrival and a number that makes the key unique.
    packets: BTreeMap<(u64, u64), Packet>,
    packets_total: u64,
    heartbeats_total: u64,
    /// Stalled links, by sender and receiver.
    stalls: BTreeMap<(u64, u64), Stall>,
    /// Packets that stalled links have released.
    released: VecDeque<Packet>,
    /// The commands that followers have put on a link that was not cut.
    forwarded: Vec<Bytes>,
    /// The newest lineage of each process, by the IDs of member and process.
    lineages: BTreeMap<(u64, u64), Lineage>,
}

struct Stall {
    /// Each packet with the time of its arrival.
    held: VecDeque<(u64, Packet)>,
    next_burst_us: u64,
    bursts_left: u64,
}

/// A process as it introduces itself to other members.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Caller {
    pub(crate) id: u64,
    /// Identifies the data on the disk.
    pub(crate) incarnation: u64,
    pub(crate) process_id: u64,
}

pub(crate) struct Packet {
    pub(crate) from: Caller,
    pub(crate) to: u64,
    pub(crate) content: Content,
}

pub(crate) enum Content {
    Raft(Box<Message>),
    Question(Question, Reply),
    Answer(Result<Answer, RequestError>, Reply),
    /// The state of the sender, which the scenario sends in parts.
    State(Box<Capture>),
    /// The sender's connections have ended, as after an exit of its process.
    Exit,
}

impl fmt::Display for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Raft(message) => {
                let (kind, term, bytes) = (message.kind(), message.term(), message.encoded_len());
                write!(f, "{kind:?}, term {term}, {bytes} bytes")
            }
            Self::Question(question, _) => write!(f, "{question:?}"),
            Self::Answer(Ok(Answer::Digests(report)), _) => {
                write!(f, "the digests up to entry {:?}", report.sums.keys().last())
            }
            Self::Answer(answer, _) => write!(f, "{answer:?}"),
            Self::Exit => write!(f, "an exit"),
            Self::State(capture) => {
                write!(f, "the state after entry {}", capture.inventory.applied_index)
            }
        }
    }
}

/// Where the answer to a question goes. If it is dropped, the question was lost.
pub(crate) type Reply = oneshot::Sender<Result<Answer, RequestError>>;

impl Network {
    pub(crate) fn new(quality: Quality, rng: Rng) -> Self {
        let state = State {
            rng,
            now_us: 0,
            quality,
            cut: BTreeSet::new(),
            packets: BTreeMap::new(),
            packets_total: 0,
            heartbeats_total: 0,
            stalls: BTreeMap::new(),
            released: VecDeque::new(),
            forwarded: Vec::new(),
            lineages: BTreeMap::new(),
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Returns a network that loses everything, for a member without peers.
    pub(crate) fn none() -> Self {
        Self::new(Quality { delay_us_max: 0, slow: 0, loss: MILLION }, Rng::new(0))
    }

    /// Returns the network as one process sees it. Raft messages leave once the syncs before them have ended.
    pub(crate) fn port(&self, from: Caller, disk: Arc<Latency>) -> Arc<dyn PeerNetwork> {
        Arc::new(Port { from, network: self.clone(), disk })
    }

    pub(crate) fn quality(&self) -> Quality {
        self.state.lock().quality
    }

    pub(crate) fn set_quality(&self, quality: Quality) {
        self.state.lock().quality = quality;
    }

    /// Cuts the link in one direction.
    pub(crate) fn cut(&self, from: u64, to: u64) {
        self.state.lock().cut.insert((from, to));
    }

    /// Lets a link hold its packets for `stalled_us`, unless the link is stalled already.
    pub(crate) fn stall(&self, from: u64, to: u64, stalled_us: u64) {
        let state = &mut *self.state.lock();
        state.stalls.entry((from, to)).or_insert_with(|| Stall {
            held: VecDeque::new(),
            next_burst_us: state.now_us + stalled_us + burst_pause_us(&mut state.rng),
            bursts_left: BURSTS,
        });
    }

    /// Returns whether a follower has sent a command that contains `text`, in a packet that could arrive.
    pub(crate) fn has_forwarded(&self, text: &str) -> bool {
        let has_text =
            |command: &Bytes| command.windows(text.len()).any(|part| part == text.as_bytes());
        self.state.lock().forwarded.iter().rev().any(has_text)
    }

    /// Gives `receiver` the lineage that precedes a Raft message of `from`.
    pub(crate) fn pass_lineage(&self, from: Caller, receiver: &Handle) {
        let lineage = self.state.lock().lineages.get(&(from.id, from.process_id)).cloned();
        receiver.take_lineage(from.id, from.process_id, lineage);
    }

    pub(crate) fn has_stalls(&self) -> bool {
        !self.state.lock().stalls.is_empty()
    }

    /// Returns the number of packets that were sent, and the number of heartbeats.
    pub(crate) fn sent_totals(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.packets_total, state.heartbeats_total)
    }

    /// Repairs all cut links. Stalls end by themselves.
    pub(crate) fn repair(&self) {
        self.state.lock().cut.clear();
    }

    pub(crate) fn pass(&self, elapsed_us: u64) {
        let State { now_us, stalls, released, rng, .. } = &mut *self.state.lock();
        *now_us += elapsed_us;
        stalls.retain(|_, Stall { held, next_burst_us, bursts_left }| {
            if next_burst_us <= now_us {
                *bursts_left -= 1;
                *next_burst_us += burst_pause_us(rng);
                let until_us =
                    held.front().map_or(0, |first| first.0) + rng.below(BURST_SPAN_US_MAX);
                let count =
                    held.partition_point(|(at_us, _)| *bursts_left == 0 || *at_us <= until_us);
                released.extend(held.drain(..count).map(|(_, packet)| packet));
            }
            *bursts_left > 0
        });
    }

    /// Takes the packet that has arrived first.
    pub(crate) fn take_arrived(&self) -> Option<Packet> {
        let mut state = self.state.lock();
        let now_us = state.now_us;
        if let Some(packet) = state.released.pop_front() {
            return Some(packet);
        }
        loop {
            let packet =
                state.packets.first_entry().filter(|first| first.key().0 <= now_us)?.remove();
            match state.stalls.get_mut(&(packet.from.id, packet.to)) {
                Some(stall) => stall.held.push_back((now_us, packet)),
                None => return Some(packet),
            }
        }
    }

    /// Sends a packet. Returns whether it will arrive.
    pub(crate) fn send(&self, packet: Packet) -> bool {
        self.send_after(packet, 0)
    }

    /// Lets a member notice that the connections of `from` have ended. It first tries to connect again.
    pub(crate) fn report_exit(&self, from: Caller, to: u64) {
        const REDIAL_US: u64 = 50_000;
        self.send_after(Packet { from, to, content: Content::Exit }, REDIAL_US);
    }

    fn send_after(&self, packet: Packet, wait_us: u64) -> bool {
        let mut state = self.state.lock();
        let loss = state.quality.loss;
        if state.cut.contains(&(packet.from.id, packet.to)) || state.rng.per_million(loss) {
            return false;
        }
        drop(state);
        self.insert(packet, wait_us);
        true
    }

    fn insert(&self, packet: Packet, wait_us: u64) {
        let mut state = self.state.lock();
        let Quality { delay_us_max, slow, .. } = state.quality;
        let delay_us_max = if state.rng.per_million(slow) { SLOW_US_MAX } else { delay_us_max };
        let arrival_us = state.now_us + wait_us + state.rng.below(delay_us_max);
        state.packets_total += 1;
        let number = state.packets_total;
        state.packets.insert((arrival_us, number), packet);
    }

    /// Returns whether the link loses everything.
    pub(crate) fn is_cut(&self, from: u64, to: u64) -> bool {
        self.state.lock().cut.contains(&(from, to))
    }
}

fn burst_pause_us(rng: &mut Rng) -> u64 {
    rng.between(BURST_PAUSE_US_MAX / 3, BURST_PAUSE_US_MAX - 1)
}

/// The network as one member sees it.
struct Port {
    from: Caller,
    network: Network,
    disk: Arc<Latency>,
}

impl Port {
    fn packet(&self, to: u64, content: Content) -> Packet {
        Packet { from: self.from, to, content }
    }
}

impl PeerNetwork for Port {
    fn send(&self, messages: Vec<Message>) -> Vec<u64> {
        let mut lost = BTreeSet::new();
        for message in messages {
            let to = message.to();
            self.network.state.lock().heartbeats_total +=
                u64::from(message.kind() == MessageKind::Heartbeat);
            // The receiver checks messages, which come from another process.
            let message = Message::decode(message.encode()).expect("members understand each other");
            let commands = Vec::from_iter(message.forwarded_commands());
            let content = Content::Raft(Box::new(message));
            if self.network.send_after(self.packet(to, content), self.disk.owed_us()) {
                self.network.state.lock().forwarded.extend(commands);
            } else {
                lost.insert(to);
            }
        }
        // A sender learns of a lost connection, but not always of a lost packet.
        lost.into_iter().filter(|_| self.network.state.lock().rng.percent(50)).collect()
    }

    fn ask(&self, member_id: u64, question: Question) -> Asked {
        let (reply, answer) = oneshot::channel();
        let content = Content::Question(question, reply);
        self.network.send(self.packet(member_id, content));
        Box::pin(async move { answer.await.unwrap_or(Err(RequestError::Timeout)) })
    }

    fn send_state(&self, to: u64, capture: Capture) {
        let content = Content::State(Box::new(capture));
        self.network.insert(self.packet(to, content), 0);
    }

    fn set_members(&self, _: &[Member]) {}

    fn set_lineage(&self, lineage: Lineage) {
        self.network.state.lock().lineages.insert((self.from.id, self.from.process_id), lineage);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn question(from: u64, to: u64) -> Packet {
        let content = Content::Question(Question::Renew { lease: 1 }, oneshot::channel().0);
        Packet { from: Caller { id: from, incarnation: 1, process_id: 1 }, to, content }
    }

    #[test]
    fn packets_arrive_in_time_unless_link_is_cut() {
        let network = Network::new(Quality { delay_us_max: 100, slow: 0, loss: 0 }, Rng::new(1));
        network.cut(1, 2);
        assert!(!network.send(question(1, 2)) && network.send(question(2, 1)));
        network.repair();
        assert!((0..50).all(|_| network.send(question(1, 2))));
        let arrived = || std::iter::from_fn(|| network.take_arrived()).count();
        network.pass(50);
        let early = arrived();
        network.pass(50);
        assert!(early > 0 && early < 51 && early + arrived() == 51, "{early}");
    }

    #[test]
    fn stalled_link_delays_but_loses_nothing() {
        let network = Network::new(Quality { delay_us_max: 0, slow: 0, loss: 0 }, Rng::new(1));
        network.stall(1, 2, 1000);
        assert!((0..50).all(|_| network.send(question(1, 2))) && network.send(question(2, 1)));
        let arrived_after = |elapsed_us| {
            network.pass(elapsed_us);
            std::iter::from_fn(|| network.take_arrived()).count()
        };
        assert_eq!(arrived_after(999), 1);
        let later: usize = (0..BURSTS).map(|_| arrived_after(BURST_PAUSE_US_MAX)).sum();
        assert_eq!((later, network.has_stalls()), (50, false));
    }

    #[test]
    fn asker_learns_that_question_was_lost() {
        let mut asked = Network::none()
            .port(question(1, 2).from, Arc::default())
            .ask(2, Question::Renew { lease: 1 });
        let context = &mut std::task::Context::from_waker(std::task::Waker::noop());
        let lost = std::task::Poll::Ready(Err(RequestError::Timeout));
        assert_eq!(asked.as_mut().poll(context), lost);
    }
}

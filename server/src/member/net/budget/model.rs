//! A seeded model of clients that watch, list and write, and that read at random speeds, stop and resume.
//!
//! The model keeps its own count of the memory that responses really take, and expects three things of the budget:
//!
//! - That memory stays within the limit.
//! - No client is closed unless it has lately been below the speed that the manual promises to be enough.
//! - Each client that is not closed gets all of its responses.
//!
//! A client follows the steps of `turn` and `outflow`, and its socket follows those of the kernel.

use std::collections::{HashSet, VecDeque};

use fastrand::Rng;
use tokio::sync::oneshot::Receiver;

use super::*;
use crate::member::fair::Client as Sender;

const STEP_MS: u64 = 100;
const DEADLINE_MS: u64 = 3_600_000;
const ENOUGH_BYTES_PER_SECOND: usize = 32_000;
/// A client that has resumed may still be closed until its socket has shown that.
const RESUMED_MS: u64 = 5_000;
const CONNECTION_BYTES: usize = 31 << 10;
const PIECE_BYTES: usize = 256 << 10;
/// The kernel takes so many unsent bytes, and the write buffers before a full socket take the rest.
const SOCKET_BYTES: usize = 256 << 10;
const BLOCKED_BYTES: usize = 144 << 10;

/// Bytes that are read and encoded at once.
#[derive(Clone, Copy)]
struct Piece {
    bytes: usize,
    /// Set for an event, whose value all watchers share.
    event: Option<usize>,
}

/// A turn that may not have begun.
struct Wait {
    number: u64,
    granted: Option<Receiver<()>>,
}

struct Sending {
    piece: Piece,
    turn: Option<u64>,
    /// The bytes that hyper has not got.
    unsent_bytes: usize,
}

/// Bytes in hyper. They keep their piece in memory.
struct Slice {
    bytes: usize,
    turn: Option<u64>,
    is_last: bool,
}

/// The way in which a client reads its socket.
struct Reader {
    bytes_per_second: usize,
    /// The client's window opens only after it has read so many bytes.
    window_step_bytes: usize,
    read_bytes: usize,
    /// The times at which the client stops reading, and resumes.
    pause: std::ops::Range<u64>,
}

struct Client {
    id: u64,
    flags: Arc<Flags>,
    held: Amount,
    is_watcher: bool,
    reader: Reader,
    unread: VecDeque<Piece>,
    wait: Option<Wait>,
    sending: Option<Sending>,
    slice: Option<Slice>,
    socket_bytes: usize,
    /// A request that the member holds for one step.
    request_bytes: usize,
}

struct Model {
    budget: Budget,
    clients: Vec<Client>,
    random: Rng,
    /// False for a member that hands out memory first, and chooses a victim afterwards.
    takes_turns: bool,
    now_ms: u64,
}

impl Client {
    fn new(budget: &mut Budget, random: &mut Rng) -> Self {
        let flags = Arc::new(Flags::default());
        flags.has_credential.store(random.bool(), Relaxed);
        let bytes_per_second = match random.u8(0..10) {
            0 => random.usize(100..10_000),
            1..4 => ENOUGH_BYTES_PER_SECOND,
            _ => ENOUGH_BYTES_PER_SECOND << random.u32(1..9),
        };
        let stops_ms = random.u64(0..10_000);
        let pause_ms = if random.u8(0..3) == 0 { random.u64(1000..600_000) } else { 0 };
        Self {
            id: budget.open(Arc::clone(&flags), oneshot::channel().0),
            flags,
            held: Amount::default(),
            is_watcher: random.bool(),
            reader: Reader {
                bytes_per_second,
                window_step_bytes: 1 << random.u32(10..18),
                read_bytes: 0,
                pause: stops_ms..stops_ms + pause_ms,
            },
            unread: VecDeque::new(),
            wait: None,
            sending: None,
            slice: None,
            socket_bytes: 0,
            request_bytes: 0,
        }
    }

    fn may_be_closed(&self, now_ms: u64) -> bool {
        let has_paused = !self.reader.pause.is_empty()
            && (self.reader.pause.start..self.reader.pause.end + RESUMED_MS).contains(&now_ms);
        has_paused || self.reader.bytes_per_second < ENOUGH_BYTES_PER_SECOND
    }

    fn is_done(&self) -> bool {
        self.unread.is_empty() && self.sending.is_none() && self.socket_bytes == 0
    }

    /// Returns the number of a turn once it has begun.
    fn poll_turn(&mut self, budget: &mut Budget, pool: Pool, bytes: usize) -> Option<u64> {
        if self.wait.is_none() {
            let sender = Sender { user: 0, connection: self.id };
            self.wait = match budget.request_turn(self.id, sender, pool, bytes) {
                Admission::Granted(number) => Some(Wait { number, granted: None }),
                Admission::Queued(number, granted) => Some(Wait { number, granted: Some(granted) }),
                Admission::Later => None,
            };
        }
        let has_begun = |wait: &mut Wait| {
            wait.granted.as_mut().is_none_or(|granted| granted.try_recv().is_ok())
        };
        self.wait.take_if(has_begun).map(|wait| wait.number)
    }

    /// Reads and encodes the next piece, if it may.
    fn produce(&mut self, budget: &mut Budget, takes_turns: bool) -> Option<Sending> {
        let piece = *self.unread.front()?;
        let needs_turn = piece.bytes > budget.pressure.small_bytes() || self.wait.is_some();
        let turn = match takes_turns && needs_turn {
            true => Some(self.poll_turn(budget, Pool::Read, piece.bytes)?),
            false => None,
        };
        if let Some((turn, address)) = turn.zip(piece.event) {
            budget.fit_turn(self.id, turn, 0, vec![SharedValue { address, bytes: piece.bytes }]);
        }
        self.unread.pop_front();
        Some(Sending { piece, turn, unsent_bytes: piece.bytes })
    }

    /// Passes the next slice to hyper, if it may.
    fn hand_over(&mut self, budget: &mut Budget, takes_turns: bool) -> Option<Slice> {
        let is_held_back = budget.pressure.is_tight(Pool::Send)
            && budget.pressure.is_backed_up(self.socket_bytes, self.socket_bytes);
        if takes_turns && is_held_back && self.wait.is_none() {
            return None;
        }
        if self.sending.is_none() {
            self.sending = self.produce(budget, takes_turns);
        }
        let mut bytes = self.sending.as_ref()?.unsent_bytes;
        let mut turn = None;
        if self.sending.as_ref()?.turn.is_some() {
            // A slice that has had to wait is small, even if the pool is no longer tight.
            let has_waited = self.wait.is_some();
            bytes =
                bytes.min(if has_waited { BACKLOG_BYTES } else { budget.pressure.slice_bytes() });
            turn = Some(self.poll_turn(budget, Pool::Send, bytes)?);
        }
        let sending = self.sending.as_mut()?;
        sending.unsent_bytes -= bytes;
        Some(Slice { bytes, turn, is_last: sending.unsent_bytes == 0 })
    }

    /// Moves bytes to the socket until the socket or the budget takes no more.
    fn send(&mut self, budget: &mut Budget, takes_turns: bool) {
        while !self.flags.is_evicted.load(Relaxed) {
            if self.slice.is_none() {
                self.slice = self.hand_over(budget, takes_turns);
            }
            let Some(slice) = &mut self.slice else { return };
            let written_bytes = slice.bytes.min(SOCKET_BYTES - self.socket_bytes);
            slice.bytes -= written_bytes;
            self.socket_bytes += written_bytes;
            let Some(sent) = self.slice.take_if(|slice| slice.bytes == 0) else { return };
            let piece_turn = self.sending.take_if(|_| sent.is_last).and_then(|piece| piece.turn);
            sent.turn.into_iter().for_each(|turn| budget.end_turn(self.id, Pool::Send, turn));
            piece_turn.into_iter().for_each(|turn| budget.end_turn(self.id, Pool::Read, turn));
            self.report(budget);
        }
    }

    fn read(&mut self, now_ms: u64) {
        if self.reader.pause.contains(&now_ms) {
            return;
        }
        self.reader.read_bytes += self.reader.bytes_per_second * STEP_MS as usize / 1000;
        if self.reader.read_bytes >= self.reader.window_step_bytes.min(self.socket_bytes.max(1) * 8)
        {
            let taken_bytes = self.reader.read_bytes.min(self.socket_bytes);
            self.socket_bytes -= taken_bytes;
            self.reader.read_bytes =
                (self.reader.read_bytes - taken_bytes).min(self.reader.window_step_bytes);
            self.flags.taken_bytes.fetch_add(taken_bytes as u64, Relaxed);
        }
    }

    fn buffered_bytes(&self) -> usize {
        self.socket_bytes + if self.slice.is_some() { BLOCKED_BYTES } else { 0 }
    }

    fn report(&mut self, budget: &mut Budget) {
        let without_turn = self.sending.as_ref().filter(|sending| sending.turn.is_none());
        let amount = Amount {
            bytes: CONNECTION_BYTES
                + self.request_bytes
                + without_turn.map_or(0, |sending| sending.piece.bytes),
            socket_bytes: self.buffered_bytes(),
            requests: 1,
            calls: 0,
            pieces: self.slice.iter().count(),
        };
        self.flags.has_backlog.store(self.socket_bytes > 0, Relaxed);
        let old = std::mem::replace(&mut self.held, amount);
        if old != amount {
            budget.change(self.id, old, amount);
        }
    }
}

impl Model {
    fn new(seed: u64, takes_turns: bool) -> Self {
        let mut random = Rng::with_seed(seed);
        let bytes_max = random.usize(16..48) << 20;
        let mut budget = Budget::new(bytes_max);
        // The connections themselves take up to a third of the budget.
        let count = random.usize(20..bytes_max / 3 / CONNECTION_BYTES);
        let clients = (0..count).map(|_| Client::new(&mut budget, &mut random)).collect();
        Self { budget, clients, random, takes_turns, now_ms: 0 }
    }

    /// Lets a client write a value, which each watcher gets, and lets other clients begin a list.
    fn request(&mut self) {
        let bytes_max = 1 << self.random.u32(8..21);
        let event =
            Piece { bytes: self.random.usize(1..bytes_max), event: Some(self.now_ms as usize) };
        let writer = self.random.usize(..self.clients.len());
        self.clients[writer].request_bytes = event.bytes;
        for client in &mut self.clients {
            if client.is_watcher {
                client.unread.push_back(event);
            } else if self.random.u8(0..8) == 0 {
                let piece = Piece { bytes: self.random.usize(1..2 * PIECE_BYTES), event: None };
                client.unread.extend(std::iter::repeat_n(piece, self.random.usize(1..4)));
            }
        }
    }

    fn real_bytes(&self) -> usize {
        let mut events = HashSet::new();
        let mut bytes = 0;
        for client in &self.clients {
            bytes += CONNECTION_BYTES + client.request_bytes + client.buffered_bytes();
            if let Some(Sending { piece, .. }) = &client.sending
                && piece.event.is_none_or(|event| events.insert(event))
            {
                bytes += piece.bytes;
            }
        }
        bytes
    }

    fn step(&mut self) -> Result<(), String> {
        self.now_ms += STEP_MS;
        self.clients.iter_mut().for_each(|client| client.request_bytes = 0);
        if self.now_ms < 10_000 && self.random.u8(0..8) == 0 {
            self.request();
        }
        self.random.shuffle(&mut self.clients);
        for client in &mut self.clients {
            client.read(self.now_ms);
            client.report(&mut self.budget);
            client.send(&mut self.budget, self.takes_turns);
            client.report(&mut self.budget);
        }
        self.budget.tick(self.now_ms);

        let now_ms = self.now_ms;
        for closed in self.clients.extract_if(.., |client| client.flags.is_evicted.load(Relaxed)) {
            self.budget.change(closed.id, closed.held, Amount::default());
            if !closed.may_be_closed(now_ms) {
                let speed = closed.reader.bytes_per_second;
                return Err(format!("a client that reads {speed} B/s is closed at {now_ms} ms"));
            }
        }
        match self.real_bytes() {
            bytes if bytes > self.budget.bytes_max => Err(format!("{bytes} bytes at {now_ms} ms")),
            _ => Ok(()),
        }
    }

    fn run(mut self) -> Result<(), String> {
        // A client that trickles may take as long as it likes while no other client waits for it.
        let must_finish =
            |client: &&Client| client.reader.bytes_per_second >= ENOUGH_BYTES_PER_SECOND;
        while self.now_ms < 10_000 || !self.clients.iter().filter(must_finish).all(Client::is_done)
        {
            self.step()?;
            if self.now_ms >= 10_000 {
                // Saves time: a client that has all its responses leaves.
                for done in self.clients.extract_if(.., |client| client.is_done()) {
                    self.budget.close(done.id);
                }
            }
            if self.now_ms > DEADLINE_MS {
                return Err("a client never gets its responses".to_owned());
            }
        }
        self.clients.iter().for_each(|client| self.budget.close(client.id));
        let left_bytes = Pool::ALL.map(|pool| self.budget.pools.bytes(pool));
        assert_eq!(self.budget.pools.lanes.bytes, [0, 0]);
        assert_eq!((self.budget.bytes, self.budget.requests, left_bytes), (0, 0, [0, 0]));
        Ok(())
    }
}

#[test]
fn clients_that_read_are_served_within_the_limit() {
    for seed in quorate_seeds::seeds(quorate_seeds::batch(40).into()) {
        assert_eq!(Model::new(seed, true).run(), Ok(()), "seed {seed}");
    }
}

/// Shows that the model's floods are large enough to need the turns.
#[test]
fn clients_that_read_are_closed_without_turns() {
    let failures = (0..10).filter_map(|seed| Model::new(seed, false).run().err());
    let closed = failures.filter(|failure| failure.contains("is closed")).count();
    assert!(closed >= 5, "{closed} of 10 seeds");
}

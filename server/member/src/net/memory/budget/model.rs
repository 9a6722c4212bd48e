//! A seeded model of clients that watch, list and write, and that read at random speeds, stop and resume.
//!
//! The model keeps its own count of the memory that responses really take, and expects these things of the budget:
//!
//! - That memory stays within the limit.
//! - No client is closed unless it has lately been below the speed that the manual promises to be enough.
//! - Clients that have taken nothing for a minute keep no memory that others wait for.
//! - Each client that is not closed gets all of its responses.
//! - Small responses do not wait for large ones.
//!
//! A client follows the steps of `reservation` and `outflow`, and its socket follows those of the kernel. Some clients read
//! their socket slowly. The others read it at once, as gRPC libraries do, and return their HTTP/2 window in large steps.

use std::collections::{HashSet, VecDeque};

use fastrand::Rng;
use tokio::sync::oneshot::Receiver;

use super::*;
use crate::fair::Client as Sender;

const STEP_MS: u64 = 100;
const DEADLINE_MS: u64 = 3_600_000;
const ENOUGH_BYTES_PER_SECOND: usize = 32_000;
/// A client that has resumed may still be closed until its socket has shown that.
const RESUMED_MS: u64 = 5_000;
/// The manual promises that a stopped client is closed within this time.
const STOPPED_MS_MAX: u64 = 60_000;
const MIB: usize = 1 << 20;
const CONNECTION_BYTES: usize = 31 << 10;
const PIECE_BYTES: usize = 256 << 10;
/// The kernel takes so many unsent bytes, and the write buffers before a full socket take the rest.
const SOCKET_BYTES: usize = 256 << 10;
const BLOCKED_BYTES: usize = 144 << 10;

/// Bytes that are read and encoded at once.
#[derive(Clone, Copy)]
struct Piece {
    bytes: usize,
    /// Depends on the size of the whole response.
    pool: Pool,
    /// Set for an event, whose value all watchers share.
    event: Option<usize>,
}

/// A reservation that may not have begun.
struct Wait {
    number: u64,
    granted: Option<Receiver<()>>,
}

struct Sending {
    piece: Piece,
    reservation: Option<u64>,
    /// The bytes that hyper has not got.
    unsent_bytes: usize,
}

/// Bytes in hyper. They keep their piece in memory.
struct Slice {
    bytes: usize,
    reservation: Option<u64>,
    is_last: bool,
}

/// The HTTP/2 window of a gRPC library.
struct Window {
    /// The bytes that the member may send.
    open_bytes: usize,
    /// The bytes that the library has, and the application has not consumed.
    buffered_bytes: usize,
}

/// The way in which a client reads.
struct Reader {
    bytes_per_second: usize,
    /// The client's window opens only after it has read so many bytes.
    window_step_bytes: usize,
    read_bytes: usize,
    /// `None` if only the window of TCP holds the member back.
    window: Option<Window>,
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
    /// The last time at which the client took any bytes, or had none to take.
    moved_ms: u64,
}

struct Model {
    budget: Budget,
    clients: Vec<Client>,
    random: Rng,
    /// False for a member that hands out memory first, and chooses a victim afterwards.
    reserves: bool,
    now_ms: u64,
}

impl Piece {
    /// Returns the pieces of a list.
    fn of_list(bytes: usize, count: usize) -> impl Iterator<Item = Self> {
        std::iter::repeat_n(Self { bytes, pool: Pool::to_read(bytes * count), event: None }, count)
    }

    fn of_event(bytes: usize, now_ms: u64) -> Self {
        Self { bytes, pool: Pool::to_read(bytes), event: Some(now_ms as usize) }
    }
}

impl Reader {
    fn of_socket(bytes_per_second: usize, window_step_bytes: usize) -> Self {
        Self { bytes_per_second, window_step_bytes, read_bytes: 0, window: None, pause: 0..0 }
    }

    /// Returns a library that returns its window in so many `parts`.
    fn of_library(bytes_per_second: usize, window_bytes: usize, parts: usize) -> Self {
        let window = Some(Window { open_bytes: window_bytes, buffered_bytes: 0 });
        Self { window, ..Self::of_socket(bytes_per_second, window_bytes / parts) }
    }

    fn random(random: &mut Rng) -> Self {
        let bytes_per_second = match random.u8(0..10) {
            0 => random.usize(100..10_000),
            1..4 => ENOUGH_BYTES_PER_SECOND,
            _ => ENOUGH_BYTES_PER_SECOND << random.u32(1..9),
        };
        let reader = match random.u8(0..6) {
            // gRPC for Java, and for Go.
            0 => Self::of_library(bytes_per_second, MIB, 2),
            1 => Self::of_library(bytes_per_second, 1 << random.u32(16..23), 4),
            _ => Self::of_socket(bytes_per_second, 1 << random.u32(10..18)),
        };
        let stops_ms = random.u64(0..10_000);
        let pause_ms = if random.u8(0..3) == 0 { random.u64(1000..600_000) } else { 0 };
        Self { pause: stops_ms..stops_ms + pause_ms, ..reader }
    }

    fn may_be_closed(&self, now_ms: u64) -> bool {
        // A library shows that its application has resumed only with its next step.
        let step_ms = (self.window_step_bytes * 1000 / self.bytes_per_second) as u64;
        let shown_ms = self.pause.end + RESUMED_MS + self.window.as_ref().map_or(0, |_| step_ms);
        let has_paused = !self.pause.is_empty() && (self.pause.start..shown_ms).contains(&now_ms);
        has_paused || self.bytes_per_second < ENOUGH_BYTES_PER_SECOND
    }

    fn open_bytes(&self) -> usize {
        self.window.as_ref().map_or(usize::MAX, |window| window.open_bytes)
    }

    /// Reads for one step, and returns the bytes that leave a socket with `socket_bytes`.
    fn read(&mut self, now_ms: u64, socket_bytes: usize) -> usize {
        let is_paused = self.pause.contains(&now_ms);
        let wanted_bytes =
            if is_paused { 0 } else { self.bytes_per_second * STEP_MS as usize / 1000 };
        if let Some(window) = &mut self.window {
            let consumed_bytes = wanted_bytes.min(window.buffered_bytes + socket_bytes);
            window.buffered_bytes = window.buffered_bytes + socket_bytes - consumed_bytes;
            self.read_bytes += consumed_bytes;
            if self.read_bytes >= self.window_step_bytes {
                window.open_bytes += std::mem::take(&mut self.read_bytes);
            }
            return socket_bytes;
        }
        self.read_bytes += wanted_bytes;
        if is_paused || self.read_bytes < self.window_step_bytes.min(socket_bytes.max(1) * 8) {
            return 0;
        }
        let taken_bytes = self.read_bytes.min(socket_bytes);
        self.read_bytes = (self.read_bytes - taken_bytes).min(self.window_step_bytes);
        taken_bytes
    }
}

impl Client {
    fn new(budget: &mut Budget, reader: Reader, is_watcher: bool) -> Self {
        let flags = Arc::new(Flags::default());
        Self {
            id: budget.open(Arc::clone(&flags), oneshot::channel().0),
            flags,
            held: Amount::default(),
            is_watcher,
            reader,
            unread: VecDeque::new(),
            wait: None,
            sending: None,
            slice: None,
            socket_bytes: 0,
            request_bytes: 0,
            moved_ms: 0,
        }
    }

    fn is_done(&self) -> bool {
        self.unread.is_empty() && self.sending.is_none() && self.socket_bytes == 0
    }

    /// Returns the number of a reservation once it has begun.
    fn poll_reservation(&mut self, budget: &mut Budget, pool: Pool, bytes: usize) -> Option<u64> {
        if self.wait.is_none() {
            let sender = Sender { user: 0, connection: self.id };
            self.wait = match budget.request_reservation(self.id, sender, pool, bytes) {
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
    fn produce(&mut self, budget: &mut Budget, reserves: bool) -> Option<Sending> {
        let piece = *self.unread.front()?;
        let needs_reservation = piece.bytes > budget.pressure.tiny_bytes() || self.wait.is_some();
        let reservation = match reserves && needs_reservation {
            true => Some(self.poll_reservation(budget, piece.pool, piece.bytes)?),
            false => None,
        };
        if let Some((reservation, address)) = reservation.zip(piece.event) {
            let value = SharedValue { address, bytes: piece.bytes };
            budget.fit_reservation(self.id, piece.pool, reservation, 0, vec![value]);
        }
        self.unread.pop_front();
        Some(Sending { piece, reservation, unsent_bytes: piece.bytes })
    }

    /// Passes the next slice to hyper, if it may.
    fn hand_over(&mut self, budget: &mut Budget, reserves: bool) -> Option<Slice> {
        let is_held_back = budget.pressure.is_tight(Pool::Send)
            && budget.pressure.is_backed_up(self.socket_bytes, self.socket_bytes);
        if reserves && is_held_back && self.wait.is_none() {
            return None;
        }
        if self.sending.is_none() {
            self.sending = self.produce(budget, reserves);
        }
        let mut bytes = self.sending.as_ref()?.unsent_bytes;
        let mut reservation = None;
        if self.sending.as_ref()?.reservation.is_some() {
            // A slice that has had to wait is small, even if the pool is no longer tight.
            let has_waited = self.wait.is_some();
            bytes =
                bytes.min(if has_waited { BACKLOG_BYTES } else { budget.pressure.slice_bytes() });
            let pool = self.sending.as_ref()?.piece.pool.sending();
            reservation = Some(self.poll_reservation(budget, pool, bytes)?);
        }
        let sending = self.sending.as_mut()?;
        sending.unsent_bytes -= bytes;
        Some(Slice { bytes, reservation, is_last: sending.unsent_bytes == 0 })
    }

    /// Moves bytes to the socket until the socket or the budget takes no more.
    fn send(&mut self, budget: &mut Budget, reserves: bool) {
        while !self.flags.is_evicted.load(Relaxed) {
            if self.slice.is_none() {
                self.slice = self.hand_over(budget, reserves);
            }
            let (Some(slice), Some(sending)) = (&mut self.slice, &self.sending) else { return };
            let pool = sending.piece.pool;
            let room_bytes = self.reader.open_bytes().min(SOCKET_BYTES - self.socket_bytes);
            let written_bytes = slice.bytes.min(room_bytes);
            if let Some(window) = &mut self.reader.window {
                window.open_bytes -= written_bytes;
            }
            slice.bytes -= written_bytes;
            self.socket_bytes += written_bytes;
            let Some(sent) = self.slice.take_if(|slice| slice.bytes == 0) else { return };
            let piece_reservation =
                self.sending.take_if(|_| sent.is_last).and_then(|piece| piece.reservation);
            sent.reservation.into_iter().for_each(|reservation| {
                budget.end_reservation(self.id, pool.sending(), reservation)
            });
            piece_reservation
                .into_iter()
                .for_each(|reservation| budget.end_reservation(self.id, pool, reservation));
            self.report(budget);
        }
    }

    fn read(&mut self, now_ms: u64) {
        let taken_bytes = self.reader.read(now_ms, self.socket_bytes);
        if taken_bytes > 0 || (self.socket_bytes == 0 && self.slice.is_none()) {
            self.moved_ms = now_ms;
        }
        self.socket_bytes -= taken_bytes;
        self.flags.taken_bytes.fetch_add(taken_bytes as u64, Relaxed);
    }

    fn buffered_bytes(&self) -> usize {
        let is_write_blocked = self.slice.is_some() && self.reader.open_bytes() > 0;
        self.socket_bytes + if is_write_blocked { BLOCKED_BYTES } else { 0 }
    }

    fn report(&mut self, budget: &mut Budget) {
        let without_reservation =
            self.sending.as_ref().filter(|sending| sending.reservation.is_none());
        let amount = Amount {
            bytes: CONNECTION_BYTES
                + self.request_bytes
                + without_reservation.map_or(0, |sending| sending.piece.bytes),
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
    fn new(seed: u64, reserves: bool) -> Self {
        let mut random = Rng::with_seed(seed);
        let bytes_max = random.usize(16..48) << 20;
        let mut budget = Budget::new(bytes_max);
        // The connections themselves take up to a third of the budget.
        let count = random.usize(20..bytes_max / 3 / CONNECTION_BYTES);
        let connect = |_| {
            let client = Client::new(&mut budget, Reader::random(&mut random), random.bool());
            client.flags.has_credential.store(random.bool(), Relaxed);
            client
        };
        let clients = (0..count).map(connect).collect();
        Self { budget, clients, random, reserves, now_ms: 0 }
    }

    /// Lets a client write a value, which each watcher gets, and lets other clients begin a list.
    fn request(&mut self) {
        let bytes_max = 1 << self.random.u32(8..21);
        let event = Piece::of_event(self.random.usize(1..bytes_max), self.now_ms);
        let writer = self.random.usize(..self.clients.len());
        self.clients[writer].request_bytes = event.bytes;
        for client in &mut self.clients {
            if client.is_watcher {
                client.unread.push_back(event);
            } else if self.random.u8(0..8) == 0 {
                let bytes = self.random.usize(1..2 * PIECE_BYTES);
                client.unread.extend(Piece::of_list(bytes, self.random.usize(1..4)));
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

    /// Checks that clients which stopped a minute ago keep only their eighth of a read pool in which responses wait.
    fn check_stopped(&self, pool: Pool) -> Result<(), String> {
        let stopped =
            self.clients.iter().filter(|client| self.now_ms - client.moved_ms >= STOPPED_MS_MAX);
        let pieces = stopped.filter_map(|client| client.sending.as_ref());
        let in_pool =
            pieces.filter(|sending| sending.reservation.is_some() && sending.piece.pool == pool);
        let bytes: usize = in_pool.map(|sending| sending.piece.bytes).sum();
        if self.budget.pools.has_waiters_in(pool) && bytes > self.budget.pool_bytes_max(pool) / 8 {
            return Err(format!("stopped clients keep {bytes} bytes at {} ms", self.now_ms));
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), String> {
        self.now_ms += STEP_MS;
        self.random.shuffle(&mut self.clients);
        for client in &mut self.clients {
            client.read(self.now_ms);
            client.report(&mut self.budget);
            client.send(&mut self.budget, self.reserves);
            client.report(&mut self.budget);
        }
        self.budget.tick(self.now_ms);

        let now_ms = self.now_ms;
        for closed in self.clients.extract_if(.., |client| client.flags.is_evicted.load(Relaxed)) {
            self.budget.change(closed.id, closed.held, Amount::default());
            if !closed.reader.may_be_closed(now_ms) {
                let speed = closed.reader.bytes_per_second;
                return Err(format!("a client that reads {speed} B/s is closed at {now_ms} ms"));
            }
        }
        self.check_stopped(Pool::Read)?;
        self.check_stopped(Pool::SmallRead)?;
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
            self.clients.iter_mut().for_each(|client| client.request_bytes = 0);
            if self.now_ms + STEP_MS < 10_000 && self.random.u8(0..8) == 0 {
                self.request();
            }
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
        assert!(self.budget.pools.lanes.iter().all(|lanes| lanes.bytes == [0, 0]));
        assert_eq!((self.budget.bytes, self.budget.requests, left_bytes), (0, 0, [0; Pool::COUNT]));
        Ok(())
    }
}

#[test]
fn clients_that_read_are_served_within_the_limit() {
    for seed in quorate_seeds::seeds(quorate_seeds::batch(40).into()) {
        assert_eq!(Model::new(seed, true).run(), Ok(()), "seed {seed}");
    }
}

/// Shows that the model's floods are large enough to need the reservations.
#[test]
fn clients_that_read_are_closed_without_reservations() {
    let failures = (0..10).filter_map(|seed| Model::new(seed, false).run().err());
    let closed = failures.filter(|failure| failure.contains("is closed")).count();
    assert!(closed >= 5, "{closed} of 10 seeds");
}

/// The windows of gRPC for Java, and for Go on a new and on a fast connection, with the parts in which they return.
const WINDOWS: [(usize, usize); 3] = [(MIB, 2), (MIB / 16, 4), (4 * MIB, 4)];

/// Returns a budget of 32 MiB with `count` clients, each of which takes many times `piece` at the slowest speed that is enough.
fn with_slow_clients(count: usize, (window_bytes, parts): (usize, usize), piece: Piece) -> Model {
    let mut budget = Budget::new(32 * MIB);
    let connect = |_| {
        let reader = Reader::of_library(ENOUGH_BYTES_PER_SECOND, window_bytes, parts);
        let mut client = Client::new(&mut budget, reader, false);
        client.unread.extend(std::iter::repeat_n(piece, 64 * MIB / piece.bytes));
        client
    };
    let clients = (0..count).map(connect).collect();
    Model { budget, clients, random: Rng::with_seed(0), reserves: true, now_ms: 0 }
}

const LIST_PIECE: Piece = Piece { bytes: PIECE_BYTES, pool: Pool::Read, event: None };
const SMALL_PIECE: Piece = Piece { bytes: 60_000, pool: Pool::SmallRead, event: None };

impl Model {
    /// Lets a new client read `pieces` quickly, and returns the time that this takes.
    fn time_to_serve(&mut self, pieces: impl IntoIterator<Item = Piece>) -> u64 {
        let mut client = Client::new(&mut self.budget, Reader::of_socket(100 * MIB, 1), false);
        client.unread.extend(pieces);
        let id = client.id;
        self.clients.push(client);
        let started_ms = self.now_ms;
        while !self.clients.iter().any(|client| client.id == id && client.is_done()) {
            assert_eq!(self.step(), Ok(()));
        }
        self.clients.retain(|client| client.id != id);
        self.budget.close(id);
        self.now_ms - started_ms
    }

    fn pass(&mut self, duration_ms: u64) {
        (0..duration_ms / STEP_MS).for_each(|_| assert_eq!(self.step(), Ok(())));
    }
}

#[test]
fn small_responses_do_not_wait_for_slow_listers() {
    for window in WINDOWS {
        let mut model = with_slow_clients(400, window, LIST_PIECE);
        for bytes in [5000, 64 << 10, 20_000].repeat(4) {
            model.pass(7000);
            assert!(model.budget.pools.has_waiters_in(Pool::Read), "the flood is too small");
            assert!(
                bytes > model.budget.pressure.tiny_bytes(),
                "the response needs no reservation"
            );
            // The socket takes one slice in each step.
            let sending_ms = (bytes.div_ceil(BACKLOG_BYTES) as u64 + 1) * STEP_MS;
            let served_ms = model.time_to_serve([Piece::of_event(bytes, model.now_ms)]);
            assert!(served_ms <= sending_ms, "{bytes} bytes take {served_ms} ms");
        }
    }
}

/// A piece that queued behind all of these clients would wait for minutes.
#[test]
fn slow_clients_leave_the_lanes_to_ordinary_ones() {
    for piece in [LIST_PIECE, SMALL_PIECE] {
        for window in WINDOWS {
            let mut model = with_slow_clients(60, window, piece);
            model.budget.bytes_max = 10 * MIB;
            // Only a full window shows that a client is slow, so each one may pass through a lane until then.
            let is_marked = |connection: &Connection| {
                connection.reservations.lane_records[piece.pool as usize].is_slow
            };
            while !model.budget.connections.values().all(is_marked) {
                assert!(model.now_ms < DEADLINE_MS, "{window:?}: a slow client is never marked");
                model.pass(10_000);
            }
            model.pass(STOPPED_MS_MAX);
            assert!(model.budget.pools.has_waiters_in(piece.pool), "the flood is too small");
            let served_ms = model.time_to_serve([piece; 4]);
            assert!(served_ms < 10_000, "{window:?}: {served_ms} ms");
        }
    }
}

#[test]
fn client_is_no_longer_slow_after_a_pause() {
    let mut model = with_slow_clients(1, WINDOWS[1], LIST_PIECE);
    model.clients[0].unread.truncate(1);
    let id = model.clients[0].id;
    let is_slow = |model: &Model| {
        model.budget.connections[&id].reservations.lane_records[Pool::Read as usize].is_slow
    };
    model.pass(20_000);
    assert!(is_slow(&model));
    model.clients[0].unread.push_back(LIST_PIECE);
    model.pass(STEP_MS);
    assert!(!is_slow(&model));
}

#[test]
fn clients_that_stop_with_a_large_window_are_closed_within_a_minute() {
    let mut model = with_slow_clients(100, (8 * MIB, 4), LIST_PIECE);
    model.clients.iter_mut().for_each(|client| client.reader.pause = 0..DEADLINE_MS);
    // Each step checks the minute.
    model.pass(4 * STOPPED_MS_MAX);
    assert!(model.clients.len() < 60, "{} clients are left", model.clients.len());
}

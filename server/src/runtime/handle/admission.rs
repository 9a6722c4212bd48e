//! Decides which client requests enter the queue of the owner thread next.
//!
//! The owner takes its whole queue as one batch, with one sync. So a write waits as long as the batch before it and its
//! own batch take. Admission keeps both short: the requests of a flood wait here, in fair order, and have no index yet.
//!
//! | [`Lane`] | takes | in flight |
//! |---|---|---|
//! | light | writes of connections that have few in progress, or write little beside a flood | 1 MiB |
//! | heavy | writes of the other connections | the *window*, and nothing new while the flusher lags |
//! | reserved | commands that maintain the cluster | 512 KiB |
//!
//! A member whose flusher lags too far stops applying entries, for all clients. The heavy lane closes long before that.
//!
//! A narrow window costs throughput, most of all on a slow disk or network. So it is narrow only while light clients are
//! active, here or at other members. A flood alone gets the wide window.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::{Committed, Handle, RequestError};
use crate::fair::{Client, FairSemaphore, Permit};

/// The most that the writes of one light connection cost together.
const LIGHT_LOAD_MAX: usize = 64 << 10;
/// The most that a light connection writes while the flusher lags. Many light connections can be a flood too.
const LAG_BYTES_MAX: usize = 128 << 10;
/// A connection is light, whatever its bursts, while another connection has recently written this many times as much.
const FLOOD_FACTOR: usize = 32;
/// The time after which recent writes count half.
const HALF_LIFE_MS: u64 = 1000;
const LIGHT_BYTES_MAX: usize = 1 << 20;
const RESERVED_BYTES_MAX: usize = 512 << 10;
const NARROW_WINDOW_BYTES: usize = 512 << 10;
/// The lanes together fit the limit of all proposals, so no lane waits for another.
const WIDE_WINDOW_BYTES: usize = super::PROPOSAL_BYTES_MAX - LIGHT_BYTES_MAX - RESERVED_BYTES_MAX;
/// The time for which a connection counts as active after a request.
const ACTIVE_MS: u64 = 3000;
/// Stands for the light clients of all other members.
const REMOTE_CONNECTION: u64 = u64::MAX;
/// The most reads of clients that wait for the owner thread.
pub(super) const READS_MAX: usize = 4096;

/// The lane of a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    Light,
    Heavy,
    Reserved,
}

impl Lane {
    /// Returns the lane for a write of a connection whose writes in progress have this cost.
    pub(crate) fn for_load(cost: usize) -> Self {
        if cost <= LIGHT_LOAD_MAX { Self::Light } else { Self::Heavy }
    }
}

/// A proposal's claim to the owner thread.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    pub(crate) client: Client,
    pub(crate) lane: Lane,
    /// The bytes of the command, and as many more as the owner could write while it applies the command.
    pub(crate) cost: usize,
}

pub(super) struct Admission {
    /// Bounds all proposals, also those whose clients have left and have returned their turns.
    pub(super) all_bytes: Arc<Semaphore>,
    light: FairSemaphore,
    heavy: FairSemaphore,
    reserved: FairSemaphore,
    reads: FairSemaphore,
    window: Mutex<Window>,
}

/// The facts that decide the capacity of the heavy lane.
#[derive(Default)]
struct Window {
    /// The active connections.
    connections: BTreeMap<u64, Activity>,
    has_light_client: bool,
    is_flusher_lagging: bool,
    /// The bytes of each connection's light writes since the flusher began to lag.
    lag_bytes: BTreeMap<u64, usize>,
    recent: RecentCosts,
}

/// The cost of each connection's recent writes.
#[derive(Default)]
struct RecentCosts {
    costs: BTreeMap<u64, usize>,
    largest: usize,
    age_ms: u64,
}

impl RecentCosts {
    /// Counts a write, and returns whether its connection writes little beside a flood.
    fn add(&mut self, connection: u64, cost: usize) -> bool {
        let recent = self.costs.entry(connection).or_default();
        *recent = recent.saturating_add(cost);
        self.largest = self.largest.max(*recent);
        *recent < self.largest / FLOOD_FACTOR
    }

    fn tick(&mut self, elapsed_ms: u64) {
        self.age_ms += elapsed_ms;
        if self.age_ms >= HALF_LIFE_MS {
            self.age_ms = 0;
            self.largest /= 2;
            self.costs.retain(|_, cost| {
                *cost /= 2;
                *cost >= super::PROPOSAL_BYTES_MIN
            });
        }
    }
}

struct Activity {
    is_heavy: bool,
    idle_ms: u64,
}

impl Window {
    /// Notes a write, and returns the lane that it takes.
    fn note_write(&mut self, Claim { client, mut lane, cost }: Claim, bytes: usize) -> Lane {
        if lane != Lane::Reserved && self.recent.add(client.connection, cost) {
            lane = Lane::Light;
        } else if lane == Lane::Light && self.is_flusher_lagging {
            let lag_bytes = self.lag_bytes.entry(client.connection).or_default();
            *lag_bytes += bytes;
            if *lag_bytes > LAG_BYTES_MAX {
                lane = Lane::Heavy;
            }
        }
        self.note(client.connection, lane == Lane::Heavy);
        lane
    }

    /// Notes a request. A flood also has light requests, whenever its writes have just ended. So it stays heavy.
    fn note(&mut self, connection: u64, is_heavy: bool) {
        let activity = Activity { is_heavy, idle_ms: 0 };
        let was_heavy = self.connections.get(&connection).is_some_and(|known| known.is_heavy);
        if is_heavy || !was_heavy {
            self.connections.insert(connection, activity);
            self.has_light_client |= !is_heavy;
        }
    }

    fn tick(&mut self, elapsed_ms: u64) {
        self.recent.tick(elapsed_ms);
        self.connections.retain(|_, activity| {
            activity.idle_ms += elapsed_ms;
            activity.idle_ms < ACTIVE_MS
        });
        self.has_light_client = self.connections.values().any(|activity| !activity.is_heavy);
    }

    fn bytes(&self) -> usize {
        match (self.is_flusher_lagging, self.has_light_client) {
            (true, _) => 0,
            (false, true) => NARROW_WINDOW_BYTES,
            (false, false) => WIDE_WINDOW_BYTES,
        }
    }
}

impl Default for Admission {
    fn default() -> Self {
        Self {
            all_bytes: Arc::new(Semaphore::new(super::PROPOSAL_BYTES_MAX)),
            light: FairSemaphore::new(LIGHT_BYTES_MAX),
            heavy: FairSemaphore::new(WIDE_WINDOW_BYTES),
            reserved: FairSemaphore::new(RESERVED_BYTES_MAX),
            reads: FairSemaphore::new(READS_MAX),
            window: Mutex::default(),
        }
    }
}

impl Admission {
    fn change_window<T>(&self, change: impl FnOnce(&mut Window) -> T) -> T {
        let mut window = self.window.lock();
        let before = window.bytes();
        let changed = change(&mut window);
        if window.bytes() != before {
            self.heavy.set_capacity(window.bytes());
        }
        changed
    }
}

impl Handle {
    /// Proposes a client's command in its turn.
    ///
    /// # Errors
    /// As [`Handle::propose`].
    pub(crate) async fn propose_in_turn(
        &self,
        claim: Claim,
        command: Bytes,
    ) -> Result<Committed, RequestError> {
        let admission = &self.shared.admission;
        let lane = admission.change_window(|window| window.note_write(claim, command.len()));
        let semaphore = match lane {
            Lane::Light => &admission.light,
            Lane::Heavy => &admission.heavy,
            Lane::Reserved => &admission.reserved,
        };
        let _permit = self.wait_for_turn(semaphore, claim.client, claim.cost).await?;
        self.propose(command).await
    }

    /// Waits until a client's read may ask the owner thread. Keep the permit until the reply.
    ///
    /// Renewals, probes and changes of the cluster take no such turn. So reads cannot fill the queue before them.
    ///
    /// # Errors
    /// [`RequestError::Timeout`] if the reads before this one get no replies.
    pub(crate) async fn read_turn(&self, client: Client) -> Result<Permit, RequestError> {
        let admission = &self.shared.admission;
        admission.change_window(|window| window.note(client.connection, false));
        self.wait_for_turn(&admission.reads, client, 1).await
    }

    /// Waits for as long as the member applies entries. So a flood is slowed, but a member without a quorum times out.
    async fn wait_for_turn(
        &self,
        semaphore: &FairSemaphore,
        client: Client,
        cost: usize,
    ) -> Result<Permit, RequestError> {
        let applied_index = || self.status().raft.applied_index.load(Relaxed);
        let mut permit = pin!(semaphore.acquire(client, cost));
        loop {
            let before = applied_index();
            let waited = self.in_time(async { Ok(permit.as_mut().await) }).await;
            if waited.is_ok() || applied_index() == before {
                return waited;
            }
        }
    }

    /// Advances the clock of the window. Only the owner thread calls this.
    pub(in crate::runtime) fn tick_admission(&self, elapsed_ms: u64, has_remote_client: bool) {
        self.shared.admission.change_window(|window| {
            window.tick(elapsed_ms);
            if has_remote_client {
                window.note(REMOTE_CONNECTION, false);
            }
        });
    }

    /// Closes or opens the heavy lane. Only the owner thread calls this.
    pub(crate) fn report_flusher_lag(&self, is_lagging: bool) {
        self.shared.admission.change_window(|window| {
            window.is_flusher_lagging = is_lagging;
            if !is_lagging {
                window.lag_bytes.clear();
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn light_flood_turns_heavy_while_flusher_lags() {
        let mut window = Window { is_flusher_lagging: true, ..Window::default() };
        let lanes = [1, 1, 1, 2].map(|connection| {
            let claim =
                Claim { client: Client { user: 0, connection }, lane: Lane::Light, cost: 0 };
            window.note_write(claim, 50_000)
        });
        assert_eq!(lanes, [Lane::Light, Lane::Light, Lane::Heavy, Lane::Light]);
    }

    #[test]
    fn bursts_stay_light_beside_much_larger_flood() {
        let mut window = Window { is_flusher_lagging: true, ..Window::default() };
        let write = |window: &mut Window, connection, cost| {
            let claim = Claim { client: Client { user: 0, connection }, lane: Lane::Heavy, cost };
            window.note_write(claim, cost)
        };
        assert_eq!(write(&mut window, 1, 64 << 20), Lane::Heavy);
        assert_eq!(write(&mut window, 2, 1 << 20), Lane::Light);
        assert_eq!(write(&mut window, 2, 1 << 20), Lane::Heavy, "a second flood begins");
        (0..20).for_each(|_| window.tick(HALF_LIFE_MS));
        assert!(window.recent.costs.is_empty());
        assert_eq!(write(&mut window, 2, 1 << 20), Lane::Heavy, "the flood has ended");
    }

    #[test]
    fn window_is_narrow_only_beside_light_clients() {
        let mut window = Window::default();
        for is_heavy in [false, true, false] {
            window.note(1, is_heavy);
        }
        window.tick(100);
        assert_eq!(window.bytes(), WIDE_WINDOW_BYTES, "the flood is alone");
        window.note(2, false);
        assert_eq!(window.bytes(), NARROW_WINDOW_BYTES);
        window.tick(ACTIVE_MS - 1);
        assert_eq!(window.bytes(), NARROW_WINDOW_BYTES);
        window.tick(1);
        assert_eq!((window.bytes(), window.connections.len()), (WIDE_WINDOW_BYTES, 0));
    }
}

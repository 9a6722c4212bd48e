//! Draws a [`Setting`] from a seed.
//!
//! Each property has few levels, so that extremes and their combinations are frequent. The load is then reduced to what
//! a healthy server can serve in that environment. Any change to this file gives the seeds other settings.

use std::fmt;
use std::time::Duration;

use quorate_harness::process::shape::Shape;
use quorate_seeds::Rng;

pub(super) const MEMBERS: usize = 3;
pub(super) const KEY_BYTES: usize = 40;
/// The puts in flight take at most this long on a peer link, which is less than half of the servers' request timeout.
const BACKLOG_MS_MAX: u64 = 3200;
/// Longer than the TTL of the leases.
const HEAD_START: Duration = Duration::from_secs(7);
/// A member with the lowest memory limit gets fewer idle connections, because each needs buffers.
const MEMORY_MIB_MIN: u64 = 128;

/// An environment for three members, and the clients that use them.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Setting {
    pub(super) seed: u64,
    pub(super) sync_time: Duration,
    pub(super) shape: Shape,
    pub(super) memory_mib: Option<u64>,
    pub(super) has_tls: bool,
    pub(super) preload: Preload,
    /// The large writer and the lease holders are alone for this long. A server may treat a lone writer differently.
    pub(super) head_start: Duration,
    pub(super) clients: Vec<Client>,
}

/// The keys that exist before the clients start. The number is a multiple of 50, the size of a transaction.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Preload {
    pub(super) keys: u64,
    pub(super) value_bytes: usize,
}

/// Connections to one member that all do the same.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Client {
    pub(super) role: Role,
    pub(super) connections: usize,
    /// 0 is the leader at the start.
    pub(super) member: usize,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Role {
    /// Puts small values, one at a time.
    SmallWriter,
    /// Keeps this many puts in flight on each connection.
    LargeWriter { in_flight: usize, value_bytes: usize },
    /// Makes one put of 1 MB.
    RareWriter,
    /// Reads a key every two seconds.
    Reader,
    /// Reads all preloaded keys in one response, every three seconds.
    Lister { is_slow: bool },
    /// Puts a key of its own, and waits for the event.
    Watcher,
    /// Watches the small writer, and pauses after each response.
    SlowWatcher,
    /// Deletes all preloaded keys near the end.
    Deleter,
    /// Watches the preloaded keys with `prev_kv`.
    DeletionWatcher { fragment: bool, is_slow: bool },
    /// Renews a lease of 5 s on time.
    LeaseHolder,
    /// Watches a key that changes only at the end.
    Idle,
}

impl Setting {
    pub(super) fn draw(seed: u64) -> Setting {
        let mut rng = Rng::new(seed);
        let sync_time = Duration::from_millis(*rng.pick(&[0, 0, 5, 40, 40]));
        let round_trip = Duration::from_millis(*rng.pick(&[0, 0, 20, 150, 150]));
        let mbits = *rng.pick(&[None, None, None, None, Some(100), Some(20), Some(20), Some(10)]);
        let memory_mib = *rng.pick(&[None, None, Some(1024), Some(256), Some(256), Some(128)]);
        let has_tls = rng.one_in(3);
        let (keys, value_bytes) = *rng.pick(&[
            (1000, 1000),
            (10_000, 4000),
            (17_500, 4000),
            (17_500, 4000),
            (300_000, 16),
        ]);
        let shape = Shape { round_trip, bits_per_second: mbits.map(|mbits| mbits * 1_000_000) };
        let clients = draw_clients(&mut rng, shape, memory_mib);
        let preload = Preload { keys, value_bytes };
        // A lone writer matters most where it can fill a link.
        let has_head_start = rng.percent(if mbits.is_some() { 75 } else { 15 });
        let head_start = if has_head_start { HEAD_START } else { Duration::ZERO };
        Setting { seed, sync_time, shape, memory_mib, has_tls, preload, head_start, clients }
    }
}

fn draw_clients(rng: &mut Rng, shape: Shape, memory_mib: Option<u64>) -> Vec<Client> {
    let (large_writer, large_connections) = draw_large_writer(rng, shape);
    let idle_max = if memory_mib == Some(MEMORY_MIB_MIN) { 1000 } else { 3000 };
    let deletes = rng.percent(60);
    let if_deleted = |percent| if deletes { percent } else { 0 };
    let deletion_watcher = |fragment, is_slow| Role::DeletionWatcher { fragment, is_slow };
    // Each candidate has a chance in percent, a role and a number of connections.
    let candidates = [
        (100, Role::SmallWriter, *rng.pick(&[1, 1, 16])),
        (95, large_writer, large_connections),
        (60, Role::RareWriter, 1),
        (90, Role::Reader, 1),
        (60, Role::Lister { is_slow: false }, *rng.pick(&[1, 1, 3])),
        (25, Role::Lister { is_slow: true }, 1),
        (50, Role::Watcher, 1),
        (25, Role::SlowWatcher, 1),
        (if_deleted(100), Role::Deleter, 1),
        (if_deleted(50), deletion_watcher(false, false), 1),
        (if_deleted(50), deletion_watcher(true, rng.one_in(2)), 1),
        (100, Role::LeaseHolder, 8),
        (35, Role::Idle, *rng.pick(&[300, idle_max])),
    ];
    let drawn = candidates.into_iter().filter_map(|(percent, role, connections)| {
        // Half of the clients use the leader, so that they often meet at one member.
        let member = *rng.pick(&[0, 0, 1, 2]);
        rng.percent(percent).then_some(Client { role, connections, member })
    });
    drawn.collect()
}

/// Returns the role and the number of connections.
fn draw_large_writer(rng: &mut Rng, shape: Shape) -> (Role, usize) {
    let writers = [(1, 200, 10_000), (1, 80, 100_000), (100, 1, 100_000)];
    // The deepest queue of one connection is the hardest case for a slow link.
    let weights = if shape.bits_per_second.is_some() { [1, 3, 1] } else { [2, 1, 2] };
    let (connections, in_flight, value_bytes) = writers[rng.weighted(&weights)];
    let backlog_bytes = shape.bits_per_second.map(|bits| bits / 8 * BACKLOG_MS_MAX / 1000);
    let puts_max = backlog_bytes.map_or(usize::MAX, |bytes| bytes as usize / value_bytes);
    let role = Role::LargeWriter { in_flight: puts_max.min(in_flight), value_bytes };
    (role, puts_max.min(connections))
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let or_unlimited = |limit: Option<u64>, unit| {
            limit.map_or("unlimited".to_owned(), |limit| format!("{limit} {unit}"))
        };
        let clients: Vec<String> = self.clients.iter().map(Client::to_string).collect();
        write!(
            f,
            "seed {}: sync {} ms, round trip {} ms, rate {}, memory {}, {}, {} keys of {} B, \
             head start {} s; {}",
            self.seed,
            self.sync_time.as_millis(),
            self.shape.round_trip.as_millis(),
            or_unlimited(self.shape.bits_per_second.map(|bits| bits / 1_000_000), "Mbit/s"),
            or_unlimited(self.memory_mib, "MiB"),
            if self.has_tls { "TLS" } else { "no TLS" },
            self.preload.keys,
            self.preload.value_bytes,
            self.head_start.as_secs(),
            clients.join(", "),
        )
    }
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let slow = |is_slow| if is_slow { "slow " } else { "" };
        if self.connections > 1 {
            write!(f, "{} x ", self.connections)?;
        }
        match self.role {
            Role::SmallWriter => write!(f, "small writer"),
            Role::LargeWriter { in_flight, value_bytes } => {
                write!(f, "writer of {in_flight} x {} KB", value_bytes / 1000)
            }
            Role::RareWriter => write!(f, "one put of 1 MB"),
            Role::Reader => write!(f, "reader"),
            Role::Lister { is_slow } => write!(f, "{}lister", slow(is_slow)),
            Role::Watcher => write!(f, "watcher"),
            Role::SlowWatcher => write!(f, "slow watcher"),
            Role::Deleter => write!(f, "deleter"),
            Role::DeletionWatcher { fragment, is_slow } => {
                let fragment = if fragment { "+fragment" } else { "" };
                write!(f, "{}prev_kv{fragment} watcher", slow(is_slow))
            }
            Role::LeaseHolder => write!(f, "lease holder"),
            Role::Idle => write!(f, "idle watcher"),
        }?;
        write!(f, " at {}", ["leader", "follower 1", "follower 2"][self.member])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_decides_its_setting() {
        assert_eq!(Setting::draw(7), Setting::draw(7));
        assert_ne!(Setting::draw(7).clients, Setting::draw(8).clients);
    }

    #[test]
    fn thirty_seeds_cover_the_extremes() {
        let lines: Vec<String> = (1..=30).map(|seed| Setting::draw(seed).to_string()).collect();
        let syncs = ["sync 0 ms", "sync 40 ms"];
        let links = ["trip 0 ms", "trip 150 ms", "rate 10 Mbit/s", "rate unlimited"];
        let others = ["memory 128 MiB", "memory unlimited", ", TLS", "no TLS", "3000 x idle"];
        for extreme in syncs.iter().chain(&links).chain(&others) {
            assert!(lines.iter().any(|line| line.contains(extreme)), "{extreme}");
        }
    }

    #[test]
    fn puts_in_flight_fit_the_slowest_link() {
        let shape = Shape { bits_per_second: Some(10_000_000), ..Shape::default() };
        for seed in 0..20 {
            let (role, connections) = draw_large_writer(&mut Rng::new(seed), shape);
            let Role::LargeWriter { in_flight, value_bytes } = role else { panic!("{role:?}") };
            assert!(connections * in_flight * value_bytes <= 4_000_000);
        }
    }
}

//! Takes samples: loads keys, waits until the server is quiet, and reads its usage.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::bail;
use bytes::Bytes;
use quorate_harness::load::{Keys, Outcome, Plan, Session, Work, run};
use quorate_harness::process::Server;
use quorate_harness::process::usage::{Usage, cpu_by_thread};
use quorate_proto::etcdserverpb::RangeRequest;

/// The figures of one run of one program, by name.
pub type Sample = BTreeMap<&'static str, f64>;

pub const KEY_BYTES: usize = 64;
/// The size of a value in rows that name no other size.
pub const VALUE_BYTES: usize = 256;

const MIB: f64 = 1024.0 * 1024.0;
/// The client threads, and the pool for reads from the disk.
const PARALLEL_THREADS: [&str; 2] = ["clients-", "tokio-"];
const POLL: Duration = Duration::from_millis(250);
/// A server that writes nothing for this time has flushed everything: Quorate flushes at least every five seconds.
const QUIET: Duration = Duration::from_secs(7);
const SETTLE_MAX: Duration = Duration::from_secs(20);

/// The size of a comparison.
#[derive(Clone, Copy, Debug)]
pub struct Scale {
    /// Members of each cluster.
    pub members: usize,
    pub pairs: usize,
    /// Pairs of the rows whose samples take minutes and hardly differ.
    pub slow_pairs: usize,
    /// Divides the number of operations.
    pub divisor: u64,
    /// Keys of the rows that name a million keys.
    pub keys: u64,
    pub rewrite_keys: u64,
    /// The objects in the store like a cluster's, and one size that replaces their mixed sizes.
    pub objects: u64,
    pub object_bytes: Option<usize>,
    /// Idle time before memory and sizes are read.
    pub idle: Duration,
    /// Whether the large store is also saved, restored and sent to a new member.
    pub has_transfers: bool,
}

impl Scale {
    pub const WHOLE: Scale = Scale {
        members: 1,
        pairs: 5,
        slow_pairs: 2,
        divisor: 1,
        keys: 1_000_000,
        rewrite_keys: 100_000,
        objects: 300_000,
        object_bytes: None,
        idle: Duration::from_secs(60),
        has_transfers: true,
    };

    /// Enough to see that the comparison works. Its figures mean nothing.
    pub const QUICK: Scale = Scale {
        members: 1,
        pairs: 2,
        slow_pairs: 1,
        divisor: 10,
        keys: 50_000,
        rewrite_keys: 10_000,
        objects: 15_000,
        object_bytes: None,
        idle: Duration::from_secs(5),
        has_transfers: true,
    };
}

pub fn value(bytes: usize) -> Bytes {
    Bytes::from(vec![b'v'; bytes])
}

/// Runs a plan, and returns what the servers used for it, including later flushes.
pub fn measure(
    servers: &mut impl AsMut<[Server]>,
    plan: &Plan,
) -> anyhow::Result<(Outcome, Usage)> {
    used_with_flushes(servers, |servers| run_on(servers, plan))
}

/// Runs `work`, and returns what the servers used for it, including later flushes.
pub fn used_with_flushes<S: AsMut<[Server]>, T>(
    servers: &mut S,
    work: impl FnOnce(&mut S) -> anyhow::Result<T>,
) -> anyhow::Result<(T, Usage)> {
    used_by(servers, |servers| {
        let outcome = work(servers)?;
        settle(servers)?;
        Ok(outcome)
    })
}

/// Runs `work`, and returns what the servers used meanwhile.
pub fn used_by<S: AsMut<[Server]>, T>(
    servers: &mut S,
    work: impl FnOnce(&mut S) -> anyhow::Result<T>,
) -> anyhow::Result<(T, Usage)> {
    let before = usage(servers)?;
    let outcome = work(servers)?;
    let after = usage(servers)?;
    let used = Usage {
        cpu: after.cpu.saturating_sub(before.cpu),
        written_bytes: after.written_bytes - before.written_bytes,
        ..after
    };
    Ok((outcome, used))
}

/// Returns what all servers together have used until now.
pub fn usage(servers: &mut impl AsMut<[Server]>) -> anyhow::Result<Usage> {
    servers.as_mut().iter().map(Server::usage).sum()
}

/// The mean memory of the members of a cluster.
pub struct MemberMemory {
    pub anonymous_mib: f64,
    /// Includes the mapped pages of files, such as etcd's database.
    pub resident_mib: f64,
}

pub fn memory_per_member(servers: &mut impl AsMut<[Server]>) -> anyhow::Result<MemberMemory> {
    let all = usage(servers)?;
    let members = servers.as_mut().len() as f64;
    Ok(MemberMemory {
        anonymous_mib: all.anonymous_bytes as f64 / MIB / members,
        resident_mib: all.resident_bytes as f64 / MIB / members,
    })
}

/// The CPU time of all threads of a server at one moment.
pub struct ThreadTimes(BTreeMap<PathBuf, Duration>);

impl ThreadTimes {
    pub fn of(server: &Server) -> anyhow::Result<Self> {
        cpu_by_thread(server.pid()).map(Self)
    }

    /// Returns two shares in the CPU time since that moment: that of the busiest thread, and the serial share.
    ///
    /// The serial share is that of the busiest thread among those that Quorate does not multiply on a larger machine.
    pub fn shares(&self, server: &Server) -> anyhow::Result<[f64; 2]> {
        let (mut all, mut busiest, mut serial) = (f64::EPSILON, 0_f64, 0_f64);
        for (thread, now) in cpu_by_thread(server.pid())? {
            let used = now.saturating_sub(self.0.get(&thread).copied().unwrap_or_default());
            let name = std::fs::read_to_string(thread.join("comm")).unwrap_or_default();
            (all, busiest) = (all + used.as_secs_f64(), busiest.max(used.as_secs_f64()));
            if !PARALLEL_THREADS.iter().any(|prefix| name.starts_with(prefix)) {
                serial = serial.max(used.as_secs_f64());
            }
        }
        Ok([busiest / all, serial / all])
    }
}

/// Runs a plan. If a server has ended, the error holds the end of its log.
pub fn run_on(servers: &mut impl AsMut<[Server]>, plan: &Plan) -> anyhow::Result<Outcome> {
    run(plan).map_err(|error| {
        servers.as_mut().iter_mut().find_map(|one| one.check_running().err()).unwrap_or(error)
    })
}

/// Puts every key once, in order, from 256 clients.
pub fn load(
    servers: &mut impl AsMut<[Server]>,
    keys: &Keys,
    value_bytes: usize,
) -> anyhow::Result<Outcome> {
    let urls: Vec<String> = servers.as_mut().iter().map(Server::url).collect();
    let work = Work::Load { keys: keys.clone(), value: value(value_bytes) };
    let plan = Plan { urls: &urls, clients: 256, connections: 8, operations: keys.count(), work };
    run_on(servers, &plan)
}

/// Waits until the servers have flushed everything.
pub fn settle(servers: &mut impl AsMut<[Server]>) -> anyhow::Result<()> {
    let start = Instant::now();
    let mut written = usage(servers)?.written_bytes;
    let mut since = Instant::now();
    while since.elapsed() < QUIET && start.elapsed() < SETTLE_MAX {
        std::thread::sleep(POLL);
        let now = usage(servers)?.written_bytes;
        if now != written {
            (written, since) = (now, Instant::now());
        }
    }
    Ok(())
}

/// Waits until a starting member finds the key of `request`.
pub fn wait_for_key(
    server: &mut Server,
    request: &RangeRequest,
    within: Duration,
) -> anyhow::Result<()> {
    const RETRY: Duration = Duration::from_millis(2);
    let start = Instant::now();
    loop {
        let reply = Session::open(&server.url()).and_then(|mut it| it.range(request.clone()));
        let count = reply.map(|(reply, _)| reply.count);
        if matches!(count, Ok(1)) {
            return Ok(());
        }
        server.check_running()?;
        if start.elapsed() > within {
            let (name, log) = (server.name(), server.log());
            bail!("{name} lacks a key after {within:?}: {count:?}\n{log}");
        }
        std::thread::sleep(RETRY);
    }
}

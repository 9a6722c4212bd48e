//! An archive restores any revision exactly, although leaders and the archiver were killed under a random workload.
//!
//! The expected keys are ranges of the original cluster, read before each compaction. `QUORATE_SEED` chooses the
//! workload, and `QUORATE_RESTORES` the number of random revisions. The test also restores the newest revision.
//!
//! No stall changes the verdict. Compactions stay below the archived revision, so the archive may have no gap. The
//! exception is one compaction that overtakes a killed archiver on purpose.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use fastrand::Rng;
use prost::Message;
use quorate_harness::blocking::succeed;
use quorate_harness::login::Login;
use quorate_harness::process::archiver::{Archiver, Range, Status};
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::{Ports, Server, run_to_end};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::mvccpb::KeyValue;

use crate::{Outcome, quorate};

const DEADLINE: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(20);
const KEYS: u8 = 40;
/// Operations before a fault, and during it.
const OPERATIONS: usize = 25;
/// These leases outlive the test. The other leases expire, are revoked, and are granted again with the same ID.
const LASTING_LEASES: RangeInclusive<i64> = 1..=3;
const PASSING_LEASES: RangeInclusive<i64> = 4..=12;
const LASTING_TTL_SECONDS: i64 = 86_400;
/// A key that only the expiry of its lease deletes.
const EXPIRING: (&str, i64) = ("expiring", 13);
const NO_END: Bytes = Bytes::from_static(b"\0");

#[derive(Clone, Copy, Debug)]
enum Fault {
    Leader,
    Archiver,
    Both,
    /// The archiver is down while a compaction passes its last revision.
    Overtaken,
}

#[test]
fn restored_revisions_equal_the_original() -> Outcome {
    let seed = setting("QUORATE_SEED", 1)?;
    let restores = setting("QUORATE_RESTORES", quorate_seeds::batch(5).into())?;
    // The test runner shows the line if the test fails.
    println!("QUORATE_SEED={seed}");
    let mut random = Rng::with_seed(seed);
    let history = History::write(random.fork())?;
    let ranges = history.check_ranges()?;
    let mut revisions: Vec<i64> =
        ranges.iter().flat_map(|range| range.from_revision..=range.to_revision).collect();
    random.shuffle(&mut revisions);
    revisions.truncate(usize::try_from(restores)?);
    revisions.extend(ranges.last().map(|range| range.to_revision));
    for revision in BTreeSet::from_iter(revisions) {
        let range = ranges.iter().find(|range| covers(range, revision)).context("a range")?;
        history.check_restore(range, revision).with_context(|| format!("revision {revision}"))?;
    }
    Ok(())
}

fn setting(name: &str, default: u64) -> anyhow::Result<u64> {
    std::env::var(name).map_or(Ok(default), |text| text.parse()).context(name.to_owned())
}

fn covers(range: &Range, revision: i64) -> bool {
    (range.from_revision..=range.to_revision).contains(&revision)
}

/// An archive, and what the original cluster says about the same revisions.
struct History {
    archiver: Archiver,
    keys_at: BTreeMap<i64, Vec<KeyValue>>,
    /// The revisions that the archive may lack, and one that it cannot have.
    gap: RangeInclusive<i64>,
    lost_revision: i64,
}

impl History {
    fn write(mut random: Rng) -> anyhow::Result<Self> {
        let mut cluster = Cluster::start_direct(&quorate(), 3)?;
        let mut workload = Workload { client: Client::new(cluster.urls()), random: random.fork() };
        workload.run()?;
        // The archiver begins at the leader, so the first kill of a leader also ends its watch.
        let urls = cluster.urls_from_leader()?;
        let mut archiver = Archiver::spawn(&quorate().path, &urls, &["--interval=100ms"])?;
        let first = await_chain(&mut archiver, &mut workload, 1)?;
        let keys_at = BTreeMap::from([(first, workload.client.all(first)?.1)]);
        let mut history = Self { archiver, keys_at, gap: 0..=0, lost_revision: 0 };
        while !workload.put_with_lease(EXPIRING.0.into(), EXPIRING.1, 1)? {}

        let mut faults =
            [Fault::Leader, Fault::Archiver, Fault::Archiver, Fault::Both, Fault::Overtaken];
        random.shuffle(&mut faults);
        for fault in faults {
            workload.run()?;
            history.inject(fault, &mut cluster, &mut workload).context(format!("{fault:?}"))?;
            let archived = history.archiver.wait_archived(1, DEADLINE)?;
            history.record(&mut workload.client)?;
            workload.client.compact(archived - random.i64(1..10))?;
        }
        let deadline = Instant::now() + DEADLINE;
        while workload.client.all(0)?.1.iter().any(|kv| kv.key == EXPIRING.0) {
            ensure!(Instant::now() < deadline, "a lease does not expire");
            std::thread::sleep(POLL);
        }
        let last = history.record(&mut workload.client)?;
        history.archiver.wait_archived(last, DEADLINE)?;
        history.archiver.terminate()?;
        // More leases may have expired meanwhile.
        history.record(&mut workload.client)?;
        Ok(history)
    }

    fn inject(&mut self, fault: Fault, cluster: &mut Cluster, workload: &mut Workload) -> Outcome {
        if let Fault::Overtaken = fault {
            return self.overtake(workload);
        }
        let leader = cluster.leader()?;
        std::thread::scope(|scope| {
            let faulting = scope.spawn(|| -> Outcome {
                if let Fault::Leader | Fault::Both = fault {
                    cluster.kill(leader)?;
                }
                if let Fault::Archiver | Fault::Both = fault {
                    self.archiver.kill()?;
                    self.archiver.respawn()?;
                }
                Ok(())
            });
            workload.run().and(faulting.join().expect("a kill does not panic"))
        })?;
        if let Fault::Leader | Fault::Both = fault {
            cluster.respawn(leader)?;
        }
        Ok(())
    }

    fn overtake(&mut self, workload: &mut Workload) -> Outcome {
        let current = self.record(&mut workload.client)?;
        let archived = self.archiver.wait_archived(current, DEADLINE)?;
        self.archiver.kill()?;
        self.lost_revision = self.record(&mut workload.client)? + 1;
        while self.record(&mut workload.client)? < self.lost_revision + 2 {
            workload.run()?;
        }
        let compacted = self.record(&mut workload.client)?;
        workload.client.compact(compacted)?;
        // A lagging member would still serve the compacted revisions.
        for url in workload.client.urls.clone() {
            Client::new(vec![url]).all(0)?;
        }
        self.archiver.respawn()?;
        workload.run()?;
        self.gap = archived + 1..=await_chain(&mut self.archiver, workload, compacted)?;
        Ok(())
    }

    /// Reads the keys at all new revisions, and returns the current revision.
    fn record(&mut self, client: &mut Client) -> anyhow::Result<i64> {
        let (recorded, current) = (self.keys_at.keys().last().context("a base")?, client.all(0)?.0);
        for revision in recorded + 1..=current {
            self.keys_at.insert(revision, client.all(revision)?.1);
        }
        Ok(current)
    }

    /// Checks that the archive lacks only revisions of the gap. Returns its ranges, as far as their keys are recorded.
    fn check_ranges(&self) -> anyhow::Result<Vec<Range>> {
        succeed(&mut self.archiver.command("verify"))?;
        let status = succeed(self.archiver.command("status").arg("--write-out=json"))?;
        println!("{status}\n{}", self.archiver.log());
        let status: Status = serde_json::from_str(&status)?;
        let first = *self.keys_at.keys().next().context("a base")?;
        let is_covered = |revision| status.ranges.iter().any(|range| covers(range, revision));
        for revision in first..=status.revision() {
            ensure!(is_covered(revision) || self.gap.contains(&revision), "{revision} is missing");
        }
        let (dir, lost) = (tempfile::tempdir()?, self.lost_revision);
        let mut restore = self.archiver.restore(&dir.path().join("data"), Ports::free()?);
        let ended = run_to_end(restore.arg(format!("--to-revision={lost}")), DEADLINE)?;
        ensure!(!is_covered(lost) && ended.code == Some(1), "{lost} is not archived: {ended:?}");
        let recorded = |range: &Range| Range {
            from_revision: range.from_revision.max(first),
            ..range.clone()
        };
        Ok(status.ranges.iter().map(recorded).collect())
    }

    fn check_restore(&self, range: &Range, revision: i64) -> Outcome {
        let server = Server::start_on(&quorate(), |data_dir, ports| {
            let mut restore = self.archiver.restore(data_dir, ports);
            restore.args(["--timeline", &range.timeline, "--to-revision", &revision.to_string()]);
            succeed(&mut restore).map(drop)
        })?;
        let mut client = Client::new(vec![server.url()]);
        let expected = self.keys_at.get(&revision).context("the original lacks the revision")?;
        let restored = client.all(revision)?.1;
        ensure!(restored == *expected, "restored {restored:#?}, but expected {expected:#?}");

        let leases = leases_of(expected);
        leases.iter().try_for_each(|lease| client.check_lease(*lease))?;
        // Only an expiry can have added a revision, and each expiry adds one.
        let (current, left) = client.all(0)?;
        let expired = leases.difference(&leases_of(&left)).count();
        ensure!(current == revision + i64::try_from(expired)?, "{current} with {expired} expiries");
        Ok(())
    }
}

/// Waits for a base that reaches `revision`, and for a write after it. Returns the archived revision.
///
/// An archiver can resume only after an archived write. An earlier kill would cause a legitimate gap.
fn await_chain(
    archiver: &mut Archiver,
    workload: &mut Workload,
    revision: i64,
) -> anyhow::Result<i64> {
    let based = archiver.wait_archived(revision, DEADLINE)?;
    workload.client.send("KV/Put", pb::PutRequest { key: key_of(0), ..Default::default() })?;
    archiver.wait_archived(based + 1, DEADLINE)
}

fn leases_of(kvs: &[KeyValue]) -> BTreeSet<i64> {
    kvs.iter().map(|kv| kv.lease).filter(|lease| *lease != 0).collect()
}

/// Random writes. A repeated write does no harm, because the expected keys are read from the cluster.
struct Workload {
    client: Client,
    random: Rng,
}

impl Workload {
    fn run(&mut self) -> Outcome {
        (0..OPERATIONS).try_for_each(|_| self.step())
    }

    fn step(&mut self) -> Outcome {
        let number = self.random.u8(..KEYS);
        let [key, second, third] = [0, 1, 2].map(|offset| key_of(number + offset));
        let (mut compare, mut failure) = (Vec::new(), Vec::new());
        let success = match self.random.u8(..20) {
            0..6 => vec![self.put(key, 0)],
            6..8 => vec![delete(key, Bytes::new())],
            8 => vec![delete(key, key_of(number + self.random.u8(2..8)))],
            9..12 => {
                compare.push(pb::Compare {
                    key: key.clone(),
                    target: CompareTarget::Version.into(),
                    result: CompareResult::Greater.into(),
                    target_union: Some(TargetUnion::Version(1)),
                    ..Default::default()
                });
                failure = vec![self.put(third.clone(), 0), self.put(key.clone(), 0)];
                vec![self.put(third, 0), delete(key, Bytes::new()), self.put(second, 0)]
            }
            // The next two transactions change one key twice in one revision.
            12 => vec![nested(self.put(key.clone(), 0)), nested(delete(key, Bytes::new()))],
            13 => vec![delete(key_of(KEYS - 4), NO_END), self.put(key_of(KEYS - 2), 0)],
            14 => {
                let lease = self.random.i64(LASTING_LEASES);
                return self.put_with_lease(key, lease, LASTING_TTL_SECONDS).map(drop);
            }
            15..19 => {
                let (lease, ttl) = (self.random.i64(PASSING_LEASES), self.random.i64(1..4));
                return self.put_with_lease(key, lease, ttl).map(drop);
            }
            _ => {
                let revoke = pb::LeaseRevokeRequest { id: self.random.i64(PASSING_LEASES) };
                return self.client.send("Lease/LeaseRevoke", revoke).map(drop);
            }
        };
        self.client.send("KV/Txn", pb::TxnRequest { compare, success, failure }).map(drop)
    }

    /// Returns whether the put arrived before the lease expired.
    fn put_with_lease(&mut self, key: Bytes, id: i64, ttl: i64) -> anyhow::Result<bool> {
        self.client.send("Lease/LeaseGrant", pb::LeaseGrantRequest { id, ttl })?;
        let success = vec![self.put(key, id)];
        self.client.send("KV/Txn", pb::TxnRequest { success, ..Default::default() })
    }

    fn put(&mut self, key: Bytes, lease: i64) -> pb::RequestOp {
        let bytes = [0, 8, 8, 200][self.random.usize(..4)];
        let value = (0..bytes).map(|_| self.random.u8(..)).collect();
        let put = pb::PutRequest { key, value, lease, ..Default::default() };
        pb::RequestOp { request: Some(Request::RequestPut(put)) }
    }
}

/// Returns a key that is no UTF-8.
fn key_of(number: u8) -> Bytes {
    vec![b'k', 0xff, number].into()
}

fn delete(key: Bytes, range_end: Bytes) -> pb::RequestOp {
    let delete = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
    pb::RequestOp { request: Some(Request::RequestDeleteRange(delete)) }
}

fn nested(operation: pb::RequestOp) -> pb::RequestOp {
    let txn = pb::TxnRequest { success: vec![operation], ..Default::default() };
    pb::RequestOp { request: Some(Request::RequestTxn(txn)) }
}

/// A client that repeats each request at the next member until one answers.
struct Client {
    urls: Vec<String>,
    member: Option<Login>,
}

impl Client {
    fn new(urls: Vec<String>) -> Self {
        Self { urls, member: None }
    }

    /// Returns `None` if the state of a lease or of the history refuses the request.
    fn call<R: Message + Default + 'static>(
        &mut self,
        method: &str,
        request: impl Message + Clone + 'static,
    ) -> anyhow::Result<Option<R>> {
        const REFUSALS: [&str; 3] = ["lease not found", "lease already exists", "been compacted"];
        let deadline = Instant::now() + DEADLINE;
        loop {
            let member = self.member.take().map_or_else(|| Login::anonymous(&self.urls[0]), Ok);
            let reply = member.and_then(|it| self.member.insert(it).call(method, request.clone()));
            let error = match reply {
                Ok(reply) => return Ok(Some(reply)),
                Err(error) => format!("{error:#}"),
            };
            if REFUSALS.iter().any(|text| error.contains(text)) {
                return Ok(None);
            }
            ensure!(Instant::now() < deadline, "{method}: {error}");
            self.member = None;
            self.urls.rotate_left(1);
            std::thread::sleep(POLL);
        }
    }

    /// Returns whether the cluster accepted the request.
    fn send(
        &mut self,
        method: &str,
        request: impl Message + Clone + 'static,
    ) -> anyhow::Result<bool> {
        Ok(self.call::<()>(method, request)?.is_some())
    }

    fn compact(&mut self, revision: i64) -> Outcome {
        let request = pb::CompactionRequest { revision: revision.max(1), physical: false };
        self.send("KV/Compact", request).map(drop)
    }

    /// Returns the current revision, and all keys at `revision`.
    fn all(&mut self, revision: i64) -> anyhow::Result<(i64, Vec<KeyValue>)> {
        let all =
            pb::RangeRequest { key: NO_END, range_end: NO_END, revision, ..Default::default() };
        let reply: pb::RangeResponse = self.call("KV/Range", all)?.context("a compacted range")?;
        let kvs = reply.kvs.into_iter().map(KeyValue::decode).collect::<Result<_, _>>()?;
        Ok((reply.header.context("a header")?.revision, kvs))
    }

    /// Checks that a lease was restored. A passing lease may have expired since, but then its keys vanish too.
    fn check_lease(&mut self, id: i64) -> Outcome {
        let (deadline, is_lasting) = (Instant::now() + DEADLINE, LASTING_LEASES.contains(&id));
        loop {
            let request = pb::LeaseTimeToLiveRequest { id, keys: false };
            let lease: pb::LeaseTimeToLiveResponse =
                self.call("Lease/LeaseTimeToLive", request)?.unwrap_or_default();
            if is_lasting {
                ensure!(lease.granted_ttl == LASTING_TTL_SECONDS, "{lease:?}");
            }
            if lease.granted_ttl > 0 || !leases_of(&self.all(0)?.1).contains(&id) {
                return Ok(());
            }
            if Instant::now() > deadline {
                bail!("keys name the lease {id}, which does not exist");
            }
            std::thread::sleep(POLL);
        }
    }
}

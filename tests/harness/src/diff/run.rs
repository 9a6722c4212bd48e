//! Runs a history on two servers and compares their replies.

mod watches;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use anyhow::Context as _;
use quorate_proto::etcdserverpb::{CompactionRequest, HashKvRequest, PutRequest, RangeRequest};

use self::watches::StreamPairs;
use super::exchange::{Peer, Reply};
use super::generate::Generator;
use super::leases::align_remaining_time;
use super::normal::{normal, readable};
use super::operation::Operation;
use super::users::{self, Caller};
use crate::process::Program;
use crate::process::cluster::Cluster;

/// Operations between two comparisons of all hashes.
const CHECK_EVERY: usize = 1000;
/// Clients that bring a store to a revision.
const FILLERS: usize = 64;
/// No history uses this key.
const FILLER_KEY: &str = "zz/filler";

/// Two different replies to an operation, as text.
#[derive(Clone, Debug)]
pub struct Difference {
    /// The position of the operation in the history.
    pub number: usize,
    pub request: String,
    /// The reply of the first server.
    pub left: String,
    /// The reply of the second server.
    pub right: String,
}

/// An operation with the revisions of the stores before it.
#[derive(Clone, Debug)]
pub struct Step {
    pub operation: Operation,
    /// The member that gets the operation.
    pub member: usize,
    pub revision: i64,
    /// The compacted revision, or 0.
    pub compacted: i64,
}

/// The result of a run.
#[derive(Debug)]
pub struct Summary {
    pub steps: Vec<Step>,
    /// The number of compared replies.
    pub compared: u64,
    /// The number of compared replies by [`Reply::outcome`].
    pub outcomes: BTreeMap<String, u64>,
    pub difference: Option<Difference>,
}

/// Two programs, each with the members of a cluster.
#[derive(Clone, Debug)]
pub struct Contest {
    pub programs: [Program; 2],
    pub members: usize,
    pub has_users: bool,
}

/// Two running clusters with the same history.
#[derive(Debug)]
pub struct ClusterPair {
    clusters: [Cluster; 2],
    /// The same member of both clusters. The first ones lead.
    peers: Vec<[Peer; 2]>,
    /// The member that gets the present operation.
    member: usize,
    watches: StreamPairs,
    pub revision: i64,
    /// The compacted revision, or 0.
    pub compacted: i64,
    /// The compactions at revisions without any key, whose hashes differ: see `docs/compatibility.md`.
    empty_compactions: BTreeSet<i64>,
    pub compared: u64,
    outcomes: BTreeMap<String, u64>,
}

/// Runs random operations until the first difference. After every 1,000 operations it calls `progress` with the number
/// of operations and of compared replies.
pub async fn run(
    contest: &Contest,
    seed: u64,
    operations: usize,
    mut progress: impl FnMut(usize, u64),
) -> anyhow::Result<Summary> {
    let mut pair = ClusterPair::start(contest).await?;
    let mut generator = Generator::new(seed);
    let mut steps = Vec::with_capacity(operations + operations / CHECK_EVERY);
    for number in 1..=operations {
        let operation =
            if contest.has_users { generator.draw_with_users() } else { generator.draw() };
        let mut difference = pair.record(operation, &mut generator, &mut steps).await?;
        if difference.is_none() && number % CHECK_EVERY == 0 {
            let check = generator.check();
            difference = pair.record(check, &mut generator, &mut steps).await?;
            progress(number, pair.compared);
        }
        if difference.is_some() {
            return Ok(pair.summary(steps, difference));
        }
    }
    Ok(pair.summary(steps, None))
}

impl ClusterPair {
    /// Starts both clusters on empty data directories.
    pub async fn start(contest: &Contest) -> anyhow::Result<ClusterPair> {
        let Contest { programs, members, has_users } = contest;
        let flags = if *has_users { users::FLAGS } else { &[] };
        let start = |program: &Program| {
            let program = program.clone().with(flags);
            // An election in one cluster would fail a request, and extend its leases.
            Cluster::start_direct(&if *members > 1 { program.patient() } else { program }, *members)
        };
        let clusters = [start(&programs[0])?, start(&programs[1])?];
        clusters.iter().try_for_each(Cluster::wait_store_versions)?;
        let [left, right] = clusters.each_ref().map(Cluster::urls_from_leader);
        let (mut peers, roots) = (Vec::new(), [Caller::root(), Caller::root()]);
        for (left, right) in left?.iter().zip(&right?) {
            peers.push([
                Peer::connect(left, &roots[0]).await?,
                Peer::connect(right, &roots[1]).await?,
            ]);
        }
        if *has_users {
            enable_auth(&mut peers).await?;
        }
        Ok(ClusterPair {
            clusters,
            watches: StreamPairs::open(&peers).await?,
            peers,
            member: 0,
            revision: 1,
            compacted: 0,
            empty_compactions: BTreeSet::new(),
            compared: 0,
            outcomes: BTreeMap::new(),
        })
    }

    fn summary(self, steps: Vec<Step>, difference: Option<Difference>) -> Summary {
        Summary { steps, compared: self.compared, outcomes: self.outcomes, difference }
    }

    /// Brings both empty stores to a revision and a compaction, so that a part of a history can run without the
    /// operations before it.
    pub async fn fill(&mut self, revision: i64, compacted: i64) -> anyhow::Result<()> {
        for peer in &self.peers[0] {
            let next = Arc::new(AtomicI64::new(2));
            let tasks: Vec<_> = (0..FILLERS)
                .map(|_| tokio::spawn(fill(peer.clone(), Arc::clone(&next), revision)))
                .collect();
            for task in tasks {
                task.await??;
            }
        }
        self.revision = self.revision.max(revision);
        if compacted > 0 {
            let request = CompactionRequest { revision: compacted, physical: true };
            let difference = self.compare(&Operation::Compact(request)).await?;
            difference.map_or(Ok(()), |difference| Err(anyhow::anyhow!("{difference:?}")))?;
        }
        Ok(())
    }

    async fn record(
        &mut self,
        operation: Operation,
        generator: &mut Generator,
        steps: &mut Vec<Step>,
    ) -> anyhow::Result<Option<Difference>> {
        let number = steps.len();
        let member = number % self.peers.len();
        steps.push(Step {
            operation: operation.clone(),
            member,
            revision: self.revision,
            compacted: self.compacted,
        });
        let compacted = self.compacted;
        let difference = self.run(&operation, member).await?;
        generator.saw_revision(self.revision);
        if self.compacted > compacted || matches!(operation, Operation::Check { .. }) {
            let physical = match operation {
                Operation::Compact(request) => request.physical,
                _ => true,
            };
            generator.saw_compaction(self.compacted, physical);
        }
        Ok(difference.map(|difference| Difference { number, ..difference }))
    }

    /// Sends one operation to a member of both clusters and compares the replies.
    pub async fn run(
        &mut self,
        operation: &Operation,
        member: usize,
    ) -> anyhow::Result<Option<Difference>> {
        self.member = member;
        let compact = match operation {
            Operation::Watch(stream, request) => return self.create_watch(*stream, request).await,
            Operation::CancelWatch(stream, name) => return self.cancel_watch(*stream, *name).await,
            Operation::WatchProgress(stream) => return self.watch_progress(*stream).await,
            Operation::CompareWatches => return self.compare_watches().await,
            Operation::Compact(request) if self.is_next_compaction(request.revision) => {
                // All watchers read up to here first. Otherwise the compaction may overtake a watcher that reads the
                // past, or delete a previous version before an event reports it.
                let difference = self.compare_watches().await?;
                return Ok(difference.or(self.compare(operation).await?));
            }
            Operation::Check { compact } => *compact,
            _ => return self.compare(operation).await,
        };
        if let Some(difference) = self.compare_watches().await? {
            return Ok(Some(difference));
        }
        let request = CompactionRequest { revision: compact, physical: true };
        if let Some(difference) = self.compare(&Operation::Compact(request)).await? {
            return Ok(Some(difference));
        }
        // In a shortened history both servers may have refused the compaction. The hash at the compacted revision does
        // not count, because etcd may have kept none: see `generate`.
        for revision in self.compacted.max(0) + 1..=self.revision {
            let hash = Operation::HashKv(HashKvRequest { revision });
            if let Some(difference) = self.compare(&hash).await? {
                return Ok(Some(difference));
            }
        }
        let everything =
            RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        self.compare(&Operation::Range(everything)).await
    }

    fn is_next_compaction(&self, revision: i64) -> bool {
        (self.compacted + 1..=self.revision).contains(&revision)
    }

    fn count(&mut self, outcome: &str, many: u64) {
        *self.outcomes.entry(outcome.to_owned()).or_default() += many;
    }

    async fn compare(&mut self, operation: &Operation) -> anyhow::Result<Option<Difference>> {
        let member = match operation {
            // Only the member that compacts waits for the end of the deletions, on which a hash can depend.
            Operation::Compact(_) | Operation::HashKv(_) => self.peers.len() - 1,
            _ => self.member,
        };
        self.catch_up(member).await;
        let [left, right] = &mut self.peers[member];
        let (mut left, right) = tokio::join!(left.ask(operation), right.ask(operation));
        self.compared += 1;
        let caller = if matches!(operation, Operation::As(..)) { "as a user: " } else { "" };
        self.count(&format!("{caller}{}", left.outcome()), 1);
        for (reply, cluster) in [&left, &right].into_iter().zip(&mut self.clusters) {
            if reply.may_be_lost() {
                cluster.check_running().with_context(|| format!("after {operation}"))?;
            }
        }
        self.revision = self.revision.max(left.revision());
        if let (Operation::Compact(request), Reply::Compact(_)) = (operation, &left) {
            self.compacted = request.revision;
            if self.is_empty_at(request.revision, member).await {
                self.empty_compactions.insert(request.revision);
            }
        }
        let (left, mut right) = (normal(operation, left), normal(operation, right));
        if let (Reply::HashKv(left), Reply::HashKv(right)) = (&left, &mut right)
            && left.compact_revision < left.hash_revision
            && self.empty_compactions.contains(&left.hash_revision)
        {
            right.hash = left.hash;
        }
        align_remaining_time(&left, &mut right);
        if left == right {
            return Ok(None);
        }
        Ok(Some(Difference {
            number: 0,
            request: operation.to_string(),
            left: readable(&left),
            right: readable(&right),
        }))
    }

    async fn is_empty_at(&mut self, revision: i64, member: usize) -> bool {
        let (key, range_end) = ("\0".into(), "\0".into());
        let count =
            RangeRequest { key, range_end, revision, count_only: true, ..Default::default() };
        let reply = self.peers[member][0].ask(&Operation::Range(count)).await;
        matches!(reply, Reply::Range(range) if range.count == 0)
    }

    /// Lets a member of both clusters apply everything so far, because some replies show the state of one member.
    async fn catch_up(&mut self, member: usize) {
        if self.peers.len() > 1 {
            let read = linearizable_read();
            let [left, right] = &mut self.peers[member];
            tokio::join!(left.ask(&read), right.ask(&read));
        }
    }
}

/// Enables authentication, and waits until each member knows the token of `root`.
async fn enable_auth(peers: &mut [[Peer; 2]]) -> anyhow::Result<()> {
    for leader in &mut peers[0] {
        for line in users::ENABLE {
            let reply = leader.ask(&Operation::Auth(line.to_owned())).await;
            anyhow::ensure!(matches!(reply, Reply::Auth(_)), "{line}: {reply:?}");
        }
    }
    for peer in peers.iter_mut().flatten() {
        peer.ask(&linearizable_read()).await;
    }
    Ok(())
}

fn linearizable_read() -> Operation {
    Operation::Range(RangeRequest { key: FILLER_KEY.into(), ..Default::default() })
}

async fn fill(mut peer: Peer, next: Arc<AtomicI64>, revision: i64) -> anyhow::Result<()> {
    let put = PutRequest { key: FILLER_KEY.into(), ..Default::default() };
    let put = Operation::Put(put);
    while next.fetch_add(1, Ordering::Relaxed) <= revision {
        if let Reply::Refused { code, message } = peer.ask(&put).await {
            anyhow::bail!("a put to fill the store was refused: {code:?} {message}");
        }
    }
    Ok(())
}

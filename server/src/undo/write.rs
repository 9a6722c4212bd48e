//! Writes changes in transactions that compare the `mod_revision` of each key, so that no concurrent write is lost.
//!
//! A transaction can fail for a conflict, a lost lease, a missing permission, or a size limit that a client cannot
//! query. The reply does not say which key is at fault. So the writer splits a failed transaction and tries the parts,
//! until the keys at fault are alone and can be skipped. *Related* objects, such as an owner and its dependents, should
//! appear in one revision. After a conflict, the writer therefore reads their keys and removes only the changed ones.
//!
//! Repeating a transaction after a lost reply is safe. If the first attempt took effect, the compares fail, and the
//! writer then finds each key in its wanted state.

use std::collections::BTreeSet;
use std::io::{self, BufRead as _, BufReader, BufWriter, Read as _, Seek as _, Write as _};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use tempfile::SpooledTempFile;
use tokio::time::Instant;
use tonic::Code;

use super::cluster::get;
use super::plan::{Change, Obstacle, Plan, TRANSACTION_KEYS_MAX};
use super::{DENIED, UndoError};
use crate::client::{CallError, CallFault, Connection, FailoverClient, RETRY_INTERVAL};

/// The size limit of a batch of unrelated changes. A larger change gets a transaction of its own.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// The writer stops at this many denied keys, because each denial costs requests and a line in the audit log.
const DENIALS_MAX: usize = 100;
/// The wait between a restored CRD and its custom resources. The API server needs a moment before it serves the CRD. If
/// the garbage collector looks up a custom resource before then, it takes that owner as absent, and deletes its
/// dependents.
const DEFINITION_PAUSE: Duration = Duration::from_secs(2);
/// How long a persistent writer repeats one request. A backup can delay an early compaction by 10 s, and the
/// compaction of a large store takes further seconds.
const PERSISTENCE_MAX: Duration = Duration::from_secs(120);
/// A larger spool moves to a temporary file.
const SPOOL_MEMORY_BYTES_MAX: usize = 16 << 20;
/// Refusals that may concern only some keys of a transaction.
const REFUSALS: [(&str, Obstacle); 5] = [
    ("requested lease not found", Obstacle::LeaseGone),
    (DENIED, Obstacle::Denied),
    ("request is too large", Obstacle::TooLarge),
    ("received message larger than max", Obstacle::TooLarge),
    ("too many operations in txn request", Obstacle::TooLarge),
];

pub(crate) struct Writer<'a, E> {
    client: &'a FailoverClient,
    root: &'a str,
    /// Takes each key that cannot be written.
    report: &'a mut dyn FnMut(&Change, Obstacle) -> Result<(), E>,
    /// The keys that have their wanted state now.
    pub(crate) written: u64,
    /// The Kubernetes objects that could not be written. Later objects that need one as namespace or owner are skipped.
    failed: BTreeSet<Bytes>,
    denials: usize,
    is_persistent: bool,
}

impl<'a, E: From<UndoError>> Writer<'a, E> {
    /// `root` is the `--etcd-prefix` of Kubernetes.
    pub(crate) fn new(
        client: &'a FailoverClient,
        root: &'a str,
        report: &'a mut dyn FnMut(&Change, Obstacle) -> Result<(), E>,
    ) -> Self {
        Self {
            client,
            root,
            report,
            written: 0,
            failed: BTreeSet::new(),
            denials: 0,
            is_persistent: false,
        }
    }

    /// Makes the writer repeat a request after a timeout or an outage, if `is_persistent`.
    ///
    /// Normally the writer gives up, and the user repeats the command. That is impossible once an early compaction has
    /// removed the old values, and writes are most likely to time out while they wait for exactly that compaction.
    pub(crate) fn persistent(self, is_persistent: bool) -> Self {
        Self { is_persistent, ..self }
    }

    pub(crate) async fn write_spool(&mut self, spool: Spool) -> Result<(), E> {
        self.write_batches(spool.changes().map_err(UndoError::from)?).await
    }

    pub(crate) async fn write_plan(&mut self, plan: Plan) -> Result<(), E> {
        self.write_batches(plan.plain.into_iter().map(Ok)).await?;
        let mut has_new_definition = false;
        for changes in plan.transactions {
            let mut paths = changes.iter().filter_map(|it| Some(&plan.objects.get(&it.key)?.path));
            if has_new_definition && paths.clone().any(|path| path.definition_key().is_some()) {
                tokio::time::sleep(DEFINITION_PAUSE).await;
                has_new_definition = false;
            }
            has_new_definition |= paths.any(|path| path.is_definition());
            self.write(changes, true).await?;
        }
        Ok(())
    }

    async fn write_batches(
        &mut self,
        changes: impl Iterator<Item = io::Result<Change>>,
    ) -> Result<(), E> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        for change in changes {
            let change = change.map_err(UndoError::from)?;
            if batch.len() == TRANSACTION_KEYS_MAX || bytes + change.encoded_len() > BATCH_BYTES_MAX
            {
                self.write(std::mem::take(&mut batch), false).await?;
                bytes = 0;
            }
            bytes += change.encoded_len();
            batch.push(change);
        }
        self.write(batch, false).await
    }

    /// Writes changes in their order, in as few transactions as the cluster accepts. The loop ends because each round
    /// finishes a part or makes it smaller.
    async fn write(&mut self, changes: Vec<Change>, is_related: bool) -> Result<(), E> {
        let mut parts = vec![changes];
        while let Some(part) = parts.pop() {
            let mut part = self.without_orphans(part)?;
            if part.is_empty() {
                continue;
            }
            let count = part.len();
            let Some(obstacle) = self.attempt(&part).await? else {
                self.written += count as u64;
                continue;
            };
            if obstacle == Obstacle::Changed && (is_related || count == 1) {
                part = self.without_changed(part, is_related).await?;
            }
            if part.len() < count {
                parts.push(part);
            } else if count == 1 {
                self.skip(&part[0], obstacle, is_related)?;
            } else {
                // Halving finds the key at fault fastest. But it could separate an owner from a Secret that would have
                // fitted, and the owner's controller would then create a new Secret. So related objects lose only their
                // last eighth in each round.
                let middle = if is_related { count - count.div_ceil(8) } else { count / 2 };
                let middle = middle.min(TRANSACTION_KEYS_MAX);
                let second = part.split_off(middle);
                parts.extend([second, part]);
            }
        }
        Ok(())
    }

    /// Skips the objects whose namespace or owner has failed.
    fn without_orphans(&mut self, changes: Vec<Change>) -> Result<Vec<Change>, E> {
        let mut rest = Vec::new();
        for change in changes {
            match change.prerequisites.iter().any(|key| self.failed.contains(key)) {
                true => self.skip(&change, Obstacle::Prerequisite, true)?,
                false => rest.push(change),
            }
        }
        Ok(rest)
    }

    /// Reads each key after a failed compare, and returns the changes whose compare still holds. A key that has its
    /// wanted state already counts as written, and any other changed key is skipped.
    async fn without_changed(
        &mut self,
        changes: Vec<Change>,
        is_related: bool,
    ) -> Result<Vec<Change>, E> {
        let mut rest = Vec::new();
        for change in changes {
            let read = async || get(self.client, &change.key).await;
            let found = self.persist(read).await.map_err(UndoError::from)?;
            if change.is_met_by(self.root, found.as_ref()) {
                self.written += 1;
            } else if found.map_or(0, |kv| kv.numbers.mod_revision) != change.read_mod_revision {
                self.skip(&change, Obstacle::Changed, is_related)?;
            } else {
                rest.push(change);
            }
        }
        Ok(rest)
    }

    /// Sends one transaction. Returns `None` if it wrote all changes.
    async fn attempt(&self, changes: &[Change]) -> Result<Option<Obstacle>, UndoError> {
        let (compare, success) = changes.iter().map(guarded).unzip();
        let request = TxnRequest { compare, success, failure: Vec::new() };
        // Check the client's own size limit first. gRPC would report it as a broken stream, which would stop the
        // command instead of splitting the transaction.
        if request.encoded_len() > self.client.options.request_bytes_max {
            return Ok(Some(Obstacle::TooLarge));
        }
        let call = async |member: Connection| member.kv().txn(request.clone()).await;
        match self.persist(async || self.client.call("txn", &call).await).await {
            Ok(reply) => Ok((!reply.succeeded).then_some(Obstacle::Changed)),
            Err(error) => match REFUSALS.into_iter().find(|(text, _)| error.is_caused_by(text)) {
                Some((_, obstacle)) => Ok(Some(obstacle)),
                None => Err(error.into()),
            },
        }
    }

    /// Sends a request. A [persistent](Self::persistent) writer repeats it after a timeout or an outage.
    async fn persist<T>(
        &self,
        request: impl AsyncFn() -> Result<T, CallError>,
    ) -> Result<T, CallError> {
        let deadline = Instant::now() + PERSISTENCE_MAX;
        let mut result = request().await;
        while self.is_persistent
            && result.as_ref().is_err_and(is_transient)
            && Instant::now() < deadline
        {
            tokio::time::sleep(RETRY_INTERVAL).await;
            result = request().await;
        }
        result
    }

    fn skip(&mut self, change: &Change, obstacle: Obstacle, is_related: bool) -> Result<(), E> {
        self.failed.extend(is_related.then(|| change.key.clone()));
        self.denials += usize::from(obstacle == Obstacle::Denied);
        (self.report)(change, obstacle)?;
        if self.denials == DENIALS_MAX {
            let reason = format!(
                "the cluster denied {DENIALS_MAX} keys; the user needs write permission on the prefix"
            );
            return Err(UndoError::Refused(reason).into());
        }
        Ok(())
    }
}

/// Returns whether the same request may succeed a moment later.
fn is_transient(error: &CallError) -> bool {
    match error.cause {
        CallFault::Refused(Code::Unavailable | Code::DeadlineExceeded) => true,
        CallFault::Refused(_) => error.is_caused_by("too many requests"),
        CallFault::TimedOut | CallFault::Unreachable => true,
        CallFault::Invalid => false,
    }
}

/// Returns the guard and the write of a change. The put names the old lease, so it fails if that lease is gone.
fn guarded(change: &Change) -> (Compare, RequestOp) {
    let key = change.key.clone();
    let unchanged = Compare {
        key: key.clone(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(change.read_mod_revision)),
        ..Default::default()
    };
    let request = match change.value.clone() {
        Some(value) => Request::RequestPut(PutRequest {
            key,
            value,
            lease: change.lease,
            ..Default::default()
        }),
        None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() }),
    };
    (unchanged, RequestOp { request: Some(request) })
}

/// Buffers the changes of a revert until the whole plan is known. Many changes spill into a temporary file. That file
/// has no name, so no value, such as a Secret, stays on disk after the process exits.
pub(crate) struct Spool(BufWriter<SpooledTempFile>);

impl Spool {
    pub(crate) fn new() -> Self {
        Self(BufWriter::new(SpooledTempFile::new(SPOOL_MEMORY_BYTES_MAX)))
    }

    pub(crate) fn push(&mut self, change: &Change) -> Result<(), UndoError> {
        let record = change.encode_to_vec();
        self.0.write_all(&record.len().to_ne_bytes())?;
        Ok(self.0.write_all(&record)?)
    }

    /// Returns the changes in the order of [`Spool::push`].
    fn changes(self) -> io::Result<impl Iterator<Item = io::Result<Change>>> {
        let mut file = self.0.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.rewind()?;
        let mut file = BufReader::new(file);
        Ok(std::iter::from_fn(move || next_change(&mut file).transpose()))
    }
}

fn next_change(file: &mut BufReader<SpooledTempFile>) -> io::Result<Option<Change>> {
    if file.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut length = [0; size_of::<usize>()];
    file.read_exact(&mut length)?;
    let mut record = vec![0; usize::from_ne_bytes(length)];
    file.read_exact(&mut record)?;
    Ok(Some(Change::decode(Bytes::from(record))?))
}

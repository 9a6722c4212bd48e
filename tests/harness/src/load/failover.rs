//! Clients that write while members of a cluster fail.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use prost::Message as _;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::{PutRequest, RangeRequest};
use quorate_proto::mvccpb::KeyValue;
use quorate_transport::Connector;
use tonic::Code;
use tonic::transport::Channel;

use super::WatchStream;

const WRITERS: usize = 8;
/// A client gives up a member that does not reply in this time, and tries the next one.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause of a client that no member answers.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The longest time in which a client repeats one write.
const DEADLINE: Duration = Duration::from_secs(60);
const PREFIX: &str = "failover/";

/// Eight clients that put new keys. Each repeats a put at the next member until one acknowledges it.
#[derive(Debug)]
pub struct RetryingWriters {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<anyhow::Result<Written>>>,
}

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    acknowledged: AtomicUsize,
    /// The time between two puts of a client.
    pause: Duration,
}

/// The acknowledged puts of all clients.
#[derive(Debug, Default)]
pub struct Written {
    keys: BTreeSet<Bytes>,
    acknowledged: Vec<Instant>,
}

impl RetryingWriters {
    /// Starts clients that leave enough CPU time for a restarted member to catch up.
    pub fn start(urls: &[String]) -> anyhow::Result<RetryingWriters> {
        Self::with_pause(urls, Duration::from_millis(40))
    }

    pub fn with_pause(urls: &[String], pause: Duration) -> anyhow::Result<RetryingWriters> {
        let shared = Arc::new(Shared { pause, ..Shared::default() });
        let endpoints = urls.iter().map(|url| super::connector(url));
        let endpoints = endpoints.collect::<Result<Vec<_>, _>>()?;
        let of_thread = Arc::clone(&shared);
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(write_all(&endpoints, &of_thread))
        });
        Ok(RetryingWriters { shared, thread: Some(thread) })
    }

    /// Waits until `count` more puts are acknowledged.
    pub fn wait_for_puts(&self, count: usize) -> anyhow::Result<()> {
        let acknowledged = || self.shared.acknowledged.load(Ordering::Relaxed);
        let (before, deadline) = (acknowledged(), Instant::now() + DEADLINE);
        // After a failure of the clients, `stop` returns the reason.
        while acknowledged() < before + count
            && !self.thread.as_ref().is_some_and(JoinHandle::is_finished)
        {
            let puts = acknowledged() - before;
            ensure!(Instant::now() < deadline, "only {puts} puts succeeded in {DEADLINE:?}");
            std::thread::sleep(RETRY_INTERVAL);
        }
        Ok(())
    }

    /// Stops the clients. Fails if one of them got an error that a client does not retry.
    pub fn stop(mut self) -> anyhow::Result<Written> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take().expect("only `stop` takes the thread");
        thread.join().expect("a writer does not panic")
    }
}

impl Drop for RetryingWriters {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

async fn write_all(endpoints: &[Connector], shared: &Arc<Shared>) -> anyhow::Result<Written> {
    let mut clients = tokio::task::JoinSet::new();
    for writer in 0..WRITERS {
        // Each client has connections of its own, and begins at another member.
        let mut members: Vec<_> =
            endpoints.iter().map(|endpoint| KvClient::new(endpoint.connect_lazy())).collect();
        members.rotate_left(writer % endpoints.len());
        clients.spawn(write(members, writer, Arc::clone(shared)));
    }
    let mut written = Written::default();
    while let Some(client) = clients.join_next().await {
        for (key, acknowledged) in client?? {
            written.keys.insert(key);
            written.acknowledged.push(acknowledged);
        }
    }
    written.acknowledged.sort_unstable();
    Ok(written)
}

async fn write(
    mut members: Vec<KvClient<Channel>>,
    writer: usize,
    shared: Arc<Shared>,
) -> anyhow::Result<Vec<(Bytes, Instant)>> {
    let mut written = Vec::new();
    while !shared.stop.load(Ordering::Relaxed) {
        // A put of a new key has the same effect however often it is repeated.
        let key: Bytes = format!("{PREFIX}{writer}/{}", written.len()).into();
        let deadline = Instant::now() + DEADLINE;
        while !put(&mut members[0], &key).await? {
            ensure!(Instant::now() < deadline, "no member acknowledged a put for {DEADLINE:?}");
            members.rotate_left(1);
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        written.push((key, Instant::now()));
        shared.acknowledged.fetch_add(1, Ordering::Relaxed);
        if !shared.pause.is_zero() {
            tokio::time::sleep(shared.pause).await;
        }
    }
    Ok(written)
}

/// Returns whether the member acknowledged the put. `false` asks to try another one.
async fn put(member: &mut KvClient<Channel>, key: &Bytes) -> anyhow::Result<bool> {
    let request = PutRequest { key: key.clone(), ..Default::default() };
    match tokio::time::timeout(ATTEMPT_TIMEOUT, member.put(request)).await {
        Ok(Ok(_)) => Ok(true),
        Err(_) => Ok(false),
        Ok(Err(status)) if status.code() == Code::Unavailable => Ok(false),
        // The connection broke during the call.
        Ok(Err(status)) if std::error::Error::source(&status).is_some() => Ok(false),
        Ok(Err(status)) => bail!("a put was refused: {status:?}"),
    }
}

impl Written {
    /// Returns the number of acknowledged puts.
    pub fn count(&self) -> usize {
        self.keys.len()
    }

    /// Returns the longest time in which no client got an acknowledgment.
    pub fn longest_gap(&self) -> Duration {
        let gaps = self.acknowledged.windows(2).map(|pair| pair[1] - pair[0]);
        gaps.max().unwrap_or_default()
    }

    /// Checks that a member has every acknowledged put, and that a new watch from the first revision gets all events.
    pub async fn check(&self, url: &str) -> anyhow::Result<()> {
        let channel = super::connect(url).await?;
        let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let range: (Bytes, Bytes) = (PREFIX.into(), "failover0".into());
        let (key, range_end) = range.clone();
        let request = RangeRequest { key, range_end, keys_only: true, ..Default::default() };
        let reply = kv.range(request).await.context("a range failed")?.into_inner();
        let (mut found, mut events_left) = (BTreeSet::new(), 0);
        for kv in reply.kvs {
            let kv = KeyValue::decode(kv)?;
            found.insert(kv.key);
            // Each put made one version and one event.
            events_left += kv.version;
        }
        let lost: Vec<&Bytes> = self.keys.difference(&found).take(10).collect();
        ensure!(lost.is_empty(), "{url} lost acknowledged puts, for example {lost:?}");
        let mut watch = WatchStream::open_from(channel, range, 1, 1).await?;
        while events_left > 0 {
            let events = watch.next().await;
            events_left -=
                events.with_context(|| format!("{url} owes {events_left} events"))? as i64;
        }
        Ok(())
    }
}

//! Compares the watches of two servers.

use quorate_proto::etcdserverpb::{PutRequest, WatchCreateRequest};

use super::{ClusterPair, Difference};
use crate::diff::exchange::Peer;
use crate::diff::operation::Operation;
use crate::diff::watches::{MARK_KEY, PRESENT, Received, WatchStream};

/// The number of times that a comparison waits for missing events before it reports a difference.
const WAITS_MAX: usize = 300;
/// Stands for a missing response in a difference.
const NOTHING: &str = "no response within 30 seconds";

/// Pairs of streams that get the same requests, one of each server.
#[derive(Debug)]
pub(super) struct StreamPairs(Vec<[WatchStream; 2]>);

impl StreamPairs {
    /// Opens the streams in turns at all members.
    pub(super) async fn open(peers: &[[Peer; 2]]) -> anyhow::Result<Self> {
        let mut pairs = Vec::new();
        for [left, right] in peers.iter().cycle().take(PRESENT + 1) {
            pairs.push([left.watch().await?, right.watch().await?]);
        }
        Ok(Self(pairs))
    }
}

impl ClusterPair {
    /// Creates a watcher on both servers and compares the responses.
    pub(super) async fn create_watch(
        &mut self,
        stream: usize,
        request: &WatchCreateRequest,
    ) -> anyhow::Result<Option<Difference>> {
        let at = (self.revision, self.compacted);
        let is_future = request.start_revision > self.revision;
        let number = if is_future { PRESENT } else { stream % PRESENT };
        self.catch_up(number % self.peers.len()).await;
        let [left, right] = &mut self.watches.0[number];
        if left.is_full() {
            return Ok(None);
        }
        let left = left.create(request.clone(), at).await?;
        let right = right.create(request.clone(), at).await?;
        let text = |response| format!("{response:?}");
        self.count("watch created", 1);
        Ok(differ(&Operation::Watch(number, request.clone()), [left, right].map(text)))
    }

    /// Cancels a watcher on both servers, after all its events have arrived.
    pub(super) async fn cancel_watch(
        &mut self,
        stream: usize,
        watch_id: i64,
    ) -> anyhow::Result<Option<Difference>> {
        if let Some(difference) = self.compare_watches().await? {
            return Ok(Some(difference));
        }
        for side in &mut self.watches.0[stream] {
            side.cancel(watch_id).await?;
        }
        self.count("watch cancelled", 1);
        self.compare_watches().await
    }

    /// Requests the progress of a stream from both servers, after all events have arrived.
    pub(super) async fn watch_progress(
        &mut self,
        stream: usize,
    ) -> anyhow::Result<Option<Difference>> {
        if let Some(difference) = self.compare_watches().await? {
            return Ok(Some(difference));
        }
        for side in &mut self.watches.0[stream] {
            side.request_progress().await?;
        }
        if let Some(difference) = self.wait_for_mark().await? {
            return Ok(Some(difference));
        }
        let progress =
            self.watches.0[stream].each_mut().map(|side| std::mem::take(&mut side.progress));
        self.count("watch progress", progress[0].len() as u64);
        let texts = progress.map(|revisions| format!("{revisions:?}"));
        Ok(differ(&Operation::WatchProgress(stream), texts))
    }

    /// Waits until all events have arrived, and compares those of each watcher.
    pub(super) async fn compare_watches(&mut self) -> anyhow::Result<Option<Difference>> {
        if let Some(difference) = self.wait_for_mark().await? {
            return Ok(Some(difference));
        }
        let mut has_requested = false;
        for [left, right] in &mut self.watches.0 {
            has_requested |= left.reads_history() || right.reads_history();
            let caught_up = [left.catch_up().await?, right.catch_up().await?];
            let text = |done| if done { "caught up".into() } else { NOTHING.into() };
            if let Some(difference) = differ(&Operation::CompareWatches, caught_up.map(text)) {
                return Ok(Some(difference));
            }
        }
        if has_requested && let Some(difference) = self.wait_for_mark().await? {
            return Ok(Some(difference));
        }
        for number in 0..self.watches.0.len() {
            if let Some(difference) = self.compare_stream(number).await? {
                return Ok(Some(difference));
            }
        }
        Ok(None)
    }

    async fn compare_stream(&mut self, number: usize) -> anyhow::Result<Option<Difference>> {
        let [left, right] = &mut self.watches.0[number];
        // etcd postpones events that a stream could not take at once, even behind later events.
        for waits in 0.. {
            for received in left.received.values_mut().chain(right.received.values_mut()).flatten()
            {
                remove_compacted(received, self.compacted);
            }
            if left.received == right.received || waits == WAITS_MAX {
                break;
            }
            left.wait_a_moment().await?;
            right.wait_a_moment().await?;
        }
        let (left_events, right_events) =
            (std::mem::take(&mut left.received), std::mem::take(&mut right.received));
        left.progress.clear();
        right.progress.clear();
        self.count("watch events", left_events.values().map(Vec::len).sum::<usize>() as u64);
        let mut ids = left_events.keys().chain(right_events.keys()).copied();
        let Some(id) = ids.find(|id| left_events.get(id) != right_events.get(id)) else {
            return Ok(None);
        };
        let text = |received: Option<&Vec<Received>>| {
            let received = received.map_or(&[][..], Vec::as_slice).iter();
            format!("watcher {id} on stream {number}:")
                + &received.map(|one| format!("\n  {one:?}")).collect::<String>()
        };
        let texts = [text(left_events.get(&id)), text(right_events.get(&id))];
        Ok(differ(&Operation::CompareWatches, texts))
    }

    /// Puts [`MARK_KEY`], and waits for its event on each stream.
    async fn wait_for_mark(&mut self) -> anyhow::Result<Option<Difference>> {
        let put = PutRequest { key: MARK_KEY.into(), ..Default::default() };
        if let Some(difference) = self.compare(&Operation::Put(put)).await? {
            return Ok(Some(difference));
        }
        let revision = self.revision;
        for sides in &mut self.watches.0 {
            let [left, right] = sides;
            let arrived =
                [left.wait_for_mark(revision).await?, right.wait_for_mark(revision).await?];
            let text = |arrived| if arrived { format!("event {revision}") } else { NOTHING.into() };
            if let Some(difference) = differ(&Operation::CompareWatches, arrived.map(text)) {
                return Ok(Some(difference));
            }
        }
        Ok(None)
    }
}

fn differ(operation: &Operation, [left, right]: [String; 2]) -> Option<Difference> {
    (left != right).then(|| Difference { number: 0, request: operation.to_string(), left, right })
}

/// Removes the previous version from an event up to the compacted revision. etcd leaves it out. Quorate sends it if the
/// version is still in memory.
fn remove_compacted(received: &mut Received, compacted: i64) {
    if let Received::Event(event) = received
        && event.kv.as_ref().is_some_and(|kv| kv.mod_revision <= compacted)
    {
        event.prev_kv = None;
    }
}

//! Watches: events, options and compaction.

use anyhow::{Context as _, ensure};
use etcd_client::{
    Event, EventType, Txn, TxnOp, WatchFilterType, WatchOptions, WatchResponse, WatchStream,
};
use tokio::time::interval;

use crate::{POLL, Suite, revision, within};

pub(crate) async fn claims(suite: &mut Suite) -> anyhow::Result<()> {
    suite.claim("a watch reports changes with previous values", events).await?;
    suite.claim("watchers of one stream are independent", one_stream).await?;
    suite.claim("a watch from a compacted revision reports the compaction", compacted).await
}

/// Waits for the next response of a stream.
async fn answer(stream: &mut WatchStream) -> anyhow::Result<WatchResponse> {
    within("an answer", stream.message()).await??.context("the stream ended")
}

/// Waits for a number of events of a stream.
pub(crate) async fn take(stream: &mut WatchStream, wanted: usize) -> anyhow::Result<Vec<Event>> {
    let mut events = Vec::new();
    while events.len() < wanted {
        events.extend_from_slice(answer(stream).await?.events());
    }
    ensure!(events.len() == wanted, "{} events, not {wanted}", events.len());
    Ok(events)
}

async fn events(suite: &mut Suite) -> anyhow::Result<()> {
    let client = &mut suite.client;
    let options = WatchOptions::new().with_prefix().with_prev_key();
    let mut stream = client.watch("watch/", Some(options)).await?;
    ensure!(answer(&mut stream).await?.created(), "the first answer says created");
    client.put("watch/a", "1", None).await?;
    client.put("watch/a", "2", None).await?;
    client.delete("watch/a", None).await?;
    let puts = [TxnOp::put("watch/b", "3", None), TxnOp::put("watch/c", "4", None)];
    client.txn(Txn::new().and_then(puts)).await?;
    let seen = take(&mut stream, 5).await?;
    let show = |event: &Event| -> anyhow::Result<String> {
        let kv = event.kv().context("a key")?;
        let before = event.prev_kv().map_or(Ok("-"), etcd_client::KeyValue::value_str)?;
        let kind = event.event_type();
        Ok(format!("{kind:?} {} {} {before}", kv.key_str()?, kv.value_str()?))
    };
    let want = [
        "Put watch/a 1 -",
        "Put watch/a 2 1",
        "Delete watch/a  2",
        "Put watch/b 3 -",
        "Put watch/c 4 -",
    ];
    for (event, want) in seen.iter().zip(want) {
        let got = show(event)?;
        ensure!(got == want, "got {got:?}, want {want:?}");
    }
    let at = |event: &Event| event.kv().map(etcd_client::KeyValue::mod_revision);
    ensure!(at(&seen[3]) == at(&seen[4]), "a transaction is one revision");
    Ok(())
}

async fn one_stream(suite: &mut Suite) -> anyhow::Result<()> {
    let client = &mut suite.client;
    let puts = WatchOptions::new().with_watch_id(7).with_filters([WatchFilterType::NoDelete]);
    let deletes = WatchOptions::new().with_watch_id(8).with_filters([WatchFilterType::NoPut]);
    let mut stream = client.watch("filter", Some(puts)).await?;
    ensure!(answer(&mut stream).await?.watch_id() == 7, "the chosen id");
    stream.watch("filter", Some(deletes)).await?;
    let second = answer(&mut stream).await?;
    ensure!(second.created() && second.watch_id() == 8, "the second chosen id");
    client.put("filter", "1", None).await?;
    client.delete("filter", None).await?;
    let mut told = Vec::new();
    for _ in 0..2 {
        let one = answer(&mut stream).await?;
        let event = one.events().first().context("an event")?;
        told.push((one.watch_id(), event.event_type()));
    }
    told.sort_by_key(|(id, _)| *id);
    ensure!(told == [(7, EventType::Put), (8, EventType::Delete)], "{told:?}");
    stream.cancel(7).await?;
    let end = answer(&mut stream).await?;
    ensure!(end.canceled() && end.watch_id() == 7, "the cancelled one says so");
    let last = revision(client.put("other", "1", None).await?.header())?;
    // The server sends progress only when all watchers of the stream are up to date, so the client repeats its request.
    let mut pace = interval(10 * POLL);
    let progress = async {
        loop {
            tokio::select! {
                _ = pace.tick() => stream.request_progress().await?,
            }
            let told = stream.message().await?.context("the stream ended")?;
            ensure!(told.events().is_empty() && !told.canceled(), "progress: {told:?}");
            if revision(told.header())? >= last {
                return Ok(());
            }
        }
    };
    within("progress", progress).await?
}

async fn compacted(suite: &mut Suite) -> anyhow::Result<()> {
    let client = &mut suite.client;
    client.put("compacted", "1", None).await?;
    let last = revision(client.put("compacted", "2", None).await?.header())?;
    client.compact(last, None).await?;
    let options = WatchOptions::new().with_start_revision(1);
    let mut stream = client.watch("compacted", Some(options)).await?;
    ensure!(answer(&mut stream).await?.created(), "it is created first");
    let end = answer(&mut stream).await?;
    ensure!(end.canceled() && end.compact_revision() == last, "{end:?}");
    Ok(())
}

//! A watcher with unsent events, while another client compacts and defragments.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use quorate_harness::blocking::Client;
use quorate_harness::load::{connect_once, noise};
use quorate_harness::login::Login;
use quorate_harness::process::Server;
use quorate_harness::process::shape::Shape;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use tokio_stream::StreamExt as _;
use tonic::Streaming;

use crate::cluster::slow_disk::watch;
use crate::{Outcome, quorate, runtime};

const VALUE_BYTES: usize = 200_000;
/// The events exceed the windows of HTTP/2 and the buffers of the sockets.
const PUTS: usize = 60;

/// Overwrites the key `k` again and again, and returns the last revision.
fn overwrite(client: &Client) -> anyhow::Result<i64> {
    (0..PUTS).try_fold(0, |_, _| client.put("k", noise(VALUE_BYTES)))
}

#[test]
fn stopped_watcher_delays_neither_compaction_nor_defragmentation() -> Outcome {
    for is_physical in [true, false] {
        let mut server = Server::start(&quorate())?;
        // This client reads nothing until the end.
        let stopped = Login::anonymous(&server.url())?;
        let mut events = watch(&stopped, "k")?;
        let client = Client::open(&server.url())?;
        client.compact(overwrite(&client)?, is_physical)?;
        Login::anonymous(&server.url())?.send("Maintenance/Defragment", ())?;
        let bytes = std::fs::metadata(server.data_dir().join("member/state.redb"))?.len();
        ensure!(bytes < (PUTS * VALUE_BYTES / 3) as u64, "the store still has {bytes} bytes");

        // The usual limit of a pin would have taken a minute, which is the deadline of these calls.
        server.wait_log("because it delayed a compaction", Duration::from_secs(30))?;
        while stopped.next(&mut events)?.compact_revision == 0 {}
    }
    Ok(())
}

#[test]
fn reading_watcher_gets_all_events_through_a_physical_compaction() -> Outcome {
    const FAR: Shape =
        Shape { round_trip: Duration::from_millis(150), bits_per_second: Some(10_000_000) };
    let server = Server::start(&quorate())?;
    runtime()?.block_on(async {
        let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut watches =
            WatchClient::new(connect_once(&FAR.lead_to(server.address()).await?).await?);
        let requests = tokio_stream::once(create).chain(tokio_stream::pending());
        let mut responses: Streaming<pb::WatchResponse> =
            watches.watch(requests).await?.into_inner();
        responses.message().await?;

        let url = server.url();
        let compacted = tokio::task::spawn_blocking(move || {
            let client = Client::open(&url)?;
            client.compact(overwrite(&client)?, true)
        });
        let mut events = 0;
        while events < PUTS {
            let response = responses.message().await?.context("the stream has ended")?;
            ensure!(!response.canceled, "cancelled after {events} events");
            events += response.events.len();
        }
        compacted.await?
    })
}

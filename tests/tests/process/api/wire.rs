//! Real clients that rely on more of etcd's bytes than the standards promise. Each test reads as its client does.
//!
//! The target `etcd` has the whole comparison, in `wire`.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use prost::Message as _;
use quorate_harness::blocking::COMMAND_DEADLINE;
use quorate_harness::load::connect;
use quorate_harness::process::Server;
use quorate_harness::tapped::{DATA, Tapped};
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::{Outcome, on_both, quorate, runtime};

/// The bytes before each gRPC message.
const PREFIX_LEN: usize = 5;

fn watch_of_a() -> WatchRequest {
    let create = WatchCreateRequest { key: "a".into(), ..Default::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

async fn put_a(channel: &Channel, times: usize) -> Outcome {
    let mut kv = KvClient::new(channel.clone());
    for _ in 0..times {
        kv.put(PutRequest { key: "a".into(), ..Default::default() }).await?;
    }
    Ok(())
}

#[test]
fn lavinmq_finds_the_length_of_a_response() -> Outcome {
    on_both(&[], |server| {
        let mut socket = TcpStream::connect(server.address())?;
        socket.set_read_timeout(Some(COMMAND_DEADLINE))?;
        let head = "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: 14";
        socket.write_all(format!("{head}\r\n\r\n{{\"key\":\"YQ==\"}}").as_bytes())?;
        let mut response = String::new();
        socket.read_to_string(&mut response)?;
        let (head, body) = response.split_once("\r\n\r\n").context("no head")?;
        let length = format!("Content-Length: {}", body.len());
        ensure!(head.lines().any(|line| line == length), "{head}");
        Ok(())
    })
}

#[test]
fn okhttp_reads_a_positive_stream_limit() -> Outcome {
    for flags in [&[][..], &["--max-concurrent-streams=2147483648"]] {
        let server = Server::start(&quorate().with(flags))?;
        let settings = runtime()?
            .block_on(async { Tapped::connect(server.address()).await?.settings().await })?;
        ensure!(settings.iter().all(|(_, value)| value.cast_signed() > 0), "{settings:?}");
    }
    Ok(())
}

#[test]
fn eetcd_gets_all_events_from_one_message_of_each_frame() -> Outcome {
    const WATCHERS: usize = 10;
    const PUTS: usize = 20;
    on_both(&[], |server| {
        runtime()?.block_on(async {
            let mut eetcd = Tapped::connect(server.address()).await?;
            let (_response, mut requests) = eetcd.begin("/etcdserverpb.Watch/Watch", &[]).await?;
            let create = watch_of_a().encode_to_vec();
            let create = [&[0, 0, 0, 0, u8::try_from(create.len())?], &create[..]].concat();
            requests.send_data(create.repeat(WATCHERS).into(), false)?;
            eetcd.frames_with_messages(1, WATCHERS).await?;
            put_a(&connect(&server.url()).await?, PUTS).await?;

            // A message may have the events of several puts, so the test counts events.
            let events = |payload: &Bytes| {
                let len = u32::from_be_bytes(*payload.get(1..)?.first_chunk()?) as usize;
                let response = WatchResponse::decode(payload.get(PREFIX_LEN..PREFIX_LEN + len)?);
                Some(response.ok()?.events.len())
            };
            let all_events = eetcd.frames_once(|frames| {
                let data = frames.iter().filter(|frame| frame.kind == DATA);
                data.filter_map(|frame| events(&frame.payload)).sum::<usize>() == WATCHERS * PUTS
            });
            all_events.await.map(drop)
        })
    })
}

#[test]
fn eetcd_recognizes_an_error_by_its_raw_text() -> Outcome {
    on_both(&[], |server| {
        runtime()?.block_on(async {
            let eetcd = Tapped::connect(server.address()).await?;
            let (response, mut request) = eetcd.begin("/etcdserverpb.KV/Range", &[]).await?;
            request.send_data(Bytes::from_static(&[0; PREFIX_LEN]), true)?;
            let response = timeout(COMMAND_DEADLINE, response).await??;
            assert_eq!(response.headers()["grpc-message"], "etcdserver: key is not provided");
            Ok(())
        })
    })
}

/// If each message had a frame of its own, h2 would end the connection after about 13,000 unread ones. Each put makes 500.
///
/// An event that leaves alone still has a frame of its own, as in etcd. Only a wider window of the client helps against that.
#[test]
fn paused_watcher_of_tonic_gets_100_000_tiny_events() -> Outcome {
    const WATCHERS: usize = 500;
    const PUTS: usize = 200;
    let server = Server::start(&quorate().patient())?;
    runtime()?.block_on(async {
        let creates = stream::repeat(watch_of_a()).take(WATCHERS).chain(stream::pending());
        let mut watch = WatchClient::new(connect(&server.url()).await?);
        let mut responses = watch.watch(creates).await?.into_inner();
        let mut next = async || -> anyhow::Result<WatchResponse> {
            timeout(COMMAND_DEADLINE, responses.message()).await??.context("the watch has ended")
        };
        for _ in 0..WATCHERS {
            ensure!(next().await?.created);
        }

        // The application pauses, while tonic goes on reading the socket.
        put_a(&connect(&server.url()).await?, PUTS).await?;

        let mut versions = [0; WATCHERS];
        while versions != [PUTS; WATCHERS] {
            let response = next().await?;
            let version = &mut versions[usize::try_from(response.watch_id)?];
            for event in response.events {
                *version += 1;
                ensure!(usize::try_from(event.kv.context("no key")?.version)? == *version);
            }
        }
        Ok(())
    })
}

//! gRPC requests that are compressed with gzip.

use std::io::{Read as _, Write as _};

use anyhow::Context as _;
use bytes::Bytes;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use prost::Message;
use quorate_harness::blocking::Client;
use quorate_harness::process::Server;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use tonic::{Code, Status};

use crate::{Outcome, on_both, runtime};

const PUT: &str = "/etcdserverpb.KV/Put";

pub(crate) fn framed(is_compressed: bool, bytes: &[u8]) -> Vec<u8> {
    [&[is_compressed.into()][..], &(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

fn compressed(message: &impl Message) -> anyhow::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(&message.encode_to_vec())?;
    Ok(framed(true, &encoder.finish()?))
}

fn put(value_bytes: usize) -> PutRequest {
    PutRequest { key: "a".into(), value: vec![7; value_bytes].into(), ..Default::default() }
}

/// Sends a whole body with `grpc-encoding: gzip`, and returns the beginning of the response.
async fn send(
    server: &Server,
    path: &str,
    body: Vec<u8>,
) -> anyhow::Result<http::Response<h2::RecvStream>> {
    let stream = tokio::net::TcpStream::connect(server.address()).await?;
    let (mut requests, connection) = h2::client::handshake(stream).await?;
    tokio::spawn(connection);
    let request = http::Request::post(server.url() + path)
        .header("content-type", "application/grpc")
        .header("grpc-encoding", "gzip")
        .header("grpc-timeout", "60S");
    let (reply, mut sending) = requests.send_request(request.body(())?, false)?;
    sending.send_data(Bytes::from(body), true)?;
    Ok(reply.await?)
}

#[test]
fn size_limit_applies_after_decompression() -> Outcome {
    let noise: Bytes = (0..300_000_u64).map(|at| (at * at / 977 % 251) as u8).collect();
    let whole = compressed(&put(1000))?;
    on_both(&[], |server| {
        for (body, code, text) in [
            (framed(false, &put(1).encode_to_vec()), Code::Ok, ""),
            (compressed(&PutRequest { value: noise.clone(), ..put(0) })?, Code::Ok, ""),
            (compressed(&put(1_000_000))?, Code::Ok, ""),
            (compressed(&put(1_600_000))?, Code::InvalidArgument, "request is too large"),
            (compressed(&put(8 << 20))?, Code::ResourceExhausted, "larger than max 2097152"),
            (b"\x01\x7f\0\0\0".to_vec(), Code::ResourceExhausted, "(2130706432 vs. 2097152)"),
            (framed(true, b"this is no gzip"), Code::Internal, "failed to decompress"),
            (framed(true, &whole[5..whole.len() - 3]), Code::Internal, "decompress"),
        ] {
            // A failed call has its status in the headers.
            let reply = runtime()?.block_on(send(server, PUT, body))?;
            let status = Status::from_header_map(reply.headers()).unwrap_or(Status::ok(""));
            assert!(status.code() == code && status.message().contains(text), "{status:?}");
        }
        let stored = Client::open(&server.url())?.all(0)?;
        assert!(stored[0].ends_with(&put(1_000_000).value));
        Ok(())
    })
}

#[test]
fn stream_mixes_compressed_and_plain_messages() -> Outcome {
    let create = |watch_id| {
        let create = WatchCreateRequest { key: "a".into(), watch_id, ..Default::default() };
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    };
    let plain = framed(false, &create(2).encode_to_vec());
    let body = [compressed(&create(1))?, plain, compressed(&create(3))?].concat();
    on_both(&[], |server| {
        runtime()?.block_on(async {
            let mut reply = send(server, "/etcdserverpb.Watch/Watch", body.clone()).await?;
            let (mut received, mut created) = (Vec::new(), Vec::new());
            while created.len() < 3 {
                received.extend(reply.body_mut().data().await.context("the stream ended")??);
                // Each response is shorter than 256 bytes.
                while let [flag, _, _, _, len, rest @ ..] = &received[..]
                    && let Some(mut message) = rest.get(..usize::from(*len)).map(<[u8]>::to_vec)
                {
                    if *flag == 1 {
                        GzDecoder::new(&std::mem::take(&mut message)[..])
                            .read_to_end(&mut message)?;
                    }
                    created.push(WatchResponse::decode(&message[..])?.watch_id);
                    received.drain(..5 + usize::from(*len));
                }
            }
            assert_eq!(created, [1, 2, 3]);
            Ok(())
        })
    })
}

//! gRPC over HTTP/2, for each kind of call and ending.
//!
//! A transcript leaves out the frames whose number depends on timing: pings, window updates, and the DATA frames that
//! continue a long message.

use anyhow::Context as _;
use bytes::Bytes;
use quorate_harness::process::{Kind, Server};
use quorate_harness::tapped::{
    DATA, END_STREAM, Frame, GOAWAY, HEADERS, RST_STREAM, Tapped, messages_by_frame,
};
use rustix::process::{Pid, Signal, kill_process};

use super::{Difference, Recorded, Transcript, compare, enable_auth};
use crate::{Outcome, runtime};

const RANGE: &str = "/etcdserverpb.KV/Range";
const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const RENEW: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";
const OBSERVE: &str = "/v3electionpb.Election/Observe";

// Messages, behind the five bytes that begin each one.
const EMPTY: &[u8] = b"\0\0\0\0\0";
const KEY_A: &[u8] = b"\0\0\0\0\x03\x0a\x01a";
const KEY_B: &[u8] = b"\0\0\0\0\x03\x0a\x01b";
const NAME_E: &[u8] = b"\0\0\0\0\x03\x0a\x01e";
const LEASE_1: &[u8] = b"\0\0\0\0\x02\x08\x01";
const WATCH_A: &[u8] = b"\0\0\0\0\x05\x0a\x03\x0a\x01a";
const WATCH_A_FROM_1: &[u8] = b"\0\0\0\0\x07\x0a\x05\x0a\x01a\x18\x01";
const MALFORMED: &[u8] = b"\0\0\0\0\x01\xff";
const BEGIN_OF_3_MB: &[u8] = b"\0\0\x30\0\0\x0a";

/// The stream of the first call on a connection.
const STREAM: u32 = 1;
/// The signs that etcd has cancelled a call. Rarely, the handler still reports that before the reset leaves.
const CANCELLED: [&str; 2] = ["RST_STREAM 8", "grpc-status: 1"];
/// At a deadline, etcd sends the status or cancels the call, whichever happens first. We always send the status, so the test
/// repeats such a call at etcd until the status wins.
const ATTEMPTS_MAX: usize = 100;

const DIFFERENCES: &[Difference] = &[
    Difference {
        reason: "Without a limit, some clients assume one of 100 streams. So we send the highest that fits 31 bits.",
        cases: &["settings"],
        etcd: &[],
        ours: &["MAX_CONCURRENT_STREAMS 2147483647"],
    },
    Difference {
        reason: "A large put needs fewer frames and round trips. etcd widens its windows later, by measuring the bandwidth.",
        cases: &["settings"],
        etcd: &["MAX_FRAME_SIZE 16384"],
        ours: &["MAX_FRAME_SIZE 262144", "INITIAL_WINDOW_SIZE"],
    },
    Difference {
        reason: "Both servers have this limit. h2 announces it.",
        cases: &["settings"],
        etcd: &[],
        ours: &["MAX_HEADER_LIST_SIZE 16777216"],
    },
    Difference {
        reason: "Replies stay uncompressed, which saves CPU time. gRPC lets the server choose.",
        cases: &["gzip"],
        etcd: &["grpc-encoding: gzip"],
        ours: &[],
    },
    Difference {
        reason: "gRPC's specification asks for this header in the refusal.",
        cases: &["unknown compression"],
        etcd: &[],
        ours: &["grpc-accept-encoding"],
    },
    Difference {
        reason: "The text comes from Go's libraries, and changes with their releases. Only a broken client sees it.",
        cases: &[
            "unknown compression",
            "wrong content type",
            "malformed timeout",
            "malformed message",
            "malformed watch request",
        ],
        etcd: &["grpc-message: "],
        ours: &["grpc-message: "],
    },
    Difference {
        reason: "etcd passes on an error of Go's reader. Only a broken client sees it, and our text names the fault.",
        cases: &["no message"],
        etcd: &["grpc-status: 2", "grpc-message: EOF"],
        ours: &["grpc-status: 13", "grpc-message: Missing request message."],
    },
    Difference {
        reason: "The text is only for debugging, and hyper cannot set it.",
        cases: &["stop"],
        etcd: &["text: graceful_stop"],
        ours: &[],
    },
];

/// The further differences for a client with the `user-agent` of a gRPC library.
const DIFFERENCES_FOR_LIBRARIES: &[Difference] = &[
    Difference {
        reason: "A gRPC library finds the messages in any frames. Shared frames cost less, and h2 limits small ones.",
        cases: &["watchers"],
        etcd: &["DATA with one message"],
        ours: &["DATA with several messages"],
    },
    Difference {
        reason: "The application may wait for the headers of a stream before it continues, so they leave at once.",
        cases: &["silent watch", "observation without a leader"],
        etcd: &[],
        ours: &["HEADERS", ":status: 200", "content-type: application/grpc"],
    },
    Difference {
        reason: "The headers of the stream have left at once, so its status needs a frame of its own.",
        cases: &["no renewals", "deadline of a silent watch", "malformed watch request"],
        etcd: &["HEADERS, END_STREAM"],
        ours: &["HEADERS", "HEADERS, END_STREAM"],
    },
];
/// The cases that do not run for a library. No library sends the first three. In the others, timing decides which messages
/// share a frame.
const NOT_FOR_LIBRARIES: [&str; 6] = [
    "reply to an open request",
    "error for an open request",
    "two messages",
    "snapshot",
    "renewals",
    "events",
];

struct Call {
    path: &'static str,
    headers: Vec<(&'static str, &'static str)>,
    request: Vec<u8>,
    /// Whether the client ends its side of the stream.
    is_ended: bool,
    until: Until,
}

/// The last step of a case.
enum Until {
    /// The server has ended the stream. If the client has not ended its side, the server has also reset the stream.
    End,
    /// As `End`, but the client sends these bytes once it has the first message.
    EndAfter(&'static [u8]),
    Messages(usize),
    /// A later call on the same connection has ended.
    OtherCall,
    /// The server has got SIGTERM after the first message, and has sent a GOAWAY. After that, etcd keeps the stream for some
    /// seconds and closes the connection. We end the stream with `UNAVAILABLE`, so that its client moves on at once.
    Stop,
}

fn ended(path: &'static str, request: &[u8]) -> Call {
    Call { path, headers: Vec::new(), request: request.to_vec(), is_ended: true, until: Until::End }
}

fn open(path: &'static str, request: &[u8]) -> Call {
    Call { is_ended: false, ..ended(path, request) }
}

impl Call {
    fn with(mut self, name: &'static str, value: &'static str) -> Self {
        self.headers.push((name, value));
        self
    }

    fn until(self, until: Until) -> Self {
        Self { until, ..self }
    }
}

fn unary_calls() -> Vec<(&'static str, Call)> {
    let with_codec = |call: Call| call.with("content-type", "application/grpc+proto");
    vec![
        ("reply", ended(RANGE, KEY_A)),
        ("large reply", ended(RANGE, KEY_B)),
        ("reply of another service", ended("/etcdserverpb.Cluster/MemberList", EMPTY)),
        ("error", ended(RANGE, EMPTY)),
        ("error with escapes", ended("/etcdserverpb.KV/a%20b%7B", EMPTY)),
        ("unknown service", ended("/unknown.Service/Method", EMPTY)),
        ("reply to an open request", open(RANGE, KEY_A)),
        ("error for an open request", open(RANGE, EMPTY)),
        ("reply with a codec", with_codec(ended(RANGE, KEY_A))),
        ("error with a codec", with_codec(ended(RANGE, EMPTY))),
        ("accepted gzip", ended(RANGE, KEY_A).with("grpc-accept-encoding", "gzip")),
        ("gzip", ended(RANGE, KEY_A).with("grpc-encoding", "gzip")),
        ("unknown compression", ended(RANGE, KEY_A).with("grpc-encoding", "snappy")),
        ("wrong content type", open(RANGE, b"").with("content-type", "text/plain")),
        ("malformed timeout", open(RANGE, b"").with("grpc-timeout", "x")),
        ("malformed message", ended(RANGE, MALFORMED)),
        ("no message", ended(RANGE, b"")),
        ("two messages", ended(RANGE, &KEY_A.repeat(2))),
        ("too large message", open(RANGE, BEGIN_OF_3_MB)),
        ("deadline", open(RANGE, b"").with("grpc-timeout", "50m")),
    ]
}

fn streams() -> Vec<(&'static str, Call)> {
    vec![
        ("list", ended(RANGE_STREAM, KEY_A)),
        ("large list", ended(RANGE_STREAM, KEY_B)),
        ("refused list", ended(RANGE_STREAM, EMPTY)),
        ("list for an open request", open(RANGE_STREAM, KEY_A).until(Until::OtherCall)),
        ("snapshot", ended(SNAPSHOT, EMPTY)),
        ("observation", ended(OBSERVE, NAME_E).until(Until::Messages(1))),
        ("observation without a leader", ended(OBSERVE, KEY_A).until(Until::OtherCall)),
        ("health", ended("/grpc.health.v1.Health/Watch", EMPTY).until(Until::Messages(1))),
        ("renewals", ended(RENEW, &LEASE_1.repeat(50))),
        ("no renewals", ended(RENEW, b"")),
        ("watchers", open(WATCH, &WATCH_A.repeat(3)).until(Until::Messages(3))),
        ("events", open(WATCH, &WATCH_A_FROM_1.repeat(3)).until(Until::Messages(6))),
        ("watch with an ended request", ended(WATCH, WATCH_A).until(Until::Messages(1))),
        ("silent watch", open(WATCH, b"").until(Until::OtherCall)),
        ("deadline of a silent watch", open(WATCH, b"").with("grpc-timeout", "50m")),
        ("malformed watch request", open(WATCH, MALFORMED)),
        ("error after a message", open(WATCH, WATCH_A).until(Until::EndAfter(BEGIN_OF_3_MB))),
    ]
}

fn calls_with_auth() -> Vec<(&'static str, Call)> {
    vec![
        ("no token", ended(RANGE, KEY_A)),
        ("invalid token", ended(RANGE, KEY_A).with("authorization", "invalid")),
        ("invalid token for a stream", ended(SNAPSHOT, EMPTY).with("authorization", "invalid")),
        ("stop", open(WATCH, WATCH_A).until(Until::Stop)),
    ]
}

#[test]
fn settings_frames_and_fields_equal_those_of_etcd() -> Outcome {
    compare_for(None, DIFFERENCES)
}

#[test]
fn libraries_get_only_early_headers_and_shared_frames_beyond_that() -> Outcome {
    compare_for(Some("grpc-go/1.83.2"), &[DIFFERENCES, DIFFERENCES_FOR_LIBRARIES].concat())
}

fn compare_for(library: Option<&'static str>, differences: &[Difference]) -> Outcome {
    let record_both_phases = |server: &Server| {
        runtime()?.block_on(async {
            let settings = Tapped::connect(server.address()).await?.settings().await?;
            let settings = settings.iter().map(|(name, value)| format!("{name} {value}"));
            let mut recorded = vec![("settings", settings.collect())];
            recorded.extend(record_all(server, library, unary_calls()).await?);
            recorded.extend(record_all(server, library, streams()).await?);
            enable_auth(server)?;
            recorded.extend(record_all(server, library, calls_with_auth()).await?);
            Ok(recorded)
        })
    };
    compare(record_both_phases, differences)
}

async fn record_all(
    server: &Server,
    library: Option<&'static str>,
    calls: Vec<(&'static str, Call)>,
) -> anyhow::Result<Vec<Recorded>> {
    let mut recorded = Vec::new();
    for (name, mut call) in calls {
        if library.is_some() && NOT_FOR_LIBRARIES.contains(&name) {
            continue;
        }
        call.headers.extend(library.map(|agent| ("user-agent", agent)));
        let is_race = server.kind() == Kind::Etcd && name.starts_with("deadline");
        let mut transcript = Transcript::new();
        for _ in 0..ATTEMPTS_MAX {
            transcript = record(server, &call).await.context(name)?;
            if !(is_race && transcript.iter().any(|line| CANCELLED.contains(&line.as_str()))) {
                break;
            }
        }
        recorded.push((name, transcript));
    }
    Ok(recorded)
}

async fn record(server: &Server, call: &Call) -> anyhow::Result<Transcript> {
    let mut connection = Tapped::connect(server.address()).await?;
    let (response, mut request) = connection.begin(call.path, &call.headers).await?;
    if call.is_ended || !call.request.is_empty() {
        request.send_data(call.request.clone().into(), call.is_ended)?;
    }
    let is_last = |frame: &Frame| match (frame.kind, frame.stream) {
        (RST_STREAM, STREAM) | (GOAWAY, _) => true,
        (HEADERS, STREAM) => call.is_ended && frame.flags & END_STREAM != 0,
        _ => false,
    };
    let has_ended = |frames: &[Frame]| frames.iter().any(is_last);
    let frames = match call.until {
        Until::End => connection.frames_once(has_ended).await?,
        Until::EndAfter(bytes) => {
            connection.frames_with_messages(STREAM, 1).await?;
            request.send_data(Bytes::from_static(bytes), false)?;
            connection.frames_once(has_ended).await?
        }
        Until::Messages(count) => connection.frames_with_messages(STREAM, count).await?,
        Until::OtherCall => {
            let (_response, mut other) = connection.begin(RANGE, &[]).await?;
            other.send_data(Bytes::from_static(KEY_A), true)?;
            connection.frames_with_messages(other.stream_id().into(), 1).await?
        }
        Until::Stop => {
            connection.frames_with_messages(STREAM, 1).await?;
            let pid = Pid::from_raw(server.pid().try_into()?).context("no process")?;
            kill_process(pid, Signal::TERM)?;
            connection.frames_once(has_ended).await?
        }
    };
    let len = frames.iter().position(is_last).map_or(frames.len(), |last| last + 1);
    let frames = &frames[..len];
    let header_frames =
        frames.iter().filter(|frame| (frame.kind, frame.stream) == (HEADERS, STREAM));
    let fields = decoded_fields(response, header_frames.count()).await?;
    Ok(describe(frames, fields))
}

/// Returns the fields of the first `count` HEADERS frames of a response, in their order.
async fn decoded_fields(
    response: h2::client::ResponseFuture,
    count: usize,
) -> anyhow::Result<Vec<Transcript>> {
    let lines = |fields: &http::HeaderMap| -> Transcript {
        let lines = fields.iter();
        lines.map(|(name, value)| format!("{name}: {}", value.as_bytes().escape_ascii())).collect()
    };
    if count == 0 {
        return Ok(Vec::new());
    }
    let (head, mut body) = response.await?.into_parts();
    let status = vec![format!(":status: {}", head.status.as_u16())];
    let mut blocks = vec![[status, lines(&head.headers)].concat()];
    if count > 1 {
        while body.data().await.transpose()?.is_some() {}
        blocks.push(lines(&body.trailers().await?.context("no trailers")?));
    }
    Ok(blocks)
}

fn describe(frames: &[Frame], fields: Vec<Transcript>) -> Transcript {
    let mut fields = fields.into_iter();
    let mut messages = messages_by_frame(frames, STREAM).into_iter();
    let mut transcript = Transcript::new();
    for frame in frames {
        let end = if frame.flags & END_STREAM != 0 { ", END_STREAM" } else { "" };
        match (frame.kind, frame.stream) {
            (HEADERS, STREAM) => {
                transcript.push(format!("HEADERS{end}"));
                transcript.extend(fields.next().unwrap_or_default());
            }
            (DATA, STREAM) => match messages.next().unwrap_or_default()[..] {
                [] if end.is_empty() && !frame.payload.is_empty() => {}
                [] => transcript.push(format!("DATA without a message{end}")),
                [0] => transcript.push(format!("DATA with one message{end}")),
                _ => transcript.push(format!("DATA with several messages{end}")),
            },
            (RST_STREAM, STREAM) => transcript.push(format!("RST_STREAM {}", frame.number_at(0))),
            (GOAWAY, _) => {
                let last_stream = frame.number_at(0);
                transcript.push(format!("GOAWAY {} after {last_stream}", frame.number_at(4)));
                let text = frame.payload.get(8..).filter(|text| !text.is_empty());
                transcript.extend(text.map(|text| format!("text: {}", text.escape_ascii())));
            }
            _ => {}
        }
    }
    // The number of messages in a snapshot depends on the storage.
    transcript.dedup();
    transcript
}

//! A gRPC client that keeps every frame of the server, for tests of the bytes around the messages.
//!
//! h2 speaks the protocol and decodes the headers, but hides the settings, the flags and most resets. So the server's
//! bytes are recorded on their way to h2. Like eetcd, the client sends no `user-agent` unless a test adds one.

use std::net::SocketAddr;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use h2::SendStream;
use h2::client::{ResponseFuture, SendRequest};
use http::HeaderValue;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedReadHalf;
use tokio::sync::watch;

use crate::blocking::COMMAND_DEADLINE;
use crate::raw::WIDE_WINDOW_BYTES;

// The frame types and flags of HTTP/2.
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const GOAWAY: u8 = 7;
pub const END_STREAM: u8 = 1;
const FRAME_HEAD_BYTES: usize = 9;
/// The bytes before each gRPC message.
const PREFIX_BYTES: usize = 5;
/// The settings of RFC 9113, section 6.5.2, from the ID 1 on.
const SETTING_NAMES: [&str; 6] = [
    "HEADER_TABLE_SIZE",
    "ENABLE_PUSH",
    "MAX_CONCURRENT_STREAMS",
    "INITIAL_WINDOW_SIZE",
    "MAX_FRAME_SIZE",
    "MAX_HEADER_LIST_SIZE",
];

#[derive(Clone, Debug)]
pub struct Frame {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload: Bytes,
}

impl Frame {
    /// Returns the four bytes at an offset of the payload.
    pub fn number_at(&self, offset: usize) -> u32 {
        u32::from_be_bytes(*self.payload[offset..].first_chunk().expect("the frame has this field"))
    }
}

/// One connection without TLS.
pub struct Tapped {
    requests: SendRequest<Bytes>,
    frames: watch::Receiver<Vec<Frame>>,
}

impl Tapped {
    /// Connects with windows that never hold the server back.
    pub async fn connect(address: SocketAddr) -> Result<Self> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let (from_server, to_server) = socket.into_split();
        let (to_h2, from_tap) = tokio::io::duplex(64 << 10);
        let (recorded, frames) = watch::channel(Vec::new());
        tokio::spawn(record(from_server, to_h2, recorded));
        let (requests, connection) = h2::client::Builder::new()
            .initial_window_size(WIDE_WINDOW_BYTES)
            .initial_connection_window_size(WIDE_WINDOW_BYTES)
            .handshake(tokio::io::join(from_tap, to_server))
            .await?;
        tokio::spawn(connection);
        Ok(Self { requests, frames })
    }

    /// Sends the head of a call. `headers` replace the usual ones of the same name.
    pub async fn begin(
        &self,
        path: &str,
        headers: &[(&'static str, &'static str)],
    ) -> Result<(ResponseFuture, SendStream<Bytes>)> {
        let mut request = http::Request::post(format!("http://member{path}")).body(())?;
        let usual = [("content-type", "application/grpc"), ("te", "trailers")];
        for (name, value) in usual.iter().chain(headers) {
            request.headers_mut().insert(*name, HeaderValue::from_static(value));
        }
        Ok(self.requests.clone().ready().await?.send_request(request, false)?)
    }

    /// Returns all frames of the server so far, once they satisfy `is_done`.
    pub async fn frames_once(&mut self, is_done: impl Fn(&[Frame]) -> bool) -> Result<Vec<Frame>> {
        let done = self.frames.wait_for(|frames| is_done(frames));
        let done = tokio::time::timeout(COMMAND_DEADLINE, done).await;
        let frames = done.context("the expected frames do not arrive")?;
        Ok(frames.context("the server has closed the connection")?.clone())
    }

    /// Returns all frames of the server so far, once `count` messages have begun on a stream.
    pub async fn frames_with_messages(&mut self, stream: u32, count: usize) -> Result<Vec<Frame>> {
        self.frames_once(|frames| messages_by_frame(frames, stream).concat().len() >= count).await
    }

    /// Returns the names and values in the server's first frame.
    pub async fn settings(&mut self) -> Result<Vec<(&'static str, u32)>> {
        let frames = self.frames_once(|frames| !frames.is_empty()).await?;
        let setting = |&[_, id, value @ ..]: &[u8; 6]| {
            let name = SETTING_NAMES.get(usize::from(id).wrapping_sub(1));
            (name.copied().unwrap_or("another setting"), u32::from_be_bytes(value))
        };
        Ok(frames[0].payload.as_chunks().0.iter().map(setting).collect())
    }
}

/// Passes the server's frames on to h2, until the connection ends.
async fn record(
    from_server: OwnedReadHalf,
    mut to_h2: DuplexStream,
    recorded: watch::Sender<Vec<Frame>>,
) -> std::io::Result<()> {
    let mut from_server = tokio::io::BufReader::new(from_server);
    loop {
        let mut head = [0; FRAME_HEAD_BYTES];
        from_server.read_exact(&mut head).await?;
        let [a, b, c, kind, flags, stream @ ..] = head;
        let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        from_server.read_exact(&mut payload).await?;
        to_h2.write_all(&[&head[..], &payload].concat()).await?;
        let stream = u32::from_be_bytes(stream);
        let frame = Frame { kind, flags, stream, payload: payload.into() };
        recorded.send_modify(|frames| frames.push(frame));
    }
}

/// Returns for each DATA frame of a stream the offsets in its payload at which messages begin.
pub fn messages_by_frame(frames: &[Frame], stream: u32) -> Vec<Vec<usize>> {
    let data = frames.iter().filter(|frame| (frame.kind, frame.stream) == (DATA, stream));
    let payloads: Vec<&[u8]> = data.map(|frame| &frame.payload[..]).collect();
    let body = payloads.concat();
    let mut next_message = 0;
    let mut frame_start = 0;
    let offsets_in = |payload: &[u8]| {
        let mut offsets = Vec::new();
        while next_message < frame_start + payload.len()
            && let Some(&[_, len @ ..]) = body[next_message..].first_chunk::<PREFIX_BYTES>()
        {
            offsets.push(next_message - frame_start);
            next_message += PREFIX_BYTES + u32::from_be_bytes(len) as usize;
        }
        frame_start += payload.len();
        offsets
    };
    payloads.into_iter().map(offsets_in).collect()
}

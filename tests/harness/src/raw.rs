//! gRPC clients whose reading speed a test decides.
//!
//! A client library reads its socket in the background, and so hides a slow application from the member until its windows
//! are full. These clients write the frames of HTTP/2 themselves, and read only when the test says so.

use std::collections::HashMap;
use std::io::{ErrorKind, Read as _, Write as _};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use prost::Message;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use socket2::{SockAddr, Socket, Type};

/// Long enough for an emulated machine.
const DEADLINE: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(20);
/// A window with which flow control never holds the member back.
pub const WIDE_WINDOW_BYTES: u32 = 1 << 30;

// The frame types and flags of HTTP/2.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const WINDOW_UPDATE: u8 = 8;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const FRAME_HEAD_BYTES: usize = 9;

pub struct RawClient {
    socket: Socket,
    /// The beginning of the next frame.
    unparsed: Vec<u8>,
    /// The bytes of messages that have arrived on each stream.
    received: HashMap<u32, usize>,
    next_stream: u32,
    is_closed: bool,
}

/// Lets this process, and the members that it starts, open as many files as the system allows.
pub fn allow_many_connections() -> Result<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    Ok(setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?)
}

impl RawClient {
    /// Connects with a small receive buffer, so that unread bytes wait on the member's side.
    pub fn connect(address: &SockAddr) -> Result<Self> {
        Self::connect_with(address, Some(8 << 10), WIDE_WINDOW_BYTES)
    }

    /// Without `buffer_bytes`, the kernel tunes the receive buffer. Each stream begins with a window of `window_bytes`.
    pub fn connect_with(
        address: &SockAddr,
        buffer_bytes: Option<usize>,
        window_bytes: u32,
    ) -> Result<Self> {
        const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];
        let socket = Socket::new(address.domain(), Type::STREAM, None)?;
        buffer_bytes.map(|bytes| socket.set_recv_buffer_size(bytes)).transpose()?;
        if !address.is_unix() {
            socket.set_tcp_nodelay(true)?;
        }
        socket.connect(address)?;
        (&socket).write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")?;
        let received = HashMap::new();
        let mut client =
            Self { socket, unparsed: Vec::new(), received, next_stream: 1, is_closed: false };
        let settings = [&INITIAL_WINDOW_SIZE[..], &window_bytes.to_be_bytes()].concat();
        client.send(SETTINGS, 0, 0, &settings)?;
        client.widen(0)?;
        Ok(client)
    }

    fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Result<()> {
        let [_, len @ ..] = u32::try_from(payload.len())?.to_be_bytes();
        let frame = [&len[..], &[kind, flags], &stream.to_be_bytes(), payload].concat();
        Ok(self.socket.write_all(&frame)?)
    }

    /// Lets the member send as much as it likes on a stream. The stream 0 stands for the connection.
    pub fn widen(&mut self, stream: u32) -> Result<()> {
        self.return_window(stream, WIDE_WINDOW_BYTES)
    }

    /// Lets the member send `bytes` more on a stream.
    pub fn return_window(&mut self, stream: u32, bytes: u32) -> Result<()> {
        self.send(WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes())
    }

    /// Begins an RPC with one short message, and returns its stream. Only a watch stays open for more requests.
    pub fn call(&mut self, path: &str, request: &impl Message) -> Result<u32> {
        let stream = self.next_stream;
        self.next_stream += 2;
        // POST, http, the path, an authority, the content type and the user agent, in HPACK.
        let start = [0x83, 0x86, 0x04, u8::try_from(path.len())?];
        // A member chooses its frames by the user agent, and these clients stand for gRPC libraries.
        let rest = b"\x01\x01x\x0f\x10\x10application/grpc\x0f\x2b\x09grpc-go/1";
        let fields = [&start, path.as_bytes(), rest].concat();
        self.send(HEADERS, END_HEADERS, stream, &fields)?;
        let len = u32::try_from(request.encoded_len())?.to_be_bytes();
        let flags = if path.ends_with("/Watch") { 0 } else { END_STREAM };
        self.send(DATA, flags, stream, &[&[0][..], &len, &request.encode_to_vec()].concat())?;
        Ok(stream)
    }

    /// Creates a watcher on a stream of its own, and returns that stream once the member has confirmed it.
    pub fn watch(&mut self, create: pb::WatchCreateRequest) -> Result<u32> {
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let stream = self.call("/etcdserverpb.Watch/Watch", &request)?;
        self.socket.set_read_timeout(Some(DEADLINE))?;
        while self.received(stream) == 0 {
            let mut bytes = [0; 256];
            let len = self.socket.read(&mut bytes)?;
            ensure!(len > 0, "the member has closed a new connection");
            self.parse(&bytes[..len]);
        }
        Ok(stream)
    }

    /// Returns the bytes of messages that have arrived on a stream.
    pub fn received(&self, stream: u32) -> usize {
        self.received.get(&stream).copied().unwrap_or(0)
    }

    /// The same for all streams together.
    pub fn all_received(&self) -> usize {
        self.received.values().sum()
    }

    /// Returns whether the member has reset the connection, or a read has found its end.
    pub fn is_closed(&mut self) -> bool {
        self.is_closed |= !matches!(self.socket.take_error(), Ok(None));
        self.is_closed
    }

    /// Reads up to `bytes_max` of the bytes that have arrived, without waiting.
    pub fn read(&mut self, mut bytes_max: usize) -> Result<()> {
        let mut bytes = vec![0; bytes_max.min(64 << 10)];
        self.socket.set_nonblocking(true)?;
        while bytes_max > 0 && !self.is_closed {
            let wanted = bytes.len().min(bytes_max);
            match self.socket.read(&mut bytes[..wanted]) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Ok(0) | Err(_) => self.is_closed = true,
                Ok(len) => {
                    self.parse(&bytes[..len]);
                    bytes_max -= len;
                }
            }
        }
        Ok(self.socket.set_nonblocking(false)?)
    }

    fn parse(&mut self, bytes: &[u8]) {
        self.unparsed.extend_from_slice(bytes);
        while let Some(&[a, b, c, kind, flags, ref stream @ ..]) =
            self.unparsed.first_chunk::<FRAME_HEAD_BYTES>()
        {
            let stream = u32::from_be_bytes(*stream);
            let len = u32::from_be_bytes([0, a, b, c]) as usize;
            if self.unparsed.len() < FRAME_HEAD_BYTES + len {
                return;
            }
            self.unparsed.drain(..FRAME_HEAD_BYTES + len);
            match (kind, flags) {
                (DATA, _) => *self.received.entry(stream).or_default() += len,
                (SETTINGS, 0) => self.is_closed |= self.send(SETTINGS, ACK, 0, &[]).is_err(),
                _ => {}
            }
        }
    }
}

/// Lets each client read at `bytes_per_second` until `is_done`. Fails if the member closes one of them.
pub fn read_until(
    clients: &mut [RawClient],
    bytes_per_second: usize,
    mut is_done: impl FnMut(&mut [RawClient]) -> Result<bool>,
) -> Result<()> {
    let deadline = Instant::now() + DEADLINE;
    let mut read_at = Instant::now();
    while !is_done(clients)? {
        ensure!(Instant::now() < deadline, "the responses do not arrive");
        std::thread::sleep(POLL);
        let elapsed = std::mem::replace(&mut read_at, Instant::now()).elapsed();
        let bytes = (elapsed.as_secs_f64() * bytes_per_second as f64) as usize;
        clients.iter_mut().try_for_each(|client| client.read(bytes))?;
        let closed = count_closed(clients);
        ensure!(closed == 0, "the member has closed {closed} of {} reading clients", clients.len());
    }
    Ok(())
}

/// Lets each client read at `bytes_per_second` until it has `bytes` of messages.
pub fn read_all(clients: &mut [RawClient], bytes_per_second: usize, bytes: usize) -> Result<()> {
    read_until(clients, bytes_per_second, |clients| Ok(have_all(clients, bytes)))
}

pub fn have_all(clients: &[RawClient], bytes: usize) -> bool {
    clients.iter().all(|client| client.all_received() >= bytes)
}

pub fn count_closed(clients: &mut [RawClient]) -> usize {
    clients.iter_mut().map(RawClient::is_closed).filter(|is_closed| *is_closed).count()
}

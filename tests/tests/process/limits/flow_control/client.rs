//! A gRPC client that obeys the member's windows, and interleaves its streams as gRPC for Go does.
//!
//! It has no thread of its own, so a test decides when it writes and when it reads.

use std::collections::{HashMap, VecDeque};
use std::io::{ErrorKind, Read as _, Write as _};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use bytes::{Buf as _, Bytes, BytesMut};
use prost::Message;
use quorate_harness::process::START_DEADLINE;
use quorate_harness::raw::WIDE_WINDOW_BYTES;
use quorate_proto::etcdserverpb as pb;
use socket2::{SockAddr, Socket, Type};

use crate::api::hang_ups::{
    ACK, DATA, END_STREAM, HEADERS, PING, SETTINGS, call_head_with, cancel, frame, grpc_message,
};
use crate::limits::strangers::{GZIP, gzipped};

const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const FRAME_BYTES: usize = 16 << 10;
/// The window that the member's settings give each stream.
const STREAM_WINDOW_BYTES: usize = 1 << 20;
/// The pause after a step in which no byte has moved.
const POLL: Duration = Duration::from_millis(1);

pub(crate) struct WindowClient {
    socket: Socket,
    unsent: BytesMut,
    unparsed: BytesMut,
    calls: HashMap<u32, Call>,
    /// The streams with bytes to send, in the order of their next frames.
    uploads: VecDeque<u32>,
    /// The bytes that the member still allows on the whole connection.
    pub(crate) window_bytes: usize,
    /// The bytes of messages that the windows have let through.
    pub(crate) uploaded_bytes: usize,
    pub(crate) pongs: usize,
    /// The calls that have ended, with or without a response.
    pub(crate) ended: usize,
    /// The calls that have ended after a response.
    pub(crate) succeeded: usize,
}

struct Call {
    upload: Bytes,
    is_unary: bool,
    window_bytes: usize,
    received_bytes: usize,
}

impl WindowClient {
    /// Connects, and waits for the member's first window. The member may send `stream_window_bytes` on each stream.
    pub(crate) fn connect(address: &SockAddr, stream_window_bytes: u32) -> Result<Self> {
        let socket = Socket::new(address.domain(), Type::STREAM, None)?;
        socket.connect(address)?;
        socket.set_nonblocking(true)?;
        if !address.is_unix() {
            socket.set_tcp_nodelay(true)?;
        }
        let mut client = Self {
            socket,
            unsent: BytesMut::from(&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..]),
            unparsed: BytesMut::new(),
            calls: HashMap::new(),
            uploads: VecDeque::new(),
            window_bytes: 65_535,
            uploaded_bytes: 0,
            pongs: 0,
            ended: 0,
            succeeded: 0,
        };
        client.set_stream_windows(stream_window_bytes);
        client.widen(0);
        client.until("the first window", |client| client.window_bytes > 65_535)?;
        Ok(client)
    }

    pub(crate) fn set_stream_windows(&mut self, bytes: u32) {
        const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];
        let setting = [&INITIAL_WINDOW_SIZE[..], &bytes.to_be_bytes()].concat();
        self.unsent.extend(frame(SETTINGS, 0, 0, &setting));
    }

    /// Lets the member send as much as it likes on a stream. The stream 0 stands for the connection.
    pub(crate) fn widen(&mut self, stream: u32) {
        self.unsent.extend(frame(WINDOW_UPDATE, 0, stream, &WIDE_WINDOW_BYTES.to_be_bytes()));
    }

    pub(crate) fn ping(&mut self) {
        self.unsent.extend(frame(PING, 0, 0, &[0; 8]));
    }

    /// Begins a call of a method such as `KV/Put`, without a message. Returns its stream.
    pub(crate) fn open(&mut self, method: &str) -> u32 {
        self.open_with(method, b"")
    }

    fn open_with(&mut self, method: &str, fields: &[u8]) -> u32 {
        let stream = 2 * self.calls.len() as u32 + 1;
        self.unsent.extend(call_head_with(stream, method, fields));
        let call = Call {
            upload: Bytes::new(),
            is_unary: method.starts_with("KV/"),
            window_bytes: STREAM_WINDOW_BYTES,
            received_bytes: 0,
        };
        self.calls.insert(stream, call);
        stream
    }

    /// Queues the next message of a stream that has sent all earlier ones.
    pub(crate) fn send(&mut self, stream: u32, message: &impl Message) {
        self.call_mut(stream).upload = grpc_message(message).into();
        self.uploads.push_back(stream);
    }

    pub(crate) fn call(&mut self, method: &str, message: &impl Message) -> u32 {
        let stream = self.open(method);
        self.send(stream, message);
        stream
    }

    pub(crate) fn put(&mut self, key: &str, value_bytes: usize) {
        let value = vec![b'v'; value_bytes].into();
        let put = pb::PutRequest { key: key.to_owned().into(), value, ..Default::default() };
        self.call("KV/Put", &put);
    }

    /// Sends the same put `count` times, compressed with gzip.
    pub(crate) fn put_compressed(&mut self, put: &pb::PutRequest, count: usize) {
        let message = Bytes::from(gzipped(&put.encode_to_vec()));
        for _ in 0..count {
            let stream = self.open_with("KV/Put", GZIP);
            self.call_mut(stream).upload = message.clone();
            self.uploads.push_back(stream);
        }
    }

    pub(crate) fn cancel_all(&mut self) {
        self.uploads.clear();
        self.unsent.extend(self.calls.keys().copied().flat_map(cancel));
    }

    pub(crate) fn received(&self, stream: u32) -> usize {
        self.calls[&stream].received_bytes
    }

    /// Returns whether the socket has taken all that the connection's window allows.
    pub(crate) fn has_written(&self) -> bool {
        self.unsent.is_empty() && (self.uploads.is_empty() || self.window_bytes == 0)
    }

    fn call_mut(&mut self, stream: u32) -> &mut Call {
        self.calls.get_mut(&stream).expect("the stream was opened")
    }

    /// Writes as much as the windows and the socket take now. Returns whether that was anything.
    pub(crate) fn write(&mut self) -> Result<bool> {
        let mut has_moved = false;
        loop {
            if self.unsent.is_empty() {
                self.queue_data_frame();
            }
            if self.unsent.is_empty() {
                return Ok(has_moved);
            }
            match self.socket.write(&self.unsent) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(has_moved),
                written => self.unsent.advance(written?),
            }
            has_moved = true;
        }
    }

    fn queue_data_frame(&mut self) {
        let bytes_max = self.window_bytes.min(FRAME_BYTES);
        let may_send = |stream: &u32| bytes_max > 0 && self.calls[stream].window_bytes > 0;
        let next = self.uploads.iter().position(may_send);
        let Some(stream) = next.and_then(|at| self.uploads.remove(at)) else { return };
        let call = self.call_mut(stream);
        let data = call.upload.split_to(call.upload.len().min(call.window_bytes).min(bytes_max));
        call.window_bytes -= data.len();
        let is_whole = call.upload.is_empty();
        let flags = if is_whole && call.is_unary { END_STREAM } else { 0 };
        if !is_whole {
            self.uploads.push_back(stream);
        }
        self.window_bytes -= data.len();
        self.uploaded_bytes += data.len();
        self.unsent.extend_from_slice(&frame(DATA, flags, stream, &data));
    }

    /// Reads all that has arrived. Returns whether that was anything.
    pub(crate) fn read(&mut self) -> Result<bool> {
        let mut bytes = vec![0; 256 << 10];
        let mut has_moved = false;
        loop {
            match self.socket.read(&mut bytes) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(has_moved),
                Ok(0) => bail!("the member has closed the connection"),
                read => self.unparsed.extend_from_slice(&bytes[..read?]),
            }
            has_moved = true;
            while let Some(&[a, b, c, kind, flags, stream @ ..]) = self.unparsed.first_chunk::<9>()
            {
                let frame_bytes = 9 + u32::from_be_bytes([0, a, b, c]) as usize;
                if self.unparsed.len() < frame_bytes {
                    break;
                }
                let frame = self.unparsed.split_to(frame_bytes);
                self.take_frame(kind, flags, u32::from_be_bytes(stream), &frame[9..])?;
            }
        }
    }

    fn take_frame(&mut self, kind: u8, flags: u8, stream: u32, mut payload: &[u8]) -> Result<()> {
        match (kind, flags) {
            (DATA, _) => self.call_mut(stream).received_bytes += payload.len(),
            (HEADERS, _) if flags & END_STREAM != 0 => {
                self.ended += 1;
                self.succeeded += usize::from(self.received(stream) > 0);
            }
            (SETTINGS, 0) => self.unsent.extend(frame(SETTINGS, ACK, 0, &[])),
            (PING, ACK) => self.pongs += 1,
            (WINDOW_UPDATE, _) if stream == 0 => self.window_bytes += payload.get_u32() as usize,
            (WINDOW_UPDATE, _) => self.call_mut(stream).window_bytes += payload.get_u32() as usize,
            (GOAWAY, _) => bail!("the member ends the connection: {payload:?}"),
            _ => {}
        }
        Ok(())
    }

    /// Writes and reads until `is_done`, which may also begin further calls.
    pub(crate) fn until(
        &mut self,
        what: &str,
        mut is_done: impl FnMut(&mut Self) -> bool,
    ) -> Result<()> {
        run_until(std::slice::from_mut(self), what, |clients| is_done(&mut clients[0]))
    }

    /// Writes without reading, until the window is used up or all is sent.
    pub(crate) fn write_all(&mut self) -> Result<()> {
        ensure!(self.write_within(START_DEADLINE)?, "the member does not read");
        Ok(())
    }

    /// As [`WindowClient::write_all`]. Returns false once the socket has taken nothing for `silence`.
    pub(crate) fn write_within(&mut self, silence: Duration) -> Result<bool> {
        let mut moved_at = Instant::now();
        while !self.has_written() && moved_at.elapsed() < silence {
            match self.write()? {
                true => moved_at = Instant::now(),
                false => std::thread::sleep(POLL),
            }
        }
        Ok(self.has_written())
    }
}

/// Lets each client write and read until `is_done`. Fails if no byte moves for a long time.
pub(crate) fn run_until(
    clients: &mut [WindowClient],
    what: &str,
    mut is_done: impl FnMut(&mut [WindowClient]) -> bool,
) -> Result<()> {
    let mut moved_at = Instant::now();
    while !is_done(clients) {
        let mut has_moved = false;
        for client in clients.iter_mut() {
            has_moved |= client.write()? | client.read()?;
        }
        match has_moved {
            true => moved_at = Instant::now(),
            false => std::thread::sleep(POLL),
        }
        ensure!(moved_at.elapsed() < START_DEADLINE, "not in time: {what}");
    }
    Ok(())
}

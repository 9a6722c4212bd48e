//! Decompresses the requests of a call with `grpc-encoding: gzip`. Replies stay uncompressed, as gRPC allows.
//!
//! The length limit applies to each message twice: before it is buffered, and while it is decompressed.

use std::future::poll_fn;
use std::io::{self, Write as _};

use bytes::{Buf as _, Bytes, BytesMut};
use flate2::write::MultiGzDecoder;
use futures_util::stream;
use http::HeaderMap;
use http_body::Frame;
use http_body_util::StreamBody;
use quorate_logic::watch::PREFIX_LEN;
use tonic::Status;

use super::body::{cut_short, too_long};
use super::request_body::Source;
use crate::api::caller::header;
use crate::api::watch::take_front;
use crate::net::Held;

const ENCODING: &str = "grpc-encoding";
/// The first byte of a compressed message.
const COMPRESSED: u8 = 1;
/// The most compressed bytes in one step. The decoder itself limits the output of a step to 32 KiB.
const STEP_BYTES_MAX: usize = 4 << 10;
/// The longest message that is decompressed without a pause.
const SHORT_BYTES_MAX: usize = 64 << 10;
/// The window and the buffers of a decoder.
const DECODER_BYTES: usize = 96 << 10;

/// Returns whether the requests of a call may be compressed. Removes the header, which tonic would refuse.
pub(super) fn take_header(headers: &mut HeaderMap) -> bool {
    header(headers, ENCODING).is_some_and(|name| name == "gzip")
        && headers.remove(ENCODING).is_some()
}

/// Returns whether a call still names a compression after [`take_header`]. tonic refuses such a call.
pub(super) fn is_other_compression(headers: &HeaderMap) -> bool {
    header(headers, ENCODING).is_some_and(|name| name != "identity")
}

/// Returns the messages of `source`, none of which is compressed or longer than `len_max`.
pub(super) fn decompressed(source: Source, len_max: usize, memory: Held) -> Source {
    let messages = Messages { source, buffer: BytesMut::new(), len_max, memory };
    let frames = stream::try_unfold(messages, |mut messages| async move {
        let message = messages.next().await?;
        Ok::<_, Status>(message.map(|message| (Frame::data(message), messages)))
    });
    Source::Translated(tonic::body::Body::new(StreamBody::new(frames)))
}

struct Messages {
    source: Source,
    /// Bytes that have arrived and are not decompressed.
    buffer: BytesMut,
    len_max: usize,
    /// Counts `buffer`, and the message that is being decompressed.
    memory: Held,
}

impl Messages {
    /// Returns the next message with its prefix.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            self.memory.set_bytes(self.buffer.len());
            match self.take_buffered()? {
                Some(message) if message[0] == COMPRESSED => {
                    return self.decompress(message.slice(PREFIX_LEN..)).await.map(Some);
                }
                Some(message) => return Ok(Some(message)),
                None => {}
            }
            match poll_fn(|cx| self.source.poll_frame(cx)).await {
                Some(frame) => self.buffer.extend(frame?.into_data().ok()),
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err(cut_short()),
            }
        }
    }

    /// Takes the first message with its prefix, if the buffer has all of it.
    fn take_buffered(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(&[_, len @ ..]) = self.buffer.first_chunk::<PREFIX_LEN>() else { return Ok(None) };
        let len = u32::from_be_bytes(len) as usize;
        if len > self.len_max {
            return Err(too_long(len, self.len_max));
        }
        if self.buffer.len() < PREFIX_LEN + len {
            return Ok(None);
        }
        Ok(Some(take_front(&mut self.buffer, PREFIX_LEN + len)))
    }

    /// Decompresses in steps, because this thread serves other sockets too, and a short input can take long.
    async fn decompress(&mut self, mut compressed: Bytes) -> Result<Bytes, Status> {
        let total_bytes = compressed.len();
        let input_bytes = self.buffer.len() + total_bytes;
        tokio::task::yield_now().await;
        let mut decoder = MultiGzDecoder::new(vec![0; PREFIX_LEN]);
        while !compressed.is_empty() {
            let step = &compressed[..compressed.len().min(STEP_BYTES_MAX)];
            match decoder.write(step).map_err(corrupt)? {
                0 => return Err(corrupt(io::ErrorKind::InvalidData.into())),
                read_bytes => compressed.advance(read_bytes),
            }
            self.checked_len(decoder.get_ref())?;
            self.memory.set_bytes(input_bytes + DECODER_BYTES + decoder.get_ref().len());
            // A short message is done without a pause, so a burst of calls needs only one decoder at a time.
            if total_bytes.max(decoder.get_ref().len()) > SHORT_BYTES_MAX {
                tokio::task::yield_now().await;
            }
        }
        let mut message = decoder.finish().map_err(corrupt)?;
        // The receiver counts the message from now on.
        self.memory.set_bytes(self.buffer.len());
        let len = self.checked_len(&message)?;
        message[1..PREFIX_LEN].copy_from_slice(&len.to_be_bytes());
        Ok(message.into())
    }

    /// Returns the length of a message without its prefix, if the limit allows it.
    fn checked_len(&self, message: &[u8]) -> Result<u32, Status> {
        let (len, len_max) = (message.len() - PREFIX_LEN, self.len_max);
        u32::try_from(len).ok().filter(|_| len <= len_max).ok_or_else(|| {
            Status::resource_exhausted(format!(
                "grpc: received message after decompression larger than max {len_max}"
            ))
        })
    }
}

fn corrupt(error: io::Error) -> Status {
    Status::internal(format!("grpc: failed to decompress the message: {error}"))
}

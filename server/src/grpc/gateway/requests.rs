//! The requests of a JSON client, as the body of a gRPC call.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::stream::{BoxStream, Stream, StreamExt as _};
use http_body::{Body, Frame};
use prost_reflect::MessageDescriptor;
use tonic::Status;

use super::from_json::{encode, invalid};
use super::routes::Route;
use crate::api::watch::take_front;
use crate::net::{Account, CallMemory, CountedBody};

/// Objects and lists that may be open at once. The limit bounds the parser's stack.
const DEPTH_MAX: usize = 100;
/// The time for which the rest of an HTTP/1 body is discarded.
const DISCARD_TIME_MAX: Duration = Duration::from_secs(5);

/// JSON text, in pieces of any size.
pub(super) type Input = BoxStream<'static, Result<Bytes, Status>>;

pub(super) struct Requests {
    /// `None` after the last request, or after an error.
    input: Option<Input>,
    objects: Objects,
    message: MessageDescriptor,
    is_stream: bool,
    /// Counts the text of incomplete requests.
    memory: CallMemory,
}

impl Requests {
    /// Translates the requests in `input`. Each may have `json_bytes_max`.
    pub(super) fn new(
        input: Input,
        route: &Route,
        json_bytes_max: usize,
        account: &Account,
    ) -> Self {
        Self {
            input: Some(input),
            objects: Objects { bytes_max: json_bytes_max, ..Objects::default() },
            message: route.request(),
            is_stream: route.has_request_stream(),
            memory: account.hold_call(),
        }
    }

    fn poll_json(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        while let Some(input) = &mut self.input {
            let object = self.objects.take()?;
            self.memory.replace(usize::MAX, self.objects.text.len());
            if object.is_some() {
                return Poll::Ready(Ok(object));
            }
            match ready!(input.poll_next_unpin(cx)) {
                Some(piece) => self.objects.text.extend_from_slice(&piece?),
                None if self.objects.depth > 0 => {
                    return Poll::Ready(Err(invalid("the body ends within an object")));
                }
                None if self.is_stream => break,
                // An empty body stands for a request without fields.
                None => return Poll::Ready(Ok(Some(Bytes::from_static(b"{}")))),
            }
        }
        Poll::Ready(Ok(None))
    }
}

impl Body for Requests {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let json = ready!(self.poll_json(cx)).transpose();
        let message = json.map(|json| encode(&self.message, &json?));
        // As in etcd, a method with one request ignores the text behind that request.
        if !(self.is_stream && matches!(message, Some(Ok(_)))) {
            self.input = None;
        }
        Poll::Ready(message.map(|message| message.map(Frame::data)))
    }
}

/// Finds the ends of the JSON objects in a text. Looks at each byte once, however the text arrives.
#[derive(Default)]
struct Objects {
    text: BytesMut,
    bytes_max: usize,
    /// The bytes of `text` that the fields below describe.
    scanned_bytes: usize,
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl Objects {
    /// Removes the first object from the text, if the object is complete.
    ///
    /// # Errors
    /// The text begins with another value, or the object is too long or too deep.
    fn take(&mut self) -> Result<Option<Bytes>, Status> {
        if self.depth == 0 {
            self.text.advance(self.text.len() - self.text.trim_ascii_start().len());
            match self.text.first() {
                // Frees the buffer of an idle stream.
                None => self.text = BytesMut::new(),
                Some(b'{') => {}
                Some(_) => return Err(invalid("expected an object")),
            }
        }
        let end = self.text.len().min(self.bytes_max);
        for at in self.scanned_bytes..end {
            match self.text[at] {
                _ if self.is_escaped => self.is_escaped = false,
                b'"' => self.is_in_string = !self.is_in_string,
                byte if self.is_in_string => self.is_escaped = byte == b'\\',
                b'{' | b'[' if self.depth == DEPTH_MAX => {
                    return Err(invalid(format_args!("more than {DEPTH_MAX} levels of nesting")));
                }
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' if self.depth > 1 => self.depth -= 1,
                b'}' | b']' => {
                    (self.depth, self.scanned_bytes) = (0, 0);
                    return Ok(Some(take_front(&mut self.text, at + 1)));
                }
                _ => {}
            }
        }
        self.scanned_bytes = end;
        if end == self.bytes_max { Err(too_long(self.bytes_max)) } else { Ok(None) }
    }
}

/// Returns the error with the code that etcd gives to a long message.
pub(super) fn too_long(bytes_max: usize) -> Status {
    Status::resource_exhausted(format!(
        "the JSON request is longer than {bytes_max} bytes; send less, or raise --max-request-bytes"
    ))
}

/// The body of an HTTP request.
///
/// If a body is dropped early, hyper closes an HTTP/1 connection, and resets an HTTP/2 stream. Clients like curl then
/// report the reset instead of the error. So the rest of the body is discarded in the background.
pub(super) struct Upload {
    /// `None` after the end.
    body: Option<CountedBody>,
}

impl Upload {
    pub(super) fn new(body: CountedBody) -> Self {
        Self { body: Some(body) }
    }
}

impl Stream for Upload {
    type Item = Result<Bytes, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(body).poll_frame(cx));
        if !matches!(frame, Some(Ok(_))) {
            self.body = None;
        }
        let data = |frame: Frame<Bytes>| frame.into_data().unwrap_or_default();
        Poll::Ready(frame.map(|frame| frame.map(data).map_err(invalid)))
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let Some(mut body) = self.body.take()
            && !body.is_end_stream()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let discard = async move {
                while let Some(Ok(_)) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {}
            };
            runtime.spawn(async { tokio::time::timeout(DISCARD_TIME_MAX, discard).await });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_found_in_any_pieces() {
        let expected = ["{}", r#"{"a":"}\"{\\"}"#, r#"{"b":[{"c":[]}]}"#];
        let text = format!(" {}{}\r\n{}\n", expected[0], expected[1], expected[2]);
        for piece_bytes in 1..=text.len() {
            let mut objects = Objects { bytes_max: expected[2].len(), ..Objects::default() };
            let mut found = Vec::new();
            for piece in text.as_bytes().chunks(piece_bytes) {
                objects.text.extend_from_slice(piece);
                found.extend(std::iter::from_fn(|| objects.take().unwrap()));
            }
            assert_eq!(found, expected, "pieces of {piece_bytes}");
        }
    }
}

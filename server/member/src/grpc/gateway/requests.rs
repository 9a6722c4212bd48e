//! The requests of a JSON client, as the body of a gRPC call.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::stream::{BoxStream, Stream, StreamExt as _};
use http_body::{Body, Frame};
use http_body_util::BodyExt as _;
use prost_reflect::MessageDescriptor;
use tonic::Status;

use super::from_json::{encode, invalid};
use super::routes::Route;
use crate::api::watch::take_front;
use crate::net::{Account, CallMemory, CountedBody};

/// Objects and lists that may be open at once. The limit bounds the parser's stack.
const DEPTH_MAX: usize = 100;
/// The rest of a body is discarded until its client pauses for so long, or has sent so many bytes.
const DISCARD_PAUSE_MAX: Duration = Duration::from_secs(30);
const DISCARD_BYTES_MAX: usize = 256 << 20;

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
        if let Some(body) = self.body.take()
            && !body.is_end_stream()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(discard(body, DISCARD_PAUSE_MAX));
        }
    }
}

/// Reads a body to its end, however slow the client is. Gives up after a pause of `pause_max`, or beyond the limit.
async fn discard(mut body: impl Body<Data = Bytes> + Unpin, pause_max: Duration) {
    let mut bytes = 0;
    while bytes < DISCARD_BYTES_MAX
        && let Ok(Some(Ok(frame))) = tokio::time::timeout(pause_max, body.frame()).await
    {
        bytes += frame.data_ref().map_or(0, Bytes::len);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use http_body_util::StreamBody;
    use tokio::time::{Instant, sleep_until};

    use super::*;

    const PAUSE_MAX: Duration = Duration::from_millis(20);

    /// Returns how many of the pieces are discarded.
    async fn discarded(pieces: impl Stream<Item = Bytes>) -> usize {
        let mut count = 0;
        let frames = pieces.inspect(|_| count += 1).map(|it| Ok::<_, Status>(Frame::data(it)));
        discard(StreamBody::new(Box::pin(frames)), PAUSE_MAX).await;
        count
    }

    #[tokio::test]
    async fn slow_upload_is_discarded_to_its_end() {
        let began = Instant::now();
        let pieces = stream::iter(0..20).then(async |number| {
            sleep_until(began + number * PAUSE_MAX / 4).await;
            Bytes::from_static(b"rest")
        });
        assert_eq!(discarded(pieces).await, 20);
    }

    #[tokio::test]
    async fn stalled_or_endless_upload_is_given_up() {
        assert_eq!(discarded(stream::pending()).await, 0);
        let endless = stream::repeat(Bytes::from(vec![0; 1 << 20]));
        assert_eq!(discarded(endless).await, DISCARD_BYTES_MAX >> 20);
    }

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

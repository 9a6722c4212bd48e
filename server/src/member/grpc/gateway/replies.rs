//! The replies of a gRPC call, as pieces of JSON. A piece never has parts of two replies.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::Stream;
use http::{HeaderMap, Response};
use http_body::{Body as _, Frame};
use tonic::{Code, Status};

use super::routes::Route;
use super::to_json::{JsonWriter, Written};
use crate::member::api::errors::reply_beyond_budget;
use crate::member::grpc::body::ReplyBody;
use crate::member::net::{Account, CallMemory};

/// The bytes of JSON after which other clients get their turn.
const STEP_BYTES: usize = 256 << 10;

pub(super) struct Replies {
    /// `None` after the end of the call.
    body: Option<ReplyBody>,
    /// The error that ended the call, until it is reported.
    failure: Option<Status>,
    writer: JsonWriter,
    /// The beginning of the next piece.
    json: Vec<u8>,
    /// Whether each piece must be a whole reply.
    is_whole: bool,
    is_unary: bool,
    account: Account,
    /// Counts `json`.
    memory: CallMemory,
}

impl Replies {
    pub(super) fn new(
        response: Response<ReplyBody>,
        route: &Route,
        is_whole: bool,
        account: Account,
    ) -> Self {
        let failure = failure_in(response.headers());
        Self {
            body: Some(response.into_body()).filter(|_| failure.is_none()),
            failure,
            writer: JsonWriter::new(route.reply(), route.has_reply_stream()),
            json: Vec::new(),
            is_whole,
            is_unary: !route.has_reply_stream(),
            memory: account.hold_call(),
            account,
        }
    }

    pub(super) fn is_between_messages(&self) -> bool {
        self.writer.is_between_messages()
    }

    /// Returns the written JSON, which stays on the client's account until it is sent.
    fn take_piece(&mut self) -> Bytes {
        self.memory.replace(usize::MAX, 0);
        self.account.hold_piece(std::mem::take(&mut self.json).into(), self.is_unary, false)
    }

    fn receive(&mut self, frame: Option<Result<Frame<Bytes>, Status>>) {
        self.failure = match frame.map(|frame| frame.map(Frame::into_data)) {
            Some(Ok(Ok(piece))) => return self.writer.push(piece),
            Some(Ok(Err(trailers))) => trailers.trailers_ref().and_then(failure_in),
            Some(Err(status)) => Some(status),
            None => None,
        };
        self.body = None;
    }
}

fn failure_in(headers: &HeaderMap) -> Option<Status> {
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok)
}

impl Stream for Replies {
    type Item = Result<Bytes, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        let step_end = this.json.len() + STEP_BYTES;
        while let Some(body) = &mut this.body {
            let step_bytes = step_end.saturating_sub(this.json.len());
            let written = this.writer.write(&mut this.json, step_bytes);
            if written == Written::Reply || (written == Written::Step && !this.is_whole) {
                return Poll::Ready(Some(Ok(this.take_piece())));
            }
            this.memory.replace(usize::MAX, 0);
            if !this.account.has_room(this.json.len()) {
                this.failure = Some(reply_beyond_budget(std::mem::take(&mut this.json).len()));
                this.body = None;
                break;
            }
            this.memory.replace(0, this.json.len());
            if written == Written::Step {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let frame = ready!(Pin::new(body).poll_frame(cx));
            this.receive(frame);
        }
        Poll::Ready(this.failure.take().map(Err))
    }
}

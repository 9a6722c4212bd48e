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
use crate::api::errors::reply_beyond_budget;
use crate::grpc::body::ReplyBody;
use crate::net::{Account, CallMemory, Outflow};

/// The bytes of JSON after which other clients get their turn.
const STEP_BYTES: usize = 256 << 10;
/// Fewer bytes of an incomplete reply wait for the rest.
const PIECE_BYTES_MIN: usize = 16 << 10;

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
    /// Keeps the JSON on the account, and in the reservation of its call, until it is sent.
    outflow: Outflow,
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
        let call = response.body().memory().unwrap_or_else(|| account.hold_call());
        let outflow = Outflow::new(call, response.body().flow(), !is_whole);
        Self {
            body: failure.is_none().then(|| response.into_body()),
            failure,
            writer: JsonWriter::new(route.reply(), route.has_reply_stream()),
            json: Vec::new(),
            is_whole,
            outflow,
            memory: account.hold_call(),
            account,
        }
    }

    pub(super) fn is_between_messages(&self) -> bool {
        self.writer.is_between_messages() && self.outflow.unsent_bytes() == 0
    }

    /// Returns the next piece of JSON.
    fn poll_json(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        let step_end = self.json.len() + STEP_BYTES;
        while let Some(body) = &mut self.body {
            let step_bytes = step_end.saturating_sub(self.json.len());
            let written = self.writer.write(&mut self.json, step_bytes);
            self.memory.replace(usize::MAX, 0);
            // The next piece of the reply may have to wait for its reservation. No JSON should wait with it.
            let is_worth_sending = written == Written::Step || self.json.len() >= PIECE_BYTES_MIN;
            if written == Written::Reply || (is_worth_sending && !self.is_whole) {
                return Poll::Ready(Some(Ok(std::mem::take(&mut self.json).into())));
            }
            if !self.account.has_room(self.json.len()) {
                self.failure = Some(reply_beyond_budget(std::mem::take(&mut self.json).len()));
                self.body = None;
                break;
            }
            self.memory.replace(0, self.json.len());
            if written == Written::Step {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let frame = ready!(Pin::new(body).poll_frame(cx));
            self.receive(frame);
        }
        Poll::Ready(self.failure.take().map(Err))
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
        loop {
            if let Some(slice) = ready!(this.outflow.poll_slice(cx)) {
                return Poll::Ready(Some(Ok(slice)));
            }
            match ready!(this.poll_json(cx)) {
                Some(Ok(json)) => this.outflow.push(json),
                end => return Poll::Ready(end),
            }
        }
    }
}

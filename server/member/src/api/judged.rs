//! Ends a snapshot or a `RangeStream` once its caller has lost the token or the permission.

use std::pin::Pin;
use std::task::{self, Poll, ready};

use tokio_stream::Stream;
use tonic::Status;

use super::access::{Check, audit};
use super::caller::Caller;
use super::context::Context;

/// Returns the refusal of a caller by the users that the member has applied now.
type Judge = Box<dyn Fn() -> Result<(), Status> + Send>;

/// The messages of a stream, each of which is sent only if the caller still passes the check of its request.
pub(crate) struct Judged<S> {
    /// `None` after a refusal, so that the stream's pin is free even if the client reads no further.
    messages: Option<S>,
    judge: Judge,
}

impl<S> Judged<S> {
    /// `method` and `request` name the stream in the audit log.
    pub(super) fn new(
        messages: S,
        context: &Context,
        caller: &Caller,
        (method, request): (&'static str, impl audit::Audited + Send + 'static),
        check: impl Check + 'static,
    ) -> Self {
        let context = context.clone();
        let caller = caller.clone();
        let judge = move || {
            let Err(refusal) = context.judge(&caller, &check) else { return Ok(()) };
            let status = Status::from(refusal);
            audit::Entry::begin(&context, &caller, method, &request).end(Some(&status));
            Err(status)
        };
        Self { messages: Some(messages), judge: Box::new(judge) }
    }
}

impl<T, S: Stream<Item = Result<T, Status>> + Unpin> Stream for Judged<S> {
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(messages) = &mut self.messages else { return Poll::Ready(None) };
        let message = ready!(Pin::new(messages).poll_next(cx));
        if message.is_some()
            && let Err(status) = (self.judge)()
        {
            self.messages = None;
            return Poll::Ready(Some(Err(status)));
        }
        Poll::Ready(message)
    }
}

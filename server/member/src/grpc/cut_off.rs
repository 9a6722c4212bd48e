//! Ends the streams of etcd's Go client on a cut-off member, each in the way after which the client tries another member.
//!
//! `api::cut_off` refuses the unary calls. Watches stay, because the member still serves their history.

use std::time::Duration;

use http::{Request, Response};
use tonic::Status;
use tonic::body::Body;

use super::body::until;
use super::request_body::Source;
use crate::api::caller::repeats_refused_calls;
use crate::api::errors::Refusal;
use crate::api::methods::METHODS;
use crate::config::WhenCutOff;
use crate::runtime::handle::Handle;

/// The shortest life of a stream of renewals. For a single renewal, the client opens the next stream without any pause.
const RENEWALS_TIME_MIN: Duration = Duration::from_millis(250);

/// The way in which a cut-off member ends a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    None,
    /// The stream ends with `UNAVAILABLE`. A renewal may be repeated, so the client opens another stream.
    Renewals,
    /// A refusal becomes a [`RefusedStream`], because the client repeats a `RangeStream` after no status.
    RangeStream,
}

impl Ending {
    pub(super) fn of(request: &Request<Source>, method: usize, handle: &Handle) -> Self {
        let ending = match METHODS[method].1 {
            "LeaseKeepAlive" => Self::Renewals,
            "RangeStream" => Self::RangeStream,
            _ => return Self::None,
        };
        let is_go_client = matches!(request.body(), Source::Network(_))
            && repeats_refused_calls(request.headers());
        if is_go_client && handle.when_cut_off() != WhenCutOff::Wait { ending } else { Self::None }
    }

    pub(super) fn apply(self, mut reply: Response<Body>, handle: &Handle) -> Response<Body> {
        match self {
            Self::None => reply,
            Self::Renewals => {
                let handle = handle.clone();
                let cut_off = async move {
                    tokio::time::sleep(RENEWALS_TIME_MIN).await;
                    handle.cut_off().await;
                };
                reply.map(|stream| until(stream, cut_off, Refusal::NOT_READY))
            }
            Self::RangeStream => {
                let status = Status::from_header_map(reply.headers());
                if status.is_some_and(|status| status.message() == Refusal::NOT_READY.text) {
                    reply.extensions_mut().insert(RefusedStream);
                }
                reply
            }
        }
    }
}

/// Marks a response in whose place HTTP/2 resets the stream with `REFUSED_STREAM`. gRPC then repeats the call once.
#[derive(Clone, Copy)]
pub(crate) struct RefusedStream;

impl RefusedStream {
    /// Turns a marked response into the error for which hyper resets the stream.
    pub(crate) fn check<B>(response: Response<B>) -> Result<Response<B>, h2::Error> {
        match response.extensions().get::<Self>() {
            Some(Self) => Err(h2::Reason::REFUSED_STREAM.into()),
            None => Ok(response),
        }
    }
}

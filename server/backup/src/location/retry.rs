//! Decides which failed requests to an object store are repeated, and for how long.
//!
//! `object_store` limits its retries by their number, or by the time since a transfer began. Neither fits a backup:
//! ten retries end within seconds, and an upload of 30 GB has used up any time limit before its first failure. The
//! library also gives up on `400 RequestTimeout`, which S3 sends when it has waited too long for the bytes of a part.
//! So our [client](super::client) repeats a request itself, until the transfer has made no progress for the stall limit.
//!
//! Every request may be repeated, although its first attempt may have had its effect:
//!
//! - A read, a part, an unconditional write and a deletion are idempotent.
//! - A conditional write or a completion then fails, and [`object`](super::object) compares the stored bytes.
//! - The start of an upload leaves an upload without parts, which is no object and takes no space.
//!
//! A command makes many requests, and goes on after some failures. If each request waited for the whole limit, an
//! outage could hold the command for hours. So [`Patience`] lets only the first request of an outage wait that long.

use std::collections::BTreeSet;
use std::error::Error;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use http::StatusCode;
use object_store::client::{HttpError, HttpErrorKind};
use parking_lot::Mutex;
use quorate_base::text::root_cause;

const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// Enough for a few attempts, if there is a reason not to wait for the stall limit.
pub(super) const SHORT_LIMIT: Duration = Duration::from_secs(3);
/// A repeated request keeps its signature and its token. `object_store` uses a token until five minutes before it expires.
const SIGNATURE_TIME_MIN: Duration = Duration::from_mins(4);

/// The codes of errors that pass by themselves. A store may send them with any status, even with `200 OK`: S3 does so
/// for a completion, and all stores do so for a single object in a deletion of several.
const TRANSIENT_CODES: [&str; 6] = [
    "InternalError",
    "OperationTimedOut",
    "RequestTimeout",
    "ServerBusy",
    "ServiceUnavailable",
    "SlowDown",
];
/// How rustls and hyper report an untrusted server, and an endpoint that has `https` in place of `http` or the reverse.
const MISCONFIGURATIONS: [&str; 3] =
    ["invalid peer certificate", "received corrupt message", "invalid HTTP version"];

/// A response that the client keeps from `object_store`, because the library would apply its own retries to it.
#[derive(Debug, thiserror::Error)]
#[error("the store responded with {status}: {body}")]
pub(super) struct ErrorResponse {
    pub(super) status: StatusCode,
    pub(super) body: String,
}

impl ErrorResponse {
    /// Returns `None` for a success, and for an error such as `404 Not Found` that `object_store` reports at once.
    pub(super) fn find(status: StatusCode, body: &[u8]) -> Option<Self> {
        let body = String::from_utf8_lossy(body);
        let is_server_error = status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED;
        let asks_for_retry =
            matches!(status, StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS);
        let mut codes = body.split("<Code>").skip(1).filter_map(|rest| rest.split('<').next());
        let has_transient_code = codes.any(|code| TRANSIENT_CODES.contains(&code.trim()));
        let is_cut_off =
            status.is_success() && body.contains("<Error>") && !body.contains("</Error>");
        let is_error = is_server_error || asks_for_retry || has_transient_code || is_cut_off;
        is_error.then(|| Self { status, body: body.into_owned() })
    }
}

/// The last error of a request that was repeated in vain.
#[derive(Debug, thiserror::Error)]
#[error("the transfer made no progress for {stall_limit:?}")]
pub(super) struct NoProgress {
    pub(super) stall_limit: Duration,
    #[source]
    pub(super) last: HttpError,
}

/// Returns the first error of type `T` among an error and its sources.
pub(super) fn find_cause<'a, T: Error + 'static>(
    error: &'a (dyn Error + 'static),
) -> Option<&'a T> {
    std::iter::successors(Some(error), |&error| error.source()).find_map(<dyn Error>::downcast_ref)
}

/// Returns whether the same request may succeed later, without a person's help.
pub(super) fn is_transient(error: &HttpError) -> bool {
    if let Some(response) = find_cause::<ErrorResponse>(error) {
        return response.status != StatusCode::INSUFFICIENT_STORAGE;
    }
    let cause = root_cause(error);
    error.kind() != HttpErrorKind::InvalidRequest
        && !MISCONFIGURATIONS.iter().any(|text| cause.contains(text))
}

/// The reasons for this process to shorten its retries. They outlive a client, since each step of a command opens its own.
pub(super) static PATIENCE: Patience = Patience::new();

pub(super) struct Patience {
    /// The servers at which a request has stalled, and which have not responded since.
    stalled: Mutex<BTreeSet<String>>,
    is_stopping: AtomicBool,
}

impl Patience {
    const fn new() -> Self {
        Self { stalled: Mutex::new(BTreeSet::new()), is_stopping: AtomicBool::new(false) }
    }

    /// Returns how long a request to `server`, which has just failed with `error`, may go without progress.
    pub(super) fn limit(&self, server: &str, error: &HttpError, stall_limit: Duration) -> Duration {
        // Without credentials, `object_store` asks the cloud's metadata service. Outside a cloud, none will ever respond.
        let lacks_credentials =
            is_metadata_service(server) && find_cause::<ErrorResponse>(error).is_none();
        let has_stalled = self.stalled.lock().contains(server);
        if lacks_credentials || has_stalled || self.is_stopping.load(Ordering::Relaxed) {
            return stall_limit.min(SHORT_LIMIT);
        }
        stall_limit
    }

    pub(super) fn record_stall(&self, server: &str) {
        self.stalled.lock().insert(server.to_owned());
    }

    pub(super) fn record_response(&self, server: &str) {
        self.stalled.lock().remove(server);
    }

    /// Records that a signal has asked the process to stop.
    pub(super) fn record_stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }
}

fn is_metadata_service(server: &str) -> bool {
    server == "metadata.google.internal"
        || server.parse().is_ok_and(|ip: Ipv4Addr| ip.is_link_local())
}

/// The pauses between the attempts of one request: exponential backoff with jitter.
pub(super) struct Backoff {
    first_failure: Instant,
    pause_max: Duration,
}

impl Backoff {
    pub(super) fn begin(first_failure: Instant) -> Self {
        Self { first_failure, pause_max: PAUSE_MIN }
    }

    /// Returns how long the transfer has been without progress. `last_part` is the time at which the store last
    /// accepted a part of an upload: a store that throttles may refuse one part many times while it takes the others.
    pub(super) fn stalled_for(&self, last_part: Option<Instant>, now: Instant) -> Duration {
        now - last_part.map_or(self.first_failure, |part| part.max(self.first_failure))
    }

    /// Returns whether a refusal may only mean that the request's signature has expired during the retries.
    ///
    /// Such a refusal must not count as a missing permission: a save deletes a snapshot whose manifest is forbidden.
    pub(super) fn may_have_expired(&self, status: StatusCode, now: Instant) -> bool {
        matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
            && now - self.first_failure >= SIGNATURE_TIME_MIN
    }

    pub(super) fn next_pause(&mut self) -> Duration {
        let pause = self.pause_max.mul_f64(0.5 + fastrand::f64() / 2.0);
        self.pause_max = (self.pause_max * 2).min(PAUSE_MAX);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepted_part_is_progress_only_after_the_first_failure() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let backoff = Backoff::begin(at(10));
        assert_eq!(backoff.stalled_for(None, at(70)).as_secs(), 60);
        assert_eq!(backoff.stalled_for(Some(at(1)), at(70)).as_secs(), 60);
        assert_eq!(backoff.stalled_for(Some(at(65)), at(70)).as_secs(), 5);
    }

    #[test]
    fn only_a_late_refusal_may_be_an_expired_signature() {
        let start = Instant::now();
        let after = |minutes| start + Duration::from_mins(minutes);
        let backoff = Backoff::begin(start);
        assert!(backoff.may_have_expired(StatusCode::FORBIDDEN, after(16)));
        assert!(!backoff.may_have_expired(StatusCode::FORBIDDEN, after(1)));
        assert!(!backoff.may_have_expired(StatusCode::OK, after(16)));
    }

    const STALL_LIMIT: Duration = Duration::from_mins(1);

    fn unreachable() -> HttpError {
        HttpError::new(HttpErrorKind::Connect, std::io::Error::other("refused"))
    }

    #[test]
    fn stall_shortens_the_retries_of_its_server_until_it_responds() {
        let patience = Patience::new();
        let limit = |server| patience.limit(server, &unreachable(), STALL_LIMIT);
        patience.record_stall("a");
        assert_eq!([limit("a"), limit("b")], [SHORT_LIMIT, STALL_LIMIT]);
        patience.record_response("a");
        assert_eq!(limit("a"), STALL_LIMIT);
        patience.record_stop();
        assert_eq!(limit("a"), SHORT_LIMIT);
    }

    #[test]
    fn metadata_service_is_awaited_only_if_it_responds() {
        let throttled = ErrorResponse::find(StatusCode::TOO_MANY_REQUESTS, b"").unwrap();
        let throttled = HttpError::new(HttpErrorKind::Unknown, throttled);
        let limit = |error| Patience::new().limit("metadata.google.internal", error, STALL_LIMIT);
        assert_eq!([limit(&unreachable()), limit(&throttled)], [SHORT_LIMIT, STALL_LIMIT]);
    }

    #[test]
    fn padded_or_cut_off_error_in_a_success_is_repeated() {
        let is_repeated =
            |body: &str| ErrorResponse::find(StatusCode::OK, body.as_bytes()).is_some();
        assert!(is_repeated("<Error><Code> SlowDown\n</Code></Error>"));
        assert!(is_repeated("<Error><Code>Inter"));
        assert!(!is_repeated("<Error><Code>AccessDenied</Code></Error>"));
    }
}

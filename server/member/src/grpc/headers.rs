//! The headers of a request: whether it is a gRPC call, how long its client waits, and what etcd's clients add.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;

use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use tokio::time::Instant;
use tonic::Status;

use crate::api::caller::{header, parse_timeout};
use crate::api::errors::Refusal;

/// Digits of the minor version in a metrics label. The client chooses the version, and labels are kept for
/// ever.
const MINOR_DIGITS_MAX: usize = 2;

/// Checks that a request is a gRPC call, and returns its deadline.
///
/// # Errors
/// The HTTP status and the gRPC status that gRPC for Go sends in this case.
pub(super) fn check_call(
    method: &Method,
    headers: &HeaderMap,
) -> Result<Option<Instant>, (StatusCode, Status)> {
    let content_type = headers.get(CONTENT_TYPE).map_or(&b""[..], HeaderValue::as_bytes);
    if !matches!(content_type.strip_prefix(b"application/grpc"), Some([] | [b'+' | b';', ..])) {
        let status = Status::invalid_argument("the content type of a call is application/grpc");
        return Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, status));
    }
    let deadline = deadline(headers).map_err(|status| (StatusCode::BAD_REQUEST, status))?;
    if method != Method::POST {
        let status = Status::internal("the method of a call is POST");
        return Err((StatusCode::METHOD_NOT_ALLOWED, status));
    }
    Ok(deadline)
}

/// Returns when the client stops waiting, if its `grpc-timeout` says so.
pub(super) fn deadline(headers: &HeaderMap) -> Result<Option<Instant>, Status> {
    let Some(value) = header(headers, "grpc-timeout") else { return Ok(None) };
    let timeout = value.to_str().ok().and_then(parse_timeout);
    let timeout = timeout.ok_or_else(|| Status::internal("malformed grpc-timeout"))?;
    Ok(Some(Instant::now() + timeout))
}

/// Waits for `reply` until `deadline`. Then drops it, with everything that it waits for; a command that was
/// proposed may still be applied.
///
/// # Errors
/// The deadline passed first.
pub(super) async fn until<T>(
    deadline: Option<Instant>,
    reply: impl Future<Output = T>,
) -> Result<T, Status> {
    let Some(deadline) = deadline else { return Ok(reply.await) };
    // `timeout_at` polls before it looks at the time. A write whose turn comes after its deadline must not take that turn.
    let mut reply = pin!(reply);
    let mut has_waited = false;
    let in_time = poll_fn(|cx| {
        let is_late = std::mem::replace(&mut has_waited, true) && Instant::now() >= deadline;
        if is_late { Poll::Pending } else { reply.as_mut().poll(cx) }
    });
    let reply = tokio::time::timeout_at(deadline, in_time).await;
    reply.map_err(|_| Refusal::DEADLINE_EXCEEDED.into())
}

/// Returns the version of etcd's API that a client claims to speak, as a metrics label.
///
/// # Errors
/// The version is not text.
pub(super) fn client_version(headers: &HeaderMap) -> Result<&str, Refusal> {
    let Some(version) = header(headers, "client-api-version") else { return Ok("unknown") };
    let version = std::str::from_utf8(version.as_bytes());
    let version = version.map_err(|_| Refusal::INVALID_CLIENT_VERSION)?;
    let is_minor = |minor: &str| {
        (1..=MINOR_DIGITS_MAX).contains(&minor.len()) && minor.bytes().all(|b| b.is_ascii_digit())
    };
    let is_known = version == "unknown" || version.strip_prefix("3.").is_some_and(is_minor);
    Ok(if is_known { version } else { "other" })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http::HeaderName;
    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn call_does_not_run_after_its_deadline() {
        use futures_util::FutureExt as _;

        let deadline = Instant::now() + std::time::Duration::from_millis(5);
        let (give_turn, turn) = tokio::sync::oneshot::channel();
        let mut call = pin!(until(Some(deadline), turn));
        if call.as_mut().now_or_never().is_none() {
            tokio::time::sleep_until(deadline).await;
            give_turn.send(()).unwrap();
            assert_eq!(call.await.unwrap_err().code(), tonic::Code::DeadlineExceeded);
        }
    }

    fn headers(pairs: &[(&'static str, &[u8])]) -> HeaderMap {
        let header = |(name, value): &(&'static str, &[u8])| {
            (HeaderName::from_static(name), HeaderValue::from_bytes(value).unwrap())
        };
        pairs.iter().map(header).collect()
    }

    #[test]
    fn malformed_calls_are_refused() {
        let grpc = ("content-type", &b"application/grpc"[..]);
        let refusal = |method, pairs: &[_]| {
            let (http, status) = check_call(&method, &headers(pairs)).unwrap_err();
            (http.as_u16(), status.code())
        };
        assert_eq!(refusal(Method::POST, &[]), (415, Code::InvalidArgument));
        let web = ("content-type", &b"application/grpc-web"[..]);
        assert_eq!(refusal(Method::POST, &[web]), (415, Code::InvalidArgument));
        assert_eq!(refusal(Method::POST, &[grpc, ("grpc-timeout", b"x")]), (400, Code::Internal));
        assert_eq!(refusal(Method::GET, &[grpc]), (405, Code::Internal));
        let proto = ("content-type", &b"application/grpc+proto"[..]);
        for content_type in [grpc, proto] {
            assert!(check_call(&Method::POST, &headers(&[content_type])).unwrap().is_none());
        }
    }

    #[test]
    fn timeouts_are_parsed() {
        for (text, expected) in [
            ("1H", Some(Duration::from_secs(3600))),
            ("2M", Some(Duration::from_secs(120))),
            ("30S", Some(Duration::from_secs(30))),
            ("00000100m", Some(Duration::from_millis(100))),
            ("7u", Some(Duration::from_micros(7))),
            ("0n", Some(Duration::ZERO)),
            ("99999999H", Some(Duration::from_secs(3600) * 99_999_999)),
            ("", None),
            ("S", None),
            ("5x", None),
            ("+5S", None),
            ("5é", None),
            ("123456789S", None),
        ] {
            assert_eq!(parse_timeout(text), expected, "{text}");
        }
        // A deadline far away is one that a timer can hold.
        assert!(deadline(&headers(&[("grpc-timeout", b"99999999H")])).unwrap().is_some());
    }

    #[test]
    fn at_most_a_hundred_client_versions_become_labels() {
        for (version, label) in [
            (&b"3.7"[..], Ok("3.7")),
            (b"3.10", Ok("3.10")),
            (b"3.100", Ok("other")),
            (b"3.", Ok("other")),
            (b"2.3", Ok("other")),
            ("\u{fc}".as_bytes(), Ok("other")),
            (b"\xff", Err(Refusal::INVALID_CLIENT_VERSION)),
        ] {
            assert_eq!(client_version(&headers(&[("client-api-version", version)])), label);
        }
        assert_eq!(client_version(&HeaderMap::new()), Ok("unknown"));
    }
}

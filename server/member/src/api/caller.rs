//! The client on whose behalf a request runs.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use quorate_logic::auth::{Author, Secret};
use tonic::{Extensions, Request};

use super::rows::LateReads;
use crate::net::Account;
use crate::runtime::handle::Observer;

/// The sender of a request, with its credentials. The default is anonymous and has no connection.
#[derive(Clone, Default)]
pub struct Caller {
    /// The caller's connection, with its address.
    pub(super) account: Account,
    pub(super) token: Option<Arc<Token>>,
    /// The request came through a JSON gateway, so the connection's certificate does not identify the caller.
    pub(super) is_proxied: bool,
    /// Set if the rows of a large reply can follow while it is sent.
    pub(super) late_reads: Option<LateReads>,
    /// Set if the client repeats a refused call. Never set for a step within a call, because earlier steps may have written.
    pub(super) repeats: Option<Repeats>,
    /// Set for the put of a lock, whose cleanup needs the outcome even if the call ends first.
    pub(super) observer: Option<Observer>,
}

#[derive(Clone, Copy)]
pub(super) struct Repeats {
    /// The time that was left until the deadline when the client sent this attempt.
    pub(super) timeout_ms: Option<u64>,
}

impl Repeats {
    fn of(headers: &HeaderMap) -> Self {
        let timeout =
            header(headers, "grpc-timeout").and_then(|it| parse_timeout(it.to_str().ok()?));
        Self { timeout_ms: timeout.and_then(|timeout| timeout.as_millis().try_into().ok()) }
    }
}

pub(super) struct Token {
    pub(super) text: Secret,
    /// Set once the token is verified. So a stream or a waiting lock outlives the token's expiry.
    pub(super) author: OnceLock<Author>,
}

/// Returns the first value of a header, whose `name` is in lower case.
///
/// Each RPC looks for several headers that it usually lacks. It has only a few, and comparing their names is cheaper than
/// `HeaderMap::get`, which validates and hashes `name` each time.
pub(crate) fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a HeaderValue> {
    headers.iter().find_map(|(found, value)| (found.as_str() == name).then_some(value))
}

/// Returns the header with the token of a request.
pub(crate) fn token(headers: &HeaderMap) -> Option<&HeaderValue> {
    header(headers, "token").or_else(|| headers.get(http::header::AUTHORIZATION))
}

/// Parses up to eight digits and a unit, like `300m` for 300 milliseconds.
pub(crate) fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(60 * 60),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    let is_number = digits.len() <= 8 && digits.bytes().all(|digit| digit.is_ascii_digit());
    digits.parse::<u32>().ok().filter(|_| is_number).map(|count| unit * count)
}

/// Returns whether a gRPC call comes from etcd's Go client, which sends this header and repeats refused calls.
pub(crate) fn repeats_refused_calls(headers: &HeaderMap) -> bool {
    header(headers, "client-api-version").is_some()
}

/// Returns whether a client wants an error instead of a wait while there is no leader.
pub(crate) fn requires_leader(headers: &HeaderMap) -> bool {
    header(headers, "hasleader").is_some_and(|value| value == "true")
}

impl Caller {
    /// Takes the caller from a request of a client, or from one that [`Caller::request`] made.
    pub(crate) fn take(extensions: &mut Extensions, headers: &HeaderMap) -> Self {
        let account = extensions.remove();
        Self::on(account, extensions, headers)
    }

    /// As [`Caller::take`], for a request that has no extension with the `account` of its connection.
    pub(crate) fn on(
        account: Option<Account>,
        extensions: &mut Extensions,
        headers: &HeaderMap,
    ) -> Self {
        if let Some(outer) = extensions.remove() {
            return Self { late_reads: None, repeats: None, ..outer };
        }
        let token = token(headers).map(|value| {
            let text = value.as_bytes().strip_prefix(b"Bearer ").unwrap_or(value.as_bytes());
            Arc::new(Token { text: Secret(Bytes::copy_from_slice(text)), author: OnceLock::new() })
        });
        let is_proxied = header(headers, "grpcgateway-accept").is_some();
        // The next attempt of a call that requires a leader could get "no leader", which ends a write.
        let repeats = repeats_refused_calls(headers) && !requires_leader(headers);
        let repeats = repeats.then(|| Repeats::of(headers));
        let account = account.unwrap_or_default();
        Self { account, token, is_proxied, late_reads: None, repeats, observer: None }
    }

    /// Lets a service leave the large rows of its reply in `late_reads`.
    pub(crate) fn with_late_reads(self, late_reads: &LateReads) -> Self {
        Self { late_reads: Some(late_reads.clone()), ..self }
    }

    /// Returns a client of the JSON gateway. Its certificate never counts: a browser would lend it to any web page.
    pub(crate) fn by_token(account: Account, metadata: &HeaderMap) -> Self {
        Self { is_proxied: true, ..Self::on(Some(account), &mut Extensions::new(), metadata) }
    }

    pub(super) fn split<T>(request: Request<T>) -> (Self, T) {
        let (metadata, mut extensions, message) = request.into_parts();
        (Self::take(&mut extensions, &metadata.into_headers()), message)
    }

    /// Returns the common name and the serial number of the connection's verified certificate.
    pub(super) fn certificate(&self) -> Option<(&str, &str)> {
        self.account.certificate().map(|leaf| (&*leaf.common_name, &*leaf.serial))
    }

    /// Returns the name that the caller has proved by its token or its certificate, or else an empty name.
    pub(super) fn user(&self) -> &str {
        match &self.token {
            Some(token) => token.author.get().map_or("", |author| &author.name),
            None if self.is_proxied => "",
            None => self.certificate().map_or("", |(name, _)| name),
        }
    }

    /// Returns a request that a service sends on behalf of this caller.
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(self.clone());
        request
    }
}

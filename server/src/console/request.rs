//! The addresses of the console: `/TOKEN/ROUTE?QUERY`. Pages link by relative addresses, so no page contains the token.

use std::str::FromStr;

use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode, percent_encode};

use super::Problem;

const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.');

/// A request that the guard has admitted.
pub(super) struct Request {
    route: String,
    query: String,
}

impl Request {
    pub(super) fn new(route: &str, query: &str) -> Self {
        Self { route: route.to_owned(), query: query.to_owned() }
    }

    /// Returns the path behind the token, like `space` or `console.css`. The first page has an empty route.
    pub(super) fn route(&self) -> &str {
        &self.route
    }

    /// Returns the first parameter of this name. Keys are binary, so this does not decode UTF-8.
    pub(super) fn bytes(&self, name: &str) -> Option<Bytes> {
        let mut pairs =
            self.query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let (_, value) = pairs.find(|(found, _)| *found == name)?;
        // Forms send a space as a plus sign.
        Some(percent_decode(value.replace('+', " ").as_bytes()).collect())
    }

    /// Returns a parameter that is a number or a word.
    pub(super) fn parsed<T: FromStr>(&self, name: &str) -> Result<Option<T>, Problem> {
        let parse = |value: Bytes| {
            let parsed = str::from_utf8(&value).ok().and_then(|text| text.parse().ok());
            parsed.ok_or_else(|| Problem::bad_request(format!("The parameter {name} is invalid.")))
        };
        self.bytes(name).map(parse).transpose()
    }
}

/// Returns bytes as the value of a parameter, as in `keys?key=VALUE`. [`Request::bytes`] reverses it.
pub(super) fn encode(bytes: &[u8]) -> String {
    percent_encode(bytes, ENCODED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_survives_an_address() {
        let key = Vec::from_iter(0..=u8::MAX);
        let request = Request::new("keys", &format!("keys=1&key={}&form=a+b", encode(&key)));
        assert_eq!(request.bytes("key").unwrap(), key);
        assert_eq!(request.bytes("form").unwrap(), "a b");
        assert_eq!(request.bytes("prefix"), None);
    }
}

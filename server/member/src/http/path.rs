//! Reads the path of an HTTP request as Go's router does, so that the URLs in scripts for etcd keep working.
//!
//! A script that joins `http://HOST:2379/` and `/v3/kv/range` sends `//v3/kv/range`. etcd redirects that request.

use http::{HeaderValue, Uri};
use percent_encoding::percent_decode_str;

/// Returns the path without empty, `.` and `..` segments. A slash at its end stays.
fn cleaned(path: &str) -> String {
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            _ => segments.push(segment),
        }
    }
    let end = if path.ends_with('/') && !segments.is_empty() { "/" } else { "" };
    format!("/{}{end}", segments.join("/"))
}

/// Returns the target of a redirect, unless the request already has the clean path.
///
/// The target begins with exactly one slash and has no backslash in its path. So no browser takes it for another host.
pub(super) fn redirect(uri: &Uri, has_gateway: bool) -> Option<HeaderValue> {
    let mut path = cleaned(uri.path());
    if has_gateway && path == "/v3" {
        path.push('/');
    }
    if path == uri.path() {
        return None;
    }
    HeaderValue::try_from(with_query(path.replace('\\', "%5C"), uri)).ok()
}

/// Returns the URI with a percent-decoded path, or `None` if the decoded text is no path.
pub(super) fn decoded(uri: &Uri) -> Option<Uri> {
    let path = percent_decode_str(uri.path()).decode_utf8().ok()?;
    if path.contains(['?', '#']) {
        return None;
    }
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(with_query(path.into_owned(), uri).try_into().ok()?);
    Uri::from_parts(parts).ok()
}

fn with_query(path: String, uri: &Uri) -> String {
    match uri.query() {
        Some(query) => format!("{path}?{query}"),
        None => path,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_never_leaves_the_host() {
        for (target, expected) in [
            ("//other.test/", "/other.test/"),
            ("/..//other.test", "/other.test"),
            ("/./\\other.test", "/%5Cother.test"),
            ("//%2Fother.test?a=//b", "/%2Fother.test?a=//b"),
            ("http://other.test//health", "/health"),
        ] {
            assert_eq!(redirect(&Uri::from_static(target), true).unwrap(), expected);
        }
    }

    #[test]
    fn decoding_makes_no_query() {
        for target in ["/health%3Fserializable=true", "/health%23", "/%ff", "/a%0Ab"] {
            assert_eq!(decoded(&Uri::from_static(target)), None, "{target}");
        }
    }
}

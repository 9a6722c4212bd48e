//! Compares a host with the subject alternative names of a certificate, by the rules of Go's `VerifyHostname`.
//!
//! rustls refuses some names that Go matches, such as the wildcard `*.etcd`. It also cannot read the names of the
//! certificates that only `fallback` verifies. The common name never counts.

use std::net::IpAddr;

use x509_parser::prelude::{GeneralName, X509Certificate};

/// Returns whether a subject alternative name covers `host`. An IP address matches only an IP address.
pub(crate) fn covers(certificate: &X509Certificate<'_>, host: &str) -> bool {
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return false };
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    names.value.general_names.iter().any(|name| match (name, &address) {
        (GeneralName::IPAddress(bytes), Ok(address)) => matches_ip(bytes, *address),
        (GeneralName::DNSName(pattern), Err(_)) => matches_dns(pattern, host),
        _ => false,
    })
}

/// A host that is a mapped IPv4 address also matches that IPv4 address. A mapped name does not, because it would evade
/// the IPv4 ranges that a CA excludes.
fn matches_ip(name: &[u8], host: IpAddr) -> bool {
    [host, host.to_canonical()].iter().any(|address| match address {
        IpAddr::V4(address) => name == address.octets(),
        IpAddr::V6(address) => name == address.octets(),
    })
}

/// A wildcard stands for exactly the first label. A host that is no DNS name, such as `*.a.test` in a list of allowed
/// hosts, matches only the same text.
fn matches_dns(pattern: &str, host: &str) -> bool {
    let relative = host.strip_suffix('.').unwrap_or(host);
    if relative.is_empty() {
        return false;
    }
    if pattern.eq_ignore_ascii_case(host) {
        return true;
    }
    let compared = match pattern.strip_prefix("*.") {
        Some(domain) => relative.split_once('.').map(|(_, rest)| (domain, rest)),
        None => Some((pattern, relative)),
    };
    relative.split('.').all(is_label)
        && compared.is_some_and(|(expected, found)| expected.eq_ignore_ascii_case(found))
}

fn is_label(label: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    !label.is_empty() && !label.starts_with('-') && label.bytes().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, SanType};

    use crate::Certificate;

    #[test]
    fn hosts_match_as_in_go() {
        for (name, matching, other) in [
            ("a.test", "a.test A.Test a.test.", "a.test.. b.a.test a.tes test *.test ."),
            ("A.TEST.", "a.test.", "a.test"),
            ("*.a.test", "b.a.test B_1.a.test. *.a.test", "a.test .a.test c.b.a.test ba.test"),
            ("*.etcd", "a.etcd", "etcd a.b.etcd"),
            ("*", "*", "a a.test"),
            ("*.", "*.", "a a."),
            ("a*.test", "a*.test", "a.test ab.test"),
            ("a.*.test", "a.*.test", "a.b.test"),
            ("*.0.0.1", "a.0.0.1", "10.0.0.1"),
            ("IP:10.0.0.1", "10.0.0.1 [::ffff:10.0.0.1]", "10.0.0.2 ::10.0.0.1 10.0.0.1."),
            ("IP:::1", "::1 [0:0::0001]", "127.0.0.1 0.0.0.1"),
            ("10.0.0.1", "10.0.0.1.", "10.0.0.1"),
        ] {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(rcgen::DnType::CommonName, "common");
            params.subject_alt_names.push(match name.strip_prefix("IP:") {
                Some(address) => SanType::IpAddress(address.parse().unwrap()),
                None => SanType::DnsName(name.try_into().unwrap()),
            });
            let made = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            let certificate = Certificate::from_der(made.der()).unwrap();
            for host in matching.split(' ') {
                assert!(certificate.is_valid_for(host), "{name} covers {host}");
            }
            for host in other.split(' ').chain(["", "common"]) {
                assert!(!certificate.is_valid_for(host), "{name} does not cover {host}");
            }
        }
    }
}

//! Reads the initial members from SRV records: `_etcd-server-ssl._tcp.DOMAIN` for TLS, and `_etcd-server._tcp.DOMAIN`.
//!
//! A member finds itself by the addresses of its advertised URLs. A target that does not resolve yet stays in the
//! list, unlike in etcd: members with different lists could form different clusters.

use quorate_member::config::{Members, SrvConfig, Url};
use tokio::time::Instant;

use super::dns::Resolver;
use super::{RESOLVE_TIMEOUT, resolve};

pub(super) async fn members(
    resolver: &Resolver,
    config: &SrvConfig,
    name: &str,
    advertised: &[Url],
) -> Result<Members, String> {
    let urls = urls(resolver, config).await?;
    if config.trusts_public_cas && urls.iter().any(Url::is_tls) {
        let danger = "a forged record could name any host with a public certificate";
        return Err(format!("{danger}; set --peer-trusted-ca-file"));
    }
    let deadline = Instant::now() + RESOLVE_TIMEOUT;
    let mut own_addresses = Vec::new();
    for url in advertised {
        let addresses = resolve(url, deadline).await?;
        own_addresses.extend(addresses.into_iter().map(|address| (url.is_tls(), address)));
    }
    let mut members = Members::new();
    for url in &urls {
        let addresses = resolve(url, Instant::now()).await.unwrap_or_default();
        let is_own = addresses.iter().any(|it| own_addresses.contains(&(url.is_tls(), *it)));
        // Each member publishes its real name after its start.
        let name = if is_own { name.to_owned() } else { url.to_string() };
        members.entry(name).or_default().push(url.clone());
    }
    let list = |urls: &[Url]| urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",");
    match members.get(name).map(Vec::as_slice) {
        Some([_]) => Ok(members),
        // The other members would take each record for another member.
        Some(own) => Err(format!("the records {} all lead to this member; keep one", list(own))),
        None => Err(format!(
            "none of {} leads to {}; add a record, or correct --initial-advertise-peer-urls",
            list(&urls),
            list(advertised),
        )),
    }
}

async fn urls(resolver: &Resolver, config: &SrvConfig) -> Result<Vec<Url>, String> {
    let SrvConfig { domain, suffix, .. } = config;
    let dash = if suffix.is_empty() { "" } else { "-" };
    let names = ["-ssl", ""].map(|ssl| format!("_etcd-server{ssl}{dash}{suffix}._tcp.{domain}"));
    let lookups = [resolver.srv(&names[0]).await?, resolver.srv(&names[1]).await?];
    for (domain, failure) in lookups.iter().flat_map(|lookup| &lookup.skipped) {
        // A domain with the records of one name may have records of the other name too, which other members would see.
        if lookups.iter().any(|lookup| lookup.found_in.as_ref() == Some(domain)) {
            return Err(failure.clone());
        }
        tracing::warn!(domain, error = failure, "skipping a DNS search domain");
    }
    let mut urls = Vec::new();
    for (scheme, lookup) in ["https", "http"].into_iter().zip(&lookups) {
        for (host, port) in &lookup.targets {
            urls.push(Url::parse(&format!("{scheme}://{host}:{port}"))?);
        }
    }
    if urls.is_empty() {
        return Err(format!("there is no SRV record for {}", names.join(" or ")));
    }
    Ok(urls)
}

#[cfg(test)]
mod tests {
    use simple_dns::rdata::{RData, SRV};
    use simple_dns::{CLASS, Name, Packet, PacketFlag, RCODE, ResourceRecord};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, UdpSocket};

    use super::*;

    fn answer(query: &[u8], is_udp: bool) -> Vec<u8> {
        let mut reply = Packet::parse(query).unwrap();
        reply.set_flags(PacketFlag::RESPONSE);
        let name = reply.questions[0].qname.clone();
        let (code, ports) = match name.to_string().as_str() {
            "_etcd-server._tcp.a.test" | "_etcd-server._tcp.broken" => (RCODE::NoError, 1..3),
            "_etcd-server-ssl-x._tcp.a.test" => (RCODE::NoError, 1..4),
            "_etcd-server._tcp.half.test" | "_etcd-server._tcp.short.test" => {
                (RCODE::NoError, 1..3)
            }
            "_etcd-server-ssl._tcp.tls-only" => (RCODE::NoError, 1..3),
            "_etcd-server-ssl._tcp.broken" | "_etcd-server-ssl._tcp.half.test" => {
                (RCODE::ServerFailure, 0..0)
            }
            "_etcd-server._tcp.tls-only" | "_etcd-server._tcp.short" => (RCODE::Refused, 0..0),
            name if name.ends_with(".refusing") => (RCODE::Refused, 0..0),
            name if name.ends_with(".failing") => (RCODE::ServerFailure, 0..0),
            _ => (RCODE::NameError, 0..0),
        };
        *reply.rcode_mut() = code;
        for port in ports {
            let srv = SRV { priority: 0, weight: 0, port, target: Name::new("localhost").unwrap() };
            reply.answers.push(ResourceRecord::new(name.clone(), CLASS::IN, 0, RData::SRV(srv)));
        }
        if is_udp && reply.answers.len() > 2 {
            reply.answers.truncate(2);
            reply.set_flags(PacketFlag::TRUNCATION);
        }
        reply.build_bytes_vec_compressed().unwrap()
    }

    /// Starts a name server that sends at most two records by UDP.
    async fn resolver() -> Resolver {
        let (udp, tcp) = loop {
            let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            if let Ok(tcp) = TcpListener::bind(udp.local_addr().unwrap()).await {
                break (udp, tcp);
            }
        };
        let servers = vec![udp.local_addr().unwrap()];
        tokio::spawn(async move {
            let mut query = [0; 512];
            while let Ok((length, client)) = udp.recv_from(&mut query).await {
                udp.send_to(&answer(&query[..length], true), client).await.unwrap();
            }
        });
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = tcp.accept().await {
                let mut query = vec![0; stream.read_u16().await.unwrap().into()];
                stream.read_exact(&mut query).await.unwrap();
                let reply = answer(&query, false);
                stream.write_u16(reply.len().try_into().unwrap()).await.unwrap();
                stream.write_all(&reply).await.unwrap();
            }
        });
        Resolver { servers, search: vec!["test".into()], dots_min: 1 }
    }

    #[tokio::test]
    async fn member_finds_itself_among_srv_records() {
        let resolver = resolver().await;
        let find = async |domain: &str, suffix: &str, own: &str, trusts_public_cas| {
            let config =
                SrvConfig { domain: domain.into(), suffix: suffix.into(), trusts_public_cas };
            let found = members(&resolver, &config, "me", &Url::parse_list(own).unwrap()).await?;
            Ok::<_, String>(format!("{} of {}", found["me"][0], found.len()))
        };
        let (plain, tls) = ("http://127.0.0.1:2", "https://127.0.0.1:3");
        assert_eq!(find("a.test.", "", plain, false).await.unwrap(), "http://localhost:2 of 2");
        assert_eq!(find("a", "x", tls, false).await.unwrap(), "https://localhost:3 of 3");
        for (found, expected) in [
            (find("a", "x", tls, true).await, "set --peer-trusted-ca-file"),
            (find("a", "x", plain, false).await, "add a record"),
            (find("a.", "", plain, false).await, "there is no SRV record"),
            (find("broken", "", plain, false).await, "ServerFailure"),
        ] {
            assert!(found.as_ref().unwrap_err().contains(expected), "{found:?}");
        }
    }

    #[tokio::test]
    async fn only_a_failed_search_domain_is_skipped() {
        let mut resolver = resolver().await;
        resolver.search = ["refusing", ".", "failing.", "test"].map(String::from).into();
        // A pod has 5, and so asks for the plain name last.
        for dots_min in [1, 5] {
            resolver.dots_min = dots_min;
            for (domain, expected) in [
                ("a.test", Ok(2)),
                ("a", Ok(2)),
                ("broken", Err("ssl._tcp.broken at")),
                ("tls-only", Err("server._tcp.tls-only at")),
                ("short", Err("server._tcp.short at")),
                ("half", Err("ssl._tcp.half.test at")),
                ("absent", Err("there is no SRV record")),
            ] {
                let config = SrvConfig {
                    domain: domain.into(),
                    suffix: String::new(),
                    trusts_public_cas: false,
                };
                match (urls(&resolver, &config).await, expected) {
                    (Ok(urls), Ok(count)) if urls.len() == count => {}
                    (Err(error), Err(part)) if error.contains(part) => {}
                    (found, _) => panic!("{domain} with ndots {dots_min}: {found:?}"),
                }
            }
        }
    }
}

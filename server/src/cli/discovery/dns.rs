//! Asks the name servers of `/etc/resolv.conf` for SRV records, which the standard library cannot look up.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

const SETTINGS_PATH: &str = "/etc/resolv.conf";
const PORT: u16 = 53;
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Queries to each name server for one name.
const ATTEMPTS: usize = 2;

/// The hosts and ports in the SRV records of one name.
pub(super) type Targets = BTreeSet<(String, u16)>;

/// The result of the search for one name.
#[derive(Default)]
pub(super) struct Lookup {
    pub(super) targets: Targets,
    /// The search domain that has the targets, unless the plain name has them.
    pub(super) found_in: Option<String>,
    /// The search domains for which no name server has answered, each with the failure.
    pub(super) skipped: Vec<(String, String)>,
}

pub(super) struct Resolver {
    pub(super) servers: Vec<SocketAddr>,
    /// The domains that complete a relative name.
    pub(super) search: Vec<String>,
    /// A name with fewer dots is tried with the search domains first.
    pub(super) dots_min: usize,
}

impl Resolver {
    pub(super) fn of_system() -> Result<Self, String> {
        let bytes = std::fs::read(SETTINGS_PATH)
            .map_err(|error| format!("cannot read {SETTINGS_PATH}: {error}"))?;
        // The C library skips invalid lines too.
        let (settings, _) = resolv_conf::Config::parse_with_errors(&bytes);
        let servers = settings.get_nameservers_or_local().into_iter();
        Ok(Self {
            servers: servers.map(|ip| SocketAddr::new(ip.into(), PORT)).collect(),
            search: settings.get_last_search_or_domain().cloned().collect(),
            dots_min: usize::try_from(settings.ndots).unwrap_or(usize::MAX),
        })
    }

    /// Looks up `name` as it is, and in the search domains, until one of these has records.
    ///
    /// Many name servers refuse the names in a search domain that they do not serve, so such a domain is skipped.
    ///
    /// # Errors
    /// If no name server answers for the plain name. Members that went on could get different lists.
    pub(super) async fn srv(&self, name: &str) -> Result<Lookup, String> {
        // `None` stands for the plain name, and so does the root as a search domain.
        let domains = self.search.iter().map(|domain| domain.trim_end_matches('.'));
        let domains = domains.filter(|domain| !domain.is_empty() && !name.ends_with('.'));
        let mut domains: Vec<Option<&str>> = domains.map(Some).collect();
        let is_plain_first = name.matches('.').count() >= self.dots_min;
        domains.insert(if is_plain_first { 0 } else { domains.len() }, None);

        let plain = name.trim_end_matches('.');
        let mut lookup = Lookup::default();
        for domain in domains {
            let Some(domain) = domain else {
                lookup.targets = self.ask_any(plain).await?;
                if lookup.targets.is_empty() {
                    continue;
                }
                break;
            };
            match self.ask_any(&format!("{plain}.{domain}")).await {
                Ok(targets) if targets.is_empty() => {}
                Ok(targets) => {
                    lookup.targets = targets;
                    lookup.found_in = Some(domain.to_owned());
                    break;
                }
                Err(failure) => lookup.skipped.push((domain.to_owned(), failure)),
            }
        }

        // Only an answer for the plain name shows that the skipped domains failed, and not the name servers.
        let is_plain_unasked = !is_plain_first && lookup.found_in.is_some();
        if is_plain_unasked && !lookup.skipped.is_empty() {
            self.ask_any(plain).await?;
        }
        Ok(lookup)
    }

    async fn ask_any(&self, name: &str) -> Result<Targets, String> {
        let mut failure = format!("{SETTINGS_PATH} has no name server");
        for server in self.servers.iter().cycle().take(ATTEMPTS * self.servers.len()) {
            let answer = tokio::time::timeout(QUERY_TIMEOUT, ask(*server, name)).await;
            match answer.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(targets) => return Ok(targets),
                Err(error) => failure = format!("cannot look up {name} at {server}: {error}"),
            }
        }
        Err(failure)
    }
}

async fn ask(server: SocketAddr, name: &str) -> io::Result<Targets> {
    let invalid = |error| io::Error::other(format!("{error}"));
    let mut id = [0; 2];
    getrandom::fill(&mut id).map_err(|error| io::Error::other(error.to_string()))?;
    let mut query = Packet::new_query(u16::from_be_bytes(id));
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    let name = Name::new(name).map_err(invalid)?;
    query.questions.push(Question::new(name, TYPE::SRV.into(), CLASS::IN.into(), false));
    let bytes = query.build_bytes_vec().map_err(invalid)?;
    let mut reply = exchange_udp(server, &bytes).await?;
    // A truncated reply may end within a record.
    if Packet::parse(&reply).map_or(true, |reply| reply.has_flags(PacketFlag::TRUNCATION)) {
        reply = exchange_tcp(server, &bytes).await?;
    }
    let reply = Packet::parse(&reply).map_err(invalid)?;
    if reply.id() != query.id() || !reply.has_flags(PacketFlag::RESPONSE) {
        return Err(io::Error::other("the response belongs to another query"));
    }
    if !matches!(reply.rcode(), RCODE::NoError | RCODE::NameError) {
        return Err(io::Error::other(format!("the response code is {:?}", reply.rcode())));
    }
    let targets = reply.answers.iter().filter_map(|record| match &record.rdata {
        RData::SRV(srv) => Some((srv.target.to_string(), srv.port)),
        _ => None,
    });
    // The root as target says that the service does not exist.
    Ok(targets.filter(|(host, _)| !host.is_empty()).collect())
}

async fn exchange_udp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut reply = Vec::with_capacity(u16::MAX.into());
    socket.recv_buf(&mut reply).await?;
    Ok(reply)
}

async fn exchange_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), query].concat()).await?;
    let mut reply = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut reply).await?;
    Ok(reply)
}

//! `member` and `move-leader`: lists and changes the members of a cluster.

use std::net::IpAddr;

use bytes::Bytes;
use clap::{Args, Subcommand};
use prost::Message as _;
use quorate_member::config::{host_of, is_same_address, is_tls, port_of};
use quorate_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest,
    MoveLeaderResponse, ResponseHeader, StatusRequest,
};

use super::client::{Client, Connection};
use super::kv::Consistency;
use crate::cli::common::encode::Json;
use crate::cli::common::failure::{Failure, warn};
use crate::cli::common::flags::{ArgForms as _, CommandForms as _, Words, hex_id};
use crate::cli::common::output::{self, Format, Reply, Table, Text, WITHOUT_FIELDS};
use crate::client::NOT_FOR_LEARNER;

/// Lists and changes the members of the cluster
#[derive(Subcommand)]
pub(super) enum MemberCommand {
    List(ListArgs),
    Add(AddArgs),
    /// Removes a member
    #[command(operands("MEMBER"))]
    Remove(Words),
    Update(UpdateArgs),
    /// Gives a learner its vote
    #[command(operands("MEMBER"))]
    Promote(Words),
}

/// Lists the members
#[derive(Args)]
#[group(skip)]
#[command(operands(""))]
pub(super) struct ListArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    #[command(flatten)]
    consistency: Consistency,
}

/// Adds a member
#[derive(Args)]
#[group(skip)]
#[command(operands("NAME"))]
pub(super) struct AddArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    #[command(flatten)]
    peer_urls: PeerUrls,
    /// Add it without a vote, until it is promoted
    #[arg(long, switch())]
    learner: bool,
}

/// Changes the URLs of a member
#[derive(Args)]
#[group(skip)]
#[command(operands("MEMBER"))]
pub(super) struct UpdateArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    #[command(flatten)]
    peer_urls: PeerUrls,
}

#[derive(Args)]
#[group(skip)]
struct PeerUrls {
    /// URLs for the other members, separated by commas
    #[arg(long, text(""))]
    peer_urls: String,
}

pub(super) async fn run(client: &Client, command: &MemberCommand) -> Result<(), Failure> {
    match command {
        MemberCommand::List(args) => {
            let output = client.options.output.check::<MemberListResponse>()?;
            output.print(&list(client, !args.consistency.is_serializable()?).await?)
        }
        MemberCommand::Add(args) => add(client, args).await,
        MemberCommand::Remove(args) => remove(client, args).await,
        MemberCommand::Update(args) => update(client, args).await,
        MemberCommand::Promote(args) => promote(client, args).await,
    }
}

pub(super) async fn list(
    client: &Client,
    linearizable: bool,
) -> Result<MemberListResponse, Failure> {
    let request = MemberListRequest { linearizable };
    client.call("member list", async |member| member.cluster().member_list(request).await).await
}

async fn add(client: &Client, args: &AddArgs) -> Result<(), Failure> {
    let output = client.options.output.check::<Changed>()?;
    let name = match &args.words[..] {
        [name] => String::from_utf8_lossy(name),
        [] => return Err(Failure::arguments("member add needs a name")),
        [_, url, ..] => {
            let url = String::from_utf8_lossy(url);
            return Err(Failure::arguments(format!(
                "too many arguments, did you mean --peer-urls={url}"
            )));
        }
    };
    let peer_urls = args.peer_urls.checked()?;
    let request = MemberAddRequest { peer_ur_ls: peer_urls.clone(), is_learner: args.learner };
    let call = async |member: Connection| member.cluster().member_add(request.clone()).await;
    let reply = client.call_once("member add", call).await?;
    let added = reply.member.clone().unwrap_or_default();
    if !has_only_loopback_urls(&added) {
        for local in reply.members.iter().filter(|member| has_only_loopback_urls(member)) {
            warn(&format!(
                "member {id:x} has the peer URL {}, which a member on another host cannot reach; let it listen on \
                 another address, and run `member update {id:x} --peer-urls URL`",
                local.peer_ur_ls.join(","),
                id = local.id,
            ));
        }
    }
    warn_of_urls(added.id, &reply.members);
    let role = if added.is_learner { " as learner " } else { " " };
    let cluster = reply.header.map_or(0, |header| header.cluster_id);
    let peers: Vec<String> = reply
        .members
        .iter()
        .flat_map(|member| {
            let name = if member.id == added.id { &*name } else { &member.name };
            member.peer_ur_ls.iter().map(move |url| format!("{name}={url}"))
        })
        .collect();
    let text = format!(
        "Member {:16x} added{role}to cluster {cluster:16x}\n\n\
         ETCD_NAME=\"{name}\"\n\
         ETCD_INITIAL_CLUSTER=\"{}\"\n\
         ETCD_INITIAL_ADVERTISE_PEER_URLS=\"{}\"\n\
         ETCD_INITIAL_CLUSTER_STATE=\"existing\"",
        added.id,
        peers.join(","),
        peer_urls.join(","),
    );
    let (header, member, members) = (reply.header, reply.member, reply.members);
    output.print(&Changed { text, header, member, members })
}

/// Warns of each peer URL of the member `id` that does not fit the other members.
fn warn_of_urls(id: u64, members: &[Member]) {
    let urls =
        members.iter().filter(|member| member.id == id).flat_map(|member| &member.peer_ur_ls);
    for mismatch in urls.filter_map(|url| url_mismatch(id, url, members)) {
        warn(&format!(
            "{mismatch}; if that is a mistake, run `member update {id:x} --peer-urls URL`"
        ));
    }
}

/// Describes why the other members probably find no peer at this URL of the member `id`.
fn url_mismatch(id: u64, url: &str, members: &[Member]) -> Option<String> {
    let is_client_url =
        |member: &&Member| member.client_ur_ls.iter().any(|other| is_same_address(url, other));
    if let Some(owner) = members.iter().find(is_client_url) {
        return Some(format!("{url} is a client URL of member {:x}, and no peer URL", owner.id));
    }
    let others = members.iter().filter(|member| member.id != id);
    let peer_urls = Vec::from_iter(others.flat_map(|member| &member.peer_ur_ls));
    let has_port = |other: &String| port_of(url).is_some() && port_of(other) == port_of(url);
    let is_client_port = members.iter().flat_map(|member| &member.client_ur_ls).any(has_port);
    if is_client_port && !peer_urls.iter().copied().any(has_port) {
        return Some(format!("{url} has a port on which the members serve clients, and not peers"));
    }
    // A member that switches TLS on or off has both schemes for a while, or differs from only some members.
    let own = members.iter().filter(|member| member.id == id).flat_map(|member| &member.peer_ur_ls);
    let is_uniform = own.map(|other| is_tls(other)).all(|has_tls| has_tls == is_tls(url));
    let differs =
        !peer_urls.is_empty() && peer_urls.iter().all(|other| is_tls(other) != is_tls(url));
    let (own_kind, other_kind) =
        if is_tls(url) { ("TLS", "plaintext") } else { ("plaintext", "TLS") };
    (is_uniform && differs).then(|| {
        format!("{url} is for {own_kind}, but all other members have peer URLs for {other_kind}")
    })
}

/// A member that was started or restored without `--initial-advertise-peer-urls` has only `http://localhost:2380`.
fn has_only_loopback_urls(member: &Member) -> bool {
    let is_loopback =
        |host: &str| host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    // A Unix socket has no host, and is local too.
    member.peer_ur_ls.iter().all(|url| host_of(url).is_none_or(is_loopback))
}

async fn remove(client: &Client, args: &Words) -> Result<(), Failure> {
    let output = client.options.output.check::<Changed>()?;
    let request = MemberRemoveRequest { id: member_id(&args.words, "member remove")? };
    let call = async |member: Connection| member.cluster().member_remove(request).await;
    let reply = client.call_once("member remove", call).await?;
    output.print(&changed(request.id, "removed from", reply.header, reply.members))
}

async fn update(client: &Client, args: &UpdateArgs) -> Result<(), Failure> {
    let output = client.options.output.check::<Changed>()?;
    let id = member_id(&args.words, "member update")?;
    let request = MemberUpdateRequest { id, peer_ur_ls: args.peer_urls.checked()? };
    let call = async |member: Connection| member.cluster().member_update(request.clone()).await;
    let reply = client.call_once("member update", call).await?;
    warn_of_urls(id, &reply.members);
    output.print(&changed(id, "updated in", reply.header, reply.members))
}

async fn promote(client: &Client, args: &Words) -> Result<(), Failure> {
    let output = client.options.output.check::<Changed>()?;
    let request = MemberPromoteRequest { id: member_id(&args.words, "member promote")? };
    let call = async |member: Connection| member.cluster().member_promote(request).await;
    let reply = client.call_once("member promote", call).await?;
    output.print(&changed(request.id, "promoted in", reply.header, reply.members))
}

fn changed(id: u64, done: &str, header: Option<ResponseHeader>, members: Vec<Member>) -> Changed {
    let cluster = header.map_or(0, |header| header.cluster_id);
    let text = format!("Member {id:16x} {done} cluster {cluster:16x}");
    Changed { text, header, member: None, members }
}

fn member_id(words: &[Bytes], command: &str) -> Result<u64, Failure> {
    let id = match words {
        [id] => hex_id(id),
        _ => None,
    };
    let hint = "`member list` shows it";
    id.ok_or_else(|| {
        Failure::arguments(format!("{command} needs the hexadecimal ID of a member; {hint}"))
    })
}

impl PeerUrls {
    fn checked(&self) -> Result<Vec<String>, Failure> {
        match self.peer_urls.as_str() {
            "" => Err(Failure::arguments(
                "the member needs URLs for the others: --peer-urls=http://HOST:2380",
            )),
            urls => urls.split(',').map(checked_url).collect(),
        }
    }
}

/// Returns a URL unless the other members could not use it. The server stores any text.
fn checked_url(url: &str) -> Result<String, Failure> {
    if ["http://", "https://", "unix://", "unixs://"].iter().any(|it| url.starts_with(it)) {
        return Ok(url.to_owned());
    }
    Err(Failure::new(1, format!("{url:?} is not a peer URL; it looks like http://HOST:2380")))
}

pub(super) async fn move_leader(client: &Client, args: &Words) -> Result<(), Failure> {
    let output = client.options.output.check::<Moved>()?;
    let target_id = member_id(&args.words, "move-leader")?;
    for endpoint in &client.options.dial.endpoints {
        let member = client.of_endpoint(endpoint);
        let call = async |member: Connection| member.maintenance().status(StatusRequest {}).await;
        let status = match member.call("status", call).await {
            // A learner refuses the login of `--user`, and is never the leader.
            Err(failure) if failure.is_caused_by(NOT_FOR_LEARNER) => continue,
            status => status?,
        };
        if status.header.is_none_or(|header| header.member_id != status.leader) {
            continue;
        }
        let request = MoveLeaderRequest { target_id };
        let call = async |member: Connection| member.maintenance().move_leader(request).await;
        let reply = member.call_once("move-leader", call).await?;
        return output.print(&Moved { from: status.leader, to: target_id, header: reply.header });
    }
    let endpoints = client.options.dial.endpoints.join(", ");
    Err(Failure::arguments(format!(
        "the leader is not among the endpoints {endpoints}; add it to --endpoints"
    )))
}

/// A change of the member list, with the text that reports it.
struct Changed {
    text: String,
    header: Option<ResponseHeader>,
    /// The new member.
    member: Option<Member>,
    members: Vec<Member>,
}

struct Moved {
    from: u64,
    to: u64,
    header: Option<ResponseHeader>,
}

fn id(id: u64, hex: bool) -> Json {
    if hex { Json::Text(format!("{id:x}")) } else { id.into() }
}

fn member(member: &Member, hex: bool) -> Json {
    let urls = |urls: &[String]| Json::list(urls, |url| url.into());
    Json::message([
        ("ID", id(member.id, hex)),
        ("name", (&member.name).into()),
        ("peerURLs", urls(&member.peer_ur_ls)),
        ("clientURLs", urls(&member.client_ur_ls)),
        ("isLearner", member.is_learner.into()),
    ])
}

fn header(header: Option<&ResponseHeader>, hex: bool) -> Json {
    match header {
        Some(header) if hex => Json::message([
            ("cluster_id", id(header.cluster_id, hex)),
            ("member_id", id(header.member_id, hex)),
            ("revision", header.revision.into()),
            ("raft_term", header.raft_term.into()),
        ]),
        header => output::header(header),
    }
}

impl Reply for Changed {
    const FORMATS: &'static [Format] = WITHOUT_FIELDS;

    fn simple(&self, text: &mut Text) {
        text.line(&self.text);
    }

    fn json(&self, hex: bool) -> Json {
        Json::message([
            ("header", header(self.header.as_ref(), hex)),
            ("member", self.member.as_ref().map_or(Json::Null, |added| member(added, hex))),
            ("members", Json::list(&self.members, |each| member(each, hex))),
        ])
    }

    fn protobuf(&self) -> Vec<u8> {
        let (header, members) = (self.header, self.members.clone());
        match self.member.clone() {
            member @ Some(_) => MemberAddResponse { header, member, members }.encode_to_vec(),
            // The replies to the other changes have the fields of a list.
            None => MemberListResponse { header, members }.encode_to_vec(),
        }
    }
}

impl Reply for MemberListResponse {
    const FORMATS: &'static [Format] =
        &[Format::Simple, Format::Json, Format::Fields, Format::Table, Format::Protobuf];

    fn simple(&self, text: &mut Text) {
        text.rows(&self.table(), &[0, 1, 2, 3, 4, 5]);
    }

    fn json(&self, hex: bool) -> Json {
        Json::message([
            ("header", header(self.header.as_ref(), hex)),
            ("members", Json::list(&self.members, |each| member(each, hex))),
        ])
    }

    fn fields(&self, text: &mut Text) {
        text.header(self.header.as_ref());
        for member in &self.members {
            text.id("ID", member.id);
            text.quoted("Name", member.name.as_bytes());
            member.peer_ur_ls.iter().for_each(|url| text.quoted("PeerURL", url.as_bytes()));
            member.client_ur_ls.iter().for_each(|url| text.quoted("ClientURL", url.as_bytes()));
            text.field("IsLearner", member.is_learner);
            text.line("");
        }
    }

    fn table(&self) -> Table {
        let row = |member: &Member| {
            vec![
                format!("{:x}", member.id),
                if member.name.is_empty() { "unstarted" } else { "started" }.to_owned(),
                member.name.clone(),
                member.peer_ur_ls.join(","),
                member.client_ur_ls.join(","),
                member.is_learner.to_string(),
            ]
        };
        let header = &["ID", "status", "name", "peer addrs", "client addrs", "is learner"];
        Table { header, rows: self.members.iter().map(row).collect() }
    }

    fn protobuf(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

impl Reply for Moved {
    const FORMATS: &'static [Format] = WITHOUT_FIELDS;

    fn simple(&self, text: &mut Text) {
        text.line(format!("Leadership transferred from {:x} to {:x}", self.from, self.to));
    }

    fn json(&self, _: bool) -> Json {
        Json::message([("header", output::header(self.header.as_ref()))])
    }

    fn protobuf(&self) -> Vec<u8> {
        MoveLeaderResponse { header: self.header }.encode_to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_urls_need_a_scheme() {
        assert!(checked_url("http://a:2380").is_ok());
        assert!(checked_url("a:2380").is_err());
    }

    #[test]
    fn peer_url_that_does_not_fit_the_cluster_is_named() {
        let member = |id, peer_urls: &str, client_urls: &str| Member {
            id,
            peer_ur_ls: peer_urls.split(',').map(str::to_owned).collect(),
            client_ur_ls: client_urls.split_terminator(',').map(str::to_owned).collect(),
            ..Member::default()
        };
        for (existing, added, expected) in [
            ("https://a:2380", "http://b:2380", Some("is for plaintext, but all other")),
            ("http://a:2380", "https://b:2380", Some("is for TLS, but all other")),
            ("https://a:2380", "http://a:2379", Some("is a client URL of member 1")),
            ("https://a:2380", "https://b:2379", Some("on which the members serve clients")),
            ("https://a:2380", "https://b:2380", None),
            ("https://a:2380", "http://b:2380,https://b:2380", None),
            ("http://a:2380,https://a:2380", "http://b:2380", None),
            ("https://c:2379", "https://b:2379", None),
        ] {
            let members = [member(1, existing, "https://a:2379"), member(2, added, "")];
            match (url_mismatch(2, &members[1].peer_ur_ls[0], &members), expected) {
                (Some(found), Some(expected)) => assert!(found.contains(expected), "{found}"),
                (found, expected) => assert_eq!(found.as_deref(), expected, "{added}"),
            }
        }
    }

    #[test]
    fn member_with_one_outside_url_is_reachable() {
        for (urls, is_local) in [
            ("http://localhost:2380", true),
            ("https://127.0.0.2:2380,http://[::1]:2380,unix://a:1", true),
            ("http://localhost:2380,http://10.0.0.1:2380", false),
            ("http://a:2380", false),
        ] {
            let peer_ur_ls = urls.split(',').map(str::to_owned).collect();
            let member = Member { peer_ur_ls, ..Member::default() };
            assert_eq!(has_only_loopback_urls(&member), is_local, "{urls}");
        }
    }
}

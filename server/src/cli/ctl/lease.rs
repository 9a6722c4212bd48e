//! `lease`: creates, renews and revokes leases.

use std::time::Duration;

use bytes::Bytes;
use clap::{Args, Subcommand};
use prost::Message as _;
use quorate_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Response, Status};

use super::client::{Client, Connection};
use crate::cli::common::encode::Json;
use crate::cli::common::failure::Failure;
use crate::cli::common::flags::{ArgForms as _, CommandForms as _, Words, hex_id};
use crate::cli::common::output::{self, Format, Reply, Text};

/// The shortest time between two renewals.
const RENEWAL_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// Creates, renews and revokes leases
#[derive(Subcommand)]
pub(super) enum LeaseCommand {
    /// Creates a lease that expires after TTL seconds
    #[command(operands("TTL"))]
    Grant(Words),
    /// Ends a lease, and deletes its keys
    #[command(operands("LEASE"))]
    Revoke(Words),
    Timetolive(TimeToLiveArgs),
    /// Lists all leases
    #[command(operands(""))]
    List(Words),
    KeepAlive(KeepAliveArgs),
}

/// Prints the remaining time of a lease
#[derive(Args)]
#[group(skip)]
#[command(operands("LEASE"))]
pub(super) struct TimeToLiveArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    /// Print the keys of the lease
    #[arg(long, switch())]
    keys: bool,
}

/// Renews a lease until Ctrl-C
#[derive(Args)]
#[group(skip)]
#[command(operands("LEASE"))]
pub(super) struct KeepAliveArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    /// Renew it once
    #[arg(long, switch())]
    once: bool,
}

pub(super) async fn run(client: &Client, command: &LeaseCommand) -> Result<(), Failure> {
    let output = client.options.output;
    let id = |name: &str, words: &[Bytes]| {
        let id = match words {
            [id] => hex_id(id).and_then(|id| i64::try_from(id).ok()),
            _ => None,
        };
        id.ok_or_else(|| {
            Failure::arguments(format!("lease {name} needs the hexadecimal ID of a lease"))
        })
    };
    match command {
        LeaseCommand::Grant(Words { words }) => {
            let output = output.check::<LeaseGrantResponse>()?;
            let seconds = match &words[..] {
                [ttl] => std::str::from_utf8(ttl).ok().and_then(|ttl| ttl.parse().ok()),
                _ => None,
            };
            let seconds =
                seconds.ok_or_else(|| Failure::arguments("lease grant needs a time in seconds"))?;
            output.print(&grant(client, seconds).await?)
        }
        LeaseCommand::Revoke(args) => {
            let output = output.check::<Revoked>()?;
            let id = id("revoke", &args.words)?;
            output.print(&Revoked { id, reply: revoke(client, id).await? })
        }
        LeaseCommand::Timetolive(args) => {
            let output = output.check::<Lifetime>()?;
            let request =
                LeaseTimeToLiveRequest { id: id("timetolive", &args.words)?, keys: args.keys };
            let call = async |member: Connection| member.lease().lease_time_to_live(request).await;
            let reply = client.call("lease timetolive", call).await;
            let reply = reply.map_err(|failure| failure.with_code(Failure::CONNECTION))?;
            output.print(&Lifetime { reply, has_keys: request.keys })
        }
        LeaseCommand::KeepAlive(args) => {
            keep_alive(client, id("keep-alive", &args.words)?, args.once).await
        }
        LeaseCommand::List(_) => {
            let output = output.check::<LeaseLeasesResponse>()?;
            let call =
                async |member: Connection| member.lease().lease_leases(LeaseLeasesRequest {}).await;
            let reply = client.call("lease list", call).await;
            output.print(&reply.map_err(|failure| failure.with_code(Failure::CONNECTION))?)
        }
    }
}

pub(super) async fn grant(client: &Client, seconds: i64) -> Result<LeaseGrantResponse, Failure> {
    let request = LeaseGrantRequest { ttl: seconds, id: 0 };
    client.call("lease grant", async |member| member.lease().lease_grant(request).await).await
}

pub(super) async fn revoke(client: &Client, id: i64) -> Result<LeaseRevokeResponse, Failure> {
    let request = LeaseRevokeRequest { id };
    client.call("lease revoke", async |member| member.lease().lease_revoke(request).await).await
}

/// Renews a lease once. The reply has no time left if the lease does not exist.
async fn renew(client: &Client, id: i64) -> Result<LeaseKeepAliveResponse, Failure> {
    client.call("lease keep-alive", async |member| renew_at(member, id).await).await
}

/// Makes one attempt of [`renew`].
pub(super) async fn renew_at(
    member: Connection,
    id: i64,
) -> Result<Response<LeaseKeepAliveResponse>, Status> {
    let requests = tokio_stream::once(LeaseKeepAliveRequest { id });
    let mut replies = member.lease().lease_keep_alive(requests).await?.into_inner();
    let reply = replies.message().await?;
    reply.map(Response::new).ok_or_else(|| Status::unavailable("the member sent no reply"))
}

/// Renews a lease before it expires, and sets when it expires then. The reply has no time left if no member answers in
/// time.
async fn renew_in_time(
    client: &Client,
    id: i64,
    expires_at: &mut Instant,
) -> Result<LeaseKeepAliveResponse, Failure> {
    let renewed = timeout_at(*expires_at, async {
        sleep(((*expires_at - Instant::now()) / 3).max(RENEWAL_INTERVAL_MIN)).await;
        renew(client, id).await
    });
    let reply = renewed.await.unwrap_or_else(|_| Ok(LeaseKeepAliveResponse::default()))?;
    *expires_at = after(reply.ttl);
    Ok(reply)
}

/// Returns the time after so many seconds.
fn after(seconds: i64) -> Instant {
    Instant::now() + Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

async fn keep_alive(client: &Client, id: i64, is_once: bool) -> Result<(), Failure> {
    let output = client.options.output.check::<LeaseKeepAliveResponse>()?;
    let with_code = |failure: Failure| failure.with_code(Failure::CONNECTION);
    let mut reply = renew(client, id).await.map_err(with_code)?;
    let (client, mut expires_at) = (client.without_time_limit(), after(reply.ttl));
    loop {
        if reply.ttl <= 0 && is_once {
            let reason = format!("lease {id:016x}: etcdserver: requested lease not found");
            return Err(Failure::new(Failure::CONNECTION, reason));
        }
        if reply.ttl <= 0 {
            let line = format!("lease {id:016x} expired or revoked.\n");
            return if output.format == Format::Simple {
                output::write(line.as_bytes())
            } else {
                Ok(())
            };
        }
        output.print(&reply)?;
        if is_once {
            return Ok(());
        }
        reply = renew_in_time(&client, id, &mut expires_at).await.map_err(with_code)?;
    }
}

struct Revoked {
    id: i64,
    reply: LeaseRevokeResponse,
}

struct Lifetime {
    reply: LeaseTimeToLiveResponse,
    has_keys: bool,
}

impl Reply for LeaseGrantResponse {
    fn simple(&self, text: &mut Text) {
        text.line(format!("lease {:016x} granted with TTL({}s)", self.id, self.ttl));
    }

    fn json(&self, _: bool) -> Json {
        let mut fields = output::header_fields(self.header.as_ref());
        fields.extend([
            ("ID", self.id.into()),
            ("TTL", self.ttl.into()),
            ("Error", (&self.error).into()),
        ]);
        Json::Object(fields)
    }

    fn fields(&self, text: &mut Text) {
        text.header(self.header.as_ref());
        text.lease("ID", self.id);
        text.field("TTL", self.ttl);
    }

    fn protobuf(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

impl Reply for Revoked {
    fn simple(&self, text: &mut Text) {
        text.line(format!("lease {:016x} revoked", self.id));
    }

    fn json(&self, _: bool) -> Json {
        Json::message([("header", output::header(self.reply.header.as_ref()))])
    }

    fn fields(&self, text: &mut Text) {
        text.header(self.reply.header.as_ref());
    }

    fn protobuf(&self) -> Vec<u8> {
        self.reply.encode_to_vec()
    }
}

impl Reply for LeaseKeepAliveResponse {
    fn simple(&self, text: &mut Text) {
        text.line(format!("lease {:016x} keepalived with TTL({})", self.id, self.ttl));
    }

    fn json(&self, _: bool) -> Json {
        let mut fields = output::header_fields(self.header.as_ref());
        fields.extend([("ID", self.id.into()), ("TTL", self.ttl.into())]);
        Json::Object(fields)
    }

    fn fields(&self, text: &mut Text) {
        text.header(self.header.as_ref());
        text.lease("ID", self.id);
        text.field("TTL", self.ttl);
    }

    fn protobuf(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

impl Reply for Lifetime {
    fn simple(&self, text: &mut Text) {
        let LeaseTimeToLiveResponse { id, ttl, granted_ttl, keys, .. } = &self.reply;
        if (*granted_ttl, *ttl) == (0, -1) {
            text.line(format!("lease {id:016x} already expired"));
            return;
        }
        let mut line =
            format!("lease {id:016x} granted with TTL({granted_ttl}s), remaining({ttl}s)")
                .into_bytes();
        if self.has_keys {
            line.extend_from_slice(b", attached keys([");
            line.extend_from_slice(&keys.join(&b' '));
            line.extend_from_slice(b"])");
        }
        text.line(line);
    }

    fn json(&self, _: bool) -> Json {
        let reply = &self.reply;
        let mut fields = output::header_fields(reply.header.as_ref());
        fields.extend([
            ("id", reply.id.into()),
            ("ttl", reply.ttl.into()),
            ("granted-ttl", reply.granted_ttl.into()),
            ("keys", Json::list_or_null(&reply.keys, |key| Json::bytes(key))),
        ]);
        Json::Object(fields)
    }

    fn fields(&self, text: &mut Text) {
        text.header(self.reply.header.as_ref());
        text.lease("ID", self.reply.id);
        text.field("TTL", self.reply.ttl);
        text.field("GrantedTTL", self.reply.granted_ttl);
        self.reply.keys.iter().for_each(|key| text.quoted("Key", key));
    }

    fn protobuf(&self) -> Vec<u8> {
        self.reply.encode_to_vec()
    }
}

impl Reply for LeaseLeasesResponse {
    fn simple(&self, text: &mut Text) {
        text.line(format!("found {} leases", self.leases.len()));
        self.leases.iter().for_each(|lease| text.line(format!("{:016x}", lease.id)));
    }

    fn json(&self, _: bool) -> Json {
        let mut fields = output::header_fields(self.header.as_ref());
        let leases = Json::list(&self.leases, |lease| Json::object([("id", lease.id.into())]));
        fields.push(("leases", leases));
        Json::Object(fields)
    }

    fn fields(&self, text: &mut Text) {
        text.header(self.header.as_ref());
        self.leases.iter().for_each(|lease| text.lease("ID", lease.id));
    }

    fn protobuf(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

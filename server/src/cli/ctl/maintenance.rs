//! `endpoint`, `alarm`, `defrag` and `snapshot`: the work on single members.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::{Args, Subcommand};
use prost::Message as _;
use quorate_backup::commands::error::SnapshotError;
use quorate_base::text::size;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, DefragmentRequest, HashKvRequest, HashKvResponse,
    RangeRequest, ResponseHeader, StatusRequest, StatusResponse,
};
use quorate_storage::recovery::Progress;
use tokio::task::JoinHandle;

use super::client::{Client, Connection};
use super::{kv, member};
use crate::cli::common::encode::{Json, duration};
use crate::cli::common::failure::{Failure, say};
use crate::cli::common::flags::{ArgForms as _, CommandForms as _, Words};
use crate::cli::common::output::{self, Format, REPORT_FORMATS, Reply, Table, Text};
use crate::cli::snapshot;
use crate::client::AWAITS_QUORUM;

/// The time for asking an unhealthy member why it waits. A starting member responds from memory.
const REASON_TIMEOUT: Duration = Duration::from_secs(1);
const REASON_BYTES_MAX: u64 = 16 << 10;

/// Checks the members one by one
#[derive(Args)]
#[group(skip)]
pub(super) struct EndpointArgs {
    #[command(flatten)]
    scope: Scope,
    #[command(subcommand)]
    command: EndpointCommand,
}

#[derive(Subcommand)]
enum EndpointCommand {
    /// Tells whether each member serves requests
    #[command(operands(""))]
    Health(Words),
    /// Prints version, size, leader and raft index of each member
    #[command(operands(""))]
    Status(Words),
    Hashkv(HashArgs),
}

/// Prints a hash over all keys of each member
#[derive(Args)]
#[group(skip)]
#[command(operands(""))]
struct HashArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    /// Hash the keys up to this revision
    #[arg(long, revision())]
    rev: i64,
}

/// The arguments of `defrag` and `quotas`.
#[derive(Args)]
#[group(skip)]
#[command(operands(""))]
pub(super) struct EachEndpointArgs {
    #[arg(words())]
    pub(super) words: Vec<Bytes>,
    #[command(flatten)]
    pub(super) scope: Scope,
}

#[derive(Args)]
#[group(skip)]
pub(super) struct Scope {
    /// Ask all members of the cluster, not only the given endpoints
    #[arg(long, switch(), global = true)]
    cluster: bool,
}

/// Lists and disarms alarms
#[derive(Subcommand)]
pub(super) enum AlarmCommand {
    /// Lists the alarms
    #[command(operands(""))]
    List(Words),
    /// Disarms all alarms
    #[command(operands(""))]
    Disarm(Words),
}

/// Saves all keys and leases to a file
#[derive(Args)]
#[group(skip)]
#[command(operands("FILE"))]
#[command(
    after_help = "Example:\n  quorate ctl snapshot save saved.db --endpoints http://10.0.0.1:2379"
)]
pub(super) struct SaveArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    #[command(flatten)]
    flags: snapshot::SaveFileFlags,
}

/// Returns the given endpoints, or with `--cluster` those of all members.
async fn endpoints(client: &Client, scope: &Scope) -> Result<Vec<String>, Failure> {
    if !scope.cluster {
        return Ok(client.options.dial.endpoints.clone());
    }
    let members = member::list(client, true).await?.members;
    Ok(members.into_iter().flat_map(|member| member.client_ur_ls).collect())
}

pub(super) async fn endpoint(
    client: &Client,
    EndpointArgs { scope, command }: &EndpointArgs,
) -> Result<(), Failure> {
    let output = client.options.output;
    match command {
        EndpointCommand::Health(_) => health(client, scope).await,
        EndpointCommand::Status(_) => {
            let output = output.check::<Answers<StatusResponse>>()?;
            let call =
                async |member: Connection| member.maintenance().status(StatusRequest {}).await;
            let (answers, failed) = ask_each(client, scope, "status", call).await?;
            output.print(&answers)?;
            warn_of_other_clusters(answers.0.iter().map(|(url, status)| (url, status.header)));
            failed.map_or(Ok(()), Err)
        }
        EndpointCommand::Hashkv(args) => {
            let output = output.check::<Answers<HashKvResponse>>()?;
            let request = HashKvRequest { revision: args.rev };
            let call = async |member: Connection| member.maintenance().hash_kv(request).await;
            let (answers, failed) = ask_each(client, scope, "hashkv", call).await?;
            output.print(&answers)?;
            warn_of_other_clusters(answers.0.iter().map(|(url, hash)| (url, hash.header)));
            failed.map_or(Ok(()), Err)
        }
    }
}

/// Warns if the responses of the endpoints name different clusters. Each of those clusters looks healthy on its own.
fn warn_of_other_clusters<'a>(headers: impl Iterator<Item = (&'a String, Option<ResponseHeader>)>) {
    let mut clusters: BTreeMap<u64, Vec<&str>> = BTreeMap::new();
    for (endpoint, header) in headers {
        if let Some(header) = header.filter(|header| header.cluster_id != 0) {
            clusters.entry(header.cluster_id).or_default().push(endpoint);
        }
    }
    if clusters.len() < 2 {
        return;
    }
    let lines =
        clusters.iter().map(|(id, urls)| format!("\n  cluster {id:x}: {}", urls.join(", ")));
    say(&format!(
        "Warning: the endpoints belong to {} different clusters, which share no keys:{}\n\
         If they should be one cluster, stop its clients, and compare `member list` of each endpoint.",
        clusters.len(),
        lines.collect::<String>()
    ));
}

/// The replies of the endpoints that answered.
pub(super) struct Answers<T>(pub(super) Vec<(String, T)>);

/// Asks each endpoint. Returns the answers, and a failure if there are fewer than endpoints.
pub(super) async fn ask_each<T>(
    client: &Client,
    scope: &Scope,
    action: &str,
    call: impl AsyncFn(Connection) -> Result<tonic::Response<T>, tonic::Status>,
) -> Result<(Answers<T>, Option<Failure>), Failure> {
    let (mut answers, mut failed) = (Vec::new(), None);
    for endpoint in endpoints(client, scope).await? {
        match client.of_endpoint(&endpoint).call(action, &call).await {
            Ok(answer) => answers.push((endpoint, answer)),
            Err(failure) => {
                say(&format!("Failed to get the {action} of endpoint {endpoint} ({failure})"));
                failed = Some(Failure::new(Failure::ERROR, ""));
            }
        }
    }
    Ok((Answers(answers), failed))
}

struct Health {
    endpoint: String,
    took: String,
    error: String,
    /// The header of any response.
    header: Option<ResponseHeader>,
}

async fn health(client: &Client, scope: &Scope) -> Result<(), Failure> {
    let output = client.options.output.check::<Vec<Health>>()?;
    // All at once, because an endpoint that is down takes the whole time limit.
    let check =
        |endpoint: String| tokio::task::spawn_local(check(client.of_endpoint(&endpoint), endpoint));
    let listed = endpoints(client, scope).await;
    if listed.is_err() {
        for endpoint in &client.options.dial.endpoints {
            if let Some(reason) = wait_reason(client, endpoint).await {
                say(&format!("{endpoint} is unhealthy: {reason}"));
            }
        }
    }
    let checks: Vec<JoinHandle<Health>> = listed?.into_iter().map(check).collect();
    let mut all = Vec::new();
    for check in checks {
        all.push(check.await.expect("a check does not panic"));
    }
    output.print(&all)?;
    let ill = all.iter().filter(|health| !health.error.is_empty());
    if output.format == Format::Simple {
        for Health { endpoint, error, .. } in ill.clone() {
            say(&format!("{endpoint} is unhealthy: failed to commit proposal: {error}"));
        }
    }
    warn_of_other_clusters(all.iter().map(|health| (&health.endpoint, health.header)));
    match ill.count() {
        0 => Ok(()),
        _ => Err(Failure::new(Failure::ERROR, "unhealthy cluster")),
    }
}

/// Reads any key, which needs a quorum, and then the alarms.
async fn check(member: Client, endpoint: String) -> Health {
    let start = Instant::now();
    let read = kv::range(&member, RangeRequest { key: "health".into(), ..RangeRequest::default() });
    let read = read.await;
    let took = duration(start.elapsed());
    let mut header = read.as_ref().ok().and_then(|reply| reply.header);
    let error = match read {
        Err(failure) if failure.is_caused_by(AWAITS_QUORUM) => {
            format!(
                "{AWAITS_QUORUM}, or is still checking its data after a start; if this lasts, start the other \
                 members, or check the network between them"
            )
        }
        // The user need not be allowed to read this key: the alarm list needs a quorum too.
        Err(failure) if !failure.is_caused_by("etcdserver: permission denied") => {
            wait_reason(&member, &endpoint).await.unwrap_or_else(|| failure.to_string())
        }
        _ => match alarms(&member).await.inspect(|reply| header = header.or(reply.header)) {
            Err(_) => "Unable to fetch the alarm list".to_owned(),
            Ok(reply) if reply.alarms.is_empty() => String::new(),
            Ok(reply) => {
                let names =
                    reply.alarms.iter().map(|alarm| format!("{} ", alarm.alarm().as_str_name()));
                format!("Active Alarm(s): {}", names.collect::<String>())
            }
        },
    };
    Health { endpoint, took, error, header }
}

/// Returns why the member waits for its cluster, if it does. Such a member answers no RPC, but has its health pages.
async fn wait_reason(client: &Client, endpoint: &str) -> Option<String> {
    let connector = client.options.dial.credentials.connector(endpoint).ok()?;
    let page = connector.get_page("/readyz", REASON_BYTES_MAX);
    let (_, body) = tokio::time::timeout(REASON_TIMEOUT, page).await.ok()??;
    let body = String::from_utf8_lossy(&body);
    // The reason may quote a certificate, whose names must not reach a terminal as commands.
    Some(body[body.find(Progress::WAITING)?..].trim_end().replace(char::is_control, " "))
}

async fn alarms(client: &Client) -> Result<AlarmResponse, Failure> {
    let request = AlarmRequest { action: AlarmAction::Get.into(), ..AlarmRequest::default() };
    client.call("alarm list", async |member| member.maintenance().alarm(request).await).await
}

pub(super) async fn alarm(client: &Client, command: &AlarmCommand) -> Result<(), Failure> {
    let (name, args) = match command {
        AlarmCommand::List(args) => ("list", args),
        AlarmCommand::Disarm(args) => ("disarm", args),
    };
    if !args.words.is_empty() {
        return Err(Failure::arguments(format!("alarm {name} takes no arguments")));
    }
    let output = client.options.output.check::<AlarmResponse>()?;
    let active = alarms(client).await?;
    if matches!(command, AlarmCommand::List(_)) {
        return output.print(&active);
    }
    let mut disarmed = AlarmResponse::default();
    for AlarmMember { member_id, alarm } in active.alarms {
        let request = AlarmRequest { action: AlarmAction::Deactivate.into(), member_id, alarm };
        let call = async |member: Connection| member.maintenance().alarm(request).await;
        disarmed.alarms.extend(client.call_once("alarm disarm", call).await?.alarms);
    }
    output.print(&disarmed)
}

pub(super) async fn defrag(client: &Client, args: &EachEndpointArgs) -> Result<(), Failure> {
    let mut result = Ok(());
    for endpoint in endpoints(client, &args.scope).await? {
        let start = Instant::now();
        let call =
            async |member: Connection| member.maintenance().defragment(DefragmentRequest {}).await;
        let reply = client.of_endpoint(&endpoint).call_once("defrag", call).await;
        let took = duration(start.elapsed());
        match reply {
            Ok(_) => output::write_report(
                format!("Finished defragmenting etcd member[{endpoint}]. took {took}\n").as_bytes(),
            )?,
            Err(failure) => {
                say(&format!(
                    "Failed to defragment etcd member[{endpoint}]. took {took}. ({failure})"
                ));
                result = Err(Failure::new(Failure::ERROR, ""));
            }
        }
    }
    result
}

/// Runs `snapshot save`.
pub(super) async fn save(client: &Client, args: &SaveArgs) -> Result<(), Failure> {
    let [file] = &args.words[..] else {
        return Err(Failure::arguments("snapshot save needs the name of a file"));
    };
    let file: OsString = std::os::unix::ffi::OsStringExt::from_vec(file.to_vec());
    let dial = &client.options.dial;
    // As in `etcdctl`, the default is only for short commands.
    let is_limited = client.options.has_command_timeout;
    let endpoints = snapshot::Endpoints {
        urls: &dial.endpoints.join(","),
        credentials: &dial.credentials,
        time_limit: Some(dial.command_timeout).filter(|limit| is_limited && !limit.is_zero()),
    };
    let saved = snapshot::save_file(Path::new(&file), &endpoints, &args.flags).await;
    let version = saved.map_err(|error| match error {
        SnapshotError::Stale { .. } => Failure::new(error.exit_code(), error.to_string()),
        _ => Failure::new(Failure::INTERRUPTED, error.to_string()),
    })?;
    let file = file.display();
    output::write(format!("Snapshot saved at {file}\nServer version {version}\n").as_bytes())
}

impl Reply for Answers<StatusResponse> {
    const FORMATS: &'static [Format] = REPORT_FORMATS;

    fn simple(&self, text: &mut Text) {
        // The others are wider than a terminal.
        text.rows(&self.table(), &[0, 1, 2, 4, 5, 8, 9, 10, 11, 13]);
    }

    fn json(&self, _: bool) -> Json {
        Json::list_or_null(&self.0, |(endpoint, status)| {
            let downgrade = status.downgrade_info.as_ref().map_or(Json::Null, |info| {
                Json::message([
                    ("enabled", info.enabled.into()),
                    ("targetVersion", (&info.target_version).into()),
                ])
            });
            let status = Json::message([
                ("header", output::header(status.header.as_ref())),
                ("version", (&status.version).into()),
                ("dbSize", status.db_size.into()),
                ("leader", status.leader.into()),
                ("raftIndex", status.raft_index.into()),
                ("raftTerm", status.raft_term.into()),
                ("raftAppliedIndex", status.raft_applied_index.into()),
                ("errors", Json::list(&status.errors, |error| error.into())),
                ("dbSizeInUse", status.db_size_in_use.into()),
                ("isLearner", status.is_learner.into()),
                ("storageVersion", (&status.storage_version).into()),
                ("dbSizeQuota", status.db_size_quota.into()),
                ("downgradeInfo", downgrade),
                ("lastLogTerm", status.last_log_term.into()),
                ("lastLogIndex", status.last_log_index.into()),
            ]);
            Json::object([("Endpoint", endpoint.into()), ("Status", status)])
        })
    }

    fn fields(&self, text: &mut Text) {
        for (endpoint, status) in &self.0 {
            let downgrade = status.downgrade_info.clone().unwrap_or_default();
            text.header(status.header.as_ref());
            text.quoted("Version", status.version.as_bytes());
            text.quoted("StorageVersion", status.storage_version.as_bytes());
            text.field("DBSize", status.db_size);
            text.field("DBSizeInUse", status.db_size_in_use);
            text.field("DBSizeQuota", status.db_size_quota);
            text.field("Leader", status.leader);
            text.field("IsLearner", status.is_learner);
            text.field("RaftIndex", status.raft_index);
            text.field("RaftAppliedIndex", status.raft_applied_index);
            text.field("Errors", format!("[{}]", status.errors.join(" ")));
            text.quoted("Endpoint", endpoint.as_bytes());
            text.quoted("DowngradeTargetVersion", downgrade.target_version.as_bytes());
            text.field("DowngradeEnabled", downgrade.enabled);
            text.line("");
        }
    }

    fn table(&self) -> Table {
        let size = |bytes: i64| size(u64::try_from(bytes).unwrap_or(0));
        let row = |(endpoint, status): &(String, StatusResponse)| {
            let downgrade = status.downgrade_info.clone().unwrap_or_default();
            let id = status.header.map_or(0, |header| header.member_id);
            let used_percent = (status.db_size_in_use * 100).checked_div(status.db_size);
            vec![
                endpoint.clone(),
                format!("{id:x}"),
                status.version.clone(),
                status.storage_version.clone(),
                size(status.db_size),
                size(status.db_size_in_use),
                format!("{}%", 100 - used_percent.unwrap_or(100)),
                size(status.db_size_quota),
                (status.leader == id).to_string(),
                status.is_learner.to_string(),
                status.raft_term.to_string(),
                status.raft_index.to_string(),
                status.raft_applied_index.to_string(),
                status.errors.join(", "),
                downgrade.target_version,
                downgrade.enabled.to_string(),
            ]
        };
        let header = &[
            "endpoint",
            "ID",
            "version",
            "storage version",
            "db size",
            "in use",
            "percentage not in use",
            "quota",
            "is leader",
            "is learner",
            "raft term",
            "raft index",
            "raft applied index",
            "errors",
            "downgrade target version",
            "downgrade enabled",
        ];
        Table { header, rows: self.0.iter().map(row).collect() }
    }
}

impl Reply for Answers<HashKvResponse> {
    const FORMATS: &'static [Format] = REPORT_FORMATS;

    fn simple(&self, text: &mut Text) {
        text.rows(&self.table(), &[0, 1, 2]);
    }

    fn json(&self, _: bool) -> Json {
        Json::list_or_null(&self.0, |(endpoint, reply)| {
            let hash = Json::message([
                ("header", output::header(reply.header.as_ref())),
                ("hash", reply.hash.into()),
                ("compact_revision", reply.compact_revision.into()),
                ("hash_revision", reply.hash_revision.into()),
            ]);
            Json::object([("Endpoint", endpoint.into()), ("HashKV", hash)])
        })
    }

    fn fields(&self, text: &mut Text) {
        for (endpoint, reply) in &self.0 {
            text.header(reply.header.as_ref());
            text.quoted("Endpoint", endpoint.as_bytes());
            text.field("Hash", reply.hash);
            text.field("HashRevision", reply.hash_revision);
            text.line("");
        }
    }

    fn table(&self) -> Table {
        let row = |(endpoint, reply): &(String, HashKvResponse)| {
            vec![endpoint.clone(), reply.hash.to_string(), reply.hash_revision.to_string()]
        };
        let header = &["endpoint", "hash", "hash revision"];
        Table { header, rows: self.0.iter().map(row).collect() }
    }
}

impl Reply for Vec<Health> {
    const FORMATS: &'static [Format] = REPORT_FORMATS;

    fn simple(&self, text: &mut Text) {
        for Health { endpoint, took, .. } in self.iter().filter(|health| health.error.is_empty()) {
            text.line(format!(
                "{endpoint} is healthy: successfully committed proposal: took = {took}"
            ));
        }
    }

    fn json(&self, _: bool) -> Json {
        Json::list_or_null(self, |Health { endpoint, took, error, .. }| {
            let mut fields = vec![
                ("endpoint", endpoint.into()),
                ("health", error.is_empty().into()),
                ("took", took.into()),
            ];
            fields.extend(Json::non_empty([("error", error.into())]));
            Json::Object(fields)
        })
    }

    fn fields(&self, text: &mut Text) {
        for Health { endpoint, took, error, .. } in self {
            text.quoted("Endpoint", endpoint.as_bytes());
            text.field("Health", error.is_empty());
            text.field("Took", took);
            text.field("Error", error);
            text.line("");
        }
    }

    fn table(&self) -> Table {
        let row = |Health { endpoint, took, error, .. }: &Health| {
            vec![endpoint.clone(), error.is_empty().to_string(), took.clone(), error.clone()]
        };
        Table {
            header: &["endpoint", "health", "took", "error"],
            rows: self.iter().map(row).collect(),
        }
    }
}

impl Reply for AlarmResponse {
    fn simple(&self, text: &mut Text) {
        for alarm in &self.alarms {
            text.line(format!(
                "memberID:{}  alarm:{}",
                alarm.member_id,
                alarm.alarm().as_str_name()
            ));
        }
    }

    fn json(&self, _: bool) -> Json {
        let alarm = |alarm: &AlarmMember| {
            Json::message([("memberID", alarm.member_id.into()), ("alarm", alarm.alarm.into())])
        };
        Json::message([
            ("header", output::header(self.header.as_ref())),
            ("alarms", Json::list(&self.alarms, alarm)),
        ])
    }

    fn fields(&self, text: &mut Text) {
        text.header(self.header.as_ref());
        for alarm in &self.alarms {
            text.id("MemberID", alarm.member_id);
            text.field("AlarmType", alarm.alarm().as_str_name());
            text.line("");
        }
    }

    fn protobuf(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

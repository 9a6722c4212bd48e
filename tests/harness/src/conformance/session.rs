//! A connection to the server that runs the cases. It deletes all data before each case.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use prost::Message as _;
use prost_reflect::DynamicMessage;
use quorate_proto::etcdserverpb::StatusRequest;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

use super::aliases::Aliases;
use super::members::Members;
use super::script::Case;
use super::streams::Stream;
use super::users::{self, TlsPort};
use super::wire::{self, Answer, Call};
use super::{requests, show, verbs, words};
use crate::process::START_DEADLINE;
use crate::process::cluster::has_store_version;

const POLL: Duration = Duration::from_millis(20);
const FOREIGN: &str = "this command did not start the server, so it cannot end or start members";

#[derive(Debug)]
pub struct Session {
    pub channel: Channel,
    pub aliases: Aliases,
    /// Open streams by name.
    pub streams: BTreeMap<String, Stream>,
    /// Calls of `bg` by name.
    pub waiting: BTreeMap<String, JoinHandle<anyhow::Result<Answer>>>,
    /// The last token of each user.
    pub tokens: BTreeMap<String, String>,
    /// Whether the case has added a user or a role.
    pub has_users: bool,
    /// The auth revisions that earlier cases have made. Replies do not count them.
    pub auth_changes: u64,
    tls: Option<TlsPort>,
    members: Option<Members>,
    url: String,
}

impl Session {
    /// Connects to a running server.
    pub async fn connect(url: &str) -> anyhow::Result<Session> {
        let mut session = Session {
            channel: crate::load::connect(url).await?,
            aliases: Aliases::default(),
            streams: BTreeMap::new(),
            waiting: BTreeMap::new(),
            tokens: BTreeMap::new(),
            has_users: false,
            auth_changes: 0,
            tls: None,
            members: None,
            url: url.to_owned(),
        };
        session.read_identity().await.with_context(|| format!("no reply from {url}"))?;
        Ok(session)
    }

    /// Connects to one of these members, such as `m0`.
    pub async fn start(members: Members, name: &str) -> anyhow::Result<Session> {
        let mut session = Session::connect(&members.reach(name)?.0).await?;
        for (url, name, kind) in members.next_urls() {
            session.aliases.urls.insert(url, (name, kind));
        }
        session.members = Some(members);
        session.wait_complete().await?;
        session.read_identity().await?;
        Ok(session)
    }

    /// Waits until the store has the version of the server, and the member list all names. etcd sets both a moment after
    /// its start.
    async fn wait_complete(&mut self) -> anyhow::Result<()> {
        let deadline = Instant::now() + START_DEADLINE;
        loop {
            let mut client = MaintenanceClient::new(self.channel.clone());
            let status = client.status(StatusRequest {}).await?.into_inner();
            let members = self.listed("member list", "members").await?;
            if has_store_version(&status)
                && members.iter().all(|member| member.has_field_by_name("name"))
            {
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "incomplete after its start: {status:?} {members:?}"
            );
            self.check_running()?;
            tokio::time::sleep(POLL).await;
        }
    }

    /// Runs a command about a member, and returns its output.
    pub async fn member_command(
        &mut self,
        command: &str,
        name: &str,
    ) -> anyhow::Result<Vec<String>> {
        let members = self.members.as_mut().context(FOREIGN)?;
        if command != "use" {
            let output = members.command(command, name)?;
            if command == "start" {
                let (_, header) = members.reach(name)?;
                self.aliases.members.insert(header.member_id, name.to_owned());
            }
            return Ok(output);
        }
        let (url, header) = members.reach(name)?;
        self.channel = crate::load::connect(&url).await?;
        self.url = url;
        self.aliases.name = name.to_owned();
        (self.aliases.member, self.aliases.term) = (header.member_id, header.raft_term);
        Ok(Vec::new())
    }

    /// Runs `tls`, `certificate` or `stored`, and returns the output.
    pub async fn security_command(
        &mut self,
        command: &str,
        word: &str,
    ) -> anyhow::Result<Vec<String>> {
        let members = self.members.as_mut().context(FOREIGN)?;
        match command {
            "tls" => {
                self.tls = Some(members.restart_with_tls(word)?);
                self.wait_serving().await?;
            }
            "certificate" => {
                self.channel =
                    self.tls.as_ref().context("`tls` comes first")?.connect(word).await?;
            }
            _ => return Ok(vec![users::stored(members.first(), word)?]),
        }
        Ok(Vec::new())
    }

    /// Returns to `m0` as the leader. Returns false if the cluster is no longer as at its start.
    pub async fn restore(&mut self) -> anyhow::Result<bool> {
        let is_restored = self.members.as_ref().context(FOREIGN)?.restore()?;
        if is_restored {
            self.member_command("use", "m0").await?;
        }
        Ok(is_restored)
    }

    /// Kills all members and starts them again. This ends all streams and calls.
    pub async fn restart(&mut self) -> anyhow::Result<()> {
        self.forget();
        self.members.as_mut().context(FOREIGN)?.restart()?;
        self.wait_serving().await
    }

    /// Waits until the server replies to a range. `/health` does not tell: a server with an alarm is unhealthy.
    async fn wait_serving(&mut self) -> anyhow::Result<()> {
        let deadline = Instant::now() + START_DEADLINE;
        loop {
            if let Ok(channel) = crate::load::connect(&self.url).await {
                self.channel = channel;
                match self.read_identity().await {
                    Ok(()) => return Ok(()),
                    Err(error) if Instant::now() > deadline => return Err(error),
                    Err(_) => {}
                }
            }
            self.check_running()?;
            ensure!(
                Instant::now() < deadline,
                "the server does not serve after {START_DEADLINE:?}"
            );
            tokio::time::sleep(POLL).await;
        }
    }

    /// Returns an error with the end of its log if the server has ended.
    pub fn check_running(&mut self) -> anyhow::Result<()> {
        self.members.as_mut().map_or(Ok(()), Members::check_running)
    }

    /// Deletes users, alarms, leases and keys, and begins a case.
    pub async fn begin(&mut self, case: &Case) -> anyhow::Result<()> {
        self.forget();
        if std::mem::take(&mut self.has_users) && self.members.is_some() {
            users::delete(self).await?;
        }
        if case.needs_fresh {
            self.aliases.begin(0, true);
            return Ok(());
        }
        self.aliases.begin(0, false);
        self.disarm().await?;
        for id in self.listed("lease list", "leases").await? {
            self.call(&format!("lease revoke {}", show::number(&id, "ID"))).await?;
        }
        let answer = self.call("delete \\0..\\0").await?;
        if let Some(error) = answer.error {
            bail!("cannot delete all keys: {error}");
        }
        let base = self.revision().await?;
        self.aliases.begin(base, false);
        Ok(())
    }

    /// Returns the current revision.
    pub async fn revision(&mut self) -> anyhow::Result<i64> {
        let header = self.header().await?;
        Ok(show::number(&header, "revision"))
    }

    /// Returns the number of keys.
    pub async fn keys(&mut self) -> anyhow::Result<i64> {
        let answer = self.call("range \\0..\\0 count_only").await?;
        Ok(show::number(&message(&answer)?, "count"))
    }

    fn forget(&mut self) {
        self.streams.clear();
        for (_, call) in std::mem::take(&mut self.waiting) {
            call.abort();
        }
    }

    /// Disarms all alarms, because a member with an alarm refuses requests.
    async fn disarm(&mut self) -> anyhow::Result<()> {
        for alarm in self.listed("alarm get", "alarms").await? {
            let member = show::unsigned(&alarm, "memberID");
            let kind = alarm.get_field_by_name("alarm").and_then(|kind| kind.as_enum_number());
            let kind = kind.unwrap_or(0);
            self.call(&format!("alarm deactivate memberID={member} alarm={kind}")).await?;
        }
        Ok(())
    }

    /// Calls a method and returns one list of its reply, or an empty list if the call fails.
    async fn listed(&mut self, line: &str, field: &str) -> anyhow::Result<Vec<DynamicMessage>> {
        let answer = self.call(line).await?;
        if answer.error.is_some() {
            return Ok(Vec::new());
        }
        let reply = message(&answer)?;
        let list = reply.get_field_by_name(field);
        let items = list.iter().filter_map(|list| list.as_list()).flatten();
        Ok(items.filter_map(|item| item.as_message().cloned()).collect())
    }

    async fn header(&mut self) -> anyhow::Result<DynamicMessage> {
        let answer = self.call("range \\0").await?;
        if let Some(error) = answer.error {
            bail!("{error}");
        }
        let header =
            message(&answer)?.get_field_by_name("header").map(|header| header.into_owned());
        header.and_then(|header| header.as_message().cloned()).context("a header")
    }

    /// Reads ids, term, names and URLs of the members.
    async fn read_identity(&mut self) -> anyhow::Result<()> {
        let header = self.header().await?;
        self.aliases.cluster = show::unsigned(&header, "cluster_id");
        self.aliases.member = show::unsigned(&header, "member_id");
        self.aliases.term = show::unsigned(&header, "raft_term");
        for member in self.listed("member list", "members").await? {
            let (id, name) = (show::unsigned(&member, "ID"), strings(&member, "name"));
            let name = name.first().cloned().unwrap_or_default();
            if id == self.aliases.member {
                self.aliases.name.clone_from(&name);
            }
            for (field, kind) in [("peerURLs", "peer-url"), ("clientURLs", "client-url")] {
                for url in strings(&member, field) {
                    self.aliases.urls.insert(url, (name.clone(), kind));
                }
            }
            self.aliases.members.insert(id, name);
        }
        Ok(())
    }

    pub(super) async fn call(&mut self, line: &str) -> anyhow::Result<Answer> {
        let words = words::split(line)?;
        let call = prepared(words, &[], &self.aliases)?;
        wire::ask(self.channel.clone(), call).await
    }
}

/// Builds the call of a command.
pub fn prepared(
    mut words: Vec<String>,
    below: &[String],
    aliases: &Aliases,
) -> anyhow::Result<Call> {
    let metadata = wire::take_metadata(&mut words)?;
    if words.first().is_some_and(|word| word == "call") {
        let [_, path, body @ ..] = &words[..] else { bail!("call METHOD BYTES") };
        let body = body.first().map_or_else(|| Ok(Vec::new()), |body| words::bytes(body))?;
        let method = requests::method(path);
        return Ok(Call { path: path.clone(), method, body: body.into(), metadata });
    }
    let (verb, rest) =
        verbs::find(&words).with_context(|| format!("unknown command `{}`", words.join(" ")))?;
    let message = match verb.name {
        "txn" => super::txn::of_lines(below, aliases)?,
        _ => requests::of_verb(verb, rest, aliases)?,
    };
    Ok(Call {
        path: verb.method.to_owned(),
        method: requests::method(verb.method),
        body: message.encode_to_vec().into(),
        metadata,
    })
}

/// Decodes the message of a reply.
pub fn message(answer: &Answer) -> anyhow::Result<DynamicMessage> {
    let method = answer.method.as_ref().context("the protocol lacks the method")?;
    let bytes = answer.messages.first().with_context(|| format!("no reply: {:?}", answer.error))?;
    Ok(DynamicMessage::decode(method.output(), bytes.clone())?)
}

/// Returns a text field, or the items of a list of texts.
pub fn strings(message: &DynamicMessage, field: &str) -> Vec<String> {
    let value = message.get_field_by_name(field).map(|value| value.into_owned());
    match value {
        Some(prost_reflect::Value::String(text)) => vec![text],
        Some(prost_reflect::Value::List(list)) => {
            list.iter().filter_map(|item| item.as_str().map(str::to_owned)).collect()
        }
        _ => Vec::new(),
    }
}

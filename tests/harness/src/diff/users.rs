//! Tokens, and the requests that only a history with users has.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_proto::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use tokio_stream::StreamExt as _;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::conformance::aliases::Aliases;
use crate::conformance::session::{message, prepared, strings};
use crate::conformance::{show, wire, words};

/// Flags for quick logins, and for tokens that outlive the run.
pub const FLAGS: &[&str] = &["--bcrypt-cost=4", "--auth-token-ttl=1000000"];
/// The commands that precede a history with users.
pub const ENABLE: [&str; 4] = [
    "user add root password=pw",
    "user grant root role=root",
    "auth enable",
    "authenticate root password=pw",
];

pub type UserChannel = InterceptedService<Channel, Caller>;

/// Adds the last token of a user to each request. Before its first login, the user is anonymous.
#[derive(Clone, Debug)]
pub struct Caller {
    user: &'static str,
    /// All members of a cluster get the same tokens.
    tokens: Arc<Mutex<BTreeMap<String, String>>>,
}

impl Caller {
    /// Returns `root` of a new cluster.
    pub fn root() -> Caller {
        Caller { user: "root", tokens: Arc::default() }
    }

    /// Returns another user of the same cluster.
    #[must_use]
    pub fn other(&self, user: &'static str) -> Caller {
        Caller { user, tokens: Arc::clone(&self.tokens) }
    }

    /// Runs a command of the conformance cases, and returns the reply without header and token.
    pub async fn run(&self, channel: Channel, line: &str) -> Result<Vec<String>, Status> {
        let lost = |error: anyhow::Error| Status::unavailable(format!("{error:#}"));
        let mut aliases = Aliases::default();
        let mut words = words::split(line).expect("the generator closes its quotes");
        words.extend(self.tokens.lock().get(self.user).map(|token| format!("@token={token}")));
        let call =
            prepared(words.clone(), &[], &aliases).expect("the generator knows the commands");
        let answer = wire::ask(channel, call).await.map_err(lost)?;
        if let Some(status) = answer.error {
            return Err(status);
        }
        let mut reply = message(&answer).map_err(lost)?;
        if let Some(token) = strings(&reply, "token").pop() {
            self.tokens.lock().insert(words[1].clone(), token);
        }
        reply.clear_field_by_name("header");
        let mut lines = show::reply(&reply, &mut aliases);
        // etcd orders permissions with the same key by an unstable sort.
        lines[1..].sort();
        Ok(lines)
    }
}

impl Interceptor for Caller {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = self.tokens.lock().get(self.user) {
            request.metadata_mut().insert("token", token.parse().expect("a token is printable"));
        }
        Ok(request)
    }
}

/// Creates a watcher on a stream of its own, and returns the first response.
pub async fn try_watch(
    channel: UserChannel,
    create: WatchCreateRequest,
) -> Result<WatchResponse, Status> {
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let (_open, rest) = tokio::sync::mpsc::channel(1);
    let requests =
        tokio_stream::once(create).chain(tokio_stream::wrappers::ReceiverStream::new(rest));
    let mut responses = WatchClient::new(channel).watch(requests).await?.into_inner();
    responses.message().await?.ok_or_else(|| Status::unavailable("the stream ended"))
}

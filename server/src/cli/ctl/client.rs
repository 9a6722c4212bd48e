//! The connection to a cluster: finds a member that answers, and repeats what is safe to repeat.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use quorate_proto::etcdserverpb::StatusRequest;
use quorate_proto::etcdserverpb::auth_client::AuthClient;
use quorate_proto::etcdserverpb::cluster_client::ClusterClient;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::watch_client::WatchClient;
use quorate_proto::grpc_health::HealthCheckRequest;
use quorate_proto::grpc_health::health_client::HealthClient;
use quorate_proto::v3electionpb::election_client::ElectionClient;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::args::{Options, warn};
use super::credentials::{Credentials, NO_USER};
use super::encode::duration;
use super::{Failure, say};
use crate::telemetry::status_reason as reason;

/// Time between two attempts to reach a cluster.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// New logins for one request. In etcd, each change of any user outdates all JSON Web Tokens.
const LOGINS_MAX: usize = 3;
/// Servers end a connection that sends keepalive pings more often than every 5 s.
const KEEPALIVE_TIME_MIN: Duration = Duration::from_secs(10);
/// Stands for no time limit. [`Duration::MAX`] would be too long for an [`Instant`].
const UNLIMITED: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// A client of one cluster. It stays with the first endpoint that answers, until that one fails.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) options: Options,
    connection: RefCell<Option<Connection>>,
    /// The position of the endpoint to try next.
    next: Cell<usize>,
}

/// An open connection to one member.
#[derive(Clone, Debug)]
pub(super) struct Connection {
    pub(super) endpoint: String,
    channel: Channel,
    credentials: Credentials,
    request_bytes_max: usize,
    reply_bytes_max: usize,
}

macro_rules! services {
    ($($name:ident: $client:ident),*) => {
        impl Connection {
            $(pub(super) fn $name(&self) -> $client<InterceptedService<Channel, Credentials>> {
                $client::with_interceptor(self.channel.clone(), self.credentials.clone())
                    .max_encoding_message_size(self.request_bytes_max)
                    .max_decoding_message_size(self.reply_bytes_max)
            })*
        }
    };
}
services!(
    auth: AuthClient,
    kv: KvClient,
    watch: WatchClient,
    lease: LeaseClient,
    cluster: ClusterClient,
    maintenance: MaintenanceClient,
    election: ElectionClient
);

impl Client {
    pub(super) fn new(options: Options) -> Result<Self, Failure> {
        if options.endpoints.is_empty() {
            return Err(Failure::new(
                Failure::CONNECTION,
                "no endpoint is given; name one with --endpoints",
            ));
        }
        Ok(Self { options, connection: RefCell::default(), next: Cell::default() })
    }

    /// Returns a client of only one endpoint.
    pub(super) fn of_endpoint(&self, endpoint: &str) -> Self {
        self.with(|options| options.endpoints = vec![endpoint.to_owned()])
    }

    /// Returns a client whose calls wait until a member answers.
    pub(super) fn without_time_limit(&self) -> Self {
        self.with(|options| options.command_timeout = UNLIMITED)
    }

    fn with(&self, change: impl FnOnce(&mut Options)) -> Self {
        let mut options = self.options.clone();
        change(&mut options);
        Self { options, connection: RefCell::default(), next: Cell::default() }
    }

    pub(super) fn ask_password(&self) -> Result<(), Failure> {
        self.options
            .credentials
            .ask_password()
            .map_err(|reason| Failure::new(Failure::ERROR, reason))
    }

    /// Returns the end of the time limit for a command that begins now.
    pub(super) fn deadline(&self) -> Instant {
        Instant::now() + self.options.command_timeout
    }

    /// Makes a call, and repeats it if the connection is lost. `action` names it in errors: "get", "member list".
    pub(super) async fn call<T>(
        &self,
        action: &str,
        call: impl AsyncFn(Connection) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        self.call_member(true, action, call).await
    }

    /// Makes a call that would do harm if it were repeated: it may have had an effect although the reply is lost.
    pub(super) async fn call_once<T>(
        &self,
        action: &str,
        call: impl AsyncFn(Connection) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        self.call_member(false, action, call).await
    }

    async fn call_member<T>(
        &self,
        is_repeatable: bool,
        action: &str,
        call: impl AsyncFn(Connection) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        let deadline = self.deadline();
        let mut logins = 0;
        loop {
            let connection = self.connect(deadline).await?;
            let endpoint = connection.endpoint.clone();
            let reply = timeout_at(deadline, call(connection)).await;
            match reply.map_err(|_| self.timed_out(&endpoint, action))? {
                Ok(reply) => return Ok(reply.into_inner()),
                Err(status) if self.renews_login(status.message(), &mut logins) => {}
                Err(status) if is_repeatable && is_lost(&status) && Instant::now() < deadline => {
                    self.leave(&status);
                    sleep(RETRY_INTERVAL).await;
                }
                Err(status) => return Err(refusal(&endpoint, action, &status)),
            }
        }
    }

    fn timed_out(&self, endpoint: &str, action: &str) -> Failure {
        let limit = duration(self.options.command_timeout);
        Failure::new(
            Failure::ERROR,
            format!("{endpoint} did not answer the {action} within {limit}"),
        )
    }

    /// Whether to repeat a refused request. If so, [`Client::connect`] logs in again. `logins` counts the attempts.
    pub(super) fn renews_login(&self, reason: &str, logins: &mut usize) -> bool {
        let renews = *logins < LOGINS_MAX && self.options.credentials.is_outdated(reason);
        if renews {
            *logins += 1;
            self.say(&format!("logging in again: {reason}"));
            self.options.credentials.expire();
        }
        renews
    }

    /// Returns a connection on which the user is logged in.
    ///
    /// # Errors
    /// If no endpoint answers before the deadline, or the login is refused.
    pub(super) async fn connect(&self, deadline: Instant) -> Result<Connection, Failure> {
        let failure = loop {
            let member = self.dial(deadline).await?;
            match timeout_at(deadline, member.credentials.log_in(&member.channel)).await {
                Ok(Ok(())) => return Ok(member),
                Ok(Err(status)) if is_lost(&status) && Instant::now() < deadline => {
                    self.leave(&status);
                    sleep(RETRY_INTERVAL).await;
                }
                Ok(Err(status)) => break refusal(&member.endpoint, "login", &status),
                Err(_) => break self.timed_out(&member.endpoint, "login"),
            }
        };
        Err(failure.with_code(Failure::CONNECTION))
    }

    /// Returns the connection in use, or connects to the next endpoint that answers.
    async fn dial(&self, deadline: Instant) -> Result<Connection, Failure> {
        if let Some(connection) = &*self.connection.borrow() {
            return Ok(connection.clone());
        }
        let endpoints = &self.options.endpoints;
        let (mut is_waiting, mut earlier) = (false, None);
        loop {
            let mut reasons = Vec::new();
            for _ in endpoints {
                let endpoint = &endpoints[self.next.get() % endpoints.len()];
                match open(endpoint, &self.options, deadline - Instant::now()).await? {
                    Ok(connection) => {
                        self.say(&format!("connected to {endpoint}"));
                        return Ok(self.connection.borrow_mut().insert(connection).clone());
                    }
                    Err(reason) => {
                        self.say(&format!("cannot connect to {endpoint}: {reason}"));
                        reasons.push(format!("{endpoint}: {reason}"));
                        self.next.set(self.next.get() + 1);
                    }
                }
            }
            let reasons = reasons.join("; ");
            if Instant::now() + RETRY_INTERVAL >= deadline {
                // The deadline may have cut this round short, which would hide the real reasons.
                let reasons = earlier.unwrap_or(reasons);
                let limit = duration(self.options.command_timeout);
                let reason = format!("no endpoint answered within {limit} ({reasons})");
                return Err(Failure::new(Failure::ERROR, reason));
            }
            if self.options.command_timeout == UNLIMITED && !is_waiting {
                warn(&format!("waiting until an endpoint answers ({reasons})"));
                is_waiting = true;
            }
            earlier = Some(reasons);
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Closes the connection after a failure, so that the next call goes to the next endpoint.
    pub(super) fn leave(&self, status: &Status) {
        if let Some(connection) = self.connection.take() {
            self.say(&format!("leaving {}: {}", connection.endpoint, reason(status)));
            self.next.set(self.next.get() + 1);
        }
    }

    fn say(&self, text: &str) {
        if self.options.is_verbose {
            say(text);
        }
    }
}

/// Connects to one endpoint. The inner error is a reason to try another endpoint.
async fn open(
    endpoint: &str,
    options: &Options,
    left: Duration,
) -> Result<Result<Connection, String>, Failure> {
    let credentials = &options.credentials;
    let target = credentials.connector(endpoint).map_err(Failure::arguments)?.with(|target| {
        target
            .http2_keep_alive_interval(options.keepalive_time.max(KEEPALIVE_TIME_MIN))
            .keep_alive_timeout(options.keepalive_timeout)
    });
    let connecting = async {
        let channel = target.connect().await?;
        let connection = Connection {
            endpoint: endpoint.to_owned(),
            channel,
            credentials: credentials.clone(),
            request_bytes_max: options.request_bytes_max,
            reply_bytes_max: options.reply_bytes_max,
        };
        // A member that is still starting takes connections, but answers nothing.
        let answer = if credentials.needs_login() {
            // `Status` needs a user, and its denial would appear in the audit log.
            let mut health = HealthClient::new(connection.channel.clone());
            health.check(HealthCheckRequest::default()).await.map(drop)
        } else {
            connection.maintenance().status(StatusRequest {}).await.map(drop)
        };
        match answer {
            Err(status) if is_lost(&status) => Err(credentials.explain(endpoint, &target, &status)),
            _ => Ok(connection),
        }
    };
    let limit = options.dial_timeout.min(left);
    let timed_out = |_| Err(format!("no answer within {}", duration(limit)));
    Ok(timeout(limit, connecting).await.unwrap_or_else(timed_out))
}

/// Whether another member may answer where this one did not.
pub(super) fn is_lost(status: &Status) -> bool {
    status.code() == Code::Unavailable || std::error::Error::source(status).is_some()
}

pub(super) fn refusal(endpoint: &str, action: &str, status: &Status) -> Failure {
    let reason = reason(status);
    let remedy = if reason == NO_USER {
        "; name a user with --user, or with --cert if the member has --client-cert-auth"
    } else {
        ""
    };
    Failure::new(Failure::ERROR, format!("{endpoint} refused the {action}: {reason}{remedy}"))
}

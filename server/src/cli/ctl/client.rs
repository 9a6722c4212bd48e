//! The connection to a cluster: finds a member that answers, and repeats what is safe to repeat.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use quorate_transport::Connector;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Response, Status};

use super::args::{Options, warn};
use super::encode::duration;
use super::{Failure, login, say};
use crate::client::{ConnectError, NO_USER};
pub(super) use crate::client::{Connection, is_lost};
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
        login::ask_password(&self.options.credentials)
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
            match timeout_at(deadline, member.log_in()).await {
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
    let tune = |connector: Connector| {
        connector.with(|target| {
            target
                .http2_keep_alive_interval(options.keepalive_time.max(KEEPALIVE_TIME_MIN))
                .keep_alive_timeout(options.keepalive_timeout)
        })
    };
    let connecting = async {
        let connection = Connection::open(endpoint, &options.credentials, tune).await?;
        let connection = connection.with_limits(options.request_bytes_max, options.reply_bytes_max);
        connection.probe().await.map(|()| connection)
    };
    // As in etcdctl, a dial timeout of zero sets no limit of its own.
    let limit = if options.dial_timeout.is_zero() { left } else { options.dial_timeout.min(left) };
    match timeout(limit, connecting).await {
        Ok(Ok(connection)) => Ok(Ok(connection)),
        Ok(Err(ConnectError::Invalid(reason))) => Err(Failure::arguments(reason)),
        Ok(Err(ConnectError::Unreachable(reason))) => Ok(Err(reason)),
        Err(_) => Ok(Err(format!("no answer within {}", duration(limit)))),
    }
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

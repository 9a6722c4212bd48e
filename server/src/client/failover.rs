//! The connection to a cluster: finds a member that answers, and repeats what is safe to repeat.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::io::Write as _;
use std::time::Duration;

use quorate_base::text::duration;
use quorate_proto::etcdserverpb::{Member, MemberListRequest, MemberListResponse};
use quorate_transport::Connector;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Code, Response, Status};

use super::advertised::untrusted_urls;
use super::connection::{NOT_READY, reason};
use super::{AWAITS_QUORUM, ConnectError, Connection, Credentials, NO_USER, is_lost};

/// Time between two attempts to reach a cluster.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// New logins for one request. In etcd, each change of any user outdates all JSON Web Tokens.
const LOGINS_MAX: usize = 3;
/// Servers end a connection that sends keepalive pings more often than every 5 s.
const KEEPALIVE_TIME_MIN: Duration = Duration::from_secs(10);
const UNTRUSTED: &str = "an advertised URL gets no password or token if it lacks the TLS of the endpoints, or \
    names this machine; add the member to --endpoints";
/// The refusal of a member change that would endanger the quorum. Its code is `Unavailable`, like that of a timeout, but
/// the leader refuses before it proposes the change.
const UNHEALTHY: &str = "etcdserver: unhealthy cluster";
/// A learner's refusal of most RPCs. The learner refuses before it does anything, so any request is safe to repeat.
pub(crate) const NOT_FOR_LEARNER: &str = "etcdserver: rpc not supported for learner";
/// Stands for no time limit. [`Duration::MAX`] would be too long for an [`Instant`].
pub(crate) const UNLIMITED: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// The way to one cluster.
#[derive(Clone, Debug)]
pub(crate) struct DialOptions {
    /// Must not be empty.
    pub(crate) endpoints: Vec<String>,
    pub(crate) credentials: Credentials,
    pub(crate) dial_timeout: Duration,
    pub(crate) command_timeout: Duration,
    pub(crate) keepalive_time: Duration,
    pub(crate) keepalive_timeout: Duration,
    pub(crate) request_bytes_max: usize,
    pub(crate) reply_bytes_max: usize,
    /// Whether to report each connection.
    pub(crate) is_verbose: bool,
    /// Whether a call tries again until its time limit. If not, the first lost connection ends the call.
    pub(crate) is_patient: bool,
}

/// A failed call. The reason names the endpoint.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct CallError {
    pub(crate) cause: CallFault,
    /// Whether the login has failed, and so the request was not sent.
    pub(crate) is_login: bool,
    pub(crate) reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallFault {
    /// An endpoint or a TLS file is invalid.
    Invalid,
    Unreachable,
    TimedOut,
    Refused(Code),
}

impl CallError {
    pub(crate) fn new(cause: CallFault, reason: String) -> Self {
        Self { cause, is_login: false, reason }
    }

    pub(crate) fn refused(endpoint: &str, action: &str, status: &Status) -> Self {
        let reason = reason(status);
        let remedy = match reason.as_str() {
            NO_USER => {
                "; name a user with --user, or with --cert if the member has --client-cert-auth"
            }
            UNHEALTHY => {
                "; enough members must have been connected for 5 s, so after a start or an election, try again in 5 s; \
                 if it still fails, look for a member that is down with `endpoint health --cluster`"
            }
            _ => "",
        };
        let cause = match std::error::Error::source(status) {
            Some(_) => CallFault::Unreachable,
            None => CallFault::Refused(status.code()),
        };
        Self::new(cause, format!("{endpoint} refused the {action}: {reason}{remedy}"))
    }

    fn maybe_applied(self) -> Self {
        Self { reason: format!("{}; it may still take effect", self.reason), ..self }
    }

    /// Whether a member refused the request with this text.
    pub(crate) fn is_caused_by(&self, text: &str) -> bool {
        self.reason.contains(text)
    }
}

/// The last reason for which each endpoint has failed during one call.
///
/// The deadline cuts the last attempt of a call short, so that attempt's own failure would hide the real reason.
type Failures = HashMap<String, String>;

/// A client of one cluster. It stays with the first endpoint that answers, until that one fails.
#[derive(Debug)]
pub(crate) struct FailoverClient {
    pub(crate) options: DialOptions,
    connection: RefCell<Option<Connection>>,
    /// The position of the endpoint to try next.
    next: Cell<usize>,
    has_warned_of_learner: Cell<bool>,
    /// Endpoints that are never dialed.
    untrusted: Vec<String>,
}

impl FailoverClient {
    pub(crate) fn new(options: DialOptions) -> Self {
        Self {
            options,
            connection: RefCell::default(),
            next: Cell::default(),
            has_warned_of_learner: Cell::default(),
            untrusted: Vec::new(),
        }
    }

    /// Returns an impatient client of one member. `urls` are endpoints of `options`, or advertised by one of `members`.
    pub(crate) fn of_member(options: &DialOptions, urls: Vec<String>, members: &[Member]) -> Self {
        let own = DialOptions { endpoints: urls, is_patient: false, ..options.clone() };
        Self { untrusted: untrusted_urls(options, members), ..Self::new(own) }
    }

    /// Returns the end of the time limit for a command that begins now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.options.command_timeout
    }

    /// Makes a call, and repeats it if the connection is lost. `action` names it in errors: "get", "member list".
    pub(crate) async fn call<T>(
        &self,
        action: &str,
        call: impl AsyncFn(Connection) -> Result<Response<T>, Status>,
    ) -> Result<T, CallError> {
        self.call_member(true, action, call).await
    }

    /// Makes a call that would do harm if it were repeated: it may have had an effect although the reply is lost.
    pub(crate) async fn call_once<T>(
        &self,
        action: &str,
        call: impl AsyncFn(Connection) -> Result<Response<T>, Status>,
    ) -> Result<T, CallError> {
        self.call_member(false, action, call).await
    }

    /// Lists the members as one of them knows them. Needs no quorum.
    pub(crate) async fn members(&self) -> Result<MemberListResponse, CallError> {
        let request = MemberListRequest { linearizable: false };
        self.call("member list", async |member| member.cluster().member_list(request).await).await
    }

    async fn call_member<T>(
        &self,
        is_repeatable: bool,
        action: &str,
        call: impl AsyncFn(Connection) -> Result<Response<T>, Status>,
    ) -> Result<T, CallError> {
        let deadline = self.deadline();
        let mut logins = 0;
        let mut failures = Failures::new();
        let mut learners = HashSet::new();
        loop {
            let connection = self.connect_after(&mut failures, deadline).await?;
            let endpoint = connection.endpoint.clone();
            let reply = timeout_at(deadline, call(connection)).await;
            let unsure =
                |error: CallError| if is_repeatable { error } else { error.maybe_applied() };
            match reply.map_err(|_| unsure(self.timed_out(&endpoint, action, &failures)))? {
                Ok(reply) => return Ok(reply.into_inner()),
                Err(status) if self.renews_login(status.message(), &mut logins) => {}
                Err(status) if self.leaves_learner(&endpoint, &status, &mut learners, deadline) => {
                    failures.insert(endpoint, reason(&status));
                    sleep(RETRY_INTERVAL).await;
                }
                Err(status) if is_repeatable && self.retries(&status, deadline) => {
                    failures.insert(endpoint, reason(&status));
                    self.leave(&status);
                    sleep(RETRY_INTERVAL).await;
                }
                Err(status) if has_unknown_outcome(&status) => {
                    return Err(unsure(self.give_up(&endpoint, action, &status)));
                }
                Err(status) => return Err(self.give_up(&endpoint, action, &status)),
            }
        }
    }

    /// Leaves `endpoint` if it has refused a request as a learner, and another endpoint may be a voter. Returns whether to
    /// repeat the request. `learners` collects the endpoints that have refused this request.
    ///
    /// While the voters are down or elect a leader, the client comes back to the learner. A patient client then goes on
    /// until its deadline.
    pub(crate) fn leaves_learner(
        &self,
        endpoint: &str,
        status: &Status,
        learners: &mut HashSet<String>,
        deadline: Instant,
    ) -> bool {
        if status.message() != NOT_FOR_LEARNER {
            return false;
        }
        let is_first_refusal = learners.insert(endpoint.to_owned());
        let may_have_voter = self.options.endpoints.iter().any(|other| !learners.contains(other));
        // The next attempt needs time too, or a timeout would hide the refusal.
        let has_time = Instant::now() + 2 * RETRY_INTERVAL < deadline;
        let may_repeat = is_first_refusal || (self.options.is_patient && has_time);
        if !(may_have_voter && may_repeat) {
            return false;
        }
        let waits_for_ever = !is_first_refusal && self.options.command_timeout == UNLIMITED;
        if waits_for_ever && !self.has_warned_of_learner.replace(true) {
            say(&format!("Warning: waiting until a voter answers ({endpoint} is a learner)"));
        }
        // A concurrent call may have moved on to a voter already.
        let is_connected =
            self.connection.borrow().as_ref().is_some_and(|current| current.endpoint == endpoint);
        if is_connected {
            self.leave(status);
        }
        true
    }

    /// After a lost connection, the next call of an impatient client dials anew. That reads renewed certificates.
    fn give_up(&self, endpoint: &str, action: &str, status: &Status) -> CallError {
        let error = CallError::refused(endpoint, action, status);
        if !self.options.is_patient && error.cause == CallFault::Unreachable {
            self.leave(status);
        }
        error
    }

    fn retries(&self, status: &Status, deadline: Instant) -> bool {
        self.options.is_patient && is_lost(status) && Instant::now() < deadline
    }

    fn timed_out(&self, endpoint: &str, action: &str, failures: &Failures) -> CallError {
        let limit = duration(self.options.command_timeout);
        let earlier = failures.get(endpoint).filter(|reason| reason.ends_with(AWAITS_QUORUM));
        let earlier = earlier.map(|reason| format!(" ({reason})")).unwrap_or_default();
        CallError::new(
            CallFault::TimedOut,
            format!("{endpoint} did not answer the {action} within {limit}{earlier}"),
        )
    }

    /// Whether to repeat a refused request. If so, [`Self::connect`] logs in again. `logins` counts the attempts.
    pub(crate) fn renews_login(&self, reason: &str, logins: &mut usize) -> bool {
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
    pub(crate) async fn connect(&self, deadline: Instant) -> Result<Connection, CallError> {
        self.connect_after(&mut Failures::new(), deadline).await
    }

    async fn connect_after(
        &self,
        failures: &mut Failures,
        deadline: Instant,
    ) -> Result<Connection, CallError> {
        let mut learners = HashSet::new();
        let failure = loop {
            let member = self.dial(failures, deadline).await?;
            match timeout_at(deadline, member.log_in()).await {
                Ok(Ok(())) => return Ok(member),
                Ok(Err(status))
                    if self.leaves_learner(&member.endpoint, &status, &mut learners, deadline) =>
                {
                    failures.insert(member.endpoint.clone(), reason(&status));
                    sleep(RETRY_INTERVAL).await;
                }
                Ok(Err(status)) if self.retries(&status, deadline) => {
                    failures.insert(member.endpoint.clone(), reason(&status));
                    self.leave(&status);
                    sleep(RETRY_INTERVAL).await;
                }
                Ok(Err(status)) => break self.give_up(&member.endpoint, "login", &status),
                Err(_) => break self.timed_out(&member.endpoint, "login", failures),
            }
        };
        Err(CallError { is_login: true, ..failure })
    }

    /// Returns the connection in use, or connects to the next endpoint that answers.
    async fn dial(
        &self,
        failures: &mut Failures,
        deadline: Instant,
    ) -> Result<Connection, CallError> {
        if let Some(connection) = &*self.connection.borrow() {
            return Ok(connection.clone());
        }
        let endpoints = &self.options.endpoints;
        let mut is_waiting = false;
        loop {
            let mut reasons = Vec::new();
            for _ in endpoints {
                let endpoint = &endpoints[self.next.get() % endpoints.len()];
                let opened = if self.untrusted.contains(endpoint) {
                    Err(UNTRUSTED.to_owned())
                } else {
                    open(endpoint, &self.options, deadline - Instant::now()).await?
                };
                match opened {
                    Ok(connection) => {
                        self.say(&format!("connected to {endpoint}"));
                        return Ok(self.connection.borrow_mut().insert(connection).clone());
                    }
                    Err(reason) => {
                        self.say(&format!("cannot connect to {endpoint}: {reason}"));
                        let is_cut_short = Instant::now() >= deadline;
                        if !(is_cut_short && failures.contains_key(endpoint)) {
                            failures.insert(endpoint.clone(), reason);
                        }
                        reasons.push(format!("{endpoint}: {}", failures[endpoint]));
                        self.next.set(self.next.get() + 1);
                    }
                }
            }
            let reasons = reasons.join("; ");
            if !self.options.is_patient {
                return Err(CallError::new(CallFault::Unreachable, reasons));
            }
            if Instant::now() + RETRY_INTERVAL >= deadline {
                let limit = duration(self.options.command_timeout);
                let reason = format!("no endpoint answered within {limit} ({reasons})");
                return Err(CallError::new(CallFault::Unreachable, reason));
            }
            if self.options.command_timeout == UNLIMITED && !is_waiting {
                say(&format!("Warning: waiting until an endpoint answers ({reasons})"));
                is_waiting = true;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Closes the connection after a failure, so that the next call goes to the next endpoint.
    pub(crate) fn leave(&self, status: &Status) {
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

/// Whether the cluster may still apply a request that has failed with `status`.
fn has_unknown_outcome(status: &Status) -> bool {
    let is_unanswered = is_lost(status) || status.code() == Code::DeadlineExceeded;
    is_unanswered && ![UNHEALTHY, NOT_READY].contains(&status.message())
}

fn say(line: &str) {
    // A line that cannot be written is no reason to fail.
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Connects to one endpoint. The inner error is a reason to try another endpoint.
async fn open(
    endpoint: &str,
    options: &DialOptions,
    left: Duration,
) -> Result<Result<Connection, String>, CallError> {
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
        Ok(Err(ConnectError::Invalid(reason))) => Err(CallError::new(CallFault::Invalid, reason)),
        Ok(Err(ConnectError::Unreachable(reason))) => Ok(Err(reason)),
        Err(_) => Ok(Err(format!("no answer within {}", duration(limit)))),
    }
}

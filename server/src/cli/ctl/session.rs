//! `lock` and `elect`: hold something while a lease is renewed. The lease ends with the command.
//!
//! A holder that cannot renew its lease must stop before the lease expires, because the next client then gets the lock.
//! The leader starts the TTL anew when a renewal arrives, so the lease lasts at least one TTL from the moment at which
//! the last confirmed renewal was *sent*. For a TTL of 10 s:
//!
//! ```text
//! 0 s           3.3 s          8 s                      9.5 s      10 s
//! renewal sent  next attempts  give up: SIGTERM, exit   SIGKILL    the lease can expire
//! ```
//!
//! A revocation, or a delete of the holder's key, frees the lock without any notice. The holder watches its key, and
//! then kills its program at once.

use std::cell::{Cell, RefCell};
use std::ffi::OsString;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::etcdserverpb::watch_create_request::FilterType;
use quorate_proto::etcdserverpb::{PutRequest, RangeRequest, WatchCreateRequest};
use quorate_proto::mvccpb::KeyValue;
use quorate_proto::v3electionpb::LeaderRequest;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tonic::Status;

use super::client::{Client, Connection, RETRY_INTERVAL, is_lost, refusal};
use super::locked_program::LockedProgram;
use super::replies::Keys;
use super::watch::Watch;
use super::{kv, lease};
use crate::cli::common::failure::{Failure, warn};
use crate::cli::common::flags::{ArgForms as _, CommandForms as _};
use crate::cli::common::output::Output;
use crate::lifecycle::StopSignals;

/// The time after which an election forgets a candidate that is gone.
const CANDIDATE_TTL_SECONDS: i64 = 60;
/// The next renewal begins after this share of the TTL.
const RENEW_SHARE: f64 = 1.0 / 3.0;
/// A member that is cut off or paused does not respond. A renewal tries the next endpoint after this share of the TTL.
const ATTEMPT_SHARE: f64 = 0.25;
/// A holder gives up after this share of the TTL without a renewal.
const GIVE_UP_SHARE: f64 = 0.8;
/// The program gets SIGKILL after this share. The rest covers late timers, and a leader whose clock runs faster.
const KILL_SHARE: f64 = 0.95;

/// Holds a lock until Ctrl-C, or while a program runs
#[derive(Args)]
#[group(skip)]
#[command(operands("NAME [PROGRAM] [ARGS]"))]
pub(super) struct LockArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    /// Seconds after which a lost client loses the lock. Its program is ended before that
    #[arg(long, number("10"), value_name = None)]
    ttl: i64,
}

/// Takes part in an election, or observes it
#[derive(Args)]
#[group(skip)]
#[command(operands("NAME [PROPOSAL]"))]
pub(super) struct ElectArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    /// Observe the election
    #[arg(long, short, switch())]
    listen: bool,
}

/// The reason why a session no longer has its lock, or its place in the queue.
#[derive(Debug, thiserror::Error)]
enum Expiry {
    #[error("session expired: its lease was revoked or has expired, or its key was deleted")]
    Freed,
    /// Has the last refusal, if there was any.
    #[error(
        "session expired: no member has renewed its lease in time{}",
        .0.as_ref().map(|refusal| format!(" ({refusal})")).unwrap_or_default()
    )]
    Unrenewed(Option<Failure>),
}

impl From<Expiry> for Failure {
    fn from(expiry: Expiry) -> Self {
        Self::new(Self::ERROR, expiry.to_string())
    }
}

/// A lease that is renewed while it is in use.
struct Session<'a> {
    /// Has no time limit.
    client: &'a Client,
    lease: i64,
    ttl: Duration,
    /// The time at which the last confirmed renewal was sent. Before the first renewal, the time of the grant's reply.
    renewed_at: Cell<Instant>,
    /// Whether the holder has lost its lock.
    is_lost: Cell<bool>,
}

impl<'a> Session<'a> {
    async fn open(client: &'a Client, ttl_seconds: i64) -> Result<Self, Failure> {
        let granted = lease::grant(client, ttl_seconds).await?;
        Ok(Self {
            client,
            lease: granted.id,
            ttl: Duration::from_secs(u64::try_from(granted.ttl).unwrap_or(0)),
            renewed_at: Cell::new(Instant::now()),
            is_lost: Cell::new(false),
        })
    }

    /// Returns the time at which a share of the TTL has passed since the last renewal.
    fn after(&self, share: f64) -> Instant {
        self.renewed_at.get() + self.ttl.mul_f64(share)
    }

    /// Renews the lease once. Repeats all failed attempts until `deadline`.
    async fn renew(&self, deadline: Instant) -> Result<(), Expiry> {
        let sent_at = Cell::new(Instant::now());
        let attempt = async |member: Connection| {
            sent_at.set(Instant::now());
            let limit = self.ttl.mul_f64(ATTEMPT_SHARE);
            let reply = timeout(limit, lease::renew_at(member, self.lease)).await;
            reply.unwrap_or_else(|_| Err(Status::unavailable("the member sent no reply in time")))
        };
        let refusal = RefCell::new(None);
        let attempts = async {
            loop {
                match self.client.call("lease keep-alive", &attempt).await {
                    Ok(reply) => return reply,
                    Err(failure) => refusal.replace(Some(failure)),
                };
                sleep(RETRY_INTERVAL).await;
            }
        };
        match timeout_at(deadline, attempts).await {
            Ok(reply) if reply.ttl > 0 => self.renewed_at.set(sent_at.get()),
            Ok(_) => return Err(Expiry::Freed),
            Err(_) => return Err(Expiry::Unrenewed(refusal.take())),
        }
        Ok(())
    }

    /// Renews the lease until it is gone, or until a share of the TTL has passed without a renewal.
    async fn keep_alive(&self, give_up_share: f64) -> Expiry {
        loop {
            sleep_until(self.after(RENEW_SHARE)).await;
            if let Err(expiry) = self.renew(self.after(give_up_share)).await {
                return expiry;
            }
        }
    }

    /// Keeps the lock whose key is `own`, and returns once the holder must stop.
    async fn hold_until_lost(&self, own: &KeyValue) -> Expiry {
        let expiry = tokio::select! {
            expiry = self.keep_alive(GIVE_UP_SHARE) => expiry,
            () = self.deleted(own) => Expiry::Freed,
        };
        self.is_lost.set(true);
        expiry
    }

    /// Returns once the key `own` is deleted.
    async fn deleted(&self, own: &KeyValue) {
        let round = async || {
            let Some(revision) = confirm(self.client, own).await? else { return Ok(true) };
            let mut watch = Watch::new(self.client, deletion_of(own.key.clone(), revision));
            Ok::<_, Failure>(!watch.next().await?.events.is_empty())
        };
        // Each round opens a new watch, so that the watch follows the renewals to a member that responds. A failed watch
        // is no reason to stop the holder: if the cluster is out of reach, the renewals fail too.
        while !matches!(timeout(self.ttl.mul_f64(RENEW_SHARE), round()).await, Ok(Ok(true))) {
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Acquires a lock or wins an election, unless a signal arrives first.
    async fn acquire(&self, name: &Bytes, value: Bytes) -> Result<Keys, Failure> {
        let mut stop = stop_signals()?;
        let acquired = async {
            // A waiting client does no harm, so it tries to renew for the whole TTL.
            let keys = tokio::select! {
                keys = self.queue(name, value) => keys?,
                expiry = self.keep_alive(1.0) => return Err(expiry.into()),
            };
            // The lease may be almost over by now, and a holder must know for how long it lasts.
            self.renew(Instant::now() + self.ttl).await?;
            Ok::<_, Failure>(keys)
        };
        tokio::select! {
            acquired = acquired => acquired,
            () = stop.received() => {
                Err(Failure::new(Failure::ERROR, "interrupted while it waited for other clients"))
            }
        }
    }

    /// Puts a key below `name`, waits until all older keys there are deleted, and returns the key.
    ///
    /// The services Lock and Election would wait for their clients. But a member that has lost its client deletes the
    /// key, and by then the client may hold the lock through another member.
    async fn queue(&self, name: &Bytes, value: Bytes) -> Result<Keys, Failure> {
        let client = self.client;
        let (queue, range_end) = kv::prefix_range([name, &b"/"[..]].concat().into());
        let key: Bytes = [&queue[..], format!("{:x}", self.lease).as_bytes()].concat().into();
        let put =
            PutRequest { key: key.clone(), value, lease: self.lease, ..PutRequest::default() };
        // Safe to repeat, because the lease belongs to this session alone.
        client.call("put", async |member| member.kv().put(put.clone()).await).await?;
        loop {
            let request = RangeRequest { key: key.clone(), ..RangeRequest::default() };
            let own = kv::range(client, request).await?;
            let created = own.kvs.first().ok_or(Expiry::Freed)?.create_revision;
            let previous = RangeRequest {
                key: queue.clone(),
                range_end: range_end.clone(),
                limit: 1,
                sort_order: SortOrder::Descend.into(),
                sort_target: SortTarget::Create.into(),
                max_create_revision: created - 1,
                keys_only: true,
                ..RangeRequest::default()
            };
            let previous = kv::range(client, previous).await?;
            let Some(kv) = previous.kvs.into_iter().next() else { return Ok(own) };
            let deletion = deletion_of(kv.key, previous.header.map_or(0, |header| header.revision));
            // Ends early if the deletion was compacted. Then the key is not found again.
            Watch::new(client, deletion).next().await?;
        }
    }

    /// Revokes the lease, which deletes its keys. `client` has a time limit.
    async fn close(self, client: &Client) {
        // A script may take the exit of this command as the end of the lock, so the exit must not wait for a cluster that
        // is out of reach. The lease is gone, has no key, or is about to expire.
        if self.is_lost.get() {
            return;
        }
        if let Err(failure) = lease::revoke(client, self.lease).await {
            warn(&format!("others may have to wait for {} s: {failure}", self.ttl.as_secs()));
        }
    }
}

/// Returns the request to watch for a delete of `key` after `revision`.
fn deletion_of(key: Bytes, revision: i64) -> WatchCreateRequest {
    let filters = vec![FilterType::Noput.into()];
    WatchCreateRequest { key, start_revision: revision + 1, filters, ..Default::default() }
}

/// Returns the current revision, or `None` if the key `own` was deleted since it was read.
async fn confirm(client: &Client, own: &KeyValue) -> Result<Option<i64>, Failure> {
    let request = RangeRequest { key: own.key.clone(), ..RangeRequest::default() };
    let Keys { header, kvs, .. } = kv::range(client, request).await?;
    let exists = kvs.first().is_some_and(|kv| kv.create_revision == own.create_revision);
    Ok(exists.then(|| header.map_or(0, |header| header.revision)))
}

fn stop_signals() -> Result<StopSignals, Failure> {
    StopSignals::new().map_err(|error| Failure::new(Failure::ERROR, error.to_string()))
}

pub(super) async fn lock(client: &Client, args: &LockArgs) -> Result<(), Failure> {
    let output = client.options.output.check::<Keys>()?;
    let mut words = args.words.iter().cloned();
    let name = words.next().ok_or_else(|| Failure::arguments("lock needs a name"))?;
    let program = words.map(|word| std::os::unix::ffi::OsStringExt::from_vec(word.into()));
    let patient = client.without_time_limit();
    let session = Session::open(&patient, args.ttl).await?;
    let program: Vec<OsString> = program.collect();
    let result = match program.is_empty() {
        true => hold(&session, output, &name, Bytes::new()).await,
        false => run_locked(&session, client, &name, &program).await,
    };
    session.close(client).await;
    result
}

/// Acquires a lock or wins an election, and holds it until a signal.
async fn hold(
    session: &Session<'_>,
    output: Output,
    name: &Bytes,
    value: Bytes,
) -> Result<(), Failure> {
    let mut stop = stop_signals()?;
    let held = session.acquire(name, value).await?;
    output.print(&held)?;
    tokio::select! {
        biased;
        expiry = session.hold_until_lost(&held.kvs[0]) => Err(expiry.into()),
        () = stop.received() => Ok(()),
    }
}

/// Holds a lock while a program runs, and ends the program if the lock is lost. `client` has a time limit.
async fn run_locked(
    session: &Session<'_>,
    client: &Client,
    name: &Bytes,
    words: &[OsString],
) -> Result<(), Failure> {
    let locked = session.acquire(name, Bytes::new()).await?;
    let own = &locked.kvs[0];
    let revision = locked.header.map_or(0, |header| header.revision);
    let key = String::from_utf8_lossy(&own.key).into_owned();
    let variables = [("ETCD_LOCK_KEY", key), ("ETCD_LOCK_REV", revision.to_string())];
    let mut program = LockedProgram::start(words, variables).map_err(|error| {
        Failure::new(Failure::ERROR, format!("cannot run {}: {error}", words[0].display()))
    })?;
    let status = tokio::select! {
        biased;
        expiry = session.hold_until_lost(own) => return Err(end(session, program, expiry).await),
        status = program.exited() => status,
    };

    // The program may have exited before the watch has reported a revocation. If the cluster does not respond, the lease
    // has at least not expired, because the holder would have given up before.
    if matches!(confirm(client, own).await, Ok(None)) {
        session.is_lost.set(true);
        return Err(end(session, program, Expiry::Freed).await);
    }
    if status.success() {
        return Ok(());
    }
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Err(Failure::new(code.unwrap_or(u8::MAX), status.to_string()))
}

/// Ends a program that has lost its lock, and returns the command's failure.
async fn end(session: &Session<'_>, program: LockedProgram, expiry: Expiry) -> Failure {
    let (kill_at, remedy) = match expiry {
        // The next holder may be running already.
        Expiry::Freed => (Instant::now(), ""),
        Expiry::Unrenewed(_) => {
            (session.after(KILL_SHARE), "; to outlast longer outages, raise --ttl")
        }
    };
    let running = program.end(kill_at).await;
    let pids = Vec::from_iter(running.iter().map(|pid| pid.as_raw_pid().to_string())).join(", ");
    let outcome = match running.is_empty() {
        true => "the lock is lost, so the program was ended; check whether its work is complete"
            .to_owned(),
        false => format!(
            "the lock is lost, but these processes of the program cannot be killed: {pids}; end them yourself"
        ),
    };
    Failure::new(Failure::ERROR, format!("{expiry}; {outcome}{remedy}"))
}

pub(super) async fn elect(client: &Client, args: &ElectArgs) -> Result<(), Failure> {
    let output = client.options.output.check::<Keys>()?;
    let patient = client.without_time_limit();
    match (args.words.as_slice(), args.listen) {
        ([name], true) => {
            let mut stop = stop_signals()?;
            tokio::select! {
                failure = observe(&patient, output, name) => failure.map(|never| match never {}),
                () = stop.received() => Ok(()),
            }
        }
        ([name, proposal], false) => {
            let session = Session::open(&patient, CANDIDATE_TTL_SECONDS).await?;
            let result = hold(&session, output, name, proposal.clone()).await;
            session.close(client).await;
            result
        }
        ([_], false) => {
            Err(Failure::arguments("elect needs a proposal, or --listen to observe the election"))
        }
        ([_, _], true) => Err(Failure::arguments("elect takes no proposal with --listen")),
        _ => Err(Failure::arguments("elect needs the name of an election and a proposal")),
    }
}

/// Prints each leader of an election.
async fn observe(
    client: &Client,
    output: Output,
    name: &Bytes,
) -> Result<std::convert::Infallible, Failure> {
    // After a lost connection, the first reply repeats the last leader.
    let mut last = None;
    loop {
        // etcd ends `Observe` without an error if the token or the permission is missing. A read reports both.
        let (key, range_end) = kv::prefix_range([name, &b"/"[..]].concat().into());
        kv::range(
            client,
            RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() },
        )
        .await?;
        let request = LeaderRequest { name: name.clone() };
        let call = async |member: Connection| member.election().observe(request.clone()).await;
        let mut leaders = client.call("election", call).await?;
        let status = loop {
            match leaders.message().await {
                Ok(Some(leader)) => {
                    let kv = leader.kv.unwrap_or_default();
                    let revision = Some(kv.mod_revision);
                    if revision != last {
                        last = revision;
                        let keys = Keys { header: leader.header, kvs: vec![kv], ..Keys::default() };
                        output.print(&keys)?;
                    }
                }
                Ok(None) => break Status::unavailable("the member ended the election"),
                Err(status) => break status,
            }
        };
        if !is_lost(&status) {
            return Err(refusal("the member", "election", &status));
        }
        client.failover.leave(&status);
        sleep(RETRY_INTERVAL).await;
    }
}

//! `lock` and `elect`: hold something while a lease is renewed. The lease ends with the command.

use std::cell::Cell;
use std::ffi::OsString;
use std::pin::pin;

use bytes::Bytes;
use clap::ArgMatches;
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::etcdserverpb::watch_create_request::FilterType;
use quorate_proto::etcdserverpb::{PutRequest, RangeRequest, WatchCreateRequest};
use quorate_proto::v3electionpb::LeaderRequest;
use tokio::time::{Instant, sleep};

use super::args::{integer, is_set, warn, words};
use super::client::{Client, Connection, RETRY_INTERVAL, is_lost, refusal};
use super::lease;
use super::output::Output;
use super::replies::Keys;
use super::watch::Watch;
use super::{Failure, kv, run_program};
use crate::server::StopSignals;

/// The time after which an election forgets a candidate that is gone.
const CANDIDATE_TTL_SECONDS: i64 = 60;

/// A lease that is renewed while it is in use.
struct Session<'a> {
    client: &'a Client,
    lease: i64,
    ttl_seconds: i64,
    expires_at: Cell<Instant>,
}

impl<'a> Session<'a> {
    async fn open(client: &'a Client, ttl_seconds: i64) -> Result<Self, Failure> {
        let granted = lease::grant(client, ttl_seconds).await?;
        let expires_at = Cell::new(lease::after(granted.ttl));
        Ok(Self { client, lease: granted.id, ttl_seconds: granted.ttl, expires_at })
    }

    /// Renews the lease until it is lost. Returns the reason.
    async fn renew(&self) -> Failure {
        loop {
            let mut expires_at = self.expires_at.get();
            match lease::renew_in_time(self.client, self.lease, &mut expires_at).await {
                Ok(reply) if reply.ttl <= 0 => return expired(),
                Ok(_) => self.expires_at.set(expires_at),
                Err(failure) => return failure,
            }
        }
    }

    /// Waits for `work`, but not longer than the lease exists.
    async fn during<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::select! {
            result = work => result,
            failure = self.renew() => Err(failure),
        }
    }

    /// Acquires a lock or wins an election, unless a signal arrives first.
    async fn acquire(&self, name: &Bytes, value: Bytes) -> Result<Keys, Failure> {
        let mut stop = stop_signals()?;
        tokio::select! {
            acquired = self.during(self.queue(name, value)) => acquired,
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
            let created = own.kvs.first().ok_or_else(expired)?.create_revision;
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
            let deletion = WatchCreateRequest {
                key: kv.key,
                start_revision: previous.header.map_or(0, |header| header.revision + 1),
                filters: vec![FilterType::Noput.into()],
                ..WatchCreateRequest::default()
            };
            // Ends early if the deletion was compacted. Then the key is not found again.
            Watch::new(client, deletion).next().await?;
        }
    }

    /// Revokes the lease, which deletes its keys. `client` has a time limit.
    async fn close(self, client: &Client) {
        if let Err(failure) = lease::revoke(client, self.lease).await {
            warn(&format!("others may have to wait for {} s: {failure}", self.ttl_seconds));
        }
    }
}

fn expired() -> Failure {
    Failure::new(Failure::ERROR, "session expired")
}

fn stop_signals() -> Result<StopSignals, Failure> {
    StopSignals::new().map_err(|error| Failure::new(Failure::ERROR, error.to_string()))
}

pub(super) async fn lock(client: &Client, args: &ArgMatches) -> Result<(), Failure> {
    let output = client.options.output.check::<Keys>()?;
    let mut words = words(args).into_iter();
    let name = words.next().ok_or_else(|| Failure::arguments("lock needs a name"))?;
    let program = words.map(|word| std::os::unix::ffi::OsStringExt::from_vec(word.into()));
    let patient = client.without_time_limit();
    let session = Session::open(&patient, integer(args, "ttl")).await?;
    let program: Vec<OsString> = program.collect();
    let result = match program.is_empty() {
        true => hold(&session, output, &name, Bytes::new()).await,
        false => run_locked(&session, &name, program).await,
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
    output.print(&session.acquire(name, value).await?)?;
    let stopped = async {
        stop.received().await;
        Ok(())
    };
    session.during(stopped).await
}

/// Holds a lock while a program runs.
async fn run_locked(
    session: &Session<'_>,
    name: &Bytes,
    program: Vec<OsString>,
) -> Result<(), Failure> {
    let locked = session.acquire(name, Bytes::new()).await?;
    let revision = locked.header.map_or(0, |header| header.revision);
    let key = String::from_utf8_lossy(&locked.kvs[0].key).into_owned();
    let variables = vec![("ETCD_LOCK_KEY", key), ("ETCD_LOCK_REV", revision.to_string())];
    let mut running = pin!(run_program(program, variables));
    let status = tokio::select! {
        status = &mut running => status?,
        failure = session.renew() => {
            warn(&format!("the program still runs, but another client can get the lock: {failure}"));
            running.await?
        }
    };
    if status.success() {
        return Ok(());
    }
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Err(Failure::new(code.unwrap_or(u8::MAX), status.to_string()))
}

pub(super) async fn elect(client: &Client, args: &ArgMatches) -> Result<(), Failure> {
    let output = client.options.output.check::<Keys>()?;
    let patient = client.without_time_limit();
    match (words(args).as_slice(), is_set(args, "listen")) {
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
                Ok(None) => break tonic::Status::unavailable("the member ended the election"),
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

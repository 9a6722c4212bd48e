//! `quorate snapshot follow`: performs the actions of the [`Archiver`] on a cluster and an archive, in one thread.
//!
//! It is an ordinary client, so it also follows etcd.

mod leases;
mod records;
mod source;
mod status;

use std::cell::RefCell;
use std::io;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use futures_util::future::{FusedFuture as _, LocalBoxFuture};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use quorate_backup::archive::{Archive, ArchiveError, now_ms, random, survey};
use quorate_backup::archiver::{Action, Archiver, Event, Moment, Part};
use quorate_backup::commands::error::{SnapshotError, archive_failed, failed};
use quorate_backup::commands::snapshots::archive_at;
use quorate_member::config;
use quorate_member::telemetry::{self, LogConfig, LogDialect, LogFormat, LogOutput};
use tokio::net::TcpListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, sleep_until, timeout};
use tracing::level_filters::LevelFilter;

use self::records::Records;
use self::source::{Reader, Source};
use self::status::Faults;
use super::invocation::{ConnectionFlags, DIRECTORY_HELP, Invocation};
use crate::client::{Credentials, split_endpoints};

/// Together with [`records::DELAY_MAX`], shorter than the 30 s between SIGTERM and SIGKILL in Kubernetes.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);

/// Archives every revision of a running cluster, until it is stopped
#[derive(Args)]
#[group(skip)]
#[command(
    after_help = "Example:\n  quorate snapshot follow s3://bucket/archive --endpoints http://10.0.0.1:2379"
)]
pub(super) struct FollowArgs {
    #[arg(value_name = "ARCHIVE", help = DIRECTORY_HELP)]
    pub(super) place: String,
    /// Time between two chunks, from 100ms to 10s
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = interval)]
    interval: Duration,
    /// Serve /metrics and /status at this address
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    #[command(flatten)]
    connection: ConnectionFlags,
}

fn interval(text: &str) -> Result<Duration, &'static str> {
    let allowed = Duration::from_millis(100)..=Duration::from_secs(10);
    let interval = config::duration(text).filter(|interval| allowed.contains(interval));
    interval.ok_or("expected a time from 100ms to 10s")
}

pub(super) async fn run(
    Invocation { place: location, keyring, guard, job }: &Invocation<'_>,
    args: &FollowArgs,
) -> Result<(), SnapshotError> {
    let credentials = args.connection.credentials()?;
    let endpoints = endpoints(&args.connection.endpoints, &credentials).await;
    let endpoints = endpoints.map_err(io::Error::other).map_err(failed("connect"))?;
    let archive = archive_at(location, keyring)?;
    let owner = job.owner()?;
    let mut signals = Signals {
        terminate: signal(SignalKind::terminate()).map_err(failed("start"))?,
        interrupt: signal(SignalKind::interrupt()).map_err(failed("start"))?,
    };
    let mut listener = None;
    if let Some(address) = &args.listen {
        let bound = TcpListener::bind(address.as_str()).await;
        listener = Some(bound.map_err(failed(&format!("listen on {address}")))?);
    }
    let outputs = vec![LogOutput::Stderr];
    let log = LogConfig {
        level: LevelFilter::INFO,
        format: LogFormat::Auto,
        dialect: LogDialect::Quorate,
        outputs,
    };
    // A program that calls this function may have its own log.
    let _ = telemetry::init_logs(&log, None);

    let clocks = Clocks(Instant::now());
    let archiver = Archiver::new(clocks.now(), args.interval.as_millis() as i64, Box::new(random));
    let archiver = RefCell::new(archiver);
    let faults = Faults::new(job.report_file.is_some());
    let records = Records::new(&archive, location, owner, &job.lineage, *guard);
    let mut recorded = pin!(records.complete().fuse());
    let mut driver = Driver {
        faults: &faults,
        archive: &archive,
        records: &records,
        credentials: &credentials,
        endpoints: &endpoints,
        failures: 0,
        source: None,
        reader: None,
        requests: FuturesUnordered::new(),
        writes: FuturesUnordered::new(),
    };
    let result = tokio::select! {
        stopped = driver.run(&archiver, clocks, &mut signals) => stopped.map_err(archive_failed("complete", location)),
        () = status::serve(listener, &archiver, &faults, clocks) => Ok(()),
        Err(error) = &mut recorded => Err(archive_failed("use", location)(error)),
    };
    if owner.is_some() && !recorded.is_terminated() {
        records.retry_now();
        if !matches!(timeout(records::DELAY_MAX, recorded).await, Ok(Ok(()))) {
            tracing::warn!(
                "exiting before the owner and lineage are recorded; the next archiver retries"
            );
        }
    }
    telemetry::flush_logs();
    result
}

/// Refuses mistakes that no retry would fix.
async fn endpoints(urls: &str, credentials: &Credentials) -> Result<Vec<String>, String> {
    let endpoints: Vec<String> = split_endpoints(urls).map(str::to_owned).collect();
    for endpoint in &endpoints {
        credentials.check(endpoint).await?;
    }
    if endpoints.is_empty() { Err("no endpoint is given".to_owned()) } else { Ok(endpoints) }
}

/// The start of the monotonic clock.
#[derive(Clone, Copy)]
struct Clocks(Instant);

impl Clocks {
    fn now(self) -> Moment {
        Moment { monotonic_ms: self.0.elapsed().as_millis() as i64, time_ms: now_ms() }
    }

    fn instant(self, monotonic_ms: i64) -> Instant {
        self.0 + Duration::from_millis(monotonic_ms.unsigned_abs())
    }
}

struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// The end of a request to a member, with the resource that later requests need.
enum Response {
    Opened(Source, Event),
    Read(Box<Reader>, Event),
    Other(Event),
}

struct Driver<'a> {
    archive: &'a Archive,
    records: &'a Records<'a>,
    credentials: &'a Credentials,
    faults: &'a Faults,
    /// Never empty.
    endpoints: &'a [String],
    /// Each failure of a member moves on to the next endpoint.
    failures: usize,
    source: Option<Source>,
    /// The watch, while no read is running.
    reader: Option<Box<Reader>>,
    /// The running requests to the member. They end with the connection.
    requests: FuturesUnordered<LocalBoxFuture<'a, Response>>,
    /// The running uploads and surveys.
    writes: FuturesUnordered<LocalBoxFuture<'a, Event>>,
}

impl Driver<'_> {
    /// Runs until a signal. Fails if revisions that the archiver has read may be missing in the archive.
    async fn run(
        &mut self,
        archiver: &RefCell<Archiver>,
        clocks: Clocks,
        signals: &mut Signals,
    ) -> Result<(), ArchiveError> {
        let mut exit_at: Option<Instant> = None;
        let mut event = Event::Tick;
        loop {
            let deadline = {
                let mut archiver = archiver.borrow_mut();
                archiver
                    .step(clocks.now(), event)
                    .into_iter()
                    .for_each(|action| self.start(action));
                if archiver.is_finished() {
                    return if archiver.has_given_up() { Err(unfinished()) } else { Ok(()) };
                }
                if let Some(mut reader) = self.reader.take_if(|_| archiver.wants_revisions()) {
                    self.requests.push(Box::pin(async move {
                        let event = reader.next().await;
                        Response::Read(reader, event)
                    }));
                }
                archiver.deadline_ms().map(|deadline_ms| clocks.instant(deadline_ms))
            };
            event = tokio::select! {
                Some(response) = self.requests.next() => self.receive(response),
                Some(event) = self.writes.next() => event,
                () = until(deadline) => Event::Tick,
                () = signals.next(), if exit_at.is_none() => {
                    exit_at = Some(Instant::now() + STOP_TIMEOUT);
                    Event::Stop
                }
                () = until(exit_at) => return Err(unfinished()),
            };
            if matches!(event, Event::BaseStored(Ok(()))) {
                self.records.retry_now();
            }
        }
    }

    fn start(&mut self, action: Action) {
        let archive = self.archive;
        let records = self.records;
        let faults = self.faults;
        let problem = move |part| move |error: ArchiveError| faults.of_archive(part, &error);
        match action {
            Action::Open(forced) => {
                let endpoint = &self.endpoints[self.failures % self.endpoints.len()];
                let opening =
                    Source::open(self.records, endpoint, self.credentials, forced, faults);
                self.requests.push(Box::pin(opening.map(|opened| match opened {
                    Ok((source, opening)) => {
                        Response::Opened(source, Event::Opened(Ok(opening.into())))
                    }
                    Err(failure) => Response::Other(Event::Opened(Err(failure))),
                })));
            }
            Action::Watch(revision) => {
                self.reader = Some(Box::new(Reader::new(self.source(), revision)))
            }
            Action::Check => {
                let source = self.source();
                self.requests.push(Box::pin(async move { Response::Other(source.check().await) }));
            }
            Action::Close => {
                self.requests.clear();
                self.source = None;
                self.reader = None;
            }
            Action::Store(upload) => self.writes.push(Box::pin(async move {
                Event::Stored(upload.store(archive).await.map_err(problem(Part::Upload)))
            })),
            Action::StoreBase(base) => self.writes.push(Box::pin(async move {
                Event::BaseStored(
                    archive.add_base(&base.name, &base.snapshot).await.map_err(problem(Part::Base)),
                )
            })),
            Action::Survey { known, own } => self.writes.push(Box::pin(async move {
                let surveyed = async {
                    // A survey creates a missing archive, which would then count as an existing plain one.
                    records.check_new_plaintext().await?;
                    survey(archive, known.as_deref(), own).await
                };
                Event::Surveyed(surveyed.await.map_err(problem(Part::Survey)))
            })),
        }
    }

    fn source(&self) -> Source {
        self.source.clone().expect("the archiver uses a connection only after it was opened")
    }

    fn receive(&mut self, response: Response) -> Event {
        let event = match response {
            Response::Opened(source, event) => {
                self.source = Some(source);
                event
            }
            Response::Read(reader, event) => {
                self.reader = Some(reader);
                event
            }
            Response::Other(event) => event,
        };
        self.failures += usize::from(matches!(event, Event::Lost(_) | Event::Opened(Err(_))));
        event
    }
}

fn unfinished() -> ArchiveError {
    let reason = "its last upload has failed or timed out, so the newest revisions may be missing; run the archiver \
                  again before the cluster compacts its history";
    ArchiveError::Refused(reason.to_owned())
}

/// Never returns without a deadline.
async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

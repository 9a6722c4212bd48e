//! `quorate snapshot follow`: the archiver. It is an ordinary client, so it also follows etcd.
//!
//! ```text
//! member --watch--> session --> recorder --queue of one chunk--> upload --> archive
//!    `---snapshot----------------------------------------------> bases  -->   |
//!                                          status page <-- state <-- survey <-'
//! ```
//!
//! All these tasks share one thread. If the archive is unreachable, the queue fills and the session stops reading.
//! The member keeps the unread revisions until it compacts them.

mod clock;
mod leases;
mod recorder;
mod session;
mod state;
mod status;
mod storing;

use std::cell::RefCell;
use std::io;
use std::time::Duration;

use clap::{Arg, ArgMatches};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::sleep;

use self::recorder::Recorder;
use self::state::{Backoff, Context, Part, State, log};
use super::member::split_endpoints;
use super::{SnapshotError, archive, credentials, failed};
use crate::backup::archive::{ArchiveError, Tip};
use crate::backup::location::Location;
use crate::client::Credentials;
use crate::config;

/// The time after a signal in which the archiver still reads revisions.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// Shorter than the 30 s between SIGTERM and SIGKILL in Kubernetes.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);

pub(super) fn args() -> [Arg; 2] {
    let allowed = Duration::from_millis(100)..=Duration::from_secs(10);
    let interval = move |text: &str| {
        let interval = config::duration(text).filter(|interval| allowed.contains(interval));
        interval.ok_or("expected a time from 100ms to 10s")
    };
    [
        Arg::new("interval")
            .long("interval")
            .value_name("DURATION")
            .default_value("5s")
            .value_parser(interval)
            .help("Time between two chunks, from 100ms to 10s"),
        Arg::new("listen")
            .long("listen")
            .value_name("HOST:PORT")
            .help("Serve /metrics and /status at this address"),
    ]
}

pub(super) async fn run(location: &Location, args: &ArgMatches) -> Result<(), SnapshotError> {
    let credentials = credentials(args)?;
    let endpoints =
        endpoints(args, &credentials).map_err(io::Error::other).map_err(failed("connect"))?;
    let mut terminate = signal(SignalKind::terminate()).map_err(failed("start"))?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed("start"))?;
    let context = Context {
        archive: archive::at(location)?,
        endpoints,
        credentials,
        interval: *args.get_one("interval").expect("it has a default"),
        state: RefCell::new(State::new()),
        confirmed: Notify::new(),
        stop: watch::Sender::new(false),
    };
    let mut listener = None;
    if let Some(address) = args.get_one::<String>("listen") {
        let bound = TcpListener::bind(address.as_str()).await;
        listener = Some(bound.map_err(failed(&format!("listen on {address}")))?);
    }
    let stop = async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        context.stop.send_replace(true);
        sleep(STOP_TIMEOUT).await;
        log(
            "warning: exiting before the last upload has ended; the next archiver resumes from the archive",
        );
    };
    tokio::select! {
        result = archive_until_stop(&context) => result.map_err(archive::failed("use", location)),
        () = status::serve(listener, &context) => Ok(()),
        () = stop => Ok(()),
    }
}

/// Refuses mistakes that no retry would fix.
fn endpoints(args: &ArgMatches, credentials: &Credentials) -> Result<Vec<String>, String> {
    let endpoints: &String = args.get_one("endpoints").expect("it has a default");
    let endpoints: Vec<String> = split_endpoints(endpoints).map(str::to_owned).collect();
    endpoints.iter().try_for_each(|endpoint| credentials.connector(endpoint).map(drop))?;
    if endpoints.is_empty() { Err("no endpoint is given".to_owned()) } else { Ok(endpoints) }
}

async fn archive_until_stop(context: &Context) -> Result<(), ArchiveError> {
    let tip = tokio::select! {
        tip = open(context) => tip?,
        () = context.stopped() => return Ok(()),
    };
    let resumed = tip.as_ref().map(|tip| tip.timeline.id);
    let (queue, chunks) = mpsc::channel(1);
    let record = async {
        let mut recorder = Recorder::new(context.interval, queue, tip);
        tokio::select! {
            () = session::follow(context, &mut recorder) => {}
            () = async { context.stopped().await; sleep(CATCH_UP_TIMEOUT).await } => {}
        }
        recorder.seal().await;
    };
    let work = async {
        tokio::join!(
            record,
            storing::upload(context, chunks),
            storing::take_bases(context, resumed)
        );
    };
    tokio::select! {
        () = work => Ok(()),
        () = storing::survey(context) => Ok(()),
    }
}

/// Creates the archive if necessary, and returns its end.
async fn open(context: &Context) -> Result<Option<Tip>, ArchiveError> {
    let mut backoff = Backoff::up_to(storing::RETRY_MAX);
    loop {
        let tip = async {
            context.archive.create().await?;
            context.archive.tip().await
        };
        match tip.await {
            Err(error @ ArchiveError::Format { .. }) => return Err(error),
            Err(error) => context.fail_to_store(Part::Upload, &error),
            Ok(tip) => {
                context.succeed(Part::Upload);
                return Ok(tip);
            }
        }
        backoff.wait(context).await;
    }
}

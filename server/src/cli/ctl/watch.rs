//! `watch`: prints changes of keys, and runs a program for each one.
//!
//! A lost connection does not end a watch: it goes on at the next endpoint, with the revision after the last event.

use std::collections::HashSet;
use std::ffi::OsString;
use std::io::BufRead as _;
use std::process::{Command, ExitStatus};
use std::sync::Arc;

use bytes::Bytes;
use clap::Parser;
use prost::Message as _;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use quorate_proto::mvccpb::Event;
use tokio::sync::{mpsc, watch as signal};
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status, Streaming};

use super::client::{Client, RETRY_INTERVAL, is_lost, refusal};
use super::kv::prefix_range;
use super::replies::key_value;
use crate::cli::common::encode::{Json, quote, split_words};
use crate::cli::common::failure::{Failure, warn};
use crate::cli::common::flags::{ArgForms as _, CommandForms as _};
use crate::cli::common::output::{self, Output, Reply, Text};

/// Requests that wait for a slow connection. Only `progress` sends more than one.
const REQUESTS_MAX: usize = 16;

/// Prints each change of a key or a range
#[derive(Parser)]
#[group(skip)]
#[command(name = "watch", operands("KEY [RANGE_END]"))]
pub(super) struct WatchArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    /// Program to run for each change
    #[arg(last = true, num_args = 0.., value_name = None)]
    program: Vec<OsString>,
    /// Watch all keys that begin with KEY
    #[arg(long, switch())]
    prefix: bool,
    /// Begin with the changes of this revision
    #[arg(long, revision())]
    rev: i64,
    /// Print the previous value of each change
    #[arg(long, switch())]
    prev_kv: bool,
    /// Print from time to time which revision was reached
    #[arg(long, switch())]
    progress_notify: bool,
    /// Read commands from standard input: watch KEY, or progress
    #[arg(long, short, switch())]
    interactive: bool,
}

/// A watch of one range, across lost connections.
pub(super) struct Watch<'a> {
    client: &'a Client,
    /// Begins after the last event.
    create: WatchCreateRequest,
    stream: Option<Stream>,
    /// The endpoints that have refused as learners since the watch was last created.
    learners: HashSet<String>,
}

struct Stream {
    endpoint: String,
    requests: mpsc::Sender<WatchRequest>,
    replies: Streaming<WatchResponse>,
}

impl<'a> Watch<'a> {
    pub(super) fn new(client: &'a Client, create: WatchCreateRequest) -> Self {
        Self { client, create, stream: None, learners: HashSet::new() }
    }

    /// Returns the next events or progress. After a reply that is `canceled`, no other follows.
    pub(super) async fn next(&mut self) -> Result<WatchResponse, Failure> {
        let mut logins = 0;
        loop {
            let Some(stream) = &mut self.stream else {
                self.stream = self.open().await?;
                continue;
            };
            let status = match stream.replies.message().await {
                Ok(Some(reply)) if reply.created && !reply.canceled => {
                    self.follow(reply.header.map_or(0, |header| header.revision), true);
                    logins = 0;
                    self.learners.clear();
                    continue;
                }
                Ok(Some(reply))
                    if self.client.failover.renews_login(&reply.cancel_reason, &mut logins) =>
                {
                    self.stream = None;
                    continue;
                }
                Ok(Some(reply)) => {
                    let last = reply.events.last().and_then(|event| event.kv.as_ref());
                    let progress = reply.header.map_or(0, |header| header.revision);
                    self.follow(last.map_or(progress, |kv| kv.mod_revision), false);
                    return Ok(reply);
                }
                Ok(None) => Status::unavailable("the member ended the watch"),
                Err(status) => status,
            };
            let endpoint = stream.endpoint.clone();
            self.stream = None;
            self.give_up(&endpoint, status).await?;
        }
    }

    /// Makes the next connection begin after `revision`.
    fn follow(&mut self, revision: i64, is_start: bool) {
        // A watch from a given revision may get older events than the revision at which it was created.
        if !is_start || self.create.start_revision == 0 {
            self.create.start_revision = self.create.start_revision.max(revision + 1);
        }
    }

    /// Opens the watch at the connected member. Returns `None` if another member has to be tried.
    async fn open(&mut self) -> Result<Option<Stream>, Failure> {
        let member = self.client.connect(self.client.failover.deadline()).await?;
        let (requests, queue) = mpsc::channel(REQUESTS_MAX);
        let create = RequestUnion::CreateRequest(self.create.clone());
        let create = WatchRequest { request_union: Some(create) };
        requests.try_send(create).expect("the queue is empty");
        let mut request = Request::new(ReceiverStream::new(queue));
        // Without it, a member that is cut off from the others would be silent for ever.
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        match member.watch().watch(request).await {
            Ok(replies) => {
                let replies = replies.into_inner();
                Ok(Some(Stream { endpoint: member.endpoint, requests, replies }))
            }
            Err(status) => self.give_up(&member.endpoint, status).await.map(|()| None),
        }
    }

    /// Leaves a member after a failure that another member may not have.
    async fn give_up(&mut self, endpoint: &str, status: Status) -> Result<(), Failure> {
        let failover = &self.client.failover;
        if is_lost(&status) {
            failover.leave(&status);
        } else if !failover.leaves_learner(
            endpoint,
            &status,
            &mut self.learners,
            failover.deadline(),
        ) {
            return Err(refusal(endpoint, "watch", &status));
        }
        sleep(RETRY_INTERVAL).await;
        Ok(())
    }

    /// Returns false if the watch is not open.
    fn ask_for_progress(&self) -> bool {
        let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
        let Some(stream) = &self.stream else { return false };
        // A full queue has such a request already.
        let _ = stream.requests.try_send(WatchRequest { request_union: Some(request) });
        true
    }

    /// Prints all replies until the watch is cancelled. Returns the reason.
    async fn print(
        mut self,
        output: Output,
        program: &[OsString],
        mut progress: signal::Receiver<()>,
    ) -> Result<String, Failure> {
        loop {
            while self.stream.is_none() {
                self.stream = self.open().await?;
            }
            let reply = tokio::select! {
                reply = self.next() => reply?,
                Ok(()) = progress.changed() => {
                    if !self.ask_for_progress() {
                        progress.mark_changed();
                    }
                    continue;
                }
            };
            if reply.events.is_empty() && !reply.canceled {
                let revision = reply.header.map_or(0, |header| header.revision);
                output::write(format!("progress notify: {revision}\n").as_bytes())?;
            }
            output.print(&reply)?;
            if reply.canceled {
                let endpoint = self.stream.map(|stream| stream.endpoint).unwrap_or_default();
                return Ok(format!("{endpoint} canceled the watch: {}", reason(&reply)));
            }
            if !program.is_empty() {
                let revision = reply.header.map_or(0, |header| header.revision);
                for event in &reply.events {
                    run_for(event, revision, program).await?;
                }
            }
        }
    }
}

pub(super) fn reason(canceled: &WatchResponse) -> String {
    match canceled.compact_revision {
        0 if canceled.cancel_reason.is_empty() => "it gave no reason".to_owned(),
        0 => canceled.cancel_reason.clone(),
        revision => format!(
            "etcdserver: mvcc: required revision has been compacted; begin with --rev={revision} or later"
        ),
    }
}

async fn run_for(event: &Event, revision: i64, program: &[OsString]) -> Result<(), Failure> {
    let kv = event.kv.clone().unwrap_or_default();
    let variables = vec![
        ("ETCD_WATCH_REVISION", revision.to_string()),
        ("ETCD_WATCH_EVENT_TYPE", quote(event.r#type().as_str_name().as_bytes())),
        ("ETCD_WATCH_KEY", quote(&kv.key)),
        ("ETCD_WATCH_VALUE", quote(&kv.value)),
    ];
    let status = run_program(program.to_vec(), variables).await?;
    if status.success() {
        return Ok(());
    }
    Err(Failure::new(Failure::ERROR, format!("command {program:?} error ({status})")))
}

/// Runs a program with more variables in its environment, and waits for its end.
async fn run_program(
    program: Vec<OsString>,
    variables: Vec<(&'static str, String)>,
) -> Result<ExitStatus, Failure> {
    let name = program[0].display().to_string();
    let run = move || Command::new(&program[0]).args(&program[1..]).envs(variables).status();
    // On a thread of its own, so that the connection stays alive meanwhile.
    let status = tokio::task::spawn_blocking(run).await.expect("starting a program does not panic");
    status.map_err(|error| Failure::new(Failure::ERROR, format!("cannot run {name}: {error}")))
}

pub(super) async fn run(client: &Client, args: &WatchArgs) -> Result<(), Failure> {
    let output = client.options.output.check::<WatchResponse>()?;
    let client = &client.without_time_limit();
    let key = std::env::var("ETCDCTL_WATCH_KEY").unwrap_or_default();
    let end = std::env::var("ETCDCTL_WATCH_RANGE_END").unwrap_or_default();
    if key.is_empty() && !end.is_empty() {
        let reason = "ETCDCTL_WATCH_RANGE_END is set, but ETCDCTL_WATCH_KEY is not";
        return Err(Failure::arguments(reason));
    }
    let defaults = [key, end].into_iter().filter(|word| !word.is_empty()).collect();
    if args.interactive {
        return run_interactive(client, output, defaults).await;
    }
    let watch = Watch::new(client, create_request(args, &defaults)?);
    let (_progress, progress) = signal::channel(());
    let reason = watch.print(output, &args.program, progress).await?;
    Err(Failure::new(Failure::INTERRUPTED, reason))
}

/// Returns the request for the arguments, or for the range from the environment if there are none.
fn create_request(args: &WatchArgs, defaults: &[String]) -> Result<WatchCreateRequest, Failure> {
    let mut words = args.words.clone();
    match (words.is_empty(), defaults.is_empty()) {
        (true, true) => return Err(Failure::arguments("watch needs a key")),
        (true, false) => words = defaults.iter().map(|word| word.clone().into()).collect(),
        (false, false) => {
            let reason = "watch takes no key if ETCDCTL_WATCH_KEY is set: remove one of them";
            return Err(Failure::arguments(reason));
        }
        (false, true) => {}
    }
    let is_prefix = args.prefix;
    let (key, range_end) = match &words[..] {
        [key] if is_prefix => prefix_range(key.clone()),
        [_, _] if is_prefix => {
            return Err(Failure::arguments("`range_end` and `--prefix` are mutually exclusive"));
        }
        [key, end, ..] => (key.clone(), end.clone()),
        [key] => (key.clone(), Bytes::new()),
        [] => unreachable!("there is at least one word"),
    };
    Ok(WatchCreateRequest {
        key,
        range_end,
        start_revision: args.rev,
        prev_kv: args.prev_kv,
        progress_notify: args.progress_notify,
        ..WatchCreateRequest::default()
    })
}

/// Starts a watch for each line `watch ...`, until the input ends.
async fn run_interactive(
    client: &Client,
    output: Output,
    defaults: Vec<String>,
) -> Result<(), Failure> {
    let (sender, mut lines) = mpsc::channel(REQUESTS_MAX);
    // Reading standard input cannot be interrupted, so it has a thread of its own, which ends with the process.
    std::thread::spawn(move || {
        let lines = std::io::stdin().lock().lines().map_while(Result::ok);
        lines.map(|line| sender.blocking_send(line)).take_while(Result::is_ok).for_each(drop);
    });
    let (progress, asked) = signal::channel(());
    let defaults = Arc::new(defaults);
    while let Some(line) = lines.recv().await {
        let words = split_words(&line).unwrap_or_default();
        match words.first().map(Vec::as_slice) {
            Some(b"watch") => {}
            Some(b"progress") => {
                progress.send_replace(());
                continue;
            }
            _ => {
                warn(&format!("{line:?} is none of the commands watch and progress"));
                continue;
            }
        }
        let words = words.into_iter().map(std::os::unix::ffi::OsStringExt::from_vec);
        let request = WatchArgs::try_parse_from(words.collect::<Vec<OsString>>())
            .map_err(Failure::from)
            .and_then(|args| Ok((create_request(&args, &defaults)?, args.program)));
        match request {
            Ok((create, program)) => {
                let (client, asked) = (Client::new(client.options.clone())?, asked.clone());
                tokio::task::spawn_local(async move {
                    match Watch::new(&client, create).print(output, &program, asked).await {
                        Ok(reason) => warn(&reason),
                        Err(failure) => warn(&failure.to_string()),
                    }
                });
            }
            Err(failure) => warn(&format!("{line}: {failure}")),
        }
    }
    Err(Failure::new(Failure::INPUT, "error reading watch request line: EOF"))
}

impl Reply for WatchResponse {
    fn protobuf(&self) -> Vec<u8> {
        // `etcdctl` leaves these fields out.
        Self { watch_id: 0, cancel_reason: String::new(), ..self.clone() }.encode_to_vec()
    }

    fn simple(&self, text: &mut Text) {
        for event in &self.events {
            text.line(event.r#type().as_str_name());
            for kv in event.prev_kv.iter().chain(&event.kv) {
                text.key_value(kv);
            }
        }
    }

    fn json(&self, _: bool) -> Json {
        let event = |event: &Event| {
            Json::message([
                ("type", event.r#type.into()),
                ("kv", event.kv.as_ref().map_or(Json::Null, key_value)),
                ("prev_kv", event.prev_kv.as_ref().map_or(Json::Null, key_value)),
            ])
        };
        Json::object([
            ("Header", output::header(self.header.as_ref())),
            ("Events", Json::list_or_null(&self.events, event)),
            ("CompactRevision", self.compact_revision.into()),
            ("Canceled", self.canceled.into()),
            ("Created", self.created.into()),
            ("CancelReason", (&self.cancel_reason).into()),
        ])
    }

    fn fields(&self, text: &mut Text) {
        text.header(self.header.as_ref());
        for event in &self.events {
            text.field("Type", event.r#type().as_str_name());
            event.prev_kv.iter().for_each(|kv| text.stored("Prev", kv));
            event.kv.iter().for_each(|kv| text.stored("", kv));
        }
    }
}

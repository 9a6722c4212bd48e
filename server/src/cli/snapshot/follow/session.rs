//! Reads the revisions of one member, after it has shown that it continues the archived history.
//!
//! A restored cluster may have the ID of the original. So each watch begins at the last archived revision, and its
//! first events must have the archived fingerprint.

use std::time::Duration;

use quorate_proto::etcdserverpb::WatchResponse;
use quorate_proto::mvccpb::event::EventType;
use quorate_transport::Connector;
use tokio::time::{Instant, sleep_until, timeout};

use super::clock::{DELAY_MAX, Moment};
use super::leases::Leases;
use super::recorder::Recorder;
use super::state::{Backoff, Context, Part, Source};
use crate::backup::archive::{Changes, NO_ROWS, Reason, TimelineName, time_text};
use crate::cli::snapshot::member::{CALL_TIMEOUT, Member, Watch};
use crate::mvcc::stored::Numbers;

const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The time for which a watch may owe events.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const RETRY_MAX: Duration = Duration::from_secs(2);

/// Why a session ended.
enum End {
    Stopped,
    /// The next session may continue the timeline.
    Lost(String),
    /// The cluster does not continue the timeline.
    Broken(Reason),
}

impl From<String> for End {
    fn from(reason: String) -> Self {
        Self::Lost(reason)
    }
}

/// Runs one session after another, until the archiver stops.
pub(super) async fn follow(context: &Context, recorder: &mut Recorder) {
    let (mut endpoints, mut backoff) =
        (context.endpoints.iter().cycle(), Backoff::up_to(RETRY_MAX));
    let mut endpoint = endpoints.next().expect("there is an endpoint");
    while !context.is_stopping() {
        let end = match Session::open(context, recorder, endpoint).await {
            Ok(mut session) => session.run().await.err().unwrap_or(End::Stopped),
            Err(end) => end,
        };
        if context.state.borrow_mut().source.take().is_some() {
            backoff.reset();
        }
        if let End::Lost(reason) = &end {
            let remedy = "check that the cluster has a leader, and that the archiver's user has the role root";
            context.fail(Part::Cluster, format!("cannot follow {endpoint}: {reason}; {remedy}"));
            endpoint = endpoints.next().expect("there is an endpoint");
        }
        // These may be the last revisions of a cluster that is lost for good.
        recorder.seal().await;
        recorder.clock.disconnect();
        if let End::Broken(reason) = end {
            recorder.timeline = Err(reason);
        }
        backoff.wait(context).await;
    }
}

/// The relation of a watch to the last archived revision.
#[derive(Clone, Copy, PartialEq)]
enum Link {
    /// The events of that revision have yet to arrive, and must match.
    Unproven,
    /// The timeline begins at that revision. Its events give the fingerprint, if it has any.
    Beginning,
    Proven,
}

struct Session<'a> {
    context: &'a Context,
    recorder: &'a mut Recorder,
    member: Member,
    watch: Watch,
    timeline: TimelineName,
    link: Link,
    leases: Leases,
    /// The revision whose events are arriving.
    open: Option<(i64, Changes)>,
    /// The start of the last check, and the revision that it returned.
    checked: (Moment, i64),
    next_check: Instant,
    /// The last moment at which the watch responded, or owed no events.
    heard: Instant,
}

impl<'a> Session<'a> {
    async fn open(
        context: &'a Context,
        recorder: &'a mut Recorder,
        endpoint: &str,
    ) -> Result<Self, End> {
        let member =
            timeout(CALL_TIMEOUT, Member::connect(endpoint, &context.credentials, tune)).await;
        let member = member.map_err(|_| format!("no response within {CALL_TIMEOUT:?}"))??;
        let (began, users, header) =
            (Moment::now(), member.users().await?, member.current().await?);
        let (cluster, revision) = (header.cluster_id, header.revision);
        let (timeline, link) = match recorder.timeline {
            Err(reason) => {
                let name = |id| TimelineName { id, cluster, users, reason };
                (recorder.begin(name, revision), Link::Beginning)
            }
            Ok(timeline) => {
                compare(&timeline, recorder.draft.last, (cluster, revision), users)?;
                match (recorder.draft.last, recorder.draft.fingerprint) {
                    // All histories begin with an empty store.
                    (1, _) => (timeline, Link::Beginning),
                    (_, NO_ROWS) => return Err(End::Broken(Reason::Unproven)),
                    _ => (timeline, Link::Unproven),
                }
            }
        };
        let watch = member.watch(recorder.draft.last).await?;
        let (leases, checked, now) = (Leases::new(), (began, revision), Instant::now());
        let (open, next_check, heard) = (None, now, now);
        Ok(Self {
            context,
            recorder,
            member,
            watch,
            timeline,
            link,
            leases,
            open,
            checked,
            next_check,
            heard,
        })
    }

    /// Returns after a stop, once it has every revision from before the stop.
    async fn run(&mut self) -> Result<(), End> {
        // A channel reconnects by itself, perhaps to another cluster. That would break the watch. So a check counts
        // only after the watch was polled again, which `has_checked` makes happen at once.
        let (mut has_checked, mut is_last_check) = (false, false);
        loop {
            let wake = self.recorder.due().map_or(self.next_check, |due| due.min(self.next_check));
            let response = tokio::select! {
                biased;
                response = self.watch.next() => Some(response?),
                () = std::future::ready(()), if has_checked => None,
                () = self.context.stopped(), if !is_last_check => None,
                () = sleep_until(wake) => None,
            };
            if let Some(response) = response {
                self.receive(response).await?;
            }
            if self.link != Link::Unproven {
                self.recorder.confirm().await;
                if is_last_check && self.recorder.draft.last >= self.checked.1 {
                    return Ok(());
                }
                if has_checked {
                    self.report_working();
                }
            }
            let is_due = self.recorder.due().is_some_and(|due| due <= Instant::now());
            if is_due && has_checked {
                self.recorder.seal().await;
            }
            // A chunk follows a check, so that its span is as new as possible.
            let begins_stop = self.context.is_stopping() && !is_last_check;
            has_checked =
                is_due && !has_checked || begins_stop || self.next_check <= Instant::now();
            if has_checked {
                is_last_check |= begins_stop;
                self.check().await?;
            }
        }
    }

    fn report_working(&self) {
        let (member, timeline, revision) = (self.member.clone(), self.timeline, self.checked.1);
        self.context.state.borrow_mut().source = Some(Source { member, timeline, revision });
        self.context.succeed(Part::Cluster);
        self.context.confirmed.notify_one();
    }

    /// Asks for the current revision and users.
    async fn check(&mut self) -> Result<(), End> {
        let began = Moment::now();
        self.next_check = Instant::now() + self.context.interval.min(CHECK_INTERVAL_MAX);
        let (header, users) = tokio::try_join!(self.member.current(), self.member.users())?;
        compare(
            &self.timeline,
            self.recorder.draft.last,
            (header.cluster_id, header.revision),
            users,
        )?;
        let owes_events = self.link == Link::Unproven || self.recorder.draft.last < self.checked.1;
        if !owes_events {
            self.heard = Instant::now();
        } else if self.heard.elapsed() > SILENCE_MAX {
            return Err(format!("the watch sent nothing for {SILENCE_MAX:?}").into());
        }
        if self.link == Link::Unproven {
            self.watch.request_progress();
        }
        let floor_ms = self.recorder.clock.floor_ms();
        if floor_ms - began.time_ms > DELAY_MAX.as_millis() as i64 {
            let time = time_text(floor_ms);
            let problem = format!(
                "the clock is behind the archive's time {time}; correct the clock, or use a new archive"
            );
            self.context.fail(Part::Clock, problem);
        } else {
            self.context.succeed(Part::Clock);
        }
        self.checked = (began, header.revision);
        self.recorder.clock.check(began, header.revision);
        Ok(())
    }

    async fn receive(&mut self, response: WatchResponse) -> Result<(), End> {
        let (seen, header) = (Moment::now(), response.header.unwrap_or_default());
        if response.compact_revision != 0 {
            return Err(End::Broken(Reason::Compacted));
        }
        if response.canceled {
            return Err(format!("the member canceled the watch: {}", response.cancel_reason).into());
        }
        if response.events.is_empty() {
            // The member has sent all events up to the header's revision, and the archived revision had none.
            let is_progress = !response.created && header.revision >= self.recorder.draft.last;
            return match is_progress && self.link == Link::Unproven && self.open.is_none() {
                true => Err(End::Broken(Reason::Diverged)),
                false => Ok(()),
            };
        }
        // After a stall, these events may follow a change of users. Then they belong to the next timeline.
        if seen.since(self.checked.0) > DELAY_MAX {
            self.heard = Instant::now();
            self.check().await?;
        }
        self.leases.learn(&self.member, &response.events).await?;
        for event in response.events {
            let is_delete = event.r#type() == EventType::Delete;
            let kv = event.kv.ok_or_else(|| "an event has no key".to_owned())?;
            if let Some(complete) = self.open.take_if(|(revision, _)| *revision != kv.mod_revision)
            {
                self.complete(complete, seen).await?;
            }
            let (_, changes) =
                self.open.get_or_insert_with(|| (kv.mod_revision, Changes::default()));
            let (create_revision, mod_revision) = (kv.create_revision, kv.mod_revision);
            let numbers =
                Numbers { create_revision, mod_revision, version: kv.version, lease: kv.lease };
            match is_delete {
                true => changes.delete(kv.key),
                false => changes.put(kv.key, &kv.value, numbers, self.leases.ttl_s(kv.lease)),
            }
            if changes.is_oversized() {
                return Err(End::Broken(Reason::Oversized));
            }
        }
        // Only a fragment can end inside a revision.
        if let Some(complete) = self.open.take_if(|_| !response.fragment) {
            self.complete(complete, seen).await?;
        }
        self.heard = Instant::now();
        Ok(())
    }

    async fn complete(
        &mut self,
        (revision, changes): (i64, Changes),
        seen: Moment,
    ) -> Result<(), End> {
        let draft = &mut self.recorder.draft;
        match std::mem::replace(&mut self.link, Link::Proven) {
            Link::Unproven
                if (revision, changes.fingerprint()) == (draft.last, draft.fingerprint) => {}
            Link::Unproven => return Err(End::Broken(Reason::Diverged)),
            Link::Beginning if revision == draft.last => draft.set_previous(changes.fingerprint()),
            _ if revision != draft.last + 1 => return Err(End::Broken(Reason::Diverged)),
            _ => {
                self.recorder.confirm().await;
                self.recorder.push(changes, seen).await;
            }
        }
        Ok(())
    }
}

/// Compares a timeline with the cluster ID and the revision of a linearizable read, and with the current users.
fn compare(
    timeline: &TimelineName,
    last: i64,
    (cluster, revision): (u64, i64),
    users: u64,
) -> Result<(), End> {
    if cluster != timeline.cluster {
        Err(End::Broken(Reason::Cluster))
    } else if revision < last {
        Err(End::Broken(Reason::Diverged))
    } else if users != timeline.users {
        Err(End::Broken(Reason::Users))
    } else {
        Ok(())
    }
}

fn tune(connector: Connector) -> Connector {
    connector.with(|options| {
        // An unread watch and a snapshot together leave space for the checks.
        let options =
            options.initial_stream_window_size(1 << 20).initial_connection_window_size(4 << 20);
        options.http2_keep_alive_interval(CALL_TIMEOUT).keep_alive_timeout(2 * CALL_TIMEOUT)
    })
}

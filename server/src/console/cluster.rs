//! Samples each member in the background, and sends the calls of views to a healthy member.
//!
//! A *target* is a way to one member: a given endpoint, or the advertised URLs of a member that no given endpoint leads
//! to. So behind port forwards, the console dials only the forwards. Each target is sampled on its own, and pages read
//! the last samples. A member that hangs delays neither the other members nor a page.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::etcdserverpb::{Member, StatusRequest, StatusResponse};
use tokio::sync::Notify;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Code;

use super::activity::{Activity, MemberPoint, Meter, Timeline};
use super::name::Name;
use super::problem::{Problem, ProblemKind};
use super::quotas::{self, FullQuota, QuotaMeter};
use crate::client::usage::alarms;
use crate::client::{CallError, CallFault, Connection, DialOptions, FailoverClient};

/// Time between two samples of a member.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// A refused request leaves a line in the audit log, and a refused login costs a password hash.
const REFUSED_INTERVAL: Duration = Duration::from_secs(30);
/// Sampling pauses after this time without a page.
const IDLE_TIME: Duration = Duration::from_secs(10 * 60);
/// Once one member has answered, the first page waits at most this long for the others.
const STRAGGLER_WAIT: Duration = Duration::from_millis(500);
/// Bounds the connections that a member list can cause.
const MEMBERS_MAX: usize = 64;
const MEMBER_NAME_BYTES_MAX: usize = 64;
/// Members are not sampled at the same instant, so a smaller lag means nothing under load.
pub(super) const LAGGING_ENTRIES_MIN: u64 = 1000;

pub(super) struct Cluster {
    options: DialOptions,
    variables: String,
    /// The given endpoints come first.
    targets: RefCell<Vec<Rc<Target>>>,
    /// The last known member list.
    members: RefCell<Vec<Member>>,
    timeline: RefCell<Timeline>,
    last_page: Cell<Instant>,
    sampled: Notify,
}

pub(super) struct Target {
    pub(super) client: FailoverClient,
    pub(super) meter: RefCell<Meter>,
    quotas: RefCell<QuotaMeter>,
    is_given: bool,
    /// The member that answered last. For advertised URLs, the member that must answer.
    member_id: Cell<Option<u64>>,
    /// The result of the last sample. It is `None` before the first one, and after a pause.
    status: RefCell<Option<Result<StatusResponse, CallError>>>,
    /// The earliest time of the next sample. It is `None` while a sample is under way.
    due: Cell<Option<Instant>>,
}

/// A listed member, with its last status or the reason why that is missing.
pub(super) struct MemberState {
    pub(super) member: Member,
    pub(super) status: Result<StatusResponse, String>,
    /// The way to the member, if the member has answered.
    pub(super) target: Option<Rc<Target>>,
}

/// The state of the cluster in a few words, for the frame of each page.
pub(super) struct Health {
    /// `good`, `warn`, `bad` or `plain`.
    pub(super) tone: &'static str,
    pub(super) label: String,
    pub(super) lacks_quorum: bool,
    pub(super) alarms: Vec<Name>,
    pub(super) full_quotas: Vec<FullQuota>,
}

impl Cluster {
    pub(super) fn new(options: DialOptions, variables: String) -> Self {
        let options = DialOptions { is_patient: false, ..options };
        let given = |endpoint: &String| {
            Target::new(FailoverClient::of_member(&options, vec![endpoint.clone()], &[]), None)
        };
        Self {
            targets: RefCell::new(options.endpoints.iter().map(given).collect()),
            options,
            variables,
            members: RefCell::default(),
            timeline: RefCell::default(),
            last_page: Cell::new(Instant::now()),
            sampled: Notify::new(),
        }
    }

    pub(super) fn options(&self) -> &DialOptions {
        &self.options
    }

    /// Returns the shell assignments that lead a `quorate ctl` command to this cluster.
    pub(super) fn variables(&self) -> &str {
        &self.variables
    }

    /// Returns the timeline with a last point for the samples that [`Self::members`] has now.
    pub(super) fn timeline_until_now(&self) -> Timeline {
        let mut timeline = self.timeline.borrow().clone();
        timeline.push(self.points());
        timeline
    }

    /// Runs `read` with the healthiest member, and with the next one if the connection fails.
    ///
    /// A linearizable read waits for its time limit while [`Self::lacks_quorum`]; a serializable read does not.
    pub(super) async fn with_client<T>(
        &self,
        read: impl AsyncFn(&FailoverClient) -> Result<T, CallError>,
    ) -> Result<T, Problem> {
        let mut problem = None;
        for target in self.reachable() {
            match read(&target.client).await {
                Ok(result) => return Ok(result),
                Err(error) if error.cause == CallFault::Unreachable => {
                    problem = Some(self.explain(&error));
                }
                Err(error) => return Err(self.explain(&error)),
            }
        }
        Err(problem.unwrap_or_else(|| self.problem()))
    }

    pub(super) fn explain(&self, error: &CallError) -> Problem {
        Problem::of_call(error, self.lacks_quorum())
    }

    /// Whether members answer, but none of them has a leader.
    pub(super) fn lacks_quorum(&self) -> bool {
        let targets = self.targets.borrow();
        let statuses = Vec::from_iter(targets.iter().filter_map(|target| target.last_status()));
        !statuses.is_empty() && statuses.iter().all(|status| status.leader == 0)
    }

    /// Returns the reason why no member has reported its status.
    pub(super) fn problem(&self) -> Problem {
        let targets = self.targets.borrow();
        let given = targets.iter().filter(|target| target.is_given);
        let errors = Vec::from_iter(given.filter_map(|target| target.last_error()));
        if let Some(refusal) = errors.iter().find(|error| is_refusal(error)) {
            return self.explain(refusal);
        }
        // A member that takes connections but completes no login waits for a leader.
        if let Some(error) =
            errors.iter().find(|it| it.is_login && it.cause != CallFault::Unreachable)
        {
            return Problem::new(ProblemKind::NoQuorum, &error.reason);
        }
        let reasons = Vec::from_iter(errors.into_iter().map(|error| error.reason));
        Problem::new(ProblemKind::Unreachable, reasons.join("; "))
    }

    /// Returns the members by name.
    pub(super) fn members(&self) -> Vec<MemberState> {
        let targets = self.targets.borrow();
        let state = |member: &Member| {
            let own = || targets.iter().filter(|it| it.member_id.get() == Some(member.id));
            let target = own().find(|target| target.last_status().is_some()).cloned();
            let status = target.as_ref().and_then(|target| target.last_status()).ok_or_else(|| {
                match own().find_map(|target| target.last_error()) {
                    Some(error) => error.reason,
                    None if member.client_ur_ls.is_empty() => "the member has not started".into(),
                    None => "the member has not answered yet".into(),
                }
            });
            MemberState { member: member.clone(), status, target }
        };
        let listed = self.members.borrow();
        if listed.is_empty() {
            // A learner lists no members.
            return targets.iter().filter_map(|it| it.as_member()).map(|it| state(&it)).collect();
        }
        listed.iter().map(state).collect()
    }

    pub(super) fn health(&self) -> Health {
        let members = self.members();
        let statuses = Vec::from_iter(members.iter().filter_map(|it| it.status.as_ref().ok()));
        let serving = statuses.iter().filter(|status| status.leader != 0).count();
        let lacks_quorum = self.lacks_quorum();
        let alarms = BTreeSet::from_iter(members.iter().flat_map(MemberState::alarms));
        let targets = members.iter().filter_map(|member| member.target.as_ref());
        let full_quotas = targets.flat_map(|target| target.quotas.borrow().full());
        let full_quotas = BTreeMap::from_iter(full_quotas.map(|it| (it.prefix.clone(), it)));
        let (tone, label) = if statuses.is_empty() {
            match self.problem().kind {
                ProblemKind::NoLogin => ("warn", "Not logged in".into()),
                ProblemKind::NoQuorum => ("bad", "No quorum".into()),
                ProblemKind::NoPermission => ("plain", "Connected".into()),
                _ => ("bad", "Unreachable".into()),
            }
        } else if lacks_quorum {
            ("bad", "No quorum".into())
        } else if !alarms.is_empty() {
            ("bad", "Alarm".into())
        } else if serving < members.len() {
            ("warn", format!("{serving} of {} members", members.len()))
        } else if !full_quotas.is_empty() {
            ("warn", "Quota reached".into())
        } else {
            ("good", "Healthy".into())
        };
        let alarms = alarms.into_iter().map(|alarm| Name::new(alarm.as_bytes())).collect();
        Health {
            tone,
            label,
            lacks_quorum,
            alarms,
            full_quotas: full_quotas.into_values().collect(),
        }
    }

    /// Samples the members as long as pages are in use.
    pub(super) async fn monitor(self: &Rc<Self>) -> Infallible {
        loop {
            if self.last_page.get().elapsed() < IDLE_TIME {
                self.timeline.borrow_mut().push(self.points());
                self.sample_due_targets();
            }
            sleep(SAMPLE_INTERVAL).await;
        }
    }

    /// Notes that a page is in use. After the start or a pause, waits for new samples.
    pub(super) async fn wake(self: &Rc<Self>) {
        if self.last_page.replace(Instant::now()).elapsed() >= IDLE_TIME {
            self.targets.borrow().iter().for_each(|target| target.forget());
        }
        // Each sample has a time limit, so this loop ends.
        let is_pending = || self.targets.borrow().iter().any(|it| it.status.borrow().is_none());
        while is_pending() {
            self.sample_due_targets();
            let has_answer = !self.reachable().is_empty();
            if timeout(STRAGGLER_WAIT, self.sampled.notified()).await.is_err() && has_answer {
                return;
            }
        }
    }

    /// Returns the targets that have answered: first the voters that have a leader and do not lag.
    fn reachable(&self) -> Vec<Rc<Target>> {
        let mut targets = self.targets.borrow().clone();
        targets.retain(|target| match &*target.status.borrow() {
            Some(Ok(_)) => true,
            // A user who may not read the status may still read keys.
            Some(Err(error)) => target.is_given && is_refusal(error),
            None => false,
        });
        let statuses = targets.iter().filter_map(|target| target.last_status());
        let newest_index = statuses.map(|status| status.raft_index).max().unwrap_or(0);
        let rank = |status: StatusResponse| {
            let lag = newest_index.saturating_sub(status.raft_applied_index);
            (status.is_learner, status.leader == 0, lag >= LAGGING_ENTRIES_MIN)
        };
        targets.sort_by_key(|target| target.last_status().map_or((true, true, true), rank));
        targets
    }

    fn points(&self) -> Vec<MemberPoint> {
        let point = |state: &MemberState| {
            Some(MemberPoint {
                id: state.member.id,
                used_bytes: used_bytes(state.status.as_ref().ok()?),
                activity: state.activity(),
            })
        };
        self.members().iter().filter_map(point).collect()
    }

    fn sample_due_targets(self: &Rc<Self>) {
        for target in self.targets.borrow().iter() {
            if target.due.get().is_some_and(|due| due <= Instant::now()) {
                target.due.set(None);
                spawn_local(Rc::clone(self).sample(Rc::clone(target)));
            }
        }
    }

    async fn sample(self: Rc<Self>, target: Rc<Target>) {
        let start = Instant::now();
        let status =
            target.read_status().await.and_then(|status| self.check_cluster(&target, status));
        if let Ok(status) = &status {
            let member_id = Some(status.header.unwrap_or_default().member_id);
            // Behind a load balancer, the next counters may be those of another member.
            if target.member_id.replace(member_id) != member_id {
                target.meter.take();
            }
            // A member without a leader may have an old list.
            let is_current = status.leader != 0 || self.members.borrow().is_empty();
            if is_current
                && !status.is_learner
                && let Ok(list) = target.client.members().await
            {
                self.set_members(list.members);
            }
            // etcd has no level, and no quotas.
            if status.apply_level > 0
                && let Ok(Some(response)) = quotas::read(&target.client).await
            {
                target.quotas.borrow_mut().record(response.quotas, Instant::now());
            }
        }

        // A sample begins at the first tick of the monitor after this pause.
        let is_refused = status.as_ref().is_err_and(is_refusal);
        let pause = if is_refused { REFUSED_INTERVAL } else { SAMPLE_INTERVAL / 2 };
        let has_answered = status.is_ok();
        target.status.replace(Some(status));
        self.update_advertised_targets();

        let page = if has_answered { target.read_metrics().await } else { None };
        target.meter.borrow_mut().record(page.as_deref());
        target.due.set(Some(start + pause));
        self.sampled.notify_waiters();
    }

    /// The first endpoint that answers decides which cluster the console shows.
    fn check_cluster(
        &self,
        target: &Rc<Target>,
        status: StatusResponse,
    ) -> Result<StatusResponse, CallError> {
        let cluster_id = |status: &StatusResponse| status.header.unwrap_or_default().cluster_id;
        let targets = self.targets.borrow();
        let mut earlier = targets.iter().take_while(|other| !Rc::ptr_eq(other, target));
        match earlier.find_map(|other| other.last_status()) {
            Some(first) if cluster_id(&first) != cluster_id(&status) => {
                Err(target.misleads("cluster"))
            }
            _ => Ok(status),
        }
    }

    fn set_members(&self, mut members: Vec<Member>) {
        members.truncate(MEMBERS_MAX);
        members.sort_by(|first, second| first.name.cmp(&second.name));
        self.members.replace(members);
    }

    /// Keeps a target for each member that no given endpoint has led to.
    fn update_advertised_targets(&self) {
        let mut targets = self.targets.borrow_mut();
        let (given, advertised) = targets.split_at(self.options.endpoints.len());
        if given.iter().any(|target| target.status.borrow().is_none()) {
            return;
        }
        let mut updated = given.to_vec();
        let members = self.members.borrow();
        for member in members.iter() {
            let leads_to_member = |target: &&Rc<Target>| target.member_id.get() == Some(member.id);
            let urls = &member.client_ur_ls;
            if urls.is_empty() || given.iter().any(|target| leads_to_member(&target)) {
                continue;
            }
            let known = advertised.iter().find(leads_to_member);
            let known = known.filter(|target| target.client.options.endpoints == *urls).cloned();
            updated.push(known.unwrap_or_else(|| {
                let client = FailoverClient::of_member(&self.options, urls.clone(), &members);
                Target::new(client, Some(member.id))
            }));
        }
        *targets = updated;
    }
}

impl MemberState {
    /// A member that has not started has only an ID.
    pub(super) fn name(&self) -> Name {
        match self.member.name.as_str() {
            "" => Name::new(format!("{:x}", self.member.id).as_bytes()),
            name => Name::with_limit(name.as_bytes(), MEMBER_NAME_BYTES_MAX),
        }
    }

    pub(super) fn client(&self) -> Result<&FailoverClient, Problem> {
        let reason = self.status.as_ref().err().map_or("", String::as_str);
        let client = self.target.as_ref().map(|target| &target.client);
        client.ok_or_else(|| Problem::new(ProblemKind::Unreachable, reason))
    }

    pub(super) fn activity(&self) -> Option<Activity> {
        self.target.as_ref()?.meter.borrow().rates.clone()
    }

    pub(super) fn alarms(&self) -> impl Iterator<Item = &str> {
        self.status.iter().flat_map(alarms)
    }
}

/// Returns the bytes that count against the quota. In etcd, which has no level, free pages count too.
pub(super) fn used_bytes(status: &StatusResponse) -> u64 {
    let bytes = if status.apply_level > 0 { status.db_size_in_use } else { status.db_size };
    bytes.try_into().unwrap_or(0)
}

impl Target {
    fn new(client: FailoverClient, member_id: Option<u64>) -> Rc<Self> {
        Rc::new(Self {
            client,
            meter: RefCell::default(),
            quotas: RefCell::default(),
            is_given: member_id.is_none(),
            member_id: Cell::new(member_id),
            status: RefCell::default(),
            due: Cell::new(Some(Instant::now())),
        })
    }

    async fn read_status(&self) -> Result<StatusResponse, CallError> {
        let call = async |member: Connection| member.maintenance().status(StatusRequest {}).await;
        let status = self.client.call("status request", call).await?;
        // As seen from this machine, an advertised URL may lead to another member or cluster.
        let member_id = status.header.unwrap_or_default().member_id;
        if !self.is_given && self.member_id.get() != Some(member_id) {
            return Err(self.misleads("member"));
        }
        Ok(status)
    }

    async fn read_metrics(&self) -> Option<Bytes> {
        let deadline = self.client.deadline();
        let connection = self.client.connect(deadline).await.ok()?;
        timeout_at(deadline, connection.metrics()).await.ok()?
    }

    fn misleads(&self, to: &str) -> CallError {
        let urls = self.client.options.endpoints.join(",");
        let reason = format!("{urls} leads to another {to}; name each member in --endpoints");
        CallError::new(CallFault::Unreachable, reason)
    }

    fn as_member(&self) -> Option<Member> {
        Some(Member {
            id: self.member_id.get()?,
            is_learner: self.last_status()?.is_learner,
            client_ur_ls: self.client.options.endpoints.clone(),
            ..Member::default()
        })
    }

    fn forget(&self) {
        self.status.take();
        self.meter.take();
        self.quotas.take();
        self.due.update(|due| due.map(|_| Instant::now()));
    }

    fn last_status(&self) -> Option<StatusResponse> {
        self.status.borrow().clone()?.ok()
    }

    fn last_error(&self) -> Option<CallError> {
        self.status.borrow().clone()?.err()
    }
}

/// Whether a running member has refused the caller, and would do so again.
fn is_refusal(error: &CallError) -> bool {
    matches!(error.cause, CallFault::Refused(code) if code != Code::Unavailable)
}

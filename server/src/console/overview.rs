//! The view `overview`: members, alarms, space and charts. It reads only the last samples, so it never waits for a member.

use askama::Template;
use quorate_base::text::{grouped, size};
use quorate_proto::etcdserverpb::StatusResponse;

use super::activity::{Activity, MemberPoint, Point, Timeline};
use super::chart::{Chart, Line, Unit};
use super::cluster::{LAGGING_ENTRIES_MIN, MemberState, used_bytes};
use super::name::{Name, message};
use super::quotas::Gauge;
use super::reply::render;
use super::{Cluster, Problem, Reply};

const MISSING: &str = "–";

#[derive(Template)]
#[template(path = "overview.html")]
struct Overview {
    cluster_id: u64,
    /// The status of the leader, or else of the member with the highest commit index.
    newest: StatusResponse,
    leader: Option<Name>,
    has_alarm: bool,
    /// The fullest member against its quota.
    space: Gauge,
    activity: Option<Activity>,
    /// Some members answer, but serve no metrics.
    lacks_metrics: bool,
    rows: Vec<MemberRow>,
    charts: [Chart; 4],
}

struct MemberRow {
    id: u64,
    name: Name,
    url: Name,
    role: &'static str,
    has_slow_disk: bool,
    details: Result<MemberDetails, String>,
}

struct MemberDetails {
    has_leader: bool,
    lag_entries: u64,
    requests: String,
    sync: String,
    used_bytes: u64,
    version: Name,
}

pub(super) fn serve(cluster: &Cluster) -> Result<Reply, Problem> {
    let members = cluster.members();
    let statuses = || members.iter().filter_map(|member| member.status.as_ref().ok());
    let newest = statuses().max_by_key(|it| (it.leader != 0, it.raft_term, it.raft_index));
    let Some(newest) = newest else {
        return Err(cluster.problem().if_denied(
            "This server shows its status only to the role root. Space and keys may still work.",
        ));
    };
    let fullest = statuses().max_by_key(|status| used_bytes(status)).unwrap_or(newest);
    let quota_bytes = u64::try_from(fullest.db_size_quota).ok().filter(|bytes| *bytes > 0);

    let meters =
        || members.iter().filter_map(|member| Some(member.target.as_ref()?.meter.borrow()));
    let slow_ids = Vec::from_iter(meters().flat_map(|meter| meter.slow_member_ids.clone()));
    let lacks_metrics = meters().any(|meter| meter.is_missing);
    // The totals, the rows and the ends of the charts come from the same samples.
    let timeline = cluster.timeline_until_now();

    let overview = Overview {
        cluster_id: newest.header.unwrap_or_default().cluster_id,
        newest: newest.clone(),
        leader: members.iter().find(|it| it.member.id == newest.leader).map(MemberState::name),
        has_alarm: members.iter().any(|member| member.alarms().next().is_some()),
        space: Gauge { used: used_bytes(fullest), limit: quota_bytes, show: size },
        activity: timeline.0.back().and_then(|point| point.total.clone()),
        lacks_metrics,
        rows: members.iter().map(|member| MemberRow::new(member, newest, &slow_ids)).collect(),
        charts: charts(&timeline, &members, lacks_metrics),
    };
    Ok(Reply::page("Overview", render(&overview)).live())
}

impl Overview {
    fn answering(&self) -> usize {
        self.rows.iter().filter(|row| row.details.is_ok()).count()
    }

    fn requests(&self) -> String {
        shown(Unit::PerSecond, self.activity.as_ref().map(Activity::requests))
    }

    fn write_latency(&self) -> String {
        shown(Unit::Milliseconds, self.activity.as_ref().and_then(|it| it.writes.p99_ms()))
    }

    fn read_latency(&self) -> String {
        shown(Unit::Milliseconds, self.activity.as_ref().and_then(|it| it.reads.p99_ms()))
    }
}

impl MemberRow {
    fn new(state: &MemberState, newest: &StatusResponse, slow_ids: &[u64]) -> Self {
        let member = &state.member;
        let role = match member.id {
            _ if member.is_learner => "Learner",
            id if id == newest.leader => "Leader",
            _ if newest.leader == 0 || state.status.is_err() => "Voter",
            _ => "Follower",
        };
        let activity = state.activity();
        let version = state.target.as_ref().and_then(|it| it.meter.borrow().version.clone());
        let details = |status: &StatusResponse| MemberDetails {
            has_leader: status.leader != 0,
            lag_entries: newest.raft_index.saturating_sub(status.raft_applied_index),
            requests: shown(Unit::PerSecond, activity.as_ref().map(Activity::requests)),
            sync: shown(Unit::Milliseconds, activity.as_ref().and_then(|it| it.syncs.p99_ms())),
            used_bytes: used_bytes(status),
            version: Name::new(
                version.unwrap_or_else(|| format!("API {}", status.version)).as_bytes(),
            ),
        };
        Self {
            id: member.id,
            name: state.name(),
            url: Name::new(member.client_ur_ls.join(", ").as_bytes()),
            role,
            has_slow_disk: slow_ids.contains(&member.id),
            details: state.status.as_ref().map(details).map_err(|reason| message(reason)),
        }
    }
}

fn shown(unit: Unit, value: Option<f64>) -> String {
    value.map_or(MISSING.to_owned(), |value| unit.show(value))
}

fn charts(timeline: &Timeline, members: &[MemberState], lacks_metrics: bool) -> [Chart; 4] {
    let of_cluster = |label: &str, value: fn(&Activity) -> Option<f64>| {
        Line::new(Name::new(label.as_bytes()), timeline, &|point| value(point.total.as_ref()?))
    };
    let of_each_member = |value: fn(&MemberPoint) -> Option<f64>| {
        let line = |state: &MemberState| {
            let of_point =
                |point: &Point| value(point.members.iter().find(|it| it.id == state.member.id)?);
            Line::new(state.name(), timeline, &of_point)
        };
        Vec::from_iter(members.iter().map(line))
    };

    let totals = || timeline.0.iter().filter_map(|point| point.total.as_ref());
    let has_latencies = totals().any(Activity::has_latencies);
    let absence = match totals().next() {
        None if lacks_metrics => "No data: the endpoints do not serve /metrics.",
        None => "Collecting the first samples…",
        Some(_) => "No data: nothing has happened in this time.",
    };
    let has_untimed_requests = !has_latencies && totals().any(|total| total.requests() > 0.0);
    let untimed =
        if has_untimed_requests { "No data: this server does not time requests." } else { absence };

    let mut requests = if has_latencies {
        vec![
            of_cluster("reads", |it| Some(it.reads.total())),
            of_cluster("writes", |it| Some(it.writes.total())),
        ]
    } else {
        vec![of_cluster("all", |it| Some(it.requests()))]
    };
    requests.push(of_cluster("failed", |it| Some(it.failures())));
    let latencies = vec![
        of_cluster("reads", |it| it.reads.p99_ms()),
        of_cluster("writes", |it| it.writes.p99_ms()),
    ];
    let syncs = of_each_member(|member| member.activity.as_ref()?.syncs.p99_ms());
    let sizes = of_each_member(|member| Some(member.used_bytes as f64));
    [
        Chart::new("Requests per second", Unit::PerSecond, timeline, requests, absence),
        Chart::new("Latency, p99", Unit::Milliseconds, timeline, latencies, untimed),
        Chart::new("WAL sync, p99", Unit::Milliseconds, timeline, syncs, absence),
        Chart::new("Space", Unit::Bytes, timeline, sizes, "Collecting the first samples…"),
    ]
}

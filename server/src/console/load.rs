//! The view `load`: the tables of `ctl top`, for one window and in the order of one column.

use std::cmp::Reverse;
use std::time::Duration;

use askama::Template;
use futures_util::future::join_all;
use quorate_member::load::{
    ClientName, Counts, Dimension, Measure, Row, Tree, WINDOW_SECONDS_MAX, rank,
};
use quorate_proto::insightpb::{TopRequest, TopResponse};

use super::cluster::MemberState;
use super::name::Name;
use super::problem::ProblemKind;
use super::reply::render;
use super::request::encode;
use super::{Cluster, Problem, Reply, Request};
use crate::client::load::{self, ESTIMATE, ORDERS, cell};

/// The windows that the page offers, in seconds.
const WINDOWS: [(u32, &str); 3] = [(10, "10 s"), (60, "1 min"), (300, "5 min")];
/// The headings of the columns, in the order of [`ORDERS`].
const HEADINGS: [&str; 7] =
    ["Requests/s", "Read/s", "Written/s", "Watchers", "Events/s", "Errors", "Slow"];
/// Sources with a twentieth of any column are listed beyond this limit.
const ROWS: usize = 12;

#[derive(Template)]
#[template(path = "load.html")]
struct Load {
    window_seconds: u32,
    /// The name of the column by which the tables are sorted.
    sort: &'static str,
    /// The time that the counts cover.
    length: Duration,
    member_count: usize,
    /// The members whose load is missing.
    absent: Vec<(Name, Problem)>,
    tables: [Table; 2],
}

struct Table {
    dimension: Dimension,
    rows: Vec<LoadRow>,
    total: [String; 7],
    has_estimates: bool,
}

struct LoadRow {
    /// The name as a parameter of an address. It also identifies the row from one refresh to the next.
    encoded: String,
    /// The prefix or the user. It is `None` for ranges over all keys, and for anonymous clients.
    name: Option<Name>,
    address: Option<Name>,
    /// The row is the key `\0`. A client that needs only the revision, or a proof of the quorum, reads that key.
    is_lowest_key: bool,
    /// The row has nearly the whole load, and other rows show its parts.
    is_summary: bool,
    share_percent: f64,
    is_share_estimated: bool,
    cells: [String; 7],
}

pub(super) async fn serve(cluster: &Cluster, request: &Request) -> Result<Reply, Problem> {
    let window_seconds = request.parsed("window")?.unwrap_or(WINDOWS[0].0);
    if !(1..=WINDOW_SECONDS_MAX).contains(&window_seconds.into()) {
        return Err(Problem::bad_request("The window must have 1 to 300 seconds."));
    }
    let sort = request.bytes("sort");
    let order = ORDERS.into_iter().find(|(name, _)| sort.as_ref().is_none_or(|sort| sort == name));
    let (sort, order) =
        order.ok_or_else(|| Problem::bad_request("The tables have no such column."))?;

    let members = cluster.members();
    let request = TopRequest { window_seconds: vec![window_seconds] };
    let answers = join_all(members.iter().map(|member| ask(cluster, member, &request))).await;
    if answers.iter().all(Result::is_err) {
        // A member that has answered knows more than one that is down.
        let mut problems = answers.into_iter().filter_map(Result::err);
        let problem = problems.find(|problem| problem.kind != ProblemKind::Unreachable);
        let problem = problem.unwrap_or_else(|| cluster.problem());
        return Err(problem.if_denied("The load needs a user with the role root."));
    }

    let window = load::merge(&request.window_seconds, answers.iter().flatten()).remove(0);
    let table = |tree, dimension| Table::new(tree, dimension, order, window.length);
    let absence =
        |(member, answer): (&MemberState, Result<_, _>)| Some((member.name(), answer.err()?));
    let load = Load {
        window_seconds,
        sort,
        length: window.length,
        member_count: members.len(),
        absent: members.iter().zip(answers).filter_map(absence).collect(),
        tables: [
            table(&window.prefixes, Dimension::Prefixes),
            table(&window.clients, Dimension::Clients),
        ],
    };
    Ok(Reply::page("Load", render(&load)).live())
}

async fn ask(
    cluster: &Cluster,
    member: &MemberState,
    request: &TopRequest,
) -> Result<TopResponse, Problem> {
    let response =
        load::top(member.client()?, request).await.map_err(|error| cluster.explain(&error))?;
    response.ok_or_else(|| Problem {
        remedy: "The overview still shows the total requests and their latency.",
        ..Problem::new(
            ProblemKind::Unsupported,
            "Only Quorate 0.3 and later count the load by prefix and by client.",
        )
    })
}

impl Table {
    fn new(tree: &Tree, dimension: Dimension, order: Measure, length: Duration) -> Self {
        let cells = |counts: Counts, missed: Counts| {
            Measure::ALL.map(|measure| cell(measure, counts[measure], missed[measure] > 0, length))
        };
        let share_percent =
            |row: &Row| 100.0 * row.counts[order] as f64 / tree.total[order].max(1) as f64;

        // `rank` puts a summary behind its smaller parts. The other rows follow the column strictly.
        let mut ranked = rank(tree, dimension, order, ROWS);
        let has_larger_count =
            |last: &mut &Row, first: &Row| last.counts[order] > first.counts[order];
        let first = ranked.first().copied();
        let summary =
            ranked.pop_if(|last| first.is_some_and(|first| has_larger_count(last, first)));
        ranked.sort_by_key(|row| Reverse(row.counts[order]));
        ranked.extend(summary);

        let load_row = |row: &&Row| {
            let (name, address) = names(dimension, &row.name);
            LoadRow {
                encoded: encode(&row.name),
                name,
                address,
                is_lowest_key: row.name[..] == [0],
                is_summary: summary.is_some_and(|summary| summary.name == row.name),
                share_percent: share_percent(row).min(100.0),
                is_share_estimated: row.missed[order] > 0,
                cells: cells(row.counts, row.missed),
            }
        };
        Self {
            dimension,
            rows: ranked.iter().map(load_row).collect(),
            total: cells(tree.total, Counts::default()),
            has_estimates: ranked.iter().any(|row| !row.missed.is_zero()),
        }
    }
}

/// Returns the prefix, or the user and the address.
fn names(dimension: Dimension, name: &[u8]) -> (Option<Name>, Option<Name>) {
    let unless_empty = |bytes: &[u8]| (!bytes.is_empty()).then(|| Name::new(bytes));
    if dimension == Dimension::Prefixes {
        return ((!name.is_empty()).then(|| Name::of_key(name)), None);
    }
    let ClientName { user, host, port } = ClientName::parse(name);
    let port = port.map(|port| format!(":{port}")).unwrap_or_default();
    (unless_empty(user.as_bytes()), host.map(|host| Name::new((host + &port).as_bytes())))
}

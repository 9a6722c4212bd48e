//! The rows of `top` in their order, and their form as JSON.

use quorate_base::text::escaped;
use quorate_member::load::{ClientName, Counts, Dimension, Measure, Row, Tree, rank};

use crate::cli::common::encode::Json;
use crate::client::load::{Absence, ClusterLoad, MemberLoad, WindowLoad};

pub(in crate::cli) struct Report<'a> {
    pub(super) load: &'a ClusterLoad,
    pub(super) order: Measure,
    pub(super) windows: Vec<RankedWindow<'a>>,
}

pub(super) struct RankedWindow<'a> {
    pub(super) load: &'a WindowLoad,
    pub(super) prefixes: RankedTree<'a>,
    pub(super) clients: RankedTree<'a>,
}

pub(super) struct RankedTree<'a> {
    pub(super) dimension: Dimension,
    pub(super) total: Counts,
    pub(super) rows: Vec<&'a Row>,
}

impl<'a> Report<'a> {
    pub(in crate::cli) fn new(load: &'a ClusterLoad, order: Measure, limit: usize) -> Self {
        let ranked = |tree: &'a Tree, dimension| RankedTree {
            dimension,
            total: tree.total,
            rows: rank(tree, dimension, order, limit),
        };
        let windows = load.windows.iter().map(|window| RankedWindow {
            load: window,
            prefixes: ranked(&window.prefixes, Dimension::Prefixes),
            clients: ranked(&window.clients, Dimension::Clients),
        });
        Self { load, order, windows: windows.collect() }
    }

    pub(super) fn to_json(&self) -> Json {
        Json::object([
            ("members", Json::list(&self.load.members, member_json)),
            ("has_member_list", self.load.has_member_list.into()),
            ("windows", Json::list(&self.windows, window_json)),
        ])
    }
}

fn member_json(member: &MemberLoad) -> Json {
    let status = match member.absence {
        None => "ok",
        Some(Absence::Unsupported) => "unsupported",
        Some(Absence::Failed(_)) => "failed",
    };
    Json::object([
        ("id", format!("{:x}", member.id).into()),
        ("name", escaped(member.name.as_bytes()).into()),
        ("status", status.to_owned().into()),
        ("error", member.absence.as_ref().map_or(Json::Null, |it| it.to_string().into())),
    ])
}

fn window_json(window: &RankedWindow<'_>) -> Json {
    let length_ms = u64::try_from(window.load.length.as_millis()).unwrap_or(u64::MAX);
    Json::object([
        ("seconds", window.load.requested_seconds.into()),
        ("length_ms", length_ms.into()),
        ("prefixes", Json::list(&window.prefixes.rows, |row| prefix_json(row))),
        ("prefixes_total", Json::Object(count_fields(window.prefixes.total))),
        ("clients", Json::list(&window.clients.rows, |row| client_json(row))),
        ("clients_total", Json::Object(count_fields(window.clients.total))),
    ])
}

fn prefix_json(row: &Row) -> Json {
    row_json(
        row,
        vec![("prefix", escaped(&row.name).into()), ("prefix_base64", Json::bytes(&row.name))],
    )
}

fn client_json(row: &Row) -> Json {
    let ClientName { user, host, port } = ClientName::parse(&row.name);
    let name = vec![
        ("user", escaped(user.as_bytes()).into()),
        ("address", host.map_or(Json::Null, |host| escaped(host.as_bytes()).into())),
        ("port", port.map_or(Json::Null, |port| u32::from(port).into())),
    ];
    row_json(row, name)
}

fn row_json(row: &Row, mut fields: Vec<(&'static str, Json)>) -> Json {
    let is_estimate = !row.missed.is_zero();
    fields.extend(count_fields(row.counts));
    fields.push(("estimated", is_estimate.into()));
    if is_estimate {
        let upper_bounds = Counts(Measure::ALL.map(|measure| row.upper_bound(measure)));
        fields.push(("at_most", Json::Object(count_fields(upper_bounds))));
    }
    Json::Object(fields)
}

fn count_fields(counts: Counts) -> Vec<(&'static str, Json)> {
    let name = |measure| match measure {
        Measure::Requests => "requests",
        Measure::ReadBytes => "read_bytes",
        Measure::WrittenBytes => "written_bytes",
        Measure::Watchers => "watchers",
        Measure::Events => "events",
        Measure::Errors => "errors",
        Measure::SlowRequests => "slow_requests",
    };
    Measure::ALL.map(|measure| (name(measure), counts[measure].into())).into()
}
